//! Tests with complete checksums and segmented packets, as on a physical network. A veth needs neither by default.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::state::Family;
use announcer_kube::view::local::PortStatus;
use anyhow::{Context, ensure};
use serde_json::Value;

use crate::{
    lab::services::ipv6::DualStack,
    support::{
        cluster::Cluster,
        kube::objects::{self, State},
        lab::{
            Namespace, Pod,
            traffic::{BulkConnection, download, fetch, udp_request, upload},
            wire,
        },
        runner::{Case, Scope, Suite},
        shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT, Served, outcome},
        wait::wait_for,
    },
};

const BYTES: u64 = 50_000_000;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "coalesced_packets_are_handed_over_to_node_on_other_host", handed_over).limit(180),
        Case::new(Suite::Lab, "transfers_succeed_without_client_checksum_offload", complete)
            .group("serving")
            .limit(120),
    ]
}

fn complete(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let lab = &served.cluster.lab;
    let client = lab.client();
    let machines: Vec<&Namespace> = served.cluster.pods.iter().map(|pod| &pod.namespace).chain([client]).collect();
    let errors = || machines.iter().map(|machine| wire::checksum_errors(machine)).sum::<anyhow::Result<u64>>();
    client.text("ethtool -K eth0 tx off")?;
    let before = errors()?;
    for (at, pod) in served.cluster.pods.iter().enumerate() {
        served.cluster.set_pods("web", &[at])?;
        served.wait_pods(&[&pod.name])?;
        for transfer in [upload(client, served.http(), BYTES)?, download(client, served.http(), BYTES)?] {
            ensure!(transfer.sent == transfer.received, "with {}: {transfer:?}", pod.name);
        }
        let (_, back) = udp_request(client, served.dns(), &[7; 1_200], REPLY_TIMEOUT)?;
        ensure!(back == [7; 1_200], "a datagram came back changed");
    }
    ensure!(errors()? == before, "{} packets had wrong checksums", errors()? - before);
    client.text("ethtool -K eth0 tx on")?;
    served.cluster.set_pods("web", &[0, 1, 2])?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])
}

/// An upload continues to a terminating pod on n2 while n3 has its replacement. Frames to n2 must be segmented, as by a
/// hypervisor that sends them to another host.
fn handed_over(scope: &mut Scope) -> anyhow::Result<()> {
    let DualStack { cluster, v4, v6 } = &*DualStack::of(scope)?;
    let (lan, client, old, new) = (&cluster.lab.lan, cluster.lab.client(), &cluster.pods[1], &cluster.pods[2]);
    let vips = [IpAddr::from(*v4), IpAddr::from(*v6)];
    // If n2 were the leader, the switch would segment the upload before any node forwards it.
    cluster.move_leader(&vips, "n1")?;
    lan.text("ethtool -K n2 tx off")?;
    let drops = || port_drops(lan, "n2");
    for vip in vips {
        let to = SocketAddr::new(vip, 80);
        let serve_by = |pods: &[_], ready: &Pod| {
            cluster.api().apply(&objects::slice_of("web", pods, Family::of(vip)))?;
            wait_only_backend_node(cluster, to, &ready.node)?;
            wait_for(&format!("only {} gets new connections", ready.name), WAIT_TIMEOUT, || {
                Ok((0..30).all(|_| fetch(client, to, FETCH_TIMEOUT).is_ok_and(|answer| answer.pod == ready.name)))
            })
        };
        serve_by(&[(old, State::Ready)], old)?;
        let connection = BulkConnection::open(client, to)?;
        serve_by(&[(old, State::Draining), (new, State::Ready)], new)?;
        let (dropped, handovers) = (drops()?, outcome(&cluster.agents["n3"], "handover_forwarded")?);
        let transfer = connection.upload(BYTES / 100)?;
        ensure!(transfer.sent == transfer.received, "{transfer:?}");
        ensure!(outcome(&cluster.agents["n3"], "handover_forwarded")? > handovers, "n3 handed no packet over");
        ensure!(
            drops()? == dropped,
            "the switch dropped {} frames to {vip} in {:.1?}",
            drops()? - dropped,
            transfer.took
        );
    }
    Ok(())
}

/// Waits until every agent lists `node` as the only backend node of a Service port.
///
/// New connections do not show this: a node without a ready pod hands them over even if the leader still selects it.
fn wait_only_backend_node(cluster: &Cluster, port: SocketAddr, node: &str) -> anyhow::Result<()> {
    for (name, agent) in &cluster.agents {
        wait_for(&format!("{name} forwards {port} only to {node}"), WAIT_TIMEOUT, || {
            let services = agent.items("services")?;
            let ports: Vec<PortStatus> = serde_json::from_value(services[0]["local"]["ports"].clone())?;
            let status = ports.iter().find(|status| SocketAddr::new(status.address, status.port) == port);
            let nodes = &status.context("the agent does not list the port")?.nodes;
            Ok(nodes.iter().map(|backend| backend.name.as_str()).eq([node]))
        })?;
    }
    Ok(())
}

/// Returns the number of packets that an interface has failed to transmit, which includes those it could not segment.
pub(crate) fn port_drops(machine: &Namespace, interface: &str) -> anyhow::Result<u64> {
    let port: Value = serde_json::from_str(&machine.text(&format!("ip -json -stats link show dev {interface}"))?)?;
    port[0]["stats64"]["tx"]["dropped"].as_u64().context("ip shows no drop counter")
}
