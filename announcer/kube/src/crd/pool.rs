//! `LoadBalancerIPPool`: the IP addresses that can be allocated to Services. Its fields are a superset of Cilium's
//! `CiliumLoadBalancerIPPool`.

use std::net::IpAddr;

use announcer_core::state::{self, SuffixBlock, link_pattern::LinkPattern};
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{
    LabelSelector,
    address_sources::{DhcpServer, RouterAdvertisements},
};

/// A pool of IP addresses for Services of type LoadBalancer.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, CustomResource, KubeSchema)]
#[kube(
    group = "announcer.dev",
    version = "v1alpha1",
    kind = "LoadBalancerIPPool",
    plural = "loadbalancerippools",
    singular = "loadbalancerippool",
    shortname = "anpool",
    category = "announcer",
    doc = "LoadBalancerIPPool defines the IP addresses that announcer allocates to Services of type LoadBalancer.",
    status = "LoadBalancerIPPoolStatus",
    derive = "PartialEq",
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].reason"),
    printcolumn(name = "Total", type_ = "integer", json_path = ".status.ipv4.total"),
    printcolumn(name = "Used", type_ = "integer", json_path = ".status.ipv4.used"),
    printcolumn(name = "Available", type_ = "integer", json_path = ".status.ipv4.available"),
    printcolumn(name = "Total6", type_ = "integer", json_path = ".status.ipv6.total", priority = 1),
    printcolumn(name = "Used6", type_ = "integer", json_path = ".status.ipv6.used", priority = 1),
    printcolumn(name = "Available6", type_ = "integer", json_path = ".status.ipv6.available", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("!has(self.dhcp) || !has(self.blocks) || size(self.blocks) == 0")
    .message("dhcp and blocks are mutually exclusive; remove one, or create two pools").field_path(".dhcp"))]
pub struct LoadBalancerIPPoolSpec {
    /// The pool's addresses. IPv4 and IPv6 blocks may be mixed.
    #[serde(default)]
    #[schemars(length(max = 256))]
    pub blocks: Vec<AddressBlock>,
    /// Obtains IPv4 addresses from the LAN's DHCP server instead of from blocks. Set to `{}` for the defaults. Each
    /// Service has a separate lease, so the server's reservations and DNS registration work.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dhcp: Option<DhcpServer>,
    /// Restricts the advertised prefixes that IPv6 suffix blocks are combined with. By default, every global /64 prefix
    /// from every router on the LAN is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub router_advertisements: Option<RouterAdvertisements>,
    /// Selects the Services that can use this pool. If omitted or empty, all Services are selected. In addition to a
    /// Service's labels, the selector can match `io.kubernetes.service.namespace` and `io.kubernetes.service.name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_selector: Option<LabelSelector>,
    /// If true, the pool allocates no new addresses. Existing assignments are kept.
    #[serde(default)]
    pub disabled: bool,
    /// Whether the first and last address of a `cidr` block can be allocated. Blocks of one or two addresses are always
    /// fully allocatable. Changing this to No keeps existing assignments.
    #[serde(default)]
    #[serde(rename = "allowFirstLastIPs")]
    pub allow_first_last_ips: YesNo,
    /// If true, IPv4 addresses that end in .0 or .255 are not allocated. Some old devices treat them as broadcast
    /// addresses.
    #[serde(default)]
    #[serde(rename = "avoidBuggyIPs")]
    pub avoid_buggy_ips: bool,
    /// Whether this pool is used for Services that do not request a specific address or pool.
    #[serde(default = "yes")]
    pub auto_assign: bool,
    /// Whether Services with the annotation `announcer.dev/egress` may use the pool's addresses as the source of their
    /// pods' outgoing connections. If firewalls trust these addresses, restrict the pool with `serviceSelector`.
    #[serde(default)]
    pub allow_egress: bool,
    /// Allocation priority. Pools with a lower value are used first; ties go to the oldest pool.
    #[serde(default = "default_priority")]
    pub priority: i32,
    /// How long an address stays reserved after its Service is deleted, in seconds. A re-created Service with the same
    /// namespace and name gets the address back, even after the cooldown if it is still free.
    #[serde(default = "default_cooldown")]
    #[schemars(range(min = 0, max = 86_400))]
    pub cooldown_seconds: i32,
    /// Maximum number of addresses per IP family for one Service, including `spec.externalIPs`. Lowering it keeps
    /// existing assignments.
    #[serde(default = "default_max_addresses")]
    #[schemars(range(min = 1, max = 32))]
    pub max_addresses_per_service: u8,
}

