//! Routed topologies: a client behind a low-MTU path, and nodes on other L2 segments.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use super::{
    GATEWAY, GATEWAY_V6, Lab, Namespace, Node, PREFIX, PREFIX_V6,
    addresses::gateway_of,
    client_address, lan_v6,
    network::{routes_to_pods, switch_of},
};

/// The LAN address of the router through which remote clients reach the nodes.
pub const ROUTER: Ipv4Addr = Ipv4Addr::new(10, 25, 150, 3);
/// The IPv4 address of the client that [`Far::new`] creates.
pub const FAR_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 25, 151, 101);

/// A remote client that reaches the nodes through routers.
///
/// A client that is created with [`Far::new`] is two routers away from the LAN. Only the link between those routers has
/// an MTU below 1500, so both the client and the pods depend on path MTU discovery.
#[derive(Debug)]
pub struct Far {
    /// The router adjacent to the nodes.
    pub router: Namespace,
    pub client: Namespace,
    pub v4: IpAddr,
    pub v6: IpAddr,
}

impl Far {
    /// Adds the client and its routers to `lab`. `mtu` applies to the link between the routers and must be at least
    /// 1280.
    pub fn new(lab: &Lab, mtu: u32) -> anyhow::Result<Self> {
        let mut made = Namespace::create(lab.run, &["near", "away", "far"])?.into_iter();
        let (Some(near), Some(away), Some(client)) = (made.next(), made.next(), made.next()) else {
            anyhow::bail!("namespaces are missing")
        };
        lab.lan.ip(&[
            format!("link add near type veth peer name eth0 netns {}", near.name()),
            "link set near master br0 up".to_owned(),
        ])?;
        for router in [&near, &away] {
            router.sysctl("ipv4/ip_forward", "1")?;
            router.sysctl("ipv6/conf/all/forwarding", "1")?;
            for which in ["all", "default"] {
                router.sysctl(&format!("ipv4/conf/{which}/rp_filter"), "0")?;
            }
        }
        near.ip(&[
            format!("link add eth1 mtu {mtu} type veth peer name eth1 mtu {mtu} netns {}", away.name()),
            format!("addr add {ROUTER}/{PREFIX} dev eth0"),
            format!("addr add {}/{PREFIX_V6} dev eth0", lan_v6(ROUTER)),
            "addr add 10.25.152.1/24 dev eth1".to_owned(),
            "addr add fd00:25:152::1/64 dev eth1".to_owned(),
            "link set eth0 up".to_owned(),
            "link set eth1 up".to_owned(),
        ])?;
        away.ip(&[
            format!("link add eth2 type veth peer name eth0 netns {}", client.name()),
            "addr add 10.25.152.2/24 dev eth1".to_owned(),
            "addr add fd00:25:152::2/64 dev eth1".to_owned(),
            "addr add 10.25.151.1/24 dev eth2".to_owned(),
            "addr add fd00:25:151::1/64 dev eth2".to_owned(),
            "link set eth1 up".to_owned(),
            "link set eth2 up".to_owned(),
            "route add default via 10.25.152.1".to_owned(),
            "route add default via fd00:25:152::1".to_owned(),
        ])?;
        near.ip(&[
            "route add 10.25.151.0/24 via 10.25.152.2".to_owned(),
            "route add fd00:25:151::/64 via fd00:25:152::2".to_owned(),
        ])?;
        client.ip(&[
            format!("addr add {FAR_CLIENT}/24 dev eth0"),
            "addr add fd00:25:151::101/64 dev eth0".to_owned(),
            "link set eth0 up".to_owned(),
            "route add default via 10.25.151.1".to_owned(),
            "route add default via fd00:25:151::1".to_owned(),
        ])?;
        lab.nodes.iter().try_for_each(Self::add_way_back)?;
        let v6 = Ipv6Addr::new(0xfd00, 0x25, 0x151, 0, 0, 0, 0, 0x101);
        Ok(Self { router: near, client, v4: FAR_CLIENT.into(), v6: v6.into() })
    }

    /// Uses the LAN client as the remote client, for topologies in which every node is on its own routed subnet. Adds
    /// routes for the `services` prefixes through the client's gateway.
    pub fn on_lan(lab: &Lab, services: [&str; 2]) -> anyhow::Result<Self> {
        let (router, client, address) = (lab.lan.clone(), lab.client().clone(), client_address(1));
        let [v4, v6] = services;
        client.ip(&[format!("route add {v4} via {GATEWAY}"), format!("route add {v6} via {GATEWAY_V6}")])?;
        Ok(Self { router, client, v4: address.into(), v6: lan_v6(address).into() })
    }

    /// Returns the router's ECMP next hops for `vip`.
    pub fn next_hops(&self, vip: IpAddr) -> anyhow::Result<BTreeSet<IpAddr>> {
        let family = if vip.is_ipv4() { "-4" } else { "-6" };
        let routes = self.router.text(&format!("ip {family} route show {vip}"))?;
        let words: Vec<&str> = routes.split_whitespace().collect();
        words.windows(2).filter(|pair| pair[0] == "via").map(|pair| Ok(pair[1].parse()?)).collect()
    }

    /// Adds return routes from a node to the remote client. Call this after each node boot.
    pub fn add_way_back(node: &Node) -> anyhow::Result<()> {
        node.namespace.ip(&[
            format!("route add 10.25.151.0/24 via {ROUTER}"),
            format!("route add fd00:25:151::/64 via {}", lan_v6(ROUTER)),
        ])
    }
}

impl Lab {
    /// Moves a node from the LAN to its own subnet, routed by the LAN's gateway. Returns its new address.
    pub fn route_node(&mut self, number: u8) -> anyhow::Result<Ipv4Addr> {
        let address = Ipv4Addr::new(10, 25, 160 + number, 10 + number);
        let (gateway, name) = (gateway_of(address), self.node(number).name.clone());
        let (leg, port, switch) = (format!("leg-{name}"), format!("port-{name}"), switch_of(&name));
        for which in ["all", "default", "br0"] {
            self.lan.sysctl(&format!("ipv4/conf/{which}/rp_filter"), "0")?;
        }
        self.lan.sysctl("ipv4/ip_forward", "1")?;
        self.lan.sysctl("ipv6/conf/all/forwarding", "1")?;
        // The router must not send ICMP redirects for hairpinned packets.
        self.lan.sysctl("ipv4/conf/all/send_redirects", "0")?;
        self.lan.ip(&[
            format!("link add {switch} type bridge"),
            format!("link add {leg} type veth peer name {port}"),
            format!("link set {port} master {switch} up"),
            format!("link set {name} master {switch}"),
            format!("link set {switch} up"),
            format!("addr add {gateway}/{PREFIX} dev {leg}"),
            format!("addr add {}/{PREFIX_V6} dev {leg}", lan_v6(gateway)),
            format!("link set {leg} up"),
        ])?;
        self.set_address(number, address)?;
        self.lan.ip(&routes_to_pods(gateway, self.node(number)))?;
        Ok(address)
    }
}
