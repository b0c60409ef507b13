//! Where somebody pastes the pages' commands.

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::ensure;

use super::repository;
use crate::{cluster::Cluster, kube::Binaries, lab::Namespace};

/// What `<your registry>` stands for. Nodes with kubelets have one there.
const REGISTRY: &str = "localhost:5000";

/// A shell on a machine of the LAN, with kubectl, its plugin and Helm. Its directory has `deploy`, as a checkout has.
#[derive(Debug, Clone)]
pub(crate) struct Terminal {
    machine: Namespace,
    directory: PathBuf,
    /// What `<this repository>` stands for. kustomize takes no absolute path.
    checkout: String,
    /// An administrator's at first.
    pub(crate) kubeconfig: PathBuf,
    /// Comes before all commands: variables, and functions that stand in for programs.
    pub(crate) prelude: String,
}

impl Terminal {
    pub(crate) fn new(cluster: &Cluster) -> anyhow::Result<Self> {
        let directory = cluster.lab.run.directory().join("terminal");
        if !directory.exists() {
            fs::create_dir_all(&directory)?;
            symlink(repository().join("deploy"), directory.join("deploy"))?;
        }
        // One more than it takes, for overlays in a directory of their own.
        let up = "../".repeat(directory.canonicalize()?.components().count());
        let checkout = format!("{up}{}", repository().canonicalize()?.strip_prefix("/")?.display());
        let (machine, kubeconfig) = (cluster.lab.lan.clone(), cluster.control.kubeconfig.clone());
        Ok(Self { machine, directory, checkout, kubeconfig, prelude: String::new() })
    }

    /// The same on another machine.
    pub(crate) fn on(&self, machine: &Namespace) -> Self {
        Self { machine: machine.clone(), ..self.clone() }
    }

    fn filled_in(&self, text: &str) -> String {
        text.replace("<this repository>", &self.checkout)
            .replace("<your registry>", REGISTRY)
            .replace("<yours>", "mine")
    }

    /// Writes a file, with the placeholders filled in.
    pub(crate) fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        let path = self.directory.join(name);
        path.parent().map(fs::create_dir_all).transpose()?;
        Ok(fs::write(path, self.filled_in(text))?)
    }

    /// The shell for these commands. It ends at the first that fails.
    pub(crate) fn command(&self, commands: &str) -> anyhow::Result<Command> {
        let others = [repository().join("deploy"), "/usr/bin".into(), "/bin".into()];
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

    /// What the commands print, or an error with all that they said.
    pub(crate) fn run(&self, commands: &str) -> anyhow::Result<String> {
        let output = self.command(commands)?.output()?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(
            output.status.success(),
            "{commands}\n{}: {said}{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(said)
    }

    /// Asks the API server whether it would take what `source` names (`-f …` or `-k …`), without a warning. Gives the objects' names.
    pub(crate) fn dry_run(&self, source: &str) -> anyhow::Result<String> {
        let apply = "kubectl apply --server-side --dry-run=server --force-conflicts --warnings-as-errors --output=name";
        self.run(&format!("{apply} {source}"))
    }
}
