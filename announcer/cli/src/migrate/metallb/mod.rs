//! Converts MetalLB's pools and L2 advertisements.

pub(super) mod pool_selection;

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::names;
use announcer_kube::crd::{
    AddressBlock, L2AnnouncementPolicy, L2AnnouncementPolicySpec, LabelSelector, LabelSelectorOperator,
    LoadBalancerIPPool, LoadBalancerIPPoolSpec, PreferredNodes,
};
use serde_json::{Value, json};

use super::{
    Migration, Note, ObjectQuery, bgp,
    change::{Action, Change},
    default_pool, name_of, of_kind,
    selectors::{in_namespaces, list, matcher, read, requiring, union, unless_all},
    workloads,
};

pub(super) const GROUP: &str = "metallb.io";

const fn query(kind: &'static str) -> ObjectQuery {
    ObjectQuery::all(GROUP, kind)
}

const POOL: &str = "IPAddressPool";
/// The Kubernetes kind of address pools in MetalLB versions before 0.13.
const OLD_POOL: &str = "AddressPool";
/// The kind that configures FRR-K8s. MetalLB generates one object for each node, and users can add others.
pub(super) const FRR_CONFIGURATION: &str = "FRRConfiguration";
/// Name of the policy that keeps IPs unannounced if MetalLB has no advertisement for them.
const SILENT_POLICY: &str = "metallb-unannounced";

pub(super) const QUERIES: [ObjectQuery; 12] = [
    query(POOL),
    query(OLD_POOL),
    query("L2Advertisement"),
    query(bgp::METALLB[0]),
    query(bgp::METALLB[1]),
    query(bgp::METALLB[2]),
    ObjectQuery::all("", "Namespace"),
    ObjectQuery { group: "", kind: "ConfigMap", fields: "metadata.namespace=metallb-system,metadata.name=config" },
    ObjectQuery { group: "", kind: "ConfigMap", fields: "metadata.name=bgpextras" },
    ObjectQuery::all("frrk8s.metallb.io", FRR_CONFIGURATION),
    workloads::DEPLOYMENTS,
    workloads::DAEMON_SETS,
];

pub(super) fn convert(objects: &[Value]) -> Migration {
    let mut migration = Migration::default();
    let pools: Vec<&Value> = [POOL, OLD_POOL].iter().flat_map(|kind| of_kind(objects, kind)).collect();
    let priorities = priorities(&pools);
    for (object, priority) in pools.iter().zip(priorities) {
        let spec = LoadBalancerIPPoolSpec { priority, ..pool(object, objects, &mut migration.notes) };
        let mut converted = LoadBalancerIPPool::new(name_of(object), spec);
        converted.metadata.labels = pool_selection::selected_labels(object, objects);
        migration.pools.push(converted);
    }
    for object in of_kind(objects, "L2Advertisement") {
        let policies = policies(object, objects, &mut migration.notes);
        for (i, spec) in policies.into_iter().enumerate() {
            let name = if i == 0 { name_of(object).to_owned() } else { format!("{}-{}", name_of(object), i + 1) };
            migration.policies.push(L2AnnouncementPolicy::new(&name, spec));
        }
    }
    migration.policies.extend(legacy_policy(objects));
    migration.bgp = bgp::of_metallb(objects, &mut migration.notes);
    let has = |kind| of_kind(objects, kind).next().is_some();
    // MetalLB announces a legacy pool without an advertisement.
    if has(POOL) && !has("L2Advertisement") && !has(OLD_POOL) && !has(bgp::METALLB[0]) {
        let spec = L2AnnouncementPolicySpec { load_balancer_ips: false, ..L2AnnouncementPolicySpec::default() };
        migration.policies.push(L2AnnouncementPolicy::new(SILENT_POLICY, spec));
        let text = format!(
            "none found, so MetalLB announces no IPs. announcer would announce all IPs without a policy, so the \
             L2AnnouncementPolicy {SILENT_POLICY} was generated, which announces none. To announce them, set its \
             `spec.loadBalancerIPs` to true"
        );
        migration.notes.push(Note::new("L2Advertisement", text));
    }
    migration.notes.extend(unsupported(objects));
    migration
}

/// Returns the policy for the legacy pools in layer 2 mode, which MetalLB announces without an L2Advertisement.
fn legacy_policy(objects: &[Value]) -> Option<L2AnnouncementPolicy> {
    let announced = of_kind(objects, OLD_POOL).filter(|pool| pool["spec"]["protocol"] != "bgp");
    let pools: Vec<_> = announced.map(|pool| name_of(pool).to_owned()).collect();
    let spec = L2AnnouncementPolicySpec { pools, load_balancer_ips: true, ..L2AnnouncementPolicySpec::default() };
    (!spec.pools.is_empty()).then(|| L2AnnouncementPolicy::new("metallb-address-pools", spec))
}

