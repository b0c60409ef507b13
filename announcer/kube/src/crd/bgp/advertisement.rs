//! `BGPRouteAdvertisement`: which Service IPs and pod CIDRs are advertised over BGP.

use std::collections::BTreeMap;

use announcer_core::state::{AdvertisedServices, BgpAdvertisement, Family, RouteAttributes};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{BGPConfigStatus, Owner};
use crate::crd::{LabelSelector, selector::pool_selection};

/// Specifies which Service IPs and pod CIDRs are advertised to BGP peers. A BGPPeerConfig selects this resource by its labels.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, CustomResource, KubeSchema)]
#[kube(
    group = "announcer.dev",
    version = "v1alpha1",
    kind = "BGPRouteAdvertisement",
    plural = "bgprouteadvertisements",
    singular = "bgprouteadvertisement",
    shortname = "anbgpadvert",
    category = "announcer",
    doc = "BGPRouteAdvertisement specifies which Service IPs and pod CIDRs announcer advertises over BGP.",
    status = "BGPConfigStatus",
    derive = "PartialEq",
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].reason"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
pub struct BGPRouteAdvertisementSpec {
    /// The advertisement rules. A Service that matches several entries is advertised with the communities of all of
    /// them.
    #[schemars(length(min = 1, max = 64))]
    pub advertisements: Vec<Advertisement>,
}

/// Selects Services or the pod CIDRs, and specifies how they are advertised.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("self.advertisementType in ['Service', 'PodCIDR']")
    .message("advertisementType must be Service or PodCIDR; configure other advertisement types in your CNI").field_path(".advertisementType"))]
#[x_kube(validation = Rule::new("self.advertisementType != 'PodCIDR' || !(has(self.service) || has(self.selector) || has(self.pools) || has(self.poolSelector))")
    .message("advertisementType PodCIDR takes only attributes; remove service, selector, pools and poolSelector").field_path(".advertisementType"))]
pub struct Advertisement {
    /// Service advertises the IPs of Services. PodCIDR makes each node advertise its own pod CIDRs, and takes only
    /// `attributes`.
    #[schemars(length(max = 32))]
    pub advertisement_type: String,
    /// Which IPs to advertise, and from which nodes. Defaults to the IPs in `status.loadBalancer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceOptions>,
    /// Selects the Services to advertise. If omitted or empty, all Services are selected. In addition to a Service's
    /// labels, the selector can match `io.kubernetes.service.namespace` and `io.kubernetes.service.name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<LabelSelector>,
    /// Names of the LoadBalancerIPPools whose IPs are advertised. If both `pools` and `poolSelector` are omitted, the
    /// IPs of all pools are advertised.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 263)))]
    pub pools: Vec<String>,
    /// Selects LoadBalancerIPPools by label, in addition to those in `pools`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool_selector: Option<LabelSelector>,
    /// BGP path attributes to attach to the routes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attributes: Option<Attributes>,
}

/// Specifies which Service IPs are advertised, and from which nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!('ClusterIP' in self.addresses)")
    .message("addresses must not include ClusterIP: announcer does not advertise cluster IPs").field_path(".addresses"))]
pub struct ServiceOptions {
    /// The types of Service IP to advertise.
    #[schemars(length(min = 1, max = 3))]
    pub addresses: Vec<ServiceAddress>,
    /// Prefix length to which IPv4 addresses are aggregated.
    #[serde(rename = "aggregationLengthIPv4", default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 31))]
    pub aggregation_length_ipv4: Option<i32>,
    /// Prefix length to which IPv6 addresses are aggregated.
    #[serde(rename = "aggregationLengthIPv6", default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 127))]
    pub aggregation_length_ipv6: Option<i32>,
    /// Maximum number of nodes that advertise each IP. Routers limit the number of ECMP next hops, often to 8 or 16.
    /// Defaults to all nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000))]
    pub max_nodes: Option<i32>,
    /// If true, only nodes with a ready endpoint of the Service advertise its IP. This saves a hop, but more
    /// connections are rehashed when pods are added or removed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_nodes_with_endpoints: bool,
}

/// A type of Service IP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ServiceAddress {
    /// The IPs in `status.loadBalancer`.
    LoadBalancerIP,
    /// The IPs in `spec.externalIPs`.
    ExternalIP,
    /// Never advertised. Recognized only for compatibility with Cilium's resources.
    ClusterIP,
}

/// BGP path attributes of a route.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Attributes {
    /// BGP communities to attach to the routes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub communities: Option<Communities>,
    /// The LOCAL_PREF attribute. Sent only to iBGP peers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 4_294_967_295_u32))]
    pub local_preference: Option<i64>,
}

/// BGP communities.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Communities {
    /// Standard communities (RFC 1997), such as `65000:100`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), inner(length(max = 11), regex(pattern = r"^[0-9]+(:[0-9]+)?$")))]
    pub standard: Vec<String>,
    /// Well-known communities by name, such as `no-export`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 14))]
    pub well_known: Vec<WellKnown>,
    /// Large communities (RFC 8092), such as `65000:1:2`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32), inner(length(max = 32), regex(pattern = r"^[0-9]+:[0-9]+:[0-9]+$")))]
    pub large: Vec<String>,
}

