//! Redirects a reply to another interface in tc. The kernel resolves the next hop's MAC address, and queues the reply
//! meanwhile.

use announcer_ebpf::abi::{Addr, LinkEntry};

use crate::kernel::{Shared, Skb, redirect_by_route, redirect_to_next_hop, routed_interface};

/// The `fallback` of [`to_client`] that matches every interface.
pub(super) const ANY_INTERFACE: u32 = u32::MAX;

/// Sends a reply to `client` through `link`, the interface of its requests, and returns the tc action.
///
/// If `link` has no route to the client, the reply leaves through the interface with the index `fallback`, provided
/// that the node's own route uses that interface. 0 disables the fallback, and [`ANY_INTERFACE`] accepts any route.
#[inline(always)]
pub(super) fn to_client(skb: Skb, link: Shared<LinkEntry>, source: Addr, client: Addr, fallback: u32) -> i32 {
    let gateway = if client.is_v4() { &link.gateway_v4 } else { &link.gateway_v6 };
    if client.is_v4() && !gateway.is_unspecified() {
        return redirect_by_route(link.ifindex);
    }
    let routed = routed_interface(skb, link.ifindex, source, client).unwrap_or(link.ifindex);
    let is_fallback = routed == fallback || fallback == ANY_INTERFACE;
    if routed == link.ifindex || is_fallback && gateway.is_unspecified() {
        redirect_by_route(routed)
    } else if client.is_v4() {
        redirect_by_route(link.ifindex)
    } else {
        let is_on_link = gateway.is_unspecified() || client.high == link.v6.high;
        redirect_to_next_hop(link.ifindex, if is_on_link { client } else { *gateway })
    }
}
