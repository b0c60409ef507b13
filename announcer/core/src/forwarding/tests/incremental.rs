//! Tests that an incrementally updated forwarding plan always equals a fully recomputed one.

use std::net::Ipv4Addr;

use proptest::prelude::*;

use crate::{
    forwarding::{
        tests::{any_endpoints, cluster, endpoint, plan, web},
        *,
    },
    state::{
        BgpClusterConfig, BgpPeer, BgpPeerAddress, BgpPeerConfig, Endpoint, Kind, Moment, NodeState, Service,
        ServicePort, SliceEndpoints, StateEvent,
        event::{Lease, WatchUpdate},
    },
};

const ROUTER: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 25, 255, 254));

fn peer_config(bfd: bool) -> StateEvent {
    StateEvent::BgpPeerConfigs(WatchUpdate::Apply("router".into(), BgpPeerConfig { bfd, ..BgpPeerConfig::default() }))
}

/// Builds a [`cluster`] whose nodes have a BFD-enabled BGP session to [`ROUTER`].
fn cluster_with_bfd() -> (ClusterState, Election) {
    let (mut state, election) = cluster();
    state.objects.listed_kinds.extend(Kind::BGP);
    let peer = BgpPeer {
        name: "main/router".into(),
        local_asn: 64_513,
        asn: Some(64_512),
        address: BgpPeerAddress::Ip { ip: ROUTER, link: None },
        config: Some("router".into()),
    };
    state
        .objects
        .bgp
        .clusters
        .insert("lan".into(), BgpClusterConfig { peers: vec![peer], ..BgpClusterConfig::default() });
    state.apply(peer_config(true), Moment::default());
    (state, election)
}

#[test]
fn endpoint_with_router_ip_does_not_disable_bfd() {
    let (mut state, election) = cluster_with_bfd();
    state.objects.endpoints.insert(web(), vec![endpoint("n2", &ROUTER.to_string())].into());
    assert_eq!(plan(&state, &election).sources[&ROUTER.into()].kind, SourceKind::Router);
}

/// A change to the cluster state. The `u8` is a Service index.
#[derive(Debug, Clone)]
enum Change {
    ApplyService(u8, bool),
    DeleteService(u8),
    ApplySlice(u8, Vec<Endpoint>),
    DeleteSlice(u8),
    Allocate(u8),
    SetBfd(bool),
    SetAlive(bool),
}

impl Change {
    fn apply(self, state: &mut ClusterState, election: &mut Election) {
        let name = |n: u8| ObjectName { namespace: "shop".into(), name: format!("s{n}") };
        let event = match self {
            Self::ApplyService(n, publish_not_ready) => {
                let port = ServicePort { name: "http".into(), protocol: Protocol::Tcp, port: 81, node_port: None };
                let service =
                    Service { load_balancer: true, ports: vec![port], publish_not_ready, ..Service::default() };
                StateEvent::Services(WatchUpdate::Apply(name(n), service))
            }
            Self::DeleteService(n) => StateEvent::Services(WatchUpdate::Delete(name(n))),
            Self::ApplySlice(n, endpoints) => {
                StateEvent::EndpointSlices(WatchUpdate::Apply(name(n), SliceEndpoints::of(name(n), endpoints)))
            }
            Self::DeleteSlice(n) => StateEvent::EndpointSlices(WatchUpdate::Delete(name(n))),
            Self::Allocate(n) => {
                let lease = VipLease { services: [name(n)].into(), ..VipLease::default() };
                StateEvent::Leases(WatchUpdate::Apply(n.to_string(), Lease::Vip { ip: [10, 25, 150, n].into(), lease }))
            }
            Self::SetBfd(bfd) => peer_config(bfd),
            Self::SetAlive(alive) => {
                election.node_states.insert("n2".into(), if alive { NodeState::Up } else { NodeState::Suspect });
                return;
            }
        };
        state.apply(event, Moment::default());
    }
}

/// Generates endpoints inside the nodes' pod CIDRs, outside them (as with Cilium or Calico IPAM), and with the router's
/// or a node's IP.
fn endpoints_anywhere() -> impl Strategy<Value = Vec<Endpoint>> {
    let outside = prop_oneof![
        4 => (1_u8..9).prop_map(|pod| format!("172.20.0.{pod}")),
        1 => Just(ROUTER.to_string()),
        1 => Just("10.25.0.3".to_owned()),
    ];
    (any_endpoints(), prop::collection::vec(outside, 0..3)).prop_map(|(mut endpoints, outside)| {
        endpoints.extend(outside.iter().map(|address| endpoint("n2", address)));
        endpoints
    })
}

