//! The stream of probes to one peer through one interface: which are pending, and when the next ones are due.

use std::time::Duration;

use announcer_core::state::Moment;
use announcer_ebpf::{
    abi::Addr,
    packet::liveness::{LivenessMessage, NOT_UP, PROBE},
};

use super::{
    interface::Interface,
    kernel_probe,
    outbox::{Outbox, Transport},
    pending::PendingProbes,
    targets::PeerAddress,
    timing::{
        KERNEL_MISSED, KERNEL_PROBE_AFTER, LONG_SILENCE, LONG_SILENT_INTERVAL, RARE_INTERVAL,
        RARE_LONG_SILENT_INTERVAL, RARE_SPREAD, RECOVERY_INTERVAL, SLOW_KERNEL_INTERVAL, Timing,
    },
};

/// A peer's probing phase, which determines the probe interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ProbePhase {
    /// The peer is replying, or has not been probed yet.
    #[default]
    Answering,
    /// The peer is not answering and may soon be declared dead.
    Overdue,
    /// The peer is probed less often. Either it is dead, or it does not reply and there is no evidence that the local
    /// interface works.
    Settled,
}

/// The parts of a peer's state that determine how often it is probed and which flags the probes carry.
#[derive(Debug, Clone, Copy)]
pub(super) struct PeerState {
    pub(super) phase: ProbePhase,
    pub(super) is_dead: bool,
    /// Whether probes carry the flag [`NOT_UP`], which notifies the peer that this node does not consider it alive.
    pub(super) is_not_up: bool,
    pub(super) closely_watched: bool,
}

#[derive(Debug)]
pub(super) struct ProbeStream {
    pub(super) address: PeerAddress,
    timing: Timing,
    pub(super) probes: PendingProbes,
    kernel_probes: PendingProbes,
    /// Whether the peer's kernel is replying although its datapath is not.
    kernel_answers: bool,
    /// When the last round of ARP or NDP probes to the peer and the gateways started.
    kernel_probed_at: Option<Moment>,
    /// Number of consecutive datapath replies since the last missed probe.
    pub(super) answers_in_row: u32,
    /// Whether to send probes as raw Ethernet frames even if UDP tunnels are enabled. The value is toggled after each
    /// missed probe, so the two transports alternate until one gets a reply.
    by_frame: bool,
    /// Whether to send the next probe without waiting for the normal interval.
    pub(super) is_urgent: bool,
}

impl ProbeStream {
    /// Creates the probe state for a peer on one interface. `kernel_answers` is the initial assumption about whether
    /// the peer's kernel answers ARP or NDP probes.
    pub(super) fn new(address: PeerAddress, timing: Timing, kernel_answers: bool) -> Self {
        Self {
            address,
            timing,
            probes: PendingProbes::new(timing),
            kernel_probes: PendingProbes::new(timing),
            kernel_answers,
            kernel_probed_at: None,
            answers_in_row: 0,
            by_frame: false,
            is_urgent: false,
        }
    }

    /// Queues a message for the peer's datapath, and returns its nonce.
    pub(super) fn send(&self, message: LivenessMessage, interface: &Interface, outbox: &mut Outbox) -> u64 {
        let needs_udp = self.address.is_routed || outbox.uses_tunnels && !self.by_frame;
        let transport = if needs_udp { Transport::Udp } else { Transport::Frame };
        outbox.send(&interface.id, &interface.port, &self.address, transport, message)
    }

    pub(super) fn is_silent(&self, now: Moment) -> bool {
        self.probes.silent_since(now).is_some()
    }

    /// Whether a firewall could be the reason why the peer's datapath does not reply. This is the case if the peer's
    /// kernel answers ARP or NDP probes, or if such probes cannot be sent to the peer.
    pub(super) fn may_be_filtered(&self, interface: &Interface) -> bool {
        self.kernel_answers || kernel_probe::to_host(&self.address, &interface.port).is_none()
    }

    /// Handles an ARP or NDP reply from the peer's kernel. Returns the probe's send time, or `None` if no probe is
    /// pending.
    pub(super) fn on_kernel_answer(&mut self) -> Option<Moment> {
        // A peer that loses nearly all frames answers now and then. That must not look like a firewall that drops only
        // the datapath's probes, so the first reply after a silence only causes an immediate second probe.
        let was_silent = self.kernel_probes.len() > KERNEL_MISSED;
        let sent_at = self.kernel_probes.on_any_answer()?;
        if was_silent {
            self.kernel_probed_at = None;
        } else {
            self.kernel_answers = true;
        }
        Some(sent_at)
    }

    /// Discards the results of ARP and NDP probes, which are relevant only while the peer's datapath does not reply.
    pub(super) fn reset_kernel_probes(&mut self) {
        self.kernel_probes = PendingProbes::new(self.timing);
        self.kernel_answers = false;
        self.kernel_probed_at = None;
    }

