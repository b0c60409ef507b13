//! Words the problems that an agent finds on its own node. The agent supplies the facts that are not in the cluster
//! state. Each message includes the fix.

use announcer_ebpf::abi;
use std::cell::LazyCell;

use super::host_addresses::HostAddresses;
use super::{cluster::firewall_warning, path_problems::failed_paths};
use crate::{
    bgp,
    forwarding::{Forwarding, ServiceRefusal, entry_links, tunnels},
    problem::{Object, ObjectKind, Problem, ProblemKind, Severity},
    state::{
        ClusterState, Connectivity, Family, HypervisorFirewall, Link, Liveness, Moment, ObjectName,
        limits::CLUSTER_PORTS,
    },
};

/// The warning for a node that has BFD enabled but receives no BFD packets.
pub(crate) const BFD_UNUSED: &str = "BFD is enabled but no peer sends BFD packets, so the router keeps the routes of a \
     failed node until the BGP hold timer expires; enable BFD for the nodes on the router and allow UDP port 3784";
/// The `rp_filter` value for strict mode (RFC 3704), which drops a packet if the route back to its source uses another
/// interface.
const STRICT: u8 = 1;

/// How many entries of the datapath's tables are in use, and the capacities that differ between nodes.
#[derive(Debug)]
pub struct TableUsage {
    pub flows: u64,
    pub udp_flows: u64,
    pub max_flows: u32,
    pub affinities: usize,
    pub udp_affinities: u64,
    /// Slots of the array that stores Maglev and endpoint tables.
    pub slots: u32,
    pub max_slots: u32,
}

/// Returns a warning for each of the datapath's tables that is more than 80% full.
#[must_use]
pub fn table_problems(node: &Object, forwarding: &Forwarding, usage: &TableUsage) -> Vec<Problem> {
    let shorten = "shorten sessionAffinityConfig.clientIP.timeoutSeconds";
    let tables = full_tables([
        ("Service ports", forwarding.services.len(), CLUSTER_PORTS, "reduce the number of Service ports"),
        ("VIPs", forwarding.vips.len(), abi::MAX_VIPS, "use fewer VIPs by sharing IP addresses between Services"),
        ("session affinity entries", usage.affinities, abi::MAX_AFFINITIES, shorten),
        ("UDP session affinity entries", usage.udp_affinities as usize, abi::udp_share(abi::MAX_AFFINITIES), shorten),
        (
            "UDP flows",
            usage.udp_flows as usize,
            abi::udp_share(usage.max_flows),
            "increase `--flows`, unless the cause is a flood of spoofed packets",
        ),
        (
            "Maglev table slots",
            usage.slots as usize,
            usage.max_slots,
            "raise the agent's memory limit or add memory to the node",
        ),
    ]);
    let mut problems = Problem::each(ProblemKind::TableNearlyFull, node, tables);
    problems.extend(Problem::each(
        ProblemKind::FlowTableNearlyFull,
        node,
        full_flow_table(usage.flows, usage.max_flows),
    ));
    problems
}

/// Returns a warning if the flow table is more than 80% full. `limit` is the table's capacity.
fn full_flow_table(flows: u64, limit: u32) -> Option<&'static str> {
    (flows > u64::from(limit / 5) * 4).then_some(
        "the flow table is over 80% full; once it is full, new connections may break when endpoints change. To \
         enlarge the table, increase `--flows`, run `announcer cleanup` on this node, then restart the agent",
    )
}

/// Returns a warning for each datapath table that is more than 80% full. Each table is given as (description, used,
/// capacity, remedy).
fn full_tables<const N: usize>(tables: [(&'static str, usize, u32, &'static str); N]) -> impl Iterator<Item = String> {
    let is_filling = |(_, used, capacity, _): &(_, usize, u32, _)| *used > (*capacity / 5 * 4) as usize;
    tables.into_iter().filter(is_filling).map(|(of, _, capacity, remedy)| {
        // With the exact count, each change would be logged and written to the heartbeat Lease.
        format!("a BPF map is nearly full: over 80% of {capacity} {of} are in use; {remedy}")
    })
}

