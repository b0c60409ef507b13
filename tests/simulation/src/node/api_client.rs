//! An agent's connection to the API server: its watches, and the tasks that write Leases and statuses.

use std::{
    collections::VecDeque,
    sync::LazyLock,
    time::{Duration, Instant},
};

use announcer_core::{
    ipam::{IpamPlan, WriteSequence},
    state::{Kind, Lease, NodeReport, StateEvent, WatchUpdate, timers::HEARTBEAT_INTERVAL},
};
use announcer_node::{driver::HolderWrite, recent_writes::RecentWrites};
use announcer_schedule::{Fault, NodeId, Watch, node_name};
use rand::RngExt;

use crate::{api::ApiServer, generate::Random, lan::Faults};

/// Minimum interval between heartbeat writes.
const MIN_HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
const ALLOCATOR_RENEWAL: Duration = Duration::from_secs(5);
/// Maximum time that a client takes to notice that the API server is reachable again, in milliseconds.
const MAX_RECONNECT_MS: u64 = 1_000;
/// Time without a Lease event after which the agent restarts all of its watches.
const MAX_LEASE_SILENCE: Duration = HEARTBEAT_INTERVAL.saturating_mul(2);
/// Minimum interval between the batches of a watch during [`Fault::DelayWatch`].
const BATCH_INTERVAL: Duration = Duration::from_millis(500);

/// The start of the simulation, for [`RecentWrites`]. Only differences between times matter, so any value will do.
static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the watch that delivers `event`. The cluster's identity and Cilium's settings never change, and arrive with
/// the Nodes.
fn watch_of(event: &StateEvent) -> Watch {
    match event {
        StateEvent::Services(_) => Watch::Services,
        StateEvent::EndpointSlices(_) => Watch::EndpointSlices,
        StateEvent::Nodes(_) | StateEvent::Cluster(_) | StateEvent::Cilium(_) => Watch::Nodes,
        StateEvent::Leases(_) => Watch::Leases,
        StateEvent::Pools(_) | StateEvent::CiliumPools(_) => Watch::Pools,
        StateEvent::Policies(_) | StateEvent::CiliumPolicies(_) => Watch::Policies,
        _ => Watch::Bgp,
    }
}

/// The progress of one watch.
#[derive(Debug, Clone, Copy, Default)]
struct Stream {
    /// The position in the API server's change log. `None` if the watch must start with a LIST.
    position: Option<usize>,
    /// The last time at which the position advanced.
    advanced_at: Duration,
    /// Whether the agent has replaced the watch that the current [`Fault::StallWatch`] affects.
    is_replaced: bool,
}

#[derive(Debug, Default)]
pub(crate) struct ApiClient {
    /// One stream for each [`Watch`].
    streams: [Stream; Watch::ALL.len()],
    /// The simulation time at which the connection to the API server is usable again.
    connected_at: Duration,
    report: Option<NodeReport>,
    is_report_new: bool,
    /// Number of times that the agent has found its heartbeat Lease deleted.
    times_lost: u64,
    heartbeat_at: Duration,
    /// The desired changes of holder that have not been sent yet.
    holder_writes: Vec<HolderWrite>,
    /// The desired changes of holder that have been sent. The agent does not send them again by itself.
    completed_holder_writes: Vec<HolderWrite>,
    /// The steps of the IP allocation plan that have not been written to the API server yet. `None` if another node is
    /// the allocator.
    steps: Option<VecDeque<WriteSequence>>,
    /// When the plan in `steps` was first polled. `None` until then.
    planned_at: Option<Instant>,
    recent: RecentWrites,
    allocator_renewed_at: Duration,
}

impl ApiClient {
    /// Returns the resource version up to which this agent has received the changes of `watch`.
    pub(crate) fn version(&self, watch: Watch) -> usize {
        self.streams[watch as usize].position.unwrap_or_default()
    }

    /// Whether a fault keeps the agent from receiving a new version of a Service, or the Lease of a new VIP.
    ///
    /// `has_missed` is the previous result. If a stall ends while the API server is down, the events are still missing.
    pub(crate) fn misses_vip(&self, node: NodeId, has_missed: bool, api: &ApiServer, faults: &Faults) -> bool {
        let is_about_vip = |event: &StateEvent| match event {
            StateEvent::Services(_) => true,
            StateEvent::Leases(WatchUpdate::Apply(_, Lease::Vip { lease, .. })) => lease.holder.is_none(),
            _ => false,
        };
        Watch::ALL.into_iter().filter(|watch| has_missed || faults.is_watch_late(node, *watch)).any(|watch| {
            let undelivered = &api.log[self.version(watch)..];
            undelivered.iter().any(|event| watch_of(event) == watch && is_about_vip(event))
        })
    }

    /// Restarts all watches except that of the Leases.
    pub(crate) fn restart_watches(&mut self) {
        Watch::ALL.into_iter().filter(|watch| *watch != Watch::Leases).for_each(|watch| self.restart(watch));
    }

    pub(crate) fn restart_watch(&mut self, kind: Kind) {
        self.restart(match kind {
            Kind::Services => Watch::Services,
            Kind::Nodes => Watch::Nodes,
            Kind::Pools | Kind::CiliumPools => Watch::Pools,
            Kind::Policies | Kind::CiliumPolicies => Watch::Policies,
            _ => unreachable!("no release depends on {kind}"),
        });
    }

