//! Tests of which nodes are declared dead on a simulated LAN, and how fast.

use std::time::Duration;

use announcer_core::state::{DatapathHealth, Liveness};

use crate::peers::probe::{
    InterfaceId,
    simulation::{KEY, LINK, Lan, SECOND_LINK, address, name, peer_address, targets},
    timing::Timing,
};

pub(super) const SECOND: Duration = Duration::from_secs(1);

pub(super) fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

/// Creates a simulated LAN on which all nodes have already seen each other as alive.
pub(super) fn connected_lan(nodes: u16, seed: u64) -> Lan {
    let mut lan = Lan::new(nodes, seed);
    let all: Vec<u16> = (0..nodes).collect();
    lan.run_until(SECOND, |lan| lan.all_see(&all, &all, Liveness::Alive));
    lan
}

/// Repeatedly crashes and restarts node 1. Returns how long it took each time until all nodes in `by` declared it dead,
/// in ascending order. Asserts that they detect each recovery within `limit`.
fn deaths(lan: &mut Lan, by: &[u16], limit: Duration) -> Vec<Duration> {
    let mut times = Vec::new();
    for round in 0..24 {
        lan.run_for(ms(11_000 + 13 * round));
        lan.machine(1).is_on = false;
        times.push(lan.run_until(SECOND, |lan| lan.all_see(by, &[1], Liveness::Dead)));
        lan.run_for(ms(300 * (round % 9)));
        lan.machine(1).is_on = true;
        lan.run_until(limit, |lan| lan.all_see(by, &[1], Liveness::Alive));
        assert_eq!(lan.deaths.drain(..).filter(|(.., dead)| *dead != 1).count(), 0);
    }
    times.sort_unstable();
    times
}

#[test]
fn node_crash_is_detected_within_250_ms() {
    for (nodes, by) in [(3, &[0, 2][..]), (2, &[0]), (5, &[0, 2, 3, 4])] {
        let times = deaths(&mut connected_lan(nodes, 1), by, ms(300));
        let [min, median, max] = [times[0], times[12], times[23]];
        println!("{nodes} nodes: a crash is known to all others after {min:?} / {median:?} / {max:?}");
        assert!(median < ms(180) && max < ms(250));
    }
}

fn is_filtered(lan: &Lan, n: u16, other: u16) -> bool {
    lan.sees(n, other) == Liveness::Dead && lan.health(n, other).may_be_filtered
}

/// Creates a simulated network of three nodes on separate L2 segments, with a one-way delay of `delay`.
pub(super) fn routed(delay: Duration) -> Lan {
    let mut lan = Lan::new(3, 4);
    lan.delay = delay;
    for n in 0..3 {
        lan.change_targets(n, |targets| {
            targets.links = targets.links.values().map(|port| (InterfaceId::routed(LINK), *port)).collect();
            for addresses in targets.nodes.values_mut() {
                let (_, mut address) = addresses.pop_first().unwrap();
                address.is_routed = true;
                addresses.insert(InterfaceId::routed(LINK), address);
            }
            targets.gateways.clear();
        });
    }
    lan
}

#[test]
fn routed_peer_crash_is_detected_within_250_ms() {
    let mut lan = routed(ms(2));
    lan.run_until(SECOND, |lan| lan.all_see(&[0, 1, 2], &[0, 1, 2], Liveness::Alive));
    let times = deaths(&mut lan, &[0, 2], ms(300));
    assert!(times[12] < ms(180) && times[23] < ms(250), "{times:?}");
}

#[test]
fn isolated_node_does_not_declare_routed_peers_dead() {
    let mut lan = routed(ms(2));
    lan.run_until(SECOND, |lan| lan.all_see(&[0, 1, 2], &[0, 1, 2], Liveness::Alive));
    lan.machine(0).is_connected = false;
    lan.run_for(5 * SECOND);
    assert!(lan.all_see(&[0], &[1, 2], Liveness::Unknown) && lan.all_see(&[1, 2], &[0], Liveness::Dead));
}

#[test]
fn unresponsive_routed_peer_is_reported_as_possibly_firewalled() {
    let mut lan = routed(ms(2));
    lan.run_until(SECOND, |lan| lan.all_see(&[0, 1, 2], &[0, 1, 2], Liveness::Alive));
    lan.machine(1).receives_probes = false;
    lan.run_until(SECOND, |lan| is_filtered(lan, 0, 1));
    lan.run_for(120 * SECOND);
    assert!(is_filtered(&lan, 0, 1) && is_filtered(&lan, 2, 1));
    lan.machine(1).receives_probes = true;
    lan.run_until(2 * SECOND, |lan| lan.all_see(&[0, 2], &[1], Liveness::Alive));
}

