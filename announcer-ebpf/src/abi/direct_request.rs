use super::{
    FILTER_ADDR_BITS, FLOW_ANSWERED, FLOW_AWAITS_INSERT, FLOW_CONTESTED, FlowEntry, SEEN_INTERVAL_MS, Ticks, elapsed,
    plain, ticks_of_ms,
};

/// A Bloom filter of the clients that connect directly to a pod IP or node port, indexed by [`super::addr_bit`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub struct DirectClients(pub [u64; (FILTER_ADDR_BITS / 64) as usize]);

plain!(DirectClients = FILTER_ADDR_BITS as usize / 8);

impl Default for DirectClients {
    fn default() -> Self {
        Self([0; _])
    }
}

/// How long a client must send only to the pod directly, and not to the VIP, before the datapath stops translating the
/// replies of its active UDP flow. Games and VoIP clients send at shorter intervals than this.
pub const CONTEST_MS: u64 = 500;

/// The effect on a UDP flow of a direct request: a datagram from the flow's client port that reaches the pod without
/// using the VIP. Such datagrams are easy to spoof, so a single one does not affect an active flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectRequest {
    /// This is the first direct request since the last request to the VIP, so it starts the [`CONTEST_MS`] timer.
    Contests,
    /// The first direct request arrived less than [`CONTEST_MS`] ago, so replies are still translated.
    Waits,
    /// Replies are not translated until the next request to the VIP.
    Wins,
}

impl DirectRequest {
    #[inline(always)]
    #[must_use]
    pub const fn of(flow: &FlowEntry, is_half_open: bool, now: Ticks) -> Self {
        let is_one_exchange = is_half_open && flow.state & (FLOW_ANSWERED | FLOW_AWAITS_INSERT) == FLOW_ANSWERED;
        if is_one_exchange || elapsed(now, flow.seen) >= ticks_of_ms(2 * SEEN_INTERVAL_MS) {
            Self::Wins
        } else if flow.state & FLOW_CONTESTED == 0 {
            Self::Contests
        } else if elapsed(now, flow.answer) < ticks_of_ms(CONTEST_MS) {
            Self::Waits
        } else {
            Self::Wins
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_sustained_requests_to_pod_ip_end_nat_of_active_udp_flow(now: Ticks, silent in 0..2_000_u32, since in 0..60_u32) {
            let flow = FlowEntry { seen: now.wrapping_sub(silent), ..FlowEntry::default() };
            let is_in_use = silent < ticks_of_ms(16_000);
            prop_assert_eq!(DirectRequest::of(&flow, false, now) == DirectRequest::Wins, !is_in_use);
            let contested = FlowEntry { state: FLOW_CONTESTED, answer: now.wrapping_sub(since), ..flow };
            let wins = !is_in_use || since >= ticks_of_ms(500);
            prop_assert_eq!(DirectRequest::of(&contested, false, now) == DirectRequest::Wins, wins);
        }
    }
}
