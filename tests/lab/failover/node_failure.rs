//! Tests in which a node is disconnected from the network or permanently loses its agent.

use std::time::{Duration, Instant};

use announcer_core::state::node_state::OUT_OF_SERVICE_TAINT;
use anyhow::ensure;
use serde_json::json;

use crate::support::{
    cluster::{Carrier, Cluster},
    kube::objects,
    lab::{
        POD_PORT, Shape,
        traffic::{self, Held, Prober},
        wire::{self, ArpWatch},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::{FETCH_TIMEOUT, Served, outcome},
    wait::{wait_for, wait_until},
};

/// Maximum failover time if a node failure is detected only when the node's heartbeat Lease expires. This is the Lease
/// duration of 25 s plus a margin of 5 s.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "vip_fails_over_from_disconnected_leader_and_does_not_move_back", cut_off)
            .group("agents")
            .limit(150),
        Case::new(Suite::Lab, "forwarding_stops_when_agent_is_down_longer_than_datapath_timeout", deadline).limit(90),
        Case::new(Suite::Lab, "out_of_service_taint_resets_connections_to_powered_off_node", out_of_service)
            .limit(120)
            .long(),
    ]
}

fn cut_off(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let (old, vip) = (served.cluster.leader(served.vip)?, served.vip);
    let prober = Prober::start(
        served.cluster.lab.client(),
        served.http(),
        Duration::from_millis(50),
        Duration::from_millis(500),
    );
    wait_for("the prober has answers", Duration::from_secs(5), || Ok(prober.so_far().probes.len() > 20))?;
    let held = Held::open_with_timeout(
        served.cluster.lab.client(),
        served.http(),
        150,
        Duration::from_millis(500),
        // With exponential backoff, a 30 s outage can delay the next retransmission by another 30 s.
        Duration::from_secs(90),
    )?;
    let node = served.cluster.node(&old)?;
    let capture = ArpWatch::start(served.cluster.lab.client())?;
    let cut = Instant::now();
    served.cluster.lab.set_cable(node, false)?;
    let new = wait_until("another node answers for the VIP", FAILOVER_TIMEOUT, || {
        let answers = wire::arp_answers(served.cluster.lab.client(), vip, Duration::from_millis(100))?;
        Ok(answers.first().map(|a| a.sender_mac))
    })?;
    eprintln!("answered by {new} after {:.1} s", cut.elapsed().as_secs_f64());
    ensure!(new != node.mac, "the cut-off node answers");
    wait_for("every request is answered again", Duration::from_secs(10), || {
        (0..30).try_for_each(|_| served.fetch().map(drop))?;
        Ok(true)
    })?;
    let report = prober.finish()?;
    eprintln!("{}", report.summary());
    let moved = wait_until("the Lease names another node", FAILOVER_TIMEOUT, || {
        Ok(Some(served.cluster.leader(vip)?).filter(|leader| *leader != old))
    })?;
    // The write that changes the holder also records the failover.
    let lease = served.cluster.lease(vip)?.unwrap_or_default();
    let record = lease["metadata"]["annotations"][announcer_core::names::FAILOVER_ANNOTATION].as_str();
    let record: serde_json::Value = record.unwrap_or("null").parse()?;
    ensure!(record["from"] == old.as_str() && record["to"] == moved.as_str(), "{lease}");

    let mut announced = capture.finish()?;
    // The old leader may have been repeating its gratuitous ARP before it was disconnected.
    announced.retain(|a| a.sender == vip && a.target == vip && a.frame_source != node.mac);
    ensure!(announced.iter().all(|a| a.sender_mac == new && a.frame_source == new), "announced were {announced:?}");
    for request in [true, false] {
        ensure!(announced.iter().any(|a| a.request == request), "gratuitous ARP was received only as {announced:?}");
    }

    // Once reconnected, the old leader must not answer alongside the new one.
    served.cluster.lab.set_cable(node, true)?;
    wait_for("the reconnected node has stopped announcing the VIP", Duration::from_secs(20), || {
        let vips = served.cluster.agents[&old].items("vips")?;
        Ok(vips[0]["leader"] == moved.as_str() && vips[0]["local"]["announcedOn"].as_array().is_some_and(Vec::is_empty))
    })?;
    for _ in 0..5 {
        let answering = served.answered_by()?;
        ensure!(answering == moved, "{answering} answers, the Lease names {moved}");
    }
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    // Connections to pods on other nodes must survive. The old leader's own pods were unreachable.
    let report = held.finish()?;
    let lost: Vec<_> = report.broken.iter().filter(|b| !b.contains(&format!("to p{}-", &old[1..]))).collect();
    eprintln!("held: {:?} whole, {} broken", report.whole, report.broken.len());
    ensure!(lost.is_empty(), "connections to pods of nodes that stayed broke: {lost:#?}");
    Ok(())
}

