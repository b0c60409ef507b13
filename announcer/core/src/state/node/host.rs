//! This node's interfaces, routes and service proxy. Other nodes know them only from this node's report.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
};

use crate::state::{
    AdvertisedPrefix, ChangeSet, Connectivity, DhcpAnswer, ForwardingSettings, HypervisorFirewall, Link, Mac, Path,
    PathResult, PeerRoute, ProxyState, event::LinkTable,
};

/// The local state of the node on which the agent runs. It is empty outside an agent.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Host {
    /// The latest interface table from netlink.
    pub link_table: LinkTable,
    /// The interfaces that announcer uses for load balancer traffic, by name.
    pub links: BTreeMap<String, Link>,
    /// The names of the interfaces in [`Self::links`] that are used only because a VIP needs them. They count as down
    /// while all others are down, so that the node gives up its VIPs when it loses its default route.
    pub additional_links: BTreeSet<String>,
    /// All addresses on this node's interfaces. None of them can be a VIP.
    pub addresses: BTreeSet<IpAddr>,
    /// The routable addresses of each interface, by interface name. See [`LinkTable::link_addresses`].
    pub link_addresses: BTreeMap<String, Vec<IpAddr>>,
    /// The Ethernet interfaces that announcer does not use. See [`LinkTable::other_links`].
    pub other_links: BTreeMap<String, Link>,
    /// The names of VPN interfaces, such as WireGuard. See [`LinkTable::tunnels`].
    pub tunnels: BTreeSet<String>,
    /// Next hops of this node's default routes. None of them can be a VIP.
    pub gateways: BTreeSet<IpAddr>,
    /// The gateways to other L2 segments and their MAC addresses, by local interface name.
    pub next_hops: BTreeMap<String, BTreeMap<IpAddr, Mac>>,
    /// What probes have shown about the paths to the peers.
    pub paths: BTreeMap<Path, PathResult>,
    /// The DHCP leases and errors that this node obtained as the IP allocator, by client hardware address.
    pub dhcp: BTreeMap<Mac, DhcpAnswer>,
    /// Prefixes from Router Advertisements, by interface index.
    pub advertised: BTreeMap<u32, Vec<AdvertisedPrefix>>,
    /// The IPv6 router discovered on each interface, by interface index.
    pub discovered_routers: BTreeMap<u32, Ipv6Addr>,
    /// The result of this node's test for a hypervisor firewall that drops traffic between nodes.
    pub hypervisor_firewall: HypervisorFirewall,
    /// Whether a probe of this agent has shown that the source of packets between the nodes is translated.
    pub has_seen_translation: bool,
    /// Whether this node's probes show that it loses frames.
    pub has_packet_loss: bool,
    /// Whether a gateway answers, by interface name. Gateways are probed only while all BGP sessions are down, or an
    /// interface reaches no peer.
    pub gateway_results: BTreeMap<String, Connectivity>,
    /// This agent's forwarding settings, or `None` outside an agent. Read them with
    /// [`crate::state::ClusterState::forwarding_settings`].
    pub forwarding: Option<ForwardingSettings>,
    /// The state of this node's service proxy, or `None` before the first reconcile. Read it with
    /// [`crate::state::ClusterState::proxy_of`].
    pub proxy: Option<ProxyState>,
    /// The value of [`crate::state::NodeReport::uses_kube_proxy`] for this node's next report.
    pub uses_kube_proxy: bool,
    /// Whether Cilium's XDP program runs before the datapath on any interface, as of the last reconcile. Cilium then
    /// forwards every Service.
    pub cilium_first: bool,
}

impl Host {
    /// Returns [`Self::links`] without the [additional](Self::additional_links) interfaces.
    pub fn default_links(&self) -> impl Iterator<Item = &Link> {
        self.links.values().filter(|link| !self.additional_links.contains(&link.name))
    }

    /// Returns [`Self::links`] with the additional interfaces last. Use this order wherever the first match counts, so
    /// that the creation of a Service does not change the result.
    pub fn links_by_preference(&self) -> impl Iterator<Item = &Link> {
        self.default_links().chain(self.additional_links.iter().filter_map(|name| self.links.get(name)))
    }

    /// Counts the served interfaces that have carrier.
    pub(in crate::state) fn count_links_up(&self) -> usize {
        self.links.values().filter(|link| link.up).count()
    }

    /// Whether gateways are being probed, and none answers.
    #[must_use]
    pub fn has_lost_gateway(&self) -> bool {
        self.gateway_results.values().min() == Some(&Connectivity::Isolated)
    }

    /// Returns the kernel's route to an address of a peer, or `None` if there is none or it is not known yet.
    #[must_use]
    pub fn route_to(&self, address: IpAddr) -> Option<&PeerRoute> {
        self.link_table.peer_routes.get(&address)?.as_ref()
    }

    pub(in crate::state) fn apply_links(&mut self, mut table: LinkTable) -> ChangeSet {
        // A drain removes Calico's last interface, but not Calico.
        table.has_calico |= self.link_table.has_calico;
        let previous = std::mem::replace(&mut self.link_table, table.clone());
        let is_default_up = table.links.values().any(|link| link.up);
        self.additional_links.retain(|name| table.selectable.contains_key(name));
        for (name, link) in table.selectable.iter().filter(|(name, _)| self.additional_links.contains(*name)) {
            table.links.insert(name.clone(), Link { up: link.up && is_default_up, ..link.clone() });
            table.other_links.remove(name);
        }
        table.next_hops.retain(|name, _| table.links.contains_key(name));
        for (name, link) in &mut table.links {
            // The watcher does not know the attach mode, so preserve it. A re-created interface has nothing attached
            // yet.
            link.attached = self.links.get(name).filter(|old| old.index == link.index).and_then(|old| old.attached);
        }
        let changed = self.links != table.links
            || previous.peer_routes != table.peer_routes
            || previous.layer3_links != table.layer3_links
            || previous.routed_families != table.routed_families
            || previous.selectable != table.selectable
            || self.addresses != table.addresses
            || self.link_addresses != table.link_addresses
            || self.gateways != table.gateways
            || self.other_links != table.other_links
            || self.tunnels != table.tunnels
            || self.next_hops != table.next_hops;
        let loss = self.links.iter().any(|(name, old)| old.up && table.links.get(name).is_none_or(|new| !new.up));
        self.links = table.links;
        self.addresses = table.addresses;
        self.link_addresses = table.link_addresses;
        self.gateways = table.gateways;
        self.other_links = table.other_links;
        self.tunnels = table.tunnels;
        self.next_hops = table.next_hops;
        ChangeSet::LINKS.when(changed) | ChangeSet::LOSS.when(loss)
    }
}
