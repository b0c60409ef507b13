use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Output},
    time::Duration,
};

use announcer::datapath::Pins;
use announcer_core::problem::{Problem, ProblemKind};
use announcer_ebpf::abi::{FlowEntry, FlowTableKey, map};
use anyhow::{Context, bail, ensure};
use aya::maps::{HashMap, Map, MapData};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::{
    kube::Binaries,
    lab::{Lab, Namespace, Node, Process},
    wait::wait_for,
};

/// The address of an agent's metrics and health endpoints, in its node's namespace.
const LISTEN: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7962);

/// An agent process on a node, with access to its CLI.
#[derive(Debug)]
pub struct Agent {
    process: Process,
    namespace: Namespace,
    kubeconfig: PathBuf,
    bpffs: PathBuf,
    run_dir: PathBuf,
}

/// The environment that `kubectl exec` finds in an agent's container.
#[derive(Debug, Clone)]
pub(super) struct Container {
    pub(super) namespace: Namespace,
    pub(super) log: PathBuf,
    kubeconfig: PathBuf,
    run_dir: PathBuf,
}

impl Container {
    /// Builds an `announcer` command with the agent's API credentials and control socket.
    pub(super) fn command(&self) -> anyhow::Result<Command> {
        let mut command = command(&self.namespace, Build::Usual)?;
        command.env("KUBECONFIG", &self.kubeconfig).env("ANNOUNCER_RUN_DIR", &self.run_dir);
        Ok(command)
    }
}

/// Which build of announcer runs as an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Build {
    Usual,
    /// A build with the next BPF map layout version. Mark a case that runs it with `Case::upgrades`.
    NextLayout,
    /// A build with the next BPF map layout version, whose agent is killed after it completes the named step of the
    /// datapath upgrade.
    NextLayoutKilled(&'static str),
    /// The normal build, run with a fake wall clock whose offset is controlled by `set_clock`.
    OwnClock,
    /// The release build. Mark a case that runs it with `Case::optimized`.
    Release,
}

/// Sets the wall clock offset of all [`Build::OwnClock`] agents.
pub(crate) fn set_clock(lab: &Lab, seconds_ahead: i64) -> anyhow::Result<()> {
    // Replace the file atomically, because a process may read it at any time.
    let (file, new) = (clock_file(lab), lab.run.directory().join("clock.new"));
    std::fs::write(&new, format!("{seconds_ahead:+}\n"))?;
    Ok(std::fs::rename(new, file)?)
}

fn clock_file(lab: &Lab) -> PathBuf {
    lab.run.directory().join("clock")
}

