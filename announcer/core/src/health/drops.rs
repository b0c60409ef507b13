//! Turns a node's drop counters into a few findings whose text does not change while the counters grow.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_ebpf::abi::{Outcome, VipCounters};

use super::settings::is_silenced;
use crate::{
    names::TRAFFIC_CHECK_ANNOTATION,
    problem::{ObjectKind, Problem, ProblemKind},
    state::{ClusterState, Moment},
};

/// Interval between samples of the counters.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Number of consecutive samples in which a counter must grow to start a finding, or stay the same to end it.
const STEADY_SAMPLES: u8 = 3;
/// Maximum time between the oversized datagrams of a series. A sender that adapts loses one in about ten minutes.
const MAX_OVERSIZED_GAP: Duration = Duration::from_secs(45);
/// Maximum number of VIPs with a finding.
const MAX_VIPS: usize = 3;
/// The drops that show a fault in the cluster. A client can cause any other drop, or another finding covers it.
const FAULTS: [Outcome; 5] = [
    Outcome::DropNodeUnreachable,
    Outcome::DropUnknownService,
    Outcome::DropReplyMalformed,
    Outcome::DropEgressPortTaken,
    Outcome::DropEgressFlowLimit,
];

/// Whether a counter grows steadily.
#[derive(Debug, Clone, Copy)]
struct Trend {
    count: u64,
    is_growing: bool,
    /// Number of consecutive samples that contradict `is_growing`.
    contradicting: u8,
}

impl Trend {
    fn next(last: Option<Self>, count: u64) -> Self {
        let Some(last) = last else { return Self { count, is_growing: false, contradicting: 0 } };
        let contradicting = if (count > last.count) == last.is_growing { 0 } else { last.contradicting + 1 };
        let is_growing = last.is_growing != (contradicting == STEADY_SAMPLES);
        Self { count, is_growing, contradicting: contradicting % STEADY_SAMPLES }
    }
}

/// The current series of oversized datagrams to one VIP.
#[derive(Debug, Clone, Copy, Default)]
struct Oversized {
    count: u32,
    grown_at: Moment,
    /// Number of samples of the series in which `count` has grown.
    samples: u8,
}

impl Oversized {
    fn next(self, count: u32, now: Moment) -> Self {
        let samples = if now.since(self.grown_at) <= MAX_OVERSIZED_GAP { self.samples } else { 0 };
        if count == self.count {
            Self { samples, ..self }
        } else {
            Self { count, grown_at: now, samples: samples.saturating_add(1) }
        }
    }
}

/// Tracks the drop counters of one node.
#[derive(Debug, Default)]
pub struct DropMonitor {
    next_sample: Moment,
    faults: [Option<Trend>; FAULTS.len()],
    oversized: BTreeMap<IpAddr, Oversized>,
    vips: BTreeMap<IpAddr, Trend>,
}

impl DropMonitor {
    /// Whether [`Self::sample`] should be called now.
    #[must_use]
    pub fn is_due(&self, now: Moment) -> bool {
        now >= self.next_sample
    }

    /// Records the packet counts per outcome and the counters per VIP, and returns this node's current problems.
    ///
    /// The problems have the kind `PacketsDropped` while the node drops packets because of a fault, and
    /// `TunnelMtuExceeded` while they do not fit in a tunnel. Otherwise, clients may be the cause, and the kind is the
    /// advisory `ClientPacketsDropped`, which never leaves the node.
    pub fn sample(
        &mut self,
        state: &ClusterState,
        outcomes: &[(Outcome, u64)],
        vips: &BTreeMap<IpAddr, VipCounters>,
        now: Moment,
    ) -> Vec<Problem> {
        self.next_sample = now + SAMPLE_INTERVAL;
        let count = |of: Outcome| outcomes.iter().find(|(outcome, _)| *outcome == of).map_or(0, |(_, count)| *count);
        let mut faults = Vec::new();
        for (trend, fault) in self.faults.iter_mut().zip(FAULTS) {
            let next = *trend.insert(Trend::next(*trend, count(fault)));
            faults.extend(next.is_growing.then_some(fault));
        }
        let trend = |vip, count| Trend::next(self.vips.get(vip).copied(), count);
        self.vips = vips.iter().map(|(vip, counters)| (*vip, trend(vip, counters.dropped))).collect();
        let growing = self.vips.iter().filter(|(_, trend)| trend.is_growing);
        let mut problems: Vec<_> = growing.map(|(vip, _)| drop_problem(state, *vip, &faults)).collect();
        problems.sort_by_key(|problem| problem.kind.is_advisory());
        problems.truncate(MAX_VIPS);
        problems.extend(self.sample_oversized(state, vips, now));
        problems
    }

