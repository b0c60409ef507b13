//! The possible causes of a symptom, each with a test that tells it apart from the others.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::{Advice, Path, Remedy};
use crate::problem::ProblemKind::{AddressConflict, AddressOnNode, AgentDown, OutsideNodeSubnets, ProxyNotReady};

/// Maximum number of candidates for one symptom.
const MAX_CANDIDATES: usize = 3;
/// The image of debug containers. Neither Talos nor most application images have a shell, `ip` or `nft`.
const DEBUG_IMAGE: &str = "nicolaka/netshoot";

/// A possible cause that `explain` can neither confirm nor rule out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hypothesis {
    NodeOff,
    NodeDisconnected,
    AgentStopped,
    AgentBehind,
    RecentChange,
    NodeDown,
    NotListening,
    OtherApplication,
    RejectRule,
    PodGone,
    ApplicationHung,
    ApplicationFilter,
    IgnoresHalfClose,
    PodFirewall,
    PodRoute,
    ExternalEndpoint,
    NetworkPolicy,
    NodeFirewall,
    ForwardingBlocked,
    ReplyRoute,
    SourceFilter,
    StatefulFirewall,
    RouterBypassed,
    SwitchFilter,
    SwitchMtu,
    LossyPath,
    RateLimit,
    RouterRoute,
    BroadcastFilter,
    OtherLoadBalancer,
    AddressOnNode,
    ServiceProxy,
    Envoy,
    ClientNeighbourEntry,
    ClientPath,
    ClientFirewall,
    OtherFlow,
}

/// A possible cause, and how to confirm it or rule it out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    pub hypothesis: Hypothesis,
    pub text: String,
    /// A test that distinguishes this candidate from the others.
    pub check: String,
    /// What to do if the test confirms the candidate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<Advice>,
}

/// Where a symptom was observed.
#[derive(Clone, Copy)]
pub(super) struct Place<'a> {
    pub(super) path: &'a Path,
    /// The node at which the packets were last seen, or were expected.
    pub(super) node: &'a str,
    /// The source IP of the packets, if they were IP packets.
    pub(super) client: Option<IpAddr>,
    /// The IP of the pod, if it is known.
    pub(super) pod: Option<IpAddr>,
}

impl<'a> Place<'a> {
    pub(super) fn on(path: &'a Path, node: &'a str) -> Self {
        Self { path, node, client: None, pod: None }
    }

    /// Describes the first of `ranked`, which begins with the most likely cause. A cause that health has already
    /// reported precedes all others.
    pub(super) fn candidates(self, ranked: impl IntoIterator<Item = Hypothesis>) -> Vec<Candidate> {
        let mut ranked = Vec::from_iter(ranked);
        ranked.sort_by_key(|hypothesis| !hypothesis.is_reported(self));
        ranked.into_iter().take(MAX_CANDIDATES).map(|hypothesis| hypothesis.at(self)).collect()
    }

    /// Returns the prefix that runs a command in the pod's network namespace.
    fn in_pod(self) -> String {
        let Path { service, pods, .. } = self.path;
        let pod = pods.iter().find(|one| self.pod.map_or(one.node.as_deref() == Some(self.node), |ip| one.ip == ip));
        // The API server does not validate `targetRef`, and the operator pastes the name into a shell.
        let is_valid =
            |name: &&str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-.".contains(c));
        let action = match pod.and_then(|pod| pod.pod.as_deref()).filter(is_valid) {
            Some(name) => format!("debug pod/{name} -it --profile=baseline --image={DEBUG_IMAGE}"),
            None => format!("exec service/{}", service.name),
        };
        format!("kubectl -n {} {action} --", service.namespace)
    }
}

impl Hypothesis {
    /// Whether a finding of health states this cause. Findings about other nodes do not count.
    pub(super) fn is_reported(self, Place { path, node, .. }: Place<'_>) -> bool {
        path.problems.iter().any(|problem| match (self, problem.kind) {
            (Self::RouterRoute, OutsideNodeSubnets) | (Self::AddressOnNode, AddressConflict | AddressOnNode) => true,
            (Self::ServiceProxy, ProxyNotReady) | (Self::AgentBehind, AgentDown) => problem.object.name == node,
            _ => false,
        })
    }

