//! A schedule: a cluster and the faults that happen to it. The simulator, the chaos tests and the failover
//! benchmarks all play schedules, and print and replay this text form:
//!
//! ```text
//! cluster 3 l2 seed 7      # three nodes; l2 or bgp; "bfd", "keyless", "lan-clients" and "nat-networks" may follow
//! service n1 n2            # Service 0, with a pod on each listed node
//! sticky n3                # Service 1, with ClientIP session affinity
//! service local ipv6 n1    # Service 2; the options are local, passthrough, ipv6, shared, ranges and egress
//! prefer n2                # a policy with preferredNodes; "without-failback" may follow
//! max-moves 2              # the test fails if leaders change more often
//! at 20000 for 5000 silence n1
//! ```
//!
//! Times are in milliseconds. Each step undoes itself when it ends, so any subset of a schedule is a schedule. The
//! simulator and the lab each reject the few faults that they cannot inject.

use std::{fmt, str::FromStr, time::Duration};

/// The index of a node. Node 0 is named `n1`.
pub type NodeId = usize;

/// Maximum number of nodes in a simulated cluster.
pub const MAX_NODES: usize = 250;

/// Time in which a simulated cluster starts and clients connect, before the first fault. The lab skips the time before
/// the first step.
pub const WARM_UP: Duration = Duration::from_secs(25);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Schedule {
    pub nodes: usize,
    /// Whether clients reach the VIPs through an ECMP router instead of ARP.
    pub bgp: bool,
    /// Whether the router monitors the nodes with BFD. Only in BGP mode.
    pub bfd: bool,
    /// Whether the agents run without the shared key that authenticates peers, which disables liveness probes and the
    /// peer protocol.
    pub keyless: bool,
    /// Whether the clients are on the nodes' LAN instead of behind the router. Only in L2 mode.
    pub lan_clients: bool,
    /// Whether each node has its default route on a NAT network of its own, as in Vagrant. All of these have the same
    /// subnet. The VIPs stay on the LAN.
    pub nat_networks: bool,
    /// The seed for all random choices that the schedule does not specify, such as delays, lost frames and client
    /// ports.
    pub seed: u64,
    pub services: Vec<ServiceSpec>,
    pub preferred: Option<NodeId>,
    /// Whether VIPs stay on their leader when the preferred node returns.
    pub without_failback: bool,
    /// Maximum number of leader changes after the cluster has started.
    pub max_moves: Option<usize>,
    pub steps: Vec<Step>,
}

/// A Service with one TCP port and one UDP port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceSpec {
    pub is_sticky: bool,
    /// Whether `externalTrafficPolicy` is `Local`.
    pub is_local: bool,
    /// Whether kube-proxy forwards the traffic instead of the datapath.
    pub is_passthrough: bool,
    pub is_ipv6: bool,
    /// Whether the Service shares its VIP with the other shared Services of its IP family.
    pub is_shared: bool,
    /// Whether the Service also forwards a port range.
    pub has_ranges: bool,
    /// Whether the pods open flows that have the VIP as their source.
    pub has_egress: bool,
    /// The node of each pod.
    pub pods: Vec<NodeId>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Step {
    pub at: Duration,
    pub lasts: Duration,
    pub fault: Fault,
}

impl Step {
    pub fn end(&self) -> Duration {
        self.at + self.lasts
    }

    /// Returns the step that turns a power loss into a reboot without a drain: the agent exits a second earlier.
    pub fn before_reboot(power_loss: Self, node: NodeId) -> Self {
        let lead = Duration::from_secs(1).min(power_loss.at);
        Self { at: power_loss.at - lead, lasts: power_loss.lasts + lead, fault: Fault::ReplaceAgent(node) }
    }
}

/// The beginning or the end of a [`Step`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change {
    pub at: Duration,
    pub fault: Fault,
    pub begins: bool,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", if self.begins { "begin" } else { "end" }, self.fault)
    }
}

/// One of an agent's watches, or a group of watches of similar kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Watch {
    Services,
    EndpointSlices,
    Nodes,
    Leases,
    Pools,
    Policies,
    Bgp,
}

impl Watch {
    pub const ALL: [Self; 7] =
        [Self::Services, Self::EndpointSlices, Self::Nodes, Self::Leases, Self::Pools, Self::Policies, Self::Bgp];

