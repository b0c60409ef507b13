//! The agent: runs the [`Driver`](announcer_node::driver::Driver) on Linux.
//!
//! A single event loop owns the driver and the datapath's maps, so no locks are needed. Work that may block
//! (API requests, metrics, sending frames) runs in separate tasks and threads, which receive the latest desired state
//! instead of a queue. So does work that reads every Service (IP allocation, health reports, snapshots), on a copy of
//! the cluster state. The datapath keeps running however the agent exits, and the next agent adopts it.

mod bpf_events;
pub(crate) mod clock;
mod cluster_status;
mod event_loop;
mod heartbeat;
mod ipam;
mod linux;
mod packet_capture;
pub mod pid_lock;
mod preflight;
mod queries;
mod shutdown;
pub(crate) mod snapshot;
mod startup;
mod status;

use std::{io::IsTerminal, time::Duration};

use anyhow::Context;
use tracing_subscriber::EnvFilter;

use crate::config::{LogFormat, Settings};

/// Time allowed for tasks to finish after the event loop exits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(300);

/// Runs the agent until it receives SIGTERM or SIGINT.
///
/// # Errors
/// Fails if another agent is running, the node does not meet the requirements, startup fails, or the agent must be
/// restarted.
pub fn run(settings: Settings) -> anyhow::Result<()> {
    log_to_stderr(settings.log_format);
    exit_on_panic();
    configure_malloc();
    let lock = pid_lock::RunDirLock::take(&settings.paths.run_dir)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(8)
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    let outcome = runtime.block_on(startup::run(settings));
    // Unfinished writes may be interrupted: the next agent repeats them.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    drop(lock);
    outcome
}

/// Limits how much freed memory glibc retains. Call this before starting any thread.
///
/// Large blocks are returned to the kernel immediately; otherwise, glibc would keep the 27 MiB used to parse the
/// kernel's BTF. All threads share one arena, because each arena stays at its peak size, and IP allocation and
/// snapshots run on changing threads.
fn configure_malloc() {
    #[cfg(target_env = "gnu")]
    // SAFETY: this only sets malloc's parameters and accesses none of this program's memory.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 * 1024);
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Sets up logging to stderr, filtered by `ANNOUNCER_LOG` (in the filter syntax of the `tracing` crate).
/// The default level is info.
fn log_to_stderr(format: LogFormat) {
    let filter = EnvFilter::try_from_env("ANNOUNCER_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // This fails only in tests, where a logger is already set.
    let _already_set = match format {
        LogFormat::Text => log.with_ansi(std::io::stderr().is_terminal()).try_init(),
        LogFormat::Json => log.json().try_init(),
    };
}

/// Makes a panic in any thread exit the process, because an agent that lost a thread would still look healthy. The
/// datapath keeps running.
fn exit_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        eprintln!(
            "announcer: this is a bug; please report it with the output above. Until the agent restarts, this node \
             keeps forwarding traffic for up to --datapath-timeout"
        );
        std::process::exit(101);
    }));
}
