use proptest::prelude::*;

use super::*;
use crate::state::{
    ClusterState, DatapathHealth, Heartbeat, Liveness, NodeUpdate,
    event::Delivery,
    fixtures::{Observer, VIP, at, dead, report},
};

fn state(holder: &str, term: u64) -> ClusterState {
    let mut state = ClusterState::new("n1");
    state.objects.vip_leases.insert(VIP, VipLease { holder: Some(holder.to_owned()), term, ..VipLease::default() });
    state
}

#[test]
fn leadership_claim_with_higher_term_wins_and_vip_lease_breaks_ties() {
    let mut state = state("n1", 3);
    assert!(!state.observe_claim(VIP, "n2", 3, at(0)));
    assert_eq!(state.leader(VIP), Leadership { node: Some("n1"), term: 3 });
    assert!(state.observe_claim(VIP, "n3", 4, at(0)));
    assert!(state.observe_claim(VIP, "n2", 4, at(0)), "the first node by name wins, regardless of arrival order");
    assert!(!state.observe_claim(VIP, "n3", 4, at(0)));
    assert_eq!(state.leader(VIP), Leadership { node: Some("n2"), term: 4 });
    state.objects.vip_leases.insert(VIP, VipLease { holder: Some("n3".to_owned()), term: 4, ..VipLease::default() });
    assert_eq!(state.leader(VIP), Leadership { node: Some("n3"), term: 4 });
}

#[test]
fn leader_learned_from_peer_is_kept_until_vip_lease_is_updated() {
    let mut state = state("n1", 3);
    state.observe_claim(VIP, "n2", 4, at(0));
    state.claims.prune(&state.objects, at(3_600));
    assert_eq!(state.leader(VIP), Leadership { node: Some("n2"), term: 4 });
    state.objects.vip_leases.insert(VIP, VipLease { holder: Some("n2".to_owned()), term: 4, ..VipLease::default() });
    state.claims.prune(&state.objects, at(59));
    assert!(!state.claims.unrecorded().is_empty());
    state.claims.prune(&state.objects, at(60));
    assert!(state.claims.unrecorded().is_empty());
}

#[test]
fn vip_keeps_its_leader_when_its_lease_is_recreated() {
    let mut state = state("n2", 7);
    state.claims.keep_leader_of_deleted_lease(&state.objects, VIP, at(0));
    state.objects.vip_leases.insert(VIP, VipLease::default());
    assert_eq!(state.leader(VIP), Leadership { node: Some("n2"), term: 7 });
}

#[test]
fn manual_edit_of_vip_lease_does_not_change_leader() {
    for (holder, term) in [(Some("n9"), 7), (Some("n9"), 0), (None, 0), (Some("n2"), 3)] {
        let mut state = state("n2", 7);
        let edited = VipLease { holder: holder.map(str::to_owned), term, ..VipLease::default() };
        state.apply_vip_lease(VIP, edited, Delivery::Watch, at(0));
        assert_eq!(state.leader(VIP), Leadership { node: Some("n2"), term: 7.max(term + 1) }, "{holder:?} {term}");
    }
    let mut state = state("n2", 7);
    state.apply_vip_lease(VIP, VipLease { term: 7, ..VipLease::default() }, Delivery::Watch, at(0));
    assert_eq!(
        state.leader(VIP),
        Leadership { node: None, term: 7 },
        "a Lease without a holder in the same term releases the VIP"
    );
}

#[test]
fn record_of_recent_vip_failover_by_another_node_expires() {
    let mut state = state("n2", 7);
    state.observe_claim(VIP, "n3", 8, at(10));
    assert!(
        state.claims.expire_recent_failovers(at(10)).is_empty() && state.claims.recent_failovers.contains_key(&VIP)
    );
    assert!(state.claims.expire_recent_failovers(at(3_600)) == [VIP] && state.claims.recent_failovers.is_empty());
    state.observe_claim(VIP, "n1", 9, at(3_600));
    assert!(state.claims.recent_failovers.is_empty(), "a failover by this node itself is not recorded");
}

#[test]
fn unreachable_node_stays_eligible_as_leader_if_it_just_claimed_vip() {
    let mut state = state("n1", 7);
    state.membership.insert_heartbeat("n2".to_owned(), Heartbeat::default());
    state
        .membership
        .datapaths_mut()
        .insert("n2".to_owned(), DatapathHealth { liveness: Liveness::Dead, ..DatapathHealth::default() });
    assert!(!state.membership.may_be_alive("n2", at(0)));
    state.observe_claim(VIP, "n2", 8, at(0));
    assert!(
        state.membership.may_be_alive("n2", at(0)) && !state.membership.is_alive("n2", at(0)),
        "n2 may be the leader, but this node sends it no new flows"
    );
}

