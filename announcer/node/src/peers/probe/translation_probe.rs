//! Tests whether a hypervisor translates the packets that nodes forward to each other.
//!
//! A hypervisor that forwards a port to a VIP, and tracks bridged traffic, sees a forwarded packet as a second connection.
//! Its replies would be ambiguous, so conntrack changes the source port (`nf_nat_alloc_null_binding`). This happens only
//! to the addresses and ports of a real connection. The probe therefore borrows those of a handshake that has stalled.
//!
//! Only a peer whose datapath answers gets the probe. A node that has booted without a datapath would treat it as the
//! client's own SYN, and its kernel or service proxy would respond to the client.
//!
//! The probe leaves a conntrack entry in state `SYN_SENT` on the peer's hypervisor. If the VIP then failed over to that
//! peer, a stateful firewall would drop the client's packets as invalid until the entry expires. Such a firewall also
//! causes stalled handshakes. The probe therefore waits for [`FirewallTrials::permit_client_probe`].
//!
//! A client can trigger one firewall test and one probe for each scan of the flow table, but cannot influence the
//! results.

use std::collections::{BTreeMap, BTreeSet};

use announcer_core::state::{Moment, NodeName};

use super::{
    firewall_trial::FirewallTrials,
    outbox::{Outbox, Transport},
    peer::ProbedPeer,
    targets::{InterfaceId, ProbeTargets},
};

/// Maximum number of peers that receive the probe on each interface. One of the probes may be lost.
const MAX_PEERS: usize = 2;

/// The probes for the current [`ProbeTargets::stalled_handshake`].
#[derive(Debug, Default)]
pub(super) struct TranslationProbe {
    tested: BTreeSet<InterfaceId>,
    nonces: BTreeSet<u64>,
}

impl TranslationProbe {
    /// Sends the probes once on each interface.
    pub(super) fn tick(
        &mut self,
        targets: &ProbeTargets,
        peers: &BTreeMap<NodeName, ProbedPeer>,
        trials: &FirewallTrials,
        now: Moment,
        outbox: &mut Outbox,
    ) {
        let Some(packet) = targets.stalled_handshake else { return };
        for (link, port) in targets.links.iter().filter(|(_, port)| port.ipv4.is_some()) {
            if self.tested.contains(link) || !trials.permit_client_probe(link, now) {
                continue;
            }
            let alive = targets.nodes.iter().filter(|(node, _)| peers.get(*node).is_some_and(ProbedPeer::is_alive));
            let addresses = alive.filter_map(|(_, addresses)| addresses.get(link));
            for peer in addresses.filter(|peer| !peer.is_routed && peer.ip.is_ipv4()).take(MAX_PEERS) {
                self.nonces.insert(outbox.send_probe(link, port, peer, Transport::ClientPacket(packet)));
                self.tested.insert(link.clone());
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
