//! Evaluates the test connections that `explain` opens, and the connections of the client given with `--from`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{Finding, Message, Path, Step, Verdict, envoy, forwarding_mode, join};
use crate::problem::{ObjectKind, ProblemKind};
use crate::state::{ClusterState, Endpoint, LinkReport, Protocol, Service};

/// How far a connection has progressed, as seen by the node that hosts its pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Progress {
    /// The node has delivered the request to the pod.
    Delivered,
    /// The pod has replied.
    Answered,
    /// The client has acknowledged the reply.
    Confirmed,
}

/// A connection as seen by its backend node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    pub progress: Progress,
    /// Time since the connection's last packet. The actual time may be a few seconds longer.
    pub idle: Duration,
}

/// A client's connections to a VIP, as reported by one backend node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Observation {
    /// Connections by client port.
    pub connections: BTreeMap<u16, Connection>,
    /// The interface through which the node routes replies to the client.
    pub reply_link: Option<String>,
}

/// A client's connections, keyed by the backend node that reported them. Nodes that did not respond are omitted.
pub type ObservationsByNode = BTreeMap<String, Observation>;

/// The backend that the datapath selects for a connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Pod(SocketAddr),
    /// A pod on the named node. The pod is unknown, because the node's agent did not report which pod it selects.
    Node(String),
    /// Cilium's Envoy on the named node.
    Proxy(String),
    /// kube-proxy or Cilium selects the pod.
    Passthrough,
    /// The backend is unknown because the leader's agent did not respond. Holds the connection's source port.
    Unknown(u16),
}

/// A test connection: its source port and the backend that the datapath selects for it.
pub type TestConnection = (u16, Target);

/// The result of a test connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectResult {
    Accepted,
    Refused,
    TimedOut,
}

/// Maximum number of test connections per Service port.
const MAX_TEST_CONNECTIONS: usize = 16;

/// Selects the test connections to open: one per pod. If there are too many pods, the selection is spread evenly over
/// their nodes.
///
/// Pods on the local node are skipped: packets to them would return from the LAN with the node's own source IP, and the
/// kernel drops those.
#[must_use]
pub fn to_open(
    state: &ClusterState,
    path: &Path,
    local_node: &str,
    ports: &BTreeMap<Target, u16>,
) -> Vec<TestConnection> {
    let mut by_node = BTreeMap::<&str, Vec<TestConnection>>::new();
    for (target, port) in ports {
        let node = node_of(state, path, target);
        if node != local_node {
            by_node.entry(node).or_default().push((*port, target.clone()));
        }
    }
    let most = by_node.values().map(Vec::len).max().unwrap_or_default();
    let in_turn = (0..most).flat_map(|turn| by_node.values().filter_map(move |trials| trials.get(turn).cloned()));
    in_turn.take(MAX_TEST_CONNECTIONS).collect()
}

/// Returns the name of the backend node for `target`, or of the leader if the backend node is unknown.
fn node_of<'a>(state: &'a ClusterState, path: &'a Path, target: &'a Target) -> &'a str {
    let endpoints = || state.endpoints.get(&path.service).into_iter().flatten();
    let of_pod = |pod: &SocketAddr| endpoints().find(|endpoint: &&Endpoint| endpoint.ip == pod.ip());
    match target {
        Target::Pod(pod) => of_pod(pod).and_then(|endpoint| endpoint.node.as_deref()).unwrap_or(&path.leader),
        Target::Node(node) | Target::Proxy(node) => node,
        Target::Passthrough | Target::Unknown(_) => &path.leader,
    }
}

