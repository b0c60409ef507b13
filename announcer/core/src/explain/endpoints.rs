//! Whether a Service has pods that take connections, and on nodes that can serve them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{GATEWAY_LABEL, Named, Path, join};
use crate::state::{ClusterState, Endpoint, Family, ServicePort};

/// Says where the Service's ready pods are.
///
/// # Errors
/// Why no pod takes connections, as a sentence with the remedy.
pub(super) fn judge(
    state: &ClusterState,
    (name, service): Named<'_>,
    ports: &[&ServicePort],
    addresses: &[IpAddr],
) -> Result<String, String> {
    if service.is_cilium_proxy() {
        return Ok(format!("{name} is a Cilium Gateway or Ingress, which Cilium serves on each node."));
    }
    let all = state.endpoints.get(name).map(Vec::as_slice).unwrap_or_default();
    let namespace = &name.namespace;
    if all.is_empty() {
        return Err(if let Some(gateway) = service.labels.get(GATEWAY_LABEL) {
            format!("Nobody serves Gateway {gateway}: `kubectl -n {namespace} describe gateway {gateway}` says why.")
        } else if service.has_selector {
            format!(
                "No pod has the labels that {name} selects, or none of them has started: compare `kubectl -n {namespace} get pods --show-labels` with its \
                 selector."
            )
        } else {
            format!("{name} has no selector, and no EndpointSlice gives it an endpoint: add one of them.")
        });
    }
    let families: BTreeSet<Family> = addresses.iter().copied().map(Family::of).collect();
    for family in families {
        let of_family = || all.iter().filter(|endpoint| Family::of(endpoint.ip) == family);
        if of_family().next().is_none() {
            return Err(format!(
                "{name} has an {family} address, and its pods have none: give the pods' network {family}, or take {family} out of \
                 `spec.ipFamilies`."
            ));
        }
        for port in ports {
            let has_port =
                |endpoint: &&Endpoint| (&endpoint.port_name, endpoint.protocol) == (&port.name, port.protocol);
            let pods: Vec<&Endpoint> = of_family().filter(has_port).collect();
            if pods.is_empty() {
                return Err(format!(
                    "No pod serves port {} of {name}: its `targetPort` must be a port's number, or the name that it has in the pods.",
                    port.port
                ));
            }
            if !pods.iter().any(|endpoint| endpoint.ready || endpoint.serving) {
                let pods: BTreeSet<_> = pods.iter().map(|endpoint| endpoint.ip).collect();
                return Err(format!(
                    "{} of {name}, none is ready: `kubectl -n {namespace} describe pods` shows the readiness probes.",
                    if pods.len() == 1 { "1 pod".to_owned() } else { format!("{} pods", pods.len()) }
                ));
            }
        }
    }
    let mut by_node = BTreeMap::<&str, BTreeSet<_>>::new();
    for endpoint in all.iter().filter(|endpoint| endpoint.ready) {
        by_node.entry(endpoint.node.as_deref().unwrap_or_default()).or_default().insert(endpoint.ip);
    }
    let missing: Vec<&&str> =
        by_node.keys().filter(|node| !node.is_empty() && !state.nodes.contains_key(**node)).collect();
    if !missing.is_empty() && missing.len() == by_node.len() {
        return Err(format!(
            "All endpoints of {name} are on {}, of which the cluster has no Node: correct or delete its EndpointSlices.",
            join(missing)
        ));
    }
    let has_announcer = by_node.keys().any(|node| state.heartbeats.contains_key(*node));
    if has_announcer {
        return Ok(format!("{name} has ready pods on {}.", join(by_node.keys().filter(|node| !node.is_empty()))));
    }
    Ok(format!("kube-proxy or Cilium on the leading node serves {name}, as its pods are not on announcer's nodes."))
}

/// Why large packets get lost between the leader and a pod's node; None: they do not.
pub(super) fn smaller_mtu(state: &ClusterState, paths: &[Path]) -> Option<String> {
    // By the link in the address's network: storage may have another one with jumbo frames.
    let mtu = |node: &str, vip: &IpAddr| {
        let links = state.heartbeats.get(node).into_iter().flat_map(|heartbeat| &heartbeat.report.links);
        let near = links.filter(|link| link.up && link.mtu > 0 && link.networks().any(|net| net.contains(vip)));
        near.map(|link| link.mtu).max()
    };
    paths.iter().find_map(|Path { leader, vip, service, .. }| {
        let endpoints = state.endpoints.get(service).into_iter().flatten().filter(|endpoint| endpoint.ready);
        let nodes: BTreeSet<&str> = endpoints.filter_map(|endpoint| endpoint.node.as_deref()).collect();
        let leaders = mtu(leader, vip)?;
        let (node, less) = nodes.iter().find_map(|node| Some((node, mtu(node, vip).filter(|mtu| *mtu < leaders)?)))?;
        Some(format!(
            "The link of {node} has an MTU of {less}, that of {leader}, which leads, of {leaders}: large packets get lost, so that \
             uploads hang while small requests work. Give all nodes the same MTU."
        ))
    })
}
