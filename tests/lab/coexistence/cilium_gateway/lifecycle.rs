//! Tests a Gateway while Cilium starts, restarts, fails, and announces the same IP.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use serde_json::json;

use super::{
    Slice, TIMEOUT,
    failover::{NAME, PORT, create_service, wait_balanced},
    gateway_labels,
};
use crate::support::{
    cluster::{
        Cluster, POOL_V6,
        cilium::{self, HealthPort},
    },
    kube::{Kind, objects},
    lab::{
        Shape,
        foreign::{Foreign, Place},
        kernel,
        traffic::Prober,
        wire::answer_arp,
    },
    runner::Scope,
    shared_cluster::Served,
    wait::wait_for,
};

const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// Number of connections that span three of the agents' health checks, and the delay of a status update.
const PROBES: usize = 120;
/// Maximum number of ARP requests in the bursts that a leader sends 1, 2 and 4 s apart before it stops.
const MAX_ANNOUNCEMENTS: usize = 30;

/// Checks that new connections keep succeeding, on exactly these nodes.
fn ensure_served_by(cluster: &Cluster, vip: IpAddr, nodes: &[&str]) -> anyhow::Result<()> {
    let prober = Prober::start(cluster.lab.client(), SocketAddr::new(vip, PORT), PROBE_INTERVAL, TIMEOUT / 4);
    wait_for("the connections have been made", 3 * TIMEOUT, || Ok(prober.made() >= PROBES))?;
    let report = prober.finish()?;
    ensure!(report.lost().is_empty() && report.pods().keys().eq(nodes), "expected {nodes:?}: {}", report.summary());
    Ok(())
}

pub(super) fn startup(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 2, clients: 1 })?;
    cilium::configure(cluster.api())?;
    cluster.start()?;
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
    let (running, booting, client) = (cluster.lab.node(1), cluster.lab.node(2), cluster.lab.client());
    let _envoys = [cilium::start_envoy(scope.run, running)?, cilium::start_envoy(scope.run, booting)?];
    let _cilium = (HealthPort::start(running)?, cilium::attach(&cluster.lab, running)?);
    cilium::redirect(running, PORT)?;
    let vips = create_service(&cluster, json!({}))?;
    cluster.move_leader(&vips, "n1")?;
    wait_balanced(client, &vips, &["n1"])?;

    cluster.pin_leader("n2")?;
    cilium::pin_maps(&cluster.lab, booting)?;
    let _monitor = Foreign::named(&booting.namespace, "eth0", Place::TcxIngress, "monitor")?;
    let health = HealthPort::start(booting)?;
    ensure_served_by(&cluster, vips[0], &["n1"])?;
    let program = cilium::attach(&cluster.lab, booting)?;
    ensure_served_by(&cluster, vips[0], &["n1"])?;
    ensure!(cluster.leader(vips[0])? == "n1", "the VIP moved to a node without the redirect");
    cilium::redirect(booting, PORT)?;
    // This wait is shorter than the timeout of the probe.
    wait_balanced(client, &vips, &["n1", "n2"])?;
    cluster.move_leader(&vips, "n2")?;

    // Cilium restarts, and a firewall drops the probe.
    drop(health);
    wait_balanced(client, &vips, &["n1"])?;
    cilium::remove_redirect(booting)?;
    let _health = HealthPort::start(booting)?;
    ensure_served_by(&cluster, vips[0], &["n1"])?;
    let firewall = format!("type filter hook output priority 0 ; tcp dport {PORT} drop ;");
    booting.namespace.text(&format!("nft table inet firewall {{ chain output {{ {firewall} }} ; }}"))?;
    cilium::redirect(booting, PORT)?;
    wait_for("the probe times out", 3 * TIMEOUT, || wait_balanced(client, &vips, &["n1", "n2"]).map(|()| true))?;

    drop(program);
    wait_balanced(client, &vips, &["n1"])
}

