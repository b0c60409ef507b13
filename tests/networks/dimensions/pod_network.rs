//! How pods on different nodes reach each other.

use super::{Guard, Value};
use crate::{
    networks::commands::{mtu_of, peers, pod_cidrs},
    support::{
        cluster::Cluster,
        kube::{Rules, masquerade},
        lab::Node,
    },
};

pub(super) const VALUES: &[Value] = &[Value::new("native-routing"), FLANNEL];

const FLANNEL: Value = Value::new("flannel").on_boot(set_up_flannel);

pub(super) const VXLAN_PORT: u16 = 8_472;
/// Length in bytes of the outer IPv4, UDP and VXLAN headers and the inner Ethernet header.
const VXLAN_OVERHEAD: u64 = 50;

/// Simulates flannel's VXLAN backend, which has a route, a neighbour and an FDB entry for each other node.
fn set_up_flannel(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    let (machine, number) = (&node.namespace, node.number);
    let mac = |node: &Node| format!("02:19:96:00:04:{:02x}", node.number);
    let mtu = mtu_of(machine, "eth0")? - VXLAN_OVERHEAD;
    machine.ip(&[
        format!("link add flannel.1 type vxlan id 1 local {} dstport {VXLAN_PORT} nolearning", node.address),
        format!("link set flannel.1 address {} mtu {mtu} up", mac(node)),
        format!("addr add 10.244.{number}.0/32 dev flannel.1"),
        format!("addr add fd00:244:{number}::/128 dev flannel.1"),
    ])?;
    for peer in peers(&cluster.lab, node) {
        machine.text(&format!("bridge fdb add {} dev flannel.1 dst {}", mac(peer), peer.address))?;
        let next_hops = [format!("10.244.{}.0", peer.number), format!("fe80::{}", peer.number)];
        for (pods, via) in pod_cidrs(peer).into_iter().zip(next_hops) {
            machine.ip(&[
                format!("neigh add {via} lladdr {} dev flannel.1", mac(peer)),
                format!("route replace {pods} via {via} dev flannel.1 onlink"),
            ])?;
        }
    }
    for pod in cluster.pods.iter().filter(|pod| pod.node == node.name) {
        machine.ip(&[format!("link set {} mtu {mtu}", pod.link())])?;
        pod.namespace.ip(&[format!("link set eth0 mtu {mtu}")])?;
    }
    masquerade(node, Rules::Iptables)?;
    Ok(Box::new(()))
}
