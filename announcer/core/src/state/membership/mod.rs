//! Decides the state of each node, from this node's probes, the node's heartbeat Lease and its Node object.
//!
//! A silent node may have lost power, or may be back in 200 ms. Suspect is therefore only a suspicion, and may cause
//! only reversible actions: moving a VIP, steering new flows, dropping a packet. Down is a fact, and allows resetting
//! the connections that the node may have owned.
//!
//! # Terms
//!
//! | Term | Meaning |
//! | --- | --- |
//! | verdict | What the failure detector concludes from its probes of a peer's datapath: Alive, Dead or none. |
//! | witness | A peer or gateway that answers while another peer does not. Without one, the fault may be this node's. |
//! | heartbeat | The Lease that each agent renews every 10 s. An agent also writes a heartbeat to its own datapath, whose age the replies to probes carry. |
//! | report | A node's interfaces, readiness and faults. It travels in the heartbeat Lease, and directly between agents. |
//! | connected | Describes two agents that exchange reports, claims and tables. They never do without a peer key. |
//! | view | This node's copy of the Kubernetes objects. It is *current* while the watch is known to work. |
//! | alive | Describes a node that *responds* (see below), or has no state yet: [`Membership::is_alive`]. |
//! | may be alive | Alive, or known to be running behind a partition: [`Membership::may_be_alive`]. Leaders and BGP next hops depend on this. |
//!
//! # A node's conditions
//!
//! This table has all of them. Each node judges for itself, so nodes may disagree. A node has at most one of the first
//! four, its [state](super::ClusterState::node_state). It has none while there is no verdict and its Lease has only
//! been listed.
//!
//! | Condition | Begins when | Ends when | Forbids | Decided by |
//! | --- | --- | --- | --- | --- |
//! | Up | The node responds, and none of the next three applies. | One of them applies. | Nothing | `node_state` |
//! | Stale | The node responds, but reports that it is not ready, its agent is absent, it is outdated, or it lacks a return path. | None of these holds. | New flows, unless no node is Up. A node that is not ready is not eligible for VIPs; for the other causes, see their rows. | `node_state` |
//! | Suspect | (a) The node does not respond. (b) It reports packet loss, and this node has none. (c) This node is the sole survivor. | The cause ends, or the node is Down. | New flows, unless no other node can serve them; resetting a connection that it may have. With (a), VIPs too, unless it may be alive. | `node_state` |
//! | Down | The node is Suspect by (a), and its Node is deleted or tainted out-of-service. Or (a) has lasted 60 s, and the node was leaving, or its verdict is Dead and its Node is not Ready. | The node responds, or its Node no longer confirms the failure. | As Suspect, but its connections may be reset. | `down_at` |
//! | agent unresponsive | The agent does not answer this agent, or has written no heartbeat to its datapath for 1.5 s. | It does both again. | Taking over VIPs | `agent_state` |
//! | agent absent | The agent has written no heartbeat to its datapath for 30 s. | It writes one. | Keeping VIPs, except in passthrough mode; being the allocator | `agent_state` |
//! | impaired | The node reports packet loss, is outdated, or lacks a return path: it has lost its BGP sessions and its gateway, and another node has a session. | None of these holds. | Preempting a leader; VIPs and routes that another node can serve, except for those it has in passthrough mode | `is_impaired` |
//! | in doubt | This node's probes to all peers are being lost, although perhaps not yet often enough for it to be impaired. | The probes to one peer arrive again. | A Dead verdict after the normal detection time | The failure detector's `OwnLoss` |
//! | may be outdated | This node's view is not current, or at least half of the agents have had newer objects for 0.5 s. | Its own heartbeat arrives; the objects agree, or a list confirms them. | Preempting a leader | `is_view_current_at`, and the driver's `watch_monitor` |
//! | outdated | Its peers have newer Services or endpoints, and the node has waited 2 s for a list. | The list arrives, or the objects agree. | As Stale and impaired; ending a search for a flow | The driver's `watch_monitor` |
//! | isolated | All peers have stopped answering this node, but one has no verdict and an unexpired Lease. | A peer answers, all Leases expire, or after 60 s. | Taking over VIPs | `is_isolated` |
//! | sole survivor | No peer and no gateway has answered this node for 3 s, and a peer has not renewed its Lease since. | A peer answers, or each renews its Lease. | Nothing. The node announces the `dsr` VIPs of its own pods, without a claim. | `may_be_sole_survivor` |
//! | unsynced | A peer becomes Suspect while it is not connected, so it may use Maglev tables that this node lacks. | It is no longer Suspect. | Resets for the Services with an endpoint on it | The driver's `NodeStates` |
//! | disturbed | This node may lack a peer's tables or changes: it has booted, its agent has exited or stalled, it is isolated, impaired or not ready, or a peer has not seen it as Up. | 8 s after the cause | Any reset after a flow miss | The driver's `NodeStates`, and `steering` in the datapath |
//! | unsettled | For one Service, in the datapath: this node is disturbed, its agent is unresponsive, it is copying its flows for an upgrade, an endpoint's node is unsynced, or the newest table is less than 3 s old. | None of these holds. | Any reset after a flow miss for that Service | `steering` in the datapath |
//!
//! # Evidence
//!
//! Whether a node *responds* depends on the failure detector's verdict:
//!
//! | Verdict | The node responds |
//! | --- | --- |
//! | Alive | always |
//! | none | for 25 s after each Lease renewal |
//! | Dead | never |
//! | Dead, but probes may be filtered | for 25 s after a renewal that is newer than the silence and reports ready; two such renewals if its agent has stopped responding |
//! | Dead, may be filtered, and it has never answered | as in the previous row, and while its agent is connected to this agent and reports ready |
//!
//! A missing heartbeat indicates a node failure only while this node's API watch works. The agent verifies the watch by
//! receiving its own heartbeat through it. While that heartbeat is overdue, all heartbeat timeouts are paused, so a
//! node that loses the API server suspects no other node.
//!
//! A deleted heartbeat Lease does not show that the node has left: an operator may have deleted it, and a running agent
//! re-creates it. The heartbeat therefore stays in the state until there is other evidence.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{
    AgentState, ChangeSet, DatapathHealth, Heartbeat, Liveness, Mac, Moment, NodeReport, NodeState, NodeUpdate,
    Objects, Peering,
    event::Delivery,
    former_addresses,
    node_state::OUT_OF_SERVICE_TAINT,
    timers::{
        DELETED_HEARTBEAT_KEPT_FOR, DOWN_AFTER, HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, MAX_ISOLATION,
        SOLE_SURVIVOR_DELAY, VIEW_GRACE, WATCH_LATENCY,
    },
};

