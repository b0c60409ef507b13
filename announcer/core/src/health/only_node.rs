//! Finds the Services that one node's failure takes down, because that node has all of their pods.

use super::findings::name_some;
use crate::{
    problem::{Problem, ProblemKind},
    state::{ClusterState, ObjectName, Resolver},
};

/// Returns the node that has all endpoints that accept new connections to any port of the Service `name`.
///
/// Kubernetes marks the pods of a NotReady node as not ready, so those count if no endpoint accepts connections.
/// Endpoints outside the cluster depend on no node, and neither does Cilium's Envoy.
#[must_use]
pub fn only_node<'s>(state: &'s ClusterState, name: &'s ObjectName) -> Option<&'s str> {
    let service = Resolver::new(state).resolve(name, state.objects.services.get(name)?, None);
    if service.groups.iter().any(|group| group.is_envoy) {
        return None;
    }
    let mut nodes: Vec<_> = service.accepting().map(|endpoint| endpoint.node).collect();
    if nodes.is_empty() {
        let all = service.endpoints().filter_map(|endpoint| endpoint.node);
        nodes.extend(all.filter(|node| state.objects.nodes.get(*node).is_some_and(|node| !node.ready)).map(Some));
    }
    nodes.dedup();
    if let [node] = nodes[..] { node } else { None }
}

/// If `problem` is the failure of a node, makes it name those of `services` whose only pods were on that node.
pub(super) fn name_only_pods(state: &ClusterState, problem: &mut Problem, services: &[ObjectName]) {
    if problem.kind != ProblemKind::NodeDown {
        return;
    }
    let lost: Vec<_> = services.iter().filter(|name| only_node(state, name) == Some(&problem.object.name)).collect();
    if !lost.is_empty() {
        // The remedy follows the first semicolon.
        let fact = format!(". It had the only pods that could serve {};", name_some(lost.iter()));
        problem.message = problem.message.replacen(';', &fact, 1);
    }
}