/// Returns the problems of the other nodes' heartbeats, and of the paths to those nodes. `port` is the agents' UDP
/// port.
#[must_use]
pub fn peer_problems(state: &ClusterState, forwarding: &Forwarding, port: u16, now: Moment) -> Vec<Problem> {
    let node = ObjectKind::Node.named(&state.node_name);
    let mut problems = Vec::new();
    let refused = tunnels::refused(state, now);
    if refused.refuses() && !forwarding.uses_tunnels {
        let message = format!(
            "a hypervisor firewall is dropping {}, so clients cannot reach pods on other nodes; set \
             ANNOUNCER_TUNNEL=auto on all agents, or disable the firewall (Proxmox, OpenStack)",
            refused.refused()
        );
        problems.push(Problem::new(ProblemKind::TunnelRequired, node.clone(), message));
    }
    problems.extend(failed_paths(state, forwarding).into_iter().map(|path| path.problem));
    for (link, connectivity) in state.membership.own_report().into_iter().flat_map(|own| &own.connectivity) {
        if *connectivity == Connectivity::Isolated {
            let message = format!("no other node and no gateway answers on {link}; check the switch ports and VLANs");
            problems.push(Problem::new(ProblemKind::ProbesUnanswered, ObjectKind::Interface.named(link), message));
        }
    }
    problems.extend(firewall_warning(state, now));
    // A responding agent proves that the port is open, whatever the last firewall trial found.
    let is_port_open = state.membership.peering().peers.values().any(|peer| peer.agent == Liveness::Alive);
    if !is_port_open && state.host.hypervisor_firewall == HypervisorFirewall::Tunnels {
        let message = format!(
            "no other node is reachable over UDP (source and destination port {port}), so agents cannot \
             communicate or tunnel through hypervisor firewalls; allow this port between the nodes"
        );
        problems.push(Problem::new(ProblemKind::PeerPortBlocked, node, message));
    }
    for node in state.membership.nodes_without_heartbeat(now) {
        let message = format!(
            "node {node} is reachable but is not renewing its heartbeat Lease; check that its agent is running \
             and can reach the API server"
        );
        problems.push(Problem::new(ProblemKind::HeartbeatMissing, ObjectKind::Node.named(node), message));
    }
    problems
}

/// Reports that no other node answers this node's liveness probes.
#[must_use]
pub fn unanswered_probes(node: &Object) -> Problem {
    let message = "no other node is responding to this agent's liveness probes, so failover relies on Kubernetes \
         Leases and takes up to 30 s instead of 0.3 s; check that firewalls and switches allow EtherType 0x88B5 and \
         the agents' UDP port between nodes";
    Problem::new(ProblemKind::ProbesUnanswered, node.clone(), message)
}

/// Reports that most connections broke during the last failover.
#[must_use]
pub fn broken_failover(node: &Object) -> Problem {
    let message = "most connections broke during the last failover, because the hypervisor firewall of the node that \
         took over dropped packets that had no valid conntrack entry; set nf_conntrack_tcp_loose=1 and \
         nf_conntrack_tcp_be_liberal=1 on the hypervisors, or disable \"TCP strict\" in NSX";
    Problem::new(ProblemKind::FailoverBrokeConnections, node.clone(), message)
}

/// Reports that the node loses frames.
#[must_use]
pub fn packet_loss(node: &Object) -> Problem {
    let message = "node loses more than 10 % of its frames, so VIPs and new connections avoid it while another \
                   node can serve them; check its cable, NIC and switch port";
    Problem::new(ProblemKind::NodePacketLoss, node.clone(), message)
}

/// Reports that BFD is enabled, but that no peer uses it.
#[must_use]
pub fn bfd_unused(node: &Object) -> Problem {
    Problem::new(ProblemKind::BFDUnused, node.clone(), BFD_UNUSED)
}

