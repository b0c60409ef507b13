//! Synchronises the table histories of all nodes. See ARCHITECTURE.md, "Why connections survive".
//!
//! Nodes see the same changes at different times and combine them differently, so their histories diverge. Each node
//! publishes its histories, and which of their tables its own flows need. All nodes then apply the same rules: a node
//! adds the tables that it lacks and that some node needs, in the order of the first node by name. It drops the tables
//! that no node needs, so that an idle Service has one table.
//!
//! Most histories have just the one table that every node computes from the same endpoints. These are not published one
//! by one: equal digests show that they are equal.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use announcer_ebpf::abi::{MAX_EARLIER_TABLES, Ticks, ticks_of_ms};

use super::{
    Frontend,
    maglev::rows_for,
    table_history::{EarlierTable, History, Table, collapsed_to_nodes},
};
use crate::{
    stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a},
    state::NodeName,
};

/// An earlier table is kept for at least this long, whatever peers publish: flows are counted every few seconds, and
/// the counts take a while to reach all peers.
pub const KEEP_SUPERSEDED: Duration = Duration::from_secs(20);
/// A table that a peer has had for this long is merged into this node's history. Before that, this node will probably
/// compute the same table itself.
pub const MERGE_AFTER: Duration = Duration::from_secs(2);

const KEEP_SUPERSEDED_TICKS: Ticks = ticks_of_ms(KEEP_SUPERSEDED.as_millis() as u64);
const MERGE_AFTER_TICKS: Ticks = ticks_of_ms(MERGE_AFTER.as_millis() as u64);

/// A node's table history for one frontend, newest first.
pub type PeerTableList = Arc<[PeerTable]>;

/// One table of a node's history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTable {
    pub table: Table,
    /// When the table was superseded or, for the newest table, became the newest. In local ticks.
    pub since: Ticks,
    /// That node's flows that need this table, rounded down to a power of ten. Not counted for the newest table.
    pub flows: u64,
}

/// Number of frontend shards in [`NodeTables::newest_digests`]. Sharding confines a mismatch to a subset of the
/// frontends.
pub const SHARDS: usize = 16;

/// The table histories that one node publishes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeTables {
    /// The histories with more than the one table that every node computes from the same endpoints.
    pub lists: BTreeMap<Frontend, PeerTableList>,
    /// A digest for each shard of frontends, of their newest tables.
    pub newest_digests: [u32; SHARDS],
    /// A digest of all histories.
    pub digest: u64,
    /// Whether everything that the node published has been received.
    pub complete: bool,
}

impl NodeTables {
    /// Builds this node's published histories. `histories` includes the last flow count for each earlier table; a table
    /// without a count is newer and is treated as needed.
    pub fn of<'a>(
        histories: impl Iterator<Item = (Frontend, &'a History, &'a BTreeMap<Table, u64>)>,
        fingerprints: &mut TableFingerprints,
    ) -> Self {
        let mut published = Self { complete: true, ..Self::default() };
        let mut current = BTreeMap::new();
        for (frontend, history, flows) in histories {
            let newest = fingerprints.of(frontend, &history.newest, &mut current);
            let hash = finalise(frontend_hash(&frontend));
            let digest = finalise(hash ^ newest);
            published.newest_digests[hash as usize % SHARDS] ^= digest as u32;
            let earlier =
                history.earlier.iter().fold(digest, |digest, earlier| finalise(digest ^ earlier.table.fingerprint()));
            published.digest ^= earlier;
            if !is_plain(history) {
                published.lists.insert(frontend, peer_table_list(history, flows));
            }
        }
        fingerprints.0 = current;
        published
    }
}

/// Whether the history has just the table that every node computes from the same endpoints.
fn is_plain(history: &History) -> bool {
    let has_usual_size = match &history.newest {
        Table::Computed { weights, rows } => *rows == rows_for(weights.len(), 0),
        Table::Adopted(_) => false,
    };
    has_usual_size && history.earlier.is_empty()
}

