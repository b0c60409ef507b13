//! Addresses that are never assigned to a Service.

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
};

use crate::state::{BgpPeerAddress, ClusterState, segments::anycast};

/// Addresses of nodes, gateways, BGP peers and the API server.
#[derive(Debug)]
pub(crate) struct ReservedAddresses<'s> {
    holders: HashMap<IpAddr, Holder>,
    /// Addresses that were recently configured on a node. Such an address may be a floating IP that moves between
    /// nodes, such as a control plane VIP.
    recent: HashSet<&'s IpAddr>,
}

#[derive(Debug)]
struct Holder {
    /// Describes the address in messages, for example "an address of Node n1".
    description: String,
    /// Whether a Service that already has this reserved address must release it.
    ///
    /// False if the address is reserved only because it is configured on a node interface, since an operator may have
    /// added it there for testing. Also false for a BGP peer, which may be a Service, such as a route collector.
    revokes: bool,
    /// Whether the address is configured on a node interface with a subnet prefix, rather than as a /32 or /128.
    is_on_link: bool,
}

impl<'s> ReservedAddresses<'s> {
    pub(crate) fn new(state: &'s ClusterState) -> Self {
        let mut holders = HashMap::new();
        let mut add = |ip: IpAddr, description: &dyn Fn() -> String, revokes: bool| {
            let entry = holders.entry(ip.to_canonical());
            let entry = entry.and_modify(|holder: &mut Holder| holder.revokes |= revokes);
            entry.or_insert_with(|| Holder { description: description(), revokes, is_on_link: false });
        };
        for (name, node) in &state.objects.nodes {
            node.addresses.iter().for_each(|ip| add(*ip, &|| format!("an address of Node {name}"), true));
        }
        for (name, heartbeat) in state.membership.heartbeats() {
            for link in &heartbeat.report.links {
                let address = || format!("an address of interface {} on Node {name}", link.name);
                link.addresses.iter().for_each(|net| add(net.addr(), &address, false));
                let anycast_address =
                    || format!("the Subnet-Router anycast address of interface {} on Node {name}", link.name);
                link.addresses.iter().filter_map(anycast).for_each(|ip| add(ip, &anycast_address, true));
            }
            for link in &heartbeat.report.links {
                for net in link.addresses.iter().filter(|net| net.addr().is_ipv4() && net.prefix_len() < 31) {
                    let of = |what: &str| {
                        format!("the {what} address of the subnet of interface {} on Node {name}", link.name)
                    };
                    add(net.network(), &|| of("network"), false);
                    add(net.broadcast(), &|| of("broadcast"), false);
                }
            }
            let gateway = || format!("a default gateway of Node {name}");
            heartbeat.report.gateways.iter().for_each(|ip| add(*ip, &gateway, true));
        }
        state.objects.api_endpoints.iter().for_each(|ip| add(*ip, &|| "an address of the API server".to_owned(), true));
        state.host.gateways.iter().for_each(|ip| add(*ip, &|| "a default gateway".to_owned(), true));
        // Auto-discovered peers are default gateways or have link-local addresses.
        for (name, cluster) in &state.objects.bgp.clusters {
            for peer in &cluster.peers {
                if let BgpPeerAddress::Ip { ip, .. } = peer.address {
                    add(ip, &|| format!("the address of BGP peer {name}/{}", peer.name), false);
                }
            }
        }
        state
            .host
            .addresses
            .iter()
            .for_each(|ip| add(*ip, &|| format!("an address of Node {}", state.node_name), false));
        let links = state.membership.heartbeats().values().flat_map(|heartbeat| &heartbeat.report.links);
        for net in links.flat_map(|link| &link.addresses).filter(|net| net.prefix_len() < net.max_prefix_len()) {
            if let Some(holder) = holders.get_mut(&net.addr()) {
                holder.is_on_link = true;
            }
        }
        let recent =
            state.membership.heartbeats().values().flat_map(|heartbeat| heartbeat.report.former_addresses.keys());
        Self { holders, recent: recent.collect() }
    }

