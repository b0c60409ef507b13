//! Finds the agent pods and runs `announcer` commands in them, as `kubectl exec` does.
//!
//! The pod of a dead node stays `Running` for minutes, and a connection to it hangs instead of failing. Every wait here
//! therefore has a timeout.

mod running;

use std::{fmt::Write, time::Duration};

use announcer_cli::cluster::ClusterAccess;
use announcer_kube::{
    client::ApiServer,
    view::{List, VipView, local::LocalNode},
    watch::errors::with_causes,
};
use anyhow::Context;
use futures::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::api::core::v1::Pod;
use kube::{
    Api,
    api::{AttachParams, AttachedProcess, ListParams, LogParams},
    client::UpgradeConnectionError,
};
use tokio::time::{sleep, timeout};

pub(crate) use self::running::Running;

/// Label selector of the agents' DaemonSet and pods.
pub(crate) const SELECTOR: &str = "app.kubernetes.io/name=announcer";
const CONTAINER: &str = "announcer";
/// Timeout for an API request, for starting a command, and for a health check.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for a command that is expected to exit on its own.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between health checks of a pod while a command runs in it.
const HEALTH_INTERVAL: Duration = Duration::from_secs(15);
/// Delay before [`Agents::any`] also tries the next pod.
const NEXT_POD_DELAY: Duration = Duration::from_millis(500);
const CHUNK_BYTES: usize = 64 * 1024;

/// An error in finding an agent pod or running a command in it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AgentError {
    #[error(
        "cannot list the pods in namespace {namespace}: {reason}. If the API server is down, see 'The API server is \
         down' in docs/troubleshooting.md"
    )]
    List { namespace: String, reason: String },
    #[error(
        "permission denied: this command needs {permission} in namespace {namespace}; ask an administrator to bind \
         the role announcer-operator (deploy/operators)"
    )]
    Forbidden { namespace: String, permission: &'static str },
    #[error(
        "there is no announcer pod in namespace {namespace}; if it is installed elsewhere, pass --announcer-namespace"
    )]
    NoPods { namespace: String },
    #[error("there is no announcer pod on node {node}; nodes with a pod: {}", nodes.join(", "))]
    NoPodOnNode { node: String, nodes: Vec<String> },
    #[error("pod {} on node {} is not responding: {reason}", pod.name, pod.node)]
    Unresponsive { pod: AgentPod, reason: String },
    #[error("the command failed on node {node} with exit code {code}: {stderr}")]
    Failed { node: String, code: u8, stderr: String },
    #[error("no agent is responding; check the pods with `kubectl -n {namespace} get pods -o wide`{details}")]
    NoneResponds { namespace: String, details: String },
}

/// A pod of announcer's DaemonSet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AgentPod {
    pub(crate) name: String,
    pub(crate) node: String,
    /// Whether the pod's `Ready` condition is true.
    pub(crate) ready: bool,
}

impl AgentPod {
    /// Returns `None` for a pod that is not scheduled yet, or that has terminated.
    fn of(pod: &Pod) -> Option<Self> {
        let status = pod.status.as_ref()?;
        if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            return None;
        }
        Some(Self {
            name: pod.metadata.name.clone()?,
            node: pod.spec.as_ref()?.node_name.clone()?,
            ready: status.conditions.iter().flatten().any(|it| it.type_ == "Ready" && it.status == "True"),
        })
    }

    /// Returns the error message for output from this pod that cannot be parsed.
    pub(crate) fn incompatible(&self) -> String {
        format!("cannot parse the response of pod {}; install the plugin version that matches the agents", self.name)
    }

    fn unresponsive(&self, reason: impl Into<String>) -> AgentError {
        AgentError::Unresponsive { pod: self.clone(), reason: reason.into() }
    }

    fn timed_out(&self, limit: Duration) -> AgentError {
        self.unresponsive(format!("timed out after {} s", limit.as_secs()))
    }
}

/// The result of a command that has exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finished {
    pub(crate) code: u8,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
}

impl Finished {
    /// Returns the standard output of a command that ran in `pod`.
    ///
    /// # Errors
    /// Fails if the exit code is not 0.
    pub(crate) fn success(self, pod: &AgentPod) -> Result<String, AgentError> {
        match self.code {
            0 => Ok(self.stdout),
            code => Err(AgentError::Failed { node: pod.node.clone(), code, stderr: self.stderr.trim().to_owned() }),
        }
    }
}

/// The agent pods of a cluster.
#[derive(Debug, Clone)]
pub(crate) struct Agents {
    api: Api<Pod>,
    namespace: String,
    pods: Vec<AgentPod>,
    image: String,
}

impl Agents {
    /// Connects to the API server and lists the agent pods.
    ///
    /// # Errors
    /// Fails if no cluster is configured, if the pods cannot be listed, or if there are none.
    pub(crate) async fn connect(access: &ClusterAccess) -> anyhow::Result<Self> {
        Ok(Self::find(&access.connect().await?, access.announcer_namespace()).await?)
    }

