//! Collects the problems of the whole cluster for `announcer status`.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    bgp::{BgpAnnouncement, announcement},
    election::local_endpoints::is_passthrough_vip,
    forwarding::tunnels,
    names,
    problem::{Object, ObjectKind, Problem, ProblemKind, Severity, truncate},
    state::{CiliumXdp, ClusterState, Condition, Endpoint, Moment, ProxyState},
};

/// Maximum number of problems listed per combination of severity and object kind.
const MAX_PER_GROUP: usize = 20;
/// How long the API server may be late in sending back this node's own heartbeat Lease update before a problem is
/// reported.
const HEARTBEAT_OVERDUE: Duration = Duration::from_secs(10);

/// Returns one problem for each failing API watch.
pub fn watch_problems(state: &ClusterState) -> impl Iterator<Item = Problem> {
    state.inputs.watch_errors.iter().map(|(kind, error)| {
        Problem::new(ProblemKind::WatchFailed, ObjectKind::ApiServer, format!("cannot watch {kind}: {error}"))
    })
}

/// Returns all problems known to this agent, with errors before warnings.
#[must_use]
pub fn cluster_problems(state: &ClusterState, now: Moment) -> Vec<Problem> {
    let mut problems: Vec<Problem> = watch_problems(state).chain(tunnels::firewall_warning(state, now)).collect();
    for (node, heartbeat) in &state.heartbeats {
        // A node's own problems are warnings for the cluster. If they make the node unready, that is a separate error.
        problems.extend(heartbeat.report.problems.iter().map(|problem| Problem {
            severity: Severity::Warning,
            object: ObjectKind::Node.named(node),
            ..problem.clone()
        }));
    }
    let mut add = |kind, object: Object, message: String| problems.push(Problem::new(kind, object, message));
    // A watch takes a long time to notice that its packets are being dropped.
    if state.inputs.watch_errors.is_empty() && now.since(state.judgement_time(now)) > HEARTBEAT_OVERDUE {
        let node = &state.node_name;
        let message = format!(
            "node {node} is not receiving updates of its own heartbeat Lease from the API server, so its view of \
             the cluster may be stale; check the agent's log on that node"
        );
        add(ProblemKind::HeartbeatOverdue, ObjectKind::ApiServer.into(), message);
    }
    if let Some(error) = &state.peering.error {
        add(ProblemKind::PeeringFailed, ObjectKind::Cluster.into(), error.clone());
    }
    for (node, heartbeat) in &state.heartbeats {
        let object = ObjectKind::Node.named(node);
        let is_agent_down = !state.is_agent_present(node) || state.datapath_of(node).agent_absent;
        let pods = "`kubectl -n announcer-system get pods -o wide`";
        if !state.is_alive(node, now) {
            let message = format!("node is unreachable and its VIPs have failed over; if the node is up, check {pods}");
            add(ProblemKind::NodeDown, object, message);
        } else if is_agent_down && !heartbeat.report.leaving {
            let message = format!(
                "agent is not responding; the node keeps forwarding with its last configuration until --hold-time \
                 expires; check {pods}"
            );
            add(ProblemKind::AgentDown, object, message);
        } else if !heartbeat.report.ready && !heartbeat.report.leaving {
            let message = format!("datapath is not ready; run `kubectl announcer status --node {node}` for details");
            add(ProblemKind::NodeNotReady, object, message);
        } else if heartbeat.report.proxy != ProxyState::Ready && has_passthrough_vip(state) {
            let message = "kube-proxy or Cilium is not ready, so the node takes over no VIP in passthrough mode while \
                           another node can; check that proxy's pod on the node";
            add(ProblemKind::ProxyNotReady, object, message.to_owned());
        }
    }
    for (name, service) in &state.services {
        for condition in service.conditions.iter().filter(|condition| is_bad(condition)) {
            add(ProblemKind::ServiceConditionFailed, ObjectKind::Service.named(name), condition.message.clone());
        }
        let takes_connections = |endpoint: &Endpoint| endpoint.ready || endpoint.serving;
        let is_served = service.ingress.iter().any(|ingress| state.served_vip_lease(ingress.ip).is_some());
        if is_served
            && !service.is_cilium_proxy()
            && !state.endpoints.get(name).is_some_and(|all| all.iter().any(takes_connections))
        {
            let message = format!("Service has no ready endpoints; run `announcer explain {name}` for details");
            add(ProblemKind::NoEndpoints, ObjectKind::Service.named(name), message);
        }
    }
    for (name, pool) in &state.pools {
        if let Some(ready) = pool.conditions.iter().find(|one| one.kind == names::CONDITION_READY && !one.status) {
            add(ProblemKind::PoolNotReady, ObjectKind::Pool.named(name), ready.message.clone());
        }
        let counts = pool.counts.unwrap_or_default();
        for (family, [total, available, _]) in [("IPv4", counts.v4), ("IPv6", counts.v6)] {
            if total > 0 && available == 0 {
                let message = format!(
                    "all {total} {family} addresses of the pool are in use; add a range to the pool's \
                         spec.blocks"
                );
                add(ProblemKind::PoolExhausted, ObjectKind::Pool.named(name), message);
            }
        }
    }
    for (vip, lease) in state.served_vip_leases().filter(|(vip, _)| state.leader(**vip).0.is_none()) {
        let is_reported = lease.services.iter().filter_map(|name| state.services.get(name)).any(|service| {
            service.conditions.iter().any(is_bad) || service.ingress.iter().all(|ingress| ingress.ip != *vip)
        });
        let is_routed = || matches!(announcement(state, *vip, &lease.services), BgpAnnouncement::By(_));
        if !is_reported && !lease.services.is_empty() && !is_routed() {
            let message = format!("not announced by any node; run `announcer explain {vip}` for details");
            add(ProblemKind::VipNotAnnounced, ObjectKind::Vip.named(vip), message);
        }
    }
    problems.sort();
    problems
}