/// Evaluates the test connections from `local_node` to the VIP of `path`. Returns `None` if the results are
/// inconclusive.
#[must_use]
pub fn judge(
    state: &ClusterState,
    path: &Path,
    (local_node, client): (&str, IpAddr),
    endings: &[(TestConnection, ConnectResult)],
    observed: &ObservationsByNode,
) -> Option<Finding> {
    let Path { vip, service, leader, .. } = path;
    let port = &path.port;
    let of =
        |wanted: ConnectResult| endings.iter().filter(move |(_, ending)| *ending == wanted).map(|(trial, _)| trial);
    let is_known = |(_, target): &&TestConnection| !matches!(target, Target::Unknown(_));
    let nodes =
        |ending| of(ending).filter(is_known).map(|(_, target)| node_of(state, path, target)).collect::<BTreeSet<_>>();
    let broken = |text: Message| Some(Finding::broken(Step::Connection, text));
    let (accepting, refusing) = (nodes(ConnectResult::Accepted), nodes(ConnectResult::Refused));
    if of(ConnectResult::Refused).next().is_some() {
        if state.services.get(service).is_some_and(Service::is_cilium_proxy) {
            return broken(envoy::refused(path, &on(&refusing)));
        }
        return broken(refused(path, &refusing));
    }
    let is_answered = of(ConnectResult::Accepted).next().is_some();
    for (client_port, target) in of(ConnectResult::TimedOut) {
        let node = node_of(state, path, target);
        let pod = match target {
            Target::Pod(pod) => pod.ip(),
            Target::Node(_) => {
                return broken(cause!(
                    NodeUnreachable,
                    "{local_node} gets no response from the pods of {service} on {node}, or from the agent on that \
                     node. Check the route from {node} to {client}, and any firewall between the nodes."
                ));
            }
            Target::Proxy(_) => path.vip,
            Target::Passthrough => {
                return broken(cause!(
                    PassthroughTimeout,
                    "The connection to {vip} timed out. Traffic for {service} is forwarded by kube-proxy or \
                     Cilium on {leader}, not by announcer. Check the forwarding rules on that node, and that the \
                     pods accept connections."
                ));
            }
            // This connection may have gone to a local pod, which cannot reply over the LAN.
            Target::Unknown(_) if is_answered || !has_pods_elsewhere(state, path, local_node) => continue,
            Target::Unknown(_) => {
                return broken(cause!(
                    LeaderUnresponsive,
                    "Connections from {local_node} to {vip} timed out, and the agent on the leader {leader} is \
                     not responding. Check that the agent is running, and look for errors in its log."
                ));
            }
        };
        // The node's agent exited after the trace.
        let Some(observed) = observed.get(node) else { continue };
        return broken(match observed.connections.get(client_port).map(|connection| connection.progress) {
            None => cause!(
                RequestDropped,
                "Packets from {local_node} to {vip} do not reach {node}, which runs pods of {service}. Check \
                 whether a switch or firewall is dropping the packets."
            ),
            Some(Progress::Delivered) if accepting.contains(node) => cause!(
                PodUnresponsive,
                "Pod {pod} of {service} on {node} is Ready but does not respond, although other pods on that node \
                 do. Check that the pod is listening on the target port."
            ),
            Some(progress) => lost(state, path, (node, observed), client, progress),
        });
    }
    if !is_answered {
        return None;
    }
    let verb = if port.protocol == Protocol::Tcp { "accept connections to" } else { "answer DNS requests to" };
    Some(Finding::passed(
        Step::Connection,
        cause!(
            Connected,
            "Pods of {service}{} {verb} {vip} port {}. {}",
            on(&accepting),
            port.port,
            remaining_causes([path])
        ),
    ))
}

/// Describes why a client might still be unable to connect, even though the test connections from a node succeeded.
fn remaining_causes<'p>(paths: impl IntoIterator<Item = &'p Path>) -> String {
    let policies: BTreeSet<&String> =
        paths.into_iter().flat_map(|path| path.network_policies.iter().flatten()).collect();
    if policies.is_empty() {
        return "If a client still gets an error, check the application or the Gateway.".to_owned();
    }
    format!(
        "NetworkPolicy {} may allow traffic from nodes but block external clients. Connect from a client, then \
         run this command again with `--from CLIENT`.",
        join(policies)
    )
}

