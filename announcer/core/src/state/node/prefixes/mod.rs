//! IPv6 prefixes from Router Advertisements. The agent processes these itself, because the kernel usually ignores them
//! when forwarding is enabled.
//!
//! Any host on the LAN can send an advertisement. A prefix is therefore recorded only if a pool allows it and its router
//! repeats it, and it expires soon after the last advertisement, whatever lifetime was advertised.

use std::{
    collections::{BTreeMap, VecDeque},
    net::Ipv6Addr,
};

use ipnet::Ipv6Net;

use crate::state::{AllowedPrefixes, ClusterState};

/// Maximum valid lifetime in seconds (`ND_VALID_LIMIT` of RFC 9096). Routers advertise at least every 1,800 s.
pub const MAX_VALID_LIFETIME_SECS: u32 = 5_400;
/// Maximum preferred lifetime in seconds (`ND_PREFERRED_LIMIT` of RFC 9096).
pub const MAX_PREFERRED_LIFETIME_SECS: u32 = 2_700;
/// Minimum time between the first advertisement of a prefix and the one that confirms it, in seconds.
const CONFIRMATION_DELAY_SECS: i64 = 3;
/// Maximum number of new prefixes that are remembered for confirmation. The oldest is forgotten first.
const MAX_NEW_PREFIXES: usize = 256;
/// Remaining preferred lifetime below which a prefix's router is solicited, in seconds.
const SOLICITATION_MARGIN_SECS: i64 = 600;
/// A prefix's expiry time is updated only if it changes by at least 1/`PRECISION` of the lifetime. As a result, most
/// Router Advertisements do not change the cluster state.
const PRECISION: i64 = 8;

/// Maximum number of routers tracked per interface, since any host can send Router Advertisements.
const MAX_ROUTERS: usize = 4;
/// Maximum number of prefixes tracked per router.
const MAX_PREFIXES: usize = 4;
/// Maximum number of prefixes per interface in a node's report.
pub const MAX_PREFIXES_PER_LINK: usize = MAX_ROUTERS * MAX_PREFIXES;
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
    /// The router's link-local address.
    pub router: Ipv6Addr,
}

impl AdvertisedPrefix {
    /// Creates a prefix from its advertised valid and preferred lifetimes, in seconds, and caps them. `now` is in Unix
    /// seconds.
    #[must_use]
    pub fn new(router: Ipv6Addr, net: Ipv6Net, valid: u32, preferred: u32, now: i64) -> Self {
        let (valid_until, preferred_until) = (now + i64::from(valid), now + i64::from(preferred));
        Self { net: net.trunc(), valid_until, preferred_until, router }.capped(now)
    }

    /// Returns the prefix with its remaining lifetimes limited to the maximums.
    #[must_use]
    pub fn capped(self, now: i64) -> Self {
        Self {
            valid_until: self.valid_until.min(now + i64::from(MAX_VALID_LIFETIME_SECS)),
            preferred_until: self.preferred_until.min(now + i64::from(MAX_PREFERRED_LIFETIME_SECS)),
            ..self
        }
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
        // An advertisement may be spoofed, so it cannot shorten a valid lifetime of less than two hours (RFC 4862
        // section 5.5.3 (e)).
        let valid_until = self.valid_until.max(new.valid_until);
        let settled = |old: i64, new: i64| if (new - old).abs() * PRECISION < new - now { old } else { new };
        let is_deprecated_still = !self.is_preferred(now) && !new.is_preferred(now);
        Self {
            valid_until: settled(self.valid_until, valid_until),
            preferred_until: if is_deprecated_still {
                self.preferred_until
            } else {
                settled(self.preferred_until, new.preferred_until)
            },
            ..self
        }
        .capped(now)
    }
}

/// Selects the prefixes that nodes record: those that at least one pool with IPv6 suffixes allows. Without such a pool,
/// it selects all prefixes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PrefixFilter(Vec<AllowedPrefixes>);

impl PrefixFilter {
    #[must_use]
    pub fn of(state: &ClusterState) -> Self {
        let pools = state.objects.pools.values().filter(|pool| !pool.suffixes.is_empty());
        Self(pools.map(|pool| pool.allowed_prefixes.clone()).collect())
    }

    #[must_use]
    pub fn allows(&self, prefix: &AdvertisedPrefix) -> bool {
        self.0.is_empty() || self.0.iter().any(|pool| pool.allows(prefix.router, prefix.net))
    }
}

/// The prefixes learned from Router Advertisements on a node's interfaces.
#[derive(Debug, Default)]
pub struct DiscoveredPrefixes {
    /// Prefixes by interface index and router address, each with the number of consecutive advertisements that omitted
    /// it.
    routers: BTreeMap<(u32, Ipv6Addr), Vec<(AdvertisedPrefix, u8)>>,
    /// Recently seen new prefixes, oldest first: interface index, router and prefix, and when each was first advertised.
    first_seen: VecDeque<((u32, Ipv6Addr, Ipv6Net), i64)>,
    filter: PrefixFilter,
}

