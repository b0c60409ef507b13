//! The health of one peer, derived from the replies of its datapath and its kernel.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use announcer_core::state::{
    AgentAbsence, DatapathHealth, Liveness, Moment, NodeState,
    timers::{AGENT_ABSENT_AFTER, AGENT_UNRESPONSIVE_AFTER},
};
use announcer_ebpf::packet::liveness::{LivenessMessage, NOT_UP, STATE};

use super::{
    interface::Interface,
    outbox::Outbox,
    stream::{PeerState, ProbePhase, ProbeStream},
    targets::{InterfaceId, PeerAddress},
    timing::{
        DEAD_WITNESSED, FLAP_WINDOW, MAX_RECOVERY_ANSWERS, MAX_ROUTED_RTT, PROBE_HINT_AFTER, RECOVERY_ANSWERS,
        STATES_INTERVAL, Timing, earliest,
    },
};

/// The probe state of each local interface.
pub(super) type Interfaces = BTreeMap<InterfaceId, Interface>;

#[derive(Debug, Default)]
pub(super) struct ProbedPeer {
    timing: Timing,
    /// The health reported to the agent.
    pub(super) health: DatapathHealth,
    pub(super) phase: ProbePhase,
    /// The probe streams to the peer, by local interface.
    pub(super) streams: BTreeMap<InterfaceId, ProbeStream>,
    /// Whether this node probes the peer at the short interval. In large clusters, that applies only to a subset of the
    /// peers.
    pub(super) closely_watched: bool,
    /// How long ago the peer's agent last updated its liveness timestamp, according to the latest probe reply. `None`
    /// if the peer has never answered.
    agent_silence: Option<Duration>,
    /// Whether the peer is reached through a router and its replies arrive only after the probe timeout. The liveness
    /// of such a peer is unknown, even though it replies.
    is_distant: bool,
    /// When to next send the states of all nodes to the peer's datapath. The datapath needs these updates while the
    /// peer's agent is not running.
    pub(super) states_due_at: Moment,
    /// Whether this node has already notified the other nodes that the peer may have failed.
    pub(super) is_reported: bool,
    /// Number of consecutive replies that a dead peer needs to count as alive again.
    recovery_answers: u32,
    recovered_at: Option<Moment>,
    /// When the peer was removed from the probe targets.
    pub(super) untargeted_since: Option<Moment>,
    /// When the next probe is due, if the peer is alive, rarely probed and has answered every probe. Its state cannot
    /// change before then, so the detector skips it. That applies to most peers in a large cluster.
    pub(super) skip_until: Moment,
}

impl ProbedPeer {
    pub(super) fn new(timing: Timing) -> Self {
        Self { timing, ..Self::default() }
    }

    pub(super) fn is_alive(&self) -> bool {
        self.health.liveness == Liveness::Alive
    }

    pub(super) fn is_dead(&self) -> bool {
        self.health.liveness == Liveness::Dead
    }

    /// Starts probing the peer on the interface `link`, unless it is already probed there. The peer's health does not
    /// change until those probes have a result.
    pub(super) fn add_stream(&mut self, link: &InterfaceId, address: PeerAddress) {
        let kernel_answers = self.health.may_be_filtered;
        self.streams.entry(link.clone()).or_insert_with(|| ProbeStream::new(address, self.timing, kernel_answers));
    }

    /// Whether the probe with this nonce on the given interface is still unanswered.
    pub(super) fn is_pending(&self, link: &InterfaceId, nonce: u64) -> bool {
        self.streams.get(link).is_some_and(|stream| stream.probes.is_pending(nonce))
    }

    /// Handles a datapath reply. Returns the probe's send time, or `None` if no such probe is pending.
    ///
    /// If a routed peer's round-trip time always exceeds the probe timeout, its liveness stays unknown.
    pub(super) fn on_answer(
        &mut self,
        link: &InterfaceId,
        nonce: u64,
        agent_silence: Duration,
        now: Moment,
        stalled: Duration,
    ) -> Option<Moment> {
        let stream = self.streams.get_mut(link)?;
        let sent_at = stream.probes.on_answer(nonce)?;
        self.agent_silence = Some(agent_silence);
        self.is_reported = false;
        let is_late = stream.address.is_routed && now.since(sent_at) > self.timing.probe_timeout;
        self.is_distant = is_late && self.health.liveness != Liveness::Alive;
        if self.is_distant {
            self.health = DatapathHealth::default();
            return Some(sent_at);
        }
        stream.answers_in_row = stream.answers_in_row.saturating_add(1);
        if self.health.liveness == Liveness::Dead {
            if stream.answers_in_row < self.recovery_answers {
                return Some(sent_at);
            }
            self.recovered_at = Some(now);
        }
        self.streams.values_mut().for_each(ProbeStream::reset_kernel_probes);
        let absence =
            self.health.agent_absence.unwrap_or(AgentAbsence { noticed_at: now + stalled, lasted: agent_silence });
        self.health = DatapathHealth {
            liveness: Liveness::Alive,
            agent_absence: (agent_silence >= AGENT_ABSENT_AFTER).then_some(absence),
            is_agent_silent: agent_silence >= AGENT_UNRESPONSIVE_AFTER,
            ..DatapathHealth::default()
        };
        Some(sent_at)
    }