/// Summarizes successful test connections to several ports.
#[must_use]
pub fn all_work(paths: &[&Path]) -> Finding {
    let tried = paths.iter().map(|path| SocketAddr::new(path.vip, path.port.port));
    Finding::passed(
        Step::Connection,
        cause!(AllPortsConnected, "Pods respond on {}. {}", join(tried), remaining_causes(paths.iter().copied())),
    )
}

/// Formats node names as a message suffix such as " on n1 and n2". Returns an empty string if `nodes` is empty.
fn on(nodes: &BTreeSet<&str>) -> String {
    if nodes.is_empty() { String::new() } else { format!(" on {}", join(nodes)) }
}

fn has_pods_elsewhere(state: &ClusterState, path: &Path, local_node: &str) -> bool {
    let mut endpoints = state.endpoints.get(&path.service).into_iter().flatten();
    endpoints.any(|endpoint| endpoint.ready && endpoint.node.as_deref() != Some(local_node))
}

fn refused(path: &Path, nodes: &BTreeSet<&str>) -> Message {
    cause!(
        ConnectionRefused,
        "Pods of {}{} refuse connections to port {}. Check that the application listens on the Service's \
         `targetPort`, and not only on 127.0.0.1.",
        path.service,
        on(nodes),
        path.port.port
    )
}

/// Returns the warning message for an interface with strict reverse path filtering (`rp_filter`).
#[must_use]
pub fn strict_filter(link: &str) -> String {
    format!(
        "interface {link} has strict rp_filter, which drops packets from clients that this node routes through \
         another interface; run `sysctl -w net.ipv4.conf.{link}.rp_filter=2` on the node"
    )
}

/// Returns a warning if strict reverse path filtering (`rp_filter`) on the backend node drops the client's requests.
/// This happens only for IPv4 with asymmetric routing.
fn dropping_filter(state: &ClusterState, path: &Path, (node, observed): (&str, &Observation)) -> Option<String> {
    let report = &state.heartbeats.get(node)?.report;
    let links = || report.links.iter().filter(|link| link.up);
    let is_near = |link: &&LinkReport| link.networks().any(|net| net.contains(&path.vip));
    let request_link = &links().find(is_near).or_else(|| links().next())?.name;
    let is_strict = report.has_problem(ProblemKind::StrictRpFilter, &ObjectKind::Interface.named(request_link));
    (path.vip.is_ipv4() && observed.reply_link.as_ref()? != request_link && is_strict)
        .then(|| strict_filter(request_link))
}

/// Diagnoses a connection that stalled in state `progress` on its backend node.
fn lost(
    state: &ClusterState,
    path: &Path,
    (node, observed): (&str, &Observation),
    client: IpAddr,
    progress: Progress,
) -> Message {
    let Path { vip, leader, service, .. } = path;
    let report = state.heartbeats.get(node).map(|heartbeat| &heartbeat.report);
    let links: Vec<_> = report.into_iter().flat_map(|report| &report.links).filter(|link| link.up).collect();
    let is_delivered = progress == Progress::Delivered;
    if is_delivered && let Some(filter) = dropping_filter(state, path, (node, observed)) {
        return cause!(StrictRpFilter, "Packets from {client} do not reach the pods of {service} on {node}: {filter}.");
    }
    // If the node has a gateway, replies that leave through another interface are redirected to that gateway.
    let has_router =
        report.is_some_and(|report| report.gateways.iter().any(|router| router.is_ipv4() == vip.is_ipv4()));
    let is_other = |name: &&String| (is_delivered || !has_router) && links.iter().all(|link| link.name != **name);
    if let Some(other) = observed.reply_link.as_ref().filter(is_other) {
        return cause!(
            AsymmetricRoute,
            "{node} routes replies to {client} through {other}, but the requests arrive on {}, so the replies are \
             lost. Fix the route to {client} on {node}.",
            join(links.iter().map(|link| &link.name))
        );
    }
    if is_delivered && state.services.get(service).is_some_and(Service::is_cilium_proxy) {
        return envoy::unresponsive(path, node);
    }
    if is_delivered {
        let who = match path.network_policies.as_deref() {
            None => "a NetworkPolicy or the host firewall is probably blocking".to_owned(),
            Some([]) => "no NetworkPolicy applies, so the host firewall or a CNI-specific policy is probably blocking"
                .to_owned(),
            Some(names) => format!("NetworkPolicy {} selects the pods and is probably blocking", names.join(" or ")),
        };
        return cause!(
            BlockedByPolicy,
            "Requests reach {node}, but the pods of {service} do not reply: {who} {client}. The client's source \
             IP is preserved, so the rules must allow that IP as well as node and pod IPs. {}",
            forwarding_mode::unsupported_by_dsr(state)
        );
    }
    if !links.iter().any(|link| link.networks().any(|net| net.contains(vip))) {
        return cause!(
            StatefulFirewall,
            "A stateful router or firewall is probably dropping the replies from {node} because routing is \
             asymmetric: the requests go through {leader}. Run the agents with `--reply leader` to send replies \
             along the same path."
        );
    }
    cause!(
        ReplyDropped,
        "Pods on {node} reply, but the replies do not reach {client}. A switch or hypervisor is probably dropping \
         packets from {node} with source IP {vip}. Allow the pool's IPs on every node's switch port (port \
         security, IP source guard, Proxmox `ipfilter`)."
    )
}

