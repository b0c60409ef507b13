//! Names the first broken link between a client and a pod, in words that say what to do.
//!
//! [`explain`] goes by the cluster's state. The command `announcer explain` asks the rest: what the nodes' programs do with packets, which
//! [`programs`] judges, and what only the LAN can tell, which [`lan`] judges.

mod client;
pub mod connections;
mod endpoints;
pub mod lan;
pub mod programs;
mod target;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, fmt, net::IpAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::{
    address_conflict::describe_conflict,
    bgp::{BgpAnnouncement, announcement},
    election::{
        ElectionSettings,
        announceable::{Announceable, AnnounceableCheck},
    },
    forwarding::tunnels,
    ipam::{IpamSettings, preview::Preview},
    names,
    state::{
        ClusterState, Family, LinkReport, Moment, ObjectName, Protocol, Service, ServicePort,
        overwrites::contested_service,
    },
};

/// What somebody cannot reach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Question {
    pub target: Target,
    /// None: all ports.
    pub port: Option<u16>,
    /// None: any client on the LAN.
    pub client: Option<IpAddr>,
}

impl Question {
    fn is_about(&self, address: IpAddr) -> bool {
        match &self.target {
            Target::Address(ip) => *ip == address,
            Target::Name(_, addresses) => addresses.contains(&address),
            Target::Service(_) => true,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Address(IpAddr),
    Service(ObjectName),
    /// A host name, and the addresses that the DNS has for it.
    Name(String, Vec<IpAddr>),
}

/// A link of the chain from a client to a pod, in the order in which a packet meets them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Link {
    /// The name or address leads to a Service.
    Target,
    /// The Service has an address.
    Address,
    /// A node announces the address.
    Announcement,
    /// The Service has the port.
    Port,
    /// The Service admits the client.
    Client,
    /// The Service has pods that take connections.
    Endpoints,
    /// Nodes reach each other's pods, whatever firewalls at their ports refuse.
    Firewalls,
    /// The pods' nodes take packets as large as the leader's.
    PacketSize,
    /// The programs on the nodes bring packets to a pod.
    Programs,
    /// The LAN learns the leader's MAC.
    Neighbours,
    /// Real connections were opened, to find out.
    Trial,
    /// A pod accepts a connection that came by the LAN.
    Connection,
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Target => "target",
            Self::Address => "address",
            Self::Announcement => "announcement",
            Self::Port => "port",
            Self::Client => "client",
            Self::Endpoints => "pods",
            Self::Firewalls => "firewalls",
            Self::PacketSize => "packet size",
            Self::Programs => "programs",
            Self::Neighbours => "ARP and NDP",
            Self::Trial => "trial",
            Self::Connection => "connection",
        })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Works,
    Broken,
    /// This could not be seen; the text says from where it can be.
    Unseen,
}

/// What is known of one link.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    pub link: Link,
    pub verdict: Verdict,
    /// For people, with the remedy if the link is broken.
    pub text: String,
}

impl Finding {
    fn new(link: Link, verdict: Verdict, text: impl Into<String>) -> Self {
        Self { link, verdict, text: text.into() }
    }

    fn works(link: Link, text: impl Into<String>) -> Self {
        Self::new(link, Verdict::Works, text)
    }

    fn broken(link: Link, text: impl Into<String>) -> Self {
        Self::new(link, Verdict::Broken, text)
    }
}

/// What the cluster's state tells.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Explanation {
    /// In the order of the chain. It ends with the first broken link.
    pub findings: Vec<Finding>,
    /// The addresses that clients use. Empty if the chain is broken.
    pub paths: Vec<Path>,
    /// Addresses that only routers know of, by BGP. They have no path that could be tried.
    pub routed: BTreeSet<IpAddr>,
}

/// A port of an address whose way is whole as far as the cluster's state tells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Path {
    pub vip: IpAddr,
    pub leader: String,
    pub service: ObjectName,
    pub port: ServicePort,
    /// Another host has the address, too, according to the leader. Which one and why, the LAN tells better.
    pub conflict: Option<String>,
    /// Names of the NetworkPolicies that may apply to the Service's pods. None: they are not known.
    pub network_policies: Option<Vec<String>>,
}

/// Follows the chain from a client to a pod. `now`: by the clock of `state`.
#[must_use]
pub fn explain(state: &ClusterState, settings: &IpamSettings, now: Moment, question: &Question) -> Explanation {
    let mut chain = Chain { state, question, findings: Vec::new(), routed: BTreeSet::new() };
    let paths = chain.follow(settings, now).unwrap_or_default();
    Explanation { findings: chain.findings, paths, routed: chain.routed }
}