    /// Updates the peer's probing phase and health based on its unanswered probes. `now` is on the detector's clock,
    /// which is `stalled` behind the agent's clock. `has_own_loss` is whether this node may be losing frames.
    pub(super) fn update(&mut self, interfaces: &Interfaces, has_own_loss: bool, now: Moment, stalled: Duration) {
        if has_own_loss {
            self.recovery_answers = 1;
        }
        for (link, stream) in &mut self.streams {
            if let Some(interface) = interfaces.get(link) {
                stream.update(interface, now);
            }
        }
        let was_kernel_silent = self.is_dead() && !self.health.may_be_filtered;
        self.phase = self.update_liveness(interfaces, has_own_loss, now, stalled);
        if !self.is_dead() || self.streams.is_empty() {
            return;
        }
        let may_be_filtered = self.streams_on(interfaces).any(|(interface, stream)| stream.may_be_filtered(interface));
        self.health.may_be_filtered = may_be_filtered;
        if was_kernel_silent && may_be_filtered {
            // The kernel of a dead peer answers again. The peer may have rebooted, so what its agent reported earlier
            // proves nothing.
            self.health.silent_since.get_or_insert(now + stalled);
        }
    }

    /// Returns the loss score of the best stream, or `None` if there are too few recent replies for one.
    pub(super) fn loss_score(&self, now: Moment) -> Option<usize> {
        if !self.closely_watched {
            return None;
        }
        self.streams
            .values()
            .filter_map(|stream| stream.probes.loss.recent(self.timing.max_silence_with_loss(), now))
            .min()
    }

