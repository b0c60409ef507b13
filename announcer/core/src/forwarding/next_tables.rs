//! Computes the next Maglev table history for each Service. All histories are computed before any is written to the
//! datapath.

use std::time::Duration;

use announcer_ebpf::abi::{
    DISPLACED_FLOWS, DISPLACED_ON_SUSPECT, DISPLACED_ON_UNSYNCED, MAX_EARLIER_TABLES, TICK_SHIFT, Ticks,
    UDP_TIMEOUT_MS, ticks_of_ms,
};

use super::{
    Backend, Forwarding, Frontend,
    table_history::{FlowCounts, History, Inputs, TableUse},
    table_sync::PeerTableView,
};
use crate::state::{Moment, NodeState, Protocol};

/// The Maglev tables that are currently programmed for a frontend.
#[derive(Debug, Clone, Copy)]
pub struct CurrentTables<'a> {
    pub history: &'a History,
    pub flows: &'a FlowCounts,
    /// Whether the desired backend has been fully written to the datapath.
    pub is_written: bool,
    /// Whether session affinity is programmed, so that the datapath hashes only the client's IP address.
    pub has_affinity: bool,
    /// The `DISPLACED_*` flags that are currently programmed. They indicate whether UDP flows or session affinities
    /// exist on nodes other than the one that the Maglev table selects.
    pub displaced_flows: u16,
}

/// A frontend's desired Maglev tables.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NextTables {
    pub history: History,
    /// Whether the desired Maglev tables differ from the current ones.
    pub changed: bool,
    /// Number of known flows that may break, because a previous Maglev table that they depend on is evicted from the
    /// full table history. `None` if no such table is evicted.
    pub lost_flows: Option<u64>,
    /// The `DISPLACED_*` flags to program. They indicate whether UDP flows or session affinities exist on nodes other
    /// than the one that the Maglev table selects.
    pub displaced_flows: u16,
    /// When to recompute the frontend's Maglev tables, even if no input changes.
    pub recheck_at: Option<Moment>,
}

impl Forwarding {
    /// Returns the desired Maglev tables of one frontend, or `None` if it needs neither an update nor a timer. `ticks`
    /// is `now` in datapath ticks.
    #[must_use]
    pub fn next_tables(
        &self,
        frontend: &Frontend,
        backend: &Backend,
        current: Option<CurrentTables<'_>>,
        now: Moment,
        ticks: Ticks,
    ) -> Option<NextTables> {
        // The datapath does not look up SCTP ports. It passes these packets to the kernel based on the VIP's flags.
        if frontend.protocol == Protocol::Sctp {
            return None;
        }
        let is_only_node = self.nodes.len() < 2;
        let peers = self.peer_tables.get(frontend).filter(|_| !is_only_node);
        let mut displaced_flows = self.displaced_flows(current, peers);
        if self.unsynced_frontends.contains(frontend) {
            displaced_flows |= DISPLACED_ON_UNSYNCED;
        }
        let written = current.filter(|current| current.is_written && current.displaced_flows == displaced_flows);
        if peers.is_none() && written.is_some_and(|current| current.history.is_settled()) {
            return None;
        }
        let inputs = Inputs {
            weights: &backend.weights,
            now,
            ticks,
            // Session affinity may last longer than the client's last flow.
            timeout: (frontend.protocol == Protocol::Udp)
                .then(|| backend.affinity_ticks().max(ticks_of_ms(UDP_TIMEOUT_MS))),
            table_use: TableUse { flows: &[], complete: is_only_node || peers.is_some_and(|peers| peers.complete) },
        };
        let mut next = NextTables { displaced_flows, ..NextTables::decide(current, peers, inputs) };
        let had_none = current.is_none_or(|current| current.history.tables().all(|table| table.rows() == 0));
        // A node that learns of a Service late does not know which nodes already have clients.
        let is_late = had_none && backend.affinity.is_some() && next.history.earlier.is_empty();
        // With affinity the ports are not hashed, so enabling or disabling it moves every open flow to another row.
        let has_other_rows = current.is_some_and(|current| current.has_affinity != backend.affinity.is_some());
        if is_late || has_other_rows {
            next.changed |= next.history.assume_earlier_owners(ticks);
        }
        if next.changed {
            next.settle(current, peers, ticks);
        }
        next.recheck_at = next.recheck_at.into_iter().chain(next_timeout(&next.history, peers, &inputs)).min();
        let is_same = written.is_some_and(|current| *current.history == next.history);
        (!is_same || next.changed || next.recheck_at.is_some()).then_some(next)
    }

