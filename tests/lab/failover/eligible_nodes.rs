//! Tests which nodes are eligible to announce a VIP, and what a Service reports when no node is.

use std::time::Duration;

use announcer_core::names::{self, CONDITION_ANNOUNCED};
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, SYSTEM},
    kube::{Kind, objects},
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(30);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "renamed_node_deletes_old_heartbeat_lease", renamed).long().limit(120),
        Case::new(Suite::Lab, "unannounced_service_reports_reason_and_recovers", unannounced).limit(120),
    ]
}

/// Tests renaming a node, as with Talos' `hostname` or the kubelet's `--hostname-override`. The old Node object
/// remains.
fn renamed(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    let mut node = objects::node(cluster.lab.node(2));
    node["metadata"]["name"] = json!("other");
    cluster.api().apply(&node)?;
    let lease = |name: &str| cluster.api().get(Kind::Lease, Some(SYSTEM), &names::node_lease(name));
    wait_for("n2 has a heartbeat Lease", WITHIN, || Ok(lease("n2")?.is_some()))?;
    cluster.start_agent(2, &["--node-name", "other"])?;
    wait_for("only the new name has a heartbeat Lease", 2 * WITHIN, || {
        let lease = |name: &str| cluster.api().get(Kind::Lease, Some(SYSTEM), &names::node_lease(name));
        Ok(lease("n2")?.is_none() && lease("other")?.is_some())
    })
}

fn unannounced(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    cluster.start_pool()?;
    let mut policy = objects::policy("others");
    policy["spec"]["serviceSelector"] = json!({"matchLabels": {"app": "unmatched"}});
    cluster.api().apply(&policy)?;
    cluster.restart_agents(&[])?;
    let pods = cluster.add_pods(&[1])?;
    let vip = cluster.serve("web", &pods)?;
    let condition = |cluster: &Cluster| -> anyhow::Result<Value> {
        let status = cluster.service_status("web")?;
        let conditions = status["conditions"].as_array().cloned().unwrap_or_default();
        Ok(conditions.into_iter().find(|one| one["type"] == CONDITION_ANNOUNCED).unwrap_or_default())
    };
    wait_for("the Service says that no policy selects it", WITHIN, || {
        let found = condition(&cluster)?;
        ensure!(found["status"] == "False", "{found}");
        ensure!(found["message"].as_str().is_some_and(|text| text.contains("L2AnnouncementPolicy")), "{found}");
        let events = cluster.events_about("web")?;
        ensure!(events.iter().any(|(kind, reason, _)| kind == "Warning" && reason == "NotAnnounced"), "{events:?}");
        Ok(true)
    })?;
    wait_for("a metric counts it", WITHIN, || {
        let metrics = cluster.agents["n1"].metrics()?;
        let line = metrics.lines().find(|line| line.starts_with("announcer_vips_without_leader{"));
        Ok(line.context("there is no such metric")?.ends_with(" 1"))
    })?;
    cluster.api().delete(Kind::Policy, None, "others")?;
    cluster.wait_served(vip)?;
    wait_for("the condition recovers", WITHIN, || Ok(condition(&cluster)?["status"] != "False"))
}
