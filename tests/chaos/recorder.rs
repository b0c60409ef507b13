//! Records what the injected faults did to the cluster, and when.

use std::{
    ops::Range,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use announcer_schedule::{Change, Fault, NodeId, Schedule, node_name};
use anyhow::anyhow;

use super::history::{Effect, Endpoint, Episode, UNFINISHED, node_number};
use crate::support::{
    cluster::{Cluster, agent},
    faults::Injector,
    lab::{Namespace, RunId},
};

const READINESS_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Injects faults and records their effects.
pub(super) struct FaultRecorder {
    injector: Injector,
    epoch: Instant,
    nodes: usize,
    services: usize,
    /// The faults that are in effect, with their start times.
    active: Vec<(Fault, Duration)>,
    finished: Vec<Episode>,
    endpoints: Vec<Endpoint>,
    /// One thread for each agent startup, which waits for the agent to become ready. The threads also exit when
    /// `keeps_waiting` is dropped.
    startups: Vec<JoinHandle<Episode>>,
    keeps_waiting: Arc<()>,
}

impl FaultRecorder {
    pub(super) fn new(injector: Injector, schedule: &Schedule, epoch: Instant) -> Self {
        let mut recorder = Self {
            injector,
            epoch,
            nodes: schedule.nodes,
            services: schedule.services.len(),
            active: Vec::new(),
            finished: Vec::new(),
            endpoints: Vec::new(),
            startups: Vec::new(),
            keeps_waiting: Arc::new(()),
        };
        recorder.record_endpoints(Duration::ZERO);
        recorder
    }

    pub(super) fn apply(&mut self, cluster: &mut Cluster, change: Change) -> anyhow::Result<()> {
        let start = self.epoch.elapsed();
        let stopped: Vec<NodeId> = (0..self.nodes).filter(|node| !self.injector.has_agent(*node)).collect();
        self.injector.apply(cluster, change)?;
        self.record_endpoints(start);
        if change.begins {
            self.active.push((change.fault, start));
            return Ok(());
        }
        if let Some(index) = self.active.iter().position(|(fault, _)| *fault == change.fault) {
            let during = self.active.remove(index).1..self.epoch.elapsed();
            self.finished.push(Episode { during, effect: Effect::of(change.fault) });
        }
        if let Fault::PowerLoss(node) = change.fault {
            self.record_until_ready(cluster.lab.run, node, start, Effect::Unreachable(node_number(node)));
        }
        for node in stopped {
            if self.injector.has_agent(node) {
                self.record_until_ready(cluster.lab.run, node, start, Effect::AgentAbsent(node_number(node)));
            }
        }
        Ok(())
    }

    pub(super) fn api_writes(&self) -> u64 {
        self.injector.api_writes()
    }

    /// Returns the completed faults and agent startups, ordered by start time, and the endpoints.
    pub(super) fn finish(self) -> anyhow::Result<(Vec<Episode>, Vec<Endpoint>)> {
        drop(self.keeps_waiting);
        let mut episodes = self.finished;
        for startup in self.startups {
            episodes.push(startup.join().map_err(|_| anyhow!("a readiness check panicked"))?);
        }
        episodes.sort_by_key(|episode| episode.during.start);
        Ok((episodes, self.endpoints))
    }

    fn record_endpoints(&mut self, now: Duration) {
        for service in 0..self.services {
            for id in 0..self.nodes {
                let node = node_number(id);
                let mut current = self.endpoints.iter_mut().filter(|endpoint| endpoint.listed.end == UNFINISHED);
                let recorded = current.find(|endpoint| (endpoint.service, endpoint.node) == (service, node));
                match (recorded, self.injector.has_endpoint(service, id)) {
                    (Some(endpoint), false) => endpoint.listed.end = now,
                    (None, true) => self.endpoints.push(Endpoint { service, node, listed: now..UNFINISHED }),
                    _ => {}
                }
            }
        }
    }

    /// Records `effect` from `start` until the node's agent is ready. The startup time depends on the load on the test
    /// host, so it is measured rather than assumed.
    fn record_until_ready(&mut self, run: RunId, node: NodeId, start: Duration, effect: Effect) {
        let (epoch, keeps_waiting) = (self.epoch, Arc::downgrade(&self.keeps_waiting));
        self.startups.push(thread::spawn(move || {
            while keeps_waiting.strong_count() > 0 && !is_ready(run, node) {
                thread::sleep(READINESS_POLL_INTERVAL);
            }
            Episode { during: Range { start, end: epoch.elapsed() }, effect }
        }));
    }
}

fn is_ready(run: RunId, node: NodeId) -> bool {
    // A reboot replaces the namespace, so look it up each time.
    Namespace::find(run, &node_name(node)).is_some_and(|namespace| agent::is_ready(&namespace))
}
