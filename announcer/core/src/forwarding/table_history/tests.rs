use std::{cell::RefCell, collections::BTreeMap};

use announcer_ebpf::{
    abi::{UDP_TIMEOUT_MS, ticks_of_ms},
    hash::row,
};
use proptest::prelude::*;

use super::*;
use crate::forwarding::maglev;

/// Returns the primary of `hash` in a Maglev table. Computing the table for each flow would take minutes.
fn primary_of(weights: &Weights, rows: u32, hash: u32) -> Option<u16> {
    type Key = (Vec<(String, u32)>, u32);
    thread_local! {
        static TABLES: RefCell<BTreeMap<Key, Vec<u16>>> = RefCell::default();
    }
    let key = (weights.iter().map(|(node, weight)| (node.to_string(), weight)).collect(), rows);
    TABLES.with_borrow_mut(|tables| {
        let table = tables.entry(key).or_insert_with(|| maglev::table(weights, rows));
        table.get(row(hash, rows) as usize).copied()
    })
}

fn weights(of: &[(&str, u32)]) -> Weights {
    of.iter().copied().collect()
}

fn at(seconds: u64) -> Moment {
    Moment(Duration::from_secs(seconds))
}

fn ticks(now: Moment) -> Ticks {
    ticks_of_ms(now.0.as_millis() as u64)
}

fn step(history: &mut History, weights: &Weights, now: Moment) -> HistoryChange {
    history.advance(&Inputs { weights, now, ticks: ticks(now), timeout: None, table_use: TableUse::default() })
}

fn step_with_flows(
    history: &mut History,
    weights: &Weights,
    now: Moment,
    flows: &[u64],
    complete: bool,
) -> HistoryChange {
    let table_use = TableUse { flows, complete };
    history.advance(&Inputs { weights, now, ticks: ticks(now), timeout: None, table_use })
}

/// Builds a history with `len` previous Maglev tables. The tables span ten nodes, which is too many for the history to
/// be compacted.
fn history_of(len: u32) -> History {
    let table = |n: u32| MaglevTable::of(&(0..10).map(|node| (format!("n{node}"), 1 + (node + 1) * n)).collect(), 0);
    let earlier = (1..=len).map(|n| EarlierTable { table: table(n), superseded: n }).collect();
    History::adopted(table(len + 1), earlier, 0)
}

#[test]
fn first_endpoint_creates_maglev_table_immediately() {
    let mut history = History::default();
    let done = step(&mut history, &weights(&[("n1", 1)]), at(5));
    assert_eq!(done, HistoryChange { changed: true, ..HistoryChange::default() });
    assert_eq!((history.newest.clone(), history.earlier.len()), (MaglevTable::single("n1".into()), 0));
    assert_eq!(step(&mut history, &weights(&[("n1", 1)]), at(6)), HistoryChange::default());
}

#[test]
fn endpoint_additions_are_batched_for_one_second() {
    let mut history = History::default();
    step(&mut history, &weights(&[("n1", 1)]), at(0));
    let two = weights(&[("n1", 1), ("n2", 1)]);
    let three = weights(&[("n1", 1), ("n2", 1), ("n3", 1)]);
    assert_eq!(
        step(&mut history, &two, at(10)),
        HistoryChange { recheck_at: Some(at(11)), ..HistoryChange::default() }
    );
    let soon = Moment(Duration::from_millis(10_900));
    assert_eq!(
        step(&mut history, &three, soon),
        HistoryChange { recheck_at: Some(at(11)), ..HistoryChange::default() }
    );
    assert!(step(&mut history, &three, at(11)).changed);
    assert_eq!(history.newest.rows(), 1_021);
    assert_eq!(history.earlier.len(), 1);
}

#[test]
fn endpoint_removal_applies_immediately_despite_pending_additions() {
    let mut history = History::default();
    step(&mut history, &weights(&[("n1", 1), ("n2", 2)]), at(0));
    step(&mut history, &weights(&[("n1", 1), ("n2", 3)]), at(10));
    let lost = weights(&[("n2", 3)]);
    assert!(step(&mut history, &lost, at(10)).changed);
    assert_eq!(history.newest, MaglevTable::single("n2".into()));
}