#[test]
fn peer_with_rtt_above_probe_timeout_is_declared_dead_only_when_it_fails() {
    for delay in [15, 80, 250] {
        // Nodes 0 and 2 are close, so each has a witness.
        let mut lan = routed(ms(1));
        lan.machine(1).extra_delay = ms(2 * delay);
        lan.run_for(10 * SECOND);
        assert!(lan.all_see(&[0, 2], &[1], Liveness::Unknown) && lan.deaths.is_empty(), "{:?}", lan.deaths);
        lan.machine(1).is_on = false;
        lan.run_until(2 * SECOND, |lan| lan.all_see(&[0, 2], &[1], Liveness::Dead));
    }
}

#[test]
fn latency_increase_marks_routed_peer_as_dead_only_briefly() {
    let mut lan = routed(ms(1));
    lan.run_until(SECOND, |lan| lan.all_see(&[0, 1, 2], &[0, 1, 2], Liveness::Alive));
    lan.machine(1).extra_delay = ms(160);
    lan.run_for(SECOND);
    lan.deaths.clear();
    lan.run_for(20 * SECOND);
    assert!(lan.all_see(&[0, 2], &[1], Liveness::Unknown) && lan.deaths.is_empty());
}

#[test]
fn node_crash_is_detected_within_400_ms_despite_packet_loss() {
    let mut lan = connected_lan(3, 2);
    lan.loss = 5;
    let times = deaths(&mut lan, &[0, 2], SECOND);
    println!("5 % lost: {:?} / {:?} / {:?}", times[0], times[12], times[23]);
    assert!(times[12] < ms(200) && times[23] < ms(400));
}

#[test]
fn isolated_node_does_not_declare_peers_dead_and_recovers_on_reconnect() {
    for away in [ms(30), ms(90), ms(130), ms(400), 10 * SECOND, 70 * SECOND] {
        let mut lan = connected_lan(4, 3);
        for round in 0..4 {
            lan.run_for(ms(500 + 7 * round));
            lan.machine(0).is_connected = false;
            lan.run_for(away);
            assert!([1, 2, 3].iter().all(|other| lan.sees(0, *other) != Liveness::Dead));
            lan.machine(0).is_connected = true;
            // The node has been flapping, so the others require more replies before it counts as alive.
            lan.run_until(3 * SECOND, |lan| lan.all_see(&[0, 1, 2, 3], &[0, 1, 2, 3], Liveness::Alive));
            assert!(lan.deaths.iter().all(|(_, by, dead)| *by != 0 && *dead == 0), "{:?}", lan.deaths);
        }
        // Another node dies while this one is cut off: afterwards, only that node is found dead.
        lan.machine(0).is_connected = false;
        lan.run_for(away);
        lan.machine(3).is_on = false;
        lan.run_for(ms(500));
        lan.machine(0).is_connected = true;
        lan.run_until(3 * SECOND, |lan| lan.all_see(&[0, 1, 2], &[3], Liveness::Dead));
        lan.run_until(3 * SECOND, |lan| lan.all_see(&[0, 1, 2], &[0, 1, 2], Liveness::Alive));
        assert!(lan.deaths.iter().all(|(_, by, dead)| *dead == 3 || *by != 0), "{:?}", lan.deaths);
    }
}

#[test]
fn peer_in_two_node_cluster_is_declared_dead_only_if_gateway_is_reachable() {
    let mut lan = connected_lan(2, 4);
    lan.has_gateway = false;
    lan.machine(1).is_on = false;
    let took = lan.run_until(SECOND, |lan| lan.sees(0, 1) == Liveness::Unknown);
    assert!(took > Timing::default().unknown_after());
    lan.run_for(100 * SECOND);
    assert_eq!((lan.sees(0, 1), lan.deaths.len()), (Liveness::Unknown, 0));
    lan.has_gateway = true;
    lan.run_until(2 * SECOND, |lan| lan.sees(0, 1) == Liveness::Dead);
}