    /// Lists the agent pods in `namespace`.
    ///
    /// # Errors
    /// Fails if the pods cannot be listed, or if there are none.
    pub(crate) async fn find(server: &ApiServer, namespace: &str) -> Result<Self, AgentError> {
        let api: Api<Pod> = Api::namespaced(server.client.clone(), namespace);
        let namespace = namespace.to_owned();
        let listed = match timeout(REQUEST_TIMEOUT, api.list(&ListParams::default().labels(SELECTOR))).await {
            Ok(Ok(listed)) => listed.items,
            Ok(Err(error)) if is_forbidden(&error) => {
                return Err(AgentError::Forbidden { namespace, permission: "`list` on pods" });
            }
            Ok(Err(error)) => return Err(AgentError::List { namespace, reason: with_causes(&error) }),
            Err(_) => return Err(AgentError::List { namespace, reason: "the request timed out".to_owned() }),
        };
        let mut pods: Vec<_> = listed.iter().filter_map(AgentPod::of).collect();
        pods.sort_by(|a, b| (!a.ready, &a.node).cmp(&(!b.ready, &b.node)));
        let first = listed.iter().find(|pod| pod.metadata.name.as_ref() == pods.first().map(|first| &first.name));
        let container = first.and_then(|pod| pod.spec.as_ref()?.containers.iter().find(|it| it.name == CONTAINER));
        match container.and_then(|container| container.image.clone()) {
            Some(image) => Ok(Self { api, namespace, pods, image }),
            None => Err(AgentError::NoPods { namespace }),
        }
    }

    /// Returns all pods, the ready ones first, then by node name. The list is never empty.
    pub(crate) fn pods(&self) -> &[AgentPod] {
        &self.pods
    }

    /// Returns the namespace of the pods.
    pub(crate) fn namespace(&self) -> &str {
        &self.namespace
    }

    /// Returns the agents' container image.
    pub(crate) fn image(&self) -> &str {
        &self.image
    }

    /// Returns the pod on `node`.
    ///
    /// # Errors
    /// Fails if the node has no agent pod.
    pub(crate) fn on_node(&self, node: &str) -> Result<&AgentPod, AgentError> {
        self.pods.iter().find(|pod| pod.node == node).ok_or_else(|| AgentError::NoPodOnNode {
            node: node.to_owned(),
            nodes: self.pods.iter().map(|pod| pod.node.clone()).collect(),
        })
    }

    /// Returns the first pod whose agent responds.
    ///
    /// # Errors
    /// Fails if exec is forbidden, or if no agent responds. The error then includes the end of each pod's log, where an
    /// agent that cannot start reports the cause.
    pub(crate) async fn any(&self) -> Result<&AgentPod, AgentError> {
        let mut checks = FuturesUnordered::new();
        for (position, pod) in (0..).zip(&self.pods) {
            checks.push(async move {
                sleep(NEXT_POD_DELAY * position).await;
                (pod, self.check_health(pod).await)
            });
        }
        let mut failures = Vec::new();
        while let Some((pod, result)) = checks.next().await {
            match result {
                Ok(()) => return Ok(pod),
                Err(error @ AgentError::Forbidden { .. }) => return Err(error),
                Err(error) => failures.push(self.with_last_log_line(pod, error)),
            }
        }
        let details = futures::future::join_all(failures).await.concat();
        Err(AgentError::NoneResponds { namespace: self.namespace.clone(), details })
    }

    async fn with_last_log_line(&self, pod: &AgentPod, error: AgentError) -> String {
        let mut text = format!("\n  {error}");
        if let Ok(line) = self.log(pod, 1, false).await
            && !line.trim().is_empty()
        {
            let _ = write!(text, "\n    last log line: {}", line.trim());
        }
        text
    }

    /// Checks that the agent in `pod` responds.
    ///
    /// # Errors
    /// Fails if exec is forbidden, or if the node or the agent is down.
    pub(crate) async fn check_health(&self, pod: &AgentPod) -> Result<(), AgentError> {
        let finished = self.run_within(pod, &["health"], REQUEST_TIMEOUT).await?;
        if finished.code == 0 { Ok(()) } else { Err(pod.unresponsive(finished.stderr.trim())) }
    }

    /// Runs `announcer ARGS` in `pod` and collects its output. A non-zero exit code is not an error.
    ///
    /// # Errors
    /// Fails if the command cannot be started, or does not exit within a minute.
    pub(crate) async fn run(&self, pod: &AgentPod, args: &[&str]) -> Result<Finished, AgentError> {
        self.run_within(pod, args, COMMAND_TIMEOUT).await
    }

