//! A flow's state flags, and the accessors through which other modules read them.

use self::flag::{
    ADOPTED, ANSWERED, AWAITS_INSERT, CLIENT_FIN, CLIENT_RESET, CONFIRMED, DIRECT, HAS_AFFINITY, MAY_BE_DIRECT,
    POD_FIN, POD_RESET, PROVISIONAL, PROVISIONAL_AFFINITY, RESET_VALIDATED, STALLED,
};

/// The bits of a [`FlowState`]. An upgrade copies these bits to the new maps, so increment `abi::FORMAT` if the meaning
/// of a bit changes.
pub(super) mod flag {
    /// The client sent FIN.
    pub(crate) const CLIENT_FIN: u16 = 1 << 0;
    /// The pod sent FIN.
    pub(crate) const POD_FIN: u16 = 1 << 1;
    /// The pod sent RST.
    pub(crate) const POD_RESET: u16 = 1 << 2;
    /// An RST arrived from the client's address. It may be spoofed, and the pod accepts it only if the sequence number
    /// matches (RFC 5961). The next packet in either direction clears this flag.
    pub(crate) const CLIENT_RESET: u16 = 1 << 3;
    /// The Service uses session affinity. The affinity entry is written once the flow is established.
    pub(crate) const HAS_AFFINITY: u16 = 1 << 4;
    /// The flow is established, but remains in the half-open table because the flow table was full.
    pub(crate) const AWAITS_INSERT: u16 = 1 << 5;
    /// The pod has replied with a packet other than an RST. For a half-open UDP flow, the pod has replied to the most
    /// recent request.
    pub(crate) const ANSWERED: u16 = 1 << 6;
    /// Data flows without a handshake that this node has seen complete. This applies to a UDP flow, to an existing TCP
    /// connection for which no node had an entry, and to TCP Fast Open once the pod has sent data.
    pub(crate) const ADOPTED: u16 = 1 << 7;
    /// The client has acknowledged the pod's reply. Until then a TCP flow may be spoofed, and stays half-open.
    pub(crate) const CONFIRMED: u16 = 1 << 8;
    /// Set together with [`CLIENT_RESET`] if the RST's sequence number is in the window.
    ///
    /// Each RST overwrites this flag. If an attacker tries many sequence numbers and one of them is in the window, the
    /// next wrong guess clears the flag again.
    pub(crate) const RESET_VALIDATED: u16 = 1 << 9;
    /// Set on a UDP flow if the client has sent a datagram directly to the pod IP since its last datagram to the VIP.
    pub(crate) const CONTESTED: u16 = 1 << 10;
    /// Set on a TCP flow from the client's handshake ACK until the pod's next segment other than a SYN-ACK. The pod
    /// may have discarded that ACK, and then has no socket. Shares its bit with [`CONTESTED`], which is UDP only.
    pub(crate) const POD_SILENT: u16 = CONTESTED;
    /// Set on a TCP flow if the client has retransmitted its SYN, or the SYN has caused an ICMP error. Only the agent
    /// reads it. Once the flow is [`CONFIRMED`], the bit means [`POD_SILENT`].
    pub(crate) const STALLED: u16 = POD_SILENT;
    /// Set on a UDP flow if the client now sends to the pod IP instead of the VIP, so the pod's replies are not
    /// translated.
    pub(crate) const DIRECT: u16 = 1 << 11;
    /// The pod already has a connection from this client port. The next SYN is mapped to a different port.
    pub(crate) const PORT_TAKEN: u16 = 1 << 12;
    /// The client also connects to pod IPs, so the pod may have a direct connection from the same client port.
    pub(crate) const MAY_BE_DIRECT: u16 = 1 << 13;
    /// Set on a UDP flow if another node may also have an entry for it.
    pub(crate) const PROVISIONAL: u16 = 1 << 14;
    /// Set with [`HAS_AFFINITY`] if another node may already have a session affinity entry for the client.
    pub(crate) const PROVISIONAL_AFFINITY: u16 = 1 << 15;

    /// The flags that are cleared when an entry moves from the half-open table to the flow table.
    pub(crate) const HALF_OPEN_ONLY: u16 =
        HAS_AFFINITY | PROVISIONAL_AFFINITY | ADOPTED | AWAITS_INSERT | PORT_TAKEN | MAY_BE_DIRECT;
}

/// The connection tracking flags of a flow. The default, with no flags set, represents an established UDP flow, or a
/// TCP flow that has seen only the client's SYN.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[repr(transparent)]
pub struct FlowState(u16);

/// The stage of a flow's lifecycle, derived from its [`FlowState`]. See [`super`] for the transitions. If several
/// phases apply, the one that is declared last takes precedence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// A packet from the client was delivered to the pod.
    Delivered,
    /// The pod has replied.
    Answered,
    /// The client has acknowledged the pod's reply.
    Established,
    /// The client sent FIN.
    ClientFin,
    /// The pod sent FIN.
    PodFin,
    /// The last packet was an RST from the client's address, which may be spoofed.
    ClientReset,
    /// The last packet was an RST from the client with a plausible sequence number.
    ValidatedReset,
    /// Both sides sent FIN.
    Closed,
    /// The pod sent RST.
    PodReset,
}

impl FlowState {
    /// Returns the flow's phase.
    #[must_use]
    pub const fn phase(self) -> Phase {
        match self {
            _ if self.has_any(POD_RESET) => Phase::PodReset,
            _ if self.is_closed() => Phase::Closed,
            _ if self.has_any(RESET_VALIDATED) => Phase::ValidatedReset,
            _ if self.has_any(CLIENT_RESET) => Phase::ClientReset,
            _ if self.has_any(POD_FIN) => Phase::PodFin,
            _ if self.has_any(CLIENT_FIN) => Phase::ClientFin,
            _ if self.has_any(CONFIRMED) => Phase::Established,
            _ if self.has_any(ANSWERED) => Phase::Answered,
            _ => Phase::Delivered,
        }
    }

