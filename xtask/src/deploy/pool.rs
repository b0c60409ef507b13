//! Proposes a first pool. Node objects have no prefix lengths, so the subnet comes from the agents' reports.

use std::fmt;
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

use serde_json::Value;

/// Number of IPs in the proposed range.
const SIZE: u32 = 10;
/// Ranges start at multiples of this number, which leaves out the top of the subnet, where routers often are.
const ALIGNMENT: usize = 16;

/// An IPv4 subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Subnet {
    network: Ipv4Addr,
    prefix_len: u32,
}

impl Subnet {
    /// Parses an interface address such as `10.0.10.11/24`. Returns `None` for IPv6 and for a /32.
    fn of(address: &str) -> Option<Self> {
        let (ip, prefix_len) = address.split_once('/')?;
        let (ip, prefix_len): (Ipv4Addr, u32) = (ip.parse().ok()?, prefix_len.parse().ok()?);
        Some(Self { network: ip & Ipv4Addr::from(!u32::MAX.checked_shr(prefix_len)?), prefix_len })
    }

    /// Returns the candidate ranges in descending order, because DHCP ranges tend to start low.
    fn ranges(self) -> impl Iterator<Item = RangeInclusive<Ipv4Addr>> {
        let network = self.network.to_bits();
        let starts = (network..network | (u32::MAX >> self.prefix_len)).step_by(ALIGNMENT).skip(1);
        starts.rev().map(|start| start.into()..=(start + SIZE - 1).into())
    }
}

/// A LoadBalancerIPPool for the user to review. It is displayed as YAML.
#[derive(Debug)]
pub(super) struct Template {
    subnet: Subnet,
    range: RangeInclusive<Ipv4Addr>,
}

impl Template {
    /// Proposes a range in the nodes' most common IPv4 subnet that contains no node or gateway. `reports` are the
    /// values of the annotation `announcer.dev/node`. Returns `None` if there is no such range.
    pub(super) fn new(reports: &[Value]) -> Option<Self> {
        let links = reports.iter().flat_map(|report| items(&report["links"]));
        let addresses: Vec<&str> = links.flat_map(|link| items(&link["addresses"])).filter_map(Value::as_str).collect();
        let subnets: Vec<Subnet> = addresses.iter().copied().filter_map(Subnet::of).collect();
        let subnet = *subnets.iter().rev().max_by_key(|subnet| subnets.iter().filter(|it| it == subnet).count())?;

        let gateways = reports.iter().flat_map(|report| items(&report["gateways"])).filter_map(Value::as_str);
        let used: Vec<Ipv4Addr> =
            gateways.chain(addresses).filter_map(|it| it.split('/').next()?.parse().ok()).collect();
        let range = subnet.ranges().find(|range| !used.iter().any(|ip| range.contains(ip)))?;
        Some(Self { subnet, range })
    }
}

impl fmt::Display for Template {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Subnet { network, prefix_len } = self.subnet;
        writeln!(f, "apiVersion: announcer.dev/v1alpha1")?;
        writeln!(f, "kind: LoadBalancerIPPool")?;
        writeln!(f, "metadata: {{name: lan}}")?;
        writeln!(f, "spec:")?;
        writeln!(f, "  blocks:  # the nodes' subnet is {network}/{prefix_len}")?;
        write!(f, "    - {{start: {}, stop: {}}}", self.range.start(), self.range.end())
    }
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use rstest::rstest;
    use serde_json::json;

    use super::*;

    #[rstest]
    #[case::home(&["192.168.1.11/24", "fd00::11/64"], Some("192.168.1.240..=192.168.1.249"))]
    #[case::large(&["172.18.0.2/16"], Some("172.18.255.240..=172.18.255.249"))]
    #[case::node_and_gateway_at_top(&["10.0.0.249/24"], Some("10.0.0.208..=10.0.0.217"))]
    #[case::most_common(&["10.1.0.2/24", "10.2.0.2/25", "10.2.0.3/25"], Some("10.2.0.112..=10.2.0.121"))]
    #[case::floating_ip(&["10.1.0.240/32", "10.1.0.2/24"], Some("10.1.0.224..=10.1.0.233"))]
    #[case::too_small(&["10.1.0.14/28"], None)]
    #[case::ipv6_only(&["fd00::11/64"], None)]
    fn proposed_range_is_in_node_subnet_and_avoids_known_hosts(
        #[case] addresses: &[&str],
        #[case] expected: Option<&str>,
    ) {
        let report = |address| json!({"links": [{"addresses": [address]}], "gateways": ["10.0.0.224"]});
        let template = Template::new(&addresses.iter().map(report).collect::<Vec<_>>());
        assert_eq!(template.map(|it| format!("{:?}", it.range)).as_deref(), expected);
    }
}
