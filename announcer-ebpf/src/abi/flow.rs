use super::{Addr, SPARE, Ticks, hash_addr, plain};

/// Default capacity of `FLOWS`; configurable in the agent.
pub const DEFAULT_FLOWS: u32 = 262_144;
/// Capacity of `AFFINITY`.
pub const MAX_AFFINITIES: u32 = 65_536;
/// Entries of `SHARED_PORTS`.
pub const SHARED_PORTS: u32 = 4_096;

/// A flow as its client sees it: the 5-tuple of a request, in network byte order. With client port 0, the key of `AFFINITY`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct FlowKey {
    pub client: Addr,
    pub vip: Addr,
    pub client_port: u16,
    pub port: u16,
    /// IP protocol number.
    pub protocol: u8,
    #[doc(hidden)]
    pub _pad: [u8; 3],
}

/// A flow as its pod sees it: the 5-tuple of a reply, in network byte order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ReplyKey {
    pub pod: Addr,
    pub client: Addr,
    pub pod_port: u16,
    pub client_port: u16,
    /// IP protocol number.
    pub protocol: u8,
}

/// Key of `FLOWS`, in network byte order. Its hash also selects the slot of a half-open flow.
///
/// A client rarely uses one source port for several destinations at once, so its address and port identify the flow in
/// both directions, with a single entry under [`FlowTableKey::of_port`]. A flow that shares its client port with
/// another flow has two entries: [`FlowTableKey::of_request`] and [`FlowTableKey::of_reply`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct FlowTableKey {
    pub client: Addr,
    pub client_port: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// [`BOTH_WAYS`], [`REQUESTS`] or [`REPLIES`].
    pub direction: u8,
    /// Hash of the VIP and its port for [`REQUESTS`], of the pod and its port for [`REPLIES`], otherwise 0.
    pub other_end: u32,
}

pub const BOTH_WAYS: u8 = 0;
pub const REQUESTS: u8 = 1;
pub const REPLIES: u8 = 2;

impl FlowTableKey {
    /// The key of a flow that does not share its client port.
    #[inline(always)]
    #[must_use]
    pub const fn of_port(client: Addr, client_port: u16, protocol: u8) -> Self {
        Self { client, client_port, protocol, direction: BOTH_WAYS, other_end: 0 }
    }

    /// The request-direction key of a flow that shares its client port.
    #[inline(always)]
    #[must_use]
    pub const fn of_request(flow: &FlowKey) -> Self {
        let FlowKey { client, client_port, protocol, .. } = *flow;
        Self { client, client_port, protocol, direction: REQUESTS, other_end: hash_end(flow.vip, flow.port) }
    }

    /// The reply-direction key of a flow that shares its client port.
    #[inline(always)]
    #[must_use]
    pub const fn of_reply(reply: &ReplyKey) -> Self {
        let ReplyKey { client, client_port, protocol, .. } = *reply;
        Self { client, client_port, protocol, direction: REPLIES, other_end: hash_end(reply.pod, reply.pod_port) }
    }
}

#[inline(always)]
const fn hash_end(addr: Addr, port: u16) -> u32 {
    hash_addr(addr) ^ (port as u32).wrapping_mul(0x85EB_CA6B)
}

/// Index in `SHARED_PORTS` for a client.
#[inline(always)]
#[must_use]
pub const fn shared_ports_index(client: Addr) -> u32 {
    hash_addr(client) >> 20 & (SHARED_PORTS - 1)
}

/// Value of `FLOWS`, and part of [`super::HalfOpenFlow`]: the endpoint that serves the flow, and what its client expects in a reply. Network
/// byte order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct FlowEntry {
    #[cfg(feature = "next-layout")]
    #[doc(hidden)]
    pub _spare: u64,
    pub vip: Addr,
    /// The VIP's port.
    pub port: u16,
    /// The client's original source port.
    pub client_port: u16,
    /// The client port that the pod sees. It differs from the original port if the client already uses that port to
    /// reach the same pod through another VIP.
    pub port_at_pod: u16,
    /// Index in [`super::Tables::endpoints`].
    pub endpoint: u16,
    /// The endpoint's [`super::EndpointEntry::generation`] when it was selected. The entry is stale if the generation
    /// has changed since.
    pub generation: u32,
    /// When a packet of the flow was last seen, in either direction; written at most once in [`SEEN_INTERVAL_MS`].
    pub seen: Ticks,
    /// `FLOW_*`.
    pub state: u16,
    /// Index in `VIP_COUNTERS`.
    pub vip_index: u16,
    /// Index of the leader whose tunnel the flow arrives through. [`super::NO_NODE`] = it arrives without a tunnel.
    pub leader: u16,
    /// Ingress interface slot of the flow's last packet, plus 1. 0 if unknown.
    pub link: u16,
    /// A TCP sequence number used to tell the real client from a spoofed one; host byte order.
    ///
    /// - Until [`FLOW_ANSWERED`]: the client's last sequence number, or with [`FLOW_ADOPTED`] its last ACK number.
    /// - Until [`FLOW_CONFIRMED`]: the ACK number expected from the client for the pod's reply.
    /// - Afterwards: the client's next sequence number, lagging by up to [`SEQUENCE_STEP`].
    ///
    /// For UDP: the time at which [`FLOW_CONTESTED`] was set.
    pub answer: u32,
    /// IP protocol number, and [`FlowTableKey::direction`], of a half-open flow, whose key is stored only in part.
    pub protocol: u8,
    pub direction: u8,
    /// Consistency check of a half-open flow; see [`super::HalfOpenFlow`]. 0 marks a free slot.
    pub check: u16,
}

