//! Builds this node's report for its heartbeat and its peers.

use std::{collections::BTreeSet, net::IpAddr};

use announcer_core::{
    forwarding::{connectivity, tunnels},
    health,
    problem::Problem,
    state::{
        AdvertisedPrefix, ClusterState, Kind, Link, LinkReport, Moment, NodeReport, former_addresses,
        prefixes::{MAX_PREFIXES_PER_LINK, PrefixFilter},
    },
};

use super::{Agent, Driver, Phase, Platform, problems};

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
    } else if !is_ready(state, is_programmed) {
        Some("the datapath is not attached to any interface that is up".to_owned())
    } else {
        None
    }
}

/// Builds this node's report. Its sequence number increases if it differs from the previous one.
pub(super) fn build(driver: &Driver<impl Platform>, all_problems: &BTreeSet<Problem>, now: Moment) -> NodeReport {
    let Agent { state, settings, platform, maps, .. } = &driver.agent;
    let (election, forwarding, unix_time) = (driver.election(), driver.forwarding(), driver.agent.unix_seconds());
    let (problems, omitted_problems) = problems::for_report(all_problems);
    let (own, sessions) = (state.membership.own_report(), platform.bgp_sessions());
    // An explicit `--tunnel` lets the operator discard the result of an earlier agent.
    let previous = state.membership.report_of(&state.node_name).filter(|_| settings.tunnels.is_none());
    let mut report = NodeReport {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        started_at_ms: driver.started_at_ms,
        sequence: own.map_or(0, |own| own.sequence),
        ready: is_ready(state, maps.is_programmed()),
        leaving: matches!(driver.phase, Phase::Draining(_)),
        problems,
        omitted_problems,

        classless: settings.classless,
        classes: settings.classes.clone(),
        forwarding: settings.forwarding,
        cilium_objects: settings.reads_cilium_objects,
        supports_ipv6_decap: settings.supports_ipv6_decap,

        links: links(state, unix_time),
        routed_families: state.host.link_table.routed_families.clone(),
        gateways: state.host.gateways.iter().copied().collect(),
        other_addresses: other_addresses(state),
        former_addresses: former_addresses::for_next_report(state, unix_time),

        proxy: state.proxy_of(&state.node_name),
        uses_kube_proxy: state.host.uses_kube_proxy,
        is_envoy_ready: platform.is_envoy_ready().filter(|_| !state.objects.cilium.embeds_envoy),
        links_without_cilium: driver.cilium.links_without_program().clone(),

        hypervisor_firewall: tunnels::own(state),
        has_seen_translation: state.host.has_seen_translation || previous.is_some_and(|old| old.has_seen_translation),
        tunnels: forwarding.uses_tunnels,
        paths: forwarding.reported_paths(),
        failed_paths: health::path_problems::failed_paths(state, forwarding),
        connectivity: connectivity::for_report(state, forwarding),
        has_packet_loss: state.host.has_packet_loss,
        has_lost_gateway: false,
        is_outdated: driver.watches.health.is_outdated,
        reachability: election.reachability.clone(),
        dead_nodes: health::dead_nodes(state, &election.reachability, now),

        failing_handshakes: driver.handshakes.for_report(),
        lone_clients: driver.handshakes.lone_clients.clone(),
        lost_endpoints: state.lost_endpoints.for_report(&state.objects, election.is_allocator),

        bgp_sessions: sessions.for_report(state),
        is_bgp_connecting: sessions.is_connecting(),
        bgp_waiting_sessions: sessions.waiting(state),
        bgp_missing_families: sessions.missing_families(),
        // The heartbeat writer adds these, because they change too often for a reconcile.
        bgp_statistics: Default::default(),
        is_bfd_unused: driver.bfd.is_unused(),
        route_epoch: driver.route_epoch.get(),
        displaced_nodes: driver.route_epoch.displaced_nodes(),
    };
    report.has_lost_gateway = state.host.has_lost_gateway() && report.has_lost_sessions();
    if own != Some(&report) {
        report.sequence += 1;
    }
    report
}

fn is_ready(state: &ClusterState, is_programmed: bool) -> bool {
    is_programmed && state.host.links.values().any(|link| link.up && link.attached.is_some())
}

/// Returns [`NodeReport::links`]. `unix_time` is the current time in seconds.
fn links(state: &ClusterState, unix_time: i64) -> Vec<LinkReport> {
    // Other nodes send tunnelled packets and peer messages to the first suitable address.
    state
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
        .collect()
}

/// Returns [`NodeReport::other_addresses`].
fn other_addresses(state: &ClusterState) -> BTreeSet<IpAddr> {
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

    fn report(state: &ClusterState, unix_time: i64) -> NodeReport {
        NodeReport { links: links(state, unix_time), ..NodeReport::default() }
    }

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
        let mut before = report(&state, 0);
        before.links[0].prefixes = vec![old];
        state.membership.insert_heartbeat("n1".to_owned(), Heartbeat { report: before, ..Heartbeat::default() });
        assert_eq!(report(&state, 1).links[0].prefixes, [old]);
        state.host.advertised.insert(2, vec![new]);
        let prefixes = &report(&state, 1).links[0].prefixes;
        assert_eq!(prefixes.iter().map(|prefix| prefix.is_preferred(1)).collect::<Vec<_>>(), [false, true]);
    }

    #[test]
    fn prefixes_of_previous_report_are_capped_in_lifetime_and_number() {
        let mut state = state(true, Some(AttachMode::Native));
        let mut before = report(&state, 0);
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
        let capped = report(&state, 0);
        assert_eq!(capped.links[0].prefixes.len(), MAX_PREFIXES_PER_LINK);
        state.set_own_report(&capped);
        assert_eq!(report(&state, 60), capped);
        assert_eq!(report(&state, 90 * 60).links[0].prefixes, []);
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
        let links = report(&state, 1).links;
        let reported: Vec<_> = links.iter().map(|link| (link.name.as_str(), link.prefixes.len())).collect();
        assert_eq!(reported, [("eth0", 1), ("bond0", 0)]);
    }

    #[test]
    fn node_is_ready_only_with_programmed_maps_and_working_interface() {
        assert!(is_ready(&state(true, Some(AttachMode::Native)), true));
        assert!(!is_ready(&state(true, Some(AttachMode::Native)), false));
        assert!(!is_ready(&state(true, None), true));
        assert!(!is_ready(&state(false, Some(AttachMode::Generic)), true));
        assert!(!is_ready(&ClusterState::new("n1"), true));
    }
}
