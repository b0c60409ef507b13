//! IP pools, L2 announcement policies, and their label selectors.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
};

use ipnet::{IpNet, Ipv6Net};

use crate::state::{AllowedLeases, Condition, Mac, PoolSelection};

/// An IP pool with parsed address blocks. Invalid blocks that pass the CRD's schema validation are reported in
/// `errors`.
#[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
pub struct Pool {
    pub uid: String,
    pub generation: i64,
    pub created: i64,
    pub labels: BTreeMap<String, String>,
    pub blocks: Vec<Block>,
    /// IPv6 interface identifiers (the low 64 bits), combined with the prefix that the LAN's router advertises.
    pub suffixes: Vec<SuffixBlock>,
    /// The routers and prefixes that `suffixes` may be combined with.
    pub allowed_prefixes: AllowedPrefixes,
    /// If set, addresses are leased from the LAN's DHCP server.
    pub dhcp: Option<DhcpServer>,
    pub selector: Selector,
    pub disabled: bool,
    pub allow_first_last: bool,
    pub avoid_buggy: bool,
    pub auto_assign: bool,
    /// Whether Services may use the pool's IPs as the source of outgoing connections.
    pub allow_egress: bool,
    /// The pool's allocation priority. Pools with a lower value are used first; ties are broken by age (oldest first),
    /// then by name.
    pub priority: i32,
    /// Maximum number of addresses per address family for one Service.
    pub max_addresses: usize,
    /// How long a released address stays reserved for its previous Service, in seconds.
    pub cooldown: i64,
    pub conditions: Vec<Condition>,
    pub counts: Option<PoolCounts>,
    /// Validation errors in the spec. Each message names the invalid field.
    pub errors: Vec<String>,
}

impl Pool {
    /// Whether `ip` is in one of the pool's static blocks.
    #[must_use]
    pub fn has_in_block(&self, ip: IpAddr) -> bool {
        self.blocks.iter().any(|block| block.first <= ip && ip <= block.last)
    }
}

/// An inclusive range of addresses of one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub struct Block {
    pub first: IpAddr,
    pub last: IpAddr,
    /// The CIDR, if the block was specified as one. `allowFirstLastIPs` applies only to CIDR blocks.
    pub cidr: Option<IpNet>,
}

/// A pool's DHCP settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DhcpServer {
    /// Anchored regular expression for the interface that reaches the DHCP server. `None` selects the first interface
    /// that announcer uses.
    pub interface: Option<String>,
    pub allowed: AllowedLeases,
    /// The client MAC addresses that Services may choose by annotation.
    pub allowed_macs: BTreeSet<Mac>,
}

/// A pool's restrictions on Router Advertisements. An empty list does not restrict anything.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct AllowedPrefixes {
    /// The link-local addresses of the routers.
    pub routers: Vec<Ipv6Addr>,
    /// The ranges that must contain an advertised prefix.
    pub ranges: Vec<Ipv6Net>,
}

impl AllowedPrefixes {
    /// Whether `net` may be used if `router` advertises it.
    #[must_use]
    pub fn allows(&self, router: Ipv6Addr, net: Ipv6Net) -> bool {
        (self.routers.is_empty() || self.routers.contains(&router)) && self.is_in_range(net.network())
    }

    /// Whether `ip` may be under an allowed prefix.
    #[must_use]
    pub fn is_in_range(&self, ip: Ipv6Addr) -> bool {
        self.ranges.is_empty() || self.ranges.iter().any(|range| range.contains(&ip))
    }
}

/// An inclusive range of IPv6 interface identifiers (the low 64 bits).
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SuffixBlock {
    pub first: u64,
    pub last: u64,
    /// Anchored regular expression for the interfaces whose prefixes are used. `None` selects all interfaces that
    /// announcer uses.
    pub interface: Option<String>,
}

/// The address counts in a pool's status. Each address family has `[total, available, used]`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct PoolCounts {
    pub v4: [u128; 3],
    pub v6: [u128; 3],
}

impl PoolCounts {
    /// Returns the counts in the form that the status of a Cilium pool uses: `v4` holds the sum of the IPv4 and IPv6
    /// counts.
    #[must_use]
    pub fn families_summed(self) -> Self {
        Self { v4: std::array::from_fn(|i| self.v4[i].saturating_add(self.v6[i])), v6: [0; 3] }
    }
}

/// A Kubernetes label selector. An empty one selects everything.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct Selector {
    pub match_labels: BTreeMap<String, String>,
    pub expressions: Vec<Requirement>,
}

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Requirement {
    pub key: String,
    pub operator: Operator,
    pub values: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
}

impl Selector {
    /// Whether the selector has no requirements, and so selects everything.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.match_labels.is_empty() && self.expressions.is_empty()
    }

    /// Whether `labels` satisfy all requirements. As in Kubernetes, NotIn and DoesNotExist hold for an absent key.
    #[must_use]
    pub fn matches(&self, labels: &BTreeMap<String, String>) -> bool {
        self.match_labels.iter().all(|(k, v)| labels.get(k) == Some(v))
            && self.expressions.iter().all(|requirement| {
                let value = labels.get(&requirement.key);
                match requirement.operator {
                    Operator::In => value.is_some_and(|value| requirement.values.contains(value)),
                    Operator::NotIn => value.is_none_or(|value| !requirement.values.contains(value)),
                    Operator::Exists => value.is_some(),
                    Operator::DoesNotExist => value.is_none(),
                }
            })
    }
}

/// An L2AnnouncementPolicy: which nodes may announce which Services' VIPs, and on which interfaces.
#[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
pub struct Policy {
    pub uid: String,
    pub generation: i64,
    pub service_selector: Selector,
    pub pools: PoolSelection,
    pub node_selector: Selector,
    pub preferred: Vec<Preferred>,
    /// Whether a VIP fails back to its most preferred node as soon as that node is eligible, even if the current leader
    /// is healthy.
    pub fail_back: bool,
    /// Anchored regular expressions for interface names. An empty list selects all interfaces that announcer uses.
    pub interfaces: Vec<String>,
    pub external_ips: bool,
    pub load_balancer_ips: bool,
    pub conditions: Vec<Condition>,
    /// The number of selected Services and the number of selected nodes, as shown in the policy's status.
    pub counts: Option<[u64; 2]>,
    /// Validation errors in the spec. Each message names the invalid field. A policy with errors selects nothing.
    pub errors: Vec<String>,
}

/// An entry in `preferredNodes`: nodes that are preferred as leaders.
#[derive(Debug, Clone, PartialEq, Default, serde::Serialize, serde::Deserialize)]
pub struct Preferred {
    pub weight: u32,
    pub selector: Selector,
}

impl Policy {
    /// Returns the preference score for a node with these labels: the sum of the weights of all matching
    /// `preferredNodes` entries.
    #[must_use]
    pub fn preference_of(&self, labels: &BTreeMap<String, String>) -> u32 {
        let matching = self.preferred.iter().filter(|preferred| preferred.selector.matches(labels));
        matching.fold(0, |sum, preferred| sum.saturating_add(preferred.weight))
    }
}
