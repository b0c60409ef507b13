//! Decides which packets a node drops because its routes attracted them and nothing on the node serves them: those
//! for an unused IP of an aggregate route, and those for an unused port of a VIP in passthrough mode.
//!
//! The kernel would route such a packet back to the router, which returns it until its TTL expires. RFC 4632 section
//! 5.1 therefore requires the originator of an aggregate to discard it. A blackhole route would also cut the node and
//! its pods off from hosts inside the aggregate that the router reaches through a more specific route, so only transit
//! traffic is dropped.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use super::{
    own_peers,
    routes::{is_aggregate, prefix},
};
use crate::state::{BgpPeerConfig, ClusterState, Counted, Mac, ResolvedService, VipServices, bgp_selection::entries};

/// The packets to drop: those for `aggregates` or `passthrough_vips` that the kernel forwards from one of `inbound` to
/// one of `outbound`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AggregateFilter {
    /// The aggregate routes that this node may advertise.
    pub aggregates: Vec<IpNet>,
    /// The VIPs in passthrough mode that this node may advertise, merged into prefixes that contain no other IP. A packet
    /// that is forwarded with such a destination has matched no Service in kube-proxy or Cilium.
    pub passthrough_vips: Vec<IpNet>,
    /// The connected subnets and pod CIDRs that overlap `aggregates`. The node reaches them without the router, so
    /// their packets are forwarded.
    pub exempt: Vec<IpNet>,
    /// The MAC addresses of the interfaces that announcer serves, keyed by interface index. Only frames for that
    /// address are routed. With br_netfilter, the forward hook also receives the frames that a bridge forwards.
    pub inbound: BTreeMap<u32, Mac>,
    /// Indexes of the interfaces that announcer serves or that have a default route.
    pub outbound: BTreeSet<u32>,
}

impl AggregateFilter {
    /// Whether the filter drops no packet.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.aggregates.is_empty() && self.passthrough_vips.is_empty()
    }

    /// Computes this node's filter. Returns `None` until the initial sync has completed; the caller must then keep the
    /// previous filter, because peers retain the routes during a restart.
    ///
    /// The filter does not depend on whether the node currently advertises an aggregate, so it is in place before the
    /// route is advertised and after it is withdrawn.
    pub(crate) fn of(state: &ClusterState, attracted: &Counted<IpNet>) -> Option<Self> {
        if !state.objects.knows_bgp() || !state.is_complete() {
            return None;
        }
        let (aggregates, passthrough_vips) = attracted.iter().partition(|net| is_aggregate(**net));
        let [aggregates, passthrough_vips] = [aggregates, passthrough_vips].map(|nets| IpNet::aggregate(&nets));
        if aggregates.is_empty() && passthrough_vips.is_empty() {
            return Some(Self::default());
        }
        let with_default_route = state.host.other_links.values().filter(|link| !link.gateways.is_empty());
        let outbound = state.host.links.values().chain(with_default_route);
        let subnets = outbound.clone().flat_map(|link| &link.addresses);
        let direct = subnets.chain(state.objects.nodes.values().flat_map(|node| &node.pod_cidrs)).map(IpNet::trunc);
        let overlaps = |net: &IpNet| aggregates.iter().any(|other| other.contains(net) || net.contains(other));
        let exempt = IpNet::aggregate(&direct.filter(overlaps).collect());
        Some(Self {
            aggregates,
            passthrough_vips,
            exempt,
            inbound: state.host.links.values().map(|link| (link.index, link.mac)).collect(),
            outbound: outbound.map(|link| link.index).collect(),
        })
    }
}

/// Finds the prefixes that the VIPs contribute to the [`AggregateFilter`]. Holds the settings of this node's peers.
#[derive(Debug)]
pub(crate) struct Attraction(Vec<BgpPeerConfig>);

impl Attraction {
    pub(crate) fn new(state: &ClusterState) -> Self {
        Self(own_peers(state).into_iter().map(|peer| peer.config).collect())
    }

