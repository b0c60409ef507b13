//! Synchronizes Maglev table histories between nodes, using periodic digests and incremental updates.
//!
//! Each agent assigns a version number to every change, and sends its latest version and history digests to each peer.
//! A peer that is behind requests the changes since its own version. Histories refer to tables by fingerprint, and a
//! peer requests the inputs of any table that it does not know. In an idle cluster, each pair of nodes therefore
//! exchanges only a small periodic datagram, regardless of the number of Services.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use announcer_core::{
    forwarding::{
        Frontend,
        table_history::MaglevTable,
        table_sync::{NodeTables, PeerTable, PeerTableList, SHARDS},
    },
    state::{Moment, NodeName},
};
use announcer_ebpf::abi::Ticks;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::message::{FrontendTables, PeerMessage, TableChanges, TableDigest, TableInputs, TableRequest};

/// Determines how often a Maglev table digest is sent to each peer, as (minimum interval, time per peer).
///
/// The interval is the time per peer multiplied by the number of peers, or the minimum if that is longer.
const DIGEST_INTERVAL: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(100));
/// Determines the random delay between a Maglev table change and the digests that report it, as (maximum delay, time
/// per peer).
///
/// The upper bound of the delay is the time per peer multiplied by the number of peers, or the maximum if that is
/// shorter.
const CHANGE_SPREAD: (Duration, Duration) = (Duration::from_secs(2), Duration::from_millis(5));
/// Retransmission timeout for unanswered table requests.
const RETRY_AFTER: Duration = Duration::from_millis(300);
/// Maximum number of tables in one response; each takes about 12 bytes.
const MAX_TABLES: usize = 1_000;
/// Limits on exchanging the inputs from which Maglev tables are computed, as (maximum tables per request, maximum node
/// weights per response).
const MAX_INPUTS: (usize, usize) = (64, 2_000);

/// This node's Maglev table histories, and replicas of its peers' histories.
#[derive(Debug)]
pub struct TableGossip {
    random: SmallRng,
    own: Arc<NodeTables>,
    /// Version number of this node's latest table history change.
    version: u64,
    /// Every frontend (VIP, protocol and port) for which this node has ever published a table history.
    ///
    /// The key is the version number of the frontend's latest change. The field `versions` holds the reverse mapping.
    changes: BTreeMap<u64, Frontend>,
    versions: BTreeMap<Frontend, u64>,
    /// All Maglev tables in local or peer table histories, keyed by fingerprint.
    tables: BTreeMap<u64, MaglevTable>,
    peers: BTreeMap<NodeName, PeerHistories>,
    /// The earliest time at which a digest or retransmission may be due.
    next: Option<Moment>,
    /// The peers for which the result of [`TableGossip::tables_of`] may have changed.
    changed: BTreeSet<NodeName>,
}

/// The Maglev table histories that a peer has published.
#[derive(Debug, Default)]
struct PeerHistories {
    /// The latest version of the peer's Maglev table histories that this node has received. All changes up to this
    /// version have been applied to the local copy.
    version: u64,
    /// The latest version number that the peer has advertised for its Maglev table histories.
    latest: u64,
    newest_digests: [u32; SHARDS],
    digest: u64,
    histories: BTreeMap<Frontend, Vec<TableRef>>,
    /// Whether a digest has been received from the peer.
    is_known: bool,
    /// When the outstanding table request was sent, if there is one.
    requested_at: Option<Moment>,
    /// When the next digest to this peer is due.
    digest_at: Moment,
}

/// A reference to a current or previous Maglev table, by fingerprint. The other fields match those of [`PeerTable`].
#[derive(Debug, Clone)]
struct TableRef {
    fingerprint: u64,
    since: Ticks,
    flows: u64,
}

impl PeerHistories {
    fn wakes_at(&self) -> Moment {
        self.requested_at.map_or(self.digest_at, |at| self.digest_at.min(at + RETRY_AFTER))
    }
}

/// Returns the interval between digests to each peer, given the number of peers. Jitter is applied separately.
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

    /// Schedules [`Self::tick`] to run no later than `at`.
    fn wake_by(&mut self, at: Moment) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }

    /// Sets this node's Maglev table histories, and schedules digests if they have changed.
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
        // A digest that is already due within the spread reports this change too. Drawing again would move it forward
        // at every change, so that the number of datagrams would grow with the rate of changes.
        for peer in self.peers.values_mut().filter(|peer| peer.digest_at.since(now) > spread) {
            peer.digest_at = now + spread.mul_f64(self.random.random());
        }
        self.wake_by(now);
    }

    /// Drops the Maglev tables that no table history refers to.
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

    /// Schedules an immediate Maglev table digest to a peer whose agent has just become reachable.
    pub fn on_peer_joined(&mut self, node: &NodeName, now: Moment) {
        self.peers.entry(node.clone()).or_default().digest_at = now;
        self.wake_by(now);
    }

    /// Discards the replica of a restarted peer's table histories, because the peer's version numbers start over.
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

    /// Returns the digests and retransmitted requests that are due for live peers.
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
                peer.digest_at = now + interval.mul_f64(spread);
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

    /// Handles a peer's table digest. Returns a request if the local replica is out of date.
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

    /// Returns a request for the changes and Maglev table inputs that this node has not received from a peer yet.
    /// Returns `None` if the local copy of the peer's tables is complete.
    fn request_missing(&mut self, node: &NodeName, now: Moment) -> Option<PeerMessage> {
        let peer = self.peers.get_mut(node)?;
        let used: BTreeSet<u64> = peer.histories.values().flatten().map(|table_ref| table_ref.fingerprint).collect();
        let tables: Vec<u64> =
            used.into_iter().filter(|fingerprint| !self.tables.contains_key(fingerprint)).take(MAX_INPUTS.0).collect();
        let is_incomplete = peer.version != peer.latest || !tables.is_empty();
        peer.requested_at = is_incomplete.then_some(now);
        let request = is_incomplete.then_some(PeerMessage::TableRequest(TableRequest { after: peer.version, tables }));
        if is_incomplete {
            self.wake_by(now + RETRY_AFTER);
        }
        request
    }

    /// Builds the responses to a peer's table request.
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

    /// Applies a peer's table history changes. Returns a follow-up request if the local replica is still incomplete.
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

    /// Stores the Maglev tables whose inputs (node weights) a peer has sent. Returns a follow-up request if the local
    /// replica is still incomplete.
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

    /// Returns and clears the set of peers for which the result of [`Self::tables_of`] may have changed.
    pub fn take_changed(&mut self) -> BTreeSet<NodeName> {
        std::mem::take(&mut self.changed)
    }

    /// Returns this node's copy of a peer's Maglev table histories, or `None` if the peer has published nothing yet.
    ///
    /// The result is marked as complete only if the copy is fully synchronized and `is_alive` is true.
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
