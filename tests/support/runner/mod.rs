//! Runs each case in a child process with a time limit, and cleans up after it.
//!
//! A case that panics, hangs or is killed does not affect the others. The cases of a group share a process and a lab.
//! After a failure, the rest of the group gets a new process and lab.

mod child;
mod parent;
mod slots;
mod stalls;
mod without_tcx;

use std::{
    any::Any,
    fmt,
    panic::{AssertUnwindSafe, catch_unwind},
    path::PathBuf,
    time::Duration,
};

pub use child::run_child;
pub use parent::{Options, run};

use crate::{chaos::ScheduleOptions, networks::Combination, support::lab::RunId};

/// The command-line options from which cases are generated. The runner passes them to its child processes.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Inputs {
    #[command(flatten)]
    pub schedule: ScheduleOptions,
    /// Run the networks suite's twin test in this combination, such as routed-node,ipv6
    #[arg(long, value_name = "VALUES", conflicts_with = "seed")]
    pub combination: Option<Combination>,
}

impl Inputs {
    fn arguments(&self) -> impl Iterator<Item = String> {
        self.schedule.arguments().chain(self.combination.map(|combination| format!("--combination={combination}")))
    }
}

/// The test suite that a case belongs to: the first argument of `announcer-tests run`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Suite {
    /// Tests with real agents and a real API server in network namespaces.
    Lab,
    /// The cases of `lab` that depend on the version of the API server.
    Api,
    /// Overlapping faults against real agents, under traffic.
    Chaos,
    /// `dsr` mode against passthrough mode, and failovers, in combinations of real-world setups.
    Networks,
    /// Single packets through the datapath with `BPF_PROG_TEST_RUN`.
    Packets,
    /// Cases on other kernels, in virtual machines.
    Vm,
    /// End-to-end tests with third-party software.
    Ecosystem,
    /// announcer installed from its image and manifests in a cluster with real kubelets.
    Kubelets,
}

impl fmt::Display for Suite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lab => "lab",
            Self::Api => "api",
            Self::Chaos => "chaos",
            Self::Networks => "networks",
            Self::Packets => "packets",
            Self::Vm => "vm",
            Self::Ecosystem => "ecosystem",
            Self::Kubelets => "kubelets",
        })
    }
}

/// The result of a case.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Verdict {
    Passed,
    /// The case failed with this error.
    Failed(String),
    /// The case was skipped for this reason.
    Skipped(String),
}

type Body = Box<dyn Fn(&mut Scope) -> anyhow::Result<()>>;

/// A test case: a name that states the expected behaviour, and a function that checks it.
pub struct Case {
    pub suite: Suite,
    /// A second suite that includes the case.
    pub also_in: Option<Suite>,
    pub name: String,
    /// The longest time that the case takes on an idle machine. For the first case of a group, it includes the time to
    /// set up the shared lab. The runner kills a case that takes much longer.
    pub limit: Duration,
    /// The case's group. Cases in the same group run sequentially in one process.
    pub group: Option<&'static str>,
    /// Whether the case must run exclusively, because it measures time or load.
    pub alone: bool,
    /// Whether the case is among those that `--quick` selects, unless it is long.
    pub quick: bool,
    /// Whether the case runs only with `--long`.
    pub long: bool,
    /// Whether the case runs `announcer-next`, the agent with another BPF map layout.
    pub upgrades: bool,
    /// Whether the case runs the release build of the agent.
    pub optimized: bool,
    body: Body,
}

impl fmt::Debug for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.suite, self.name)
    }
}

impl Case {
    /// Creates a case with a two-minute limit. It fails if `body` returns an error or panics, and is skipped with
    /// [`skip`].
    pub fn new(
        suite: Suite,
        name: impl Into<String>,
        body: impl Fn(&mut Scope) -> anyhow::Result<()> + 'static,
    ) -> Self {
        Self {
            suite,
            also_in: None,
            name: name.into(),
            limit: Duration::from_secs(120),
            group: None,
            alone: false,
            quick: false,
            long: false,
            upgrades: false,
            optimized: false,
            body: Box::new(body),
        }
    }

    #[must_use]
    pub fn limit(mut self, seconds: u64) -> Self {
        self.limit = Duration::from_secs(seconds);
        self
    }

