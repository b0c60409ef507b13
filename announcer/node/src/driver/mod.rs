//! One node's agent, without I/O. The daemon, the simulator, the scale benchmark and the fuzz targets all run it.
//!
//! The caller passes each event to [`Driver::handle`]. It calls [`Driver::poll`] after a batch of events and at
//! [`Driver::next_wakeup`], until [`Driver::exit`] has a value. The driver reaches its node only through the traits
//! [`Platform`] and [`Store`](crate::map_sync::Store).
//!
//! This file handles the events and the timers. `reconcile` has the steps that apply a change, and is the place to
//! start reading. Most other files each own the state of one step.

mod action;
mod agent;
mod allocation;
mod announced_vips;
mod announcement_holds;
mod bgp_sessions;
mod checks;
mod cilium_startup;
mod classless_events;
mod conflicts;
mod datapath_timers;
mod debounce;
mod drain;
mod handshakes;
mod idle_timer;
mod input;
mod interfaces;
mod leadership;
mod maps;
mod node_states;
mod peer_tables;
mod platform;
mod problems;
mod reconcile;
mod refusal_log;
mod reply_rules;
mod report;
mod service_events;
mod service_modes;
mod settings;
mod snapshot;
#[cfg(test)]
mod tests;
#[cfg(debug_assertions)]
#[path = "tests/verify.rs"]
mod verify;
mod watch_monitor;

use std::{collections::BTreeSet, fmt, net::IpAddr, sync::Arc, time::Duration};

use announcer_core::{
    bgp::{RouteEpoch, Standing},
    election::{Election, VipDecision, next_verdict_timeout},
    forwarding::Forwarding,
    problem::Problem,
    state::{AllocationCause, ClusterState, ConflictingHost, Mac, Moment, NodeUpdate, StateEvent, timers::MAX_IDLE},
};
use announcer_ebpf::abi::{CaptureFilter, Outcome};
use tracing::{debug, info, warn};

pub use self::{
    action::{Action, AddressProbe, HolderWrite, Stage, VipDevices},
    allocation::{AllocationResult, AllocationRun},
    bgp_sessions::{BgpSessions, SessionState},
    input::Input,
    platform::{Attachment, DatapathEvent, GatewayProbe, Platform},
    reply_rules::{NatPlan, WholeIpNat},
    service_events::NewLeadership,
    service_modes::ServiceModes,
    settings::Settings,
};
use self::{
    agent::Agent,
    allocation::Allocation,
    announced_vips::AnnouncedVips,
    announcement_holds::AnnouncementHolds,
    bgp_sessions::BfdMonitor,
    checks::PeriodicChecks,
    cilium_startup::CiliumStartup,
    classless_events::ClasslessEvents,
    conflicts::{AddressConflicts, node_by_mac},
    datapath_timers::DatapathTimers,
    drain::Drain,
    handshakes::Handshakes,
    interfaces::Interfaces,
    leadership::Leadership,
    node_states::NodeStates,
    peer_tables::PeerTables,
    problems::ProblemLog,
    refusal_log::RefusalLog,
    reply_rules::ReplyRules,
    service_events::{CapacityRefusals, LeaderEvents},
    snapshot::SnapshotSchedule,
    watch_monitor::WatchMonitor,
};
use crate::{
    map_sync::{self, FlowScan, MapSync},
    peers::probe::ProbeTargets,
};

/// Interval between flow table scans, which find the Maglev tables that no flow needs any more.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between flow table scans while flows expire faster than one scan can remove them.
const BUSY_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between datapath integrity checks. If another process detaches the datapath on a VIP's leader node, this
/// interval limits how long the VIP's traffic is dropped.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// Why the agent must exit. The datapath keeps forwarding in either case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// The shutdown that [`Input::Shutdown`] began is complete.
    Shutdown,
    /// Another process has removed the pinned maps, and only a new agent can re-create them.
    MapsUnpinned,
}

