//! The driver's platform on a simulated node.

use std::{collections::VecDeque, time::Duration};

use announcer_core::state::{ClusterState, Moment};
use announcer_ebpf::abi::Outcome;
use announcer_node::{
    driver::{Action, BgpSessions, DatapathEvent, Platform, Stage},
    map_sync::MemoryStore,
};

use super::speaker::Speaker;

/// The inputs that the driver reads from its node, and the actions that it has requested.
#[derive(Debug, Default)]
pub(crate) struct SimulatedPlatform {
    /// The event loop's clock. During a slow reconcile, it is ahead of the agent's other tasks.
    pub(super) now: Moment,
    pub(super) uptime: Duration,
    /// The actions that the agent's tasks have not received yet, each with the time of its request.
    pub(super) actions: VecDeque<(Moment, Action)>,
    pub(super) datapath_events: VecDeque<DatapathEvent>,
    pub(super) probe_keys: [[u64; 2]; 2],
    pub(super) is_loading: bool,
    pub(super) is_writing_allocation: bool,
    pub(crate) speaker: Speaker,
    /// Number of packets from the router that the datapath has forwarded to other nodes.
    pub(crate) forwarded: u64,
    /// How long each reconcile blocks the event loop. The time passes between the map writes and the later actions.
    pub(crate) reconcile_time: Duration,
    /// Number of reconciles so far.
    pub(crate) reconciles: usize,
}

impl Platform for SimulatedPlatform {
    type Store = MemoryStore;

    const IS_SIMULATED: bool = true;

    fn now(&self) -> Moment {
        self.now
    }

    fn uptime(&self) -> Duration {
        self.uptime
    }

    fn unix_time(&self) -> Duration {
        self.uptime
    }

    fn perform(&mut self, action: Action, _: &ClusterState) {
        match action {
            Action::WithdrawRoutes(plan) => self.speaker.withdraw(&plan),
            Action::AdvertiseRoutes(plan) => self.speaker.advertise(plan),
            Action::RecordDuration(Stage::WriteMaps { .. }, _) => {
                self.now.0 += self.reconcile_time;
                self.reconciles += 1;
            }
            _ => self.actions.push_back((self.now, action)),
        }
    }

    fn is_loading(&self) -> bool {
        self.is_loading
    }

    fn next_datapath_event(&mut self, _: &mut MemoryStore) -> Option<DatapathEvent> {
        self.datapath_events.pop_front()
    }

    fn packets(&self, outcome: Outcome, _: &MemoryStore) -> Option<u64> {
        (outcome == Outcome::Forwarded).then_some(self.forwarded)
    }

    fn probe_keys(&self) -> [[u64; 2]; 2] {
        self.probe_keys
    }

    fn bgp_sessions(&self) -> BgpSessions {
        self.speaker.sessions()
    }

    fn is_writing_allocation(&self) -> bool {
        self.is_writing_allocation
    }
}