/// Generates a cluster change. Most are EndpointSlice changes, because only those are applied incrementally.
fn any_change() -> impl Strategy<Value = Change> {
    let service = || 0_u8..4;
    prop_oneof![
        2 => (service(), any::<bool>()).prop_map(|(n, publish)| Change::ApplyService(n, publish)),
        1 => service().prop_map(Change::DeleteService),
        8 => (service(), endpoints_anywhere()).prop_map(|(n, endpoints)| Change::ApplySlice(n, endpoints)),
        4 => service().prop_map(Change::DeleteSlice),
        2 => service().prop_map(Change::Allocate),
        1 => any::<bool>().prop_map(Change::SetBfd),
        1 => any::<bool>().prop_map(Change::SetAlive),
    ]
}

proptest! {
    /// Applies random changes in batches, as the agent does when it debounces events, and compares the incrementally
    /// updated plan with a fully recomputed one after each batch.
    #[test]
    fn incremental_forwarding_state_update_equals_full_recomputation(
        batches in prop::collection::vec(prop::collection::vec(any_change(), 1..4), 1..20),
    ) {
        let (mut state, mut election) = cluster_with_bfd();
        let (mut planner, mut plan) = (Planner::default(), Forwarding::default());
        for batch in batches {
            let last = election.clone();
            batch.into_iter().for_each(|change| change.apply(&mut state, &mut election));
            state.admit();
            let before = plan.clone();
            let changes = planner.update(&mut plan, &state, &election, election != last, DatapathOptions::default());
            prop_assert_eq!(&plan, &Planner::default().plan(&state, &election, DatapathOptions::default()));
            let modes = |plan: &Forwarding| -> Vec<_> {
                plan.services.iter().map(|(at, backend)| (*at, backend.passthrough, backend.ranges.clone())).collect()
            };
            prop_assert!(!changes.is_only_endpoints() || plan.vips == before.vips && modes(&plan) == modes(&before));
        }
    }

    #[test]
    fn incremental_update_marks_exactly_frontends_with_endpoint_on_unsynced_node(
        batches in prop::collection::vec(prop::collection::vec(any_change(), 1..4), 1..20),
    ) {
        let (mut state, mut election) = cluster_with_bfd();
        let (mut planner, mut plan) = (Planner::default(), Forwarding::default());
        for batch in batches {
            batch.into_iter().for_each(|change| change.apply(&mut state, &mut election));
            state.admit();
            let changes = planner.update(&mut plan, &state, &election, true, DatapathOptions::default());
            mark_unsynced(&mut plan, &state, &["n2".to_owned()].into(), &changes);
            for (frontend, backend) in &plan.services {
                let is_on_n2 = state.objects.endpoint_addresses(&backend.service).any(|(_, node)| node.is_some_and(|node| node == "n2"));
                prop_assert_eq!(plan.unsynced_frontends.contains(frontend), is_on_n2);
            }
        }
    }
}

#[test]
fn node_state_change_updates_forwarding_without_recomputing_backends() {
    let (mut state, mut election) = cluster();
    let slice = SliceEndpoints::of(web(), vec![endpoint("n2", "10.244.2.5")]);
    state.apply(StateEvent::EndpointSlices(WatchUpdate::Apply(web(), slice)), Moment::default());
    state.apply(StateEvent::Cluster("other".to_owned()), Moment::default());
    let mut planner = Planner::default();
    let before = planner.plan(&state, &election, DatapathOptions::default());
    election.node_states.insert("n2".to_owned(), NodeState::Suspect);
    let after = planner.plan(&state, &election, DatapathOptions::default());
    assert_eq!(after.nodes["n2"].state, Some(NodeState::Suspect));
    let backend = |plan: &Forwarding| Arc::clone(plan.services.values().next().unwrap());
    assert!(Arc::ptr_eq(&backend(&before), &backend(&after)));
}

#[test]
fn unreachable_is_only_condition_that_is_applied_incrementally() {
    for (kind, is_incremental) in [(crate::names::CONDITION_UNREACHABLE, true), (crate::names::CONDITION_IPAM, false)] {
        let (mut state, election) = cluster_with_bfd();
        let (mut planner, mut plan) = (Planner::default(), Forwarding::default());
        planner.update(&mut plan, &state, &election, true, DatapathOptions::default());
        let mut service = state.objects.services[&web()].clone();
        service.conditions.push(crate::state::Condition {
            kind: kind.to_owned(),
            status: true,
            reason: String::new(),
            message: String::new(),
            observed_generation: None,
            last_transition: None,
        });
        assert!(state.apply(StateEvent::Services(WatchUpdate::Apply(web(), service)), Moment::default()).services);
        let changes = planner.update(&mut plan, &state, &election, false, DatapathOptions::default());
        assert_eq!(changes.is_only_endpoints(), is_incremental);
    }
}
