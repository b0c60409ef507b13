//! Runs synthetic frames through a copy of the datapath, on this node or another, for `announcer explain`.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::explain::connections::Observation;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::{Mutex, Semaphore},
    time::Instant,
};

use super::{
    Observer, Query, other_agents,
    probe::{Probe, ProbeResult, has_no_route},
};
use crate::{
    datapath::{DryRun, DryRunResult, LoadedCopies},
    links,
};

/// Limits the number of concurrent probes. Each occupies a thread of the blocking pool for seconds, and IP allocation
/// and `status` need the other threads.
static PROBES: Semaphore = Semaphore::const_new(4);

/// The local node's name, and the handle that runs synthetic frames through a copy of its datapath.
#[derive(Debug)]
pub struct DryRunners {
    /// This node's name.
    pub node: String,
    pub own: DryRun,
}

/// Raw Ethernet frames to run through a copy of the datapath, as if they had been received from the LAN.
pub type Frames = Vec<Vec<u8>>;

/// A diagnostic request to a node's agent.
#[derive(Debug, Serialize, Deserialize)]
pub enum DiagnosticRequest {
    /// Run these frames through a copy of the datapath.
    Try(Frames),
    /// Report the state of a client's connections.
    Connections(Connections),
    /// Send a probe from the node.
    Probe(Probe),
}

/// Selects a client's connections to a VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connections {
    pub client: IpAddr,
    /// Inclusive range of client ports.
    pub client_ports: (u16, u16),
    /// The VIP and its port.
    pub to: SocketAddr,
    /// IP protocol number.
    pub protocol: u8,
    /// Whether to delete the selected flow entries after reporting them. Used to clean up after test connections.
    pub forget: bool,
}

/// An agent's response to a diagnostic request.
#[derive(Debug, Serialize, Deserialize)]
pub enum DiagnosticResponse {
    /// The result of running each frame through a copy of the datapath.
    Tried(Vec<DryRunResult>),
    /// The state of the client's connections that the request selected.
    Observed(Observation),
    /// The result of the probe.
    Probed(ProbeResult),
}

/// How long the datapath copies used for a dry run stay loaded, so that later requests can reuse them.
///
/// `announcer explain` sends a request for each hop and each port, and may query the same node several times.
const COPY_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The datapath copies that are loaded for dry runs, and their expiry time. The lock allows one dry run at a time.
static COPIES: Mutex<Option<(LoadedCopies, Instant)>> = Mutex::const_new(None);

/// Sends a diagnostic request to the agent of `node`, which may be the local node.
///
/// # Errors
/// Fails if the node's agent does not respond or cannot handle the request.
pub async fn send(
    observer: &Observer,
    node: &str,
    diagnostic: DiagnosticRequest,
) -> Result<DiagnosticResponse, String> {
    let runners = observer.query(Query::DryRun).await.map_err(|error| error.to_string())?;
    if runners.node == node {
        return handle(observer, diagnostic).await;
    }
    let others = observer.query(Query::OtherAgents).await.map_err(|error| error.to_string())?;
    other_agents::send(&others, node, &other_agents::AgentRequest::DryRun(diagnostic)).await
}

pub(super) async fn handle(observer: &Observer, diagnostic: DiagnosticRequest) -> Result<DiagnosticResponse, String> {
    match diagnostic {
        DiagnosticRequest::Try(frames) => {
            let mut loaded = COPIES.lock().await;
            let programs = observer.query(Query::DryRun).await.map_err(|error| error.to_string())?.own;
            let results = tokio::task::spawn_blocking(move || {
                let mut copies = loaded.take().map(|(copies, _)| copies).unwrap_or_default();
                let results = programs.run(&mut copies, &frames);
                let expiry = Instant::now() + COPY_IDLE_TIMEOUT;
                *loaded = Some((copies, expiry));
                // This closure runs to its end even if the request is cancelled.
                tokio::spawn(unload_copies_at(expiry));
                results
            });
            results
                .await
                .map_err(|error| error.to_string())?
                .map(DiagnosticResponse::Tried)
                .map_err(|error| error.to_string())
        }
        DiagnosticRequest::Connections(selected) => {
            let connections = observer.query(|to| Query::Connections(selected, to)).await;
            Ok(DiagnosticResponse::Observed(Observation {
                connections: connections.map_err(|error| error.to_string())??,
                reply_link: links::link_to(selected.client).await,
                no_route: has_no_route(selected.client),
            }))
        }
        DiagnosticRequest::Probe(probe) => {
            let permit = PROBES.acquire().await.map_err(|error| error.to_string())?;
            let task = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                probe.run()
            });
            let result = task.await.map_err(|error| error.to_string())?;
            result.map(DiagnosticResponse::Probed).map_err(|error| error.to_string())
        }
    }
}

/// Unloads the copies of the datapath at `time`, unless a later dry run has used them.
async fn unload_copies_at(time: Instant) {
    tokio::time::sleep_until(time).await;
    COPIES.lock().await.take_if(|(_, expiry)| *expiry <= time);
}
