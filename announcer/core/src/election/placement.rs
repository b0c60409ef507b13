//! Determines which nodes host a VIP's endpoints, as input to the leader election.

use std::{collections::BTreeSet, net::IpAddr};

use super::local_endpoints::narrow;
use crate::state::{ClusterState, Resolver, TrafficPolicy, VipLease};

/// The placement of the endpoints of all Services that share a VIP. Only nodes that run announcer are listed.
#[derive(Debug, Default, Hash)]
pub(super) struct Placement<'a> {
    /// The nodes that receive new flows because they have a ready endpoint. If a port has no ready endpoint, its
    /// terminating endpoints that are still serving count instead.
    pub(super) active: BTreeSet<&'a str>,
    /// The nodes that are preferred as the leader because they have a ready endpoint.
    ///
    /// A Service prefers these nodes only if its `externalTrafficPolicy` is `Local`, or if all of its ready endpoints
    /// are on one node. If the Services that share the VIP have no preferred node in common, older Services take
    /// precedence.
    pub(super) preferred: BTreeSet<&'a str>,
    /// The single node that hosts all usable endpoints of the VIP. `None` if there are no usable endpoints, or if they
    /// are not all on one node that runs announcer.
    pub(super) only_node: Option<&'a str>,
    /// Whether kube-proxy or Cilium forwards the traffic of one of the VIP's Services. If so, a change of leader resets
    /// that Service's connections.
    pub(super) is_passthrough: bool,
}

/// A VIP with its Lease, and the placement of its endpoints.
pub(super) struct PlacedVip<'a> {
    pub(super) vip: IpAddr,
    pub(super) lease: &'a VipLease,
    pub(super) placement: Placement<'a>,
}

impl<'a> PlacedVip<'a> {
    pub(super) fn new(state: &'a ClusterState, vip: IpAddr, lease: &'a VipLease) -> Self {
        Self { vip, lease, placement: Placement::of(state, vip, lease) }
    }

    /// Returns all VIPs that are served.
    pub(super) fn all(state: &'a ClusterState) -> Vec<Self> {
        state.objects.served_vip_leases().map(|(vip, lease)| Self::new(state, *vip, lease)).collect()
    }
}

impl<'a> Placement<'a> {
    /// Computes the endpoint placement of the Services that use `vip`.
    pub(super) fn of(state: &'a ClusterState, vip: IpAddr, lease: &VipLease) -> Self {
        let mut placement = Self::default();
        // `None` stands for a backend that is not on a node with announcer.
        let mut all_usable = BTreeSet::new();
        for service in Resolver::on_node(state).services_on(vip, lease) {
            let mut ready = BTreeSet::new();
            for endpoint in service.endpoints() {
                if endpoint.is_ready() {
                    ready.insert(endpoint.agent_node);
                } else if endpoint.is_usable() {
                    all_usable.insert(endpoint.agent_node);
                }
            }
            placement.active.extend(service.accepting().filter_map(|endpoint| endpoint.agent_node));
            if service.spec.traffic_policy == TrafficPolicy::Local || ready.len() == 1 {
                placement.preferred = narrow(placement.preferred, ready.iter().flatten().copied().collect());
            }
            all_usable.extend(ready);
            if service.spec.is_cilium_proxy() {
                // Cilium's proxy runs on every node, and needs no endpoints.
                all_usable.insert(None);
            }
            placement.is_passthrough |= service.needs_service_proxy();
        }
        placement.only_node = all_usable.first().copied().flatten().filter(|_| all_usable.len() == 1);
        placement
    }
}
