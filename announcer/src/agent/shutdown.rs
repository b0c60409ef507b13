//! Fetches the objects that distinguish a restart of the agent from the removal of its node.

use std::time::Duration;

use announcer_core::state::Node;
use announcer_kube::watch::nodes;
use k8s_openapi::api::apps::v1::DaemonSet;
use kube::{Api, Client, core::PartialObjectMeta};
use tokio::time::timeout;

/// Timeout for API requests during shutdown.
const API_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of this node and of the agent's DaemonSet, fetched directly from the API server at shutdown.
///
/// The watches may be out of date at that point. When a node shuts down, it stops its pods before the watches report
/// the shutdown.
#[derive(Debug, Default)]
pub(super) struct ShutdownContext {
    /// Whether the agent's DaemonSet was deleted, in which case the agent will not be restarted on this node.
    pub(super) is_uninstalled: bool,
    /// This node's Node object, or `None` if it could not be fetched.
    pub(super) node: Option<Node>,
}

impl ShutdownContext {
    pub(super) async fn fetch(client: Client, namespace: &str, daemonset: Option<&str>, node: &str) -> Self {
        let node = timeout(API_TIMEOUT, nodes::latest(client.clone(), node));
        let (is_uninstalled, node) = tokio::join!(is_uninstalled(client, namespace, daemonset), node);
        Self { is_uninstalled, node: node.ok().and_then(Result::ok).flatten() }
    }
}

/// Returns whether the DaemonSet has been deleted or is being deleted. Returns false if the API server is unreachable.
async fn is_uninstalled(client: Client, namespace: &str, daemonset: Option<&str>) -> bool {
    let Some(name) = daemonset else { return false };
    let daemonsets: Api<PartialObjectMeta<DaemonSet>> = Api::namespaced(client, namespace);
    match timeout(API_TIMEOUT, daemonsets.get_opt(name)).await {
        Ok(Ok(found)) => found.is_none_or(|daemonset| daemonset.metadata.deletion_timestamp.is_some()),
        Ok(Err(_)) | Err(_) => false,
    }
}
