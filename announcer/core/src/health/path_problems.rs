//! Finds the live backend nodes to which this node cannot forward the packets that it receives.
//!
//! A path serves all VIPs in a subnet, so a report lists paths instead of VIPs, and its size does not depend on the
//! number of Services.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;

use crate::{
    forwarding::{Forwarding, ForwardingNode, may_receive},
    names,
    problem::{ObjectKind, Problem, ProblemKind},
    state::{ClusterState, FailedPath, LinkReport, NodeReport, NodeState, PASSTHROUGH_COST, segments::is_in_subnet},
};

/// Maximum number of failed paths in a report.
const MAX_REPORTED: usize = 16;

/// Returns [`NodeReport::failed_paths`].
#[must_use]
pub fn failed_paths(state: &ClusterState, plan: &Forwarding) -> Vec<FailedPath> {
    let is_next_hop = state.membership.own_report().is_some_and(NodeReport::has_established_session);
    let mut paths = BTreeSet::new();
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
            let is_uplink = may_receive(state, own, frontend.vip) && !own.gateways.is_empty();
            let is_entry = plan.vips.get(&frontend.vip).is_some_and(|vip| {
                vip.leader_links.contains(&own.name) || is_uplink && (vip.leader.is_none() || is_next_hop)
            });
            for (name, node) in cut_off.iter().filter(|(name, _)| is_entry && backend.weights.get(name) > 0) {
                let message = message(&state.node_name, &own.name, name, node);
                let problem = Problem::new(ProblemKind::PathFailed, ObjectKind::Node.named(name), message);
                paths.insert(FailedPath { subnet: subnet_of(state, &state.node_name, frontend.vip), problem });
            }
        }
    }
    paths.into_iter().take(MAX_REPORTED).collect()
}

/// Returns the [`FailedPath::subnet`] with which `node` reports the paths that affect `vip`.
pub(super) fn subnet_of(state: &ClusterState, node: &str, vip: IpAddr) -> Option<IpNet> {
    state.membership.links_of(node).iter().flat_map(LinkReport::networks).find(|net| is_in_subnet(net, vip))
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
         network instead, annotate the Service with {}=passthrough ({PASSTHROUGH_COST})",
        names::FORWARDING_ANNOTATION
    )
}
