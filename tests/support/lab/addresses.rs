//! The lab's address plan. All labs use the same addresses, isolated by network namespaces.

use std::net::{Ipv4Addr, Ipv6Addr};

use announcer_core::state::Mac;

/// The LAN's network address.
pub const LAN: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 0);
/// Length of the LAN's prefix.
pub const PREFIX: u8 = 24;
/// The LAN's default gateway address, which is assigned to the bridge.
pub const GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 1);
/// The API server's address, which is a secondary address on the bridge.
pub const API_SERVER: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 2);

/// Length of the LAN's IPv6 prefix, fd00:25:150::/64. Each host's interface ID is the last octet of its IPv4 address.
pub const PREFIX_V6: u8 = 64;
/// The router's IPv6 address.
pub const GATEWAY_V6: Ipv6Addr = lan_v6(GATEWAY);

/// Returns the IPv6 address that corresponds to a lab host's IPv4 address. For example, 10.25.161.0/24 maps to
/// fd00:25:161::/64.
#[must_use]
pub const fn lan_v6(address: Ipv4Addr) -> Ipv6Addr {
    let [_, _, subnet, number] = address.octets();
    let subnet = subnet as u16;
    let digits = subnet / 100 * 0x100 + subnet / 10 % 10 * 0x10 + subnet % 10;
    Ipv6Addr::new(0xfd00, 0x25, digits, 0, 0, 0, 0, number as u16)
}

/// Returns the gateway of the subnet that contains `address`.
pub(super) fn gateway_of(address: Ipv4Addr) -> Ipv4Addr {
    let [a, b, subnet, _] = address.octets();
    Ipv4Addr::new(a, b, subnet, 1)
}

/// Returns the IPv6 address that corresponds to a pod's IPv4 address. Pods on node `n` use fd00:244:n::/64.
#[must_use]
pub const fn pod_v6(address: Ipv4Addr) -> Ipv6Addr {
    let [_, _, node, number] = address.octets();
    Ipv6Addr::new(0xfd00, 0x244, node as u16, 0, 0, 0, 0, number as u16)
}

/// Returns the LAN address of node `number`, counting from 1.
#[must_use]
pub fn node_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 25, 150, 10 + number)
}

/// Returns the MAC address of node `number`.
#[must_use]
pub fn node_mac(number: u8) -> Mac {
    Mac([0x02, 0x19, 0x96, 0, 0, 10 + number])
}

/// Returns the LAN address of client `number`, counting from 1.
#[must_use]
pub fn client_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 25, 150, 100 + number)
}

/// Returns the address of pod `number`, counting from 1, on node `node`. Pods on node `n` use 10.244.n.0/24.
#[must_use]
pub fn pod_address(node: u8, number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 244, node, 1 + number)
}
