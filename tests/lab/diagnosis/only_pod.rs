//! What users see before and during the failure of a node that has a Service's only pod.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::explain::{BROKEN, expect};
use crate::support::{
    cluster::{Carrier, Cluster, Plugin},
    kube::objects::{self, State},
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "only_pod_on_node_is_shown_and_its_failover_has_no_duration", only_pod).limit(180)]
}

/// n3 is the leader for all VIPs. It has the only pods of `lost` and `moved`, and one of the two pods of `spread`.
fn only_pod(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape::default())?;
    let pods = cluster.add_pods(&[1, 3])?;
    cluster.pin_leader("n3")?;
    let idle = cluster.serve("idle", &[])?;
    let lost = cluster.serve("lost", &pods[1..])?;
    let moved = cluster.serve("moved", &pods[1..])?;
    let spread = cluster.serve("spread", &pods)?;
    let vips = [idle, lost, moved, spread];
    cluster.move_leader(&vips.map(Into::into), "n3")?;
    shows_dependence(&cluster)?;

    cluster.power_off("n3", Carrier::Kept)?;
    wait_for("the finding names the Services with only pods", TIMEOUT, || {
        let status = cluster.agents["n1"].json("status")?;
        let problem = &status["findings"][0]["problem"];
        let named = ["/lost", "/moved", "/spread"].map(|name| problem["message"].to_string().contains(name));
        ensure!(problem["kind"] == "NodeDown" && named == [true, true, false], "{status}");
        Ok(true)
    })?;
    expect(&cluster, "n1", &[&lost.to_string()], BROKEN, "NodeDown n3 only")?;

    // Both VIPs have waited on n3. One moves without an endpoint, and the other because it has one again.
    cluster.api().apply(&objects::slice("lost", &[(&cluster.pods[pods[1]], State::Unready)]))?;
    cluster.set_pods("moved", &pods[..1])?;
    for vip in vips {
        let record: Value = wait_until("the Lease records the failover", TIMEOUT, || {
            let lease = cluster.lease(vip)?.context("the VIP has no Lease")?;
            let record = lease["metadata"]["annotations"]["announcer.dev/failover"].as_str();
            Ok(record.map(serde_json::from_str).transpose()?)
        })?;
        ensure!(record["from"] == "n3" && record["durationMicros"].is_u64() == (vip == spread), "{record}");
    }
    wait_for("only one Event and one sample have a duration", TIMEOUT, || {
        let path = r"jsonpath={range .items[*]}{.metadata.annotations.announcer\.dev/failover}{'\n'}{end}";
        let events = cluster.control.kubectl_checked(&["get", "events", "--output", path])?;
        let records = events.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let (timed, untimed): (Vec<_>, Vec<_>) =
            records.filter(|one| one["from"] == "n3").partition(|one| one["durationMicros"].is_u64());
        ensure!(timed.len() == 1 && untimed.len() == 3, "{events}");
        let mut samples = 0;
        for node in ["n1", "n2"] {
            let metrics = cluster.agents[node].metrics()?;
            let count = metrics.lines().find_map(|line| line.strip_prefix("announcer_failover_seconds_count "));
            samples += count.context("the metric is missing")?.parse::<u32>()?;
        }
        ensure!(samples == 1, "the histogram has {samples} samples");
        Ok(true)
    })
}

fn shows_dependence(cluster: &Cluster) -> anyhow::Result<()> {
    let plugin = Plugin::new(cluster)?;
    wait_for("both binaries show the dependence on n3", TIMEOUT, || {
        for status in [plugin.json(&["status"])?, cluster.agents["n1"].json("status")?] {
            let services = status["services"].as_array().context("no Services")?;
            let nodes: Value = services.iter().map(|service| service["dependsOnNode"].clone()).collect();
            ensure!(nodes == json!([null, "n3", "n3", null]) && status["health"] == "healthy", "{status}");
        }
        for output in [plugin.run(&["status"])?, cluster.agents["n1"].cli(&["status"])?] {
            ensure!(String::from_utf8_lossy(&output.stdout).contains("2 of 4 Services"), "{output:?}");
        }
        for (node, expected) in [("n1", json!([])), ("n3", json!(["default/lost", "default/moved"]))] {
            let status = cluster.agents[node].node_status()?;
            ensure!(status["dependentServices"] == expected, "{status}");
        }
        Ok(true)
    })?;
    // Otherwise, the failure would be detected only when the heartbeat Lease expires.
    wait_for("n1 and n2 probe n3", TIMEOUT, || {
        ["n1", "n2"].into_iter().try_fold(true, |all, node| {
            Ok(all && cluster.agents[node].json("status")?["nodes"][2]["local"]["datapath"] == "alive")
        })
    })
}
