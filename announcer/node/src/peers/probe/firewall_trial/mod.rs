//! Tests which node-to-node traffic a hypervisor firewall drops, without needing a client.
//!
//! This node sends synthetic packets, first as a client and then as a leader that forwards a client's packet. The other
//! node's datapath intercepts each one and replies over UDP, which such firewalls allow. The first step without a reply
//! identifies what is filtered:
//!
//! 1. A probe over UDP: the node is up and tunnels would reach it. (If only a raw frame is answered, they would not.)
//! 2. A probe in a raw frame with announcer's EtherType.
//! 3. A SYN to a Service: the firewall allows that port.
//! 4. A SYN with a source address from outside the network.
//! 5. The ACK that a client would send after a SYN-ACK that came through another node.
//! 6. If any Service has egress, the SYN-ACK that answers a pod's SYN, which left through another node.
//!
//! Packet loss must not look like a filter. From step 2 on, except for the SYN, each retransmission is therefore sent
//! together with a *control*: a probe over UDP. A step fails only if many controls are answered and its own packets
//! are not.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use announcer_core::state::{HypervisorFirewall, Moment};
use announcer_ebpf::packet::transport::{ACK, SYN};

use super::{
    frames::ClientPacket,
    outbox::{Outbox, Transport},
    targets::{InterfaceId, OwnPort, PeerAddress, ProbeTargets},
    timing::earliest,
    watch_ring::mac_number,
};

/// Interval between hypervisor firewall tests on each interface. It is short because client connections lose packets
/// until a newly enabled firewall is detected.
const TRIAL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between hypervisor firewall tests while filtering is detected. It is also the minimum interval between test
/// steps that use a spoofed source IP, because switches may log such packets.
const SLOW_TRIAL_INTERVAL: Duration = Duration::from_secs(10);
/// Delay before the next firewall test after an inconclusive result, or after a new result that needs confirmation.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time for which the translation probe waits while the tests are inconclusive, which they can be permanently.
/// It is enough to skip a dead neighbour and confirm a result, and ends before the next scan of the flow table.
const RETEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Time to wait for a reply before retransmitting, up to `MAX_ATTEMPTS` transmissions in total.
const REPLY_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_ATTEMPTS: usize = 3;
/// Number of answered control probes after which unanswered test packets are attributed to a firewall.
///
/// Control probes are sent over UDP alongside the test packets, to rule out packet loss. At any rate of random packet
/// loss, the probability of a false positive is below 2^-12. In addition, a second test must confirm the result.
const REQUIRED_CONTROLS: usize = 12;
/// Retransmission interval for firewall test packets that are sent together with control probes. The test is
/// inconclusive after `MAX_CONTROLLED_ATTEMPTS` transmissions.
const CONTROL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_CONTROLLED_ATTEMPTS: usize = 64;
/// Maximum number of Services that the firewall test tries in quick succession while looking for a port that the
/// firewall allows. Further attempts use the longer interval.
const MAX_FAST_RETRIES: usize = 16;
/// Hold-down time: the firewall is considered disabled only after no filtering has been detected for this long.
const HOLD_DOWN: Duration = Duration::from_secs(25);
/// A source port of a pod's outgoing connection. Linux chooses them from 32768 to 60999 by default.
const EPHEMERAL_PORT: u16 = 37_962;
/// The spoofed source IP for an IPv4 Service, from a documentation prefix (RFC 5737). The IP of another node would pass
/// a firewall that admits all of the cluster's addresses, but no client's.
const SPOOFED_IPV4_SOURCE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);
/// The spoofed source IP for an IPv6 Service, from the documentation prefix (RFC 3849).
const SPOOFED_IPV6_SOURCE: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TrialStage {
    InUdp,
    /// A probe in a raw Ethernet frame. It is sent only if the other node does not reply over UDP.
    InFrameAlone,
    InFrame,
    Syn,
    SpoofedSyn,
    Ack,
    Response,
}

impl TrialStage {
    /// Whether control probes must be sent alongside this step's packets, to distinguish packet loss from filtering.
    /// This is the case if a failure of the step causes UDP tunnels to be enabled.
    fn needs_controls(self) -> bool {
        matches!(self, Self::InFrame | Self::Ack | Self::SpoofedSyn | Self::Response)
    }
}

