//! Checks that each configuration mistake produces one clear error message with a remedy.

use std::{fs, net::TcpListener, path::Path, time::Duration};

use announcer_core::problem::ProblemKind;
use anyhow::{Context, ensure};

use crate::support::{
    cluster::{Agent, Cluster},
    kube::ApiFault,
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const METRICS_PORT: u16 = 7962;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "agent_exits_and_lists_available_interfaces_if_interface_flag_matches_none", no_link),
        Case::new(Suite::Lab, "agent_exits_with_mount_hint_if_bpffs_is_missing", no_bpffs),
        Case::new(Suite::Lab, "agent_exits_with_clear_error_for_invalid_kubeconfig", bad_kubeconfig).limit(90),
        Case::new(Suite::Lab, "second_agent_on_node_exits_and_first_keeps_running", second_agent),
    ]
    .into_iter()
    .map(|case| case.group("control-plane"))
    .chain([Case::new(Suite::Lab, "agent_retries_until_api_server_and_metrics_port_are_available", early)
        .long()
        .limit(120)])
    .collect()
}

fn cluster(scope: &mut Scope) -> anyhow::Result<&mut Cluster> {
    scope.shared(|scope| Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 }))
}

/// Runs an agent that must exit with an error, and returns the error message.
fn refusal(cluster: &Cluster, kubeconfig: &Path, extra: &[&str]) -> anyhow::Result<String> {
    let mut agent = Agent::start(&cluster.lab, cluster.lab.node(1), kubeconfig, extra)?;
    let status = agent.wait_end(Duration::from_secs(20)).with_context(|| format!("agent log: {}", agent.log()))?;
    let log = agent.log();
    ensure!(!status.success(), "the agent exited successfully");
    ensure!(status.code() != Some(101) && !log.contains("panicked"), "the agent panicked: {log}");
    // Parser errors may span several lines.
    let last = log.split_once("announcer: ").with_context(|| format!("no error message in {log}"))?.1.to_owned();
    fs::remove_file(cluster.lab.run.directory().join("agent-n1.log"))?;
    Ok(last)
}

fn no_link(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    let kubeconfig = cluster.control.agent_kubeconfig("n1")?;
    let message = refusal(cluster, &kubeconfig, &["--interface", "enp[0-9]+"])?;
    ensure!(message.contains("enp[0-9]+") && message.contains("eth0"), "{message}");
    Ok(())
}

fn no_bpffs(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    let kubeconfig = cluster.control.agent_kubeconfig("n1")?;
    let nowhere = cluster.lab.run.directory().join("no-bpffs");
    let message = refusal(cluster, &kubeconfig, &["--bpffs", &nowhere.display().to_string()])?;
    ensure!(message.contains("mount") && message.contains("bpf"), "{message}");
    Ok(())
}

fn bad_kubeconfig(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    let directory = cluster.lab.run.directory();
    let message = refusal(cluster, &directory.join("absent.kubeconfig"), &[])?;
    ensure!(message.contains("absent.kubeconfig"), "{message}");

    let broken = directory.join("broken.kubeconfig");
    fs::write(&broken, "clusters: [{{{")?;
    let message = refusal(cluster, &broken, &[])?;
    ensure!(message.contains("broken.kubeconfig"), "{message}");

    let good = fs::read_to_string(cluster.control.agent_kubeconfig("n1")?)?;
    let path = directory.join("token.kubeconfig");
    let changed = good.replace("\"token\": \"", "\"token\": \"x");
    ensure!(changed != good, "the token was not replaced");
    fs::write(&path, changed)?;
    let message = refusal(cluster, &path, &[])?;
    ensure!(message.contains("10.25.150.2:6443"), "{message}");
    Ok(())
}

/// Tests an agent that starts before the API server is reachable, as after a reboot when kube-proxy or the CNI is not
/// ready.
fn early(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let gate = cluster.control.put_gate()?;
    gate.set(ApiFault::Refuses);
    // Another process is bound to the metrics port.
    let taken = cluster.lab.node(1).namespace.run(|| TcpListener::bind(("127.0.0.1", METRICS_PORT)))?;
    cluster.start_agent(1, &[])?;
    let said = |agent: &Agent, arguments: &[&str]| -> anyhow::Result<(bool, String)> {
        let output = agent.cli(arguments)?;
        let text = [output.stdout, output.stderr].concat();
        Ok((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
    };
    wait_for("the agent reports the unreachable API server and the port conflict", Duration::from_secs(30), || {
        let agent = &cluster.agents["n1"];
        let (is_ready, waits) = said(agent, &["health", "--ready"])?;
        ensure!(!is_ready && waits.contains("services") && waits.contains("API server"), "{waits}");
        ensure!(said(agent, &["health"])?.0, "the liveness probe failed");
        let port = METRICS_PORT.to_string();
        ensure!(agent.has_problem(ProblemKind::ListenFailed, &port)?, "no ListenFailed problem for port {port}");
        Ok(true)
    })?;
    cluster.ensure_agents_run()?;
    drop(taken);
    gate.set(ApiFault::None);
    cluster.start_pool()?;
    cluster.wait_agents()?;
    let pods = cluster.add_pods(&[1])?;
    let vip = cluster.serve("web", &pods)?;
    cluster.wait_served(vip)
}

fn second_agent(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    cluster.start_agent(1, &[])?;
    cluster.wait_agents()?;
    let first = cluster.agent("n1")?.id();
    let kubeconfig = cluster.control.agent_kubeconfig("n1")?;
    let mut second = Agent::start(&cluster.lab, cluster.lab.node(1), &kubeconfig, &["--listen", "127.0.0.1:9963"])?;
    let status = second.wait_end(Duration::from_secs(10))?;
    // Both write to the log of node n1.
    let log = second.log();
    let message =
        log.lines().find_map(|line| line.strip_prefix("announcer: ")).context("the second agent logged no error")?;
    ensure!(!status.success() && message.contains(&format!("pid {first},")), "{status}: {message}");
    cluster.ensure_agents_run()?;
    cluster.wait_agents()?;
    cluster.agents.clear();
    Ok(())
}
