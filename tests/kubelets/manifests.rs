//! Checks what the manifests install on a node, and that uninstalling removes all of it.

use std::{fs, path::Path, thread, time::Duration};

use anyhow::{Context, anyhow, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::json;

use super::{
    kubernetes::{Kubernetes, WEB},
    late,
    load::REQUEST_TIMEOUT,
    operator::Operator,
};
use crate::support::{
    cluster::SYSTEM,
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::{Node, cgroups, client_address, traffic, wire},
    pages::{Terminal, blocks::REMOVE_OPERATORS_ROLE},
    runner::Scope,
    wait::wait_for,
};

/// Value of the PriorityClass system-node-critical.
const PRIORITY: u64 = 2_000_001_000;
/// Bit mask of CAP_NET_ADMIN, CAP_NET_RAW, CAP_PERFMON and CAP_BPF.
const CAPABILITIES: u64 = 1 << 12 | 1 << 13 | 1 << 38 | 1 << 39;

/// Maximum memory, in MiB, that an agent and its BPF maps may use on a node with up to four CPUs. The value applies to
/// a pod with a memory limit of 96 MiB.
const MAX_MEMORY_MIB: u64 = 48;
const SERVICES: usize = 10;

pub(super) fn run(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let pods = kubernetes.get(&["pods", "--namespace", SYSTEM])?;
    let pods = pods["items"].as_array().context("no list of pods")?;
    ensure!(pods.len() == kubernetes.cluster.lab.nodes.len(), "unexpected number of agents: {}", pods.len());
    for pod in pods {
        let status = &pod["status"]["containerStatuses"][0];
        ensure!(status["ready"] == true && status["restartCount"] == 0, "{}: {status}", pod["metadata"]["name"]);
        ensure!(pod["spec"]["priority"] == PRIORITY, "{}: {}", pod["metadata"]["name"], pod["spec"]["priority"]);
    }
    for number in 1..SERVICES {
        let mut service = objects::service(&format!("idle-{number}"));
        service["spec"]["selector"] = json!({"app": "web"});
        kubernetes.cluster.api().apply(&service)?;
    }
    for number in 1..SERVICES {
        kubernetes.cluster.address(&format!("idle-{number}"), Duration::from_secs(30))?;
    }
    let mut most = 0;
    for node in &kubernetes.cluster.lab.nodes {
        let agent = agent(kubernetes, node)?;
        let status = fs::read_to_string(format!("/proc/{agent}/status"))?;
        let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next());
        let rights = u64::from_str_radix(field("CapEff:").context("no capabilities")?, 16)?;
        ensure!(rights == CAPABILITIES, "the agent on {} has unexpected capabilities {rights:#x}", node.name);
        // Seccomp mode 2 is SECCOMP_MODE_FILTER.
        let confined = (field("NoNewPrivs:"), field("Seccomp:"));
        ensure!(
            confined == (Some("1"), Some("2")),
            "the agent on {} has (NoNewPrivs, Seccomp) = {confined:?}",
            node.name
        );
        ensure!(
            node.programs("eth0")?.counts() == [0, 1, 1],
            "unexpected programs on {}: {:?}",
            node.name,
            node.programs("eth0")?
        );
        // One map takes 1 MiB per CPU. Memory that is needed only during startup is freed shortly afterwards.
        let processors = aya::util::nr_cpus().map_err(|(file, error)| anyhow!("{file}: {error}"))? as u64;
        let allowed = MAX_MEMORY_MIB + processors.saturating_sub(4);
        let mut used = 0;
        wait_for(&format!("the agent uses at most {allowed} MiB"), Duration::from_secs(30), || {
            used = cgroups::memory(agent)? >> 20;
            Ok(used <= allowed)
        })
        .with_context(|| format!("the agent on {} uses {used} MiB", node.name))?;
        most = most.max(used);
    }
    for number in 1..SERVICES {
        kubernetes.cluster.api().delete(Kind::Service, Some(NAMESPACE), &format!("idle-{number}"))?;
    }
    // This is the command from the installation guide.
    wait_for("announcer status lists the nodes and reports no problems", Duration::from_secs(10), || {
        let command = ["--namespace", SYSTEM, "exec", "ds/announcer", "--", "announcer", "status"];
        let status = kubernetes.kubectl(&command)?;
        ensure!(status.contains("No problems.") && status.contains("n3"), "announcer status: {status}");
        Ok(true)
    })?;
    let answer = traffic::fetch(kubernetes.cluster.lab.client(), kubernetes.http()?, REQUEST_TIMEOUT)?;
    ensure!(answer.client.ip() == client_address(1), "the pod sees source address {}", answer.client);
    let known = kubernetes.pod_names(NAMESPACE, "app=web", None)?;
    ensure!(known.contains(&answer.pod), "the reply came from {}, which is not one of {known:?}", answer.pod);
    scope.note(format!("an agent with its maps and {SERVICES} Services uses {most} MiB under a 96 MiB limit"));
    Ok(())
}

