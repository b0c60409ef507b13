//! Tests `kubectl announcer cleanup` after an uninstall. The lab has no kubelets, so the test runs each pod's command on
//! its node. The `kubelets` suite runs the pods themselves.

use std::{process::Stdio, time::Duration};

use announcer_core::names;
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, SYSTEM},
    kube::{Kind, Rules, masquerade},
    lab::{Node, Shape},
    pages::{Terminal, blocks::CLEAN_NODES},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(40);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "plugin_cleans_every_reachable_node_after_uninstall", cleaned).long().limit(180)]
}

fn cleaned(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 2, clients: 1 })?;
    // announcer creates its nftables table only on nodes that have NAT rules.
    cluster.lab.nodes.iter().try_for_each(|node| masquerade(node, Rules::Nftables))?;
    cluster.start()?;
    let pods = cluster.add_pods(&[1, 2])?;
    cluster.wait_served(cluster.serve("web", &pods)?)?;
    for node in &cluster.lab.nodes {
        wait_for("the node has pins and a table", WITHIN, || Ok(remains(&cluster, node)? == [true; 2]))?;
    }
    let terminal = Terminal::new(&cluster)?;
    let refused = terminal.command(&CLEAN_NODES.text()?)?.output()?;
    let names_agents = String::from_utf8_lossy(&refused.stderr).contains("ds/announcer");
    ensure!(refused.status.code() == Some(2) && names_agents, "while announcer is installed: {refused:?}");

    for agent in cluster.agents.values_mut() {
        agent.terminate(WITHIN)?;
    }
    terminal.run(&format!("kubectl -n {SYSTEM} delete daemonset,serviceaccount,role,rolebinding announcer"))?;
    set_ready(&cluster, "n2", "Unknown")?;
    expect_cleanup(&cluster, SYSTEM, 1, ["Clean", "Unreachable"])?;
    for (node, is_kept) in [("n1", false), ("n2", true)] {
        let lease = cluster.api().get(Kind::Lease, Some(SYSTEM), &names::node_lease(node))?;
        ensure!(lease.is_some() == is_kept, "the heartbeat of {node} is {lease:?}");
    }

    set_ready(&cluster, "n2", "False")?;
    terminal.run(&format!("kubectl delete namespace {SYSTEM} --wait=false"))?;
    expect_cleanup(&cluster, "kube-system", 0, ["Clean", "Clean"])
}

/// Returns whether the node has announcer's pins, and whether it has its nftables table.
fn remains(cluster: &Cluster, node: &Node) -> anyhow::Result<[bool; 2]> {
    let mut entries = cluster.lab.bpffs(node).read_dir().into_iter().flatten().flatten();
    Ok([entries.any(|entry| entry.path().is_dir()), node.namespace.text("nft list tables")?.contains("announcer")])
}

fn set_ready(cluster: &Cluster, node: &str, status: &str) -> anyhow::Result<()> {
    let patch = json!({"status": {"conditions": [{"type": "Ready", "status": status}]}});
    cluster.api().merge(Kind::Node, (None, node), patch, true).map(drop)
}

/// Runs the documented command and its pods in `namespace`, and compares its result with the state of each node.
fn expect_cleanup(cluster: &Cluster, namespace: &str, code: i32, states: [&str; 2]) -> anyhow::Result<()> {
    let command = format!("{} --pull-secret registry --timeout 30s -o json", CLEAN_NODES.text()?.trim_end());
    let mut plugin =
        Terminal::new(cluster)?.command(&command)?.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pods = || -> anyhow::Result<Vec<Value>> {
        let all = cluster.api().list(Kind::Pod, Some(namespace))?;
        Ok(all.into_iter().filter(|pod| pod["spec"]["containers"][0]["name"] == "cleanup").collect())
    };
    wait_for("the plugin exits", WITHIN, || {
        for pod in pods()?.iter().filter(|pod| pod["status"]["phase"] == "Pending") {
            let status = match run_pod(cluster, &pod["spec"]) {
                Ok(()) => json!({"status": {"phase": "Succeeded"}}),
                Err(error) => json!({"status": {"phase": "Failed", "message": error.to_string()}}),
            };
            let name = pod["metadata"]["name"].as_str().context("the pod has no name")?;
            cluster.api().merge(Kind::Pod, (Some(namespace), name), status, true)?;
        }
        Ok(plugin.try_wait()?.is_some())
    })?;
    let output = plugin.wait_with_output()?;
    ensure!(output.status.code() == Some(code), "{output:?}");
    let outcomes: Vec<Value> = serde_json::from_slice(&output.stdout)?;
    ensure!(outcomes.iter().map(|outcome| outcome["state"].as_str()).eq(states.map(Some)), "{outcomes:?}");
    for (node, state) in cluster.lab.nodes.iter().zip(states) {
        let remains = remains(cluster, node)?;
        ensure!(remains == [state != "Clean"; 2], "{} is {state}; pins and table: {remains:?}", node.name);
    }
    ensure!(pods()?.is_empty(), "cleanup pods remain in {namespace}");
    Ok(())
}

/// Runs the command of the pod with this `spec` on its node, with the lab's directories in place of the volumes.
fn run_pod(cluster: &Cluster, spec: &Value) -> anyhow::Result<()> {
    ensure!(spec["serviceAccountName"].is_null(), "the pod needs a ServiceAccount: {spec}");
    ensure!(spec["imagePullSecrets"] == json!([{"name": "registry"}]), "the pod lacks the pull Secret: {spec}");
    let node = spec["nodeName"].as_str().context("the pod has no node")?;
    let arguments = spec["containers"][0]["args"].as_array().into_iter().flatten();
    let arguments: Vec<&str> = arguments.filter_map(Value::as_str).collect();
    let arguments = arguments.strip_suffix(&["--bpffs", "/bpf/announcer"]).context("the pin directory is wrong")?;
    // The pod has no credentials.
    let output =
        cluster.agents[node].cli(&[arguments, &["--node-name", node, "--kubeconfig", "/dev/null"]].concat())?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
