//! Typed writes to [`announcer_ebpf::abi::Tables`], ordered so that running BPF programs never see an inconsistent
//! state.

use std::mem::offset_of;

use announcer_ebpf::abi::{
    Addr, BloomFilter, EndpointEntry, LinkEntry, MAX_SLOTS, NodeEntry, Quota, Runtime, SLOTS_PER_WORD, ServiceEntry,
    ServiceKey, Ticks, VipEntry,
};
use announcer_node::map_sync::IndexPool;

use super::{
    hash_index::{self, Full, vip_key},
    mmap::{
        DIRECT_CLIENTS, ENDPOINTS, FILTER, LINKS, MappedWords, NODES, NOT_UP_AT, RUNTIME, SERVICES, SLOTS,
        TRANSMIT_TOKEN, TablesView, UDP_QUOTAS, VIPS, WordStore,
    },
};

/// Typed access to the `TABLES` map.
///
/// Service entries are copy-on-write. The new state is written to a free entry, and a single-word write then points the
/// hash index at that entry. The old entry is freed after a grace period. The only exception is
/// [`Self::deny_all_clients`], which updates an entry in place.
///
/// VIP, node and endpoint entries are updated in place. Fields that must change together are stored in the same word.
#[derive(Debug)]
pub(super) struct Tables<W = MappedWords> {
    memory: TablesView<W>,
    /// Allocator for the indices of Service entries.
    service_indices: IndexPool,
}

impl<W: WordStore> Tables<W> {
    /// Wraps the `TABLES` map in `memory`, keeping the entries that it already contains. `services` is the map's
    /// capacity for Service entries.
    pub(super) fn adopt(memory: TablesView<W>, services: u32) -> Self {
        let mut tables = Self { memory, service_indices: IndexPool::new(services.min(SERVICES.len())) };
        // Index 0 stands for a free slot of the hash index.
        tables.service_indices.reserve(0, 1);
        let mut taken = Vec::new();
        tables.for_each_entry(|index, service, _| taken.extend(service.map(|_| index)));
        for index in taken {
            tables.service_indices.reserve(index, 1);
        }
        tables
    }

    /// Calls `each` for every used slot in the hash index. The arguments are the entry index stored in the slot, and
    /// the Service or VIP entry at that index.
    fn for_each_entry(&self, mut each: impl FnMut(u32, Option<ServiceEntry>, Option<VipEntry>)) {
        hash_index::for_each(&self.memory, |index, can_have_slot| {
            let service = self.memory.read(SERVICES, index);
            let service = service.filter(|entry| entry.key.protocol != 0 && can_have_slot(&entry.key));
            let vip = self.memory.read(VIPS, index).filter(|entry| can_have_slot(&vip_key(entry.addr)));
            each(index, service, if service.is_some() { None } else { vip });
        });
    }

    /// Returns all Service entries, and all VIP entries with their indices.
    pub(super) fn entries(&self) -> (Vec<ServiceEntry>, Vec<(u32, VipEntry)>) {
        let (mut services, mut vips) = (Vec::new(), Vec::new());
        self.for_each_entry(|index, service, vip| {
            services.extend(service);
            vips.extend(vip.map(|vip| (index, vip)));
        });
        (services, vips)
    }

    /// Returns the number of Service entries that are not free at `now`.
    pub(super) fn used_services(&mut self, now: Ticks) -> u32 {
        self.service_indices.reclaim(now);
        self.service_indices.used()
    }

    /// Inserts or replaces a Service's entry.
    ///
    /// # Errors
    /// Fails if no entry is free (replaced entries are reclaimed after a second), or if the hash index is full.
    pub(super) fn set_service(&mut self, entry: &ServiceEntry, now: Ticks) -> Result<(), Full> {
        self.service_indices.reclaim(now);
        let index = self.service_indices.take(1).ok_or(Full)?;
        self.memory.write(SERVICES, index, entry);
        match hash_index::insert(&mut self.memory, &entry.key, index) {
            Ok(earlier) => {
                earlier.into_iter().for_each(|earlier| self.service_indices.retire(earlier, 1, now));
                Ok(())
            }
            Err(Full) => {
                self.service_indices.release(index, 1);
                Err(Full)
            }
        }
    }

    /// Updates a Service's entry in place so that it denies all clients.
    ///
    /// An entry denies all clients if its source range flag is set and it refers to source range group 0, which is
    /// empty. Every entry already meets one of these two conditions, so only one word changes and the update is atomic.
    pub(super) fn deny_all_clients(&mut self, key: &ServiceKey) {
        if let Some(index) = hash_index::find(&self.memory, key)
            && let Some(entry) = self.memory.read(SERVICES, index)
        {
            self.memory.write(SERVICES, index, &entry.denying_all_clients());
        }
    }

    /// Removes a Service's entry, if there is one.
    pub(super) fn remove_service(&mut self, key: &ServiceKey, now: Ticks) {
        if let Some(index) = hash_index::remove(&mut self.memory, key) {
            self.service_indices.retire(index, 1, now);
        }
    }

