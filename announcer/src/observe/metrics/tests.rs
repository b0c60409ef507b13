//! Tests of the encoded metrics.

use super::*;

/// Returns OpenMetrics text with at least one sample of every metric.
pub(crate) fn sample_exposition() -> String {
    let metrics = Metrics::default();
    metrics.api_request("PATCH", Some(409));
    metrics.peer_datagram(Ok(()));
    metrics.peer_datagram(Err(Refused::WrongKey));
    metrics.plan_seconds.observe(0.001);
    metrics.failover(Reason::LeaderDead, Some(Duration::from_millis(3)));
    metrics.node_state_change("n2", NodeState::Suspect);
    let readings = Readings {
        outcomes: Outcome::ALL.iter().map(|outcome| (*outcome, 7)).collect(),
        vips: vec![VipReading {
            address: "192.0.2.10".parse().unwrap(),
            traffic: [("forwarded", 1, 64), ("delivered", 2, 128), ("replied", 3, 192)],
            answers: 5,
            dropped: 6,
        }],
        vip_services: vec![(
            "192.0.2.10".parse().unwrap(),
            ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() },
        )],
        links: vec![InterfaceStatus {
            name: "eth0".to_owned(),
            mac: "02:00:00:00:00:01".parse().unwrap(),
            drivers: Vec::new(),
            mtu: 1_500,
            up: true,
            mode: Some(AttachMode::Tcx),
            secondary_mode: None,
            attach_reason: None,
            attach_detail: None,
            foreign_xdp_program: Some("cil_xdp_entry, id 7".to_owned()),
            addresses: Vec::new(),
        }],
        announced_vips: 1,
        vips_without_leader: [("no_policy", 2)].into(),
        services: 2,
        services_waiting: 1,
        problems: [("error", 1), ("warning", 0)],
        services_by_health: [(Verdict::Unreachable, 1)].into(),
        unhealthy: vec![(
            ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() },
            Verdict::Unreachable,
            ProblemKind::NodeDown,
        )],
        handshakes: [((ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() }, Progress::Refused), 9)]
            .into(),
        nodes_in_maintenance: vec!["n3".to_owned()],
        pools: vec![PoolReading { pool: "lan".to_owned(), family: "ipv4", used: 3, available: 27 }],
        endpoints: 3,
        passthrough: vec![ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() }],
        conflicts: vec![(
            "192.0.2.11".parse().unwrap(),
            ConflictingHost {
                mac: "02:00:00:00:00:09".parse().unwrap(),
                node: "n1".to_owned(),
                link: "eth0".to_owned(),
            },
        )],
        peers_alive: 4,
        peers_out_of_sync: 5,
        maps: vec![MapStatus { name: "FLOWS".to_owned(), used: 1, capacity: 10 }],
        bgp: vec![BgpSessionStatus { name: "home/main/router".to_owned(), routes: Some(8), error: None }],
    };
    metrics.encode(readings).unwrap()
}

#[test]
fn exports_series_for_every_datapath_outcome_and_vip() {
    let text = sample_exposition();
    for line in [
        "announcer_packets_total{outcome=\"arp_answered\"} 7",
        "announcer_vip_packets_total{vip=\"192.0.2.10\",direction=\"delivered\"} 2",
        "announcer_vip_bytes_total{vip=\"192.0.2.10\",direction=\"replied\"} 192",
        "announcer_vip_arp_ndp_answers_total{vip=\"192.0.2.10\"} 5",
        "announcer_interface_mode{interface=\"eth0\",mode=\"tcx\",secondary_mode=\"\",foreign_xdp_program=\"cil_xdp_entry, id 7\"} 1",
        "announcer_vip_service{vip=\"192.0.2.10\",service_namespace=\"shop\",service=\"web\"} 1",
        "announcer_announced_vips 1",
        "announcer_service_handshakes{service_namespace=\"shop\",service=\"web\",progress=\"refused\"} 9",
        "announcer_services_waiting 1",
        "announcer_problems{severity=\"error\"} 1",
        "announcer_pool_addresses{pool=\"lan\",family=\"ipv4\",state=\"free\"} 27",
        "announcer_leader_changes_total{reason=\"leader_dead\"} 1",
        "announcer_failover_seconds_count 1",
        "announcer_node_state_changes_total{peer=\"n2\",state=\"suspect\"} 1",
        "announcer_vips_without_leader{reason=\"no_policy\"} 2",
        "announcer_service_passthrough{service_namespace=\"shop\",service=\"web\"} 1",
        "announcer_vip_conflict{vip=\"192.0.2.11\",mac=\"02:00:00:00:00:09\",interface=\"eth0\"} 1",
        "announcer_map_capacity{map=\"flows\"} 10",
        "announcer_api_requests_total{method=\"PATCH\",code=\"409\"} 1",
        "announcer_plan_seconds_count 1",
        "announcer_peer_datagrams_total{result=\"accepted\"} 1",
        "announcer_peer_datagrams_total{result=\"wrong_key\"} 1",
        "announcer_peers_alive 4",
        "announcer_bgp_session_up{session=\"home/main/router\"} 1",
        "announcer_bgp_routes{session=\"home/main/router\"} 8",
        "announcer_peer_tables_out_of_sync 5",
    ] {
        assert!(text.contains(line), "{line} is not in\n{text}");
    }
    assert!(text.contains(concat!("announcer_build_info{version=\"", env!("CARGO_PKG_VERSION"), "\"} 1")), "{text}");
}
