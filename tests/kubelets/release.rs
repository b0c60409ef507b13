//! A release as its users get it: the image from a registry, everything else by the README's own words.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context, ensure};

use super::{
    kubernetes::Kubernetes,
    load::SOON,
    machine::{GUEST, image, program, reference},
};
use crate::{
    cluster::{Cluster, SYSTEM},
    kube::Binaries,
    lab::{Namespace, Process, RunId, Shape, traffic},
    runner::{Scope, skip},
    wait::{wait_for, wait_until},
};

const README: &str = include_str!("../../README.md");
/// The README's network, and the lab's.
const NETWORKS: (&str, &str) = ("10.0.10.", "10.25.150.");

pub(super) fn installed(scope: &mut Scope) -> anyhow::Result<()> {
    let run = scope.run;
    let kubernetes = Kubernetes::bare(scope)?;
    let nodes = &kubernetes.cluster.lab.nodes;
    let _registries =
        nodes.iter().map(|node| registry(run, &node.name, &node.namespace)).collect::<anyhow::Result<Vec<_>>>()?;
    let archive = format!("oci-archive:{}", image("announcer")?.display());
    let to = format!("docker://localhost:5000/{}", reference("announcer"));
    wait_until("the registry takes the image", Duration::from_secs(20), || {
        let mut command = nodes[0].namespace.command(program("skopeo")?);
        let output = command.args(["--insecure-policy", "copy", "--dest-tls-verify=false", &archive, &to]).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(Some(()))
    })?;

    // The commands, from where this release's files are.
    let files = image("announcer")?.with_file_name("release-files");
    let sums = Command::new("sha256sum").args(["--check", "sha256sums.txt"]).current_dir(&files).output()?;
    let checked = String::from_utf8_lossy(&sums.stdout).lines().count();
    ensure!(
        sums.status.success() && checked + 1 == fs::read_dir(&files)?.count(),
        "not all files have their sum: {sums:?}"
    );
    let commands = block_after("## Install", "sh")?;
    let place = commands.split_whitespace().find_map(|word| word.strip_prefix("release=")).context("no release=")?;
    let commands = commands.replace(place, &files.display().to_string());
    let control = &kubernetes.cluster.control;
    let programs = control.kubectl_program().parent().context("kubectl has no directory")?;
    let mut shell = kubernetes.cluster.lab.lan.command("sh");
    shell.env("PATH", format!("{}:/usr/bin:/bin", programs.display())).env("KUBECONFIG", &control.kubeconfig);
    let output = shell.args(["-e", "-c", &commands]).output()?;
    ensure!(output.status.success(), "{commands}{}", String::from_utf8_lossy(&output.stderr));

    // The first address, and pods behind it.
    let directory = kubernetes.cluster.lab.run.directory();
    let deployment = include_str!("web.yaml").rsplit("---").next().context("no Deployment")?;
    for (name, text) in [
        ("first.yaml", block_after("## Your first address", "yaml")?.replace(NETWORKS.0, NETWORKS.1)),
        ("deployment.yaml", deployment.replace("IMAGE", &reference(GUEST))),
    ] {
        let path = directory.join(name);
        fs::write(&path, text)?;
        kubernetes.kubectl(&["apply", "-f", &path.display().to_string()])?;
    }
    let client = kubernetes.cluster.lab.client();
    let address = kubernetes.cluster.address("web", Duration::from_secs(30))?;
    ensure!(address.to_string() == format!("{}200", NETWORKS.1), "the Service has {address}");
    wait_for("a pod answers", Duration::from_secs(60), || {
        traffic::fetch(client, (address, 80).into(), SOON).map(|_| true)
    })?;
    let described = kubernetes.kubectl(&["describe", "service", "web"])?;
    ensure!(described.contains(&format!("announces {address}")), "no node is named: {described}");
    // Events go after an hour. The README's other command does not need them.
    let line = README.lines().find(|line| line.contains("announcer.dev/Announced\")")).context("no such command")?;
    let mut shell = kubernetes.cluster.lab.lan.command("sh");
    shell.env("PATH", format!("{}:/usr/bin:/bin", programs.display())).env("KUBECONFIG", &control.kubeconfig);
    let said = String::from_utf8(shell.args(["-c", line]).output()?.stdout)?;
    ensure!(said.contains(&format!("announces {address} since 2")), "{line}: {said}");
    Ok(())
}

/// The chart is pushed as the workflow does it.
pub(super) fn chart(scope: &mut Scope) -> anyhow::Result<()> {
    let Some(helm) = Binaries::other("helm") else {
        return skip("there is no helm: `cargo xtask test ecosystem` builds it");
    };
    let cluster = Cluster::bare(scope.run, Shape { nodes: 1, clients: 1 })?;
    let _registry = registry(scope.run, "lan", &cluster.lab.lan)?;
    let files = image("announcer")?.with_file_name("release-files");
    let programs = cluster.control.kubectl_program().parent().context("kubectl has no directory")?;
    let run = |commands: &str| {
        let mut shell = cluster.lab.lan.command("sh");
        shell.env("PATH", format!("{}:/usr/bin:/bin", programs.display())).env("HOME", scope.run.directory());
        shell.env("KUBECONFIG", &cluster.control.kubeconfig);
        // This registry has no TLS.
        let script = format!("helm() {{ \"$0\" \"$@\" --plain-http; }}\n{commands}");
        let output = shell.args(["-e", "-c", &script]).arg(&helm).output()?;
        ensure!(output.status.success(), "{commands}\n{}", String::from_utf8_lossy(&output.stderr));
        Ok(())
    };
    let workflow = include_str!("../../.github/workflows/release.yaml");
    let push = workflow.lines().find(|line| line.contains("helm push")).context("the workflow pushes no chart")?;
    let push = push.replace("target/release/files", &files.display().to_string());
    let push = format!("registry=localhost:5000 version={}\n{push}", env!("CARGO_PKG_VERSION"));
    wait_for("the registry takes the chart", Duration::from_secs(20), || run(&push).map(|()| true))?;

    let notes = fs::read_to_string(files.join("INSTALL.md"))?;
    let commands =
        notes.split("\n\n").find(|part| part.contains("helm install")).context("the notes do not use Helm")?;
    ensure!(commands.contains(" oci://"), "{commands}");
    run(commands)?;
    let get = ["--namespace", SYSTEM, "get", "ds/announcer", "--output=jsonpath={..image}"];
    let image = cluster.control.kubectl_checked(&get)?;
    ensure!(image == format!("localhost:5000/{}", reference("announcer")), "the agents' image is {image}");
    Ok(())
}

/// The first code block of this kind after a heading of the README.
fn block_after(heading: &str, kind: &str) -> anyhow::Result<&'static str> {
    let section = README.split_once(heading).with_context(|| format!("no {heading:?}"))?.1;
    let block = section.split_once(&format!("```{kind}\n")).and_then(|(_, rest)| rest.split_once("```"));
    Ok(block.with_context(|| format!("no block of {kind} after {heading:?}"))?.0)
}

/// A registry on a machine's loopback, where containerd needs no TLS. All of a run have the same files.
fn registry(run: RunId, name: &str, machine: &Namespace) -> anyhow::Result<Process> {
    let settings = run.directory().join("registry.yaml");
    let files = run.directory().join("registry");
    let text = format!(
        "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {}}}}}\nhttp: {{addr: '127.0.0.1:5000'}}\n",
        files.display()
    );
    fs::write(&settings, text)?;
    let mut command = machine.command(program("docker-registry")?);
    command.arg("serve").arg(settings);
    Process::start(run, &format!("registry-{name}"), command)
}
