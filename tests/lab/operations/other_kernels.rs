//! Tests that the kernel decides whether an agent can run, and that an agent which cannot run harms no Service.

use std::{fs, net::Ipv4Addr, path::Path, process::Command, time::Duration};

use announcer_core::{names, problem::ProblemKind};
use anyhow::{Context, ensure};

use crate::support::{
    cluster::{Agent, Cluster, SYSTEM, agent},
    kube::Kind,
    lab::{Shape, traffic::fetch},
    runner::{Case, Scope, Suite},
    shared_cluster::REPLY_TIMEOUT,
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(30);
/// The release of RHEL 9.6, which has the BPF features of Linux 6.12.
const RHEL: &str = "5.14.0-570.12.1.el9_6.x86_64";
/// Shell commands that change what the agent reads about the kernel. The first reads the release from the file `$0`.
const REPLACE_RELEASE: &str = r#"mount --bind "$0" /proc/sys/kernel/osrelease"#;
const HIDE_BTF: &str = "mount -t tmpfs none /sys/kernel/btf";

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "only_kernel_that_rejects_datapath_stops_agent_and_no_service_fails", rejected)
            .limit(180),
    ]
}

/// The Service's only pod is on n2, whose agent is replaced.
fn rejected(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    for node in ["n1", "n2"] {
        cluster.start_kube_proxy(node)?;
    }
    cluster.pin_leader("n1")?;
    let pods = cluster.add_pods(&[2])?;
    let vip = cluster.serve("web", &pods)?;
    ensure_serves(&cluster, vip, "dsr")?;
    // Debian mounts the lab's own directory with `noexec`.
    let directory = tempfile::tempdir()?;
    let unloadable = directory.path().join("announcer");
    write_unloadable_agent(&unloadable)?;

    // In an upgrade, the old datapath keeps forwarding.
    replace_agent(&mut cluster, &unloadable, "true")?;
    wait_for("the agent reports the rejection", WITHIN, || {
        cluster.agents["n2"].has_problem(ProblemKind::AttachFailed, "GPL")
    })?;
    ensure!(has_heartbeat(&cluster)?, "the Lease of a node with a datapath was deleted");
    send_requests(&cluster, vip)?;

    // After a reboot, the node has a Lease but no datapath. The kubelet restarts the agent whenever it exits.
    cluster.agent("n2")?.kill();
    let cleanup = cluster.agents["n2"].cli(&["cleanup"])?;
    ensure!(cleanup.status.success(), "{cleanup:?}");
    for (script, facts) in [(REPLACE_RELEASE, [RHEL, "6.1"]), (HIDE_BTF, ["BTF", "GPL"]), ("true", ["GPL", "6.1"])] {
        replace_agent(&mut cluster, &unloadable, script)?;
        let agent = cluster.agent("n2")?;
        ensure!(agent.wait_end(WITHIN)?.code() == Some(1), "{}", agent.log());
        let log = agent.log();
        ensure!(log.lines().count() == 1 && facts.iter().all(|fact| log.contains(fact)), "{log}");
        ensure!(!has_heartbeat(&cluster)?, "the node still has a Lease");
        let tables = cluster.lab.node(2).namespace.text("nft list tables")?;
        ensure!(!tables.contains("announcer"), "the agent left nftables rules: {tables}");
        ensure_serves(&cluster, vip, "passthrough")?;
    }

    replace_agent(&mut cluster, &agent::binary()?, REPLACE_RELEASE)?;
    cluster.wait_agents().context("with an old version number")?;
    ensure_serves(&cluster, vip, "dsr")
}

/// Writes a copy of the agent whose eBPF object has another licence, so that the verifier rejects its helper calls.
fn write_unloadable_agent(path: &Path) -> anyhow::Result<()> {
    fs::copy(agent::binary()?, path)?;
    let status =
        Command::new("sed").env("LC_ALL", "C").args(["-i", "s,Dual MIT/GPL,Not a GPL...,g"]).arg(path).status()?;
    ensure!(status.success(), "sed failed ({status})");
    Ok(())
}

/// Replaces n2's agent with `binary`, which starts with an empty log, after `script` has run in its mount namespace.
fn replace_agent(cluster: &mut Cluster, binary: &Path, script: &str) -> anyhow::Result<()> {
    let previous = cluster.agent("n2")?;
    previous.kill();
    fs::remove_file(previous.log_path())?;
    let (node, release) = (cluster.lab.node(2), cluster.lab.run.directory().join("osrelease"));
    fs::write(&release, RHEL)?;
    let mut command = node.namespace.command("unshare");
    command.args(["--mount", "sh", "-c", &format!(r#"{script} && exec "$@""#)]).arg(release).arg(binary);
    let agent = Agent::start_command(command, &cluster.lab, node, &cluster.control.agent_kubeconfig("n2")?, &[])?;
    cluster.agents.insert("n2".to_owned(), agent);
    Ok(())
}

fn has_heartbeat(cluster: &Cluster) -> anyhow::Result<bool> {
    Ok(cluster.api().get(Kind::Lease, Some(SYSTEM), &names::node_lease("n2"))?.is_some())
}

/// Checks that `status` shows the Service in this forwarding mode and not as unreachable, and that requests succeed.
fn ensure_serves(cluster: &Cluster, vip: Ipv4Addr, mode: &str) -> anyhow::Result<()> {
    wait_for(&format!("the Service is in {mode} mode"), WITHIN, || {
        let service = &cluster.agents["n1"].json("status")?["services"][0];
        ensure!(service["forwarding"]["mode"] == mode && service["health"] != "unreachable", "{service}");
        Ok(true)
    })?;
    cluster.wait_served(vip)?;
    send_requests(cluster, vip)
}

fn send_requests(cluster: &Cluster, vip: Ipv4Addr) -> anyhow::Result<()> {
    (0..30).try_for_each(|_| fetch(cluster.lab.client(), (vip, 80).into(), REPLY_TIMEOUT).map(drop))
}
