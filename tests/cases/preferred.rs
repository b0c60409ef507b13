//! Preferred nodes, failback, and the preference for a leader that has a pod.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::{Value, json};

use super::{agents::Load, shared_cluster::Served};
use crate::{
    cluster::Cluster,
    kube::Kind,
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a healthy leader keeps a VIP after the Service's only pod has moved to another node.
const HANDOVER_DELAY: Duration = Duration::from_secs(30);
const ROLE: &str = "lab.example/role";

pub(super) fn cases() -> Vec<Case> {
    let name = "vip_moves_to_preferred_node_only_with_auto_failback";
    vec![
        Case::new(Suite::Lab, name, goes_back).group("leaving").limit(90),
        Case::new(Suite::Lab, "vip_moves_to_node_of_sole_pod_without_packet_loss", follows_pod).limit(120),
    ]
}

fn change(served: &Served, kind: Kind, name: &str, patch: Value) -> anyhow::Result<()> {
    served.cluster.api().merge(kind, (None, name), patch, false).map(drop)
}

fn goes_back(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    // The previous case restarted all agents, so two nodes may answer briefly during failover.
    let first = wait_until("one node answers", FAILOVER_TIMEOUT, || served.answered_by().map(Some))?;
    let nodes = &served.cluster.lab.nodes;
    let edge = nodes.iter().map(|node| node.name.clone()).find(|name| *name != first).unwrap_or_default();
    let is_led_by = |node: &str| Ok(served.answered_by()? == node);
    let preferred = json!([{"weight": 100, "selector": {"matchLabels": {ROLE: "edge"}}}]);

    let load = Load::start(served)?;
    change(served, Kind::Node, &edge, json!({"metadata": {"labels": {ROLE: "edge"}}}))?;
    change(served, Kind::Policy, "all", json!({"spec": {"preferredNodes": preferred}}))?;
    load.wait_more(200)?;
    ensure!(is_led_by(&first)?, "the VIP left a node that could keep it");

    change(served, Kind::Policy, "all", json!({"spec": {"failback": "Auto"}}))?;
    wait_for(&format!("the preferred node {edge} answers"), FAILOVER_TIMEOUT, || is_led_by(&edge))?;
    let taint = json!([{"key": "maintenance", "effect": "NoExecute"}]);
    change(served, Kind::Node, &edge, json!({"spec": {"taints": taint}}))?;
    wait_for(&format!("a node other than {edge} answers"), FAILOVER_TIMEOUT, || Ok(!is_led_by(&edge)?))?;
    change(served, Kind::Node, &edge, json!({"spec": {"taints": null}}))?;
    wait_for(&format!("{edge} answers again"), FAILOVER_TIMEOUT, || is_led_by(&edge))?;
    load.wait_more(100)?;

    change(served, Kind::Policy, "all", json!({"spec": {"preferredNodes": null, "failback": null}}))?;
    change(served, Kind::Node, &edge, json!({"metadata": {"labels": {ROLE: null}}}))?;
    load.ensure_nothing_lost()
}

fn follows_pod(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape::default())?;
    let pods = cluster.add_pods(&[1, 2, 3])?;
    let vip = cluster.serve("web", &pods)?;
    let served = Served { cluster, vip };
    let first = served.cluster.leader(vip)?;
    let index = usize::from(first == "n1");
    let pod = &served.cluster.pods[index];

    let scaled_down = Instant::now();
    served.cluster.set_pods("web", &[index])?;
    served.wait_pods(&[&pod.name])?;
    let load = Load::start(&served)?;
    wait_for("the pod's node is the leader", HANDOVER_DELAY + FAILOVER_TIMEOUT, || {
        Ok(served.cluster.leader(vip)? == pod.node)
    })?;
    ensure!(scaled_down.elapsed() >= HANDOVER_DELAY, "the VIP moved after only {:?}", scaled_down.elapsed());
    wait_for("only the pod's node answers", FAILOVER_TIMEOUT, || Ok(served.answered_by()? == pod.node))?;
    load.wait_more(100)?;
    load.ensure_nothing_lost()
}
