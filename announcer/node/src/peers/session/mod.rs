//! Sessions between agents, with a challenge-response handshake for replay protection.
//!
//! At startup, an agent picks a random run ID, and it numbers its datagrams. A message is accepted only once, only if
//! it is addressed to the receiver's current run, and only from a run that has answered a challenge. A recorded
//! datagram is therefore useless after either side restarts, and clocks need not be synchronized. Messages go to the
//! address from which the peer last answered. If its messages come from another address, that address is challenged.

use std::{
    collections::{BTreeMap, VecDeque},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::state::{Moment, NodeName};
use rand::{Rng, RngExt, SeedableRng, rngs::SmallRng};

use super::{
    addresses::PeerAddresses,
    datagram::{self, Content, Datagram, Hello, Part, Refused},
    key::Keys,
    replay_window::ReplayWindow,
};

/// Minimum time for which a handshake challenge stays valid. This prevents a replayed datagram from causing the
/// challenge to be replaced before the response arrives.
const CHALLENGE_LIFETIME: Duration = Duration::from_millis(200);
/// Initial interval between handshake attempts (hello messages) to an unresponsive node. It doubles each time.
const FIRST_HELLO_PAUSE: Duration = Duration::from_millis(250);
/// Maximum interval between handshake attempts. A node that returns from an outage is no witness of a network partition
/// until its sessions are back, so the interval is short.
const MAX_HELLO_PAUSE: Duration = Duration::from_secs(1);
/// Maximum interval between handshake attempts for each peer, if that is longer in total. This limits a node that
/// reaches no peer to 25 attempts per second in a large cluster.
const MAX_HELLO_PAUSE_PER_PEER: Duration = Duration::from_millis(40);
/// Minimum delay before the next hello to a node that has just completed the handshake.
const PROOF_PAUSE: Duration = Duration::from_secs(1);
/// Keepalive interval for the UDP tunnels between nodes.
///
/// A hypervisor firewall allows tunnel packets only while it has a conntrack entry for them. If packets flow in only
/// one direction, Linux expires the entry after 30 s (`nf_conntrack_udp_timeout`).
const PATH_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of messages queued for a peer that has not answered a challenge yet.
const MAX_QUEUED: usize = 8;
/// Maximum number of previous run IDs to remember for each peer. An agent gets a new run ID each time it starts. The
/// old IDs are used to drop datagrams that are replayed from earlier runs.
const MAX_FORMER_RUNS: usize = 8;
/// Maximum number of fragments per message.
const MAX_PARTS: usize = 100;

/// A datagram to be sent.
pub type Outgoing = (SocketAddr, Vec<u8>);

/// The result of handling a received datagram.
#[derive(Debug, PartialEq, Eq)]
pub enum Received {
    /// The peer has completed the handshake. `is_new_run` is true on first contact and after the peer restarts.
    Proved {
        node: NodeName,
        is_new_run: bool,
    },
    Message {
        node: NodeName,
        bytes: Vec<u8>,
    },
    /// No action is needed, for example because fragments of the message are still missing.
    Nothing,
}

/// This agent's sessions with all peers.
#[derive(Debug)]
pub struct Sessions {
    node_name: NodeName,
    run: u64,
    port: u16,
    keys: Keys,
    /// Sequence number of the last datagram sent. `message_number` is the number of the last message sent.
    sequence: u64,
    message_number: u32,
    random: SmallRng,
    peers: BTreeMap<NodeName, SessionPeer>,
    /// The earliest time at which a hello may be due.
    next_hello: Option<Moment>,
    /// When the next tunnel keepalives are due. `None` if they are disabled.
    next_path_use: Option<Moment>,
    outgoing: Vec<Outgoing>,
}

#[derive(Debug, Default)]
struct SessionPeer {
    /// The peer addresses to try. Empty if this agent has not seen a heartbeat Lease for the node.
    addresses: Vec<IpAddr>,
    session: Option<Session>,
    former_runs: VecDeque<u64>,
    challenge: Option<(u64, Moment)>,
    hello_at: Moment,
    hello_pause: Duration,
    queued: Vec<Vec<u8>>,
}

#[derive(Debug)]
struct Session {
    run: u64,
    address: SocketAddr,
    window: ReplayWindow,
    assembly: Option<Assembly>,
}

/// A partially reassembled message.
#[derive(Debug)]
struct Assembly {
    message_number: u32,
    parts: Vec<Option<Vec<u8>>>,
}

impl Sessions {
    /// Creates an empty session table with a new run ID. `seed` must be random and differ at each start.
    #[must_use]
    pub fn new(node_name: NodeName, port: u16, keys: Keys, seed: [u8; 32]) -> Self {
        let mut random = SmallRng::from_seed(seed);
        Self {
            run: random.next_u64(),
            node_name,
            port,
            keys,
            sequence: 0,
            message_number: 0,
            random,
            peers: BTreeMap::new(),
            next_hello: None,
            next_path_use: None,
            outgoing: Vec::new(),
        }
    }

    #[must_use]
    pub fn run(&self) -> u64 {
        self.run
    }

    pub fn set_keys(&mut self, keys: Keys) {
        self.keys = keys;
    }

    /// Replaces the set of peer nodes and their addresses. Sessions with any other nodes are removed.
    pub fn set_addresses(&mut self, peer_addresses: &PeerAddresses, now: Moment) {
        self.peers.retain(|node, _| peer_addresses.contains_key(node));
        for (node, addresses) in peer_addresses.iter().filter(|(node, _)| **node != self.node_name) {
            let peer = self.peers.entry(node.clone()).or_default();
            if peer.addresses != *addresses {
                peer.addresses.clone_from(addresses);
                peer.hello_at = now;
                peer.hello_pause = FIRST_HELLO_PAUSE;
                self.next_hello = Some(now);
                self.next_path_use = self.next_path_use.map(|_| now);
            }
        }
    }

    /// Enables periodic keepalives that stop stateful firewalls from expiring their entries for the UDP tunnels between
    /// nodes. They are sent regardless of other peer traffic.
    pub fn keep_paths_open(&mut self, now: Moment) {
        self.next_path_use = Some(now);
    }

    /// Sends a keepalive to every IPv4 address of each peer, if one is due.
    pub fn use_paths(&mut self, now: Moment) {
        if self.next_path_use.is_none_or(|at| at > now) {
            return;
        }
        self.next_path_use = Some(now + PATH_INTERVAL);
        let addresses = self.peers.values().flat_map(|peer| &peer.addresses).filter(|address| address.is_ipv4());
        for address in addresses.copied().collect::<Vec<_>>() {
            self.push(SocketAddr::new(address, self.port), Content::Hello(Hello { challenge: None, answer: None }));
        }
    }

    /// Returns the next deadline for [`Self::use_paths`].
    #[must_use]
    pub fn next_path_use(&self) -> Option<Moment> {
        self.next_path_use
    }

    /// Returns the run ID of a peer's agent, or `None` until the handshake has completed.
    #[must_use]
    pub fn run_of(&self, node: &str) -> Option<u64> {
        self.peers.get(node)?.session.as_ref().map(|session| session.run)
    }

    /// Returns the source address of a peer's last handshake response.
    #[must_use]
    pub fn address_of(&self, node: &str) -> Option<SocketAddr> {
        self.peers.get(node)?.session.as_ref().map(|session| session.address)
    }

    /// Sends the handshake (hello) messages that are due, skipping nodes for which `is_responsive` returns true.
    pub fn send_hello(&mut self, now: Moment, is_responsive: impl Fn(&str) -> bool) {
        if self.next_hello.is_none_or(|at| at > now) {
            return;
        }
        let due: Vec<NodeName> = self
            .peers
            .iter()
            .filter(|(node, peer)| peer.hello_at <= now && !peer.addresses.is_empty() && !is_responsive(node))
            .map(|(node, _)| node.clone())
            .collect();
        let max_pause = MAX_HELLO_PAUSE.max(MAX_HELLO_PAUSE_PER_PEER * self.peers.len() as u32);
        for node in due {
            let spread = self.random.random_range(0.75..1.25);
            let Some(peer) = self.peers.get_mut(&node) else { continue };
            peer.hello_at = now + peer.hello_pause.max(FIRST_HELLO_PAUSE).mul_f64(spread);
            peer.hello_pause = (peer.hello_pause * 2).clamp(FIRST_HELLO_PAUSE, max_pause);
            let challenge = peer.challenge(&mut self.random, now);
            let port = self.port;
            let addresses: Vec<SocketAddr> = peer.addresses.iter().map(|ip| SocketAddr::new(*ip, port)).collect();
            for address in addresses {
                self.push(address, Content::Hello(Hello { challenge: Some(challenge), answer: None }));
            }
        }
        let waiting = self.peers.iter().filter(|(node, peer)| !peer.addresses.is_empty() && !is_responsive(node));
        self.next_hello = waiting.map(|(_, peer)| peer.hello_at).min();
    }

    /// Returns the next deadline for [`Self::send_hello`].
    #[must_use]
    pub fn next_hello(&self) -> Option<Moment> {
        self.next_hello
    }

    /// Resumes sending hellos to a peer whose agent has become unresponsive.
    pub fn on_peer_silent(&mut self, node: &str, now: Moment) {
        if let Some(peer) = self.peers.get_mut(node) {
            peer.hello_at = now + FIRST_HELLO_PAUSE;
            peer.hello_pause = FIRST_HELLO_PAUSE;
            self.next_hello = Some(self.next_hello.map_or(peer.hello_at, |at| at.min(peer.hello_at)));
        }
    }

    /// Sends a message. If the peer has not answered a challenge yet, the message is queued until then, or dropped if
    /// the queue is full.
    pub fn send(&mut self, to: &str, bytes: &[u8]) {
        let Some(peer) = self.peers.get_mut(to) else { return };
        let Some(session) = &peer.session else {
            if peer.queued.len() < MAX_QUEUED {
                peer.queued.push(bytes.to_vec());
            }
            return;
        };
        let (address, run) = (session.address, session.run);
        let max_payload = datagram::max_payload(&self.node_name);
        let parts = bytes.len().div_ceil(max_payload).max(1);
        if parts > MAX_PARTS {
            tracing::debug!(to, bytes = bytes.len(), "dropped an oversized message to another agent");
            return;
        }
        self.message_number = self.message_number.wrapping_add(1);
        for index in 0..parts {
            let bytes = &bytes[index * max_payload..bytes.len().min((index + 1) * max_payload)];
            // Both are at most MAX_PARTS, so they fit a byte.
            let (index, parts) = (index as u8, parts as u8);
            let part = Part { to_run: run, message_number: self.message_number, index, parts, bytes };
            self.push(address, Content::Part(part));
        }
    }

    /// Removes and returns the datagrams that are queued for sending.
    pub fn take_outgoing(&mut self) -> Vec<Outgoing> {
        std::mem::take(&mut self.outgoing)
    }

    fn push(&mut self, to: SocketAddr, content: Content<'_>) {
        self.sequence += 1;
        let datagram = Datagram { node: &self.node_name, run: self.run, sequence: self.sequence, content };
        self.outgoing.push((to, datagram::seal(&datagram, &self.keys)));
    }

    /// Handles a received datagram.
    ///
    /// # Errors
    /// Fails if the datagram is malformed, unauthenticated, replayed or outdated. A challenge may be sent in response;
    /// no other state changes.
    pub fn receive(&mut self, from: SocketAddr, bytes: &[u8], now: Moment) -> Result<Received, Refused> {
        let Datagram { node, run, sequence, content } = datagram::open(bytes, &self.keys)?;
        if *node == *self.node_name {
            return Err(Refused::Own);
        }
        // A peer may know this agent before this agent knows the peer.
        let node = self.peers.get_key_value(node).map_or_else(|| NodeName::from(node), |(node, _)| node.clone());
        let peer = self.peers.entry(node.clone()).or_default();
        if peer.former_runs.contains(&run) {
            return Err(Refused::Outdated);
        }
        let mut proved = false;
        if let Some(session) = peer.session.as_mut().filter(|session| session.run == run) {
            if !session.window.accept(sequence) {
                return Err(Refused::Replayed);
            }
            proved = true;
        }
        match content {
            Content::Hello(hello) => self.on_hello(&node, ReceivedHello { from, run, sequence, proved, hello }, now),
            Content::Part(part) => {
                if proved && part.to_run == self.run {
                    let message = peer.session.as_mut().and_then(|session| session.assemble(&part));
                    // The peer's address may have changed. It still looks responsive, so no other hello is sent.
                    let has_moved = peer.session.as_ref().is_some_and(|session| session.address != from);
                    if has_moved && peer.challenge.is_none_or(|(_, since)| now.since(since) >= CHALLENGE_LIFETIME) {
                        let challenge = Some(peer.challenge(&mut self.random, now));
                        self.push(from, Content::Hello(Hello { challenge, answer: None }));
                    }
                    return Ok(message.map_or(Received::Nothing, |bytes| Received::Message { node, bytes }));
                }
                // One of the two does not know the other's current run.
                let challenge = Some(peer.challenge(&mut self.random, now));
                self.push(from, Content::Hello(Hello { challenge, answer: None }));
                Err(if part.to_run == self.run { Refused::Unproven } else { Refused::Outdated })
            }
        }
    }

    fn on_hello(&mut self, node: &NodeName, received: ReceivedHello, now: Moment) -> Result<Received, Refused> {
        let ReceivedHello { from, run, sequence, proved, hello } = received;
        let Some(peer) = self.peers.get_mut(node) else { return Ok(Received::Nothing) };
        let expected = peer.challenge.map(|(challenge, _)| challenge);
        let answered = hello.answer.is_some() && hello.answer == expected;
        let mut is_new_run = false;
        if answered {
            peer.challenge = None;
            peer.hello_at = now + PROOF_PAUSE;
            if let Some(session) = peer.session.as_mut().filter(|session| session.run == run) {
                session.address = from;
            } else {
                is_new_run = true;
                let window = ReplayWindow::after(sequence);
                if let Some(former) = peer.session.replace(Session { run, address: from, window, assembly: None }) {
                    peer.former_runs.truncate(MAX_FORMER_RUNS - 1);
                    peer.former_runs.push_front(former.run);
                }
            }
        }
        let known = proved || answered;
        if let Some(answer) = hello.challenge {
            let challenge = (!known).then(|| peer.challenge(&mut self.random, now));
            self.push(from, Content::Hello(Hello { challenge, answer: Some(answer) }));
        }
        if answered {
            let queued = self.peers.get_mut(node).map(|peer| std::mem::take(&mut peer.queued)).unwrap_or_default();
            queued.iter().for_each(|bytes| self.send(node, bytes));
            return Ok(Received::Proved { node: node.clone(), is_new_run });
        }
        match (known, hello.answer) {
            (_, Some(_)) => Err(Refused::Outdated),
            (false, None) => Err(Refused::Unproven),
            (true, None) => Ok(Received::Nothing),
        }
    }
}

/// A received handshake message, with the source address and header fields of its datagram.
struct ReceivedHello {
    from: SocketAddr,
    run: u64,
    sequence: u64,
    /// Whether the sender's run ID has already been verified by a handshake.
    proved: bool,
    hello: Hello,
}

impl SessionPeer {
    /// Returns the current challenge nonce, generating a new one if it has expired.
    fn challenge(&mut self, random: &mut SmallRng, now: Moment) -> u64 {
        match self.challenge {
            Some((challenge, since)) if now.since(since) < CHALLENGE_LIFETIME => challenge,
            _ => self.challenge.insert((random.next_u64(), now)).0,
        }
    }
}

impl Session {
    /// Adds a fragment, and returns the message once it is complete. Only the most recent fragmented message is
    /// reassembled.
    fn assemble(&mut self, part: &Part<'_>) -> Option<Vec<u8>> {
        if part.parts == 1 {
            return Some(part.bytes.to_vec());
        }
        let parts = usize::from(part.parts);
        if parts > MAX_PARTS || part.index >= part.parts {
            return None;
        }
        let assembly = match &mut self.assembly {
            Some(assembly) if assembly.message_number == part.message_number && assembly.parts.len() == parts => {
                assembly
            }
            other => other.insert(Assembly { message_number: part.message_number, parts: vec![None; parts] }),
        };
        assembly.parts[usize::from(part.index)] = Some(part.bytes.to_vec());
        if assembly.parts.iter().any(Option::is_none) {
            return None;
        }
        let whole = self.assembly.take()?;
        Some(whole.parts.into_iter().flatten().flatten().collect())
    }
}

#[cfg(test)]
mod tests;