#[test]
fn previous_maglev_table_is_kept_when_all_endpoints_are_removed() {
    let mut history = History::default();
    step(&mut history, &weights(&[("n1", 1)]), at(0));
    assert!(step(&mut history, &Weights::default(), at(1)).changed);
    assert_eq!((history.newest.rows(), history.earlier.len()), (0, 1));
    assert!(
        step(&mut history, &weights(&[("n2", 1)]), at(2)).changed,
        "additions are not batched while there are no endpoints"
    );
    assert_eq!(history.earlier.len(), 1, "an empty table is not kept");
}

#[test]
fn earlier_maglev_table_is_reused_when_endpoint_change_is_reverted() {
    let mut history = History::default();
    let (one, both) = (weights(&[("n1", 1)]), weights(&[("n1", 1), ("n2", 1)]));
    step(&mut history, &both, at(0));
    step(&mut history, &one, at(10));
    step(&mut history, &both, at(20));
    assert!(step(&mut history, &both, at(21)).changed);
    assert_eq!(history.newest, MaglevTable::of(&both, 0));
    let earlier: Vec<_> = history.earlier.iter().map(|earlier| (earlier.table.clone(), earlier.superseded)).collect();
    assert_eq!(earlier, [(MaglevTable::of(&one, 0), ticks(at(21)))]);
}

#[test]
fn maglev_table_is_unchanged_when_all_node_weights_scale_equally() {
    let mut history = History::default();
    step(&mut history, &weights(&[("n1", 1), ("n2", 1)]), at(0));
    assert_eq!(step(&mut history, &weights(&[("n1", 3), ("n2", 3)]), at(1)), HistoryChange::default());
    // The history keeps the exact weights, so it detects that a pod was removed.
    assert!(step(&mut history, &weights(&[("n1", 3), ("n2", 2)]), at(1)).changed);
}

#[test]
fn adding_endpoint_is_deferred_if_it_would_evict_maglev_table_in_use() {
    let mut history = history_of(16);
    let MaglevTable::Computed { weights: now, .. } = history.newest.clone() else {
        panic!("expected a computed table")
    };
    let more: Weights = now.iter().map(|(name, w)| (name.clone(), w)).chain([("n77".into(), 5)]).collect();
    step_with_flows(&mut history, &more, at(0), &[1; 16], false);
    let waits = step_with_flows(&mut history, &more, at(9), &[1; 16], false);
    assert_eq!(waits, HistoryChange { recheck_at: Some(at(10)), ..HistoryChange::default() });
    // The oldest table with no known flows is evicted.
    let mut needed = [1; 16];
    (needed[3], needed[11]) = (0, 0);
    let dropped = history.earlier[11].table.clone();
    let done = step_with_flows(&mut history, &more, at(10), &needed, false);
    assert_eq!(done, HistoryChange { changed: true, ..HistoryChange::default() });
    assert!(history.tables().all(|table| *table != dropped));
    assert_eq!(history.earlier.len(), MAX_EARLIER_TABLES);
}

#[test]
fn full_history_evicts_least_used_maglev_table_when_endpoint_is_removed() {
    let mut history = history_of(16);
    let MaglevTable::Computed { weights: now, .. } = history.newest.clone() else {
        panic!("expected a computed table")
    };
    let less: Weights = now.iter().skip(1).map(|(name, w)| (name.clone(), w)).collect();
    let mut needed = [9; 16];
    needed[5] = 2;
    let dropped = history.earlier[5].table.clone();
    let done = step_with_flows(&mut history, &less, at(0), &needed, true);
    assert_eq!(done, HistoryChange { changed: true, recheck_at: None, lost_flows: Some(2) });
    assert!(history.tables().all(|table| *table != dropped));
}

#[test]
fn old_maglev_table_is_dropped_once_all_nodes_report_no_flows() {
    let mut history = history_of(3);
    let MaglevTable::Computed { weights: now, .. } = history.newest.clone() else {
        panic!("expected a computed table")
    };
    assert_eq!(step_with_flows(&mut history, &now, at(0), &[0, 1, 0], false), HistoryChange::default());
    assert!(step_with_flows(&mut history, &now, at(0), &[0, 1, 0], true).changed);
    assert_eq!(history.earlier.len(), 1);
}