/// Reports that the agent's pod on `node` is not ready. `status` is the pod's status as kubectl shows it.
#[must_use]
pub fn agent_pod_not_ready(node: &str, pod: &ObjectName, status: &str, restarts: i32) -> Problem {
    let ObjectName { namespace, name } = pod;
    let message = format!(
        "agent pod {name} is not ready ({status}, {restarts} restarts); run `kubectl -n {namespace} describe pod \
         {name}` and check its log"
    );
    Problem { severity: Severity::Error, kind: ProblemKind::AgentDown, object: ObjectKind::Node.named(node), message }
}

/// Reports asymmetric routing: replies leave through a different interface than the one on which the requests arrived.
/// Returns `None` if no interface lacks a gateway. Interfaces that receive packets only from other nodes need none.
#[must_use]
pub fn asymmetric_routing(state: &ClusterState, node: &Object) -> Option<Problem> {
    let lacks_router = |link: &&Link| [Family::V4, Family::V6].iter().any(|family| link.gateway(*family).is_none());
    let without: Vec<&str> =
        entry_links(state).into_iter().filter(lacks_router).map(|link| link.name.as_str()).collect();
    if without.is_empty() {
        return None;
    }
    let message = format!(
        "asymmetric routing: replies to clients behind a router leave through a different interface than the requests \
         arrived on, so a stateful firewall or reverse-path filter will drop them. Add a default route for the \
         clients' IP family on {}, with a high metric so that the node's own traffic is unaffected",
        without.join(" and ")
    );
    Some(Problem::new(ProblemKind::AsymmetricReturnPath, node.clone(), message))
}

/// Returns a warning if reverse path filtering (`rp_filter`) on the interface may drop requests.
///
/// On an interface without an IPv4 address, loose mode drops the same packets as strict mode (`__fib_validate_source`
/// in net/ipv4/fib_frontend.c). That matters only if there are IPv4 VIPs on it, which `has_ipv4_vips` indicates.
pub fn reverse_path_problem(
    link: &Link,
    has_ipv4_vips: bool,
    read_setting: impl Fn(&str) -> Option<u8>,
) -> Option<Problem> {
    let name = &link.name;
    let (all, own) = (read_setting("all")?, read_setting(name)?);
    let message = match link.ipv4() {
        Some(_) if is_strict(all, own) => format!(
            "interface {name} has strict rp_filter, which drops packets from clients that this node routes through \
             another interface; run `sysctl -w net.ipv4.conf.{name}.rp_filter=2` on the node"
        ),
        None if has_ipv4_vips && all.max(own) != 0 => format!(
            "interface {name} has rp_filter enabled but no IPv4 address, so the kernel drops requests that arrive on \
             it; set net/ipv4/conf/all/rp_filter and net/ipv4/conf/{name}/rp_filter to 0 on the node"
        ),
        _ => return None,
    };
    Some(Problem::new(ProblemKind::StrictRpFilter, ObjectKind::Interface.named(name), message))
}

/// Whether the effective `rp_filter` is strict. The kernel uses the maximum of `conf/all/rp_filter` and the interface's
/// own value (see ip-sysctl).
fn is_strict(all: u8, link: u8) -> bool {
    all.max(link) == STRICT
}

/// Reports a bridge on which kube-proxy's rules translate requests to VIPs in `dsr` mode.
#[must_use]
pub fn bridge_netfilter(name: &str) -> Problem {
    let message = format!(
        "kube-proxy translates requests on the bridge {name} before the datapath, so they lose their source IP or fail; \
         set the sysctls net.bridge.bridge-nf-call-iptables and net.bridge.bridge-nf-call-ip6tables to 0. If the CNI \
         uses a bridge, first run `ip link set cni0 type bridge nf_call_iptables 1 nf_call_ip6tables 1`"
    );
    Problem::new(ProblemKind::DatapathBypassed, ObjectKind::Interface.named(name), message)
}

