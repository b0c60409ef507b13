//! The reconcile, which brings this node and its API objects in line with the cluster state.
//!
//! An event plans no VIP. It changes the cluster state, and marks the VIPs that it concerns as *pending*.
//! [`Driver::reconcile`] plans those VIPs, and passes the same *batch* through all of its steps.
//! [`announcer_core::plan`] lists what marks a VIP.
//!
//! # A new Service
//!
//! In layer 2 mode, each of these events starts a reconcile. None plans another VIP, unless the new one needs another
//! interface. The writes to the API server run in other tasks.
//!
//! | Event | What happens |
//! | --- | --- |
//! | The Service is created. | It has no VIP, so the batch has none. On the allocator, **allocate** starts a run, which picks an IP and creates its VIP Lease. |
//! | The Lease arrives. | Every node **resolves** the VIP and **writes** its frontends. The **plan** elects one node, but withholds the VIP, because another host may be using it. That node's **announce** step sends ARP probes. |
//! | The probes time out. | **Observe** marks the VIP, and the node takes it over. It **claims** the VIP, **writes** its leadership, **announces** it, **records** it in the Lease, **advertises** its route, and **reports** the claim to the peers. |
//! | The claim or the Lease's holder arrives. | The other nodes **advertise** the route too, and the allocator writes the IP to the Service's status. |
//!
//! [`AddressConflicts::withholds`](super::conflicts::AddressConflicts::withholds) delays the leader, the election's
//! `awaits_probe` the route, and its `probe_verdict` the status. A VIP that only BGP advertises has no leader and is
//! not probed, so its route and its status follow as soon as its Lease arrives.
//!
//! # A leader fails
//!
//! The failure detector reports the leader as dead, which schedules a reconcile without delay. **Observe** finds the node
//! Suspect. No Service has changed, so nothing is **resolved**, but the verdicts on the nodes differ, and the **plan**
//! elects a leader for every VIP. For the failed node's VIPs, each successor then **claims**, **writes** and
//! **announces**, which restores the traffic in layer 2 mode. With BGP, **advertise** does, because the new route epoch
//! gives this node's routes a lower MED. Neither waits for the API server. **Record** starts to write the Leases, and
//! the other nodes learn the new leaders from those or from the **report**, whichever arrives first.
//! [`announcer_core::election`] explains the choice of the successor.
//!
//! The silent node may only be partitioned, and may have announced this node's VIPs. [`Driver::doubt_announcements`]
//! therefore repeats their announcements after the new ones, and holds back those in passthrough mode.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc, time::Duration};

use announcer_core::{
    bgp::{BgpPlan, Standing},
    election::{ElectionSettings, VipDecision},
    forwarding::{DatapathOptions, tunnels},
    plan::PlanOptions,
    state::{AllocationCause, CiliumXdp, Kind, Moment, ObjectName, Pending, ProxyProbes, StateEvent},
};

use super::{Action, Agent, Driver, Platform, Stage, interfaces, report, service_modes};
use crate::peers::addresses;

impl<P: Platform> Driver<P> {
    /// Plans the pending VIPs, and applies the result. Idempotent.
    ///
    /// A VIP is first claimed, then forwarded, and only then announced, recorded in its Lease and advertised over BGP.
    /// Its route is withdrawn before the datapath stops forwarding it.
    pub(super) fn reconcile(&mut self, mut now: Moment) {
        debug_assert!(self.agent.state.is_complete(), "a plan from incomplete lists would remove Services");
        if self.is_starting() {
            return;
        }
        self.observe(now);
        self.resolve(now);
        if self.select_interfaces(now) {
            // A new interface may need its programs loaded first, and it changes the context of all VIPs.
            if self.is_starting() {
                return;
            }
            now = self.agent.platform.now();
            self.observe(now);
            self.resolve(now);
        }
        self.interfaces.detach_unused(&mut self.agent);
        let batch = self.plan(now);
        self.claim(&batch.vips, now);
        let routes = self.agent.plan.bgp(&self.agent.state, now).map(Arc::new);
        self.record_duration(Stage::Plan, now);

        self.withdraw(routes.as_ref());
        self.write_maps(&batch.vips, now);
        self.announce(&batch.vips, now);
        self.record(&batch.vips, now);
        self.configure_host();
        self.advertise(routes);
        self.report(batch.services, now);
        self.allocate(&batch.vips, now);

        let took = self.record_duration(Stage::Total, now);
        self.agent.debounce.reconciled(now + took, took);
    }