/// Returns the libfaketime environment variables that give a process its own wall clock.
fn own_clock(lab: &Lab) -> anyhow::Result<[(&'static str, PathBuf); 4]> {
    let program = Binaries::other("faketime").context("faketime is not installed; run `cargo xtask setup`")?;
    let libraries = program.with_file_name("../faketime/usr/lib");
    let systems = std::fs::read_dir(&libraries).with_context(|| libraries.display().to_string())?;
    let library = systems.flatten().map(|system| system.path().join("faketime/libfaketimeMT.so.1"));
    let library = library.into_iter().find(|path| path.is_file()).context("faketime has no library")?;
    if !clock_file(lab).exists() {
        set_clock(lab, 0)?;
    }
    Ok([
        ("LD_PRELOAD", library),
        ("FAKETIME_TIMESTAMP_FILE", clock_file(lab)),
        ("FAKETIME_CACHE_DURATION", "1".into()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into()),
    ])
}

/// Returns the log filter for agents in tests: the default filter, debug logs for datapath upgrades, and the directives
/// in the test process's `ANNOUNCER_LOG`.
pub(crate) fn log_filter() -> String {
    const BASE: &str = "info,announcer::datapath::upgrade=debug";
    match std::env::var("ANNOUNCER_LOG") {
        Ok(directives) => format!("{BASE},{directives}"),
        Err(_) => BASE.to_owned(),
    }
}

/// Returns the path of the agent binary: `ANNOUNCER_BIN` if set, otherwise `announcer` in the test executable's
/// directory.
pub(crate) fn binary() -> anyhow::Result<PathBuf> {
    binary_of(Build::Usual)
}

pub(crate) fn binary_of(build: Build) -> anyhow::Result<PathBuf> {
    let (variable, name) = match build {
        Build::Usual | Build::OwnClock => ("ANNOUNCER_BIN", "announcer"),
        Build::NextLayout | Build::NextLayoutKilled(_) => ("ANNOUNCER_NEXT", "announcer-next"),
        Build::Release => ("ANNOUNCER_RELEASE", "../release/announcer"),
    };
    let path = match std::env::var_os(variable) {
        Some(path) => PathBuf::from(path),
        None => std::env::current_exe()?.with_file_name(name),
    };
    ensure!(path.is_file(), "{} does not exist; run `cargo xtask test lab`, or set {variable}", path.display());
    Ok(path)
}

impl Agent {
    /// Starts an agent with the environment that it would have in its Pod: the ServiceAccount's token, its own bpffs
    /// directory and its own run directory.
    pub fn start(lab: &Lab, node: &Node, kubeconfig: &Path, extra: &[&str]) -> anyhow::Result<Self> {
        Self::start_build(Build::Usual, lab, node, kubeconfig, extra)
    }

    pub(super) fn start_build(
        build: Build,
        lab: &Lab,
        node: &Node,
        kubeconfig: &Path,
        extra: &[&str],
    ) -> anyhow::Result<Self> {
        let mut command = command(&node.namespace, build)?;
        if let Build::NextLayoutKilled(step) = build {
            command.env("ANNOUNCER_KILLED_WHEN", step);
        }
        if build == Build::OwnClock {
            command.envs(own_clock(lab)?);
        }
        Self::start_command(command, lab, node, kubeconfig, extra)
    }

    /// Like [`Self::start`], with a `command` that runs an `announcer` binary in the node's namespace.
    pub fn start_command(
        mut command: Command,
        lab: &Lab,
        node: &Node,
        kubeconfig: &Path,
        extra: &[&str],
    ) -> anyhow::Result<Self> {
        let (bpffs, run_dir) = (lab.bpffs(node), lab.run_dir(node));
        command.env("ANNOUNCER_LOG", log_filter());
        command.arg("agent");
        command.arg("--kubeconfig").arg(kubeconfig);
        command.arg("--run-dir").arg(&run_dir);
        // The caller may override these flags, and repeating a flag is an error.
        if !extra.contains(&"--node-name") {
            command.arg("--node-name").arg(&node.name);
        }
        if !extra.contains(&"--bpffs") {
            command.arg("--bpffs").arg(&bpffs);
        }
        if !extra.contains(&"--listen") {
            command.args(["--listen", &LISTEN.to_string()]);
        }
        if !extra.contains(&"--peer-key-file") {
            command.arg("--peer-key-file").arg(peer_key(lab)?);
        }
        command.args(extra);
        let process = Process::start(lab.run, &format!("agent-{}", node.name), command)?;
        Ok(Self { process, namespace: node.namespace.clone(), kubeconfig: kubeconfig.to_owned(), bpffs, run_dir })
    }

    /// Kills the agent if it is still running and starts `build` in its place.
    pub(super) fn replace(mut self, build: Build, lab: &Lab, node: &Node, extra: &[&str]) -> anyhow::Result<Self> {
        self.process.kill();
        Self::start_build(build, lab, node, &self.kubeconfig, extra)
    }

    /// Opens the node's BPF map of established flows. The agent must use the current BPF map layout version.
    pub fn flows(&self) -> anyhow::Result<HashMap<MapData, FlowTableKey, FlowEntry>> {
        Ok(Map::HashMap(MapData::from_pin(Pins::new(&self.bpffs).map(map::FLOWS))?).try_into()?)
    }

    /// Waits until `/readyz` returns 200.
    pub fn wait_ready(&mut self, limit: Duration) -> anyhow::Result<()> {
        let (namespace, process) = (&self.namespace, &mut self.process);
        wait_for("the agent is ready", limit, || {
            if let Some(status) = process.ended()? {
                bail!("the agent exited ({status})");
            }
            let answer = get(namespace, LISTEN, "/readyz")?;
            ensure!(answer.starts_with("HTTP/1.1 200"), "/readyz: {answer}");
            Ok(true)
        })
        .with_context(|| format!("the agent's log ends: {}", tail(&self.process.log(), 8)))
    }

    /// Returns the response body of `/metrics`.
    pub fn metrics(&self) -> anyhow::Result<String> {
        let answer = get(&self.namespace, LISTEN, "/metrics")?;
        Ok(answer.split_once("\r\n\r\n").context("no body")?.1.to_owned())
    }

    /// Runs `announcer <arguments>` on the node, with this agent's directories.
    pub fn cli(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        self.cli_command(arguments)?.output().context("running announcer")
    }

    /// Builds the command that [`Self::cli`] runs.
    pub fn cli_command(&self, arguments: &[&str]) -> anyhow::Result<Command> {
        let mut command = command(&self.namespace, Build::Usual)?;
        command.args(arguments).arg("--run-dir").arg(&self.run_dir).arg("--bpffs").arg(&self.bpffs);
        Ok(command)
    }

    /// Runs `announcer <arguments>` with the agent's API credentials, like `kubectl exec` in its pod.
    pub fn exec(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        self.container().command()?.args(arguments).output().context("running announcer")
    }

    pub(super) fn container(&self) -> Container {
        Container {
            namespace: self.namespace.clone(),
            log: self.log_path().to_owned(),
            kubeconfig: self.kubeconfig.clone(),
            run_dir: self.run_dir.clone(),
        }
    }

    /// Runs `announcer <arguments>` like [`Self::exec`], but with the file `hosts` mounted at /etc/hosts.
    pub fn exec_with_hosts(&self, hosts: &Path, arguments: &[&str]) -> anyhow::Result<Output> {
        const WITH_HOSTS: &str = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
        let mut command = self.namespace.command("unshare");
        command.args(["--mount", "sh", "-c", WITH_HOSTS]).arg(hosts).arg(binary()?).args(arguments);
        command.env("KUBECONFIG", &self.kubeconfig).env("ANNOUNCER_RUN_DIR", &self.run_dir);
        command.output().context("running announcer with its own /etc/hosts")
    }

    /// Runs a command with `--output json` and parses the output.
    pub fn json(&self, command: &str) -> anyhow::Result<Value> {
        self.json_of(&[command])
    }

    /// Returns the JSON output of `status --node`.
    pub fn node_status(&self) -> anyhow::Result<Value> {
        self.json_of(&["status", "--node"])
    }

    /// Returns the array that `vips` or `services` lists.
    pub fn items(&self, command: &str) -> anyhow::Result<Value> {
        Ok(self.json(command)?["items"].take())
    }

    /// Returns an array with the problem of each finding in `status`.
    pub fn cluster_problems(&self) -> anyhow::Result<Value> {
        let status = self.json("status")?;
        let findings = status["findings"].as_array().context("the status has no findings")?;
        Ok(findings.iter().map(|finding| finding["problem"].clone()).collect())
    }

    /// Like `items("services")`, but fails while a Service's ports on this node are not in the Service's mode yet.
    pub fn reconciled_services(&self) -> anyhow::Result<Value> {
        let services = self.items("services")?;
        for service in services.as_array().context("no list of Services")? {
            let ports = service["local"]["ports"].as_array().context("no list of ports")?;
            let has_dsr_port = ports.iter().any(|port| port["mode"] == "dsr");
            ensure!(has_dsr_port == (service["forwarding"]["mode"] == "dsr"), "the mode is not applied yet: {service}");
        }
        Ok(services)
    }

    fn json_of(&self, command: &[&str]) -> anyhow::Result<Value> {
        let output = self.cli(&[command, &["--output", "json"]].concat())?;
        ensure!(output.status.success(), "announcer {command:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// Returns the node's current problems of one kind, as reported by `announcer status`.
    pub fn problems(&self, kind: ProblemKind) -> anyhow::Result<Vec<Problem>> {
        let problems: Vec<Problem> = serde_json::from_value(self.node_status()?["problems"].take())?;
        Ok(problems.into_iter().filter(|problem| problem.kind == kind).collect())
    }

    /// Whether the node reports a problem of this kind with a message that contains `fact`. For example, `fact` can be
    /// a port number, a flag or the name of a sysctl.
    pub fn has_problem(&self, kind: ProblemKind, fact: &str) -> anyhow::Result<bool> {
        Ok(self.problems(kind)?.iter().any(|problem| problem.message.contains(fact)))
    }

    /// Returns the shell command that runs `announcer <what>` on the node.
    pub fn line(&self, what: &str) -> anyhow::Result<String> {
        Ok(format!("{} {} {what} --run-dir {}", self.enter(), binary()?.display(), self.run_dir.display()))
    }

    /// Returns an `nsenter` prefix for running a shell command on the node. `ip netns exec` is not used because it
    /// would hide the BPF file system.
    #[must_use]
    pub fn enter(&self) -> String {
        format!("nsenter --net=/run/netns/{}", self.namespace.name())
    }

    #[must_use]
    pub fn log_path(&self) -> &Path {
        self.process.log_path()
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Pauses (SIGSTOP) or resumes (SIGCONT) the agent process, to simulate CPU starvation.
    pub fn hold(&self, held: bool) -> anyhow::Result<()> {
        self.process.signal(if held { Signal::SIGSTOP } else { Signal::SIGCONT })
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self, limit: Duration) -> anyhow::Result<ExitStatus> {
        self.process.signal(Signal::SIGTERM)?;
        self.process.wait(limit)
    }

    /// Waits for the process to exit on its own.
    pub fn wait_end(&mut self, limit: Duration) -> anyhow::Result<ExitStatus> {
        self.process.wait(limit)
    }

    pub fn ended(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        self.process.ended()
    }

    #[must_use]
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    #[must_use]
    pub fn log(&self) -> String {
        self.process.log()
    }

    #[must_use]
    pub fn last_line(&self) -> String {
        tail(&self.process.log(), 1)
    }

    #[must_use]
    pub fn bpffs(&self) -> &Path {
        &self.bpffs
    }

    pub(super) fn detach(&mut self) {
        self.process.detach();
    }
}

/// Returns the path of the key that the agents share to sign peer messages, creating the file if necessary.
pub(crate) fn peer_key(lab: &Lab) -> anyhow::Result<PathBuf> {
    let file = lab.run.directory().join("peers.key");
    if !file.exists() {
        let run = lab.run.to_string();
        std::fs::write(&file, format!("{run:-<40}\n")).context("writing the peers' key")?;
    }
    Ok(file)
}

/// Builds an `announcer` command in the namespace, without this process's Kubernetes environment variables.
pub(super) fn command(namespace: &Namespace, build: Build) -> anyhow::Result<Command> {
    let mut command = namespace.command(binary_of(build)?);
    for name in ["KUBECONFIG", "NODE_NAME", "POD_NAMESPACE"] {
        command.env_remove(name);
    }
    Ok(command)
}

fn tail(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Whether an agent runs in the node's namespace and its `/readyz` returns 200.
pub(crate) fn is_ready(node: &Namespace) -> bool {
    get(node, LISTEN, "/readyz").is_ok_and(|answer| answer.starts_with("HTTP/1.1 200"))
}

/// Sends an HTTP GET and returns the raw response, including the status line and headers.
pub(crate) fn get(namespace: &Namespace, at: SocketAddr, path: &str) -> anyhow::Result<String> {
    namespace.run(|| {
        let mut stream = TcpStream::connect_timeout(&at, Duration::from_secs(1)).context("connecting")?;
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    })
}