/// The nodes that run announcer, and this node's evidence about each: heartbeats, probes and the peer protocol.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Membership {
    /// This node's name.
    node_name: String,
    /// The heartbeat Lease of each node that runs announcer. An entry outlives its Lease; see
    /// [`Heartbeat::deleted_at`].
    heartbeats: BTreeMap<String, Heartbeat>,
    /// When this node last saw the allocator Lease renewed or acquired.
    allocator_renewed: Moment,
    /// This node's current report.
    own_report: Option<NodeReport>,
    /// The state of the peer agents, learned directly from them rather than through the API server.
    peering: Peering,
    /// The health of the other nodes' datapaths, according to this node's probes.
    datapaths: BTreeMap<String, DatapathHealth>,
    /// The time at which each node became Suspect, for the nodes whose datapath the failure detector has declared dead.
    /// See [`Self::suspected_since`].
    dead_since: BTreeMap<String, Moment>,
    /// Nodes whose datapath has stopped answering this node's probes.
    silent_datapaths: BTreeSet<String>,
    /// The time since which no other node's datapath has answered this node's probes. `None` if at least one datapath
    /// still answers, or if none has ever answered.
    silent_since: Option<Moment>,
    /// The time since which this node has been probing peers without any reply, even if none has ever answered.
    alone_since: Option<Moment>,
    /// See [`Self::rejoined_at`].
    rejoined_at: Moment,
    /// Nodes that do not answer this node's probes but are known to be alive, because they took over a VIP or the
    /// allocator role.
    alive_but_unreachable: BTreeSet<String>,
}

impl Membership {
    pub(super) fn new(node_name: &str) -> Self {
        Self { node_name: node_name.to_owned(), ..Self::default() }
    }

    /// Returns a copy that has only the nodes, each with the part of its report that `reduce` keeps.
    pub(super) fn with_reports(&self, reduce: impl Fn(&NodeReport) -> NodeReport) -> Self {
        let heartbeat = |report| Heartbeat { report: reduce(report), ..Heartbeat::default() };
        Self {
            heartbeats: self.reports().map(|(node, report)| (node.to_owned(), heartbeat(report))).collect(),
            own_report: self.own_report.as_ref().map(&reduce),
            ..Self::new(&self.node_name)
        }
    }

    /// Returns this node, the nodes that run announcer, and the others that may be alive. A node may occur twice.
    pub(crate) fn known_nodes(&self) -> impl Iterator<Item = &String> {
        let partitioned = self.own_report.iter().flat_map(|own| &own.reachability.partitioned_from);
        self.heartbeats.keys().chain(&self.alive_but_unreachable).chain(partitioned).chain([&self.node_name])
    }

    /// Whether `node` runs announcer, whatever its state.
    #[must_use]
    pub fn contains(&self, node: &str) -> bool {
        self.heartbeats.contains_key(node)
    }

    /// Returns the heartbeat of each node that runs announcer, including this node.
    #[must_use]
    pub fn heartbeats(&self) -> &BTreeMap<String, Heartbeat> {
        &self.heartbeats
    }

    /// Returns the latest report of `node`, or `None` if the node does not run announcer.
    #[must_use]
    pub fn report_of(&self, node: &str) -> Option<&NodeReport> {
        Some(&self.heartbeats.get(node)?.report)
    }

    /// Returns each node's report, sorted by node name.
    pub fn reports(&self) -> impl Iterator<Item = (&str, &NodeReport)> + Clone {
        self.heartbeats.iter().map(|(node, heartbeat)| (node.as_str(), &heartbeat.report))
    }

    /// Returns the interfaces in the report of `node`.
    #[must_use]
    pub fn links_of(&self, node: &str) -> &[super::LinkReport] {
        self.report_of(node).map_or(&[], |report| report.links.as_slice())
    }

    /// Returns the interfaces in the reports of all nodes.
    pub fn all_links(&self) -> impl Iterator<Item = &super::LinkReport> {
        self.reports().flat_map(|(_, report)| &report.links)
    }

    /// Returns this node's current report, or `None` until the agent has built one.
    #[must_use]
    pub fn own_report(&self) -> Option<&NodeReport> {
        self.own_report.as_ref()
    }

