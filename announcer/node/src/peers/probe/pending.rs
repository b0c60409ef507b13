//! Tracks the unanswered probes to one address.

use std::{collections::VecDeque, time::Duration};

use announcer_core::state::Moment;

use super::{
    interface::Interface,
    loss::LossScore,
    timing::{DEAD_MISSED, Timing},
};

/// Maximum number of pending probes. Replies to older ones are ignored.
const MAX_PENDING: usize = 32;

#[derive(Debug)]
struct Probe {
    nonce: u64,
    sent_at: Moment,
}

#[derive(Debug)]
pub(super) struct PendingProbes {
    timing: Timing,
    /// The unanswered probes, oldest first.
    pending: VecDeque<Probe>,
    /// When the first unanswered probe was sent, even if it is no longer in `pending`.
    unanswered_since: Moment,
    /// When the last probe was sent, answered or not.
    last_sent_at: Option<Moment>,
    pub(super) loss: LossScore,
}

impl PendingProbes {
    pub(super) fn new(timing: Timing) -> Self {
        Self {
            timing,
            pending: VecDeque::new(),
            unanswered_since: Moment::default(),
            last_sent_at: None,
            loss: LossScore::default(),
        }
    }

    pub(super) fn add(&mut self, nonce: u64, now: Moment) {
        if self.pending.is_empty() {
            self.unanswered_since = now;
        }
        if self.pending.len() == MAX_PENDING {
            self.pending.pop_front();
        }
        self.pending.push_back(Probe { nonce, sent_at: now });
        self.last_sent_at = Some(now);
    }

    pub(super) fn is_pending(&self, nonce: u64) -> bool {
        self.pending.iter().any(|probe| probe.nonce == nonce)
    }

    /// Handles a reply by clearing its probe and all earlier ones. Returns the probe's send time, or `None` if no probe
    /// with this nonce is pending.
    pub(super) fn on_answer(&mut self, nonce: u64) -> Option<Moment> {
        let at = self.pending.iter().position(|probe| probe.nonce == nonce)?;
        let sent_at = self.pending[at].sent_at;
        self.pending.drain(..=at);
        self.loss.on_answer(at, sent_at);
        if let Some(oldest) = self.pending.front() {
            self.unanswered_since = oldest.sent_at;
        }
        Some(sent_at)
    }

    /// Handles a reply that has no nonce by clearing all pending probes. Returns the send time of the last one.
    pub(super) fn on_any_answer(&mut self) -> Option<Moment> {
        let sent_at = self.pending.back().map(|probe| probe.sent_at);
        self.pending.clear();
        sent_at
    }

    pub(super) fn last_sent_at(&self) -> Option<Moment> {
        self.last_sent_at
    }

    /// Returns the number of unanswered probes, up to [`MAX_PENDING`].
    pub(super) fn len(&self) -> usize {
        self.pending.len()
    }

    /// Whether all probes were answered.
    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns the send times of the probes that got no reply within the probe timeout.
    pub(super) fn missed(&self, now: Moment) -> impl Iterator<Item = Moment> {
        self.pending
            .iter()
            .map(|probe| probe.sent_at)
            .take_while(move |sent_at| now.since(*sent_at) >= self.timing.probe_timeout)
    }

    /// Counts the missed probes that were sent while the interface was known to work.
    pub(super) fn missed_with_witness(&self, interface: &Interface, now: Moment) -> usize {
        self.missed(now).filter(|sent_at| interface.worked_at(*sent_at)).count()
    }

    /// Returns when the first unanswered probe was sent, or `None` if no probe was missed.
    pub(super) fn silent_since(&self, now: Moment) -> Option<Moment> {
        self.missed(now).next().map(|_| self.unanswered_since)
    }

    /// Returns the time since [`Self::silent_since`], or zero if no probe was missed.
    pub(super) fn silence(&self, now: Moment) -> Duration {
        self.silent_since(now).map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns when the peer can be declared dead if no reply arrives. Returns `None` until the time between the first
    /// and the latest unanswered probe reaches the detection time.
    pub(super) fn deadline(&self) -> Option<Moment> {
        let mut send_times = self.pending.iter().map(|probe| probe.sent_at);
        let sent_at = send_times.find(|sent_at| sent_at.since(self.unanswered_since) >= self.timing.detection_time)?;
        Some(sent_at + self.timing.last_probe_timeout())
    }

    /// Whether enough probes were missed, for long enough, to declare the peer dead.
    pub(super) fn has_timed_out(&self, now: Moment) -> bool {
        self.missed(now).count() >= DEAD_MISSED && self.deadline().is_some_and(|deadline| deadline <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment(Duration::from_millis(ms))
    }

    #[test]
    fn probe_reply_clears_that_probe_and_earlier_ones_and_duplicate_is_ignored() {
        let mut probes = PendingProbes::new(Timing::default());
        (1..=4).for_each(|nonce| probes.add(nonce, at(20 * nonce)));
        assert_eq!(probes.missed(at(80)).count(), 3);
        assert_eq!(probes.on_answer(9), None);
        assert_eq!(probes.on_answer(3), Some(at(60)));
        assert_eq!((probes.on_answer(3), probes.on_answer(1)), (None, None));
        assert_eq!(probes.silent_since(at(99)), None);
        assert_eq!(probes.silent_since(at(100)), Some(at(80)));
    }

    #[test]
    fn peer_outage_is_measured_from_first_unanswered_probe() {
        let mut probes = PendingProbes::new(Timing::default());
        (0..200).for_each(|nonce| probes.add(nonce, at(20 * nonce)));
        assert_eq!(probes.silent_since(at(4_000)), Some(at(0)));
        assert!(probes.has_timed_out(at(4_000)) && !probes.is_pending(0) && probes.is_pending(199));
    }
}