#[derive(Debug)]
struct Trial {
    link: InterfaceId,
    port: OwnPort,
    peer: PeerAddress,
    /// The source address and port of the synthetic client packets. The IP address is this node's own.
    client: SocketAddr,
    /// The spoofed source address for [`TrialStage::SpoofedSyn`], if that step is due.
    other: Option<IpAddr>,
    service: Option<SocketAddr>,
    /// Whether the test includes [`TrialStage::Response`].
    has_egress: bool,
    step: TrialStage,
    /// The nonces of the packets sent in the current step of the firewall test.
    nonces: Vec<u64>,
    /// The nonces of the current step's unanswered control probes, which distinguish packet loss from a firewall.
    controls: Vec<u64>,
    answered_controls: usize,
    sent_at: Moment,
}

/// The state of hypervisor firewall detection on all interfaces. Each interface is tested separately, because a VM
/// often has a firewall on only some of its NICs.
#[derive(Debug, Default)]
pub(super) struct FirewallTrials {
    links: BTreeMap<InterfaceId, LinkTrials>,
    reported: HypervisorFirewall,
}

#[derive(Debug, Default)]
struct LinkTrials {
    trial: Option<Trial>,
    next_at: Moment,
    /// Number of neighbours that the firewall test has skipped because they did not respond. The field `closed` counts
    /// the Services skipped because their port was filtered.
    skipped: usize,
    closed: usize,
    /// A newly detected kind of firewall filtering, which is reported only if the next test confirms it.
    suspected: HypervisorFirewall,
    found: HypervisorFirewall,
    refused_at: Moment,
    /// When the wait that [`FirewallTrials::retest`] has started ends. A test that passes ends it early.
    result_due_at: Moment,
    /// When the next spoofed-source probe is due.
    sources_at: Moment,
    /// When the firewall test first found a live node to be unreachable over UDP. Any reply over UDP resets it to
    /// `None`.
    unreached_since: Option<Moment>,
}

impl FirewallTrials {
    pub(super) fn run_on(&self, link: &InterfaceId) -> bool {
        self.links.get(link).is_some_and(|trials| trials.trial.is_some())
    }

    /// Requests a new result for [`Self::permit_client_probe`], and makes the next tests due immediately. An interface
    /// on which a test has failed keeps its schedule, so that one burst of loss cannot also fail the confirmation.
    pub(super) fn retest(&mut self, now: Moment) {
        for trials in self.links.values_mut() {
            trials.result_due_at = now + RETEST_TIMEOUT;
            if !trials.suspected.refuses() {
                trials.next_at = now;
            }
        }
    }

    /// Whether a probe may imitate a real client on the interface `link`: no filtering is detected there, and since
    /// [`Self::retest`], either a test has passed or [`RETEST_TIMEOUT`] has elapsed.
    pub(super) fn permit_client_probe(&self, link: &InterfaceId, now: Moment) -> bool {
        self.links.get(link).is_some_and(|trials| !trials.found.refuses() && now >= trials.result_due_at)
    }

    pub(super) fn is_pending(&self, link: &InterfaceId, nonce: u64) -> bool {
        let trial = self.links.get(link).and_then(|trials| trials.trial.as_ref());
        trial.is_some_and(|trial| trial.nonces.contains(&nonce) || trial.controls.contains(&nonce))
    }

    /// Handles a reply to the current step of the firewall test on the interface `link`.
    pub(super) fn on_answer(&mut self, link: &InterfaceId, nonce: u64, now: Moment) {
        debug_assert!(self.is_pending(link, nonce));
        if let Some(trials) = self.links.get_mut(link) {
            trials.on_answer(nonce, now);
        }
    }

    /// Sends the firewall test packets that are due, and returns the next deadline.
    pub(super) fn tick(&mut self, targets: &ProbeTargets, now: Moment, outbox: &mut Outbox) -> Option<Moment> {
        // Keep a recent result while the interface is briefly down.
        self.links.retain(|link, trials| targets.links.contains_key(link) || trials.has_refused_lately(now));
        let mut next = None;
        for (link, port) in &targets.links {
            let due = self.links.entry(link.clone()).or_default().tick(targets, link, port, now, outbox);
            next = earliest([next, due]);
        }
        next
    }

    /// Returns the hypervisor firewall state, combined across all interfaces, if it has changed since the last call.
    pub(super) fn take_changed_result(&mut self) -> Option<HypervisorFirewall> {
        let found = self.links.values().map(|trials| trials.found).max().unwrap_or_default();
        if found == self.reported {
            return None;
        }
        self.reported = found;
        Some(found)
    }
}

impl LinkTrials {
    fn has_refused_lately(&self, now: Moment) -> bool {
        self.found.refuses() && now.since(self.refused_at) < HOLD_DOWN
    }

