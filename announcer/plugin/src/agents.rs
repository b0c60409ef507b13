//! Finds the agent pods and runs `announcer` commands in them, as `kubectl exec` does.
//!
//! The pod of a dead node stays `Running` for minutes, and a connection to it hangs instead of failing. Every wait here
//! therefore has a timeout.

use std::{fmt::Write, time::Duration};

use announcer_kube::{client::ApiServer, watch::errors::with_causes};
use futures::{StreamExt, stream::FuturesUnordered};
use k8s_openapi::{api::core::v1::Pod, apimachinery::pkg::apis::meta::v1::Status};
use kube::{
    Api,
    api::{AttachParams, AttachedProcess, ListParams, LogParams},
    client::UpgradeConnectionError,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt},
    sync::mpsc,
    task::JoinHandle,
    time::{sleep, timeout},
};

const SELECTOR: &str = "app.kubernetes.io/name=announcer";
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
        "there is no announcer pod in namespace {namespace}; if it is installed elsewhere, set ANNOUNCER_NAMESPACE"
    )]
    NoPods { namespace: String },
    #[error("there is no announcer pod on node {node}; nodes with a pod: {}", nodes.join(", "))]
    NoPodOnNode { node: String, nodes: Vec<String> },
    #[error("pod {} on node {} is not responding: {reason}", pod.name, pod.node)]
    Unresponsive { pod: AgentPod, reason: String },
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

/// The agent pods of a cluster.
#[derive(Debug, Clone)]
pub(crate) struct Agents {
    api: Api<Pod>,
    namespace: String,
    pods: Vec<AgentPod>,
    image: String,
}

impl Agents {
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

    async fn run_within(&self, pod: &AgentPod, args: &[&str], limit: Duration) -> Result<Finished, AgentError> {
        let run = async { Running::new(pod, self.exec(pod, args).await?, std::future::pending()).finish().await };
        timeout(limit, run).await.unwrap_or_else(|_| Err(pod.timed_out(limit)))
    }

    /// Starts `announcer ARGS` in `pod`. The command may run for any time; its output ends with an error if the agent
    /// stops responding to health checks.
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
        Ok(Running::new(pod, self.exec(pod, args).await?, failure))
    }

    async fn exec(&self, pod: &AgentPod, args: &[&str]) -> Result<AttachedProcess, AgentError> {
        let command: Vec<&str> = ["announcer"].iter().chain(args).copied().collect();
        let parameters = AttachParams::default().container(CONTAINER).max_stdout_buf_size(CHUNK_BYTES);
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

/// A piece of a command's output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Chunk {
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
}

/// A command that is running in a pod. Dropping this value closes the connection.
#[derive(Debug)]
pub(crate) struct Running {
    pod: AgentPod,
    chunks: mpsc::Receiver<Chunk>,
    exit_code: JoinHandle<Result<u8, AgentError>>,
    /// Output that [`Self::line`] has received but not returned.
    stdout: Vec<u8>,
    stderr: Vec<u8>,
}

impl Running {
    /// Reads the output of `process` until it exits, or until `failure` completes.
    fn new(
        pod: &AgentPod,
        process: AttachedProcess,
        failure: impl Future<Output = AgentError> + Send + 'static,
    ) -> Self {
        let (sender, chunks) = mpsc::channel(16);
        let owned = pod.clone();
        let exit_code = tokio::spawn(async move {
            tokio::select! {
                code = relay(process, &sender) => code.map_err(|reason| owned.unresponsive(reason)),
                error = failure => Err(error),
            }
        });
        Self { pod: pod.clone(), chunks, exit_code, stdout: Vec::new(), stderr: Vec::new() }
    }

    /// Returns the next piece of output, or `None` at the end. Cancel safe.
    pub(crate) async fn chunk(&mut self) -> Option<Chunk> {
        self.chunks.recv().await
    }

    /// Returns the next complete line of standard output without its newline, or `None` at the end. Standard error is
    /// kept for [`Self::finish`]. Cancel safe.
    pub(crate) async fn line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.stdout.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.stdout.drain(..=end).collect();
                return Some(String::from_utf8_lossy(&line[..end]).into_owned());
            }
            self.buffer_chunk().await?;
        }
    }

    async fn buffer_chunk(&mut self) -> Option<()> {
        match self.chunk().await? {
            Chunk::Stdout(bytes) => self.stdout.extend(bytes),
            Chunk::Stderr(bytes) => self.stderr.extend(bytes),
        }
        Some(())
    }

    /// Waits for the command to exit, and returns its exit code and the output that has not been read.
    ///
    /// # Errors
    /// Fails if the connection is lost, or if the agent stops responding.
    pub(crate) async fn finish(mut self) -> Result<Finished, AgentError> {
        while self.buffer_chunk().await.is_some() {}
        let code = (&mut self.exit_code).await.map_err(|error| self.pod.unresponsive(error.to_string()))??;
        let [stdout, stderr] = [&self.stdout, &self.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        Ok(Finished { code, stdout, stderr })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.exit_code.abort();
    }
}

/// Sends the output of `process` to `sender`, and returns the exit code or the reason why there is none.
async fn relay(mut process: AttachedProcess, sender: &mpsc::Sender<Chunk>) -> Result<u8, String> {
    let (stdout, stderr, status) = (process.stdout(), process.stderr(), process.take_status());
    // If the connection breaks, kube does not close the output streams. The missing status ends the wait instead.
    let status = async {
        let status = futures::future::OptionFuture::from(status).await.flatten();
        status.ok_or_else(|| "the connection closed before the command exited".to_owned())
    };
    let (status, (), ()) =
        tokio::try_join!(status, forward(stdout, Chunk::Stdout, sender), forward(stderr, Chunk::Stderr, sender))?;
    exit_code(&status)
}

async fn forward(
    from: Option<impl AsyncRead + Unpin>,
    chunk: fn(Vec<u8>) -> Chunk,
    sender: &mpsc::Sender<Chunk>,
) -> Result<(), String> {
    let Some(mut from) = from else { return Ok(()) };
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let length = from.read(&mut buffer).await.map_err(|error| error.to_string())?;
        if length == 0 || sender.send(chunk(buffer[..length].to_vec())).await.is_err() {
            return Ok(());
        }
    }
}

/// Extracts the exit code from the Status that ends an exec stream. A Status without one reports why the container
/// runtime could not run the command.
fn exit_code(status: &Status) -> Result<u8, String> {
    if status.status.as_deref() == Some("Success") {
        return Ok(0);
    }
    let mut causes = status.details.iter().flat_map(|details| details.causes.iter().flatten());
    let cause = causes.find(|cause| cause.reason.as_deref() == Some("ExitCode"));
    cause
        .and_then(|cause| cause.message.as_deref()?.parse().ok())
        .ok_or_else(|| status.message.clone().unwrap_or_else(|| "the command ended without an exit code".to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn exit_code_is_read_from_status_and_runtime_failure_is_error() {
        let code = |status| exit_code(&from_value(status).unwrap());
        assert_eq!(code(json!({"status": "Success"})), Ok(0));
        let causes = json!([{"reason": "ExitCode", "message": "3"}]);
        assert_eq!(code(json!({"status": "Failure", "details": {"causes": causes}})), Ok(3));
        assert_eq!(code(json!({"status": "Failure", "message": "no container"})), Err("no container".to_owned()));
    }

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
