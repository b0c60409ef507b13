//! The failure detector's top-level state machine. Its inputs are probe targets, received frames and the time; its
//! outputs are frames to send and events for the agent. It has no clock and no sockets.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use announcer_core::state::{DatapathHealth, Liveness, Mac, Moment, NodeName, Path, PathResult, StateEvent};
use announcer_ebpf::{
    abi::TICK_SHIFT,
    packet::liveness::{ALIVE, LivenessMessage, YIELD_REQUEST, YIELDED},
};
use strum::IntoEnumIterator;

use super::{
    firewall_trial::FirewallTrials,
    frames::{self, Frame, FrameKind},
    gateway_check::GatewayCheck,
    interface::Interface,
    kernel_probe,
    loss::OwnLoss,
    outbox::{Outbox, Outgoing},
    path_check::PathCheck,
    peer::{Interfaces, ProbedPeer},
    stream::ProbePhase,
    targets::{InterfaceId, OwnPort, ProbeTargets},
    timing::{
        DEBOUNCE, FORGET_AFTER, FULL_MESH_NODES, KERNEL_LISTEN, PATH_CHECK_INTERVAL, STALL_THRESHOLD, Timing, earliest,
    },
    translation_probe::TranslationProbe,
    watch_ring,
    yield_requests::YieldRequests,
};

/// A node's failure detector, which probes the other nodes' datapaths and decides whether each is alive.
#[derive(Debug)]
pub struct FailureDetector {
    timing: Timing,
    targets: ProbeTargets,
    /// The detector's clock. It excludes any time during which the detector's thread was stalled.
    now: Moment,
    /// Total time for which the detector's thread has been stalled.
    stalled: Duration,
    /// The next deadline, on the detector's clock.
    next: Option<Moment>,
    interfaces: Interfaces,
    peers: BTreeMap<NodeName, ProbedPeer>,
    /// Node names, keyed by local interface and peer MAC address.
    nodes_by_mac: BTreeMap<InterfaceId, BTreeMap<Mac, NodeName>>,
    /// The names of peers that are reached through a router, keyed by their encoded IP address
    /// ([`PeerAddress::term`](super::targets::PeerAddress::term)).
    routed_nodes: BTreeMap<u64, NodeName>,
    path_checks: BTreeMap<NodeName, PathCheck>,
    /// The path results last reported to the agent.
    reported_paths: BTreeMap<Path, PathResult>,
    yield_requests: YieldRequests,
    firewall_trials: FirewallTrials,
    translation_probe: TranslationProbe,
    own_loss: OwnLoss,
    gateway_check: GatewayCheck,
    outbox: Outbox,
    /// The peer health last reported to the agent.
    reported: BTreeMap<String, DatapathHealth>,
    /// Time of the oldest peer health change that has not been reported to the agent yet.
    changed: Option<Moment>,
    events: Vec<StateEvent>,
    probe_hints: BTreeSet<NodeName>,
}

impl FailureDetector {
    /// Creates a detector without targets. `nonce` is a random initial probe nonce.
    pub fn new(nonce: u64, timing: Timing) -> Self {
        Self {
            timing,
            targets: ProbeTargets::default(),
            now: Moment::default(),
            stalled: Duration::ZERO,
            next: None,
            interfaces: Interfaces::new(),
            peers: BTreeMap::new(),
            nodes_by_mac: BTreeMap::new(),
            routed_nodes: BTreeMap::new(),
            path_checks: BTreeMap::new(),
            reported_paths: BTreeMap::new(),
            yield_requests: YieldRequests::default(),
            firewall_trials: FirewallTrials::default(),
            translation_probe: TranslationProbe::default(),
            own_loss: OwnLoss::default(),
            gateway_check: GatewayCheck::default(),
            outbox: Outbox::new(nonce),
            reported: BTreeMap::new(),
            changed: None,
            events: Vec::new(),
            probe_hints: BTreeSet::new(),
        }
    }

    /// Advances the detector's clock. Afterwards, pass all received frames to [`Self::receive`] before calling
    /// [`Self::tick`].
    ///
    /// If `now` is much later than [`Self::wakes_at`], the thread was stalled and could not receive replies, so the
    /// delay is excluded from all timeouts.
    pub fn advance(&mut self, now: Moment) {
        let adjusted = now - self.stalled;
        let delay = self.next.map_or(Duration::ZERO, |next| adjusted.since(next));
        let delay = if delay > STALL_THRESHOLD { delay } else { Duration::ZERO };
        self.stalled += delay;
        self.now = self.now.max(adjusted - delay);
    }

