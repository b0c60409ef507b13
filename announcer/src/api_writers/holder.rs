//! Writes Lease holders (VIP leaders and the allocator) with compare-and-swap on `resourceVersion`.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    sync::Arc,
    time::{Duration, Instant},
};

use announcer_core::names;
use announcer_kube::failover::Failover;
use announcer_node::driver::HolderWrite;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use kube::{
    Api, Client,
    api::{Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};
use tokio::{
    sync::Semaphore,
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::FIELD_MANAGER;

/// Updates the `holderIdentity` of Leases in background tasks, with at most one write in flight per Lease.
#[derive(Debug)]
pub struct HolderWriter {
    api: Api<Lease>,
    permits: Arc<Semaphore>,
    /// The current or most recent write and its task, keyed by Lease name.
    writes: BTreeMap<String, (HolderWrite, JoinHandle<()>)>,
    /// The failovers that the Leases do not record yet, keyed by Lease name.
    failovers: BTreeMap<String, Arc<Failover>>,
}

/// Maximum number of urgent Lease holder updates that run concurrently. An update is urgent if another node relies on
/// the Lease to learn the new holder.
///
/// Non-urgent updates are sent one at a time, so that they do not overload the API server when thousands of VIPs are
/// allocated or fail over at once.
const MAX_CONCURRENT: u32 = 16;
/// How long to pause after each non-urgent Lease holder update, as a multiple of that request's latency.
const PAUSE_FACTOR: u32 = 3;
const MAX_PAUSE: Duration = Duration::from_secs(1);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

impl HolderWriter {
    #[must_use]
    pub fn new(client: Client, namespace: &str) -> Self {
        let permits = Arc::new(Semaphore::new(MAX_CONCURRENT as usize));
        Self { api: Api::namespaced(client, namespace), permits, writes: BTreeMap::new(), failovers: BTreeMap::new() }
    }

    /// Adds `failover` to the update of its VIP's Lease that the next [`Self::set_desired`] starts, and to the retries
    /// of that update. The record therefore needs no request of its own.
    pub fn attach(&mut self, failover: Failover) {
        self.failovers.insert(names::vip_lease(failover.vip), Arc::new(failover));
    }

    /// Makes the next [`Self::set_desired`] repeat the updates that have completed.
    pub fn forget_completed(&mut self) {
        self.writes.retain(|_, (_, task)| !task.is_finished());
    }

    /// Sets the Lease holder updates to perform, without blocking.
    ///
    /// An update from an earlier call is cancelled if `writes` no longer contains it. An update that is already in
    /// flight or completed is not repeated. A conflict with another node's update is ignored, because the watch reports
    /// the new holder.
    ///
    /// Must be called within a tokio runtime.
    pub fn set_desired(&mut self, writes: Vec<HolderWrite>) {
        let desired: BTreeMap<String, HolderWrite> =
            writes.into_iter().map(|write| (write.lease.clone(), write)).collect();
        self.writes.retain(|lease, (write, task)| {
            let is_desired = desired.get(lease) == Some(write);
            if !is_desired {
                // Its response no longer matters: the decision is outdated.
                task.abort();
            }
            is_desired
        });
        self.failovers.retain(|lease, _| desired.contains_key(lease));
        for (lease, write) in desired {
            if let Entry::Vacant(entry) = self.writes.entry(lease) {
                // The allocator's Lease does not queue: until it has a holder, no Service gets an address.
                let permits = (write.lease != names::ALLOCATOR_LEASE).then(|| Arc::clone(&self.permits));
                let failover = self.failovers.get(&write.lease).cloned();
                let task = tokio::spawn(persist(self.api.clone(), permits, write.clone(), failover));
                entry.insert((write, task));
            }
        }
    }
}

impl Drop for HolderWriter {
    fn drop(&mut self) {
        for (_, task) in self.writes.values() {
            task.abort();
        }
    }
}

/// The result of one attempt to update a Lease's holder.
#[derive(Debug, PartialEq, Eq)]
enum HolderOutcome {
    Written,
    /// Another node updated the Lease first, or the Lease was deleted. The watch will report the change.
    Lost,
    Failed(String),
}

async fn persist(
    api: Api<Lease>,
    permits: Option<Arc<Semaphore>>,
    write: HolderWrite,
    failover: Option<Arc<Failover>>,
) {
    let mut delay = FIRST_RETRY_DELAY;
    let mut logged_error = None;
    loop {
        let permit = match &permits {
            // It fails only if the semaphore is closed, which never happens.
            Some(permits) => {
                let count = if write.is_urgent { 1 } else { MAX_CONCURRENT };
                Arc::clone(permits).acquire_many_owned(count).await.ok()
            }
            None => None,
        };
        let started = Instant::now();
        // The request needs several kilobytes, which thousands of waiting tasks must not reserve.
        let outcome = Box::pin(attempt(&api, &write, failover.as_deref())).await;
        if let Some(permit) = permit.filter(|_| !write.is_urgent) {
            // This task ends as soon as the watch shows the write.
            let pause = (started.elapsed() * PAUSE_FACTOR).min(MAX_PAUSE);
            tokio::spawn(async move {
                sleep(pause).await;
                drop(permit);
            });
        }
        match outcome {
            HolderOutcome::Written => {
                tracing::info!(lease = write.lease, holder = write.holder, term = write.term, "updated Lease holder");
                return;
            }
            HolderOutcome::Lost => {
                tracing::debug!(
                    lease = write.lease,
                    term = write.term,
                    "did not acquire the Lease because another node updated it first"
                );
                return;
            }
            HolderOutcome::Failed(reason) => {
                if logged_error.as_ref() != Some(&reason) {
                    tracing::warn!(lease = write.lease, "cannot update Lease holder: {reason}; retrying");
                    logged_error = Some(reason);
                }
            }
        }
        sleep(delay).await;
        delay = (delay * 2).min(MAX_RETRY_DELAY);
    }
}

async fn attempt(api: &Api<Lease>, write: &HolderWrite, failover: Option<&Failover>) -> HolderOutcome {
    let response = match &write.resource_version {
        Some(version) => {
            let params = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
            let patch = Patch::Merge(patch(write, failover, version, Timestamp::now()));
            timeout(REQUEST_TIMEOUT, api.patch(&write.lease, &params, &patch)).await
        }
        None => {
            let Ok(lease) = serde_json::from_value::<Lease>(creation(write, Timestamp::now())) else {
                return HolderOutcome::Failed("cannot build a valid Lease object".to_owned());
            };
            let params = PostParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PostParams::default() };
            timeout(REQUEST_TIMEOUT, api.create(&params, &lease)).await
        }
    };
    match response {
        Ok(Ok(_)) => HolderOutcome::Written,
        // 409: the Lease has a newer version, or exists already. 404: it is gone.
        Ok(Err(kube::Error::Api(status))) if matches!(status.code, 404 | 409) => HolderOutcome::Lost,
        Ok(Err(kube::Error::Api(status))) if status.code == 403 => HolderOutcome::Failed(format!(
            "{}; apply the manifests in deploy/ to create or update the Role",
            status.message
        )),
        Ok(Err(error)) => HolderOutcome::Failed(error.to_string()),
        Err(_) => HolderOutcome::Failed("the request to the API server timed out".to_owned()),
    }
}

/// Builds a merge patch that sets the holder, conditional on the resource version `version`. Without `failover`, the
/// Lease keeps its record of an earlier one.
fn patch(write: &HolderWrite, failover: Option<&Failover>, version: &str, now: Timestamp) -> Value {
    let mut metadata = json!({"resourceVersion": version});
    if let Some(failover) = failover {
        metadata["annotations"] = json!({names::FAILOVER_ANNOTATION: json!(failover).to_string()});
    }
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": metadata,
        "spec": spec(write, now),
    })
}

