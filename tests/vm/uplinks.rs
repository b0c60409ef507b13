//! Tests the agent with different uplink configurations on virtio NICs instead of veths.

use std::net::SocketAddr;

use anyhow::{Context, ensure};

use super::{
    kernel::KERNELS,
    nodes::{Hardware, Nodes, WAIT_TIMEOUT},
    protocol::Order,
    trunk::Trunk,
};
use crate::support::{
    lab::{client_address, traffic},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const NODE: &str = "n1";
const BYTES: u64 = 10_000_000;

/// A configuration of a node's connection to the LAN, built from its NICs `eth0` and `eth1`.
struct Uplink {
    what: &'static str,
    /// The interface that has the node's IP.
    link: &'static str,
    /// The agent's `--attach-mode`. On virtio, `auto` selects tc.
    mode: &'static str,
    /// `ip` commands that create the uplink on the node. They avoid the name `bond0`, because the bonding driver
    /// creates an interface with that name when it is loaded.
    made: &'static [&'static str],
    /// `ip` commands to run in the LAN namespace.
    lan: &'static [&'static str],
    /// The VLAN ID that the LAN's switch port carries as a trunk, or `None` for an access port.
    vlan: Option<u16>,
    /// Interfaces that must keep an MTU of 9,000 while the agent runs.
    large: &'static [&'static str],
    /// `ip` commands that remove the uplink from the node after the test.
    gone: &'static [&'static str],
    lan_again: &'static [&'static str],
}

const UPLINKS: [Uplink; 5] = [
    Uplink {
        what: "two queues",
        link: "eth0",
        mode: "native",
        made: &[],
        lan: &[],
        vlan: None,
        large: &[],
        gone: &[],
        lan_again: &[],
    },
    Uplink {
        what: "MTU 9000",
        link: "eth0",
        mode: "auto",
        // Raise the MTU of the pod's veth too, or no jumbo frames are sent.
        made: &[
            "link set eth0 mtu 9000",
            "link add link eth0 name eth0.9 mtu 9000 type vlan id 9",
            "link set p1 mtu 9000",
            "netns exec an1x1-p1-1 ip link set eth0 mtu 9000",
        ],
        lan: &["link set n1 mtu 9000"],
        vlan: None,
        large: &["eth0", "eth0.9"],
        gone: &[
            "link del eth0.9",
            "link set eth0 mtu 1500",
            "link set p1 mtu 1500",
            "netns exec an1x1-p1-1 ip link set eth0 mtu 1500",
        ],
        lan_again: &["link set n1 mtu 1500"],
    },
    Uplink {
        what: "VLAN trunk",
        link: "eth0.7",
        mode: "auto",
        made: &["link set eth0 up", "link add link eth0 name eth0.7 type vlan id 7"],
        lan: &[],
        vlan: Some(7),
        large: &[],
        gone: &["link del eth0.7"],
        lan_again: &[],
    },
    Uplink {
        what: "bond",
        link: "bond1",
        mode: "native",
        made: &[
            "link add bond1 type bond mode active-backup miimon 100",
            "link set eth0 down",
            "link set eth1 down",
            "link set eth0 master bond1",
            "link set eth1 master bond1",
        ],
        lan: &[],
        vlan: None,
        large: &[],
        gone: &["link del bond1"],
        lan_again: &[],
    },
    Uplink {
        what: "bridge",
        link: "br0",
        mode: "auto",
        made: &["link add br0 type bridge", "link set eth0 master br0 up"],
        lan: &[],
        vlan: None,
        large: &[],
        gone: &["link del br0"],
        lan_again: &[],
    },
];

pub(super) fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    for kernel in KERNELS {
        let name = format!("kernel {kernel}: node serves over multi-queue, jumbo, VLAN, bond and bridge uplinks");
        cases.push(Case::new(Suite::Vm, name, move |scope| every(scope, kernel)).limit(480).long());
    }
    cases
}

fn every(scope: &mut Scope, kernel: &'static str) -> anyhow::Result<()> {
    let mut nodes = Nodes::boot(scope, &[kernel], Hardware { nics: 2, queues: 2, ..Hardware::default() })?;
    nodes.set_up(NODE)?;
    nodes.publish("web", NODE, &[NODE])?;
    // Jumbo frames are used only if both ends support them.
    let lab = &nodes.cluster.lab;
    lab.lan.ip(&["link set c1 mtu 9000".to_owned()])?;
    lab.client().ip(&["link set eth0 mtu 9000".to_owned()])?;
    for uplink in &UPLINKS {
        let mode = serve_by(&mut nodes, uplink)?;
        scope.note(format!("{}: {mode}", uplink.what));
    }
    Ok(())
}

/// Configures the uplink, checks that a client reaches the VIP through it, and returns the attach mode.
fn serve_by(nodes: &mut Nodes, uplink: &Uplink) -> anyhow::Result<String> {
    let lines = |of: &[&str]| of.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>();
    let mut made = lines(uplink.made);
    made.extend(nodes.cluster.lab.link_lines(nodes.cluster.node(NODE)?, uplink.link));
    nodes.cluster.lab.lan.ip(&lines(uplink.lan))?;
    let trunk = uplink.vlan.map(|vlan| Trunk::make(&nodes.cluster.lab.lan, NODE, vlan)).transpose()?;
    // The previous agent would react to the new uplink, and might be killed while it has lowered the MTU to detach XDP.
    nodes.execute(NODE, &Order::StopAgent)?;
    nodes.execute(NODE, &Order::Ip(made))?;
    nodes.start_agent(NODE, &["--interface", uplink.link, "--attach-mode", uplink.mode])?;
    nodes.wait_ready(NODE)?;

    let vip = nodes.cluster.address("web", WAIT_TIMEOUT)?;
    nodes.wait_leader(vip, NODE)?;
    let (client, to) = (nodes.cluster.lab.client(), SocketAddr::from((vip, 80)));
    wait_for(&format!("the VIP responds with uplink {}", uplink.what), WAIT_TIMEOUT, || {
        let answer = traffic::fetch(client, to, WAIT_TIMEOUT)?;
        ensure!(answer.client.ip() == client_address(1), "the pod sees {}", answer.client);
        Ok(true)
    })?;
    let transfer = traffic::upload(client, to, BYTES).with_context(|| format!("{BYTES} bytes: {}", nodes.packets()))?;
    ensure!(transfer.sent == transfer.received, "uplink {}: {transfer:?}", uplink.what);
    let mode = nodes.mode(NODE, uplink.link)?;
    ensure!(mode.contains("native") == (uplink.mode == "native"), "uplink {} uses {mode}", uplink.what);
    for link in uplink.large {
        let mtu = nodes.execute(NODE, &Order::Read(format!("/sys/class/net/{link}/mtu").into()))?;
        ensure!(mtu.trim() == "9000", "the MTU of {link} is {mtu}");
    }

    let mut gone = vec![format!("addr flush dev {} scope global", uplink.link)];
    gone.extend(lines(uplink.gone));
    nodes.execute(NODE, &Order::Ip(gone))?;
    drop(trunk);
    nodes.cluster.lab.lan.ip(&lines(uplink.lan_again))?;
    Ok(mode)
}
