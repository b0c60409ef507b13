//! The memory layout of every BPF map: keys, values and sizes, shared by the datapath and the agent.
//!
//! Every type is `#[repr(C)]` with explicit padding, because the kernel also compares the padding bytes of a key. Sizes
//! are asserted. Changing a type or a map's kind requires a new [`LAYOUT_VERSION`].
//!
//! All configuration is in [`Tables`], which the agent mmaps. The agent writes whole 8-byte words, so the datapath
//! never reads a torn word. It orders writes so that every intermediate state is valid: first a new, unreferenced
//! entry, then the single word that refers to it. A lookup therefore takes a few instructions, and updates need no
//! system calls.

mod addr;
mod bloom_filter;
mod capture;
mod direct_request;
mod egress;
mod endpoint;
mod event;
mod flow;
mod fragment;
mod half_open;
mod hash_index;
mod header;
#[cfg(feature = "user")]
mod layout;
mod node;
mod outcome;
mod quota;
mod service;
mod source;
mod tables;
mod vip;

pub use addr::*;
pub use capture::*;
pub use direct_request::*;
pub use egress::*;
pub use endpoint::*;
pub use event::*;
pub use flow::*;
pub use fragment::*;
pub use half_open::*;
pub use node::*;
pub use outcome::*;
pub use quota::*;
pub use service::*;
pub use source::*;
pub use tables::*;
pub use vip::*;

#[cfg(feature = "user")]
pub use self::layout::*;
pub use self::{bloom_filter::*, hash_index::*, header::*};

/// Layout version of the pinned BPF objects. It is part of the pin directory's name (`<bpffs>/v16`).
pub const LAYOUT_VERSION: u32 = 16 + NEXT as u32;

/// True in the build used by the upgrade tests, in which some BPF map structs have an extra word.
const NEXT: bool = cfg!(feature = "next-layout");
/// Number of extra bytes in some BPF map structs of the `next-layout` build.
const SPARE: usize = if NEXT { 8 } else { 0 };

/// Names of the BPF maps, both in the object file and in the pin directory.
pub mod map {
    /// `Array<MainTables>`, 1 entry, `BPF_F_MMAPABLE`: the configuration written by the agent; see [`super::Tables`].
    pub const TABLES: &str = "TABLES";
    /// `Array<ServiceEntry>`, `BPF_F_MMAPABLE`: one entry per Service port; see [`super::Tables::services`].
    pub const SERVICES: &str = "SERVICES";
    /// `Array<u64>`, `BPF_F_MMAPABLE`: the slots of all Maglev tables; see [`super::Tables::slots`].
    pub const SLOTS: &str = "SLOTS";
    /// `PerCpuArray<VipCounters>`: traffic counters per VIP, indexed like [`super::Tables::vips`].
    pub const VIP_COUNTERS: &str = "VIP_COUNTERS";
    /// `PerCpuArray<u64>`: packet counters, indexed by [`super::Outcome`].
    pub const OUTCOMES: &str = "OUTCOMES";
    /// `HashMap<PeerKey, PeerEntry>`: maps peer MAC addresses to node indices.
    pub const PEERS: &str = "PEERS";
    /// `LpmTrie<Addr, SourceEntry>`: the addresses of nodes and pods.
    pub const SOURCES: &str = "SOURCES";
    /// `LpmTrie<RangeKey, u32>`: the client ranges of Services with `loadBalancerSourceRanges`. The value is unused.
    pub const RANGES: &str = "RANGES";
    /// `HashMap<Addr, EgressPod>`: the local pods whose outgoing flows have a VIP as their source.
    pub const EGRESS_PODS: &str = "EGRESS_PODS";
    /// `HashMap<u32, u32>`: for the [`super::node_port_key`] of each UDP node port of those pods, [`super::hash_end`]
    /// of the pods' VIP and target port.
    pub const NODE_PORTS: &str = "NODE_PORTS";
    /// `LruHashMap<FlowTableKey, Ticks>`: the time of the last datagram of each client that has addressed such a pod by
    /// its IP or a node port. The key is [`super::FlowTableKey::of_request`] of the outgoing flow that a reply would
    /// otherwise open.
    pub const DIRECT_SENDERS: &str = "DIRECT_SENDERS";
    /// The flow table. `HashMap<FlowTableKey, FlowEntry>`, not preallocated: flows whose client has sent a second
    /// packet. Entries are never evicted; the agent removes expired ones.
    pub const FLOWS: &str = "FLOWS";
    /// The half-open flow table. `Array<HalfOpenFlow>`, `BPF_F_MMAPABLE`: flows that are not established yet, such as
    /// TCP connections with an incomplete handshake. New entries evict old ones.
    pub const HALF_OPEN: &str = "HALF_OPEN";
    /// `Array<u32>`, indexed by [`super::shared_ports_index`]: tracks the clients that use one source port for several
    /// flows.
    ///
    /// The value is the time at which the client last opened a flow from a port that was already in use, or 0 if the
    /// client has no such flow. The agent clears the entry when these flows have ended.
    pub const SHARED_PORTS: &str = "SHARED_PORTS";
    /// `HashMap<FlowKey, AffinityEntry>`, not preallocated: each client's endpoint under session affinity.
    pub const AFFINITY: &str = "AFFINITY";
    /// `LruHashMap<FragmentKey, FragmentEntry>`: the forwarding decision for the first fragment of each packet.
    pub const FRAGMENTS: &str = "FRAGMENTS";
    /// `ProgramArray`, 1 entry: the program that the egress fast path runs by a tail call. This map must be pinned,
    /// because the kernel otherwise clears it.
    pub const TAIL_CALLS: &str = "TAIL_CALLS";
    /// `PerCpuArray<KnownReply>`, 1 entry: the arguments of the tail call that rewrites a reply on the egress fast
    /// path.
    pub const KNOWN_REPLY: &str = "KNOWN_REPLY";
    /// `PerCpuArray` of one 8-byte entry: the rate limiter for TCP resets and ICMP errors. It is not pinned.
    pub const REJECT_BUDGET: &str = "REJECT_BUDGET";
    /// Ring buffer of [`super::Event`].
    pub const EVENTS: &str = "EVENTS";
    /// `PerfEventByteArray` of [`super::CapturedPacket`]. Its buffers exist only during a capture.
    pub const CAPTURES: &str = "CAPTURES";
    /// A single-entry array with a JSON description of the struct layouts in all BPF maps. The agent creates it, and no
    /// BPF program reads it.
    pub const LAYOUT: &str = "LAYOUT";
}

