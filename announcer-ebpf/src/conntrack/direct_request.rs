//! Direct requests: packets that a client sends to the pod IP instead of the VIP, from the same port as one of its
//! flows.

use super::{
    SEEN_INTERVAL_MS, Table, is_idle_for,
    state::flag::{ADOPTED, ANSWERED, AWAITS_INSERT, CONFIRMED, CONTESTED, DIRECT},
};
use crate::abi::{FlowEntry, Ticks, elapsed, ticks_of_ms};

/// The delay before the datapath stops translating the replies of an active UDP flow, after the client has switched
/// from sending to the VIP to sending only to the pod IP.
///
/// Games and VoIP clients send at shorter intervals than this.
const CONTEST_MS: u64 = 500;

/// Updates a flow entry when its client sends a SYN or datagram directly to the pod IP. Returns true if the entry must
/// be removed, so that the pod's replies are not translated.
///
/// `may_be_translated` means that the SYN may not be a direct one: the client may have sent it to the VIP, and its
/// destination may already have been translated to the pod IP.
///
/// Datagrams to the pod IP are easy to spoof, so a single one does not affect an active UDP flow. The datapath stops
/// translating the flow's replies only after the client has sent exclusively to the pod IP for 500 ms. Translation
/// resumes with the next datagram to the VIP.
#[inline(always)]
#[must_use]
pub fn on_direct_request(
    entry: &mut FlowEntry,
    table: Table,
    is_tcp: bool,
    may_be_translated: bool,
    now: Ticks,
) -> bool {
    let state = entry.state;
    if is_tcp {
        let may_be_spoofed = !state.has_any(CONFIRMED) && state.among(ADOPTED | ANSWERED) != ADOPTED | ANSWERED;
        // The pod may answer for a closed connection first (TIME_WAIT), and the client must get that segment.
        return table == Table::HalfOpen && may_be_spoofed && !may_be_translated || state.is_closed();
    }
    let is_new = table == Table::HalfOpen && !state.has_any(AWAITS_INSERT);
    let is_active = !(is_new && state.has_any(ANSWERED) || is_idle_for(entry, 2 * SEEN_INTERVAL_MS, now));
    if is_active && !state.has_any(CONTESTED) {
        (entry.answer, entry.state) = (now, state.with(CONTESTED));
    } else if !is_active || elapsed(now, entry.answer) >= ticks_of_ms(CONTEST_MS) {
        if is_new {
            // The client's next request to the VIP starts a new flow.
            return true;
        }
        entry.state = state.with(DIRECT);
    }
    false
}
