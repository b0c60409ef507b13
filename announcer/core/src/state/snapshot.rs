//! A *snapshot* is the last known [`ClusterState`], saved in the run directory. It lets the agent restart while the API
//! server is unreachable.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{
    BgpObjects, CiliumSettings, CiliumXdp, ClusterState, Node, ObjectName, Policy, Pool, Service, SliceEndpoints,
    event::{Lease, StateEvent, WatchUpdate},
};
use crate::names;

/// Identifies the encoding, which has no field names. A build from source has the version of the previous release, so
/// increment the suffix when a type in the snapshot changes.
pub const FORMAT: &str = concat!(env!("CARGO_PKG_VERSION"), "/8");

/// A point-in-time copy of all watched objects.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Snapshot {
    pub(super) services: Vec<(ObjectName, Service)>,
    pub(super) slices: Vec<(ObjectName, SliceEndpoints)>,
    pub(super) nodes: Vec<(String, Node)>,
    pub(super) pools: Vec<(String, Pool)>,
    pub(super) policies: Vec<(String, Policy)>,
    /// The BGP objects, or `None` if their initial sync had not completed.
    pub(super) bgp: Option<BgpObjects>,
    cilium: CiliumSettings,
    cilium_nodes: BTreeMap<String, Vec<IpNet>>,
    pub(super) leases: Vec<(String, Lease)>,
    cluster: String,
    /// The VIP leaders that may not be recorded in their VIP's Lease yet, as (VIP, leader node, election term).
    unrecorded_leaders: Vec<(IpAddr, String, u64)>,
}

impl Snapshot {
    /// Takes a snapshot of `state`. Returns `None` if the initial sync has not completed.
    #[must_use]
    pub fn of(state: &ClusterState) -> Option<Self> {
        if !state.is_complete() {
            return None;
        }
        let cluster = state.objects.cluster_uid.clone()?;
        let slices = state.objects.slices.service_of_slice.iter().filter_map(|(name, service)| {
            Some((name.clone(), state.objects.slices.by_service.get(service)?.get(&name.name)?.clone()))
        });
        let vips = state
            .objects
            .served_vip_leases()
            .map(|(ip, lease)| (names::vip_lease(*ip), Lease::Vip { ip: *ip, lease: lease.clone() }));
        let nodes = state.membership.heartbeats().iter().map(|(node, heartbeat)| {
            let lease = Lease::Node {
                node: node.clone(),
                resource_version: heartbeat.resource_version.clone(),
                renew_time: heartbeat.renew_time.clone(),
                report: heartbeat.report.clone(),
            };
            (names::node_lease(node), lease)
        });
        let allocator = state
            .objects
            .allocator_lease
            .iter()
            .map(|lease| (names::ALLOCATOR_LEASE.to_owned(), Lease::Allocator(lease.clone())));
        Some(Self {
            services: pairs(&state.objects.services),
            slices: slices.collect(),
            nodes: pairs(&state.objects.nodes),
            pools: pairs(&state.objects.pools),
            policies: pairs(&state.objects.policies),
            cilium: state.objects.cilium.clone(),
            cilium_nodes: state.objects.cilium_nodes.clone(),
            bgp: state.objects.knows_bgp().then(|| state.objects.bgp.clone()),
            leases: vips.chain(nodes).chain(allocator).collect(),
            cluster,
            unrecorded_leaders: state
                .claims
                .unrecorded()
                .iter()
                .map(|(vip, leader)| (*vip, leader.node.clone(), leader.term))
                .collect(),
        })
    }

    /// Returns the cluster's node names, sorted.
    #[must_use]
    pub fn node_names(&self) -> Vec<&str> {
        self.nodes.iter().map(|(name, _)| name.as_str()).collect()
    }

    /// Returns the snapshot as a [`StateEvent::PreviousRun`].
    #[must_use]
    pub fn previous_run(&self) -> StateEvent {
        let leases = self.leases.iter().map(|(_, lease)| lease.clone()).collect();
        StateEvent::PreviousRun {
            leases,
            pod_cidr_source: self.cilium.pod_cidr_source.clone(),
            cilium_nodes: self.cilium_nodes.clone(),
            snapshot: self.to_bytes().into(),
        }
    }

