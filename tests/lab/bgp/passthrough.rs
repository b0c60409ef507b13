//! Passthrough mode over BGP. A real kube-proxy forwards the traffic, and a stand-in for Cilium's health endpoint
//! determines when a node's proxy counts as ready.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use announcer_core::{names, state::Family};
use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use super::{
    FETCH_TIMEOUT, WITHIN,
    aggregates::{add_default_routes, forwarded},
};
use crate::support::{
    bgp::{Routed, advertise, frr, router::Router},
    cluster::{
        Cluster,
        cilium::{self, HealthPort},
    },
    kube::{
        Kind, KubeProxy, Rules,
        objects::{self, NAMESPACE, State},
    },
    lab::{
        Far, Node, ROUTER, ping,
        traffic::{Held, fetch},
    },
    runner::Scope,
    wait::wait_for,
};

/// The dual-stack Service in passthrough mode.
const PASSED: &str = "both";
/// The Service that requests dsr mode.
const DIRECT: &str = "web";

fn patch(cluster: &Cluster, service: &str, change: Value) -> anyhow::Result<()> {
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), service), change, false).map(drop)
}

fn request_mode(cluster: &Cluster, service: &str, mode: &str) -> anyhow::Result<()> {
    patch(cluster, service, json!({"metadata": {"annotations": {names::FORWARDING_ANNOTATION: mode}}}))
}

fn set_endpoints(cluster: &Cluster, pods: &[usize]) -> anyhow::Result<()> {
    let pods: Vec<_> = pods.iter().map(|pod| (&cluster.pods[*pod], State::Ready)).collect();
    let apply = |family| cluster.api().apply(&objects::slice_of(PASSED, &pods, family)).map(drop);
    [Family::V4, Family::V6].into_iter().try_for_each(apply)
}

/// Waits until the router has exactly the next hops `nodes`, and 12 connections in a row succeed, so that they are
/// likely to use each. The pods must see either the client's source IP or a masqueraded one.
fn wait_served(routed: &Routed, vips: &[IpAddr], nodes: &[u8], is_source_preserved: bool) -> anyhow::Result<()> {
    for vip in vips {
        routed.wait_next_hops(*vip, nodes)?;
        wait_for(&format!("{vip} answers (source IP preserved: {is_source_preserved})"), WITHIN, || {
            for _ in 0..12 {
                let seen = fetch(&routed.far.client, (*vip, 80).into(), FETCH_TIMEOUT)?.client.ip().to_canonical();
                ensure!([routed.far.v4, routed.far.v6].contains(&seen) == is_source_preserved, "the pod saw {seen}");
            }
            Ok(true)
        })?;
    }
    Ok(())
}

fn wait_leader(cluster: &Cluster, vip: IpAddr, node: &str) -> anyhow::Result<()> {
    wait_for(&format!("{node} is the leader for {vip}"), 3 * WITHIN, || Ok(cluster.leader(vip)? == node))
}

/// Waits until every agent lists the proxy of n3, and no other, as not ready.
fn wait_proxy_reported(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for("all agents report the proxy of n3", WITHIN, || {
        for (node, agent) in &cluster.agents {
            let problems = agent.cluster_problems()?;
            let listed = problems.as_array().into_iter().flatten().filter(|problem| problem["kind"] == "ProxyNotReady");
            ensure!(listed.map(|problem| &problem["object"]["name"]).eq([&json!("n3")]), "{node} reports {problems}");
        }
        Ok(true)
    })
}

pub(super) fn advertised(scope: &mut Scope) -> anyhow::Result<()> {
    if KubeProxy::program().is_none() {
        bail!("kube-proxy is not installed; run `cargo xtask setup`");
    }
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &frr("")?);
    let mut routed = Routed::without_agents(scope.run, start)?;
    add_default_routes(&routed)?;
    let cluster = &mut routed.cluster;
    advertise(cluster.api(), json!({"peerAddress": ROUTER.to_string()}), json!({}))?;
    cilium::configure(cluster.api())?;
    let _programs =
        cluster.lab.nodes.iter().map(|node| cilium::attach(&cluster.lab, node)).collect::<anyhow::Result<Vec<_>>>()?;
    cluster.pin_leader("n3")?;
    let (mut proxies, mut health) = (Vec::new(), Vec::new());
    for number in [1, 2] {
        proxies.push(KubeProxy::start(&cluster.lab, &cluster.control, cluster.lab.node(number), Rules::Nftables)?);
        health.push(HealthPort::start(cluster.lab.node(number))?);
        cluster.start_agent(number, &[])?;
    }
    cluster.wait_agents()?;
    let pods = cluster.add_pods(&[1, 2])?;
    let direct = cluster.serve(DIRECT, &pods)?;
    request_mode(cluster, DIRECT, "dsr")?;
    let vips = routed.serve_both()?;
    request_mode(&routed.cluster, PASSED, "passthrough")?;
    wait_served(&routed, &vips, &[1, 2], false)?;

    proxies.push(boot_and_restart_of_proxy(&mut routed, &vips, direct.into())?);
    health.push(HealthPort::start(routed.cluster.lab.node(3))?);
    unused_ports_and_ping(&routed, &vips)?;

    // With the Local policy, the routes follow the pods.
    patch(&routed.cluster, PASSED, json!({"spec": {"externalTrafficPolicy": "Local"}}))?;
    wait_served(&routed, &vips, &[1, 2], true)?;
    set_endpoints(&routed.cluster, &[1])?;
    wait_served(&routed, &vips, &[2], true)?;
    enforced(&mut routed, direct)
}

