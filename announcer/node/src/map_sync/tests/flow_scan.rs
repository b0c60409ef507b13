//! Tests of flow counting and garbage collection.

use announcer_ebpf::{
    abi::{AffinityEntry, MAX_AFFINITIES, QUOTA_AFFINITIES, QUOTA_FLOWS, REPLIES, shared_ports_index},
    conntrack::Phase,
};

use super::*;

#[test]
fn flow_that_received_unvalidated_rst_keeps_old_maglev_table_in_use() {
    let mut agent = Agent::new();
    agent.apply(&plan(&[Pods(80, 1, 1)]));
    let key = FlowKey {
        client: std::net::Ipv4Addr::new(192, 168, 1, 7).into(),
        vip: VIP.into(),
        client_port: 40_000_u16.to_be(),
        port: 80_u16.to_be(),
        protocol: 6,
        ..FlowKey::default()
    };
    let generation = agent.fake.0.borrow().endpoints[&0].generation;
    let FlowKey { client, vip, client_port, port, protocol, .. } = key;
    let state = Phase::ClientReset.into();
    let known = FlowEntry { vip, client_port, port, endpoint: 0, generation, state, ..FlowEntry::default() };
    let outdated = FlowEntry { generation: generation + 1, ..known };
    let at = |client| FlowTableKey::of_port(client, client_port, protocol);
    agent.fake.0.borrow_mut().add_flow(at(client), known);
    agent.fake.0.borrow_mut().add_flow(at(Addr::v4(1)), outdated);
    // Most rows are n2's now.
    agent.settle(&plan(&[Pods(80, 1, 1), Pods(80, 2, 39)]));
    let scan = agent.map_sync.scan(ticks_of_ms(100_000), 1_000).unwrap();
    assert_eq!((scan.flows, scan.by_frontend), (1, [(frontend(80), 1)].into()));
    let hash = hash_flow(&flow_key("cluster"), &key, false);
    let newest = agent.entry(80).newest;
    let owner = agent.map_sync.store.slot(newest.base + announcer_ebpf::hash::row(hash, newest.rows)).unwrap();
    let service = &agent.map_sync.services[&frontend(80)];
    assert_ne!(u32::from(owner), agent.fake.0.borrow().runtime.own_node, "the flow's row has not moved");
    assert_eq!(service.flows.by_table.values().copied().collect::<Vec<_>>(), [1]);
}

/// The pod returns between two scans, gets connections, and becomes unready again.
#[test]
fn table_that_was_newest_again_is_kept_despite_earlier_count_of_zero() {
    let mut agent = Agent::new();
    let on_only_node = |pods| {
        let mut plan = plan(&[Pods(80, 1, pods)]);
        plan.nodes.retain(|_, node| node.me);
        plan
    };
    agent.settle(&on_only_node(1));
    agent.settle(&on_only_node(0));
    agent.map_sync.scan(agent.ticks(), 1_000).unwrap();
    agent.settle(&on_only_node(0));
    assert_eq!(agent.entry(80).earlier_len, 0);
    for pods in [1, 0, 0] {
        agent.settle(&on_only_node(pods));
    }
    assert_eq!(agent.entry(80).earlier_len, 1);
}

#[test]
fn handshake_sample_omits_udp_and_idle_connections() {
    use announcer_core::state::Progress;
    let mut agent = Agent::new();
    agent.apply(&plan(&[Pods(80, 1, 1)]));
    let (generation, now) = (agent.fake.0.borrow().endpoints[&0].generation, ticks_of_ms(20_000));
    let flows =
        [(6, Phase::Closed, now), (6, Phase::Answered, now), (6, Phase::Established, 0), (17, Phase::Delivered, now)];
    for (client_port, (protocol, phase, seen)) in (1..).zip(flows) {
        let entry = FlowEntry { state: phase.into(), seen, generation, ..FlowEntry::default() };
        agent.fake.0.borrow_mut().add_flow(FlowTableKey { client_port, protocol, ..FlowTableKey::default() }, entry);
    }
    let samples = agent.map_sync.scan(now, 1_000).unwrap().handshakes.into_values();
    let counts: Vec<_> = samples.flat_map(|sample| sample.counts).collect();
    assert_eq!(counts, [(Progress::Answered, 1), (Progress::Completed, 1)]);
}

