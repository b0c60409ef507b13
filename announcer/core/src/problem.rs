//! The types for problems that agents report in their heartbeats and that `announcer status` displays.
//!
//! Code and tests branch on [`Problem::kind`] and [`Problem::object`]. The message is only for display.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Deserializer, Serialize, de::IgnoredAny};

/// How serious a problem is. Errors sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work.
    Error,
    /// Something is degraded or likely to fail. Unknown severities are read as warnings.
    #[serde(other)]
    Warning,
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Error => "error",
            Self::Warning => "warning",
        })
    }
}

/// The code of a fault, in `status`, metrics, conditions, Events and `explain`.
///
/// Within a severity, problems are listed in this order.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    strum::IntoStaticStr,
    strum::VariantArray,
)]
pub enum ProblemKind {
    /// A watch on the API server failed.
    WatchFailed,
    /// A watch has missed changes without reporting an error.
    WatchStalled,
    /// An object cannot be decoded. Its last readable version stays in effect, but its source ranges admit no client.
    ObjectUnreadable,
    /// This node does not receive its own heartbeat updates from the API server, so its cluster state may be stale.
    HeartbeatOverdue,
    /// Service health is unknown, because no heartbeat Lease is recent or the agent has not completed its initial sync.
    ReportsStale,
    /// A node is unreachable.
    NodeDown,
    /// A node is cordoned and off, or its agent has left it. This is a finding only if a Service depends on the node.
    NodeInMaintenance,
    /// A node's agent is not responding. Its datapath may still be forwarding.
    AgentDown,
    /// A node's datapath is not ready for traffic.
    NodeNotReady,
    /// The datapath cannot be attached to an interface, or detached from it.
    AttachFailed,
    /// The forwarding plan cannot be written to the BPF maps.
    MapUpdateFailed,
    /// The agent cannot extend the time for which the datapath keeps forwarding without it (`--datapath-timeout`).
    DeadlineUpdateFailed,
    /// The agent's liveness timestamp cannot be written to the datapath.
    TimestampUpdateFailed,
    /// The peer keys cannot be written to the datapath.
    PeerKeyUpdateFailed,
    /// The egress program cannot be attached to an interface that replies use.
    EgressAttachFailed,
    /// The nftables rules that exempt replies from masquerading cannot be installed.
    NatRulesFailed,
    /// A hypervisor firewall drops traffic between nodes, and tunnels are disabled.
    TunnelRequired,
    /// A BPF map has no room for part of the forwarding plan.
    MapFull,
    /// Part of the configuration could not be included in the forwarding plan.
    ForwardingRefused,
    /// The allocator cannot write to the API server.
    AllocatorFailed,
    /// No agent has renewed the allocator's Lease for a minute, so no IP addresses are assigned or released.
    AllocatorMissing,
    /// A Service's request for an IP address cannot be satisfied.
    AddressRefused,
    /// No agent serves a Service's loadBalancerClass. `status` lists only classes that look like announcer's.
    UnknownClass,
    /// A Service is not of type LoadBalancer. Only `explain` reports this.
    NotLoadBalancer,
    /// A Gateway's Service is not of type LoadBalancer. Only `explain` reports this.
    GatewayNotLoadBalancer,
    /// An external IP is assigned to another Service. Only `explain` reports this.
    ExternalIpInUse,
    /// No policy or pool allows a Service's external IP. Only `explain` reports this.
    ExternalIpNotAnnounced,
    /// Another load balancer assigned a Service's IP. Only `explain` reports this.
    ForeignAddress,
    /// A Service's source range settings are invalid, so it denies all clients.
    InvalidSourceRanges,
    /// Another host, or an interface of a node, also uses a VIP.
    AddressConflict,
    /// A VIP is configured as a host address on a node, as kube-vip leaves it, so announcer does not serve it.
    AddressOnNode,
    /// No node announces a VIP.
    NotAnnounced,
    /// A VIP is outside the node subnets and is not advertised over BGP, so it needs another route.
    OutsideNodeSubnets,
    /// A Service has not been assigned an IP address yet.
    AddressPending,
    /// A Service has an annotation with announcer's prefix that announcer does not know.
    UnknownAnnotation,
    /// A Service's annotation `announcer.dev/ports` is invalid or unsupported, so only its declared ports are forwarded.
    PortRangesRefused,
    /// A Service's annotation `announcer.dev/egress` is invalid or unsupported, so pods use another source IP.
    EgressRefused,
    /// A node's default route bypasses egress, so its pods reach other networks with another source IP than the VIP.
    EgressBypassed,
    /// A hypervisor firewall may drop the responses to outgoing connections from a VIP that is only advertised over BGP.
    EgressFiltered,
    /// A Service has port ranges and several pods, so a client's related connections can reach different pods.
    SessionAffinityMissing,
    /// Two nodes cannot reach each other, although a third node reaches both.
    NodesPartitioned,
    /// A node that receives a VIP's packets has no working path to a live backend node.
    PathFailed,
    /// Clients keep sending datagrams that exceed the MTU of the tunnel to a backend node.
    TunnelMtuExceeded,
    /// A node loses more than about 10 % of its frames.
    NodePacketLoss,
    /// A VIP's leader or a backend node has a smaller MTU than other nodes.
    MtuMismatch,
    /// A node steadily drops packets for a VIP because of a fault in the cluster.
    PacketsDropped,
    /// A node steadily drops packets for a VIP, for reasons that clients can cause. This is advisory.
    ClientPacketsDropped,
    /// TCP requests for a Service keep reaching a node, but no reply leaves it.
    HandshakesUnanswered,
    /// A Service's pods on a node keep refusing TCP connections.
    HandshakesRefused,
    /// A Service's replies leave a node, but clients do not complete their TCP handshakes.
    HandshakesIncomplete,
    /// Another load balancer controller overwrites the status of a Service.
    CompetingAllocator,
    /// A node firewall rule matches the VIP of a Service in dsr mode, so external clients bypass the rule.
    FirewallRuleBypassed,
    /// An interface is a bridge with br_netfilter, so kube-proxy receives requests before the datapath.
    DatapathBypassed,
    /// An interface has strict reverse path filtering.
    StrictRpFilter,
    /// Replies leave through a different interface than their requests arrived on.
    AsymmetricReturnPath,
    /// The flow table is more than 80% full.
    FlowTableNearlyFull,
    /// A datapath table other than the flow table is more than 80% full.
    TableNearlyFull,
    /// The flow table cannot be scanned.
    FlowScanFailed,
    /// Most connections broke during a recent failover.
    FailoverBrokeConnections,
    /// The agents' UDP port is blocked between nodes.
    PeerPortBlocked,
    /// No other node answers liveness probes, or none does on one interface.
    ProbesUnanswered,
    /// The agents cannot communicate with each other.
    PeeringFailed,
    /// A node is alive but does not renew its heartbeat Lease.
    HeartbeatMissing,
    /// The BGP configuration is invalid or cannot be applied on this node.
    BGPConfigInvalid,
    /// A BGP session is not established.
    BGPSessionDown,
    /// A BGP session waits, because another BGP speaker on the node has a session with the same peer.
    BGPOtherSpeaker,
    /// A BGP session cannot carry the routes of one address family.
    BGPFamilyMissing,
    /// BFD is enabled, but no router sends BFD packets.
    BFDUnused,
    /// kube-proxy or Cilium is not ready on a node, which therefore takes over no VIP in passthrough mode.
    ProxyNotReady,
    /// Cilium's Envoy is down on a node, which therefore cannot serve the connections of a Gateway or Ingress.
    EnvoyDown,
    /// Cilium's program is not on the interface that receives the connections of a Gateway or Ingress.
    CiliumNotAttached,
    /// Cilium's XDP program forwards an interface's Service traffic before announcer receives it.
    ForeignXdpProgram,
    /// The agent cannot listen on one of its ports.
    ListenFailed,
    /// The node's clock differs from the API server's.
    ClockSkew,
    /// A Service has no endpoints, or only ones that have stopped, so it is idle. Only `explain` reports this.
    NoEndpoints,
    /// A Service lost its last endpoints with a node that failed or was drained.
    EndpointsLost,
    /// No endpoint has the IP family of a Service's IP.
    EndpointFamilyMismatch,
    /// A Service has endpoints, but none for one of its ports.
    NoEndpointForPort,
    /// A Service port has endpoints, but none is ready.
    NoReadyEndpoints,
    /// All ready endpoints of a Service are on nodes that do not exist.
    EndpointNodeMissing,
    /// No pool exists, but Services still have IP addresses. They lose them if a pool with other addresses is created.
    PoolMissing,
    /// A pool is not ready.
    PoolNotReady,
    /// A pool has no free addresses in one address family, and a Service is waiting for one.
    PoolExhausted,
    /// Services without a loadBalancerClass are pending: announcer ignores them, and no other allocator serves them.
    ClasslessIgnored,
    /// A hypervisor firewall was detected. This is advisory: a node cannot check the hypervisor's conntrack settings.
    HypervisorFirewall,
    /// A kind that this version of announcer does not recognize, reported by an agent of another version.
    #[serde(other)]
    Unknown,
}

