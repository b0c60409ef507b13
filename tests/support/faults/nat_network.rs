//! Vagrant's default topology: each node has its default route on a NAT network of its own. All of these networks have
//! the same subnet, and a gateway that answers ARP. The node IPs and the VIPs stay on the LAN.

use crate::support::lab::{GATEWAY, GATEWAY_V6, Lab, Node};

const NAT_GATEWAY: &str = "10.0.2.2";

/// Connects a node to its NAT network, and moves its default route there.
pub(crate) fn connect(lab: &Lab, node: &Node) -> anyhow::Result<()> {
    let port = format!("nat-{}", node.name);
    // The veth peer of a powered-off node may briefly outlive its namespace.
    let _usually_absent = lab.lan.ip(&[format!("link del {port}")]);
    lab.lan.ip(&[
        format!("link add {port} up type veth peer name eth1 netns {}", node.namespace.name()),
        format!("addr add {NAT_GATEWAY}/24 dev {port}"),
    ])?;
    for link in ["all", &port] {
        lab.lan.sysctl(&format!("ipv4/conf/{link}/rp_filter"), "0")?;
    }
    node.namespace.ip(&[
        format!("addr add 10.0.2.{}/24 dev eth1", 14 + node.number),
        "link set eth1 up".to_owned(),
        format!("route replace default via {NAT_GATEWAY}"),
        format!("route del default via {GATEWAY_V6}"),
    ])
}

/// Moves a node's default route back to the LAN, and removes its NAT network.
pub(super) fn disconnect(node: &Node) -> anyhow::Result<()> {
    node.namespace.ip(&[
        format!("route replace default via {GATEWAY}"),
        format!("route replace default via {GATEWAY_V6}"),
        "link del eth1".to_owned(),
    ])
}
