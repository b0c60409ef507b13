//! Applies IPAM plans (the API writes that assign and release Service IPs) by writing VIP Leases, statuses and Events.
//!
//! The writes run in a separate task, so that a slow API server does not delay the event loop.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use announcer_core::{
    ipam::{IpamPlan, ObjectEvent, Write, WriteSequence},
    state::timers::ALLOCATOR_RENEW_INTERVAL,
};
use announcer_node::recent_writes::RecentWrites;
use futures::stream::{FuturesUnordered, StreamExt};
use kube::Client;
use tokio::{sync::watch, task::JoinHandle};
use tracing::{debug, info, warn};

use super::{error::WriteError, events::EventWriter, leases::VipLeases, status::Statuses};

/// Maximum number of IPAM plan steps (sequences of API writes) in progress at the same time.
const MAX_CONCURRENT: usize = 16;

/// An IPAM plan (the API writes that one round of IP allocation requires), and the time at which the agent started to
/// compute it.
#[derive(Debug, Clone)]
struct TimedPlan {
    plan: Arc<IpamPlan>,
    planned_at: Instant,
}

/// Handle for the task that applies IPAM plans to the API server.
#[derive(Debug)]
pub struct Allocator {
    plans: watch::Sender<Option<TimedPlan>>,
    error: Arc<Mutex<Option<String>>>,
    busy: Arc<AtomicBool>,
    events: EventWriter,
    task: JoinHandle<()>,
}

impl Allocator {
    /// Starts the task, which is idle until it receives a plan. `namespace` contains the Leases, and `node` identifies
    /// this agent in Events. Dropping the handle stops the task.
    ///
    /// Must be called within a tokio runtime.
    #[must_use]
    pub fn start(client: Client, namespace: String, node: String) -> Self {
        let (plans, receiver) = watch::channel(None);
        let (error, busy) = (Arc::default(), Arc::default());
        let events = EventWriter::start(client.clone(), node);
        let worker = Worker {
            leases: VipLeases::new(client.clone(), &namespace),
            statuses: Statuses::new(client),
            events: events.clone(),
            recent: RecentWrites::default(),
            last_error: Arc::clone(&error),
            busy: Arc::clone(&busy),
            renew_at: Instant::now(),
        };
        let task = tokio::spawn(worker.run(receiver));
        Self { plans, error, busy, events, task }
    }

    /// Replaces the current IPAM plan, discarding its remaining writes. `planned_at` is when planning started. Pass
    /// `None` if this node is not the allocator.
    pub fn set(&self, plan: Option<Arc<IpamPlan>>, planned_at: Instant) {
        self.plans.send_if_modified(|old| {
            let changed = old.as_ref().map(|old| &old.plan) != plan.as_ref();
            *old = plan.map(|plan| TimedPlan { plan, planned_at });
            changed
        });
    }

    /// Logs and queues an Event that is not part of an IPAM plan. Does not block.
    pub fn publish_event(&self, event: &ObjectEvent) {
        self.publish_event_with(event, None);
    }

    /// Logs and queues an Event, with the record of the failover that it reports, if any. Does not block.
    pub fn publish_event_with(&self, event: &ObjectEvent, failover: Option<&announcer_kube::failover::Failover>) {
        info!(subject = %event.subject, reason = event.reason.name(), "{}", event.note);
        self.events.publish(event, failover);
    }

    /// Whether the task is currently applying an IPAM plan.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.busy.load(Ordering::Relaxed)
    }

    /// Why the last IPAM plan could not be fully applied, with a suggested fix. `None` if it succeeded.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        self.error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Drop for Allocator {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Worker {
    leases: VipLeases,
    statuses: Statuses,
    events: EventWriter,
    recent: RecentWrites,
    last_error: Arc<Mutex<Option<String>>>,
    busy: Arc<AtomicBool>,
    /// When the Lease that makes this node the IP allocator is next due for renewal.
    renew_at: Instant,
}

