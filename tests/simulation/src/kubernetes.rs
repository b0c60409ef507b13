//! Pods, and the Kubernetes controllers that maintain Nodes and EndpointSlices.

use std::{collections::BTreeMap, net::IpAddr, ops::RangeInclusive, time::Duration};

use announcer_core::{
    names,
    state::{Endpoint, Family, Node, ObjectName, Protocol, Service, ServicePort, TrafficPolicy},
};
use announcer_schedule::{Fault, NodeId, ServiceSpec, node_name};
use ipnet::IpNet;

use crate::{
    api::{ApiServer, HOSTNAME_LABEL},
    lan::{self, Faults},
};

/// Time without a kubelet heartbeat after which a Node is NotReady (`node-monitor-grace-period`).
const NOT_READY_AFTER: Duration = Duration::from_secs(50);
/// Time for which pods tolerate an unreachable Node before they are evicted and replaced.
const EVICTION_AFTER: Duration = Duration::from_secs(300);
/// Time for which a deleted pod keeps serving.
const TERMINATION_TIME: Duration = Duration::from_secs(3);

/// The TCP and UDP port of every pod, and of every Service that does not share its VIP.
pub(crate) const PORT: u16 = 80;

/// The TCP and UDP ports that a Service with port ranges forwards in addition.
pub(crate) const PORT_RANGE: RangeInclusive<u16> = 10_000..=19_999;

pub(crate) type PodId = usize;

#[derive(Debug)]
pub(crate) struct Pod {
    pub(crate) service: usize,
    pub(crate) node: NodeId,
    pub(crate) ip: IpAddr,
    pub(crate) deleted_at: Option<Duration>,
    /// Whether the pod's process has exited. The Pod object remains Terminating until the kubelet can reach the API
    /// server.
    pub(crate) is_gone: bool,
    /// Whether the EndpointSlice lists the pod as ready.
    pub(crate) is_ready: bool,
    /// When the pod became ready, if it is.
    pub(crate) ready_at: Duration,
}

#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) name: ObjectName,
    pub(crate) spec: ServiceSpec,
    pub(crate) port: u16,
    /// The time of the last change to the Service's EndpointSlice, and the resource version after that change.
    pub(crate) changed: (Duration, usize),
}

#[derive(Debug)]
pub(crate) struct Kubernetes {
    pub(crate) services: Vec<Workload>,
    pub(crate) pods: Vec<Pod>,
    /// For each node, the last time at which its kubelet reached the API server.
    kubelet_seen: Vec<Duration>,
    /// For each Node, the last time at which it was NotReady, or `None` if it has always been Ready.
    pub(crate) not_ready_at: Vec<Option<Duration>>,
    /// The node that has a `NoExecute` taint.
    pub(crate) tainted: Option<NodeId>,
}

impl Kubernetes {
    pub(crate) fn new(nodes: usize) -> Self {
        let (kubelet_seen, not_ready_at) = (vec![Duration::ZERO; nodes], vec![None; nodes]);
        Self { services: Vec::new(), pods: Vec::new(), kubelet_seen, not_ready_at, tainted: None }
    }

