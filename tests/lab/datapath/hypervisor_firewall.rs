//! Tests nodes that are VMs behind a stateful hypervisor firewall.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use announcer_core::{problem::ProblemKind, state::HypervisorFirewall};
use anyhow::ensure;
use serde_json::json;

use crate::{
    lab::{diagnosis::explain, services::ipv6},
    networks::{Hypervisor, Rules, SourcePorts, commands::filter},
    support::{
        cluster::{Agent, Carrier, Cluster, POOL_V6},
        kube::objects,
        lab::{
            Namespace, Shape, client_address,
            traffic::{BulkConnection, Held, Prober, UdpStream, download, fetch, udp_request, upload},
        },
        runner::{Case, Scope, Suite},
        shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT, Served, outcome},
        wait::wait_for,
    },
};

pub(crate) fn cases() -> Vec<Case> {
    let switched = "nodes_use_tunnels_only_while_hypervisor_firewall_is_enabled";
    let frames = "connections_survive_fallback_to_tunnels_when_lan_blocks_custom_ethertypes";
    let blocked = "blocked_peer_port_disables_tunnels_and_is_reported";
    let strict = "status_reports_connections_broken_by_failover_if_firewall_lacks_tcp_loose";
    let returns = "status_reports_connections_broken_by_failback_if_firewall_lacks_tcp_be_liberal";
    vec![
        Case::new(Suite::Lab, switched, firewalls_switched).limit(240).long(),
        Case::new(Suite::Lab, frames, frames_dropped).limit(200).long(),
        Case::new(Suite::Lab, blocked, port_blocked).limit(200).long(),
        Case::new(Suite::Lab, "ipv6_is_tunnelled_through_hypervisor_firewalls", v6).limit(150).long(),
        Case::new(Suite::Networks, strict, takeover_breaks).limit(150).long(),
        Case::new(Suite::Networks, returns, return_breaks).limit(240).long(),
    ]
}

/// Tests IPv6 Services behind hypervisor firewalls. The nodes detect the firewalls by using IPv4, and then send both
/// IPv4 and IPv6 traffic through IPv4 tunnels.
fn v6(scope: &mut Scope) -> anyhow::Result<()> {
    const BYTES: u64 = 20_000_000;
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 1 })?;
    cluster.add_pods(&[1, 2, 3])?;
    for node in &cluster.lab.nodes {
        Hypervisor::between(&cluster, node)?.enable_firewall(node, Rules::PROXMOX)?;
    }
    cluster.flags = &["--tunnel", "remote"];
    cluster.start()?;
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
    let (_, vip) = ipv6::serve(&cluster, "web")?;
    let to = SocketAddr::from((vip, 80));
    wait_for("the leader's own pod answers", TIMEOUT, || Ok(fetch(cluster.lab.client(), to, FETCH_TIMEOUT).is_ok()))?;
    let is_lost = |_| fetch(cluster.lab.client(), to, FETCH_TIMEOUT).is_err();
    ensure!((0..30).any(is_lost), "the firewalls let everything through");

    cluster.flags = &[];
    cluster.restart_agents(&[])?;
    let client = cluster.lab.client();
    wait_for("pods on all nodes answer over IPv6 without loss", TIMEOUT, || {
        let pods: anyhow::Result<BTreeSet<String>> =
            (0..30).map(|_| Ok(fetch(client, to, FETCH_TIMEOUT)?.pod)).collect();
        Ok(pods?.len() == 3)
    })?;
    for _ in 0..4 {
        for transfer in [upload(client, to, BYTES)?, download(client, to, BYTES)?] {
            ensure!(transfer.sent == transfer.received, "{transfer:?}");
        }
    }
    Ok(())
}

fn takeover_breaks(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 1 })?;
    for node in &cluster.lab.nodes {
        let hypervisor = Hypervisor::between(&cluster, node)?;
        hypervisor.enable_firewall(node, Rules::PROXMOX)?;
        hypervisor.0.sysctl("netfilter/nf_conntrack_tcp_loose", "0")?;
    }
    cluster.flags = &["--tunnel", "always"];
    cluster.start()?;
    let mut served = Served::on(cluster)?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    // Earlier short-lived connections must not affect the detection.
    (0..600).try_for_each(|_| served.fetch().map(drop))?;
    wait_for("the short-lived flows have expired", TIMEOUT, || {
        Ok(served.cluster.agents["n1"].flows()?.keys().count() == 0)
    })?;
    let held = Held::open(served.cluster.lab.client(), served.http(), 100, Duration::from_millis(500))?;
    wait_steady(&held)?;
    let leader = served.cluster.leader(served.vip)?;
    served.cluster.power_off(&leader, Carrier::Lost)?;
    let names = |agent: &Agent| agent.has_problem(ProblemKind::FailoverBrokeConnections, "tcp_loose=1");
    wait_for("every surviving node reports the broken connections", Duration::from_secs(60), || {
        let mut others = served.cluster.agents.iter().filter(|(node, _)| **node != leader);
        others.try_fold(true, |all, (_, agent)| Ok(all && names(agent)?))
    })?;
    let broken = held.finish()?.broken;
    ensure!(broken.len() == 100, "{} connections survived the firewalls", 100 - broken.len());
    Ok(())
}

