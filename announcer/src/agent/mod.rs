//! The agent: it keeps the cluster's state up to date from events, plans from that state, and writes what differs from
//! the plan.
//!
//! One event loop owns the cluster's state, the plans and the datapath's maps, so nothing is locked. Work that may
//! block (requests to the API server, metrics, sending frames) runs in tasks and threads of its own, which get the
//! newest desired state rather than a queue. The datapath goes on however the agent ends, and the next agent adopts it.

mod address_conflicts;
mod bgp;
mod bpf_events;
mod clock;
mod debounce;
mod earlier_leads;
mod event_loop;
mod heartbeat;
mod ipam;
mod links;
mod node_status;
mod packet_capture;
pub mod pid_lock;
mod preflight;
mod probes;
mod problems;
mod reconcile;
mod self_heal;
mod service_events;
mod shutdown;
pub(crate) mod snapshot;
mod standstill;
mod startup;
mod status;
mod table_sync;
mod tick;
pub(crate) mod xdp_turn;

use std::{io::IsTerminal, time::Duration};

use anyhow::Context;
use tracing_subscriber::EnvFilter;

use crate::config::{LogFormat, Settings};

/// How long tasks may take to end after the event loop.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(300);

/// Runs the agent until it is told to end.
///
/// # Errors
/// What keeps it from starting or from going on, with the remedy.
pub fn run(settings: Settings) -> anyhow::Result<()> {
    log_to_stderr(settings.log_format);
    exit_on_panic();
    let lock = pid_lock::RunDirLock::take(&settings.paths.run_dir)?;
    preflight::node()?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(4)
        .enable_all()
        .build()
        .context("cannot start the agent's threads")?;
    let outcome = runtime.block_on(startup::run(settings));
    // Unfinished writes may be interrupted: the next agent repeats them.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    drop(lock);
    outcome
}

/// Logs what `ANNOUNCER_LOG` selects, in the syntax of tracing's filters. By default this is level info without the
/// Kubernetes client's line for each failed request, as the agent logs these itself, with their consequences.
fn log_to_stderr(format: LogFormat) {
    let filter = EnvFilter::try_from_env("ANNOUNCER_LOG")
        .unwrap_or_else(|_| EnvFilter::new("info,kube_client::client::builder=off"));
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr);
    // This fails only in tests, where a logger is already set.
    let _already_set = match format {
        LogFormat::Text => log.with_ansi(std::io::stderr().is_terminal()).try_init(),
        LogFormat::Json => log.json().try_init(),
    };
}

/// Ends the process at a panic in any thread, as an agent without that thread would still look alive. The datapath
/// stays.
fn exit_on_panic() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        eprintln!(
            "announcer: this is a bug, please report it with the lines above; the datapath goes on until the agent is \
             back or the hold time ends"
        );
        std::process::exit(101);
    }));
}