pub(super) fn yes() -> bool {
    true
}

fn default_priority() -> i32 {
    100
}

fn default_cooldown() -> i32 {
    60
}

fn default_max_addresses() -> u8 {
    1
}

/// A boolean written as Yes or No, for compatibility with Cilium's pools.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum YesNo {
    #[default]
    Yes,
    No,
}

// CEL cannot compare addresses, so these rules compare numbers. Their odd form keeps CEL's estimated cost low: the API
// server refuses rules that join or compare strings whose length it cannot bound.
const START_BEFORE_STOP_V4: &str = concat!(
    "!has(self.start) || !has(self.stop) || !isIP(self.start) || !isIP(self.stop)",
    " || ip(self.start).family() != 4 || ip(self.stop).family() != 4 || ",
    "[self.start, self.stop].map(a, int(a.split('.')[0]) * 16777216 + int(a.split('.')[1]) * 65536",
    " + int(a.split('.')[2]) * 256 + int(a.split('.')[3])).isSorted()"
);
// Parse the groups on each side of "::" as numbers, and expand them to eight groups (h). Then require that no group (i)
// of start is greater than that of stop, unless an earlier group (j) differs.
const START_BEFORE_STOP_V6: &str = concat!(
    "!has(self.start) || !has(self.stop) || !isIP(self.start) || !isIP(self.stop)",
    " || ip(self.start).family() != 6 || ip(self.stop).family() != 6",
    " || self.start.contains('.') || self.stop.contains('.') || ",
    "[[self.start, self.stop].map(a, a.lowerAscii().split('::').map(half, half.split(':').map(g,",
    " '0123456789abcdef'.indexOf(('0000' + g).charAt(size(g))) * 4096",
    " + '0123456789abcdef'.indexOf(('0000' + g).charAt(size(g) + 1)) * 256",
    " + '0123456789abcdef'.indexOf(('0000' + g).charAt(size(g) + 2)) * 16",
    " + '0123456789abcdef'.indexOf(('0000' + g).charAt(size(g) + 3)))))",
    ".map(h, [0, 1, 2, 3, 4, 5, 6, 7].map(i, i < size(h[0]) ? h[0][i]",
    " : size(h) == 2 && i >= 8 - size(h[1]) ? h[1][i + size(h[1]) - 8] : 0))]",
    ".all(x, [0, 1, 2, 3, 4, 5, 6, 7].all(i, x[0][i] <= x[1][i]",
    " || [0, 1, 2, 3, 4, 5, 6, 7].exists(j, j < i && x[0][j] != x[1][j])))"
);

/// A range of addresses: either `cidr`, or `start` with an optional `stop`. IPv6 addresses whose upper 64 bits are
/// zero, such as `::1:10`, are suffixes, which are combined with the prefix from router advertisements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.cidr) != has(self.start)")
    .message("exactly one of cidr or start must be set in each block"))]
#[x_kube(validation = Rule::new("!has(self.stop) || has(self.start)")
    .message("stop may only be set with start; add start, or use cidr instead").field_path(".stop"))]
#[x_kube(validation = Rule::new("!has(self.cidr) || isCIDR(self.cidr)")
    .message("cidr must be in CIDR notation, such as 10.0.10.0/24 or fd00::/112").field_path(".cidr"))]
#[x_kube(validation = Rule::new("!has(self.start) || isIP(self.start)")
    .message("start must be an IP address, such as 10.0.10.20 or fd00::20").field_path(".start"))]
#[x_kube(validation = Rule::new("!has(self.stop) || isIP(self.stop)")
    .message("stop must be an IP address, such as 10.0.10.30 or fd00::30").field_path(".stop"))]
#[x_kube(validation = Rule::new("!has(self.start) || !has(self.stop) || !isIP(self.start) || !isIP(self.stop) || ip(self.start).family() == ip(self.stop).family()")
    .message("start and stop must be in the same IP family"))]
