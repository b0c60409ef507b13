mod batches;
mod capacity;
mod flow_scan;
mod lost_journal;
mod node_states;
mod plans;
mod source_ranges;
mod sources;
mod whole_ip;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_core::{
    forwarding::{Backend, Forwarding, Frontend, maglev::Weights, table_history::MaglevTable},
    state::{AttachMode, Moment, Protocol},
};
use announcer_ebpf::conntrack;
use announcer_ebpf::{
    abi::{
        self, Addr, ENDPOINT_PRESENT, ENDPOINT_READY, ENDPOINT_SERVICE, FlowEntry, FlowKey, FlowTableKey, LinkEntry,
        MAX_NODES, NODE_DOWN, NODE_SELF, NODE_UP, SERVICE_SOURCE_RANGES, ServiceEntry, TableRef, UDP_TIMEOUT_MS,
        VipEntry, ticks_of_ms,
    },
    hash::hash_flow,
};
use proptest::prelude::*;

use self::plans::{Change, VIP, frontend, plan};
use super::*;

impl MemoryMaps {
    fn add_flow(&mut self, key: FlowTableKey, entry: FlowEntry) {
        assert!(self.flows.insert(key, (entry, conntrack::Table::Flows)).is_none(), "duplicate flow {key:?}");
    }
}

/// A test agent with fake maps and a fake clock.
struct Agent {
    fake: MemoryStore,
    map_sync: MapSync<MemoryStore>,
    journal: MemoryJournal,
    now: Duration,
}

impl Agent {
    fn new() -> Self {
        let (fake, storage) = (MemoryStore::checked(65_536), MemoryJournal::default());
        let mut map_sync = MapSync::open(fake.clone(), storage.clone()).unwrap();
        let entry = LinkEntry { mac: [2, 0, 0, 0, 0, 1], ifindex: 7, ..LinkEntry::default() };
        let MapSync { links, store, journal, .. } = &mut map_sync;
        links.slot("eth0", entry, store, journal).unwrap();
        links.set_attached("eth0", AttachMode::Native, store, journal).unwrap();
        Self { fake, map_sync, journal: storage, now: Duration::from_secs(1_000) }
    }

    /// Sets the clock of the fake maps, and returns its time.
    fn ticks(&self) -> abi::Ticks {
        let ticks = (self.now.as_nanos() >> abi::TICK_SHIFT) as abi::Ticks;
        self.fake.0.borrow_mut().now = ticks;
        ticks
    }

    fn try_apply(&mut self, plan: &Forwarding) -> Result<Applied, Error> {
        self.map_sync.apply(plan, Moment(self.now), self.ticks())
    }

    fn apply_vips(&mut self, plan: &Forwarding, vips: &BTreeSet<IpAddr>) -> Applied {
        self.map_sync.apply_vips(plan, vips, Moment(self.now), self.ticks()).unwrap()
    }

    fn apply(&mut self, plan: &Forwarding) -> Applied {
        self.try_apply(plan).unwrap()
    }

    fn wait(&mut self, time: Duration) {
        self.now += time;
    }

    /// Applies the forwarding plan repeatedly until no further sync pass is due.
    fn settle(&mut self, plan: &Forwarding) {
        for _ in 0..5 {
            match self.apply(plan).recheck_at {
                Some(then) => self.now = then.0,
                None => return,
            }
        }
        panic!("the plan did not converge");
    }

    fn restart(&mut self) {
        self.map_sync = MapSync::open(self.fake.clone(), self.journal.clone()).unwrap();
        self.map_sync.links.adopt_pinned("eth0", 7);
    }

    fn entry(&self, port: u16) -> ServiceEntry {
        self.fake.0.borrow().services[&services::key(&frontend(port))]
    }

    /// Returns the number of rows that a Maglev table assigns to each node, by node name.
    fn rows(&self, table: TableRef) -> BTreeMap<String, u32> {
        let mut rows = BTreeMap::new();
        let owner_at = |row: u32| match table.rows {
            1 => table.base as u16,
            _ => self.map_sync.store.slot(table.base + row).unwrap(),
        };
        for row in 0..table.rows {
            let owner = self.map_sync.nodes.name_at(owner_at(row)).map_or("?".to_owned(), ToString::to_string);
            *rows.entry(owner).or_default() += 1;
        }
        rows
    }