struct Chain<'a> {
    state: &'a ClusterState,
    question: &'a Question,
    findings: Vec<Finding>,
    routed: BTreeSet<IpAddr>,
}

/// The chain is broken; the last finding says where.
struct Broken;

impl<'a> Chain<'a> {
    fn works(&mut self, link: Link, text: impl Into<String>) {
        self.findings.push(Finding::works(link, text));
    }

    fn broken<T>(&mut self, link: Link, text: impl Into<String>) -> Result<T, Broken> {
        self.findings.push(Finding::broken(link, text));
        Err(Broken)
    }

    fn follow(&mut self, settings: &IpamSettings, now: Moment) -> Result<Vec<Path>, Broken> {
        let services = match target::services(self.state, self.question) {
            Ok((text, services)) => {
                self.works(Link::Target, text);
                services
            }
            Err(text) => return self.broken(Link::Target, text),
        };
        let services = self.with_port(&services)?;
        let mut paths = Vec::new();
        for (name, service) in self.owners(services) {
            paths.extend(self.of_service(name, service, settings, now)?);
        }
        let refused = tunnels::refused(self.state, now);
        if refused.refuses() {
            if !tunnels::are_used(self.state, now) {
                return self.broken(Link::Firewalls, format!("The {}.", tunnels::missing(refused)));
            }
            let text = format!("Nodes go round firewalls at their ports, which refuse {}.", refused.refused());
            self.works(Link::Firewalls, text);
        }
        if let Some(text) = endpoints::smaller_mtu(self.state, &paths) {
            return self.broken(Link::PacketSize, text);
        }
        Ok(paths)
    }

