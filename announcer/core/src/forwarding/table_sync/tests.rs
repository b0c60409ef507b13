use announcer_ebpf::hash::row;
use proptest::prelude::*;

use super::*;
use crate::{
    forwarding::{
        maglev::{self, Weights},
        table_history::{Inputs, TableUse},
    },
    state::{Moment, Protocol},
};

const HTTP: Frontend =
    Frontend { vip: IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), protocol: Protocol::Tcp, port: 80 };

fn ticks(now: Duration) -> Ticks {
    ticks_of_ms(now.as_millis() as u64)
}

fn weights(of: &[(&str, u32)]) -> Weights {
    of.iter().copied().collect()
}

/// One simulated node's state for one frontend.
#[derive(Default)]
struct Node {
    history: History,
    flows: FlowCounts,
    tables: OwnTables,
    /// Number of ready pods on each node, as known to this node.
    pods: BTreeMap<u8, u32>,
}

/// A simulated cluster whose nodes exchange Maglev tables instantly, but see pod changes at different times.
struct Cluster {
    nodes: BTreeMap<NodeName, Node>,
    now: Duration,
    pods: BTreeMap<u8, u32>,
    /// Each flow's hash and backend node.
    flows: Vec<(u32, NodeName)>,
}

fn name(node: u8) -> NodeName {
    format!("n{node}").into()
}

fn owner(table: &MaglevTable, hash: u32) -> Option<NodeName> {
    let MaglevTable::Computed { weights, rows } = table else { return None };
    let owner = *maglev::table(weights, *rows).get(row(hash, *rows) as usize)?;
    weights.iter().nth(owner.into()).map(|(name, _)| name.clone())
}

impl Cluster {
    fn new(nodes: u8) -> Self {
        let nodes = (0..nodes).map(|node| (name(node), Node::default())).collect();
        Self { nodes, now: Duration::from_secs(100), pods: BTreeMap::new(), flows: Vec::new() }
    }

    fn published(&mut self) -> BTreeMap<NodeName, Arc<NodeTables>> {
        let published = |node: &mut Node| {
            node.tables.insert(HTTP, &node.history, &node.flows);
            Arc::clone(node.tables.get())
        };
        self.nodes.iter_mut().map(|(name, node)| (name.clone(), published(node))).collect()
    }

    /// Runs one round in which each node counts its flows, merges its peers' Maglev tables and updates its table
    /// history.
    fn plan(&mut self) {
        for (name, node) in &mut self.nodes {
            node.flows.by_table = node.history.earlier.iter().map(|earlier| (earlier.table.clone(), 0)).collect();
            for (hash, _) in self.flows.iter().filter(|(_, on)| on == name) {
                let leading = node.history.tables().find(|table| owner(table, *hash).as_ref() == Some(name)).cloned();
                leading.and_then(|table| node.flows.by_table.get_mut(&table)).into_iter().for_each(|flows| *flows += 1);
            }
        }
        let lists = self.published();
        let all: BTreeSet<NodeName> = self.nodes.keys().cloned().collect();
        let now = ticks(self.now);
        for (me, node) in &mut self.nodes {
            let others = all.iter().filter(|name| *name != me).cloned().collect();
            let view = view_of_peers(&lists, me, &others).remove(&HTTP).unwrap_or_default();
            node.history.merge_peers(&view, now);
            let flows = view.flows_needing(&node.history, &node.flows, now);
            let weights: Weights = node.pods.iter().map(|(node, pods)| (name(*node), *pods)).collect();
            node.history.advance(&Inputs {
                weights: &weights,
                now: Moment(self.now),
                ticks: now,
                timeout: None,
                table_use: TableUse { flows: &flows, complete: view.complete },
            });
            assert!(node.history.earlier.len() <= MAX_EARLIER_TABLES);
        }
    }

