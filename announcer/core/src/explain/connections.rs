//! What connections tell that were opened by the LAN, and those of the client that cannot reach the address.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{Finding, Link, Path, Verdict, join};
use crate::state::{ClusterState, Endpoint, LinkReport, Protocol, Service};

/// How far a connection has got, as the node with its pod sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Progress {
    /// The node has passed the request on to the pod.
    Delivered,
    /// The pod has answered.
    Answered,
    /// The client has got the answer.
    Confirmed,
}

/// A connection, as the node with its pod sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    pub progress: Progress,
    /// Time since its last packet, or some seconds less.
    pub idle: Duration,
}

/// What a node knows of a client's connections to an address.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Seen {
    /// By the client's port.
    pub connections: BTreeMap<u16, Connection>,
    /// The link by which the node's routes lead to the client.
    pub reply_link: Option<String>,
}

/// What the nodes with pods know of a client's connections. Those that did not say are missing.
pub type SeenByNodes = BTreeMap<String, Seen>;

/// Where the programs lead a connection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    Pod(SocketAddr),
    /// To this node, which does not say more.
    Node(String),
    /// kube-proxy or Cilium select a pod.
    Kernel,
    /// The leader's agent does not say where, so a connection from this port may get to any pod.
    Unknown(u16),
}

/// A connection to open: the client's port, and where the programs lead it.
pub type Trial = (u16, Target);

/// How the connection ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    Accepted,
    Refused,
    Silent,
}

/// Most connections that are opened.
const MOST: usize = 16;

/// Selects the connections to open: one for each pod, and of many pods one on each node first. The asker's own pods are left out: what it
/// sends to them by the LAN comes back to it, and its kernel drops packets from itself.
#[must_use]
pub fn to_open(state: &ClusterState, path: &Path, asker: &str, ports: &BTreeMap<Target, u16>) -> Vec<Trial> {
    let mut by_node = BTreeMap::<&str, Vec<Trial>>::new();
    for (target, port) in ports {
        let node = node_of(state, path, target);
        if node != asker {
            by_node.entry(node).or_default().push((*port, target.clone()));
        }
    }
    let most = by_node.values().map(Vec::len).max().unwrap_or_default();
    let in_turn = (0..most).flat_map(|turn| by_node.values().filter_map(move |trials| trials.get(turn).cloned()));
    in_turn.take(MOST).collect()
}

/// The node from which a connection is answered.
fn node_of<'a>(state: &'a ClusterState, path: &'a Path, target: &'a Target) -> &'a str {
    let endpoints = || state.endpoints.get(&path.service).into_iter().flatten();
    let of_pod = |pod: &SocketAddr| endpoints().find(|endpoint: &&Endpoint| endpoint.ip == pod.ip());
    match target {
        Target::Pod(pod) => of_pod(pod).and_then(|endpoint| endpoint.node.as_deref()).unwrap_or(&path.leader),
        Target::Node(node) => node,
        Target::Kernel | Target::Unknown(_) => &path.leader,
    }
}

