//! The helpers for clocks, checksums, routes and sockets; see bpf-helpers(7).

use core::{mem, ptr};

use announcer_ebpf::{
    abi::{Addr, FlowKey},
    packet::transport,
};
use aya_ebpf::{
    EbpfContext,
    bindings::{self, BPF_FIB_LKUP_RET_NO_NEIGH, BPF_FIB_LKUP_RET_SUCCESS, bpf_redir_neigh},
    helpers::*,
};

use super::{
    context::{Context, Skb},
    memory::{Chunk, chunk_len},
};

/// Adds the first `len` bytes of `chunk` to a one's complement sum. `len` must be a positive multiple of 4.
#[inline(always)]
pub(crate) fn add_to_sum(sum: u32, chunk: &Chunk, len: u32) -> u32 {
    // SAFETY: helper arguments. The helper only reads, and the length is at most that of `chunk`.
    unsafe { bpf_csum_diff(ptr::null_mut(), 0, chunk.as_ptr().cast_mut().cast(), chunk_len(len), sum) as u32 }
}

#[inline(always)]
pub(crate) fn jiffies() -> u64 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_jiffies64() }
}

/// Returns CLOCK_MONOTONIC in ns.
#[inline(always)]
pub(crate) fn time_ns() -> u64 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_ktime_get_ns() }
}

/// Returns CLOCK_MONOTONIC_COARSE in ns.
#[inline(always)]
pub(crate) fn coarse_time_ns() -> u64 {
    // SAFETY: the helper has no arguments.
    unsafe { bpf_ktime_get_coarse_ns() }
}

/// Redirects the packet to the interface `ifindex`, and returns the tc action.
#[inline(always)]
pub(crate) fn redirect(ifindex: u32, flags: u32) -> i32 {
    // SAFETY: helper arguments.
    unsafe { bpf_redirect(ifindex, flags.into()) as i32 }
}

/// Sends the packet to `next_hop` on the interface `ifindex`, and returns the tc action. An IPv4 packet may have an
/// IPv6 next hop.
#[inline(always)]
pub(crate) fn redirect_to_next_hop(ifindex: u32, next_hop: Addr) -> i32 {
    // SAFETY: helper arguments. All zeros is a valid `bpf_redir_neigh`, and the helper reads only that struct.
    unsafe {
        let mut target: bpf_redir_neigh = mem::zeroed();
        (target.nh_family, target.__bindgen_anon_1.ipv6_nh) = (family(next_hop).into(), in_union(next_hop));
        bpf_redirect_neigh(ifindex, &raw mut target, size_of_val(&target) as i32, 0) as i32
    }
}

/// Sends the packet through the interface `ifindex` to the next hop of the kernel's route, and returns the tc action.
///
/// For IPv4, the kernel considers only that interface's routes. For IPv6, it takes the next hop from the best route of
/// any interface (`ip6_route_output_flags` in net/ipv6/route.c), so that route must use this one.
#[inline(always)]
pub(crate) fn redirect_by_route(ifindex: u32) -> i32 {
    // SAFETY: helper arguments.
    unsafe { bpf_redirect_neigh(ifindex, ptr::null_mut(), 0, 0) as i32 }
}

/// Returns the index of the interface through which the kernel would forward a packet from the interface `ifindex`.
#[inline(always)]
pub(crate) fn routed_interface(skb: Skb, ifindex: u32, source: Addr, destination: Addr) -> Option<u32> {
    // SAFETY: helper arguments. All zeros is a valid `bpf_fib_lookup`, and the helper accesses only that struct.
    unsafe {
        let mut lookup: bindings::bpf_fib_lookup = mem::zeroed();
        (lookup.family, lookup.ifindex) = (family(destination), ifindex);
        lookup.__bindgen_anon_3.ipv6_src = in_union(source);
        lookup.__bindgen_anon_4.ipv6_dst = in_union(destination);
        // With a length of 0, the lookup would fail if the packet exceeds the MTU of that interface.
        lookup.__bindgen_anon_1.tot_len = 1;
        let result = bpf_fib_lookup(skb.as_ptr(), &raw mut lookup, size_of_val(&lookup) as i32, 0);
        matches!(result as u32, BPF_FIB_LKUP_RET_SUCCESS | BPF_FIB_LKUP_RET_NO_NEIGH).then_some(lookup.ifindex)
    }
}

/// Returns the `BPF_TCP_*` state of the socket that would receive a flow's requests in the packet's network namespace.
#[inline(always)]
pub(crate) fn tcp_state(context: impl Context, flow: &FlowKey) -> Option<u32> {
    const CURRENT_NETNS: u64 = u64::MAX;
    let (client, vip, ports) = (flow.client, flow.vip, transport::ports(flow.client_port, flow.port).into());
    // `struct bpf_sock_tuple`: source address, destination address and ports. Its length selects the IP family.
    let mut tuple = [client.high, client.low, vip.high, vip.low, ports];
    // SAFETY: helper arguments. The tuple is at least as long as stated, and a socket is valid until it is released.
    unsafe {
        let socket = if vip.is_v4() {
            (tuple[0], tuple[1]) = (u64::from(client.as_v4()) | u64::from(vip.as_v4()) << 32, ports);
            bpf_skc_lookup_tcp(context.as_ptr(), tuple.as_mut_ptr().cast(), 12, CURRENT_NETNS, 0)
        } else {
            bpf_skc_lookup_tcp(context.as_ptr(), tuple.as_mut_ptr().cast(), 36, CURRENT_NETNS, 0)
        };
        if socket.is_null() {
            return None;
        }
        let state = (*socket).state;
        bpf_sk_release(socket.cast());
        Some(state)
    }
}

#[inline(always)]
fn family(addr: Addr) -> u8 {
    const AF_INET: u8 = 2;
    const AF_INET6: u8 = 10;
    if addr.is_v4() { AF_INET } else { AF_INET6 }
}

/// Returns an address as the kernel's union of both families, in which an IPv4 address is the first word.
#[inline(always)]
fn in_union(addr: Addr) -> [u32; 4] {
    let first = if addr.is_v4() { addr.as_v4() } else { addr.high as u32 };
    [first, (addr.high >> 32) as u32, addr.low as u32, (addr.low >> 32) as u32]
}
