//! The suite `networks`: announcer in combinations of real-world node and network setups. See `ENVIRONMENTS.md`.

mod clock_jumps;
mod combination;
pub(crate) mod commands;
mod dimensions;
mod lifecycle;
mod named;
mod oracle;
mod pairwise;
mod traffic;
mod twins;
mod whole_ip;

pub use combination::Combination;
pub(crate) use dimensions::{
    big_tcp::set_up as set_up_big_tcp,
    cilium::set_up as set_up_cilium,
    dedicated_vlan::set_up as set_up_dedicated_vlan,
    hypervisor_firewall::{Hypervisor, Rules, SourcePorts},
    vpn_site,
};

use self::oracle::Expectation;
use crate::support::runner::{Case, Suite};

/// Returns the twin test of `combination`, or those of the pairwise set for `seed`. If neither is given, returns the
/// cases of the named combinations.
#[must_use]
pub fn cases(combination: Option<Combination>, seed: Option<u64>) -> Vec<Case> {
    let Some(chosen) = combination.map(|one| vec![one]).or_else(|| seed.map(pairwise::set)) else {
        return named_cases();
    };
    let twins = chosen.into_iter().map(|one| twin_case(&one.to_string(), one, Expectation::Invariant));
    // The suite `lab` keeps its share of the named cases.
    let in_lab = named_cases().into_iter().filter_map(|mut case| {
        case.suite = case.also_in.take()?;
        Some(case)
    });
    twins.chain(in_lab).collect()
}

fn named_cases() -> Vec<Case> {
    let environments = named::ENVIRONMENTS.iter().map(|&(name, values)| (name, values, Expectation::Works));
    let twins = named::KNOWN_FAULTS.iter().copied().chain(environments).map(|(name, values, expectation)| {
        let case = twin_case(name, Combination::of(values), expectation);
        if named::DEFAULT_TWINS.contains(&name) { case.also_in(Suite::Lab) } else { case.long() }
    });
    let lifecycles =
        named::ENVIRONMENTS.iter().flat_map(|(name, values)| lifecycle::cases(name, Combination::of(values)));
    twins.chain(lifecycles).chain([clock_jumps::case()]).collect()
}

fn twin_case(name: &str, combination: Combination, expectation: Expectation) -> Case {
    let name = format!("{name}: {}", expectation.description());
    Case::new(Suite::Networks, name, move |scope| oracle::check(scope, combination, expectation)).limit(420)
}
