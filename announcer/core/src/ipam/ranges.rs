//! Sets of addresses as sorted, disjoint, inclusive ranges of numbers. A set holds addresses of one family.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use crate::state::Family;

/// Converts an address to an integer, preserving the order within each IP family.
#[must_use]
pub fn number(ip: IpAddr) -> u128 {
    match ip {
        IpAddr::V4(ip) => u128::from(ip.to_bits()),
        IpAddr::V6(ip) => ip.to_bits(),
    }
}

/// Converts an integer to an address; the inverse of [`number()`]. Saturates at the family's highest address.
#[must_use]
pub fn address(family: Family, number: u128) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::from_bits(u32::try_from(number).unwrap_or(u32::MAX)).into(),
        Family::V6 => Ipv6Addr::from_bits(number).into(),
    }
}

/// A set of integers, stored as sorted, inclusive ranges that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ranges(Vec<(u128, u128)>);

impl FromIterator<(u128, u128)> for Ranges {
    /// Builds a set from ranges, which may be unsorted and may overlap. Ranges that end before they start are ignored.
    fn from_iter<I: IntoIterator<Item = (u128, u128)>>(ranges: I) -> Self {
        let mut ranges: Vec<(u128, u128)> = ranges.into_iter().filter(|(first, last)| first <= last).collect();
        ranges.sort_unstable();
        let mut merged: Vec<(u128, u128)> = Vec::with_capacity(ranges.len());
        for (first, last) in ranges {
            match merged.last_mut() {
                Some(before) if first <= before.1.saturating_add(1) => before.1 = before.1.max(last),
                _ => merged.push((first, last)),
            }
        }
        Self(merged)
    }
}

impl Ranges {
    /// This set minus `holes`.
    #[must_use]
    pub fn without(&self, holes: &Self) -> Self {
        let mut left = Vec::new();
        for &(mut first, last) in &self.0 {
            let start = holes.0.partition_point(|hole| hole.1 < first);
            let mut done = false;
            for &(from, to) in holes.0[start..].iter().take_while(|hole| hole.0 <= last) {
                if first < from {
                    left.push((first, from - 1));
                }
                done = to >= last;
                first = to.saturating_add(1);
            }
            if !done {
                left.push((first, last));
            }
        }
        Self(left)
    }

    #[must_use]
    pub fn contains(&self, number: u128) -> bool {
        self.at_or_after(number) == Some(number)
    }

    /// Returns the smallest member that is greater than or equal to `number`.
    #[must_use]
    pub fn at_or_after(&self, number: u128) -> Option<u128> {
        let i = self.0.partition_point(|range| range.1 < number);
        self.0.get(i).map(|range| range.0.max(number))
    }

    /// Returns the number of members, saturating at `u128::MAX`.
    #[must_use]
    pub fn count(&self) -> u128 {
        self.0.iter().fold(0u128, |sum, (first, last)| sum.saturating_add((last - first).saturating_add(1)))
    }

    pub fn iter(&self) -> impl Iterator<Item = (u128, u128)> {
        self.0.iter().copied()
    }
}

/// An interval map from each integer to the indices of the range sets that contain it.
#[derive(Debug, Default)]
pub struct Overlay(Vec<(u128, u128, Vec<usize>)>);

impl Overlay {
    pub fn new<'a>(sets: impl Iterator<Item = &'a Ranges>) -> Self {
        // Starts of ranges, and ends (exclusive).
        let mut edges: Vec<(u128, bool, usize)> = Vec::new();
        for (i, set) in sets.enumerate() {
            for (first, last) in set.iter() {
                edges.push((first, true, i));
                if let Some(end) = last.checked_add(1) {
                    edges.push((end, false, i));
                }
            }
        }
        edges.sort_unstable();
        let mut segments = Vec::new();
        let mut open = BTreeSet::new();
        let mut edges = edges.into_iter().peekable();
        while let Some((at, begins, i)) = edges.next() {
            if begins {
                open.insert(i)
            } else {
                open.remove(&i)
            };
            let next = edges.peek().map(|edge| edge.0);
            if next != Some(at) && !open.is_empty() {
                segments.push((at, next.map_or(u128::MAX, |next| next - 1), open.iter().copied().collect()));
            }
        }
        Self(segments)
    }

    /// Returns the indices of the sets that contain `number`, in ascending order.
    #[must_use]
    pub fn at(&self, number: u128) -> &[usize] {
        let i = self.0.partition_point(|segment| segment.1 < number);
        self.0.get(i).filter(|segment| segment.0 <= number).map_or(&[], |segment| &segment.2)
    }

    /// Iterates over the intervals as `(first, last, sets)`, where `sets` holds the ascending indices of the sets that
    /// cover the interval.
    pub fn pieces(&self) -> impl Iterator<Item = (u128, u128, &[usize])> {
        self.0.iter().map(|(first, last, sets)| (*first, *last, sets.as_slice()))
    }

    /// Iterates over the intervals that are covered by more than one set, as `(first, sets)` with ascending set
    /// indices.
    pub fn shared(&self) -> impl Iterator<Item = (u128, &[usize])> {
        self.0.iter().filter(|segment| segment.2.len() > 1).map(|segment| (segment.0, segment.2.as_slice()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn pairs() -> impl Strategy<Value = Vec<(u128, u128)>> {
        vec((0u128..60, 0u128..12).prop_map(|(first, len)| (first, first + len)), 0..8)
    }

    fn holds(pairs: &[(u128, u128)], n: u128) -> bool {
        pairs.iter().any(|(first, last)| (*first..=*last).contains(&n))
    }

    proptest! {
        #[test]
        fn range_set_operations_match_naive_reference_implementation(a in pairs(), b in pairs()) {
            let (set, holes): (Ranges, Ranges) = (a.iter().copied().collect(), b.iter().copied().collect());
            let left = set.without(&holes);
            for n in 0..80 {
                prop_assert_eq!(set.contains(n), holds(&a, n));
                prop_assert_eq!(left.contains(n), holds(&a, n) && !holds(&b, n));
                prop_assert_eq!(set.at_or_after(n), (n..80).find(|m| holds(&a, *m)));
            }
            prop_assert_eq!(set.count(), (0..80).filter(|n| holds(&a, *n)).count() as u128);
            prop_assert_eq!(left.count(), (0..80).filter(|n| left.contains(*n)).count() as u128);
        }

        #[test]
        fn lookup_in_overlapping_ranges_returns_every_set_containing_value(sets in vec(pairs(), 0..5)) {
            let ranges: Vec<Ranges> = sets.iter().map(|set| set.iter().copied().collect()).collect();
            let overlay = Overlay::new(ranges.iter());
            for n in 0..80 {
                let expected: Vec<usize> = (0..sets.len()).filter(|i| holds(&sets[*i], n)).collect();
                prop_assert_eq!(overlay.at(n), &expected[..]);
            }
        }
    }

    #[test]
    fn full_ipv6_range_does_not_overflow() {
        let all: Ranges = [(0, u128::MAX)].into_iter().collect();
        assert_eq!(all.count(), u128::MAX);
        assert!(all.contains(u128::MAX) && Overlay::new([&all].into_iter()).at(u128::MAX) == [0]);
        assert_eq!(all.without(&all), Ranges::default());
        assert_eq!(all.without(&[(5, u128::MAX)].into_iter().collect()).count(), 5);
    }
}
