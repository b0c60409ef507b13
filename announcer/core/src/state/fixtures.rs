//! A cluster state that tests drive through events, as the agent does.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use super::{
    AllocationCause, ChangeSet, ClusterState, DatapathHealth, Lease, LinkReport, Liveness, Mac, Moment, Node,
    NodeReport, NodeState, NodeUpdate, Peer, Peering, StateEvent, Urgency, VipLease, WatchUpdate,
};
use crate::names;

pub(super) const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

pub(super) fn at(seconds: u64) -> Moment {
    Moment(Duration::from_secs(seconds))
}

/// Returns the report of a ready node with one interface, whose MAC address ends in the byte `mac`.
pub(super) fn report(mac: u8) -> NodeReport {
    let (name, mac) = ("eth0".to_owned(), Mac([2, 0, 0, 0, 0, mac]));
    let link = LinkReport { name, mac, addresses: Vec::new(), up: true, mtu: 1_500, prefixes: Vec::new() };
    NodeReport { ready: true, links: vec![link], ..NodeReport::default() }
}

pub(super) fn alive() -> DatapathHealth {
    DatapathHealth { liveness: Liveness::Alive, ..DatapathHealth::default() }
}

pub(super) fn dead(silent_since: Option<u64>, may_be_filtered: bool) -> DatapathHealth {
    DatapathHealth { liveness: Liveness::Dead, silent_since: silent_since.map(at), may_be_filtered, ..alive() }
}

impl ChangeSet {
    pub(crate) fn reconciles(self) -> bool {
        self.reconcile.is_some()
    }

    pub(crate) fn is_urgent(self) -> bool {
        self.reconcile == Some(Urgency::Immediate)
    }

    /// Whether the change causes a reconcile, a snapshot and an IP allocation run.
    pub(crate) fn allocates(self) -> bool {
        self.reconciles() && self.needs_snapshot && self.allocation.is_some()
    }

    pub(crate) fn is_request(self) -> bool {
        self.allocates() && self.allocation == Some(AllocationCause::Request)
    }
}

/// A test fixture: the cluster state and clock of the agent on node n1, in a cluster with one other node, n2.
pub(super) struct Observer {
    pub(super) state: ClusterState,
    pub(super) now: Moment,
}

impl Observer {
    /// Starts the agent at time 0, with both Nodes and both heartbeat Leases listed.
    pub(super) fn start() -> Self {
        let mut observer = Self { state: ClusterState::new("n1"), now: at(0) };
        let nodes = ["n1", "n2"].map(|node| (node.to_owned(), Node { ready: true, ..Node::default() }));
        observer.apply(StateEvent::Nodes(WatchUpdate::Replace(nodes.into())));
        observer.apply(StateEvent::Services(WatchUpdate::Replace(Vec::new())));
        observer.list(None);
        observer
    }

    pub(super) fn apply(&mut self, event: StateEvent) -> ChangeSet {
        self.state.apply(event, self.now)
    }

    /// Advances the clock to `seconds`. Simulates a working watch by delivering n1's own heartbeat every 10 s.
    pub(super) fn run_until(&mut self, seconds: u64) {
        for second in (self.now.0.as_secs() + 1..=seconds).filter(|second| second % 10 == 0) {
            self.now = at(second);
            self.renew("n1", report(1));
        }
        self.now = at(seconds);
    }

    /// Simulates a relist of the Leases. The list contains both nodes' heartbeat Leases with a new renew time, and the
    /// Lease of [`VIP`] if `vip` is set.
    pub(super) fn list(&mut self, vip: Option<VipLease>) -> ChangeSet {
        let vip = vip.map(|lease| (names::vip_lease(VIP), Lease::Vip { ip: VIP, lease }));
        let leases = [self.heartbeat("n1", report(1)), self.heartbeat("n2", report(2))].into_iter().chain(vip);
        self.apply(StateEvent::Leases(WatchUpdate::Replace(leases.collect())))
    }

    pub(super) fn renew(&mut self, node: &str, report: NodeReport) -> ChangeSet {
        let (name, lease) = self.heartbeat(node, report);
        self.apply(StateEvent::Leases(WatchUpdate::Apply(name, lease)))
    }

    pub(super) fn write_vip_lease(&mut self, lease: VipLease) -> ChangeSet {
        self.apply(StateEvent::Leases(WatchUpdate::Apply(names::vip_lease(VIP), Lease::Vip { ip: VIP, lease })))
    }

    pub(super) fn delete_lease(&mut self, name: String) -> ChangeSet {
        self.apply(StateEvent::Leases(WatchUpdate::Delete(name)))
    }

    /// Sets the failure detector's result for n2.
    pub(super) fn probe(&mut self, health: DatapathHealth) -> ChangeSet {
        self.apply(StateEvent::Datapaths([("n2".to_owned(), health)].into()))
    }

    /// Simulates receiving a state update from the agent on n2. `None` means that the agent on n2 does not
    /// respond.
    pub(super) fn receive(&mut self, node_update: Option<NodeUpdate>) -> ChangeSet {
        let agent = if node_update.is_some() { Liveness::Alive } else { Liveness::Dead };
        let peer = Peer { agent, node_update: node_update.map(Arc::new), ..Peer::default() };
        self.apply(StateEvent::Peers(Peering { error: None, peers: BTreeMap::from([("n2".to_owned(), peer)]) }))
    }

    /// Sets the Node object of n2. `None` deletes it.
    pub(super) fn set_node(&mut self, node: Option<Node>) -> ChangeSet {
        let name = || "n2".to_owned();
        self.apply(StateEvent::Nodes(node.map_or(WatchUpdate::Delete(name()), |node| WatchUpdate::Apply(name(), node))))
    }

    /// Returns the state of n2.
    pub(super) fn peer(&self) -> Option<NodeState> {
        self.state.node_state("n2", self.now)
    }

    fn heartbeat(&self, node: &str, report: NodeReport) -> (String, Lease) {
        let (resource_version, renew_time) = (String::new(), format!("{:?}", self.now));
        (names::node_lease(node), Lease::Node { node: node.to_owned(), resource_version, renew_time, report })
    }
}
