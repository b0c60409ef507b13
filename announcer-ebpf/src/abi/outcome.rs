//! An *outcome* is what the datapath did with a packet.

/// Declares [`Outcome`] together with each variant's name, so that no variant can lack a name.
macro_rules! outcomes {
    ($($(#[$doc:meta])* $variant:ident = $name:literal),+ $(,)?) => {
        /// What happened to a packet: the index in `OUTCOMES`, the label of the metric and the name that the CLI
        /// prints.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[repr(u32)]
        pub enum Outcome {
            $($(#[$doc])* $variant),+
        }

        impl Outcome {
            /// Every outcome, in the order of their values.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// Returns the name that metrics and the CLI use for this outcome.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name),+
                }
            }

            /// Returns the outcome with this [name](Self::name).
            #[must_use]
            pub fn named(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|outcome| outcome.name() == name)
            }
        }
    };
}

outcomes! {
    /// Passed to the kernel unchanged: not addressed to a VIP, or a packet type that announcer does not handle.
    #[default]
    NotOurs = "not_ours",
    /// Passed to the kernel: the agent has been down for longer than the datapath timeout.
    Expired = "expired",
    /// Passed to the kernel: the Service, or another Service on the same VIP, is handled by kube-proxy or Cilium.
    Passthrough = "passthrough",
    /// Deferred from XDP to the tc program: the checksum may be partial (offloaded), which only tc can detect, or the
    /// packet may have to leave through another interface.
    LeftToTc = "left_to_tc",
    /// Answered an ARP request for a VIP that this node announces.
    ArpAnswered = "arp_answered",
    /// Dropped an ARP request for a VIP that another node announces.
    ArpSuppressed = "arp_suppressed",
    /// Address conflict: an ARP packet from another MAC claims a VIP that this node announces or is probing. The packet
    /// is passed to the kernel and the agent is notified.
    ArpForeignClaim = "arp_foreign_claim",
    /// Answered a Neighbor Solicitation for a VIP that this node announces.
    NdpAnswered = "ndp_answered",
    /// Dropped a Neighbor Solicitation for a VIP that another node announces.
    NdpSuppressed = "ndp_suppressed",
    /// Address conflict: an NDP packet from another MAC claims a VIP that this node announces or is probing. The packet
    /// is passed to the kernel and the agent is notified.
    NdpForeignClaim = "ndp_foreign_claim",
    /// Answered a peer's liveness probe of this datapath.
    ProbeAnswered = "probe_answered",
    /// Stopped announcing a VIP because a peer claimed it with a higher election term, and sent that peer an
    /// acknowledgement.
    VipYielded = "vip_yielded",
    /// A peer's reply to a liveness probe, passed to the agent.
    PeerAnswer = "peer_answer",
    /// Answered an ICMP echo request (ping) to a VIP.
    EchoAnswered = "echo_answered",
    /// Rejected with a TCP reset: no Service has the port, or the Service has no endpoint.
    RejectedReset = "rejected_reset",
    /// Rejected with ICMP "unreachable": no Service has the port or protocol, or the Service has no endpoint.
    RejectedUnreachable = "rejected_unreachable",
    /// Rejected with ICMP "packet too big": a request exceeds the MTU of the tunnel to the backend node, or a reply
    /// exceeds the MTU of the tunnel to the leader.
    RejectedTooBig = "rejected_too_big",
    /// This node, as the VIP's leader, forwarded the packet to the backend node.
    Forwarded = "forwarded",
    /// This node, as the VIP's leader, tunnelled the packet to a backend node on another L2 segment.
    Tunnelled = "tunnelled",
    /// The packet belongs to a known flow, and was delivered to that flow's local pod.
    DeliveredKnown = "delivered_known",
    /// The packet starts a new flow, and was delivered to a newly selected local pod.
    DeliveredNew = "delivered_new",
    /// No node has a flow entry for the packet, so it was delivered to the local pod that the flow hash selects.
    DeliveredUnknown = "delivered_unknown",
    /// A non-initial fragment was delivered to the local pod that received the first fragment.
    DeliveredFragment = "delivered_fragment",
    /// An ICMP error about a known flow was delivered to that flow's local pod.
    DeliveredError = "delivered_error",
    /// Flow miss: the flow is not in this node's flow table, so the packet was handed over to the next node that may
    /// have it.
    HandoverForwarded = "handover_forwarded",
    /// No node has an entry for the flow, so the packet was forwarded as a new flow to a node of the newest Maglev
    /// table, which must accept it.
    HandoverNewFlow = "handover_new_flow",
    /// Dropped: a header is truncated or inconsistent, or the packet's source address is a VIP.
    DropMalformed = "drop_malformed",
    /// Dropped: a later fragment of a packet whose first fragment was not seen.
    DropFragment = "drop_fragment",
    /// Dropped: the TTL would reach zero.
    DropTtl = "drop_ttl",
    /// Dropped: the packet exceeds the MTU of the tunnel to its backend node, and an ICMP error to its sender is not
    /// allowed.
    DropTooBig = "drop_too_big",
    /// Dropped: no node has a ready endpoint.
    DropNoBackend = "drop_no_backend",
    /// Dropped: the nodes with the Service's endpoints run no datapath, or have no known MAC.
    DropNodeUnreachable = "drop_node_unreachable",
    /// Dropped: no Service uses this port or protocol on the VIP.
    DropNoService = "drop_no_service",
    /// Dropped: the client's address is not in the Service's `loadBalancerSourceRanges`.
    DropSourceRange = "drop_source_range",
    /// Dropped instead of rejected: the per-CPU rate limit for TCP resets and ICMP errors was reached.
    DropRejectLimit = "drop_reject_limit",
    /// Dropped: an ICMP message to a VIP that is neither an echo request nor an error about a known flow.
    DropIcmp = "drop_icmp",
    /// Dropped: a liveness message that is not signed with the key that the nodes share.
    DropBadSignature = "drop_bad_signature",
    /// Dropped: the packet is marked as forwarded by another node after a flow miss, but its source MAC address does
    /// not belong to a peer.
    DropUntrustedHandover = "drop_untrusted_handover",
    /// Dropped: another node forwarded the packet, but this node does not know the packet's Service, or has not enabled
    /// its datapath yet.
    DropUnknownService = "drop_unknown_service",
    /// Dropped: no node that was searched has a flow entry for the packet, but a suspected node may have one, or a
    /// node's Maglev tables may be outdated, or other CPUs kept changing the entry. The client retransmits.
    DropSearchIncomplete = "drop_search_incomplete",
    /// Dropped: source port collision. The client already uses all candidate ports to reach the same pod through other
    /// VIPs.
    DropPortsTaken = "drop_ports_taken",
    /// Egress: a reply whose source address was translated back to the VIP.
    ReplyTranslated = "reply_translated",
    /// Egress: an ICMP error about a load-balanced flow, with the VIP restored as its source and in the quoted packet.
    ErrorTranslated = "error_translated",
    /// Egress: a reply sent back through a tunnel to the leader.
    ReplyToLeader = "reply_to_leader",
    /// This node, as the VIP's leader, received a reply through a tunnel and relayed it to the client.
    ReplyRelayed = "reply_relayed",
    /// Egress: not a reply to a load-balanced flow; passed unchanged.
    ReplyNotOurs = "reply_not_ours",
    /// Dropped at egress: a reply to a load-balanced flow could not be rewritten.
    DropReplyMalformed = "drop_reply_malformed",
    /// Egress: a translated reply that leaves through a different interface than the request arrived on, because no
    /// gateway is known on the ingress interface.
    ReplyByOtherLink = "reply_by_other_link",
    /// Answered a BFD control packet from a router.
    BfdAnswered = "bfd_answered",
    /// Received a message in which a peer reports the health of another node. The datapath applies it only while this
    /// node's agent is not running.
    StateReceived = "state_received",
    /// Rejected with ICMP "packet too big": an IPv6 fragment, or an IPv4 request without the Don't Fragment flag,
    /// exceeds the MTU of the tunnel to the backend node. The datapath does not fragment, so the sender must.
    RejectedFragmentable = "rejected_fragmentable",
    /// Dropped at egress: the packet would open an outgoing flow, but another flow already uses that port of the VIP
    /// with the same remote IP and port.
    DropEgressPortTaken = "drop_egress_port_taken",
    /// Dropped at egress: the packet would open an outgoing flow, but the pod has used up its share of the flow table.
    DropEgressFlowLimit = "drop_egress_flow_limit",
}

/// What a program does with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Pass the packet to the kernel's network stack or, at egress, let it be transmitted.
    Pass,
    Drop,
    /// Transmit on the ingress interface.
    Transmit,
}

