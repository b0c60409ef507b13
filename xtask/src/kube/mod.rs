//! Provides kube-apiserver, kubectl, etcd and the lab's other Go binaries. They come from `KUBEBUILDER_ASSETS`, or are
//! downloaded or built into target/kube.

pub(crate) mod definitions;
mod prebuilt;
mod versions;

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, Result, bail};

pub(crate) use versions::Version;

use crate::progress;
use crate::setup::{self, Apt, Go, Need};
use crate::workspace::Workspace;

/// The envtest environment variable for the directory of the control plane binaries.
pub(crate) const ASSETS: &str = "KUBEBUILDER_ASSETS";

/// The binaries of one Kubernetes version, and where they are installed.
struct Toolset {
    /// The version that is built from source. It must match the go.mod of its Kubernetes modules. A prebuilt binary
    /// can have an earlier patch version.
    kubernetes: &'static str,
    /// The subdirectory of target/kube that contains `bin`.
    subdirectory: &'static str,
    prebuilt: prebuilt::Sources,
}

/// The binaries that the tests use unless `--kubernetes` is given.
const DEFAULT: Toolset = Toolset { kubernetes: "v1.34.4", subdirectory: "", prebuilt: prebuilt::DEFAULT };

/// Binaries that are built together from one Go module.
struct Module {
    dir: &'static str,
    packages: &'static [&'static str],
    binaries: &'static [&'static str],
    about: &'static str,
}

/// Returns the Go module in `dir`, from which kube-apiserver and kubectl are built.
const fn control_plane(dir: &'static str) -> Module {
    Module {
        dir,
        packages: &["k8s.io/kubernetes/cmd/kube-apiserver", "k8s.io/kubernetes/cmd/kubectl"],
        binaries: &["kube-apiserver", "kubectl"],
        about: "kube-apiserver and kubectl (about 4 minutes)",
    }
}

/// The Go modules from which the test lab's kube-apiserver, kubectl and etcd are built.
const MODULES: [Module; 2] = [
    control_plane("tests/support/kube/kubernetes"),
    Module {
        dir: "tests/support/kube/etcd",
        packages: &["go.etcd.io/etcd/server/v3"],
        binaries: &["etcd"],
        about: "etcd (about a minute)",
    },
];

/// The Go module for kube-proxy, which some tests run alongside announcer. kube-proxy is not part of envtest, so
/// `KUBEBUILDER_ASSETS` does not provide it.
const PROXY: Module = Module {
    dir: "tests/support/kube/kubernetes",
    packages: &["k8s.io/kubernetes/cmd/kube-proxy"],
    binaries: &["kube-proxy"],
    about: "kube-proxy (about a minute)",
};

/// The Kubernetes components that are needed to schedule and run pods.
const KUBELETS: Module = Module {
    dir: "tests/support/kube/kubernetes",
    packages: &[
        "k8s.io/kubernetes/cmd/kubelet",
        "k8s.io/kubernetes/cmd/kube-controller-manager",
        "k8s.io/kubernetes/cmd/kube-scheduler",
    ],
    binaries: &["kubelet", "kube-controller-manager", "kube-scheduler"],
    about: "kubelet, kube-controller-manager and kube-scheduler (about 3 minutes)",
};

/// The Go module for external-dns, which tests use to check that it reads the Service status. It builds slowly because
/// it includes about thirty DNS providers.
const EXTERNAL_DNS: Module = Module {
    dir: "tests/support/kube/external-dns",
    packages: &["sigs.k8s.io/external-dns"],
    binaries: &["external-dns"],
    about: "external-dns (about 9 minutes)",
};

/// MetalLB's speaker, for tests that migrate away from announcer.
const METALLB: Module = Module {
    dir: "tests/support/kube/metallb",
    packages: &["go.universe.tf/metallb/speaker"],
    binaries: &["speaker"],
    about: "MetalLB's speaker (about 3 minutes)",
};

/// Helm, for the chart tests.
const HELM: Module = Module {
    dir: "tests/support/kube/helm",
    packages: &["helm.sh/helm/v3/cmd/helm"],
    binaries: &["helm"],
    about: "Helm (about 6 minutes)",
};

/// Prints the paths of kube-apiserver and etcd, and nothing else, to standard output (`cargo xtask kube-apiserver`).
///
/// # Errors
/// Fails if a build fails or `KUBEBUILDER_ASSETS` lacks a binary.
pub(crate) fn print_paths(workspace: &Workspace) -> Result<()> {
    setup::run(workspace, &[Need::Kube])?;
    let dir = assets(workspace)?;
    println!("{}\n{}", dir.join("kube-apiserver").display(), dir.join("etcd").display());
    Ok(())
}

