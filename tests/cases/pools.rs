//! Tests `announcer pools`, both with an administrator's credentials and with an agent's ServiceAccount.

use std::time::Duration;

use anyhow::ensure;
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, pool_address},
    kube::objects,
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::wait_until,
};

const WITHIN: Duration = Duration::from_secs(20);

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "pools_command_lists_assignments_and_diff_predicts_ip_changes", list_and_diff).limit(120),
    ]
}

fn list_and_diff(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    for name in ["stays", "moves"] {
        cluster.api().apply(&objects::service(name))?;
        cluster.address(name, WITHIN)?;
    }
    let mut stray = objects::service("stray");
    stray["spec"]["loadBalancerIP"] = "192.0.2.77".into();
    cluster.api().apply(&stray)?;
    let (_, reason, message) =
        wait_until("the stray Service has its condition", WITHIN, || cluster.condition("stray"))?;

    let token = cluster.control.agent_kubeconfig("n1")?.display().to_string();
    for access in [&[][..], &["--kubeconfig", &token][..]] {
        let output = cluster.announcer(&[&["pools", "--output", "json"], access].concat())?;
        ensure!(output.status.success(), "announcer pools: {}", String::from_utf8_lossy(&output.stderr));
        let report: Value = serde_json::from_slice(&output.stdout)?;
        let pool = &report["pools"][0];
        ensure!(pool["name"] == "lan" && pool["ipv4"] == json!({"total": 31, "available": 29, "used": 2}), "{pool}");
        let address = json!({"address": pool_address(0), "pool": "lan", "services": ["default/stays"]});
        ensure!(report["addresses"][0] == address, "{report}");
        let pending = json!([{"service": "default/stray", "addresses": [], "reason": reason, "message": message}]);
        ensure!(report["pending"] == pending, "{report}");
    }

    // The diff's prediction matches the actual result.
    let smaller = objects::pool("lan", json!([{"start": pool_address(0)}, {"start": pool_address(9)}]));
    let mut document = smaller.clone();
    document["apiVersion"] = "announcer.dev/v1alpha1".into();
    let file = scope.run.directory().join("pool.json");
    std::fs::write(&file, document.to_string())?;
    let diff = || cluster.announcer(&["pools", "diff", "--output", "json", "-f", &file.display().to_string()]);
    let output = diff()?;
    ensure!(output.status.code() == Some(1), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout)?;
    let [before, after] = [1, 9].map(pool_address);
    ensure!(report["services"].as_array().map(Vec::len) == Some(1), "{report}");
    let change = &report["services"][0];
    ensure!(change["service"] == "default/moves" && change["now"] == json!([before]), "{change}");
    ensure!(change["then"] == json!([after]), "{change}");
    ensure!(cluster.ingress("moves")? == Some(before), "the diff modified the Service");
    cluster.api().apply(&smaller)?;
    // The move follows a grace period of one minute.
    wait_until("the Service has moved", Duration::from_secs(60) + WITHIN, || {
        Ok(cluster.ingress("moves")?.filter(|ip| *ip == after))
    })?;
    ensure!(cluster.ingress("stays")? == Some(pool_address(0)));
    let output = diff()?;
    ensure!(output.status.success(), "the diff is not empty after applying the pool: {output:?}");
    let output = cluster.announcer(&["pools", "diff", "--delete", "typo"])?;
    ensure!(output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains("typo"), "{output:?}");
    Ok(())
}
