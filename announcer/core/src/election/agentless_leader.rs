//! Keeps a passthrough VIP on a leader whose agent is absent, as during a slow image pull.
//!
//! kube-proxy or Cilium forwards the traffic, so the VIP works until its Service changes or the hold time ends.

use std::{net::IpAddr, time::Duration};

use super::{
    ElectionSettings,
    eligibility::{Ineligible, may_lead},
};
use crate::state::{AgentAbsence, ClusterState, Moment, Resolver, VipLease};

/// Returns the VIP's leader if it remains a candidate although its agent is absent.
pub(super) fn kept<'a>(
    resolver: Resolver<'a>,
    (vip, lease): (IpAddr, &VipLease),
    settings: &ElectionSettings,
    now: Moment,
) -> Option<&'a str> {
    let state = resolver.state();
    let leader = state.leader(vip).node?;
    let absence = state.membership.datapath_of(leader).agent_absence?;
    if now >= deadline(absence, settings) || may_lead(state, leader, now) != Err(Ineligible::AgentAbsent) {
        return None;
    }
    let report = state.membership.report_of(leader)?;
    if !report.ready || report.leaving {
        return None;
    }
    // The leader's datapath does not know of a change that came after its agent had stopped.
    let mut changes = lease.services.iter().filter_map(|name| state.revisions.versions.changed_at(name));
    if changes.any(|changed_at| changed_at >= absence.after(Duration::ZERO)) {
        return None;
    }
    resolver.is_passthrough_vip(vip, lease).then_some(leader)
}

/// Returns the next time at which a node without an agent must give up its VIPs.
pub(super) fn next_deadline(state: &ClusterState, settings: &ElectionSettings, now: Moment) -> Option<Moment> {
    let absences = state.membership.datapaths().values().filter_map(|datapath| datapath.agent_absence);
    absences.map(|absence| deadline(absence, settings)).filter(|at| now < *at).min()
}

/// The agent may have restarted the hold timer a tenth of the hold time before it crashed.
fn deadline(absence: AgentAbsence, settings: &ElectionSettings) -> Moment {
    absence.after(settings.hold_time * 3 / 4)
}
