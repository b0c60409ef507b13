//! Evaluates traces of synthetic packets, which each node runs through a copy of its datapath.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use announcer_ebpf::abi::Outcome;
use ipnet::{IpAdd, IpNet, IpSub};

use super::{Check, CheckResult, Hypothesis, Message, Path, Place, Step, join, lan::owner};
use crate::state::{ClusterState, Mac};

/// What a node's datapath did with a packet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TraceResult {
    /// The packet was delivered to the local pod with this address.
    Pod(SocketAddr),
    /// The packet was delivered untranslated to the node-local proxy, which is Cilium's Envoy.
    Proxy,
    /// The packet was forwarded to the named node.
    Node(String),
    /// The packet was passed to kube-proxy or Cilium.
    Passthrough,
    /// The packet was not delivered. Holds the name of the datapath's result code, such as `drop_ttl`.
    Lost(String),
}

/// One hop in a packet trace. It holds a node, and either what that node's datapath did with the packets or, if the
/// node's agent did not respond, the error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hop {
    pub node: String,
    pub results: Result<BTreeSet<TraceResult>, String>,
}

/// Returns the default source IP for the synthetic packets of a trace.
///
/// This is a documentation address (RFC 5737, RFC 3849). If the Service's source ranges exclude that address, an
/// allowed address is used instead.
#[must_use]
pub fn some_client(state: &ClusterState, path: &Path) -> IpAddr {
    let any: IpAddr = match path.vip {
        IpAddr::V4(_) => Ipv4Addr::new(198, 51, 100, 1).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    };
    let service = state.objects.services.get(&path.service).filter(|service| !service.admits(any));
    let Some(filter) = service.and_then(|service| service.source_filter(crate::state::Family::of(any))) else {
        return any;
    };
    let candidates: Vec<IpAddr> = if filter.is_deny_list {
        filter.prefixes.iter().flat_map(adjacent).filter(|ip| filter.admits(&IpNet::from(*ip))).collect()
    } else {
        filter.prefixes.iter().filter_map(|range| range.hosts().next()).collect()
    };
    // The address space begins and ends with addresses that no client has, so stay close to `any`.
    candidates.iter().rfind(|ip| **ip < any).or(candidates.first()).copied().unwrap_or(any)
}

/// Returns the addresses directly before and after `net`, saturating at the ends of the address space.
fn adjacent(net: &IpNet) -> [IpAddr; 2] {
    match net {
        IpNet::V4(net) => [net.network().saturating_sub(1_u32), net.broadcast().saturating_add(1)].map(IpAddr::V4),
        IpNet::V6(net) => [net.network().saturating_sub(1_u128), net.broadcast().saturating_add(1)].map(IpAddr::V6),
    }
}

/// Determines where a traced packet went, from the datapath's result code (`outcome`) and output frame.
#[must_use]
pub fn trace_result(state: &ClusterState, outcome: &str, frame: &[u8]) -> TraceResult {
    let known = Outcome::named(outcome);
    let to = destination(frame);
    let result = match known {
        Some(Outcome::DeliveredNew | Outcome::DeliveredKnown | Outcome::DeliveredUnknown) => to.map(|to| {
            if state.objects.served_vip_lease(to.ip()).is_some() { TraceResult::Proxy } else { TraceResult::Pod(to) }
        }),
        Some(Outcome::Passthrough) => Some(TraceResult::Passthrough),
        Some(Outcome::Tunnelled) => to.and_then(|to| node_with(state, to.ip())).map(TraceResult::Node),
        Some(Outcome::Forwarded | Outcome::HandoverForwarded | Outcome::HandoverNewFlow) => {
            let mac = frame.first_chunk().copied().map(Mac);
            mac.and_then(|mac| owner(state, mac)).map(|(node, _)| TraceResult::Node(node.to_owned()))
        }
        _ => None,
    };
    result.unwrap_or_else(|| TraceResult::Lost(outcome.to_owned()))
}

fn node_with(state: &ClusterState, address: IpAddr) -> Option<String> {
    state.objects.nodes.keys().find(|node| state.addresses_of_node(node).any(|ip| ip == address)).cloned()
}

/// Parses the destination IP and port from an Ethernet frame. IPv6 extension headers are not supported.
fn destination(frame: &[u8]) -> Option<SocketAddr> {
    let packet = frame.get(14..)?;
    let (ip, l4): (IpAddr, usize) = match frame.get(12..14)? {
        [0x08, 0x00] => ((*packet.get(16..)?.first_chunk::<4>()?).into(), usize::from(packet.first()? & 15) * 4),
        [0x86, 0xdd] => ((*packet.get(24..)?.first_chunk::<16>()?).into(), 40),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(*packet.get(l4 + 2..)?.first_chunk()?)))
}