    fn pass(&mut self, seconds: u32) {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            self.plan();
        }
    }

    /// Starts new flows, and assigns them to nodes with the leader's newest Maglev table.
    fn start_flows(&mut self, leader: u8, hashes: &[u32]) {
        let Some(node) = self.nodes.get(&name(leader)) else { return };
        for hash in hashes {
            if let Some(owner) = owner(&node.history.newest, *hash)
                && self.pods.keys().any(|pods_on| name(*pods_on) == owner)
            {
                self.flows.push((*hash, owner));
            }
        }
    }

    /// Gives every node the current set of pods.
    fn update_all(&mut self) {
        let pods = self.pods.clone();
        self.nodes.values_mut().for_each(|node| node.pods.clone_from(&pods));
        self.flows.retain(|(_, on)| pods.keys().any(|node| name(*node) == *on));
    }

    /// Returns the distinct histories. Previous tables are sorted, because their order does not matter.
    fn histories(&self) -> BTreeSet<Vec<MaglevTable>> {
        let sorted = |node: &Node| {
            let mut tables: Vec<MaglevTable> = node.history.tables().cloned().collect();
            tables[1..].sort();
            tables
        };
        self.nodes.values().map(sorted).collect()
    }
}

#[test]
fn old_maglev_tables_are_discarded_when_service_has_no_flows() {
    let mut cluster = Cluster::new(3);
    for pods in [1, 2, 3, 2] {
        cluster.pods = (0..pods).map(|node| (node, 1)).collect();
        cluster.update_all();
        cluster.pass(2);
    }
    assert!(
        cluster.published().values().all(|tables| !tables.lists.is_empty()),
        "recently superseded tables are kept even if unused"
    );
    cluster.pass(30);
    // Two nodes keep the table size of three, so their histories are published.
    assert!(cluster.nodes.values().all(|node| node.history.earlier.is_empty()));
    cluster.pods = [(0, 1)].into();
    cluster.update_all();
    cluster.pass(30);
    assert!(cluster.published().values().all(|tables| tables.lists.is_empty() && tables.complete));
}

#[test]
fn previous_maglev_table_is_kept_while_any_peer_may_need_it() {
    let mut cluster = Cluster::new(3);
    cluster.pods = [(0, 1), (1, 1), (2, 1)].into();
    cluster.update_all();
    cluster.pass(2);
    cluster.start_flows(0, &(0..64_u32).map(|n| n.wrapping_mul(0x9E37_79B1)).collect::<Vec<_>>());
    cluster.pods = [(0, 1), (1, 2), (2, 1)].into();
    cluster.update_all();
    cluster.pass(40);
    assert!(cluster.nodes.values().all(|node| node.history.earlier.len() == 1), "open connections need it");
    let mut lists = cluster.published();
    let others = [name(1), name(2)].into();
    assert!(view_of_peers(&lists, "n0", &others)[&HTTP].complete);
    lists.remove("n2");
    assert!(!view_of_peers(&lists, "n0", &others)[&HTTP].complete, "a node that has published nothing may have flows");
    cluster.flows.clear();
    cluster.pass(2);
    assert!(cluster.nodes.values().all(|node| node.history.earlier.is_empty()));
}

#[test]
fn restarted_node_adopts_maglev_tables_and_table_size_from_peers() {
    let mut cluster = Cluster::new(4);
    cluster.pods = [(0, 1), (1, 1), (2, 1)].into();
    cluster.update_all();
    cluster.pass(5);
    cluster.start_flows(0, &(0..2_000_u32).map(|n| n.wrapping_mul(0x9E37_79B1)).collect::<Vec<_>>());
    cluster.pods = [(0, 1), (1, 1)].into();
    cluster.update_all();
    cluster.pass(5);
    let before = cluster.nodes["n0"].history.tables().cloned().collect::<Vec<_>>();
    assert_eq!(before.iter().map(MaglevTable::rows).collect::<Vec<_>>(), [1_021, 1_021]);
    cluster.nodes.insert(name(3), Node { pods: cluster.pods.clone(), ..Node::default() });
    cluster.pass(30);
    assert_eq!(cluster.histories(), [before].into());
}

