/// Declares the enum together with the names, so that none can be forgotten.
macro_rules! outcomes {
    ($($(#[$doc:meta])* $variant:ident = $name:literal),+ $(,)?) => {
        /// What happened to a packet: the index in `OUTCOMES`, the label of the metric and the name that the CLI
        /// prints.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u32)]
        pub enum Outcome {
            $($(#[$doc])* $variant),+
        }

        impl Outcome {
            /// Every outcome, in the order of their values.
            pub const ALL: &'static [Self] = &[$(Self::$variant),+];

            /// The name in metrics and in the CLI.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name),+
                }
            }
        }
    };
}

outcomes! {
    /// Passed up untouched: not addressed to a VIP, or of a kind that announcer does not handle.
    NotOurs = "not_ours",
    /// Passed up: the datapath's deadline has passed because the agent has been silent for longer than the hold time.
    Expired = "expired",
    /// Passed up: the Service, or another Service of the VIP, uses the kernel path.
    KernelPath = "kernel_path",
    /// XDP passed the packet up to the tc program, because its checksum may be incomplete and only tc can tell.
    LeftToTc = "left_to_tc",
    /// Answered an ARP request for a VIP that this node leads.
    ArpAnswered = "arp_answered",
    /// Dropped an ARP request for a VIP that another node leads.
    ArpSuppressed = "arp_suppressed",
    /// Another MAC claims, by ARP, a VIP that this node leads or probes for. The packet is passed up and the agent is
    /// told.
    ArpForeignClaim = "arp_foreign_claim",
    /// Answered a neighbour solicitation for a VIP that this node leads.
    NdpAnswered = "ndp_answered",
    /// Dropped a neighbour solicitation for a VIP that another node leads.
    NdpSuppressed = "ndp_suppressed",
    /// Another MAC claims, by NDP, a VIP that this node leads or probes for. The packet is passed up and the agent is
    /// told.
    NdpForeignClaim = "ndp_foreign_claim",
    /// Answered a peer's liveness probe of this datapath.
    ProbeAnswered = "probe_answered",
    /// Yielded a VIP to a peer that leads it now with a higher claim, and confirmed that to the peer.
    VipYielded = "vip_yielded",
    /// A peer's answer to a liveness message, passed up to the agent.
    PeerAnswer = "peer_answer",
    /// Answered an echo request to a VIP.
    EchoAnswered = "echo_answered",
    /// Rejected with a TCP reset: no Service has the port, or the Service has no endpoint.
    RejectedReset = "rejected_reset",
    /// Rejected with ICMP "unreachable": no Service has the port or protocol, or the Service has no endpoint.
    RejectedUnreachable = "rejected_unreachable",
    /// Rejected with ICMP "packet too big": the packet does not fit the tunnel to its backend node, or a pod's reply the one to the leader.
    RejectedTooBig = "rejected_too_big",
    /// Leader: sent to the backend node.
    Forwarded = "forwarded",
    /// Leader: sent through a tunnel to a backend node on another segment.
    Tunnelled = "tunnelled",
    /// Backend node: known flow, delivered to its pod.
    DeliveredKnown = "delivered_known",
    /// Backend node: new flow, delivered to a newly selected pod.
    DeliveredNew = "delivered_new",
    /// Backend node: no owner knows the flow; delivered to the pod that its hash selects.
    DeliveredUnknown = "delivered_unknown",
    /// Backend node: a later fragment, delivered to the pod that got the first one.
    DeliveredFragment = "delivered_fragment",
    /// Backend node: an ICMP error about a known flow, delivered to its pod.
    DeliveredError = "delivered_error",
    /// Flow miss: handed over to the flow's next owner.
    HandoverForwarded = "handover_forwarded",
    /// New flow, handed over to its newest owner, which must accept it.
    HandoverNewFlow = "handover_new_flow",
    /// Dropped: a header is truncated or inconsistent, or the packet claims to come from a VIP.
    DropMalformed = "drop_malformed",
    /// Dropped: a later fragment of a packet whose first fragment was not seen.
    DropFragment = "drop_fragment",
    /// Dropped: the TTL would reach zero.
    DropTtl = "drop_ttl",
    /// Dropped: does not fit the tunnel to its backend node, and its sender must not get an ICMP error.
    DropTooBig = "drop_too_big",
    /// Dropped: no node has a ready endpoint.
    DropNoBackend = "drop_no_backend",
    /// Dropped: the nodes with the Service's endpoints are declared dead, run no datapath, or have no known MAC.
    DropNodeUnreachable = "drop_node_unreachable",
    /// Dropped: no Service has this port or protocol of the VIP.
    DropNoService = "drop_no_service",
    /// Dropped: the client's address is not in the Service's `loadBalancerSourceRanges`.
    DropSourceRange = "drop_source_range",
    /// Dropped: would have been rejected with an answer, but this CPU has reached its limit of answers.
    DropRejectLimit = "drop_reject_limit",
    /// Dropped: an ICMP message to a VIP that is neither an echo request nor an error about a known flow.
    DropIcmp = "drop_icmp",
    /// Dropped: a liveness message that is not signed with the peers' key.
    DropBadSignature = "drop_bad_signature",
    /// Dropped: a handover from a MAC that is not a peer's.
    DropUntrustedHandover = "drop_untrusted_handover",
    /// Dropped: a handover for a Service that this node does not know.
    DropUnknownService = "drop_unknown_service",
    /// Dropped: no owner knows the flow, but the table history changed less than 8 s ago. The client retransmits.
    DropTablesChanging = "drop_tables_changing",
    /// Dropped: no free client port was found at the pod, as other VIPs use them for the same client.
    DropPortsTaken = "drop_ports_taken",
    /// Egress: a reply whose source was changed back to the VIP.
    ReplyTranslated = "reply_translated",
    /// Egress: an ICMP error about a flow of ours, with the VIP restored as its source and in the quoted packet.
    ErrorTranslated = "error_translated",
    /// Egress: a reply sent back through a tunnel to the leader.
    ReplyToLeader = "reply_to_leader",
    /// Leader: a reply received through a tunnel and sent on to the client.
    ReplyRelayed = "reply_relayed",
    /// Egress: not a reply of ours, passed on untouched.
    ReplyNotOurs = "reply_not_ours",
    /// Dropped at egress: a reply of ours that could not be rewritten.
    DropReplyMalformed = "drop_reply_malformed",
    /// Egress: translated, but it leaves by another link than its request came by, as no router is known on that one.
    ReplyByOtherLink = "reply_by_other_link",
    /// Answered a BFD control packet of a router.
    BfdAnswered = "bfd_answered",
}

/// What a program does with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Up to the kernel's network stack; at egress, out.
    Pass,
    Drop,
    /// Back out of the link that it arrived on.
    Transmit,
}

impl Outcome {
    #[must_use]
    pub const fn verdict(self) -> Verdict {
        match self {
            Self::NotOurs
            | Self::Expired
            | Self::KernelPath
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
            | Self::Forwarded
            | Self::Tunnelled
            | Self::HandoverForwarded
            | Self::HandoverNewFlow
            | Self::ReplyRelayed
            | Self::BfdAnswered => Verdict::Transmit,
            Self::ArpSuppressed
            | Self::NdpSuppressed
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
            | Self::DropTablesChanging
            | Self::DropPortsTaken
            | Self::DropReplyMalformed => Verdict::Drop,
        }
    }

    /// All outcomes with a verdict as a bit set. Testing a bit costs the programs less than a jump table.
    #[must_use]
    pub const fn set_of(verdict: Verdict) -> u64 {
        let (mut set, mut index) = (0, 0);
        while index < Self::ALL.len() {
            if Self::ALL[index].verdict() as u32 == verdict as u32 {
                set |= 1 << index;
            }
            index += 1;
        }
        set
    }
}

/// Length of `OUTCOMES`, with room to grow within a layout version.
pub const MAX_OUTCOMES: u32 = 64;
const _: () = assert!(Outcome::ALL.len() <= MAX_OUTCOMES as usize);
