//! IPv6 prefixes from Router Advertisements. The agent processes these itself, because the kernel usually ignores them
//! when forwarding is enabled.

use std::{collections::BTreeMap, net::Ipv6Addr};

use ipnet::Ipv6Net;

/// A Router Advertisement cannot shorten a prefix's valid lifetime to less than this number of seconds. This protects
/// against spoofed advertisements (RFC 4862 section 5.5.3 (e)).
const MIN_VALID_LIFETIME_SECS: i64 = 2 * 3_600;
/// A prefix's expiry time is updated only if it changes by at least 1/`PRECISION` of the lifetime. As a result, most
/// Router Advertisements do not change the cluster state.
const PRECISION: i64 = 8;

/// Maximum number of routers tracked per interface, since any host can send Router Advertisements.
const MAX_ROUTERS: usize = 4;
/// Maximum number of prefixes tracked per router.
const MAX_PREFIXES: usize = 4;
/// Number of consecutive advertisements that must omit a prefix before it is deprecated. A router may spread its
/// prefixes over several advertisements (RFC 4861 section 6.2.3).
const MAX_MISSES: u8 = 2;

/// An IPv6 prefix from a Router Advertisement (Prefix Information option, RFC 4861 section 4.6.2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AdvertisedPrefix {
    pub net: Ipv6Net,
    /// End of the valid lifetime, in Unix seconds.
    pub valid_until: i64,
    /// End of the preferred lifetime, in Unix seconds.
    pub preferred_until: i64,
}

impl AdvertisedPrefix {
    /// Creates a prefix from its advertised valid and preferred lifetimes, in seconds. `now` is in Unix seconds.
    #[must_use]
    pub fn new(net: Ipv6Net, valid: u32, preferred: u32, now: i64) -> Self {
        Self { net: net.trunc(), valid_until: now + i64::from(valid), preferred_until: now + i64::from(preferred) }
    }

    #[must_use]
    pub fn is_valid(&self, now: i64) -> bool {
        self.valid_until > now
    }

    #[must_use]
    pub fn is_preferred(&self, now: i64) -> bool {
        self.preferred_until > now
    }

    /// Returns the prefix with its lifetimes updated from a new Router Advertisement.
    fn renewed(self, new: Self, now: i64) -> Self {
        let (left, valid) = (self.valid_until - now, new.valid_until - now);
        let valid_until = if valid > MIN_VALID_LIFETIME_SECS || valid > left {
            new.valid_until
        } else if left <= MIN_VALID_LIFETIME_SECS {
            self.valid_until
        } else {
            now + MIN_VALID_LIFETIME_SECS
        };
        let settled = |old: i64, new: i64| if (new - old).abs() * PRECISION < new - now { old } else { new };
        let is_deprecated_still = !self.is_preferred(now) && !new.is_preferred(now);
        Self {
            net: self.net,
            valid_until: settled(self.valid_until, valid_until),
            preferred_until: if is_deprecated_still {
                self.preferred_until
            } else {
                settled(self.preferred_until, new.preferred_until)
            },
        }
    }
}

/// The prefixes learned from Router Advertisements on a node's interfaces.
#[derive(Debug, Default)]
pub struct DiscoveredPrefixes {
    /// Prefixes by interface index and router address, each with the number of consecutive advertisements that omitted
    /// it.
    routers: BTreeMap<(u32, Ipv6Addr), Vec<(AdvertisedPrefix, u8)>>,
}

