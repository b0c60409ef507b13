//! Reports port ranges and egress that do not work as a Service's annotations request.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use announcer_ebpf::abi::MAX_POD_NODES;

use super::settings::is_silenced;
use crate::{
    names::{EGRESS_ANNOTATION, PORTS_ANNOTATION, TRAFFIC_CHECK_ANNOTATION},
    problem::ProblemKind,
    state::{
        ClusterState, Family, NamedService, Resolver,
        whole_ip::{WholeIp, pod_nodes},
    },
};

/// The kinds that [`faults`] returns.
pub(super) const KINDS: [ProblemKind; 3] =
    [ProblemKind::PortRangesRefused, ProblemKind::EgressRefused, ProblemKind::SessionAffinityMissing];

/// Returns one message for each kind of fault that the Service has on any of its VIPs.
pub(crate) fn faults(state: &ClusterState, named: NamedService<'_>) -> BTreeMap<ProblemKind, String> {
    let mut faults = BTreeMap::new();
    for (vip, whole) in on_each_vip(state, named) {
        let ranges = whole.ranges.as_ref().err().map(|why| format!("{PORTS_ANNOTATION} is ignored: {why}"));
        let egress = match &whole.egress {
            Err(why) => Some(format!("{EGRESS_ANNOTATION} is ignored for {vip}: {why}")),
            Ok(true) => pod_without_egress(state, named, &whole, Family::of(vip)),
            Ok(false) => None,
        };
        for (kind, message) in KINDS.into_iter().zip([ranges, egress, missing_affinity(state, named, &whole)]) {
            if let Some(message) = message {
                faults.entry(kind).or_insert(message);
            }
        }
    }
    faults
}

/// Evaluates the Service's annotations for each of its VIPs.
pub(crate) fn on_each_vip<'s>(state: &'s ClusterState, named: NamedService<'s>) -> Vec<(IpAddr, WholeIp<'s>)> {
    if !named.service.requests_whole_ip() {
        return Vec::new();
    }
    let vips = state.served_vip_leases_of(&BTreeSet::from([named.name])).into_keys();
    vips.filter_map(|vip| Some((vip, WholeIp::of(Resolver::new(state), named, vip)?))).collect()
}

/// Describes a pod that does not use the IP of a Service whose egress is in effect.
fn pod_without_egress(
    state: &ClusterState,
    NamedService { name, service }: NamedService<'_>,
    whole: &WholeIp<'_>,
    family: Family,
) -> Option<String> {
    let pods = &whole.pods.endpoints;
    if let Some(pod) = pods.iter().find(|pod| pod.agent_node.is_none() && pod.is_usable()) {
        return Some(format!("{EGRESS_ANNOTATION} is ignored for pod {}: run announcer on its node", pod.ip));
    }
    let is_own = |ip: &IpAddr| pods.binary_search_by_key(ip, |pod| pod.ip).is_ok();
    for named @ NamedService { name: older, service: other } in state.objects.named_services() {
        if (other.created, older) < (service.created, name)
            && other.requests_egress() == Ok(true)
            && let Some(pod) = state.objects.endpoint_addresses(older).map(|(ip, _)| ip).find(is_own)
            && on_each_vip(state, named).iter().any(|(vip, whole)| whole.has_egress() && Family::of(*vip) == family)
        {
            return Some(format!(
                "{EGRESS_ANNOTATION} is ignored for pod {pod}, which uses the IP of the older Service {older}; remove \
                 the annotation from one of the Services"
            ));
        }
    }
    None
}

fn missing_affinity(
    state: &ClusterState,
    NamedService { name, service }: NamedService<'_>,
    whole: &WholeIp<'_>,
) -> Option<String> {
    whole.open_ranges().filter(|_| !is_silenced(state, name))?;
    let remedy = if service.affinity.is_none() && whole.pods.endpoints.iter().filter(|pod| pod.is_ready()).count() > 1 {
        "set spec.sessionAffinity to ClientIP".to_owned()
    } else if service.affinity.is_some() && pod_nodes(&whole.pods).len() > MAX_POD_NODES {
        format!("run the pods on at most {MAX_POD_NODES} nodes")
    } else {
        return None;
    };
    Some(format!(
        "{PORTS_ANNOTATION} is in effect, but a client's related connections can reach different pods; {remedy}, or \
         annotate the Service with {TRAFFIC_CHECK_ANNOTATION}=disabled if they are independent"
    ))
}
