//! The agent's state, its event handling, and the work done in each iteration of the event loop.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use announcer_core::problem::{ObjectKind, ProblemKind};
use announcer_core::{
    election::{Election, ElectionCache},
    forwarding::{Forwarding, Planner, tunnels},
    state::{ClusterState, Kind, Liveness, Moment, StateEvent},
};
use announcer_ebpf::abi;
use tracing::{debug, info};

use super::{
    address_conflicts::{AddressConflicts, DefenceTimers},
    bgp::BfdWatch,
    clock::Clock,
    debounce::Debounce,
    heartbeat::HeartbeatTask,
    ipam::AllocationSchedule,
    node_status,
    packet_capture::PacketCapture,
    preflight::{
        datagrams_problem, full_flow_table, full_tables, hypervisor_firewall_problem, return_path_problem,
        reverse_path_problem, takeover_problem,
    },
    probes::ProbeState,
    problems::Problems,
    service_events::{CapacityRefusals, LeaderEvents, ServicePaths},
    shutdown::Shutdown,
    snapshot::SavedRevision,
    table_sync::PeerTables,
};
use crate::{
    bgp::Speaker,
    config::Settings,
    datapath::sync::{Datapath, FlowScan},
    dhcp::DhcpTask,
    health_check_node_port::HealthChecks,
    k8s::{
        client::ApiServer,
        write::{ConflictWriter, HolderWriter, ipam::Allocator},
    },
    l2::Announcer,
    links::router_advertisements::RouterAdvertisements,
    nat::NatRules,
    observe::{Observer, health::Health, metrics::Metrics},
};

/// Interval between flow table scans, which find the Maglev tables that no flow needs any more.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between flow table scans while flows expire faster than one scan can remove them.
const BUSY_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum interval between restarts of the datapath hold timer.
const MAX_PUSH_INTERVAL: Duration = Duration::from_secs(10);

/// The state and components of the node agent.
pub(super) struct Agent {
    pub(super) settings: Settings,
    pub(super) clock: Clock,
    pub(super) state: ClusterState,
    pub(super) election_cache: ElectionCache,
    pub(super) election: Election,
    pub(super) planner: Planner,
    pub(super) forwarding: Forwarding,
    pub(super) datapath: Datapath,
    pub(super) announcer: Announcer,
    pub(super) advertisements: Option<RouterAdvertisements>,
    pub(super) speaker: Speaker,
    pub(super) dhcp: DhcpTask,
    pub(super) nat: NatRules,
    pub(super) flow_scan: FlowScan,
    pub(super) problems: Problems,
    pub(super) defence_timers: DefenceTimers,
    pub(super) address_conflicts: AddressConflicts,
    pub(super) service_paths: ServicePaths,
    pub(super) capacity_refusals: CapacityRefusals,
    pub(super) leader_events: LeaderEvents,
    pub(super) peer_tables: PeerTables,
    pub(super) probe_state: ProbeState,
    pub(super) shutdown: Shutdown,
    pub(super) saved_revision: SavedRevision,
    /// Whether the BPF maps have been programmed since the initial sync with the API server completed.
    pub(super) is_programmed: bool,
    /// When the maps were first programmed.
    pub(super) programmed_at: Option<Moment>,
    pub(super) holder_writer: HolderWriter,
    pub(super) allocator: Allocator,
    pub(super) allocation_schedule: AllocationSchedule,
    pub(super) health_checks: HealthChecks,
    pub(super) heartbeat: HeartbeatTask,
    pub(super) health: Arc<Health>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) debounce: Debounce,
    /// The running packet capture, if any.
    pub(super) packet_capture: Option<PacketCapture>,
    pub(super) next_deadline_push: Moment,
    pub(super) next_scan: Moment,
    /// Value of the [`abi::Outcome::ReplyByOtherLink`] counter at the last flow table scan.
    replies_by_other_links: Option<u64>,
    pub(super) next_verification: Moment,
    pub(super) bfd: BfdWatch,
}

