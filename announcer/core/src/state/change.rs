//! The work that an event causes for the driver. [`Pending`](super::Pending) lists the VIPs that the event concerns.

use std::ops::{BitOr, BitOrAssign};

/// The consequences of an event. `|` combines those of several changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChangeSet {
    pub reconcile: Option<Urgency>,
    pub allocation: Option<AllocationCause>,
    pub needs_snapshot: bool,
    /// The datapath may have to be attached to other interfaces, or in another mode.
    pub needs_attach: bool,
    /// This node's heartbeat Lease was deleted by another API client, and must be re-created immediately.
    pub needs_heartbeat: bool,
}

/// How soon a reconcile must run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The reconcile may wait for further endpoints.
    Batched,
    Soon,
    Immediate,
}

/// Why IP allocation must run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AllocationCause {
    /// An input has changed, possibly through a write of the last run. The next run waits for the remaining writes.
    Input,
    /// A user may be waiting for the result, so the next run does not wait for the writes of the last one.
    Request,
}

impl ChangeSet {
    pub(super) const NONE: Self =
        Self { reconcile: None, allocation: None, needs_snapshot: false, needs_attach: false, needs_heartbeat: false };
    /// A result of probes changed, such as a peer's liveness, a path or a gateway.
    pub(super) const PROBE: Self = Self { reconcile: Some(Urgency::Soon), ..Self::NONE };
    /// An endpoint, Service, node, VIP, interface or datapath became unavailable.
    pub(super) const LOSS: Self = Self { reconcile: Some(Urgency::Immediate), ..Self::NONE };
    pub(super) const ENDPOINTS: Self = Self { reconcile: Some(Urgency::Batched), needs_snapshot: true, ..Self::NONE };
    /// A VIP's leader or term changed.
    pub(super) const LEADER: Self = Self { needs_snapshot: true, ..Self::PROBE };
    /// An object or a node's report changed in a way that IP allocation may depend on.
    pub(super) const OBJECT: Self = Self { allocation: Some(AllocationCause::Input), ..Self::LEADER };
    /// A Node or the spec of a Service, pool or policy changed.
    pub(super) const SPEC: Self = Self { allocation: Some(AllocationCause::Request), ..Self::LEADER };
    pub(super) const LINKS: Self = Self { needs_attach: true, ..Self::OBJECT };

    /// Returns these consequences if `has_changed` is true, and none otherwise.
    pub(super) fn when(self, has_changed: bool) -> Self {
        if has_changed { self } else { Self::NONE }
    }
}

impl BitOr for ChangeSet {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self {
            reconcile: self.reconcile.max(other.reconcile),
            allocation: self.allocation.max(other.allocation),
            needs_snapshot: self.needs_snapshot | other.needs_snapshot,
            needs_attach: self.needs_attach | other.needs_attach,
            needs_heartbeat: self.needs_heartbeat | other.needs_heartbeat,
        }
    }
}

impl BitOrAssign for ChangeSet {
    fn bitor_assign(&mut self, other: Self) {
        *self = *self | other;
    }
}
