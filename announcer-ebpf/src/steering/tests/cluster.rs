//! A cluster of [`NODES`] nodes with one Service, through which tests follow the packets of one flow.

use crate::abi::{
    EarlierTable, FALLBACK_ROWS, FALLBACKS, NO_NODE, NODE_DOWN, NODE_HAS_PATH, NODE_SELF, NODE_STALE, NODE_UP,
    NodeEntry, Outcome, Runtime, SERVICE_NO_ENDPOINTS, ServiceEntry, TICK_SHIFT, TableRef, Ticks, ticks_of_ms,
};
use crate::steering::{
    Bindings, Maps, MissAction, Packet, PacketKind, Route, Selection, on_flow_miss, return_route, select_node,
};

pub(super) const NODES: u16 = 6;
/// The rank of each node, which determines the search order. In ascending order of rank, the nodes are 2, 0, 4, 3, 1,
/// 5.
const RANKS: [u64; NODES as usize] = [20, 50, 10, 40, 30, u64::MAX];
/// Maximum number of hops that a packet may take between nodes.
///
/// The limit allows for two search passes over all nodes, in which every node returns the packet to its sender. Three
/// more hops are allowed: from the ingress node, to a fallback node, and to the node that delivers the packet.
const MAX_HOPS: usize = 4 * NODES as usize + 3;
const NOW: Ticks = ticks_of_ms(1_000_000);

pub(super) const UP: u16 = NODE_HAS_PATH | NODE_UP;
pub(super) const STALE: u16 = NODE_HAS_PATH | NODE_STALE;
pub(super) const SUSPECT: u16 = NODE_HAS_PATH;
pub(super) const DOWN: u16 = NODE_HAS_PATH | NODE_DOWN;

pub(super) fn ago(ms: u64) -> Ticks {
    NOW - ticks_of_ms(ms)
}

#[derive(Debug, Clone, Default)]
pub(super) struct Node {
    pub(super) runtime: Runtime,
    pub(super) not_up_at: Ticks,
    pub(super) service: ServiceEntry,
    pub(super) lacks_service: bool,
    /// This node's view of the cluster: the `NODE_*` flags that it has for each node.
    pub(super) view: [u16; NODES as usize],
    pub(super) has_flow: bool,
    pub(super) bindings: Bindings,
    slots: Vec<u16>,
}

impl Node {
    /// Creates a node that considers all nodes Up. Each element of `tables` represents one Maglev table, newest first,
    /// and lists the flow's primary node and then its fallbacks.
    ///
    /// The nodes of the first table have an endpoint.
    pub(super) fn new(index: u16, tables: &[impl AsRef<[u16]>]) -> Self {
        let mut node = Self { view: [UP; NODES as usize], ..Self::default() };
        node.runtime.own_node = index.into();
        node.set_agent_stamp(NOW);
        let newest = tables[0].as_ref();
        node.service.newest = node.place(newest);
        node.service.local_endpoints.rows = newest.contains(&index).into();
        node.service.flags = if newest.is_empty() { SERVICE_NO_ENDPOINTS } else { 0 };
        for (position, table) in tables[1..].iter().enumerate() {
            node.service.earlier[position] = EarlierTable { table: node.place(table.as_ref()), superseded: 0 };
            node.service.earlier_len += 1;
        }
        node
    }

    pub(super) fn set_agent_stamp(&mut self, at: Ticks) {
        self.runtime.agent_heartbeat = u64::from(at) << TICK_SHIFT;
    }

    fn place(&mut self, nodes: &[u16]) -> TableRef {
        if nodes.len() < 2 {
            return TableRef { base: nodes.first().map_or(0, |node| (*node).into()), rows: nodes.len() as u32 };
        }
        let table = TableRef { base: self.slots.len() as u32, rows: 4 };
        let mut row = nodes.to_vec();
        row.resize(FALLBACKS as usize, NO_NODE);
        self.slots.extend([nodes[0]; 4]);
        self.slots.extend(row.repeat(FALLBACK_ROWS as usize));
        table
    }
}