/// Returns the directory of the binaries: `KUBEBUILDER_ASSETS` if it is set, otherwise target/kube/bin.
///
/// # Errors
/// Fails if `KUBEBUILDER_ASSETS` does not exist or lacks a binary.
pub(crate) fn assets(workspace: &Workspace) -> Result<PathBuf> {
    let Some(dir) = env::var_os(ASSETS).filter(|dir| !dir.is_empty()).map(PathBuf::from) else {
        return Ok(workspace.kube().join("bin"));
    };
    let dir = dir.canonicalize().with_context(|| format!("cannot access {ASSETS} directory {}", dir.display()))?;
    for name in MODULES.iter().flat_map(|module| module.binaries) {
        if !dir.join(name).is_file() {
            bail!(
                "{ASSETS} directory {} does not contain {name}; add the binary, or unset {ASSETS} to have it \
                 installed automatically",
                dir.display()
            );
        }
    }
    Ok(dir)
}

/// Installs the control plane binaries that are missing or outdated. Returns whether anything changed.
///
/// # Errors
/// Fails if Go cannot be installed or a build fails.
pub(crate) fn ensure(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    if env::var_os(ASSETS).is_some_and(|dir| !dir.is_empty()) {
        assets(workspace)?;
        return Ok(false);
    }
    DEFAULT.install(workspace, apt, &MODULES)
}

/// Installs kube-proxy if it is missing or outdated. Returns whether anything changed.
///
/// # Errors
/// Fails if Go cannot be installed or the build fails.
pub(crate) fn ensure_proxy(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    DEFAULT.install(workspace, apt, &[PROXY])
}

/// Installs the kubelet, the controller manager, the scheduler and Helm if needed. Returns whether anything changed.
///
/// # Errors
/// Fails if Go cannot be installed or a build fails.
pub(crate) fn ensure_kubelets(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    DEFAULT.install(workspace, apt, &[KUBELETS, HELM])
}

/// Downloads cosign and actionlint if they are missing. Returns whether anything changed.
///
/// If no download is available, only the tests of the release workflow fail.
///
/// # Errors
/// Fails if a downloaded archive cannot be unpacked.
pub(crate) fn ensure_release_tools(workspace: &Workspace) -> Result<bool> {
    let bin = workspace.kube().join("bin");
    let missing: Vec<&str> = ["cosign", "actionlint"].into_iter().filter(|name| !bin.join(name).is_file()).collect();
    let fetched = prebuilt::fetch(&DEFAULT.prebuilt, &bin, &missing)?;
    for name in missing.iter().filter(|name| !fetched.contains(name)) {
        eprintln!("setup: cannot download {name}; to test the release workflow, copy it into {}", bin.display());
    }
    Ok(!fetched.is_empty())
}

/// Installs external-dns, MetalLB's speaker and Helm if needed. Returns whether anything changed.
///
/// # Errors
/// Fails if Go cannot be installed or a build fails.
pub(crate) fn ensure_ecosystem(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    DEFAULT.install(workspace, apt, &[EXTERNAL_DNS, METALLB, HELM])
}

impl Toolset {
    fn directory(&self, workspace: &Workspace) -> PathBuf {
        workspace.kube().join(self.subdirectory)
    }

    /// Installs the modules that are missing or outdated. A module is built from source unless all its binaries can be
    /// downloaded.
    fn install(&self, workspace: &Workspace, apt: &mut Apt, modules: &[Module]) -> Result<bool> {
        let directory = self.directory(workspace);
        let mut due = Vec::new();
        for module in modules {
            let inputs = module.inputs(workspace, self)?;
            let is_outdated = fs::read_to_string(module.stamp(&directory)).is_ok_and(|built| built != inputs);
            if !module.is_built(&directory) || is_outdated {
                due.push((module, inputs));
            }
        }
        if due.is_empty() {
            return Ok(false);
        }
        let names: Vec<&str> = due.iter().flat_map(|(module, _)| module.binaries).copied().collect();
        let downloaded = prebuilt::fetch(&self.prebuilt, &directory.join("bin"), &names)?;
        let mut go = None;
        for (module, inputs) in due {
            if !module.binaries.iter().all(|name| downloaded.contains(name)) {
                let go = match &go {
                    Some(go) => go,
                    None => go.insert(Go::ensure(workspace, apt)?),
                };
                module.build(workspace, self, go)?;
            }
            let stamp = module.stamp(&directory);
            fs::write(&stamp, inputs).with_context(|| format!("cannot write {}", stamp.display()))?;
        }
        Ok(true)
    }

