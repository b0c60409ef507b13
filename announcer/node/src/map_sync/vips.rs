//! Manages the VIP entries in the maps: their indices, flags and leadership.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_core::forwarding::{Forwarding, Frontend, Vip};
use announcer_ebpf::abi::{
    Addr, MAX_VIPS, VIP_CONFLICT_CHECK, VIP_HAS_LEADER, VIP_PASS_REQUESTS, VIP_PASSTHROUGH, VipEntry,
};

use super::{CapacityError, Error, MapSync, Store, SyncPass};

impl<S: Store> MapSync<S> {
    /// Allocates an index for each new VIP and writes its entry, without marking this node as the leader yet. The
    /// datapath ignores these VIPs until they are added to the Bloom filter.
    pub(super) fn add_vips(&mut self, plan: &Forwarding, pass: &mut SyncPass<'_>) -> Result<(), Error> {
        for (vip, wanted) in pass.vips.iter().filter_map(|vip| plan.vips.get_key_value(vip)) {
            let addr = Addr::from(*vip);
            if self.vips.contains_key(&addr) {
                continue;
            }
            let Some(index) = self.vip_indices.take(1) else {
                refuse_vip(*vip, plan, pass);
                continue;
            };
            let entry = entry(addr, &Vip { leader_links: BTreeSet::new(), ..wanted.clone() }, &BTreeMap::new());
            let written = self.store.clear_vip_counters(index).and_then(|()| self.store.set_vip(index, &entry));
            match written {
                Ok(()) => _ = self.vips.insert(addr, (index, entry)),
                Err(error) => {
                    self.vip_indices.release(index, 1);
                    let Error::Full { .. } = error else { return Err(error) };
                    refuse_vip(*vip, plan, pass);
                }
            }
            pass.writes += 1;
        }
        Ok(())
    }

    /// Writes each VIP's election term and flags, and the interfaces on which this node announces it as the leader.
    pub(super) fn write_leadership(
        &mut self,
        plan: &Forwarding,
        slots: &BTreeMap<String, u32>,
        pass: &mut SyncPass<'_>,
    ) -> Result<(), Error> {
        for (vip, wanted) in pass.vips.iter().filter_map(|vip| plan.vips.get_key_value(vip)) {
            let addr = Addr::from(*vip);
            let Some((index, written)) = self.vips.get_mut(&addr) else { continue };
            let leader = wanted.leader.as_ref().and_then(|name| Some((name, plan.nodes.get(name)?)));
            // This node's own replies need no tunnel.
            let leader = leader.filter(|(_, node)| {
                let is_requested = plan.reply_by_leader && node.links.values().any(|reach| reach.remote);
                (plan.uses_tunnels || node.relays_replies_of(*vip) || is_requested) && !node.me
            });
            let replies_by = leader.and_then(|(name, _)| self.nodes.index(name)).map_or(0, VipEntry::replies_by);
            let entry = entry(addr, wanted, slots);
            let entry = VipEntry { flags: entry.flags | replies_by, ..entry };
            let now = self.store.vip(*index);
            if is_yielded(written, &now) && entry.leader_links != 0 && entry.term < now.term {
                // The datapath has yielded to a higher claim that this plan does not reflect yet.
                continue;
            }
            // Compare with the BPF map, not the cached copy, because something else may have changed the map.
            if now != entry {
                self.store.set_vip(*index, &entry)?;
                pass.writes += 1;
            }
            *written = entry;
        }
        Ok(())
    }

    /// Whether any VIP's BPF map entry differs from what the agent last wrote. A difference does not count if the
    /// datapath caused it by giving up the VIP to a node with a higher election term.
    pub fn was_modified_externally(&self) -> bool {
        self.vips.values().any(|(index, written)| {
            let now = self.store.vip(*index);
            now != *written && !(is_yielded(written, &now) && now.term > written.term)
        })
    }

    pub(super) fn remove_vips(&mut self, plan: &Forwarding, pass: &mut SyncPass<'_>) -> Result<(), Error> {
        for addr in pass.vips.iter().filter(|vip| !plan.vips.contains_key(vip)).map(|vip| Addr::from(*vip)) {
            let Some(&(index, _)) = self.vips.get(&addr) else { continue };
            self.store.remove_vip(addr)?;
            self.vips.remove(&addr);
            self.vip_indices.retire(index, 1, pass.ticks);
            pass.writes += 1;
        }
        Ok(())
    }
}

fn refuse_vip(vip: IpAddr, plan: &Forwarding, pass: &mut SyncPass<'_>) {
    let service = plan.services.range(Frontend::all_of(vip)).next();
    pass.refuse(
        vip,
        CapacityError::Full {
            of: "VIPs",
            most: MAX_VIPS - 1,
            what: vip.to_string(),
            remedy: "use fewer VIPs by sharing IP addresses between Services",
            service: service.map(|(_, backend)| backend.service.clone()),
        },
    );
}

fn entry(addr: Addr, vip: &Vip, slots: &BTreeMap<String, u32>) -> VipEntry {
    VipEntry {
        addr,
        leader_links: vip.leader_links.iter().filter_map(|link| slots.get(link)).fold(0, |lead, slot| lead | 1 << slot),
        flags: if vip.passthrough { VIP_PASSTHROUGH } else { 0 }
            | if vip.check_conflict { VIP_CONFLICT_CHECK } else { 0 }
            | if vip.leader.is_some() { VIP_HAS_LEADER } else { 0 }
            | if vip.pass_requests { VIP_PASS_REQUESTS } else { 0 },
        term: vip.term,
        link: vip.link.as_ref().and_then(|link| slots.get(link)).map_or(0, |slot| u64::from(slot + 1)),
        is_taken: vip.is_taken.into(),
    }
}

/// Whether the datapath has given up leadership of a VIP since the agent wrote the entry `written`.
fn is_yielded(written: &VipEntry, now: &VipEntry) -> bool {
    now.leader_links == 0 && written.leader_links != 0
}
