//! Tests nodes that run their own routing daemon, which learns the VIPs from a host interface and advertises them to
//! the router.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::json;

use super::WITHIN;
use crate::support::{
    bgp::{NODES_AS, ROUTER_AS, Routed, from_page, router::Router},
    cluster::Cluster,
    kube::Kind,
    lab::{Far, Lab, Namespace, Node, ROUTER, wire::arp_answers},
    pages::blocks::{NODE_BIRD, NODE_FRR, ROUTER_BIRD},
    runner::Scope,
    wait::wait_for,
};

const LINK: &str = "announcer0";
const OTHERS: &str = "192.0.2.77";
/// A TCP port on which each node listens on the wildcard address.
const HOST_PORT: u16 = 9_999;
/// Value of the agents' `--datapath-timeout` flag. It determines how long the VIPs remain on the host interface after
/// an agent stops, so it must cover an agent restart on a busy machine.
const DATAPATH_TIMEOUT: Duration = Duration::from_secs(45);

/// BIRD configuration for OSPFv2 and OSPFv3 that imports only VIPs.
const OSPF: &str = r#"
    protocol ospf v2 { ipv4 { import where net ~ 10.77.0.0/24; }; area 0 {
        interface "eth0" { hello 1; wait 2; dead 8; }; interface "announcer0" { stub; };
    }; }
    protocol ospf v3 { ipv6 { import where net ~ fd00:77::/112; }; area 0 {
        interface "eth0" { hello 1; wait 2; dead 8; }; interface "announcer0" { stub; };
    }; }
"#;

/// Returns the router's BIRD configuration, which accepts routes from both BGP and OSPF.
fn router() -> anyhow::Result<String> {
    Ok(from_page(ROUTER_BIRD)?.replace("source = RTS_BGP", "source ~ [RTS_BGP, RTS_OSPF]") + OSPF)
}

fn bird(lab: &Lab, node: &Node, protocols: &str) -> anyhow::Result<Router> {
    Router::bird(lab, &node.namespace, &format!("router id {}; protocol device {{}} {protocols}", node.address))
}

/// Starts FRR on a node, with a BGP session to the router and the documented configuration for IPv4 and IPv6.
fn frr(lab: &Lab, node: &Node) -> anyhow::Result<Router> {
    let session = format!(
        "router bgp {NODES_AS}
 bgp router-id {}
 no bgp ebgp-requires-policy
 neighbor {ROUTER} remote-as {ROUTER_AS}
 address-family ipv6 unicast
  neighbor {ROUTER} activate
",
        node.address
    );
    let page = from_page(NODE_FRR)?;
    // ECMP requires equal ORIGIN attributes, and the nodes with BIRD send IGP.
    let origin = "route-map services permit 10\n set origin igp\n";
    Router::frr(lab, &node.namespace, &format!("{session}{page}{}{origin}", page.replace("ipv4", "ipv6")))
}

fn connect(from: &Namespace, to: SocketAddr) -> Result<(), ErrorKind> {
    from.run(|| TcpStream::connect_timeout(&to, Duration::from_secs(1)).map(drop).map_err(|error| error.kind()))
}

