//! The VIPs are on a VLAN of their own, behind a router that filters by source.

use super::Guard;
use crate::support::{
    cluster::{Cluster, pool_address},
    lab::{GATEWAY, Node},
};

/// Configures the LAN host to route between the VLAN (`eth0`), the nodes' main network (`eth1`) and the client's
/// network.
pub(crate) fn set_up(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    let (lan, client) = (&cluster.lab.lan, cluster.lab.client());
    if lan.text("ip link show client").is_err() {
        client.ip(&[
            format!("link add eth1 type veth peer name client netns {}", lan.name()),
            "addr add 10.27.0.100/24 dev eth1".to_owned(),
            "link set eth1 up".to_owned(),
        ])?;
        lan.ip(&["addr add 10.27.0.1/24 dev client".to_owned(), "link set client up".to_owned()])?;
        lan.sysctl("ipv4/ip_forward", "1")?;
        lan.sysctl("ipv4/conf/all/rp_filter", "1")?;
        client.ip(&[format!("route add {}/29 via 10.27.0.1 src 10.27.0.100", pool_address(0))])?;
    }
    let (port, network) = (format!("x{}", node.number), format!("10.26.{}", node.number));
    if lan.text(&format!("ip link show {port}")).is_ok() {
        // The veth peer of a powered-off node may briefly outlive its namespace.
        lan.ip(&[format!("link del {port}")])?;
    }
    node.namespace.ip(&[
        format!("link add eth1 type veth peer name {port} netns {}", lan.name()),
        format!("addr add {network}.2/24 dev eth1"),
        "link set eth1 up".to_owned(),
    ])?;
    lan.ip(&[format!("addr add {network}.1/24 dev {port}"), format!("link set {port} up")])?;
    node.namespace.ip(&[
        format!("route replace default via {network}.1"),
        format!("route add default via {GATEWAY} dev eth0 metric 4000"),
    ])?;
    Ok(Box::new(()))
}