#[test]
fn flow_table_scan_removes_expired_flows() {
    let mut agent = Agent::new();
    agent.apply(&plan(&[Pods(80, 1, 1)]));
    let generation = agent.fake.0.borrow().endpoints[&0].generation;
    let (now, long_ago) = (ticks_of_ms(1_000_000), ticks_of_ms(1_000_000 - UDP_TIMEOUT_MS - 1_000));
    // Protocol, phase, last seen, whether the pod is gone, whether the flow is kept.
    let cases = [
        (6, Phase::Established, long_ago, false, true),
        (6, Phase::Closed, now, false, true),
        (6, Phase::Closed, long_ago, false, false),
        (17, Phase::Delivered, now, false, true),
        (17, Phase::Delivered, long_ago, false, false),
        (6, Phase::Established, long_ago, true, false),
        (6, Phase::Delivered, long_ago, false, false),
    ];
    {
        let mut kernel = agent.fake.0.borrow_mut();
        for (client_port, (protocol, phase, seen, is_gone, _)) in (1..).zip(cases) {
            let generation = generation + u32::from(is_gone);
            let entry = FlowEntry { state: phase.into(), seen, generation, ..FlowEntry::default() };
            kernel.add_flow(FlowTableKey { client_port, protocol, ..FlowTableKey::default() }, entry);
        }
    }
    agent.map_sync.scan(now, 1_000).unwrap();
    let left: Vec<u16> = agent.fake.0.borrow().flows.keys().map(|key| key.client_port).collect();
    assert_eq!(left, [1, 2, 4]);
}

#[test]
fn flow_that_received_unvalidated_rst_is_kept_unless_flow_table_is_half_full() {
    let mut agent = Agent::new();
    agent.apply(&plan(&[Pods(80, 1, 1)]));
    let generation = agent.fake.0.borrow().endpoints[&0].generation;
    let (now, seen) = (ticks_of_ms(1_000_000), ticks_of_ms(900_000));
    for client_port in 1..=6 {
        let state = if client_port == 1 { Phase::ClientReset } else { Phase::Established }.into();
        let key = FlowTableKey { client_port, protocol: 6, ..FlowTableKey::default() };
        agent.fake.0.borrow_mut().add_flow(key, FlowEntry { state, seen, generation, ..FlowEntry::default() });
    }
    let spoofed = FlowTableKey { protocol: 17, ..FlowTableKey::default() };
    agent.fake.0.borrow_mut().add_flow(spoofed, FlowEntry { seen, generation, ..FlowEntry::default() });
    let mut scan = |capacity| agent.map_sync.scan(now, capacity).unwrap().flows;
    assert_eq!([12, 12, 10, 10].map(&mut scan), [7, 7, 6, 6]);
}

#[test]
fn flag_for_client_that_reuses_source_port_is_cleared_after_its_flows_expire() {
    let mut agent = Agent::new();
    agent.apply(&plan(&[Pods(80, 1, 1)]));
    let generation = agent.fake.0.borrow().endpoints[&0].generation;
    let now = ticks_of_ms(1_000_000);
    let key = FlowTableKey { client: Addr::v4(7), protocol: 17, direction: REPLIES, ..FlowTableKey::default() };
    let (sharing, recent) = (shared_ports_index(key.client), 0);
    agent.fake.0.borrow_mut().add_flow(key, FlowEntry { seen: now, generation, ..FlowEntry::default() });
    agent.fake.0.borrow_mut().shared_ports = [(recent, now), (1, 1), (sharing, 1)].into();
    let scan = agent.map_sync.scan(now, 1_000).unwrap();
    assert_eq!((scan.flows, agent.map_sync.store.udp_quota(QUOTA_FLOWS).limit), (1, 749));
    assert_eq!(agent.fake.0.borrow().shared_ports.keys().copied().collect::<Vec<_>>(), [recent, sharing]);
    for _ in 0..2 {
        agent.map_sync.scan(now + ticks_of_ms(UDP_TIMEOUT_MS + 1_000), 1_000).unwrap();
    }
    assert!(agent.fake.0.borrow().shared_ports.is_empty());
}

#[test]
fn affinity_of_single_datagram_udp_clients_expires_early_when_map_is_half_full() {
    let mut agent = Agent::new();
    agent.apply(&plan(&[Pods(80, 1, 1)]));
    let generation = agent.fake.0.borrow().endpoints[&0].generation;
    let mut service = agent.map_sync.services[&frontend(80)].clone();
    service.entry.affinity_timeout = ticks_of_ms(10_800_000);
    agent.map_sync.services.insert(Frontend { protocol: Protocol::Udp, ..frontend(80) }, service);
    let client = |number| {
        let key = FlowKey {
            client: Addr::v4(number),
            vip: VIP.into(),
            port: 80_u16.to_be(),
            protocol: 17,
            ..FlowKey::default()
        };
        (key, AffinityEntry { generation, has_returned: u8::from(number == 0), ..AffinityEntry::default() })
    };
    for (clients, kept) in [(MAX_AFFINITIES / 2, MAX_AFFINITIES / 2), (MAX_AFFINITIES / 2 + 1, 1)] {
        agent.fake.0.borrow_mut().affinities = (0..clients).map(client).collect();
        let scans = [0, 1].map(|_| agent.map_sync.scan(ticks_of_ms(200_000), 1_000).unwrap().affinities as u32);
        assert_eq!(scans, [clients, kept]);
        assert_eq!(agent.map_sync.store.udp_quota(QUOTA_AFFINITIES).limit, u64::from(49_152 - kept));
    }
}
