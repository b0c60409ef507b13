//! Messages between agents, serialized with postcard. Add new kinds at the end: an agent that does not know a kind
//! drops the message.

use std::net::IpAddr;

use announcer_core::{
    forwarding::{
        Frontend,
        maglev::{Weights, rows_for},
        table_history::MaglevTable,
        table_sync::{PeerTable, SHARDS},
    },
    state::{NodeName, Protocol},
};
use announcer_ebpf::abi::Ticks;
use serde::{Deserialize, Serialize};

use super::node_update::NodeUpdateMessage;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// The sending agent is shutting down.
    Leaving,
    TableDigest(TableDigest),
    TableRequest(TableRequest),
    TableChanges(TableChanges),
    TableInputs(Vec<TableInputs>),
    /// The sender's node update: the state that an agent publishes to its peers.
    NodeUpdate(NodeUpdateMessage),
    /// Acknowledges the node update with this sequence number.
    NodeUpdateReceived(u64),
    /// Notifies the receiver that the named node's datapath has stopped or resumed answering probes, so that the
    /// receiver probes it immediately.
    ProbeHint(String),
    /// A request on behalf of a CLI command, with its request ID.
    Request(u64, Vec<u8>),
    /// The response to the request with this ID.
    Response(u64, Vec<u8>),
}

/// A summary of the sender's Maglev table histories.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableDigest {
    /// Version number of the sender's latest table history change.
    pub version: u64,
    pub newest_digests: [u32; SHARDS],
    pub digest: u64,
}

/// Requests the changes to the receiver's Maglev table histories since a given version. Also requests the size and node
/// weights of tables that the sender does not have.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableRequest {
    pub after: u64,
    /// Fingerprints of the tables whose inputs are requested.
    pub tables: Vec<u64>,
}

/// The changes to the sender's Maglev table histories after version `after`, up to and including version `until`. If
/// `after` is 0, the message starts a full sync.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableChanges {
    pub after: u64,
    pub until: u64,
    pub entries: Vec<FrontendTables>,
}

/// A frontend's Maglev table history. An empty list means that the sender has withdrawn it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FrontendTables {
    pub vip: IpAddr,
    pub protocol: u8,
    pub port: u16,
    pub tables: Vec<ListedTable>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedTable {
    pub fingerprint: u64,
    /// The time since the table was superseded, in datapath ticks. For the newest table, the time since it was
    /// installed ([`PeerTable::since`]).
    ///
    /// An age is sent instead of a timestamp so that the nodes' clocks do not need to be synchronized.
    pub age: Ticks,
    pub flows: u64,
}

/// The size and node weights from which every node computes the same Maglev table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableInputs {
    pub rows: u32,
    pub weights: Vec<(String, u32)>,
}

impl FrontendTables {
    pub(super) fn of(frontend: &Frontend, history: &[PeerTable], now: Ticks) -> Self {
        let listed = |table: &PeerTable| {
            let age = now.wrapping_sub(table.since);
            // `since` may be a tick later than `now`, if the clock was read for `now` first.
            let age = if age > Ticks::MAX / 2 { 0 } else { age };
            ListedTable { fingerprint: table.table.fingerprint(), age, flows: table.flows }
        };
        Self {
            vip: frontend.vip,
            protocol: frontend.protocol.number(),
            port: frontend.port,
            tables: history.iter().map(listed).collect(),
        }
    }

    /// Returns the frontend, or `None` if this version does not know its protocol.
    pub(super) fn frontend(&self) -> Option<Frontend> {
        let protocol =
            [Protocol::Tcp, Protocol::Udp, Protocol::Sctp].into_iter().find(|p| p.number() == self.protocol)?;
        Some(Frontend { vip: self.vip, protocol, port: self.port })
    }
}

impl TableInputs {
    pub(super) fn of(table: &MaglevTable) -> Option<Self> {
        let MaglevTable::Computed { weights, rows } = table else { return None };
        Some(Self { rows: *rows, weights: weights.iter().map(|(name, weight)| (name.to_string(), weight)).collect() })
    }

    /// Converts these inputs to a Maglev table. Returns `None` if the row count is invalid. `known_name` looks up an
    /// existing [`NodeName`], so that its allocation can be shared.
    pub(super) fn into_table(self, known_name: impl Fn(&str) -> Option<NodeName>) -> Option<MaglevTable> {
        let node_name = |name: String| known_name(&name).unwrap_or_else(|| name.into());
        let weights: Weights = self.weights.into_iter().map(|(node, weight)| (node_name(node), weight)).collect();
        let rows = self.rows;
        (rows_for(weights.len(), rows) == rows).then_some(MaglevTable::Computed { weights, rows })
    }
}