#[test]
fn peer_answering_arp_but_not_probes_is_reported_as_possibly_firewalled() {
    // The LAN filters probes to one node, its answers, both, probes to all nodes, and answers of all nodes.
    for (nodes, probed, answers) in
        [(1, false, true), (1, true, false), (1, false, false), (3, false, true), (3, true, false)]
    {
        let mut lan = connected_lan(3, 5);
        let change = |lan: &mut Lan, probed: bool, answers: bool| {
            for n in 0..nodes {
                (lan.machine(n).receives_probes, lan.machine(n).sends_answers) = (probed, answers);
            }
        };
        change(&mut lan, probed, answers);
        lan.run_until(ms(250), |lan| lan.all_see(&[1, 2], &[0], Liveness::Dead));
        let verdict = lan.health(1, 0);
        assert!(verdict.may_be_filtered && verdict.silent_since.is_some());
        lan.run_for(100 * SECOND);
        assert_eq!(lan.health(1, 0), verdict);
        // A power loss clears the flag, and a kernel that returns without its datapath sets it again.
        lan.machine(0).is_on = false;
        lan.run_until(2 * SECOND, |lan| lan.health(1, 0) == DatapathHealth { may_be_filtered: false, ..verdict });
        lan.machine(0).is_on = true;
        lan.run_until(2 * SECOND, |lan| lan.health(1, 0) == verdict);
        change(&mut lan, true, true);
        lan.run_until(2 * SECOND, |lan| lan.all_see(&[0, 1, 2], &[0, 1, 2], Liveness::Alive));
    }
}

#[test]
fn peer_stays_marked_as_firewalled_during_network_disruptions() {
    let mut lan = connected_lan(3, 15);
    lan.machine(0).sends_answers = false;
    lan.run_until(SECOND, |lan| is_filtered(lan, 1, 0));
    let stays_filtered = |lan: &mut Lan, time: Duration| {
        let end = lan.now + time;
        lan.run_until(time + SECOND, |lan| lan.now >= end || !is_filtered(lan, 1, 0));
        assert!(is_filtered(lan, 1, 0));
    };
    lan.loss = 5;
    stays_filtered(&mut lan, 100 * SECOND);
    lan.machine(1).is_connected = false;
    stays_filtered(&mut lan, 10 * SECOND);
    lan.machine(1).is_connected = true;
    lan.change_targets(1, |targets| targets.links.get_mut(&InterfaceId::direct(LINK)).unwrap().index = 9);
    stays_filtered(&mut lan, 10 * SECOND);
}

#[test]
fn peer_that_never_answers_probes_is_declared_dead() {
    for (nodes, is_on) in [(3, false), (2, false), (3, true), (2, true)] {
        let mut lan = Lan::new(nodes, 6);
        (lan.machine(1).is_on, lan.machine(1).sends_answers) = (is_on, false);
        lan.run_until(ms(250), |lan| lan.sees(0, 1) == Liveness::Dead);
        let expected = DatapathHealth { liveness: Liveness::Dead, may_be_filtered: is_on, ..Default::default() };
        assert_eq!(lan.health(0, 1), expected);
    }
}

#[test]
fn agent_that_starts_while_isolated_does_not_declare_peers_dead() {
    let mut lan = Lan::new(3, 6);
    lan.machine(0).is_connected = false;
    lan.run_for(10 * SECOND);
    lan.machine(0).is_connected = true;
    lan.run_until(SECOND, |lan| lan.all_see(&[0], &[1, 2], Liveness::Alive));
    assert!(lan.deaths.iter().all(|(_, by, _)| *by != 0), "{:?}", lan.deaths);
}

#[test]
fn peer_failure_timestamp_is_correct_after_failure_detector_stalls() {
    let mut lan = connected_lan(3, 16);
    lan.machine(0).stalled_until = lan.now + 30 * SECOND;
    lan.run_for(31 * SECOND);
    let crashed_at = lan.now;
    lan.machine(1).is_on = false;
    lan.run_until(SECOND, |lan| lan.sees(0, 1) == Liveness::Dead);
    assert!(lan.health(0, 1).silent_since.unwrap().0.abs_diff(crashed_at) < ms(60));
}

