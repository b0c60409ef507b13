//! Checks that `migrate` gives the same result with a read-only role, from files, and in each output format.

use anyhow::{Context, ensure};
use serde_json::Value;

use super::{WITHIN, items};
use crate::support::{
    cluster::{Cluster, plugin},
    kube::objects::NAMESPACE,
    pages::{
        Terminal,
        blocks::{MIGRATION_ROLE, VIEWERS_ROLE},
    },
    wait::wait_until,
};

/// Compares the plugin's output with `report`, the JSON that the agent's binary printed for an administrator.
pub(super) fn check(cluster: &Cluster, admin: &Terminal, from: &str, report: &Value) -> anyhow::Result<()> {
    let migrate = format!("'{}' migrate --from {from}", plugin::binary()?.canonicalize()?.display());
    let role = if from == "cilium" { VIEWERS_ROLE } else { MIGRATION_ROLE };
    admin.run("kubectl create serviceaccount reader")?;
    admin.run(&role.text()?.replace("--group my-team", &format!("--serviceaccount={NAMESPACE}:reader")))?;
    let mut reader = admin.clone();
    reader.kubeconfig = cluster.control.kubeconfig_of((NAMESPACE, "reader"), "reader")?;
    let json = wait_until("the role takes effect", WITHIN, || reader.run(&format!("{migrate} -o json")).map(Some))?;
    let mut restricted: Value = serde_json::from_str(&json)?;
    if from == "cilium" {
        // The viewer roles may not list pods or network policies, and the report must say so.
        let notes = restricted["notes"].as_array_mut().context("the report has no notes")?;
        let incomplete = notes.iter().position(|note| note["about"] == "Services at risk");
        notes.remove(incomplete.context("no note says that the list of Services at risk is incomplete")?);
    }
    ensure!(restricted == *report, "the read-only role gives {json}");

    check_text(&reader.run(&migrate)?, report)?;
    let yaml = reader.run(&format!("{migrate} -o yaml"))?;
    ensure!(serde_saphyr::from_multiple::<Value>(&yaml)?.iter().eq(items(&report["objects"])), "{yaml}");
    check_text(&yaml, report)?;

    // --file needs no access to the cluster.
    admin.run("kubectl get -f installed.json -f theirs.json -o yaml > exported.yaml")?;
    admin.run("kubectl get services,nodes -A -o yaml > services.yaml")?;
    reader.kubeconfig.set_extension("missing");
    let json = reader.run(&format!("{migrate} --file exported.yaml --file - -o json < services.yaml"))?;
    let offline: Value = serde_json::from_str(&json)?;
    let sorted = |report: &Value| {
        let mut objects: Vec<String> = items(&report["objects"]).map(Value::to_string).collect();
        objects.sort_unstable();
        objects
    };
    let is_same = ["services", "steps"].iter().all(|field| offline[field] == report[field]);
    ensure!(is_same && sorted(&offline) == sorted(report), "--file gives {json}, but the cluster gives {report}");
    Ok(())
}

/// Checks that `text` has a row for each Service, followed by the files of each commit in order.
fn check_text(text: &str, report: &Value) -> anyhow::Result<()> {
    let mut lines = text.lines();
    for service in items(&report["services"]) {
        let facts = [&service["service"], &service["ips"][0], &service["forwarding"]];
        let is_row = |line: &str| facts.iter().all(|fact| line.split_whitespace().any(|word| **fact == word));
        ensure!(lines.any(is_row), "no row has {facts:?}:\n{text}");
    }
    let changes = items(&report["commits"]).flat_map(|commit| items(&commit["changes"]));
    for file in changes.flat_map(|change| items(&change["files"])) {
        let path = file["path"].as_str().context("a file has no path")?;
        ensure!(lines.any(|line| line.ends_with(path)), "{path} is missing or out of order:\n{text}");
    }
    Ok(())
}
