//! Tests with backend nodes on another layer 2 segment, behind a router.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use announcer_core::problem::ProblemKind;
use anyhow::{Context, ensure};
use serde_json::Value;

use crate::{
    lab::{
        diagnosis::explain::{BROKEN, Dropping, WORKS, expect},
        services::ipv6,
    },
    networks::{commands::set_bridge_netfilter, vpn_site},
    support::{
        cluster::{Carrier, Cluster, Plugin},
        kube::{Kind, objects},
        lab::{
            PREFIX, Shape, client_address, lan_v6,
            traffic::{Prober, download, fetch, udp_request, upload},
        },
        runner::{Case, Scope, Suite},
        shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT, outcome},
        wait::wait_for,
    },
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const BYTES: u64 = 20_000_000;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "pod_on_other_subnet_is_reached_through_tunnel_and_replies_directly", directly),
        Case::new(Suite::Lab, "stateful_router_is_explained_and_replies_through_leader_cross_it", half_seen),
        // This case kills agents, so it is the last of its group.
        Case::new(Suite::Lab, "node_without_endpoints_rejects_tunnelled_packets", rejected_after_tunnel),
    ]
    .into_iter()
    .map(|case| case.group("segments").limit(180))
    .chain([
        Case::new(Suite::Lab, "node_behind_vpn_is_reported_and_gets_no_new_flows", behind_vpn).limit(120),
        Case::new(Suite::Lab, "node_failure_on_other_subnet_is_detected_before_lease_expiry", dead_node)
            .long()
            .limit(120),
        Case::new(Suite::Lab, "ipv6_tunnel_is_probed_for_path_mtu_and_node_failure", ipv6_tunnel).long().limit(180),
    ])
    .collect()
}

/// A test cluster in which the backend nodes are on other L2 segments, behind the LAN's gateway.
struct Routed {
    cluster: Cluster,
    to: SocketAddr,
}

impl Routed {
    fn of(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        scope.shared(|scope| Self::new(scope, &[3]))
    }

    /// Creates a cluster in which each of the `routed` nodes is on its own L2 segment and runs a pod.
    fn new(scope: &Scope, routed: &[u8]) -> anyhow::Result<Self> {
        let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
        for number in routed {
            cluster.route_node(*number)?;
        }
        cluster.start()?;
        let pods = cluster.add_pods(routed)?;
        let vip = cluster.serve("web", &pods)?;
        Ok(Self { cluster, to: (vip, 80).into() })
    }

    /// Checks that TCP and UDP requests succeed, as well as bulk transfers with full-size packets in both directions.
    fn carries(&self) -> anyhow::Result<()> {
        let client = self.cluster.lab.client();
        let source: IpAddr =
            if self.to.is_ipv4() { client_address(1).into() } else { lan_v6(client_address(1)).into() };
        wait_for("the pod answers", WAIT_TIMEOUT, || Ok(fetch(client, self.to, FETCH_TIMEOUT)?.client.ip() == source))?;
        udp_request(client, (self.to.ip(), 53).into(), b"who", REPLY_TIMEOUT)?;
        // The client's packets exceed the tunnel MTU until it receives an ICMP error.
        let up = upload(client, self.to, BYTES).context("uploading")?;
        ensure!(up.sent == up.received, "{up:?}");
        let down = download(client, self.to, BYTES).context("downloading")?;
        ensure!(down.sent == down.received, "{down:?}");
        Ok(())
    }

    fn count(&self, what: &str) -> anyhow::Result<u64> {
        self.cluster.agents.values().map(|agent| outcome(agent, what)).sum()
    }
}

fn directly(scope: &mut Scope) -> anyhow::Result<()> {
    let routed = Routed::of(scope)?;
    routed.carries()?;
    // The kernel fits coalesced packets into the tunnel by itself. Only single full-size packets need an ICMP error.
    routed.cluster.lab.client().text("ethtool -K eth0 tx off")?;
    routed.carries()?;
    routed.cluster.lab.client().text("ethtool -K eth0 tx on")?;
    let leader = routed.cluster.leader(routed.to.ip())?;
    ensure!(leader != "n3", "a node on another segment is the leader");
    ensure!(outcome(&routed.cluster.agents[&leader], "tunnelled")? > 0, "the leader used no tunnel");
    ensure!(routed.count("rejected_too_big")? > 0, "no ICMP error reported the tunnel's MTU");
    ensure!(routed.count("reply_to_leader")? == 0, "replies went through the leader");
    Ok(())
}

