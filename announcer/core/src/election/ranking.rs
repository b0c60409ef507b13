//! Ranks the nodes that can serve a VIP. The layer 2 election and BGP both use only the nodes that pass this ranking.
//!
//! A node with a drawback is dropped if a node without that drawback can replace it. The drawbacks are applied in this
//! order, each to the nodes that remain:
//!
//! 1. The VIP needs kube-proxy or Cilium, and that has not been ready since the node booted.
//! 2. The interfaces on which the node would announce the VIP are [isolated](Connectivity::Isolated). Only a node that
//!    is known to be connected replaces it, because a switch may filter the probes of all nodes.
//! 3. The node is [impaired](crate::state::Membership::is_impaired). A passthrough VIP ignores this, because moving it
//!    would reset its connections.
//! 4. The node is a [last resort](super::eligibility::is_last_resort).

use std::net::IpAddr;

use super::verdicts::NodeVerdict;
use crate::state::{Connectivity, NodeReport, ProxyState};

/// What a VIP's traffic needs from a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Needs {
    pub(crate) vip: IpAddr,
    /// Whether any Service on the VIP is in passthrough mode.
    pub(crate) is_passthrough: bool,
    /// Whether the VIP belongs to a Cilium Gateway or Ingress.
    pub(crate) is_gateway: bool,
}

/// How well one node can serve one VIP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fitness {
    /// The state of the node's service proxy. Always `Ready` if the VIP needs none.
    proxy: ProxyState,
    /// Always unknown for a BGP next hop, whose session shows whether it reaches the router.
    connectivity: Connectivity,
    is_impaired: bool,
    is_last_resort: bool,
    /// Whether the node can attract the VIP's traffic now.
    is_available: bool,
    /// Whether the node can be relied on to keep doing so, so that no last resort is needed.
    is_dependable: bool,
}

impl Fitness {
    pub(crate) fn of(report: &NodeReport, verdict: &NodeVerdict, needs: Needs, is_last_resort: bool) -> Self {
        let proxy = if !needs.is_passthrough && !needs.is_gateway {
            ProxyState::Ready
        } else if report.lacks_cilium_for(needs.vip) {
            ProxyState::Starting
        } else {
            verdict.proxy
        };
        let has_agent = verdict.agent.is_running();
        Self {
            proxy,
            connectivity: Connectivity::Unknown,
            is_impaired: verdict.is_impaired,
            is_last_resort,
            is_available: has_agent,
            is_dependable: has_agent,
        }
    }

    /// Returns the fitness as a leader whose best interface for the VIP has this `connectivity`.
    pub(super) fn as_leader(self, connectivity: Connectivity) -> Self {
        Self { connectivity, ..self }
    }

    /// Returns the fitness as a BGP next hop. Unlike a leader, that needs no running agent, because the router retains
    /// its routes. A passthrough VIP gets no additional next hops meanwhile, because they would reset connections.
    ///
    /// The retained routes of a node that `is_connecting` may have expired, so in `dsr` mode it replaces no last resort
    /// yet.
    pub(crate) fn as_next_hop(self, needs: Needs, is_connecting: bool) -> Self {
        let is_dependable = needs.is_passthrough || (self.is_dependable && !is_connecting);
        Self { is_available: true, is_dependable, ..self }
    }

    /// Whether the node passes the ranking whatever the other nodes are.
    pub(crate) fn has_no_drawback(self) -> bool {
        self.proxy != ProxyState::Starting && !self.is_impaired && !self.is_last_resort
    }

    /// Returns a key that sorts better replacements first.
    pub(super) fn faults(self) -> (ProxyState, bool) {
        (self.proxy, self.is_impaired)
    }
}

/// The drawbacks that exclude a node from one VIP, given the other nodes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Ranking {
    drops_starting: bool,
    drops_isolated: bool,
    drops_impaired: bool,
    drops_last_resorts: bool,
}

