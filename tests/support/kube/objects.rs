//! Builders for the Kubernetes objects that the tests use.

use std::net::Ipv4Addr;

use announcer_core::state::Family;
use serde_json::{Value, json};

use crate::support::lab::{Node, POD_PORT, Pod, pod_v6};

/// The namespace of the test Services.
pub const NAMESPACE: &str = "default";
/// The `loadBalancerClass` that selects announcer.
pub const CLASS: &str = announcer_core::names::CLASS;

/// Builds a Node object. Its status is written separately with [`node_status`].
#[must_use]
pub fn node(node: &Node) -> Value {
    let pods = [format!("10.244.{}.0/24", node.number), format!("fd00:244:{:x}::/64", node.number)];
    json!({
        "kind": "Node",
        "metadata": {"name": node.name, "labels": {"kubernetes.io/hostname": node.name}},
        "spec": {"podCIDR": pods[0], "podCIDRs": pods},
    })
}

/// Builds a Node status, as a kubelet reports it.
#[must_use]
pub fn node_status(address: Ipv4Addr, ready: bool) -> Value {
    json!({"status": {
        "addresses": [{"type": "InternalIP", "address": address.to_string()}],
        "conditions": [{
            "type": "Ready",
            "status": if ready { "True" } else { "False" },
            "reason": "Lab",
            "message": "",
            "lastHeartbeatTime": null,
            "lastTransitionTime": null,
        }],
    }})
}

/// Builds a LoadBalancer Service of class announcer.dev/lb with TCP port 80 and UDP port 53.
#[must_use]
pub fn service(name: &str) -> Value {
    json!({
        "kind": "Service",
        "metadata": {"name": name, "namespace": NAMESPACE},
        "spec": {
            "type": "LoadBalancer",
            "loadBalancerClass": CLASS,
            "allocateLoadBalancerNodePorts": false,
            "ports": [
                {"name": "http", "protocol": "TCP", "port": 80, "targetPort": POD_PORT},
                {"name": "dns", "protocol": "UDP", "port": 53, "targetPort": POD_PORT},
            ],
        },
    })
}

/// Adds `count` UDP ports without endpoints to a Service.
pub fn add_ports(service: &mut Value, count: usize) {
    let port = |port: usize| json!({"name": format!("p{port}"), "protocol": "UDP", "port": port});
    if let Some(ports) = service["spec"]["ports"].as_array_mut() {
        ports.extend((1_000..1_000 + count).map(port));
    }
}

/// Builds a dual-stack LoadBalancer Service whose primary IP family is `first`.
#[must_use]
pub fn dual_stack_service(name: &str, first: Family) -> Value {
    let families = if first == Family::V4 { ["IPv4", "IPv6"] } else { ["IPv6", "IPv4"] };
    let mut service = service(name);
    service["spec"]["ipFamilyPolicy"] = "RequireDualStack".into();
    service["spec"]["ipFamilies"] = json!(families);
    service
}

/// The state of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Ready,
    /// Terminating: not ready, but still serving.
    Draining,
    /// Terminating, and no longer serving.
    Stopped,
    /// Failing its readiness probe: neither ready nor serving.
    Unready,
}

/// Builds the Service's IPv4 EndpointSlice for the given pods.
#[must_use]
pub fn slice(service: &str, pods: &[(&Pod, State)]) -> Value {
    slice_of(service, pods, Family::V4)
}

/// Builds the Service's EndpointSlice for the given pods and IP family.
#[must_use]
pub fn slice_of(service: &str, pods: &[(&Pod, State)], family: Family) -> Value {
    let address = |pod: &Pod| match family {
        Family::V4 => pod.address.to_string(),
        Family::V6 => pod_v6(pod.address).to_string(),
    };
    let suffix = if family == Family::V4 { "lab" } else { "lab6" };
    let endpoints: Vec<Value> = pods
        .iter()
        .map(|(pod, state)| {
            let ready = *state == State::Ready;
            let serving = matches!(state, State::Ready | State::Draining);
            let terminating = matches!(state, State::Draining | State::Stopped);
            json!({
                "addresses": [address(pod)],
                "nodeName": pod.node,
                "targetRef": {"kind": "Pod", "namespace": NAMESPACE, "name": pod.name},
                "conditions": {"ready": ready, "serving": serving, "terminating": terminating},
            })
        })
        .collect();
    json!({
        "kind": "EndpointSlice",
        "metadata": {
            "name": format!("{service}-{suffix}"),
            "namespace": NAMESPACE,
            "labels": {"kubernetes.io/service-name": service, "endpointslice.kubernetes.io/managed-by": "lab"},
        },
        "addressType": family.to_string(),
        "ports": [
            {"name": "http", "protocol": "TCP", "port": POD_PORT},
            {"name": "dns", "protocol": "UDP", "port": POD_PORT},
        ],
        "endpoints": endpoints,
    })
}

/// Builds an IP pool with the given blocks (`{"cidr": …}` or `{"start": …, "stop": …}`). Released addresses are
/// available again without a cooldown period, because consecutive tests reuse them.
#[must_use]
pub fn pool(name: &str, blocks: Value) -> Value {
    let spec = json!({"blocks": blocks, "cooldownSeconds": 0});
    json!({"kind": "LoadBalancerIPPool", "metadata": {"name": name}, "spec": spec})
}

/// Builds an IP pool with one block and additional spec fields.
#[must_use]
pub fn pool_with(name: &str, block: Value, rest: Value) -> Value {
    let mut pool = pool(name, Value::Array(vec![block]));
    if let (Some(spec), Value::Object(rest)) = (pool["spec"].as_object_mut(), rest) {
        spec.extend(rest);
    }
    pool
}

/// Builds an L2AnnouncementPolicy that allows every node to announce all load balancer IPs.
#[must_use]
pub fn policy(name: &str) -> Value {
    json!({"kind": "L2AnnouncementPolicy", "metadata": {"name": name}, "spec": {"loadBalancerIPs": true}})
}
