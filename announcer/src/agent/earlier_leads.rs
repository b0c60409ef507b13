//! Has the firewalls at this node's ports forget what [`announcer_core::forwarding::earlier_leads`] says, and tells other nodes of the
//! connections that theirs shall forget. Only where nodes use tunnels: elsewhere there are no such firewalls.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv6Addr,
};

use announcer_core::{
    forwarding::earlier_leads::{Connections, EarlierLeads},
    state::{Liveness, Moment},
};
use tracing::info;

use super::tick::Agent;
use crate::l2::{LinkDevice, port_firewall::FirewallMemory};

pub(super) struct PortMemory {
    firewall: FirewallMemory,
    leads: EarlierLeads,
    /// Number of this node's last question.
    question: i64,
    /// The questions that this node has answered, by who asked.
    answered: BTreeMap<String, i64>,
}

impl PortMemory {
    pub(super) fn new(firewall: FirewallMemory) -> Self {
        Self { firewall, leads: EarlierLeads::default(), question: 0, answered: BTreeMap::new() }
    }

    /// The question that stands now.
    pub(super) fn question(&self, now: Moment) -> Option<i64> {
        self.leads.asks(now).then_some(self.question)
    }
}

impl Agent {
    /// After an election: asks for connections if this node has lost VIPs.
    pub(super) fn forget_connections(&mut self, now: Moment) {
        if !self.forwarding.uses_tunnels {
            self.port_memory.leads = EarlierLeads::without_tunnels();
            return self.port_memory.firewall.set(BTreeMap::new(), BTreeSet::new());
        }
        let is_new = self.port_memory.leads.update(&self.election.vips, now);
        if let Some(at) = self.port_memory.leads.next_check(now) {
            self.debounce.when_rested(at);
        }
        let links = self.state.links.values().filter(|link| link.up).map(|link| {
            let device = LinkDevice { index: link.index, mac: link.mac, link_local: Ipv6Addr::UNSPECIFIED };
            (link.name.clone(), device)
        });
        self.port_memory.firewall.set(links.collect(), self.port_memory.leads.well_known());
        if is_new {
            info!(
                "firewalls at this node's ports are to forget the connections to VIPs that other nodes lead or have led"
            );
            self.port_memory.question = jiff::Timestamp::now().as_millisecond();
            self.own_connections().into_iter().for_each(|some| self.port_memory.firewall.forget(some));
        }
    }

    /// Tells the nodes that have asked since the last call.
    pub(super) fn tell_connections(&mut self) {
        let peers = self.state.peering.peers.iter().filter(|(_, peer)| peer.agent == Liveness::Alive);
        let asking =
            peers.filter_map(|(node, peer)| Some((node.clone(), peer.announcement.as_ref()?.asks_for_connections?)));
        let asking: BTreeMap<String, i64> = asking.collect();
        let answered = &self.port_memory.answered;
        if *answered == asking {
            return;
        }
        let new: Vec<String> =
            asking.iter().filter(|(node, at)| answered.get(*node) != Some(at)).map(|(node, _)| node.clone()).collect();
        self.port_memory.answered = asking;
        if !new.is_empty() {
            let connections = self.own_connections();
            self.peer_tables.handle.tell_connections(new, connections);
        }
    }

    /// Those to this node's pods.
    fn own_connections(&mut self) -> Vec<Connections> {
        let connections = self.datapath.connections();
        self.problems.set("connections", connections.as_ref().err());
        connections.unwrap_or_default()
    }
}