    fn displaced_flows(&self, current: Option<CurrentTables<'_>>, peers: Option<&PeerTableView>) -> u16 {
        let own = current.is_some_and(|current| current.flows.displaced > 0).then_some(DISPLACED_FLOWS);
        let of_peer = |name| match self.nodes.get(name).and_then(|node| node.state) {
            Some(NodeState::Down) => 0,
            Some(NodeState::Up | NodeState::Stale) => DISPLACED_FLOWS,
            Some(NodeState::Suspect) | None => DISPLACED_FLOWS | DISPLACED_ON_SUSPECT,
        };
        peers
            .into_iter()
            .flat_map(|peers| &peers.displaced_on)
            .map(of_peer)
            .chain(own)
            .fold(0, |all, flags| all | flags)
    }
}

/// Returns the next time at which age alone makes a previous table in `history` unnecessary, or a peer's table ready to
/// be merged.
fn next_timeout(history: &History, peers: Option<&PeerTableView>, inputs: &Inputs<'_>) -> Option<Moment> {
    let ends = history.earlier.iter().flat_map(|earlier| {
        let timeout = inputs.timeout.map(|timeout| earlier.superseded.wrapping_add(timeout).wrapping_add(1));
        peers.into_iter().flat_map(|peers| peers.kept_until(earlier)).chain(timeout)
    });
    let ends = ends.chain(peers.into_iter().flat_map(PeerTableView::merge_times));
    let remaining = ends.map(|end| end.wrapping_sub(inputs.ticks)).filter(|ticks| ticks.cast_signed() > 0).min()?;
    Some(inputs.now + Duration::from_nanos(u64::from(remaining) << TICK_SHIFT))
}

impl NextTables {
    /// Computes a frontend's next Maglev tables. It first merges the tables of other nodes into the table history, and
    /// then applies the current node weights.
    ///
    /// The flow counts in `inputs` are ignored. They are computed from `current` and `peers` instead.
    fn decide(current: Option<CurrentTables<'_>>, peers: Option<&PeerTableView>, inputs: Inputs<'_>) -> Self {
        let mut history = current.map(|current| current.history.clone()).unwrap_or_default();
        let none = FlowCounts::default();
        let own_flows = current.map_or(&none, |current| current.flows);
        let merged = peers.is_some_and(|peers| history.merge_peers(peers, inputs.ticks));
        let flows: Vec<u64> = match peers {
            Some(peers) => peers.flows_needing(&history, own_flows, inputs.ticks),
            None => history.earlier.iter().map(|earlier| own_flows.needing(&earlier.table)).collect(),
        };
        let table_use = TableUse { flows: &flows, ..inputs.table_use };
        let step = history.advance(&Inputs { table_use, ..inputs });
        Self {
            history,
            changed: step.changed || merged,
            lost_flows: step.lost_flows,
            displaced_flows: 0,
            recheck_at: step.recheck_at,
        }
    }

