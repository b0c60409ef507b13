//! Traces synthetic packets from the leader to the pods, through a copy of each node's datapath.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::PathBuf,
    sync::{Mutex, MutexGuard, PoisonError},
    thread,
};

use announcer_core::{
    explain::{
        Check, Path,
        connections::{ObservationsByNode, Target, TestConnection},
        datapath::{self, Hop, TraceResult},
        vantage::link_of,
    },
    state::{ClusterState, LinkReport, Mac, Protocol, Service},
};

use crate::{
    datapath::DryRunResult,
    l2::client_probe::{self, FIRST_PORT, Request},
    observe::{
        control::{self, ControlError, path::DRY_RUN},
        dry_run::{Connections, DiagnosticRequest, DiagnosticResponse, Frames},
        probe::{Probe, ProbeResult},
    },
};

/// Number of flows to trace for each client IP. It is large enough that every backend node is likely to receive at
/// least one.
const CONNECTIONS: u16 = 64;
/// Maximum number of nodes through which a packet is traced.
///
/// The longest path starts at the node that announces the VIP, and continues to the selected backend node. If that node
/// has no entry for the flow, the packet visits up to eight nodes that may have one, twice each. The path ends at the
/// node that accepts the flow.
const MAX_HOPS: usize = 19;

/// The error for a response of an unexpected type.
pub(super) const OTHER_VERSION: &str = "the agent on that node runs a different version";

/// Returns the MAC address of the interface on which `node` would announce `vip`.
pub(super) fn mac_of(state: &ClusterState, node: &str, vip: IpAddr) -> Option<Mac> {
    link_of(state, node, vip).map(|link| link.mac)
}

/// A client for the agents on all nodes. The local agent relays the requests.
pub(super) struct Agents {
    socket: PathBuf,
    local_node: Option<String>,
    /// The error for each agent that did not respond, keyed by node name. To avoid repeated timeouts, these agents are
    /// not queried again.
    silent: Mutex<BTreeMap<String, String>>,
}

impl Agents {
    /// Creates a client that sends requests through `socket`, the local agent's control socket.
    pub(super) fn new(socket: PathBuf, state: &ClusterState) -> Self {
        let interfaces = client_probe::interfaces();
        let is_local = |link: &LinkReport| interfaces.iter().any(|own| own.mac == link.mac && own.name == link.name);
        let local =
            state.membership.heartbeats().iter().find(|(_, heartbeat)| heartbeat.report.links.iter().any(is_local));
        Self { socket, local_node: local.map(|(node, _)| node.clone()), silent: Mutex::default() }
    }

    /// Returns the node on which the command runs, or `None` if this machine is not a node.
    pub(super) fn local_node(&self) -> Option<&str> {
        self.local_node.as_deref()
    }

    fn silent(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.silent.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn request(&self, node: &str, request: &DiagnosticRequest) -> Result<DiagnosticResponse, String> {
        if let Some(error) = self.silent().get(node) {
            return Err(error.clone());
        }
        control::request_with_body(&self.socket, &format!("{DRY_RUN}/{node}"), request).map_err(|error| match error {
            ControlError::Refused { message, .. } => message,
            other => other.to_string(),
        })
    }

    /// Sends `probe` from `node`.
    pub(super) fn probe(&self, node: &str, probe: Probe) -> Result<ProbeResult, String> {
        // Only this probe cannot fail on an agent that responds.
        let is_infallible = matches!(probe, Probe::Pods { .. });
        match self.request(node, &DiagnosticRequest::Probe(probe)) {
            Ok(DiagnosticResponse::Probed(result)) => Ok(result),
            Ok(_) => Err(OTHER_VERSION.to_owned()),
            Err(error) => {
                if is_infallible {
                    self.silent().insert(node.to_owned(), error.clone());
                }
                Err(error)
            }
        }
    }

    /// Sends the requests, keyed by node name, to those nodes' agents in parallel, and returns the responses.
    fn send(&self, requests: BTreeMap<String, DiagnosticRequest>) -> Vec<(String, Result<DiagnosticResponse, String>)> {
        thread::scope(|scope| {
            let pending: Vec<_> = requests
                .iter()
                .map(|(node, request)| (node, scope.spawn(move || self.request(node, request))))
                .collect();
            let answer = |thread: thread::ScopedJoinHandle<'_, _>| {
                thread.join().unwrap_or_else(|_| Err("the thread that queries the agents panicked".to_owned()))
            };
            pending.into_iter().map(|(node, thread)| (node.clone(), answer(thread))).collect()
        })
    }
}

