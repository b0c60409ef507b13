//! Finds the local interfaces that have carrier but reach no other host, as when a VLAN is missing from a trunk.
//!
//! The failure detector does not notice this, because the node still answers on its other interfaces. A failed path
//! does not show which end is at fault either. Each node therefore reports what its own interfaces reach, and the
//! election compares the reports.

use std::collections::BTreeMap;

use super::Forwarding;
use crate::state::{ClusterState, Connectivity, NodeState, PathState};

/// Returns [`NodeReport::connectivity`](crate::state::NodeReport::connectivity).
#[must_use]
pub fn for_report(state: &ClusterState, plan: &Forwarding) -> BTreeMap<String, Connectivity> {
    let mut links = BTreeMap::new();
    for link in plan.links.keys() {
        let mut connectivity = to_peers(state, plan, link);
        if connectivity == Connectivity::Isolated && state.host.next_hops.contains_key(link) {
            connectivity = state.host.gateway_results.get(link).copied().unwrap_or(last_reported(state, link));
        }
        if connectivity != Connectivity::Unknown {
            links.insert(link.clone(), connectivity);
        }
    }
    links
}

/// Whether an interface reaches no peer, so that its gateways must be probed.
#[must_use]
pub fn needs_gateway_probes(state: &ClusterState, plan: &Forwarding) -> bool {
    plan.links.keys().any(|link| to_peers(state, plan, link) == Connectivity::Isolated)
}

/// Returns what the path probes show about the interface `link`.
///
/// Until they have a result, the last report applies. Otherwise, a restarted agent would take VIPs back to an isolated
/// interface.
fn to_peers(state: &ClusterState, plan: &Forwarding, link: &str) -> Connectivity {
    let mut connectivity = Connectivity::Unknown;
    // The paths to a node that has failed keep their last results.
    for node in plan.nodes.values().filter(|node| node.state.is_none_or(NodeState::is_responding)) {
        let Some(reach) = node.links.get(link).filter(|_| node.needs_path_probes(plan.uses_tunnels)) else { continue };
        let result = node.result(link);
        if result.state == PathState::Verified || result.is_recovering {
            return Connectivity::Connected;
        }
        if !reach.remote && node.detours.contains_key(link) {
            connectivity = Connectivity::Isolated;
        } else if connectivity == Connectivity::Unknown {
            connectivity = last_reported(state, link);
        }
    }
    connectivity
}

fn last_reported(state: &ClusterState, link: &str) -> Connectivity {
    state.membership.report_of(&state.node_name).map(|own| own.connectivity_of(link)).unwrap_or_default()
}
