//! Tests that UDP flows with a fixed source port move to another pod when their pod is removed or stops serving.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use announcer_core::state::Family;
use anyhow::{Context, ensure};
use serde_json::json;

use super::ipv6::{self, DualStack};
use crate::support::{
    cluster::Cluster,
    kube::{
        Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::{
        Namespace, RoadWarrior,
        traffic::{Held, udp_request},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT},
    wait::wait_for,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "udp_flows_of_lan_clients_move_when_their_pod_stops_serving", from_lan),
        Case::new(Suite::Lab, "udp_flows_of_vpn_clients_and_nodes_move_when_their_pod_stops_serving", through_node),
    ]
    .into_iter()
    .map(|case| case.group("UDP flows").limit(150))
    .collect()
}

/// UDP flows, each from a fixed source port of one client to one VIP.
struct Flows<'n>(Vec<(&'n Namespace, UdpSocket)>);

impl<'n> Flows<'n> {
    /// Opens a UDP flow from each client to each VIP, and waits until `pod` answers on all of them.
    fn open(clients: &[&'n Namespace], vips: [IpAddr; 2], pod: &str) -> anyhow::Result<Self> {
        let mut flows = Self(Vec::new());
        for client in clients {
            for vip in vips {
                let socket = client.run(|| UdpSocket::bind(if vip.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }))?;
                socket.connect((vip, 53))?;
                flows.0.push((client, socket));
            }
        }
        flows.wait_new_flows_reach(pod)?;
        flows.wait_answered_by(Some(pod))?;
        Ok(flows)
    }

    /// Waits until new flows from the same clients, which use different source ports, reach `pod`.
    fn wait_new_flows_reach(&self, pod: &str) -> anyhow::Result<()> {
        self.0.iter().try_for_each(|(client, socket)| {
            wait_for(&format!("new flows of {} reach {pod}", client.name()), WAIT_TIMEOUT, || {
                // One flow can also reach the pod through an earlier table with several nodes.
                for _ in 0..30 {
                    let (answer, _) = udp_request(client, socket.peer_addr()?, b"new", FETCH_TIMEOUT)?;
                    ensure!(answer.pod == pod, "a new flow reached {}", answer.pod);
                }
                Ok(true)
            })
        })
    }

    /// Sends one datagram on each flow, and checks that `pod` answers. If `pod` is `None`, checks that there is no
    /// answer.
    fn ensure_answered_by(&self, pod: Option<&str>, timeout: Duration) -> anyhow::Result<()> {
        self.0.iter().try_for_each(|(_, socket)| socket.set_read_timeout(Some(timeout)))?;
        let answers = self.0.iter().map(|(_, socket)| {
            let mut buffer = [0; 256];
            let length = socket.send(b"again").and_then(|_| socket.recv(&mut buffer)).ok()?;
            String::from_utf8_lossy(&buffer[..length]).split(' ').next().map(str::to_owned)
        });
        let answers: Vec<Option<String>> = answers.collect();
        ensure!(answers.iter().all(|answer| answer.as_deref() == pod), "expected {pod:?}, got {answers:?}");
        Ok(())
    }

    fn wait_answered_by(&self, pod: Option<&str>) -> anyhow::Result<()> {
        wait_for(&format!("the flows reach {pod:?}"), WAIT_TIMEOUT, || {
            self.ensure_answered_by(pod, FETCH_TIMEOUT).map(|()| true)
        })
    }
}

/// Sets the Service's IPv4 and IPv6 endpoints. Each entry in `pods` consists of an index into the cluster's list of
/// pods, and the endpoint state of that pod.
fn set_endpoints(cluster: &Cluster, service: &str, pods: &[(usize, State)]) -> anyhow::Result<()> {
    let pods: Vec<_> = pods.iter().map(|(at, state)| (&cluster.pods[*at], *state)).collect();
    let apply = |family| cluster.api().apply(&objects::slice_of(service, &pods, family)).map(drop);
    [Family::V4, Family::V6].into_iter().try_for_each(apply)
}

