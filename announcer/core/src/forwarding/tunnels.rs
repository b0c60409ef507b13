//! Whether the nodes of a segment must reach each other through tunnels, since firewalls at their ports refuse what nodes pass on to each
//! other. That is so where nodes are virtual machines and the hypervisor's firewall is on (Proxmox VE, OpenStack).
//!
//! The nodes find that out by packets that look like a client's (the agent's `peers/probe/firewall_trial.rs`), and each reports what it has found.

use crate::state::{ClusterState, Moment, PortFirewall};

/// Whether tunnels are needed. One pair of nodes between which something is refused is enough: what a firewall passes may change when a
/// machine moves, and replies must go by the leader at all nodes or at none.
#[must_use]
pub fn are_needed(state: &ClusterState, now: Moment) -> bool {
    refused(state, now) != PortFirewall::Unknown
}

/// What is refused anywhere. [`PortFirewall::Unknown`]: nothing.
#[must_use]
pub fn refused(state: &ClusterState, now: Moment) -> PortFirewall {
    let others = state.heartbeats.iter().filter(|(node, _)| **node != state.node_name);
    // A dead node's report may be old.
    let others =
        others.filter(|(node, _)| state.is_alive(node, now)).map(|(_, heartbeat)| heartbeat.report.port_firewall);
    others.chain([own(state)]).filter(|firewall| firewall.refuses()).max().unwrap_or_default()
}

/// What this node has found out; until then, what an earlier run of its agent had.
#[must_use]
pub fn own(state: &ClusterState) -> PortFirewall {
    if state.port_firewall != PortFirewall::Unknown {
        return state.port_firewall;
    }
    state.heartbeats.get(&state.node_name).map(|heartbeat| heartbeat.report.port_firewall).unwrap_or_default()
}

/// Whether all living nodes say that they use tunnels.
#[must_use]
pub fn are_used(state: &ClusterState, now: Moment) -> bool {
    let mut living = state.heartbeats.iter().filter(|(node, _)| **node == state.node_name || state.is_alive(node, now));
    living.all(|(_, heartbeat)| heartbeat.report.tunnels)
}

/// What is wrong where something is refused and nodes use no tunnels, with the remedy.
#[must_use]
pub fn missing(refused: PortFirewall) -> String {
    format!(
        "firewalls at the nodes' ports refuse {}, so clients do not reach pods of other nodes: let all agents run with ANNOUNCER_TUNNEL=auto, \
         or switch these firewalls off (Proxmox, OpenStack)",
        refused.refused()
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::state::{DatapathHealth, Heartbeat, Liveness, NodeReport, StateEvent};

    const NOW: Moment = Moment(Duration::from_secs(1));

    fn cluster(reports: [PortFirewall; 3]) -> ClusterState {
        let mut state = ClusterState::new("n0");
        for (number, port_firewall) in reports.into_iter().enumerate() {
            let report = NodeReport { port_firewall, ..NodeReport::default() };
            state.heartbeats.insert(format!("n{number}"), Heartbeat { report, ..Heartbeat::default() });
        }
        state
    }

    #[test]
    fn one_node_that_something_is_refused_to_is_enough_unless_it_is_dead() {
        use PortFirewall::{Connections, Open, Sources, Unknown};
        assert!(!are_needed(&cluster([Unknown; 3]), NOW) && !are_needed(&cluster([Open; 3]), NOW));
        let mut state = cluster([Open, Connections, Open]);
        assert!(are_needed(&state, NOW));
        let dead = DatapathHealth { liveness: Liveness::Dead, ..DatapathHealth::default() };
        state.datapaths.insert("n1".to_owned(), dead);
        assert!(!are_needed(&state, NOW));
        assert_eq!(refused(&cluster([Sources, Connections, Open]), NOW), Sources);
    }

    #[test]
    fn what_an_earlier_run_has_found_counts_until_the_next_trial() {
        let mut state = cluster([PortFirewall::Connections, PortFirewall::Unknown, PortFirewall::Unknown]);
        assert!(are_needed(&state, NOW));
        assert!(state.apply(StateEvent::PortFirewall(PortFirewall::Open), NOW).any());
        assert!(!are_needed(&state, NOW));
    }
}
