//! Synchronizes Maglev table histories between nodes. See `docs/design/table-history.md`.
//!
//! Nodes see endpoint changes at different times and batch them differently, so their histories diverge. Each node
//! publishes its histories, and which tables its own flows need. Each node then adds any missing tables that are still
//! in use. Their order does not matter, because a search visits nodes by rank. Tables that no node needs are dropped,
//! so an idle Service ends up with one table.
//!
//! Most histories contain only the table that every node computes from the same endpoints. These histories are not
//! published individually; nodes compare digests instead.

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
    table_history::{EarlierTable, FlowCounts, History, MaglevTable, collapsed_to_nodes},
};
use crate::{
    stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a},
    state::NodeName,
};

/// Minimum time to keep a superseded Maglev table, regardless of the peers' flow counts. Flows are counted only every
/// few seconds, and the counts take time to reach all peers.
pub const KEEP_SUPERSEDED: Duration = Duration::from_secs(20);
/// Minimum age of a peer's Maglev table before it is merged into the local table history. The delay gives this node
/// time to compute the same table itself.
pub const MERGE_AFTER: Duration = Duration::from_millis(100);

const KEEP_SUPERSEDED_TICKS: Ticks = ticks_of_ms(KEEP_SUPERSEDED.as_millis() as u64);
const MERGE_AFTER_TICKS: Ticks = ticks_of_ms(MERGE_AFTER.as_millis() as u64);

/// A node's table history for one frontend, newest first.
pub type PeerTableList = Arc<[PeerTable]>;

/// A current or previous Maglev table, as published by a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerTable {
    pub table: MaglevTable,
    /// When the table was superseded, in ticks of the local datapath's clock. For the newest table, this is when the
    /// table was installed.
    pub since: Ticks,
    /// Number of flows on the publishing node that depend on this table, rounded down to a power of ten.
    ///
    /// For the newest table, this is instead the number of flows that the node holds as a fallback for another node
    /// ([`FlowCounts::displaced`]).
    pub flows: u64,
}

/// Number of groups (shards) into which the frontends are divided. [`NodeTables::newest_digests`] has one digest per
/// shard, so a mismatch between two nodes affects only the frontends in that shard.
pub const SHARDS: usize = 16;

/// The Maglev table histories that a node publishes to its peers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeTables {
    /// The table histories that peers cannot derive from the current endpoints, by frontend.
    pub lists: BTreeMap<Frontend, PeerTableList>,
    /// Digests of the frontends' newest Maglev tables, one for each shard.
    pub newest_digests: [u32; SHARDS],
    /// A digest of all of the node's current and previous Maglev tables. The order of a frontend's previous tables does
    /// not affect the digest.
    pub digest: u64,
    /// Whether all of the node's published table histories have been received.
    pub complete: bool,
}

/// Maintains the [`NodeTables`] that this node publishes, one frontend at a time.
#[derive(Debug, Clone)]
pub struct OwnTables {
    published: Arc<NodeTables>,
    digests: BTreeMap<Frontend, FrontendDigests>,
}

/// One frontend's part of [`NodeTables::newest_digests`] and [`NodeTables::digest`]. The parts are combined with XOR.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct FrontendDigests {
    newest: u32,
    all: u64,
}

impl Default for OwnTables {
    fn default() -> Self {
        Self { published: Arc::new(NodeTables { complete: true, ..NodeTables::default() }), digests: BTreeMap::new() }
    }
}

impl OwnTables {
    /// Returns the tables to publish.
    #[must_use]
    pub fn get(&self) -> &Arc<NodeTables> {
        &self.published
    }

    /// Records the table history and the flow counts of a frontend.
    pub fn insert(&mut self, frontend: Frontend, history: &History, flows: &FlowCounts) {
        let newest = finalise(finalise(frontend_hash(&frontend)) ^ history.newest.fingerprint());
        // A table whose inputs are unknown is not published, so no peer can ever have it.
        let earlier = history.earlier.iter().filter(|earlier| earlier.table.nodes().is_some());
        let all = earlier.map(|earlier| finalise(newest ^ earlier.table.fingerprint())).fold(newest, u64::wrapping_add);
        let digests = FrontendDigests { newest: newest as u32, all };
        self.remove(frontend);
        self.digests.insert(frontend, digests);
        let published = Arc::make_mut(&mut self.published);
        published.toggle(frontend, digests);
        if !is_plain(history) || flows.displaced > 0 {
            published.lists.insert(frontend, peer_table_list(history, flows));
        }
    }

