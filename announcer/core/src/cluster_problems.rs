//! What is wrong in the cluster, worst first, each with its remedy: for `announcer status`.

use std::{net::IpAddr, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    bgp::{BgpAnnouncement, announcement},
    names,
    state::{ClusterState, Condition, Endpoint, Moment},
};

/// Most problems of one kind of object; of the others only their number is told.
const MOST: usize = 20;
/// How long this node's own heartbeat may be overdue before that is told.
const HEARTBEAT_OVERDUE: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something that should work does not.
    Error,
    /// It works, but something is likely to fail.
    Warning,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterProblem {
    pub severity: Severity,
    /// The object that it is about, such as `node n1` or `Service shop/web`.
    pub about: String,
    pub message: String,
}

/// All problems that this agent knows of, errors first.
#[must_use]
pub fn cluster_problems(state: &ClusterState, now: Moment) -> Vec<ClusterProblem> {
    let mut problems = Vec::new();
    let mut add = |severity, about: String, message: String| {
        problems.push(ClusterProblem { severity, about, message });
    };
    for (kind, error) in &state.inputs.watch_errors {
        add(Severity::Error, "API server".to_owned(), format!("watch of {kind}: {error}"));
    }
    // A watch does not notice soon that its packets are dropped.
    if state.inputs.watch_errors.is_empty() && now.since(state.judgement_time(now)) > HEARTBEAT_OVERDUE {
        let node = &state.node_name;
        let message =
            format!("the heartbeats of {node} do not come back, so its agent may miss changes: see that agent's log");
        add(Severity::Error, "API server".to_owned(), message);
    }
    if let Some(error) = &state.peering.error {
        add(Severity::Warning, "agents".to_owned(), error.clone());
    }
    for (node, heartbeat) in &state.heartbeats {
        let about = || format!("node {node}");
        let is_agent_away = !state.is_agent_present(node) || state.datapath_of(node).agent_absent;
        if !state.is_alive(node, now) {
            let pods = "see `kubectl -n announcer-system get pods -o wide`, if the node itself is up";
            add(
                Severity::Error,
                about(),
                format!("does not answer; other nodes have taken over its addresses: {pods}"),
            );
        } else if is_agent_away && !heartbeat.report.leaving {
            let why = "its agent does not answer; the node forwards as before until its hold time ends, and learns of no change: see \
                       `kubectl -n announcer-system get pods -o wide`";
            add(Severity::Error, about(), why.to_owned());
        } else if !heartbeat.report.ready && !heartbeat.report.leaving {
            let why = "its datapath takes no traffic; `announcer status --node` there says why";
            add(Severity::Error, about(), why.to_owned());
        }
        heartbeat.report.problems.iter().for_each(|problem| add(Severity::Warning, about(), problem.clone()));
    }
    for (name, service) in &state.services {
        for condition in service.conditions.iter().filter(|condition| is_bad(condition)) {
            add(Severity::Error, format!("Service {name}"), condition.message.clone());
        }
        let takes_connections = |endpoint: &Endpoint| endpoint.ready || endpoint.serving;
        let is_served = service.ingress.iter().any(|ingress| state.vip_leases.contains_key(&ingress.ip));
        if is_served
            && !service.is_cilium_proxy()
            && !state.endpoints.get(name).is_some_and(|all| all.iter().any(takes_connections))
        {
            let message = format!("no pod takes its connections: `announcer explain {name}` says why");
            add(Severity::Warning, format!("Service {name}"), message);
        }
    }
    for (name, pool) in &state.pools {
        let about = || format!("pool {name}");
        if let Some(ready) = pool.conditions.iter().find(|one| one.kind == names::CONDITION_READY && !one.status) {
            add(Severity::Warning, about(), ready.message.clone());
        }
        let counts = pool.counts.unwrap_or_default();
        for (family, [total, available, _]) in [("IPv4", counts.v4), ("IPv6", counts.v6)] {
            if total > 0 && available == 0 {
                let message = format!("all {total} {family} addresses are in use: add a block before the next Service");
                add(Severity::Warning, about(), message);
            }
        }
    }
    for (vip, lease) in state.vip_leases.iter().filter(|(vip, _)| state.leader(**vip).0.is_none()) {
        let is_told = lease.services.iter().filter_map(|name| state.services.get(name)).any(|service| {
            service.conditions.iter().any(is_bad) || service.ingress.iter().all(|ingress| ingress.ip != *vip)
        });
        let is_routed = || matches!(announcement(state, *vip, &lease.services), BgpAnnouncement::By(_));
        if !is_told && !lease.services.is_empty() && !is_routed() {
            add(Severity::Error, address(*vip), format!("no node announces it: `announcer explain {vip}` says why"));
        }
    }
    problems.sort();
    shortened(problems)
}

