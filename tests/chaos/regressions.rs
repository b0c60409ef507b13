//! Regression tests: fixed fault schedules that reproduce bugs that were found with random faults.

use announcer_core::names::KIND_VIP;

use super::schedule::{Episode, Fault, NodeNumber, Schedule};
use crate::cluster::Carrier;

/// The node that is the leader of every VIP at the start of each test.
const LEADER: NodeNumber = 1;
const BACKEND: NodeNumber = 2;
const OTHER: NodeNumber = 3;

/// Returns the name and fault schedule of each regression test. If a fault is meant to cause a failover, it lasts
/// longer than the time that the cluster is given to recover.
pub(super) fn all() -> Vec<(&'static str, Schedule)> {
    use Fault::{CableOut, Gap, LeasesDeleted, PowerLoss, Split};
    let leader_agent_killed = Fault::AgentKilled { node: LEADER, empties_run_dir: false };
    let schedule = |faults: &[(std::ops::Range<f64>, Fault)]| Schedule {
        nodes: 3,
        leader: Some(LEADER),
        is_soak: false,
        episodes: faults.iter().map(|(seconds, fault)| Episode::new(seconds.clone(), *fault)).collect(),
    };
    vec![
        (
            // A returning leader may put its MAC address back into the clients' ARP caches before it yields.
            "vips_stay_reachable_when_former_leader_fails_again",
            schedule(&[(0.0..5.0, CableOut(LEADER)), (9.0..22.0, CableOut(LEADER))]),
        ),
        ("reconnected_leader_does_not_reset_connections_served_by_other_nodes", schedule(&[(0.0..20.0, Gap(LEADER))])),
        (
            "restarted_leader_sends_no_flows_to_powered_off_node",
            schedule(&[(0.0..18.0, PowerLoss(OTHER, Carrier::Kept)), (2.0..2.5, leader_agent_killed)]),
        ),
        (
            // The switch and the leader lose power together.
            "vips_fail_over_when_leader_reboots_but_its_agent_does_not_start",
            schedule(&[
                (0.0..3.0, CableOut(BACKEND)),
                (0.0..3.0, CableOut(OTHER)),
                (0.0..2.0, PowerLoss(LEADER, Carrier::Lost)),
                (0.0..17.0, leader_agent_killed),
            ]),
        ),
        ("connections_survive_12_s_outage_of_backend_node", schedule(&[(0.0..12.0, Gap(BACKEND))])),
        (
            // One of the two nodes is next in line for the VIP whose only pod is on the leader.
            "services_stay_reachable_during_partition_between_leader_and_backend",
            schedule(&[(0.0..13.0, Split(LEADER, BACKEND)), (14.0..27.0, Split(LEADER, OTHER))]),
        ),
        (
            "leader_without_agent_sends_no_flows_to_powered_off_node",
            schedule(&[(0.0..16.0, leader_agent_killed), (2.0..16.0, PowerLoss(OTHER, Carrier::Kept))]),
        ),
        ("connections_survive_deletion_of_vip_leases", schedule(&[(0.0..1.0, LeasesDeleted(KIND_VIP))])),
    ]
}
