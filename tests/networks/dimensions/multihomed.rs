//! The nodes are also on the network of the clients, which reach the VIPs through a stateful router.

use super::Guard;
use crate::{
    networks::commands::set_bridge_netfilter,
    support::{
        cluster::{Cluster, pool_address},
        lab::{GATEWAY, Node},
    },
};

/// Adds the node's second interface and configures the LAN host to route between the two networks.
pub(super) fn set_up(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    let (lan, client) = (&cluster.lab.lan, cluster.lab.client());
    let connect = |machine: &crate::support::lab::Namespace, port: &str, number: u8| {
        machine.ip(&[
            format!("link add eth1 type veth peer name {port} netns {}", lan.name()),
            format!("addr add 10.26.0.{number}/24 dev eth1"),
            "link set eth1 up".to_owned(),
        ])?;
        lan.ip(&[format!("link set {port} master br1 up")])
    };
    if lan.text("ip link show br1").is_err() {
        lan.ip(&[
            // A fixed MAC address keeps the bridge from changing it when ports are added or removed.
            "link add br1 address 02:19:96:00:01:01 type bridge".to_owned(),
            "addr add 10.26.0.1/24 dev br1".to_owned(),
            "link set br1 up".to_owned(),
        ])?;
        lan.sysctl("ipv4/ip_forward", "1")?;
        // With br_netfilter loaded, the router's conntrack would also see bridged frames.
        set_bridge_netfilter(lan, false)?;
        for line in [
            "nft add table ip router",
            "nft add chain ip router forward { type filter hook forward priority filter ; }",
            "nft add rule ip router forward ct state invalid drop",
        ] {
            lan.text(line)?;
        }
        connect(client, "x100", 100)?;
        let vips = format!("{}/29", pool_address(0));
        client.ip(&[format!("route add {vips} via 10.26.0.1 src 10.26.0.100")])?;
    }
    let port = format!("x{}", node.number);
    if lan.text(&format!("ip link show {port}")).is_ok() {
        // The veth peer of a powered-off node may briefly outlive its namespace.
        lan.ip(&[format!("link del {port}")])?;
    }
    connect(&node.namespace, &port, node.number + 10)?;
    // The return path that the router expects.
    node.namespace.ip(&[format!("route replace default via {GATEWAY}")])?;
    Ok(Box::new(()))
}
