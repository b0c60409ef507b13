//! Node entries in the maps: their indices and states, how each is reached from each interface, and the peers' MACs.

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::{
    forwarding::{Forwarding, ForwardingNode, maglev::rank, table_sync::PeerTableView},
    state::{Family, NodeName, NodeState},
};
use announcer_ebpf::abi::{
    MAX_NODES, NODE_AVOID_V4, NODE_AVOID_V6, NODE_BY_DETOUR, NODE_BY_UDP, NODE_DOWN, NODE_HAS_PATH, NODE_REMOTE,
    NODE_SELF, NODE_STALE, NODE_STATE, NODE_UP, NODE_V6_BY_UDP, NodeEntry, PeerEntry, PeerKey, Ticks,
};

use super::{CapacityError, SyncPass, journal::IndexJournal};
use crate::map_sync::{Contents, Error, IndexPool, Store};

/// The nodes programmed in the maps.
#[derive(Debug)]
pub(super) struct Nodes {
    index_of: BTreeMap<NodeName, u16>,
    name_of: BTreeMap<u16, NodeName>,
    indices: IndexPool,
    /// The node entries that are in use, as the agent last wrote them, keyed by their position in the BPF map.
    entries: BTreeMap<u32, NodeEntry>,
    peers: BTreeMap<PeerKey, PeerEntry>,
}

impl Nodes {
    /// Adopts the node entries that a previous agent run left in the BPF maps. `names` maps indices to node names.
    ///
    /// An entry whose index is not in `names` is kept until its node can be identified by the hash of the node name
    /// (the rank) that the entry contains.
    pub(super) fn adopt(contents: &Contents, names: &BTreeMap<u16, String>) -> Self {
        let mut nodes = Self {
            index_of: BTreeMap::new(),
            name_of: BTreeMap::new(),
            indices: IndexPool::new(MAX_NODES),
            entries: (0..).zip(contents.nodes.iter().copied()).filter(|(_, entry)| entry.rank != 0).collect(),
            peers: contents.peers.iter().copied().collect(),
        };
        for (index, name) in names {
            if nodes.indices.reserve(u32::from(*index), 1) {
                nodes.name(*index, NodeName::from(name.as_str()));
            }
        }
        for position in nodes.entries.keys() {
            // An index with a name is reserved already.
            nodes.indices.reserve(position % MAX_NODES, 1);
        }
        nodes
    }

    fn name(&mut self, index: u16, name: NodeName) {
        self.index_of.insert(name.clone(), index);
        self.name_of.insert(index, name);
    }

    pub(super) fn index(&self, name: &str) -> Option<u16> {
        self.index_of.get(name).copied()
    }

    pub(super) fn name_at(&self, index: u16) -> Option<&NodeName> {
        self.name_of.get(&index)
    }

    pub(super) fn named(&self) -> impl Iterator<Item = (u16, &NodeName)> {
        self.name_of.iter().map(|(index, name)| (*index, name))
    }

    /// Assigns a BPF map index to every node in the forwarding plan that does not have one yet.
    pub(super) fn assign(&mut self, plan: &Forwarding, journal: &mut IndexJournal, pass: &mut SyncPass<'_>) {
        for name in named_by(plan) {
            if self.index_of.contains_key(name) {
                continue;
            }
            let Some(index) = self.index_by_rank(name).or_else(|| self.indices.take(1).map(|index| index as u16))
            else {
                pass.refuse_shared(CapacityError::Full {
                    of: "nodes",
                    most: MAX_NODES,
                    what: format!("node {name}"),
                    remedy: "announcer does not support larger clusters",
                    service: None,
                });
                continue;
            };
            journal.node(index, name);
            self.name(index, name.clone());
        }
    }

