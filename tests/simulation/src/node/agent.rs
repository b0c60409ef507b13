//! A simulated agent. It runs the production driver, and alongside it the tasks that have their own thread or socket in
//! the daemon: the peer protocol, the failure detector and the gratuitous ARP schedule.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::state::{Family, Link, Moment, Peering, StateEvent, event::LinkTable, snapshot::Snapshot};
use announcer_node::{
    announcements,
    driver::{Action, DatapathEvent, Driver, Input, Settings},
    map_sync::MapSync,
    peers::{
        key::Keys,
        probe::{FailureDetector, InterfaceId, Timing},
        protocol::{Now, PeerProtocol},
    },
};
use announcer_schedule::{NodeId, Schedule, node_name};
use ipnet::IpNet;
use rand::RngExt;

use super::{
    Node, RunDirectory, api_client::ApiClient, nat_network, platform::SimulatedPlatform, speaker::Speaker, ticks,
};
use crate::{
    generate::Random,
    lan::{self, ROUTER},
};

const LINK: &str = "eth0";
pub(crate) const PEER_PORT: u16 = 7_946;
const PEER_KEY: &str = "simulated-peer-key-0123456789abcdef0123456789";
pub(crate) const DATAPATH_TIMEOUT: Duration = Duration::from_secs(600);
const FLOW_CAPACITY: u32 = 65_536;
/// Delay before an agent that cannot reach the API server loads its saved snapshot of the cluster state.
const SNAPSHOT_DELAY: Duration = Duration::from_secs(3);

/// How long before a wakeup the driver's invariant is checked. The timer that causes the wakeup is not due yet.
const VERIFY_MARGIN: Duration = Duration::from_millis(20);
/// Maximum number of nodes at which the invariant is checked. Larger clusters serve only for measurements.
const MAX_VERIFIED_NODES: usize = announcer_schedule::MAX_NODES;

/// A frame or datagram that a simulated agent sends to the LAN.
#[derive(Debug)]
pub(crate) enum Output {
    Frame(Vec<u8>),
    Datagram(SocketAddr, Vec<u8>),
    GratuitousArp(IpAddr),
}

#[derive(Debug)]
pub(crate) struct Agent {
    id: NodeId,
    /// The node's uptime when the agent started.
    started: Duration,
    /// The node's uptime at the time of the current call into the agent. The agent uses this value as its clock.
    uptime: Duration,
    pub(crate) driver: Driver<SimulatedPlatform>,
    pub(crate) api: ApiClient,
    /// Whether the agent has received SIGTERM.
    pub(crate) is_terminating: bool,
    peers: Option<PeerProtocol>,
    detector: FailureDetector,
    announcements: announcements::Schedule,
    snapshot: Option<Snapshot>,
    /// Cluster state events that the agent has not handled yet. This field models a channel or socket buffer, as do
    /// `frames`, `datagrams` and `inputs`.
    pub(crate) events: Vec<StateEvent>,
    pub(crate) frames: Vec<Vec<u8>>,
    pub(crate) datagrams: Vec<(SocketAddr, Vec<u8>)>,
    inputs: Vec<Input>,
    driver_due: Moment,
    /// The first difference that [`Self::verify_plan`] has found.
    pub(crate) outdated_plan: Option<String>,
    peers_due: Option<Moment>,
    /// The node uptime at which the agent's next timer expires.
    due: Duration,
}

