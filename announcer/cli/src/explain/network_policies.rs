//! Finds the network policies, of Kubernetes and of Cilium, that may block clients from a Service's pods.

use std::collections::BTreeMap;

use announcer_core::state::ObjectName;
use announcer_kube::crd::cilium::GROUP as CILIUM;
use k8s_openapi::api::core::v1::Service;
use kube::{
    Api, Client, ResourceExt,
    api::{ApiResource, DynamicObject, GroupVersionKind, ListParams},
};
use serde_json::Value;

/// Returns the policies that may select the Service's pods, as `kind/name`. Kinds that cannot be listed are skipped.
pub(super) async fn of_service(client: &Client, service: &ObjectName) -> Vec<String> {
    // The agent's RBAC role allows `list` on Services, but not `get`.
    let by_name = ListParams::default().fields(&format!("metadata.name={}", service.name));
    let found = Api::<Service>::namespaced(client.clone(), &service.namespace).list(&by_name).await;
    let mut labels = found.into_iter().flatten().find_map(|found| found.spec?.selector).unwrap_or_default();
    labels.insert("io.kubernetes.pod.namespace".to_owned(), service.namespace.clone());
    let mut names = Vec::new();
    for (group, version, kind, is_namespaced) in [
        ("networking.k8s.io", "v1", "networkpolicy", true),
        (CILIUM, "v2", "ciliumnetworkpolicy", true),
        (CILIUM, "v2", "ciliumclusterwidenetworkpolicy", false),
    ] {
        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
        let api: Api<DynamicObject> = if is_namespaced {
            Api::namespaced_with(client.clone(), &service.namespace, &resource)
        } else {
            Api::all_with(client.clone(), &resource)
        };
        let policies = api.list(&ListParams::default()).await.into_iter().flatten();
        let isolating = policies.filter(|policy| may_isolate(&policy.data, &labels));
        names.extend(isolating.map(|policy| format!("{kind}/{}", policy.name_any())));
    }
    names
}

/// Whether the policy may restrict ingress to pods that have `labels`. The pods may have other labels too, so a
/// selector on any other label is assumed to match.
fn may_isolate(policy: &Value, labels: &BTreeMap<String, String>) -> bool {
    policy["specs"].as_array().into_iter().flatten().chain([&policy["spec"]]).any(|spec| {
        let (selector, has_ingress) = match spec.get("endpointSelector") {
            Some(selector) => (selector, spec["ingress"].is_array() || spec["ingressDeny"].is_array()),
            None => (
                &spec["podSelector"],
                spec["policyTypes"].as_array().is_some_and(|types| types.contains(&"Ingress".into())),
            ),
        };
        let mut wanted = selector["matchLabels"].as_object().into_iter().flatten();
        has_ingress
            && wanted.all(|(key, value)| labels.get(key.trim_start_matches("k8s:")).is_none_or(|own| value == own))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn policy_isolates_pods_only_with_ingress_rules_and_matching_selector() {
        let labels = [("app".to_owned(), "web".to_owned())].into();
        for (spec, expected) in [
            (json!({"podSelector": {}, "policyTypes": ["Ingress"]}), true),
            (json!({"podSelector": {}, "policyTypes": ["Egress"]}), false),
            (json!({"endpointSelector": {"matchLabels": {"app": "web"}}, "ingress": [{}]}), true),
            (json!({"endpointSelector": {"matchLabels": {"k8s:app": "mail"}}, "ingress": [{}]}), false),
            (json!({"endpointSelector": {}, "ingressDeny": [{}]}), true),
            (json!({"endpointSelector": {}, "egress": [{}]}), false),
            (json!({"nodeSelector": {}, "ingress": [{}]}), false),
        ] {
            for policy in [json!({"spec": spec}), json!({"specs": [spec]})] {
                assert_eq!(may_isolate(&policy, &labels), expected, "{policy}");
            }
        }
    }
}
