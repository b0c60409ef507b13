//! Which connections firewalls at this node's ports may remember from a time when the node led their VIPs.
//!
//! Such a firewall knows how far a connection had come, for up to five days. If the VIP comes back, it drops the connection's packets. So a node
//! that has lost a VIP, or has just started, asks the others for all connections, and has its firewalls forget them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use crate::{election::VipDecision, state::Moment};

/// Time between two questions: VIPs may be lost one after the other.
const PAUSE: Duration = Duration::from_secs(5);
/// How long a question stands. An agent that is away meanwhile answers when it is back.
const STANDS: Duration = Duration::from_secs(60);

/// TCP connections to one address and port of a VIP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connections {
    pub to: SocketAddr,
    pub clients: Vec<SocketAddr>,
}

impl Connections {
    /// Most clients of one value, so that it fits a datagram.
    pub const MOST_CLIENTS: usize = 50;
}

#[derive(Debug, Default)]
pub struct EarlierLeads {
    /// The VIPs that this node leads, and since when. None: nobody else has led them since its agent started.
    led: BTreeMap<IpAddr, Option<Moment>>,
    asked_at: Option<Moment>,
    /// When it asked for the last time before that.
    asked_before: Option<Moment>,
    /// VIPs were lost since the last question, or it must be asked again for another reason.
    has_lost: bool,
    /// Replies have left without tunnels, so the firewalls have seen half of the connections to the VIPs that this node leads.
    has_replied_directly: bool,
}

impl EarlierLeads {
    /// Of a node that uses no tunnels now.
    #[must_use]
    pub fn without_tunnels() -> Self {
        Self { has_replied_directly: true, ..Self::default() }
    }

    /// Takes an election's result. Returns whether to ask for connections now, anew.
    pub fn update(&mut self, vips: &BTreeMap<IpAddr, VipDecision>, now: Moment) -> bool {
        let led = vips.iter().filter(|(_, decision)| !decision.leader_links.is_empty());
        let is_unseen = self.asked_at.is_some() || self.has_replied_directly;
        let begins_tunnels = self.asked_at.is_none() && self.has_replied_directly;
        // What it leads then is forgotten at this question, and spared at the next.
        let new_since = if begins_tunnels { Moment::default() } else { now };
        let since = |(vip, decision): (&IpAddr, &VipDecision)| {
            let is_new = decision.take_over || is_unseen && !self.led.contains_key(vip);
            (*vip, if is_new { Some(new_since) } else { self.led.get(vip).copied().flatten() })
        };
        let led: BTreeMap<IpAddr, Option<Moment>> = led.map(since).collect();
        self.has_lost |= self.led.keys().any(|vip| !led.contains_key(vip));
        self.led = led;
        let asks = self.asked_at.is_none_or(|at| self.has_lost && now.since(at) >= PAUSE);
        if asks {
            self.asked_before = self.asked_at.replace(now);
            // Nodes change over one by one, so the last of them still pass connections on without tunnels.
            self.has_lost = begins_tunnels;
        }
        asks
    }

    /// Whether the last question still stands.
    #[must_use]
    pub fn asks(&self, now: Moment) -> bool {
        self.asked_at.is_some_and(|at| now.since(at) < STANDS)
    }

    /// When [`Self::update`] or [`Self::asks`] changes by itself.
    #[must_use]
    pub fn next_check(&self, now: Moment) -> Option<Moment> {
        let after = |pause| self.asked_at.map(|at| Moment(at.0 + pause));
        if self.has_lost { after(PAUSE) } else { after(STANDS).filter(|at| *at > now) }
    }

    /// VIPs whose connections the firewalls know well: this node has led them since before the last question but one.
    #[must_use]
    pub fn well_known(&self) -> BTreeSet<IpAddr> {
        let is_known =
            |since: &Option<Moment>| since.is_none_or(|at| self.asked_before.is_some_and(|before| at < before));
        self.led.iter().filter(|(_, since)| is_known(since)).map(|(vip, _)| *vip).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::election::Reason;

    fn at(seconds: u64) -> Moment {
        Moment(Duration::from_secs(seconds))
    }

    fn vip(number: u8) -> IpAddr {
        [192, 0, 2, number].into()
    }

    /// This node leads these VIPs, and has just taken over some of them.
    fn leading(vips: &[(u8, bool)]) -> BTreeMap<IpAddr, VipDecision> {
        let decision = |take_over| VipDecision {
            leader: None,
            term: 1,
            leader_links: ["eth0".to_owned()].into(),
            take_over,
            record: false,
            release: false,
            reason: Reason::HolderStays,
        };
        vips.iter().map(|(number, take_over)| (vip(*number), decision(*take_over))).collect()
    }

    #[test]
    fn a_node_asks_when_it_starts_and_when_it_has_lost_vips_but_not_for_each() {
        let mut leads = EarlierLeads::default();
        assert!(leads.update(&leading(&[(1, false), (2, false), (3, false)]), at(1)) && leads.asks(at(60)));
        assert_eq!(leads.next_check(at(1)), Some(at(61)));
        assert!(!leads.asks(at(61)) && leads.next_check(at(61)).is_none());
        assert!(!leads.update(&leading(&[(1, false), (2, false), (3, false)]), at(70)), "nothing has changed");
        assert!(leads.update(&leading(&[(2, false), (3, false)]), at(80)));
        assert!(!leads.update(&leading(&[(3, false)]), at(81)) && leads.next_check(at(81)) == Some(at(85)));
        assert!(leads.update(&leading(&[(3, false)]), at(85)) && leads.asks(at(90)));
    }

    #[test]
    fn connections_are_left_alone_if_nobody_else_has_led_their_vip() {
        let mut leads = EarlierLeads::default();
        leads.update(&leading(&[(1, false), (2, true)]), at(1));
        assert_eq!(leads.well_known(), [vip(1)].into(), "the other one was taken over from an earlier leader");
        leads.update(&leading(&[(1, false), (2, false), (3, true)]), at(2));
        assert_eq!(leads.well_known(), [vip(1)].into(), "the answers may be on their way");
        leads.update(&leading(&[(2, false), (3, false)]), at(10));
        leads.update(&leading(&[(1, true), (2, false), (3, false)]), at(11));
        assert!(leads.well_known().is_empty(), "the first one was lost");
        leads.update(&leading(&[(1, false), (2, false)]), at(20));
        assert_eq!(
            leads.well_known(),
            [vip(2)].into(),
            "others may have led the first one since the last question but one"
        );
    }

    #[test]
    fn a_node_that_changes_to_tunnels_has_the_connections_of_its_own_vips_forgotten_too() {
        for (mut leads, known) in [(EarlierLeads::default(), 1), (EarlierLeads::without_tunnels(), 0)] {
            assert!(leads.update(&leading(&[(1, false)]), at(1)));
            assert_eq!(leads.well_known().len(), known);
        }
    }

    #[test]
    fn it_asks_once_more_when_all_nodes_have_changed_over_and_spares_its_own_vips_then() {
        let (mut leads, vips) = (EarlierLeads::without_tunnels(), leading(&[(1, false)]));
        assert_eq!([1, 2, 6, 20].map(|seconds| leads.update(&vips, at(seconds))), [true, false, true, false]);
        assert_eq!(leads.well_known(), [vip(1)].into());
    }
}
