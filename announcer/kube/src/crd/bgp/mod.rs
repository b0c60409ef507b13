//! announcer's BGP resources. They have the fields of Cilium's `CiliumBGPClusterConfig`, `CiliumBGPPeerConfig` and
//! `CiliumBGPAdvertisement`, which are parsed by the same code.

pub mod advertisement;
pub mod cluster;
pub mod peer;

use announcer_core::state;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{KubeSchema, api::DynamicObject};
use serde::{Deserialize, Serialize};

pub use self::{
    advertisement::{BGPRouteAdvertisement, BGPRouteAdvertisementSpec, ServiceAddress},
    cluster::{BGPClusterConfig, BGPClusterConfigSpec, BGPClusterConfigStatus},
    peer::{BGPPeerConfig, BGPPeerConfigSpec},
};
use super::{LabelSelector, conditions};

/// The observed state of the resource.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
pub struct BGPConfigStatus {
    /// Ready indicates that the resource is valid. Stalled indicates that the spec must be corrected.
    #[serde(default)]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// The project whose CRD defines a BGP resource: announcer or Cilium.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    Announcer,
    Cilium,
}

impl Owner {
    /// Converts a selector. An absent selector matches everything in announcer's resources, and nothing in Cilium's.
    fn selector(
        self,
        selector: Option<&LabelSelector>,
        field: &str,
        errors: &mut Vec<String>,
    ) -> Option<state::Selector> {
        if self == Self::Cilium && selector.is_none() {
            return None;
        }
        Some(LabelSelector::to_state(selector, field, errors))
    }
}

/// Converts a BGPClusterConfig to the agent's internal type.
/// Invalid values are listed in the result's `errors`.
///
/// # Errors
/// Fails if a field of the spec has a value of the wrong type.
pub fn cluster_config(object: &DynamicObject) -> serde_json::Result<state::BgpClusterConfig> {
    let spec = BGPClusterConfigSpec::deserialize(&object.data["spec"])?;
    Ok(state::BgpClusterConfig { shown: shown(object), ..spec.to_state() })
}

fn shown(object: &DynamicObject) -> state::ShownStatus {
    // The status of the other kinds is a subset of this one. Cilium's resources have different fields.
    let status: BGPClusterConfigStatus = serde_json::from_value(object.data["status"].clone()).unwrap_or_default();
    state::ShownStatus {
        uid: object.metadata.uid.clone().unwrap_or_default(),
        generation: object.metadata.generation.unwrap_or_default(),
        conditions: conditions(&status.conditions),
        sessions: status.sessions.and_then(|sessions| u64::try_from(sessions).ok()),
    }
}

/// Converts an announcer or Cilium BGP resource, including its status, to the agent's internal type.
/// Invalid values are listed in the result's `errors`.
///
/// # Errors
/// Fails if a field of the spec has a value of the wrong type.
pub fn peer_config(object: &DynamicObject, owner: Owner) -> serde_json::Result<state::BgpPeerConfig> {
    let spec = BGPPeerConfigSpec::deserialize(&object.data["spec"])?;
    Ok(state::BgpPeerConfig { shown: shown(object), ..spec.to_state(owner) })
}

