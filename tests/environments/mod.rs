//! Test environments that simulate real-world node and network setups. The main cases run in each of them.
//!
//! Each environment is one file that describes how its nodes differ. See CONTRIBUTING.md for how to add one.

mod behind_router;
mod big_tcp;
mod cilium;
mod control_planes;
mod dedicated_vlan;
mod flooding;
mod hypervisor_firewall;
mod late_api_server;
mod main_cases;
mod multihomed;
mod plain;
mod priority_tags;
mod strict_rp_filter;
mod table;
mod vpn;

use std::any::Any;

pub(crate) use big_tcp::set_up as set_up_big_tcp;
pub(crate) use dedicated_vlan::set_up as set_up_dedicated_vlan;
pub(crate) use hypervisor_firewall::{Hypervisor, Rules};
pub(crate) use table::write as write_table;

use crate::{
    cluster::{Cluster, NATIVE_XDP},
    lab::Node,
    runner::Case,
};

/// A simulated node or network setup.
#[derive(Clone, Copy)]
struct Environment {
    /// A short name, which prefixes the names of its cases.
    name: &'static str,
    /// What the environment simulates, and where it occurs. Shown in `ENVIRONMENTS.md`.
    description: &'static str,
    /// The agent flags that users set in this environment.
    flags: &'static [&'static str],
    /// Sets up a node after each boot. The value that this function returns is not dropped until the node boots again.
    set_up: fn(&Cluster, &Node) -> anyhow::Result<Box<dyn Any>>,
}

impl Environment {
    /// Returns a variant of this environment with the hook that physical NICs use. The default on veth is tc.
    const fn with_xdp(self, name: &'static str) -> Self {
        assert!(self.flags.is_empty());
        Self { name, description: "The previous environment with `--attach-mode native`", flags: NATIVE_XDP, ..self }
    }
}

const ENVIRONMENTS: [Environment; 21] = [
    plain::ENVIRONMENT,
    plain::ENVIRONMENT.with_xdp("native XDP"),
    cilium::ENVIRONMENT,
    cilium::ENVIRONMENT.with_xdp("Cilium with XDP"),
    flooding::ENVIRONMENT,
    flooding::ENVIRONMENT.with_xdp("unicast flooding with XDP"),
    control_planes::ENVIRONMENT,
    priority_tags::ENVIRONMENT,
    priority_tags::ENVIRONMENT.with_xdp("priority tags with XDP"),
    big_tcp::ENVIRONMENT,
    strict_rp_filter::ENVIRONMENT,
    multihomed::ENVIRONMENT,
    dedicated_vlan::ENVIRONMENT,
    vpn::ENVIRONMENT,
    late_api_server::ENVIRONMENT,
    hypervisor_firewall::ENVIRONMENTS[0],
    hypervisor_firewall::ENVIRONMENTS[0].with_xdp("hypervisor firewall with XDP"),
    hypervisor_firewall::ENVIRONMENTS[1],
    hypervisor_firewall::ENVIRONMENTS[2],
    hypervisor_firewall::ENVIRONMENTS[3],
    hypervisor_firewall::ENVIRONMENTS[4],
];

/// Returns the test cases of the `environments` suite. These are the common cases for each environment, and a test of
/// BGP sessions while the wall clock jumps.
#[must_use]
pub fn all() -> Vec<Case> {
    ENVIRONMENTS.into_iter().flat_map(main_cases::in_environment).chain([behind_router::case()]).collect()
}
