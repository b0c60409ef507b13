//! A shell that runs the commands from the docs.

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::ensure;

use super::repository;
use crate::support::{
    cluster::{Cluster, plugin},
    kube::Binaries,
    lab::Namespace,
};

/// The address that replaces the `<your registry>` placeholder. Test nodes with kubelets run a registry there.
const REGISTRY: &str = "localhost:5000";

/// A shell on a LAN host, with kubectl, the plugin and Helm. Its working directory contains `deploy`, as a checkout
/// does.
#[derive(Debug, Clone)]
pub(crate) struct Terminal {
    machine: Namespace,
    directory: PathBuf,
    /// The path that replaces the `<this repository>` placeholder. It is relative, because kustomize rejects absolute
    /// paths.
    checkout: String,
    /// The kubeconfig for the commands. Defaults to the administrator's.
    pub(crate) kubeconfig: PathBuf,
    /// The image digest that replaces the `<your digest>` placeholder.
    pub(crate) digest: String,
    /// Shell code that runs before the commands, to set variables and define stubs.
    pub(crate) prelude: String,
}

impl Terminal {
    pub(crate) fn new(cluster: &Cluster) -> anyhow::Result<Self> {
        let directory = cluster.lab.run.directory().join("terminal");
        if !directory.exists() {
            fs::create_dir_all(&directory)?;
            symlink(repository().join("deploy"), directory.join("deploy"))?;
        }
        // Go up one extra level, for overlays in a subdirectory.
        let up = "../".repeat(directory.canonicalize()?.components().count());
        let checkout = format!("{up}{}", repository().canonicalize()?.strip_prefix("/")?.display());
        let (machine, kubeconfig) = (cluster.lab.lan.clone(), cluster.control.kubeconfig.clone());
        let digest = format!("sha256:{}", "0".repeat(64));
        Ok(Self { machine, directory, checkout, kubeconfig, digest, prelude: String::new() })
    }

    /// Returns a copy of this terminal that runs on another machine.
    pub(crate) fn on(&self, machine: &Namespace) -> Self {
        Self { machine: machine.clone(), ..self.clone() }
    }

    fn filled_in(&self, text: &str) -> String {
        text.replace("<this repository>", &self.checkout)
            .replace("<your registry>", REGISTRY)
            .replace("<your digest>", &self.digest)
    }

    /// Writes a file to the working directory, after replacing the documentation placeholders in `text`.
    pub(crate) fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.directory.join(name);
        path.parent().map(fs::create_dir_all).transpose()?;
        Ok(fs::write(path, self.filled_in(text))?)
    }

    /// Builds a bash command that runs `commands` and exits at the first failure.
    pub(crate) fn command(&self, commands: &str) -> anyhow::Result<Command> {
        let others = [plugin::directory()?, "/usr/bin".into(), "/bin".into()];
        let mut shell = self.machine.command("bash");
        shell.env("PATH", env::join_paths(Binaries::directories().into_iter().chain(others))?);
        shell.env("KUBECONFIG", &self.kubeconfig).env("HOME", &self.directory).current_dir(&self.directory);
        for variable in ["XDG_CACHE_HOME", "XDG_CONFIG_HOME", "XDG_DATA_HOME"] {
            shell.env_remove(variable);
        }
        shell.args(["-e", "-o", "pipefail", "-c", &format!("{}\n{}", self.prelude, self.filled_in(commands))]);
        shell.stdin(Stdio::null());
        Ok(shell)
    }

    /// Runs `commands` and returns their standard output. On failure, the error includes all output.
    pub(crate) fn run(&self, commands: &str) -> anyhow::Result<String> {
        let output = self.command(commands)?.output()?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(
            output.status.success(),
            "{commands}\n{}: {stdout}{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(stdout)
    }

    /// Applies `source` (`-f FILE` or `-k DIR`) as a server-side dry run, treating warnings as errors. Returns the
    /// objects' names.
    pub(crate) fn dry_run(&self, source: &str) -> anyhow::Result<String> {
        let apply = "kubectl apply --server-side --dry-run=server --force-conflicts --warnings-as-errors --output=name";
        self.run(&format!("{apply} {source}"))
    }
}
