//! The kinds that agents watch and commands list, and the functions that convert their objects.

use announcer_core::{
    names,
    state::{Kind, Policy, Pool, StateEvent},
};

use super::{
    RawObject, WatchedKind,
    cilium_config::CILIUM_KIND,
    convert::{name, object_name},
    endpoint_slices, leases, nodes, services,
};
use crate::crd::{
    L2AnnouncementPolicy, LoadBalancerIPPool,
    bgp::{self, Owner},
    cilium,
};

/// Returns announcer's kinds and the built-in ones.
///
/// Commands report the first error in this order. A missing CRD comes first, because no role would help.
#[must_use]
pub fn own() -> Vec<WatchedKind> {
    vec![
        WatchedKind::new(
            Kind::Pools,
            names::GROUP,
            "LoadBalancerIPPool",
            name,
            |object| Ok(Some(Pool::from(&object.decode::<LoadBalancerIPPool>()?))),
            StateEvent::Pools,
        ),
        WatchedKind::new(
            Kind::Policies,
            names::GROUP,
            "L2AnnouncementPolicy",
            name,
            |object| Ok(Some(Policy::from(&object.decode::<L2AnnouncementPolicy>()?))),
            StateEvent::Policies,
        ),
        WatchedKind::new(
            Kind::Services,
            "",
            "Service",
            object_name,
            |object| object.decode().map(services::read).map(Some),
            StateEvent::Services,
        ),
        WatchedKind::new(
            Kind::EndpointSlices,
            "discovery.k8s.io",
            "EndpointSlice",
            object_name,
            |object| object.decode().map(endpoint_slices::read),
            StateEvent::EndpointSlices,
        ),
        WatchedKind::new(
            Kind::Nodes,
            "",
            "Node",
            name,
            |object| object.decode().map(nodes::read).map(Some),
            StateEvent::Nodes,
        ),
        WatchedKind::new(
            Kind::Leases,
            "coordination.k8s.io",
            "Lease",
            name,
            |object| Ok(leases::read(&object.decode()?)),
            StateEvent::Leases,
        ),
        WatchedKind::new(
            Kind::BgpClusterConfigs,
            names::GROUP,
            "BGPClusterConfig",
            name,
            |object| bgp::cluster_config(&object.decode()?).map(Some),
            StateEvent::BgpClusterConfigs,
        ),
        WatchedKind::new(
            Kind::BgpPeerConfigs,
            names::GROUP,
            "BGPPeerConfig",
            name,
            |object| bgp::peer_config(&object.decode()?, Owner::Announcer).map(Some),
            StateEvent::BgpPeerConfigs,
        ),
        WatchedKind::new(
            Kind::BgpAdvertisements,
            names::GROUP,
            "BGPRouteAdvertisement",
            name,
            |object| bgp::advertisement(&object.decode()?, Owner::Announcer).map(Some),
            StateEvent::BgpAdvertisements,
        ),
    ]
}

/// Returns Cilium's kinds, for `--cilium-objects read`.
#[must_use]
pub fn cilium() -> Vec<WatchedKind> {
    vec![
        WatchedKind::new(
            Kind::CiliumPools,
            cilium::GROUP,
            cilium::POOL,
            cilium_name,
            |object| cilium::pool(&object.decode()?).map(Some),
            StateEvent::CiliumPools,
        ),
        WatchedKind::new(
            Kind::CiliumPolicies,
            cilium::GROUP,
            cilium::POLICY,
            cilium_name,
            |object| cilium::policy(&object.decode()?).map(Some),
            StateEvent::CiliumPolicies,
        ),
        WatchedKind::new(
            Kind::CiliumBgpClusterConfigs,
            cilium::GROUP,
            "CiliumBGPClusterConfig",
            cilium_name,
            |object| bgp::cluster_config(&object.decode()?).map(Some),
            StateEvent::CiliumBgpClusterConfigs,
        ),
        WatchedKind::new(
            Kind::CiliumBgpPeerConfigs,
            cilium::GROUP,
            "CiliumBGPPeerConfig",
            cilium_name,
            |object| bgp::peer_config(&object.decode()?, Owner::Cilium).map(Some),
            StateEvent::CiliumBgpPeerConfigs,
        ),
        WatchedKind::new(
            Kind::CiliumBgpAdvertisements,
            cilium::GROUP,
            "CiliumBGPAdvertisement",
            cilium_name,
            |object| bgp::advertisement(&object.decode()?, Owner::Cilium).map(Some),
            StateEvent::CiliumBgpAdvertisements,
        ),
    ]
}

/// Returns Cilium's legacy BGP kind, which `--cilium-objects read` only reports as ignored.
pub(super) fn cilium_peering_policies() -> WatchedKind {
    WatchedKind::new(
        Kind::CiliumBgpPeeringPolicies,
        cilium::GROUP,
        "CiliumBGPPeeringPolicy",
        name,
        |_| Ok(Some(())),
        StateEvent::CiliumBgpPeeringPolicies,
    )
}

/// Returns the kind CiliumNode, which has the pod CIDRs in Cilium's IPAM mode `cluster-pool`.
#[must_use]
pub fn cilium_nodes() -> WatchedKind {
    let read = |object: &RawObject| {
        let object: serde_json::Value = object.decode()?;
        let cidrs = object["spec"]["ipam"]["podCIDRs"].as_array().into_iter().flatten();
        Ok(Some(cidrs.filter_map(|cidr| cidr.as_str()?.parse().ok()).collect()))
    };
    WatchedKind::new(Kind::CiliumNodes, cilium::GROUP, CILIUM_KIND, name, read, StateEvent::CiliumNodes)
}

/// Returns an empty list for each of Cilium's kinds, so that the initial sync does not wait for them.
pub(super) fn without_cilium() -> Vec<StateEvent> {
    cilium().into_iter().flat_map(|mut watched| watched.decode_list(Vec::new())).collect()
}

fn cilium_name(object: &RawObject) -> String {
    format!("{}{}", names::CILIUM_PREFIX, name(object))
}
