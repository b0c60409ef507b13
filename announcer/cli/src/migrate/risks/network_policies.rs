//! Finds the network policies whose verdict depends on the source IP of an external client.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{items, namespace_of};
use crate::migrate::{abbreviated_list, name_of, selectors};

/// The label by which Cilium's policies select a pod's namespace.
const NAMESPACE_LABEL: &str = "io.kubernetes.pod.namespace";

/// Describes the policies among `objects` that admit only some sources to a port of `service`. If no `pods` are known,
/// they are assumed to have the labels of the Service's selector.
pub(super) fn restriction(service: &Value, pods: &[&Value], objects: &[&Value]) -> Option<String> {
    let assumed = json!({"metadata": {"labels": service["spec"].get("selector")?}});
    let mut pods = pods.iter().copied().chain(pods.is_empty().then_some(&assumed));
    let names = pods.find_map(|pod| restricting(service, pod, objects))?;
    Some(format!(
        "{} will see the client's source IP instead of a node's; admit the clients' subnets",
        abbreviated_list("network policy", names)
    ))
}

/// Returns the names of the policies that isolate `pod`, unless together they open each Service port to all sources.
fn restricting(service: &Value, pod: &Value, objects: &[&Value]) -> Option<Vec<String>> {
    let mut labels: BTreeMap<String, String> = serde_json::from_value(pod["metadata"]["labels"].clone()).ok()?;
    labels.insert(NAMESPACE_LABEL.to_owned(), namespace_of(service).to_owned());
    // Cilium's selectors may name the source of a label.
    labels.extend(labels.clone().into_iter().map(|(key, value)| (format!("k8s:{key}"), value)));
    let (mut names, mut open_rules, mut deny_rules) = (Vec::new(), Vec::new(), Vec::new());
    for &policy in objects.iter().filter(|one| one["kind"].as_str().is_some_and(|kind| kind.ends_with("NetworkPolicy")))
    {
        let is_cilium = policy["kind"] != "NetworkPolicy";
        for spec in policy.get("spec").into_iter().chain(items(&policy["specs"])) {
            if isolates(spec, is_cilium, &labels) {
                names.push(name_of(policy).to_owned());
                open_rules.extend(items(&spec["ingress"]).iter().filter(|rule| admits_all_sources(rule, is_cilium)));
                deny_rules.extend(items(&spec["ingressDeny"]).iter().filter(|rule| matches_external_sources(rule)));
            }
        }
    }
    names.dedup();
    let is_open = |port| {
        open_rules.iter().any(|rule| covers(rule, port, pod)) && !deny_rules.iter().any(|rule| covers(rule, port, pod))
    };
    (!names.is_empty() && !items(&service["spec"]["ports"]).iter().all(is_open)).then_some(names)
}

/// Whether a policy restricts the ingress of a pod with these labels.
fn isolates(spec: &Value, is_cilium: bool, labels: &BTreeMap<String, String>) -> bool {
    let selector = if is_cilium {
        selectors::read(&spec["endpointSelector"])
            .filter(|_| ["ingress", "ingressDeny"].iter().any(|rules| !items(&spec[rules]).is_empty()))
    } else {
        let types = items(&spec["policyTypes"]);
        let has_ingress = types.is_empty() || types.iter().any(|kind| kind == "Ingress");
        has_ingress.then(|| selectors::read(&spec["podSelector"]).unwrap_or_default())
    };
    selector.is_some_and(|selector| selectors::matcher(&selector).matches(labels))
}

/// Whether a rule of Cilium names sources outside the cluster.
fn matches_external_sources(rule: &Value) -> bool {
    let mut entities = items(&rule["fromEntities"]).iter().filter_map(Value::as_str);
    rule["fromCIDR"].is_array() || rule["fromCIDRSet"].is_array() || entities.any(|entity| entity.starts_with("world"))
}

fn admits_all_sources(rule: &Value, is_cilium: bool) -> bool {
    let is_default = |cidr: &Value| cidr.as_str().is_some_and(|cidr| cidr.ends_with("/0"));
    if is_cilium {
        rule.as_object().is_some_and(|fields| fields.keys().eq(["toPorts"]))
            || items(&rule["fromEntities"]).iter().any(|entity| entity == "world" || entity == "all")
            || items(&rule["fromCIDR"]).iter().any(is_default)
    } else {
        let mut blocks = items(&rule["from"]).iter().map(|peer| &peer["ipBlock"]).peekable();
        blocks.peek().is_none() || blocks.any(|block| is_default(&block["cidr"]) && items(&block["except"]).is_empty())
    }
}

/// Whether `rule` applies to the port of `pod` to which `service_port` maps.
fn covers(rule: &Value, service_port: &Value, pod: &Value) -> bool {
    let target = port_number(service_port.get("targetPort").unwrap_or(&service_port["port"]), pod);
    let protocol = service_port["protocol"].as_str().unwrap_or("TCP");
    let ciliums = items(&rule["toPorts"]).iter().flat_map(|entry| items(&entry["ports"])).map(|port| (port, "ANY"));
    let mut listed = items(&rule["ports"]).iter().map(|port| (port, "TCP")).chain(ciliums).peekable();
    listed.peek().is_none()
        || listed.any(|(port, default_protocol)| {
            let first = port_number(&port["port"], pod);
            [protocol, "ANY"].contains(&port["protocol"].as_str().unwrap_or(default_protocol))
                && (port["port"].is_null() || (first..=port["endPort"].as_u64().or(first)).contains(&target))
        })
}

/// Resolves a port that is a number, a number in a string, or the name of a container port.
fn port_number(port: &Value, pod: &Value) -> Option<u64> {
    let mut declared = items(&pod["spec"]["containers"]).iter().flat_map(|container| items(&container["ports"]));
    let number = port.as_u64().or_else(|| port.as_str()?.parse().ok());
    number.or_else(|| declared.find(|one| one["name"] == *port)?["containerPort"].as_u64())
}
