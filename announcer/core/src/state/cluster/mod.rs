//! [`ClusterState`] passes each event to the part that it changes, and answers the queries that need several parts.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use ipnet::IpNet;

use super::{
    AllocatorLease, BgpPeerConfig, ChangeSet, CiliumXdp, Claims, ForwardingSettings, Host, Leadership, Mac, Membership,
    Moment, NodeNetworks, NodeReport, NodeState, NodeUpdate, ObjectName, Objects, Peering, Pending, PodCidrSource,
    Policy, Pool, ProxyHealth, ProxyProbes, ProxyState, Service, Urgency, VipLease,
    admission::{self, Admission},
    bgp_peers, endpoint_slices,
    event::{Delivery, Kind, Lease, StateEvent, WatchUpdate},
    lost_endpoints::LostEndpoints,
    service_versions::ServiceVersions,
    snapshot::Snapshot,
    timers::{ALLOCATOR_TIMEOUT, ALLOCATOR_TURN},
    unreadable,
    update::{apply_shared_update, apply_update, apply_update_of_owner, assign},
};
use crate::names;

/// One agent's view of the cluster. A clone shares its Services, endpoints and VIP Leases with the original.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ClusterState {
    /// This node's name, as passed to [`Self::new`]. It must not change. Empty outside an agent.
    pub node_name: String,
    pub objects: Objects,
    pub host: Host,
    pub membership: Membership,
    pub claims: Claims,
    pub lost_endpoints: LostEndpoints,
    /// The current time in Unix seconds, from which health derives the age of a Service. If it is `None`, no Service
    /// counts as new. That suits `explain`, which must report a pod that is still starting.
    pub unix_time: Option<i64>,
    /// Which Services the datapath has room for, as of the last [`Self::admit`].
    pub admission: Arc<Admission>,
    pub versions: ServiceVersions,
    pub pending: Pending,
}

impl ClusterState {
    /// Creates an empty cluster state for the agent on `node_name`.
    #[must_use]
    pub fn new(node_name: &str) -> Self {
        Self { node_name: node_name.to_owned(), membership: Membership::new(node_name), ..Self::default() }
    }