impl DiscoveredPrefixes {
    /// Processes a Router Advertisement. `advertised` lists each prefix with its valid and preferred lifetimes in
    /// seconds, and `now` is in Unix seconds.
    ///
    /// A prefix becomes deprecated if it is missing from two consecutive advertisements. This is needed because a home
    /// router that gets a new prefix when it reboots cannot withdraw the old prefix (RFC 8978).
    ///
    /// At the limits, a preferred prefix replaces the prefix that has been deprecated for the longest time, and its
    /// router replaces one that has only deprecated prefixes. Preferred prefixes are never evicted.
    pub fn on_advertisement(&mut self, link: u32, router: Ipv6Addr, advertised: &[(Ipv6Net, u32, u32)], now: i64) {
        self.forget(now);
        let new = advertised.iter().filter(|(net, ..)| is_from_provider(*net));
        let new: Vec<_> =
            new.map(|(net, valid, preferred)| AdvertisedPrefix::new(*net, *valid, *preferred, now)).collect();
        // Some advertisements only name DNS servers.
        if new.is_empty() || !self.admit_router(link, router, new.iter().any(|new| new.is_preferred(now)), now) {
            return;
        }
        let known = self.routers.entry((link, router)).or_default();
        for (old, missing) in known.iter_mut() {
            if let Some(new) = new.iter().find(|new| new.net == old.net) {
                (*old, *missing) = (old.renewed(*new, now), 0);
            } else {
                *missing = missing.saturating_add(1);
                if *missing >= MAX_MISSES {
                    *old = old.renewed(AdvertisedPrefix::new(old.net, 0, 0, now), now);
                }
            }
        }
        for new in new {
            if known.iter().any(|(old, _)| old.net == new.net) {
                continue;
            }
            if known.len() < MAX_PREFIXES {
                known.push((new, 0));
            } else if let Some(oldest) = known.iter_mut().min_by_key(|(old, _)| old.preferred_until)
                && !oldest.0.is_preferred(now)
                && new.is_preferred(now)
            {
                *oldest = (new, 0);
            }
        }
        self.forget(now);
    }

    /// Returns whether the router's prefixes can be tracked. If the interface is at its limit and `may_evict` is set,
    /// removes a router that has only deprecated prefixes.
    fn admit_router(&mut self, link: u32, router: Ipv6Addr, may_evict: bool, now: i64) -> bool {
        let on_link = || self.routers.iter().filter(|((of, _), _)| *of == link);
        if self.routers.contains_key(&(link, router)) || on_link().count() < MAX_ROUTERS {
            return true;
        }
        let preferred_until = |prefixes: &[(AdvertisedPrefix, u8)]| {
            prefixes.iter().map(|(prefix, _)| prefix.preferred_until).max().unwrap_or_default()
        };
        let oldest = on_link().map(|(key, prefixes)| (preferred_until(prefixes), *key)).min();
        let evicted = oldest.filter(|(until, _)| may_evict && *until <= now);
        evicted.is_some_and(|(_, key)| self.routers.remove(&key).is_some())
    }

    /// Whether a router has advertised a prefix on this interface.
    #[must_use]
    pub fn has_router(&self, link: u32) -> bool {
        self.routers.keys().any(|(of, _)| *of == link)
    }

    /// Returns the sorted prefixes of each interface. If several routers advertise a prefix, the longest lifetimes
    /// apply.
    #[must_use]
    pub fn by_link(&self) -> BTreeMap<u32, Vec<AdvertisedPrefix>> {
        let mut links = BTreeMap::<u32, BTreeMap<Ipv6Net, AdvertisedPrefix>>::new();
        for ((link, _), prefixes) in &self.routers {
            for (new, _) in prefixes {
                let prefix = links.entry(*link).or_default().entry(new.net).or_insert(*new);
                prefix.valid_until = prefix.valid_until.max(new.valid_until);
                prefix.preferred_until = prefix.preferred_until.max(new.preferred_until);
            }
        }
        links.into_iter().map(|(link, prefixes)| (link, prefixes.into_values().collect())).collect()
    }

    fn forget(&mut self, now: i64) {
        self.routers.retain(|_, prefixes| {
            prefixes.retain(|(prefix, _)| prefix.is_valid(now));
            !prefixes.is_empty()
        });
    }
}

