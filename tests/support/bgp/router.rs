//! Runs Debian's BIRD, FRR and GoBGP as routers that accept the nodes' sessions.

use std::{
    fs,
    io::{Read, Write},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::Context;
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::support::{
    kube::Binaries,
    lab::{Lab, Namespace, Process, vital::VitalProcess},
};

/// The running routing daemons of a test router. Dropping this value stops them. If one dies earlier, the case fails.
#[derive(Debug)]
pub(crate) struct Router {
    daemons: Vec<VitalProcess>,
}

/// Contents of an `/etc/group` file with the groups that FRR needs, so that the host does not have to define them.
const GROUPS: &str = "root:x:0:\nfrr:x:990:\nfrrvty:x:991:root\n";

impl Router {
    /// Starts BIRD with `configuration`.
    pub(crate) fn bird(lab: &Lab, inside: &Namespace, configuration: &str) -> anyhow::Result<Self> {
        let (config, socket) = (bird_file(lab, inside, "conf"), bird_file(lab, inside, "ctl"));
        fs::write(&config, configuration)?;
        let mut command = inside.command(program("bird")?);
        command.args(["-f", "-c"]).arg(config).arg("-s").arg(socket);
        Ok(Self { daemons: vec![start(lab, "bird", command)?] })
    }

    /// Starts GoBGP with `configuration`. It installs no kernel routes; read its table with [`gobgp_table`].
    pub(crate) fn gobgp(lab: &Lab, inside: &Namespace, configuration: &str) -> anyhow::Result<Self> {
        let config = lab.run.directory().join("gobgp.toml");
        fs::write(&config, configuration)?;
        let mut command = inside.command(program("gobgpd")?);
        command.args(["-t", "toml", "-f"]).arg(config);
        Ok(Self { daemons: vec![start(lab, "gobgpd", command)?] })
    }

    /// Starts FRR's zebra, bfdd and bgpd, using `configuration` as the bgpd configuration.
    pub(crate) fn frr(lab: &Lab, inside: &Namespace, configuration: &str) -> anyhow::Result<Self> {
        let directory = lab.run.directory().join("frr");
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("group"), GROUPS)?;
        fs::write(directory.join("zebra"), "hostname router\n")?;
        fs::write(directory.join("bfdd"), "hostname router\n")?;
        fs::write(directory.join("bgpd"), configuration)?;
        let mut daemons = Vec::new();
        for daemon in ["zebra", "bfdd", "bgpd"] {
            daemons.push(start(lab, daemon, frr_daemon(inside, &directory, daemon)?)?);
            if daemon == "zebra" {
                let socket = directory.join("zserv.api");
                crate::support::wait::wait_for("zebra listens", Duration::from_secs(10), || Ok(socket.exists()))?;
            }
        }
        Ok(Self { daemons })
    }

    /// Gives the daemons real-time priority, so that load on the test host does not delay them.
    pub(crate) fn undisturbed(self) -> anyhow::Result<Self> {
        for daemon in &self.daemons {
            let mut command = Command::new("chrt");
            command.args(["--all-tasks", "--fifo", "--pid", "1", &daemon.0.id().to_string()]);
            let output = command.output().context("running chrt")?;
            anyhow::ensure!(output.status.success(), "chrt: {}", String::from_utf8_lossy(&output.stderr));
        }
        Ok(self)
    }

    /// Pauses the routing daemons for the duration `time`, and runs the closure `meanwhile` during the pause.
    pub(crate) fn while_paused<T>(
        &self,
        time: Duration,
        meanwhile: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let signal = |signal| self.daemons.iter().try_for_each(|daemon| daemon.0.signal(signal));
        signal(Signal::SIGSTOP)?;
        std::thread::scope(|scope| {
            scope.spawn(|| {
                std::thread::sleep(time);
                signal(Signal::SIGCONT)
            });
            meanwhile()
        })
    }

    /// Runs a `birdc` command and returns its output.
    pub(crate) fn query_bird(lab: &Lab, inside: &Namespace, query: &str) -> anyhow::Result<String> {
        let mut command = Command::new(program("birdc")?);
        command.arg("-s").arg(bird_file(lab, inside, "ctl")).args(query.split(' '));
        Ok(String::from_utf8(command.output()?.stdout)?)
    }

    /// Runs a command on an FRR daemon's vty socket and returns its output. Avoids `vtysh`, which needs PAM.
    fn query_frr(lab: &Lab, daemon: &str, query: &str) -> anyhow::Result<String> {
        /// Length of the response trailer: three zero bytes and a status.
        const END: usize = 4;
        let mut stream = UnixStream::connect(lab.run.directory().join("frr").join(format!("{daemon}.vty")))?;
        stream.set_read_timeout(Some(Duration::from_secs(10)))?;
        let mut answer = Vec::new();
        for line in ["enable", query] {
            answer.clear();
            stream.write_all(line.as_bytes())?;
            stream.write_all(&[0])?;
            while !answer.len().checked_sub(END).is_some_and(|at| answer[at..].starts_with(&[0; END - 1])) {
                let mut part = [0; 4_096];
                let len = stream.read(&mut part)?;
                anyhow::ensure!(len > 0, "{daemon} closed the vty connection");
                answer.extend_from_slice(&part[..len]);
            }
            answer.truncate(answer.len() - END);
        }
        Ok(String::from_utf8(answer)?)
    }

    /// Returns the graceful restart state (RFC 4724) that FRR holds for each node.
    ///
    /// Each entry has the restart time in seconds, and whether FRR received the End-of-RIB marker for both IP families.
    pub(crate) fn restarts_known_to_frr(lab: &Lab) -> anyhow::Result<Vec<(u64, bool)>> {
        let answer = Self::query_frr(lab, "bgpd", "show bgp neighbors json")?;
        let neighbors: Value =
            serde_json::from_str(&answer).with_context(|| format!("cannot parse bgpd's output: {answer}"))?;
        let nodes = neighbors.as_object().into_iter().flat_map(|all| all.values());
        let restarts = nodes.filter(|node| node["bgpState"] == "Established").map(|node| {
            let restart = &node["gracefulRestartInfo"];
            let has_ended = |family: &str| restart["endOfRibRecv"][family] == true;
            let seconds = restart["timers"]["receivedRestartTimer"].as_u64().unwrap_or_default();
            (seconds, has_ended("ipv4Unicast") && has_ended("ipv6Unicast"))
        });
        Ok(restarts.collect())
    }

    /// Returns the number of FRR's BFD sessions that are Up.
    pub(crate) fn bfd_sessions_of_frr(lab: &Lab) -> anyhow::Result<usize> {
        let answer = Self::query_frr(lab, "bfdd", "show bfd peers json")?;
        let peers: Vec<Value> =
            serde_json::from_str(&answer).with_context(|| format!("cannot parse bfdd's output: {answer}"))?;
        Ok(peers.iter().filter(|peer| peer["status"] == "up").count())
    }

    /// Returns how many times FRR's sessions went down, as `[BGP, BFD]`. The BFD count omits sessions that FRR removed
    /// together with their BGP session.
    pub(crate) fn lost_by_frr(lab: &Lab) -> anyhow::Result<[u64; 2]> {
        let run_query = |daemon, query| {
            let answer = Self::query_frr(lab, daemon, query)?;
            serde_json::from_str::<Value>(&answer).with_context(|| format!("cannot parse {daemon}'s output: {answer}"))
        };
        let (bgp, bfd) = (
            run_query("bgpd", "show bgp ipv4 unicast summary json")?,
            run_query("bfdd", "show bfd peers counters json")?,
        );
        let neighbors = bgp["peers"].as_object().into_iter().flat_map(|peers| peers.values());
        let peers = bfd.as_array().into_iter().flatten();
        Ok([
            neighbors.filter_map(|peer| peer["connectionsDropped"].as_u64()).sum(),
            peers.filter_map(|peer| peer["session-down"].as_u64()).sum(),
        ])
    }

    /// Stops FRR's bgpd and leaves the other daemons running.
    pub(crate) fn stop_bgp_daemon(&mut self) {
        drop(self.daemons.pop());
    }

    /// Restarts FRR's bgpd after it was stopped.
    pub(crate) fn restart_bgpd(&mut self, lab: &Lab, inside: &Namespace) -> anyhow::Result<()> {
        let directory = lab.run.directory().join("frr");
        self.daemons.push(start(lab, "bgpd", frr_daemon(inside, &directory, "bgpd")?)?);
        Ok(())
    }
}