/// Makes `node` load its copy of the datapath, which takes most of a trace's time, before the trace reaches it.
pub(super) fn preload(state: &ClusterState, node: &str, vip: IpAddr, agents: &Agents) {
    let frame = mac_of(state, node, vip).map(|mac| client_probe::neighbour_request(vip, mac));
    let _reported_by_trace = agents.request(node, &DiagnosticRequest::Try(frame.into_iter().collect()));
}

/// The result of a packet trace.
pub(super) struct Followed {
    /// The diagnosis, or `None` if the datapath does not handle this port.
    pub(super) finding: Option<Check>,
    /// The probing node's source ports, each with the backend to which the load balancer sends its connection.
    pub(super) ports: Vec<TestConnection>,
}

/// A synthetic packet that is being traced.
///
/// If the packet's source IP is the probing node's, `port` is its source port. If the source IP is the client's, `port`
/// is `None`.
struct InFlight {
    port: Option<u16>,
    frame: Vec<u8>,
}

/// Traces synthetic packets through the datapath, using two source IPs.
///
/// `client` is the IP of the client that cannot reach the Service. `local_node` is the probing node's IP, or `None` if the
/// Service's source ranges exclude it.
pub(super) fn follow(
    state: &ClusterState,
    path: &Path,
    (client, local_node): (Option<IpAddr>, Option<IpAddr>),
    agents: &Agents,
) -> Followed {
    let mut ports = Vec::new();
    let finding = packets(state, path, (client, local_node), agents, &mut ports);
    Followed { finding, ports }
}

fn packets(
    state: &ClusterState,
    path: &Path,
    (client, local_node): (Option<IpAddr>, Option<IpAddr>),
    agents: &Agents,
    ports: &mut Vec<TestConnection>,
) -> Option<Check> {
    let port = &path.port;
    let request = match port.protocol {
        Protocol::Tcp => Request::Tcp,
        Protocol::Udp => Request::Dns,
        Protocol::Sctp => return None,
    };
    let leader = mac_of(state, &path.leader, path.vip)?;
    let client = client.filter(|client| client.is_ipv4() == path.vip.is_ipv4());
    let client = client.or(local_node).unwrap_or_else(|| datapath::some_client(state, path));
    let to = (path.vip, port.port, request);
    let own_ports = || FIRST_PORT..FIRST_PORT + CONNECTIONS;
    let of_client = own_ports().filter(|_| local_node != Some(client)).map(|port| (None, client, port));
    let local_ports =
        local_node.into_iter().flat_map(|local_node| own_ports().map(move |port| (Some(port), local_node, port)));
    let begun = of_client
        .chain(local_ports)
        .map(|(port, from, from_port)| InFlight { port, frame: client_probe::request((from, from_port), to, leader) });
    let mut next = BTreeMap::<String, Vec<InFlight>>::from([(path.leader.clone(), begun.collect())]);
    let mut hops: Vec<Hop> = Vec::new();
    for hop in 0..MAX_HOPS {
        // The leader also gets a synthetic ARP request or Neighbor Solicitation.
        let arp_or_ndp = (hop == 0 && !path.is_routed).then(|| client_probe::neighbour_request(path.vip, leader));
        for (node, local_ports, answer) in trace_on_nodes(std::mem::take(&mut next), arp_or_ndp.as_ref(), agents) {
            let mut dry_runs = match answer {
                Ok(dry_runs) => dry_runs.into_iter(),
                Err(why) => {
                    let local_ports = local_ports.into_iter().flatten();
                    if hop == 0 {
                        ports.extend(local_ports.map(|port| (port, Target::Unknown(port))));
                    } else {
                        ports.extend(local_ports.take(1).map(|port| (port, Target::Node(node.clone()))));
                    }
                    hops.push(Hop { node, results: Err(why) });
                    continue;
                }
            };
            let arp_or_ndp = arp_or_ndp.as_ref().and_then(|_| dry_runs.next());
            if let Some(broken) =
                arp_or_ndp.and_then(|arp_or_ndp| datapath::neighbour_request(path, &arp_or_ndp.outcome))
            {
                return Some(broken);
            }
            let mut results = BTreeSet::new();
            for (port, DryRunResult { outcome, mut frame }) in local_ports.into_iter().zip(dry_runs) {
                let result = datapath::trace_result(state, &outcome, &frame);
                let target = match &result {
                    TraceResult::Pod(pod) => Some(Target::Pod(*pod)),
                    TraceResult::Proxy => Some(Target::Proxy(node.clone())),
                    TraceResult::Passthrough => Some(Target::Passthrough),
                    TraceResult::Node(_) | TraceResult::Lost(_) => None,
                };
                ports.extend(port.zip(target));
                if let TraceResult::Node(to) = &result {
                    // Rewrite the destination MAC, as a router on the path would.
                    if let (Some(to), Some(Mac(mac))) = (frame.first_chunk_mut(), mac_of(state, to, path.vip)) {
                        *to = mac;
                    }
                    next.entry(to.clone()).or_default().push(InFlight { port, frame });
                }
                results.insert(result);
            }
            hops.push(Hop { node, results: Ok(results) });
        }
    }
    Some(datapath::check_hops(state, path, client, &hops))
}

