//! Interface entries in the maps. Each interface has a slot number, which its programs use to find its entry.

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::{
    forwarding::{Forwarding, OwnLink},
    state::{AttachMode, Link},
};
use announcer_ebpf::abi::{
    Addr, LINK_ADDITIONAL, LINK_PARTIAL_CHECKSUMS, LINK_XDP, LINK_XDP_CHANGING, LinkEntry, MAX_LINKS,
};

use super::{MapSync, journal::IndexJournal};
use crate::map_sync::{Contents, Error, Store};

impl<S: Store> MapSync<S> {
    /// Writes an interface's BPF map entry before the datapath is attached, and returns its slot, or `None` if all
    /// slots are in use.
    ///
    /// `flags` are the `LINK_*` flags that the interface has in any attach mode.
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn add_link(&mut self, link: &Link, flags: u32) -> Result<Option<u32>, Error> {
        let entry = entry(&OwnLink::from(link), link.index, flags);
        self.links.slot(&link.name, entry, &mut self.store, &mut self.journal)
    }

    /// Gives an interface the flags that are safe both with and without XDP, until [`Self::set_attached`] is called.
    /// Call this before attaching or detaching XDP, which takes effect at an unknown time during the system call.
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn begin_xdp_change(&mut self, name: &str) -> Result<(), Error> {
        let Some(link) = self.links.links.get_mut(name) else { return Ok(()) };
        link.entry.flags = link.device_flags | LINK_XDP_CHANGING | LINK_PARTIAL_CHECKSUMS;
        self.store.set_link(link.slot, &link.entry)
    }

    /// Records that the datapath is now attached to an interface that was registered with [`Self::add_link`].
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn set_attached(&mut self, name: &str, mode: AttachMode) -> Result<(), Error> {
        self.links.set_attached(name, mode, &mut self.store, &mut self.journal)
    }

    /// Records that programs of a previous agent run are still attached to the interface `name` with ifindex `index`.
    pub fn adopt_link(&mut self, name: &str, index: u32) {
        self.links.adopt_pinned(name, index);
    }

    /// Returns the names of all interfaces that have a slot, even if the datapath is not attached to them.
    pub fn registered_links(&self) -> Vec<String> {
        self.links.names().into_values().collect()
    }

    /// Frees the slot of a detached interface.
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn remove_link(&mut self, name: &str) -> Result<(), Error> {
        self.links.remove(name, &mut self.store)
    }

    /// Returns the interfaces to which the datapath is attached, with their attach modes. This includes interfaces to
    /// which a previous agent run attached it.
    ///
    /// The maps record only whether XDP or tc is used, so the mode is always reported as native XDP or tcx.
    pub fn attached(&self) -> BTreeMap<String, AttachMode> {
        let mode = |has_xdp| if has_xdp { AttachMode::Native } else { AttachMode::Tcx };
        self.links.attached().map(|(name, has_xdp)| (name.clone(), mode(has_xdp))).collect()
    }

    /// Returns the slot number and BPF map entry of each interface to which the datapath is attached.
    pub fn link_entries(&self) -> impl Iterator<Item = (u32, LinkEntry)> {
        self.links.entries()
    }

    /// Returns the name of the interface in `slot`, if the datapath is attached to it.
    pub fn link_of(&self, slot: u32) -> Option<&String> {
        self.links.in_slots(1_u32.checked_shl(slot).unwrap_or(0)).next()
    }
}

/// An interface that has a slot in the maps. The datapath may no longer be attached to it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ProgrammedLink {
    slot: u32,
    /// The `LINK_*` flags that the device needs in any attach mode.
    device_flags: u32,
    /// Whether the datapath is currently attached.
    attached: bool,
    /// The interface's entry in the BPF map.
    entry: LinkEntry,
}

/// Builds an interface's map entry. `flags` are `LINK_*`.
fn entry(own: &OwnLink, ifindex: u32, flags: u32) -> LinkEntry {
    LinkEntry {
        mac: own.mac.0,
        mtu: u16::try_from(own.mtu).unwrap_or(u16::MAX),
        ifindex,
        flags,
        v4: own.v4.map_or(Addr::default(), Addr::from),
        v6: own.v6.map_or(Addr::default(), Addr::from),
        gateway_v4: own.gateway_v4.map_or(Addr::default(), Addr::from),
        gateway_v6: own.gateway_v6.map_or(Addr::default(), Addr::from),
    }
}

/// Returns the `LINK_*` flags for an attach mode. For generic XDP, they include the flag for partial checksums, because
/// a program in that mode may receive packets whose checksum is incomplete.
fn flags_of(mode: AttachMode) -> u32 {
    match mode {
        AttachMode::Native | AttachMode::NativeFrags => LINK_XDP,
        AttachMode::Generic => LINK_XDP | LINK_PARTIAL_CHECKSUMS,
        AttachMode::Tcx | AttachMode::Clsact => 0,
    }
}

/// The interfaces programmed in the maps, by name.
#[derive(Debug)]
pub(super) struct Links {
    links: BTreeMap<String, ProgrammedLink>,
    /// The interface entries left by a previous agent run, indexed by slot.
    found: Vec<LinkEntry>,
}

impl Links {
    /// Adopts the interface entries that a previous agent run left in the BPF maps. `names` are the interface names
    /// from the index journal, by slot.
    pub(super) fn adopt(contents: &Contents, names: &BTreeMap<u32, String>) -> Self {
        let links = names.iter().map(|(slot, name)| {
            let entry = contents.links.get(*slot as usize).copied().unwrap_or_default();
            (name.clone(), ProgrammedLink { slot: *slot, device_flags: 0, attached: false, entry })
        });
        Self { links: links.collect(), found: contents.links.clone() }
    }