#[test]
fn maglev_change_timestamp_is_updated_only_when_table_is_added() {
    let mut history = History::default();
    step(&mut history, &weights(&[("n1", 1)]), at(1));
    step(&mut history, &weights(&[("n2", 1)]), at(2));
    assert!(step_with_flows(&mut history, &weights(&[("n2", 1)]), at(3), &[0], true).changed);
    assert!(step(&mut history, &Weights::default(), at(4)).changed);
    assert_eq!(history.added, ticks(at(2)));
}

#[test]
fn unused_maglev_table_expires_after_udp_flow_timeout() {
    let mut history = history_of(2);
    let MaglevTable::Computed { weights: now, .. } = history.newest.clone() else {
        panic!("expected a computed table")
    };
    let age = ticks_of_ms(UDP_TIMEOUT_MS);
    let mut udp = |ticks, flows: &[u64]| {
        let table_use = TableUse { flows, complete: false };
        let inputs = Inputs { weights: &now, now: at(0), ticks, timeout: Some(age), table_use };
        (history.advance(&inputs).changed, history.earlier.len())
    };
    assert_eq!(udp(1 + age, &[]), (false, 2));
    assert_eq!(udp(2 + age, &[]), (true, 1));
    assert_eq!(udp(3 + 9 * age, &[1]), (false, 1), "a flow in use");
    assert_eq!(udp(3 + 9 * age, &[0]), (true, 0));
}

/// Simulates a Service's pods and flows on up to 8 nodes that share one Maglev table history.
#[derive(Default)]
struct Simulation {
    history: History,
    pods: BTreeMap<u8, u32>,
    /// Each flow's hash, backend node and pod index. Pods are removed in reverse order of creation.
    flows: Vec<(u32, u8, u32)>,
    now: Moment,
}

impl Simulation {
    fn weights(&self) -> Weights {
        self.pods.iter().map(|(node, pods)| (node.to_string(), *pods)).collect()
    }

    /// Returns the node that each Maglev table in the history selects for the flow hash, newest table first.
    fn owners(&self, hash: u32) -> Vec<u8> {
        let primary = |table: &MaglevTable| {
            let MaglevTable::Computed { weights, rows } = table else { panic!("expected a computed table") };
            let node = primary_of(weights, *rows, hash)?;
            weights.iter().nth(node.into())?.0.parse().ok()
        };
        self.history.tables().filter_map(primary).collect()
    }

    fn settle(&mut self) -> HistoryChange {
        let weights = self.weights();
        step(&mut self.history, &weights, self.now)
    }

    /// Returns the cluster-wide number of flows that depend on each previous Maglev table.
    fn flows_by_table(&self) -> Vec<u64> {
        let leads = |table: &MaglevTable, hash: u32, node: u8| {
            let MaglevTable::Computed { weights, rows } = table else { panic!("expected a computed table") };
            let owner = usize::from(primary_of(weights, *rows, hash).unwrap());
            weights.iter().nth(owner).is_some_and(|(name, _)| **name == *node.to_string())
        };
        let mut counts = vec![0; self.history.earlier.len() + 1];
        for (hash, node, _) in &self.flows {
            if let Some(position) = self.history.tables().position(|table| leads(table, *hash, *node)) {
                counts[position] += 1;
            }
        }
        counts.split_off(1)
    }

    fn start_flows(&mut self, hashes: &[u32]) {
        for hash in hashes {
            let newest = self.owners(*hash).first().copied();
            if let Some((node, pods)) = newest.and_then(|node| Some((node, *self.pods.get(&node)?))) {
                self.flows.push((*hash, node, hash % pods));
            }
        }
    }

    fn assert_no_flow_is_lost(&mut self) {
        let pods = &self.pods;
        self.flows.retain(|(_, node, pod)| pods.get(node).is_some_and(|pods| pod < pods));
        for (hash, node, _) in &self.flows {
            assert!(
                self.owners(*hash).contains(node),
                "flow {hash:#x} (row {} of {}) on n{node} is lost; {} earlier tables",
                row(*hash, self.history.newest.rows()),
                self.history.newest.rows(),
                self.history.earlier.len(),
            );
        }
    }

