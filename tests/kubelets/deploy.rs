//! Tests `cargo xtask deploy` with the commands from the installation guide.

use std::time::Duration;

use anyhow::{Context, ensure};

use super::{
    kubernetes::Kubernetes,
    machine::{image, reference},
    release,
};
use crate::support::{
    cluster::SYSTEM,
    pages::{
        Terminal,
        blocks::{CLEAN_NODES, QUICK_UNINSTALL, XTASK_DEPLOY, XTASK_DEPLOY_PRINT, XTASK_DEPLOY_PULL_SECRET},
    },
    runner::Scope,
    wait::wait_for,
};

/// Returns shell code that makes `cargo xtask deploy` push the test image, with `flags`, to a registry without TLS.
fn prelude(flags: &str) -> anyhow::Result<String> {
    let archive = image("announcer")?;
    Ok(format!(
        r#"REGISTRY_USER=user REGISTRY_TOKEN=token
        cargo() {{ shift; CARGO_TARGET_DIR="$PWD/target" '{}' "$@" --archive '{}' --insecure-registry {flags}; }}"#,
        archive.with_file_name("xtask").display(),
        archive.display()
    ))
}

pub(super) fn installs(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::bare(scope)?;
    let _registries = release::registries(kubernetes)?;
    let mut terminal = Terminal::new(&kubernetes.cluster)?;
    let deploy = XTASK_DEPLOY.text()?;
    for (flags, remedy) in [("", "--yes"), ("--yes --pull-secret absent", "announcer-system/absent")] {
        terminal.prelude = prelude(flags)?;
        let output = terminal.command(&deploy)?.output()?;
        ensure!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(remedy), "{output:?}");
    }

    terminal.prelude = prelude("--yes")?;
    let print = XTASK_DEPLOY_PRINT.text()?;
    wait_for("the registry accepts the image", Duration::from_secs(60), || terminal.run(&print).map(|_| true))?;
    release::ensure_removed(kubernetes)?;

    let output = terminal.run(&format!("exec 2>&1\n{deploy}"))?;
    let context = kubernetes.kubectl(&["config", "current-context"])?;
    ensure!(
        output.contains(&format!("--context {}", context.trim())),
        "the output does not name the kubeconfig context: {output}"
    );
    let pool = output.split("\n\n").find(|paragraph| paragraph.contains("kind: LoadBalancerIPPool"));
    terminal.run(pool.with_context(|| format!("the output has no pool template: {output}"))?)?;
    let start = kubernetes.kubectl(&["get", "anpool/lan", "--output=jsonpath={.spec.blocks[0].start}"])?;
    ensure!(start.starts_with(release::NETWORKS.1), "the pool starts at {start}, outside the nodes' subnet");
    let daemonset = || kubernetes.get(&["--namespace", SYSTEM, "daemonset/announcer"]);
    let installed = daemonset()?;
    ensure!(installed["status"]["numberReady"] == 3, "the rollout is incomplete: {}", installed["status"]);
    let pulled = installed["spec"]["template"]["spec"]["containers"][0]["image"].as_str().unwrap_or_default();
    let pinned = format!("localhost:5000/{}@sha256:", reference("announcer"));
    ensure!(pulled.starts_with(&pinned), "the image {pulled} is not pinned by digest");
    // The printed manifests are those that were installed, so applying them does not change the DaemonSet.
    terminal.run("kubectl apply --server-side -f announcer-install.yaml")?;
    ensure!(daemonset()?["spec"] == installed["spec"], "--print wrote a different DaemonSet");

    terminal.run(&XTASK_DEPLOY_PULL_SECRET.text()?)?;
    let secrets = &daemonset()?["spec"]["template"]["spec"]["imagePullSecrets"];
    ensure!(secrets[0]["name"] == "registry-credentials", "unexpected imagePullSecrets: {secrets}");

    // `helm uninstall` also deletes the ServiceAccount.
    kubernetes.kubectl(&["--namespace", SYSTEM, "delete", "daemonset/announcer", "serviceaccount/announcer"])?;
    terminal.run(&format!("{} --pull-secret registry-credentials", CLEAN_NODES.text()?.trim_end()))?;
    terminal.run("kubectl delete --ignore-not-found -k deploy/base")?;
    release::ensure_removed(kubernetes)?;

    terminal.run(&deploy)?;
    // After `cargo xtask set-repository`, the last command downloads the manifests from GitHub.
    let uninstall = QUICK_UNINSTALL.text()?;
    let offline = uninstall.split_once("-f https://").map(|(commands, _)| format!("{commands}-k deploy/base"));
    terminal.run(offline.as_ref().unwrap_or(&uninstall))?;
    release::ensure_removed(kubernetes)
}
