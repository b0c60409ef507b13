//! A seeded pseudo-random generator for test frames, reproducible on every machine.

use anyhow::{Context, Result};

/// A xorshift64* pseudo-random number generator.
#[derive(Debug, Clone)]
pub struct Random(u64);

impl Random {
    /// Creates a generator from a seed. Each `stream` gives a different sequence.
    #[must_use]
    pub fn new(seed: u64, stream: u64) -> Self {
        Self((seed ^ stream.wrapping_mul(0x9E37_79B9_7F4A_7C15)) | 1)
    }

    pub fn number(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    pub fn below(&mut self, limit: usize) -> usize {
        ((self.number() >> 32) as usize * limit) >> 32
    }

    pub fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    /// Picks a random element.
    pub fn of<'a, T>(&mut self, all: &'a [T]) -> &'a T {
        &all[self.below(all.len())]
    }
}

/// Returns `ANNOUNCER_TEST_SEED`, or a seed from the clock. Prints it so that a failure can be reproduced.
///
/// # Errors
/// Fails if the variable is not a number or the clock cannot be read.
pub fn seed() -> Result<u64> {
    let seed = match std::env::var("ANNOUNCER_TEST_SEED") {
        Ok(seed) => seed.parse().context("ANNOUNCER_TEST_SEED must be a number")?,
        Err(_) => super::rig::monotonic_ns()?,
    };
    println!("seed: ANNOUNCER_TEST_SEED={seed}");
    Ok(seed)
}
