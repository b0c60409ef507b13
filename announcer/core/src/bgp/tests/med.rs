//! Tests of the route epoch, and of the MEDs in a plan.

use super::*;
use crate::state::TrafficPolicy;

fn fail(state: &mut ClusterState, node: &str, silent_since: Option<Moment>) {
    let dead = DatapathHealth { liveness: Liveness::Dead, silent_since, ..DatapathHealth::default() };
    state.membership.datapaths_mut().insert(node.to_owned(), dead);
}

fn report(state: &mut ClusterState, node: &str, epoch: u32) {
    state.membership.heartbeats_mut().get_mut(node).unwrap().report.route_epoch = epoch;
}

fn updated(epoch: &mut RouteEpoch, state: &ClusterState) -> u32 {
    epoch.update(state, NOW);
    epoch.get()
}

/// Returns the MED of each route, in the order of the prefixes.
fn meds(state: &ClusterState) -> Vec<Option<u32>> {
    let plan = plan(state, &forwarding_plan(state), NOW).unwrap();
    plan.sessions["home/main/router"].routes.prefixes.values().map(|attributes| attributes.med).collect()
}

const BEST: Option<u32> = Some(499_999_998);
const STANDBY: Option<u32> = Some(499_999_999);
const NO_ENDPOINT: Option<u32> = Some(1_499_999_998);

#[test]
fn epoch_rises_once_for_each_failure() {
    let ((mut state, _), mut epoch) = (cluster("n1", 0), RouteEpoch::default());
    assert_eq!(updated(&mut epoch, &state), 0);
    fail(&mut state, "n2", None);
    assert_eq!(updated(&mut epoch, &state), 1);
    // n2 is only partitioned, and has adopted the epoch from the Leases.
    report(&mut state, "n2", 1);
    assert_eq!(updated(&mut epoch, &state), 1);
    report(&mut state, "n3", 1);
    fail(&mut state, "n3", None);
    assert_eq!(updated(&mut epoch, &state), 2);
}

#[test]
fn failure_that_another_node_detected_first_counts_once() {
    let ((mut state, _), mut epoch) = (cluster("n1", 0), RouteEpoch::default());
    report(&mut state, "n3", 1);
    assert_eq!(updated(&mut epoch, &state), 1);
    fail(&mut state, "n2", Some(Moment(NOW.0 - Duration::from_millis(120))));
    assert_eq!(updated(&mut epoch, &state), 1);
}

#[test]
fn epoch_passes_failed_node_whose_last_report_was_lost() {
    let ((mut state, _), mut epoch) = (cluster("n1", 0), RouteEpoch::default());
    report(&mut state, "n1", 7);
    assert_eq!(updated(&mut epoch, &state), 7);
    fail(&mut state, "n2", Some(NOW));
    assert_eq!(updated(&mut epoch, &state), 8);
}

#[test]
fn displaced_node_adopts_epoch_once_peer_sees_it_working() {
    let ((mut state, _), mut epoch) = (cluster("n1", 0), RouteEpoch::default());
    report(&mut state, "n2", 1);
    for (displaced, expected) in [(vec!["n1".to_owned()], 0), (Vec::new(), 1)] {
        state.membership.heartbeats_mut().get_mut("n2").unwrap().report.displaced_nodes =
            displaced.into_iter().collect();
        assert_eq!(updated(&mut epoch, &state), expected);
    }
}

#[test]
fn failure_of_node_without_bgp_peers_changes_no_route() {
    let ((mut state, _), mut epoch) = (cluster("n1", 0), RouteEpoch::default());
    state.objects.bgp.clusters.get_mut("home").unwrap().node_selector.match_labels = labels("edge");
    fail(&mut state, "n2", None);
    assert_eq!(updated(&mut epoch, &state), 0);
}

#[test]
fn excessive_epoch_in_report_is_ignored() {
    let ((mut state, _), mut epoch) = (cluster("n1", 0), RouteEpoch::default());
    report(&mut state, "n2", u32::MAX);
    fail(&mut state, "n2", None);
    assert_eq!(updated(&mut epoch, &state), 1);
}

#[test]
fn local_service_prefers_node_with_endpoint_except_in_aggregate() {
    let (mut state, _) = cluster("n1", 2);
    assert_eq!(meds(&state), [BEST, BEST]);
    for name in ["s1", "s2"] {
        state.objects.services.get_mut(&service(name)).unwrap().traffic_policy = TrafficPolicy::Local;
    }
    assert_eq!(meds(&state), [BEST, STANDBY]);
    let all = state.objects.bgp.advertisements["services"].services[0].clone();
    advertise(&mut state, AdvertisedServices { aggregation: [(Family::V4, 31)].into(), ..all });
    assert_eq!(meds(&state), [BEST, BEST]);
}