    /// Replaces the set of peers and interfaces to probe. A peer keeps its liveness state if its address changes, and a
    /// dead peer stays dead if it is briefly removed and added again.
    pub fn set_targets(&mut self, targets: ProbeTargets) {
        let Some(key) = targets.keys.into_iter().find(|key| *key != [0; 2]) else { return self.stop_probing() };
        self.outbox.key = key;
        self.outbox.tunnel_port = targets.tunnel_port;
        self.outbox.uses_tunnels = targets.uses_tunnels;
        self.set_interfaces(&targets);
        self.set_peers(&targets);
        self.path_checks.retain(|node, _| targets.paths.contains_key(node));
        for (node, paths) in &targets.paths {
            let check = self.path_checks.entry(node.clone()).or_default();
            check.is_peer_running = targets.running.contains(node);
            check.set_paths(paths, self.now);
        }
        self.yield_requests.set(&targets.failovers, self.now);
        if targets.stalled_handshake != self.targets.stalled_handshake {
            self.translation_probe = TranslationProbe::default();
            if targets.stalled_handshake.is_some() {
                self.firewall_trials.retest(self.now);
            }
        }
        self.changed.get_or_insert(self.now);
        self.targets = targets;
    }

    /// Forgets all peers. What the agent was last sent is kept, so that the next tick reports the difference.
    fn stop_probing(&mut self) {
        *self = Self {
            now: self.now,
            stalled: self.stalled,
            changed: Some(self.now),
            reported: std::mem::take(&mut self.reported),
            reported_paths: std::mem::take(&mut self.reported_paths),
            own_loss: self.own_loss,
            gateway_check: std::mem::take(&mut self.gateway_check),
            ..Self::new(self.outbox.next_nonce(), self.timing)
        };
    }

    fn set_interfaces(&mut self, targets: &ProbeTargets) {
        self.interfaces.retain(|link, old| targets.links.get(link).is_some_and(|new| new.is_same_device(&old.port)));
        // An interface may have been replaced by another of the same name. Probes on the old one will not be answered.
        for peer in self.peers.values_mut() {
            peer.streams.retain(|link, _| self.interfaces.contains_key(link));
            peer.skip_until = Moment::default();
        }
        for (link, port) in &targets.links {
            let interface =
                self.interfaces.entry(link.clone()).or_insert_with(|| Interface::new(link.clone(), *port, self.timing));
            interface.port = *port;
            interface.set_gateways(targets.gateways.get(link));
        }
    }

    fn set_peers(&mut self, targets: &ProbeTargets) {
        self.nodes_by_mac.clear();
        self.routed_nodes.clear();
        let have_states_changed = targets.states != self.targets.states;
        let closely_watched = watch_ring::closely_watched(targets);
        for (node, addresses) in &targets.nodes {
            let peer = self.peers.entry(node.clone()).or_insert_with(|| ProbedPeer::new(self.timing));
            if have_states_changed {
                peer.states_due_at = self.now;
            }
            peer.closely_watched = closely_watched.contains(node);
            peer.untargeted_since = None;
            peer.streams.retain(|link, stream| addresses.get(link) == Some(&stream.address));
            for (link, address) in addresses {
                if !self.interfaces.contains_key(link) {
                    continue;
                }
                debug_assert_eq!(link.is_routed, address.is_routed);
                peer.add_stream(link, *address);
                if address.is_routed {
                    self.routed_nodes.insert(address.term(), node.clone());
                } else {
                    self.nodes_by_mac.entry(link.clone()).or_default().insert(address.mac, node.clone());
                }
            }
        }
        self.peers.retain(|node, peer| {
            if targets.nodes.contains_key(node) {
                return true;
            }
            peer.streams.clear();
            let untargeted_since = *peer.untargeted_since.get_or_insert(self.now);
            self.now.since(untargeted_since) < FORGET_AFTER
        });
    }

    /// Probes `node` immediately, because a peer has reported that `node` stopped or resumed answering probes.
    pub fn probe_now(&mut self, node: &str) {
        let Some(peer) = self.peers.get_mut(node) else { return };
        peer.skip_until = Moment::default();
        peer.streams.values_mut().for_each(|stream| stream.is_urgent = true);
    }

