//! n3 is at another site. No packet passes between the sites, except through a VPN that all nodes have joined.

use std::net::Ipv4Addr;

use anyhow::Context;

use super::Guard;
use crate::{
    networks::commands::{assign, both, filter, peers, pod_cidrs, route_node},
    support::{
        cluster::Cluster,
        lab::{Lab, NODE_SYSCTLS, Namespace, Node, Vpn},
    },
};

/// The namespace that routes between the nodes' VPN interfaces.
const HUB: &str = "vpn";

/// Returns the address of a node's VPN interface.
pub(crate) fn address(node: &Node) -> Ipv4Addr {
    Ipv4Addr::new(10, 25, 190, 10 + node.number)
}

/// Moves n3 to its site, from which it reaches only the API server, and creates the VPN's hub.
pub(crate) fn prepare(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.route_node(3)?;
    filter(&cluster.lab.lan, "inet", "forward", &["iifname leg-n3 drop", "oifname leg-n3 drop"])?;
    let hub = Namespace::create(cluster.lab.run, &[HUB])?.pop().context("no namespace")?;
    NODE_SYSCTLS.into_iter().try_for_each(|(path, value)| hub.sysctl(path, value))
}

/// Connects a node to the VPN. It routes only the VPN's own subnet there, as with Tailscale.
pub(crate) fn join(lab: &Lab, node: &Node) -> anyhow::Result<Vpn> {
    let hub = Namespace::find(lab.run, HUB).context("the VPN has no hub")?;
    let port = &node.name;
    let vpn = Vpn::to_hub(&node.namespace, &hub, port)?;
    assign(&node.namespace, "wg0", address(node))?;
    let addresses = both(address(node)).into_iter().chain(both(node.address)).map(|ip| ip.to_string());
    let mut lines = vec![format!("link set {port} up")];
    lines.extend(addresses.chain(pod_cidrs(node)).map(|to| format!("route add {to} dev {port}")));
    hub.ip(&lines)?;
    Ok(vpn)
}

/// Connects a node to the VPN, and routes the nodes and pods of the other site through it.
pub(super) fn set_up(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    let vpn = join(&cluster.lab, node)?;
    for peer in peers(&cluster.lab, node).filter(|peer| node.number == 3 || peer.number == 3) {
        route_node(&node.namespace, peer, address(peer))?;
    }
    Ok(Box::new(vpn))
}
