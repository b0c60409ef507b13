//! Tests `kubectl announcer connectivity test` in a dual-stack cluster.
//!
//! The lab has no controller manager, so the cases write the Deployment's status and the EndpointSlices themselves.

use std::{fs, net::IpAddr, path::PathBuf, time::Duration};

use announcer_core::state::Family;
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, POOL_V6, Plugin},
    kube::{
        Kind,
        objects::{self, State},
    },
    lab::{Process, kernel},
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::wait_for,
};

const NAMESPACE: &str = "announcer-connectivity-test";
const SERVICES: [&str; 4] = ["cluster", "local", "affinity", "dual-stack"];
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn cases() -> Vec<Case> {
    let case = |name, run: fn(&mut Scope) -> _| Case::new(Suite::Lab, name, run).group("plugin").limit(180);
    vec![
        case("plugin_connectivity_test_deletes_only_its_own_namespace_on_interrupt", interrupt),
        case("plugin_connectivity_test_moves_ipv4_and_ipv6_leaders", move_leaders).long(),
        case("plugin_connectivity_test_fails_for_services_without_endpoints", no_endpoints).long(),
    ]
}

/// Starts the test and waits until it has created its objects.
fn start(cluster: &Cluster, plugin: &Plugin, name: &str, flags: &[&str]) -> anyhow::Result<Process> {
    let mut command = plugin.command(&[&["connectivity", "test"], flags].concat())?;
    command.arg("--report").arg(report_file(cluster, name));
    let test = Process::start(cluster.lab.run, name, command)?;
    let created = || Ok(cluster.api().list(Kind::Service, Some(NAMESPACE))?.len() == SERVICES.len());
    wait_for("the test has created its Services", TIMEOUT, created).with_context(|| test.log())?;
    Ok(test)
}

fn report_file(cluster: &Cluster, name: &str) -> PathBuf {
    cluster.lab.run.directory().join(format!("{name}.md"))
}

/// Checks that the report of the run `name` has all `facts`, and no address or name.
fn check_report(cluster: &Cluster, name: &str, facts: &[&str]) -> anyhow::Result<()> {
    let report = fs::read_to_string(report_file(cluster, name))?;
    for fact in facts {
        ensure!(report.contains(fact), "the report lacks {fact:?}:\n{report}");
    }
    for word in report.split(|c: char| !c.is_alphanumeric() && !".:".contains(c)) {
        let is_address = word.matches('.').count() > 2 || word.matches(':').count() > 1;
        let is_name = cluster.agents.contains_key(word) || word.contains("eth0") || word.contains("private");
        ensure!(!is_address && !is_name, "the report reveals {word}:\n{report}");
    }
    Ok(())
}

/// Creates a CNI's DaemonSet and a node's system information, with private names around the facts to report.
fn describe_software(cluster: &Cluster) -> anyhow::Result<()> {
    let container = json!({"name": "private", "image": "private.example/flannel:v0.27.4-private"});
    let labels = json!({"app": "private"});
    let template = json!({"metadata": {"labels": labels}, "spec": {"containers": [container]}});
    let daemon_set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": "private"},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    });
    let file = cluster.lab.run.directory().join("cni.json");
    fs::write(&file, daemon_set.to_string())?;
    cluster.control.kubectl_checked(&["-n", NAMESPACE, "create", "-f", &file.display().to_string()])?;
    let info = json!({"osImage": "Talos (v1.11.2-private)", "architecture": "arm64"});
    cluster.api().merge(Kind::Node, (None, "n1"), json!({"status": {"nodeInfo": info}}), true).map(drop)
}

fn report_pods_ready(cluster: &Cluster) -> anyhow::Result<()> {
    let status = r#"--patch={"status": {"replicas": 3, "readyReplicas": 3}}"#;
    let patch = ["-n", NAMESPACE, "patch", "deployment/test", "--subresource=status", "--type=merge", status];
    cluster.control.kubectl_checked(&patch).map(drop)
}

fn is_terminating(cluster: &Cluster) -> anyhow::Result<bool> {
    let namespace = cluster.api().get(Kind::Namespace, None, NAMESPACE)?.context("the namespace does not exist")?;
    Ok(namespace["status"]["phase"] == "Terminating")
}

