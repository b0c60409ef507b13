//! Pins Cilium's Gateways and Ingresses to their current nodes during the migration.
//!
//! Their open connections terminate in the Envoy on the node that answers ARP, so they may break if the IP moves. Each
//! one gets a policy that selects only its current node. Until commit 3, the general policies are replaced by
//! copies that exclude them. The general policies then add the other nodes, and the IP stays on its preferred node.

use announcer_core::{
    names,
    state::{ClusterState, NamedService, ObjectName, Policy, Service},
};
use announcer_kube::crd::{L2AnnouncementPolicy, L2AnnouncementPolicySpec, LabelSelectorOperator};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::{Migration, ObjectQuery, name_of, of_kind, selectors::requiring};

/// Query for the Leases that Cilium creates, one for each Service that it announces.
pub(super) const LEASES: ObjectQuery = ObjectQuery::all("coordination.k8s.io", "Lease");
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Label of the L2AnnouncementPolicies that are applied only after announcer announces the pinned IPs.
const DEFERRED: (&str, &str) = ("announcer.dev/apply", "last");

/// Whether `object` belongs to commit 3.
pub(super) fn is_deferred(object: &Value) -> bool {
    object["metadata"]["labels"][DEFERRED.0] == DEFERRED.1
}

/// Keeps the IP of each Gateway and Ingress on the node that currently announces it, by adding an L2AnnouncementPolicy
/// that selects only the holder of its Cilium Lease.
///
/// Changes nothing if `objects` contains no such Lease.
pub(super) fn pin(migration: &mut Migration, objects: &[Value], state: &ClusterState) {
    let pin_of = |NamedService { name, service }: NamedService<'_>| {
        let lease = format!("cilium-l2announce-{}-{}", name.namespace, name.name);
        let lease = of_kind(objects, LEASES.kind).find(|object| name_of(object) == lease)?;
        let node = lease["spec"]["holderIdentity"].as_str().filter(|node| !node.is_empty())?;
        let hostname =
            state.objects.nodes.get(node).and_then(|node| node.labels.get(HOSTNAME)).map_or(node, String::as_str);
        policy(name, hostname, &announcing(&migration.policies, name, service)?.spec)
    };
    let proxied = state.objects.named_services().filter(|named| named.service.is_cilium_proxy());
    let pins: Vec<_> = proxied.filter_map(pin_of).collect();
    if pins.is_empty() {
        return;
    }
    let copies: Vec<_> = migration.policies.iter().map(without_gateways).collect();
    for policy in &mut migration.policies {
        policy.labels_mut().insert(DEFERRED.0.to_owned(), DEFERRED.1.to_owned());
    }
    migration.policies.extend(copies.into_iter().chain(pins));
}

/// Returns a copy of `policy` that selects no Gateway or Ingress of Cilium.
fn without_gateways(policy: &L2AnnouncementPolicy) -> L2AnnouncementPolicy {
    let selector = [names::CILIUM_GATEWAY_LABEL, names::CILIUM_INGRESS_LABEL]
        .into_iter()
        .fold(policy.spec.service_selector.clone().unwrap_or_default(), |selector, key| {
            requiring(selector, key, LabelSelectorOperator::DoesNotExist, vec![])
        });
    let spec = L2AnnouncementPolicySpec { service_selector: Some(selector), ..policy.spec.clone() };
    L2AnnouncementPolicy::new(&format!("{}-without-gateways", policy.name_any()), spec)
}

/// Returns the first L2AnnouncementPolicy that announces the Service's load balancer IPs.
fn announcing<'p>(
    policies: &'p [L2AnnouncementPolicy],
    name: &ObjectName,
    service: &Service,
) -> Option<&'p L2AnnouncementPolicy> {
    let labels = service.selectable_labels(name);
    policies
        .iter()
        .find(|policy| policy.spec.load_balancer_ips && Policy::from(*policy).service_selector.matches(&labels))
}

/// Builds a copy of the policy `selecting` that is restricted to one Service and one node.
fn policy(service: &ObjectName, hostname: &str, selecting: &L2AnnouncementPolicySpec) -> Option<L2AnnouncementPolicy> {
    let ObjectName { namespace, name } = service;
    let node = json!({"matchLabels": {HOSTNAME: hostname}});
    let spec = json!({
        "serviceSelector": {"matchLabels": {names::SELECTOR_NAMESPACE: namespace, names::SELECTOR_NAME: name}},
        "nodeSelector": node,
        "preferredNodes": [{"weight": 100, "selector": node}],
        "interfaces": selecting.interfaces,
        "externalIPs": selecting.external_ips,
        "loadBalancerIPs": selecting.load_balancer_ips,
    });
    Some(L2AnnouncementPolicy::new(&format!("{name}.{namespace}"), serde_json::from_value(spec).ok()?))
}

#[cfg(test)]
mod tests {
    use crate::migrate::{
        Action, Provider,
        fixtures::{objects, service, specs, state},
        migrate, name_of,
    };

    #[test]
    fn migration_pins_only_cilium_gateway_vips_to_their_current_node() {
        let lease = |service: &str| {
            format!(
                "---\n{{kind: Lease, metadata: {{name: cilium-l2announce-web-{service}}}, spec: {{holderIdentity: n2}}}}\n"
            )
        };
        let policy = "{kind: CiliumL2AnnouncementPolicy, metadata: {name: lan}, spec: {loadBalancerIPs: true, interfaces: [^eth0$]}}\n";
        let services = service("web/home", "10.0.0.1", "labels: {io.cilium.gateway/owning-gateway: home}", "")
            + &service("web/plain", "10.0.0.2", "", "");
        let external =
            "{kind: CiliumL2AnnouncementPolicy, metadata: {name: external}, spec: {externalIPs: true}}\n---\n";
        let text = [external, policy, &lease("home"), &lease("plain")].concat();
        let migration = migrate(Provider::Cilium, &objects(&text), &state(&services));
        let specs = specs(&migration);
        let pins: Vec<&str> = specs.lines().filter(|line| line.contains("preferredNodes")).collect();
        let node = r#""nodeSelector":{"matchLabels":{"kubernetes.io/hostname":"n2"}}"#;
        assert!(matches!(pins[..], [pin] if pin.starts_with("policy home.web ") && pin.contains(node)), "{specs}");
        // `loadBalancerIPs` is omitted only if it is true.
        assert!(pins[0].contains("eth0") && !pins[0].contains("loadBalancerIPs"), "{specs}");
        let added = |commit: usize| -> Vec<&str> {
            let files = migration.commits[commit].changes.iter().flat_map(|change| &change.files);
            files.filter(|file| file.action == Action::Add).flat_map(|file| &file.documents).map(name_of).collect()
        };
        assert_eq!(added(0), ["cilium-in-use", "external-without-gateways", "lan-without-gateways", "home.web"]);
        assert_eq!(added(2), ["external", "lan"]);

        let without_leases = migrate(Provider::Cilium, &objects(policy), &state(&services));
        assert!(matches!(&without_leases.policies[..], [only] if only.metadata.labels.is_none()));
    }
}