#[x_kube(validation = Rule::new(START_BEFORE_STOP_V4).message("start must not be greater than stop").field_path(".start"))]
#[x_kube(validation = Rule::new(START_BEFORE_STOP_V6).message("start must not be greater than stop").field_path(".start"))]
#[x_kube(validation = Rule::new("!has(self.cidr) || !isCIDR(self.cidr) || cidr(self.cidr).ip().isGlobalUnicast() || (cidr(self.cidr).ip().family() == 4 && cidr(self.cidr).ip().isLinkLocalUnicast())")
    .message("cidr must be a unicast range; unspecified, loopback, multicast and IPv6 link-local addresses are not \
         allowed").field_path(".cidr"))]
#[x_kube(validation = Rule::new("!has(self.start) || !isIP(self.start) || ip(self.start).isGlobalUnicast() || (ip(self.start).family() == 4 && ip(self.start).isLinkLocalUnicast())")
    .message("start must be a unicast address; unspecified, loopback, multicast and IPv6 link-local addresses are not \
         allowed").field_path(".start"))]
#[x_kube(validation = Rule::new("!has(self.stop) || !isIP(self.stop) || ip(self.stop).isGlobalUnicast() || (ip(self.stop).family() == 4 && ip(self.stop).isLinkLocalUnicast())")
    .message("stop must be a unicast address; unspecified, loopback, multicast and IPv6 link-local addresses are not \
         allowed").field_path(".stop"))]
pub struct AddressBlock {
    /// A network in CIDR notation. The host bits must be zero.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 43))]
    pub cidr: Option<String>,
    /// First address of the range.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 39))]
    pub start: Option<String>,
    /// Last address of the range, inclusive. If omitted, the block contains only `start`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 39))]
    pub stop: Option<String>,
    /// For suffixes only: regular expression for the interfaces whose advertised prefixes are used. It must match the
    /// whole interface name. Defaults to all interfaces that the agent uses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub interface: Option<String>,
}

/// The observed state of the pool.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct LoadBalancerIPPoolStatus {
    /// IPv4 address counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv4: Option<FamilyCounts>,
    /// IPv6 address counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<FamilyCounts>,
    /// Ready indicates that the pool is usable. Stalled indicates that the spec must be corrected. PoolConflict
    /// indicates an overlap with an older pool.
    #[serde(default)]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

/// Address counts for one IP family, capped at 2^63-1.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
pub struct FamilyCounts {
    /// Number of allocatable addresses.
    pub total: i64,
    /// Number of free addresses.
    pub available: i64,
    /// Number of addresses assigned to Services.
    pub used: i64,
}

impl FamilyCounts {
    /// Converts `[total, available, used]`, saturating each count at `i64::MAX`.
    #[must_use]
    pub fn from_state(counts: [u128; 3]) -> Self {
        let [total, available, used] = counts.map(|n| i64::try_from(n).unwrap_or(i64::MAX));
        Self { total, available, used }
    }

    fn to_state(self) -> [u128; 3] {
        [self.total, self.available, self.used].map(|n| u128::try_from(n).unwrap_or(0))
    }
}

/// A parsed entry of a pool's `spec.blocks`: either a range of full IP addresses or a range of IPv6 suffixes.
enum Range {
    Addresses(state::Block),
    Suffixes(SuffixBlock),
}

impl AddressBlock {
    /// Parses and validates the address block. On failure, the error message starts with the name of the invalid field.
    fn to_state(&self) -> Result<Range, String> {
        let block = self.block()?;
        let suffix = |ip: IpAddr| match ip {
            IpAddr::V6(ip) => u64::try_from(ip.to_bits()).ok(),
            IpAddr::V4(_) => None,
        };
        let interface = self.interface.clone();
        match (suffix(block.first), suffix(block.last)) {
            (Some(first), Some(last)) => {
                if let Some(Err(error)) = interface.as_deref().map(LinkPattern::parse) {
                    return Err(format!("interface: {error}"));
                }
                Ok(Range::Suffixes(SuffixBlock { first, last, interface }))
            }
            (None, None) if interface.is_some() => {
                Err("interface: only valid for IPv6 suffixes such as ::1:10; remove this field from the block"
                    .to_owned())
            }
            (None, None) => Ok(Range::Addresses(block)),
            _ => Err(format!(
                "start: {} and stop {} must be either both IPv6 suffixes or both full addresses",
                block.first, block.last
            )),
        }
    }

