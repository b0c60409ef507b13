use super::{Addr, BloomFilter, DirectClients, HalfOpenPlaces, Quota, Ticks, plain};

/// Maximum number of interfaces that announcer can attach to on one node.
pub const MAX_LINKS: u32 = 8;

/// The first part of [`super::Tables`], which is read for every packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct TablesHeader {
    pub runtime: Runtime,
    /// The interfaces that the datapath is attached to. An index into this array is called an interface slot.
    pub links: [LinkEntry; MAX_LINKS as usize],
    pub bloom_filter: BloomFilter,
    /// The limits on the number of UDP entries in the `FLOWS` and `AFFINITY` maps, indexed by `QUOTA_*`. The datapath
    /// writes to this field, so it is placed outside the cache lines that are read for every packet.
    pub udp_quotas: [Quota; 2],
    /// A Bloom filter of the clients that have sent a SYN to a pod IP or a node port. The datapath sets the bits and
    /// never clears them, because such a connection can last indefinitely.
    pub direct_clients: DirectClients,
    /// The last time that this node received a liveness probe from a peer that does not consider it healthy (Up).
    ///
    /// The datapath writes this field. It is not part of `runtime`, because the agent overwrites that struct.
    pub not_up_at: Ticks,
    #[doc(hidden)]
    pub _pad: u32,
    /// A random per-node secret, by which tc egress recognizes the packets that tc ingress transmits. It is kept for the
    /// lifetime of the maps, so that the programs of successive agents agree on it. 0 means that it is not set.
    pub transmit_token: u64,
}

/// Settings and state of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct Runtime {
    /// The key of the flow hash, derived from the UID of the namespace kube-system. It is the same on every node and
    /// never changes.
    pub flow_hash_key: [u64; 4],
    /// The time until which the datapath keeps forwarding without its agent, as CLOCK_MONOTONIC in ns.
    ///
    /// This is the end of the datapath timeout. After it, the node behaves as if announcer were not installed. 0
    /// means that the datapath has not been started.
    pub deadline: u64,
    /// A bit set of `RUNTIME_*` flags. While any flag is set, all packets take the slow path.
    pub flags: u32,
    /// This node's index.
    pub own_node: u32,
    /// A bit set of `POLICY_*` flags.
    pub policy: u64,
    /// The cached coarse clock. The upper 32 bits are the jiffies value when the clock was last read, and the lower 32
    /// bits are the result, in [`super::Ticks`]. 0 forces a new read.
    pub clock: u64,
    /// The agent's last heartbeat, CLOCK_MONOTONIC in ns.
    pub agent_heartbeat: u64,
    /// Keys that authenticate liveness messages between peers. Either key is accepted; an all-zero key is unset.
    pub peer_keys: [[u64; 2]; 2],
    pub half_open: HalfOpenPlaces,
    pub capture: CaptureFilter,
    /// The UDP port that receives tunnelled packets from nodes on the same L2 segment, in network byte order. 0
    /// disables UDP tunnelling.
    pub tunnel_port: u64,
    /// The UDP port of BFD control packets, in network byte order. 0 disables BFD.
    pub bfd_port: u64,
    /// The last time that the agent may have missed cluster changes, for example because it was stalled or isolated.
    /// This node's Maglev tables and node states may be outdated for a while afterwards.
    pub disturbed_at: Ticks,
    #[doc(hidden)]
    pub _pad: u32,
}

impl Runtime {
    /// Returns whether one of [`Self::peer_keys`] is set. Comparing the arrays would call `memcmp`, which takes a stack
    /// frame.
    #[inline(always)]
    #[must_use]
    pub const fn has_peer_key(&self) -> bool {
        let [[a, b], [c, d]] = self.peer_keys;
        a | b | c | d != 0
    }
}

/// Runtime flag: the datapath has stopped forwarding, because the agent did not extend `deadline` in time. The datapath
/// sets this flag, and the agent clears it after extending the deadline.
pub const RUNTIME_EXPIRED: u32 = 1 << 0;
/// Runtime flag: a packet capture is running; see [`super::CapturedPacket`].
pub const RUNTIME_CAPTURING: u32 = 1 << 1;

