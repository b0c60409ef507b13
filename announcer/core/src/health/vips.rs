//! Decides whether packets for a VIP reach the cluster, by ARP and NDP or by BGP. The `Announced` condition and the
//! Service's verdict both come from here.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;

use super::{bgp_sessions::BgpSessions, findings::name_some, host_addresses::HostAddresses, mtu};
use crate::{
    address_conflict::describe_conflict,
    bgp::{RouteCheck, RouteStatus, backend_nodes},
    election::{
        announceable::{Announceable, AnnounceableCheck, Unannounceable},
        local_endpoints::serving_nodes,
    },
    problem::{ObjectKind, Problem, ProblemKind},
    state::{
        ClusterState, ConflictingHost, Family, LinkReport, ObjectName, ResolvedService, Resolver,
        segments::is_in_subnet,
    },
};

/// The result of announcing a VIP by ARP or NDP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Layer2<'s> {
    Leader(&'s str),
    /// A failover is in progress, or the nodes are starting.
    Pending,
    /// No node can announce the VIP.
    Failed(VipFault),
}

/// A fault of a VIP. It does not contain the VIP, so VIPs that have the same cause have equal faults.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum VipFault {
    /// Another host uses the address. `is_led` is true if the VIP is announced despite the conflict.
    Conflict { host: ConflictingHost, is_led: bool },
    /// No node can announce the VIP.
    Unannounceable(Unannounceable),
    /// No node announces the VIP yet.
    NoLeader,
    /// The VIP is outside these node subnets, and no BGP advertisement selects it.
    OutsideSubnets(Vec<IpNet>),
}

impl VipFault {
    pub(crate) fn problem(&self, vip: IpAddr) -> Problem {
        let (kind, message) = match self {
            Self::Conflict { host, is_led } => (ProblemKind::AddressConflict, describe_conflict(vip, host, *is_led)),
            Self::Unannounceable(why) => (ProblemKind::NotAnnounced, why.describe(vip)),
            Self::NoLeader => {
                (ProblemKind::NotAnnounced, format!("no node announces {vip} yet; if this persists, check the nodes"))
            }
            Self::OutsideSubnets(subnets) => (
                ProblemKind::OutsideNodeSubnets,
                format!(
                    "{vip} is outside the node subnets ({}) and announcer does not advertise it over BGP, so \
                     clients, and the responses to any egress from it, need a static route or the route of another BGP \
                     speaker; use a pool within these subnets, or select \
                     the Service in a BGPRouteAdvertisement",
                    name_some(subnets.iter())
                ),
            ),
        };
        Problem::new(kind, ObjectKind::Vip.named(vip), message)
    }
}

/// The result of advertising a VIP over BGP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BgpResult {
    Unwanted,
    Advertised,
    Lost,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VipHealth<'s> {
    pub(crate) layer2: Layer2<'s>,
    pub(crate) route: BgpResult,
    /// Why some or all nodes do not advertise the VIP. Never empty if the route is lost.
    pub(crate) route_problems: Vec<Problem>,
    /// Whether the VIP is outside all node subnets, so that clients need a route to it.
    pub(crate) is_outside: bool,
}

impl VipHealth<'_> {
    /// Whether the VIP has lost the BGP route that clients need. A leader does not help outside the node subnets,
    /// because no client sends ARP requests for such a VIP.
    pub(crate) fn lacks_route(&self) -> bool {
        self.route == BgpResult::Lost && (self.is_outside || matches!(self.layer2, Layer2::Failed(_)))
    }
}

#[derive(Debug)]
pub(crate) struct VipCheck<'c, 's> {
    state: &'s ClusterState,
    pub(super) announceable: &'c AnnounceableCheck<'s>,
    pub(super) sessions: BgpSessions<'s>,
    pub(super) host_addresses: HostAddresses<'s>,
    routes: RouteCheck<'s>,
    subnets: BTreeSet<IpNet>,
    uplink_mismatches: Vec<Problem>,
    /// Whether any advertisement is restricted to the nodes with endpoints.
    has_local_advertisement: bool,
}

impl<'c, 's> VipCheck<'c, 's> {
    pub(crate) fn new(state: &'s ClusterState, announceable: &'c AnnounceableCheck<'s>) -> Self {
        let subnets = state.membership.all_links().flat_map(LinkReport::networks).collect();
        let mut entries = state.objects.bgp.advertisements.values().flat_map(|object| &object.services);
        let has_local_advertisement = entries.any(|entry| entry.only_with_endpoints);
        let sessions = BgpSessions::new(state, announceable.now());
        let routes = RouteCheck::new(state, announceable.now());
        let uplink_mismatches = mtu::uplink_mismatches(state);
        let host_addresses = HostAddresses::of(state);
        Self {
            state,
            announceable,
            sessions,
            host_addresses,
            routes,
            subnets,
            uplink_mismatches,
            has_local_advertisement,
        }
    }

