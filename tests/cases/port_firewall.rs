//! Nodes that are VMs, with a firewall that follows connections at the port of each.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use anyhow::ensure;
use serde_json::json;

use super::{
    explain, ipv6,
    shared_cluster::{SOON, Served, outcome},
};
use crate::{
    cluster::{Agent, Carrier, Cluster, POOL_V6},
    environments::{Hypervisor, Rules},
    kube::objects,
    lab::{
        Namespace, Shape, client_address,
        traffic::{Download, Held, Prober, UdpStream, download, fetch, udp_ask, upload},
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

pub(super) fn cases() -> Vec<Case> {
    let switched =
        "the_way_between_nodes_changes_within_a_minute_when_firewalls_at_their_ports_are_switched_on_and_off";
    let frames = "nodes_whose_frames_a_switch_drops_find_another_way_and_go_back_and_nobody_notices";
    let blocked = "nodes_give_tunnels_up_where_no_datagram_gets_through_and_status_names_the_port";
    let strict = "status_says_that_connections_break_with_their_leader_where_a_firewall_wants_to_have_seen_them_begin";
    let returns = "status_says_that_connections_break_when_the_lead_comes_back_where_a_firewall_checks_sources_first";
    vec![
        Case::new(Suite::Lab, switched, firewalls_switched).limit(240),
        Case::new(Suite::Lab, frames, frames_dropped).limit(200),
        Case::new(Suite::Lab, blocked, port_blocked).limit(200),
        Case::new(Suite::Lab, "firewalls_at_nodes_ports_let_ipv6_through_as_well", v6).limit(150),
        Case::new(Suite::Environments, strict, takeover_breaks).limit(150),
        Case::new(Suite::Environments, returns, return_breaks).limit(240),
    ]
}

/// The nodes find the firewalls by IPv4, and then send both families in tunnels of IPv4.
fn v6(scope: &mut Scope) -> anyhow::Result<()> {
    const BYTES: u64 = 20_000_000;
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 1 })?;
    cluster.add_pods(&[1, 2, 3])?;
    for node in &cluster.lab.nodes {
        Hypervisor::between(&cluster, node)?.switch_on(node, Rules::PROXMOX)?;
    }
    cluster.flags = &["--tunnel", "remote"];
    cluster.start()?;
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
    let (_, vip) = ipv6::serve(&cluster, "web")?;
    let to = SocketAddr::from((vip, 80));
    wait_for("the leader's own pod answers", A_MINUTE, || Ok(fetch(cluster.lab.client(), to, SOON).is_ok()))?;
    let is_lost = |_| fetch(cluster.lab.client(), to, SOON).is_err();
    ensure!((0..30).any(is_lost), "the firewalls let everything through");

    cluster.flags = &[];
    cluster.restart_agents(&[])?;
    let client = cluster.lab.client();
    wait_for("pods of all nodes answer by IPv6, and nothing is lost", A_MINUTE, || {
        let pods: anyhow::Result<BTreeSet<String>> = (0..30).map(|_| Ok(fetch(client, to, SOON)?.pod)).collect();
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
        hypervisor.switch_on(node, Rules::PROXMOX)?;
        hypervisor.0.sysctl("netfilter/nf_conntrack_tcp_loose", "0")?;
    }
    cluster.flags = &["--tunnel", "always"];
    cluster.start()?;
    let mut served = Served::on(cluster)?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    // A site has had short connections, which are over by now.
    (0..600).try_for_each(|_| served.fetch().map(drop))?;
    wait_for("the agents have seen them end", A_MINUTE, || {
        Ok(served.cluster.agents["n1"].flows()?.keys().count() == 0)
    })?;
    let held = Held::open(served.cluster.lab.client(), served.http(), 100, Duration::from_millis(500))?;
    wait_steady(&held)?;
    let leader = served.cluster.leader(served.vip)?;
    served.cluster.power_off(&leader, Carrier::Lost)?;
    let names = |agent: &Agent| anyhow::Ok(agent.json("status")?["problems"].to_string().contains("tcp_loose=1"));
    wait_for("each other node says that they broke", Duration::from_secs(60), || {
        let mut others = served.cluster.agents.iter().filter(|(node, _)| **node != leader);
        others.try_fold(true, |all, (_, agent)| Ok(all && names(agent)?))
    })?;
    let broken = held.finish()?.broken;
    ensure!(broken.len() == 100, "the firewalls let {} connections go on", 100 - broken.len());
    Ok(())
}

/// The agents look every 5 s which of the 100 connections are in use.
fn wait_steady(held: &Held) -> anyhow::Result<()> {
    let exchanged = held.exchanged() + 70 * 100;
    wait_for("the connections are in steady use", 2 * A_MINUTE, || Ok(held.exchanged() >= exchanged))
}

fn return_breaks(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 1 })?;
    for node in &cluster.lab.nodes {
        Hypervisor::between(&cluster, node)?.switch_on(node, Rules::OPEN_VSWITCH)?;
    }
    cluster.start()?;
    let pods = cluster.add_pods(&[3])?;
    let vip = cluster.serve("web", &pods)?;
    let served = Served { cluster, vip };
    let lead = |node: &str| {
        let mut policy = objects::policy("all");
        policy["spec"]["nodeSelector"] = json!({"matchLabels": {"kubernetes.io/hostname": node}});
        served.cluster.api().apply(&policy)?;
        wait_for(&format!("{node} leads"), A_MINUTE, || Ok(served.cluster.leader(vip)? == node))?;
        served.wait_pods(&["p3-1"])
    };
    by_tunnels(&served, true)?;
    lead("n1")?;
    let held = Held::open(served.cluster.lab.client(), served.http(), 100, Duration::from_millis(500))?;
    let says =
        || anyhow::Ok(served.cluster.agents["n3"].json("status")?["problems"].to_string().contains("tcp_be_liberal=1"));
    lead("n2")?;
    // The first half minute is for the verdict on this change.
    (0..2).try_for_each(|_| wait_steady(&held))?;
    ensure!(!says()?, "connections broke at a node that had never seen them");
    lead("n1")?;
    wait_for("the pod's node says that they broke", A_MINUTE, says)?;
    let broken = held.finish()?.broken;
    ensure!(broken.len() > 50, "only {} connections broke", broken.len());
    Ok(())
}

