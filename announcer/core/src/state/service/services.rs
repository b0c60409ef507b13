//! Services and their endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;

use crate::names;
use crate::state::ObjectName;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    #[must_use]
    pub fn of(ip: IpAddr) -> Self {
        if ip.is_ipv4() { Self::V4 } else { Self::V6 }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// Returns the IP protocol number.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Tcp => 6,
            Self::Udp => 17,
            Self::Sctp => 132,
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
            Self::Sctp => "SCTP",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub enum FamilyPolicy {
    #[default]
    SingleStack,
    PreferDualStack,
    RequireDualStack,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub enum TrafficPolicy {
    #[default]
    Cluster,
    Local,
}

/// Whether announcer serves Services without `spec.loadBalancerClass`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Classless {
    /// Manage Services without a class, unless another allocator is active.
    #[default]
    Auto,
    Yes,
    No,
}

/// A Service together with its name, which [`Service`] does not contain.
#[derive(Debug, Clone, Copy)]
pub struct NamedService<'s> {
    pub name: &'s ObjectName,
    pub service: &'s Service,
}

/// A Kubernetes Service. All types are tracked, because a Service that is no longer a LoadBalancer must still be
/// cleaned up.
#[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
pub struct Service {
    pub uid: String,
    pub resource_version: String,
    pub generation: i64,
    /// The creation timestamp in Unix seconds. Only health compares it with the local clock; the planners use it to
    /// order Services.
    pub created: i64,
    pub deleting: bool,
    /// Whether the Service has the finalizer [`CLEANUP_FINALIZER`](crate::names::CLEANUP_FINALIZER).
    pub has_cleanup_finalizer: bool,
    pub labels: BTreeMap<String, String>,
    pub annotations: BTreeMap<String, String>,
    /// Whether `spec.type` is LoadBalancer.
    pub load_balancer: bool,
    pub class: Option<String>,
    pub cluster_ips: Vec<IpAddr>,
    pub families: Vec<Family>,
    pub family_policy: FamilyPolicy,
    pub ports: Vec<ServicePort>,
    /// `spec.loadBalancerIP`, unparsed.
    pub load_balancer_ip: Option<String>,
    /// `spec.externalIPs`. A tenant can list 100,000, so lookups must not be linear.
    pub external_ips: BTreeSet<IpAddr>,
    pub traffic_policy: TrafficPolicy,
    /// The ClientIP session affinity timeout, or `None` if session affinity is disabled.
    pub affinity: Option<Duration>,
    /// The source ranges from `spec.loadBalancerSourceRanges` or [`names::SOURCE_RANGES_ANNOTATION`].
    ///
    /// If `None`, all clients are allowed. The ranges can be either an allow list or a deny list, so use
    /// [`Self::admits`] or [`Self::source_filter`] to check a client.
    pub source_ranges: Option<Vec<IpNet>>,
    /// The source ranges that are not valid CIDRs. See [`Self::source_range_errors`].
    pub bad_source_ranges: Vec<String>,
    /// Whether the source ranges come from [`names::SOURCE_RANGES_ANNOTATION`], which kube-proxy and Cilium ignore.
    pub has_annotated_ranges: bool,
    pub publish_not_ready: bool,
    pub health_check_node_port: Option<u16>,
    pub has_selector: bool,
    /// The addresses in `status.loadBalancer.ingress`. Entries with only a hostname are left out.
    pub ingress: Vec<Ingress>,
    /// The value of the [`names::ANNOUNCED_ANNOTATION`] annotation. It is treated as part of the Service's status, and
    /// is not included in `annotations`.
    pub status_annotation: Option<String>,
    /// `status.conditions`.
    pub conditions: Vec<Condition>,
}

impl Service {
    pub(in crate::state) fn can_have_vip(&self) -> bool {
        self.load_balancer || !self.external_ips.is_empty()
    }