    fn streams_on<'a>(&'a self, interfaces: &'a Interfaces) -> impl Iterator<Item = (&'a Interface, &'a ProbeStream)> {
        self.streams.iter().filter_map(|(link, stream)| Some((interfaces.get(link)?, stream)))
    }

    /// Decides whether the peer's silence makes it dead or unknown, and returns its new probing phase.
    fn update_liveness(
        &mut self,
        interfaces: &Interfaces,
        has_own_loss: bool,
        now: Moment,
        stalled: Duration,
    ) -> ProbePhase {
        // Only replies change the liveness of a dead peer.
        if self.is_dead() {
            return ProbePhase::Settled;
        }
        if self.streams.is_empty() {
            self.health = DatapathHealth::default();
            return ProbePhase::Settled;
        }
        if self.streams.values().any(|stream| !stream.is_silent(now)) {
            return ProbePhase::Answering;
        }
        let silence = self.silence(now);
        // This node loses frames itself, which may explain the missing replies.
        if has_own_loss && silence < self.timing.max_silence_with_loss() {
            return ProbePhase::Overdue;
        }
        // A routed peer that is not known to be alive may be so far away that its reply is still in flight.
        let is_routed = self.streams.keys().any(|link| link.is_routed);
        if is_routed && self.health.liveness == Liveness::Unknown && silence < MAX_ROUTED_RTT {
            return ProbePhase::Overdue;
        }
        if !self.streams.values().all(|stream| stream.probes.has_timed_out(now)) {
            return ProbePhase::Overdue;
        }
        self.is_distant = false;
        // Some interfaces have no traffic that could show that they work, so a witness on one of them is enough.
        let is_witnessed = self
            .streams_on(interfaces)
            .any(|(interface, stream)| stream.probes.missed_with_witness(interface, now) >= DEAD_WITNESSED);
        if is_witnessed {
            let is_flapping = self.recovered_at.is_some_and(|recovered_at| now.since(recovered_at) < FLAP_WINDOW);
            self.recovery_answers =
                if is_flapping { (2 * self.recovery_answers).min(MAX_RECOVERY_ANSWERS) } else { RECOVERY_ANSWERS };
            let silent_since = self.agent_silence.map(|_| now + stalled - silence);
            self.health = DatapathHealth { liveness: Liveness::Dead, silent_since, ..DatapathHealth::default() };
            return ProbePhase::Settled;
        }
        // Without a witness, this node may be the isolated one. It waits a little longer, then leaves the verdict to
        // the peer's Lease.
        if silence < self.timing.unknown_after() {
            return ProbePhase::Overdue;
        }
        self.health = DatapathHealth::default();
        let has_witness = self.streams_on(interfaces).any(|(interface, _)| interface.is_working(now));
        if has_witness { ProbePhase::Overdue } else { ProbePhase::Settled }
    }

    /// Returns how long the peer has been unresponsive on all interfaces.
    fn silence(&self, now: Moment) -> Duration {
        self.streams.values().map(|stream| stream.probes.silence(now)).min().unwrap_or_default()
    }

    /// Whether the other nodes have yet to be notified that this overdue peer may have failed.
    pub(super) fn needs_probe_hint(&self, now: Moment) -> bool {
        debug_assert_eq!(self.phase, ProbePhase::Overdue);
        if !self.closely_watched || self.is_reported {
            return false;
        }
        self.streams.values().all(|stream| stream.probes.missed(now).count() >= PROBE_HINT_AFTER)
    }

    /// Whether probes to the peer carry the flag [`NOT_UP`].
    fn is_not_up(&self) -> bool {
        match self.health.liveness {
            Liveness::Alive => false,
            Liveness::Dead => true,
            // To a newly started agent, every peer is unknown. If its first probe had the flag, a healthy peer would
            // assume that it has missed changes.
            Liveness::Unknown => !self.is_distant && self.phase != ProbePhase::Answering,
        }
    }

    /// Sends the probes that are due in each stream. Returns when the next one is due.
    pub(super) fn send_probes(
        &mut self,
        interfaces: &mut Interfaces,
        now: Moment,
        outbox: &mut Outbox,
    ) -> Option<Moment> {
        let state = PeerState {
            phase: self.phase,
            is_dead: self.is_dead(),
            closely_watched: self.closely_watched,
            is_not_up: self.is_not_up(),
        };
        let mut due_at = None;
        for (link, stream) in &mut self.streams {
            let Some(interface) = interfaces.get_mut(link) else { continue };
            let stream_due_at = stream.send_probes(state, interface, now, outbox);
            due_at = earliest([due_at, Some(stream_due_at)]);
        }
        let is_quiet =
            !self.closely_watched && self.is_alive() && self.streams.values().all(|stream| stream.probes.is_empty());
        self.skip_until = if is_quiet { due_at.unwrap_or_default() } else { Moment::default() };
        due_at
    }

    /// Sends the states of all nodes to the peer's datapath, if the peer's agent is not running and an update is due.
    /// Returns when the next update is due.
    pub(super) fn send_states(
        &mut self,
        states: &BTreeMap<IpAddr, NodeState>,
        interfaces: &Interfaces,
        now: Moment,
        outbox: &mut Outbox,
    ) -> Option<Moment> {
        let is_answering = self.is_alive() || self.is_distant;
        let is_agentless = self.agent_silence.is_some_and(|silence| silence >= AGENT_UNRESPONSIVE_AFTER);
        if !(self.closely_watched && is_answering && is_agentless) {
            self.states_due_at = now;
            return None;
        }
        if now < self.states_due_at {
            return Some(self.states_due_at);
        }
        let (interface, stream) = self.streams_on(interfaces).min_by_key(|(_, stream)| stream.is_silent(now))?;
        for (ip, state) in states.iter().filter(|(ip, _)| **ip != stream.address.ip) {
            let silence = if state.is_responding() { 0 } else { NOT_UP };
            let message =
                LivenessMessage { kind: STATE, silence, nonce: 0, vip: (*ip).into(), term: stream.address.term() };
            stream.send(message, interface, outbox);
        }
        self.states_due_at = now + STATES_INTERVAL;
        Some(self.states_due_at)
    }

    /// Sends a yield request, preferably on an interface where the peer answers, and returns its nonce.
    ///
    /// Returns `None` if the peer is not alive. Also returns `None` if the peer is on another L2 segment, because it
    /// then announces different VIPs than this node.
    pub(super) fn send_yield_request(
        &self,
        message: LivenessMessage,
        interfaces: &Interfaces,
        now: Moment,
        outbox: &mut Outbox,
    ) -> Option<u64> {
        if !self.is_alive() {
            return None;
        }
        let direct = self.streams_on(interfaces).filter(|(_, stream)| !stream.address.is_routed);
        let (interface, stream) = direct.min_by_key(|(_, stream)| stream.is_silent(now))?;
        Some(stream.send(message, interface, outbox))
    }
}
