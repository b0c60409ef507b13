//! Extracts the YAML blocks from the docs, and completes fragments into full manifests.

use anyhow::{Context, bail};
use serde_json::{Value, json};

use super::{
    Block, Terminal,
    blocks::{ARGO_HEALTH, MULTUS_NETWORK, NOT_RUN, SCRAPE_CONFIG, TRAEFIK_VALUES},
};

/// Substrings that identify manifests that need third-party CRDs. Each is an API group, except for one path of a
/// kustomize component.
const THIRD_PARTY: [&str; 6] = [
    "argoproj.io/",
    "cilium.io/v",
    "gateway.envoyproxy.io/",
    "gateway.networking.k8s.io/",
    "toolkit.fluxcd.io/",
    "components/prometheus-operator",
];

/// One YAML document from a code block.
#[derive(Debug)]
pub(crate) enum Manifest {
    Object(Value),
    /// A kustomization.
    Overlay(Value),
    /// Values for the Helm chart.
    Values(Value),
}

/// Returns every Kubernetes, kustomize or Helm document in the docs, with the path of its Markdown file. Fails on
/// unrecognized YAML.
pub(crate) fn all() -> anyhow::Result<Vec<(String, Manifest)>> {
    let excluded =
        || NOT_RUN.iter().map(|(place, _)| place).chain(&[ARGO_HEALTH, MULTUS_NETWORK, SCRAPE_CONFIG, TRAEFIK_VALUES]);
    let mut all = Vec::new();
    for block in super::all()?.iter().filter(|block| block.is_yaml && !excluded().any(|place| place.is(block))) {
        all.extend(of(block)?.into_iter().map(|manifest| (block.page.clone(), manifest)));
    }
    Ok(all)
}

pub(crate) fn of(block: &Block) -> anyhow::Result<Vec<Manifest>> {
    let read = |part| complete(serde_saphyr::from_str(part)?);
    block.text.split("\n---\n").map(|part| read(part).with_context(|| format!("{}:\n{part}", block.page))).collect()
}

/// Expands a YAML fragment from the docs into a complete manifest.
fn complete(mut part: Value) -> anyhow::Result<Manifest> {
    let object = |version: &str, kind: &str, spec: &Value| json!({"apiVersion": version, "kind": kind, "metadata": {"name": "fragment"}, "spec": spec});
    let has = |pointer: &str| part.pointer(pointer).is_some();
    Ok(if part["apiVersion"] == "kustomize.config.k8s.io/v1beta1" {
        Manifest::Overlay(part)
    } else if has("/kind") {
        Manifest::Object(part)
    } else if has("/patches") || has("/components") {
        part["resources"] = json!(["<this repository>/deploy/base"]);
        Manifest::Overlay(part)
    } else if has("/env") {
        part["name"] = "announcer".into();
        let mut patch = object("apps/v1", "DaemonSet", &json!({"template": {"spec": {"containers": [part]}}}));
        patch["metadata"] = json!({"name": "announcer", "namespace": crate::support::cluster::SYSTEM});
        complete(json!({"patches": [{"patch": patch.to_string()}]}))?
    } else if has("/spec/blocks") || has("/spec/dhcp") {
        Manifest::Object(object("announcer.dev/v1alpha1", "LoadBalancerIPPool", &part["spec"]))
    } else if has("/spec/preferredNodes") {
        Manifest::Object(object("announcer.dev/v1alpha1", "L2AnnouncementPolicy", &part["spec"]))
    } else if has("/ingress") {
        part["nodeSelector"] = json!({});
        Manifest::Object(object("cilium.io/v2", "CiliumClusterwideNetworkPolicy", &part))
    } else if ["/pools", "/metrics", "/extraEnv"].into_iter().any(has) {
        Manifest::Values(part)
    } else {
        bail!("unrecognized YAML fragment; add a rule for it in tests/support/pages/manifests.rs")
    })
}

impl Manifest {
    /// Returns whether the API server needs third-party CRDs to accept this manifest.
    pub(crate) fn needs_third_party_crds(&self) -> bool {
        let names = match self {
            Self::Object(object) => object["apiVersion"].to_string(),
            Self::Overlay(overlay) => overlay["components"].to_string(),
            Self::Values(_) => return false,
        };
        THIRD_PARTY.iter().any(|other| names.contains(other))
    }

    /// Returns the chart values in this manifest, including those embedded in an Argo CD or Flux object.
    pub(crate) fn values(&self) -> Option<&Value> {
        match self {
            Self::Object(object) => object.pointer("/spec/source/helm/valuesObject").or(object.pointer("/spec/values")),
            Self::Overlay(_) => None,
            Self::Values(values) => Some(values),
        }
    }

    /// Applies the manifest as a server-side dry run. Chart values are rendered with Helm first.
    pub(crate) fn dry_run(&self, terminal: &Terminal) -> anyhow::Result<String> {
        let (file, content, source) = match self {
            Self::Object(object) => {
                // Argo CD and Flux need a Git URL instead of a local path.
                let text = object.to_string().replace("<this repository>", "https://git.home.arpa/announcer");
                ("object.json", text, "-f object.json")
            }
            Self::Overlay(overlay) => ("kustomization.yaml", overlay.to_string(), "-k ."),
            Self::Values(values) => {
                terminal.write("values.json", &values.to_string())?;
                let template = "helm template announcer deploy/chart -n announcer-system --kube-version 1.34";
                terminal.run(&format!("{template} --values values.json > rendered.yaml"))?;
                return terminal.dry_run("-f rendered.yaml");
            }
        };
        terminal.write(file, &content)?;
        terminal.dry_run(source)
    }
}
