//! Reads the cluster's state once, for commands that need no agent.

use std::time::Duration;

use announcer_core::state::{
    ClusterState, Moment,
    event::{Kind, LinkTable, StateEvent, WatchUpdate},
};
use k8s_openapi::{
    api::core::v1::{Node, Service},
    jiff::Timestamp,
};
use kube::Resource;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::{sync::mpsc, time::timeout};

use super::{cilium, convert, nodes, services, watch};
use crate::{client::ApiServer, watch::CiliumObjects};

/// Timeout for listing all resources, which can take several seconds in a large cluster.
const LIST_TIMEOUT: Duration = Duration::from_secs(60);

/// Why the cluster's state could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("{0}")]
    Failed(String),
    #[error("timed out listing {missing} after {} s; try again", LIST_TIMEOUT.as_secs())]
    TimedOut { missing: String },
}

/// Reads the cluster state as an agent sees it, but without local interfaces and routes.
///
/// `namespace` is the namespace of announcer's Leases. If a kind in `optional` cannot be listed, it is treated as
/// having no objects.
///
/// # Errors
/// Fails if a required kind cannot be listed, or if listing times out.
pub async fn read(api: &ApiServer, namespace: &str, optional: &[Kind]) -> Result<ClusterState, ReadError> {
    let (sender, mut events) = mpsc::channel(64);
    let _watches = watch(api, namespace, CiliumObjects::Ignore, sender);
    let mut state = ClusterState::default();
    let now = Moment::default();
    state.apply(StateEvent::Links(LinkTable::default()), now);
    let listing = async {
        while !(state.is_complete() && state.knows_bgp()) {
            match events.recv().await {
                Some(StateEvent::WatchError(kind, Some(error))) => match kind {
                    Kind::Pools if optional.contains(&kind) => {
                        state.apply(StateEvent::Pools(WatchUpdate::Replace(vec![])), now)
                    }
                    Kind::Policies if optional.contains(&kind) => {
                        state.apply(StateEvent::Policies(WatchUpdate::Replace(vec![])), now)
                    }
                    _ => return Err(ReadError::Failed(error)),
                },
                Some(event) => state.apply(event, now),
                None => break,
            };
        }
        if state.allocator_report().is_some_and(|report| report.cilium_objects) {
            for event in cilium::read(&api.client).await? {
                state.apply(event, now);
            }
        }
        Ok(())
    };
    match timeout(LIST_TIMEOUT, listing).await {
        Ok(outcome) => outcome.map(|()| state),
        Err(_) => {
            let kinds = Kind::ALL.iter().chain(&Kind::BGP);
            let missing = kinds.filter(|kind| !state.inputs.listed_kinds.contains(kind));
            Err(ReadError::TimedOut { missing: missing.map(|kind| kind.name()).collect::<Vec<_>>().join(", ") })
        }
    }
}

/// Dates the node reports in a state from [`read`], and returns the `now` for [`announcer_core::health::assess`].
///
/// `server_time` is the API server's current time, from the `Date` header of a response. A renewal that lies in the
/// future counts as equally far in the past, so that a fast clock cannot keep the report of a dead node fresh.
pub fn set_lease_ages(state: &mut ClusterState, server_time: Timestamp) -> Moment {
    announcer_core::health::set_lease_ages(state, |renew_time| {
        Some(server_time.duration_since(renew_time.parse().ok()?).unsigned_abs())
    })
}

/// Builds a cluster state from the Services and Nodes in `objects`, such as manifests read from files. Other kinds are
/// ignored.
#[must_use]
pub fn from_objects(objects: &[Value]) -> ClusterState {
    let mut state = ClusterState::default();
    for service in objects.iter().filter_map(typed::<Service>) {
        state.services.extend(services::read(&service).map(|converted| (convert::object_name(&service), converted)));
    }
    for node in objects.iter().filter_map(typed::<Node>) {
        state.nodes.extend(nodes::read(&node).map(|converted| (convert::name(&node), converted)));
    }
    state
}

/// Parses `object` as a `K`. Returns `None` if it has another kind or is malformed.
fn typed<K: Resource<DynamicType = ()> + DeserializeOwned>(object: &Value) -> Option<K> {
    (object["apiVersion"] == K::api_version(&()).as_ref() && object["kind"] == K::kind(&()).as_ref())
        .then(|| K::deserialize(object).ok())
        .flatten()
}
