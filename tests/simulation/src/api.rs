//! The simulated API server. It stores objects with resource versions, and serves watches from a log of changes.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use announcer_core::{
    ipam::{ObjectEvent, Write},
    names,
    state::{
        AdvertisedServices, AllocatorLease, BgpAdvertisement, BgpClusterConfig, BgpPeer, BgpPeerAddress, BgpPeerConfig,
        Block, CiliumSettings, CiliumXdp, Condition, Endpoint, Ingress, Lease, Node, NodeReport, ObjectName, Policy,
        Pool, Preferred, Selector, Service, SliceEndpoints, StateEvent, VipLease, WatchUpdate,
    },
};
use announcer_node::driver::HolderWrite;
use announcer_schedule::{Schedule, node_name};

use crate::{
    lan::{self, ROUTER},
    node::BOOT_TIME,
};

/// The Node label whose value is the node's name.
pub(crate) const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The name of the IP pool that every simulated cluster starts with. The cluster's announcement policy and BGP objects
/// use the same name.
pub(crate) const MAIN: &str = "main";
/// The name of the pool that [`ApiServer::add_second_pool`] creates.
pub(crate) const SECOND_POOL: &str = "second";
/// Number of objects whose status the model does not store: the policy and the BGP objects.
const UNSTORED_STATUSES: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct ApiServer {
    pub(crate) services: BTreeMap<ObjectName, Service>,
    /// The resource version at which each Service's load balancer IPs last changed.
    ingress_versions: BTreeMap<ObjectName, usize>,
    slices: BTreeMap<ObjectName, SliceEndpoints>,
    pub(crate) nodes: BTreeMap<String, Node>,
    pub(crate) leases: BTreeMap<String, Lease>,
    pub(crate) pools: BTreeMap<String, Pool>,
    pub(crate) policy: Option<Policy>,
    /// `None` unless the cluster uses BGP.
    pub(crate) peer_config: Option<BgpPeerConfig>,
    /// The latest writes of the statuses that the model does not store.
    unstored: Vec<Write>,
    /// The log of all changes to objects, oldest first. Its length is the current resource version.
    pub(crate) log: Vec<StateEvent>,
    /// The Kubernetes Events that the allocator has published, oldest first.
    pub(crate) events: Vec<ObjectEvent>,
    /// Number of write requests from agents, other than renewals of the heartbeat and allocator Leases.
    pub(crate) writes: usize,
    /// Number of renewals of the heartbeat and allocator Leases.
    pub(crate) renewals: usize,
    /// Number of times that a watch has started with a LIST.
    pub(crate) lists: usize,
    /// The IPs that the allocator has removed from a Service's status, or from their Lease while the status had them.
    pub(crate) released: Vec<(ObjectName, IpAddr)>,
}

impl ApiServer {
    pub(crate) fn new(schedule: &Schedule) -> Self {
        let [a, b, c] = if schedule.bgp { [198, 51, 100] } else { [192, 0, 2] };
        // An exhausted pool would be a finding.
        let last = if schedule.services.len() < 50 { 199 } else { 254 };
        let block = Block { first: [a, b, c, 100].into(), last: [a, b, c, last].into(), cidr: None };
        let mut blocks = vec![block];
        if lan::has_ipv6(schedule) {
            let vip = |host| [0x2001, 0xdb8, u16::from(schedule.bgp), 0, 0, 0, 1, host].into();
            blocks.push(Block { first: vip(1), last: vip(0xff), cidr: None });
        }
        let pool = Pool {
            uid: "pool".to_owned(),
            generation: 1,
            blocks,
            allow_first_last: true,
            auto_assign: true,
            allow_egress: true,
            max_addresses: 32,
            ..Pool::default()
        };
        let policy = schedule.preferred.map(|node| {
            let selector =
                Selector { match_labels: [(HOSTNAME_LABEL.to_owned(), node_name(node))].into(), ..Selector::default() };
            let preferred = vec![Preferred { weight: 1, selector }];
            Policy { preferred, fail_back: !schedule.without_failback, load_balancer_ips: true, ..Policy::default() }
        });
        Self {
            pools: [(MAIN.to_owned(), pool)].into(),
            policy,
            peer_config: schedule.bgp.then(|| BgpPeerConfig { bfd: schedule.bfd, ..Default::default() }),
            ..Self::default()
        }
    }

