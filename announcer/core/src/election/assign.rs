//! Chooses a VIP's leader among its candidates. The current leader stays, unless a policy asks for failback or the pods
//! are elsewhere. A new leader is chosen by node preference, then by the VIP's pods, and then by rendezvous hash.
//!
//! No choice depends on another VIP. The hash spreads the VIPs when they need a leader, but nothing spreads them again
//! after nodes have rebooted, except for failback.

use std::cmp::Reverse;

use super::{Reason, delays::Affinity, rendezvous::vip_rank, vip_inputs::VipInputs};

/// The node that is selected as a VIP's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Assignment<'a> {
    pub(super) leader: &'a str,
    /// The reason for moving the VIP away from a leader that is still a candidate. `None` in all other cases.
    pub(super) preemption: Option<Reason>,
}

/// Assigns a leader to a VIP. Returns `None` if the VIP needs one, and no candidate can take over.
///
/// The result is stable: assigning again with the new leader does not move the VIP.
pub(super) fn assign<'a>(inputs: &VipInputs<'a>) -> Option<Assignment<'a>> {
    let Some(current) = inputs.current_leader else {
        return Some(Assignment { leader: best(inputs)?, preemption: None });
    };
    let stays = Assignment { leader: current, preemption: None };
    if !inputs.candidates.fail_back && inputs.affinity != Affinity::Move {
        return Some(stays);
    }
    let Some(best) = best(inputs) else { return Some(stays) };
    if inputs.candidates.fail_back && fails_back(inputs, current, best) {
        Some(Assignment { leader: best, preemption: Some(Reason::FailBack) })
    } else if inputs.affinity == Affinity::Move && inputs.pod_nodes.contains(best) {
        Some(Assignment { leader: best, preemption: Some(Reason::LocalEndpoint) })
    } else {
        Some(stays)
    }
}

/// Returns the best new leader. Candidates that have already failed to take over the VIP in time are skipped.
fn best<'a>(inputs: &VipInputs<'a>) -> Option<&'a str> {
    let mut order: Vec<_> = inputs.candidates.successors().filter(|node| !inputs.partitioned.contains(node)).collect();
    order.sort_by_cached_key(|node| {
        (Reverse((preference(inputs, node), inputs.pod_nodes.contains(node))), vip_rank(inputs.profile.vip, node))
    });
    order.get(inputs.turns_passed % order.len().max(1)).copied()
}

/// Whether a VIP whose policy asks for failback moves from `current` to `best`.
fn fails_back(inputs: &VipInputs<'_>, current: &str, best: &str) -> bool {
    let is_preferred = preference(inputs, best) > preference(inputs, current);
    // The hash alone is no reason to leave the VIP's pods, or to reset the connections of a passthrough VIP.
    if inputs.profile.placement.is_passthrough || inputs.affinity != Affinity::None || !inputs.partitioned.is_empty() {
        return is_preferred;
    }
    let highest = inputs.candidates.nodes.values().map(|candidate| candidate.preference).max();
    Some(preference(inputs, best)) == highest
        && (is_preferred || vip_rank(inputs.profile.vip, best) < vip_rank(inputs.profile.vip, current))
}

fn preference(inputs: &VipInputs<'_>, node: &str) -> u32 {
    inputs.candidates.nodes[node].preference
}
