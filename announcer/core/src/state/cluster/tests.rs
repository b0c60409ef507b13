use std::time::Duration;

use super::*;
use crate::{
    names,
    state::{
        AllocatorLease, AttachMode, Endpoint, Ingress, Link, Mac, NodeReport, Pool, PoolCounts, Protocol, Service,
        SliceEndpoints, VipLease, event::LinkTable, timers::HEARTBEAT_TIMEOUT,
    },
};

fn at(seconds: u64) -> Moment {
    Moment(Duration::from_secs(seconds))
}

fn name(name: &str) -> ObjectName {
    ObjectName { namespace: "shop".to_owned(), name: name.to_owned() }
}

fn endpoint(last: u8, ready: bool) -> Endpoint {
    Endpoint {
        port_name: "http".to_owned(),
        protocol: Protocol::Tcp,
        ip: IpAddr::from([10, 0, 0, last]),
        port: 80,
        node: Some("n1".to_owned()),
        pod: None,
        ready,
        serving: ready,
        terminating: false,
    }
}

fn slice(service: &str, endpoints: &[Endpoint]) -> SliceEndpoints {
    SliceEndpoints::of(name(service), endpoints.to_vec())
}

fn apply_slice(state: &mut ClusterState, slice_name: &str, slice: SliceEndpoints) -> ChangeSet {
    state.objects.services.insert(slice.service.clone(), Service { load_balancer: true, ..Service::default() });
    state.apply(StateEvent::EndpointSlices(WatchUpdate::Apply(name(slice_name), slice)), at(0))
}

fn heartbeat(state: &mut ClusterState, node: &str, renew_time: &str, now: Moment) -> ChangeSet {
    let (report, resource_version) = (NodeReport::default(), String::new());
    let lease = Lease::Node { node: node.to_owned(), renew_time: renew_time.to_owned(), report, resource_version };
    state.apply(StateEvent::Leases(WatchUpdate::Apply(names::node_lease(node), lease)), now)
}

#[test]
fn endpoint_slices_merge_without_duplicates_in_any_order() {
    let moving = Endpoint { terminating: true, ..endpoint(1, false) };
    let slices = [
        ("a", slice("web", &[endpoint(2, true), endpoint(1, true)])),
        ("b", slice("web", &[moving, endpoint(3, true)])),
    ];
    let mut forward = ClusterState::new("n1");
    let mut backward = ClusterState::new("n1");
    for (name, slice) in slices.clone() {
        apply_slice(&mut forward, name, slice);
    }
    for (name, slice) in slices.into_iter().rev() {
        apply_slice(&mut backward, name, slice);
    }
    assert_eq!(forward.objects.endpoints, backward.objects.endpoints);
    assert_eq!(
        forward.objects.endpoints[&name("web")],
        vec![endpoint(1, true), endpoint(2, true), endpoint(3, true)].into()
    );
}

#[test]
fn only_removed_or_newly_unready_endpoints_count_as_endpoint_loss() {
    let mut state = ClusterState::new("n1");
    heartbeat(&mut state, "n1", "1", at(0));
    assert!(!apply_slice(&mut state, "a", slice("web", &[endpoint(1, true)])).is_urgent());
    let gain = apply_slice(&mut state, "a", slice("web", &[endpoint(1, true), endpoint(2, false)]));
    assert_eq!(gain, ChangeSet::ENDPOINTS);
    let better = apply_slice(&mut state, "a", slice("web", &[endpoint(1, true), endpoint(2, true)]));
    assert_eq!(better, ChangeSet::ENDPOINTS);
    assert!(apply_slice(&mut state, "a", slice("web", &[endpoint(1, true), endpoint(2, false)])).is_urgent());
    assert!(apply_slice(&mut state, "a", slice("web", &[endpoint(1, true)])).needs_snapshot);
    assert_eq!(apply_slice(&mut state, "a", slice("web", &[endpoint(1, true)])), ChangeSet::NONE);
    let gone = state.apply(StateEvent::EndpointSlices(WatchUpdate::Delete(name("a"))), at(0));
    assert!(gone.is_urgent() && state.objects.endpoints.is_empty() && state.objects.slices.by_service.is_empty());
}

