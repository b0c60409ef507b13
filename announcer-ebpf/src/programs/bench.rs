//! The benchmark's programs (feature `bench`): they call the same inlined functions as the real ones, then restore the
//! frame.

use announcer_ebpf::{
    abi::{Addr, FlowTableKey},
    bench::{BenchFrame, HEAD_BYTES, KNOWN, KNOWN_FLOWS, LONG_BYTES, MANY, MANY_FLOWS, PAIRS, SAME},
    conntrack::Phase,
    packet::{
        Field, Frame, ethernet, ip, ipv4,
        transport::{ACK, SYN},
    },
};
use aya_ebpf::{
    Global,
    bindings::{TC_ACT_OK, xdp_action::XDP_TX},
    macros::{classifier, map, xdp},
    maps::Array,
};

use super::{backend::half_open, egress, ingress};
use crate::kernel::{Context, PacketPointer, SharedMap, Skb, Xdp, entry_point};

/// The benchmark's traffic pattern, which determines how consecutive packets differ. It is constant at load time, so
/// the verifier removes unused branches.
#[expect(unsafe_code, reason = "the loader finds the variable by its name")]
#[unsafe(no_mangle)]
static VARY: Global<u32> = Global::new(0);

/// Non-zero if the benchmark's test frame is IPv6. The value is constant at load time.
#[expect(unsafe_code, reason = "the loader finds the variable by its name")]
#[unsafe(no_mangle)]
static IPV6: Global<u32> = Global::new(0);

#[map]
static BENCH: Array<BenchFrame> = Array::with_max_entries(1, 0);

/// Offsets of the client address's last two bytes and of the client port.
const CLIENT_V4: (usize, usize) = (28, 34);
const CLIENT_V6: (usize, usize) = (36, 54);

/// The TCP flags in an IPv4 packet without options.
const TCP_FLAGS_V4: Field<u8> = Field::at(47);

entry_point!(
    #[xdp]
    fn bench_xdp(xdp: Xdp) -> u32 {
        let verdict = ingress::frame(xdp) as u32;
        if VARY.load() == PAIRS {
            answer_syn(xdp.frame());
        }
        restore(xdp.frame());
        verdict
    }
);

entry_point!(
    #[xdp]
    fn bench_xdp_control(xdp: Xdp) -> u32 {
        restore(xdp.frame());
        XDP_TX
    }
);

entry_point!(
    #[classifier]
    fn bench_egress(skb: Skb) -> i32 {
        // First, as a tail call does not return.
        restore(skb.frame());
        egress::reply(skb)
    }
);

entry_point!(
    #[classifier]
    fn bench_egress_control(skb: Skb) -> i32 {
        restore(skb.frame());
        TC_ACT_OK
    }
);

entry_point!(
    #[classifier]
    fn bench_egress_floor(_: Skb) -> i32 {
        TC_ACT_OK
    }
);

/// Marks a half-open flow as answered, as the pod's SYN-ACK would. The next TCP segment then establishes the flow.
#[inline(never)]
fn answer_syn(frame: PacketPointer) {
    if !frame.has(HEAD_BYTES) || frame.load(TCP_FLAGS_V4) != SYN {
        return;
    }
    let client = Addr::v4(frame.part(ethernet::LEN).load(ipv4::SOURCE));
    let key = FlowTableKey::of_port(client, frame.read(CLIENT_V4.1), ip::TCP);
    if let Some(mut flow) = half_open::find_inlined(&key) {
        flow.state = Phase::Answered.into();
    }
}

/// Restores the start of the frame, and varies the client address and port according to `VARY`. This invalidates the L4
/// checksum, but no program verifies it.
#[inline(always)]
fn restore(frame: PacketPointer) {
    let Some(mut bench) = BENCH.lookup_mut(0) else { return };
    if !frame.has(HEAD_BYTES) {
        return;
    }
    frame.write(0, bench.head);
    if frame.has(LONG_BYTES) {
        frame.write(HEAD_BYTES, bench.rest);
    }
    let vary = VARY.load();
    if vary != SAME {
        let counter = bench.counter.wrapping_add(1);
        bench.counter = counter;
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
        frame.write(address, (flow >> 16) as u16);
        frame.write(port, flow as u16);
    }
}
