//! Helpers that run the plan in the tests of all modules.

mod batches;
mod properties;

use super::*;
use crate::election::VipDecision;

pub(crate) fn options(election: &ElectionSettings) -> PlanOptions<'_> {
    static NONE: BTreeSet<String> = BTreeSet::new();
    PlanOptions {
        unsynced: &NONE,
        election,
        datapath: DatapathOptions::default(),
        standing: Standing::default(),
        withholds: &|_, _| false,
    }
}

/// Plans all VIPs of `state`, with new timers.
pub(crate) fn plan(state: &ClusterState, now: Moment) -> Plan {
    let mut plan = Plan::default();
    plan.replan(state, &ElectionSettings::default(), now);
    plan
}

/// Returns the forwarding plan for a hand-made `election`. A VIP without a decision has no leader.
pub(crate) fn forwarding(state: &ClusterState, election: &Election) -> Forwarding {
    let (mut state, mut plan) = (state.clone(), Plan::default());
    state.mark_all();
    plan.resolve(&mut state, Moment::default());
    let Plan { vips, mut forwarding, mut sources, .. } = plan;
    for (vip, known) in vips {
        let vacant = VipDecision { term: state.leader(vip).term, ..VipDecision::default() };
        let entry = known.needs.frontends.entry(election.vips.get(&vip).unwrap_or(&vacant));
        forwarding.vips.extend(entry.map(|entry| (vip, entry)));
    }
    forwarding.update_nodes(&state, election, DatapathOptions::default());
    sources.update(&mut forwarding, &state, &state.pending.services);
    forwarding
}

impl Plan {
    /// Plans the pending VIPs with the default settings, and returns the batch.
    pub(crate) fn reconcile(&mut self, state: &mut ClusterState, now: Moment) -> Pending {
        self.resolve(state, now);
        self.update(state, options(&ElectionSettings::default()), now)
    }

    /// Plans all VIPs and keeps the timers, for tests that change `state` without events.
    pub(crate) fn replan(&mut self, state: &ClusterState, settings: &ElectionSettings, now: Moment) -> &Self {
        let mut state = state.clone();
        state.mark_all();
        state.pending.vips.extend(self.vips.keys());
        self.resolve(&mut state, now);
        self.update(&mut state, options(settings), now);
        self
    }
}
