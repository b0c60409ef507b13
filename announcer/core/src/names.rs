//! All names that announcer uses in the Kubernetes API, and the encoding of its Leases' names and annotations.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

/// API group of the custom resources.
pub const GROUP: &str = "announcer.dev";
/// Version of the custom resources.
pub const VERSION: &str = "v1alpha1";

/// The `spec.loadBalancerClass` that announcer always handles. The `--classless` flag controls whether it also handles
/// Services without a class.
pub const CLASS: &str = "announcer.dev/lb";
/// The values of `spec.loadBalancerClass` that Cilium's LB-IPAM serves.
pub const CILIUM_CLASSES: [&str; 2] = ["io.cilium/l2-announcer", "io.cilium/bgp-control-plane"];

/// Default namespace of the Leases.
pub const NAMESPACE: &str = "announcer-system";

/// Label on every Lease that announcer owns, and on the Events of failovers. Its value is one of the `KIND_*` constants
/// and identifies the object's purpose.
pub const KIND_LABEL: &str = "announcer.dev/kind";
pub const KIND_VIP: &str = "vip";
pub const KIND_NODE: &str = "node";
pub const KIND_ALLOCATOR: &str = "allocator";
/// The value of [`KIND_LABEL`] on Events that have [`FAILOVER_ANNOTATION`].
pub const KIND_FAILOVER: &str = "failover";

/// Name of the Lease that the allocator holds.
pub const ALLOCATOR_LEASE: &str = "allocator";

/// The IP address that a VIP Lease represents, in canonical text form.
pub const ADDRESS_ANNOTATION: &str = "announcer.dev/address";
/// The Services that use the IP address of a VIP Lease, as a comma-separated list of `namespace/name`.
pub const SERVICES_ANNOTATION: &str = "announcer.dev/services";
/// The Unix time, in seconds, at which the IP address was released. Set on a VIP Lease that is retained so that a
/// re-created Service gets its previous address back.
pub const RELEASED_ANNOTATION: &str = "announcer.dev/released-at";
/// Set on a VIP Lease while a host outside the cluster uses the IP address. The value is a JSON object with the host's
/// MAC address, and the node and interface that detected the conflict.
pub const CONFLICT_ANNOTATION: &str = "announcer.dev/conflict";
/// Set on a VIP Lease if the IP address came from a DHCP server. The value is a JSON object with the DHCP client
/// identity, the server's address and the expiry time.
pub const DHCP_ANNOTATION: &str = "announcer.dev/dhcp";
/// The client MAC address for the Service's DHCP requests, for example to match an existing reservation on the DHCP
/// server. The pool must list the address in `spec.dhcp.allowedMACs`, and no other Service may use it.
/// A change takes effect the next time the Service obtains an address. By default, announcer derives a stable MAC
/// address from the cluster, the pool, and the Service's namespace and name.
pub const DHCP_MAC_ANNOTATION: &str = "announcer.dev/dhcp-mac";
/// The node's status report, as JSON, on its heartbeat Lease. The report includes the node's interfaces, readiness and
/// problems.
pub const NODE_ANNOTATION: &str = "announcer.dev/node";

/// A hash of each Service's IP sharing settings (key, namespaces and ports) on a VIP Lease, as a comma-separated list
/// of `namespace/name=hash`. If Services can no longer share the address, the hashes identify the one that was edited.
pub const TERMS_ANNOTATION: &str = "announcer.dev/sharing-terms";

/// Set on the `Announced` Event of a failover and, if the former leader failed or left, on the VIP Lease. The value is
/// a JSON object with the VIP, the former and the new leader, and the failover's reason, time and duration. The
/// duration is null if the VIP lacked a ready endpoint.
pub const FAILOVER_ANNOTATION: &str = "announcer.dev/failover";

/// Requests specific IP addresses, as a comma-separated list such as `192.0.2.10,2001:db8::10`. By default, the Service
/// gets a free address for each of its IP families. If a requested address is unavailable, no other address is assigned
/// in its place, and the [`CONDITION_IPAM`] condition gives the reason. `spec.loadBalancerIP` adds one more address to
/// the list. If the Service also has Cilium, MetalLB or kube-vip address annotations, they must all request the same
/// addresses.
pub const IPS_ANNOTATION: &str = "announcer.dev/ips";
/// Cilium's equivalent of [`IPS_ANNOTATION`], with the same value and effect.
pub const IPS_ANNOTATION_CILIUM: &str = "lbipam.cilium.io/ips";
/// Legacy name for [`IPS_ANNOTATION_CILIUM`]. If both are set, their lists are merged.
pub const IPS_ANNOTATION_CILIUM_OLD: &str = "io.cilium/lb-ipam-ips";
/// MetalLB's equivalent of [`IPS_ANNOTATION`]. If `spec.loadBalancerIP` is also set, it must be one of the listed
/// addresses.
pub const IPS_ANNOTATION_METALLB: &str = "metallb.io/loadBalancerIPs";
/// Legacy name for [`IPS_ANNOTATION_METALLB`]. If both are set, their lists are merged.
pub const IPS_ANNOTATION_METALLB_OLD: &str = "metallb.universe.tf/loadBalancerIPs";
/// kube-vip's equivalent of [`IPS_ANNOTATION`]. The value `0.0.0.0` requests an IPv4 address from a pool with
/// `spec.dhcp`. If `spec.loadBalancerIP` is also set, it must be one of the listed addresses.
pub const IPS_ANNOTATION_KUBE_VIP: &str = "kube-vip.io/loadbalancerIPs";

