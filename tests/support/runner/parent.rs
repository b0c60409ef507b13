use std::{
    cmp::Reverse,
    collections::VecDeque,
    fs,
    io::{BufRead, BufReader},
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::process::CommandExt,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use anyhow::{Context, bail};
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};

use super::{
    Case, Inputs, Suite,
    child::{REPORT_FD, log_name, read_report},
    slots::{CpuSample, Slots},
    stalls::StallMonitor,
    without_tcx,
};
use crate::support::{
    lab::{RunId, logs, reaper},
    sudo_user,
};

/// Number of log lines to print for a failed case. The full log is kept.
const TAIL_LINES: usize = 60;
/// A case is killed after this multiple of its limit. The limit only ends a hang, and must not fail a case that shares
/// the machine with other work.
const LOAD_FACTOR: u32 = 3;

/// Options of `announcer-tests run`.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Run only this suite. By default, all suites run.
    pub suite: Option<Suite>,
    /// Run only cases whose name contains this text. Repeat the flag to match any of several.
    #[arg(long)]
    pub filter: Vec<String>,
    /// Run only the cases that `cargo xtask test` runs without --all.
    #[arg(long, conflicts_with = "long")]
    pub quick: bool,
    /// Include the cases that take minutes.
    #[arg(long)]
    pub long: bool,
    /// Run only the cases that need the binary announcer-next.
    #[arg(long)]
    pub only_upgrades: bool,
    /// Run only the cases that need the release build of the agent.
    #[arg(long)]
    pub only_optimized: bool,
    /// List the cases without running them.
    #[arg(long)]
    pub list: bool,
    /// Keep all logs, and the labs of failed cases.
    #[arg(long)]
    pub keep: bool,
    /// Make the kernel refuse tcx links, as Linux before 6.6 does.
    #[arg(long)]
    pub without_tcx: bool,
    /// Run everything this many times.
    #[arg(long, default_value_t = 1)]
    pub repeat: u32,
    /// Maximum number of concurrent cases; a case with VMs or kubelets counts as two. Default: two per CPU, limited by
    /// available memory. With --long, the default rises to three per CPU while the CPUs have idle time
    #[arg(long)]
    pub jobs: Option<usize>,
    #[command(flatten)]
    pub inputs: Inputs,
}

/// The cases that one child process runs: a group, or a single case.
struct Unit {
    names: VecDeque<String>,
    alone: bool,
    /// Number of job slots that the child process occupies. `--jobs` sets the total number of slots.
    weight: usize,
    /// Sum of the time limits of the unit's cases.
    limit: Duration,
}

struct Running {
    unit: Unit,
    run: RunId,
    child: Child,
    /// Start time of the current test case. Before the first case starts, this is the start time of the child process.
    since: Instant,
    /// The runner's longest scheduling delay during the current test case.
    longest_delay: Duration,
    limit: Duration,
    timed_out: bool,
    /// Whether the child reported a failure, after which it exits without running the rest of its group.
    failed: bool,
}

enum Event {
    Line(u32, String),
    End(u32),
}

#[derive(Default)]
struct Tally {
    passed: u32,
    failed: u32,
    skipped: u32,
}

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

extern "C" fn on_interrupt(_: i32) {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

/// Runs the cases that `options` select. Returns whether none failed.
pub fn run(registry: Vec<Case>, options: &Options) -> anyhow::Result<bool> {
    let mut seen = std::collections::BTreeSet::new();
    if let Some(twice) = registry.iter().find(|c| !seen.insert(&c.name)) {
        bail!("two cases are named {:?}", twice.name);
    }
    let selected: Vec<&Case> = registry
        .iter()
        .filter(|c| {
            options.suite.is_none_or(|suite| suite == c.suite || Some(suite) == c.also_in) && (options.long || !c.long)
        })
        .filter(|c| options.filter.is_empty() || options.filter.iter().any(|f| c.name.contains(f)))
        .filter(|c| c.quick || !options.quick)
        .filter(|c| c.upgrades || !options.only_upgrades)
        .filter(|c| c.optimized || !options.only_optimized)
        .collect();
    if options.list {
        for case in &selected {
            println!("{} {}", case.suite, case.name);
        }
        return Ok(true);
    }
    let action = SigAction::new(SigHandler::Handler(on_interrupt), SaFlags::empty(), SigSet::empty());
    for signal in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
        // SAFETY: the handler only stores to an atomic.
        unsafe { sigaction(signal, &action) }.context("installing the interrupt handler")?;
    }
    if options.without_tcx {
        without_tcx::install()?;
    }
    reaper::remove_stale();
    // The name is unpredictable, so that no other user can prepare a directory for root to write to.
    let logs = tempfile::TempDir::with_prefix("announcer-tests-").context("creating the log directory")?.keep();
    let mut runner = Runner {
        registry: &registry,
        options,
        logs,
        queue: units(&selected, options.repeat),
        running: Vec::new(),
        next: 0,
        tally: Tally::default(),
        slots: Slots::new(options.jobs, options.long),
        stalls: StallMonitor::start(),
    };
    let begun = Instant::now();
    let result = runner.work();
    runner.stop_all();
    let transferred = sudo_user::transfer(&runner.logs);
    result.and(transferred)?;
    let Tally { passed, failed, skipped } = runner.tally;
    println!("\n{:.0} s", begun.elapsed().as_secs_f64());
    if failed == 0 && !options.keep {
        let _ = fs::remove_dir_all(&runner.logs);
    } else {
        println!("logs: {}", runner.logs.display());
    }
    println!("{passed} passed, {failed} failed, {skipped} skipped");
    Ok(failed == 0)
}

