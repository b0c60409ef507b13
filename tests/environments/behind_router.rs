//! Nodes with Cilium behind a router that speaks BGP, while the nodes' wall clocks jump.

use std::time::{Duration, Instant};

use announcer_core::names::node_lease;
use anyhow::{Context, ensure};
use k8s_openapi::jiff::Timestamp;
use serde_json::json;

use super::{cilium::ENVIRONMENT, main_cases::case_name};
use crate::{
    cases::bgp::{Routed, advertise, frr, router::Router},
    cluster::{Build, Carrier, Cluster, set_clock},
    kube::Kind,
    lab::{Far, ROUTER, traffic::Held},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const CONNECTIONS: usize = 1_000;
const PACE: Duration = Duration::from_millis(500);
const WITHIN: Duration = Duration::from_secs(30);
/// Longer than the hold time of the sessions, which is 9 s.
const WATCHED: Duration = Duration::from_secs(12);
const DAY: i64 = 24 * 60 * 60;

pub(super) fn case() -> Case {
    let name =
        case_name(ENVIRONMENT.name, "BGP sessions outlast jumps of the clock, and connections the loss of a node");
    Case::new(Suite::Environments, name, clocks_jump).limit(150)
}

fn clocks_jump(scope: &mut Scope) -> anyhow::Result<()> {
    let start =
        |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &frr("neighbor k8s bfd 3 100 100")?);
    let mut routed = Routed::without_agents(scope.run, start)?;
    let mut furniture = Vec::new();
    for node in &routed.cluster.lab.nodes {
        furniture.push((ENVIRONMENT.furnish)(&routed.cluster, node)?);
    }
    routed.cluster.flags = ENVIRONMENT.flags;
    advertise(routed.cluster.api(), json!({"peerAddress": ROUTER.to_string()}), json!({"bfd": {"enabled": true}}))?;
    routed.cluster.restart_agents(&[])?;
    for node in ["n1", "n2", "n3"] {
        routed.cluster.replace_agent(node, Build::OwnClock, &[])?;
    }
    routed.cluster.wait_agents()?;
    let to = routed.serve()?;
    routed.wait_next_hops(to.ip(), &[1, 2, 3])?;
    wait_for("all nodes have a session", WITHIN, || {
        let status = routed.cluster.api().get(Kind::BgpCluster, None, "lab")?.unwrap_or_default()["status"].clone();
        Ok(status["sessions"] == 3)
    })?;
    let held = Held::open(&routed.far.client, to, CONNECTIONS, PACE)?;

    let before = Router::lost_by_frr(&routed.cluster.lab)?;
    for ahead in [DAY, 0] {
        set_clock(&routed.cluster.lab, ahead)?;
        let jump = Instant::now();
        while jump.elapsed() < WATCHED {
            ensure!(
                routed.next_hops(to.ip())?.len() == 3,
                "the router has lost a way {:?} after a jump",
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

/// Whether the first node's agent takes tomorrow for today: it writes the time into its heartbeat.
fn is_ahead(cluster: &Cluster) -> anyhow::Result<bool> {
    let lease =
        cluster.api().get(Kind::Lease, Some("announcer-system"), &node_lease("n1"))?.context("n1 has no heartbeat")?;
    let renewed: Timestamp = lease["spec"]["renewTime"].as_str().context("no time")?.parse()?;
    Ok(renewed.as_second() > Timestamp::now().as_second() + DAY / 2)
}
