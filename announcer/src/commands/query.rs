//! Queries the running agent and prints the response.

use std::{io::stdout, os::fd::AsFd};

use announcer_kube::view::List;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use serde::{Serialize, de::DeserializeOwned};

use super::AgentQuery;
use crate::observe::control;

/// Requests `path` from the agent's control socket and prints the response. `table` formats the human-readable output.
pub(super) fn show<T: Serialize + DeserializeOwned>(
    query: &AgentQuery,
    path: &str,
    table: fn(&[T], bool) -> String,
) -> anyhow::Result<()> {
    let answer = control::request::<List<T>>(&query.paths.load()?.control_socket(), path)?;
    query.output.print(&answer, table)
}

/// Whether the process that reads standard output has disconnected.
///
/// Long-running commands use this to exit even if they have nothing to write.
pub(super) fn is_abandoned() -> bool {
    let output = stdout();
    let mut wait = [PollFd::new(output.as_fd(), PollFlags::empty())];
    let polled = poll(&mut wait, PollTimeout::ZERO);
    polled.is_ok() && wait[0].revents().is_some_and(|events| events.intersects(PollFlags::POLLERR | PollFlags::POLLHUP))
}
