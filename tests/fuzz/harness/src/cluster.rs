//! A cluster with two nodes and one Service, as the agent on `n1` sees it. Targets add what they have parsed, and run the
//! driver on the result.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use announcer_core::{
    ipam::{self, IpamPlan, IpamSettings},
    names,
    state::{
        AllocatorLease, Block, CiliumSettings, CiliumXdp, ClusterState, DhcpServer, Family, Ingress, Lease, Link,
        LinkReport, Mac, Moment, Node, NodeReport, ObjectName, Policy, Pool, Protocol, Service, ServicePort,
        SliceEndpoints, StateEvent, VipLease, WatchUpdate::Replace, event::LinkTable,
    },
};
use announcer_node::{
    driver::{Action, AllocationRun, Driver, Input, Platform, Settings},
    map_sync::{MapSync, MemoryJournal, MemoryStore},
};
use ipnet::IpNet;

pub(crate) const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 200));
pub(crate) const UNIX_TIME: i64 = 1_800_000_000;
pub(crate) const NOW: Moment = Moment(Duration::from_secs(1_000));

/// Returns the driver of an agent that has only listed its interfaces.
pub(crate) fn starting() -> Driver<FuzzPlatform> {
    let settings = Settings {
        node_name: "n1".to_owned(),
        datapath_timeout: Duration::from_secs(600),
        detection_time: Duration::from_millis(300),
        ..Settings::default()
    };
    let maps = MapSync::open(MemoryStore::default(), MemoryJournal::default()).expect("the maps are in memory");
    let mut driver = Driver::new(settings, maps, FuzzPlatform { now: NOW, allocation: None });
    let LinkReport { name, mac, addresses, up, mtu, .. } = interface(1);
    let link = Link { name: name.clone(), index: 2, mac, addresses, up, mtu, ..Link::default() };
    driver.handle(
        Input::State(StateEvent::Links(LinkTable { links: [(name, link)].into(), ..LinkTable::default() })),
        NOW,
    );
    driver
}

/// Returns the driver of the allocator, after its initial sync. The Service `web` has the address [`VIP`].
pub(crate) fn synced() -> Driver<FuzzPlatform> {
    let node = |name: &str| (name.to_owned(), Node { ready: true, ..Node::default() });
    let web = Service { ingress: vec![Ingress { ip: VIP, ip_mode: Some("VIP".to_owned()) }], ..service("web") };
    let vip =
        VipLease { services: [name("web")].into(), holder: Some("n2".to_owned()), term: 3, ..VipLease::default() };
    let allocator = AllocatorLease { holder: Some("n1".to_owned()), ..AllocatorLease::default() };
    let leases = vec![
        heartbeat("n1", report(1)),
        heartbeat("n2", report(2)),
        (names::vip_lease(VIP), Lease::Vip { ip: VIP, lease: vip }),
        (names::ALLOCATOR_LEASE.to_owned(), Lease::Allocator(allocator)),
    ];
    let block = |text| {
        let cidr = net(text);
        Block { first: cidr.network(), last: cidr.broadcast(), cidr: Some(cidr) }
    };
    let pool = Pool { max_addresses: 32, ..Pool::default() };
    let lan =
        Pool { blocks: vec![block("192.0.2.192/27"), block("2001:db8::100/120")], auto_assign: true, ..pool.clone() };
    let dhcp = Pool { dhcp: Some(DhcpServer::default()), ..pool };
    let policy = Policy { load_balancer_ips: true, external_ips: true, ..Policy::default() };
    let mut driver = starting();
    for event in [
        StateEvent::Cluster("uid".to_owned()),
        StateEvent::Nodes(Replace(vec![node("n1"), node("n2")])),
        StateEvent::Pools(Replace(vec![("lan".to_owned(), lan), ("dhcp".to_owned(), dhcp)])),
        StateEvent::Policies(Replace(vec![("all".to_owned(), policy)])),
        StateEvent::CiliumPools(Replace(Vec::new())),
        StateEvent::CiliumPolicies(Replace(Vec::new())),
        StateEvent::BgpClusterConfigs(Replace(vec![("home".to_owned(), Default::default())])),
        StateEvent::BgpPeerConfigs(Replace(vec![("router".to_owned(), Default::default())])),
        StateEvent::BgpAdvertisements(Replace(Vec::new())),
        StateEvent::CiliumBgpClusterConfigs(Replace(Vec::new())),
        StateEvent::CiliumBgpPeerConfigs(Replace(Vec::new())),
        StateEvent::CiliumBgpAdvertisements(Replace(Vec::new())),
        StateEvent::Leases(Replace(leases)),
        StateEvent::EndpointSlices(Replace(vec![(name("web-1"), slice())])),
        StateEvent::Services(Replace(vec![(name("web"), web)])),
    ] {
        driver.handle(Input::State(event), NOW);
    }
    driver
}