    /// Returns the state of the peer protocol.
    #[must_use]
    pub fn peering(&self) -> &Peering {
        &self.peering
    }

    /// Returns the failure detector's verdict on each node that this node probes.
    #[must_use]
    pub fn datapaths(&self) -> &BTreeMap<String, DatapathHealth> {
        &self.datapaths
    }

    /// Returns when this node last saw the allocator Lease renewed or acquired.
    pub(super) fn allocator_renewed(&self) -> Moment {
        self.allocator_renewed
    }

    /// Returns the state of `node`, or `None` if there is no evidence yet or the node does not run announcer. This node
    /// itself is always Up or Stale.
    #[must_use]
    pub(super) fn node_state(&self, objects: &Objects, node: &str, now: Moment) -> Option<NodeState> {
        let report = self.report_of(node)?;
        if let Some(since) = self.suspected_since(node).filter(|since| *since <= now) {
            let is_down = self.down_at(objects, node, since).is_some_and(|at| at <= now);
            return Some(if is_down { NodeState::Down } else { NodeState::Suspect });
        }
        // If this node loses frames too, the network may be the cause, and no node is better than another.
        if self.has_packet_loss(node) && !self.has_packet_loss(&self.node_name) {
            return Some(NodeState::Suspect);
        }
        if self.is_silent_without_witness(node, now) {
            return Some(NodeState::Suspect);
        }
        if !self.has_evidence(node) {
            return None;
        }
        let is_stale =
            !report.ready || report.is_outdated || self.agent_state(node).is_absent() || self.lacks_return_path(node);
        Some(if is_stale { NodeState::Stale } else { NodeState::Up })
    }

    /// Whether `node` has diagnosed a fault of its own. It then takes no VIP from a live leader, and keeps its `dsr` VIPs
    /// and routes only if no other node can serve them.
    #[must_use]
    pub fn is_impaired(&self, node: &str) -> bool {
        self.has_packet_loss(node)
            || self.report_of(node).is_some_and(|report| report.is_outdated)
            || self.lacks_return_path(node)
    }

    /// Whether `node` cannot send replies to the clients behind the router, although another node can.
    pub(crate) fn lacks_return_path(&self, node: &str) -> bool {
        if !self.report_of(node).is_some_and(|report| report.has_lost_gateway) {
            return false;
        }
        // The last report of a failed node or agent may still show a session.
        self.heartbeats.iter().any(|(other, heartbeat)| {
            heartbeat.report.has_established_session()
                && self.agent_state(other).is_running()
                && !self.has_dead_verdict(other)
        })
    }

    /// Records that a peer or a gateway may answer again. This matters only if all peers were lost.
    pub(super) fn on_end_of_isolation(&mut self, now: Moment) {
        if self.has_lost_all_peers() {
            self.rejoined_at = now;
        }
    }

    /// Records that an interface has gained carrier. Without carrier, no peer is probed, so none counts as lost.
    pub(super) fn on_carrier_gained(&mut self, now: Moment) {
        if self.datapaths.values().all(|datapath| datapath.liveness != Liveness::Alive) {
            self.rejoined_at = now;
        }
    }

    /// Returns when this node last regained a peer, a gateway or carrier after it had lost all peers.
    pub(crate) fn rejoined_at(&self) -> Moment {
        self.rejoined_at
    }

    /// Whether `node` reports that it loses frames, and its agent would report the end of that loss.
    fn has_packet_loss(&self, node: &str) -> bool {
        self.report_of(node).is_some_and(|report| report.has_packet_loss) && !self.datapath_of(node).is_agent_silent
    }

    /// Whether more is known of `node` than a listed heartbeat Lease, which may be old.
    fn has_evidence(&self, node: &str) -> bool {
        node == self.node_name
            || self.datapath_of(node).liveness != Liveness::Unknown
            || self.heartbeats.get(node).is_some_and(|heartbeat| !heartbeat.is_only_listed)
    }

    /// Whether `node` runs announcer and has not stopped responding. A node whose state is still unknown counts as
    /// alive, so that it keeps its VIPs. A live node is not necessarily eligible as a leader.
    #[must_use]
    pub fn is_alive(&self, node: &str, now: Moment) -> bool {
        self.contains(node) && self.suspected_since(node).is_none_or(|since| now < since)
    }

    /// Returns when `node` became Suspect, on this agent's clock.
    ///
    /// The result can be in the future. If the heartbeat Lease is the only evidence that the node is alive, the result
    /// is the time at which the node will become Suspect unless it renews the Lease. Returns `None` if the node is not
    /// Suspect and no such timeout is pending.
    #[must_use]
    pub fn suspected_since(&self, node: &str) -> Option<Moment> {
        if node == self.node_name {
            return None;
        }
        let heartbeat = self.heartbeats.get(node)?;
        let datapath = self.datapath_of(node);
        match datapath.liveness {
            Liveness::Alive => None,
            Liveness::Unknown => self.unless_paused(heartbeat.expiry()),
            Liveness::Dead if self.responds_through_agent(node) => None,
            Liveness::Dead => {
                let verdict = self.dead_since.get(node).copied().or(datapath.silent_since).unwrap_or_default();
                if self.is_renewed_despite_silence(node, heartbeat) {
                    Some(self.unless_paused(heartbeat.expiry())?.max(verdict))
                } else {
                    Some(verdict)
                }
            }
        }
    }

