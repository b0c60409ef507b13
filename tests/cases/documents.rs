//! What people paste from the documents.

use std::{collections::BTreeSet, fs};

use announcer::k8s::crd::cilium;
use announcer_core::state::PoolCounts;
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::{
    cluster::Cluster,
    lab::Shape,
    pages::{
        self, Terminal,
        blocks::{BGP_PASSWORD, CHANGE_KEY, NOT_RUN, TAKEN},
        manifests::{self, Manifest},
        repository,
    },
    runner::{Case, Scope, Suite},
};

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "every_block_in_the_documents_is_taken_by_a_test_or_has_a_reason", |_| all_taken()),
        Case::new(Suite::Lab, "the_documents_name_the_conditions_of_ciliums_objects", |_| ciliums_conditions()),
        Case::new(Suite::Lab, "every_manifest_in_the_documents_is_accepted", accepted).group("control-plane"),
        Case::new(Suite::Lab, "the_documents_commands_write_the_secrets_that_agents_read", secrets)
            .group("control-plane"),
    ]
}

fn terminal(scope: &mut Scope) -> anyhow::Result<Terminal> {
    Terminal::new(scope.shared(|scope| Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 }))?)
}

fn all_taken() -> anyhow::Result<()> {
    let places = || TAKEN.iter().chain(NOT_RUN.iter().map(|(place, _)| place));
    for place in places() {
        place.text()?;
    }
    // `accepted` takes all YAML, and fails for what it cannot make whole.
    for block in pages::all()?.iter().filter(|block| !block.is_yaml) {
        let (page, text) = (&block.page, &block.text);
        ensure!(
            places().any(|place| place.is(block)),
            "no test takes this of {page}; see tests/pages/blocks.rs:\n{text}"
        );
    }
    Ok(())
}

/// The first table is held to the code beside the names of conditions.
fn ciliums_conditions() -> anyhow::Result<()> {
    let page = fs::read_to_string(repository().join("deploy/reasons.md"))?;
    let types = |title: &str| -> BTreeSet<&str> {
        let rows = page.lines().skip_while(|line| !line.starts_with(title)).skip(2);
        rows.map_while(|row| row.split(" | ").nth(1)).collect()
    };
    let (own, in_table) = (types("| Conditions of |"), types("| On Cilium's |"));
    let conditions = own.iter().map(|name| json!({"type": name})).collect();
    let written = cilium::pool_conditions(conditions, PoolCounts::default(), "");
    let in_code: BTreeSet<&str> = written.iter().filter_map(|condition| condition["type"].as_str()).collect();
    ensure!(&in_code - &own == in_table, "the table has {in_table:?}, the code {:?}", &in_code - &own);
    Ok(())
}

/// What needs Helm or other projects' CRDs is only read here. Suite `ecosystem` has both.
fn accepted(scope: &mut Scope) -> anyhow::Result<()> {
    let terminal = terminal(scope)?;
    let (mut applied, mut sources) = (0, 0);
    for (page, manifest) in manifests::all()? {
        let which = || format!("{page}: {manifest:?}");
        sources += check_sources(&manifest).with_context(which)?;
        if !manifest.needs_others() && !matches!(manifest, Manifest::Values(_)) {
            manifest.dry_run(&terminal).with_context(which)?;
            applied += 1;
        }
    }
    ensure!(applied >= 20 && sources >= 10, "only {applied} manifests and {sources} sources");
    Ok(())
}

/// Checks what is said of this repository: version, chart and the names of values. Returns how much that was.
fn check_sources(manifest: &Manifest) -> anyhow::Result<usize> {
    let mut checked = 0;
    if let Manifest::Object(object) = manifest {
        let texts = |places: [&str; 2]| places.map(|place| object.pointer(place)?.as_str()).into_iter().flatten();
        for version in texts(["/spec/source/targetRevision", "/spec/ref/tag"]) {
            // Git's tags have a letter before it, a registry's have none.
            let letter = if object.to_string().contains("<this repository>") { "v" } else { "" };
            ensure!(version == format!("{letter}{}", env!("CARGO_PKG_VERSION")), "{version} is not this version");
            checked += 1;
        }
        for chart in texts(["/spec/source/path", "/spec/chart/spec/chart"]) {
            ensure!(repository().join(chart).join("Chart.yaml").is_file(), "{chart} is no chart");
            checked += 1;
        }
    }
    let schema: Value = serde_json::from_str(include_str!("../../deploy/chart/values.schema.json"))?;
    for (name, _) in manifest.values().and_then(Value::as_object).into_iter().flatten() {
        ensure!(schema["properties"][name].is_object(), "the chart has no value {name}");
        checked += 1;
    }
    Ok(checked)
}

fn secrets(scope: &mut Scope) -> anyhow::Result<()> {
    const KUBECTL: &str = "kubectl -n announcer-system";
    let terminal = terminal(scope)?;
    let old = "5".repeat(64);
    terminal.run(&format!("{KUBECTL} create secret generic announcer-peers --from-literal=key={old}"))?;
    let show = format!("echo keys $({KUBECTL} get secret announcer-peers -o jsonpath='{{.data.key}}' | base64 -d)");
    let shown =
        |line: &str| if line.starts_with("set_key ") { format!("{line}\n{show}\n") } else { format!("{line}\n") };
    let said = terminal.run(&CHANGE_KEY.text()?.lines().map(shown).collect::<String>())?;
    let steps: Vec<&str> = said.lines().filter_map(|line| line.strip_prefix("keys ")).collect();
    let new = *steps.last().context("no key was set")?;
    ensure!(new.len() == old.len() && new != old, "the new key is {new}");
    ensure!(steps == [&format!("{old} {new}"), &format!("{new} {old}"), new], "the keys were {steps:?}");

    terminal.run(&BGP_PASSWORD.text()?)?;
    // It fails unless both have the names of the pod's volumes.
    let volumes = format!("{KUBECTL} get ds/announcer -o jsonpath='{{..secretName}}'");
    let deleted = terminal.run(&format!("{KUBECTL} delete secret $({volumes})"))?;
    ensure!(deleted.lines().count() == 2, "{deleted}");
    Ok(())
}
