//! Tests of the BPF map entries for node states, Maglev fallback nodes, and flows that a fallback node serves.

use std::sync::Arc;

use announcer_core::{
    forwarding::{
        maglev::rank,
        table_history::{FlowCounts, History},
        table_sync::{OwnTables, view_of_peers},
    },
    state::{NodeState, Protocol},
};
use announcer_ebpf::abi::{NODE_HAS_PATH, NODE_STALE, NodeEntry, POLICY_TUNNEL_ALL_REPLIES};

use super::*;

impl Agent {
    fn node(&self, name: &str) -> NodeEntry {
        self.map_sync.store.node(self.map_sync.nodes.index(name).unwrap().into())
    }

    /// Marks a node as Suspect directly in the fake BPF map, as the datapath does when it receives a peer's `STATE`
    /// message.
    fn suspect_in_datapath(&self, name: &str) {
        let index = self.map_sync.nodes.index(name).unwrap().into();
        self.fake.0.borrow_mut().nodes.get_mut(&index).unwrap().flags = NODE_HAS_PATH;
    }
}

fn plan_with_n2(state: Option<NodeState>) -> Forwarding {
    let mut plan = plan(&[Pods(80, 1, 1), Pods(80, 2, 1)]);
    plan.nodes.get_mut("n2").unwrap().state = state;
    plan
}

/// Adds to `plan` a Maglev table history for port 80, as if received from the peer n3.
fn add_peer_history(plan: &mut Forwarding, newest: MaglevTable, displaced: u64) {
    let (history, flows) = (History::adopted(newest, Vec::new(), 0), FlowCounts { displaced, ..FlowCounts::default() });
    let mut tables = OwnTables::default();
    tables.insert(frontend(80), &history, &flows);
    plan.peer_tables = view_of_peers(&[("n3".into(), Arc::clone(tables.get()))].into(), "n1", &["n3".into()].into());
}

#[test]
fn node_state_change_takes_single_bpf_map_write() {
    let mut agent = Agent::new();
    agent.apply(&plan_with_n2(None));
    assert_eq!(agent.node("n2").flags, NODE_HAS_PATH, "a new node without evidence is Suspect");
    for (state, flag) in [
        (NodeState::Up, NODE_UP),
        (NodeState::Stale, NODE_STALE),
        (NodeState::Suspect, 0),
        (NodeState::Down, NODE_DOWN),
    ] {
        assert_eq!(agent.apply(&plan_with_n2(Some(state))).writes, 1);
        agent.restart();
        agent.apply(&plan_with_n2(None));
        assert_eq!(agent.node("n2").flags, NODE_HAS_PATH | flag);
    }
}

#[test]
fn node_without_next_hop_keeps_its_bpf_map_entry() {
    let mut agent = Agent::new();
    let mut plan = plan_with_n2(Some(NodeState::Down));
    plan.nodes.get_mut("n2").unwrap().links.clear();
    agent.apply(&plan);
    assert_eq!(agent.node("n2"), NodeEntry { flags: NODE_DOWN, rank: rank("n2"), ..NodeEntry::default() });
}

#[test]
fn agent_overwrites_node_health_that_peers_set_while_it_was_down() {
    let (mut agent, plan) = (Agent::new(), plan_with_n2(Some(NodeState::Up)));
    agent.apply(&plan);
    agent.suspect_in_datapath("n2");
    agent.apply(&plan);
    assert_eq!(agent.node("n2").flags, NODE_HAS_PATH | NODE_UP);
    agent.map_sync.write_agent_heartbeat(100_000_000_000, true).unwrap();
    agent.suspect_in_datapath("n2");
    agent.map_sync.write_agent_heartbeat(102_000_000_000, false).unwrap();
    assert_eq!(agent.node("n2").flags, NODE_HAS_PATH | NODE_UP);
    assert_eq!(agent.fake.0.borrow().runtime.disturbed_at, ticks_of_ms(100_000));
}

