//! Runs the real `kubectl-announcer` binary against a lab cluster.

use std::{
    path::PathBuf,
    process::{Command, Output, Stdio},
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{Cluster, SYSTEM, agent, kubelet::Kubelet};
use crate::support::{kube::Kind, lab::Namespace};

/// Returns the path of the plugin, which is in the same directory as the agent binary.
pub(crate) fn binary() -> anyhow::Result<PathBuf> {
    let path = agent::binary()?.with_file_name("kubectl-announcer");
    ensure!(path.is_file(), "{} does not exist; run `cargo xtask build`", path.display());
    Ok(path)
}

/// Returns the directory to add to `PATH`, so that kubectl finds the plugin.
pub(crate) fn directory() -> anyhow::Result<PathBuf> {
    Ok(binary()?.parent().context("the plugin's path has no parent directory")?.to_owned())
}

/// The kubectl plugin on a LAN host.
#[derive(Debug)]
pub struct Plugin {
    machine: Namespace,
    /// The plugin's credentials. Defaults to the administrator's.
    pub kubeconfig: PathBuf,
    _kubelets: Vec<Kubelet>,
}

impl Plugin {
    /// Creates a ready Pod object `announcer-NODE` for each agent that has been started, and serves its exec and log
    /// endpoints with a stand-in for the kubelet. The Pod objects outlive this value. A cluster can have only one
    /// `Plugin` at a time.
    pub fn new(cluster: &Cluster) -> anyhow::Result<Self> {
        let mut kubelets = Vec::new();
        for (node, agent) in &cluster.agents {
            let name = format!("announcer-{node}");
            cluster.api().apply(&json!({
                "kind": "Pod",
                "metadata": {"name": name, "namespace": SYSTEM, "labels": {"app.kubernetes.io/name": "announcer"}},
                "spec": {"nodeName": node, "containers": [{"name": "announcer", "image": "announcer"}]},
            }))?;
            let status = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
            cluster.api().merge(Kind::Pod, (Some(SYSTEM), &name), status, true)?;
            kubelets.push(Kubelet::start(agent.container()).with_context(|| format!("kubelet stand-in on {node}"))?);
        }
        let (machine, kubeconfig) = (cluster.lab.lan.clone(), cluster.control.kubeconfig.clone());
        Ok(Self { machine, kubeconfig, _kubelets: kubelets })
    }

    /// Runs the plugin on `machine` instead of the LAN's gateway.
    #[must_use]
    pub fn on(self, machine: &Namespace) -> Self {
        Self { machine: machine.clone(), ..self }
    }

    /// Builds the command `kubectl announcer <arguments>`.
    pub fn command(&self, arguments: &[&str]) -> anyhow::Result<Command> {
        let mut command = self.machine.command(binary()?);
        // The lab's API server is not reachable through the host's proxy.
        command.env_remove("HTTPS_PROXY").env_remove("https_proxy");
        command.env("KUBECONFIG", &self.kubeconfig).args(arguments).stdin(Stdio::null());
        Ok(command)
    }

    /// Runs `kubectl announcer <arguments>` until it exits.
    pub fn run(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        self.command(arguments)?.output().context("running kubectl-announcer")
    }

    /// Runs `kubectl announcer <arguments> --output json` and parses the output, regardless of the exit code.
    pub fn json(&self, arguments: &[&str]) -> anyhow::Result<Value> {
        let output = self.run(&[arguments, &["--output", "json"]].concat())?;
        serde_json::from_slice(&output.stdout).with_context(|| format!("kubectl announcer {arguments:?}: {output:?}"))
    }
}
