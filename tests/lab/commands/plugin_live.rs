//! Tests the commands of `kubectl announcer` that run in the agent pods.
//!
//! The plugin, the API server and the agents are real. A stand-in replaces the kubelet; `tests/kubelets` has real ones.

use std::{
    collections::BTreeSet,
    fs,
    process::{Command, Output},
    time::Duration,
};

use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::{
    lab::{failover::agent_restarts::Load, kubernetes::unparsable_objects},
    support::{
        cluster::{Cluster, Plugin, SYSTEM},
        lab::Process,
        pages::{Terminal, blocks::OPERATORS_ROLE},
        runner::{Case, Scope, Suite},
        shared_cluster::Served,
        wait::wait_for,
    },
};

const TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) fn cases() -> Vec<Case> {
    let case = |name, run| Case::new(Suite::Lab, name, run).group("plugin").limit(120);
    vec![
        case("plugin_live_commands_work_with_operator_role_and_not_without", operator as fn(&mut Scope) -> _),
        case("plugin_monitor_stops_remote_commands_on_interrupt", interrupt),
        case("agents_and_plugin_work_with_objects_that_only_go_can_parse", unparsable_objects::contained),
        case("plugin_live_commands_skip_frozen_agent_and_dead_node", dead_node).long(),
    ]
}