/// Opens UDP flows to the pod on n1, then marks that pod as terminating and later as not serving. Returns the flows
/// once they have moved to the pod on n2.
///
/// The Service's TCP and UDP ports have the same target port.
fn drain_first_pod<'n>(
    cluster: &Cluster,
    (service, vips): (&str, [IpAddr; 2]),
    clients: &[&'n Namespace],
) -> anyhow::Result<Flows<'n>> {
    set_endpoints(cluster, service, &[(0, State::Ready)])?;
    let flows = Flows::open(clients, vips, "p1-1")?;
    let held = Held::open(clients[0], SocketAddr::new(vips[0], 80), 5, Duration::from_millis(100))?;
    set_endpoints(cluster, service, &[(0, State::Draining), (1, State::Ready)])?;
    flows.wait_new_flows_reach("p2-1")?;
    flows.ensure_answered_by(Some("p1-1"), REPLY_TIMEOUT).context("the pod is terminating, but still serving")?;
    set_endpoints(cluster, service, &[(0, State::Unready), (1, State::Ready)])?;
    flows.wait_answered_by(Some("p2-1")).context("the pod has stopped serving")?;
    let exchanged = held.exchanged() + 25;
    wait_for("the TCP connections make progress", WAIT_TIMEOUT, || Ok(held.exchanged() > exchanged))?;
    let broken = held.finish()?.broken;
    ensure!(broken.is_empty(), "TCP connections broke: {broken:?}");
    Ok(flows)
}

/// Kills the agent of node `number`, calls `change`, and restarts the agent.
fn without_agent(
    cluster: &mut Cluster,
    number: u8,
    change: impl FnOnce(&Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    cluster.agent(&format!("n{number}"))?.kill();
    change(cluster)?;
    cluster.start_agent(number, &[])?;
    cluster.wait_agents()
}

fn from_lan(scope: &mut Scope) -> anyhow::Result<()> {
    let DualStack { cluster, v4, v6 } = DualStack::of(scope)?;
    let (client, vips) = (cluster.lab.client().clone(), [IpAddr::from(*v4), IpAddr::from(*v6)]);
    let flows = drain_first_pod(cluster, ("web", vips), &[&client])?;

    let affinity = json!({"spec": {"sessionAffinity": "ClientIP"}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), affinity, false)?;
    without_agent(cluster, 2, |cluster| set_endpoints(cluster, "web", &[(1, State::Unready), (2, State::Ready)]))?;
    flows.wait_answered_by(Some("p3-1")).context("the pod stopped serving while its agent was down")?;
    set_endpoints(cluster, "web", &[(0, State::Ready), (2, State::Unready)])?;
    flows.wait_answered_by(Some("p1-1")).context("the clients have session affinity")
}

fn through_node(scope: &mut Scope) -> anyhow::Result<()> {
    let run = scope.run;
    let cluster = &mut DualStack::of(scope)?.cluster;
    let node = cluster.lab.node(3).namespace.clone();
    let road = RoadWarrior::connect(run, "road", &node)?;
    let (v4, v6) = ipv6::serve(cluster, "syslog")?;
    let flows = drain_first_pod(cluster, ("syslog", [v4.into(), v6.into()]), &[&road.client, &node])?;

    without_agent(cluster, 3, |cluster| set_endpoints(cluster, "syslog", &[(0, State::Ready)]))?;
    flows.wait_answered_by(Some("p1-1")).context("the pod was removed while the agent was down")?;
    set_endpoints(cluster, "syslog", &[])?;
    flows.wait_answered_by(None).context("the last pod was removed")?;
    set_endpoints(cluster, "syslog", &[(1, State::Ready)])?;
    flows.wait_answered_by(Some("p2-1")).context("the flows began while the Service had no endpoints")?;
    without_agent(cluster, 3, |cluster| cluster.api().delete(Kind::Service, Some(NAMESPACE), "syslog").map(drop))?;
    flows.wait_answered_by(None).context("the Service was deleted while the agent was down")
}
