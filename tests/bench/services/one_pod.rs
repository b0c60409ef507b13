//! The case `one-pod`: the cost of moving a Service's only pod to another node, which also moves its VIP.
//!
//! The VIP follows its pod only after [`RELOCATION_DELAY`], so each move costs CPU time twice. To wait for that delay
//! only once, the benchmark moves the pods of [`SAMPLES`] Services one after another, and then measures the period in
//! which their leaders move at the same intervals.

use std::{
    collections::BTreeMap,
    ops::Range,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};

use super::{
    Column, SAMPLE_TIME, SAMPLES, Usage, add_pool, print_table, service, usage_per_sample, wait_for_addresses,
    wait_for_leaders,
};
use crate::{
    bench::median,
    support::{
        cluster::Cluster,
        kube::objects::{self, State},
        lab::{RunId, Shape},
    },
};

/// Time for which a pod must stay on its node before the VIP follows. Must match `announcer_core::state::timers`.
const RELOCATION_DELAY: Duration = Duration::from_secs(30);

/// Each agent's mean usage in a sample, by node name.
type UsageByNode<'a> = BTreeMap<&'a String, Usage>;

/// Measures a move among each number of Services in `sizes`, and prints the results.
///
/// # Errors
/// Fails if the lab cannot be created, or if a leader does not move in the period that is measured for it.
pub(super) fn run(sizes: &[u32], run: RunId) -> Result<()> {
    ensure!(sizes.iter().all(|size| *size >= SAMPLES), "the case one-pod needs at least {SAMPLES} Services");
    let mut cluster = Cluster::new(run, Shape { nodes: 3, clients: 1 })?;
    cluster.add_pods(&[1, 2, 3])?;
    add_pool(&cluster)?;
    for (node, agent) in &cluster.agents {
        eprintln!("the agent on {node} has PID {}", agent.id());
    }
    let mut count = 0;
    let mut columns = Vec::new();
    for (earlier_moves, &size) in (0..).zip(sizes) {
        add_services(&cluster, count..size)?;
        count = count.max(size);
        wait_for_leaders(&cluster, count)?;
        wait_for_addresses(&cluster, count)?;
        eprintln!("measuring {size} Services of one pod each");
        columns.push(costs(&cluster, earlier_moves)?);
    }
    print_table("One pod each", sizes, &columns);
    Ok(())
}

fn name(number: u32) -> String {
    format!("single-{number}")
}

/// Returns the index in `cluster.pods` of the pod that the Service `number` has after `moves` moves.
fn pod_index(cluster: &Cluster, number: u32, moves: u32) -> usize {
    (number + moves) as usize % cluster.pods.len()
}

/// Creates a Service for each of `numbers`, and spreads their pods evenly over the nodes.
fn add_services(cluster: &Cluster, numbers: Range<u32>) -> Result<()> {
    let slice = |number: u32| {
        let pod = &cluster.pods[pod_index(cluster, number, 0)];
        objects::slice(&name(number), &[(pod, State::Ready)])
    };
    // The EndpointSlices come first, so that each VIP starts on its pod's node, and does not move during a measurement.
    cluster.api().apply_all(numbers.clone().map(slice).collect())?;
    cluster.api().apply_all(numbers.map(|number| service(&name(number))).collect())
}

/// Moves the pods of the first [`SAMPLES`] Services, each of which has moved `earlier_moves` times before. Returns the
/// cost of one move.
fn costs(cluster: &Cluster, earlier_moves: u32) -> Result<Column> {
    // The last snapshot of the earlier changes may still be due.
    usage_per_sample(cluster, |_| Ok(()))?;
    eprintln!("measuring the idle agents");
    let idle = usage_per_sample(cluster, |_| Ok(()))?;
    ensure_leaders(cluster, earlier_moves).context("a VIP did not start on its pod's node")?;

    eprintln!("moving {SAMPLES} pods, one every {SAMPLE_TIME:?}");
    let moves = earlier_moves + 1;
    let first_move = Instant::now();
    let pod_moves =
        usage_per_sample(cluster, |number| cluster.set_pods(&name(number), &[pod_index(cluster, number, moves)]))?;
    ensure_leaders(cluster, earlier_moves).context("a leader moved before the relocation delay had passed")?;

    sleep(RELOCATION_DELAY.saturating_sub(first_move.elapsed()));
    eprintln!("waiting for {SAMPLES} leaders to move, one every {SAMPLE_TIME:?}");
    let leader_moves = usage_per_sample(cluster, |_| Ok(()))?;
    ensure_leaders(cluster, moves).context("a leader did not follow its pod")?;
    Ok(column(&idle, &pod_moves, &leader_moves))
}

/// Checks that the leader of each moving Service is the node that has its pod after `moves` moves.
fn ensure_leaders(cluster: &Cluster, moves: u32) -> Result<()> {
    for number in 0..SAMPLES {
        let name = name(number);
        let vip = cluster.ingress(&name)?.with_context(|| format!("Service {name} has no IP"))?;
        let leader = cluster.leader(vip)?;
        let expected = &cluster.pods[pod_index(cluster, number, moves)].node;
        ensure!(leader == *expected, "the leader for Service {name} is {leader} instead of {expected}");
    }
    Ok(())
}

/// Returns the median agent's CPU time above `idle` for a pod's move, for its leader's move, and for both.
fn column(idle: &UsageByNode<'_>, pod_moves: &UsageByNode<'_>, leader_moves: &UsageByNode<'_>) -> Column {
    let mut column = Column::new();
    let mut add_rows = |change: &str, periods: &[&UsageByNode<'_>]| {
        let mut event_loop = Vec::new();
        let mut total = Vec::new();
        for (&node, idle) in idle {
            event_loop.push(periods.iter().map(|busy| busy[node].event_loop - idle.event_loop).sum::<f64>());
            total.push(periods.iter().map(|busy| busy[node].total - idle.total).sum::<f64>());
        }
        column.push((format!("median agent: {change}, event loop, ms"), median(&event_loop).unwrap_or_default()));
        column.push((format!("median agent: {change}, whole agent, ms"), median(&total).unwrap_or_default()));
    };
    add_rows("moved pod", &[pod_moves]);
    add_rows("moved leader", &[leader_moves]);
    add_rows("pod and leader", &[pod_moves, leader_moves]);
    let millicores: Vec<f64> = idle.values().map(|usage| usage.total / SAMPLE_TIME.as_secs_f64()).collect();
    column.push(("median agent: idle, millicores".to_owned(), median(&millicores).unwrap_or_default()));
    column
}