    /// Returns the load balancer IPs in the status.
    pub fn ingress_ips(&self) -> impl Iterator<Item = IpAddr> {
        self.ingress.iter().map(|ingress| ingress.ip)
    }

    /// Whether clients know `ip` as an IP of this Service, from its status or as an external IP.
    pub(crate) fn publishes(&self, ip: IpAddr) -> bool {
        self.has_ingress_ip(ip) || self.external_ips.contains(&ip)
    }

    /// Whether the status lists `ip` as a load balancer IP.
    pub(crate) fn has_ingress_ip(&self, ip: IpAddr) -> bool {
        self.ingress_ips().any(|listed| listed == ip)
    }

    /// Returns the status condition of type `kind`.
    #[must_use]
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.conditions.iter().find(|condition| condition.kind == kind)
    }

    /// Whether the two Services are equal, ignoring the status and resource version.
    #[must_use]
    pub fn equals_except_status(&self, other: &Self) -> bool {
        let (resource_version, ingress) = (other.resource_version.clone(), other.ingress.clone());
        let (conditions, status_annotation) = (other.conditions.clone(), other.status_annotation.clone());
        *other == Self { resource_version, ingress, status_annotation, conditions, ..self.clone() }
    }

    /// Whether this is the Service of a Cilium Gateway or Ingress, which Cilium serves on every node.
    ///
    /// Such a Service is recognized by its labels, because its EndpointSlices are not a reliable sign: Cilium writes a
    /// placeholder endpoint for IPv4 only, and some versions do not link the slice to the Service. A Service that has a
    /// selector does not count. Cilium never sets one, so the label must have been copied.
    ///
    /// Source: Cilium 1.19.4 and 1.20.5, `operator/pkg/model/translation` and the chart's
    /// `cilium-ingress-service.yaml`.
    #[must_use]
    pub fn is_cilium_proxy(&self) -> bool {
        let is_ingress = || self.labels.get(names::CILIUM_INGRESS_LABEL).is_some_and(|value| value == "true");
        !self.has_selector && (self.labels.contains_key(names::CILIUM_GATEWAY_LABEL) || is_ingress())
    }

    /// Returns the labels that selectors are matched against: the Service's own labels, plus synthetic labels for its
    /// namespace and name.
    ///
    /// The synthetic labels take precedence, so a Service cannot impersonate another.
    #[must_use]
    pub fn selectable_labels(&self, name: &ObjectName) -> BTreeMap<String, String> {
        let mut labels = self.labels.clone();
        labels.insert(names::SELECTOR_NAMESPACE.to_owned(), name.namespace.clone());
        labels.insert(names::SELECTOR_NAME.to_owned(), name.name.clone());
        labels
    }
}

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Ingress {
    pub ip: IpAddr,
    /// The ingress entry's `ipMode`: `VIP` or `Proxy`.
    pub ip_mode: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Condition {
    pub kind: String,
    pub status: bool,
    pub reason: String,
    pub message: String,
    pub observed_generation: Option<i64>,
    /// `lastTransitionTime` in Unix seconds. It stays the same when a condition is written again with the same status.
    pub last_transition: Option<i64>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct ServicePort {
    /// The port name, which is empty if the Service has a single unnamed port.
    pub name: String,
    pub protocol: Protocol,
    pub port: u16,
    pub node_port: Option<u16>,
}

/// One address and port, from which tests and simulations build EndpointSlices. The cluster state has no such records.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Endpoint {
    /// Name of the Service's port that this endpoint serves.
    pub port_name: String,
    pub protocol: Protocol,
    pub ip: IpAddr,
    pub port: u16,
    /// The name of the endpoint's node, or `None` if the endpoint is outside the cluster.
    pub node: Option<String>,
    /// The pod's name. An agent stores it only for endpoints on its own node.
    pub pod: Option<Arc<str>>,
    pub ready: bool,
    pub serving: bool,
    pub terminating: bool,
}
