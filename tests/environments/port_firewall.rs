//! Nodes that are virtual machines, with a hypervisor's firewall at the port of each.

use std::{any::Any, io::Write, process::Stdio};

use anyhow::{Context, ensure};

use super::Environment;
use crate::{
    cluster::{Cluster, POOL_V6, pool_address},
    lab::{Namespace, Node, lan_v6},
};

pub(super) const ENVIRONMENTS: [Environment; 5] = [
    Environment {
        name: "port firewall",
        like: "Nodes are VMs, and a firewall that follows connections stands at the port of each, by the default rules of Proxmox VE. Only the \
               Service's ports are open",
        flags: &[],
        furnish: |cluster, node| furnish(cluster, node, Rules::PROXMOX),
    },
    Environment {
        name: "port firewall that allows invalid packets",
        like: "The same with Proxmox VE's `nf_conntrack_allow_invalid`, which people set to make asymmetric routes work",
        flags: &[],
        furnish: |cluster, node| furnish(cluster, node, Rules { drops_invalid: false, ..Rules::PROXMOX }),
    },
    Environment {
        name: "port firewall with ipfilter",
        like: "The first of these with Proxmox VE's `ipfilter`, which also checks the sources of new connections. The pool is allowed as a source",
        flags: &[],
        furnish: |cluster, node| furnish(cluster, node, Rules { sources: Sources::OfNewConnections, ..Rules::PROXMOX }),
    },
    Environment {
        name: "port firewall of a hybrid bridge",
        like: "OpenStack's `iptables_hybrid`: it checks all sources, and lets packets of unknown connections in where a rule allows the port",
        flags: &[],
        furnish: |cluster, node| furnish(cluster, node, Rules { drops_invalid: false, ..Rules::OPENSTACK }),
    },
    Environment {
        name: "port firewall for IP alone",
        like: "Like OpenStack's Open vSwitch driver, it checks all sources, follows connections and passes only IP and ARP. That driver itself checks \
               sources before it follows connections, so the last column is **no** there: connections break that began at a node whose lead comes \
               back, and `status` says so (a case of its own)",
        flags: &[],
        furnish: |cluster, node| furnish(cluster, node, Rules { only_ip: true, ..Rules::OPENSTACK }),
    },
];

/// What a hypervisor's firewall does beside letting clients reach the Service. The way from the VM is open.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    /// Packets that fit no connection are dropped, even where a rule allows their port.
    drops_invalid: bool,
    sources: Sources,
    only_ip: bool,
}

/// Which packets must have the VM's own address or one of the pool as their source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sources {
    Any,
    OfNewConnections,
    All,
    /// And before the firewall looks at connections.
    AllFirst,
}

impl Rules {
    /// As `pve-firewall` writes them (`src/PVE/Firewall.pm`).
    pub(crate) const PROXMOX: Self = Self { drops_invalid: true, sources: Sources::Any, only_ip: false };
    /// As neutron does (`agent/linux/iptables_firewall.py`, `agent/linux/openvswitch_firewall/firewall.py`).
    const OPENSTACK: Self = Self { drops_invalid: true, sources: Sources::All, only_ip: false };

    /// As its Open vSwitch driver does.
    pub(crate) const OPEN_VSWITCH: Self = Self { drops_invalid: true, sources: Sources::AllFirst, only_ip: true };

