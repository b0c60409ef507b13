//! Evaluates the replies to ARP and NDP probes for a VIP, sent from a node that is not its leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{
    Check, CheckResult, Hypothesis, Message, Path, Place, Step, join,
    vantage::{address_of, link_of, neighbour_address},
};
use crate::{
    problem::{ObjectKind, ProblemKind},
    state::{ClusterState, Mac, Moment},
};

/// Replies to ARP or NDP probes for a VIP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NeighbourReplies {
    /// The node that sent the probes.
    pub local_node: String,
    /// MAC addresses that replied to a broadcast or multicast probe.
    pub broadcast: BTreeSet<Mac>,
    /// Whether the leader replied to a unicast probe.
    pub leader_unicast: bool,
    /// Names of the nodes without an agent, by MAC address.
    pub without_agent: BTreeMap<Mac, String>,
    /// MAC addresses that answered a probe for the Service's ClusterIP. Nodes answer such probes if kube-proxy runs in
    /// IPVS mode without `strictARP`.
    pub to_cluster_ip: BTreeSet<Mac>,
}

/// Returns the node and interface that have this MAC address. If several virtual interfaces share it, returns the
/// first.
pub(super) fn owner(state: &ClusterState, mac: Mac) -> Option<(&str, &str)> {
    state.membership.reports().find_map(|(node, report)| {
        let link = report.links.iter().find(|link| link.mac == mac)?;
        Some((node, link.name.as_str()))
    })
}

/// Checks that the leader, and no other host, answers ARP or NDP for the VIP of `path`.
#[must_use]
pub fn neighbours(state: &ClusterState, path: &Path, answers: &NeighbourReplies) -> Check {
    let Path { vip, leader, .. } = path;
    let broken = |text: Message| Check::broken(Step::Neighbours, text);
    let query = if vip.is_ipv4() { "ARP requests" } else { "Neighbor Solicitations" };
    let (from, place) = (&answers.local_node, Place::on(path, leader));
    if answers.broadcast.is_empty() {
        return broken(if answers.leader_unicast {
            symptom!(
                BroadcastFiltered,
                place,
                [Hypothesis::BroadcastFilter, Hypothesis::RecentChange],
                "{leader} answers only unicast {query} for {vip} from {from}."
            )
        } else {
            symptom!(
                NoNeighbourReply,
                place,
                [Hypothesis::SourceFilter, Hypothesis::SwitchFilter, Hypothesis::RecentChange],
                "{from} gets no reply to {query} for {vip}, although {leader} is its leader."
            )
        });
    }
    let node_of = |mac: &Mac| {
        let without_agent = || answers.without_agent.get(mac).map(String::as_str);
        owner(state, *mac).map(|(node, _)| node).or_else(without_agent)
    };
    let strangers: Vec<&Mac> = answers.broadcast.iter().filter(|mac| node_of(mac).is_none()).collect();
    if !strangers.is_empty() {
        return broken(cause!(
            Problem(AddressConflict),
            "{vip} is also in use by {}, which is not a cluster node.",
            join(strangers)
        ));
    }
    let others = |macs: &BTreeSet<Mac>| -> BTreeSet<&str> {
        macs.iter().filter_map(node_of).filter(|node| node != leader).collect()
    };
    let others_here = others(&answers.broadcast);
    let with_all_addresses: BTreeSet<&str> = &others_here & &others(&answers.to_cluster_ip);
    if !with_all_addresses.is_empty() {
        return broken(cause!(
            StrictArpDisabled,
            "ARP or NDP for {vip}, whose leader is {leader}, is also answered by {}. So are requests for the \
             ClusterIP, which is what kube-proxy does in IPVS mode without `strictARP: true`.",
            join(with_all_addresses)
        ));
    }
    if let Some(first) = others_here.first() {
        return broken(symptom!(
            OtherNodeAnswers,
            Place::on(path, first),
            [Hypothesis::OtherLoadBalancer, Hypothesis::AddressOnNode, Hypothesis::RecentChange],
            "ARP or NDP for {vip}, whose leader is {leader}, is answered by {}.",
            join(&others_here)
        ));
    }
    let owners: BTreeSet<(&str, &str)> = answers.broadcast.iter().filter_map(|mac| owner(state, *mac)).collect();
    if owners.len() > 1 {
        return broken(cause!(
            MultipleInterfaces,
            "{leader} answers ARP or NDP for {vip} on several interfaces on the same L2 segment ({}).",
            join(owners.iter().map(|(_, link)| link))
        ));
    }
    Check::passed(
        Step::Neighbours,
        cause!(Resolved, "{} resolves {vip} to the MAC address of {leader}.", answers.local_node),
    )
}

/// Describes two nodes in one subnet that have the same MAC address. Even if neither serves `vip`, they may be the ones
/// that probe it. Nodes that are down do not count, because a renamed node leaves its old report behind.
pub(super) fn duplicate_mac(state: &ClusterState, vip: IpAddr, now: Moment) -> Option<Message> {
    let alive = state.membership.reports().filter(|(node, _)| state.membership.is_alive(node, now));
    let links: Vec<_> = alive.filter_map(|(node, _)| Some((node, link_of(state, node, vip)?))).collect();
    links.iter().find_map(|(node, link)| {
        // Nodes that have the same IP too are on separate networks, such as the NAT networks of Vagrant.
        let is_neighbour = |other: &str| {
            neighbour_address(state, node, other, vip).is_some_and(|ip| Some(ip) != address_of(link, vip))
        };
        let (other, _) = links.iter().find(|(other, theirs)| theirs.mac == link.mac && is_neighbour(other))?;
        Some(cause!(DuplicateMac, "{node} and {other} have the same MAC address, {}.", link.mac))
    })
}

/// Reports an address conflict that the leader detected. `explain` shows it only if its own ARP or NDP probe does not
/// find a more specific cause.
#[must_use]
pub fn conflict(path: &Path) -> Option<Check> {
    let conflict = path
        .problems
        .iter()
        .find(|one| one.kind == ProblemKind::AddressConflict && one.object.kind == ObjectKind::Vip)?;
    Some(Check::broken(Step::Neighbours, cause!(Problem(AddressConflict), "{}.", conflict.message)))
}

/// Reports that no node can probe the VIP as a client would.
#[must_use]
pub fn no_vantage(path @ Path { leader, vip, port, .. }: &Path) -> Check {
    path.untestable_from_nodes(
        Step::Neighbours,
        cause!(
            NoOtherNode,
            "{leader} announces {vip}, and no other node in its subnet is up, so only a client can test port {}.",
            port.port
        ),
    )
}

/// Reports the live checks as not observable. `why` states why no agent can run them.
#[must_use]
pub fn without_agent(Path { vip, is_routed, .. }: &Path, why: &str) -> Vec<Check> {
    let unseen =
        |step| Check::new(step, CheckResult::Unknown, cause!(NoAgentReachable, "Not tested for {vip}: {why}."));
    (!is_routed).then_some(Step::Neighbours).into_iter().chain([Step::Connection]).map(unseen).collect()
}

/// Reports that probes could not be sent.
#[must_use]
pub fn probe_failed(node: &str, error: &str) -> Check {
    Check::new(Step::Neighbours, CheckResult::Unknown, cause!(ProbeFailed, "Cannot send probes from {node}: {error}."))
}
