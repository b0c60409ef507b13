use std::{
    fs::{self, File},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    time::Duration,
};

use anyhow::Context;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{RunId, reaper};
use crate::support::wait::wait_until;

/// A lab process that logs to a file. It is killed on drop.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
    /// Whether the process keeps running after this value is dropped, so that the test environment can be inspected
    /// later.
    detached: bool,
}

impl Process {
    /// Starts `command`; its output is appended to `<name>.log` in the run's directory.
    pub fn start(run: RunId, name: &str, mut command: Command) -> anyhow::Result<Self> {
        let log = run.directory().join(format!("{name}.log"));
        let file = File::options().create(true).append(true).open(&log).with_context(|| log.display().to_string())?;
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        // SAFETY: setsid is async-signal-safe and touches only the new process. Signals to a case's group (an interrupt
        // at the terminal) then reach it only through the lab's own clean-up.
        unsafe { command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?)) };
        let child =
            command.spawn().with_context(|| format!("starting {name} ({})", command.get_program().display()))?;
        reaper::record_process(run, child.id()).context("recording a process")?;
        Ok(Self { name: name.to_owned(), child, log, detached: false })
    }

    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.child.id())?);
        kill(pid, signal).with_context(|| format!("sending {signal} to {}", self.name))
    }

    /// Returns the exit status, if the process has exited.
    pub fn ended(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Waits for the process to exit.
    pub fn wait(&mut self, limit: Duration) -> anyhow::Result<ExitStatus> {
        let name = self.name.clone();
        wait_until(&format!("{name} exits"), limit, || Ok(self.child.try_wait()?))
    }

    /// Sends SIGKILL and reaps the process.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Returns the process's complete output.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Returns the last `lines` lines of the process's output.
    #[must_use]
    pub fn log_end(&self, lines: usize) -> String {
        let log = self.log();
        let all: Vec<&str> = log.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    #[must_use]
    pub fn log_path(&self) -> &Path {
        &self.log
    }

    /// Keeps the process running after this value is dropped.
    pub fn detach(&mut self) {
        self.detached = true;
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if !self.detached {
            self.kill();
        }
    }
}
