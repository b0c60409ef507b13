//! IPv6 pools whose prefixes come from router advertisements.
//!
//! Such a pool's blocks are suffixes, such as `::1:10`. A Service has the same suffix under each prefix: after
//! renumbering it gets an address under the new prefix, and keeps the old address until its valid lifetime expires.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
};

use ipnet::Ipv6Net;

use crate::state::{AllowedPrefixes, ClusterState, SuffixBlock, link_pattern::LinkPattern};

/// The first three bits of a global unicast address (2000::/3). An ISP can renumber only these addresses, and not
/// others such as unique local addresses (ULAs).
const GLOBAL: u64 = 0b001;

/// Splits an IPv6 address into its high and low 64 bits.
fn split(ip: Ipv6Addr) -> (u64, u64) {
    let bits = ip.to_bits();
    #[expect(clippy::cast_possible_truncation, reason = "truncation to the low 64 bits is intended")]
    ((bits >> 64) as u64, bits as u64)
}

fn join(prefix: u64, suffix: u64) -> u128 {
    u128::from(prefix) << 64 | u128::from(suffix)
}

fn is_global(prefix: u64) -> bool {
    prefix >> 61 == GLOBAL
}

/// Returns the low 64 bits of `ip` if its high 64 bits are zero.
pub(super) fn suffix(ip: IpAddr) -> Option<u64> {
    match ip {
        IpAddr::V6(ip) => Some(split(ip)).filter(|(prefix, _)| *prefix == 0).map(|(_, suffix)| suffix),
        IpAddr::V4(_) => None,
    }
}

/// Whether `ip` is a global unicast address with this suffix.
pub(super) fn has_suffix(ip: IpAddr, suffix: u64) -> bool {
    matches!(ip, IpAddr::V6(ip) if is_global(split(ip).0) && split(ip).1 == suffix)
}

/// The prefixes that the nodes have received in router advertisements.
#[derive(Debug, Default)]
pub(super) struct Prefixes<'s> {
    /// For each interface name, /64 prefix and router: whether the prefix is preferred rather than deprecated.
    received: BTreeMap<(&'s str, Ipv6Net, Ipv6Addr), bool>,
    /// When the next prefix lifetime expires, in Unix seconds.
    pub(super) next_change: Option<i64>,
}

impl<'s> Prefixes<'s> {
    /// Collects the prefixes that are valid at `now` (Unix seconds).
    pub(super) fn new(state: &'s ClusterState, now: i64) -> Self {
        if state.objects.pools.values().all(|pool| pool.suffixes.is_empty()) {
            return Self::default();
        }
        let reports = state.membership.heartbeats().iter().filter(|(node, _)| state.objects.nodes.contains_key(*node));
        // A node that is down misses the advertisement that deprecates a prefix.
        let is_up = |node: &String| state.objects.nodes.get(node).is_some_and(|node| node.ready);
        let links =
            reports.flat_map(|(node, heartbeat)| heartbeat.report.links.iter().map(move |link| (is_up(node), link)));
        let all =
            links.flat_map(|(is_up, link)| link.prefixes.iter().map(move |prefix| (is_up, link.name.as_str(), prefix)));
        let (mut received, mut changes) = (BTreeMap::<_, bool>::new(), Vec::new());
        for (is_up, link, prefix) in all.filter(|(.., prefix)| prefix.is_valid(now)) {
            changes.extend([prefix.valid_until, prefix.preferred_until].into_iter().filter(|at| *at > now));
            *received.entry((link, prefix.net, prefix.router)).or_default() |= is_up && prefix.is_preferred(now);
        }
        Self { received, next_change: changes.into_iter().min() }
    }
}

/// A range of IPv6 suffixes (interface IDs), and the currently advertised prefixes to combine them with.
#[derive(Debug)]
pub(super) struct Suffixes {
    first: u64,
    last: u64,
    /// The advertised /64 prefixes, each with a flag that is true if new addresses may be allocated from the prefix.
    prefixes: Vec<(u64, bool)>,
}

