//! A Git repository, and a loop that applies it with pruning, as Flux does.

use std::{fs, path::PathBuf};

use anyhow::Context;
use serde_json::{Value, json};

use crate::support::{cluster::Cluster, lab::Process, pages::Terminal};

/// Applies the newest commit, with its files in random order, and then deletes the objects that only earlier commits
/// had. A failed attempt is repeated.
const RECONCILE: &str = r#"
kubectl() { command kubectl --request-timeout=5s "$@"; }
reconcile() {
    revision=$(git -C repository rev-parse HEAD) && rm -rf checkout && mkdir checkout &&
    git -C repository archive "$revision" | tar -x -C checkout &&
    (cd checkout; echo 'sortOptions: {order: fifo}'
        echo resources:; ls *.object | shuf | sed 's/^/- /'
        echo patches:; for patch in $(find . -name '*.patch'); do echo "- path: $patch"; done
    ) > kustomization && mv kustomization checkout/kustomization.yaml &&
    kubectl apply --server-side --force-conflicts --field-manager=kustomize-controller -k checkout -o name |
        sort > applied &&
    for object in $(comm -23 inventory applied | shuf); do kubectl delete --ignore-not-found "$object" || return; done &&
    mv applied inventory && echo "applied $revision"
}
touch inventory
while sleep 1; do reconcile || echo failed; done"#;

/// The repository, with a running reconciliation loop.
pub(super) struct Repository {
    terminal: Terminal,
    /// The terminal's working directory.
    directory: PathBuf,
    controller: Process,
}

impl Repository {
    /// Commits `objects`, and starts the loop on the terminal's machine.
    pub(super) fn start(cluster: &Cluster, terminal: &Terminal, objects: &[Value]) -> anyhow::Result<Self> {
        for object in objects {
            terminal.write(&file_of(object), &object.to_string())?;
        }
        terminal.run("git init -q repository")?;
        commit_all(terminal, "Initial state")?;
        let controller = Process::start(cluster.lab.run, "flux", terminal.command(RECONCILE)?)?;
        Ok(Self { terminal: terminal.clone(), directory: terminal.run("pwd")?.trim().into(), controller })
    }

    /// Makes one of the commits that `migrate` wrote to the directory `migration`.
    pub(super) fn commit(&self, commit: &Value) -> anyhow::Result<()> {
        for file in super::items(&commit["changes"]).flat_map(|change| super::items(&change["files"])) {
            let path = file["path"].as_str().context("a file has no path")?;
            let text = fs::read_to_string(self.directory.join("migration").join(path))?;
            let name = format!("repository/{}", path.replace('/', "-"));
            match file["action"].as_str() {
                Some("add") => self.terminal.write(&format!("{name}.object"), &text)?,
                Some("patch") => self.terminal.write(&format!("{name}.patch"), &text)?,
                Some("remove") => super::items(&file["documents"])
                    .try_for_each(|object| fs::remove_file(self.directory.join(file_of(object))))?,
                // Cilium's chart renders its values into this ConfigMap.
                _ if path.ends_with("cilium-values.yaml") => {
                    let patch = cilium_config(file["documents"][0]["enableLBIPAM"] != false);
                    self.terminal.write(&format!("{name}.patch"), &patch.to_string())?;
                }
                // announcer's values are an alternative to its patch.
                _ => {}
            }
        }
        commit_all(&self.terminal, commit["directory"].as_str().unwrap_or_default())
    }

    /// Reverts the commit that [`Self::commit`] made.
    pub(super) fn revert(&self, commit: &Value) -> anyhow::Result<()> {
        let subject = commit["directory"].as_str().unwrap_or_default();
        self.terminal.run(&format!("git -C repository revert --no-commit ':/^{subject}'"))?;
        commit_all(&self.terminal, &format!("Revert {subject}"))
    }

    /// Returns the ID of the newest commit.
    pub(super) fn head(&self) -> anyhow::Result<String> {
        Ok(self.terminal.run("git -C repository rev-parse HEAD")?.trim().to_owned())
    }

    /// Returns how often the loop has applied `revision` completely.
    pub(super) fn times_applied(&self, revision: &str) -> usize {
        self.controller.log().matches(&format!("applied {revision}")).count()
    }

    pub(super) fn log_end(&self) -> String {
        self.controller.log_end(12)
    }
}

/// Builds Cilium's ConfigMap. `allocates` is whether LB IPAM is enabled.
pub(super) fn cilium_config(allocates: bool) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cilium-config", "namespace": "kube-system"},
        "data": {"enable-bgp-control-plane": "true", "enable-lb-ipam": allocates.to_string()},
    })
}

fn file_of(object: &Value) -> String {
    let [kind, name] = [&object["kind"], &object["metadata"]["name"]].map(|text| text.as_str().unwrap_or_default());
    format!("repository/{kind}-{name}.object")
}

fn commit_all(terminal: &Terminal, subject: &str) -> anyhow::Result<()> {
    let author = "-c user.name=test -c user.email=test@example.com";
    terminal.run(&format!("cd repository; git add -A; git {author} commit -q -m '{subject}'")).map(drop)
}
