//! How the nodes reach each other.

use std::net::Ipv4Addr;

use super::{Guard, Value, nics, vpn_site};
use crate::{
    networks::{
        Combination,
        commands::{add_nic, add_switch, both, filter, nat, nft, peers, pod_cidrs, route, route_node},
    },
    support::{
        cluster::Cluster,
        kube::{Kind, objects},
        lab::{GATEWAY, Node, PREFIX, PREFIX_V6, lan_v6},
    },
};

pub(super) const VALUES: &[Value] = &[
    Value::new("one-switch"),
    ROUTED_NODE,
    FILTERED_ROUTE,
    FLAPPING_ROUTE,
    NARROW_ROUTE,
    VPN_NODE,
    NAT_NODE,
    ISOLATED_PORTS,
];
/// The values in which n3 is in another subnet.
pub(super) const ROUTED: &[Value] = &[ROUTED_NODE, FILTERED_ROUTE, FLAPPING_ROUTE, NARROW_ROUTE, VPN_NODE];

pub(crate) const ROUTED_NODE: Value = Value::new("routed-node").once(move_n3_behind_router);
pub(crate) const FILTERED_ROUTE: Value = Value::new("filtered-route").once(filter_route_to_n3);
pub(crate) const FLAPPING_ROUTE: Value = Value::new("flapping-route").once(flap_route_to_n3).unpaired();
const NARROW_ROUTE: Value = Value::new("narrow-route").once(narrow_route_to_n3);
pub(crate) const VPN_NODE: Value = Value::new("vpn-node").once(vpn_site::prepare).on_boot(vpn_site::set_up);
pub(crate) const NAT_NODE: Value = Value::new("nat-node").once(move_nodes_behind_n1);
pub(super) const ISOLATED_PORTS: Value =
    Value::new("isolated-ports").once(isolate_ports).on_boot(route_peers_through_gateway);

/// Returns the nodes that have a working interface on the LAN.
pub(crate) fn nodes_on_lan(combination: Combination) -> &'static [&'static str] {
    if combination.has(NAT_NODE) {
        &["n1"]
    } else if ROUTED.iter().any(|value| combination.has(*value)) {
        &["n1", "n2"]
    } else if combination.has(nics::DEAD_PORT) {
        &["n2", "n3"]
    } else {
        &["n1", "n2", "n3"]
    }
}

fn move_n3_behind_router(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.route_node(3)?;
    add_pod_routes_to_router(cluster)
}

fn filter_route_to_n3(cluster: &mut Cluster) -> anyhow::Result<()> {
    move_n3_behind_router(cluster)?;
    let rules = ["iifname", "oifname"]
        .map(|side| format!("{side} leg-n3 meta l4proto != {{ tcp, udp, icmp, ipv6-icmp }} drop"));
    filter(&cluster.lab.lan, "inet", "forward", &rules)
}

/// Drops IP-in-IP to n3 for 1.5 s of every 3, which is too short for ten lost probes in a row. The first packet after a
/// period has ended starts the next one.
fn flap_route_to_n3(cluster: &mut Cluster) -> anyhow::Result<()> {
    move_n3_behind_router(cluster)?;
    let router = &cluster.lab.lan;
    for (name, timeout_ms) in [("period", 3_000), ("outage", 1_500)] {
        let set = format!("{name} {{ type nf_proto; flags dynamic, timeout; timeout {timeout_ms}ms; }}");
        nft(router, &format!("add table inet lab; add set inet lab {set}"))?;
    }
    let rules = [
        "meta nfproto != @period add @period { meta nfproto } add @outage { meta nfproto }",
        "oifname leg-n3 meta l4proto != { tcp, udp, icmp, ipv6-icmp } meta nfproto @outage drop",
    ];
    filter(router, "inet", "forward", &rules)
}

fn narrow_route_to_n3(cluster: &mut Cluster) -> anyhow::Result<()> {
    move_n3_behind_router(cluster)?;
    let n3 = cluster.lab.node(3);
    both(n3.address).into_iter().zip(pod_cidrs(n3)).try_for_each(|(address, pods)| {
        let routes = [format!("{address} dev leg-n3"), format!("{pods} via {address}")];
        cluster.lab.lan.ip(&routes.map(|route| format!("route replace {route} mtu lock 1380")))
    })
}

fn move_nodes_behind_n1(cluster: &mut Cluster) -> anyhow::Result<()> {
    let private = |number| Ipv4Addr::new(10, 25, 170, number);
    let (lab, gateway) = (&mut cluster.lab, private(1));
    let n1 = lab.node(1).namespace.clone();
    add_switch(lab, "private")?;
    add_nic(lab, &n1, "private", gateway)?;
    lab.nodes[0].address = gateway;
    for number in [2, 3] {
        lab.lan.ip(&[format!("link set n{number} master private")])?;
        lab.set_address(number, private(number))?;
    }
    nat(&n1, "postrouting", &format!("oifname eth0 ip saddr {}/{PREFIX} masquerade", private(0)))?;
    nat(&n1, "postrouting", &format!("oifname eth0 ip6 saddr {}/{PREFIX_V6} masquerade", lan_v6(private(0))))?;
    for node in &cluster.lab.nodes {
        cluster.api().merge(Kind::Node, (None, &node.name), objects::node_status(node.address, true), true)?;
    }
    Ok(())
}

fn isolate_ports(cluster: &mut Cluster) -> anyhow::Result<()> {
    filter(&cluster.lab.lan, "bridge", "forward", &[r#"iifname "n*" oifname "n*" drop"#])?;
    add_pod_routes_to_router(cluster)
}

fn route_peers_through_gateway(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    peers(&cluster.lab, node).try_for_each(|peer| route_node(&node.namespace, peer, GATEWAY))?;
    Ok(Box::new(()))
}

fn add_pod_routes_to_router(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.lab.nodes.iter().try_for_each(|node| route(&cluster.lab.lan, pod_cidrs(node), node.address))
}