/// A well-known BGP community, as registered with IANA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
#[repr(u32)]
pub enum WellKnown {
    Internet = 0,
    PlannedShut = 0xFFFF_0000,
    AcceptOwn = 0xFFFF_0001,
    RouteFilterTranslatedV4 = 0xFFFF_0002,
    RouteFilterV4 = 0xFFFF_0003,
    RouteFilterTranslatedV6 = 0xFFFF_0004,
    RouteFilterV6 = 0xFFFF_0005,
    LlgrStale = 0xFFFF_0006,
    NoLlgr = 0xFFFF_0007,
    Blackhole = 0xFFFF_029A,
    NoExport = 0xFFFF_FF01,
    NoAdvertise = 0xFFFF_FF02,
    NoExportSubconfed = 0xFFFF_FF03,
    NoPeer = 0xFFFF_FF04,
}

impl BGPRouteAdvertisementSpec {
    /// Converts the spec to the agent's internal `BgpAdvertisement`. Invalid fields are listed in the result's
    /// `errors`.
    pub(super) fn to_state(&self, owner: Owner, labels: BTreeMap<String, String>) -> BgpAdvertisement {
        let mut result = BgpAdvertisement { labels, ..BgpAdvertisement::default() };
        for (i, entry) in self.advertisements.iter().enumerate() {
            let (field, errors) = (&format!("spec.advertisements[{i}]"), &mut result.errors);
            match entry.advertisement_type.as_str() {
                "Service" => result.services.push(entry.to_state(owner, field, errors)),
                "PodCIDR" => result.pod_cidrs.get_or_insert_default().add(&entry.route_attributes(field, errors)),
                // Only Cilium's objects can have another type.
                _ => {}
            }
        }
        result
    }
}

impl Advertisement {
    fn to_state(&self, owner: Owner, field: &str, errors: &mut Vec<String>) -> AdvertisedServices {
        let has = |address| self.service.as_ref().is_some_and(|service| service.addresses.contains(&address));
        let lengths = self.service.as_ref().map(|service| {
            let lengths =
                [(Family::V4, service.aggregation_length_ipv4), (Family::V6, service.aggregation_length_ipv6)];
            lengths.into_iter().filter_map(|(family, length)| Some((family, u8::try_from(length?).ok()?))).collect()
        });
        AdvertisedServices {
            selector: owner.selector(self.selector.as_ref(), &format!("{field}.selector"), errors),
            pools: pool_selection(&self.pools, self.pool_selector.as_ref(), field, errors),
            load_balancer_ips: self.service.is_none() || has(ServiceAddress::LoadBalancerIP),
            external_ips: has(ServiceAddress::ExternalIP),
            aggregation: lengths.unwrap_or_default(),
            max_nodes: self.service.as_ref().and_then(|service| usize::try_from(service.max_nodes?).ok()),
            only_with_endpoints: self.service.as_ref().is_some_and(|service| service.only_nodes_with_endpoints),
            attributes: self.route_attributes(field, errors),
        }
    }

    fn route_attributes(&self, field: &str, errors: &mut Vec<String>) -> RouteAttributes {
        let attributes = self.attributes.clone().unwrap_or_default();
        let communities = attributes.communities.unwrap_or_default();
        let mut parse = |name: &str, texts: &[String], sizes: &[u64]| -> Vec<Vec<u64>> {
            let parsed = texts.iter().enumerate().map(|(i, text)| {
                numbers(text, sizes).ok_or_else(|| {
                    format!("{field}.attributes.communities.{name}[{i}]: {text:?} is not a valid community")
                })
            });
            parsed.filter_map(|parsed| parsed.map_err(|error| errors.push(error)).ok()).collect()
        };
        let halves = parse("standard", &communities.standard, &[u16::MAX.into(), u16::MAX.into()]);
        let standard = halves.iter().map(|halves| (halves[0] << 16 | halves[1]) as u32);
        let large = parse("large", &communities.large, &[u32::MAX.into(); 3]);
        RouteAttributes {
            med: None,
            communities: standard.chain(communities.well_known.iter().map(|community| *community as u32)).collect(),
            large_communities: large.iter().map(|parts| [0, 1, 2].map(|i| parts[i] as u32)).collect(),
            local_preference: attributes.local_preference.and_then(|preference| u32::try_from(preference).ok()),
        }
    }
}

/// Parses the colon-separated parts of a community and checks them against `limits`. A standard community may also be a
/// single 32-bit number.
fn numbers(text: &str, limits: &[u64]) -> Option<Vec<u64>> {
    let numbers: Vec<u64> = text.split(':').map(|part| part.parse().ok()).collect::<Option<_>>()?;
    let numbers = match (numbers.as_slice(), limits) {
        ([whole], [_, _]) => vec![whole >> 16, whole & 0xFFFF],
        _ => numbers,
    };
    (numbers.len() == limits.len() && numbers.iter().zip(limits).all(|(number, limit)| number <= limit))
        .then_some(numbers)
}