fn address(vip: IpAddr) -> String {
    format!("address {vip}")
}

/// Whether one of announcer's conditions of a Service tells of a fault.
fn is_bad(condition: &Condition) -> bool {
    match condition.kind.as_str() {
        names::CONDITION_IPAM | names::CONDITION_ANNOUNCED => !condition.status,
        names::CONDITION_ADDRESS_CONFLICT => condition.status,
        _ => false,
    }
}

/// Leaves out what does not fit on a screen: a missing pool concerns every Service.
fn shortened(problems: Vec<ClusterProblem>) -> Vec<ClusterProblem> {
    let kind =
        |problem: &ClusterProblem| (problem.severity, problem.about.split(' ').next().unwrap_or_default().to_owned());
    let mut shown = Vec::new();
    for same in problems.chunk_by(|a, b| kind(a) == kind(b)) {
        shown.extend(same.iter().take(MOST).cloned());
        if let (Some(first), more @ 1..) = (same.first(), same.len().saturating_sub(MOST)) {
            let (severity, about) = kind(first);
            shown.push(ClusterProblem { severity, about, message: format!("{more} more like these") });
        }
    }
    shown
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
    fn errors_come_first_and_a_flood_of_them_is_cut() {
        let mut state = ClusterState::new("n1");
        assert_eq!(cluster_problems(&state, Moment::default()), []);

        let report = NodeReport { ready: true, problems: vec!["eth1 is down".to_owned()], ..NodeReport::default() };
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
        let problems = cluster_problems(&state, Moment::default());
        let of = |about: &str| problems.iter().filter(|problem| problem.about.starts_with(about)).count();
        assert_eq!((of("Service"), of("node"), of("pool")), (MOST + 1, 1, 1));
        assert!(problems.is_sorted_by_key(|problem| problem.severity));
        assert!(problems.iter().any(|problem| problem.message == "10 more like these"), "{problems:#?}");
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
    fn a_dead_agent_is_an_error_though_its_datapath_answers() {
        let problems = |agent, agent_absent, leaving| {
            let mut state = two_nodes();
            state.peering.peers.insert("n2".to_owned(), Peer { agent, ..Peer::default() });
            state.datapaths.insert(
                "n2".to_owned(),
                DatapathHealth { liveness: Liveness::Alive, agent_absent, silent_since: None },
            );
            state.heartbeats.get_mut("n2").unwrap().report.leaving = leaving;
            cluster_problems(&state, Moment::default())
        };
        for found in [problems(Liveness::Dead, false, false), problems(Liveness::Unknown, true, false)] {
            let [ClusterProblem { severity: Severity::Error, about, message }] = &found[..] else {
                panic!("{found:?}")
            };
            assert!(about == "node n2" && message.starts_with("its agent does not answer"), "{found:?}");
        }
        assert_eq!(problems(Liveness::Alive, false, false), []);
        assert_eq!(problems(Liveness::Unknown, false, false), [], "agents without a key never hear each other");
        assert_eq!(problems(Liveness::Dead, false, true), [], "it has handed over and ended");
    }

    #[test]
    fn an_api_server_that_falls_silent_is_an_error() {
        let at = |seconds| cluster_problems(&two_nodes(), Moment(Duration::from_secs(seconds)));
        assert_eq!(at(25), []);
        let found = at(26);
        assert!(
            matches!(&found[..], [ClusterProblem { severity: Severity::Error, about, .. }] if about == "API server"),
            "{found:?}"
        );
    }
}
