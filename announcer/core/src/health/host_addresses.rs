//! Finds the IPs that another load balancer may have configured on the nodes, as kube-vip does.
//!
//! announcer serves no IP that a node has, because it cannot tell an IP that was left behind from a control plane VIP.
//! The node's kernel still answers ARP for the IP, so clients may well reach the Service.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;

use crate::{
    problem::{ObjectKind, Problem, ProblemKind},
    state::ClusterState,
};

/// Where an IP is configured.
#[derive(Debug, Clone, Copy)]
pub(super) struct Holder<'s> {
    pub(super) node: &'s str,
    /// `None` for an interface that announcer does not use, such as `lo`. Nodes do not report its name.
    interface: Option<&'s str>,
}

/// The /32 and /128 addresses of the nodes' interfaces, and all addresses of the interfaces that announcer does not
/// use. The addresses of Node objects and of the API server are omitted, because those must never be removed.
#[derive(Debug)]
pub(super) struct HostAddresses<'s>(BTreeMap<IpAddr, Vec<Holder<'s>>>);

impl<'s> HostAddresses<'s> {
    pub(super) fn of(state: &'s ClusterState) -> Self {
        let mut holders = BTreeMap::<IpAddr, Vec<Holder<'s>>>::new();
        for (node, report) in state.membership.reports() {
            for link in &report.links {
                for net in link.addresses.iter().filter(|net| net.prefix_len() == net.max_prefix_len()) {
                    holders.entry(net.addr()).or_default().push(Holder { node, interface: Some(&link.name) });
                }
            }
            for ip in &report.other_addresses {
                holders.entry(*ip).or_default().push(Holder { node, interface: None });
            }
        }
        for ip in state.objects.nodes.values().flat_map(|node| &node.addresses).chain(&state.objects.api_endpoints) {
            holders.remove(ip);
        }
        Self(holders)
    }

    pub(super) fn holders(&self, ip: IpAddr) -> &[Holder<'s>] {
        self.0.get(&ip).map_or(&[], Vec::as_slice)
    }
}

impl Holder<'_> {
    /// Whether all nodes refuse the IP. If it is on an interface that announcer does not use, only the holder does.
    pub(super) fn blocks_all_nodes(self) -> bool {
        self.interface.is_some()
    }

    pub(super) fn problem(self, vip: IpAddr) -> Problem {
        // With its prefix length, the command cannot remove an address that has a subnet.
        let (node, prefix, interface) = (self.node, IpNet::from(vip), self.interface.unwrap_or("INTERFACE"));
        let effect = if self.blocks_all_nodes() { "and cannot fail it over" } else { "on that node" };
        let message = format!(
            "{vip} is configured on node {node}, so announcer does not serve it {effect}; if kube-vip or another load \
             balancer added it, run `ip addr del {prefix} dev {interface}` on {node}, but only after that program has \
             stopped serving Services, and never for the control plane VIP"
        );
        Problem::new(ProblemKind::AddressOnNode, ObjectKind::Vip.named(vip), message)
    }
}