    /// Converts the snapshot into the events that restore it in an empty `ClusterState`.
    #[must_use]
    pub fn into_events(self) -> Vec<StateEvent> {
        let claimed =
            self.unrecorded_leaders.into_iter().map(|(vip, node, term)| StateEvent::LeaderClaimed { vip, node, term });
        let (cilium_pools, pools) = by_owner(self.pools);
        let (cilium_policies, policies) = by_owner(self.policies);
        let lists = [
            StateEvent::Cluster(self.cluster),
            StateEvent::Nodes(WatchUpdate::Replace(self.nodes)),
            StateEvent::CiliumNodes(WatchUpdate::Replace(self.cilium_nodes.into_iter().collect())),
            StateEvent::Pools(pools),
            StateEvent::Policies(policies),
            StateEvent::CiliumPools(cilium_pools),
            StateEvent::CiliumPolicies(cilium_policies),
            StateEvent::Leases(WatchUpdate::Replace(self.leases)),
            StateEvent::EndpointSlices(WatchUpdate::Replace(self.slices)),
            StateEvent::Services(WatchUpdate::Replace(self.services)),
        ];
        let cilium = (self.cilium.xdp != CiliumXdp::Unknown).then_some(StateEvent::Cilium(self.cilium));
        claimed.chain(lists).chain(cilium).chain(self.bgp.into_iter().flat_map(bgp_lists)).collect()
    }

    /// Encodes the snapshot for a file. Only the same version of announcer can read it.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        // Encoding plain data into memory cannot fail.
        postcard::to_allocvec(&(FORMAT, self)).unwrap_or_default()
    }

    /// Decodes the output of [`to_bytes`](Self::to_bytes). Returns `None` if the data is truncated or has another
    /// format.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (format, rest) = postcard::take_from_bytes::<&str>(bytes).ok()?;
        if format == FORMAT { postcard::from_bytes(rest).ok() } else { None }
    }
}

/// Converts the BGP objects to watch events. The objects of announcer and those of Cilium go into separate events.
fn bgp_lists(objects: BgpObjects) -> [StateEvent; 6] {
    let (cilium_clusters, clusters) = by_owner(objects.clusters);
    let (cilium_peers, peers) = by_owner(objects.peers);
    let (cilium_advertisements, advertisements) = by_owner(objects.advertisements);
    [
        StateEvent::BgpClusterConfigs(clusters),
        StateEvent::BgpPeerConfigs(peers),
        StateEvent::BgpAdvertisements(advertisements),
        StateEvent::CiliumBgpClusterConfigs(cilium_clusters),
        StateEvent::CiliumBgpPeerConfigs(cilium_peers),
        StateEvent::CiliumBgpAdvertisements(cilium_advertisements),
    ]
}

/// Splits `objects` into Cilium's and announcer's, in that order.
fn by_owner<V>(objects: impl IntoIterator<Item = (String, V)>) -> (WatchUpdate<String, V>, WatchUpdate<String, V>) {
    let (ciliums, own) = objects.into_iter().partition(|(name, _)| names::cilium_name(name).is_some());
    (WatchUpdate::Replace(ciliums), WatchUpdate::Replace(own))
}

