//! A test cluster in which each node runs its own election, for tests of timers and of nodes that disagree.
//!
//! Probe verdicts and peer updates arrive within one step. Claims are never recorded in Leases, so only the peer
//! protocol spreads them.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use super::{
    Election, Reason,
    fixtures::{NodeCount, VipWithPods, at, become_node, node, place_pods, report, state, vip},
    tests::NOW,
};
use crate::plan::Plan;
use crate::state::{
    ClusterState, DatapathHealth, Liveness, Moment, NodeReport, Peer, Peering, StateEvent, WatchUpdate, event::Lease,
};

const STEP: Duration = Duration::from_millis(50);

/// Records that the node with index `by` took over the VIP with index `vip`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Failover {
    pub(super) vip: usize,
    pub(super) by: usize,
    pub(super) reason: Reason,
    /// Milliseconds since the start of [`Cluster::run`].
    pub(super) after_ms: u128,
}

pub(super) struct Cluster {
    pub(super) states: Vec<ClusterState>,
    pub(super) elections: Vec<Election>,
    plans: Vec<Plan>,
    /// Pairs of (observer, peer) in which the observer considers the peer dead.
    pub(super) unreachable: BTreeSet<(usize, usize)>,
    /// Nodes that are powered off.
    pub(super) off: BTreeSet<usize>,
    /// Nodes that report that their interface is down, although they still answer probes.
    pub(super) without_carrier: BTreeSet<usize>,
    /// Nodes that report a second interface in the same subnet, which is down.
    pub(super) with_unplugged_nic: BTreeSet<usize>,
    pub(super) has_api_server: bool,
    pub(super) now: Moment,
}

impl Cluster {
    /// Builds a cluster in which all nodes know the same leaders and pods.
    pub(super) fn new(NodeCount(nodes): NodeCount, vips: &[VipWithPods<'_>]) -> Self {
        let without_pods: Vec<_> = vips.iter().map(|with_pods| with_pods.vip).collect();
        let view_of = |n: usize| {
            let mut state = state(NodeCount(nodes), &without_pods, at(NOW));
            become_node(&mut state, n);
            for (index, vip) in vips.iter().enumerate() {
                place_pods(&mut state, index, vip.pod_nodes, at(NOW));
            }
            state
        };
        Self {
            states: (0..nodes).map(view_of).collect(),
            elections: vec![Election::default(); nodes],
            plans: (0..nodes).map(|_| Plan::default()).collect(),
            unreachable: BTreeSet::new(),
            off: BTreeSet::new(),
            without_carrier: BTreeSet::new(),
            with_unplugged_nic: BTreeSet::new(),
            has_api_server: true,
            now: at(NOW),
        }
    }

    /// Applies a change of Kubernetes objects to every node's state.
    pub(super) fn edit(&mut self, change: impl Fn(&mut ClusterState, Moment)) {
        for state in &mut self.states {
            change(state, self.now);
            state.mark_all();
        }
    }

    pub(super) fn place_pods(&mut self, service: usize, nodes: &[usize]) {
        self.edit(|state, now| place_pods(state, service, nodes, now));
    }

    pub(super) fn split(&mut self, a: usize, b: usize) {
        self.unreachable.extend([(a, b), (b, a)]);
    }

    /// Powers off node `n`. All other nodes notice at once.
    pub(super) fn power_off(&mut self, n: usize) {
        self.off.insert(n);
        self.unreachable.extend((0..self.states.len()).map(|observer| (observer, n)));
    }

    pub(super) fn heal(&mut self) {
        self.off.clear();
        self.unreachable.clear();
    }

    /// Returns the running nodes that announce the VIP with index `n`.
    pub(super) fn announcers(&self, n: usize) -> Vec<usize> {
        self.running().filter(|node| !self.elections[*node].vips[&vip(n)].leader_links.is_empty()).collect()
    }

    /// Runs the cluster for `millis`, and returns all failovers in that time.
    pub(super) fn run(&mut self, millis: u64) -> Vec<Failover> {
        let (start, mut failovers) = (self.now, Vec::new());
        while self.now.since(start) < Duration::from_millis(millis) {
            for n in self.running().collect::<Vec<_>>() {
                self.deliver_events(n);
                let after_ms = self.now.since(start).as_millis();
                failovers.extend(self.elect(n).into_iter().map(|(vip, reason)| Failover {
                    vip,
                    by: n,
                    reason,
                    after_ms,
                }));
            }
            self.now.0 += STEP;
        }
        failovers
    }

    fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.states.len()).filter(|n| !self.off.contains(n))
    }

    fn report_of(&self, n: usize) -> NodeReport {
        self.states[n].membership.own_report().cloned().unwrap_or_else(|| report(n))
    }

    fn deliver_events(&mut self, n: usize) {
        let others = (0..self.states.len()).filter(|other| *other != n);
        let liveness = |other| if self.unreachable.contains(&(n, other)) { Liveness::Dead } else { Liveness::Alive };
        let datapath = |other| {
            let since = self.states[n].membership.datapath_of(&node(other)).silent_since.unwrap_or(self.now);
            let silent_since = Some(since).filter(|_| liveness(other) == Liveness::Dead);
            (node(other), DatapathHealth { liveness: liveness(other), silent_since, ..DatapathHealth::default() })
        };
        let peer = |other: usize| {
            let node_update = Some(Arc::new(self.states[other].node_update(&self.report_of(other))));
            (node(other), Peer { agent: liveness(other), node_update, address: None })
        };
        let mut events = vec![
            StateEvent::Datapaths(others.clone().map(datapath).collect()),
            StateEvent::Peers(Peering { error: None, peers: others.map(peer).collect() }),
        ];
        if self.has_api_server && self.now.0.as_millis().is_multiple_of(10_000) {
            events.extend(self.running().map(|other| {
                let (report, renew_time) = (self.report_of(other), self.now.0.as_secs().to_string());
                let lease = Lease::Node { node: node(other), report, resource_version: String::new(), renew_time };
                StateEvent::Leases(WatchUpdate::Apply(String::new(), lease))
            }));
        }
        events.into_iter().for_each(|event| _ = self.states[n].apply(event, self.now));
    }

    /// Runs the election on node `n`, claims the VIPs that it takes over, and returns them.
    fn elect(&mut self, n: usize) -> Vec<(usize, Reason)> {
        let (state, election) = (&mut self.states[n], &mut self.elections[n]);
        self.plans[n].reconcile(state, self.now);
        election.clone_from(self.plans[n].election());
        let mut report = NodeReport { reachability: election.reachability.clone(), ..report(n) };
        report.links[0].up = !self.without_carrier.contains(&n);
        if self.with_unplugged_nic.contains(&n) {
            let mut spare = report.links[0].clone();
            (spare.name, spare.up) = ("eth9".to_owned(), false);
            report.links.push(spare);
        }
        state.set_own_report(&report);
        let mut taken = Vec::new();
        for (index, (vip, decision)) in
            election.vips.iter().enumerate().filter(|(_, (_, decision))| decision.take_over.is_ok())
        {
            let (vip, node, term) = (*vip, node(n), decision.term);
            state.apply(StateEvent::LeaderClaimed { vip, node, term }, self.now);
            taken.push((index, decision.reason));
        }
        taken
    }
}