    fn at(self, place: Place<'_>) -> Candidate {
        let (text, check) = self.describe(place);
        let remedy = match self {
            Self::PodRoute => Some(Remedy::ReplyThroughNode),
            Self::ForwardingBlocked => Some(Remedy::AllowForwarding),
            Self::StatefulFirewall => Some(Remedy::ReplyThroughLeader),
            // In tunnel mode, only the leader sends packets from the VIP, so that cannot help the leader itself.
            // A VIP that is only advertised over BGP has no leader.
            Self::SourceFilter if place.node != place.path.leader && !place.path.is_routed => Some(Remedy::UseTunnels),
            Self::RouterBypassed => Some(Remedy::UseNodeSubnet),
            Self::RouterRoute if !place.path.is_routed => Some(Remedy::UseNodeSubnet),
            Self::ClientNeighbourEntry => Some(Remedy::DeleteNeighbourEntry),
            _ => None,
        };
        Candidate { hypothesis: self, text, check, remedy: remedy.map(|remedy| remedy.advice(Some(place.path))) }
    }

    fn describe(self, place @ Place { path, node, client, .. }: Place<'_>) -> (String, String) {
        let Path { vip, service, leader, .. } = path;
        let client = client.map_or_else(|| "the client".to_owned(), |client| client.to_string());
        let (kubectl, in_pod) = (format!("kubectl -n {}", service.namespace), place.in_pod());
        // Talos exempts only kube-system from Pod Security.
        let on_node =
            format!("kubectl -n kube-system debug node/{node} -it --profile=netadmin --image={DEBUG_IMAGE} --");
        let (name, protocol) = (&service.name, path.port.protocol);
        let ip = if vip.is_ipv4() { "ip" } else { "ip -6" };
        macro_rules! pair {
            ($text:literal, $check:literal) => {
                (format!($text), format!($check))
            };
        }
        match self {
            Self::NodeOff => pair!("{node} is powered off or has crashed.", "Look at its console."),
            Self::NodeDisconnected => {
                pair!("{node} is cut off from the network.", "Its console or switch port shows no link.")
            }
            Self::AgentStopped => pair!(
                "The agent on {node} is stopped or hung, or its port is blocked.",
                "`kubectl announcer status` lists the state of each agent."
            ),
            Self::AgentBehind => pair!(
                "The agent on {node} does not receive or cannot apply updates.",
                "`kubectl announcer status` lists a problem for {node}."
            ),
            Self::RecentChange => {
                pair!("A failover or a change of endpoints is in progress.", "The result changes within seconds.")
            }
            Self::NodeDown => pair!(
                "{node} has declared the nodes that run the pods dead.",
                "`kubectl announcer status` lists those nodes as down."
            ),
            Self::NotListening => pair!(
                "Nothing listens on that IP and {protocol} port: `targetPort` or `protocol` is wrong, or the \
                 application is bound to localhost.",
                "`{in_pod} ss -ltun` does not list the port, or lists it with 127.0.0.1 or ::1."
            ),
            Self::OtherApplication => pair!(
                "The Service's selector matches a pod of another application, such as a database.",
                "`{kubectl} get pods -o wide` shows which pod has that IP."
            ),
            Self::RejectRule => pair!(
                "A firewall rule in the pod or on {node} rejects the connection.",
                "The port is open in the pod. `{on_node} nft list ruleset` shows the node's rules."
            ),
            Self::PodGone => pair!(
                "The pod is disconnected, or it is gone and its EndpointSlice is stale.",
                "`{kubectl} get pods -o wide` does not list its IP as Running."
            ),
            Self::ApplicationHung => pair!(
                "The application is hung, stopped or overloaded.",
                "`{in_pod} ss -ltun` shows a non-zero Recv-Q for the port."
            ),
            Self::ApplicationFilter => pair!(
                "The application ignores clients outside the pod's subnet, as Pi-hole and dnsmasq can.",
                "`{kubectl} logs service/{name}` shows ignored requests, or its settings allow only local clients."
            ),
            Self::IgnoresHalfClose => pair!(
                "The application works, but keeps a connection open after the client has closed it.",
                "The application's own client gets a response."
            ),
            Self::LossyPath => pair!(
                "A cable, switch port or queue on the path through {leader} to {node} loses or delays packets.",
                "Pings to one of these nodes are lost, or `{on_node} ip -s link` shows errors."
            ),
            Self::RateLimit => pair!(
                "A firewall rule on {node} or in the pod drops some new connections, such as with a rate limit.",
                "`{on_node} nft list ruleset` shows a matching rule."
            ),
            Self::RouterRoute if !path.is_routed => {
                pair!("{vip} is outside the nodes' subnets.", "The client's router has no static route to it.")
            }
            Self::RouterRoute => pair!(
                "A router has not installed the BGP route to {vip}, for example because of an import filter.",
                "The router's routing table has no route to {vip} through the nodes."
            ),
            Self::PodFirewall => pair!(
                "A firewall rule inside the pod drops the packets.",
                "`{in_pod} ip -s link` counts more received packets after each attempt, but no sent ones."
            ),
            Self::PodRoute => pair!(
                "The pod replies to {client} through another interface (Multus, a VPN sidecar), or has no route.",
                "`{in_pod} {ip} route show table all` shows that the route to {client} does not use eth0."
            ),
            Self::ExternalEndpoint => pair!(
                "The endpoint is a host outside the cluster, but has a `nodeName`, so its replies bypass {node}.",
                "The Service works after you remove `nodeName` from its EndpointSlice."
            ),
            Self::NetworkPolicy if path.has_policy() => {
                let names = path.network_policies.join(" ");
                (
                    format!("A network policy does not allow {client}."),
                    format!("`{kubectl} describe {names}` shows no rule that admits {client}."),
                )
            }
            Self::NetworkPolicy => pair!(
                "A network policy, such as one of Calico, or a firewall in the pod does not allow {client}.",
                "The CNI logs the drop, or the pod has a rule that matches {client}."
            ),
            Self::NodeFirewall => pair!(
                "A firewall rule on {node} drops the packets.",
                "`{on_node} nft list ruleset` shows a drop rule that matches them."
            ),
            Self::ForwardingBlocked => pair!(
                "{node} does not forward the packets, because of a firewall rule, firewalld or a sysctl.",
                "`{on_node} sh -c 'nft list ruleset; {ip} netconf'` shows a matching rule, a firewalld table or \
                 `forwarding off`."
            ),
            Self::ReplyRoute => pair!(
                "{node} has a wrong route or neighbour entry for {client}.",
                "`{on_node} sh -c 'ip route get {client}; ip neigh'` shows the wrong next hop or MAC address."
            ),
            Self::RouterBypassed => pair!(
                "A stateful router drops the ACK of {client}, because {node} is in its subnet and replies directly.",
                "The router logs the client's packets as invalid, and clients in other subnets work."
            ),
            Self::SourceFilter => pair!(
                "A switch or hypervisor drops packets from {node} with source IP {vip} (port security, IP source \
                 guard, ARP inspection, Proxmox `ipfilter`).",
                "A capture on the switch port or tap interface of {node} shows packets that are not forwarded."
            ),
            Self::StatefulFirewall => pair!(
                "A stateful router drops the replies from {node}, because the requests go through {leader}.",
                "The router logs the replies as invalid."
            ),
            Self::SwitchFilter => pair!(
                "A switch, bridge or hypervisor firewall drops the packets before they reach {node}.",
                "`kubectl announcer monitor {vip}` shows the last node that receives them."
            ),
            Self::SwitchMtu => pair!(
                "A switch port or bridge on the path to {node} has a smaller MTU than the nodes.",
                "From another host, full-size pings to {node} fail, and small ones work."
            ),
            Self::BroadcastFilter => pair!(
                "A bridge, switch or Wi-Fi access point filters broadcast or multicast (MLD snooping) to {node}.",
                "A capture on the switch port or tap interface of {node} does not show the requests."
            ),
            Self::OtherLoadBalancer => pair!(
                "Another load balancer (MetalLB, Cilium, kube-vip) announces {vip} from {node}.",
                "`kubectl get pods -A --field-selector spec.nodeName={node}` lists its pod."
            ),
            Self::AddressOnNode => {
                pair!("{vip} is configured on an interface of {node}.", "`{on_node} ip address` lists it.")
            }
            Self::ServiceProxy => pair!(
                "kube-proxy or Cilium on {node} has no working rule for {vip}.",
                "A connection from {node} to the ClusterIP of {service} fails too."
            ),
            Self::Envoy => pair!(
                "Cilium's Envoy on {node} is not running, or has no listener for this port.",
                "Look at the status of the Gateway or Ingress, and at Cilium's pods on {node}."
            ),
            Self::ClientNeighbourEntry => pair!(
                "{client} or its router has a stale or static ARP or neighbour entry for {vip}.",
                "`ip neigh show {vip}` there shows a MAC address other than that of {leader}."
            ),
            Self::ClientPath => pair!(
                "A route or firewall on {client}, or between it and {leader}, drops the packets.",
                "`kubectl announcer monitor {vip}` shows nothing while the client connects."
            ),
            Self::ClientFirewall => pair!(
                "A firewall on {client}, or in front of it, drops the replies.",
                "Its connections fail whichever node serves them, and other clients work."
            ),
            Self::OtherFlow if path.has_unexposed_udp => pair!(
                "The client uses UDP. The pods seem to listen for it, but the Service has no port with `protocol: UDP`.",
                "`kubectl announcer monitor {vip}` shows rejected datagrams."
            ),
            Self::OtherFlow => pair!(
                "The client uses UDP or another port, which the Service may lack, or a router translates its IP.",
                "`kubectl announcer monitor {vip}` shows another protocol, port or source while the client connects."
            ),
        }
    }
}
