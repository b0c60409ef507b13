//! Determines which nodes host a VIP's endpoints, as input to the leader election.

use std::collections::BTreeSet;

use super::local_endpoints::narrow;
use crate::state::{NodeName, TrafficPolicy, VipServices};

/// The placement of the endpoints of all Services that share a VIP. Only nodes that run announcer are listed.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Placement {
    /// The nodes that receive new flows because they have a ready endpoint. If a port has no ready endpoint, its
    /// terminating endpoints that are still serving count instead.
    pub(super) active: BTreeSet<NodeName>,
    /// The nodes that are preferred as the leader because they have a ready endpoint.
    ///
    /// A Service prefers these nodes only if its `externalTrafficPolicy` is `Local`, or if all of its ready endpoints
    /// are on one node. If the Services that share the VIP have no preferred node in common, older Services take
    /// precedence.
    pub(super) preferred: BTreeSet<NodeName>,
    /// The single node that hosts all usable endpoints of the VIP. `None` if there are no usable endpoints, or if they
    /// are not all on one node that runs announcer.
    pub(super) only_node: Option<NodeName>,
    /// Whether kube-proxy or Cilium forwards the traffic of one of the VIP's Services. If so, a change of leader resets
    /// that Service's connections.
    pub(super) is_passthrough: bool,
}

impl Placement {
    pub(super) fn of(on_vip: &VipServices<'_>) -> Self {
        let (mut active, mut preferred) = (BTreeSet::new(), BTreeSet::new());
        // `None` stands for a backend that is not on a node with announcer.
        let mut all_usable = BTreeSet::new();
        for service in &on_vip.services {
            let mut ready = BTreeSet::new();
            for endpoint in service.endpoints() {
                if endpoint.is_ready() {
                    ready.insert(endpoint.agent_node);
                } else if endpoint.is_usable() {
                    all_usable.insert(endpoint.agent_node);
                }
            }
            active.extend(service.accepting().filter_map(|endpoint| endpoint.agent_node));
            if service.spec.traffic_policy == TrafficPolicy::Local || ready.len() == 1 {
                preferred = narrow(preferred, ready.iter().flatten().copied().collect());
            }
            all_usable.extend(ready);
            if service.spec.is_cilium_proxy() {
                // Cilium's proxy runs on every node, and needs no endpoints.
                all_usable.insert(None);
            }
        }
        Self {
            active: active.into_iter().map(NodeName::from).collect(),
            preferred: preferred.into_iter().map(NodeName::from).collect(),
            only_node: all_usable.first().copied().flatten().filter(|_| all_usable.len() == 1).map(NodeName::from),
            is_passthrough: on_vip.is_passthrough(),
        }
    }
}
