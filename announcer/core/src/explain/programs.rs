//! What the nodes' programs do with the first packets of connections, which were tried on copies of the programs.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use announcer_ebpf::abi::Outcome;

use super::{Finding, Link, Path, Verdict, join, lan::owner};
use crate::state::{ClusterState, Mac};

/// What became of a packet on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// A pod of this node gets it.
    Pod(SocketAddr),
    /// This node gets it.
    Node(String),
    /// kube-proxy or Cilium get it.
    Kernel,
    /// The outcome's name.
    Lost(String),
}

/// A node that packets came to, and what became of them there, or why that node does not say.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stop {
    pub node: String,
    pub fates: Result<BTreeSet<Fate>, String>,
}

/// The client whose packets are made if none is named: an address for documentation (RFC 5737, RFC 3849), unless the Service admits only
/// others.
#[must_use]
pub fn some_client(state: &ClusterState, path: &Path) -> IpAddr {
    let any: IpAddr = match path.vip {
        IpAddr::V4(_) => Ipv4Addr::new(198, 51, 100, 1).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    };
    let service = state.services.get(&path.service).filter(|service| !service.admits(any));
    let ranges = service.and_then(|service| service.admitted_ranges(crate::state::Family::of(any))).unwrap_or_default();
    // The complement of a deny list begins and ends with addresses that no client has, so stay close to `any`.
    let below = ranges.iter().rfind(|range| range.addr() < any);
    below.or(ranges.first()).and_then(|range| range.hosts().next()).unwrap_or(any)
}

/// Tells what became of a packet from its outcome and the frame as the programs left it.
#[must_use]
pub fn fate(state: &ClusterState, outcome: &str, frame: &[u8]) -> Fate {
    let known = Outcome::ALL.iter().find(|known| known.name() == outcome);
    let to = destination(frame);
    let fate = match known {
        Some(Outcome::DeliveredNew | Outcome::DeliveredKnown | Outcome::DeliveredUnknown) => to.map(Fate::Pod),
        Some(Outcome::KernelPath) => Some(Fate::Kernel),
        Some(Outcome::Tunnelled) => to.and_then(|to| node_with(state, to.ip())).map(Fate::Node),
        Some(Outcome::Forwarded | Outcome::HandoverForwarded | Outcome::HandoverNewFlow) => {
            let mac = frame.first_chunk().copied().map(Mac);
            mac.and_then(|mac| owner(state, mac)).map(|(node, _)| Fate::Node(node.to_owned()))
        }
        _ => None,
    };
    fate.unwrap_or_else(|| Fate::Lost(outcome.to_owned()))
}

fn node_with(state: &ClusterState, address: IpAddr) -> Option<String> {
    let of_link = |node: &str| {
        let links = state.heartbeats.get(node).into_iter().flat_map(|heartbeat| &heartbeat.report.links);
        links.flat_map(|link| &link.addresses).any(|net| net.addr() == address)
    };
    let has = |(name, node): &(&String, &crate::state::Node)| node.addresses.contains(&address) || of_link(name);
    state.nodes.iter().find(has).map(|(name, _)| name.clone())
}

/// The destination of a frame's IP packet without extension headers.
fn destination(frame: &[u8]) -> Option<SocketAddr> {
    let packet = frame.get(14..)?;
    let (ip, l4): (IpAddr, usize) = match frame.get(12..14)? {
        [0x08, 0x00] => ((*packet.get(16..)?.first_chunk::<4>()?).into(), usize::from(packet.first()? & 15) * 4),
        [0x86, 0xdd] => ((*packet.get(24..)?.first_chunk::<16>()?).into(), 40),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(*packet.get(l4 + 2..)?.first_chunk()?)))
}

/// Judges what the leader's programs made of the question who has the address. None: they answer it.
#[must_use]
pub fn question(path: &Path, outcome: &str) -> Option<Finding> {
    let answers = [Outcome::ArpAnswered, Outcome::NdpAnswered];
    let is_answered = answers.iter().any(|answer| answer.name() == outcome);
    (!is_answered).then(|| Finding::broken(Link::Programs, lost(path, &path.leader, outcome)))
}