    /// Returns a description of `ip`, such as "a default gateway", if it is reserved and must not be newly assigned.
    pub(crate) fn holder(&self, ip: IpAddr) -> Option<&str> {
        self.holders.get(&ip).map(|holder| holder.description.as_str())
    }

    /// Describes the node interface on which `ip` is configured with a subnet prefix. Returns `None` if there is none,
    /// or if `ip` is only configured as a /32 or /128.
    pub(crate) fn on_link(&self, ip: IpAddr) -> Option<&str> {
        self.holders.get(&ip).filter(|holder| holder.is_on_link).map(|holder| holder.description.as_str())
    }

    /// Whether `ip` was recently configured on a node. Such an address is assigned only to a Service that explicitly
    /// requests it.
    pub(crate) fn is_recent(&self, ip: IpAddr) -> bool {
        self.recent.contains(&ip)
    }

    /// Returns a description of `ip` if the address is reserved and must be released even by a Service that already has
    /// it.
    ///
    /// This does not apply if the address is reserved only because it is configured on a node interface. kube-proxy in
    /// IPVS mode, kube-vip, keepalived and operators all add VIPs to interfaces. Nor does it apply to a BGP peer.
    pub(crate) fn revoked_by(&self, ip: IpAddr) -> Option<&str> {
        self.holders.get(&ip).filter(|holder| holder.revokes).map(|holder| holder.description.as_str())
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.holders.keys().copied()
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        ipam::fixtures::{asking, condition, ip, name, pool, service, settle, shown, state},
        state::{BgpClusterConfig, BgpPeer, BgpPeerAddress, VipLease},
    };

    #[test]
    fn bgp_peer_address_is_kept_but_not_newly_assigned() {
        let mut state = state([("lan", pool(&["10.0.0.1-10.0.0.3"]))]);
        state.objects.services.insert(name("web"), service());
        settle(&mut state);
        assert_eq!(shown(&state, "web"), ["10.0.0.1"]);
        let peer = |text: &str| {
            let address = BgpPeerAddress::Ip { ip: ip(text), link: None };
            BgpPeer { name: format!("main/{text}"), local_asn: 64_513, asn: None, address, config: None }
        };
        let peers = vec![peer("10.0.0.1"), peer("10.0.0.2")];
        state.objects.bgp.clusters.insert("home".into(), BgpClusterConfig { peers, ..BgpClusterConfig::default() });
        state.objects.services.insert(name("asks"), asking("10.0.0.2"));
        state.objects.services.insert(name("new"), service());
        settle(&mut state);
        assert_eq!(shown(&state, "web"), ["10.0.0.1"]);
        assert_eq!(shown(&state, "new"), ["10.0.0.3"]);
        assert_eq!(condition(&state, "asks").0, "ForbiddenAddress");
    }

    #[test]
    fn pool_of_only_node_addresses_is_not_reported_as_exhausted() {
        let mut state = state([("lan", pool(&["10.0.0.1/32"]))]);
        let node = crate::state::Node { addresses: vec![ip("10.0.0.1")], ..Default::default() };
        state.objects.nodes.insert("n1".into(), node);
        state.objects.services.insert(name("web"), service());
        settle(&mut state);
        let (reason, message) = condition(&state, "web");
        assert!(reason == "ForbiddenAddress" && message.contains("pool lan"), "{reason}: {message}");
    }

    #[test]
    fn former_node_address_is_not_reused_as_released_address() {
        let mut state = state([("lan", pool(&["10.0.0.1/32"]))]);
        state
            .objects
            .freed_addresses
            .insert(ip("10.0.0.1"), VipLease { released_at: Some(-86_400), ..VipLease::default() });
        state
            .membership
            .heartbeats_mut()
            .entry("n2".into())
            .or_default()
            .report
            .former_addresses
            .insert(ip("10.0.0.1"), 600);
        state.objects.services.insert(name("web"), service());
        settle(&mut state);
        assert!(shown(&state, "web").is_empty());
        state.membership.heartbeats_mut().remove("n2");
        settle(&mut state);
        assert_eq!(shown(&state, "web"), ["10.0.0.1"]);
    }
}
