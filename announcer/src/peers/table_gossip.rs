//! Exchanges the table histories of all nodes: a digest from time to time, then only what has changed.
//!
//! An agent numbers its changes. It sends each peer the number of the last one, with digests of all its histories. A
//! peer that lacks changes requests those after the last one that it has. Histories name tables by their fingerprints;
//! a peer that does not know a table requests its inputs. So in an idle cluster, each pair of nodes exchanges one small
//! datagram from time to time, whatever the number of Services.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use announcer_core::{
    forwarding::{
        Frontend,
        table_history::Table,
        table_sync::{NodeTables, PeerTable, PeerTableList, SHARDS},
    },
    state::{Moment, NodeName},
};
use announcer_ebpf::abi::Ticks;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::message::{FrontendTables, PeerMessage, TableChanges, TableDigest, TableInputs, TableRequest};

/// Digest interval per peer: the larger of a fixed minimum and a time multiplied by the number of peers.
const DIGEST_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(100));
/// Window over which digests are spread after a change: the smaller of a fixed maximum and a time multiplied by the
/// number of peers.
const CHANGE_SPREAD: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(5));
/// A request without an answer is repeated after this time.
const RETRY_AFTER: Duration = Duration::from_millis(300);
/// Maximum number of tables in one response; each takes about 12 bytes.
const MAX_TABLES: usize = 1_000;
/// Maximum number of tables per request for inputs, and of node weights per response.
const MAX_INPUTS: (usize, usize) = (64, 2_000);

/// This node's table histories, and copies of its peers'.
#[derive(Debug)]
pub struct TableGossip {
    random: SmallRng,
    own: Arc<NodeTables>,
    /// Number of the last change.
    version: u64,
    /// Each frontend whose history was ever published, by the number of its last change; and the reverse.
    changes: BTreeMap<u64, Frontend>,
    versions: BTreeMap<Frontend, u64>,
    /// All tables that a history here refers to, by fingerprint.
    tables: BTreeMap<u64, Table>,
    peers: BTreeMap<NodeName, PeerHistories>,
    /// Nothing is due before this time.
    next: Option<Moment>,
    /// Peers whose [`TableGossip::tables_of`] may have changed.
    changed: BTreeSet<NodeName>,
}

/// The table histories that a peer has published.
#[derive(Debug, Default)]
struct PeerHistories {
    /// Number of the last change that is included here.
    version: u64,
    /// Number of the peer's last change.
    latest: u64,
    newest_digests: [u32; SHARDS],
    digest: u64,
    histories: BTreeMap<Frontend, Vec<TableRef>>,
    /// The peer has sent a digest.
    is_known: bool,
    /// When the request was sent that has no answer yet.
    requested_at: Option<Moment>,
    /// When this agent's next digest is due.
    digest_at: Moment,
}

/// A table of a history, by its fingerprint. The other fields are those of [`PeerTable`].
#[derive(Debug, Clone)]
struct TableRef {
    fingerprint: u64,
    since: Ticks,
    flows: u64,
}

impl PeerHistories {
    fn wakes_at(&self) -> Moment {
        self.requested_at.map_or(self.digest_at, |at| self.digest_at.min(Moment(at.0 + RETRY_AFTER)))
    }
}

/// Time between two digests to the same peer, for this number of peers. It varies by a quarter.
#[must_use]
pub fn digest_interval(peers: usize) -> Duration {
    DIGEST_INTERVAL.0.max(DIGEST_INTERVAL.1 * u32::try_from(peers).unwrap_or(u32::MAX))
}

impl TableGossip {
    #[must_use]
    pub fn new(seed: [u8; 32]) -> Self {
        Self {
            random: SmallRng::from_seed(seed),
            own: Arc::default(),
            version: 0,
            changes: BTreeMap::new(),
            versions: BTreeMap::new(),
            tables: BTreeMap::new(),
            peers: BTreeMap::new(),
            next: None,
            changed: BTreeSet::new(),
        }
    }