    /// Returns the events of an initial LIST of every resource kind.
    pub(crate) fn list(&self) -> Vec<StateEvent> {
        fn all<K: Clone, V: Clone>(objects: &BTreeMap<K, V>) -> WatchUpdate<K, V> {
            WatchUpdate::Replace(objects.iter().map(|(name, object)| (name.clone(), object.clone())).collect())
        }
        fn one<V>(object: Option<V>) -> WatchUpdate<String, V> {
            WatchUpdate::Replace(object.map(|object| (MAIN.to_owned(), object)).into_iter().collect())
        }
        let peer = BgpPeer {
            name: "router".to_owned(),
            local_asn: 64_513,
            asn: Some(64_512),
            address: BgpPeerAddress::Ip { ip: lan::address(ROUTER), link: None },
            config: Some(MAIN.to_owned()),
        };
        let services =
            AdvertisedServices { selector: Some(Selector::default()), load_balancer_ips: true, ..Default::default() };
        let has_bgp = self.peer_config.is_some();
        vec![
            StateEvent::Cluster("simulated-cluster".to_owned()),
            StateEvent::Services(all(&self.services)),
            StateEvent::EndpointSlices(all(&self.slices)),
            StateEvent::Nodes(all(&self.nodes)),
            StateEvent::Leases(all(&self.leases)),
            StateEvent::Pools(all(&self.pools)),
            StateEvent::Policies(one(self.policy.clone())),
            StateEvent::Cilium(CiliumSettings { xdp: CiliumXdp::Unused, ..CiliumSettings::default() }),
            StateEvent::CiliumPools(one(None)),
            StateEvent::CiliumPolicies(one(None)),
            StateEvent::BgpClusterConfigs(one(
                has_bgp.then(|| BgpClusterConfig { peers: vec![peer], ..BgpClusterConfig::default() })
            )),
            StateEvent::BgpPeerConfigs(one(self.peer_config.clone())),
            StateEvent::BgpAdvertisements(one(
                has_bgp.then(|| BgpAdvertisement { services: vec![services], ..BgpAdvertisement::default() })
            )),
            StateEvent::CiliumBgpClusterConfigs(one(None)),
            StateEvent::CiliumBgpPeerConfigs(one(None)),
            StateEvent::CiliumBgpAdvertisements(one(None)),
        ]
    }

    fn next_version(&self) -> String {
        (self.log.len() + 1).to_string()
    }

    pub(crate) fn put_service(&mut self, name: &ObjectName, mut service: Service) {
        let previous = self.services.get(name);
        if previous == Some(&service) {
            return;
        }
        let has_new_ingress = previous.is_none_or(|previous| previous.ingress != service.ingress);
        service.resource_version = self.next_version();
        self.services.insert(name.clone(), service.clone());
        self.log.push(StateEvent::Services(WatchUpdate::Apply(name.clone(), service)));
        if has_new_ingress {
            self.ingress_versions.insert(name.clone(), self.log.len());
        }
    }

    /// Returns the resource version at which the Service's load balancer IPs last changed.
    pub(crate) fn ingress_version(&self, name: &ObjectName) -> usize {
        self.ingress_versions.get(name).copied().unwrap_or_default()
    }

    pub(crate) fn delete_service(&mut self, name: &ObjectName) {
        self.services.remove(name);
        self.log.push(StateEvent::Services(WatchUpdate::Delete(name.clone())));
    }

    pub(crate) fn put_pool(&mut self, name: &str, pool: Pool) {
        self.pools.insert(name.to_owned(), pool.clone());
        self.log.push(StateEvent::Pools(WatchUpdate::Apply(name.to_owned(), pool)));
    }

    /// Creates a pool that takes precedence over [`MAIN`], with the hosts 10 to 49 of the same IPv4 subnet.
    pub(crate) fn add_second_pool(&mut self) {
        let [a, b, c] = if self.peer_config.is_some() { [198, 51, 100] } else { [192, 0, 2] };
        let blocks = vec![Block { first: [a, b, c, 10].into(), last: [a, b, c, 49].into(), cidr: None }];
        let main = &self.pools[MAIN];
        let pool = Pool { uid: SECOND_POOL.to_owned(), priority: main.priority - 1, blocks, ..main.clone() };
        self.put_pool(SECOND_POOL, Pool { counts: None, conditions: Vec::new(), ..pool });
    }

    /// Creates a new generation of the policy, and of the BGPPeerConfig if there is one.
    pub(crate) fn edit_configuration(&mut self) {
        let policy = self.policy.clone().unwrap_or_else(|| Policy { load_balancer_ips: true, ..Policy::default() });
        self.put_policy(Policy { generation: policy.generation + 1, ..policy });
        if let Some(config) = &mut self.peer_config {
            config.shown.generation += 1;
            self.log.push(StateEvent::BgpPeerConfigs(WatchUpdate::Apply(MAIN.to_owned(), config.clone())));
        }
    }

