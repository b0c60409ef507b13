//! Finds the Services that work with kube-proxy or Cilium, but may not in `dsr` mode.

mod network_policies;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::{
    names,
    state::{ClusterState, ForwardingMode, PASSTHROUGH_COST, Passthrough, Resolver, TrafficPolicy},
};
use announcer_kube::crd::cilium::GROUP as CILIUM;
use serde::Serialize;
use serde_json::Value;

use super::{Migration, Note, ObjectQuery, ServiceEdit, abbreviated_list, name_of, of_kind};

/// The objects that only this check needs. A role that may not list them can still plan a migration.
pub(super) const QUERIES: [ObjectQuery; 4] = [
    ObjectQuery { group: "", kind: "Pod", fields: "status.phase=Running" },
    ObjectQuery::all("networking.k8s.io", "NetworkPolicy"),
    ObjectQuery::all(CILIUM, "CiliumNetworkPolicy"),
    ObjectQuery::all(CILIUM, "CiliumClusterwideNetworkPolicy"),
];

/// The pod annotation that requests additional interfaces from Multus.
const MULTUS_NETWORKS: &str = "k8s.v1.cni.cncf.io/networks";
/// Parts of the names of images that contain a VPN client.
const VPN_IMAGES: [&str; 2] = ["vpn", "gluetun"];
/// Parts of the names of images that are VPN clients as sidecars, but usually servers on their own.
const VPN_SIDECAR_IMAGES: [&str; 3] = ["wireguard", "tailscale", "pod-gateway"];

/// Why a Service may fail in `dsr` mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum RiskKind {
    /// A pod may reply through an additional interface.
    Multus,
    /// A pod may reply through a VPN.
    VpnSidecar,
    /// A network policy admits only some sources, and will see the client's IP instead of a node's.
    NetworkPolicy,
    /// The connections that one node's pods received will be spread over all nodes.
    SpreadReplicas,
}

/// A Service that may fail in `dsr` mode.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Risk {
    pub service: String,
    pub kind: RiskKind,
    pub text: String,
    /// The command that keeps the old behaviour.
    pub command: String,
}

/// Fills in the `risks` of the migration's `services`, and adds notes on what could not be checked.
pub(super) fn check(migration: &mut Migration, migrated: &ClusterState, objects: &[Value]) {
    let mut namespaces = BTreeMap::<&str, Vec<&Value>>::new();
    for object in objects {
        namespaces.entry(namespace_of(object)).or_default().push(object);
    }
    let reports: BTreeMap<_, _> = migration.services.iter().map(|report| (&report.service, report)).collect();
    let cluster_wide: Vec<_> = of_kind(objects, "CiliumClusterwideNetworkPolicy").collect();
    let mut unchecked = Vec::new();
    for (name, service) in migrated.objects.services.iter().filter(|(_, service)| !service.is_cilium_proxy()) {
        let Some(report) = reports.get(&name.to_string()) else { continue };
        // Such a Service switches to `dsr` mode in the commit that disables the acceleration.
        let is_accelerated = Resolver::new(migrated).predicted_modes(service, None) == [Some(Passthrough::CiliumFirst)];
        if report.forwarding != ForwardingMode::Dsr && !is_accelerated {
            continue;
        }
        let nearby = namespaces.get(name.namespace.as_str()).into_iter().flatten().copied();
        let Some(object) = nearby.clone().find(|one| one["kind"] == "Service" && name_of(one) == name.name) else {
            continue;
        };
        let pods: Vec<_> = nearby.clone().filter_map(pod_of).filter(|pod| selects(object, pod)).collect();
        if pods.is_empty() && service.has_selector {
            unchecked.push(name.to_string());
        }
        let mut found = Vec::new();
        found.extend(pods.iter().copied().find_map(multus).map(|text| (RiskKind::Multus, text)));
        found.extend(pods.iter().copied().find_map(vpn_sidecar).map(|text| (RiskKind::VpnSidecar, text)));
        if service.traffic_policy == TrafficPolicy::Local {
            let is_spread = !report.bgp && service.affinity.is_none();
            let text = spread_replicas(&name.name, nearby, &pods).filter(|_| is_spread);
            found.extend(text.map(|text| (RiskKind::SpreadReplicas, text)));
        } else if !migrated.objects.cilium.uses_dsr {
            let policies: Vec<_> = nearby.chain(cluster_wide.iter().copied()).collect();
            let text = network_policies::restriction(object, &pods, &policies);
            found.extend(text.map(|text| (RiskKind::NetworkPolicy, text)));
        }
        let annotations = [(names::FORWARDING_ANNOTATION.to_owned(), ForwardingMode::Passthrough.to_string())].into();
        let command = ServiceEdit { service: name.clone(), annotations, load_balancer_ip: None }.commands().concat();
        for (kind, text) in found {
            migration.risks.push(Risk { service: name.to_string(), kind, text, command: command.clone() });
        }
    }
    if !unchecked.is_empty() {
        let text = "not checked for Multus and VPN sidecars, because none of their pods was found";
        migration.notes.push(Note::new(abbreviated_list("Service", unchecked), text));
    }
    migration.notes.push(general_rule());
}

