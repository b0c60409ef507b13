//! Whether the cluster's service proxy admits exactly the clients that a Service's source ranges admit.
//!
//! | Source ranges | kube-proxy | Cilium |
//! | --- | --- | --- |
//! | An allow list in the spec | same | same |
//! | An allow list without a range of the IP's family | admits all | same |
//! | A deny list in the spec | takes it for an allow list | same |
//! | On an external IP | admits all | depends on the version (cilium/cilium#44718) |
//! | In the annotation | admits all | admits all |
//!
//! Sources: `pkg/proxy/serviceport.go` in Kubernetes; `pkg/loadbalancer/service.go` and `bpf/lib/lb.h` in Cilium.

use std::net::IpAddr;

use crate::{
    names,
    state::{ClusterState, Service, SourceFilter},
};

/// Default capacity of Cilium's source range maps (`bpf-lb-map-max`), which have a copy of a list for each port and IP.
const CILIUM_MAX_RANGES: usize = 65_536;

/// Whether passthrough mode admits the same clients as the datapath would. `filters` has the VIPs on which `service`
/// excludes any client.
///
/// Only API objects are consulted, so that all nodes agree. One node's report of kube-proxy is enough, because a
/// node without a proxy serves no client.
pub(super) fn proxy_admits_same_clients(
    state: &ClusterState,
    service: &Service,
    filters: &[(IpAddr, &SourceFilter)],
) -> bool {
    if filters.is_empty() {
        return true;
    }
    if service.has_annotated_ranges
        || !service.source_range_errors().is_empty()
        || filters.iter().any(|(vip, _)| is_external(service, vip))
    {
        return false;
    }
    let proxy_name = service.labels.get(names::PROXY_NAME_LABEL);
    let has_kube_proxy = proxy_name.is_none()
        && !state.objects.cilium.serves_kube_proxy_health
        && state.membership.heartbeats().values().any(|node| node.report.uses_kube_proxy);
    let has_cilium = state.objects.cilium.is_service_proxy() && proxy_name == state.objects.cilium.proxy_name.as_ref();
    let suits_kube_proxy = filters.iter().all(|(_, filter)| !filter.is_deny_list && !filter.prefixes.is_empty());
    let prefixes: usize = filters.iter().map(|(_, filter)| filter.prefixes.len()).sum();
    let suits_cilium = state.objects.cilium.checks_source_ranges && prefixes * service.ports.len() <= CILIUM_MAX_RANGES;
    match (has_kube_proxy, has_cilium) {
        (true, true) => suits_kube_proxy && suits_cilium,
        (true, false) => suits_kube_proxy,
        (false, true) => suits_cilium,
        (false, false) => false,
    }
}

pub(super) fn is_external(service: &Service, vip: &IpAddr) -> bool {
    !service.load_balancer || service.external_ips.contains(vip)
}