impl Suffixes {
    pub(super) fn new(block: &SuffixBlock, allowed: &AllowedPrefixes, prefixes: &Prefixes<'_>) -> Self {
        let pattern = block.interface.as_deref().map(LinkPattern::parse);
        let is_on_link = |link: &str| match &pattern {
            None => true,
            Some(pattern) => pattern.as_ref().is_ok_and(|pattern| pattern.matches(link)),
        };
        let received = prefixes
            .received
            .iter()
            .filter(|((link, net, router), _)| is_on_link(link) && allowed.allows(*router, *net));
        let mut prefixes: Vec<(u64, bool)> =
            received.map(|((_, net, _), is_preferred)| (split(net.network()).0, *is_preferred)).collect();
        prefixes.sort_unstable_by_key(|(prefix, is_preferred)| (*prefix, !is_preferred));
        prefixes.dedup_by_key(|(prefix, _)| *prefix);
        // If no prefix is preferred, fall back to the deprecated ones.
        if prefixes.iter().all(|(_, is_preferred)| !is_preferred) {
            prefixes.iter_mut().for_each(|(_, is_preferred)| *is_preferred = true);
        }
        // Suffix zero is the Subnet-Router anycast address (RFC 4291 section 2.6.1).
        Self { first: block.first.max(1), last: block.last, prefixes }
    }

    /// Whether these suffixes are still waiting for a router to advertise a prefix.
    pub(super) fn is_waiting(&self) -> bool {
        self.prefixes.is_empty()
    }

    /// Returns the address range that these suffixes form under each advertised prefix. If `only_new` is set, skips
    /// prefixes from which no new addresses may be allocated.
    pub(super) fn ranges(&self, only_new: bool) -> impl Iterator<Item = (u128, u128)> {
        let prefixes = self.prefixes.iter().filter(move |(_, is_current)| *is_current || !only_new);
        prefixes.map(|(prefix, _)| (join(*prefix, self.first), join(*prefix, self.last)))
    }

    fn has(&self, suffix: u64) -> bool {
        (self.first..=self.last).contains(&suffix)
    }

    /// Returns the allocatable addresses with this IPv6 suffix, one per prefix. Empty if the suffix is outside this
    /// range.
    pub(super) fn addresses(&self, suffix: u64) -> impl Iterator<Item = IpAddr> {
        let prefixes = self.prefixes.iter().filter(move |(_, is_current)| *is_current && self.has(suffix));
        prefixes.map(move |(prefix, _)| Ipv6Addr::from_bits(join(*prefix, suffix)).into())
    }

    /// Returns the suffix (low 64 bits) of `ip` if `ip` is a global unicast address and its suffix is in this range.
    /// The prefix of `ip` does not have to be currently advertised.
    pub(super) fn of(&self, ip: IpAddr) -> Option<u64> {
        let IpAddr::V6(ip) = ip else { return None };
        let (prefix, suffix) = split(ip);
        (is_global(prefix) && self.has(suffix)).then_some(suffix)
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        ipam::{
            IpamSettings,
            fixtures::{SETTINGS, asking, condition, ip, name, plans, pool, service, shown, state},
        },
        state::{
            AdvertisedPrefix, AllowedPrefixes, ClusterState, Family, Heartbeat, LinkReport, Pool, Protocol, Service,
            ServicePort, SuffixBlock,
        },
    };

    const NOW: i64 = 1_000;

    fn of_v6(service: Service) -> Service {
        Service { families: vec![Family::V6], ..service }
    }

    /// Returns a cluster with the Service `web`, and the pool `provider` with the IPv6 suffixes `::1:10` and `::1:11`.
    fn cluster(interface: Option<&str>) -> ClusterState {
        let block = SuffixBlock { first: 0x1_0010, last: 0x1_0011, interface: interface.map(Into::into) };
        let mut state = state([("provider", Pool { suffixes: vec![block], max_addresses: 1, ..pool(&[]) })]);
        state.objects.services.insert(name("web"), of_v6(service()));
        state
    }

    /// Makes node n1 report these prefixes on `eth0`, with valid and preferred lifetimes in seconds from [`NOW`].
    fn advertise(state: &mut ClusterState, prefixes: &[(&str, u32, u32)]) {
        let router = "fe80::2".parse().unwrap();
        let prefixes = prefixes.iter().map(|(net, valid, preferred)| {
            AdvertisedPrefix::new(router, net.parse().unwrap(), *valid, *preferred, NOW)
        });
        let (mac, prefixes) = (Default::default(), prefixes.collect());
        let link = LinkReport { mtu: 1_500, name: "eth0".into(), mac, addresses: vec![], up: true, prefixes };
        let heartbeat: &mut Heartbeat = state.membership.heartbeats_mut().entry("n1".into()).or_default();
        heartbeat.report.links = vec![link];
    }

