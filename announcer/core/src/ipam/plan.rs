//! The allocator's writes and Events, as plain data.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use crate::{
    names,
    state::{BgpKind, Condition, DhcpLease, ObjectName, PoolCounts},
    status_reason::StatusReason,
};

/// Writes that must be made in this order. The first that fails ends the step.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Step {
    pub writes: Vec<Write>,
    /// To be published once the writes are made.
    pub events: Vec<ObjectEvent>,
}

/// One write to the API server.
#[derive(Debug, Clone, PartialEq)]
pub enum Write {
    /// Creates the Lease of `address`. If it already exists, another node created it first and this plan is stale.
    CreateLease {
        address: IpAddr,
        users: Users,
    },
    /// Replaces the Services listed in the Lease of `address`, which may be marked as released. Fails if the Lease has
    /// changed since `resource_version`.
    UpdateLease {
        address: IpAddr,
        users: Users,
        resource_version: String,
        /// The Lease was marked as released, so its conflict record is stale.
        is_freed: bool,
    },
    /// Notes in the Lease of `address` that its Services are gone, and when (Unix seconds), unless it has changed since
    /// `resource_version`.
    ReleaseLease {
        address: IpAddr,
        released_at: i64,
        resource_version: String,
    },
    /// Deletes the Lease of `address`, unless it has changed since `resource_version`.
    DeleteLease {
        address: IpAddr,
        resource_version: String,
    },
    /// Sets the addresses and conditions in the Service's status, unless the Service was replaced (has another UID).
    SetService {
        service: ObjectName,
        uid: String,
        status: Box<ServiceStatus>,
    },
    /// Removes our condition from a Service that announcer does not serve any more, and with `addresses` also the
    /// addresses in its status.
    ClearService {
        service: ObjectName,
        uid: String,
        addresses: bool,
    },
    /// Removes the annotations and conditions left by the Service's previous allocator.
    Unmark {
        service: ObjectName,
        uid: String,
        /// Annotation keys.
        annotations: Vec<&'static str>,
        /// Condition types.
        conditions: Vec<&'static str>,
    },
    SetPool {
        name: String,
        uid: String,
        status: PoolStatus,
    },
    SetPolicy {
        name: String,
        uid: String,
        status: PolicyStatus,
    },
    SetBgpStatus {
        kind: BgpKind,
        name: String,
        uid: String,
        status: BgpStatus,
    },
}

impl Write {
    /// The address whose Lease is written.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        match self {
            Self::CreateLease { address, .. }
            | Self::UpdateLease { address, .. }
            | Self::ReleaseLease { address, .. }
            | Self::DeleteLease { address, .. } => Some(*address),
            Self::SetService { .. }
            | Self::ClearService { .. }
            | Self::Unmark { .. }
            | Self::SetPool { .. }
            | Self::SetPolicy { .. }
            | Self::SetBgpStatus { .. } => None,
        }
    }
}

/// The Services that the Lease of an address names.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Users {
    pub services: BTreeSet<ObjectName>,
    /// See [`crate::state::VipLease::sharing_terms`].
    pub sharing_terms: BTreeMap<ObjectName, String>,
    /// See [`crate::state::VipLease::dhcp`].
    pub dhcp: Option<DhcpLease>,
}

/// The `ipMode` of an address: whether kube-proxy sends in-cluster traffic directly to the Service's pods (`VIP`), or
/// the traffic goes to the load balancer (`Proxy`).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IpMode {
    #[default]
    Vip,
    Proxy,
}

impl IpMode {
    /// The value in the Kubernetes API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Vip => "VIP",
            Self::Proxy => "Proxy",
        }
    }
}

/// What the allocator writes to a Service's status.
#[derive(Debug, Clone, PartialEq)]
pub struct ServiceStatus {
    /// `status.loadBalancer.ingress`, each with `ip_mode`.
    pub addresses: Vec<IpAddr>,
    pub ip_mode: IpMode,
    /// Whether the Service's request is satisfied. A `last_transition` of `None` means now.
    pub condition: Condition,
    /// Set while another host has one of the addresses.
    pub conflict: Option<Condition>,
    /// Which nodes announce the addresses, or why none does. `None` if the Service has no address or the result is not
    /// known yet.
    pub announced: Option<Condition>,
}

impl ServiceStatus {
    /// The condition that says which node announces the Service, or why none does.
    #[must_use]
    pub fn summary(&self) -> &Condition {
        self.announced.as_ref().unwrap_or(&self.condition)
    }
}

/// What the allocator writes to a pool's status.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PoolStatus {
    pub counts: PoolCounts,
    pub conditions: Vec<Condition>,
}

/// What the allocator writes to a policy's status.
#[derive(Debug, Clone, PartialEq)]
pub struct PolicyStatus {
    /// How many Services the policy selects.
    pub services: u64,
    /// How many nodes the policy selects that can lead an address now.
    pub nodes: u64,
    pub conditions: Vec<Condition>,
}

/// The status that the allocator writes to a BGP resource.
#[derive(Debug, Clone, PartialEq)]
pub struct BgpStatus {
    /// Number of established sessions of a BGPClusterConfig. `None` for other kinds.
    pub sessions: Option<u64>,
    pub conditions: Vec<Condition>,
}

/// A Kubernetes Event to publish.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ObjectEvent {
    pub subject: EventSubject,
    pub severity: EventSeverity,
    pub reason: StatusReason,
    pub note: String,
}

/// The object that an Event is about.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum EventSubject {
    Service { name: ObjectName, uid: String },
    Pool { name: String, uid: String },
    Bgp { kind: BgpKind, name: String, uid: String },
}

impl fmt::Display for EventSubject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service { name, .. } => write!(f, "Service {name}"),
            Self::Pool { name, .. } => {
                let (kind, name) = names::cilium_name(name).map_or(("", name.as_str()), |own| ("Cilium", own));
                write!(f, "{kind}LoadBalancerIPPool {name}")
            }
            Self::Bgp { kind, name, .. } => write!(f, "{} {name}", kind.name()),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum EventSeverity {
    Normal,
    Warning,
}
