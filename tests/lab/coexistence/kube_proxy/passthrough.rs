//! Tests of passthrough mode with a real kube-proxy.

use std::{
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, TcpListener},
    time::Duration,
};

use announcer_core::{names, problem::ProblemKind};
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{FETCH_TIMEOUT, KubeProxyCluster, WAIT_TIMEOUT};
use crate::support::{
    cluster::Cluster,
    kube::{Kind, objects::NAMESPACE},
    lab::{client_address, traffic},
    wait::{wait_for, wait_until},
};

const SERVICE: &str = "switched";

/// Sets the Service's forwarding annotation to `value`, and waits until all agents report `mode`.
fn select_mode(cluster: &Cluster, value: &str, mode: &str) -> anyhow::Result<()> {
    patch(cluster, json!({"metadata": {"annotations": {names::FORWARDING_ANNOTATION: value}}}))?;
    wait_for(&format!("all agents report {mode} mode"), WAIT_TIMEOUT, || {
        for (node, agent) in &cluster.agents {
            let services = agent.reconciled_services()?;
            let shown = services.as_array().into_iter().flatten().find(|service| service["name"] == SERVICE);
            ensure!(shown.is_some_and(|service| service["forwarding"]["mode"] == mode), "{node} reports {shown:?}");
        }
        Ok(true)
    })
}

fn patch(cluster: &Cluster, change: Value) -> anyhow::Result<()> {
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), SERVICE), change, false).map(drop)
}

/// Waits until the client reaches the pod, and the pod sees either the client's source IP or a masqueraded one.
fn wait_reached(cluster: &Cluster, vip: Ipv4Addr, is_source_preserved: bool) -> anyhow::Result<()> {
    wait_for(&format!("{vip} answers (source IP preserved: {is_source_preserved})"), WAIT_TIMEOUT, || {
        let seen = traffic::fetch(cluster.lab.client(), (vip, 80).into(), FETCH_TIMEOUT)?.client.ip().to_canonical();
        Ok((seen == IpAddr::from(client_address(1))) == is_source_preserved)
    })
}

fn is_reached(cluster: &Cluster, vip: Ipv4Addr) -> bool {
    traffic::fetch(cluster.lab.client(), (vip, 80).into(), FETCH_TIMEOUT).is_ok()
}

/// Checks that the agents report the firewall rules that a VIP in dsr mode bypasses, but not kube-proxy's own.
pub(super) fn bypassed_rules(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    let (cluster, client) = (&fixture.cluster, client_address(1));
    // Without endpoints, kube-proxy adds a filter rule that rejects packets to the VIP.
    cluster.serve("empty", &[])?;
    let vip = cluster.serve(SERVICE, &[1])?;
    let v6 = fixture.late.iter().find(|vip| vip.is_ipv6()).context("no IPv6 VIP")?;
    let (n1, n2) = (&cluster.lab.node(1).namespace, &cluster.lab.node(2).namespace);
    wait_for("kube-proxy rejects packets to the empty Service", WAIT_TIMEOUT, || {
        Ok(n2.text("iptables -S KUBE-EXTERNAL-SERVICES")?.contains("REJECT"))
    })?;
    n1.text(&format!(
        "nft table inet guard {{ chain early {{ type filter hook prerouting priority mangle ; \
         ip saddr {client} ip daddr {vip} drop ; ip6 daddr {v6} reject ; }} ; }}"
    ))?;
    let rule = format!("PREROUTING -t mangle -s {client} -d {vip} -j DROP");
    n2.text(&format!("iptables -A {rule}"))?;
    let wait_reported = |node: &str, services: &[&str]| {
        wait_for(&format!("{node} reports bypassed rules for {services:?}"), 2 * WAIT_TIMEOUT, || {
            let problems = cluster.agents[node].problems(ProblemKind::FirewallRuleBypassed)?;
            let names = problems.iter().filter_map(|problem| problem.object.name.rsplit('/').next());
            let has_remedy = problems.iter().all(|problem| problem.message.contains(names::FORWARDING_ANNOTATION));
            ensure!(names.eq(services.iter().copied()) && has_remedy, "{problems:?}");
            Ok(true)
        })
    };
    wait_reported("n1", &["late", SERVICE])?;
    wait_reported("n2", &[SERVICE])?;
    select_mode(cluster, "passthrough", "passthrough")?;
    wait_reported("n2", &[])?;
    n1.text("nft delete table inet guard")?;
    n2.text(&format!("iptables -D {rule}"))?;
    wait_reported("n1", &[])?;
    cluster.remove("empty")?;
    cluster.remove(SERVICE)
}