fn pairs<'m, K: Clone + 'm, V: Clone + 'm>(map: impl IntoIterator<Item = (&'m K, &'m V)>) -> Vec<(K, V)> {
    map.into_iter().map(|(key, value)| (key.clone(), value.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{
        BgpClusterConfig, BgpPeerConfig, Block, Endpoint, Leadership, LinkReport, Moment, NodeReport, Protocol,
        ServicePort, VipLease, event::LinkTable,
    };

    fn state() -> ClusterState {
        let name = |name: &str| ObjectName { namespace: "shop".to_owned(), name: name.to_owned() };
        let vip: IpAddr = [192, 0, 2, 1].into();
        let port = ServicePort { name: "http".to_owned(), protocol: Protocol::Tcp, port: 80, node_port: None };
        let service = Service { load_balancer: true, ports: vec![port], ..Service::default() };
        let endpoint = Endpoint {
            port_name: "http".to_owned(),
            protocol: Protocol::Tcp,
            ip: [10, 0, 0, 1].into(),
            port: 8080,
            node: Some("n1".to_owned()),
            pod: None,
            ready: true,
            serving: true,
            terminating: false,
        };
        let block = Block { first: vip, last: vip, cidr: Some("192.0.2.0/24".parse().unwrap()) };
        let vip_lease = VipLease { holder: Some("n1".to_owned()), term: 3, ..VipLease::default() };
        let link = LinkReport {
            name: "eth0".to_owned(),
            mac: "02:00:00:00:00:01".parse().unwrap(),
            addresses: vec!["192.0.2.2/24".parse().unwrap()],
            up: true,
            mtu: 1_500,
            prefixes: Vec::new(),
        };
        let node_lease = Lease::Node {
            node: "n1".to_owned(),
            resource_version: "7".to_owned(),
            renew_time: "1".to_owned(),
            report: NodeReport { ready: true, links: vec![link], ..NodeReport::default() },
        };
        let leases = vec![
            (names::vip_lease(vip), Lease::Vip { ip: vip, lease: vip_lease }),
            (names::node_lease("n1"), node_lease),
        ];
        let mut state = ClusterState::new("n1");
        for event in [
            StateEvent::Services(WatchUpdate::Replace(vec![(name("web"), service)])),
            StateEvent::EndpointSlices(WatchUpdate::Replace(vec![(
                name("web-1"),
                SliceEndpoints::of(name("web"), vec![endpoint]),
            )])),
            StateEvent::Nodes(WatchUpdate::Replace(vec![("n1".to_owned(), Node { ready: true, ..Node::default() })])),
            StateEvent::Pools(WatchUpdate::Replace(vec![(
                "lan".to_owned(),
                Pool { blocks: vec![block], ..Pool::default() },
            )])),
            StateEvent::Policies(WatchUpdate::Replace(vec![("all".to_owned(), Policy::default())])),
            StateEvent::CiliumPools(WatchUpdate::Replace(vec![("cilium.io/lan".to_owned(), Pool::default())])),
            StateEvent::CiliumPolicies(WatchUpdate::Replace(vec![])),
            StateEvent::BgpClusterConfigs(WatchUpdate::Replace(vec![("home".to_owned(), BgpClusterConfig::default())])),
            StateEvent::BgpPeerConfigs(WatchUpdate::Replace(vec![("router".to_owned(), BgpPeerConfig::default())])),
            StateEvent::BgpAdvertisements(WatchUpdate::Replace(vec![])),
            StateEvent::CiliumBgpClusterConfigs(WatchUpdate::Replace(vec![])),
            StateEvent::CiliumBgpPeerConfigs(WatchUpdate::Replace(vec![])),
            StateEvent::CiliumBgpAdvertisements(WatchUpdate::Replace(vec![])),
            StateEvent::CiliumNodes(WatchUpdate::Replace(vec![(
                "n1".to_owned(),
                vec!["10.0.0.0/24".parse().unwrap()],
            )])),
            StateEvent::Leases(WatchUpdate::Replace(leases)),
            StateEvent::LeaderClaimed { vip, node: "n2".to_owned(), term: 4 },
            StateEvent::Cluster("uid".to_owned()),
            StateEvent::Links(LinkTable::default()),
        ] {
            state.apply(event, Moment::default());
        }
        state
    }

    #[test]
    fn snapshot_round_trip_restores_state() {
        let before = state();
        let snapshot = Snapshot::from_bytes(&Snapshot::of(&before).unwrap().to_bytes()).unwrap();
        let mut after = ClusterState::new("n1");
        after.apply(StateEvent::Links(LinkTable::default()), Moment::default());
        for event in snapshot.into_events() {
            after.apply(event, Moment::default());
        }
        assert_eq!(after, before);
        assert_eq!(after.leader([192, 0, 2, 1].into()), Leadership { node: Some("n2"), term: 4 });
    }

    #[test]
    fn snapshot_is_rejected_if_truncated_or_from_another_version() {
        let bytes = Snapshot::of(&state()).unwrap().to_bytes();
        assert_eq!(Snapshot::from_bytes(&bytes[..bytes.len() / 2]), None);
        let other = postcard::to_allocvec(&("another format", Snapshot::of(&state()).unwrap())).unwrap();
        assert_eq!(Snapshot::from_bytes(&other), None);
        assert_eq!(Snapshot::of(&ClusterState::new("n1")), None);
    }
}
