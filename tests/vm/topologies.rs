//! The ways in which the failover tests connect nodes to the LAN.

use std::net::Ipv4Addr;

use announcer_core::hook_selection::AttachReason;
use anyhow::ensure;

use super::{
    kernel::{GENERIC, KERNELS},
    machine::Model,
    nodes::{Nodes, WAIT_TIMEOUT},
    protocol::Order,
    switch::{LACP, Switch},
    trunk::Trunk,
};
use crate::support::{
    cluster::{NATIVE_XDP, PREFER_XDP},
    lab::{GATEWAY, Lab, NODE_SYSCTLS, PREFIX, PREFIX_V6, client_address, lan_v6},
    wait::wait_for,
};

/// The ID of the nodes' VLAN interface.
const VLAN: u16 = 7;
/// The Collecting and Distributing bits of an LACP port state (IEEE 802.1AX-2014, section 6.4.2.3).
const COLLECTING_DISTRIBUTING: u8 = 0x30;

/// The mode of the bond of a node's two NICs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bond {
    ActiveBackup,
    Lacp,
}

/// The interface on top of a node's NIC or bond.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Upper {
    None,
    Vlan,
    /// A VLAN interface without an IP address. The client and the VIPs are in this VLAN, and the nodes' IPs are not.
    UnnumberedVlan,
    Bridge,
}

/// The interfaces of every node in a cluster.
#[derive(Debug, Clone, Copy)]
pub(super) struct Topology {
    pub(super) name: &'static str,
    /// The kernels of the first leader and of the backend node. The second must support netkit.
    pub(super) kernels: [&'static str; 2],
    pub(super) bond: Option<Bond>,
    pub(super) upper: Upper,
    /// The MTU in bytes of the NICs, the pods and the client.
    pub(super) mtu: usize,
    pub(super) model: Model,
    /// The agents' `--attach-mode` flag, or nothing for the default.
    pub(super) mode: &'static [&'static str],
    /// Whether `net.core.bpf_jit_harden` is 2, as on Talos. The JIT then blinds constants, which lengthens all jumps.
    pub(super) hardens_jit: bool,
    /// Whether the test includes two idle minutes for the steady-state oracle.
    pub(super) checks_steady_state: bool,
}

const PLAIN: Topology = Topology {
    name: "",
    kernels: [KERNELS[0], KERNELS[1]],
    bond: None,
    upper: Upper::None,
    mtu: 1_500,
    model: Model::Virtio,
    mode: &[],
    hardens_jit: false,
    checks_steady_state: false,
};
/// The agents try XDP on an emulated physical NIC. e1000e has none, so they must fall back to tc.
const PHYSICAL: Topology = Topology { kernels: [GENERIC; 2], mode: PREFER_XDP, checks_steady_state: true, ..PLAIN };
const NEWER: Topology = Topology { kernels: [KERNELS[1], KERNELS[2]], ..PLAIN };

pub(super) const TOPOLOGIES: [Topology; 11] = [
    Topology { name: "virtio", checks_steady_state: true, ..PLAIN },
    Topology { name: "e1000e", model: Model::E1000e, ..PHYSICAL },
    Topology { name: "igb", model: Model::Igb, ..PHYSICAL },
    Topology { name: "hardened JIT", hardens_jit: true, mode: NATIVE_XDP, ..PLAIN },
    Topology { name: "active-backup bond", bond: Some(Bond::ActiveBackup), mode: NATIVE_XDP, ..PLAIN },
    Topology { name: "LACP bond", bond: Some(Bond::Lacp), mode: NATIVE_XDP, ..NEWER },
    Topology { name: "VLAN on NIC", upper: Upper::Vlan, ..PLAIN },
    Topology { name: "VLAN on bond", bond: Some(Bond::ActiveBackup), upper: Upper::Vlan, ..NEWER },
    Topology { name: "VLAN without node IPs", upper: Upper::UnnumberedVlan, ..PLAIN },
    Topology { name: "bridge", upper: Upper::Bridge, ..PLAIN },
    Topology { name: "jumbo frames", mtu: 9_000, mode: NATIVE_XDP, ..NEWER },
];

