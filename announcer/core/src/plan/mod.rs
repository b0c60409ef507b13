//! This node's plan: each VIP's leader, frontends and routes. **The VIP is the unit of work.**
//!
//! A VIP's plan depends only on the *context*, which all VIPs share, and on the VIP's own Lease, Services, endpoints
//! and timers. A reconcile therefore plans only the VIPs that are [pending](Pending), and a full pass is the same loop
//! with all VIPs.
//!
//! | Change | Pending VIPs | Marked by |
//! | --- | --- | --- |
//! | A Service or its endpoints | Those of the Service | [`ClusterState::apply`] |
//! | A VIP Lease, or a claim | That VIP | [`ClusterState::apply`] |
//! | A VIP's timer ends | That VIP | [`Plan::resolve`] |
//! | A Service gains or loses its room in the datapath | Those of the Service | [`Plan::resolve`] |
//! | Nodes, interfaces, pools, policies, BGP objects, Cilium's settings | All | [`Plan::resolve`] |
//! | A node's health | All, without resolving their Services again | [`Plan::update`] |
//! | The peers' Maglev tables | Those whose published tables differ | [`Plan::set_peer_tables`] |
//! | An address conflict, a flow count, a refused map write | That VIP | The driver |
//! | A Lease records this node's last claim | The next VIP that waits to fail back | [`Plan::update`] |
//!
//! **The invariant: when nothing is pending, planning all VIPs again changes nothing.** The simulator, the property
//! tests and debug builds of the agent check it with `Plan::verify`.

mod context;
mod deadlines;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(any(test, debug_assertions))]
#[path = "tests/verify.rs"]
mod verify;
mod vip;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use ipnet::IpNet;

pub use self::vip::Withholds;
use self::{
    context::Context,
    deadlines::Deadlines,
    vip::{ResolvedVip, VipNeeds, VipPlanner, VipResolver},
};
use crate::{
    bgp::{self, AggregateFilter, BgpPlan, RouteTable, Standing},
    election::{
        Election, ElectionSettings, NodeTimers, Reason, Refusal, Verdicts, VipTimers, additional_links,
        next_verdict_timeout,
    },
    forwarding::{DatapathOptions, Forwarding, Frontend, Sources, table_sync::PeerTableView},
    state::{ClusterState, Counted, Moment, Pending, admission},
};

/// The inputs of [`Plan::update`] that are not in the cluster state.
#[derive(Clone, Copy)]
#[expect(missing_debug_implementations, reason = "it holds a closure")]
pub struct PlanOptions<'o> {
    pub election: &'o ElectionSettings,
    pub datapath: DatapathOptions,
    pub standing: Standing,
    /// The Suspect nodes whose Maglev tables may be missing.
    pub unsynced: &'o BTreeSet<String>,
    pub withholds: Withholds<'o>,
}

/// The plans of all VIPs, arranged for the code that applies them.
#[derive(Debug, Default)]
pub struct Plan {
    context: Context,
    context_version: u64,
    vips: BTreeMap<IpAddr, ResolvedVip>,
    timers: BTreeMap<IpAddr, VipTimers>,
    deadlines: Deadlines,
    /// The VIPs that wait for another VIP's failback to end.
    failbacks: BTreeSet<IpAddr>,
    node_timers: NodeTimers,
    election: Election,
    forwarding: Forwarding,
    routes: RouteTable,
    sources: Sources,
    attracted: Counted<IpNet>,
    additional_links: Counted<String>,
}

impl Plan {
    /// Completes the set of pending VIPs, and resolves their Services. They stay pending until [`Self::update`].
    ///
    /// Returns whether any Service has gained or lost its room in the datapath.
    pub fn resolve(&mut self, state: &mut ClusterState, now: Moment) -> bool {
        let configuration = state.configuration();
        if configuration != self.context.configuration {
            self.context.configuration.clone_from(&configuration);
            self.context_version += 1;
            state.mark_all();
        }
        state.pending.vips.extend(self.deadlines.due(now));
        let has_new_refusals = admission::update(state);

        let resolver = VipResolver::new(&self.context);
        // This state has the configuration and one VIP at a time, so no VIP can depend on anything else.
        let mut single_vip = configuration;
        let mut all = Vec::with_capacity(state.pending.vips.len());
        for vip in &state.pending.vips {
            single_vip.load_vip(state, *vip);
            all.push((*vip, resolver.resolve(&single_vip, *vip)));
        }
        all.into_iter().for_each(|(vip, resolved)| self.replace(vip, resolved));
        has_new_refusals
    }

