//! The agent's state, how an event changes it, and what the agent does at each turn of the event loop.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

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
    earlier_leads::PortMemory,
    heartbeat::HeartbeatTask,
    ipam::AllocationSchedule,
    node_status,
    packet_capture::PacketCapture,
    preflight::{
        datagrams_problem, full_flow_table, full_tables, port_firewall_problem, return_path_problem,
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
    l2::{Announcer, port_firewall::FirewallMemory},
    links::router_advertisements::RouterAdvertisements,
    nat::NatRules,
    observe::{Observer, health::Health, metrics::Metrics},
};

/// How often flows are counted, so that tables that no flow needs can be dropped.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The same while more flows end than one scan removes.
const BUSY_SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The datapath's deadline is extended at least this often.
const MAX_PUSH_INTERVAL: Duration = Duration::from_secs(10);

/// One node's agent.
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
    pub(super) port_memory: PortMemory,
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
    /// The maps hold a plan that was made from complete watch data.
    pub(super) is_programmed: bool,
    /// When that was first so.
    pub(super) programmed_at: Option<Moment>,
    pub(super) holder_writer: HolderWriter,
    pub(super) allocator: Allocator,
    pub(super) allocation_schedule: AllocationSchedule,
    pub(super) health_checks: HealthChecks,
    pub(super) heartbeat: HeartbeatTask,
    pub(super) health: Arc<Health>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) debounce: Debounce,
    /// Somebody looks at packets.
    pub(super) packet_capture: Option<PacketCapture>,
    pub(super) next_deadline_push: Moment,
    pub(super) next_scan: Moment,
    /// Their number at the last scan.
    replies_by_other_links: Option<u64>,
    pub(super) next_verification: Moment,
    pub(super) bfd: BfdWatch,
}

/// The parts that are started before the agent itself.
pub(super) struct Workers {
    pub(super) datapath: Datapath,
    pub(super) announcer: Announcer,
    /// None: this kernel has no IPv6.
    pub(super) advertisements: Option<RouterAdvertisements>,
    pub(super) speaker: Speaker,
    pub(super) dhcp: DhcpTask,
    pub(super) nat: NatRules,
    pub(super) peer_tables: PeerTables,
    pub(super) probe_state: ProbeState,
    pub(super) port_firewall: FirewallMemory,
}