fn out_of_service(scope: &mut Scope) -> anyhow::Result<()> {
    let mut served = Served::on(Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?)?;
    served.wait_pods(&["p1-1", "p2-1"])?;
    let (pace, timeout) = (Duration::from_millis(500), Duration::from_secs(60));
    let held = Held::open_with_timeout(served.cluster.lab.client(), served.http(), 40, pace, timeout)?;
    let wait_for_state = |cluster: &Cluster, state: &str| {
        wait_for(&format!("n1 considers n2 {state}"), FAILOVER_TIMEOUT, || {
            Ok(cluster.agents["n1"].json("status")?["nodes"][1]["state"] == state)
        })
    };
    served.cluster.power_off("n2", Carrier::Lost)?;
    wait_for_state(&served.cluster, "suspect")?;
    served.cluster.control.kubectl_checked(&["taint", "node", "n2", &format!("{OUT_OF_SERVICE_TAINT}:NoExecute")])?;
    wait_for_state(&served.cluster, "down")?;
    let report = held.finish()?;
    let is_reset = |why: &String| why.contains("to p2-1") && why.contains(&format!("os error {}", libc::ECONNRESET));
    ensure!(!report.broken.is_empty() && report.broken.iter().all(is_reset), "{report:#?}");
    Ok(())
}

fn deadline(scope: &mut Scope) -> anyhow::Result<()> {
    const DATAPATH_TIMEOUT: Duration = Duration::from_secs(4);
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    cluster.api().apply(&objects::pool("lan", json!([{"cidr": "10.25.150.192/27"}])))?;
    cluster.api().apply(&objects::policy("all"))?;
    cluster.start_agent(1, &["--datapath-timeout", &format!("{}s", DATAPATH_TIMEOUT.as_secs())])?;
    cluster.wait_agents()?;
    let pods = cluster.add_pods(&[1])?;
    let vip = cluster.serve("web", &pods)?;
    cluster.wait_served(vip)?;
    let client = cluster.lab.client();
    let answers = || wire::arp_answers(client, vip, Duration::from_millis(100));

    // A running agent keeps extending the deadline.
    let end = Instant::now() + 2 * DATAPATH_TIMEOUT;
    while Instant::now() < end {
        ensure!(!answers()?.is_empty(), "the VIP is not answered although the agent runs");
    }
    let passed_up = outcome(&cluster.agents["n1"], "expired")?;
    ensure!(passed_up == 0, "{passed_up} packets were passed up as expired while the agent ran");
    cluster.agent("n1")?.kill();
    let client = cluster.lab.client();
    traffic::fetch(client, (vip, 80).into(), FETCH_TIMEOUT)?;
    wait_for("the VIP is answered no more", DATAPATH_TIMEOUT + Duration::from_secs(5), || {
        Ok(wire::arp_answers(client, vip, Duration::from_millis(100))?.is_empty())
    })?;
    ensure!(traffic::fetch(client, (vip, 80).into(), FETCH_TIMEOUT).is_err(), "the VIP is served past the deadline");

    // Another load balancer can now use the node. Configure it as kube-vip and kube-proxy would.
    let (node, pod) = (&cluster.lab.node(1).namespace, cluster.pods[0].address);
    for line in [
        format!("ip addr add {vip}/32 dev eth0"),
        "nft add table ip heir".to_owned(),
        "nft add chain ip heir in { type nat hook prerouting priority dstnat ; }".to_owned(),
        format!("nft add rule ip heir in ip daddr {vip} tcp dport 80 dnat to {pod}:{POD_PORT}"),
    ] {
        node.text(&line)?;
    }
    wait_until("the replacement serves the VIP from this node", FETCH_TIMEOUT * 5, || {
        traffic::fetch(client, (vip, 80).into(), FETCH_TIMEOUT).map(Some)
    })?;
    node.text(&format!("ip addr del {vip}/32 dev eth0"))?;
    node.text("nft delete table ip heir")?;

    // A new agent resumes serving the VIP.
    cluster.start_agent(1, &["--datapath-timeout", "4s"])?;
    cluster.wait_agents()?;
    cluster.wait_served(vip)
}
