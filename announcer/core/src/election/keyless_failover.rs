//! Failover from an unresponsive node when the agents have no peer key.
//!
//! If only that node's agent has failed, its datapath still answers for the VIPs, and this node cannot send it a yield
//! request without the key. The datapath also yields to gratuitous ARP and unsolicited Neighbor Advertisements, but
//! only for 10 s at a time. This node therefore repeats them until the other agent returns or its datapath timeout
//! expires.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use super::{Election, Reason};
use crate::state::{ClusterState, Moment};

/// The VIPs that this node took over while the agents had no key to authenticate messages to each other. Each entry
/// holds the former leader and the time of the failover.
#[derive(Debug, Default)]
pub struct KeylessFailovers(BTreeMap<IpAddr, (String, Moment)>);

impl KeylessFailovers {
    /// Returns the VIPs whose gratuitous ARP or Neighbor Advertisement must be repeated.
    ///
    /// Call this method before the failovers in `election` are applied to `state`, while `state` still lists the former
    /// leaders. `vips` are those that have just been planned. `datapath_timeout` is how long a datapath keeps
    /// forwarding without its agent.
    pub fn update(
        &mut self,
        election: &Election,
        vips: &BTreeSet<IpAddr>,
        state: &ClusterState,
        datapath_timeout: Duration,
        now: Moment,
    ) -> BTreeSet<IpAddr> {
        if state.membership.peering().error.is_none() {
            self.0.clear();
            return BTreeSet::new();
        }
        for (vip, decision) in election.of(vips) {
            if decision.take_over.is_ok()
                && decision.reason == Reason::LeaderDead
                && let Some(leader) = state.leader(*vip).node
                && leader != state.node_name
            {
                self.0.entry(*vip).or_insert_with(|| (leader.to_owned(), now));
            }
        }
        self.0.retain(|vip, (former_leader, since)| {
            election.vips.get(vip).is_some_and(|decision| !decision.leader_links.is_empty())
                && state.membership.contains(former_leader)
                && !state.membership.is_alive(former_leader, now)
                && now.since(*since) < datapath_timeout
        });
        self.0.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        election::{Refusal, VipDecision},
        state::{Heartbeat, Liveness, Peering},
    };

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));
    const DATAPATH_TIMEOUT: Duration = Duration::from_secs(600);

    fn at(seconds: u64) -> Moment {
        Moment(Duration::from_secs(seconds))
    }

    /// Builds the cluster state of n1 and an election result in which n1 takes over the VIP from n2. The last heartbeat
    /// of n2 was at 0 s.
    fn failover() -> (ClusterState, Election) {
        let mut state = ClusterState::new("n1");
        *state.membership.peering_mut() = Peering { error: Some("no key".to_owned()), ..Peering::default() };
        state.membership.insert_heartbeat("n1".to_owned(), Heartbeat { observed: at(1_000), ..Heartbeat::default() });
        state.membership.insert_heartbeat("n2".to_owned(), Heartbeat::default());
        state.observe_claim(VIP, "n2", 4, at(0));
        let decision = VipDecision {
            leader: Some("n1".to_owned()),
            term: 5,
            leader_links: ["eth0".to_owned()].into(),
            take_over: Ok(()),
            record: true,
            reason: Reason::LeaderDead,
            ..VipDecision::default()
        };
        (state, Election { vips: [(VIP, decision)].into(), ..Election::default() })
    }

    /// Applies the failover to the cluster state and the election result.
    fn record(state: &mut ClusterState, election: &mut Election) {
        state.observe_claim(VIP, "n1", 5, at(30));
        for decision in election.vips.values_mut() {
            (decision.take_over, decision.reason) = (Err(Refusal::LeaderStays), Reason::LeaderStays);
        }
    }

    #[test]
    fn gratuitous_arp_is_repeated_if_old_leader_cannot_be_notified() {
        let (mut state, mut election) = failover();
        let mut failovers = KeylessFailovers::default();
        assert_eq!(failovers.update(&election, &[VIP].into(), &state, DATAPATH_TIMEOUT, at(30)), [VIP].into());
        record(&mut state, &mut election);
        assert_eq!(failovers.update(&election, &[VIP].into(), &state, DATAPATH_TIMEOUT, at(600)), [VIP].into());
        assert_eq!(failovers.update(&election, &[VIP].into(), &state, DATAPATH_TIMEOUT, at(630)), BTreeSet::new());

        let (mut state, mut election) = failover();
        failovers.update(&election, &[VIP].into(), &state, DATAPATH_TIMEOUT, at(30));
        record(&mut state, &mut election);
        state.membership.insert_heartbeat("n2".to_owned(), Heartbeat { observed: at(40), ..Heartbeat::default() });
        assert_eq!(failovers.update(&election, &[VIP].into(), &state, DATAPATH_TIMEOUT, at(41)), BTreeSet::new());
    }

    #[test]
    fn gratuitous_arp_is_not_repeated_if_old_leader_can_be_notified() {
        let (mut state, mut election) = failover();
        state.membership.peering_mut().error = None;
        assert_eq!(
            KeylessFailovers::default().update(&election, &[VIP].into(), &state, DATAPATH_TIMEOUT, at(30)),
            BTreeSet::new()
        );
        state.membership.peering_mut().error = Some("no key".to_owned());
        election.vips.values_mut().for_each(|decision| decision.reason = Reason::LeaderIneligible);
        assert_eq!(
            KeylessFailovers::default().update(&election, &[VIP].into(), &state, DATAPATH_TIMEOUT, at(30)),
            BTreeSet::new()
        );
        assert_eq!(state.membership.datapath_of("n2").liveness, Liveness::Unknown);
    }
}
