//! Tests migrating Gateways from Cilium to announcer while clients connect to them continuously.
//!
//! With Cilium, every node serves a Gateway's IP, and the holder of its Lease answers ARP. The test simulates both with
//! local routes and ARP sysctls on the nodes.

use std::{net::Ipv4Addr, time::Duration};

use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{
    WITHIN, adopt, commands, install, installation::cilium, items, run, verdicts::ensure_truthful, write_commits,
};
use crate::{
    lab::coexistence::cilium_gateway::{Slice, gateway_labels},
    support::{
        cluster::{Cluster, pool_address},
        kube::{
            Kind,
            objects::{self, NAMESPACE},
        },
        lab::{
            Process, Shape,
            traffic::{Held, Prober},
            wire::arp_answers,
        },
        pages::Terminal,
        runner::{Scope, skip},
        wait::wait_for,
    },
};

/// The node from which Cilium announces the IPs of all Gateways.
///
/// If announcer elected new leaders, this node would get at most two of the Gateways. The test can therefore detect
/// whether announcer keeps the node that Cilium chose.
const HOLDER: u8 = 1;
/// Maximum request latency. It is shorter than the initial SYN retransmission timeout, so that a single lost packet
/// fails the test.
const MAX_DELAY: Duration = Duration::from_millis(900);
/// Maximum time until a stale connection is reset.
///
/// For 3 s after a Maglev table change, the nodes drop TCP segments that have no entry in the flow table. After that,
/// they answer the next retransmission with a reset.
const RESET_WITHIN: Duration = Duration::from_secs(20);
const PROBE_INTERVAL: Duration = Duration::from_millis(40);
const CONNECTIONS: usize = 20;

pub(super) fn migrate(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 1 })?;
    // The other Services have no endpoints, so the wait for them would fail.
    let mut installation = cilium();
    installation.services.clear();
    let terminal = install(&cluster, &installation)?;
    let cilium_ips = [12, 13, 14].map(pool_address);
    let envoys = pool_address(15);
    let _envoys = simulate_cilium(&cluster, &[&cilium_ips[..], &[envoys]].concat())?;
    cilium_ips
        .iter()
        .zip(Slice::ALL)
        .try_for_each(|(address, slice)| create_cilium_gateway(&cluster, *address, slice))?;
    service(&cluster, "envoy-home", json!({"gateway.envoyproxy.io/owning-gateway-name": "home"}), envoys)?;
    let pods = cluster.add_pods(&[2, 3])?;
    cluster.set_pods("envoy-home", &pods)?;
    cluster.restart_agents(&[])?;

    let clients: anyhow::Result<Vec<_>> = cilium_ips.iter().map(|address| Client::start(&cluster, *address)).collect();
    let (clients, envoy_client) = (clients?, Client::start(&cluster, envoys)?);
    let open =
        |address: &Ipv4Addr| Held::open(cluster.lab.client(), (*address, 80).into(), CONNECTIONS, PROBE_INTERVAL * 5);
    let held: Vec<Held> = cilium_ips.iter().map(open).collect::<anyhow::Result<_>>()?;

    let watch = watch_addresses(&cluster, &terminal, &format!("cilium-gateway-{}", name_of(cilium_ips[0])))?;

    let commits: Vec<Value> = items(&write_commits(&terminal, "cilium")?["commits"]).cloned().collect();
    ensure!(commits.len() == 3, "{commits:?}");
    let client = cluster.lab.client().clone();
    adopt(&mut cluster, &terminal, &commits, &client)?;
    run(&terminal, commands(&commits[2]))?;
    set_announced_by_cilium(&cluster, false)?;
    ensure_truthful(&cluster, &client, "commit 3")?;

    for address in cilium_ips.into_iter().chain([envoys]) {
        let leader = cluster.node(&cluster.leader(address)?)?;
        ensure!(address == envoys || leader.number == HOLDER, "{address} has moved to {}", leader.name);
        wait_for("only announcer's leader answers ARP", WITHIN, || {
            let answers = arp_answers(cluster.lab.client(), address, Duration::from_millis(300))?;
            Ok(!answers.is_empty() && answers.iter().all(|answer| answer.sender_mac == leader.mac))
        })?;
    }
    for held in held {
        let report = held.finish()?;
        ensure!(report.broken.is_empty(), "connections broke: {:?}", report.broken);
    }
    for client in clients {
        let (reset, summary) = client.finish()?;
        ensure!(reset == 0, "{summary}");
    }
    // Envoy Gateway's traffic now goes to its pods, which reset the connections that were open before.
    let (_, summary) = envoy_client.finish()?;
    scope.note(format!("Cilium's Gateways lost nothing; Envoy Gateway: {summary}"));

    let shown = watch.log();
    ensure!(shown.lines().count() > 1, "the watch saw no update from announcer: {shown}");
    ensure!(shown.lines().all(|line| line == cilium_ips[0].to_string()), "the Service's addresses were {shown:?}");

    // The remaining policies are now applied, so the Gateway can fail over.
    let holder = cluster.lab.node(HOLDER).name.clone();
    cluster.api().delete(Kind::Node, None, &holder)?;
    wait_for("another node is the Gateway's leader", WITHIN, || Ok(cluster.leader(cilium_ips[0])? != holder))
}

/// Starts a process that prints the Service's IPs whenever the Service changes.
fn watch_addresses(cluster: &Cluster, terminal: &Terminal, service: &str) -> anyhow::Result<Process> {
    let template = r#"{.status.loadBalancer.ingress[*].ip}{"\n"}"#;
    let command = terminal.command(&format!("exec kubectl get service {service} -w -o jsonpath='{template}'"))?;
    let watch = Process::start(cluster.lab.run, "watch", command)?;
    wait_for("the Service is watched", WITHIN, || Ok(!watch.log().is_empty()))?;
    Ok(watch)
}