    /// Returns `timeout`, or `None` if the view stops being current before then.
    fn unless_paused(&self, timeout: Moment) -> Option<Moment> {
        self.is_view_current_at(timeout).then_some(timeout)
    }

    /// Whether `node` counts as responding even though its datapath has never answered a probe.
    ///
    /// This is the case if a firewall may be dropping the probes, and the node's agent reports directly to this agent
    /// that it is ready.
    fn responds_through_agent(&self, node: &str) -> bool {
        let datapath = self.datapath_of(node);
        datapath.may_be_filtered
            && datapath.silent_since.is_none()
            && self.node_update_of(node).is_some_and(|node_update| node_update.report.ready)
    }

    /// Whether `node` has renewed its heartbeat Lease since it stopped answering probes. Such a renewal indicates that
    /// the node's datapath works and that a firewall drops the probes.
    fn is_renewed_despite_silence(&self, node: &str, heartbeat: &Heartbeat) -> bool {
        let datapath = self.datapath_of(node);
        if !datapath.may_be_filtered || !heartbeat.report.ready || !is_after(heartbeat.renewed, datapath.silent_since) {
            return false;
        }
        // A watch that resumes delivers old renewals. If the agent does not respond either, or a new agent has not sent
        // its report yet, it takes a second renewal to show that the first was not from before a reboot.
        let has_lost_agent = self.connection_to(node) != Liveness::Unknown && self.node_update_of(node).is_none();
        !has_lost_agent || is_after(heartbeat.renewed_before, datapath.silent_since)
    }

    /// Returns when `node`, which became Suspect at `since`, is declared Down. Returns `None` if Kubernetes does not
    /// confirm the failure.
    fn down_at(&self, objects: &Objects, node: &str, since: Moment) -> Option<Moment> {
        let object = objects.nodes.get(node);
        let is_out_of_service =
            object.is_some_and(|object| object.taints.iter().any(|(key, _)| key == OUT_OF_SERVICE_TAINT));
        if is_out_of_service || objects.is_node_deleted(node) {
            return Some(since);
        }
        let is_leaving = self.report_of(node).is_some_and(|report| report.leaving);
        // Without probes, an expired Lease and a NotReady Node may both mean only that the node lost the API server.
        let is_confirmed = is_leaving || self.has_dead_verdict(node) && object.is_some_and(|object| !object.ready);
        // Behind a stalled watch, the Node may have become Ready again.
        if is_confirmed { self.unless_paused(since + DOWN_AFTER) } else { None }
    }

    /// Whether `node` may be alive and able to announce VIPs, even if this node cannot reach it.
    ///
    /// Suppose that n1 and n2 cannot reach each other, but both reach the clients. If each took the other for failed,
    /// they would keep taking each other's VIPs. Indirect evidence therefore counts too.
    #[must_use]
    pub fn may_be_alive(&self, node: &str, now: Moment) -> bool {
        if self.is_alive(node, now) {
            return true;
        }
        // A third node reaches it.
        if self.own_report().is_some_and(|own| own.reachability.partitioned_from.contains(node)) {
            return true;
        }
        if !self.alive_but_unreachable.contains(node) {
            return false;
        }
        // It has made a claim while it was unreachable, but may have failed since. Its Lease then expires, or a
        // majority suspects it. A majority that suspects this node too proves nothing, as when only probes are lost.
        if self.contains(node) && !self.has_recent_heartbeat(node, now) {
            return false;
        }
        !self.is_suspected_by_majority(node) || self.is_suspected_by_majority(&self.node_name)
    }

    /// Whether more than half of all nodes report that they cannot reach `node`.
    ///
    /// Only the reports of this node and of the agents connected to it are counted. As a result, at most one side of a
    /// network partition has a majority.
    fn is_suspected_by_majority(&self, node: &str) -> bool {
        let of_peers = self.heartbeats.keys().filter_map(|peer| Some(&self.node_update_of(peer)?.report));
        let reports = self.own_report.iter().chain(of_peers);
        2 * reports.filter(|report| report.reachability.suspects.contains(node)).count() > self.heartbeats.len()
    }

    /// Returns the failure detector's verdict on `node`, which is unknown if this node does not probe it.
    #[must_use]
    pub fn datapath_of(&self, node: &str) -> DatapathHealth {
        self.datapaths.get(node).copied().unwrap_or_default()
    }

    /// Whether the failure detector's verdict on `node` is Dead.
    pub(crate) fn has_dead_verdict(&self, node: &str) -> bool {
        self.datapath_of(node).liveness == Liveness::Dead
    }

    /// Returns the state of the agent on `node`.
    #[must_use]
    pub fn agent_state(&self, node: &str) -> AgentState {
        let datapath = self.datapath_of(node);
        if node == self.node_name {
            AgentState::Running
        } else if datapath.agent_absence.is_some() {
            AgentState::Absent
        } else if datapath.is_agent_silent || self.connection_to(node) == Liveness::Dead {
            AgentState::Unresponsive
        } else {
            AgentState::Running
        }
    }

    /// Whether the agent on `node` answers this agent's messages.
    #[must_use]
    pub fn is_connected(&self, node: &str) -> bool {
        self.connection_to(node) == Liveness::Alive
    }

    fn connection_to(&self, node: &str) -> Liveness {
        self.peering.peers.get(node).map_or(Liveness::Unknown, |peer| peer.agent)
    }