#[test]
fn relabeled_endpoint_slice_moves_to_new_service() {
    let mut state = ClusterState::new("n1");
    apply_slice(&mut state, "a", slice("web", &[endpoint(1, true)]));
    apply_slice(&mut state, "a", slice("api", &[endpoint(1, true)]));
    assert_eq!(state.objects.endpoints.keys().collect::<Vec<_>>(), [&name("api")]);
}

#[test]
fn cluster_state_is_complete_after_initial_sync_despite_watch_errors() {
    let mut state = ClusterState::new("n1");
    let lists = [
        StateEvent::Services(WatchUpdate::Replace(Vec::new())),
        StateEvent::EndpointSlices(WatchUpdate::Replace(Vec::new())),
        StateEvent::Nodes(WatchUpdate::Replace(Vec::new())),
        StateEvent::Pools(WatchUpdate::Replace(Vec::new())),
        StateEvent::Policies(WatchUpdate::Replace(Vec::new())),
        StateEvent::CiliumPools(WatchUpdate::Replace(Vec::new())),
        StateEvent::CiliumPolicies(WatchUpdate::Replace(Vec::new())),
        StateEvent::Leases(WatchUpdate::Replace(Vec::new())),
        StateEvent::Cluster("uid".to_owned()),
    ];
    for list in lists {
        assert!(!state.apply(list, at(0)).is_urgent() && !state.is_complete());
    }
    let change = state.apply(StateEvent::Links(LinkTable::default()), at(0));
    assert!(change.is_urgent() && change.is_request() && state.is_complete());
    let change = state.apply(StateEvent::WatchError(Kind::Pools, Some("away".to_owned())), at(0));
    assert_eq!(change, ChangeSet::NONE);
    assert!(state.objects.watch_errors.contains_key(&Kind::Pools) && state.is_complete());
}

#[test]
fn objects_missing_from_watch_relist_are_removed_from_cluster_state() {
    let mut state = ClusterState::new("n1");
    let service = |n: &str| (name(n), Service::default());
    state.apply(StateEvent::Services(WatchUpdate::Replace(vec![service("a"), service("b")])), at(0));
    let change = state.apply(StateEvent::Services(WatchUpdate::Replace(vec![service("b")])), at(0));
    assert!(change.allocates() && change.is_urgent() && state.objects.services.len() == 1);
    assert_eq!(state.apply(StateEvent::Services(WatchUpdate::Replace(vec![service("b")])), at(0)), ChangeSet::NONE);
}

#[test]
fn relisting_announcer_pools_keeps_cilium_pools_and_vice_versa() {
    let mut state = ClusterState::new("n1");
    let pool = |name: &str| (name.to_owned(), Pool::default());
    state.apply(StateEvent::CiliumPools(WatchUpdate::Replace(vec![pool("cilium.io/lan")])), at(0));
    assert!(state.apply(StateEvent::Pools(WatchUpdate::Replace(vec![pool("lan"), pool("dmz")])), at(0)).allocates());
    state.apply(StateEvent::Pools(WatchUpdate::Replace(vec![pool("lan")])), at(0));
    assert_eq!(state.objects.pools.keys().collect::<Vec<_>>(), ["cilium.io/lan", "lan"]);
    assert!(state.apply(StateEvent::CiliumPools(WatchUpdate::Replace(vec![])), at(0)).allocates());
    assert_eq!(state.objects.pools.keys().collect::<Vec<_>>(), ["lan"]);
}

