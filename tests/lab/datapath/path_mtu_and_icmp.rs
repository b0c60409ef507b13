//! Path MTU discovery, IP fragments and ICMP port unreachable errors through a VIP.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use announcer_core::state::Family;
use anyhow::{Context, ensure};
use serde_json::json;

use crate::{
    lab::services::ipv6::{DualStack, addresses},
    support::{
        kube::{
            Kind,
            objects::{self, NAMESPACE, State},
        },
        lab::{
            Far, Namespace,
            traffic::{download, fetch, udp_request, upload},
            wire,
        },
        runner::{Case, Scope, Suite},
        shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT},
        wait::wait_for,
    },
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
/// The reduced MTU on the path to the remote client.
const NARROW: u32 = 1_400;
const BYTES: u64 = 5_000_000;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "path_mtu_discovery_works_for_routed_dual_stack_client", narrow),
        Case::new(Suite::Lab, "fragmented_udp_request_and_reply_arrive_intact", fragmented),
        Case::new(Suite::Lab, "icmp_port_unreachable_from_pod_reaches_client_with_vip_as_source", unreachable),
    ]
    .into_iter()
    .map(|case| case.group("dual-stack").limit(120))
    .collect()
}

fn narrow(scope: &mut Scope) -> anyhow::Result<()> {
    let dual = DualStack::of(scope)?;
    let far = Far::new(&dual.cluster.lab, NARROW)?;
    for (vip, own) in [(IpAddr::from(dual.v4), far.v4), (dual.v6.into(), far.v6)] {
        let to = SocketAddr::new(vip, 80);
        wait_for(&format!("{vip} answers"), WAIT_TIMEOUT, || {
            Ok(fetch(&far.client, to, FETCH_TIMEOUT)?.client.ip() == own)
        })?;
        // Each pod discovers the path MTU separately.
        for _ in 0..6 {
            let down = download(&far.client, to, BYTES).with_context(|| format!("downloading from {vip}"))?;
            ensure!(down.sent == down.received, "from {vip}: {down:?}");
        }
        let up = upload(&far.client, to, BYTES).with_context(|| format!("uploading to {vip}"))?;
        ensure!(up.sent == up.received, "to {vip}: {up:?}");
    }
    // A pod that received the ICMP error has cached the path MTU in a route.
    let pod_routes = dual.cluster.pods.iter().map(|pod| {
        let route = |own| pod.namespace.text(&format!("ip route get {own}"));
        Ok([route(far.v4)?, route(far.v6)?])
    });
    let pod_routes = pod_routes.collect::<anyhow::Result<Vec<_>>>()?;
    for family in 0..2 {
        let know = pod_routes.iter().filter(|routes| routes[family].contains(&format!("mtu {NARROW}"))).count();
        ensure!(know > 0, "no pod knows the path's MTU: {pod_routes:?}");
    }
    Ok(())
}

fn fragmented(scope: &mut Scope) -> anyhow::Result<()> {
    let dual = DualStack::of(scope)?;
    let client = dual.cluster.lab.client();
    for vip in [IpAddr::from(dual.v4), dual.v6.into()] {
        let mut reached = std::collections::BTreeSet::new();
        wait_for(&format!("{vip} answers"), WAIT_TIMEOUT, || {
            Ok(udp_request(client, (vip, 53).into(), b"", FETCH_TIMEOUT).is_ok())
        })?;
        for size in (0..24).map(|n| 1_500 + 450 * n) {
            let payload: Vec<u8> = (0..size).map(|n: u32| n.to_le_bytes()[n as usize % 2]).collect();
            let (answer, back) = udp_request(client, (vip, 53).into(), &payload, REPLY_TIMEOUT)
                .with_context(|| format!("a request of {size} bytes"))?;
            ensure!(back == payload, "{size} bytes by {vip} came back as {}, or changed", back.len());
            reached.insert(answer.pod);
        }
        ensure!(reached.len() > 1, "all went to {reached:?}");
    }
    Ok(())
}

/// Sends a datagram and returns the resulting socket error.
fn refusal(from: &Namespace, to: SocketAddr) -> anyhow::Result<ErrorKind> {
    from.run(|| {
        let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any)?;
        socket.connect(to)?;
        socket.set_read_timeout(Some(FETCH_TIMEOUT))?;
        socket.send(b"request")?;
        match socket.recv(&mut [0; 64]) {
            Ok(length) => anyhow::bail!("an answer of {length} bytes"),
            Err(error) => Ok(error.kind()),
        }
    })
}

fn unreachable(scope: &mut Scope) -> anyhow::Result<()> {
    let dual = DualStack::of(scope)?;
    let cluster = &dual.cluster;
    // The pods are running, but do not listen on the target port.
    let mut service = objects::dual_stack_service("closed", Family::V4);
    service["spec"]["ports"] = json!([{"name": "quiet", "protocol": "UDP", "port": 99, "targetPort": 9}]);
    cluster.api().apply(&service)?;
    let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
    for family in [Family::V4, Family::V6] {
        let mut slice = objects::slice_of("closed", &pods, family);
        slice["ports"] = json!([{"name": "quiet", "protocol": "UDP", "port": 9}]);
        cluster.api().apply(&slice)?;
    }
    let client = cluster.lab.client();
    for vip in addresses(cluster, "closed")? {
        let counter = if vip.is_ipv4() { "Udp.NoPorts" } else { "Udp6NoPorts" };
        let reached = || -> anyhow::Result<u64> {
            cluster.pods.iter().map(|pod| Ok(wire::counters(&pod.namespace)?[counter])).sum()
        };
        wait_for(&format!("the client receives port unreachable from a pod behind {vip}"), WAIT_TIMEOUT, || {
            let before = reached()?;
            // A connected socket reports only errors for its own flow. Until the leader knows the endpoints, it rejects
            // the datagram itself.
            Ok(refusal(client, (vip, 99).into())? == ErrorKind::ConnectionRefused && reached()? > before)
        })?;
    }
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "closed")
}