impl Ranking {
    /// Ranks the `nodes` that can serve a VIP.
    pub(crate) fn of(nodes: impl Iterator<Item = Fitness>, needs: Needs) -> Self {
        let mut replacements: Vec<Fitness> = nodes.filter(|node| node.is_available).collect();
        let drops_isolated = replacements
            .iter()
            .any(|node| node.connectivity == Connectivity::Connected && node.proxy != ProxyState::Starting);
        if drops_isolated {
            replacements.retain(|node| node.connectivity != Connectivity::Isolated);
        }
        let Some((best_proxy, is_best_impaired)) = replacements.iter().map(|node| node.faults()).min() else {
            return Self::default();
        };
        let by_faults = Self {
            drops_starting: best_proxy != ProxyState::Starting,
            drops_isolated,
            drops_impaired: !is_best_impaired && !needs.is_passthrough,
            drops_last_resorts: false,
        };
        let drops_last_resorts =
            replacements.iter().any(|node| by_faults.admits(*node) && node.is_dependable && !node.is_last_resort);
        Self { drops_last_resorts, ..by_faults }
    }

    /// Whether `node` may announce or advertise the VIP.
    pub(crate) fn admits(self, node: Fitness) -> bool {
        if self.drops_starting && node.proxy == ProxyState::Starting {
            return false;
        }
        if self.drops_isolated && node.connectivity == Connectivity::Isolated {
            return false;
        }
        if self.drops_impaired && node.is_impaired {
            return false;
        }
        !(self.drops_last_resorts && node.is_last_resort)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIT: Fitness = Fitness {
        proxy: ProxyState::Ready,
        connectivity: Connectivity::Connected,
        is_impaired: false,
        is_last_resort: false,
        is_available: true,
        is_dependable: true,
    };
    const STARTING: Fitness = Fitness { proxy: ProxyState::Starting, ..FIT };
    const ISOLATED: Fitness = Fitness { connectivity: Connectivity::Isolated, ..FIT };
    const IMPAIRED: Fitness = Fitness { is_impaired: true, ..FIT };
    const LAST_RESORT: Fitness = Fitness { is_last_resort: true, ..FIT };
    const AGENTLESS: Fitness = Fitness { is_available: false, is_dependable: false, ..FIT };

    fn admitted(nodes: &[Fitness], is_passthrough: bool) -> Vec<Fitness> {
        let needs = Needs { vip: [192, 0, 2, 1].into(), is_passthrough, is_gateway: false };
        let ranking = Ranking::of(nodes.iter().copied(), needs);
        nodes.iter().copied().filter(|node| ranking.admits(*node)).collect()
    }

    #[test]
    fn node_with_least_serious_drawback_is_kept() {
        let all = [STARTING, ISOLATED, IMPAIRED, LAST_RESORT, FIT];
        for count in 1..=all.len() {
            assert_eq!(admitted(&all[..count], false), [all[count - 1]]);
        }
    }

    #[test]
    fn node_without_agent_replaces_no_other_node() {
        assert_eq!(admitted(&[IMPAIRED, AGENTLESS], false), [IMPAIRED, AGENTLESS]);
        assert_eq!(admitted(&[LAST_RESORT, AGENTLESS], false), [LAST_RESORT, AGENTLESS]);
    }

    #[test]
    fn isolated_node_is_replaced_only_by_running_node_that_is_connected() {
        let untested = Fitness { connectivity: Connectivity::Unknown, ..FIT };
        for other in [ISOLATED, untested, AGENTLESS] {
            assert_eq!(admitted(&[ISOLATED, other], false), [ISOLATED, other]);
        }
        assert_eq!(admitted(&[ISOLATED, untested, FIT], true), [untested, FIT]);
    }

    #[test]
    fn retained_route_replaces_impaired_node_but_not_last_resort() {
        let retained = Fitness { is_available: true, ..AGENTLESS };
        assert_eq!(admitted(&[IMPAIRED, LAST_RESORT, retained], false), [LAST_RESORT, retained]);
    }

    #[test]
    fn passthrough_vip_keeps_impaired_node() {
        assert_eq!(admitted(&[IMPAIRED, FIT], true), [IMPAIRED, FIT]);
    }
}
