//! Decides what a wildcard Service entry does with a packet to a port that the Service does not declare.

use super::PacketKind;
use crate::abi::{SERVICE_EGRESS, ServiceEntry};

/// Which packets an undeclared port accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortAccess {
    /// The port is in a range, and behaves like a declared one.
    Open,
    /// The packet may belong to an outgoing flow. It is steered like any other, but must not create a flow.
    ExistingFlows,
    /// The packet is handled as if there were no wildcard entry.
    Closed,
}

/// Classifies a packet to `port`, which is in network byte order.
#[inline(always)]
#[must_use]
pub fn port_access(wildcard: &ServiceEntry, port: u16, kind: PacketKind) -> PortAccess {
    if wildcard.has_in_range(port) {
        PortAccess::Open
    } else if wildcard.flags & SERVICE_EGRESS != 0 && kind != PacketKind::Syn {
        PortAccess::ExistingFlows
    } else {
        PortAccess::Closed
    }
}

/// Returns whether a packet with [`PortAccess::ExistingFlows`] is rejected, and not dropped, if no node has its flow.
///
/// A TCP segment is dropped. A pod opens connections without the other nodes, so they may not know of its node yet.
#[inline(always)]
#[must_use]
pub fn rejects_without_flow(kind: PacketKind) -> bool {
    kind == PacketKind::Datagram
}
