//! Watches Cilium's pools and L2 announcement policies, for `--cilium-objects read`.

use std::time::Duration;

use announcer_core::{
    names::CILIUM_PREFIX,
    state::{
        Policy, Pool,
        event::{Kind, StateEvent, WatchUpdate},
    },
};
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject},
};
use tokio::{sync::mpsc, time::sleep};

use super::watcher::{Restarts, WatchSpec, run};
use crate::crd::cilium::{self, GROUP, POLICY, POOL};

/// Interval between checks for a missing CRD.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);
/// Interval between discovery attempts while the API server is unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const INSTALL: &str = "install Cilium's CRDs, or run without --cilium-objects";

/// Reports an empty list for each Cilium resource kind. Used when Cilium's resources are not watched, so that the
/// agent's initial sync does not wait for them.
pub(super) async fn report_none(sender: mpsc::Sender<StateEvent>) {
    for event in empty_lists() {
        // Sending fails only when the agent is shutting down.
        let _closed = sender.send(event).await;
    }
}

/// Returns an empty list for each Cilium resource kind.
pub(super) fn empty_lists() -> [StateEvent; 5] {
    [
        StateEvent::CiliumPools(WatchUpdate::Replace(vec![])),
        StateEvent::CiliumPolicies(WatchUpdate::Replace(vec![])),
        StateEvent::CiliumBgpClusterConfigs(WatchUpdate::Replace(vec![])),
        StateEvent::CiliumBgpPeerConfigs(WatchUpdate::Replace(vec![])),
        StateEvent::CiliumBgpAdvertisements(WatchUpdate::Replace(vec![])),
    ]
}

/// Watch parameters for a resource kind whose CRD may not be installed.
pub(super) struct OptionalKind<V> {
    pub(super) kind: Kind,
    pub(super) group: &'static str,
    pub(super) name: &'static str,
    pub(super) id: fn(&DynamicObject) -> String,
    pub(super) read: fn(&DynamicObject) -> Option<V>,
    pub(super) event: fn(WatchUpdate<String, V>) -> StateEvent,
    /// The fix to suggest in a warning if the CRD is missing, or `None` if a missing CRD is not a problem.
    pub(super) remedy: Option<&'static str>,
}

impl<V: Send> OptionalKind<V> {
    /// Watches the objects until `sender` is closed.
    pub(super) async fn watch(self, client: Client, restarts: Restarts, sender: mpsc::Sender<StateEvent>) {
        let Some(resource) = self.wait(&client, &sender).await else { return };
        let api = Api::all_with(client, &resource);
        let Self { kind, id, read, event, .. } = self;
        run(WatchSpec { kind, api, id, read, event, max_silence: None }, restarts, sender).await;
    }

    /// Waits until the CRD is installed, reporting an empty list in the meantime. Returns `None` if `sender` is closed.
    async fn wait(&self, client: &Client, sender: &mpsc::Sender<StateEvent>) -> Option<ApiResource> {
        let kind = self.kind;
        let mut is_reported = false;
        // Check twice, because a starting API server may not serve the CRD yet.
        let mut is_sure = self.remedy.is_some();
        loop {
            let delay = match cilium::discover_kind(client, self.group, self.name).await {
                Ok(Some(resource)) => {
                    if is_reported && self.remedy.is_some() {
                        sender.send(StateEvent::WatchError(kind, None)).await.ok()?;
                    }
                    return Some(resource);
                }
                Ok(None) if is_reported => DISCOVERY_INTERVAL,
                Ok(None) if !is_sure => {
                    is_sure = true;
                    RETRY_DELAY
                }
                Ok(None) => {
                    sender.send((self.event)(WatchUpdate::Replace(vec![]))).await.ok()?;
                    if let Some(remedy) = self.remedy {
                        let error = format!("the CRD for {kind} is not installed; {remedy}");
                        tracing::warn!(%kind, "{error}");
                        sender.send(StateEvent::WatchError(kind, Some(error))).await.ok()?;
                    }
                    is_reported = true;
                    DISCOVERY_INTERVAL
                }
                // The other watches report connection errors.
                Err(error) => {
                    tracing::debug!(%kind, "{error}");
                    RETRY_DELAY
                }
            };
            tokio::select! {
                () = sleep(delay) => {}
                () = sender.closed() => return None,
            }
        }
    }
}

pub(super) const POOLS: OptionalKind<Pool> = OptionalKind {
    kind: Kind::CiliumPools,
    group: GROUP,
    name: POOL,
    id,
    read: |pool| Some(cilium::pool(pool)),
    event: StateEvent::CiliumPools,
    remedy: Some(INSTALL),
};

pub(super) const POLICIES: OptionalKind<Policy> = OptionalKind {
    kind: Kind::CiliumPolicies,
    group: GROUP,
    name: POLICY,
    id,
    read: |policy| Some(cilium::policy(policy)),
    event: StateEvent::CiliumPolicies,
    remedy: Some(INSTALL),
};

pub(super) fn id(object: &DynamicObject) -> String {
    format!("{CILIUM_PREFIX}{}", super::convert::name(object))
}