/// Returns an EndpointSlice of the Service `web`, with one pod on each node.
fn slice() -> SliceEndpoints {
    let endpoint = |node: u8| announcer_core::state::Endpoint {
        port_name: String::new(),
        protocol: Protocol::Tcp,
        ip: [10, 0, node, 1].into(),
        port: 8_080,
        node: Some(format!("n{node}")),
        pod: None,
        ready: true,
        serving: true,
        terminating: false,
    };
    SliceEndpoints::of(name("web"), vec![endpoint(1), endpoint(2)])
}

/// Runs one reconcile, and returns the allocator's plan.
pub(crate) fn reconcile(driver: &mut Driver<FuzzPlatform>) -> IpamPlan {
    let now = Moment(NOW.0 + Duration::from_secs(1));
    driver.platform_mut().now = now;
    // The first reconcile waits for Cilium's settings.
    if driver.state().objects.cilium.xdp == CiliumXdp::Unknown {
        let cilium = CiliumSettings { xdp: CiliumXdp::Unused, ..driver.state().objects.cilium.clone() };
        driver.handle(Input::State(StateEvent::Cilium(cilium)), now);
    }
    driver.poll(now);
    if let Some(run) = driver.platform_mut().allocation.take() {
        driver.handle(Input::Allocated { result: run.compute(), started: now, took: Duration::ZERO }, now);
    }
    ipam::plan(driver.state(), &IpamSettings { unix_time: UNIX_TIME, ..IpamSettings::default() })
}

pub(crate) fn name(name: &str) -> ObjectName {
    ObjectName { namespace: "shop".to_owned(), name: name.to_owned() }
}

pub(crate) fn net(text: &str) -> IpNet {
    text.parse().expect("the text is a CIDR")
}

/// Returns a LoadBalancer Service with one port and no address.
pub(crate) fn service(uid: &str) -> Service {
    Service {
        uid: uid.to_owned(),
        load_balancer: true,
        class: Some(names::CLASS.to_owned()),
        families: vec![Family::V4],
        ports: vec![ServicePort { name: String::new(), protocol: Protocol::Tcp, port: 80, node_port: None }],
        ..Service::default()
    }
}

pub(crate) fn heartbeat(node: &str, report: NodeReport) -> (String, Lease) {
    let (resource_version, renew_time) = ("1".to_owned(), "1".to_owned());
    (names::node_lease(node), Lease::Node { node: node.to_owned(), resource_version, renew_time, report })
}

/// Returns the report of the ready node with this number.
pub(crate) fn report(node: u8) -> NodeReport {
    NodeReport { ready: true, links: vec![interface(node)], ..NodeReport::default() }
}

fn interface(node: u8) -> LinkReport {
    let addresses = vec![net(&format!("192.0.2.{node}/24")), net(&format!("2001:db8::{node}/64"))];
    let mac = Mac([2, 0, 0, 0, 0, node]);
    LinkReport { name: "eth0".to_owned(), mac, addresses, up: true, mtu: 1_500, prefixes: Vec::new() }
}

/// A node that carries out no action other than IP allocation.
pub(crate) struct FuzzPlatform {
    now: Moment,
    allocation: Option<Box<AllocationRun>>,
}

impl Platform for FuzzPlatform {
    type Store = MemoryStore;

    const IS_SIMULATED: bool = true;

    fn now(&self) -> Moment {
        self.now
    }

    fn uptime(&self) -> Duration {
        self.now.0
    }

    fn unix_time(&self) -> Duration {
        Duration::from_secs(UNIX_TIME.unsigned_abs())
    }

    fn perform(&mut self, action: Action, _: &ClusterState) {
        if let Action::Allocate(run) = action {
            self.allocation = Some(run);
        }
    }
}
