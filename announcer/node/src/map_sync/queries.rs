//! Read access to what a [`MapSync`] has programmed.

use std::{net::IpAddr, sync::Arc};

use announcer_core::forwarding::{
    Frontend,
    table_history::{FlowCounts, History},
    table_sync::NodeTables,
};

use super::{MapSync, Store};

impl<S: Store> MapSync<S> {
    /// Returns the store that gives access to the BPF maps.
    pub fn store(&self) -> &S {
        &self.store
    }

    /// Returns the BPF map store for operations that do not change what [`Self::apply`] writes, such as reading events.
    pub fn store_mut(&mut self) -> &mut S {
        &mut self.store
    }

    /// Returns the kernel ID that identifies this set of BPF maps; see [`Contents::id`](super::Contents::id).
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Returns the interfaces on which the datapath answers ARP and NDP for a VIP, as read from the BPF maps.
    pub fn answers_on(&self, vip: IpAddr) -> impl Iterator<Item = &String> {
        let slots = self.vips.get(&vip.into()).map_or(0, |(index, _)| self.store.vip(*index).leader_links);
        self.links.in_slots(slots)
    }

    /// Whether the datapath answers ARP or NDP for `vip` on any interface.
    pub fn is_answered(&self, vip: IpAddr) -> bool {
        self.answers_on(vip).next().is_some()
    }

    /// Reads a VIP's election term from the maps. The datapath updates the term when it gives up the VIP to a node with
    /// a higher term.
    pub fn term_of(&self, vip: IpAddr) -> Option<u64> {
        let (index, _) = self.vips.get(&vip.into())?;
        Some(self.store.vip(*index).term)
    }

    /// Returns each programmed VIP with its BPF map index.
    pub fn vip_indices(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        self.vips.iter().map(|(addr, (index, _))| (addr.ip(), *index))
    }

    /// Returns the BPF map index and name of each programmed node.
    pub fn node_names(&self) -> impl Iterator<Item = (u16, String)> {
        self.nodes.named().map(|(index, name)| (index, name.to_string()))
    }

    /// Returns the number of used slots and the total number of slots in the array that stores Maglev and endpoint
    /// tables.
    pub fn slots(&self) -> [u32; 2] {
        self.arena.slots()
    }

    /// The number of distinct Maglev tables in use.
    pub fn distinct_tables(&self) -> usize {
        self.arena.len()
    }

    /// Returns each frontend's Maglev table history, with the local flow counts from the last flow table scan.
    pub fn histories(&self) -> impl Iterator<Item = (Frontend, &History, &FlowCounts)> {
        self.services.iter().map(|(frontend, service)| (*frontend, &service.history, &service.flows))
    }

    /// Returns the table histories and digests that this node publishes to its peers.
    pub fn published_tables(&self) -> &Arc<NodeTables> {
        self.tables.get()
    }

    /// Returns the number of current and previous Maglev tables for `frontend`, or 0 if the frontend is not programmed.
    pub fn tables(&self, frontend: &Frontend) -> usize {
        let service = self.services.get(frontend);
        service.map_or(0, |service| 1 + usize::from(service.entry.earlier_len))
    }
}