/// Groups the cases into one [`Unit`] per child process. The units with the longest time limits come first, to minimize
/// the total run time. Units that must run exclusively come last.
fn units(selected: &[&Case], repeat: u32) -> VecDeque<Unit> {
    let mut all = VecDeque::new();
    for _ in 0..repeat {
        let mut round: Vec<(Option<&str>, Unit)> = Vec::new();
        for case in selected {
            let group = case.group;
            match round.iter_mut().find(|(g, u)| group.is_some() && *g == group && u.alone == case.alone) {
                Some((_, unit)) => {
                    unit.names.push_back(case.name.clone());
                    unit.limit += case.limit;
                }
                None => {
                    let weight = if matches!(case.suite, Suite::Packets | Suite::Lab | Suite::Chaos | Suite::Networks) {
                        1
                    } else {
                        2
                    };
                    let names = [case.name.clone()].into();
                    round.push((group, Unit { names, alone: case.alone, weight, limit: case.limit }));
                }
            }
        }
        round.sort_by_key(|(_, unit)| (unit.alone, Reverse(unit.limit)));
        all.extend(round.into_iter().map(|(_, unit)| unit));
    }
    all
}

struct Runner<'a> {
    registry: &'a [Case],
    options: &'a Options,
    logs: PathBuf,
    queue: VecDeque<Unit>,
    running: Vec<Running>,
    next: u32,
    tally: Tally,
    slots: Slots,
    stalls: StallMonitor,
}

impl Runner<'_> {
    fn work(&mut self) -> anyhow::Result<()> {
        let (events, inbox) = mpsc::channel();
        while !(self.queue.is_empty() && self.running.is_empty()) {
            if INTERRUPTED.load(Ordering::Relaxed) {
                bail!("interrupted; killed all cases and removed their labs");
            }
            self.slots.record_sample(CpuSample::read()?);
            self.start_more(&events)?;
            let event = inbox.recv_timeout(Duration::from_millis(200));
            self.record_delay();
            match event {
                Ok(Event::Line(id, line)) => self.handle_report(id, &line),
                Ok(Event::End(id)) => self.end(id),
                Err(_) => {}
            }
            self.enforce_limits();
        }
        Ok(())
    }

    fn record_delay(&mut self) {
        let delay = self.stalls.take_longest_delay();
        for running in &mut self.running {
            running.longest_delay = running.longest_delay.max(delay);
        }
    }

    fn start_more(&mut self, events: &mpsc::Sender<Event>) -> anyhow::Result<()> {
        loop {
            let Some(unit) = self.queue.front() else { return Ok(()) };
            let alone_now = self.running.iter().any(|r| r.unit.alone);
            let taken: usize = self.running.iter().map(|running| running.unit.weight).sum();
            let is_full = taken + unit.weight > self.slots.limit() || alone_now || unit.alone;
            if is_full && !self.running.is_empty() {
                return Ok(());
            }
            if let Some(unit) = self.queue.pop_front() {
                self.start(unit, events)?;
            }
        }
    }

    fn start(&mut self, unit: Unit, events: &mpsc::Sender<Event>) -> anyhow::Result<()> {
        self.slots.record_start();
        self.next += 1;
        let id = self.next;
        let run = RunId::new(std::process::id(), id);
        let (read, write) = nix::unistd::pipe2(nix::fcntl::OFlag::O_CLOEXEC).context("pipe for a case's reports")?;
        let child = spawn_child(&run, &unit, self.options, &self.logs, &write)?;
        drop(write);
        let events = events.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(fs::File::from(read)).lines().map_while(Result::ok) {
                let _ = events.send(Event::Line(id, line));
            }
            let _ = events.send(Event::End(id));
        });
        let limit = unit.names.front().map_or(Duration::ZERO, |n| self.limit_of(n));
        self.running.push(Running {
            unit,
            run,
            child,
            since: Instant::now(),
            longest_delay: Duration::ZERO,
            limit,
            timed_out: false,
            failed: false,
        });
        Ok(())
    }

    fn limit_of(&self, name: &str) -> Duration {
        self.registry.iter().find(|c| c.name == name).map_or(Duration::from_secs(60), |c| c.limit) * LOAD_FACTOR
    }

    fn position(&self, id: u32) -> Option<usize> {
        self.running.iter().position(|r| r.run.number() == id)
    }

    fn handle_report(&mut self, id: u32, line: &str) {
        let Some(at) = self.position(id) else { return };
        let (verb, name, text) = read_report(line);
        if verb == "start" {
            let limit = self.limit_of(name);
            let running = &mut self.running[at];
            running.since = Instant::now();
            running.limit = limit;
            return;
        }
        self.verdict(at, verb, name, text);
    }

    fn verdict(&mut self, at: usize, verb: &str, name: &str, text: &str) {
        let running = &mut self.running[at];
        running.unit.names.pop_front();
        let seconds = running.since.elapsed().as_secs_f64();
        running.since = Instant::now();
        let delay = std::mem::take(&mut running.longest_delay).as_secs_f64();
        let log = self.logs.join(log_name(&running.run, name));
        match verb {
            "pass" => {
                self.tally.passed += 1;
                let notes = if text.is_empty() { String::new() } else { format!(": {text}") };
                println!("ok      {seconds:6.1} s  {name}{notes}");
                if !self.options.keep {
                    let _ = fs::remove_file(log);
                }
            }
            "skip" => {
                self.tally.skipped += 1;
                println!("skipped {seconds:6.1} s  {name}: {text}");
            }
            _ => {
                running.failed = true;
                self.tally.failed += 1;
                println!("FAILED  {seconds:6.1} s  {name}: {text}");
                println!("        the runner's longest scheduling delay during this case: {delay:.2} s");
                show_tail(&log);
            }
        }
    }

    /// Handles a child that closed its report pipe because it finished, failed or was killed.
    fn end(&mut self, id: u32) {
        let Some(at) = self.position(id) else { return };
        let Running { failed, timed_out, limit, .. } = self.running[at];
        if !failed && let Some(name) = self.running[at].unit.names.front().cloned() {
            let why = if timed_out {
                format!("timed out after {} s", limit.as_secs())
            } else {
                "the process exited without a verdict".to_owned()
            };
            self.verdict(at, "fail", &name, &why);
            logs::save(self.running[at].run, &self.logs);
        }
        let mut running = self.running.swap_remove(at);
        kill_group(&running.child);
        let _ = running.child.wait();
        if !(self.options.keep && reaper::is_kept(&running.run)) {
            reaper::remove(&running.run);
        }
        if !running.unit.names.is_empty() {
            // The rest of the group gets a new process and lab.
            self.queue.push_front(running.unit);
        }
    }

    fn enforce_limits(&mut self) {
        for running in &mut self.running {
            if !running.timed_out && running.since.elapsed() > running.limit {
                running.timed_out = true;
                kill_group(&running.child);
            }
        }
    }

    fn stop_all(&mut self) {
        for mut running in self.running.drain(..) {
            kill_group(&running.child);
            let _ = running.child.wait();
            reaper::remove(&running.run);
        }
    }
}