#[test]
fn nodes_agree_on_maglev_tables_even_if_some_missed_endpoint_updates() {
    let mut cluster = Cluster::new(4);
    let known = |pods: &[u8]| pods.iter().map(|node| (*node, 1)).collect::<BTreeMap<_, _>>();
    for (node, pods) in [("n2", &[0][..]), ("n3", &[0][..])] {
        cluster.nodes.get_mut(node).unwrap().pods = known(pods);
    }
    cluster.pass(1);
    cluster.nodes.get_mut("n2").unwrap().pods = known(&[0, 2]);
    cluster.nodes.get_mut("n3").unwrap().pods = known(&[]);
    cluster.pass(2);
    cluster.update_all();
    cluster.pass(60);
    assert_eq!(cluster.histories(), [vec![MaglevTable::default()]].into());
}

#[test]
fn maglev_history_digest_ignores_order_of_previous_tables() {
    let digest = |nodes: &[u8]| {
        let table = |node: &u8| MaglevTable::single(name(*node));
        let earlier = nodes[1..].iter().map(|node| EarlierTable { table: table(node), superseded: 0 }).collect();
        let history = History::adopted(table(&nodes[0]), earlier, 0);
        let mut tables = OwnTables::default();
        tables.insert(HTTP, &history, &FlowCounts::default());
        tables.get().digest
    };
    assert_eq!(digest(&[0, 1, 2]), digest(&[0, 2, 1]));
    assert!([&[1, 0, 2][..], &[0, 1], &[0, 1, 3]].iter().all(|other| digest(other) != digest(&[0, 1, 2])));
}

#[test]
fn node_notifies_peers_of_flows_that_it_serves_in_place_of_another_node() {
    let mut cluster = Cluster::new(2);
    cluster.pods = [(0, 1), (1, 1)].into();
    cluster.update_all();
    cluster.pass(2);
    assert!(view_of_peers(&cluster.published(), "n0", &[name(1)].into()).is_empty());
    cluster.nodes.get_mut("n1").unwrap().flows.displaced = 3;
    assert_eq!(view_of_peers(&cluster.published(), "n0", &[name(1)].into())[&HTTP].displaced_on, [name(1)]);
}

#[test]
fn maglev_table_fingerprints_are_stable_across_releases() {
    assert_eq!(MaglevTable::of(&weights(&[("n1", 1), ("n2", 3)]), 0).fingerprint(), 0x1408_2ce9_3785_8915);
    assert_ne!(
        MaglevTable::of(&weights(&[("n1", 1)]), 0).fingerprint(),
        MaglevTable::of(&weights(&[("n2", 1)]), 0).fingerprint()
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn nodes_with_different_maglev_tables_converge_without_losing_flows(
        nodes in 2_u8..=5,
        changes in prop::collection::vec((0_u8..5, 0_u32..3, any::<u8>(), 0_u32..4), 1..16),
        hashes in prop::collection::vec(any::<u32>(), 1..6),
    ) {
        let mut cluster = Cluster::new(nodes);
        for (on, pods, seen_by, pause) in changes {
            if pods == 0 { cluster.pods.remove(&(on % nodes)) } else { cluster.pods.insert(on % nodes, pods) };
            let pods = cluster.pods.clone();
            for (_, node) in cluster.nodes.values_mut().enumerate().filter(|(at, _)| seen_by >> at & 1 == 1) {
                node.pods.clone_from(&pods);
            }
            cluster.pass(pause);
            cluster.start_flows(seen_by % nodes, &hashes);
        }
        cluster.update_all();
        cluster.pass(60);
        let histories = cluster.histories();
        prop_assert_eq!(histories.len(), 1, "{:#?}", histories);
        let history = histories.into_iter().next().unwrap();
        for (hash, on) in &cluster.flows {
            prop_assert!(history.iter().any(|table| owner(table, *hash).as_ref() == Some(on)), "{} on {}", hash, on);
        }
        cluster.flows.clear();
        cluster.pass(30);
        prop_assert!(cluster.nodes.values().all(|node| node.history.earlier.is_empty()));
    }
}
