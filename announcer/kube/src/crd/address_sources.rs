//! The fields of a `LoadBalancerIPPool` that select the DHCP servers and IPv6 routers from which it gets addresses.

use std::str::FromStr;

use announcer_core::state::{self, link_pattern::LinkPattern};
use kube::KubeSchema;
use serde::{Deserialize, Serialize};

/// DHCP client settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[x_kube(validation = Rule::new("!has(self.servers) || self.servers.all(s, isIP(s) && ip(s).family() == 4)")
    .message("each server must be an IPv4 address, such as 192.168.1.1").field_path(".servers"))]
#[x_kube(validation = Rule::new("!has(self.ranges) || self.ranges.all(r, isCIDR(r) && cidr(r).ip().family() == 4)")
    .message("each range must be an IPv4 network in CIDR notation, such as 192.168.1.0/24").field_path(".ranges"))]
#[x_kube(validation = Rule::new("!has(self.allowedMACs) || self.allowedMACs.all(m, m.matches('^[0-9a-fA-F][02468aceACE](:[0-9a-fA-F]{2}){5}$'))")
    .message("each entry must be a unicast MAC address, such as 02:00:00:00:00:01").field_path(".allowedMACs"))]
pub struct DhcpServer {
    /// Regular expression for the interface that reaches the DHCP server. It must match the whole interface name.
    /// Defaults to the interface of the default route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    pub interface: Option<String>,
    /// The DHCP servers whose leases are accepted, by server identifier (option 54). Behind a relay agent, this is
    /// usually the server's own address. Defaults to all servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 15)))]
    pub servers: Vec<String>,
    /// The networks, in CIDR notation, that must contain a leased address. Defaults to the subnets of the interface. If
    /// the interface has no IPv4 subnet either, any unicast address except a ClusterIP or a pod's IP is accepted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 18)))]
    pub ranges: Vec<String>,
    /// The MAC addresses that Services may set in the annotation `announcer.dev/dhcp-mac`. Defaults to none. Do not
    /// list the MAC address of a host, because a Service would take its lease. Removing an entry keeps existing leases.
    #[serde(default, rename = "allowedMACs", skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(max = 17)))]
    pub allowed_macs: Vec<String>,
}

/// Restrictions on IPv6 router advertisements.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, KubeSchema)]
#[x_kube(validation = Rule::new("!has(self.routers) || self.routers.all(r, isIP(r) && ip(r).family() == 6 && ip(r).isLinkLocalUnicast())")
    .message("each router must be a link-local IPv6 address, such as fe80::1").field_path(".routers"))]
#[x_kube(validation = Rule::new("!has(self.ranges) || self.ranges.all(r, isCIDR(r) && cidr(r).ip().family() == 6 && cidr(r).prefixLength() <= 64)")
    .message("each range must be an IPv6 network of /64 or larger, such as 2001:db8::/32").field_path(".ranges"))]
pub struct RouterAdvertisements {
    /// The link-local addresses of the routers whose prefixes are used. Defaults to all routers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 39)))]
    pub routers: Vec<String>,
    /// The networks, in CIDR notation, that must contain an advertised prefix, such as your ISP's allocation. Defaults
    /// to all global unicast addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(max = 43)))]
    pub ranges: Vec<String>,
}

impl DhcpServer {
    /// Converts the settings, and adds a message for each invalid field to `errors`.
    pub(super) fn to_state(&self, errors: &mut Vec<String>) -> state::DhcpServer {
        if let Some(Err(error)) = self.interface.as_deref().map(LinkPattern::parse) {
            errors.push(format!("spec.dhcp.interface: {error}"));
        }
        let servers = parse_list(&self.servers, "spec.dhcp.servers", "an IPv4 address", errors);
        let ranges = parse_list(&self.ranges, "spec.dhcp.ranges", "an IPv4 network in CIDR notation", errors);
        let macs = parse_list(&self.allowed_macs, "spec.dhcp.allowedMACs", "a MAC address", errors);
        state::DhcpServer {
            interface: self.interface.clone(),
            allowed: state::AllowedLeases { servers, ranges },
            allowed_macs: macs.into_iter().collect(),
        }
    }
}

impl RouterAdvertisements {
    /// Converts the restrictions, and adds a message for each invalid field to `errors`.
    pub(super) fn to_state(&self, errors: &mut Vec<String>) -> state::AllowedPrefixes {
        let network = "an IPv6 network in CIDR notation";
        state::AllowedPrefixes {
            routers: parse_list(&self.routers, "spec.routerAdvertisements.routers", "an IPv6 address", errors),
            ranges: parse_list(&self.ranges, "spec.routerAdvertisements.ranges", network, errors),
        }
    }
}

/// Returns the valid entries of the list `field`, and adds a message for each other entry to `errors`.
fn parse_list<T: FromStr>(texts: &[String], field: &str, expected: &str, errors: &mut Vec<String>) -> Vec<T> {
    let mut values = Vec::new();
    for (i, text) in texts.iter().enumerate() {
        match text.parse() {
            Ok(value) => values.push(value),
            Err(_) => errors.push(format!("{field}[{i}]: {text:?} is not {expected}")),
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::crd::LoadBalancerIPPool;

    fn pool(yaml: &str) -> state::Pool {
        state::Pool::from(&LoadBalancerIPPool::new("lan", serde_saphyr::from_str(yaml).unwrap()))
    }

    #[test]
    fn parses_dhcp_restrictions_and_names_invalid_entries() {
        let pool = pool("dhcp: {servers: [10.0.0.1, x], ranges: [10.0.0.0/25], allowedMACs: ['02:00:00:00:00:0A']}");
        let server = pool.dhcp.unwrap();
        let (servers, ranges) = (vec![[10, 0, 0, 1].into()], vec!["10.0.0.0/25".parse().unwrap()]);
        assert_eq!(server.allowed, state::AllowedLeases { servers, ranges });
        assert_eq!(server.allowed_macs, [state::Mac([2, 0, 0, 0, 0, 10])].into());
        assert!(pool.errors.len() == 1 && pool.errors[0].starts_with("spec.dhcp.servers[1]"), "{:?}", pool.errors);
    }

    #[test]
    fn parses_allowed_routers_and_prefix_ranges() {
        let pool = pool("routerAdvertisements: {routers: ['fe80::1'], ranges: ['2001:db8::/32']}");
        let (routers, ranges) = (vec!["fe80::1".parse().unwrap()], vec!["2001:db8::/32".parse().unwrap()]);
        assert_eq!((pool.allowed_prefixes, pool.errors), (state::AllowedPrefixes { routers, ranges }, vec![]));
    }
}