fn spawn_child(run: &RunId, unit: &Unit, options: &Options, logs: &Path, write: &OwnedFd) -> anyhow::Result<Child> {
    let mut command = Command::new("/proc/self/exe");
    command.args(["case", "--run", &run.to_string(), "--logs"]).arg(logs).args(options.inputs.arguments());
    if options.keep {
        command.arg("--keep");
    }
    command.arg("--").args(&unit.names).stdin(Stdio::null());
    // With RUST_BACKTRACE, each failed poll and request would capture a backtrace, which is never printed.
    command.env("RUST_LIB_BACKTRACE", "0");
    let report = write.as_raw_fd();
    // SAFETY: setsid, dup2 and prctl are async-signal-safe and touch only the new process.
    unsafe {
        command.pre_exec(move || {
            nix::unistd::setsid()?;
            if libc::dup2(report, REPORT_FD) < 0 || (report == REPORT_FD && libc::fcntl(report, libc::F_SETFD, 0) < 0) {
                return Err(std::io::Error::last_os_error());
            }
            // Kill the child if the runner dies.
            nix::sys::prctl::set_pdeathsig(Signal::SIGKILL)?;
            Ok(())
        });
    }
    command.spawn().context("starting a case's process")
}

fn kill_group(child: &Child) {
    // The child called `setsid`, so its process group ID is its PID.
    let group = nix::unistd::Pid::from_raw(i32::try_from(child.id()).unwrap_or(i32::MAX));
    let _ = nix::sys::signal::killpg(group, Signal::SIGKILL);
}

fn show_tail(log: &Path) {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    for line in &lines[lines.len().saturating_sub(TAIL_LINES)..] {
        println!("        | {line}");
    }
    println!("        log: {}", log.display());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runner_schedules_longest_groups_first_and_exclusive_cases_last() {
        let case = |name: &str| Case::new(Suite::Lab, name, |_| Ok(())).limit(60);
        let cases = [case("a").group("g"), case("b").alone(), case("c"), case("d").group("g"), case("e").limit(150)];
        let names = |repeat| -> Vec<String> {
            let all: Vec<&Case> = cases.iter().collect();
            units(&all, repeat).into_iter().map(|u| Vec::from(u.names).join("+")).collect()
        };
        assert_eq!(names(1), ["e", "a+d", "c", "b"]);
        assert_eq!(names(2).len(), 8);
    }
}
