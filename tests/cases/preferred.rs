//! Preferred nodes and failback.

use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};

use super::{agents::Load, shared_cluster::Served};
use crate::{
    kube::Kind,
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
const ROLE: &str = "lab.example/role";

pub(super) fn cases() -> Vec<Case> {
    let name = "vip_moves_to_preferred_node_only_with_auto_failback";
    vec![Case::new(Suite::Lab, name, goes_back).group("leaving").limit(90)]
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
