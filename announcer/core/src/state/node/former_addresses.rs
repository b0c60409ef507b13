//! Keeps an address reserved after it was removed from a node.
//!
//! A floating IP, such as Talos' control plane VIP, is on no node for some seconds when it moves, and duplicate address
//! detection cannot find it then. The node that lost the address therefore lists it in its report. The heartbeat Lease
//! stores the report, so the reservation survives a restart of any agent and a change of the allocator.

use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;

use crate::state::{ClusterState, NodeReport};

/// How long an address stays reserved after its removal, in seconds.
const RESERVED_SECS: i64 = 600;
/// Maximum number of former addresses in a report. The most recently removed ones are kept.
const MAX_FORMER_ADDRESSES: usize = 16;

/// Returns [`NodeReport::former_addresses`] for this node's next report. `unix_time` is in seconds.
#[must_use]
pub fn for_next_report(state: &ClusterState, unix_time: i64) -> BTreeMap<IpAddr, i64> {
    let last_report = state.membership.report_of(&state.node_name);
    let is_present =
        |ip: &IpAddr| state.host.links.values().flat_map(|link| &link.addresses).any(|net| net.addr() == *ip);
    let mut former: Vec<_> = last_report
        .into_iter()
        .flat_map(reservations)
        .filter(|(ip, until)| *until > unix_time && !is_present(ip))
        .map(|(ip, until)| (ip, until.min(unix_time + RESERVED_SECS)))
        .collect();
    former.sort_by_key(|(_, until)| Reverse(*until));
    former.into_iter().take(MAX_FORMER_ADDRESSES).collect()
}

/// Adds the reservations in this node's heartbeat Lease to its current report. An agent builds its first report
/// before it has listed the Leases, and that report would otherwise replace the one of the previous run.
pub(in crate::state) fn inherit(own: &mut NodeReport, listed: &NodeReport) {
    let present: Vec<IpAddr> = addresses(own).collect();
    for (ip, until) in reservations(listed).filter(|(ip, _)| !present.contains(ip)) {
        own.former_addresses.entry(ip).or_insert(until);
    }
}

/// Returns the report's current and former addresses, each with the end of its reservation in Unix seconds. The
/// reservation of a current address has no end.
fn reservations(report: &NodeReport) -> impl Iterator<Item = (IpAddr, i64)> {
    let former = report.former_addresses.iter().map(|(ip, until)| (*ip, *until));
    addresses(report).map(|ip| (ip, i64::MAX)).chain(former)
}

fn addresses(report: &NodeReport) -> impl Iterator<Item = IpAddr> {
    report.links.iter().flat_map(|link| &link.addresses).map(IpNet::addr)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        names,
        state::{
            Lease, Link, Moment, StateEvent, WatchUpdate,
            fixtures::{Observer, VIP, at, report},
        },
    };

    fn holding_vip() -> NodeReport {
        let mut report = report(1);
        report.links[0].addresses.push(VIP.into());
        report
    }

    /// Updates the report as the controller does, and returns its former addresses.
    fn update(state: &mut ClusterState, unix_time: i64) -> Vec<(IpAddr, i64)> {
        let former_addresses = for_next_report(state, unix_time);
        state.set_own_report(&NodeReport { former_addresses: former_addresses.clone(), ..report(1) });
        former_addresses.into_iter().collect()
    }

    #[test]
    fn removed_address_is_reported_for_ten_minutes() {
        let mut n1 = Observer::start();
        n1.state.set_own_report(&holding_vip());
        assert_eq!(update(&mut n1.state, 1_000), [(VIP, 1_600)]);
        n1.now = at(10);
        assert!(n1.renew("n1", report(1)).allocates(), "each heartbeat must trigger a check for expiry");
        assert_eq!(update(&mut n1.state, 1_599), [(VIP, 1_600)]);
        assert!(update(&mut n1.state, 1_600).is_empty());
    }

    #[test]
    fn address_that_returns_is_no_longer_reported_as_former() {
        let mut n1 = Observer::start();
        n1.state.set_own_report(&holding_vip());
        update(&mut n1.state, 1_000);
        n1.state.host.links.insert("eth0".to_owned(), Link { addresses: vec![VIP.into()], ..Link::default() });
        assert!(update(&mut n1.state, 1_001).is_empty());
    }

    #[test]
    fn restarted_agent_restores_former_addresses_from_heartbeat_lease() {
        let removed_before_restart = NodeReport { former_addresses: [(VIP, 1_200)].into(), ..report(1) };
        for (stored, until) in [(removed_before_restart, 1_200), (holding_vip(), 1_600)] {
            for reports_before_list in [false, true] {
                let mut state = ClusterState::new("n1");
                if reports_before_list {
                    update(&mut state, 999);
                }
                let (node, report) = ("n1".to_owned(), stored.clone());
                let lease = Lease::Node { node, resource_version: String::new(), renew_time: String::new(), report };
                let list = WatchUpdate::Replace(vec![(names::node_lease("n1"), lease)]);
                state.apply(StateEvent::Leases(list), Moment::default());
                assert_eq!(update(&mut state, 1_000), [(VIP, until)], "{reports_before_list}");
            }
        }
    }
}
