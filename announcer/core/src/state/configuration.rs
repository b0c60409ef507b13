//! Divides the cluster state into the configuration, which all VIPs share, and each VIP's own objects.
//!
//! A VIP is resolved from a state that has nothing else. A field that is missing here therefore has its default value
//! in every plan, which any test of that field notices. It cannot leave a plan outdated after a rare change.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use super::{ClusterState, Host, NodeReport, Objects, ShownStatus, event::LinkTable, segments::is_ipv6_link_local};

impl ClusterState {
    /// Returns a copy without Services, VIPs, statuses and the evidence about the nodes' health.
    ///
    /// The copy has no times, so its [`Membership`](super::Membership) must not be asked whether a node is alive.
    pub(crate) fn configuration(&self) -> Self {
        let knows_bgp = self.objects.knows_bgp();
        Self {
            node_name: self.node_name.clone(),
            objects: objects(&self.objects),
            host: host(&self.host),
            membership: self.membership.with_reports(|full| report(full, knows_bgp)),
            ..Self::default()
        }
    }

    /// Replaces the objects of the previous VIP in this [configuration](Self::configuration) with those of `vip`.
    pub(crate) fn load_vip(&mut self, from: &Self, vip: IpAddr) {
        let lease = from.objects.served_vip_lease(vip);
        let services = || lease.into_iter().flat_map(|lease| &lease.services);
        self.objects.vip_leases = lease.map(|lease| (vip, lease.clone())).into_iter().collect();
        self.objects.services = from.objects.services.only(services());
        self.objects.endpoints = from.objects.endpoints.only(services());
        self.objects.slices.by_service = from.objects.slices.by_service.only(services());
        self.versions = from.versions.only(services());
        self.claims = from.claims.only(vip);
        self.admission = Arc::clone(&from.admission);
    }
}

fn objects(all: &Objects) -> Objects {
    let mut objects = Objects {
        listed_kinds: all.listed_kinds.clone(),
        cluster_uid: all.cluster_uid.clone(),
        cilium: all.cilium.clone(),
        nodes: all.nodes.clone(),
        pools: all.pools.clone(),
        policies: all.policies.clone(),
        bgp: all.bgp.clone(),
        api_endpoints: all.api_endpoints.clone(),
        ..Objects::default()
    };
    // Each new Service changes the counts.
    for pool in objects.pools.values_mut() {
        (pool.conditions, pool.counts) = Default::default();
    }
    for policy in objects.policies.values_mut() {
        (policy.conditions, policy.counts) = Default::default();
    }
    objects.bgp.clusters.values_mut().for_each(|object| object.shown = ShownStatus::default());
    objects.bgp.peers.values_mut().for_each(|object| object.shown = ShownStatus::default());
    objects.bgp.advertisements.values_mut().for_each(|object| object.shown = ShownStatus::default());
    objects
}

fn host(all: &Host) -> Host {
    let LinkTable { links, selectable, .. } = &all.link_table;
    Host {
        link_table: LinkTable { links: links.clone(), selectable: selectable.clone(), ..LinkTable::default() },
        links: all.links.clone(),
        additional_links: all.additional_links.clone(),
        // Each pod's interface has a link-local address.
        addresses: all.addresses.iter().copied().filter(|ip| !is_ipv6_link_local(*ip)).collect(),
        tunnels: all.tunnels.clone(),
        gateways: all.gateways.clone(),
        forwarding: all.forwarding,
        uses_kube_proxy: all.uses_kube_proxy,
        cilium_first: all.cilium_first,
        ..Host::default()
    }
}

fn report(full: &NodeReport, knows_bgp: bool) -> NodeReport {
    let mut links = full.links.clone();
    // Each Router Advertisement extends the lifetimes.
    for prefix in links.iter_mut().flat_map(|link| &mut link.prefixes) {
        (prefix.valid_until, prefix.preferred_until) = (0, 0);
    }
    NodeReport {
        ready: full.ready,
        leaving: full.leaving,
        links,
        other_addresses: full.other_addresses.clone(),
        proxy: full.proxy,
        uses_kube_proxy: full.uses_kube_proxy,
        is_envoy_ready: full.is_envoy_ready,
        links_without_cilium: full.links_without_cilium.clone(),
        connectivity: full.connectivity.clone(),
        // Until the BGP objects have been listed, only the sessions show that BGP is in use.
        bgp_sessions: if knows_bgp { BTreeMap::new() } else { full.bgp_sessions.clone() },
        ..NodeReport::default()
    }
}
