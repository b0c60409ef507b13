//! Pins Cilium's Gateways and Ingresses to their current nodes during the migration.
//!
//! Their open connections terminate in the Envoy on the node that answers ARP, so they may break if the IP moves. Each
//! one gets a policy that selects only its current node. The general policies are applied afterwards: they add the
//! other nodes, and the IP stays on its preferred node.

use std::collections::BTreeMap;

use announcer_core::{
    ipam::IpamSettings,
    names,
    state::{ClusterState, ObjectName, Policy, Service},
};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::{Migration, Note, ObjectQuery, Step, abbreviated_list, bgp, name_of, of_kind, served};
use crate::crd::{L2AnnouncementPolicy, L2AnnouncementPolicySpec};

/// Query for the Leases that Cilium creates, one for each Service that it announces.
pub(super) const LEASES: ObjectQuery = ObjectQuery { group: "coordination.k8s.io", kind: "Lease", only: None };
const HOSTNAME: &str = "kubernetes.io/hostname";
/// Label for the L2AnnouncementPolicies to apply in the second phase, after the Gateway IPs are pinned to their current
/// nodes. The selector [`FIRST`] matches the objects of the first phase.
const SECOND: (&str, &str) = ("announcer.dev/apply", "second");
pub(super) const FIRST: &str = "!announcer.dev/apply";

/// Keeps the IP of each Gateway and Ingress on the node that currently announces it, by adding an L2AnnouncementPolicy
/// that selects only the holder of its Cilium Lease.
///
/// Returns the migration step that applies the remaining policies. If `objects` contains no such Lease, changes nothing
/// and returns `None`.
pub(super) fn pin(
    migration: &mut Migration,
    objects: &[Value],
    state: &ClusterState,
    settings: &IpamSettings,
) -> Option<Step> {
    let pin_of = |(name, service): (&ObjectName, &Service)| {
        let lease = format!("cilium-l2announce-{}-{}", name.namespace, name.name);
        let lease = of_kind(objects, LEASES.kind).find(|object| name_of(object) == lease)?;
        let node = lease["spec"]["holderIdentity"].as_str().filter(|node| !node.is_empty())?;
        let hostname = state.nodes.get(node).and_then(|node| node.labels.get(HOSTNAME)).map_or(node, String::as_str);
        Some((name.clone(), policy(name, hostname, &announcing(&migration.policies, name, service)?.spec)?))
    };
    let is_envoys = |(_, service): &(&ObjectName, &Service)| service.is_cilium_proxy();
    let (services, pins): (Vec<_>, Vec<_>) = state.services.iter().filter(is_envoys).filter_map(pin_of).unzip();
    if pins.is_empty() {
        return None;
    }
    for policy in &mut migration.policies {
        policy.labels_mut().insert(SECOND.0.to_owned(), SECOND.1.to_owned());
    }
    migration.policies.extend(pins);
    let own = state.services.iter().filter(|(_, service)| service.class.as_deref() == Some(names::CLASS));
    let own: Vec<String> = own.map(|(name, _)| name.to_string()).collect();
    if !own.is_empty() {
        migration.notes.push(Note::new(
            abbreviated_list("Service", own),
            "if announcer has no L2AnnouncementPolicy yet, create one for these Services before you begin. Once \
             any policy exists, only Services selected by a policy are announced",
        ));
    }
    let is_selected = |(name, service): &(&ObjectName, &Service)| {
        !services.contains(name) && announcing(&migration.policies, name, service).is_some()
    };
    let others = served(state, settings).filter(is_selected).map(|(name, _)| name);
    let apply = format!("kubectl apply -f FILE -l '{}'", bgp::NOT_LAST);
    Some(Step {
        text: "If the Cilium agents have restarted since you generated these objects, the Gateway IPs may have \
             moved to other nodes; in that case, regenerate and reapply the objects first. To preserve \
             connections, the commands below wait until announcer announces each Gateway IP from its current node, \
             and then apply the remaining policies. Gateways cannot fail over until this step is complete."
            .to_owned(),
        commands: waits(&services).chain([apply]).chain(waits(others)).collect(),
    })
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

/// Returns one `kubectl wait` command per namespace, which waits until these Services are announced.
fn waits<'n>(services: impl IntoIterator<Item = &'n ObjectName>) -> impl Iterator<Item = String> {
    let mut by_namespace: BTreeMap<&str, String> = BTreeMap::new();
    for ObjectName { namespace, name } in services {
        *by_namespace.entry(namespace).or_default() += &format!(" service/{name}");
    }
    by_namespace.into_iter().map(|(namespace, services)| {
        format!("kubectl -n {namespace} wait{services} --for=condition={} --timeout=5m", names::CONDITION_ANNOUNCED)
    })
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
        Provider,
        fixtures::{objects, service, specs, state},
        migrate,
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
        assert!(pins[0].contains("eth0") && pins[0].contains(r#""loadBalancerIPs":true"#), "{specs}");
        let commands: Vec<&String> = migration.steps.iter().flat_map(|step| &step.commands).collect();
        let applied: Vec<_> = commands.iter().filter_map(|line| line.strip_prefix("kubectl apply -f FILE")).collect();
        assert_eq!(applied, [" -l '!announcer.dev/apply'", " -l 'announcer.dev/apply!=last'"]);
        let waits = commands.iter().filter_map(|line| line.strip_prefix("kubectl -n web wait ")?.split(" --").next());
        assert!(waits.eq(["service/home", "service/plain"]), "{commands:?}");

        let without_leases = migrate(Provider::Cilium, &objects(policy), &state(&services));
        assert!(matches!(&without_leases.policies[..], [only] if only.metadata.labels.is_none()));
    }
}