    /// Returns whether the pod has replied, even if only with an RST.
    #[must_use]
    pub const fn is_answered(self) -> bool {
        self.has_any(ANSWERED | POD_RESET)
    }

    /// Returns whether the client of a TCP flow has acknowledged the pod's reply.
    #[must_use]
    pub const fn is_confirmed(self) -> bool {
        self.has_any(CONFIRMED)
    }

    /// Returns whether the pod has replied with nothing but an RST.
    #[must_use]
    pub const fn is_refused(self) -> bool {
        self.among(ANSWERED | POD_RESET) == POD_RESET
    }

    /// Returns whether the client of a TCP flow has sent a SYN, and has neither completed nor reset the handshake.
    #[inline(always)]
    #[must_use]
    pub const fn is_connecting(self) -> bool {
        !self.has_any(ADOPTED | CONFIRMED | CLIENT_RESET)
    }

    /// Returns whether a TCP flow [is connecting](Self::is_connecting), and its SYN was retransmitted or has caused an
    /// ICMP error.
    #[inline(always)]
    #[must_use]
    pub const fn is_stalled(self) -> bool {
        self.is_connecting() && self.has_any(STALLED)
    }

    /// Returns whether either side has sent FIN or RST.
    #[must_use]
    pub const fn is_ending(self) -> bool {
        self.has_any(CLIENT_FIN | POD_FIN | CLIENT_RESET | POD_RESET)
    }

    /// Returns whether the flow's last packet was an RST from the client with an in-window sequence number.
    #[must_use]
    pub const fn has_validated_reset(self) -> bool {
        self.has_any(RESET_VALIDATED)
    }

    /// Returns whether the flow is established, but is waiting for room in the flow table.
    #[must_use]
    pub const fn awaits_insert(self) -> bool {
        self.has_any(AWAITS_INSERT)
    }

    /// Returns whether the client of a UDP flow now addresses the pod directly, so replies must not be translated.
    #[inline(always)]
    #[must_use]
    pub const fn is_direct(self) -> bool {
        self.has_any(DIRECT)
    }

    /// Returns whether the pod may have a direct connection (to the pod IP instead of the VIP) from this flow's client
    /// port.
    #[inline(always)]
    #[must_use]
    pub const fn may_be_direct(self) -> bool {
        self.has_any(MAY_BE_DIRECT)
    }

    /// Returns whether the client's session affinity must be recorded when a request establishes this flow.
    #[inline(always)]
    #[must_use]
    pub const fn records_affinity(self) -> bool {
        self.has_any(HAS_AFFINITY)
    }

    /// Returns whether the session affinity of this flow's client is provisional, because another node may already have
    /// an affinity entry for that client.
    #[inline(always)]
    #[must_use]
    pub const fn has_provisional_affinity(self) -> bool {
        self.has_any(PROVISIONAL_AFFINITY)
    }

    /// Returns whether another node may have this UDP flow; see [`super::NewFlow::is_provisional`].
    #[inline(always)]
    #[must_use]
    pub const fn is_provisional(self) -> bool {
        self.has_any(PROVISIONAL)
    }

    /// Records that no other node has an entry for this UDP flow, or a session affinity entry for its client.
    #[inline(always)]
    pub const fn clear_provisional(&mut self) {
        *self = self.without(PROVISIONAL | PROVISIONAL_AFFINITY);
    }

    /// Returns whether the pod has sent RST, or both sides have sent FIN.
    #[inline(always)]
    #[must_use]
    pub const fn is_closed(self) -> bool {
        self.has_any(POD_RESET) || self.among(CLIENT_FIN | POD_FIN) == CLIENT_FIN | POD_FIN
    }

    /// Returns the subset of `flags` that is set in this state.
    #[inline(always)]
    pub(super) const fn among(self, flags: u16) -> u16 {
        self.0 & flags
    }

    #[inline(always)]
    pub(super) const fn has_any(self, flags: u16) -> bool {
        self.among(flags) != 0
    }

    #[inline(always)]
    pub(super) const fn with(self, flags: u16) -> Self {
        Self(self.0 | flags)
    }

    #[inline(always)]
    pub(super) const fn with_if(self, condition: bool, flags: u16) -> Self {
        self.with(if condition { flags } else { 0 })
    }

    #[inline(always)]
    pub(super) const fn without(self, flags: u16) -> Self {
        Self(self.0 & !flags)
    }
}

impl From<Phase> for FlowState {
    /// Returns the state of a TCP flow that reached `phase` through a normal handshake, for tests and benchmarks.
    #[inline(always)]
    fn from(phase: Phase) -> Self {
        const OPEN: u16 = ANSWERED | CONFIRMED;
        Self(match phase {
            Phase::Delivered => 0,
            Phase::Answered => ANSWERED,
            Phase::Established => OPEN,
            Phase::ClientFin => OPEN | CLIENT_FIN,
            Phase::PodFin => OPEN | POD_FIN,
            Phase::ClientReset => OPEN | CLIENT_RESET,
            Phase::ValidatedReset => OPEN | CLIENT_RESET | RESET_VALIDATED,
            Phase::Closed => OPEN | CLIENT_FIN | POD_FIN,
            Phase::PodReset => OPEN | POD_RESET,
        })
    }
}