#[test]
fn lease_holder_wins_when_two_nodes_claim_vip_in_same_election_term() {
    let mut winner = state("n1", 7);
    assert!(winner.observe_datapath_claim(VIP, "n2", 7, at(0)));
    assert_eq!(winner.leader(VIP), Leadership { node: Some("n1"), term: 8 });
    let mut loser = state("n2", 7);
    assert!(!loser.observe_datapath_claim(VIP, "n2", 7, at(0)));
    assert_eq!(loser.leader(VIP), Leadership { node: Some("n2"), term: 7 });
}

fn held(holder: Option<&str>, term: u64) -> VipLease {
    VipLease { holder: holder.map(str::to_owned), term, ..VipLease::default() }
}

fn claiming(term: u64) -> NodeUpdate {
    NodeUpdate { report: report(2), claims: [(VIP, term)].into(), ..NodeUpdate::default() }
}

fn relaying(leader: &str, term: u64) -> NodeUpdate {
    let relayed_claims = [(VIP, (leader.to_owned(), term))].into();
    NodeUpdate { report: report(2), relayed_claims, ..NodeUpdate::default() }
}

#[test]
fn peers_relay_leadership_claim_until_vip_lease_records_it() {
    let mut n1 = Observer::start();
    n1.write_vip_lease(held(Some("n1"), 7));
    n1.receive(Some(claiming(8)));
    assert!(n1.state.node_update(&report(1)).relayed_claims.is_empty());
    assert!(n1.receive(Some(NodeUpdate { report: report(2), ..NodeUpdate::default() })).reconciles());
    n1.run_until(600);
    assert_eq!(n1.state.leader(VIP), Leadership { node: Some("n2"), term: 8 });
    assert_eq!(n1.state.node_update(&report(2)), relaying("n2", 8));
    n1.write_vip_lease(held(Some("n2"), 8));
    assert!(n1.state.node_update(&report(1)).relayed_claims.is_empty());
}

#[test]
fn restarted_agent_recovers_its_vip_leadership_from_peers() {
    for holder in ["n1", "n2"] {
        let mut n1 = Observer::start();
        n1.write_vip_lease(held(Some(holder), 6));
        assert!(n1.receive(Some(relaying("n1", 8))).needs_snapshot);
        assert_eq!(n1.state.node_update(&report(2)), claiming(8));
        n1.write_vip_lease(held(None, 8));
        assert!(n1.state.node_update(&report(1)).claims.is_empty());
    }
}

#[test]
fn leadership_claim_relayed_by_third_node_does_not_prove_leader_is_alive() {
    let mut n1 = Observer::start();
    n1.probe(dead(None, false));
    n1.write_vip_lease(held(Some("n1"), 7));
    n1.receive(Some(relaying("n2", 8)));
    assert!(
        n1.state.leader(VIP) == Leadership { node: Some("n2"), term: 8 }
            && !n1.state.membership.may_be_alive("n2", n1.now)
    );
    n1.write_vip_lease(held(Some("n1"), 9));
    n1.list(Some(held(Some("n2"), 10)));
    assert!(
        n1.state.leader(VIP) == Leadership { node: Some("n2"), term: 10 }
            && !n1.state.membership.may_be_alive("n2", n1.now)
    );
}

proptest! {
    /// `HISTORY` lists the successive versions of the VIP Lease as (holder, term). The test replays old versions
    /// through stale lists and through claims from peers.
    #[test]
    fn stale_updates_do_not_restore_leader_that_released_vip(
        replays in prop::collection::vec((0..4_u8, 0..4_usize, 0..100_u64), 0..12),
    ) {
        const HISTORY: [(Option<&str>, u64); 4] = [(None, 0), (Some("n1"), 1), (Some("n2"), 2), (None, 2)];
        let mut n1 = Observer::start();
        for (holder, term) in HISTORY {
            n1.write_vip_lease(held(holder, term));
        }
        for (source, version, wait) in replays {
            let (holder, term) = HISTORY[version];
            n1.run_until(n1.now.0.as_secs() + wait);
            match (source, holder) {
                (0, Some(leader)) => n1.receive(Some(relaying(leader, term))),
                (1, _) => n1.receive(Some(claiming(2))),
                _ => n1.list(Some(held(holder, term))),
            };
            prop_assert_eq!(n1.state.leader(VIP), Leadership { node: None, term: 2 });
            prop_assert!(n1.state.node_update(&report(1)).relayed_claims.is_empty());
        }
    }
}
