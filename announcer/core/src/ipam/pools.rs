//! An index of the pools: which pools contain an address, which can allocate it, and which overlap.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    net::IpAddr,
};

use super::{
    advertised::{Prefixes, Suffixes, suffix},
    dhcp::DhcpLeases,
    ranges::{Overlay, Ranges, address, number},
};
use crate::{
    state::{ClusterState, DhcpLease, Family, Kind, Pool},
    status_reason::StatusReason,
};

/// IPv4 ranges that are never allocated: "this network" (0.0.0.0/8), loopback, multicast and reserved.
const UNUSABLE_V4: [(u128, u128); 3] = [(0, 0x00ff_ffff), (0x7f00_0000, 0x7fff_ffff), (0xe000_0000, 0xffff_ffff)];
/// IPv6 ranges that are never allocated: unspecified, loopback, IPv4-mapped (`::ffff:0:0/96`), link-local and
/// multicast.
const UNUSABLE_V6: [(u128, u128); 4] =
    [(0, 1), (0xffff << 32, (1 << 48) - 1), (0xfe80 << 112, (0xfec0 << 112) - 1), (0xff << 120, u128::MAX)];

/// All pools, indexed for lookup by address.
#[derive(Debug)]
pub(super) struct Pools<'w> {
    /// The pools in allocation order: by priority, then age, then name.
    pub(super) list: Vec<PoolView<'w>>,
    v4: Overlay,
    v6: Overlay,
    /// Whether any pool has a Service selector.
    pub(super) selective: bool,
    /// When the next advertised prefix or DHCP lease expires, in Unix seconds.
    pub(super) next_change: Option<i64>,
    /// Whether any pool derives its addresses from prefixes in router advertisements.
    pub(super) follows_prefixes: bool,
    /// Whether a pool cannot be decoded. It may be missing from `list`, and may contain any address.
    pub(super) has_unreadable: bool,
    pub(super) dhcp: DhcpLeases<'w>,
}

/// A pool, with its blocks converted to address ranges.
#[derive(Debug)]
pub(super) struct PoolView<'w> {
    pub(super) name: &'w str,
    pub(super) pool: &'w Pool,
    /// All addresses of the pool, by family.
    holds: [Ranges; 2],
    /// The allocatable addresses, per IP family. `avoidBuggyIPs` is applied separately, by [`Self::avoids`].
    assignable: [Ranges; 2],
    /// The IPv6 suffix blocks, which are combined with prefixes from router advertisements.
    suffixes: Vec<Suffixes>,
    /// A description of what the pool overlaps: either an older pool, or one of the pool's own blocks. `None` if there
    /// is no overlap.
    pub(super) conflict: Option<String>,
}

/// The reason why a pool cannot allocate new addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Closed {
    /// The reason to report in the status condition.
    pub(super) reason: StatusReason,
    /// A message that explains why the pool cannot allocate addresses, and how to fix it.
    pub(super) message: String,
}

impl<'w> Pools<'w> {
    /// Indexes the pools as of `now` (Unix seconds).
    pub(super) fn new(state: &'w ClusterState, now: i64) -> Self {
        let (prefixes, dhcp) = (Prefixes::new(state, now), DhcpLeases::new(state, now));
        let mut list: Vec<PoolView<'w>> =
            state.objects.pools.iter().map(|(name, pool)| PoolView::new(name, pool, &prefixes, &dhcp)).collect();
        list.sort_by_key(|view| (view.pool.priority, view.pool.created, view.name));
        let v4 = Overlay::new(list.iter().map(|view| &view.holds[0]));
        let v6 = Overlay::new(list.iter().map(|view| &view.holds[1]));
        for (i, other) in conflicts(&list, [&v4, &v6]) {
            list[i].conflict.get_or_insert(other);
        }
        let selective = state.objects.pools.values().any(|pool| !pool.selector.is_empty());
        let follows_prefixes = prefixes.next_change.is_some();
        let next_change = prefixes.next_change.into_iter().chain(dhcp.next_end()).min();
        let has_unreadable =
            state.objects.unreadable.keys().any(|kind| matches!(kind, Kind::Pools | Kind::CiliumPools));
        Self { list, v4, v6, selective, next_change, follows_prefixes, has_unreadable, dhcp }
    }