const A_MINUTE: Duration = Duration::from_secs(60);
/// Nodes try it every two seconds, twice before they believe it.
const FOUND_WITHIN: Duration = Duration::from_secs(7);

fn by_tunnels(served: &Served, wanted: bool) -> anyhow::Result<()> {
    let uses_tunnels = |agent: &Agent| anyhow::Ok(agent.json("status")?["tunnels"] == true);
    wait_for(&format!("all nodes reach others through tunnels: {wanted}"), A_MINUTE, || {
        served.cluster.agents.values().try_fold(true, |all, agent| Ok(all && uses_tunnels(agent)? == wanted))
    })
}

/// Has a switch drop these frames, by an expression of nftables.
fn drop_on(lan: &Namespace, frames: &str) -> anyhow::Result<()> {
    lan.text("nft add table bridge switch")?;
    lan.text("nft add chain bridge switch forward { type filter hook forward priority filter ; }")?;
    lan.text(&format!("nft add rule bridge switch forward {frames} drop")).map(drop)
}

/// Tunnels were needed, and then somebody closes their port.
fn port_blocked(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::on(Cluster::new(scope.run, Shape { nodes: 3, clients: 1 })?)?;
    let lan = &served.cluster.lab.lan;
    drop_on(lan, "ether type != { ip, ip6, arp }")?;
    by_tunnels(&served, true)?;
    lan.text("nft delete table bridge switch")?;
    drop_on(lan, "udp dport 7962")?;
    wait_for("requests are lost", A_MINUTE, || Ok((0..30).any(|_| served.fetch().is_err())))?;
    by_tunnels(&served, false)?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    let named = |wanted| {
        let names = move |agent: &Agent| {
            anyhow::Ok(agent.json("status")?["problems"].to_string().contains("from port 7962 to port 7962") == wanted)
        };
        wait_for(&format!("each node says that the port is closed: {wanted}"), A_MINUTE, || {
            served.cluster.agents.values().try_fold(true, |all, agent| Ok(all && names(agent)?))
        })
    };
    named(true)?;
    lan.text("nft delete table bridge switch")?;
    named(false)
}

