//! Definitions shared by the benchmark and its BPF programs (feature `bench`). The agent does not use them.

/// Value of the `BENCH` map (one entry): the original test frame. `BPF_PROG_TEST_RUN` reuses a program's output as its
/// next input, so the frame must be restored after each run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct BenchFrame {
    /// The frame's first [`HEAD_BYTES`] bytes.
    pub head: [u64; 8],
    /// The bytes that follow `head`, up to offset [`LONG_BYTES`]. Used only for longer frames.
    pub rest: [u64; 3],
    /// Incremented with each packet.
    pub counter: u32,
    #[doc(hidden)]
    pub _pad: u32,
}

/// Number of leading bytes of the test frame that are restored after each benchmark run, and thus the minimum frame
/// length. Covers the Ethernet, IPv4 and TCP headers, or the IPv6 header and both ports.
pub const HEAD_BYTES: usize = 64;
/// Number of leading bytes that are restored after each benchmark run in longer test frames, such as a padded Neighbor
/// Solicitation.
pub const LONG_BYTES: usize = 88;

/// Name of the BPF map that holds the benchmark's test frame.
pub const MAP: &str = "BENCH";
/// Name of the global variable that selects the traffic pattern: [`SAME`], [`MANY`], [`NEW`], [`KNOWN`] or [`PAIRS`].
pub const VARY: &str = "VARY";
/// Name of the global variable that is non-zero if the frame is IPv6.
pub const IPV6: &str = "IPV6";
/// Traffic pattern in which all packets belong to one flow.
pub const SAME: u32 = 0;
/// Traffic pattern in which packets are spread over [`MANY_FLOWS`] flows in pseudo-random order.
pub const MANY: u32 = 1;
/// Traffic pattern in which each packet belongs to a new flow, out of 2^32 flows.
pub const NEW: u32 = 2;
/// Number of flows in the traffic pattern [`MANY`].
pub const MANY_FLOWS: u32 = 1 << 18;
/// Traffic pattern in which packets are spread over [`KNOWN_FLOWS`] existing flows in pseudo-random order.
pub const KNOWN: u32 = 3;
/// Number of flows in the traffic pattern [`KNOWN`].
pub const KNOWN_FLOWS: u32 = 1 << 16;
/// Traffic pattern in which each new flow sends two TCP segments: a SYN, then an ACK. IPv4 only.
pub const PAIRS: u32 = 4;

/// Names of the benchmark's BPF programs. Each runs a datapath program and restores the test frame; the control
/// programs only restore the frame.
pub mod program {
    pub const XDP: &str = "bench_xdp";
    pub const XDP_CONTROL: &str = "bench_xdp_control";
    pub const EGRESS: &str = "bench_egress";
    pub const EGRESS_CONTROL: &str = "bench_egress_control";
    /// An empty tc program, used as the baseline. The XDP baseline is `announcer_pass`.
    pub const EGRESS_FLOOR: &str = "bench_egress_floor";
}

crate::abi::plain!(BenchFrame = 96);