impl Topology {
    /// Number of NICs per node.
    pub(super) fn nics(&self) -> u8 {
        if self.bond.is_some() { 2 } else { 1 }
    }

    /// The node's NIC or bond. The name `bond0` is taken, because the bonding driver creates it when it is loaded.
    fn lower(&self) -> &'static str {
        if self.bond.is_some() { "bond1" } else { "eth0" }
    }

    /// The interface that has the node's IP addresses and default route.
    pub(super) fn uplink(&self) -> &'static str {
        match self.upper {
            Upper::None | Upper::UnnumberedVlan => self.lower(),
            Upper::Vlan => "vlan",
            Upper::Bridge => "br0",
        }
    }

    /// Returns whether the uplink must use XDP, and the reason that the agent must report.
    pub(super) fn attachment(&self) -> (bool, AttachReason) {
        match self.model {
            _ if self.mode == NATIVE_XDP => (true, AttachReason::Configured),
            _ if self.uplink() != self.lower() => (false, AttachReason::SoftwareDevice),
            Model::Virtio => (false, AttachReason::VirtualNic),
            Model::E1000e => (false, AttachReason::XdpFailed),
            Model::Igb => (true, AttachReason::PhysicalNic),
        }
    }

    /// The flags that an agent needs in order to serve the client.
    pub(super) fn flags(&self) -> &'static [&'static str] {
        if self.upper == Upper::UnnumberedVlan { &["--interface", "eth0|vlan"] } else { &[] }
    }

    /// Returns the address in the client's subnet that has the same host number as the LAN address `address`.
    pub(super) fn in_client_subnet(&self, address: Ipv4Addr) -> Ipv4Addr {
        let [a, b, _, host] = address.octets();
        if self.upper == Upper::UnnumberedVlan { Ipv4Addr::new(a, b, 170, host) } else { address }
    }

    /// Returns the `ip` commands that create a node's interfaces.
    fn lines(&self) -> Vec<String> {
        let (lower, mut lines) = (self.lower(), Vec::new());
        if let Some(bond) = self.bond {
            let options = if bond == Bond::Lacp { LACP } else { "mode active-backup miimon 100" };
            lines.push(format!("link add {lower} type bond {options}"));
            lines.extend((0..self.nics()).map(|nic| format!("link set eth{nic} master {lower}")));
        }
        lines.push(format!("link set {lower} mtu {} up", self.mtu));
        match self.upper {
            Upper::None => {}
            Upper::Vlan | Upper::UnnumberedVlan => {
                lines.push(format!("link add link {lower} name vlan up type vlan id {VLAN}"))
            }
            Upper::Bridge => {
                lines.extend(["link add br0 type bridge".to_owned(), format!("link set {lower} master br0")])
            }
        }
        lines
    }
}

/// The network equipment of a running topology.
#[derive(Debug)]
pub(super) struct Wiring {
    topology: Topology,
    switch: Option<Switch>,
    _trunks: Vec<Trunk>,
}

