//! How much of the resources that all Services share one Service, one namespace and the cluster may use.
//!
//! The limits are the same on every node, so a node that joins cannot change which Services are admitted.
//! `docs/reference/limits.md` lists them for users.

use std::fmt;

/// Number of entries in every node's Service map. Each port of each VIP needs one. A quarter is never admitted, because
/// entries are updated by copy-on-write.
pub const SERVICE_ENTRIES: u32 = 16_384;

/// Maximum number of ports that are admitted in the cluster, counted once for each VIP.
pub const CLUSTER_PORTS: u32 = SERVICE_ENTRIES / 4 * 3;

/// A resource that all Services share.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Resource {
    /// Ports, counted once for each VIP.
    Ports,
    /// Allowed or denied client prefixes. Identical lists count once.
    SourceRanges,
    /// Endpoints, counted once for each port of their EndpointSlice.
    Endpoints,
}

/// The set of Services to which a limit applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    Service,
    Namespace,
    Cluster,
}

/// One limit. `Display` describes a Service that exceeds it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Limit {
    pub resource: Resource,
    pub scope: Scope,
}

impl Limit {
    /// Returns the maximum amount of the resource.
    #[must_use]
    pub const fn maximum(self) -> usize {
        match (self.resource, self.scope) {
            (Resource::Ports, Scope::Service) => 2_048,
            (Resource::Ports, Scope::Namespace) => 10_240,
            (Resource::Ports, Scope::Cluster) => CLUSTER_PORTS as usize,
            (Resource::SourceRanges, Scope::Service | Scope::Namespace) => 24_576,
            // A list is replaced by copy-on-write, so the map needs room for every admitted list twice.
            (Resource::SourceRanges, Scope::Cluster) => announcer_ebpf::abi::MAX_RANGES as usize / 8 * 3,
            (Resource::Endpoints, Scope::Service) => 32_768,
            (Resource::Endpoints, Scope::Namespace) => 102_400,
            // Endpoints take only the agent's memory, and the administrator decides how many namespaces there are.
            (Resource::Endpoints, Scope::Cluster) => usize::MAX,
        }
    }
}

impl Resource {
    /// Returns the first limit that is exceeded if a Service takes `amount`, in addition to what the other Services of
    /// its namespace and of the cluster use.
    pub(in crate::state) fn exceeded_by(self, amount: usize, namespace: usize, cluster: usize) -> Option<Limit> {
        self.exceeded_at([0, namespace, cluster].map(|used| used.saturating_add(amount)))
    }

    /// Returns the first limit that is exceeded by the `totals` of a Service, of its namespace and of the cluster.
    pub(in crate::state) fn exceeded_at(self, totals: [usize; 3]) -> Option<Limit> {
        let limits = [Scope::Service, Scope::Namespace, Scope::Cluster].map(|scope| Limit { resource: self, scope });
        limits.into_iter().zip(totals).find_map(|(limit, total)| (total > limit.maximum()).then_some(limit))
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = match self.resource {
            Resource::Ports => "ports (ports × IPs)",
            Resource::SourceRanges => "source ranges",
            Resource::Endpoints => "endpoints (endpoints × ports)",
        };
        let scope = match self.scope {
            Scope::Service => "Service",
            Scope::Namespace => "namespace",
            Scope::Cluster => "cluster",
        };
        write!(f, "the Service does not fit within the limit of {} {what} per {scope}", self.maximum())
    }
}
