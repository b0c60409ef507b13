//! Tests of unreadable objects, from their JSON to the cluster state and the allocator's plan.

use std::net::{IpAddr, Ipv4Addr};

use announcer_core::{
    health,
    ipam::{self, IpamPlan, IpamSettings},
    names,
    problem::ProblemKind,
    state::{ClusterState, Kind, Moment, ObjectName, StateEvent, event::LinkTable, snapshot::Snapshot},
};
use kube::runtime::watcher::Event;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{RawObject, WatchedKind, kinds};

const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 200));

fn all_kinds() -> Vec<WatchedKind> {
    kinds::own().into_iter().chain(kinds::cilium()).collect()
}

fn web() -> ObjectName {
    ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() }
}

/// Returns the only object of `kind` in a cluster whose Service `shop/web` has the only IP of a pool.
fn readable(kind: Kind) -> Value {
    let with_spec = |spec: Value| json!({"metadata": {"name": "web"}, "spec": spec});
    match kind {
        Kind::Services => json!({
            "metadata": {"namespace": "shop", "name": "web"},
            "spec": {"type": "LoadBalancer", "loadBalancerClass": names::CLASS, "ports": [{"port": 80}]},
            "status": {"loadBalancer": {"ingress": [{"ip": VIP}]}},
        }),
        Kind::EndpointSlices => json!({
            "metadata": {"namespace": "shop", "name": "web", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "ports": [{"port": 80}], "endpoints": [{"addresses": ["10.244.1.5"]}],
        }),
        Kind::Leases => json!({"metadata": {
            "name": names::vip_lease(VIP),
            "labels": {names::KIND_LABEL: names::KIND_VIP},
            "annotations": {names::ADDRESS_ANNOTATION: VIP, names::SERVICES_ANNOTATION: "shop/web"},
        }}),
        Kind::Pools => with_spec(json!({"blocks": [{"start": VIP, "stop": VIP}], "cooldownSeconds": 0})),
        Kind::CiliumPools => with_spec(json!({"blocks": [{"cidr": "198.51.100.0/24"}]})),
        Kind::BgpClusterConfigs | Kind::CiliumBgpClusterConfigs => with_spec(json!({"bgpInstances": []})),
        Kind::BgpAdvertisements | Kind::CiliumBgpAdvertisements => with_spec(json!({"advertisements": []})),
        _ => with_spec(json!({})),
    }
}

fn unreadable(kind: Kind) -> Value {
    let mut object = readable(kind);
    object["metadata"]["labels"] = json!(7);
    object
}

fn raw(object: &Value) -> RawObject {
    RawObject::deserialize(object).unwrap()
}

/// An agent's state, and its watch of one kind.
struct Agent {
    state: ClusterState,
    watched: WatchedKind,
}

impl Agent {
    /// Starts an agent that lists `object` for `kind`, and the readable object for every other kind.
    fn start(previous: Option<&Snapshot>, kind: Kind, object: &Value) -> Self {
        let watched = all_kinds().into_iter().find(|watched| watched.kind == kind).unwrap();
        let mut agent = Self { state: ClusterState::new("n1"), watched };
        agent.apply(Vec::from_iter(previous.map(Snapshot::previous_run)));
        agent.apply(vec![StateEvent::Cluster("uid".to_owned()), StateEvent::Links(LinkTable::default())]);
        for mut other in all_kinds().into_iter().filter(|other| other.kind != kind) {
            let object = raw(&readable(other.kind));
            agent.apply(other.decode_list(vec![object]));
        }
        assert!(agent.state.objects.unreadable.is_empty(), "{:?}", agent.state.objects.unreadable);
        agent.list(std::slice::from_ref(object));
        agent
    }

    fn apply(&mut self, events: Vec<StateEvent>) {
        for event in events {
            self.state.apply(event, Moment::default());
        }
    }

    fn list(&mut self, objects: &[Value]) {
        let events = self.watched.decode_list(objects.iter().map(raw).collect());
        self.apply(events);
    }

    fn watch(&mut self, event: Event<RawObject>) {
        let events = self.watched.decoder.decode(event);
        self.apply(events);
    }

    fn snapshot(&self) -> Snapshot {
        Snapshot::of(&self.state).unwrap()
    }

    fn plan(&self) -> IpamPlan {
        ipam::plan(&self.state, &IpamSettings::default())
    }

    fn findings(&self) -> Vec<String> {
        let problems = health::assess(&self.state, Moment::default()).findings.into_iter().map(|one| one.problem);
        problems.filter(|problem| problem.kind == ProblemKind::ObjectUnreadable).map(|one| one.message).collect()
    }
}

#[test]
fn unreadable_object_keeps_last_version_through_event_list_and_restart() {
    for WatchedKind { kind, .. } in all_kinds() {
        let mut agent = Agent::start(None, kind, &readable(kind));
        let before = agent.snapshot();
        agent.watch(Event::Apply(raw(&unreadable(kind))));
        assert_eq!(agent.snapshot(), before, "{kind}");
        agent.list(&[unreadable(kind)]);
        assert_eq!(agent.snapshot(), before, "{kind}");
        let restarted = Agent::start(Some(&before), kind, &unreadable(kind));
        assert_eq!(restarted.snapshot(), before, "{kind}");
        assert!(restarted.state.objects.previous_snapshot.is_empty());
        assert_ne!(Agent::start(None, kind, &unreadable(kind)).snapshot(), before, "{kind}");
    }
}

#[test]
fn unreadable_object_is_named_until_corrected_or_deleted() {
    type Remedy<'r> = &'r dyn Fn(&mut Agent);
    let (good, bad) = (readable(Kind::Services), unreadable(Kind::Services));
    let remedies: [(Remedy<'_>, bool); 4] = [
        (&|agent| agent.watch(Event::Apply(raw(&good))), true),
        (&|agent| agent.list(std::slice::from_ref(&good)), true),
        (&|agent| agent.watch(Event::Delete(raw(&bad))), false),
        (&|agent| agent.list(&[]), false),
    ];
    for (remedy, exists) in remedies {
        let mut agent = Agent::start(None, Kind::Services, &good);
        agent.watch(Event::Apply(raw(&bad)));
        let findings = agent.findings();
        assert!(findings.len() == 1 && findings[0].contains("shop/web"), "{findings:?}");
        remedy(&mut agent);
        assert!(agent.findings().is_empty());
        assert_eq!(agent.state.objects.services.contains_key(&web()), exists);
    }
}

#[test]
fn ip_of_never_read_service_is_neither_released_nor_reassigned() {
    let mut rival = readable(Kind::Services);
    rival["metadata"]["name"] = json!("rival");
    rival["spec"]["loadBalancerIP"] = json!(VIP);
    rival["status"] = json!({});
    let mut agent = Agent::start(None, Kind::Services, &unreadable(Kind::Services));
    agent.watch(Event::Apply(raw(&rival)));
    assert!(agent.plan().releases.is_empty() && agent.plan().allocations.is_empty(), "{:?}", agent.plan());

    // The allocator can run between any two events of the list that ends the fault.
    for event in agent.watched.decode_list(vec![raw(&readable(Kind::Services))]) {
        agent.apply(vec![event]);
        assert_eq!(agent.plan().releases, []);
    }
    agent.list(&[]);
    assert_ne!(agent.plan().releases, []);
}

#[test]
fn service_keeps_ip_of_never_read_pool() {
    let mut agent = Agent::start(None, Kind::Pools, &unreadable(Kind::Pools));
    assert!(agent.plan().allocations[&VIP].contains(&web()));
    agent.list(&[]);
    assert!(!agent.plan().allocations.contains_key(&VIP));
}

#[test]
fn unreadable_source_ranges_admit_no_client() {
    let client: IpAddr = [203, 0, 113, 1].into();
    let admits = |agent: &Agent| agent.state.objects.services[&web()].admits(client);
    for policy in ["allow", "deny"] {
        let mut open = readable(Kind::Services);
        open["metadata"]["annotations"] = json!({names::SOURCE_RANGES_POLICY_ANNOTATION: policy});
        let (mut in_spec, mut in_annotation) = (open.clone(), open.clone());
        in_spec["spec"]["loadBalancerSourceRanges"] = json!(7);
        in_annotation["metadata"]["annotations"][names::SOURCE_RANGES_ANNOTATION] = json!(7);
        for restricted in [in_spec, in_annotation] {
            let mut agent = Agent::start(None, Kind::Services, &open);
            let before = agent.snapshot();
            agent.watch(Event::Apply(raw(&restricted)));
            assert!(!admits(&agent));
            assert!(!admits(&Agent::start(Some(&before), Kind::Services, &restricted)));
            agent.list(std::slice::from_ref(&open));
            assert!(admits(&agent));
        }
    }
}

#[test]
fn unused_fields_of_nodes_and_endpoints_are_not_decoded() {
    let mut node = readable(Kind::Nodes);
    node["status"] = json!({"images": 7, "capacity": {"cpu": 2}});
    assert!(Agent::start(None, Kind::Nodes, &node).findings().is_empty());
    let mut slice = readable(Kind::EndpointSlices);
    slice["endpoints"][0]["hints"] = json!(7);
    assert!(Agent::start(None, Kind::EndpointSlices, &slice).findings().is_empty());
}