/// Components that are started before the [`Agent`] is constructed.
pub(super) struct Workers {
    pub(super) datapath: Datapath,
    pub(super) announcer: Announcer,
    /// The receiver of Router Advertisements, or `None` if the kernel has no IPv6 support.
    pub(super) advertisements: Option<RouterAdvertisements>,
    pub(super) speaker: Speaker,
    pub(super) dhcp: DhcpTask,
    pub(super) nat: NatRules,
    pub(super) peer_tables: PeerTables,
    pub(super) probe_state: ProbeState,
}

impl Agent {
    pub(super) fn new(
        settings: Settings,
        clock: Clock,
        workers: Workers,
        api: &ApiServer,
        observer: &Observer,
    ) -> Self {
        let Workers { datapath, announcer, advertisements, speaker, dhcp, nat, peer_tables, probe_state } = workers;
        let now = clock.now();
        Self {
            state: ClusterState::new(&settings.node_name),
            election_cache: ElectionCache::default(),
            election: Election::default(),
            planner: Planner::default(),
            forwarding: Forwarding::default(),
            flow_scan: FlowScan::default(),
            problems: Problems::new(&settings.node_name),
            defence_timers: DefenceTimers::default(),
            address_conflicts: AddressConflicts::new(ConflictWriter::start(api.client.clone(), &settings.namespace)),
            service_paths: ServicePaths::default(),
            capacity_refusals: CapacityRefusals::default(),
            leader_events: LeaderEvents::default(),
            peer_tables,
            probe_state,
            shutdown: Shutdown::default(),
            saved_revision: SavedRevision::default(),
            is_programmed: false,
            programmed_at: None,
            holder_writer: HolderWriter::new(api.client.clone(), &settings.namespace),
            allocator: Allocator::start(api.client.clone(), settings.namespace.clone(), settings.node_name.clone()),
            allocation_schedule: AllocationSchedule::default(),
            health_checks: HealthChecks::start(),
            heartbeat: HeartbeatTask { api: api.client.clone(), sender: None, times_lost: 0 },
            health: Arc::clone(&observer.health),
            metrics: Arc::clone(&observer.metrics),
            debounce: Debounce::default(),
            packet_capture: None,
            next_deadline_push: now,
            next_scan: Moment(now.0 + SCAN_INTERVAL),
            replies_by_other_links: None,
            next_verification: now,
            bfd: BfdWatch::default(),
            settings,
            clock,
            datapath,
            announcer,
            advertisements,
            speaker,
            dhcp,
            nat,
        }
    }

    /// Returns when the event loop must next wake up, even if no event arrives.
    pub(super) fn next_wakeup(&self) -> Option<tokio::time::Instant> {
        let complete = self.state.is_complete();
        let times = [
            self.debounce.due().filter(|_| complete),
            self.allocation_schedule.next_check(),
            Some(self.next_deadline_push).filter(|_| self.are_maps_current()),
            Some(self.next_scan),
            self.shutdown.next_check(self.clock.now()),
            self.state.next_liveness_deadline(self.clock.now()).filter(|_| complete),
        ];
        times.into_iter().flatten().min().map(|at| self.clock.instant(at))
    }

    /// Applies one event to the cluster state.
    pub(super) fn on_event(&mut self, event: StateEvent) {
        let now = self.clock.now();
        if let StateEvent::WatchError(kind, Some(text)) = &event {
            debug!(%kind, text, "watch failed");
        }
        let change = self.state.apply(event, now);
        if change.completed {
            info!("initial sync with the API server complete");
        }
        if change.own_heartbeat_lost {
            self.heartbeat.times_lost += 1;
        }
        if change.links {
            self.attach(now);
        }
        self.debounce.changed(change, now);
        self.allocation_schedule.changed(change);
    }

