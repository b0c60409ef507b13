//! The packet tests, one module per subject. Each module provides table-driven tests (rows), and standalone tests
//! (checks) for scenarios that need many packets.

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
mod local_proxy;
pub mod ndp;
pub mod not_ours;
pub mod offload;
mod outgoing;
mod port_ranges;
pub mod rejects;
mod search;
pub mod select_endpoint;
pub mod select_node;
pub mod service_options;
pub mod tc_behind_xdp;
pub mod tunnels;
mod udp_tunnels;
pub mod vip_only;

/// The source MAC address, IP address and port of the client's IPv4 packets.
const FROM: (Mac, Ipv4Addr, u16) = (CLIENT_MAC, CLIENT, CLIENT_PORT);
/// The destination of the client's IPv4 packets: this node's MAC address, the VIP and the Service port.
const TO: (Mac, Ipv4Addr, u16) = (OWN, VIP, PORT);

/// Returns all table-driven packet tests, expanded for both IP families and for XDP and tc ingress where they apply.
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
            service_options::stacked_tags(lan),
            vec![not_ours::cut_short(lan), vip_only::cut_short(lan)],
        ];
        all.extend(of_one.into_iter().flatten().map(|row| row.over(lan)));
    }
    all.extend([service_options::long_extension_chain(), service_options::long_extension_chain().by_tc()]);
    all.extend(arp::rows());
    all.extend(arp::rows().into_iter().map(Row::by_tc));
    all.extend(ndp::rows());
    all.extend(address_claims::rows());
    all
}

/// Returns the packet tests that run through both XDP and tc ingress.
fn of_both(lan: &'static Lan) -> Vec<Row> {
    [
        select_node::rows(lan),
        rejects::rows(lan),
        service_options::rows(lan),
        port_ranges::rows(lan),
        outgoing::rows(lan),
        select_endpoint::rows(lan),
        flows::rows(lan),
        local_proxy::rows(lan),
        direct_requests::rows(lan),
        handover::rows(lan),
        search::rows(lan),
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

/// The name and function of a standalone packet test.
pub type Check = (&'static str, fn() -> Result<()>);

/// Standalone tests that send too many packets to be table-driven.
pub const CHECKS: &[Check] = &[
    ("echo reply checksum is valid for every identifier", vip_only::echo_checksum_is_valid_for_every_id),
    ("leader selects same Maglev entry as user space", || select_node::node_selection_matches_user_space(false)),
    ("ClientIP affinity sends all source ports to one node", || select_node::node_selection_matches_user_space(true)),
    ("new flows are distributed in proportion to Maglev entries", select_node::three_nodes_share_the_flows),
    ("datapath and agent compute same hash for every Maglev table size", golden::datapath_hash_matches_user_space),
    ("fixed test vectors map to their expected Maglev entries", golden::golden_flows_have_their_rows),
    ("backend node distributes flows over local pods by hash", select_endpoint::pods_are_chosen_by_the_second_hash),
    ("TCP and UDP on same port have separate endpoints and flows", select_endpoint::tcp_and_udp_are_independent),
    (
        "source port is remapped if it collides with another flow to same pod",
        select_endpoint::colliding_source_port_is_remapped,
    ),
    ("one source port can reach two VIPs concurrently", flows::one_client_port_serves_two_addresses),
    ("spoofed UDP flows leave flow table capacity for TCP", flows::udp_leaves_room_for_tcp),
    ("flow table scan finds flows established during scan", flows::scan_finds_concurrently_established_flows),
    ("active UDP flow gets flow table entry once UDP quota has room", flows::busy_waiting_flow_gets_freed_entry),
    ("full flow table keeps existing flows", flows::full_table_keeps_existing_flows),
    ("SYN flood evicts only half-open flows", flows::syn_flood_evicts_only_half_open_flows),
    ("reply checksums are valid for many client ports", egress::reply_checksum_is_valid_for_every_port),
    ("RST and ICMP rejections are limited to 1,000 per second per CPU", rejects::rejects_are_rate_limited),
    ("multi-buffer packets are handled like single-buffer ones", jumbo::multi_buffer_packets_are_handled),
    ("tc ingress processes only packets that XDP left for it to handle", tc_behind_xdp::tc_does_not_repeat_xdp_work),
    ("tc tunnels packet whose skb is marked as encapsulated", tunnels::decapsulated_packet_is_tunnelled_again),
    ("datapath fast path and slow path give same result for same packet", fast_path::fast_path_matches_slow_path),
    ("packet capture does not affect packet handling", fast_path::capture_does_not_affect_packets),
    ("debug build logs one line per VIP frame", debug_lines::debug_build_logs_each_vip_frame),
    ("embedded BPF object has no debug logging", debug_lines::embedded_object_has_no_debug_logging),
    ("leader detects datapath timeout expiry within 256 packets", deadline::leader_detects_expiry_within_256_packets),
];
