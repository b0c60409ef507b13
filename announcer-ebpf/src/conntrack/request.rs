//! Connection tracking for packets from the client to the VIP.

use super::{
    FlowState, INSERT_RETRY_INTERVAL_MS, Phase, SEEN_INTERVAL_MS, Segment, Table, Update, WINDOW, is_idle_for, is_over,
    state::flag::{
        ADOPTED, ANSWERED, AWAITS_INSERT, CLIENT_FIN, CLIENT_RESET, CONFIRMED, CONTESTED, DIRECT, POD_FIN, POD_RESET,
        POD_SILENT, PORT_TAKEN, RESET_VALIDATED, STALLED,
    },
};
use crate::{
    abi::{FlowEntry, Ticks},
    packet::transport::{ACK, FIN, RST, SYN},
};

/// Size in bytes of the range of client ACK numbers that establish an [`ADOPTED`] flow.
///
/// The range starts at the sequence number of the pod's first reply. An ACK number in this range proves that the
/// client's address is not spoofed. The range is large because the pod may have a lot of data in flight.
const ADOPTED_WINDOW: u32 = 1 << 20;

/// How a packet from a client relates to the flow entry with the same addresses and ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestMatch {
    /// The request continues the entry's flow.
    SameFlow,
    /// The entry's flow has ended, so the packet is handled as if it had no flow entry.
    OtherFlow,
    /// The pod has a direct connection (to the pod IP) from the entry's client port. The caller must remove the entry
    /// and open the flow with another client port.
    PortTaken,
}

/// Decides whether a client's packet or an ICMP error belongs to the flow of `entry`.
#[inline(always)]
#[must_use]
pub fn match_request(
    entry: &FlowEntry,
    table: Table,
    segment: Segment,
    is_pod_ready: bool,
    now: Ticks,
) -> RequestMatch {
    let state = entry.state;
    if segment.is_syn() {
        if state.among(PORT_TAKEN | ANSWERED) == PORT_TAKEN {
            return RequestMatch::PortTaken;
        }
        // A client can reuse its port for a new connection. But a spoofed SYN must not move a connection away from its
        // pod, so the pod must have closed the previous one.
        let is_connection = table == Table::Flows || state.has_any(AWAITS_INSERT | ADOPTED);
        if state.has_any(POD_RESET | POD_FIN) || !is_pod_ready && !is_connection {
            return RequestMatch::OtherFlow;
        }
    }
    // A SYN-ACK answers a pod on another node, which has reused the port for an outgoing connection.
    if is_over(entry, now) || (state.is_closed() && segment.has_any(SYN)) {
        RequestMatch::OtherFlow
    } else {
        RequestMatch::SameFlow
    }
}

/// Returns whether a client's TCP segment on a half-open flow fails to acknowledge the pod's reply.
///
/// If so, a spoofed packet may have created the half-open entry, and the real connection may be on another node. The
/// other nodes must then be searched for the flow before the segment is delivered to a local pod.
#[inline(always)]
#[must_use]
pub const fn lacks_answer(entry: &FlowEntry, segment: Segment) -> bool {
    // The ACK of a SYN-ACK is exact. With a window, one in 65,536 spoofed SYNs would match the real connection's ACK.
    let window = if entry.state.has_any(ADOPTED) { WINDOW } else { 1 };
    segment.flags & (SYN | ACK) == ACK && !entry.state.has_any(CONFIRMED) && !acknowledges_reply(entry, segment, window)
}

/// Returns whether the ingress fast path may deliver a client's packet for this flow table entry without calling
/// [`on_request`].
///
/// The packet must be a UDP datagram, or a TCP segment in which none of SYN, FIN and RST is set.
#[inline(always)]
#[must_use]
pub fn is_steady_for_request(entry: &FlowEntry, now: Ticks) -> bool {
    (entry.state == FlowState::default() || entry.state.without(POD_SILENT) == Phase::Established.into())
        && !is_idle_for(entry, SEEN_INTERVAL_MS, now)
}

/// Returns whether the slow path must call [`on_request`]. Skipping the call avoids writes to a shared cache line.
#[inline(always)]
#[must_use]
pub fn request_needs_update(entry: &FlowEntry, table: Table, segment: Segment, now: Ticks) -> bool {
    let state = entry.state;
    table == Table::HalfOpen
        || segment.has_any(FIN | RST)
        || is_idle_for(entry, SEEN_INTERVAL_MS, now)
        || state.has_any(if segment.is_tcp { CLIENT_RESET } else { CONTESTED | DIRECT })
        // An outgoing connection is in the flow table before it is confirmed.
        || state.among(ANSWERED | CONFIRMED) == ANSWERED
        || segment.is_syn() && state != FlowState::default()
}

