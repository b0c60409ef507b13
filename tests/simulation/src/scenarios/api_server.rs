//! API server outages, tampered Leases, and the load that agents put on the API server.

use std::time::Duration;

use announcer_core::{
    names,
    state::{Lease, VipLease},
};
use announcer_schedule::{Fault, Watch, node_name};

use super::{
    cluster::{Cluster, THREE_NODES, TIMEOUT},
    scenarios,
};
use crate::api::MAIN;

/// Maximum time for which a VIP may have no leader, or several, after its Lease was tampered with.
const MAX_DISRUPTION: Duration = Duration::from_secs(1);
/// Maximum time for another node to replace an allocator that does not renew its Lease.
const ALLOCATOR_FAILOVER: Duration = Duration::from_secs(60);

scenarios![
    traffic_and_agent_restart_survive_api_server_outage,
    vip_converges_to_one_leader_after_lease_holder_is_overwritten,
    vip_converges_to_one_leader_if_lease_names_nonexistent_node,
    another_node_takes_over_ip_allocation_when_allocator_loses_api_access,
    allocator_lease_is_recreated_after_two_deletions_in_one_batch,
    allocator_lease_is_recreated_whichever_node_has_lost_api_access,
    agent_catches_up_although_its_watch_stays_stalled,
    idle_agents_write_only_lease_renewals_regardless_of_service_count,
];

fn traffic_and_agent_restart_survive_api_server_outage() {
    let mut cluster = Cluster::start(THREE_NODES);
    let leader = cluster.leader().expect("the VIP has one leader");
    cluster.start_load();
    cluster.begin(Fault::ApiDown);
    // Longer than the heartbeat timeout.
    cluster.run_for(Duration::from_secs(32));
    cluster.restart_agents(&[leader]);
    assert!(cluster.state(leader).objects.vip_leases.contains_key(&cluster.vip()), "the snapshot lacks the VIP");
    cluster.run_for(Duration::from_secs(5));
    cluster.end(Fault::ApiDown);
    cluster.begin(Fault::AddService(0));
    cluster.wait_for("a new Service has an IP", TIMEOUT, |cluster| cluster.world.vip_of(1).is_some());
    // A wrong verdict about missed heartbeats would appear only once the heartbeats resume.
    cluster.run_for(TIMEOUT);
    cluster.assert_nothing_lost();
    assert_eq!(cluster.leaders, [leader]);
    assert_eq!(cluster.recorded_leader(), Some(leader));
}

fn vip_converges_to_one_leader_after_lease_holder_is_overwritten() {
    let cluster = Cluster::start(THREE_NODES);
    let other = (cluster.leader().expect("the VIP has one leader") + 1) % 3;
    assert_recovers_from_holder(cluster, node_name(other));
}

fn vip_converges_to_one_leader_if_lease_names_nonexistent_node() {
    assert_recovers_from_holder(Cluster::start(THREE_NODES), "no-such-node".to_owned());
}

/// Overwrites the holder of the VIP's Lease with `holder`, and asserts that the cluster recovers.
///
/// The Lease must soon name the announcing node again. The total time for which the VIP has no leader or several
/// leaders must stay below `MAX_DISRUPTION`.
fn assert_recovers_from_holder(mut cluster: Cluster, holder: String) {
    cluster.start_load();
    let ip = cluster.vip();
    let api = &mut cluster.edit().api;
    let lease = VipLease { holder: Some(holder), ..api.vip_lease(ip).expect("the VIP has a Lease").clone() };
    api.put_lease(names::vip_lease(ip), Lease::Vip { ip, lease });
    cluster.wait_for("the Lease names the leader", TIMEOUT, |cluster| cluster.recorded_leader().is_some());
    let leader = cluster.recorded_leader();
    cluster.run_for(TIMEOUT);
    assert_eq!(cluster.recorded_leader(), leader, "the leader changed again");
    assert!(cluster.time_without_one_leader < MAX_DISRUPTION, "{:?}", cluster.time_without_one_leader);
}

