//! Restricts an L2AnnouncementPolicy or a BGP advertisement to the IPs of some pools.

use std::{collections::BTreeSet, net::IpAddr};

use crate::state::{ClusterState, LinkReport, Pool, Selector, Service, SuffixBlock, link_pattern::LinkPattern};

/// Selects pools by name or by label. A pool is selected if it matches either. Without names and a selector, every IP
/// is selected, even one that is in no pool.
#[derive(Debug, Clone, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct PoolSelection {
    pub names: BTreeSet<String>,
    pub selector: Option<Selector>,
}

impl PoolSelection {
    /// Whether `ip` belongs to a selected pool, or is assigned but belongs to no pool.
    ///
    /// A Service can keep its IP after the pool was edited or deleted, and must then remain reachable.
    #[must_use]
    pub fn contains(&self, state: &ClusterState, ip: IpAddr) -> bool {
        let is_selected = |name: &String, pool: &Pool| {
            self.names.contains(name) || self.selector.as_ref().is_some_and(|selector| selector.matches(&pool.labels))
        };
        let is_in_any_pool = || state.objects.pools.iter().any(|(name, pool)| belongs_to(state, ip, name, pool));
        self.is_unrestricted()
            || state
                .objects
                .pools
                .iter()
                .any(|(name, pool)| is_selected(name, pool) && belongs_to(state, ip, name, pool))
            || state.objects.served_vip_lease(ip).is_some() && !is_in_any_pool()
    }

    /// Whether one of the Service's IPs [is selected](Self::contains). Without a restriction, the Service needs no IP.
    #[must_use]
    pub fn contains_ip_of(&self, state: &ClusterState, service: &Service) -> bool {
        let mut ips = service.ingress_ips().chain(service.external_ips.iter().copied());
        self.is_unrestricted() || ips.any(|ip| self.contains(state, ip))
    }

    fn is_unrestricted(&self) -> bool {
        self.names.is_empty() && self.selector.is_none()
    }
}

/// Whether `ip` belongs to the pool `name`. As in the allocator, a static block takes precedence over a DHCP lease.
///
/// Lifetimes are ignored, so that all nodes agree. The allocator removes an IP whose lease or prefix has expired.
pub(in crate::state) fn belongs_to(state: &ClusterState, ip: IpAddr, name: &str, pool: &Pool) -> bool {
    let has_block = |pool: &Pool| pool.has_in_block(ip);
    let is_leased = || {
        let recorded = state.objects.served_vip_lease(ip).and_then(|lease| lease.dhcp.as_ref());
        // The allocator evaluates policies before it has written the VIP Lease.
        let obtained = state.host.dhcp.values().filter_map(|answer| answer.lease.as_ref());
        let obtained = obtained.filter(|(leased, _)| IpAddr::from(*leased) == ip).map(|(_, lease)| lease);
        recorded.into_iter().chain(obtained).any(|lease| lease.client.pool == name)
    };
    let is_dynamic =
        || pool.dhcp.is_some() && is_leased() || pool.suffixes.iter().any(|block| has_suffix(state, ip, block));
    has_block(pool) || is_dynamic() && !state.objects.pools.values().any(has_block)
}

/// Whether `ip` consists of a pool's IPv6 suffix and an advertised prefix.
pub(in crate::state) fn follows_prefix(state: &ClusterState, ip: IpAddr) -> bool {
    let pools = || state.objects.pools.values();
    pools().flat_map(|pool| &pool.suffixes).any(|block| has_suffix(state, ip, block))
        && !pools().any(|pool| pool.has_in_block(ip))
}

