//! Tests `kubectl announcer connectivity test` with administrator credentials.

use std::{os::unix::process::CommandExt, process::Command, time::Duration};

use anyhow::ensure;
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use serde_json::json;

use super::kubernetes::Kubernetes;
use crate::support::{cluster::plugin, kube::Kind, runner::Scope, wait::wait_for};

const NAMESPACE: &str = "announcer-connectivity-test";
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn test(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let api = kubernetes.cluster.api();
    let is_there = || -> anyhow::Result<bool> {
        let found = ["get", "namespace", NAMESPACE, "--ignore-not-found", "--output", "name"];
        Ok(!kubernetes.kubectl(&found)?.trim().is_empty())
    };
    let wait_gone = || wait_for("the test namespace is deleted", DELETION_TIMEOUT, || Ok(!is_there()?));

    let own = || kubernetes.cluster.lease(kubernetes.vip()?).map(|lease| lease.map(|lease| lease["spec"].clone()));
    let reports_move =
        |printed: &str| printed.lines().any(|line| line.starts_with("ok") && line.contains("move-leader"));
    let before = own()?;
    let output = command(kubernetes, 60)?.arg("--move-leader").output()?;
    ensure!(own()? == before, "the test moved an unrelated VIP: Lease changed from {before:?} to {:?}", own()?);
    let printed = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && printed.contains("Everything works."), "{printed}{errors}");
    ensure!(reports_move(&printed) && printed.contains("cluster:53"), "{printed}");
    wait_gone()?;
    let mistyped = command(kubernetes, 60)?.arg("--move").output()?;
    ensure!(mistyped.status.code() == Some(2) && !is_there()?, "{mistyped:?}");

    // Simulate a cluster that has only control plane nodes.
    kubernetes.kubectl(&["label", "nodes", "--all", &format!("{EXCLUDE_LABEL}=")])?;
    let output = command(kubernetes, 60)?.arg("--move-leader").output()?;
    kubernetes.kubectl(&["label", "nodes", "--all", &format!("{EXCLUDE_LABEL}-")])?;
    ensure!(output.status.success() && reports_move(&String::from_utf8_lossy(&output.stdout)), "{output:?}");
    wait_gone()?;

    let selecting = |labels| json!({"spec": {"serviceSelector": labels}});
    api.merge(Kind::Policy, (None, "lan"), selecting(json!({"matchLabels": {"color": "blue"}})), false)?;
    let output = command(kubernetes, 5)?.output()?;
    api.merge(Kind::Policy, (None, "lan"), selecting(json!(null)), false)?;
    let printed = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.code() == Some(1) && printed.contains("L2AnnouncementPolicy"), "{printed}");
    wait_gone()?;

    let mut interrupted = command(kubernetes, 60)?.process_group(0).spawn()?;
    wait_for("the test has started", Duration::from_secs(30), is_there)?;
    killpg(Pid::from_raw(interrupted.id().cast_signed()), Signal::SIGINT)?;
    let ended = interrupted.wait()?;
    ensure!(ended.code() == Some(130), "unexpected status after SIGINT: {ended}");
    wait_gone()
}

fn command(kubernetes: &Kubernetes, timeout_secs: u32) -> anyhow::Result<Command> {
    let mut command = announcer(kubernetes)?;
    command.env("ANNOUNCER_TEST_TIMEOUT", timeout_secs.to_string()).args(["connectivity", "test"]);
    Ok(command)
}

/// Returns a `kubectl announcer` command with administrator credentials.
pub(super) fn announcer(kubernetes: &Kubernetes) -> anyhow::Result<Command> {
    let mut command = kubernetes.cluster.lab.lan.command(plugin::binary()?);
    command.env("KUBECONFIG", &kubernetes.cluster.control.kubeconfig);
    Ok(command)
}
