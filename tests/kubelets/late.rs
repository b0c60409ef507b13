//! Agent startup while the API server's ClusterIP is unreachable, as it is before kube-proxy or the CNI runs.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::kubernetes::{AGENTS, Kubernetes};
use crate::support::{
    cluster::SYSTEM,
    kube::Kind,
    lab::Node,
    runner::Scope,
    wait::{wait_for, wait_until},
};

/// How long the API server's ClusterIP is unreachable, measured from the start of the agent pods.
const OUTAGE: Duration = Duration::from_secs(180);
const TIMEOUT: Duration = Duration::from_secs(60);

/// An `nft` command that drops traffic to the API server's ClusterIP before kube-proxy's rules translate the address.
/// The kubelet is not affected, because it does not use the ClusterIP.
const CUT: &str = "nft add table inet lab ; \
                   add chain inet lab out { type filter hook output priority raw ; } ; \
                   add rule inet lab out ip daddr 10.96.0.1 drop";

/// Blocks access from a node's pods to the API server.
pub(super) fn cut(node: &Node) -> anyhow::Result<()> {
    node.namespace.text(CUT).map(drop)
}

/// Restores access from a node's pods to the API server.
pub(super) fn restore(node: &Node) -> anyhow::Result<()> {
    node.namespace.text("nft delete table inet lab").map(drop)
}

pub(super) fn waited_for(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::bare(scope)?;
    let nodes = &kubernetes.cluster.lab.nodes;
    nodes.iter().try_for_each(cut)?;
    kubernetes.apply()?;
    let pods = wait_until("an agent is running on every node", TIMEOUT, || {
        let pods = agents(kubernetes)?;
        let run = pods.iter().all(|pod| pod["status"]["containerStatuses"][0]["state"]["running"].is_object());
        Ok(Some(pods).filter(|pods| run && pods.len() == nodes.len()))
    })?;
    let started = Instant::now();
    for pod in &pods {
        let name = pod["metadata"]["name"].as_str().context("pod has no name")?;
        let health = |more: &[&str]| {
            let line = ["--namespace", SYSTEM, "exec", name, "--", "announcer", "health"];
            kubernetes.cluster.control.kubectl_checked(&[&line, more].concat())
        };
        wait_until(&format!("{name} reports why it is not ready"), TIMEOUT, || {
            health(&[])?;
            let why = health(&["--ready"]).err().with_context(|| format!("{name} is ready without an API server"))?;
            let why = format!("{why:#}");
            ensure!(
                why.contains("services") && why.contains("API server"),
                "unexpected readiness message from {name}: {why}"
            );
            Ok(Some(()))
        })?;
    }
    // This sleep is the outage itself, not a wait for a condition.
    thread::sleep(OUTAGE.saturating_sub(started.elapsed()));
    let unready = |pod: &Value| pod["status"]["containerStatuses"][0]["ready"] == false;
    ensure!(agents(kubernetes)?.iter().all(unready), "an agent is ready without an API server");
    nodes.iter().try_for_each(restore)?;
    let back = Instant::now();
    kubernetes.rolled_out(SYSTEM, "daemonset/announcer")?;
    let took = back.elapsed();
    for pod in agents(kubernetes)? {
        let status = &pod["status"]["containerStatuses"][0];
        ensure!(status["restartCount"] == 0, "{}: {status}", pod["metadata"]["name"]);
        ensure!(pods.iter().any(|first| first["metadata"]["uid"] == pod["metadata"]["uid"]), "a pod was replaced");
    }
    kubernetes.install()?;
    scope.note(format!("ready {:.1} s after the API server became reachable", took.as_secs_f32()));
    Ok(())
}

fn agents(kubernetes: &Kubernetes) -> anyhow::Result<Vec<Value>> {
    let pods = kubernetes.get(&["pods", "--namespace", SYSTEM, "--selector", AGENTS])?;
    pods["items"].as_array().cloned().context("no list of pods")
}

/// Checks that the cleanup pod deletes the node's Lease once the API server is reachable again. The caller must have
/// blocked the node's access to the API server with [`cut`].
pub(super) fn cleaned_up(kubernetes: &Kubernetes, node: &Node) -> anyhow::Result<()> {
    let labels = "app.kubernetes.io/name=announcer-cleanup";
    let pods = kubernetes.pod_names(SYSTEM, labels, Some(&node.name))?;
    let pod = pods.first().context("no cleanup pod is running")?;
    wait_for("the cleanup pod logs that the API server is unreachable", TIMEOUT, || {
        Ok(kubernetes.kubectl(&["--namespace", SYSTEM, "logs", pod])?.contains(&format!("node-{}", node.name)))
    })?;
    let lease = || kubernetes.cluster.api().get(Kind::Lease, Some(SYSTEM), &format!("node-{}", node.name));
    ensure!(lease()?.is_some(), "the Lease of {} was deleted while the API server was unreachable", node.name);
    restore(node)?;
    wait_for("the node's Lease is deleted", TIMEOUT, || Ok(lease()?.is_none()))
}