    /// Returns the watch's name in a schedule.
    pub fn name(self) -> &'static str {
        match self {
            Self::Services => "services",
            Self::EndpointSlices => "endpointslices",
            Self::Nodes => "nodes",
            Self::Leases => "leases",
            Self::Pools => "pools",
            Self::Policies => "policies",
            Self::Bgp => "bgp",
        }
    }

    fn parse(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|watch| watch.name() == word)
    }
}

/// A fault, or an edit that adds or deletes something. An edit takes effect when its step begins, and is not undone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// All frames to and from the node are dropped, but its link stays up.
    Silence(NodeId),
    /// The node loses its carrier.
    Unplug(NodeId),
    /// The switch is off, so all nodes lose their carrier.
    SwitchOff,
    /// No frames pass between the two nodes.
    Split(NodeId, NodeId),
    /// No frames pass from the first node to the second.
    OneWay(NodeId, NodeId),
    /// This percentage of the node's frames is lost.
    Loss(NodeId, usize),
    /// The LAN drops frames with the EtherType that nodes use for liveness probes and for redirecting packets to each
    /// other.
    FilterEtherType,
    /// Probes between nodes take a path on which only the gateway answers. The agents' messages and client traffic use
    /// another path, which works.
    MisrouteProbes,
    /// The router is off, so that only clients on the LAN can reach the nodes.
    RouterDown,
    /// No frames pass between the node and the router, which is its gateway. The node still reaches its peers.
    CutRouter(NodeId),
    /// Peer protocol datagrams from the first node's agent to the second node are dropped, as by a firewall.
    BlockPeerPort(NodeId, NodeId),
    /// The node loses power, and with it its BPF maps, its run directory and its pods' connections.
    PowerLoss(NodeId),
    /// The node's VM is paused. Its clock stops as well.
    Pause(NodeId),
    /// The node's VM is paused, and its clock jumps when it resumes.
    PauseWithClockJump(NodeId),
    /// The agent has crashed. Its maps stay pinned.
    StopAgent(NodeId),
    /// The agent exits cleanly, as in a rolling update.
    ReplaceAgent(NodeId),
    /// The agent's process gets no CPU time.
    StallAgent(NodeId),
    /// Each reconcile blocks the agent's event loop for 200 ms.
    SlowReconcile(NodeId),
    /// All of the agent's writes to the BPF maps fail.
    FailMapWrites(NodeId),
    /// The Node is cordoned, its pods are replaced on another node, and its agent is terminated.
    Drain(NodeId),
    /// The agent exits cleanly, and is replaced by a build with another map layout. Only in the lab.
    UpgradeAgent(NodeId),
    /// Deletes the files in the run directory of a stopped agent.
    EmptyRunDirectory(NodeId),
    /// The router's BGP daemon is stopped. Only in the lab.
    StopBgpDaemon,
    /// The API server refuses connections.
    ApiDown,
    /// The API server accepts the nodes' connections, but does not respond.
    ApiHang,
    /// The node's agent and kubelet cannot reach the API server.
    CutApi(NodeId),
    /// One of the agent's watches stops delivering events without reporting an error, and delivers them in one batch
    /// when the fault ends. A new watch works. If a schedule names no watch, it is that of the EndpointSlices.
    StallWatch(NodeId, Watch),
    /// One of the agent's watches, even a new one, delivers its events in batches, twice a second. Only in the
    /// simulator.
    DelayWatch(NodeId, Watch),
    /// A starting agent is loading its BPF programs. It responds to other agents, but does nothing else.
    SlowStart(NodeId),
    /// The Node has the label that excludes it from load balancing.
    Exclude(NodeId),
    /// The Node is unschedulable.
    Cordon(NodeId),
    DeleteAllocatorLease,
    DeleteVipLeases,
    DeleteHeartbeats,
    /// Creates a second pool, from which later Services get their IPv4 addresses. Only in the simulator.
    AddPool,
    /// Edits the policy and the BGPPeerConfig, without an effect on traffic. Only in the simulator.
    EditConfiguration,
    /// Creates a Service with one pod on this node.
    AddService(NodeId),
    /// Deletes the newest Service that `AddService` has created. Only in the lab.
    DeleteService,
    /// Adds a pod to a Service, on this node.
    AddPod(usize, NodeId),
    /// Deletes a Service's oldest pod, which terminates gracefully.
    RemovePod(usize),
    /// Deletes a Service's pods on this node. In the lab, they keep serving until the step ends.
    EvictPods(usize, NodeId),
    /// The node's pods exit, and their endpoints are removed afterwards. Only in the lab.
    KillPods(NodeId),
}

