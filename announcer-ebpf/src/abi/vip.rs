use super::{Addr, Ticks, plain, ticks_of_ms};

/// Length of [`super::Tables::vips`] and of `VIP_COUNTERS`. Entry 0 is never used.
pub const MAX_VIPS: u32 = 16_384;

/// An entry in [`super::Tables::vips`]. In the hash index, its key is the VIP with port 0 and protocol 0.
/// `leader_links` and `flags` share one 64-bit word.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct VipEntry {
    pub addr: Addr,
    /// A bit set of the interfaces on which this node is the VIP's leader and answers ARP and NDP. Requests on other
    /// interfaces are dropped, unless [`VIP_PASS_REQUESTS`] is set.
    pub leader_links: u32,
    /// A bit set of `VIP_*` flags. The upper 16 bits hold the timestamp for [`VIP_YIELDED`].
    pub flags: u32,
    /// The election term in which this node became the VIP's leader, as written by the agent. If a peer has since taken
    /// over the VIP, the datapath replaces the value with the peer's higher term.
    pub term: u64,
    /// Slot of the interface in the VIP's subnet, plus 1. 0 if there is none.
    pub link: u64,
    /// 1 if another host has the IP and announcer has left it to that host, otherwise 0. The entry then serves only to
    /// report that host's claims. In every other respect, the IP is not a VIP.
    pub is_taken: u64,
}

/// VIP flag: kube-proxy or Cilium handles at least one of the VIP's Services. Packets for unknown ports and protocols
/// are therefore passed to the kernel instead of being rejected.
pub const VIP_PASSTHROUGH: u32 = 1 << 0;
/// This node is running duplicate address detection before it becomes the leader. The agent is notified of every host
/// that claims the address.
pub const VIP_CONFLICT_CHECK: u32 = 1 << 1;
/// VIP flag: this node stops announcing the VIP for 10 s. The datapath sets it when a peer announces the VIP while this
/// node's agent is unresponsive.
///
/// The upper half of the flags holds the start time, in units of 64 ticks (1.07 s).
pub const VIP_YIELDED: u32 = 1 << 2;
/// The VIP has no leader yet, and Cilium may still announce it: ARP and NDP requests are passed to the kernel, not
/// dropped.
pub const VIP_PASS_REQUESTS: u32 = 1 << 3;
/// Some node is the VIP's leader. A VIP that is only advertised over BGP has none.
pub const VIP_HAS_LEADER: u32 = 1 << 15;

/// Bit position of an 11-bit field in the VIP flags. If replies must return through the leader
/// ([`super::NODE_BY_UDP`], [`super::POLICY_REPLY_BY_LEADER`]), the field holds the leader's node index plus 1.
/// Otherwise, it holds 0.
const LEADER_SHIFT: u32 = 4;
const LEADER_MASK: u32 = 0x7FF;
const _: () = assert!(super::MAX_NODES < LEADER_MASK && LEADER_MASK << LEADER_SHIFT < VIP_HAS_LEADER);

/// Maximum age of the agent's last heartbeat: 1.5 s. If the heartbeat is older, the datapath assumes that its Maglev
/// tables may be outdated. An idle agent renews the heartbeat every second.
pub const MAX_AGENT_SILENCE: Ticks = ticks_of_ms(1_500);
/// Time without a heartbeat after which peers and the local datapath consider an agent dead: 25 s.
pub const AGENT_TIMEOUT: Ticks = ticks_of_ms(25_000);
/// How long this node stops answering ARP and NDP for a VIP after a peer has started to announce it, in units of 64
/// ticks (1.07 s).
const YIELD_DURATION: u16 = 10;

impl VipEntry {
    /// Returns the flag bits that route replies through `leader`.
    #[must_use]
    pub const fn replies_by(leader: u16) -> u32 {
        (leader as u32 + 1) << LEADER_SHIFT
    }

    /// Returns the index of the node that replies are routed through, or `NO_NODE` if there is none.
    #[inline(always)]
    #[must_use]
    pub const fn reply_leader(flags: u32) -> u16 {
        ((flags >> LEADER_SHIFT & LEADER_MASK) as u16).wrapping_sub(1)
    }

    /// Returns `flags` with [`VIP_YIELDED`] set and timestamped with `now`.
    #[inline(always)]
    #[must_use]
    pub const fn yield_at(flags: u32, now: Ticks) -> u32 {
        flags & 0xFFFF | VIP_YIELDED | (now >> 6) << 16
    }

    /// Returns whether `flags` indicate that, at `now`, this node must still refrain from announcing the VIP because a
    /// peer has announced it.
    #[inline(always)]
    #[must_use]
    pub const fn is_paused(flags: u32, now: Ticks) -> bool {
        flags & VIP_YIELDED != 0 && ((now >> 6) as u16).wrapping_sub((flags >> 16) as u16) < YIELD_DURATION
    }
}

/// Value of the per-CPU `VIP_COUNTERS` map: the traffic counters of one VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct VipCounters {
    /// Number of packets that this node, as the leader, forwarded to a backend node.
    pub forwarded_packets: u64,
    pub forwarded_bytes: u64,
    /// Number of packets delivered to local pods.
    pub delivered_packets: u64,
    pub delivered_bytes: u64,
    /// Number of reply packets from local pods.
    pub replied_packets: u64,
    pub replied_bytes: u64,
    /// ARP and NDP requests answered. Wraps around: 32 bits keep the counters within one cache line.
    pub answers: u32,
    /// The `dropped` packets whose sender allows fragmentation, but that exceed the MTU of a tunnel. Wraps around.
    pub oversized: u32,
    /// Packets to the VIP that were dropped or rejected, for any reason.
    pub dropped: u64,
}

plain!(VipEntry = 48, VipCounters = 64);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_does_not_announce_vip_for_ten_seconds_after_another_node_takes_over() {
        for then in [0, 63, 1_000, Ticks::MAX - 5] {
            let flags = VipEntry::yield_at(VIP_PASSTHROUGH | 0xABCD_0000, then);
            assert_eq!(flags & 0xFFFF, VIP_PASSTHROUGH | VIP_YIELDED);
            let after = |ms| VipEntry::is_paused(flags, then.wrapping_add(ticks_of_ms(ms)));
            assert!(after(0) && after(9_500), "from {then}");
            assert!(!after(10_800) && !after(3_600_000), "from {then}");
            assert!(!VipEntry::is_paused(VIP_PASSTHROUGH, then));
        }
    }
}
