//! Routes to the nodes' pod CIDRs.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    time::{Duration, Instant},
};

use announcer_core::{problem::ProblemKind, state::timers::DRAIN_TIMEOUT};
use anyhow::{Context, ensure};
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::{
    WITHIN,
    absences::{self, cordon},
};
use crate::{
    lab::coexistence::cilium_objects,
    support::{
        bgp::{Daemon, Routed, advertise, router::Router},
        cluster::Cluster,
        kube::{Kind, POD_CIDRS},
        lab::{POD_PORT, Process, ROUTER, lan_v6, pod_v6, traffic::UdpStream},
        runner::{Case, Scope, Suite},
        wait::wait_for,
    },
};

pub(super) fn cases() -> Vec<Case> {
    let cases = [
        Case::new(Suite::Lab, "rolling_update_loses_no_packet_on_pod_cidr_routes", rolling_update),
        Case::new(Suite::Lab, "pod_cidr_routes_follow_cilium_node_and_survive_api_faults", cluster_pool).long(),
        Case::new(Suite::Lab, "frr_with_listen_range_survives_long_reboots_with_pod_cidr_routes", |scope| {
            let mut routed = absences::cluster_behind(scope, absences::frr_with_range)?;
            advertise_pods(&routed.cluster)?;
            wait_routes(&routed, of_node)?;
            absences::long_reboots(&mut routed)
        })
        .long(),
    ];
    cases.into_iter().map(|case| case.limit(240)).collect()
}

/// Returns the IPv4 and the IPv6 pod CIDR in the Node object of node `number`.
pub(crate) fn of_node(number: u8) -> Vec<String> {
    vec![format!("10.244.{number}.0/24"), format!("fd00:244:{number:x}::/64")]
}

fn advertise_pods(cluster: &Cluster) -> anyhow::Result<()> {
    let spec = json!({"advertisements": [{"advertisementType": "PodCIDR"}]});
    cluster.api().apply(&json!({"kind": "BGPRouteAdvertisement", "metadata": {"name": "pods"}, "spec": spec})).map(drop)
}

/// Installs the CRD of CiliumNode, and gives each node a CiliumNode with the pod CIDRs that `cidrs` returns for its
/// number.
pub(crate) fn install_cilium_nodes(cluster: &Cluster, cidrs: impl Fn(u8) -> Vec<String>) -> anyhow::Result<()> {
    let definition = cilium_objects::definition("CiliumNode", "ciliumnodes", &["v2"]);
    cilium_objects::apply(cluster, "cilium-node-definition.json", &json!([definition]))?;
    let nodes = cluster.lab.nodes.iter().map(|node| {
        let spec = json!({"ipam": {"podCIDRs": cidrs(node.number)}});
        json!({"apiVersion": "cilium.io/v2", "kind": "CiliumNode", "metadata": {"name": node.name}, "spec": spec})
    });
    let nodes: Value = nodes.collect();
    wait_for("the API server accepts CiliumNodes", WITHIN, || {
        cilium_objects::apply(cluster, "cilium-nodes.json", &nodes).map(|_| true)
    })
}

/// Waits until the router's routes inside [`POD_CIDRS`] are exactly those that `cidrs` returns for each node's number,
/// each with that node as its only next hop.
pub(crate) fn wait_routes(routed: &Routed, cidrs: impl Fn(u8) -> Vec<String>) -> anyhow::Result<()> {
    let mut expected = BTreeSet::new();
    for node in &routed.cluster.lab.nodes {
        for cidr in cidrs(node.number) {
            let via = if cidr.contains(':') { IpAddr::from(lan_v6(node.address)) } else { node.address.into() };
            expected.insert(format!("{cidr} via {via}"));
        }
    }
    let routes = || -> anyhow::Result<BTreeSet<String>> {
        let [v4, v6] = POD_CIDRS;
        let router = &routed.far.router;
        let text = router.text(&format!("ip -o -4 route show root {v4}"))?
            + &router.text(&format!("ip -o -6 route show root {v6}"))?;
        let describe = |line: &str| {
            let words: Vec<&str> = line.split_whitespace().collect();
            let next_hops: Vec<&str> = words.windows(2).filter(|pair| pair[0] == "via").map(|pair| pair[1]).collect();
            format!("{} via {}", words[0], next_hops.join(" "))
        };
        Ok(text.lines().filter(|line| !line.trim().is_empty()).map(describe).collect())
    };
    wait_for(&format!("the router has {expected:?}"), WITHIN, || Ok(routes()? == expected))
        .with_context(|| format!("it has {:?}", routes()))
}

/// Records the changes of the router's kernel routes.
struct RouteMonitor(Process);

