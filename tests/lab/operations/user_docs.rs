//! Tests the commands and manifests in the user documentation.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::Cluster,
    lab::Shape,
    pages::{
        Terminal,
        blocks::{BGP_PASSWORD, CHANGE_KEY, TALOS_HANDOVER},
        manifests::{self, Manifest},
        repository,
    },
    runner::{Case, Scope, Suite},
};

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "api_server_accepts_every_manifest_in_docs", accepted).group("control-plane"),
        Case::new(Suite::Lab, "copy_of_flux_directory_builds_and_matches_crds", flux_directory).group("control-plane"),
        Case::new(Suite::Lab, "documented_commands_create_secrets_that_agents_mount", secrets).group("control-plane"),
        Case::new(Suite::Lab, "talos_handover_removes_only_announcer_from_inventory", handover).group("control-plane"),
    ]
}

fn terminal(scope: &mut Scope) -> anyhow::Result<Terminal> {
    Terminal::new(scope.shared(|scope| Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 }))?)
}

/// Applies each manifest in the documentation as a server-side dry run. Manifests that need Helm or third-party CRDs
/// are only parsed; the `ecosystem` suite applies them.
fn accepted(scope: &mut Scope) -> anyhow::Result<()> {
    let terminal = terminal(scope)?;
    let (mut applied, mut sources) = (0, 0);
    let mut objects_by_page = BTreeMap::<String, Vec<Value>>::new();
    for (page, manifest) in manifests::all()? {
        let which = || format!("{page}: {manifest:?}");
        sources += check_sources(&manifest).with_context(which)?;
        if !manifest.needs_third_party_crds() && !matches!(manifest, Manifest::Values(_)) {
            if let Manifest::Object(object) = &manifest {
                objects_by_page.entry(page.clone()).or_default().push(object.clone());
            } else {
                manifest.dry_run(&terminal).with_context(which)?;
            }
            applied += 1;
        }
    }
    for (page, items) in objects_by_page {
        Manifest::Object(json!({"apiVersion": "v1", "kind": "List", "items": items}))
            .dry_run(&terminal)
            .context(page)?;
    }
    ensure!(applied >= 20 && sources >= 10, "checked only {applied} manifests and {sources} source references");
    Ok(())
}

/// Checks a manifest's references to this repository: the revision, the chart path and the names of chart values.
/// Returns the number of references checked.
fn check_sources(manifest: &Manifest) -> anyhow::Result<usize> {
    let mut checked = 0;
    if let Manifest::Object(object) = manifest {
        let texts = |places: [&str; 2]| places.map(|place| object.pointer(place)?.as_str()).into_iter().flatten();
        for version in texts(["/spec/source/targetRevision", "/spec/ref/tag"]) {
            // A Git source tracks the default branch, because the repository may have no tag. A registry has the
            // chart's version.
            let is_git = object.to_string().contains("<this repository>");
            let expected = if is_git { "HEAD" } else { env!("CARGO_PKG_VERSION") };
            ensure!(version == expected, "the revision is {version}, expected {expected}");
            checked += 1;
        }
        for chart in texts(["/spec/source/path", "/spec/chart/spec/chart"]) {
            ensure!(repository().join(chart).join("Chart.yaml").is_file(), "{chart} is not a Helm chart");
            checked += 1;
        }
    }
    let schema: Value = serde_json::from_str(include_str!("../../../deploy/chart/values.schema.json"))?;
    for (name, _) in manifest.values().and_then(Value::as_object).into_iter().flatten() {
        ensure!(schema["properties"][name].is_object(), "the chart has no value {name}");
        checked += 1;
    }
    Ok(checked)
}