impl Agent {
    /// Starts a simulated agent on `node`. The agent reuses the BPF maps and the run directory that the previous agent
    /// left.
    pub(crate) fn start(id: NodeId, node: &Node, has_key: bool, random: &mut Random, uptime: Duration) -> Self {
        let name = node_name(id);
        let mut map_sync = MapSync::open(node.maps.clone(), node.run_directory.journal.clone())
            .expect("reading the maps in memory never fails");
        // As `Datapath::open` does for a pinned program. This has no effect on the empty maps after a boot.
        map_sync.adopt_link(LINK, lan::LINK_INDEX);
        let keys = Keys::parse(PEER_KEY).ok().filter(|_| has_key);
        let probe_keys = keys.as_ref().map(Keys::probe_keys).unwrap_or_default();
        let mut peers = keys.map(|keys| PeerProtocol::new(&name.as_str().into(), PEER_PORT, keys, random.random()));
        let now = Now { at: Moment::default(), ticks: ticks(uptime) };
        peers.iter_mut().for_each(|peers| peers.set_addresses(node.run_directory.peer_addresses.clone(), now));
        let peering = Peering { error: (!has_key).then(|| "no peer key".to_owned()), ..Peering::default() };
        let previous_run = node.run_directory.snapshot.as_ref().map(Snapshot::previous_run);
        let platform = SimulatedPlatform { uptime, probe_keys, is_loading: true, ..SimulatedPlatform::default() };
        let settings = Settings {
            max_flows: FLOW_CAPACITY,
            node_name: name,
            datapath_timeout: DATAPATH_TIMEOUT,
            detection_time: Timing::DEFAULT_DETECTION_TIME,
            ..Default::default()
        };
        Self {
            id,
            started: uptime,
            uptime,
            driver: Driver::new(settings, map_sync, platform),
            api: ApiClient::default(),
            is_terminating: false,
            peers,
            detector: FailureDetector::new(random.random(), Timing::default()),
            announcements: announcements::Schedule::default(),
            snapshot: node.run_directory.snapshot.clone(),
            events: previous_run.into_iter().chain([StateEvent::Peers(peering)]).collect(),
            frames: Vec::new(),
            datagrams: Vec::new(),
            inputs: Vec::new(),
            driver_due: now.at,
            outdated_plan: None,
            peers_due: Some(now.at),
            due: uptime,
        }
    }

    /// Sends SIGTERM to the agent. It keeps running until it has finished any drain.
    pub(crate) fn terminate(&mut self) {
        self.is_terminating = true;
        self.inputs.push(Input::Shutdown { is_uninstalled: false });
    }

    pub(crate) fn has_exited(&self) -> bool {
        self.driver.exit().is_some() && self.driver.platform().actions.is_empty()
    }

    /// Ends the loading of the BPF programs, with which each agent starts.
    pub(crate) fn finish_loading(&mut self) {
        if std::mem::take(&mut self.driver.platform_mut().is_loading) {
            self.inputs.push(Input::ProgramsLoaded);
        }
    }

    pub(crate) fn speaker(&self) -> &Speaker {
        &self.driver.platform().speaker
    }

    pub(crate) fn push(&mut self, event: DatapathEvent) {
        self.driver.platform_mut().datapath_events.push_back(event);
        self.inputs.push(Input::DatapathEvents);
    }

    /// Notifies the agent that the node's interface has gained or lost carrier.
    pub(crate) fn set_carrier(&mut self, up: bool, schedule: &Schedule) {
        let mut link = Link {
            name: LINK.to_owned(),
            index: lan::LINK_INDEX,
            mac: lan::mac(self.id),
            mtu: 1_500,
            up,
            addresses: vec![IpNet::new_assert(lan::address(self.id), lan::PREFIX_LENGTH)],
            gateways: vec![(Family::V4, lan::address(ROUTER))],
            attached: None,
        };
        if lan::has_ipv6(schedule) {
            link.addresses.push(IpNet::new_assert(lan::ipv6_address(self.id), 64));
            link.gateways.push((Family::V6, lan::ipv6_address(ROUTER)));
        }
        let addresses = link.addresses.iter().map(IpNet::addr);
        let gateways = link.gateways.iter().map(|(_, gateway)| *gateway);
        let mut table = LinkTable {
            addresses: addresses.clone().collect(),
            link_addresses: [(LINK.to_owned(), addresses.collect())].into(),
            gateways: gateways.clone().collect(),
            next_hops: [(LINK.to_owned(), gateways.map(|gateway| (gateway, lan::mac(ROUTER))).collect())].into(),
            links: [(LINK.to_owned(), link)].into(),
            ..LinkTable::default()
        };
        if schedule.nat_networks {
            nat_network::connect(&mut table, self.id);
        }
        self.events.push(StateEvent::Links(table));
    }

    /// Converts the node's `uptime` to the agent's clock, which counts from the start of the agent.
    pub(crate) fn moment(&self, uptime: Duration) -> Moment {
        Moment(uptime - self.started)
    }

    fn now(&self) -> Moment {
        self.moment(self.uptime)
    }

    /// Returns the node's uptime at which [`Self::run`] must be called next.
    pub(crate) fn due(&self) -> Duration {
        if !self.frames.is_empty() || !self.datagrams.is_empty() {
            Duration::ZERO
        } else if self.has_driver_input() || !self.driver.platform().actions.is_empty() {
            self.due.min(self.started + self.busy_until().0)
        } else {
            self.due
        }
    }

