//! Waits for events from the datapath, and passes them to the controller.

use std::{io, os::fd::OwnedFd};

use announcer_core::state::Mac;
use announcer_ebpf::abi::EventKind;
use tokio::io::{Interest, unix::AsyncFd};
use tracing::info;

use super::tick::Agent;
use crate::datapath::sync::Datapath;

/// The file descriptor of the BPF event ring buffer, registered with the async runtime.
#[derive(Debug)]
pub(super) struct BpfEvents(AsyncFd<OwnedFd>);

impl BpfEvents {
    /// Duplicates the descriptor of the datapath's ring buffer.
    pub(super) fn new(datapath: &Datapath) -> io::Result<Self> {
        let fd = datapath.events_fd().try_clone_to_owned()?;
        // SAFETY: an OwnedFd refers to the same open file until it is dropped, and AsyncFd deregisters it first.
        let registered = unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) }?;
        Ok(Self(registered))
    }

    /// Waits until events may be available. The caller must then drain them, because the wakeup is edge-triggered.
    pub(super) async fn readable(&self) {
        match self.0.readable().await {
            Ok(mut guard) => guard.clear_ready(),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }
}

impl Agent {
    /// Passes all pending events from the datapath to the controller.
    pub(super) fn read_bpf_events(&mut self) {
        while let Some(event) = self.datapath.next_event() {
            let (vip, mac, now) = (event.addr.ip(), Mac(event.mac), self.clock.now());
            if event.kind == EventKind::ForeignClaim as u32 {
                let link = self.datapath.link_of(event.link).map_or("", String::as_str);
                self.controller.on_foreign_claim(vip, mac, link, &self.datapath, now);
            } else if event.kind == EventKind::Yielded as u32
                && let Some(term) = self.datapath.term_of(vip)
                && let Some(node) = self.controller.on_yielded(vip, mac, term, now)
            {
                info!(%vip, to = node, term, "another node took over this VIP");
            }
        }
    }
}
