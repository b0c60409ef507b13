//! Verifies each path to one peer with probes that travel exactly as forwarded packets do: in a frame to the peer's MAC
//! address, over UDP, or in IP-in-IP.
//!
//! A round probes all paths at once. A path *misses* a round only if the peer has answered another probe of it, so an
//! outage of either node proves nothing about the paths. A tunnel also misses a round without any reply, if the peer
//! is known to be running. A direct path does not, because a LAN that filters its probes may still pass IP packets.
//!
//! | From | To | When |
//! | --- | --- | --- |
//! | Unverified, Failed | Verified | The path delivers a probe. |
//! | Interrupted | Verified | The path delivers probes in [`RECOVERY_ROUNDS`] rounds in a row. |
//! | Unverified | Failed | The path misses [`MAX_MISSES`] rounds in a row. |
//! | Verified | Interrupted | The path misses [`MAX_MISSES`] rounds in a row. |
//! | any | Interrupted | The path's [`LossScore`] is high, and it has not passed [`LOSSY_RECOVERY_ROUNDS`] rounds in a row. |
//!
//! IP-in-IP delivers only if it passes every IP protocol that the datapath would use. Because both nodes send all of
//! them, the probes also open stateful firewalls. Padded probes measure the path MTU of a tunnel in the same
//! rounds, without depending on ICMP (RFC 8899).

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use announcer_core::state::{Moment, Path, PathResult, PathState};
use announcer_ebpf::handover::wire;

use super::{loss::LossScore, outbox::Transport};

/// Time to wait for the replies of a round. While a result is in doubt, the next round follows immediately.
const ROUND_TIMEOUT: Duration = Duration::from_millis(200);
/// Time for which a late reply still counts, and for which a round without any reply stays open.
const MAX_RTT: Duration = Duration::from_secs(1);
/// Number of consecutive misses after which a path, or a packet size, counts as failed.
const MAX_MISSES: u32 = 10;
/// Number of consecutive misses after which a failure is lasting. The last two rounds are at the regular interval, so the
/// peer has had at least one.
const LASTING_MISSES: u32 = MAX_MISSES + 2;
/// Number of consecutive rounds that an interrupted path must pass, so that an intermittent link does not flap.
const RECOVERY_ROUNDS: u32 = 3;
/// Number of consecutive rounds that a path must pass while its loss score is high.
const LOSSY_RECOVERY_ROUNDS: u32 = 10;
/// The path MTUs to try, in bytes: room for a whole Ethernet packet, Ethernet, PPPoE, common tunnels and VPNs, and the
/// minimums of IPv6 and IPv4.
const MTU_PLATEAUS: [u16; 11] = [1_520, 1_500, 1_492, 1_476, 1_450, 1_420, 1_400, 1_360, 1_320, 1_280, 576];
/// Number of rounds between attempts to raise a reduced path MTU.
const RAISE_MTU_ROUNDS: u32 = 30;

/// The probes and results of all paths to one peer.
#[derive(Debug, Default)]
pub(super) struct PathCheck {
    /// See [`ProbeTargets::running`](super::targets::ProbeTargets::running).
    pub(super) is_peer_running: bool,
    paths: BTreeMap<Path, CheckedPath>,
    /// The unanswered probes, oldest first.
    pending: VecDeque<Probe>,
    round: Round,
    rounds: u32,
    due: Moment,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Round {
    /// The last round has ended, and the next has not begun.
    #[default]
    Closed,
    Unanswered,
    /// The peer has answered at least one probe during the round.
    Answered,
}

#[derive(Debug)]
struct Probe {
    nonce: u64,
    sent_at: Moment,
    path: Path,
    transport: Transport,
}

#[derive(Debug, Default)]
struct CheckedPath {
    result: PathResult,
    link_mtu: u16,
    /// The IP protocols of the current round that the tunnel has not passed yet.
    missing: BTreeSet<u8>,
    /// The length of the largest answered probe of the current round; 0 for one without padding.
    largest: u16,
    /// Whether the path has delivered in the current round.
    has_delivered: bool,
    misses: u32,
    /// Number of consecutive rounds in which the path has delivered a probe.
    hits: u32,
    /// Number of consecutive rounds in which the path has delivered only probes below its MTU.
    mtu_misses: u32,
    loss: LossScore,
    /// Number of consecutive lost probes that are not in `loss` yet.
    lost: usize,
}

impl PathCheck {
    /// Sets the paths to check, each with the MTU of its interface. Known paths keep their results.
    pub(super) fn set_paths(&mut self, paths: &BTreeMap<Path, u16>, now: Moment) {
        self.paths.retain(|path, checked| paths.get(path) == Some(&checked.link_mtu));
        for (path, link_mtu) in paths {
            if !self.paths.contains_key(path) {
                self.paths.insert(path.clone(), CheckedPath { link_mtu: *link_mtu, ..CheckedPath::default() });
                self.round = Round::Closed;
                self.due = now;
            }
        }
    }

