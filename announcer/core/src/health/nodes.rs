//! The health of the nodes, and the findings in their reports.
//!
//! An agent has its own probes. A reader of the API server has the Leases' ages, and the verdicts of the agents'
//! probes in [`NodeReport::dead_nodes`].

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    Verdict,
    findings::{Cause, Effect, FindingId, Findings, name_some},
    path_problems,
};
use crate::{
    problem::{Object, ObjectKind, Problem, ProblemKind, Severity},
    state::{
        ClusterState, FailedPath, FailingHandshakes, Moment, NodeReport, ObjectName, ProxyState, Resolver,
        UnreachablePeers,
    },
};

const LIST_PODS: &str = "`kubectl -n announcer-system get pods -o wide`";

/// Whether a node and its agent are running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// The node's report is current.
    Reporting,
    /// The datapath forwards traffic without its agent.
    AgentDown,
    /// The heartbeat Lease has expired, but nothing shows whether the datapath still forwards traffic.
    Silent,
    /// The node is Suspect or Down. Clients cannot tell the two apart.
    Unreachable,
    /// The node is cordoned and off.
    InMaintenance,
}

impl Presence {
    /// Whether the node carries no traffic.
    #[must_use]
    pub fn is_off(self) -> bool {
        matches!(self, Self::Unreachable | Self::InMaintenance)
    }
}

/// Returns the presence of each node that has a heartbeat Lease. The arguments are those of [`assess`](super::assess).
#[must_use]
pub fn node_presence(state: &ClusterState, now: Moment) -> BTreeMap<&str, Presence> {
    let mut all = if state.node_name.is_empty() { from_leases(state, now) } else { from_probes(state, now) };
    for (node, presence) in &mut all {
        let has_left = *presence == Presence::Silent && state.membership.report_of(node).is_some_and(|one| one.leaving);
        if (presence.is_off() || has_left) && state.objects.nodes.get(*node).is_some_and(|one| one.unschedulable) {
            *presence = Presence::InMaintenance;
        }
    }
    all
}

/// The nodes that receive the packets to a VIP: its leader and its BGP advertisers.
pub(super) struct EntryNodes {
    pub(super) vip: IpAddr,
    pub(super) nodes: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct Nodes<'s> {
    state: &'s ClusterState,
    presence: BTreeMap<&'s str, Presence>,
    /// The findings of each node, and their effect on the traffic that depends on the node.
    faults: BTreeMap<&'s str, Vec<Effect>>,
    /// The finding of each node whose service proxy is not ready.
    proxies: BTreeMap<&'s str, FindingId>,
    /// The finding of each node that is partitioned from some of its peers.
    partitions: BTreeMap<&'s str, FindingId>,
    /// The failed paths to each node, each with the node that reports it and its finding.
    failed_paths: BTreeMap<&'s str, Vec<(&'s str, &'s FailedPath, FindingId)>>,
    /// The findings that nodes have reported about a Service or a VIP.
    reported: BTreeMap<&'s Object, Vec<FindingId>>,
    /// The failing handshakes of each VIP, each with the node that reports them.
    handshakes: BTreeMap<IpAddr, Vec<(&'s str, FailingHandshakes)>>,
}

impl<'s> Nodes<'s> {
    pub(super) fn new(state: &'s ClusterState, now: Moment) -> Self {
        let presence = node_presence(state, now);
        let (faults, proxies, partitions, failed_paths, reported) = Default::default();
        Self { state, presence, faults, proxies, partitions, failed_paths, reported, handshakes: BTreeMap::new() }
    }

    /// Whether any agent is known to be running.
    pub(super) fn has_evidence(&self) -> bool {
        self.presence.values().any(|presence| *presence == Presence::Reporting)
    }

    /// Returns the findings that affect traffic to or through `node`.
    pub(super) fn faults(&self, node: &str) -> &[Effect] {
        self.faults.get(node).map_or(&[], Vec::as_slice)
    }

    /// Whether `node` is down, is not ready, or lacks its agent.
    pub(super) fn has_outage(&self, node: &str) -> bool {
        let known = self.presence.get(node).zip(self.state.membership.report_of(node));
        known.is_some_and(|(presence, report)| outage(node, *presence, report).is_some())
    }

    /// Whether `node` is known to carry no traffic.
    pub(super) fn is_off(&self, node: &str) -> bool {
        self.presence.get(node).copied().is_some_and(Presence::is_off)
    }

    pub(super) fn is_in_maintenance(&self, node: &str) -> bool {
        self.presence.get(node) == Some(&Presence::InMaintenance)
    }

    pub(super) fn unready_proxy(&self, node: &str) -> Option<FindingId> {
        self.proxies.get(node).copied()
    }

    /// Whether any node reports that it cannot reach a live peer.
    pub(super) fn has_path_faults(&self) -> bool {
        !self.partitions.is_empty() || !self.failed_paths.is_empty()
    }

