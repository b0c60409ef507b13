//! The check of the plan's invariant, for tests and debug builds.

use std::{fmt::Debug, sync::Arc};

use super::{Context, Plan, PlanOptions, VipResolver};
use crate::{
    election::Verdicts,
    state::{ClusterState, Moment},
};

impl Plan {
    /// Plans all VIPs from nothing but a copy of `state` and of the timers, and compares the result with this plan.
    ///
    /// The VIPs are resolved from the whole state, so the check also finds an input that the context lacks.
    ///
    /// # Errors
    /// Describes the first difference.
    pub fn verify(&self, state: &ClusterState, options: PlanOptions<'_>, now: Moment) -> Result<(), String> {
        assert!(state.pending.is_empty(), "the invariant holds only while nothing is pending");
        let mut copy = state.clone();
        if copy.admit() {
            return Err("admission has other refusals".to_owned());
        }
        let context = Context {
            configuration: copy.clone(),
            unsynced: options.unsynced.clone(),
            verdicts: Arc::new(Verdicts::of(state, options.election, now)),
        };
        let resolver = VipResolver::new(&context);
        let mut fresh = Self { timers: self.timers.clone(), node_timers: self.node_timers.clone(), ..Self::default() };
        copy.mark_all();
        for vip in copy.pending.vips.clone() {
            fresh.replace(vip, resolver.resolve(state, vip));
            same(&format!("the Services of {vip}"), &self.vips.get(&vip), &fresh.vips.get(&vip))?;
        }
        fresh.context = context;
        fresh.forwarding.peer_tables.clone_from(&self.forwarding.peer_tables);
        fresh.update(&mut copy, PlanOptions { standing: self.routes.standing, ..options }, now);

        same("the VIPs", &Vec::from_iter(self.vips.keys()), &Vec::from_iter(fresh.vips.keys()))?;
        for vip in fresh.vips.keys() {
            same(&format!("the election of {vip}"), &self.election.vips.get(vip), &fresh.election.vips.get(vip))?;
            same(&format!("the timers of {vip}"), &self.timers.get(vip), &fresh.timers.get(vip))?;
        }
        same("the election", &self.election, &fresh.election)?;
        same("the nodes", &self.forwarding.nodes, &fresh.forwarding.nodes)?;
        same("the forwarding plan", &self.forwarding, &fresh.forwarding)?;
        same("the routes", &self.routes, &fresh.routes)?;
        same("the attracted prefixes", &self.attracted, &fresh.attracted)?;
        same("the additional interfaces", &self.additional_links, &fresh.additional_links)
    }
}

fn same<T: PartialEq + Debug>(what: &str, stored: &T, fresh: &T) -> Result<(), String> {
    if stored == fresh {
        return Ok(());
    }
    Err(format!("a full pass changes {what}\nstored: {stored:?}\n fresh: {fresh:?}"))
}
