//! The last step of the twin test: traffic that works to a declared port must also work to a port in a range, and in the
//! opposite direction with egress.

use std::{
    net::{IpAddr, Ipv6Addr, UdpSocket},
    time::Duration,
};

use announcer_core::{
    names::{EGRESS_ANNOTATION, PORTS_ANNOTATION},
    problem::{Problem, ProblemKind},
};
use anyhow::{Context, ensure};
use serde_json::json;

use super::{
    Combination,
    dimensions::{BGP, client, nics, node, switch, topology},
    traffic::{Server, TCP_TIMEOUT, Traffic},
    twins::{Pair, Twins},
};
use crate::support::{
    kube::{Kind, Rules, masquerade, objects::NAMESPACE},
    lab::{
        Namespace, POD_PORT,
        traffic::{fetch, server},
    },
    wait::wait_for,
};

/// Maximum time until an annotation takes effect and path MTUs are known.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Annotates the Services in `working`, and repeats their traffic.
pub(super) fn check(twins: &Twins, combination: Combination, working: &[(Traffic, Pair)]) -> anyhow::Result<()> {
    let (api, client) = (twins.cluster.api(), twins.cluster.lab.client());
    let pools: &[&str] = if combination.has(BGP) { &["routed"] } else { &["lan", "lan-v6"] };
    for pool in pools {
        api.merge(Kind::Pool, (None, pool), json!({"spec": {"allowEgress": true}}), false)?;
    }
    let _server = server::start(twins.cluster.lab.run, client, "outside", POD_PORT)?;
    let annotations = json!({"metadata": {"annotations": {PORTS_ANNOTATION: "8000-9000", EGRESS_ANNOTATION: "true"}}});
    // Without masquerading, a connection that does not get the VIP would have no return route.
    masquerade(twins.cluster.lab.node(3), Rules::Nftables)?;
    if combination.has(topology::NAT_NODE) && combination.has(node::STRICT_RP_FILTER) {
        loosen_rp_filter_of_n1(twins)?;
    }
    let expected = Egress::of(combination);
    for (traffic, pair) in working {
        let pod = &twins.cluster.pods[pair.last_pod].namespace;
        if *traffic == Traffic::ShortTcp {
            api.merge(Kind::Service, (Some(NAMESPACE), pair.name), annotations.clone(), false)?;
        }
        // Packets from a VPN that ends on a node bypass the datapath.
        if !combination.has(client::VPN) {
            let result = wait_working(*traffic, client, pair.service);
            if result.is_err() && may_lose_mtu_errors(combination) {
                wait_for_mtu_finding(twins, *traffic, pair)?;
                continue;
            }
            result.with_context(|| format!("port range of {}", pair.name))?;
        }
        let outside = client_ip(client, pair.service)?;
        if let Egress::Reported(kind) = expected {
            wait_for(&format!("health reports {kind:?} for {}", pair.name), WAIT_TIMEOUT, || {
                has_finding(twins, kind, pair)
            })?;
            continue;
        }
        let vips = twins.cluster.addresses(pair.name)?;
        // Until the annotation takes effect, the traffic works with the node's IP.
        wait_for(&format!("the pod of {} has the expected source IP", pair.name), WAIT_TIMEOUT, || {
            let seen = fetch(pod, (outside, POD_PORT).into(), TCP_TIMEOUT)?.client.ip();
            ensure!((vips == [seen]) == (expected == Egress::FromVip), "the client saw {seen}");
            Ok(true)
        })?;
        // The client must discover the path MTU to the VIP from the outgoing flows too.
        client.text("ip -4 route flush cache")?;
        client.text("ip -6 route flush cache")?;
        wait_working(*traffic, pod, outside).with_context(|| format!("egress of {}", pair.name))?;
    }
    if let (Egress::FromVip, Some((_, pair))) = (expected, working.last()) {
        for kind in [ProblemKind::EgressBypassed, ProblemKind::EgressFiltered] {
            ensure!(!has_finding(twins, kind, pair)?, "false alarm: {kind:?}");
        }
    }
    Ok(())
}

/// What happens to the connections from a pod on n3 to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Egress {
    FromVip,
    /// The client is in a subnet of n3 that does not contain the VIP.
    FromNode,
    /// The network prevents egress, and health reports this problem for the Service.
    Reported(ProblemKind),
}

