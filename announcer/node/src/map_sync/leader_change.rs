//! Detects whether connections survive a failover. A hypervisor firewall in front of the new leader may drop them if it
//! did not see their handshake or has stale state for them.

use std::collections::BTreeMap;

use announcer_ebpf::abi::{FlowEntry, FlowTableKey, Ticks, elapsed, ticks_of_ms};

/// Maximum number of connections that are sampled to check whether a failover breaks connections.
const MAX_TRACKED: usize = 64;
/// Minimum number of tracked connections needed to decide whether a failover broke connections.
const MIN_SAMPLES: usize = 5;
/// Maximum idle time for a connection to count as active. The value includes a margin, because a flow's last-seen
/// timestamp can be up to 8 s out of date.
const MAX_IDLE: Ticks = ticks_of_ms(10_000);
/// Number of consecutive flow table scans (5 s apart) in which a connection must be active to count as long-lived.
const MIN_ACTIVE_SCANS: u8 = 4;
/// Time to wait after a failover before checking which of the tracked connections survived it.
const VERDICT_DELAY: Ticks = ticks_of_ms(25_000);

#[derive(Debug, Default)]
pub(super) struct LeaderChange {
    /// For each VIP index, the index of the leader node through which replies are sent to clients.
    leaders: BTreeMap<u16, u16>,
    /// The active connections. Each value holds the VIP's index and the number of consecutive flow table scans in which
    /// the connection was active.
    ///
    /// After a failover, only the long-lived connections to the affected VIPs are kept.
    in_use: BTreeMap<FlowTableKey, (u16, u8)>,
    /// The connections that were active in the previous flow table scan. Any that the current scan does not find have
    /// ended.
    before: BTreeMap<FlowTableKey, (u16, u8)>,
    changed_at: Option<Ticks>,
    /// Number of tracked connections that are still in the flow table after a failover. Of these, `followed` is the
    /// number whose packets now arrive through the new leader.
    left: usize,
    followed: usize,
    breaks: bool,
}

impl LeaderChange {
    /// Prepares for a flow table scan, and detects whether a failover has occurred. `leaders` maps each VIP index to
    /// the leader node that currently relays the VIP's replies.
    pub(super) fn begin(&mut self, leaders: BTreeMap<u16, u16>, now: Ticks) {
        let has_changed = |vip: &u16| self.leaders.get(vip).is_some_and(|before| leaders.get(vip) != Some(before));
        if self.changed_at.is_none() && leaders.keys().any(has_changed) {
            self.changed_at = Some(now);
            self.in_use.retain(|_, (vip, scans)| *scans >= MIN_ACTIVE_SCANS && has_changed(vip));
        }
        if self.changed_at.is_none() {
            self.before = std::mem::take(&mut self.in_use);
        }
        self.leaders = leaders;
        (self.left, self.followed) = (0, 0);
    }

    /// Records an established connection that the current flow table scan has found.
    pub(super) fn see(&mut self, at: &FlowTableKey, entry: &FlowEntry, now: Ticks) {
        if self.changed_at.is_some() {
            if self.in_use.contains_key(at) {
                self.left += 1;
                self.followed += usize::from(self.leaders.get(&entry.vip_index) == Some(&entry.leader));
            }
        } else if elapsed(now, entry.seen) <= MAX_IDLE && !entry.state.is_ending() {
            // A closing connection cannot show whether the next failover breaks connections.
            let scans = self.before.remove(at).map(|(_, scans)| scans);
            if scans.is_some() || self.in_use.len() + self.before.len() < MAX_TRACKED {
                self.in_use.insert(*at, (entry.vip_index, scans.unwrap_or(0).saturating_add(1)));
            }
        }
    }

    /// Finishes a flow table scan. Returns whether the last failover broke the majority of the tracked connections.
    pub(super) fn end(&mut self, now: Ticks) -> bool {
        if self.changed_at.is_some_and(|at| elapsed(now, at) >= VERDICT_DELAY) {
            if self.left >= MIN_SAMPLES {
                self.breaks = self.followed * 2 < self.left;
            }
            (self.changed_at, self.in_use) = (None, BTreeMap::new());
        }
        self.breaks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICKS: Ticks = ticks_of_ms(5_000);

    /// Simulates a failover with ten active connections, of which `followed` continue through the new leader. Returns
    /// whether the failover is reported as having broken connections.
    fn breaks(change: &mut LeaderChange, followed: u16, leaders: [u16; 2], begin: Ticks) -> bool {
        let mut breaks = false;
        for scan in 0..12 {
            let (now, has_changed) = (begin + scan * TICKS, scan >= 5);
            change.begin([(1, leaders[usize::from(has_changed)])].into(), now);
            for number in 0..10 {
                let survives = !has_changed || number < followed;
                let (leader, seen) =
                    if survives { (leaders[usize::from(has_changed)], now) } else { (leaders[0], begin) };
                let at = FlowTableKey { client_port: number, ..FlowTableKey::default() };
                change.see(&at, &FlowEntry { vip_index: 1, leader, seen, ..FlowEntry::default() }, now);
            }
            breaks = change.end(now);
        }
        breaks
    }

    #[test]
    fn connections_broken_by_failover_are_detected_despite_many_short_lived_ones() {
        let mut change = LeaderChange::default();
        change.begin([(1, 3)].into(), 0);
        for client_port in 1_000..2_000 {
            change.see(&FlowTableKey { client_port, ..FlowTableKey::default() }, &FlowEntry::default(), 0);
        }
        change.end(0);
        assert!(breaks(&mut change, 0, [3, 4], TICKS));
    }

    #[test]
    fn failover_is_reported_as_disruptive_when_most_connections_stall() {
        let mut change = LeaderChange::default();
        assert!(!breaks(&mut change, 10, [3, 4], 0));
        assert!(breaks(&mut change, 2, [4, 5], 20 * TICKS));
        assert!(!breaks(&mut change, 9, [5, 6], 40 * TICKS), "the firewall has been fixed");
    }
}
