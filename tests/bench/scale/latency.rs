//! Measures how long endpoint changes take to reach the datapath, by polling the agent's BPF maps.
//!
//! Unlike the agent's own histogram of reconciles, this includes the time that a change waits for the event loop.

use std::{
    net::IpAddr,
    path::Path,
    sync::mpsc::{Receiver, RecvTimeoutError},
    time::{Duration, Instant},
};

use announcer::datapath::{Maps, Pins, Sizes};
use announcer_ebpf::abi::{DEFAULT_FLOWS, ServiceKey, TableRef};
use anyhow::{Context, Result, ensure};

const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Time after which a change counts as lost. It is shorter than the interval between two changes of one Service.
const TIMEOUT: Duration = Duration::from_secs(4);

/// A change that gives a VIP a new Maglev table.
pub(super) struct Change {
    pub(super) vip: IpAddr,
    /// The VIP's table before the change.
    pub(super) before: TableRef,
    /// When the API server confirmed the change.
    pub(super) written_at: Instant,
}

/// A running agent's Maglev tables, in its pinned maps.
pub(super) struct Tables(Maps);

impl Tables {
    pub(super) fn open(bpffs: &Path) -> Result<Self> {
        Ok(Self(Maps::open(&Pins::new(bpffs), Sizes::of_this_node(DEFAULT_FLOWS))?))
    }

    /// Returns the table that new connections to TCP port 80 of `vip` use.
    pub(super) fn newest(&self, vip: IpAddr) -> Result<TableRef> {
        let key = ServiceKey { addr: vip.into(), port: 80_u16.to_be(), protocol: 6, ..ServiceKey::default() };
        Ok(self.0.service(&key).with_context(|| format!("the datapath has no entry for {vip}:80"))?.newest)
    }

    /// Returns the latency of each change, sorted, once the sender of `changes` is dropped.
    ///
    /// # Errors
    /// Fails if a change does not reach the datapath within [`TIMEOUT`].
    pub(super) fn latencies(&self, changes: &Receiver<Change>) -> Result<Vec<Duration>> {
        let (mut pending, mut latencies) = (Vec::<Change>::new(), Vec::new());
        loop {
            match changes.recv_timeout(POLL_INTERVAL) {
                Ok(change) => pending.push(change),
                Err(RecvTimeoutError::Disconnected) if pending.is_empty() => break,
                Err(RecvTimeoutError::Disconnected) => std::thread::sleep(POLL_INTERVAL),
                Err(RecvTimeoutError::Timeout) => {}
            }
            for change in std::mem::take(&mut pending) {
                let age = change.written_at.elapsed();
                if self.newest(change.vip)? == change.before {
                    ensure!(age < TIMEOUT, "the table of {} has not changed after {age:?}", change.vip);
                    pending.push(change);
                } else {
                    latencies.push(age);
                }
            }
        }
        latencies.sort_unstable();
        Ok(latencies)
    }
}
