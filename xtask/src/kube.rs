//! kube-apiserver, kubectl and etcd of the lab: the caller's, or fetched, or built as Go tools, and kept under target/kube.
//! So is what else the lab runs that is written in Go.

pub(crate) mod definitions;
mod ready;

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context as _, Result, bail};

use crate::progress;
use crate::setup::{self, Apt, Go, Need};
use crate::workspace::Workspace;

/// The variable of Kubernetes' own test tools: a directory with the binaries.
pub(crate) const ASSETS: &str = "KUBEBUILDER_ASSETS";
/// Stands in tests/kube/kubernetes/go.mod as well.
const KUBERNETES: &str = "v1.34.4";

/// Binaries that are built together from one Go module.
struct Module {
    dir: &'static str,
    packages: &'static [&'static str],
    binaries: &'static [&'static str],
    about: &'static str,
}

/// What the lab's API server needs.
const MODULES: [Module; 2] = [
    Module {
        dir: "tests/kube/kubernetes",
        packages: &["k8s.io/kubernetes/cmd/kube-apiserver", "k8s.io/kubernetes/cmd/kubectl"],
        binaries: &["kube-apiserver", "kubectl"],
        about: "kube-apiserver and kubectl (about 4 minutes)",
    },
    Module {
        dir: "tests/kube/etcd",
        packages: &["go.etcd.io/etcd/server/v3"],
        binaries: &["etcd"],
        about: "etcd (about a minute)",
    },
];

/// Whose rules announcer has to get on with; no part of Kubernetes' own test tools, so always built.
const PROXY: Module = Module {
    dir: "tests/kube/kubernetes",
    packages: &["k8s.io/kubernetes/cmd/kube-proxy"],
    binaries: &["kube-proxy"],
    about: "kube-proxy (about a minute)",
};

/// What makes a cluster of an API server: nodes that run pods, and who tells them which.
const KUBELETS: Module = Module {
    dir: "tests/kube/kubernetes",
    packages: &[
        "k8s.io/kubernetes/cmd/kubelet",
        "k8s.io/kubernetes/cmd/kube-controller-manager",
        "k8s.io/kubernetes/cmd/kube-scheduler",
    ],
    binaries: &["kubelet", "kube-controller-manager", "kube-scheduler"],
    about: "kubelet, kube-controller-manager and kube-scheduler (about 3 minutes)",
};

/// A reader of what announcer writes to Services; with the clients of some thirty DNS providers in it.
const EXTERNAL_DNS: Module = Module {
    dir: "tests/kube/external-dns",
    packages: &["sigs.k8s.io/external-dns"],
    binaries: &["external-dns"],
    about: "external-dns (about 9 minutes)",
};

/// Another load balancer, for what comes after announcer.
const METALLB: Module = Module {
    dir: "tests/kube/metallb",
    packages: &["go.universe.tf/metallb/speaker"],
    binaries: &["speaker"],
    about: "MetalLB's speaker (about 3 minutes)",
};

/// What many install announcer with.
const HELM: Module = Module {
    dir: "tests/kube/helm",
    packages: &["helm.sh/helm/v3/cmd/helm"],
    binaries: &["helm"],
    about: "Helm (about 6 minutes)",
};

/// `cargo xtask kube-apiserver`. Nothing but the two paths goes to standard output.
///
/// # Errors
/// A build fails, or the caller's directory lacks a binary.
pub(crate) fn print_paths(workspace: &Workspace) -> Result<()> {
    setup::run(workspace, &[Need::Kube])?;
    let dir = assets(workspace)?;
    println!("{}\n{}", dir.join("kube-apiserver").display(), dir.join("etcd").display());
    Ok(())
}

/// The directory of the binaries: the caller's, or ours.
///
/// # Errors
/// The caller's directory lacks a binary.
pub(crate) fn assets(workspace: &Workspace) -> Result<PathBuf> {
    let Some(dir) = env::var_os(ASSETS).filter(|dir| !dir.is_empty()).map(PathBuf::from) else {
        return Ok(workspace.kube().join("bin"));
    };
    let dir = dir.canonicalize().with_context(|| format!("{ASSETS} is {}, which is not there", dir.display()))?;
    for name in MODULES.iter().flat_map(|module| module.binaries) {
        if !dir.join(name).is_file() {
            bail!(
                "{ASSETS} is {}, which has no {name}; put it there, or unset {ASSETS} to have it built",
                dir.display()
            );
        }
    }
    Ok(dir)
}

/// Builds what is missing or was built from other versions. True if there was something to do.
///
/// # Errors
/// No Go, or a build fails.
pub(crate) fn ensure(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    if env::var_os(ASSETS).is_some_and(|dir| !dir.is_empty()) {
        assets(workspace)?;
        return Ok(false);
    }
    build(workspace, apt, &MODULES)
}

/// The same for kube-proxy.
///
/// # Errors
/// No Go, or the build fails.
pub(crate) fn ensure_proxy(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    build(workspace, apt, &[PROXY])
}

