//! Tests BGP peering on nodes with Cilium while their wall clocks jump.

use std::time::{Duration, Instant};

use announcer_core::names::node_lease;
use anyhow::{Context, ensure};
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::dimensions::cilium;
use crate::support::{
    bgp::{Routed, advertise, frr, router::Router},
    cluster::{Build, Carrier, Cluster, set_clock},
    kube::Kind,
    lab::{Far, ROUTER, traffic::Held},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const CONNECTIONS: usize = 1_000;
const SEND_INTERVAL: Duration = Duration::from_millis(500);
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to observe the BGP sessions. This exceeds the BGP hold time of 9 s.
const WATCHED: Duration = Duration::from_secs(12);
const DAY: i64 = 24 * 60 * 60;

pub(super) fn case() -> Case {
    let name = "Cilium: BGP sessions survive clock jumps and connections survive node loss";
    Case::new(Suite::Networks, name, clocks_jump).limit(150).long()
}

fn clocks_jump(scope: &mut Scope) -> anyhow::Result<()> {
    let start = |cluster: &Cluster, far: &Far| {
        Router::frr(&cluster.lab, &far.router, &frr("neighbor k8s bfd 3 100 100")?)?.undisturbed()
    };
    let mut routed = Routed::without_agents(scope.run, start)?;
    let mut guards = Vec::new();
    for node in &routed.cluster.lab.nodes {
        guards.push(cilium::set_up(&routed.cluster, node)?);
    }
    // Without the MED, only BFD can remove a next hop in time.
    let peer = json!({"bfd": {"enabled": true}, "sendMED": false});
    advertise(routed.cluster.api(), json!({"peerAddress": ROUTER.to_string()}), peer)?;
    routed.cluster.restart_agents(&[])?;
    for node in ["n1", "n2", "n3"] {
        routed.cluster.replace_agent(node, Build::OwnClock, &[])?;
    }
    routed.cluster.wait_agents()?;
    let to = routed.serve()?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;
    wait_for("all nodes have a session", WAIT_TIMEOUT, || {
        let status = routed.cluster.api().get(Kind::BgpCluster, None, "lab")?.unwrap_or_default()["status"].clone();
        Ok(status["sessions"] == 3)
    })?;
    let held = Held::open(&routed.far.client, to, CONNECTIONS, SEND_INTERVAL)?;

    let before = Router::lost_by_frr(&routed.cluster.lab)?;
    for ahead in [DAY, 0] {
        set_clock(&routed.cluster.lab, ahead)?;
        let jump = Instant::now();
        while jump.elapsed() < WATCHED {
            ensure!(
                routed.next_hops(to.ip())?.len() == 3,
                "the router lost a next hop {:?} after a clock jump",
                jump.elapsed()
            );
            std::thread::sleep(Duration::from_millis(100));
        }
        let lost = Router::lost_by_frr(&routed.cluster.lab)?;
        ensure!(lost == before, "the router lost sessions (BGP, BFD): {before:?} before the jump, {lost:?} after it");
        ensure!(is_ahead(&routed.cluster)? == (ahead > 0), "the agents did not see the clock jump");
    }

    routed.cluster.power_off("n2", Carrier::Kept)?;
    routed.wait_next_hops(to.ip(), &[1, 3])?;
    let held = held.finish()?;
    let died: Vec<&str> = routed.cluster.pods.iter().filter(|pod| pod.node == "n2").map(|pod| &*pod.name).collect();
    ensure!(held.broken_but_for(&died).is_empty(), "connections broke: {held:?}");
    Ok(())
}

/// Whether the wall clock of the agent on n1 is a day ahead, based on the `renewTime` of its heartbeat Lease.
fn is_ahead(cluster: &Cluster) -> anyhow::Result<bool> {
    let lease =
        cluster.api().get(Kind::Lease, Some("announcer-system"), &node_lease("n1"))?.context("n1 has no heartbeat")?;
    let renewed: Timestamp = lease["spec"]["renewTime"].as_str().context("no time")?.parse()?;
    Ok(renewed.as_second() > Timestamp::now().as_second() + DAY / 2)
}
