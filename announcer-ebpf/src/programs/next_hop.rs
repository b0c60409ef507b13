//! Redirects a reply to another interface in tc. The kernel resolves the next hop's MAC address, and queues the reply
//! meanwhile.

use core::{mem, ptr};

use announcer_ebpf::abi::{Addr, LinkEntry};
use aya_ebpf::{
    bindings::{self, __sk_buff, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS, bpf_redir_neigh},
    helpers::{bpf_fib_lookup, bpf_redirect_neigh},
};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
/// The `fallback` of [`to_client`] that matches every interface.
pub(super) const ANY_INTERFACE: u32 = u32::MAX;

/// Sends the packet to `next_hop` on the interface `index`, and returns the tc action. An IPv4 packet may have an IPv6
/// next hop.
#[inline(always)]
pub(super) fn via(index: u32, next_hop: Addr) -> i32 {
    // SAFETY: all zeros is a valid `bpf_redir_neigh`, and the helper reads only what is passed.
    unsafe {
        let mut target: bpf_redir_neigh = mem::zeroed();
        (target.nh_family, target.__bindgen_anon_1.ipv6_nh) = (family(next_hop).into(), words(next_hop));
        bpf_redirect_neigh(index, &raw mut target, size_of::<bpf_redir_neigh>() as i32, 0) as i32
    }
}

/// Sends a reply to `client` through `link`, the interface of its requests, and returns the tc action.
///
/// If `link` has no route to the client, the reply leaves through the interface with the index `fallback`, provided that
/// the node's own route uses that interface. 0 disables the fallback, and [`ANY_INTERFACE`] accepts any route.
#[inline(always)]
pub(super) fn to_client(skb: *mut __sk_buff, link: &LinkEntry, source: Addr, client: Addr, fallback: u32) -> i32 {
    let gateway = if client.is_v4() { &link.gateway_v4 } else { &link.gateway_v6 };
    if client.is_v4() && !gateway.is_unspecified() {
        return by_route(link.ifindex);
    }
    let routed = routed_interface(skb, link.ifindex, source, client).unwrap_or(link.ifindex);
    let is_fallback = routed == fallback || fallback == ANY_INTERFACE;
    if routed == link.ifindex || is_fallback && gateway.is_unspecified() {
        by_route(routed)
    } else if client.is_v4() {
        by_route(link.ifindex)
    } else {
        let is_on_link = gateway.is_unspecified() || client.high == link.v6.high;
        via(link.ifindex, if is_on_link { client } else { *gateway })
    }
}

/// Sends the packet through the interface `index`, to the next hop of the kernel's route.
///
/// For IPv4, the kernel considers only that interface's routes. For IPv6, it takes the next hop from the best route of
/// any interface (`ip6_route_output_flags` in net/ipv6/route.c), so that route must use this one.
#[inline(always)]
fn by_route(index: u32) -> i32 {
    // SAFETY: the helper only records the redirect target.
    unsafe { bpf_redirect_neigh(index, ptr::null_mut(), 0, 0) as i32 }
}

/// Returns the index of the interface through which the kernel would forward a packet from the interface `index`.
#[inline(always)]
fn routed_interface(skb: *mut __sk_buff, index: u32, source: Addr, destination: Addr) -> Option<u32> {
    // SAFETY: all zeros is a valid `bpf_fib_lookup`, and the helper reads and writes only what is passed.
    unsafe {
        let mut lookup: bindings::bpf_fib_lookup = mem::zeroed();
        (lookup.family, lookup.ifindex) = (family(destination), index);
        (lookup.__bindgen_anon_3.ipv6_src, lookup.__bindgen_anon_4.ipv6_dst) = (words(source), words(destination));
        // With a length of 0, the lookup would fail if the packet exceeds the MTU of that interface.
        lookup.__bindgen_anon_1.tot_len = 1;
        let result = bpf_fib_lookup(skb.cast(), &raw mut lookup, size_of_val(&lookup) as i32, 0);
        matches!(result as u32, BPF_FIB_LKUP_RET_SUCCESS | BPF_FIB_LKUP_RET_NO_NEIGH).then_some(lookup.ifindex)
    }
}

#[inline(always)]
fn family(addr: Addr) -> u8 {
    if addr.is_v4() { AF_INET } else { AF_INET6 }
}

/// Returns an address as the kernel's union of both families, in which an IPv4 address is the first word.
#[inline(always)]
fn words(addr: Addr) -> [u32; 4] {
    let first = if addr.is_v4() { addr.as_v4() } else { addr.high as u32 };
    [first, (addr.high >> 32) as u32, addr.low as u32, (addr.low >> 32) as u32]
}