impl Agent {
    pub(super) fn new(
        settings: Settings,
        clock: Clock,
        workers: Workers,
        api: &ApiServer,
        observer: &Observer,
    ) -> Self {
        let Workers {
            datapath,
            announcer,
            advertisements,
            speaker,
            dhcp,
            nat,
            peer_tables,
            probe_state,
            port_firewall,
        } = workers;
        let now = clock.now();
        Self {
            state: ClusterState::new(&settings.node_name),
            election_cache: ElectionCache::default(),
            election: Election::default(),
            planner: Planner::default(),
            forwarding: Forwarding::default(),
            flow_scan: FlowScan::default(),
            port_memory: PortMemory::new(port_firewall),
            problems: Problems::default(),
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

    /// When the loop has something to do even if no event arrives.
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

    /// Applies one event to the cluster's state.
    pub(super) fn on_event(&mut self, event: StateEvent) {
        let now = self.clock.now();
        if let StateEvent::WatchError(kind, Some(text)) = &event {
            debug!(%kind, text, "a watch has failed");
        }
        let change = self.state.apply(event, now);
        if change.completed {
            info!("all initial lists have arrived");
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

    /// Does whatever is due now.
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
            self.problems.set_all("listen", self.health.listen_errors());
            self.problems.set("clock", self.health.clock_problem());
            self.report_bgp_sessions(now);
            self.problems
                .set("another allocator", self.state.overwrites.problem(now).filter(|_| self.election.is_allocator));
            self.problems.set("unheard", self.unheard_problem(now));
            let refused = tunnels::refused(&self.state, now);
            self.problems.set("port firewall", port_firewall_problem(refused, self.forwarding.uses_tunnels));
            let hears_agent = self.state.peering.peers.values().any(|peer| peer.agent == Liveness::Alive);
            let unreached = datagrams_problem(self.state.port_firewall, self.settings.peer_port);
            // Before 0.2, programs answer in frames alone.
            self.problems.set("datagrams", unreached.filter(|_| !hears_agent));
            let mute = self.state.mute_nodes(now).map(|node| {
                format!(
                    "node {node} is alive, and its agent writes nothing to the API server: check whether the agent runs, and its log"
                )
            });
            self.problems.set_all("mute nodes", mute);
            self.problems.set_all("masquerade", self.nat.errors());
            // A link that refused the programs may accept them now.
            self.attach(now);
        }
        self.tell_connections();
        self.end_unheard_capture();
        self.health.record_turn();
        self.health.set_ready(self.missing_for_readiness());
    }

    /// Whether a node has died since the last election, or the allocator has fallen silent. This is checked at every turn, as a heartbeat changes when a
    /// node counts as dead, but triggers no reconcile.
    fn has_lost_node(&self, now: Moment) -> bool {
        self.election.alive.iter().any(|node| !self.state.is_alive(node, now))
            || self.election.allocator_turns != self.state.allocator_turns(now)
    }

    /// Gives the datapath the whole hold time from now on, as the agent ends.
    pub(super) fn extend_deadline_on_exit(&mut self) {
        if self.are_maps_current() {
            self.push_deadline(self.clock.now());
        }
        self.save_final_snapshot();
    }

    /// Whether the datapath's deadline may be extended. Maps that an earlier run left behind, and whose deadline has
    /// passed, are outdated: they must be programmed first.
    fn are_maps_current(&self) -> bool {
        self.is_programmed || !self.datapath.deadline_passed()
    }

    /// Why this node is not ready for traffic; None: it is.
    pub(super) fn missing_for_readiness(&self) -> Option<String> {
        let listed = &self.state.inputs.listed_kinds;
        let missing: Vec<&str> =
            Kind::ALL.iter().filter(|kind| !listed.contains(kind)).map(|kind| kind.name()).collect();
        if !missing.is_empty() {
            let waits = format!("waiting for the initial list of {}", missing.join(", "));
            Some(self.state.inputs.watch_errors.values().next().map_or(waits.clone(), |why| format!("{waits}: {why}")))
        } else if !self.is_programmed {
            Some("the maps are not programmed yet".to_owned())
        } else if !node_status::report(&self.state, true, false, 0).ready {
            Some("no link with the programs attached is up".to_owned())
        } else if !self.has_peer_tables() {
            Some("waiting for the other nodes' forwarding tables".to_owned())
        } else {
            None
        }
    }

    pub(super) fn push_deadline(&mut self, now: Moment) {
        let hold = self.settings.hold_time;
        self.next_deadline_push = Moment(now.0 + MAX_PUSH_INTERVAL.min(hold / 10));
        let pushed = self.datapath.push_deadline(hold);
        self.problems.set("deadline", pushed.err());
    }

    fn scan_flows(&mut self) {
        self.problems.set_all("rp_filter", self.state.links.keys().filter_map(|link| reverse_path_problem(link)));
        let (ports, addresses) = (self.forwarding.services.len(), self.forwarding.vips.len());
        let (scan, udp_flows) = (&self.flow_scan, abi::udp_share(self.datapath.max_flows()[0]));
        let [slots, most_slots] = self.datapath.slots();
        let shorten = "shorten sessionAffinityConfig.clientIP.timeoutSeconds";
        self.problems.set_all(
            "tables",
            full_tables([
                ("ports of Services", ports, self.datapath.max_services(), "use fewer ports"),
                ("addresses", addresses, abi::MAX_VIPS, "let Services share addresses"),
                ("clients' affinities", scan.affinities, abi::MAX_AFFINITIES, shorten),
                ("affinities of UDP", scan.udp_affinities as usize, abi::udp_share(abi::MAX_AFFINITIES), shorten),
                (
                    "flows of UDP",
                    scan.udp_flows as usize,
                    udp_flows,
                    "unless a flood invents them, set a larger `--flows`",
                ),
                ("slots of Maglev tables", slots as usize, most_slots, "give the agent's pod or its node more memory"),
            ]),
        );
        if let Ok(replies) = self.datapath.packets(&[abi::Outcome::ReplyByOtherLink]) {
            let is_new = self.replies_by_other_links.replace(replies).is_some_and(|before| replies > before);
            self.problems.set("return path", is_new.then(|| return_path_problem(self.state.links.values())));
        }
        match self.datapath.scan_flows() {
            Ok(scan) => {
                let now = self.clock.now();
                if scan.has_left_some {
                    self.next_scan = Moment(now.0 + BUSY_SCAN_INTERVAL);
                }
                self.problems.set("flow table", full_flow_table(scan.flows, self.datapath.max_flows()[0]));
                self.problems.set("takeover", takeover_problem(scan.breaks_at_takeover));
                self.flow_scan = scan;
                self.publish_tables(now);
                if self.has_unneeded_tables(now) {
                    self.debounce.no_later_than(now);
                }
                self.problems.clear("flows");
            }
            Err(error) => self.problems.set("flows", Some(error)),
        }
    }

    /// VIPs that this node leads, according to the maps.
    pub(super) fn led_vips(&self) -> BTreeSet<IpAddr> {
        self.election.vips.keys().copied().filter(|vip| self.is_answered(*vip)).collect()
    }
}
