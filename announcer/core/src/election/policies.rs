//! Applies the L2AnnouncementPolicies: which of them select a VIP, and which nodes and interfaces they allow for it.
//! Nothing here depends on the nodes' health.

use std::{collections::BTreeSet, net::IpAddr, sync::LazyLock};

use ipnet::IpNet;

use super::{Reason, local_endpoints::serving_nodes};
use crate::state::{
    ClusterState, LinkReport, NamedService, NodeName, Policy, VipServices, bgp_selection,
    link_pattern::LinkPattern,
    segments::{is_in_subnet, is_subnet},
};

/// The default policy, used when no L2AnnouncementPolicy exists: any node may announce the load balancer IPs of any
/// Service, except those that are [routed](is_routed).
static ANNOUNCE_ALL: LazyLock<Policy> = LazyLock::new(|| Policy { load_balancer_ips: true, ..Policy::default() });

/// The facts about a VIP that determine its candidates. Most VIPs of a cluster have the same.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Selection {
    /// Indices of the policies that select a Service of the VIP.
    policies: Vec<usize>,
    /// Indices of the subnets that contain the VIP.
    networks: Vec<usize>,
    /// The nodes that can serve the VIP, or `None` for all. See [`serving_nodes`].
    serving: Option<BTreeSet<NodeName>>,
    pub(super) is_passthrough: bool,
    /// Whether the VIP belongs to a Cilium Gateway or Ingress.
    pub(super) is_gateway: bool,
}

impl Selection {
    /// Whether the VIP is on-link on no node. It is then routed to the LAN, and any interface may announce it.
    pub(super) fn is_off_link(&self) -> bool {
        self.networks.is_empty()
    }

    pub(super) fn can_be_served_by(&self, node: &str) -> bool {
        self.serving.as_ref().is_none_or(|serving| serving.contains(node))
    }
}

pub(super) struct CompiledPolicy<'a> {
    pub(super) policy: &'a Policy,
    /// Interface name patterns. Invalid patterns are omitted and match nothing; the policy's status reports them.
    pub(super) interfaces: Vec<LinkPattern>,
}

impl<'a> CompiledPolicy<'a> {
    pub(super) fn new(policy: &'a Policy) -> Self {
        Self { policy, interfaces: policy.interfaces.iter().filter_map(|text| LinkPattern::parse(text).ok()).collect() }
    }

    /// Whether the policy selects a Service, and announces the kind of IP that `vip` is for it.
    fn selects(&self, NamedService { name, service }: NamedService<'_>, vip: IpAddr) -> bool {
        let Policy { external_ips, load_balancer_ips, service_selector, .. } = self.policy;
        let is_external_ip = service.external_ips.contains(&vip);
        let is_load_balancer_ip = !is_external_ip || service.has_ingress_ip(vip);
        let is_announced = (*external_ips && is_external_ip) || (*load_balancer_ips && is_load_balancer_ip);
        // Most policies have no selector, and building the labels is slow.
        is_announced && (service_selector.is_empty() || service_selector.matches(&service.selectable_labels(name)))
    }

    pub(super) fn allows_link(&self, link: &str) -> bool {
        self.policy.interfaces.is_empty() || self.interfaces.iter().any(|pattern| pattern.matches(link))
    }
}

/// The policies and subnets of a cluster. A [`Selection`] is valid for as long as the configuration stays the same.
pub(crate) struct PolicyIndex<'a> {
    pub(super) state: &'a ClusterState,
    policies: Vec<CompiledPolicy<'a>>,
    /// The subnets of all reported interfaces.
    networks: Vec<IpNet>,
}

impl<'a> PolicyIndex<'a> {
    pub(crate) fn new(state: &'a ClusterState) -> Self {
        // Without any policy, a pool is enough to get a VIP announced. The first policy replaces this default.
        let any_policy = state.objects.policies.is_empty().then_some(&*ANNOUNCE_ALL);
        let policies = state
            .objects
            .policies
            .values()
            .chain(any_policy)
            .filter(|policy| policy.load_balancer_ips || policy.external_ips)
            .map(CompiledPolicy::new)
            .collect();
        // No report lists an interface that has just been selected, but its VIPs must not be probed on another one.
        let additional = state.host.additional_links.iter().filter_map(|name| state.host.links.get(name));
        let networks: BTreeSet<IpNet> = state
            .membership
            .all_links()
            .flat_map(LinkReport::networks)
            .chain(additional.flat_map(|link| state.networks_of(link)))
            .filter(is_subnet)
            .collect();
        Self { state, policies, networks: networks.into_iter().collect() }
    }

