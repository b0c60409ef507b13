//! Tests the workflows that publish, as far as is possible without GitHub. A local key replaces keyless signing, and a
//! registry on loopback replaces ghcr.io.

use std::{process::Command, time::Duration};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{
    machine::{image, program, reference},
    release::{ensure_image, files, registry},
};
use crate::support::{
    cluster::Cluster,
    lab::Shape,
    pages::{Terminal, blocks::VERIFY_SIGNATURES},
    runner::Scope,
    wait::wait_for,
};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const RELEASE_WORKFLOW: &str = include_str!("../../.github/workflows/release.yaml");
const BUILD_WORKFLOW: &str = include_str!("../../.github/workflows/build.yaml");
/// Shell code that adapts the tools to a registry without TLS, and to signing without Sigstore's services.
const OFFLINE: &str = r#"
export COSIGN_PASSWORD=
helm() {
    if [ "$1" != package ]; then set -- "$@" --plain-http; fi
    command helm "$@"
}
skopeo() {
    if [ "$1" = copy ]; then set -- "$@" --dest-tls-verify=false --src-tls-verify=false; fi
    command skopeo --insecure-policy "$@"
}
cosign() {
    if [[ $1 = sign* ]]; then set -- "$@" --key ~/cosign.key --use-signing-config=false --tlog-upload=false; fi
    command cosign "$@"
}
signer=(--key ~/cosign.pub --insecure-ignore-tlog)
"#;

/// Returns the script of a workflow's step with the ID `push`.
fn push_step(workflow: &str) -> anyhow::Result<String> {
    let workflow: Value = serde_saphyr::from_str(workflow)?;
    let mut steps = workflow["jobs"]["publish"]["steps"].as_array().into_iter().flatten();
    let step = steps.find(|step| step["id"] == "push").and_then(|step| step["run"].as_str());
    step.map(str::to_owned).context("the workflow has no step with the ID `push`")
}

/// Waits for the LAN host's registry, and returns a terminal whose tools can use it.
fn offline_terminal(cluster: &Cluster) -> anyhow::Result<Terminal> {
    let mut terminal = Terminal::new(cluster)?;
    terminal.prelude = OFFLINE.to_owned();
    wait_for("the registry responds", Duration::from_secs(20), || {
        terminal.run(": < /dev/tcp/127.0.0.1/5000").map(|_| true)
    })?;
    Ok(terminal)
}

/// Runs the release workflow's step that pushes and signs, in the directory `files`. The LAN host must run a registry.
///
/// Returns the terminal, and the image's digest.
pub(super) fn published(cluster: &Cluster) -> anyhow::Result<(Terminal, String)> {
    program("cosign")?;
    let terminal = offline_terminal(cluster)?;
    terminal.run(&format!(
        "cosign generate-key-pair\nmkdir files\ncd files\nln -s '{}'/* '{}' .\n\
         REGISTRY=<your registry> GITHUB_REF_NAME=v{VERSION} GITHUB_OUTPUT=~/outputs\n{}",
        files()?.display(),
        image("announcer")?.display(),
        push_step(RELEASE_WORKFLOW)?
    ))?;
    let digest = terminal.run("sed -n 's/^image=//p' outputs")?.trim().to_owned();
    Ok((terminal, digest))
}

pub(super) fn signatures(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::bare(scope.run, Shape { nodes: 1, clients: 1 })?;
    let _registry = registry(scope.run, "lan", &cluster.lab.lan)?;
    let (terminal, digest) = published(&cluster)?;

    let pinned = format!("image: localhost:5000/{}@{digest}", reference("announcer"));
    for name in ["install.yaml", "install-talos.yaml", "cleanup.yaml"] {
        let images = terminal.run(&format!("grep --only-matching ' image: .*' files/{name}"))?;
        ensure!(images.lines().all(|line| line.trim() == pinned), "{name} does not pin {digest}:\n{images}");
    }
    let template = format!("command helm template files/announcer-chart-{VERSION}.tgz --kube-version 1.34.0");
    let rendered = terminal.run(&format!("{template} --namespace announcer-system --set image.tag=other"))?;
    ensure!(!rendered.contains(&digest), "the release's digest overrides the user's image.tag");

    let commands = VERIFY_SIGNATURES.text()?;
    terminal.run(&format!("cd files\n{commands}"))?;
    let fails = |what: &str, change: &str, subject: &str| {
        terminal.run(change)?;
        let command = commands.lines().find(|line| line.contains(subject)).context("no such documented command")?;
        ensure!(terminal.run(&format!("cd files\n{command}")).is_err(), "`{command}` accepts {what}");
        Ok(())
    };
    let (image_tag, chart_tag) = (format!(">/announcer:{VERSION}"), format!("/charts/announcer:{VERSION}"));
    fails(
        "another key",
        "mv cosign.pub right.pub; cosign generate-key-pair --output-key-prefix new; cp new.pub cosign.pub",
        &image_tag,
    )?;
    terminal.run("mv right.pub cosign.pub")?;
    let other = image("announcer-guest")?;
    let moved = format!("skopeo copy --all 'oci-archive:{}' docker://<your registry{image_tag}", other.display());
    fails("a tag that was moved to another image", &moved, &image_tag)?;
    let repacked = format!(
        "gzip --decompress < files/announcer-chart-{VERSION}.tgz | gzip --fast > other.tgz\n\
         helm push other.tgz oci://<your registry>/charts"
    );
    fails("a replaced chart", &repacked, &chart_tag)?;
    // The files are symbolic links, which `sed --in-place` replaces.
    fails("a modified manifest", "sed --in-place 1d files/install.yaml", "sha256sum --check")?;
    fails("modified checksums", "sed --in-place 1d files/sha256sums.txt", "verify-blob")
}

