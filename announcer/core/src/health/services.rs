//! Follows each Service's traffic from its IP addresses to its endpoints.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    Verdict, addresses, endpoints,
    findings::{Cause, Effect, FindingId, Findings},
    gateways, handshakes,
    idle::Absence,
    nodes::{EntryNodes, Nodes},
    settings,
    vips::{BgpResult, Layer2, VipCheck, VipFault, VipHealth},
    whole_ip,
};
use crate::{
    election::announceable::Unannounceable,
    forwarding::local_proxy,
    names,
    problem::{ObjectKind, Problem, ProblemKind},
    state::{
        ClusterState, Family, NamedService, ObjectName, Protocol, ResolvedEndpoint, ResolvedService, Resolver, Service,
        TrafficPolicy, VipLease, admission::Fallback,
    },
    status_reason::StatusReason,
};

/// Returns the Services that have or request an IP address from announcer, each with the VIPs whose Leases list it.
#[must_use]
pub fn managed_services(state: &ClusterState) -> BTreeMap<&ObjectName, Vec<IpAddr>> {
    managed(
        state,
        state.objects.named_services(),
        state.objects.served_vip_leases().map(|(vip, lease)| (*vip, lease)),
        |_| true,
    )
}

/// Returns the entries of [`managed_services`] for `names`, without visiting the other Services.
pub(super) fn managed_among<'s>(
    state: &'s ClusterState,
    names: &BTreeSet<&ObjectName>,
) -> BTreeMap<&'s ObjectName, Vec<IpAddr>> {
    let services = names.iter().filter_map(|name| state.objects.named_service(name));
    managed(state, services, state.served_vip_leases_of(names).into_iter(), |name| names.contains(name))
}

fn managed<'s>(
    state: &'s ClusterState,
    services: impl Iterator<Item = NamedService<'s>>,
    leases: impl Iterator<Item = (IpAddr, &'s VipLease)>,
    is_wanted: impl Fn(&ObjectName) -> bool,
) -> BTreeMap<&'s ObjectName, Vec<IpAddr>> {
    let is_requested = |service: &Service| {
        service.class.as_deref() == Some(names::CLASS)
            || service.condition(names::CONDITION_IPAM).is_some()
            || settings::mistyped_class(state, service).is_some()
    };
    let requesting = services.filter(|named| named.service.load_balancer && is_requested(named.service));
    let mut services: BTreeMap<_, Vec<IpAddr>> = requesting.map(|named| (named.name, Vec::new())).collect();
    for (vip, lease) in leases {
        for name in lease.services.iter().filter(|name| is_wanted(name) && state.objects.services.contains_key(name)) {
            services.entry(name).or_default().push(vip);
        }
    }
    services
}

/// How a fault that affects several VIPs is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum VipFindings {
    /// As one finding that names the VIPs.
    Merged,
    /// As one finding for each VIP.
    Separate,
}

pub(super) struct ServiceCheck<'a, 's> {
    pub(super) state: &'s ClusterState,
    pub(super) nodes: &'a Nodes<'s>,
    pub(super) vips: &'a VipCheck<'a, 's>,
    /// The findings that make the whole state doubtful.
    pub(super) stale: &'a [FindingId],
    /// The only port to assess, or `None` for all.
    pub(super) port: Option<u16>,
    pub(super) vip_findings: VipFindings,
}

/// The assessment of one Service, while it is in progress.
struct Subject<'a> {
    name: &'a ObjectName,
    service: &'a Service,
    absence: Option<Absence>,
    findings: &'a mut Findings,
    vip_findings: VipFindings,
    effects: Vec<Effect>,
}

impl Subject<'_> {
    fn add(&mut self, kind: ProblemKind, message: impl Into<String>, effect: Verdict) {
        let id = self.findings.add(Problem::new(kind, ObjectKind::Service.named(self.name), message));
        self.effects.push((id, effect));
    }

    /// Adds a problem that other Services may have too. If its object is a VIP, its message must not name the VIP.
    fn add_shared(&mut self, problem: Problem, effect: Verdict) {
        self.add_with_cause(Cause::Message(problem.message.clone()), problem, effect);
    }

    fn add_vip_fault(&mut self, vip: IpAddr, fault: VipFault, effect: Verdict) {
        let problem = fault.problem(vip);
        self.add_with_cause(Cause::Vip(fault), problem, effect);
    }

    fn add_with_cause(&mut self, cause: Cause, problem: Problem, effect: Verdict) {
        let id = match problem.object.kind {
            ObjectKind::Vip if self.vip_findings == VipFindings::Merged => self.findings.add_shared(cause, problem),
            _ => self.findings.add(problem),
        };
        if effect == Verdict::Unreachable {
            self.findings.escalate(id);
        }
        self.effects.push((id, effect));
    }
}

