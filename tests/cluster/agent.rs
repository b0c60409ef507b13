use std::{
    io::{Read, Write},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Output},
    time::Duration,
};

use announcer::datapath::Pins;
use announcer_ebpf::abi::{FlowEntry, FlowTableKey, map};
use anyhow::{Context, bail, ensure};
use aya::maps::{HashMap, Map, MapData};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::{
    kube::Binaries,
    lab::{Lab, Namespace, Node, Process},
    wait::wait_for,
};

/// Where an agent's metrics and health are, in its node's namespace.
const LISTEN: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7962);

/// An agent's process on a node, and its command line.
#[derive(Debug)]
pub struct Agent {
    process: Process,
    namespace: Namespace,
    kubeconfig: PathBuf,
    bpffs: PathBuf,
    run_dir: PathBuf,
}

/// Which build of announcer runs as an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Build {
    Usual,
    /// The same with another layout of its maps.
    NextLayout,
    /// The same, killed while it takes over from the other: when this step is done.
    NextLayoutKilled(&'static str),
    /// The usual one, by whose wall clock it is later by the seconds that [`set_clock`] was given.
    OwnClock,
}

/// Makes the wall clocks of all agents of [`Build::OwnClock`] jump.
pub(crate) fn set_clock(lab: &Lab, seconds_ahead: i64) -> anyhow::Result<()> {
    // In one step: a process may read the file at any time.
    let (file, new) = (clock_file(lab), lab.run.directory().join("clock.new"));
    std::fs::write(&new, format!("{seconds_ahead:+}\n"))?;
    Ok(std::fs::rename(new, file)?)
}

fn clock_file(lab: &Lab) -> PathBuf {
    lab.run.directory().join("clock")
}