    /// Marks the interface `name` as attached, because a previous agent run left programs attached to it. `index` is
    /// its ifindex.
    ///
    /// The interface keeps the slot that is recorded in the index journal, provided that the map entry in that slot has
    /// the same ifindex. Otherwise, it gets any slot whose entry has that ifindex. If there is no such slot, the
    /// interface is treated as not attached.
    pub(super) fn adopt_pinned(&mut self, name: &str, index: u32) {
        if let Some(link) = self.links.get_mut(name)
            && link.entry.ifindex == index
        {
            link.attached = true;
        } else if let Some(found) = self.found.iter().position(|entry| entry.ifindex == index && index != 0)
            && self.links.values().all(|link| link.slot != found as u32)
        {
            let link = ProgrammedLink { slot: found as u32, device_flags: 0, attached: true, entry: self.found[found] };
            self.links.insert(name.to_owned(), link);
        }
    }

    /// Writes an interface's entry and returns its slot, allocating one if needed. Returns `None` if all slots are in
    /// use.
    ///
    /// If the datapath is already attached to the interface, the entry keeps its flags until [`Self::set_attached`] is
    /// called, because the running programs depend on them. For example, without [`LINK_XDP`], the tc program would
    /// treat a packet that XDP has already translated as one that a client sent directly to the pod's IP.
    pub(super) fn slot(
        &mut self,
        name: &str,
        mut entry: LinkEntry,
        store: &mut impl Store,
        journal: &mut IndexJournal,
    ) -> Result<Option<u32>, Error> {
        let known = self.links.get(name).map(|link| link.slot);
        let taken: BTreeSet<u32> = self.links.values().map(|link| link.slot).collect();
        let Some(slot) = known.or_else(|| (0..MAX_LINKS).find(|slot| !taken.contains(slot))) else { return Ok(None) };
        let new = ProgrammedLink { slot, device_flags: 0, attached: false, entry: LinkEntry::default() };
        let link = self.links.entry(name.to_owned()).or_insert(new);
        if known.is_none() {
            journal.link(slot, name);
            journal.flush();
        }
        link.device_flags = entry.flags;
        if link.attached && link.entry.ifindex == entry.ifindex {
            entry.flags |= link.entry.flags & !LINK_ADDITIONAL;
        }
        if link.entry != entry {
            store.set_link(slot, &entry)?;
            link.entry = entry;
        }
        Ok(Some(slot))
    }

    /// Records that the datapath is attached to an interface, and writes its `LINK_*` flags.
    pub(super) fn set_attached(
        &mut self,
        name: &str,
        mode: AttachMode,
        store: &mut impl Store,
        journal: &mut IndexJournal,
    ) -> Result<(), Error> {
        if let Some(link) = self.links.get_mut(name) {
            let flags = link.device_flags | flags_of(mode);
            if flags != link.entry.flags {
                link.entry.flags = flags;
                store.set_link(link.slot, &link.entry)?;
            }
            link.attached = true;
            journal.link(link.slot, name);
        }
        journal.flush();
        Ok(())
    }

    /// Frees the slot of a detached interface.
    pub(super) fn remove(&mut self, name: &str, store: &mut impl Store) -> Result<(), Error> {
        match self.links.remove(name) {
            Some(link) => store.set_link(link.slot, &LinkEntry::default()),
            None => Ok(()),
        }
    }

    /// Returns the name of each interface to which the datapath is attached, and whether it uses XDP.
    pub(super) fn attached(&self) -> impl Iterator<Item = (&String, bool)> {
        self.links.iter().filter(|(_, link)| link.attached).map(|(name, link)| (name, link.entry.flags & LINK_XDP != 0))
    }

    /// Returns the slot number of each interface to which the datapath is attached, by interface name.
    pub(super) fn slots(&self) -> BTreeMap<String, u32> {
        let attached = self.links.iter().filter(|(_, link)| link.attached);
        attached.map(|(name, link)| (name.clone(), link.slot)).collect()
    }

    /// Returns the slot number and BPF map entry of each interface to which the datapath is attached.
    pub(super) fn entries(&self) -> impl Iterator<Item = (u32, LinkEntry)> {
        self.links.values().filter(|link| link.attached).map(|link| (link.slot, link.entry))
    }

    /// Returns the names of the attached interfaces whose slot bit is set in the bitmap `slots`.
    pub(super) fn in_slots(&self, slots: u32) -> impl Iterator<Item = &String> {
        let attached = self.links.iter().filter(|(_, link)| link.attached);
        attached.filter(move |(_, link)| slots >> link.slot & 1 != 0).map(|(name, _)| name)
    }

    /// Rewrites the entries of interfaces whose MAC, MTU or addresses have changed. Returns the number of writes.
    pub(super) fn update(&mut self, plan: &Forwarding, store: &mut impl Store) -> Result<usize, Error> {
        let mut writes = 0;
        for (name, own) in &plan.links {
            if let Some(link) = self.links.get_mut(name).filter(|link| link.attached) {
                let entry = entry(own, link.entry.ifindex, link.entry.flags);
                if entry != link.entry {
                    store.set_link(link.slot, &entry)?;
                    link.entry = entry;
                    writes += 1;
                }
            }
        }
        Ok(writes)
    }

    /// Interface names by slot, for the index journal.
    pub(super) fn names(&self) -> BTreeMap<u32, String> {
        self.links.iter().map(|(name, link)| (link.slot, name.clone())).collect()
    }
}
