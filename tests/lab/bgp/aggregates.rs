//! Aggregate routes that cover more IPs than the cluster serves.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::json;

use super::WITHIN;
use crate::support::{
    bgp::{Routed, SERVICES, frr, router::Router},
    cluster::Cluster,
    kube::Kind,
    lab::{Far, ROUTER, lan_v6, ping, traffic::udp_request},
    runner::Scope,
    wait::wait_for,
};

/// An IP in each aggregate that nothing uses.
const UNUSED: [&str; 2] = ["10.77.0.99", "fd00:77::99"];
/// A host inside the IPv4 aggregate, which the router reaches without the nodes.
const HOST: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
const TABLE: &str = "announcer-aggregates";

/// Sends one datagram to an unused port of each IP, and returns how many the router forwarded from the client and from
/// a node.
pub(super) fn forwarded(routed: &Routed, ips: &[IpAddr]) -> anyhow::Result<[u64; 2]> {
    let router = &routed.far.router;
    router.text(
        "nft table inet count { chain forward { type filter hook forward priority 0 ; \
         iifname eth1 udp dport 9 counter ; iifname eth0 udp dport 9 counter ; } ; }",
    )?;
    for ip in ips {
        let reply = udp_request(&routed.far.client, (*ip, 9).into(), b"?", Duration::from_millis(300));
        ensure!(reply.is_err(), "{ip} answered");
    }
    let table = router.text("nft list table inet count")?;
    router.text("nft delete table inet count")?;
    let counts: Vec<u64> = table.split("packets ").filter_map(|rest| rest.split(' ').next()?.parse().ok()).collect();
    counts.try_into().ok().with_context(|| format!("expected two counters in {table}"))
}

/// Adds routes that replace the nodes' default route, which does not point to the BGP router in the lab.
pub(super) fn add_default_routes(routed: &Routed) -> anyhow::Result<()> {
    let routes =
        [format!("route add 10.64.0.0/10 via {ROUTER}"), format!("route add fd00:77::/32 via {}", lan_v6(ROUTER))];
    routed.cluster.lab.nodes.iter().try_for_each(|node| node.namespace.ip(&routes))
}

pub(super) fn unused_ips(scope: &mut Scope) -> anyhow::Result<()> {
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &frr("")?);
    let mut routed = Routed::new(scope.run, start, json!({}), &[])?;
    let vips = routed.serve_both()?;
    let unused = UNUSED.iter().map(|ip| ip.parse()).collect::<Result<Vec<IpAddr>, _>>()?;
    add_default_routes(&routed)?;
    let service = json!({"addresses": ["LoadBalancerIP"], "aggregationLengthIPv4": 24, "aggregationLengthIPv6": 112});
    let entry = json!({"advertisementType": "Service", "service": service, "pools": ["routed"]});
    let spec = json!({"spec": {"advertisements": [entry]}});
    routed.cluster.api().merge(Kind::BgpAdvertisement, (None, "all"), spec, false)?;
    for (family, aggregate) in ["-4", "-6"].into_iter().zip(SERVICES) {
        wait_for(&format!("the router has a route to {aggregate}"), WITHIN, || {
            Ok(routed.far.router.text(&format!("ip {family} route show {aggregate}"))?.contains("via"))
        })?;
    }
    vips.iter().try_for_each(|vip| routed.wait_answer(*vip))?;
    wait_for("packets to unused IPs reach a node and do not return", WITHIN, || {
        Ok(forwarded(&routed, &unused)? == [2, 0])
    })
    .with_context(|| format!("the router forwarded {:?}", forwarded(&routed, &unused)))?;

    let (node, pod) = (routed.cluster.lab.node(1), &routed.cluster.pods[0]);
    routed.far.router.ip(&[
        "link set lo up".to_owned(),
        format!("addr add {HOST}/32 dev lo"),
        format!("route add {} via {}", pod.address, node.address),
    ])?;
    ensure!(ping(&node.namespace, HOST, 1, 8)? == 1, "the node cannot reach a host inside the aggregate");
    ensure!(ping(&pod.namespace, HOST, 1, 8)? == 1, "a pod cannot reach a host inside the aggregate");

    let has_table = |routed: &Routed, number: u8| -> anyhow::Result<bool> {
        Ok(routed.cluster.lab.node(number).namespace.text("nft list tables")?.contains(TABLE))
    };
    routed.cluster.agent("n3")?.kill();
    ensure!(has_table(&routed, 3)?, "the table was removed although the router retains the routes");
    let cleaned = routed.cluster.agents["n3"].cli(&["cleanup"])?;
    ensure!(cleaned.status.success() && !has_table(&routed, 3)?, "cleanup left the table: {cleaned:?}");
    // Control: packets that reach a node without the table loop.
    routed.far.router.ip(&[format!("route add {} via {}", UNUSED[0], routed.cluster.lab.node(3).address)])?;
    let [_, returned] = forwarded(&routed, &unused)?;
    ensure!(returned > 10, "only {returned} packets returned from a node without the table");
    routed.cluster.api().delete(Kind::BgpAdvertisement, None, "all")?;
    wait_for("the table is removed with the advertisement", WITHIN, || Ok(!has_table(&routed, 1)?))
}