/// Judges the way of packets from `client`.
#[must_use]
pub fn way(state: &ClusterState, path: &Path, client: IpAddr, stops: &[Stop]) -> Finding {
    let said = || stops.iter().filter_map(|stop| Some((&stop.node, stop.fates.as_ref().ok()?)));
    let fates = || said().flat_map(|(node, fates)| fates.iter().map(move |fate| (node, fate)));
    let endpoints = state.endpoints.get(&path.service);
    let is_gone = |pod: &SocketAddr| !endpoints.into_iter().flatten().any(|endpoint| endpoint.ip == pod.ip());
    for (node, fate) in fates() {
        let text = match fate {
            Fate::Lost(outcome) => lost(path, node, outcome),
            Fate::Pod(pod) if is_gone(pod) => format!(
                "{node} sends connections to {pod}, which {} has no more: its agent does not see the cluster's changes. `announcer status \
                 --node` there says why.",
                path.service
            ),
            _ => continue,
        };
        return Finding::broken(Link::Programs, text);
    }
    if let Some((node, why)) = stops.iter().find_map(|stop| Some((&stop.node, stop.fates.as_ref().err()?))) {
        return Finding::new(
            Link::Programs,
            Verdict::Unseen,
            format!("What {node} does with packets for {} could not be seen: {why}.", path.vip),
        );
    }
    let pods: BTreeSet<&SocketAddr> =
        fates().filter_map(|(_, fate)| if let Fate::Pod(pod) = fate { Some(pod) } else { None }).collect();
    let kernel: BTreeSet<&String> = fates().filter(|(_, fate)| **fate == Fate::Kernel).map(|(node, _)| node).collect();
    Finding::works(
        Link::Programs,
        if kernel.is_empty() {
            let nodes: BTreeSet<&String> = said().map(|(node, _)| node).collect();
            format!("Packets from {client} go through {} to {}.", join(nodes), join(pods))
        } else {
            format!("{} leaves packets for {} to kube-proxy or Cilium.", join(kernel), path.vip)
        },
    )
}

/// Why a node's programs do not let packets through, although the cluster's state says that they should.
fn lost(path: &Path, node: &str, outcome: &str) -> String {
    let Path { vip, service, .. } = path;
    let known = Outcome::ALL.iter().find(|known| known.name() == outcome);
    match known {
        Some(Outcome::Expired) => format!(
            "{node} has had no agent for longer than its hold time, so it serves no address any more: start the agent, whose log says why it \
             ended."
        ),
        Some(Outcome::DropSourceRange) => {
            format!("{node} does not admit the client to {service}: look at `spec.loadBalancerSourceRanges`.")
        }
        Some(Outcome::DropNodeUnreachable) => format!(
            "{node} cannot reach the node that has a pod of {service}: `announcer status` says which node does not answer."
        ),
        Some(
            Outcome::NotOurs
            | Outcome::ArpSuppressed
            | Outcome::NdpSuppressed
            | Outcome::DropNoService
            | Outcome::DropUnknownService
            | Outcome::DropNoBackend
            | Outcome::RejectedReset
            | Outcome::RejectedUnreachable,
        ) => format!(
            "{node} does not know yet how to serve {vip} ({outcome}): its agent does not see the cluster's changes. `announcer status --node` \
             there says why."
        ),
        _ => format!(
            "{node} drops packets for {vip} ({outcome}): `kubectl announcer monitor {vip}` shows which, and what became of them."
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frames_destination_is_read_behind_options_and_in_both_families() {
        let mut v4 = vec![0; 14 + 24 + 20];
        (v4[12], v4[14]) = (8, 0x46);
        v4[30..34].copy_from_slice(&[10, 244, 1, 7]);
        v4[14 + 24 + 2..14 + 24 + 4].copy_from_slice(&8080_u16.to_be_bytes());
        assert_eq!(destination(&v4), Some("10.244.1.7:8080".parse().unwrap()));
        let mut v6 = vec![0; 14 + 40 + 20];
        (v6[12], v6[13], v6[53], v6[57]) = (0x86, 0xdd, 9, 80);
        assert_eq!(destination(&v6), Some("[::9]:80".parse().unwrap()));
        assert_eq!(destination(&v6[..50]), None);
    }
}
