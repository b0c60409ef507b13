//! Checks the invariant that UDP flows and clients with session affinity return to their original pod after a fault.
//!
//! While a client's backend node is suspected to have failed, another node assigns the client to a second pod. Nothing
//! in a packet shows which assignment is older, so the guarantee is weaker than for TCP:
//!
//! | The client began | It returns to its pod after |
//! | --- | --- |
//! | while all nodes were healthy | any faults and changes of endpoints |
//! | during a node's outage, or up to 23 s later | that outage, and then single outages without changes of endpoints |
//! | during or shortly after the outages of two nodes, or without a peer key | nothing |

use std::time::Duration;

use announcer_ebpf::abi::FlowKey;
use announcer_schedule::{Fault, node_name};

use super::Oracle;
use crate::{
    clients::{
        Twin,
        path::{End, Path},
    },
    world::World,
};

/// Maximum time between a node's recovery and its clients reaching their original pods again. This includes time for
/// the additional probes that a flapping node must answer to be considered healthy.
const RETURNS_AFTER: Duration = Duration::from_millis(2_500);
/// Time after a node's outage during which other nodes may still serve flows that would normally go to that node.
const AFTERMATH: Duration = Duration::from_secs(23);
/// Time after all nodes have received a change of endpoints from which they have the same Maglev tables.
const TABLES_SHARED_AFTER: Duration = Duration::from_secs(5);

/// The expectation that a UDP flow or a client with session affinity stays on the pod that received its first packet.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Binding {
    home: Twin,
    /// Whether the client sent its first packet during a node outage or shortly after one.
    began_in_outage: bool,
    /// The resource version of the Service's EndpointSlice when the client sent its first packet.
    endpoints_version: usize,
}

impl Binding {
    /// Records that a client's first packet reached the pod that `home` identifies. Returns `None` if the cluster's
    /// current state does not guarantee that the client stays on that pod.
    pub(crate) fn new(home: Twin, world: &World) -> Option<Self> {
        let outages = world.recently_unhealthy(AFTERMATH);
        let service = world.kubernetes.pods[home.pod].service;
        let endpoints_version = world.kubernetes.services[service].changed.1;
        let is_known_to_all = world
            .observations
            .nodes
            .iter()
            .all(|node| node.outdated_at.get(&service).is_none_or(|at| world.now - *at > TABLES_SHARED_AFTER));
        let has_settled = world.now - world.kubernetes.services[service].changed.0 > TABLES_SHARED_AFTER;
        let is_promised = outages < 2 && !world.schedule.keyless && is_known_to_all && has_settled;
        // A node that misses changes is Stale, so its new flows go to other nodes, as in an outage.
        let has_outdated_node = world.faults.any(|fault| matches!(fault, Fault::CutApi(_) | Fault::StallWatch(..)));
        is_promised.then_some(Self { home, began_in_outage: outages > 0 || has_outdated_node, endpoints_version })
    }

    /// Whether the client is still guaranteed to return to its original pod. The guarantee ends, for example, when the
    /// pod is no longer ready.
    pub(crate) fn is_promised(&self, world: &World) -> bool {
        let pod = &world.kubernetes.pods[self.home.pod];
        let have_endpoints_changed = world.kubernetes.services[pod.service].changed.1 != self.endpoints_version;
        self.home.survives(world)
            && pod.is_ready
            && !world.may_be_unknown()
            && !(self.began_in_outage && have_endpoints_changed)
            && !(self.began_in_outage && world.recently_unhealthy(AFTERMATH) > 1)
    }

    /// Records a violation if a client's packet was required to reach the client's original pod and did not.
    pub(crate) fn check(&self, flow: &FlowKey, path: &Path, world: &mut World) {
        if path.end == End::Pod(self.home.pod) {
            return;
        }
        let (service, node) = (world.kubernetes.pods[self.home.pod].service, world.kubernetes.pods[self.home.pod].node);
        let history = &world.observations.nodes[node];
        let is_up = world.now - history.unhealthy_at.max(history.agentless_at) > RETURNS_AFTER;
        if is_up && world.must_reach(service, node, path) && !world.is_split_in_way(service, path) {
            let (client, pod, node) = (flow.client.ip(), self.home.pod, node_name(node));
            world.violate(
                Oracle::BindingLost,
                format!("client {client} of service {service}, pod {pod} on {node}: {path}"),
            );
        }
    }
}

impl World {
    /// Returns the number of nodes that were unhealthy or had no agent within the last `time`.
    ///
    /// If frames were lost at random or probes were filtered in that period, all nodes are counted, because an affected
    /// node suspects all other nodes of having failed.
    pub(super) fn recently_unhealthy(&self, time: Duration) -> usize {
        let (nodes, since) = (&self.observations.nodes, self.now.saturating_sub(time));
        // A node that returns still suspects the nodes that were unreachable when it failed.
        let recent = nodes.iter().filter(|node| node.unhealthy_at >= since);
        let since = recent.map(|node| node.failed_at.saturating_sub(RETURNS_AFTER)).fold(since, Duration::min);
        if self.observations.lossy_at.is_some_and(|at| at >= since) {
            return self.nodes.len();
        }
        nodes.iter().filter(|node| node.unhealthy_at.max(node.agentless_at) >= since).count()
    }
}