/// Restricts allocation to the given pools, as a comma-separated list of pool names in order of preference. The list
/// may include pools with `autoAssign: false`, but a pool's `serviceSelector` still applies. By default, any matching
/// pool with `autoAssign` enabled can be used. If the Service's current address is not in a listed pool, it is
/// replaced.
pub const POOL_ANNOTATION: &str = "announcer.dev/pool";
/// MetalLB's equivalent of [`POOL_ANNOTATION`]. If both are set, they must list the same pools.
pub const POOL_ANNOTATION_METALLB: &str = "metallb.io/address-pool";
/// Legacy name for [`POOL_ANNOTATION_METALLB`]. If both are set, their lists are merged.
pub const POOL_ANNOTATION_METALLB_OLD: &str = "metallb.universe.tf/address-pool";

/// Lets Services share an IP address. The value is any non-empty string. Services with the same value can share an
/// address if they have no port and protocol in common, regardless of their `externalTrafficPolicy`. If an edit causes
/// a conflict, the edited Service loses the shared address. By default, addresses are not shared. If a Service has
/// several of these annotations, the first one listed here takes precedence.
pub const SHARING_KEY_ANNOTATIONS: [&str; 5] = [
    "announcer.dev/sharing-key",
    "lbipam.cilium.io/sharing-key",
    "io.cilium/lb-ipam-sharing-key",
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
];
/// The other namespaces whose Services may share this Service's IP address, as a comma-separated list, or `*` for all
/// namespaces. Both Services must allow each other's namespace and have the same sharing key. By default, an address is
/// shared only within a namespace.
pub const SHARING_NAMESPACES_ANNOTATIONS: [&str; 3] = [
    "announcer.dev/sharing-cross-namespace",
    "lbipam.cilium.io/sharing-cross-namespace",
    "io.cilium/lb-ipam-sharing-cross-namespace",
];

/// Selects the forwarding mode: `dsr` or `passthrough`. With `dsr`, announcer's datapath forwards the traffic, pods see
/// the client's source IP, and connections survive a failover. With `passthrough`, announcer only announces the IP, as
/// MetalLB does, and the traffic passes the node's firewall and kube-proxy or Cilium. The default is the agents'
/// `--forwarding` setting. A change resets open connections. The [`CONDITION_IPAM`] condition reports a value that is
/// invalid or overridden.
pub const FORWARDING_ANNOTATION: &str = "announcer.dev/forwarding";
/// Forwards further ports of the Service's IPs to the same port of a pod, in addition to those in `spec.ports`. The value
/// is `all`, or a comma-separated list such as `10000-20000/UDP,5061/TCP`. An item without a protocol applies to TCP and
/// UDP. The [`CONDITION_SETTINGS_IGNORED`] condition reports an invalid value or an unsupported Service.
pub const PORTS_ANNOTATION: &str = "announcer.dev/ports";
/// With the value `"true"`, the TCP and UDP connections of the Service's pods to hosts outside the cluster have the
/// Service's IP as their source. The IP's pool must set `spec.allowEgress`. The [`CONDITION_SETTINGS_IGNORED`] condition
/// reports an invalid value or an unsupported Service. Egress is experimental: its names stay, but its behaviour may
/// change.
pub const EGRESS_ANNOTATION: &str = "announcer.dev/egress";

/// The value `disabled` silences the findings and Events about failing TCP handshakes and
/// oversized datagrams, for example if a network policy drops most clients on purpose. The metrics are not affected.
/// It also silences `SessionAffinityMissing`, `EgressBypassed` and `EgressFiltered`, and makes a Service Idle that has
/// lost its endpoints with a node.
pub const TRAFFIC_CHECK_ANNOTATION: &str = "announcer.dev/traffic-check";

