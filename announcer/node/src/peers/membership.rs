//! Agent liveness, based on recently received datagrams.
//!
//! Each agent periodically sends a table digest to every peer (see [`super::table_gossip`]), and any datagram counts as
//! a sign of life. An agent that misses two digests is probed, and is declared dead if it does not respond. Received
//! datagrams are processed before the timers, so a stalled agent does not declare its peers dead.

use std::{collections::BTreeMap, time::Duration};

use announcer_core::state::{
    Moment, NodeName,
    timers::{AGENT_PROBE_MARGIN, AGENT_PROBE_TIMEOUT},
};

/// Tracks which peer agents are alive.
#[derive(Debug, Default)]
pub struct ConnectedAgents {
    alive: BTreeMap<NodeName, LivePeer>,
    /// For each node whose agent has announced that it is exiting, the run ID of that process. Late datagrams with this
    /// run ID are ignored.
    ended_runs: BTreeMap<NodeName, u64>,
    changed: Vec<NodeName>,
}

#[derive(Debug)]
struct LivePeer {
    last_seen: Moment,
    is_probed: bool,
}

impl ConnectedAgents {
    #[must_use]
    pub fn is_alive(&self, node: &str) -> bool {
        self.alive.contains_key(node)
    }

    /// Whether the agent on `node` is alive and has sent a datagram recently enough that it does not need to be probed.
    #[must_use]
    pub fn is_responsive(&self, node: &str) -> bool {
        self.alive.get(node).is_some_and(|peer| !peer.is_probed)
    }

    /// Returns the other nodes whose agents are alive.
    pub fn alive(&self) -> impl Iterator<Item = &NodeName> {
        self.alive.keys()
    }

    /// Removes the nodes for which `keep` returns false.
    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.alive.retain(|node, _| keep(node));
        self.ended_runs.retain(|node, _| keep(node));
    }

    /// Records an authenticated datagram from a node's agent, identified by its run ID.
    pub fn on_received(&mut self, node: &NodeName, run: u64, now: Moment) {
        if self.ended_runs.get(node) == Some(&run) {
            return;
        }
        if self.alive.insert(node.clone(), LivePeer { last_seen: now, is_probed: false }).is_none() {
            self.changed.push(node.clone());
        }
    }

    /// Records that the node's agent with this run ID is exiting.
    pub fn on_leaving(&mut self, node: &NodeName, run: u64) {
        self.ended_runs.insert(node.clone(), run);
        if self.alive.remove(node).is_some() {
            self.changed.push(node.clone());
        }
    }

    /// Removes the agents that are dead, and returns the nodes whose agents must be probed now. `interval` is how often
    /// each agent sends a digest of its Maglev tables.
    pub fn tick(&mut self, now: Moment, interval: Duration) -> Vec<NodeName> {
        let silence = probe_after(interval);
        let mut probed = Vec::new();
        self.alive.retain(|node, peer| {
            let silent_for = now.since(peer.last_seen);
            if silent_for >= silence && !peer.is_probed {
                peer.is_probed = true;
                probed.push(node.clone());
            }
            let is_alive = silent_for < silence + AGENT_PROBE_TIMEOUT;
            if !is_alive {
                self.changed.push(node.clone());
            }
            is_alive
        });
        probed
    }

    /// Returns the next deadline for [`Self::tick`].
    #[must_use]
    pub fn wakes_at(&self, interval: Duration) -> Option<Moment> {
        let due = |peer: &LivePeer| {
            let answer = if peer.is_probed { AGENT_PROBE_TIMEOUT } else { Duration::ZERO };
            peer.last_seen + probe_after(interval) + answer
        };
        self.alive.values().map(due).min()
    }

    /// Returns and clears the list of nodes whose agents went up or down since the last call.
    pub fn take_changed(&mut self) -> Vec<NodeName> {
        std::mem::take(&mut self.changed)
    }
}

fn probe_after(interval: Duration) -> Duration {
    // The interval varies by a quarter.
    interval * 5 / 2 + AGENT_PROBE_MARGIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_agent_is_declared_dead_after_timeout_or_graceful_exit() {
        let (node, second) = (NodeName::from("n2"), Duration::from_secs(1));
        let at = |ms| Moment(Duration::from_millis(ms));
        let mut membership = ConnectedAgents::default();
        membership.on_received(&node, 1, at(0));
        assert!(membership.tick(at(2_999), second).is_empty() && membership.is_responsive("n2"));
        assert_eq!(membership.wakes_at(second), Some(at(3_000)));
        assert_eq!(membership.tick(at(3_000), second), ["n2".into()]);
        assert!(
            membership.is_alive("n2")
                && !membership.is_responsive("n2")
                && membership.tick(at(4_999), second).is_empty()
        );
        membership.on_received(&node, 1, at(4_999));
        assert!(membership.is_responsive("n2"));
        membership.tick(at(9_999), second);
        assert!(!membership.is_alive("n2"));
        assert_eq!(membership.take_changed().len(), 2);

        membership.on_received(&node, 2, at(10_000));
        membership.on_leaving(&node, 2);
        membership.on_received(&node, 2, at(10_001));
        assert!(!membership.is_alive("n2"));
        membership.on_received(&node, 3, at(10_002));
        assert!(membership.is_alive("n2"));
    }
}