/// Maximum measurement error of a connection's idle time ([`Connection::idle`]).
const AGE_MARGIN: Duration = Duration::from_secs(8);

/// Returns the state in which the client's most recent failed connection stalled. Returns `None` if no connection
/// failed or a later one succeeded.
fn failed(observed: &Observation) -> Option<Progress> {
    let is_confirmed = |connection: &&Connection| connection.progress == Progress::Confirmed;
    let worked = observed.connections.values().filter(is_confirmed).map(|connection| connection.idle).min();
    let others = observed.connections.values().filter(|connection| !is_confirmed(connection));
    let newest = others.min_by_key(|connection| connection.idle)?;
    worked.is_none_or(|worked| newest.idle <= worked + AGE_MARGIN).then_some(newest.progress)
}

/// Evaluates the connections of the `--from` client, after the test connections have succeeded.
#[must_use]
pub fn of_client(state: &ClusterState, path: &Path, client: IpAddr, observed: &ObservationsByNode) -> Finding {
    if let Some(finding) = forwarding_mode::untracked_client(state, path, client) {
        return finding;
    }
    let Path { vip, leader, service, .. } = path;
    if let Some((node, observed, progress)) =
        observed.iter().find_map(|(node, observed)| Some((node, observed, failed(observed)?)))
    {
        return Finding::broken(Step::Client, lost(state, path, (node, observed), client, progress));
    }
    let nodes: Vec<&String> =
        observed.iter().filter(|(_, observed)| !observed.connections.is_empty()).map(|(node, _)| node).collect();
    if !nodes.is_empty() {
        return Finding::passed(
            Step::Client,
            cause!(ClientConnected, "{client} has connections to pods of {service} on {}.", join(nodes)),
        );
    }
    let links = state.heartbeats.get(leader).into_iter().flat_map(|heartbeat| &heartbeat.report.links);
    let near: Vec<_> = links.filter(|link| link.networks().any(|net| net.contains(vip))).collect();
    let is_on_lan = near.iter().any(|link| link.networks().any(|net| net.contains(&client)));
    let (holder, table) = (
        if is_on_lan { client.to_string() } else { format!("the router between {client} and {vip}") },
        if vip.is_ipv4() { "ARP" } else { "neighbour" },
    );
    let otherwise = if is_on_lan {
        ""
    } else {
        " If the entry is correct, a firewall on the path is probably dropping the client's packets."
    };
    let macs = join(near.iter().map(|link| link.mac));
    Finding::new(
        Step::Client,
        Verdict::Unknown,
        cause!(
            NoClientTraffic,
            "No node has seen a connection from {client} to {vip} in the last two minutes. If {client} did try to \
             connect, the {table} entry for {vip} on {holder} is probably stale and should be flushed. The correct \
             MAC address is {macs}.{otherwise}"
        ),
    )
}

