//! The Kubernetes objects that the watches deliver.
//!
//! A deleted VIP Lease does not mean that the address was released: operators delete Leases to force a failover, and
//! the allocator then re-creates them. The last version of the Lease therefore keeps applying to the Services that
//! still use the address. Only the allocator treats the Lease as missing.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use ipnet::IpNet;

use crate::names;
use crate::state::{
    AllocatorLease, BgpObjects, BgpPeer, BgpPeerConfig, ChangeSet, CiliumSettings, Kind, Lease, Moment, NamedService,
    Node, ObjectName, Pending, Policy, Pool, Service, ServiceEndpoints, SharedMap, UnreadableObjects, VipLease,
    WatchUpdate, endpoint_slices::EndpointSlices, overwrites::Overwrites, update,
};

/// Maximum time that a healthy IP allocator needs to re-create a deleted VIP Lease.
const RECREATED_WITHIN: Duration = Duration::from_secs(10);

/// The last known version of a deleted VIP Lease. It lists only the Services that still use the address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedVipLease {
    pub lease: VipLease,
    /// When this agent first saw the IP allocator renew its own Lease after the VIP Lease was deleted. The renewal
    /// shows that the allocator is running and can re-create the VIP Lease.
    pub allocator_seen_at: Option<Moment>,
}

/// The watched objects, except the heartbeat Leases, which belong to [`Membership`](crate::state::Membership).
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Objects {
    /// The resource kinds whose initial sync has completed.
    pub listed_kinds: BTreeSet<Kind>,
    /// The current error message of each failing watch.
    pub watch_errors: BTreeMap<Kind, String>,
    /// The objects that exist but cannot be decoded. A kind without such objects has no entry.
    pub unreadable: BTreeMap<Kind, UnreadableObjects>,
    /// The UID of the kube-system namespace, which identifies the cluster. The flow hash key is derived from it.
    pub cluster_uid: Option<String>,
    pub cilium: CiliumSettings,
    pub services: SharedMap<ObjectName, Service>,
    /// The `services` that belong to a Cilium Gateway or Ingress.
    pub cilium_proxies: BTreeSet<ObjectName>,
    pub overwrites: Overwrites,
    pub slices: EndpointSlices,
    /// The endpoints of each Service that can have a VIP, merged from its EndpointSlices, deduplicated and sorted. For a
    /// Service with too many, it has only one port of each slice; see [`crate::state::endpoint_slices`].
    pub endpoints: SharedMap<ObjectName, ServiceEndpoints>,
    pub nodes: BTreeMap<String, Node>,
    pub pools: BTreeMap<String, Pool>,
    pub policies: BTreeMap<String, Policy>,
    pub bgp: BgpObjects,
    /// The names of the CiliumBGPPeeringPolicies. Empty without `--cilium-objects read`.
    pub cilium_peering_policies: BTreeMap<String, ()>,
    /// The pod CIDRs in each CiliumNode.
    pub cilium_nodes: BTreeMap<String, Vec<IpNet>>,
    /// Why the API server refuses to list CiliumNodes. It is not among the `watch_errors`, because it matters only if pod
    /// CIDRs are advertised.
    pub cilium_nodes_refusal: Option<String>,
    /// The Lease of each VIP. It records the VIP's Services and its leader. Code that serves traffic uses
    /// [`Self::served_vip_leases`] instead.
    pub vip_leases: SharedMap<IpAddr, VipLease>,
    /// The VIP Leases that were deleted while a Service still uses the address.
    pub deleted_vip_leases: BTreeMap<IpAddr, DeletedVipLease>,
    /// The VIP Leases that were deleted recently, with all of their Services. A Service's status can arrive after the
    /// deletion, because it comes from another watch.
    pub recently_deleted_vip_leases: BTreeMap<IpAddr, DeletedVipLease>,
    /// The Leases of released IP addresses. These addresses are not announced.
    pub freed_addresses: BTreeMap<IpAddr, VipLease>,
    /// The Lease that elects the IP allocator.
    pub allocator_lease: Option<AllocatorLease>,
    /// The Leases saved by the previous agent run. They are kept until the API server's initial Lease list arrives; see
    /// [`crate::state::StateEvent::PreviousRun`].
    pub previous_leases: Vec<Lease>,
    /// The encoded snapshot of the previous agent run. It is empty once all initial lists have arrived.
    pub previous_snapshot: Arc<[u8]>,
    /// The API server's addresses from the kubeconfig.
    pub api_server: BTreeSet<IpAddr>,
    /// Addresses of the API server, from the kubeconfig and from Service default/kubernetes. None of them can be a VIP.
    pub api_endpoints: BTreeSet<IpAddr>,
}