    fn allocate(state: &mut ClusterState, unix_time: i64) {
        plans(state, &IpamSettings { unix_time, ..SETTINGS });
    }

    #[test]
    fn renumbering_preserves_suffix_and_keeps_old_address_until_prefix_expires() {
        let mut state = cluster(None);
        allocate(&mut state, NOW);
        assert_eq!(condition(&state, "web").0, "NoRouterPrefix");
        advertise(&mut state, &[("2001:db8:1::/64", 600, 300)]);
        allocate(&mut state, NOW);
        assert_eq!(shown(&state, "web"), ["2001:db8:1::1:10"]);

        advertise(&mut state, &[("2001:db8:1::/64", 600, 0), ("2001:db8:2::/64", 900, 900)]);
        state.objects.services.insert(name("new"), of_v6(service()));
        allocate(&mut state, NOW);
        assert_eq!(shown(&state, "web"), ["2001:db8:2::1:10", "2001:db8:1::1:10"]);
        assert_eq!(shown(&state, "new"), ["2001:db8:2::1:11"]);
        let plan = crate::ipam::plan(&state, &IpamSettings { unix_time: NOW, ..SETTINGS });
        assert_eq!(plan.recheck_at, Some(NOW + 600));
        allocate(&mut state, NOW + 600);
        assert_eq!(shown(&state, "web"), ["2001:db8:2::1:10"]);
        // All routers are silent, or all agents have just started.
        advertise(&mut state, &[]);
        allocate(&mut state, NOW + 600);
        assert_eq!(shown(&state, "web"), ["2001:db8:2::1:10"]);
        advertise(&mut state, &[("2001:db8:3::/64", 900, 900)]);
        allocate(&mut state, NOW);
        assert_eq!(shown(&state, "web"), ["2001:db8:3::1:10"]);
    }

    #[test]
    fn address_without_room_is_released_once_deprecated_and_service_stays_admitted() {
        for web in [service(), asking("::1:10")] {
            let mut state = cluster(None);
            let port = |port| ServicePort { name: String::new(), protocol: Protocol::Udp, port, node_port: None };
            state
                .objects
                .services
                .insert(name("web"), Service { ports: (1..=1_100).map(port).collect(), ..of_v6(web) });
            let (old, new) = ("2001:db8:1::/64", "2001:db8:2::/64");
            for (prefixes, expected) in [
                (&[(old, 600, 300)][..], &["2001:db8:1::1:10"][..]),
                (&[(old, 600, 300), (new, 900, 900)], &["2001:db8:1::1:10", "2001:db8:2::1:10"]),
                (&[(old, 600, 0), (new, 900, 900)], &["2001:db8:2::1:10"]),
            ] {
                advertise(&mut state, prefixes);
                for _ in 0..3 {
                    allocate(&mut state, NOW);
                    // The fixtures change the state without increasing its revision.
                    state.admission = Default::default();
                    state.admit();
                    assert_eq!(
                        state.admission.over_limit_at(&state.objects.services[&name("web")], ip(expected[0])),
                        None
                    );
                }
                assert_eq!(shown(&state, "web"), expected);
                assert_eq!(condition(&state, "web").0, "Satisfied");
            }
        }
    }

    #[test]
    fn address_without_room_is_passed_through_and_visible_to_service_proxy() {
        let (mut state, mut web) = (cluster(None), of_v6(service()));
        let port = |port| ServicePort { name: String::new(), protocol: Protocol::Udp, port, node_port: None };
        web.ports = (1..=1_100).map(port).collect();
        web.annotations.insert(crate::names::IP_MODE_ANNOTATION.into(), "Proxy".into());
        state.objects.services.insert(name("web"), web);
        advertise(&mut state, &[("2001:db8:1::/64", 600, 300), ("2001:db8:2::/64", 900, 900)]);
        for _ in 0..3 {
            allocate(&mut state, NOW);
            state.admission = Default::default();
            state.admit();
        }
        let (resolver, ingress) = (crate::state::Resolver::new(&state), &state.objects.services[&name("web")].ingress);
        let modes = ingress.iter().map(|at| resolver.is_passthrough_vip(at.ip, &state.objects.vip_leases[&at.ip]));
        assert_eq!(modes.collect::<Vec<_>>(), [false, true]);
        assert_eq!(ingress[1].ip_mode.as_deref(), Some("VIP"));
    }

