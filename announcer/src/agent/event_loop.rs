//! The event loop: waits for the next event, passes it to the driver, and polls the driver.

use std::{future::Future, path::Path, time::Duration};

use announcer_core::state::{Moment, StateEvent, WatchUpdate};
use announcer_node::driver::{Driver, Exit, Input};
use anyhow::{Context, bail};
use tokio::sync::mpsc;

use super::{linux::Linux, queries::Queries, shutdown::ShutdownContext};
use crate::observe::Query;

/// Interval between checks for the completion of a background load of BPF programs.
const LOAD_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of events to apply in one iteration of the event loop, so that a burst of events cannot delay the
/// reaction to the loss of an endpoint.
const MAX_BATCH: usize = 4_096;

/// A request to shut the agent down: the signal that was received, and the node's state at that time.
#[derive(Debug)]
pub(super) struct ExitRequest {
    pub(super) signal: &'static str,
    pub(super) context: ShutdownContext,
}

/// Runs `driver` until `exit_request` resolves, and returns the signal's name. If the node is leaving permanently,
/// first waits for other nodes to take over its VIPs.
///
/// # Errors
/// Fails if all watches have stopped or the pins under `bpffs` were removed.
pub(super) async fn run(
    driver: &mut Driver<Linux>,
    exit_request: impl Future<Output = ExitRequest>,
    mut state_events: mpsc::Receiver<StateEvent>,
    query_receiver: mpsc::Receiver<Query>,
    bpffs: &Path,
) -> anyhow::Result<&'static str> {
    let mut exit_request = std::pin::pin!(exit_request);
    let mut received_signal = None;
    let mut queries = Queries::new(query_receiver);
    let clock = driver.platform().clock;
    loop {
        let mut wakeup = driver.next_wakeup();
        if driver.platform().attachments.is_loading() {
            wakeup = wakeup.min(clock.now() + LOAD_POLL_INTERVAL);
        }
        tokio::select! {
            ExitRequest { signal, context } = &mut exit_request, if received_signal.is_none() => {
                received_signal = Some(signal);
                begin_shutdown(driver, context, clock.now());
            }
            event = state_events.recv() => {
                let event = event.context("all API server and network interface watches have stopped; restart the agent")?;
                driver.handle(Input::State(event), clock.now());
                for _ in 1..MAX_BATCH {
                    let Ok(event) = state_events.try_recv() else { break };
                    driver.handle(Input::State(event), clock.now());
                }
            }
            Some(query) = queries.next() => queries.answer(query, driver),
            input = driver.platform_mut().next_input() => driver.handle(input, clock.now()),
            () = tokio::time::sleep_until(clock.instant(wakeup)) => {}
        }
        if driver.exit().is_none() && driver.platform_mut().attachments.poll_load() {
            driver.handle(Input::ProgramsLoaded, clock.now());
        }
        let now = clock.now();
        queries.capture.pause_for_reconcile(driver, now, |driver| driver.poll(now));
        queries.capture.stop_if_unused(driver);
        driver.platform().health.record_turn();
        driver.platform().health.set_ready(driver.not_ready_reason());
        match driver.exit() {
            None => {}
            Some(Exit::Shutdown) => return Ok(received_signal.unwrap_or_default()),
            Some(Exit::MapsUnpinned) => {
                bail!("the pinned BPF maps under {} were removed; restart the agent to re-create them", bpffs.display())
            }
        }
    }
}

fn begin_shutdown(driver: &mut Driver<Linux>, context: ShutdownContext, now: Moment) {
    if let Some(node) = context.node {
        let update = WatchUpdate::Apply(driver.state().node_name.clone(), node);
        driver.handle(Input::State(StateEvent::Nodes(update)), now);
    }
    driver.handle(Input::Shutdown { is_uninstalled: context.is_uninstalled }, now);
}