#[test]
fn peer_keeps_liveness_state_when_its_ip_address_changes() {
    let mut lan = connected_lan(3, 17);
    let set_address = |lan: &mut Lan, ip| {
        let new = crate::peers::probe::PeerAddress { ip, ..peer_address(1) };
        lan.change_targets(0, |targets| _ = targets.nodes.insert(name(1), [(InterfaceId::direct(LINK), new)].into()));
    };
    set_address(&mut lan, address(77).into());
    lan.run_for(SECOND);
    assert_eq!((lan.sees(0, 1), lan.deaths.len()), (Liveness::Alive, 0));
    lan.machine(1).is_on = false;
    lan.run_until(SECOND, |lan| lan.sees(0, 1) == Liveness::Dead);
    let verdict = lan.health(0, 1);
    set_address(&mut lan, address(1).into());
    lan.run_for(ms(50));
    assert_eq!(lan.health(0, 1), verdict);
}

#[test]
fn failure_detector_stalls_and_packet_loss_cause_no_false_positives() {
    let mut lan = connected_lan(3, 7);
    lan.loss = 2;
    for round in 0..2_000_u64 {
        // The probers are stalled in turn, some of them for long.
        let stall = if round % 100 == 99 { SECOND } else { ms(13 * (round % 11)) };
        let until = lan.now + stall;
        lan.machine((round % 3) as u16).stalled_until = until;
        lan.run_for(ms(60));
    }
    assert_eq!(lan.deaths, []);
    lan.run_for(2 * SECOND);
    assert!(lan.all_see(&[0, 1, 2], &[0, 1, 2], Liveness::Alive));
}

#[test]
fn frequently_stalled_failure_detector_still_detects_node_crash() {
    let mut lan = connected_lan(3, 8);
    lan.machine(1).is_on = false;
    let start = lan.now;
    while lan.sees(0, 1) != Liveness::Dead {
        assert!(lan.now < start + 3 * SECOND);
        let until = lan.now + ms(30);
        lan.machine(0).stalled_until = until;
        lan.run_for(ms(35));
    }
}

#[test]
fn flap_dampening_limits_liveness_changes_of_flapping_peer() {
    let mut lan = connected_lan(3, 9);
    for _ in 0..200 {
        lan.machine(1).is_on = false;
        lan.run_for(ms(350));
        lan.machine(1).is_on = true;
        lan.run_for(ms(350));
    }
    let deaths = lan.deaths.iter().filter(|(_, by, dead)| (*by, *dead) == (0, 1)).count();
    println!("off and on 200 times in 140 s: found dead {deaths} times");
    assert!((2..40).contains(&deaths), "{deaths}");
    lan.run_until(3 * SECOND, |lan| lan.all_see(&[0, 2], &[1], Liveness::Alive));
}

#[test]
fn multihomed_peer_is_alive_while_any_interface_answers() {
    let mut lan = connected_lan(2, 14);
    for n in 0..2 {
        lan.change_targets(n, |targets| {
            let second = |of: &InterfaceId| if of.name == LINK { InterfaceId::direct(SECOND_LINK) } else { of.clone() };
            targets.links.extend(targets.links.clone().into_iter().map(|(name, port)| (second(&name), port)));
            targets.gateways.extend(targets.gateways.clone().into_iter().map(|(name, of)| (second(&name), of)));
            for addresses in targets.nodes.values_mut() {
                addresses.extend(addresses.clone().into_iter().map(|(name, address)| (second(&name), address)));
            }
        });
    }
    lan.run_for(SECOND);
    for (first, then) in [(LINK, SECOND_LINK), (SECOND_LINK, LINK)] {
        lan.machine(1).unplugged_links.insert(first);
        lan.run_for(10 * SECOND);
        assert_eq!((lan.sees(0, 1), lan.deaths.len()), (Liveness::Alive, 0));
        lan.machine(1).unplugged_links.insert(then);
        let took = lan.run_until(SECOND, |lan| lan.sees(0, 1) == Liveness::Dead);
        assert!(took < ms(250), "{took:?}");
        lan.machine(1).unplugged_links.remove(first);
        lan.run_until(SECOND, |lan| lan.sees(0, 1) == Liveness::Alive);
        lan.machine(1).unplugged_links.clear();
        lan.run_for(20 * SECOND);
        lan.deaths.clear();
    }
}

#[test]
fn peer_agent_is_reported_down_after_30_seconds_without_heartbeat() {
    let mut lan = connected_lan(2, 10);
    let shown = |lan: &Lan| lan.machines[&0].health[&*name(1)];
    for (silence, agent_absent) in [(29, false), (31, true), (3_600, true), (0, false)] {
        lan.machine(1).agent_silence = Duration::from_secs(silence);
        lan.run_for(ms(100));
        let (is_agent_silent, agent_absence) = (silence > 0, shown(&lan).agent_absence);
        assert_eq!(agent_absence.map(|absence| absence.lasted.as_secs_f64().round()), agent_absent.then_some(31.0));
        assert_eq!(
            shown(&lan),
            DatapathHealth { liveness: Liveness::Alive, agent_absence, is_agent_silent, ..DatapathHealth::default() }
        );
    }
}

