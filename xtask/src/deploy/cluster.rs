//! Access to the target cluster through kubectl.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::Value;

use super::NAMESPACE;
use super::error::Error;
use super::plan::{Facts, Node};
use crate::progress;

const CILIUM_POOLS: &str = "ciliumloadbalancerippools.cilium.io";

/// The target cluster, identified by its kubectl context. Every kubectl command passes `--context`, so switching
/// contexts during the build cannot redirect the installation to another cluster.
#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) context: String,
    server: String,
}

impl Cluster {
    /// Looks up `context`, or the current context, in the kubeconfig.
    ///
    /// # Errors
    /// Fails if the context does not exist or no current context is set.
    pub(super) fn open(context: Option<&str>) -> Result<Self, Error> {
        let mut command = Command::new("kubectl");
        command.args(context.map(|name| format!("--context={name}")));
        let config = json(command.args(["config", "view", "--minify"])).map_err(|cause| Error::NoContext { cause })?;
        Ok(Self { context: text(&config, "/contexts/0/name"), server: text(&config, "/clusters/0/cluster/server") })
    }

    /// Reads the cluster state that the deployment plan depends on.
    ///
    /// # Errors
    /// Fails if the API server is unreachable or denies a request.
    pub(super) fn inspect(&self) -> Result<Facts, Error> {
        let nodes = self.list(&["nodes", "--selector=kubernetes.io/os=linux"])?.iter().map(node).collect();
        let cilium = self.list(&["configmaps", "--all-namespaces", "--field-selector=metadata.name=cilium-config"])?;
        let has_pool_crd = !self.list(&["crds", &format!("--field-selector=metadata.name={CILIUM_POOLS}")])?.is_empty();
        let cilium_pools = if has_pool_crd { self.list(&[CILIUM_POOLS])? } else { Vec::new() };
        let is_installed = !self.list(&["daemonsets", "--field-selector=metadata.name=announcer"])?.is_empty();
        // The table output lists Secrets without transferring their data.
        let secrets = self.get(&["secrets", "--no-headers"], output)?;
        Ok(Facts {
            context: self.context.clone(),
            server: self.server.clone(),
            nodes,
            cilium_config: cilium.first().map(|config| config["data"].clone()),
            cilium_pools: cilium_pools.iter().map(|pool| pool["spec"].clone()).collect(),
            is_installed,
            secrets: secrets.lines().filter_map(|line| line.split_whitespace().next()).map(String::from).collect(),
        })
    }

    /// Applies the manifests with server-side apply. Conflicts with other field managers are not overridden.
    ///
    /// # Errors
    /// Fails if the API server rejects an object.
    pub(super) fn apply(&self, manifests: &Path) -> Result<(), Error> {
        eprintln!("  applying {}", manifests.display());
        output(self.kubectl().args(["apply", "--server-side", "--filename"]).arg(manifests))
            .map(drop)
            .map_err(|cause| Error::Apply { context: self.context.clone(), cause })
    }

    /// Waits until the new agent is ready on every node.
    ///
    /// # Errors
    /// Fails if the rollout does not complete within `timeout_secs`. The error includes the status of the pods.
    pub(super) fn wait_for_rollout(&self, timeout_secs: u32) -> Result<(), Error> {
        let mut command = self.kubectl();
        command.args(["rollout", "status", "daemonset/announcer", &format!("--timeout={timeout_secs}s")]);
        progress::step("waiting for the rollout", &mut command).map_err(|error| Error::Rollout {
            context: self.context.clone(),
            cause: format!("{error:#}"),
            pods: output(self.kubectl().args(["get", "pods", "--output=wide", "--request-timeout=30s"]))
                .unwrap_or_else(|cause| cause),
        })
    }

    /// Returns whether a LoadBalancerIPPool exists.
    ///
    /// # Errors
    /// Fails if the API server is unreachable or denies the request.
    pub(super) fn has_pool(&self) -> Result<bool, Error> {
        Ok(!self.list(&["loadbalancerippools.announcer.dev"])?.is_empty())
    }

    /// Returns the agents' reports, from their heartbeat Leases.
    ///
    /// # Errors
    /// Fails if the API server is unreachable or denies the request.
    pub(super) fn node_reports(&self) -> Result<Vec<Value>, Error> {
        let report = |lease: &Value| lease["metadata"]["annotations"]["announcer.dev/node"].as_str()?.parse().ok();
        Ok(self.list(&["leases"])?.iter().filter_map(report).collect())
    }

    fn list(&self, arguments: &[&str]) -> Result<Vec<Value>, Error> {
        Ok(self.get(arguments, json)?["items"].as_array().cloned().unwrap_or_default())
    }

    fn get<T>(&self, arguments: &[&str], read: fn(&mut Command) -> Result<T, String>) -> Result<T, Error> {
        read(self.kubectl().args(["get", "--request-timeout=30s"]).args(arguments))
            .map_err(|cause| Error::Query { context: self.context.clone(), cause })
    }

    fn kubectl(&self) -> Command {
        let mut command = Command::new("kubectl");
        command.args(["--context", &self.context, "--namespace", NAMESPACE]);
        command
    }
}

fn node(object: &Value) -> Node {
    Node {
        name: text(object, "/metadata/name"),
        architecture: text(object, "/status/nodeInfo/architecture"),
        os_image: text(object, "/status/nodeInfo/osImage"),
    }
}

fn text(object: &Value, pointer: &str) -> String {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// Returns kubectl's standard output, or its standard error if it fails.
fn output(command: &mut Command) -> Result<String, String> {
    // Credential plugins may prompt on the terminal.
    let output = command.stdin(Stdio::inherit()).output().map_err(|error| format!("cannot run kubectl: {error}"))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn json(command: &mut Command) -> Result<Value, String> {
    serde_json::from_str(&output(command.arg("--output=json"))?)
        .map_err(|error| format!("kubectl printed invalid JSON: {error}"))
}
