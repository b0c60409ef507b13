//! Parses and sums the result counts that test binaries print.

use std::fmt;
use std::ops::AddAssign;

/// Counts of test results.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) passed: usize,
    pub(crate) failed: usize,
    pub(crate) skipped: usize,
}

impl Tally {
    pub(crate) const ONE_PASSED: Self = Self { passed: 1, failed: 0, skipped: 0 };
    pub(crate) const ONE_FAILED: Self = Self { passed: 0, failed: 1, skipped: 0 };

    /// Parses the summary line of `announcer-tests`, which must have exactly the form `12 passed, 0 failed, 1 skipped`.
    pub(crate) fn from_summary_line(line: &str) -> Option<Self> {
        let mut parts = line.trim().split(", ").map(|part| part.split_once(' '));
        let mut count = |word: &str| {
            let (number, name) = parts.next()??;
            (name == word).then(|| number.parse().ok())?
        };
        let tally = Self { passed: count("passed")?, failed: count("failed")?, skipped: count("skipped")? };
        parts.next().is_none().then_some(tally)
    }

    /// Parses the summary line of a cargo test binary: `test result: ok. 3 passed; 0 failed; 1 ignored; …`.
    pub(crate) fn from_cargo_line(line: &str) -> Option<Self> {
        let (_, counts) = line.trim().strip_prefix("test result: ")?.split_once(". ")?;
        let count =
            |word: &str| counts.split("; ").find_map(|part| part.trim().strip_suffix(word)?.trim().parse().ok());
        Some(Self { passed: count("passed")?, failed: count("failed")?, skipped: count("ignored")? })
    }
}

impl AddAssign for Tally {
    fn add_assign(&mut self, other: Self) {
        self.passed += other.passed;
        self.failed += other.failed;
        self.skipped += other.skipped;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} passed, {} failed, {} skipped", self.passed, self.failed, self.skipped)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rstest::rstest;

    #[rstest]
    #[case::exact("12 passed, 0 failed, 1 skipped", Some(Tally { passed: 12, failed: 0, skipped: 1 }))]
    #[case::trailing_text("12 passed, 0 failed, 1 skipped, 3 lost", None)]
    #[case::leading_text("lab: 12 passed, 0 failed, 1 skipped", None)]
    #[case::wrong_order("0 failed, 12 passed, 1 skipped", None)]
    #[case::truncated("12 passed, 0 failed", None)]
    fn test_summary_line_is_parsed_only_in_exact_format(#[case] line: &str, #[case] expected: Option<Tally>) {
        assert_eq!(Tally::from_summary_line(line), expected);
    }

    #[test]
    fn test_counts_round_trip_through_summary_line() {
        let tally = Tally { passed: 3, failed: 2, skipped: 1 };
        assert_eq!(Tally::from_summary_line(&tally.to_string()), Some(tally));
    }

    #[test]
    fn parses_passing_and_failing_cargo_results() {
        let ok = "test result: ok. 41 passed; 0 failed; 2 ignored; 0 measured; 5 filtered out; finished in 0.31s";
        assert_eq!(Tally::from_cargo_line(ok), Some(Tally { passed: 41, failed: 0, skipped: 2 }));
        let failed =
            "test result: FAILED. 1 passed; 3 failed; 0 ignored; 0 measured; 0 filtered out; finished in 1.00s";
        assert_eq!(Tally::from_cargo_line(failed), Some(Tally { passed: 1, failed: 3, skipped: 0 }));
        assert_eq!(Tally::from_cargo_line("test plan::ipam::tests::x ... ok"), None);
    }
}