    /// Makes a changed history final, so that another pass with the same inputs would keep it.
    fn settle(&mut self, current: Option<CurrentTables<'_>>, peers: Option<&PeerTableView>, ticks: Ticks) {
        let history = &mut self.history;
        // A peer may have the new table in a larger size, or tables that only now fit. A history without any table
        // would adopt a peer's newest one instead, although this node knows of no endpoints.
        if let Some(peers) = peers.filter(|_| history.tables().any(|table| table.rows() > 0)) {
            // Compaction may replace a table that a peer has used more recently, which the next merge brings back.
            for _ in 0..MAX_EARLIER_TABLES {
                let has_merged = history.merge_peers(peers, ticks);
                if !has_merged {
                    break;
                }
            }
        }
        // Compaction restores a single-node table that was just dropped as unused, which adds nothing.
        let Some(CurrentTables { history: before, .. }) = current else { return };
        if before.tables().eq(history.tables()) {
            history.added = before.added;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

    use proptest::{collection::vec, prelude::*};

    use super::*;
    use crate::{
        forwarding::{
            ForwardingNode,
            maglev::Weights,
            table_history::{EarlierTable, MaglevTable},
            table_sync::{OwnTables, view_of_peers},
        },
        state::{NodeName, ObjectName},
    };

    fn weights(nodes: &[&str]) -> Weights {
        nodes.iter().map(|name| (NodeName::from(*name), 1)).collect()
    }

    fn plan(nodes: &[&str]) -> (Frontend, Forwarding) {
        let frontend = Frontend { vip: IpAddr::from([192, 0, 2, 1]), protocol: Protocol::Tcp, port: 80 };
        let backend = Backend {
            service: ObjectName { namespace: "default".to_owned(), name: "web".to_owned() },
            weights: weights(nodes),
            local: BTreeMap::new(),
            has_endpoints: true,
            affinity: None,
            ranges: None,
            node_port: None,
            passthrough: None,
            whole_ip: None,
        };
        let sctp = Frontend { protocol: Protocol::Sctp, ..frontend };
        let services = [(frontend, Arc::new(backend.clone())), (sctp, Arc::new(backend))];
        (frontend, Forwarding { services: services.into_iter().collect(), ..Forwarding::default() })
    }

    /// Returns the next tables of each frontend that needs an update or a timer.
    fn next_tables(
        plan: &Forwarding,
        current: Option<CurrentTables<'_>>,
        now: Moment,
        ticks: Ticks,
    ) -> BTreeMap<Frontend, NextTables> {
        let all = plan.services.iter();
        all.filter_map(|(frontend, backend)| {
            Some((*frontend, plan.next_tables(frontend, backend, current, now, ticks)?))
        })
        .collect()
    }

    #[test]
    fn maglev_table_is_not_recomputed_for_unchanged_service() {
        let at = |seconds| Moment(Duration::from_secs(seconds));
        let (frontend, one) = plan(&["a"]);
        let first = next_tables(&one, None, at(0), 1);
        assert_eq!(first.keys().collect::<Vec<_>>(), [&frontend], "SCTP has no tables");
        let NextTables { history, changed, .. } = &first[&frontend];
        assert!(*changed && history.newest == MaglevTable::of(&weights(&["a"]), 0));

        let flows = &FlowCounts::default();
        let current =
            |is_written| Some(CurrentTables { history, flows, is_written, has_affinity: false, displaced_flows: 0 });
        assert_eq!(next_tables(&one, current(true), at(1), 2), BTreeMap::new());
        assert!(!next_tables(&one, current(false), at(1), 2)[&frontend].changed);

        let mut sticky = plan(&["a", "b"]).1;
        let backend = Backend { affinity: Some(Duration::from_secs(9)), ..(*sticky.services[&frontend]).clone() };
        sticky.services.insert(frontend, Arc::new(backend));
        let next = &next_tables(&sticky, None, at(0), 1)[&frontend];
        let owners = ["a", "b"].map(|node| MaglevTable::single(node.into()));
        assert!(next.history.tables().skip(1).eq(&owners), "either may have clients already");
        let both = &next_tables(&plan(&["a", "b"]).1, None, at(0), 1)[&frontend].history;
        let before = CurrentTables { history: both, flows, is_written: false, has_affinity: false, displaced_flows: 0 };
        let switched = &next_tables(&sticky, Some(before), at(5), 6)[&frontend];
        assert!(
            switched.changed && switched.history.tables().skip(1).eq(&owners),
            "enabling affinity rehashes all flows"
        );

        let (_, other) = plan(&["b"]);
        let next = &next_tables(&other, current(false), at(1), 2)[&frontend];
        assert_eq!(next.history.tables().count(), 2, "flows may still need the previous table");
        let written = CurrentTables { history: &next.history, is_written: true, ..before };
        assert_eq!(next_tables(&other, Some(written), at(2), 3), BTreeMap::new(), "keeping it needs no write");
    }

    /// The peer's table has kept its size from a time when the Service had pods on three nodes.
    #[test]
    fn new_table_gets_larger_size_of_peer_in_same_pass() {
        let (frontend, mut plan) = plan(&["a", "b"]);
        let (flows, mut published) = (&FlowCounts::default(), OwnTables::default());
        let larger = MaglevTable::of(&weights(&["a", "b"]), MaglevTable::of(&weights(&["a", "b", "c"]), 0).rows());
        assert_ne!(larger, MaglevTable::of(&weights(&["a", "b"]), 0));
        published.insert(frontend, &History::adopted(larger.clone(), Vec::new(), 0), flows);
        let lists = [("b".into(), Arc::clone(published.get()))].into();
        plan.peer_tables = view_of_peers(&lists, "a", &["b".into()].into());
        plan.nodes.extend(["a", "b"].map(|name| (name.into(), ForwardingNode::default())));

        let history = &History::adopted(MaglevTable::single("c".into()), Vec::new(), 0);
        let before = CurrentTables { history, flows, is_written: false, has_affinity: false, displaced_flows: 0 };
        let next = &next_tables(&plan, Some(before), Moment::default(), 100)[&frontend];
        assert_eq!(next.history.newest, larger);
        let written = CurrentTables { history: &next.history, is_written: true, ..before };
        assert!(next_tables(&plan, Some(written), Moment::default(), 100).values().all(|again| !again.changed));
    }

    /// The current time of the property test. The tables are up to 200 s older.
    const NOW: Ticks = ticks_of_ms(200_000);

    /// Returns a node's history and flow counts. The tables have up to four nodes, or also nodes that prevent compaction.
    fn any_history(has_many_nodes: bool) -> impl Strategy<Value = (History, FlowCounts)> {
        let table = (any_weights(has_many_nodes), any::<bool>());
        let table = table.prop_map(|(weights, is_large)| MaglevTable::of(&weights, if is_large { 1_021 } else { 0 }));
        let tables = prop_oneof![1..4_usize, Just(2 * MAX_EARLIER_TABLES)];
        tables.prop_flat_map(move |count| vec((table.clone(), 0..=NOW, 0..2_u64), count)).prop_map(|mut tables| {
            let (newest, added, _) = tables.remove(0);
            let (mut history, mut flows) = (History::adopted(newest, Vec::new(), added), FlowCounts::default());
            for (table, superseded, count) in tables {
                let is_new = table.rows() > 0 && history.tables().all(|other| *other != table);
                if is_new && history.earlier.len() < MAX_EARLIER_TABLES {
                    flows.by_table.insert(table.clone(), count);
                    history.earlier.push(EarlierTable { table, superseded });
                }
            }
            history.earlier.sort_by_key(|earlier| std::cmp::Reverse(earlier.superseded));
            (history, flows)
        })
    }

    fn any_weights(has_many_nodes: bool) -> impl Strategy<Value = Weights> + Clone {
        let nodes = if has_many_nodes { 12 } else { 4 };
        vec((0..nodes, 1..3_u32), 0..4)
            .prop_map(|pods| pods.into_iter().map(|(n, pods)| (format!("n{n}"), pods)).collect())
    }

    proptest! {
        /// Nothing marks a VIP after its own tables were written, so a second pass must have nothing to write.
        #[test]
        fn second_pass_keeps_history_of_first(
            ((history, mut flows), (of_peer, peer_flows), weights) in any::<bool>()
                .prop_flat_map(|many| (any_history(many), any_history(many), any_weights(many))),
        ) {
            let (frontend, mut plan) = plan(&[]);
            let mut published = OwnTables::default();
            published.insert(frontend, &of_peer, &peer_flows);
            let lists = [("n1".into(), Arc::clone(published.get()))].into();
            plan.peer_tables = view_of_peers(&lists, "n0", &["n1".into()].into());
            plan.nodes.extend(["n0", "n1"].map(|name| (name.into(), ForwardingNode::default())));
            let backend = Backend { weights, ..(*plan.services[&frontend]).clone() };
            let pass = |history: &History, flows: &FlowCounts| {
                let current = CurrentTables { history, flows, is_written: false, has_affinity: false, displaced_flows: 0 };
                plan.next_tables(&frontend, &backend, Some(current), Moment::default(), NOW).unwrap().history
            };
            let first = pass(&history, &flows);
            if first != history {
                flows.forget_outdated(&first);
            }
            prop_assert_eq!(&pass(&first, &flows), &first);
        }
    }
}
