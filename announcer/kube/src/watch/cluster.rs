//! The cluster's identity: the UID of namespace kube-system. It never changes, so it is read once and not watched.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use announcer_core::state::event::{Kind, StateEvent};
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, Client};
use tokio::{sync::mpsc, time::timeout};

use super::{
    errors,
    request::{self, ReadError},
};

const NAMESPACE: &str = "kube-system";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reads the cluster's identity without retrying.
pub(super) async fn read(client: &Client) -> Result<StateEvent, ReadError> {
    let namespace =
        request::send("namespace kube-system", Api::<Namespace>::all(client.clone()).get(NAMESPACE)).await?;
    Ok(StateEvent::Cluster(namespace.metadata.uid.unwrap_or_default()))
}

pub(super) async fn run(client: Client, addresses: BTreeSet<IpAddr>, sender: mpsc::Sender<StateEvent>) {
    if sender.send(StateEvent::ApiServer(addresses)).await.is_err() {
        return;
    }
    let api: Api<Namespace> = Api::all(client);
    let mut reported = None;
    loop {
        let error = match timeout(REQUEST_TIMEOUT, api.get(NAMESPACE)).await {
            Ok(Ok(Namespace { metadata, .. })) => match metadata.uid.filter(|uid| !uid.is_empty()) {
                Some(uid) => {
                    let _ = sender.send(StateEvent::WatchError(Kind::Cluster, None)).await;
                    let _ = sender.send(StateEvent::Cluster(uid)).await;
                    return;
                }
                None => Some(format!(
                    "namespace {NAMESPACE} has no UID; check that the configured URL points to a Kubernetes API \
                     server"
                )),
            },
            Ok(Err(error)) => errors::describe_request_error(Kind::Cluster, &error),
            Err(_) => Some("cannot reach the API server: the request timed out".to_owned()),
        };
        if error != reported {
            if let Some(error) = &error {
                tracing::warn!(kind = %Kind::Cluster, "{error}");
            }
            if sender.send(StateEvent::WatchError(Kind::Cluster, error.clone())).await.is_err() {
                return;
            }
            reported = error;
        }
        tokio::select! {
            () = tokio::time::sleep(RETRY_DELAY) => {}
            () = sender.closed() => return,
        }
    }
}
