//! Checks whether any node can announce a VIP, so that the Service's status shows when none can.

use std::{cell::Cell, collections::BTreeSet, net::IpAddr, sync::Arc};

use super::{
    ElectionSettings, Reason, VipProfile,
    candidates::{CandidateIndex, Obstacle},
    eligibility::Ineligible,
    policies::PolicyIndex,
    verdicts::Verdicts,
};
use crate::state::{ClusterState, Moment, ObjectName, Policy, Resolver, VipLease, VipServices};

/// Maximum number of nodes listed by name in a message. Further nodes are only counted.
const MAX_NAMED: usize = 10;

/// Whether an address can be announced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Announceable {
    Yes,
    /// No node can announce the address.
    No(Unannounceable),
    /// The result is not known yet, because nodes are starting or have just failed.
    Unknown,
}

/// The result of conflict detection for an address that is not yet in a Service's status.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProbeVerdict {
    /// The address may be written to the Service's status now. Either a node already announces the address, or no node
    /// is expected to probe or announce it soon.
    Free,
    /// No node announces the address yet, but one is expected to do so soon. If conflict detection is enabled, that
    /// node first checks that no other host uses the address.
    Awaited,
    /// Another host uses the address.
    Taken,
}

/// The reason that no node can announce a VIP.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unannounceable {
    /// No policy selects the Service and its pool.
    NoPolicy,
    /// The policy of this name selects the Service, but does not enable `loadBalancerIPs`.
    SilentPolicy(String),
    /// A policy selects the Service, but no node is a candidate. Contains a description of each node's obstacle.
    NoCandidate(String),
}

impl Unannounceable {
    /// Describes the cause and the remedy.
    pub(crate) fn describe(&self, vip: IpAddr) -> String {
        match self {
            Self::NoPolicy => format!(
                "{vip} is not announced: no L2AnnouncementPolicy selects this Service and its pool; check the \
                 policies' serviceSelector, pools and poolSelector"
            ),
            Self::SilentPolicy(policy) => format!(
                "{vip} is not announced: L2AnnouncementPolicy {policy} selects this Service but does not announce \
                 load balancer IPs; set loadBalancerIPs to true"
            ),
            Self::NoCandidate(obstacles) => format!("no node can announce {vip}: {obstacles}"),
        }
    }
}

/// Checks whether VIPs can be announced. Candidate nodes are cached across checks.
pub struct AnnounceableCheck<'a> {
    state: &'a ClusterState,
    resolver: Resolver<'a>,
    now: Moment,
    index: CandidateIndex<'a>,
    has_unknown: Cell<bool>,
}

impl std::fmt::Debug for AnnounceableCheck<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AnnounceableCheck").field("now", &self.now).finish_non_exhaustive()
    }
}

impl<'a> AnnounceableCheck<'a> {
    #[must_use]
    pub fn new(resolver: Resolver<'a>, now: Moment, settings: &ElectionSettings) -> Self {
        let state = resolver.state();
        let index = CandidateIndex::new(PolicyIndex::new(state), Arc::new(Verdicts::of(state, settings, now)));
        Self { state, resolver, now, index, has_unknown: Cell::new(false) }
    }

    /// Whether any check has returned [`Announceable::Unknown`]. If so, the caller should repeat the checks in a few
    /// seconds.
    #[must_use]
    pub fn has_unknown(&self) -> bool {
        self.has_unknown.get()
    }

    /// Returns the time at which node eligibility is evaluated.
    #[must_use]
    pub fn now(&self) -> Moment {
        self.now
    }

