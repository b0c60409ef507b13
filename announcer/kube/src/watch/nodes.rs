//! Converts Node objects to the agent's internal node type.

use announcer_core::state::Node;
use k8s_openapi::api::core::v1 as core;
use kube::{
    Api, Client, Resource,
    api::{ListParams, ObjectMeta},
};
use serde::Deserialize;

use super::convert::addresses;

/// The parts of a Node that announcer uses. Most of a Node is the rest of its status, such as the list of images.
#[derive(Debug, Clone, Default, Deserialize, Resource)]
#[resource(inherit = "core::Node")]
#[serde(default)]
pub(super) struct NodeObject {
    metadata: ObjectMeta,
    spec: core::NodeSpec,
    status: Status,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
struct Status {
    conditions: Vec<core::NodeCondition>,
    addresses: Vec<core::NodeAddress>,
}

/// Fetches the Node directly from the API server, because the watch may lag. Uses `list`, because agents are not
/// allowed to `get` Nodes.
///
/// # Errors
/// Fails if the list request fails.
pub async fn latest(client: Client, name: &str) -> kube::Result<Option<Node>> {
    let selected = ListParams::default().fields(&format!("metadata.name={name}"));
    let nodes = Api::<NodeObject>::all(client).list(&selected).await?;
    Ok(nodes.into_iter().next().map(read))
}

pub(super) fn read(object: NodeObject) -> Node {
    let NodeObject { metadata, spec, status } = object;
    let is_true = |kind: &str| status.conditions.iter().any(|one| one.type_ == kind && one.status == "True");
    // Depending on the Kubernetes version, the text is in the reason or the message.
    let not_ready = status.conditions.iter().filter(|one| one.type_ == "Ready" && one.status != "True");
    let mut texts = not_ready.flat_map(|one| one.reason.iter().chain(&one.message));
    let cidrs = spec.pod_cidrs.unwrap_or_else(|| spec.pod_cidr.into_iter().collect());
    Node {
        uid: metadata.uid.unwrap_or_default(),
        labels: metadata.labels.unwrap_or_default(),
        addresses: addresses(status.addresses.iter().map(|address| &address.address)),
        pod_cidrs: cidrs.iter().filter_map(|text| text.parse().ok()).collect(),
        ready: is_true("Ready"),
        unschedulable: spec.unschedulable.unwrap_or(false),
        shutting_down: texts.any(|text| text.contains("node is shutting down")),
        deleting: metadata.deletion_timestamp.is_some(),
        network_unavailable: is_true("NetworkUnavailable"),
        has_calico: metadata.annotations.iter().flatten().any(|(key, _)| key.starts_with("projectcalico.org/")),
        taints: spec.taints.into_iter().flatten().map(|taint| (taint.key, taint.effect)).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(json: serde_json::Value) -> Node {
        read(serde_json::from_value(json).unwrap())
    }

    #[test]
    fn parses_node_fields() {
        let node = node(serde_json::json!({
            "metadata": {"name": "n1", "uid": "u", "labels": {"zone": "a"}},
            "spec": {"podCIDRs": ["10.1.0.0/24", "nonsense"], "unschedulable": true, "taints": [{"key": "k", "effect": "NoExecute"}]},
            "status": {"addresses": [{"type": "Hostname", "address": "n1"}, {"type": "InternalIP", "address": "192.0.2.1"}],
                "conditions": [{"type": "Ready", "status": "True"}, {"type": "NetworkUnavailable", "status": "Unknown"}]}
        }));
        assert!(node.ready && node.unschedulable && !node.network_unavailable && !node.deleting);
        assert_eq!((node.addresses.len(), node.pod_cidrs.len()), (1, 1));
        assert_eq!(node.taints, [("k".to_owned(), "NoExecute".to_owned())]);
    }

    #[test]
    fn detects_calico_from_annotation() {
        let annotated = |key: &str| node(serde_json::json!({"metadata": {"name": "n1", "annotations": {key: "x"}}}));
        assert!(annotated("projectcalico.org/IPv4Address").has_calico);
        assert!(!annotated("flannel.alpha.coreos.com/public-ip").has_calico);
    }

    #[test]
    fn detects_node_shutdown_from_ready_condition() {
        let ready = |status: &str, message: &str| {
            let conditions = serde_json::json!([{"type": "Ready", "status": status, "message": message}]);
            node(serde_json::json!({"metadata": {"name": "n1"}, "status": {"conditions": conditions}}))
        };
        assert!(ready("False", "node is shutting down").shutting_down);
        assert!(!ready("False", "container runtime is down").shutting_down);
        assert!(!ready("True", "").shutting_down);
    }

    #[test]
    fn node_without_spec_and_status_is_not_ready() {
        assert_eq!(node(serde_json::json!({"metadata": {"name": "n1"}})), Node::default());
    }
}