impl Outcome {
    #[must_use]
    pub const fn verdict(self) -> Verdict {
        match self {
            Self::NotOurs
            | Self::Expired
            | Self::Passthrough
            | Self::LeftToTc
            | Self::ArpForeignClaim
            | Self::NdpForeignClaim
            | Self::PeerAnswer
            | Self::DeliveredKnown
            | Self::DeliveredNew
            | Self::DeliveredUnknown
            | Self::DeliveredFragment
            | Self::DeliveredError
            | Self::ReplyTranslated
            | Self::ReplyByOtherLink
            | Self::ErrorTranslated
            | Self::ReplyToLeader
            | Self::ReplyNotOurs => Verdict::Pass,
            Self::ArpAnswered
            | Self::NdpAnswered
            | Self::ProbeAnswered
            | Self::VipYielded
            | Self::EchoAnswered
            | Self::RejectedReset
            | Self::RejectedUnreachable
            | Self::RejectedTooBig
            | Self::RejectedFragmentable
            | Self::Forwarded
            | Self::Tunnelled
            | Self::HandoverForwarded
            | Self::HandoverNewFlow
            | Self::ReplyRelayed
            | Self::BfdAnswered => Verdict::Transmit,
            Self::ArpSuppressed
            | Self::NdpSuppressed
            | Self::StateReceived
            | Self::DropMalformed
            | Self::DropFragment
            | Self::DropTtl
            | Self::DropTooBig
            | Self::DropNoBackend
            | Self::DropNodeUnreachable
            | Self::DropNoService
            | Self::DropSourceRange
            | Self::DropRejectLimit
            | Self::DropIcmp
            | Self::DropBadSignature
            | Self::DropUntrustedHandover
            | Self::DropUnknownService
            | Self::DropSearchIncomplete
            | Self::DropPortsTaken
            | Self::DropEgressPortTaken
            | Self::DropEgressFlowLimit
            | Self::DropReplyMalformed => Verdict::Drop,
        }
    }