/// Judges the connections that `asker` opened to the address of `path`. None: there were none.
#[must_use]
pub fn judge(
    state: &ClusterState,
    path: &Path,
    (asker, client): (&str, IpAddr),
    endings: &[(Trial, Ending)],
    seen: &SeenByNodes,
) -> Option<Finding> {
    let Path { vip, service, leader, .. } = path;
    let port = &path.port;
    let of = |wanted: Ending| endings.iter().filter(move |(_, ending)| *ending == wanted).map(|(trial, _)| trial);
    let is_known = |(_, target): &&Trial| !matches!(target, Target::Unknown(_));
    let nodes =
        |ending| of(ending).filter(is_known).map(|(_, target)| node_of(state, path, target)).collect::<BTreeSet<_>>();
    let broken = |text: String| Some(Finding::broken(Link::Connection, text));
    let (accepting, refusing) = (nodes(Ending::Accepted), nodes(Ending::Refused));
    if of(Ending::Refused).next().is_some() {
        if state.services.get(service).is_some_and(Service::is_cilium_proxy) {
            return broken(format!(
                "Cilium{} rejects connections to port {} of {service}: check the status of the Gateway or Ingress, and that \
                 Cilium's agent and Envoy are ready.",
                on(&refusing),
                port.port
            ));
        }
        return broken(refused(path, &refusing));
    }
    let is_answered = of(Ending::Accepted).next().is_some();
    for (client_port, target) in of(Ending::Silent) {
        let node = node_of(state, path, target);
        let pod = match target {
            Target::Pod(pod) => pod,
            Target::Node(_) => {
                return broken(format!(
                    "Neither pods of {service} on {node} nor its agent answer {asker}: correct its routes to {client}, or the firewall \
                     between."
                ));
            }
            Target::Kernel => {
                return broken(format!(
                    "kube-proxy or Cilium on {leader} serves {service}, and no answer came: look at their rules and at the pods, as \
                     announcer only announces {vip}."
                ));
            }
            // A pod of the asker's cannot answer it, and others may have got this one connection.
            Target::Unknown(_) if is_answered || !has_pods_elsewhere(state, path, asker) => continue,
            Target::Unknown(_) => {
                return broken(format!(
                    "{asker} gets no answer from {vip}, and the agent of {leader}, which leads it, does not say why: start that agent, or see \
                     its log."
                ));
            }
        };
        // Its agent ended just now.
        let Some(seen) = seen.get(node) else { continue };
        return broken(match seen.connections.get(client_port).map(|connection| connection.progress) {
            None => format!(
                "What {asker} sends to {vip} does not reach {node}, which has pods of {service}: a switch or firewall on the way drops it."
            ),
            Some(Progress::Delivered) if accepting.contains(node) => format!(
                "Pod {} of {service} on {node} counts as ready and does not answer, while others there do: look at that pod.",
                pod.ip()
            ),
            Some(progress) => lost(state, path, (node, seen), client, progress),
        });
    }
    if !is_answered {
        return None;
    }
    let verb = if port.protocol == Protocol::Tcp { "accept connections to" } else { "answer DNS requests to" };
    Some(Finding::works(
        Link::Connection,
        format!("Pods of {service}{} {verb} {vip} port {}. {}", on(&accepting), port.port, what_is_left([path])),
    ))
}

/// What can still keep a client from pods that answer a node.
fn what_is_left<'p>(paths: impl IntoIterator<Item = &'p Path>) -> String {
    let policies: BTreeSet<&String> =
        paths.into_iter().flat_map(|path| path.network_policies.iter().flatten()).collect();
    if policies.is_empty() {
        return "If a client gets an error, it comes from the application or the Gateway.".to_owned();
    }
    format!(
        "NetworkPolicy {} may admit nodes and no clients: let a client try, then ask again with `--from CLIENT`.",
        join(policies)
    )
}

/// Sums up connections to all ports that can be tried. They all work.
#[must_use]
pub fn all_work(paths: &[&Path]) -> Finding {
    let tried = paths.iter().map(|path| SocketAddr::new(path.vip, path.port.port));
    Finding::works(Link::Connection, format!("Pods answer at {}. {}", join(tried), what_is_left(paths.iter().copied())))
}

/// " on n1 and n2", or nothing if the nodes are not known.
fn on(nodes: &BTreeSet<&str>) -> String {
    if nodes.is_empty() { String::new() } else { format!(" on {}", join(nodes)) }
}

fn has_pods_elsewhere(state: &ClusterState, path: &Path, asker: &str) -> bool {
    let mut endpoints = state.endpoints.get(&path.service).into_iter().flatten();
    endpoints.any(|endpoint| endpoint.ready && endpoint.node.as_deref() != Some(asker))
}

fn refused(path: &Path, nodes: &BTreeSet<&str>) -> String {
    format!(
        "Pods of {}{} refuse the connection to port {}: their program does not listen at the Service's `targetPort`, or only on 127.0.0.1.",
        path.service,
        on(nodes),
        path.port.port
    )
}

/// The warning of a node whose link has a strict `rp_filter`. Other nodes know it by these words.
#[must_use]
pub fn strict_filter(link: &str) -> String {
    format!(
        "link {link} has a strict rp_filter: it drops packets of clients that this node reaches through another link; `sysctl -w \
         net.ipv4.conf.{link}.rp_filter=2` on the node lets them in"
    )
}