    /// Handles a frame received on an interface. Returns whether it is a valid reply to one of this node's probes.
    pub fn receive(&mut self, link: &InterfaceId, bytes: &[u8]) -> bool {
        let Some(frame) = frames::read(bytes) else { return self.on_kernel_answer(link, bytes) };
        if !frame.is_signed(&self.targets.keys) {
            return false;
        }
        let LivenessMessage { kind, nonce, vip, .. } = frame.message;
        let sender = self.sender_of(link, &frame).cloned();
        // Only the reply to a yield request names a VIP.
        if let Some(node) = &sender
            && !vip.is_unspecified()
            && self.yield_requests.is_response(vip.ip(), node, nonce)
        {
            self.on_yield_answer(node, &frame.message);
            return true;
        }
        if kind != ALIVE {
            return false;
        }
        // The other replies all look alike. The outbox never repeats a nonce, so at most one part is waiting for it.
        if let Some(node) = &sender
            && vip.is_unspecified()
        {
            if self.firewall_trials.is_pending(link, nonce) {
                self.firewall_trials.on_answer(link, nonce, self.now);
                return true;
            }
            if self.peers.get(node).is_some_and(|peer| peer.is_pending(link, nonce)) {
                self.on_probe_answer(link, node, &frame.message);
                return true;
            }
        }
        if self.translation_probe.is_pending(nonce) {
            self.translation_probe.on_answer(nonce);
            if frame.was_translated {
                self.events.push(StateEvent::SourceTranslated);
            }
            return true;
        }
        let Some(check) = self.path_checks.values_mut().find(|check| check.is_pending(nonce)) else { return false };
        let has_changed = check.on_answer(nonce, frame.was_bridged);
        if has_changed {
            self.changed.get_or_insert(self.now);
        }
        true
    }

    /// Returns the peer that sent `frame`, or `None` if it is unknown or the frame is not addressed to the interface.
    fn sender_of(&self, link: &InterfaceId, frame: &Frame) -> Option<&NodeName> {
        if self.interfaces.get(link)?.port.mac != frame.to {
            return None;
        }
        // A routed reply has the router's source MAC, so the message names the peer instead.
        if frame.message.is_routed() {
            return self.routed_nodes.get(&frame.message.term);
        }
        self.nodes_by_mac.get(link)?.get(&frame.from)
    }

    /// Handles the reply to a liveness probe. It shows that both the peer and the local interface work.
    fn on_probe_answer(&mut self, link: &InterfaceId, node: &NodeName, message: &LivenessMessage) {
        let Some(interface) = self.interfaces.get_mut(link) else { return };
        let Some(peer) = self.peers.get_mut(node) else { return };
        let agent_silence = Duration::from_nanos(u64::from(message.silence) << TICK_SHIFT);
        let before = peer.health;
        let Some(sent_at) = peer.on_answer(link, message.nonce, agent_silence, self.now, self.stalled) else { return };
        interface.on_answer(sent_at);
        if peer.health != before {
            self.changed.get_or_insert(self.now);
        }
        if before.liveness == Liveness::Alive || !peer.is_alive() {
            return;
        }
        self.yield_requests.on_peer_back(node, self.now);
        // In a large cluster, most nodes probe this peer only every few seconds, and would notice its return late.
        if before.liveness == Liveness::Dead && peer.closely_watched && !watch_ring::is_full_mesh(&self.targets) {
            self.probe_hints.insert(node.clone());
        }
    }

    /// Handles the previous leader's reply to a request to stop announcing a VIP (a yield request).
    fn on_yield_answer(&mut self, node: &NodeName, message: &LivenessMessage) {
        let vip = message.vip.ip();
        match message.kind {
            YIELDED => self.yield_requests.on_yielded(vip),
            ALIVE => {
                let is_new_claim = self.yield_requests.on_refused(vip, message.term);
                if is_new_claim {
                    self.events.push(StateEvent::LeaderClaimed { vip, node: node.to_string(), term: message.term });
                }
            }
            _ => {}
        }
    }