/// Builds a copy of `deploy/flux`, and applies the objects in its chart values as a server-side dry run. The `ecosystem`
/// suite also renders these values with Helm, and applies the OCIRepository with Flux's CRD.
fn flux_directory(scope: &mut Scope) -> anyhow::Result<()> {
    let terminal = terminal(scope)?;
    let built = terminal.run("cp --recursive deploy/flux flux-copy\nkubectl kustomize flux-copy")?;
    let built = serde_saphyr::from_multiple::<Value>(&built)?;
    let find = |kind: &str| built.iter().find(|object| object["kind"] == kind).with_context(|| format!("no {kind}"));
    find("OCIRepository")?;
    let values = &find("HelmRelease")?["spec"]["values"];
    let mut items = vec![find("Namespace")?.clone()];
    for (kind, specs) in [
        ("LoadBalancerIPPool", &values["pools"]),
        ("BGPClusterConfig", &values["bgp"]["clusterConfigs"]),
        ("BGPRouteAdvertisement", &values["bgp"]["advertisements"]),
    ] {
        for (name, spec) in specs.as_object().with_context(|| format!("the values have no {kind}"))? {
            let metadata = json!({"name": name});
            items.push(
                json!({"apiVersion": "announcer.dev/v1alpha1", "kind": kind, "metadata": metadata, "spec": spec}),
            );
        }
    }
    Manifest::Object(json!({"apiVersion": "v1", "kind": "List", "items": items})).dry_run(&terminal).map(drop)
}

fn secrets(scope: &mut Scope) -> anyhow::Result<()> {
    const KUBECTL: &str = "kubectl -n announcer-system";
    let terminal = terminal(scope)?;
    let old = "5".repeat(64);
    terminal.run(&format!("{KUBECTL} create secret generic announcer-peers --from-literal=key={old}"))?;
    let show = format!("echo keys $({KUBECTL} get secret announcer-peers -o jsonpath='{{.data.key}}' | base64 -d)");
    let shown =
        |line: &str| if line.starts_with("set_key ") { format!("{line}\n{show}\n") } else { format!("{line}\n") };
    let stdout = terminal.run(&CHANGE_KEY.text()?.lines().map(shown).collect::<String>())?;
    let steps: Vec<&str> = stdout.lines().filter_map(|line| line.strip_prefix("keys ")).collect();
    let new = *steps.last().context("no key was set")?;
    ensure!(new.len() == old.len() && new != old, "the new key is {new}");
    ensure!(steps == [&format!("{old} {new}"), &format!("{new} {old}"), new], "the keys were {steps:?}");

    terminal.run(&BGP_PASSWORD.text()?)?;
    // The deletion fails unless both Secrets have the names that the pod's volumes refer to.
    let volumes = format!("{KUBECTL} get ds/announcer -o jsonpath='{{..secretName}}'");
    let deleted = terminal.run(&format!("{KUBECTL} delete secret $({volumes})"))?;
    ensure!(deleted.lines().count() == 2, "{deleted}");
    Ok(())
}

/// Talos prunes the objects whose keys, `NAMESPACE_NAME_GROUP_KIND`, are in its inventory (`kubernetes/ssa` in
/// siderolabs/go-kubernetes).
fn handover(scope: &mut Scope) -> anyhow::Result<()> {
    const INVENTORY: &str = "-n kube-system configmap talos-bootstrap-manifests-inventory";
    const COREDNS: &str = "kube-system_coredns_apps_Deployment";
    let terminal = terminal(scope)?;
    terminal.run(&TALOS_HANDOVER.text()?).context("without an inventory, as before Talos 1.13")?;

    let mut keys = vec![COREDNS.to_owned(), "_lan_announcer.dev_LoadBalancerIPPool".to_owned()];
    for object in serde_saphyr::from_multiple::<Value>(&terminal.run("kubectl kustomize deploy/overlays/talos")?)? {
        let text = |pointer: &str| object.pointer(pointer).and_then(Value::as_str).unwrap_or_default();
        let group = text("/apiVersion").split_once('/').unwrap_or_default().0;
        keys.push([text("/metadata/namespace"), text("/metadata/name"), group, text("/kind")].join("_"));
    }
    let entries: Vec<String> = keys.iter().map(|key| format!("--from-literal={key}=")).collect();
    terminal.run(&format!("kubectl create {INVENTORY} {}", entries.join(" ")))?;
    terminal.run(&TALOS_HANDOVER.text()?)?;
    let left = terminal.run(&format!("kubectl get {INVENTORY} -o jsonpath={{.data}}"))?;
    ensure!(left == format!(r#"{{"{COREDNS}":""}}"#), "the inventory has {left}");
    Ok(())
}