/// The error for a line of a fault schedule that cannot be parsed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot parse line {number} of the schedule, {line:?}; see tests/support/schedule/src/lib.rs for the syntax")]
pub struct ParseError {
    number: usize,
    line: String,
}

/// Returns the Kubernetes name of a node.
pub fn node_name(node: NodeId) -> String {
    format!("n{}", node + 1)
}

impl Fault {
    /// Returns the nodes that are parameters of this fault.
    pub fn nodes(self) -> Vec<NodeId> {
        let text = self.to_string();
        text.split(' ').filter_map(|word| parse_node(word, MAX_NODES)).collect()
    }

    fn parse(words: &[&str], nodes: usize) -> Option<Self> {
        let node = |word| parse_node(word, nodes);
        Some(match *words {
            ["silence", n] => Self::Silence(node(n)?),
            ["unplug", n] => Self::Unplug(node(n)?),
            ["switch-off"] => Self::SwitchOff,
            ["split", a, b] => Self::Split(node(a)?, node(b)?),
            ["one-way", a, b] => Self::OneWay(node(a)?, node(b)?),
            ["loss", n, percent] => Self::Loss(node(n)?, percent.parse().ok()?),
            ["filter-ethertype"] => Self::FilterEtherType,
            ["block-peer-port", a, b] => Self::BlockPeerPort(node(a)?, node(b)?),
            ["power-loss", n] => Self::PowerLoss(node(n)?),
            ["pause", n] => Self::Pause(node(n)?),
            ["pause-with-clock-jump", n] => Self::PauseWithClockJump(node(n)?),
            ["stop-agent", n] => Self::StopAgent(node(n)?),
            ["replace-agent", n] => Self::ReplaceAgent(node(n)?),
            ["stall-agent", n] => Self::StallAgent(node(n)?),
            ["slow-reconcile", n] => Self::SlowReconcile(node(n)?),
            ["fail-map-writes", n] => Self::FailMapWrites(node(n)?),
            ["drain", n] => Self::Drain(node(n)?),
            ["misroute-probes"] => Self::MisrouteProbes,
            ["router-down"] => Self::RouterDown,
            ["cut-router", n] => Self::CutRouter(node(n)?),
            ["api-down"] => Self::ApiDown,
            ["cut-api", n] => Self::CutApi(node(n)?),
            ["slow-start", n] => Self::SlowStart(node(n)?),
            ["stall-watch", n] => Self::StallWatch(node(n)?, Watch::EndpointSlices),
            ["stall-watch", n, watch] => Self::StallWatch(node(n)?, Watch::parse(watch)?),
            ["delay-watch", n, watch] => Self::DelayWatch(node(n)?, Watch::parse(watch)?),
            ["add-pool"] => Self::AddPool,
            ["edit-configuration"] => Self::EditConfiguration,
            ["exclude", n] => Self::Exclude(node(n)?),
            ["upgrade-agent", n] => Self::UpgradeAgent(node(n)?),
            ["empty-run-directory", n] => Self::EmptyRunDirectory(node(n)?),
            ["cordon", n] => Self::Cordon(node(n)?),
            ["kill-pods", n] => Self::KillPods(node(n)?),
            ["stop-bgp-daemon"] => Self::StopBgpDaemon,
            ["api-hang"] => Self::ApiHang,
            ["delete-allocator-lease"] => Self::DeleteAllocatorLease,
            ["delete-service"] => Self::DeleteService,
            ["delete-vip-leases"] => Self::DeleteVipLeases,
            ["delete-heartbeats"] => Self::DeleteHeartbeats,
            ["add-service", n] => Self::AddService(node(n)?),
            ["add-pod", service, n] => Self::AddPod(service.parse().ok()?, node(n)?),
            ["evict-pods", service, n] => Self::EvictPods(service.parse().ok()?, node(n)?),
            ["remove-pod", service] => Self::RemovePod(service.parse().ok()?),
            _ => return None,
        })
    }
}