#[derive(Debug)]
enum Phase {
    Running,
    Draining(Drain),
    Exited(Exit),
}

/// The control loop of one agent. It decides the order in which decisions take effect.
pub struct Driver<P: Platform> {
    agent: Agent<P>,
    phase: Phase,
    interfaces: Interfaces,
    node_states: NodeStates,
    peer_tables: PeerTables,
    conflicts: AddressConflicts,
    leadership: Leadership,
    holds: AnnouncementHolds,
    announced: AnnouncedVips,
    timers: DatapathTimers,
    reply_rules: ReplyRules,
    allocation: Allocation,
    snapshots: SnapshotSchedule,
    watches: WatchMonitor,
    refusals: RefusalLog,
    /// The configuration problems of the BGP plan that was last advertised.
    bgp_problems: Vec<String>,
    route_epoch: RouteEpoch,
    bfd: BfdMonitor,
    cilium: CiliumStartup,
    checks: PeriodicChecks,
    handshakes: Handshakes,
    problem_log: ProblemLog,
    capacity_refusals: CapacityRefusals,
    classless_events: ClasslessEvents,
    leader_events: LeaderEvents,
    service_modes: ServiceModes,
    /// Number of times that another API client has deleted this node's heartbeat Lease.
    heartbeats_lost: u64,
    next_scan: Moment,
    next_repair: Moment,
    /// See [`NodeReport::started_at_ms`](announcer_core::state::NodeReport::started_at_ms).
    started_at_ms: u64,
}

impl<P: Platform> fmt::Debug for Driver<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Driver").field("phase", &self.phase).finish_non_exhaustive()
    }
}

impl<P: Platform> Driver<P> {
    /// Creates the driver of an agent that starts now, with the maps that the previous agent has left, if any.
    pub fn new(settings: Settings, map_sync: MapSync<P::Store>, platform: P) -> Self {
        let now = platform.now();
        Self {
            started_at_ms: platform.unix_time().as_millis() as u64,
            conflicts: AddressConflicts::new(settings.conflict_detection),
            agent: Agent::new(settings, map_sync, platform),
            phase: Phase::Running,
            interfaces: Interfaces::default(),
            node_states: NodeStates::default(),
            peer_tables: PeerTables::default(),
            leadership: Leadership::default(),
            holds: AnnouncementHolds::default(),
            announced: AnnouncedVips::default(),
            timers: DatapathTimers::default(),
            allocation: Allocation::default(),
            snapshots: SnapshotSchedule::default(),
            watches: WatchMonitor::default(),
            refusals: RefusalLog::default(),
            reply_rules: ReplyRules::default(),
            bgp_problems: Vec::new(),
            route_epoch: RouteEpoch::default(),
            bfd: BfdMonitor::default(),
            cilium: CiliumStartup::default(),
            checks: PeriodicChecks::default(),
            handshakes: Handshakes::default(),
            problem_log: ProblemLog::default(),
            capacity_refusals: CapacityRefusals::default(),
            classless_events: ClasslessEvents::default(),
            leader_events: LeaderEvents::default(),
            service_modes: ServiceModes::default(),
            heartbeats_lost: 0,
            next_scan: now + SCAN_INTERVAL,
            next_repair: now,
        }
    }

    /// Handles one event. Most of the resulting work is left to [`Self::poll`], so that events can be batched.
    pub fn handle(&mut self, input: Input, now: Moment) {
        match input {
            Input::State(event) => self.on_state_event(event, now),
            Input::PeerTables(tables) => self.peer_tables.receive(&mut self.agent, tables, now),
            Input::DatapathEvents => self.read_datapath_events(),
            Input::ProgramsLoaded => {
                self.attach(now);
                self.agent.reconcile_now(now);
            }
            Input::ProxyHealthChanged => {
                self.check_cilium(now);
                self.agent.reconcile_now(now);
            }
            Input::Allocated { result, started, took } => {
                self.allocation.on_allocated(&mut self.agent, result, started, took, now);
            }
            Input::Shutdown { is_uninstalled } => self.begin_shutdown(is_uninstalled, now),
        }
    }

