//! Determines which interfaces of different nodes are on the same L2 segment.
//!
//! Interfaces with IP addresses are matched by subnet. An interface without one, such as a VLAN interface that exists
//! only for VIPs, is matched by name or VLAN ID.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{LinkReport, NodeReport};

/// Whether interfaces with these names are assumed to be on the same L2 segment: the names are equal, or end in the
/// same VLAN ID, as `eno1.50` and `vlan50` do.
pub(crate) fn is_same_segment_by_name(one: &str, other: &str) -> bool {
    one == other || vlan_id(one).is_some_and(|id| vlan_id(other) == Some(id))
}

/// Returns the VLAN ID in a name that follows one of the kernel's naming schemes (`register_vlan_device` in
/// net/8021q/vlan.c).
fn vlan_id(name: &str) -> Option<u16> {
    name.rsplit_once('.').map(|(_, id)| id).or_else(|| name.strip_prefix("vlan"))?.parse().ok()
}

impl LinkReport {
    /// Returns the interface's addresses that are not link-local.
    fn routable_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().map(IpNet::addr).filter(|ip| !is_link_local(*ip))
    }

    /// Whether the interface has an address that is not link-local.
    #[must_use]
    pub fn has_routable_address(&self) -> bool {
        self.routable_addresses().next().is_some()
    }

    fn shares_subnet_with(&self, other: &Self) -> bool {
        other.routable_addresses().any(|ip| self.addresses.iter().any(|net| net.contains(&ip)))
    }
}

/// Whether `ip` is in 169.254.0.0/16 or fe80::/10.
pub(crate) fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// Returns the Subnet-Router anycast address of an IPv6 network (RFC 4291 section 2.6.1). Nodes respond to this address
/// because they have IPv6 forwarding enabled.
pub(crate) fn anycast(net: &IpNet) -> Option<IpAddr> {
    (net.addr().is_ipv6() && net.prefix_len() < 127).then(|| net.network())
}

impl NodeReport {
    /// Whether this node certainly cannot forward packets that arrive on its interface `link` to the node `peer`. The
    /// datapath forwards a packet only through the interface on which it arrived.
    ///
    /// Reports do not list gateways by interface, so the result is false if `link` may have one. An interface of `peer`
    /// that is down counts as missing, unless all are down: the peer is then starting or has failed as a whole.
    pub(crate) fn lacks_path(&self, link: &LinkReport, peer: &Self) -> bool {
        let is_neighbour = |other: &LinkReport| self.links.iter().any(|own| own.shares_subnet_with(other));
        let is_on_segment = |other: &LinkReport| {
            let is_by_name = !other.has_routable_address() || !link.has_routable_address() && !is_neighbour(other);
            link.shares_subnet_with(other) || is_by_name && is_same_segment_by_name(&link.name, &other.name)
        };
        let may_use = |gateway: &IpAddr| {
            link.addresses.iter().any(|net| net.contains(gateway))
                && link.routable_addresses().any(|ip| ip.is_ipv4() == gateway.is_ipv4())
        };
        // An interface with a /32 address may have a gateway outside its subnet.
        let may_tunnel =
            self.gateways.iter().any(may_use) || link.has_routable_address() && !peer.links.iter().any(is_neighbour);
        let is_all_down = peer.links.iter().all(|other| !other.up);
        !may_tunnel && !peer.links.iter().filter(|other| other.up || is_all_down).any(is_on_segment)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::fixtures::report;

    fn node(links: &[(&str, &str)]) -> NodeReport {
        let link = |(name, address): &(&str, &str)| LinkReport {
            name: (*name).to_owned(),
            addresses: vec![address.parse().unwrap()],
            ..report(1).links.remove(0)
        };
        NodeReport { links: links.iter().map(link).collect(), ..NodeReport::default() }
    }

    #[test]
    fn names_match_if_equal_or_ending_in_same_vlan_id() {
        for (one, other) in [("eth1", "eth1"), ("eno1.50", "bond0.50"), ("vlan0050", "eth0.50")] {
            assert!(is_same_segment_by_name(one, other), "{one} {other}");
        }
        for (one, other) in [("eth1", "ens1"), ("eth0.50", "eth0.60"), ("vlan1", "eth1")] {
            assert!(!is_same_segment_by_name(one, other), "{one} {other}");
        }
    }

    #[test]
    fn interface_without_address_has_path_only_to_matching_interface() {
        let own = node(&[("eth0", "10.0.0.1/24"), ("eth1", "fe80::1/64")]);
        let lacks_path = |peer| own.lacks_path(&own.links[1], &node(peer));
        assert!(!lacks_path(&[("eth1", "fe80::2/64")]) && !lacks_path(&[("eth1", "10.50.0.2/24")]));
        assert!(lacks_path(&[("eth2", "fe80::2/64")]));
        assert!(lacks_path(&[("eth1", "10.0.0.2/24")]), "that interface is on the segment of eth0");
    }

    #[test]
    fn peer_interface_that_is_down_counts_as_missing() {
        let own = node(&[("eth0", "10.0.0.1/24"), ("eth1", "10.50.0.1/24")]);
        let mut peer = node(&[("eth0", "10.0.0.2/24"), ("eth1", "10.50.0.2/24")]);
        for (eth0, eth1, expected) in [(true, true, false), (true, false, true), (false, false, false)] {
            (peer.links[0].up, peer.links[1].up) = (eth0, eth1);
            assert_eq!(own.lacks_path(&own.links[1], &peer), expected, "{eth0} {eth1}");
        }
    }

    #[test]
    fn second_interface_needs_gateway_to_reach_node_without_it() {
        let mut own = node(&[("eth0", "10.0.0.1/24"), ("eth1", "10.50.0.1/24")]);
        own.gateways = vec!["10.0.0.254".parse().unwrap(), "fe80::1".parse().unwrap()];
        let peer = node(&[("eth0", "10.0.0.2/24")]);
        assert!(own.lacks_path(&own.links[1], &peer) && !own.lacks_path(&own.links[0], &peer));
        own.gateways.push("10.50.0.254".parse().unwrap());
        assert!(!own.lacks_path(&own.links[1], &peer));
    }
}
