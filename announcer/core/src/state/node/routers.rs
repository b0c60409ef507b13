//! IPv6 router discovery (RFC 4861), used to find unnumbered BGP peers. The agent processes Router Advertisements
//! itself, because the kernel usually ignores them when forwarding is enabled.

use std::{collections::BTreeMap, net::Ipv6Addr, time::Duration};

/// Minimum time for which a discovered router is remembered. A minimum is needed because a router that is not a default
/// router advertises a Router Lifetime of 0.
const MIN_LIFETIME: Duration = Duration::from_secs(30);
/// Maximum time for which a silent router is remembered, so that a rogue router cannot keep its place for 18 hours.
/// Routers advertise at least every 30 minutes (RFC 4861 section 6.2.1).
const MAX_LIFETIME: Duration = Duration::from_secs(45 * 60);

/// The IPv6 router on each interface, discovered from Router Advertisements.
#[derive(Debug, Default)]
pub struct DiscoveredRouters {
    /// Each router's address and expiry time, by interface index.
    routers: BTreeMap<u32, (Ipv6Addr, Duration)>,
}

impl DiscoveredRouters {
    /// Processes a Router Advertisement. `lifetime` is its Router Lifetime in seconds, and `now` is monotonic time.
    ///
    /// If an interface has several routers, the first one that was discovered is kept until it expires, because
    /// switching to another router resets the BGP session.
    pub fn on_advertisement(&mut self, link: u32, router: Ipv6Addr, lifetime: u16, now: Duration) {
        let known = self.routers.entry(link).or_insert((router, now));
        if known.0 == router || known.1 <= now {
            *known = (router, now + Duration::from_secs(lifetime.into()).clamp(MIN_LIFETIME, MAX_LIFETIME));
        }
    }

    /// Returns the router on each interface, by interface index.
    #[must_use]
    pub fn by_link(&self) -> BTreeMap<u32, Ipv6Addr> {
        self.routers.iter().map(|(link, (router, _))| (*link, *router)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_is_replaced_only_after_its_lifetime_expires() {
        let [first, second] = [1, 2].map(|n| Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, n));
        let mut discovered = DiscoveredRouters::default();
        let mut after = |router, lifetime, now| {
            discovered.on_advertisement(7, router, lifetime, Duration::from_secs(now));
            discovered.by_link()[&7]
        };
        assert_eq!(after(first, 90, 1_000), first);
        assert_eq!(after(second, 90, 1_089), first);
        assert_eq!(after(first, 0, 1_090), first);
        assert_eq!(after(second, 90, 1_119), first, "a lifetime of 0 only means that it is not a default router");
        assert_eq!(after(second, u16::MAX, 1_120), second);
        assert_eq!(after(first, 90, 1_120 + 2_699), second);
        assert_eq!(after(first, 90, 1_120 + 2_700), first, "the lifetime is capped");
    }
}