    /// Whether the first reconcile must wait. Otherwise, the agent would damage an adopted datapath.
    fn is_starting(&mut self) -> bool {
        let Agent { state, platform, maps, .. } = &mut self.agent;
        let peers = state.membership.heartbeats().keys().filter(|node| **node != state.node_name);
        let destinations: BTreeSet<IpAddr> = peers.flat_map(|node| state.addresses_of_node(node)).collect();
        let are_known = destinations.iter().all(|ip| state.host.link_table.peer_routes.contains_key(ip));
        // Without the kernel's routes, it would replace the paths to the peers with guesses.
        let lacks_routes = platform.watch_routes(destinations) && !are_known;
        // Without its programs, it would report the interfaces as unusable and give up its VIPs. Without Cilium's
        // settings, it would plan as if Cilium were absent.
        maps.programmed_at.is_none()
            && (lacks_routes || platform.is_loading() || state.objects.cilium.xdp == CiliumXdp::Unknown)
    }

    /// Collects the inputs that do not arrive as events, and marks the VIPs that they concern.
    fn observe(&mut self, now: Moment) {
        // The events may include replies to the probes for address conflicts.
        self.read_datapath_events();
        self.conflicts.advance(&mut self.agent, now);

        let Agent { state, plan, platform, maps, settings, .. } = &mut self.agent;
        state.host.cilium_first = self.interfaces.is_cilium_first();
        let is_cilium_unverified = self.cilium.is_unverified(state);
        let proxies = ProxyProbes { is_cilium_unverified, ..platform.proxy_health(state.objects.cilium.health_port) };
        state.observe_proxies(proxies, !maps.has_expired(platform.uptime()));
        plan.set_peer_tables(self.peer_tables.by_frontend(state, settings.datapath_timeout, now), &mut state.pending);
        self.route_epoch.update(state, now);
        self.holds.observe(state, plan.forwarding(), now);
        if self.node_states.update(state, platform, now) {
            self.doubt_announcements(now);
        }
    }

    /// Prepares for the case that another node has announced this node's VIPs, without this node receiving that.
    fn doubt_announcements(&mut self, now: Moment) {
        self.holds.hold_all(&self.agent.state, self.agent.plan.forwarding(), now);
        self.announced.repeat_at_next_update();
    }

    /// Decides which Services the datapath has room for, and resolves the Services of the pending VIPs.
    fn resolve(&mut self, now: Moment) {
        let has_new_refusals = self.agent.plan.resolve(&mut self.agent.state, now);
        if has_new_refusals {
            // The allocator reports in a Service's conditions that it has no room.
            self.allocation.schedule.changed(AllocationCause::Request);
        }
    }

    /// Attaches the datapath to the interfaces that the VIPs need, and returns whether those have changed.
    fn select_interfaces(&mut self, now: Moment) -> bool {
        let state = &mut self.agent.state;
        let selected = self.agent.plan.additional_links(state);
        if selected == state.host.additional_links {
            return false;
        }
        state.host.additional_links = selected;
        let links = StateEvent::Links(state.host.link_table.clone());
        self.on_state_event(links, now);
        true
    }

    /// Elects the leaders of the pending VIPs, and plans their map entries and routes. Returns the batch.
    fn plan(&mut self, now: Moment) -> Pending {
        let (election, datapath) = (self.election_settings(), self.datapath_options(now));
        let Agent { state, plan, maps, debounce, .. } = &mut self.agent;
        let withholds = |vip, decision: &VipDecision| self.conflicts.withholds(vip, decision, &maps.sync);
        let standing = Standing { epoch: self.route_epoch.get(), is_exiting: false };
        let batch = plan.update(
            state,
            PlanOptions {
                election: &election,
                datapath,
                standing,
                unsynced: self.node_states.unsynced(),
                withholds: &withholds,
            },
            now,
        );
        if let Some(at) = plan.next_check(state, &election, now) {
            debounce.after_cooldown(at);
        }
        self.refusals.update(plan.election(), &batch.vips);
        self.conflicts.track(&mut self.agent, &batch.vips, now);
        batch
    }

