//! Counts the recent TCP connections to one port during a scan of the flow tables, in bounded memory.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use announcer_ebpf::abi::CLOSED_TIMEOUT_MS;
use serde::{Deserialize, Serialize};

use super::MAX_CLIENTS;
use crate::state::Progress;

/// A connection as seen by its backend node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection {
    pub progress: Progress,
    /// Time since the connection's last packet. For a completed connection, it can be up to 8 s too long.
    pub idle: Duration,
}

/// The connections to one port on one node that had a packet within [`Self::WINDOW`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Sample {
    /// Number of connections of all clients, by how far they got.
    pub counts: BTreeMap<Progress, u64>,
    pub(super) clients: BTreeMap<IpAddr, Attempts>,
}

impl Sample {
    /// The lifetime of a closed connection's entry. A longer window would favour failures, whose entries stay longer.
    pub const WINDOW: Duration = Duration::from_millis(CLOSED_TIMEOUT_MS);

    /// Adds a connection. `is_stalled` means that its SYN was retransmitted or has caused an ICMP error.
    pub fn add(&mut self, client: IpAddr, Connection { progress, idle }: Connection, is_stalled: bool) {
        *self.counts.entry(progress).or_default() += 1;
        // Evidence that is harder to spoof has more room, so that a flood cannot displace it.
        let (capacity, tally): (usize, fn(&mut Attempts) -> &mut Tally) = match (progress, is_stalled) {
            (Progress::Delivered, false) => return,
            (Progress::Answered, false) => (MAX_CLIENTS, |attempts| &mut attempts.unacknowledged),
            (Progress::Answered, true) => (2 * MAX_CLIENTS, |attempts| &mut attempts.retried),
            (Progress::Delivered, true) => (2 * MAX_CLIENTS, |attempts| &mut attempts.unanswered),
            (Progress::Refused, _) => (2 * MAX_CLIENTS, |attempts| &mut attempts.refused),
            (Progress::Completed, _) => (3 * MAX_CLIENTS, |attempts| &mut attempts.completed),
        };
        if self.clients.len() < capacity || self.clients.contains_key(&client) {
            let tally = tally(self.clients.entry(client).or_default());
            *tally = tally.plus(Tally { count: 1, idle });
        }
    }
}

/// One client's connections, by their result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Attempts {
    unanswered: Tally,
    refused: Tally,
    /// The pod has answered, and the client has retransmitted its SYN.
    retried: Tally,
    /// The pod has answered, and nothing else has arrived. A SYN scan looks like this.
    unacknowledged: Tally,
    completed: Tally,
}

impl Attempts {
    /// Returns the latest connection with the client's most frequent result, or `None` if there is no evidence.
    ///
    /// If the replies bypass the client's router, a stateful router drops the client's ACK. The client has received the
    /// SYN-ACK then, and does not retransmit its SYN.
    pub(super) fn typical(&self, bypasses_router: bool) -> Option<Connection> {
        // The pod's retransmissions make a single unacknowledged handshake look persistent.
        let is_ack_dropped = bypasses_router && self.unacknowledged.count > 1;
        let incomplete = if is_ack_dropped { self.retried.plus(self.unacknowledged) } else { self.retried };
        let results = [
            (Progress::Delivered, self.unanswered),
            (Progress::Refused, self.refused),
            (Progress::Answered, incomplete),
            (Progress::Completed, self.completed),
        ];
        let evident = results.into_iter().filter(|(_, tally)| tally.count > 0);
        let (progress, tally) = evident.max_by_key(|(progress, tally)| (tally.count, *progress))?;
        Some(Connection { progress, idle: tally.idle })
    }
}

/// A number of connections, and the shortest of their idle times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Tally {
    count: u32,
    idle: Duration,
}

impl Default for Tally {
    fn default() -> Self {
        Self { count: 0, idle: Duration::MAX }
    }
}

impl Tally {
    fn plus(self, other: Self) -> Self {
        Self { count: self.count + other.count, idle: self.idle.min(other.idle) }
    }
}