pub(super) fn own_daemon(scope: &mut Scope) -> anyhow::Result<()> {
    let start = |cluster: &Cluster, far: &Far| Router::bird(&cluster.lab, &far.router, &router()?);
    let mut routed = Routed::without_agents(scope.run, start)?;
    let advertisements = json!([{"advertisementType": "Service"}]);
    for (kind, name, spec) in [
        ("BGPClusterConfig", "nodes", json!({"addressesOnLink": true})),
        ("BGPRouteAdvertisement", "all", json!({"advertisements": advertisements})),
        // No node is a leader, so none may answer ARP.
        ("L2AnnouncementPolicy", "silent", json!({"loadBalancerIPs": false})),
    ] {
        routed.cluster.api().apply(&json!({"kind": kind, "metadata": {"name": name}, "spec": spec}))?;
    }
    let datapath_timeout = format!("{}s", DATAPATH_TIMEOUT.as_secs());
    let flags = ["--datapath-timeout", &datapath_timeout];
    routed.cluster.restart_agents(&flags)?;
    let vips = routed.serve_both()?;
    let (lab, by_bgp) = (&routed.cluster.lab, from_page(NODE_BIRD)?);
    let daemons = [bird(lab, lab.node(1), &by_bgp)?, bird(lab, lab.node(2), &by_bgp)?, frr(lab, lab.node(3))?];
    for vip in &vips {
        routed.wait_next_hops(*vip, &[1, 2, 3])?;
        routed.wait_answer(*vip)?;
    }
    refused(&routed, &vips)?;
    // Talos and Cilium use these properties to exclude the VIPs from the node's addresses. The kubelet only considers
    // the default route's interface.
    let on_node = |command: &str| routed.cluster.lab.node(1).namespace.text(command);
    let link = on_node(&format!("ip -d -o link show {LINK}"))?;
    ensure!(link.contains(" bridge "), "the interface is not a bridge: {link}");
    let address = on_node(&format!("ip -4 -o address show {LINK}"))?;
    ensure!(address.contains("scope link"), "the scope is wrong: {address}");
    wait_for("the BGPClusterConfig status counts three sessions", WITHIN, || {
        let status = routed.cluster.api().get(Kind::BgpCluster, None, "nodes")?.unwrap_or_default()["status"].clone();
        Ok(status["sessions"] == 3 && status["conditions"][0]["reason"] == "BGPReady")
    })?;

    // An address with a finite lifetime that the agent did not add.
    on_node(&format!("ip address add {OTHERS}/32 dev {LINK} valid_lft 3600 preferred_lft 3600"))?;

    // An agent restart does not remove the addresses.
    routed.cluster.agent("n1")?.kill();
    routed.cluster.start_agent(1, &flags)?;
    routed.cluster.wait_agents()?;
    for vip in &vips {
        ensure!(routed.next_hops(*vip)?.len() == 3, "the router lost a next hop during an agent restart");
    }

    drop(daemons);
    let lab = &routed.cluster.lab;
    let _daemons = lab.nodes.iter().map(|node| bird(lab, node, OSPF)).collect::<anyhow::Result<Vec<_>>>()?;
    // OSPFv3 uses link-local next hops, so only count them.
    let wait_paths = |routed: &Routed, vip: IpAddr, count: usize, timeout: Duration| {
        wait_for(&format!("the router has {count} next hops for {vip}"), timeout, || {
            Ok(routed.next_hops(vip)?.len() == count)
        })
    };
    for vip in &vips {
        wait_paths(&routed, *vip, 3, WITHIN)?;
        routed.wait_answer(*vip)?;
    }

    let left = routed.cluster.lab.node(1).namespace.text(&format!("ip -4 -o address show {LINK}"))?;
    ensure!(left.contains(OTHERS), "the agent removed an address that it did not add: {left}");

    // If the agent stays down, the kernel expires the addresses.
    routed.cluster.agent("n3")?.kill();
    for vip in &vips {
        wait_paths(&routed, *vip, 2, DATAPATH_TIMEOUT + WITHIN)?;
        let renewed = routed.cluster.lab.node(2).namespace.text(&format!("ip -o address show {LINK} to {vip}"))?;
        ensure!(!renewed.is_empty(), "{vip} also expired on n2, whose agent is running");
    }
    let links = |node: u8| routed.cluster.lab.node(node).namespace.text("ip -o link show");
    ensure!(links(3)?.contains(LINK), "the interface disappeared along with its addresses");
    let cleanup = routed.cluster.agents["n3"].cli(&["cleanup"])?;
    ensure!(cleanup.status.success(), "cleanup: {}", String::from_utf8_lossy(&cleanup.stderr));
    ensure!(!links(3)?.contains(LINK), "cleanup did not delete the interface");

    routed.cluster.api().delete(Kind::BgpCluster, None, "nodes")?;
    wait_for("the interface is deleted along with the BGPClusterConfig", WITHIN, || Ok(!links(1)?.contains(LINK)))
}

/// Checks that a VIP does not expose the nodes' host ports to clients or pods, and that no node answers ARP for it.
fn refused(routed: &Routed, vips: &[IpAddr]) -> anyhow::Result<()> {
    let nodes = &routed.cluster.lab.nodes;
    let listen = |node: &Node| node.namespace.run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, HOST_PORT)));
    let _listeners: Vec<TcpListener> = nodes.iter().map(listen).collect::<std::io::Result<_>>()?;
    let own = SocketAddr::from((nodes[0].address, HOST_PORT));
    ensure!(
        connect(&routed.cluster.pods[0].namespace, own) == Ok(()),
        "the host port is unreachable even at the node's address"
    );
    for vip in vips {
        let to = SocketAddr::from((*vip, HOST_PORT));
        for _ in 0..12 {
            let outcome = connect(&routed.far.client, to);
            ensure!(
                outcome == Err(ErrorKind::ConnectionRefused),
                "connecting to {to} returned {outcome:?}, expected a refusal"
            );
        }
        let outcome = connect(&routed.cluster.pods[0].namespace, to);
        ensure!(outcome.is_err(), "a pod reached the host port through {to}");
        if let IpAddr::V4(ip) = vip {
            let answers = arp_answers(routed.cluster.lab.client(), *ip, Duration::from_millis(300))
                .with_context(|| format!("sending an ARP request for {ip}"))?;
            ensure!(answers.is_empty(), "unexpected ARP replies for {ip}: {answers:?}");
        }
    }
    Ok(())
}