/// Checks that `kubectl announcer` works with only the permissions granted by deploy/operators.
pub(super) fn plugin(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let operator = Operator::new(kubernetes)?;
    let Operator { kubectl, path, config, .. } = &operator;
    let run = |arguments: &[&str]| operator.run(arguments);
    let expect = |arguments: &[&str], code: i32, text: &str| operator.expect(arguments, code, text);
    let vip = kubernetes.vip()?;
    expect(&["status", "--check"], 0, "3 of 3 ready")?;
    expect(&["explain", &format!("{vip}:80"), "--output", "json"], 0, r#""Connected""#)?;
    expect(&["explain", &format!("{vip}:81"), "--output", "json"], 1, "PortNotExposed")?;
    expect(&["vips"], 0, &vip.to_string())?;
    expect(&["top"], 0, &vip.to_string())?;
    let node = &kubernetes.cluster.lab.node(1).name;
    expect(&["status", "--node", node], 0, &format!("Node {node} "))?;
    let (client, http) = (kubernetes.cluster.lab.client(), kubernetes.http()?);
    let address = vip.to_string();
    let with_traffic = |arguments: &[&str]| {
        thread::scope(|threads| -> anyhow::Result<(Option<i32>, String)> {
            let command = threads.spawn(|| run(arguments));
            while !command.is_finished() {
                traffic::fetch(client, http, REQUEST_TIMEOUT)?;
            }
            command.join().map_err(|_| anyhow!("the command panicked"))?
        })
    };
    let (ended, printed) = with_traffic(&["monitor", &address, "--duration", "3s"])?;
    for part in ["forwarded to n", "delivered_known to default/web-", "reply_translated from default/web-"] {
        ensure!(ended == Some(0) && printed.contains(part), "monitor output lacks {part:?}: {printed}");
    }
    let (ended, printed) = with_traffic(&["capture", &address, "--count", "3"])?;
    ensure!(ended == Some(0) && printed.contains("tc-ingress of n"), "capture: {ended:?} {printed}");
    let mut report = kubernetes.cluster.lab.lan.command("sh");
    let archive = format!("'{}' announcer '{config}' report | tar -xzO", kubectl.display());
    let report = report.env("PATH", path).args(["-c", &archive]).output()?;
    let report = String::from_utf8_lossy(&report.stdout);
    for part in
        ["node: n1", "node: n2", "node: n3", "announcer_announced_vips 1", "BPF maps programmed", &vip.to_string()]
    {
        ensure!(report.contains(part), "the report lacks {part:?}:\n{report}");
    }
    ensure!(
        report.contains("kind: LoadBalancerIPPool")
            && !report.contains("Forbidden")
            && !report.contains("permission denied"),
        "{report}"
    );
    let key = kubernetes.get(&["secret", "announcer-peers", "--namespace", SYSTEM])?;
    let encoded = key["data"]["key"].as_str().context("the Secret has no key")?;
    let key = String::from_utf8(BASE64_STANDARD.decode(encoded)?)?;
    ensure!(!report.contains(encoded) && !report.contains(key.trim()), "the report contains the peer key");
    let mut secrets = kubernetes.cluster.lab.lan.command(kubectl);
    let secrets = secrets.args([config, "--namespace", SYSTEM, "get", "secrets"]).output()?;
    let printed = String::from_utf8_lossy(&secrets.stderr);
    ensure!(printed.contains("cannot list resource \"secrets\""), "the role can list Secrets: {printed}");
    Ok(())
}

/// Uninstalls announcer as described in docs/guides/uninstall.md and checks that nothing is left behind.
pub(super) fn removed(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let (vip, cleanup) = (kubernetes.vip()?, kubernetes.overlay("cleanup")?);
    kubernetes.kubectl(&["--namespace", SYSTEM, "delete", "ds/announcer"])?;
    // The datapath keeps serving the VIP until the cleanup runs.
    traffic::fetch(kubernetes.cluster.lab.client(), kubernetes.http()?, REQUEST_TIMEOUT)?;
    let cut_off = kubernetes.cluster.lab.node(1);
    late::cut(cut_off)?;
    kubernetes.kubectl(&["apply", "-k", &cleanup])?;
    kubernetes.rolled_out(SYSTEM, "daemonset/announcer-cleanup")?;
    for node in &kubernetes.cluster.lab.nodes {
        ensure!(
            node.programs("eth0")?.counts() == [0; 3],
            "programs are still attached on {}: {:?}",
            node.name,
            node.programs("eth0")?
        );
        let pins = files(&kubernetes.cluster.lab.bpffs(node));
        ensure!(pins.is_empty(), "objects are still pinned on {}: {pins:?}", node.name);
        let left = files(&kubernetes.machines[&node.name].path("run/announcer"));
        ensure!(left.is_empty(), "files remain on {}: {left:?}", node.name);
        let tables = node.namespace.text("nft list tables")?;
        ensure!(!tables.contains("announcer"), "nftables tables remain on {}: {tables}", node.name);
    }
    late::cleaned_up(kubernetes, cut_off)?;
    kubernetes.kubectl(&["delete", "-k", &cleanup])?;
    kubernetes.kubectl(&["delete", "--ignore-not-found", "-k", &kubernetes.overlay("base")?])?;
    Terminal::new(&kubernetes.cluster)?.run(&REMOVE_OPERATORS_ROLE.text()?)?;
    let names = kubernetes.kubectl(&["get", "crds,clusterroles,clusterrolebindings,namespaces", "--output=name"])?;
    let left: Vec<&str> = names.lines().filter(|name| name.contains("announcer")).collect();
    ensure!(left.is_empty(), "objects remain in the cluster: {left:?}");
    // As documented, the IP stays in the Service status until another controller overwrites it.
    let status = kubernetes.cluster.service_status(WEB)?;
    ensure!(status["loadBalancer"]["ingress"][0]["ip"] == json!(vip), "the Service's status is {status}");
    // Check ARP rather than TCP: kube-proxy still serves the IP to clients that have a cached ARP entry.
    let answers = wire::arp_answers(kubernetes.cluster.lab.client(), vip, REQUEST_TIMEOUT)?;
    ensure!(answers.is_empty(), "the VIP is still announced: {answers:?}");
    Ok(())
}

/// Returns the PID of the agent on a node.
pub(super) fn agent(kubernetes: &Kubernetes, node: &Node) -> anyhow::Result<u32> {
    let agent = running(kubernetes, node, "agent").into_iter().next();
    agent.with_context(|| format!("no agent is running on {}", node.name))
}

/// Returns the PIDs of the processes on a node that run `announcer SUBCOMMAND`.
pub(super) fn running(kubernetes: &Kubernetes, node: &Node, subcommand: &str) -> Vec<u32> {
    let runs = |pid: &u32| {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap_or_default();
        read("comm") == "announcer\n"
            && read("cmdline").split('\0').skip(1).find(|word| !word.starts_with('-')) == Some(subcommand)
    };
    cgroups::processes(kubernetes.cluster.lab.run, &node.name).into_iter().filter(runs).collect()
}

fn files(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path.display().to_string()] }).collect()
}
