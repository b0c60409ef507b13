//! What the steps of the slow paths return.
//!
//! A BPF global function returns its result in one register, so each type has the size of an integer and no padding.

use announcer_ebpf::abi::Outcome;

/// What follows a step of the ingress slow path.
///
/// Steps do not call each other. Each one returns the next to `slow_path`, which keeps the stack shallow.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// No step remains.
    Done(Outcome),
    /// Parse the packet's headers.
    Parse,
    /// Answer a peer's liveness message.
    Liveness,
    /// Apply a peer's report of another node's health.
    NodeState,
    /// Answer a router's BFD control packet.
    Bfd,
    /// Answer a Neighbor Solicitation.
    Ndp,
    /// Check the source ranges for a frame that is not addressed to this interface's MAC.
    CheckSource,
    /// On the leader: select the backend node.
    SelectNode,
    /// On the backend node: look up the flow in the flow table.
    FindFlow,
    /// On the backend node: look up the bindings of a packet that has no flow entry.
    FlowMiss,
    /// On the backend node: continue or end the search for the packet's flow.
    Search,
    /// On the backend node: select a pod for a new flow.
    SelectEndpoint,
    /// On the backend node: find a client port that the selected pod does not already use with this client.
    FindPort,
    /// On the backend node: create the flow entry.
    StoreFlow,
    /// Deliver the packet to the selected pod.
    Deliver,
    /// Forward the packet to another node.
    Forward,
    /// Reject the packet with a TCP reset or an ICMP error, or drop it silently.
    Reject,
    /// Reply with an ICMP error.
    IcmpError,
}

impl From<Outcome> for Next {
    #[inline(always)]
    fn from(outcome: Outcome) -> Self {
        Self::Done(outcome)
    }
}

/// Why a packet that matched the VIP Bloom filter cannot be mapped to a Service.
#[derive(Clone, Copy)]
#[repr(u32)]
pub(crate) enum Reason {
    Malformed,
    /// The packet is not TCP, UDP, or an ICMP error about a TCP or UDP packet.
    UnknownProtocol,
    /// No Service uses the destination port.
    UnknownPort,
    /// The checksum may be incomplete, which only tc can handle.
    PartialChecksum,
}

/// What remains to be done with an outgoing packet after its translation.
#[derive(Clone, Copy)]
#[repr(u32)]
pub(crate) enum Translation {
    /// Pass or drop the packet, according to the outcome.
    Done(Outcome),
    /// The packet has been redirected to another interface.
    Redirected(Outcome),
    /// Send the pod an ICMP "packet too big" error with the tunnel's MTU, in bytes.
    TooBig { mtu: u32 },
    /// Tunnel the translated reply to the node with this index.
    ByLeader { leader: u32 },
}

impl From<Outcome> for Translation {
    #[inline(always)]
    fn from(outcome: Outcome) -> Self {
        Self::Done(outcome)
    }
}