    /// Runs all work that is due, and returns whether that included a reconcile.
    pub fn poll(&mut self, now: Moment) -> bool {
        if self.exit().is_some() {
            return false;
        }
        self.agent.state.unix_time = Some(self.agent.unix_seconds());
        if self.agent.maps.set_probe_keys(self.agent.platform.probe_keys()) {
            self.update_probe_targets();
        }
        self.check_timeouts(now);
        // With incomplete lists, a plan would remove Services that an earlier run programmed.
        let is_reconcile_due = self.state().is_complete() && self.agent.debounce.take_due(now);
        if is_reconcile_due {
            self.reconcile(now);
        } else if self.allocation.schedule.next_check().is_some_and(|at| at <= now) {
            let settings = self.election_settings();
            self.allocation.poll(&mut self.agent, settings);
        }
        #[cfg(debug_assertions)]
        self.verify_occasionally(now);
        self.run_periodic_work(now);
        self.schedule_remaining_work(now);
        is_reconcile_due
    }

    /// Returns when [`Self::poll`] must run next, even if no event arrives. The time may be in the past.
    pub fn next_wakeup(&self) -> Moment {
        let (state, now) = (self.state(), self.agent.platform.now());
        let max_idle = if matches!(self.phase, Phase::Draining(_)) { drain::CHECK_INTERVAL } else { MAX_IDLE };
        let periodic = (now + max_idle).min(self.next_scan).min(self.timers.next_timeout_restart);
        if !state.is_complete() {
            return periodic;
        }
        let times = [
            self.agent.debounce.due(),
            self.watches.next_check,
            self.allocation.schedule.next_check(),
            self.snapshots.due(state),
            next_verdict_timeout(state, &self.election_settings(), now),
        ];
        times.into_iter().flatten().fold(periodic, Moment::min)
    }

    /// Makes the datapath capture the packets that match `filter`. `None` stops the capture.
    ///
    /// # Errors
    /// Fails if the map cannot be written.
    pub fn set_capture(&mut self, filter: Option<CaptureFilter>) -> Result<(), map_sync::Error> {
        self.agent.maps.sync.set_capture(filter)
    }

    /// Returns the platform, so that the caller can wait for its events.
    pub fn platform_mut(&mut self) -> &mut P {
        &mut self.agent.platform
    }

    /// Applies one event to the cluster state, which marks the VIPs concerned, and schedules a reconcile.
    fn on_state_event(&mut self, event: StateEvent, now: Moment) {
        if let StateEvent::WatchError(kind, Some(text)) = &event {
            debug!(%kind, text, "watch failed");
        }
        let listed = event.listed_kind();
        let is_from_peer = matches!(event, StateEvent::Peers(_) | StateEvent::LeaderClaimed { .. });
        let was_complete = self.state().is_complete();
        let change = self.agent.state.apply(event, now);
        if let Some(urgency) = change.reconcile {
            self.agent.debounce.changed(urgency, now);
        }
        // The cooldown after a large batch would otherwise let two nodes announce the VIP for seconds.
        if is_from_peer && change.reconcile.is_some() && self.has_lost_vip() {
            self.agent.reconcile_now(now);
        }
        if let Some(cause) = change.allocation {
            self.allocation.schedule.changed(cause);
        }
        if change.needs_snapshot {
            self.snapshots.changed();
        }
        self.heartbeats_lost += u64::from(change.needs_heartbeat);
        if let Some(kind) = listed {
            self.watches.on_listed(kind, self.agent.state.versions.digests(), now);
            let was_awaited = self.allocation.release_guard.on_listed(kind, now);
            // The withheld releases need a new allocation run, even if the list has changed nothing.
            if was_awaited {
                self.allocation.schedule.changed(AllocationCause::Request);
                self.agent.debounce.soon(now);
            }
        }
        if !was_complete && self.state().is_complete() {
            info!("initial sync with the API server complete");
        }
        if change.needs_attach {
            self.attach(now);
        }
    }

