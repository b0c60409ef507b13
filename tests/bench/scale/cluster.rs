//! A synthetic cluster: Services with one VIP each and endpoints spread across the nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use announcer_core::state::{
    CiliumSettings, CiliumXdp, Endpoint, EndpointConditions, Family, Link, LinkReport, Node, NodeReport, ObjectName,
    Policy, Protocol, Service, ServicePort, SliceEndpoints, VipLease,
    endpoint_slices::{SliceEndpoint, SlicePort},
    event::{Lease, LinkTable, StateEvent, WatchUpdate},
};
use ipnet::IpNet;

use crate::support::lab::{node_address, node_mac};

/// Number of endpoints per Service.
const ENDPOINTS: u32 = 10;
/// Number of pods per node: the kubelet's default `maxPods`.
const PODS: u32 = 110;
/// Number of distinct target ports that the Services use on each pod.
const PORTS: u16 = 10;
/// Number of ports of the large Service. With its pods, it is just within the limit for endpoints.
pub(super) const LARGE_PORTS: u16 = 2_000;
const LARGE_PODS: u8 = 16;
/// Prefix length of the LAN, large enough for all VIPs and nodes.
const PREFIX: u8 = 15;

pub(super) struct Cluster {
    pub(super) nodes: u8,
    pub(super) services: u32,
}

fn node(number: u8) -> String {
    format!("n{number}")
}

pub(super) fn service(number: u32) -> ObjectName {
    ObjectName { namespace: format!("team-{}", number % 100), name: format!("service-{number}") }
}

fn slice(service: &ObjectName) -> ObjectName {
    ObjectName { namespace: service.namespace.clone(), name: format!("{}-x7k2p", service.name) }
}

fn vip(number: u32) -> IpAddr {
    Ipv4Addr::from_bits(Ipv4Addr::new(10, 24, 0, 1).to_bits() + number).into()
}

fn on_lan(address: Ipv4Addr) -> IpNet {
    IpNet::new_assert(address.into(), PREFIX)
}

/// Returns `link` with the first node's address in the synthetic cluster. That cluster uses a larger subnet, so that
/// all VIPs and nodes fit.
pub(super) fn widened(link: Link) -> Link {
    Link { addresses: vec![on_lan(node_address(1))], ..link }
}

impl Cluster {
    pub(super) fn endpoints(&self) -> usize {
        self.services as usize * ENDPOINTS as usize
    }

    /// Builds a Service's EndpointSlice, with pods placed pseudo-randomly.
    pub(super) fn slice(&self, number: u32) -> (ObjectName, SliceEndpoints) {
        let service = service(number);
        let pods = u32::from(self.nodes) * PODS;
        let mut chosen = BTreeSet::new();
        let mut mixed = number;
        while chosen.len() < ENDPOINTS.min(pods) as usize {
            mixed = (mixed ^ mixed >> 15).wrapping_mul(0x2C1B_3C6D).wrapping_add(0x9E37_79B9);
            chosen.insert((mixed >> 8) % pods);
        }
        let endpoint = |pod: u32| {
            let on = (pod / PODS) as u8 + 1;
            Endpoint {
                port_name: "http".into(),
                protocol: Protocol::Tcp,
                ip: Ipv4Addr::new(10, 244, on, (pod % PODS) as u8 + 2).into(),
                port: 8_080 + number as u16 % PORTS,
                node: Some(node(on)),
                pod: None,
                ready: true,
                serving: true,
                terminating: false,
            }
        };
        (slice(&service), SliceEndpoints::of(service, chosen.into_iter().map(endpoint).collect()))
    }

    fn service(&self, number: u32) -> (ObjectName, Service) {
        let port = ServicePort { name: "http".into(), protocol: Protocol::Tcp, port: 80, node_port: None };
        let service = Service {
            uid: format!("5d9c1c1e-0000-4000-8000-{number:012}"),
            resource_version: number.to_string(),
            labels: BTreeMap::from([("app".to_owned(), format!("service-{number}"))]),
            load_balancer: true,
            has_selector: true,
            families: vec![Family::V4],
            ports: vec![port],
            ..Service::default()
        };
        (self::service(number), service)
    }

    fn node(&self, number: u8) -> (String, Node) {
        let pods = IpNet::new_assert(Ipv4Addr::new(10, 244, number, 0).into(), 24);
        let addresses = vec![node_address(number).into()];
        (node(number), Node { addresses, pod_cidrs: vec![pods], ready: true, ..Node::default() })
    }

