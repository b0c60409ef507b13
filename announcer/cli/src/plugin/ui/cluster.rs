//! Reads the cluster's state and recent failovers for the page, and shares each result among browser tabs.

use std::time::{Duration, Instant};

use announcer_cli::cluster::ClusterAccess;
use announcer_kube::{client::ApiServer, failover, view, watch::errors::with_causes};
use serde_json::{Value, json};
use tokio::{sync::Mutex, time::timeout};

/// Minimum time between the end of one read and the start of the next.
const MIN_READ_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for listing Events. It is short, because the timeline must not delay the health status.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads the cluster on demand.
#[derive(Debug)]
pub(super) struct ClusterReader {
    api: ApiServer,
    access: ClusterAccess,
    /// The latest result, and when it arrived.
    latest: Mutex<Option<(Instant, Value)>>,
}

impl ClusterReader {
    pub(super) fn new(api: ApiServer, access: ClusterAccess) -> Self {
        Self { api, access, latest: Mutex::default() }
    }

    /// Returns the body of `/api/cluster`. It has either `view` or `error`: a failed read never returns older data.
    pub(super) async fn get(&self) -> Value {
        let mut latest = self.latest.lock().await;
        match &*latest {
            Some((at, body)) if at.elapsed() < MIN_READ_INTERVAL => body.clone(),
            _ => {
                let body = self.read().await;
                *latest = Some((Instant::now(), body.clone()));
                body
            }
        }
    }

    async fn read(&self) -> Value {
        let failovers = timeout(EVENTS_TIMEOUT, failover::list(&self.api.client));
        let (view, failovers) = tokio::join!(view::read(&self.api, self.access.announcer_namespace()), failovers);
        let mut body = match view {
            Ok(mut view) => {
                for finding in &mut view.findings {
                    finding.problem.message = finding.problem.to_string();
                }
                json!({"view": view})
            }
            Err(error) => json!({"error": error.to_string()}),
        };
        body["server"] = json!(self.api.url);
        body["flags"] = json!(self.access.selection_flags());
        match failovers {
            Ok(Ok(failovers)) => body["failovers"] = json!(failovers),
            Ok(Err(kube::Error::Api(status))) if status.code == 403 => {
                body["failoversError"] = json!("your role needs `list` on events.events.k8s.io in all namespaces");
            }
            Ok(Err(error)) => body["failoversError"] = json!(with_causes(&error)),
            Err(_) => body["failoversError"] = json!("listing Events timed out"),
        }
        body
    }
}
