//! Tests that the kubectl plugin can diagnose outages with only the permissions granted by deploy/operators or
//! deploy/viewers.

use std::{path::PathBuf, process::Command, time::Duration};

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{
    kubernetes::{AGENTS, Kubernetes},
    late, manifests,
};
use crate::support::{
    cluster::{SYSTEM, plugin},
    lab::{Namespace, Process},
    pages::{
        Place, Terminal,
        blocks::{ON_A_NODE, OPERATORS_ROLE, VIEWERS_ROLE},
    },
    runner::Scope,
    wait::wait_for,
};

const TIMEOUT: Duration = Duration::from_secs(90);
const CHECK: [&str; 2] = ["status", "--check"];

pub(super) struct Operator {
    machine: Namespace,
    pub(super) kubectl: PathBuf,
    /// A PATH that includes the plugin.
    pub(super) path: String,
    /// The `--kubeconfig` argument.
    pub(super) config: String,
}

impl Operator {
    /// Returns a user with the roles of deploy/operators.
    pub(super) fn new(kubernetes: &Kubernetes) -> anyhow::Result<Self> {
        Self::with_role(kubernetes, "helper", OPERATORS_ROLE)
    }

    /// Returns a user with the read-only roles of deploy/viewers.
    fn viewer(kubernetes: &Kubernetes) -> anyhow::Result<Self> {
        Self::with_role(kubernetes, "viewer", VIEWERS_ROLE)
    }

    /// Creates the ServiceAccount `name` if necessary, and runs the documented commands `grant` for it.
    fn with_role(kubernetes: &Kubernetes, name: &str, grant: Place) -> anyhow::Result<Self> {
        let control = &kubernetes.cluster.control;
        let in_system = |arguments: &[&str]| kubernetes.kubectl(&[&["--namespace", SYSTEM], arguments].concat());
        if in_system(&["get", "serviceaccount", name, "--ignore-not-found"])?.is_empty() {
            in_system(&["create", "serviceaccount", name])?;
            let account = format!("--serviceaccount={SYSTEM}:{name}");
            Terminal::new(&kubernetes.cluster)?.run(&grant.text()?.replace("--group my-team", &account))?;
        }
        let kubectl = control.kubectl_program().to_owned();
        let programs = kubectl.parent().context("the kubectl path has no parent directory")?;
        let path = format!("{}:{}:/usr/bin:/bin", plugin::directory()?.display(), programs.display());
        let config = format!("--kubeconfig={}", control.kubeconfig_of((SYSTEM, name), name)?.display());
        Ok(Self { machine: kubernetes.cluster.lab.lan.clone(), kubectl, path, config })
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.machine.command(&self.kubectl);
        command.env("PATH", &self.path).args(["announcer", &self.config]).args(arguments);
        command
    }

    /// Runs `kubectl announcer` and returns its exit code and combined output.
    pub(super) fn run(&self, arguments: &[&str]) -> anyhow::Result<(Option<i32>, String)> {
        let output = self.command(arguments).output().context("running kubectl announcer")?;
        let printed = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
        Ok((output.status.code(), printed))
    }

    /// Retries `kubectl announcer` until it exits with `code` and its output contains `text`.
    pub(super) fn expect(&self, arguments: &[&str], code: i32, text: &str) -> anyhow::Result<()> {
        wait_for(&format!("kubectl announcer {arguments:?} prints {text:?}"), TIMEOUT, || {
            let (ended, printed) = self.run(arguments)?;
            ensure!(ended == Some(code) && printed.contains(text), "{ended:?} {printed}");
            Ok(true)
        })
    }
}

/// Checks that the read-only role is enough for every view, and allows no command in an agent's pod.
pub(super) fn read_only(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    kubernetes.wait_for_peers()?;
    let (viewer, vip) = (Operator::viewer(kubernetes)?, kubernetes.vip()?.to_string());
    viewer.expect(&CHECK, 0, "3 of 3 ready")?;
    viewer.expect(&["services", "-A"], 0, &vip)?;
    viewer.expect(&["vips", "-A"], 0, &vip)?;
    viewer.expect(&["pools"], 0, "lan")?;
    viewer.expect(&["bgp", "--output", "json"], 0, "{")?;
    for command in [&["top"][..], &["monitor"], &["capture", &vip]] {
        viewer.expect(command, 1, "pods/exec")?;
    }
    Ok(())
}

