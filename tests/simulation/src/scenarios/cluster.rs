//! The simulated cluster that a scripted test scenario controls: a [`World`] and a client. Simulated time advances only
//! while the scenario waits.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use announcer_core::state::ClusterState;
use announcer_schedule::{Fault, NodeId, WARM_UP, node_name};

use crate::{
    clients::{
        path::End,
        scripted::{FlowKind, ScriptedClient},
    },
    kubernetes::PodId,
    world::{Playback, STEP, World},
};

/// Timeout for changes that the agents should make promptly, without waiting for a grace period or another timer.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// Interval at which [`Cluster::wait_for`] evaluates its condition.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time between an agent's crash and its restart.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// A simulated cluster with three nodes and one Service, which has a pod on each node. Pod `n` runs on node `n`.
pub(super) const THREE_NODES: &str = "cluster 3 l2 seed 1\nservice n1 n2 n3";

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) world: World,
    pub(super) client: ScriptedClient,
    /// The successive nodes that answered ARP for the VIP while the client was sending traffic.
    pub(super) leaders: Vec<NodeId>,
    /// The total time for which the VIP had no leader or several leaders while the client was sending traffic.
    pub(super) time_without_one_leader: Duration,
}

impl Cluster {
    /// Creates a cluster from its description in the fault schedule syntax, without running it.
    pub(super) fn new(schedule: &str) -> Self {
        let world = World::new(&schedule.parse().expect("the scenario's schedule is valid"), Playback::default());
        Self { world, client: ScriptedClient::default(), leaders: Vec::new(), time_without_one_leader: Duration::ZERO }
    }

    /// Creates a cluster, and runs it until it has settled.
    #[track_caller]
    pub(super) fn start(schedule: &str) -> Self {
        let mut cluster = Self::new(schedule);
        cluster.run_for(WARM_UP);
        cluster
    }

    /// Runs the cluster and the client for the given simulated time. Panics if an invariant is violated.
    #[track_caller]
    pub(super) fn run_for(&mut self, time: Duration) {
        let end = self.world.now + time;
        while self.world.now < end {
            self.world.advance();
            self.client.run(&mut self.world);
            if let Some(violation) = &self.world.violation {
                panic!("{violation}");
            }
            if self.client.requests_to.is_some() {
                match self.leader() {
                    Some(leader) => self.leaders.extend((self.leaders.last() != Some(&leader)).then_some(leader)),
                    None => self.time_without_one_leader += STEP,
                }
            }
        }
    }

    /// Runs the cluster until `condition` holds. Panics after `timeout`.
    #[track_caller]
    pub(super) fn wait_for(&mut self, what: &str, timeout: Duration, mut condition: impl FnMut(&mut Self) -> bool) {
        let deadline = self.world.now + timeout;
        while !condition(self) {
            assert!(self.world.now < deadline, "timed out after {timeout:?} waiting until {what}");
            self.run_for(POLL_INTERVAL);
        }
    }

    pub(super) fn begin(&mut self, fault: Fault) {
        self.world.change_fault(fault, true);
    }

    pub(super) fn end(&mut self, fault: Fault) {
        self.world.change_fault(fault, false);
    }

    /// Returns the simulation state so that the caller can edit Kubernetes objects. Records the time of the edit, so
    /// that the invariant checks allow the cluster to converge again.
    pub(super) fn edit(&mut self) -> &mut World {
        self.world.observations.changed_at = self.world.now;
        self.world.observations.rates.count_fault();
        &mut self.world
    }

    /// Kills these nodes' agents, starts new ones, and waits until they have programmed the maps.
    #[track_caller]
    pub(super) fn restart_agents(&mut self, nodes: &[NodeId]) {
        nodes.iter().for_each(|node| self.begin(Fault::StopAgent(*node)));
        self.run_for(RESTART_DELAY);
        nodes.iter().for_each(|node| self.end(Fault::StopAgent(*node)));
        self.wait_for("the new agents have programmed the maps", TIMEOUT, |cluster| {
            let mut agents = nodes.iter().flat_map(|node| &cluster.world.nodes[*node].agent);
            agents.all(|agent| agent.driver.is_programmed())
        });
    }