#[test]
fn status_update_is_not_treated_as_spec_change() {
    let mut state = ClusterState::new("n1");
    let mut set =
        |service: &Service| state.apply(StateEvent::Services(WatchUpdate::Apply(name("web"), service.clone())), at(0));
    let mut service = Service::default();
    assert!(set(&service).is_request());
    let ip = "192.0.2.1".parse().unwrap();
    service.ingress = vec![Ingress { ip, ip_mode: None }];
    service.resource_version = "2".to_owned();
    let change = set(&service);
    assert!(change.allocates() && !change.is_request());
    service.load_balancer_ip = Some("192.0.2.2".to_owned());
    assert!(set(&service).is_request());
    assert!(state.apply(StateEvent::Services(WatchUpdate::Delete(name("web"))), at(0)).is_request());

    let mut set =
        |pool: &Pool| state.apply(StateEvent::Pools(WatchUpdate::Apply("lan".to_owned(), pool.clone())), at(0));
    let mut pool = Pool { generation: 1, ..Pool::default() };
    assert!(set(&pool).is_request());
    pool.counts = Some(PoolCounts::default());
    let change = set(&pool);
    assert!(change.allocates() && !change.is_request());
    assert!(set(&Pool { generation: 2, ..pool }).is_request());
}

#[test]
fn leases_are_removed_from_cluster_state_on_delete_event_or_relist() {
    let ip: IpAddr = "192.0.2.1".parse().unwrap();
    let vip = |state: &mut ClusterState| {
        let lease = Lease::Vip { ip, lease: VipLease::default() };
        state.apply(StateEvent::Leases(WatchUpdate::Apply(names::vip_lease(ip), lease)), at(0))
    };
    let mut state = ClusterState::new("n1");
    state.apply(StateEvent::Services(WatchUpdate::Replace(Vec::new())), at(0));
    assert!(vip(&mut state).needs_snapshot);
    heartbeat(&mut state, "n1", "1", at(0));
    let allocator = Lease::Allocator(AllocatorLease::default());
    state.apply(StateEvent::Leases(WatchUpdate::Apply(names::ALLOCATOR_LEASE.to_owned(), allocator)), at(0));
    assert!(
        state.apply(StateEvent::Leases(WatchUpdate::Delete(names::vip_lease(ip))), at(0)).needs_snapshot
            && state.objects.vip_leases.is_empty()
    );
    let own = state.apply(StateEvent::Leases(WatchUpdate::Delete("node-n1".to_owned())), at(0));
    assert!(own.needs_heartbeat && own.allocates());
    assert!(state.apply(StateEvent::Leases(WatchUpdate::Delete(names::ALLOCATOR_LEASE.to_owned())), at(0)).allocates());
    vip(&mut state);
    heartbeat(&mut state, "n2", "1", at(0));
    let change = state.apply(StateEvent::Leases(WatchUpdate::Replace(Vec::new())), at(0));
    assert!(change.allocates() && change.is_urgent() && !change.needs_heartbeat);
    assert!(state.objects.vip_leases.is_empty() && state.membership.heartbeats()["n2"].deleted_at.is_some());
    assert_eq!(state.apply(StateEvent::Leases(WatchUpdate::Delete("unknown".to_owned())), at(0)), ChangeSet::NONE);
}

#[test]
fn leader_or_probe_change_starts_no_allocation_run() {
    let ip: IpAddr = "192.0.2.1".parse().unwrap();
    let write = |lease| StateEvent::Leases(WatchUpdate::Apply(names::vip_lease(ip), Lease::Vip { ip, lease }));
    let mut state = ClusterState::new("n1");
    assert!(state.apply(write(VipLease::default()), at(0)).allocates());
    let held = VipLease { holder: Some("n2".to_owned()), term: 1, ..VipLease::default() };
    for event in [write(held), StateEvent::SourceTranslated, StateEvent::PacketLoss(true)] {
        let change = state.apply(event, at(0));
        assert!(change.reconciles() && change.allocation.is_none(), "{change:?}");
    }
}

#[test]
fn routine_heartbeat_renewal_is_not_a_state_change() {
    let mut state = ClusterState::new("n1");
    assert!(heartbeat(&mut state, "n2", "1", at(0)).allocates());
    assert_eq!(heartbeat(&mut state, "n2", "2", at(10)), ChangeSet::NONE);
    assert_eq!(state.membership.heartbeats()["n2"].observed, at(10));
    // A repeated heartbeat, as after a relist, is no evidence that the node is alive.
    assert_eq!(heartbeat(&mut state, "n2", "2", at(30)), ChangeSet::NONE);
    assert!(!state.membership.is_alive("n2", at(36)));
    assert!(heartbeat(&mut state, "n2", "3", at(36)).allocates() && state.membership.is_alive("n2", at(36)));
}