    /// Writes a VIP's entry.
    ///
    /// A new entry is fully written before it is added to the hash index. In an existing entry, the leader election
    /// term is written first, so that the datapath never acts as the VIP's leader with an outdated term.
    ///
    /// # Errors
    /// Fails if the VIP is new and the hash index is full.
    pub(super) fn set_vip(&mut self, index: u32, entry: &VipEntry) -> Result<(), Full> {
        let key = vip_key(entry.addr);
        if hash_index::find(&self.memory, &key) != Some(index) {
            self.memory.write(VIPS, index, entry);
            return hash_index::insert(&mut self.memory, &key, index).map(drop);
        }
        self.memory.write_part(VIPS, index, offset_of!(VipEntry, term), &[entry.term, entry.link, entry.is_taken]);
        self.memory.write_part(VIPS, index, offset_of!(VipEntry, leader_links), &[entry.leader_links, entry.flags]);
        Ok(())
    }

    pub(super) fn vip(&self, index: u32) -> VipEntry {
        self.memory.read(VIPS, index).unwrap_or_default()
    }

    /// Removes a VIP, if there is one.
    pub(super) fn remove_vip(&mut self, addr: Addr) {
        hash_index::remove(&mut self.memory, &vip_key(addr));
    }

    pub(super) fn service(&self, key: &ServiceKey) -> Option<ServiceEntry> {
        self.memory.read(SERVICES, hash_index::find(&self.memory, key)?)
    }

    pub(super) fn runtime(&self) -> Runtime {
        self.memory.read(RUNTIME, 0).unwrap_or_default()
    }

    pub(super) fn set_runtime(&mut self, runtime: &Runtime) {
        // Resetting the cached clock makes the datapath read the time again and notice an expired deadline.
        self.memory.write(RUNTIME, 0, &Runtime { clock: 0, ..*runtime });
    }

    pub(super) fn udp_quota(&self, map: usize) -> Quota {
        self.memory.read(UDP_QUOTAS, map as u32).unwrap_or_default()
    }

    /// Sets the maximum number of UDP entries in a BPF map. `map` is the `QUOTA_*` constant for that map.
    ///
    /// The current number of entries is not written, because the datapath updates it concurrently.
    pub(super) fn set_udp_limit(&mut self, map: usize, limit: u64) {
        self.memory.write_part(UDP_QUOTAS, map as u32, std::mem::offset_of!(Quota, limit), &limit);
    }

    pub(super) fn forget_direct_clients(&mut self) {
        self.memory.write(DIRECT_CLIENTS, 0, &Default::default());
    }

    pub(super) fn set_not_up_at(&mut self, at: Ticks) {
        self.memory.write(NOT_UP_AT, 0, &at.into());
    }

    pub(super) fn transmit_token(&self) -> u64 {
        self.memory.read(TRANSMIT_TOKEN, 0).unwrap_or_default()
    }

    pub(super) fn set_transmit_token(&mut self, token: u64) {
        self.memory.write(TRANSMIT_TOKEN, 0, &token);
    }

    pub(super) fn filter(&self) -> BloomFilter {
        self.memory.read(FILTER, 0).unwrap_or_default()
    }

    pub(super) fn set_filter(&mut self, filter: &BloomFilter) {
        self.memory.write(FILTER, 0, filter);
    }

    pub(super) fn links(&self) -> Vec<LinkEntry> {
        self.memory.read_all(LINKS)
    }

    pub(super) fn set_link(&mut self, slot: u32, link: &LinkEntry) {
        self.memory.write(LINKS, slot, link);
    }

    pub(super) fn nodes(&self) -> Vec<NodeEntry> {
        self.memory.read_all(NODES)
    }

    pub(super) fn node(&self, index: u32) -> NodeEntry {
        self.memory.read(NODES, index).unwrap_or_default()
    }

    pub(super) fn set_node(&mut self, index: u32, entry: &NodeEntry) {
        let current = self.memory.read(NODES, index).unwrap_or_default();
        if (current.addr, current.detour) != (entry.addr, entry.detour) {
            // Remove the path first, so that no packet is sent to a partially written address.
            self.memory.write_part(NODES, index, 0, &0_u64);
            self.memory.write_part(NODES, index, offset_of!(NodeEntry, addr), &entry.addr);
        }
        self.memory.write(NODES, index, entry);
    }

    pub(super) fn endpoints(&self) -> Vec<EndpointEntry> {
        self.memory.read_all(ENDPOINTS)
    }

    /// Writes an endpoint entry. The address is written first; the flags and generation in the last word then make the
    /// entry valid.
    pub(super) fn set_endpoint(&mut self, index: u32, entry: &EndpointEntry) {
        self.memory.write(ENDPOINTS, index, entry);
    }

    /// Writes the slots of a Maglev or endpoint table, starting at slot `base`, which must be a multiple of four. The
    /// last 64-bit word is zero-padded, and out-of-bounds slots are ignored.
    pub(super) fn write_slots(&mut self, base: u32, slots: &[u16]) {
        for (word, four) in (base / SLOTS_PER_WORD..SLOTS.len()).zip(slots.chunks(SLOTS_PER_WORD as usize)) {
            let packed: u64 = four.iter().rev().fold(0, |word, slot| word << 16 | u64::from(*slot));
            self.memory.write(SLOTS, word, &packed);
        }
    }

    /// Reads a Maglev or endpoint table slot. Returns `None` if the index is out of bounds.
    pub(super) fn slot(&self, slot: u32) -> Option<u16> {
        const { assert!(SLOTS.len() * SLOTS_PER_WORD == MAX_SLOTS) };
        let word = self.memory.read(SLOTS, slot / SLOTS_PER_WORD)?;
        Some((word >> (16 * (slot % SLOTS_PER_WORD))) as u16)
    }
}

#[cfg(test)]
mod tests;
