//! All names that announcer uses in the Kubernetes API, and the encoding of its Leases' names and annotations.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use crate::state::ObjectName;

/// API group of the custom resources.
pub const GROUP: &str = "announcer.dev";
/// Version of the custom resources.
pub const VERSION: &str = "v1alpha1";

/// announcer always serves Services with this `spec.loadBalancerClass`. Whether it serves those without a class is a
/// setting.
pub const CLASS: &str = "announcer.dev/l2";
/// The values of `spec.loadBalancerClass` that Cilium's LB-IPAM serves.
pub const CILIUM_CLASSES: [&str; 2] = ["io.cilium/l2-announcer", "io.cilium/bgp-control-plane"];

/// Default namespace of the Leases.
pub const NAMESPACE: &str = "announcer-system";

/// Label of every Lease that announcer owns. Its value, one of `KIND_*`, is the Lease's purpose.
pub const KIND_LABEL: &str = "announcer.dev/kind";
pub const KIND_VIP: &str = "vip";
pub const KIND_NODE: &str = "node";
pub const KIND_ALLOCATOR: &str = "allocator";

/// Name of the Lease that the allocator holds.
pub const ALLOCATOR_LEASE: &str = "allocator";

/// On a VIP's Lease: the address, in its canonical text form.
pub const ADDRESS_ANNOTATION: &str = "announcer.dev/address";
/// On a VIP's Lease: the Services that use the address, `namespace/name,namespace/name`.
pub const SERVICES_ANNOTATION: &str = "announcer.dev/services";
/// On a VIP's Lease: when the address was released, in Unix seconds.
pub const RELEASED_ANNOTATION: &str = "announcer.dev/released-at";
/// On a VIP's Lease: a host outside the cluster that uses the address,
/// [`ConflictingHost`](crate::state::ConflictingHost) as JSON.
pub const CONFLICT_ANNOTATION: &str = "announcer.dev/conflict";
/// On a VIP's Lease: its lease from the LAN's DHCP server, [`DhcpLease`](crate::state::DhcpLease) as JSON.
pub const DHCP_ANNOTATION: &str = "announcer.dev/dhcp";
/// On a Service: the client MAC address to use for its DHCP lease.
pub const DHCP_MAC_ANNOTATION: &str = "announcer.dev/dhcp-mac";
/// On a heartbeat Lease: [`NodeReport`](crate::state::NodeReport) as JSON.
pub const NODE_ANNOTATION: &str = "announcer.dev/node";

/// On a VIP's Lease: for each Service that shares the address, a hash of the sharing terms that it had when it got the
/// address, `namespace/name=hash,namespace/name=hash`.
pub const TERMS_ANNOTATION: &str = "announcer.dev/sharing-terms";

/// On a Service: the addresses that it requests, separated by commas.
pub const IPS_ANNOTATION: &str = "announcer.dev/ips";
/// Cilium's equivalent of [`IPS_ANNOTATION`].
pub const IPS_ANNOTATION_CILIUM: &str = "lbipam.cilium.io/ips";
/// Cilium's legacy equivalent of [`IPS_ANNOTATION`].
pub const IPS_ANNOTATION_CILIUM_OLD: &str = "io.cilium/lb-ipam-ips";
/// MetalLB's equivalent of [`IPS_ANNOTATION`].
pub const IPS_ANNOTATION_METALLB: &str = "metallb.io/loadBalancerIPs";
/// MetalLB's legacy name for the same annotation, under `metallb.universe.tf`.
pub const IPS_ANNOTATION_METALLB_OLD: &str = "metallb.universe.tf/loadBalancerIPs";
/// kube-vip's equivalent of [`IPS_ANNOTATION`].
pub const IPS_ANNOTATION_KUBE_VIP: &str = "kube-vip.io/loadbalancerIPs";

/// On a Service: the pools from which it may get an address, separated by commas, the preferred one first.
pub const POOL_ANNOTATION: &str = "announcer.dev/pool";
/// MetalLB's equivalent of [`POOL_ANNOTATION`].
pub const POOL_ANNOTATION_METALLB: &str = "metallb.io/address-pool";
/// MetalLB's legacy name for the same annotation, under `metallb.universe.tf`.
pub const POOL_ANNOTATION_METALLB_OLD: &str = "metallb.universe.tf/address-pool";

/// On a Service: Services with the same sharing key may share an address. If a Service has several of these
/// annotations, the first in this list counts.
pub const SHARING_KEY_ANNOTATIONS: [&str; 5] = [
    "announcer.dev/sharing-key",
    "lbipam.cilium.io/sharing-key",
    "io.cilium/lb-ipam-sharing-key",
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
];
/// On a Service: other namespaces whose Services may share its address, separated by commas; `*` means all.
pub const SHARING_NAMESPACES_ANNOTATIONS: [&str; 3] = [
    "announcer.dev/sharing-cross-namespace",
    "lbipam.cilium.io/sharing-cross-namespace",
    "io.cilium/lb-ipam-sharing-cross-namespace",
];

