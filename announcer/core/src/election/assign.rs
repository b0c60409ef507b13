//! Assigns a leader to each VIP. Current leaders keep their VIPs, up to a per-node limit. The other VIPs are assigned
//! by node preference, then to a node with a pod, then by load and rendezvous hash.
//!
//! A VIP is *anchored* if its pods or a partition restrict its choice of leader, or if it is in passthrough mode,
//! where a move resets its connections. Anchored VIPs use up a node's capacity, but they are never moved to balance the
//! load, and never cause another VIP to be moved. A rollout or a failover therefore does not affect other VIPs.

use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr};

use super::{Reason, candidates::Candidate, delays::Affinity, rendezvous, vip_inputs::VipInputs};

/// The node that is selected as a VIP's leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Assignment<'a> {
    pub(super) leader: &'a str,
    /// The reason for moving the VIP away from a leader that is still eligible. `None` in all other cases.
    pub(super) preemption: Option<Reason>,
}

/// Assigns a leader to each VIP. A VIP is skipped if its leader is Suspect but must not be replaced yet.
///
/// The result is stable: running the assignment again with the new leaders moves no VIP.
pub(super) fn assign<'a>(vips: &[VipInputs<'a>], load_percent: u32) -> BTreeMap<IpAddr, Assignment<'a>> {
    let mut load_groups: BTreeMap<usize, Vec<&VipInputs<'a>>> = BTreeMap::new();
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
    vips: Vec<&'s VipInputs<'a>>,
    nodes: &'s BTreeMap<&'a str, Candidate<'a>>,
    /// Maximum number of VIPs per node, keyed by the node's preference weight.
    bounds: BTreeMap<u32, usize>,
    /// Number of VIPs assigned to each node.
    load: BTreeMap<&'a str, usize>,
    assignments: BTreeMap<IpAddr, Assignment<'a>>,
}

impl<'s, 'a> LoadGroup<'s, 'a> {
    fn new(vips: Vec<&'s VipInputs<'a>>, load_percent: u32) -> Option<Self> {
        let nodes = &vips.first()?.candidates.nodes;
        let mut node_counts: BTreeMap<u32, usize> = BTreeMap::new();
        for candidate in nodes.values() {
            *node_counts.entry(candidate.preference).or_default() += 1;
        }
        let bounds = node_counts
            .into_iter()
            .map(|(preference, count)| (preference, load_bound(vips.len(), count, load_percent)))
            .collect();
        Some(Self { vips, nodes, bounds, load: BTreeMap::new(), assignments: BTreeMap::new() })
    }

