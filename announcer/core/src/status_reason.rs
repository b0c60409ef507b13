//! The machine-readable reasons of Events and conditions. `docs/reference/reasons.md` is generated from this list.

/// Declares [`StatusReason`]. Each entry gives a variant name, which is also its API string, and a description for
/// users.
macro_rules! reasons {
    ($($name:ident: $meaning:literal,)*) => {
        /// The `reason` field of a Kubernetes Event or status condition.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum StatusReason {
            $(#[doc = $meaning] $name,)*
        }

        impl StatusReason {
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// Returns the reason as it appears in the Kubernetes API.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }

            /// A one-sentence description for users.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* }
            }
        }
    };
}

reasons! {
    AddressAssigned: "An IP address was assigned to the Service.",
    AddressConflict: "Another host on the LAN uses the Service's IP address.",
    AddressConflictResolved: "The other host has stopped using the Service's IP address.",
    AddressInCooldown: "The IP address was released recently and is reserved for its previous Service until the cooldown ends.",
    AddressInUse: "The IP address is in use by another host on the LAN or by a node.",
    AddressRefused: "The Service's IP request could not be satisfied; its status conditions give the reason.",
    AddressReleasePending: "The Service will soon lose an IP address because its pool changed.",
    AddressReleased: "An IP address was released from the Service.",
    AlreadyAllocated: "The IP address is assigned to another Service.",
    Announced: "The Service's IP address is announced. The message names the announcing node or states that the address \
         is advertised over BGP.",
    AnotherAllocator: "The Service has no loadBalancerClass, and another load balancer manages such Services.",
    BFDUnused: "BFD is enabled on a node, but the node receives no BFD packets from its peers.",
    BGPConfigInvalid: "The BGP resource is invalid; the message names the field to correct.",
    BGPConfigReady: "The BGPPeerConfig or BGPServiceAdvertisement is valid and in use.",
    BGPConfigUnused: "The BGP resource is valid but has no effect yet; the message says what is missing.",
    BGPReady: "All BGP sessions on the selected nodes are established.",
    BGPSessionFailing: "A BGP session is down; the message contains the most recent error.",
    BPFHostRouting: "The Service requests ipMode Proxy, which pods cannot use with Cilium's BPF host routing; it is served \
         with ipMode VIP.",
    CIDROverlap: "The pool's blocks overlap each other or an older pool.",
    ConflictingRequests: "Two annotations or fields request different IP addresses or pools.",
    DHCPMACNotAllowed: "The pool does not list the MAC address in the Service's `announcer.dev/dhcp-mac` annotation.",
    DHCPNotSupported: "The Service requests an IPv6 address over DHCP, which is not supported.",
    DHCPRenewalFailed: "The DHCP lease could not be renewed; the Service keeps its IP address until the lease expires.",
    DataPathFull: "The Service cannot be added to the datapath because a BPF map is full.",
    DirectServerReturn: "The Service's traffic is forwarded by announcer's eBPF datapath again, instead of by kube-proxy or Cilium.",
    FamilyMismatch: "The requested IP addresses do not match the Service's ipFamilies or ipFamilyPolicy.",
    ForbiddenAddress: "The IP address belongs to a node, a gateway or the API server, or is a subnet's network, broadcast or \
         anycast address.",
    ForwardingModeOverridden: "The Service is not in the forwarding mode that its annotation requests; the message gives \
         the reason.",
    LimitExceeded: "The Service has more ports, source ranges or endpoints than the datapath has room for. It keeps its \
         IP addresses, and is in passthrough mode; if no detected service proxy enforces its source ranges, no \
         client is served.",
    MalformedRequest: "An annotation or field of the Service has an invalid value.",
    Moving: "The Service is moving to a new IP address.",
    NoAdvertisedPrefix: "The pool has IPv6 suffix blocks, but no node has received a prefix in a Router Advertisement.",
    NoAutoAssign: "All matching pools have autoAssign: false, and the Service requests none of them.",
    NoBGPSession: "No BGP session is established yet.",
    NoClass: "The Service has no loadBalancerClass, and announcer is configured to ignore such Services.",
    NoDHCPLease: "No DHCP lease could be obtained.",
    NoNode: "None of the nodes that the policy selects can announce IP addresses.",
    NoOverlap: "The pool does not overlap an older pool.",
    NoPool: "No pool has addresses of the required IP family or type.",
    NoReadyEndpoints: "The Service has no endpoint that accepts connections.",
    NodeUnreachable: "The nodes that have the Service's pods, or that can announce its IP address, are down or unreachable.",
    NotAnnounced: "No node announces the Service's address. See the condition's message for details.",
    NothingToAnnounce: "The policy announces nothing because neither loadBalancerIPs nor externalIPs is enabled.",
    OtherClass: "announcer does not handle the Service's loadBalancerClass.",
    OutOfIPs: "The matching pools have no free IP addresses.",
    OutsideNamedPool: "The requested IP address is not in the requested pool.",
    OutsidePools: "The requested IP address is not in any pool.",
    Passthrough: "kube-proxy or Cilium forwards the Service's traffic; pods may see a node's IP instead of the client's \
         source IP.",
    PolicyInvalid: "The policy is invalid and announces nothing.",
    PolicyReady: "The policy is in effect.",
    PoolChanged: "The Service's IP address is no longer available from the pool and will soon be replaced or released.",
    PoolConflict: "The pool overlaps another pool and allocates no new IP addresses.",
    PoolDisabled: "The pool is disabled (spec.disabled) and allocates no new IP addresses.",
    PoolEmpty: "The pool has no allocatable IP addresses.",
    PoolInvalid: "The pool is invalid and allocates no new IP addresses.",
    PoolNotFound: "The Service requests a pool that does not exist.",
    PoolReady: "The pool is ready to allocate IP addresses.",
    PoolSelectorMismatch: "The Service does not match the serviceSelector of any candidate pool.",
    PortInUse: "Another Service uses the same port on the shared IP address.",
    ReservedAddress: "The IP address is excluded by the pool's allowFirstLastIPs or avoidBuggyIPs setting.",
    Satisfied: "The Service has been assigned all of its requested IP addresses.",
    SettingsIgnored: "An annotation or label of another load balancer has no effect; the message names it.",
    SharingLimitReached: "The IP address is already shared by the maximum number of Services.",
    SharingNotPermitted: "The IP address is used by a Service in another namespace, and at least one of the two Services does not \
         allow sharing with the other's namespace.",
    TooManyAddresses: "The Service requests more IP addresses than the pool allows.",
    WaitingForDHCP: "The Service is waiting for a DHCP lease.",
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn reasons_are_sorted_by_name() {
        assert!(StatusReason::ALL.is_sorted_by_key(|reason| reason.name()));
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