    /// Returns the cluster state as seen by the agent on `node`.
    pub(super) fn state(&self, node: NodeId) -> &ClusterState {
        self.world.nodes[node].agent.as_ref().expect("the node has an agent").driver.state()
    }

    /// Returns the VIP of the cluster's first Service.
    pub(super) fn vip(&self) -> IpAddr {
        self.world.vip_of(0).expect("Service 0 has an IP")
    }

    /// Returns the node that answers ARP for the VIP, or `None` unless exactly one does.
    pub(super) fn leader(&self) -> Option<NodeId> {
        let World { nodes, now, .. } = &self.world;
        let mut leaders = (0..nodes.len()).filter(|node| nodes[*node].answers_arp(self.vip(), *now));
        leaders.next().filter(|_| leaders.next().is_none())
    }

    /// Returns the only node that answers ARP for the VIP, provided that it is also the holder of the VIP's Lease.
    pub(super) fn recorded_leader(&self) -> Option<NodeId> {
        let holder = self.world.api.vip_lease(self.vip())?.holder.as_ref()?;
        self.leader().filter(|leader| node_name(*leader) == *holder)
    }

    /// Returns the node that holds the IP allocator's Lease.
    pub(super) fn allocator(&self) -> Option<NodeId> {
        let holder = self.world.api.allocator()?;
        (0..self.world.nodes.len()).find(|node| node_name(*node) == holder)
    }

    /// Returns the pods that 90 new connections reach, or `None` if one of them fails.
    pub(super) fn reached_pods(&mut self) -> Option<BTreeSet<PodId>> {
        let vip = self.vip();
        let ends = (0..90).map(|_| self.client.request(&mut self.world, vip).end);
        ends.map(|end| if let End::Pod(pod) = end { Some(pod) } else { None }).collect()
    }

    /// Waits until new connections reach all of these pods and no others.
    #[track_caller]
    pub(super) fn wait_for_pods(&mut self, pods: &[PodId]) {
        let expected = Some(pods.iter().copied().collect());
        self.wait_for(&format!("new connections reach the pods {pods:?}"), TIMEOUT, |cluster| {
            cluster.reached_pods() == expected
        });
    }

    /// Adds a pod on `node` to the cluster's first Service.
    pub(super) fn add_pod(&mut self, node: NodeId) -> PodId {
        self.begin(Fault::AddPod(0, node));
        self.world.kubernetes.pods.len() - 1
    }

    pub(super) fn delete_pod(&mut self, pod: PodId) {
        let world = self.edit();
        world.kubernetes.pods[pod].deleted_at = Some(world.now);
    }

    /// Opens flows to the VIP that must stay on their pods.
    pub(super) fn open(&mut self, kind: FlowKind, count: usize) {
        let vip = self.vip();
        self.client.open(&mut self.world, vip, kind, count);
    }

    /// Starts short connections, long connections and UDP flows to the VIP.
    #[track_caller]
    pub(super) fn start_load(&mut self) {
        self.client.requests_to = Some(self.vip());
        self.open(FlowKind::Tcp, 50);
        self.open(FlowKind::Udp, 10);
        self.run_for(Duration::from_secs(1));
    }

    /// Continues the client's traffic for two seconds, and stops it. Asserts that no request or datagram was lost, and
    /// that every flow has stayed on its pod.
    #[track_caller]
    pub(super) fn assert_nothing_lost(&mut self) {
        self.run_for(Duration::from_secs(2));
        self.client.finish(&mut self.world);
        let ScriptedClient { lost, broken, .. } = &self.client;
        assert!(broken.is_empty(), "{} packets of broken flows, first: {}", broken.len(), broken[0]);
        assert!(lost.is_empty(), "{} packets lost, first: {}", lost.len(), lost[0]);
    }
}