    /// Forgets a frontend.
    pub fn remove(&mut self, frontend: Frontend) {
        let Some(digests) = self.digests.remove(&frontend) else { return };
        let published = Arc::make_mut(&mut self.published);
        published.toggle(frontend, digests);
        published.lists.remove(&frontend);
    }
}

impl NodeTables {
    /// Adds a frontend's digests, or removes them again.
    fn toggle(&mut self, frontend: Frontend, digests: FrontendDigests) {
        self.newest_digests[shard_of(&frontend)] ^= digests.newest;
        self.digest ^= digests.all;
    }
}

/// Whether the history contains only the Maglev table that every node computes from the current endpoints.
fn is_plain(history: &History) -> bool {
    let has_usual_size = match &history.newest {
        MaglevTable::Computed { weights, rows } => *rows == rows_for(weights.len(), 0),
        MaglevTable::Adopted(_) => false,
    };
    has_usual_size && history.earlier.is_empty()
}

fn peer_table_list(history: &History, flows: &FlowCounts) -> PeerTableList {
    let newest = PeerTable { table: history.newest.clone(), since: history.added, flows: magnitude(flows.displaced) };
    let earlier = history.earlier.iter().map(|earlier| PeerTable {
        table: earlier.table.clone(),
        since: earlier.superseded,
        flows: magnitude(flows.needing(&earlier.table)),
    });
    // Peers could not identify a table whose inputs are unknown.
    std::iter::once(newest).chain(earlier.filter(|earlier| !matches!(earlier.table, MaglevTable::Adopted(_)))).collect()
}

/// Rounds a flow count down to a power of ten, so that a busy Service's table history is not republished after every
/// flow table scan.
fn magnitude(flows: u64) -> u64 {
    flows.checked_ilog10().map_or(0, |zeros| 10_u64.pow(zeros))
}

impl MaglevTable {
    /// Returns a hash of the Maglev table's size and weights, or 0 if they are unknown. All nodes compute the same
    /// hash.
    ///
    /// The hash need not be cryptographic: a collision is no worse than a lost datagram, and causing one requires the
    /// key that authenticates messages between agents.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        let Self::Computed { weights, rows } = self else { return 0 };
        let hash = weights.iter().fold(fnv1a(FNV_OFFSET_BASIS, &rows.to_be_bytes()), |hash, (node, weight)| {
            fnv1a(fnv1a(fnv1a(hash, node.as_bytes()), &[0xFF]), &weight.to_be_bytes())
        });
        finalise(hash).max(1)
    }
}