    /// Returns the VIPs and their leaders, as the agent in `pod` currently sees them.
    ///
    /// # Errors
    /// Fails if the agent does not respond.
    pub(crate) async fn vips(&self, pod: &AgentPod) -> anyhow::Result<Vec<VipView>> {
        let json = self.run_within(pod, &["vips", "--output=json"], REQUEST_TIMEOUT).await?.success(pod)?;
        Ok(serde_json::from_str::<List<VipView>>(&json).with_context(|| pod.incompatible())?.items)
    }

    /// Returns the status of the node on which `pod` runs.
    ///
    /// # Errors
    /// Fails if the agent does not respond.
    pub(crate) async fn local_node(&self, pod: &AgentPod) -> anyhow::Result<LocalNode> {
        let json = self.run(pod, &["status", "--node", "--output=json"]).await?.success(pod)?;
        serde_json::from_str(&json).with_context(|| pod.incompatible())
    }

    async fn run_within(&self, pod: &AgentPod, args: &[&str], limit: Duration) -> Result<Finished, AgentError> {
        let run =
            async { Running::new(pod, self.exec(pod, args, false).await?, std::future::pending()).finish().await };
        timeout(limit, run).await.unwrap_or_else(|_| Err(pod.timed_out(limit)))
    }

    /// Starts `announcer ARGS` in `pod`. The command may run for any time; its output ends with an error if the agent
    /// stops responding to health checks. The command exits when the connection closes.
    ///
    /// # Errors
    /// Fails if the command cannot be started.
    pub(crate) async fn stream(&self, pod: &AgentPod, args: &[&str]) -> Result<Running, AgentError> {
        let (agents, watched) = (self.clone(), pod.clone());
        let failure = async move {
            loop {
                sleep(HEALTH_INTERVAL).await;
                if let Err(error) = agents.check_health(&watched).await {
                    return error;
                }
            }
        };
        // When a client disconnects, containerd keeps the command running and its output open. It only closes stdin.
        let args = [&["--exit-on-eof"], args].concat();
        Ok(Running::new(pod, self.exec(pod, &args, true).await?, failure))
    }

    async fn exec(&self, pod: &AgentPod, args: &[&str], has_stdin: bool) -> Result<AttachedProcess, AgentError> {
        let command: Vec<&str> = ["announcer"].iter().chain(args).copied().collect();
        let parameters = AttachParams::default().container(CONTAINER).stdin(has_stdin).max_stdout_buf_size(CHUNK_BYTES);
        let started = timeout(REQUEST_TIMEOUT, self.api.exec(&pod.name, command, &parameters)).await;
        // A WebSocket upgrade is a GET request, so RBAC checks `get`. Newer API servers also check `create`.
        let permission = "`get` and `create` on pods/exec";
        started.map_err(|_| pod.timed_out(REQUEST_TIMEOUT))?.map_err(|error| self.error(pod, &error, permission))
    }

    /// Returns the last `lines` lines of the agent's log. `previous` selects the container before the last restart.
    ///
    /// # Errors
    /// Fails if the node is down, or if there is no such container.
    pub(crate) async fn log(&self, pod: &AgentPod, lines: i64, previous: bool) -> Result<String, AgentError> {
        let container = Some(CONTAINER.to_owned());
        let parameters = LogParams { container, previous, tail_lines: Some(lines), ..LogParams::default() };
        let log = timeout(REQUEST_TIMEOUT, self.api.logs(&pod.name, &parameters)).await;
        log.map_err(|_| pod.timed_out(REQUEST_TIMEOUT))?.map_err(|error| self.error(pod, &error, "`get` on pods/log"))
    }

    fn error(&self, pod: &AgentPod, error: &kube::Error, permission: &'static str) -> AgentError {
        if is_forbidden(error) {
            AgentError::Forbidden { namespace: self.namespace.clone(), permission }
        } else {
            pod.unresponsive(with_causes(error))
        }
    }
}

fn is_forbidden(error: &kube::Error) -> bool {
    match error {
        kube::Error::Api(status) => status.code == 403,
        kube::Error::UpgradeConnection(UpgradeConnectionError::ProtocolSwitch(code)) => code.as_u16() == 403,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn terminated_and_unscheduled_pods_are_ignored() {
        let pod = |node: Option<&str>, phase: &str, ready: &str| {
            let status = json!({"phase": phase, "conditions": [{"type": "Ready", "status": ready}]});
            let pod =
                json!({"metadata": {"name": "a"}, "spec": {"containers": [], "nodeName": node}, "status": status});
            AgentPod::of(&from_value(pod).unwrap()).map(|pod| pod.ready)
        };
        assert_eq!(pod(Some("n1"), "Running", "True"), Some(true));
        assert_eq!(pod(Some("n1"), "Running", "False"), Some(false));
        assert_eq!(pod(Some("n1"), "Failed", "False"), None);
        assert_eq!(pod(None, "Pending", "False"), None);
    }
}
