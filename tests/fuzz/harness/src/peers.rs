//! The peer protocol, against a peer that has the key and has completed the handshake. What the agent learns is passed
//! on to the driver.
//!
//! The low two bits of each record's tag select the layer at which its content is injected. The others
//! determine how much time passes before it.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use announcer_core::{
    forwarding::{
        Frontend, maglev,
        table_history::MaglevTable,
        table_sync::{NodeTables, PeerTable},
    },
    state::{Moment, NodeName, NodeUpdate, Peering, Protocol, StateEvent},
};
use announcer_ebpf::abi::ticks_of_ms;
use announcer_node::driver::Input;
use announcer_node::peers::{
    PeerAddresses,
    datagram::{self, MAX_DATAGRAM},
    key::Keys,
    message::PeerMessage,
    node_update::NodeUpdateMessage,
    protocol::{Now, PeerProtocol},
    session::{Received, Sessions},
};

use crate::{Target, cluster, records};

pub const TARGET: Target = Target { name: "peers", run, seeds };

const PORT: u16 = 7_962;

/// The content is a whole datagram, from a host without the key.
const UNSIGNED: u8 = 0;
/// The content is the body of a datagram, and is signed.
const BODY: u8 = 1;
/// The content is a message, and is sent in the session.
const MESSAGE: u8 = 2;
/// The content is the JSON text of a node update.
const NODE_UPDATE: u8 = 3;

fn run(input: &[u8]) -> bool {
    let mut pair = Pair::connect(1, 2);
    for (number, (tag, content)) in (1..).zip(records::read(input)) {
        pair.wait(tag >> 2);
        match tag & 3 {
            UNSIGNED => assert!(pair.agent.receive(address(2), content, pair.now).is_err(), "accepted without the key"),
            BODY => _ = pair.agent.receive(address(2), &datagram::sign(content, &keys()), pair.now),
            MESSAGE => pair.send(content),
            _ => {
                let message = PeerMessage::NodeUpdate(NodeUpdateMessage { number, text: content.to_vec() });
                pair.send(&postcard::to_allocvec(&message).expect("a message can be encoded"));
            }
        }
        pair.exchange();
    }
    let Some(snapshot) = pair.agent.take_snapshot() else { return false };
    let lists = || snapshot.tables.values().flat_map(|tables| tables.lists.values());
    for listed in lists().flat_map(|list| list.iter()) {
        if let MaglevTable::Computed { weights, rows } = &listed.table {
            assert!(maglev::table(weights, *rows).iter().all(|node| usize::from(*node) < weights.len()));
        }
    }
    if lists().next().is_none() && snapshot.peers.values().all(|peer| peer.node_update.is_none()) {
        return false;
    }
    let mut driver = cluster::synced();
    driver
        .handle(Input::State(StateEvent::Peers(Peering { peers: snapshot.peers, ..Peering::default() })), cluster::NOW);
    driver.handle(Input::PeerTables(snapshot.tables), cluster::NOW);
    cluster::reconcile(&mut driver);
    true
}

/// An agent, and the session layer of its only peer.
struct Pair {
    agent: PeerProtocol,
    peer: Sessions,
    /// The node numbers of the agent and the peer.
    nodes: (u8, u8),
    now: Now,
}

impl Pair {
    fn connect(own: u8, other: u8) -> Self {
        let addresses = |node| PeerAddresses::from([(name(node), vec![address(node).ip()])]);
        let now = Now { at: cluster::NOW, ticks: 0 };
        let mut agent = PeerProtocol::new(&name(own), PORT, keys(), [own; 32]);
        agent.set_addresses(addresses(other), now);
        agent.set_tables(Arc::new(tables(own)), now);
        agent.set_node_update(b"{}".to_vec());
        let mut peer = Sessions::new(name(other), PORT, keys(), [other; 32]);
        peer.set_addresses(&addresses(own), now.at);
        let mut pair = Self { agent, peer, nodes: (own, other), now };
        pair.exchange();
        pair
    }

    fn wait(&mut self, steps: u8) {
        let at = self.now.at.0 + Duration::from_millis(u64::from(steps).pow(2) * 10);
        self.now = Now { at: Moment(at), ticks: ticks_of_ms(at.as_millis() as u64) };
    }

    fn send(&mut self, message: &[u8]) {
        self.peer.send(&name(self.nodes.0), message);
    }

    /// Runs the agent's timers, and delivers datagrams until there are none. Returns the agent's messages.
    fn exchange(&mut self) -> Vec<Vec<u8>> {
        let mut messages = Vec::new();
        self.agent.tick(self.now);
        for _ in 0..20 {
            for (_, datagram) in self.peer.take_outgoing() {
                let _refused = self.agent.receive(address(self.nodes.1), &datagram, self.now);
            }
            let outgoing = self.agent.take_outgoing();
            if outgoing.is_empty() {
                return messages;
            }
            for (_, datagram) in outgoing {
                assert!(datagram.len() <= MAX_DATAGRAM);
                if let Ok(Received::Message { bytes, .. }) =
                    self.peer.receive(address(self.nodes.0), &datagram, self.now.at)
                {
                    messages.push(bytes);
                }
            }
        }
        panic!("two agents answer each other's datagrams without end");
    }
}

fn keys() -> Keys {
    Keys::parse(&"key1".repeat(8)).expect("the key is long enough")
}

fn name(node: u8) -> NodeName {
    format!("n{node}").into()
}

fn address(node: u8) -> SocketAddr {
    ([192, 0, 2, node], PORT).into()
}

/// Returns a table history that differs from node to node.
fn tables(node: u8) -> NodeTables {
    let table = |weight| {
        let weights = [("n1", 1), ("n2", weight)].into_iter().collect();
        PeerTable { table: MaglevTable::of(&weights, 0), since: 0, flows: 1 }
    };
    let frontend = Frontend { vip: cluster::VIP, protocol: Protocol::Tcp, port: 80 };
    let list = Arc::from([table(1), table(1 + u32::from(node))]);
    NodeTables { lists: [(frontend, list)].into(), digest: node.into(), complete: true, ..NodeTables::default() }
}

/// Records what a real agent sends, as messages and as the bodies of datagrams.
fn seeds() -> Vec<Vec<u8>> {
    const STEPS: u8 = 10;
    let (mut first, mut second) = (Pair::connect(1, 2), Pair::connect(2, 1));
    second.agent.send_probe_hint("n3");
    let (mut messages, mut bodies) = (Vec::new(), Vec::new());
    let header_len = datagram::sign(&[], &keys()).len();
    for _ in 0..4 {
        first.wait(STEPS);
        second.wait(STEPS);
        let mut steps = STEPS;
        for message in second.exchange() {
            let delay = std::mem::take(&mut steps) << 2;
            messages.extend(records::write(delay | MESSAGE, &message));
            first.send(&message);
            for (_, datagram) in first.peer.take_outgoing() {
                bodies.extend(records::write(delay | BODY, &datagram[header_len..]));
                first.agent.receive(address(2), &datagram, first.now).expect("the datagram is valid");
            }
        }
        first.exchange().iter().for_each(|message| second.send(message));
    }
    let node_update =
        NodeUpdate { report: cluster::report(2), claims: [(cluster::VIP, 4)].into(), ..NodeUpdate::default() };
    let node_update = serde_json::to_vec(&node_update).expect("an update can be encoded");
    vec![messages, bodies, [records::write(UNSIGNED, &[3; 50]), records::write(NODE_UPDATE, &node_update)].concat()]
}