    /// Returns the findings that keep the packets to a VIP from reaching the node `to`. They are outages if none of the
    /// nodes that receive those packets has a path. Failed paths count only if `is_dsr` is set, because the service
    /// proxy uses the pod network.
    pub(super) fn path_faults(&self, entries: &EntryNodes, to: &str, is_dsr: bool) -> Vec<Effect> {
        let reported = self.failed_paths.get(to).into_iter().flatten().filter(|(from, path, _)| {
            is_dsr
                && entries.nodes.contains(*from)
                && path.subnet == path_problems::subnet_of(self.state, from, entries.vip)
        });
        let failed: BTreeMap<&str, FindingId> = reported.map(|(from, _, id)| (*from, *id)).collect();
        let fault = |from: &String| failed.get(from.as_str()).copied().or_else(|| self.partition(from, to));
        match entries.nodes.iter().map(fault).collect::<Option<Vec<_>>>() {
            Some(all) => all.into_iter().map(|id| (id, Verdict::Unreachable)).collect(),
            None => failed.values().map(|id| (*id, Verdict::Degraded)).collect(),
        }
    }

    /// Returns the finding for a partition that keeps `from` from reaching `to`.
    fn partition(&self, from: &str, to: &str) -> Option<FindingId> {
        let id = self.partitions.get(from)?;
        self.state.membership.report_of(from)?.reachability.partitioned_from.contains(to).then_some(*id)
    }

