//! The BPF programs that this agent process has loaded, and the interfaces to which it has attached them.

use std::collections::BTreeMap;

use announcer_core::{hook_selection::Constraints, state::Link};
use announcer_ebpf::abi::{LINK_ADDITIONAL, LINK_PARTIAL_CHECKSUMS, MAX_LINKS};
use announcer_node::map_sync::MapSync;

use crate::datapath::{
    self, CapturedPackets, DryRun, Error, Maps, Pins,
    attach::{self, Attached, Loader, ModeSetting, Plan, reply_link},
};

/// The datapath's programs on this node's interfaces.
#[derive(Debug)]
pub struct Attachments {
    pins: Pins,
    pub(super) mode: ModeSetting,
    pub(super) loader: Loader,
    /// The interfaces to which this agent process has attached the datapath, keyed by name.
    attached: BTreeMap<String, Attached>,
    /// The interfaces that carry only replies to clients, by name. Each has its ifindex and, if attaching the egress
    /// program failed, the error.
    reply_links: BTreeMap<String, (u32, Option<String>)>,
}

impl Attachments {
    pub(super) fn new(pins: Pins, loader: Loader) -> Self {
        Self { pins, mode: ModeSetting::default(), loader, attached: BTreeMap::new(), reply_links: BTreeMap::new() }
    }

    /// Attaches the datapath to an interface in this thread's network namespace, replacing the BPF programs of a
    /// previous agent run without interrupting traffic. Does nothing if the attachment is already up to date.
    ///
    /// Returns `None` while the interface's programs are being loaded in the background. Call this again when
    /// [`Self::poll_load`] returns true.
    ///
    /// # Errors
    /// Fails if the interface no longer exists, is a bridge or bond port, or does not support the configured attach
    /// mode, or if the kernel rejects a program.
    pub fn try_attach(
        &mut self,
        link: &Link,
        constraints: Constraints,
        maps: &mut MapSync<Maps>,
    ) -> Result<Option<Attached>, Error> {
        let plan = Plan::new(&self.pins, link, self.mode, constraints, self.attached.get(&link.name))?;
        let mut flags = if plan.may_have_partial_checksums() { LINK_PARTIAL_CHECKSUMS } else { 0 };
        if constraints.is_additional {
            flags |= LINK_ADDITIONAL;
        }
        let Some(slot) = maps.add_link(link, flags)? else {
            return Err(Error::TooManyLinks { link: link.name.clone(), most: MAX_LINKS });
        };
        let mut has_xdp_changed = false;
        let before_xdp_change = || {
            has_xdp_changed = true;
            Ok(maps.begin_xdp_change(&link.name)?)
        };
        let Some(attached) = plan.apply(&mut self.loader, slot, before_xdp_change)? else { return Ok(None) };
        if has_xdp_changed || self.attached.get(&link.name) != Some(&attached) {
            maps.set_attached(&link.name, attached.mode)?;
            self.attached.insert(link.name.clone(), attached.clone());
        }
        Ok(Some(attached))
    }

    /// Checks that the kernel accepts the tc programs, and keeps them for the first interface. Blocks until the verifier
    /// has finished.
    ///
    /// # Errors
    /// Fails if this node can never run the datapath. A lack of memory is not an error here, because attaching retries.
    pub fn preload(&mut self) -> Result<(), Error> {
        self.loader.preload()
    }

    /// Whether BPF programs are being loaded in the background.
    #[must_use]
    pub fn is_loading(&self) -> bool {
        self.loader.is_loading()
    }

    /// Returns whether a background load has finished since the last call.
    pub fn poll_load(&mut self) -> bool {
        self.loader.try_finish()
    }