    pub(super) fn results(&self) -> impl Iterator<Item = (Path, PathResult)> {
        self.paths.iter().map(|(path, checked)| (path.clone(), checked.result))
    }

    pub(super) fn due(&self) -> Moment {
        self.due
    }

    pub(super) fn is_pending(&self, nonce: u64) -> bool {
        self.pending.iter().any(|probe| probe.nonce == nonce)
    }

    /// Handles an authenticated reply. Returns whether a result has changed.
    pub(super) fn on_answer(&mut self, nonce: u64, was_bridged: bool) -> bool {
        let position = self.pending.iter().position(|probe| probe.nonce == nonce);
        let Some(probe) = position.and_then(|at| self.pending.remove(at)) else { return false };
        if self.round == Round::Unanswered {
            self.round = Round::Answered;
        }
        let Some(checked) = self.paths.get_mut(&probe.path) else { return false };
        match probe.transport {
            Transport::IpInIp { protocol, len } => {
                checked.missing.remove(&protocol);
                checked.largest = checked.largest.max(len);
            }
            // The path uses IP-in-IP, so this plain UDP probe only shows that the peer is alive.
            _ if probe.path.reach.remote => return false,
            _ => {}
        }
        if !checked.missing.is_empty() {
            return false;
        }
        checked.on_delivered(probe.path.reach.remote && was_bridged)
    }

    /// Ends the current round or starts the next, if either is due. Returns whether a result has changed.
    ///
    /// `uses_tunnels` is whether the cluster is in tunnel mode, and `protocols` are the IP protocols of requests in
    /// IP-in-IP. `send` returns the nonce of the probe.
    pub(super) fn tick(
        &mut self,
        now: Moment,
        interval: Duration,
        uses_tunnels: bool,
        protocols: &BTreeSet<u8>,
        send: impl FnMut(&Path, Transport) -> Option<u64>,
    ) -> bool {
        if now < self.due {
            return false;
        }
        if self.round == Round::Closed {
            self.start_round(now, uses_tunnels, protocols, send);
            return false;
        }
        let has_answered = self.round == Round::Answered;
        let may_be_answered = self.pending.back().is_some_and(|probe| now.since(probe.sent_at) < MAX_RTT);
        if !has_answered && may_be_answered {
            self.due = now + ROUND_TIMEOUT;
            return false;
        }
        self.round = Round::Closed;
        let mut has_changed = false;
        let mut is_in_doubt = false;
        for (path, checked) in &mut self.paths {
            // The peer itself flaps or loses frames, so it is avoided anyway. If its paths kept their loss scores, it
            // would still be avoided after it has recovered.
            if !self.is_peer_running {
                checked.loss = LossScore::default();
            }
            if has_answered || self.is_peer_running && path.is_tunnel(uses_tunnels) {
                has_changed |= checked.end_round(path.reach.remote, now);
                is_in_doubt |= checked.is_in_doubt();
            }
        }
        if is_in_doubt {
            self.start_round(now, uses_tunnels, protocols, send);
        } else {
            // A round without any reply has already lasted `MAX_RTT`.
            self.due = now + if has_answered { interval } else { interval.saturating_sub(MAX_RTT) };
        }
        has_changed
    }