/// The result of one step (a sequence of API writes) of an IPAM plan.
struct StepOutcome<'p> {
    step: &'p WriteSequence,
    /// Number of the step's writes that have completed, including those from earlier attempts.
    done: usize,
    /// Whether to publish the step's Kubernetes Events. True if this attempt performed the write that the Events
    /// describe.
    has_news: bool,
    error: Option<WriteError>,
}

type Plans = watch::Receiver<Option<TimedPlan>>;

impl Worker {
    async fn run(mut self, mut plans: Plans) {
        loop {
            let Some(timed_plan) = plans.borrow_and_update().clone() else {
                self.report_error(None);
                if plans.changed().await.is_err() {
                    return;
                }
                continue;
            };
            self.renew().await;
            if timed_plan.plan.is_done() {
                self.report_error(None);
            } else {
                self.recent.forget(timed_plan.planned_at, Instant::now());
                self.busy.store(true, Ordering::Relaxed);
                self.write_plan(&timed_plan, &plans).await;
                self.busy.store(false, Ordering::Relaxed);
            }
            // The agent replaces the plan when its watches show the writes. If that does not happen, go through it
            // again.
            let retry_at = self.recent.next_check(Instant::now()).min(self.renew_at);
            tokio::select! {
                changed = plans.changed() => if changed.is_err() { return },
                () = tokio::time::sleep_until(retry_at.into()) => {}
            }
        }
    }

    /// Renews the Lease that makes this node the IP allocator, if renewal is due.
    ///
    /// Renewal runs in the same task as the allocator's other writes, so a stuck allocator stops renewing and loses the
    /// Lease.
    async fn renew(&mut self) {
        if self.renew_at <= Instant::now() {
            self.renew_at = Instant::now() + ALLOCATOR_RENEW_INTERVAL;
            if let Err(error) = self.leases.renew_allocator().await {
                warn!("{error}");
            }
        }
    }

    /// Applies the IPAM plan until it is complete or a newer plan arrives.
    async fn write_plan(&mut self, timed_plan: &TimedPlan, plans: &Plans) {
        let TimedPlan { plan, planned_at } = timed_plan;
        let is_current = || !plans.has_changed().unwrap_or(true);
        let mut error = None;
        for steps in [&plan.releases, &plan.grants, &plan.statuses] {
            let mut due = steps
                .iter()
                .filter(|step| self.recent.is_due(step, *planned_at, Instant::now()))
                .collect::<Vec<_>>()
                .into_iter();
            let (leases, statuses) = (self.leases.clone(), self.statuses.clone());
            let mut in_progress = FuturesUnordered::new();
            loop {
                while in_progress.len() < MAX_CONCURRENT && is_current() {
                    let Some(step) = due.next() else { break };
                    let now = Instant::now();
                    let skip =
                        step.writes.iter().map(|write| self.recent.is_written(write, *planned_at, now)).collect();
                    in_progress.push(run_step(&leases, &statuses, step, skip));
                }
                let Some(outcome) = in_progress.next().await else { break };
                error = self.record(&outcome).or(error);
                self.renew().await;
            }
            if !is_current() {
                break;
            }
        }
        // A write that is waiting for its retry has not been attempted in this pass, but its error still applies.
        let mut writes =
            [&plan.releases, &plan.grants, &plan.statuses].into_iter().flatten().flat_map(|step| &step.writes);
        if error.is_some() || !writes.any(|write| self.recent.is_failing(write)) {
            self.report_error(error);
        }
    }

    /// Records which writes of an IPAM plan step succeeded or failed, and publishes the step's Events. Returns the
    /// error message, unless the error is an expected, transient one.
    fn record(&mut self, outcome: &StepOutcome<'_>) -> Option<String> {
        let now = Instant::now();
        outcome.step.writes[..outcome.done].iter().for_each(|write| self.recent.record_success(write, now));
        for event in outcome.step.events.iter().filter(|_| outcome.has_news) {
            info!(subject = %event.subject, reason = event.reason.name(), "{}", event.note);
            self.events.publish(event, None);
        }
        let error = outcome.error.as_ref()?;
        let failed = outcome.step.writes.get(outcome.done);
        let is_first = failed.is_some_and(|write| self.recent.record_failure(write, error.is_stale(), now));
        if error.is_stale() || (is_first && error.is_denied()) {
            debug!("{error}");
            return None;
        }
        Some(error.to_string())
    }

