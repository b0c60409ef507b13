//! Assigns a leader to each VIP. Current leaders keep their VIPs, up to a per-node limit. The other VIPs are assigned
//! by node preference, then by rendezvous hash.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    rc::Rc,
};

use super::{
    candidates::{Candidate, Candidates},
    rendezvous,
};

/// A VIP and its candidate leaders.
pub(super) struct VipCandidates<'a> {
    pub(super) vip: IpAddr,
    /// The current leader, if it is a candidate.
    pub(super) holder: Option<&'a str>,
    /// Number of candidates that failed to take over the VIP within their time slot.
    pub(super) turns_passed: usize,
    /// The nodes that are eligible to be the leader. Never empty.
    pub(super) candidates: Rc<Candidates<'a>>,
}

/// The node that is selected as a VIP's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Assignment<'a> {
    pub(super) leader: &'a str,
    /// Whether this is a failback: the VIP moves to a preferred node although its current leader is still eligible.
    pub(super) is_failback: bool,
}

/// Assigns a leader to each VIP. The result is stable: repeating the assignment with the new leaders moves no VIP.
pub(super) fn assign<'a>(vips: &[VipCandidates<'a>], load_percent: u32) -> BTreeMap<IpAddr, Assignment<'a>> {
    let mut load_groups: BTreeMap<usize, Vec<&VipCandidates<'a>>> = BTreeMap::new();
    for vip in vips {
        load_groups.entry(vip.candidates.load_group).or_default().push(vip);
    }
    load_groups
        .into_values()
        .filter_map(|vips| LoadGroup::new(vips, load_percent))
        .flat_map(LoadGroup::assign)
        .collect()
}

/// A group of VIPs that have the same candidate nodes and node preferences. Load is balanced within each group, so a
/// node change in one group does not move the VIPs of another.
struct LoadGroup<'s, 'a> {
    vips: Vec<&'s VipCandidates<'a>>,
    nodes: &'s BTreeMap<&'a str, Candidate<'a>>,
    /// Maximum number of VIPs per node, keyed by the node's preference weight.
    bounds: BTreeMap<u32, usize>,
    /// Number of VIPs assigned to each node.
    load: BTreeMap<&'a str, usize>,
    assignments: BTreeMap<IpAddr, Assignment<'a>>,
}

impl<'s, 'a> LoadGroup<'s, 'a> {
    fn new(vips: Vec<&'s VipCandidates<'a>>, load_percent: u32) -> Option<Self> {
        let nodes = &vips.first()?.candidates.nodes;
        let preferences: BTreeSet<u32> = nodes.values().map(|candidate| candidate.preference).collect();
        let nodes_with =
            |preference: u32| nodes.values().filter(|candidate| candidate.preference == preference).count();
        let bounds = preferences
            .into_iter()
            .map(|preference| (preference, load_bound(vips.len(), nodes_with(preference), load_percent)))
            .collect();
        Some(Self { vips, nodes, bounds, load: BTreeMap::new(), assignments: BTreeMap::new() })
    }

