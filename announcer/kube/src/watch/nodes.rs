//! Converts Node objects to the agent's internal node type.

use announcer_core::state::Node;
use k8s_openapi::api::core::v1 as core;
use kube::{Api, Client, api::ListParams};

use super::convert::addresses;

/// Fetches the Node directly from the API server, because the watch may lag. Uses `list`, because agents are not
/// allowed to `get` Nodes.
///
/// # Errors
/// Fails if the list request fails.
pub async fn latest(client: Client, name: &str) -> kube::Result<Option<Node>> {
    let selected = ListParams::default().fields(&format!("metadata.name={name}"));
    let nodes = Api::<core::Node>::all(client).list(&selected).await?;
    Ok(nodes.items.first().and_then(read))
}

pub(super) fn read(object: &core::Node) -> Option<Node> {
    let meta = &object.metadata;
    let spec = object.spec.clone().unwrap_or_default();
    let status = object.status.as_ref();
    let condition = |kind: &str| {
        let found = status?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)?;
        Some(found.status == "True")
    };
    let shuts_down = |text: &Option<String>| text.as_ref().is_some_and(|text| text.contains("node is shutting down"));
    let conditions = status.and_then(|status| status.conditions.as_ref()).into_iter().flatten();
    // Depending on the Kubernetes version, the text is in the reason or the message.
    let shutting_down = conditions
        .filter(|condition| condition.type_ == "Ready" && condition.status != "True")
        .any(|condition| shuts_down(&condition.reason) || shuts_down(&condition.message));
    let node_addresses = status.and_then(|status| status.addresses.as_ref()).into_iter().flatten();
    let cidrs = spec.pod_cidrs.unwrap_or_else(|| spec.pod_cidr.into_iter().collect());
    Some(Node {
        uid: meta.uid.clone().unwrap_or_default(),
        labels: meta.labels.clone().unwrap_or_default(),
        addresses: addresses(node_addresses.map(|address| &address.address)),
        pod_cidrs: cidrs.iter().filter_map(|text| text.parse().ok()).collect(),
        ready: condition("Ready") == Some(true),
        unschedulable: spec.unschedulable.unwrap_or(false),
        shutting_down,
        deleting: meta.deletion_timestamp.is_some(),
        network_unavailable: condition("NetworkUnavailable") == Some(true),
        taints: spec.taints.into_iter().flatten().map(|taint| (taint.key, taint.effect)).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(json: serde_json::Value) -> Node {
        read(&serde_json::from_value(json).unwrap()).unwrap()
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
