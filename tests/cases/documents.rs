//! What people paste from the documents.

use std::{fs, path::Path};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::{
    cluster::Cluster,
    lab::Shape,
    runner::{Case, Scope, Suite},
};

pub(super) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "every_manifest_in_the_documents_is_accepted", accepted).group("control-plane")]
}

const DOCUMENTS: [&str; 9] = [
    "README.md",
    "deploy/README.md",
    "deploy/bgp.md",
    "deploy/chart/README.md",
    "deploy/kube-api.md",
    "deploy/move-over.md",
    "deploy/network.md",
    "deploy/talos.md",
    "deploy/troubleshooting.md",
];

/// API groups of programs that this cluster has not: their objects are only read. The last one is Talos'.
const OTHERS: [&str; 6] =
    ["argoproj.io", "cilium.io", "gateway.envoyproxy.io", "gateway.networking.k8s.io", "toolkit.fluxcd.io", "v1alpha1"];

fn repository() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn accepted(scope: &mut Scope) -> anyhow::Result<()> {
    let directory = scope.run.directory().join("document");
    let cluster = scope.shared(|scope| Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 }))?;
    fs::create_dir_all(&directory)?;
    // kustomize takes no absolute path.
    let up = "../".repeat(directory.canonicalize()?.components().count() - 1);
    let checkout = format!("{up}{}", repository().canonicalize()?.strip_prefix("/")?.display());
    let (mut applied, mut overlays, mut sources) = (0, 0, 0);
    for document in DOCUMENTS {
        let text = fs::read_to_string(repository().join(document))?;
        let text = text.replace("<this repository>", &checkout).replace("<your registry>", "registry.home.arpa");
        let text = text.replace("<yours>", "mine");
        for part in yaml_blocks(&text).flat_map(|block| block.split("\n---\n")) {
            let mut object: Value = serde_saphyr::from_str(part).with_context(|| format!("{document}: {part}"))?;
            let group = object["apiVersion"].as_str().and_then(|version| version.split('/').next()).map(str::to_owned);
            let is_for_overlay = group.is_none() && ["patches", "components"].iter().any(|key| object[key].is_array());
            if is_for_overlay {
                object["resources"] = json!([format!("{checkout}/deploy/base")]);
            }
            let (file, flag, target) = match group {
                _ if is_for_overlay || group.as_deref() == Some("kustomize.config.k8s.io") => {
                    overlays += 1;
                    (directory.join("kustomization.yaml"), "-k", directory.clone())
                }
                Some(group) if OTHERS.iter().any(|other| group.ends_with(other)) => {
                    sources += check_sources(&object).with_context(|| format!("{document}: {part}"))?;
                    continue;
                }
                Some(_) if object["kind"].is_string() => {
                    applied += 1;
                    (directory.join("object.json"), "-f", directory.join("object.json"))
                }
                _ => continue,
            };
            fs::write(file, object.to_string())?;
            let target = target.display().to_string();
            let output = cluster.control.kubectl(&[
                "apply",
                "--server-side",
                "--dry-run=server",
                "--force-conflicts",
                flag,
                &target,
            ])?;
            let errors = String::from_utf8_lossy(&output.stderr);
            ensure!(output.status.success() && errors.is_empty(), "{document}: {part}\n{errors}");
        }
    }
    ensure!(
        applied >= 5 && overlays >= 5 && sources >= 5,
        "only {applied} manifests, {overlays} overlays and {sources} sources"
    );
    Ok(())
}

/// Checks what an object of Argo CD or Flux says of this repository: version, chart and the names of values. Returns how much that was.
fn check_sources(object: &Value) -> anyhow::Result<usize> {
    let texts =
        |places: [&str; 2]| places.map(|place| object.pointer(place).and_then(Value::as_str)).into_iter().flatten();
    let mut checked = 0;
    for version in texts(["/spec/source/targetRevision", "/spec/ref/tag"]) {
        ensure!(version == concat!("v", env!("CARGO_PKG_VERSION")), "{version} is not this version");
        checked += 1;
    }
    for chart in texts(["/spec/source/path", "/spec/chart/spec/chart"]) {
        ensure!(repository().join(chart).join("Chart.yaml").is_file(), "{chart} is no chart");
        checked += 1;
    }
    let schema: Value = serde_json::from_str(include_str!("../../deploy/chart/values.schema.json"))?;
    let values = ["/spec/source/helm/valuesObject", "/spec/values"].map(|place| object.pointer(place)?.as_object());
    for (name, _) in values.into_iter().flatten().flatten() {
        ensure!(schema["properties"][name].is_object(), "the chart has no value {name}");
        checked += 1;
    }
    Ok(checked)
}

/// The blocks that a document marks as YAML.
fn yaml_blocks(text: &str) -> impl Iterator<Item = &str> {
    text.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next())
}
