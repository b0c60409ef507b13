use super::{Addr, FlowKey, plain};

/// Maximum number of frame bytes stored inline in a [`CapturedPacket`]. Covers all headers that the datapath may
/// rewrite.
pub const CAPTURED_HEAD: usize = 512;

/// A packet to or from a VIP, captured for `announcer monitor` and `announcer capture`. Ingress frames are captured as
/// received, egress frames as sent.
///
/// If the frame does not fit in `head`, `rest_len` more bytes follow this record. These bytes are copied from the end
/// of the frame after the datapath has processed it. They still match the original frame, because the datapath modifies
/// only headers.
#[derive(Debug, Clone, Copy)]
#[repr(C)]
pub struct CapturedPacket {
    /// The time of the capture, as CLOCK_MONOTONIC in ns.
    pub time: u64,
    /// The packet's 5-tuple, as the client sees it. For ARP packets, NDP packets and ICMP errors from pods, this field
    /// is all zeros, and the reader must parse the frame instead.
    pub flow: FlowKey,
    /// The IP address of the local pod that is the packet's destination or source. Unspecified if no local pod is
    /// involved.
    pub pod: Addr,
    pub pod_port: u16,
    /// Index of the node that the packet was forwarded to, or `NO_NODE`.
    pub to_node: u16,
    /// The packet's [`super::Outcome`], as an integer.
    pub outcome: u32,
    /// Length of the frame.
    pub frame_len: u32,
    /// Length of the frame after processing.
    pub len_after: u32,
    /// Number of bytes that follow this record.
    pub rest_len: u32,
    /// Number of valid bytes in `head`.
    pub head_len: u32,
    pub hook: CaptureHook,
    /// Index of the interface in [`super::TablesHeader::links`]. At egress, this may be any interface that the datapath
    /// is attached to.
    pub link: u32,
    pub head: [u8; CAPTURED_HEAD],
}

/// The hook at which a packet was captured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(transparent)]
pub struct CaptureHook(pub u32);

impl CaptureHook {
    pub const XDP: Self = Self(0);
    pub const TC_INGRESS: Self = Self(1);
    pub const TC_EGRESS: Self = Self(2);
}

plain!(CapturedPacket = 96 + CAPTURED_HEAD);