    fn assign(mut self) -> BTreeMap<IpAddr, Assignment<'a>> {
        let is_passed_on = |vip: &&VipCandidates<'_>| vip.holder.is_none() && vip.turns_passed > 0;
        let (passed_on, vips): (Vec<_>, Vec<_>) = std::mem::take(&mut self.vips).into_iter().partition(is_passed_on);
        for (vip, holder) in vips.iter().filter_map(|vip| Some((vip.vip, vip.holder?))) {
            self.set_leader(vip, holder, false);
        }
        vips.iter().filter(|vip| vip.holder.is_none()).for_each(|vip| self.assign_to_best(vip));
        self.relieve_overloaded();
        while self.fail_back(&vips) {}
        // If the first candidates failed to take over a VIP, assign it to the next one, even if that node is at its
        // limit. The load is rebalanced later.
        passed_on.iter().for_each(|vip| self.assign_to_best(vip));
        self.assignments
    }

    /// Makes `node` the leader of `vip`, replacing any earlier assignment.
    fn set_leader(&mut self, vip: IpAddr, node: &'a str, is_failback: bool) {
        if let Some(old) = self.assignments.insert(vip, Assignment { leader: node, is_failback }) {
            *self.load.entry(old.leader).or_default() -= 1;
        }
        *self.load.entry(node).or_default() += 1;
    }

    /// Returns the number of VIPs by which `node` exceeds its limit. A negative value is the node's free capacity.
    fn surplus(&self, node: &str) -> i64 {
        let bound = self.nodes.get(node).and_then(|candidate| self.bounds.get(&candidate.preference));
        let load = self.load.get(node).copied().unwrap_or(0);
        bound.map_or(0, |bound| load as i64 - *bound as i64)
    }

    /// Assigns a VIP to the best candidate, ordered by preference, free capacity and rendezvous hash. Skips the
    /// candidates that already failed to take over in time.
    fn assign_to_best(&mut self, vip: &VipCandidates<'a>) {
        let takers = self.nodes.iter().filter(|(_, candidate)| !candidate.is_agent_absent);
        let mut order: Vec<_> = takers
            .map(|(node, candidate)| {
                // All nodes with free capacity are equal. If there is none, the least overloaded node comes first.
                let overload = (self.surplus(node) + 1).max(0);
                (Reverse(candidate.preference), overload, rendezvous::vip_rank(vip.vip, node))
            })
            .collect();
        order.sort_unstable();
        if let Some((_, _, (_, node))) = order.get(vip.turns_passed % order.len().max(1)).copied() {
            self.set_leader(vip.vip, node, false);
        }
    }

    /// Among the most preferred nodes that have free capacity, returns the one that ranks highest for `vip`. If
    /// `better_than` is set, the result must also rank higher than that node.
    fn first_with_capacity(&self, vip: IpAddr, better_than: Option<&str>) -> Option<&'a str> {
        let (highest, _) = self.bounds.last_key_value()?;
        let has_capacity =
            |node: &str, candidate: &Candidate<'_>| candidate.preference == *highest && self.surplus(node) < 0;
        let takers =
            self.nodes.iter().filter(|(node, candidate)| !candidate.is_agent_absent && has_capacity(node, candidate));
        let first = takers.map(|(node, _)| rendezvous::vip_rank(vip, node)).min()?;
        let is_most_preferred =
            |node: &&str| self.nodes.get(node).is_some_and(|candidate| candidate.preference == *highest);
        let rank_to_beat = better_than.filter(is_most_preferred).map(|node| rendezvous::vip_rank(vip, node));
        rank_to_beat.is_none_or(|rank| first < rank).then_some(first.1)
    }

    /// Moves VIPs off overloaded nodes, starting with the VIPs for which the node ranks lowest. No other node becomes
    /// overloaded, so the result is stable.
    fn relieve_overloaded(&mut self) {
        for node in self.nodes.keys().copied() {
            let Some(surplus) = usize::try_from(self.surplus(node)).ok().filter(|surplus| *surplus > 0) else {
                continue;
            };
            let led = self.assignments.iter().filter(|(_, assignment)| assignment.leader == node);
            let mut led: Vec<IpAddr> = led.map(|(vip, _)| *vip).collect();
            led.sort_by_key(|vip| Reverse(rendezvous::vip_rank(*vip, node)));
            for vip in led.into_iter().take(surplus) {
                if let Some(taker) = self.first_with_capacity(vip, None) {
                    self.set_leader(vip, taker, false);
                }
            }
        }
    }

    /// Moves VIPs with failback enabled to a better node. Returns whether any moved.
    ///
    /// Every move strictly improves a VIP's leader, so repeated calls terminate.
    fn fail_back(&mut self, vips: &[&VipCandidates<'a>]) -> bool {
        let mut moved = false;
        for vip in vips.iter().filter(|vip| vip.candidates.fail_back) {
            let Some(Assignment { leader, is_failback }) = self.assignments.get(&vip.vip).copied() else { continue };
            if let Some(node) = self.first_with_capacity(vip.vip, Some(leader)) {
                self.set_leader(vip.vip, node, is_failback || vip.holder == Some(leader));
                moved = true;
            }
        }
        moved
    }
}

/// Returns the maximum number of VIPs per node: `percent` of an even share, rounded up.
fn load_bound(vips: usize, nodes: usize, percent: u32) -> usize {
    let (vips, nodes, percent) = (vips as u128, nodes.max(1) as u128, u128::from(percent.max(100)));
    usize::try_from((vips * percent).div_ceil(nodes * 100)).unwrap_or(usize::MAX)
}