    fn sample_oversized(
        &mut self,
        state: &ClusterState,
        vips: &BTreeMap<IpAddr, VipCounters>,
        now: Moment,
    ) -> Vec<Problem> {
        let series = |vip, count| self.oversized.get(vip).copied().unwrap_or_default().next(count, now);
        let affected = vips.iter().filter(|(_, counters)| counters.oversized > 0);
        self.oversized = affected.map(|(vip, counters)| (*vip, series(vip, counters.oversized))).collect();
        let persistent = self.oversized.iter().filter(|(vip, series)| {
            let mut services = state.objects.served_vip_lease(**vip).into_iter().flat_map(|lease| &lease.services);
            series.samples >= STEADY_SAMPLES && !services.any(|name| is_silenced(state, name))
        });
        let problem = |(vip, _): (&IpAddr, _)| {
            let message = format!(
                "node {} keeps dropping datagrams for {vip} that exceed the MTU of the tunnel to a backend node; {}, \
                 or with {TRAFFIC_CHECK_ANNOTATION}=disabled to silence this warning",
                state.node_name,
                state.forwarding_settings().passthrough_remedy(None)
            );
            Problem::new(ProblemKind::TunnelMtuExceeded, ObjectKind::Vip.named(vip), message)
        };
        persistent.take(MAX_VIPS).map(problem).collect()
    }
}

/// Describes a VIP whose drop counter grows, while the node's counters of `faults` do too.
fn drop_problem(state: &ClusterState, vip: IpAddr, faults: &[Outcome]) -> Problem {
    let names = state.objects.served_vip_lease(vip).into_iter().flat_map(|lease| &lease.services);
    let has_egress =
        names.filter_map(|name| state.objects.services.get(name)).any(|service| service.requests_egress() == Ok(true));
    // One tenant's pods can cause these, which must not degrade other Services.
    let is_of_egress = |fault| matches!(fault, Outcome::DropEgressPortTaken | Outcome::DropEgressFlowLimit);
    let causes: BTreeSet<_> =
        faults.iter().filter(|fault| has_egress || !is_of_egress(**fault)).map(|fault| fault.name()).collect();
    let (kind, cause) = if causes.is_empty() {
        (ProblemKind::ClientPacketsDropped, "closed ports and source ranges are the usual causes".to_owned())
    } else {
        (ProblemKind::PacketsDropped, format!("the node counts {}", Vec::from_iter(causes).join(" and ")))
    };
    let node = &state.node_name;
    let message =
        format!("node {node} keeps dropping packets for {vip}; {cause}; see `kubectl announcer monitor {vip}`");
    Problem::new(kind, ObjectKind::Vip.named(vip), message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::{Service, VipLease};

    /// Feeds `counts` to the counters of `outcome` and of 50 VIPs, and returns the problems after each sample.
    fn run(outcome: Outcome, counts: &[u64]) -> Vec<Vec<Problem>> {
        run_in(&ClusterState::new("n1"), outcome, counts)
    }

    fn run_in(state: &ClusterState, outcome: Outcome, counts: &[u64]) -> Vec<Vec<Problem>> {
        let mut monitor = DropMonitor::default();
        let sample = |count: &u64| {
            let vips = (0..50)
                .map(|n| (IpAddr::from([192, 0, 2, n]), VipCounters { dropped: *count, ..VipCounters::default() }));
            monitor.sample(state, &[(outcome, *count)], &vips.collect(), Moment::default())
        };
        counts.iter().map(sample).collect()
    }

    #[test]
    fn steady_drops_give_bounded_findings_that_do_not_change() {
        let problems = run(Outcome::DropNodeUnreachable, &[5, 6, 7, 8, 8, 900, 900, 900, 900]);
        assert_eq!(problems.iter().map(Vec::len).collect::<Vec<_>>(), [0, 0, 0, 3, 3, 3, 3, 3, 0]);
        assert_eq!((problems[3][0].kind, &problems[3]), (ProblemKind::PacketsDropped, &problems[7]));
    }

    #[test]
    fn egress_drops_are_attributed_only_to_vip_with_egress() {
        let (mut state, name, vip) =
            (ClusterState::new("n1"), crate::ipam::fixtures::name("shop/mail"), [192, 0, 2, 49].into());
        let annotations = [(crate::names::EGRESS_ANNOTATION.to_owned(), "true".to_owned())].into();
        state.objects.services.insert(name.clone(), Service { annotations, ..crate::ipam::fixtures::service() });
        state.objects.vip_leases.insert(vip, VipLease { services: [name].into(), ..VipLease::default() });
        let problems = run_in(&state, Outcome::DropEgressFlowLimit, &[1, 2, 3, 4]).concat();
        let faults: Vec<_> = problems.into_iter().filter(|one| !one.kind.is_advisory()).map(|one| one.object).collect();
        assert_eq!(faults, [ObjectKind::Vip.named(vip)]);
    }

    #[test]
    fn bursts_of_drops_give_no_finding() {
        assert!(run(Outcome::DropNodeUnreachable, &[0, 900, 999, 999, 2_000, 2_000]).concat().is_empty());
    }

    #[test]
    fn drops_that_clients_can_cause_are_only_advisory() {
        for outcome in [Outcome::DropNoService, Outcome::DropSourceRange, Outcome::DropMalformed, Outcome::DropTtl] {
            let problems = run(outcome, &[1, 2, 3, 4, 5]).concat();
            assert!(!problems.is_empty() && problems.iter().all(|problem| problem.kind.is_advisory()));
        }
    }

    #[test]
    fn counters_are_sampled_every_ten_seconds() {
        let (mut monitor, at) = (DropMonitor::default(), |seconds| Moment(Duration::from_secs(seconds)));
        monitor.sample(&ClusterState::new("n1"), &[], &BTreeMap::new(), at(100));
        assert_eq!([109, 110].map(|seconds| monitor.is_due(at(seconds))), [false, true]);
    }
}
