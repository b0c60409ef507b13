//! Detects that this node loses frames, as the local health score of Lifeguard does (Dadgar et al., 2018).
//!
//! Lost probes do not show which end loses them. This node is at fault if it loses probes to every peer that answers
//! at all. If fewer than two do, the gateway counts as one more.

use std::time::Duration;

use announcer_core::state::Moment;

/// Amount by which a lost probe raises a score. An answered one lowers it by 1, so the score rises if more than 20 % of
/// the probes are lost, which is 10 % of the frames.
const LOST_PROBE_COST: usize = 4;
/// Maximum number of consecutive lost probes that count, so that a single outage is not taken for packet loss.
const MAX_GAP: usize = 3;
/// The lowest score that a single outage does not explain.
const DOUBTFUL: usize = LOST_PROBE_COST * MAX_GAP;
/// Score from which a path is lossy, until the score is 0 again.
const LOSSY: usize = 48;
const MAX_SCORE: usize = 64;
/// The lowest score that two outages do not explain. Path probes are too rare to wait for [`LOSSY`].
const INTERMITTENT: usize = 2 * DOUBTFUL;

/// A leaky bucket of the probes to one host that were lost although a later one was answered.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LossScore {
    score: usize,
    answered_at: Option<Moment>,
}

impl LossScore {
    /// Records the reply to a probe that was sent at `sent_at`, after `lost` others that got none.
    pub(super) fn on_answer(&mut self, lost: usize, sent_at: Moment) {
        self.score = (self.score + LOST_PROBE_COST * lost.min(MAX_GAP)).saturating_sub(1).min(MAX_SCORE);
        self.answered_at = Some(sent_at);
    }

    /// Whether probes keep getting lost, at random or in repeated outages.
    pub(super) fn is_intermittent(self) -> bool {
        self.score >= INTERMITTENT
    }

    /// Returns the score, or `None` if the host has not answered within `max_age`.
    pub(super) fn recent(self, max_age: Duration, now: Moment) -> Option<usize> {
        (now.since(self.answered_at?) < max_age).then_some(self.score)
    }
}

/// The verdict on this node's own interfaces.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct OwnLoss {
    pub(super) is_lossy: bool,
    /// Whether this node is lossy or about to be, so that a few lost probes prove nothing about a peer.
    pub(super) is_in_doubt: bool,
    /// Whether the gateways must be probed, because the peers' scores are not enough for a verdict.
    pub(super) needs_gateway: bool,
}

impl OwnLoss {
    /// Updates the verdict from the [recent](LossScore::recent) scores of each peer, and of the gateways.
    pub(super) fn update(&mut self, peers: impl Iterator<Item = usize>, gateways: impl Iterator<Item = usize>) {
        let mut count = 0;
        let mut lowest = None;
        for score in peers {
            if score == 0 {
                *self = Self::default();
                return;
            }
            count += 1;
            lowest = Some(score.min(lowest.unwrap_or(score)));
        }
        self.needs_gateway = count < 2 && (self.is_lossy || lowest >= Some(DOUBTFUL));
        if self.needs_gateway {
            lowest = gateways.chain(lowest).min();
        }
        match lowest {
            Some(0) => self.is_lossy = false,
            Some(LOSSY..) => self.is_lossy = true,
            _ => {}
        }
        self.is_in_doubt = self.is_lossy || lowest >= Some(DOUBTFUL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn score_after(gaps: impl IntoIterator<Item = usize>) -> usize {
        let mut score = LossScore::default();
        gaps.into_iter().for_each(|lost| score.on_answer(lost, Moment::default()));
        score.score
    }

    fn is_lossy(was_lossy: bool, peers: &[usize], gateway: Option<usize>) -> bool {
        let mut own = OwnLoss { is_lossy: was_lossy, ..OwnLoss::default() };
        own.update(peers.iter().copied(), gateway.into_iter());
        own.is_lossy
    }

    #[test]
    fn score_reaches_threshold_only_with_steady_heavy_loss() {
        assert!(score_after([1_000]) < DOUBTFUL);
        assert!(score_after([1, 0, 0, 0, 0].repeat(100)) < DOUBTFUL);
        assert!(score_after([1, 0].repeat(24)) >= LOSSY);
        assert_eq!(score_after([[3; 1_000].as_slice(), &[0; MAX_SCORE]].concat()), 0);
    }

    #[test]
    fn node_is_lossy_only_if_all_witnesses_are() {
        assert!(is_lossy(false, &[LOSSY, MAX_SCORE], Some(0)));
        assert!(!is_lossy(false, &[LOSSY - 1, MAX_SCORE], None));
        assert!(is_lossy(false, &[MAX_SCORE], Some(LOSSY)));
        assert!(!is_lossy(false, &[MAX_SCORE], Some(1)));
    }

    #[test]
    fn verdict_lasts_until_one_witness_has_no_loss() {
        assert!(is_lossy(true, &[1, 1], None));
        assert!(is_lossy(true, &[], None));
        assert!(!is_lossy(true, &[MAX_SCORE, 0], None));
        assert!(!is_lossy(true, &[], Some(0)));
    }
}