impl RouteMonitor {
    fn start(routed: &Routed) -> anyhow::Result<Self> {
        let mut command = routed.far.router.command("ip");
        command.args(["monitor", "route"]);
        Process::start(routed.cluster.lab.run, "routes", command).map(Self)
    }

    fn ensure_no_pod_route_deleted(&self) -> anyhow::Result<()> {
        let log = self.0.log();
        let is_lost = |line: &&str| line.starts_with("Deleted 10.244.") || line.starts_with("Deleted fd00:244:");
        let lost: Vec<&str> = log.lines().filter(is_lost).collect();
        ensure!(lost.is_empty(), "the router lost routes to pods: {lost:?}");
        Ok(())
    }
}

/// Waits until FRR has a session with each node that has sent its End-of-RIB and has this restart time.
fn wait_sessions(routed: &Routed, restart_seconds: u64) -> anyhow::Result<()> {
    let known = || Router::restarts_known_to_frr(&routed.cluster.lab);
    wait_for("FRR has all sessions", WITHIN, || Ok(known()? == [(restart_seconds, true); 3]))
        .with_context(|| format!("FRR reports {:?}", known()))
}

/// Makes the router the only path between the nodes' pods.
fn route_pods_through_router(routed: &Routed) -> anyhow::Result<()> {
    for interface in ["all", "eth0"] {
        routed.far.router.sysctl(&format!("ipv4/conf/{interface}/send_redirects"), "0")?;
    }
    let nodes = &routed.cluster.lab.nodes;
    for node in nodes {
        let others = nodes.iter().filter(|other| other.number != node.number);
        let replace = |cidr: String| {
            let via = if cidr.contains(':') { IpAddr::from(lan_v6(ROUTER)) } else { ROUTER.into() };
            format!("route replace {cidr} via {via}")
        };
        node.namespace.ip(&others.flat_map(|other| of_node(other.number)).map(replace).collect::<Vec<_>>())?;
    }
    Ok(())
}

fn rolling_update(scope: &mut Scope) -> anyhow::Result<()> {
    let mut routed = Routed::new(scope.run, |cluster, far| Daemon::Frr.start(cluster, far, false), json!({}), &[])?;
    let vip = routed.serve()?.ip();
    routed.wait_next_hops(vip, &[1, 2, 3])?;
    wait_sessions(&routed, 15)?;

    // The running sessions get the longer restart time, and keep their VIP routes meanwhile.
    let monitor = RouteMonitor::start(&routed)?;
    advertise_pods(&routed.cluster)?;
    wait_routes(&routed, of_node)?;
    wait_sessions(&routed, 120)?;
    ensure!(!monitor.0.log().contains(&format!("Deleted {vip} ")), "the VIP lost its route: {}", monitor.0.log());

    route_pods_through_router(&routed)?;
    let pods = &routed.cluster.pods;
    let mut streams = Vec::new();
    for (from, to) in pods.iter().zip(pods.iter().cycle().skip(1)) {
        for address in [IpAddr::from(to.address), pod_v6(to.address).into()] {
            streams.push(UdpStream::start(&from.namespace, (address, POD_PORT).into(), Duration::from_millis(10)));
        }
    }
    // Renaming the peer replaces all sessions at once.
    let rename =
        json!([{"op": "replace", "path": "/spec/bgpInstances/0/peers/0/name", "value": "renamed"}]).to_string();
    routed.cluster.control.kubectl_checked(&["patch", "bgpclusterconfig", "lab", "--type=json", "-p", &rename])?;
    for agent in routed.cluster.agents.values() {
        wait_for("the renamed session is Established", WITHIN, || {
            let session = agent.node_status()?["bgpSessions"][0].take();
            Ok(session.to_string().contains("renamed") && session["routes"] == 3)
        })?;
    }
    let label = json!({"metadata": {"labels": {"node.kubernetes.io/exclude-from-external-load-balancers": ""}}});
    routed.cluster.api().merge(Kind::Node, (None, "n3"), label, false)?;
    cordon(&routed.cluster, "n2", true)?;
    for number in 1..=3 {
        let name = format!("n{number}");
        let signalled = Instant::now();
        routed.cluster.agent(&name)?.terminate(WITHIN)?;
        ensure!(signalled.elapsed() < DRAIN_TIMEOUT, "the drain of {name} waited for the routes to its pods");
        routed.cluster.start_agent(number, &[])?;
        routed.cluster.wait_agents()?;
        wait_sessions(&routed, 120)?;
    }
    routed.wait_next_hops(vip, &[1, 2])?;
    let mut sent = 0;
    for stream in streams {
        let report = stream.finish()?;
        ensure!(report.lost.is_empty() && report.pods.len() == 1, "packets between pods were lost: {report:?}");
        sent += report.sent;
    }
    scope.note(format!("{sent} datagrams between pods were answered"));
    monitor.ensure_no_pod_route_deleted()
}

