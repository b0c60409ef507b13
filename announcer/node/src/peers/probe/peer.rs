//! The health of one peer, derived from the replies of its datapath and its kernel.

use std::{collections::BTreeMap, time::Duration};

use announcer_core::state::{DatapathHealth, Liveness, Moment};
use announcer_ebpf::{
    abi::Addr,
    packet::liveness::{LivenessMessage, PROBE},
};

use super::{
    kernel_probe,
    outbox::Outbox,
    pending::PendingProbes,
    segment::Segment,
    targets::PeerAddress,
    timing::{
        CLOSE_INTERVAL, DEAD_WITNESSED, FLAP_WINDOW, KERNEL_INTERVAL, KERNEL_MISSED, KERNEL_MISSED_AFTER_ANSWER,
        KERNEL_PROBE_AFTER, LONG_SILENCE, LONG_SILENT_INTERVAL, MAX_RECOVERY_ANSWERS, PROBE_TIMEOUT, RARE_INTERVAL,
        RARE_LONG_SILENT_INTERVAL, RARE_SPREAD, RECOVERY_ANSWERS, ROUTED_DEATH_LASTS, SILENT_INTERVAL,
        SLOW_KERNEL_INTERVAL, SUSPECT_AFTER, UNKNOWN_AFTER,
    },
};

/// The probe state of each local interface, keyed by interface name.
pub(super) type Segments = BTreeMap<String, Segment>;

/// A peer's probing phase, which determines the probe interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ProbePhase {
    /// The peer is replying, or has not been probed yet.
    #[default]
    Answering,
    /// The peer is not answering and may soon be declared dead.
    Suspected,
    /// The peer is dead, its liveness is unknown, or it has never answered, so it is probed less often.
    Settled,
}

#[derive(Debug, Default)]
pub(super) struct ProbedPeer {
    /// The health reported to the agent.
    pub(super) health: DatapathHealth,
    pub(super) phase: ProbePhase,
    /// The paths to the peer, by local interface.
    pub(super) paths: BTreeMap<String, PeerPath>,
    /// Whether this node monitors the peer closely, at the short probe interval.
    pub(super) closely_watched: bool,
    /// Whether the peer has ever answered. Only then are missing replies significant.
    has_answered: bool,
    /// Whether the peer has been reported to other nodes as a suspect.
    is_reported: bool,
    /// When the peer was last declared dead.
    died_at: Option<Moment>,
    /// Number of consecutive replies that a dead peer needs to count as alive again.
    recovery_answers: u32,
    recovered_at: Option<Moment>,
    /// When the peer was removed from the probe targets.
    pub(super) untargeted_since: Option<Moment>,
}

/// The path to a peer on one interface, and its pending probes.
#[derive(Debug)]
pub(super) struct PeerPath {
    pub(super) address: PeerAddress,
    probes: PendingProbes,
    kernel_probes: PendingProbes,
    /// Whether the peer's kernel has replied since its datapath stopped replying.
    kernel_answered: bool,
    /// When the last round of ARP or NDP probes to the peer and the gateways started.
    kernel_probed_at: Option<Moment>,
    /// Number of consecutive datapath replies since the last missed probe.
    answers_in_row: u32,
    /// Whether to use raw frames although tunnels are enabled. Toggles after each missed probe, so it settles on the
    /// transport that works.
    by_frame: bool,
    /// Whether to send the next probe without waiting for the normal interval.
    pub(super) is_urgent: bool,
}

impl PeerPath {
    pub(super) fn new(address: PeerAddress) -> Self {
        let (probes, kernel_probes) = <(PendingProbes, PendingProbes)>::default();
        Self {
            address,
            probes,
            kernel_probes,
            kernel_answered: false,
            kernel_probed_at: None,
            answers_in_row: 0,
            by_frame: false,
            is_urgent: false,
        }
    }

    fn transport(&self) -> (&PeerAddress, bool) {
        (&self.address, self.by_frame)
    }