    /// Whether another node has claimed a VIP that this node still announces.
    fn has_lost_vip(&self) -> bool {
        let (state, planned) = (self.state(), &self.forwarding().vips);
        let is_announced = |vip: &&IpAddr| planned.get(vip).is_some_and(|entry| !entry.leader_links.is_empty());
        let mut announced = state.pending.vips.iter().filter(is_announced);
        announced.any(|vip| state.leader(*vip).node.is_some_and(|leader| leader != state.node_name))
    }

    fn read_datapath_events(&mut self) {
        while let Some(event) = self.agent.platform.next_datapath_event(self.agent.maps.sync.store_mut()) {
            let now = self.agent.platform.now();
            match event {
                DatapathEvent::ForeignClaim { vip, mac, link_slot } => self.on_foreign_claim(vip, mac, link_slot, now),
                DatapathEvent::Yielded { vip, mac } => self.on_yielded(vip, mac, now),
            }
        }
    }

    fn on_foreign_claim(&mut self, vip: IpAddr, mac: Mac, link_slot: u32, now: Moment) {
        let Agent { state, plan, maps, .. } = &self.agent;
        if node_by_mac(state, mac).is_some_and(|node| node != state.node_name) {
            // The sender may be a new leader whose claim has not arrived yet.
            if self.holds.is_held(vip, state) {
                return;
            }
            if self.holds.hold(vip, state, plan.forwarding(), now) {
                return self.agent.reconcile_now(now);
            }
        }
        let link = maps.sync.link_of(link_slot).cloned().unwrap_or_default();
        let host = ConflictingHost { mac, node: state.node_name.clone(), link };
        self.conflicts.on_foreign_claim(&mut self.agent, vip, &host, now);
    }

    /// Handles a notification that the datapath has given up `vip` to the node with the MAC address `to`.
    fn on_yielded(&mut self, vip: IpAddr, to: Mac, now: Moment) {
        let Some(term) = self.maps().term_of(vip) else { return };
        // The gratuitous ARPs must stop even if the new leader is unknown.
        self.agent.mark_urgent(vip, now);
        let Some(node) = node_by_mac(self.state(), to).map(str::to_owned) else { return };
        info!(%vip, to = node, term, "another node took over this VIP");
        self.on_state_event(StateEvent::LeaderClaimed { vip, node, term }, now);
    }

    fn attach(&mut self, now: Moment) {
        self.interfaces.attach(&mut self.agent, now);
        self.check_cilium(now);
        self.problem_log.update(self.problems());
    }

    fn check_cilium(&mut self, now: Moment) {
        if self.cilium.update(&self.agent.state, &mut self.agent.platform, now) {
            self.agent.reconcile_now(now);
        }
    }

    /// Schedules a reconcile for the urgent changes that no event reports.
    fn check_timeouts(&mut self, now: Moment) {
        self.check_for_stall(now);
        self.holds.expire(now).into_iter().for_each(|vip| self.agent.mark_urgent(vip, now));
        if self.has_timeout_expired(now) {
            self.agent.reconcile_now(now);
        }
        if self.agent.maps.programmed_at.is_none() {
            return;
        }
        let before = self.watches.health;
        if self.watches.update(&self.agent.state, now) {
            self.agent.perform(Action::RestartWatches);
        }
        if self.watches.health != before {
            self.agent.reconcile_now(now);
        }
        if self.watches.take_due_digests(&self.agent.state, now) {
            self.publish_to_peers();
        }
    }

