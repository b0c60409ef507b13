//! Distributes node announcements: each agent's status report and VIP leadership claims.
//!
//! An agent sends its whole announcement after each change, and retransmits it until the peer acknowledges it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use announcer_core::state::{Moment, NodeAnnouncement, NodeName};
use serde::{Deserialize, Serialize};

use super::message::PeerMessage;

/// Retransmission interval for unacknowledged node announcements.
const RESEND_AFTER: Duration = Duration::from_millis(200);

/// A node announcement with its sequence number. A higher sequence number supersedes a lower one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AnnouncementMessage {
    pub number: u64,
    /// The JSON-encoded [`NodeAnnouncement`].
    pub text: Vec<u8>,
}

/// The node announcements of this agent and of its peers. A node announcement is the state that an agent publishes to
/// its peers.
#[derive(Debug, Default)]
pub struct Announcements {
    number: u64,
    text: Vec<u8>,
    peers: BTreeMap<NodeName, AnnouncedPeer>,
}

#[derive(Debug, Default)]
struct AnnouncedPeer {
    /// The highest announcement sequence number acknowledged by the peer.
    confirmed: u64,
    sent_at: Option<Moment>,
    received: Option<(u64, Arc<NodeAnnouncement>)>,
}

impl Announcements {
    /// Sets this node's announcement. If it has changed, it is sent to all peers.
    pub fn set_own(&mut self, text: Vec<u8>) {
        if text != self.text {
            (self.number, self.text) = (self.number + 1, text);
            self.peers.values_mut().for_each(|peer| peer.sent_at = None);
        }
    }

    /// Resets the state that is kept for a peer that has restarted. The peer no longer has this node's announcement,
    /// and the peer's sequence numbers start over.
    pub fn on_peer_restarted(&mut self, node: &NodeName) {
        self.peers.insert(node.clone(), AnnouncedPeer::default());
    }

    pub fn retain(&mut self, keep: impl Fn(&str) -> bool) {
        self.peers.retain(|node, _| keep(node));
    }

    /// Handles a peer's announcement. Returns the acknowledgement to send, and whether the announcement is new.
    pub fn on_message(&mut self, node: &NodeName, message: &AnnouncementMessage) -> (PeerMessage, bool) {
        let peer = self.peers.entry(node.clone()).or_default();
        let is_newer = peer.received.as_ref().is_none_or(|(number, _)| *number < message.number);
        // An announcement that this version cannot parse is confirmed and ignored.
        let announcement = serde_json::from_slice::<NodeAnnouncement>(&message.text).ok().filter(|_| is_newer);
        let is_new = announcement.is_some();
        if let Some(announcement) = announcement {
            peer.received = Some((message.number, Arc::new(announcement)));
        }
        (PeerMessage::AnnouncementReceived(message.number), is_new)
    }

    /// Records a peer's acknowledgement of the announcement with this sequence number.
    pub fn on_confirmation(&mut self, node: &str, number: u64) {
        if let Some(peer) = self.peers.get_mut(node) {
            peer.confirmed = peer.confirmed.max(number);
        }
    }

    /// Returns the latest announcement received from a peer.
    #[must_use]
    pub fn of(&self, node: &str) -> Option<Arc<NodeAnnouncement>> {
        self.peers.get(node)?.received.as_ref().map(|(_, announcement)| Arc::clone(announcement))
    }

    /// Returns the announcements to send to live peers now.
    pub fn tick<'a>(&mut self, now: Moment, alive: impl Iterator<Item = &'a NodeName>) -> Vec<(NodeName, PeerMessage)> {
        let mut due = Vec::new();
        for node in alive {
            let peer = self.peers.entry(node.clone()).or_default();
            if peer.confirmed < self.number && peer.sent_at.is_none_or(|at| now.since(at) >= RESEND_AFTER) {
                peer.sent_at = Some(now);
                let message = AnnouncementMessage { number: self.number, text: self.text.clone() };
                due.push((node.clone(), PeerMessage::Announcement(message)));
            }
        }
        due
    }

    /// Returns the next deadline for [`Self::tick`]. A peer that comes up may require an earlier call.
    #[must_use]
    pub fn wakes_at(&self, is_alive: impl Fn(&str) -> bool) -> Option<Moment> {
        let unconfirmed = self.peers.iter().filter(|(node, peer)| peer.confirmed < self.number && is_alive(node));
        unconfirmed.map(|(_, peer)| peer.sent_at.map_or(Moment::default(), |at| Moment(at.0 + RESEND_AFTER))).min()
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
        let (mut here, mut there) = (Announcements::default(), Announcements::default());
        assert!(here.tick(at(0), [&b].into_iter()).is_empty(), "nothing to announce yet");
        let announcement =
            NodeAnnouncement { claims: [([192, 0, 2, 1].into(), 3)].into(), ..NodeAnnouncement::default() };
        here.set_own(serde_json::to_vec(&announcement).unwrap());
        let sent = here.tick(at(0), [&b].into_iter());
        assert_eq!(sent.len(), 1);
        assert!(here.tick(at(199), [&b].into_iter()).is_empty());
        assert_eq!(here.wakes_at(|_| true), Some(at(200)));
        assert_eq!(here.tick(at(200), [&b].into_iter()), sent);
        let PeerMessage::Announcement(message) = &sent[0].1 else { panic!("{sent:?}") };
        let (answer, is_new) = there.on_message(&a, message);
        assert!(is_new && !there.on_message(&a, message).1);
        assert_eq!(*there.of("a").unwrap(), announcement);
        let PeerMessage::AnnouncementReceived(number) = answer else { panic!("{answer:?}") };
        here.on_confirmation("b", number);
        assert!(here.tick(at(900), [&b].into_iter()).is_empty());
        assert_eq!(here.wakes_at(|_| true), None);
        here.set_own(b"{}".to_vec());
        assert_eq!(here.tick(at(901), [&b].into_iter()).len(), 1);
        here.on_peer_restarted(&b);
        assert_eq!(here.tick(at(902), [&b].into_iter()).len(), 1);
    }

    #[test]
    fn unknown_fields_in_peer_status_message_are_ignored() {
        let mut announcements = Announcements::default();
        let mut receive = |number, text: &str| {
            announcements.on_message(&"a".into(), &AnnouncementMessage { number, text: text.as_bytes().to_vec() }).1
        };
        assert!(receive(1, r#"{"report":{"ready":true,"colour":"red"},"later":1}"#));
        assert!(!receive(2, "no JSON"));
        assert!(announcements.of("a").unwrap().report.ready);
    }
}