/// Updates a flow entry for a packet from the client. A TCP flow becomes established when the client acknowledges the
/// pod's reply, and a UDP flow with the client's second datagram.
#[inline(always)]
pub fn on_request(entry: &mut FlowEntry, table: Table, segment: Segment, now: Ticks) -> Update {
    let state = if segment.is_tcp {
        state_after(entry, table, segment).with_if(is_retransmitted_syn(entry, segment, now), STALLED)
    } else {
        entry.state.without(ANSWERED | CONTESTED | DIRECT)
    };
    if state.among(CONFIRMED) != entry.state.among(CONFIRMED) {
        entry.answer = segment.sequence;
    } else if segment.is_tcp && !state.has_any(ANSWERED) {
        entry.answer = if state.has_any(ADOPTED) { segment.ack } else { segment.sequence };
    }
    // Write only on change, because another CPU may be recording the pod's reply to an earlier SYN.
    if entry.state != state {
        entry.state = state;
    }
    if state.has_any(AWAITS_INSERT) && !is_idle_for(entry, INSERT_RETRY_INTERVAL_MS, now) {
        return Update::Waits;
    }
    entry.seen = now;
    let is_established = !segment.is_tcp || state.among(CONFIRMED | CLIENT_RESET) == CONFIRMED;
    if table == Table::HalfOpen && !segment.is_syn() && is_established { Update::Establishes } else { Update::Stays }
}

/// Returns whether `segment` repeats the SYN of an incomplete handshake.
///
/// A copy that arrives within a tick of an unanswered SYN is a duplicate. Recording it could overwrite the pod's reply.
#[inline(always)]
const fn is_retransmitted_syn(entry: &FlowEntry, segment: Segment, now: Ticks) -> bool {
    segment.is_syn() && entry.state.is_connecting() && (entry.state.has_any(ANSWERED) || entry.seen != now)
}

/// Returns a TCP flow's state after a segment from the client.
#[inline(always)]
const fn state_after(entry: &FlowEntry, table: Table, segment: Segment) -> FlowState {
    const RESET: u16 = CLIENT_RESET | RESET_VALIDATED;
    let state = entry.state.without(if segment.is_syn() { RESET | CLIENT_FIN } else { RESET });
    // Only a segment that `lacks_answer` has checked may confirm a half-open flow, or a guessed ACK number would divert
    // a connection on another node. An outgoing flow, which a SYN-ACK confirms, is never half-open.
    let may_confirm = segment.has_any(ACK) && (matches!(table, Table::Flows) || !segment.has_any(SYN));
    // A reset need not acknowledge anything (RFC 9293 3.5.2), but has the client's next sequence number (RFC 5961 3.2).
    let is_validated = if state.has_any(CONFIRMED) {
        segment.sequence.wrapping_sub(entry.answer) < WINDOW
    } else {
        may_confirm && acknowledges_reply(entry, segment, WINDOW)
    };
    let confirms =
        is_validated || may_confirm && state.has_any(ADOPTED) && acknowledges_reply(entry, segment, ADOPTED_WINDOW);
    // A pod answers a stray ACK during the handshake with an RST, but keeps waiting (RFC 9293 3.10.7.4). If it has
    // really closed the connection, it resets this segment as well.
    let state = if confirms && !state.has_any(CONFIRMED) {
        state.without(POD_RESET).with_if(!state.has_any(ADOPTED), POD_SILENT)
    } else {
        state
    };
    state
        .with_if(confirms, CONFIRMED)
        .with_if(segment.has_any(FIN), CLIENT_FIN)
        .with_if(segment.has_any(RST), if is_validated { RESET } else { CLIENT_RESET })
}

/// Returns whether a client's segment acknowledges the pod's reply. Applies to flows that are not established yet.
///
/// Such an acknowledgement proves that the client's address is not spoofed.
#[inline(always)]
const fn acknowledges_reply(entry: &FlowEntry, segment: Segment, window: u32) -> bool {
    entry.state.has_any(ANSWERED) && segment.ack.wrapping_sub(entry.answer) < window
}