    /// Returns the per-peer jitter that is added to [`RARE_INTERVAL`].
    fn rare_spread(&self) -> Duration {
        RARE_SPREAD * u32::from(self.address.mac.0[5] ^ self.address.mac.0[4]) / 256
    }

    fn is_silent(&self, now: Moment) -> bool {
        self.probes.silent_since(now).is_some()
    }

    /// Returns the number of missed ARP or NDP probes after which the peer's kernel counts as dead.
    fn required_kernel_misses(&self) -> usize {
        if self.kernel_answered { KERNEL_MISSED_AFTER_ANSWER } else { KERNEL_MISSED }
    }

    /// Whether the peer's kernel answers but its datapath does not, because the datapath is detached or the LAN filters
    /// liveness frames.
    fn is_filtered(&self, segment: &Segment, now: Moment) -> bool {
        self.kernel_answered && self.kernel_probes.missed_with_witness(segment, now) < self.required_kernel_misses()
    }

    /// Whether neither the datapath nor the kernel answers although the local interface works. If this node has no
    /// address from which to probe the kernel, only the datapath counts.
    fn is_dead(&self, segment: &Segment, now: Moment) -> bool {
        self.probes.missed_with_witness(segment, now) >= DEAD_WITNESSED
            && (self.kernel_probes.missed_with_witness(segment, now) >= self.required_kernel_misses()
                || kernel_probe::to_host(&self.address, &segment.port).is_none())
    }
}

impl ProbedPeer {
    /// Whether the probe with this nonce on the given interface is still unanswered.
    pub(super) fn is_pending(&self, link: &str, nonce: u64) -> bool {
        self.paths.get(link).is_some_and(|path| path.probes.is_pending(nonce))
    }

    /// Handles a datapath reply. Returns the probe's send time, or `None` if no such probe is pending.
    ///
    /// If a peer's round-trip time always exceeds the probe timeout, its liveness stays unknown.
    pub(super) fn on_answer(&mut self, link: &str, nonce: u64, agent_absent: bool, now: Moment) -> Option<Moment> {
        let path = self.paths.get_mut(link)?;
        let sent_at = path.probes.on_answer(nonce)?;
        let is_late = path.address.is_routed && now.since(sent_at) > PROBE_TIMEOUT;
        if is_late && (!self.has_answered || self.health.liveness == Liveness::Dead) {
            (self.has_answered, self.health) = (false, DatapathHealth::default());
            return Some(sent_at);
        }
        path.answers_in_row = path.answers_in_row.saturating_add(1);
        let has_recovered = path.answers_in_row >= self.recovery_answers;
        for path in self.paths.values_mut() {
            (path.kernel_probes, path.kernel_answered, path.kernel_probed_at) = (PendingProbes::default(), false, None);
        }
        (self.has_answered, self.is_reported) = (true, false);
        if self.health.liveness == Liveness::Dead {
            if !has_recovered {
                return Some(sent_at);
            }
            self.recovered_at = Some(now);
        }
        self.health = DatapathHealth { liveness: Liveness::Alive, agent_absent, silent_since: None };
        Some(sent_at)
    }

    /// Handles an ARP or NDP reply from the peer's kernel. Returns the probe's send time, or `None` if no probe is
    /// pending.
    pub(super) fn on_kernel_answer(&mut self, link: &str) -> Option<Moment> {
        let path = self.paths.get_mut(link)?;
        let sent_at = path.kernel_probes.on_any_answer()?;
        path.kernel_answered = true;
        Some(sent_at)
    }