    /// Returns the index that a previous agent run assigned to a node. Looks for an entry whose node is not identified
    /// yet and whose rank (the hash of the node name) matches `name`.
    fn index_by_rank(&self, name: &str) -> Option<u16> {
        let rank = rank(name);
        let (position, _) = self.entries.iter().find(|(_, entry)| entry.rank == rank)?;
        Some((position % MAX_NODES) as u16).filter(|index| !self.name_of.contains_key(index))
    }

    /// Writes the node and peer entries that are new or have changed. Must be called before any Maglev table refers to
    /// them.
    pub(super) fn write(
        &mut self,
        plan: &Forwarding,
        links: &BTreeMap<String, u32>,
        store: &mut impl Store,
        pass: &mut SyncPass<'_>,
    ) -> Result<(), Error> {
        for (link, slot) in links {
            for (index, name) in &self.name_of {
                let position = slot * MAX_NODES + u32::from(*index);
                // Compare with the BPF map, not the cached copy, because the datapath may have applied node states from
                // a peer.
                let current = store.node(position);
                let entry = wanted_entry(plan, name, link, links, &current);
                if current != entry {
                    store.set_node(position, &entry)?;
                    pass.writes += 1;
                }
                self.entries.insert(position, entry);
            }
        }
        for (key, entry) in self.wanted_peers(&plan.nodes, links) {
            if self.peers.get(&key) != Some(&entry) {
                store.set_peer(&key, &entry)?;
                self.peers.insert(key, entry);
                pass.writes += 1;
            }
        }
        Ok(())
    }

    /// Restores the node entries that this agent last wrote, undoing any node state changes that the datapath accepted
    /// from peers.
    pub(super) fn restore(&self, store: &mut impl Store) -> Result<(), Error> {
        for (position, entry) in &self.entries {
            if store.node(*position) != *entry {
                store.set_node(*position, entry)?;
            }
        }
        Ok(())
    }

    /// Removes obsolete map entries: node entries whose index was freed or whose interface was detached, and peer
    /// entries that are not in the forwarding plan.
    pub(super) fn remove(
        &mut self,
        plan: &Forwarding,
        links: &BTreeMap<String, u32>,
        store: &mut impl Store,
        pass: &mut SyncPass<'_>,
    ) -> Result<(), Error> {
        let is_unused = |position: &u32| {
            !self.name_of.contains_key(&((position % MAX_NODES) as u16))
                || links.values().all(|slot| *slot != position / MAX_NODES)
        };
        for position in self.entries.keys().copied().filter(is_unused).collect::<Vec<_>>() {
            store.set_node(position, &NodeEntry::default())?;
            self.entries.remove(&position);
            pass.writes += 1;
        }
        let wanted = self.wanted_peers(&plan.nodes, links);
        let gone: Vec<PeerKey> = self.peers.keys().filter(|key| !wanted.contains_key(key)).copied().collect();
        for key in gone {
            store.remove_peer(&key)?;
            self.peers.remove(&key);
            pass.writes += 1;
        }
        Ok(())
    }

    fn wanted_peers(
        &self,
        plan: &BTreeMap<NodeName, ForwardingNode>,
        links: &BTreeMap<String, u32>,
    ) -> BTreeMap<PeerKey, PeerEntry> {
        let mut peers = BTreeMap::new();
        for (name, node) in plan.iter().filter(|(_, node)| !node.me) {
            let Some(index) = self.index(name) else { continue };
            for (link, reach) in node.links.iter().filter(|(_, reach)| !reach.remote) {
                if let Some(slot) = links.get(link) {
                    let entry = PeerEntry { node: index, ..PeerEntry::default() };
                    peers.insert(PeerKey { mac: reach.mac.0, link: *slot as u16 }, entry);
                }
            }
        }
        peers
    }

    /// Returns the MAC addresses of all programmed peers.
    pub(super) fn peer_macs(&self) -> impl Iterator<Item = [u8; 6]> {
        self.peers.keys().map(|key| key.mac)
    }

