//! Per-packet state for the slow path: the parsed headers, the packet's origin and the forwarding decision.

use announcer_ebpf::{
    abi::{FlowKey, FragmentKey, NO_NODE, Outcome, PacketRoute, ServiceKey},
    conntrack::Segment,
    packet::{icmp, ip, transport},
    steering::{Bindings, OwnerSummary, Packet, PacketKind, Route},
};
use aya_ebpf::macros::map;

use crate::{kernel::Scratch, results::Next};

#[map]
pub(super) static PACKET_CONTEXT: Scratch<PacketContext> = Scratch::new();

/// The state of the packet that the slow path is processing. It is stored in a map, because the BPF stack is too small.
///
/// For an ICMP error, `flow` is the flow of the packet that the error quotes.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(super) struct PacketContext {
    pub(super) flow: FlowKey,
    /// Length of the frame without padding.
    pub(super) frame_len: u32,
    /// The current time in ticks. It is set only when the flow is looked up on the backend node.
    pub(super) now: u32,
    /// The flow hash for Maglev lookups. Computed on demand by [`super::lookup::row_hash`].
    pub(super) hash: u32,
    /// The IP Identification field, if the packet is a fragment.
    pub(super) fragment_id: u32,
    /// Offset of the L4 header from the start of the IP header.
    pub(super) l4_offset: u16,
    /// Offset of the quoted IP header from the start of the outer IP header, or 0 if the packet is not an ICMP error.
    pub(super) quoted_ip_offset: u16,
    /// Offset of the quoted L4 header from the start of the outer IP header.
    pub(super) quoted_l4_offset: u16,
    /// Index of the VIP; 0 until it is found.
    pub(super) vip_index: u16,
    /// The node that forwarded the packet after a flow miss, or `NO_NODE`.
    pub(super) sender: u16,
    /// Index of the leader node that tunnelled the packet to this node, or `NO_NODE`.
    pub(super) leader: u16,
    /// The state of the search for the flow's node, as received with a forwarded packet; see [`Route::state`].
    pub(super) search: u8,
    pub(super) origin: Origin,
    /// TCP flags; 0 for UDP and for ICMP errors.
    pub(super) tcp_flags: u8,
    /// `ip::UNFRAGMENTED`, `FIRST_FRAGMENT` or `LATER_FRAGMENT`.
    pub(super) fragment: u8,
    /// Whether the packet is IPv6.
    pub(super) is_v6: bool,
    /// Whether `FLOWS` has a possibly stale entry for this flow.
    pub(super) has_stale_entry: bool,
    /// The `direction` field of the key under which the flow's entry was found; see
    /// [`announcer_ebpf::abi::FlowTableKey`].
    pub(super) direction: u8,
    /// Whether any flow entry exists for the client's address and port.
    pub(super) is_port_in_use: bool,
    /// Whether this node has an entry for the flow, but an entry on another node would take precedence. The other
    /// nodes are then searched before the local entry is used.
    pub(super) is_tentative: bool,
    /// Whether this node accepts the packet even though an unresponsive node may already have an entry for its
    /// flow; see [`announcer_ebpf::steering::MissAction::Accept`].
    pub(super) is_provisional: bool,
    /// Whether the packet must not create a flow; see [`announcer_ebpf::steering::PortAccess::ExistingFlows`].
    pub(super) is_existing_only: bool,
    /// Whether the Service has [`announcer_ebpf::abi::SERVICE_SHARED_AFFINITY`]. It is set when the flow is looked up.
    pub(super) has_shared_affinity: bool,
    /// Whether the packet has arrived in IP-in-IP.
    pub(super) is_from_ip_in_ip: bool,
    /// The value for [`announcer_ebpf::abi::FlowEntry::link`]. It is set when the flow is looked up.
    pub(super) link: u8,
    /// Index of the selected endpoint. `client_port` holds the client port that this endpoint's pod will see.
    pub(super) endpoint: u16,
    pub(super) client_port: u16,
    /// Index of the node to forward the packet to. `route` holds the [`PacketRoute`], and `to_search` holds the search
    /// state to encode in the forwarded packet.
    pub(super) to_node: u16,
    pub(super) to_search: u8,
    pub(super) route: u8,
    /// The outcome to report if the next step succeeds.
    pub(super) outcome: Outcome,
    /// The ICMP error to send.
    pub(super) icmp_error: icmp::Error,
    /// The TCP acknowledgement number, in host byte order.
    pub(super) tcp_ack: u32,
    /// The TCP sequence number, in host byte order.
    pub(super) tcp_sequence: u32,
    /// A client port that the pod already uses for another connection, or 0.
    pub(super) taken_port: u16,
    /// The client port that the pod (`endpoint`) saw for the client's previous connection to the VIP. It is set only if
    /// the new connection reuses that connection's source port, and is otherwise 0.
    pub(super) reopened_port: u16,
    /// The result of [`Self::steered`] at the flow miss. It is set only for [`Next::Search`].
    pub(super) missed: Packet,
    /// The client's bindings to local pods. They are set only for [`Next::Search`].
    pub(super) bindings: Bindings,
    /// Scratch space for selecting the node that gets the packet. It is stored here because it does not fit on the BPF
    /// stack.
    pub(super) owners: OwnerSummary,
}

