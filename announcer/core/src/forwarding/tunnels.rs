//! Decides whether nodes on the same L2 segment must tunnel to each other, because a hypervisor firewall (Proxmox VE,
//! OpenStack) drops forwarded packets.
//!
//! Each node probes for such a firewall with synthetic client packets (see the agent's `peers/probe/firewall_trial/`)
//! and reports the result.

use crate::state::{ClusterState, HypervisorFirewall, Moment};

/// Whether nodes must tunnel the packets that they forward to each other, because at least one node has detected a
/// hypervisor firewall.
///
/// The result applies to the whole cluster, for two reasons. The filtering can change when a VM migrates, and all nodes
/// must agree on whether replies go through the VIP's leader.
#[must_use]
pub fn are_needed(state: &ClusterState, now: Moment) -> bool {
    refused(state, now) != HypervisorFirewall::Unknown
}

/// Returns the most restrictive kind of hypervisor firewall that any live node has detected, or
/// [`HypervisorFirewall::Unknown`] if no node has detected one.
#[must_use]
pub fn refused(state: &ClusterState, now: Moment) -> HypervisorFirewall {
    if is_translated(state) {
        return HypervisorFirewall::Translation;
    }
    let others = state.membership.reports().filter(|(node, _)| *node != state.node_name);
    // The report of a Suspect or Down node may be old.
    let others =
        others.filter(|(node, _)| state.membership.is_alive(node, now)).map(|(_, report)| report.hypervisor_firewall);
    others.chain([own(state)]).filter(|firewall| firewall.refuses()).max().unwrap_or_default()
}

/// Whether any node has seen a hypervisor translate forwarded packets.
///
/// The test needs a failing connection, so it cannot be repeated while tunnels prevent the failure. Its result therefore
/// outlives the agent, and counts even if the node is down.
#[must_use]
pub fn is_translated(state: &ClusterState) -> bool {
    state.host.has_seen_translation
        || state.membership.heartbeats().values().any(|heartbeat| heartbeat.report.has_seen_translation)
}

/// Whether a forwarded UDP datagram may be dropped or translated outside a tunnel. A firewall that filters EtherTypes
/// counts, because the test ends before it has tried a client's source IP.
#[must_use]
pub fn are_needed_for_datagrams(state: &ClusterState) -> bool {
    let mut reported = state.membership.heartbeats().values().map(|heartbeat| heartbeat.report.hypervisor_firewall);
    is_translated(state) || reported.any(|found| found.refuses() && found != HypervisorFirewall::Connections)
}

/// Returns this node's hypervisor firewall probe result. Until the first probe completes, returns the result from the
/// previous agent run.
#[must_use]
pub fn own(state: &ClusterState) -> HypervisorFirewall {
    if state.host.hypervisor_firewall != HypervisorFirewall::Unknown {
        return state.host.hypervisor_firewall;
    }
    state
        .membership
        .heartbeats()
        .get(&state.node_name)
        .map(|heartbeat| heartbeat.report.hypervisor_firewall)
        .unwrap_or_default()
}

/// Whether all live nodes report that they use tunnels.
#[must_use]
pub fn are_used(state: &ClusterState, now: Moment) -> bool {
    let mut living = state
        .membership
        .heartbeats()
        .iter()
        .filter(|(node, _)| **node == state.node_name || state.membership.is_alive(node, now));
    living.all(|(_, heartbeat)| heartbeat.report.tunnels)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::state::{DatapathHealth, Heartbeat, Liveness, NodeReport, StateEvent};

    const NOW: Moment = Moment(Duration::from_secs(1));

    fn cluster(reports: [HypervisorFirewall; 3]) -> ClusterState {
        let mut state = ClusterState::new("n0");
        for (number, hypervisor_firewall) in reports.into_iter().enumerate() {
            let report = NodeReport { hypervisor_firewall, ..NodeReport::default() };
            state.membership.insert_heartbeat(format!("n{number}"), Heartbeat { report, ..Heartbeat::default() });
        }
        state
    }

    #[test]
    fn hypervisor_firewall_on_any_live_node_enables_tunnels() {
        use HypervisorFirewall::{Connections, Open, Sources, Unknown};
        assert!(!are_needed(&cluster([Unknown; 3]), NOW) && !are_needed(&cluster([Open; 3]), NOW));
        let mut state = cluster([Open, Connections, Open]);
        assert!(are_needed(&state, NOW));
        let dead = DatapathHealth { liveness: Liveness::Dead, ..DatapathHealth::default() };
        state.membership.datapaths_mut().insert("n1".to_owned(), dead);
        assert!(!are_needed(&state, NOW));
        assert_eq!(refused(&cluster([Sources, Connections, Open]), NOW), Sources);
    }

    #[test]
    fn datagrams_bypass_tunnels_only_if_firewall_passes_client_sources() {
        use HypervisorFirewall::{Connections, EtherTypes, Open, Sources};
        for (found, expected) in [(Open, false), (Connections, false), (EtherTypes, true), (Sources, true)] {
            assert_eq!(are_needed_for_datagrams(&cluster([Open, Connections, found])), expected, "{found:?}");
        }
    }

    #[test]
    fn translation_enables_tunnels_despite_open_firewall() {
        let mut state = cluster([HypervisorFirewall::Open; 3]);
        assert!(state.apply(StateEvent::SourceTranslated, NOW).reconciles());
        state.apply(StateEvent::HypervisorFirewall(HypervisorFirewall::Open), NOW);
        assert!(are_needed(&state, NOW));
    }

    #[test]
    fn previous_hypervisor_firewall_result_applies_until_new_probe_completes() {
        let mut state =
            cluster([HypervisorFirewall::Connections, HypervisorFirewall::Unknown, HypervisorFirewall::Unknown]);
        assert!(are_needed(&state, NOW));
        assert!(state.apply(StateEvent::HypervisorFirewall(HypervisorFirewall::Open), NOW).reconciles());
        assert!(!are_needed(&state, NOW));
    }
}
