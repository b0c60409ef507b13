//! Decides which Services the datapath has room for. A Service is *admitted* if it fits within the limits, and
//! therefore has entries in the maps. It is admitted with all of its ports or none.
//!
//! Services are considered in this order, each against the [limits](crate::state::limits) less what the earlier ones
//! use:
//!
//! 1. those that were admitted and have not grown, so that no admitted Service is displaced;
//! 2. new ones and those that have grown, oldest first;
//! 3. those that the allocator has given the reason `LimitExceeded`, and those that lose nothing if they are refused.
//!
//! Nodes that saw changes in a different order, or have just restarted, can differ in the first two groups. The third
//! makes all of them converge on the allocator's result.
//!
//! After an IPv6 prefix has changed, a Service has the same suffix under several prefixes. Only the first such IP in its
//! status counts above, and the allocator lists deprecated IPs last. The *secondary* IPs get the room that all Services
//! leave. The allocator releases one that gets none, as soon as it is deprecated. The wildcard entries for port ranges
//! and egress come last, so that an annotation never costs a Service its declared ports.
//!
//! A Service that is not admitted has no map entries. It is in passthrough mode if the service proxy admits exactly the
//! same clients. Otherwise, no client is served.

mod proxy_ranges;
mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use self::usage::{Totals, Usage};
use crate::state::{
    ClusterState, Family, ObjectName, PortRanges, Service, SourceFilter,
    limits::{Limit, Scope},
    pool_selection::follows_prefix,
};
use crate::{names, status_reason::StatusReason};

/// Why a Service is not admitted, and what happens to its traffic. `Display` gives the text of its condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverLimit {
    pub limit: Limit,
    pub fallback: Fallback,
    /// Whether the Service would need no room in passthrough mode.
    fits_in_passthrough: bool,
    /// Whether a service proxy might admit all clients on one of the IPs, even with an allow list in the spec.
    is_open_in_passthrough: bool,
}

/// What happens to the traffic of a Service that is not admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Fallback {
    /// The Service is in passthrough mode anyway.
    Unaffected,
    /// kube-proxy or Cilium forwards the traffic instead of the datapath.
    Passthrough,
    /// The traffic is rejected, because only the datapath enforces the source ranges exactly.
    Closed,
}

impl fmt::Display for OverLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = match self.fallback {
            Fallback::Closed => {
                "no client is served, because no detected service proxy enforces the same source ranges"
            }
            Fallback::Unaffected | Fallback::Passthrough => "its traffic is left to kube-proxy or Cilium",
        };
        let (limit, key) = (self.limit, names::FORWARDING_ANNOTATION);
        let services = match limit.scope {
            Scope::Service => "this Service",
            Scope::Namespace => "the namespace's Services",
            Scope::Cluster => "the cluster's largest Services",
        };
        write!(f, "{limit}, so {effect}; reduce the size of {services}")?;
        if self.is_open_in_passthrough {
            return Ok(());
        }
        f.write_str(", or ")?;
        if !self.fits_in_passthrough {
            f.write_str("use an allow list in spec.loadBalancerSourceRanges and ")?;
        }
        write!(f, "set the annotation {key}: passthrough")
    }
}

/// A Service's source filters. They are cached, because sorting a long list is slow.
#[derive(Debug, Clone, PartialEq)]
struct Filters {
    /// The Service revision from which the filters were computed.
    revision: Option<u64>,
    by_family: [Option<SourceFilter>; 2],
}

/// A Service that has VIPs, and the room that it needs.
struct Request<'s> {
    name: &'s ObjectName,
    service: &'s Service,
    /// The usage without the secondary VIPs.
    usage: Usage,
    secondary: Vec<IpAddr>,
}

/// The result of the last [`ClusterState::admit`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Admission {
    /// The value of `Revisions::without_failovers` from which the result was computed.
    pub(in crate::state) revision: u64,
    admitted: BTreeMap<ObjectName, Usage>,
    /// The VIPs whose Leases list each Service.
    pub(in crate::state) vips: BTreeMap<ObjectName, Vec<IpAddr>>,
    /// The Services that are not admitted, by UID.
    refused: BTreeMap<String, OverLimit>,
    /// The secondary VIPs of admitted Services that have no room, by UID.
    refused_vips: BTreeMap<String, BTreeMap<IpAddr, OverLimit>>,
    /// The admitted Services whose wildcard entries have no room, by UID.
    refused_wildcards: BTreeMap<String, Limit>,
    /// The filters of each Service with source ranges.
    filters: BTreeMap<ObjectName, Filters>,
}

