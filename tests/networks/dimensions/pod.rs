//! The routes and filters in the pod on n2.

use super::{Guard, Value};
use crate::{
    networks::commands::{add_nic, cluster_sources, filter, header},
    support::{
        cluster::Cluster,
        lab::{Lab, Namespace, Node, POD_PORT, Pod, client_address},
    },
};

pub(super) const VALUES: &[Value] = &[Value::new("plain-pod"), VPN_SIDECAR, MULTUS, SOURCE_FILTER];

pub(crate) const VPN_SIDECAR: Value =
    Value::new("vpn-sidecar").on_boot(|cluster, node| on_n2(cluster, node, route_into_vpn));
pub(crate) const MULTUS: Value = Value::new("multus").on_boot(|cluster, node| on_n2(cluster, node, connect_to_lan));
const SOURCE_FILTER: Value =
    Value::new("source-filter").on_boot(|cluster, node| on_n2(cluster, node, admit_only_cluster));

fn on_n2(cluster: &Cluster, node: &Node, set_up: fn(&Lab, &Namespace) -> anyhow::Result<()>) -> anyhow::Result<Guard> {
    for pod in cluster.pods.iter().filter(|pod| node.number == 2 && pod.node == node.name) {
        set_up(&cluster.lab, &pod.namespace)?;
    }
    Ok(Box::new(()))
}

/// Routes all destinations outside the cluster into an interface whose other end discards them.
fn route_into_vpn(lab: &Lab, pod: &Namespace) -> anyhow::Result<()> {
    let lines = [
        "link add tun0 up arp off type veth peer name provider",
        "link set provider up",
        "route add 0.0.0.0/0 dev tun0 table 100",
        "route add ::/0 dev tun0 table 100",
    ];
    pod.ip(&lines.map(str::to_owned))?;
    pod.ip(&cluster_sources(lab)?.iter().map(|to| format!("route replace throw {to} table 100")).collect::<Vec<_>>())?;
    pod.text("ip -4 rule add table 100")?;
    pod.text("ip -6 rule add table 100").map(drop)
}

fn connect_to_lan(lab: &Lab, pod: &Namespace) -> anyhow::Result<()> {
    // Without these routes, passthrough mode fails too if kube-proxy masquerades to a node's IP on the LAN.
    pod.ip(&cluster_sources(lab)?.iter().map(|to| Pod::route_through_node(to)).collect::<Vec<_>>())?;
    add_nic(lab, pod, "br0", client_address(2))
}

fn admit_only_cluster(lab: &Lab, pod: &Namespace) -> anyhow::Result<()> {
    let mut rules: Vec<_> =
        cluster_sources(lab)?.iter().map(|from| format!("{} saddr {from} accept", header(from))).collect();
    rules.push(format!("meta l4proto {{ tcp, udp }} th dport {POD_PORT} drop"));
    filter(pod, "inet", "input", &rules)
}