/// The result of tracing frames on one node: the node's name, the `port` of each traced `InFlight` packet, and the
/// trace results or an error message.
type NodeTrace = (String, Vec<Option<u16>>, Result<Vec<DryRunResult>, String>);

/// Runs each node's synthetic frames through that node's datapath and returns the results. If `arp_or_ndp` is set, that
/// ARP or NDP request is run before the frames.
fn trace_on_nodes(
    by_node: BTreeMap<String, Vec<InFlight>>,
    arp_or_ndp: Option<&Vec<u8>>,
    agents: &Agents,
) -> impl Iterator<Item = NodeTrace> {
    let (mut ports, mut requests) = (BTreeMap::new(), BTreeMap::new());
    for (node, packets) in by_node {
        let (of_node, frames): (Vec<_>, Frames) = packets.into_iter().map(|packet| (packet.port, packet.frame)).unzip();
        let frames = arp_or_ndp.into_iter().cloned().chain(frames).collect();
        requests.insert(node.clone(), DiagnosticRequest::Try(frames));
        ports.insert(node, of_node);
    }
    agents.send(requests).into_iter().map(move |(node, answer)| {
        let dry_runs = answer.and_then(|answer| match answer {
            DiagnosticResponse::Tried(dry_runs) => Ok(dry_runs),
            _ => Err(OTHER_VERSION.to_owned()),
        });
        let ports = ports.remove(&node).unwrap_or_default();
        (node, ports, dry_runs)
    })
}

/// Queries the node that announces the VIP, and the backend nodes, for flow entries that match `connections`.
///
/// If `connections.forget` is set, each node also deletes the matching entries. A node that does not respond is omitted
/// from the result, and its entries remain until they expire after two minutes.
pub(super) fn observed(
    state: &ClusterState,
    path: &Path,
    connections: Connections,
    agents: &Agents,
) -> ObservationsByNode {
    let endpoints = state.objects.endpoints.get(&path.service).into_iter().flat_map(|endpoints| endpoints.all());
    let is_on_all_nodes = state.objects.services.get(&path.service).is_some_and(Service::is_cilium_proxy);
    let proxies = state.membership.heartbeats().keys().filter(|_| is_on_all_nodes).cloned();
    let nodes = endpoints.filter_map(|endpoint| endpoint.node.clone()).chain(proxies).chain([path.leader.clone()]);
    let responses = agents.send(nodes.map(|node| (node, DiagnosticRequest::Connections(connections))).collect());
    let observed = responses.into_iter().filter_map(|(node, answer)| match answer {
        Ok(DiagnosticResponse::Observed(observed)) => Some((node, observed)),
        Ok(_) => None,
        Err(error) => {
            agents.silent().insert(node, error);
            None
        }
    });
    observed.collect()
}
