//! Applies events to the cluster state and reports what changed.

mod update;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use self::update::{apply_shared_update, apply_update, apply_update_of_owner};
use super::{
    BgpObjects, CiliumXdp, ClusterState, Moment, ObjectName, Policy,
    event::{ChangeSet, Delivery, Kind, Lease, LinkTable, StateEvent, WatchUpdate},
};
use crate::names;

impl ClusterState {
    /// Applies one event, received at `now`, and returns what it changed.
    pub fn apply(&mut self, event: StateEvent, now: Moment) -> ChangeSet {
        let was_complete = self.is_complete();
        let is_from_api = event.is_from_api();
        let may_end_heartbeat =
            matches!(event, StateEvent::Leases(_) | StateEvent::Nodes(_) | StateEvent::Datapaths(_));
        let may_end_vip = matches!(event, StateEvent::Leases(_) | StateEvent::Services(_));
        let is_health_update = matches!(&event, StateEvent::Services(WatchUpdate::Apply(name, new))
            if self.services.get(name).is_some_and(|old| old.equals_except_health(new)));
        let mut change = match event {
            StateEvent::Services(update) => {
                self.mark_listed(Kind::Services, &update);
                let mut names = update.names();
                let is_list = matches!(update, WatchUpdate::Replace(_));
                let is_status = |(name, new)| self.services.get(name).is_some_and(|old| old.equals_except_status(new));
                let specs = !matches!(&update, WatchUpdate::Apply(name, new) if is_status((name, new)));
                if let WatchUpdate::Apply(name, new) = &update
                    && let Some(old) = self.services.get(name)
                {
                    self.overwrites.see(name, (old, new), now);
                }
                let (changed, loss) = apply_shared_update(&mut self.services, update);
                if changed {
                    names.iter().for_each(|service| self.bump_revision(service));
                }
                let cluster = changed && self.derive_api_endpoints();
                if is_list {
                    names = self.inputs.endpoint_slices.keys().cloned().collect();
                }
                let mut change = self.follow_service_types(names);
                change |= ChangeSet { services: changed, specs: changed && specs, loss, cluster, ..change };
                change
            }
            StateEvent::EndpointSlices(update) => {
                self.mark_listed(Kind::EndpointSlices, &update);
                self.apply_slices(update)
            }
            StateEvent::Nodes(update) => {
                self.mark_listed(Kind::Nodes, &update);
                let (changed, loss) = apply_update(&mut self.nodes, update);
                ChangeSet { nodes: changed, loss, ..ChangeSet::default() }
            }
            StateEvent::Pools(update) => {
                self.mark_listed(Kind::Pools, &update);
                let (pools, specs) =
                    apply_update_of_owner(&mut self.pools, update, false, |pool| (pool.uid.clone(), pool.generation));
                ChangeSet { pools, specs, ..ChangeSet::default() }
            }
            StateEvent::CiliumPools(update) => {
                self.mark_listed(Kind::CiliumPools, &update);
                let (pools, specs) =
                    apply_update_of_owner(&mut self.pools, update, true, |pool| (pool.uid.clone(), pool.generation));
                ChangeSet { pools, specs, ..ChangeSet::default() }
            }
            StateEvent::Policies(update) => {
                self.mark_listed(Kind::Policies, &update);
                let version = |policy: &Policy| (policy.uid.clone(), policy.generation);
                let (policies, specs) = apply_update_of_owner(&mut self.policies, update, false, version);
                ChangeSet { policies, specs, ..ChangeSet::default() }
            }
            StateEvent::CiliumPolicies(update) => {
                self.mark_listed(Kind::CiliumPolicies, &update);
                let version = |policy: &Policy| (policy.uid.clone(), policy.generation);
                let (policies, specs) = apply_update_of_owner(&mut self.policies, update, true, version);
                ChangeSet { policies, specs, ..ChangeSet::default() }
            }
            StateEvent::BgpClusterConfigs(update) => {
                self.apply_bgp(Kind::BgpClusterConfigs, false, update, |bgp| &mut bgp.clusters)
            }
            StateEvent::BgpPeerConfigs(update) => {
                self.apply_bgp(Kind::BgpPeerConfigs, false, update, |bgp| &mut bgp.peers)
            }
            StateEvent::BgpAdvertisements(update) => {
                self.apply_bgp(Kind::BgpAdvertisements, false, update, |bgp| &mut bgp.advertisements)
            }
            StateEvent::CiliumBgpClusterConfigs(update) => {
                self.apply_bgp(Kind::CiliumBgpClusterConfigs, true, update, |bgp| &mut bgp.clusters)
            }
            StateEvent::CiliumBgpPeerConfigs(update) => {
                self.apply_bgp(Kind::CiliumBgpPeerConfigs, true, update, |bgp| &mut bgp.peers)
            }
            StateEvent::CiliumBgpAdvertisements(update) => {
                self.apply_bgp(Kind::CiliumBgpAdvertisements, true, update, |bgp| &mut bgp.advertisements)
            }
            StateEvent::Leases(update) => {
                self.mark_listed(Kind::Leases, &update);
                self.apply_leases(update, now)
            }
            StateEvent::Cluster(uid) => {
                self.inputs.listed_kinds.insert(Kind::Cluster);
                let uid = Some(uid);
                let changed = self.cluster_uid != uid;
                self.cluster_uid = uid;
                ChangeSet { cluster: changed, ..ChangeSet::default() }
            }
            StateEvent::ApiServer(addresses) => {
                self.inputs.api_server = addresses;
                ChangeSet { cluster: self.derive_api_endpoints(), ..ChangeSet::default() }
            }
            StateEvent::Links(table) => {
                self.inputs.listed_kinds.insert(Kind::Links);
                self.apply_links(table)
            }
            StateEvent::Cilium(new) => {
                let links = std::mem::replace(&mut self.cilium, new) != self.cilium;
                ChangeSet { links, ..ChangeSet::default() }
            }
            StateEvent::Dhcp(new) => {
                let pools = std::mem::replace(&mut self.dhcp, new) != self.dhcp;
                ChangeSet { pools, specs: pools, ..ChangeSet::default() }
            }
            StateEvent::Prefixes(new) => {
                let links = std::mem::replace(&mut self.advertised, new) != self.advertised;
                ChangeSet { links, ..ChangeSet::default() }
            }
            StateEvent::Routers(new) => {
                let links = std::mem::replace(&mut self.discovered_routers, new) != self.discovered_routers;
                ChangeSet { links, ..ChangeSet::default() }
            }
            StateEvent::Peers(peering) => self.apply_peers(peering, now),
            StateEvent::Datapaths(datapaths) => self.apply_datapaths(datapaths, now),
            StateEvent::HypervisorFirewall(new) => {
                let peers = std::mem::replace(&mut self.hypervisor_firewall, new) != new;
                ChangeSet { peers, ..ChangeSet::default() }
            }
            StateEvent::LeaderClaimed { vip, node, term } => {
                ChangeSet { vip_leases: self.observe_datapath_claim(vip, &node, term, now), ..ChangeSet::default() }
            }
            StateEvent::Restored(snapshot) => {
                let mut change = ChangeSet::default();
                for event in snapshot.into_events() {
                    // Data from the API server is newer than the snapshot.
                    if matches!(event, StateEvent::Cilium(_)) && self.cilium.xdp != CiliumXdp::Unknown {
                        continue;
                    }
                    if let StateEvent::LeaderClaimed { vip, node, term } = &event {
                        change.vip_leases |= self.adopt_claim(*vip, node, *term, now);
                    } else if event.kind().is_none_or(|kind| !self.inputs.listed_kinds.contains(&kind)) {
                        change |= self.apply(event, now);
                    }
                }
                change
            }
            StateEvent::PreviousLeases(leases) => {
                self.inputs.previous_leases = leases;
                ChangeSet::default()
            }
            StateEvent::WatchError(kind, error) => {
                let before = match &error {
                    Some(text) => self.inputs.watch_errors.insert(kind, text.clone()),
                    None => self.inputs.watch_errors.remove(&kind),
                };
                ChangeSet { watch_errors: before != error, ..ChangeSet::default() }
            }
        };
        if may_end_heartbeat {
            change |= self.remove_departed_nodes(now);
        }
        if may_end_vip && self.inputs.listed_kinds.contains(&Kind::Services) {
            change |= self.prune_deleted_vip_leases();
        }
        change.vip_leases |= is_from_api && self.expire_recent_takeovers(now);
        change.completed = !was_complete && self.is_complete();
        // An outage can change the health of thousands of Services, and no election or forwarding plan depends on it.
        if (ChangeSet { services: change.services && !is_health_update, ..change }).beyond_endpoints() {
            self.inputs.revisions.bump_cluster();
        }
        change
    }