    /// Returns the outcome's index in `OUTCOMES`.
    #[inline(always)]
    #[must_use]
    pub const fn index(self) -> u32 {
        self as u32
    }
}

/// A set of outcomes, with one bit for each. In BPF, a bit test is cheaper than a chain of comparisons.
#[derive(Debug, Clone, Copy)]
pub struct OutcomeSet(u64);

impl OutcomeSet {
    /// The outcomes with [`Verdict::Drop`].
    pub const DROPS: Self = Self::with_verdict(Verdict::Drop);
    /// The outcomes with [`Verdict::Transmit`].
    pub const TRANSMITS: Self = Self::with_verdict(Verdict::Transmit);
    /// The outcomes of packets that are sent to another node.
    pub const TO_NODE: Self =
        Self::of(&[Outcome::Forwarded, Outcome::Tunnelled, Outcome::HandoverForwarded, Outcome::HandoverNewFlow]);
    /// The outcomes of packets that continue to a local endpoint.
    pub const DELIVERIES: Self = Self::of(&[
        Outcome::DeliveredKnown,
        Outcome::DeliveredNew,
        Outcome::DeliveredUnknown,
        Outcome::DeliveredFragment,
        Outcome::DeliveredError,
    ]);

    #[must_use]
    pub const fn of(outcomes: &[Outcome]) -> Self {
        match outcomes {
            [] => Self(0),
            [first, rest @ ..] => Self::of(rest).union(Self::only(*first)),
        }
    }

    #[must_use]
    pub const fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    #[inline(always)]
    #[must_use]
    pub const fn contains(self, outcome: Outcome) -> bool {
        self.0 & Self::only(outcome).0 != 0
    }

    #[inline(always)]
    const fn only(outcome: Outcome) -> Self {
        Self(1 << outcome.index())
    }

    #[must_use]
    pub const fn with_verdict(verdict: Verdict) -> Self {
        let (mut set, mut index) = (0, 0);
        while index < Outcome::ALL.len() {
            if Outcome::ALL[index].verdict() as u32 == verdict as u32 {
                set |= 1 << index;
            }
            index += 1;
        }
        Self(set)
    }
}

/// Number of counters in the `OUTCOMES` map. It has spare entries, so that adding an outcome does not require a new map
/// layout version.
pub const MAX_OUTCOMES: u32 = 64;
const _: () = assert!(Outcome::ALL.len() <= MAX_OUTCOMES as usize);