impl Maps for Node {
    fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    fn not_up_at(&self) -> Ticks {
        self.not_up_at
    }

    fn slot(&self, index: u32) -> u16 {
        self.slots[index as usize]
    }

    fn node(&self, index: u16) -> NodeEntry {
        // Like the datapath, which masks `NO_NODE` to the last entry.
        let at = usize::from(index.min(NODES - 1));
        let flags = if at as u32 == self.runtime.own_node { UP | NODE_SELF } else { self.view[at] };
        NodeEntry { flags, rank: RANKS[at], ..NodeEntry::default() }
    }
}

/// The final outcome of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    /// The node with this index had an entry for the flow, and delivered the packet.
    Found(u16),
    Accepted(u16),
    Provisional(u16),
    Rejected,
    Dropped(Outcome),
}

#[derive(Debug)]
pub(super) struct Cluster(pub(super) Vec<Node>);

impl Cluster {
    /// Creates a cluster whose nodes all have the Maglev tables `tables`; see [`Node::new`].
    pub(super) fn new(tables: &[&[u16]]) -> Self {
        Self((0..NODES).map(|index| Node::new(index, tables)).collect())
    }

    pub(super) fn with(mut self, change: impl Fn(&mut Node)) -> Self {
        self.0.iter_mut().for_each(change);
        self
    }

    pub(super) fn with_node(mut self, node: usize, change: impl Fn(&mut Node)) -> Self {
        change(&mut self.0[node]);
        self
    }

    /// Makes every node in the cluster see `node` in the state given by `flags`.
    pub(super) fn with_state(self, node: usize, flags: u16) -> Self {
        self.with(|viewer| viewer.view[node] = flags)
    }

    /// Sends a packet into the cluster at node `entry`. Returns the nodes that looked up its flow, in order, and the
    /// packet's final outcome.
    pub(super) fn send(&self, entry: u16, kind: PacketKind) -> (Vec<u16>, End) {
        let (hops, end) = self.trace(entry, kind);
        (hops.into_iter().map(|(node, _)| node).collect(), end)
    }

    /// Sends a packet like [`Self::send`], and also returns the route by which it reached each node.
    pub(super) fn trace(&self, entry: u16, kind: PacketKind) -> (Vec<(u16, Route)>, End) {
        let mut packet = Packet { kind, hash: 0x1234_5678, route: Route::DIRECT, sender: NO_NODE };
        let first = &self.0[usize::from(entry)];
        let mut at = entry;
        match select_node(first, &first.service, &packet, NOW) {
            Selection::Local => {}
            Selection::Forward { node, route: Route::DIRECT } => at = node,
            Selection::Forward { node, route } => (at, packet.route, packet.sender) = (node, route, entry),
            Selection::Reject => return (Vec::new(), End::Rejected),
            Selection::Drop(outcome) => return (Vec::new(), End::Dropped(outcome)),
        }
        let mut path = Vec::new();
        loop {
            path.push((at, packet.route));
            assert!(path.len() <= MAX_HOPS, "the search does not end: {path:?}");
            let here = &self.0[usize::from(at)];
            let action = if here.lacks_service {
                let back = |route| MissAction::Forward { node: packet.sender, route };
                return_route(packet.route).map_or(MissAction::Drop(Outcome::DropUnknownService), back)
            } else if here.has_flow {
                return (path, End::Found(at));
            } else {
                on_flow_miss(here, &here.service, &packet, here.bindings, NOW)
            };
            match action {
                MissAction::Forward { node, route } => {
                    assert_ne!(node, at, "a node forwards to itself");
                    (packet.route, packet.sender, at) = (route, at, node);
                }
                MissAction::Accept { is_provisional: false } => return (path, End::Accepted(at)),
                MissAction::Accept { is_provisional: true } => return (path, End::Provisional(at)),
                MissAction::Reject => return (path, End::Rejected),
                MissAction::Drop(outcome) => return (path, End::Dropped(outcome)),
            }
        }
    }
}