fn peer_table_list(history: &History, flows: &BTreeMap<Table, u64>) -> PeerTableList {
    let newest = PeerTable { table: history.newest.clone(), since: history.changed, flows: 0 };
    let earlier = history.earlier.iter().map(|earlier| PeerTable {
        table: earlier.table.clone(),
        since: earlier.superseded,
        flows: magnitude(flows.get(&earlier.table).copied().unwrap_or(1)),
    });
    // Peers could not identify a table whose inputs are unknown.
    std::iter::once(newest).chain(earlier.filter(|earlier| !matches!(earlier.table, Table::Adopted(_)))).collect()
}

/// Rounds down to a power of ten, so that a busy Service is not published again after every count.
fn magnitude(flows: u64) -> u64 {
    flows.checked_ilog10().map_or(0, |zeros| 10_u64.pow(zeros))
}

/// Fingerprints of the newest tables, cached from one publication to the next.
#[derive(Debug, Clone, Default)]
pub struct TableFingerprints(BTreeMap<Frontend, (Table, u64)>);

impl TableFingerprints {
    fn of(&self, frontend: Frontend, table: &Table, current: &mut BTreeMap<Frontend, (Table, u64)>) -> u64 {
        let fingerprint = match self.0.get(&frontend) {
            Some((cached, fingerprint)) if cached == table => *fingerprint,
            _ => table.fingerprint(),
        };
        current.insert(frontend, (table.clone(), fingerprint));
        fingerprint
    }
}

impl Table {
    /// Returns a hash of the table's inputs that is the same on all nodes, or 0 if the inputs are unknown. A collision
    /// is no worse than a lost datagram, and causing one requires the peer key.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let Self::Computed { weights, rows } = self else { return 0 };
        let hash = weights.iter().fold(fnv1a(FNV_OFFSET_BASIS, &rows.to_be_bytes()), |hash, (node, weight)| {
            fnv1a(fnv1a(fnv1a(hash, node.as_bytes()), &[0xFF]), &weight.to_be_bytes())
        });
        finalise(hash).max(1)
    }
}

fn frontend_hash(frontend: &Frontend) -> u64 {
    let address = match frontend.vip {
        IpAddr::V4(vip) => vip.to_ipv6_mapped(),
        IpAddr::V6(vip) => vip,
    };
    fnv1a(
        fnv1a(fnv1a(FNV_OFFSET_BASIS, &address.octets()), &frontend.port.to_be_bytes()),
        &[frontend.protocol.number()],
    )
}

/// The other nodes' tables of one frontend.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerTableView {
    /// Without duplicates. First come the tables of the node whose order all nodes follow, in that order.
    tables: Vec<PeerViewTable>,
    /// How many of `tables` are in the order to follow. 0: this node keeps its own order.
    ordered: usize,
    /// Every other node that may have flows has published which tables it needs.
    pub complete: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PeerViewTable {
    peer_table: PeerTable,
    /// Whether this is the newest table of some peer.
    newest: bool,
}

/// Returns the peers' tables for each frontend with a published history. `lists` holds every node's publication,
/// including that of this node (`me`); `others` are the other nodes that may have flows.
#[must_use]
pub fn view_of_peers(
    lists: &BTreeMap<NodeName, Arc<NodeTables>>,
    me: &str,
    others: &BTreeSet<NodeName>,
) -> BTreeMap<Frontend, PeerTableView> {
    let frontends: BTreeSet<Frontend> = lists.values().flat_map(|node| node.lists.keys().copied()).collect();
    frontends.into_iter().map(|frontend| (frontend, view_of_peers_for(frontend, lists, me, others))).collect()
}

/// Whether this node's next plan would drop a table that no node needs any more. [`view_of_peers`] explains the
/// arguments.
#[must_use]
pub fn is_any_unneeded(
    lists: &BTreeMap<NodeName, Arc<NodeTables>>,
    me: &str,
    others: &BTreeSet<NodeName>,
    now: Ticks,
) -> bool {
    let own = lists.get(me).into_iter().flat_map(|own| &own.lists);
    let unneeded = |table: &&PeerTable| table.flows == 0 && age(table.since, now) >= KEEP_SUPERSEDED_TICKS;
    let mut candidates = own.filter(|(_, list)| list.iter().skip(1).any(|table| unneeded(&table)));
    candidates.any(|(frontend, list)| {
        let view = view_of_peers_for(*frontend, lists, me, others);
        view.complete && list.iter().skip(1).filter(unneeded).any(|table| view.flows(&table.table) == 0)
    })
}

