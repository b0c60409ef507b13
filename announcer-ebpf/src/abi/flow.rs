use super::{Addr, SPARE, Ticks, hash_addr, plain};

/// Default limit of entries of `FLOWS`; the agent's settings can change it.
pub const DEFAULT_FLOWS: u32 = 262_144;
/// Limit of entries of `AFFINITY`.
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

/// Key of `FLOWS`, in network byte order. A half-open flow's place is found by a hash of it.
///
/// A client seldom uses one port towards several addresses at once, so its address and port alone find the flow, for
/// requests and for replies: one entry under [`FlowTableKey::of_port`]. A flow whose port is taken by another one has two entries:
/// [`FlowTableKey::of_request`] and [`FlowTableKey::of_reply`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct FlowTableKey {
    pub client: Addr,
    pub client_port: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// [`BOTH_WAYS`], [`REQUESTS`] or [`REPLIES`].
    pub direction: u8,
    /// Hash of the VIP and its port for [`REQUESTS`], of the pod and its port for [`REPLIES`], else 0.
    pub other_end: u32,
}

pub const BOTH_WAYS: u8 = 0;
pub const REQUESTS: u8 = 1;
pub const REPLIES: u8 = 2;

impl FlowTableKey {
    /// The key of a flow that is alone at its client's port.
    #[inline(always)]
    #[must_use]
    pub const fn of_port(client: Addr, client_port: u16, protocol: u8) -> Self {
        Self { client, client_port, protocol, direction: BOTH_WAYS, other_end: 0 }
    }

    /// The key by which requests find a flow that is not alone at its client's port.
    #[inline(always)]
    #[must_use]
    pub const fn of_request(flow: &FlowKey) -> Self {
        let FlowKey { client, client_port, protocol, .. } = *flow;
        Self { client, client_port, protocol, direction: REQUESTS, other_end: hash_end(flow.vip, flow.port) }
    }

    /// The key by which its replies find it.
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
    /// The client's own port.
    pub client_port: u16,
    /// The client port that the pod sees. It differs from the client's own if the pod already has that port of this
    /// client through another VIP.
    pub port_at_pod: u16,
    /// Index in [`super::Tables::endpoints`].
    pub endpoint: u16,
    /// The endpoint's [`super::EndpointEntry::generation`] when it was selected. If the endpoint has another one now,
    /// this entry is void.
    pub generation: u32,
    /// When a packet of the flow was last seen, in either direction; written at most once in [`SEEN_INTERVAL_MS`].
    pub seen: Ticks,
    /// `FLOW_*`.
    pub state: u16,
    /// Index in `VIP_COUNTERS`.
    pub vip_index: u16,
    /// Index of the leader whose tunnel the flow arrives through. [`super::NO_NODE`] = it arrives without a tunnel.
    pub leader: u16,
    /// Slot of the link by which the flow's last packet arrived, plus 1. 0: not known.
    pub link: u16,
    /// A number that only the real client of TCP knows; host byte order.
    ///
    /// - Until [`FLOW_ANSWERED`]: its last sequence number; with [`FLOW_ADOPTED`], what it has acknowledged last.
    /// - Until [`FLOW_CONFIRMED`]: what it acknowledges when it has got the pod's answer.
    /// - Then: its next sequence number, or up to [`SEQUENCE_STEP`] less.
    ///
    /// For UDP: the time of [`FLOW_CONTESTED`].
    pub answer: u32,
    /// IP protocol number, and [`FlowTableKey::direction`], of a half-open flow, whose key is stored only in part.
    pub protocol: u8,
    pub direction: u8,
    /// Of a half-open flow; see [`super::HalfOpenFlow`]. 0: the place is free.
    pub check: u16,
}

impl FlowEntry {
    /// Whether a TCP segment of the pod with these numbers is no answer to the flow, but belongs to another connection with the same port of the
    /// client: one that came by the pod's own address. Else a forged segment to the VIP would take that connection's replies.
    ///
    /// For other clients it is an old connection that the pod has not forgotten. They must get the segment: their reset ends that at once.
    ///
    /// In the middle of a connection, the pod may have got far more than the client repeats. But it sends from where the client has acknowledged,
    /// at the latest when it retransmits.
    #[inline(always)]
    #[must_use]
    pub const fn is_other_connection(&self, sequence: u32, acknowledged: u32) -> bool {
        let number = if self.state & FLOW_ADOPTED != 0 { sequence } else { acknowledged };
        let distance = number.wrapping_sub(self.answer).wrapping_add(FIRST_ANSWER_WINDOW);
        self.state & (FLOW_ANSWERED | FLOW_CONFIRMED | FLOW_MAY_BE_DIRECT) == FLOW_MAY_BE_DIRECT
            && distance > 2 * FIRST_ANSWER_WINDOW
    }