    fn start_round(
        &mut self,
        now: Moment,
        uses_tunnels: bool,
        protocols: &BTreeSet<u8>,
        mut send: impl FnMut(&Path, Transport) -> Option<u64>,
    ) {
        self.pending.retain(|probe| now.since(probe.sent_at) < MAX_RTT);
        self.rounds = self.rounds.wrapping_add(1);
        for (path, checked) in &mut self.paths {
            checked.largest = 0;
            checked.has_delivered = false;
            let transports = if path.reach.remote {
                checked.start_tunnel_round(self.rounds, protocols)
            } else if path.is_tunnel(uses_tunnels) {
                vec![Transport::Udp]
            } else {
                vec![Transport::Frame]
            };
            for transport in transports {
                let Some(nonce) = send(path, transport) else { continue };
                self.pending.push_back(Probe { nonce, sent_at: now, path: path.clone(), transport });
            }
        }
        self.round = Round::Unanswered;
        self.due = now + ROUND_TIMEOUT;
    }
}

impl CheckedPath {
    fn mtu(&self) -> u16 {
        self.result.mtu.unwrap_or(self.link_mtu)
    }

    fn is_in_doubt(&self) -> bool {
        (1..MAX_MISSES).contains(&self.misses) || (1..MAX_MISSES).contains(&self.mtu_misses)
    }

    /// Returns the probes of one round through a tunnel. The first is plain UDP, which shows whether the peer is alive.
    fn start_tunnel_round(&mut self, round: u32, protocols: &BTreeSet<u8>) -> Vec<Transport> {
        self.missing = protocols.iter().copied().chain([wire::PROTOCOL_HANDOVER, wire::PROTOCOL_NEW_FLOW]).collect();
        let mut lens = vec![self.mtu()];
        let may_have_fallen = self.mtu_misses >= MAX_MISSES - 1;
        let may_have_risen = self.result.mtu.is_some() && round.is_multiple_of(RAISE_MTU_ROUNDS);
        if may_have_fallen || may_have_risen {
            lens = vec![self.link_mtu];
            lens.extend(MTU_PLATEAUS.into_iter().filter(|len| *len < self.link_mtu));
        }
        let plain = self.missing.iter().map(|&protocol| Transport::IpInIp { protocol, len: 0 });
        let padded = lens.into_iter().map(|len| Transport::IpInIp { protocol: wire::PROTOCOL_HANDOVER, len });
        [Transport::Udp].into_iter().chain(plain).chain(padded).collect()
    }

    /// Records a delivered probe. Returns whether the result has changed.
    fn on_delivered(&mut self, is_bridged: bool) -> bool {
        let before = self.result;
        self.misses = 0;
        self.result.is_lasting_failure = false;
        self.result.is_bridged = is_bridged;
        if !self.has_delivered {
            self.hits = self.hits.saturating_add(1);
        }
        let required_hits = match before.state {
            _ if self.loss.is_intermittent() => LOSSY_RECOVERY_ROUNDS,
            PathState::Interrupted => RECOVERY_ROUNDS,
            _ => 1,
        };
        self.result.state = if self.hits >= required_hits { PathState::Verified } else { PathState::Interrupted };
        self.result.is_recovering = self.hits < required_hits && !self.loss.is_intermittent();
        self.has_delivered = true;
        if self.largest >= self.mtu() {
            self.result.mtu = if self.largest < self.link_mtu { Some(self.largest) } else { None };
            self.mtu_misses = 0;
        }
        self.result != before
    }