    /// Makes sure that [`Self::tick`] runs at `at` or earlier.
    fn wake_by(&mut self, at: Moment) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }

    /// Sets this node's table histories.
    pub fn set_own_tables(&mut self, tables: Arc<NodeTables>, now: Moment) {
        let before = std::mem::replace(&mut self.own, tables);
        if *before == *self.own {
            return;
        }
        let own = Arc::clone(&self.own);
        let removed = before.lists.keys().filter(|frontend| !own.lists.contains_key(frontend));
        let changed = own.lists.iter().filter(|(frontend, history)| before.lists.get(frontend) != Some(history));
        for frontend in removed.chain(changed.map(|(frontend, _)| frontend)) {
            self.version += 1;
            if let Some(earlier) = self.versions.insert(*frontend, self.version) {
                self.changes.remove(&earlier);
            }
            self.changes.insert(self.version, *frontend);
        }
        self.prune_tables();
        let spread = CHANGE_SPREAD.0.min(CHANGE_SPREAD.1 * u32::try_from(self.peers.len()).unwrap_or(u32::MAX));
        for peer in self.peers.values_mut() {
            peer.digest_at = peer.digest_at.min(Moment(now.0 + spread.mul_f64(self.random.random())));
        }
        self.wake_by(now);
    }

    /// Drops the tables that no history refers to.
    fn prune_tables(&mut self) {
        let used: BTreeSet<u64> = self
            .peers
            .values()
            .flat_map(|peer| peer.histories.values().flatten().map(|table_ref| table_ref.fingerprint))
            .collect();
        self.tables.retain(|fingerprint, _| used.contains(fingerprint));
        for own in self.own.lists.values().flat_map(|history| history.iter()) {
            self.tables.entry(own.table.fingerprint()).or_insert_with(|| own.table.clone());
        }
    }

    /// Schedules a digest for a peer whose agent has come up.
    pub fn on_peer_joined(&mut self, node: &NodeName, now: Moment) {
        self.peers.entry(node.clone()).or_default().digest_at = now;
        self.wake_by(now);
    }

    /// Resets the state of a restarted peer, which restarts its change numbering.
    pub fn on_peer_restarted(&mut self, node: &NodeName, now: Moment) {
        if let Some(peer) = self.peers.get_mut(node) {
            *peer = PeerHistories { digest_at: now, ..PeerHistories::default() };
            self.changed.insert(node.clone());
            self.wake_by(now);
        }
    }

    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.peers.retain(|node, _| keep(node));
    }

    /// Returns the messages that are due, for peers for which `is_alive` holds.
    pub fn tick(&mut self, now: Moment, is_alive: impl Fn(&str) -> bool) -> Vec<(NodeName, PeerMessage)> {
        if self.next.is_none_or(|at| at > now) {
            return Vec::new();
        }
        let interval = digest_interval(self.peers.len());
        let digest =
            TableDigest { version: self.version, newest_digests: self.own.newest_digests, digest: self.own.digest };
        let mut messages = Vec::new();
        let due: Vec<NodeName> = self
            .peers
            .iter()
            .filter(|(node, peer)| peer.wakes_at() <= now && is_alive(node))
            .map(|(node, _)| node.clone())
            .collect();
        for node in due {
            let spread = self.random.random_range(0.8..1.0);
            if let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.digest_at <= now) {
                peer.digest_at = Moment(now.0 + interval.mul_f64(spread));
                messages.push((node.clone(), PeerMessage::TableDigest(digest.clone())));
            }
            if self.peers[&node].requested_at.is_some_and(|at| now.since(at) >= RETRY_AFTER) {
                messages.extend(self.request_missing(&node, now).map(|request| (node, request)));
            }
        }
        self.next = self.peers.iter().filter(|(node, _)| is_alive(node)).map(|(_, peer)| peer.wakes_at()).min();
        messages
    }

    /// Returns the next deadline for [`Self::tick`].
    #[must_use]
    pub fn wakes_at(&self) -> Option<Moment> {
        self.next
    }

    /// Handles a peer's digests. Returns a request if this agent lacks anything.
    pub fn on_digest(&mut self, node: &NodeName, digest: &TableDigest, now: Moment) -> Option<PeerMessage> {
        let peer = self.peers.entry(node.clone()).or_default();
        let before = (peer.newest_digests, peer.digest, peer.latest, peer.is_known);
        (peer.newest_digests, peer.digest, peer.latest, peer.is_known) =
            (digest.newest_digests, digest.digest, digest.version, true);
        if before != (peer.newest_digests, peer.digest, peer.latest, peer.is_known) {
            self.changed.insert(node.clone());
        }
        if peer.requested_at.is_some() { None } else { self.request_missing(node, now) }
    }

    /// Returns a request for what is missing of a peer's histories. None: they are complete.
    fn request_missing(&mut self, node: &NodeName, now: Moment) -> Option<PeerMessage> {
        let peer = self.peers.get_mut(node)?;
        let used: BTreeSet<u64> = peer.histories.values().flatten().map(|table_ref| table_ref.fingerprint).collect();
        let tables: Vec<u64> =
            used.into_iter().filter(|fingerprint| !self.tables.contains_key(fingerprint)).take(MAX_INPUTS.0).collect();
        let is_incomplete = peer.version != peer.latest || !tables.is_empty();
        peer.requested_at = is_incomplete.then_some(now);
        let request = is_incomplete.then_some(PeerMessage::TableRequest(TableRequest { after: peer.version, tables }));
        if is_incomplete {
            self.wake_by(Moment(now.0 + RETRY_AFTER));
        }
        request
    }

    /// Answers a peer's request.
    #[must_use]
    pub fn answer(&self, request: &TableRequest, ticks: Ticks) -> Vec<PeerMessage> {
        let mut answers = Vec::new();
        let mut remaining_weights = MAX_INPUTS.1;
        let inputs: Vec<TableInputs> = request
            .tables
            .iter()
            .filter_map(|fingerprint| TableInputs::of(self.tables.get(fingerprint)?))
            .take_while(|inputs| {
                let fits = remaining_weights > 0;
                remaining_weights = remaining_weights.saturating_sub(inputs.weights.len());
                fits
            })
            .collect();
        if !inputs.is_empty() {
            answers.push(PeerMessage::TableInputs(inputs));
        }
        if request.after != self.version {
            // A number above this run's is from an earlier run: the answer starts from the beginning.
            let after = if request.after > self.version { 0 } else { request.after };
            let (mut until, mut table_count, mut entries) = (after, 0, Vec::new());
            for (version, frontend) in self.changes.range(after + 1..) {
                let history = self.own.lists.get(frontend);
                table_count += 2 + history.map_or(0, |history| history.len());
                if table_count > MAX_TABLES && !entries.is_empty() {
                    break;
                }
                entries.push(FrontendTables::of(
                    frontend,
                    history.map(|history| &**history).unwrap_or_default(),
                    ticks,
                ));
                until = *version;
            }
            answers.push(PeerMessage::TableChanges(TableChanges { after, until, entries }));
        }
        answers
    }

    /// Applies a peer's changes. Returns a request for what is still missing.
    pub fn on_changes(
        &mut self,
        node: &NodeName,
        changes: TableChanges,
        now: Moment,
        ticks: Ticks,
    ) -> Option<PeerMessage> {
        let peer = self.peers.get_mut(node)?;
        if changes.after == 0 {
            peer.histories.clear();
        } else if changes.after != peer.version {
            return None;
        }
        self.changed.insert(node.clone());
        peer.version = changes.until;
        peer.latest = peer.latest.max(changes.until);
        for entry in changes.entries {
            let Some(frontend) = entry.frontend() else { continue };
            let history: Vec<TableRef> = entry
                .tables
                .iter()
                .map(|listed| TableRef {
                    fingerprint: listed.fingerprint,
                    since: ticks.wrapping_sub(listed.age),
                    flows: listed.flows,
                })
                .collect();
            if history.is_empty() {
                peer.histories.remove(&frontend)
            } else {
                peer.histories.insert(frontend, history)
            };
        }
        self.request_missing(node, now)
    }

    /// Adds tables by their inputs. Returns a request for what is still missing.
    pub fn on_inputs(&mut self, node: &NodeName, inputs: Vec<TableInputs>, now: Moment) -> Option<PeerMessage> {
        for inputs in inputs {
            if let Some(table) = inputs.into_table(|name| self.peers.get_key_value(name).map(|(name, _)| name.clone()))
            {
                self.tables.insert(table.fingerprint(), table);
            }
        }
        // The histories of other peers may have lacked the same tables.
        self.changed.extend(self.peers.keys().cloned());
        self.request_missing(node, now)
    }

    /// Takes the peers whose [`Self::tables_of`] may have changed since the last call.
    pub fn take_changed(&mut self) -> BTreeSet<NodeName> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the table histories of a peer, as far as they are known. None: it has published nothing yet. `is_alive`:
    /// the peer's agent is alive, so that its histories can be complete.
    #[must_use]
    pub fn tables_of(&self, node: &str, is_alive: bool) -> Option<NodeTables> {
        let peer = self.peers.get(node).filter(|peer| peer.is_known)?;
        let mut complete = is_alive && peer.version == peer.latest;
        let mut lists = BTreeMap::new();
        for (frontend, history) in &peer.histories {
            let history: Option<PeerTableList> = history
                .iter()
                .map(|table_ref| {
                    let table = self.tables.get(&table_ref.fingerprint)?.clone();
                    Some(PeerTable { table, since: table_ref.since, flows: table_ref.flows })
                })
                .collect();
            match history {
                Some(history) => _ = lists.insert(*frontend, history),
                None => complete = false,
            }
        }
        Some(NodeTables { lists, newest_digests: peer.newest_digests, digest: peer.digest, complete })
    }
}