    fn assign(mut self) -> BTreeMap<IpAddr, Assignment<'a>> {
        let open = std::mem::take(&mut self.vips).into_iter().filter(|vip| vip.grace_period.is_none());
        let (passed_on, vips): (Vec<_>, Vec<_>) =
            open.partition(|vip| vip.current_leader.is_none() && vip.turns_passed > 0);
        for (vip, current_leader) in vips.iter().filter_map(|vip| Some((vip.vip, vip.current_leader?))) {
            self.set_leader(vip, current_leader, None);
        }
        let (anchored, free): (Vec<_>, Vec<_>) = vips
            .into_iter()
            .partition(|vip| vip.is_passthrough || vip.affinity != Affinity::None || !vip.partitioned.is_empty());
        anchored.iter().for_each(|vip| self.improve_anchored(vip));
        anchored
            .iter()
            .chain(&free)
            .filter(|vip| vip.current_leader.is_none())
            .for_each(|vip| self.assign_to_best(vip));
        self.relieve_overloaded(&free);
        self.fail_back(&free);
        // If the first candidates failed to take over a VIP, assign it to the next one, even if that node is at its
        // limit. The load is rebalanced later.
        passed_on.iter().for_each(|vip| self.assign_to_best(vip));
        self.assignments
    }

    /// Makes `node` the leader of `vip`, replacing any earlier assignment.
    fn set_leader(&mut self, vip: IpAddr, node: &'a str, preemption: Option<Reason>) {
        let replaced = self.assignments.insert(vip, Assignment { leader: node, preemption });
        if let Some(old) = replaced {
            *self.load.entry(old.leader).or_default() -= 1;
        }
        *self.load.entry(node).or_default() += 1;
    }

    /// Returns the maximum number of VIPs for `node`.
    fn bound(&self, node: &str) -> usize {
        self.bounds.get(&self.preference(node)).copied().unwrap_or(0)
    }

    fn preference(&self, node: &str) -> u32 {
        self.nodes.get(node).map_or(0, |candidate| candidate.preference)
    }

    /// Returns the number of VIPs by which `node` would exceed its limit if it took over one more.
    fn overload(&self, node: &str) -> usize {
        (self.load.get(node).copied().unwrap_or(0) + 1).saturating_sub(self.bound(node))
    }

    /// Returns the best new leader for a VIP. Candidates are compared by preference weight, then by whether they host
    /// one of the VIP's pods, then by free capacity, then by rendezvous hash.
    ///
    /// Candidates that have already failed to take over the VIP in time are skipped.
    fn best(&self, vip: &VipInputs<'a>) -> Option<&'a str> {
        let successors = vip.candidates.successors().filter(|node| !vip.partitioned.contains(node));
        let mut order: Vec<_> = successors
            .map(|node| {
                let fit = Reverse((self.preference(node), vip.pod_nodes.contains(node)));
                // All nodes with free capacity are equal. If there is none, the least overloaded node comes first.
                (fit, self.overload(node), rendezvous::vip_rank(vip.vip, node))
            })
            .collect();
        order.sort_unstable();
        order.get(vip.turns_passed % order.len().max(1)).map(|(_, _, (_, node))| *node)
    }

    fn assign_to_best(&mut self, vip: &VipInputs<'a>) {
        if let Some(node) = self.best(vip) {
            self.set_leader(vip.vip, node, None);
        }
    }

    /// Moves a VIP to a node with a higher preference weight, or to a node that hosts one of its pods, if such a move
    /// is due.
    ///
    /// This method handles the anchored VIPs.
    fn improve_anchored(&mut self, vip: &VipInputs<'a>) {
        if !vip.candidates.fail_back && vip.affinity != Affinity::Move {
            return;
        }
        let Some(current_leader) = vip.current_leader else { return };
        let Some(best) = self.best(vip) else { return };
        if vip.candidates.fail_back && self.preference(best) > self.preference(current_leader) {
            self.set_leader(vip.vip, best, Some(Reason::FailBack));
        } else if vip.affinity == Affinity::Move && vip.pod_nodes.contains(best) {
            self.set_leader(vip.vip, best, Some(Reason::LocalEndpoint));
        }
    }

    /// Returns the node with the best rendezvous hash for `vip`, among the nodes that have the highest preference
    /// weight and free capacity. If `better_than` is set, the result must also rank above that node.
    fn first_with_capacity(&self, vip: IpAddr, better_than: Option<&str>) -> Option<&'a str> {
        let (highest, _) = self.bounds.last_key_value()?;
        let preferred = self.nodes.iter().filter(|(_, candidate)| candidate.preference == *highest);
        let free = preferred.filter(|(node, candidate)| candidate.agent.is_running() && self.overload(node) == 0);
        let first = free.map(|(node, _)| rendezvous::vip_rank(vip, node)).min()?;
        if let Some(node) = better_than
            && self.preference(node) == *highest
            && rendezvous::vip_rank(vip, node) <= first
        {
            return None;
        }
        Some(first.1)
    }

    /// Moves VIPs away from each node that is the leader for more of `vips` than its limit allows. The node first loses
    /// the VIPs for which it ranks lowest in the rendezvous hash.
    ///
    /// No other node becomes overloaded, so the result is stable.
    fn relieve_overloaded(&mut self, vips: &[&VipInputs<'a>]) {
        let mut led: BTreeMap<&str, Vec<IpAddr>> = BTreeMap::new();
        for vip in vips {
            if let Some(assignment) = self.assignments.get(&vip.vip) {
                led.entry(assignment.leader).or_default().push(vip.vip);
            }
        }
        for (node, mut vips) in led {
            let surplus = vips.len().saturating_sub(self.bound(node));
            if surplus > 0 {
                vips.sort_by_key(|vip| Reverse(rendezvous::vip_rank(*vip, node)));
            }
            for vip in vips.into_iter().take(surplus) {
                if let Some(taker) = self.first_with_capacity(vip, None) {
                    self.set_leader(vip, taker, Some(Reason::LeaderOverloaded));
                }
            }
        }
    }

    /// Moves VIPs with failback enabled to better nodes.
    ///
    /// A move frees capacity for another, so this takes several rounds. They end, because every move strictly improves
    /// a VIP's leader.
    fn fail_back(&mut self, vips: &[&VipInputs<'a>]) {
        let mut has_moved = true;
        while has_moved {
            has_moved = false;
            for vip in vips.iter().filter(|vip| vip.candidates.fail_back) {
                let Some(&Assignment { leader, preemption }) = self.assignments.get(&vip.vip) else { continue };
                let Some(node) = self.first_with_capacity(vip.vip, Some(leader)) else { continue };
                let reason = if vip.current_leader == Some(leader) { Some(Reason::FailBack) } else { preemption };
                self.set_leader(vip.vip, node, reason);
                has_moved = true;
            }
        }
    }
}

/// Returns the maximum number of VIPs per node: `percent` percent of the average number of VIPs per node, rounded up.
fn load_bound(vips: usize, nodes: usize, percent: u32) -> usize {
    let total = vips as u128 * u128::from(percent.max(100));
    usize::try_from(total.div_ceil(nodes.max(1) as u128 * 100)).unwrap_or(usize::MAX)
}
