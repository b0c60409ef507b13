//! The driver's operations on the BPF maps, and the latest result of each.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use announcer_core::{
    forwarding::Forwarding,
    problem::{Object, ObjectKind, Problem, ProblemKind},
    state::Moment,
};
use announcer_ebpf::abi::{TICK_SHIFT, Ticks};
use tracing::{error, info, warn};

use crate::map_sync::{Applied, CapacityError, Error, FlowScan, MapSync, Store};

/// The map sync, and the results of its latest operations. Each `uptime` argument is CLOCK_MONOTONIC.
#[derive(Debug)]
pub(super) struct Maps<S> {
    pub(super) sync: MapSync<S>,
    /// When a plan was first written.
    pub(super) programmed_at: Option<Moment>,
    probe_keys: [[u64; 2]; 2],
    /// The entries that did not fit at the last successful write of a plan.
    refused: BTreeSet<CapacityError>,
    flow_scan: FlowScan,
    errors: LastErrors,
}

/// The error of each operation's latest attempt.
#[derive(Debug, Default)]
struct LastErrors {
    plan: Option<Error>,
    heartbeat: Option<Error>,
    datapath_timeout: Option<Error>,
    probe_keys: Option<Error>,
    flow_scan: Option<Error>,
}

impl<S: Store> Maps<S> {
    pub(super) fn new(sync: MapSync<S>) -> Self {
        Self {
            sync,
            programmed_at: None,
            probe_keys: [[0; 2]; 2],
            refused: BTreeSet::new(),
            flow_scan: FlowScan::default(),
            errors: LastErrors::default(),
        }
    }

    /// Whether the maps match the last plan.
    pub(super) fn is_programmed(&self) -> bool {
        self.programmed_at.is_some() && self.errors.plan.is_none()
    }

    /// Whether the datapath timeout has expired, or was never started.
    pub(super) fn has_expired(&self, uptime: Duration) -> bool {
        self.sync.deadline() <= nanos(uptime)
    }

    /// Writes the `vips` of a forwarding plan, or all of it if the maps may differ elsewhere too. Returns `None` if a
    /// write has failed.
    pub(super) fn apply(
        &mut self,
        plan: &Forwarding,
        vips: &BTreeSet<IpAddr>,
        uptime: Duration,
        now: Moment,
    ) -> Option<Applied> {
        let result = if self.is_programmed() {
            self.sync.apply_vips(plan, vips, now, ticks(uptime))
        } else {
            let result = self.sync.apply(plan, now, ticks(uptime));
            result.inspect(|applied| info!(writes = applied.writes, "BPF maps programmed"))
        };
        let result = result.inspect_err(|error| error!("cannot update the BPF maps: {error}"));
        let applied = keep_error(result, &mut self.errors.plan)?;
        self.programmed_at.get_or_insert(now);
        for dropped in &applied.dropped {
            warn!(
                ?dropped,
                "discarded an old Maglev table of a Service to make room for a new one; connections that still depend \
                 on the old table may break"
            );
        }
        self.refused.clone_from(&applied.refused);
        Some(applied)
    }

    pub(super) fn write_heartbeat(&mut self, is_disturbed: bool, uptime: Duration) {
        self.errors.heartbeat = self.sync.write_agent_heartbeat(nanos(uptime), is_disturbed).err();
    }

    pub(super) fn restart_datapath_timeout(&mut self, datapath_timeout: Duration, uptime: Duration) {
        self.errors.datapath_timeout = self.sync.restart_datapath_timeout(nanos(uptime + datapath_timeout)).err();
    }

    /// Writes the keys that authenticate probes, and returns whether the keys in the maps have changed.
    pub(super) fn set_probe_keys(&mut self, keys: [[u64; 2]; 2]) -> bool {
        let is_new = keys != self.probe_keys;
        self.errors.probe_keys = if is_new { self.sync.set_peer_keys(keys).err() } else { None };
        if self.errors.probe_keys.is_some() {
            return false;
        }
        self.probe_keys = keys;
        is_new
    }

    pub(super) fn probe_keys(&self) -> [[u64; 2]; 2] {
        self.probe_keys
    }

    /// Removes expired flows and counts the others. Returns `None` if the scan has failed.
    pub(super) fn scan_flows(&mut self, max_flows: u32, uptime: Duration) -> Option<&FlowScan> {
        self.flow_scan = keep_error(self.sync.scan(ticks(uptime), max_flows), &mut self.errors.flow_scan)?;
        Some(&self.flow_scan)
    }

    pub(super) fn flow_scan(&self) -> &FlowScan {
        &self.flow_scan
    }

    pub(super) fn problems(&self, node: &Object) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (kind, error) in [
            (ProblemKind::MapUpdateFailed, &self.errors.plan),
            (ProblemKind::TimestampUpdateFailed, &self.errors.heartbeat),
            (ProblemKind::DeadlineUpdateFailed, &self.errors.datapath_timeout),
            (ProblemKind::PeerKeyUpdateFailed, &self.errors.probe_keys),
            (ProblemKind::FlowScanFailed, &self.errors.flow_scan),
        ] {
            problems.extend(Problem::each(kind, node, error));
        }
        for refusal @ CapacityError::Full { service, .. } in &self.refused {
            let object = service.as_ref().map_or_else(|| node.clone(), |name| ObjectKind::Service.named(name));
            problems.push(Problem::new(ProblemKind::MapFull, object, refusal.to_string()));
        }
        problems
    }
}

/// Returns the value of `result`, and replaces `last_error` with its error.
fn keep_error<T>(result: Result<T, Error>, last_error: &mut Option<Error>) -> Option<T> {
    *last_error = None;
    result.map_err(|error| *last_error = Some(error)).ok()
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

pub(super) fn ticks(uptime: Duration) -> Ticks {
    (uptime.as_nanos() >> TICK_SHIFT) as Ticks
}
