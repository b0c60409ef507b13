//! Machine-readable reasons for the findings of `explain`.

use serde::{Deserialize, Serialize};

/// Formats a [`Message`] with a [`Reason`]: `cause!(NoAddress, "{name} has no load balancer IP.")`.
macro_rules! cause {
    ($reason:ident, $($format:tt)+) => {
        $crate::explain::Message { reason: Some($crate::explain::Reason::$reason), text: format!($($format)+) }
    };
}

/// The text of a finding, and its machine-readable reason. The reason is optional for a check that passed.
pub(crate) struct Message {
    pub(crate) reason: Option<Reason>,
    pub(crate) text: String,
}

impl From<String> for Message {
    fn from(text: String) -> Self {
        Self { reason: None, text }
    }
}

/// Identifies the cause of a finding. Scripts and tests use it instead of the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reason {
    /// The Service does not exist.
    ServiceNotFound,
    /// The IP given to `explain` belongs to a node, not to a Service.
    NodeAddress,
    /// The IP given to `explain` is a `ClusterIP`, not a load balancer IP.
    ClusterIp,
    /// No Service has the IP.
    AddressUnassigned,
    /// The host name does not resolve.
    DnsNotFound,
    /// The host name does not resolve to a Service's IP.
    DnsMismatch,
    /// No Service exposes the port on this IP.
    PortNotExposed,
    /// The Service is not of type `LoadBalancer`.
    NotLoadBalancer,
    /// Another allocator keeps overwriting the Service's status.
    CompetingAllocator,
    /// The Service has no load balancer IP.
    NoAddress,
    /// An external IP is assigned to another Service.
    ExternalIpInUse,
    /// No policy announces the Service's external IPs.
    ExternalIpNotAnnounced,
    /// Another load balancer assigned the IP.
    ForeignAddress,
    /// No node announces the IP.
    NotAnnounced,
    /// Another host on the LAN uses the IP.
    AddressConflict,
    /// The IP is outside the node subnets and needs a static route.
    OutsideNodeSubnets,
    /// The IP is advertised over BGP.
    BgpAdvertised,
    /// The IP should be advertised over BGP, but is not.
    BgpFailing,
    /// The IP is outside the node subnets and no BGP advertisement selects it.
    BgpNotSelected,
    /// The IP is advertised only over BGP and cannot be tested from a node.
    BgpOnly,
    /// The Service's `loadBalancerSourceRanges` exclude the client.
    ClientDenied,
    /// The client IP belongs to a node or a pod, so announcer does not handle its traffic.
    InClusterClient,
    /// The Service has no IP of the client's family.
    ClientFamilyMismatch,
    /// The Service is in dsr mode.
    DsrMode,
    /// The Service, or one of its ports, is in passthrough mode.
    PassthroughMode,
    /// The client's connections cannot be listed, because the Service is in passthrough mode.
    ClientNotTracked,
    /// The client has established connections.
    ClientConnected,
    /// No node has seen a connection from the client.
    NoClientTraffic,
    /// The Gateway's Service has no endpoints.
    GatewayWithoutEndpoints,
    /// No running pod matches the Service's selector.
    NoMatchingPods,
    /// The Service has neither a selector nor endpoints.
    NoEndpoints,
    /// No endpoint has the IP family of the load balancer IP.
    EndpointFamilyMismatch,
    /// No endpoint serves the port.
    NoEndpointForPort,
    /// No endpoint is ready.
    NoReadyEndpoints,
    /// All endpoints are on nodes that do not exist.
    EndpointNodeMissing,
    /// A hypervisor firewall drops traffic between nodes.
    HypervisorFirewall,
    /// Nodes tunnel traffic to each other, because hypervisor firewalls would otherwise drop it.
    Tunnelled,
    /// A backend node has a smaller MTU than the leader.
    MtuMismatch,
    /// The datapath delivers synthetic packets to the pods.
    Delivered,
    /// The datapath passes packets to kube-proxy or Cilium.
    Passthrough,
    /// An agent did not respond to the trace request.
    TraceFailed,
    /// A node stopped forwarding because its agent has been down for longer than the datapath hold time.
    HoldTimeExpired,
    /// A node's datapath is not programmed for the VIP.
    DatapathOutOfSync,
    /// A node's datapath forwards to an endpoint that no longer exists.
    StaleEndpoint,
    /// A backend node is unreachable.
    NodeUnreachable,
    /// A node's datapath drops the packets, and no more specific reason applies.
    PacketDropped,
    /// ARP or NDP resolves the IP to the leader.
    Resolved,
    /// The leader receives only unicast ARP requests or Neighbor Solicitations.
    BroadcastFiltered,
    /// The leader's ARP or NDP replies do not arrive.
    NoNeighbourReply,
    /// Another load balancer announces the IP from a node.
    OtherLoadBalancer,
    /// kube-proxy in IPVS mode answers ARP for the IP.
    StrictArpDisabled,
    /// The leader answers ARP or NDP on several interfaces in the same L2 segment.
    MultipleInterfaces,
    /// `explain` runs on the VIP's leader, which cannot probe its own VIP.
    LocalNodeIsLeader,
    /// The leader is the only node in the VIP's subnet, so no other node can send ARP or NDP probes.
    NoOtherNode,
    /// `explain` is not running on a node in the VIP's subnet.
    NotOnNode,
    /// ARP or NDP probes could not be sent.
    ProbeFailed,
    /// Test connections were opened over the LAN.
    TestConnectionsOpened,
    /// Pods on the local node accepted test connections to their pod IPs.
    LocalPodsConnected,
    /// Pods accepted the test connections.
    Connected,
    /// Pods accepted test connections on all testable ports.
    AllPortsConnected,
    /// Pods refuse connections.
    ConnectionRefused,
    /// Cilium's proxy refuses connections.
    ProxyRefused,
    /// Requests reach a node, but Cilium's Envoy on that node does not reply.
    ProxyUnresponsive,
    /// A connection through kube-proxy or Cilium timed out.
    PassthroughTimeout,
    /// Connections time out and the leader's agent does not respond.
    LeaderUnresponsive,
    /// A ready pod does not respond.
    PodUnresponsive,
    /// The client's packets do not reach the node that hosts the pod.
    RequestDropped,
    /// Reverse path filtering drops the requests.
    StrictRpFilter,
    /// A network policy or host firewall drops the requests, or the pods reply through another interface.
    BlockedByPolicy,
    /// The backend node routes replies through a different interface than the one on which the requests arrive.
    AsymmetricRoute,
    /// A stateful router or firewall drops DSR replies.
    StatefulFirewall,
    /// A switch or hypervisor drops DSR replies.
    ReplyDropped,
    /// All pods are on the local node and cannot be tested over the LAN.
    OnlyLocalPods,
    /// The Service's `loadBalancerSourceRanges` exclude the node on which `explain` runs.
    LocalNodeDenied,
    /// The port cannot be tested, because it serves neither TCP nor DNS.
    UntestableProtocol,
    /// The Service has too many ports to test in one run, so some were skipped.
    TooManyPorts,
}
