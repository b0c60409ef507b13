//! A simulated node, with its kernel clock, pinned BPF maps, run directory and agent.

pub(crate) mod agent;
mod api_client;
pub(crate) mod datapath;
mod nat_network;
mod platform;
pub(crate) mod speaker;

use std::{net::IpAddr, time::Duration};

use announcer_core::state::{Mac, NodeReport, snapshot::Snapshot};
use announcer_ebpf::{
    abi::{AGENT_TIMEOUT, TICK_SHIFT, Ticks, VipEntry},
    liveness,
    packet::liveness::STATE,
};
use announcer_node::{
    driver::DatapathEvent,
    map_sync::{MemoryJournal, MemoryStore},
    peers::{
        PeerAddresses,
        probe::frames::{self, Frame},
    },
};

use self::agent::Agent;

/// The kernel's uptime when a node joins the simulation.
pub(crate) const BOOT_TIME: Duration = Duration::from_secs(100);

/// The files in the agent's run directory, which is lost at a reboot.
#[derive(Debug, Default)]
pub(crate) struct RunDirectory {
    journal: MemoryJournal,
    peer_addresses: PeerAddresses,
    snapshot: Option<Snapshot>,
}

#[derive(Debug, Default)]
pub(crate) struct Node {
    /// Offset between the simulation time and the node's clock.
    ///
    /// It is the sum of the time at which the node booted and the total time for which VM pauses have stopped its
    /// clock.
    pub(crate) clock_offset: Duration,
    /// Number of reboots. Each reboot drops the connections of the node's pods.
    pub(crate) boot: u32,
    pub(crate) maps: MemoryStore,
    pub(crate) run_directory: RunDirectory,
    pub(crate) agent: Option<Agent>,
    /// Whether the agent gets no CPU time.
    pub(crate) is_agent_stalled: bool,
    /// Whether a drain has terminated the node's latest agent.
    pub(crate) is_drained: bool,
    /// The resource version up to which EndpointSlice changes have been applied to this node's BPF maps.
    pub(crate) endpoints_version: usize,
    /// The resource version up to which changes of both Services and Leases, which assign a VIP, have been applied.
    pub(crate) vips_version: usize,
    /// The last time at which the agent received EndpointSlices. This time also advances while the agent is still
    /// waiting for other input that its Maglev tables depend on.
    pub(crate) endpoints_received_at: Duration,
    /// Whether this node may be unaware of another node. This is true if a heartbeat Lease was missing when the agent
    /// first started after a boot, and remains true until all heartbeat Leases exist.
    pub(crate) lacks_nodes: bool,
    /// Whether this node may be unaware of a VIP. This is true if a VIP's Lease was missing when the agent first
    /// started after a boot, and remains true until all VIP Leases exist.
    pub(crate) lacks_vips: bool,
    /// Whether a stalled or delayed watch withholds a version of a Service, or the Lease of a new VIP.
    pub(crate) misses_vip: bool,
    /// A heartbeat Lease update that was still in the socket buffer when the agent was killed. The kernel sends it once
    /// the API server is reachable.
    pub(crate) unsent_report: Option<NodeReport>,
}

pub(crate) fn ticks(uptime: Duration) -> Ticks {
    (uptime.as_nanos() >> TICK_SHIFT) as Ticks
}

impl Node {
    /// Returns CLOCK_MONOTONIC at the simulation time `now`.
    pub(crate) fn uptime(&self, now: Duration) -> Duration {
        BOOT_TIME + now - self.clock_offset
    }

    pub(crate) fn running_agent(&self) -> Option<&Agent> {
        self.agent.as_ref().filter(|_| !self.is_agent_stalled)
    }

    /// Whether the datapath is attached and still forwards packets. It stops once its agent has been absent for too long.
    pub(crate) fn is_forwarding(&self, now: Duration) -> bool {
        let maps = self.maps.0.borrow();
        !maps.links.is_empty() && u128::from(maps.runtime.deadline) > self.uptime(now).as_nanos()
    }

    pub(crate) fn answers_arp(&self, vip: IpAddr, now: Duration) -> bool {
        let is_leader =
            |vip: &mut VipEntry| vip.leader_links != 0 && !VipEntry::is_paused(vip.flags, ticks(self.uptime(now)));
        self.is_forwarding(now) && self.maps.0.borrow_mut().vip_mut(vip.into()).is_some_and(is_leader)
    }

    /// Handles another node's gratuitous ARP.
    pub(crate) fn on_announcement(&mut self, vip: IpAddr, from: Mac, now: Duration) {
        let (is_forwarding, ticks) = (self.is_forwarding(now), ticks(self.uptime(now)));
        let mut maps = self.maps.0.borrow_mut();
        let is_abandoned =
            maps.runtime.peer_keys == [[0; 2]; 2] && liveness::agent_silence(&maps.runtime, ticks) > AGENT_TIMEOUT;
        let Some(entry) = maps.vip_mut(vip.into()).filter(|entry| is_forwarding && entry.leader_links != 0) else {
            return;
        };
        if is_abandoned {
            entry.flags = VipEntry::yield_at(entry.flags, ticks);
        }
        self.agent
            .iter_mut()
            .for_each(|agent| agent.push(DatapathEvent::ForeignClaim { vip, mac: from, link_slot: 0 }));
    }

    /// Handles a liveness probe, yield request or node state update from another node, as the datapath would.
    /// Returns the reply frame, if any.
    pub(crate) fn on_liveness_message(&mut self, frame: &Frame, now: Duration) -> Option<Vec<u8>> {
        let (is_forwarding, ticks) = (self.is_forwarding(now), ticks(self.uptime(now)));
        let mut maps = self.maps.0.borrow_mut();
        let (runtime, mut message) = (maps.runtime, frame.message);
        if !is_forwarding || runtime.peer_keys[0] == [0; 2] {
            return None;
        }
        if message.kind == STATE {
            let index = maps.sources.get(&message.vip.ip().into())?.node;
            let position = datapath::node_position(&maps, index);
            liveness::apply_state(&message, maps.nodes.get_mut(&position)?, &runtime, ticks);
            return None;
        }
        liveness::note_not_up(&message, &mut maps.not_up_at, ticks);
        let vip = maps.vip_mut(message.vip);
        if liveness::turn_into_reply(&mut message, vip, &runtime, ticks) {
            self.agent
                .iter_mut()
                .for_each(|agent| agent.push(DatapathEvent::Yielded { vip: message.vip.ip(), mac: frame.from }));
        }
        Some(frames::write(frame.to, frame.from, &message, runtime.peer_keys[0]))
    }
}