    /// Whether the agents on all other live nodes receive this agent's state messages. If they do, they know this
    /// node's leadership claims without reading the Leases.
    #[must_use]
    pub fn is_acknowledged_by_all(&self, now: Moment) -> bool {
        let mut others = self.heartbeats.keys().filter(|node| **node != self.node_name && self.is_alive(node, now));
        self.peering.error.is_none() && others.all(|node| self.is_connected(node))
    }

    /// Returns the latest update from the agent on `node`. Returns `None` if the agent is not responding, because
    /// the update may then be old.
    #[must_use]
    pub fn node_update_of(&self, node: &str) -> Option<&Arc<NodeUpdate>> {
        self.peering.peers.get(node).filter(|peer| peer.agent == Liveness::Alive)?.node_update.as_ref()
    }

    /// Whether `node` has a heartbeat that has not timed out yet.
    pub(super) fn has_recent_heartbeat(&self, node: &str, now: Moment) -> bool {
        self.heartbeats.get(node).is_some_and(|heartbeat| self.view_time(now) < heartbeat.expiry())
    }

    /// Returns the other nodes whose datapath answers probes but whose heartbeats do not reach the API server.
    pub fn nodes_without_heartbeat(&self, now: Moment) -> impl Iterator<Item = &String> {
        self.heartbeats.keys().filter(move |node| {
            **node != self.node_name
                && self.datapath_of(node).liveness == Liveness::Alive
                && !self.has_recent_heartbeat(node, now)
        })
    }

    /// Whether no datapath answers this node's probes, although at least one used to.
    #[must_use]
    pub fn has_lost_all_peers(&self) -> bool {
        self.silent_since.is_some()
    }

    /// Returns since when no datapath has answered this node's probes, if it [has lost all peers](Self::has_lost_all_peers).
    pub(crate) fn lost_all_peers_at(&self) -> Option<Moment> {
        self.silent_since
    }

    /// Whether this node lost all peers so recently that the fault may be its own.
    pub(crate) fn may_be_isolated(&self, now: Moment) -> bool {
        self.silent_since.is_some_and(|since| now.since(since) < MAX_ISOLATION)
    }

    /// Whether this node is isolated from the network, and therefore must not take over VIPs.
    ///
    /// This node considers itself isolated if all other nodes have stopped answering its probes, but at least one of
    /// them appears to be running: that node has not been declared dead and still renews its heartbeat Lease. This node
    /// stops considering itself isolated after `MAX_ISOLATION`.
    #[must_use]
    pub fn is_isolated(&self, now: Moment) -> bool {
        if !self.may_be_isolated(now) {
            return false;
        }
        self.silent_datapaths
            .iter()
            .any(|node| self.datapath_of(node).liveness == Liveness::Unknown && self.is_alive(node, now))
    }

    /// Whether this node has carrier, but has received nothing from its peers or gateways for a while. Either it is
    /// isolated, or the others have failed together, as when they share a hypervisor.
    #[must_use]
    pub fn may_be_sole_survivor(&self, now: Moment) -> bool {
        self.alone_since.is_some() && self.datapaths.keys().any(|node| self.is_silent_without_witness(node, now))
    }

    /// Whether this node suspects `node` although the failure detector has no verdict on it.
    ///
    /// The detector declares a peer dead only if another peer or a gateway answers meanwhile. A sole survivor has no
    /// such witness, so it waits for [`SOLE_SURVIVOR_DELAY`] instead.
    fn is_silent_without_witness(&self, node: &str, now: Moment) -> bool {
        let Some(since) = self.alone_since else { return false };
        if now.since(since) < SOLE_SURVIVOR_DELAY || self.has_packet_loss(&self.node_name) {
            return false;
        }
        if self.datapaths.get(node).is_none_or(|datapath| datapath.liveness != Liveness::Unknown) {
            return false;
        }
        if self.heartbeats.get(node).is_some_and(|heartbeat| is_after(heartbeat.renewed, self.alone_since)) {
            return false;
        }
        // A peer that has never answered may only be too distant for probes, unless everything else is silent too.
        self.silent_datapaths.contains(node) || !self.is_watch_confirmed(now) && !self.is_connected(node)
    }

    /// Returns the time against which heartbeat timeouts are evaluated. This is normally `now`. While the view is not
    /// current, it is the time at which the view ended, which pauses the timeouts.
    #[must_use]
    pub fn view_time(&self, now: Moment) -> Moment {
        self.view_end().map_or(now, |end| now.min(end))
    }

    /// Whether the view is current until `at`. If it is, a timeout that expires at that time can be trusted, because it
    /// was not caused by a stalled watch.
    #[must_use]
    pub fn is_view_current_at(&self, at: Moment) -> bool {
        self.view_time(at) == at
    }

    /// Whether the view is current because the watch has delivered this node's heartbeat, and not only because it was
    /// just listed or restored from a snapshot.
    #[must_use]
    pub fn is_watch_confirmed(&self, now: Moment) -> bool {
        self.is_view_current_at(now) && self.heartbeats.get(&self.node_name).is_some_and(|own| !own.is_only_listed)
    }

    /// Returns the time at which the view stops being current, unless the watch delivers another of this node's
    /// heartbeats.
    fn view_end(&self) -> Option<Moment> {
        self.heartbeats.get(&self.node_name).map(|own| own.observed + VIEW_GRACE)
    }

