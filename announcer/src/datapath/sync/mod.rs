//! Opens this node's datapath, and connects the map sync to the kernel. No operation waits for the API server.

mod attachments;
pub mod connections;
mod journal_file;
mod types;

use std::{collections::BTreeMap, time::Duration};

use announcer_core::{
    forwarding::Forwarding,
    hook_selection::Constraints,
    state::{AttachMode, Link, Moment},
};
use announcer_ebpf::abi::LINK_ADDITIONAL;
use announcer_node::map_sync::{self, Applied, MapSync};

use self::journal_file::JournalFile;
pub use self::{
    attachments::Attachments,
    types::{Counters, Settings},
};
use super::{Error, Maps, Pins, Sizes, attach};
use crate::datapath::{
    self,
    attach::{Loader, ModeSetting},
};

/// This node's datapath. The agent gives the map sync to its driver; tests of the datapath alone use the methods here.
#[derive(Debug)]
pub struct Datapath {
    pub map_sync: MapSync<Maps>,
    pub attachments: Attachments,
}

impl Datapath {
    /// Creates the BPF maps, or adopts those pinned under `<bpffs>/v16` with their contents. A datapath with a different
    /// map layout version is upgraded in place.
    ///
    /// # Errors
    /// Fails if there is no bpffs, capabilities are missing, the kernel is too old, or the existing map layout is
    /// incompatible.
    pub fn open(settings: Settings) -> Result<Self, Error> {
        let pins = Pins::new(&settings.bpffs);
        let previous = datapath::upgrade_layout(&settings.bpffs, sizes(&settings))?;
        let maps = Maps::open(&pins, sizes(&settings))?;
        let mut upgraded_programs = BTreeMap::new();
        if let Some(previous) = previous {
            map_sync::inherit_journal(JournalFile::new(&settings.run_dir), maps.id(), previous.ids());
            upgraded_programs = previous.finish()?;
        }
        let mut map_sync = MapSync::open(maps, JournalFile::new(&settings.run_dir))?;
        for name in pins.interfaces()? {
            if let Some(index) = attach::attached_ifindex(&pins, &name) {
                map_sync.adopt_link(&name, index);
            }
        }
        let loader = Loader::new(pins.clone(), sizes(&settings), upgraded_programs);
        Ok(Self { map_sync, attachments: Attachments::new(pins, loader) })
    }

    /// Sets the attach mode.
    #[must_use]
    pub fn with_mode(mut self, mode: ModeSetting) -> Self {
        self.attachments.mode = mode;
        self
    }

    /// Like [`Attachments::try_attach`], for callers without an event loop: waits for the verifier, not for a time
    /// slot.
    ///
    /// # Errors
    /// Fails if the interface cannot be used, or the kernel rejects a program.
    pub fn attach(&mut self, link: &Link) -> Result<AttachMode, Error> {
        loop {
            match self.attachments.try_attach(link, Constraints::NONE, &mut self.map_sync)? {
                Some(attached) => return Ok(attached.mode),
                None => self.attachments.loader.finish(),
            }
        }
    }

    /// Returns the attached interfaces, except those that are in use only because a VIP needs them.
    pub fn default_links(&self) -> impl Iterator<Item = &String> {
        let entries = self.map_sync.link_entries().filter(|(_, entry)| entry.flags & LINK_ADDITIONAL == 0);
        entries.filter_map(|(slot, _)| self.map_sync.link_of(slot))
    }

    /// Updates the BPF maps to match the forwarding plan. Entries that do not fit are skipped and reported in
    /// [`Applied::refused`].
    ///
    /// Attach the datapath before calling this, because VIP leadership and node entries are written only for attached
    /// interfaces.
    ///
    /// # Errors
    /// Fails if a map operation fails. The next call resumes where this one stopped.
    pub fn apply(&mut self, plan: &Forwarding, now: Moment) -> Result<Applied, Error> {
        Ok(self.map_sync.apply(plan, now, datapath::ticks())?)
    }

    /// Makes the datapath keep forwarding for `timeout` from now, even if the agent stops.
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn restart_datapath_timeout(&mut self, timeout: Duration) -> Result<(), Error> {
        let deadline = (datapath::monotonic() + timeout).as_nanos();
        Ok(self.map_sync.restart_datapath_timeout(u64::try_from(deadline).unwrap_or(u64::MAX))?)
    }

    /// Writes the current time to the BPF maps to show that the agent is running. The datapath reports the age of this
    /// timestamp to other nodes.
    ///
    /// `is_disturbed` means that the agent has lost contact with its peers since the last call; see
    /// [`MapSync::write_agent_heartbeat`].
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn write_agent_heartbeat(&mut self, is_disturbed: bool) -> Result<(), Error> {
        let now_ns = u64::try_from(datapath::monotonic().as_nanos()).unwrap_or(u64::MAX);
        Ok(self.map_sync.write_agent_heartbeat(now_ns, is_disturbed)?)
    }
}

fn sizes(settings: &Settings) -> Sizes {
    Sizes::of_this_node(settings.flows)
}
