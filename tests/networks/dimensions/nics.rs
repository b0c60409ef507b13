//! The nodes' interfaces.

use std::net::Ipv4Addr;

use super::{Guard, Value, dedicated_vlan, multihomed};
use crate::{
    networks::commands::{add_nic, add_switch, assign, filter, peers, route_default, route_node, set_bridge_netfilter},
    support::{
        cluster::Cluster,
        faults::nat_network,
        lab::{API_SERVER, Node, node_address},
    },
};

pub(super) const VALUES: &[Value] =
    &[Value::new("one-nic"), NAT, MANAGEMENT, DEAD_PORT, STORAGE, SAME_LAN, BRIDGED, MULTIHOMED, DEDICATED_VLAN];

pub(crate) const NAT: Value = Value::new("nat-nic").on_boot(add_nat_nic);
pub(crate) const MANAGEMENT: Value =
    Value::new("management-nic").once(add_management_switch).on_boot(add_management_nic);
pub(crate) const DEAD_PORT: Value = Value::new("dead-port").once(block_lan_port_of_n1).on_boot(route_around_dead_port);
pub(crate) const STORAGE: Value =
    Value::new("storage-nic").once(|cluster| add_switch(&cluster.lab, "storage")).on_boot(add_storage_nic);
pub(super) const SAME_LAN: Value = Value::new("two-lan-nics").on_boot(add_lan_nic);
pub(crate) const BRIDGED: Value = Value::new("bridged-nic").on_boot(bridge_nic);
pub(crate) const MULTIHOMED: Value = Value::new("multihomed").on_boot(multihomed::set_up).unpaired();
pub(crate) const DEDICATED_VLAN: Value =
    Value::new("dedicated-vlan").flags(&["--interface", "eth0"]).on_boot(dedicated_vlan::set_up).unpaired();

const MANAGEMENT_GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 25, 180, 1);

/// Returns a node's address in the management or storage network.
fn second_address(node: &Node) -> Ipv4Addr {
    Ipv4Addr::new(10, 25, 180, 10 + node.number)
}

fn add_nat_nic(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    nat_network::connect(&cluster.lab, node)?;
    Ok(Box::new(()))
}

fn add_management_switch(cluster: &mut Cluster) -> anyhow::Result<()> {
    add_switch(&cluster.lab, "management")?;
    assign(&cluster.lab.lan, "management", MANAGEMENT_GATEWAY)
}

fn add_management_nic(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    add_nic(&cluster.lab, &node.namespace, "management", second_address(node))?;
    route_default(&node.namespace, MANAGEMENT_GATEWAY)?;
    Ok(Box::new(()))
}

fn block_lan_port_of_n1(cluster: &mut Cluster) -> anyhow::Result<()> {
    add_management_switch(cluster)?;
    filter(&cluster.lab.lan, "bridge", "prerouting", &["iifname n1 drop"])?;
    filter(&cluster.lab.lan, "bridge", "postrouting", &["oifname n1 drop"])
}

/// Connects n1 to the other nodes and the API server through the management network.
fn route_around_dead_port(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    let guard = add_management_nic(cluster, node)?;
    for peer in peers(&cluster.lab, node).filter(|peer| node.number == 1 || peer.number == 1) {
        route_node(&node.namespace, peer, second_address(peer))?;
    }
    if node.number == 1 {
        node.namespace.ip(&[format!("route add {API_SERVER} via {MANAGEMENT_GATEWAY}")])?;
    }
    Ok(guard)
}

fn add_storage_nic(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    add_nic(&cluster.lab, &node.namespace, "storage", second_address(node))?;
    peers(&cluster.lab, node).try_for_each(|peer| route_node(&node.namespace, peer, second_address(peer)))?;
    Ok(Box::new(()))
}

fn add_lan_nic(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    cluster.lab.add_link(node, node_address(10 + node.number))?;
    Ok(Box::new(()))
}

/// Replaces `eth0` with a bridge of that name, whose port is the NIC.
fn bridge_nic(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    set_bridge_netfilter(&node.namespace, true)?;
    let lines = [
        "addr flush dev eth0",
        "link set eth0 down",
        "link set eth0 name uplink",
        "link add eth0 type bridge",
        "link set uplink master eth0 up",
    ];
    node.namespace.ip(&lines.map(str::to_owned))?;
    node.namespace.ip(&cluster.lab.link_lines(node, "eth0"))?;
    Ok(Box::new(()))
}
