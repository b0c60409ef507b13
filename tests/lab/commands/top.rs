//! Tests that `announcer top` shows the traffic of all nodes, from any node.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, ensure};
use serde_json::Value;

use crate::{
    lab::failover::agent_restarts::Load,
    support::{
        cluster::Agent,
        runner::{Case, Scope, Suite},
        shared_cluster::Served,
        wait::wait_for,
    },
};

pub(crate) fn cases() -> Vec<Case> {
    let name = "top_sums_traffic_of_all_nodes_and_lists_missing_agents";
    vec![Case::new(Suite::Lab, name, added_up).group("agents").limit(60)]
}

fn top(agent: &Agent, more: &[&str]) -> anyhow::Result<Value> {
    let output = agent.cli(&[&["top", "--output", "json", "--interval", "1"], more].concat())?;
    ensure!(output.status.success(), "announcer top: {}", String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&output.stdout)?)
}

fn added_up(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let load = Load::start(served)?;
    let names: BTreeSet<String> = served.cluster.agents.keys().cloned().collect();
    let leader = served.cluster.leader(served.vip)?;
    let other = names.iter().find(|name| **name != leader).context("one node only")?.clone();
    for agent in served.cluster.agents.values() {
        // If the clients stall, an interval may have no traffic.
        wait_for("top shows the traffic of all nodes", Duration::from_secs(20), || {
            let shown = top(agent, &[])?;
            ensure!(shown["missingNodes"].as_array().is_some_and(Vec::is_empty), "{shown}");
            let vip = &shown["vips"][0];
            ensure!(vip["address"] == served.vip.to_string() && vip["leader"] == leader.as_str(), "{shown}");
            let rate = |of: &Value, what: &str| of.pointer(what).and_then(Value::as_f64).unwrap_or_default();
            for what in ["/delivered/packets", "/replied/bytes"] {
                let parts: Vec<f64> = names.iter().map(|name| rate(&vip["nodes"][name], what)).collect();
                let sum: f64 = parts.iter().sum();
                ensure!(
                    parts.iter().all(|part| *part > 0.0) && (rate(&vip["traffic"], what) - sum).abs() < 1.0,
                    "{what}: {parts:?} do not add up to {vip}"
                );
            }
            ensure!(
                rate(&vip["nodes"][&leader], "/forwarded/packets") > 0.0,
                "the leader {leader} forwards nothing: {vip}"
            );
            ensure!(
                rate(&vip["nodes"][&other], "/forwarded/packets") == 0.0,
                "{other} forwards although it is not the leader: {vip}"
            );
            let alone = top(agent, &["--node", &other])?;
            ensure!(rate(&alone["vips"][0]["traffic"], "/delivered/packets") > 0.0, "{alone}");
            Ok(true)
        })?;
    }
    load.ensure_nothing_lost()?;

    served.cluster.agent(&other)?.kill();
    let leading = &served.cluster.agents[&leader];
    wait_for("the node without an agent is reported as missing", Duration::from_secs(20), || {
        let output = leading.cli(&["top", "--interval", "1", "--output", "json"])?;
        let shown: Value = serde_json::from_slice(&output.stdout)?;
        Ok(shown["missingNodes"] == serde_json::json!([other]))
    })?;
    let number = served.cluster.node(&other)?.number;
    served.cluster.start_agent(number, &[])?;
    served.cluster.wait_agents()
}