    /// Whether no datapath answers this node's probes, although at least one of the probed nodes still sends
    /// heartbeats. Only nodes for which `counts` returns true are considered.
    #[must_use]
    pub fn reaches_no_datapath(&self, now: Moment, counts: impl Fn(&str) -> bool) -> bool {
        let mut datapaths = self.datapaths.iter().filter(|(node, _)| counts(node));
        // A node that has just failed still has a recent heartbeat.
        self.silent_since.is_none_or(|since| now.since(since) > HEARTBEAT_TIMEOUT + HEARTBEAT_INTERVAL)
            && datapaths.clone().all(|(_, datapath)| datapath.liveness != Liveness::Alive)
            && datapaths.any(|(node, _)| self.is_alive(node, now) && self.has_evidence(node))
    }

    /// Returns the next time at which a timeout changes the state of a node, or changes whether this node is isolated.
    ///
    /// Returns `None` if no timeout is pending, or if timeouts are paused because the watch is not delivering this
    /// node's own heartbeats.
    #[must_use]
    pub(super) fn next_liveness_timeout(&self, objects: &Objects, now: Moment) -> Option<Moment> {
        let end_of_isolation = self.silent_since.map(|since| since + MAX_ISOLATION);
        // The election must also rerun when the view would end. If it has ended then, this node stops preempting live
        // leaders. Otherwise, later timeouts start to apply.
        let view_end = self.view_end().map(|end| end + Duration::from_millis(1));
        let of_nodes = self.heartbeats.keys().flat_map(|node| self.state_timeouts(objects, node));
        let unreachable = self.alive_but_unreachable.iter().filter_map(|node| self.heartbeats.get(node));
        let of_nodes = of_nodes.chain(unreachable.map(Heartbeat::expiry));
        let sole_survivor_at = self.alone_since.map(|since| since + SOLE_SURVIVOR_DELAY);
        of_nodes
            .chain(sole_survivor_at)
            .chain(end_of_isolation)
            .chain(view_end)
            .filter(|deadline| *deadline > now)
            .min()
    }

    /// Returns the times at which a timeout changes the state of `node`, unless an event arrives first. The times may
    /// be in the past.
    fn state_timeouts(&self, objects: &Objects, node: &str) -> impl Iterator<Item = Moment> {
        let since = self.suspected_since(node);
        since.into_iter().chain(since.and_then(|since| self.down_at(objects, node, since)))
    }

    /// Sets this node's report, and returns whether the change needs a reconcile. The report takes effect immediately,
    /// without waiting for the watch to deliver the updated heartbeat Lease.
    pub(super) fn set_own_report(&mut self, report: &NodeReport) -> bool {
        let is_relevant = self.own_report.as_ref().is_none_or(|old| old.is_relevant_change(report));
        self.own_report = Some(report.clone());
        if let Some(own) = self.heartbeats.get_mut(&self.node_name) {
            own.report = report.clone();
        }
        is_relevant
    }

    /// Returns the newest report of `node`. That is either the last one that its agent sent directly, or `from_lease`,
    /// which is the report in its heartbeat Lease. If their order is unknown, a connected agent's report wins.
    ///
    /// An agent counts as connected for a while after a split has begun, when only its Lease still arrives.
    fn newest_report(&self, node: &str, from_lease: NodeReport) -> NodeReport {
        if node == self.node_name {
            return self.own_report.clone().unwrap_or(from_lease);
        }
        let Some(sent) = self.peering.peers.get(node).and_then(|peer| peer.node_update.as_ref()) else {
            return from_lease;
        };
        if sent.report.is_newer_than(&from_lease) || self.is_connected(node) && !from_lease.is_newer_than(&sent.report)
        {
            return sent.report.clone();
        }
        from_lease
    }

    /// Stores a version of the heartbeat Lease of `node`. A new `renew_time` restarts the node's timeout.
    pub(super) fn apply_heartbeat(
        &mut self,
        node: &str,
        resource_version: String,
        renew_time: String,
        report: NodeReport,
        delivery: Delivery,
        now: Moment,
    ) -> ChangeSet {
        let had_recent_heartbeat = self.has_recent_heartbeat(node, now);
        let was_watch_confirmed = self.is_watch_confirmed(now);
        if node == self.node_name
            && delivery == Delivery::List
            && let Some(own) = &mut self.own_report
        {
            former_addresses::inherit(own, &report);
        }
        let report = self.newest_report(node, report);
        let renewed = (delivery == Delivery::Watch).then_some(now);
        let Some(heartbeat) = self.heartbeats.get_mut(node) else {
            let new = Heartbeat {
                resource_version,
                renew_time,
                observed: now,
                renewed,
                renewed_before: None,
                is_only_listed: renewed.is_none(),
                first_seen: now,
                deleted_at: None,
                report,
            };
            self.heartbeats.insert(node.to_owned(), new);
            return ChangeSet::OBJECT;
        };
        let was_deleted = heartbeat.deleted_at.take().is_some();
        let mut change = ChangeSet::OBJECT.when(was_deleted || heartbeat.report.is_relevant_change(&report));
        heartbeat.resource_version = resource_version;
        heartbeat.report = report;
        if heartbeat.renew_time == renew_time {
            return change;
        }
        heartbeat.renew_time = renew_time;
        // A list does not show when the Lease was renewed. It restarts the timeout, but makes no node Up.
        heartbeat.is_only_listed = renewed.is_none() && (heartbeat.is_only_listed || !had_recent_heartbeat);
        // Two renewals in quick succession come from a delayed watch, and count as one.
        if renewed.is_some() && heartbeat.renewed.is_some_and(|last| now.since(last) >= HEARTBEAT_INTERVAL / 2) {
            heartbeat.renewed_before = heartbeat.renewed;
        }
        if renewed.is_some() || !had_recent_heartbeat {
            heartbeat.renewed = renewed;
        }
        change |= ChangeSet::OBJECT.when(now.since(heartbeat.observed) > VIEW_GRACE);
        if node == self.node_name {
            change |= self.on_own_heartbeat(now);
        }
        if let Some(heartbeat) = self.heartbeats.get_mut(node) {
            heartbeat.observed = now;
        }
        // A working watch shows that this node is not the sole survivor, and which nodes have withdrawn their routes.
        change | ChangeSet::OBJECT.when(was_watch_confirmed != self.is_watch_confirmed(now))
    }