    pub(super) fn failing_handshakes(&self, vip: IpAddr) -> &[(&'s str, FailingHandshakes)] {
        self.handshakes.get(&vip).map_or(&[], Vec::as_slice)
    }

    pub(super) fn reported_about(&self, object: &Object) -> impl Iterator<Item = Effect> {
        self.reported.get(object).into_iter().flatten().map(|id| (*id, Verdict::Degraded))
    }

    pub(super) fn add_findings(&mut self, services: &BTreeMap<&ObjectName, Vec<IpAddr>>, findings: &mut Findings) {
        let state = self.state;
        let mut has_passthrough = None;
        for (node, heartbeat) in state.membership.heartbeats() {
            let (node, report) = (node.as_str(), &heartbeat.report);
            let presence = self.presence[node];
            let mut add = |kind, message| findings.add(Problem::new(kind, ObjectKind::Node.named(node), message));
            if let Some((kind, effect, message)) = outage(node, presence, report) {
                self.faults.entry(node).or_default().push((add(kind, message), effect));
                continue;
            }
            if report.proxy != ProxyState::Ready
                && *has_passthrough.get_or_insert_with(|| has_passthrough_vip(state, services))
            {
                let message = "kube-proxy or Cilium is not ready, so the node takes over no VIP in passthrough mode \
                               while another node can; check that proxy's pod on the node";
                self.proxies.insert(node, add(ProblemKind::ProxyNotReady, message.to_owned()));
            }
            let peers = report.reachability.partitioned_from.iter().map(String::as_str);
            let peers: Vec<&str> = peers.filter(|peer| !self.is_off(peer)).collect();
            if !peers.is_empty() {
                let message = format!(
                    "node cannot reach {}, although another node can; check the switches and firewalls between them",
                    name_some(peers.iter())
                );
                self.partitions.insert(node, add(ProblemKind::NodesPartitioned, message));
            }
            for path in &report.failed_paths {
                let id = findings.add(path.problem.clone());
                self.failed_paths.entry(&path.problem.object.name).or_default().push((node, path, id));
            }
            for failing in report.failing_handshakes.iter().take(FailingHandshakes::MAX_REPORTED) {
                self.handshakes.entry(failing.to.ip()).or_default().push((node, *failing));
            }
            for problem in &report.problems {
                self.add_reported(node, problem, findings);
            }
        }
    }

    fn add_reported(&mut self, node: &'s str, problem: &'s Problem, findings: &mut Findings) {
        // A node's own problems are warnings for the cluster. If they make the node unready, that is a separate error.
        let warning = Problem { severity: Severity::Warning, ..problem.clone() };
        match (problem.kind, problem.object.kind) {
            // The report has separate lists of sessions and paths, because its list of problems is truncated.
            (ProblemKind::BGPSessionDown | ProblemKind::BGPFamilyMissing | ProblemKind::PathFailed, _) => {}
            // These are not problems of the reporting node.
            (ProblemKind::AllocatorMissing | ProblemKind::PoolMissing, _) => {
                findings.add(problem.clone());
            }
            (ProblemKind::HeartbeatMissing, _) => {
                if self.presence.get(problem.object.name.as_str()) == Some(&Presence::Reporting) {
                    findings.add_shared(Cause::Kind, warning);
                }
            }
            (_, ObjectKind::Service | ObjectKind::Vip) => {
                self.reported.entry(&problem.object).or_default().push(findings.add(warning));
            }
            _ => {
                let cause = Cause::Message(problem.message.clone());
                let id = findings.add_shared(cause, Problem { object: ObjectKind::Node.named(node), ..warning });
                if impairs_forwarding(problem.kind) {
                    self.faults.entry(node).or_default().push((id, Verdict::Degraded));
                }
            }
        }
    }
}

/// Returns the nodes that this agent has declared dead, for [`NodeReport::dead_nodes`].
///
/// Only nodes in `reachability` are listed, so that the list has the same delay and the same maximum length.
#[must_use]
pub fn dead_nodes(state: &ClusterState, reachability: &UnreachablePeers, now: Moment) -> BTreeSet<String> {
    let suspects = reachability.suspects.difference(&reachability.partitioned_from);
    suspects.filter(|node| !state.membership.is_alive(node, now)).cloned().collect()
}

/// Describes the fault that keeps a node from working normally, and its effect on the traffic that needs the node.
fn outage(node: &str, presence: Presence, report: &NodeReport) -> Option<(ProblemKind, Verdict, String)> {
    Some(match presence {
        Presence::Unreachable => {
            let message = format!(
                "node is unreachable, so it serves neither its pods nor VIPs; if the node is up, check {LIST_PODS}"
            );
            (ProblemKind::NodeDown, Verdict::Unreachable, message)
        }
        Presence::InMaintenance => {
            let message = "node is cordoned and off, and no other node replaces it; start it, or move its pods";
            (ProblemKind::NodeInMaintenance, Verdict::Unreachable, message.to_owned())
        }
        Presence::Silent => {
            let message = format!(
                "agent is not renewing its heartbeat Lease, so the node's state is unknown; check {LIST_PODS}, and \
                 the node's clock"
            );
            (ProblemKind::AgentDown, Verdict::Unknown, message)
        }
        Presence::AgentDown if report.leaving => {
            let message =
                "agent has left the node, which therefore misses changes to its pods' Services; move those pods";
            (ProblemKind::NodeInMaintenance, Verdict::Degraded, message.to_owned())
        }
        _ if report.leaving => return None,
        Presence::AgentDown => {
            let message = format!(
                "agent is not responding; the node keeps forwarding with its last configuration until \
                 --datapath-timeout expires; check {LIST_PODS}"
            );
            (ProblemKind::AgentDown, Verdict::Degraded, message)
        }
        Presence::Reporting if report.ready => return None,
        Presence::Reporting => {
            let cause = report.problems.iter().find(|problem| problem.severity == Severity::Error);
            let cause = cause.map(|problem| format!(" ({})", problem.message)).unwrap_or_default();
            let message =
                format!("datapath is not ready{cause}; run `kubectl announcer status --node {node}` for details");
            // While an agent starts, the datapath of its predecessor may still be forwarding.
            let effect = if report.links.iter().any(|link| link.up) { Verdict::Unknown } else { Verdict::Unreachable };
            (ProblemKind::NodeNotReady, effect, message)
        }
    })
}

fn from_probes(state: &ClusterState, now: Moment) -> BTreeMap<&str, Presence> {
    let presence = |node: &str| {
        if !state.membership.is_alive(node, now) {
            Presence::Unreachable
        } else if !state.membership.agent_state(node).is_running() {
            Presence::AgentDown
        } else {
            Presence::Reporting
        }
    };
    state.membership.heartbeats().keys().map(|node| (node.as_str(), presence(node))).collect()
}

/// A reader of the API server sends no probes, so it would see a failure only when the node's Lease expires. It counts
/// the agents' own results instead, which they publish earlier.
fn from_leases(state: &ClusterState, now: Moment) -> BTreeMap<&str, Presence> {
    let current = || state.membership.reports().filter(|(node, _)| state.membership.is_alive(node, now));
    let others = current().count().saturating_sub(1);
    let mut votes = BTreeMap::<&str, usize>::new();
    for node in current().flat_map(|(_, report)| &report.dead_nodes) {
        *votes.entry(node).or_default() += 1;
    }
    let presence = |node: &str| {
        let votes = votes.get(node).copied().unwrap_or(0);
        if state.membership.is_alive(node, now) {
            // It takes a majority, because an isolated node declares all others dead.
            if 2 * votes > others { Presence::Unreachable } else { Presence::Reporting }
        } else if votes > 0 || state.objects.nodes.get(node).is_none_or(|object| !object.ready) {
            Presence::Unreachable
        } else {
            Presence::Silent
        }
    };
    state.membership.heartbeats().keys().map(|node| (node.as_str(), presence(node))).collect()
}

/// Whether a problem of this kind on a node breaks some of the connections that use the node.
fn impairs_forwarding(kind: ProblemKind) -> bool {
    use ProblemKind::{EgressAttachFailed, MapUpdateFailed, NatRulesFailed, NodePacketLoss, TunnelRequired};
    matches!(kind, EgressAttachFailed | MapUpdateFailed | NatRulesFailed | NodePacketLoss | TunnelRequired)
}

fn has_passthrough_vip(state: &ClusterState, services: &BTreeMap<&ObjectName, Vec<IpAddr>>) -> bool {
    let mut leases = services.values().flatten().filter_map(|vip| Some((*vip, state.objects.served_vip_lease(*vip)?)));
    leases.any(|(vip, lease)| Resolver::new(state).is_passthrough_vip(vip, lease))
}
