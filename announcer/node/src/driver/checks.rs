//! Finds the node problems that need polling, or are too costly to derive in each reconcile. They affect no decision,
//! and each message includes the fix.

use std::time::Duration;

use announcer_core::{
    explain::connections::strict_filter,
    forwarding::{entry_links, tunnels},
    health::{bypassed_rules, drops::DropMonitor, egress::egress_problems, path_problems::path_problems},
    problem::{Object, ObjectKind, Problem, ProblemKind},
    state::{ClusterState, Connectivity, Family, HypervisorFirewall, Link, Liveness, Moment, limits::CLUSTER_PORTS},
};
use announcer_ebpf::abi::{self, Outcome};

use super::{Platform, controller::Controller, maps::Maps};
use crate::map_sync::{MapSync, Store};

/// Grace period after startup during which unanswered probes are not reported.
const PROBE_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The `rp_filter` value for strict mode (RFC 3704), which drops a packet if the route back to its source uses another
/// interface.
const STRICT: u8 = 1;
/// Time for which asymmetric routing stays reported, so that the warning does not flap with sparse traffic.
const ASYMMETRY_HOLD_DOWN: Duration = Duration::from_secs(60);

/// The results of the last round of checks, and the counter values that the next round compares with.
#[derive(Debug, Default)]
pub(super) struct PeriodicChecks {
    problems: Vec<Problem>,
    drops: DropMonitor,
    /// The result of the last sample of `drops`, which has a longer interval.
    drop_problems: Vec<Problem>,
    /// The counter of [`Outcome::ReplyByOtherLink`].
    replies_by_other_links: Option<u64>,
    /// When that counter last grew.
    asymmetric_at: Option<Moment>,
}

impl PeriodicChecks {
    /// Runs all checks, and replaces the previous results.
    pub(super) fn run<P: Platform>(
        &mut self,
        controller: &Controller,
        maps: &Maps<P::Store>,
        platform: &P,
        now: Moment,
    ) {
        let state = controller.state();
        let node = ObjectKind::Node.named(&state.node_name);
        let mut problems = platform.task_problems();
        problems.extend(platform.bgp_sessions().problems());
        problems.extend(map_problems(controller, maps, &node));
        problems.extend(peer_problems(controller, &node, now));
        problems.extend(filter_problems(controller, platform));
        // Most nodes have no such pod, and need not visit their Services.
        if maps.sync.egress_pods().next().is_some() {
            problems.extend(egress_problems(state, controller.forwarding(), now));
        }
        if maps.probe_keys() != [[0; 2]; 2] {
            problems.extend(Problem::each(
                ProblemKind::ProbesUnanswered,
                &node,
                unanswered_probes_problem(controller, now),
            ));
        }
        if controller.election().is_allocator {
            problems.extend(state.objects.overwrites.problem(now));
        }
        if let Some(replies) = platform.packets(Outcome::ReplyByOtherLink, maps.sync.store())
            && self.replies_by_other_links.replace(replies).is_some_and(|before| replies > before)
        {
            self.asymmetric_at = Some(now);
        }
        if self.asymmetric_at.is_some_and(|at| now.since(at) < ASYMMETRY_HOLD_DOWN) {
            problems.extend(Problem::each(ProblemKind::AsymmetricReturnPath, &node, return_path_problem(state)));
        }
        self.problems = problems;
        if self.drops.is_due(now) {
            self.sample_drops(state, &maps.sync, platform, now);
        }
    }

    fn sample_drops<P: Platform>(&mut self, state: &ClusterState, maps: &MapSync<P::Store>, platform: &P, now: Moment) {
        let outcomes: Option<Vec<_>> =
            Outcome::ALL.iter().map(|outcome| Some((*outcome, platform.packets(*outcome, maps.store())?))).collect();
        if let (Some(outcomes), Some(vips)) = (outcomes, platform.vip_counters(maps)) {
            self.drop_problems = self.drops.sample(state, &outcomes, &vips, now);
        }
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.problems.iter().chain(&self.drop_problems).cloned()
    }
}

