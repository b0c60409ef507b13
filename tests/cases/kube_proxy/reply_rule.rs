//! Tests of the nftables rule that exempts replies from masquerading. The rule must match only marked packets from
//! local endpoints.

use std::{net::IpAddr, time::Duration};

use announcer_core::state::Family;
use anyhow::{Context, ensure};
use serde_json::json;

use super::{KubeProxyCluster, LATE, WAIT_TIMEOUT, client_of, masqueraded, receive, udp};
use crate::{
    kube::{
        Kind, Rules,
        objects::{self, NAMESPACE, State},
    },
    lab::{Namespace, RoadWarrior, lan_v6},
    runner::Scope,
    wait::wait_for,
};

/// Checks that packets marked by other software, such as NetBird, are still masqueraded.
pub(super) fn foreign_marks(scope: &mut Scope) -> anyhow::Result<()> {
    let run = scope.run;
    let fixture = KubeProxyCluster::of(scope, Rules::Nftables)?;
    let node = fixture.late_node().namespace.clone();
    let road = RoadWarrior::connect(run, "road", &node)?;
    let pod_link = fixture.cluster.pods[1].link().to_owned();
    let mark = |interface: &str, value: &str| {
        node.text(&format!(
            "nft add table inet netbird ; delete table inet netbird ; table inet netbird {{ \
               chain marks {{ type filter hook prerouting priority mangle ; \
                 iifname {interface} ct state new meta mark set {value} ; }} ; \
               chain out {{ type nat hook postrouting priority srcnat ; \
                 meta mark {{ 0x1bd21, 0x1000 }} masquerade ; }} ; }}"
        ))
    };
    // Even announcer's own mark has no effect unless the packet comes from an endpoint's port.
    for value in ["0x1bd21", "0x1000"] {
        for (interface, sender) in [("wg0", &road.client), (pod_link.as_str(), fixture.late_pod())] {
            mark(interface, value)?;
            is_masqueraded(fixture, sender).with_context(|| format!("mark {value} on {interface}"))?;
        }
    }
    mark(&pod_link, "0x1bd21")?;
    masqueraded(fixture).context("NetBird's mark on a flow from the serving port")?;

    // Calico and Cilium add their bits to ours.
    mark(&pod_link, "meta mark | 0x50f00")?;
    fixture
        .send_requests()?
        .iter()
        .try_for_each(|exchange| exchange.answer_late(fixture))
        .context("with a CNI's mark bits")?;
    node.text("nft delete table inet netbird").map(drop)
}

/// Checks, for IPv4 and IPv6, that a datagram from `sender` reaches the LAN with the node's IP as its source.
fn is_masqueraded(fixture: &KubeProxyCluster, sender: &Namespace) -> anyhow::Result<()> {
    let node = fixture.late_node().address;
    for node in [IpAddr::from(node), lan_v6(node).into()] {
        let receiver = fixture.cluster.lab.client().run(|| udp(0, node))?;
        sender.run(|| udp(0, node))?.send_to(b"hello", (client_of(node), receiver.local_addr()?.port()))?;
        let (_, seen) = receive(&receiver)?;
        ensure!(seen.ip() == node, "the datagram came from {seen}, not from {node}");
    }
    Ok(())
}

/// Tests that the agent can write an nftables set with 8,000 IPv6 elements. A set of this size does not fit in the
/// default send buffer of a netlink socket.
pub(super) fn many_endpoints(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    let (name, node) = (fixture.late_node().name.clone(), fixture.late_node().namespace.clone());
    let list = || node.text("nft -a list table inet announcer");
    // The first line has the table's handle, which changes when the table is replaced.
    let handle = |table: &str| table.lines().next().map(str::to_owned);
    let count = |table: &str| table.matches("fd00:244:99::").count();
    let wait_elements = |expected: usize| {
        wait_for(&format!("the set has {expected} elements of the Service"), WAIT_TIMEOUT, || {
            let table = list()?;
            Ok(count(&table) == expected && table.matches(&format!(". {LATE}")).count() == 4)
        })
    };
    let ports = (9000..9004).flat_map(|port| {
        ["TCP", "UDP"].map(|p| json!({"name": format!("{}{port}", p.to_lowercase()), "protocol": p, "port": port}))
    });
    let mut service = objects::dual_stack_service("many", Family::V6);
    service["spec"]["ports"] = ports.collect();
    // kube-proxy would take long to write rules for so many endpoints.
    service["metadata"]["labels"]["service.kubernetes.io/service-proxy-name"] = "none".into();
    service["metadata"]["annotations"]["announcer.dev/forwarding"] = "dsr".into();
    let mut slice = objects::slice_of("many", &[(&fixture.cluster.pods[1], State::Ready)], Family::V6);
    slice["ports"] = service["spec"]["ports"].clone();
    let endpoint = |number: u16| json!({"addresses": [format!("fd00:244:99::{number:x}")], "nodeName": name});
    slice["endpoints"] = (1..=1000).map(endpoint).collect();

    let first = handle(&list()?);
    fixture.cluster.api().apply(&service)?;
    fixture.cluster.api().apply(&slice)?;
    wait_elements(8000)?;
    ensure!(handle(&list()?) == first, "an endpoint change replaced the table");

    fixture.cluster.agent(&name)?.terminate(Duration::from_secs(10))?;
    fixture.cluster.start_agent(2, &[])?;
    wait_for("the restarted agent replaces the table", WAIT_TIMEOUT, || Ok(handle(&list()?) != first))?;
    let elements = count(&list()?);
    ensure!(elements == 8000, "the new table has {elements} of 8000 elements");
    fixture.cluster.wait_agents()?;

    node.text("nft flush set inet announcer endpoints6")?;
    wait_elements(8000)?;
    fixture.cluster.api().delete(Kind::Service, Some(NAMESPACE), "many")?;
    wait_elements(0)
}
