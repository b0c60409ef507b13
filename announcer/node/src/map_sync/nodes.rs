//! Node entries in the maps: their indices, how each is reached from each interface, and the peers' MACs.

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::{
    forwarding::{Forwarding, ForwardingNode},
    state::NodeName,
};
use announcer_ebpf::abi::{
    MAX_LINKS, MAX_NODES, NODE_ALIVE, NODE_BY_UDP, NODE_PRESENT, NODE_REMOTE, NODE_SELF, NODE_V6_BY_UDP, NodeEntry,
    PeerEntry, PeerKey, Ticks,
};

use super::{Refusal, SyncPass, journal::IndexJournal};
use crate::map_sync::{Contents, Error, IndexPool, Store};

/// The nodes programmed in the maps.
#[derive(Debug)]
pub(super) struct Nodes {
    index_of: BTreeMap<NodeName, u16>,
    name_of: BTreeMap<u16, NodeName>,
    indices: IndexPool,
    entries: Vec<NodeEntry>,
    peers: BTreeMap<PeerKey, PeerEntry>,
}

impl Nodes {
    /// Adopts the node entries in the maps. An index that is missing from `names` keeps its entry until it is matched
    /// to a node by its address.
    pub(super) fn adopt(contents: &Contents, names: &BTreeMap<u16, String>) -> Self {
        let mut nodes = Self {
            index_of: BTreeMap::new(),
            name_of: BTreeMap::new(),
            indices: IndexPool::new(MAX_NODES),
            entries: contents.nodes.clone(),
            peers: contents.peers.iter().copied().collect(),
        };
        nodes.entries.resize((MAX_LINKS * MAX_NODES) as usize, NodeEntry::default());
        for (index, name) in names {
            if nodes.indices.reserve(u32::from(*index), 1) {
                nodes.name(*index, NodeName::from(name.as_str()));
            }
        }
        let present = nodes.entries.iter().enumerate().filter(|(_, entry)| entry.flags & NODE_PRESENT != 0);
        for (position, _) in present {
            // An index with a name is reserved already.
            nodes.indices.reserve(position as u32 % MAX_NODES, 1);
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

    /// Assigns an index to every node in the forwarding plan. `links` maps the attached interfaces to their slots.
    pub(super) fn assign(
        &mut self,
        plan: &BTreeMap<NodeName, ForwardingNode>,
        links: &BTreeMap<String, u32>,
        journal: &mut IndexJournal,
        pass: &mut SyncPass,
    ) {
        for (name, node) in plan {
            if self.index_of.contains_key(name) {
                continue;
            }
            let Some(index) =
                self.index_by_address(node, links).or_else(|| self.indices.take(1).map(|index| index as u16))
            else {
                pass.refused.insert(Refusal::Full {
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

    /// Recovers a node's index from a previous agent run by finding an unnamed entry with the node's MAC address. A node
    /// on another segment is identified by its IP address instead, because its entry has the MAC of the next hop.
    fn index_by_address(&self, node: &ForwardingNode, links: &BTreeMap<String, u32>) -> Option<u16> {
        links.iter().find_map(|(link, slot)| {
            let reach = node.links.get(link)?;
            let first = (slot * MAX_NODES) as usize;
            let on_link = &self.entries[first..first + MAX_NODES as usize];
            let is_node = |entry: &NodeEntry| match entry.flags & (NODE_PRESENT | NODE_REMOTE) {
                0 => false,
                NODE_PRESENT => !reach.remote && entry.mac == reach.mac.0,
                _ => entry.addr == reach.address.into(),
            };
            let index = on_link.iter().position(is_node)? as u16;
            (!self.name_of.contains_key(&index)).then_some(index)
        })
    }

    /// Returns the desired node entries, keyed by their position in the map.
    fn wanted(&self, plan: &Forwarding, links: &BTreeMap<String, u32>) -> BTreeMap<usize, NodeEntry> {
        let mut wanted = BTreeMap::new();
        for (name, node) in &plan.nodes {
            let Some(index) = self.index(name) else { continue };
            for (link, reach) in &node.links {
                let Some(slot) = links.get(link) else { continue };
                let flag = |set: bool, flag: u16| if set { flag } else { 0 };
                let by_udp = plan.uses_tunnels && !reach.remote && reach.address.is_ipv4() && !node.me;
                let flags = NODE_PRESENT
                    | flag(node.alive, NODE_ALIVE)
                    | flag(node.me, NODE_SELF)
                    | flag(reach.remote, NODE_REMOTE)
                    | flag(by_udp, NODE_BY_UDP)
                    | flag(by_udp && node.takes_v6_by_udp, NODE_V6_BY_UDP);
                let entry = NodeEntry { mac: reach.mac.0, flags, addr: reach.address.into(), ..NodeEntry::default() };
                wanted.insert((slot * MAX_NODES) as usize + usize::from(index), entry);
            }
        }
        wanted
    }

    /// Writes the node and peer entries that are new or have changed. Must be called before any Maglev table refers to
    /// them.
    pub(super) fn write(
        &mut self,
        plan: &Forwarding,
        links: &BTreeMap<String, u32>,
        store: &mut impl Store,
        pass: &mut SyncPass,
    ) -> Result<(), Error> {
        for (position, entry) in self.wanted(plan, links) {
            if self.entries[position] != entry {
                store.set_node(position as u32, &entry)?;
                self.entries[position] = entry;
                pass.writes += 1;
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

    /// Removes nodes and peers that are not in the forwarding plan. Call this only once no Maglev table refers to them.
    pub(super) fn remove(
        &mut self,
        plan: &Forwarding,
        links: &BTreeMap<String, u32>,
        store: &mut impl Store,
        pass: &mut SyncPass,
    ) -> Result<(), Error> {
        let wanted = self.wanted(plan, links);
        for position in 0..self.entries.len() {
            if self.entries[position].flags != 0 && !wanted.contains_key(&position) {
                store.set_node(position as u32, &NodeEntry::default())?;
                self.entries[position] = NodeEntry::default();
                pass.writes += 1;
            }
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

    /// Frees the indices of nodes that are not in the forwarding plan. `in_use` returns the nodes that Maglev tables
    /// still refer to. If it returns `None` (unknown), no index is freed.
    pub(super) fn release(
        &mut self,
        plan: &BTreeMap<NodeName, ForwardingNode>,
        now: Ticks,
        in_use: impl FnOnce() -> Option<BTreeSet<NodeName>>,
    ) {
        self.indices.reclaim(now);
        let mut gone: Vec<NodeName> = self.index_of.keys().filter(|name| !plan.contains_key(*name)).cloned().collect();
        if gone.is_empty() {
            return;
        }
        let Some(in_use) = in_use() else { return };
        gone.retain(|name| !in_use.contains(name));
        for name in gone {
            if let Some(index) = self.index_of.remove(&name) {
                self.name_of.remove(&index);
                self.indices.retire(u32::from(index), 1, now);
            }
        }
    }
}