impl DiscoveredPrefixes {
    /// Replaces the filter, and forgets the prefixes that it does not allow.
    pub fn set_filter(&mut self, filter: PrefixFilter, now: i64) {
        self.filter = filter;
        self.forget(now);
    }

    /// Processes a Router Advertisement. `advertised` lists each prefix with its valid and preferred lifetimes in
    /// seconds, and `now` is in Unix seconds.
    ///
    /// A prefix becomes deprecated if it is missing from two consecutive advertisements. This is needed because a home
    /// router that gets a new prefix when it reboots cannot withdraw the old prefix (RFC 8978).
    ///
    /// At the limits, a preferred prefix replaces the prefix that has been deprecated for the longest time, and its
    /// router replaces one that has only deprecated prefixes. Preferred prefixes are never evicted.
    ///
    /// Returns whether the advertisement has a new prefix. The caller should then solicit another, to confirm it.
    pub fn on_advertisement(
        &mut self,
        link: u32,
        router: Ipv6Addr,
        advertised: &[(Ipv6Net, u32, u32)],
        now: i64,
    ) -> bool {
        self.forget(now);
        let prefix = |(net, valid, preferred): &(Ipv6Net, u32, u32)| {
            AdvertisedPrefix::new(router, *net, *valid, *preferred, now)
        };
        let is_usable = |prefix: &AdvertisedPrefix| is_from_provider(prefix.net) && self.filter.allows(prefix);
        let new: Vec<_> = advertised.iter().map(prefix).filter(is_usable).collect();
        // Some advertisements only name DNS servers.
        if new.is_empty() {
            return false;
        }
        let known = self.routers.get_mut(&(link, router)).into_iter().flatten();
        for (old, missing) in known {
            if let Some(new) = new.iter().find(|new| new.net == old.net) {
                (*old, *missing) = (old.renewed(*new, now), 0);
            } else {
                *missing = missing.saturating_add(1);
                if *missing >= MAX_MISSES {
                    *old = old.renewed(AdvertisedPrefix::new(router, old.net, 0, 0, now), now);
                }
            }
        }
        let mut needs_confirmation = false;
        for new in new.into_iter().filter(|new| new.is_valid(now)) {
            if self.routers.get(&(link, router)).is_some_and(|known| known.iter().any(|(old, _)| old.net == new.net)) {
                continue;
            }
            let key = (link, router, new.net);
            match self.first_seen.iter().find(|(other, _)| *other == key) {
                Some((_, at)) if now - at >= CONFIRMATION_DELAY_SECS => self.insert(link, router, new, now),
                Some(_) => {}
                None => {
                    if self.first_seen.len() >= MAX_NEW_PREFIXES {
                        self.first_seen.pop_front();
                    }
                    self.first_seen.push_back((key, now));
                    needs_confirmation = true;
                }
            }
        }
        needs_confirmation
    }

    /// Records a confirmed prefix, if the limits allow it.
    fn insert(&mut self, link: u32, router: Ipv6Addr, new: AdvertisedPrefix, now: i64) {
        if !self.admit_router(link, router, new.is_preferred(now), now) {
            return;
        }
        let known = self.routers.entry((link, router)).or_default();
        if known.len() < MAX_PREFIXES {
            known.push((new, 0));
        } else if let Some(oldest) = known.iter_mut().min_by_key(|(old, _)| old.preferred_until)
            && !oldest.0.is_preferred(now)
            && new.is_preferred(now)
        {
            *oldest = (new, 0);
        }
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

    /// Whether the preferred lifetime of a prefix on this interface is about to end. Its router may advertise less often
    /// than the capped lifetime requires, and should be solicited.
    #[must_use]
    pub fn needs_refresh(&self, link: u32, now: i64) -> bool {
        let mut prefixes = self.routers.iter().filter(|((of, _), _)| *of == link).flat_map(|(_, prefixes)| prefixes);
        prefixes.any(|(prefix, _)| prefix.is_preferred(now) && !prefix.is_preferred(now + SOLICITATION_MARGIN_SECS))
    }

    /// Returns the sorted prefixes of each interface. A prefix is listed once for each router that advertises it.
    #[must_use]
    pub fn by_link(&self) -> BTreeMap<u32, Vec<AdvertisedPrefix>> {
        let mut links = BTreeMap::<u32, Vec<AdvertisedPrefix>>::new();
        for ((link, _), prefixes) in &self.routers {
            links.entry(*link).or_default().extend(prefixes.iter().map(|(prefix, _)| *prefix));
        }
        links.values_mut().for_each(|prefixes| prefixes.sort_unstable_by_key(|prefix| (prefix.net, prefix.router)));
        links
    }

    fn forget(&mut self, now: i64) {
        self.first_seen.retain(|(_, at)| (0..i64::from(MAX_VALID_LIFETIME_SECS)).contains(&(now - at)));
        self.routers.retain(|_, prefixes| {
            prefixes.retain(|(prefix, _)| prefix.is_valid(now) && self.filter.allows(prefix));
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
mod tests;
