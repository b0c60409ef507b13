//! Distributes node updates: each agent's status report and VIP leadership claims.
//!
//! An agent sends its whole update after each change, and retransmits it until the peer acknowledges it. In a large
//! cluster, changes that follow each other quickly are sent together. Otherwise, a failure of many nodes would make every
//! node send every peer one update for each of them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use announcer_core::state::{Moment, NodeName, NodeUpdate};
use serde::{Deserialize, Serialize};

use super::message::PeerMessage;

/// Retransmission interval for unacknowledged node updates.
const RESEND_AFTER: Duration = Duration::from_millis(200);

/// Maximum number of peers up to which every change is sent immediately.
const MAX_UNPACED_PEERS: usize = 16;
/// Each further peer adds this much to the minimum interval between two updates, up to [`RESEND_AFTER`].
const INTERVAL_PER_PEER: Duration = Duration::from_millis(1);

/// A node update with its sequence number. A higher sequence number supersedes a lower one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUpdateMessage {
    pub number: u64,
    /// The JSON-encoded [`NodeUpdate`].
    pub text: Vec<u8>,
}

/// The node updates of this agent and of its peers. A node update is the state that an agent publishes to
/// its peers.
#[derive(Debug, Default)]
pub struct NodeUpdates {
    number: u64,
    text: Vec<u8>,
    peers: BTreeMap<NodeName, AnnouncedPeer>,
}

#[derive(Debug, Default)]
struct AnnouncedPeer {
    /// The highest update sequence number acknowledged by the peer.
    confirmed: u64,
    /// The sequence number of the update that was last sent to the peer, and when it was sent.
    sent: Option<(u64, Moment)>,
    received: Option<(u64, Arc<NodeUpdate>)>,
}

impl AnnouncedPeer {
    /// Returns when the update `number` must be sent to the peer, or `None` if the peer has acknowledged it.
    fn due(&self, number: u64, min_interval: Duration) -> Option<Moment> {
        let after = |(sent, at): (u64, Moment)| at + if sent < number { min_interval } else { RESEND_AFTER };
        (self.confirmed < number).then(|| self.sent.map(after).unwrap_or_default())
    }
}

impl NodeUpdates {
    /// Sets this node's update. If it has changed, it is sent to all peers.
    pub fn set_own(&mut self, text: Vec<u8>) {
        if text != self.text {
            (self.number, self.text) = (self.number + 1, text);
        }
    }

    /// Resets the state that is kept for a peer that has restarted. The peer no longer has this node's update,
    /// and the peer's sequence numbers start over.
    pub fn on_peer_restarted(&mut self, node: &NodeName) {
        self.peers.insert(node.clone(), AnnouncedPeer::default());
    }