    fn block(&self) -> Result<state::Block, String> {
        let parse = |field: &str, text: &str| {
            text.parse::<IpAddr>().map_err(|_| format!("{field}: {text:?} is not an IP address"))
        };
        match (&self.cidr, &self.start, &self.stop) {
            (Some(cidr), None, None) => {
                let net: IpNet = cidr
                    .parse()
                    .map_err(|_| format!("cidr: {cidr:?} is not in CIDR notation, such as 10.0.10.0/24"))?;
                if net != net.trunc() {
                    return Err(format!(
                        "cidr: {cidr} has host bits set; use {}, or specify a range with `start` and `stop`",
                        net.trunc()
                    ));
                }
                Ok(state::Block { first: net.network(), last: net.broadcast(), cidr: Some(net) })
            }
            (None, Some(start), stop) => {
                let first = parse("start", start)?;
                let last = stop.as_deref().map_or(Ok(first), |stop| parse("stop", stop))?;
                if first.is_ipv4() != last.is_ipv4() {
                    return Err(format!("start and stop: {first} and {last} are in different IP families"));
                }
                if first > last {
                    return Err(format!("start: {first} is greater than stop {last}; swap them"));
                }
                Ok(state::Block { first, last, cidr: None })
            }
            _ => Err("cidr: exactly one of `cidr` or `start` must be set; `stop` may only be set with `start`".into()),
        }
    }
}

