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
//!
//! The order matters only if there is too little room. Running totals of what the Services request show whether there
//! is, so most changes concern no other Service.

mod proxy_ranges;
mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    sync::Arc,
};

use self::usage::{Totals, Usage};
use crate::state::{
    ClusterState, Family, NamedService, ObjectName, PASSTHROUGH_COST, PortRanges, Service, SharedMap, SourceFilter,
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
        write!(f, "set the annotation {key}: passthrough ({PASSTHROUGH_COST})")
    }
}

/// The VIPs of a Service, and the room that it needs.
#[derive(Debug, Clone, Default, PartialEq)]
struct Request {
    /// The VIPs whose Leases list the Service, in ascending order. Never empty.
    vips: Vec<IpAddr>,
    secondary: Vec<IpAddr>,
    /// The source filters for IPv4 and IPv6.
    filters: [Option<SourceFilter>; 2],
    /// The usage without the secondary VIPs and the wildcard entries.
    usage: Usage,
    /// The number of entries for those.
    further_ports: usize,
}

/// What a Service is refused. The default refuses nothing.
#[derive(Debug, Clone, Default, PartialEq)]
struct Refusal {
    /// Why the Service is not admitted.
    service: Option<OverLimit>,
    /// The secondary VIPs that have no room.
    vips: BTreeMap<IpAddr, OverLimit>,
    /// The limit that leaves no room for the wildcard entries.
    wildcards: Option<Limit>,
}

/// Which Services are admitted, as of the last reconcile or [`ClusterState::admit`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Admission {
    requests: SharedMap<ObjectName, Request>,
    /// The sum of all `requests`, whether they are admitted or not.
    requested: Totals,
    admitted: SharedMap<ObjectName, Usage>,
    /// The Services that are refused anything, by UID.
    refusals: BTreeMap<String, Refusal>,
}

impl Admission {
    /// Returns why `service` is not admitted, or `None` if it is admitted or has no VIP.
    #[must_use]
    pub fn over_limit(&self, service: &Service) -> Option<OverLimit> {
        self.refusals.get(&service.uid)?.service
    }

    /// Returns why `service` has no entries for `vip`: the Service is not admitted, or `vip` is a secondary IP without room.
    #[must_use]
    pub fn over_limit_at(&self, service: &Service, vip: IpAddr) -> Option<OverLimit> {
        self.over_limit(service).or_else(|| self.refusals.get(&service.uid)?.vips.get(&vip).copied())
    }

    /// Returns the secondary IPs of an admitted Service that need room and have none.
    pub(crate) fn vips_without_room(&self, service: &Service) -> impl Iterator<Item = (IpAddr, OverLimit)> {
        let refused = self.refusals.get(&service.uid).into_iter().flat_map(|refusal| &refusal.vips);
        refused.filter(|(_, over)| over.fallback != Fallback::Unaffected).map(|(vip, over)| (*vip, *over))
    }

    /// Returns the limit that leaves no room for the wildcard entries of an admitted Service, if any.
    pub(in crate::state) fn limit_for_wildcards(&self, service: &Service) -> Option<Limit> {
        self.refusals.get(&service.uid)?.wildcards
    }

    /// Returns the VIPs whose Leases list the Service `name`.
    #[must_use]
    pub fn vips_of(&self, name: &ObjectName) -> &[IpAddr] {
        self.requests.get(name).map_or(&[], |request| &request.vips)
    }

    /// Returns the Services that have a VIP.
    pub(in crate::state) fn services(&self) -> impl Iterator<Item = &ObjectName> {
        self.requests.keys()
    }

    /// Replaces a Service's request. Returns whether all of the new one fits in addition to all other requests.
    fn replace_request(&mut self, state: &ClusterState, name: &ObjectName, vips: Vec<IpAddr>) -> bool {
        if let Some(old) = self.requests.remove(name) {
            self.requested.remove(&name.namespace, &old.total());
        }
        if vips.is_empty() {
            return true;
        }
        let request = Request::new(state, name, vips);
        let exceeded = self.requested.exceeded_by(&name.namespace, 0, &request.total());
        self.requested.add(&name.namespace, &request.total());
        self.requests.insert(name.clone(), request);
        exceeded.is_none() && !state.objects.slices.usage.refused.contains_key(name)
    }