/// Tests `explain` with a router that runs a stateful firewall. The requests reach the pod through a tunnel, so the
/// firewall sees only the pod's replies and drops them as invalid.
fn half_seen(scope: &mut Scope) -> anyhow::Result<()> {
    let routed = Routed::of(scope)?;
    let leader = routed.cluster.leader(routed.to.ip())?;
    let asker = if leader == "n1" { "n2" } else { "n1" };
    let to = routed.to.to_string();
    let router = &routed.cluster.lab.lan.clone();
    // The router is also the LAN's bridge. Keep conntrack from seeing the bridged requests.
    set_bridge_netfilter(router, false)?;
    let rule = Dropping::new(router, "ip", "ct state invalid")?;
    let half = "connection/ReplyDropped n3 StatefulFirewall ReplyThroughLeader";
    expect(&routed.cluster, asker, &[&to], BROKEN, half)?;
    routed.cluster.restart_agents(&["--reply", "leader"])?;
    let client = routed.cluster.lab.client();
    wait_for("the remedy works", WAIT_TIMEOUT, || fetch(client, routed.to, FETCH_TIMEOUT).map(|_| true))?;
    routed.carries()?;
    rule.remove()?;
    let (sent, returned) = (routed.count("reply_to_leader")?, routed.count("reply_relayed")?);
    ensure!(sent > 0 && returned > 0, "{sent} replies were sent to the leader, {returned} returned by it");
    expect(&routed.cluster, asker, &[&to], WORKS, "connection/Connected")
}

/// The leader has no agent, and keeps forwarding to n3 after the last pod is gone. The kernel cannot trim a packet that
/// has arrived in a tunnel on a veth pair, which must not prevent the reply.
fn rejected_after_tunnel(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &mut Routed::of(scope)?.cluster;
    let client = &cluster.lab.client().clone();
    ipv6::add_pool(cluster)?;
    let (v4, v6) = ipv6::serve(cluster, "dual")?;
    let vips: [IpAddr; 2] = [v4.into(), v6.into()];
    for vip in vips {
        wait_for("the pod answers", WAIT_TIMEOUT, || fetch(client, (vip, 80).into(), FETCH_TIMEOUT).map(|_| true))?;
    }
    // A reply is made from the client's packet. With checksum offload, the client would not verify its checksum.
    client.text("ethtool -K eth0 tx off")?;
    cluster.agent("n1")?.kill();
    cluster.agent("n2")?.kill();
    ipv6::set_pods(cluster, "dual", &[])?;
    for vip in vips {
        wait_for(&format!("{vip} refuses a connection"), WAIT_TIMEOUT, || {
            Ok(is_refused(fetch(client, (vip, 80).into(), FETCH_TIMEOUT)))
        })?;
        // The ICMP error quotes nearly all of the first datagram, and only the start of the second.
        for bytes in [3, 1_430] {
            wait_for(&format!("{vip} refuses a datagram of {bytes} bytes"), WAIT_TIMEOUT, || {
                Ok(is_refused(udp_request(client, (vip, 53).into(), &vec![b'x'; bytes], REPLY_TIMEOUT)))
            })?;
        }
    }
    let errors = outcome(&cluster.agents["n3"], "rejected_unreachable")?;
    ensure!(errors >= 4, "n3 sent only {errors} of the ICMP errors");
    Ok(())
}

fn is_refused<T>(result: anyhow::Result<T>) -> bool {
    result.is_err_and(|error| error.downcast_ref().map(io::Error::kind) == Some(ErrorKind::ConnectionRefused))
}

/// The Nodes' IPs are those of a VPN, as with k3s and Tailscale. The kernel routes the IP of n3's own interface to the
/// default gateway, so only probes can show that a tunnel to it leads nowhere.
fn behind_vpn(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
    vpn_site::prepare(&mut cluster)?;
    let mut vpns = Vec::new();
    for node in &cluster.lab.nodes {
        vpns.push(vpn_site::join(&cluster.lab, node)?);
        let status = objects::node_status(vpn_site::address(node), true);
        cluster.api().merge(Kind::Node, (None, &node.name), status, true)?;
    }
    cluster.start()?;
    let pods = cluster.add_pods(&[1, 2, 3])?;
    let vip = cluster.serve("web", &pods)?;
    let leader = &cluster.agents[&cluster.leader(vip)?];
    wait_for("the leader reports the path to n3", 2 * WAIT_TIMEOUT, || {
        leader.has_problem(ProblemKind::PathFailed, "n3")
    })?;
    let mut served_by = BTreeSet::new();
    for _ in 0..30 {
        served_by.insert(fetch(cluster.lab.client(), (vip, 80).into(), FETCH_TIMEOUT)?.pod);
    }
    ensure!(served_by.iter().eq(["p1-1", "p2-1"]), "the Service is served by {served_by:?}");
    let plugin = Plugin::new(&cluster)?;
    let verdicts = |expected: &str, code| {
        wait_for(&format!("all Services are {expected}"), WAIT_TIMEOUT, || {
            let check = ["status", "--check", "--output", "json"];
            for output in [plugin.run(&check)?, cluster.agents["n2"].cli(&check)?] {
                let status: Value = serde_json::from_slice(&output.stdout)?;
                let mut services = status["services"].as_array().context("no Services")?.iter();
                ensure!(
                    services.all(|one| one["health"] == expected) && output.status.code() == Some(code),
                    "{status}"
                );
            }
            Ok(true)
        })
    };
    verdicts("degraded", 0)?;

    // A leader has more of these Services than its report has room for problems.
    cluster.set_pods("web", &pods[2..])?;
    for number in 0..10 {
        cluster.serve(&format!("app{number}"), &pods[2..])?;
    }
    verdicts("unreachable", 1)?;
    ensure!(fetch(cluster.lab.client(), (vip, 80).into(), FETCH_TIMEOUT).is_err(), "the pod on n3 answers");
    let metrics = cluster.agents["n1"].metrics()?;
    let mut unhealthy = metrics.lines().filter(|line| line.starts_with("announcer_service_unhealthy{"));
    ensure!(unhealthy.any(|line| line.contains("unreachable") && line.contains("PathFailed")), "{metrics}");
    expect(&cluster, "n1", &[&vip.to_string()], BROKEN, "PathFailed n3")
}