    /// Checks `vip` for the Service `name`. The VIP does not have to be allocated to that Service yet.
    pub(crate) fn check(&self, vip: IpAddr, name: &ObjectName) -> VipHealth<'s> {
        let lease = self.state.objects.served_vip_lease(vip);
        let mut services = lease.map(|lease| lease.services.clone()).unwrap_or_default();
        services.insert(name.clone());
        let (route, route_problems) = self.route(vip, &services);
        let is_withheld = lease.is_some_and(|lease| lease.holder.is_none());
        let layer2 = match self.conflict(vip).filter(|_| is_withheld) {
            Some(conflict) => Layer2::Failed(conflict),
            None => match self.announceable.check(vip, &services) {
                Announceable::Yes => self.announceable.leader(vip).map_or(Layer2::Pending, Layer2::Leader),
                Announceable::Unknown => Layer2::Pending,
                Announceable::No(why) => Layer2::Failed(VipFault::Unannounceable(why)),
            },
        };
        let is_outside =
            self.subnets_like(vip).next().is_some() && !self.subnets.iter().any(|net| is_in_subnet(net, vip));
        VipHealth { layer2, route, route_problems, is_outside }
    }

    /// Returns the nodes that receive packets for `vip`. This visits every node.
    ///
    /// A node withdraws its route if a partition separates it from all endpoints. If no route and no leader is left,
    /// the result is therefore the live nodes with a BGP session.
    pub(super) fn entry_nodes(&self, vip: IpAddr, health: &VipHealth<'_>) -> BTreeSet<String> {
        let mut nodes = self.routes.advertisers(vip);
        if let Layer2::Leader(leader) = health.layer2 {
            nodes.insert(leader.to_owned());
        }
        if nodes.is_empty() && health.route == BgpResult::Advertised {
            let membership = &self.state.membership;
            let speakers = membership.reports().filter(|(node, report)| {
                report.has_established_session() && membership.is_alive(node, self.announceable.now())
            });
            nodes.extend(speakers.map(|(node, _)| node.to_owned()));
        }
        nodes
    }

    /// Reports the nodes that receive packets for `vip`, but whose MTU is too small.
    pub(super) fn mtu_mismatches(
        &self,
        vip: IpAddr,
        health: &VipHealth<'_>,
        service: &ResolvedService<'_>,
    ) -> Vec<Problem> {
        match health.layer2 {
            Layer2::Leader(leader) if !health.is_outside => mtu::mismatches(self.state, vip, leader, service),
            _ if health.route == BgpResult::Advertised && !self.uplink_mismatches.is_empty() => {
                let (entries, backends) = (self.routes.advertisers(vip), mtu::backend_nodes(service));
                let is_on_path = |node: &str| entries.contains(node) || backends.contains(node);
                self.uplink_mismatches.iter().filter(|problem| is_on_path(&problem.object.name)).cloned().collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the nodes on which a session for the Service's `vip` waits for the session of another BGP speaker to end.
    pub(super) fn waiting_nodes(&self, vip: IpAddr, name: &ObjectName) -> Vec<&'s str> {
        let sessions = self.routes.session_names(vip, &[name.clone()].into());
        sessions.iter().flat_map(|session| self.sessions.waiting_nodes(session)).copied().collect()
    }

    /// Returns the address conflict that the VIP's Lease records.
    pub(super) fn conflict(&self, vip: IpAddr) -> Option<VipFault> {
        let lease = self.state.objects.served_vip_lease(vip)?;
        Some(VipFault::Conflict { host: lease.conflict.clone()?, is_led: lease.holder.is_some() })
    }

    /// Returns the fault of a VIP that is outside the node subnets and that no BGP advertisement selects.
    pub(super) fn outside_subnets(&self, vip: IpAddr) -> VipFault {
        VipFault::OutsideSubnets(self.subnets_like(vip).copied().collect())
    }

    fn subnets_like(&self, vip: IpAddr) -> impl Iterator<Item = &IpNet> {
        self.subnets.iter().filter(move |net| net.addr().is_ipv4() == vip.is_ipv4())
    }

    fn route(&self, vip: IpAddr, services: &BTreeSet<ObjectName>) -> (BgpResult, Vec<Problem>) {
        let (names, family) = (self.routes.session_names(vip, services), Family::of(vip));
        if names.is_empty() {
            return (BgpResult::Unwanted, Vec::new());
        }
        let mut problems: Vec<Problem> =
            names.iter().flat_map(|name| self.sessions.problems_of(name, family)).cloned().collect();
        if !names.iter().any(|name| self.sessions.carries(name, family)) {
            if problems.is_empty() {
                let why = "no node has an Established BGP session yet; check the BGPClusterConfig's status";
                problems.push(lost_route(vip, why));
            }
            return (BgpResult::Lost, problems);
        }
        let lease = self.state.objects.served_vip_lease(vip);
        let serving = lease.and_then(|lease| serving_nodes(&Resolver::new(self.state).services_on(vip, lease)));
        // The status visits every node, and can only be failing if some nodes cannot advertise the VIP.
        if serving.is_none() && !self.has_local_advertisement {
            return (BgpResult::Advertised, problems);
        }
        let RouteStatus::Failing(why) = self.routes.status(vip, services) else {
            return (BgpResult::Advertised, problems);
        };
        // If a node that could advertise the VIP has a session, the problems of that session are the cause.
        let has_session = backend_nodes(self.state, vip, services)
            .into_iter()
            .flatten()
            .filter(|node| serving.as_ref().is_none_or(|serving| serving.contains(*node)))
            .filter_map(|node| self.state.membership.report_of(node))
            .any(|report| names.iter().any(|name| report.bgp_sessions.contains_key(*name)));
        if has_session && !problems.is_empty() {
            (BgpResult::Lost, problems)
        } else {
            (BgpResult::Lost, vec![lost_route(vip, &why)])
        }
    }
}

fn lost_route(vip: IpAddr, message: &str) -> Problem {
    Problem::new(ProblemKind::NotAnnounced, ObjectKind::Vip.named(vip), message)
}