impl Objects {
    /// Returns all Services, ordered by name.
    pub fn named_services(&self) -> impl Iterator<Item = NamedService<'_>> {
        self.services.iter().map(|(name, service)| NamedService { name, service })
    }

    /// Returns the Service `name`, or `None` if it does not exist.
    #[must_use]
    pub fn named_service(&self, name: &ObjectName) -> Option<NamedService<'_>> {
        self.services.get_key_value(name).map(|(name, service)| NamedService { name, service })
    }

    /// Returns the Lease of every VIP that the nodes serve, in address order. A deleted Lease is included as long as a
    /// Service still uses its VIP.
    pub fn served_vip_leases(&self) -> impl Iterator<Item = (&IpAddr, &VipLease)> + Clone {
        let deleted = self.deleted_vip_leases.iter().map(|(vip, deleted)| (vip, &deleted.lease));
        let mut all: Vec<_> = self.vip_leases.iter().chain(deleted).collect();
        all.sort_by_key(|(vip, _)| **vip);
        all.into_iter()
    }

    /// Returns the Lease of `vip`, or its last known version if it was deleted while the VIP is still in use. Returns
    /// `None` if the nodes do not serve `vip`.
    #[must_use]
    pub fn served_vip_lease(&self, vip: IpAddr) -> Option<&VipLease> {
        self.vip_leases.get(&vip).or_else(|| Some(&self.deleted_vip_leases.get(&vip)?.lease))
    }

    /// Returns a Service that `lease` lists, and that is missing from [`Self::services`] only because it is unreadable.
    pub(crate) fn unreadable_user<'l>(&self, lease: &'l VipLease) -> Option<&'l ObjectName> {
        let unreadable = self.unreadable.get(&Kind::Services)?;
        lease
            .services
            .iter()
            .find(|name| !self.services.contains_key(name) && unreadable.contains_key(&name.to_string()))
    }

    /// Returns the Services that have endpoints, whether or not [`Self::endpoints`] lists them.
    pub fn services_with_endpoints(&self) -> impl Iterator<Item = &ObjectName> {
        let others = self.slices.by_service.keys().filter(|name| !self.endpoints.contains_key(name));
        self.endpoints.keys().chain(others)
    }

    /// Returns the IP and node of each endpoint of a Service of any type. An endpoint may occur more than once.
    pub fn endpoint_addresses(&self, service: &ObjectName) -> impl Iterator<Item = (IpAddr, Option<&String>)> {
        let slices = self.slices.by_service.get(service);
        let listed = slices.into_iter().flat_map(BTreeMap::values).flat_map(|slice| &slice.endpoints);
        let merged = if slices.is_none() { self.endpoints.get(service) } else { None };
        listed.chain(merged.into_iter().flat_map(ServiceEndpoints::all)).map(|one| (one.ip, one.node.as_ref()))
    }

    /// Whether the initial sync of all BGP objects has completed.
    ///
    /// The agent must not advertise anything before then. Otherwise, its BGP peers would flush the routes that they
    /// retained during the graceful restart.
    #[must_use]
    pub fn knows_bgp(&self) -> bool {
        Kind::BGP.iter().all(|kind| self.listed_kinds.contains(kind))
    }

    /// Returns the BGPPeerConfig for one of the peers in the BGPClusterConfig `cluster`. Fails if the peer refers to a
    /// BGPPeerConfig that is missing or invalid.
    pub(crate) fn bgp_peer_config<'s>(
        &'s self,
        cluster: &str,
        peer: &BgpPeer,
        default: &'s BgpPeerConfig,
    ) -> Result<&'s BgpPeerConfig, String> {
        let Some(name) = &peer.config else { return Ok(default) };
        let prefix = if names::cilium_name(cluster).is_some() { names::CILIUM_PREFIX } else { "" };
        let config = self.bgp.peers.get(&format!("{prefix}{name}"));
        let config =
            config.ok_or_else(|| format!("BGPPeerConfig {name} not found; create it or correct peerConfigRef"))?;
        match config.errors.first() {
            Some(error) => Err(format!("BGPPeerConfig {name} is invalid: {error}")),
            None => Ok(config),
        }
    }

    /// Whether the Node object is deleted or being deleted. False until the Nodes have been listed.
    pub(in crate::state) fn is_node_deleted(&self, node: &str) -> bool {
        self.nodes.get(node).map_or(self.listed_kinds.contains(&Kind::Nodes), |object| object.deleting)
    }

    pub(in crate::state) fn mark_listed<K, V>(&mut self, kind: Kind, update: &WatchUpdate<K, V>) {
        if matches!(update, WatchUpdate::Replace(_)) {
            self.listed_kinds.insert(kind);
        }
    }

    pub(in crate::state) fn apply_bgp<V: PartialEq + Clone>(
        &mut self,
        kind: Kind,
        is_cilium: bool,
        update: WatchUpdate<String, V>,
        objects: fn(&mut BgpObjects) -> &mut BTreeMap<String, V>,
    ) -> ChangeSet {
        let knew = self.knows_bgp();
        self.mark_listed(kind, &update);
        let change = update::apply_update_of_owner(objects(&mut self.bgp), update, is_cilium, |_| (String::new(), 0));
        change | ChangeSet::OBJECT.when(self.knows_bgp() != knew)
    }

    /// Collects the API server's addresses, from the kubeconfig and from Service default/kubernetes.
    pub(in crate::state) fn derive_api_endpoints(&mut self) -> ChangeSet {
        let kubernetes = ObjectName { namespace: "default".to_owned(), name: "kubernetes".to_owned() };
        let mut addresses = self.api_server.clone();
        addresses.extend(self.services.get(&kubernetes).into_iter().flat_map(|service| &service.cluster_ips));
        addresses.extend(self.endpoint_addresses(&kubernetes).map(|(ip, _)| ip));
        update::assign(&mut self.api_endpoints, addresses, ChangeSet::OBJECT)
    }

    /// Handles the deletion of a VIP's Lease. The last version of the Lease stays in effect until
    /// [`Self::prune_deleted_vip_leases`] removes it.
    pub(in crate::state) fn delete_vip_lease(&mut self, vip: IpAddr) -> ChangeSet {
        let Some(lease) = self.vip_leases.remove(&vip).map(Arc::unwrap_or_clone) else { return ChangeSet::NONE };
        let deleted = DeletedVipLease { lease, allocator_seen_at: None };
        self.recently_deleted_vip_leases.insert(vip, deleted.clone());
        self.deleted_vip_leases.insert(vip, deleted);
        ChangeSet::OBJECT
    }

    /// Serves a VIP again if the status of the Service `name` shows it only after its Lease was deleted.
    pub(in crate::state) fn restore_deleted_vip_leases(
        &mut self,
        name: &ObjectName,
        pending: &mut Pending,
    ) -> ChangeSet {
        let Some(service) = self.services.get(name) else { return ChangeSet::NONE };
        let mut is_restored = false;
        for vip in service.ingress.iter().map(|ingress| ingress.ip) {
            let Some(recent) = self.recently_deleted_vip_leases.get(&vip) else { continue };
            if recent.lease.services.contains(name) && self.still_uses(name, vip, true) {
                let lease = VipLease { services: BTreeSet::new(), ..recent.lease.clone() };
                let unused = DeletedVipLease { lease, allocator_seen_at: recent.allocator_seen_at };
                is_restored |= self.deleted_vip_leases.entry(vip).or_insert(unused).lease.services.insert(name.clone());
                pending.vips.insert(vip);
            }
        }
        ChangeSet::OBJECT.when(is_restored)
    }

    /// Stops serving `vip`, because the allocator has marked its Lease as released.
    pub(in crate::state) fn release_vip(&mut self, vip: IpAddr, lease: VipLease) -> ChangeSet {
        let mut change = self.delete_vip_lease(vip);
        self.recently_deleted_vip_leases.remove(&vip);
        let was_served = self.deleted_vip_leases.remove(&vip).is_some();
        change |= (ChangeSet::OBJECT | ChangeSet::LOSS).when(was_served);
        change |= ChangeSet::OBJECT.when(self.freed_addresses.get(&vip) != Some(&lease));
        self.freed_addresses.insert(vip, lease);
        change
    }

    /// Records that the IP allocator has renewed or acquired its own Lease. This shows that it is running and can
    /// re-create VIP Leases.
    pub(in crate::state) fn on_allocator_renewed(&mut self, now: Moment) {
        for deleted in self.deleted_vip_leases.values_mut() {
            deleted.allocator_seen_at.get_or_insert(now);
        }
        self.recently_deleted_vip_leases
            .retain(|_, deleted| now.since(*deleted.allocator_seen_at.get_or_insert(now)) < RECREATED_WITHIN);
    }

    /// Updates the retained copies of deleted VIP Leases: removes the Services that no longer use the VIP, and discards
    /// a copy once it has no Services left. `allocator_renewed` is when the allocator last renewed its own Lease.
    pub(in crate::state) fn prune_deleted_vip_leases(
        &mut self,
        allocator_renewed: Moment,
        pending: &mut Pending,
    ) -> ChangeSet {
        let mut is_lost = false;
        for (vip, mut deleted) in std::mem::take(&mut self.deleted_vip_leases) {
            let is_overdue =
                deleted.allocator_seen_at.is_some_and(|at| allocator_renewed.since(at) >= RECREATED_WITHIN);
            let services = &mut deleted.lease.services;
            let gone: Vec<_> = services.extract_if(.., |name| !self.still_uses(name, vip, is_overdue)).collect();
            if !gone.is_empty() || services.is_empty() {
                is_lost = true;
                pending.vips.insert(vip);
                pending.services.extend(gone);
            }
            if !deleted.lease.services.is_empty() {
                self.deleted_vip_leases.insert(vip, deleted);
            }
        }
        (ChangeSet::OBJECT | ChangeSet::LOSS).when(is_lost)
    }

    /// Whether the Service `name` still uses `vip` and is still managed by announcer. `is_overdue` is true if the
    /// allocator is running but has not re-created the deleted VIP Lease in time.
    fn still_uses(&self, name: &ObjectName, vip: IpAddr, is_overdue: bool) -> bool {
        let Some(service) = self.services.get(name).filter(|service| !service.deleting) else { return false };
        // The allocator removes its condition from a Service that it no longer manages.
        let is_managed = service.load_balancer && service.condition(names::CONDITION_IPAM).is_some();
        // The allocator does not write to a Service when it releases an externalIP, so there is no other sign of that.
        is_managed && service.has_ingress_ip(vip) || !is_overdue && service.external_ips.contains(&vip)
    }
}

#[cfg(test)]
mod tests;
