//! Installs a release as a user does: with the image from a registry and the documented commands.

use std::{fs, path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, ensure};
use serde_json::Value;

use super::{
    kubernetes::Kubernetes,
    load::REQUEST_TIMEOUT,
    machine::{GUEST, image, program, reference},
    publish,
};
use crate::support::{
    cluster::{Cluster, SYSTEM},
    lab::{Namespace, Process, RunId, Shape, traffic},
    pages::{
        self, Terminal,
        blocks::{
            CHART_FROM_REGISTRY, CLEANUP_OVERLAY, FIRST_ADDRESS, FIRST_OUTPUT, INSTALL_OVERLAY, INSTALL_RELEASE,
            OWN_IMAGE, OWN_OVERLAY, REMOVE_OVERLAY, REMOVE_RELEASE, WHO_ANNOUNCES,
        },
        manifests::{self, Manifest},
    },
    runner::Scope,
    wait::wait_for,
};

/// The subnet prefix used in the documentation's examples, and the prefix that replaces it in the test network.
pub(super) const NETWORKS: (&str, &str) = ("10.0.10.", "10.25.150.");
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn files() -> anyhow::Result<PathBuf> {
    Ok(image("announcer")?.with_file_name("release-files"))
}

fn notes() -> anyhow::Result<String> {
    Ok(fs::read_to_string(files()?.join("INSTALL.md"))?)
}

/// Starts a registry on the loopback interface of each node and of the LAN host.
pub(super) fn registries(kubernetes: &Kubernetes) -> anyhow::Result<Vec<Process>> {
    let lab = &kubernetes.cluster.lab;
    let machines = lab.nodes.iter().map(|node| (node.name.as_str(), &node.namespace)).chain([("lan", &lab.lan)]);
    machines.map(|(name, machine)| registry(lab.run, name, machine)).collect()
}

/// Starts the registries, and pushes the image by running the documented commands. The image build is skipped, and TLS
/// verification is disabled.
pub(super) fn pushed(kubernetes: &Kubernetes) -> anyhow::Result<Vec<Process>> {
    let registries = registries(kubernetes)?;
    let mut terminal = Terminal::new(&kubernetes.cluster)?;
    terminal.prelude = format!(
        r#"cargo() {{ mkdir -p target/release; ln -sf '{}' target/release; }}
        skopeo() {{ command skopeo --insecure-policy "$@" --dest-tls-verify=false; }}"#,
        image("announcer")?.display()
    );
    let commands = OWN_IMAGE.text()?;
    wait_for("the registry accepts the image", TIMEOUT, || terminal.run(&commands).map(|_| true))?;
    Ok(registries)
}

pub(super) fn installed(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::bare(scope)?;
    let _registries = pushed(kubernetes)?;

    // Run the documented commands with the `release=` line from the release notes.
    let (notes, commands) = (notes()?, INSTALL_RELEASE.text()?);
    let mut terminal = Terminal::new(&kubernetes.cluster)?;
    let place = notes
        .lines()
        .find(|line| line.trim().starts_with("release="))
        .context("the release notes have no release= line")?;
    terminal.prelude = place.to_owned();
    let commands: Vec<&str> = commands.lines().filter(|line| !line.starts_with("release=")).collect();
    for command in commands.iter().filter_map(|line| line.split('#').next()) {
        ensure!(notes.contains(command.trim()), "the release notes lack the documented command {command}");
    }
    terminal.run(&commands.join("\n"))?;

    // Create the first Service and its pods.
    let deployment = include_str!("web.yaml").rsplit("---").next().context("no Deployment")?;
    terminal.write("first.yaml", &FIRST_ADDRESS.text()?.replace(NETWORKS.0, NETWORKS.1))?;
    terminal.write("deployment.yaml", &deployment.replace("IMAGE", &reference(GUEST)))?;
    terminal.run("kubectl apply -f first.yaml -f deployment.yaml")?;
    let client = kubernetes.cluster.lab.client();
    let address = kubernetes.cluster.address("web", Duration::from_secs(30))?;
    ensure!(address.to_string() == format!("{}200", NETWORKS.1), "the Service has unexpected IP {address}");
    wait_for("a pod responds", Duration::from_secs(60), || {
        traffic::fetch(client, (address, 80).into(), REQUEST_TIMEOUT).map(|_| true)
    })?;
    first_output(&terminal.on(client), &address.to_string())?;
    let described = kubernetes.kubectl(&["describe", "service", "web"])?;
    ensure!(described.contains(&format!("announces {address}")), "the announcing node is not shown: {described}");
    // Events expire after an hour. This command reads the condition instead.
    let printed = terminal.run(&WHO_ANNOUNCES.text()?)?;
    ensure!(printed.contains(&format!("announces {address} since 2")), "{printed}");

    uninstall(kubernetes)
}