/// Checks that the leader answered a synthetic ARP request or Neighbor Solicitation. Returns a finding only if it did
/// not.
#[must_use]
pub fn neighbour_request(path: &Path, outcome: &str) -> Option<Check> {
    let answers = [Outcome::ArpAnswered, Outcome::NdpAnswered];
    let is_answered = answers.iter().any(|answer| answer.name() == outcome);
    (!is_answered).then(|| Check::broken(Step::Datapath, lost(path, &path.leader, outcome)))
}

/// Evaluates the hops that synthetic packets from `client` took through the nodes' datapaths.
#[must_use]
pub fn check_hops(state: &ClusterState, path: &Path, client: IpAddr, hops: &[Hop]) -> Check {
    let traced = || hops.iter().filter_map(|hop| Some((&hop.node, hop.results.as_ref().ok()?)));
    let results = || traced().flat_map(|(node, results)| results.iter().map(move |result| (node, result)));
    let endpoints = state.objects.endpoints.get(&path.service);
    let is_gone =
        |pod: &SocketAddr| !endpoints.is_some_and(|endpoints| endpoints.all().any(|endpoint| endpoint.ip == pod.ip()));
    for (node, result) in results() {
        let text = match result {
            TraceResult::Lost(outcome) => lost(path, node, outcome),
            TraceResult::Pod(pod) if is_gone(pod) => symptom!(
                StaleEndpoint,
                Place::on(path, node),
                [Hypothesis::RecentChange, Hypothesis::AgentBehind],
                "{node} forwards connections to {pod}, which is not an endpoint of {}.",
                path.service
            ),
            _ => continue,
        };
        return Check::broken(Step::Datapath, text);
    }
    if let Some((node, why)) = hops.iter().find_map(|hop| Some((&hop.node, hop.results.as_ref().err()?))) {
        return Check::new(
            Step::Datapath,
            CheckResult::Unknown,
            cause!(TraceFailed, "Cannot trace packets for {} on {node}: {why}.", path.vip),
        );
    }
    let pods: BTreeSet<&SocketAddr> =
        results().filter_map(|(_, result)| if let TraceResult::Pod(pod) = result { Some(pod) } else { None }).collect();
    let kernel: BTreeSet<&String> =
        results().filter(|(_, result)| **result == TraceResult::Passthrough).map(|(node, _)| node).collect();
    let proxies: BTreeSet<&String> =
        results().filter(|(_, result)| **result == TraceResult::Proxy).map(|(node, _)| node).collect();
    Check::passed(
        Step::Datapath,
        if !proxies.is_empty() {
            cause!(Delivered, "Packets from {client} are forwarded to Cilium's Envoy on {}.", join(proxies))
        } else if kernel.is_empty() {
            let nodes: BTreeSet<&String> = traced().map(|(node, _)| node).collect();
            cause!(Delivered, "Packets from {client} are forwarded through {} to {}.", join(nodes), join(pods))
        } else {
            cause!(Passthrough, "{} passes packets for {} to kube-proxy or Cilium.", join(kernel), path.vip)
        },
    )
}

/// Describes what the datapath on `node` did with a packet that it should have forwarded.
fn lost(path: &Path, node: &str, outcome: &str) -> Message {
    let Path { vip, service, .. } = path;
    let place = Place::on(path, node);
    match Outcome::named(outcome) {
        Some(Outcome::Expired) => cause!(
            DatapathTimeoutExpired,
            "The agent on {node} has been down for longer than --datapath-timeout, so the node has stopped forwarding."
        ),
        Some(
            Outcome::DropNodeUnreachable
            | Outcome::DropNoBackend
            | Outcome::RejectedReset
            | Outcome::RejectedUnreachable,
        ) => symptom!(
            NoUsableBackend,
            place,
            [Hypothesis::NodeDown, Hypothesis::RecentChange, Hypothesis::AgentBehind],
            "{node} has no usable backend for port {} of {service} ({outcome}).",
            path.port.port
        ),
        // The source ranges in the cluster state allow the traced client, so a drop means that the node's differ.
        Some(
            Outcome::NotOurs
            | Outcome::ArpSuppressed
            | Outcome::NdpSuppressed
            | Outcome::DropNoService
            | Outcome::DropUnknownService
            | Outcome::DropSourceRange,
        ) => symptom!(
            DatapathOutOfSync,
            place,
            [Hypothesis::RecentChange, Hypothesis::AgentBehind],
            "The datapath on {node} does not serve {vip} as the cluster state specifies ({outcome})."
        ),
        _ => cause!(
            Problem(PacketsDropped),
            "The datapath on {node} drops packets for {vip} with the outcome {outcome}."
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_is_parsed_from_ipv6_frame_and_ipv4_frame_with_options() {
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
