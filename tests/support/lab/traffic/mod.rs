//! Traffic generators: servers in pods, and clients on the LAN that record their results.

mod bulk;
mod clients;
mod held;
#[cfg(feature = "suites")]
mod http3;
mod prober;
#[cfg(feature = "suites")]
mod quic;
mod request;
pub mod server;
mod slow;
mod udp;

pub use bulk::{BulkConnection, Transfer, download, upload};
pub use clients::{Clients, Impact};
pub use held::{Held, HeldReport};
#[cfg(feature = "suites")]
pub use http3::{HTTP3_PORT, Http3Client, with_http3};
pub use prober::{Probe, Prober, ProberReport};
pub use request::{Response, connect_as, fetch, fetch_as};
pub use slow::SlowRequest;
pub use udp::{UdpReport, UdpStream, udp_request};

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

/// Additional time for a response whose server or client process the machine has not scheduled for a while.
const STALL_ALLOWANCE: Duration = Duration::from_secs(3);

/// Stops a background client when it is dropped, so that a client cannot outlive its test case.
#[derive(Debug, Default)]
struct StopGuard(Stop);

impl StopGuard {
    fn signal(&self) -> Stop {
        self.0.clone()
    }
}

impl Drop for StopGuard {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}

/// Signals a background client to stop.
#[derive(Debug, Clone, Default)]
struct Stop(Arc<AtomicBool>);

impl Stop {
    fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Runs `work` on a single-threaded runtime, so that its sockets belong to this thread's namespace.
fn block_on<T>(work: impl Future<Output = T>) -> anyhow::Result<T> {
    Ok(tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work))
}