impl From<&LoadBalancerIPPool> for state::Pool {
    /// Converts the LoadBalancerIPPool to the agent's internal pool type. Invalid fields are listed in the result's
    /// `errors`.
    fn from(pool: &LoadBalancerIPPool) -> Self {
        let spec = &pool.spec;
        let mut errors = Vec::new();
        let (mut blocks, mut suffixes) = (Vec::with_capacity(spec.blocks.len()), Vec::new());
        for (i, block) in spec.blocks.iter().enumerate() {
            match block.to_state() {
                Ok(Range::Addresses(block)) => blocks.push(block),
                Ok(Range::Suffixes(block)) => suffixes.push(block),
                Err(why) => errors.push(format!("spec.blocks[{i}].{why}")),
            }
        }
        let dhcp = spec.dhcp.as_ref().map(|server| server.to_state(&mut errors));
        let allowed_prefixes = spec.router_advertisements.as_ref().map(|allowed| allowed.to_state(&mut errors));
        let selector = LabelSelector::to_state(spec.service_selector.as_ref(), "spec.serviceSelector", &mut errors);
        let counts = pool.status.as_ref().map(|status| state::PoolCounts {
            v4: status.ipv4.unwrap_or_default().to_state(),
            v6: status.ipv6.unwrap_or_default().to_state(),
        });
        Self {
            uid: pool.uid().unwrap_or_default(),
            generation: pool.metadata.generation.unwrap_or_default(),
            created: pool.creation_timestamp().map_or(0, |time| time.0.as_second()),
            labels: pool.labels().clone(),
            blocks,
            suffixes,
            allowed_prefixes: allowed_prefixes.unwrap_or_default(),
            dhcp,
            selector,
            disabled: spec.disabled,
            allow_first_last: spec.allow_first_last_ips == YesNo::Yes,
            avoid_buggy: spec.avoid_buggy_ips,
            auto_assign: spec.auto_assign,
            allow_egress: spec.allow_egress,
            priority: spec.priority,
            cooldown: spec.cooldown_seconds.into(),
            max_addresses: spec.max_addresses_per_service.into(),
            conditions: pool.status.as_ref().map(|status| super::conditions(&status.conditions)).unwrap_or_default(),
            counts,
            errors,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(yaml: &str) -> state::Pool {
        let spec: LoadBalancerIPPoolSpec = serde_saphyr::from_str(yaml).unwrap();
        state::Pool::from(&LoadBalancerIPPool::new("lan", spec))
    }

    fn range(first: &str, last: &str, cidr: Option<&str>) -> state::Block {
        state::Block {
            first: first.parse().unwrap(),
            last: last.parse().unwrap(),
            cidr: cidr.map(|cidr| cidr.parse().unwrap()),
        }
    }

    #[test]
    fn parses_cidr_range_and_single_address_blocks() {
        let pool = pool(
            "blocks: [{cidr: 10.0.10.0/24}, {start: 10.0.20.5, stop: 10.0.20.9}, {start: 10.0.30.1}, {cidr: 'fd00::/112'}]",
        );
        assert_eq!(pool.errors, Vec::<String>::new());
        assert_eq!(
            pool.blocks,
            [
                range("10.0.10.0", "10.0.10.255", Some("10.0.10.0/24")),
                range("10.0.20.5", "10.0.20.9", None),
                range("10.0.30.1", "10.0.30.1", None),
                range("fd00::", "fd00::ffff", Some("fd00::/112")),
            ]
        );
    }

    #[test]
    fn cidr_with_host_bits_is_rejected_with_suggestion() {
        let pool = pool("blocks: [{cidr: 10.0.10.7/24}]");
        assert!(pool.blocks.is_empty() && pool.errors[0].contains("10.0.10.0/24"), "{:?}", pool.errors);
    }

    #[test]
    fn parses_ipv6_suffix_blocks_with_optional_interface() {
        let pool = pool("blocks: [{start: '::1:10', stop: '::1:1f'}, {cidr: '::2:0/112', interface: 'eth[01]'}]");
        assert_eq!((pool.errors, pool.blocks), (vec![], vec![]));
        let block =
            |first, last, interface: Option<&str>| SuffixBlock { first, last, interface: interface.map(Into::into) };
        assert_eq!(pool.suffixes, [block(0x1_0010, 0x1_001f, None), block(0x2_0000, 0x2_ffff, Some("eth[01]"))]);
        for (block, why) in [
            ("{start: '::1:10', stop: 'fd00::1'}", "start: ::1:10"),
            ("{start: '::1:10', interface: 'eth('}", "blocks[0].interface: "),
            ("{start: 10.0.0.1, interface: eth0}", "interface: only"),
        ] {
            let pool = self::pool(&format!("blocks: [{block}]"));
            assert!(pool.errors[0].contains(why), "{:?}", pool.errors);
        }
    }

    #[test]
    fn omitted_pool_fields_have_documented_defaults() {
        let pool = pool("blocks: []");
        assert!(pool.allow_first_last && pool.auto_assign && !pool.disabled && !pool.avoid_buggy);
        assert_eq!((pool.priority, pool.cooldown, pool.selector), (100, 60, state::Selector::default()));
    }

    #[test]
    fn explicit_pool_fields_override_defaults() {
        let pool = pool("{blocks: [], priority: 1, allowFirstLastIPs: 'No', avoidBuggyIPs: true, disabled: true}");
        assert!(!pool.allow_first_last && pool.avoid_buggy && pool.disabled);
        assert_eq!(pool.priority, 1);
    }

    #[test]
    fn pool_reports_invalid_address_blocks_and_keeps_valid_ones() {
        let pool = pool(
            "blocks: [{cidr: 10.0.10.0/33}, {start: 10.0.20.9, stop: 10.0.20.5}, {start: 10.0.0.1, stop: 'fd00::1'}, {}, \
             {cidr: 10.0.0.0/8, start: 10.0.0.1}, {start: 10.0.30.1}]",
        );
        assert_eq!(pool.blocks, [range("10.0.30.1", "10.0.30.1", None)]);
        let fields: Vec<&str> = pool.errors.iter().map(|e| e.split(':').next().unwrap()).collect();
        assert_eq!(fields[..3], ["spec.blocks[0].cidr", "spec.blocks[1].start", "spec.blocks[2].start and stop"]);
        assert_eq!(pool.errors.len(), 5);
    }

    #[test]
    fn selector_with_in_operator_and_no_values_is_rejected() {
        let pool =
            pool("serviceSelector: {matchExpressions: [{key: app, operator: In}, {key: app, operator: Exists}]}");
        assert_eq!(pool.errors.len(), 1);
        assert!(pool.errors[0].starts_with("spec.serviceSelector.matchExpressions[0].values"));
    }

    #[test]
    fn pool_address_counts_saturate_at_i64_max() {
        assert_eq!(
            FamilyCounts::from_state([u128::MAX, 5, 0]),
            FamilyCounts { total: i64::MAX, available: 5, used: 0 }
        );
    }
}
