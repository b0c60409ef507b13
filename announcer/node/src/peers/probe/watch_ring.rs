//! Selects the peers that this node probes at the short interval: all nodes in a small cluster, and its successors on a
//! hash ring in a larger one.
//!
//! Every node is thus monitored by the same number of peers, and probe traffic does not grow quadratically with cluster
//! size.

use std::{collections::BTreeSet, net::IpAddr};

use announcer_core::state::{Mac, NodeName};
use announcer_ebpf::siphash::siphash;

use super::{
    targets::ProbeTargets,
    timing::{FULL_MESH_NODES, SUCCESSORS},
};

/// Whether the cluster is small enough for every node to probe all other nodes at the short interval.
pub(super) fn is_full_mesh(targets: &ProbeTargets) -> bool {
    targets.nodes.len() < FULL_MESH_NODES
}

/// Returns the peers that this node probes at the short interval: its successors on a hash ring, and the previous
/// leaders of its VIPs. In a small cluster, returns all peers.
///
/// Each interface has its own ring, ordered by hashed MAC address, or by hashed IP address for routed nodes.
pub(super) fn closely_watched(targets: &ProbeTargets) -> BTreeSet<NodeName> {
    if is_full_mesh(targets) {
        return targets.nodes.keys().cloned().collect();
    }
    let mut closely_watched: BTreeSet<NodeName> =
        targets.failovers.values().map(|failover| failover.from.clone()).collect();
    for (link, port) in &targets.links {
        let addresses = targets.nodes.iter().filter_map(|(node, addresses)| Some((node, addresses.get(link)?)));
        let own =
            if link.is_routed { position_of_ip(port.ipv4.map(IpAddr::V4).or(port.ipv6)) } else { position(port.mac) };
        let others = addresses.map(|(node, address)| {
            (if link.is_routed { position_of_ip(Some(address.ip)) } else { position(address.mac) }, node)
        });
        // Sorted by their distance behind this node on the ring.
        let mut ring: Vec<(u64, &NodeName)> = others.map(|(at, node)| (at.wrapping_sub(own), node)).collect();
        ring.sort_unstable();
        closely_watched.extend(ring.into_iter().take(SUCCESSORS).map(|(_, node)| node.clone()));
    }
    closely_watched
}

fn position_of_ip(ip: Option<IpAddr>) -> u64 {
    match ip {
        Some(IpAddr::V4(ip)) => siphash([0; 2], [u64::from(ip.to_bits())]),
        Some(IpAddr::V6(ip)) => siphash([0; 2], [(ip.to_bits() >> 64) as u64, ip.to_bits() as u64]),
        None => 0,
    }
}

fn position(mac: Mac) -> u64 {
    siphash([0; 2], [mac_number(mac)])
}

/// Returns a MAC address as a 48-bit number.
pub(super) fn mac_number(Mac([a, b, c, d, e, f]): Mac) -> u64 {
    u64::from_be_bytes([0, 0, a, b, c, d, e, f])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::peers::probe::targets::{Failover, InterfaceId, OwnPort, PeerAddress};

    fn mac(n: u8) -> Mac {
        Mac([2, 0, 0, 0, 0, n])
    }

    /// Returns the probe targets of node `n` in a cluster of `nodes` nodes.
    fn targets(n: u8, nodes: u8) -> ProbeTargets {
        let port = OwnPort { index: 2, mac: mac(n), ipv4: None, ipv6: None, link_local: None };
        let addresses = |n| {
            BTreeMap::from([(
                InterfaceId::direct("eth0"),
                PeerAddress { mac: mac(n), ip: [10, 0, 0, n].into(), is_routed: false },
            )])
        };
        ProbeTargets {
            links: [(InterfaceId::direct("eth0"), port)].into(),
            nodes: (0..nodes).filter(|other| *other != n).map(|n| (n.to_string().into(), addresses(n))).collect(),
            ..ProbeTargets::default()
        }
    }

    #[test]
    fn every_node_gets_frequent_liveness_probes_from_equally_many_peers() {
        for (nodes, watchers) in [(3, 2), (16, 15), (17, SUCCESSORS), (200, SUCCESSORS)] {
            let mut watched = BTreeMap::<NodeName, usize>::new();
            for n in 0..nodes {
                closely_watched(&targets(n, nodes)).into_iter().for_each(|node| *watched.entry(node).or_default() += 1);
            }
            assert_eq!(watched.len(), usize::from(nodes));
            assert!(watched.values().all(|times| *times == watchers), "{watched:?}");
        }
    }

    #[test]
    fn previous_vip_leader_gets_frequent_liveness_probes() {
        let mut targets = targets(0, 100);
        let far = targets.nodes.keys().find(|node| !closely_watched(&targets).contains(*node)).cloned().unwrap();
        targets.failovers.insert([192, 0, 2, 1].into(), Failover { from: far.clone(), term: 1 });
        assert!(closely_watched(&targets).contains(&far));
    }
}