/// Uninstalls announcer with the documented commands for a release, and checks that nothing is left.
fn uninstall(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    let mut terminal = Terminal::new(&kubernetes.cluster)?;
    terminal.prelude = format!("release='{}'", files()?.display());
    terminal.run(&REMOVE_RELEASE.text()?)?;
    ensure_removed(kubernetes)
}

/// Checks the documented sample output against the real output. Only values that Kubernetes assigns may differ.
fn first_output(terminal: &Terminal, address: &str) -> anyhow::Result<()> {
    // Matches the ClusterIP, the NodePort and the age.
    let is_chosen = |word: &str| {
        let age = word.strip_suffix('s').is_some_and(|seconds| seconds.parse::<u8>().is_ok());
        age || word.starts_with("10.96.") || (word.starts_with("80:") && word.ends_with("/TCP"))
    };
    let words = |text: &str| -> Vec<String> {
        text.split_whitespace().map(|word| if is_chosen(word) { "…" } else { word }.to_owned()).collect()
    };
    let page = FIRST_OUTPUT.text()?.replace(NETWORKS.0, NETWORKS.1);
    ensure!(page.contains(address), "the sample output shows a different IP");
    for (command, shown) in page.split("$ ").filter_map(|part| part.split_once('\n')) {
        let printed = terminal.run(command)?;
        ensure!(words(&printed) == words(shown), "the documentation shows\n{shown}but {command} prints\n{printed}");
    }
    Ok(())
}

pub(super) fn own_image(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::bare(scope)?;
    let _registries = pushed(kubernetes)?;
    let mut terminal = Terminal::new(&kubernetes.cluster)?;
    let inspect = "skopeo inspect --format '{{.Digest}}' oci-archive:target/release/announcer-image.tar";
    terminal.digest = terminal.run(inspect)?.trim().to_owned();
    terminal.write("kustomization.yaml", &OWN_OVERLAY.text()?)?;
    let printed = terminal.run(&INSTALL_OVERLAY.text()?)?;
    ensure!(printed.contains("n1"), "the status lists no node: {printed}");
    ensure_image(&kubernetes.cluster, &format!("announcer@{}", terminal.digest))?;
    terminal.write("announcer-cleanup/kustomization.yaml", &CLEANUP_OVERLAY.text()?)?;
    terminal.run(&REMOVE_OVERLAY.text()?)?;
    ensure_removed(kubernetes)
}

pub(super) fn ensure_image(cluster: &Cluster, expected: &str) -> anyhow::Result<()> {
    let get = ["--namespace", SYSTEM, "get", "ds/announcer", "--output=jsonpath={..image}"];
    let image = cluster.control.kubectl_checked(&get)?;
    ensure!(image == format!("localhost:5000/{expected}"), "unexpected agent image {image}");
    Ok(())
}

pub(super) fn ensure_removed(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    let names = kubernetes.kubectl(&["get", "crds,clusterroles,namespaces", "--output=name"])?;
    ensure!(!names.contains("announcer"), "announcer objects remain in the cluster: {names}");
    for node in &kubernetes.cluster.lab.nodes {
        let programs = node.programs("eth0")?;
        let tables = node.namespace.text("nft list tables")?;
        ensure!(
            programs.counts() == [0; 3] && !tables.contains("announcer"),
            "BPF program or nftables table remains on {}: {programs:?} {tables}",
            node.name
        );
    }
    Ok(())
}