fn start(lab: &Lab, name: &str, command: Command) -> anyhow::Result<VitalProcess> {
    Process::start(lab.run, name, command).map(VitalProcess::new)
}

/// Returns GoBGP's routes for an address family as JSON, keyed by prefix.
pub(crate) fn gobgp_table(inside: &Namespace, family: &str) -> anyhow::Result<Value> {
    let output = inside.command(program("gobgp")?).args(["global", "rib", "-j", "-a", family]).output()?;
    Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
}

/// Returns the path of the configuration file or control socket for the BIRD instance in namespace `inside`.
fn bird_file(lab: &Lab, inside: &Namespace, extension: &str) -> PathBuf {
    lab.run.directory().join(format!("bird-{}.{extension}", inside.name()))
}

fn program(name: &str) -> anyhow::Result<PathBuf> {
    Binaries::other(name).with_context(|| format!("{name} not found; run `cargo xtask setup`"))
}

/// Returns a command that runs `daemon` in a private mount namespace where FRR's groups exist.
fn frr_daemon(inside: &Namespace, directory: &Path, daemon: &str) -> anyhow::Result<Command> {
    const SCRIPT: &str = r#"mount --bind "$0/group" /etc/group && exec "$@""#;
    let mut command = inside.command("unshare");
    command.args(["--mount", "sh", "-c", SCRIPT]).arg(directory).arg(program(daemon)?);
    command.args(["-u", "root", "-g", "root", "-P", "0", "--log", "stdout"]);
    command.arg("-z").arg(directory.join("zserv.api")).arg("--vty_socket").arg(directory);
    command.arg("-i").arg(directory.join(format!("{daemon}.pid"))).arg("-f").arg(directory.join(daemon));
    if daemon == "bfdd" && bfdd_has_control_socket()? {
        command.arg("--bfdctl").arg(directory.join("bfdd.sock"));
    }
    Ok(command)
}

/// Returns whether bfdd opens a control socket, which must not replace that of a bfdd on the host. FRR 8 of Debian 12
/// opens one. FRR 10 of Debian 13 does not, and rejects the option for its path.
fn bfdd_has_control_socket() -> anyhow::Result<bool> {
    let help = Command::new(program("bfdd")?).arg("--help").output().context("running bfdd")?;
    Ok(String::from_utf8_lossy(&help.stdout).contains("--bfdctl"))
}
