//! An exhaustive model check of the connection tracking state machine.
//!
//! It visits every state that one flow can reach through any sequence of packets from a client, a pod, a client that
//! connects to the pod IP, and an off-path attacker, and checks every transition. The client or the pod opens the flow.
//! Packets are handled one at a time, so races between CPUs are not covered.

use std::{collections::HashSet, sync::LazyLock};

use super::{reply::SEQUENCE_STEP, state::flag::*, *};
use crate::packet::transport::{ACK, FIN, RST, SYN};

/// The fixed current time of the model. To simulate the passage of time, the model moves the timestamps of flow entries
/// back.
const NOW: Ticks = 1_000_000;
/// The idle times to simulate, in milliseconds. There is one for each time threshold of the state machine.
const AGES_MS: [u64; 5] = [500, 1_000, 8_000, 11_000, 16_000];

/// The client's initial sequence number, chosen so that its sequence numbers wrap around. The other initial sequence
/// numbers below are far apart from it and from each other.
const CLIENT: u32 = u32::MAX - 9;
const POD: u32 = 0x2000_0000;
const DIRECT_CLIENT: u32 = 0x4000_0000;
const DIRECT_POD: u32 = 0x6000_0000;
/// The sequence number that the off-path attacker guesses. The attacker knows the flow's addresses and ports, but not
/// its sequence numbers.
const GUESS: u32 = 0x8000_0000;

#[derive(Debug, Clone, Copy)]
struct Flow {
    entry: FlowEntry,
    table: Table,
    is_tcp: bool,
    /// Whether the pod has opened the flow.
    is_outgoing: bool,
}

#[derive(Debug, Clone, Copy)]
enum Event {
    Request { segment: Segment, is_pod_ready: bool, has_room: bool },
    Reply { segment: Segment, has_room: bool },
    DirectRequest { may_be_translated: bool },
    IcmpError,
    Idle { ms: u64 },
}

/// A state transition of a flow. `after` is `None` if the flow entry is removed or replaced.
#[derive(Debug)]
struct Step {
    before: Flow,
    event: Event,
    after: Option<Flow>,
}

impl Flow {
    /// Returns the flow after `event`, or `None` if its entry is removed or replaced. Applies the event as the
    /// datapath's slow path does, but without skipping any update.
    fn after(mut self, event: Event) -> Option<Self> {
        let (entry, table) = (&mut self.entry, self.table);
        let (update, has_room) = match event {
            Event::Request { segment, is_pod_ready, has_room } => {
                if match_request(entry, table, segment, is_pod_ready, NOW) != RequestMatch::SameFlow {
                    return None;
                }
                (on_request(entry, table, segment, NOW), has_room)
            }
            Event::Reply { .. } if entry.state.is_direct() => return Some(self),
            Event::Reply { segment, has_room } => match match_reply(entry, segment) {
                ReplyMatch::SameFlow => (on_reply(entry, table == Table::HalfOpen, segment, NOW), has_room),
                ReplyMatch::Superseded => return None,
                ReplyMatch::OtherConnection => {
                    note_port_taken(entry);
                    return Some(self);
                }
            },
            Event::DirectRequest { may_be_translated } => {
                return (!on_direct_request(entry, table, self.is_tcp, may_be_translated, NOW)).then_some(self);
            }
            Event::IcmpError => {
                on_icmp_error(entry, self.is_tcp);
                return Some(self);
            }
            Event::Idle { ms } => {
                entry.seen = entry.seen.min(NOW - ticks_of_ms(ms));
                if !self.is_tcp && entry.state.has_any(CONTESTED) {
                    entry.answer = entry.answer.min(NOW - ticks_of_ms(ms));
                }
                return Some(self);
            }
        };
        if update == Update::Establishes {
            establish(entry, |_| has_room);
            self.table = Table::of(!has_room);
        }
        Some(self)
    }

    fn is_established(&self) -> bool {
        if self.is_outgoing && self.is_tcp {
            return self.entry.state.is_confirmed();
        }
        self.table == Table::Flows || self.entry.state.awaits_insert()
    }

    fn key(&self) -> impl std::hash::Hash + Eq + use<> {
        (self.entry.state, self.entry.answer, self.entry.seen, self.table, self.is_tcp, self.is_outgoing)
    }
}

fn is_blind(segment: Segment) -> bool {
    segment.sequence == GUESS
}