    fn change(&mut self, node: u8, add: bool, pause: bool, hashes: &[u32]) {
        if add {
            *self.pods.entry(node).or_default() += 1;
        } else if let Some(pods) = self.pods.get_mut(&node) {
            *pods -= 1;
            if *pods == 0 {
                self.pods.remove(&node);
            }
        }
        let recheck_at = self.settle().recheck_at;
        if pause && let Some(then) = recheck_at {
            self.now = then;
            assert_eq!(self.settle().recheck_at, None, "on so few nodes a full history delays no addition");
        }
        self.now = Moment(self.now.0 + Duration::from_millis(100));
        self.start_flows(hashes);
        self.assert_no_flow_is_lost();
    }
}

/// Models a long-lived game or VPN session whose Service is rolled out repeatedly.
#[test]
fn active_udp_flows_keep_their_node_through_repeated_rollouts() {
    let hashes: Vec<u32> = (0..20_u32).map(|n| n.wrapping_mul(0x9E37_79B1)).collect();
    let mut simulation = Simulation { pods: [(0, 1), (1, 1), (2, 1)].into(), ..Simulation::default() };
    simulation.settle();
    simulation.start_flows(&hashes);
    for hour in 1..=24 {
        let node = 3 + hour % 4;
        simulation.pods.entry(node).and_modify(|pods| *pods += 1).or_insert(1);
        for minute in 0..60 {
            simulation.now = at(u64::from(hour) * 3_600 + minute * 60);
            let (weights, flows) = (simulation.weights(), simulation.flows_by_table());
            let table_use = TableUse { flows: &flows, complete: minute % 2 == 0 };
            let timeout = Some(ticks_of_ms(UDP_TIMEOUT_MS));
            let (now, ticks) = (simulation.now, ticks(simulation.now));
            simulation.history.advance(&Inputs { weights: &weights, now, ticks, timeout, table_use });
            simulation.assert_no_flow_is_lost();
        }
        assert_eq!(simulation.flows.len(), hashes.len());
    }
    simulation.flows.clear();
    let weights = simulation.weights();
    let table_use = TableUse { flows: &[], complete: true };
    let (now, ticks) = (simulation.now, ticks(simulation.now));
    simulation.history.advance(&Inputs { weights: &weights, now, ticks, timeout: None, table_use });
    assert!(simulation.history.earlier.is_empty());
}

#[test]
fn flows_keep_their_backend_node_when_service_scales_up_and_down() {
    let mut simulation = Simulation::default();
    let hashes: Vec<u32> = (0..20_u32).map(|n| n.wrapping_mul(0x9E37_79B1)).collect();
    for pod in 0..10 {
        simulation.change(pod % 3, true, true, &hashes);
    }
    for pod in [1, 0, 2, 0, 1, 2, 0, 1, 0] {
        simulation.change(pod, false, true, &hashes);
    }
    assert_eq!(simulation.weights(), weights(&[("2", 1)]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn flows_keep_their_backend_node_through_endpoint_changes_on_up_to_eight_nodes(
        nodes in 2_u8..=8,
        changes in prop::collection::vec((0_u8..8, any::<bool>(), any::<bool>()), 1..60),
        hashes in prop::collection::vec(any::<u32>(), 1..5),
    ) {
        let mut simulation = Simulation::default();
        for (node, add, pause) in changes {
            simulation.change(node % nodes, add, pause, &hashes);
        }
    }

    #[test]
    fn maglev_table_history_is_bounded_and_has_no_duplicates(
        changes in prop::collection::vec((0_u8..14, any::<bool>()), 1..80),
        flows in prop::collection::vec(0_u64..3, 16),
        complete in any::<bool>(),
    ) {
        let (mut history, mut pods, mut now) = (History::default(), BTreeMap::<u8, u32>::new(), at(0));
        for (node, add) in changes {
            let pods_there = pods.entry(node).or_default();
            *pods_there = if add { *pods_there + 1 } else { pods_there.saturating_sub(1) };
            let weights: Weights = pods.iter().map(|(node, pods)| (node.to_string(), *pods)).collect();
            step_with_flows(&mut history, &weights, now, &flows, complete);
            now = Moment(now.0 + ADDITION_BATCH_DELAY);
            step_with_flows(&mut history, &weights, now, &flows, complete);
            prop_assert!(history.earlier.len() <= MAX_EARLIER_TABLES);
            let distinct: BTreeSet<_> = history.tables().collect();
            prop_assert_eq!(distinct.len(), history.earlier.len() + 1);
            prop_assert!(history.earlier.iter().all(|earlier| earlier.table.rows() > 0));
        }
    }
}