#[test]
fn dead_peer_stays_dead_when_local_interface_flaps_or_is_replaced() {
    let mut lan = connected_lan(3, 11);
    lan.machine(1).is_on = false;
    lan.run_until(SECOND, |lan| lan.sees(0, 1) == Liveness::Dead);
    let whole = targets(0, 3);
    lan.change_targets(0, |targets| (targets.links, targets.nodes) = Default::default());
    lan.run_for(SECOND);
    assert!(lan.machines[&0].health.is_empty());
    lan.change_targets(0, |targets| {
        *targets = whole;
        targets.links.get_mut(&InterfaceId::direct(LINK)).unwrap().index = 9;
    });
    lan.run_for(ms(100));
    assert_eq!((lan.sees(0, 1), lan.sees(0, 2)), (Liveness::Dead, Liveness::Alive));
    lan.machine(1).is_on = true;
    lan.run_until(SECOND, |lan| lan.sees(0, 1) == Liveness::Alive);
}

#[test]
fn missing_peer_key_disables_liveness_probes() {
    let mut lan = connected_lan(2, 12);
    lan.change_targets(0, |targets| targets.keys = [[0; 2]; 2]);
    lan.change_targets(1, |targets| targets.keys = [[0; 2]; 2]);
    lan.run_for(ms(10));
    lan.count = 0;
    lan.run_for(SECOND);
    assert_eq!((lan.count, lan.sees(0, 1)), (0, Liveness::Unknown));
    lan.change_targets(0, |targets| targets.keys = [[0; 2], KEY]);
    lan.run_until(SECOND, |lan| lan.sees(0, 1) == Liveness::Alive);
}

#[test]
fn recovered_former_leader_releases_its_vips_immediately() {
    use crate::peers::probe::targets::Failover;
    let mut lan = connected_lan(3, 13);
    lan.loss = 5;
    let vips: Vec<std::net::IpAddr> = (1..=2_000).map(|n| address(0x1000 + n).into()).collect();
    lan.machine(1).vips = vips.iter().map(|vip| (*vip, 3)).collect();
    lan.machine(1).is_on = false;
    lan.run_until(SECOND, |lan| lan.sees(0, 1) == Liveness::Dead);
    let failovers = |term| vips.iter().map(|vip| (*vip, Failover { from: name(1), term })).collect();
    lan.change_targets(0, |targets| targets.failovers = failovers(4));
    lan.run_for(5 * SECOND);
    lan.machine(1).is_on = true;
    lan.run_until(SECOND, |lan| lan.sees(0, 1) == Liveness::Alive);
    let took = lan.run_until(SECOND, |lan| lan.machines[&1].vips.is_empty());
    println!("2,000 VIPs were yielded {took:?} after their node was back");
    assert!(took < ms(500));
    // A node that is silent for a moment gets its yield requests too.
    lan.machine(1).vips = vips.iter().take(9).map(|vip| (*vip, 4)).collect();
    lan.machine(1).sends_answers = false;
    lan.run_for(ms(75));
    lan.change_targets(0, |targets| targets.failovers = failovers(5));
    lan.run_for(ms(10));
    lan.machine(1).sends_answers = true;
    lan.run_until(SECOND, |lan| lan.machines[&1].vips.is_empty());
    // A claim whose term is not higher is refused, with the other node's claim.
    lan.machine(1).vips = vips.iter().take(1).map(|vip| (*vip, 6)).collect();
    lan.change_targets(0, |targets| targets.failovers = failovers(6));
    lan.run_for(5 * SECOND);
    assert_eq!(lan.machines[&0].claims, [(vips[0], name(1).to_string(), 6)]);
    lan.change_targets(0, |targets| targets.failovers = failovers(7));
    lan.run_until(SECOND, |lan| lan.machines[&1].vips.is_empty());
    lan.run_for(SECOND);
    lan.count = 0;
    lan.run_for(SECOND);
    assert!(lan.count < 300, "yield requests are still being sent: {}", lan.count);
}