fn requests(is_tcp: bool) -> Vec<Segment> {
    if !is_tcp {
        return vec![Segment::DATAGRAM];
    }
    let next = CLIENT.wrapping_add(1);
    let client = [
        Segment::tcp(SYN, CLIENT, 0),
        Segment::tcp(SYN | ACK, CLIENT, POD + 1),
        Segment::tcp(ACK, next, POD + 1),
        Segment::tcp(FIN | ACK, next, POD + 1),
        Segment::tcp(RST | ACK, next, POD + 1),
        Segment::tcp(RST, next, 0),
    ];
    let all_flags = (0..=u8::MAX).filter(|flags| flags & !(SYN | ACK | FIN | RST) == 0);
    client.into_iter().chain(all_flags.map(|flags| Segment::tcp(flags, GUESS, GUESS))).collect()
}

fn replies(flow: &Flow) -> Vec<Segment> {
    if !flow.is_tcp {
        return vec![Segment::DATAGRAM];
    }
    let next = CLIENT.wrapping_add(1);
    let mut replies = vec![
        Segment::tcp(SYN | ACK, POD, next),
        Segment::tcp(ACK, POD + 1, next),
        Segment::tcp(ACK, POD + 1, next.wrapping_add(SEQUENCE_STEP)),
        Segment::tcp(transport::PSH | ACK, POD + 1, next),
        Segment::tcp(FIN | ACK, POD + 1, next),
        Segment::tcp(RST | ACK, POD + 1, next),
        Segment::tcp(SYN | ACK, DIRECT_POD, DIRECT_CLIENT + 1),
        Segment::tcp(ACK, DIRECT_POD + 1, DIRECT_CLIENT + 1),
    ];
    if flow.is_outgoing {
        // A pod that has sent a SYN accepts no connection with the same ports, and resets a spoofed ACK.
        replies.retain(|reply| !reply.has_any(SYN) && reply.sequence == POD + 1);
        if !flow.entry.state.is_confirmed() {
            replies = vec![Segment::tcp(SYN, POD, 0), Segment::tcp(RST, GUESS, 0)];
        }
    } else if !flow.entry.state.is_confirmed() {
        // Without a complete handshake, the pod also answers the attacker's SYN and ACK (RFC 9293 3.10.7).
        replies.extend([Segment::tcp(SYN | ACK, POD, GUESS + 1), Segment::tcp(RST, GUESS, 0)]);
    }
    replies
}

fn events(flow: &Flow) -> Vec<Event> {
    let mut events = AGES_MS.map(|ms| Event::Idle { ms }).to_vec();
    events.push(Event::IcmpError);
    let (requests, replies) = (requests(flow.is_tcp), replies(flow));
    for choice in [true, false] {
        events.push(Event::DirectRequest { may_be_translated: choice });
        events.extend(replies.iter().map(|&segment| Event::Reply { segment, has_room: choice }));
        // Readiness matters only to a SYN, and room only to other packets, so one choice serves for both.
        let request = |&segment| Event::Request { segment, is_pod_ready: choice, has_room: choice };
        events.extend(requests.iter().map(request));
    }
    events
}

/// Returns the flow that the pod opens with `first`.
fn outgoing(first: Segment) -> Flow {
    Flow { entry: open_outgoing(first, NOW).unwrap(), table: Table::Flows, is_tcp: first.is_tcp, is_outgoing: true }
}

/// Every transition from every reachable state.
static STEPS: LazyLock<Vec<Step>> = LazyLock::new(|| {
    let mut pending = Vec::new();
    for (is_tcp, is_special) in [(true, false), (true, true), (false, false), (false, true)] {
        let new = NewFlow { has_affinity: is_special, may_be_direct: is_special && is_tcp, is_provisional: is_special };
        let opened =
            |segment| Flow { entry: open(segment, new, NOW), table: Table::HalfOpen, is_tcp, is_outgoing: false };
        pending.extend(requests(is_tcp).into_iter().map(opened));
    }
    pending.extend([Segment::tcp(SYN, POD, 0), Segment::DATAGRAM].map(outgoing));
    let (mut visited, mut steps) = (HashSet::new(), Vec::new());
    while let Some(before) = pending.pop() {
        if visited.insert(before.key()) {
            for event in events(&before) {
                let after = before.after(event);
                pending.extend(after);
                steps.push(Step { before, event, after });
            }
        }
    }
    steps
});

/// Asserts that the property `holds` is true for every state transition. `holds` returns `None` for a transition to
/// which the property does not apply.
#[track_caller]
fn check(holds: impl Fn(&Step) -> Option<bool>) {
    let mut covered = 0;
    for step in STEPS.iter() {
        let Some(holds) = holds(step) else { continue };
        assert!(holds, "{step:#x?}");
        covered += 1;
    }
    assert!(covered > 0, "the property should apply to at least one state transition");
}