impl FlowEntry {
    /// Whether a TCP segment from the pod belongs to a direct connection (to the pod IP) with the same client port,
    /// rather than to this flow. Without this check, a spoofed segment to the VIP could hijack that connection's
    /// replies.
    ///
    /// For clients that never connect directly, a mismatch means a stale connection on the pod. Those clients must
    /// receive the segment, so that their RST closes it immediately.
    ///
    /// For a flow adopted mid-connection, the pod may have received far more than the client retransmits. The pod's
    /// sequence number is compared instead: it matches the client's ACK, at the latest on retransmission.
    #[inline(always)]
    #[must_use]
    pub const fn is_other_connection(&self, sequence: u32, acknowledged: u32) -> bool {
        let number = if self.state & FLOW_ADOPTED != 0 { sequence } else { acknowledged };
        let distance = number.wrapping_sub(self.answer).wrapping_add(FIRST_ANSWER_WINDOW);
        self.state & (FLOW_ANSWERED | FLOW_CONFIRMED | FLOW_MAY_BE_DIRECT) == FLOW_MAY_BE_DIRECT
            && distance > 2 * FIRST_ANSWER_WINDOW
    }

    /// Whether `answer` must be updated for a TCP segment from the pod with this ACK number.
    #[inline(always)]
    #[must_use]
    pub const fn lags_behind(&self, acknowledged: u32) -> bool {
        self.state & FLOW_CONFIRMED != 0 && acknowledged.wrapping_sub(self.answer) >= SEQUENCE_STEP
    }
}

/// Value of `KNOWN_REPLY`: the arguments of the tail call that rewrites a reply. Network byte order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct KnownReply {
    pub vip: Addr,
    /// The VIP's port and the client's, as one word like in the packet.
    pub ports: u32,
    /// Index in `VIP_COUNTERS`; host byte order.
    pub vip_index: u32,
}

/// Index in `TAIL_CALLS` of [`super::program::KNOWN_REPLY`].
pub const TAIL_CALL_KNOWN_REPLY: u32 = 0;

/// Value of `AFFINITY`: the endpoint that a client is pinned to ([`super::ServiceEntry::affinity_timeout`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct AffinityEntry {
    /// As in [`FlowEntry`].
    pub endpoint: u16,
    /// 1 if the client has had more than one flow or datagram, otherwise 0.
    pub has_returned: u16,
    /// As in [`FlowEntry`].
    pub generation: u32,
    /// When the client last opened a connection.
    pub seen: Ticks,
}

/// The client sent FIN.
pub const FLOW_CLIENT_FIN: u16 = 1 << 0;
/// The pod sent FIN.
pub const FLOW_POD_FIN: u16 = 1 << 1;
/// The pod sent RST.
pub const FLOW_RESET: u16 = 1 << 2;
/// An RST arrived from the client's address. It may be spoofed, and the pod accepts it only if the sequence number
/// matches (RFC 5961). The next packet in either direction clears this flag.
pub const FLOW_CLIENT_RESET: u16 = 1 << 3;
/// The pod has replied with something other than an RST. For UDP: it has replied to the last request of a half-open
/// flow.
pub const FLOW_ANSWERED: u16 = 1 << 6;
/// The client has acknowledged the pod's reply. Until then a TCP flow may be spoofed, and stays half-open.
pub const FLOW_CONFIRMED: u16 = 1 << 8;
/// Set with [`FLOW_CLIENT_RESET`] if the RST's sequence number is within [`FIRST_ANSWER_WINDOW`] of
/// [`FlowEntry::answer`], so the RST is genuine. Only the last RST counts, so an attacker who scans sequence numbers
/// undoes a lucky guess with the next one.
pub const FLOW_RESET_CONFIRMED: u16 = 1 << 9;
/// UDP: since its last request to the VIP, the client has sent one directly to the same pod; see
/// [`super::DirectRequest`].
pub const FLOW_CONTESTED: u16 = 1 << 10;
/// UDP: the client has switched to direct requests, so the pod's replies are not translated.
pub const FLOW_DIRECT: u16 = 1 << 11;
/// In `HALF_OPEN`: the pod has another connection with this client port, so the next SYN is mapped to a different port.
pub const FLOW_PORT_TAKEN: u16 = 1 << 12;
/// In `HALF_OPEN`: the client also connects to pods directly, so the pod may have a direct connection with this port.
pub const FLOW_MAY_BE_DIRECT: u16 = 1 << 13;
/// In `HALF_OPEN`: the Service has session affinity, which is recorded once the flow is established.
pub const FLOW_HAS_AFFINITY: u16 = 1 << 4;
/// In `HALF_OPEN`: the flow was adopted mid-connection (without a SYN) because no other node knows it.
pub const FLOW_ADOPTED: u16 = 1 << 7;
/// In `HALF_OPEN`: the flow is established, but `FLOWS` had no room for it.
pub const FLOW_AWAITS_INSERT: u16 = 1 << 5;

