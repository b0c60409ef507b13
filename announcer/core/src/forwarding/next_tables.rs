//! Computes the next Maglev table history for each Service. All histories are computed before any is written to the
//! datapath.

use std::time::Duration;

use announcer_ebpf::abi::{
    DISPLACED_FLOWS, DISPLACED_ON_SUSPECT, DISPLACED_ON_UNSYNCED, TICK_SHIFT, Ticks, UDP_TIMEOUT_MS, ticks_of_ms,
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
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

    use super::*;
    use crate::{
        forwarding::{maglev::Weights, table_history::MaglevTable},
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
}