    /// Starts sending updates to a peer whose agent has become reachable.
    pub fn on_peer_joined(&mut self, node: &NodeName) {
        self.peers.entry(node.clone()).or_default();
    }

    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.peers.retain(|node, _| keep(node));
    }

    /// Handles a peer's update. Returns the acknowledgement to send, and whether the update is new.
    pub fn on_message(&mut self, node: &NodeName, message: &NodeUpdateMessage) -> (PeerMessage, bool) {
        let peer = self.peers.entry(node.clone()).or_default();
        let is_newer = peer.received.as_ref().is_none_or(|(number, _)| *number < message.number);
        // An update that this version cannot parse is confirmed and ignored.
        let node_update = serde_json::from_slice::<NodeUpdate>(&message.text).ok().filter(|_| is_newer);
        let is_new = node_update.is_some();
        if let Some(node_update) = node_update {
            peer.received = Some((message.number, Arc::new(node_update)));
        }
        (PeerMessage::NodeUpdateReceived(message.number), is_new)
    }

    /// Records a peer's acknowledgement of the update with this sequence number.
    pub fn on_confirmation(&mut self, node: &str, number: u64) {
        if let Some(peer) = self.peers.get_mut(node) {
            peer.confirmed = peer.confirmed.max(number);
        }
    }

    /// Returns the latest update received from a peer.
    #[must_use]
    pub fn of(&self, node: &str) -> Option<Arc<NodeUpdate>> {
        self.peers.get(node)?.received.as_ref().map(|(_, node_update)| Arc::clone(node_update))
    }

    /// Returns the updates to send to live peers now.
    pub fn tick(&mut self, now: Moment, is_alive: impl Fn(&str) -> bool) -> Vec<(NodeName, PeerMessage)> {
        let (min_interval, mut due) = (self.min_interval(), Vec::new());
        for (node, peer) in &mut self.peers {
            if peer.due(self.number, min_interval).is_some_and(|at| at <= now) && is_alive(node) {
                peer.sent = Some((self.number, now));
                let message = NodeUpdateMessage { number: self.number, text: self.text.clone() };
                due.push((node.clone(), PeerMessage::NodeUpdate(message)));
            }
        }
        due
    }

    fn min_interval(&self) -> Duration {
        let further = u32::try_from(self.peers.len().saturating_sub(MAX_UNPACED_PEERS)).unwrap_or(u32::MAX);
        (INTERVAL_PER_PEER * further).min(RESEND_AFTER)
    }

    /// Returns the next deadline for [`Self::tick`]. A peer that comes up may require an earlier call.
    #[must_use]
    pub fn wakes_at(&self, is_alive: impl Fn(&str) -> bool) -> Option<Moment> {
        let min_interval = self.min_interval();
        let due = self.peers.iter().filter_map(|(node, peer)| Some((node, peer.due(self.number, min_interval)?)));
        due.filter(|(node, _)| is_alive(node)).map(|(_, at)| at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Moment {
        Moment(Duration::from_millis(ms))
    }

    #[test]
    fn node_state_update_is_retransmitted_until_peer_acknowledges_it() {
        let (a, b) = (NodeName::from("a"), NodeName::from("b"));
        let (mut here, mut there) = (NodeUpdates::default(), NodeUpdates::default());
        here.on_peer_joined(&b);
        assert!(here.tick(at(0), |_| true).is_empty(), "nothing to announce yet");
        let node_update = NodeUpdate { claims: [([192, 0, 2, 1].into(), 3)].into(), ..NodeUpdate::default() };
        here.set_own(serde_json::to_vec(&node_update).unwrap());
        let sent = here.tick(at(0), |_| true);
        assert_eq!(sent.len(), 1);
        assert!(here.tick(at(199), |_| true).is_empty());
        assert_eq!(here.wakes_at(|_| true), Some(at(200)));
        assert_eq!(here.tick(at(200), |_| true), sent);
        let PeerMessage::NodeUpdate(message) = &sent[0].1 else { panic!("{sent:?}") };
        let (answer, is_new) = there.on_message(&a, message);
        assert!(is_new && !there.on_message(&a, message).1);
        assert_eq!(*there.of("a").unwrap(), node_update);
        let PeerMessage::NodeUpdateReceived(number) = answer else { panic!("{answer:?}") };
        here.on_confirmation("b", number);
        assert!(here.tick(at(900), |_| true).is_empty());
        assert_eq!(here.wakes_at(|_| true), None);
        here.set_own(b"{}".to_vec());
        assert_eq!(here.tick(at(901), |_| true).len(), 1);
        here.on_peer_restarted(&b);
        assert_eq!(here.tick(at(902), |_| true).len(), 1);
    }

    #[test]
    fn burst_of_changes_is_combined_only_in_large_cluster() {
        for (peers, rounds) in [(16, 20), (199, 2)] {
            let mut node_updates = NodeUpdates::default();
            (0..peers).for_each(|peer| node_updates.on_peer_joined(&format!("n{peer}").into()));
            let mut sent = Vec::new();
            for ms in 0..190_u8 {
                node_updates.set_own(vec![ms.min(19)]);
                sent.extend(node_updates.tick(at(ms.into()), |_| true));
            }
            assert_eq!(sent.len(), peers * rounds);
            assert!(matches!(sent.last(), Some((_, PeerMessage::NodeUpdate(last))) if last.text == [19]));
        }
    }

    #[test]
    fn unknown_fields_in_peer_status_message_are_ignored() {
        let mut node_updates = NodeUpdates::default();
        let mut receive = |number, text: &str| {
            node_updates.on_message(&"a".into(), &NodeUpdateMessage { number, text: text.as_bytes().to_vec() }).1
        };
        assert!(receive(1, r#"{"report":{"ready":true,"colour":"red"},"later":1}"#));
        assert!(!receive(2, "no JSON"));
        assert!(node_updates.of("a").unwrap().report.ready);
    }
}