/// Waits until the test's 100 connections have been active for the duration of several flow table scans. The agents
/// scan the flow table every 5 s.
fn wait_steady(held: &Held) -> anyhow::Result<()> {
    let exchanged = held.exchanged() + 70 * 100;
    wait_for("the connections are in steady use", 2 * TIMEOUT, || Ok(held.exchanged() >= exchanged))
}

fn return_breaks(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 1 })?;
    for node in &cluster.lab.nodes {
        let hypervisor = Hypervisor::between(&cluster, node)?;
        hypervisor.enable_firewall(node, Rules::OPEN_VSWITCH)?;
        hypervisor.0.sysctl("netfilter/nf_conntrack_tcp_be_liberal", "0")?;
    }
    cluster.start()?;
    let pods = cluster.add_pods(&[3])?;
    let vip = cluster.serve("web", &pods)?;
    let served = Served { cluster, vip };
    let lead = |node: &str| {
        let mut policy = objects::policy("all");
        policy["spec"]["nodeSelector"] = json!({"matchLabels": {"kubernetes.io/hostname": node}});
        served.cluster.api().apply(&policy)?;
        wait_for(&format!("{node} is the leader"), TIMEOUT, || Ok(served.cluster.leader(vip)? == node))?;
        served.wait_pods(&["p3-1"])
    };
    wait_for_tunnels(&served, true)?;
    lead("n1")?;
    let held = Held::open(served.cluster.lab.client(), served.http(), 100, Duration::from_millis(500))?;
    let is_reported =
        || served.cluster.agents["n3"].has_problem(ProblemKind::FailoverBrokeConnections, "tcp_be_liberal=1");
    lead("n2")?;
    // The agents take 30 s to evaluate this failover.
    (0..2).try_for_each(|_| wait_steady(&held))?;
    ensure!(!is_reported()?, "connections broke on failover to a node without stale conntrack entries");
    lead("n1")?;
    wait_for("the backend node reports the broken connections", TIMEOUT, is_reported)?;
    let broken = held.finish()?.broken;
    ensure!(broken.len() > 50, "only {} connections broke", broken.len());
    Ok(())
}

const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time to detect a hypervisor firewall. The nodes send a probe every two seconds, and assume a firewall after
/// two consecutive probes fail. The margin allows for a stall of the machine.
const MAX_DETECTION_TIME: Duration = Duration::from_secs(9);

fn wait_for_tunnels(served: &Served, wanted: bool) -> anyhow::Result<()> {
    let uses_tunnels = |agent: &Agent| anyhow::Ok(agent.node_status()?["tunnels"] == true);
    wait_for(&format!("all nodes reach others through tunnels: {wanted}"), TIMEOUT, || {
        served.cluster.agents.values().try_fold(true, |all, agent| Ok(all && uses_tunnels(agent)? == wanted))
    })
}

/// Makes the switch drop frames that match an nftables expression.
fn drop_on(lan: &Namespace, frames: &str) -> anyhow::Result<()> {
    lan.text("nft add table bridge switch")?;
    lan.text("nft add chain bridge switch forward { type filter hook forward priority filter ; }")?;
    lan.text(&format!("nft add rule bridge switch forward {frames} drop")).map(drop)
}

/// Tests that nodes stop tunnelling and report the problem when the tunnel's UDP port is blocked.
fn port_blocked(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::on(Cluster::new(scope.run, Shape { nodes: 3, clients: 1 })?)?;
    let lan = &served.cluster.lab.lan;
    drop_on(lan, "ether type != { ip, ip6, arp }")?;
    wait_for_tunnels(&served, true)?;
    lan.text("nft delete table bridge switch")?;
    drop_on(lan, "udp dport 7962")?;
    wait_for("requests are lost", TIMEOUT, || Ok((0..30).any(|_| served.fetch().is_err())))?;
    wait_for_tunnels(&served, false)?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    let named = |wanted| {
        let names = move |agent: &Agent| anyhow::Ok(agent.has_problem(ProblemKind::PeerPortBlocked, "7962")? == wanted);
        wait_for(&format!("every node reports the blocked port: {wanted}"), TIMEOUT, || {
            served.cluster.agents.values().try_fold(true, |all, agent| Ok(all && names(agent)?))
        })
    };
    named(true)?;
    lan.text("nft delete table bridge switch")?;
    named(false)
}

