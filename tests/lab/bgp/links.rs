//! Unnumbered BGP: the router has a point-to-point link to each node, like a leaf switch.

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use anyhow::{Context, ensure};
use serde_json::json;

use super::WITHIN;
use crate::support::{
    bgp::{NODES_AS, ROUTER_AS, Routed, advertise, router::Router},
    cluster::Cluster,
    lab::{Far, ROUTER, traffic::Held},
    runner::Scope,
    wait::wait_for,
};

/// The name of each node's interface to the router.
const UPLINK: &str = "uplink0";

/// Returns an FRR configuration with an unnumbered BGP neighbor on each router port.
fn frr() -> String {
    let ports: String = (1..=3).map(|n| format!(" neighbor port{n} interface peer-group nodes\n")).collect();
    format!(
        "router bgp {ROUTER_AS}
 bgp router-id {ROUTER}
 no bgp ebgp-requires-policy
 neighbor nodes peer-group
 neighbor nodes remote-as {NODES_AS}
{ports} address-family ipv6 unicast
  neighbor nodes activate
 exit-address-family
"
    )
}

/// Connects the router to each node with a point-to-point link and starts FRR. Each node gets a loopback address and
/// default routes through the router.
fn start(cluster: &Cluster, far: &Far) -> anyhow::Result<Router> {
    for node in &cluster.lab.nodes {
        let (number, inside) = (node.number, node.namespace.name());
        far.router.ip(&[
            format!("link add port{number} type veth peer name {UPLINK} netns {inside}"),
            format!("addr add fe80::1/64 dev port{number} nodad"),
            format!("link set port{number} up"),
            format!("route add 10.25.170.{number} dev port{number}"),
        ])?;
        node.namespace.ip(&[
            "link set lo up".to_owned(),
            format!("addr add 10.25.170.{number}/32 dev lo"),
            format!("link set {UPLINK} up"),
            "route del 10.25.151.0/24".to_owned(),
            "route del fd00:25:151::/64".to_owned(),
            format!("route replace 0.0.0.0/0 via inet6 fe80::1 dev {UPLINK}"),
            format!("route replace default via fe80::1 dev {UPLINK}"),
        ])?;
    }
    Router::frr(&cluster.lab, &far.router, &frr())
}

/// Waits until the router's ECMP route to `vip` uses exactly the interfaces that connect to `nodes`.
fn wait_ports(routed: &Routed, vip: IpAddr, nodes: &[u8]) -> anyhow::Result<()> {
    let family = if vip.is_ipv4() { "-4" } else { "-6" };
    let routes = || routed.far.router.text(&format!("ip {family} route show {vip}"));
    let expected: BTreeSet<String> = nodes.iter().map(|node| format!("port{node}")).collect();
    wait_for(&format!("the router has a route to {vip} via nodes {nodes:?}"), WITHIN, || {
        let routes = routes()?;
        let words: Vec<&str> = routes.split_whitespace().collect();
        let ports: BTreeSet<String> =
            words.windows(2).filter(|pair| pair[0] == "dev").map(|pair| pair[1].to_owned()).collect();
        Ok(ports == expected)
    })
    .with_context(|| format!("routes: {:?}", routes()))
}

pub(super) fn unnumbered(scope: &mut Scope) -> anyhow::Result<()> {
    let mut routed = Routed::without_agents(scope.run, start)?;
    let by_link = json!({"mode": "Unnumbered", "unnumbered": {"interface": UPLINK}});
    advertise(routed.cluster.api(), json!({"autoDiscovery": by_link}), json!({}))?;
    routed.cluster.restart_agents(&["--interface", UPLINK])?;
    let vips = routed.serve_both()?;
    for vip in &vips {
        wait_ports(&routed, *vip, &[1, 2, 3])?;
        for _ in 0..12 {
            routed.wait_answer(*vip)?;
        }
    }

    let held =
        Held::open_with_timeout(&routed.far.client, (vips[0], 80).into(), 60, Duration::from_millis(100), WITHIN)?;
    routed.router.stop_bgp_daemon();
    vips.iter().try_for_each(|vip| wait_ports(&routed, *vip, &[]))?;
    let Routed { router, far, cluster } = &mut routed;
    router.restart_bgpd(&cluster.lab, &far.router)?;
    vips.iter().try_for_each(|vip| wait_ports(&routed, *vip, &[1, 2, 3]))?;
    let held = held.finish()?;
    ensure!(held.broken_but_for(&[]).is_empty(), "connections broke: {held:?}");
    Ok(())
}
