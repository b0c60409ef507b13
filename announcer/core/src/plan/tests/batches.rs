//! Tests of which VIPs a change makes a reconcile plan.

use super::*;
use crate::{
    election::fixtures::{NodeCount, Vip, at, node, place_pods, port, service, state, vip, vip_lease},
    names,
    state::{
        DatapathHealth, Lease, Liveness, NodeState, Pool, PoolCounts, Preferred, Protocol, Selector, Service,
        StateEvent, WatchUpdate,
    },
};

/// The state and the plan of n0, in a cluster of three nodes. n1 is the leader for three VIPs, whose pods are on n1 and
/// n2.
struct Agent {
    state: ClusterState,
    plan: Plan,
}

impl Agent {
    fn new() -> Self {
        let mut agent = Self { state: state(NodeCount(3), &[Vip::with_leader(1); 3], at(100)), plan: Plan::default() };
        (0..3).for_each(|n| place_pods(&mut agent.state, n, &[1, 2], at(100)));
        assert_eq!(agent.reconcile(), vips([0, 1, 2]));
        assert_eq!(agent.reconcile(), vips([]));
        agent
    }

    /// Returns the VIPs of the batch.
    fn reconcile(&mut self) -> BTreeSet<IpAddr> {
        self.plan.reconcile(&mut self.state, at(100)).vips
    }

    fn apply(&mut self, event: StateEvent) -> BTreeSet<IpAddr> {
        self.state.apply(event, at(100));
        self.reconcile()
    }

    fn successions(&self) -> BTreeSet<IpAddr> {
        self.plan.election.vips.iter().filter(|(_, decision)| decision.take_over.is_ok()).map(|(vip, _)| *vip).collect()
    }
}

fn vips<const N: usize>(numbers: [usize; N]) -> BTreeSet<IpAddr> {
    numbers.map(vip).into()
}

fn lease(n: usize, holder: Option<usize>, term: u64) -> StateEvent {
    let lease = Lease::Vip { ip: vip(n), lease: vip_lease(n, holder, term) };
    StateEvent::Leases(WatchUpdate::Apply(names::vip_lease(vip(n)), lease))
}

#[test]
fn new_service_plans_only_its_vip() {
    let mut agent = Agent::new();
    let new = Service { load_balancer: true, ports: vec![port(Protocol::Tcp)], ..Service::default() };
    assert_eq!(agent.apply(StateEvent::Services(WatchUpdate::Apply(service(3), new))), vips([]));
    assert_eq!(agent.apply(lease(3, None, 0)), vips([3]));
    assert_eq!(agent.apply(lease(3, Some(2), 1)), vips([3]));
    assert_eq!(agent.plan.forwarding.vips[&vip(3)].leader.as_deref(), Some("n2"));
}

#[test]
fn endpoint_change_plans_only_vips_of_its_service() {
    let mut agent = Agent::new();
    let second = Lease::Vip { ip: vip(7), lease: vip_lease(1, Some(1), 1) };
    assert!(
        agent.apply(StateEvent::Leases(WatchUpdate::Apply(names::vip_lease(vip(7)), second))).is_subset(&vips([1, 7]))
    );
    place_pods(&mut agent.state, 1, &[0, 1], at(100));
    assert_eq!(agent.reconcile(), vips([1, 7]));
}

#[test]
fn pool_status_update_plans_no_vip() {
    let mut agent = Agent::new();
    let mut apply = |pool| agent.apply(StateEvent::Pools(WatchUpdate::Apply("lan".to_owned(), pool)));
    assert_eq!(apply(Pool::default()), vips([0, 1, 2]));
    assert_eq!(apply(Pool { counts: Some(PoolCounts::default()), ..Pool::default() }), vips([]));
}

#[test]
fn node_failure_plans_all_vips_without_resolving_them() {
    let mut agent = Agent::new();
    let before = agent.plan.forwarding.services.clone();
    let health = |liveness| DatapathHealth { liveness, ..DatapathHealth::default() };
    let verdicts = [(node(1), health(Liveness::Alive)), (node(2), health(Liveness::Dead))];
    agent.state.apply(StateEvent::Datapaths(verdicts.into()), at(100));
    agent.plan.resolve(&mut agent.state, at(100));
    assert!(agent.state.pending.is_empty(), "{:?}", agent.state.pending);
    assert_eq!(agent.reconcile(), vips([0, 1, 2]));
    assert_eq!(agent.plan.forwarding.nodes["n2"].state, Some(NodeState::Suspect));
    assert!(before.iter().all(|(frontend, backend)| Arc::ptr_eq(backend, &agent.plan.forwarding.services[frontend])));
}

/// The node's agent had stopped before the node failed. Resolving all Services would delay the first gratuitous ARP.
#[test]
fn unsynced_node_marks_its_frontends_without_resolving_them() {
    let mut agent = Agent::new();
    place_pods(&mut agent.state, 0, &[1], at(100));
    agent.reconcile();
    let (settings, unsynced) = (ElectionSettings::default(), BTreeSet::from([node(2)]));
    // Without an event, only another resolution would find this change.
    agent.state.objects.services.get_mut(&service(1)).unwrap().ports.clear();
    for expected in [vips([0, 1, 2]), vips([])] {
        agent.plan.resolve(&mut agent.state, at(100));
        let options = PlanOptions { unsynced: &unsynced, ..options(&settings) };
        assert_eq!(agent.plan.update(&mut agent.state, options, at(100)).vips, expected);
    }
    let marked = agent.plan.forwarding.unsynced_frontends.iter().map(|frontend| frontend.vip);
    assert_eq!(marked.collect::<BTreeSet<_>>(), vips([1, 2]));
}

#[test]
fn recorded_lease_starts_failback_of_next_vip() {
    let mut agent = Agent::new();
    let selector = Selector { match_labels: [("role".to_owned(), "edge".to_owned())].into(), ..Selector::default() };
    agent.state.objects.nodes.get_mut(&node(0)).unwrap().labels.clone_from(&selector.match_labels);
    let policy = agent.state.objects.policies.get_mut("all").unwrap();
    (policy.preferred, policy.fail_back) = (vec![Preferred { weight: 1, selector }], true);
    agent.reconcile();
    for n in 0..3 {
        assert_eq!(agent.successions(), vips([n]));
        assert_eq!(agent.apply(StateEvent::LeaderClaimed { vip: vip(n), node: node(0), term: 2 }), vips([n]));
        assert_eq!(agent.successions(), vips([]), "the Lease does not record the claim yet");
        assert_eq!(agent.apply(lease(n, Some(0), 2)), vips([n, (n + 1).min(2)]));
    }
    assert_eq!(agent.successions(), vips([]));
}
