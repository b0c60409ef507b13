//! Decides which ports keep failing on this node.
//!
//! A client is *failing* or *working*, according to its latest sample, and is forgotten after [`CLIENT_TIMEOUT`]. A
//! failing client is *persistent* once its own failures span [`MIN_FAILURE_DURATION`]. The others do not count, because
//! a port on the internet always has sources that send a SYN or two and disappear.
//!
//! | A port is | When |
//! | --- | --- |
//! | suspected | Persistent clients outnumber working ones, and one of them has just failed again. |
//! | reported | It is suspected. With a [`LoneClient`], after [`RESPONSE_TIMEOUT`], unless only others work elsewhere. |
//! | cleared | Persistent clients no longer outnumber working ones, or the port is no longer checked. |

use std::{
    cell::LazyCell,
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use super::{Connection, MAX_CLIENTS, Sample, bypasses_router, node_ips};
use crate::{
    forwarding::Frontend,
    health::settings::is_silenced,
    state::{ClientResult, ClusterState, FailingHandshakes, LoneClient, Moment, ObjectName, Progress, Protocol},
};

/// Minimum time from a client's first failure to its latest. A failover or the restart of a container takes less.
const MIN_FAILURE_DURATION: Duration = Duration::from_secs(15);
/// How long a client counts after its last packet. A client that worked before a fault delays the report by this much.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(40);
/// Maximum time until the other nodes have responded to a [`LoneClient`], which they do after their next scan.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);

/// Tracks the recent clients of this node's TCP ports.
#[derive(Debug, Default)]
pub struct HandshakeMonitor(BTreeMap<Frontend, Port>);

impl HandshakeMonitor {
    /// Records the samples of one scan, and returns the failing port of each Service that has one.
    ///
    /// `service_of` returns a port's Service, or `None` if the datapath delivers no new connections for the port.
    pub fn update<'s>(
        &mut self,
        state: &ClusterState,
        samples: &BTreeMap<Frontend, Sample>,
        service_of: impl Fn(&Frontend) -> Option<&'s ObjectName>,
        now: Moment,
    ) -> BTreeMap<&'s ObjectName, FailingHandshakes> {
        self.0.retain(|_, port| port.expire_clients(now));
        let node_ips = LazyCell::new(|| node_ips(state));
        for (frontend, sample) in samples {
            for (client, attempts) in sample.clients.iter().filter(|(client, _)| !node_ips.contains(*client)) {
                let bypasses_router = bypasses_router(state, &state.node_name, frontend.vip, *client);
                if let Some(connection) = attempts.typical(bypasses_router) {
                    self.0.entry(*frontend).or_default().record(*client, connection, now);
                }
            }
        }
        let mut failing = BTreeMap::new();
        self.0.retain(|frontend, port| {
            let Some(service) = service_of(frontend).filter(|name| !is_silenced(state, name)) else { return false };
            let since = port.suspected.map_or(now, |(_, since)| since);
            let to = SocketAddr::new(frontend.vip, frontend.port);
            port.suspected = port.failure(state, to, now).map(|failure| (failure, since));
            let may_be_denied = port.lone_client().is_some_and(|lone| {
                let is_pending = now.since(since) < RESPONSE_TIMEOUT && peer_reports(state, now).next().is_some();
                let responses = peer_reports(state, now)
                    .flat_map(|all| all.range(lone..=LoneClient { result: ClientResult::Works, ..lone }));
                is_pending || responses.map(|response| response.result).max() == Some(ClientResult::OthersWork)
            });
            if let Some((reported, _)) = port.suspected
                && !may_be_denied
                && failing.len() < FailingHandshakes::MAX_REPORTED
            {
                failing.entry(service).or_insert(reported);
            }
            true
        });
        failing
    }

    /// Returns this node's lone failing clients, and its responses to those of the other nodes.
    #[must_use]
    pub fn lone_clients(&self, state: &ClusterState, now: Moment) -> BTreeSet<LoneClient> {
        let requests = peer_reports(state, now).flatten().filter(|lone| lone.result == ClientResult::Fails);
        let responses = requests.collect::<BTreeSet<_>>().into_iter().filter_map(|lone| {
            let frontend = Frontend { vip: lone.to.ip(), protocol: Protocol::Tcp, port: lone.to.port() };
            let working = &self.0.get(&frontend)?.working;
            let result =
                if working.contains_key(&lone.client) { ClientResult::Works } else { ClientResult::OthersWork };
            (!working.is_empty()).then_some(LoneClient { result, ..*lone })
        });
        responses.chain(self.0.values().filter_map(Port::lone_client)).take(FailingHandshakes::MAX_REPORTED).collect()
    }
}

