//! Finds the interfaces on which announcer accepts no VIP traffic but through which replies may leave, such as that of
//! a storage network or a VPN.
//!
//! The egress program must run on them too; otherwise, clients receive replies from the pod's IP address.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::state::{ClusterState, Counted, Link};

/// Returns the interfaces that need the egress program although they accept no VIP traffic, because replies may leave
/// through them.
///
/// Interfaces that connect to pods are omitted. `endpoints` holds the addresses of the local pods.
pub fn reply_links<'s>(state: &'s ClusterState, endpoints: &'s Counted<IpAddr>) -> impl Iterator<Item = &'s Link> {
    let pod_cidrs = state.objects.nodes.get(&state.node_name).map(|node| node.pod_cidrs.as_slice()).unwrap_or_default();
    let is_to_pods = move |network: &IpNet| {
        pod_cidrs.iter().any(|pods| pods.contains(&network.addr()))
            || endpoints.iter().any(|ip| network.contains(ip) && !state.host.addresses.contains(ip))
    };
    let links = state.host.other_links.values().chain(&state.host.link_table.layer3_links);
    links.filter(move |link| !link.addresses.iter().any(is_to_pods))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Node;

    #[test]
    fn egress_program_is_not_needed_on_pod_facing_interfaces() {
        let mut state = ClusterState::new("n1");
        let net = |text: &str| vec![text.parse::<IpNet>().unwrap()];
        for (name, network) in [("eth1", "10.26.0.1/24"), ("cni0", "10.244.1.1/24"), ("br1", "10.1.0.1/16")] {
            let link = Link { name: name.to_owned(), addresses: net(network), ..Link::default() };
            state.host.other_links.insert(link.name.clone(), link);
        }
        state.objects.nodes.insert("n1".to_owned(), Node { pod_cidrs: net("10.244.1.0/24"), ..Node::default() });
        let mut endpoints = Counted::default();
        endpoints.add("10.1.2.3".parse().unwrap());
        let names: Vec<&str> = reply_links(&state, &endpoints).map(|link| link.name.as_str()).collect();
        assert_eq!(names, ["eth1"]);
    }
}