/// An established connection is protected against spoofed packets only until the pod sends FIN, because the client may
/// then reuse its port.
#[test]
fn off_path_attacker_cannot_close_or_redirect_established_connection() {
    check(|&Step { before, event, after }| {
        let is_spoofed = match event {
            Event::Request { segment, .. } => is_blind(segment),
            Event::DirectRequest { .. } | Event::IcmpError => before.is_tcp,
            Event::Reply { .. } | Event::Idle { .. } => false,
        };
        let is_open = before.is_established() && !before.entry.state.has_any(POD_FIN | POD_RESET);
        let lifetime = |flow: Flow| lifetime(flow.entry.state, flow.table, ip::TCP, false);
        let is_intact = |after: Flow| {
            after.is_established()
                && after.entry.answer == before.entry.answer
                && lifetime(after) >= lifetime(before).min(ticks_of_ms(CLIENT_RESET_TIMEOUT_MS))
        };
        (is_spoofed && is_open).then(|| after.is_some_and(is_intact))
    });
}

#[test]
fn off_path_attacker_cannot_complete_tcp_handshake() {
    check(|step| {
        let Event::Request { segment, .. } = step.event else { return None };
        let is_covered = is_blind(segment) && !step.before.entry.state.is_confirmed();
        is_covered.then_some(!step.after?.entry.state.is_confirmed())
    });
}

/// Spoofed segments and retransmitted SYNs may precede the real SYN-ACK. If the pod has reset one of those segments, its
/// next SYN replaces the entry.
#[test]
fn syn_ack_of_remote_host_establishes_outgoing_connection() {
    check(|&Step { before, event, after }| {
        let Event::Request { segment, .. } = event else { return None };
        let is_answer = segment == Segment::tcp(SYN | ACK, CLIENT, POD + 1);
        let is_waiting = before.is_outgoing && !before.entry.state.is_confirmed() && !before.entry.state.is_closed();
        let is_open = |after: Flow| matches!(after.entry.state.phase(), Phase::Established | Phase::ClientFin);
        (is_answer && is_waiting).then(|| after.is_some_and(is_open))
    });
}

#[test]
fn only_retransmitted_syn_or_datagram_continues_outgoing_flow() {
    let (first, datagram) = (outgoing(Segment::tcp(SYN, POD, 0)).entry, outgoing(Segment::DATAGRAM).entry);
    let next = outgoing(Segment::tcp(SYN, POD + 100, 0)).entry;
    assert!(continues_flow(&first, &first) && open_outgoing(Segment::tcp(SYN | ACK, POD, 1), NOW).is_none());
    check(|&Step { before: Flow { entry, is_tcp, .. }, .. }| {
        Some(if is_tcp { !continues_flow(&entry, &next) } else { continues_flow(&entry, &datagram) })
    });
}

/// During the handshake, a pod answers a spoofed ACK with an RST, but still accepts the real client's ACK.
#[test]
fn pod_reset_during_handshake_does_not_close_connection() {
    check(|step| {
        let (before, after) = (step.before.entry.state, step.after?.entry.state);
        (!before.is_confirmed() && after.is_confirmed()).then_some(after.phase() != Phase::PodReset)
    });
}

#[test]
fn reply_from_pod_keeps_connection_open_after_client_rst() {
    check(|&Step { before, event, after }| {
        let Event::Reply { segment, .. } = event else { return None };
        let is_translated = match_reply(&before.entry, segment) == ReplyMatch::SameFlow;
        (before.is_established() && segment.flags == ACK)
            .then(|| is_translated && after.is_some_and(|after| !after.entry.state.has_any(CLIENT_RESET)))
    });
}

/// Returns whether a transition leaves the flow entry effectively unchanged.
///
/// `skipped` is the entry as it would be if the update were skipped. The fields `seen` and `answer` are not updated for
/// every packet, so they may differ from `skipped` by their maximum lag.
fn changes_nothing(step: &Step, skipped: FlowEntry) -> bool {
    step.after.is_some_and(|Flow { entry, table, .. }| {
        (table, entry.state) == (step.before.table, skipped.state)
            && entry.seen - skipped.seen < ticks_of_ms(SEEN_INTERVAL_MS)
            && entry.answer.wrapping_sub(skipped.answer) < SEQUENCE_STEP
    })
}

