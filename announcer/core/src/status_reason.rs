//! The reasons in Events and conditions: what people and scripts look for. `deploy/reasons.md` has the same table.

/// Declares [`StatusReason`]: each value's name is the text in the API, and its comment the meaning for users.
macro_rules! reasons {
    ($($name:ident: $meaning:literal,)*) => {
        /// `reason` of an Event, or of a condition of a Service, pool or policy.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum StatusReason {
            $(#[doc = $meaning] $name,)*
        }

        impl StatusReason {
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The text in the Kubernetes API.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => stringify!($name),)* }
            }

            /// What it says to users, one sentence.
            #[must_use]
            pub const fn meaning(self) -> &'static str {
                match self { $(Self::$name => $meaning,)* }
            }
        }
    };
}

reasons! {
    AddressAssigned: "The Service got an address.",
    AddressConflict: "Another host on the LAN uses the Service's address.",
    AddressConflictOver: "That host does not use it any more.",
    AddressInUse: "Another host on the LAN, or a node itself, has the address.",
    AddressKept: "The address waits a while for the Service that had it before.",
    AddressLeaving: "The Service will lose an address that its pool does not hold any more.",
    AddressRefused: "The Service does not get what it asks for; the condition has the exact reason.",
    AddressReleased: "The Service lost an address.",
    AlreadyAllocated: "Another Service has the address.",
    Announced: "A node announces the Service's address; the message names the node.",
    AnotherAllocator: "The Service has no class, and another load balancer gives addresses to such Services.",
    AwaitsDHCP: "The LAN's DHCP server is being asked for an address.",
    BFDUnused: "A node is to answer BFD, and no router asks it.",
    BGPConfigInvalid: "The object about BGP has a mistake; the message says what to correct.",
    BGPConfigReady: "Routers are spoken to by the BGPPeerConfig, or told of what the BGPServiceAdvertisement selects.",
    BGPConfigUnused: "The object about BGP has no effect yet; the message says what is missing.",
    BGPReady: "Each node that shall speak BGP has its sessions.",
    BGPSessionFailing: "A node has no session with its router; the message has the router's reason.",
    CIDROverlap: "The pool's blocks overlap each other or an older pool.",
    DHCPLeaseEnds: "The DHCP server does not renew the address; the Service has it until the lease ends.",
    DHCPNotSupported: "IPv6 addresses cannot be had by DHCP.",
    DataPath: "announcer's own programs forward the Service again.",
    DataPathFull: "A table of the programs has no room for the Service.",
    FamilyMismatch: "The Service asks for an address of an IP family that it does not use, or for only one of two.",
    ForbiddenAddress: "The address belongs to a node, a gateway or the cluster itself.",
    KernelPath: "kube-proxy or Cilium forwards the Service behind the address; pods see a node's address instead of the client's.",
    MalformedRequest: "An annotation or field of the Service has a value that cannot be read.",
    Moving: "The Service changes its address.",
    NoAdvertisedPrefix: "No router has advertised the IPv6 prefix that the pool follows.",
    NoAutoAssign: "The pools give addresses only to Services that ask for them.",
    NoBGPSession: "No node has a session with a router yet.",
    NoClass: "The Service has no loadBalancerClass, and such Services are not served.",
    NoDHCPLease: "No DHCP server gave an address.",
    NoNode: "No node that the policy selects can announce.",
    NoOverlap: "The pool overlaps no older one.",
    NoPool: "There is no pool with addresses of that kind.",
    NotAnnounced: "No node announces the Service's address; the message says why.",
    NothingToAnnounce: "The policy names neither LoadBalancer addresses nor external ones.",
    OtherClass: "The Service's loadBalancerClass is not served.",
    OutOfIPs: "All addresses of the pools are in use.",
    OutsideNamedPool: "The address is not in the pool that the Service names.",
    OutsidePools: "The address is in no pool.",
    PolicyInvalid: "The policy has a mistake and announces nothing.",
    PolicyReady: "The policy is in effect.",
    PoolChanged: "The pool does not hold the address any more; the Service gets another one soon.",
    PoolConflict: "The pool overlaps another one and gives no new address.",
    PoolDisabled: "The pool is switched off (spec.disabled) and gives no new address.",
    PoolEmpty: "The pool's blocks hold no address that can be given.",
    PoolInvalid: "The pool has a mistake and gives no new address.",
    PoolNotFound: "The Service names a pool that does not exist.",
    PoolReady: "The pool gives addresses.",
    PoolSelectorMismatch: "No pool with such an address selects the Service.",
    PortInUse: "Another Service has the same port of the shared address.",
    RequestsDisagree: "Two annotations or fields ask for different things.",
    ReservedAddress: "The pool sets the address aside.",
    Satisfied: "The Service has all addresses that it asks for.",
    SharingNotPermitted: "A Service of another namespace has the address and does not allow to share it.",
    TooManyAddresses: "The Service asks for more addresses than it may have.",
    TooManyShare: "As many Services as possible share the address already.",
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, fmt::Write};

    use super::*;

    #[test]
    fn the_documents_table_has_every_reason() {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/reasons.md");
        let document = std::fs::read_to_string(file).unwrap();
        let mut table = String::new();
        for reason in StatusReason::ALL {
            writeln!(table, "| `{}` | {} |", reason.name(), reason.meaning()).unwrap();
        }
        let rows: String =
            document.lines().filter(|line| line.starts_with("| `")).map(|line| format!("{line}\n")).collect();
        assert_eq!(rows, table, "the table of deploy/reasons.md is to be:\n{table}");
        assert!(StatusReason::ALL.is_sorted_by_key(|reason| reason.name()));
    }

    #[test]
    fn the_documents_table_has_every_type_of_condition_and_no_other() {
        let constants = include_str!("names.rs").lines().filter(|line| line.starts_with("pub const CONDITION_"));
        let in_code: BTreeSet<&str> = constants.map(|line| line.split('"').nth(1).expect(line)).collect();
        let document = include_str!("../../../deploy/reasons.md");
        let table = document.lines().skip_while(|line| !line.starts_with("| Conditions of |")).skip(2);
        let in_document: BTreeSet<&str> = table.map_while(|row| row.split(" | ").nth(1)).collect();
        assert!(in_code.contains(crate::names::CONDITION_ANNOUNCED));
        assert_eq!(in_document, in_code);
    }
}
