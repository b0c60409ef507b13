//! Builds this node's report for its heartbeat and its peers.

use std::{collections::BTreeSet, net::IpAddr};

use announcer_core::state::{
    AdvertisedPrefix, ClusterState, Kind, Link, LinkReport, NodeReport,
    prefixes::{MAX_PREFIXES_PER_LINK, PrefixFilter},
};

/// Returns the reason why this node is not ready for traffic, or `None` if it is ready.
#[must_use]
pub(super) fn not_ready_reason(state: &ClusterState, is_programmed: bool) -> Option<String> {
    let listed = &state.objects.listed_kinds;
    let missing: Vec<&str> =
        Kind::REQUIRED.iter().filter(|kind| !listed.contains(kind)).map(|kind| kind.name()).collect();
    if !missing.is_empty() {
        let waits = format!("waiting for the initial sync of {}", missing.join(", "));
        Some(state.objects.watch_errors.values().next().map_or(waits.clone(), |why| format!("{waits}: {why}")))
    } else if !is_programmed {
        Some("the BPF maps are not programmed yet".to_owned())
    } else if !report(state, true, false, 0).ready {
        Some("the datapath is not attached to any interface that is up".to_owned())
    } else {
        None
    }
}

/// Builds the part of this node's report that describes its readiness and its interfaces.
///
/// `programmed` is true once the BPF maps have been programmed after the initial sync. For `leaving`, see
/// [`NodeReport`]. `unix_time` is the current time in seconds.
#[must_use]
pub(super) fn report(state: &ClusterState, programmed: bool, leaving: bool, unix_time: i64) -> NodeReport {
    // Other nodes send tunnelled packets and peer messages to the first suitable address.
    let links: Vec<LinkReport> = state
        .host
        .links_by_preference()
        .map(|link| LinkReport {
            mtu: link.mtu,
            name: link.name.clone(),
            mac: link.mac,
            addresses: link.addresses.clone(),
            up: link.up && link.attached.is_some(),
            prefixes: prefixes(state, link, unix_time),
        })
        .collect();
    NodeReport {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ready: programmed && links.iter().any(|link| link.up),
        leaving,
        links,
        routed_families: state.host.link_table.routed_families.clone(),
        gateways: state.host.gateways.iter().copied().collect(),
        ..NodeReport::default()
    }
}

/// Returns [`NodeReport::other_addresses`].
pub(super) fn other_addresses(state: &ClusterState) -> BTreeSet<IpAddr> {
    const MAX_REPORTED: usize = 16;
    let others = state.host.link_addresses.iter().filter(|(name, _)| !state.host.links.contains_key(*name));
    // Some CNIs give the same address to each pod's interface.
    let distinct: BTreeSet<IpAddr> = others.flat_map(|(_, addresses)| addresses).copied().collect();
    distinct.into_iter().take(MAX_REPORTED).collect()
}

/// Returns the IPv6 prefixes that were learned from Router Advertisements on an interface.
///
/// A prefix is kept until its valid lifetime expires, even if the agent restarts or the router stops advertising the
/// prefix. An additional interface has none, because pools would start to allocate other Services' IPs from them.
fn prefixes(state: &ClusterState, link: &Link, unix_time: i64) -> Vec<AdvertisedPrefix> {
    if state.host.additional_links.contains(&link.name) {
        return Vec::new();
    }
    let filter = PrefixFilter::of(state);
    let is_usable = |prefix: &AdvertisedPrefix| prefix.is_valid(unix_time) && filter.allows(prefix);
    let mut prefixes: Vec<_> =
        state.host.advertised.get(&link.index).into_iter().flatten().copied().filter(is_usable).collect();
    let has_advertisement = !prefixes.is_empty();
    let before = state.membership.links_of(&state.node_name).iter();
    let before = before.filter(|report| report.name == link.name).flat_map(|report| &report.prefixes);
    // The clock may have been set back since the last report.
    let mut before: Vec<_> = before.map(|old| old.capped(unix_time)).filter(is_usable).collect();
    before.retain(|old| prefixes.iter().all(|known| known.net != old.net));
    before.sort_by_key(|old| std::cmp::Reverse(old.valid_until));
    for old in before.into_iter().take(MAX_PREFIXES_PER_LINK.saturating_sub(prefixes.len())) {
        // A router that lost power may have forgotten the prefix without deprecating it.
        let preferred_until = if has_advertisement { 0 } else { old.preferred_until };
        prefixes.push(AdvertisedPrefix { preferred_until, ..old });
    }
    prefixes.sort_unstable_by_key(|prefix| (prefix.net, prefix.router));
    prefixes
}