    /// Returns the leader of `vip`, or `None` if there is none or it is about to be replaced.
    #[must_use]
    pub fn leader(&self, vip: IpAddr) -> Option<&'a str> {
        self.state.leader(vip).node.filter(|leader| self.index.verdicts.node(leader).eligibility.is_ok())
    }

    /// Returns the name of a policy that would announce `vip` for one of the Services if it enabled `loadBalancerIPs`.
    fn silent_policy(&self, vip: IpAddr, services: &BTreeSet<ObjectName>) -> Option<&'a String> {
        let services = services.iter().filter_map(|name| self.state.objects.named_service(name));
        let services = services.filter(|named| named.service.load_balancer);
        let labels: Vec<_> = services.map(|named| named.service.selectable_labels(named.name)).collect();
        let is_silent = |policy: &Policy| {
            !policy.load_balancer_ips
                && policy.errors.is_empty()
                && policy.pools.contains(self.state, vip)
                && labels.iter().any(|labels| policy.service_selector.matches(labels))
        };
        self.state.objects.policies.iter().find(|(_, policy)| is_silent(policy)).map(|(name, _)| name)
    }

    /// Checks whether any node can announce `vip` for `services`. The VIP does not have to be allocated to them yet.
    #[must_use]
    pub fn check(&self, vip: IpAddr, services: &BTreeSet<ObjectName>) -> Announceable {
        let lease = VipLease { services: services.clone(), ..VipLease::default() };
        let on_vip = self.resolver.services_on(vip, &lease);
        match self.check_candidates(&on_vip) {
            Ok(()) => Announceable::Yes,
            Err(Reason::NoPolicy) => Announceable::No(match self.silent_policy(vip, services) {
                Some(policy) => Unannounceable::SilentPolicy(policy.clone()),
                None => Unannounceable::NoPolicy,
            }),
            Err(Reason::NoCandidate) if self.index.verdicts.is_settling => {
                self.has_unknown.set(true);
                Announceable::Unknown
            }
            Err(Reason::NoCandidate) => Announceable::No(self.no_candidate(&on_vip)),
            // The Service has just been deleted.
            Err(_) => Announceable::Unknown,
        }
    }

    /// Returns the result of conflict detection for `ip`, which is newly assigned to the Service `name`.
    pub(crate) fn probe_verdict(&self, name: &ObjectName, ip: IpAddr, conflict_detection: bool) -> ProbeVerdict {
        if self.state.leader(ip).node.is_some() {
            return ProbeVerdict::Free;
        }
        let lease = self.state.objects.vip_leases.get(&ip);
        if lease.is_some_and(|lease| lease.conflict.is_some()) {
            return if conflict_detection { ProbeVerdict::Taken } else { ProbeVerdict::Free };
        }
        let mut services = lease.map(|lease| lease.services.clone()).unwrap_or_default();
        services.insert(name.clone());
        match self.check(ip, &services) {
            Announceable::No(_) => ProbeVerdict::Free,
            Announceable::Unknown if !conflict_detection => ProbeVerdict::Free,
            Announceable::Yes | Announceable::Unknown => ProbeVerdict::Awaited,
        }
    }

    /// Explains why no node can currently announce `vip`, including transient reasons. Returns `None` if a node can
    /// announce the VIP or no policy selects it.
    #[must_use]
    pub fn obstacles_now(&self, vip: IpAddr, services: &BTreeSet<ObjectName>) -> Option<String> {
        let lease = VipLease { services: services.clone(), ..VipLease::default() };
        let on_vip = self.resolver.services_on(vip, &lease);
        (self.check_candidates(&on_vip) == Err(Reason::NoCandidate)).then(|| self.no_candidate(&on_vip).describe(vip))
    }

    fn check_candidates(&self, on_vip: &VipServices<'_>) -> Result<(), Reason> {
        self.index.candidates(&VipProfile::of(on_vip, &self.index.policies)).map(drop)
    }

    fn no_candidate(&self, on_vip: &VipServices<'_>) -> Unannounceable {
        Unannounceable::NoCandidate(describe(self.state, &self.index.obstacles(on_vip)))
    }
}

/// Returns the problems that `node` reports, but only if `obstacle` means that its datapath is not ready or its
/// interface is down.
fn problems(state: &ClusterState, node: &str, obstacle: Obstacle) -> Option<String> {
    let is_of_datapath = matches!(obstacle, Obstacle::LinkDown | Obstacle::Ineligible(Ineligible::NotReady));
    if !is_of_datapath {
        return None;
    }
    let report = state.membership.report_of(node)?;
    let mut problems: Vec<String> = report.problems.iter().map(|problem| problem.message.clone()).collect();
    if report.omitted_problems > 0 {
        problems.push(format!("and {} more", report.omitted_problems));
    }
    (!problems.is_empty()).then(|| problems.join("; "))
}