fn view_of_peers_for(
    frontend: Frontend,
    lists: &BTreeMap<NodeName, Arc<NodeTables>>,
    me: &str,
    others: &BTreeSet<NodeName>,
) -> PeerTableView {
    let complete_tables = |node: &NodeName| lists.get(node).filter(|node| node.complete);
    let shard = finalise(frontend_hash(&frontend)) as usize % SHARDS;
    let own = lists.get(me).map(|own| own.newest_digests[shard]);
    let complete = others.iter().all(|node| {
        complete_tables(node)
            .is_some_and(|node| node.lists.contains_key(&frontend) || Some(node.newest_digests[shard]) == own)
    });
    let mut view = PeerTableView { complete, ..PeerTableView::default() };
    let published =
        || lists.iter().filter_map(|(name, node)| Some((&**name, node.complete, node.lists.get(&frontend)?)));
    let first = published().find(|(_, complete, _)| *complete).filter(|(name, ..)| *name != me);
    if let Some((_, _, list)) = first {
        view.add(list);
        view.ordered = view.tables.len();
    }
    published().filter(|(name, ..)| *name != me && first.is_none_or(|first| first.0 != *name)).for_each(
        |(_, _, list)| {
            view.add(list);
        },
    );
    view
}

impl PeerTableView {
    fn add(&mut self, list: &PeerTableList) {
        for (position, peer_table) in list.iter().enumerate() {
            // A node does not count the flows of its newest table, so assume that it has some.
            let newest = position == 0;
            let flows = if newest { 1 } else { peer_table.flows };
            match self.tables.iter_mut().find(|known| known.peer_table.table == peer_table.table) {
                Some(known) => {
                    known.newest |= newest;
                    known.peer_table.flows = known.peer_table.flows.saturating_add(flows);
                }
                None => {
                    self.tables.push(PeerViewTable { peer_table: PeerTable { flows, ..peer_table.clone() }, newest });
                }
            }
        }
    }

    /// Flows of other nodes that need a table.
    fn flows(&self, table: &Table) -> u64 {
        self.tables.iter().find(|peer| peer.peer_table.table == *table).map_or(0, |peer| peer.peer_table.flows)
    }

    /// Flows on all nodes that need each earlier table of `history`. `own`: those of this node, as last counted.
    #[must_use]
    pub fn flows_needing(&self, history: &History, own: &BTreeMap<Table, u64>, now: Ticks) -> Vec<u64> {
        let flows = |earlier: &EarlierTable| {
            let own = own.get(&earlier.table).copied().unwrap_or(1);
            let all = own.saturating_add(self.flows(&earlier.table));
            if age(earlier.superseded, now) < KEEP_SUPERSEDED_TICKS { all.max(1) } else { all }
        };
        history.earlier.iter().map(flows).collect()
    }

    /// Returns a peer's newest table, which a node without any table starts from.
    fn newest(&self) -> Option<&Table> {
        self.tables
            .iter()
            .find(|peer| peer.newest && peer.peer_table.table.rows() > 0)
            .map(|peer| &peer.peer_table.table)
    }

    /// A peer's newest table that equals `newest` but has more rows. The size depends on earlier sizes, so a node that
    /// has restarted computes another one; all nodes take the largest.
    fn larger(&self, newest: &Table) -> Option<&Table> {
        let Table::Computed { weights: own_weights, rows: own_rows } = newest else { return None };
        let peers = self.tables.iter().filter(|peer| peer.newest).map(|peer| &peer.peer_table.table);
        peers
            .filter(
                |table| matches!(table, Table::Computed { weights, rows } if weights == own_weights && rows > own_rows),
            )
            .max_by_key(|table| table.rows())
    }
}