/// Tests that connections survive when the nodes start using UDP tunnels, and when they stop again.
///
/// The LAN switch is configured to forward only IP and ARP frames, as some hypervisor firewalls do. This makes the
/// nodes use tunnels, but does not affect traffic to pods.
///
/// The switch also drops liveness probes, so the nodes briefly suspect each other of having failed, and the VIP may
/// move. A few packets may be lost during that time. No packets may be lost when the nodes stop using the tunnels.
fn frames_dropped(scope: &mut Scope) -> anyhow::Result<()> {
    /// Maximum number of requests or datagrams that a client may lose: one second of its traffic.
    const MAX_LOST: usize = 50;
    let served = Served::on(Cluster::new(scope.run, Shape { nodes: 3, clients: 1 })?)?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    let (client, lan) = (served.cluster.lab.client(), &served.cluster.lab.lan);
    let held = Held::open(client, served.http(), 200, Duration::from_millis(100))?;
    let start_clients = || {
        let interval = Duration::from_millis(20);
        // TCP retransmissions would hide a loss.
        let streams: Vec<_> = (0..6).map(|_| UdpStream::start(client, served.dns(), interval)).collect();
        (Prober::start(client, served.http(), interval, FETCH_TIMEOUT), streams)
    };
    let check_loss = |(prober, streams): (Prober, Vec<UdpStream>), max_lost: usize| {
        let made = prober.made();
        wait_for("requests are made", TIMEOUT, || Ok(prober.made() >= made + 50))?;
        let requests = prober.finish()?;
        ensure!(requests.lost().len() <= max_lost, "requests were lost: {}", requests.summary());
        for stream in streams {
            let report = stream.finish()?;
            ensure!(report.lost.len() <= max_lost, "datagrams were lost: {report:?}");
        }
        anyhow::Ok(())
    };
    let clients = start_clients();
    drop_on(lan, "ether type != { ip, ip6, arp }")?;
    wait_for_tunnels(&served, true)?;
    wait_for("every datapath answers probes through the tunnels", TIMEOUT, || {
        let sees_all_alive = |agent: &Agent| {
            let status = agent.json("status")?;
            let nodes = status["nodes"].as_array().into_iter().flatten();
            anyhow::Ok(nodes.clone().count() == 3 && nodes.clone().all(|node| node["local"]["datapath"] == "alive"))
        };
        served.cluster.agents.values().try_fold(true, |all, agent| Ok(all && sees_all_alive(agent)?))
    })?;
    check_loss(clients, MAX_LOST)?;
    let clients = start_clients();
    lan.text("nft delete table bridge switch")?;
    wait_for_tunnels(&served, false)?;
    check_loss(clients, 0)?;
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{} of 200 connections broke", report.broken.len());
    Ok(())
}