/// Returns the problems that the usage of the maps and the last flow table scan show.
fn map_problems(controller: &Controller, maps: &Maps<impl Store>, node: &Object) -> Vec<Problem> {
    let max_flows = controller.settings().max_flows;
    let (ports, addresses) = (controller.forwarding().services.len(), controller.forwarding().vips.len());
    let (scan, udp_flows) = (maps.flow_scan(), abi::udp_share(max_flows));
    let [slots, max_slots] = maps.sync.slots();
    let shorten = "shorten sessionAffinityConfig.clientIP.timeoutSeconds";
    let tables = full_tables([
        ("Service ports", ports, CLUSTER_PORTS, "reduce the number of Service ports"),
        ("VIPs", addresses, abi::MAX_VIPS, "use fewer VIPs by sharing IP addresses between Services"),
        ("session affinity entries", scan.affinities, abi::MAX_AFFINITIES, shorten),
        ("UDP session affinity entries", scan.udp_affinities as usize, abi::udp_share(abi::MAX_AFFINITIES), shorten),
        (
            "UDP flows",
            scan.udp_flows as usize,
            udp_flows,
            "increase `--flows`, unless the cause is a flood of spoofed packets",
        ),
        ("Maglev table slots", slots as usize, max_slots, "raise the agent's memory limit or add memory to the node"),
    ]);
    [
        Problem::each(ProblemKind::TableNearlyFull, node, tables),
        Problem::each(ProblemKind::FlowTableNearlyFull, node, full_flow_table(scan.flows, max_flows)),
        Problem::each(ProblemKind::FailoverBrokeConnections, node, failover_problem(scan.breaks_at_failover)),
    ]
    .concat()
}

/// Returns the problems of the other nodes' heartbeats, and of the paths to those nodes.
fn peer_problems(controller: &Controller, node: &Object, now: Moment) -> Vec<Problem> {
    let state = controller.state();
    let tunnel = hypervisor_firewall_problem(tunnels::refused(state, now), controller.forwarding().uses_tunnels);
    let mut problems = Problem::each(ProblemKind::TunnelRequired, node, tunnel);
    problems.extend(path_problems(state, controller.forwarding()));
    for (link, connectivity) in state.membership.own_report().into_iter().flat_map(|own| &own.connectivity) {
        if *connectivity == Connectivity::Isolated {
            let message = format!("no other node and no gateway answers on {link}; check the switch ports and VLANs");
            problems.push(Problem::new(ProblemKind::ProbesUnanswered, ObjectKind::Interface.named(link), message));
        }
    }
    problems.extend(tunnels::firewall_warning(state, now));
    // A responding agent proves that the port is open, whatever the last firewall trial found.
    if !state.membership.peering().peers.values().any(|peer| peer.agent == Liveness::Alive) {
        let blocked = peer_port_problem(state.host.hypervisor_firewall, controller.settings().tunnel_port);
        problems.extend(Problem::each(ProblemKind::PeerPortBlocked, node, blocked));
    }
    for node in state.membership.nodes_without_heartbeat(now) {
        let message = format!(
            "node {node} is reachable but is not renewing its heartbeat Lease; check that its agent is running \
                 and can reach the API server"
        );
        problems.push(Problem::new(ProblemKind::HeartbeatMissing, ObjectKind::Node.named(node), message));
    }
    problems
}