/// The same for what runs pods, and for Helm, which installs a release's chart.
///
/// # Errors
/// No Go, or the build fails.
pub(crate) fn ensure_kubelets(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    build(workspace, apt, &[KUBELETS, HELM])
}

/// The same for what the ecosystem tests run beside announcer.
///
/// # Errors
/// No Go, or a build fails.
pub(crate) fn ensure_ecosystem(workspace: &Workspace, apt: &mut Apt) -> Result<bool> {
    build(workspace, apt, &[EXTERNAL_DNS, METALLB, HELM])
}

/// Makes those of `modules` that are not there or come from other versions: fetched where somebody publishes all of their
/// programs, built else.
fn build(workspace: &Workspace, apt: &mut Apt, modules: &[Module]) -> Result<bool> {
    let mut due = Vec::new();
    for module in modules {
        let inputs = module.inputs(workspace)?;
        if !module.is_built(workspace) || fs::read_to_string(module.stamp(workspace)).is_ok_and(|built| built != inputs)
        {
            due.push((module, inputs));
        }
    }
    if due.is_empty() {
        return Ok(false);
    }
    let names: Vec<&str> = due.iter().flat_map(|(module, _)| module.binaries).copied().collect();
    let ready = ready::fetch(&workspace.kube().join("bin"), apt, &names)?;
    let mut go = None;
    for (module, inputs) in due {
        if !module.binaries.iter().all(|name| ready.contains(name)) {
            let go = match &go {
                Some(go) => go,
                None => go.insert(Go::ensure(workspace, apt)?),
            };
            module.build(workspace, go)?;
        }
        let stamp = module.stamp(workspace);
        fs::write(&stamp, inputs).with_context(|| format!("cannot write {}", stamp.display()))?;
    }
    Ok(true)
}

impl Module {
    /// All that decides what is built. Kept whole beside the binaries, so that equal means equal.
    fn inputs(&self, workspace: &Workspace) -> Result<String> {
        let read = |name: &str| {
            let path = workspace.root().join(self.dir).join(name);
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
        };
        Ok(format!("{}\n{}\n{}", linker_flags(), read("go.mod")?, read("go.sum")?))
    }

    /// Where it is said what the binaries were built from.
    fn stamp(&self, workspace: &Workspace) -> PathBuf {
        workspace.kube().join(self.binaries[0]).with_extension("built-from")
    }

    fn is_built(&self, workspace: &Workspace) -> bool {
        self.binaries.iter().all(|name| workspace.kube().join("bin").join(name).is_file())
    }

    /// Builds beside and then moves, so that a build that is cut off leaves no half of a binary.
    fn build(&self, workspace: &Workspace, go: &Go) -> Result<()> {
        let (fresh, bin) = (workspace.kube().join("fresh"), workspace.kube().join("bin"));
        for dir in [&fresh, &bin] {
            fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
        }
        eprintln!("set-up builds {} with Go, modules from Go's module proxy", self.about);
        let mut command = go.command();
        command
            .current_dir(workspace.root().join(self.dir))
            // Without -v, the progress line would name the last download for as long as it compiles.
            .args(["build", "-v", "-mod=readonly", "-trimpath", "-ldflags", &linker_flags(), "-o"])
            .arg(output_of(&fresh, self.binaries))
            .args(self.packages)
            .env("CGO_ENABLED", "0")
            .env_remove("GOFLAGS");
        progress::step(&format!("building {}", self.binaries.join(", ")), &mut command)?;
        for name in self.binaries {
            fs::rename(fresh.join(name), bin.join(name)).with_context(|| format!("cannot move {name} into place"))?;
        }
        Ok(())
    }
}

/// A file where there is one binary (etcd's package would be named after its version), else a directory.
fn output_of(dir: &Path, binaries: &[&str]) -> PathBuf {
    match binaries {
        [only] => dir.join(only),
        _ => dir.join(""),
    }
}

/// Without them the API server calls itself v0.0.0-master, which clients take for an ancient one.
fn linker_flags() -> String {
    let version = "k8s.io/component-base/version";
    let minor = KUBERNETES.split('.').nth(1).unwrap_or_default();
    format!(
        "-s -w -X {version}.gitVersion={KUBERNETES} -X {version}.gitMajor=1 -X {version}.gitMinor={minor} \
         -X {version}.gitTreeState=clean"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_that_the_binaries_tell_is_the_one_that_go_mod_requires() {
        let text = MODULES[0].inputs(&Workspace::find()).unwrap();
        assert!(
            text.contains(&format!("require k8s.io/kubernetes {KUBERNETES}"))
                || text.contains(&format!("\tk8s.io/kubernetes {KUBERNETES}"))
        );
        let staging = KUBERNETES.replacen("v1.", "v0.", 1);
        let replaced: Vec<&str> = text.lines().filter(|line| line.contains("=> k8s.io/")).collect();
        assert_eq!(replaced.len(), 31);
        assert!(replaced.iter().all(|line| line.ends_with(&staging)), "{replaced:?}");
    }
}
