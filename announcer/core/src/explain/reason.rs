//! Machine-readable reasons for the findings of `explain`.

use serde::{Deserialize, Serialize};

use super::{Candidate, CheckResult, Hypothesis, Path};
use crate::problem::ProblemKind;

/// Formats a [`Message`] that states only what was observed: `cause!(DnsNotFound, "Cannot resolve {host}.")`.
///
/// Does not compile for a reason that has several possible causes.
macro_rules! cause {
    (Problem($kind:ident), $($format:tt)+) => {
        $crate::explain::Message::of_problem($crate::problem::ProblemKind::$kind, format!($($format)+))
    };
    ($reason:ident, $($format:tt)+) => {{
        const _: () = assert!(!$crate::explain::Reason::$reason.is_symptom(), "a symptom needs candidates");
        let reason = Some($crate::explain::Reason::$reason);
        $crate::explain::Message { reason, text: format!($($format)+), candidates: Vec::new() }
    }};
}

/// Formats a [`Message`] for an observation that has several possible causes. Takes the reason, the `Place`, the
/// `Hypothesis`s with the most likely first, and the text.
macro_rules! symptom {
    (Problem($kind:ident), $place:expr, $hypotheses:expr, $($format:tt)+) => {{
        let candidates = $place.candidates($hypotheses);
        $crate::explain::Message { candidates, ..cause!(Problem($kind), $($format)+) }
    }};
    ($reason:ident, $place:expr, $hypotheses:expr, $($format:tt)+) => {{
        const _: () = assert!($crate::explain::Reason::$reason.is_symptom(), "list the reason in `is_symptom`");
        let candidates = $place.candidates($hypotheses);
        let reason = Some($crate::explain::Reason::$reason);
        $crate::explain::Message { reason, text: format!($($format)+), candidates }
    }};
}

/// The text of a finding, and its machine-readable reason. The reason is optional for a check that passed.
pub(crate) struct Message {
    pub(crate) reason: Option<Reason>,
    pub(crate) text: String,
    pub(crate) candidates: Vec<Candidate>,
}

impl Message {
    /// Returns the result of a check with this symptom. It is inconclusive if a network policy or a placeholder port
    /// may cause the symptom on purpose.
    pub(super) fn result(&self, path: &Path) -> CheckResult {
        let may_be_intended = self.candidates.iter().any(|candidate| match candidate.hypothesis {
            Hypothesis::NetworkPolicy => path.has_policy(),
            Hypothesis::NotListening => path.may_be_placeholder,
            _ => false,
        });
        if may_be_intended { CheckResult::Unknown } else { CheckResult::Failed }
    }

    pub(super) fn of_problem(kind: ProblemKind, text: String) -> Self {
        Self { reason: Some(Reason::Problem(kind)), text, candidates: Vec::new() }
    }
}

impl From<String> for Message {
    fn from(text: String) -> Self {
        Self { reason: None, text, candidates: Vec::new() }
    }
}

impl Reason {
    /// Whether the reason is an observation that several causes can produce. Such a finding lists candidates, and is
    /// never printed as a cause.
    #[must_use]
    pub const fn is_symptom(self) -> bool {
        matches!(
            self,
            Self::NoClientTraffic
                | Self::MachineCannotConnect
                | Self::DatapathOutOfSync
                | Self::NoUsableBackend
                | Self::StaleEndpoint
                | Self::LargeFramesLost
                | Self::BroadcastFiltered
                | Self::NoNeighbourReply
                | Self::OtherNodeAnswers
                | Self::ConnectionRefused
                | Self::ProxyRefused
                | Self::ProxyUnresponsive
                | Self::PassthroughTimeout
                | Self::ConnectionTimedOut
                | Self::PodUnresponsive
                | Self::RequestDropped
                | Self::NoReplyFromPod
                | Self::ReplyDropped
                | Self::PacketLoss
                | Self::ApplicationUnresponsive
        )
    }
}