    /// Stores a resolved VIP, or forgets the VIP.
    fn replace(&mut self, vip: IpAddr, resolved: Option<ResolvedVip>) {
        let old = self.vips.remove(&vip).map(|old| old.needs).unwrap_or_default();
        let Some(mut resolved) = resolved else {
            return self.replace_needs(vip, &old, &VipNeeds::default());
        };
        if resolved.needs == old {
            // The map sync shares these backends, and compares their addresses first.
            resolved.needs = old;
        } else {
            self.replace_needs(vip, &old, &resolved.needs);
        }
        self.vips.insert(vip, resolved);
    }

    fn replace_needs(&mut self, vip: IpAddr, old: &VipNeeds, new: &VipNeeds) {
        self.forwarding.replace_frontends(vip, &old.frontends, &new.frontends);
        self.attracted.replace(old.attracted.iter().copied(), new.attracted.iter().copied());
        self.additional_links.replace(old.additional_links.iter().cloned(), new.additional_links.iter().cloned());
    }

    /// Plans the pending VIPs. Nothing may have been marked since [`Self::resolve`].
    ///
    /// Returns the *batch*: the VIPs and Services whose plans the caller must apply, including those that are gone.
    pub fn update(&mut self, state: &mut ClusterState, options: PlanOptions<'_>, now: Moment) -> Pending {
        let mut batch = std::mem::take(&mut state.pending);
        let leases = batch.vips.iter().filter_map(|vip| state.objects.served_vip_lease(*vip));
        batch.services.extend(leases.flat_map(|lease| &lease.services).cloned());

        let was_allocator = self.election.is_allocator;
        self.election.update_nodes(state, options.election, &mut self.node_timers, now);
        let verdicts = Verdicts::of(state, options.election, now);
        let has_new_health = verdicts != *self.context.verdicts || *options.unsynced != self.context.unsynced;
        // A new allocator needs all leaders, which it writes to the statuses.
        if has_new_health || self.election.is_allocator != was_allocator {
            self.context_version += u64::from(verdicts != *self.context.verdicts);
            self.context.verdicts = Arc::new(verdicts);
            self.context.unsynced.clone_from(options.unsynced);
            batch.vips.extend(self.vips.keys());
        }
        self.plan_vips(&mut batch.vips, may_fail_back(state), options, now);

        // The paths to the nodes depend on the VIPs' interfaces and leaders, and the VIPs' map entries on those paths.
        let has_new_paths = self.forwarding.update_nodes(state, &self.election, options.datapath);
        if has_new_paths {
            batch.vips.extend(self.vips.keys());
        }
        self.sources.update(&mut self.forwarding, state, &batch.services);
        batch
    }

    /// Plans `vips`, and then the next VIP that may fail back, which it adds to them.
    fn plan_vips(
        &mut self,
        vips: &mut BTreeSet<IpAddr>,
        mut may_fail_back: bool,
        options: PlanOptions<'_>,
        now: Moment,
    ) {
        let planner = VipPlanner::new(&self.context, options.withholds, now);
        let (mut marked, mut routes) = (std::mem::take(vips).into_iter(), Vec::new());
        while let Some(vip) = marked.next().or_else(|| self.failbacks.first().copied().filter(|_| may_fail_back)) {
            vips.insert(vip);
            let mut timers = self.timers.remove(&vip).unwrap_or_default();
            let plan = planner.plan(vip, self.vips.get(&vip), &mut timers, may_fail_back);
            self.deadlines.remove(vip);
            let end = timers.next_end(now);
            if let Some(end) = end {
                self.deadlines.no_later_than(vip, end);
            }
            if end.is_some() || plan.decision.is_some() {
                self.timers.insert(vip, timers);
            }
            self.failbacks.remove(&vip);
            match plan.decision.as_ref().map(|decision| (decision.reason, decision.take_over)) {
                Some((Reason::FailBack, Ok(()))) => may_fail_back = false,
                Some((_, Err(Refusal::FailBackInProgress))) => _ = self.failbacks.insert(vip),
                _ => {}
            }
            set(&mut self.election.vips, vip, plan.decision);
            set(&mut self.forwarding.vips, vip, plan.entry);
            let unsynced = &mut self.forwarding.unsynced_frontends;
            unsynced.extract_if(Frontend::all_of(vip), |_| true).for_each(drop);
            unsynced.extend(plan.unsynced);
            routes.push((vip, plan.routes));
        }
        self.routes.update(routes, options.standing);
    }