    /// Runs all work that is due.
    pub(super) fn tick(&mut self) {
        let now = self.clock.now();
        self.renew_agent_stamp(now);
        if self.next_deadline_push <= now && self.are_maps_current() {
            self.push_deadline(now);
        }
        if self.has_lost_node(now) {
            self.debounce.no_later_than(now);
        }
        if self.await_peer_tables(now) {
            self.debounce.no_later_than(now);
        }
        // With incomplete lists, a plan would remove Services that an earlier run programmed.
        if self.state.is_complete() && self.debounce.take_due(now) {
            self.reconcile(now);
            let after = self.clock.now();
            self.debounce.reconciled(after, after.since(now));
        } else if self.allocation_schedule.next_check().is_some_and(|at| at <= now) {
            self.allocate();
        }
        if self.next_scan <= now {
            self.next_scan = Moment(now.0 + SCAN_INTERVAL);
            self.scan_flows();
            self.save_snapshot(now);
            self.delete_former_leases(now);
            self.problems.set(ProblemKind::ListenFailed, self.health.listen_errors());
            self.problems.set(ProblemKind::ClockSkew, self.health.clock_problem());
            self.report_bgp_sessions(now);
            let competing = self.state.overwrites.problem(now).filter(|_| self.election.is_allocator);
            self.problems.replace(ProblemKind::CompetingAllocator, competing);
            self.problems.set(ProblemKind::ProbesUnanswered, self.unanswered_probes_problem(now));
            let refused = tunnels::refused(&self.state, now);
            self.problems
                .set(ProblemKind::TunnelRequired, hypervisor_firewall_problem(refused, self.forwarding.uses_tunnels));
            self.problems.replace(ProblemKind::HypervisorFirewall, tunnels::firewall_warning(&self.state, now));
            let has_live_peer = self.state.peering.peers.values().any(|peer| peer.agent == Liveness::Alive);
            let unreached = datagrams_problem(self.state.hypervisor_firewall, self.settings.peer_port);
            // Datapaths older than 0.2 do not answer probes over UDP, so a responding agent overrides the result.
            self.problems.set(ProblemKind::PeerPortBlocked, unreached.filter(|_| !has_live_peer));
            let missing = self.state.nodes_without_heartbeat(now).map(|node| {
                let message = format!(
                    "node {node} is alive but is not renewing its heartbeat Lease; check that its agent is running and can \
                     reach the API server"
                );
                (ObjectKind::Node.named(node), message)
            });
            self.problems.set_each(ProblemKind::HeartbeatMissing, missing);
            self.problems.set(ProblemKind::NatRulesFailed, self.nat.errors());
            // Retry interfaces on which attaching failed.
            self.attach(now);
        }
        self.stop_unused_capture();
        self.health.record_turn();
        self.health.set_ready(self.missing_for_readiness());
    }

    /// Whether a node has died or the allocator has become unresponsive since the last election. Checked in every
    /// iteration, because a heartbeat can expire without any event.
    fn has_lost_node(&self, now: Moment) -> bool {
        self.election.alive.iter().any(|node| !self.state.is_alive(node, now))
            || self.election.allocator_turns != self.state.allocator_turns(now)
    }

    /// Restarts the datapath's hold timer and saves the snapshot before the agent exits.
    pub(super) fn extend_deadline_on_exit(&mut self) {
        if self.are_maps_current() {
            self.push_deadline(self.clock.now());
        }
        self.save_final_snapshot();
    }

    /// Returns whether the datapath's hold timer may be restarted. If the timer expired before this agent started, the
    /// maps are stale and must be programmed first.
    fn are_maps_current(&self) -> bool {
        self.is_programmed || !self.datapath.deadline_passed()
    }

