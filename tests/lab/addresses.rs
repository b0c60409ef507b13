//! The lab's address plan. All labs use the same addresses, isolated by network namespaces.

use std::net::{Ipv4Addr, Ipv6Addr};

use announcer_core::state::Mac;

/// The LAN's network address.
pub const LAN: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 0);
/// Length of the LAN's prefix.
pub const PREFIX: u8 = 24;
/// The LAN's router: the bridge itself.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 1);
/// The API server, a second address of the bridge.
pub const API_SERVER: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 2);

/// Length of the LAN's IPv6 prefix, fd00:25:150::/64. A machine's interface ID is the last octet of its IPv4 address.
pub const PREFIX_V6: u8 = 64;
/// The router's IPv6 address.
pub const GATEWAY_V6: Ipv6Addr = lan_v6(GATEWAY);

/// The IPv6 address of the machine with this IPv4 address on the LAN, or on another subnet: 10.25.161.0/24 is fd00:25:161::/64.
#[must_use]
pub const fn lan_v6(address: Ipv4Addr) -> Ipv6Addr {
    let [_, _, subnet, number] = address.octets();
    let subnet = subnet as u16;
    let digits = subnet / 100 * 0x100 + subnet / 10 % 10 * 0x10 + subnet % 10;
    Ipv6Addr::new(0xfd00, 0x25, digits, 0, 0, 0, 0, number as u16)
}

/// The router of the subnet that an address is on.
pub(super) fn gateway_of(address: Ipv4Addr) -> Ipv4Addr {
    let [a, b, subnet, _] = address.octets();
    Ipv4Addr::new(a, b, subnet, 1)
}

/// The IPv6 address of the pod with this IPv4 address; node `n`'s pods have fd00:244:n::/64.
#[must_use]
pub const fn pod_v6(address: Ipv4Addr) -> Ipv6Addr {
    let [_, _, node, number] = address.octets();
    Ipv6Addr::new(0xfd00, 0x244, node as u16, 0, 0, 0, 0, number as u16)
}

/// Address of node `number` (from 1) on the LAN.
#[must_use]
pub fn node_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 25, 150, 10 + number)
}

/// MAC address of node `number`'s interface.
#[must_use]
pub fn node_mac(number: u8) -> Mac {
    Mac([0x02, 0x19, 0x96, 0, 0, 10 + number])
}

/// Address of client `number` (from 1).
#[must_use]
pub fn client_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 25, 150, 100 + number)
}

/// Address of the pod with this number (from 1) on node `node`; the node's pods have 10.244.node.0/24.
#[must_use]
pub fn pod_address(node: u8, number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 244, node, 1 + number)
}
