//! Tests of the BGP routes and MTUs on the path from a client to a pod.

use super::*;

#[test]
fn missing_address_family_affects_only_vips_of_that_family() {
    for (family, verdict, affected) in [(Family::V4, Verdict::Unreachable, 1), (Family::V6, Verdict::Healthy, 0)] {
        let mut state = cluster(2, 1, ELSEWHERE);
        peer(&mut state, &[]);
        for node in ["n1", "n2"] {
            report(&mut state, node).bgp_missing_families.insert("lab/router".to_owned(), family);
        }
        expect(&state, NOW, verdict, &[(BGPFamilyMissing, affected)]);
    }
}

#[test]
fn lost_session_is_reported_once_and_only_for_live_node() {
    let mut state = cluster(3, 1, ELSEWHERE);
    peer(&mut state, &["n3"]);
    report(&mut state, "n3").problems =
        vec![Problem::new(BGPSessionDown, ObjectKind::BgpSession.named("lab/router"), "")];
    expect(&state, NOW, Verdict::Degraded, &[(BGPSessionDown, 1)]);
    let now = age(&mut state, &[("n3", 60)]);
    expect(&state, now, Verdict::Healthy, &[(AgentDown, 0)]);
}

#[test]
fn lost_route_is_not_blamed_on_session_of_node_without_endpoint() {
    let mut state = cluster(3, 1, ELSEWHERE);
    peer(&mut state, &["n3"]);
    state.objects.bgp.advertisements.get_mut("all").unwrap().services[0].only_with_endpoints = true;
    report(&mut state, "n2").bgp_sessions.clear();
    expect(&state, NOW, Verdict::Unreachable, &[(NotAnnounced, 1), (BGPSessionDown, 0)]);
}

#[test]
fn small_mtu_of_backend_or_advertising_node_degrades_bgp_vip() {
    for node in ["n2", "n3"] {
        let mut state = cluster(3, 1, ELSEWHERE);
        peer(&mut state, &[]);
        report(&mut state, "n1").links[0].mtu = 9_000;
        report(&mut state, node).links[0].mtu = 1_400;
        let health = expect(&state, NOW, Verdict::Degraded, &[(MtuMismatch, 1)]);
        assert_eq!(health.findings[0].problem.object, ObjectKind::Node.named(node));
        // Between subnets, path MTU discovery works.
        report(&mut state, node).links[0].addresses = vec!["10.1.0.2/16".parse().unwrap()];
        expect(&state, NOW, Verdict::Healthy, &[]);
    }
}

#[test]
fn equal_unknown_or_jumbo_mtu_is_no_mismatch() {
    for (leader, backend) in [(1_400, 1_400), (1_500, 0), (1_500, 9_000), (9_000, 1_500)] {
        let mut state = cluster(2, 1, LAN);
        report(&mut state, "n1").links[0].mtu = leader;
        report(&mut state, "n2").links[0].mtu = backend;
        expect(&state, NOW, Verdict::Healthy, &[]);
    }
}

#[test]
fn mtu_of_unplugged_interface_or_other_subnet_is_ignored() {
    for (up, address) in [(false, "10.0.0.9/16"), (true, "172.16.0.1/24")] {
        let mut state = cluster(2, 1, LAN);
        let (links, addresses) = (&mut report(&mut state, "n1").links, vec![address.parse().unwrap()]);
        links.push(LinkReport { name: "eth1".to_owned(), up, addresses, mtu: 9_000, ..links[0].clone() });
        expect(&state, NOW, Verdict::Healthy, &[]);
    }
}

#[test]
fn failing_handshakes_only_degrade_service_that_has_port() {
    use crate::state::{FailingHandshakes, Progress};
    let mut state = cluster(2, 2, LAN);
    let to_port = |port| FailingHandshakes {
        to: (vip(LAN, 0), port).into(),
        client: [192, 0, 2, 7].into(),
        progress: Progress::Delivered,
        bypasses_router: false,
    };
    report(&mut state, "n2").failing_handshakes = vec![to_port(80)];
    assert!(!expect(&state, NOW, Verdict::Degraded, &[(HandshakesUnanswered, 1)]).has_errors());
    report(&mut state, "n2").failing_handshakes = vec![to_port(81)];
    expect(&state, NOW, Verdict::Healthy, &[]);
}

#[test]
fn failing_handshakes_of_several_nodes_are_one_finding_without_guesses() {
    use crate::state::{FailingHandshakes, Progress};
    let mut state = cluster(3, 1, LAN);
    for (node, host) in [("n2", 7), ("n3", 8)] {
        let (to, client) = ((vip(LAN, 0), 80).into(), [192, 0, 2, host].into());
        let failing = FailingHandshakes { to, client, progress: Progress::Delivered, bypasses_router: false };
        report(&mut state, node).failing_handshakes = vec![failing];
    }
    let health = expect(&state, NOW, Verdict::Degraded, &[(HandshakesUnanswered, 1)]);
    let message = &health.findings[0].problem.message;
    for fact in ["n2", "n3", "explain shop/s0:80 --from 192.0.2.7", names::FORWARDING_ANNOTATION] {
        assert!(message.contains(fact), "{fact}: {message}");
    }
    assert!(!message.contains("Multus"), "{message}");
}

