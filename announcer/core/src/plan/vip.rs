//! Plans one VIP, in two stages. [`VipResolver`] reads the VIP's Services, and [`VipPlanner`] adds the nodes' health.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;

use super::context::Context;
use crate::{
    bgp::{Attraction, RoutePlanner, ServedAddress, VipRoutes},
    election::{Elector, PolicyIndex, VipDecision, VipProfile, VipTimers, additional_links},
    forwarding::{Frontend, FrontendResolver, Vip, VipFrontends},
    state::{ClusterState, Moment, Resolver},
};

/// What follows from the configuration and from a VIP's Lease, Services and endpoints.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ResolvedVip {
    profile: VipProfile,
    served: Vec<ServedAddress>,
    pub(super) needs: VipNeeds,
}

/// What a VIP needs from this node, whichever node is its leader. The default stands for a VIP that does not exist.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct VipNeeds {
    pub(super) frontends: VipFrontends,
    /// See [`Attraction::prefixes`].
    pub(super) attracted: Vec<IpNet>,
    /// See [`additional_links::needed_by_vip`].
    pub(super) additional_links: Vec<String>,
}

/// Resolves the VIPs of one reconcile.
pub(super) struct VipResolver<'c> {
    policies: PolicyIndex<'c>,
    frontends: FrontendResolver,
    attraction: Attraction,
}

impl<'c> VipResolver<'c> {
    pub(super) fn new(context: &'c Context) -> Self {
        Self {
            policies: PolicyIndex::new(&context.configuration),
            frontends: FrontendResolver::new(&context.configuration),
            attraction: Attraction::new(&context.configuration),
        }
    }

    /// Resolves `vip` from a `state` that has the context's configuration. Returns `None` if the VIP has no Lease.
    pub(super) fn resolve(&self, state: &ClusterState, vip: IpAddr) -> Option<ResolvedVip> {
        let on_vip = Resolver::on_node(state).services_on(vip, state.objects.served_vip_lease(vip)?);
        let profile = VipProfile::of(&on_vip, &self.policies);
        let frontends = self.frontends.resolve(&on_vip);
        Some(ResolvedVip {
            served: ServedAddress::all(&on_vip, &frontends),
            needs: VipNeeds {
                attracted: self.attraction.prefixes(&on_vip, frontends.is_passthrough()),
                additional_links: additional_links::needed_by_vip(&profile, &self.policies),
                frontends,
            },
            profile,
        })
    }
}

/// A VIP's leader, its entry in the datapath, and its routes.
#[derive(Debug, Default)]
pub(super) struct VipPlan {
    /// `None` if the VIP has no Lease.
    pub(super) decision: Option<VipDecision>,
    /// `None` if no Service may use the VIP.
    pub(super) entry: Option<Vip>,
    /// See [`Forwarding::unsynced_frontends`](crate::forwarding::Forwarding::unsynced_frontends).
    pub(super) unsynced: Vec<Frontend>,
    pub(super) routes: VipRoutes,
}

/// Returns whether this node must not announce a VIP although it is elected to, because another host may be using it.
pub type Withholds<'w> = &'w dyn Fn(IpAddr, &VipDecision) -> bool;

/// Plans the VIPs of one reconcile. It reads only the context, the resolved VIP, its timers, and whether it is
/// withheld. A change of any of them marks the VIP.
pub(super) struct VipPlanner<'c> {
    elector: Elector<'c>,
    routes: RoutePlanner<'c>,
    unsynced: &'c BTreeSet<String>,
    withholds: Withholds<'c>,
}

impl<'c> VipPlanner<'c> {
    pub(super) fn new(context: &'c Context, withholds: Withholds<'c>, now: Moment) -> Self {
        let Context { configuration, verdicts, unsynced } = context;
        Self {
            elector: Elector::new(configuration, verdicts, now),
            routes: RoutePlanner::new(configuration, verdicts),
            unsynced,
            withholds,
        }
    }

    /// Plans one VIP, and advances its `timers`.
    ///
    /// `resolved` is `None` if the VIP has no Lease. `may_fail_back` is false while another VIP's failback is in
    /// progress.
    pub(super) fn plan(
        &self,
        vip: IpAddr,
        resolved: Option<&ResolvedVip>,
        timers: &mut VipTimers,
        may_fail_back: bool,
    ) -> VipPlan {
        let Some(ResolvedVip { profile, served, needs: VipNeeds { frontends, .. } }) = resolved else {
            timers.cancel_delays();
            return VipPlan::default();
        };
        let mut decision = self.elector.elect(profile, timers, may_fail_back);
        if !decision.leader_links.is_empty() && (self.withholds)(vip, &decision) {
            decision.withhold(profile);
        }
        // A route to a new IP would take the traffic of a host that already uses it.
        let is_free = decision.take_over.is_ok() || !self.elector.awaits_probe(profile);
        let served = served.iter().filter(|address| address.is_published || is_free);
        VipPlan {
            entry: frontends.entry(&decision),
            unsynced: frontends.with_endpoints_on(self.unsynced),
            routes: self.routes.routes(vip, frontends.is_passthrough(), served),
            decision: Some(decision),
        }
    }
}