    /// Whether a timeout has changed a node's state since the last election, or has shown that the allocator is
    /// unresponsive.
    fn has_timeout_expired(&self, now: Moment) -> bool {
        let (state, election) = (self.state(), self.election());
        election.node_states != state.node_states(now) || election.allocator_turns != state.allocator_turns(now)
    }

    /// Holds back the announcements if this agent has not run for so long that other nodes may have taken over.
    fn check_for_stall(&mut self, now: Moment) {
        if self.is_programmed() && self.timers.was_stalled(now) {
            self.holds.hold_all(&self.agent.state, self.agent.plan.forwarding(), now);
            self.agent.reconcile_now(now);
        }
    }

    /// Schedules a reconcile for the VIPs that were marked without one, and for verdicts that have changed without an
    /// event.
    fn schedule_remaining_work(&mut self, now: Moment) {
        let Agent { state, plan, maps, debounce, .. } = &self.agent;
        if maps.programmed_at.is_none() || debounce.has_change() {
            return;
        }
        if !state.pending.is_empty() || plan.has_outdated_verdicts(state, &self.election_settings(), now) {
            self.agent.debounce.soon(now);
        }
    }

    fn run_periodic_work(&mut self, now: Moment) {
        if self.timers.is_heartbeat_due(now) {
            let is_disturbed = self.node_states.may_lack_tables(self.state(), &self.peer_tables, now);
            self.timers.write_heartbeat(&mut self.agent, is_disturbed, now);
        }
        if self.timers.next_timeout_restart <= now {
            self.restart_datapath_timeout(now);
        }
        if self.snapshots.take_due(&self.agent.state, now) {
            self.agent.perform(Action::SaveSnapshot);
        }
        if self.next_scan <= now {
            self.scan_flows(now);
            self.run_periodic_checks();
        }
        let now = self.agent.platform.now();
        if self.is_drain_finished(now) {
            self.finish_shutdown(now);
        } else if self.next_repair <= now {
            self.repair_datapath(now);
            self.check_cilium(now);
            if self.agent.platform.bgp_sessions().is_report_outdated(self.state(), &self.bfd) {
                self.agent.reconcile_now(now);
            }
        }
    }

    fn restart_datapath_timeout(&mut self, now: Moment) {
        self.timers.restart_datapath_timeout(&mut self.agent, now);
        // The masquerade exemption for egress expires together with the datapath.
        if self.agent.maps.programmed_at.is_some() && self.maps().egress_pods().next().is_some() {
            self.reply_rules.update(&mut self.agent);
        }
    }

    fn update_probe_targets(&mut self) {
        // A live leader must yield only to a node whose datapath is ready to replace it.
        let failovers = if self.is_programmed() { self.leadership.failovers.clone() } else { Default::default() };
        let (keys, stalled) = (self.agent.maps.probe_keys(), self.flow_scan().stalled_handshake);
        let targets = ProbeTargets::of(self.state(), self.forwarding(), failovers, keys, stalled);
        self.agent.perform(Action::SetProbeTargets(Box::new(targets)));
    }

    /// Sends this node's last report, its claims and its digests to the other agents.
    fn publish_to_peers(&mut self) {
        let Some(report) = self.state().membership.own_report() else { return };
        let message = NodeUpdate { digests: self.watches.published_digests(), ..self.state().node_update(report) };
        self.agent.perform(Action::PublishToPeers(Box::new(message)));
    }

    /// Removes expired flows, and marks the VIPs whose previous Maglev tables may have become unnecessary.
    fn scan_flows(&mut self, now: Moment) {
        self.next_scan = now + SCAN_INTERVAL;
        let stalled = self.flow_scan().stalled_handshake;
        let Agent { state, plan, maps, platform, settings, debounce } = &mut self.agent;
        let Some(scan) = maps.scan_flows(settings.max_flows, platform.uptime()) else { return };
        let now = platform.now();
        if scan.has_backlog {
            self.next_scan = now + BUSY_SCAN_INTERVAL;
        }
        state.pending.vips.extend(&scan.recounted_vips);
        if self.handshakes.update(state, plan.forwarding(), scan, now) {
            debounce.no_later_than(now);
        }
        for event in self.handshakes.take_due_events(state, now) {
            platform.perform(Action::PublishEvent(event), state);
        }
        if scan.stalled_handshake != stalled {
            self.update_probe_targets();
        }
        self.publish_tables(now);
    }