impl ProblemKind {
    /// The severity of problems of this kind. A finding that causes an outage is an error regardless of its kind.
    #[must_use]
    pub fn severity(self) -> Severity {
        match self {
            Self::WatchFailed
            | Self::HeartbeatOverdue
            | Self::ReportsStale
            | Self::NodeDown
            | Self::AgentDown
            | Self::NodeNotReady
            | Self::AttachFailed
            | Self::MapUpdateFailed
            | Self::DeadlineUpdateFailed
            | Self::TimestampUpdateFailed
            | Self::PeerKeyUpdateFailed
            | Self::EgressAttachFailed
            | Self::NatRulesFailed
            | Self::TunnelRequired
            | Self::MapFull
            | Self::ForwardingRefused
            | Self::AllocatorFailed
            | Self::AllocatorMissing
            | Self::AddressRefused
            | Self::UnknownClass
            | Self::AddressConflict
            | Self::AddressOnNode
            | Self::BGPOtherSpeaker
            | Self::NotAnnounced => Severity::Error,
            _ => Severity::Warning,
        }
    }

    /// Whether the problem is only advice, which stays listed even after the operator has followed it. Such problems
    /// never fail `status --check`, and are not counted in the metrics.
    #[must_use]
    pub fn is_advisory(self) -> bool {
        matches!(self, Self::HypervisorFirewall | Self::ClientPacketsDropped)
    }
}