    /// Handles probe timeouts: resets the count of consecutive replies, and detects that the peer's kernel has stopped
    /// answering.
    pub(super) fn update(&mut self, interface: &Interface, now: Moment) {
        if self.is_silent(now) {
            self.answers_in_row = 0;
        }
        if self.kernel_probes.missed_with_witness(interface, now) >= KERNEL_MISSED {
            self.kernel_answers = false;
        }
    }

    /// Sends the probes that are due on `interface`. Returns the stream's next deadline.
    pub(super) fn send_probes(
        &mut self,
        peer: PeerState,
        interface: &mut Interface,
        now: Moment,
        outbox: &mut Outbox,
    ) -> Moment {
        let mut due_at = self.next_probe(peer, interface.needs_witness, now);
        if due_at <= now {
            let silence = if peer.is_not_up { NOT_UP } else { 0 };
            let message =
                LivenessMessage { kind: PROBE, silence, nonce: 0, vip: Addr::default(), term: self.address.term() };
            if self.is_silent(now) {
                self.by_frame = !self.by_frame;
            }
            let nonce = self.send(message, interface, outbox);
            self.probes.add(nonce, now);
            self.is_urgent = false;
            due_at = now + self.timing.probe_timeout;
        }
        let mut kernel_due_at = self.next_kernel_probe(peer, interface, now);
        if kernel_due_at.is_some_and(|at| at <= now) {
            self.probe_kernel(interface, now, outbox);
            kernel_due_at = Some(now + self.timing.kernel_interval());
        }
        let verdict_at = self.probes.deadline().filter(|at| *at > now && !peer.is_dead);
        kernel_due_at.into_iter().chain(verdict_at).fold(due_at, Moment::min)
    }

    /// Returns when the next datapath probe is due. `needs_witness` is true if another peer on the interface is
    /// unresponsive, in which case this peer's replies are needed to show that the interface works.
    fn next_probe(&self, peer: PeerState, needs_witness: bool, now: Moment) -> Moment {
        let Some(last_sent_at) = self.probes.last_sent_at() else { return now };
        let interval = if self.probes.is_empty() {
            self.interval_after_answer(peer, needs_witness, last_sent_at)
        } else {
            self.interval_without_answer(peer, now)
        };
        last_sent_at + if self.is_urgent { interval.min(self.timing.probe_timeout) } else { interval }
    }

    fn interval_after_answer(&self, peer: PeerState, needs_witness: bool, last_sent_at: Moment) -> Duration {
        if peer.is_dead {
            return RECOVERY_INTERVAL;
        }
        if !peer.closely_watched {
            return RARE_INTERVAL + self.rare_spread();
        }
        if needs_witness { self.timing.probe_timeout } else { self.timing.until_next_round(last_sent_at) }
    }

    fn interval_without_answer(&self, peer: PeerState, now: Moment) -> Duration {
        let silence = self.probes.silence(now);
        if peer.phase == ProbePhase::Overdue || silence < self.timing.unknown_after() {
            return self.timing.probe_timeout;
        }
        // The peer has a verdict, and further probes only look for its return.
        match (peer.closely_watched, silence < LONG_SILENCE) {
            (true, true) => self.timing.silent_interval(),
            (true, false) | (false, true) => LONG_SILENT_INTERVAL,
            (false, false) => RARE_LONG_SILENT_INTERVAL,
        }
    }

    /// Returns the per-peer jitter that is added to [`RARE_INTERVAL`].
    fn rare_spread(&self) -> Duration {
        RARE_SPREAD * u32::from(self.address.mac.0[5] ^ self.address.mac.0[4]) / 256
    }

    /// Returns when the next ARP or NDP probe to the peer and the gateways is due, or `None` if none is needed.
    fn next_kernel_probe(&self, peer: PeerState, interface: &Interface, now: Moment) -> Option<Moment> {
        if peer.phase == ProbePhase::Answering || self.probes.missed(now).count() < KERNEL_PROBE_AFTER {
            return None;
        }
        // The peer's kernel used to answer, and a probe is pending. Only missed probes with a witness show that it has
        // stopped. The first ones may have no witness, so up to twice as many are sent quickly, and more for as long as
        // the interface is known to work.
        let may_have_stopped = self.kernel_answers
            && !self.kernel_probes.is_empty()
            && (self.kernel_probes.missed(now).count() <= 2 * KERNEL_MISSED || interface.is_working(now));
        let is_urgent = peer.phase == ProbePhase::Overdue || may_have_stopped;
        let interval = if is_urgent { self.timing.kernel_interval() } else { SLOW_KERNEL_INTERVAL };
        Some(self.kernel_probed_at.map_or(now, |last_sent_at| last_sent_at + interval))
    }

    fn probe_kernel(&mut self, interface: &mut Interface, now: Moment, outbox: &mut Outbox) {
        self.kernel_probed_at = Some(now);
        if let Some(probe) = kernel_probe::to_host(&self.address, &interface.port) {
            self.kernel_probes.add(0, now);
            interface.probe_kernel(probe, now, outbox);
        }
        interface.seek_witness(now, outbox);
    }
}