    fn run_periodic_checks(&mut self) {
        let Agent { state, plan, maps, platform, .. } = &mut self.agent;
        let now = platform.now();
        // The old Node object may still exist, and would otherwise be reported as a failed node.
        for node in state.former_names(now) {
            info!(node, "node was renamed; deleting the heartbeat Lease of its previous name");
            platform.perform(Action::DeleteHeartbeatLease(node.clone()), state);
        }
        if plan.election().is_allocator {
            for event in self.classless_events.take_due(state, now) {
                platform.perform(Action::PublishEvent(event), state);
            }
        }
        self.bfd.sample(
            platform.packets(Outcome::BfdAnswered, maps.sync.store()),
            &platform.bgp_sessions(),
            state,
            now,
        );
        self.checks.run(&self.agent, now);
        // Retry interfaces on which attaching failed.
        self.attach(now);
    }

    /// Reverts other processes' changes to the maps and the attached programs.
    fn repair_datapath(&mut self, now: Moment) {
        self.next_repair = now + REPAIR_INTERVAL;
        if !self.agent.platform.are_maps_pinned(self.maps()) {
            self.phase = Phase::Exited(Exit::MapsUnpinned);
            return;
        }
        if self.maps().was_modified_externally() {
            warn!("another process modified a VIP entry in the BPF maps; restoring it");
            self.agent.state.mark_all();
            self.agent.reconcile_now(now);
        }
        if !self.agent.platform.are_reply_links_in_place() {
            self.agent.reconcile_now(now);
        }
        let restored = self.interfaces.repair(&mut self.agent, now);
        if !restored.is_empty() {
            // ARP and NDP requests were not answered in the meantime.
            let vips = self.announced.all().into_iter().filter(|vip| restored.contains(&vip.link));
            self.agent.perform(Action::Reannounce(vips.collect()));
        }
    }

    fn begin_shutdown(&mut self, is_uninstalled: bool, now: Moment) {
        let has_routes = self.agent.platform.bgp_sessions().has_vip_routes();
        match Drain::begin(self.state(), is_uninstalled, self.announced_vips().count(), has_routes, now) {
            Some(drain) => {
                // The next report makes the other nodes take over.
                self.phase = Phase::Draining(drain);
                self.agent.reconcile_now(now);
            }
            None => self.finish_shutdown(now),
        }
    }

    fn is_drain_finished(&mut self, now: Moment) -> bool {
        let Phase::Draining(drain) = &mut self.phase else { return false };
        let Agent { platform, maps, .. } = &self.agent;
        // Packets from other nodes to local pods are never forwarded again, so these counters cover only external
        // traffic.
        let counters = [Outcome::Forwarded, Outcome::Tunnelled].into_iter();
        let client_packets = counters.filter_map(|outcome| platform.packets(outcome, maps.sync.store())).sum();
        drain.is_finished(&self.agent, platform.bgp_sessions().has_vip_routes(), client_packets, now)
    }

