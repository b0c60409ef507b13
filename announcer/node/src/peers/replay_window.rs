//! A sliding window of the sequence numbers received from a peer, for replay detection (RFC 4303, section 3.4.3).

/// Size of the replay window, in sequence numbers.
const WIDTH: u64 = u128::BITS as u64;

/// A sliding replay window. Bit n of `seen` represents the sequence number `newest - n`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ReplayWindow {
    newest: u64,
    seen: u128,
}

impl ReplayWindow {
    /// Creates a replay window that accepts only sequence numbers above `first`.
    pub(super) fn after(first: u64) -> Self {
        Self { newest: first, seen: u128::MAX }
    }

    /// Records `number`. Returns false if it is a duplicate or is older than the window.
    pub(super) fn accept(&mut self, number: u64) -> bool {
        if number > self.newest {
            let distance = number - self.newest;
            self.seen = if distance < WIDTH { self.seen << distance | 1 } else { 1 };
            self.newest = number;
            return true;
        }
        let behind = self.newest - number;
        let bit = 1_u128.checked_shl(u32::try_from(behind).unwrap_or(u32::MAX)).unwrap_or(0);
        let is_new = bit != 0 && self.seen & bit == 0;
        self.seen |= bit;
        is_new
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn replay_window_accepts_each_sequence_number_once(
            steps in prop::collection::vec((0_u64..200, any::<bool>()), 1..400),
        ) {
            let (mut window, mut accepted, mut newest) = (ReplayWindow::after(1_000), BTreeSet::new(), 1_000);
            for (distance, is_newer) in steps {
                let number = if is_newer { newest + distance } else { newest - distance };
                let expected = number > 1_000 && newest.saturating_sub(number) < WIDTH && !accepted.contains(&number);
                prop_assert_eq!(window.accept(number), expected, "{} after {}", number, newest);
                accepted.insert(number);
                newest = newest.max(number);
            }
        }
    }

    #[test]
    fn replay_window_rejects_old_numbers_after_large_jump() {
        let mut window = ReplayWindow::after(0);
        assert!(window.accept(u64::MAX) && !window.accept(u64::MAX) && !window.accept(5));
        assert!(window.accept(u64::MAX - 127) && !window.accept(u64::MAX - 128));
    }
}