#[test]
fn api_watch_outage_does_not_make_live_nodes_appear_dead() {
    let mut state = ClusterState::new("n1");
    for node in ["n1", "n2", "n3"] {
        heartbeat(&mut state, node, "1", at(0));
    }
    for now in [10, 20, 30] {
        heartbeat(&mut state, "n1", &format!("{now}"), at(now));
        heartbeat(&mut state, "n2", &format!("{now}"), at(now));
    }
    assert!(!state.membership.is_alive("n3", at(30)) && state.membership.is_alive("n2", at(30)));
    // An hour without watch events does not make any other node count as dead.
    assert!(state.membership.is_alive("n2", at(3630)) && !state.membership.is_alive("n3", at(3630)));
    heartbeat(&mut state, "n1", "back", at(3630));
    assert!(state.membership.is_alive("n2", at(3630)) && !state.membership.is_alive("n3", at(3630)));
    heartbeat(&mut state, "n1", "and again", at(3640));
    heartbeat(&mut state, "n1", "and again", at(3650));
    heartbeat(&mut state, "n1", "once more", at(3655));
    assert!(state.membership.is_alive("n2", Moment(at(3630).0 + HEARTBEAT_TIMEOUT)));
    assert!(!state.membership.is_alive("n2", at(3656)));
}

#[test]
fn bpf_attach_mode_is_reset_when_interface_index_changes() {
    let link = |index: u32| Link {
        name: "eth0".to_owned(),
        index,
        mac: Mac::default(),
        mtu: 1500,
        up: true,
        addresses: Vec::new(),
        gateways: Vec::new(),
        attached: None,
    };
    let table =
        |index: u32| LinkTable { links: BTreeMap::from([("eth0".to_owned(), link(index))]), ..Default::default() };
    let mut state = ClusterState::new("n1");
    assert!(state.apply(StateEvent::Links(table(2)), at(0)).needs_attach);
    state.host.links.get_mut("eth0").unwrap().attached = Some(AttachMode::Native);
    assert_eq!(state.apply(StateEvent::Links(table(2)), at(0)), ChangeSet::NONE);
    assert_eq!(state.host.links["eth0"].attached, Some(AttachMode::Native));
    assert!(state.apply(StateEvent::Links(table(3)), at(0)).needs_attach);
    assert_eq!(state.host.links["eth0"].attached, None);
    assert!(state.apply(StateEvent::Links(LinkTable::default()), at(0)).is_urgent());
}

#[test]
fn api_server_addresses_come_from_kubeconfig_and_service() {
    let kubernetes = ObjectName { namespace: "default".to_owned(), name: "kubernetes".to_owned() };
    let mut state = ClusterState::new("n1");
    state.apply(StateEvent::ApiServer(BTreeSet::from(["192.0.2.1".parse().unwrap()])), at(0));
    let service = Service { cluster_ips: vec!["10.96.0.1".parse().unwrap()], ..Service::default() };
    assert!(state.apply(StateEvent::Services(WatchUpdate::Apply(kubernetes.clone(), service)), at(0)).allocates());
    assert!(state.objects.api_endpoints.contains(&"10.96.0.1".parse().unwrap()));
    let slice = SliceEndpoints::of(kubernetes.clone(), vec![endpoint(9, true)]);
    assert!(state.apply(StateEvent::EndpointSlices(WatchUpdate::Apply(kubernetes, slice)), at(0)).allocates());
    let known: Vec<String> = state.objects.api_endpoints.iter().map(ToString::to_string).collect();
    assert_eq!(known, ["10.0.0.9", "10.96.0.1", "192.0.2.1"]);
}

#[test]
fn calico_stays_detected_after_its_last_interface_is_removed() {
    let mut state = ClusterState::new("n1");
    for has_calico in [true, false] {
        state.apply(StateEvent::Links(LinkTable { has_calico, ..Default::default() }), at(0));
        assert!(state.host.link_table.has_calico);
    }
}