    /// Returns when the event loop's latest iteration ends.
    fn busy_until(&self) -> Moment {
        self.driver.platform().now
    }

    /// Runs each of the agent's tasks that has input or a due timer.
    pub(crate) fn run(&mut self, files: &mut RunDirectory, uptime: Duration, output: &mut Vec<Output>) {
        self.uptime = uptime;
        let now = self.now();
        self.detector.advance(now);
        let has_frames = !self.frames.is_empty();
        self.frames.drain(..).for_each(|frame| _ = self.detector.receive(&InterfaceId::direct(LINK), &frame));
        if has_frames || self.detector.wakes_at().is_some_and(|at| at <= now) {
            self.run_detector(output);
        }
        if !self.datagrams.is_empty() || self.peers_due.is_some_and(|at| at <= now) {
            self.run_peer_protocol(output);
        }
        self.perform_actions(files, output);
        if self.busy_until() <= now && (self.has_driver_input() || self.driver_due <= now) {
            self.run_driver();
            self.perform_actions(files, output);
        }
        if self.has_exited() {
            self.update_peers(PeerProtocol::leave);
            let datagrams = self.peers.iter_mut().flat_map(PeerProtocol::take_outgoing);
            return output.extend(datagrams.map(|(to, bytes)| Output::Datagram(to, bytes)));
        }
        if self.announcements.next().is_some_and(|at| at <= now.0) {
            output.extend(
                self.announcements.due(now.0).into_iter().map(|due| Output::GratuitousArp(due.vip_on_link.vip)),
            );
        }
        let timers = [self.detector.wakes_at(), self.peers_due, self.announcements.next().map(Moment)];
        self.due =
            self.started + timers.into_iter().flatten().fold(self.driver_due.max(self.busy_until()), Moment::min).0;
    }

    fn run_detector(&mut self, output: &mut Vec<Output>) {
        self.detector.tick();
        for outgoing in self.detector.take_outgoing() {
            if outgoing.link == InterfaceId::direct(LINK) {
                output.push(Output::Frame(outgoing.frame));
            } else if let Some(reply) = nat_network::reply_to(&outgoing.frame) {
                self.detector.receive(&outgoing.link, &reply);
            }
        }
        self.events.extend(self.detector.take_events());
        for suspect in self.detector.take_probe_hints() {
            self.peers.iter_mut().for_each(|peers| peers.send_probe_hint(&suspect));
            self.peers_due = Some(self.now());
        }
    }

    fn run_peer_protocol(&mut self, output: &mut Vec<Output>) {
        let now = Now { at: self.now(), ticks: ticks(self.uptime) };
        self.peers_due = None;
        let Some(peers) = &mut self.peers else { return self.datagrams.clear() };
        self.datagrams.drain(..).for_each(|(from, bytes)| _ = peers.receive(from, &bytes, now));
        peers.tick(now);
        output.extend(peers.take_outgoing().into_iter().map(|(to, bytes)| Output::Datagram(to, bytes)));
        if let Some(snapshot) = peers.take_due_snapshot(now.at) {
            self.inputs.push(Input::PeerTables(snapshot.tables));
            self.events.push(StateEvent::Peers(Peering { error: None, peers: snapshot.peers }));
        }
        self.peers_due = peers.wakes_at();
        let suspects = peers.take_probe_hints();
        if !suspects.is_empty() {
            suspects.iter().for_each(|node| self.detector.probe_now(node));
            self.run_detector(output);
        }
    }

    fn has_driver_input(&self) -> bool {
        !self.events.is_empty() || !self.inputs.is_empty()
    }

    /// Checks that planning all VIPs again would have changed nothing while the driver was asleep.
    ///
    /// Only time passes between two iterations of the event loop, so the end of that interval stands for all of its
    /// steps.
    fn verify_plan(&mut self) {
        let at = (self.now().min(self.driver_due) - VERIFY_MARGIN).max(self.busy_until());
        // While an agent is stalled, its datapath accepts node states from the peers.
        let was_stalled = self.now().since(self.driver_due) > VERIFY_MARGIN;
        if self.driver.state().membership.heartbeats().len() > MAX_VERIFIED_NODES
            || self.driver_due <= at
            || was_stalled
        {
            return;
        }
        self.driver.platform_mut().uptime = self.started + at.0;
        self.outdated_plan = self.outdated_plan.take().or(self.driver.verify(at).err());
    }