    fn heartbeat(&self, number: u8) -> (String, Lease) {
        let link = LinkReport {
            mtu: 1_500,
            name: "eth0".into(),
            mac: node_mac(number),
            addresses: vec![on_lan(node_address(number))],
            up: true,
            prefixes: Vec::new(),
        };
        let node = node(number);
        let facts = NodeReport { ready: true, links: vec![link], ..NodeReport::default() };
        (
            format!("node-{node}"),
            Lease::Node { node, resource_version: "1".into(), renew_time: "1".into(), report: facts },
        )
    }

    fn claim(&self, number: u32) -> (String, Lease) {
        let claim = VipLease {
            resource_version: "1".into(),
            services: [service(number)].into(),
            holder: Some(node((number % u32::from(self.nodes)) as u8 + 1)),
            term: 1,
            ..VipLease::default()
        };
        (format!("vip-{number}"), Lease::Vip { ip: vip(number), lease: claim })
    }

    /// Returns the events that change the first Service's port. They also remove an endpoint, so the reconcile is not
    /// debounced.
    pub(super) fn change_spec(&self) -> Vec<StateEvent> {
        let ((name, mut service), (slice_name, mut slice)) = (self.service(0), self.slice(0));
        service.ports[0].port += 1;
        slice.endpoints.remove(0);
        vec![
            StateEvent::Services(WatchUpdate::Apply(name, service)),
            StateEvent::EndpointSlices(WatchUpdate::Apply(slice_name, slice)),
        ]
    }

    /// Returns the events that add a large Service. The last one replaces a pod, so the reconcile is not debounced.
    pub(super) fn add_large_service(&self) -> Vec<StateEvent> {
        let (name, mut service) = self.service(self.services);
        service.ports = (1..=LARGE_PORTS)
            .map(|port| ServicePort { name: format!("p{port}"), protocol: Protocol::Tcp, port, node_port: None })
            .collect();
        let (lease_name, lease) = self.claim(self.services);
        vec![
            StateEvent::Services(WatchUpdate::Apply(name, service)),
            StateEvent::Leases(WatchUpdate::Apply(lease_name, lease)),
            self.large_slice(0),
            self.large_slice(1),
        ]
    }

    /// Returns the large Service's EndpointSlice after a pod on the first node has been replaced `replacements` times.
    pub(super) fn large_slice(&self, replacements: u8) -> StateEvent {
        let ports = (1..=LARGE_PORTS).map(|port| SlicePort { name: format!("p{port}"), protocol: Protocol::Tcp, port });
        let endpoints = (0..LARGE_PODS).map(|pod| {
            let on = pod % self.nodes + 1;
            let host = if pod == 0 { 200 + replacements } else { 150 + pod };
            let conditions = EndpointConditions::new(Some(true), None, None);
            SliceEndpoint { ip: Ipv4Addr::new(10, 244, on, host).into(), node: Some(node(on)), pod: None, conditions }
        });
        let contents =
            SliceEndpoints { service: service(self.services), ports: ports.collect(), endpoints: endpoints.collect() };
        StateEvent::EndpointSlices(WatchUpdate::Apply(slice(&contents.service), contents))
    }

    /// Returns the initial list events for all watches.
    pub(super) fn lists(&self, own: Link) -> Vec<StateEvent> {
        let nodes = || 1..=self.nodes;
        let services = || 0..self.services;
        let policy = Policy { load_balancer_ips: true, ..Policy::default() };
        let links = LinkTable {
            addresses: own.addresses.iter().map(IpNet::addr).collect(),
            links: BTreeMap::from([(own.name.clone(), own)]),
            ..LinkTable::default()
        };
        vec![
            StateEvent::Cluster("a-cluster-of-its-own".into()),
            StateEvent::Cilium(CiliumSettings { xdp: CiliumXdp::Unused, ..CiliumSettings::default() }),
            StateEvent::Links(links),
            StateEvent::Nodes(WatchUpdate::Replace(nodes().map(|number| self.node(number)).collect())),
            StateEvent::Pools(WatchUpdate::Replace(Vec::new())),
            StateEvent::Policies(WatchUpdate::Replace(vec![("all".to_owned(), policy)])),
            StateEvent::CiliumPools(WatchUpdate::Replace(vec![])),
            StateEvent::CiliumPolicies(WatchUpdate::Replace(vec![])),
            StateEvent::Leases(WatchUpdate::Replace(
                nodes()
                    .map(|number| self.heartbeat(number))
                    .chain(services().map(|number| self.claim(number)))
                    .collect(),
            )),
            StateEvent::Services(WatchUpdate::Replace(services().map(|number| self.service(number)).collect())),
            StateEvent::EndpointSlices(WatchUpdate::Replace(services().map(|number| self.slice(number)).collect())),
        ]
    }
}
