use std::{
    fs::File,
    os::{fd::AsFd, unix::process::CommandExt},
    process::{Command, Output},
    sync::Arc,
    thread::JoinHandle,
};

use anyhow::{Context, bail};
use nix::{
    sched::{CloneFlags, setns},
    sys::statfs::{NSFS_MAGIC, fstatfs},
};

use super::RunId;

/// A lab network namespace. It exists until the lab's cleanup deletes it.
#[derive(Debug, Clone)]
pub struct Namespace {
    name: String,
    file: Arc<File>,
}

impl Namespace {
    /// Creates a network namespace for each name in `parts`, with its loopback interface up.
    pub fn create(run: RunId, parts: &[&str]) -> anyhow::Result<Vec<Self>> {
        let add: Vec<String> = parts.iter().map(|p| format!("netns add {}", run.namespace(p))).collect();
        ip_batch(None, &add)?;
        parts
            .iter()
            .map(|part| {
                let name = run.namespace(part);
                let path = format!("/run/netns/{name}");
                let file = File::open(&path).with_context(|| format!("opening {path}"))?;
                let namespace = Self { name, file: Arc::new(file) };
                namespace.ip(&["link set lo up".to_owned()])?;
                // The lab's addresses are unique, so skip the one-second duplicate address detection.
                namespace.sysctl("ipv6/conf/default/accept_dad", "0")?;
                // A new namespace inherits the host's reverse path filter, which Ubuntu and Debian 13 enable.
                for link in ["all", "default", "lo"] {
                    namespace.sysctl(&format!("ipv4/conf/{link}/rp_filter"), "0")?;
                }
                Ok(namespace)
            })
            .collect()
    }

    /// Registers this process's own network namespace as the test run's namespace `part`, so that `ip` commands can
    /// refer to it by name.
    pub fn own(run: RunId, part: &str) -> anyhow::Result<Self> {
        let name = run.namespace(part);
        ip_batch(None, &[format!("netns attach {name} {}", std::process::id())])?;
        let file = File::open("/proc/self/ns/net").context("opening this process's network namespace")?;
        Ok(Self { name, file: Arc::new(file) })
    }

    /// Opens the test run's network namespace named `part`, if it exists.
    #[must_use]
    pub fn find(run: RunId, part: &str) -> Option<Self> {
        let name = run.namespace(part);
        let file = File::open(format!("/run/netns/{name}")).ok()?;
        // While `ip` adds or deletes a namespace, the path is an ordinary file.
        (fstatfs(&file).ok()?.filesystem_type() == NSFS_MAGIC).then(|| Self { name, file: Arc::new(file) })
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Runs `f` on a thread in this namespace. Sockets that it opens belong to the namespace.
    pub fn run<T: Send>(&self, f: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                self.enter();
                f()
            });
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Runs `f` on a background thread in this namespace.
    pub fn spawn<T: Send + 'static>(&self, f: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        let namespace = self.clone();
        std::thread::spawn(move || {
            namespace.enter();
            f()
        })
    }

    /// Builds a command that runs in this network namespace.
    ///
    /// Unlike `ip netns exec`, the command does not remount /sys. As a result, bpffs stays visible, and /sys/class/net
    /// shows the host's interfaces.
    #[must_use]
    pub fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        let file = Arc::clone(&self.file);
        // SAFETY: setns is async-signal-safe, changes only the new process, and its descriptor lives in the closure.
        unsafe { command.pre_exec(move || Ok(setns(file.as_fd(), CloneFlags::CLONE_NEWNET)?)) };
        command
    }

    /// Runs a command line, split at whitespace, and waits for it to exit.
    pub fn output(&self, line: &str) -> anyhow::Result<Output> {
        let mut words = line.split_whitespace();
        let program = words.next().context("an empty command line")?;
        self.command(program).args(words).output().with_context(|| format!("running {line} in {}", self.name))
    }

    /// Runs a command line and returns its standard output. If it fails, the error includes its standard error.
    pub fn text(&self, line: &str) -> anyhow::Result<String> {
        let output = self.output(line)?;
        if !output.status.success() {
            bail!("{line} in {}: {}: {}", self.name, output.status, String::from_utf8_lossy(&output.stderr).trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs `ip` commands (without the leading `ip`) in one process.
    pub fn ip(&self, lines: &[String]) -> anyhow::Result<()> {
        ip_batch(Some(&self.name), lines)
    }

    /// Writes a sysctl given by its path below /proc/sys/net.
    pub fn sysctl(&self, path: &str, value: &str) -> anyhow::Result<()> {
        let path = format!("/proc/sys/net/{path}");
        self.run(|| std::fs::write(&path, value)).with_context(|| format!("writing {value} to {path} in {}", self.name))
    }

    /// Moves the calling thread into this namespace permanently.
    fn enter(&self) {
        if let Err(error) = setns(self.file.as_fd(), CloneFlags::CLONE_NEWNET) {
            panic!("entering namespace {}: {error}", self.name);
        }
    }
}

/// Runs commands with `ip -batch`, which stops at the first failure.
pub(crate) fn ip_batch(namespace: Option<&str>, lines: &[String]) -> anyhow::Result<()> {
    let file = tempfile::NamedTempFile::new().context("a file for ip -batch")?;
    std::fs::write(file.path(), lines.join("\n") + "\n")?;
    let mut command = Command::new("ip");
    if let Some(namespace) = namespace {
        command.args(["-n", namespace]);
    }
    let output = command.arg("-batch").arg(file.path()).output().context("running ip (package iproute2)")?;
    if !output.status.success() {
        bail!(
            "ip -batch in {}: {}\n{}",
            namespace.unwrap_or("the machine"),
            String::from_utf8_lossy(&output.stderr).trim(),
            lines.join("\n")
        );
    }
    Ok(())
}
