//! Tests of the nftables rules that exempt replies from masquerading. The rules must match only replies from local
//! endpoints, whatever their packet mark.

use std::{net::IpAddr, time::Duration};

use announcer_core::state::Family;
use anyhow::{Context, ensure};
use serde_json::json;

use super::{KubeProxyCluster, LATE, WAIT_TIMEOUT, client_of, late_replies, masqueraded, receive, udp};
use crate::support::{
    cluster::READY_TIMEOUT,
    kube::{
        Kind, Rules, masquerade,
        objects::{self, NAMESPACE, State},
    },
    lab::{Namespace, Node, RoadWarrior, lan_v6, pod_address, pod_v6},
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
    let mark = |interface: &str| {
        node.text(&format!(
            "nft add table inet netbird ; delete table inet netbird ; table inet netbird {{ \
               chain marks {{ type filter hook prerouting priority mangle ; \
                 iifname {interface} ct state new meta mark set 0x1bd21 ; }} ; \
               chain out {{ type nat hook postrouting priority srcnat ; \
                 meta mark 0x1bd21 masquerade ; }} ; }}"
        ))
    };
    for (interface, sender) in [("wg0", &road.client), (pod_link.as_str(), fixture.late_pod())] {
        mark(interface)?;
        is_masqueraded(fixture, sender).with_context(|| format!("with a mark on {interface}"))?;
    }
    masqueraded(fixture).context("a marked flow from the serving port")?;
    fixture.send_requests()?.iter().try_for_each(|exchange| exchange.answer_late(fixture)).context("a marked reply")?;
    node.text("nft delete table inet netbird").map(drop)
}

/// Installs a stand-in for the iptables masquerading of Cilium 1.19.7, for the pod behind the interface `link`.
///
/// Cilium's program on the pod interface overwrites the whole packet mark with the pod's security identity and 0x0f00
/// (`set_identity_mark` in bpf/lib/identity.h). Its NAT chain masquerades what leaves the node's pod CIDR, unless the
/// destination is in the native routing CIDR or, in tunnel mode, in the same pod CIDR (`installMasqueradeRules` in
/// pkg/datapath/iptables/iptables.go). The chain's other rules do not match packets that leave through an uplink.
pub(crate) fn masquerade_like_cilium(node: &Node, link: &str) -> anyhow::Result<()> {
    let base = pod_address(node.number, 0);
    for (program, pods) in [("iptables", format!("{base}/24")), ("ip6tables", format!("{}/64", pod_v6(base)))] {
        for rule in [
            format!("-t mangle -A PREROUTING -i {link} -j MARK --set-mark 0x2a510f00"),
            "-t nat -N CILIUM_POST_nat".to_owned(),
            "-t nat -I POSTROUTING -j CILIUM_POST_nat".to_owned(),
            format!("-t nat -A CILIUM_POST_nat -s {pods} ! -d {pods} ! -o cilium_+ -j MASQUERADE"),
        ] {
            node.namespace.text(&format!("{program} {rule}"))?;
        }
    }
    Ok(())
}

/// Tests late replies and the pod's own flows with Cilium's iptables masquerading.
pub(super) fn cilium_masquerading(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    let node = fixture.late_node().namespace.clone();
    node.text("nft delete table ip flannel ; delete table ip6 flannel")?;
    masquerade_like_cilium(fixture.late_node(), fixture.cluster.pods[1].link())?;
    let result = late_replies(fixture).and_then(|()| masqueraded(fixture));
    for table in ["ip mangle", "ip nat", "ip6 mangle", "ip6 nat"] {
        node.text(&format!("nft delete table {table}"))?;
    }
    masquerade(fixture.late_node(), Rules::Nftables)?;
    result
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
            let sets = node.text("nft list set inet announcer endpoints4")?
                + node.text("nft list set inet announcer endpoints6")?.as_str();
            Ok(count(&sets) == expected && sets.matches(&format!(". {LATE}")).count() == 4)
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
    // An agent replaces a table whose rules are not its own, such as that of an earlier version.
    node.text("nft flush chain inet announcer flows")?;
    fixture.cluster.start_agent(2, &[])?;
    // The new table must be complete as soon as it appears, which can be before the agent is ready.
    wait_for("the restarted agent replaces the table", READY_TIMEOUT, || Ok(handle(&list()?) != first))?;
    let elements = count(&list()?);
    ensure!(elements == 8000, "the new table has {elements} of 8000 elements");
    fixture.cluster.wait_agents()?;

    node.text("nft flush set inet announcer endpoints6")?;
    wait_elements(8000)?;
    fixture.cluster.api().delete(Kind::Service, Some(NAMESPACE), "many")?;
    wait_elements(0)
}
