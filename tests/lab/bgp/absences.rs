//! Nodes and agents that stay down for longer than every BGP timer, as they do during a real reboot.

use std::{
    net::IpAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use serde_json::json;

use super::WITHIN;
use crate::support::{
    bgp::{Daemon, Routed, frr, router::Router},
    cluster::{Carrier, Cluster},
    kube::Kind,
    lab::{Far, traffic::Clients},
    runner::{Case, Scope, Suite},
};

const HOLD_TIME: Duration = Duration::from_secs(6);
const RESTART_TIME: Duration = Duration::from_secs(4);
/// How long a node stays down.
const ABSENCE: Duration = HOLD_TIME.saturating_add(Duration::from_secs(2));

pub(super) fn cases() -> Vec<Case> {
    let cases = [
        Case::new(Suite::Lab, "frr_with_listen_range_survives_long_reboots", |scope| {
            long_reboots(&mut cluster_behind(scope, frr_with_range)?)
        }),
        Case::new(Suite::Lab, "frr_with_listed_neighbors_survives_long_reboots", |scope| {
            long_reboots(&mut cluster_behind(scope, |cluster, far| Daemon::Frr.start(cluster, far, false))?)
        })
        .long(),
        Case::new(Suite::Lab, "bird_survives_long_reboots", |scope| {
            long_reboots(&mut cluster_behind(scope, |cluster, far| Daemon::Bird.start(cluster, far, false))?)
        })
        .long(),
    ];
    cases.into_iter().map(|case| case.limit(240)).collect()
}

/// Starts FRR with dynamic neighbors. Version 8.4 crashes if such a neighbor has no routes when its restart time ends.
pub(super) fn frr_with_range(cluster: &Cluster, far: &Far) -> anyhow::Result<Router> {
    let configuration = frr("bgp listen range 10.25.150.0/24 peer-group k8s")?;
    let lines: Vec<&str> = configuration.split_inclusive('\n').filter(|line| !line.contains("neighbor 10.")).collect();
    Router::frr(&cluster.lab, &far.router, &lines.concat())
}

pub(super) fn cluster_behind(
    scope: &Scope,
    start: impl FnOnce(&Cluster, &Far) -> anyhow::Result<Router>,
) -> anyhow::Result<Routed> {
    let restart = json!({"enabled": true, "restartTimeSeconds": RESTART_TIME.as_secs()});
    let peer = json!({"timers": {"holdTimeSeconds": HOLD_TIME.as_secs()}, "gracefulRestart": restart});
    Routed::new(scope.run, start, peer, &[])
}

pub(super) fn cordon(cluster: &Cluster, node: &str, is_cordoned: bool) -> anyhow::Result<()> {
    cluster.api().merge(Kind::Node, (None, node), json!({"spec": {"unschedulable": is_cordoned}}), false).map(drop)
}

/// Checks that n1 remains the only next hop of `vip` until all timers of the other nodes' sessions have expired.
fn outlast_timers(routed: &Routed, vip: IpAddr) -> anyhow::Result<()> {
    let since = Instant::now();
    while since.elapsed() < ABSENCE {
        let next_hops = routed.next_hops(vip)?;
        ensure!(next_hops == [routed.cluster.lab.node(1).address.into()].into(), "the next hops are {next_hops:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
    Ok(())
}

/// n2 reboots after a drain, and n3 without one. Then the agent on n1, which is the last node, stays down too.
pub(super) fn long_reboots(routed: &mut Routed) -> anyhow::Result<()> {
    let pods = routed.cluster.add_pods(&[1])?;
    let vip = IpAddr::from(routed.cluster.serve("web", &pods)?);
    routed.wait_next_hops(vip, &[1, 2, 3])?;
    routed.wait_answer(vip)?;
    for (node, agent) in &routed.cluster.agents {
        let lines = agent.log().matches("BGP session Established").count();
        ensure!(lines == 1, "{node} logged its only session {lines} times");
    }

    let clients = Clients::start(&routed.far.client, (vip, 80).into(), 30)?;
    cordon(&routed.cluster, "n2", true)?;
    for (node, remaining) in [("n2", &[1, 3][..]), ("n3", &[1])] {
        routed.cluster.agent(node)?.terminate(WITHIN)?;
        routed.wait_next_hops(vip, remaining)?;
        routed.cluster.power_off(node, Carrier::Lost)?;
    }
    outlast_timers(routed, vip)?;
    clients.finish(&[])?.ensure_nothing_lost().context("while two nodes rebooted")?;

    // The router retains the last route for the restart time.
    routed.cluster.agent("n1")?.terminate(WITHIN)?;
    routed.wait_next_hops(vip, &[])?;

    cordon(&routed.cluster, "n2", false)?;
    routed.cluster.start_agent(1, &[])?;
    routed.cluster.power_on("n2")?;
    Far::add_way_back(routed.cluster.lab.node(2))?;
    for node in ["n1", "n2"] {
        routed.cluster.agent(node)?.wait_ready(3 * WITHIN)?;
    }
    routed.wait_next_hops(vip, &[1, 2])?;
    routed.wait_answer(vip)
}
