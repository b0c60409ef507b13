//! Environments: surroundings as other people's nodes have them. The main cases run in each of them.
//!
//! An environment is one file that says what is special about its nodes. CONTRIBUTING.md has the recipe.

mod behind_router;
mod big_tcp;
mod cilium;
mod control_planes;
mod flooding;
mod late_api_server;
mod main_cases;
mod own_vlan;
mod port_firewall;
mod priority_tags;
mod second_leg;
mod strict;
mod table;
mod vpn;

use std::any::Any;

pub(crate) use big_tcp::furnish as furnish_big_tcp;
pub(crate) use own_vlan::furnish as furnish_own_vlan;
pub(crate) use port_firewall::{Hypervisor, Rules};
pub(crate) use table::write as write_table;

use crate::{cluster::Cluster, lab::Node, runner::Case};

/// A kind of surroundings.
#[derive(Clone, Copy)]
struct Environment {
    /// A word or two. The names of its cases begin with it.
    name: &'static str,
    /// What is special there, and who has seen it. Stands in the table of environments.
    like: &'static str,
    /// Flags that people give the agent there.
    flags: &'static [&'static str],
    /// Furnishes a node, after each of its boots. What it returns stays until the node's next boot.
    furnish: fn(&Cluster, &Node) -> anyhow::Result<Box<dyn Any>>,
}

const ENVIRONMENTS: [Environment; 15] = [
    cilium::ENVIRONMENT,
    flooding::ENVIRONMENT,
    control_planes::ENVIRONMENT,
    priority_tags::ENVIRONMENT,
    big_tcp::ENVIRONMENT,
    strict::ENVIRONMENT,
    second_leg::ENVIRONMENT,
    own_vlan::ENVIRONMENT,
    vpn::ENVIRONMENT,
    late_api_server::ENVIRONMENT,
    port_firewall::ENVIRONMENTS[0],
    port_firewall::ENVIRONMENTS[1],
    port_firewall::ENVIRONMENTS[2],
    port_firewall::ENVIRONMENTS[3],
    port_firewall::ENVIRONMENTS[4],
];

/// The main cases in every environment, of which two also belong to suite `lab`, and those behind a router.
#[must_use]
pub fn all() -> Vec<Case> {
    ENVIRONMENTS.into_iter().flat_map(main_cases::in_house).chain([behind_router::case()]).collect()
}