fn shard_of(frontend: &Frontend) -> usize {
    finalise(frontend_hash(frontend)) as usize % SHARDS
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

/// The Maglev tables that other nodes have published for one frontend.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerTableView {
    /// The peers' tables, deduplicated.
    tables: Vec<PeerViewTable>,
    /// The peers that hold UDP flows or session affinities that the Maglev table assigns to another node.
    pub displaced_on: Vec<NodeName>,
    /// Whether this node knows, for every peer that may have flows, which Maglev tables that peer still needs.
    pub complete: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct PeerViewTable {
    peer_table: PeerTable,
    /// Whether this is the newest table of some peer.
    newest: bool,
    /// The latest [`PeerTable::since`] that any peer reports for this table. The times differ if a peer was unreachable
    /// and superseded the table late.
    latest: Ticks,
}

/// Returns the Maglev tables of the other nodes, for each frontend for which any node has published tables.
///
/// `lists` holds the tables that each node has published, including those of this node, whose name is `me`. `others`
/// holds the other nodes that may have flows.
#[must_use]
pub fn view_of_peers(
    lists: &BTreeMap<NodeName, Arc<NodeTables>>,
    me: &str,
    others: &BTreeSet<NodeName>,
) -> BTreeMap<Frontend, PeerTableView> {
    let frontends: BTreeSet<Frontend> = lists.values().flat_map(|node| node.lists.keys().copied()).collect();
    frontends.into_iter().map(|frontend| (frontend, view_of_peers_for(frontend, lists, me, others))).collect()
}

fn view_of_peers_for(
    frontend: Frontend,
    lists: &BTreeMap<NodeName, Arc<NodeTables>>,
    me: &str,
    others: &BTreeSet<NodeName>,
) -> PeerTableView {
    let complete_tables = |node: &NodeName| lists.get(node).filter(|node| node.complete);
    let shard = shard_of(&frontend);
    let own = lists.get(me).map(|own| own.newest_digests[shard]);
    let complete = others.iter().all(|node| {
        complete_tables(node)
            .is_some_and(|node| node.lists.contains_key(&frontend) || Some(node.newest_digests[shard]) == own)
    });
    let mut view = PeerTableView { complete, ..PeerTableView::default() };
    let peers = lists.iter().filter(|(name, _)| ***name != *me);
    peers
        .filter_map(|(name, node)| Some((name, node.lists.get(&frontend)?)))
        .for_each(|(name, list)| view.add(name, list));
    view
}

impl PeerTableView {
    fn add(&mut self, node: &NodeName, list: &PeerTableList) {
        self.displaced_on.extend(list.first().filter(|newest| newest.flows > 0).map(|_| node.clone()));
        for (position, peer_table) in list.iter().enumerate() {
            // A node does not count the flows of its newest table, so assume that it has some.
            let newest = position == 0;
            let flows = if newest { 1 } else { peer_table.flows };
            match self.tables.iter_mut().find(|known| known.peer_table.table == peer_table.table) {
                Some(known) => {
                    known.newest |= newest;
                    if peer_table.since.wrapping_sub(known.latest).cast_signed() > 0 {
                        known.latest = peer_table.since;
                    }
                    known.peer_table.flows = known.peer_table.flows.saturating_add(flows);
                }
                None => {
                    let peer_table = PeerTable { flows, ..peer_table.clone() };
                    self.tables.push(PeerViewTable { latest: peer_table.since, peer_table, newest });
                }
            }
        }
    }

    /// Returns the nodes in the peers' tables, with duplicates.
    pub fn nodes(&self) -> impl Iterator<Item = &NodeName> {
        self.tables.iter().filter_map(|peer| peer.peer_table.table.nodes()).flatten()
    }

    /// Returns when each of the peers' tables is [`MERGE_AFTER`] old.
    pub(super) fn merge_times(&self) -> impl Iterator<Item = Ticks> {
        self.tables.iter().map(|peer| peer.peer_table.since.wrapping_add(MERGE_AFTER_TICKS))
    }

    /// Returns the number of flows on other nodes that depend on `table`. The result is at least 1 if another node
    /// installed or superseded the table recently, because its flow count may be out of date.
    fn flows(&self, table: &MaglevTable, now: Ticks) -> u64 {
        let peers = self.tables.iter().find(|peer| peer.peer_table.table == *table);
        peers.map_or(0, |peer| peer.peer_table.flows.max(u64::from(age(peer.latest, now) < KEEP_SUPERSEDED_TICKS)))
    }

    /// Returns when [`KEEP_SUPERSEDED`] ends for `earlier`, on this node and on the peers.
    pub(super) fn kept_until(&self, earlier: &EarlierTable) -> impl Iterator<Item = Ticks> {
        let on_peers = self.tables.iter().find(|peer| peer.peer_table.table == earlier.table).map(|peer| peer.latest);
        on_peers.into_iter().chain([earlier.superseded]).map(|since| since.wrapping_add(KEEP_SUPERSEDED_TICKS))
    }

    /// Returns the cluster-wide number of flows that depend on each previous Maglev table in `history`. `own` holds
    /// this node's latest flow counts.
    #[must_use]
    pub fn flows_needing(&self, history: &History, own: &FlowCounts, now: Ticks) -> Vec<u64> {
        let flows = |earlier: &EarlierTable| {
            let all = own.needing(&earlier.table).saturating_add(self.flows(&earlier.table, now));
            if age(earlier.superseded, now) < KEEP_SUPERSEDED_TICKS { all.max(1) } else { all }
        };
        history.earlier.iter().map(flows).collect()
    }

    /// Returns a peer's newest Maglev table, for use by a node that has no table yet.
    fn newest(&self) -> Option<&MaglevTable> {
        self.tables
            .iter()
            .find(|peer| peer.newest && peer.peer_table.table.rows() > 0)
            .map(|peer| &peer.peer_table.table)
    }

    /// Looks for a peer whose newest Maglev table has the same weights as `newest`, but more rows. Returns the largest
    /// such table, if any.
    ///
    /// A table's size depends on the sizes of earlier tables, so a restarted node may compute a different size than its
    /// peers. All nodes converge on the largest size.
    fn larger(&self, newest: &MaglevTable) -> Option<&MaglevTable> {
        let MaglevTable::Computed { weights: own_weights, rows: own_rows } = newest else { return None };
        let peers = self.tables.iter().filter(|peer| peer.newest).map(|peer| &peer.peer_table.table);
        peers
            .filter(
                |table| matches!(table, MaglevTable::Computed { weights, rows } if weights == own_weights && rows > own_rows),
            )
            .max_by_key(|table| table.rows())
    }
}

impl History {
    /// Merges missing Maglev tables from the peers into this table history. Returns whether anything changed.
    pub fn merge_peers(&mut self, view: &PeerTableView, now: Ticks) -> bool {
        let is_empty = self.earlier.is_empty() && self.newest.rows() == 0;
        let replacement = if is_empty { view.newest() } else { view.larger(&self.newest) };
        let replacement = replacement.filter(|_| self.earlier.len() < MAX_EARLIER_TABLES).cloned();
        let replaced = replacement.is_some();
        if let Some(replacement) = replacement {
            self.earlier.retain(|earlier| earlier.table != replacement);
            if self.newest.rows() > 0 {
                let previous = std::mem::replace(&mut self.newest, replacement);
                self.earlier.insert(0, EarlierTable { table: previous, superseded: now });
            } else {
                // The table reflects the peers' endpoints. The next `advance` compares them with the locally known
                // endpoints.
                *self = Self::adopted(replacement, std::mem::take(&mut self.earlier), now);
            }
        }
        let is_own = |table: &MaglevTable| self.tables().any(|own| own == table);
        let mut list = self.earlier.clone();
        for PeerViewTable { peer_table: PeerTable { table, since, flows }, newest, latest } in &view.tables {
            // Nodes drop an unused table at slightly different times, and must not fetch it back from each other.
            let is_needed = *flows > 0 || age(*latest, now) < KEEP_SUPERSEDED_TICKS * 3 / 4;
            if is_needed && age(*since, now) >= MERGE_AFTER_TICKS && table.rows() > 0 && !is_own(table) {
                // A peer's newest table is still in use there.
                let superseded = if *newest { now } else { *latest };
                insert(&mut list, EarlierTable { table: table.clone(), superseded }, now);
            }
        }
        if list.len() > MAX_EARLIER_TABLES {
            let find = |table: &MaglevTable| view.tables.iter().find(|peer| peer.peer_table.table == *table);
            let with_flows: Vec<(EarlierTable, u64)> = list
                .iter()
                .map(|earlier| (earlier.clone(), find(&earlier.table).map_or(1, |peer| peer.peer_table.flows)))
                .collect();
            // If the list cannot be shortened, this node keeps its own tables and leaves out the peers'.
            list = collapsed_to_nodes(&with_flows, &self.newest).unwrap_or_else(|| self.earlier.clone());
        }
        let is_extended = list.iter().any(|earlier| !is_own(&earlier.table));
        if is_extended {
            self.earlier = list;
        }
        if replaced || is_extended {
            self.added = now;
        }
        replaced || is_extended
    }
}

/// Inserts a superseded Maglev table into `list`, before the first older table.
fn insert(list: &mut Vec<EarlierTable>, new: EarlierTable, now: Ticks) {
    let older = |earlier: &EarlierTable| age(earlier.superseded, now) > age(new.superseded, now);
    let position = list.iter().position(older).unwrap_or(list.len());
    list.insert(position, new);
}

/// Returns the number of ticks from `then` to `now`.
///
/// The two timestamps are not read at the same instant, so `then` can be slightly later than `now`. If it is up to a
/// minute later, the result is 0.
fn age(then: Ticks, now: Ticks) -> Ticks {
    let ticks = now.wrapping_sub(then);
    if ticks > Ticks::MAX - ticks_of_ms(60_000) { 0 } else { ticks }
}

#[cfg(test)]
mod tests;