    /// Sets the interfaces that carry only replies to clients: attaches the egress program to `links`, and detaches it
    /// from those no longer listed. Returns the per-interface errors.
    ///
    /// An interface on which attaching failed is retried only after it has been re-created.
    ///
    /// # Errors
    /// Fails if a pin cannot be read or removed.
    pub fn set_reply_links<'l>(
        &mut self,
        links: impl Iterator<Item = &'l Link>,
        maps: &MapSync<Maps>,
    ) -> Result<Vec<String>, Error> {
        let links: BTreeMap<&str, &Link> = links.map(|link| (link.name.as_str(), link)).collect();
        // An interface that is about to be served needs the egress program until its own programs are loaded.
        if !self.is_loading() {
            for (name, _) in self.pins.reply_links()?.iter().filter(|(name, _)| !links.contains_key(name.as_str())) {
                reply_link::detach(&self.pins, name)?;
            }
        }
        self.reply_links.retain(|name, (index, _)| links.get(name.as_str()).is_some_and(|link| link.index == *index));
        links.values().for_each(|link| self.add_reply_link(link, maps));
        Ok(self.reply_links.values().filter_map(|(_, refused)| refused.clone()).collect())
    }

    /// Attaches the egress program to one reply-only interface. [`Self::set_reply_links`] reports errors.
    pub fn add_reply_link(&mut self, link: &Link, maps: &MapSync<Maps>) {
        let is_done = match self.reply_links.get(&link.name) {
            None => false,
            Some((_, Some(_refused))) => true,
            Some((_, None)) => reply_link::is_in_place(&self.pins, &link.name, link.index),
        };
        // The program needs a served interface, whose address it uses as the tunnel source.
        let served = maps.link_entries().filter(|(_, entry)| entry.ifindex != link.index);
        let slot = served.map(|(slot, _)| slot).filter(|slot| self.loader.get(*slot).is_some()).min();
        if !is_done && let Some(programs) = slot.and_then(|slot| self.loader.get(slot)) {
            let refused = reply_link::attach(&self.pins, programs, link).err();
            let refused = refused.map(|error| format!("{}: {error}", link.name));
            self.reply_links.insert(link.name.clone(), (link.index, refused));
        }
    }

    /// Whether the egress program still runs first on each reply-only interface to which it was attached.
    #[must_use]
    pub fn are_reply_links_in_place(&self) -> bool {
        let mut attached = self.reply_links.iter().filter(|(_, (_, refused))| refused.is_none());
        attached.all(|(name, (index, _))| reply_link::is_in_place(&self.pins, name, *index))
    }

    /// Returns how this agent process attached the datapath to an interface.
    #[must_use]
    pub fn attachment(&self, link: &str) -> Option<&Attached> {
        self.attached.get(link)
    }

    /// Whether all programs that this agent process attached to an interface are still attached.
    #[must_use]
    pub fn is_in_place(&self, link: &str) -> bool {
        self.attached.get(link).is_some_and(|attached| attach::is_in_place(&self.pins, link, attached))
    }

    /// Whether Cilium's program is attached to an interface to which this agent process has attached the datapath.
    #[must_use]
    pub fn has_cilium_program(&self, link: &str) -> bool {
        self.attached.get(link).is_some_and(|attached| attach::has_cilium_program(&self.pins, link, attached))
    }

    /// Whether the BPF maps that this agent has open are still the ones pinned in the BPF file system. If they are not,
    /// newly attached programs would use different maps than the agent.
    #[must_use]
    pub fn are_maps_pinned(&self, maps: &MapSync<Maps>) -> bool {
        match datapath::pinned_id(&self.pins) {
            Ok(pinned) => pinned == maps.id(),
            Err(Error::File { source, .. }) => source.kind() != std::io::ErrorKind::NotFound,
            // The check itself failed, which proves nothing.
            Err(_) => true,
        }
    }

    /// Detaches the datapath from an interface, if it is attached.
    ///
    /// # Errors
    /// Fails if a pin cannot be removed.
    pub fn detach(&mut self, link: &str, maps: &mut MapSync<Maps>) -> Result<(), Error> {
        attach::detach(&self.pins, link)?;
        self.attached.remove(link);
        Ok(maps.remove_link(link)?)
    }

    /// Opens the buffers for captured packets.
    ///
    /// # Errors
    /// Fails if the map is not pinned or the buffers cannot be allocated; see [`CapturedPackets::open`].
    pub fn captured_packets(&self) -> Result<CapturedPackets, Error> {
        CapturedPackets::open(&self.pins)
    }

    /// Returns a handle for running test frames through a private copy of the datapath.
    #[must_use]
    pub fn dry_run(&self, maps: &MapSync<Maps>) -> DryRun {
        DryRun::new(self.pins.clone(), maps.link_entries().collect())
    }
}