    pub(crate) fn delete_pool(&mut self, name: &str) {
        self.pools.remove(name);
        self.log.push(StateEvent::Pools(WatchUpdate::Delete(name.to_owned())));
    }

    pub(crate) fn put_policy(&mut self, policy: Policy) {
        self.policy = Some(policy.clone());
        self.log.push(StateEvent::Policies(WatchUpdate::Apply(MAIN.to_owned(), policy)));
    }

    /// Replaces a Service's EndpointSlice, and returns whether it changed.
    pub(crate) fn put_endpoints(&mut self, service: &ObjectName, endpoints: Vec<Endpoint>) -> bool {
        let slice = SliceEndpoints::of(service.clone(), endpoints);
        let changed = self.slices.insert(service.clone(), slice.clone()).as_ref() != Some(&slice);
        self.log.extend(changed.then(|| StateEvent::EndpointSlices(WatchUpdate::Apply(service.clone(), slice))));
        changed
    }

    pub(crate) fn put_node(&mut self, name: &str, node: Node) {
        if self.nodes.insert(name.to_owned(), node.clone()).as_ref() != Some(&node) {
            self.log.push(StateEvent::Nodes(WatchUpdate::Apply(name.to_owned(), node)));
        }
    }

    pub(crate) fn put_lease(&mut self, name: String, mut lease: Lease) {
        let (Lease::Vip { lease: VipLease { resource_version, .. }, .. }
        | Lease::Node { resource_version, .. }
        | Lease::Allocator(AllocatorLease { resource_version, .. })) = &mut lease;
        *resource_version = self.next_version();
        self.leases.insert(name.clone(), lease.clone());
        self.log.push(StateEvent::Leases(WatchUpdate::Apply(name, lease)));
    }

    pub(crate) fn delete_leases(&mut self, is_deleted: impl Fn(&Lease) -> bool) {
        for (name, _) in self.leases.extract_if(.., |_, lease| is_deleted(lease)) {
            self.log.push(StateEvent::Leases(WatchUpdate::Delete(name)));
        }
    }

    pub(crate) fn renew_heartbeat(&mut self, node: &str, report: NodeReport) {
        self.renewals += 1;
        let (resource_version, renew_time) = (String::new(), self.next_version());
        self.put_lease(
            names::node_lease(node),
            Lease::Node { node: node.to_owned(), resource_version, renew_time, report },
        );
    }

    /// Renews the IP allocator's Lease if `node` holds it. Returns whether the Lease was renewed.
    pub(crate) fn renew_allocator(&mut self, node: &str) -> bool {
        match self.leases.get(names::ALLOCATOR_LEASE) {
            Some(Lease::Allocator(lease)) if lease.holder.as_deref() == Some(node) => {
                let renewed = AllocatorLease { renew_time: Some(self.next_version()), ..lease.clone() };
                self.put_lease(names::ALLOCATOR_LEASE.to_owned(), Lease::Allocator(renewed));
                self.renewals += 1;
                true
            }
            _ => false,
        }
    }

    /// Writes a Lease's holder, unless the Lease has changed since the agent requested the write.
    pub(crate) fn write_holder(&mut self, write: HolderWrite) {
        self.writes += 1;
        let HolderWrite { lease: name, holder, term, resource_version, .. } = write;
        let is_current = |version: &String| resource_version.as_ref() == Some(version);
        let renew_time = Some(self.next_version());
        let allocator = |holder| Lease::Allocator(AllocatorLease { holder, term, renew_time, ..Default::default() });
        let new = match self.leases.get(&name) {
            Some(Lease::Vip { ip, lease }) if is_current(&lease.resource_version) => {
                Lease::Vip { ip: *ip, lease: VipLease { holder, term, ..lease.clone() } }
            }
            Some(Lease::Allocator(lease)) if is_current(&lease.resource_version) => allocator(holder),
            None if resource_version.is_none() => allocator(holder),
            _ => return,
        };
        self.put_lease(name, new);
    }

    /// Returns the name of the node that holds the IP allocator's Lease.
    pub(crate) fn allocator(&self) -> Option<&str> {
        match self.leases.get(names::ALLOCATOR_LEASE)? {
            Lease::Allocator(lease) => lease.holder.as_deref(),
            _ => None,
        }
    }

    /// Returns the number of heartbeat Leases.
    pub(crate) fn heartbeats(&self) -> usize {
        self.leases.values().filter(|lease| matches!(lease, Lease::Node { .. })).count()
    }

    pub(crate) fn vip_lease(&self, vip: IpAddr) -> Option<&VipLease> {
        match self.leases.get(&names::vip_lease(vip))? {
            Lease::Vip { lease, .. } => Some(lease),
            _ => None,
        }
    }