    pub(crate) fn add_service(&mut self, spec: &ServiceSpec, api: &mut ApiServer, now: Duration) {
        let index = self.services.len();
        let name = ObjectName { namespace: "default".to_owned(), name: format!("service-{index}") };
        let port = if spec.is_shared { 1_000 + index as u16 } else { PORT };
        let service_port =
            |protocol: Protocol| ServicePort { name: protocol.to_string(), protocol, port, node_port: None };
        let mut annotations = BTreeMap::new();
        if spec.is_shared {
            annotations.insert(names::SHARING_KEY_ANNOTATIONS[0].to_owned(), "shared".to_owned());
        }
        if spec.is_passthrough {
            annotations.insert(names::FORWARDING_ANNOTATION.to_owned(), "passthrough".to_owned());
        }
        if spec.has_ranges {
            let range = format!("{}-{}", PORT_RANGE.start(), PORT_RANGE.end());
            annotations.insert(names::PORTS_ANNOTATION.to_owned(), range);
            if !spec.is_sticky {
                // The clients' flows are independent, so the warning about session affinity does not apply.
                annotations.insert(names::TRAFFIC_CHECK_ANNOTATION.to_owned(), "disabled".to_owned());
            }
        }
        if spec.has_egress {
            annotations.insert(names::EGRESS_ANNOTATION.to_owned(), "true".to_owned());
        }
        let service = Service {
            uid: name.name.clone(),
            generation: 1,
            created: index as i64,
            load_balancer: true,
            class: Some(names::CLASS.to_owned()),
            annotations,
            families: vec![if spec.is_ipv6 { Family::V6 } else { Family::V4 }],
            ports: vec![service_port(Protocol::Tcp), service_port(Protocol::Udp)],
            traffic_policy: if spec.is_local { TrafficPolicy::Local } else { TrafficPolicy::Cluster },
            affinity: spec.is_sticky.then_some(Duration::from_secs(10_800)),
            has_selector: true,
            ..Service::default()
        };
        api.put_service(&name, service);
        self.services.push(Workload { name, spec: spec.clone(), port, changed: (now, api.log.len()) });
        spec.pods.iter().for_each(|node| self.add_pod(index, *node));
    }

    pub(crate) fn add_pod(&mut self, service: usize, node: NodeId) {
        let neighbours = self.pods.iter().filter(|pod| pod.node == node).count();
        let ip = pod_ip(node, neighbours as u8 + 1, self.services[service].spec.is_ipv6);
        self.pods.push(Pod {
            service,
            node,
            ip,
            deleted_at: None,
            is_gone: false,
            is_ready: false,
            ready_at: Duration::ZERO,
        });
    }

    pub(crate) fn delete_oldest_pod(&mut self, service: usize, now: Duration) {
        if let Some(pod) = self.pods.iter_mut().find(|pod| pod.service == service && pod.deleted_at.is_none()) {
            pod.deleted_at = Some(now);
        }
    }

    pub(crate) fn delete_pods(&mut self, service: usize, node: NodeId, now: Duration) {
        for pod in self.pods.iter_mut().filter(|pod| pod.service == service && pod.node == node) {
            pod.deleted_at.get_or_insert(now);
        }
    }

    /// Deletes the pods on `node`, and starts their replacements on `target`.
    pub(crate) fn replace_pods(&mut self, node: NodeId, target: NodeId, now: Duration) {
        for index in 0..self.pods.len() {
            let pod = &mut self.pods[index];
            if pod.node == node && pod.deleted_at.is_none() {
                pod.deleted_at = Some(now);
                let service = pod.service;
                self.add_pod(service, target);
            }
        }
    }

    /// Returns the Services that use the VIP of `service`, including itself.
    pub(crate) fn sharing_with(&self, service: usize) -> impl Iterator<Item = usize> {
        let own = &self.services[service].spec;
        let candidates = if own.is_shared { 0..self.services.len() } else { service..service + 1 };
        candidates.filter(move |index| {
            let other = &self.services[*index].spec;
            (other.is_shared, other.is_ipv6) == (own.is_shared, own.is_ipv6)
        })
    }

    /// Whether any Service on the VIP of `service` is in passthrough mode.
    pub(crate) fn has_passthrough_vip(&self, service: usize) -> bool {
        self.sharing_with(service).any(|other| self.services[other].spec.is_passthrough)
    }

    pub(crate) fn pod_at(&self, ip: IpAddr) -> Option<PodId> {
        self.pods.iter().position(|pod| pod.ip == ip)
    }

