//! Checks the plan's invariant after random events. Any Lease may list any Services, so Services have several VIPs and
//! share them.

use std::time::Duration;

use proptest::{bool::weighted, collection::vec, option, prelude::*, sample::select};

use super::*;
use crate::{
    election::fixtures::{self, NodeCount, Vip, at, endpoint, node, port, service, state},
    names,
    plan::PlanOptions,
    state::{
        AllocatorLease, BgpPeerConfig, Block, DatapathHealth, Endpoint, Family, Ingress, Kind, Lease, Liveness,
        NodeReport, Policy, Pool, Protocol, Service, ServicePort, SliceEndpoints, StateEvent, TrafficPolicy, VipLease,
        WatchUpdate,
    },
};

const NODES: usize = 3;
const SERVICES: usize = 3;
const VIPS: usize = 5;
/// The index of the only IPv6 VIP.
const IPV6_VIP: usize = VIPS - 1;

/// Returns the VIP with the index `n`. The index [`VIPS`] yields an IP that has no Lease.
fn vip(n: usize) -> IpAddr {
    if n == IPV6_VIP { "2001:db8::4".parse().unwrap() } else { fixtures::vip(n) }
}

/// Returns the report of node `n`, which has an IP of each family.
fn report(n: usize) -> NodeReport {
    let mut report = fixtures::report(n);
    report.links[0].addresses.push(format!("2001:db8::20{n}/64").parse().unwrap());
    report
}

/// A change in the cluster. Services, VIPs and nodes are given by their index.
#[derive(Debug, Clone)]
enum Change {
    Service(usize, Option<Box<Service>>),
    Slice(usize, Option<Vec<Endpoint>>),
    /// Writes a VIP's Lease with these Services.
    Allocate(usize, BTreeSet<usize>),
    DeleteLease(usize),
    /// Lists the Leases again, without the one of this VIP.
    ListLeases(usize),
    /// Lists the Services again, without this one.
    ListServices(usize),
    /// A node claims a VIP.
    Claim {
        vip: usize,
        node: usize,
    },
    /// The VIP's Lease records its leader.
    Record(usize),
    /// The failure detector declares this node dead, and the others alive.
    Fail(usize),
    RenewLeases,
    Pool {
        last: usize,
    },
    Policy {
        fail_back: bool,
        load_balancer_ips: bool,
    },
    Advertisement {
        length: Option<u8>,
        max_nodes: Option<usize>,
        only_with_endpoints: bool,
    },
    Bfd(bool),
    /// Whether the Maglev tables of n2 may be missing.
    Unsynced(bool),
    /// Whether the driver withholds this VIP, because another host may be using it.
    Withhold(usize, bool),
    Wait(Duration),
}

/// The state and the plan of n0.
struct Agent {
    state: ClusterState,
    plan: Plan,
    unsynced: BTreeSet<String>,
    withheld: BTreeSet<IpAddr>,
    now: Moment,
}

impl Agent {
    fn new() -> Self {
        let now = at(100);
        let vips = [Vip::with_leader(0), Vip::with_leader(1)];
        let mut state = state(NodeCount(NODES), &vips, now);
        state.objects.listed_kinds.extend(Kind::REQUIRED.into_iter().chain(Kind::BGP));
        state.objects.bgp = bgp::tests::cluster("n1", 0).0.objects.bgp;
        state.objects.bgp.clusters.get_mut("home").unwrap().peers[0].config = Some("router".to_owned());
        state.objects.bgp.peers.insert("router".to_owned(), BgpPeerConfig::default());
        for (n, node) in state.objects.nodes.values_mut().enumerate() {
            node.pod_cidrs = vec![format!("10.244.{n}.0/24").parse().unwrap()];
        }
        (0..vips.len()).for_each(|n| state.objects.services.get_mut(&service(n)).unwrap().uid = service(n).name);
        state.host.links.get_mut("eth0").unwrap().addresses = report(0).links.remove(0).addresses;
        let mut agent =
            Self { state, plan: Plan::default(), unsynced: BTreeSet::new(), withheld: BTreeSet::new(), now };
        agent.apply(Change::RenewLeases);
        agent
    }

