//! Selects the nodes that advertise a VIP. Each node's routes and every report come from [`Advertisers::select`].
//!
//! A node never suspects itself of having failed. A suspicion can therefore only make a node advertise more routes, in
//! place of the suspected node.

use std::{collections::BTreeSet, sync::Arc};

use super::served::ServedAddress;
use crate::{
    election::{
        Verdicts,
        eligibility::{Ineligible, is_last_resort},
        ranking::{Fitness, Ranking},
        rendezvous::vip_rank,
    },
    state::{AdvertisedServices, BgpClusterConfig, ClusterState, NodeReport, Selector},
};

/// The nodes that may advertise routes over one session.
#[derive(Debug, Clone)]
pub(super) struct Advertisers<'s> {
    state: &'s ClusterState,
    verdicts: Arc<Verdicts>,
    /// The selected nodes that can serve traffic.
    eligible: BTreeSet<&'s str>,
    /// The eligible nodes that count toward `maxNodes`: those whose session is Established, or all if none is yet.
    counted: BTreeSet<&'s str>,
    /// The selected nodes that have only just become Suspect. For a passthrough VIP, they keep their place among the
    /// `maxNodes` advertisers, because an additional next hop would reset the connections that the router moves to it.
    suspects: BTreeSet<&'s str>,
    /// The selected nodes that are shutting down or not ready, but keep their routes because no BGPClusterConfig
    /// selects an eligible node.
    irreplaceable: BTreeSet<&'s str>,
    /// The nodes that advertise a VIP only if no other node can. See [`is_last_resort`].
    last_resorts: BTreeSet<&'s str>,
}

impl<'s> Advertisers<'s> {
    /// Returns the advertisers of `session`, which is a peer of `cluster`.
    pub(super) fn of_session(
        state: &'s ClusterState,
        verdicts: &Arc<Verdicts>,
        cluster: &BgpClusterConfig,
        session: &str,
    ) -> Self {
        let mut advertisers = Self::new(state, verdicts, &[&cluster.node_selector]);
        let is_established = |node: &&str| verdicts.node(node).sessions.contains(session);
        if advertisers.eligible.iter().chain(&advertisers.irreplaceable).any(is_established) {
            advertisers.counted.retain(is_established);
            advertisers.suspects.retain(is_established);
        }
        advertisers
    }

    /// Returns the advertisers through the hosts' routing daemons, for the BGPClusterConfigs with these names.
    pub(super) fn of_host_link(state: &'s ClusterState, verdicts: &Arc<Verdicts>, clusters: &[&String]) -> Self {
        let clusters = clusters.iter().filter_map(|name| state.objects.bgp.clusters.get(*name));
        let selectors: Vec<_> = clusters.map(|cluster| &cluster.node_selector).collect();
        // The routing daemon's sessions are unknown, so an excluded node may be the only one that has a session.
        Self { last_resorts: BTreeSet::new(), ..Self::new(state, verdicts, &selectors) }
    }

    fn new(state: &'s ClusterState, verdicts: &Arc<Verdicts>, selectors: &[&Selector]) -> Self {
        let [mut eligible, mut suspects, mut irreplaceable, mut last_resorts] = [const { BTreeSet::new() }; 4];
        for (name, node) in &state.objects.nodes {
            if !selectors.iter().any(|selector| selector.matches(&node.labels)) {
                continue;
            }
            let name = name.as_str();
            let Some(heartbeat) = state.membership.heartbeats().get(name) else { continue };
            match verdicts.node(name).eligibility {
                Ok(()) => _ = eligible.insert(name),
                Err(Ineligible::Leaving | Ineligible::NotReady) => _ = irreplaceable.insert(name),
                Err(_) => {}
            }
            if verdicts.node(name).is_briefly_suspect && heartbeat.report.ready && !heartbeat.report.leaving {
                suspects.insert(name);
            }
            if is_last_resort(node, selectors.iter().copied()) {
                last_resorts.insert(name);
            }
        }
        if has_eligible_node(state, verdicts) {
            irreplaceable.clear();
        }
        let verdicts = Arc::clone(verdicts);
        Self { state, verdicts, counted: eligible.clone(), eligible, suspects, irreplaceable, last_resorts }
    }