    #[must_use]
    pub fn group(mut self, group: &'static str) -> Self {
        self.group = Some(group);
        self
    }

    #[must_use]
    pub fn also_in(mut self, suite: Suite) -> Self {
        self.also_in = Some(suite);
        self
    }

    #[must_use]
    pub fn alone(mut self) -> Self {
        self.alone = true;
        self
    }

    #[must_use]
    pub fn quick(mut self) -> Self {
        self.quick = true;
        self
    }

    #[must_use]
    pub fn long(mut self) -> Self {
        self.long = true;
        self
    }

    #[must_use]
    pub fn upgrades(mut self) -> Self {
        self.upgrades = true;
        self
    }

    /// Marks a case that runs the release build. That build takes minutes, so the case runs only with `--long`.
    #[must_use]
    pub fn optimized(mut self) -> Self {
        self.optimized = true;
        self.long()
    }

    /// Runs the case in this process. It also fails if one of the lab's [vital](crate::support::lab::vital) daemons has
    /// died.
    pub fn run(&self, scope: &mut Scope) -> Verdict {
        let body = || {
            let result = (self.body)(scope);
            let deaths = crate::support::lab::vital::take_deaths().join(", ");
            match result {
                _ if deaths.is_empty() => result,
                Ok(()) => Err(anyhow::anyhow!(deaths)),
                Err(error) => Err(anyhow::anyhow!("{deaths}: {error:#}")),
            }
        };
        match catch_unwind(AssertUnwindSafe(body)) {
            Ok(Ok(())) => Verdict::Passed,
            Ok(Err(error)) => match error.downcast::<Skip>() {
                Ok(Skip(why)) => Verdict::Skipped(why),
                Err(error) => Verdict::Failed(format!("{error:#}")),
            },
            Err(_) => Verdict::Failed("panicked".to_owned()),
        }
    }
}

/// The context of a running test case: its run ID, and the state that it shares with the other cases in its group.
pub struct Scope {
    /// Identifies all resources that this process creates.
    pub run: RunId,
    /// Whether to keep a failed case's lab for debugging.
    pub keep: bool,
    /// Directory for files that are kept after a failure, such as packet captures and agent logs.
    pub logs: PathBuf,
    notes: Vec<String>,
    shared: Option<Box<dyn Any>>,
}

impl fmt::Debug for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scope").field("run", &self.run).field("keep", &self.keep).finish_non_exhaustive()
    }
}

impl Scope {
    #[must_use]
    pub fn new(run: RunId, keep: bool, logs: PathBuf) -> Self {
        Self { run, keep, logs, notes: Vec::new(), shared: None }
    }

    /// Adds a note to the case's result, such as a measurement.
    pub fn note(&mut self, text: impl Into<String>) {
        self.notes.push(text.into());
    }

    /// Returns and clears the notes.
    pub fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notes)
    }

    /// Returns the fixture that the test cases of a group share. Calls `make` to create it if there is none of type
    /// `T`.
    pub fn shared<T: Any>(&mut self, make: impl FnOnce(&Self) -> anyhow::Result<T>) -> anyhow::Result<&mut T> {
        if !self.shared.as_ref().is_some_and(|s| s.is::<T>()) {
            self.shared = None;
            self.shared = Some(Box::new(make(self)?));
        }
        self.shared
            .as_mut()
            .and_then(|s| s.downcast_mut())
            .ok_or_else(|| anyhow::anyhow!("the group's shared value has another type"))
    }

    /// Removes and returns the fixture that the test cases of a group share, so that the next case creates a new one.
    pub fn take_shared<T: Any>(&mut self) -> Option<T> {
        self.shared.take()?.downcast().ok().map(|shared| *shared)
    }
}

/// The error that marks a case as skipped.
#[derive(Debug)]
struct Skip(String);

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Skip {}

/// Returns the error that marks the current test case as skipped, as in `return skip("tcx requires Linux 6.6")`.
///
/// A case may be skipped only if the host's kernel is too old for it, if the distribution cannot provide its VM, or if
/// setup would have to disturb the host by loading a module or replacing a package. Anything else that is missing is a
/// failure.
pub fn skip<T>(why: impl Into<String>) -> anyhow::Result<T> {
    Err(Skip(why.into()).into())
}