    /// For iptables or ip6tables. `vm` is the port of the VM.
    fn text(self, node: &Node, v6: bool) -> String {
        // As OpenStack sees to it that nobody takes another's address (`allowed_address_pairs`).
        let allowed = if v6 {
            vec![lan_v6(node.address).to_string(), POOL_V6.to_owned(), "fe80::/10".to_owned(), "::/128".to_owned()]
        } else {
            vec![format!("{}/32", node.address), format!("{}/29", pool_address(0))]
        };
        let allowed: String = allowed.iter().map(|allowed| format!("-A SOURCES -s {allowed} -j RETURN\n")).collect();
        let check = "-A FORWARD -m physdev --physdev-is-bridged --physdev-in vm -j SOURCES\n";
        let check_if = |sources| if self.sources == sources { check } else { "" };
        let first = format!(
            "*raw\n:SOURCES -\n{allowed}-A SOURCES -j DROP\n-A PREROUTING -m physdev --physdev-in vm -j SOURCES\nCOMMIT\n"
        );
        [
            if self.sources == Sources::AllFirst { &first } else { "" },
            "*filter\n:FORWARD ACCEPT\n:SOURCES -\n",
            &allowed,
            "-A SOURCES -j DROP\n",
            check_if(Sources::All),
            if self.drops_invalid { "-A FORWARD -m conntrack --ctstate INVALID -j DROP\n" } else { "" },
            "-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n",
            check_if(Sources::OfNewConnections),
            "-A FORWARD -m physdev --physdev-is-bridged --physdev-in vm -j ACCEPT\n",
            "-A FORWARD -p tcp --dport 80 -j ACCEPT\n",
            "-A FORWARD -p udp --dport 53 -j ACCEPT\n",
            if v6 { "-A FORWARD -p ipv6-icmp -j ACCEPT\n" } else { "-A FORWARD -p icmp -j ACCEPT\n" },
            "-A FORWARD -j DROP\nCOMMIT\n",
        ]
        .concat()
    }
}

fn furnish(cluster: &Cluster, node: &Node, rules: Rules) -> anyhow::Result<Box<dyn Any>> {
    let hypervisor = Hypervisor::between(cluster, node)?;
    hypervisor.switch_on(node, rules)?;
    Ok(Box::new(hypervisor))
}

/// A machine with a bridge between a node and the LAN. Its port there has the name that the node's had. It remembers connections when the
/// node boots again.
#[derive(Debug)]
pub(crate) struct Hypervisor(pub(crate) Namespace);

impl Hypervisor {
    pub(crate) fn between(cluster: &Cluster, node: &Node) -> anyhow::Result<Self> {
        let lab = &cluster.lab;
        let part = format!("h{}", node.number);
        let host = if let Some(host) = Namespace::find(lab.run, &part) {
            // The end of a link whose node is off may outlive the node for a moment.
            let _gone = host.text("ip link del vm");
            host
        } else {
            let host = Namespace::create(lab.run, &[&part])?.pop().context("no namespace")?;
            host.ip(&["link add br0 type bridge".to_owned(), "link set br0 up".to_owned()])?;
            host
        };
        let (port, inside) = (&node.name, host.name());
        lab.lan.ip(&[format!("link set {port} nomaster"), format!("link set {port} netns {inside} name vm")])?;
        lab.lan.ip(&[
            format!("link add {port} type veth peer name lan netns {inside}"),
            format!("link set {port} master br0 up"),
        ])?;
        host.ip(&["link set vm master br0 up".to_owned(), "link set lan master br0 up".to_owned()])?;
        host.sysctl("bridge/bridge-nf-call-iptables", "1")?;
        host.sysctl("bridge/bridge-nf-call-ip6tables", "1")?;
        Ok(Self(host))
    }

    pub(crate) fn switch_on(&self, node: &Node, rules: Rules) -> anyhow::Result<()> {
        if rules.only_ip {
            self.0.text("nft add table bridge port")?;
            self.0.text("nft add chain bridge port forward { type filter hook forward priority filter ; }")?;
            self.0.text("nft add rule bridge port forward ether type != { ip, ip6, arp } drop")?;
        }
        self.restore("iptables-restore", &rules.text(node, false))?;
        self.restore("ip6tables-restore", &rules.text(node, true))
    }

    pub(crate) fn switch_off(&self) -> anyhow::Result<()> {
        let restore = |command| self.restore(command, "*filter\n:FORWARD ACCEPT\nCOMMIT\n");
        restore("iptables-restore").and_then(|()| restore("ip6tables-restore"))
    }

    fn restore(&self, command: &'static str, rules: &str) -> anyhow::Result<()> {
        let mut restore = self.0.command(command).stdin(Stdio::piped()).spawn().context(command)?;
        restore.stdin.take().context("no input")?.write_all(rules.as_bytes())?;
        ensure!(restore.wait()?.success(), "{command} refuses the rules");
        Ok(())
    }
}
