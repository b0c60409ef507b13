//! Tests `announcer pools`, both with an administrator's credentials and with an agent's ServiceAccount.

use std::{
    path::{Path, PathBuf},
    process::Output,
    time::Duration,
};

use anyhow::ensure;
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, pool_address},
    kube::objects,
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const WITHIN: Duration = Duration::from_secs(20);
/// How long a Service keeps its old addresses after a pool change makes them invalid.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "pools_command_lists_assignments_and_diff_predicts_ip_changes", predicts)
            .long()
            .limit(120),
        Case::new(Suite::Lab, "service_gets_ip_predicted_by_pools_diff_after_grace_period", moves).limit(180).long(),
    ]
}

/// Creates a cluster with three Services, and checks how `announcer pools` lists them. The Services `stays` and `moves`
/// get IPs, and the Service `stray` remains pending.
fn list(scope: &Scope) -> anyhow::Result<Cluster> {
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
    Ok(cluster)
}

/// Checks that `announcer pools diff` predicts the new IP that Service `moves` gets when the pool shrinks.
///
/// Then applies the manifest of the smaller pool, and waits for an Event that warns of the same IP change. Returns the
/// path of that manifest.
fn diff_and_apply(scope: &Scope, cluster: &Cluster) -> anyhow::Result<PathBuf> {
    let smaller = objects::pool("lan", json!([{"start": pool_address(0)}, {"start": pool_address(9)}]));
    let mut document = smaller.clone();
    document["apiVersion"] = "announcer.dev/v1alpha1".into();
    let file = scope.run.directory().join("pool.json");
    std::fs::write(&file, document.to_string())?;
    let output = diff(cluster, &file)?;
    ensure!(output.status.code() == Some(1), "{output:?}");
    let report: Value = serde_json::from_slice(&output.stdout)?;
    let [before, after] = [1, 9].map(pool_address);
    ensure!(report["services"].as_array().map(Vec::len) == Some(1), "{report}");
    let change = &report["services"][0];
    ensure!(change["service"] == "default/moves" && change["now"] == json!([before]), "{change}");
    ensure!(change["then"] == json!([after]), "{change}");
    ensure!(cluster.ingress("moves")? == Some(before), "the diff modified the Service");
    cluster.api().apply(&smaller)?;
    wait_for("an Event warns of the predicted move", WITHIN, || {
        let names_both = |note: &str| [before, after].iter().all(|ip| note.contains(&ip.to_string()));
        let events = cluster.events_about("moves")?;
        Ok(events.iter().any(|(_, reason, note)| reason == "AddressReleasePending" && names_both(note)))
    })?;
    Ok(file)
}

fn diff(cluster: &Cluster, file: &Path) -> anyhow::Result<Output> {
    cluster.announcer(&["pools", "diff", "--output", "json", "-f", &file.display().to_string()])
}

fn predicts(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = list(scope)?;
    diff_and_apply(scope, &cluster)?;
    let output = cluster.announcer(&["pools", "diff", "--delete", "typo"])?;
    ensure!(output.status.code() == Some(2) && String::from_utf8_lossy(&output.stderr).contains("typo"), "{output:?}");
    Ok(())
}

fn moves(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = list(scope)?;
    let file = diff_and_apply(scope, &cluster)?;
    wait_for(
        "the Service has moved",
        GRACE_PERIOD + WITHIN,
        || Ok(cluster.ingress("moves")? == Some(pool_address(9))),
    )?;
    ensure!(cluster.ingress("stays")? == Some(pool_address(0)));
    let output = diff(&cluster, &file)?;
    ensure!(output.status.success(), "the diff is not empty after applying the pool: {output:?}");
    Ok(())
}