fn set_ipam_mode(cluster: &Cluster, mode: &str) -> anyhow::Result<()> {
    let metadata = json!({"name": "cilium-config", "namespace": "kube-system"});
    let config = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"ipam": mode}});
    cluster.api().apply(&config).map(drop)
}

/// Removes the agents' permission to read CiliumNodes.
fn forbid_cilium_nodes(cluster: &Cluster) -> anyhow::Result<()> {
    let role = cluster.control.kubectl_checked(&["get", "clusterrole", "announcer", "-o", "json"])?;
    let role: Value = serde_json::from_str(&role)?;
    let mut rules = role["rules"].as_array().into_iter().flatten();
    let index =
        rules.position(|rule| rule["resources"] == json!(["ciliumnodes"])).context("no rule for CiliumNodes")?;
    let patch = json!([{"op": "remove", "path": format!("/rules/{index}")}]).to_string();
    cluster.control.kubectl_checked(&["patch", "clusterrole", "announcer", "--type=json", "-p", &patch]).map(drop)
}

fn wait_finding(routed: &Routed, node: &str, fact: &str) -> anyhow::Result<()> {
    wait_for(&format!("{node} reports {fact}"), WITHIN, || {
        let problems = routed.cluster.agents[node].problems(ProblemKind::BGPConfigInvalid)?;
        Ok(problems.iter().any(|problem| problem.message.contains(fact)))
    })
}

fn cluster_pool(scope: &mut Scope) -> anyhow::Result<()> {
    let of_cilium = |number: u8| of_node(100 + number);
    let mut routed = Routed::without_agents(scope.run, |cluster, far| Daemon::Frr.start(cluster, far, false))?;
    install_cilium_nodes(&routed.cluster, of_cilium)?;
    set_ipam_mode(&routed.cluster, "multi-pool")?;
    advertise(routed.cluster.api(), json!({"peerAddress": ROUTER.to_string()}), json!({}))?;
    advertise_pods(&routed.cluster)?;
    routed.cluster.restart_agents(&[])?;
    let vip = routed.serve()?.ip();
    routed.wait_next_hops(vip, &[1, 2, 3])?;
    wait_finding(&routed, "n1", "multi-pool")?;
    wait_routes(&routed, |_| Vec::new())?;
    set_ipam_mode(&routed.cluster, "cluster-pool")?;
    wait_routes(&routed, of_cilium)?;
    wait_sessions(&routed, 120)?;

    // A cordoned node's agent restarts while the API server is down, and takes the CIDRs from its snapshot.
    let monitor = RouteMonitor::start(&routed)?;
    cordon(&routed.cluster, "n2", true)?;
    routed.cluster.agent("n2")?.terminate(WITHIN)?;
    routed.wait_next_hops(vip, &[1, 3])?;
    routed.cluster.control.stop_apiserver();
    routed.cluster.start_agent(2, &[])?;
    routed.cluster.wait_agents()?;
    wait_sessions(&routed, 120)?;
    routed.wait_next_hops(vip, &[1, 2, 3])?;
    let Cluster { control, lab, .. } = &mut routed.cluster;
    control.start_apiserver(lab)?;

    // An API server without etcd still responds to some requests.
    routed.cluster.control.signal_etcd(Signal::SIGSTOP)?;
    routed.cluster.agent("n3")?.kill();
    routed.cluster.start_agent(3, &[])?;
    routed.cluster.agent("n3")?.wait_ready(3 * WITHIN)?;
    wait_sessions(&routed, 120)?;
    routed.cluster.control.signal_etcd(Signal::SIGCONT)?;

    // The snapshot also bridges a refusal.
    forbid_cilium_nodes(&routed.cluster)?;
    routed.cluster.agent("n1")?.kill();
    routed.cluster.start_agent(1, &[])?;
    routed.cluster.wait_agents()?;
    wait_sessions(&routed, 120)?;
    wait_routes(&routed, of_cilium)?;
    monitor.ensure_no_pod_route_deleted()?;

    // Without a snapshot, the refusal costs only the routes to the pods.
    routed.cluster.agent("n3")?.terminate(WITHIN)?;
    std::fs::remove_file(routed.cluster.lab.run_dir(routed.cluster.lab.node(3)).join("cluster"))?;
    routed.cluster.start_agent(3, &[])?;
    routed.cluster.wait_agents()?;
    wait_finding(&routed, "n3", "403")?;
    routed.wait_next_hops(vip, &[1, 2, 3])?;
    wait_routes(&routed, |number| if number == 3 { Vec::new() } else { of_cilium(number) })
}