impl Wiring {
    /// Configures the LAN, the client and the booting nodes, and starts pod 1 on each node.
    pub(super) fn connect(nodes: &mut Nodes, topology: Topology) -> anyhow::Result<Self> {
        let switch = (topology.bond == Some(Bond::Lacp)).then(|| Switch::insert(nodes)).transpose()?;
        let (lab, mtu) = (&nodes.cluster.lab, topology.mtu);
        lab.lan.ip(&[format!("link set c1 mtu {mtu}")])?;
        lab.client().ip(&[format!("link set eth0 mtu {mtu}")])?;
        let mut trunks = Vec::new();
        if topology.upper == Upper::UnnumberedVlan {
            trunks.extend(move_client_to_vlan(lab, topology)?);
        }
        for tap in nodes.names().iter().flat_map(|node| nodes.taps(node)) {
            lab.lan.ip(&[format!("link set {tap} mtu {mtu}")])?;
            if topology.upper == Upper::Vlan {
                trunks.push(Trunk::make(&lab.lan, &tap, VLAN)?);
            }
        }
        for node in nodes.names() {
            nodes.set_up(&node)?;
            let mut lines = topology.lines();
            lines.extend(nodes.cluster.lab.link_lines(nodes.cluster.node(&node)?, topology.uplink()));
            nodes.execute(&node, &Order::Ip(lines))?;
        }
        let wiring = Self { topology, switch, _trunks: trunks };
        wiring.members().try_for_each(|nic| wiring.wait_member(nodes, nic, true))?;
        Ok(wiring)
    }

    /// Returns the numbers of the NICs that are bond members.
    pub(super) fn members(&self) -> std::ops::Range<u8> {
        0..self.topology.bond.map_or(0, |_| self.topology.nics())
    }

    /// Plugs or unplugs the cable of bond member `nic` on all nodes, and waits until their bonds have reacted.
    pub(super) fn set_member(&self, nodes: &mut Nodes, nic: u8, plugged: bool) -> anyhow::Result<()> {
        for node in nodes.names() {
            let tap = &nodes.taps(&node)[usize::from(nic)];
            nodes.set_cable(&node, tap, plugged)?;
            self.switch.iter().try_for_each(|switch| switch.set_carrier(tap, plugged))?;
        }
        self.wait_member(nodes, nic, plugged)
    }

    /// Waits until bond member `nic` is usable, or down, on all nodes.
    fn wait_member(&self, nodes: &mut Nodes, nic: u8, up: bool) -> anyhow::Result<()> {
        let status = if up { "up" } else { "down" };
        for node in nodes.names() {
            let mut read = |file: &str| {
                let path = format!("/sys/class/net/eth{nic}/bonding_slave/{file}");
                nodes.execute(&node, &Order::Read(path.into())).map(|text| text.trim().to_owned())
            };
            wait_for(&format!("bond member eth{nic} of {node} is {status}"), WAIT_TIMEOUT, || {
                if up && self.switch.is_some() {
                    for file in ["ad_actor_oper_port_state", "ad_partner_oper_port_state"] {
                        let state: u8 = read(file)?.parse()?;
                        ensure!(state & COLLECTING_DISTRIBUTING == COLLECTING_DISTRIBUTING, "{file} is {state:#x}");
                    }
                }
                Ok(read("mii_status")? == status)
            })?;
        }
        Ok(())
    }
}

/// Moves the client into the VLAN, and gives the LAN's router an interface in it. Both tag their own frames, which the
/// LAN's bridge forwards unchanged. The pods' replies reach the client through the router.
fn move_client_to_vlan(lab: &Lab, topology: Topology) -> anyhow::Result<[Trunk; 2]> {
    let assign = |link: &str, address| {
        let address = topology.in_client_subnet(address);
        [
            format!("addr flush dev {link} scope global"),
            format!("addr add {address}/{PREFIX} dev {link}"),
            format!("addr add {}/{PREFIX_V6} dev {link}", lan_v6(address)),
        ]
    };
    lab.lan.ip(&["link add router up type veth peer name r1".to_owned(), "link set r1 master br0 up".to_owned()])?;
    lab.lan.ip(&assign("router", GATEWAY))?;
    lab.client().ip(&assign("eth0", client_address(1)))?;
    for (path, value) in NODE_SYSCTLS.into_iter().chain([("ipv4/conf/br0/rp_filter", "0")]) {
        lab.lan.sysctl(path, value)?;
    }
    Ok([Trunk::make(&lab.lan, "router", VLAN)?, Trunk::make(lab.client(), "eth0", VLAN)?])
}
