//! Tells the prober which nodes to probe, and which nodes must yield a VIP to this one.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddrV4},
    time::Duration,
};

use announcer_core::{
    forwarding::{Forwarding, Frontend, Reach},
    state::{Moment, NodeName, Protocol, StateEvent},
};

use super::tick::Agent;
use crate::peers::probe::{OwnPort, PeerAddress, ProbeTargets, Prober, Takeover};

/// For how long after the start silence of the other datapaths is normal.
const FIRST_ANSWERS: Duration = Duration::from_secs(30);
/// Most Services by which it is tried what firewalls refuse.
const SERVICES_TRIED: usize = 16;
/// How often the datapath is told that the agent is alive.
const STAMP_INTERVAL: Duration = Duration::from_millis(250);

/// The prober, and what it and the datapath were last told.
pub(super) struct ProbeState {
    prober: Prober,
    /// The keys that sign probes, as they are in the maps.
    keys: [[u64; 2]; 2],
    /// VIPs that this node took over, and from whom.
    takeovers: BTreeMap<IpAddr, Takeover>,
    stamped_at: Option<Moment>,
}

impl ProbeState {
    pub(super) fn new(prober: Prober) -> Self {
        Self { prober, keys: [[0; 2]; 2], takeovers: BTreeMap::new(), stamped_at: None }
    }
}

impl Agent {
    /// Writes a fresh timestamp to the maps, from which peers learn that this node's agent is alive. Also writes the
    /// peers' keys if they have changed.
    pub(super) fn renew_agent_stamp(&mut self, now: Moment) {
        // An agent that cannot program the maps counts as absent.
        let is_due = self.probe_state.stamped_at.is_none_or(|at| now.since(at) >= STAMP_INTERVAL);
        if self.is_programmed && is_due {
            self.probe_state.stamped_at = Some(now);
            self.problems.set("stamp", self.datapath.set_agent_stamp().err());
        }
        let keys = self.peer_tables.handle.probe_keys();
        if keys != self.probe_state.keys {
            match self.datapath.set_peer_keys(keys) {
                Ok(()) => {
                    self.probe_state.keys = keys;
                    self.update_probe_targets();
                }
                Err(error) => self.problems.set("peers' key", Some(error)),
            }
        }
    }

    /// Remembers from which node each VIP is taken over. This must run before the claim replaces the previous leader.
    pub(super) fn record_takeovers(&mut self) {
        let (me, vips) = (&self.settings.node_name, &self.election.vips);
        self.probe_state.takeovers.retain(|vip, takeover| {
            vips.get(vip).is_some_and(|decision| decision.term == takeover.term && !decision.leader_links.is_empty())
        });
        for (vip, decision) in vips.iter().filter(|(_, decision)| decision.take_over) {
            if let Some(from) = self.state.leader(*vip).0.filter(|from| from != me) {
                self.probe_state.takeovers.insert(*vip, Takeover { from: from.into(), term: decision.term });
            }
        }
    }

    /// Since when the node has been silent from which this one has taken a VIP over.
    pub(super) fn former_leader_silent_since(&self, vip: IpAddr) -> Option<Moment> {
        let node: &str = &self.probe_state.takeovers.get(&vip)?.from;
        self.state.datapath_of(node).silent_since.or_else(|| Some(self.state.heartbeats.get(node)?.observed))
    }

    /// Tells the prober which nodes to probe, according to the last forwarding plan.
    pub(super) fn update_probe_targets(&self) {
        let links = self.state.links.values().filter(|link| link.up && link.attached.is_some());
        let mut links: BTreeMap<String, OwnPort> = links
            .map(|link| {
                let (ipv4, link_local) = (link.ipv4(), link.link_local());
                (link.name.clone(), OwnPort { index: link.index, mac: link.mac, ipv4, link_local })
            })
            .collect();
        let nodes = peer_addresses(&self.forwarding, &mut links);
        let gateways = self.state.next_hops.iter().map(|(link, hops)| (link.clone(), hops.keys().copied().collect()));
        // Cilium would take the packets of a trial first.
        let cilium_first = self.election_settings().cilium_first;
        let services = self.forwarding.services.keys().filter(|_| !cilium_first);
        self.probe_state.prober.set_targets(ProbeTargets {
            services: services_to_try(services),
            keys: self.probe_state.keys,
            tunnel_port: self.forwarding.tunnel_port,
            uses_tunnels: self.forwarding.uses_tunnels,
            nodes,
            gateways: gateways.collect(),
            // A living leader yields only to a node that answers in its place.
            takeovers: if self.is_programmed { self.probe_state.takeovers.clone() } else { BTreeMap::new() },
            links,
        });
    }