    fn apply(&mut self, change: Change) {
        for event in self.events(change) {
            self.state.apply(event, self.now);
        }
    }

    fn events(&mut self, change: Change) -> Vec<StateEvent> {
        let objects = &self.state.objects;
        let write = |(name, lease)| StateEvent::Leases(WatchUpdate::Apply(name, lease));
        let event = match change {
            Change::Service(n, Some(spec)) => {
                let health_check_node_port = Some(31_000 + n as u16);
                let spec = Service { uid: service(n).name, health_check_node_port, ..*spec };
                StateEvent::Services(WatchUpdate::Apply(service(n), spec))
            }
            Change::Service(n, None) => StateEvent::Services(WatchUpdate::Delete(service(n))),
            Change::Slice(n, Some(endpoints)) => {
                StateEvent::EndpointSlices(WatchUpdate::Apply(service(n), SliceEndpoints::of(service(n), endpoints)))
            }
            Change::Slice(n, None) => StateEvent::EndpointSlices(WatchUpdate::Delete(service(n))),
            Change::Allocate(n, services) => {
                let old = objects.vip_leases.get(&vip(n)).cloned().unwrap_or_default();
                write(vip_lease(vip(n), VipLease { services: services.into_iter().map(service).collect(), ..old }))
            }
            Change::DeleteLease(n) => StateEvent::Leases(WatchUpdate::Delete(names::vip_lease(vip(n)))),
            Change::ListLeases(n) => {
                let kept = objects.vip_leases.iter().filter(|(ip, _)| **ip != vip(n));
                let kept = kept.map(|(ip, lease)| vip_lease(*ip, lease.clone()));
                StateEvent::Leases(WatchUpdate::Replace(kept.chain(self.renewed_leases()).collect()))
            }
            Change::ListServices(n) => {
                let kept = objects.services.iter().filter(|(name, _)| **name != service(n));
                StateEvent::Services(WatchUpdate::Replace(
                    kept.map(|(name, spec)| (name.clone(), spec.clone())).collect(),
                ))
            }
            Change::Claim { vip: n, node: by } => {
                StateEvent::LeaderClaimed { vip: vip(n), node: node(by), term: self.state.leader(vip(n)).term + 1 }
            }
            Change::Record(n) => {
                let (Some(old), leader) = (objects.vip_leases.get(&vip(n)), self.state.leader(vip(n))) else {
                    return Vec::new();
                };
                write(vip_lease(
                    vip(n),
                    VipLease { holder: leader.node.map(str::to_owned), term: leader.term, ..old.clone() },
                ))
            }
            Change::Fail(dead) => {
                let liveness = |n| if n == dead { Liveness::Dead } else { Liveness::Alive };
                let health = |n| (node(n), DatapathHealth { liveness: liveness(n), ..DatapathHealth::default() });
                StateEvent::Datapaths((1..NODES).map(health).collect())
            }
            Change::RenewLeases => return self.renewed_leases().into_iter().map(write).collect(),
            Change::Pool { last } => {
                let blocks = vec![Block { first: vip(0), last: vip(last), cidr: None }];
                StateEvent::Pools(WatchUpdate::Apply("lan".to_owned(), Pool { blocks, ..Pool::default() }))
            }
            Change::Policy { fail_back, load_balancer_ips } => {
                let policy = Policy { fail_back, load_balancer_ips, ..Policy::default() };
                StateEvent::Policies(WatchUpdate::Apply("all".to_owned(), policy))
            }
            Change::Advertisement { length, max_nodes, only_with_endpoints } => {
                let mut object = objects.bgp.advertisements["services"].clone();
                let entry = &mut object.services[0];
                entry.aggregation = length.map(|length| (Family::V4, length)).into_iter().collect();
                (entry.max_nodes, entry.only_with_endpoints) = (max_nodes, only_with_endpoints);
                StateEvent::BgpAdvertisements(WatchUpdate::Apply("services".to_owned(), object))
            }
            Change::Bfd(bfd) => StateEvent::BgpPeerConfigs(WatchUpdate::Apply(
                "router".to_owned(),
                BgpPeerConfig { bfd, ..BgpPeerConfig::default() },
            )),
            Change::Unsynced(is_unsynced) => {
                self.unsynced = is_unsynced.then(|| node(2)).into_iter().collect();
                return Vec::new();
            }
            Change::Withhold(n, is_withheld) => {
                self.withheld.remove(&vip(n));
                self.withheld.extend(is_withheld.then(|| vip(n)));
                self.state.pending.vips.insert(vip(n));
                return Vec::new();
            }
            Change::Wait(time) => {
                self.now = self.now + time;
                return Vec::new();
            }
        };
        vec![event]
    }