/// The LAN passes only IP and ARP, as some firewalls at nodes' ports do. Packets to pods are not concerned, so all that could be lost is lost by the
/// change of the way.
fn frames_dropped(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::on(Cluster::new(scope.run, Shape { nodes: 3, clients: 1 })?)?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    let (client, lan) = (served.cluster.lab.client(), &served.cluster.lab.lan);
    let held = Held::open(client, served.http(), 200, Duration::from_millis(100))?;
    let prober = Prober::start(client, served.http(), Duration::from_millis(20), SOON);
    // TCP would mend a loss.
    let streams: Vec<_> = (0..6).map(|_| UdpStream::start(client, served.dns(), Duration::from_millis(20))).collect();
    drop_on(lan, "ether type != { ip, ip6, arp }")?;
    by_tunnels(&served, true)?;
    wait_for("each node's programs answer through tunnels", A_MINUTE, || {
        let hears_all = |agent: &Agent| {
            let status = agent.json("status")?;
            let nodes = status["nodes"].as_array().into_iter().flatten();
            anyhow::Ok(nodes.clone().count() == 3 && nodes.clone().all(|node| node["dataPath"] == "alive"))
        };
        served.cluster.agents.values().try_fold(true, |all, agent| Ok(all && hears_all(agent)?))
    })?;
    lan.text("nft delete table bridge switch")?;
    by_tunnels(&served, false)?;
    let made = prober.made();
    wait_for("requests are made", A_MINUTE, || Ok(prober.made() >= made + 50))?;
    let requests = prober.finish()?;
    ensure!(requests.lost().is_empty(), "requests were lost: {}", requests.summary());
    for stream in streams {
        let report = stream.finish()?;
        ensure!(report.lost.is_empty(), "datagrams were lost: {report:?}");
    }
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{} of 200 connections broke", report.broken.len());
    Ok(())
}

