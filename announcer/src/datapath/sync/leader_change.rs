//! Whether connections go on when another node takes their VIP over. A firewall at that node's port may drop them, if it wants to have seen
//! them begin, or remembers them from an earlier time.

use std::collections::HashMap;

use announcer_ebpf::abi::{
    FLOW_CLIENT_FIN, FLOW_CLIENT_RESET, FLOW_POD_FIN, FLOW_RESET, FlowEntry, FlowTableKey, Ticks, elapsed, ticks_of_ms,
};

/// Connections that are watched.
const MOST: usize = 64;
/// Fewer say nothing.
const ENOUGH: usize = 5;
/// A connection in use is seen more often. (What it says of that may be 8 s old.)
const IN_USE: Ticks = ticks_of_ms(10_000);
/// A connection that ends says nothing of the next takeover.
const ENDING: u16 = FLOW_CLIENT_FIN | FLOW_CLIENT_RESET | FLOW_POD_FIN | FLOW_RESET;
/// Scans in a row in which a connection must have been in use. They are 5 s apart.
const STEADY: u8 = 4;
/// When it shows which connections go on.
const SOON: Ticks = ticks_of_ms(25_000);

#[derive(Debug, Default)]
pub(super) struct LeaderChange {
    /// By the VIPs' indices: the nodes through which replies go.
    leaders: HashMap<u16, u16>,
    /// Connections, each with its VIP's index and the number of scans in a row in which it was in use. After a change: those that were,
    /// by VIPs whose leader has changed.
    in_use: HashMap<FlowTableKey, (u16, u8)>,
    /// The same as the last scan left them. What this one does not meet again is over.
    before: HashMap<FlowTableKey, (u16, u8)>,
    changed_at: Option<Ticks>,
    /// Of the connections that were in use: how many are still there, and how many of them have come by the new leader.
    left: usize,
    followed: usize,
    breaks: bool,
}

impl LeaderChange {
    /// Begins a scan. `leaders`: as [`Self::leaders`].
    pub(super) fn begin(&mut self, leaders: HashMap<u16, u16>, now: Ticks) {
        let has_changed = |vip: &u16| self.leaders.get(vip).is_some_and(|before| leaders.get(vip) != Some(before));
        if self.changed_at.is_none() && leaders.keys().any(has_changed) {
            self.changed_at = Some(now);
            self.in_use.retain(|_, (vip, scans)| *scans >= STEADY && has_changed(vip));
        }
        if self.changed_at.is_none() {
            self.before = std::mem::take(&mut self.in_use);
        }
        self.leaders = leaders;
        (self.left, self.followed) = (0, 0);
    }

    /// Takes an established connection.
    pub(super) fn see(&mut self, at: &FlowTableKey, entry: &FlowEntry, now: Ticks) {
        if self.changed_at.is_some() {
            if self.in_use.contains_key(at) {
                self.left += 1;
                self.followed += usize::from(self.leaders.get(&entry.vip_index) == Some(&entry.leader));
            }
        } else if elapsed(now, entry.seen) <= IN_USE && entry.state & ENDING == 0 {
            let scans = self.before.remove(at).map(|(_, scans)| scans);
            if scans.is_some() || self.in_use.len() + self.before.len() < MOST {
                self.in_use.insert(*at, (entry.vip_index, scans.unwrap_or(0).saturating_add(1)));
            }
        }
    }

    /// Ends a scan. Returns whether most connections broke at the last change of a leader.
    pub(super) fn end(&mut self, now: Ticks) -> bool {
        if self.changed_at.is_some_and(|at| elapsed(now, at) >= SOON) {
            if self.left >= ENOUGH {
                self.breaks = self.followed * 2 < self.left;
            }
            (self.changed_at, self.in_use) = (None, HashMap::new());
        }
        self.breaks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICKS: Ticks = ticks_of_ms(5_000);

    /// Plays scans with ten connections that are always in use. After the change of the leader, `followed` of them go on by the new one.
    fn breaks(change: &mut LeaderChange, followed: u16, leaders: [u16; 2], begin: Ticks) -> bool {
        let mut breaks = false;
        for scan in 0..12 {
            let (now, has_changed) = (begin + scan * TICKS, scan >= 5);
            change.begin([(1, leaders[usize::from(has_changed)])].into(), now);
            for number in 0..10 {
                let goes_on = !has_changed || number < followed;
                let (leader, seen) =
                    if goes_on { (leaders[usize::from(has_changed)], now) } else { (leaders[0], begin) };
                let at = FlowTableKey { client_port: number, ..FlowTableKey::default() };
                change.see(&at, &FlowEntry { vip_index: 1, leader, seen, ..FlowEntry::default() }, now);
            }
            breaks = change.end(now);
        }
        breaks
    }

    #[test]
    fn short_connections_leave_room_for_those_that_last() {
        let mut change = LeaderChange::default();
        change.begin([(1, 3)].into(), 0);
        for client_port in 1_000..2_000 {
            change.see(&FlowTableKey { client_port, ..FlowTableKey::default() }, &FlowEntry::default(), 0);
        }
        change.end(0);
        assert!(breaks(&mut change, 0, [3, 4], TICKS));
    }

    #[test]
    fn connections_break_if_most_that_were_in_use_never_come_by_the_new_leader() {
        let mut change = LeaderChange::default();
        assert!(!breaks(&mut change, 10, [3, 4], 0));
        assert!(breaks(&mut change, 2, [4, 5], 20 * TICKS));
        assert!(!breaks(&mut change, 9, [5, 6], 40 * TICKS), "somebody has set up the firewall");
    }
}