    /// What it means if the probes get no answer.
    pub(super) fn unheard_problem(&self, now: Moment) -> Option<&'static str> {
        let is_expected =
            self.probe_state.keys != [[0; 2]; 2] && self.programmed_at.is_some_and(|at| now.since(at) > FIRST_ANSWERS);
        (is_expected && self.state.hears_no_datapath(now, |node| self.forwarding.is_on_segment(node))).then_some(
            "no other node's programs answer, so a takeover waits for the Leases: up to 40 s instead of 0.3 s. Check \
             whether a firewall or switch drops frames with EtherType 0x88B5, and the agents' UDP port, between the nodes",
        )
    }

    /// The datapath has yielded a VIP to a node whose claim has a higher term.
    pub(super) fn on_yielded(&mut self, vip: IpAddr, to: Option<String>) {
        let (Some(node), Some(term)) = (to, self.datapath.term_of(vip)) else { return };
        tracing::info!(%vip, to = node, term, "another node took this VIP over");
        self.on_event(StateEvent::LeaderClaimed { vip, node, term });
    }
}

/// Services by which it is tried what firewalls refuse: one for each port, as firewalls open ports and seldom single addresses.
fn services_to_try<'f>(frontends: impl Iterator<Item = &'f Frontend>) -> Vec<SocketAddrV4> {
    let tcp = frontends.filter(|frontend| frontend.protocol == Protocol::Tcp);
    let by_port: BTreeMap<u16, SocketAddrV4> = tcp
        .filter_map(|frontend| match frontend.vip {
            IpAddr::V4(vip) => Some((frontend.port, SocketAddrV4::new(vip, frontend.port))),
            IpAddr::V6(_) => None,
        })
        .collect();
    by_port.into_values().take(SERVICES_TRIED).collect()
}

/// The addresses of the other nodes, by link. Adds links for nodes on other segments, see [`ProbeTargets::links`]. They are asked by IPv4.
fn peer_addresses(
    forwarding: &Forwarding,
    links: &mut BTreeMap<String, OwnPort>,
) -> BTreeMap<NodeName, BTreeMap<String, PeerAddress>> {
    let address = |reach: &Reach| PeerAddress { mac: reach.mac, ip: reach.address, is_routed: reach.remote };
    let mut routed_links = BTreeMap::new();
    let mut nodes = BTreeMap::new();
    for (name, node) in forwarding.nodes.iter().filter(|(_, node)| !node.me) {
        let reached = || node.links.iter().filter_map(|(link, reach)| Some((link, *links.get(link)?, reach)));
        let on_segment = reached().filter(|(.., reach)| !reach.remote);
        let mut addresses: BTreeMap<String, PeerAddress> =
            on_segment.map(|(link, _, reach)| (link.clone(), address(reach))).collect();
        if addresses.is_empty() {
            let routed = reached().filter(|(_, own, reach)| own.ipv4.is_some() && reach.address.is_ipv4());
            for (link, own, reach) in routed {
                let link = format!("{link} by router");
                addresses.insert(link.clone(), address(reach));
                routed_links.insert(link, own);
            }
        }
        if !addresses.is_empty() {
            nodes.insert(name.clone(), addresses);
        }
    }
    links.extend(routed_links);
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_that_many_services_have_does_not_hide_the_others() {
        let frontend = |vip: [u8; 4], port| Frontend { vip: vip.into(), protocol: Protocol::Tcp, port };
        let closed = (1..=100).map(|number| frontend([192, 0, 2, number], 5432));
        let frontends: Vec<Frontend> = closed.chain([frontend([192, 0, 2, 200], 443)]).collect();
        let tried = services_to_try(frontends.iter());
        assert_eq!(tried.iter().map(SocketAddrV4::port).collect::<Vec<_>>(), [443, 5432]);
    }
}