    /// Updates the phase and the health from the unanswered probes.
    pub(super) fn update(&mut self, segments: &Segments, now: Moment) {
        for path in self.paths.values_mut().filter(|path| path.is_silent(now)) {
            path.answers_in_row = 0;
        }
        let is_routed = self.paths.values().any(|path| path.address.is_routed);
        let is_old = || self.died_at.is_some_and(|died_at| now.since(died_at) >= ROUTED_DEATH_LASTS);
        if self.health.liveness == Liveness::Dead && is_routed && is_old() {
            (self.has_answered, self.health) = (false, DatapathHealth::default());
        }
        if self.health.liveness == Liveness::Dead || !self.has_answered {
            self.phase = ProbePhase::Settled;
        } else if self.paths.is_empty() {
            (self.health, self.phase) = (DatapathHealth::default(), ProbePhase::Settled);
        } else if self.paths.values().any(|path| !path.is_silent(now)) {
            self.phase = ProbePhase::Answering;
        } else {
            self.phase = self.update_silent(segments, now);
        }
    }

    /// Updates the health of a peer that answers on no interface. It is enough that the peer counts as dead on one
    /// interface, because the other interfaces may have no replies to show that they work.
    fn update_silent(&mut self, segments: &Segments, now: Moment) -> ProbePhase {
        if !self.paths.values().all(|path| path.probes.has_timed_out(now)) {
            return ProbePhase::Suspected;
        }
        let paths = || self.paths.iter().filter_map(|(name, path)| Some((segments.get(name)?, path)));
        if paths().any(|(segment, path)| path.is_filtered(segment, now)) {
            self.health = DatapathHealth::default();
            return ProbePhase::Settled;
        }
        if paths().any(|(segment, path)| path.is_dead(segment, now)) {
            let is_flapping = self.recovered_at.is_some_and(|recovered_at| now.since(recovered_at) < FLAP_WINDOW);
            self.recovery_answers =
                if is_flapping { (2 * self.recovery_answers).min(MAX_RECOVERY_ANSWERS) } else { RECOVERY_ANSWERS };
            let silent_since = Some(Moment(now.0.saturating_sub(self.silence(now))));
            self.health = DatapathHealth { liveness: Liveness::Dead, agent_absent: false, silent_since };
            self.died_at = Some(now);
            return ProbePhase::Settled;
        }
        if self.silence(now) < UNKNOWN_AFTER {
            return ProbePhase::Suspected;
        }
        self.health = DatapathHealth::default();
        if paths().any(|(segment, _)| segment.is_working(now)) { ProbePhase::Suspected } else { ProbePhase::Settled }
    }

    /// Returns how long the peer has been unresponsive on all interfaces.
    fn silence(&self, now: Moment) -> Duration {
        let each =
            self.paths.values().map(|path| path.probes.silent_since(now).map_or(Duration::ZERO, |at| now.since(at)));
        each.min().unwrap_or_default()
    }

    /// Whether to report the peer to other nodes as a suspect now. Returns true only once per outage.
    pub(super) fn is_new_suspect(&mut self, now: Moment) -> bool {
        let missed = self.paths.values().all(|path| path.probes.missed(now).count() >= SUSPECT_AFTER);
        let is_new = self.closely_watched && !self.is_reported && self.phase == ProbePhase::Suspected && missed;
        self.is_reported |= is_new;
        is_new
    }

    /// Sends the probes that are due on each path. Returns when the next one is due.
    pub(super) fn send_probes(&mut self, segments: &mut Segments, now: Moment, outbox: &mut Outbox) -> Option<Moment> {
        let state = PeerState {
            phase: self.phase,
            is_dead: self.health.liveness == Liveness::Dead,
            closely_watched: self.closely_watched,
            has_answered: self.has_answered,
        };
        let mut next = None::<Moment>;
        for (name, path) in &mut self.paths {
            let Some(segment) = segments.get_mut(name) else { continue };
            let mut due_at = path.next_probe(state, segment.needs_witness, now);
            if due_at <= now {
                let term = path.address.term();
                let message = LivenessMessage { kind: PROBE, silence: 0, nonce: 0, vip: Addr::default(), term };
                if path.is_silent(now) {
                    path.by_frame = !path.by_frame;
                }
                path.probes.add(outbox.send_message(name, &segment.port, path.transport(), message), now);
                path.is_urgent = false;
                due_at = Moment(now.0 + PROBE_TIMEOUT);
            }
            if let Some(kernel_due_at) = path.next_kernel_probe(state, now) {
                if kernel_due_at <= now {
                    path.probe_kernel(name, segment, now, outbox);
                }
                due_at = due_at.min(if kernel_due_at <= now { Moment(now.0 + KERNEL_INTERVAL) } else { kernel_due_at });
            }
            next = Some(next.map_or(due_at, |next| next.min(due_at)));
        }
        next
    }