    /// Returns the address and port of each local endpoint of a Service entry.
    fn local(&self, entry: &ServiceEntry) -> Vec<String> {
        let kernel = self.fake.0.borrow();
        let indices: Vec<u32> = match entry.local_endpoints.rows {
            1 => vec![entry.local_endpoints.base],
            rows => (entry.local_endpoints.base..entry.local_endpoints.base + rows)
                .map(|at| kernel.slots[at as usize].into())
                .collect(),
        };
        let name = |index: &u32| {
            let entry = kernel.endpoints[index];
            format!("{}:{}", entry.addr.ip(), u16::from_be(entry.port))
        };
        indices.iter().map(name).collect()
    }
}

use Change::{Gone, Pods};

#[test]
fn map_sync_writes_service_vip_nodes_and_endpoints_to_bpf_maps() {
    let mut agent = Agent::new();
    let plan = plan(&[Pods(80, 1, 2), Pods(80, 2, 1)]);
    assert!(agent.apply(&plan).writes > 0);
    let entry = agent.entry(80);
    assert_eq!(agent.rows(entry.newest), [("n1".to_owned(), 167), ("n2".to_owned(), 84)].into());
    assert_eq!(agent.local(&entry), ["10.244.1.1:8080", "10.244.1.2:8080"]);
    let kernel = agent.fake.0.borrow();
    assert!(kernel.sees(VIP));
    assert_eq!(kernel.vips[&VIP.into()].1.leader_links, 1);
    let own = &kernel.nodes[&kernel.runtime.own_node];
    assert_eq!((own.flags & NODE_SELF, own.flags & NODE_UP), (NODE_SELF, NODE_UP));
    assert_eq!(kernel.runtime.flow_hash_key, flow_key("cluster"));
    assert_eq!(kernel.peers.len(), 3, "all nodes but this one");
}

#[test]
fn reapplying_same_forwarding_plan_writes_no_map_entries() {
    let mut agent = Agent::new();
    let plan = plan(&[Pods(80, 1, 2), Pods(80, 2, 1), Pods(443, 3, 4)]);
    agent.apply(&plan);
    assert_eq!(agent.apply(&plan), Applied::default());
}

#[test]
fn restarted_agent_reuses_existing_bpf_maps_without_rewriting_them() {
    let mut agent = Agent::new();
    agent.apply(&plan(&[Pods(80, 1, 2), Pods(80, 2, 1), Pods(443, 3, 4)]));
    let plan = plan(&[Pods(80, 1, 1), Pods(80, 2, 1), Pods(443, 2, 1)]);
    agent.settle(&plan);
    let before = agent.entry(80);
    assert_eq!(before.earlier_len, 1);
    agent.restart();
    assert_eq!(agent.apply(&plan), Applied::default());
    assert_eq!(agent.entry(80), before);
}

#[test]
fn maglev_tables_are_preserved_when_agent_restarts_without_journal_file() {
    let mut agent = Agent::new();
    let plan = plan(&[Pods(80, 1, 2), Pods(80, 2, 1), Pods(80, 4, 1)]);
    agent.apply(&plan);
    let before = agent.entry(80);
    let nodes: Vec<_> = agent.fake.0.borrow().nodes.clone().into_iter().collect();
    agent.journal = MemoryJournal::default();
    agent.restart();
    agent.settle(&plan);
    let after = agent.entry(80);
    assert_eq!(agent.fake.0.borrow().nodes.clone().into_iter().collect::<Vec<_>>(), nodes, "recognized by their ranks");
    assert_eq!(agent.rows(after.newest), agent.rows(before.newest));
    assert_eq!(after.earlier[0].table, before.newest, "the table that was there is kept for its flows");
}

#[test]
fn reused_endpoint_slot_gets_new_generation_number() {
    let mut agent = Agent::new();
    agent.apply(&plan(&[Pods(80, 1, 2)]));
    let first = agent.fake.0.borrow().endpoints[&1];
    agent.apply(&plan(&[Pods(80, 1, 1)]));
    assert_eq!(agent.fake.0.borrow().endpoints[&1].flags, 0);
    agent.wait(Duration::from_secs(2));
    agent.settle(&plan(&[Pods(80, 1, 2)]));
    let again = agent.fake.0.borrow().endpoints[&1];
    assert_eq!((again.addr, again.flags & !ENDPOINT_SERVICE), (first.addr, ENDPOINT_PRESENT | ENDPOINT_READY));
    assert_eq!(again.generation, first.generation + 1);
}

