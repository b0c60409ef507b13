//! What the switch or the hypervisor does to frames.

use super::{
    Guard, Value,
    hypervisor_firewall::{self, Rules},
};
use crate::{
    networks::commands::{filter, set_bridge_netfilter},
    support::{cluster::Cluster, lab::Node},
};

pub(super) const VALUES: &[Value] = &[
    Value::new("plain-switch"),
    FLOODING,
    MAC_FILTER,
    WIFI_BRIDGE,
    BLOCKED_TUNNEL,
    BRIDGE_NETFILTER,
    PROXMOX,
    PROXMOX_ALLOW_INVALID,
    PROXMOX_IPFILTER,
    OPENSTACK,
    OPENSTACK_HYBRID,
    CLUSTER_SOURCES,
];

/// The values with a hypervisor firewall.
pub(crate) const FIREWALLS: &[Value] =
    &[PROXMOX, PROXMOX_ALLOW_INVALID, PROXMOX_IPFILTER, OPENSTACK, OPENSTACK_HYBRID, CLUSTER_SOURCES];

pub(crate) const FLOODING: Value = Value::new("flooding").on_boot(flood);
const MAC_FILTER: Value = Value::new("mac-filter").once(filter_source_macs);
pub(crate) const WIFI_BRIDGE: Value = Value::new("wifi-bridge").once(translate_mac_of_n3);
pub(crate) const BLOCKED_TUNNEL: Value =
    Value::new("blocked-tunnel").flags(&["--tunnel", "always"]).once(block_peer_port_of_n3).unpaired();
pub(crate) const BRIDGE_NETFILTER: Value = Value::new("br-netfilter").once(track_bridged_packets);
pub(crate) const PROXMOX: Value =
    Value::new("proxmox").on_boot(|cluster, node| hypervisor_firewall::set_up(cluster, node, Rules::PROXMOX));
pub(crate) const PROXMOX_ALLOW_INVALID: Value = Value::new("proxmox-allow-invalid")
    .on_boot(|cluster, node| hypervisor_firewall::set_up(cluster, node, Rules::PROXMOX_ALLOW_INVALID))
    .unpaired();
pub(crate) const PROXMOX_IPFILTER: Value = Value::new("proxmox-ipfilter")
    .on_boot(|cluster, node| hypervisor_firewall::set_up(cluster, node, Rules::PROXMOX_IPFILTER))
    .unpaired();
pub(crate) const OPENSTACK: Value =
    Value::new("openstack").on_boot(|cluster, node| hypervisor_firewall::set_up(cluster, node, Rules::OPENSTACK));
pub(crate) const OPENSTACK_HYBRID: Value = Value::new("openstack-hybrid")
    .on_boot(|cluster, node| hypervisor_firewall::set_up(cluster, node, Rules::OPENSTACK_HYBRID))
    .unpaired();
pub(crate) const CLUSTER_SOURCES: Value = Value::new("cluster-sources")
    .on_boot(|cluster, node| hypervisor_firewall::set_up(cluster, node, Rules::CLUSTER_SOURCES))
    .unpaired();

fn flood(cluster: &Cluster, node: &Node) -> anyhow::Result<Guard> {
    cluster.lab.lan.text(&format!("bridge link set dev {} learning off flood on", node.name))?;
    Ok(Box::new(()))
}

fn filter_source_macs(cluster: &mut Cluster) -> anyhow::Result<()> {
    let rule = |node: &Node| format!("iifname {} ether saddr != {} drop", node.name, node.mac);
    filter(&cluster.lab.lan, "bridge", "prerouting", &cluster.lab.nodes.iter().map(rule).collect::<Vec<_>>())
}

/// An 802.11 station can only use its own MAC address, so a bridge without WDS translates those of its hosts.
fn translate_mac_of_n3(cluster: &mut Cluster) -> anyhow::Result<()> {
    const STATION: &str = "02:19:96:00:03:01";
    let (lan, mac) = (&cluster.lab.lan, cluster.lab.node(3).mac);
    let from_node = [
        "iifname n3 ether type != { ip, arp } drop".to_owned(),
        format!("iifname n3 ether saddr set {STATION}"),
        format!("iifname n3 arp saddr ether {mac} arp saddr ether set {STATION}"),
    ];
    let to_node = [
        "oifname n3 ether type != { ip, arp } drop".to_owned(),
        format!("oifname n3 ether daddr {mac} drop"),
        format!("oifname n3 ether daddr {STATION} ether daddr set {mac}"),
        format!("oifname n3 arp daddr ether {STATION} arp daddr ether set {mac}"),
    ];
    filter(lan, "bridge", "prerouting", &from_node)?;
    filter(lan, "bridge", "postrouting", &to_node)
}

fn block_peer_port_of_n3(cluster: &mut Cluster) -> anyhow::Result<()> {
    filter(&cluster.lab.lan, "bridge", "postrouting", &["oifname n3 udp dport 7962 drop"])
}

fn track_bridged_packets(cluster: &mut Cluster) -> anyhow::Result<()> {
    set_bridge_netfilter(&cluster.lab.lan, true)?;
    // The kernel tracks connections only if a rule needs their state.
    filter(&cluster.lab.lan, "inet", "forward", &["ct state established accept"])
}
