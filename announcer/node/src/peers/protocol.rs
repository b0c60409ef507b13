//! Combines sessions, membership, table gossip and updates. Consumes datagrams and time, and produces datagrams
//! and peer state.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use announcer_core::{
    forwarding::table_sync::NodeTables,
    state::{Liveness, Moment, NodeName, Peer},
};
use announcer_ebpf::abi::Ticks;

use super::{
    addresses::PeerAddresses,
    datagram::Refused,
    key::Keys,
    membership::ConnectedAgents,
    message::PeerMessage,
    node_update::NodeUpdates,
    session::{Outgoing, Received, Sessions},
    table_gossip::{self, TableGossip},
};

/// Delay from a change in peer state to its snapshot, so that bursts of changes are combined.
const SNAPSHOT_DEBOUNCE: Duration = Duration::from_millis(10);
/// The minimum interval between two snapshots, for each peer. Applying a snapshot takes time in proportion to the number
/// of peers, so its share of the CPU does not grow with the cluster.
const SNAPSHOT_INTERVAL_PER_PEER: Duration = Duration::from_micros(500);
/// Keeps the delay of a claim well below the second for which the other candidates wait for it.
const MAX_SNAPSHOT_INTERVAL: Duration = Duration::from_millis(100);

/// The current time on both the agent's clock and the datapath's clock.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    pub at: Moment,
    pub ticks: Ticks,
}

/// One agent's state machine for the peer protocol.
#[derive(Debug)]
pub struct PeerProtocol {
    sessions: Sessions,
    membership: ConnectedAgents,
    gossip: TableGossip,
    node_updates: NodeUpdates,
    addresses: PeerAddresses,
    /// Peers whose state has changed since the last [`Self::take_snapshot`].
    changed: BTreeSet<NodeName>,
    /// When the changes are due to be passed on; see [`Self::take_due_snapshot`].
    snapshot_due: Option<Moment>,
    next_snapshot_not_before: Moment,
    peer_tables: BTreeMap<NodeName, Arc<NodeTables>>,
    /// Nodes whose datapath has stopped or resumed replying, as reported by peers.
    probe_hints: BTreeSet<NodeName>,
    /// Requests and responses received from peers.
    received_rpcs: Vec<RpcMessage>,
}

/// A request or response exchanged with another agent; see `announcer::peers::rpc`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RpcMessage {
    /// The other agent's node.
    pub node: NodeName,
    pub number: u64,
    pub bytes: Vec<u8>,
    pub is_response: bool,
}

/// The current state of all peers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerSnapshot {
    pub peers: BTreeMap<String, Peer>,
    pub tables: BTreeMap<NodeName, Arc<NodeTables>>,
}

impl PeerProtocol {
    /// Creates the protocol state. `seed` must be random and differ at each start.
    #[must_use]
    pub fn new(node_name: &NodeName, port: u16, keys: Keys, seed: [u8; 32]) -> Self {
        let sessions = Sessions::new(node_name.clone(), port, keys, seed);
        Self {
            membership: ConnectedAgents::default(),
            gossip: TableGossip::new(seed),
            node_updates: NodeUpdates::default(),
            sessions,
            addresses: PeerAddresses::new(),
            changed: BTreeSet::new(),
            snapshot_due: None,
            next_snapshot_not_before: Moment::default(),
            peer_tables: BTreeMap::new(),
            probe_hints: BTreeSet::new(),
            received_rpcs: Vec::new(),
        }
    }

    /// Enables keepalives that stop stateful firewalls from expiring their entries for the UDP tunnels between nodes;
    /// see [`Sessions::keep_paths_open`].
    pub fn keep_paths_open(&mut self, now: Moment) {
        self.sessions.keep_paths_open(now);
    }

    pub fn set_keys(&mut self, keys: Keys) {
        self.sessions.set_keys(keys);
    }

    /// Replaces the set of peer nodes and their addresses.
    pub fn set_addresses(&mut self, peer_addresses: PeerAddresses, now: Now) {
        self.sessions.set_addresses(&peer_addresses, now.at);
        self.gossip.retain(|node| peer_addresses.contains_key(node));
        self.node_updates.retain(|node| peer_addresses.contains_key(node));
        self.membership.retain(|node| peer_addresses.contains_key(node));
        self.peer_tables.retain(|node, _| peer_addresses.contains_key(node));
        self.changed.extend(self.addresses.keys().chain(peer_addresses.keys()).cloned());
        self.addresses = peer_addresses;
    }

