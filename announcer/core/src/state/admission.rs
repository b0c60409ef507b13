//! Decides which Services the datapath has room for. A Service is admitted whole or not at all.
//!
//! Services are considered in this order, each against the [limits](super::limits) less what the earlier ones use:
//!
//! 1. those that were admitted and have not grown, so that no admitted Service is displaced;
//! 2. new ones and those that have grown, oldest first;
//! 3. those that the allocator has given the reason `LimitExceeded`, and those that lose nothing if they are refused.
//!
//! Nodes that saw changes in a different order, or have just restarted, can differ in the first two groups. The third
//! makes all of them converge on the allocator's result.
//!
//! A Service that is not admitted has no map entries. It is in passthrough mode, unless that would weaken its source
//! ranges; then no client is admitted.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    sync::Arc,
};

use super::{
    ClusterState, Family, ObjectName, Service, VipLease,
    limits::{Limit, Resource, Scope},
};
use crate::{names, status_reason::StatusReason};

/// Why a Service is not admitted, and what happens to its traffic. `Display` gives the text of its condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverLimit {
    pub limit: Limit,
    pub fallback: Fallback,
    /// Whether the Service would need no room in passthrough mode.
    fits_in_passthrough: bool,
}

/// What happens to the traffic of a Service that is not admitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
            Fallback::Closed => "its source ranges cannot be enforced and no client is served",
            Fallback::Unaffected | Fallback::Passthrough => "its traffic is left to kube-proxy or Cilium",
        };
        let (limit, key) = (self.limit, names::FORWARDING_ANNOTATION);
        let services = match limit.scope {
            Scope::Service => "this Service",
            Scope::Namespace => "the namespace's Services",
            Scope::Cluster => "the cluster's largest Services",
        };
        write!(f, "{limit}, so {effect}; reduce the size of {services}, or ")?;
        if !self.fits_in_passthrough {
            f.write_str("use an allow list in spec.loadBalancerSourceRanges and ")?;
        }
        write!(f, "set the annotation {key}: passthrough")
    }
}

/// A Service's amounts of [`Resource::Ports`] and [`Resource::SourceRanges`], or their sums.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Amounts {
    ports: usize,
    ranges: usize,
}

impl Amounts {
    fn add(&mut self, other: Self) {
        *self = Self { ports: self.ports + other.ports, ranges: self.ranges + other.ranges };
    }
}

/// The result of the last [`ClusterState::admit`].
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Admission {
    /// The cluster revision from which the result was computed.
    revision: u64,
    admitted: BTreeMap<ObjectName, Amounts>,
    /// The VIPs whose Leases list each Service.
    vips: BTreeMap<ObjectName, Vec<IpAddr>>,
    /// The Services that are not admitted, by UID.
    refused: BTreeMap<String, OverLimit>,
    /// The number of admitted IPv4 and IPv6 prefixes of each Service with source ranges, and the Service revision from
    /// which they were counted. Counting is slow for a deny list.
    prefixes: BTreeMap<ObjectName, (Option<u64>, [usize; 2])>,
}

impl Service {
    /// Whether the allocator has recorded in the Service's status that it is not admitted.
    pub(super) fn has_limit_condition(&self) -> bool {
        self.conditions
            .iter()
            .any(|one| one.kind == names::CONDITION_IPAM && one.reason == StatusReason::LimitExceeded.name())
    }
}

impl ClusterState {
    /// Returns why `service` is not admitted, as of the last [`Self::admit`], or `None` if it is admitted or has no VIP.
    #[must_use]
    pub fn over_limit(&self, service: &Service) -> Option<OverLimit> {
        self.admission.refused.get(&service.uid).copied()
    }

    /// Decides which Services are admitted, and returns whether the result has changed. Call this after applying a batch
    /// of events, and before planning.
    pub fn admit(&mut self) -> bool {
        let revision = self.inputs.revisions.cluster_revision();
        if revision != 0 && revision == self.admission.revision {
            return false;
        }
        let next = self.next_admission();
        let is_changed = next.refused != self.admission.refused;
        if is_changed {
            self.inputs.revisions.bump_cluster();
        }
        self.admission = Arc::new(Admission { revision: self.inputs.revisions.cluster_revision(), ..next });
        is_changed
    }