/// Reports the test connections that were opened, so that an operator can recognize them in logs and packet captures.
#[must_use]
pub fn opened(local_node: &str, path: &Path, client: IpAddr, trials: &[TestConnection]) -> Finding {
    let ports = join(trials.iter().map(|(port, _)| port));
    let text = match trials.len() {
        1 => cause!(
            TestConnectionsOpened,
            "{local_node} opened a test connection to {} from {client} (source port {ports}) and cleaned it up \
             afterwards.",
            path.vip
        ),
        _ => cause!(
            TestConnectionsOpened,
            "{local_node} opened test connections to {} from {client} (source ports {ports}) and cleaned them up \
             afterwards.",
            path.vip
        ),
    };
    Finding::passed(Step::TestConnection, text)
}

/// Numbers of accepted, refused and timed-out test connections that were made to the pod IPs on the local node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OwnPods {
    pub accepted: usize,
    pub refused: usize,
    pub silent: usize,
}

/// Evaluates test connections that were made to the pod IPs on the local node, bypassing the VIP. Returns `None` if the
/// Service has no local pods.
#[must_use]
pub fn own_pods(local_node: &str, path: &Path, pods: OwnPods) -> Option<Finding> {
    let service = &path.service;
    let text = match pods {
        OwnPods { refused: 1.., .. } => refused(path, &[local_node].into()),
        OwnPods { silent: 1.., .. } => {
            cause!(
                PodUnresponsive,
                "Pods of {service} on {local_node} are Ready but do not respond to connections from that node. \
                 Check that they are listening on the target port."
            )
        }
        OwnPods { accepted: 1.., .. } => {
            let text = cause!(
                LocalPodsConnected,
                "The pods on {local_node} accept direct connections for port {}. To test them through the load \
                 balancer IP, run this command on another node.",
                path.port.port
            );
            return Some(Finding::passed(Step::TestConnection, text));
        }
        OwnPods { .. } => return None,
    };
    Some(Finding::broken(Step::Connection, text))
}

fn unseen(text: Message) -> Finding {
    Finding::new(Step::Connection, Verdict::Unknown, text)
}

/// Reports that no test connection was opened because all pods are on the local node.
#[must_use]
pub fn only_own_pods(local_node: &str, path: &Path) -> Finding {
    unseen(cause!(
        OnlyLocalPods,
        "All pods of {} are on {local_node}, so a test from this node would not take a client's path. Run this \
         command on another node that does not announce {}.",
        path.service,
        path.vip
    ))
}

/// Reports that the Service has too many ports to test in one run. `next` is the first untested port.
#[must_use]
pub fn too_many(next: &Path) -> Finding {
    let port = SocketAddr::new(next.vip, next.port.port);
    unseen(cause!(
        TooManyPorts,
        "{} has too many ports to test in one run. Specify a single port, such as {port}.",
        next.service
    ))
}

/// Reports that a VIP is advertised only over BGP, so there is no L2 leader to send test packets to.
#[must_use]
pub fn only_routed(vip: IpAddr) -> Finding {
    unseen(cause!(
        BgpOnly,
        "{vip} is advertised only over BGP, so no test packets were sent. To verify the routes and the \
         pods, connect from a client while running `announcer monitor {vip}`."
    ))
}

/// Reports that a port cannot be tested because it serves neither TCP nor DNS.
#[must_use]
pub fn cannot_try(path: &Path) -> Finding {
    unseen(cause!(
        UntestableProtocol,
        "This port of {} serves neither TCP nor DNS, so it cannot be tested automatically. Test it with the \
         application's own client.",
        path.service
    ))
}

/// Reports that the Service's source ranges exclude the local node.
#[must_use]
pub fn not_admitted(local_node: &str, path: &Path) -> Finding {
    unseen(cause!(
        LocalNodeDenied,
        "`spec.loadBalancerSourceRanges` of {} excludes the IP address of {local_node}, so no test connection was \
         opened. Test from an allowed client instead.",
        path.service
    ))
}
