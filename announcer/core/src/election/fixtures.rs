//! Cluster state fixtures for the election tests.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use crate::state::{
    AttachMode, ClusterState, Endpoint, Heartbeat, Link, LinkReport, Mac, Moment, Node, NodeReport, ObjectName, Policy,
    Protocol, Service, ServicePort, SliceEndpoints, StateEvent, VipLease, WatchUpdate,
};

/// The number of nodes in a test cluster. The fixtures refer to a node by its index, starting at 0.
#[derive(Debug, Clone, Copy)]
pub(crate) struct NodeCount(pub(crate) usize);

/// A VIP of a test cluster, with its own Service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Vip {
    /// The node that holds the VIP's Lease.
    pub(crate) leader: Option<usize>,
}

/// A VIP whose Service has an EndpointSlice.
#[derive(Debug, Clone, Copy)]
pub(super) struct VipWithPods<'a> {
    pub(super) vip: Vip,
    /// The node of each ready pod.
    pub(super) pod_nodes: &'a [usize],
}

impl Vip {
    pub(crate) fn with_leader(node: usize) -> Self {
        Self { leader: Some(node) }
    }

    pub(crate) fn without_leader() -> Self {
        Self { leader: None }
    }

    pub(super) fn and_pods_on(self, pod_nodes: &[usize]) -> VipWithPods<'_> {
        VipWithPods { vip: self, pod_nodes }
    }
}

pub(crate) fn at(seconds: u64) -> Moment {
    Moment(Duration::from_secs(seconds))
}

pub(crate) fn node(n: usize) -> String {
    format!("n{n}")
}

pub(crate) fn vip(n: usize) -> IpAddr {
    IpAddr::from([192, 0, 2, u8::try_from(n).unwrap()])
}

pub(crate) fn service(n: usize) -> ObjectName {
    ObjectName { namespace: "shop".to_owned(), name: format!("s{n}") }
}

pub(crate) fn port(protocol: Protocol) -> ServicePort {
    ServicePort { name: String::new(), protocol, port: 80, node_port: None }
}

pub(crate) fn report(n: usize) -> NodeReport {
    let links = vec![LinkReport {
        mtu: 1_500,
        name: "eth0".to_owned(),
        mac: Mac([2, 0, 0, 0, 0, u8::try_from(n).unwrap()]),
        addresses: vec![format!("192.0.2.{}/24", 200 + n).parse().unwrap()],
        up: true,
        prefixes: Vec::new(),
    }];
    NodeReport { ready: true, links, ..NodeReport::default() }
}

pub(crate) fn vip_lease(n: usize, holder: Option<usize>, term: u64) -> VipLease {
    let services = BTreeSet::from([service(n)]);
    VipLease { resource_version: "1".to_owned(), services, holder: holder.map(node), term, ..VipLease::default() }
}

/// Builds the cluster state as seen by node 0. Each node has a heartbeat at `now`.
pub(crate) fn state(NodeCount(nodes): NodeCount, vips: &[Vip], now: Moment) -> ClusterState {
    let mut state = ClusterState::new(&node(0));
    for n in 0..nodes {
        let heartbeat = Heartbeat {
            observed: now,
            first_seen: now,
            renew_time: "1".to_owned(),
            report: report(n),
            ..Heartbeat::default()
        };
        state.membership.insert_heartbeat(node(n), heartbeat);
        state.objects.nodes.insert(node(n), Node { ready: true, ..Node::default() });
    }
    for (n, Vip { leader }) in vips.iter().enumerate() {
        state.objects.services.insert(
            service(n),
            Service { load_balancer: true, ports: vec![port(Protocol::Tcp)], ..Service::default() },
        );
        state.objects.vip_leases.insert(vip(n), vip_lease(n, *leader, u64::from(leader.is_some())));
    }
    state.objects.policies.insert("all".to_owned(), Policy { load_balancer_ips: true, ..Policy::default() });
    become_node(&mut state, 0);
    state
}

/// Switches `state` to the point of view of node `n`.
pub(super) fn become_node(state: &mut ClusterState, n: usize) {
    state.set_node_name(node(n));
    let links = state
        .membership
        .heartbeats()
        .get(&state.node_name)
        .map(|heartbeat| heartbeat.report.links.clone())
        .unwrap_or_default();
    state.host.links = links
        .into_iter()
        .map(|LinkReport { name, mac, addresses, up, .. }| {
            (
                name.clone(),
                Link {
                    name,
                    index: 2,
                    mac,
                    mtu: 1500,
                    up,
                    addresses,
                    gateways: Vec::new(),
                    attached: Some(AttachMode::Native),
                },
            )
        })
        .collect::<BTreeMap<_, _>>();
}

/// Gives Service `n` one ready endpoint on each of `nodes`, as the EndpointSlice watch would.
pub(crate) fn place_pods(state: &mut ClusterState, n: usize, nodes: &[usize], now: Moment) {
    let pod = |(index, on): (usize, &usize)| Endpoint { ip: vip(100 + index), ..endpoint(Some(*on), true) };
    set_endpoints(state, n, nodes.iter().enumerate().map(pod).collect(), now);
}

pub(super) fn set_endpoints(state: &mut ClusterState, n: usize, endpoints: Vec<Endpoint>, now: Moment) {
    let slice = SliceEndpoints::of(service(n), endpoints);
    state.apply(StateEvent::EndpointSlices(WatchUpdate::Apply(service(n), slice)), now);
}

pub(crate) fn endpoint(on_node: Option<usize>, serving: bool) -> Endpoint {
    Endpoint {
        port_name: String::new(),
        protocol: Protocol::Tcp,
        ip: vip(100 + on_node.unwrap_or(99)),
        port: 80,
        node: on_node.map(node),
        pod: None,
        ready: serving,
        serving,
        terminating: false,
    }
}

/// Gives Service `n` an SCTP port, so that kube-proxy or Cilium forwards its traffic instead of the datapath
/// (passthrough mode).
pub(super) fn use_passthrough(state: &mut ClusterState, n: usize) {
    state.objects.services.get_mut(&service(n)).unwrap().ports = vec![port(Protocol::Tcp), port(Protocol::Sctp)];
}
