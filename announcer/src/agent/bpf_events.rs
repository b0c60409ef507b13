//! Waits for events from the datapath.

use std::{io, os::fd::OwnedFd};

use tokio::io::{Interest, unix::AsyncFd};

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