    /// Runs one iteration of the event loop.
    fn run_driver(&mut self) {
        self.verify_plan();
        let now = self.now();
        let platform = self.driver.platform_mut();
        (platform.now, platform.uptime) = (now, self.uptime);
        platform.is_writing_allocation = self.api.is_writing_allocation();
        if now.0 >= SNAPSHOT_DELAY
            && let Some(snapshot) = self.snapshot.take()
        {
            self.events.push(StateEvent::Restored(Box::new(snapshot)));
        }
        for input in self.events.drain(..).map(Input::State).chain(self.inputs.drain(..)) {
            self.driver.handle(input, now);
        }
        self.driver.poll(now);
        self.driver_due = self.driver.next_wakeup();
    }

    /// Passes the actions that the driver has requested by now to the other tasks.
    fn perform_actions(&mut self, files: &mut RunDirectory, output: &mut Vec<Output>) {
        while self.driver.platform().actions.front().is_some_and(|(at, _)| *at <= self.now())
            && let Some((_, action)) = self.driver.platform_mut().actions.pop_front()
        {
            self.perform(action, files, output);
        }
    }

    fn perform(&mut self, action: Action, files: &mut RunDirectory, output: &mut Vec<Output>) {
        let at = self.now();
        let now = Now { at, ticks: ticks(self.uptime) };
        match action {
            Action::SaveSnapshot | Action::SaveFinalSnapshot => {
                files.snapshot = Snapshot::of(self.driver.state()).or(files.snapshot.take())
            }
            Action::PublishTables(tables) => self.update_peers(|peers| peers.set_tables(tables, now)),
            Action::PublishToPeers(message) => {
                self.update_peers(|peers| peers.set_node_update(serde_json::to_vec(&message).unwrap_or_default()))
            }
            Action::SetPeerAddresses(addresses) => {
                if addresses == files.peer_addresses {
                    return;
                }
                files.peer_addresses.clone_from(&addresses);
                self.update_peers(|peers| peers.set_addresses(addresses, now));
            }
            Action::SetProbeTargets(targets) => {
                self.detector.set_targets(*targets);
                self.run_detector(output);
            }
            Action::Announce { announced, .. } => self.announcements.set(announced, at.0),
            Action::Reannounce(vips) => self.announcements.restart(&vips, at.0),
            Action::Defend(vips) => self.announcements.announce_once(&vips, at.0),
            Action::RepeatAnnouncements(vips) => self.announcements.set_repeated(vips, at.0),
            Action::WriteHolders(writes) => self.api.set_holder_writes(writes),
            Action::ForgetHolderWrites => self.api.forget_holder_writes(),
            Action::WriteHeartbeatLease { report, times_lost } => self.api.set_report(*report, times_lost),
            Action::Allocate(run) => {
                self.driver.handle(Input::Allocated { result: run.compute(), started: at, took: Duration::ZERO }, at)
            }
            Action::WriteAllocation { plan, .. } => self.api.set_allocation(Some(*plan)),
            Action::RestartWatches => self.api.restart_watches(),
            Action::RestartWatch(kind) => self.api.restart_watch(kind),
            Action::StopAllocating => self.api.set_allocation(None),
            Action::WithdrawRoutes(_) | Action::AdvertiseRoutes(_) => unreachable!("the platform models the speaker"),
            // The model has no other host on a VIP, renamed node, Router Advertisement or netfilter, and nothing reads
            // Events, metrics or health checks.
            Action::ReportNodeState { .. }
            | Action::ReportLeadership(_)
            | Action::RecordDuration(..)
            | Action::ProbeAddresses(_)
            | Action::RecordConflicts(_)
            | Action::PublishEvent(_)
            | Action::DeleteHeartbeatLease(_)
            | Action::SolicitRouters { .. }
            | Action::ServeHealthChecks { .. }
            | Action::SetNatRules(_) => {}
        }
    }

    fn update_peers(&mut self, update: impl FnOnce(&mut PeerProtocol)) {
        if let Some(peers) = &mut self.peers {
            update(peers);
            self.peers_due = Some(self.now());
        }
    }
}