/// Sets `ipMode` in the Service's status: `VIP` (default) or `Proxy`. With `VIP`, kube-proxy or Cilium handles
/// in-cluster traffic to the load balancer IP. With `Proxy`, they ignore the IP, and announcer's own rules direct
/// traffic from nodes and pods to the Service. `Proxy` is not supported for Services in passthrough mode,
/// such as Cilium Gateways, or with Cilium's BPF host routing; these Services use `VIP`.
pub const IP_MODE_ANNOTATION: &str = "announcer.dev/ip-mode";

/// Set by announcer; do not edit. Shows which nodes announce the Service's IP addresses, or why clients cannot reach
/// them. It repeats the message of the [`CONDITION_UNREACHABLE`] or [`CONDITION_ANNOUNCED`] condition, because
/// `kubectl describe` does not show Service conditions.
pub const ANNOUNCED_ANNOTATION: &str = "announcer.dev/announced";

/// Finalizer that load balancer controllers add to a Service to block its deletion until they have cleaned up.
pub const CLEANUP_FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";

/// Synthetic label that lets a `serviceSelector` match a Service's namespace. It overrides a real label with this key.
pub const SELECTOR_NAMESPACE: &str = "io.kubernetes.service.namespace";
/// Synthetic label that lets a `serviceSelector` match a Service's name. It overrides a real label with this key.
pub const SELECTOR_NAME: &str = "io.kubernetes.service.name";

/// Service condition that reports whether all requested addresses are assigned.
pub const CONDITION_IPAM: &str = "announcer.dev/IPAMRequestSatisfied";
/// Service condition that is present while another host uses one of the Service's addresses.
pub const CONDITION_ADDRESS_CONFLICT: &str = "announcer.dev/AddressConflict";
/// Service condition that reports which nodes announce the Service's addresses, or why none does.
pub const CONDITION_ANNOUNCED: &str = "announcer.dev/Announced";
/// The Service condition that is present while the Service has an IP address that no client can reach.
pub const CONDITION_UNREACHABLE: &str = "announcer.dev/Unreachable";
/// Service condition that is present while an annotation or label does not have its full effect.
pub const CONDITION_SETTINGS_IGNORED: &str = "announcer.dev/SettingsIgnored";
/// Pool condition that reports whether the pool's blocks overlap each other or an older pool.
pub const CONDITION_POOL_CONFLICT: &str = "PoolConflict";
/// Condition that reports whether a pool or policy is in effect. `kubectl wait`, Flux and Argo CD recognize this type.
pub const CONDITION_READY: &str = "Ready";
/// Condition set on a pool or policy whose spec must be corrected. It makes Flux stop waiting for [`CONDITION_READY`]
/// (<https://github.com/kubernetes-sigs/cli-utils/blob/master/pkg/kstatus/README.md>).
pub const CONDITION_STALLED: &str = "Stalled";

/// Field manager of the allocator, which writes the status of Services and pools.
pub const MANAGER_IPAM: &str = "announcer-ipam";
/// Field manager of each node's agent, which writes Leases and the Secret with the shared peer key.
pub const MANAGER_NODE: &str = "announcer-node";

/// `reportingController` of announcer's Events.
pub const REPORTER: &str = "announcer.dev/announcer";

/// How the Service's source ranges are applied. With `allow` (default), only clients in the ranges can connect. With
/// `deny`, clients in the ranges are blocked and all others can connect. Unless Cilium replaces kube-proxy, `deny`
/// implies `ipMode: Proxy` and needs `dsr` mode.
pub const SOURCE_RANGES_POLICY_ANNOTATION: &str = "service.cilium.io/src-ranges-policy";
/// The client source ranges to filter on, as a comma-separated list of CIDRs such as `192.0.2.0/24,2001:db8::/32`. Used
/// only if `spec.loadBalancerSourceRanges` is empty. If neither is set, all clients can connect.
/// [`SOURCE_RANGES_POLICY_ANNOTATION`] selects whether the ranges are allowed or denied.
pub const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Label of a Service that a proxy other than the cluster's default forwards. The value is the proxy's name.
pub const PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";

/// Label of the Service that Cilium creates for a Gateway. The value is the Gateway's name.
pub const CILIUM_GATEWAY_LABEL: &str = "io.cilium.gateway/owning-gateway";
/// Label of Cilium's shared and dedicated Ingress Services. The value is `true`.
pub const CILIUM_INGRESS_LABEL: &str = "cilium.io/ingress";

/// Prefix for the names of Cilium's pools and policies, which are stored in the same maps as announcer's own. Names
/// cannot collide, because Kubernetes object names never contain a slash.
pub const CILIUM_PREFIX: &str = "cilium.io/";

const VIP_PREFIX: &str = "vip-";
const NODE_PREFIX: &str = "node-";

/// Strips [`CILIUM_PREFIX`] from a pool or policy name. Returns `None` if `name` is not that of a Cilium object.
#[must_use]
pub fn cilium_name(name: &str) -> Option<&str> {
    name.strip_prefix(CILIUM_PREFIX)
}