    /// Returns the aggregate routes that an advertisement selects for a VIP and one of this node's peers. For a
    /// selected VIP in passthrough mode, the result also has its host prefix.
    pub(crate) fn prefixes(&self, on_vip: &VipServices<'_>, is_passthrough: bool) -> Vec<IpNet> {
        let services: Vec<_> = on_vip.services.iter().map(ResolvedService::named).collect();
        let mut prefixes = Vec::new();
        for (entry, _) in self.0.iter().flat_map(|config| entries(on_vip.state(), config, on_vip.vip, &services)) {
            prefixes.extend(Some(prefix(on_vip.vip, entry)).filter(|net| is_aggregate(*net)));
            prefixes.extend(is_passthrough.then(|| IpNet::from(on_vip.vip)));
        }
        prefixes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        bgp::tests::{NOW, cluster, labels, service, vip},
        names,
        state::{Family, Kind, Link, VipLease},
    };

    /// Returns the state of n1 with the VIP 10.9.0.1, which is aggregated to `length` bits if that is set.
    fn state(length: Option<u8>) -> ClusterState {
        let (mut state, _) = cluster("n1", 1);
        state.objects.listed_kinds.extend(Kind::REQUIRED);
        state.objects.vip_leases.insert(vip(1), VipLease { services: [service("s1")].into(), ..VipLease::default() });
        let entry = &mut state.objects.bgp.advertisements.get_mut("services").unwrap().services[0];
        entry.aggregation.extend(length.map(|length| (Family::V4, length)));
        state
    }

    fn filter(state: &ClusterState) -> Option<AggregateFilter> {
        crate::plan::tests::plan(state, NOW).aggregate_filter(state)
    }

    fn net(text: &str) -> IpNet {
        text.parse().unwrap()
    }

    #[test]
    fn filter_exists_only_on_nodes_that_may_advertise_aggregate() {
        assert_eq!(filter(&state(None)), Some(AggregateFilter::default()));
        let mut state = state(Some(24));
        state.membership.heartbeats_mut().get_mut("n1").unwrap().report.ready = false;
        assert_eq!(filter(&state).unwrap().aggregates, [net("10.9.0.0/24")]);
        state.objects.bgp.clusters.get_mut("home").unwrap().node_selector.match_labels = labels("edge");
        assert_eq!(filter(&state), Some(AggregateFilter::default()));
        state.objects.listed_kinds.remove(&Kind::BgpAdvertisements);
        assert_eq!(filter(&state), None);
    }

    #[test]
    fn connected_subnets_and_pod_cidrs_inside_aggregate_are_exempt() {
        let mut state = state(Some(8));
        state.objects.nodes.get_mut("n2").unwrap().pod_cidrs = vec![net("10.244.2.0/24")];
        let gateways = vec![(Family::V4, [10, 1, 0, 254].into())];
        let management = Link { index: 3, addresses: vec![net("10.1.0.1/24")], gateways, ..Link::default() };
        let storage = Link { index: 4, addresses: vec![net("10.2.0.1/24")], ..Link::default() };
        state.host.other_links = [("eth1".to_owned(), management), ("eth2".to_owned(), storage)].into();
        let filter = filter(&state).unwrap();
        assert_eq!(filter.exempt, [net("10.1.0.0/24"), net("10.244.2.0/24")]);
        assert_eq!(filter.outbound, BTreeSet::from([2, 3]));
    }

    #[test]
    fn filter_applies_only_to_frames_for_mac_address_of_served_interface() {
        let mut state = state(Some(24));
        let mac = Mac([2, 0, 0, 0, 0, 1]);
        state.host.links.get_mut("eth0").unwrap().mac = mac;
        state.host.other_links.insert("eth1".to_owned(), Link { index: 3, ..Link::default() });
        assert_eq!(filter(&state).unwrap().inbound, BTreeMap::from([(2, mac)]));
    }

    #[test]
    fn filter_lists_only_passthrough_vips_that_are_advertised() {
        let (mut state, _) = cluster("n1", 2);
        state.objects.listed_kinds.extend(Kind::REQUIRED);
        let annotations = &mut state.objects.services.get_mut(&service("s1")).unwrap().annotations;
        annotations.insert(names::FORWARDING_ANNOTATION.to_owned(), "passthrough".to_owned());
        assert_eq!(filter(&state).unwrap().passthrough_vips, [net("10.9.0.1/32")]);
        state.objects.bgp.advertisements.clear();
        assert!(filter(&state).unwrap().is_empty());
    }
}
