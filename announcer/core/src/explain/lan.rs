//! Evaluates the replies to ARP and NDP probes for a VIP, sent from a node that is not its leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::{Finding, Message, Path, Reason, Step, Verdict, join, outside};
use crate::state::{ClusterState, LinkReport, Mac};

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
    state.heartbeats.iter().find_map(|(node, heartbeat)| {
        let link = heartbeat.report.links.iter().find(|link| link.mac == mac)?;
        Some((node.as_str(), link.name.as_str()))
    })
}

/// Checks that the leader, and no other host, answers ARP or NDP for the VIP of `path`.
#[must_use]
pub fn neighbours(state: &ClusterState, path: &Path, answers: &NeighbourReplies) -> Finding {
    let Path { vip, leader, .. } = path;
    let broken = |text: Message| Finding::broken(Step::Neighbours, text);
    let (query, filter) = if vip.is_ipv4() {
        (
            "ARP requests",
            "If the node uses Wi-Fi or a virtual NIC, enable promiscuous mode on that interface, or exclude the \
             node from the L2AnnouncementPolicy",
        )
    } else {
        (
            "Neighbor Solicitations",
            "A bridge or switch is probably filtering multicast. Disable MLD snooping (Proxmox: \
             `multicast_snooping`), or add an MLD querier",
        )
    };
    if answers.broadcast.is_empty() {
        return broken(if answers.leader_unicast {
            cause!(BroadcastFiltered, "Only unicast {query} for {vip} reach {leader}. {filter}.")
        } else {
            cause!(
                NoNeighbourReply,
                "No ARP or NDP reply was received for {vip}, although {leader} announces it. A switch or \
                 hypervisor is probably dropping the replies from {leader}. Allow the pool's IPs on every node's \
                 switch port (port security, IP source guard, Proxmox `ipfilter`)."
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
            AddressConflict,
            "{vip} is also in use by {}, which is not a cluster node. Remove the IP from that host or from the \
             pool.",
            join(strangers)
        ));
    }
    let others = |macs: &BTreeSet<Mac>| -> BTreeSet<&str> {
        macs.iter().filter_map(node_of).filter(|node| node != leader).collect()
    };
    let others_here = others(&answers.broadcast);
    if !others_here.is_empty() {
        let with_all_addresses: BTreeSet<&str> = &others_here & &others(&answers.to_cluster_ip);
        let reason = if with_all_addresses.is_empty() { Reason::OtherLoadBalancer } else { Reason::StrictArpDisabled };
        let (nodes, why) = if with_all_addresses.is_empty() {
            (
                others_here,
                "another load balancer (MetalLB speaker, Cilium L2 announcements or kube-vip) is probably \
                 announcing the same IP",
            )
        } else {
            (with_all_addresses, "kube-proxy is running in IPVS mode without `strictARP: true`")
        };
        let answer = if nodes.len() == 1 { "answers" } else { "answer" };
        let text = format!("{} also {answer} ARP or NDP for {vip}, whose leader is {leader}: {why}.", join(nodes));
        return broken(Message { reason: Some(reason), text });
    }
    let owners: BTreeSet<(&str, &str)> = answers.broadcast.iter().filter_map(|mac| owner(state, *mac)).collect();
    if owners.len() > 1 {
        return broken(cause!(
            MultipleInterfaces,
            "{leader} answers ARP or NDP for {vip} on several interfaces on the same L2 segment ({}). List only \
             one of these interfaces in the policy's `interfaces`.",
            join(owners.iter().map(|(_, link)| link))
        ));
    }
    Finding::passed(
        Step::Neighbours,
        cause!(Resolved, "{} resolves {vip} to the MAC address of {leader}.", answers.local_node),
    )
}

/// Reports an address conflict that the leader detected. `text` is the description from [`Path::conflict`].
#[must_use]
pub fn conflict(text: &str) -> Finding {
    Finding::broken(Step::Neighbours, cause!(AddressConflict, "{text}"))
}

/// Returns whether the local node can send ARP or NDP probes for the VIP. The leader cannot probe its own VIP.
#[must_use]
pub fn can_probe(local_node: &str, path: &Path) -> bool {
    local_node != path.leader
}

fn inconclusive(text: Message) -> Finding {
    Finding::new(Step::Neighbours, Verdict::Unknown, text)
}

/// Reports that ARP and NDP cannot be checked because the local node is the leader.
#[must_use]
pub fn unseen(state: &ClusterState, local_node: &str, vip: IpAddr) -> Finding {
    let others = state.heartbeats.iter().filter(|(node, _)| *node != local_node);
    let links: Vec<&LinkReport> = others.flat_map(|(_, other)| &other.report.links).filter(|link| link.up).collect();
    let is_outside = outside(state, vip).is_some();
    let can_probe = links.iter().any(|link| is_outside || link.networks().any(|net| net.contains(&vip)));
    inconclusive(if can_probe {
        cause!(
            LocalNodeIsLeader,
            "{local_node} announces {vip} itself, so it cannot test ARP or NDP for that IP. Run this command on \
             another node."
        )
    } else {
        cause!(
            NoOtherNode,
            "{local_node} announces {vip} itself, and there is no other node in the subnet from which to test ARP \
             or NDP. Test from a client instead."
        )
    })
}

/// Reports that the command is not running on a node in the VIP's subnet.
#[must_use]
pub fn not_a_node(vip: IpAddr) -> Finding {
    let text = cause!(
        NotOnNode,
        "L2 reachability of {vip} can only be tested from a node in the same subnet. Run `kubectl -n \
         announcer-system exec ds/announcer -- announcer explain {vip}`."
    );
    inconclusive(text)
}

/// Reports that sending probes failed with a system error.
#[must_use]
pub fn probe_failed(local_node: &str, error: &str) -> Finding {
    inconclusive(cause!(
        ProbeFailed,
        "Cannot send probes from {local_node} ({error}). Run this command as root or in the announcer pod."
    ))
}
