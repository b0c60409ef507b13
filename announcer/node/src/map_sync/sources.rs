//! The `SOURCES` map, which classifies source IPs as nodes, pods or BFD routers.
//!
//! Tenants control the addresses in EndpointSlices, so an entry for a single pod IP never evicts or replaces any other
//! kind of entry.

use std::collections::BTreeMap;

use announcer_core::forwarding::Forwarding;
use announcer_ebpf::abi::{MAX_SOURCES, NO_NODE, SourceEntry, SourceKind};
use ipnet::IpNet;

use super::{CapacityError, SyncPass, nodes::Nodes};
use crate::map_sync::{Contents, Error, Store};

/// The agent's copy of the contents of the `SOURCES` map.
#[derive(Debug)]
pub(super) struct Sources(BTreeMap<IpNet, SourceEntry>);

/// Whether an entry is the address of one pod, as opposed to a node's pod CIDR.
fn is_single_pod(net: &IpNet, entry: &SourceEntry) -> bool {
    entry.kind == SourceKind::Pod as u16 && net.prefix_len() == net.max_prefix_len()
}

/// Whether an entry is a BFD peer's address that a previous agent run wrote. Such entries are kept until the initial
/// sync of the BGP resources completes, so that the BFD sessions stay up.
fn is_adopted_router(plan: &Forwarding, entry: &SourceEntry) -> bool {
    plan.bfd_routers.is_none() && entry.kind == SourceKind::Router as u16
}

impl Sources {
    pub(super) fn adopt(contents: &Contents) -> Self {
        Self(contents.sources.iter().copied().collect())
    }

    /// Writes the entries that are new or have changed.
    pub(super) fn write(
        &mut self,
        plan: &Forwarding,
        nodes: &Nodes,
        store: &mut impl Store,
        pass: &mut SyncPass<'_>,
    ) -> Result<(), Error> {
        for (net, source) in &plan.sources {
            let node = source.node.as_ref().and_then(|name| nodes.index(name));
            let entry = SourceEntry { kind: source.kind as u16, node: node.unwrap_or(NO_NODE) };
            let is_pod = is_single_pod(net, &entry);
            let current = self.0.get(net);
            if current.is_some_and(|current| *current == entry || is_pod && is_adopted_router(plan, current)) {
                continue;
            }
            let is_full = current.is_none() && self.0.len() >= MAX_SOURCES as usize;
            if is_full && (is_pod || !self.evict_pod(store, pass)?) {
                pass.refuse_shared(CapacityError::Full {
                    of: "node and pod prefixes",
                    most: MAX_SOURCES,
                    what: format!("source prefix {net}"),
                    remedy: "assign each node a pod CIDR that covers its pods' IP addresses",
                    service: None,
                });
                continue;
            }
            store.set_source(*net, &entry)?;
            self.0.insert(*net, entry);
            pass.writes += 1;
        }
        Ok(())
    }

    /// Evicts one entry for a single pod IP to free space in the map. Returns false if there is no such entry.
    fn evict_pod(&mut self, store: &mut impl Store, pass: &mut SyncPass<'_>) -> Result<bool, Error> {
        let Some((&net, _)) = self.0.iter().rfind(|(net, entry)| is_single_pod(net, entry)) else { return Ok(false) };
        self.remove_entry(net, store, pass).map(|()| true)
    }

    /// Removes the source entries that are not in the forwarding plan.
    pub(super) fn remove(
        &mut self,
        plan: &Forwarding,
        store: &mut impl Store,
        pass: &mut SyncPass<'_>,
    ) -> Result<(), Error> {
        let gone =
            self.0.iter().filter(|(net, entry)| !plan.sources.contains_key(net) && !is_adopted_router(plan, entry));
        let gone: Vec<IpNet> = gone.map(|(net, _)| *net).collect();
        gone.into_iter().try_for_each(|net| self.remove_entry(net, store, pass))
    }

    fn remove_entry(&mut self, net: IpNet, store: &mut impl Store, pass: &mut SyncPass<'_>) -> Result<(), Error> {
        store.remove_source(net)?;
        self.0.remove(&net);
        pass.writes += 1;
        Ok(())
    }
}
