//! A gateway with two nginx pods and `externalTrafficPolicy: Local`, behind FRR without BFD.
//!
//! No request in progress on a living pod may fail in a rollout, a drain or a power loss. The rollout and the drain may
//! not fail a new connection either. The case acts as the kubelet and the EndpointSlice controller.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::{Context, bail, ensure};
use serde_json::json;

use super::{FETCH_TIMEOUT, WITHIN};
use crate::support::{
    bgp::{Daemon, Routed},
    cluster::Carrier,
    kube::{
        Kind,
        objects::{self, State},
    },
    lab::{
        Nginx,
        traffic::{Prober, SlowRequest},
    },
    runner::Scope,
    wait::wait_for,
};

const SERVICE: &str = "gateway";
/// The interval between new connections.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// Number of consecutive new connections that show which pods are in use. The chance that all of them miss one of three
/// pods is about 10^-9.
const SAMPLE_SIZE: usize = 50;
/// Minimum number of slow requests on each pod during an event.
const MIN_REQUESTS_PER_POD: usize = 8;
/// Maximum number of slow requests to start for one event.
const MAX_REQUESTS: usize = 100;

/// A pod in the gateway's EndpointSlice.
struct Replica {
    nginx: Nginx,
    /// The index in the cluster's `pods`.
    index: usize,
    node: u8,
    state: State,
}

struct Gateway {
    /// The replicas, by pod name.
    replicas: BTreeMap<String, Replica>,
    vip: SocketAddr,
    routed: Routed,
}

impl Gateway {
    /// Creates the cluster and the Service, without pods.
    fn new(scope: &Scope) -> anyhow::Result<Self> {
        // Both timers are much longer than any wait of this test, so the failover cannot depend on them.
        let restart = json!({"enabled": true, "restartTimeSeconds": 180});
        let peer = json!({"timers": {"holdTimeSeconds": 180}, "gracefulRestart": restart});
        let routed = Routed::new(scope.run, |cluster, far| Daemon::Frr.start(cluster, far, false), peer, &[])?;
        let mut service = objects::service(SERVICE);
        service["spec"]["externalTrafficPolicy"] = "Local".into();
        service["spec"]["ports"] = json!([{"name": "http", "protocol": "TCP", "port": 80, "targetPort": Nginx::PORT}]);
        routed.cluster.api().apply(&service)?;
        let vip = SocketAddr::from((routed.cluster.address(SERVICE, WITHIN)?, 80));
        Ok(Self { replicas: BTreeMap::new(), vip, routed })
    }

    fn replica(&mut self, pod: &str) -> anyhow::Result<&mut Replica> {
        self.replicas.get_mut(pod).with_context(|| format!("{pod} is not a pod of the gateway"))
    }

    fn ready_replicas(&self) -> impl Iterator<Item = (&String, &Replica)> {
        self.replicas.iter().filter(|(_, replica)| replica.state == State::Ready)
    }

    fn apply_slice(&self) -> anyhow::Result<()> {
        let cluster = &self.routed.cluster;
        let pods: Vec<_> = self.replicas.values().map(|one| (&cluster.pods[one.index], one.state)).collect();
        let mut slice = objects::slice(SERVICE, &pods);
        slice["ports"] = json!([{"name": "http", "protocol": "TCP", "port": Nginx::PORT}]);
        // In this case, only a terminating pod fails its readiness probe.
        for (at, (_, state)) in pods.iter().enumerate() {
            slice["endpoints"][at]["conditions"]["terminating"] = (*state != State::Ready).into();
        }
        cluster.api().apply(&slice).map(drop)
    }

    /// Starts a pod on `node`, adds its ready endpoint, and returns its name.
    fn start_pod(&mut self, node: u8) -> anyhow::Result<String> {
        let cluster = &mut self.routed.cluster;
        let index = cluster.add_pods(&[node])?[0];
        let pod = &cluster.pods[index];
        let (name, nginx) = (pod.name.clone(), Nginx::start(cluster.lab.run, pod)?);
        self.replicas.insert(name.clone(), Replica { nginx, index, node, state: State::Ready });
        self.apply_slice()?;
        Ok(name)
    }

    fn start_prober(&self) -> Prober {
        Prober::start(&self.routed.far.client, self.vip, PROBE_INTERVAL, FETCH_TIMEOUT)
    }

    fn wait_next_hops(&self) -> anyhow::Result<()> {
        let nodes: Vec<u8> = self.ready_replicas().map(|(_, replica)| replica.node).collect();
        self.routed.wait_next_hops(self.vip.ip(), &nodes)
    }

    /// Waits until the router uses the nodes of the ready pods, and new connections reach exactly those pods.
    fn wait_converged(&self, prober: &Prober) -> anyhow::Result<()> {
        self.wait_next_hops()?;
        let since = Instant::now();
        let ready: Vec<&String> = self.ready_replicas().map(|(name, _)| name).collect();
        wait_for(&format!("new connections reach exactly the pods {ready:?}"), WITHIN, || {
            let mut sample = prober.so_far();
            sample.probes.retain(|probe| probe.begun >= since);
            let Some(first) = sample.probes.len().checked_sub(SAMPLE_SIZE) else { return Ok(false) };
            sample.probes.drain(..first);
            Ok(sample.lost().is_empty() && sample.pods().keys().eq(ready.iter().copied()))
        })
        .with_context(|| prober.so_far().summary())
    }