    fn finish_shutdown(&mut self, now: Moment) {
        // The router will retain the routes, and cannot tell an agent restart from the beginning of a reboot. They
        // must not become worse than those of a failed peer, however.
        let is_exiting = !self.route_epoch.has_unreachable_peer();
        self.agent.plan.set_standing(Standing { epoch: self.route_epoch.get(), is_exiting });
        if let Some(routes) = self.agent.plan.bgp(self.state(), now).filter(|_| self.is_programmed()) {
            self.agent.perform(Action::AdvertiseRoutes(Arc::new(routes)));
        }
        self.restart_datapath_timeout(now);
        // Table changes will be missed from now on. After a crash, the datapath needs a few seconds to notice that.
        self.timers.write_heartbeat(&mut self.agent, true, now);
        self.agent.perform(Action::SaveFinalSnapshot);
        self.phase = Phase::Exited(Exit::Shutdown);
    }
}

/// Read-only views.
impl<P: Platform> Driver<P> {
    /// Returns why the agent must exit, or `None` while it must keep running.
    pub fn exit(&self) -> Option<Exit> {
        match self.phase {
            Phase::Exited(exit) => Some(exit),
            Phase::Running | Phase::Draining(_) => None,
        }
    }

    /// Derives this node's problems from the state of each part.
    pub fn problems(&self) -> BTreeSet<Problem> {
        problems::of(self)
    }

    /// Returns the reason why this node is not ready for traffic, or `None` if it is ready.
    pub fn not_ready_reason(&self) -> Option<String> {
        report::not_ready_reason(self.state(), self.is_programmed())
    }

    /// Returns the cluster state.
    pub fn state(&self) -> &ClusterState {
        &self.agent.state
    }

    /// Returns the result of the last election. A VIP that this node [withholds](Self::withholds) has no leader.
    pub fn election(&self) -> &Election {
        self.agent.election()
    }

    /// Returns the last forwarding plan.
    pub fn forwarding(&self) -> &Forwarding {
        self.agent.forwarding()
    }

    /// Whether the BPF maps match the last forwarding plan.
    pub fn is_programmed(&self) -> bool {
        self.agent.maps.is_programmed()
    }

    /// Whether a change or an expired timeout is due to be reconciled at `now`.
    pub fn is_reconcile_due(&self, now: Moment) -> bool {
        self.agent.debounce.is_due(now) || self.has_timeout_expired(now)
    }

    /// Returns the VIPs for which this node's datapath currently answers ARP or NDP requests.
    pub fn announced_vips(&self) -> impl Iterator<Item = IpAddr> {
        let plugged_in = self.election().vips.iter().filter(|(_, decision)| decision.unplugged_links.is_empty());
        plugged_in.map(|(vip, _)| *vip).filter(|vip| self.agent.maps.sync.is_answered(*vip))
    }

    /// Whether this node is elected to announce `vip`, but does not because another host may be using the address.
    pub fn withholds(&self, vip: IpAddr) -> bool {
        self.election().vips.get(&vip).is_some_and(VipDecision::is_withheld)
    }

    /// Returns the hosts outside the cluster that use this node's VIPs.
    pub fn conflicting_hosts(&self) -> impl Iterator<Item = (IpAddr, &ConflictingHost)> {
        self.conflicts.hosts()
    }

    /// Returns the nodes whose Maglev tables have differed from this node's for more than 10 s.
    pub fn peers_out_of_sync(&self, now: Moment) -> BTreeSet<&str> {
        self.peer_tables.out_of_sync(now)
    }

    /// Returns the forwarding mode of each Service, as of the last reconcile.
    pub fn service_modes(&self) -> &ServiceModes {
        &self.service_modes
    }

    /// Whether BFD packets are arriving. `None` if BFD is disabled or no BGP session is established.
    pub fn is_bfd_active(&self) -> Option<bool> {
        self.bfd.is_active
    }

    /// Returns the result of the last successful scan of the flow table.
    pub fn flow_scan(&self) -> &FlowScan {
        self.agent.maps.flow_scan()
    }

    /// Returns the contents of the BPF maps.
    pub fn maps(&self) -> &MapSync<P::Store> {
        &self.agent.maps.sync
    }

    /// Returns the platform.
    pub fn platform(&self) -> &P {
        &self.agent.platform
    }
}
