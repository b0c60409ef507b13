//! The independent dimensions in which networks differ. `ENVIRONMENTS.md` describes each value, and gives its source.
//!
//! n1 is the leader. A value that affects the path to one node applies to n3, and one that affects the replies of one
//! node or pod applies to n2.

pub(super) mod big_tcp;
pub(super) mod cilium;
pub(super) mod client;
pub(super) mod dedicated_vlan;
pub(super) mod hypervisor_firewall;
mod late_api_server;
pub(super) mod mtu;
mod multihomed;
pub(super) mod nics;
pub(super) mod node;
pub(super) mod pod;
mod pod_network;
pub(super) mod switch;
pub(super) mod topology;
pub(crate) mod vpn_site;

use std::any::Any;

use crate::support::{
    cluster::{Cluster, NATIVE_XDP},
    lab::Node,
};

/// The values of each dimension, starting with its default. Dimensions are set up in this order.
pub(super) const DIMENSIONS: [&[Value]; 11] = [
    nics::VALUES,
    topology::VALUES,
    switch::VALUES,
    client::VALUES,
    mtu::VALUES,
    pod_network::VALUES,
    node::VALUES,
    pod::VALUES,
    &[Value::new("ipv4"), IPV6],
    &[Value::new("tc"), XDP, GENERIC_XDP, CLSACT],
    &[Value::new("l2"), BGP],
];

pub(super) const IPV6: Value = Value::new("ipv6");
pub(super) const BGP: Value = Value::new("bgp");
pub(super) const XDP: Value = Value::new("xdp").flags(NATIVE_XDP);
const GENERIC_XDP: Value = Value::new("generic-xdp").flags(&["--attach-mode", "generic"]);
const CLSACT: Value = Value::new("clsact").flags(&["--attach-mode", "clsact"]);

/// No value on the left can be combined with one on the right, because the lab cannot build that network, or because it
/// works in neither mode. A fault in announcer is no reason for an entry. Defaults have no conflicts.
const CONFLICTS: &[(&[Value], &[Value])] = &[
    // The private switch determines the nodes' interfaces and default routes, and n1 sends with two addresses.
    (
        &[topology::NAT_NODE],
        &[nics::NAT, nics::MANAGEMENT, nics::DEAD_PORT, nics::STORAGE, nics::SAME_LAN, nics::BRIDGED],
    ),
    (&[topology::NAT_NODE], &[switch::PROXMOX, switch::OPENSTACK]),
    // The NAT network leads to no other subnet, and has no IPv6 gateway to remove.
    (&[nics::NAT], topology::ROUTED),
    (&[nics::NAT], &[client::ROUTED, client::FIREWALLED, client::PORT_FORWARD, node::NO_IPV6_GATEWAY]),
    // Requests and replies use different NICs.
    (
        &[nics::MANAGEMENT, nics::DEAD_PORT, nics::SAME_LAN],
        &[node::STRICT_RP_FILTER, switch::PROXMOX, switch::OPENSTACK],
    ),
    // The second NIC would bypass the other value.
    (&[nics::MANAGEMENT, nics::DEAD_PORT, nics::SAME_LAN], topology::ROUTED),
    (&[nics::SAME_LAN], &[switch::WIFI_BRIDGE]),
    (&[nics::STORAGE], &[topology::ISOLATED_PORTS, topology::FLAPPING_ROUTE, topology::VPN_NODE]),
    // The gateway does not reach n1.
    (&[nics::DEAD_PORT], &[topology::ISOLATED_PORTS]),
    // The switch drops the EtherType.
    (&[switch::OPENSTACK, switch::WIFI_BRIDGE], &[client::PRIORITY_TAGS]),
    (&[switch::WIFI_BRIDGE], &[IPV6]),
    // A bridge has no native XDP, and the pass program on the lab's switch ports does not accept jumbo frames.
    (&[XDP], &[nics::BRIDGED, mtu::JUMBO]),
];

/// A resource that must exist for as long as its node runs.
pub(crate) type Guard = Box<dyn Any>;

type Prepare = fn(&mut Cluster) -> anyhow::Result<()>;
type SetUp = fn(&Cluster, &Node) -> anyhow::Result<Guard>;

/// A value of a dimension.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Value {
    /// Identifies the value among those of all dimensions.
    pub(super) name: &'static str,
    /// The agent flags that users set in this setup.
    pub(super) flags: &'static [&'static str],
    /// Runs once, before any node is set up.
    pub(super) prepare: Prepare,
    /// Runs after each boot of each node.
    pub(super) set_up: SetUp,
    /// Whether the pairwise set includes the value. It omits close variants, and setups that span several dimensions.
    pub(super) is_paired: bool,
}

impl Value {
    const fn new(name: &'static str) -> Self {
        Self { name, flags: &[], prepare: |_| Ok(()), set_up: |_, _| Ok(Box::new(())), is_paired: true }
    }

    const fn flags(self, flags: &'static [&'static str]) -> Self {
        Self { flags, ..self }
    }

    const fn once(self, prepare: Prepare) -> Self {
        Self { prepare, ..self }
    }

    const fn on_boot(self, set_up: SetUp) -> Self {
        Self { set_up, ..self }
    }

    const fn unpaired(self) -> Self {
        Self { is_paired: false, ..self }
    }
}

impl PartialEq for Value {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

/// Whether two values belong to one dimension, or are listed in [`CONFLICTS`].
pub(super) fn conflict(one: Value, other: Value) -> bool {
    let listed = CONFLICTS.iter().flat_map(|&(left, right)| [(left, right), (right, left)]);
    let alternatives = DIMENSIONS.into_iter().map(|values| (values, values));
    alternatives.chain(listed).any(|(left, right)| left.contains(&one) && right.contains(&other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_value_has_unique_name_and_is_documented() {
        let (page, values) = (include_str!("../ENVIRONMENTS.md"), DIMENSIONS.concat());
        for (index, value) in values.iter().enumerate() {
            assert!(!values[..index].contains(value), "two values are named {}", value.name);
            assert!(page.contains(&format!("`{}`", value.name)), "ENVIRONMENTS.md lacks {}", value.name);
        }
    }
}