impl ServiceCheck<'_, '_> {
    /// Assesses one Service. `leased` are the VIPs whose Leases list it.
    pub(super) fn assess(&self, name: &ObjectName, leased: &[IpAddr], findings: &mut Findings) {
        let Some(service) = self.state.objects.services.get(name).filter(|service| !service.deleting) else { return };
        let mut effects: Vec<Effect> = self.stale.iter().map(|id| (*id, Verdict::Unknown)).collect();
        effects.extend(self.nodes.reported_about(&ObjectKind::Service.named(name)));
        let named = NamedService { name, service };
        let absence = Absence::of(self.state, named, self.vips.announceable.now());
        let mut subject = Subject { name, service, absence, findings, vip_findings: self.vip_findings, effects };
        for message in settings::mistyped_annotations(service) {
            subject.add(ProblemKind::UnknownAnnotation, message, Verdict::Degraded);
        }
        for (kind, message) in whole_ip::faults(self.state, named) {
            subject.add(kind, message, Verdict::Degraded);
        }
        let is_published = |vip: &IpAddr| service.publishes(*vip);
        let (published, unpublished): (Vec<IpAddr>, Vec<IpAddr>) = leased.iter().copied().partition(is_published);
        let is_refused = self.check_allocation(&mut subject, &published, &unpublished);
        if let Some(over) = self.state.admission.over_limit(service).filter(|over| over.fallback == Fallback::Closed) {
            // The allocator may not have written the condition yet, and writes none for external IPs.
            if !is_refused {
                subject.add(ProblemKind::AddressRefused, over.to_string(), Verdict::Unreachable);
            }
            return subject.findings.conclude(name, true, subject.effects);
        }
        for (vip, over) in self.state.admission.vips_without_room(service).filter(|(vip, _)| published.contains(vip)) {
            subject.add(ProblemKind::AddressRefused, format!("on {vip}, {over}"), Verdict::Degraded);
        }
        if let Some(error) = service.source_range_errors().iter().find(|error| error.denies_all()) {
            subject.add(ProblemKind::InvalidSourceRanges, error.to_string(), Verdict::Unreachable);
            return subject.findings.conclude(name, true, subject.effects);
        }
        if is_refused && self.is_hidden_from_proxy(&subject) {
            return subject.findings.conclude(name, true, subject.effects);
        }
        let is_idle = subject.absence == Some(Absence::Idle) && !published.is_empty();
        let mut is_unreachable = is_refused || !published.is_empty();
        self.check_handshakes(&mut subject, &published);
        for vip in published {
            is_unreachable &= !self.check_vip(&mut subject, vip);
        }
        if is_idle && self.stale.is_empty() {
            subject.findings.conclude_idle(name, subject.effects);
        } else {
            subject.findings.conclude(name, is_unreachable && !is_idle, subject.effects);
        }
    }

    /// Checks that the Service has the IP addresses that it requests. Returns whether a request has been refused.
    fn check_allocation(&self, subject: &mut Subject<'_>, published: &[IpAddr], unpublished: &[IpAddr]) -> bool {
        let service = subject.service;
        let mut is_refused = false;
        for &vip in unpublished {
            let Some(conflict) = self.vips.conflict(vip) else { continue };
            subject.add_vip_fault(vip, conflict, Verdict::Unreachable);
            is_refused = true;
        }
        let has_conflict = is_refused || published.iter().any(|vip| self.vips.conflict(*vip).is_some());
        // Only the allocator detects a VIP that is also configured on a node.
        if let Some(on_node) = service.condition(names::CONDITION_ADDRESS_CONFLICT).filter(|one| one.status)
            && !has_conflict
        {
            subject.add(ProblemKind::AddressConflict, &on_node.message, Verdict::Degraded);
        }
        if let Some(message) = settings::mistyped_class(self.state, service) {
            subject.add(ProblemKind::UnknownClass, message, Verdict::Unreachable);
            return true;
        }
        // An IP appears in the status only after a node has run duplicate address detection for it. Until then, the
        // condition may still show an earlier refusal.
        let is_pending = published.is_empty() && !is_refused;
        let obstacles = unpublished.first().filter(|_| is_pending).and_then(|vip| {
            self.vips.announceable.obstacles_now(*vip, &self.state.objects.served_vip_lease(*vip)?.services)
        });
        if let Some(refusal) = service.condition(names::CONDITION_IPAM).filter(|one| !one.status && obstacles.is_none())
        {
            if !has_conflict || refusal.reason != StatusReason::AddressInUse.name() {
                let is_closed =
                    self.state.admission.over_limit(service).is_some_and(|over| over.fallback == Fallback::Closed)
                        || self.is_hidden_from_proxy(subject);
                let effect = if published.is_empty() || is_closed { Verdict::Unreachable } else { Verdict::Degraded };
                subject.add(ProblemKind::AddressRefused, format!("{} ({})", refusal.message, refusal.reason), effect);
            }
            return true;
        }
        if is_pending {
            let message = match obstacles {
                Some(obstacles) => format!("Service has no IP address yet, because {obstacles}"),
                None => addresses::PENDING.to_owned(),
            };
            subject.add(ProblemKind::AddressPending, message, Verdict::Unknown);
        }
        is_refused
    }