    fn report_error(&self, error: Option<String>) {
        let mut last_error = self.last_error.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(new) = error.as_ref().filter(|_| *last_error != error) {
            warn!("{new}");
        }
        *last_error = error;
    }
}

/// Performs a step's writes in order, stopping at the first error. `skip` marks the writes that have already completed.
async fn run_step<'p>(
    leases: &VipLeases,
    statuses: &Statuses,
    step: &'p WriteSequence,
    skip: Vec<bool>,
) -> StepOutcome<'p> {
    let mut outcome = StepOutcome { step, done: 0, has_news: false, error: None };
    let reported = reported_write(&step.writes);
    for (write, skip) in step.writes.iter().zip(skip) {
        if !skip {
            if let Err(error) = execute(leases, statuses, write).await {
                outcome.error = Some(error);
                return outcome;
            }
            outcome.has_news |= reported == Some(outcome.done);
        }
        outcome.done += 1;
    }
    outcome
}

/// Returns the index of the write that triggers the Events of an IPAM plan step.
///
/// This is the last write that neither deletes nor releases a Lease. If there is no such write, it is the step's last
/// write. Deletions and releases are avoided because they may be deferred to a later plan, which would not include the
/// Events.
fn reported_write(writes: &[Write]) -> Option<usize> {
    let is_visible = |write: &Write| !matches!(write, Write::DeleteLease { .. } | Write::ReleaseLease { .. });
    writes.iter().rposition(is_visible).or(writes.len().checked_sub(1))
}

async fn execute(leases: &VipLeases, statuses: &Statuses, write: &Write) -> Result<(), WriteError> {
    match write {
        Write::CreateLease { address, users } => leases.create(*address, users).await,
        Write::UpdateLease { address, users, resource_version, is_freed } => {
            leases.change(*address, users, resource_version, *is_freed).await
        }
        Write::ReleaseLease { address, released_at, resource_version } => {
            leases.release(*address, *released_at, resource_version).await
        }
        Write::DeleteLease { address, resource_version } => leases.delete(*address, resource_version).await,
        Write::SetService { service, uid, resource_version, status } => {
            statuses.set_service(service, uid, resource_version, status).await
        }
        Write::ClearService { service, uid, resource_version, addresses } => {
            statuses.clear_service(service, uid, resource_version, *addresses).await
        }
        Write::Unmark { service, uid, annotations, conditions } => {
            statuses.unmark(service, uid, annotations, conditions).await
        }
        Write::SetPool { name, uid, status } => statuses.set_pool(name, uid, status).await,
        Write::SetPolicy { name, uid, status } => statuses.set_policy(name, uid, status).await,
        Write::SetBgpStatus { kind, name, uid, status } => statuses.set_bgp(*kind, name, uid, status).await,
    }
}

#[cfg(test)]
mod tests {
    use announcer_core::{ipam::Users, state::ObjectName};

    use super::*;

    #[test]
    fn kubernetes_event_is_emitted_after_service_status_write() {
        let address = "10.0.0.1".parse().unwrap();
        let create = Write::CreateLease { address, users: Users::default() };
        let service = ObjectName { namespace: "shop".into(), name: "web".into() };
        let clear =
            Write::ClearService { service, uid: String::new(), resource_version: String::new(), addresses: true };
        let delete = Write::DeleteLease { address, resource_version: String::new() };
        assert_eq!(reported_write(&[create, clear, delete.clone()]), Some(1));
        assert_eq!(reported_write(&[delete]), Some(0));
        assert_eq!(reported_write(&[]), None);
    }
}