    /// Returns the served VIP Leases that list any of `services`.
    pub(crate) fn served_vip_leases_of(&self, services: &BTreeSet<&ObjectName>) -> BTreeMap<IpAddr, &VipLease> {
        if self.admission.revision != 0 && self.admission.revision == self.inputs.revisions.cluster_revision() {
            let vips = services.iter().filter_map(|name| self.admission.vips.get(*name)).flatten();
            return vips.filter_map(|vip| Some((*vip, self.served_vip_lease(*vip)?))).collect();
        }
        let is_listing = |lease: &VipLease| lease.services.iter().any(|name| services.contains(name));
        self.served_vip_leases().filter(|(_, lease)| is_listing(lease)).map(|(vip, lease)| (*vip, lease)).collect()
    }

    fn next_admission(&self) -> Admission {
        let mut vips = BTreeMap::<&ObjectName, Vec<IpAddr>>::new();
        for (vip, lease) in self.served_vip_leases() {
            lease.services.iter().for_each(|name| vips.entry(name).or_default().push(*vip));
        }
        let mut next = Admission::default();
        let mut requests = Vec::new();
        for (name, vips) in vips {
            let vips = next.vips.entry(name.clone()).or_insert(vips);
            let Some(service) = self.services.get(name) else { continue };
            let fallback = self.fallback(service);
            let mut ranges = 0;
            if fallback == Fallback::Closed {
                let counted @ (_, [v4, v6]) = self.count_prefixes(name, service);
                next.prefixes.insert(name.clone(), counted);
                ranges = vips.iter().map(|vip| if vip.is_ipv4() { v4 } else { v6 }).sum();
            }
            let amounts = Amounts { ports: service.ports.len() * vips.len(), ranges: service.ports.len() * ranges };
            let before = self.admission.admitted.get(name);
            let has_grown = before.is_none_or(|old| old.ports < amounts.ports || old.ranges < amounts.ranges);
            let is_last = self.is_admitted_last(service);
            requests.push(((is_last, has_grown, service.created, name), service, amounts, fallback));
        }
        requests.sort_unstable_by_key(|(order, ..)| *order);
        let (mut cluster, mut namespaces) = (Amounts::default(), BTreeMap::<&str, Amounts>::new());
        for ((.., name), service, amounts, fallback) in requests {
            let namespace = namespaces.entry(&name.namespace).or_default();
            let exceeded = Resource::Ports
                .exceeded_by(amounts.ports, namespace.ports, cluster.ports)
                .or_else(|| Resource::SourceRanges.exceeded_by(amounts.ranges, namespace.ranges, cluster.ranges))
                .or_else(|| Some(self.inputs.endpoint_usage.refused.get(name)?.1));
            if let Some(limit) = exceeded {
                let fits_in_passthrough = fallback != Fallback::Closed || !service.may_proxy_misread_ranges();
                next.refused.insert(service.uid.clone(), OverLimit { limit, fallback, fits_in_passthrough });
            } else {
                namespace.add(amounts);
                cluster.add(amounts);
                next.admitted.insert(name.clone(), amounts);
            }
        }
        next
    }

    /// Whether `service` must leave its room to others: the allocator has refused it, or a refusal does not affect it.
    pub(super) fn is_admitted_last(&self, service: &Service) -> bool {
        service.has_limit_condition() || self.fallback(service) == Fallback::Unaffected
    }

    fn fallback(&self, service: &Service) -> Fallback {
        let is_dsr = self.forwarding_settings().passthrough(service, self.cilium.proxy_name.as_deref()).is_none();
        match (is_dsr, service.source_ranges.is_some()) {
            (true, true) => Fallback::Closed,
            (true, false) => Fallback::Passthrough,
            (false, true) if service.may_proxy_misread_ranges() => Fallback::Closed,
            (false, _) => Fallback::Unaffected,
        }
    }

    fn count_prefixes(&self, name: &ObjectName, service: &Service) -> (Option<u64>, [usize; 2]) {
        let revision = self.inputs.revisions.of_service(name);
        let known = self.admission.prefixes.get(name).filter(|(old, _)| revision.is_some() && *old == revision);
        let count = |family| service.source_filter(family).map_or(0, |filter| filter.prefixes.len());
        known.copied().unwrap_or_else(|| (revision, [Family::V4, Family::V6].map(count)))
    }
}

#[cfg(test)]
mod tests;