    /// Enters this node's claims in its cluster state, and holds back the announcements of those that are in doubt.
    fn claim(&mut self, vips: &BTreeSet<IpAddr>, now: Moment) {
        let Agent { state, plan, maps, .. } = &mut self.agent;
        if maps.programmed_at.is_none() {
            // After a reboot, the Leases may not record yet that other nodes have taken over.
            for (vip, _) in plan.election().of(vips).filter(|(_, decision)| decision.take_over.is_err()) {
                self.holds.hold(*vip, state, plan.forwarding(), now);
            }
        }
        let reported = state.membership.own_report().map(|report| &report.reachability.partitioned_from);
        if reported.is_some_and(|known| !plan.election().reachability.partitioned_from.is_subset(known)) {
            self.doubt_announcements(now);
        }
        if self.election().of(vips).any(|(_, decision)| decision.take_over.is_ok()) {
            self.snapshots.changed();
        }
        self.leadership.claim(&mut self.agent, vips, now);
    }

    /// Withdraws the BGP routes that are no longer planned.
    fn withdraw(&mut self, routes: Option<&Arc<BgpPlan>>) {
        if let Some(routes) = routes {
            self.agent.perform(Action::WithdrawRoutes(Arc::clone(routes)));
        }
    }

    /// Writes the batch to the BPF maps. If that fails, the later steps attract no new traffic, and all VIPs are
    /// retried.
    fn write_maps(&mut self, vips: &BTreeSet<IpAddr>, now: Moment) {
        let Agent { state, plan, maps, platform, debounce, .. } = &mut self.agent;
        let (started, was_programmed) = (platform.now(), maps.is_programmed());
        let applied = maps.apply(plan.forwarding(), vips, platform.uptime(), now);
        let writes = applied.as_ref().map(|applied| applied.writes);
        if let Some(applied) = applied {
            applied.vip_deadlines.into_iter().for_each(|(vip, at)| plan.mark_at(vip, at));
            applied.recheck_at.into_iter().for_each(|at| debounce.after_cooldown(at));
            for event in self.capacity_refusals.update(state, applied.refused) {
                platform.perform(Action::PublishEvent(event), state);
            }
        } else {
            state.mark_all();
            state.pending.vips.extend(vips);
            debounce.failed(now);
        }
        self.record_duration(Stage::WriteMaps { writes }, started);
        if writes.is_none() {
            return;
        }
        if !was_programmed {
            self.check_for_stall(now);
            self.timers.restart_datapath_timeout(&mut self.agent, now);
        }
        let is_disturbed = self.node_states.may_lack_tables(&self.agent.state, &self.peer_tables, now);
        if is_disturbed || !was_programmed {
            self.timers.write_heartbeat(&mut self.agent, is_disturbed, now);
        }
    }

    /// Sends gratuitous ARP or Neighbor Advertisements for the VIPs that the datapath answers for, and probes for those
    /// that are withheld.
    fn announce(&mut self, vips: &BTreeSet<IpAddr>, now: Moment) {
        // Even after a failed write, the VIPs that other nodes have taken over must no longer be announced.
        if self.agent.maps.programmed_at.is_some() {
            // A VIP outside the batch may have just been held.
            let vips = vips.iter().copied().chain(self.holds.vips()).collect();
            self.announced.update(&mut self.agent, &vips, &self.holds);
        }
        if self.is_programmed() {
            self.conflicts.probe(&mut self.agent, now);
        }
        // The probes ask a former leader to yield.
        self.update_probe_targets();
    }

    /// Records this node's new leaderships in Events, metrics and the Leases.
    fn record(&mut self, vips: &BTreeSet<IpAddr>, now: Moment) {
        if !self.is_programmed() {
            return;
        }
        // The writes to the Leases carry the records of the failovers, so those come first.
        for leadership in self.leader_events.take_new(&self.agent, &self.leadership, vips, now) {
            self.agent.perform(Action::ReportLeadership(leadership));
        }
        self.leadership.record(&mut self.agent, now);
    }