impl Admission {
    /// Returns why `service` is not admitted, or `None` if it is admitted or has no VIP.
    #[must_use]
    pub fn over_limit(&self, service: &Service) -> Option<OverLimit> {
        self.refused.get(&service.uid).copied()
    }

    /// Returns why `service` has no entries for `vip`: the Service is not admitted, or `vip` is a secondary IP without room.
    #[must_use]
    pub fn over_limit_at(&self, service: &Service, vip: IpAddr) -> Option<OverLimit> {
        self.over_limit(service).or_else(|| self.refused_vips.get(&service.uid)?.get(&vip).copied())
    }

    /// Returns the secondary IPs of an admitted Service that need room and have none.
    pub(crate) fn vips_without_room(&self, service: &Service) -> impl Iterator<Item = (IpAddr, OverLimit)> {
        let refused = self.refused_vips.get(&service.uid).into_iter().flatten();
        refused.filter(|(_, over)| over.fallback != Fallback::Unaffected).map(|(vip, over)| (*vip, *over))
    }

    /// Returns the limit that leaves no room for the wildcard entries of an admitted Service, if any.
    pub(in crate::state) fn limit_for_wildcards(&self, service: &Service) -> Option<Limit> {
        self.refused_wildcards.get(&service.uid).copied()
    }

    /// Whether both results refuse the same Services and VIPs, for the same reasons.
    pub(in crate::state) fn refuses_same(&self, other: &Self) -> bool {
        self.refused == other.refused
            && self.refused_vips == other.refused_vips
            && self.refused_wildcards == other.refused_wildcards
    }

    fn filter(&self, name: &ObjectName, vip: IpAddr) -> Option<&SourceFilter> {
        self.filters.get(name)?.by_family[usize::from(vip.is_ipv6())].as_ref()
    }
}

impl Service {
    /// Whether the allocator has recorded in the Service's status that it is not admitted.
    pub(in crate::state) fn has_limit_condition(&self) -> bool {
        self.conditions
            .iter()
            .any(|one| one.kind == names::CONDITION_IPAM && one.reason == StatusReason::LimitExceeded.name())
    }
}

/// Decides which Services are admitted, starting from the last result in `state`.
pub(in crate::state) fn next_admission(state: &ClusterState) -> Admission {
    let mut vips = BTreeMap::<&ObjectName, Vec<IpAddr>>::new();
    for (vip, lease) in state.objects.served_vip_leases() {
        lease.services.iter().for_each(|name| vips.entry(name).or_default().push(*vip));
    }
    let owned = vips.iter().map(|(name, vips)| ((*name).clone(), vips.clone()));
    let mut next = Admission { vips: owned.collect(), ..Admission::default() };
    let mut requests = Vec::new();
    for (name, vips) in vips {
        let Some(service) = state.objects.services.get(name) else { continue };
        if service.source_ranges.is_some() {
            next.filters.insert(name.clone(), filters(state, name, service));
        }
        let (vips, secondary) = split_secondary(state, service, vips);
        let mut lists = BTreeSet::new();
        for filter in vips.iter().filter_map(|vip| next.filter(name, *vip)) {
            if needs_entries(state, service) {
                lists.insert(filter.prefixes.clone());
            }
        }
        requests.push(Request { name, service, usage: Usage::new(service.ports.len() * vips.len(), lists), secondary });
    }
    requests.sort_by_cached_key(|one| {
        let growth = one.usage.growth(state.admission.admitted.get(one.name));
        (is_admitted_last(state, one.service), growth, one.service.created, one.name)
    });
    let mut totals = Totals::default();
    for request @ Request { name, service, usage, .. } in &requests {
        let endpoints = state.objects.slices.usage.refused.get(*name).map(|(_, limit)| *limit);
        match endpoints.or_else(|| totals.take(&name.namespace, &mut Usage::default(), usage).err()) {
            None => _ = next.admitted.insert((*name).clone(), usage.clone()),
            Some(limit) => {
                let over = refusal(state, &next, request, &next.vips[*name], limit);
                next.refused.insert(service.uid.clone(), over);
            }
        }
    }
    for request in requests.iter().filter(|request| !request.secondary.is_empty()) {
        let Some(mut own) = next.admitted.get(request.name).cloned() else { continue };
        let more = Usage::new(request.service.ports.len(), BTreeSet::new());
        for vip in &request.secondary {
            if let Err(limit) = totals.take(&request.name.namespace, &mut own, &more) {
                let over = refusal(state, &next, request, &[*vip], limit);
                next.refused_vips.entry(request.service.uid.clone()).or_default().insert(*vip, over);
            }
        }
    }
    for Request { name, service, .. } in requests.iter().filter(|request| request.service.requests_whole_ip()) {
        let Some(mut own) = next.admitted.get(*name).cloned() else { continue };
        let wildcards = Usage::new(PortRanges::PROTOCOLS.len() * next.vips[*name].len(), BTreeSet::new());
        if let Err(limit) = totals.take(&name.namespace, &mut own, &wildcards) {
            next.refused_wildcards.insert(service.uid.clone(), limit);
        }
    }
    next
}