    /// Whether all ports need the service proxy, but `ipMode: Proxy` hides the IPs from it because of a deny list.
    fn is_hidden_from_proxy(&self, Subject { name, service, .. }: &Subject<'_>) -> bool {
        service.has_deny_list()
            && service.ingress.iter().all(|ingress| ingress.ip_mode.as_deref() == Some("Proxy"))
            && Resolver::new(self.state).port_modes(name).iter().all(Option::is_some)
    }

    /// Checks one IP address of the Service. Returns false if it is certain that none of its ports works.
    fn check_vip(&self, subject: &mut Subject<'_>, vip: IpAddr) -> bool {
        let health = self.vips.check(vip, subject.name);
        subject.effects.extend(self.nodes.reported_about(&ObjectKind::Vip.named(vip)));
        let is_on_node = !self.vips.host_addresses.holders(vip).is_empty();
        // The host that answers the probes for such a VIP is that node.
        if let Some(conflict) = self.vips.conflict(vip).filter(|_| !is_on_node) {
            subject.add_vip_fault(vip, conflict, Verdict::Degraded);
        }
        let mut resolved = Resolver::new(self.state).resolve(subject.name, subject.service, Some(vip));
        if let Some(number) = self.port {
            resolved.groups.iter_mut().for_each(|group| group.ports.retain(|port| port.spec.port == number));
            resolved.groups.retain(|group| !group.ports.is_empty());
        }
        for problem in self.vips.mtu_mismatches(vip, &health, &resolved) {
            subject.add_shared(problem, Verdict::Degraded);
        }
        let is_gateway = subject.service.is_cilium_proxy();
        // Finding these nodes is slow in a large cluster, and they rarely matter.
        let is_needed = is_gateway || self.nodes.has_path_faults();
        let entries =
            EntryNodes { vip, nodes: if is_needed { self.vips.entry_nodes(vip, &health) } else { [].into() } };
        let has_endpoint = if is_gateway {
            self.check_envoys(subject, &resolved, &entries)
        } else {
            self.check_endpoints(subject, &resolved, &entries)
        };
        let served_by_holder = self.check_host_address(subject, &resolved, vip);
        // With this policy, a VIP can lack a leader only because it lacks an endpoint.
        if !has_endpoint && subject.service.traffic_policy == TrafficPolicy::Local {
            return false;
        }
        served_by_holder.unwrap_or_else(|| self.check_announcement(subject, &resolved, vip, health)) && has_endpoint
    }

    /// Reports each node that has `vip` as its own address. Returns whether such a node may serve the clients, or
    /// `None` if they depend on announcer.
    fn check_host_address(
        &self,
        subject: &mut Subject<'_>,
        resolved: &ResolvedService<'_>,
        vip: IpAddr,
    ) -> Option<bool> {
        let holders = self.vips.host_addresses.holders(vip);
        // A cordoned node also counts as off if only its agent has left, and its kernel then still serves the VIP.
        let may_be_up = |node| !self.nodes.is_off(node) || self.nodes.is_in_maintenance(node);
        let may_serve = holders.iter().any(|one| may_be_up(one.node) && can_deliver(subject, resolved, one.node));
        // announcer does not take such a VIP over, even if the holder is down.
        let is_refused = holders.iter().any(|holder| holder.blocks_all_nodes());
        let is_cause = is_refused && !may_serve && resolved.accepting().next().is_some();
        for holder in holders {
            let id = subject.findings.add(holder.problem(vip));
            subject.effects.push((id, if is_cause { Verdict::Unreachable } else { Verdict::Unknown }));
        }
        (may_serve || is_refused).then_some(may_serve)
    }

