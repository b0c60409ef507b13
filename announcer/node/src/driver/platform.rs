//! The interface between the driver and the node that it runs on.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::{
    health::bypassed_rules::FilteredDestinations,
    hook_selection::Constraints,
    problem::Problem,
    state::{AttachMode, ClusterState, Link, Mac, Moment, ProxyProbes},
};
use announcer_ebpf::abi::{Outcome, VipCounters};

use super::{Action, BgpSessions};
use crate::map_sync::{MapSync, Store};

/// The clocks, the kernel and the background tasks of a node. An implementation makes no decisions.
///
/// The provided methods describe a node without other software, on which attaching succeeds immediately and no task
/// fails. The agent overrides all of them, which the lint enforces. A test overrides those that it models.
pub trait Platform {
    /// The node's BPF maps.
    type Store: Store;

    /// Whether a simulator runs the driver. A debug build then leaves the checks of its plan to that simulator.
    const IS_SIMULATED: bool = false;

    /// Returns the time on the agent's clock, which may advance during a call into the driver.
    fn now(&self) -> Moment;

    /// Returns CLOCK_MONOTONIC, which is the datapath's clock.
    fn uptime(&self) -> Duration;

    /// Returns the time since the Unix epoch.
    fn unix_time(&self) -> Duration;

    /// Starts `action` immediately, so that the rest of a reconcile does not delay a failover.
    fn perform(&mut self, action: Action, state: &ClusterState);

    /// Attaches the datapath to an interface, unless the attachment is up to date. Returns `None` while the BPF programs
    /// are being loaded; [`Input::ProgramsLoaded`](super::Input::ProgramsLoaded) must follow.
    ///
    /// # Errors
    /// Fails if the interface cannot be used, or the kernel rejects a program.
    fn attach(
        &mut self,
        link: &Link,
        _constraints: Constraints,
        maps: &mut MapSync<Self::Store>,
    ) -> Result<Option<Attachment>, String> {
        if self.is_loading() {
            return Ok(None);
        }
        let mode = AttachMode::Native;
        if link.attached.is_none() {
            maps.add_link(link, 0)
                .and_then(|_| maps.set_attached(&link.name, mode))
                .map_err(|error| error.to_string())?;
        }
        Ok(Some(Attachment { mode, is_waiting_for_time_slot: false, cilium_program: None }))
    }

    /// Detaches the datapath from an interface.
    ///
    /// # Errors
    /// Fails if a pin or the interface's map entry cannot be removed.
    fn detach(&mut self, link: &str, maps: &mut MapSync<Self::Store>) -> Result<(), String> {
        maps.remove_link(link).map_err(|error| error.to_string())
    }

    /// Attaches the egress program to one more interface that carries only replies.
    fn add_reply_link(&mut self, _link: &Link, _maps: &MapSync<Self::Store>) {}

    /// Sets the interfaces that carry only replies, and returns the errors.
    fn set_reply_links(&mut self, _links: &[&Link], _maps: &MapSync<Self::Store>) -> Vec<String> {
        Vec::new()
    }

    /// Sets the addresses whose routes later [`LinkTable`](announcer_core::state::event::LinkTable)s must include. Returns
    /// false if the platform has no routing table.
    fn watch_routes(&mut self, _destinations: BTreeSet<IpAddr>) -> bool {
        false
    }

    /// Whether BPF programs are being loaded in the background.
    fn is_loading(&self) -> bool {
        false
    }

    /// Whether the BPF programs that this agent attached to an interface are still attached.
    fn is_in_place(&self, _link: &str) -> bool {
        true
    }

    /// Whether the egress program is still attached to all interfaces that carry only replies.
    fn are_reply_links_in_place(&self) -> bool {
        true
    }

    /// Whether `maps` are still the ones that newly attached programs would use.
    fn are_maps_pinned(&self, _maps: &MapSync<Self::Store>) -> bool {
        true
    }