    fn restart(&mut self, watch: Watch) {
        self.streams[watch as usize] = Stream { is_replaced: true, ..Stream::default() };
    }

    pub(crate) fn set_report(&mut self, report: NodeReport, times_lost: u64) {
        self.is_report_new |= std::mem::replace(&mut self.times_lost, times_lost) != times_lost;
        self.is_report_new |= self.report.as_ref() != Some(&report);
        self.report = Some(report);
    }

    /// Returns the node's status report if it has changed since it was last written to the heartbeat Lease.
    pub(crate) fn into_unsent_report(self) -> Option<NodeReport> {
        self.report.filter(|_| self.is_report_new)
    }

    pub(crate) fn set_holder_writes(&mut self, mut writes: Vec<HolderWrite>) {
        self.completed_holder_writes.retain(|write| writes.contains(write));
        writes.retain(|write| !self.completed_holder_writes.contains(write));
        self.holder_writes = writes;
    }

    pub(crate) fn forget_holder_writes(&mut self) {
        self.completed_holder_writes.clear();
    }

    pub(crate) fn set_allocation(&mut self, plan: Option<IpamPlan>) {
        self.steps = plan.map(|plan| plan.releases.into_iter().chain(plan.grants).chain(plan.statuses).collect());
        self.planned_at = None;
    }

    pub(crate) fn is_writing_allocation(&self) -> bool {
        self.steps.as_ref().is_some_and(|steps| !steps.is_empty())
    }

    /// Sends the writes that are due, and returns the watch events that arrive now.
    pub(crate) fn poll(
        &mut self,
        node: NodeId,
        (api, faults): (&mut ApiServer, &Faults),
        random: &mut Random,
        now: Duration,
    ) -> Vec<StateEvent> {
        for watch in Watch::ALL {
            self.streams[watch as usize].is_replaced &= faults.has(Fault::StallWatch(node, watch));
        }
        if !faults.reaches_api(node) {
            self.connected_at = now + Duration::from_millis(random.random_range(0..MAX_RECONNECT_MS));
            if faults.has(Fault::ApiDown) {
                self.streams.iter_mut().for_each(|stream| stream.position = None);
            }
            return Vec::new();
        }
        if now < self.connected_at {
            return Vec::new();
        }
        self.write(node, api, now);
        if self.is_stalled(node, Watch::Leases, faults)
            && now - self.streams[Watch::Leases as usize].advanced_at >= MAX_LEASE_SILENCE
        {
            Watch::ALL.into_iter().for_each(|watch| self.restart(watch));
        }
        let mut events = Vec::new();
        for watch in Watch::ALL {
            let is_stalled = self.is_stalled(node, watch, faults);
            let stream = &mut self.streams[watch as usize];
            let is_delayed = faults.has(Fault::DelayWatch(node, watch))
                && stream.position.is_some()
                && now - stream.advanced_at < BATCH_INTERVAL;
            // Each watch is delayed on its own, so changes of different kinds can arrive in any order.
            if stream.position == Some(api.log.len()) || is_stalled || is_delayed || random.random_bool(0.5) {
                continue;
            }
            stream.advanced_at = now;
            let is_watched = |event: &StateEvent| watch_of(event) == watch;
            match stream.position.replace(api.log.len()) {
                Some(from) => events.extend(api.log[from..].iter().filter(|event| is_watched(event)).cloned()),
                None => {
                    api.lists += 1;
                    events.extend(api.list().into_iter().filter(is_watched));
                }
            }
        }
        events
    }

    fn is_stalled(&self, node: NodeId, watch: Watch, faults: &Faults) -> bool {
        let stream = &self.streams[watch as usize];
        faults.has(Fault::StallWatch(node, watch)) && stream.position.is_some() && !stream.is_replaced
    }

    fn write(&mut self, node: NodeId, api: &mut ApiServer, now: Duration) {
        let interval = if self.is_report_new { MIN_HEARTBEAT_INTERVAL } else { HEARTBEAT_INTERVAL };
        if let Some(report) = self.report.as_ref().filter(|_| now - self.heartbeat_at >= interval) {
            api.renew_heartbeat(&node_name(node), report.clone());
            (self.heartbeat_at, self.is_report_new) = (now, false);
        }
        self.holder_writes.iter().for_each(|write| api.write_holder(write.clone()));
        self.completed_holder_writes.append(&mut self.holder_writes);
        let Some(steps) = &mut self.steps else { return };
        if now - self.allocator_renewed_at >= ALLOCATOR_RENEWAL {
            self.allocator_renewed_at = now;
            api.renew_allocator(&node_name(node));
        }
        if let Some(step) = steps.pop_front() {
            self.write_step(step, api, now);
        }
    }

    fn write_step(&mut self, step: WriteSequence, api: &mut ApiServer, now: Duration) {
        let instant = *EPOCH + now;
        let planned_at = *self.planned_at.get_or_insert(instant);
        self.recent.forget(planned_at, instant);
        if !self.recent.is_due(&step, planned_at, instant) {
            return;
        }
        for write in &step.writes {
            if self.recent.is_written(write, planned_at, instant) {
                continue;
            }
            if api.write(write, now).is_none() {
                // A conflict aborts the step. The watch then delivers the newer object, which causes a new plan.
                self.recent.record_failure(write, true, instant);
                return;
            }
            self.recent.record_success(write, instant);
        }
        api.events.extend(step.events);
    }
}