fn spec(write: &HolderWrite, now: Timestamp) -> Value {
    let acquired = write.holder.as_ref().map(|_| format!("{now:.6}"));
    json!({
        "holderIdentity": write.holder,
        // The API's field has 32 bits, a term has 64.
        "leaseTransitions": i32::try_from(write.term).unwrap_or(i32::MAX),
        "acquireTime": acquired,
        "renewTime": acquired,
    })
}

fn creation(write: &HolderWrite, now: Timestamp) -> Value {
    json!({
        "metadata": {"name": write.lease, "labels": {names::KIND_LABEL: names::KIND_ALLOCATOR}},
        "spec": spec(write, now),
    })
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering},
        task::{Context, Poll},
    };

    use axum::http::{Request, Response};
    use futures::future::BoxFuture;
    use kube::client::Body;

    use super::*;

    fn write(holder: Option<&str>, term: u64) -> HolderWrite {
        let holder = holder.map(str::to_owned);
        let resource_version = Some("7".to_owned());
        HolderWrite { lease: "vip-192-0-2-1".to_owned(), holder, term, resource_version, is_urgent: false }
    }

    #[test]
    fn lease_holder_patch_is_conditional_on_resource_version() {
        let patch = patch(&write(Some("n1"), 3), None, "7", Timestamp::UNIX_EPOCH);
        assert_eq!(patch["metadata"], json!({"resourceVersion": "7"}));
        assert_eq!(patch["spec"]["holderIdentity"], "n1");
        assert_eq!(patch["spec"]["leaseTransitions"], 3);
    }

    #[test]
    fn releasing_lease_clears_holder_and_keeps_lease_transitions() {
        let patch = patch(&write(None, u64::MAX), None, "7", Timestamp::UNIX_EPOCH);
        assert!(patch["spec"]["holderIdentity"].is_null() && patch["spec"]["acquireTime"].is_null());
        assert_eq!(patch["spec"]["leaseTransitions"], i32::MAX);
    }

    #[test]
    fn allocator_lease_is_created_with_kind_label() {
        let lease: Lease = serde_json::from_value(creation(&write(Some("n1"), 1), Timestamp::UNIX_EPOCH)).unwrap();
        assert_eq!(lease.metadata.labels.unwrap()[names::KIND_LABEL], names::KIND_ALLOCATOR);
        assert_eq!(lease.spec.unwrap().lease_duration_seconds, None);
    }

    /// Writes 40 Leases to a fake API server with 10 ms latency. Returns the peak concurrency and the total number of
    /// requests.
    async fn concurrent_requests(is_urgent: bool) -> (usize, usize) {
        let server = Server::default();
        let mut writer = HolderWriter::new(Client::new(server.clone(), "default"), "announcer");
        let lease = |number| format!("vip-192-0-2-{number}");
        writer.set_desired(
            (0..40).map(|number| HolderWrite { lease: lease(number), is_urgent, ..write(Some("n1"), 1) }).collect(),
        );
        while server.seen.load(Ordering::Relaxed) < 40 || server.busy.load(Ordering::Relaxed) > 0 {
            sleep(Duration::from_millis(1)).await;
        }
        (server.most.load(Ordering::Relaxed), server.seen.load(Ordering::Relaxed))
    }

    #[tokio::test]
    async fn only_urgent_lease_updates_are_sent_concurrently() {
        assert_eq!(concurrent_requests(false).await, (1, 40));
        let (most, seen) = concurrent_requests(true).await;
        assert!((2..=MAX_CONCURRENT as usize).contains(&most) && seen == 40, "{most} at once, {seen} in all");
    }

    /// A fake API server with a latency of 10 ms.
    #[derive(Clone, Default)]
    struct Server {
        seen: Arc<AtomicUsize>,
        busy: Arc<AtomicUsize>,
        most: Arc<AtomicUsize>,
    }

    impl tower::Service<Request<Body>> for Server {
        type Response = Response<Body>;
        type Error = std::convert::Infallible;
        type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: Request<Body>) -> Self::Future {
            let server = self.clone();
            Box::pin(async move {
                server.seen.fetch_add(1, Ordering::Relaxed);
                let busy = server.busy.fetch_add(1, Ordering::Relaxed) + 1;
                server.most.fetch_max(busy, Ordering::Relaxed);
                sleep(Duration::from_millis(10)).await;
                server.busy.fetch_sub(1, Ordering::Relaxed);
                Ok(Response::new(Body::from(b"{}".to_vec())))
            })
        }
    }
}
