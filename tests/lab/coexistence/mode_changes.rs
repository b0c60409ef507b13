//! Tests of Services that switch between the eBPF datapath and passthrough mode (forwarding by kube-proxy). In most of
//! them, an nftables table simulates kube-proxy.

use std::{net::Ipv4Addr, time::Duration};

use announcer_core::state::limits::{self, Limit, Resource};
use anyhow::ensure;
use serde_json::json;

use crate::support::{
    cluster::Cluster,
    kube::{KubeProxy, Rules, objects},
    lab::{
        POD_PORT, Shape, client_address,
        traffic::{Held, fetch},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::FETCH_TIMEOUT,
    wait::wait_for,
};

/// Maximum time for all nodes to switch a Service between the eBPF datapath and kube-proxy.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "service_switches_to_ebpf_when_agent_starts_on_backend_node", late_agent).long(),
        Case::new(Suite::Lab, "service_switches_to_kube_proxy_when_pod_moves_to_node_without_agent", moved_pod),
        Case::new(
            Suite::Lab,
            "service_over_limit_is_forwarded_by_undetected_proxy_unless_it_has_source_ranges",
            over_limit,
        )
        .long(),
        Case::new(Suite::Lab, "kube_proxy_enforces_allow_list_of_service_over_limit", allow_list).limit(180).long(),
    ]
}

/// Creates a cluster of two nodes with one pod each, and starts an agent on the first node only.
fn with_one_agent(scope: &Scope) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 2, clients: 1 })?;
    cluster.start_pool()?;
    cluster.start_agent(1, &[])?;
    cluster.add_pods(&[1, 2])?;
    cluster.wait_agents()?;
    Ok(cluster)
}

/// Waits until every agent reports the forwarding mode `mode` (`dsr` or `passthrough`) for the cluster's only Service.
fn wait_mode(cluster: &Cluster, mode: &str) -> anyhow::Result<()> {
    wait_for(&format!("all agents report the mode {mode}"), SWITCH_TIMEOUT, || {
        for (node, agent) in &cluster.agents {
            let forwarding = agent.reconciled_services()?[0]["forwarding"].take();
            ensure!(forwarding["mode"] == mode, "{node} reports {forwarding}");
        }
        Ok(true)
    })
}

fn wait_pod(cluster: &Cluster, vip: Ipv4Addr, pod: &str) -> anyhow::Result<()> {
    wait_for(&format!("{pod} answers at {vip}"), SWITCH_TIMEOUT, || {
        Ok(fetch(cluster.lab.client(), (vip, 80).into(), FETCH_TIMEOUT)?.pod == pod)
    })
}

/// Installs the rules with which kube-proxy on the first node would forward port 80 of `vip` to the second pod.
fn proxy_to_second_pod(cluster: &Cluster, vip: Ipv4Addr) -> anyhow::Result<()> {
    let pod = cluster.pods[1].address;
    cluster.lab.node(1).namespace.text(&format!(
        "nft table ip proxy {{ \
           chain services {{ type nat hook prerouting priority dstnat ; \
             ip daddr {vip} tcp dport 80 dnat to {pod}:{POD_PORT} ; }} ; \
           chain leaving {{ type nat hook postrouting priority srcnat ; ip daddr {pod} masquerade ; }} ; }}"
    ))?;
    Ok(())
}

fn late_agent(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = with_one_agent(scope)?;
    let vip = cluster.serve("web", &[1])?;
    wait_mode(&cluster, "passthrough")?;
    cluster.start_agent(2, &[])?;
    cluster.wait_agents()?;
    wait_mode(&cluster, "dsr")?;
    wait_pod(&cluster, vip, "p2-1")
}

fn moved_pod(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = with_one_agent(scope)?;
    let vip = cluster.serve("web", &[0])?;
    cluster.wait_served(vip)?;
    proxy_to_second_pod(&cluster, vip)?;
    for (pod, name, mode) in [(1, "p2-1", "passthrough"), (0, "p1-1", "dsr")] {
        cluster.set_pods("web", &[pod])?;
        wait_pod(&cluster, vip, name)?;
        wait_mode(&cluster, mode)?;
    }
    Ok(())
}

/// The datapath and the proxy's rules select different pods, so the response shows which of them has forwarded a request.
fn over_limit(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = with_one_agent(scope)?;
    let vip = cluster.serve("web", &[0])?;
    wait_pod(&cluster, vip, "p1-1")?;
    proxy_to_second_pod(&cluster, vip)?;
    let maximum = Limit { resource: Resource::Ports, scope: limits::Scope::Service }.maximum();
    let mut large = objects::service("web");
    objects::add_ports(&mut large, maximum);
    cluster.api().apply(&large)?;
    wait_pod(&cluster, vip, "p2-1")?;

    // The proxy's rules do not check the range, which excludes the client.
    large["spec"]["loadBalancerSourceRanges"] = json!(["192.0.2.0/24"]);
    cluster.api().apply(&large)?;
    wait_for("the Service is closed", SWITCH_TIMEOUT, || {
        Ok(fetch(cluster.lab.client(), (vip, 80).into(), FETCH_TIMEOUT).is_err())
    })?;

    cluster.api().apply(&objects::service("web"))?;
    wait_pod(&cluster, vip, "p1-1")
}

/// The Service is closed until the agent detects kube-proxy, and again once its ranges become a deny list.
fn allow_list(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 2 })?;
    cluster.add_pods(&[1])?;
    let to = (cluster.serve("web", &[0])?, 80).into();
    let wait_served = |cluster: &Cluster, expected: [bool; 2]| {
        wait_for(&format!("the clients that are served are {expected:?}"), 6 * SWITCH_TIMEOUT, || {
            Ok([0, 1].map(|n| fetch(&cluster.lab.clients[n], to, FETCH_TIMEOUT).is_ok()) == expected)
        })
    };
    wait_served(&cluster, [true, true])?;
    let mut large = objects::service("web");
    objects::add_ports(&mut large, 2_100);
    large["spec"]["loadBalancerSourceRanges"] = json!([format!("{}/32", client_address(1))]);
    cluster.api().apply(&large)?;
    wait_served(&cluster, [false, false])?;
    let _proxy = KubeProxy::start(&cluster.lab, &cluster.control, cluster.lab.node(1), Rules::Nftables)?;
    wait_served(&cluster, [true, false])?;

    let held = Held::open(cluster.lab.client(), to, 10, Duration::from_millis(20))?;
    cluster.restart_agents(&[])?;
    wait_served(&cluster, [true, false])?;
    let broken = held.finish()?.broken.len();
    ensure!(broken == 0, "the agent's restart broke {broken} of 10 connections");

    large["metadata"]["annotations"] = json!({announcer_core::names::SOURCE_RANGES_POLICY_ANNOTATION: "deny"});
    cluster.api().apply(&large)?;
    wait_served(&cluster, [false, false])
}