/// Converts an announcer or Cilium BGP resource, including its status, to the agent's internal type.
/// Invalid values are listed in the result's `errors`.
///
/// # Errors
/// Fails if a field of the spec has a value of the wrong type.
pub fn advertisement(object: &DynamicObject, owner: Owner) -> serde_json::Result<state::BgpAdvertisement> {
    let labels = object.metadata.labels.clone().unwrap_or_default();
    let spec = BGPRouteAdvertisementSpec::deserialize(&object.data["spec"])?;
    Ok(state::BgpAdvertisement { shown: shown(object), ..spec.to_state(owner, labels) })
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use announcer_core::state::{BgpPeerAddress, Family, GracefulRestart, Selector};

    use super::*;

    fn object(spec: &str) -> DynamicObject {
        serde_saphyr::from_str(&format!("{{metadata: {{name: home, labels: {{advertise: bgp}}}}, spec: {spec}}}"))
            .unwrap()
    }

    /// Parses a typical Cilium configuration. The advertisement in it has a match-all selector, because Cilium
    /// advertises no Services if the selector is omitted.
    #[test]
    fn parses_typical_cilium_bgp_resources() {
        let cluster = cluster_config(&object(
            "{nodeSelector: {matchLabels: {kubernetes.io/os: linux}}, bgpInstances: [{name: cilium, localASN: 64514, peers: \
             [{name: unifi, peerASN: 64513, peerAddress: 192.168.1.1, peerConfigRef: {group: cilium.io, kind: CiliumBGPPeerConfig, \
             name: unifi}}]}]}",
        )).unwrap();
        let peer = &cluster.peers[0];
        assert_eq!((peer.local_asn, peer.asn, cluster.errors.len()), (64_514, Some(64_513), 0));
        assert_eq!(peer.address, BgpPeerAddress::Ip { ip: IpAddr::from([192, 168, 1, 1]), link: None });
        let config = object(
            "{gracefulRestart: {enabled: true, restartTimeSeconds: 15}, ebgpMultihop: 1, families: [{afi: ipv4, safi: unicast, \
             advertisements: {matchLabels: {advertise: bgp}}}]}",
        );
        let config = peer_config(&config, Owner::Cilium).unwrap();
        let router = (config.graceful_restart, config.ttl, config.hold_time, config.errors.len());
        assert_eq!(router, (GracefulRestart::Seconds(15), 255, 9, 0));
        let entry = "advertisementType: Service, service: {addresses: [LoadBalancerIP]}";
        let all = "selector: {matchExpressions: [{key: somekey, operator: NotIn, values: [never-used-value]}]}";
        let spec = format!("{{advertisements: [{{advertisementType: PodCIDR}}, {{{entry}, {all}}}, {{{entry}}}]}}");
        let advertised = advertisement(&object(&spec), Owner::Cilium).unwrap();
        assert!(config.families[&Family::V4].as_ref().is_some_and(|selector| selector.matches(&advertised.labels)));
        let [first, second] = &advertised.services[..] else { panic!("{advertised:?}") };
        assert_eq!(advertised.pod_cidrs, Some(state::RouteAttributes::default()));
        assert!(first.load_balancer_ips && !first.external_ips);
        assert!(first.selector.as_ref().is_some_and(|selector| selector.matches(&advertised.labels)));
        assert_eq!(second.selector, None, "Cilium advertises nothing without a selector");
        assert_eq!(
            advertisement(&object(&spec), Owner::Announcer).unwrap().services[1].selector,
            Some(Selector::default())
        );
    }

    #[test]
    fn parses_standard_well_known_and_large_communities() {
        let spec = "{advertisements: [{advertisementType: Service, attributes: {localPreference: 200, communities: \
                    {standard: ['65000:100', '7', '65536:1'], wellKnown: [no-export], large: ['65000:1:2']}}}]}";
        let advertised = advertisement(&object(spec), Owner::Announcer).unwrap();
        let attributes = &advertised.services[0].attributes;
        assert_eq!(attributes.communities, [7, 65_000 << 16 | 100, 0xFFFF_FF01].into());
        assert_eq!(
            (attributes.large_communities.first(), attributes.local_preference),
            (Some(&[65_000, 1, 2]), Some(200))
        );
        assert_eq!(
            advertised.errors,
            ["spec.advertisements[0].attributes.communities.standard[2]: \"65536:1\" is not a valid community"]
        );
    }

    #[test]
    fn validation_errors_include_field_paths() {
        let errors = cluster_config(&object(
            "{bgpInstances: [{name: a, localASN: 0, peers: [{name: b, peerAddress: router}]}]}",
        ))
        .unwrap()
        .errors;
        assert!(errors[0].starts_with("spec.bgpInstances[0].peers[0].localASN: "), "{errors:?}");
        assert!(cluster_config(&object("{bgpInstances: 7}")).is_err());
        let errors = peer_config(&object("{transport: {peerPort: 65536}}"), Owner::Announcer).unwrap().errors;
        assert_eq!(errors, ["spec.transport.peerPort: 65536 is out of range"]);
    }
}