/// Simulates Cilium's L2 announcements: every node serves `addresses`, but only the Lease holder answers ARP for them.
fn simulate_cilium(cluster: &Cluster, addresses: &[Ipv4Addr]) -> anyhow::Result<Vec<Process>> {
    cluster.api().apply(&json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cilium-config", "namespace": "kube-system"},
        "data": {"enable-l2-announcements": "true"},
    }))?;
    let mut envoys = Vec::new();
    for node in &cluster.lab.nodes {
        node.namespace.sysctl("ipv4/conf/eth0/arp_ignore", "1")?;
        // Otherwise, the node's own ARP requests would use the VIP as their sender address and update the clients'
        // caches.
        node.namespace.sysctl("ipv4/conf/eth0/arp_announce", "2")?;
        let routes: Vec<String> = addresses.iter().map(|address| format!("route add local {address} dev lo")).collect();
        node.namespace.ip(&routes)?;
        let mut command = node.namespace.command("/proc/self/exe");
        command.args(["pod", "--name", &node.name, "--port", "80"]);
        envoys.push(Process::start(cluster.lab.run, &format!("envoy-{}", node.name), command)?);
    }
    wait_for("every Envoy listens", WITHIN, || Ok(envoys.iter().all(|process| !process.log().is_empty())))?;
    set_announced_by_cilium(cluster, true)?;
    Ok(envoys)
}

fn set_announced_by_cilium(cluster: &Cluster, is_announced: bool) -> anyhow::Result<()> {
    cluster.lab.node(HOLDER).namespace.sysctl("ipv4/conf/eth0/arp_ignore", if is_announced { "0" } else { "1" })
}

/// Creates a Service with an IP that Cilium assigned, and the Lease that Cilium uses to announce that IP (Cilium 1.18,
/// pkg/l2announcer).
fn service(cluster: &Cluster, name: &str, labels: Value, address: Ipv4Addr) -> anyhow::Result<()> {
    let api = cluster.api();
    let mut service = objects::service(name);
    (service["metadata"]["labels"], service["spec"]["loadBalancerClass"]) = (labels, Value::Null);
    api.apply(&service)?;
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}});
    api.merge(Kind::Service, (Some(NAMESPACE), name), status, true)?;
    api.apply(&json!({
        "kind": "Lease",
        "metadata": {"name": format!("cilium-l2announce-{NAMESPACE}-{name}"), "namespace": "kube-system"},
        "spec": {"holderIdentity": cluster.lab.node(HOLDER).name},
    }))
    .map(drop)
}

/// Returns the name of the Gateway with this IP.
fn name_of(address: Ipv4Addr) -> String {
    format!("home-{}", address.octets()[3])
}

/// Creates the Service, Lease and EndpointSlice of a Cilium Gateway.
fn create_cilium_gateway(cluster: &Cluster, address: Ipv4Addr, slice: Slice) -> anyhow::Result<()> {
    let gateway = name_of(address);
    let name = format!("cilium-gateway-{gateway}");
    service(cluster, &name, gateway_labels(&gateway), address)?;
    slice.write(cluster, &name, gateway_labels(&gateway))
}

/// A client that continuously sends ARP requests for an IP and opens connections to it.
struct Client {
    address: Ipv4Addr,
    prober: Prober,
    arping: Process,
}

impl Client {
    fn start(cluster: &Cluster, address: Ipv4Addr) -> anyhow::Result<Self> {
        let client = cluster.lab.client();
        if !String::from_utf8_lossy(&client.output("arping --help")?.stdout).contains("-W") {
            return skip("this arping has no flag -W, so it is probably that of iputils; install the package arping");
        }
        cluster.wait_served(address)?;
        let mut arping = client.command("arping");
        arping.args(["-i", "eth0", "-W", &PROBE_INTERVAL.as_secs_f64().to_string(), &address.to_string()]);
        let arping = Process::start(cluster.lab.run, &format!("arping-{address}"), arping)?;
        Ok(Self { address, prober: Prober::start(client, (address, 80).into(), PROBE_INTERVAL, RESET_WITHIN), arping })
    }

    /// Stops the client. Returns the number of in-progress connections that were reset, and a summary. Fails if an ARP
    /// request went unanswered or a new connection failed.
    fn finish(mut self) -> anyhow::Result<(usize, String)> {
        let report = self.prober.finish()?;
        let lost = report.lost();
        let are_reset = lost.iter().all(|probe| probe.result.as_ref().is_err_and(|why| why.contains("reset")));
        let are_at_once =
            lost.first().zip(lost.last()).is_none_or(|(first, last)| last.begun - first.begun < MAX_DELAY);
        let are_prompt = report.probes.iter().all(|probe| probe.result.is_err() || probe.took < MAX_DELAY);
        ensure!(are_reset && are_at_once && are_prompt, "requests to {} failed: {}", self.address, report.summary());
        self.arping.signal(Signal::SIGINT)?;
        self.arping.wait(WITHIN)?;
        let log = self.arping.log();
        let counts =
            log.lines().find(|line| line.contains("packets transmitted")).context("arping printed no statistics")?;
        let numbers: Vec<usize> = counts.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        // The last reply may still be in flight.
        ensure!(matches!(numbers[..], [sent, answered, ..] if answered > 0 && answered + 1 >= sent), "ARP: {counts}");
        Ok((lost.len(), format!("{}: {}", self.address, report.summary())))
    }
}