    /// Returns the best interface and transport for reaching the peer's datapath. `None` if it is not alive or is on
    /// another segment, where different VIPs are announced.
    pub(super) fn best_path(&self, now: Moment) -> Option<(&str, (&PeerAddress, bool))> {
        let is_alive = self.health.liveness == Liveness::Alive;
        let paths = self.paths.iter().filter(|(_, path)| is_alive && !path.address.is_routed);
        paths.min_by_key(|(_, path)| path.is_silent(now)).map(|(link, path)| (link.as_str(), path.transport()))
    }
}

/// The peer state that determines the probe interval.
#[derive(Debug, Clone, Copy)]
struct PeerState {
    phase: ProbePhase,
    is_dead: bool,
    closely_watched: bool,
    has_answered: bool,
}

impl PeerPath {
    /// Returns when the next datapath probe is due. `needs_witness` is true if another peer on the interface is
    /// unresponsive, in which case this peer's replies are needed to show that the interface works.
    fn next_probe(&self, peer: PeerState, needs_witness: bool, now: Moment) -> Moment {
        let Some(last_sent_at) = self.probes.last_sent_at() else { return now };
        let silence = self.probes.silent_since(now).map_or(Duration::ZERO, |since| now.since(since));
        let interval = if self.probes.is_empty() {
            match peer.closely_watched {
                _ if peer.is_dead => PROBE_TIMEOUT,
                true if needs_witness => PROBE_TIMEOUT,
                true => CLOSE_INTERVAL,
                false => RARE_INTERVAL + self.rare_spread(),
            }
        } else if peer.phase == ProbePhase::Suspected || (silence < UNKNOWN_AFTER && !peer.is_dead) {
            PROBE_TIMEOUT
        } else {
            match (peer.closely_watched, silence < LONG_SILENCE) {
                (true, true) => SILENT_INTERVAL,
                (true, false) | (false, true) => LONG_SILENT_INTERVAL,
                (false, false) => RARE_LONG_SILENT_INTERVAL,
            }
        };
        Moment(last_sent_at.0 + if self.is_urgent { interval.min(PROBE_TIMEOUT) } else { interval })
    }

    /// Returns when the next ARP or NDP probe to the peer and the gateways is due, or `None` if none is needed.
    fn next_kernel_probe(&self, peer: PeerState, now: Moment) -> Option<Moment> {
        let is_silent = peer.has_answered && !peer.is_dead && peer.phase != ProbePhase::Answering;
        if !is_silent || self.probes.missed(now).count() < KERNEL_PROBE_AFTER {
            return None;
        }
        let is_urgent = peer.phase == ProbePhase::Suspected
            || (1..=self.required_kernel_misses()).contains(&self.kernel_probes.missed(now).count());
        let interval = if is_urgent { KERNEL_INTERVAL } else { SLOW_KERNEL_INTERVAL };
        Some(self.kernel_probed_at.map_or(now, |last_sent_at| Moment(last_sent_at.0 + interval)))
    }

    fn probe_kernel(&mut self, name: &str, segment: &mut Segment, now: Moment, outbox: &mut Outbox) {
        self.kernel_probed_at = Some(now);
        if let Some(probe) = kernel_probe::to_host(&self.address, &segment.port) {
            self.kernel_probes.add(0, now);
            segment.probe_kernel(name, probe, now, outbox);
        }
        segment.probe_gateways(name, now, outbox);
    }
}
