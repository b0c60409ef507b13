//! Finds the node problems that need polling, or are too costly to derive in each reconcile. They affect no decision.
//! This module collects the facts, and [`local`] words them.

use std::time::Duration;

use announcer_core::{
    health::{bypassed_rules, drops::DropMonitor, egress::egress_problems, local},
    problem::{Object, ObjectKind, Problem},
    state::{ClusterState, Moment},
};
use announcer_ebpf::abi::Outcome;

use super::{Agent, Platform};
use crate::map_sync::{FlowScan, MapSync};

/// Grace period after startup during which unanswered probes are not reported.
const PROBE_GRACE_PERIOD: Duration = Duration::from_secs(30);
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
    pub(super) fn run(&mut self, agent: &Agent<impl Platform>, now: Moment) {
        let Agent { state, maps, platform, .. } = agent;
        let node = ObjectKind::Node.named(&state.node_name);
        let mut problems = platform.task_problems();
        problems.extend(platform.bgp_sessions().problems());
        problems.extend(map_problems(agent, &node));
        problems.extend(local::peer_problems(state, agent.forwarding(), agent.settings.tunnel_port, now));
        problems.extend(filter_problems(agent));
        // Most nodes have no such pod, and need not visit their Services.
        if maps.sync.egress_pods().next().is_some() {
            problems.extend(egress_problems(state, agent.forwarding(), now));
        }
        if maps.probe_keys() != [[0; 2]; 2] && are_probes_unanswered(agent, now) {
            problems.push(local::unanswered_probes(&node));
        }
        if agent.election().is_allocator {
            problems.extend(local::competing_allocator(state, now));
        }
        if let Some(replies) = platform.packets(Outcome::ReplyByOtherLink, maps.sync.store())
            && self.replies_by_other_links.replace(replies).is_some_and(|before| replies > before)
        {
            self.asymmetric_at = Some(now);
        }
        if self.asymmetric_at.is_some_and(|at| now.since(at) < ASYMMETRY_HOLD_DOWN) {
            problems.extend(local::asymmetric_routing(state, &node));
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
fn map_problems(agent: &Agent<impl Platform>, node: &Object) -> Vec<Problem> {
    let FlowScan { flows, udp_flows, affinities, udp_affinities, breaks_at_failover, .. } = *agent.maps.flow_scan();
    let max_flows = agent.settings.max_flows;
    let [slots, max_slots] = agent.maps.sync.slots();
    let usage = local::TableUsage { flows, udp_flows, max_flows, affinities, udp_affinities, slots, max_slots };
    let mut problems = local::table_problems(node, agent.forwarding(), &usage);
    if breaks_at_failover {
        problems.push(local::broken_failover(node));
    }
    problems
}

/// Whether no other node answers liveness probes, although the datapath has been running for a while.
fn are_probes_unanswered(agent: &Agent<impl Platform>, now: Moment) -> bool {
    let is_overdue = agent.maps.programmed_at.is_some_and(|at| now.since(at) > PROBE_GRACE_PERIOD);
    let is_on_segment = |node: &str| agent.forwarding().is_on_segment(node);
    is_overdue && agent.state.membership.reaches_no_datapath(now, is_on_segment)
}

/// Returns the problems of this node's reverse path filters and firewall rules.
fn filter_problems(agent: &Agent<impl Platform>) -> Vec<Problem> {
    let (state, platform, forwarding) = (&agent.state, &agent.platform, agent.forwarding());
    // A VIP is announced on an interface without an IPv4 address only if it is in no other interface's subnet.
    let has_outside_vip = forwarding.vips.keys().any(|vip| vip.is_ipv4() && state.on_link_interface(*vip).is_none());
    let mut problems = Vec::new();
    for link in state.host.links.values() {
        problems.extend(local::reverse_path_problem(link, has_outside_vip, |name| platform.rp_filter(name)));
    }
    if state.host.uses_kube_proxy && forwarding.vips.values().any(|vip| !vip.passthrough) {
        let bridges = state.host.links.keys().filter(|name| platform.has_bridge_netfilter(name));
        problems.extend(bridges.map(|name| local::bridge_netfilter(name)));
    }
    problems.extend(bypassed_rules::warnings(state, forwarding, &platform.filtered_destinations()));
    problems
}