/// A traffic monitor attaches its program before Cilium does.
pub(super) fn foreign_program(scope: &mut Scope) -> anyhow::Result<()> {
    kernel::require_tcx()?;
    let cluster = &Served::on_one_node(scope)?.cluster;
    cilium::configure(cluster.api())?;
    let mut service = objects::service(NAME);
    service["metadata"]["labels"] = gateway_labels("home");
    service["spec"]["ports"] = json!([{"name": "port-80", "protocol": "TCP", "port": PORT}]);
    cluster.api().apply(&service)?;
    Slice::Linked.write(cluster, NAME, gateway_labels("home"))?;
    let result = attach_monitor_and_cilium(cluster);
    cluster.api().delete(Kind::Service, Some(objects::NAMESPACE), NAME)?;
    cluster.api().delete(Kind::EndpointSlice, Some(objects::NAMESPACE), NAME)?;
    cluster.api().delete(Kind::ConfigMap, Some("kube-system"), "cilium-config")?;
    result
}

/// Each step changes the agent's verdict, so that no wait can succeed because the agent has not looked yet.
fn attach_monitor_and_cilium(cluster: &Cluster) -> anyhow::Result<()> {
    let node = cluster.lab.node(1);
    let _health = HealthPort::start(node)?;
    wait_attached(cluster, false).context("the interface has no other program")?;
    let _monitor = Foreign::named(&node.namespace, "eth0", Place::TcxIngress, "monitor")?;
    wait_attached(cluster, true).context("Cilium's pins are not visible, so any program counts")?;
    cilium::pin_maps(&cluster.lab, node)?;
    wait_attached(cluster, false).context("Cilium is starting")?;
    let program = cilium::attach(&cluster.lab, node)?;
    wait_attached(cluster, true).context("Cilium has attached its program")?;
    drop(program);
    wait_attached(cluster, false).context("only the monitor's program is left")
}

/// Waits until `status` on n1 shows whether Cilium's program is attached.
fn wait_attached(cluster: &Cluster, is_attached: bool) -> anyhow::Result<()> {
    let what = if is_attached { "Cilium counts as attached" } else { "status reports CiliumNotAttached" };
    wait_for(what, TIMEOUT, || {
        let problems = cluster.agents["n1"].cluster_problems()?;
        let is_reported =
            problems.as_array().into_iter().flatten().any(|problem| problem["kind"] == "CiliumNotAttached");
        ensure!(is_reported != is_attached, "the problems are {problems}");
        Ok(true)
    })
}

pub(super) fn failover_and_outage(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
    let nodes = &cluster.lab.nodes;
    nodes.iter().try_for_each(|node| cilium::redirect(node, PORT))?;
    let envoys = nodes.iter().map(|node| cilium::start_envoy(scope.run, node)).collect::<anyhow::Result<Vec<_>>>()?;
    let vips = create_service(&cluster, json!({}))?;
    cluster.move_leader(&vips, "n1")?;
    wait_balanced(cluster.lab.client(), &vips, &["n1", "n2"])?;

    let lapses = cilium::follow_service(cluster.api(), (NAME, PORT), nodes, || {
        cluster.move_leader(&vips, "n2")?;
        ensure_served_by(&cluster, vips[0], &["n1", "n2"])
    })?;
    ensure!(lapses == 0, "the failover caused {lapses} updates of the Service");

    // During a migration, Cilium still announces the IP from another node.
    let IpAddr::V4(vip) = vips[0] else { bail!("the first of {vips:?} is not an IPv4 address") };
    let announcements = answer_arp(&nodes[0].namespace, vip, Duration::from_secs(11), MAX_ANNOUNCEMENTS)?;
    ensure!((1..=MAX_ANNOUNCEMENTS).contains(&announcements), "the leader sent {announcements} announcements");
    scope.note(format!("the leader stopped after {announcements} ARP announcements"));

    drop(envoys);
    wait_for("the Gateway is unreachable", TIMEOUT, || {
        let service = &cluster.agents["n1"].items("services")?[0];
        ensure!(service["health"] == "unreachable" && service["problems"][0]["kind"] == "EnvoyDown", "{service}");
        Ok(true)
    })
}