    #[test]
    fn service_can_request_ipv6_address_by_suffix_only() {
        let mut state = cluster(None);
        state.objects.services.insert(name("asks"), of_v6(asking("::1:10")));
        state.objects.services.get_mut(&name("asks")).unwrap().created = -1;
        for prefix in ["2001:db8:1::/64", "2001:db8:2::/64"] {
            advertise(&mut state, &[(prefix, 600, 600)]);
            allocate(&mut state, NOW);
            let wanted = prefix.replace("::/64", "::1:10");
            assert_eq!(shown(&state, "asks"), [wanted]);
        }
        state.objects.services.insert(name("other"), of_v6(asking("::1:10")));
        allocate(&mut state, NOW);
        assert_eq!(condition(&state, "other").0, "AlreadyAllocated");
    }

    fn reported(state: &mut ClusterState) -> &mut [AdvertisedPrefix] {
        &mut state.membership.heartbeats_mut().get_mut("n1").unwrap().report.links[0].prefixes
    }

    #[test]
    fn rogue_prefix_is_removed_once_pool_names_its_router_or_range() {
        let router = "fe80::1".parse().unwrap();
        let by_router = AllowedPrefixes { routers: vec![router], ranges: vec![] };
        let by_range = AllowedPrefixes { routers: vec![], ranges: vec!["2001:db8::/32".parse().unwrap()] };
        for allowed in [by_router, by_range] {
            let mut state = cluster(None);
            advertise(&mut state, &[("2001:db8:1::/64", 600, 600), ("2000:bad::/64", 600, 600)]);
            reported(&mut state)[0].router = router;
            allocate(&mut state, NOW);
            assert_eq!(shown(&state, "web").len(), 2);
            state.objects.pools.get_mut("provider").unwrap().allowed_prefixes = allowed;
            allocate(&mut state, NOW);
            assert_eq!(shown(&state, "web"), ["2001:db8:1::1:10"]);
        }
    }

    #[test]
    fn expired_prefix_is_released_although_other_pool_awaits_prefix() {
        let mut state = cluster(Some("eth0"));
        let silent = cluster(Some("eth1")).objects.pools["provider"].clone();
        state.objects.pools.insert("silent".into(), silent);
        advertise(&mut state, &[("2001:db8:1::/64", 900, 900), ("2000:bad::/64", 600, 600)]);
        allocate(&mut state, NOW);
        assert_eq!(shown(&state, "web").len(), 2);
        allocate(&mut state, NOW + 600);
        assert_eq!(shown(&state, "web"), ["2001:db8:1::1:10"]);
    }

    #[test]
    fn address_outside_pool_range_is_released_while_no_router_advertises() {
        let mut state = cluster(None);
        advertise(&mut state, &[("2000:bad::/64", 600, 600)]);
        allocate(&mut state, NOW);
        assert_eq!(shown(&state, "web"), ["2000:bad::1:10"]);
        state.objects.pools.get_mut("provider").unwrap().allowed_prefixes.ranges =
            vec!["2001:db8::/32".parse().unwrap()];
        allocate(&mut state, NOW);
        assert!(shown(&state, "web").is_empty());
    }

    #[test]
    fn ipv6_pool_uses_only_prefixes_advertised_on_matching_interfaces() {
        let mut state = cluster(Some("eth1"));
        advertise(&mut state, &[("2001:db8:1::/64", 600, 600)]);
        allocate(&mut state, NOW);
        assert!(shown(&state, "web").is_empty());
        state.objects.pools.get_mut("provider").unwrap().suffixes[0].interface = Some("eth[0-9]".into());
        allocate(&mut state, NOW);
        assert_eq!(shown(&state, "web"), ["2001:db8:1::1:10"]);
        assert!(!state.objects.vip_leases.contains_key(&ip("2001:db8:1::1:11")));
    }
}