/// Whether `ip` has one of the block's suffixes, and its prefix is not known to belong to another interface.
fn has_suffix(state: &ClusterState, ip: IpAddr, block: &SuffixBlock) -> bool {
    let IpAddr::V6(v6) = ip else { return false };
    let suffix = v6.to_bits() & u128::from(u64::MAX);
    let is_on_interface = |pattern: &str| {
        let has_prefix = |link: &&LinkReport| link.prefixes.iter().any(|prefix| prefix.net.contains(&v6));
        let mut links = state.membership.all_links().filter(has_prefix).peekable();
        links.peek().is_none()
            || LinkPattern::parse(pattern).is_ok_and(|pattern| links.any(|link| pattern.matches(&link.name)))
    };
    (u128::from(block.first)..=u128::from(block.last)).contains(&suffix)
        && block.interface.as_deref().is_none_or(is_on_interface)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{AdvertisedPrefix, Block, DhcpClientId, DhcpLease, DhcpServer, Mac, VipLease, fixtures::report};

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn pool(address: &str) -> Pool {
        Pool { blocks: vec![Block { first: ip(address), last: ip(address), cidr: None }], ..Pool::default() }
    }

    fn named(name: &str) -> PoolSelection {
        PoolSelection { names: [name.to_owned()].into(), selector: None }
    }

    #[test]
    fn pool_is_selected_by_name_or_by_label() {
        let mut state = ClusterState::new("n1");
        let labels: std::collections::BTreeMap<_, _> = [("zone".to_owned(), "dmz".to_owned())].into();
        state.objects.pools.insert("lan".to_owned(), pool("10.0.0.1"));
        state.objects.pools.insert("dmz".to_owned(), Pool { labels: labels.clone(), ..pool("10.0.0.2") });
        let selected = |selection: PoolSelection| {
            ["10.0.0.1", "10.0.0.2", "10.0.0.3"].map(|address| selection.contains(&state, ip(address)))
        };
        let selector = Some(Selector { match_labels: labels, ..Selector::default() });
        assert_eq!(selected(PoolSelection::default()), [true, true, true]);
        assert_eq!(selected(named("lan")), [true, false, false]);
        assert_eq!(selected(named("missing")), [false, false, false]);
        assert_eq!(selected(PoolSelection { selector, ..named("lan") }), [true, true, false]);
    }

    #[test]
    fn assigned_ip_stays_selected_until_another_pool_contains_it() {
        let mut state = ClusterState::new("n1");
        state.objects.vip_leases.insert(ip("10.0.0.1"), VipLease::default());
        assert!(named("lan").contains(&state, ip("10.0.0.1")), "the pool was deleted");
        state.objects.pools.insert("lan".to_owned(), pool("10.0.0.2"));
        assert!(named("lan").contains(&state, ip("10.0.0.1")), "the pool was edited");
        state.objects.pools.insert("dmz".to_owned(), pool("10.0.0.1"));
        assert!(!named("lan").contains(&state, ip("10.0.0.1")));
    }

    #[test]
    fn leased_address_belongs_to_pool_that_requested_it() {
        let mut state = ClusterState::new("n1");
        for name in ["home", "guests"] {
            state.objects.pools.insert(name.to_owned(), Pool { dhcp: Some(DhcpServer::default()), ..Pool::default() });
        }
        let client = DhcpClientId { mac: Mac::default(), host: "web".to_owned(), pool: "home".to_owned() };
        let dhcp = Some(DhcpLease { client, server: [10, 0, 0, 254].into(), expires_at: 0 });
        state.objects.vip_leases.insert(ip("10.0.0.1"), VipLease { dhcp, ..VipLease::default() });
        assert_eq!(["home", "guests"].map(|name| named(name).contains(&state, ip("10.0.0.1"))), [true, false]);
    }

    #[test]
    fn suffix_belongs_to_pool_of_interface_that_received_its_prefix() {
        let mut state = ClusterState::new("n1");
        for link in ["eth0", "eth1"] {
            let block = SuffixBlock { first: 0x10, last: 0x1f, interface: Some(link.to_owned()) };
            state.objects.pools.insert(link.to_owned(), Pool { suffixes: vec![block], ..Pool::default() });
        }
        state.objects.pools.insert("static".to_owned(), pool("fd00::10"));
        let mut report = report(1);
        report.links[0].prefixes.push(AdvertisedPrefix::new(
            "fe80::1".parse().unwrap(),
            "2001:db8::/64".parse().unwrap(),
            600,
            600,
            0,
        ));
        state.membership.heartbeats_mut().entry("n1".to_owned()).or_default().report = report;
        let pools = |address: &str| ["eth0", "eth1"].map(|name| named(name).contains(&state, ip(address)));
        assert_eq!(pools("2001:db8::10"), [true, false]);
        assert_eq!([pools("2001:db8::20"), pools("fd00::10")], [[false; 2]; 2]);
    }
}
