//! Somebody who has the role of deploy/operators and no other rights, on a bad night.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{
    kubernetes::{AGENTS, Kubernetes},
    late, manifests,
};
use crate::{
    cluster::SYSTEM,
    lab::Namespace,
    pages::{
        Terminal,
        blocks::{ON_A_NODE, OPERATORS_ROLE},
    },
    runner::Scope,
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(90);
const CHECK: [&str; 2] = ["status", "--check"];

pub(super) struct Operator {
    machine: Namespace,
    pub(super) kubectl: PathBuf,
    /// PATH, with the plugin in it.
    pub(super) path: String,
    /// The option that names the kubeconfig.
    pub(super) config: String,
}

impl Operator {
    pub(super) fn new(kubernetes: &Kubernetes) -> anyhow::Result<Self> {
        let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("deploy");
        let control = &kubernetes.cluster.control;
        let in_system = |arguments: &[&str]| kubernetes.kubectl(&[&["--namespace", SYSTEM], arguments].concat());
        if in_system(&["get", "rolebinding", "announcer-operators", "--ignore-not-found"])?.is_empty() {
            in_system(&["create", "serviceaccount", "helper"])?;
            let account = format!("--serviceaccount={SYSTEM}:helper");
            Terminal::new(&kubernetes.cluster)?.run(&OPERATORS_ROLE.text()?.replace("--group my-team", &account))?;
        }
        let kubectl = control.kubectl_program().to_owned();
        let programs = kubectl.parent().context("kubectl has no directory")?;
        let path = format!("{}:{}:/usr/bin:/bin", deploy.display(), programs.display());
        let config = format!("--kubeconfig={}", control.kubeconfig_of((SYSTEM, "helper"), "helper")?.display());
        Ok(Self { machine: kubernetes.cluster.lab.lan.clone(), kubectl, path, config })
    }

    /// Runs `kubectl announcer`: its exit code, and all that it says.
    pub(super) fn run(&self, arguments: &[&str]) -> anyhow::Result<(Option<i32>, String)> {
        let mut command = self.machine.command(&self.kubectl);
        command.env("PATH", &self.path).args(["announcer", &self.config]).args(arguments);
        let output = command.output().context("running kubectl announcer")?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        Ok((output.status.code(), said))
    }

    /// Runs it until it says this.
    pub(super) fn expect(&self, arguments: &[&str], code: i32, text: &str) -> anyhow::Result<()> {
        wait_for(&format!("kubectl announcer {arguments:?} says {text:?}"), WITHIN, || {
            let (ended, said) = self.run(arguments)?;
            ensure!(ended == Some(code) && said.contains(text), "{ended:?} {said}");
            Ok(true)
        })
    }
}

/// A kubelet would start an agent anew that has ended, so this one hangs. It is the one that the plugin asks first.
pub(super) fn agent_away(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    kubernetes.wait_acquainted()?;
    let operator = Operator::new(kubernetes)?;
    operator.expect(&CHECK, 0, "3 nodes")?;
    let pods = kubernetes.get(&["pods", "--namespace", SYSTEM, "--selector", AGENTS])?;
    let node = pods["items"][0]["spec"]["nodeName"].as_str().context("no agent runs")?;
    let agent = Pid::from_raw(manifests::agent(kubernetes, kubernetes.cluster.node(node)?)?.cast_signed());
    kill(agent, Signal::SIGSTOP)?;
    let told = operator.expect(&CHECK, 1, &format!("node {node}  its agent does not answer"));
    // Its kubelet may have ended it by now.
    let _ = kill(agent, Signal::SIGCONT);
    told?;
    operator.expect(&CHECK, 0, "3 nodes")
}

pub(super) fn api_server_away(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let operator = Operator::new(kubernetes)?;
    operator.expect(&CHECK, 0, "3 nodes")?;

    // For the agents alone, and without a word.
    let nodes = &kubernetes.cluster.lab.nodes;
    nodes.iter().try_for_each(late::cut)?;
    let told = operator.expect(&CHECK, 1, "API server");
    nodes.iter().try_for_each(late::restore)?;
    told?;
    operator.expect(&CHECK, 0, "3 nodes")?;

    // For kubectl as well. Then a node has the answer.
    let agent = manifests::agent(kubernetes, kubernetes.cluster.lab.node(1))?;
    let vip = kubernetes.vip()?;
    kubernetes.cluster.control.stop_apiserver();
    let told = operator.expect(&CHECK, 2, "ask on a node").and_then(|()| on_a_node(agent));
    let served = kubernetes.cluster.wait_served(vip);
    kubernetes.cluster.control.start_apiserver(&kubernetes.cluster.lab)?;
    told.and(served)?;
    operator.expect(&CHECK, 0, "3 nodes")
}

/// Runs the command of deploy/troubleshooting.md. The machines of this cluster see each other's processes, so it is told which one.
fn on_a_node(agent: u32) -> anyhow::Result<()> {
    const FINDER: &str = "$(pgrep -ox announcer)";
    let line = ON_A_NODE.text()?.replace(FINDER, &agent.to_string());
    wait_for("the agent tells of the API server", WITHIN, || {
        let output = Command::new("sh").args(["-c", &line]).output()?;
        let said = String::from_utf8_lossy(&output.stdout);
        ensure!(said.contains("3 nodes") && said.contains("API server"), "{output:?}");
        Ok(true)
    })
}
