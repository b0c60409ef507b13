//! Tests of the table of advertised prefixes.

use super::*;

const NOW: i64 = 1_000_000;
const LINK: u32 = 2;

fn net(text: &str) -> Ipv6Net {
    text.parse().unwrap()
}

fn router(number: u16) -> Ipv6Addr {
    Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, number)
}

/// Processes an advertisement whose prefixes the router has already advertised once.
fn confirm(discovered: &mut DiscoveredPrefixes, link: u32, from: Ipv6Addr, prefixes: &[(Ipv6Net, u32, u32)], now: i64) {
    discovered.first_seen = prefixes.iter().map(|(net, ..)| ((link, from, *net), now - 4)).collect();
    discovered.on_advertisement(link, from, prefixes, now);
}

/// Returns the interface's prefixes after a series of Router Advertisements, each given as (valid lifetime,
/// preferred lifetime, time).
fn after(advertisements: &[(u32, u32, i64)]) -> Vec<AdvertisedPrefix> {
    let mut discovered = DiscoveredPrefixes::default();
    for (valid, preferred, at) in advertisements {
        confirm(&mut discovered, LINK, router(1), &[(net("2001:db8:1::/64"), *valid, *preferred)], NOW + at);
    }
    discovered.by_link().remove(&LINK).unwrap_or_default()
}

#[test]
fn zero_lifetime_deprecates_prefix_but_keeps_its_valid_lifetime() {
    let [prefix] = after(&[(86_400, 14_400, 0), (0, 0, 10)])[..] else { panic!() };
    assert!(!prefix.is_preferred(NOW + 10));
    assert_eq!(prefix.valid_until, NOW + 5_400);
    assert_eq!(
        after(&[(9_000, 0, 0), (9_000, 0, 60)]),
        after(&[(9_000, 0, 0)]),
        "a repeated advertisement changes nothing"
    );
    let [prefix] = after(&[(60, 60, 0), (0, 0, 10)])[..] else { panic!() };
    assert_eq!(prefix.valid_until, NOW + 60, "a short lifetime is not reduced further");
    assert!(after(&[(0, 0, 0)]).is_empty());
}

#[test]
fn small_extension_of_advertised_prefix_lifetime_is_ignored() {
    let first = after(&[(86_400, 14_400, 0)]);
    assert_eq!(after(&[(86_400, 14_400, 0), (86_400, 14_400, 300)]), first);
    assert_ne!(after(&[(86_400, 14_400, 0), (86_400, 14_400, 1_200)]), first);
}

#[test]
fn prefix_missing_from_two_advertisements_is_deprecated() {
    let (old, new) = (net("2001:db8:1::/64"), net("2001:db8:2::/64"));
    let mut discovered = DiscoveredPrefixes::default();
    let preferred = |discovered: &DiscoveredPrefixes| -> Vec<Ipv6Net> {
        let all = discovered.by_link().remove(&LINK).unwrap();
        let mut nets: Vec<_> = all.iter().filter(|prefix| prefix.is_preferred(NOW)).map(|prefix| prefix.net).collect();
        nets.dedup();
        nets
    };
    confirm(&mut discovered, LINK, router(1), &[(old, 600, 600)], NOW);
    confirm(&mut discovered, LINK, router(1), &[], NOW);
    confirm(&mut discovered, LINK, router(2), &[(new, 600, 600)], NOW);
    confirm(&mut discovered, LINK, router(2), &[(new, 600, 600)], NOW);
    confirm(&mut discovered, LINK, router(1), &[(new, 600, 600)], NOW);
    assert_eq!(preferred(&discovered), [old, new], "one omission does not deprecate a prefix");
    confirm(&mut discovered, LINK, router(1), &[(new, 600, 600)], NOW);
    assert_eq!(preferred(&discovered), [new]);
    confirm(&mut discovered, LINK, router(1), &[(old, 600, 600)], NOW);
    assert_eq!(preferred(&discovered), [old, new], "the prefix is advertised again");
}

fn numbered(number: u16) -> Ipv6Net {
    net(&format!("2001:db8:{number}::/64"))
}

fn tracked(discovered: &DiscoveredPrefixes) -> Vec<Ipv6Net> {
    discovered.by_link()[&LINK].iter().map(|prefix| prefix.net).collect()
}

#[test]
fn newest_prefix_replaces_longest_deprecated_prefix() {
    // The router either omits its old prefixes, or advertises them as deprecated (RFC 9096).
    for lists_old in [false, true] {
        let mut discovered = DiscoveredPrefixes::default();
        for number in 1..=6 {
            let old = (1..number).filter(|_| lists_old).map(|old| (numbered(old), 7_200, 0));
            let advertised: Vec<_> = old.chain([(numbered(number), 86_400, 14_400)]).collect();
            for delay in [0, 10] {
                confirm(&mut discovered, LINK, router(1), &advertised, NOW + i64::from(number) * 600 + delay);
                assert!(tracked(&discovered).contains(&numbered(number)), "prefix {number}");
            }
        }
        assert_eq!(tracked(&discovered), [3, 4, 5, 6].map(numbered));
    }
}