    fn mark_listed<K, V>(&mut self, kind: Kind, update: &WatchUpdate<K, V>) {
        if matches!(update, WatchUpdate::Replace(_)) {
            self.inputs.listed_kinds.insert(kind);
        }
    }

    fn apply_bgp<V: PartialEq + Clone>(
        &mut self,
        kind: Kind,
        is_cilium: bool,
        update: WatchUpdate<String, V>,
        objects: fn(&mut BgpObjects) -> &mut BTreeMap<String, V>,
    ) -> ChangeSet {
        let knew = self.knows_bgp();
        self.mark_listed(kind, &update);
        let (changed, _) = apply_update_of_owner(objects(&mut self.bgp), update, is_cilium, |_| (String::new(), 0));
        ChangeSet { bgp: changed || self.knows_bgp() != knew, ..ChangeSet::default() }
    }

    /// Invalidates the cached data that was derived from `service`.
    pub(super) fn bump_revision(&mut self, service: &ObjectName) {
        if self.services.contains_key(service) || self.inputs.endpoint_slices.contains_key(service) {
            self.inputs.revisions.bump_service(service);
        } else {
            self.inputs.revisions.remove_service(service);
        }
    }

    fn apply_leases(&mut self, update: WatchUpdate<String, Lease>, now: Moment) -> ChangeSet {
        let mut change = ChangeSet::default();
        match update {
            WatchUpdate::Replace(list) => {
                let (mut vips, mut nodes, mut has_allocator) = (BTreeSet::new(), BTreeSet::new(), false);
                for (_, lease) in &list {
                    match lease {
                        Lease::Vip { ip, .. } => drop(vips.insert(*ip)),
                        Lease::Node { node, .. } => drop(nodes.insert(node.clone())),
                        Lease::Allocator(_) => has_allocator = true,
                    }
                }
                for lease in std::mem::take(&mut self.inputs.previous_leases) {
                    let is_deleted = match &lease {
                        Lease::Vip { ip, .. } => !vips.contains(ip),
                        Lease::Node { node, .. } => !nodes.contains(node) && *node != self.node_name,
                        Lease::Allocator(_) => false,
                    };
                    if is_deleted {
                        change |= self.apply_lease(lease, Delivery::List, now);
                    }
                }
                let gone_vips: Vec<IpAddr> = self.vip_leases.keys().filter(|ip| !vips.contains(ip)).copied().collect();
                self.freed_addresses.retain(|ip, _| vips.contains(ip));
                let gone_nodes: Vec<String> =
                    self.heartbeats.keys().filter(|node| !nodes.contains(*node)).cloned().collect();
                for ip in gone_vips {
                    change |= self.delete_vip_lease(ip, now);
                }
                for node in gone_nodes {
                    change |= self.delete_heartbeat(&node, now);
                }
                if !has_allocator {
                    change.ipam_lease |= self.ipam_lease.take().is_some();
                }
                for (_, lease) in list {
                    change |= self.apply_lease(lease, Delivery::List, now);
                }
            }
            WatchUpdate::Apply(_, lease) => change |= self.apply_lease(lease, Delivery::Watch, now),
            WatchUpdate::Delete(name) => change |= self.delete_lease(&name, now),
        }
        change
    }

