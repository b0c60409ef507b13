//! The reasons why kube-proxy or Cilium (passthrough mode) forwards a Service port instead of the datapath.
//!
//! The path depends on the current cluster state only, so all nodes switch as soon as they see a change, regardless of
//! when their agents started. Connections do not survive a switch. A delay would not save them: it would postpone the
//! reset, and let nodes whose timers differ forward the same Service on different paths.

/// The reason that a Service uses passthrough mode (kube-proxy or Cilium). `Display` gives the user-facing text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Passthrough {
    #[error("none of the Service's usable endpoints is on a node that runs announcer")]
    NoAnnouncer,
    #[error("the Service belongs to a Cilium Gateway or Ingress, which Cilium serves on each node")]
    CiliumProxy,
    #[error("the endpoints are not on cluster nodes, so kube-proxy or Cilium forwards the traffic")]
    NoNode,
    #[error(
        "Cilium's XDP load balancer (loadBalancer.acceleration) handles the traffic first; announcer only \
         announces the VIPs"
    )]
    CiliumFirst,
    #[error("announcer's datapath does not support SCTP")]
    Sctp,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        election::local_endpoints::uses_passthrough,
        forwarding::{
            DatapathOptions, Forwarding, Planner,
            tests::{cluster, endpoint, plan, terminating, web},
        },
        state::{Endpoint, ServicePort},
    };

    const KERNEL: Option<Passthrough> = Some(Passthrough::NoAnnouncer);

    fn paths(plan: &Forwarding) -> Vec<Option<Passthrough>> {
        plan.services.values().map(|backend| backend.passthrough).collect()
    }

    #[test]
    fn service_switches_between_ebpf_and_kube_proxy_as_endpoints_move() {
        // n2 runs announcer, and n9 does not.
        let (inside, outside) = (endpoint("n2", "10.244.2.5"), endpoint("n9", "10.244.9.5"));
        let unready = |endpoint: &Endpoint| Endpoint { ready: false, serving: false, ..endpoint.clone() };
        let (mut state, election) = cluster();
        let mut planner = Planner::default();
        for (endpoints, path) in [
            (vec![inside.clone()], None),
            (vec![terminating("n2", "10.244.2.5"), outside.clone()], None),
            (vec![unready(&inside), outside.clone()], KERNEL),
            (vec![unready(&inside)], None),
            (vec![outside.clone()], KERNEL),
            (vec![unready(&outside)], KERNEL),
            (vec![inside, outside], None),
        ] {
            state.endpoints.insert(web(), endpoints.clone());
            assert_eq!(paths(&planner.plan(&state, &election, DatapathOptions::default())), [path], "{endpoints:?}");
            let in_election = uses_passthrough(&state, &state.services[&web()], &Vec::from_iter(&endpoints));
            assert_eq!(in_election, path.is_some(), "{endpoints:?}");
        }
    }

    #[test]
    fn service_switches_to_ebpf_when_agent_starts_on_node_with_its_pods() {
        let (mut state, election) = cluster();
        state.endpoints.insert(web(), vec![endpoint("n2", "10.244.2.5")]);
        let mut planner = Planner::default();
        let (node, heartbeat) = state.heartbeats.remove_entry("n2").unwrap();
        assert_eq!(paths(&planner.plan(&state, &election, DatapathOptions::default())), [KERNEL]);
        state.heartbeats.insert(node, heartbeat);
        assert_eq!(paths(&planner.plan(&state, &election, DatapathOptions::default())), [None]);
    }

    #[test]
    fn ebpf_or_kube_proxy_forwarding_is_chosen_per_service_port() {
        let (mut state, election) = cluster();
        let ports = &mut state.services.get_mut(&web()).unwrap().ports;
        ports.push(ServicePort { name: "metrics".into(), port: 81, ..ports[0].clone() });
        let metrics = Endpoint { port_name: "metrics".into(), ..endpoint("n9", "10.244.9.5") };
        state.endpoints.insert(web(), vec![endpoint("n2", "10.244.2.5"), metrics]);
        assert_eq!(paths(&plan(&state, &election)), [None, KERNEL]);
    }
}
