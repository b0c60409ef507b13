//! Reports the VIPs whose packets this node receives, but cannot forward to a live backend node.

use std::collections::BTreeMap;

use crate::{
    forwarding::{Forwarding, ForwardingNode, may_receive},
    names,
    problem::{ObjectKind, Problem, ProblemKind},
    state::{ClusterState, NodeState},
};

/// Returns at most one problem for each VIP.
#[must_use]
pub fn path_problems(state: &ClusterState, plan: &Forwarding) -> Vec<Problem> {
    let mut problems = BTreeMap::new();
    for own in state.host.links.values() {
        let is_cut_off = |node: &ForwardingNode| {
            let has_detour = node.detours.get(&own.name).is_some_and(|detour| !detour.is_last_resort);
            !node.me && node.state == Some(NodeState::Up) && !node.is_reached_through(&own.name) && !has_detour
        };
        let cut_off: Vec<_> = plan.nodes.iter().filter(|(_, node)| is_cut_off(node)).collect();
        if cut_off.is_empty() {
            continue;
        }
        for (frontend, backend) in plan.services.iter().filter(|(_, backend)| backend.passthrough.is_none()) {
            let is_entry = plan.vips.get(&frontend.vip).is_some_and(|vip| match vip.leader {
                Some(_) => vip.leader_links.contains(&own.name),
                None => may_receive(state, own, frontend.vip) && !own.gateways.is_empty(),
            });
            if is_entry && let Some((name, node)) = cut_off.iter().find(|(name, _)| backend.weights.get(name) > 0) {
                problems.entry(frontend.vip).or_insert_with(|| message(&state.node_name, &own.name, name, node));
            }
        }
    }
    let problem = |(vip, message)| Problem::new(ProblemKind::PathFailed, ObjectKind::Vip.named(vip), message);
    problems.into_iter().map(problem).collect()
}

fn message(own_name: &str, link: &str, name: &str, node: &ForwardingNode) -> String {
    let cause = match node.links.get(link) {
        None => "it has no working interface in that network, and no tunnel through an Ethernet interface reaches it",
        Some(reach) if reach.remote => {
            "probes in IP-in-IP are lost; allow the IP protocols 4, 41, 253 and 254 without NAT or a VPN"
        }
        Some(_) => "probes through that interface are lost; check the switch ports, VLANs and the agents' UDP port",
    };
    format!(
        "{own_name} cannot forward packets that arrive on {link} to the pods on {name}, because {cause}. To use the pod \
         network instead, annotate the Service with {}=passthrough",
        names::FORWARDING_ANNOTATION
    )
}