    /// Called when the watch delivers this node's own heartbeat, which proves that the watch works. Resumes the
    /// heartbeat timeouts of all nodes, and removes expired state.
    fn on_own_heartbeat(&mut self, now: Moment) -> ChangeSet {
        self.resume_view(now);
        // Reconcile again, to expire former addresses and to check whether unreachable nodes still renew their Leases.
        let has_former_addresses = self.own_report.as_ref().is_some_and(|own| !own.former_addresses.is_empty());
        let change = ChangeSet::OBJECT.when(has_former_addresses || !self.alive_but_unreachable.is_empty());
        self.alive_but_unreachable
            .retain(|node| self.datapaths.get(node).is_some_and(|datapath| datapath.liveness == Liveness::Dead));
        change
    }

    /// Resumes heartbeat timeouts after the watch has delivered this node's own heartbeat at `now`.
    ///
    /// If the view had ended, the timeout restarts for each node that was alive at that time.
    /// Nodes whose heartbeat had already timed out remain timed out.
    fn resume_view(&mut self, now: Moment) {
        let Some(end) = self.view_end().filter(|end| *end < now) else { return };
        self.allocator_renewed = now;
        for (node, heartbeat) in &mut self.heartbeats {
            let was_alive = end < heartbeat.expiry();
            if was_alive || *node == self.node_name {
                heartbeat.observed = now;
            } else {
                heartbeat.observed = heartbeat.observed + now.since(end);
            }
        }
    }

    /// Marks the heartbeat of `node` as deleted. See [`Self::remove_departed_nodes`].
    pub(super) fn delete_heartbeat(&mut self, node: &str, now: Moment) -> ChangeSet {
        let Some(heartbeat) = self.heartbeats.get_mut(node).filter(|heartbeat| heartbeat.deleted_at.is_none()) else {
            return ChangeSet::NONE;
        };
        heartbeat.deleted_at = Some(now);
        ChangeSet { needs_heartbeat: node == self.node_name, ..ChangeSet::OBJECT }
    }

    /// Removes each node that no longer runs announcer and whose heartbeat Lease was deleted.
    ///
    /// No timer is needed, because this function runs at least every 10 s, whenever this node receives its own
    /// heartbeat.
    pub(super) fn remove_departed_nodes(&mut self, objects: &Objects, now: Moment) -> ChangeSet {
        let all = self.heartbeats.iter();
        let departed: Vec<String> = all
            .filter(|(node, heartbeat)| self.has_departed(objects, node, heartbeat, now))
            .map(|(node, _)| node.clone())
            .collect();
        for node in &departed {
            self.heartbeats.remove(node);
        }
        (ChangeSet::OBJECT | ChangeSet::LOSS).when(!departed.is_empty())
    }

    fn has_departed(&self, objects: &Objects, node: &str, heartbeat: &Heartbeat, now: Moment) -> bool {
        let Some(deleted_at) = heartbeat.deleted_at else { return false };
        if node == self.node_name {
            return false;
        }
        if objects.is_node_deleted(node) || self.is_renamed(&heartbeat.report) {
            return true;
        }
        if self.datapath_of(node).liveness == Liveness::Alive {
            return false;
        }
        let last_evidence = self.dead_since.get(node).map_or(deleted_at, |since| deleted_at.max(*since));
        // On an uninstall, the agent reports that it is leaving, and then `announcer cleanup` deletes the Lease.
        heartbeat.report.leaving || self.view_time(now).since(last_evidence) >= DELETED_HEARTBEAT_KEPT_FOR
    }

    /// Whether a node that still has its heartbeat Lease reports one of the MAC addresses in `report`.
    fn is_renamed(&self, report: &NodeReport) -> bool {
        self.heartbeats
            .values()
            .any(|other| other.deleted_at.is_none() && !macs(&other.report).is_disjoint(&macs(report)))
    }