#[test]
fn removing_pod_from_one_service_keeps_its_endpoint_in_other_services() {
    let mut agent = Agent::new();
    // The same two pods behind both.
    agent.apply(&plan(&[Pods(80, 1, 2), Pods(81, 1, 2)]));
    let present = |agent: &Agent| {
        let kernel = agent.fake.0.borrow();
        let pods = kernel.endpoints.values().filter(|entry| entry.flags & ENDPOINT_PRESENT != 0);
        let mut pods: Vec<_> = pods.map(|entry| entry.addr.ip().to_string()).collect();
        pods.sort();
        pods
    };
    assert_eq!(present(&agent), ["10.244.1.1", "10.244.1.1", "10.244.1.2", "10.244.1.2"]);
    agent.restart();
    agent.settle(&plan(&[Pods(80, 1, 1), Pods(81, 1, 2)]));
    assert_eq!(present(&agent), ["10.244.1.1", "10.244.1.1", "10.244.1.2"]);
    assert_eq!(agent.local(&agent.entry(81)), ["10.244.1.1:8080", "10.244.1.2:8080"]);
}

#[test]
fn removing_udp_endpoint_keeps_tcp_endpoint_with_same_port() {
    let mut agent = Agent::new();
    let mut plan = plan(&[Pods(53, 1, 1)]);
    let udp = Frontend { protocol: Protocol::Udp, ..frontend(53) };
    let backend = Backend::clone(&plan.services[&frontend(53)]);
    plan.services.insert(udp, backend.clone().into());
    agent.apply(&plan);
    let index = |frontend| agent.fake.0.borrow().services[&services::key(&frontend)].local_endpoints.base as u16;
    let indices = [frontend(53), udp].map(index);
    // The pod stops serving while the agent is down.
    agent.restart();
    plan.services.insert(udp, Backend { local: BTreeMap::new(), ..backend }.into());
    agent.apply(&plan);
    assert_eq!(indices.map(|index| agent.map_sync.endpoints.is_current(index, 1)), [true, false]);
}

#[test]
fn deleted_service_leaves_no_map_entries() {
    let mut agent = Agent::new();
    agent.apply(&plan(&[Pods(80, 1, 2), Pods(80, 3, 1)]));
    agent.apply(&plan(&[Gone]));
    agent.wait(Duration::from_secs(2));
    agent.apply(&plan(&[Gone]));
    let kernel = agent.fake.0.borrow();
    assert!(kernel.services.is_empty() && kernel.vips.is_empty() && !kernel.sees(VIP));
    assert!(kernel.endpoints.values().all(|entry| entry.flags == 0));
    assert_eq!(agent.map_sync.arena.slots()[0], 0);
}

#[test]
fn map_index_of_deleted_node_is_freed_once_no_maglev_table_uses_it() {
    let mut agent = Agent::new();
    let mut with = plan(&[Pods(80, 1, 1), Pods(80, 4, 1)]);
    agent.apply(&with);
    let index = agent.map_sync.nodes.index("n4").unwrap();
    with.nodes.remove("n4");
    let mut without = plan(&[Pods(80, 1, 1)]);
    without.nodes.remove("n4");
    agent.apply(&without);
    assert_eq!(agent.map_sync.nodes.index("n4"), Some(index), "the history still has a table with it");
    assert_eq!(agent.fake.0.borrow().nodes[&u32::from(index)].flags, NODE_DOWN);
    let mut nothing = plan(&[Gone]);
    nothing.nodes.remove("n4");
    agent.apply(&nothing);
    assert_eq!(agent.map_sync.nodes.index("n4"), None);
    assert_eq!(agent.fake.0.borrow().nodes[&u32::from(index)].rank, 0);
}