fn firewalls_switched(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 1 })?;
    let hypervisors =
        cluster.lab.nodes.iter().map(|node| Hypervisor::between(&cluster, node)).collect::<anyhow::Result<Vec<_>>>()?;
    let switch_on = |cluster: &Cluster| {
        let mut ports = cluster.lab.nodes.iter().zip(&hypervisors);
        ports.try_for_each(|(node, hypervisor)| hypervisor.switch_on(node, Rules::PROXMOX))
    };
    switch_on(&cluster)?;
    cluster.flags = &["--tunnel", "remote"];
    cluster.start()?;
    let is_untried = |cluster: &Cluster| anyhow::Ok(cluster.agents["n1"].json("status")?["firewallsUntried"] == true);
    wait_for("without a Service, the status says that nothing was tried", A_MINUTE, || is_untried(&cluster))?;
    let mut served = Served::on(cluster)?;
    let leader = served.cluster.leader(served.vip)?;
    let own = served.cluster.pods.iter().find(|pod| pod.node == leader).map(|pod| pod.name.clone());
    // The leader's own pod answers; what is sent on to others, or answered by them, is lost.
    let answers: Vec<_> = (0..30).map(|_| served.fetch().map(|answer| answer.pod).ok()).collect();
    ensure!(answers.iter().any(Option::is_none), "the firewalls let everything through: {answers:?}");
    ensure!(answers.iter().flatten().all(|pod| Some(pod) == own.as_ref()), "pods of other nodes answer: {answers:?}");
    wait_for("each node names the firewall, with no client's help", A_MINUTE, || {
        let names =
            |agent: &Agent| anyhow::Ok(agent.json("status")?["problems"].to_string().contains("ANNOUNCER_TUNNEL"));
        served.cluster.agents.values().try_fold(true, |all, agent| anyhow::Ok(all && names(agent)?))
    })?;

    wait_for("the status says that it was tried", A_MINUTE, || Ok(!is_untried(&served.cluster)?))?;
    let vip = served.vip.to_string();
    let asked = ["--quiet", &vip, "--all"];
    explain::expect(&served.cluster, "n1", &asked, explain::BROKEN, "firewalls at the nodes' ports refuse packets of")?;

    served.cluster.flags = &[];
    served.cluster.restart_agents(&[])?;
    let all_answered = |served: &Served| {
        wait_for("30 requests in a row are answered", A_MINUTE, || {
            (0..30).try_for_each(|_| served.fetch().map(drop)).map(|()| true)
        })
    };
    all_answered(&served)?;
    // Else they would drop the next connection from the same port, should their node lead. By themselves they forget after a minute.
    let others = served.cluster.lab.nodes.iter().zip(&hypervisors).filter(|(node, _)| node.name != leader);
    for (node, hypervisor) in others {
        let is_half_open =
            |line: &str| line.contains("SYN_RECV") && line.contains(&format!("src={} ", client_address(1)));
        wait_for(
            &format!("the firewall of {} forgets connections that never came about", node.name),
            Duration::from_secs(15),
            || {
                let known = hypervisor.0.text("cat /proc/net/nf_conntrack")?;
                let half_open: Vec<&str> = known.lines().filter(|line| is_half_open(line)).collect();
                ensure!(half_open.is_empty(), "it remembers {half_open:#?}");
                Ok(true)
            },
        )?;
    }
    explain::expect(&served.cluster, "n1", &asked, explain::WORKS, "Nodes go round firewalls at their ports")?;
    for (node, agent) in &served.cluster.agents {
        let refused = &agent.json("status")?["refusedBetweenNodes"];
        ensure!(refused.to_string().contains("of which they have not seen every part"), "{node} names {refused}");
    }
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    let client = served.cluster.lab.client();
    let (answer, _) = udp_ask(client, served.dns(), b"who", SOON)?;
    ensure!(answer.client.ip() == client_address(1), "the pod sees {}", answer.client);

    let held = Held::open(client, served.http(), 200, Duration::from_millis(100))?;
    let prober = Prober::start(client, served.http(), Duration::from_millis(20), SOON);
    hypervisors.iter().try_for_each(Hypervisor::switch_off)?;
    by_tunnels(&served, false)?;
    let made = prober.made();
    wait_for("requests are made", A_MINUTE, || Ok(prober.made() >= made + 50))?;
    let requests = prober.finish()?;
    ensure!(requests.lost().is_empty(), "requests were lost when the firewalls were gone: {}", requests.summary());

    // The firewalls remember the connections as they were before, so they drop them until replies come by the leader.
    let prober = Prober::start(client, served.http(), Duration::from_millis(20), SOON);
    // Where pods make the segments themselves, one that is too big reaches the programs as it is.
    for pod in &served.cluster.pods {
        pod.namespace.text("ethtool -K eth0 tso off gso off")?;
    }
    let downloads = (0..12).map(|_| Download::open(client, served.http())).collect::<anyhow::Result<Vec<_>>>()?;
    switch_on(&served.cluster)?;
    by_tunnels(&served, true)?;
    all_answered(&served)?;
    let trouble = prober.finish()?.longest_trouble(Duration::from_secs(2));
    ensure!(trouble < FOUND_WITHIN, "requests were lost for {trouble:.1?} after the firewalls were switched on");
    // Their pods still send segments that do not fit into a tunnel, until they are told.
    for download in downloads {
        let transfer = download.finish(1_000_000)?;
        ensure!(transfer.sent == transfer.received, "{transfer:?}");
    }
    let told = served.cluster.agents.values().map(|agent| outcome(agent, "rejected_too_big"));
    ensure!(told.sum::<anyhow::Result<u64>>()? > 0, "no pod was told");
    let exchanged = held.exchanged();
    wait_for("the connections go on", A_MINUTE, || Ok(held.exchanged() > exchanged + 2 * 200))?;
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{} of 200 connections broke: {:?}", report.broken.len(), report.broken.first());
    scope.note(format!("requests were lost for {:.1} s when the firewalls were switched on", trouble.as_secs_f64()));
    Ok(())
}