    /// Considers all requests in the order that the module's comment gives.
    fn decide_all(&mut self, state: &ClusterState) {
        let before = std::mem::take(&mut self.admitted);
        let mut requests: Vec<_> = self
            .requests
            .iter()
            .filter_map(|(name, request)| Some((state.objects.named_service(name)?, request)))
            .collect();
        requests.sort_by_cached_key(|&(NamedService { name, service }, request)| {
            (is_admitted_last(state, service), request.usage.growth(before.get(name)), service.created, name)
        });
        let (mut totals, mut refusals) = (Totals::default(), BTreeMap::<String, Refusal>::new());
        for &(NamedService { name, service }, request) in &requests {
            let endpoints = state.objects.slices.usage.refused.get(name).map(|(_, limit)| *limit);
            match endpoints.or_else(|| totals.take(&name.namespace, 0, &request.usage).err()) {
                None => _ = self.admitted.insert(name.clone(), request.usage.clone()),
                Some(limit) => {
                    let over = over_limit(state, service, request, &request.vips, limit);
                    refusals.entry(service.uid.clone()).or_default().service = Some(over);
                }
            }
        }
        requests.retain(|(named, request)| request.further_ports > 0 && self.admitted.contains_key(named.name));
        for &(NamedService { name, service }, request) in &requests {
            let (mut own_ports, more) = (request.usage.ports, Usage::default().with_ports(service.ports.len()));
            for vip in &request.secondary {
                match totals.take(&name.namespace, own_ports, &more) {
                    Ok(()) => own_ports += more.ports,
                    Err(limit) => {
                        let over = over_limit(state, service, request, &[*vip], limit);
                        refusals.entry(service.uid.clone()).or_default().vips.insert(*vip, over);
                    }
                }
            }
        }
        for &(NamedService { name, service }, request) in
            requests.iter().filter(|(named, _)| named.service.requests_whole_ip())
        {
            let wildcards = Usage::default().with_ports(PortRanges::PROTOCOLS.len() * request.vips.len());
            if let Err(limit) = totals.take(&name.namespace, request.usage.ports, &wildcards) {
                refusals.entry(service.uid.clone()).or_default().wildcards = Some(limit);
            }
        }
        self.refusals = refusals;
    }
}

impl Request {
    fn new(state: &ClusterState, name: &ObjectName, vips: Vec<IpAddr>) -> Self {
        let Some(service) = state.objects.services.get(name) else { return Self { vips, ..Self::default() } };
        let filters = [Family::V4, Family::V6].map(|family| service.source_filter(family));
        let (needed, secondary) = split_secondary(state, service, vips.clone());
        let mut lists = BTreeSet::new();
        if needs_entries(state, service) {
            let used = needed.iter().filter_map(|vip| filters[usize::from(vip.is_ipv6())].as_ref());
            lists.extend(used.map(|filter| filter.prefixes.clone()));
        }
        let wildcards = if service.requests_whole_ip() { PortRanges::PROTOCOLS.len() * vips.len() } else { 0 };
        Self {
            usage: Usage::new(service.ports.len() * needed.len(), lists),
            further_ports: service.ports.len() * secondary.len() + wildcards,
            vips,
            secondary,
            filters,
        }
    }

    fn total(&self) -> Usage {
        self.usage.with_ports(self.further_ports)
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

/// Decides on the pending Services, and marks their VIPs and those of any Service that gains or loses its room. Returns
/// whether any refusal has changed.
pub(crate) fn update(state: &mut ClusterState) -> bool {
    let mut shared = std::mem::take(&mut state.admission);
    let changed = changed_services(state, &shared);
    if changed.is_empty() {
        state.admission = shared;
        return false;
    }
    let admission = Arc::make_mut(&mut shared);
    let mut has_room = admission.refusals.is_empty();
    for (name, vips) in &changed {
        has_room &= admission.replace_request(state, name, vips.iter().copied().collect());
        state.pending.services.insert(name.clone());
    }
    let before = admission.refusals.clone();
    if has_room {
        for name in changed.into_keys() {
            match admission.requests.get(&name).filter(|_| state.objects.services.contains_key(&name)) {
                Some(request) => admission.admitted.insert(name, request.usage.clone()),
                None => admission.admitted.remove(&name),
            };
        }
    } else {
        admission.decide_all(state);
    }
    let has_changed = admission.refusals != before;
    if has_changed {
        let is_affected = |service: &Service| admission.refusals.get(&service.uid) != before.get(&service.uid);
        let affected = state.objects.services.iter().filter(|(_, service)| is_affected(service));
        state.pending.services.extend(affected.map(|(name, _)| name.clone()));
    }
    state.pending.vips.extend(state.pending.services.iter().flat_map(|name| admission.vips_of(name)));
    state.admission = shared;
    has_changed
}

/// Returns the pending Services that have or had a VIP, and those that have got a pending VIP, each with all its VIPs.
fn changed_services(state: &ClusterState, admission: &Admission) -> BTreeMap<ObjectName, BTreeSet<IpAddr>> {
    let users_of = |vip: IpAddr| state.objects.served_vip_lease(vip).map(|lease| &lease.services);
    let remaining_vips = |name: &ObjectName| {
        let known = admission.vips_of(name).iter().copied();
        known.filter(|vip| users_of(*vip).is_some_and(|users| users.contains(name))).collect()
    };
    let known = state.pending.services.iter().filter(|name| admission.requests.contains_key(name));
    let mut changed: BTreeMap<_, BTreeSet<_>> = known.map(|name| (name.clone(), remaining_vips(name))).collect();
    for vip in &state.pending.vips {
        for name in users_of(*vip).into_iter().flatten().filter(|name| !admission.vips_of(name).contains(vip)) {
            changed.entry(name.clone()).or_insert_with_key(remaining_vips).insert(*vip);
        }
    }
    changed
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
fn over_limit(state: &ClusterState, service: &Service, request: &Request, vips: &[IpAddr], limit: Limit) -> OverLimit {
    let filter_of = |vip: &IpAddr| request.filters[usize::from(vip.is_ipv6())].as_ref();
    let filters: Vec<_> = vips.iter().filter_map(|vip| Some((*vip, filter_of(vip)?))).collect();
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

#[cfg(test)]
mod tests;