    /// The static (non-DHCP) pool that contains `ip`.
    pub(super) fn with_block(&self, ip: IpAddr) -> Option<&'w str> {
        self.containing(ip).find(|view| view.pool.dhcp.is_none()).map(|view| view.name)
    }

    /// Returns the name of a pool that contains `ip`, preferring one that still allocates addresses.
    pub(super) fn name_of(&self, ip: IpAddr) -> Option<&'w str> {
        self.containing(ip).min_by_key(|view| view.closed().is_some()).map(|view| view.name)
    }

    /// Returns the pools that contain `ip`, in allocation order.
    pub(super) fn containing(&self, ip: IpAddr) -> impl Iterator<Item = &PoolView<'w>> {
        self.holding(ip).iter().map(|i| &self.list[*i])
    }

    /// The DHCP lease for `ip`. Returns `None` if there is none or the address is in a static pool.
    pub(super) fn dhcp_lease(&self, ip: IpAddr) -> Option<&'w DhcpLease> {
        self.dhcp.of(ip).filter(|_| self.with_block(ip).is_none())
    }

    /// Expands a requested address: an IPv6 suffix such as `::1:10` becomes one address under each currently advertised
    /// prefix.
    pub(super) fn resolve(&self, ip: IpAddr) -> Vec<IpAddr> {
        let blocks = self.list.iter().flat_map(|view| &view.suffixes);
        let found: Vec<IpAddr> = suffix(ip)
            .into_iter()
            .flat_map(|suffix| blocks.clone().flat_map(move |block| block.addresses(suffix)))
            .collect();
        if found.is_empty() { vec![ip] } else { found }
    }

    /// Returns the addresses that have the same IPv6 suffix as `ip` under each currently advertised prefix. The result
    /// is empty if the suffix is not in any pool's suffix block.
    pub(super) fn with_same_suffix(&self, ip: IpAddr) -> Vec<IpAddr> {
        let blocks = self.list.iter().flat_map(|view| &view.suffixes);
        blocks.filter_map(|block| Some(block.addresses(block.of(ip)?))).flatten().collect()
    }

    /// Whether `ip` has one of a pool's IPv6 suffixes under a prefix that a preferred prefix has replaced.
    pub(super) fn is_deprecated(&self, ip: IpAddr) -> bool {
        let current = self.with_same_suffix(ip);
        !current.is_empty() && !current.contains(&ip)
    }

    /// Returns the key under which `ip` is counted against the pool's limit of addresses per Service.
    ///
    /// IPv6 addresses that have the same suffix under different advertised prefixes have the same key, so they count as
    /// one address.
    pub(super) fn identity(&self, ip: IpAddr) -> IpAddr {
        self.with_same_suffix(ip).into_iter().min().unwrap_or(ip)
    }

    /// Whether `ip` combines one of a pool's IPv6 suffixes with a prefix that routers no longer advertise.
    pub(super) fn has_lost_prefix(&self, ip: IpAddr) -> bool {
        self.holding(ip).is_empty() && !self.with_same_suffix(ip).is_empty()
    }

    /// Indices of the pools with these names, in the order of the names. Ignores unknown names.
    pub(super) fn named(&self, names: &[String]) -> Vec<usize> {
        names.iter().filter_map(|name| self.list.iter().position(|view| view.name == name)).collect()
    }

    /// Returns the indices of the pools that contain `ip`.
    pub(super) fn holding(&self, ip: IpAddr) -> &[usize] {
        match Family::of(ip) {
            Family::V4 => self.v4.at(number(ip)),
            Family::V6 => self.v6.at(number(ip)),
        }
    }
}