fn has_passthrough_vip(state: &ClusterState) -> bool {
    let is_accelerated = state.cilium.xdp == CiliumXdp::Used;
    state.served_vip_leases().any(|(vip, lease)| is_passthrough_vip(state, *vip, lease, is_accelerated))
}

/// Whether `condition` is one of the conditions that announcer sets on a Service, and indicates a failure.
fn is_bad(condition: &Condition) -> bool {
    match condition.kind.as_str() {
        names::CONDITION_IPAM | names::CONDITION_ANNOUNCED => !condition.status,
        names::CONDITION_ADDRESS_CONFLICT => condition.status,
        _ => false,
    }
}

/// Returns the cluster's problems, truncated for display, and the number of problems that are not listed. That number
/// includes the problems that nodes had already omitted from their own reports.
#[must_use]
pub fn summary(state: &ClusterState, now: Moment) -> (Vec<Problem>, usize) {
    let mut groups = BTreeMap::<(Severity, ObjectKind), Vec<Problem>>::new();
    for problem in cluster_problems(state, now) {
        groups.entry((problem.severity, problem.object.kind)).or_default().push(problem);
    }
    let by_nodes = state.heartbeats.values().map(|heartbeat| heartbeat.report.omitted_problems);
    let cut = groups.values_mut().map(|group| truncate(group, MAX_PER_GROUP));
    let omitted = by_nodes.chain(cut).fold(0, usize::saturating_add);
    (groups.into_values().flatten().collect(), omitted)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{
        DatapathHealth, Heartbeat, Liveness, Node, NodeReport, ObjectName, Peer, Pool, PoolCounts, Service,
    };

    fn condition(kind: &str, status: bool, message: &str) -> Condition {
        let (reason, message) = (String::new(), message.to_owned());
        Condition { kind: kind.to_owned(), status, reason, message, observed_generation: None, last_transition: None }
    }

    #[test]
    fn summary_lists_errors_first_and_counts_omitted_problems() {
        let mut state = ClusterState::new("n1");
        assert_eq!(cluster_problems(&state, Moment::default()), []);

        let problems =
            vec![Problem::new(ProblemKind::AttachFailed, ObjectKind::Interface.named("eth1"), "eth1 is down")];
        let report = NodeReport { ready: true, problems, omitted_problems: 2, ..NodeReport::default() };
        state.heartbeats.insert("n1".to_owned(), Heartbeat { report, ..Heartbeat::default() });
        state.nodes.insert("n1".to_owned(), Node::default());
        let counts = Some(PoolCounts { v4: [4, 0, 4], v6: [0; 3] });
        state.pools.insert("lan".to_owned(), Pool { counts, ..Pool::default() });
        let conditions = vec![
            condition(names::CONDITION_IPAM, false, "no pool"),
            condition(names::CONDITION_ADDRESS_CONFLICT, false, "over"),
            condition("other/Ready", false, "not ours"),
        ];
        for n in 0..30 {
            let name = ObjectName { namespace: "shop".to_owned(), name: format!("web{n}") };
            state.services.insert(name, Service { conditions: conditions.clone(), ..Service::default() });
        }
        let (problems, omitted) = summary(&state, Moment::default());
        let of = |kind, severity| problems.iter().filter(|one| (one.kind, one.severity) == (kind, severity)).count();
        assert_eq!(of(ProblemKind::ServiceConditionFailed, Severity::Error), MAX_PER_GROUP);
        assert_eq!(of(ProblemKind::AttachFailed, Severity::Warning), 1);
        assert_eq!(of(ProblemKind::PoolExhausted, Severity::Warning), 1);
        assert!(problems.is_sorted_by_key(|problem| problem.severity));
        assert_eq!((problems.len(), omitted), (MAX_PER_GROUP + 2, 10 + 2));
    }

    #[test]
    fn hypervisor_firewall_is_reported_once_with_sysctl_hint() {
        let mut state = two_nodes();
        state.heartbeats.get_mut("n2").unwrap().report.hypervisor_firewall =
            crate::state::HypervisorFirewall::Connections;
        let found = cluster_problems(&state, Moment::default());
        let [Problem { severity: Severity::Warning, kind: ProblemKind::HypervisorFirewall, message, .. }] = &found[..]
        else {
            panic!("{found:?}")
        };
        assert!(message.contains("net.netfilter.nf_conntrack_tcp_be_liberal=1"), "{message}");
    }

    fn two_nodes() -> ClusterState {
        let mut state = ClusterState::new("n1");
        for node in ["n1", "n2"] {
            let report = NodeReport { ready: true, ..NodeReport::default() };
            state.heartbeats.insert(node.to_owned(), Heartbeat { report, ..Heartbeat::default() });
        }
        state
    }

    #[test]
    fn dead_agent_is_reported_as_error_even_if_its_datapath_responds() {
        let problems = |agent, agent_absent, leaving| {
            let mut state = two_nodes();
            state.peering.peers.insert("n2".to_owned(), Peer { agent, ..Peer::default() });
            state.datapaths.insert(
                "n2".to_owned(),
                DatapathHealth { liveness: Liveness::Alive, agent_absent, ..DatapathHealth::default() },
            );
            state.heartbeats.get_mut("n2").unwrap().report.leaving = leaving;
            cluster_problems(&state, Moment::default())
        };
        for found in [problems(Liveness::Dead, false, false), problems(Liveness::Unknown, true, false)] {
            let [Problem { severity: Severity::Error, kind: ProblemKind::AgentDown, object, .. }] = &found[..] else {
                panic!("{found:?}")
            };
            assert_eq!(*object, ObjectKind::Node.named("n2"));
        }
        assert_eq!(problems(Liveness::Alive, false, false), []);
        assert_eq!(problems(Liveness::Unknown, false, false), [], "agents without a key do not communicate");
        assert_eq!(problems(Liveness::Dead, false, true), [], "the agent shut down gracefully");
    }

    #[test]
    fn unready_proxy_is_reported_only_if_passthrough_vip_exists() {
        let mut state = two_nodes();
        state.heartbeats.get_mut("n2").unwrap().report.proxy = ProxyState::Starting;
        let name = ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() };
        let lease = crate::state::VipLease { services: [name.clone()].into(), ..Default::default() };
        state.vip_leases.insert([192, 0, 2, 1].into(), lease);
        for (mode, kinds) in [("dsr", vec![]), ("passthrough", vec![ProblemKind::ProxyNotReady])] {
            let annotations = [(names::FORWARDING_ANNOTATION.to_owned(), mode.to_owned())].into();
            state.services.insert(name.clone(), Service { annotations, ..Service::default() });
            let found = cluster_problems(&state, Moment::default());
            assert_eq!(found.iter().map(|problem| problem.kind).collect::<Vec<_>>(), kinds);
        }
    }

    #[test]
    fn unresponsive_api_server_is_reported_as_error() {
        let at = |seconds| cluster_problems(&two_nodes(), Moment(Duration::from_secs(seconds)));
        assert_eq!(at(25), []);
        let found = at(26);
        assert!(
            matches!(&found[..], [Problem { severity: Severity::Error, kind: ProblemKind::HeartbeatOverdue, .. }]),
            "{found:?}"
        );
    }
}