fn describe(state: &ClusterState, obstacles: &[(&str, Obstacle)]) -> String {
    if obstacles.is_empty() {
        return "no announcer agent is running; check `kubectl -n announcer-system get pods`".to_owned();
    }
    // Nodes with the same obstacle share one sentence.
    let mut groups = Vec::<(String, Vec<&str>)>::new();
    for (node, obstacle) in obstacles.iter().take(MAX_NAMED) {
        let details = problems(state, node, *obstacle).map(|problems| format!(" ({problems})"));
        let cause = format!("{obstacle}{}", details.unwrap_or_default());
        match groups.iter_mut().find(|(other, _)| *other == cause) {
            Some((_, nodes)) => nodes.push(node),
            None => groups.push((cause, vec![node])),
        }
    }
    let named: Vec<String> = groups.iter().map(|(cause, nodes)| format!("{}: {cause}", nodes.join(", "))).collect();
    match obstacles.len().saturating_sub(MAX_NAMED) {
        0 => named.join("; "),
        more => format!("{}; and {more} more nodes", named.join("; ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::problem::{ObjectKind, Problem, ProblemKind};
    use crate::{
        election::fixtures::{NodeCount, Vip, at, node, service, state, vip},
        state::{Node, Policy, Selector},
    };

    const NOW: u64 = 1_000;

    fn check(state: &ClusterState, seconds: u64) -> Announceable {
        let check = AnnounceableCheck::new(Resolver::on_node(state), at(seconds), &ElectionSettings::default());
        check.check(vip(0), &[service(0)].into())
    }

    fn text(state: &ClusterState, seconds: u64) -> String {
        match check(state, seconds) {
            Announceable::No(why) => why.describe(vip(0)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn vip_matching_no_policy_is_reported_only_if_policies_exist() {
        let mut state = state(NodeCount(2), &[Vip::without_leader()], at(NOW));
        assert_eq!(check(&state, NOW), Announceable::Yes);
        let selector = Selector { match_labels: [("app".to_owned(), "other".to_owned())].into(), expressions: vec![] };
        state.objects.policies.get_mut("all").unwrap().service_selector = selector;
        assert!(text(&state, NOW).contains("no L2AnnouncementPolicy selects this Service"));
        let silent = Policy { load_balancer_ips: false, ..Policy::default() };
        state.objects.policies.insert("silent".to_owned(), silent);
        assert!(text(&state, NOW).contains("L2AnnouncementPolicy silent"));
        state.objects.policies.get_mut("silent").unwrap().external_ips = true;
        assert!(text(&state, NOW).contains("loadBalancerIPs"));
        state.objects.policies.clear();
        assert_eq!(check(&state, NOW), Announceable::Yes);
    }

    #[test]
    fn unannounced_vip_message_lists_why_each_node_is_ineligible() {
        let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
        state.objects.nodes.insert(node(0), Node { network_unavailable: true, ..Node::default() });
        let only_eth9 = Policy { interfaces: vec!["eth9".to_owned()], load_balancer_ips: true, ..Policy::default() };
        state.objects.policies = [("all".to_owned(), only_eth9)].into();
        state.objects.nodes.remove(&node(2));
        let text = text(&state, NOW);
        for part in
            ["n0: node condition NetworkUnavailable", "n1: no L2AnnouncementPolicy", "--interface", "n2: Node object"]
        {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn nodes_with_same_obstacle_share_one_sentence() {
        let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
        state.objects.policies.get_mut("all").unwrap().node_selector.match_labels =
            [("a".to_owned(), "b".to_owned())].into();
        let text = text(&state, NOW);
        assert!(text.contains("n0, n1, n2") && text.matches("nodeSelector").count() == 1, "{text}");
    }

    #[test]
    fn unready_node_is_reported_only_after_grace_period() {
        let mut state = state(NodeCount(1), &[Vip::without_leader()], at(NOW));
        let report = &mut state.membership.heartbeats_mut().get_mut(&node(0)).unwrap().report;
        let problem = Problem::new(
            ProblemKind::AttachFailed,
            ObjectKind::Interface.named("eth0"),
            "eth0 is a port of bridge br0",
        );
        (report.ready, report.problems) = (false, vec![problem]);
        assert_eq!(check(&state, NOW + 5), Announceable::Unknown);
        let text = text(&state, NOW + 31);
        assert!(text.contains("n0: datapath is not ready") && text.ends_with("(eth0 is a port of bridge br0)"));
    }

    #[test]
    fn suspect_node_is_reported_after_four_seconds_despite_recent_heartbeat() {
        use crate::state::{DatapathHealth, Liveness};
        let mut state = state(NodeCount(2), &[Vip::with_leader(1)], at(NOW));
        state.objects.nodes.get_mut(&node(0)).unwrap().network_unavailable = true;
        let silent = DatapathHealth { liveness: Liveness::Dead, silent_since: Some(at(NOW)), ..Default::default() };
        state.membership.datapaths_mut().insert(node(1), silent);
        assert_eq!(check(&state, NOW + 3), Announceable::Unknown);
        assert!(text(&state, NOW + 4).contains(&node(1)));
    }

    #[test]
    fn unannounced_vip_message_lists_at_most_ten_nodes() {
        let mut state = state(NodeCount(14), &[Vip::without_leader()], at(NOW));
        state.objects.nodes.values_mut().for_each(|node| node.network_unavailable = true);
        let text = text(&state, NOW);
        assert!(text.ends_with("and 4 more nodes") && text.matches(", n").count() == MAX_NAMED - 1, "{text}");
    }
}
