//! The router's BGP daemon: one session for each node, and best-path selection.
//!
//! The model follows FRR 8.4 as observed in the lab. BIRD 2.0 selects the same paths, and installs them sooner.
//!
//! | From | To | When | The node's routes |
//! | --- | --- | --- | --- |
//! | Idle, Restarting | Established | A speaker has been reachable for [`CONNECT_TIME`]. | are replaced |
//! | Established | Idle | The hold timer expires, or BFD fails. | are removed |
//! | Established | Restarting | The node's kernel closes or resets the connection. | stay, and remain eligible |
//! | Restarting | Idle | The restart time ends. A BFD failure has no effect in this state. | are removed |
//!
//! TCP's retransmission backoff is not modelled: an UPDATE arrives as soon as the node is reachable.

use std::{
    collections::{BTreeMap, VecDeque},
    net::IpAddr,
    time::Duration,
};

use announcer_core::bgp::Routes;
use announcer_schedule::{Fault, NodeId};

use crate::{lan::ROUTER, world::World};

/// Time from an UPDATE to the change of the kernel's route.
pub(crate) const INSTALL_DELAY: Duration = Duration::from_millis(70);
/// The BGP hold time.
pub(crate) const HOLD_TIME: Duration = Duration::from_secs(9);
/// The BFD detection time: three intervals of 50 ms.
const BFD_TIMEOUT: Duration = Duration::from_millis(150);
/// Frame loss in percent from which BGP and BFD sessions fail. With less loss, the model keeps them up.
const FATAL_LOSS: usize = 80;
/// Time to establish a BGP session once the router and the node's BGP speaker can reach each other.
const CONNECT_TIME: Duration = Duration::from_secs(1);

/// The MED of each VIP that a node advertises. A missing attribute counts as 0 (RFC 4271 section 9.1.2.2).
type Paths = BTreeMap<IpAddr, u32>;

#[derive(Debug, Default)]
pub(crate) struct BgpPeer {
    sessions: BTreeMap<NodeId, Session>,
}

#[derive(Debug, Default)]
struct Session {
    state: State,
    /// The paths as of the last UPDATE.
    received: Paths,
    /// The changes that have not reached the kernel yet, each with the time at which it does.
    pending: VecDeque<(Duration, Paths)>,
    installed: Paths,
    /// The last time at which the node's datapath answered a BFD packet.
    answered_at: Duration,
    /// The last time at which no speaker on the node could connect.
    unreachable_at: Duration,
}

#[derive(Debug, Clone, Copy, Default)]
enum State {
    #[default]
    Idle,
    Established {
        keepalive_at: Duration,
        restart_time: Duration,
    },
    Restarting {
        until: Duration,
    },
}

/// What the router can observe of a node at one time.
struct Neighbor<'a> {
    is_reachable: bool,
    /// Whether the agent that opened the session still exists. It may be stalled.
    has_connection: bool,
    /// The routes of a speaker that is running.
    routes: Option<&'a Routes>,
    has_bfd_failed: bool,
}

impl BgpPeer {
    /// Returns the ECMP next hops for `vip`: the nodes whose path has the lowest MED.
    pub(crate) fn next_hops(&self, vip: IpAddr) -> impl Iterator<Item = NodeId> + Clone {
        let paths = self.sessions.iter().filter_map(move |(node, session)| Some((*node, session.installed.get(&vip)?)));
        let lowest = paths.clone().map(|(_, med)| med).min();
        paths.filter(move |(_, med)| Some(*med) == lowest).map(|(node, _)| node)
    }

    pub(crate) fn has_no_routes(&self) -> bool {
        self.sessions.values().all(|session| session.installed.is_empty())
    }

    /// Whether `node` has an open session, and has sent a KEEPALIVE within the hold time.
    pub(crate) fn is_within_hold_time(&self, node: NodeId, now: Duration) -> bool {
        let state = self.sessions.get(&node).map(|session| session.state);
        matches!(state, Some(State::Established { keepalive_at, .. }) if now - keepalive_at < HOLD_TIME)
    }