    /// Applies the policies to a VIP.
    ///
    /// # Errors
    /// Fails if no Service uses the VIP, or if no policy selects any of its Services.
    pub(super) fn select(&self, on_vip: &VipServices<'_>) -> Result<Selection, Reason> {
        let VipServices { vip, services, .. } = on_vip;
        if services.is_empty() {
            return Err(Reason::NoService);
        }
        let networks: Vec<_> = (0..self.networks.len()).filter(|at| is_in_subnet(&self.networks[*at], *vip)).collect();
        if self.state.objects.policies.is_empty() && networks.is_empty() && is_routed(on_vip) {
            return Err(Reason::NoPolicy);
        }
        let mut policies = Vec::new();
        for (index, compiled) in self.policies.iter().enumerate() {
            if services.iter().any(|service| compiled.selects(service.named(), *vip))
                && compiled.policy.pools.contains(on_vip.state(), *vip)
            {
                policies.push(index);
            }
        }
        if policies.is_empty() {
            return Err(Reason::NoPolicy);
        }
        Ok(Selection {
            policies,
            networks,
            serving: serving_nodes(on_vip),
            is_passthrough: on_vip.is_passthrough(),
            is_gateway: services.iter().any(|service| service.spec.is_cilium_proxy()),
        })
    }

    /// Returns the policies that select a VIP.
    pub(super) fn of_vip(&self, selection: &Selection) -> impl Iterator<Item = &CompiledPolicy<'a>> {
        selection.policies.iter().map(|index| &self.policies[*index])
    }

    /// Returns the policies that select both a VIP and `node`. There are none if the Node object is missing.
    pub(super) fn of_node(&self, selection: &Selection, node: &str) -> impl Iterator<Item = &CompiledPolicy<'a>> {
        let object = self.state.objects.nodes.get(node);
        self.of_vip(selection)
            .filter(move |compiled| object.is_some_and(|object| compiled.policy.node_selector.matches(&object.labels)))
    }

    /// Returns the interfaces of `node` on which a policy allows announcing `vip`, whether they work or not.
    pub(super) fn allowed_links(
        &self,
        vip: IpAddr,
        selection: &Selection,
        node: &str,
    ) -> impl Iterator<Item = &'a LinkReport> {
        self.state.membership.links_of(node).iter().filter(move |link| {
            (selection.is_off_link() || link.is_on_link(vip))
                && self.of_node(selection, node).any(|policy| policy.allows_link(&link.name))
        })
    }

    /// Returns the local interfaces with carrier, or else those without, on which a policy allows announcing `vip`.
    /// Ignores this node's eligibility, because a leader must keep answering until another node takes over.
    pub(super) fn own_links(&self, vip: IpAddr, selection: &Selection, has_carrier: bool) -> BTreeSet<String> {
        self.state
            .host
            .links
            .values()
            .filter(|link| link.up == has_carrier && link.attached.is_some())
            .filter(|link| selection.is_off_link() || self.state.is_on_link(link, vip))
            .filter(|link| self.of_vip(selection).any(|policy| policy.allows_link(&link.name)))
            .map(|link| link.name.clone())
            .collect()
    }
}

/// Whether an off-link VIP is selected for BGP, so that no client resolves it by ARP or NDP.
fn is_routed(on_vip: &VipServices<'_>) -> bool {
    let state = on_vip.state();
    if bgp_selection::is_selected(state, on_vip.vip, &on_vip.lease.services) {
        return true;
    }
    // An agent can hold its first election before it has listed the BGP objects.
    !state.objects.knows_bgp()
        && state.leader(on_vip.vip).node.is_none()
        && state.membership.reports().any(|(_, report)| !report.bgp_sessions.is_empty())
}
