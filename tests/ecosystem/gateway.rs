//! The objects that a Gateway API controller creates for a Gateway: a Service without a selector, and its
//! EndpointSlices.

use serde_json::{Value, json};

use super::home;
use crate::support::{
    kube::objects::{CLASS, NAMESPACE},
    lab::{API_SERVER, POD_PORT, Pod, pod_v6},
};

/// The Service name that Cilium uses for a Gateway named `home`.
pub(super) const NAME: &str = "cilium-gateway-home";
/// Names and ports of the Gateway's listeners.
pub(super) const LISTENERS: [(&str, u16); 4] = [("http", 80), (TLS, 443), ("mqtt", 1883), ("mqtts", 8883)];
/// The TLS passthrough listener.
pub(super) const TLS: &str = "tls";
/// A hostname that is valid for the certificate of the TLS listener's backend. The tests use the API server as that
/// backend, because it serves TLS and exists in every test cluster.
pub(super) const TLS_HOST: &str = "kubernetes";
const TLS_PORT: u16 = 6443;

/// Builds the Gateway's Service with the given listeners.
pub(super) fn service(listeners: &[(&str, u16)]) -> Value {
    let ports: Vec<Value> =
        listeners.iter().map(|(name, port)| json!({"name": name, "protocol": "TCP", "port": port})).collect();
    json!({
        "kind": "Service",
        "metadata": {
            "name": NAME,
            "namespace": NAMESPACE,
            "labels": {"gateway.networking.k8s.io/gateway-name": "home"},
            "annotations": home::published(NAME),
        },
        "spec": {
            "type": "LoadBalancer",
            "loadBalancerClass": CLASS,
            "ipFamilyPolicy": "RequireDualStack",
            "ports": ports,
        },
    })
}

/// Builds the Gateway's EndpointSlices. The plaintext listeners have a pod as their endpoint, and the TLS listener has
/// a host outside the cluster. The endpoints have no `nodeName`.
pub(super) fn slices(pod: &Pod) -> [Value; 3] {
    let plain: Vec<(&str, u16)> =
        LISTENERS.iter().filter(|(name, _)| *name != TLS).map(|(name, _)| (*name, POD_PORT)).collect();
    [
        slice("v4", "IPv4", &pod.address.to_string(), &plain),
        slice("v6", "IPv6", &pod_v6(pod.address).to_string(), &plain),
        slice("tls", "IPv4", &API_SERVER.to_string(), &[(TLS, TLS_PORT)]),
    ]
}

fn slice(suffix: &str, family: &str, address: &str, ports: &[(&str, u16)]) -> Value {
    let ports: Vec<Value> =
        ports.iter().map(|(name, port)| json!({"name": name, "protocol": "TCP", "port": port})).collect();
    json!({
        "kind": "EndpointSlice",
        "metadata": {
            "name": format!("{NAME}-{suffix}"),
            "namespace": NAMESPACE,
            "labels": {"kubernetes.io/service-name": NAME, "endpointslice.kubernetes.io/managed-by": "gateway"},
        },
        "addressType": family,
        "ports": ports,
        "endpoints": [{"addresses": [address]}],
    })
}
