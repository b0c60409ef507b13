//! Keeps a passthrough VIP on a leader whose agent is absent, as during a slow image pull.
//!
//! kube-proxy or Cilium forwards the traffic, so the VIP works until its Service changes or the datapath timeout
//! expires.

use std::time::Duration;

use super::{
    ElectionSettings, VipProfile,
    eligibility::{Ineligible, may_lead},
    verdicts::Verdicts,
};
use crate::state::{ClusterState, Moment, NodeName};

/// Returns the VIP's leader if it remains a candidate although its agent is absent.
pub(super) fn kept<'p>(profile: &'p VipProfile, verdicts: &Verdicts) -> Option<&'p NodeName> {
    let leader = profile.leader.as_ref().filter(|_| profile.placement.is_passthrough)?;
    let absent_since = verdicts.node(leader).agentless_since?;
    // The leader's datapath does not know of a change that came after its agent had stopped.
    profile.changed_at.is_none_or(|changed_at| changed_at < absent_since).then_some(leader)
}

/// Returns since when the agent of `node` has been absent, if the node may still keep its passthrough VIPs.
pub(super) fn absent_since(
    state: &ClusterState,
    node: &str,
    settings: &ElectionSettings,
    now: Moment,
) -> Option<Moment> {
    if now >= deadline(state, node, settings)? || may_lead(state, node, now) != Err(Ineligible::AgentAbsent) {
        return None;
    }
    let report = state.membership.report_of(node)?;
    if !report.ready || report.leaving {
        return None;
    }
    Some(state.membership.datapath_of(node).agent_absence?.after(Duration::ZERO))
}

/// Returns when `node` must give up its VIPs, or `None` if its agent is not absent.
pub(super) fn deadline(state: &ClusterState, node: &str, settings: &ElectionSettings) -> Option<Moment> {
    // Up to a tenth of the datapath timeout may already have passed when the agent crashed.
    Some(state.membership.datapath_of(node).agent_absence?.after(settings.datapath_timeout * 3 / 4))
}