    /// Replaces the peers' Maglev tables, and marks the VIPs whose tables differ.
    pub fn set_peer_tables(&mut self, tables: BTreeMap<Frontend, PeerTableView>, pending: &mut Pending) {
        let old = &self.forwarding.peer_tables;
        let changed = old.keys().chain(tables.keys()).filter(|frontend| old.get(frontend) != tables.get(frontend));
        pending.vips.extend(changed.map(|frontend| frontend.vip));
        self.forwarding.peer_tables = tables;
    }

    /// Makes `vip` pending at `at`. The timer is cancelled if the VIP is planned before then.
    pub fn mark_at(&mut self, vip: IpAddr, at: Moment) {
        self.deadlines.no_later_than(vip, at);
    }

    /// Changes the node's part of the MED of all routes.
    pub fn set_standing(&mut self, standing: Standing) {
        self.routes.update([], standing);
    }

    /// Whether the verdicts on the nodes differ from those of the last [`Self::update`]. They also change without an
    /// event.
    #[must_use]
    pub fn has_outdated_verdicts(&self, state: &ClusterState, settings: &ElectionSettings, now: Moment) -> bool {
        Verdicts::of(state, settings, now) != *self.context.verdicts
    }

    /// Returns when a timer or a timeout can next change the plan that was updated at `now`.
    #[must_use]
    pub fn next_check(&self, state: &ClusterState, settings: &ElectionSettings, now: Moment) -> Option<Moment> {
        let times = [self.deadlines.next(), self.node_timers.next_end(now), next_verdict_timeout(state, settings, now)];
        times.into_iter().flatten().min()
    }

    /// Returns a number that increases whenever the configuration or the verdicts on the nodes change.
    #[must_use]
    pub fn context_version(&self) -> u64 {
        self.context_version
    }

    /// Returns the leaders. A VIP that this node withholds has none.
    #[must_use]
    pub fn election(&self) -> &Election {
        &self.election
    }

    /// Returns the desired content of the datapath.
    #[must_use]
    pub fn forwarding(&self) -> &Forwarding {
        &self.forwarding
    }

    /// Returns the BGP sessions and their routes, or `None` until the BGP objects have been listed. The caller must
    /// then leave the sessions unchanged.
    #[must_use]
    pub fn bgp(&self, state: &ClusterState, now: Moment) -> Option<BgpPlan> {
        bgp::plan(state, &self.routes, now)
    }

    /// Returns the filter for aggregate routes, or `None` if the installed one must stay because the lists are
    /// incomplete.
    #[must_use]
    pub fn aggregate_filter(&self, state: &ClusterState) -> Option<AggregateFilter> {
        AggregateFilter::of(state, &self.attracted)
    }

    /// Returns the names of the interfaces that the resolved VIPs, the BGP sessions and the peers need in addition to
    /// the default interface.
    #[must_use]
    pub fn additional_links(&self, state: &ClusterState) -> BTreeSet<String> {
        self.additional_links.iter().cloned().chain(additional_links::needed_by_peers(state)).collect()
    }
}

/// Inserts, replaces or removes the entry of `vip`.
fn set<T>(map: &mut BTreeMap<IpAddr, T>, vip: IpAddr, value: Option<T>) {
    match value {
        Some(value) => map.insert(vip, value),
        None => map.remove(&vip),
    };
}

/// Whether this node may start a failback. VIPs fail back one at a time, so the Leases must record its earlier claims.
fn may_fail_back(state: &ClusterState) -> bool {
    let mut own_claims = state.claims.unrecorded().iter().filter(|(_, claim)| claim.node == state.node_name);
    state.objects.policies.values().any(|policy| policy.fail_back)
        && own_claims.all(|(vip, claim)| state.objects.vip_leases.get(vip).is_none_or(|lease| lease.term >= claim.term))
}