/// Returns the standard output of a command that must succeed.
pub(crate) fn stdout(output: Output) -> anyhow::Result<Vec<u8>> {
    ensure!(output.status.success(), "{}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

pub(crate) fn ensure_fails(plugin: &Plugin, arguments: &[&str], fact: &str) -> anyhow::Result<()> {
    let output = plugin.run(arguments)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(!output.status.success() && stderr.contains(fact), "{arguments:?} does not report {fact}: {output:?}");
    Ok(())
}

/// Returns the names of the nodes in the JSON output of `monitor`.
fn monitored_nodes(output: &[u8]) -> anyhow::Result<Vec<String>> {
    let node = |line| Ok(serde_json::from_str::<Value>(line)?["node"].as_str().context("no node")?.to_owned());
    std::str::from_utf8(output)?.lines().map(node).collect()
}

/// Runs `report`, and returns a function that extracts a file from the archive.
pub(crate) fn report(cluster: &Cluster, plugin: &Plugin) -> anyhow::Result<impl Fn(&str) -> anyhow::Result<String>> {
    let archive = cluster.lab.run.directory().join("report.tar.gz");
    fs::write(&archive, stdout(plugin.run(&["report"])?)?)?;
    Ok(move |name: &str| {
        let output = Command::new("tar").arg("-xzOf").arg(&archive).arg(format!("report/{name}")).output()?;
        Ok(String::from_utf8(stdout(output)?)?)
    })
}

fn operator(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let _load = Load::start(served)?;
    let (cluster, vip) = (&served.cluster, served.vip.to_string());
    let mut plugin = Plugin::new(cluster)?;
    cluster.control.kubectl_checked(&["--namespace", SYSTEM, "create", "serviceaccount", "helper"])?;
    plugin.kubeconfig = cluster.control.kubeconfig_of((SYSTEM, "helper"), "helper")?;
    ensure_fails(&plugin, &["top"], "announcer-operator")?;
    let account = format!("--serviceaccount={SYSTEM}:helper");
    Terminal::new(cluster)?.run(&OPERATORS_ROLE.text()?.replace("--group my-team", &account))?;

    let top = |namespace| plugin.json(&["top", "-i", "1", "-n", namespace]);
    wait_for("top shows the VIP", TIMEOUT, || Ok(top("default")?["vips"][0]["address"] == vip))?;
    ensure!(top("def")?["vips"] == Value::Array(Vec::new()), "top ignores -n");
    let vips_of = |target: &str| anyhow::Ok(plugin.json(&["top", "-i", "1", target, "-n", "def"])?["vips"].clone());
    ensure!(vips_of("default/web")?[0]["address"] == vip, "top does not show the named Service");
    ensure!(vips_of("192.0.2.1")? == Value::Array(Vec::new()), "top ignores its argument");
    ensure_fails(&plugin, &["top", "web", "-n", "other"], "namespace other")?;
    ensure_fails(&plugin, &["top", "-i", "1", "--node", "n9"], "n9")?;

    wait_for("monitor shows packets of all nodes", TIMEOUT, || {
        let nodes = monitored_nodes(&stdout(plugin.run(&[
            "monitor",
            "svc/web",
            "-n",
            "default",
            "--duration=1s",
            "-o",
            "json",
        ])?)?)?;
        Ok(nodes.iter().collect::<BTreeSet<_>>() == cluster.agents.keys().collect())
    })?;
    let nodes = monitored_nodes(&stdout(plugin.run(&["monitor", "--count", "5", "-o", "json"])?)?)?;
    ensure!(nodes.len() == 5, "--count does not limit the total of all nodes: {nodes:?}");
    let nodes = monitored_nodes(&stdout(plugin.run(&["monitor", "--node=n2", "--count", "2", "-o", "json"])?)?)?;
    ensure!(nodes == ["n2", "n2"], "{nodes:?}");
    let narrow = plugin.command(&["monitor", "web", "-n", "default", "--count", "5"])?.env("COLUMNS", "80").output()?;
    let narrow = String::from_utf8(stdout(narrow)?)?;
    ensure!(narrow.contains(&vip) && narrow.lines().all(|line| line.len() <= 80), "monitor at 80 columns:\n{narrow}");
    ensure_fails(&plugin, &["monitor", "web", "-n", "other"], "namespace other")?;
    ensure_fails(&plugin, &["monitor", "--outcome", "lost"], "drop_no_backend")?;

    let file = cluster.lab.run.directory().join("web.pcapng");
    stdout(plugin.run(&["capture", "default/web", "--count", "20", "--write", &file.display().to_string()])?)?;
    let (capture, leader) = (fs::read(file)?, cluster.leader(served.vip)?);
    ensure!(capture.starts_with(&[0x0a, 0x0d, 0x0d, 0x0a]), "the capture is not a pcapng file");
    ensure!(String::from_utf8_lossy(&capture).contains(&format!(" of {leader}")), "the capture is not from {leader}");
    ensure_fails(&plugin, &["capture", "192.0.2.1"], "--node")?;

    let file = report(cluster, &plugin)?;
    for node in cluster.agents.keys() {
        ensure!(file(&format!("announcer-{node}.yaml"))?.contains(&format!("node: {node}")), "no state of {node}");
        ensure!(file(&format!("announcer-{node}.log"))?.contains("BPF maps programmed"), "no log of {node}");
    }
    ensure!(file("pools.yaml")?.contains("lan") && file("objects.yaml")?.contains("kind: LoadBalancerIPPool"));
    ensure!(file("errors.txt").is_err(), "the report is incomplete: {}", file("errors.txt")?);
    Ok(())
}

fn interrupt(scope: &mut Scope) -> anyhow::Result<()> {
    // No other process on the machine has this argument.
    let marker = format!("--client={}", std::net::Ipv4Addr::from(0x7f00_0000 | std::process::id()));
    let commands = || {
        let lines =
            fs::read_dir("/proc")?.flatten().filter_map(|it| fs::read_to_string(it.path().join("cmdline")).ok());
        anyhow::Ok(lines.filter(|line| line.contains(&marker)).count())
    };
    let cluster = &Served::of(scope)?.cluster;
    let plugin = Plugin::new(cluster)?;
    let mut monitor = Process::start(cluster.lab.run, "monitor", plugin.command(&["monitor", &marker])?)?;
    wait_for("monitor runs locally and on each node", TIMEOUT, || Ok(commands()? == cluster.agents.len() + 1))?;
    monitor.signal(Signal::SIGINT)?;
    monitor.wait(TIMEOUT)?;
    wait_for("no monitor command is left", TIMEOUT, || Ok(commands()? == 0))
}

/// The agent on n1 is frozen, and n2 drops all packets to its kubelet. Both Pods remain ready.
fn dead_node(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let plugin = Plugin::new(cluster)?;
    let mut running = Process::start(cluster.lab.run, "monitor-n2", plugin.command(&["monitor", "--node", "n2"])?)?;
    let dead = &cluster.node("n2")?.namespace;
    wait_for("the monitor is connected", TIMEOUT, || Ok(!dead.text("ss -Htn sport = :10250")?.is_empty()))?;
    dead.text("nft add table ip dead ; add chain ip dead in { type filter hook input priority 0 ; }")?;
    dead.text("nft add rule ip dead in tcp dport 10250 drop")?;
    cluster.agents["n1"].hold(true)?;
    let checked = (|| {
        stdout(plugin.run(&["top", "--interval", "1"])?)?;
        let file = report(cluster, &plugin)?;
        ensure!(file("announcer-n3.yaml")?.contains("node: n3") && file("errors.txt")?.contains("announcer-n2"));
        ensure!(!running.wait(TIMEOUT)?.success() && running.log().contains("n2"), "{}", running.log());
        Ok(())
    })();
    cluster.agents["n1"].hold(false)?;
    dead.text("nft delete table ip dead")?;
    checked
}