impl History {
    /// Adds the peers' tables that this history lacks, and adopts their order. Returns whether anything changed.
    pub fn merge_peers(&mut self, view: &PeerTableView, now: Ticks) -> bool {
        let has_no_earlier = self.earlier.is_empty();
        let is_empty = has_no_earlier && self.newest.rows() == 0;
        let replacement = if is_empty { view.newest() } else { view.larger(&self.newest) };
        let replacement = replacement.filter(|_| self.earlier.len() < MAX_EARLIER_TABLES).cloned();
        let replaced = replacement.is_some();
        if let Some(replacement) = replacement {
            self.earlier.retain(|earlier| earlier.table != replacement);
            if self.newest.rows() > 0 {
                let previous = std::mem::replace(&mut self.newest, replacement);
                self.earlier.insert(0, EarlierTable { table: previous, superseded: now });
            } else {
                // The table is for the peers' endpoints. The next `advance` compares them with those known here.
                *self = Self::adopted(replacement, std::mem::take(&mut self.earlier), now);
            }
        }
        let is_stable = |since: Ticks| age(since, now) >= MERGE_AFTER_TICKS;
        let may_reorder = is_stable(self.changed) || has_no_earlier;
        let ordered = if may_reorder && view.tables.first().is_some_and(|first| is_stable(first.peer_table.since)) {
            view.ordered
        } else {
            0
        };
        let own = |table: &Table| self.earlier.iter().find(|earlier| earlier.table == *table);
        let is_missing = |peer: &&PeerViewTable| {
            let PeerTable { table, since, flows } = &peer.peer_table;
            let needed = *flows > 0 || age(*since, now) < KEEP_SUPERSEDED_TICKS;
            needed && is_stable(*since) && *table != self.newest && own(table).is_none() && table.rows() > 0
        };
        let to_earlier = |peer: &PeerViewTable| EarlierTable {
            table: peer.peer_table.table.clone(),
            // A peer's newest table is still in use there.
            superseded: if peer.newest { now } else { peer.peer_table.since },
        };
        let (first, rest) = view.tables.split_at(ordered);
        let mut list: Vec<EarlierTable> = first
            .iter()
            .filter_map(|peer| {
                own(&peer.peer_table.table).cloned().or_else(|| is_missing(&peer).then(|| to_earlier(peer)))
            })
            .collect();
        let remaining: Vec<&EarlierTable> =
            self.earlier.iter().filter(|own| list.iter().all(|listed| listed.table != own.table)).collect();
        if list.is_empty() {
            list.extend(remaining.into_iter().cloned());
        } else {
            remaining.into_iter().for_each(|own| insert(&mut list, own.clone(), now));
        }
        rest.iter().filter(is_missing).for_each(|peer| insert(&mut list, to_earlier(peer), now));
        if list.len() > MAX_EARLIER_TABLES {
            let find = |table: &Table| view.tables.iter().find(|peer| peer.peer_table.table == *table);
            let with_flows: Vec<(EarlierTable, u64)> = list
                .iter()
                .map(|earlier| (earlier.clone(), find(&earlier.table).map_or(1, |peer| peer.peer_table.flows)))
                .collect();
            // If the list cannot be shortened, this node keeps its own tables and leaves out the peers'.
            list = collapsed_to_nodes(&with_flows, &self.newest).unwrap_or_else(|| self.earlier.clone());
        }
        let same = list.iter().map(|earlier| &earlier.table).eq(self.earlier.iter().map(|earlier| &earlier.table));
        if !same {
            self.earlier = list;
        }
        if replaced || !same {
            self.changed = now;
        }
        replaced || !same
    }
}

/// Inserts an earlier table before the first one that is older.
fn insert(list: &mut Vec<EarlierTable>, new: EarlierTable, now: Ticks) {
    let older = |earlier: &EarlierTable| age(earlier.superseded, now) > age(new.superseded, now);
    let position = list.iter().position(older).unwrap_or(list.len());
    list.insert(position, new);
}

/// Ticks since `then`. 0 if `then` is up to a minute ahead of `now`, since clocks are read one after the other.
fn age(then: Ticks, now: Ticks) -> Ticks {
    let ticks = now.wrapping_sub(then);
    if ticks > Ticks::MAX - ticks_of_ms(60_000) { 0 } else { ticks }
}

#[cfg(test)]
mod tests;