/// Program names in the object file.
pub mod program {
    /// The XDP program for the node's uplink interfaces.
    pub const XDP: &str = "announcer_xdp";
    /// The multi-buffer XDP program, for uplink interfaces with an MTU above about 3,500.
    pub const XDP_FRAGS: &str = "announcer_frags";
    /// The XDP program without its fast path, for tests that compare the fast path with the slow path.
    pub const XDP_SLOW_PATH: &str = "announcer_slow_path";
    /// The tc ingress program for uplink interfaces. It handles interfaces without XDP, and packets that XDP defers to
    /// tc.
    pub const INGRESS: &str = "announcer_ingress";
    /// The tc egress program, which restores the VIP as the source address of replies.
    pub const EGRESS: &str = "announcer_egress";
    /// The tc egress program for interfaces without Ethernet headers, such as WireGuard.
    pub const L3_EGRESS: &str = "announcer_l3_egress";
    /// The egress fast path, which rewrites most replies; reached by a tail call.
    pub const KNOWN_REPLY: &str = "announcer_known_reply";
    /// An XDP program that passes every packet. XDP_TX on a veth works only if the peer interface has an XDP program.
    pub const PASS: &str = "announcer_pass";
}

/// Plain data, which can be copied to and from a packet or a map.
///
/// # Safety
/// Every bit pattern must be a valid value, and the type must have no implicit padding.
#[expect(unsafe_code, reason = "the compiler cannot check this property")]
pub unsafe trait Pod: Copy + 'static {}

#[expect(unsafe_code, reason = "implements `Pod`")]
// SAFETY: an array has no bytes other than those of its elements.
unsafe impl<T: Pod, const N: usize> Pod for [T; N] {}

macro_rules! integers {
    ($($name:ty),+) => {$(
        #[expect(unsafe_code, reason = "implements `Pod`")]
        // SAFETY: the type is an integer.
        unsafe impl Pod for $name {}
    )+};
}
integers!(u8, u16, u32, u64, i64);

/// Asserts the size of each type at compile time, and implements [`Pod`] for the datapath and `aya::Pod` for the agent.
macro_rules! plain {
    ($($name:ty = $size:expr),+ $(,)?) => {$(
        #[expect(unsafe_code, reason = "implements `Pod`")]
        const _: () = {
            assert!(core::mem::size_of::<$name>() == $size);
            // SAFETY: the type is repr(C), holds only integers, and has explicit padding (the size is the sum of its
            // fields).
            unsafe impl $crate::abi::Pod for $name {}
            // SAFETY: `aya::Pod` has the same requirements as `Pod`.
            #[cfg(feature = "user")]
            unsafe impl aya::Pod for $name {}
        };
    )+};
}
pub(crate) use plain;

/// A coarse CLOCK_MONOTONIC time, in units of 2^24 ns (16.8 ms). The value wraps around after 834 days, so use
/// `wrapping_sub` to compare two times.
pub type Ticks = u32;

/// Shift that turns nanoseconds into [`Ticks`].
pub const TICK_SHIFT: u32 = 24;

/// Converts milliseconds to [`Ticks`], rounding down.
#[must_use]
pub const fn ticks_of_ms(ms: u64) -> Ticks {
    ((ms * 1_000_000) >> TICK_SHIFT) as Ticks
}

/// Returns the number of ticks from `then` to `now`.
///
/// Returns 0 if `then` is later than `now` by less than a minute. A timestamp can be in the future because the
/// datapath's coarse clock can differ from the agent's clock by a tick.
#[inline(always)]
#[must_use]
pub const fn elapsed(now: Ticks, then: Ticks) -> Ticks {
    let ticks = now.wrapping_sub(then);
    if ticks > Ticks::MAX - ticks_of_ms(60_000) { 0 } else { ticks }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn elapsed_time_handles_wraparound_and_slightly_future_timestamps() {
        assert_eq!(elapsed(1_000, 400), 600);
        assert_eq!(elapsed(5, Ticks::MAX - 4), 10);
        assert_eq!(elapsed(1_000, 1_001), 0);
        assert_eq!(elapsed(0, 1), 0);
        assert_eq!(elapsed(10, 10 + ticks_of_ms(3_600_000)), Ticks::MAX - ticks_of_ms(3_600_000) + 1);
    }
}