/// Returns the name of a VIP's Lease, such as `vip-10-25-150-222`. IPv6 addresses are fully expanded, as in
/// `vip-fd00-0000-…-0001`.
#[must_use]
pub fn vip_lease(vip: IpAddr) -> String {
    let groups: Vec<String> = match vip {
        IpAddr::V4(ip) => ip.octets().iter().map(u8::to_string).collect(),
        IpAddr::V6(ip) => ip.segments().iter().map(|group| format!("{group:04x}")).collect(),
    };
    format!("{VIP_PREFIX}{}", groups.join("-"))
}

/// Parses the IP address from a VIP Lease name. Returns `None` for any other name.
#[must_use]
pub fn vip_of_lease(name: &str) -> Option<IpAddr> {
    let groups: Vec<&str> = name.strip_prefix(VIP_PREFIX)?.split('-').collect();
    let ip = match groups.len() {
        4 => groups.join(".").parse::<Ipv4Addr>().ok()?.into(),
        8 => groups.join(":").parse::<Ipv6Addr>().ok()?.into(),
        _ => return None,
    };
    // Accept the canonical spelling only, or two Leases could stand for one address.
    (vip_lease(ip) == name).then_some(ip)
}

/// Name of a node's heartbeat Lease.
#[must_use]
pub fn node_lease(node: &str) -> String {
    format!("{NODE_PREFIX}{node}")
}

/// The namespace and name of a Kubernetes object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub struct ObjectName {
    pub namespace: String,
    pub name: String,
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

/// Formats the value of [`SERVICES_ANNOTATION`].
#[must_use]
pub fn format_services<'a>(services: impl IntoIterator<Item = &'a ObjectName>) -> String {
    services.into_iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// Parses the value of [`SERVICES_ANNOTATION`], skipping malformed entries.
#[must_use]
pub fn parse_services(text: &str) -> BTreeSet<ObjectName> {
    text.split(',').filter_map(parse_service).collect()
}

fn parse_service(text: &str) -> Option<ObjectName> {
    let (namespace, name) = text.trim().split_once('/')?;
    (!namespace.is_empty() && !name.is_empty() && !name.contains('/'))
        .then(|| ObjectName { namespace: namespace.into(), name: name.into() })
}

/// Formats the value of [`TERMS_ANNOTATION`].
#[must_use]
pub fn format_terms(terms: &BTreeMap<ObjectName, String>) -> String {
    terms.iter().map(|(service, terms)| format!("{service}={terms}")).collect::<Vec<_>>().join(",")
}

/// Parses the value of [`TERMS_ANNOTATION`], skipping malformed entries.
#[must_use]
pub fn parse_terms(text: &str) -> BTreeMap<ObjectName, String> {
    let parts = text.split(',').filter_map(|part| part.split_once('='));
    parts.filter_map(|(service, terms)| Some((parse_service(service)?, terms.to_owned()))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn vip_lease_name_round_trips(v6 in any::<bool>(), bits in any::<u128>()) {
            let ip = if v6 { IpAddr::V6(bits.into()) } else { IpAddr::V4((bits as u32).into()) };
            let name = vip_lease(ip);
            prop_assert_eq!(vip_of_lease(&name), Some(ip));
            prop_assert!(name.len() <= 63 && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-'));
        }
    }

    #[test]
    fn vip_lease_name_encodes_address() {
        assert_eq!(vip_lease("10.25.150.222".parse().unwrap()), "vip-10-25-150-222");
        assert_eq!(vip_lease("fd00::1".parse().unwrap()), "vip-fd00-0000-0000-0000-0000-0000-0000-0001");
    }

    #[test]
    fn rejects_non_canonical_vip_lease_names() {
        for name in [
            "vip-10-25-150",
            "vip-10-25-150-256",
            "vip-10-25-150-010",
            "node-a",
            "vip-",
            "allocator",
            "vip-fd00-0-0-0-0-0-0-1",
        ] {
            assert_eq!(vip_of_lease(name), None, "{name}");
        }
    }

    #[test]
    fn services_annotation_round_trips_and_skips_malformed_entries() {
        let services = parse_services("shop/web, shop/api,rubbish,/x,y/,a/b/c");
        assert_eq!(format_services(&services), "shop/api,shop/web");
        assert_eq!(parse_services(""), BTreeSet::new());
    }

    #[test]
    fn ip_sharing_fingerprint_annotation_round_trips_and_skips_malformed_entries() {
        let terms = parse_terms("shop/web=12,rubbish,shop/api=ab,x=y,/z=1");
        assert_eq!(format_terms(&terms), "shop/api=ab,shop/web=12");
        assert_eq!(parse_terms(""), BTreeMap::new());
    }
}
