//! Starts and updates the task that renews this node's heartbeat Lease.

use announcer_core::state::{ClusterState, NodeReport};
use tokio::sync::watch;

use crate::{
    api_writers::{HeartbeatStatus, delete_heartbeat, spawn_heartbeat},
    bgp,
};

/// The writer of heartbeat Leases. Its task starts with the first report.
pub(super) struct HeartbeatTask {
    api: kube::Client,
    namespace: String,
    sessions: bgp::States,
    sender: Option<watch::Sender<HeartbeatStatus>>,
}

impl HeartbeatTask {
    pub(super) fn new(api: kube::Client, namespace: String, sessions: bgp::States) -> Self {
        Self { api, namespace, sessions, sender: None }
    }

    /// Sets the contents of this node's Lease. For `times_lost`, see [`HeartbeatStatus`].
    pub(super) fn set(&mut self, report: NodeReport, times_lost: u64, state: &ClusterState) {
        let node_uid = state.objects.nodes.get(&state.node_name).map(|node| node.uid.clone());
        let status = HeartbeatStatus { report, node_uid, times_lost };
        if let Some(sender) = &self.sender {
            sender.send_if_modified(|old| std::mem::replace(old, status) != *old);
        } else {
            let (sender, receiver) = watch::channel(status);
            let sessions = self.sessions.clone();
            let statistics = move |name: &str| sessions.statistics(name);
            spawn_heartbeat(self.api.clone(), &self.namespace, &state.node_name, receiver, statistics);
            self.sender = Some(sender);
        }
    }

    pub(super) fn delete(&self, node: String) {
        tokio::spawn(delete_heartbeat(self.api.clone(), self.namespace.clone(), node));
    }
}