    /// Whether the initial sync with the API server has completed. Until then, the agent must not delete, take over or
    /// release anything.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        Kind::REQUIRED.iter().all(|kind| self.objects.listed_kinds.contains(kind))
    }

    /// Returns the state of `node`, as [`membership`](super::membership) defines it. Returns `None` if there is no
    /// evidence yet or the node does not run announcer.
    #[must_use]
    pub fn node_state(&self, node: &str, now: Moment) -> Option<NodeState> {
        self.membership.node_state(&self.objects, node, now)
    }

    /// Returns the [state](Self::node_state) of every node that has one.
    #[must_use]
    pub fn node_states(&self, now: Moment) -> BTreeMap<String, NodeState> {
        self.membership
            .heartbeats()
            .keys()
            .filter_map(|node| Some((node.clone(), self.node_state(node, now)?)))
            .collect()
    }

    /// Returns the next time at which a timeout changes the state of a node, or ends this node's isolation.
    #[must_use]
    pub fn next_liveness_timeout(&self, now: Moment) -> Option<Moment> {
        self.membership.next_liveness_timeout(&self.objects, now)
    }

    /// Returns the VIP's leader and election term as known to this node.
    #[must_use]
    pub fn leader(&self, vip: IpAddr) -> Leadership<'_> {
        self.claims.leader(&self.objects, vip)
    }

    /// Whether `vip` is a new IP that belongs to another host: that host has answered the probes, and the IP is neither
    /// announced nor published.
    pub(crate) fn is_taken(&self, vip: IpAddr) -> bool {
        let Some(lease) = self.objects.vip_leases.get(&vip) else { return false };
        let mut services = lease.services.iter().filter_map(|name| self.objects.services.get(name));
        lease.conflict.is_some() && self.leader(vip).node.is_none() && !services.any(|service| service.publishes(vip))
    }

    /// Builds the state message that this agent sends to the other agents.
    ///
    /// The message contains this node's report, its own VIP leadership claims, and the claims that it relays for other
    /// nodes.
    #[must_use]
    pub fn node_update(&self, report: &NodeReport) -> NodeUpdate {
        let own = self.claims.current(&self.objects).filter(|(_, leader)| leader.node == self.node_name);
        NodeUpdate {
            report: report.clone(),
            claims: own.map(|(vip, leader)| (vip, leader.term)).collect(),
            relayed_claims: self.relayed_claims(),
            digests: None,
        }
    }

    fn relayed_claims(&self) -> BTreeMap<IpAddr, (String, u64)> {
        self.claims.relayed(&self.objects, &self.membership, &self.node_name)
    }

    /// Returns the report of the node that holds the allocator Lease.
    #[must_use]
    pub fn allocator_report(&self) -> Option<&NodeReport> {
        let holder = self.objects.allocator_lease.as_ref()?.holder.as_ref()?;
        self.membership.report_of(holder)
    }

    /// Returns this agent's forwarding settings. Outside an agent, as in the CLI, returns those of the IP allocator.
    #[must_use]
    pub fn forwarding_settings(&self) -> ForwardingSettings {
        self.host.forwarding.or_else(|| Some(self.allocator_report()?.forwarding)).unwrap_or_default()
    }

    /// Returns how many candidate nodes, in order of preference, may take over as the IP allocator.
    ///
    /// The result is 0 as long as the current allocator renews its Lease. It becomes 1 when that Lease times out. It
    /// then increases over time, in case the first candidates cannot write to the API server either. A Lease that is
    /// missing times out too.
    #[must_use]
    pub fn allocator_turns(&self, now: Moment) -> usize {
        match &self.objects.allocator_lease {
            // The holder continues until another node has taken over.
            Some(lease) if lease.holder.as_ref() == Some(&self.node_name) => return 0,
            None if !self.is_complete() => return 0,
            _ => {}
        }
        let silence = self.membership.view_time(now).since(self.membership.allocator_renewed());
        let Some(overdue) = silence.checked_sub(ALLOCATOR_TIMEOUT) else { return 0 };
        1 + (overdue.as_secs() / ALLOCATOR_TURN.as_secs()) as usize
    }

    /// Returns when [`Self::allocator_turns`] increases next, unless the allocator renews its Lease.
    pub(crate) fn next_allocator_turn(&self, now: Moment) -> Option<Moment> {
        let turns = u32::try_from(self.allocator_turns(now)).ok()?;
        let at = self.membership.allocator_renewed() + ALLOCATOR_TIMEOUT + ALLOCATOR_TURN * turns;
        // The timeouts pause while this node's view is not current.
        (self.membership.view_time(now) == now).then_some(at)
    }

    /// Returns the node names that this machine had before it was renamed. These are the nodes that have no recent
    /// heartbeat and that reported one of this machine's MAC addresses.
    pub fn former_names(&self, now: Moment) -> impl Iterator<Item = &String> {
        let is_own = |mac: Mac| mac != Mac::default() && self.host.links.values().any(|link| link.mac == mac);
        let others = self.membership.heartbeats().iter().filter(|(node, _)| **node != self.node_name);
        let former = others.filter(move |(_, heartbeat)| heartbeat.report.links.iter().any(|link| is_own(link.mac)));
        former.map(|(node, _)| node).filter(move |node| !self.membership.has_recent_heartbeat(node, now))
    }

    /// Returns the addresses of the peers that have BFD enabled, or `None` until the initial sync of all BGP objects
    /// has completed.
    #[must_use]
    pub fn bfd_routers(&self) -> Option<BTreeSet<IpAddr>> {
        if !self.objects.knows_bgp() {
            return None;
        }
        let node = self.objects.nodes.get(&self.node_name)?;
        let default = BgpPeerConfig::default();
        let mut routers = BTreeSet::new();
        for (name, cluster) in &self.objects.bgp.clusters {
            if !cluster.node_selector.matches(&node.labels) {
                continue;
            }
            for peer in &cluster.peers {
                if self.objects.bgp_peer_config(name, peer, &default).is_ok_and(|config| config.bfd)
                    && let Ok((address, _)) = bgp_peers::find(self, &peer.address)
                {
                    routers.insert(address);
                }
            }
        }
        Some(routers)
    }

    /// Returns the served VIP Leases that list any of `services`.
    pub(crate) fn served_vip_leases_of(&self, services: &BTreeSet<&ObjectName>) -> BTreeMap<IpAddr, &VipLease> {
        if self.admission.services().next().is_some() && self.pending.vips.is_empty() {
            let vips = services.iter().flat_map(|name| self.admission.vips_of(name));
            return vips.filter_map(|vip| Some((*vip, self.objects.served_vip_lease(*vip)?))).collect();
        }
        let is_listing = |lease: &VipLease| lease.services.iter().any(|name| services.contains(name));
        self.objects
            .served_vip_leases()
            .filter(|(_, lease)| is_listing(lease))
            .map(|(vip, lease)| (*vip, lease))
            .collect()
    }

    /// Returns the state of the service proxy on `node`.
    #[must_use]
    pub fn proxy_of(&self, node: &str) -> ProxyState {
        if node == self.node_name
            && let Some(own) = self.host.proxy
        {
            return own;
        }
        self.membership.report_of(node).map(|report| report.proxy).unwrap_or_default()
    }

    /// Updates the state of this node's service proxy.
    ///
    /// `has_datapath` is true if the datapath is forwarding. On the first call, that shows that only the agent has
    /// restarted, so that the state in its heartbeat Lease is not from an earlier boot.
    ///
    /// A closed port does not show whether kube-proxy is still starting or has no health endpoint. A booting node
    /// therefore waits for kube-proxy only if another node reports that it uses one.
    pub fn observe_proxies(&mut self, probes: ProxyProbes, has_datapath: bool) {
        let has_history = self.host.proxy.is_some() || has_datapath;
        let was_ready = has_history && self.proxy_of(&self.node_name) != ProxyState::Starting;
        let is_used_elsewhere = !was_ready
            && self
                .membership
                .heartbeats()
                .iter()
                .any(|(node, other)| *node != self.node_name && other.report.uses_kube_proxy);
        let may_be_used = is_used_elsewhere || !was_ready && !self.objects.listed_kinds.contains(&Kind::Leases);
        let is_healthy =
            probes.are_ready(&self.objects.cilium, may_be_used && !self.objects.cilium.replaces_kube_proxy);
        let is_ready = has_history && self.proxy_of(&self.node_name) == ProxyState::Ready;
        let proxy = if is_healthy && (is_ready || !probes.is_cilium_unverified) {
            ProxyState::Ready
        } else if was_ready {
            ProxyState::Restarting
        } else {
            ProxyState::Starting
        };
        // Admission depends on the report, so a restart of the agent or a slow sync of kube-proxy must not withdraw it.
        let is_still_used = matches!(probes.kube_proxy, ProxyHealth::Pending | ProxyHealth::Unhealthy)
            && self.membership.heartbeats().get(&self.node_name).is_some_and(|own| own.report.uses_kube_proxy);
        // A waiting node repeats the report, because no kube-proxy is healthy when all nodes boot together.
        self.host.uses_kube_proxy = probes.kube_proxy == ProxyHealth::Healthy
            || is_still_used
            || proxy == ProxyState::Starting && is_used_elsewhere;
        self.host.proxy = Some(proxy);
    }

    /// Decides which Services are admitted, and returns whether the result has changed. An agent does this in each
    /// reconcile, for the pending Services only.
    pub fn admit(&mut self) -> bool {
        self.mark_all();
        let has_changed = admission::update(self);
        self.pending = Pending::default();
        has_changed
    }

    /// Marks all VIPs and Services as pending.
    pub fn mark_all(&mut self) {
        self.pending.vips.extend(self.objects.served_vip_leases().map(|(vip, _)| *vip));
        let services = self.objects.services.keys().chain(self.objects.services_with_endpoints());
        self.pending.services.extend(services.chain(self.admission.services()).cloned());
    }

    /// Returns the addresses of `node` that are not link-local: those in its report, then those of its Node object.
    pub fn addresses_of_node<'s>(&'s self, node: &str) -> impl Iterator<Item = IpAddr> + use<'s> {
        let links = self.membership.links_of(node).iter();
        let listed = self.objects.nodes.get(node).into_iter().flat_map(|node| node.addresses.iter().copied());
        links.flat_map(super::LinkReport::routable_addresses).chain(listed)
    }

    /// Returns the pod CIDRs in the Node objects, except those that overlap a node's network.
    pub(crate) fn pod_cidrs(&self) -> BTreeSet<IpNet> {
        let networks = NodeNetworks::seen_by(self, &self.node_name);
        let cidrs = self.objects.nodes.values().flat_map(|node| &node.pod_cidrs).map(IpNet::trunc);
        cidrs.filter(|cidr| networks.overlapping(*cidr).is_none()).collect()
    }

    /// Sets this node's report, and returns whether the change needs a reconcile.
    pub fn set_own_report(&mut self, report: &NodeReport) -> bool {
        self.membership.set_own_report(report)
    }

    /// Applies one event, received at `now`, marks the VIPs that it concerns, and returns the consequences.
    pub fn apply(&mut self, mut event: StateEvent, now: Moment) -> ChangeSet {
        unreadable::complete_list(self, &mut event);
        let was_complete = self.is_complete();
        let is_from_api = event.is_from_api();
        let may_end_heartbeat =
            matches!(event, StateEvent::Leases(_) | StateEvent::Nodes(_) | StateEvent::Datapaths(_));
        let may_end_vip = matches!(event, StateEvent::Leases(_) | StateEvent::Services(_));
        let may_change_configuration =
            is_from_api && !matches!(event.kind(), Some(Kind::Services | Kind::EndpointSlices | Kind::Leases));
        let mut change = match event {
            StateEvent::Services(update) => self.apply_services(update, now),
            StateEvent::EndpointSlices(update) => {
                self.objects.mark_listed(Kind::EndpointSlices, &update);
                let services = self.objects.slices.apply(update, &self.node_name);
                for name in &services {
                    self.versions.update(&self.objects, name, was_complete.then_some(now));
                    self.lost_endpoints.on_slices_changed(&self.objects, &self.membership, name, now);
                    self.pending.services.insert(name.clone());
                }
                endpoint_slices::expand_all(self, services)
            }
            StateEvent::Nodes(update) => {
                self.objects.mark_listed(Kind::Nodes, &update);
                let (changed, loss) = apply_update(&mut self.objects.nodes, update);
                ChangeSet::SPEC.when(changed) | ChangeSet::LOSS.when(loss)
            }
            StateEvent::Pools(update) => {
                self.objects.mark_listed(Kind::Pools, &update);
                let version = |pool: &Pool| (pool.uid.clone(), pool.generation);
                apply_update_of_owner(&mut self.objects.pools, update, false, version)
            }
            StateEvent::CiliumPools(update) => {
                self.objects.mark_listed(Kind::CiliumPools, &update);
                apply_update_of_owner(&mut self.objects.pools, update, true, |pool| (pool.uid.clone(), pool.generation))
            }
            StateEvent::Policies(update) => {
                self.objects.mark_listed(Kind::Policies, &update);
                let version = |policy: &Policy| (policy.uid.clone(), policy.generation);
                apply_update_of_owner(&mut self.objects.policies, update, false, version)
            }
            StateEvent::CiliumPolicies(update) => {
                self.objects.mark_listed(Kind::CiliumPolicies, &update);
                let version = |policy: &Policy| (policy.uid.clone(), policy.generation);
                apply_update_of_owner(&mut self.objects.policies, update, true, version)
            }
            StateEvent::BgpClusterConfigs(update) => {
                self.objects.apply_bgp(Kind::BgpClusterConfigs, false, update, |bgp| &mut bgp.clusters)
            }
            StateEvent::BgpPeerConfigs(update) => {
                self.objects.apply_bgp(Kind::BgpPeerConfigs, false, update, |bgp| &mut bgp.peers)
            }
            StateEvent::BgpAdvertisements(update) => {
                self.objects.apply_bgp(Kind::BgpAdvertisements, false, update, |bgp| &mut bgp.advertisements)
            }
            StateEvent::CiliumBgpClusterConfigs(update) => {
                self.objects.apply_bgp(Kind::CiliumBgpClusterConfigs, true, update, |bgp| &mut bgp.clusters)
            }
            StateEvent::CiliumBgpPeerConfigs(update) => {
                self.objects.apply_bgp(Kind::CiliumBgpPeerConfigs, true, update, |bgp| &mut bgp.peers)
            }
            StateEvent::CiliumBgpAdvertisements(update) => {
                self.objects.apply_bgp(Kind::CiliumBgpAdvertisements, true, update, |bgp| &mut bgp.advertisements)
            }
            StateEvent::CiliumBgpPeeringPolicies(update) => {
                let (changed, _) = apply_update(&mut self.objects.cilium_peering_policies, update);
                ChangeSet::OBJECT.when(changed)
            }
            StateEvent::CiliumNodes(update) => {
                self.objects.mark_listed(Kind::CiliumNodes, &update);
                let is_list = matches!(update, WatchUpdate::Replace(_));
                let (changed, _) = apply_update(&mut self.objects.cilium_nodes, update);
                ChangeSet::OBJECT.when(changed || is_list)
            }
            StateEvent::Leases(update) => {
                self.objects.mark_listed(Kind::Leases, &update);
                self.apply_leases(update, now)
            }
            StateEvent::Cluster(uid) => {
                self.objects.listed_kinds.insert(Kind::Cluster);
                assign(&mut self.objects.cluster_uid, Some(uid), ChangeSet::OBJECT)
            }
            StateEvent::ApiServer(addresses) => {
                self.objects.api_server = addresses;
                self.objects.derive_api_endpoints()
            }
            StateEvent::Links(table) => {
                self.objects.listed_kinds.insert(Kind::Links);
                let were_up = self.host.count_links_up();
                let change = self.host.apply_links(table);
                if self.host.count_links_up() > were_up {
                    self.membership.on_carrier_gained(now);
                }
                change
            }
            StateEvent::Cilium(mut new) => {
                // The watch cannot read the ConfigMap, but the snapshot may have had it.
                if new.pod_cidr_source == PodCidrSource::Unknown {
                    new.pod_cidr_source.clone_from(&self.objects.cilium.pod_cidr_source);
                }
                assign(&mut self.objects.cilium, new, ChangeSet::LINKS)
            }
            StateEvent::Dhcp(new) => assign(&mut self.host.dhcp, new, ChangeSet::SPEC),
            StateEvent::Prefixes(new) => assign(&mut self.host.advertised, new, ChangeSet::LINKS),
            StateEvent::Routers(new) => assign(&mut self.host.discovered_routers, new, ChangeSet::LINKS),
            StateEvent::Peers(peering) => self.apply_peers(peering, now),
            StateEvent::Datapaths(datapaths) => self.membership.apply_datapaths(datapaths, now),
            StateEvent::Paths(new) => assign(&mut self.host.paths, new, ChangeSet::LOSS),
            StateEvent::SourceTranslated => assign(&mut self.host.has_seen_translation, true, ChangeSet::PROBE),
            StateEvent::PacketLoss(new) => assign(&mut self.host.has_packet_loss, new, ChangeSet::LOSS),
            StateEvent::Gateways(new) => {
                if self.host.has_lost_gateway() {
                    self.membership.on_end_of_isolation(now);
                }
                assign(&mut self.host.gateway_results, new, ChangeSet::LOSS)
            }
            StateEvent::HypervisorFirewall(new) => assign(&mut self.host.hypervisor_firewall, new, ChangeSet::PROBE),
            StateEvent::LeaderClaimed { vip, node, term } => {
                let is_changed = self.observe_datapath_claim(vip, &node, term, now);
                ChangeSet::LEADER.when(is_changed)
            }
            StateEvent::Restored(snapshot) => self.restore(*snapshot, now),
            StateEvent::PreviousRun { leases, pod_cidr_source, cilium_nodes, snapshot } => {
                self.objects.cilium.pod_cidr_source = pod_cidr_source;
                self.objects.cilium_nodes = cilium_nodes;
                self.objects.previous_leases = leases;
                self.objects.previous_snapshot = snapshot;
                ChangeSet::NONE
            }
            StateEvent::Unreadable(kind, objects) => unreadable::apply(self, kind, objects, now),
            // These objects are only reported, and their CRD may be deleted.
            StateEvent::WatchError(Kind::CiliumBgpPeeringPolicies, _) => ChangeSet::NONE,
            StateEvent::WatchError(Kind::CiliumNodes, refusal) => {
                assign(&mut self.objects.cilium_nodes_refusal, refusal, ChangeSet::OBJECT)
            }
            StateEvent::WatchError(kind, error) => {
                match error {
                    Some(text) => self.objects.watch_errors.insert(kind, text),
                    None => self.objects.watch_errors.remove(&kind),
                };
                ChangeSet::NONE
            }
        };
        if may_change_configuration && change != ChangeSet::NONE {
            self.versions.update_configuration(&self.objects);
        }
        if may_end_heartbeat {
            change |= self.membership.remove_departed_nodes(&self.objects, now);
            self.lost_endpoints.prune_nodes(&self.objects, &self.membership, now);
        }
        if may_end_vip && self.objects.listed_kinds.contains(&Kind::Services) {
            change |= self.objects.prune_deleted_vip_leases(self.membership.allocator_renewed(), &mut self.pending);
        }
        if is_from_api {
            self.pending.vips.extend(self.claims.expire_recent_failovers(now));
        }
        if !was_complete && self.is_complete() {
            change |= ChangeSet { reconcile: Some(Urgency::Immediate), ..ChangeSet::SPEC };
            self.membership.on_allocator_renewed(now);
            self.lost_endpoints.restore(&self.objects, &self.membership, now);
        }
        if self.is_complete() && self.objects.knows_bgp() {
            self.objects.previous_snapshot = Arc::default();
        }
        change
    }

    pub(super) fn apply_services(&mut self, update: WatchUpdate<ObjectName, Service>, now: Moment) -> ChangeSet {
        let was_complete = self.is_complete();
        self.objects.mark_listed(Kind::Services, &update);
        let mut names = update.names();
        let is_list = matches!(update, WatchUpdate::Replace(_));
        let mut specs = true;
        if let WatchUpdate::Apply(name, new) = &update
            && let Some(old) = self.objects.services.get(name)
        {
            specs = !old.equals_except_status(new);
            self.objects.overwrites.see(name, (old, new), now);
        }
        let before_list = is_list.then(|| self.objects.services.clone());
        let (changed, loss) = apply_shared_update(&mut self.objects.services, update);
        if loss {
            self.lost_endpoints.prune_services(&self.objects);
        }
        if let Some(before) = before_list {
            for name in before.keys().chain(&names).collect::<BTreeSet<_>>() {
                let versions = before.get(name).zip(self.objects.services.get(name));
                let is_same = versions.is_some_and(|(old, new)| old == new || old.equals_except_status(new));
                if versions.is_none_or(|(old, new)| old != new) {
                    self.mark_service(name);
                }
                self.versions.update(&self.objects, name, (was_complete && !is_same).then_some(now));
            }
        } else {
            for name in &names {
                self.versions.update(&self.objects, name, specs.then_some(now));
                self.mark_service(name);
            }
        }
        let mut change = ChangeSet::OBJECT.when(changed) | ChangeSet::SPEC.when(changed && specs);
        for name in &names {
            change |= self.objects.restore_deleted_vip_leases(name, &mut self.pending);
        }
        if is_list {
            names = self.objects.slices.by_service.keys().cloned().collect();
        }
        change |= endpoint_slices::follow_service_types(self, names);
        change | ChangeSet::LOSS.when(loss)
    }

    fn restore(&mut self, snapshot: Snapshot, now: Moment) -> ChangeSet {
        let mut change = ChangeSet::NONE;
        for event in snapshot.into_events() {
            // Data from the API server is newer than the snapshot.
            if matches!(event, StateEvent::Cilium(_)) && self.objects.cilium.xdp != CiliumXdp::Unknown {
                continue;
            }
            if let StateEvent::LeaderClaimed { vip, node, term } = &event {
                let is_adopted = self.adopt_claim(*vip, node, *term, now);
                change |= ChangeSet::LEADER.when(is_adopted);
            } else if event.kind().is_none_or(|kind| !self.objects.listed_kinds.contains(&kind)) {
                change |= self.apply(event, now);
            }
        }
        change
    }

    /// Records that the Service `name` was created, changed or deleted.
    fn mark_service(&mut self, name: &ObjectName) {
        self.pending.services.insert(name.clone());
        if self.objects.services.get(name).is_some_and(Service::is_cilium_proxy) {
            self.objects.cilium_proxies.insert(name.clone());
        } else {
            self.objects.cilium_proxies.remove(name);
        }
    }

    /// Marks `vip`, and the Services that its Lease lists so far, before that Lease loses any of them.
    fn mark_users_of(&mut self, vip: IpAddr) {
        if let Some(lease) = self.objects.served_vip_lease(vip) {
            self.pending.vips.insert(vip);
            self.pending.services.extend(lease.services.iter().cloned());
        }
    }

    fn apply_leases(&mut self, update: WatchUpdate<String, Lease>, now: Moment) -> ChangeSet {
        let mut change = ChangeSet::NONE;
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
                for lease in std::mem::take(&mut self.objects.previous_leases) {
                    let is_deleted = match &lease {
                        Lease::Vip { ip, .. } => !vips.contains(ip),
                        Lease::Node { node, .. } => !nodes.contains(node),
                        Lease::Allocator(_) => false,
                    };
                    if is_deleted {
                        change |= self.apply_lease(lease, Delivery::List, now);
                    }
                }
                let gone_vips: Vec<IpAddr> =
                    self.objects.vip_leases.keys().filter(|ip| !vips.contains(ip)).copied().collect();
                self.objects.freed_addresses.retain(|ip, _| vips.contains(ip));
                let gone_nodes: Vec<String> =
                    self.membership.heartbeats().keys().filter(|node| !nodes.contains(*node)).cloned().collect();
                for ip in gone_vips {
                    change |= self.delete_vip_lease(ip, now);
                }
                for node in gone_nodes {
                    change |= self.membership.delete_heartbeat(&node, now);
                }
                if !has_allocator {
                    change |= self.delete_lease(names::ALLOCATOR_LEASE, now);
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
            Lease::Vip { ip, lease } if lease.released_at.is_some() => {
                self.mark_users_of(ip);
                self.claims.keep_leader_of_deleted_lease(&self.objects, ip, now);
                self.objects.release_vip(ip, lease)
            }
            Lease::Vip { ip, lease } => {
                self.objects.freed_addresses.remove(&ip);
                let is_edited = self.objects.vip_leases.get(&ip).is_none_or(|old| !old.equals_except_leader(&lease));
                let is_changed = self.apply_vip_lease(ip, lease, delivery, now);
                ChangeSet::LEADER.when(is_changed) | ChangeSet::OBJECT.when(is_edited)
            }
            Lease::Allocator(lease) => {
                let old = self.objects.allocator_lease.clone().unwrap_or_default();
                let changed =
                    self.objects.allocator_lease.is_none() || (&old.holder, old.term) != (&lease.holder, lease.term);
                if changed || old.renew_time != lease.renew_time {
                    self.membership.on_allocator_renewed(now);
                    self.objects.on_allocator_renewed(now);
                }
                if delivery == Delivery::Watch {
                    self.mark_new_allocator_alive(&lease, now);
                }
                self.objects.allocator_lease = Some(lease);
                ChangeSet::OBJECT.when(changed)
            }
            Lease::Node { node, resource_version, renew_time, report } => {
                let old = self.membership.heartbeats().get(&node);
                if node == self.node_name && old.is_some_and(|old| old.renew_time != renew_time) {
                    self.claims.prune(&self.objects, now);
                }
                let state_before = self.node_state(&node, now);
                let change =
                    self.membership.apply_heartbeat(&node, resource_version, renew_time, report, delivery, now);
                change | ChangeSet::OBJECT.when(self.node_state(&node, now) != state_before)
            }
        }
    }

    fn delete_lease(&mut self, name: &str, now: Moment) -> ChangeSet {
        if name == names::ALLOCATOR_LEASE {
            return assign(&mut self.objects.allocator_lease, None, ChangeSet::OBJECT);
        }
        if let Some(ip) = names::vip_of_lease(name) {
            let was_freed = self.objects.freed_addresses.remove(&ip).is_some();
            return self.delete_vip_lease(ip, now) | ChangeSet::OBJECT.when(was_freed);
        }
        match self.membership.heartbeats().keys().find(|node| names::node_lease(node) == name).cloned() {
            Some(node) => self.membership.delete_heartbeat(&node, now),
            None => ChangeSet::NONE,
        }
    }

    fn delete_vip_lease(&mut self, vip: IpAddr, now: Moment) -> ChangeSet {
        self.mark_users_of(vip);
        self.claims.keep_leader_of_deleted_lease(&self.objects, vip, now);
        self.objects.delete_vip_lease(vip)
    }

    /// Stores a new version of the VIP's Lease. Returns whether it differs from the previous version.
    pub(super) fn apply_vip_lease(&mut self, vip: IpAddr, lease: VipLease, delivery: Delivery, now: Moment) -> bool {
        let leader_before = self.leader(vip).node.map(str::to_owned);
        if self.objects.served_vip_lease(vip).is_some_and(|old| old.services != lease.services) {
            self.mark_users_of(vip);
        }
        let old = self.objects.vip_leases.get(&vip);
        let is_changed = old != Some(&lease);
        if is_changed {
            self.pending.vips.insert(vip);
        }
        self.claims.on_lease_changed(vip, old, &lease, now);
        self.objects.deleted_vip_leases.remove(&vip);
        self.objects.recently_deleted_vip_leases.remove(&vip);
        if self.objects.vip_leases.insert(vip, lease).is_none() {
            return true;
        }
        if let Some(leader) = self.leader(vip).node.map(str::to_owned)
            && Some(&leader) != leader_before.as_ref()
            && leader != self.node_name
        {
            self.claims.on_failover(vip);
            // A watch that resumes after an outage delivers old updates.
            if delivery == Delivery::Watch && self.membership.is_view_current_at(now) {
                self.membership.mark_alive(&leader, now);
            }
        }
        is_changed
    }

    pub(super) fn apply_peers(&mut self, peering: Peering, now: Moment) -> ChangeSet {
        let before = (self.node_states(now), self.relayed_claims());
        let change = self.membership.apply_peers(peering, now);
        let mut is_adopted = false;
        for (node, node_update) in self.membership.node_updates() {
            for (vip, term) in &node_update.claims {
                is_adopted |= self.observe_claim(*vip, &node, *term, now);
            }
            for (vip, (leader, term)) in &node_update.relayed_claims {
                is_adopted |= self.adopt_claim(*vip, leader, *term, now);
            }
        }
        self.claims.prune(&self.objects, now);
        let after = (self.node_states(now), self.relayed_claims());
        change | ChangeSet::LEADER.when(is_adopted) | ChangeSet::PROBE.when(before != after)
    }

    /// Records a leadership claim that `node` has just sent for `vip`. Returns whether the leader or the term changed.
    pub fn observe_claim(&mut self, vip: IpAddr, node: &str, term: u64, now: Moment) -> bool {
        let was_leader = self.leader(vip).node == Some(node);
        let is_adopted = self.adopt_claim(vip, node, term, now);
        if is_adopted && !was_leader {
            self.membership.mark_alive(node, now);
        }
        is_adopted
    }

    /// Records a leadership claim without marking `node` as alive, because the claim may be old. Returns whether the
    /// leader or the election term changed.
    pub(super) fn adopt_claim(&mut self, vip: IpAddr, node: &str, term: u64, now: Moment) -> bool {
        let was_leader = self.leader(vip).node == Some(node);
        let is_adopted = self.claims.adopt(&self.objects, vip, node, term, now);
        if !is_adopted {
            return false;
        }
        self.pending.vips.insert(vip);
        if !was_leader && node != self.node_name {
            self.claims.on_failover(vip);
        }
        true
    }

    /// Records a leadership claim for `vip` that came from the datapath of `node`. Returns whether anything changed.
    ///
    /// If this node holds the VIP Lease with the same election term, it claims the VIP again with the next term. This
    /// situation arises if two nodes claim the same term, this node wins the Lease, and the other node's agent fails
    /// before it learns the result. A datapath steps down only for a higher term, so the other node's datapath would
    /// otherwise keep announcing the VIP.
    pub(super) fn observe_datapath_claim(&mut self, vip: IpAddr, node: &str, term: u64, now: Moment) -> bool {
        let is_own = |lease: &VipLease| lease.term == term && lease.holder.as_ref() == Some(&self.node_name);
        if node == self.node_name
            || self.leader(vip).term != term
            || !self.objects.vip_leases.get(&vip).is_some_and(is_own)
        {
            return self.observe_claim(vip, node, term, now);
        }
        self.claims.insert(vip, &self.node_name, term.saturating_add(1), now);
        self.pending.vips.insert(vip);
        true
    }

    /// Marks the holder of the allocator Lease as alive if it has just acquired the Lease.
    pub(super) fn mark_new_allocator_alive(&mut self, lease: &AllocatorLease, now: Moment) {
        if let (Some(old), Some(holder)) = (&self.objects.allocator_lease, &lease.holder)
            && old.holder != lease.holder
        {
            self.membership.mark_alive(holder, now);
        }
    }

    /// Switches the state to the point of view of another node.
    #[cfg(test)]
    pub(crate) fn set_node_name(&mut self, node_name: String) {
        self.node_name.clone_from(&node_name);
        self.membership.set_node_name(node_name);
    }
}

#[cfg(test)]
mod tests;