/// Selects the packets to capture and the snapshot length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct CaptureFilter {
    /// Only packets with this VIP or client address are captured. The unspecified address matches all packets.
    pub addr: Addr,
    /// Maximum number of bytes to capture per frame.
    pub max_len: u32,
    #[doc(hidden)]
    pub _pad: u32,
}

/// Packets for a port without a Service are dropped silently, not rejected with a TCP reset or an ICMP error.
pub const POLICY_SILENT: u64 = 1 << 0;
/// Policy flag: if the VIP's leader tunnels a flow's requests to this node, the replies are sent back through that
/// leader.
pub const POLICY_REPLY_BY_LEADER: u64 = 1 << 1;
/// Policy flag: an upgrade is still copying flow entries from the previous version's maps. Until it finishes, a flow
/// may belong to this node even though the flow table has no entry for it.
pub const POLICY_COPYING: u64 = 1 << 2;

/// Policy flag: nodes on the same L2 segment are reached over UDP tunnels (see [`super::NODE_BY_UDP`]), and replies
/// return through the VIP's leader.
pub const POLICY_BY_UDP: u64 = 1 << 3;
/// All nodes can receive a packet in a tunnel of the other IP family, such as IPv6 in the UDP tunnel. tc can decapsulate
/// it since Linux 6.4.
pub const POLICY_V6_IN_UDP: u64 = 1 << 4;
/// Policy flag: the agent has missed changes of Services or endpoints, and cannot list them.
pub const POLICY_OUTDATED: u64 = 1 << 5;
/// Policy flag: some node is reached through another interface than its packets arrive on; see
/// [`super::NodeEntry::detour`].
pub const POLICY_DETOURS: u64 = 1 << 6;
/// Policy flag: a request that exceeds the MTU of a UDP tunnel would be dropped or translated without that tunnel. Its
/// sender therefore gets an ICMP error instead.
pub const POLICY_TUNNEL_ALL_REQUESTS: u64 = 1 << 7;
/// Policy flag: a UDP reply that exceeds the MTU of the tunnel to the leader has no direct path to the client. The pod
/// therefore gets an ICMP error instead.
pub const POLICY_TUNNEL_ALL_REPLIES: u64 = 1 << 8;
/// Policy flag: the `EGRESS_PODS` map has entries. Other nodes skip the lookup.
pub const POLICY_EGRESS: u64 = 1 << 9;

/// An interface that the datapath is attached to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[repr(C)]
pub struct LinkEntry {
    /// The interface's MAC address. Frames for other MAC addresses, which arrive in promiscuous mode, are ignored. This
    /// field shares a 64-bit word with `mtu`.
    pub mac: [u8; 6],
    /// The interface's MTU: the maximum size of an IP packet in bytes.
    pub mtu: u16,
    pub ifindex: u32,
    /// A bit set of `LINK_*` flags.
    pub flags: u32,
    /// The node's addresses on the interface, used as tunnel sources. Unspecified if it has no address of that family.
    pub v4: Addr,
    pub v6: Addr,
    /// Next hops of the default routes through this interface. Unspecified if there is none.
    pub gateway_v4: Addr,
    pub gateway_v6: Addr,
}

/// Frames on this interface can arrive with a partial (offloaded) L4 checksum. This happens if the sender is another
/// network namespace or a virtual machine on the same host.
pub const LINK_PARTIAL_CHECKSUMS: u32 = 1 << 0;
/// XDP is attached to this interface, so tc sees only the frames that XDP passes up.
pub const LINK_XDP: u32 = 1 << 1;
/// This interface is in use only because a VIP needs it. Only a restarted agent reads this flag.
pub const LINK_ADDITIONAL: u32 = 1 << 2;
/// XDP is being attached to or detached from this interface, so tc cannot know whether XDP has seen a frame. Replaces
/// [`LINK_XDP`] until the change is complete.
pub const LINK_XDP_CHANGING: u32 = 1 << 3;

plain!(CaptureFilter = 24, Runtime = 192, LinkEntry = 80, TablesHeader = 25_968);