/// Divides a Service's VIPs into those that it needs and the secondary ones, each in the order of its status.
fn split_secondary(state: &ClusterState, service: &Service, mut vips: Vec<IpAddr>) -> (Vec<IpAddr>, Vec<IpAddr>) {
    vips.sort_by_key(|vip| service.ingress.iter().position(|at| at.ip == *vip).unwrap_or(usize::MAX));
    let mut suffixes = BTreeSet::new();
    vips.into_iter().partition(|vip| match vip {
        IpAddr::V6(ip) if follows_prefix(state, *vip) => suffixes.insert(ip.to_bits() & u128::from(u64::MAX)),
        _ => true,
    })
}

/// Whether `service` must leave its room to others: the allocator has refused it, or a refusal does not affect it.
pub(in crate::state) fn is_admitted_last(state: &ClusterState, service: &Service) -> bool {
    service.has_limit_condition() || !needs_entries(state, service)
}

/// Whether the datapath forwards the traffic of `service`, or checks its source ranges, if it is admitted.
fn needs_entries(state: &ClusterState, service: &Service) -> bool {
    state.forwarding_settings().passthrough(service, state.objects.cilium.proxy_name.as_deref()).is_none()
        || service.source_ranges.is_some() && service.may_proxy_misread_ranges()
}

/// Decides what happens to the traffic to `vips`, for which the Service gets no entries.
fn refusal(state: &ClusterState, next: &Admission, request: &Request<'_>, vips: &[IpAddr], limit: Limit) -> OverLimit {
    let service = request.service;
    let filters: Vec<_> = vips.iter().filter_map(|vip| Some((*vip, next.filter(request.name, *vip)?))).collect();
    let fallback = if !needs_entries(state, service) {
        Fallback::Unaffected
    } else if proxy_ranges::proxy_admits_same_clients(state, service, &filters) {
        Fallback::Passthrough
    } else {
        Fallback::Closed
    };
    let fits_in_passthrough = service.source_ranges.is_none() || !service.may_proxy_misread_ranges();
    let is_open_in_passthrough = fallback == Fallback::Closed
        && filters.iter().any(|(vip, filter)| proxy_ranges::is_external(service, vip) || filter.prefixes.is_empty());
    OverLimit { limit, fallback, fits_in_passthrough, is_open_in_passthrough }
}

fn filters(state: &ClusterState, name: &ObjectName, service: &Service) -> Filters {
    let revision = state.revisions.of_service(name);
    match state.admission.filters.get(name) {
        Some(known) if revision.is_some() && known.revision == revision => known.clone(),
        _ => Filters { revision, by_family: [Family::V4, Family::V6].map(|family| service.source_filter(family)) },
    }
}

#[cfg(test)]
mod tests;