    /// Sets this node's Maglev table histories.
    pub fn set_tables(&mut self, tables: Arc<NodeTables>, now: Now) {
        self.gossip.set_own_tables(tables, now.at);
    }

    /// Sets this node's update, a JSON-encoded [`NodeUpdate`](announcer_core::state::NodeUpdate).
    pub fn set_node_update(&mut self, text: Vec<u8>) {
        self.node_updates.set_own(text);
    }

    /// Requests that all peers probe `target` now, because its datapath has stopped or resumed answering.
    pub fn send_probe_hint(&mut self, target: &str) {
        let others: Vec<NodeName> = self.membership.alive().filter(|node| ***node != *target).cloned().collect();
        for node in others {
            self.send(&node, &PeerMessage::ProbeHint(target.to_owned()));
        }
    }

    /// Removes and returns the nodes that peers have reported as having failed or recovered, so that this node's
    /// failure detector can probe them immediately.
    pub fn take_probe_hints(&mut self) -> BTreeSet<NodeName> {
        std::mem::take(&mut self.probe_hints)
    }

    /// Queues an RPC request or response for the agent on another node.
    pub fn send_rpc(&mut self, RpcMessage { node, number, bytes, is_response }: RpcMessage) {
        let message =
            if is_response { PeerMessage::Response(number, bytes) } else { PeerMessage::Request(number, bytes) };
        self.send(&node, &message);
    }

    /// Removes and returns the RPC requests and responses received from peers.
    pub fn take_rpcs(&mut self) -> Vec<RpcMessage> {
        std::mem::take(&mut self.received_rpcs)
    }

    /// Handles a received datagram.
    ///
    /// # Errors
    /// Fails if the datagram is malformed, unauthenticated, replayed or outdated.
    pub fn receive(&mut self, from: SocketAddr, bytes: &[u8], now: Now) -> Result<(), Refused> {
        match self.sessions.receive(from, bytes, now.at)? {
            Received::Nothing => {}
            Received::Proved { node, is_new_run } => {
                if is_new_run {
                    self.gossip.on_peer_restarted(&node, now.at);
                    self.node_updates.on_peer_restarted(&node);
                }
                self.on_received(&node, now);
                self.changed.insert(node);
            }
            Received::Message { node, bytes } => {
                let message = postcard::from_bytes(&bytes).map_err(|_| Refused::Malformed)?;
                self.on_received(&node, now);
                self.on_message(&node, message, now);
            }
        }
        self.process_membership(now);
        Ok(())
    }

    fn on_received(&mut self, node: &NodeName, now: Now) {
        let run = self.sessions.run_of(node).unwrap_or_default();
        self.membership.on_received(node, run, now.at);
    }

    fn on_message(&mut self, node: &NodeName, message: PeerMessage, now: Now) {
        let answer = match message {
            PeerMessage::Leaving => {
                let run = self.sessions.run_of(node).unwrap_or_default();
                return self.membership.on_leaving(node, run);
            }
            PeerMessage::TableRequest(request) => {
                for answer in self.gossip.answer(&request, now.ticks) {
                    self.send(node, &answer);
                }
                return;
            }
            PeerMessage::TableDigest(digest) => self.gossip.on_digest(node, &digest, now.at),
            PeerMessage::TableChanges(changes) => self.gossip.on_changes(node, changes, now.at, now.ticks),
            PeerMessage::TableInputs(inputs) => self.gossip.on_inputs(node, inputs, now.at),
            PeerMessage::NodeUpdate(node_update) => {
                let (answer, is_new) = self.node_updates.on_message(node, &node_update);
                if is_new {
                    self.changed.insert(node.clone());
                }
                Some(answer)
            }
            PeerMessage::NodeUpdateReceived(number) => return self.node_updates.on_confirmation(node, number),
            PeerMessage::ProbeHint(target) => {
                // Names that this node does not know are ignored.
                let known = self.addresses.get_key_value(target.as_str()).map(|(name, _)| name.clone());
                return self.probe_hints.extend(known);
            }
            PeerMessage::Request(number, bytes) => {
                return self.received_rpcs.push(RpcMessage { node: node.clone(), number, bytes, is_response: false });
            }
            PeerMessage::Response(number, bytes) => {
                return self.received_rpcs.push(RpcMessage { node: node.clone(), number, bytes, is_response: true });
            }
        };
        if let Some(answer) = answer {
            self.send(node, &answer);
        }
    }