    /// Runs the node controller, the kubelets and the EndpointSlice controller once.
    pub(crate) fn reconcile(&mut self, api: &mut ApiServer, faults: &Faults, now: Duration) {
        if faults.has(Fault::ApiDown) {
            // The node controller restarts its timers when it can work again.
            let recent = self.kubelet_seen.iter_mut().filter(|seen| now - **seen < NOT_READY_AFTER);
            return recent.for_each(|seen| *seen = now);
        }
        for node in 0..self.kubelet_seen.len() {
            if faults.reaches_api(node) {
                self.kubelet_seen[node] = now;
            }
            if !self.is_node_ready(node, now) {
                self.not_ready_at[node] = Some(now);
            }
            let mut object = node_object(node, self.is_node_ready(node, now), faults);
            object.taints.extend((self.tainted == Some(node)).then(|| ("maintenance".into(), "NoExecute".into())));
            api.put_node(&node_name(node), object);
        }
        self.evict(now);
        for index in 0..self.pods.len() {
            let is_node_ready = self.is_node_ready(self.pods[index].node, now);
            let pod = &mut self.pods[index];
            let has_kubelet = faults.reaches_api(pod.node);
            pod.is_gone |= has_kubelet && pod.deleted_at.is_some_and(|at| now - at >= TERMINATION_TIME);
            if !pod.is_ready {
                pod.ready_at = now;
            }
            // Only a kubelet can make a pod ready.
            pod.is_ready = pod.deleted_at.is_none() && is_node_ready && (pod.is_ready || has_kubelet);
        }
        for service in 0..self.services.len() {
            if api.put_endpoints(&self.services[service].name, self.endpoints(service, now)) {
                self.services[service].changed = (now, api.log.len());
            }
        }
    }

    fn is_node_ready(&self, node: NodeId, now: Duration) -> bool {
        now - self.kubelet_seen[node] < NOT_READY_AFTER
    }

    /// Replaces the pods of nodes that have been unreachable for too long.
    fn evict(&mut self, now: Duration) {
        let Some(target) = (0..self.kubelet_seen.len()).find(|node| self.kubelet_seen[*node] == now) else { return };
        for node in 0..self.kubelet_seen.len() {
            if now - self.kubelet_seen[node] >= NOT_READY_AFTER + EVICTION_AFTER {
                self.replace_pods(node, target, now);
            }
        }
    }

    fn endpoints(&self, service: usize, now: Duration) -> Vec<Endpoint> {
        let pods = self.pods.iter().filter(|pod| pod.service == service && !pod.is_gone);
        let endpoints = pods.flat_map(|pod| {
            [Protocol::Tcp, Protocol::Udp].map(|protocol| Endpoint {
                port_name: protocol.to_string(),
                protocol,
                ip: pod.ip,
                port: PORT,
                node: Some(node_name(pod.node)),
                pod: None,
                ready: pod.is_ready,
                serving: pod.is_ready || pod.deleted_at.is_some() && self.kubelet_seen[pod.node] == now,
                terminating: pod.deleted_at.is_some(),
            })
        });
        endpoints.collect()
    }
}

fn pod_ip(node: NodeId, host: u8, is_ipv6: bool) -> IpAddr {
    if is_ipv6 {
        [0xfd00, 0x244, 0, node as u16, 0, 0, 0, host.into()].into()
    } else {
        [10, 244, node as u8, host].into()
    }
}

fn node_object(node: NodeId, ready: bool, faults: &Faults) -> Node {
    let excluded =
        faults.has(Fault::Exclude(node)).then_some("node.kubernetes.io/exclude-from-external-load-balancers");
    let labels = [HOSTNAME_LABEL].into_iter().chain(excluded).map(|key| (key.to_owned(), node_name(node))).collect();
    let pod_cidrs = vec![IpNet::new_assert(pod_ip(node, 0, false), 24), IpNet::new_assert(pod_ip(node, 0, true), 64)];
    Node {
        uid: node_name(node),
        labels,
        addresses: vec![lan::address(node)],
        pod_cidrs,
        ready,
        unschedulable: faults.has(Fault::Cordon(node)) || faults.has(Fault::Drain(node)),
        ..Node::default()
    }
}
