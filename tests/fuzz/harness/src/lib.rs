//! The code of the fuzz targets. Each module passes an input to a parser and on to the code that uses the result, and
//! panics if a property does not hold.
//!
//! Seeds are built by code, so that they follow changes of an encoding. The agent's parsers are included by path,
//! because a dependency on the agent would make the fuzzer compile and instrument all of it.

pub mod annotations;
pub mod bfd;
pub mod bgp;
mod cluster;
pub mod dhcp;
pub mod objects;
pub mod packets;
pub mod peers;
mod records;
pub mod router_advertisements;
pub mod snapshot;

use std::{env, fs, path::Path};

/// All fuzz targets.
pub const TARGETS: [Target; 9] = [
    annotations::TARGET,
    bfd::TARGET,
    bgp::TARGET,
    dhcp::TARGET,
    objects::TARGET,
    packets::TARGET,
    peers::TARGET,
    router_advertisements::TARGET,
    snapshot::TARGET,
];

/// A fuzz target.
#[derive(Debug)]
pub struct Target {
    /// The name of the binary, and of the directory in `tests/fuzz/corpus`.
    pub name: &'static str,
    /// Runs one input. Returns whether the code under test accepted it, which must be true for each seed.
    pub run: fn(&[u8]) -> bool,
    /// Returns valid inputs for the fuzzer to start from.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

impl Target {
    /// Writes the seeds to the directory that `ANNOUNCER_FUZZ_SEEDS` names, if the variable is set.
    ///
    /// # Panics
    /// Panics if a file cannot be written.
    pub fn export_seeds(&self) {
        let Some(directory) = env::var_os("ANNOUNCER_FUZZ_SEEDS") else { return };
        for (number, seed) in (self.seeds)().into_iter().enumerate() {
            let path = Path::new(&directory).join(format!("seed-{number}"));
            fs::write(&path, seed).unwrap_or_else(|error| panic!("cannot write {}: {error}", path.display()));
        }
    }
}
