//! The `ip` and `nft` commands that several dimensions share. Those for addresses and routes cover both IP families.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::Path,
};

use anyhow::{Context, ensure};

use crate::support::{
    lab::{Lab, Namespace, Node, PREFIX, PREFIX_V6, lan_v6},
    runner::skip,
};

/// Returns a lab host's IPv4 and IPv6 address.
pub(super) fn both(address: Ipv4Addr) -> [IpAddr; 2] {
    [address.into(), lan_v6(address).into()]
}

/// Returns the nftables keyword for the header of an address or a prefix.
pub(super) fn header(address: &str) -> &'static str {
    if address.contains(':') { "ip6" } else { "ip" }
}

/// Assigns addresses to an interface, and brings it up.
pub(super) fn assign(machine: &Namespace, interface: &str, address: Ipv4Addr) -> anyhow::Result<()> {
    machine.ip(&[
        format!("addr add {address}/{PREFIX} dev {interface}"),
        format!("addr add {}/{PREFIX_V6} dev {interface}", lan_v6(address)),
        format!("link set {interface} up"),
    ])
}

pub(crate) fn route_default(machine: &Namespace, via: Ipv4Addr) -> anyhow::Result<()> {
    machine.ip(&both(via).map(|via| format!("route replace default via {via}")))
}

/// Routes an IPv4 and an IPv6 destination through the host `via`.
pub(super) fn route(machine: &Namespace, [v4, v6]: [String; 2], via: Ipv4Addr) -> anyhow::Result<()> {
    machine.ip(&[format!("route replace {v4} via {via}"), format!("route replace {v6} via {}", lan_v6(via))])
}

/// Routes a node's IPs and its pods through the host `via`.
pub(super) fn route_node(machine: &Namespace, to: &Node, via: Ipv4Addr) -> anyhow::Result<()> {
    route(machine, both(to.address).map(|address| address.to_string()), via)?;
    route(machine, pod_cidrs(to), via)
}

pub(super) fn pod_cidrs(node: &Node) -> [String; 2] {
    [format!("10.244.{}.0/24", node.number), format!("fd00:244:{}::/64", node.number)]
}

pub(super) fn peers<'l>(lab: &'l Lab, node: &'l Node) -> impl Iterator<Item = &'l Node> {
    lab.nodes.iter().filter(|peer| peer.number != node.number)
}

/// Returns the pod CIDRs and all addresses of the nodes, which are the sources that kube-proxy can masquerade to.
pub(super) fn cluster_sources(lab: &Lab) -> anyhow::Result<Vec<String>> {
    let mut sources = Vec::new();
    for node in &lab.nodes {
        let listed = node.namespace.text("ip -brief addr show scope global")?;
        sources.extend(listed.split_whitespace().filter_map(|word| Some(word.split_once('/')?.0.to_owned())));
        sources.extend(pod_cidrs(node));
    }
    Ok(sources)
}

pub(super) fn mtu_of(machine: &Namespace, interface: &str) -> anyhow::Result<u64> {
    let listed: serde_json::Value =
        serde_json::from_str(&machine.text(&format!("ip -json link show dev {interface}"))?)?;
    listed[0]["mtu"].as_u64().with_context(|| format!("{interface} has no MTU"))
}

pub(super) fn add_switch(lab: &Lab, name: &str) -> anyhow::Result<()> {
    // A fixed MAC address keeps the bridge from changing it when ports are added.
    lab.lan.ip(&[format!("link add {name} address 02:19:96:00:02:01 up type bridge")])
}

/// Connects a second interface of a node or a pod, `eth1`, to a switch.
pub(super) fn add_nic(lab: &Lab, machine: &Namespace, switch: &str, address: Ipv4Addr) -> anyhow::Result<()> {
    let port = format!("{switch}-{}", address.octets()[3]);
    let mtu = mtu_of(&lab.lan, switch)?;
    lab.lan.ip(&[format!("link add {port} mtu {mtu} type veth peer name eth1 mtu {mtu} netns {}", machine.name())])?;
    lab.add_port(switch, &port)?;
    assign(machine, "eth1", address)
}

/// Appends rules to the filter chain of `hook`, in the table `lab` of an nftables family.
pub(crate) fn filter(machine: &Namespace, family: &str, hook: &str, rules: &[impl AsRef<str>]) -> anyhow::Result<()> {
    let rules = rules.iter().map(AsRef::as_ref).collect::<Vec<&str>>().join("\n");
    nft(
        machine,
        &format!("table {family} lab {{\nchain {hook} {{\ntype filter hook {hook} priority 0\n{rules}\n}}\n}}"),
    )
}

/// Appends a rule to the NAT chain of `hook`.
pub(crate) fn nat(machine: &Namespace, hook: &str, rule: &str) -> anyhow::Result<()> {
    nft(machine, &format!("table inet lab {{\nchain nat-{hook} {{\ntype nat hook {hook} priority 100\n{rule}\n}}\n}}"))
}

pub(super) fn nft(machine: &Namespace, script: &str) -> anyhow::Result<()> {
    let output = machine.command("nft").arg(script).output().context("running nft")?;
    ensure!(output.status.success(), "nft in {}: {}", machine.name(), String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Sets whether the IP packets that a machine's bridges receive traverse its netfilter hooks.
///
/// Enabling this skips the current case unless the host has loaded br_netfilter. The tests never load that module,
/// because it also applies the host's firewall to the host's own bridges, which can disconnect VMs.
pub(crate) fn set_bridge_netfilter(machine: &Namespace, is_enabled: bool) -> anyhow::Result<()> {
    if !Path::new("/proc/sys/net/bridge").exists() {
        return if is_enabled { skip("br_netfilter is not loaded; run `sudo modprobe br_netfilter`") } else { Ok(()) };
    }
    let value = if is_enabled { "1" } else { "0" };
    machine.sysctl("bridge/bridge-nf-call-iptables", value)?;
    machine.sysctl("bridge/bridge-nf-call-ip6tables", value)
}