/// Publishes the chart with the release workflow's commands, and installs it as the release notes describe.
pub(super) fn chart(scope: &mut Scope) -> anyhow::Result<()> {
    program("helm")?;
    let cluster = Cluster::bare(scope.run, Shape { nodes: 1, clients: 1 })?;
    let _registry = registry(scope.run, "lan", &cluster.lab.lan)?;
    let (files, notes) = (files()?.display().to_string(), notes()?);
    let (terminal, digest) = publish::published(&cluster)?;

    let blocks = pages::blocks_of("INSTALL.md", &notes);
    let install = CHART_FROM_REGISTRY.text()?.replace("<your registry>", "localhost:5000");
    // The release notes install the chart with its default values.
    let install = install.replace(" --values values.yaml", "");
    let commands = blocks.iter().find(|block| block.text.contains(&install));
    terminal.run(&commands.with_context(|| format!("the release notes lack {install}"))?.text)?;
    ensure_image(&cluster, &format!("{}@{digest}", reference("announcer")))?;

    // The Flux and Argo CD examples must refer to the pushed chart.
    let mut found = 0;
    for block in blocks.iter().filter(|block| block.is_yaml) {
        for manifest in manifests::of(block)? {
            let Manifest::Object(object) = manifest else { continue };
            let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
            let (chart, version) = match text("/kind") {
                "OCIRepository" => (text("/spec/url").to_owned(), text("/spec/ref/tag")),
                "Application" => {
                    let chart = format!("oci://{}/{}", text("/spec/source/repoURL"), text("/spec/source/chart"));
                    (chart, text("/spec/source/targetRevision"))
                }
                _ => continue,
            };
            terminal.run(&format!("helm show chart {chart} --version {version}"))?;
            found += 1;
        }
    }
    ensure!(found == 2, "expected one example each for Flux and Argo CD, found {found}");

    for name in ["install-talos.yaml", "cleanup.yaml", "operators.yaml"] {
        terminal.dry_run(&format!("-f '{files}/{name}'"))?;
    }
    Ok(())
}

pub(super) fn filled_in(_: &mut Scope) -> anyhow::Result<()> {
    let files = files()?;
    let sums = Command::new("sha256sum").args(["--check", "sha256sums.txt"]).current_dir(&files).output()?;
    let checked = String::from_utf8_lossy(&sums.stdout).lines().count();
    ensure!(
        sums.status.success() && checked + 1 == fs::read_dir(&files)?.count(),
        "checksums are missing or wrong: {sums:?}"
    );
    let mut all = String::new();
    for entry in fs::read_dir(&files)? {
        let path = entry?.path();
        // Skip binaries, which contain these words by coincidence.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.ends_with(std::env::consts::ARCH) || name.starts_with("kubectl-announcer-") {
            continue;
        }
        // With --force, gzip copies uncompressed input unchanged.
        let output = Command::new("gzip").args(["--decompress", "--force", "--stdout"]).arg(&path).output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let has_placeholder =
            |line: &&str| ["OWNER", "REPOSITORY", "<your", "<this"].iter().any(|it| line.contains(it));
        let left: Vec<&str> = text.lines().filter(has_placeholder).collect();
        ensure!(output.status.success() && left.is_empty(), "{} contains placeholders: {left:?}", path.display());
        all += &text;
    }
    for packed in ["announcer/README.md", "man1/announcer-explain.1", "#compdef announcer"] {
        ensure!(all.contains(packed), "no release file contains {packed}");
    }
    Ok(())
}

/// Starts an image registry on a machine's loopback interface, because containerd allows plain HTTP for loopback
/// addresses. All registries in a test run share their storage.
pub(super) fn registry(run: RunId, name: &str, machine: &Namespace) -> anyhow::Result<Process> {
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