/// Maps the index of each pool that overlaps an older pool to a description of the older pool.
fn conflicts(list: &[PoolView<'_>], overlays: [&Overlay; 2]) -> BTreeMap<usize, String> {
    let age = |i: &usize| (list[*i].pool.created, list[*i].name);
    let mut conflicts = BTreeMap::new();
    for (_, holders) in overlays.into_iter().flat_map(Overlay::shared) {
        // DHCP-leased addresses never cause a pool conflict.
        let holders = holders.iter().filter(|i| list[**i].pool.dhcp.is_none());
        let Some(oldest) = holders.clone().min_by_key(|i| age(i)) else { continue };
        for newer in holders.filter(|i| *i != oldest) {
            if let Entry::Vacant(entry) = conflicts.entry(*newer) {
                entry.insert(format!("pool {}", list[*oldest].name));
            }
        }
    }
    conflicts
}

impl<'w> PoolView<'w> {
    fn new(name: &'w str, pool: &'w Pool, prefixes: &Prefixes<'_>, dhcp: &DhcpLeases<'_>) -> Self {
        let suffixes: Vec<Suffixes> =
            pool.suffixes.iter().map(|block| Suffixes::new(block, &pool.allowed_prefixes, prefixes)).collect();
        let of = |family: Family, unusable: &[(u128, u128)], edges: bool, only_new: bool| -> Ranges {
            let ranges = pool.blocks.iter().filter(|block| Family::of(block.first) == family).map(|block| {
                let (first, last) = (number(block.first), number(block.last));
                // Ranges, and networks of one or two addresses, have no network and broadcast address.
                let keep_edges = edges || block.cidr.is_none() || last.saturating_sub(first) < 2;
                if keep_edges { (first, last) } else { (first + 1, last - 1) }
            });
            let advertised = suffixes.iter().filter(|_| family == Family::V6).flat_map(|block| block.ranges(only_new));
            let leased = dhcp.of_pool(name).filter(|ip| pool.dhcp.is_some() && Family::of(*ip) == family);
            let leased = leased.map(|ip| (number(ip), number(ip)));
            ranges.chain(advertised).chain(leased).collect::<Ranges>().without(&unusable.iter().copied().collect())
        };
        let all = |edges, only_new| {
            [of(Family::V4, &UNUSABLE_V4, edges, only_new), of(Family::V6, &UNUSABLE_V6, edges, only_new)]
        };
        let (holds, assignable) = (all(true, false), all(pool.allow_first_last, true));
        let conflict = overlaps_itself(pool).then(|| "another block in the same pool".to_owned());
        Self { name, pool, holds, assignable, suffixes, conflict }
    }

    /// Whether the pool has IPv6 suffixes, but no router has advertised a prefix for them yet.
    pub(super) fn awaits_prefix(&self) -> bool {
        self.suffixes.iter().any(Suffixes::is_waiting)
    }

    /// Whether some of the pool's addresses are unknown, because its spec is invalid or because it is waiting for a
    /// router to advertise an IPv6 prefix.
    pub(super) fn is_unreadable(&self) -> bool {
        !self.pool.errors.is_empty() || self.awaits_prefix()
    }

    /// Whether `ip` might be among the pool's unknown addresses: either the pool's spec is invalid, or `ip` matches a
    /// suffix block for which no router has advertised a prefix yet.
    pub(super) fn may_hold(&self, ip: IpAddr) -> bool {
        if !self.pool.errors.is_empty() {
            return true;
        }
        let is_in_range = matches!(ip, IpAddr::V6(ip) if self.pool.allowed_prefixes.is_in_range(ip));
        is_in_range && self.suffixes.iter().any(|block| block.is_waiting() && block.of(ip).is_some())
    }

    /// Returns why the pool cannot allocate new addresses, or `None` if it can.
    pub(super) fn closed(&self) -> Option<Closed> {
        let closed = |reason, message| Some(Closed { reason, message });
        if let Some(error) = self.pool.errors.first() {
            closed(StatusReason::PoolInvalid, format!("{error}; correct the pool"))
        } else if let Some(other) = &self.conflict {
            closed(
                StatusReason::PoolConflict,
                format!("the pool overlaps {other}; change the blocks to remove the overlap"),
            )
        } else if self.pool.disabled {
            closed(StatusReason::PoolDisabled, "the pool is disabled; set spec.disabled to false".to_owned())
        } else {
            None
        }
    }

    /// Whether `ip` is allocatable from this pool, regardless of whether it is in use.
    pub(super) fn can_assign(&self, ip: IpAddr) -> bool {
        self.assignable[of_family(Family::of(ip))].contains(number(ip)) && !self.avoids(Family::of(ip), number(ip))
    }

    /// Returns the lowest allocatable address that is at least `from` and satisfies `is_free`.
    pub(super) fn first_free(&self, family: Family, from: u128, is_free: impl Fn(IpAddr) -> bool) -> Option<u128> {
        let mut at = from;
        loop {
            let found = self.assignable[of_family(family)].at_or_after(at)?;
            if !self.avoids(family, found) && is_free(address(family, found)) {
                return Some(found);
            }
            at = found.checked_add(1)?;
        }
    }

    /// Returns the number of allocatable addresses in `family`, including those in use.
    pub(super) fn total(&self, family: Family) -> u128 {
        let ranges = &self.assignable[of_family(family)];
        let avoided = match family {
            Family::V4 if self.pool.avoid_buggy => {
                ranges.iter().map(|(first, last)| buggy_up_to(last) - first.checked_sub(1).map_or(0, buggy_up_to)).sum()
            }
            _ => 0,
        };
        ranges.count() - avoided
    }

    /// Whether `avoidBuggyIPs` excludes the address.
    fn avoids(&self, family: Family, number: u128) -> bool {
        self.pool.avoid_buggy && family == Family::V4 && matches!(number & 0xff, 0 | 0xff)
    }
}

/// Counts the IPv4 addresses in `0..=n` that end in .0 or .255, which `avoidBuggyIPs` excludes.
fn buggy_up_to(n: u128) -> u128 {
    n / 256 + 1 + (n + 1) / 256
}

fn of_family(family: Family) -> usize {
    match family {
        Family::V4 => 0,
        Family::V6 => 1,
    }
}

fn overlaps_itself(pool: &Pool) -> bool {
    fn overlap<T: Ord>(ranges: impl Iterator<Item = (T, T)>) -> bool {
        let mut ranges: Vec<(T, T)> = ranges.collect();
        ranges.sort_unstable();
        ranges.windows(2).any(|pair| pair[1].0 <= pair[0].1)
    }
    overlap(pool.blocks.iter().map(|block| (block.first, block.last)))
        || overlap(pool.suffixes.iter().map(|block| (block.first, block.last)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipam::fixtures::{pool, state};

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn assignable(view: &PoolView<'_>) -> Vec<String> {
        let mut from = 0;
        let mut all = Vec::new();
        while let Some(found) = view.first_free(Family::V4, from, |_| true) {
            all.push(address(Family::V4, found).to_string());
            from = found + 1;
        }
        all
    }

    #[test]
    fn first_and_last_ips_are_excluded_except_in_ranges_and_31_or_32_bit_prefixes() {
        let mut sample = pool(&["10.0.0.0/30", "10.0.1.0-10.0.1.1", "10.0.2.0/31", "10.0.3.0/32"]);
        sample.allow_first_last = false;
        let state = state([("p", sample)]);
        let pools = Pools::new(&state, 0);
        let view = &pools.list[0];
        assert_eq!(
            assignable(view),
            ["10.0.0.1", "10.0.0.2", "10.0.1.0", "10.0.1.1", "10.0.2.0", "10.0.2.1", "10.0.3.0"]
        );
        assert_eq!(view.total(Family::V4), 7);
        assert_eq!(pools.holding(ip("10.0.0.0")), [0]);
        assert!(!view.can_assign(ip("10.0.0.0")) && view.can_assign(ip("10.0.0.1")));
    }

    #[test]
    fn avoid_buggy_ips_excludes_addresses_ending_in_0_or_255() {
        let mut sample = pool(&["10.0.0.254-10.0.1.1"]);
        sample.avoid_buggy = true;
        let state = state([("p", sample)]);
        let view = &Pools::new(&state, 0).list[0];
        assert_eq!(assignable(view), ["10.0.0.254", "10.0.1.1"]);
        assert_eq!(view.total(Family::V4), 2);
    }

    #[test]
    fn loopback_and_multicast_are_never_allocated() {
        let state = state([("p", pool(&["126.255.255.255-128.0.0.0", "223.255.255.255-240.0.0.0"]))]);
        assert_eq!(assignable(&Pools::new(&state, 0).list[0]), ["126.255.255.255", "128.0.0.0", "223.255.255.255"]);
    }

    #[test]
    fn only_routable_ipv6_addresses_are_allocated() {
        let state = state([("p", pool(&["::/126", "::ffff:10.0.0.0/120", "fe80::/64", "ff05::/64", "fd00::/127"]))]);
        let pools = Pools::new(&state, 0);
        // `::2`, `::3`, and those of the last block.
        assert_eq!(pools.list[0].total(Family::V6), 4);
    }

    #[test]
    fn newer_pool_stops_allocating_when_it_overlaps_older_pool() {
        let mut newer = pool(&["10.0.0.128-10.0.1.5"]);
        newer.created = 5;
        newer.priority = -1;
        let state = state([("old", pool(&["10.0.0.0/24"])), ("a-newer", newer), ("apart", pool(&["10.9.0.0/24"]))]);
        let pools = Pools::new(&state, 0);
        let closed: Vec<(&str, bool)> = pools.list.iter().map(|view| (view.name, view.closed().is_some())).collect();
        assert_eq!(closed, [("a-newer", true), ("apart", false), ("old", false)]);
        assert_eq!(pools.list[0].conflict.as_deref(), Some("pool old"));
    }

    #[test]
    fn pool_with_overlapping_blocks_stops_allocating() {
        let state = state([("p", pool(&["10.0.0.0/24", "10.0.0.200-10.0.0.210"]))]);
        assert_eq!(Pools::new(&state, 0).list[0].closed().unwrap().reason, StatusReason::PoolConflict);
    }

    #[test]
    fn size_of_huge_pool_is_computed_without_enumerating_its_addresses() {
        let state = state([("p", pool(&["10.0.0.0/8", "2000::/3"]))]);
        let pools = Pools::new(&state, 0);
        assert_eq!(pools.list[0].total(Family::V4), 1 << 24);
        assert_eq!(pools.list[0].total(Family::V6), 1 << 125);
    }
}