    /// Handles an ARP reply or Neighbor Advertisement. Returns whether it comes from a probed gateway or peer.
    fn on_kernel_answer(&mut self, link: &InterfaceId, frame: &[u8]) -> bool {
        let Some(interface) = self.interfaces.get_mut(link) else { return false };
        let Some((address, from)) = kernel_probe::parse_answer(frame, interface.port.mac) else { return false };
        let is_gateway = interface.on_kernel_answer(address, from);
        let node = self.nodes_by_mac.get(link).and_then(|nodes_by_mac| nodes_by_mac.get(&from));
        let peer = node.and_then(|node| self.peers.get_mut(node));
        let stream = peer.and_then(|peer| peer.streams.get_mut(link));
        let Some(stream) = stream.filter(|stream| stream.address.ip == address) else { return is_gateway };
        let Some(sent_at) = stream.on_kernel_answer() else { return is_gateway };
        interface.on_answer(sent_at);
        true
    }

    /// Updates the health of all peers and sends the probes that are due.
    pub fn tick(&mut self) {
        self.update_own_loss();
        self.check_gateways();
        self.check_paths();
        let has_new_failure = self.update_peers();
        if self.changed.is_some_and(|changed| has_new_failure || self.now.since(changed) >= DEBOUNCE) {
            self.changed = None;
            self.report_health();
        }
        let peers_due = self.send_to_peers();
        self.yield_requests.tick(self.now, |vip, failover| {
            let message =
                LivenessMessage { kind: YIELD_REQUEST, silence: 0, nonce: 0, vip: vip.into(), term: failover.term };
            self.peers.get(&failover.from)?.send_yield_request(message, &self.interfaces, self.now, &mut self.outbox)
        });
        let trials_due = self.firewall_trials.tick(&self.targets, self.now, &mut self.outbox);
        self.translation_probe.tick(&self.targets, &self.peers, &self.firewall_trials, self.now, &mut self.outbox);
        self.events.extend(self.firewall_trials.take_changed_result().map(StateEvent::HypervisorFirewall));
        self.next = earliest([
            self.changed.map(|changed| changed + DEBOUNCE),
            peers_due,
            self.yield_requests.wakes_at(),
            self.gateway_check.due,
            self.path_checks.values().map(PathCheck::due).min(),
            trials_due,
        ]);
    }

    /// Updates each peer's health, and finds the interfaces that need a witness. Returns whether a peer is dead and its
    /// health has just changed.
    fn update_peers(&mut self) -> bool {
        for interface in self.interfaces.values_mut() {
            interface.needs_witness = self.own_loss.is_in_doubt;
        }
        let is_full_mesh = watch_ring::is_full_mesh(&self.targets);
        let mut has_new_failure = false;
        for (node, peer) in &mut self.peers {
            if peer.skip_until > self.now {
                continue;
            }
            let before = peer.health;
            peer.update(&self.interfaces, self.own_loss.is_in_doubt, self.now, self.stalled);
            if peer.health != before {
                self.changed.get_or_insert(self.now);
                has_new_failure |= peer.is_dead();
            }
            if peer.phase != ProbePhase::Overdue {
                continue;
            }
            for link in peer.streams.keys() {
                if let Some(interface) = self.interfaces.get_mut(link) {
                    interface.needs_witness = true;
                }
            }
            if !is_full_mesh && peer.needs_probe_hint(self.now) {
                peer.is_reported = true;
                self.probe_hints.insert(node.clone());
            }
        }
        has_new_failure
    }

    /// Sends the probes and node states that are due. Returns when the next ones are due.
    fn send_to_peers(&mut self) -> Option<Moment> {
        let mut next = None;
        for peer in self.peers.values_mut() {
            if peer.skip_until > self.now {
                next = earliest([next, Some(peer.skip_until)]);
                continue;
            }
            let probes_due = peer.send_probes(&mut self.interfaces, self.now, &mut self.outbox);
            let states_due = peer.send_states(&self.targets.states, &self.interfaces, self.now, &mut self.outbox);
            next = earliest([next, probes_due, states_due]);
        }
        next
    }

    fn check_paths(&mut self) {
        let interval = PATH_CHECK_INTERVAL * self.path_checks.len().div_ceil(FULL_MESH_NODES) as u32;
        let ProbeTargets { links, uses_tunnels, tunnel_protocols, .. } = &self.targets;
        for check in self.path_checks.values_mut() {
            let has_changed = check.tick(self.now, interval, *uses_tunnels, tunnel_protocols, |path, transport| {
                let link = InterfaceId::direct(&path.link);
                Some(self.outbox.send_probe(&link, links.get(&link)?, &(&path.reach).into(), transport))
            });
            if has_changed {
                self.changed.get_or_insert(self.now);
            }
        }
    }

