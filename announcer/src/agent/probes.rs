//! Configures the prober: which nodes to probe, and which nodes must yield a VIP to this one.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddrV4},
    time::Duration,
};

use announcer_core::problem::ProblemKind;
use announcer_core::{
    forwarding::{Forwarding, Frontend, Reach},
    state::{Moment, NodeName, Protocol, StateEvent},
};

use super::tick::Agent;
use crate::peers::probe::{OwnPort, PeerAddress, ProbeTargets, Prober, Takeover};

/// Grace period after startup during which unanswered probes are not reported.
const PROBE_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Maximum number of Services used for hypervisor firewall detection.
const MAX_FIREWALL_TEST_SERVICES: usize = 16;
/// Interval between updates of the agent's liveness timestamp in the datapath.
const STAMP_INTERVAL: Duration = Duration::from_millis(250);

/// The liveness prober, and the probe configuration that was last sent to the prober and to the datapath.
pub(super) struct ProbeState {
    prober: Prober,
    /// The probe authentication keys that are currently in the BPF maps.
    keys: [[u64; 2]; 2],
    /// VIPs that this node took over, with their previous leaders.
    takeovers: BTreeMap<IpAddr, Takeover>,
    stamped_at: Option<Moment>,
}

impl ProbeState {
    pub(super) fn new(prober: Prober) -> Self {
        Self { prober, keys: [[0; 2]; 2], takeovers: BTreeMap::new(), stamped_at: None }
    }
}

impl Agent {
    /// Updates the agent's liveness timestamp in the BPF maps, so that peers can tell that the agent is running. Also
    /// updates the probe authentication keys if they have changed.
    pub(super) fn renew_agent_stamp(&mut self, now: Moment) {
        // An agent that cannot program the maps counts as absent.
        let is_due = self.probe_state.stamped_at.is_none_or(|at| now.since(at) >= STAMP_INTERVAL);
        if self.is_programmed && is_due {
            self.probe_state.stamped_at = Some(now);
            self.problems.set(ProblemKind::TimestampUpdateFailed, self.datapath.set_agent_stamp().err());
        }
        let keys = self.peer_tables.handle.probe_keys();
        if keys != self.probe_state.keys {
            match self.datapath.set_peer_keys(keys) {
                Ok(()) => {
                    self.probe_state.keys = keys;
                    self.update_probe_targets();
                }
                Err(error) => self.problems.set(ProblemKind::PeerKeyUpdateFailed, Some(error)),
            }
        }
    }

    /// Records the previous leader of each VIP that this node takes over. This must run before the new claim replaces
    /// the previous leader in the cluster state.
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

    /// Returns when the VIP's previous leader stopped responding, or `None` if this node did not take over the VIP.
    pub(super) fn former_leader_silent_since(&self, vip: IpAddr) -> Option<Moment> {
        let node: &str = &self.probe_state.takeovers.get(&vip)?.from;
        self.state.datapath_of(node).silent_since.or_else(|| Some(self.state.heartbeats.get(node)?.observed))
    }

    /// Updates the prober's targets from the latest forwarding plan.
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
        // Cilium would intercept the firewall detection packets.
        let cilium_first = self.election_settings().cilium_first;
        let services = self.forwarding.services.keys().filter(|_| !cilium_first);
        self.probe_state.prober.set_targets(ProbeTargets {
            services: services_to_try(services),
            keys: self.probe_state.keys,
            tunnel_port: self.forwarding.tunnel_port,
            uses_tunnels: self.forwarding.uses_tunnels,
            nodes,
            gateways: gateways.collect(),
            // A live leader must yield only to a node whose datapath is ready to replace it.
            takeovers: if self.is_programmed { self.probe_state.takeovers.clone() } else { BTreeMap::new() },
            links,
        });
    }

    /// Returns a warning if no other node answers liveness probes.
    pub(super) fn unanswered_probes_problem(&self, now: Moment) -> Option<&'static str> {
        let is_expected = self.probe_state.keys != [[0; 2]; 2]
            && self.programmed_at.is_some_and(|at| now.since(at) > PROBE_GRACE_PERIOD);
        (is_expected && self.state.reaches_no_datapath(now, |node| self.forwarding.is_on_segment(node))).then_some(
            "no other node answers liveness probes, so failover relies on Leases and takes up to 40 s instead of \
             0.3 s; check that firewalls and switches allow EtherType 0x88B5 and the agents' UDP port between \
             nodes",
        )
    }

    /// Handles the datapath's notification that it has given up a VIP to a node with a higher election term.
    pub(super) fn on_yielded(&mut self, vip: IpAddr, to: Option<String>) {
        let (Some(node), Some(term)) = (to, self.datapath.term_of(vip)) else { return };
        tracing::info!(%vip, to = node, term, "another node took over this VIP");
        self.on_event(StateEvent::LeaderClaimed { vip, node, term });
    }
}

/// Selects the Services for firewall detection: one per port, because firewall rules usually match ports, not
/// addresses.
fn services_to_try<'f>(frontends: impl Iterator<Item = &'f Frontend>) -> Vec<SocketAddrV4> {
    let tcp = frontends.filter(|frontend| frontend.protocol == Protocol::Tcp);
    let by_port: BTreeMap<u16, SocketAddrV4> = tcp
        .filter_map(|frontend| match frontend.vip {
            IpAddr::V4(vip) => Some((frontend.port, SocketAddrV4::new(vip, frontend.port))),
            IpAddr::V6(_) => None,
        })
        .collect();
    by_port.into_values().take(MAX_FIREWALL_TEST_SERVICES).collect()
}

/// Returns the other nodes' addresses, by interface. Nodes on other L2 segments are probed over IPv4, through extra
/// entries that this function adds to `links` (see [`ProbeTargets::links`]).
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
    fn firewall_detection_selects_one_service_per_port() {
        let frontend = |vip: [u8; 4], port| Frontend { vip: vip.into(), protocol: Protocol::Tcp, port };
        let closed = (1..=100).map(|number| frontend([192, 0, 2, number], 5432));
        let frontends: Vec<Frontend> = closed.chain([frontend([192, 0, 2, 200], 443)]).collect();
        let tried = services_to_try(frontends.iter());
        assert_eq!(tried.iter().map(SocketAddrV4::port).collect::<Vec<_>>(), [443, 5432]);
    }
}