    fn on_answer(&mut self, nonce: u64, now: Moment) {
        let Some(trial) = &mut self.trial else { return };
        if trial.controls.contains(&nonce) {
            trial.controls.retain(|control| *control != nonce);
            trial.answered_controls += 1;
            return;
        }
        let next = match trial.step {
            TrialStage::InUdp => {
                self.unreached_since = None;
                Some(TrialStage::InFrame)
            }
            TrialStage::InFrameAlone => return self.finish(Some(TrialStage::InUdp), now),
            TrialStage::InFrame => Some(TrialStage::Syn),
            TrialStage::Syn => Some(if trial.other.is_some() { TrialStage::SpoofedSyn } else { TrialStage::Ack }),
            TrialStage::SpoofedSyn => {
                self.sources_at = now + SLOW_TRIAL_INTERVAL;
                Some(TrialStage::Ack)
            }
            TrialStage::Ack if trial.has_egress => Some(TrialStage::Response),
            TrialStage::Ack | TrialStage::Response => None,
        };
        match next {
            Some(step) => trial.begin_step(step),
            None => self.finish(None, now),
        }
    }

    fn tick(
        &mut self,
        targets: &ProbeTargets,
        link: &InterfaceId,
        port: &OwnPort,
        now: Moment,
        outbox: &mut Outbox,
    ) -> Option<Moment> {
        if self.trial.is_none() {
            if self.next_at > now {
                return Some(self.next_at);
            }
            self.trial = Some(self.start(targets, link, port, now, outbox.next_nonce())?);
        }
        let trial = self.trial.as_mut()?;
        if !trial.nonces.is_empty() && now < trial.deadline() {
            return Some(trial.deadline());
        }
        let step = trial.step;
        let is_refused = if step.needs_controls() {
            trial.answered_controls >= REQUIRED_CONTROLS
        } else {
            trial.nonces.len() >= MAX_ATTEMPTS
        };
        if is_refused && step == TrialStage::InUdp {
            trial.begin_step(TrialStage::InFrameAlone);
        } else if is_refused || step == TrialStage::Syn && trial.service.is_none() {
            self.finish(Some(step), now);
            return Some(self.next_at);
        } else if trial.nonces.len() >= MAX_CONTROLLED_ATTEMPTS {
            self.trial = None;
            self.next_at = now + RETRY_INTERVAL;
            return Some(self.next_at);
        }
        let transport = trial.transport()?;
        trial.nonces.push(outbox.send_probe(&trial.link, &trial.port, &trial.peer, transport));
        if trial.step.needs_controls() && trial.nonces.len() > 1 {
            trial.controls.push(outbox.send_probe(&trial.link, &trial.port, &trial.peer, Transport::Udp));
        }
        trial.sent_at = now;
        Some(trial.deadline())
    }

    fn start(
        &self,
        targets: &ProbeTargets,
        link: &InterfaceId,
        port: &OwnPort,
        now: Moment,
        seed: u64,
    ) -> Option<Trial> {
        // Without a tunnel port, tunnels cannot be enabled, so the test is pointless.
        if targets.tunnel_port == 0 {
            return None;
        }
        let peer = neighbour(targets, link, port, self.skipped)?;
        let service = targets.services.get(self.closed % targets.services.len().max(1)).copied();
        let service = service.filter(|service| service.is_ipv4() || port.link_local.is_some());
        let (own, other): (IpAddr, IpAddr) = if service.is_some_and(|service| service.is_ipv6()) {
            (port.link_local?.into(), SPOOFED_IPV6_SOURCE.into())
        } else {
            (port.ipv4?.into(), SPOOFED_IPV4_SOURCE.into())
        };
        // Stay below the kernel's ephemeral port range.
        let client = SocketAddr::new(own, 1_024 + (seed % 30_000) as u16);
        Some(Trial {
            link: link.clone(),
            port: *port,
            peer: *peer,
            client,
            other: (now >= self.sources_at).then_some(other),
            service,
            has_egress: targets.has_egress,
            step: TrialStage::InUdp,
            nonces: Vec::new(),
            controls: Vec::new(),
            answered_controls: 0,
            sent_at: Moment::default(),
        })
    }

    /// Ends the current firewall test and schedules the next. `silent` is the step that got no reply, if any.
    fn finish(&mut self, silent: Option<TrialStage>, now: Moment) {
        self.trial = None;
        self.next_at = now + self.judge(silent, now);
    }