/// Returns the problems of this node's reverse path filters and firewall rules.
fn filter_problems(controller: &Controller, platform: &impl Platform) -> Vec<Problem> {
    let (state, forwarding) = (controller.state(), controller.forwarding());
    // A VIP is announced on an interface without an IPv4 address only if it is in no other interface's subnet.
    let has_outside_vip = forwarding.vips.keys().any(|vip| vip.is_ipv4() && state.on_link_interface(*vip).is_none());
    let mut problems = Vec::new();
    for link in state.host.links.values() {
        let message = reverse_path_problem(link, has_outside_vip, |name| platform.rp_filter(name));
        problems.extend(Problem::each(ProblemKind::StrictRpFilter, &ObjectKind::Interface.named(&link.name), message));
    }
    if state.host.uses_kube_proxy && forwarding.vips.values().any(|vip| !vip.passthrough) {
        problems.extend(
            state.host.links.keys().filter(|name| platform.has_bridge_netfilter(name)).map(|name| bridge_problem(name)),
        );
    }
    for (object, message) in bypassed_rules::warnings(state, forwarding, &platform.filtered_destinations()) {
        problems.push(Problem::new(ProblemKind::FirewallRuleBypassed, object, message));
    }
    problems
}

/// Returns the warning about a bridge on which kube-proxy's rules translate requests to VIPs in `dsr` mode.
fn bridge_problem(name: &str) -> Problem {
    let message = format!(
        "kube-proxy translates requests on the bridge {name} before the datapath, so they lose their source IP or fail; \
         set the sysctls net.bridge.bridge-nf-call-iptables and net.bridge.bridge-nf-call-ip6tables to 0. If the CNI \
         uses a bridge, first run `ip link set cni0 type bridge nf_call_iptables 1 nf_call_ip6tables 1`"
    );
    Problem::new(ProblemKind::DatapathBypassed, ObjectKind::Interface.named(name), message)
}

/// Returns a warning if no other node answers liveness probes.
fn unanswered_probes_problem(controller: &Controller, now: Moment) -> Option<&'static str> {
    if now.since(controller.programmed_at()?) <= PROBE_GRACE_PERIOD {
        return None;
    }
    controller
        .state()
        .membership
        .reaches_no_datapath(now, |node| controller.forwarding().is_on_segment(node))
        .then_some(
            "no other node is responding to this agent's liveness probes, so failover relies on Kubernetes Leases \
         and takes up to 30 s instead of 0.3 s; check that firewalls and switches allow EtherType 0x88B5 and \
         the agents' UDP port between nodes",
        )
}

/// Returns a warning if reverse path filtering (`rp_filter`) on the interface may drop requests.
///
/// On an interface without an IPv4 address, loose mode drops the same packets as strict mode (`__fib_validate_source`
/// in net/ipv4/fib_frontend.c). That matters only if there are IPv4 VIPs on it, which `has_ipv4_vips` indicates.
fn reverse_path_problem(link: &Link, has_ipv4_vips: bool, read_setting: impl Fn(&str) -> Option<u8>) -> Option<String> {
    let name = &link.name;
    let (all, own): (u8, u8) = (read_setting("all")?, read_setting(name)?);
    if link.ipv4().is_some() {
        return is_strict(all, own).then(|| strict_filter(name));
    }
    (has_ipv4_vips && all.max(own) != 0).then(|| {
        format!(
            "interface {name} has rp_filter enabled but no IPv4 address, so the kernel drops requests that arrive on \
             it; set net/ipv4/conf/all/rp_filter and net/ipv4/conf/{name}/rp_filter to 0 on the node"
        )
    })
}

/// Returns a warning if the flow table is more than 80% full. `limit` is the table's capacity.
fn full_flow_table(flows: u64, limit: u32) -> Option<&'static str> {
    (flows > u64::from(limit / 5) * 4).then_some(
        "the flow table is over 80% full; once it is full, new connections may break when endpoints change. To \
         enlarge the table, increase `--flows`, run `announcer cleanup` on this node, then restart the agent",
    )
}