#[test]
fn unknown_node_in_maglev_table_from_peer_is_treated_as_unresponsive() {
    let (mut agent, mut plan) = (Agent::new(), plan(&[Pods(80, 1, 1)]));
    agent.apply(&plan);
    add_peer_history(&mut plan, MaglevTable::of(&[("n1", 1), ("n9", 1)].into_iter().collect(), 0), 1);
    agent.apply(&plan);
    agent.apply(&plan);
    assert_eq!(agent.node("n9"), NodeEntry { rank: rank("n9"), ..NodeEntry::default() });
    let mut fallbacks = Vec::new();
    let slot = |slot| agent.map_sync.store.slot(slot).unwrap();
    agent.entry(80).earlier[0].table.for_each_fallback(u32::MAX, slot, |node| fallbacks.push(node));
    fallbacks.sort_unstable();
    assert_eq!(fallbacks, ["n1", "n9"].map(|name| agent.map_sync.nodes.index(name).unwrap()));
}

#[test]
fn service_map_entry_is_flagged_while_peer_serves_flows_as_maglev_fallback() {
    let (mut agent, quiet) = (Agent::new(), plan(&[Pods(80, 1, 1)]));
    let mut displaced = quiet.clone();
    add_peer_history(&mut displaced, MaglevTable::single("n1".into()), 5);
    for (plan, expected) in [(&quiet, 0), (&displaced, 1), (&quiet, 0)] {
        agent.apply(plan);
        assert_eq!((agent.entry(80).displaced_flows, agent.entry(80).flags), (expected, 0));
    }
}

#[test]
fn flow_scan_counts_local_udp_flows_that_maglev_maps_to_another_node() {
    let (mut agent, mut plan) = (Agent::new(), plan(&[Pods(80, 1, 1), Pods(80, 2, 1)]));
    let udp = Frontend { protocol: Protocol::Udp, ..frontend(80) };
    plan.services.insert(udp, Arc::clone(&plan.services[&frontend(80)]));
    agent.apply(&plan);
    let generation = agent.fake.0.borrow().endpoints[&0].generation;
    let (vip, port, client) = (VIP.into(), 80_u16.to_be(), Addr::v4(7));
    let mut of_n2 = 0;
    for (protocol, client_port) in [6, 17].into_iter().flat_map(|protocol| (1..=20).map(move |port| (protocol, port))) {
        let entry = FlowEntry { vip, port, client_port, generation, ..FlowEntry::default() };
        agent.fake.0.borrow_mut().add_flow(FlowTableKey::of_port(client, client_port, protocol), entry);
        let flow = FlowKey { client, vip, client_port, port, protocol, ..FlowKey::default() };
        let hash = hash_flow(&flow_key("cluster"), &flow, false);
        let primary = agent.entry(80).newest.primary(hash, |slot| agent.map_sync.store.slot(slot).unwrap());
        of_n2 += u64::from(protocol == 17 && Some(primary) == agent.map_sync.nodes.index("n2"));
    }
    agent.map_sync.scan(0, 1_000).unwrap();
    let displaced = |agent: &Agent| agent.map_sync.histories().map(|(.., flows)| flows.displaced).collect::<Vec<_>>();
    assert!(of_n2 > 0);
    assert_eq!(displaced(&agent), [0, of_n2]);
    agent.apply(&plan);
    agent.restart();
    assert_eq!(displaced(&agent), [0, 1], "assumed until the first scan");
}

/// A hypervisor firewall would let a large reply bypass its tunnel, but a node behind a detour has no other path.
#[test]
fn replies_never_bypass_detour_in_tunnel_mode() {
    let mut agent = Agent::new();
    let mut plan = plan(&[Pods(80, 1, 1)]);
    plan.uses_tunnels = true;
    for relays_replies in [false, true] {
        plan.nodes.get_mut("n2").unwrap().relays_replies = relays_replies;
        agent.settle(&plan);
        let policy = agent.fake.0.borrow().runtime.policy;
        assert_eq!(policy & POLICY_TUNNEL_ALL_REPLIES != 0, relays_replies);
    }
}