    /// Returns the heartbeat Leases and the allocator Lease.
    fn renewed_leases(&self) -> Vec<(String, Lease)> {
        let renew_time = || format!("{:?}", self.now);
        let heartbeat = |n| {
            let lease = Lease::Node {
                node: node(n),
                report: report(n),
                resource_version: String::new(),
                renew_time: renew_time(),
            };
            (names::node_lease(&node(n)), lease)
        };
        let allocator =
            AllocatorLease { holder: Some(node(1)), renew_time: Some(renew_time()), ..AllocatorLease::default() };
        (0..NODES).map(heartbeat).chain([(names::ALLOCATOR_LEASE.to_owned(), Lease::Allocator(allocator))]).collect()
    }

    /// Reconciles, and claims the VIPs that this node takes over, until nothing is pending.
    fn settle(&mut self) {
        for _ in 0..10 {
            let before = self.plan.forwarding.clone();
            self.plan.resolve(&mut self.state, self.now);
            let settings = ElectionSettings::default();
            let withholds = |vip, _: &VipDecision| self.withheld.contains(&vip);
            let options = PlanOptions { unsynced: &self.unsynced, withholds: &withholds, ..options(&settings) };
            let batch = self.plan.update(&mut self.state, options, self.now);
            for vip in (0..VIPS).map(vip).filter(|vip| !batch.vips.contains(vip)) {
                let after = &self.plan.forwarding;
                let is_same =
                    before.vips.get(&vip) == after.vips.get(&vip) && before.backends_of(vip).eq(after.backends_of(vip));
                assert!(is_same, "{vip} has changed, but is not in the batch");
            }
            for (vip, decision) in self.plan.election.of(&batch.vips).filter(|(_, decision)| decision.take_over.is_ok())
            {
                self.state.observe_claim(*vip, &node(0), decision.term, self.now);
            }
            if self.state.pending.is_empty() {
                return;
            }
        }
        panic!("still pending: {:?}", self.state.pending);
    }

    fn verify(&self) -> Result<(), TestCaseError> {
        let settings = ElectionSettings::default();
        let withholds = |vip, _: &VipDecision| self.withheld.contains(&vip);
        let options = PlanOptions { unsynced: &self.unsynced, withholds: &withholds, ..options(&settings) };
        self.plan.verify(&self.state, options, self.now).map_err(TestCaseError::fail)?;
        for (frontend, backend) in &self.plan.forwarding.services {
            let mut nodes = self.state.objects.endpoint_addresses(&backend.service).filter_map(|(_, node)| node);
            let is_unsynced = nodes.any(|node| self.unsynced.contains(node));
            prop_assert_eq!(self.plan.forwarding.unsynced_frontends.contains(frontend), is_unsynced);
        }
        Ok(())
    }
}

fn vip_lease(ip: IpAddr, lease: VipLease) -> (String, Lease) {
    (names::vip_lease(ip), Lease::Vip { ip, lease })
}

prop_compose! {
    /// With 2,100 ports, a Service is not admitted.
    fn any_service()(
        ports in prop_oneof![10 => Just(80..81), 10 => Just(81..83), 1 => Just(1..2_101)],
        (load_balancer, is_local, is_proxy) in (weighted(0.9), any::<bool>(), weighted(0.3)),
        published in vec(0..VIPS, 0..VIPS),
        annotation in option::of(select(&[
            (names::FORWARDING_ANNOTATION, "passthrough"),
            (names::PORTS_ANNOTATION, "all"),
            (names::EGRESS_ANNOTATION, "true"),
        ][..])),
    ) -> Box<Service> {
        let ingress = |n| Ingress { ip: vip(n), ip_mode: is_proxy.then(|| "Proxy".to_owned()) };
        Box::new(Service {
            load_balancer,
            ports: ports.map(|number| ServicePort { port: number, ..port(Protocol::Tcp) }).collect(),
            traffic_policy: if is_local { TrafficPolicy::Local } else { TrafficPolicy::Cluster },
            ingress: published.into_iter().map(ingress).collect(),
            annotations: annotation.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
            ..Service::default()
        })
    }
}