    /// Stores the failure detector's verdicts.
    pub(super) fn apply_datapaths(&mut self, datapaths: BTreeMap<String, DatapathHealth>, now: Moment) -> ChangeSet {
        let changed = self.datapaths != datapaths;
        let mut loss = false;
        let mut dead_since = BTreeMap::new();
        let mut silent = BTreeSet::new();
        for (node, datapath) in &datapaths {
            let before = self.datapath_of(node).liveness;
            if datapath.liveness == Liveness::Dead {
                loss |= before != Liveness::Dead;
                // If this node has been isolated, the silence began long before the verdict, and shows little about the
                // peer. The time until Down therefore counts from the verdict, or from an earlier suspicion.
                dead_since.insert(node.clone(), self.suspected_since(node).map_or(now, |since| since.min(now)));
            }
            let has_answered = before == Liveness::Alive || self.silent_datapaths.contains(node);
            if datapath.liveness != Liveness::Alive && has_answered {
                silent.insert(node.clone());
            }
        }
        for (node, heartbeat) in &mut self.heartbeats {
            if self.datapaths.get(node).is_some_and(|old| old.liveness == Liveness::Dead && !old.may_be_filtered) {
                // The node may have renewed its Lease during a partition and rebooted since. If its kernel answers
                // again, only a later renewal shows that its datapath works.
                heartbeat.renewed = None;
                heartbeat.renewed_before = None;
            }
        }
        self.dead_since = dead_since;
        self.silent_datapaths = silent;
        self.datapaths = datapaths;
        let is_alone =
            !self.datapaths.is_empty() && self.datapaths.values().all(|datapath| datapath.liveness != Liveness::Alive);
        if !is_alone {
            self.on_end_of_isolation(now);
        }
        self.alone_since = if is_alone { self.alone_since.or(Some(now)) } else { None };
        let has_lost_all = is_alone && !self.silent_datapaths.is_empty();
        self.silent_since = if has_lost_all { self.silent_since.or(Some(now)) } else { None };
        self.alive_but_unreachable
            .retain(|node| self.datapaths.get(node).is_none_or(|datapath| datapath.liveness == Liveness::Dead));
        ChangeSet::PROBE.when(changed) | ChangeSet::LOSS.when(loss)
    }

    /// Records evidence that `node` is alive, even if this node cannot reach it.
    pub(super) fn mark_alive(&mut self, node: &str, now: Moment) {
        if node != self.node_name && !self.is_alive(node, now) {
            self.alive_but_unreachable.insert(node.to_owned());
        }
    }

    /// Stores the state of the peer agents, and the reports that they sent.
    pub(super) fn apply_peers(&mut self, peering: Peering, now: Moment) -> ChangeSet {
        let old = self.peering.peers.iter().map(|(node, peer)| (node, peer.agent));
        let new = peering.peers.iter().map(|(node, peer)| (node, peer.agent));
        let mut change = ChangeSet::PROBE.when(old.ne(new));
        // Losing a node's agent can make the node Suspect. That suspicion begins now, not at the earlier verdict.
        let responding: Vec<String> = self.dead_since.keys().filter(|node| self.is_alive(node, now)).cloned().collect();
        self.dead_since.extend(responding.into_iter().map(|node| (node, now)));
        self.peering = peering;
        for (node, node_update) in self.node_updates() {
            if let Some(heartbeat) = self.heartbeats.get_mut(&node)
                && heartbeat.report != node_update.report
                && !heartbeat.report.is_newer_than(&node_update.report)
            {
                change |= ChangeSet::OBJECT.when(heartbeat.report.is_relevant_change(&node_update.report));
                heartbeat.report = node_update.report.clone();
            }
        }
        change
    }

    /// Returns the latest update of each connected agent.
    pub(super) fn node_updates(&self) -> Vec<(String, Arc<NodeUpdate>)> {
        self.peering
            .peers
            .keys()
            .filter_map(|node| Some((node.clone(), Arc::clone(self.node_update_of(node)?))))
            .collect()
    }

    /// Restarts the timeout of the allocator Lease.
    pub(crate) fn on_allocator_renewed(&mut self, now: Moment) {
        self.allocator_renewed = now;
    }

    /// Adds a node to a state that no watch feeds, such as the preview of a migration.
    pub fn insert_heartbeat(&mut self, node: String, heartbeat: Heartbeat) {
        self.heartbeats.insert(node, heartbeat);
    }

    /// Dates the heartbeats of a single list. `renewed_at` converts a Lease's `spec.renewTime` to this state's clock.
    pub(crate) fn date_heartbeats(&mut self, renewed_at: impl Fn(&str) -> Moment) {
        for heartbeat in self.heartbeats.values_mut() {
            heartbeat.observed = renewed_at(&heartbeat.renew_time);
            heartbeat.renewed = Some(heartbeat.observed);
            heartbeat.is_only_listed = false;
        }
    }
}

/// Lets unit tests set up evidence without the events that produce it.
#[cfg(test)]
impl Membership {
    pub(super) fn set_node_name(&mut self, node_name: String) {
        self.node_name = node_name;
    }

    pub(crate) fn heartbeats_mut(&mut self) -> &mut BTreeMap<String, Heartbeat> {
        &mut self.heartbeats
    }

    pub(crate) fn datapaths_mut(&mut self) -> &mut BTreeMap<String, DatapathHealth> {
        &mut self.datapaths
    }

    pub(crate) fn peering_mut(&mut self) -> &mut Peering {
        &mut self.peering
    }

    pub(crate) fn set_dead_since(&mut self, node: String, since: Moment) {
        self.dead_since.insert(node, since);
    }
}

/// Whether there is a `renewal` that cannot have been in flight already when the silence began, if there is one.
fn is_after(renewal: Option<Moment>, silent_since: Option<Moment>) -> bool {
    renewal.is_some_and(|renewal| silent_since.is_none_or(|since| renewal.since(since) >= WATCH_LATENCY))
}

fn macs(report: &NodeReport) -> BTreeSet<Mac> {
    report.links.iter().map(|link| link.mac).filter(|mac| *mac != Mac::default()).collect()
}

#[cfg(test)]
mod tests;