/// Reports that Cilium's XDP `program` runs before the datapath on the interface `link`.
#[must_use]
pub fn cilium_xdp(link: &str, program: &str) -> Problem {
    let message = format!(
        "Cilium's XDP program ({program}) on interface {link} forwards Service traffic before announcer receives it, so \
         pods see the client's source IP only if Cilium preserves it, as in its DSR mode. To let announcer forward the \
         traffic, disable Cilium's loadBalancer.acceleration"
    );
    Problem::new(ProblemKind::ForeignXdpProgram, ObjectKind::Interface.named(link), message)
}

/// Reports that the egress program could not be attached to an interface.
#[must_use]
pub fn egress_attach_failed(node: &Object, error: &str) -> Problem {
    let message = format!(
        "cannot attach the egress program: {error}; replies that leave through that interface will not reach clients"
    );
    Problem::new(ProblemKind::EgressAttachFailed, node.clone(), message)
}

/// Returns the problems of the BGP session `name`: the `error` that ended it, and the family that its peer does not
/// receive.
#[must_use]
pub fn session_problems(name: &str, error: Option<&str>, missing: Option<Family>) -> Vec<Problem> {
    let mut problems = Vec::new();
    let object = ObjectKind::BgpSession.named(name);
    if let Some(error) = error {
        let message = format!("BGP session {name} is down: {error}");
        problems.push(Problem::new(ProblemKind::BGPSessionDown, object.clone(), message));
    }
    if let Some(family) = missing {
        problems.push(Problem::new(ProblemKind::BGPFamilyMissing, object, bgp::missing_family(name, family)));
    }
    problems
}

/// Reports the Services that the forwarding plan refuses. Each problem's object is the Service, whose health it
/// therefore affects. A VIP that another load balancer may have left on a node is omitted, because it has a finding of
/// its own.
pub fn refused_services<'r>(state: &ClusterState, refusals: impl Iterator<Item = &'r ServiceRefusal>) -> Vec<Problem> {
    let host_addresses = LazyCell::new(|| HostAddresses::of(state));
    let problem = |refusal: &ServiceRefusal| {
        let service = match refusal {
            ServiceRefusal::NotForServices { vip, .. } if !host_addresses.holders(*vip).is_empty() => return None,
            ServiceRefusal::NotForServices { service, .. }
            | ServiceRefusal::PortTaken { service, .. }
            | ServiceRefusal::SourceRanges { service, .. } => service,
        };
        Some(Problem::new(ProblemKind::ForwardingRefused, ObjectKind::Service.named(service), refusal.to_string()))
    };
    refusals.filter_map(problem).collect()
}

/// Returns a warning if another controller keeps overwriting a Service's status.
#[must_use]
pub fn competing_allocator(state: &ClusterState, now: Moment) -> Option<Problem> {
    let name = state.objects.overwrites.contested(now)?;
    let message = format!(
        "another load balancer controller keeps overwriting the IP address of {name}; disable it (k3s ServiceLB, \
         MetalLB, kube-vip, Cilium LB IPAM) or restrict it to its own loadBalancerClass"
    );
    Some(Problem::new(ProblemKind::CompetingAllocator, ObjectKind::Service.named(name), message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bpf_map_usage_above_80_percent_causes_warning() {
        assert!(full_flow_table(800, 1_000).is_none() && full_flow_table(801, 1_000).is_some());
        let tables = [("addresses", 800, 1_000, "share them"), ("ports", 9, 10, "use fewer")];
        let warnings: Vec<_> = full_tables(tables).collect();
        assert!(
            matches!(&warnings[..], [one] if ["80%", "10", "ports", "use fewer"].iter().all(|fact| one.contains(fact))),
            "{warnings:?}"
        );
    }

    #[test]
    fn effective_rp_filter_is_maximum_of_global_and_interface_settings() {
        assert!(is_strict(0, 1) && is_strict(1, 0) && is_strict(1, 1));
        assert!(!is_strict(0, 0) && !is_strict(1, 2) && !is_strict(2, 1));
    }

    #[test]
    fn missing_interface_causes_no_rp_filter_warning() {
        let link = Link { name: "no-such-link".to_owned(), ..Link::default() };
        assert_eq!(reverse_path_problem(&link, true, |name| (name == "all").then_some(STRICT)), None);
    }
}