fn dead_node(scope: &mut Scope) -> anyhow::Result<()> {
    avoids_dead_node(Routed::new(scope, &[2, 3])?)
}

/// The interfaces of n2 and n3 have no IPv4 address, and the route to n3 has a smaller MTU.
fn ipv6_tunnel(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
    cluster.route_node(2)?;
    cluster.route_node(3)?;
    for node in &cluster.lab.nodes[1..] {
        // The lab's API server has only an IPv4 address.
        let (address, gateway) = (node.address, format!("10.25.{}.1", node.address.octets()[2]));
        node.namespace.ip(&[
            format!("addr del {address}/{PREFIX} dev eth0"),
            format!("addr add {address}/32 dev lo"),
            format!("route replace default via {gateway} dev eth0 onlink"),
        ])?;
    }
    cluster.lab.lan.ip(&[format!("route add {} dev leg-n3 mtu lock 1400", lan_v6(cluster.lab.node(3).address))])?;
    cluster.start()?;
    let pods = cluster.add_pods(&[2, 3])?;
    ipv6::add_pool(&cluster)?;
    let (_, vip) = ipv6::serve(&cluster, "web")?;
    wait_for("n1 has measured the path MTU to n3", WAIT_TIMEOUT, || {
        let status = cluster.agents["n1"].node_status()?;
        let mut paths = status["paths"].as_array().into_iter().flatten();
        ensure!(paths.any(|path| path["node"] == "n3" && path["mtu"] == 1_400), "{}", status["paths"]);
        Ok(true)
    })?;
    let routed = Routed { cluster, to: (vip, 80).into() };
    ipv6::set_pods(&routed.cluster, "web", &pods[1..])?;
    wait_for("only the pod on n3 answers", WAIT_TIMEOUT, || {
        let is_on_n3 =
            |_| fetch(routed.cluster.lab.client(), routed.to, FETCH_TIMEOUT).is_ok_and(|got| got.pod == "p3-1");
        Ok((0..20).all(is_on_n3))
    })?;
    routed.carries()?;
    ipv6::set_pods(&routed.cluster, "web", &pods)?;
    avoids_dead_node(routed)
}

fn avoids_dead_node(mut routed: Routed) -> anyhow::Result<()> {
    let client = routed.cluster.lab.client().clone();
    wait_for("both pods answer", WAIT_TIMEOUT, || {
        let pods = (0..10)
            .map(|_| Ok(fetch(&client, routed.to, FETCH_TIMEOUT)?.pod))
            .collect::<anyhow::Result<BTreeSet<_>>>()?;
        Ok(pods.len() == 2)
    })?;
    wait_for("the leader sees all datapaths as alive", WAIT_TIMEOUT, || {
        let status = routed.cluster.agents["n1"].json("status")?;
        Ok(status["nodes"]
            .as_array()
            .is_some_and(|nodes| nodes.iter().all(|node| node["local"]["datapath"] == "alive")))
    })?;
    let prober = Prober::start(&client, routed.to, Duration::from_millis(20), FETCH_TIMEOUT);
    routed.cluster.power_off("n3", Carrier::Lost)?;
    let off = Instant::now();
    wait_for("new connections go to the other node alone", WAIT_TIMEOUT, || {
        Ok(prober.last_lost().unwrap_or(off).elapsed() > Duration::from_secs(3))
    })?;
    let disruption = prober.finish()?.longest_disruption(Duration::from_secs(1));
    eprintln!("new connections failed for {} ms", disruption.as_millis());
    // The heartbeat Lease would expire only after 25 s.
    ensure!(disruption < Duration::from_secs(3), "new connections failed for {disruption:?}");
    Ok(())
}
