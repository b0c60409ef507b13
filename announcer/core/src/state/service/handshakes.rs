//! What a backend node observes of its clients' TCP handshakes.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

/// How far a connection has progressed, as seen by its backend node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Progress {
    /// The datapath has passed the request to the kernel, addressed to the pod.
    Delivered,
    /// An RST has left the node instead of a SYN-ACK.
    Refused,
    /// The pod's reply has left the node.
    Answered,
    /// The client has acknowledged the reply.
    Completed,
}

/// A Service port whose handshakes keep failing on the node that reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FailingHandshakes {
    /// The VIP and the TCP port.
    pub to: SocketAddr,
    /// One of the failing clients.
    pub client: IpAddr,
    /// How far that client's handshakes get.
    pub progress: Progress,
    /// Whether that client's requests pass a router, but the node replies directly.
    pub bypasses_router: bool,
}

impl FailingHandshakes {
    /// Maximum number of Services that one node reports.
    pub const MAX_REPORTED: usize = 32;
}

/// The only client that fails on some node's port. A policy may deny it on purpose, so that node lists it in its
/// report, and the nodes on which the port works respond in theirs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LoneClient {
    /// The VIP and the TCP port.
    pub to: SocketAddr,
    pub client: IpAddr,
    pub result: ClientResult,
}

/// What the reporting node has observed of a [`LoneClient`]. A later variant is stronger evidence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ClientResult {
    /// The client fails, and the port has no other client.
    Fails,
    /// Only other clients complete their handshakes.
    OthersWork,
    /// The client completes its handshakes, so no policy denies it.
    Works,
}