/// That warning, if the filter drops the client's requests. It does so only in IPv4, and only if the way back is by another link.
fn dropping_filter(state: &ClusterState, path: &Path, (node, seen): (&str, &Seen)) -> Option<String> {
    let report = &state.heartbeats.get(node)?.report;
    let links = || report.links.iter().filter(|link| link.up);
    let is_near = |link: &&LinkReport| link.networks().any(|net| net.contains(&path.vip));
    let request_link = &links().find(is_near).or_else(|| links().next())?.name;
    let warning = strict_filter(request_link);
    (path.vip.is_ipv4() && seen.reply_link.as_ref()? != request_link && report.problems.contains(&warning))
        .then_some(warning)
}

/// Why a connection that has got so far on its pod's node gets no further.
fn lost(state: &ClusterState, path: &Path, (node, seen): (&str, &Seen), client: IpAddr, progress: Progress) -> String {
    let Path { vip, leader, service, .. } = path;
    let report = state.heartbeats.get(node).map(|heartbeat| &heartbeat.report);
    let links: Vec<_> = report.into_iter().flat_map(|report| &report.links).filter(|link| link.up).collect();
    let is_delivered = progress == Progress::Delivered;
    if is_delivered && let Some(filter) = dropping_filter(state, path, (node, seen)) {
        return format!("Pods of {service} on {node} do not get what {client} sends: {filter}.");
    }
    // Replies that reach the other link are sent back to the router that the requests may have come from, if there is one.
    let has_router =
        report.is_some_and(|report| report.gateways.iter().any(|router| router.is_ipv4() == vip.is_ipv4()));
    let is_other = |name: &&String| (is_delivered || !has_router) && links.iter().all(|link| link.name != **name);
    if let Some(other) = seen.reply_link.as_ref().filter(is_other) {
        return format!(
            "{node} sends its replies to {client} by {other}, where they get lost; requests come by {}: correct the route to {client} on \
             {node}.",
            join(links.iter().map(|link| &link.name))
        );
    }
    if is_delivered {
        let who = match path.network_policies.as_deref() {
            None => "a NetworkPolicy or the node's firewall does not admit".to_owned(),
            Some([]) => {
                "no NetworkPolicy applies, so the node's firewall or a policy of your CNI's own kind does not admit"
                    .to_owned()
            }
            Some(names) => format!("NetworkPolicy {} applies to them, and seems not to admit", names.join(" or ")),
        };
        return format!(
            "Pods of {service} on {node} get the request and do not answer: {who} {client}. Pods see the client's own address: allow that, \
             not only nodes and pods."
        );
    }
    if !links.iter().any(|link| link.networks().any(|net| net.contains(vip))) {
        return format!(
            "A router or firewall drops the replies of {node}, as it has not seen the requests, which come by {leader}: start the agents with \
             `--reply leader`."
        );
    }
    format!(
        "Pods on {node} answer, and their replies do not reach {client}: a switch or hypervisor drops what {node} sends as {vip}. Allow the \
         pool's addresses at the ports of all nodes (port security, source guard, Proxmox' `ipfilter`)."
    )
}

/// How long a connection's age may be off (see [`Connection::idle`]).
const AGE_MARGIN: Duration = Duration::from_secs(8);

/// A client's newest connection on a node that has failed, unless a later one has worked.
fn failed(seen: &Seen) -> Option<Progress> {
    let is_confirmed = |connection: &&Connection| connection.progress == Progress::Confirmed;
    let worked = seen.connections.values().filter(is_confirmed).map(|connection| connection.idle).min();
    let others = seen.connections.values().filter(|connection| !is_confirmed(connection));
    let newest = others.min_by_key(|connection| connection.idle)?;
    worked.is_none_or(|worked| newest.idle <= worked + AGE_MARGIN).then_some(newest.progress)
}

