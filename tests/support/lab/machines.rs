//! Nodes that are virtual machines with their own kernel, attached to the lab's LAN.

use super::{Lab, Node, node_address, node_mac};

impl Lab {
    /// Adds a node that is a virtual machine rather than a network namespace. Connect it to the LAN with
    /// [`Lab::add_tap`].
    ///
    /// Give the tap device the same name as the node if the test needs to unplug the node's cable or block its switch
    /// port.
    pub fn add_machine(&mut self) -> &Node {
        let number = u8::try_from(self.nodes.len() + 1).unwrap_or(u8::MAX);
        self.nodes.push(Node {
            number,
            name: format!("n{number}"),
            namespace: self.lan.clone(),
            address: node_address(number),
            mac: node_mac(number),
        });
        self.node(number)
    }

    /// Creates a tap device on the bridge for a virtual machine's NIC.
    pub fn add_tap(&self, name: &str, several_queues: bool) -> anyhow::Result<()> {
        let queues = if several_queues { "multi_queue" } else { "" };
        self.lan.ip(&[format!("tuntap add dev {name} mode tap {queues}"), format!("link set {name} master br0 up")])
    }
}