/// Returns the lone clients in the report of each other agent that is running.
fn peer_reports(state: &ClusterState, now: Moment) -> impl Iterator<Item = &BTreeSet<LoneClient>> {
    let ClusterState { membership, node_name, .. } = state;
    let peers = membership.heartbeats().iter().filter(move |(node, _)| {
        *node != node_name && membership.is_alive(node, now) && membership.agent_state(node).is_running()
    });
    peers.map(|(_, heartbeat)| &heartbeat.report.lone_clients)
}

#[derive(Debug, Default)]
struct Port {
    /// The time of each working client's last packet.
    working: BTreeMap<IpAddr, Moment>,
    failing: BTreeMap<IpAddr, Failures>,
    /// The current failure, and since when the port has been suspected.
    suspected: Option<(FailingHandshakes, Moment)>,
}

/// An uninterrupted series of one client's failures.
#[derive(Debug)]
struct Failures {
    progress: Progress,
    first: Moment,
    last: Moment,
}

impl Port {
    /// Forgets inactive clients, and returns whether any client remains.
    fn expire_clients(&mut self, now: Moment) -> bool {
        self.working.retain(|_, last| now.since(*last) < CLIENT_TIMEOUT);
        self.failing.retain(|_, failures| now.since(failures.last) < CLIENT_TIMEOUT);
        !self.working.is_empty() || !self.failing.is_empty()
    }

    fn record(&mut self, client: IpAddr, Connection { progress, idle }: Connection, now: Moment) {
        let last = now - idle;
        let mut first = self.failing.remove(&client).map_or(last, |failures| failures.first);
        self.working.remove(&client);
        if progress == Progress::Completed {
            if self.working.len() < MAX_CLIENTS {
                self.working.insert(client, last);
            }
            return;
        }
        if self.failing.len() == MAX_CLIENTS {
            // Any scanner can leave an answered handshake incomplete, so such a client must wait for room.
            if progress == Progress::Answered {
                return;
            }
            // A busy port can have so many new clients that none is sampled twice. If the pods refuse or ignore them
            // all, each new client continues the series of the one that it replaces.
            let replaced = self.failing.pop_last().filter(|(_, old)| old.progress == progress);
            first = replaced.map_or(last, |(_, old)| old.first);
        }
        self.failing.insert(client, Failures { progress, first, last });
    }

    fn persistent(&self) -> impl Iterator<Item = (&IpAddr, &Failures)> {
        self.failing.iter().filter(|(_, failures)| failures.last.since(failures.first) >= MIN_FAILURE_DURATION)
    }

    fn lone_client(&self) -> Option<LoneClient> {
        // If the list is full, one series may consist of many clients.
        let is_alone = self.persistent().count() == 1 && self.failing.len() < MAX_CLIENTS;
        let (failure, _) = self.suspected.filter(|_| is_alone)?;
        Some(LoneClient { to: failure.to, client: *self.persistent().next()?.0, result: ClientResult::Fails })
    }

    fn failure(&self, state: &ClusterState, to: SocketAddr, now: Moment) -> Option<FailingHandshakes> {
        if self.persistent().count() <= self.working.len() {
            return None;
        }
        // The example stays the same, because each change is written to the heartbeat Lease.
        if let Some((old, _)) = self.suspected
            && self.persistent().any(|(_, failures)| failures.progress == old.progress)
        {
            return Some(old);
        }
        let (&client, failures) = self.persistent().find(|(_, failures)| now.since(failures.last) <= Sample::WINDOW)?;
        let bypasses_router = bypasses_router(state, &state.node_name, to.ip(), client);
        Some(FailingHandshakes { to, client, progress: failures.progress, bypasses_router })
    }
}
