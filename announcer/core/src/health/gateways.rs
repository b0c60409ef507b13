//! Checks the nodes that can receive the connections of a Cilium Gateway or Ingress.

use std::{collections::BTreeMap, net::IpAddr};

use super::findings::name_some;
use crate::{
    problem::{ObjectKind, Problem, ProblemKind},
    state::{ClusterState, ProxyState},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    NotAttached,
    EnvoyDown,
    /// Cilium's agent is not ready. Its datapath may still work.
    AgentUnready,
}

impl Fault {
    fn of(state: &ClusterState, node: &str, vip: IpAddr) -> Option<Self> {
        let report = state.membership.report_of(node)?;
        if report.lacks_cilium_for(vip) {
            Some(Self::NotAttached)
        } else if report.is_envoy_ready == Some(false) {
            Some(Self::EnvoyDown)
        } else {
            (report.proxy != ProxyState::Ready).then_some(Self::AgentUnready)
        }
    }

    fn problem(self, nodes: &[&str]) -> Problem {
        let (kind, cause, remedy) = match self {
            Self::NotAttached => (
                ProblemKind::CiliumNotAttached,
                "Cilium's program is not on the interface of the Gateway's IP",
                "that Cilium runs, and that its Helm value `devices` includes the interface",
            ),
            Self::EnvoyDown => (
                ProblemKind::EnvoyDown,
                "Cilium's Envoy is not ready",
                "`kubectl get pods -A -o wide -l k8s-app=cilium-envoy`",
            ),
            Self::AgentUnready => (
                ProblemKind::ProxyNotReady,
                "Cilium's agent is not ready",
                "`kubectl get pods -A -o wide -l k8s-app=cilium`",
            ),
        };
        Problem::new(kind, ObjectKind::Cluster, format!("{cause} on {}; check {remedy}", name_some(nodes.iter())))
    }
}

/// Returns the faults of `nodes` that affect `vip`.
pub(super) fn faults(state: &ClusterState, vip: IpAddr, nodes: &[&str]) -> Vec<Problem> {
    let mut faults = BTreeMap::<Fault, Vec<&str>>::new();
    for &node in nodes {
        if let Some(fault) = Fault::of(state, node, vip) {
            faults.entry(fault).or_default().push(node);
        }
    }
    faults.iter().map(|(fault, nodes)| fault.problem(nodes)).collect()
}

/// Whether `node` may serve the connections to `vip` that it receives.
pub(super) fn may_serve(state: &ClusterState, node: &str, vip: IpAddr) -> bool {
    matches!(Fault::of(state, node, vip), None | Some(Fault::AgentUnready))
}