    pub(crate) fn is_established(&self, node: NodeId) -> bool {
        self.sessions.get(&node).is_some_and(|session| matches!(session.state, State::Established { .. }))
    }
}

impl Session {
    fn next_state(&self, neighbor: &Neighbor<'_>, now: Duration) -> State {
        let running = neighbor.routes.filter(|_| neighbor.is_reachable);
        match (self.state, running) {
            (State::Established { keepalive_at, .. }, _) if now - keepalive_at > HOLD_TIME => State::Idle,
            (State::Established { .. }, _) if neighbor.has_bfd_failed => State::Idle,
            (State::Established { restart_time, .. }, _) if neighbor.is_reachable && !neighbor.has_connection => {
                State::Restarting { until: now + restart_time }
            }
            (State::Established { restart_time, .. }, Some(_)) => {
                State::Established { keepalive_at: now, restart_time }
            }
            (_, Some(routes)) if now - self.unreachable_at >= CONNECT_TIME => {
                let restart_time = Duration::from_secs(routes.restart_time.unwrap_or_default().into());
                State::Established { keepalive_at: now, restart_time }
            }
            (State::Restarting { until }, _) if now >= until => State::Idle,
            (state, _) => state,
        }
    }

    /// Advances the session to `now`. Returns whether the node has sent UPDATE messages.
    fn update(&mut self, neighbor: &Neighbor<'_>, now: Duration) -> bool {
        if !neighbor.is_reachable || neighbor.routes.is_none() || neighbor.has_bfd_failed {
            self.unreachable_at = now;
        }
        self.state = self.next_state(neighbor, now);
        let mut has_update = false;
        match (self.state, neighbor.routes) {
            (State::Established { .. }, Some(routes)) if neighbor.is_reachable => {
                let paths =
                    routes.prefixes.iter().map(|(prefix, attributes)| (prefix.addr(), attributes.med.unwrap_or(0)));
                has_update = !paths.clone().eq(self.received.iter().map(|(vip, med)| (*vip, *med)));
                if has_update {
                    self.receive(paths.collect(), now);
                }
            }
            (State::Idle, _) if !self.received.is_empty() => self.receive(Paths::new(), now),
            _ => {}
        }
        while let Some((_, paths)) = self.pending.pop_front_if(|(at, _)| *at <= now) {
            self.installed = paths;
        }
        has_update
    }

    fn receive(&mut self, paths: Paths, now: Duration) {
        self.pending.push_back((now + INSTALL_DELAY, paths.clone()));
        self.received = paths;
    }
}

impl World {
    /// Runs BFD and the BGP timers, and receives each speaker's routes.
    pub(crate) fn update_routes(&mut self) {
        if self.faults.has(Fault::RouterDown) {
            self.router.bgp.sessions.clear();
        }
        (0..self.nodes.len()).for_each(|node| self.update_session(node));
    }

    /// Runs the session of one node, on the router and in the node's speaker.
    pub(crate) fn update_session(&mut self, id: NodeId) {
        let (node, now) = (&mut self.nodes[id], self.now);
        let session = self.router.bgp.sessions.entry(id).or_default();
        let is_reachable = self.faults.reach_each_other(ROUTER, id)
            && !self.faults.has(Fault::RouterDown)
            && self.faults.loss_percent(id) < FATAL_LOSS;
        if is_reachable && node.is_forwarding(now) {
            session.answered_at = now;
        }
        let neighbor = Neighbor {
            is_reachable,
            has_connection: node.agent.as_ref().is_some_and(|agent| agent.speaker().is_established()),
            routes: node.running_agent().and_then(|agent| agent.speaker().routes()),
            has_bfd_failed: self.schedule.bfd && now - session.answered_at > BFD_TIMEOUT,
        };
        if session.update(&neighbor, now) {
            self.observations.rates.count_update(id, now);
        }
        let is_established = matches!(session.state, State::Established { .. });
        if let Some(agent) = node.agent.as_mut().filter(|_| !node.is_agent_stalled) {
            agent.driver.platform_mut().speaker.observe(is_reachable.then_some(is_established), now);
        }
    }
}