/// What gives a process a wall clock of its own.
fn own_clock(lab: &Lab) -> anyhow::Result<[(&'static str, PathBuf); 4]> {
    let program = Binaries::other("faketime").context("there is no faketime: `cargo xtask setup` unpacks it")?;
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

/// What the lab's agents log: as ever, and the steps of an upgrade.
pub(crate) const LOG: &str = "info,kube_client::client::builder=off,announcer::datapath::upgrade=debug";

/// The agent's binary: `ANNOUNCER_BIN`, else beside this program.
pub(crate) fn binary() -> anyhow::Result<PathBuf> {
    binary_of(Build::Usual)
}

pub(crate) fn binary_of(build: Build) -> anyhow::Result<PathBuf> {
    let (variable, name) = match build {
        Build::Usual | Build::OwnClock => ("ANNOUNCER_BIN", "announcer"),
        Build::NextLayout | Build::NextLayoutKilled(_) => ("ANNOUNCER_NEXT", "announcer-next"),
    };
    let path = match std::env::var_os(variable) {
        Some(path) => PathBuf::from(path),
        None => std::env::current_exe()?.with_file_name(name),
    };
    ensure!(path.is_file(), "there is no {}: run `cargo xtask test lab`, or set {variable}", path.display());
    Ok(path)
}

impl Agent {
    /// Starts an agent as its Pod would: the ServiceAccount's token, pins and run directory of its own.
    pub fn start(lab: &Lab, node: &Node, kubeconfig: &Path, extra: &[&str]) -> anyhow::Result<Self> {
        Self::start_build(Build::Usual, lab, node, kubeconfig, extra)
    }

    fn start_build(build: Build, lab: &Lab, node: &Node, kubeconfig: &Path, extra: &[&str]) -> anyhow::Result<Self> {
        let (bpffs, run_dir) = (lab.bpffs(node), lab.run_dir(node));
        let mut command = command(&node.namespace, build)?;
        command.env("ANNOUNCER_LOG", LOG);
        if let Build::NextLayoutKilled(step) = build {
            command.env("ANNOUNCER_KILLED_WHEN", step);
        }
        if build == Build::OwnClock {
            command.envs(own_clock(lab)?);
        }
        command.arg("agent");
        command.arg("--kubeconfig").arg(kubeconfig);
        command.arg("--run-dir").arg(&run_dir);
        // These may be given otherwise; a flag twice would be an error.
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

    /// Ends what is left of the process and starts it again.
    pub(super) fn restart(self, lab: &Lab, node: &Node, extra: &[&str]) -> anyhow::Result<Self> {
        self.replace(Build::Usual, lab, node, extra)
    }

    /// The same with another build.
    pub(super) fn replace(mut self, build: Build, lab: &Lab, node: &Node, extra: &[&str]) -> anyhow::Result<Self> {
        self.process.kill();
        Self::start_build(build, lab, node, &self.kubeconfig, extra)
    }

    /// The node's table of established flows. The agent must be of the usual build.
    pub fn flows(&self) -> anyhow::Result<HashMap<MapData, FlowTableKey, FlowEntry>> {
        Ok(Map::HashMap(MapData::from_pin(Pins::new(&self.bpffs).map(map::FLOWS))?).try_into()?)
    }

    /// Waits until `/readyz` says so.
    pub fn wait_ready(&mut self, limit: Duration) -> anyhow::Result<()> {
        let (namespace, process) = (&self.namespace, &mut self.process);
        wait_for("the agent is ready", limit, || {
            if let Some(status) = process.ended()? {
                bail!("it ended ({status})");
            }
            let answer = get(namespace, LISTEN, "/readyz")?;
            ensure!(answer.starts_with("HTTP/1.1 200"), "/readyz: {answer}");
            Ok(true)
        })
        .with_context(|| format!("the agent's log ends: {}", tail(&self.process.log(), 8)))
    }

    /// The body of `/metrics`.
    pub fn metrics(&self) -> anyhow::Result<String> {
        let answer = get(&self.namespace, LISTEN, "/metrics")?;
        Ok(answer.split_once("\r\n\r\n").context("no body")?.1.to_owned())
    }

    /// Runs `announcer <arguments>` on the node, with this agent's directories.
    pub fn cli(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = command(&self.namespace, Build::Usual)?;
        command.args(arguments).arg("--run-dir").arg(&self.run_dir).arg("--bpffs").arg(&self.bpffs);
        command.output().context("running announcer")
    }

    /// Runs `announcer <arguments>` as `kubectl exec` does in the agent's pod: with its rights at the API server.
    pub fn exec(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = command(&self.namespace, Build::Usual)?;
        command.args(arguments).env("KUBECONFIG", &self.kubeconfig).env("ANNOUNCER_RUN_DIR", &self.run_dir);
        command.output().context("running announcer")
    }

    /// The same on a machine that has this file as /etc/hosts.
    pub fn exec_with_hosts(&self, hosts: &Path, arguments: &[&str]) -> anyhow::Result<Output> {
        const WITH_HOSTS: &str = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
        let mut command = self.namespace.command("unshare");
        command.args(["--mount", "sh", "-c", WITH_HOSTS]).arg(hosts).arg(binary()?).args(arguments);
        command.env("KUBECONFIG", &self.kubeconfig).env("ANNOUNCER_RUN_DIR", &self.run_dir);
        command.output().context("running announcer with its own /etc/hosts")
    }

    /// The same as [`Self::cli`] with `--output json`, parsed.
    pub fn json(&self, command: &str) -> anyhow::Result<Value> {
        let output = self.cli(&[command, "--output", "json"])?;
        ensure!(output.status.success(), "announcer {command}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    /// The command line by which a person runs `announcer <what>` on the node.
    pub fn line(&self, what: &str) -> anyhow::Result<String> {
        Ok(format!("{} {} {what} --run-dir {}", self.enter(), binary()?.display(), self.run_dir.display()))
    }

    /// What a person types before a command to run it on the node. (`ip netns exec` would hide the BPF file system.)
    #[must_use]
    pub fn enter(&self) -> String {
        format!("nsenter --net=/run/netns/{}", self.namespace.name())
    }

    #[must_use]
    pub fn log_path(&self) -> &Path {
        self.process.log_path()
    }

    /// SIGKILL; the process is gone when this returns.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Holds the process up, as a debugger or a starved node would, or lets it go on.
    pub fn hold(&self, held: bool) -> anyhow::Result<()> {
        self.process.signal(if held { Signal::SIGSTOP } else { Signal::SIGCONT })
    }

    /// SIGTERM, and waits for its end.
    pub fn terminate(&mut self, limit: Duration) -> anyhow::Result<ExitStatus> {
        self.process.signal(Signal::SIGTERM)?;
        self.process.wait(limit)
    }

    /// Waits for its end without doing anything to it.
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

/// The key of all agents of a lab.
pub(crate) fn peer_key(lab: &Lab) -> anyhow::Result<PathBuf> {
    let file = lab.run.directory().join("peers.key");
    if !file.exists() {
        let run = lab.run.to_string();
        std::fs::write(&file, format!("{run:-<40}\n")).context("writing the peers' key")?;
    }
    Ok(file)
}

/// `announcer` in the namespace, without settings of this process's own environment.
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

/// A GET by hand: status line, head and body.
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
