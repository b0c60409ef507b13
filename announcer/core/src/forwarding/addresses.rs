//! Classifies IP addresses: which are reserved, which may serve as a Service's VIP, and which belong to pods.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;

use crate::state::{ClusterState, Family, ObjectName, Service};

/// Returns the addresses that no Service may use, each with a description such as "the default gateway".
pub(super) fn reserved_addresses(state: &ClusterState) -> BTreeMap<IpAddr, String> {
    let nodes = state.objects.nodes.iter().flat_map(|(name, node)| {
        node.addresses.iter().map(move |address| (*address, format!("an address of node {name}")))
    });
    let links = state.membership.reports().flat_map(|(name, report)| {
        let addresses = report.links.iter().flat_map(|link| &link.addresses);
        addresses.map(move |net| (net.addr(), format!("an address of node {name}")))
    });
    let own = state.host.addresses.iter().map(|address| (*address, format!("an address of node {}", state.node_name)));
    let gateways = state.host.gateways.iter().map(|address| (*address, "the default gateway".to_owned()));
    let api = state.objects.api_endpoints.iter().map(|address| (*address, "the API server".to_owned()));
    own.chain(nodes).chain(links).chain(gateways).chain(api).collect()
}

/// Whether the datapath may serve `service` on `vip`. The caller has already checked that the VIP's Lease lists the
/// Service.
///
/// A Service of type LoadBalancer is always allowed. Any other Service must list `vip` as an external IP, the IP must
/// be in a pool, and a policy must enable external IPs for the Service.
pub(super) fn may_serve_at(state: &ClusterState, name: &ObjectName, service: &Service, vip: IpAddr) -> bool {
    service.load_balancer
        || service.external_ips.contains(&vip)
            && state
                .objects
                .pools
                .values()
                .any(|pool| !pool.disabled && pool.blocks.iter().any(|block| block.first <= vip && vip <= block.last))
            && state.objects.policies.values().any(|policy| {
                policy.external_ips
                    && policy.errors.is_empty()
                    && policy.pools.contains(state, vip)
                    && policy.service_selector.matches(&service.selectable_labels(name))
            })
}

/// The pod CIDRs of all nodes. With some CNIs, pods can also have IPs outside these CIDRs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct PodRanges {
    ranges: BTreeSet<IpNet>,
    lengths: BTreeSet<(Family, u8)>,
}

impl PodRanges {
    pub(super) fn of(state: &ClusterState) -> Self {
        let ranges = state.pod_cidrs();
        let lengths = ranges.iter().map(|range| (Family::of(range.addr()), range.prefix_len())).collect();
        Self { ranges, lengths }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = IpNet> + '_ {
        self.ranges.iter().copied()
    }

    /// Whether a pod CIDR contains `address`. Does one lookup per distinct prefix length, typically one or two.
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.lengths.iter().any(|(family, length)| {
            *family == Family::of(address)
                && IpNet::new(address, *length).is_ok_and(|range| self.ranges.contains(&range.trunc()))
        })
    }
}