/// Switches a Service between the modes, in the two setups that work only in passthrough mode.
pub(super) fn node_firewall_and_second_interface(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    let (cluster, client) = (&fixture.cluster, client_address(1));
    let vip = cluster.serve(SERVICE, &[1])?;
    let on_all_nodes = |line: &str| cluster.lab.nodes.iter().try_for_each(|node| node.namespace.text(line).map(drop));

    // The rule runs before DNAT, like those of Calico's pre-DNAT policies.
    let drop_client = format!(
        "nft table ip guard {{ chain early {{ type filter hook prerouting priority mangle ; \
         ip saddr {client} ip daddr {vip} drop ; }} ; }}"
    );
    on_all_nodes(&drop_client)?;
    wait_reached(cluster, vip, true).context("dsr mode bypasses the rule")?;
    select_mode(cluster, "passthrough", "passthrough")?;
    ensure!(!is_reached(cluster, vip), "the node firewall does not apply in passthrough mode");
    on_all_nodes("nft delete table ip guard")?;
    wait_reached(cluster, vip, false)?;

    // The pod has a direct route to the client, as through a Multus interface.
    let (pod, peer) = (&cluster.pods[1].namespace, cluster.lab.client());
    pod.ip(&[
        format!("link add net1 type veth peer name multus netns {}", peer.name()),
        "link set net1 up".to_owned(),
        format!("route add {client}/32 dev net1"),
    ])?;
    peer.ip(&["link set multus up".to_owned()])?;
    ensure!(is_reached(cluster, vip), "a pod with a second interface is unreachable in passthrough mode");
    select_mode(cluster, "nat", "dsr")?;
    ensure!(!is_reached(cluster, vip), "invalid test setup: the pod does not reply through its second interface");
    wait_for("the invalid annotation is reported", WAIT_TIMEOUT, || {
        Ok(cluster.condition(SERVICE)?.is_some_and(|(_, reason, _)| reason == "MalformedRequest"))
    })?;
    pod.ip(&["link del net1".to_owned()])?;
    wait_reached(cluster, vip, true)?;

    // kube-proxy drops the packets on a node without an endpoint, so the VIP must follow the pod.
    select_mode(cluster, "passthrough", "passthrough")?;
    patch(cluster, json!({"spec": {"externalTrafficPolicy": "Local"}}))?;
    for pod in [0, 1] {
        cluster.set_pods(SERVICE, &[pod])?;
        wait_for("the pod's node is the leader", WAIT_TIMEOUT, || Ok(cluster.leader(vip)? == cluster.pods[pod].node))?;
        wait_reached(cluster, vip, true)?;
    }
    cluster.remove(SERVICE)
}

/// Makes the leader's Cilium health endpoint fail and recover. The stand-in responds like `/healthz` of Cilium's agent
/// on its default port: with 200, or with a 5xx status.
pub(super) fn proxy_restart(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    let cluster = &fixture.cluster;
    let vip = cluster.serve(SERVICE, &[0, 1])?;
    select_mode(cluster, "passthrough", "passthrough")?;
    wait_reached(cluster, vip, false)?;
    let leader = wait_until("the VIP has a leader", WAIT_TIMEOUT, || cluster.leader(vip).map(Some))?;
    let listener = cluster.node(&leader)?.namespace.run(|| TcpListener::bind("127.0.0.1:9879"))?;
    listener.set_nonblocking(true)?;
    for (status, is_reported) in [("500 Internal Server Error", true), ("200 OK", false)] {
        wait_for(&format!("all agents have seen the status {status}"), WAIT_TIMEOUT, || {
            if let Ok((mut stream, _)) = listener.accept() {
                stream.set_read_timeout(Some(Duration::from_secs(1)))?;
                ensure!(stream.read(&mut [0; 512])? > 0, "the request is empty");
                write!(stream, "HTTP/1.0 {status}\r\n\r\n")?;
            }
            for (node, agent) in &cluster.agents {
                let problems = agent.cluster_problems()?;
                let is_listed =
                    problems.as_array().into_iter().flatten().any(|problem| problem["kind"] == "ProxyNotReady");
                ensure!(is_listed == is_reported, "{node} reports {problems}");
            }
            Ok(true)
        })?;
        ensure!(cluster.leader(vip)? == leader && is_reached(cluster, vip), "{vip} left {leader} after {status}");
    }
    cluster.remove(SERVICE)
}