    /// Removes the next event from the datapath's ring buffer.
    fn next_datapath_event(&mut self, _store: &mut Self::Store) -> Option<DatapathEvent> {
        None
    }

    /// Returns the number of packets with this outcome, or `None` if the counter cannot be read.
    fn packets(&self, _outcome: Outcome, _store: &Self::Store) -> Option<u64> {
        None
    }

    /// Returns the counters of each VIP, or `None` if they cannot be read.
    fn vip_counters(&self, _maps: &MapSync<Self::Store>) -> Option<BTreeMap<IpAddr, VipCounters>> {
        None
    }

    /// Whether Cilium's interfaces exist.
    fn has_cilium(&self) -> bool {
        false
    }

    /// Whether the interface is a bridge whose packets traverse netfilter before they reach the datapath.
    fn has_bridge_netfilter(&self, _name: &str) -> bool {
        false
    }

    /// Returns the sysctl `net.ipv4.conf.<name>.rp_filter`, or `None` if it cannot be read.
    fn rp_filter(&self, _name: &str) -> Option<u8> {
        None
    }

    /// Returns the addresses that other software's firewall rules match.
    fn filtered_destinations(&self) -> FilteredDestinations {
        FilteredDestinations::new()
    }

    /// Returns the keys that authenticate probes. An all-zero key is unused.
    fn probe_keys(&self) -> [[u64; 2]; 2] {
        [[0; 2]; 2]
    }

    /// Returns the VIPs with a duplicate address detection probe in flight.
    fn probed_vips(&self) -> BTreeSet<IpAddr> {
        BTreeSet::new()
    }

    /// Returns the latest health of the service proxies. Later polls use `cilium_port`, or the default for `None`.
    fn proxy_health(&mut self, _cilium_port: Option<u16>) -> ProxyProbes {
        ProxyProbes::default()
    }

    /// Whether Cilium's program is attached to an interface that has the datapath.
    fn has_cilium_program(&self, _link: &str) -> bool {
        false
    }

    /// Sets the probe of Cilium's Gateways, and returns whether its last attempt succeeded while Cilium was starting.
    fn probe_gateways(&mut self, _probe: GatewayProbe) -> bool {
        false
    }

    /// Whether Cilium's Envoy runs on this node and is ready, or `None` if that is not known yet.
    fn is_envoy_ready(&self) -> Option<bool> {
        None
    }

    /// Returns the state of the BGP speaker.
    fn bgp_sessions(&self) -> BgpSessions {
        BgpSessions::default()
    }

    /// Whether the last [`Action::WriteAllocation`] is still in progress.
    fn is_writing_allocation(&self) -> bool {
        false
    }

    /// Returns why the allocator's API writes currently fail.
    fn allocation_error(&self) -> Option<String> {
        None
    }

    /// Returns the current problems of the other background tasks.
    fn task_problems(&self) -> Vec<Problem> {
        Vec::new()
    }
}

/// A test of whether Cilium connects this node's sockets to its own Envoy. One accepted connection is a success.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GatewayProbe {
    /// The VIPs and ports of some Gateways.
    pub targets: Vec<SocketAddr>,
    /// If false, the probe is needed only while Envoy's health endpoint does not respond.
    pub is_cilium_starting: bool,
}

/// How the datapath is attached to an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    pub mode: AttachMode,
    /// Whether the hook must change in this node's next [time slot](crate::attach_schedule).
    pub is_waiting_for_time_slot: bool,
    /// The name and ID of Cilium's XDP program, if it runs before the datapath.
    pub cilium_program: Option<String>,
}

/// A notification from the datapath.
#[derive(Debug, Clone, Copy)]
pub enum DatapathEvent {
    /// The host `mac` has claimed `vip` in an ARP or NDP message, on the interface with this slot in the maps.
    ForeignClaim { vip: IpAddr, mac: Mac, link_slot: u32 },
    /// The datapath has given up `vip` to the node with this MAC address.
    Yielded { vip: IpAddr, mac: Mac },
}
