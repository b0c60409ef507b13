//! Validates the documentation's examples for third-party tools against those tools or their real CRDs.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::Cluster,
    kube::{Binaries, Kind, objects},
    lab::Shape,
    pages::{
        Terminal,
        blocks::{ARGO_HEALTH, CHART_FROM_CHECKOUT, CHART_NAMESPACE, CHART_VALUES, WITHOUT_CRD},
        manifests::{self, Manifest},
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

/// Path of the third-party CRDs, relative to the directory of the binaries.
const CRDS: &str = "../others-crds.yaml";

pub(super) fn cases() -> Vec<Case> {
    let case = |name: &str, show: fn(&mut Cluster) -> anyhow::Result<()>| {
        Case::new(Suite::Ecosystem, name, move |scope: &mut Scope| show(cluster(scope)?)).group("pages").limit(180)
    };
    vec![
        case("documented_manifests_match_third_party_crds_and_chart_schema", accepted),
        case("argo_cd_health_check_distinguishes_new_healthy_and_degraded_pools", health),
    ]
}

/// Returns a cluster with announcer installed as described in the Helm guide.
fn cluster(scope: &mut Scope) -> anyhow::Result<&mut Cluster> {
    if let Some(missing) = ["helm", "lua5.1", CRDS].into_iter().find(|name| Binaries::other(name).is_none()) {
        bail!("{missing} is missing; run `cargo xtask test ecosystem` to fetch it");
    }
    scope.shared(|scope| {
        let cluster = Cluster::bare(scope.run, Shape { nodes: 1, clients: 1 })?;
        let terminal = Terminal::new(&cluster)?;
        terminal.write("namespace.yaml", &CHART_NAMESPACE.text()?)?;
        terminal.write("values.yaml", &CHART_VALUES.text()?)?;
        terminal.run(&format!("kubectl apply -f namespace.yaml\n{}", CHART_FROM_CHECKOUT.text()?))?;
        terminal.run("kubectl get anpool/lan anpolicy/lan")?;
        Ok(cluster)
    })
}

fn accepted(cluster: &mut Cluster) -> anyhow::Result<()> {
    let terminal = Terminal::new(cluster)?;
    let crds = Binaries::other(CRDS).context("the third-party CRDs are missing")?;
    terminal.run(&format!(
        "kubectl create -f '{}'
        kubectl wait crds --all --for=condition=Established --timeout=60s
        for name in argocd flux-system envoy-gateway-system; do kubectl create namespace $name; done",
        crds.display()
    ))?;
    let mut taken = String::new();
    for (page, manifest) in manifests::all()? {
        let which = || format!("{page}: {manifest:?}");
        let lacks_crd = |object: &Value| WITHOUT_CRD.iter().any(|(kind, _)| object["kind"] == *kind);
        if manifest.needs_third_party_crds() && !matches!(&manifest, Manifest::Object(object) if lacks_crd(object)) {
            taken += &manifest.dry_run(&terminal).with_context(which)?;
        }
        if let Some(values) = manifest.values() {
            Manifest::Values(values.clone()).dry_run(&terminal).with_context(which)?;
        }
    }
    for kind in ["application.", "ocirepository.", "gateway.", "envoyproxy.", "ciliumclusterwide", "podmonitor."] {
        ensure!(taken.lines().any(|name| name.starts_with(kind)), "no {kind} is among {taken}");
    }
    Ok(())
}

fn health(cluster: &mut Cluster) -> anyhow::Result<()> {
    let settings: Value = serde_saphyr::from_str(&ARGO_HEALTH.text()?)?;
    let checks = settings["data"]["resource.customizations"].as_str().context("no customizations")?;
    let checks: Value = serde_saphyr::from_str(checks)?;
    let script = checks["announcer.dev/*"]["health.lua"].as_str().context("no script")?;
    let terminal = Terminal::new(cluster)?;
    let expect = |cluster: &Cluster, expected: &str| {
        wait_for(&format!("the pool is {expected}"), Duration::from_secs(20), || {
            let pool = cluster.api().get(Kind::Pool, None, "checked")?.context("the pool is gone")?;
            let program = format!("obj = {}\nfunction check()\n{script}\nend\nprint(check().status)", lua(&pool));
            terminal.write("health.lua", &program)?;
            let said = terminal.run("lua5.1 health.lua")?;
            ensure!(said.trim() == expected, "the health check returned {said}");
            Ok(true)
        })
    };
    cluster.api().apply(&objects::pool("checked", json!([{"start": "10.25.150.240"}])))?;
    expect(cluster, "Progressing")?;
    cluster.restart_agents(&[])?;
    expect(cluster, "Healthy")?;
    cluster.api().apply(&objects::pool("checked", json!([{"cidr": "10.25.150.241/29"}])))?;
    expect(cluster, "Degraded")
}

/// Formats a JSON value as a Lua literal.
fn lua(value: &Value) -> String {
    let table = |entries: Vec<String>| format!("{{{}}}", entries.join(", "));
    match value {
        Value::Null => "nil".to_owned(),
        Value::Array(items) => table(items.iter().map(lua).collect()),
        Value::Object(fields) => {
            table(fields.iter().map(|(key, field)| format!("[{key:?}] = {}", lua(field))).collect())
        }
        plain => plain.to_string(),
    }
}
