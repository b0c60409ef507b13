//! Renews this node's heartbeat Lease.

use std::time::Duration;

use announcer_core::{
    names,
    state::{NodeReport, SessionStatistics, timers::HEARTBEAT_INTERVAL},
};
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use serde_json::{Value, json};
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep_until, timeout},
};

use tracing::debug;

use super::FIELD_MANAGER;

/// The content of this node's heartbeat Lease. A change is written immediately, without waiting for the next renewal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeartbeatStatus {
    pub report: NodeReport,
    /// UID of this node's Node object, used as the Lease's owner reference. If `None` (not yet known), the Lease is
    /// written without an owner.
    pub node_uid: Option<String>,
    /// Number of times that the agent has found its heartbeat Lease deleted. Incrementing this counter makes the
    /// heartbeat task re-create the Lease immediately.
    pub times_lost: u64,
}

/// Minimum interval between writes to the heartbeat Lease, regardless of how often the Lease's content changes.
const MIN_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Deletes a node's heartbeat Lease. Errors are only logged; the caller retries while the Lease exists.
pub async fn delete_heartbeat(client: Client, namespace: String, node: String) {
    let api: Api<Lease> = Api::namespaced(client, &namespace);
    if let Err(error) = api.delete(&names::node_lease(&node), &DeleteParams::default()).await {
        debug!(node, %error, "cannot delete heartbeat Lease");
    }
}

/// Tells the other agents that this node no longer runs announcer, if it has a heartbeat Lease. They forget a node at
/// once only if its last report says that it is leaving, because an operator may also delete a Lease.
pub async fn withdraw_heartbeat(client: Client, namespace: String, node: String) {
    let api: Api<Lease> = Api::namespaced(client.clone(), &namespace);
    // The agent's Role allows `list`, but not `get`.
    let own = ListParams::default().fields(&format!("metadata.name={}", names::node_lease(&node)));
    let Some(lease) = api.list(&own).await.ok().and_then(|list| list.items.into_iter().next()) else { return };
    let last = lease.annotations().get(names::NODE_ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
    // The sequence number ranks this report above those that the previous agent sent directly.
    let report = NodeReport { sequence: u64::MAX, ready: false, leaving: true, ..last.unwrap_or_default() };
    // After a failed write, the Lease stays, so that the agent's next start tries again.
    match write(&api, &node, &HeartbeatStatus { report, ..HeartbeatStatus::default() }).await {
        Ok(()) => delete_heartbeat(client, namespace, node).await,
        Err(error) => debug!(node, error, "cannot update heartbeat Lease"),
    }
}

/// Spawns a task that renews the heartbeat Lease every [`HEARTBEAT_INTERVAL`] and whenever `status` changes. The task
/// exits when the `status` sender is dropped. Each write includes the current `statistics` of the BGP sessions.
pub fn spawn_heartbeat(
    client: Client,
    namespace: &str,
    node: &str,
    mut status: watch::Receiver<HeartbeatStatus>,
    statistics: impl Fn(&str) -> Option<SessionStatistics> + Send + 'static,
) -> JoinHandle<()> {
    let api: Api<Lease> = Api::namespaced(client, namespace);
    let node = node.to_owned();
    tokio::spawn(async move {
        let mut timer = HeartbeatTimer::default();
        loop {
            let mut current = status.borrow_and_update().clone();
            let sessions = current.report.bgp_sessions.keys();
            current.report.bgp_statistics =
                sessions.filter_map(|name| Some((name.clone(), statistics(name)?))).collect();
            let started = Instant::now();
            let error = write(&api, &node, &current).await.err();
            timer.log(error.as_deref());
            let next = started + timer.next(error.is_some(), jitter());
            tokio::select! {
                () = sleep_until(next) => {}
                changed = status.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    // Changes must not make requests to a failing server more frequent.
                    sleep_until(if error.is_some() { next } else { started + MIN_INTERVAL }).await;
                }
            }
        }
    })
}

/// Schedules heartbeat writes, and logs each distinct error once.
#[derive(Debug, Default)]
struct HeartbeatTimer {
    failures: u32,
    logged_error: Option<String>,
}