/// The type of object that a problem affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ObjectKind {
    ApiServer,
    Cluster,
    Node,
    Interface,
    BgpSession,
    Service,
    Pool,
    Vip,
    /// A kind that this version of announcer does not recognize, reported by an agent of another version.
    #[serde(other)]
    Unknown,
}

impl ObjectKind {
    /// Returns a reference to the object of this kind with the given name.
    #[must_use]
    pub fn named(self, name: impl fmt::Display) -> Object {
        Object { kind: self, name: name.to_string() }
    }
}

/// The object that a problem affects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Object {
    pub kind: ObjectKind,
    /// The object's name: `namespace/name` for a Service, and empty for the API server and the cluster.
    pub name: String,
}

impl From<ObjectKind> for Object {
    fn from(kind: ObjectKind) -> Self {
        Self { kind, name: String::new() }
    }
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            ObjectKind::ApiServer => "API server",
            ObjectKind::Cluster => "cluster",
            ObjectKind::Node => "node",
            ObjectKind::Interface => "interface",
            ObjectKind::BgpSession => "BGP session",
            ObjectKind::Service => "Service",
            ObjectKind::Pool => "pool",
            ObjectKind::Vip => "VIP",
            ObjectKind::Unknown => "object",
        })?;
        if self.name.is_empty() { Ok(()) } else { write!(f, " {}", self.name) }
    }
}

/// A current fault or risk, as shown by `announcer status`. Problems sort by severity, then by kind and object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    pub severity: Severity,
    pub kind: ProblemKind,
    pub object: Object,
    /// What failed and how to fix it. The wording may change between versions.
    pub message: String,
}

impl Problem {
    /// Creates a problem with the severity of its kind.
    #[must_use]
    pub fn new(kind: ProblemKind, object: impl Into<Object>, message: impl Into<String>) -> Self {
        Self { severity: kind.severity(), kind, object: object.into(), message: message.into() }
    }

    /// Returns one problem of `object` for each message.
    pub fn each(kind: ProblemKind, object: &Object, messages: impl IntoIterator<Item = impl ToString>) -> Vec<Self> {
        messages.into_iter().map(|message| Self::new(kind, object.clone(), message.to_string())).collect()
    }
}