/// Checks that no command keeps running in an agent's pod after the plugin is gone. The container runtime does not kill
/// it, and it would count against the agent's memory limit.
pub(super) fn interrupted(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let (operator, lab) = (Operator::new(kubernetes)?, &kubernetes.cluster.lab);
    // No packet has this address, so the commands print nothing.
    let capture = ["capture", "192.0.2.1", "--node", &lab.node(1).name];
    for arguments in [&["monitor", "192.0.2.1"][..], &capture, &["top", "--count", "1000"]] {
        let name = arguments[0];
        let is_running = || lab.nodes.iter().any(|node| !manifests::running(kubernetes, node, name).is_empty());
        let mut plugin = Process::start(lab.run, name, operator.command(arguments))?;
        wait_for(&format!("{name} runs in a pod"), TIMEOUT, || Ok(is_running())).with_context(|| plugin.log())?;
        plugin.kill();
        wait_for(&format!("{name} exits in every pod"), Duration::from_secs(20), || Ok(!is_running()))?;
    }
    Ok(())
}

/// Checks the kubectl plugin when the first agent that it queries is unresponsive. The agent is paused with SIGSTOP,
/// because the kubelet would restart it if it exited.
pub(super) fn agent_unresponsive(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    kubernetes.wait_for_peers()?;
    let operator = Operator::new(kubernetes)?;
    operator.expect(&CHECK, 0, "3 of 3 ready")?;
    let pods = kubernetes.get(&["pods", "--namespace", SYSTEM, "--selector", AGENTS])?;
    let node = pods["items"][0]["spec"]["nodeName"].as_str().context("no agent is running")?;
    let agent = Pid::from_raw(manifests::agent(kubernetes, kubernetes.cluster.node(node)?)?.cast_signed());
    kill(agent, Signal::SIGSTOP)?;
    let reported = operator
        .expect(&CHECK, 1, &format!("node {node}"))
        .and_then(|()| operator.expect(&["status", "--check", "--output", "json"], 1, "AgentDown"));
    // The kubelet may already have killed the agent.
    let _ = kill(agent, Signal::SIGCONT);
    reported?;
    operator.expect(&CHECK, 0, "3 of 3 ready")
}

pub(super) fn api_server_unreachable(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    let operator = Operator::new(kubernetes)?;
    operator.expect(&CHECK, 0, "3 of 3 ready")?;

    // First, silently drop only the agents' traffic to the API server.
    let nodes = &kubernetes.cluster.lab.nodes;
    nodes.iter().try_for_each(late::cut)?;
    let reported = operator.expect(&CHECK, 1, "Unknown");
    nodes.iter().try_for_each(late::restore)?;
    reported?;
    operator.expect(&CHECK, 0, "3 of 3 ready")?;

    // Then stop the API server, so that the status is available only on a node.
    let agent = manifests::agent(kubernetes, kubernetes.cluster.lab.node(1))?;
    let vip = kubernetes.vip()?;
    kubernetes.cluster.control.stop_apiserver();
    let reported = operator.expect(&CHECK, 2, "docs/troubleshooting.md").and_then(|()| on_a_node(agent));
    let served = kubernetes.cluster.wait_served(vip);
    kubernetes.cluster.control.start_apiserver(&kubernetes.cluster.lab)?;
    reported.and(served)?;
    operator.expect(&CHECK, 0, "3 of 3 ready")
}

/// Runs the command that docs/troubleshooting.md tells operators to run directly on a node, and checks that it reports
/// the API server outage.
///
/// The documented command finds the agent with `pgrep`. This function substitutes the agent's PID, because the test
/// nodes share a PID namespace and `pgrep` could find another node's agent.
fn on_a_node(agent: u32) -> anyhow::Result<()> {
    const FINDER: &str = "$(pgrep -ox announcer)";
    let line = ON_A_NODE.text()?.replace(FINDER, &agent.to_string());
    wait_for("the agent reports the API server outage", TIMEOUT, || {
        let output = Command::new("sh").args(["-c", &line]).output()?;
        let printed = String::from_utf8_lossy(&output.stdout);
        ensure!(printed.contains("Unknown") && printed.contains("API server"), "{output:?}");
        Ok(true)
    })
}