#[test]
fn agent_needs_higher_election_term_to_take_vip_back_from_peer() {
    let mut agent = Agent::new();
    let mut plan = plan(&[Pods(80, 1, 1)]);
    agent.apply(&plan);
    if let Some((_, entry)) = agent.fake.0.borrow_mut().vips.get_mut(&VIP.into()) {
        (entry.leader_links, entry.term) = (0, 9);
    }
    let lead = |agent: &Agent| agent.fake.0.borrow().vips[&VIP.into()].1.leader_links;
    agent.apply(&plan);
    assert_eq!(lead(&agent), 0, "the plan does not know the peer's claim yet");
    plan.vips.get_mut(&VIP).unwrap().term = 10;
    agent.apply(&plan);
    assert_eq!(lead(&agent), 1);
}

#[test]
fn vip_map_entry_follows_interface_in_subnet_of_vip() {
    let mut agent = Agent::new();
    let mut plan = plan(&[Pods(80, 1, 1)]);
    for (link, expected) in [(Some("eth0"), 1), (Some("unattached"), 0), (None, 0)] {
        plan.vips.get_mut(&VIP).unwrap().link = link.map(str::to_owned);
        agent.apply(&plan);
        assert_eq!(agent.fake.0.borrow().vips[&VIP.into()].1.link, expected, "{link:?}");
    }
}

#[test]
fn externally_modified_vip_map_entry_is_detected_and_restored() {
    let mut agent = Agent::new();
    let mut plan = plan(&[Pods(80, 1, 1)]);
    agent.apply(&plan);
    assert!(!agent.map_sync.was_modified_externally());
    let entry = |agent: &Agent| agent.fake.0.borrow().vips[&VIP.into()].1;
    let written = entry(&agent);
    for changed in [
        VipEntry { leader_links: 0, ..written },
        VipEntry { flags: VipEntry::yield_at(0, 7), ..written },
        VipEntry { term: 0, ..written },
    ] {
        if let Some((_, entry)) = agent.fake.0.borrow_mut().vips.get_mut(&VIP.into()) {
            *entry = changed;
        }
        assert!(agent.map_sync.was_modified_externally(), "{changed:?}");
        agent.apply(&plan);
        assert_eq!((entry(&agent), agent.map_sync.was_modified_externally()), (written, false));
    }
    plan.vips.get_mut(&VIP).unwrap().leader_links.clear();
    agent.apply(&plan);
    assert_eq!((agent.map_sync.answers_on(VIP).count(), agent.map_sync.was_modified_externally()), (0, false));
}

#[test]
fn services_with_identical_source_ranges_share_bpf_map_entries() {
    let mut agent = Agent::new();
    let mut plan = plan(&[Pods(80, 1, 1), Pods(81, 1, 1), Pods(82, 1, 1)]);
    let mut restrict = |port: u16, ranges: &[&str]| {
        let backend = plan.services.get_mut(&frontend(port)).unwrap();
        let ranges = announcer_core::state::SourceFilter::allow(ranges.iter().map(|range| range.parse().unwrap()));
        *backend = std::sync::Arc::new(Backend { ranges: Some(ranges), ..(**backend).clone() });
        plan.clone()
    };
    restrict(80, &["10.0.0.0/8", "2001:db8::/32"]);
    restrict(81, &["10.0.0.0/8", "2001:db8::/32"]);
    agent.apply(&restrict(82, &[]));
    let group = agent.entry(80).source_ranges;
    assert_eq!((agent.entry(81).source_ranges, agent.entry(82).source_ranges), (group, 0));
    assert!([80, 81, 82].iter().all(|port| agent.entry(*port).flags & SERVICE_SOURCE_RANGES != 0));
    assert_eq!(agent.fake.0.borrow().ranges.len(), 2);
    agent.restart();
    restrict(80, &["10.0.0.0/8"]);
    agent.apply(&restrict(81, &["10.0.0.0/8"]));
    assert_ne!(agent.entry(80).source_ranges, group, "a group never changes");
    agent.wait(Duration::from_secs(2));
    agent.apply(&restrict(80, &["10.0.0.0/8"]));
    assert_eq!(agent.fake.0.borrow().ranges.len(), 1);
}