fn pool(object: &Value, objects: &[Value], notes: &mut Vec<Note>) -> LoadBalancerIPPoolSpec {
    let spec = &object["spec"];
    let addresses = spec["addresses"].as_array().map(Vec::as_slice).unwrap_or_default();
    let allocation = &spec["serviceAllocation"];
    let services = list(&allocation["serviceSelectors"]);
    let selector = union(&services).unwrap_or_else(|| {
        notes.push(Note::on(
            object,
            "the serviceSelectors cannot be merged into one selector, so the pool applies to all Services in its \
             namespaces. Give the Services a common label and select it in the pool's serviceSelector",
        ));
        LabelSelector::default()
    });
    let selector = match namespaces(object, objects, notes) {
        None => selector,
        // Every Service has a namespace, so this selects none.
        Some(none) if none.is_empty() => {
            requiring(selector, names::SELECTOR_NAMESPACE, LabelSelectorOperator::DoesNotExist, vec![])
        }
        Some(some) => in_namespaces(selector, LabelSelectorOperator::In, some.into_iter().collect()),
    };
    LoadBalancerIPPoolSpec {
        blocks: addresses.iter().filter_map(Value::as_str).map(block).collect(),
        service_selector: unless_all(selector),
        auto_assign: spec["autoAssign"].as_bool().unwrap_or(true),
        avoid_buggy_ips: spec["avoidBuggyIPs"].as_bool().unwrap_or(false),
        ..default_pool()
    }
}

/// Parses `10.0.0.0/24` or `10.0.0.1-10.0.0.9` into a pool block.
pub(super) fn block(text: &str) -> AddressBlock {
    match text.split_once('-') {
        Some((start, stop)) => {
            let (start, stop) = (Some(start.trim().to_owned()), Some(stop.trim().to_owned()));
            AddressBlock { start, stop, ..AddressBlock::default() }
        }
        None => AddressBlock { cidr: Some(text.trim().to_owned()), ..AddressBlock::default() },
    }
}

/// The namespaces whose Services may use the pool. `None` means all.
fn namespaces(object: &Value, objects: &[Value], notes: &mut Vec<Note>) -> Option<BTreeSet<String>> {
    let allocation = &object["spec"]["serviceAllocation"];
    let named = allocation["namespaces"].as_array().map(Vec::as_slice).unwrap_or_default();
    let named: BTreeSet<String> = named.iter().filter_map(Value::as_str).map(str::to_owned).collect();
    let selectors: Vec<_> = list(&allocation["namespaceSelectors"]).iter().map(matcher).collect();
    if selectors.is_empty() {
        return Some(named).filter(|named| !named.is_empty());
    }
    let known: Vec<&Value> = of_kind(objects, "Namespace").collect();
    if known.is_empty() {
        notes.push(Note::on(
            object,
            "cannot evaluate the namespaceSelectors because the files contain no Namespaces, so the pool applies \
             to all namespaces. Add the output of `kubectl get namespaces -o yaml` to the files, or omit --file",
        ));
        return None;
    }
    let labels = |namespace: &&Value| -> BTreeMap<String, String> {
        serde_json::from_value(namespace["metadata"]["labels"].clone()).unwrap_or_default()
    };
    let selected = known.iter().filter(|namespace| selectors.iter().any(|one| one.matches(&labels(namespace))));
    let all: BTreeSet<String> = selected.map(|namespace| name_of(namespace).to_owned()).chain(named).collect();
    let shown: Vec<&str> = all.iter().map(String::as_str).collect();
    notes.push(Note::on(
        object,
        format!(
            "the namespaceSelectors were replaced with the namespaces that they currently match ({}); add any \
             namespaces that you create later to the pool's serviceSelector",
            shown.join(", ")
        ),
    ));
    Some(all)
}

/// Computes the announcer priority of each MetalLB pool.
///
/// Pools with a `serviceAllocation` take precedence over all other pools. They are ordered by their MetalLB priority,
/// and those without a priority come last among them.
fn priorities(pools: &[&Value]) -> Vec<i32> {
    let rank = |pool: &&Value| {
        let allocation = &pool["spec"]["serviceAllocation"];
        let priority = allocation["priority"].as_i64().filter(|priority| *priority > 0);
        (allocation.is_null(), priority.unwrap_or(i64::MAX))
    };
    let ranks: BTreeSet<_> = pools.iter().map(rank).collect();
    let position = |pool: &&Value| ranks.range(..rank(pool)).count() + 1;
    let priority = |pool| i32::try_from(position(pool) * 100).unwrap_or(i32::MAX);
    pools.iter().map(priority).collect()
}

