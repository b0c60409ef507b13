//! Selects the nodes that advertise a VIP. Each node's routes and every report come from [`Advertisers::select`].
//!
//! A node never suspects itself of having failed. A suspicion can therefore only make a node advertise more routes, in
//! place of the suspected node.

use std::collections::BTreeSet;

use super::routes::ServedAddress;
use crate::{
    election::{
        delays::brief_suspicions,
        eligibility::{Ineligible, is_last_resort, may_lead},
        ranking::{Fitness, Ranking},
        rendezvous::vip_rank,
    },
    state::{AdvertisedServices, BgpClusterConfig, ClusterState, Moment, ReportedSession, Selector},
};

/// The nodes that may advertise routes over one session.
#[derive(Debug)]
pub(super) struct Advertisers<'s> {
    state: &'s ClusterState,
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
    /// Whether this node would have learned that a node withdrew its routes before its agent exited.
    is_watch_confirmed: bool,
}

impl<'s> Advertisers<'s> {
    /// Returns the advertisers of `session`, which is a peer of `cluster`.
    pub(super) fn of_session(state: &'s ClusterState, cluster: &BgpClusterConfig, session: &str, now: Moment) -> Self {
        let mut advertisers = Self::new(state, &[&cluster.node_selector], now);
        if advertisers
            .eligible
            .iter()
            .chain(&advertisers.irreplaceable)
            .any(|node| is_established(state, node, session))
        {
            advertisers.counted.retain(|node| is_established(state, node, session));
            advertisers.suspects.retain(|node| is_established(state, node, session));
        }
        advertisers
    }

    /// Returns the advertisers through the hosts' routing daemons, for the BGPClusterConfigs with these names.
    pub(super) fn of_host_link(state: &'s ClusterState, clusters: &[&String], now: Moment) -> Self {
        let clusters = clusters.iter().filter_map(|name| state.objects.bgp.clusters.get(*name));
        let selectors: Vec<_> = clusters.map(|cluster| &cluster.node_selector).collect();
        // The routing daemon's sessions are unknown, so an excluded node may be the only one that has a session.
        Self { last_resorts: BTreeSet::new(), ..Self::new(state, &selectors, now) }
    }

    fn new(state: &'s ClusterState, selectors: &[&Selector], now: Moment) -> Self {
        let [mut eligible, mut suspects, mut irreplaceable, mut last_resorts] = [const { BTreeSet::new() }; 4];
        let briefly_suspect: BTreeSet<&str> = brief_suspicions(state, now).map(|(node, _)| node).collect();
        for (name, node) in &state.objects.nodes {
            if !selectors.iter().any(|selector| selector.matches(&node.labels)) {
                continue;
            }
            let name = name.as_str();
            let Some(heartbeat) = state.membership.heartbeats().get(name) else { continue };
            match may_lead(state, name, now) {
                Ok(_) => _ = eligible.insert(name),
                Err(Ineligible::Leaving | Ineligible::NotReady) => _ = irreplaceable.insert(name),
                Err(_) => {}
            }
            if briefly_suspect.contains(name) && heartbeat.report.ready && !heartbeat.report.leaving {
                suspects.insert(name);
            }
            if is_last_resort(node, selectors.iter().copied()) {
                last_resorts.insert(name);
            }
        }
        if has_eligible_node(state, now) {
            irreplaceable.clear();
        }
        let is_watch_confirmed = state.membership.is_watch_confirmed(now);
        Self { state, counted: eligible.clone(), eligible, suspects, irreplaceable, last_resorts, is_watch_confirmed }
    }

    /// Returns those of `nodes` that advertise `address` because of `entry`.
    pub(super) fn select(
        &self,
        nodes: impl IntoIterator<Item = &'s str>,
        address: &ServedAddress<'_>,
        entry: &AdvertisedServices,
    ) -> impl Iterator<Item = &'s str> {
        let mut best = None;
        nodes.into_iter().filter(move |node| {
            if !address.can_be_served_by(node, entry) {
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

    /// Returns the nodes that compete for `address`.
    fn able(&self, address: &ServedAddress<'_>, entry: &AdvertisedServices) -> impl Iterator<Item = &'s str> {
        let suspects = address.needs.is_passthrough.then_some(&self.suspects).into_iter().flatten();
        let nodes = self.counted.iter().chain(suspects).copied();
        nodes.filter(|node| address.can_be_served_by(node, entry) && !self.may_have_withdrawn(node, address))
    }

    /// Whether `node` may have withdrawn its route to `address`, although its last known report says otherwise.
    ///
    /// Only its Lease tells whether a node without an agent has left or is restarting. A passthrough VIP relies on the
    /// retained route nevertheless, because an additional next hop would reset connections.
    fn may_have_withdrawn(&self, node: &str, address: &ServedAddress<'_>) -> bool {
        if self.is_watch_confirmed || address.needs.is_passthrough {
            return false;
        }
        !self.state.membership.agent_state(node).is_running()
    }

    /// Selects up to `maxNodes` of the nodes in `able`. Rendezvous hashing spreads the VIPs over the nodes.
    fn best(&self, mut able: Vec<&'s str>, address: &ServedAddress<'_>, entry: &AdvertisedServices) -> Vec<&'s str> {
        let ranking = self.ranking(able.iter().copied(), address);
        able.retain(|node| ranking.admits(self.fitness(node, address)));
        able.sort_by_cached_key(|node| vip_rank(address.ip, node));
        able.truncate(entry.max_nodes.unwrap_or(usize::MAX));
        able
    }

    fn ranking(&self, able: impl Iterator<Item = &'s str>, address: &ServedAddress<'_>) -> Ranking {
        Ranking::of(able.map(|node| self.fitness(node, address)), address.needs)
    }

    fn fitness(&self, node: &str, address: &ServedAddress<'_>) -> Fitness {
        let is_connecting = self.state.membership.report_of(node).is_some_and(|report| report.is_bgp_connecting);
        Fitness::of(self.state, node, address.needs, self.last_resorts.contains(node))
            .as_next_hop(address.needs, is_connecting)
    }
}

fn is_established(state: &ClusterState, node: &str, session: &str) -> bool {
    state
        .membership
        .heartbeats()
        .get(node)
        .is_some_and(|heartbeat| heartbeat.report.bgp_sessions.get(session) == Some(&ReportedSession::Established))
}

/// Whether any BGPClusterConfig selects a node that can serve traffic.
fn has_eligible_node(state: &ClusterState, now: Moment) -> bool {
    state.objects.nodes.iter().any(|(name, node)| {
        state.objects.bgp.clusters.values().any(|cluster| cluster.node_selector.matches(&node.labels))
            && may_lead(state, name, now).is_ok()
    })
}