    /// Whether `answer` must follow a TCP segment of the pod that acknowledges this.
    #[inline(always)]
    #[must_use]
    pub const fn lags_behind(&self, acknowledged: u32) -> bool {
        self.state & FLOW_CONFIRMED != 0 && acknowledged.wrapping_sub(self.answer) >= SEQUENCE_STEP
    }
}

/// Value of `KNOWN_REPLY`: what one program tells the next about a reply. Network byte order.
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

/// Value of `AFFINITY`: the endpoint that a client keeps ([`super::ServiceEntry::affinity_timeout`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct AffinityEntry {
    /// As in [`FlowEntry`].
    pub endpoint: u16,
    /// 1 if the client has had more than one flow or datagram, else 0.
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
/// The client sent RST, or somebody who forged it; the pod believes it only if its sequence number is right (RFC 5961). The
/// next packet of either side clears this.
pub const FLOW_CLIENT_RESET: u16 = 1 << 3;
/// The pod has answered, other than by a reset. With UDP: the last request of a half-open flow.
pub const FLOW_ANSWERED: u16 = 1 << 6;
/// The client has confirmed the pod's answer. A TCP flow without it may be forged, and stays half-open.
pub const FLOW_CONFIRMED: u16 = 1 << 8;
/// Beside [`FLOW_CLIENT_RESET`]: the reset had the number of [`FlowEntry::answer`], within [`FIRST_ANSWER_WINDOW`], so it is the client's own. Only the
/// last reset counts: who tries many numbers undoes a lucky guess by the next one.
pub const FLOW_RESET_CONFIRMED: u16 = 1 << 9;
/// UDP: since its last request to the VIP, the client has sent one to the same pod by another way; see [`super::DirectRequest`].
pub const FLOW_CONTESTED: u16 = 1 << 10;
/// UDP: the client has changed to that way, so the pod's replies are left alone.
pub const FLOW_DIRECT: u16 = 1 << 11;
/// In `HALF_OPEN`: the pod has another connection with this port of the client, so the next SYN gets another port there.
pub const FLOW_PORT_TAKEN: u16 = 1 << 12;
/// In `HALF_OPEN`: the client is one that connects to pods by other ways too, so the pod may have such a connection with this port.
pub const FLOW_MAY_BE_DIRECT: u16 = 1 << 13;
/// In `HALF_OPEN`: the client is to keep its pod, which is recorded once the flow is established.
pub const FLOW_HAS_AFFINITY: u16 = 1 << 4;
/// In `HALF_OPEN`: the flow began with another packet than a SYN, and no other node knows it.
pub const FLOW_ADOPTED: u16 = 1 << 7;
/// In `HALF_OPEN`: the flow is established, but there was no place in `FLOWS`.
pub const FLOW_AWAITS_PLACE: u16 = 1 << 5;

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
/// How long a flow is kept after an RST that is the client's own ([`FLOW_RESET_CONFIRMED`]).
pub const CONFIRMED_RESET_TIMEOUT_MS: u64 = 60_000;
/// How long a flow is kept after another RST from the client's address, unless TCP connections fill half of the flow table.
pub const CLIENT_RESET_TIMEOUT_MS: u64 = 3_600_000;

/// How long a TCP flow is kept after its last packet; the same as conntrack's timeout for an established connection.
pub const TCP_TIMEOUT_MS: u64 = 5 * 24 * 3_600_000;
/// The same after the pod's FIN: a client that has vanished never sends its own.
pub const POD_FIN_TIMEOUT_MS: u64 = 3_600_000;

/// How long after a change of a Service's table history a TCP packet of an unknown flow is dropped instead of being
/// answered; the client retransmits it. Table histories reach all nodes within 4 s (2 s until they are announced, 2 s
/// of debounce), and the announcement may be lost once.
pub const TABLES_SETTLE_MS: u64 = 8_000;

/// How often `seen` is updated for a flow.
pub const SEEN_INTERVAL_MS: u64 = 8_000;

/// How far a client's acknowledgement may be beyond [`FlowEntry::answer`] to confirm a connection that was taken up half way.
pub const ANSWER_WINDOW: u32 = 1 << 20;
/// The same for one that began with a SYN, and for resets. Few pods send anything before they have got it (RFC 7413).
pub const FIRST_ANSWER_WINDOW: u32 = 1 << 16;
/// How many bytes of the client the pod acknowledges until [`FlowEntry::answer`] follows.
pub const SEQUENCE_STEP: u32 = 1 << 14;

/// How often a flow without a place in `FLOWS` tries to get one.
pub const PLACE_INTERVAL_MS: u64 = 1_000;

plain!(FlowKey = 40, FlowTableKey = 24, FlowEntry = 48 + SPARE, KnownReply = 24, AffinityEntry = 12);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_port_has_a_key_of_its_own_and_one_for_each_end_that_shares_it() {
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
