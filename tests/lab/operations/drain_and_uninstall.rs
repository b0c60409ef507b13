//! Tests that a node or agent that leaves the cluster permanently first gives up its VIPs, and that a reinstallation
//! serves them again.

use std::{net::Ipv4Addr, time::Duration};

use announcer_core::problem::ProblemKind;
use anyhow::ensure;
use serde_json::{Value, json};

use crate::{
    lab::failover::agent_restarts::Load,
    support::{
        cluster::{Carrier, Cluster, SYSTEM},
        kube::{Kind, objects},
        lab::Shape,
        runner::{Case, Scope, Suite},
        shared_cluster::Served,
        wait::wait_for,
    },
};

/// Maximum time for an agent to exit after SIGTERM. A terminating agent first waits for another node to take over its
/// VIPs, so this limit is longer than that wait.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "cordoned_node_keeps_vips_until_agent_shutdown_triggers_failover", drained),
        Case::new(Suite::Lab, "excluded_node_gives_up_its_vips_immediately", kept_out),
        Case::new(Suite::Lab, "deleting_daemonset_moves_vips_and_last_node_keeps_forwarding", uninstalled),
    ]
    .into_iter()
    .map(|case| case.group("peers").limit(90))
    .chain([Case::new(Suite::Lab, "reinstallation_serves_services_without_class_again", reinstalled).limit(150).long()])
    .collect()
}

fn change(served: &Served, node: &str, patch: Value) -> anyhow::Result<()> {
    served.cluster.api().merge(Kind::Node, (None, node), patch, false).map(drop)
}

fn wait_moved(served: &Served, from: &str) -> anyhow::Result<()> {
    wait_for(&format!("a node other than {from} answers"), FAILOVER_TIMEOUT, || Ok(served.answered_by()? != from))
}

fn drained(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let leader = served.cluster.leader(served.vip)?;
    let load = Load::start(served)?;
    change(served, &leader, json!({"spec": {"unschedulable": true}}))?;
    load.wait_more(200)?;
    ensure!(served.answered_by()? == leader, "a cordon moved the VIP");
    let status = served.cluster.agent(&leader)?.terminate(EXIT_TIMEOUT)?;
    ensure!(status.success(), "the agent exited with {status}");
    ensure!(served.answered_by()? != leader, "the agent exited before failover");
    load.wait_more(100)?;
    load.ensure_nothing_lost()?;
    change(served, &leader, json!({"spec": {"unschedulable": null}}))?;
    let number = served.cluster.node(&leader)?.number;
    served.cluster.start_agent(number, &[])?;
    served.cluster.wait_agents()
}

fn kept_out(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let load = Load::start(served)?;
    let taint = json!({"spec": {"taints": [{"key": "maintenance", "effect": "NoExecute"}]}});
    let label = "node.kubernetes.io/exclude-from-external-load-balancers";
    for (patch, undo) in [
        (taint, json!({"spec": {"taints": null}})),
        (json!({"metadata": {"labels": {label: ""}}}), json!({"metadata": {"labels": {label: null}}})),
    ] {
        let leader = served.answered_by()?;
        change(served, &leader, patch)?;
        wait_moved(served, &leader)?;
        change(served, &leader, undo)?;
        load.wait_more(50)?;
    }
    load.ensure_nothing_lost()
}

fn uninstalled(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    served.cluster.restart_agents(&["--daemonset", "announcer"])?;
    let load = Load::start(served)?;
    // The lab has no kubelet, so the test sends SIGTERM to each agent.
    served.cluster.control.kubectl_checked(&["--namespace", SYSTEM, "delete", "daemonset", "announcer"])?;
    for _ in 0..2 {
        let leader = served.answered_by()?;
        served.cluster.agent(&leader)?.terminate(EXIT_TIMEOUT)?;
        ensure!(served.answered_by()? != leader, "the agent on {leader} exited before failover");
    }
    // No other node can take over, so the last datapath keeps running for the datapath timeout.
    let last = served.answered_by()?;
    served.cluster.agent(&last)?.terminate(EXIT_TIMEOUT)?;
    load.wait_more(100)?;
    ensure!(served.answered_by()? == last);
    load.ensure_nothing_lost()?;
    // No later case can use this cluster.
    drop(scope.take_shared::<Served>());
    Ok(())
}

fn serve_without_class(cluster: &Cluster, name: &str, pods: &[usize]) -> anyhow::Result<Ipv4Addr> {
    let mut service = objects::service(name);
    service["spec"]["loadBalancerClass"] = Value::Null;
    cluster.api().apply(&service)?;
    cluster.set_pods(name, pods)?;
    let vip = cluster.address(name, FAILOVER_TIMEOUT)?;
    cluster.wait_served(vip)?;
    Ok(vip)
}

/// Uninstalling removes the datapath, the Leases and the pools, but not the Services' status. The README then installs
/// the agents before it creates a pool.
fn reinstalled(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let pods = cluster.add_pods(&[1])?;
    let old = serve_without_class(&cluster, "old", &pods)?;

    cluster.power_off("n1", Carrier::Lost)?;
    cluster.control.kubectl_checked(&["--namespace", SYSTEM, "delete", "leases,loadbalancerippools", "--all"])?;
    cluster.power_on("n1")?;
    cluster.wait_agents()?;
    wait_for("the status reports the missing pool", EXIT_TIMEOUT, || {
        cluster.agents["n1"].has_problem(ProblemKind::PoolMissing, "pool")
    })?;

    cluster.start_pool()?;
    let new = serve_without_class(&cluster, "new", &pods)?;
    ensure!(new != old && cluster.ingress("old")? == Some(old), "the new Service has {new}, and the old one had {old}");
    cluster.wait_served(old)
}
