//! Handles Service IPs that are outside all pools because they were assigned manually, by DHCP, or from a pool that has
//! since changed.

use std::net::IpAddr;

use announcer_core::{
    ipam::{
        IpamSettings,
        ranges::{Ranges, address, number},
    },
    state::{ClusterState, Family, Policy, Pool},
};
use announcer_kube::crd::{AddressBlock, LoadBalancerIPPool, LoadBalancerIPPoolSpec};
use ipnet::IpNet;
use kube::ResourceExt;

use super::{Migration, Note, Provider, default_pool, served};

/// Adds a pool for the IPs that Services already use and that no other pool contains. The new pool's IPs are assigned
/// only to Services that request them.
pub(super) fn add_pool(provider: Provider, migration: &mut Migration, state: &ClusterState, settings: &IpamSettings) {
    let name = format!("{}-in-use", provider.name().to_lowercase());
    // The pool of an earlier migration is ignored, so that a second run gives the same result.
    let others = state.objects.pools.iter().filter(|(other, _)| **other != name).map(|(_, pool)| pool.clone());
    let pools: Vec<Pool> = migration.pools.iter().map(Pool::from).chain(others).collect();
    let is_in_pool =
        |ip: &IpAddr| pools.iter().flat_map(|pool| &pool.blocks).any(|block| contains(block.first, block.last, *ip));
    let is_node_address = |ip: &IpAddr| state.objects.nodes.values().any(|node| node.addresses.contains(ip));
    let assigned = served(state, settings).flat_map(|named| named.service.ingress_ips());
    let policies: Vec<Policy> =
        migration.policies.iter().map(Policy::from).filter(|policy| policy.external_ips).collect();
    let external = state.objects.services.iter().filter(|(name, service)| {
        !service.external_ips.is_empty()
            && policies.iter().any(|policy| policy.service_selector.matches(&service.selectable_labels(name)))
    });
    let external = external.flat_map(|(_, service)| service.external_ips.iter().copied());
    let mut addresses: Vec<IpAddr> =
        assigned.chain(external).filter(|ip| !is_in_pool(ip) && !is_node_address(ip)).collect();
    addresses.sort_unstable();
    addresses.dedup();
    if addresses.is_empty() {
        return;
    }
    let blocks = [Family::V4, Family::V6].into_iter().flat_map(|family| {
        let numbers = addresses.iter().filter(|ip| Family::of(**ip) == family).map(|ip| (number(*ip), number(*ip)));
        blocks(family, &numbers.collect())
    });
    let spec = LoadBalancerIPPoolSpec { blocks: blocks.collect(), auto_assign: false, ..default_pool() };
    let pool = LoadBalancerIPPool::new(&name, spec);
    migration.notes.push(Note::new(
        format!("LoadBalancerIPPool {}", pool.name_any()),
        format!(
            "this pool was added for Service IPs that are outside all {} pools; its IPs are assigned only to Services \
             that request them",
            provider.name()
        ),
    ));
    migration.pools.push(pool);
}

fn contains(first: IpAddr, last: IpAddr, ip: IpAddr) -> bool {
    Family::of(first) == Family::of(ip) && (first..=last).contains(&ip)
}

/// Converts address ranges to pool blocks.
pub(super) fn blocks(family: Family, ranges: &Ranges) -> Vec<AddressBlock> {
    let block = |(first, last): (u128, u128)| {
        let (start, stop) = (address(family, first), address(family, last));
        if first == last {
            return AddressBlock { start: Some(start.to_string()), ..AddressBlock::default() };
        }
        match network(start, stop) {
            Some(net) => AddressBlock { cidr: Some(net.to_string()), ..AddressBlock::default() },
            None => {
                AddressBlock { start: Some(start.to_string()), stop: Some(stop.to_string()), ..AddressBlock::default() }
            }
        }
    };
    ranges.iter().map(block).collect()
}

/// Returns the CIDR prefix that spans exactly `first` to `last`, if there is one.
fn network(first: IpAddr, last: IpAddr) -> Option<IpNet> {
    let max_prefix = if first.is_ipv4() { 32 } else { 128 };
    let nets = (0..=max_prefix).filter_map(|prefix| IpNet::new(first, prefix).ok());
    nets.into_iter().find(|net| net.network() == first && net.broadcast() == last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ip_range_that_matches_prefix_is_written_as_cidr() {
        let written = |first: &str, last: &str| {
            let [first, last]: [IpAddr; 2] = [first, last].map(|text| text.parse().unwrap());
            let ranges = [(number(first), number(last))].into_iter().collect();
            let block = blocks(Family::of(first), &ranges).remove(0);
            [block.cidr, block.start, block.stop].into_iter().flatten().collect::<Vec<_>>().join("-")
        };
        assert_eq!(written("10.0.0.0", "10.0.0.255"), "10.0.0.0/24");
        assert_eq!(written("10.0.0.1", "10.0.0.2"), "10.0.0.1-10.0.0.2");
        assert_eq!(written("10.0.0.4", "10.0.0.4"), "10.0.0.4");
        assert_eq!(written("fd00::10", "fd00::1f"), "fd00::10/124");
    }
}