    /// Runs the protocol timers and queues any messages that are due. Call this after handling all received datagrams.
    pub fn tick(&mut self, now: Now) {
        for node in self.membership.tick(now.at, self.digest_interval()) {
            self.sessions.on_peer_silent(&node, now.at);
        }
        self.process_membership(now);
        self.sessions.send_hello(now.at, |node| self.membership.is_responsive(node));
        self.sessions.use_paths(now.at);
        for (node, message) in self.gossip.tick(now.at, |node| self.membership.is_alive(node)) {
            self.send(&node, &message);
        }
        for (node, message) in self.node_updates.tick(now.at, |node| self.membership.is_alive(node)) {
            self.send(&node, &message);
        }
    }

    /// Returns the next deadline for [`Self::tick`] and [`Self::take_due_snapshot`].
    #[must_use]
    pub fn wakes_at(&self) -> Option<Moment> {
        let node_updates = self.node_updates.wakes_at(|node| self.membership.is_alive(node));
        let membership = self.membership.wakes_at(self.digest_interval());
        let sessions = [self.sessions.next_hello(), self.sessions.next_path_use()];
        let times = [membership, self.gossip.wakes_at(), node_updates, self.snapshot_due].into_iter().chain(sessions);
        times.flatten().min()
    }

    /// Notifies the peers that this agent is exiting. The node's datapath keeps running.
    pub fn leave(&mut self) {
        let peers: Vec<NodeName> = self.membership.alive().cloned().collect();
        for node in peers {
            self.send(&node, &PeerMessage::Leaving);
        }
    }

    /// Returns the interval at which each peer is expected to send table digests.
    fn digest_interval(&self) -> Duration {
        table_gossip::digest_interval(self.membership.alive().count())
    }

    /// Removes and returns the datagrams that are queued for sending.
    pub fn take_outgoing(&mut self) -> Vec<Outgoing> {
        self.sessions.take_outgoing()
    }

    /// Returns the state of all peers if it has changed and the debounce time has passed. Call this after
    /// [`Self::tick`].
    pub fn take_due_snapshot(&mut self, now: Moment) -> Option<PeerSnapshot> {
        if !self.changed.is_empty() {
            self.snapshot_due.get_or_insert((now + SNAPSHOT_DEBOUNCE).max(self.next_snapshot_not_before));
        }
        self.snapshot_due.take_if(|due| *due <= now)?;
        let peers = u32::try_from(self.addresses.len()).unwrap_or(u32::MAX);
        self.next_snapshot_not_before = now + MAX_SNAPSHOT_INTERVAL.min(SNAPSHOT_INTERVAL_PER_PEER * peers);
        self.take_snapshot()
    }

    /// Returns the state of all peers, or `None` if nothing has changed since the last call.
    pub fn take_snapshot(&mut self) -> Option<PeerSnapshot> {
        if self.changed.is_empty() {
            return None;
        }
        for node in std::mem::take(&mut self.changed) {
            match self.gossip.tables_of(&node, self.membership.is_alive(&node)) {
                Some(tables) if self.peer_tables.get(&node).is_none_or(|before| **before != tables) => {
                    self.peer_tables.insert(node, Arc::new(tables));
                }
                Some(_) => {}
                None => _ = self.peer_tables.remove(&node),
            }
        }
        let peers =
            self.addresses.keys().chain(self.membership.alive()).map(|node| (node.to_string(), self.peer(node)));
        Some(PeerSnapshot { peers: peers.collect(), tables: self.peer_tables.clone() })
    }

    /// Returns the state of one peer.
    #[must_use]
    pub fn peer(&self, node: &str) -> Peer {
        let address = self.sessions.address_of(node);
        let agent = match (self.membership.is_alive(node), address) {
            (true, _) => Liveness::Alive,
            (false, Some(_)) => Liveness::Dead,
            // It has never answered: its port may be filtered, or it has no key.
            (false, None) => Liveness::Unknown,
        };
        Peer { agent, address, node_update: self.node_updates.of(node) }
    }

    fn send(&mut self, node: &str, message: &PeerMessage) {
        // Serializing plain data to memory cannot fail.
        if let Ok(bytes) = postcard::to_allocvec(message) {
            self.sessions.send(node, &bytes);
        }
    }

    /// Propagates agent liveness changes to the other parts of the protocol.
    fn process_membership(&mut self, now: Now) {
        for node in self.membership.take_changed() {
            if self.membership.is_alive(&node) {
                self.gossip.on_peer_joined(&node, now.at);
                self.node_updates.on_peer_joined(&node);
            } else {
                self.sessions.on_peer_silent(&node, now.at);
            }
            self.changed.insert(node);
        }
        self.changed.extend(self.gossip.take_changed());
    }
}