    /// Applies a write request from the IP allocator. Returns `None` if the request conflicts with the object's current
    /// state.
    pub(crate) fn write(&mut self, write: &Write, now: Duration) -> Option<()> {
        let before = self.assignments();
        self.apply(write, now)?;
        let after = self.assignments();
        for (assignment, was_leased) in before {
            if after.get(&assignment).is_none_or(|is_leased| was_leased && !is_leased) {
                self.released.push(assignment);
            }
        }
        Some(())
    }

    /// Returns each IP in a Service's status, and whether its Lease lists that Service.
    fn assignments(&self) -> BTreeMap<(ObjectName, IpAddr), bool> {
        let mut assignments = BTreeMap::new();
        for (name, service) in &self.services {
            for ingress in &service.ingress {
                let lease = self.vip_lease(ingress.ip).filter(|lease| lease.released_at.is_none());
                assignments
                    .insert((name.clone(), ingress.ip), lease.is_some_and(|lease| lease.services.contains(name)));
            }
        }
        assignments
    }

    fn apply(&mut self, write: &Write, now: Duration) -> Option<()> {
        self.writes += 1;
        let current =
            |ip, version: &String| self.vip_lease(ip).filter(|lease| lease.resource_version == *version).cloned();
        let (ip, lease) = match write {
            Write::CreateLease { address, users } => {
                self.vip_lease(*address).is_none().then_some(())?;
                let (services, sharing_terms) = (users.services.clone(), users.sharing_terms.clone());
                (*address, VipLease { services, sharing_terms, ..VipLease::default() })
            }
            Write::UpdateLease { address, users, resource_version, .. } => {
                let (services, sharing_terms) = (users.services.clone(), users.sharing_terms.clone());
                (
                    *address,
                    VipLease { services, sharing_terms, released_at: None, ..current(*address, resource_version)? },
                )
            }
            Write::ReleaseLease { address, released_at, resource_version } => {
                (*address, VipLease { released_at: Some(*released_at), ..current(*address, resource_version)? })
            }
            Write::DeleteLease { address, resource_version } => {
                current(*address, resource_version)?;
                self.delete_leases(|lease| matches!(lease, Lease::Vip { ip, .. } if ip == address));
                return Some(());
            }
            _ => return self.write_status(write, now),
        };
        self.put_lease(names::vip_lease(ip), Lease::Vip { ip, lease });
        Some(())
    }

    fn write_status(&mut self, write: &Write, now: Duration) -> Option<()> {
        match write {
            Write::SetService { service: name, uid, resource_version, status } => {
                let ip_mode = Some(status.ip_mode.name().to_owned());
                let ingress = status.addresses.iter().map(|ip| Ingress { ip: *ip, ip_mode: ip_mode.clone() }).collect();
                let conditions = [
                    Some(status.condition.clone()),
                    status.conflict.clone(),
                    status.announced.clone(),
                    status.ignored.clone(),
                    status.unreachable.clone(),
                ];
                let unix_time = Some((BOOT_TIME + now).as_secs() as i64);
                let stamp = |old: Condition| Condition { last_transition: old.last_transition.or(unix_time), ..old };
                let conditions = conditions.into_iter().flatten().map(stamp).collect();
                let is_current =
                    |service: &&Service| service.uid == *uid && service.resource_version == *resource_version;
                let service = self.services.get(name).filter(is_current)?.clone();
                self.put_service(name, Service { ingress, conditions, ..service });
            }
            Write::SetPool { name, status, .. } => {
                let (counts, conditions) = (Some(status.counts), status.conditions.clone());
                self.put_pool(name, Pool { counts, conditions, ..self.pools.get(name)?.clone() });
            }
            // No decision depends on the other statuses. The allocator repeats them only because no watch returns them.
            _ if self.unstored.contains(write) => self.writes -= 1,
            _ => {
                self.unstored.insert(0, write.clone());
                self.unstored.truncate(UNSTORED_STATUSES);
            }
        }
        Some(())
    }

    /// Returns an IP address that appears in the status of two Services that do not share it on purpose.
    pub(crate) fn duplicate_address(&self) -> Option<IpAddr> {
        let mut assigned = BTreeMap::new();
        for service in self.services.values() {
            let is_shared = service.annotations.contains_key(names::SHARING_KEY_ANNOTATIONS[0]);
            for ingress in &service.ingress {
                if assigned.insert(ingress.ip, is_shared).is_some_and(|was_shared| !(was_shared && is_shared)) {
                    return Some(ingress.ip);
                }
            }
        }
        None
    }
}