    /// Anybody can write an address into `externalIPs`. Such a Service counts only if nobody was given the address.
    fn owners(&self, mut services: Vec<Named<'a>>) -> Vec<Named<'a>> {
        let is_given =
            |(_, service): &Named<'_>| service.ingress.iter().any(|ingress| self.question.is_about(ingress.ip));
        if services.iter().any(is_given) {
            services.retain(is_given);
        }
        services
    }

    /// The ways to each port that the question is about.
    fn of_service(
        &mut self,
        name: &ObjectName,
        service: &Service,
        settings: &IpamSettings,
        now: Moment,
    ) -> Result<Vec<Path>, Broken> {
        let addresses = self.addresses(name, service, settings, now)?;
        let ports = service.ports.iter().filter(|port| self.question.port.is_none_or(|wanted| port.port == wanted));
        let mut ports: Vec<&ServicePort> = ports.collect();
        // TCP can be tried.
        ports.sort_by_key(|port| port.protocol != Protocol::Tcp);
        let mut paths = Vec::new();
        for vip in &addresses {
            // What only routers know of cannot be asked on the LAN.
            let Some(leader) = self.announced(*vip, name, service, now)? else { continue };
            let conflict = self.state.vip_leases.get(vip).and_then(|lease| lease.conflict.as_ref());
            let conflict = conflict.map(|host| format!("{}.", describe_conflict(*vip, host, true)));
            let path = |port: &&ServicePort| Path {
                vip: *vip,
                leader: leader.clone(),
                service: name.clone(),
                port: (*port).clone(),
                conflict: conflict.clone(),
                network_policies: None,
            };
            paths.extend(ports.iter().map(path));
        }
        self.admits(name, service, &addresses)?;
        match endpoints::judge(self.state, (name, service), &ports, &addresses) {
            Ok(text) => self.works(Link::Endpoints, text),
            Err(text) => return self.broken(Link::Endpoints, text),
        }
        Ok(paths)
    }

    /// Of Services that share an address, those that have the port.
    fn with_port(&mut self, services: &[Named<'a>]) -> Result<Vec<Named<'a>>, Broken> {
        let Some(port) = self.question.port else { return Ok(services.to_vec()) };
        let having: Vec<_> = services
            .iter()
            .filter(|(_, service)| service.ports.iter().any(|candidate| candidate.port == port))
            .copied()
            .collect();
        if having.is_empty() {
            let ports = |(name, service): &Named<'_>| {
                let ports: BTreeSet<u16> = service.ports.iter().map(|port| port.port).collect();
                format!("{name} has {}", join(ports))
            };
            let theirs: Vec<String> = services.iter().map(ports).collect();
            return self.broken(Link::Port, format!("Nobody serves port {port}: {}.", theirs.join("; ")));
        }
        Ok(having)
    }

    /// The Service's addresses that the question is about.
    fn addresses(
        &mut self,
        name: &ObjectName,
        service: &Service,
        settings: &IpamSettings,
        now: Moment,
    ) -> Result<Vec<IpAddr>, Broken> {
        if !service.load_balancer && service.external_ips.is_empty() {
            let of_gateway = service.labels.contains_key(GATEWAY_LABEL) || name.name.starts_with("cilium-gateway-");
            let remedy = if of_gateway {
                "look at the service type that its GatewayClass asks for (Cilium: a CiliumGatewayClassConfig)"
            } else {
                "set `type: LoadBalancer`"
            };
            return self.broken(
                Link::Address,
                format!("{name} is not of type LoadBalancer, so it gets no address: {remedy}."),
            );
        }
        let contested = contested_service(name);
        if self.state.allocator_report().is_some_and(|report| report.problems.contains(&contested)) {
            return self.broken(Link::Address, format!("{name} keeps no address, as {contested}."));
        }
        let unmet = || Preview::new(self.state, settings).services.remove(name).and_then(|service| service.unmet);
        let shown = service.ingress.iter().map(|ingress| ingress.ip).chain(service.external_ips.iter().copied());
        let all: Vec<IpAddr> = shown.collect();
        if all.is_empty() {
            let why = condition(service, names::CONDITION_IPAM, false).map(str::to_owned);
            // The status shows an address once a node has asked the LAN for it.
            let unasked = || {
                let (vip, lease) = self.state.vip_leases.iter().find(|(_, lease)| lease.services.contains(name))?;
                AnnounceableCheck::new(self.state, now, &ElectionSettings::default())
                    .obstacles_now(*vip, &lease.services)
            };
            let why = unmet().map(|unmet| unmet.message).or(why).or_else(unasked).unwrap_or_else(|| {
                "the allocator has not given it one yet; `announcer status` says whether there is an allocator"
                    .to_owned()
            });
            return self.broken(Link::Address, format!("{name} has no address: {why}."));
        }
        let others = |ip: &IpAddr| {
            let owners = &self.state.vip_leases.get(ip)?.services;
            (!owners.is_empty() && !owners.contains(name)).then(|| (*ip, join(owners)))
        };
        if let Some((external, owners)) = service.external_ips.iter().find_map(others) {
            let text = format!(
                "{external} of {name} stands in `spec.externalIPs`, but belongs to {owners}: take it out there, and let {name} have an address of \
                 a pool."
            );
            return self.broken(Link::Address, text);
        }
        let is_foreign = |ip: &&IpAddr| !self.state.vip_leases.contains_key(ip);
        if let Some(external) = service.external_ips.iter().find(is_foreign) {
            let text = format!(
                "{external} of {name} stands in `spec.externalIPs`, which no policy announces: set `externalIPs: true` in an \
                 L2AnnouncementPolicy, or let the Service have an address of a pool."
            );
            return self.broken(Link::Address, text);
        }
        if let Some(foreign) = all.iter().find(is_foreign) {
            let text = format!(
                "{foreign} of {name} was not given by announcer, so no node announces it: another load balancer has written it \
                 there (k3s' ServiceLB, MetalLB, Cilium); leave the Service to that one, or switch that one off."
            );
            return self.broken(Link::Address, text);
        }
        let mut asked: Vec<IpAddr> = all.into_iter().filter(|ip| self.question.is_about(*ip)).collect();
        // A client uses the addresses of its own family.
        let is_usable = |ip: &IpAddr| self.question.client.is_none_or(|client| client.is_ipv4() == ip.is_ipv4());
        if asked.iter().any(is_usable) {
            asked.retain(is_usable);
        }
        self.works(Link::Address, format!("{name} has {}.", join(&asked)));
        Ok(asked)
    }

    /// The node that leads the address. None: nobody does, and routers know the way by BGP.
    fn announced(
        &mut self,
        vip: IpAddr,
        name: &ObjectName,
        service: &Service,
        now: Moment,
    ) -> Result<Option<String>, Broken> {
        let lease = self.state.vip_leases.get(&vip);
        let leader = self.state.leader(vip).0.map(ToString::to_string);
        let services = lease.map(|lease| lease.services.clone()).unwrap_or_else(|| [name.clone()].into());
        if let (None, BgpAnnouncement::By(nodes)) = (&leader, announcement(self.state, vip, &services)) {
            self.works(Link::Announcement, format!("Routers learn the way to {vip} from {}.", join(nodes)));
            self.routed.insert(vip);
            return Ok(None);
        }
        if let Some(host) = lease.and_then(|lease| lease.conflict.as_ref()).filter(|_| leader.is_none()) {
            return self.broken(Link::Announcement, format!("{}.", describe_conflict(vip, host, false)));
        }
        // The allocator has watched the nodes for longer than this command.
        if let Some(why) = condition(service, names::CONDITION_ANNOUNCED, false).filter(|_| leader.is_none()) {
            return self.broken(Link::Announcement, format!("{}.", why.trim_end_matches('.')));
        }
        let check = AnnounceableCheck::new(self.state, now, &ElectionSettings::default());
        if let Announceable::No(why) = check.check(vip, &services) {
            return self.broken(Link::Announcement, format!("{}.", why.trim_end_matches('.')));
        }
        match leader {
            Some(leader) => {
                let finding = self
                    .outside(vip, &leader, &services)
                    .unwrap_or_else(|| Finding::works(Link::Announcement, format!("{leader} announces {vip}.")));
                let is_broken = finding.verdict == Verdict::Broken;
                self.findings.push(finding);
                if is_broken { Err(Broken) } else { Ok(Some(leader)) }
            }
            None => {
                let text = match check.obstacles_now(vip, &services) {
                    Some(obstacles) => format!("{obstacles}."),
                    None => format!(
                        "No node announces {vip} yet. If this lasts, `announcer status` says which node has a problem."
                    ),
                };
                self.broken(Link::Announcement, text)
            }
        }
    }

    /// Says so if an address is in no node's network. Then only routers can bring packets for it to the nodes. Unless they learn the way by
    /// BGP, nobody here knows whether they do.
    fn outside(&self, vip: IpAddr, leader: &str, services: &BTreeSet<ObjectName>) -> Option<Finding> {
        let networks = outside(self.state, vip)?;
        let (verdict, text) = match announcement(self.state, vip, services) {
            BgpAnnouncement::By(nodes) => {
                (Verdict::Works, format!("Routers learn the way to {vip} from {}.", join(nodes)))
            }
            BgpAnnouncement::Failing(why) => {
                (Verdict::Broken, format!("Routers do not learn the way to {vip}: {why}."))
            }
            BgpAnnouncement::Unwanted if !self.state.bgp.clusters.is_empty() => {
                let text = format!(
                    "{vip} is in none of your nodes' networks ({}), and no router is told of it by BGP. Unless a router has a static route for it: \
                     a BGPServiceAdvertisement must select the Service, and the BGPPeerConfig must exist and have {} in `families`.",
                    join(&networks),
                    Family::of(vip)
                );
                (Verdict::Unseen, text)
            }
            BgpAnnouncement::Unwanted => {
                let text = format!(
                    "{leader} announces {vip}, which is in none of your nodes' networks ({}): clients reach it only if their router has a \
                     route for it into that LAN. Add one, or use a pool from these networks.",
                    join(&networks)
                );
                (Verdict::Unseen, text)
            }
        };
        Some(Finding::new(Link::Announcement, verdict, text))
    }
}

/// The nodes' networks, if an address is in none of them.
fn outside(state: &ClusterState, vip: IpAddr) -> Option<BTreeSet<IpNet>> {
    let links = state.heartbeats.values().flat_map(|heartbeat| &heartbeat.report.links);
    let networks = links.flat_map(LinkReport::networks).filter(|net| net.addr().is_ipv4() == vip.is_ipv4());
    let networks: BTreeSet<IpNet> = networks.collect();
    (!networks.is_empty() && networks.iter().all(|net| !net.contains(&vip))).then_some(networks)
}

type Named<'a> = (&'a ObjectName, &'a Service);

/// Label of the Services that belong to a Gateway (Gateway API, GEP-1762).
const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";

/// The message of one of the Service's conditions, if it has this status.
fn condition<'s>(service: &'s Service, kind: &str, status: bool) -> Option<&'s str> {
    let found = service.conditions.iter().find(|condition| condition.kind == kind && condition.status == status);
    found.map(|condition| condition.message.as_str())
}

/// "a", "a and b", "a, b and c".
fn join<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    match items.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => items.concat(),
    }
}
