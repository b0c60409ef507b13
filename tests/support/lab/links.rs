//! Fault injection for nodes and their interfaces: pulled cables, blocked ports, replaced NICs and reboots.

use std::net::Ipv4Addr;

use announcer_core::state::Mac;
use anyhow::Context;

use super::{Lab, Namespace, Node, PREFIX, namespace::ip_batch, network::routes_to_pods, reaper};

/// Bridge port states, from <linux/if_bridge.h>.
const DISABLED: u8 = 0;
const FORWARDING: u8 = 3;

impl Lab {
    /// Plugs or unplugs a node's cable. An unplugged interface loses carrier.
    pub fn set_cable(&self, node: &Node, plugged: bool) -> anyhow::Result<()> {
        self.set_cables([node], plugged)
    }

    /// Plugs or unplugs the cables of several nodes at once.
    pub fn set_cables<'a>(&self, nodes: impl IntoIterator<Item = &'a Node>, plugged: bool) -> anyhow::Result<()> {
        let state = if plugged { "up" } else { "down" };
        self.lan.ip(&nodes.into_iter().map(|node| format!("link set {} {state}", node.name)).collect::<Vec<_>>())
    }

    /// Blocks or unblocks a node's switch port. The node's interface keeps its carrier.
    pub fn set_port(&self, node: &Node, open: bool) -> anyhow::Result<()> {
        let state = if open { FORWARDING } else { DISABLED };
        // Use `bridge`, because `ip` makes the bridge recheck the carrier, which unblocks the port.
        self.lan.text(&format!("bridge link set dev {} state {state}", node.name)).map(drop)
    }

    /// Deletes a node's interface, as unloading its driver would.
    pub fn remove_link(&self, node: &Node) -> anyhow::Result<()> {
        self.lan.ip(&[format!("link del {}", node.name)])
    }

    /// Re-creates a node's interface with the same name and addresses.
    pub fn make_link(&self, node: &Node) -> anyhow::Result<()> {
        self.connect(std::slice::from_ref(&node.name))?;
        self.set_up_link(node)?;
        self.prepare_port(&node.name)
    }

    /// Adds a second LAN interface, `eth1`, with an address but no route.
    pub fn add_link(&self, node: &Node, address: Ipv4Addr) -> anyhow::Result<()> {
        let port = format!("{}b", node.name);
        let (lan, machine) = (self.lan.name(), node.namespace.name());
        ip_batch(None, &[format!("link add eth1 netns {machine} type veth peer name {port} netns {lan}")])?;
        self.lan.ip(&[format!("link set {port} master br0 up")])?;
        node.namespace
            .ip(&[format!("addr add {address}/{PREFIX} dev eth1 noprefixroute"), "link set eth1 up".to_owned()])?;
        self.prepare_port(&port)
    }

    /// Adds a veth port to the LAN host's bridge `switch`.
    pub fn add_port(&self, switch: &str, port: &str) -> anyhow::Result<()> {
        self.lan.ip(&[format!("link set {port} master {switch} up")])?;
        self.prepare_port(port)
    }

    /// Changes the MAC address of a node's interface.
    pub fn set_mac(&mut self, number: u8, mac: Mac) -> anyhow::Result<()> {
        let node = self.node_mut(number);
        node.namespace.ip(&[format!("link set eth0 address {mac}")])?;
        node.mac = mac;
        Ok(())
    }

    /// Changes a node's IPv4 address and updates the other nodes' routes to its pods.
    pub fn set_address(&mut self, number: u8, address: Ipv4Addr) -> anyhow::Result<()> {
        self.node_mut(number).address = address;
        let node = self.node(number);
        // Removing the last address also removes the interface's routes.
        node.namespace.ip(&["addr flush dev eth0 scope global".to_owned()])?;
        self.set_up_link(node)?;
        let others = self.nodes.iter().filter(|other| other.number != number);
        others.into_iter().try_for_each(|other| other.namespace.ip(&routes_to_pods(other.address, node)))
    }

    /// Simulates a node reboot. The node keeps its name and addresses, is reconnected, and loses its pinned BPF
    /// objects. Its processes must already have exited.
    pub fn reboot(&mut self, number: u8) -> anyhow::Result<()> {
        let node = self.node(number);
        let (name, old) = (node.name.clone(), node.namespace.name().to_owned());
        for directory in [self.bpffs(node), self.run_dir(node)] {
            reaper::remove_tree(&directory);
        }
        self.remove_link(node)?;
        ip_batch(None, &[format!("netns del {old}")])?;
        let made = Namespace::create(self.run, &[&name])?.pop().context("no namespace")?;
        self.node_mut(number).namespace = made;
        self.connect(std::slice::from_ref(&name))?;
        self.set_up_node(self.node(number))?;
        self.prepare_port(&name)
    }

    fn node_mut(&mut self, number: u8) -> &mut Node {
        &mut self.nodes[usize::from(number) - 1]
    }
}
