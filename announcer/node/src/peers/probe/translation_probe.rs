//! Tests whether a hypervisor translates the packets that nodes forward to each other.
//!
//! A hypervisor that forwards a port to a VIP, and tracks bridged traffic, sees a forwarded packet as a second connection.
//! Its replies would be ambiguous, so conntrack changes the source port (`nf_nat_alloc_null_binding`). This happens only
//! to the addresses and ports of a real connection. The probe therefore borrows those of a handshake that has stalled.
//!
//! Only a peer whose datapath answers gets the probe. A node that has booted without a datapath would treat it as the
//! client's own SYN, and its kernel or service proxy would respond to the client.
//!
//! A client can make this node send one probe for each scan of the flow table, but cannot influence the result.

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::state::NodeName;

use super::{
    frames::ClientPacket,
    outbox::{Outbox, Transport},
    peer::ProbedPeer,
    targets::ProbeTargets,
};

/// Maximum number of peers that receive the probe on each interface. One of the probes may be lost.
const MAX_PEERS: usize = 2;

#[derive(Debug, Default)]
pub(super) struct TranslationProbe {
    tested: Option<ClientPacket>,
    nonces: BTreeSet<u64>,
}

impl TranslationProbe {
    /// Sends the probes, unless [`ProbeTargets::stalled_handshake`] has been tested already.
    pub(super) fn tick(&mut self, targets: &ProbeTargets, peers: &BTreeMap<NodeName, ProbedPeer>, outbox: &mut Outbox) {
        if self.tested == targets.stalled_handshake {
            return;
        }
        let Some(packet) = targets.stalled_handshake else {
            *self = Self::default();
            return;
        };
        let alive = targets.nodes.iter().filter(|(node, _)| peers.get(*node).is_some_and(ProbedPeer::is_alive));
        let alive: Vec<_> = alive.map(|(_, addresses)| addresses).collect();
        if alive.is_empty() {
            return;
        }
        self.tested = Some(packet);
        self.nonces.clear();
        for (link, port) in targets.links.iter().filter(|(_, port)| port.ipv4.is_some()) {
            let addresses = alive.iter().filter_map(|addresses| addresses.get(link));
            for peer in addresses.filter(|peer| !peer.is_routed && peer.ip.is_ipv4()).take(MAX_PEERS) {
                self.nonces.insert(outbox.send_probe(link, port, peer, Transport::ClientPacket(packet)));
            }
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        !self.nonces.is_empty()
    }

    pub(super) fn is_pending(&self, nonce: u64) -> bool {
        self.nonces.contains(&nonce)
    }

    /// Handles an authenticated reply.
    pub(super) fn on_answer(&mut self, nonce: u64) {
        self.nonces.remove(&nonce);
    }
}