impl HeartbeatTimer {
    /// Returns the delay until the next heartbeat write. `jitter` is a random value in 0..1000 that varies the delay,
    /// so that agents that started together do not write at the same time.
    fn next(&mut self, has_failed: bool, jitter: u32) -> Duration {
        if has_failed {
            let delay = FIRST_RETRY_DELAY.saturating_mul(1 << self.failures.min(8)).min(MAX_RETRY_DELAY);
            self.failures = self.failures.saturating_add(1);
            return delay + delay * jitter / 4000;
        }
        self.failures = 0;
        HEARTBEAT_INTERVAL - HEARTBEAT_INTERVAL * jitter / 20_000
    }

    fn log(&mut self, error: Option<&str>) {
        match error {
            Some(reason) if self.logged_error.as_deref() != Some(reason) => {
                tracing::warn!(
                    "cannot renew this node's heartbeat Lease: {reason}; this node's VIPs may fail over to other \
                     nodes after 25 s"
                );
            }
            None if self.logged_error.is_some() => {
                tracing::info!("renewed this node's heartbeat Lease after earlier failures")
            }
            _ => {}
        }
        self.logged_error = error.map(str::to_owned);
    }
}

/// Returns a pseudo-random value in 0..1000, derived from the clock, for adding jitter to the heartbeat interval.
fn jitter() -> u32 {
    Timestamp::now().subsec_nanosecond().unsigned_abs() / 1000 % 1000
}

async fn write(api: &Api<Lease>, node: &str, status: &HeartbeatStatus) -> Result<(), String> {
    let name = names::node_lease(node);
    let content = lease(node, status, Timestamp::now())?;
    let params = PatchParams::apply(FIELD_MANAGER).force();
    match timeout(REQUEST_TIMEOUT, api.patch(&name, &params, &Patch::Apply(content))).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(kube::Error::Api(error))) if error.code == 403 => {
            Err(format!("{}; apply the manifests in deploy/ to create or update the Role", error.message))
        }
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err("the request to the API server timed out".to_owned()),
    }
}

/// Builds the complete heartbeat Lease, so that one server-side apply request can create or update it.
fn lease(node: &str, status: &HeartbeatStatus, now: Timestamp) -> Result<Value, String> {
    let report = serde_json::to_string(&status.report).map_err(|error| error.to_string())?;
    let mut metadata = json!({
        "name": names::node_lease(node),
        "labels": {names::KIND_LABEL: names::KIND_NODE},
        "annotations": {names::NODE_ANNOTATION: report},
    });
    if let Some(uid) = &status.node_uid {
        // So that Kubernetes deletes the Lease with its Node.
        metadata["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Node", "name": node, "uid": uid}]);
    }
    Ok(json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": metadata,
        "spec": {"holderIdentity": node, "renewTime": format!("{now:.6}")},
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heartbeat_retries_back_off_to_five_seconds() {
        let mut timer = HeartbeatTimer::default();
        let delays: Vec<u128> = (0..6).map(|_| timer.next(true, 0).as_millis()).collect();
        assert_eq!(delays, [500, 1000, 2000, 4000, 5000, 5000]);
        assert_eq!(timer.next(false, 0), HEARTBEAT_INTERVAL);
        assert_eq!(timer.next(true, 0), FIRST_RETRY_DELAY);
    }

    #[test]
    fn jitter_never_lengthens_heartbeat_interval() {
        let mut timer = HeartbeatTimer::default();
        for jitter in [0, 500, 999] {
            let interval = timer.next(false, jitter);
            assert!(interval <= HEARTBEAT_INTERVAL && interval >= HEARTBEAT_INTERVAL * 19 / 20, "{interval:?}");
        }
    }

    #[test]
    fn heartbeat_lease_has_node_owner_and_report() {
        let status = HeartbeatStatus { node_uid: Some("u".to_owned()), ..HeartbeatStatus::default() };
        let value = lease("n1", &status, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(value["metadata"]["name"], "node-n1");
        assert_eq!(value["metadata"]["ownerReferences"][0]["uid"], "u");
        assert_eq!(value["spec"]["renewTime"], "1970-01-01T00:00:00.000000Z");
        let typed: Lease = serde_json::from_value(value).unwrap();
        let report = typed.metadata.annotations.unwrap().remove(names::NODE_ANNOTATION).unwrap();
        assert_eq!(serde_json::from_str::<NodeReport>(&report).unwrap(), NodeReport::default());
    }
}