    /// Frees the indices of nodes that are no longer in the forwarding plan. `in_use` returns the nodes that Maglev
    /// tables still refer to, which keep their indices. If it returns `None`, no index is freed.
    pub(super) fn release(
        &mut self,
        plan: &Forwarding,
        now: Ticks,
        in_use: impl FnOnce() -> Option<BTreeSet<NodeName>>,
    ) {
        self.indices.reclaim(now);
        let mut gone: Vec<NodeName> =
            self.index_of.keys().filter(|name| !plan.nodes.contains_key(*name)).cloned().collect();
        if gone.is_empty() {
            return;
        }
        let Some(mut in_use) = in_use() else { return };
        in_use.extend(named_by(plan).cloned());
        gone.retain(|name| !in_use.contains(name));
        for name in gone {
            if let Some(index) = self.index_of.remove(&name) {
                self.name_of.remove(&index);
                self.indices.retire(u32::from(index), 1, now);
            }
        }
    }
}

/// Returns all nodes that the forwarding plan refers to: those with a heartbeat Lease, and those in Maglev tables
/// received from peers. The result may contain duplicates.
fn named_by(plan: &Forwarding) -> impl Iterator<Item = &NodeName> {
    plan.nodes.keys().chain(plan.peer_tables.values().flat_map(PeerTableView::nodes))
}

/// Returns a node's desired entry for the interface `link`. `current` is the entry in the map.
fn wanted_entry(
    plan: &Forwarding,
    name: &str,
    link: &str,
    slots: &BTreeMap<String, u32>,
    current: &NodeEntry,
) -> NodeEntry {
    let flag = |set: bool, flag: u16| if set { flag } else { 0 };
    let entry = NodeEntry { rank: rank(name), ..NodeEntry::default() };
    let current_flags = if current.rank == entry.rank { current.flags } else { 0 };
    let Some(node) = plan.nodes.get(name) else {
        // Only a Maglev table names this node. If it had a heartbeat, it has left the cluster. Otherwise, it may be new
        // and have flows, so it is Suspect.
        return NodeEntry { flags: flag(current_flags != 0, NODE_DOWN), ..entry };
    };
    let state = match node.state {
        _ if node.me => NODE_SELF | NODE_UP,
        Some(NodeState::Up) => NODE_UP,
        Some(NodeState::Stale) => NODE_STALE,
        Some(NodeState::Suspect) => 0,
        Some(NodeState::Down) => NODE_DOWN,
        None => current_flags & NODE_STATE,
    };
    let detour = node.detours.get(link).and_then(|detour| Some((detour, *slots.get(&detour.link)?)));
    let is_last_resort = detour.is_some_and(|(detour, _)| detour.is_last_resort);
    let state = state
        | flag(is_last_resort || node.unrouted_families.contains(&Family::V4), NODE_AVOID_V4)
        | flag(is_last_resort || node.unrouted_families.contains(&Family::V6), NODE_AVOID_V6);
    let outgoing = detour.map_or(link, |(detour, _)| &detour.link);
    let Some(reach) = node.links.get(outgoing) else { return NodeEntry { flags: state, ..entry } };
    let result = node.result(outgoing);
    // On a path that loses its probes, the node is Suspect.
    let state = if result.state.is_usable() { state } else { state & !(NODE_UP | NODE_STALE) };
    let needs_udp = plan.uses_tunnels || node.relays_replies || detour.is_some();
    let by_udp = needs_udp && !reach.remote && reach.address.is_ipv4() && !node.me;
    let flags = NODE_HAS_PATH
        | state
        | flag(reach.remote, NODE_REMOTE)
        | flag(detour.is_some(), NODE_BY_DETOUR)
        | flag(by_udp, NODE_BY_UDP)
        | flag(by_udp && node.supports_ipv6_decap, NODE_V6_BY_UDP);
    NodeEntry {
        mac: reach.mac.0,
        flags,
        addr: reach.address.into(),
        detour: detour.map_or(0, |(_, slot)| slot as u16 + 1),
        mtu: result.mtu.unwrap_or(0),
        ..entry
    }
}