/// Converts one L2Advertisement to L2AnnouncementPolicies.
///
/// An L2Advertisement has lists of selectors, of which any one can match. Each combination of selectors becomes a
/// separate policy, which is equivalent because policies are additive.
fn policies(object: &Value, objects: &[Value], notes: &mut Vec<Note>) -> Vec<L2AnnouncementPolicySpec> {
    let spec = &object["spec"];
    let strings = |field: &str| {
        let values = spec[field].as_array().map(Vec::as_slice).unwrap_or_default();
        values.iter().filter_map(Value::as_str).map(str::to_owned).collect::<Vec<String>>()
    };
    let interfaces: Vec<String> = strings("interfaces").iter().map(|name| regex::escape(name)).collect();
    let preferred = spec["preferredNodeSelectors"].as_array().map(Vec::as_slice).unwrap_or_default();
    let preferred = preferred.iter().filter_map(|one| {
        let selector = read(&one["preference"]).and_then(unless_all)?;
        Some(PreferredNodes { weight: i32::try_from(one["weight"].as_i64()?).ok()?, selector })
    });
    let preferred_nodes: Vec<PreferredNodes> = preferred.collect();
    let or_all =
        |selectors: Vec<LabelSelector>| if selectors.is_empty() { vec![LabelSelector::default()] } else { selectors };
    let nodes = or_all(list(&spec["nodeSelectors"]));
    let services = or_all(list(&spec["serviceSelectors"]));
    let (pools, pool_selector) = pool_selection::convert(object, objects, notes);
    let pairs = services.iter().flat_map(|service| nodes.iter().map(move |node| (service, node)));
    let policy = |(service, node): (&LabelSelector, &LabelSelector)| L2AnnouncementPolicySpec {
        service_selector: unless_all(service.clone()),
        pools: pools.clone(),
        pool_selector: pool_selector.clone(),
        node_selector: unless_all(node.clone()),
        preferred_nodes: preferred_nodes.clone(),
        interfaces: interfaces.clone(),
        load_balancer_ips: true,
        ..L2AnnouncementPolicySpec::default()
    };
    pairs.map(policy).collect()
}

fn unsupported(objects: &[Value]) -> Vec<Note> {
    let mut notes = pool_selection::unselected_legacy_pools(objects);
    let is_old = |object: &&Value| object["data"]["config"].as_str().is_some_and(|text| text.contains("address-pools"));
    for object in of_kind(objects, "ConfigMap").filter(is_old) {
        notes.push(Note::on(
            object,
            "the ConfigMap format of MetalLB before 0.13 is not supported: convert it with MetalLB's converter \
             (image quay.io/metallb/configmaptocrs), and pass the result with --file",
        ));
    }
    notes
}

/// Scales MetalLB's controller to zero.
///
/// The controller also serves MetalLB's validating webhook. GitOps controllers keep applying MetalLB's objects, which
/// fails unless the API server ignores the missing webhook.
pub(super) fn stop_allocator(objects: &[Value]) -> Vec<Change> {
    let text = "Scale MetalLB's controller to zero. Keep MetalLB's pools. The speakers keep announcing the IPs.";
    let controller = workloads::find(objects, "Deployment", "metallb/controller").into_iter().next();
    let stop = controller.map_or_else(|| Change::manual(text), |found| Change::scale_down(found.object, text));
    let webhook = Change::manual(
        "With GitOps, let the API server ignore MetalLB's webhook while the controller is stopped. Without the chart, \
         set failurePolicy to Ignore in its ValidatingWebhookConfiguration.",
    );
    let values = json!({"crds": {"validationFailurePolicy": "Ignore"}});
    vec![stop, webhook.with_file(Action::Values, "metallb-values.yaml", vec![values])]
}

/// Stops the speakers. Uninstalling MetalLB instead could delete an advertisement while a speaker still has its session.
pub(super) fn stop_announcing(objects: &[Value]) -> Vec<Change> {
    let text = "Stop MetalLB's speakers with a node selector that matches no node (use either file).";
    let selecting = |value: Value| json!({"nodeSelector": {"announcer.dev/retired": value}});
    let [spec, undo] = [json!("true"), Value::Null].map(|value| json!({"template": {"spec": selecting(value)}}));
    let speaker = workloads::find(objects, "DaemonSet", "metallb/speaker").into_iter().next();
    let mut changes = vec![
        speaker
            .map_or_else(|| Change::manual(text), |found| Change::patch(found.object, text, &spec, &undo))
            .with_file(Action::Values, "metallb-values.yaml", vec![json!({"speaker": selecting(json!("true"))})]),
    ];
    // In FRR-K8s mode, the BGP sessions belong to another DaemonSet and outlive the speakers.
    let text = "Stop FRR-K8s, which holds MetalLB's BGP sessions, with the same node selector.";
    let frr = workloads::find(objects, "DaemonSet", "metallb/frr-k8s");
    changes.extend(frr.iter().map(|found| Change::patch(found.object, text, &spec, &undo)));
    changes
}

#[cfg(test)]
mod tests;