/// Checks that another node becomes the IP allocator when the current one loses its API server connection but stays
/// reachable on the LAN.
fn another_node_takes_over_ip_allocation_when_allocator_loses_api_access() {
    let mut cluster = Cluster::start(THREE_NODES);
    let first = cluster.allocator().expect("a node is the allocator");
    let other = (first + 1) % 3;
    cluster.begin(Fault::CutApi(first));
    cluster.begin(Fault::AddService(other));
    cluster.wait_for("a new Service has an IP", ALLOCATOR_FAILOVER, |cluster| cluster.world.vip_of(1).is_some());
    assert_ne!(cluster.allocator(), Some(first));
    cluster.wait_for("another node detects the missing heartbeat", ALLOCATOR_FAILOVER, |cluster| {
        let node = &cluster.world.nodes[other];
        let now = node.agent.as_ref().expect("the node has an agent").moment(node.uptime(cluster.world.now));
        cluster.state(other).membership.nodes_without_heartbeat(now).eq([&node_name(first)])
    });
}

/// The Lease is deleted again before the agent that has re-created it receives the next batch of events.
fn allocator_lease_is_recreated_after_two_deletions_in_one_batch() {
    let mut cluster = Cluster::start(THREE_NODES);
    (0..3).for_each(|node| cluster.begin(Fault::DelayWatch(node, Watch::Leases)));
    for _ in 0..2 {
        cluster.begin(Fault::DeleteAllocatorLease);
        cluster.wait_for("the Lease is re-created", TIMEOUT, |cluster| cluster.allocator().is_some());
    }
    cluster.begin(Fault::AddService(0));
    cluster.wait_for("a new Service has an IP", TIMEOUT, |cluster| cluster.world.vip_of(1).is_some());
}

/// One of the nodes is the first candidate, and remains eligible because it answers probes.
fn allocator_lease_is_recreated_whichever_node_has_lost_api_access() {
    for node in 0..3 {
        let mut cluster = Cluster::start(THREE_NODES);
        cluster.begin(Fault::CutApi(node));
        cluster.begin(Fault::DeleteAllocatorLease);
        cluster.wait_for("the Lease is re-created", ALLOCATOR_FAILOVER, |cluster| cluster.allocator().is_some());
    }
}

fn agent_catches_up_although_its_watch_stays_stalled() {
    let is_current = |cluster: &mut Cluster| {
        let (api, objects) = (&cluster.world.api, &cluster.state(0).objects);
        objects.services.len() == api.services.len()
            && objects.vip_leases.len() == api.services.len()
            && objects.nodes == api.nodes
            && objects.pools == api.pools
            && objects.policies.get(MAIN) == api.policy.as_ref()
            && objects.bgp.peers.get(MAIN) == api.peer_config.as_ref()
    };
    let mut cluster = Cluster::start("cluster 3 bgp seed 1\nservice n1 n2 n3");
    for (watch, edit, timeout) in [
        (Watch::Services, Fault::AddService(1), TIMEOUT),
        (Watch::Leases, Fault::AddService(1), 3 * TIMEOUT),
        (Watch::Pools, Fault::AddPool, TIMEOUT),
        (Watch::Policies, Fault::EditConfiguration, TIMEOUT),
        (Watch::Bgp, Fault::EditConfiguration, TIMEOUT),
        (Watch::Nodes, Fault::Cordon(1), TIMEOUT),
    ] {
        cluster.begin(Fault::StallWatch(0, watch));
        cluster.begin(edit);
        cluster.run_for(Duration::from_secs(1));
        assert!(!is_current(&mut cluster), "the watch of {watch:?} has not stalled");
        cluster.wait_for(&format!("n1 has the current {watch:?}"), timeout, is_current);
        cluster.end(Fault::StallWatch(0, watch));
        cluster.run_for(TIMEOUT);
    }
}

fn idle_agents_write_only_lease_renewals_regardless_of_service_count() {
    let mut cluster = Cluster::start(THREE_NODES);
    for added in [0, 25] {
        (0..added).for_each(|service| cluster.begin(Fault::AddService(service % 3)));
        // A VIP may move to the node of its only pod after 30 s.
        cluster.run_for(Duration::from_secs(45));
        assert!((0..=added).all(|service| cluster.world.vip_of(service).is_some()), "a Service has no IP");
        let (writes, lists) = (cluster.world.api.writes, cluster.world.api.lists);
        cluster.run_for(Duration::from_secs(30));
        assert_eq!(cluster.world.api.writes, writes, "with {} Services", added + 1);
        assert_eq!(cluster.world.api.lists, lists, "with {} Services", added + 1);
    }
}
