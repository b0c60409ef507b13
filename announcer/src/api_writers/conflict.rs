//! Records address conflicts in VIP Leases, where all nodes can read them and they survive an agent restart.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use announcer_core::{address_conflict::ConflictRecord, names};
use k8s_openapi::api::coordination::v1::Lease;
use kube::{
    Api, Client,
    api::{Patch, PatchParams},
};
use serde_json::{Value, json};
use tokio::{sync::watch, task::JoinHandle};
use tracing::{debug, warn};

use super::FIELD_MANAGER;
use crate::api_writers::error::{WriteError, send};

/// How long to wait for the watch to report that an address conflict was written to its VIP Lease. After this delay,
/// the write is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(5);

type Records = BTreeMap<IpAddr, ConflictRecord>;

/// Handle for the task that writes conflict records to VIP Leases, one at a time. Dropping the handle stops the task.
#[derive(Debug)]
pub struct ConflictWriter {
    desired: watch::Sender<Records>,
    task: JoinHandle<()>,
}

impl ConflictWriter {
    /// Starts the writer task. Must be called within a tokio runtime.
    #[must_use]
    pub fn start(client: Client, namespace: &str) -> Self {
        let (desired, receiver) = watch::channel(Records::new());
        let task = tokio::spawn(run(Api::namespaced(client, namespace), receiver));
        Self { desired, task }
    }

    /// Sets the address conflict records to write to the VIP Leases, replacing any pending ones. Pass only records that
    /// differ from the Leases' current content.
    pub fn set_desired(&self, records: Records) {
        self.desired.send_if_modified(|old| {
            let changed = *old != records;
            *old = records;
            changed
        });
    }
}

impl Drop for ConflictWriter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(api: Api<Lease>, mut desired: watch::Receiver<Records>) {
    loop {
        let records = desired.borrow_and_update().clone();
        for (vip, record) in &records {
            if desired.has_changed().unwrap_or(true) {
                break;
            }
            match write(&api, *vip, record).await {
                Ok(()) => {}
                Err(error) if error.is_stale() => debug!("{error}"),
                Err(error) => warn!("{error}"),
            }
        }
        // The agent removes a written record from the set as soon as its watch shows it.
        tokio::select! {
            changed = desired.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY_DELAY), if !records.is_empty() => {}
        }
    }
}

async fn write(api: &Api<Lease>, vip: IpAddr, record: &ConflictRecord) -> Result<(), WriteError> {
    let params = PatchParams { field_manager: Some(FIELD_MANAGER.to_owned()), ..PatchParams::default() };
    let patch = Patch::Merge(patch(record));
    let lease = names::vip_lease(vip);
    send(|| format!("record the address conflict for {vip}"), api.patch(&lease, &params, &patch)).await.map(drop)
}

fn patch(record: &ConflictRecord) -> Value {
    let text = match record {
        ConflictRecord::Set(conflicting_host) => json!(json!(conflicting_host).to_string()),
        ConflictRecord::Clear => Value::Null,
    };
    json!({"metadata": {"annotations": {names::CONFLICT_ANNOTATION: text}}})
}

#[cfg(test)]
mod tests {
    use announcer_core::state::ConflictingHost;

    use super::*;

    #[test]
    fn address_conflict_patch_changes_only_conflict_annotation_of_lease() {
        let conflicting_host =
            ConflictingHost { mac: "02:00:00:00:00:09".parse().unwrap(), node: "n1".into(), link: "eth0".into() };
        let names = patch(&ConflictRecord::Set(conflicting_host.clone()));
        let text = names["metadata"]["annotations"]["announcer.dev/conflict"].as_str().unwrap();
        assert_eq!(serde_json::from_str::<ConflictingHost>(text).unwrap(), conflicting_host);
        assert_eq!(
            patch(&ConflictRecord::Clear),
            json!({"metadata": {"annotations": {"announcer.dev/conflict": null}}})
        );
    }
}