    fn apply_lease(&mut self, lease: Lease, delivery: Delivery, now: Moment) -> ChangeSet {
        match lease {
            Lease::Vip { ip, lease } if lease.released_at.is_some() => self.release_vip(ip, lease, now),
            Lease::Vip { ip, lease } => {
                self.freed_addresses.remove(&ip);
                let vip_users = self.vip_leases.get(&ip).is_none_or(|old| !old.equals_except_leader(&lease));
                ChangeSet {
                    vip_leases: self.apply_vip_lease(ip, lease, delivery, now),
                    vip_users,
                    ..ChangeSet::default()
                }
            }
            Lease::Allocator(lease) => {
                let old = self.ipam_lease.clone().unwrap_or_default();
                let changed = self.ipam_lease.is_none() || (&old.holder, old.term) != (&lease.holder, lease.term);
                if changed || old.renew_time != lease.renew_time {
                    self.on_allocator_renewed(now);
                }
                if delivery == Delivery::Watch {
                    self.mark_new_allocator_alive(&lease, now);
                }
                self.ipam_lease = Some(lease);
                ChangeSet { ipam_lease: changed, ..ChangeSet::default() }
            }
            Lease::Node { node, resource_version, renew_time, report } => {
                self.apply_heartbeat(&node, (resource_version, renew_time, report), delivery, now)
            }
        }
    }

