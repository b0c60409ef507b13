//! Generates an SPDX 2.3 software bill of materials (SBOM) for the agent.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::workspace::Workspace;

/// Returns the SBOM as JSON.
///
/// # Errors
/// Fails if `cargo metadata` fails or does not list the agent.
pub(super) fn write(workspace: &Workspace) -> Result<Vec<u8>> {
    let output = workspace.cargo().args(["metadata", "--format-version=1", "--locked"]).output()?;
    ensure!(output.status.success(), "cargo metadata failed: {}", String::from_utf8_lossy(&output.stderr));
    let metadata: Value = serde_json::from_slice(&output.stdout)?;
    Ok(serde_json::to_vec_pretty(&document(&metadata)?)?)
}

fn document(metadata: &Value) -> Result<Value> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let packages: BTreeMap<String, Value> =
        list(&metadata["packages"]).into_iter().map(|package| (text(&package["id"]), package)).collect();
    // Normal and build dependencies of each package, without dev-dependencies.
    let needs: BTreeMap<String, Vec<String>> = list(&metadata["resolve"]["nodes"])
        .iter()
        .map(|node| {
            let is_used = |needed: &Value| list(&needed["dep_kinds"]).iter().any(|kind| kind["kind"] != "dev");
            let needed = list(&node["deps"])
                .iter()
                .filter(|needed| is_used(needed))
                .map(|needed| text(&needed["pkg"]))
                .collect();
            (text(&node["id"]), needed)
        })
        .collect();
    let agent = packages.iter().find(|(_, package)| package["name"] == "announcer");
    let (agent, _) = agent.context("cargo metadata does not list the package announcer")?;
    let (mut seen, mut next) = (BTreeSet::from([agent.clone()]), vec![agent.clone()]);
    while let Some(id) = next.pop() {
        next.extend(needs.get(&id).into_iter().flatten().filter(|needed| seen.insert((*needed).clone())).cloned());
    }
    let described = |id: &String| {
        let package = packages.get(id)?;
        let (name, version) = (text(&package["name"]), text(&package["version"]));
        Some(json!({
            "SPDXID": format!("SPDXRef-{name}-{version}").replace(['_', '+'], "-"),
            "name": name,
            "versionInfo": version,
            "downloadLocation": package["source"].as_str().map_or("NOASSERTION", |source| source.trim_start_matches("registry+")),
            "licenseDeclared": package["license"].as_str().unwrap_or("NOASSERTION").replace('/', " OR "),
            "externalRefs": [{
                "referenceCategory": "PACKAGE-MANAGER",
                "referenceType": "purl",
                "referenceLocator": format!("pkg:cargo/{name}@{version}"),
            }],
        }))
    };
    let version = env!("CARGO_PKG_VERSION");
    Ok(json!({
        "spdxVersion": "SPDX-2.3",
        "dataLicense": "CC0-1.0",
        "SPDXID": "SPDXRef-DOCUMENT",
        "name": format!("announcer-{version}"),
        "documentNamespace": format!("urn:announcer:{version}"),
        "creationInfo": {"created": "1970-01-01T00:00:00Z", "creators": ["Tool: cargo xtask release"]},
        "documentDescribes": [format!("SPDXRef-announcer-{version}")],
        "packages": seen.iter().filter_map(described).collect::<Vec<_>>(),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sbom_lists_agent_dependencies_without_dev_dependencies() {
        let document: Value = serde_json::from_slice(&write(&Workspace::find()).unwrap()).unwrap();
        let packages = document["packages"].as_array().unwrap();
        let has = |name: &str| packages.iter().any(|package| package["name"] == name);
        assert!(has("announcer") && has("aya") && has("kube") && !has("proptest"), "{} packages", packages.len());
        assert_eq!(
            document["documentDescribes"][0],
            packages.iter().find(|p| p["name"] == "announcer").unwrap()["SPDXID"]
        );
    }
}