prop_compose! {
    /// The IP is in a pod CIDR, outside them, that of the router or of a node, or an IPv6 address. The last node does
    /// not run announcer.
    fn any_endpoint()(on in 0..=NODES, pod in 1..4_u8, place in 0..10, is_ready in weighted(0.8)) -> Endpoint {
        let ip = match place {
            0 => IpAddr::from([192, 0, 2, 254]),
            1 => IpAddr::from([192, 0, 2, 202]),
            2 | 3 => IpAddr::from([172, 20, 0, pod]),
            4 | 5 => IpAddr::from([0xfd00, on as u16, 0, 0, 0, 0, 0, pod.into()]),
            _ => IpAddr::from([10, 244, on as u8, pod]),
        };
        Endpoint { ip, ..endpoint(Some(on), is_ready) }
    }
}

fn any_change() -> impl Strategy<Value = Change> {
    let advertisement = (option::of(select(&[24_u8, 31][..])), option::of(1..3_usize), any::<bool>());
    prop_oneof![
        5 => (0..SERVICES, option::weighted(0.8, any_service())).prop_map(|(n, spec)| Change::Service(n, spec)),
        6 => (0..SERVICES, option::weighted(0.8, vec(any_endpoint(), 0..4))).prop_map(|(n, all)| Change::Slice(n, all)),
        5 => (0..VIPS, vec(0..SERVICES, 0..3)).prop_map(|(n, users)| Change::Allocate(n, users.into_iter().collect())),
        2 => (0..VIPS).prop_map(Change::DeleteLease),
        1 => (0..=VIPS).prop_map(Change::ListLeases),
        1 => (0..=SERVICES).prop_map(Change::ListServices),
        2 => (0..VIPS, 1..NODES).prop_map(|(vip, node)| Change::Claim { vip, node }),
        3 => (0..VIPS).prop_map(Change::Record),
        2 => (0..NODES).prop_map(Change::Fail),
        3 => Just(Change::RenewLeases),
        1 => (0..IPV6_VIP).prop_map(|last| Change::Pool { last }),
        1 => (weighted(0.7), weighted(0.8)).prop_map(|(fail_back, load_balancer_ips)| Change::Policy { fail_back, load_balancer_ips }),
        1 => advertisement.prop_map(|(length, max_nodes, only_with_endpoints)| Change::Advertisement { length, max_nodes, only_with_endpoints }),
        1 => any::<bool>().prop_map(Change::Bfd),
        1 => any::<bool>().prop_map(Change::Unsynced),
        2 => (0..VIPS, any::<bool>()).prop_map(|(n, is_withheld)| Change::Withhold(n, is_withheld)),
        3 => any_time().prop_map(Change::Wait),
    ]
}

fn any_time() -> impl Strategy<Value = Duration> {
    prop_oneof![6 => 0..1_500_u64, 1 => 0..35_000_u64].prop_map(Duration::from_millis)
}

proptest! {
    /// After each batch, some time passes without an event. Only [`Plan::next_check`] causes a reconcile in that time.
    #[test]
    fn planning_all_vips_again_changes_nothing(batches in vec((vec(any_change(), 1..5), any_time()), 1..16)) {
        let mut agent = Agent::new();
        for (changes, idle) in batches {
            changes.into_iter().for_each(|change| agent.apply(change));
            agent.settle();
            agent.verify()?;
            let end = agent.now + idle;
            while let Some(due) = agent.plan.next_check(&agent.state, &ElectionSettings::default(), agent.now).filter(|due| *due <= end) {
                prop_assert!(agent.now < due);
                agent.now = due;
                agent.settle();
            }
            agent.now = end;
            agent.verify()?;
        }
    }
}
