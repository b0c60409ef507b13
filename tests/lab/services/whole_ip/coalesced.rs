//! Downloads by pods on several nodes. Most responses are handed over, and tc receives them as coalesced packets.

use std::net::SocketAddr;

use anyhow::ensure;

use super::{Masqueraded, egress::serve_with_egress};
use crate::{
    lab::datapath::offloads::port_drops,
    networks::commands::{filter, route_default, set_bridge_netfilter},
    support::{
        cluster::Cluster,
        kube::{Rules, masquerade},
        lab::{GATEWAY, PREFIX, Pod, Shape, traffic::download},
        runner::Scope,
        shared_cluster::outcome,
    },
};

/// Number of downloads for each pod and IP family. The source port determines the node on which a search starts.
const DOWNLOADS: usize = 12;
const BYTES: u64 = 300_000;

/// A packet stays coalesced between two tunnels, and is segmented only on its last hop.
pub(super) fn udp_tunnels(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
    cluster.set_flags(&["--tunnel", "always"])?;
    cluster.lab.lan.text("ethtool -K n3 tx off")?;
    check_downloads(cluster)
}

/// n3 is behind a router, so a packet can enter an IP-in-IP tunnel, leave one, or do both on one node.
pub(super) fn routed_node(scope: &mut Scope) -> anyhow::Result<()> {
    check_downloads(routed_cluster(scope, &[3])?)
}

/// The router drops a pod's segments unless they return through the leader, instead of the node that handed over.
pub(super) fn stateful_router(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = routed_cluster(scope, &[2, 3])?;
    cluster.set_flags(&["--reply", "leader"])?;
    let router = &cluster.lab.lan;
    set_bridge_netfilter(router, false)?;
    // The rule makes the kernel load nf_conntrack, which provides the sysctl.
    filter(router, "inet", "forward", &["meta l4proto tcp ct state invalid drop"])?;
    router.sysctl("netfilter/nf_conntrack_tcp_loose", "0")?;
    check_downloads(cluster)
}

fn routed_cluster(scope: &Scope, routed: &[u8]) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
    routed.iter().try_for_each(|node| cluster.route_node(*node))?;
    route_default(cluster.lab.client(), GATEWAY)?;
    segment_on_every_hop(&cluster)?;
    Ok(cluster)
}

/// The interfaces of n2 and n3 have no IPv4 address, which the UDP tunnel needs.
pub(super) fn ipv6_nodes(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::without_agents(scope.run, Shape::default())?;
    for node in &cluster.lab.nodes[1..] {
        // The lab's API server has only an IPv4 address.
        node.namespace.ip(&[
            format!("addr del {}/{PREFIX} dev eth0", node.address),
            format!("addr add {}/32 dev lo", node.address),
            "route replace default dev eth0".to_owned(),
        ])?;
    }
    segment_on_every_hop(&cluster)?;
    check_downloads(cluster)
}

/// Makes the switch segment all packets, and the nodes coalesce them again, as physical NICs do.
fn segment_on_every_hop(cluster: &Cluster) -> anyhow::Result<()> {
    for node in &cluster.lab.nodes {
        cluster.lab.lan.text(&format!("ethtool -K {} tx off", node.name))?;
        node.namespace.text("ethtool -K eth0 gro on")?;
    }
    Ok(())
}

fn check_downloads(mut cluster: Cluster) -> anyhow::Result<()> {
    cluster.lab.nodes.iter().try_for_each(|node| masquerade(node, Rules::Nftables))?;
    cluster.add_pods(&[1])?;
    let Masqueraded { cluster, outside } = &Masqueraded::start(cluster)?;
    serve_with_egress(cluster, outside)?;
    for pod in &cluster.pods[..3] {
        outside.servers.into_iter().try_for_each(|server| download_without_drops(cluster, pod, server))?;
    }
    for (node, agent) in &cluster.agents {
        ensure!(outcome(agent, "handover_forwarded")? > 0, "{node} handed no packet over");
    }
    outside.ensure_no_pod_ip_leaked()
}

/// TCP eventually retransmits single segments, so a download completes even if all coalesced packets are dropped.
fn download_without_drops(cluster: &Cluster, pod: &Pod, server: SocketAddr) -> anyhow::Result<()> {
    let before = drops(cluster)?;
    for _ in 0..DOWNLOADS {
        let transfer = download(&pod.namespace, server, BYTES)?;
        ensure!(transfer.sent == transfer.received, "{transfer:?}");
        let after = drops(cluster)?;
        ensure!(
            after == before,
            "{} took {:.1?} to download from {server}, and the drops grew from {before:?} to {after:?}",
            pod.name,
            transfer.took
        );
    }
    Ok(())
}

/// The packets that were dropped on one node's part of the path.
#[derive(Debug, PartialEq, Eq)]
struct Drops {
    not_segmented: u64,
    not_encapsulated: u64,
}

fn drops(cluster: &Cluster) -> anyhow::Result<Vec<Drops>> {
    let mut all = Vec::new();
    for (node, agent) in &cluster.agents {
        let machine = &cluster.node(node)?.namespace;
        all.push(Drops {
            not_segmented: port_drops(&cluster.lab.lan, node)? + port_drops(machine, "eth0")?,
            not_encapsulated: outcome(agent, "drop_node_unreachable")?,
        });
    }
    Ok(all)
}