#[cfg(test)]
mod tests {
    use announcer_core::state::{AttachMode, Heartbeat};

    use super::*;

    fn state(up: bool, attached: Option<AttachMode>) -> ClusterState {
        let mut state = ClusterState::new("n1");
        let link = Link {
            name: "eth0".to_owned(),
            index: 2,
            mac: "02:00:00:00:00:01".parse().unwrap(),
            mtu: 1500,
            up,
            addresses: vec!["192.0.2.1/24".parse().unwrap()],
            gateways: Vec::new(),
            attached,
        };
        state.host.links.insert(link.name.clone(), link);
        state
    }

    #[test]
    fn old_prefix_is_deprecated_when_router_advertises_new_prefix() {
        let prefix = |net: &str| AdvertisedPrefix::new("fe80::1".parse().unwrap(), net.parse().unwrap(), 600, 600, 0);
        let (old, new) = (prefix("2001:db8:1::/64"), prefix("2001:db8:2::/64"));
        let mut state = state(true, Some(AttachMode::Native));
        let mut before = report(&state, true, false, 0);
        before.links[0].prefixes = vec![old];
        state.membership.insert_heartbeat("n1".to_owned(), Heartbeat { report: before, ..Heartbeat::default() });
        assert_eq!(report(&state, true, false, 1).links[0].prefixes, [old]);
        state.host.advertised.insert(2, vec![new]);
        let prefixes = &report(&state, true, false, 1).links[0].prefixes;
        assert_eq!(prefixes.iter().map(|prefix| prefix.is_preferred(1)).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn prefixes_of_previous_report_are_capped_in_lifetime_and_number() {
        let mut state = state(true, Some(AttachMode::Native));
        let mut before = report(&state, true, false, 0);
        let forever = |number: u16| {
            let net = format!("2001:db8:{number}::/64").parse().unwrap();
            AdvertisedPrefix {
                net,
                valid_until: i64::MAX,
                preferred_until: i64::MAX,
                router: "fe80::1".parse().unwrap(),
            }
        };
        before.links[0].prefixes = (0..100).map(forever).collect();
        state.membership.insert_heartbeat("n1".to_owned(), Heartbeat { report: before, ..Heartbeat::default() });
        let capped = report(&state, true, false, 0);
        assert_eq!(capped.links[0].prefixes.len(), MAX_PREFIXES_PER_LINK);
        state.set_own_report(&capped);
        assert_eq!(report(&state, true, false, 60), capped);
        assert_eq!(report(&state, true, false, 90 * 60).links[0].prefixes, []);
    }

    #[test]
    fn additional_interface_is_reported_last_and_without_prefixes() {
        let mut state = state(true, Some(AttachMode::Native));
        let link = Link { name: "bond0".to_owned(), index: 3, ..state.host.links["eth0"].clone() };
        state.host.additional_links.insert(link.name.clone());
        state.host.links.insert(link.name.clone(), link);
        for index in [2, 3] {
            state.host.advertised.insert(
                index,
                vec![AdvertisedPrefix::new("fe80::1".parse().unwrap(), "2001:db8::/64".parse().unwrap(), 600, 600, 0)],
            );
        }
        let links = report(&state, true, false, 1).links;
        let reported: Vec<_> = links.iter().map(|link| (link.name.as_str(), link.prefixes.len())).collect();
        assert_eq!(reported, [("eth0", 1), ("bond0", 0)]);
    }

    #[test]
    fn node_is_ready_only_with_programmed_maps_and_working_interface() {
        assert!(report(&state(true, Some(AttachMode::Native)), true, false, 0).ready);
        assert!(!report(&state(true, Some(AttachMode::Native)), false, false, 0).ready);
        assert!(!report(&state(true, None), true, false, 0).ready);
        assert!(!report(&state(false, Some(AttachMode::Generic)), true, false, 0).ready);
        assert!(!report(&ClusterState::new("n1"), true, false, 0).ready);
    }
}
