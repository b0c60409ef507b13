//! Determines on which interfaces a VIP is on-link, and which interfaces of different nodes are on the same *segment*,
//! that is, the same layer 2 network.
//!
//! A VIP is *on-link* on an interface if it is in one of the interface's [subnets](is_subnet), so that clients there
//! resolve it with ARP or NDP. The subnets come from the interface's addresses, and from Router Advertisements: a node
//! can announce 2001:db8::7 without having an address in 2001:db8::/64.
//!
//! Interfaces with IP addresses are matched by subnet. An interface without one, such as a VLAN interface that exists
//! only for VIPs, is matched by name or VLAN ID.

use std::net::IpAddr;

use ipnet::IpNet;

use crate::state::{ClusterState, Link, LinkReport};

/// Whether `net` identifies a LAN. A host prefix (/32 or /128) has no neighbours, and every interface has fe80::/64.
pub(crate) fn is_subnet(net: &IpNet) -> bool {
    net.prefix_len() < net.max_prefix_len() && !is_ipv6_link_local(net.addr())
}

/// Whether `net` makes `ip` on-link.
pub(crate) fn is_in_subnet(net: &IpNet, ip: IpAddr) -> bool {
    net.contains(&ip) && is_subnet(net)
}

impl ClusterState {
    /// Returns [`LinkReport::networks`] for an interface of this node, whose addresses may be newer than its report.
    pub(crate) fn networks_of(&self, link: &Link) -> impl Iterator<Item = IpNet> {
        // Until a restarted agent has built a report, its Lease has the advertised prefixes.
        let own = self.membership.own_report();
        let reported = own.map_or_else(|| self.membership.links_of(&self.node_name), |own| own.links.as_slice());
        let advertised = reported.iter().filter(|report| report.name == link.name).flat_map(|report| &report.prefixes);
        link.addresses.iter().map(IpNet::trunc).chain(advertised.map(|prefix| prefix.net.into()))
    }

    /// Whether `ip` is on-link on `link`, an interface of this node.
    #[must_use]
    pub fn is_on_link(&self, link: &Link, ip: IpAddr) -> bool {
        self.networks_of(link).any(|net| is_in_subnet(&net, ip))
    }

    /// Returns the first interface in [`Host::links`](crate::state::Host::links) on which `ip` is on-link.
    #[must_use]
    pub fn on_link_interface(&self, ip: IpAddr) -> Option<&Link> {
        self.host.links.values().find(|link| self.is_on_link(link, ip))
    }
}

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
    /// Whether `ip` is on-link on the interface.
    pub(crate) fn is_on_link(&self, ip: IpAddr) -> bool {
        self.networks().any(|net| is_in_subnet(&net, ip))
    }

    /// Returns the interface's addresses that are not link-local.
    pub(crate) fn routable_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().map(IpNet::addr).filter(|ip| !is_link_local(*ip))
    }

    /// Whether the interface has an address that is not link-local.
    #[must_use]
    pub fn has_routable_address(&self) -> bool {
        self.routable_addresses().next().is_some()
    }
}

/// Whether `ip` is in 169.254.0.0/16 or fe80::/10.
pub(crate) fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

/// Whether `ip` is in fe80::/10.
pub(crate) fn is_ipv6_link_local(ip: IpAddr) -> bool {
    ip.is_ipv6() && is_link_local(ip)
}

/// Returns the Subnet-Router anycast address of an IPv6 network (RFC 4291 section 2.6.1). Nodes respond to this address
/// because they have IPv6 forwarding enabled.
pub(crate) fn anycast(net: &IpNet) -> Option<IpAddr> {
    (net.addr().is_ipv6() && net.prefix_len() < 127).then(|| net.network())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{AdvertisedPrefix, Heartbeat, Mac, NodeReport};

    #[test]
    fn local_and_reported_interface_agree_on_what_is_on_link() {
        let addresses = ["192.0.2.1/24", "203.0.113.7/32", "169.254.0.1/16", "fe80::1/64"];
        let addresses: Vec<IpNet> = addresses.iter().map(|net| net.parse().unwrap()).collect();
        let link = Link { name: "eth0".to_owned(), addresses: addresses.clone(), ..Link::default() };
        let prefixes =
            vec![AdvertisedPrefix::new("fe80::1".parse().unwrap(), "2001:db8::/64".parse().unwrap(), 600, 600, 0)];
        let reported =
            LinkReport { name: link.name.clone(), mac: Mac::default(), addresses, up: true, mtu: 0, prefixes };
        let report = NodeReport { links: vec![reported.clone()], ..NodeReport::default() };
        let (mut running, mut restarted) = (ClusterState::new("n1"), ClusterState::new("n1"));
        running.set_own_report(&report);
        restarted.membership.insert_heartbeat("n1".to_owned(), Heartbeat { report, ..Heartbeat::default() });
        for (ip, expected) in [
            ("192.0.2.7", true),
            ("2001:db8::7", true),
            ("169.254.0.7", true),
            ("198.51.100.7", false),
            ("203.0.113.7", false),
            ("fe80::7", false),
        ] {
            let ip: IpAddr = ip.parse().unwrap();
            let found = [reported.is_on_link(ip), running.is_on_link(&link, ip), restarted.is_on_link(&link, ip)];
            assert_eq!(found, [expected; 3], "{ip}");
        }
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
}