/// Whether a flow with these `FLOW_*` was closed: RST from the pod, or FIN from both sides.
#[inline(always)]
#[must_use]
pub const fn is_closed(state: u16) -> bool {
    let fins = FLOW_CLIENT_FIN | FLOW_POD_FIN;
    state & FLOW_RESET != 0 || state & fins == fins
}

/// How long a UDP flow is kept after its last packet; the same as conntrack's timeout for a UDP stream.
pub const UDP_TIMEOUT_MS: u64 = 120_000;

/// How long a closed flow (RST from the pod, or FIN from both sides) is kept for its last packets.
pub const CLOSED_TIMEOUT_MS: u64 = 10_000;
/// How long a flow is kept after a validated client RST ([`FLOW_RESET_CONFIRMED`]).
pub const CONFIRMED_RESET_TIMEOUT_MS: u64 = 60_000;
/// How long a flow is kept after an unvalidated client RST, unless TCP connections fill half of the flow table.
pub const CLIENT_RESET_TIMEOUT_MS: u64 = 3_600_000;

/// How long a TCP flow is kept after its last packet; the same as conntrack's timeout for an established connection.
pub const TCP_TIMEOUT_MS: u64 = 5 * 24 * 3_600_000;
/// How long a TCP flow is kept after the pod's FIN. A client that has disappeared never sends its own FIN.
pub const POD_FIN_TIMEOUT_MS: u64 = 3_600_000;

/// How long after a change of a Service's table history a TCP packet of an unknown flow is dropped instead of being
/// answered; the client retransmits it. Table histories reach all nodes within 4 s (2 s until they are announced, 2 s
/// of debounce), and the announcement may be lost once.
pub const TABLES_SETTLE_MS: u64 = 8_000;

/// How often `seen` is updated for a flow.
pub const SEEN_INTERVAL_MS: u64 = 8_000;

/// Maximum distance of a client's ACK beyond [`FlowEntry::answer`] that confirms a flow adopted mid-connection.
pub const ANSWER_WINDOW: u32 = 1 << 20;
/// Sequence window for confirming a flow that began with a SYN, and for validating RSTs. Few pods send data before the
/// handshake completes (RFC 7413).
pub const FIRST_ANSWER_WINDOW: u32 = 1 << 16;
/// Number of client bytes that the pod must acknowledge before [`FlowEntry::answer`] is updated.
pub const SEQUENCE_STEP: u32 = 1 << 14;

/// Interval between attempts to insert a flow into `FLOWS` while that map is full.
pub const INSERT_RETRY_INTERVAL_MS: u64 = 1_000;

plain!(FlowKey = 40, FlowTableKey = 24, FlowEntry = 48 + SPARE, KnownReply = 24, AffinityEntry = 12);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_differ_by_protocol_direction_and_other_end() {
        let (client, vip) = (Addr::v4(1), Addr::v4(2));
        let flow = |port| FlowKey { client, vip, client_port: 7, port, protocol: 6, _pad: [0; 3] };
        let reply = ReplyKey { pod: vip, client, pod_port: 80, client_port: 7, protocol: 6 };
        let keys = [
            FlowTableKey::of_port(client, 7, 6),
            FlowTableKey::of_port(client, 7, 17),
            FlowTableKey::of_request(&flow(80)),
            FlowTableKey::of_request(&flow(81)),
            FlowTableKey::of_reply(&reply),
        ];
        let distinct: std::collections::BTreeSet<FlowTableKey> = keys.into();
        assert_eq!(distinct.len(), keys.len());
    }
}