/// Returns the rule for the failures that no Kubernetes object shows, and that a node may be unable to observe.
fn general_rule() -> Note {
    let text = format!(
        "a node's routing and netfilter see the pod's IP and the client's, but never the load balancer IP. Whatever \
         depends on that IP or on kube-proxy's NAT no longer applies: firewall rules (including firewalld's), policy \
         routing, and conntrack helpers such as those for TFTP and FTP. Each reply must also leave through the pod's \
         node, and pass the same stateful routers as its request. migrate cannot see these conditions, and no node can \
         observe lost UDP replies, failed related connections or packets that a router drops, so test each Service \
         from a real client. To keep the old forwarding, annotate a Service with \
         {}=passthrough, or set ANNOUNCER_FORWARDING=passthrough for all; {PASSTHROUGH_COST}",
        names::FORWARDING_ANNOTATION
    );
    Note::new("Services in dsr mode", text)
}

fn namespace_of(object: &Value) -> &str {
    object["metadata"]["namespace"].as_str().unwrap_or_default()
}

/// Returns the items of a JSON array, and none for any other value.
fn items(array: &Value) -> &[Value] {
    array.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Returns a Pod, or the pod template of a workload.
fn pod_of(object: &Value) -> Option<&Value> {
    if object["kind"] == "Pod" { Some(object) } else { object.pointer("/spec/template") }
}

fn selects(service: &Value, pod: &Value) -> bool {
    let selector = service["spec"]["selector"].as_object().filter(|selector| !selector.is_empty());
    selector.is_some_and(|selector| selector.iter().all(|(key, value)| pod["metadata"]["labels"][key] == *value))
}

fn multus(pod: &Value) -> Option<String> {
    pod["metadata"]["annotations"][MULTUS_NETWORKS].as_str().filter(|networks| !networks.is_empty())?;
    let text = "its pods have a Multus interface; requests fail if the route to the client uses that interface, unless \
                the NetworkAttachmentDefinition has the `sbr` plugin";
    Some(text.to_owned())
}

fn vpn_sidecar(pod: &Value) -> Option<String> {
    let sidecars = items(&pod["spec"]["initContainers"]).iter().filter(|one| one["restartPolicy"] == "Always");
    let containers: Vec<_> = items(&pod["spec"]["containers"]).iter().chain(sidecars).collect();
    if pod["spec"]["hostNetwork"] == true {
        return None;
    }
    let vpn = containers.iter().find(|container| {
        let is_among = |names: &[&str]| {
            container["image"].as_str().is_some_and(|image| names.iter().any(|name| image.contains(name)))
        };
        let is_admin = items(&container["securityContext"]["capabilities"]["add"]).contains(&"NET_ADMIN".into());
        let mut variables = items(&container["env"]).iter().filter_map(|variable| variable["name"].as_str());
        is_among(&VPN_IMAGES)
            || variables.any(|name| name.starts_with("VPN_"))
            || (containers.len() > 1 && (is_admin || is_among(&VPN_SIDECAR_IMAGES)))
    })?;
    let name = vpn["name"].as_str().unwrap_or_default();
    Some(format!("container {name} looks like a VPN client; requests fail if the route to the client uses the VPN"))
}

/// Describes the risk of a Service with the `Local` policy, if it has pods on several nodes.
fn spread_replicas<'o>(name: &str, objects: impl Iterator<Item = &'o Value>, pods: &[&'o Value]) -> Option<String> {
    let slices = objects.filter(|object| object["metadata"]["labels"]["kubernetes.io/service-name"] == name);
    let placed = slices.flat_map(|slice| items(&slice["endpoints"])).chain(pods.iter().map(|&pod| &pod["spec"]));
    let nodes = placed.filter_map(|one| one["nodeName"].as_str()).collect::<BTreeSet<_>>().len();
    (nodes > 1).then(|| {
        format!(
            "an HTTP gateway needs no change, but with externalTrafficPolicy Local, one node served all connections, \
             which will now be spread over {nodes} nodes; if a client's connections must reach the same pod, as with \
             iperf3 or FTP, set sessionAffinity: ClientIP"
        )
    })
}