/// Whether `net` is a global unicast /64 (2000::/3), which a provider may have delegated. Other prefixes, such as ULAs,
/// are not renumbered.
fn is_from_provider(net: Ipv6Net) -> bool {
    net.prefix_len() == 64 && net.network().segments()[0] >> 13 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_000_000;
    const LINK: u32 = 2;

    fn net(text: &str) -> Ipv6Net {
        text.parse().unwrap()
    }

    fn router(number: u16) -> Ipv6Addr {
        Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, number)
    }

    /// Returns the interface's prefixes after a series of Router Advertisements, each given as (valid lifetime,
    /// preferred lifetime, time).
    fn after(advertisements: &[(u32, u32, i64)]) -> Vec<AdvertisedPrefix> {
        let mut discovered = DiscoveredPrefixes::default();
        for (valid, preferred, at) in advertisements {
            discovered.on_advertisement(LINK, router(1), &[(net("2001:db8:1::/64"), *valid, *preferred)], NOW + at);
        }
        discovered.by_link().remove(&LINK).unwrap_or_default()
    }

    #[test]
    fn zero_lifetime_deprecates_prefix_but_keeps_it_valid_for_two_hours() {
        let [prefix] = after(&[(86_400, 14_400, 0), (0, 0, 10)])[..] else { panic!() };
        assert!(!prefix.is_preferred(NOW + 10));
        assert_eq!(prefix.valid_until, NOW + 10 + 7_200);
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
        assert_eq!(after(&[(86_400, 14_400, 0), (86_400, 14_400, 600)]), first);
        assert_ne!(after(&[(86_400, 14_400, 0), (86_400, 14_400, 12_000)]), first);
    }

    #[test]
    fn prefix_missing_from_two_advertisements_is_deprecated() {
        let (old, new) = (net("2001:db8:1::/64"), net("2001:db8:2::/64"));
        let mut discovered = DiscoveredPrefixes::default();
        let preferred = |discovered: &DiscoveredPrefixes| -> Vec<Ipv6Net> {
            let all = discovered.by_link().remove(&LINK).unwrap();
            all.iter().filter(|prefix| prefix.is_preferred(NOW)).map(|prefix| prefix.net).collect()
        };
        discovered.on_advertisement(LINK, router(1), &[(old, 600, 600)], NOW);
        discovered.on_advertisement(LINK, router(1), &[], NOW);
        discovered.on_advertisement(LINK, router(2), &[(new, 600, 600)], NOW);
        discovered.on_advertisement(LINK, router(2), &[(new, 600, 600)], NOW);
        discovered.on_advertisement(LINK, router(1), &[(new, 600, 600)], NOW);
        assert_eq!(preferred(&discovered), [old, new], "one omission does not deprecate a prefix");
        discovered.on_advertisement(LINK, router(1), &[(new, 600, 600)], NOW);
        assert_eq!(preferred(&discovered), [new]);
        discovered.on_advertisement(LINK, router(1), &[(old, 600, 600)], NOW);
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
                    discovered.on_advertisement(LINK, router(1), &advertised, NOW + i64::from(number) * 600 + delay);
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
            discovered.on_advertisement(LINK, router(number), &[(numbered(number), 86_400, 900)], now);
        }
        assert_eq!(tracked(&discovered), [3, 4, 5, 6].map(numbered));
    }

    #[test]
    fn prefix_table_is_bounded_and_ignores_non_global_prefixes() {
        let mut discovered = DiscoveredPrefixes::default();
        for number in 0..100 {
            let nets: Vec<_> = (0..100).map(|n| (net(&format!("2001:db8:{number:x}:{n:x}::/64")), 600, 600)).collect();
            discovered.on_advertisement(LINK, router(number), &nets, NOW);
        }
        assert_eq!(discovered.by_link()[&LINK].len(), MAX_ROUTERS * MAX_PREFIXES);
        for local in ["fd00:1::/64", "fe80::/64", "2001:db8::/56"] {
            discovered.on_advertisement(9, router(1), &[(net(local), 600, 600)], NOW);
        }
        assert!(!discovered.has_router(9));
        discovered.on_advertisement(9, router(1), &[(net("2001:db8::/64"), 60, 60)], NOW + 600);
        assert!(discovered.has_router(9) && !discovered.has_router(LINK), "the old prefixes have expired");
    }
}
