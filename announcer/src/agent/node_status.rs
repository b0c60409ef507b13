//! Builds this node's report for its heartbeat and its peers. No I/O.

use announcer_core::state::{AdvertisedPrefix, ClusterState, Link, LinkReport, NodeReport};

use crate::config::{CiliumObjects, Settings};

/// Builds the node report, without the fields that come from the agent's settings. `programmed` is true once the BPF
/// maps have been programmed after the initial sync. For `leaving`, see [`NodeReport`]. `unix_time` is the current time
/// in seconds.
#[must_use]
pub(super) fn report(state: &ClusterState, programmed: bool, leaving: bool, unix_time: i64) -> NodeReport {
    let links: Vec<LinkReport> = state
        .links
        .values()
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
        gateways: state.gateways.iter().copied().collect(),
        ..NodeReport::default()
    }
}

/// Returns the IPv6 prefixes learned from Router Advertisements on an interface. Prefixes that were learned before an
/// agent restart, or are no longer advertised, are kept until their valid lifetime expires.
fn prefixes(state: &ClusterState, link: &Link, unix_time: i64) -> Vec<AdvertisedPrefix> {
    let mut prefixes = state.advertised.get(&link.index).cloned().unwrap_or_default();
    let before = state.heartbeats.get(&state.node_name).into_iter().flat_map(|heartbeat| &heartbeat.report.links);
    let has_advertisement = !prefixes.is_empty();
    for old in before.filter(|report| report.name == link.name).flat_map(|report| &report.prefixes) {
        if prefixes.iter().all(|known| known.net != old.net) {
            // A router that lost power may have forgotten the prefix without deprecating it.
            let preferred_until = if has_advertisement { 0 } else { old.preferred_until };
            prefixes.push(AdvertisedPrefix { preferred_until, ..*old });
        }
    }
    prefixes.retain(|prefix| prefix.is_valid(unix_time));
    prefixes.sort_unstable_by_key(|prefix| prefix.net);
    prefixes
}

/// Builds the node report, including the fields that come from the agent's settings.
#[must_use]
pub(super) fn report_with_settings(
    state: &ClusterState,
    programmed: bool,
    leaving: bool,
    settings: &Settings,
    unix_time: i64,
) -> NodeReport {
    NodeReport {
        classless: settings.classless,
        classes: settings.classes.clone(),
        cilium_objects: settings.cilium_objects == CiliumObjects::Read,
        ..report(state, programmed, leaving, unix_time)
    }
}

#[cfg(test)]
mod tests {
    use announcer_core::state::AttachMode;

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
        state.links.insert(link.name.clone(), link);
        state
    }

    #[test]
    fn old_prefix_is_deprecated_when_router_advertises_new_prefix() {
        let prefix = |net: &str| AdvertisedPrefix::new(net.parse().unwrap(), 600, 600, 0);
        let (old, new) = (prefix("2001:db8:1::/64"), prefix("2001:db8:2::/64"));
        let mut state = state(true, Some(AttachMode::Native));
        let mut before = report(&state, true, false, 0);
        before.links[0].prefixes = vec![old];
        state.heartbeats.entry("n1".to_owned()).or_default().report = before;
        assert_eq!(report(&state, true, false, 1).links[0].prefixes, [old]);
        state.advertised.insert(2, vec![new]);
        let prefixes = &report(&state, true, false, 1).links[0].prefixes;
        assert_eq!(prefixes.iter().map(|prefix| prefix.is_preferred(1)).collect::<Vec<_>>(), [false, true]);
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
