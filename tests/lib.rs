//! The integration tests: a module for each suite, the benchmarks, the demo, and the [`support`] code that they share.

#![cfg_attr(not(feature = "suites"), allow(unused, reason = "the demo uses only a part of the lab"))]

pub mod demo;
pub mod support;

#[cfg(feature = "suites")]
pub mod bench;
#[cfg(feature = "suites")]
pub mod chaos;
#[cfg(feature = "suites")]
pub mod ecosystem;
#[cfg(feature = "suites")]
pub mod kubelets;
#[cfg(feature = "suites")]
pub mod lab;
#[cfg(feature = "suites")]
pub mod networks;
#[cfg(feature = "suites")]
pub mod packets;
#[cfg(feature = "suites")]
pub mod vm;

/// Returns the test cases of all suites.
#[cfg(feature = "suites")]
#[must_use]
pub fn registry(inputs: &support::runner::Inputs) -> Vec<support::runner::Case> {
    let mut all = Vec::new();
    all.extend(lab::all());
    all.extend(chaos::cases(&inputs.schedule));
    all.extend(networks::cases(inputs.combination, inputs.schedule.seed));
    all.extend(packets::all());
    all.extend(vm::all());
    all.extend(ecosystem::all());
    all.extend(kubelets::all());
    all
}