    /// Starts slow requests until each ready pod has at least [`MIN_REQUESTS_PER_POD`].
    fn start_requests(&self) -> anyhow::Result<Vec<SlowRequest>> {
        let mut requests = Vec::new();
        while requests.len() < MAX_REQUESTS {
            requests.push(SlowRequest::start(&self.routed.far.client, self.vip)?);
            let count = |pod: &str| requests.iter().filter(|request| request.pod == pod).count();
            if self.ready_replicas().all(|(pod, _)| count(pod) >= MIN_REQUESTS_PER_POD) {
                SlowRequest::wait_progress(&requests)?;
                return Ok(requests);
            }
        }
        bail!("a pod received fewer than {MIN_REQUESTS_PER_POD} of {MAX_REQUESTS} requests")
    }

    /// Marks the pod's endpoint as terminating. The pod keeps listening until it receives no new connections, as during
    /// a preStop hook. Then nginx starts its graceful shutdown, and the readiness probe fails.
    fn terminate(&mut self, pod: &str, prober: &Prober) -> anyhow::Result<()> {
        self.replica(pod)?.state = State::Draining;
        self.apply_slice()?;
        self.wait_converged(prober)?;
        let replica = self.replica(pod)?;
        replica.nginx.quit()?;
        replica.state = State::Unready;
        self.apply_slice()
    }

    /// Checks that the requests are still in progress, completes them, and removes the terminating pod once it exits.
    fn finish_termination(&mut self, pod: &str, requests: Vec<SlowRequest>, prober: &Prober) -> anyhow::Result<()> {
        self.wait_converged(prober)?;
        SlowRequest::wait_progress(&requests)?;
        ensure!(self.replica(pod)?.nginx.is_running()?, "nginx in {pod} exited with requests in progress");
        SlowRequest::complete(requests)?;
        let replica = self.replica(pod)?;
        replica.nginx.wait_exit()?;
        let index = replica.index;
        self.routed.cluster.pods[index].remove()?;
        self.replicas.remove(pod);
        self.apply_slice()?;
        self.wait_converged(prober)
    }

    /// Replaces a pod as a rolling update does: the new pod on `node` is ready before the old one terminates. Returns
    /// the name of the new pod.
    fn roll_out(&mut self, old: &str, node: u8, prober: &Prober) -> anyhow::Result<String> {
        let requests = self.start_requests()?;
        let new = self.start_pod(node)?;
        self.wait_converged(prober)?;
        self.terminate(old, prober)?;
        self.finish_termination(old, requests, prober)?;
        Ok(new)
    }

    /// Cordons the pod's node and evicts the pod. Its replacement on `node` becomes ready only afterwards.
    fn drain(&mut self, pod: &str, node: u8, prober: &Prober) -> anyhow::Result<()> {
        let requests = self.start_requests()?;
        let drained = format!("n{}", self.replica(pod)?.node);
        let taint = json!({"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"});
        let cordon = json!({"spec": {"unschedulable": true, "taints": [taint]}});
        self.routed.cluster.api().merge(Kind::Node, (None, &drained), cordon, false)?;
        self.terminate(pod, prober)?;
        self.start_pod(node)?;
        self.finish_termination(pod, requests, prober)
    }

    /// Cuts the power of the pod's node. The Node and the endpoint stay ready, because Kubernetes takes longer to
    /// detect the failure than this function runs.
    fn lose_power(&mut self, pod: &str, prober: &Prober) -> anyhow::Result<()> {
        let mut requests = self.start_requests()?;
        let node = format!("n{}", self.replica(pod)?.node);
        self.routed.cluster.power_off(&node, Carrier::Kept)?;
        self.replicas.remove(pod);
        requests.retain(|request| request.pod != pod);
        self.wait_converged(prober)?;
        SlowRequest::wait_progress(&requests)?;
        SlowRequest::complete(requests)
    }
}

pub(super) fn keeps_requests(scope: &mut Scope) -> anyhow::Result<()> {
    let mut gateway = Gateway::new(scope)?;
    let (on_n1, on_n2) = (gateway.start_pod(1)?, gateway.start_pod(2)?);
    gateway.wait_next_hops()?;
    gateway.routed.wait_answer(gateway.vip.ip())?;

    let prober = gateway.start_prober();
    gateway.wait_converged(&prober)?;
    let on_n3 = gateway.roll_out(&on_n1, 3, &prober).context("while a rollout moves a pod to another node")?;
    let on_n2 = gateway.roll_out(&on_n2, 2, &prober).context("while a rollout replaces a pod on its node")?;
    let drain_start = Instant::now();
    gateway.drain(&on_n2, 1, &prober).context("during the drain")?;
    let planned = prober.finish()?;
    if let Some(first) = planned.lost().first() {
        let event = if first.begun < drain_start { "rollout" } else { "drain" };
        bail!("new connections failed, first in the {event}, at {}: {}", planned.lost_when(), planned.summary());
    }

    let prober = gateway.start_prober();
    gateway.lose_power(&on_n3, &prober).context("during the power loss")?;
    scope.note(format!("rollout and drain: {}", planned.summary()));
    scope.note(format!("power loss: {}", prober.finish()?.summary()));
    Ok(())
}
