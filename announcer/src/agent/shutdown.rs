//! The agent's shutdown. Before a restart everything stays as it is. If the agent ends for good, other nodes take its
//! VIPs over first.

use std::time::Duration;

use announcer_core::{
    election::{Reason, eligibility},
    state::{ClusterState, Moment, Node, StateEvent, WatchUpdate},
};
use announcer_ebpf::abi::Outcome;
use k8s_openapi::api::apps::v1::DaemonSet;
use kube::{Api, Client};
use tokio::time::timeout;
use tracing::{info, warn};

use super::{standstill::Standstill, tick::Agent};
use crate::k8s::watch::nodes;

/// How long other nodes have to take over; shorter than the pod's grace period.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(7);
/// How long to wait for the API server's answers when the agent is asked to end.
const API_TIMEOUT: Duration = Duration::from_secs(1);

/// A router has left this node when no packet came for so long. It takes a moment after it was told.
const QUIET: Duration = Duration::from_secs(1);

/// Progress of the shutdown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Shutdown {
    #[default]
    NotStarted,
    /// Other nodes are asked to take over, since this time. `from_routers`: clients' packets, if routers knew the way to this node.
    WaitingForTakeover { since: Moment, from_routers: Option<Standstill> },
}

impl Shutdown {
    pub(super) fn is_leaving(self) -> bool {
        self != Self::NotStarted
    }

    /// When to look again whether the agent may exit.
    pub(super) fn next_check(self, now: Moment) -> Option<Moment> {
        self.is_leaving().then_some(Moment(now.0 + QUIET / 4))
    }
}

/// What the API server says when the agent is asked to end. A node that shuts down ends its pods before watches have told of it.
#[derive(Debug, Default)]
pub(super) struct Outlook {
    /// The agent's DaemonSet is gone, so no other agent will follow on this node.
    is_uninstalled: bool,
    /// This node. None: the API server did not answer.
    node: Option<Node>,
}

impl Outlook {
    pub(super) async fn ask(client: Client, namespace: &str, daemonset: Option<&str>, node: &str) -> Self {
        let node = timeout(API_TIMEOUT, nodes::latest(client.clone(), node));
        let (is_uninstalled, node) = tokio::join!(is_uninstalled(client, namespace, daemonset), node);
        Self { is_uninstalled, node: node.ok().and_then(Result::ok).flatten() }
    }
}

/// Whether the DaemonSet of this name is gone or being deleted. False if the API server does not answer.
async fn is_uninstalled(client: Client, namespace: &str, daemonset: Option<&str>) -> bool {
    let Some(name) = daemonset else { return false };
    let daemonsets: Api<DaemonSet> = Api::namespaced(client, namespace);
    match timeout(API_TIMEOUT, daemonsets.get_opt(name)).await {
        Ok(Ok(found)) => found.is_none_or(|daemonset| daemonset.metadata.deletion_timestamp.is_some()),
        Ok(Err(_)) | Err(_) => false,
    }
}

/// Why this node stops load balancing for longer than a restart takes; None: the agent is expected back. Pure.
fn leave_reason(state: &ClusterState, is_uninstalled: bool) -> Option<&'static str> {
    if is_uninstalled {
        return Some("its DaemonSet is deleted");
    }
    match state.nodes.get(&state.node_name) {
        None if state.is_complete() => Some("its Node is gone"),
        None => None,
        Some(node) if node.deleting => Some("its Node is being deleted"),
        Some(node) if node.shutting_down => Some("the node shuts down"),
        Some(node) if node.unschedulable => Some("the node is drained"),
        Some(node) => eligibility::unusable(node).map(|_| "the node is out of service"),
    }
}

impl Agent {
    /// Begins the shutdown. Returns whether the agent may exit at once; else it must run until [`Self::may_exit`] is
    /// true.
    pub(super) fn begin_shutdown(&mut self, outlook: Outlook) -> bool {
        if let Some(node) = outlook.node {
            self.on_event(StateEvent::Nodes(WatchUpdate::Apply(self.state.node_name.clone(), node)));
        }
        let Some(reason) = leave_reason(&self.state, outlook.is_uninstalled) else { return true };
        if self.led_vips().is_empty() && !self.speaker.has_routes() {
            return true;
        }
        info!(reason, vips = self.led_vips().len(), "other nodes take over before the agent ends");
        let now = self.clock.now();
        self.shutdown = Shutdown::WaitingForTakeover {
            since: now,
            from_routers: self.speaker.has_routes().then(Standstill::default),
        };
        self.debounce.no_later_than(now);
        false
    }

    /// Whether other nodes lead all of this node's VIPs that they can and no router sends packets here, or there was enough time
    /// for it.
    pub(super) fn may_exit(&mut self) -> bool {
        let Shutdown::WaitingForTakeover { since, from_routers } = &mut self.shutdown else { return false };
        let since = *since;
        let now = self.clock.now();
        let still_led = self.election.vips.values().filter(|decision| !decision.leader_links.is_empty());
        let waiting = still_led.filter(|decision| decision.reason != Reason::NoCandidate).count();
        if waiting > 0 && now.since(since) >= TAKEOVER_TIMEOUT {
            warn!(vips = waiting, "no other node took these VIPs over in time; the datapath goes on for the hold time");
            return true;
        }
        // What other nodes pass on to this one's pods is never forwarded again.
        let from_outside = self.datapath.packets(&[Outcome::Forwarded, Outcome::Tunnelled]).unwrap_or_default();
        let is_in_use = from_routers.as_mut().is_some_and(|packets| packets.read(from_outside, now) < QUIET);
        if self.speaker.has_routes() || is_in_use {
            return now.since(since) >= TAKEOVER_TIMEOUT;
        }
        // The reconcile that `begin_shutdown` asked for must have run.
        waiting == 0 && self.debounce.due().is_none_or(|due| due > now)
    }
}

#[cfg(test)]
mod tests {
    use announcer_core::state::Node;

    use super::*;

    #[test]
    fn a_restart_is_told_from_leaving() {
        let mut state = ClusterState::new("n1");
        assert_eq!(leave_reason(&state, false), None, "nothing is known yet");
        assert!(leave_reason(&state, true).is_some());
        let mut with = |node: Node| {
            state.nodes.insert("n1".to_owned(), node);
            leave_reason(&state, false)
        };
        assert_eq!(with(Node { ready: true, ..Node::default() }), None);
        assert_eq!(with(Node::default()), None, "not ready is no reason");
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