    /// Adds one finding for each kind of failure that nodes have observed on `vips`. Clients can spoof these failures,
    /// so they only ever degrade a Service.
    fn check_handshakes(&self, subject: &mut Subject<'_>, vips: &[IpAddr]) {
        let mut by_progress = BTreeMap::new();
        for (node, failing) in vips.iter().flat_map(|vip| self.nodes.failing_handshakes(*vip)) {
            let number = failing.to.port();
            let is_own = subject.service.ports.iter().any(|port| port.protocol == Protocol::Tcp && port.port == number);
            if is_own && self.port.is_none_or(|assessed| assessed == number) {
                let (_, nodes) = by_progress.entry(failing.progress).or_insert((failing, Vec::new()));
                nodes.push(*node);
            }
        }
        for (example, nodes) in by_progress.values() {
            subject.add_shared(handshakes::describe(self.state, subject.name, nodes, example), Verdict::Degraded);
        }
    }

    /// Returns false if no packets for `vip` reach the cluster.
    fn check_announcement(
        &self,
        subject: &mut Subject<'_>,
        resolved: &ResolvedService<'_>,
        vip: IpAddr,
        health: VipHealth<'_>,
    ) -> bool {
        if health.lacks_route() {
            let other_speakers = self.vips.waiting_nodes(vip, subject.name);
            let may_be_routed = other_speakers.into_iter().any(|node| can_deliver(subject, resolved, node));
            for problem in health.route_problems {
                subject.add_shared(problem, if may_be_routed { Verdict::Unknown } else { Verdict::Unreachable });
            }
            return may_be_routed;
        }
        for problem in health.route_problems {
            subject.add_shared(problem, Verdict::Degraded);
        }
        if health.route == BgpResult::Advertised {
            return true;
        }
        // No client sends ARP requests for such a VIP, so a missing policy does not show that it is unreachable.
        let is_unselected = matches!(
            health.layer2,
            Layer2::Failed(VipFault::Unannounceable(Unannounceable::NoPolicy | Unannounceable::SilentPolicy(_)))
        );
        if health.is_outside && is_unselected {
            subject.add_vip_fault(vip, self.vips.outside_subnets(vip), Verdict::Unknown);
            return true;
        }
        // During the first election, the previous load balancer or the clients' ARP caches may still deliver traffic.
        let is_first_term = self.state.objects.vip_leases.get(&vip).is_some_and(|lease| lease.term == 0);
        if is_first_term && health.layer2 == Layer2::Pending && self.state.leader(vip).node.is_none() {
            subject.add_vip_fault(vip, VipFault::NoLeader, Verdict::Unknown);
            return true;
        }
        // If no node has taken over from a failed leader, that leader's fault is the cause.
        let leader = self.state.leader(vip).node;
        let faults = leader.map(|leader| self.nodes.faults(leader)).unwrap_or_default();
        let is_explained = leader.is_some_and(|leader| self.nodes.has_outage(leader));
        subject.effects.extend(faults);
        if !is_explained && (leader.is_none() || matches!(health.layer2, Layer2::Failed(_))) {
            let fault = match health.layer2 {
                Layer2::Failed(fault) => fault,
                _ => VipFault::NoLeader,
            };
            subject.add_vip_fault(vip, fault, Verdict::Unreachable);
            return false;
        }
        if health.is_outside {
            subject.add_vip_fault(vip, self.vips.outside_subnets(vip), Verdict::Unknown);
        }
        if resolved.needs_service_proxy() {
            let proxy = leader.and_then(|leader| self.nodes.unready_proxy(leader));
            subject.effects.extend(proxy.map(|id| (id, Verdict::Degraded)));
        }
        faults.iter().all(|(_, effect)| *effect != Verdict::Unreachable)
    }

