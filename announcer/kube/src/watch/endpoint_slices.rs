//! Converts EndpointSlices to the agent's internal endpoint type.

use announcer_core::state::{
    EndpointConditions, ObjectName,
    endpoint_slices::{SliceEndpoint, SliceEndpoints, SlicePort},
};
use k8s_openapi::api::discovery::v1 as discovery;
use kube::api::ObjectMeta;
use serde::Deserialize;

use super::convert::{addresses, port, protocol};

/// The label whose value is the name of the slice's Service.
const SERVICE_LABEL: &str = "kubernetes.io/service-name";
/// Maximum length of a pod name (RFC 1123). The API server does not validate the name in `targetRef`.
const MAX_NAME_BYTES: usize = 253;

/// The parts of an EndpointSlice that announcer uses.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct EndpointSlice {
    metadata: ObjectMeta,
    address_type: String,
    ports: Option<Vec<discovery::EndpointPort>>,
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    addresses: Option<Vec<String>>,
    conditions: Option<discovery::EndpointConditions>,
    node_name: Option<String>,
    target_ref: Option<Target>,
}

#[derive(Deserialize)]
struct Target {
    kind: Option<String>,
    name: Option<String>,
}

/// Extracts the endpoints of an EndpointSlice. Returns `None` if the slice does not belong to a Service or has
/// `addressType: FQDN`.
pub(super) fn read(object: EndpointSlice) -> Option<SliceEndpoints> {
    let name = object.metadata.labels?.remove(SERVICE_LABEL).filter(|name| !name.is_empty())?;
    if !matches!(object.address_type.as_str(), "IPv4" | "IPv6") {
        return None;
    }
    let listed = object.endpoints.unwrap_or_default();
    let mut endpoints = Vec::with_capacity(listed.len());
    for endpoint in listed {
        let conditions = endpoint.conditions.unwrap_or_default();
        // All addresses of an endpoint are interchangeable; consumers use only the first (discovery/v1).
        let ip = addresses(endpoint.addresses.iter().flatten()).into_iter().next();
        let Some(ip) = ip.filter(|ip| ip.is_ipv4() == (object.address_type == "IPv4")) else { continue };
        let target = endpoint.target_ref.filter(|target| target.kind.as_deref() == Some("Pod"));
        let pod = target.and_then(|target| target.name).filter(|name| name.len() <= MAX_NAME_BYTES);
        endpoints.push(SliceEndpoint {
            ip,
            node: endpoint.node_name.filter(|node| !node.is_empty()),
            pod: pod.map(Box::from),
            conditions: EndpointConditions::new(conditions.ready, conditions.serving, conditions.terminating),
        });
    }
    let ports = object.ports.into_iter().flatten().filter_map(slice_port).collect();
    let namespace = object.metadata.namespace.unwrap_or_default();
    Some(SliceEndpoints { service: ObjectName { namespace, name }, ports, endpoints })
}

fn slice_port(object: discovery::EndpointPort) -> Option<SlicePort> {
    Some(SlicePort {
        name: object.name.unwrap_or_default(),
        protocol: protocol(object.protocol.as_deref())?,
        port: port(object.port?)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice(json: serde_json::Value) -> Option<SliceEndpoints> {
        read(serde_json::from_value(json).unwrap())
    }

    #[test]
    fn parses_ports_endpoints_and_conditions() {
        let slice = slice(serde_json::json!({
            "metadata": {"name": "web-1", "namespace": "shop", "labels": {SERVICE_LABEL: "web"}}, "addressType": "IPv4",
            "ports": [{"name": "http", "port": 8080}, {"name": "dns", "protocol": "UDP", "port": 53}],
            "endpoints": [{"addresses": ["10.0.0.1"], "nodeName": "n1", "targetRef": {"kind": "Pod", "name": "web-7"}},
                {"addresses": ["10.0.0.2"], "conditions": {"ready": false, "serving": true, "terminating": true}}]
        }))
        .unwrap();
        assert_eq!(slice.service.to_string(), "shop/web");
        assert_eq!((slice.ports.len(), slice.endpoints.len()), (2, 2));
        assert_eq!(slice.endpoints[0].node.as_deref(), Some("n1"));
        assert_eq!(slice.endpoints[0].pod.as_deref(), Some("web-7"));
        let last = &slice.endpoints[1];
        assert_eq!(
            (last.conditions, &last.node),
            (EndpointConditions::new(Some(false), Some(true), Some(true)), &None)
        );
    }

    #[test]
    fn invalid_addresses_and_ports_are_skipped() {
        let slice = slice(serde_json::json!({
            "metadata": {"labels": {SERVICE_LABEL: "web"}}, "addressType": "IPv4",
            "ports": [{"port": 0}, {"port": -1}, {"port": 65536}, {"protocol": "QUIC", "port": 1}, {}, {"port": 80}],
            "endpoints": [{"addresses": []}, {"addresses": ["pod.example"]}, {"addresses": ["fd00::1"]}, {"addresses": ["10.0.0.1", "10.0.0.2"]}]
        }))
        .unwrap();
        assert_eq!((slice.ports.len(), slice.endpoints.len()), (1, 1));
        assert_eq!(slice.endpoints[0].conditions, EndpointConditions::new(Some(true), Some(true), Some(false)));
    }

    #[test]
    fn fqdn_slices_and_slices_without_service_are_ignored() {
        let labels = serde_json::json!({SERVICE_LABEL: "web"});
        assert!(slice(serde_json::json!({"metadata": {}, "addressType": "IPv4", "endpoints": []})).is_none());
        assert!(
            slice(serde_json::json!({"metadata": {"labels": labels}, "addressType": "FQDN", "endpoints": []}))
                .is_none()
        );
    }
}