impl Egress {
    fn of(combination: Combination) -> Self {
        if combination.has(topology::NAT_NODE) || combination.has(nics::DEDICATED_VLAN) {
            Self::Reported(ProblemKind::EgressBypassed)
        } else if combination.has(BGP) && switch::FIREWALLS.iter().any(|value| combination.has(*value)) {
            Self::Reported(ProblemKind::EgressFiltered)
        } else if has_no_path_to_n3(combination) {
            Self::Reported(ProblemKind::PathFailed)
        } else if combination.has(nics::MULTIHOMED) || (combination.has(BGP) && is_client_on_link_of_n3(combination)) {
            Self::FromNode
        } else {
            Self::FromVip
        }
    }
}

fn has_no_path_to_n3(combination: Combination) -> bool {
    let has_detour = combination.has(nics::STORAGE);
    let faults = [topology::FILTERED_ROUTE, topology::FLAPPING_ROUTE, topology::VPN_NODE, switch::BLOCKED_TUNNEL];
    !has_detour && faults.into_iter().any(|value| combination.has(value))
}

/// Applies the remedy that health names for n1's private interface. With egress, the first datagram of a flow visits the
/// other nodes, and returns to n1 through that interface.
fn loosen_rp_filter_of_n1(twins: &Twins) -> anyhow::Result<()> {
    let is_remedy = |problem: &Problem| {
        problem.kind == ProblemKind::StrictRpFilter && problem.message.contains("net.ipv4.conf.eth1.rp_filter=2")
    };
    wait_for("health reports the rp_filter of n1", WAIT_TIMEOUT, || {
        Ok(twins.findings("n1")?.iter().any(|finding| is_remedy(&finding.problem)))
    })?;
    twins.cluster.lab.node(1).namespace.sysctl("ipv4/conf/eth1/rp_filter", "2")
}

/// Whether a search can enter the tunnel to n1 on n2, which has no route for an ICMPv6 error to the client.
fn may_lose_mtu_errors(combination: Combination) -> bool {
    combination.has(nics::DEAD_PORT) && combination.has(node::NO_IPV6_GATEWAY)
}

/// Repeats `traffic`, which fails, until health reports that it exceeds the MTU of a tunnel.
fn wait_for_mtu_finding(twins: &Twins, traffic: Traffic, pair: &Pair) -> anyhow::Result<()> {
    ensure!(matches!(traffic, Traffic::Udp(1_500..)), "{traffic:?} to the port range of {} fails", pair.name);
    wait_for(&format!("health reports TunnelMtuExceeded for {}", pair.name), WAIT_TIMEOUT, || {
        traffic.try_one(twins.cluster.lab.client(), Server::untranslated(pair.service));
        has_finding(twins, ProblemKind::TunnelMtuExceeded, pair)
    })
}

fn is_client_on_link_of_n3(combination: Combination) -> bool {
    let behind_router = [client::ROUTED, client::FIREWALLED, client::PORT_FORWARD];
    topology::nodes_on_lan(combination).contains(&"n3") && !behind_router.iter().any(|value| combination.has(*value))
}

fn has_finding(twins: &Twins, kind: ProblemKind, pair: &Pair) -> anyhow::Result<bool> {
    let findings = twins.findings("n1")?.into_iter().filter(|finding| finding.problem.kind == kind);
    Ok(findings.flat_map(|finding| finding.services).any(|service| service.name == pair.name))
}

fn wait_working(traffic: Traffic, from: &Namespace, to: IpAddr) -> anyhow::Result<()> {
    wait_for(&format!("{traffic:?} to {to} works"), WAIT_TIMEOUT, || {
        let trial = traffic.try_one(from, Server::untranslated(to));
        ensure!(trial.works(), "{trial}");
        Ok(true)
    })
}

/// Returns the source address of the client's packets to `service`. The client may have several interfaces.
fn client_ip(client: &Namespace, service: IpAddr) -> anyhow::Result<IpAddr> {
    let socket = client.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)))?;
    socket.connect((service, POD_PORT))?;
    Ok(socket.local_addr()?.ip().to_canonical())
}