    /// Returns false if no node that receives the connections of a Cilium Gateway can serve any of its ports.
    fn check_envoys(&self, subject: &mut Subject<'_>, resolved: &ResolvedService<'_>, entries: &EntryNodes) -> bool {
        let vip = entries.vip;
        if !resolved.groups.iter().any(|group| group.is_envoy) {
            return true;
        }
        // Connections avoid a node whose Envoy is down, so the receiving nodes alone would not show that fault.
        let all = self.state.membership.heartbeats().keys().map(String::as_str);
        let mut running: Vec<&str> = all.filter(|node| !self.nodes.is_off(node)).collect();
        let is_dsr = resolved.passthrough.is_none();
        let mut receiving = if is_dsr {
            local_proxy::serving_nodes(self.state, vip)
        } else {
            entries.nodes.iter().map(String::as_str).collect()
        };
        receiving.retain(|node| !self.nodes.is_off(node));
        let paths = receiving.iter().flat_map(|node| self.nodes.path_faults(entries, node, is_dsr));
        subject.effects.extend(paths.map(|(id, _)| (id, Verdict::Degraded)));
        let is_served = receiving.is_empty() || receiving.iter().any(|node| gateways::may_serve(self.state, node, vip));
        // Envoy is expected to be absent while a node boots or is drained.
        let is_in_service =
            |node: &str| self.state.objects.nodes.get(node).is_some_and(|node| node.ready && !node.unschedulable);
        running.retain(|node| receiving.contains(node) || is_in_service(node));
        for problem in gateways::faults(self.state, vip, &running) {
            subject.add_shared(problem, if is_served { Verdict::Degraded } else { Verdict::Unreachable });
        }
        is_served || resolved.groups.iter().any(|group| !group.is_envoy)
    }

    /// Returns false if no port has an endpoint that packets can reach from `entries`.
    fn check_endpoints(&self, subject: &mut Subject<'_>, resolved: &ResolvedService<'_>, entries: &EntryNodes) -> bool {
        let (name, service) = (subject.name, subject.service);
        if let Some(absence) = subject.absence.clone() {
            if let Absence::Lost(message) = absence {
                subject.add(ProblemKind::EndpointsLost, message, Verdict::Unreachable);
            }
            return false;
        }
        let (mut is_served, mut unserved) = (service.ports.is_empty(), Vec::new());
        for group in &resolved.groups {
            let first = subject.effects.len();
            let is_dsr = group.passthrough.is_none();
            let mut has_endpoint = false;
            let is_in_maintenance =
                |one: &&ResolvedEndpoint<'_>| one.node.is_some_and(|node| self.nodes.is_in_maintenance(node));
            for endpoint in group.endpoints.iter().filter(|one| !is_in_maintenance(one)) {
                has_endpoint |= self.check_endpoint(subject, endpoint, entries, is_dsr);
            }
            // A drain leaves the pods of DaemonSets on the node. They matter only if there are no others.
            for endpoint in group.endpoints.iter().filter(|one| !has_endpoint && is_in_maintenance(one)) {
                self.check_endpoint(subject, endpoint, entries, is_dsr);
            }
            let effects = &mut subject.effects[first..];
            if has_endpoint {
                let lost = effects.iter_mut().filter(|(_, effect)| *effect == Verdict::Unreachable);
                lost.for_each(|(_, effect)| *effect = Verdict::Degraded);
            } else if effects.is_empty() {
                unserved.push(group);
            }
            is_served |= has_endpoint;
        }
        if let Some(message) = endpoints::on_missing_nodes(self.state, resolved)
            && is_served
        {
            // The pods of a deleted node are gone, but an EndpointSlice without a selector may just have a wrong name.
            subject.add(ProblemKind::EndpointNodeMissing, message, Verdict::Unknown);
        }
        for (kind, message) in endpoints::unserved(self.state, name, Family::of(entries.vip), &unserved) {
            subject.add(kind, message, Verdict::Unreachable);
        }
        is_served
    }

    /// Records the faults on the path to `endpoint`, and returns whether it may receive new connections.
    fn check_endpoint(
        &self,
        subject: &mut Subject<'_>,
        endpoint: &ResolvedEndpoint<'_>,
        entries: &EntryNodes,
        is_dsr: bool,
    ) -> bool {
        let is_usable = endpoint.is_usable();
        let Some(node) = endpoint.node else { return is_usable };
        let paths = self.nodes.path_faults(entries, node, is_dsr).into_iter().filter(|_| is_usable);
        let faults = self.nodes.faults(node).iter().copied().chain(paths);
        let mut is_reachable = true;
        // Kubernetes marks the pods of a failed node as not ready. The cause is still the node.
        for (id, effect) in faults.filter(|(_, effect)| is_usable || *effect == Verdict::Unreachable) {
            is_reachable &= effect != Verdict::Unreachable;
            subject.effects.push((id, effect));
        }
        is_usable && is_reachable
    }
}

/// Whether the service proxy of `node` has an endpoint for the traffic that another load balancer sends there. With
/// `externalTrafficPolicy: Local`, the endpoint must be on that node.
fn can_deliver(subject: &Subject<'_>, resolved: &ResolvedService<'_>, node: &str) -> bool {
    let is_local = subject.service.traffic_policy == TrafficPolicy::Local && !subject.service.is_cilium_proxy();
    !is_local || resolved.accepting().any(|endpoint| endpoint.node == Some(node))
}
