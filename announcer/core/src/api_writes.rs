//! The allocator's writes and Events, as plain data. Other crates import them from [`crate::ipam`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use crate::{
    names,
    state::{BgpKind, Condition, DhcpLease, ObjectName, Objects, PoolCounts},
    status_reason::StatusReason,
};

/// An ordered sequence of API writes. The first failed write aborts the step.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct WriteSequence {
    pub writes: Vec<Write>,
    /// Events to publish after all writes have succeeded.
    pub events: Vec<ObjectEvent>,
}

impl WriteSequence {
    /// Whether the step removes an IP from a Service's status or a Service from a VIP Lease, or warns of a pool change.
    pub fn releases_ip(&self, objects: &Objects) -> bool {
        self.writes.iter().any(|write| {
            let lease = write.address().and_then(|ip| objects.vip_leases.get(&ip));
            match write {
                Write::SetService { service, status, .. } => {
                    let mut current = objects.services.get(service).into_iter().flat_map(|service| &service.ingress);
                    status.condition.reason == StatusReason::PoolChanged.name()
                        || current.any(|ingress| !status.addresses.contains(&ingress.ip))
                }
                Write::UpdateLease { users, .. } => lease.is_some_and(|old| !old.services.is_subset(&users.services)),
                Write::CreateLease { .. } => false,
                _ => lease.is_some(),
            }
        })
    }
}

/// One write to the API server.
#[derive(Debug, Clone, PartialEq)]
pub enum Write {
    /// Creates the Lease of `address`. If it already exists, another node created it first and the allocator's plan is
    /// stale.
    CreateLease {
        address: IpAddr,
        users: Users,
    },
    /// Replaces the list of Services in the Lease for `address`. This also applies to a Lease that is marked as
    /// released. Fails if the Lease has changed since `resource_version`.
    UpdateLease {
        address: IpAddr,
        users: Users,
        resource_version: String,
        /// Whether the Lease was marked as released before this update. If so, any address conflict that it records is
        /// stale.
        is_freed: bool,
    },
    /// Marks the Lease for `address` as released at `released_at` (Unix seconds). Fails if the Lease has changed since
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
    /// Sets the addresses and conditions in the Service's status. Fails if the Service has changed since
    /// `resource_version`, so that a request that arrives late cannot undo the writes of the next allocator.
    SetService {
        service: ObjectName,
        uid: String,
        resource_version: String,
        status: Box<ServiceStatus>,
    },
    /// Removes announcer's conditions from a Service that it no longer manages. If `addresses` is set, also clears the
    /// addresses in the Service's status. Fails if the Service has changed since `resource_version`.
    ClearService {
        service: ObjectName,
        uid: String,
        resource_version: String,
        addresses: bool,
    },
    /// Removes the annotations and conditions left by the Service's previous allocator.
    Unmark {
        service: ObjectName,
        uid: String,
        /// The keys of the annotations to remove.
        annotations: Vec<&'static str>,
        /// The types of the conditions to remove.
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
    /// Returns the VIP whose Lease this write modifies, or `None` if it modifies another kind of object.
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

/// The allocation data recorded in a VIP's Lease.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Users {
    pub services: BTreeSet<ObjectName>,
    /// Hash of each Service's IP sharing settings; see [`crate::state::VipLease::sharing_terms`].
    pub sharing_terms: BTreeMap<ObjectName, String>,
    /// The address's DHCP lease, if it came from a DHCP server.
    pub dhcp: Option<DhcpLease>,
}

/// The `ipMode` of an address. With `VIP`, kube-proxy sends in-cluster traffic directly to the Service's pods. With
/// `Proxy`, that traffic goes to the load balancer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, strum::IntoStaticStr)]
pub enum IpMode {
    #[default]
    #[strum(serialize = "VIP")]
    Vip,
    Proxy,
}

impl IpMode {
    /// Returns the `ipMode` value as it is spelled in the Kubernetes API.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The status that the allocator writes to a Service.
#[derive(Debug, Clone, PartialEq)]
pub struct ServiceStatus {
    /// The addresses for `status.loadBalancer.ingress`. Each entry gets `ip_mode`.
    pub addresses: Vec<IpAddr>,
    pub ip_mode: IpMode,
    /// The `IPAMRequestSatisfied` condition. If its `last_transition` is `None`, the current time is written.
    pub condition: Condition,
    /// The `AddressConflict` condition, present while another host uses one of the addresses.
    pub conflict: Option<Condition>,
    /// The `Announced` condition: which nodes announce the addresses, or why none does. `None` if the Service has no
    /// address or the result is not known yet.
    pub announced: Option<Condition>,
    /// The `SettingsIgnored` condition, present while an annotation or label does not have its full effect.
    pub ignored: Option<Condition>,
    /// The `Unreachable` condition, present while no client can reach the Service.
    pub unreachable: Option<Condition>,
}

impl ServiceStatus {
    /// Returns the first of the conditions `Unreachable`, `Announced` and `IPAMRequestSatisfied` that is present.
    #[must_use]
    pub fn summary(&self) -> &Condition {
        self.unreachable.as_ref().or(self.announced.as_ref()).unwrap_or(&self.condition)
    }

    /// Returns the value of the status annotation: the message of [`Self::summary`] and its transition time.
    #[must_use]
    pub fn annotation(&self, since: &str) -> String {
        let (before, after) = self.annotation_around_time();
        format!("{before}{since}{after}")
    }

    /// Whether `text` equals the annotation that [`Self::annotation`] returns for this status, ignoring the transition
    /// time.
    pub(crate) fn matches_annotation(&self, text: &str) -> bool {
        let (before, after) = self.annotation_around_time();
        text.strip_prefix(&before).is_some_and(|rest| rest.ends_with(after))
    }

    /// Returns the annotation's text before and after the transition time.
    fn annotation_around_time(&self) -> (String, &'static str) {
        let verdict = if self.unreachable.is_some() { "Unreachable: " } else { "" };
        (format!("{verdict}{} (since ", self.summary().message), ")")
    }
}

/// The status that the allocator writes to a pool.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PoolStatus {
    pub counts: PoolCounts,
    pub conditions: Vec<Condition>,
}

/// The status that the allocator writes to a policy.
#[derive(Debug, Clone, PartialEq)]
pub struct PolicyStatus {
    /// How many Services the policy selects.
    pub services: u64,
    /// Number of selected nodes that are currently eligible to announce a VIP.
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