    /// Returns those of `nodes` that advertise `address` because of `entry`.
    pub(super) fn select(
        &self,
        nodes: impl IntoIterator<Item = &'s str>,
        address: &ServedAddress,
        entry: &AdvertisedServices,
    ) -> impl Iterator<Item = &'s str> {
        let mut best = None;
        nodes.into_iter().filter(move |node| {
            if !self.can_serve(node, address, entry) {
                return false;
            }
            let able = self.able(address, entry);
            if self.irreplaceable.contains(node) {
                return self.best(able.chain([*node]).collect(), address, entry).contains(node);
            }
            if !self.eligible.contains(node) {
                return false;
            }
            if entry.max_nodes.is_some() {
                return best.get_or_insert_with(|| self.best(able.collect(), address, entry)).contains(node);
            }
            // Without a limit, a node need not wait until it has reported its session.
            let fitness = self.fitness(node, address);
            fitness.has_no_drawback() || self.ranking(able, address).admits(fitness)
        })
    }

    /// Whether any of `nodes`, other than this node, is eligible to advertise routes.
    pub(super) fn include_other<'n>(&self, mut nodes: impl Iterator<Item = &'n str>) -> bool {
        nodes.any(|node| node != self.state.node_name && self.eligible.contains(node))
    }

    /// Returns the advertisers once this node is ready and all sessions are Established.
    pub(super) fn expected(mut self) -> Self {
        self.eligible.insert(&self.state.node_name);
        Self { counted: self.eligible.clone(), ..self }
    }

    fn can_serve(&self, node: &str, address: &ServedAddress, entry: &AdvertisedServices) -> bool {
        address.has_required_endpoints(node, entry)
            && !address.is_behind_partition(&self.verdicts.node(node).reachability)
    }

    /// Returns the nodes that compete for `address`.
    fn able(&self, address: &ServedAddress, entry: &AdvertisedServices) -> impl Iterator<Item = &'s str> {
        let suspects = address.needs.is_passthrough.then_some(&self.suspects).into_iter().flatten();
        let nodes = self.counted.iter().chain(suspects).copied();
        nodes.filter(|node| self.can_serve(node, address, entry) && !self.may_have_withdrawn(node, address))
    }

    /// Whether `node` may have withdrawn its route to `address`, although its last known report says otherwise.
    ///
    /// Only its Lease tells whether a node without an agent has left or is restarting. A passthrough VIP relies on the
    /// retained route nevertheless, because an additional next hop would reset connections.
    fn may_have_withdrawn(&self, node: &str, address: &ServedAddress) -> bool {
        if self.verdicts.is_watch_confirmed || address.needs.is_passthrough {
            return false;
        }
        !self.verdicts.node(node).agent.is_running()
    }

    /// Selects up to `maxNodes` of the nodes in `able`. Rendezvous hashing spreads the VIPs over the nodes.
    fn best(&self, mut able: Vec<&'s str>, address: &ServedAddress, entry: &AdvertisedServices) -> Vec<&'s str> {
        let ranking = self.ranking(able.iter().copied(), address);
        able.retain(|node| ranking.admits(self.fitness(node, address)));
        able.sort_by_cached_key(|node| vip_rank(address.needs.vip, node));
        able.truncate(entry.max_nodes.unwrap_or(usize::MAX));
        able
    }

    fn ranking(&self, able: impl Iterator<Item = &'s str>, address: &ServedAddress) -> Ranking {
        Ranking::of(able.map(|node| self.fitness(node, address)), address.needs)
    }

    fn fitness(&self, node: &str, address: &ServedAddress) -> Fitness {
        let (verdict, unreported) = (self.verdicts.node(node), NodeReport::default());
        let report = self.state.membership.report_of(node).unwrap_or(&unreported);
        Fitness::of(report, verdict, address.needs, self.last_resorts.contains(node))
            .as_next_hop(address.needs, verdict.is_bgp_connecting)
    }
}

/// Whether any BGPClusterConfig selects a node that can serve traffic.
fn has_eligible_node(state: &ClusterState, verdicts: &Verdicts) -> bool {
    state.objects.nodes.iter().any(|(name, node)| {
        state.objects.bgp.clusters.values().any(|cluster| cluster.node_selector.matches(&node.labels))
            && verdicts.node(name).eligibility.is_ok()
    })
}
