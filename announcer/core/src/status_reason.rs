//! The machine-readable reasons of Events and conditions. `docs/reference/reasons.md` is generated from this list.

use crate::problem::ProblemKind;

/// The `reason` field of a Kubernetes Event or status condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr, strum::VariantNames)]
pub enum StatusReason {
    /// An IP address was assigned to the Service.
    AddressAssigned,
    /// The other host has stopped using the Service's IP address.
    AddressConflictResolved,
    /// The IP address was released recently and is reserved for its previous Service until the cooldown ends.
    AddressInCooldown,
    /// The IP address is in use by another host on the LAN or by a node.
    AddressInUse,
    /// The Service will soon lose an IP address because its pool changed.
    AddressReleasePending,
    /// An IP address was released from the Service.
    AddressReleased,
    /// The IP address is assigned to another Service.
    AlreadyAllocated,
    /// The Service's IP address is announced. The message names the announcing node or states that the address is
    /// advertised over BGP.
    Announced,
    /// The BGPPeerConfig or BGPRouteAdvertisement is valid and in use.
    BGPConfigReady,
    /// The BGP resource is valid but has no effect yet; the message says what is missing.
    BGPConfigUnused,
    /// All BGP sessions on the selected nodes are established.
    BGPReady,
    /// The Service requests ipMode Proxy, which pods cannot use with Cilium's BPF host routing; it is served with
    /// ipMode VIP.
    BPFHostRouting,
    /// The pool's blocks overlap each other or an older pool.
    CIDROverlap,
    /// Two annotations or fields request different IP addresses or pools.
    ConflictingRequests,
    /// The pool does not list the MAC address in the Service's `announcer.dev/dhcp-mac` annotation.
    DHCPMACNotAllowed,
    /// The Service requests an IPv6 address over DHCP, which is not supported.
    DHCPNotSupported,
    /// The DHCP lease could not be renewed; the Service keeps its IP address until the lease expires.
    DHCPRenewalFailed,
    /// The Service's traffic is forwarded by announcer's eBPF datapath again, instead of by kube-proxy or Cilium.
    DirectServerReturn,
    /// The requested IP addresses do not match the Service's ipFamilies or ipFamilyPolicy.
    FamilyMismatch,
    /// The IP address belongs to a node, a gateway or the API server, or is a subnet's network, broadcast or anycast
    /// address.
    ForbiddenAddress,
    /// The Service is not in the forwarding mode that its annotation requests; the message gives the reason.
    ForwardingModeOverridden,
    /// The Service has more ports, source ranges or endpoints than the datapath has room for. It keeps its IP
    /// addresses, and is in passthrough mode; if no detected service proxy enforces its source ranges, no client is
    /// served.
    LimitExceeded,
    /// An annotation or field of the Service has an invalid value.
    MalformedRequest,
    /// The Service is moving to a new IP address.
    Moving,
    /// All matching pools have autoAssign: false, and the Service requests none of them.
    NoAutoAssign,
    /// No BGP session is established yet.
    NoBGPSession,
    /// No DHCP lease could be obtained.
    NoDHCPLease,
    /// None of the nodes that the policy selects can announce IP addresses.
    NoNode,
    /// The pool does not overlap an older pool.
    NoOverlap,
    /// No pool has addresses of the required IP family or type.
    NoPool,
    /// The pool has IPv6 suffix blocks, but no node has received a prefix in a Router Advertisement.
    NoRouterPrefix,
    /// The policy announces nothing because neither loadBalancerIPs nor externalIPs is enabled.
    NothingToAnnounce,
    /// The matching pools have no free IP addresses.
    OutOfIPs,
    /// The requested IP address is not in the requested pool.
    OutsideNamedPool,
    /// The requested IP address is not in any pool.
    OutsidePools,
    /// kube-proxy or Cilium forwards the Service's traffic; pods may see a node's IP instead of the client's source IP.
    Passthrough,
    /// The policy is invalid and announces nothing.
    PolicyInvalid,
    /// The policy is in effect.
    PolicyReady,
    /// The Service's IP address is no longer available from the pool and will soon be replaced or released.
    PoolChanged,
    /// The pool overlaps another pool and allocates no new IP addresses.
    PoolConflict,
    /// The pool is disabled (spec.disabled) and allocates no new IP addresses.
    PoolDisabled,
    /// The pool has no allocatable IP addresses.
    PoolEmpty,
    /// The pool is invalid and allocates no new IP addresses.
    PoolInvalid,
    /// The Service requests a pool that does not exist.
    PoolNotFound,
    /// The pool is ready to allocate IP addresses.
    PoolReady,
    /// The Service does not match the serviceSelector of any candidate pool.
    PoolSelectorMismatch,
    /// Another Service uses the same port on the shared IP address.
    PortInUse,
    /// The IP address is excluded by the pool's allowFirstLastIPs or avoidBuggyIPs setting.
    ReservedAddress,
    /// The Service has been assigned all of its requested IP addresses.
    Satisfied,
    /// An annotation or label does not have its full effect; the message names it.
    SettingsIgnored,
    /// The IP address is already shared by the maximum number of Services.
    SharingLimitReached,
    /// The IP address is used by a Service in another namespace, and at least one of the two Services does not allow
    /// sharing with the other's namespace.
    SharingNotPermitted,
    /// The Service requests more IP addresses than the pool allows.
    TooManyAddresses,
    /// No client has been able to reach the Service for 30 s. The message begins with the kind of the fault.
    Unreachable,
    /// The Service is waiting for a DHCP lease.
    WaitingForDHCP,
    /// A fault that health also reports. The reason is the name of its kind.
    Problem(ProblemKind),
}

impl StatusReason {
    /// Returns the reason as it appears in the Kubernetes API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Problem(kind) => kind.into(),
            _ => self.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use strum::VariantNames;

    use super::*;

    #[test]
    fn reasons_are_sorted_by_name() {
        assert!(StatusReason::VARIANTS.iter().filter(|name| **name != "Problem").is_sorted());
    }

    #[test]
    fn conditions_reference_page_matches_condition_types_in_code() {
        let constants = include_str!("names.rs").lines().filter(|line| line.starts_with("pub const CONDITION_"));
        let in_code: BTreeSet<&str> = constants.map(|line| line.split('"').nth(1).expect(line)).collect();
        let document = include_str!("../../../docs/reference/conditions.md");
        let table = document.lines().skip_while(|line| !line.starts_with("| Conditions of |")).skip(2);
        let in_document: BTreeSet<&str> = table.map_while(|row| row.split(" | ").nth(1)).collect();
        assert!(in_code.contains(crate::names::CONDITION_ANNOUNCED));
        assert_eq!(in_document, in_code);
    }
}
