//! Graceful shutdown. For a restart, the agent leaves everything in place. If the node is leaving permanently, other
//! nodes take over its VIPs first.

use std::time::Duration;

use announcer_core::{
    election::{Reason, eligibility},
    state::{ClusterState, Moment, timers::DRAIN_TIMEOUT},
};
use tracing::{info, warn};

use super::{Agent, Platform, idle_timer::IdleTimer};

/// Time without client packets after which routers are assumed to have processed the route withdrawal.
const DRAIN_IDLE_TIME: Duration = Duration::from_secs(1);
/// Maximum interval between checks of a drain's progress.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The wait for other nodes to take over this node's VIPs and their routes. The routes to its pods remain.
#[derive(Debug)]
pub(super) struct Drain {
    since: Moment,
    /// Measures the time since the last client packet. `None` if the node advertised no VIP over BGP.
    from_routers: Option<IdleTimer>,
}

impl Drain {
    /// Begins the drain of a node that announces `vips` VIPs. Returns `None` if the agent may exit immediately.
    pub(super) fn begin(
        state: &ClusterState,
        is_uninstalled: bool,
        vips: usize,
        has_routes: bool,
        now: Moment,
    ) -> Option<Self> {
        let reason = leave_reason(state, is_uninstalled)?;
        if vips == 0 && !has_routes {
            return None;
        }
        info!(reason, vips, "waiting for other nodes to take over this node's VIPs before exiting");
        Some(Self { since: now, from_routers: has_routes.then(IdleTimer::default) })
    }

    /// Whether routers have stopped sending traffic to this node and every VIP for which another node is eligible has
    /// moved, or the drain has timed out. `client_packets` counts the packets that arrived from outside the cluster.
    pub(super) fn is_finished(
        &mut self,
        agent: &Agent<impl Platform>,
        has_routes: bool,
        client_packets: u64,
        now: Moment,
    ) -> bool {
        let has_timed_out = now.since(self.since) >= DRAIN_TIMEOUT;
        let still_led = agent.election().vips.values().filter(|decision| !decision.leader_links.is_empty());
        let waiting = still_led.filter(|decision| decision.reason != Reason::NoCandidate).count();
        if waiting > 0 && has_timed_out {
            warn!(
                vips = waiting,
                "timed out waiting for other nodes to take over this node's VIPs; exiting anyway. The node keeps \
                 forwarding until --datapath-timeout expires"
            );
            return true;
        }
        let is_in_use =
            self.from_routers.as_mut().is_some_and(|timer| timer.read(client_packets, now) < DRAIN_IDLE_TIME);
        if has_routes || is_in_use {
            return has_timed_out;
        }
        // The reconcile that reports this node as leaving must have run.
        waiting == 0 && !agent.debounce.is_due(now)
    }
}

/// Returns the reason why this node is being taken out of service, or `None` if the agent is only restarting.
fn leave_reason(state: &ClusterState, is_uninstalled: bool) -> Option<&'static str> {
    if is_uninstalled {
        return Some("the DaemonSet was deleted");
    }
    match state.objects.nodes.get(&state.node_name) {
        None if state.is_complete() => Some("the Node was deleted"),
        None => None,
        Some(node) if node.deleting => Some("the Node is being deleted"),
        Some(node) if node.shutting_down => Some("the node is shutting down"),
        Some(node) if node.unschedulable => Some("the node is cordoned"),
        Some(node) => eligibility::unusable(node).map(|_| "the node is out of service"),
    }
}

#[cfg(test)]
mod tests {
    use announcer_core::state::Node;

    use super::*;

    #[test]
    fn shutdown_distinguishes_agent_restart_from_node_removal() {
        let mut state = ClusterState::new("n1");
        assert_eq!(leave_reason(&state, false), None, "nothing is known yet");
        assert!(leave_reason(&state, true).is_some());
        let mut with = |node: Node| {
            state.objects.nodes.insert("n1".to_owned(), node);
            leave_reason(&state, false)
        };
        assert_eq!(with(Node { ready: true, ..Node::default() }), None);
        assert_eq!(with(Node::default()), None, "NotReady alone does not mean that the node is leaving");
        let taint =
            |key: &str, effect: &str| Node { taints: vec![(key.to_owned(), effect.to_owned())], ..Node::default() };
        assert_eq!(with(taint("node.kubernetes.io/not-ready", "NoExecute")), None);
        assert_eq!(with(taint("dedicated", "NoExecute")), None, "the agent tolerates it");
        for node in [
            Node { unschedulable: true, ..Node::default() },
            Node { deleting: true, ..Node::default() },
            Node { shutting_down: true, ..Node::default() },
            taint("node.kubernetes.io/out-of-service", "NoSchedule"),
        ] {
            assert!(with(node.clone()).is_some(), "{node:?}");
        }
    }
}
