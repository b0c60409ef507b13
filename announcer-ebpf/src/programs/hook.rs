//! The hook that a program runs on: XDP or tc ingress. The code for incoming frames is generic over this trait.
//!
//! Only tc can tell whether a checksum is partial (left to the hardware). In tc, changes to data covered by such a
//! checksum must go through helpers; XDP writes them directly.

use announcer_ebpf::{
    abi::{Addr, FlowKey, Outcome},
    packet::{Field, transport::Target},
};

use super::{counters::count, packet_context::PacketContext};
use crate::kernel::Context;

pub(super) trait Hook: Context {
    /// Whether this hook is tc.
    const TC: bool;

    /// Inserts `bytes` bytes between the Ethernet and IP headers, or removes them if `bytes` is negative. `v6` is true
    /// if the outermost IP header is IPv6 afterwards. Invalidates pointers into the packet.
    fn adjust_room(self, bytes: i32, v6: bool) -> bool;

    /// Shortens or extends the frame to `len` bytes. Invalidates pointers into the packet.
    fn resize(self, len: u32) -> bool;

    /// Translates the destination to a pod (DNAT).
    fn rewrite_target(self, packet: &PacketContext, to: Target) -> bool;

    /// Like [`Self::rewrite_target`], for a packet with contiguous headers and no IP options or extensions.
    fn rewrite_plain_target<const V6: bool>(self, flow: &FlowKey, to: Target) -> bool;

    /// Rewrites only the destination address. Used for non-initial fragments, which have no L4 header.
    fn rewrite_destination(self, packet: &PacketContext, to: Addr) -> bool;

    /// Replaces a 16-bit word of the TCP header and updates the TCP checksum. `word` must be a constant.
    fn rewrite_tcp_word(self, packet: &PacketContext, word: Field<u16>, old: u16, new: u16) -> bool;

    /// Returns whether the kernel has merged several packets of a flow into this one (GRO).
    fn is_gro_packet(self) -> bool;

    /// Returns the length in bytes of a GRO or GSO packet, excluding the Ethernet header, or 0 for other packets. With
    /// BIG TCP, the length may not fit in the IP length field, which is then 0.
    fn big_tcp_len(self) -> u32;

    /// Sets `skb->protocol` to the EtherType in the frame. Call this function after restoring a forwarded frame's
    /// original EtherType, and before calling [`Self::adjust_room`].
    fn set_packet_type(self) -> bool;

    /// Returns whether XDP has already seen this frame, and therefore already handled ARP, NDP and liveness messages.
    fn runs_after_xdp(self) -> bool;

    /// Returns whether XDP has already counted this outcome for the packet and passed it on unchanged.
    fn has_counted(self, outcome: Outcome) -> bool;

    /// Increments the counter for a packet's outcome, unless XDP has already counted it. Each packet is counted exactly
    /// once.
    #[inline(always)]
    fn count(self, outcome: Outcome) {
        if !self.has_counted(outcome) {
            count(outcome);
        }
    }

    /// Converts an outcome to an XDP or tc action. `restored` is true if the frame arrived from another node with one
    /// of announcer's own EtherTypes, and this program has restored its original EtherType.
    fn into_action(self, outcome: Outcome, restored: bool) -> i32;

    /// Counts the outcome of a packet and returns the program's action.
    #[inline(always)]
    fn finish(self, outcome: Outcome) -> i32 {
        self.count(outcome);
        self.into_action(outcome, false)
    }
}
