//! Kubernetes objects: repairs and decodes their JSON as a watch event and as a list, and runs the driver.
//!
//! The first byte of the input selects the kind, and the rest is the object.

use announcer_core::{
    names,
    state::{ClusterState, Kind},
};
use announcer_kube::{
    repair,
    watch::{RawObject, WatchedKind, cilium_config, kinds},
};
use announcer_node::driver::Input;
use kube::{
    api::{ObjectList, ObjectMeta, WatchEvent},
    runtime::watcher::Event,
};
use serde_json::{Value, json, value::RawValue};

use crate::{
    Target,
    cluster::{self, NOW, VIP},
};

pub const TARGET: Target = Target { name: "objects", run, seeds };

fn all_kinds() -> Vec<WatchedKind> {
    kinds::own().into_iter().chain(kinds::cilium()).collect()
}

fn run(input: &[u8]) -> bool {
    let Some((selector, bytes)) = input.split_first() else { return false };
    let repaired = repair::line(bytes);
    // Like the API server, `RawValue` checks only the syntax.
    if serde_json::from_str::<&RawValue>(&String::from_utf8_lossy(bytes)).is_err() {
        return false;
    }
    serde_json::from_str::<&RawValue>(&repaired).expect("the repair keeps the syntax valid");
    let metadata = [br#"{"managedFields":[{"fieldsV1":"#.as_slice(), bytes, br#"}],"name":"web"}"#].concat();
    let metadata: ObjectMeta = serde_json::from_str(&repair::line(&metadata)).expect("any fieldsV1 is accepted");
    assert_eq!(metadata.name.as_deref(), Some("web"));

    let Some(object) = serde_json::from_str(&repaired).ok().and_then(with_identity) else { return false };
    let all = all_kinds();
    // The position after the last kind selects Cilium's ConfigMap, which has its own watch.
    let position = usize::from(*selector) % (all.len() + 1);
    match all.into_iter().nth(position) {
        Some(watched) => watch_and_list(watched, &object),
        None => cilium_config::from_objects(&[object]).replaces_kube_proxy,
    }
}

/// Adds the fields that the API server sets in every object, unless they are valid.
fn with_identity(mut object: Value) -> Option<Value> {
    let metadata = object.get_mut("metadata")?.as_object_mut()?;
    for (key, default) in [("namespace", "shop"), ("name", "web"), ("resourceVersion", "1")] {
        if !metadata.get(key).is_some_and(Value::is_string) {
            metadata.insert(key.to_owned(), default.into());
        }
    }
    Some(object)
}

/// Returns whether the object is readable. If it is not, it must fail neither its list nor its watch, and must not be
/// deleted from the state.
fn watch_and_list(mut watched: WatchedKind, object: &Value) -> bool {
    let event = repair::line(format!(r#"{{"object":{object},"type":"MODIFIED"}}"#).as_bytes());
    let Ok(WatchEvent::<RawObject>::Modified(modified)) = serde_json::from_str(&event) else {
        panic!("the watch fails");
    };
    let list = repair::line(format!(r#"{{"apiVersion":"v1","kind":"List","items":[{object}]}}"#).as_bytes());
    let list: ObjectList<RawObject> = serde_json::from_str(&list).expect("one object does not fail its list");

    let mut driver = cluster::synced();
    let before = driver.state().clone();
    for events in [watched.decoder.decode(Event::Apply(modified)), watched.decode_list(list.items)] {
        for event in events {
            driver.handle(Input::State(event), NOW);
        }
    }
    cluster::reconcile(&mut driver);
    let Some(unreadable) = driver.state().objects.unreadable.get(&watched.kind) else { return true };
    for name in unreadable.keys() {
        assert_eq!(has(driver.state(), watched.kind, name), has(&before, watched.kind, name), "{name}");
    }
    false
}

fn has(state: &ClusterState, kind: Kind, name: &str) -> bool {
    let objects = &state.objects;
    match kind {
        Kind::Services => objects.services.keys().any(|key| key.to_string() == name),
        Kind::EndpointSlices => name == "shop/web-1" && objects.endpoints.contains_key(&cluster::name("web")),
        Kind::Nodes => objects.nodes.contains_key(name),
        Kind::Leases => objects.vip_leases.keys().any(|ip| names::vip_lease(*ip) == name),
        Kind::Pools | Kind::CiliumPools => objects.pools.contains_key(name),
        Kind::Policies | Kind::CiliumPolicies => objects.policies.contains_key(name),
        Kind::BgpClusterConfigs | Kind::CiliumBgpClusterConfigs => objects.bgp.clusters.contains_key(name),
        Kind::BgpPeerConfigs | Kind::CiliumBgpPeerConfigs => objects.bgp.peers.contains_key(name),
        _ => objects.bgp.advertisements.contains_key(name),
    }
}

fn seeds() -> Vec<Vec<u8>> {
    let all = all_kinds();
    let mut seeds = Vec::new();
    for (selector, watched) in (0_u8..).zip(&all) {
        seeds.extend(objects(watched.kind).into_iter().map(|object| seed(selector, object)));
    }
    let config = json!({
        "kind": "ConfigMap", "metadata": {"namespace": "kube-system", "name": "cilium-config"},
        "data": {"kube-proxy-replacement": "true", "agent-health-port": "9879"}, "binaryData": {"a": "AA=="},
    });
    seeds.push(seed(all.len().try_into().expect("there are few kinds"), config));
    seeds
}

/// Encodes an input, with the metadata that all kinds share.
fn seed(selector: u8, mut object: Value) -> Vec<u8> {
    let metadata = &mut object["metadata"];
    metadata["uid"] = json!("uid");
    metadata["generation"] = json!(1);
    metadata["creationTimestamp"] = json!("2026-01-01T00:00:00Z");
    metadata["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": "1"}]);
    metadata["managedFields"] = json!([{"time": "9999-12-31T23:59:59Z", "fieldsV1": {"f:spec": {}}}]);
    [[selector].as_slice(), object.to_string().as_bytes()].concat()
}

/// Returns valid objects, most of which replace one in [`cluster::synced`].
fn objects(kind: Kind) -> Vec<Value> {
    let conditions = json!([
        {"type": "Ready", "status": "True", "reason": "a", "message": "", "lastTransitionTime": "10000-01-01T00:00:00Z"},
        {"type": "Other", "status": "False", "reason": "b", "message": "", "lastTransitionTime": null},
    ]);
    let selector = json!({"matchExpressions": [{"key": "a", "operator": "NotIn", "values": ["b"]}]});
    let with_spec = |name: &str, spec: Value| {
        vec![json!({"metadata": {"name": name}, "spec": spec, "status": {"conditions": conditions}})]
    };
    let lease = |name: String, kind: &str, annotations: Value| {
        json!({
            "metadata": {"name": name, "labels": {names::KIND_LABEL: kind}, "annotations": annotations},
            "spec": {"holderIdentity": "n2", "leaseTransitions": 4, "renewTime": "2026-01-01T00:00:00.000001Z"},
        })
    };
    match kind {
        Kind::Services => vec![json!({
            "metadata": {"name": "web", "annotations": {names::SOURCE_RANGES_POLICY_ANNOTATION: "deny"}},
            "spec": {
                "type": "LoadBalancer", "loadBalancerClass": names::CLASS, "ipFamilies": ["IPv4"],
                "clusterIPs": ["10.96.0.9"], "ports": [{"port": 80, "targetPort": "http", "nodePort": 30_080}],
                "loadBalancerSourceRanges": ["10.0.0.0/8"], "externalIPs": ["192.0.2.201"],
                "sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}},
            },
            "status": {"loadBalancer": {"ingress": [{"ip": VIP, "ipMode": "VIP"}]}, "conditions": conditions},
        })],
        Kind::EndpointSlices => vec![json!({
            "metadata": {"name": "web-1", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "ports": [{"name": "", "protocol": "TCP", "port": 8_080}],
            "endpoints": [{
                "addresses": ["10.0.1.1"], "nodeName": "n1", "conditions": {"ready": true},
                "targetRef": {"kind": "Pod", "name": "web-1"},
            }],
        })],
        Kind::Nodes => vec![json!({
            "metadata": {"name": "n1", "labels": {"a": "b"}},
            "spec": {"podCIDRs": ["10.0.1.0/24"], "taints": [{"key": "a", "effect": "NoSchedule"}]},
            "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}], "conditions": conditions},
        })],
        Kind::Leases => {
            let vip = json!({names::ADDRESS_ANNOTATION: VIP, names::SERVICES_ANNOTATION: "shop/web"});
            let report = serde_json::to_string(&cluster::report(2)).expect("a report can be encoded");
            vec![
                lease(names::vip_lease(VIP), names::KIND_VIP, vip),
                lease(names::node_lease("n2"), names::KIND_NODE, json!({names::NODE_ANNOTATION: report})),
                lease(names::ALLOCATOR_LEASE.to_owned(), names::KIND_ALLOCATOR, json!({})),
            ]
        }
        Kind::Pools | Kind::CiliumPools => {
            let blocks = json!([{"cidr": "192.0.2.192/27"}, {"start": "2001:db8::100", "stop": "2001:db8::1ff"}]);
            with_spec("lan", json!({"blocks": blocks, "serviceSelector": selector}))
        }
        Kind::Policies | Kind::CiliumPolicies => {
            with_spec("all", json!({"loadBalancerIPs": true, "interfaces": ["^eth[0-9]+"], "nodeSelector": selector}))
        }
        Kind::BgpClusterConfigs | Kind::CiliumBgpClusterConfigs => {
            let peer = json!({"name": "a", "peerASN": 64_513, "peerAddress": "192.0.2.254"});
            with_spec("home", json!({"bgpInstances": [{"name": "a", "localASN": 64_514, "peers": [peer]}]}))
        }
        Kind::BgpPeerConfigs | Kind::CiliumBgpPeerConfigs => {
            let family = json!({"afi": "ipv4", "safi": "unicast", "advertisements": selector});
            with_spec("router", json!({"families": [family], "transport": {"peerPort": 179}}))
        }
        _ => {
            let attributes = json!({"localPreference": 200, "communities": {"standard": ["65000:100"]}});
            let service = json!({"addresses": ["LoadBalancerIP"]});
            let entry = json!({"advertisementType": "Service", "service": service, "attributes": attributes});
            with_spec("all", json!({"advertisements": [entry]}))
        }
    }
}
