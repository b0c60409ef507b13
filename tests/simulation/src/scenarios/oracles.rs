//! Shows that the oracles can fail, with faults that neither the oracles nor the schedule know of.

use std::time::Duration;

use announcer_core::{ipam::Write, state::Lease};
use announcer_schedule::{Fault, WARM_UP};

use super::{
    cluster::{Cluster, THREE_NODES},
    scenarios,
};
use crate::{oracles::Oracle, world::World};

scenarios![
    oracle_detects_unreported_outage,
    oracle_detects_finding_without_fault,
    oracle_detects_failed_flows_soon_after_endpoint_change,
    oracle_detects_passthrough_vip_on_outdated_leader,
    oracle_detects_release_of_working_ip,
    oracle_detects_missing_allocator,
];

/// Calls `sabotage` at each step, and asserts that `oracle` fails within `timeout`.
#[track_caller]
fn assert_detected(mut cluster: Cluster, oracle: Oracle, timeout: Duration, sabotage: impl Fn(&mut World)) {
    let world = &mut cluster.world;
    world.playback.oracle = Some(oracle);
    while world.violation.is_none() {
        assert!(world.now < WARM_UP + timeout, "{oracle:?} was not violated");
        sabotage(world);
        world.advance();
    }
}

fn remove_service_entries(world: &mut World) {
    world.nodes.iter().for_each(|node| node.maps.0.borrow_mut().services.clear());
}

fn oracle_detects_unreported_outage() {
    let cluster = Cluster::start(THREE_NODES);
    assert_detected(cluster, Oracle::OutageNotReported, Duration::from_secs(31), remove_service_entries);
}

fn oracle_detects_finding_without_fault() {
    let cluster = Cluster::start(THREE_NODES);
    assert_detected(cluster, Oracle::FalseFinding, Duration::from_secs(20), |world| world.nodes[0].agent = None);
}

fn oracle_detects_failed_flows_soon_after_endpoint_change() {
    let mut cluster = Cluster::start(THREE_NODES);
    cluster.add_pod(0);
    cluster.run_for(Duration::from_millis(300));
    assert_detected(cluster, Oracle::NewFlowFailed, Duration::from_secs(1), remove_service_entries);
}

fn oracle_detects_passthrough_vip_on_outdated_leader() {
    let mut cluster = Cluster::start("cluster 2 l2 seed 1\nservice passthrough n1");
    let (vip, leader) = (cluster.vip(), cluster.leader().expect("the VIP has one leader"));
    cluster.begin(Fault::StopAgent(leader));
    cluster.run_for(Duration::from_secs(5));
    cluster.add_pod(0);
    assert_detected(cluster, Oracle::PassthroughStuck, Duration::from_secs(35), |world| {
        world.router.on_announcement(vip, leader, world.now);
    });
}

fn oracle_detects_release_of_working_ip() {
    let mut cluster = Cluster::start(THREE_NODES);
    let address = cluster.vip();
    let world = &mut cluster.world;
    let resource_version = world.api.vip_lease(address).expect("the VIP has a Lease").resource_version.clone();
    world.api.write(&Write::ReleaseLease { address, released_at: 0, resource_version }, world.now);
    assert_detected(cluster, Oracle::AddressReleased, Duration::from_secs(1), |_| {});
}

fn oracle_detects_missing_allocator() {
    assert_detected(Cluster::start(THREE_NODES), Oracle::NotConverged, Duration::from_secs(5), |world| {
        // The agents receive no event, so they do not re-create the Lease.
        world.api.leases.retain(|_, lease| !matches!(lease, Lease::Allocator(_)));
    });
}
