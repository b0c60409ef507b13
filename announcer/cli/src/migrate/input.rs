//! The objects that a migration reads, and the cluster state that they describe.

use announcer_core::state::{ClusterState, Kind};
use announcer_kube::watch::{cilium_config, list};
use serde_json::Value;

const GROUP: &str = announcer_core::names::GROUP;

/// Identifies Kubernetes objects to read from the cluster for a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObjectQuery {
    pub group: &'static str,
    pub kind: &'static str,
    /// A field selector. If it is empty, all objects of the kind are read.
    pub fields: &'static str,
}

impl ObjectQuery {
    pub(super) const fn all(group: &'static str, kind: &'static str) -> Self {
        Self { group, kind, fields: "" }
    }
}

/// The queries of every migration.
pub(super) const QUERIES: [ObjectQuery; 9] = [
    ObjectQuery::all("", "Service"),
    ObjectQuery::all("discovery.k8s.io", "EndpointSlice"),
    ObjectQuery::all("", "Node"),
    ObjectQuery { group: "", kind: "ConfigMap", fields: "metadata.name=cilium-config" },
    ObjectQuery::all(GROUP, "LoadBalancerIPPool"),
    ObjectQuery::all(GROUP, "L2AnnouncementPolicy"),
    ObjectQuery::all(GROUP, "BGPClusterConfig"),
    ObjectQuery::all(GROUP, "BGPPeerConfig"),
    ObjectQuery::all(GROUP, "BGPRouteAdvertisement"),
];

/// Builds the cluster state from the Services, the Nodes, the CiliumNodes, Cilium's ConfigMap and announcer's objects
/// in `objects`.
#[must_use]
pub fn cluster_state(objects: &[Value]) -> ClusterState {
    let mut state = ClusterState::default();
    list::add_objects(&mut state, objects, &[Kind::Services, Kind::Nodes, Kind::CiliumNodes]);
    state.objects.cilium = cilium_config::from_objects(objects);
    add_own_objects(&mut state, objects);
    state
}

/// Adds announcer's objects among `objects` to `state`, replacing those of the same name.
pub(super) fn add_own_objects(state: &mut ClusterState, objects: &[Value]) {
    let kinds = [Kind::Pools, Kind::Policies, Kind::BgpClusterConfigs, Kind::BgpPeerConfigs, Kind::BgpAdvertisements];
    list::add_objects(state, objects, &kinds);
}