    /// Records the result of a firewall test, and returns the delay before the next test. `silent` is the step that got
    /// no reply, if any.
    fn judge(&mut self, silent: Option<TrialStage>, now: Moment) -> Duration {
        let refused = match silent {
            Some(TrialStage::InFrameAlone) => {
                self.skipped += 1;
                return RETRY_INTERVAL;
            }
            // A stateful firewall may allow UDP only after both nodes have sent a datagram.
            Some(TrialStage::InUdp) => {
                self.skipped += 1;
                let unreached_since = *self.unreached_since.get_or_insert(now);
                if now.since(unreached_since) >= HOLD_DOWN {
                    self.found = HypervisorFirewall::Tunnels;
                }
                return RETRY_INTERVAL;
            }
            // A closed port reveals nothing about connection tracking.
            Some(TrialStage::Syn) => {
                self.closed += 1;
                if matches!(self.found, HypervisorFirewall::Tunnels | HypervisorFirewall::EtherTypes) {
                    self.on_all_passed(now);
                }
                return if self.closed < MAX_FAST_RETRIES { RETRY_INTERVAL } else { SLOW_TRIAL_INTERVAL };
            }
            Some(TrialStage::InFrame) => HypervisorFirewall::EtherTypes,
            Some(TrialStage::Ack | TrialStage::Response) => HypervisorFirewall::Connections,
            Some(TrialStage::SpoofedSyn) => HypervisorFirewall::Sources,
            None => {
                self.result_due_at = now;
                self.on_all_passed(now);
                return if self.found.refuses() { SLOW_TRIAL_INTERVAL } else { TRIAL_INTERVAL };
            }
        };
        if !self.found.refuses() && self.suspected != refused {
            self.suspected = refused;
            return RETRY_INTERVAL;
        }
        self.found = refused;
        self.refused_at = now;
        SLOW_TRIAL_INTERVAL
    }

    fn on_all_passed(&mut self, now: Moment) {
        self.suspected = HypervisorFirewall::Unknown;
        if !self.has_refused_lately(now) {
            self.found = HypervisorFirewall::Open;
        }
    }
}

impl Trial {
    fn begin_step(&mut self, step: TrialStage) {
        self.step = step;
        self.nonces.clear();
        self.controls.clear();
        self.answered_controls = 0;
    }

    /// Returns when the latest transmission times out.
    fn deadline(&self) -> Moment {
        let is_repeating = self.step.needs_controls() && self.nonces.len() > 1;
        self.sent_at + if is_repeating { CONTROL_INTERVAL } else { REPLY_TIMEOUT }
    }

    /// Returns how this step's packet is sent, or `None` if the step cannot run.
    fn transport(&self) -> Option<Transport> {
        let packet = match self.step {
            TrialStage::InUdp => return Some(Transport::Udp),
            TrialStage::InFrame | TrialStage::InFrameAlone => return Some(Transport::Frame),
            TrialStage::Syn => ClientPacket { client: self.client, service: self.service?, flags: SYN },
            TrialStage::Ack => ClientPacket { client: self.client, service: self.service?, flags: ACK },
            TrialStage::SpoofedSyn => {
                let client = SocketAddr::new(self.other?, self.client.port());
                ClientPacket { client, service: self.service?, flags: SYN }
            }
            TrialStage::Response => {
                // The peer has just answered for this VIP, whereas it may not know a new VIP with egress yet.
                let service = SocketAddr::new(self.service?.ip(), EPHEMERAL_PORT);
                ClientPacket { client: self.client, service, flags: SYN | ACK }
            }
        };
        Some(Transport::ClientPacket(packet))
    }
}

/// Selects the node to which firewall test packets are sent on an interface: the next node in MAC address order, after
/// skipping `skipped` nodes.
///
/// Each node therefore both sends and receives test packets, so its firewall is tested in both directions, and always
/// by the same nodes.
fn neighbour<'t>(
    targets: &'t ProbeTargets,
    link: &InterfaceId,
    port: &OwnPort,
    skipped: usize,
) -> Option<&'t PeerAddress> {
    let addresses = targets.nodes.values().filter_map(|links| links.get(link));
    let mut ring: Vec<_> =
        addresses.filter(|address| address.ip.is_ipv4() && !address.is_routed && port.ipv4.is_some()).collect();
    ring.sort_unstable_by_key(|address| mac_number(address.mac).wrapping_sub(mac_number(port.mac)));
    ring.get(skipped % ring.len().max(1)).copied()
}

#[cfg(test)]
mod tests;
