//! Third-party CRDs for validating the manifests in the documentation. They are extracted from the projects' Go
//! modules.

use std::{fs, path::Path};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::setup::{Apt, Go};
use crate::workspace::Workspace;

/// The Go modules that contain third-party CRDs. Each entry has the module path and version, its go.sum hash, and the
/// paths of the CRD files.
const MODULES: [(&str, &str, &[&str]); 7] = [
    (
        "sigs.k8s.io/gateway-api@v1.3.0",
        "h1:q6okN+/UKDATola4JY7zXzx40WO4VISk7i9DIfOvr9M=",
        &[
            "config/crd/standard/gateway.networking.k8s.io_gatewayclasses.yaml",
            "config/crd/standard/gateway.networking.k8s.io_gateways.yaml",
        ],
    ),
    (
        "github.com/envoyproxy/gateway@v1.5.0",
        "h1:wfHytSeNoinwu0vCtWT61XK23qJuRmJyU+CPWdIJp2I=",
        &["charts/gateway-helm/crds/generated/gateway.envoyproxy.io_envoyproxies.yaml"],
    ),
    (
        "github.com/cilium/cilium@v1.18.1",
        "h1:RQiDhd3eqjxWjnsdzMeS80rScwBKiZ+rMd/1OnBtoOI=",
        &[
            "pkg/k8s/apis/cilium.io/client/crds/v2/ciliumclusterwidenetworkpolicies.yaml",
            "pkg/k8s/apis/cilium.io/client/crds/v2alpha1/ciliumgatewayclassconfigs.yaml",
        ],
    ),
    (
        "github.com/argoproj/argo-cd/v3@v3.1.1",
        "h1:5qzZUtfpHTwrySprpQwpvjPUHKUz7gBs/wK7PSiVQ8I=",
        &["manifests/crds/application-crd.yaml"],
    ),
    (
        "github.com/fluxcd/source-controller@v1.8.5",
        "h1:3zKSTGc2FPoZcQ5BjnyOrwdHDWeYqst3uAoZ+c0DG3c=",
        &[
            "config/crd/bases/source.toolkit.fluxcd.io_gitrepositories.yaml",
            "config/crd/bases/source.toolkit.fluxcd.io_ocirepositories.yaml",
        ],
    ),
    (
        "github.com/fluxcd/kustomize-controller@v1.7.3",
        "h1:SzNnGn/4ObAPEHHleM5U7y/AKxKXph3Vj6ZhteeXw8M=",
        &["config/crd/bases/kustomize.toolkit.fluxcd.io_kustomizations.yaml"],
    ),
    (
        "github.com/prometheus-operator/prometheus-operator@v0.85.0",
        "h1:M5xLCLEoaW2IJfnuCwFzzpL+jSVQu3KGT84Pye+fW8s=",
        &[
            "example/prometheus-operator-crd/monitoring.coreos.com_podmonitors.yaml",
            "example/prometheus-operator-crd/monitoring.coreos.com_prometheusrules.yaml",
        ],
    ),
];

/// Writes the CRDs to target/kube/others-crds.yaml. Returns whether anything changed.
///
/// # Errors
/// Fails if Go cannot be installed, or a module cannot be downloaded or has the wrong hash.
pub(crate) fn ensure(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    let path = workspace.kube().join("others-crds.yaml");
    let mut text = format!("# {MODULES:?}\n");
    if fs::read_to_string(&path).is_ok_and(|written| written.starts_with(&text)) {
        return Ok(false);
    }
    let go = Go::ensure(workspace, apt)?;
    for (module, hash, files) in MODULES {
        eprintln!("setup: downloading the CRDs of {module} from the Go module proxy");
        let mut command = go.command();
        // Go refuses to download a module that requires a newer toolchain unless it may switch toolchains.
        command.env("GOTOOLCHAIN", "auto").current_dir(workspace.root()).args(["mod", "download", "-json", module]);
        let output = command.output().context("cannot run go")?;
        let found: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let errors = String::from_utf8_lossy(&output.stderr);
        let directory = found["Dir"].as_str().with_context(|| format!("cannot download {module}: {found} {errors}"))?;
        ensure!(found["Sum"] == hash, "checksum mismatch for {module}: got {}", found["Sum"]);
        for file in files {
            text += "\n---\n";
            text += &fs::read_to_string(Path::new(directory).join(file))
                .with_context(|| format!("module {module} does not contain {file}"))?;
        }
    }
    fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(true)
}