/// Publishes two different images with the workflow `build`, and runs the commands of each run's summary.
pub(super) fn fork_builds(scope: &mut Scope) -> anyhow::Result<()> {
    program("helm")?;
    let cluster = Cluster::bare(scope.run, Shape { nodes: 1, clients: 1 })?;
    let _registry = registry(scope.run, "lan", &cluster.lab.lan)?;
    let terminal = offline_terminal(&cluster)?;
    for (run, name) in [(1, "announcer"), (2, "announcer-guest")] {
        terminal.run(&format!(
            "mkdir -p image\nln -sf '{}' image/announcer-image.tar\n\
             REGISTRY=<your registry> GITHUB_RUN_NUMBER={run} GITHUB_RUN_ATTEMPT=1 GITHUB_STEP_SUMMARY=summary{run}\n\
             {}\n. ./summary{run}",
            image(name)?.display(),
            push_step(BUILD_WORKFLOW)?
        ))?;
        let digest = terminal.run("cat digest")?;
        ensure_image(&cluster, &format!("announcer:{VERSION}-build.{run}.1@{digest}"))?;
    }
    Ok(())
}

pub(super) fn workflows(_: &mut Scope) -> anyhow::Result<()> {
    let output = Command::new(program("actionlint")?).current_dir(env!("CARGO_MANIFEST_DIR")).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));

    let workflow: Value = serde_saphyr::from_str(RELEASE_WORKFLOW)?;
    ensure!(workflow["permissions"] == json!({"contents": "read"}), "the default permissions are not read-only");
    let jobs = workflow["jobs"].as_object().context("the release workflow has no jobs")?;
    for (name, job) in jobs.iter().filter(|(name, _)| *name != "publish") {
        ensure!(job["permissions"].is_null(), "the job {name} has its own permissions");
    }
    let publish = &workflow["jobs"]["publish"];
    let steps = publish["steps"].to_string();
    ensure!(!steps.contains("actions/checkout") && !steps.contains("cargo"), "the job with write access builds code");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_builds_and_deterministic_suites_gate_release() -> anyhow::Result<()> {
        let workflow: Value = serde_saphyr::from_str(RELEASE_WORKFLOW)?;
        let jobs = &workflow["jobs"];
        assert_eq!(jobs["publish"]["needs"], json!(["test", "build", "load"]));
        assert_eq!(jobs["load"]["needs"], "build");
        assert_eq!(jobs["test"]["needs"], "build");
        assert_eq!(jobs["build"]["needs"], "plugin");
        assert!(jobs["plugin"]["needs"].is_null());
        let suites = jobs["test"]["with"]["suites"].as_str().context("the job `test` runs all suites")?;
        assert_eq!(serde_json::from_str::<Vec<String>>(suites)?, ["unit", "simulation", "packets"]);
        Ok(())
    }

    // The container determines the C library that is linked into the agent.
    #[test]
    fn release_is_built_in_container_of_build_workflow() -> anyhow::Result<()> {
        let release: Value = serde_saphyr::from_str(RELEASE_WORKFLOW)?;
        let build: Value = serde_saphyr::from_str(BUILD_WORKFLOW)?;
        let container = build["jobs"]["build"]["container"].as_str().context("the workflow has no container")?;
        assert_eq!(release["jobs"]["build"]["container"], container);
        Ok(())
    }
}