fn parse_node(word: &str, nodes: usize) -> Option<NodeId> {
    word.strip_prefix('n')?.parse::<usize>().ok()?.checked_sub(1).filter(|node| *node < nodes)
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = node_name;
        match *self {
            Self::Silence(n) => write!(f, "silence {}", name(n)),
            Self::Unplug(n) => write!(f, "unplug {}", name(n)),
            Self::SwitchOff => write!(f, "switch-off"),
            Self::Split(a, b) => write!(f, "split {} {}", name(a), name(b)),
            Self::OneWay(a, b) => write!(f, "one-way {} {}", name(a), name(b)),
            Self::Loss(n, percent) => write!(f, "loss {} {percent}", name(n)),
            Self::FilterEtherType => write!(f, "filter-ethertype"),
            Self::BlockPeerPort(a, b) => write!(f, "block-peer-port {} {}", name(a), name(b)),
            Self::PowerLoss(n) => write!(f, "power-loss {}", name(n)),
            Self::Pause(n) => write!(f, "pause {}", name(n)),
            Self::PauseWithClockJump(n) => write!(f, "pause-with-clock-jump {}", name(n)),
            Self::StopAgent(n) => write!(f, "stop-agent {}", name(n)),
            Self::ReplaceAgent(n) => write!(f, "replace-agent {}", name(n)),
            Self::StallAgent(n) => write!(f, "stall-agent {}", name(n)),
            Self::SlowReconcile(n) => write!(f, "slow-reconcile {}", name(n)),
            Self::FailMapWrites(n) => write!(f, "fail-map-writes {}", name(n)),
            Self::Drain(n) => write!(f, "drain {}", name(n)),
            Self::MisrouteProbes => write!(f, "misroute-probes"),
            Self::RouterDown => write!(f, "router-down"),
            Self::CutRouter(n) => write!(f, "cut-router {}", name(n)),
            Self::ApiDown => write!(f, "api-down"),
            Self::CutApi(n) => write!(f, "cut-api {}", name(n)),
            Self::SlowStart(n) => write!(f, "slow-start {}", name(n)),
            Self::StallWatch(n, watch) => write!(f, "stall-watch {} {}", name(n), watch.name()),
            Self::DelayWatch(n, watch) => write!(f, "delay-watch {} {}", name(n), watch.name()),
            Self::AddPool => write!(f, "add-pool"),
            Self::EditConfiguration => write!(f, "edit-configuration"),
            Self::Exclude(n) => write!(f, "exclude {}", name(n)),
            Self::UpgradeAgent(n) => write!(f, "upgrade-agent {}", name(n)),
            Self::EmptyRunDirectory(n) => write!(f, "empty-run-directory {}", name(n)),
            Self::Cordon(n) => write!(f, "cordon {}", name(n)),
            Self::KillPods(n) => write!(f, "kill-pods {}", name(n)),
            Self::StopBgpDaemon => write!(f, "stop-bgp-daemon"),
            Self::ApiHang => write!(f, "api-hang"),
            Self::DeleteAllocatorLease => write!(f, "delete-allocator-lease"),
            Self::DeleteService => write!(f, "delete-service"),
            Self::DeleteVipLeases => write!(f, "delete-vip-leases"),
            Self::DeleteHeartbeats => write!(f, "delete-heartbeats"),
            Self::AddService(n) => write!(f, "add-service {}", name(n)),
            Self::AddPod(service, n) => write!(f, "add-pod {service} {}", name(n)),
            Self::EvictPods(service, n) => write!(f, "evict-pods {service} {}", name(n)),
            Self::RemovePod(service) => write!(f, "remove-pod {service}"),
        }
    }
}

impl Schedule {
    /// Returns the beginnings and ends of all steps in chronological order. At the same time, beginnings come first.
    pub fn changes(&self) -> Vec<Change> {
        let mut changes = Vec::new();
        for step in &self.steps {
            changes.push(Change { at: step.at, fault: step.fault, begins: true });
            changes.push(Change { at: step.end(), fault: step.fault, begins: false });
        }
        changes.sort_by_key(|change| (change.at, !change.begins));
        changes
    }

    /// Returns the time at which the first step begins.
    pub fn start(&self) -> Duration {
        self.steps.iter().map(|step| step.at).min().unwrap_or_default()
    }

