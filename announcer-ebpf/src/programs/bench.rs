//! The benchmark's programs (feature `bench`): they call the same inlined functions as the real ones, then restore the
//! frame.

use announcer_ebpf::{
    abi::{Addr, FlowTableKey},
    bench::{BenchFrame, HEAD_BYTES, KNOWN, KNOWN_FLOWS, LONG_BYTES, MANY, MANY_FLOWS, PAIRS, SAME},
    conntrack::Phase,
    packet::{
        Frame, ethernet, ip, ipv4,
        transport::{ACK, SYN},
    },
};
use aya_ebpf::{
    Global,
    bindings::{__sk_buff, TC_ACT_OK, xdp_action::XDP_TX, xdp_md},
    macros::{classifier, map, xdp},
    maps::Array,
    programs::{TcContext, XdpContext},
};

use super::{backend::half_open, egress, hook::Xdp, ingress, packet_pointer::PacketPointer};

/// The benchmark's traffic pattern, which determines how consecutive packets differ. It is constant at load time, so
/// the verifier removes unused branches.
#[unsafe(no_mangle)]
static VARY: Global<u32> = Global::new(0);

/// Non-zero if the benchmark's test frame is IPv6. The value is constant at load time.
#[unsafe(no_mangle)]
static IPV6: Global<u32> = Global::new(0);

#[map]
static BENCH: Array<BenchFrame> = Array::with_max_entries(1, 0);

/// Offsets of the client address's last two bytes and of the client port.
const CLIENT_V4: (usize, usize) = (28, 34);
const CLIENT_V6: (usize, usize) = (36, 54);

/// Offset of the TCP flags in an IPv4 packet without options.
const TCP_FLAGS_V4: usize = 47;

#[xdp]
fn bench_xdp(ctx: XdpContext) -> u32 {
    let verdict = ingress::frame(Xdp(ctx.ctx)) as u32;
    if VARY.load() == PAIRS {
        answer_syn(PacketPointer::of_xdp(ctx.ctx));
    }
    restore_xdp(ctx.ctx);
    verdict
}

#[xdp]
fn bench_xdp_control(ctx: XdpContext) -> u32 {
    restore_xdp(ctx.ctx);
    XDP_TX
}

#[classifier]
fn bench_egress(ctx: TcContext) -> i32 {
    // First, as a tail call does not return.
    restore_skb(ctx.skb.skb);
    egress::reply(&ctx)
}

#[classifier]
fn bench_egress_control(ctx: TcContext) -> i32 {
    restore_skb(ctx.skb.skb);
    TC_ACT_OK
}

#[classifier]
fn bench_egress_floor(_: TcContext) -> i32 {
    TC_ACT_OK
}

/// Marks a half-open flow as answered, as the pod's SYN-ACK would. The next TCP segment then establishes the flow.
#[inline(never)]
fn answer_syn(frame: PacketPointer) -> u32 {
    // SAFETY: the length is checked before the headers are read; a map value.
    unsafe {
        if frame.has(HEAD_BYTES) && frame.load::<u8>(TCP_FLAGS_V4) == SYN {
            let client = Addr::v4(frame.load(ethernet::LEN + ipv4::SOURCE));
            if let Some(flow) =
                half_open::find_inlined(&FlowTableKey::of_port(client, frame.load(CLIENT_V4.1), ip::TCP))
            {
                (*flow).state = Phase::Answered.into();
            }
        }
    }
    0
}

#[inline(always)]
fn restore_xdp(ctx: *mut xdp_md) {
    restore(PacketPointer::of_xdp(ctx));
}

#[inline(always)]
fn restore_skb(skb: *mut __sk_buff) {
    restore(PacketPointer::of_skb(skb));
}

/// Restores the start of the frame, and varies the client address and port according to `VARY`. This invalidates the L4
/// checksum, but no program verifies it.
#[inline(always)]
fn restore(frame: PacketPointer) {
    let Some(bench) = BENCH.get_ptr_mut(0) else { return };
    if !frame.has(HEAD_BYTES) {
        return;
    }
    // SAFETY: a map value, used by the benchmark's only CPU; the frame's length is checked.
    unsafe {
        let [a, b, c, d, e, f, g, h] = (*bench).head;
        frame.store(0, a);
        frame.store(8, b);
        frame.store(16, c);
        frame.store(24, d);
        frame.store(32, e);
        frame.store(40, f);
        frame.store(48, g);
        frame.store(56, h);
        if frame.has(LONG_BYTES) {
            let [a, b, c] = (*bench).rest;
            frame.store(64, a);
            frame.store(72, b);
            frame.store(80, c);
        }
        let vary = VARY.load();
        if vary != SAME {
            let counter = (*bench).counter.wrapping_add(1);
            (*bench).counter = counter;
            let number = if vary == PAIRS { counter / 2 } else { counter };
            // An odd factor gives a permutation, so consecutive flows are far apart in the tables.
            let mixed = number.wrapping_mul(0x9E37_79B1);
            let flow = match vary {
                MANY => mixed >> (32 - MANY_FLOWS.trailing_zeros()),
                KNOWN => mixed >> (32 - KNOWN_FLOWS.trailing_zeros()),
                _ => mixed,
            };
            if vary == PAIRS {
                frame.store(TCP_FLAGS_V4, if counter % 2 == 0 { SYN } else { ACK });
            }
            let (address, port) = if IPV6.load() == 0 { CLIENT_V4 } else { CLIENT_V6 };
            frame.store(address, (flow >> 16) as u16);
            frame.store(port, flow as u16);
        }
    }
}