    /// Returns the minor version: "34" for v1.34.4.
    fn minor(&self) -> &'static str {
        self.kubernetes.split('.').nth(1).unwrap_or_default()
    }

    /// Returns the linker flags that set the version. Without them, the API server reports v0.0.0-master, which clients
    /// treat as too old.
    fn linker_flags(&self) -> String {
        let version = "k8s.io/component-base/version";
        let kubernetes = self.kubernetes;
        let minor = self.minor();
        format!(
            "-s -w -X {version}.gitVersion={kubernetes} -X {version}.gitMajor=1 -X {version}.gitMinor={minor} \
             -X {version}.gitTreeState=clean"
        )
    }
}

impl Module {
    /// Returns the module's build inputs: the linker flags, go.mod and go.sum. They are saved after each build, and
    /// compared later to detect outdated binaries.
    fn inputs(&self, workspace: &Workspace, toolset: &Toolset) -> Result<String> {
        let read = |name: &str| {
            let path = workspace.root().join(self.dir).join(name);
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
        };
        Ok(format!("{}\n{}\n{}", toolset.linker_flags(), read("go.mod")?, read("go.sum")?))
    }

    /// Returns the path of the file that records the build inputs.
    fn stamp(&self, directory: &Path) -> PathBuf {
        directory.join(self.binaries[0]).with_extension("built-from")
    }

    fn is_built(&self, directory: &Path) -> bool {
        self.binaries.iter().all(|name| directory.join("bin").join(name).is_file())
    }

    /// Builds into a temporary directory and then renames, so that an interrupted build leaves no partial binary.
    fn build(&self, workspace: &Workspace, toolset: &Toolset, go: &Go) -> Result<()> {
        let directory = toolset.directory(workspace);
        let (fresh, bin) = (directory.join("fresh"), directory.join("bin"));
        for dir in [&fresh, &bin] {
            fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        }
        eprintln!("setup: building {} from source, with modules from the Go module proxy", self.about);
        let mut command = go.command();
        command
            .current_dir(workspace.root().join(self.dir))
            // Without -v, the progress line would show the last download throughout compilation.
            .args(["build", "-v", "-mod=readonly", "-trimpath", "-ldflags", &toolset.linker_flags(), "-o"])
            .arg(output_of(&fresh, self.binaries))
            .args(self.packages)
            .env("CGO_ENABLED", "0")
            // Go then downloads a newer toolchain if the module's go.mod requires one.
            .env("GOTOOLCHAIN", "auto")
            .env_remove("GOFLAGS");
        progress::step(&format!("building {}", self.binaries.join(", ")), &mut command)?;
        for name in self.binaries {
            fs::rename(fresh.join(name), bin.join(name))
                .with_context(|| format!("cannot move {name} into the tools directory"))?;
        }
        Ok(())
    }
}

/// Returns the argument for `go build -o`: the directory for several binaries, or a file path for a single one. Go
/// would otherwise name etcd's binary after its package.
fn output_of(dir: &Path, binaries: &[&str]) -> PathBuf {
    match binaries {
        [only] => dir.join(only),
        _ => dir.join(""),
    }
}

#[cfg(test)]
mod tests {
    use rstest::rstest;

    use super::*;

    #[rstest]
    #[case::default(DEFAULT, &MODULES[0], 31)]
    #[case::oldest(Version::Oldest.toolset(), Version::Oldest.module(), 30)]
    #[case::newest(Version::Newest.toolset(), Version::Newest.module(), 33)]
    fn kubernetes_version_matches_go_mod(
        #[case] toolset: Toolset,
        #[case] module: &Module,
        #[case] staging_modules: usize,
    ) {
        let text = module.inputs(&Workspace::find(), &toolset).unwrap();
        let kubernetes = toolset.kubernetes;
        assert!(
            text.contains(&format!("require k8s.io/kubernetes {kubernetes}"))
                || text.contains(&format!("\tk8s.io/kubernetes {kubernetes}"))
        );
        let staging = kubernetes.replacen("v1.", "v0.", 1);
        let replaced: Vec<&str> = text.lines().filter(|line| line.contains("=> k8s.io/")).collect();
        assert_eq!(replaced.len(), staging_modules);
        assert!(replaced.iter().all(|line| line.ends_with(&staging)), "{replaced:?}");
    }
}