    /// Returns the time at which the last step ends.
    pub fn end(&self) -> Duration {
        self.steps.iter().map(Step::end).max().unwrap_or_default()
    }

    fn parse_line(&mut self, words: &[&str]) -> Option<()> {
        let millis = |word: &str| word.parse().ok().map(Duration::from_millis);
        match words {
            [] => {}
            ["cluster", nodes, mode @ ("l2" | "bgp"), options @ .., "seed", seed] => {
                self.nodes = nodes.parse().ok().filter(|nodes| (1..=MAX_NODES).contains(nodes))?;
                (self.bgp, self.seed) = (*mode == "bgp", seed.parse().ok()?);
                for option in options {
                    match *option {
                        "bfd" if self.bgp => self.bfd = true,
                        "keyless" => self.keyless = true,
                        "nat-networks" => self.nat_networks = true,
                        "lan-clients" if !self.bgp => self.lan_clients = true,
                        _ => return None,
                    }
                }
            }
            [kind @ ("service" | "sticky"), words @ ..] => {
                let mut service = ServiceSpec { is_sticky: *kind == "sticky", ..ServiceSpec::default() };
                for word in words {
                    match *word {
                        "local" => service.is_local = true,
                        "passthrough" => service.is_passthrough = true,
                        "ipv6" => service.is_ipv6 = true,
                        "shared" => service.is_shared = true,
                        "ranges" => service.has_ranges = true,
                        "egress" => service.has_egress = true,
                        node => service.pods.push(parse_node(node, self.nodes)?),
                    }
                }
                self.services.push(service);
            }
            ["prefer", node, option @ ..] if matches!(option, [] | ["without-failback"]) => {
                self.preferred = Some(parse_node(node, self.nodes)?);
                self.without_failback = !option.is_empty();
            }
            ["max-moves", moves] => self.max_moves = Some(moves.parse().ok()?),
            ["at", at, "for", lasts, fault @ ..] => {
                let fault = Fault::parse(fault, self.nodes)?;
                self.steps.push(Step { at: millis(at)?, lasts: millis(lasts)?, fault });
            }
            _ => return None,
        }
        Some(())
    }
}

impl FromStr for Schedule {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let mut schedule = Self::default();
        for (index, line) in text.lines().enumerate() {
            let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
            schedule.parse_line(&words).ok_or_else(|| ParseError { number: index + 1, line: line.to_owned() })?;
        }
        Ok(schedule)
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {} {}", self.nodes, if self.bgp { "bgp" } else { "l2" })?;
        write_options(f, &[(self.bfd, "bfd"), (self.keyless, "keyless")])?;
        write_options(f, &[(self.lan_clients, "lan-clients"), (self.nat_networks, "nat-networks")])?;
        writeln!(f, " seed {}", self.seed)?;
        for service in &self.services {
            f.write_str(if service.is_sticky { "sticky" } else { "service" })?;
            write_options(f, &[(service.is_local, "local"), (service.is_passthrough, "passthrough")])?;
            write_options(f, &[(service.is_ipv6, "ipv6"), (service.is_shared, "shared")])?;
            write_options(f, &[(service.has_ranges, "ranges"), (service.has_egress, "egress")])?;
            service.pods.iter().try_for_each(|node| write!(f, " {}", node_name(*node)))?;
            writeln!(f)?;
        }
        if let Some(node) = self.preferred {
            writeln!(f, "prefer {}{}", node_name(node), if self.without_failback { " without-failback" } else { "" })?;
        }
        if let Some(moves) = self.max_moves {
            writeln!(f, "max-moves {moves}")?;
        }
        let mut steps = self.steps.iter();
        steps.try_for_each(|step| {
            writeln!(f, "at {} for {} {}", step.at.as_millis(), step.lasts.as_millis(), step.fault)
        })
    }
}

fn write_options(f: &mut fmt::Formatter<'_>, options: &[(bool, &str)]) -> fmt::Result {
    options.iter().filter(|(is_set, _)| *is_set).try_for_each(|(_, name)| write!(f, " {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fault_schedule_naming_unknown_node_is_rejected_with_line_number() {
        let parsed = "cluster 2 l2 seed 1\nat 1 for 1 silence n3".parse::<Schedule>();
        assert_eq!(parsed.map_err(|error| error.number), Err(2));
    }
}