/// Judges the connections of the client that cannot reach the address, after others have worked.
#[must_use]
pub fn of_client(state: &ClusterState, path: &Path, client: IpAddr, seen: &SeenByNodes) -> Finding {
    let Path { vip, leader, service, .. } = path;
    if let Some((node, seen, progress)) = seen.iter().find_map(|(node, seen)| Some((node, seen, failed(seen)?))) {
        return Finding::broken(Link::Client, lost(state, path, (node, seen), client, progress));
    }
    let nodes: Vec<&String> =
        seen.iter().filter(|(_, seen)| !seen.connections.is_empty()).map(|(node, _)| node).collect();
    if !nodes.is_empty() {
        return Finding::works(
            Link::Client,
            format!("{client} has connections to pods of {service} on {}.", join(nodes)),
        );
    }
    let links = state.heartbeats.get(leader).into_iter().flat_map(|heartbeat| &heartbeat.report.links);
    let near: Vec<_> = links.filter(|link| link.networks().any(|net| net.contains(vip))).collect();
    let is_on_lan = near.iter().any(|link| link.networks().any(|net| net.contains(&client)));
    let (holder, table) = (
        if is_on_lan { client.to_string() } else { format!("the router between {client} and {vip}") },
        if vip.is_ipv4() { "ARP" } else { "neighbour" },
    );
    let otherwise = if is_on_lan { "" } else { " If it does, a firewall on the way drops the client's packets." };
    let macs = join(near.iter().map(|link| link.mac));
    Finding::new(
        Link::Client,
        Verdict::Unseen,
        format!(
            "No node has got a connection from {client} to {vip} within two minutes. If {client} has tried, the {table} entry for {vip} on \
             {holder} is old: clear it there. It should say {macs}.{otherwise}"
        ),
    )
}

/// Names the connections that were opened, so that whoever watches the LAN knows whose they are.
#[must_use]
pub fn opened(asker: &str, path: &Path, client: IpAddr, trials: &[Trial]) -> Finding {
    let ports = join(trials.iter().map(|(port, _)| port));
    let text = match trials.len() {
        1 => format!(
            "{asker} opened a connection to {} from {client}, port {ports}, and had the node forget it.",
            path.vip
        ),
        _ => format!(
            "{asker} opened connections to {} from {client}, ports {ports}, and had the nodes forget them.",
            path.vip
        ),
    };
    Finding::works(Link::Trial, text)
}

/// What the asker's own pods did with a connection that it opened to them directly.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OwnPods {
    pub accepted: usize,
    pub refused: usize,
    pub silent: usize,
}

/// Judges them. None: there are none.
#[must_use]
pub fn own_pods(asker: &str, path: &Path, pods: OwnPods) -> Option<Finding> {
    let service = &path.service;
    let text = match pods {
        OwnPods { refused: 1.., .. } => refused(path, &[asker].into()),
        OwnPods { silent: 1.., .. } => {
            format!(
                "Pods of {service} on {asker} count as ready and do not answer their own node: look at the pods there."
            )
        }
        // The plugin knows these words, and asks one more node.
        OwnPods { accepted: 1.., .. } => {
            let text = format!(
                "For port {}, {asker} connected to its own pods directly, and they accepted. Only another node can try them as a client does.",
                path.port.port
            );
            return Some(Finding::works(Link::Trial, text));
        }
        OwnPods { .. } => return None,
    };
    Some(Finding::broken(Link::Connection, text))
}

fn unseen(text: String) -> Finding {
    Finding::new(Link::Connection, Verdict::Unseen, text)
}

/// No connection was opened by the LAN, which does not bring back what a node sends to its own pods.
#[must_use]
pub fn only_own_pods(asker: &str, path: &Path) -> Finding {
    unseen(format!(
        "All pods of {} are on {asker}, which cannot reach them as a client does: ask on another node that does not lead {}.",
        path.service, path.vip
    ))
}

/// There are more ports than are tried at a time. `next`: the first that was not.
#[must_use]
pub fn too_many(next: &Path) -> Finding {
    let port = SocketAddr::new(next.vip, next.port.port);
    unseen(format!("{} has too many ports to try them all: ask for one, such as {port}.", next.service))
}

/// No node answers for the address on a LAN, so there is nobody to send a packet to.
#[must_use]
pub fn only_routed(vip: IpAddr) -> Finding {
    unseen(format!(
        "Only routers know the way to {vip}, so no packet was tried. Whether they use their routes and whether a pod answers is not known: \
         try it from a client, and watch with `announcer monitor {vip}`."
    ))
}

/// Nobody answers other UDP than DNS but the application's own client.
#[must_use]
pub fn cannot_try(path: &Path) -> Finding {
    unseen(format!(
        "{} takes neither TCP nor DNS there, so whether a pod answers cannot be tried: use the application's own client.",
        path.service
    ))
}

/// The Service's source ranges do not admit the node that asks.
#[must_use]
pub fn not_admitted(asker: &str, path: &Path) -> Finding {
    unseen(format!(
        "{} does not admit {asker} (`spec.loadBalancerSourceRanges`), so no connection was tried: try one from a client that it admits.",
        path.service
    ))
}