/// Formats the message so that it names the object once.
impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        /// The verbs of messages that omit the name so that findings can be merged, as in "node is unreachable".
        const VERBS: [&str; 5] = [" is ", " has ", " cannot ", " loses ", " lost "];
        let Self { object, message, .. } = self;
        let predicate = message.strip_prefix(&Object::from(object.kind).to_string());
        // The remedy follows the first semicolon.
        let mut fault = message.split(';').take(1).flat_map(str::split_whitespace);
        if let Some(predicate) = predicate.filter(|text| VERBS.iter().any(|verb| text.starts_with(verb))) {
            write!(f, "{object}{predicate}")
        } else if object.name.is_empty() || fault.any(|word| word.trim_end_matches([',', ':']) == object.name) {
            f.write_str(message)
        } else {
            write!(f, "{object}: {message}")
        }
    }
}

/// Deserializes a node's problems, and skips those that this version cannot read. An unreadable report would take its
/// node out of service.
pub(crate) fn deserialize_readable<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Problem>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Entry {
        Readable(Problem),
        Unreadable(IgnoredAny),
    }
    // The snapshot's format cannot skip a value, and only the version that wrote it reads it.
    if !deserializer.is_human_readable() {
        return Vec::deserialize(deserializer);
    }
    let readable = |entry| match entry {
        Entry::Readable(problem) => Some(problem),
        Entry::Unreadable(IgnoredAny) => None,
    };
    Ok(Vec::deserialize(deserializer)?.into_iter().filter_map(readable).collect())
}

/// Sorts `problems` and keeps at most `max` of them. Returns the number omitted.
///
/// The first problem of each kind takes priority over further problems of any kind, so that many similar problems
/// cannot hide a different one.
pub fn truncate(problems: &mut Vec<Problem>, max: usize) -> usize {
    problems.sort();
    let omitted = problems.len().saturating_sub(max);
    let mut counts = BTreeMap::<ProblemKind, usize>::new();
    let rank = |problem: Problem| (*counts.entry(problem.kind).and_modify(|count| *count += 1).or_default(), problem);
    let mut ranked: Vec<_> = problems.drain(..).map(rank).collect();
    ranked.sort();
    problems.extend(ranked.into_iter().take(max).map(|(_, problem)| problem));
    problems.sort();
    omitted
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::NodeReport;

    fn problem(kind: ProblemKind, name: usize) -> Problem {
        Problem::new(kind, ObjectKind::Node.named(name), "text")
    }

    #[test]
    fn truncated_problem_list_keeps_one_problem_of_each_kind() {
        use ProblemKind::{AttachFailed, BGPSessionDown, ClockSkew};
        let mut problems: Vec<_> = (0..5).map(|n| problem(BGPSessionDown, n)).collect();
        problems.extend([problem(ClockSkew, 0), problem(AttachFailed, 0)]);
        assert_eq!(truncate(&mut problems, 4), 3);
        let kinds: Vec<_> = problems.iter().map(|problem| problem.kind).collect();
        assert_eq!(kinds, [AttachFailed, BGPSessionDown, BGPSessionDown, ClockSkew]);
        assert_eq!(truncate(&mut problems, 4), 0);
    }

    #[test]
    fn report_with_problems_survives_binary_round_trip() {
        let report = NodeReport { problems: vec![problem(ProblemKind::ClockSkew, 1)], ..NodeReport::default() };
        let bytes = postcard::to_allocvec(&report).unwrap();
        assert_eq!(postcard::from_bytes::<NodeReport>(&bytes).unwrap(), report);
    }

    #[test]
    fn displayed_problem_names_its_object_once() {
        for (message, expected) in [
            ("node is unreachable", "node n1 is unreachable"),
            ("node n1 keeps dropping packets", "node n1 keeps dropping packets"),
            ("cannot reach n1: timeout", "cannot reach n1: timeout"),
            ("node n10 does not fit", "node n1: node n10 does not fit"),
            ("datapath is not ready; check n1", "node n1: datapath is not ready; check n1"),
        ] {
            assert_eq!(
                Problem::new(ProblemKind::NodeDown, ObjectKind::Node.named("n1"), message).to_string(),
                expected
            );
        }
    }
}