#[test]
fn handshake_finding_offers_tunnels_only_if_replies_take_path_of_requests() {
    use crate::state::{FailingHandshakes, Progress};
    let mut state = cluster(2, 1, LAN);
    for (progress, bypasses_router, kind, offers_tunnels) in [
        (Progress::Answered, false, HandshakesIncomplete, true),
        (Progress::Answered, true, HandshakesIncomplete, false),
        (Progress::Delivered, true, HandshakesUnanswered, false),
        (Progress::Refused, false, HandshakesRefused, false),
    ] {
        let (to, client) = ((vip(LAN, 0), 80).into(), [192, 0, 2, 7].into());
        report(&mut state, "n2").failing_handshakes = vec![FailingHandshakes { to, client, progress, bypasses_router }];
        let health = expect(&state, NOW, Verdict::Degraded, &[(kind, 1)]);
        let message = &health.findings[0].problem.message;
        assert_eq!(message.contains("--tunnel"), offers_tunnels, "{message}");
        assert!(message.contains(names::TRAFFIC_CHECK_ANNOTATION), "{message}");
    }
}

#[test]
fn bgp_vip_has_leader_only_in_node_subnet_or_with_policy() {
    for (network, is_selected, has_policy, has_leader) in [
        (ELSEWHERE, true, false, false),
        (ELSEWHERE, true, true, true),
        (ELSEWHERE, false, false, true),
        (LAN, true, false, true),
    ] {
        for down in [&[][..], &["n1", "n2"]] {
            let mut state = cluster(2, 1, network);
            peer(&mut state, down);
            state.objects.bgp.advertisements.retain(|_, _| is_selected);
            let policy = Policy { load_balancer_ips: true, ..Policy::default() };
            state.objects.policies.extend(has_policy.then(|| ("all".to_owned(), policy)));
            state.set_node_name("n2".to_owned());
            state.objects.listed_kinds.extend(crate::state::Kind::REQUIRED);
            let plan = crate::plan::tests::plan(&state, NOW);
            assert_eq!(plan.election().vips[&vip(network, 0)].leader.is_some(), has_leader);
        }
    }
}

#[test]
fn recurring_oversized_datagrams_are_reported_for_their_vip_unless_silenced() {
    use announcer_ebpf::abi::VipCounters;
    // The first VIP gets three datagrams, `interval` seconds apart. Both VIPs have other drops.
    let reported_at = |state: &ClusterState, interval: u32| {
        let mut monitor = drops::DropMonitor::default();
        let is_reported = |second: &u32| {
            let counters = |oversized| VipCounters { oversized, dropped: (*second).into(), ..VipCounters::default() };
            let vips = [(vip(LAN, 0), counters((1 + second / interval).min(3))), (vip(LAN, 1), counters(0))].into();
            let mut problems = monitor.sample(state, &[], &vips, Moment(Duration::from_secs((*second).into())));
            problems.retain(|problem| problem.kind == TunnelMtuExceeded);
            assert!(problems.iter().all(|problem| problem.object == ObjectKind::Vip.named(vip(LAN, 0))));
            !problems.is_empty()
        };
        (0..2_000).step_by(10).filter(is_reported).collect::<Vec<_>>()
    };
    let mut state = cluster(2, 2, LAN);
    assert_eq!(reported_at(&state, 30), [60, 70, 80, 90, 100]);
    assert!(reported_at(&state, 600).is_empty());
    first_service(&mut state).annotations.insert(names::TRAFFIC_CHECK_ANNOTATION.to_owned(), "disabled".to_owned());
    assert!(reported_at(&state, 30).is_empty());
}

/// Returns a cluster whose BGP session is down on all nodes, and waits for another speaker on those in `waiting`.
fn with_other_speaker(waiting: &[&str]) -> ClusterState {
    let mut state = cluster(3, 1, ELSEWHERE);
    peer(&mut state, &["n1", "n2", "n3"]);
    for node in waiting {
        report(&mut state, node).bgp_waiting_sessions.insert("lab/router".to_owned());
    }
    state
}

#[test]
fn vip_is_unknown_and_check_fails_while_other_speaker_has_sessions() {
    let mut state = with_other_speaker(&["n1", "n2", "n3"]);
    let health = expect(&state, NOW, Verdict::Unknown, &[(BGPOtherSpeaker, 1)]);
    assert!(health.has_errors() && health.may_be_served_by_others(&name(0)));
    fail_readiness_probe(&mut state, 0);
    assert_eq!(assess(&state, NOW).services[&name(0)].verdict, Verdict::Unreachable);
}

// The Service's only pod is on n2.
#[test]
fn other_speaker_without_endpoint_does_not_hide_outage_of_local_service() {
    for (waiting, verdict) in [("n1", Verdict::Unreachable), ("n2", Verdict::Unknown)] {
        let mut state = with_other_speaker(&[waiting]);
        first_service(&mut state).traffic_policy = TrafficPolicy::Local;
        assert_eq!(assess(&state, NOW).services[&name(0)].verdict, verdict, "{waiting}");
    }
}

// Another program, such as Calico, may advertise the pool.
#[test]
fn vip_that_nothing_selects_is_unknown_only_outside_node_subnets() {
    for (network, verdict, kind) in
        [(ELSEWHERE, Verdict::Unknown, OutsideNodeSubnets), (LAN, Verdict::Unreachable, NotAnnounced)]
    {
        let mut state = cluster(3, 1, network);
        state.objects.policies.insert("silent".to_owned(), Policy { load_balancer_ips: false, ..Policy::default() });
        state.objects.vip_leases.get_mut(&vip(network, 0)).unwrap().holder = None;
        assert_eq!(expect(&state, NOW, verdict, &[(kind, 1)]).has_errors(), network == LAN);
    }
}

#[test]
fn vip_without_leader_is_unknown_only_before_its_first_term() {
    for (term, verdict) in [(0, Verdict::Unknown), (1, Verdict::Unreachable)] {
        let mut state = cluster(3, 1, LAN);
        let lease = state.objects.vip_leases.get_mut(&vip(LAN, 0)).unwrap();
        (lease.holder, lease.term) = (None, term);
        assert!(expect(&state, NOW, verdict, &[(NotAnnounced, 1)]).has_errors());
    }
}