/// Where a packet came from.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Origin {
    /// The packet came from a client, so this node acts as the leader.
    #[default]
    Client,
    /// The source MAC matches the Bloom filter of peers. This usually means that the peer is the VIP's leader and has
    /// selected this node as the backend node.
    ///
    /// However, the match can be a false positive, or the peer can itself be the client.
    Peer,
    /// The packet was forwarded by a node that has no flow entry for it.
    HandedOver,
    /// No node has an entry for the packet's flow, so another backend node forwarded it to this node, which must accept
    /// it as a new flow.
    HandedOverNew,
    /// The packet was tunnelled by the leader, which has selected this node as the backend node.
    Tunnel,
}

impl Origin {
    /// Returns whether the packet arrived in a tunnel or with another EtherType, and has been restored to what the
    /// client sent.
    #[inline(always)]
    pub(super) const fn is_restored(self) -> bool {
        matches!(self, Self::HandedOver | Self::HandedOverNew | Self::Tunnel)
    }
}

impl PacketContext {
    /// Returns an empty context.
    #[inline(always)]
    pub(super) fn new() -> Self {
        Self { sender: NO_NODE, leader: NO_NODE, to_node: NO_NODE, ..Self::default() }
    }

    /// Returns the properties of the packet that determine which node it is sent to. The `hash` field must already be
    /// set.
    #[inline(always)]
    pub(crate) const fn steered(&self) -> Packet {
        let kind = match self.flow.protocol {
            _ if self.is_error() => PacketKind::IcmpError,
            ip::TCP if self.is_new_connection() => PacketKind::Syn,
            ip::TCP => PacketKind::Segment,
            _ => PacketKind::Datagram,
        };
        Packet { kind, hash: self.hash, route: self.arrival_route(), sender: self.sender }
    }

    /// Returns how the packet reached this node: directly, or forwarded by another node after a flow miss.
    #[inline(always)]
    const fn arrival_route(&self) -> Route {
        let kind = match self.origin {
            Origin::HandedOver => PacketRoute::HandedOver,
            Origin::HandedOverNew => PacketRoute::HandedOverNew,
            _ => PacketRoute::Forwarded,
        };
        Route { kind, state: self.search }
    }

    /// Records that the packet is to be forwarded to node `to`, and returns the next step.
    #[inline(always)]
    pub(crate) fn set_forward(&mut self, to: u16, route: Route) -> Next {
        (self.to_node, self.to_search, self.route) = (to, route.state, route.kind as u8);
        Next::Forward
    }

    /// Records that the packet is to be rejected, and returns the next step. `otherwise` is the outcome to report if
    /// the packet is dropped silently instead.
    #[inline(always)]
    pub(super) fn set_reject(&mut self, otherwise: Outcome) -> Next {
        self.outcome = otherwise;
        Next::Reject
    }

    /// Records the ICMP error to send and the outcome to report, and returns the next step.
    #[inline(always)]
    pub(super) fn set_icmp_error(&mut self, error: icmp::Error, outcome: Outcome) -> Next {
        (self.icmp_error, self.outcome) = (error, outcome);
        Next::IcmpError
    }

    /// Returns the length of an IP header without options or extensions.
    #[inline(always)]
    pub(super) const fn ip_min_len(&self) -> usize {
        ip::min_len(self.is_v6)
    }

    /// Returns whether the packet opens a TCP connection.
    #[inline(always)]
    pub(super) const fn is_new_connection(&self) -> bool {
        self.flow.protocol == ip::TCP && transport::is_new_connection(self.tcp_flags)
    }

    /// Returns the packet's fields that the connection tracking state machine reads.
    #[inline(always)]
    pub(super) const fn segment(&self) -> Segment {
        let is_tcp = self.flow.protocol == ip::TCP;
        Segment { is_tcp, flags: self.tcp_flags, sequence: self.tcp_sequence, ack: self.tcp_ack }
    }

    /// Returns whether this is an ICMP error that quotes a packet of the flow.
    #[inline(always)]
    pub(super) const fn is_error(&self) -> bool {
        self.quoted_ip_offset != 0
    }

    #[inline(always)]
    pub(super) const fn service_key(&self) -> ServiceKey {
        ServiceKey { addr: self.flow.vip, port: self.flow.port, protocol: self.flow.protocol, _pad: [0; 5] }
    }

    /// Returns the key that identifies all fragments of this packet on this hop. For IPv6, the key excludes the
    /// protocol (RFC 8200 4.5).
    #[inline(always)]
    pub(super) const fn fragment_key(&self) -> FragmentKey {
        let protocol = if self.is_v6 { 0 } else { self.flow.protocol };
        let (handover, sender) = if self.sender == NO_NODE { (0, 0) } else { (self.arrival_route().id(), self.sender) };
        FragmentKey {
            source: self.flow.client,
            destination: self.flow.vip,
            id: self.fragment_id,
            protocol,
            handover,
            sender,
        }
    }
}