/// Boots n3, which is the preferred leader, before its proxy is ready. Then starts and restarts the proxy.
fn boot_and_restart_of_proxy(routed: &mut Routed, vips: &[IpAddr], direct: IpAddr) -> anyhow::Result<KubeProxy> {
    routed.cluster.start_agent(3, &[])?;
    routed.cluster.wait_agents()?;
    let cluster = &routed.cluster;
    wait_proxy_reported(cluster)?;
    // The dsr VIP shows that only the proxy keeps the other VIPs away from n3.
    wait_leader(cluster, direct, "n3")?;
    wait_served(routed, &[direct], &[1, 2, 3], true)?;
    wait_served(routed, vips, &[1, 2], false)?;
    for vip in vips {
        ensure!(cluster.leader(*vip)? != "n3", "n3 took over {vip} before its proxy was ready");
    }

    let start_proxy = || KubeProxy::start(&cluster.lab, &cluster.control, cluster.lab.node(3), Rules::Nftables);
    let (proxy, health) = (start_proxy()?, HealthPort::start(cluster.lab.node(3))?);
    wait_served(routed, vips, &[1, 2, 3], false)?;
    vips.iter().try_for_each(|vip| wait_leader(cluster, *vip, "n3"))?;

    let held =
        Held::open_with_timeout(&routed.far.client, (vips[0], 80).into(), 30, Duration::from_millis(100), WITHIN)?;
    drop((proxy, health));
    wait_proxy_reported(cluster)?;
    wait_served(routed, vips, &[1, 2, 3], false)?;
    for vip in vips {
        ensure!(cluster.leader(*vip)? == "n3", "{vip} left n3 while its proxy was restarting");
    }
    let held = held.finish()?;
    ensure!(held.broken_but_for(&[]).is_empty(), "connections broke: {held:?}");
    start_proxy()
}

fn unused_ports_and_ping(routed: &Routed, vips: &[IpAddr]) -> anyhow::Result<()> {
    wait_for("packets to unused ports reach a node and do not return", WITHIN, || {
        Ok(forwarded(routed, vips)? == [2, 0])
    })
    .with_context(|| format!("the router forwarded {:?}", forwarded(routed, vips)))?;
    let Some(IpAddr::V4(vip)) = vips.iter().find(|vip| vip.is_ipv4()) else { bail!("no IPv4 VIP in {vips:?}") };
    wait_for(&format!("{vip} answers ping"), WITHIN, || Ok(ping(&routed.far.client, *vip, 1, 8)? == 1))?;

    // Control: with kube-proxy's rules alone, the packets loop. A paused agent cannot restore its table.
    let set_paused = |is_paused| routed.cluster.agents.values().try_for_each(|agent| agent.hold(is_paused));
    set_paused(true)?;
    let delete = |node: &Node| node.namespace.text("nft delete table inet announcer-aggregates").map(drop);
    let counts = routed.cluster.lab.nodes.iter().try_for_each(delete).and_then(|()| forwarded(routed, vips));
    set_paused(false)?;
    let [_, returned] = counts?;
    ensure!(returned > 10, "only {returned} packets returned from nodes without the table");
    Ok(())
}

/// Enforces passthrough mode, which overrides the annotation of the Service with the VIP `direct`.
fn enforced(routed: &mut Routed, direct: Ipv4Addr) -> anyhow::Result<()> {
    wait_served(routed, &[direct.into()], &[1, 2, 3], true)?;
    routed.cluster.restart_agents(&["--forwarding", "passthrough", "--enforce-forwarding", "yes"])?;
    wait_served(routed, &[direct.into()], &[1, 2, 3], false)?;
    let cluster = &routed.cluster;
    wait_for("the overridden annotation is reported", 2 * WITHIN, || {
        Ok(cluster.condition(DIRECT)?.is_some_and(|(_, reason, _)| reason == "ForwardingModeOverridden"))
    })?;
    ensure!(cluster.ingress(DIRECT)? == Some(direct), "the Service lost {direct}");
    Ok(())
}