/// Returns a warning for each datapath table that is more than 80% full. Each table is given as (description, used,
/// capacity, remedy).
fn full_tables<const N: usize>(tables: [(&'static str, usize, u32, &'static str); N]) -> impl Iterator<Item = String> {
    let is_filling = |(_, used, capacity, _): &(_, usize, u32, _)| *used > (*capacity / 5 * 4) as usize;
    tables.into_iter().filter(is_filling).map(|(of, _, capacity, remedy)| {
        // With the exact count, each change would be logged and written to the heartbeat Lease.
        format!("a BPF map is nearly full: over 80% of {capacity} {of} are in use; {remedy}")
    })
}

/// Returns a warning if a hypervisor firewall drops traffic between nodes while UDP tunnels are disabled. `refused` is
/// the kind of traffic that is dropped; see [`announcer_core::forwarding::tunnels`].
fn hypervisor_firewall_problem(refused: HypervisorFirewall, uses_tunnels: bool) -> Option<String> {
    (refused.refuses() && !uses_tunnels).then(|| tunnels::missing(refused))
}

/// Returns a warning if the agents' UDP port is blocked. `found` is the result of this node's firewall detection.
fn peer_port_problem(found: HypervisorFirewall, port: u16) -> Option<String> {
    (found == HypervisorFirewall::Tunnels).then(|| {
        format!(
            "no other node is reachable over UDP (source and destination port {port}), so agents cannot \
             communicate or tunnel through hypervisor firewalls; allow this port between the nodes"
        )
    })
}

/// Returns a warning if most connections broke during the last failover.
fn failover_problem(breaks: bool) -> Option<&'static str> {
    breaks.then_some(
        "most connections broke during the last failover, because the hypervisor firewall of the node that took \
         over dropped packets that had no valid conntrack entry; set nf_conntrack_tcp_loose=1 and \
         nf_conntrack_tcp_be_liberal=1 on the hypervisors, or disable \"TCP strict\" in NSX",
    )
}

/// Returns the warning about asymmetric routing: replies leave through a different interface than the one on which the
/// requests arrived. Interfaces that receive packets only from other nodes need no gateway.
fn return_path_problem(state: &ClusterState) -> Option<String> {
    let lacks_router = |link: &&Link| [Family::V4, Family::V6].iter().any(|family| link.gateway(*family).is_none());
    let without: Vec<&str> =
        entry_links(state).into_iter().filter(lacks_router).map(|link| link.name.as_str()).collect();
    let message = format!(
        "asymmetric routing: replies to clients behind a router leave through a different interface than the requests \
         arrived on, so a stateful firewall or reverse-path filter will drop them. Add a default route for the \
         clients' IP family on {}, with a high metric so that the node's own traffic is unaffected",
        without.join(" and ")
    );
    (!without.is_empty()).then_some(message)
}

/// Whether the effective `rp_filter` is strict. The kernel uses the maximum of `conf/all/rp_filter` and the interface's
/// own value (see ip-sysctl).
fn is_strict(all: u8, link: u8) -> bool {
    all.max(link) == STRICT
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bpf_map_usage_above_80_percent_causes_warning() {
        assert!(full_flow_table(800, 1_000).is_none() && full_flow_table(801, 1_000).is_some());
        let tables = [("addresses", 800, 1_000, "share them"), ("ports", 9, 10, "use fewer")];
        let warnings: Vec<_> = full_tables(tables).collect();
        assert!(
            matches!(&warnings[..], [one] if ["80%", "10", "ports", "use fewer"].iter().all(|fact| one.contains(fact))),
            "{warnings:?}"
        );
    }

    #[test]
    fn effective_rp_filter_is_maximum_of_global_and_interface_settings() {
        assert!(is_strict(0, 1) && is_strict(1, 0) && is_strict(1, 1));
        assert!(!is_strict(0, 0) && !is_strict(1, 2) && !is_strict(2, 1));
    }

    #[test]
    fn missing_interface_causes_no_rp_filter_warning() {
        let link = Link { name: "no-such-link".to_owned(), ..Link::default() };
        assert_eq!(reverse_path_problem(&link, true, |name| (name == "all").then_some(STRICT)), None);
    }
}