    /// Updates what the plan needs outside the maps: health check ports, NAT rules, and Router Solicitations.
    fn configure_host(&mut self) {
        let ports = Arc::clone(&self.forwarding().unions.health_checks);
        self.agent.perform(Action::ServeHealthChecks { ports, is_healthy: self.is_programmed() });
        self.reply_rules.update(&mut self.agent);
        if let Some(action) = interfaces::router_solicitations(self.state()) {
            self.agent.perform(action);
        }
    }

    /// Opens the BGP sessions, and advertises the planned routes.
    fn advertise(&mut self, routes: Option<Arc<BgpPlan>>) {
        let Some(routes) = routes.filter(|_| self.is_programmed()) else { return };
        self.bgp_problems.clone_from(&routes.problems);
        self.agent.perform(Action::AdvertiseRoutes(routes));
    }

    /// Sends this node's report, claims and Maglev tables to the peers, writes the report to its heartbeat Lease, and
    /// publishes an Event for each of `services` whose forwarding mode has changed.
    fn report(&mut self, services: BTreeSet<ObjectName>, now: Moment) {
        if self.is_programmed() {
            self.publish_tables(now);
        }
        let problems = self.problems();
        let report = report::build(self, &problems, now);
        self.problem_log.update(problems);
        if self.agent.state.set_own_report(&report) {
            // The Lease's watch event will not register as a change, but the plan and object statuses depend on the
            // report.
            self.allocation.schedule.changed(AllocationCause::Input);
            self.snapshots.changed();
            self.agent.reconcile_now(now);
        }
        self.publish_to_peers();
        // Until the maps are programmed, the Lease stays as the previous agent left it.
        if self.agent.maps.programmed_at.is_some() {
            self.agent
                .perform(Action::WriteHeartbeatLease { report: Box::new(report), times_lost: self.heartbeats_lost });
        }
        let modes = service_modes::of(self.state(), self.forwarding(), services);
        let events = self.service_modes.update(&self.agent.state, modes);
        // All nodes see the same changes, so one of them publishes the Events.
        if self.election().is_allocator {
            events.into_iter().for_each(|event| self.agent.perform(Action::PublishEvent(event)));
        }
    }

    pub(super) fn publish_tables(&mut self, now: Moment) {
        self.peer_tables.publish(&mut self.agent, now);
        if self.state().objects.listed_kinds.contains(&Kind::Leases) {
            self.agent.perform(Action::SetPeerAddresses(addresses::of(self.state())));
        }
    }

    /// On the allocator, starts an IP allocation run on another thread if one is due.
    fn allocate(&mut self, vips: &BTreeSet<IpAddr>, now: Moment) {
        if self.election().is_allocator {
            self.allocation.schedule.observe_leaders(&self.agent.state, &self.agent.plan, vips, now);
        }
        let settings = self.election_settings();
        self.allocation.poll(&mut self.agent, settings);
    }

    pub(super) fn election_settings(&self) -> ElectionSettings {
        ElectionSettings {
            detection_time: self.agent.settings.detection_time,
            datapath_timeout: self.agent.settings.datapath_timeout,
            may_be_outdated: self.watches.health.may_be_outdated,
        }
    }

    pub(super) fn datapath_options(&self, now: Moment) -> DatapathOptions {
        let Agent { settings, state, .. } = &self.agent;
        DatapathOptions {
            silent: settings.silent,
            reply_by_leader: settings.reply_by_leader,
            tunnel_port: settings.tunnel_port,
            uses_tunnels: settings.tunnels.unwrap_or_else(|| tunnels::are_needed(state, now)),
            is_outdated: self.watches.health.is_outdated,
        }
    }

    fn record_duration(&mut self, stage: Stage, started: Moment) -> Duration {
        let took = self.agent.platform.now().since(started);
        self.agent.perform(Action::RecordDuration(stage, took));
        took
    }
}
