//! Executes the host's commands inside a VM that acts as a Kubernetes node in the test lab.

use std::{
    fs::{self, File},
    io,
    net::{SocketAddr, TcpListener, TcpStream},
    os::{fd::OwnedFd, unix::process::CommandExt},
    path::Path,
    process::{Child, Command},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context, ensure};

use super::{ANNOUNCER, runtime};
use crate::{
    support::lab::{self, Namespace, Pod, RunId, node_address, node_mac},
    vm::{netkit, protocol::Order},
};

/// The serial port for the agent's log, which the host saves.
const LOG: &str = "/dev/ttyS2";

/// Interval between checks for the agent's exit.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The pods and the agent that run in this VM.
#[derive(Debug, Default)]
pub(super) struct Node {
    itself: Option<lab::Node>,
    pods: Vec<Pod>,
    /// The BPF links that keep the redirect programs attached to the netkit interfaces.
    redirects: Vec<OwnedFd>,
    agent: Option<Supervised>,
}

/// A child process that is restarted whenever it exits, as a kubelet restarts a container. The process is killed when
/// this value is dropped.
#[derive(Debug)]
struct Supervised(Arc<Mutex<Option<Child>>>);

impl Node {
    /// Executes a command and returns its output.
    pub(super) fn execute(&mut self, order: Order) -> anyhow::Result<String> {
        match order {
            Order::Write { path, content } => write(&path, &content)?,
            Order::Ip(lines) => lab::ip_batch(None, &lines)?,
            Order::Pod { node, number } => {
                let pod = Pod::start_on(run(), self.itself(node)?, number)?;
                self.pods.push(pod);
            }
            Order::NetkitPod { node, number, mode, uplink } => {
                let connect = |link: &str, pod: &Namespace| netkit::connect(link, pod, mode);
                let pod = Pod::start_with(run(), self.itself(node)?, number, connect)?;
                self.redirects.push(netkit::redirect(&pod, mode, &uplink)?);
                self.pods.push(pod);
            }
            Order::Agent { arguments, log } => {
                let mut command = announcer();
                command.args(arguments).env("ANNOUNCER_LOG", log);
                self.start_agent(command)?;
            }
            Order::StopAgent => self.agent = None,
            Order::Contained(container) => {
                self.start_agent(runtime::command(&container)?)?;
                return Ok(self.agent.as_ref().and_then(Supervised::id).context("the agent has exited")?.to_string());
            }
            Order::Read(path) => return fs::read_to_string(&path).with_context(|| path.display().to_string()),
            Order::Programs => {
                let ids: Vec<u32> = aya::programs::loaded_programs().flatten().map(|program| program.id()).collect();
                ensure!(!ids.is_empty(), "the kernel lists no BPF programs");
                return Ok(format!("{ids:?}"));
            }
            Order::Seal => seal()?,
            Order::Announcer(arguments) => return run_announcer(&arguments),
            Order::Relay { from, to } => relay(from, to)?,
            Order::Case(_) | Order::PowerOff => {}
        }
        Ok(String::new())
    }

    /// Returns this VM as lab node `number`.
    fn itself(&mut self, number: u8) -> anyhow::Result<&lab::Node> {
        let node = match self.itself.take() {
            Some(node) => node,
            None => {
                fs::create_dir_all(run().directory())?;
                lab::Node {
                    number,
                    name: format!("n{number}"),
                    namespace: Namespace::own(run(), "node")?,
                    address: node_address(number),
                    mac: node_mac(number),
                }
            }
        };
        Ok(self.itself.insert(node))
    }

    fn start_agent(&mut self, mut command: Command) -> anyhow::Result<()> {
        // Stop the previous agent first.
        self.agent = None;
        let log = File::options().write(true).open(LOG).with_context(|| format!("opening {LOG}"))?;
        command.stdout(log.try_clone()?).stderr(log);
        self.agent = Some(Supervised::start(command).context("starting the agent")?);
        Ok(())
    }
}

impl Supervised {
    fn start(mut command: Command) -> io::Result<Self> {
        let process = Arc::new(Mutex::new(Some(command.spawn()?)));
        let kept = Arc::clone(&process);
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(POLL_INTERVAL);
                let mut process = kept.lock().unwrap_or_else(PoisonError::into_inner);
                let Some(child) = process.as_mut() else { return };
                if matches!(child.try_wait(), Ok(Some(_)))
                    && let Ok(next) = command.spawn()
                {
                    *child = next;
                }
            }
        });
        Ok(Self(process))
    }

    fn id(&self) -> Option<u32> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).as_ref().map(Child::id)
    }
}

impl Drop for Supervised {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.lock().unwrap_or_else(PoisonError::into_inner).take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns the run ID of the pods in this VM.
fn run() -> RunId {
    RunId::new(std::process::id(), 1)
}

/// Builds a command that runs this binary as announcer.
fn announcer() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0(ANNOUNCER);
    command
}

fn run_announcer(arguments: &[String]) -> anyhow::Result<String> {
    let output = announcer().args(arguments).output()?;
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.success(), "{}: {said}{}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(said)
}

fn write(path: &Path, content: &str) -> anyhow::Result<()> {
    let directory = path.parent().context("the path has no parent directory")?;
    fs::create_dir_all(directory).with_context(|| directory.display().to_string())?;
    fs::write(path, content).with_context(|| path.display().to_string())
}

/// Disables kernel module loading and remounts the root file system read-only, as on an immutable OS.
fn seal() -> anyhow::Result<()> {
    write(Path::new("/proc/sys/kernel/modules_disabled"), "1")?;
    runtime::read_only(Path::new("/"))?;
    ensure!(fs::write("/written", "").is_err(), "the root file system is still writable");
    Ok(())
}

/// Starts a background TCP proxy that runs until power-off.
fn relay(from: SocketAddr, to: SocketAddr) -> anyhow::Result<()> {
    let listener = TcpListener::bind(from).with_context(|| format!("listening on {from}"))?;
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || join(&client, to));
        }
    });
    Ok(())
}

/// Copies data in both directions until either side closes.
fn join(client: &TcpStream, to: SocketAddr) -> io::Result<()> {
    let server = TcpStream::connect(to)?;
    std::thread::scope(|scope| {
        for (from, to) in [(client, &server), (&server, client)] {
            scope.spawn(move || {
                let _ = io::copy(&mut &*from, &mut &*to);
                let _ = to.shutdown(std::net::Shutdown::Both);
                let _ = from.shutdown(std::net::Shutdown::Both);
            });
        }
    });
    Ok(())
}
