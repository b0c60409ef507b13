//! Tests of large clusters, and of replayed and spoofed frames.

use std::time::Duration;

use announcer_core::state::{Liveness, Moment};
use proptest::prelude::*;
use rand::RngExt;

use crate::peers::probe::{
    InterfaceId,
    simulation::{LINK, Lan, mac_of},
};

const SECOND: Duration = Duration::from_secs(1);

/// Measures how quickly a node failure is detected in a cluster of `nodes` nodes. Returns the number of frames per
/// second that each node sends when idle.
fn measure_failure_detection(nodes: u16) -> u64 {
    let mut lan = Lan::new(nodes, 1);
    let all: Vec<u16> = (0..nodes).collect();
    let met = lan.run_until(SECOND, |lan| lan.all_see(&all, &all, Liveness::Alive));
    // By then, rarely probed peers have had their second probe.
    lan.run_for(5 * SECOND);
    lan.count = 0;
    lan.run_for(2 * SECOND);
    let each = lan.count / (2 * u64::from(nodes));
    let dies = nodes / 3;
    lan.machine(dies).is_on = false;
    let rest: Vec<u16> = all.into_iter().filter(|n| *n != dies).collect();
    let known = lan.run_until(SECOND, |lan| lan.all_see(&rest, &[dies], Liveness::Dead));
    assert!(lan.deaths.iter().all(|(.., dead)| *dead == dies));
    lan.machine(dies).is_on = true;
    let back = lan.run_until(2 * SECOND, |lan| lan.all_see(&rest, &[dies], Liveness::Alive));
    println!(
        "{nodes} nodes: converged after {met:?}; {each} frames/s per node including replies; failure detected by \
         all after {known:?}, recovery after {back:?}"
    );
    assert!(known < Duration::from_millis(300) && back < Duration::from_millis(400));
    each
}

#[test]
fn detection_time_and_probe_rate_stay_bounded_as_cluster_grows() {
    assert!(measure_failure_detection(3) < 100);
    assert!(measure_failure_detection(16) < 700);
    assert!(measure_failure_detection(40) < 450);
}

#[test]
#[ignore = "takes a minute without optimization; run `cargo xtask test unit --long`"]
fn probe_rate_stays_bounded_with_200_nodes() {
    assert!(measure_failure_detection(200) < 550);
}

#[test]
fn replayed_frames_do_not_revive_a_dead_node() {
    let mut lan = Lan::new(3, 2);
    lan.record = Some(Vec::new());
    lan.run_for(2 * SECOND);
    lan.machine(1).is_on = false;
    lan.run_until(SECOND, |lan| lan.all_see(&[0, 2], &[1], Liveness::Dead));
    let record = lan.record.take().unwrap();
    assert!(record.len() > 100);
    for n in [0, 2] {
        let now = Moment(lan.now);
        let machine = lan.machine(n);
        machine.detector.advance(now);
        // Only frames of the dead node: the last answers of the other one may still be on their way.
        for frame in record.iter().filter(|frame| frame[6..12] == mac_of(1).0) {
            assert!(!machine.detector.receive(&InterfaceId::direct(LINK), frame));
        }
    }
    lan.run_for(SECOND);
    assert!(lan.all_see(&[0, 2], &[1], Liveness::Dead));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    #[test]
    fn modified_spoofed_and_random_frames_are_ignored(
        seed in any::<u64>(),
        noise in prop::collection::vec(any::<u8>(), 0..100),
    ) {
        let mut lan = Lan::new(2, seed);
        lan.run_for(SECOND / 5);
        lan.record = Some(Vec::new());
        // Node 0 gets no answers, so its probes stay pending.
        lan.machine(0).is_connected = false;
        lan.run_for(SECOND / 10);
        lan.machine(0).is_connected = true;
        let record = lan.record.take().unwrap();
        let probe = record.iter().find(|frame| frame.len() == 70 && frame[6..12] == mac_of(0).0);
        let probe = crate::peers::probe::frames::read(probe.unwrap()).unwrap();
        let mut message = probe.message;
        message.kind = announcer_ebpf::packet::liveness::ALIVE;
        let valid = crate::peers::probe::frames::write(mac_of(1), mac_of(0), &message, crate::peers::probe::simulation::KEY);
        let at = lan.random.random_range(0..62);
        let bit = 1 << lan.random.random_range(0..8);
        let detector = &mut lan.machine(0).detector;
        let mut changed = valid.clone();
        changed[at] ^= bit;
        prop_assert!(!detector.receive(&InterfaceId::direct(LINK), &changed), "byte {}", at);
        prop_assert!(!detector.receive(&InterfaceId::direct("eth1"), &valid), "the frame arrived on another interface");
        prop_assert!(!detector.receive(&InterfaceId::direct(LINK), &valid[..at]));
        prop_assert!(!detector.receive(&InterfaceId::direct(LINK), &noise));
        let spoofed = crate::peers::probe::frames::write(mac_of(1), mac_of(0), &message, [1, 2]);
        prop_assert!(!detector.receive(&InterfaceId::direct(LINK), &spoofed));
        prop_assert!(detector.receive(&InterfaceId::direct(LINK), &valid), "the valid frame counts");
        prop_assert!(!detector.receive(&InterfaceId::direct(LINK), &valid), "but only once");
    }
}
