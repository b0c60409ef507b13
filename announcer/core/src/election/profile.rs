//! Collects what the election needs to know about one VIP, so that a failover need not resolve its Services again.

use std::{net::IpAddr, sync::Arc};

use super::{
    Reason,
    placement::Placement,
    policies::{PolicyIndex, Selection},
};
use crate::state::{Leadership, Moment, NodeName, VipServices};

/// The facts about one VIP that do not depend on the nodes' health.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct VipProfile {
    pub(super) vip: IpAddr,
    /// The current leader, according to the Lease or a newer claim.
    pub(super) leader: Option<NodeName>,
    pub(super) term: u64,
    /// The term in which the Lease records this node as the leader, if it does.
    pub(super) own_recorded_term: Option<u64>,
    /// Whether the Lease records an address conflict.
    pub(super) has_conflict: bool,
    /// Whether another node has just taken over, possibly because of an event that has not reached this node yet.
    pub(super) has_recent_failover: bool,
    /// When one of the Services or its endpoints last changed. `None` if none has since the initial sync.
    pub(super) changed_at: Option<Moment>,
    /// The policies' selection, or the reason that no node may announce the VIP.
    pub(super) selection: Result<Arc<Selection>, Reason>,
    pub(super) placement: Placement,
}

impl VipProfile {
    pub(crate) fn of(on_vip: &VipServices<'_>, policies: &PolicyIndex<'_>) -> Self {
        let (state, &VipServices { vip, lease, .. }) = (on_vip.state(), on_vip);
        let Leadership { node: leader, term } = state.leader(vip);
        Self {
            vip,
            leader: leader.map(NodeName::from),
            term,
            own_recorded_term: (lease.holder.as_ref() == Some(&state.node_name)).then_some(lease.term),
            has_conflict: lease.conflict.is_some(),
            has_recent_failover: state.claims.has_recent_failover(vip),
            changed_at: lease.services.iter().filter_map(|name| state.versions.changed_at(name)).max(),
            selection: policies.select(on_vip).map(Arc::new),
            placement: Placement::of(on_vip),
        }
    }

    pub(super) fn leadership(&self) -> Leadership<'_> {
        Leadership { node: self.leader.as_deref(), term: self.term }
    }
}