/// Checks that the test has deleted its namespace, and completes the deletion as the namespace controller would.
fn finalize(cluster: &Cluster) -> anyhow::Result<()> {
    ensure!(is_terminating(cluster)?, "the test did not delete its namespace");
    cluster.control.kubectl_checked(&[
        "-n",
        NAMESPACE,
        "delete",
        "services,deployments,daemonsets,endpointslices",
        "--all",
    ])?;
    let file = cluster.lab.run.directory().join("namespace.json");
    fs::write(&file, json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": NAMESPACE}}).to_string())?;
    let path = format!("/api/v1/namespaces/{NAMESPACE}/finalize");
    cluster.control.kubectl_checked(&["replace", "--raw", &path, "-f", &file.display().to_string()])?;
    wait_for("the namespace is gone", TIMEOUT, || Ok(cluster.api().get(Kind::Namespace, None, NAMESPACE)?.is_none()))
}

fn interrupt(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let plugin = Plugin::new(cluster)?;
    let mut test = start(cluster, &plugin, "interrupted", &[])?;
    let second = plugin.run(&["connectivity", "test"])?;
    let stderr = String::from_utf8_lossy(&second.stderr);
    ensure!(second.status.code() == Some(2) && stderr.contains("kubectl delete namespace"), "{second:?}");
    ensure!(!is_terminating(cluster)?, "the second test deleted the first test's namespace");
    test.signal(Signal::SIGINT)?;
    let status = test.wait(TIMEOUT)?;
    ensure!(status.code() == Some(130), "{status}: {}", test.log());
    finalize(cluster)
}

fn no_endpoints(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let plugin = Plugin::new(cluster)?;
    let mut test = start(cluster, &plugin, "no-endpoints", &["--timeout", "2s"])?;
    describe_software(cluster)?;
    report_pods_ready(cluster)?;
    let (status, log) = (test.wait(3 * TIMEOUT)?, test.log());
    let has_failed = |service| log.lines().any(|line| line.starts_with("FAILED") && line.contains(service));
    ensure!(status.code() == Some(1) && SERVICES.into_iter().all(has_failed), "{status}: {log}");
    let node = concat!("| 1 | ", env!("CARGO_PKG_VERSION"), " | Talos 1.11.2 |");
    let interface = format!("arm64 | veth, MTU 1500, {}", kernel::tc_mode_name());
    let facts = ["Kubernetes: 1.", "Flannel 0.27.4", node, &interface, "FAILED", "NoEndpoints"];
    check_report(cluster, "no-endpoints", &facts)?;
    finalize(cluster)
}

fn move_leaders(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let (cluster, api) = (&served.cluster, served.cluster.api());
    api.apply(&objects::pool("lan6", json!([{"cidr": POOL_V6}])))?;
    let plugin = Plugin::new(cluster)?;
    let mut test = start(cluster, &plugin, "move-leaders", &["--move-leader"])?;
    let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
    for (service, family) in SERVICES.map(|name| (name, Family::V4)).into_iter().chain([("dual-stack", Family::V6)]) {
        let mut slice = objects::slice_of(service, &pods, family);
        slice["metadata"]["namespace"] = NAMESPACE.into();
        slice["ports"][0]["name"] = "tcp".into();
        slice["ports"][1]["name"] = "udp".into();
        api.apply(&slice)?;
    }
    let mut vips: Vec<IpAddr> = Vec::new();
    wait_for("the dual-stack Service has two IPs", TIMEOUT, || {
        let service = api.get(Kind::Service, Some(NAMESPACE), "dual-stack")?.unwrap_or_default();
        let ingress = service["status"]["loadBalancer"]["ingress"].as_array().cloned().unwrap_or_default();
        vips = ingress.iter().filter_map(|one: &Value| one["ip"].as_str()?.parse().ok()).collect();
        Ok(vips.len() == 2)
    })?;
    let leaders = || vips.iter().map(|vip| cluster.leader(*vip)).collect::<anyhow::Result<Vec<_>>>();
    let (before, unrelated) = (leaders()?, cluster.leader(served.vip)?);
    report_pods_ready(cluster)?;

    let (status, log) = (test.wait(4 * TIMEOUT)?, test.log());
    ensure!(status.success(), "{status}: {log}");
    for ((vip, before), after) in vips.iter().zip(before).zip(leaders()?) {
        let facts = [&vip.to_string(), &before, &after, "move-leader"];
        let is_reported = log.lines().any(|line| line.starts_with("ok") && facts.iter().all(|it| line.contains(it)));
        ensure!(before != after && is_reported, "the leader of {vip} was {before} and is {after}: {log}");
    }
    ensure!(cluster.leader(served.vip)? == unrelated, "the test moved an unrelated VIP");
    check_report(cluster, "move-leaders", &["| local:53 | IPv4 | ok |", "| move-leader | IPv6 | ok |"])?;
    finalize(cluster)
}
