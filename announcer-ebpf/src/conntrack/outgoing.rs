//! Outgoing flows: those whose first packet comes from the pod. The remote host takes the role of the client.
//!
//! The pod's SYN has the effect of a SYN-ACK, and the remote host's SYN-ACK that of a handshake ACK, so such a flow
//! needs no flag of its own.

use super::{FlowState, Segment, state::flag::ANSWERED};
use crate::abi::{FlowEntry, Ticks};

/// Creates the entry for a pod's SYN or datagram. Returns `None` for any other packet. The caller fills in the
/// addresses, ports and endpoint.
///
/// The entry belongs in the flow table. In the half-open table, it would evict the flows of other Services.
#[inline(always)]
#[must_use]
pub fn open_outgoing(segment: Segment, now: Ticks) -> Option<FlowEntry> {
    if segment.is_tcp && !segment.is_syn() {
        return None;
    }
    let state = FlowState::default().with_if(segment.is_tcp, ANSWERED);
    let answer = segment.sequence.wrapping_add(segment.is_tcp.into());
    Some(FlowEntry { state, answer, seen: now, ..FlowEntry::default() })
}

/// Returns whether the packet for which [`open_outgoing`] has created `new` belongs to the pod's `existing` flow with the
/// same ports. Otherwise, `new` replaces it: a pod that sends a SYN no longer has the earlier connection.
#[inline(always)]
#[must_use]
pub fn continues_flow(existing: &FlowEntry, new: &FlowEntry) -> bool {
    let is_datagram = !new.state.has_any(ANSWERED);
    is_datagram || (existing.state == new.state && existing.answer == new.answer)
}