    fn delete_lease(&mut self, name: &str, now: Moment) -> ChangeSet {
        if name == names::ALLOCATOR_LEASE {
            return ChangeSet { ipam_lease: self.ipam_lease.take().is_some(), ..ChangeSet::default() };
        }
        if let Some(ip) = names::vip_of_lease(name) {
            let mut change = self.delete_vip_lease(ip, now);
            change.vip_users |= self.freed_addresses.remove(&ip).is_some();
            return change;
        }
        match self.heartbeats.keys().find(|node| names::node_lease(node) == name).cloned() {
            Some(node) => self.delete_heartbeat(&node, now),
            None => ChangeSet::default(),
        }
    }

    fn apply_links(&mut self, mut table: LinkTable) -> ChangeSet {
        let previous = std::mem::replace(&mut self.inputs.link_table, table.clone());
        let is_default_up = table.links.values().any(|link| link.up);
        self.additional_links.retain(|name| table.selectable.contains_key(name));
        for (name, link) in table.selectable.iter().filter(|(name, _)| self.additional_links.contains(*name)) {
            table.links.insert(name.clone(), super::Link { up: link.up && is_default_up, ..link.clone() });
            table.other_links.remove(name);
        }
        table.next_hops.retain(|name, _| table.links.contains_key(name));
        for (name, link) in &mut table.links {
            // The watcher does not know the attach mode, so preserve it. A re-created interface has nothing attached
            // yet.
            link.attached = self.links.get(name).filter(|old| old.index == link.index).and_then(|old| old.attached);
        }
        let changed = self.links != table.links
            || previous.selectable != table.selectable
            || self.own_addresses != table.addresses
            || self.link_addresses != table.link_addresses
            || self.gateways != table.gateways
            || self.other_links != table.other_links
            || self.tunnels != table.tunnels
            || self.next_hops != table.next_hops;
        let loss = self.links.iter().any(|(name, old)| old.up && table.links.get(name).is_none_or(|new| !new.up));
        self.links = table.links;
        self.own_addresses = table.addresses;
        self.link_addresses = table.link_addresses;
        self.gateways = table.gateways;
        self.other_links = table.other_links;
        self.tunnels = table.tunnels;
        self.next_hops = table.next_hops;
        ChangeSet { links: changed, loss, ..ChangeSet::default() }
    }

    /// Collects the API server's addresses, from the kubeconfig and from Service default/kubernetes. Returns whether
    /// they changed.
    pub(super) fn derive_api_endpoints(&mut self) -> bool {
        let kubernetes = ObjectName { namespace: "default".to_owned(), name: "kubernetes".to_owned() };
        let mut addresses = self.inputs.api_server.clone();
        addresses.extend(self.services.get(&kubernetes).into_iter().flat_map(|service| &service.cluster_ips));
        addresses.extend(self.endpoint_addresses(&kubernetes).map(|(ip, _)| ip));
        let changed = self.api_endpoints != addresses;
        self.api_endpoints = addresses;
        changed
    }
}

#[cfg(test)]
mod tests;
