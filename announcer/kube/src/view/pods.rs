//! The agents' pods. An agent that cannot start writes no report, so only its pod shows the fault.

use announcer_core::{health::local::agent_pod_not_ready, problem::Problem, state::ObjectName};
use k8s_openapi::api::core::v1::Pod;
use kube::{Api, ResourceExt, api::ListParams};
use serde::{Deserialize, Serialize};

use crate::{
    client::ApiServer,
    watch::{list::ReadError, request},
};

const SELECTOR: &str = "app.kubernetes.io/name=announcer";

/// An agent's pod.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PodView {
    pub namespace: String,
    pub name: String,
    /// The node on which the pod runs, or is meant to run.
    pub node: String,
    pub ready: bool,
    /// The status as `kubectl get pods` shows it, such as `CrashLoopBackOff`.
    pub status: String,
    pub restarts: i32,
}

pub(super) async fn read(api: &ApiServer, namespace: &str) -> Result<Vec<PodView>, ReadError> {
    let pods = Api::<Pod>::namespaced(api.client.clone(), namespace);
    let pods = request::list(&pods, &format!("pods in {namespace}"), ListParams::default().labels(SELECTOR)).await?;
    Ok(pods.iter().filter_map(PodView::of).collect())
}

impl PodView {
    /// Returns `None` for a pod that belongs to no node.
    pub(super) fn of(pod: &Pod) -> Option<Self> {
        let (spec, status) = (pod.spec.as_ref()?, pod.status.clone().unwrap_or_default());
        // Until a DaemonSet's pod is scheduled, only its node affinity names the node.
        let intended = || {
            let affinity = spec.affinity.as_ref()?.node_affinity.as_ref()?;
            let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
            terms.first()?.match_fields.as_ref()?.first()?.values.as_ref()?.first().cloned()
        };
        let containers = || status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
        let waiting = containers().find_map(|container| container.state.as_ref()?.waiting.as_ref()?.reason.clone());
        let terminating = pod.metadata.deletion_timestamp.as_ref().map(|_| "Terminating".to_owned());
        let summary = terminating.or(waiting).or(status.reason.clone()).or(status.phase.clone());
        Some(Self {
            namespace: pod.namespace().unwrap_or_default(),
            name: pod.name_any(),
            node: spec.node_name.clone().or_else(intended)?,
            ready: status.conditions.iter().flatten().any(|one| one.type_ == "Ready" && one.status == "True"),
            status: summary.unwrap_or_else(|| "Pending".to_owned()),
            restarts: containers().map(|container| container.restart_count).sum(),
        })
    }

    /// Describes the fault of a pod that is not ready.
    pub(super) fn problem(&self) -> Problem {
        let pod = ObjectName { namespace: self.namespace.clone(), name: self.name.clone() };
        agent_pod_not_ready(&self.node, &pod, &self.status, self.restarts)
    }
}
