//! The router through which clients reach the VIPs, either with its ARP cache or with ECMP over BGP routes.
//!
//! Clients on the LAN share one such ARP cache, except that every fourth has no entry and sends its own request.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use announcer_core::stable_hash::finalise;
use announcer_schedule::{Fault, NodeId};
use rand::RngExt;

use crate::{lan::ROUTER, world::World};

/// Time after which the router resolves an unconfirmed ARP cache entry again. It is the sum of three Linux timers: the
/// reachable time, the delay before the first probe, and the time for unicast probes.
const ARP_LIFETIME: Duration = Duration::from_secs(38);
/// Interval between ARP requests for an unresolved address.
const ARP_RETRY: Duration = Duration::from_secs(1);
/// The BFD detection time: three intervals of 50 ms.
const BFD_TIMEOUT: Duration = Duration::from_millis(150);
/// Frame loss in percent from which a BFD session counts as down, because at least half of all detection times pass
/// without a packet. With less loss, the model keeps the session up, so the node must withdraw its routes itself.
const BFD_FATAL_LOSS: usize = 80;
/// Time to establish a BGP session once the router and the node's BGP speaker can reach each other.
const CONNECT_TIME: Duration = Duration::from_secs(1);
/// The BGP hold time.
const HOLD_TIME: Duration = Duration::from_secs(9);

#[derive(Debug, Default)]
pub(crate) struct Router {
    /// The node that each VIP resolves to, and the time at which the entry was last confirmed.
    arp_cache: BTreeMap<IpAddr, (NodeId, Duration)>,
    arp_requested: BTreeMap<IpAddr, Duration>,
    sessions: BTreeMap<NodeId, Session>,
}

#[derive(Debug, Default)]
struct Session {
    routes: BTreeSet<IpAddr>,
    /// The last time at which the node's datapath answered a BFD packet.
    answered_at: Duration,
    /// The time at which the session's routes expire unless another KEEPALIVE arrives. It is based on the BGP hold time
    /// or the graceful restart time, whichever is longer.
    expires_at: Duration,
    /// The last time at which the node's BGP speaker was unavailable.
    unreachable_at: Duration,
}

impl Router {
    /// Handles a gratuitous ARP.
    pub(crate) fn on_announcement(&mut self, vip: IpAddr, node: NodeId, now: Duration) {
        self.arp_cache.insert(vip, (node, now));
    }

    pub(crate) fn has_no_routes(&self) -> bool {
        self.sessions.values().all(|session| session.routes.is_empty())
    }

    /// Returns the node in the ARP cache entry for `vip`.
    pub(crate) fn cached(&self, vip: IpAddr) -> Option<NodeId> {
        self.arp_cache.get(&vip).map(|(node, _)| *node)
    }

    /// Marks the ARP cache entry for `vip` as still valid. Called when traffic to the VIP gets a reply.
    pub(crate) fn confirm(&mut self, vip: IpAddr, now: Duration) {
        self.arp_cache.entry(vip).and_modify(|(_, confirmed)| *confirmed = now);
    }
}

impl World {
    /// Returns the node to which the router sends a flow. `flow` is any number that identifies the flow.
    pub(crate) fn next_hop(&mut self, vip: IpAddr, flow: u64) -> Option<NodeId> {
        if self.schedule.lan_clients && flow.is_multiple_of(4) {
            return self.send_arp_request(vip);
        }
        if self.are_clients_cut_off() {
            return None;
        }
        if self.schedule.bgp {
            // Modulo-N hashing moves most flows whenever the set of next hops changes.
            let sessions = self.router.sessions.iter().filter(|(_, session)| session.routes.contains(&vip));
            let mut next_hops = sessions.map(|(node, _)| *node);
            let count = next_hops.clone().count() as u64;
            return next_hops.nth(finalise(flow).checked_rem(count)? as usize);
        }
        let cached = self.router.arp_cache.get(&vip).filter(|(_, confirmed)| self.now - *confirmed < ARP_LIFETIME);
        cached.map(|(node, _)| *node).or_else(|| self.resolve(vip))
    }

    /// Whether the clients are behind a router that is off.
    pub(crate) fn are_clients_cut_off(&self) -> bool {
        !self.schedule.lan_clients && self.faults.has(Fault::RouterDown)
    }

    /// Renews the ARP cache entry for `vip`, and returns its node.
    fn resolve(&mut self, vip: IpAddr) -> Option<NodeId> {
        if self.router.arp_requested.get(&vip).is_some_and(|at| self.now - *at < ARP_RETRY) {
            return None;
        }
        self.router.arp_requested.insert(vip, self.now);
        let node = self.send_arp_request(vip)?;
        self.router.on_announcement(vip, node, self.now);
        Some(node)
    }

    /// Broadcasts an ARP request, and returns the node that replies. If several do, one is chosen at random.
    fn send_arp_request(&mut self, vip: IpAddr) -> Option<NodeId> {
        let replies =
            |node: &NodeId| self.faults.reach_each_other(ROUTER, *node) && self.nodes[*node].answers_arp(vip, self.now);
        let replied: Vec<NodeId> = (0..self.nodes.len()).filter(replies).collect();
        replied.get(self.random.random_range(0..replied.len().max(1))).copied()
    }

    /// Runs BFD and the BGP timers, and receives each speaker's routes.
    pub(crate) fn update_routes(&mut self) {
        let now = self.now;
        for (id, node) in self.nodes.iter().enumerate() {
            let session = self.router.sessions.entry(id).or_default();
            let is_reachable = self.faults.reach_each_other(ROUTER, id) && !self.faults.has(Fault::RouterDown);
            if is_reachable && node.is_forwarding(now) && self.faults.loss_percent(id) < BFD_FATAL_LOSS {
                session.answered_at = now;
            }
            let is_bfd_down = now - session.answered_at > BFD_TIMEOUT;
            match node.running_agent().and_then(|agent| agent.routes()).filter(|_| !is_bfd_down) {
                Some(routes) if is_reachable && now - session.unreachable_at >= CONNECT_TIME => {
                    let restart_time = Duration::from_secs(routes.restart_time.unwrap_or_default().into());
                    session.expires_at = now + HOLD_TIME.max(restart_time);
                    if !session.routes.iter().copied().eq(routes.prefixes.keys().map(ipnet::IpNet::addr)) {
                        session.routes = routes.prefixes.keys().map(ipnet::IpNet::addr).collect();
                    }
                }
                Some(_) => {}
                None => session.unreachable_at = now,
            }
            if is_bfd_down || now > session.expires_at {
                session.routes.clear();
            }
        }
    }
}