    fn check_gateways(&mut self) {
        let before = self.gateway_check.results.clone();
        self.gateway_check.tick(self.targets.checks_gateways, &mut self.interfaces, self.now, &mut self.outbox);
        if self.gateway_check.results != before {
            self.events.push(StateEvent::Gateways(self.gateway_check.results.clone()));
        }
    }

    fn update_own_loss(&mut self) {
        let now = self.now;
        let was_lossy = self.own_loss.is_lossy;
        let max_age = self.timing.max_silence_with_loss();
        if self.targets.nodes.is_empty() {
            self.own_loss = OwnLoss::default();
        }
        self.own_loss.update(
            self.peers.values().filter_map(|peer| peer.loss_score(now)),
            self.interfaces.values().filter_map(|interface| interface.gateway_loss.recent(max_age, now)),
        );
        if self.own_loss.needs_gateway {
            for interface in self.interfaces.values_mut() {
                interface.measure_loss(now, &mut self.outbox);
            }
        }
        if self.own_loss.is_lossy != was_lossy {
            self.events.push(StateEvent::PacketLoss(self.own_loss.is_lossy));
        }
    }

    /// Returns the next deadline for [`Self::tick`]. Frames or new targets may require an earlier call.
    pub fn wakes_at(&self) -> Option<Moment> {
        self.next.map(|next| next + self.stalled)
    }

    /// Removes and returns the frames that are queued for sending.
    pub fn take_outgoing(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.outbox.frames)
    }

    /// Reports the health of all peers and paths to the agent, if it has changed.
    fn report_health(&mut self) {
        let results = self.path_checks.values().flat_map(PathCheck::results);
        let paths: BTreeMap<_, _> = results.filter(|(_, result)| *result != PathResult::default()).collect();
        if paths != self.reported_paths {
            self.reported_paths.clone_from(&paths);
            self.events.push(StateEvent::Paths(paths));
        }
        let peers = self.peers.iter().filter(|(node, _)| self.targets.nodes.contains_key(*node));
        let health: BTreeMap<String, DatapathHealth> =
            peers.map(|(node, peer)| (node.to_string(), peer.health)).collect();
        if health != self.reported {
            self.reported.clone_from(&health);
            self.events.push(StateEvent::Datapaths(health));
        }
    }

    /// Removes and returns the events that are queued for the agent.
    pub fn take_events(&mut self) -> Vec<StateEvent> {
        std::mem::take(&mut self.events)
    }

    /// Removes and returns the nodes that have just stopped or resumed answering probes. The caller reports these nodes
    /// to the peers, so that the peers probe them immediately.
    pub fn take_probe_hints(&mut self) -> BTreeSet<NodeName> {
        std::mem::take(&mut self.probe_hints)
    }

    /// Returns the sockets that this detector needs, by interface and frame kind.
    pub fn wanted_sockets(&self) -> BTreeMap<(InterfaceId, FrameKind), OwnPort> {
        let mut sockets = BTreeMap::new();
        for (link, interface) in &self.interfaces {
            for kind in FrameKind::iter().filter(|kind| self.needs_socket(interface, *kind)) {
                sockets.insert((link.clone(), kind), interface.port);
            }
        }
        sockets
    }

    fn needs_socket(&self, interface: &Interface, kind: FrameKind) -> bool {
        let link = &interface.id;
        let mut paths = self.targets.paths.values().flat_map(BTreeMap::keys).filter(|path| path.link == link.name);
        match kind {
            FrameKind::Datapath => !link.is_routed,
            FrameKind::DatapathByUdp => {
                link.is_routed
                    || self.targets.uses_tunnels
                    || self.firewall_trials.run_on(link)
                    || self.translation_probe.is_waiting()
                    || paths.any(|path| path.is_tunnel(self.targets.uses_tunnels))
            }
            FrameKind::DatapathByUdpV6 => paths.any(|path| path.reach.remote && path.reach.address.is_ipv6()),
            FrameKind::Arp => interface.arp_sent_at.is_some_and(|at| self.now.since(at) < KERNEL_LISTEN),
            FrameKind::Ndp => interface.ndp_sent_at.is_some_and(|at| self.now.since(at) < KERNEL_LISTEN),
        }
    }
}
