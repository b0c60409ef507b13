//! The tables. One file for each subject; each gives its rows, and checks that run too many packets for a row.

use std::net::Ipv4Addr;

use anyhow::Result;

use super::{
    fast_path,
    frames::Mac,
    row::Row,
    scene::{CLIENT, CLIENT_MAC, CLIENT_PORT, Lan, OWN, PORT, V4, V6, VIP},
};

pub mod address_claims;
pub mod arp;
pub mod beside_xdp;
pub mod bfd;
pub mod deadline;
pub mod debug_lines;
pub mod direct_requests;
pub mod egress;
pub mod errors;
pub mod flows;
pub mod fragments;
pub mod golden;
pub mod handover;
pub mod jumbo;
pub mod liveness;
pub mod ndp;
pub mod not_ours;
pub mod offload;
pub mod pod_ingress;
pub mod rejects;
pub mod select_endpoint;
pub mod select_node;
pub mod service_options;
pub mod tunnels;
mod udp_tunnels;
pub mod vip_only;

/// Where the client speaks from, over IPv4.
const FROM: (Mac, Ipv4Addr, u16) = (CLIENT_MAC, CLIENT, CLIENT_PORT);
/// The Service, behind this node's MAC, over IPv4.
const TO: (Mac, Ipv4Addr, u16) = (OWN, VIP, PORT);

/// Every row of every table. What exists in both families and by both programs is described once.
#[must_use]
pub fn all() -> Vec<Row> {
    let mut all = Vec::new();
    for lan in [&V4, &V6] {
        all.extend(of_both(lan).into_iter().map(|row| row.over(lan)));
        all.extend(of_both(lan).into_iter().map(|row| row.over(lan).by_tc()));
        let of_one = [
            egress::rows(lan),
            errors::leaving(lan),
            fragments::replies(lan),
            tunnels::replies(lan),
            udp_tunnels::replies(lan),
            offload::rows(lan),
            vec![not_ours::cut_short(lan), vip_only::cut_short(lan)],
        ];
        all.extend(of_one.into_iter().flatten().map(|row| row.over(lan)));
    }
    all.extend(arp::rows());
    all.extend(arp::rows().into_iter().map(Row::by_tc));
    all.extend(ndp::rows());
    all.extend(address_claims::rows());
    all
}

/// Rows of both programs on the LAN's frames.
fn of_both(lan: &'static Lan) -> Vec<Row> {
    [
        select_node::rows(lan),
        rejects::rows(lan),
        service_options::rows(lan),
        select_endpoint::rows(lan),
        flows::rows(lan),
        direct_requests::rows(lan),
        handover::rows(lan),
        errors::rows(lan),
        fragments::rows(lan),
        tunnels::rows(lan),
        udp_tunnels::rows(lan),
        deadline::rows(lan),
        vip_only::rows(lan),
        not_ours::rows(lan),
        liveness::rows(lan),
        bfd::rows(lan),
    ]
    .into_iter()
    .flatten()
    .collect()
}

/// A check by its name.
pub type Check = (&'static str, fn() -> Result<()>);

/// Checks of many packets each.
pub const CHECKS: &[Check] = &[
    ("the echo reply's checksum is right for every identifier", vip_only::every_echo_id_has_a_right_checksum),
    ("the leader chooses the row that the host computes", || select_node::every_row_as_the_host_computes_it(false)),
    ("with ClientIP affinity a client's every port goes to one node", || {
        select_node::every_row_as_the_host_computes_it(true)
    }),
    ("three nodes share new flows by their rows", select_node::three_nodes_share_the_flows),
    ("the kernel hashes as the host does in tables of every size", golden::the_kernel_hashes_as_the_host),
    ("golden flows have the same rows in the kernel as on the host", golden::golden_flows_have_their_rows),
    ("a node's pods are chosen by the second hash", select_endpoint::pods_are_chosen_by_the_second_hash),
    ("TCP and UDP of one port are apart", select_endpoint::the_two_protocols_are_apart),
    (
        "a pod that has the client's port through another VIP sees another port",
        select_endpoint::a_taken_port_is_replaced,
    ),
    ("one client port serves two addresses", flows::one_client_port_serves_two_addresses),
    ("invented clients of UDP leave room for TCP", flows::udp_leaves_room_for_tcp),
    ("a scan meets flows that are established meanwhile", flows::a_scan_meets_flows_that_are_established_meanwhile),
    ("a busy flow that waits for a place gets one", flows::a_busy_flow_that_waits_gets_a_place),
    ("a full flow table keeps whom it has", flows::a_full_table_keeps_whom_it_has),
    ("a SYN flood evicts half-open flows only", flows::a_syn_flood_evicts_only_half_open_flows),
    ("replies to many client ports have right checksums", egress::replies_of_every_client_port_are_right),
    ("replies are marked, and nothing else of a pod", pod_ingress::replies_alone_are_marked),
    ("a CPU answers a thousand refused packets in a second and drops the rest", rejects::answers_are_limited),
    ("packets of several buffers are treated like others", jumbo::several_buffers_are_like_one),
    ("tc does beside XDP what that left, and nothing twice", beside_xdp::nothing_is_done_twice),
    ("the fast path does what the slow path does", fast_path::both_ways_agree),
    ("nothing becomes of a packet that would not if nobody looked", fast_path::looking_changes_nothing),
    (
        "built with debug lines, the programs write one for each frame to a VIP",
        debug_lines::a_line_for_each_frame_to_a_vip,
    ),
    ("the agent's own programs have no debug lines", debug_lines::the_agents_object_has_no_debug_lines),
    ("the leader's path notices the deadline within 256 packets", deadline::the_leader_notices_within_256_packets),
];