/// Identifies what a check observed. Scripts and tests use it instead of the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::VariantNames)]
pub enum Reason {
    /// The Service is healthy according to the cluster state.
    Healthy,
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
    /// The IP is advertised over BGP.
    BgpAdvertised,
    /// Clients reach the IP through BGP, and the routers cannot be tested from a node.
    BgpOnly,
    /// The Service's `loadBalancerSourceRanges` exclude the client.
    ClientDenied,
    /// The Service's `loadBalancerSourceRanges` exclude some clients, and no client was given.
    ClientsRestricted,
    /// The client IP belongs to a node or a pod, so announcer does not handle its traffic.
    InClusterClient,
    /// The Service has no IP of the client's family.
    ClientFamilyMismatch,
    /// The Service is in dsr mode.
    DsrMode,
    /// The Service forwards port ranges in addition to its declared ports.
    PortRanges,
    /// The Service's IP is the source of its pods' outgoing connections.
    Egress,
    /// The Service, or one of its ports, is in passthrough mode.
    PassthroughMode,
    /// The client's connections cannot be listed, because the Service is in passthrough mode.
    ClientNotTracked,
    /// The client has established connections.
    ClientConnected,
    /// No node has seen a connection from the client.
    NoClientTraffic,
    /// The plugin has connected from the operator's machine.
    MachineConnected,
    /// The operator's machine has connected, but no node has recorded it, as with NAT or a transparent proxy.
    MachineUnconfirmed,
    /// The operator's machine reaches the nodes, but its connections fail and no node has recorded them.
    MachineCannotConnect,
    /// The operator's machine is not a client: it has no route, is a node or pod, or the source ranges deny it.
    MachineNotClient,
    /// The pods answer a real client, but not the test connections from a node.
    TestConnectionsFiltered,
    /// Nodes tunnel traffic to each other, because hypervisor firewalls would otherwise drop it.
    Tunnelled,
    /// The datapath delivers synthetic packets to the pods.
    Delivered,
    /// The datapath passes packets to kube-proxy or Cilium.
    Passthrough,
    /// An agent did not respond to the trace request.
    TraceFailed,
    /// A node stopped forwarding because its agent has been down for longer than the datapath timeout.
    DatapathTimeoutExpired,
    /// A node's datapath is not programmed for the VIP.
    DatapathOutOfSync,
    /// A node's datapath forwards to an endpoint that no longer exists.
    StaleEndpoint,
    /// A node's datapath has no backend for the port.
    NoUsableBackend,
    /// A node receives small frames, but not full-size ones.
    LargeFramesLost,
    /// The client receives small frames, but not full-size ones.
    ClientLargeFramesLost,
    /// ARP or NDP resolves the IP to the leader.
    Resolved,
    /// The leader receives only unicast ARP requests or Neighbor Solicitations.
    BroadcastFiltered,
    /// The leader's ARP or NDP replies do not arrive.
    NoNeighbourReply,
    /// A node other than the leader also answers ARP or NDP for the IP.
    OtherNodeAnswers,
    /// Two nodes in one subnet have the same MAC address.
    DuplicateMac,
    /// kube-proxy in IPVS mode answers ARP for the IP.
    StrictArpDisabled,
    /// The leader answers ARP or NDP on several interfaces in the same L2 segment.
    MultipleInterfaces,
    /// The leader is the only node in the VIP's subnet, so no other node can send ARP or NDP probes.
    NoOtherNode,
    /// No agent could be reached to run the live checks.
    NoAgentReachable,
    /// ARP or NDP probes could not be sent.
    ProbeFailed,
    /// Test connections were opened over the LAN.
    TestConnectionsOpened,
    /// Pods accepted test connections from their own nodes.
    LocalPodsConnected,
    /// Pods accepted the test connections.
    Connected,
    /// Pods accepted test connections on all testable ports.
    AllPortsConnected,
    /// Pods refuse connections.
    ConnectionRefused,
    /// Pods answer the DNS query for the root name servers with REFUSED.
    QueryRefused,
    /// Cilium's proxy refuses connections.
    ProxyRefused,
    /// Requests reach a node, but Cilium's Envoy on that node does not reply.
    ProxyUnresponsive,
    /// A connection through kube-proxy or Cilium timed out.
    PassthroughTimeout,
    /// Connections time out, and no agent reported how far they got.
    ConnectionTimedOut,
    /// A ready pod does not respond.
    PodUnresponsive,
    /// A pod's kernel accepts connections, but its application does not react to them.
    ApplicationUnresponsive,
    /// Some test connections got their reply late or never.
    PacketLoss,
    /// The client's packets do not reach the node that hosts the pod.
    RequestDropped,
    /// Requests reach the backend node, but no reply from the pod does.
    NoReplyFromPod,
    /// The backend node has no route to the client.
    NoRouteToClient,
    /// The backend node has no route to its own pod.
    NoRouteToPod,
    /// The pod replies, but the replies do not reach the client.
    ReplyDropped,
    /// All pods are on the only node that can open test connections over the LAN.
    OnlyLocalPods,
    /// The Service's `loadBalancerSourceRanges` exclude every node that could open a test connection.
    LocalNodeDenied,
    /// The port cannot be tested, because it serves neither TCP nor DNS.
    UntestableProtocol,
    /// Some ports were not tested, because an earlier one failed or there are too many.
    PortsNotTested,
    /// A fault that health can also report. The reason is the name of its kind.
    #[serde(untagged)]
    Problem(ProblemKind),
}

#[cfg(test)]
mod tests {
    use serde::de::value::{Error, StrDeserializer};
    use strum::{VariantArray, VariantNames};

    use super::*;
    use crate::status_reason::StatusReason;

    #[test]
    fn problem_kind_is_only_code_with_its_name() {
        for kind in ProblemKind::VARIANTS {
            let name: &str = kind.into();
            let mut others = Reason::VARIANTS.iter().chain(StatusReason::VARIANTS);
            assert!(!others.any(|other| other.eq_ignore_ascii_case(name)), "{name}");
            assert_eq!(Reason::deserialize(StrDeserializer::<Error>::new(name)), Ok(Reason::Problem(*kind)));
        }
    }
}