#[test]
fn new_router_replaces_router_with_only_deprecated_prefixes() {
    // The router has a new link-local address and a new prefix after each reboot.
    let mut discovered = DiscoveredPrefixes::default();
    for number in 1..=6 {
        let now = NOW + i64::from(number) * 600;
        confirm(&mut discovered, LINK, router(number), &[(numbered(number), 86_400, 900)], now);
    }
    assert_eq!(tracked(&discovered), [3, 4, 5, 6].map(numbered));
}

#[test]
fn prefix_table_is_bounded_and_ignores_non_global_prefixes() {
    let mut discovered = DiscoveredPrefixes::default();
    for number in 0..100 {
        let nets: Vec<_> = (0..100).map(|n| (net(&format!("2001:db8:{number:x}:{n:x}::/64")), 600, 600)).collect();
        confirm(&mut discovered, LINK, router(number), &nets, NOW);
    }
    assert_eq!(discovered.by_link()[&LINK].len(), MAX_ROUTERS * MAX_PREFIXES);
    for local in ["fd00:1::/64", "fe80::/64", "2001:db8::/56"] {
        confirm(&mut discovered, 9, router(1), &[(net(local), 600, 600)], NOW);
    }
    assert!(!discovered.by_link().contains_key(&9));
    confirm(&mut discovered, 9, router(1), &[(net("2001:db8::/64"), 60, 60)], NOW + 600);
    assert!(discovered.by_link().keys().eq([&9]), "the old prefixes have expired");
}

#[test]
fn new_prefix_is_recorded_only_after_its_router_repeats_it() {
    let mut discovered = DiscoveredPrefixes::default();
    let advertised = [(numbered(1), 600, 600)];
    assert!(discovered.on_advertisement(LINK, router(1), &advertised, NOW));
    assert!(!discovered.on_advertisement(LINK, router(1), &advertised, NOW + 1), "a burst does not confirm it");
    assert!(discovered.on_advertisement(LINK, router(2), &advertised, NOW + 4), "nor does another router");
    assert!(discovered.by_link().is_empty());
    // The router ignores solicitations, and advertises at the longest interval.
    assert!(!discovered.on_advertisement(LINK, router(1), &advertised, NOW + 1_800));
    assert_eq!(tracked(&discovered), [numbered(1)]);
}

#[test]
fn flood_of_random_prefixes_changes_nothing() {
    let mut discovered = DiscoveredPrefixes::default();
    confirm(&mut discovered, LINK, router(1), &[(numbered(0), 600, 600)], NOW);
    let before = discovered.by_link();
    for number in 1..2_000 {
        let now = NOW + i64::from(number / 10);
        discovered.on_advertisement(LINK, router(2 + number % 7), &[(numbered(number), u32::MAX, u32::MAX)], now);
    }
    assert_eq!((discovered.by_link(), discovered.first_seen.len()), (before, MAX_NEW_PREFIXES));
}

#[test]
fn infinite_lifetime_ends_90_minutes_after_last_advertisement() {
    let [prefix] = after(&[(u32::MAX, u32::MAX, 0)])[..] else { panic!() };
    assert_eq!((prefix.preferred_until, prefix.valid_until), (NOW + 45 * 60, NOW + 90 * 60));
}

#[test]
fn router_is_solicited_before_capped_lifetime_ends() {
    let mut discovered = DiscoveredPrefixes::default();
    confirm(&mut discovered, LINK, router(1), &[(numbered(1), u32::MAX, u32::MAX)], NOW);
    assert_eq!([1_800, 2_200, 2_700].map(|at| discovered.needs_refresh(LINK, NOW + at)), [false, true, false]);
}

#[test]
fn rogue_routers_cannot_fill_table_if_pool_names_router_or_range() {
    let by_router = AllowedPrefixes { routers: vec![router(1)], ranges: vec![] };
    let by_range = AllowedPrefixes { routers: vec![], ranges: vec![net("2001:db8:1::/48")] };
    for allowed in [by_router, by_range] {
        let mut discovered = DiscoveredPrefixes::default();
        let attack = |discovered: &mut DiscoveredPrefixes| {
            (2..9).for_each(|number| confirm(discovered, LINK, router(number), &[(numbered(number), 600, 600)], NOW));
        };
        attack(&mut discovered);
        discovered.set_filter(PrefixFilter(vec![allowed]), NOW);
        attack(&mut discovered);
        confirm(&mut discovered, LINK, router(1), &[(numbered(1), 600, 600)], NOW);
        assert_eq!(tracked(&discovered), [numbered(1)]);
    }
}
