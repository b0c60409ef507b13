//! For how long a counter of packets has stood still.

use std::time::Duration;

use announcer_core::state::Moment;

/// A counter's last value, and when it was first read. None: it was never read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Standstill(Option<(u64, Moment)>);

impl Standstill {
    /// Takes a reading. Returns for how long the counter is known to have had this value.
    pub(super) fn read(&mut self, count: u64, now: Moment) -> Duration {
        let since = self.0.filter(|(before, _)| *before == count).map_or(now, |(_, since)| since);
        self.0 = Some((count, since));
        now.since(since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_begins_anew_with_each_change() {
        let mut standstill = Standstill::default();
        let readings = [(7, 10), (7, 12), (8, 13), (8, 18)];
        let seconds = readings.map(|(count, at)| standstill.read(count, Moment(Duration::from_secs(at))).as_secs());
        assert_eq!(seconds, [0, 2, 0, 5]);
    }
}