    /// Evaluates a round during which the peer was running. Returns whether the result has changed.
    fn end_round(&mut self, is_ip_in_ip: bool, now: Moment) -> bool {
        // Only one probe of the round is a sample. Requiring all of them would multiply the loss rate.
        let is_lost = if is_ip_in_ip { self.missing.contains(&wire::PROTOCOL_NEW_FLOW) } else { !self.has_delivered };
        if is_lost {
            self.lost += 1;
        } else {
            self.loss.on_answer(std::mem::take(&mut self.lost), now);
        }
        let before = self.result;
        if !self.has_delivered {
            self.misses = self.misses.saturating_add(1);
            self.hits = 0;
            self.mtu_misses = 0;
            self.result.is_recovering = false;
            self.result.is_lasting_failure = self.misses >= LASTING_MISSES;
            if self.misses == MAX_MISSES {
                self.result.state =
                    if before.state.has_delivered() { PathState::Interrupted } else { PathState::Failed };
            }
        } else if is_ip_in_ip && self.largest < self.mtu() {
            self.mtu_misses = self.mtu_misses.saturating_add(1);
            if self.mtu_misses >= MAX_MISSES && self.largest > 0 {
                self.result.mtu = Some(self.largest);
                self.mtu_misses = 0;
            }
        }
        self.result != before
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use announcer_core::state::{Mac, Reach};

    use super::{PathState::*, *};

    /// A direct path on `eth0`, and a tunnel on `eth1`.
    #[derive(Default)]
    struct Network {
        check: PathCheck,
        now: Moment,
        sent: u64,
        rtt: Duration,
        uses_tunnels: bool,
        /// The nonces of the replies in flight, with their arrival times.
        answers: Vec<(Duration, u64)>,
    }

    impl Network {
        /// Answers the probes that `delivers` accepts for `seconds`, and returns the results of both paths.
        fn run(&mut self, seconds: u64, delivers: impl Fn(Transport) -> bool) -> Vec<(PathState, Option<u16>)> {
            let path = |link: &str, remote| {
                let reach = Reach { mac: Mac::default(), address: [192, 0, 2, 2].into(), remote };
                (Path { link: link.to_owned(), reach, is_udp_detour: false }, 1_500)
            };
            self.check.set_paths(&[path("eth0", false), path("eth1", true)].into(), self.now);
            for _ in 0..seconds * 10 {
                self.check.tick(
                    self.now,
                    Duration::from_secs(2),
                    self.uses_tunnels,
                    &[4, 41].into(),
                    |_, transport| {
                        self.sent += 1;
                        self.answers.extend(delivers(transport).then_some((self.now.0 + self.rtt, self.sent)));
                        Some(self.sent)
                    },
                );
                for (_, nonce) in self.answers.extract_if(.., |(arrival, _)| *arrival <= self.now.0) {
                    self.check.on_answer(nonce, false);
                }
                self.now.0 += Duration::from_millis(100);
            }
            self.check.results().map(|(_, result)| (result.state, result.mtu)).collect()
        }
    }

    #[test]
    fn outage_of_peer_changes_no_path() {
        let mut network = Network::default();
        assert_eq!(network.run(60, |_| false), [(Unverified, None); 2]);
        network.run(3, |_| true);
        assert_eq!(network.run(60, |_| false), [(Verified, None); 2]);
    }

    #[test]
    fn silent_tunnel_fails_while_peer_is_running_but_direct_path_does_not() {
        let mut network = Network::default();
        network.check.is_peer_running = true;
        assert_eq!(network.run(9, |_| false), [(Unverified, None); 2]);
        assert_eq!(network.run(2, |_| false), [(Unverified, None), (Failed, None)]);
        let before = network.sent;
        network.run(100, |_| false);
        assert!(network.sent - before <= 7 * 51, "a silent tunnel must be probed at the long interval");
        assert_eq!(network.run(3, |_| true), [(Verified, None); 2]);
    }

    #[test]
    fn direct_path_in_tunnel_mode_fails_if_only_raw_frames_pass() {
        let mut network = Network { uses_tunnels: true, ..Network::default() };
        network.check.is_peer_running = true;
        assert_eq!(network.run(3, |_| true), [(Verified, None); 2]);
        assert_eq!(network.run(13, |transport| matches!(transport, Transport::Frame)), [(Interrupted, None); 2]);
    }

    #[test]
    fn failure_is_lasting_after_two_further_intervals() {
        let mut network = Network::default();
        let only_udp = |transport| matches!(transport, Transport::Udp);
        let is_lasting = |network: &Network| network.check.results().all(|(_, result)| result.is_lasting_failure);
        assert_eq!(network.run(5, only_udp), [(Failed, None); 2]);
        assert!(!is_lasting(&network));
        network.run(3, only_udp);
        assert!(is_lasting(&network));
        network.run(3, |_| true);
        assert!(!is_lasting(&network));
    }

    #[test]
    fn path_fails_while_peer_answers_other_probes_and_recovers() {
        let mut network = Network::default();
        let only_udp = |transport| matches!(transport, Transport::Udp);
        assert_eq!(network.run(1, only_udp), [(Unverified, None); 2]);
        assert_eq!(network.run(2, only_udp), [(Failed, None); 2]);
        assert_eq!(network.run(3, |_| true), [(Verified, None); 2]);
        assert_eq!(network.run(5, only_udp), [(Interrupted, None); 2]);
        let before = network.sent;
        network.run(100, only_udp);
        assert!(network.sent - before <= 7 * 50, "failed paths must be probed at the long interval");
        assert_eq!(network.run(3, |_| true), [(Interrupted, None); 2]);
        assert_eq!(network.run(5, |_| true), [(Verified, None); 2]);
    }

    impl Network {
        /// Returns a network whose peer is running, and whose paths are verified.
        fn settled() -> Self {
            let mut network = Self::default();
            network.check.is_peer_running = true;
            network.run(2, |_| true);
            network
        }

        /// Runs `count` outages of 3 s, each followed by 3 s without loss. `delivers` applies during the outages.
        fn flap(&mut self, count: usize, delivers: fn(Transport) -> bool) -> Vec<(PathState, Option<u16>)> {
            let mut results = Vec::new();
            for _ in 0..count {
                self.run(3, delivers);
                results = self.run(3, |_| true);
            }
            results
        }
    }

    /// Loses every probe except the one that shows whether the peer is alive.
    fn only_control(transport: Transport) -> bool {
        matches!(transport, Transport::Udp)
    }

    #[test]
    fn path_with_repeated_short_outages_stays_interrupted_until_they_end() {
        let mut network = Network::settled();
        network.run(1, |_| true);
        assert_eq!(network.flap(2, only_control), [(Verified, None); 2]);
        network.flap(1, only_control);
        for _ in 0..20 {
            assert_eq!(network.flap(1, only_control), [(Interrupted, None); 2]);
        }
        assert_eq!(network.run(10, |_| true), [(Interrupted, None); 2]);
        assert_eq!(network.run(12, |_| true), [(Verified, None); 2]);
    }

    #[test]
    fn tunnel_is_interrupted_by_repeated_outages_of_all_probes() {
        assert_eq!(Network::settled().flap(6, |_| false), [(Verified, None), (Interrupted, None)]);
    }

    #[test]
    fn interrupted_path_is_recovering_while_it_answers_unless_outages_repeat() {
        let is_recovering = |network: &Network| network.check.results().all(|(_, result)| result.is_recovering);
        let mut network = Network::settled();
        network.run(5, only_control);
        assert!(!is_recovering(&network));
        assert_eq!(network.run(2, |_| true), [(Interrupted, None); 2]);
        assert!(is_recovering(&network));
        network.run(3, only_control);
        assert!(!is_recovering(&network));
        assert_eq!(network.flap(5, only_control), [(Interrupted, None); 2]);
        assert!(!is_recovering(&network));
    }

    #[test]
    fn loss_score_is_discarded_when_peer_itself_is_at_fault() {
        let mut network = Network::settled();
        assert_eq!(network.flap(10, only_control), [(Interrupted, None); 2]);
        network.check.is_peer_running = false;
        assert_eq!(network.run(7, |_| true), [(Verified, None); 2]);
    }

    #[test]
    fn tunnel_that_loses_every_eleventh_probe_stays_verified() {
        let (mut network, sent) = (Network::settled(), Cell::new(0_u32));
        for _ in 0..300 {
            let results = network.run(1, |_| !sent.replace(sent.get() + 1).is_multiple_of(11));
            assert_eq!(results, [(Verified, None); 2]);
        }
    }

    #[test]
    fn tunnel_fails_if_one_protocol_is_filtered_at_any_rtt() {
        for (filtered, rtt_ms) in [(4, 0), (41, 0), (253, 300), (254, 700)] {
            let mut network = Network { rtt: Duration::from_millis(rtt_ms), ..Network::default() };
            let passes = |transport| !matches!(transport, Transport::IpInIp { protocol, .. } if protocol == filtered);
            assert_eq!(network.run(15, passes), [(Verified, None), (Failed, None)], "{filtered}");
        }
    }

    #[test]
    fn path_mtu_follows_largest_delivered_probe() {
        let mut network = Network::default();
        for (limit, seconds, expected) in [(1_430, 3, Some(1_420)), (1_280, 5, Some(1_280)), (1_500, 70, None)] {
            let results =
                network.run(seconds, |transport| !matches!(transport, Transport::IpInIp { len, .. } if len > limit));
            assert_eq!(results, [(Verified, None), (Verified, expected)]);
        }
    }
}