fn firewalls_switched(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 1 })?;
    let hypervisors =
        cluster.lab.nodes.iter().map(|node| Hypervisor::between(&cluster, node)).collect::<anyhow::Result<Vec<_>>>()?;
    let enable_firewall = |cluster: &Cluster| {
        let mut ports = cluster.lab.nodes.iter().zip(&hypervisors);
        ports.try_for_each(|(node, hypervisor)| hypervisor.enable_firewall(node, Rules::PROXMOX))
    };
    enable_firewall(&cluster)?;
    SourcePorts::BeforeTunnels.apply(cluster.lab.client())?;
    cluster.flags = &["--tunnel", "remote"];
    cluster.start()?;
    let is_untried =
        |cluster: &Cluster| anyhow::Ok(cluster.agents["n1"].node_status()?["firewallDetectionPending"] == true);
    wait_for("firewall detection is pending without a Service", TIMEOUT, || is_untried(&cluster))?;
    // The urgent pointer distinguishes a probe from the client's own segments.
    let probes = format!("ip saddr {} tcp urgptr != 0 counter", client_address(1));
    filter(&cluster.lab.lan, "bridge", "forward", &[probes])?;
    let mut served = Served::on(cluster)?;
    let leader = served.cluster.leader(served.vip)?;
    let own = served.cluster.pods.iter().find(|pod| pod.node == leader).map(|pod| pod.name.clone());
    // Only the leader's local pod answers. Traffic to and from other nodes is dropped.
    let answers: Vec<_> = (0..30).map(|_| served.fetch().map(|answer| answer.pod).ok()).collect();
    ensure!(answers.iter().any(Option::is_none), "the firewalls let everything through: {answers:?}");
    ensure!(answers.iter().flatten().all(|pod| Some(pod) == own.as_ref()), "pods of other nodes answer: {answers:?}");
    wait_for("every node reports the firewall without client traffic", TIMEOUT, || {
        let names = |agent: &Agent| {
            anyhow::Ok(
                agent.has_problem(ProblemKind::TunnelRequired, "ANNOUNCER_TUNNEL")?
                    && agent
                        .has_problem(ProblemKind::HypervisorFirewall, "net.netfilter.nf_conntrack_tcp_be_liberal=1")?,
            )
        };
        served.cluster.agents.values().try_fold(true, |all, agent| anyhow::Ok(all && names(agent)?))
    })?;

    wait_for("firewall detection has run", TIMEOUT, || Ok(!is_untried(&served.cluster)?))?;
    let vip = served.vip.to_string();
    let asked = ["--quiet", &vip, "--all"];
    explain::expect(&served.cluster, "n1", &asked, explain::BROKEN, "firewalls/TunnelRequired")?;
    let counted = served.cluster.lab.lan.text("nft list table bridge lab")?;
    ensure!(counted.contains("counter packets 0 "), "probes have left conntrack entries for the client: {counted}");

    served.cluster.flags = &[];
    served.cluster.restart_agents(&[])?;
    let all_answered = |served: &Served| {
        wait_for("30 requests in a row are answered", TIMEOUT, || {
            (0..30).try_for_each(|_| served.fetch().map(drop)).map(|()| true)
        })
    };
    all_answered(&served)?;
    explain::expect(&served.cluster, "n1", &asked, explain::WORKS, "firewalls/Tunnelled")?;
    for (node, agent) in &served.cluster.agents {
        let refused = &agent.node_status()?["droppedBetweenNodes"];
        ensure!(*refused == HypervisorFirewall::Connections.refused(), "{node} reports {refused}");
    }
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    let client = served.cluster.lab.client();
    let (answer, _) = udp_request(client, served.dns(), b"who", REPLY_TIMEOUT)?;
    ensure!(answer.client.ip() == client_address(1), "the pod sees {}", answer.client);

    SourcePorts::Default.apply(client)?;
    let held = Held::open(client, served.http(), 200, Duration::from_millis(100))?;
    let prober = Prober::start(client, served.http(), Duration::from_millis(20), FETCH_TIMEOUT);
    hypervisors.iter().try_for_each(Hypervisor::disable_firewall)?;
    wait_for_tunnels(&served, false)?;
    let made = prober.made();
    wait_for("requests are made", TIMEOUT, || Ok(prober.made() >= made + 50))?;
    let requests = prober.finish()?;
    ensure!(requests.lost().is_empty(), "requests were lost after the firewalls were disabled: {}", requests.summary());

    // The firewalls have stale conntrack entries, and may drop these connections until replies go through the leader.
    let prober = Prober::start(client, served.http(), Duration::from_millis(20), FETCH_TIMEOUT);
    // Without segmentation offload, oversized segments reach the datapath unchanged.
    for pod in &served.cluster.pods {
        pod.namespace.text("ethtool -K eth0 tso off gso off")?;
    }
    let downloads = (0..12).map(|_| BulkConnection::open(client, served.http())).collect::<anyhow::Result<Vec<_>>>()?;
    enable_firewall(&served.cluster)?;
    wait_for_tunnels(&served, true)?;
    all_answered(&served)?;
    let outage = prober.finish()?.longest_disruption(Duration::from_secs(2));
    ensure!(outage < MAX_DETECTION_TIME, "requests were lost for {outage:.1?} after the firewalls were enabled");
    // The pods send segments too large for the tunnel until they receive an ICMP error.
    for download in downloads {
        let transfer = download.download(1_000_000)?;
        ensure!(transfer.sent == transfer.received, "{transfer:?}");
    }
    let rejected = served.cluster.agents.values().map(|agent| outcome(agent, "rejected_too_big"));
    ensure!(rejected.sum::<anyhow::Result<u64>>()? > 0, "no pod was sent an ICMP error for an oversized packet");
    let exchanged = held.exchanged();
    wait_for("the connections keep exchanging data", TIMEOUT, || Ok(held.exchanged() > exchanged + 2 * 200))?;
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{} of 200 connections broke: {:?}", report.broken.len(), report.broken.first());
    scope.note(format!("requests were lost for {:.1} s after the firewalls were enabled", outage.as_secs_f64()));
    Ok(())
}