    /// Returns the reason why this node is not ready for traffic, or `None` if it is ready.
    pub(super) fn missing_for_readiness(&self) -> Option<String> {
        let listed = &self.state.inputs.listed_kinds;
        let missing: Vec<&str> =
            Kind::ALL.iter().filter(|kind| !listed.contains(kind)).map(|kind| kind.name()).collect();
        if !missing.is_empty() {
            let waits = format!("waiting for the initial list of {}", missing.join(", "));
            Some(self.state.inputs.watch_errors.values().next().map_or(waits.clone(), |why| format!("{waits}: {why}")))
        } else if !self.is_programmed {
            Some("the BPF maps are not programmed yet".to_owned())
        } else if !node_status::report(&self.state, true, false, 0).ready {
            Some("the datapath is not attached to any interface that is up".to_owned())
        } else if !self.has_peer_tables() {
            Some("waiting for the initial Maglev table sync with the other nodes".to_owned())
        } else {
            None
        }
    }

    pub(super) fn push_deadline(&mut self, now: Moment) {
        let hold = self.settings.hold_time;
        self.next_deadline_push = Moment(now.0 + MAX_PUSH_INTERVAL.min(hold / 10));
        let pushed = self.datapath.push_deadline(hold);
        self.problems.set(ProblemKind::DeadlineUpdateFailed, pushed.err());
    }

    fn scan_flows(&mut self) {
        let strict = |link: &String| Some((ObjectKind::Interface.named(link), reverse_path_problem(link)?));
        self.problems.set_each(ProblemKind::StrictRpFilter, self.state.links.keys().filter_map(strict));
        let (ports, addresses) = (self.forwarding.services.len(), self.forwarding.vips.len());
        let (scan, udp_flows) = (&self.flow_scan, abi::udp_share(self.datapath.max_flows()[0]));
        let [slots, max_slots] = self.datapath.slots();
        let shorten = "shorten sessionAffinityConfig.clientIP.timeoutSeconds";
        self.problems.set(
            ProblemKind::TableNearlyFull,
            full_tables([
                ("Service ports", ports, self.datapath.max_services(), "reduce the number of Service ports"),
                ("VIPs", addresses, abi::MAX_VIPS, "share IPs between Services"),
                ("session affinity entries", scan.affinities, abi::MAX_AFFINITIES, shorten),
                (
                    "UDP session affinity entries",
                    scan.udp_affinities as usize,
                    abi::udp_share(abi::MAX_AFFINITIES),
                    shorten,
                ),
                (
                    "UDP flows",
                    scan.udp_flows as usize,
                    udp_flows,
                    "increase `--flows`, unless the cause is a flood of spoofed packets",
                ),
                (
                    "Maglev table slots",
                    slots as usize,
                    max_slots,
                    "raise the agent's memory limit or add memory to the node",
                ),
            ]),
        );
        if let Ok(replies) = self.datapath.packets(&[abi::Outcome::ReplyByOtherLink]) {
            let is_new = self.replies_by_other_links.replace(replies).is_some_and(|before| replies > before);
            self.problems
                .set(ProblemKind::AsymmetricReturnPath, is_new.then(|| return_path_problem(self.state.links.values())));
        }
        match self.datapath.scan_flows() {
            Ok(scan) => {
                let now = self.clock.now();
                if scan.has_backlog {
                    self.next_scan = Moment(now.0 + BUSY_SCAN_INTERVAL);
                }
                self.problems
                    .set(ProblemKind::FlowTableNearlyFull, full_flow_table(scan.flows, self.datapath.max_flows()[0]));
                self.problems.set(ProblemKind::FailoverBrokeConnections, takeover_problem(scan.breaks_at_takeover));
                self.flow_scan = scan;
                self.publish_tables(now);
                if self.has_unneeded_tables(now) {
                    self.debounce.no_later_than(now);
                }
                self.problems.clear(ProblemKind::FlowScanFailed);
            }
            Err(error) => self.problems.set(ProblemKind::FlowScanFailed, Some(error)),
        }
    }

    /// Returns the VIPs for which this node's datapath currently answers ARP or NDP requests.
    pub(super) fn led_vips(&self) -> BTreeSet<IpAddr> {
        self.election.vips.keys().copied().filter(|vip| self.is_answered(*vip)).collect()
    }
}
