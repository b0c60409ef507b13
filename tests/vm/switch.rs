//! A VM that acts as an LACP switch between the nodes and the lab's LAN. The host kernel may lack the bonding driver.
//!
//! The switch bridges its first NIC, which is on the LAN, with one 802.3ad bond for each node.

use announcer_core::state::Mac;

use super::{
    kernel::{KERNELS, Kernel},
    machine::Machine,
    nodes::Nodes,
    protocol::Order,
};

/// The name of the VM, and of the tap device that connects it to the LAN.
const NAME: &str = "switch";
/// `ip link` options for both ends of an aggregated link. The hash policy spreads connections across the members.
pub(super) const LACP: &str = "mode 802.3ad miimon 100 lacp_rate fast xmit_hash_policy layer3+4";
/// The bit of a bridge port's `group_fwd_mask` for 01:80:c2:00:00:02, the destination of LACPDUs.
const FORWARD_LACP: u16 = 1 << 2;

/// The running switch. It is powered off on drop.
#[derive(Debug)]
pub(super) struct Switch(Machine);

impl Switch {
    /// Boots the switch, and moves all NICs of the nodes from the LAN's bridge to ports of the switch.
    pub(super) fn insert(nodes: &Nodes) -> anyhow::Result<Self> {
        let lab = &nodes.cluster.lab;
        lab.add_tap(NAME, false)?;
        let mut taps = vec![NAME.to_owned()];
        let mut setup = vec!["link add br0 up type bridge".to_owned(), "link set eth0 master br0 up".to_owned()];
        for node in nodes.names() {
            setup.push(format!("link add to-{node} type bond {LACP}"));
            for tap in nodes.taps(&node) {
                lab.lan.ip(&cable(&tap))?;
                setup.push(format!("link set eth{} master to-{node}", taps.len()));
                taps.push(port_of(&tap));
            }
            setup.push(format!("link set to-{node} master br0 up"));
        }
        let macs = (0..).map(|port| Mac([0x02, 0x19, 0x96, 1, 0, port]));
        let mut machine =
            nodes.start_machine(NAME, &Kernel::find(KERNELS[0])?, taps.into_iter().zip(macs).collect())?;
        machine.wait_ready()?;
        machine.execute(&Order::Ip(setup))?;
        Ok(Self(machine))
    }

    /// Sets the carrier of the switch port that is connected to a node's tap device.
    pub(super) fn set_carrier(&self, tap: &str, up: bool) -> anyhow::Result<()> {
        self.0.set_carrier(&port_of(tap), up)
    }
}

/// Returns the tap device of the switch port that is connected to a node's tap device.
fn port_of(tap: &str) -> String {
    format!("port-{tap}")
}

/// Returns the `ip` commands that create a switch port and connect it to `tap`, with a bridge that forwards every frame.
fn cable(tap: &str) -> Vec<String> {
    let port = port_of(tap);
    let mut lines = vec![
        format!("tuntap add dev {port} mode tap"),
        format!("link add cable-{tap} up type bridge mcast_snooping 0"),
    ];
    for end in [tap, &port] {
        lines.push(format!("link set {end} master cable-{tap} up"));
        lines.push(format!("link set {end} type bridge_slave learning off group_fwd_mask {FORWARD_LACP}"));
    }
    lines
}