fn may_take_fast_path(flow: &Flow, segment: Segment) -> bool {
    flow.table == Table::Flows && !segment.has_any(SYN | FIN | RST)
}

#[test]
fn client_packet_takes_fast_path_only_if_flow_state_would_not_change() {
    check(|step @ &Step { before, .. }| {
        let Event::Request { segment, .. } = step.event else { return None };
        (may_take_fast_path(&before, segment) && is_steady_for_request(&before.entry, NOW))
            .then(|| !before.entry.state.is_provisional() && changes_nothing(step, before.entry))
    });
}

#[test]
fn pod_reply_takes_fast_path_only_if_flow_state_would_not_change() {
    check(|step @ &Step { before, .. }| {
        let Event::Reply { segment, .. } = step.event else { return None };
        let mut skipped = before.entry;
        follow_ack(&mut skipped, segment.ack);
        (may_take_fast_path(&before, segment) && is_steady_for_reply(&before.entry, before.is_tcp, NOW))
            .then(|| !before.entry.state.is_direct() && changes_nothing(step, skipped))
    });
}

#[test]
fn slow_path_skips_flow_update_only_if_state_would_not_change() {
    check(|step @ &Step { before: Flow { entry, table, is_tcp, .. }, .. }| {
        let needs_update = match step.event {
            Event::Request { segment, .. } => request_needs_update(&entry, table, segment, NOW),
            Event::Reply { segment, .. } if is_tcp || table == Table::Flows => reply_needs_update(&entry, segment, NOW),
            _ => return None,
        };
        (!needs_update && step.after.is_some()).then(|| changes_nothing(step, entry))
    });
}

/// Returns whether a transition is listed in the table in the module comment of [`super`].
fn is_listed(from: Phase, event: Event, to: Phase) -> bool {
    use Phase::*;
    let (is_request, segment) = match event {
        Event::Request { segment, .. } => (true, segment),
        Event::Reply { segment, .. } => (false, segment),
        Event::DirectRequest { .. } | Event::IcmpError | Event::Idle { .. } => return false,
    };
    match (from, to) {
        (Delivered, Answered) => !is_request && !segment.has_any(RST),
        (Answered, Delivered) => !segment.is_tcp,
        (Answered, Established) => is_request && segment.is_tcp,
        (_, PodReset) => !is_request && segment.has_any(RST),
        (PodReset, _) => is_request && !is_blind(segment),
        (Closed, _) => false,
        (_, ClientReset | ValidatedReset) => is_request && segment.has_any(RST),
        (ClientReset | ValidatedReset, _) => true,
        (ClientFin, Closed) | (Delivered | Answered | Established, PodFin) => !is_request && segment.has_any(FIN),
        (PodFin, Closed) | (Delivered | Answered | Established, ClientFin) => is_request && segment.has_any(FIN),
        (ClientFin, Delivered | Answered | Established) => is_request && segment.is_syn(),
        _ => false,
    }
}

#[test]
fn every_flow_state_transition_is_documented() {
    check(|step| {
        let (from, to) = (step.before.entry.state.phase(), step.after?.entry.state.phase());
        (from != to).then(|| is_listed(from, step.event, to))
    });
}

/// Some flags imply others. The state machine relies on these implications to test only one flag of each pair.
#[test]
fn flow_state_flags_never_contradict_each_other() {
    const UDP_ONLY: u16 = CONTESTED | DIRECT | PROVISIONAL;
    const AFFINITY: u16 = HAS_AFFINITY | PROVISIONAL_AFFINITY;
    check(|step| {
        let flow = step.after?;
        let has = |flags| flow.entry.state.has_any(flags);
        let foreign = if flow.is_tcp {
            UDP_ONLY & !POD_SILENT
        } else {
            !(UDP_ONLY | ANSWERED | ADOPTED | AFFINITY | AWAITS_INSERT)
        };
        let implications = [
            (has(CONFIRMED), has(ANSWERED)),
            (has(RESET_VALIDATED), has(CLIENT_RESET) && has(CONFIRMED)),
            (flow.is_tcp && flow.is_established(), has(CONFIRMED)),
            (flow.table == Table::Flows, !has(HALF_OPEN_ONLY)),
        ];
        Some(!has(foreign) && implications.iter().all(|&(premise, conclusion)| !premise || conclusion))
    });
    let reached = STEPS.iter().fold(0, |flags, step| flags | step.before.entry.state.among(u16::MAX));
    assert_eq!(reached, u16::MAX, "every flag should be set in at least one reachable state");
}
