//! Tests that cleanup leaves nothing of announcer on a node, and that idle agents put little load on the API server.

use std::{
    collections::BTreeMap,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::ensure;

use crate::support::{
    cluster::Cluster,
    kube::objects::{self, NAMESPACE},
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::wait_for,
};

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "cleanup_removes_pins_and_detaches_programs", cleanup).group("agents"),
        Case::new(Suite::Lab, "idle_api_request_rate_stays_low_with_26_services", idle).long().limit(240),
    ]
}

fn cleanup(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let node = served.cluster.lab.node(1);
    ensure!(node.programs("eth0")?.counts() == [0, 1, 1], "attached are {:?}", node.programs("eth0")?);
    let agent = &served.cluster.agents[&node.name];
    let refused = agent.cli(&["cleanup"])?;
    ensure!(!refused.status.success(), "cleanup succeeded while the agent was running");
    for number in 1..=3 {
        let name = served.cluster.lab.node(number).name.clone();
        served.cluster.agent(&name)?.terminate(Duration::from_secs(10))?;
        let node = served.cluster.lab.node(number);
        let agent = &served.cluster.agents[&name];
        ensure!(node.programs("eth0")?.counts() == [0, 1, 1], "SIGTERM detached the datapath");
        for round in ["first", "second"] {
            let output = agent.cli(&["cleanup"])?;
            let said = String::from_utf8_lossy(&output.stderr).into_owned();
            ensure!(output.status.success(), "the {round} cleanup: {said}");
        }
        ensure!(node.programs("eth0")?.counts() == [0; 3], "attached are still {:?}", node.programs("eth0")?);
        let pins = files(agent.bpffs());
        ensure!(pins.is_empty(), "pins are left: {pins:?}");
    }
    Ok(())
}

fn files(directory: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .flat_map(|entry| {
            let path = entry.path();
            if path.is_dir() { files(&path) } else { vec![path.display().to_string()] }
        })
        .collect()
}

fn idle(scope: &mut Scope) -> anyhow::Result<()> {
    const WINDOW: Duration = Duration::from_secs(30);
    const MANY: usize = 25;
    const MAX_RATE: f64 = 0.2;
    let served = Served::of(scope)?;
    let cluster = &served.cluster;
    for number in 0..MANY {
        // Without an endpoint, each Service would get an `Unreachable` condition during the measurement.
        let name = format!("more-{number}");
        cluster.api().apply(&objects::slice(&name, &[(&cluster.pods[0], objects::State::Ready)]))?;
        cluster.api().apply(&objects::service(&name))?;
    }
    for number in 0..MANY {
        let vip = cluster.address(&format!("more-{number}"), Duration::from_secs(30))?;
        // A node that receives the Service before its EndpointSlice can become the leader. The pod's node takes over
        // 30 s later, so the cluster is not idle until then.
        wait_for("the pod's node is the leader", Duration::from_secs(60), || {
            Ok(cluster.leader(vip)? == cluster.pods[0].node)
        })?;
    }
    let many = rate(cluster, WINDOW)?;
    eprintln!("{} Services: {many:.3} requests/s per agent", MANY + 1);
    ensure!(many <= MAX_RATE, "each agent sent {many:.3} requests per second");
    ensure!(cluster.api().list(crate::support::kube::Kind::Service, Some(NAMESPACE))?.len() > MANY);
    Ok(())
}

/// Measures the number of API requests per second that each agent sends while nothing in the cluster changes. The
/// measurement lasts for `window`.
fn rate(cluster: &Cluster, window: Duration) -> anyhow::Result<f64> {
    // Wait until the last change has settled and only heartbeats remain.
    let mut last = cluster.api().request_counts()?;
    let mut since = Instant::now();
    wait_for("the API server is idle", Duration::from_secs(60), || {
        let now = cluster.api().request_counts()?;
        if total(&now) > total(&last) + 1 {
            since = Instant::now();
        }
        last = now;
        Ok(since.elapsed() > Duration::from_secs(3))
    })?;
    let (before, begun) = (cluster.api().request_counts()?, Instant::now());
    wait_for("the window is over", window * 2, || Ok(begun.elapsed() >= window))?;
    let after = cluster.api().request_counts()?;
    for (what, count) in &after {
        let more = count - before.get(what).copied().unwrap_or(0);
        if more > 0 {
            eprintln!("  {more:4} {what}");
        }
    }
    #[expect(clippy::cast_precision_loss, reason = "counts of requests are small")]
    Ok((total(&after) - total(&before)) as f64 / begun.elapsed().as_secs_f64() / cluster.agents.len() as f64)
}

fn total(requests: &BTreeMap<String, u64>) -> u64 {
    requests.values().sum()
}
