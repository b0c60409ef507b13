//! What the benchmark shares with its BPF programs (feature `bench`). The agent does not use it.

/// Value of `BENCH` (one entry). The kernel's test run gives a program its own output as the next input, so the frame
/// must be restored after each packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct BenchFrame {
    /// The frame's first [`HEAD_BYTES`] bytes.
    pub head: [u64; 8],
    /// The next bytes up to [`LONG_BYTES`], for longer frames.
    pub rest: [u64; 3],
    /// Incremented with each packet.
    pub counter: u32,
    #[doc(hidden)]
    pub _pad: u32,
}

/// Restored bytes of every frame, which must be at least as long: Ethernet, IPv4 and TCP, or IPv6 and both ports.
pub const HEAD_BYTES: usize = 64;
/// Restored bytes of frames that are at least as long, such as a padded neighbour solicitation.
pub const LONG_BYTES: usize = 88;

/// Name of the map.
pub const MAP: &str = "BENCH";
/// Name of the global that holds one of [`SAME`], [`MANY`], [`NEW`], [`KNOWN`], [`PAIRS`].
pub const VARY: &str = "VARY";
/// Name of the global that is not 0 for an IPv6 frame.
pub const IPV6: &str = "IPV6";
/// All packets belong to one flow.
pub const SAME: u32 = 0;
/// Packets of [`MANY_FLOWS`] flows in mixed order.
pub const MANY: u32 = 1;
/// Each packet belongs to a new flow (2^32 of them).
pub const NEW: u32 = 2;
/// Number of flows for [`MANY`].
pub const MANY_FLOWS: u32 = 1 << 18;
/// Packets of [`KNOWN_FLOWS`] flows that the node already knows, in mixed order.
pub const KNOWN: u32 = 3;
/// Number of flows for [`KNOWN`].
pub const KNOWN_FLOWS: u32 = 1 << 16;
/// Two packets of each new flow: a SYN and the next segment. IPv4 only.
pub const PAIRS: u32 = 4;

/// The benchmark's programs: each runs the agent's program and restores the frame. The controls only restore it.
pub mod program {
    pub const XDP: &str = "bench_xdp";
    pub const XDP_CONTROL: &str = "bench_xdp_control";
    pub const EGRESS: &str = "bench_egress";
    pub const EGRESS_CONTROL: &str = "bench_egress_control";
    /// A tc program that does nothing. For XDP that is `announcer_pass`.
    pub const EGRESS_FLOOR: &str = "bench_egress_floor";
}

const _: () = assert!(size_of::<BenchFrame>() == 96);
// SAFETY: the type is repr(C) and Copy, holds only integers, and has explicit padding.
#[cfg(feature = "user")]
unsafe impl aya::Pod for BenchFrame {}
