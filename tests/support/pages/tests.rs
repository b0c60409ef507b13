//! Checks of the documentation that need no cluster.

use std::{collections::BTreeSet, fs};

use announcer_core::state::PoolCounts;
use announcer_kube::crd::cilium;
use anyhow::ensure;
use serde_json::json;

use super::{
    all,
    blocks::{NOT_RUN, TAKEN},
    manifests::{self, Manifest},
    repository,
};

#[test]
fn every_code_block_in_docs_is_tested_or_exempt() -> anyhow::Result<()> {
    let places = || TAKEN.iter().chain(NOT_RUN.iter().map(|(place, _)| place));
    for place in places() {
        place.text()?;
    }
    // A lab case covers all YAML blocks, and fails on a fragment that it cannot complete.
    for block in all()?.iter().filter(|block| !block.is_yaml) {
        let (page, text) = (&block.page, &block.text);
        ensure!(
            places().any(|place| place.is(block)),
            "no test covers this code block in {page}; list it in tests/support/pages/blocks.rs:\n{text}"
        );
    }
    Ok(())
}

/// Flux's timeout defaults to the interval, and Flux applies no new commit while it waits for a broken one.
#[test]
fn flux_examples_that_wait_have_timeout() -> anyhow::Result<()> {
    let mut waiting = 0;
    for (page, manifest) in manifests::all()? {
        let Manifest::Object(object) = manifest else { continue };
        if object["kind"] == "Kustomization" && object["spec"]["wait"] == true {
            ensure!(object["spec"]["timeout"].is_string(), "{page}: {} has no timeout", object["metadata"]["name"]);
            waiting += 1;
        }
    }
    ensure!(waiting > 0, "the docs have no Kustomization that waits");
    Ok(())
}

/// The DaemonSet is not ready while a node is off, which would block everything that depends on announcer. A
/// HelmRelease waits by default.
#[test]
fn flux_examples_do_not_wait_for_daemonset() -> anyhow::Result<()> {
    let (mut kustomizations, mut releases) = (0, 0);
    for (page, manifest) in manifests::all()? {
        let Manifest::Object(object) = manifest else { continue };
        let spec = &object["spec"];
        if object["kind"] == "Kustomization" && object["metadata"]["name"] == "announcer" {
            ensure!(spec["wait"].is_null() && spec["healthChecks"].is_null(), "{page}: the Kustomization waits");
            kustomizations += 1;
        }
        if object["kind"] == "HelmRelease" {
            for action in ["install", "upgrade"] {
                ensure!(spec[action]["disableWait"] == true, "{page}: the HelmRelease's {action} waits");
            }
            releases += 1;
        }
    }
    ensure!(kustomizations > 0 && releases > 0, "found {kustomizations} Kustomizations and {releases} HelmReleases");
    Ok(())
}

/// Only the HelmRelease's values differ from the guide's Flux example. They are those of its BGP example, and Talos'.
#[test]
fn flux_directory_matches_helm_guide() -> anyhow::Result<()> {
    let (mut directory, mut guide, mut values) = (Vec::new(), Vec::new(), json!({}));
    for (page, manifest) in manifests::all()? {
        let is_guide = page == "docs/guides/helm.md";
        match manifest {
            Manifest::Object(object) if page.starts_with("deploy/flux/") => directory.push(object),
            Manifest::Object(object) if is_guide => guide.push(object),
            Manifest::Values(example) if is_guide && example["bgp"].is_object() => values = example,
            _ => {}
        }
    }
    values["k8sServiceHost"] = json!("localhost");
    values["k8sServicePort"] = json!(7445);
    for release in guide.iter_mut().filter(|object| object["kind"] == "HelmRelease") {
        release["spec"]["values"] = values.clone();
    }
    ensure!(directory.len() == 3, "deploy/flux has {} objects", directory.len());
    for object in directory {
        ensure!(guide.contains(&object), "the Helm guide differs from deploy/flux, which has {object}");
    }
    Ok(())
}

/// Talos warns about pods that are not `restricted`, unless their namespace sets another level for warnings.
#[test]
fn privileged_namespaces_in_docs_also_disable_pod_security_warnings() -> anyhow::Result<()> {
    let mut namespaces = 0;
    for block in all()?.iter().filter(|block| block.text.contains("pod-security.kubernetes.io/enforce")) {
        let (page, text) = (&block.page, &block.text);
        ensure!(text.contains("pod-security.kubernetes.io/warn"), "{page} lacks the warn label:\n{text}");
        namespaces += 1;
    }
    ensure!(namespaces > 0, "the docs label no namespace");
    Ok(())
}

/// Checks that the docs list every condition type that announcer writes to Cilium's objects. A unit test in
/// `status_reason.rs` checks announcer's own conditions.
#[test]
fn docs_list_status_conditions_written_to_cilium_objects() -> anyhow::Result<()> {
    let page = fs::read_to_string(repository().join("docs/reference/conditions.md"))?;
    let types = |title: &str| -> BTreeSet<&str> {
        let rows = page.lines().skip_while(|line| !line.starts_with(title)).skip(2);
        rows.map_while(|row| row.split(" | ").nth(1)).collect()
    };
    let (own, in_table) = (types("| Conditions of |"), types("| On Cilium's |"));
    let conditions = own.iter().map(|name| json!({"type": name})).collect();
    let written = cilium::pool_conditions(conditions, PoolCounts::default(), "");
    let in_code: BTreeSet<&str> = written.iter().filter_map(|condition| condition["type"].as_str()).collect();
    ensure!(&in_code - &own == in_table, "the table lists {in_table:?}, but the code writes {:?}", &in_code - &own);
    Ok(())
}