#[test]
fn services_with_equal_weights_share_one_maglev_table() {
    let mut agent = Agent::new();
    let all: Vec<Change> = (1..=50).flat_map(|port| [Pods(port, 1, 1), Pods(port, 2, 2)]).collect();
    agent.apply(&plan(&all));
    assert_eq!(agent.map_sync.arena.len(), 1);
    assert_eq!(agent.entry(1).newest, agent.entry(50).newest);
}

#[test]
fn nothing_is_forwarded_until_cluster_uid_is_known() {
    let mut agent = Agent::new();
    let mut early = plan(&[Pods(80, 1, 1)]);
    early.cluster_uid = None;
    agent.apply(&early);
    assert!(agent.fake.0.borrow().vips.is_empty() && !agent.fake.0.borrow().sees(VIP));
}

#[test]
fn flow_hash_key_is_immutable_once_set() {
    let mut agent = Agent::new();
    let mut plan = plan(&[Pods(80, 1, 1)]);
    agent.apply(&plan);
    plan.cluster_uid = Some("another".to_owned());
    agent.apply(&plan);
    agent.restart();
    agent.apply(&plan);
    assert_eq!(agent.fake.0.borrow().runtime.flow_hash_key, flow_key("cluster"));
}

fn any_changes() -> impl Strategy<Value = Vec<Change>> {
    prop::collection::vec((1_u16..5, 1_u8..=4, 0_u32..4), 0..12)
        .prop_map(|all| all.into_iter().map(|(port, node, pods)| Pods(port, node, pods)).collect())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    /// Applies random forwarding plans with injected write failures and agent restarts. After every write, the fake
    /// maps check that the datapath would see a consistent state.
    #[test]
    fn maps_converge_despite_write_failures_and_restarts(
        plans in prop::collection::vec(
            (any_changes(), prop::option::of(0_usize..12), any::<bool>(), any::<bool>(), 0_u64..3), 1..10),
    ) {
        let mut agent = Agent::new();
        for (changes, fails_after, restart, lose_journal, seconds) in plans {
            let plan = plan(&changes);
            agent.fake.0.borrow_mut().fails_after = fails_after;
            let _may_fail: Result<Applied, Error> = agent.try_apply(&plan);
            agent.fake.0.borrow_mut().fails_after = None;
            if restart {
                // A program may still be reading what the agent freed before it died.
                agent.wait(Duration::from_secs(2));
                if lose_journal {
                    agent.journal = MemoryJournal::default();
                }
                agent.restart();
            }
            agent.wait(Duration::from_secs(seconds));
            agent.settle(&plan);
            prop_assert_eq!(agent.apply(&plan), Applied::default());
            for (frontend, backend) in &plan.services {
                let entry = agent.entry(frontend.port);
                let rows = agent.rows(entry.newest);
                let sum: u32 = backend.weights.iter().map(|(_, weight)| weight).sum();
                for (node, weight) in backend.weights.iter() {
                    let exact = f64::from(entry.newest.rows) * f64::from(weight) / f64::from(sum);
                    prop_assert!((f64::from(rows[&**node]) - exact).abs() < 1.0);
                }
                prop_assert_eq!(rows.len(), backend.weights.len());
                let local: Vec<String> = backend.local.keys().map(ToString::to_string).collect();
                prop_assert_eq!(agent.local(&entry), local);
            }
            // No slot leaks: a restarted agent finds as many in use.
            agent.wait(Duration::from_secs(2));
            agent.apply(&plan);
            let used = agent.map_sync.arena.slots();
            agent.restart();
            prop_assert_eq!(agent.map_sync.arena.slots(), used);
            let kernel = agent.fake.0.borrow();
            prop_assert_eq!(kernel.services.len(), plan.services.len());
            prop_assert_eq!(kernel.vips.len(), plan.vips.len());
            let present = kernel.nodes.iter().filter(|(at, entry)| **at < MAX_NODES && entry.flags != 0).count();
            prop_assert_eq!(present, plan.nodes.len());
        }
    }
}

#[test]
fn test_fixture_weights_nodes_by_pod_count() {
    let plan = plan(&[Pods(80, 1, 2)]);
    let weights: Weights = [("n1", 2)].into_iter().collect();
    assert_eq!(plan.services[&frontend(80)].weights, weights);
    assert_eq!(MaglevTable::of(&weights, 0).rows(), 1);
}