/// On a Service: the `ipMode` to write to its status, `VIP` or `Proxy`.
pub const IP_MODE_ANNOTATION: &str = "announcer.dev/ip-mode";

/// On a Service, written by announcer: a copy of the [`CONDITION_ANNOUNCED`] message, because `kubectl describe` does
/// not show Service conditions.
pub const ANNOUNCED_ANNOTATION: &str = "announcer.dev/announced";

/// Finalizer that load balancer controllers put on a Service, so that it stays until they have cleaned up.
pub const CLEANUP_FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";

/// Synthetic label for a pool's or policy's `serviceSelector`: the Service's namespace. It overrides a label of that
/// name.
pub const SELECTOR_NAMESPACE: &str = "io.kubernetes.service.namespace";
/// Synthetic label for a pool's or policy's `serviceSelector`: the Service's name. It overrides a label of that name.
pub const SELECTOR_NAME: &str = "io.kubernetes.service.name";

/// Condition of a Service: whether it has the addresses that it requests.
pub const CONDITION_IPAM: &str = "announcer.dev/IPAMRequestSatisfied";
/// Condition of a Service: another host uses one of its addresses. Removed when the conflict is over.
pub const CONDITION_ADDRESS_CONFLICT: &str = "announcer.dev/AddressConflict";
/// Condition of a Service: which nodes announce its addresses, or why none does.
pub const CONDITION_ANNOUNCED: &str = "announcer.dev/Announced";
/// Condition of a pool: whether its blocks overlap each other or those of an older pool.
pub const CONDITION_POOL_CONFLICT: &str = "PoolConflict";
/// Condition of a pool or policy: whether it is in effect. `kubectl wait`, Flux and Argo CD look for this name.
pub const CONDITION_READY: &str = "Ready";
/// Condition of a pool or policy that must be corrected. Flux then stops waiting for [`CONDITION_READY`]
/// (<https://github.com/kubernetes-sigs/cli-utils/blob/master/pkg/kstatus/README.md>).
pub const CONDITION_STALLED: &str = "Stalled";

/// Field manager of the allocator, which writes the status of Services and pools.
pub const MANAGER_IPAM: &str = "announcer-ipam";
/// Field manager of each node's agent, which writes Leases and the peers' common key.
pub const MANAGER_NODE: &str = "announcer-node";

/// `reportingController` of announcer's Events.
pub const REPORTER: &str = "announcer.dev/announcer";

/// Whether a Service's source ranges are an allow list (`allow`, the default) or a deny list (`deny`).
pub const SOURCE_RANGES_POLICY_ANNOTATION: &str = "service.cilium.io/src-ranges-policy";
/// Comma-separated source ranges, used if `spec.loadBalancerSourceRanges` is empty.
pub const SOURCE_RANGES_ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";

/// Label of the Service that Cilium creates for a Gateway. The value is the Gateway's name.
pub const CILIUM_GATEWAY_LABEL: &str = "io.cilium.gateway/owning-gateway";
/// Label of Cilium's shared and dedicated Ingress Services. The value is `true`.
pub const CILIUM_INGRESS_LABEL: &str = "cilium.io/ingress";

/// Prefix for the names of Cilium's pools and policies, which share a map with announcer's own. It cannot collide:
/// names of API objects have no slash.
pub const CILIUM_PREFIX: &str = "cilium.io/";

const VIP_PREFIX: &str = "vip-";
const NODE_PREFIX: &str = "node-";

/// The API name of one of Cilium's pools or policies. None if `name` is one of announcer's own.
#[must_use]
pub fn cilium_name(name: &str) -> Option<&str> {
    name.strip_prefix(CILIUM_PREFIX)
}

/// Name of a VIP's Lease: `vip-10-25-150-222`; for IPv6 all eight groups, `vip-fd00-0000-…-0001`.
#[must_use]
pub fn vip_lease(vip: IpAddr) -> String {
    let groups: Vec<String> = match vip {
        IpAddr::V4(ip) => ip.octets().iter().map(u8::to_string).collect(),
        IpAddr::V6(ip) => ip.segments().iter().map(|group| format!("{group:04x}")).collect(),
    };
    format!("{VIP_PREFIX}{}", groups.join("-"))
}

/// The address in the name of a VIP's Lease; None for any other name.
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

/// The node in the name of a heartbeat Lease; None for any other name.
#[must_use]
pub fn node_of_lease(name: &str) -> Option<&str> {
    name.strip_prefix(NODE_PREFIX).filter(|node| !node.is_empty())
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
    fn sharing_terms_annotation_round_trips_and_skips_malformed_entries() {
        let terms = parse_terms("shop/web=12,rubbish,shop/api=ab,x=y,/z=1");
        assert_eq!(format_terms(&terms), "shop/api=ab,shop/web=12");
        assert_eq!(parse_terms(""), BTreeMap::new());
    }
}