#[test]
fn vip_without_reachable_endpoint_has_worst_med() {
    let (mut state, _) = cluster("n1", 3);
    fail(&mut state, "n2", None);
    assert_eq!(meds(&state), [BEST, NO_ENDPOINT, BEST]);
    // The connections of a terminating pod must survive the failure of the node with the ready one.
    let terminating = Endpoint {
        serving: true,
        terminating: true,
        ip: [10, 1, 0, 2].into(),
        ..endpoint(Some("n3".to_owned()), false)
    };
    state.objects.endpoints.insert(service("s2"), vec![endpoint(Some("n2".to_owned()), true), terminating].into());
    assert_eq!(meds(&state), [BEST; 3]);
}

#[test]
fn passthrough_vip_and_its_aggregate_have_no_med() {
    let (mut state, _) = cluster("n1", 3);
    state.objects.endpoints.insert(service("s3"), vec![endpoint(None, true)].into());
    assert_eq!(meds(&state), [BEST, BEST, None]);
    // The aggregate of s2 contains the VIP of s3, which no advertisement selects.
    let all = state.objects.bgp.advertisements["services"].services[0].clone();
    let selector = Some(Selector { match_labels: labels("s2"), ..Selector::default() });
    advertise(&mut state, AdvertisedServices { selector, aggregation: [(Family::V4, 31)].into(), ..all });
    assert_eq!(meds(&state), [None]);
}

#[test]
fn peer_config_can_disable_med() {
    let (mut state, _) = cluster("n1", 1);
    state.objects.bgp.clusters.get_mut("home").unwrap().peers[0].config = Some("router".to_owned());
    state.objects.bgp.peers.insert("router".to_owned(), BgpPeerConfig { sends_med: false, ..BgpPeerConfig::default() });
    assert_eq!(meds(&state), [None]);
}

/// Makes the only pod of s1, which is on n1, fail its readiness probe.
fn fail_readiness(state: &mut ClusterState, terminating: bool) {
    let pod = Endpoint { terminating, ..endpoint(Some("n1".to_owned()), false) };
    state.objects.endpoints.insert(service("s1"), vec![pod].into());
}

#[test]
fn unready_pod_changes_neither_advertisers_nor_meds() {
    let all = cluster("n1", 1).0.objects.bgp.advertisements["services"].services[0].clone();
    for (entry, expected) in [
        (all.clone(), [vec![BEST], vec![STANDBY]]),
        (AdvertisedServices { only_with_endpoints: true, ..all.clone() }, [vec![BEST], vec![]]),
        (AdvertisedServices { aggregation: [(Family::V4, 24)].into(), ..all }, [vec![BEST], vec![BEST]]),
    ] {
        for (node, expected) in ["n1", "n2"].into_iter().zip(expected) {
            let (mut state, _) = cluster(node, 1);
            state.objects.services.get_mut(&service("s1")).unwrap().traffic_policy = TrafficPolicy::Local;
            advertise(&mut state, entry.clone());
            assert_eq!(meds(&state), expected);
            for terminating in [false, true] {
                fail_readiness(&mut state, terminating);
                assert_eq!(meds(&state), expected);
            }
        }
    }
}

#[test]
fn route_without_med_is_withdrawn_while_no_pod_is_ready() {
    let (mut unready, _) = cluster("n1", 1);
    fail_readiness(&mut unready, false);

    let mut state = unready.clone();
    state.objects.bgp.clusters.get_mut("home").unwrap().peers[0].config = Some("router".to_owned());
    state.objects.bgp.peers.insert("router".to_owned(), BgpPeerConfig { sends_med: false, ..BgpPeerConfig::default() });
    assert_eq!(meds(&state), []);

    let mut state = unready.clone();
    let annotations = &mut state.objects.services.get_mut(&service("s1")).unwrap().annotations;
    annotations.insert(names::FORWARDING_ANNOTATION.to_owned(), "passthrough".to_owned());
    assert_eq!(meds(&state), []);

    unready.objects.bgp.clusters.get_mut("home").unwrap().addresses_on_link = true;
    let host_link = plan(&unready, &forwarding_plan(&unready), NOW).unwrap().host_link.unwrap();
    assert_eq!(*host_link.addresses, BTreeSet::new());
}
