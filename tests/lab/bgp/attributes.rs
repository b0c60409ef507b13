//! Path attributes of advertised routes, as received by GoBGP.

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{WITHIN, pod_cidrs};
use crate::support::{
    bgp::{
        NODES_AS, ROUTER_AS, Routed, SERVICES, advertise,
        router::{Router, gobgp_table},
    },
    cluster::Cluster,
    kube::Kind,
    lab::{Far, Namespace, ROUTER},
    runner::Scope,
    wait::wait_for,
};

/// Types of path attributes (RFC 4271, RFC 1997, RFC 8092).
const NEXT_HOP: u64 = 3;
const MULTI_EXIT_DISC: u64 = 4;
const LOCAL_PREFERENCE: u64 = 5;
const COMMUNITIES: u64 = 8;
const LARGE_COMMUNITIES: u64 = 32;

/// Returns a GoBGP configuration for AS `asn` that accepts dynamic neighbors from the subnet `nodes`.
fn gobgp(asn: u32, nodes: &str) -> String {
    format!(
        r#"
        global.config = {{ as = {asn}, router-id = "{ROUTER}" }}
        [[peer-groups]]
        config = {{ peer-group-name = "nodes", peer-as = {NODES_AS} }}
        afi-safis = [{{ config = {{ afi-safi-name = "ipv4-unicast" }} }}, {{ config = {{ afi-safi-name = "ipv6-unicast" }} }}]
        [[dynamic-neighbors]]
        config = {{ prefix = "{nodes}", peer-group = "nodes" }}
        "#
    )
}

/// Waits until GoBGP has `count` paths to `prefix` that all carry `attributes`. Each attribute is given as its type code
/// and a substring of its JSON.
fn wait_paths(inside: &Namespace, prefix: &str, count: usize, attributes: &[(u64, &str)]) -> anyhow::Result<()> {
    let known = || gobgp_table(inside, if prefix.contains(':') { "ipv6" } else { "ipv4" });
    let has = |path: &Value, (kind, text): &(u64, &str)| {
        path["attrs"]
            .as_array()
            .into_iter()
            .flatten()
            .any(|found| found["type"] == *kind && found.to_string().contains(text))
    };
    wait_for(&format!("GoBGP has {count} paths to {prefix} with {attributes:?}"), WITHIN, || {
        let is_right = |path: &Value| attributes.iter().all(|attribute| has(path, attribute));
        Ok(known()?[prefix].as_array().is_some_and(|ways| ways.len() == count && ways.iter().all(is_right)))
    })
    .with_context(|| format!("GoBGP table: {}", known().unwrap_or_default()))
}

fn set_entry(routed: &Routed, entry: Value) -> anyhow::Result<()> {
    routed
        .cluster
        .api()
        .merge(Kind::BgpAdvertisement, (None, "all"), json!({"spec": {"advertisements": [entry]}}), false)
        .map(drop)
}

pub(super) fn external(scope: &mut Scope) -> anyhow::Result<()> {
    let start =
        |cluster: &Cluster, far: &Far| Router::gobgp(&cluster.lab, &far.router, &gobgp(ROUTER_AS, "10.25.150.0/24"));
    let mut routed = Routed::new(scope.run, start, json!({}), &[])?;
    routed.serve_both()?;
    ["10.77.0.0/32", "fd00:77::/128"].iter().try_for_each(|prefix| wait_paths(&routed.far.router, prefix, 3, &[]))?;

    let service = json!({"addresses": ["LoadBalancerIP"], "aggregationLengthIPv4": 24, "aggregationLengthIPv6": 112});
    let communities = json!({"standard": ["1:2"], "wellKnown": ["no-export"], "large": ["4200000513:7:8"]});
    set_entry(
        &routed,
        json!({"advertisementType": "Service", "service": service, "attributes": {"communities": communities}}),
    )?;
    let attributes =
        [(COMMUNITIES, "[65538,4294967041]"), (LARGE_COMMUNITIES, r#""ASN":4200000513,"LocalData1":7,"LocalData2":8"#)];
    SERVICES.iter().try_for_each(|prefix| wait_paths(&routed.far.router, prefix, 3, &attributes))?;

    set_entry(&routed, json!({"advertisementType": "PodCIDR", "attributes": {"communities": communities}}))?;
    for prefix in pod_cidrs::of_node(2) {
        wait_paths(&routed.far.router, &prefix, 1, &attributes)?;
        let table = gobgp_table(&routed.far.router, if prefix.contains(':') { "ipv6" } else { "ipv4" })?;
        let mut received = table[&prefix][0]["attrs"].as_array().into_iter().flatten();
        ensure!(received.all(|attribute| attribute["type"] != MULTI_EXIT_DISC), "{prefix} has a MED: {table}");
    }
    Ok(())
}

/// Tests a multihop iBGP session sourced from the node's loopback address, as used with a route reflector.
pub(super) fn internal(scope: &mut Scope) -> anyhow::Result<()> {
    let start = |cluster: &Cluster, far: &Far| {
        for node in &cluster.lab.nodes {
            node.namespace
                .ip(&["link set lo up".to_owned(), format!("addr add 10.25.170.{}/32 dev lo", node.number)])?;
            far.router.ip(&[format!("route add 10.25.170.{} via {}", node.number, node.address)])?;
        }
        Router::gobgp(&cluster.lab, &far.client, &gobgp(NODES_AS, "10.25.170.0/24"))
    };
    let mut routed = Routed::without_agents(scope.run, start)?;
    let peer = json!({"peerAddress": routed.far.v4.to_string(), "peerASN": NODES_AS});
    advertise(routed.cluster.api(), peer, json!({"transport": {"sourceInterface": "lo"}, "ebgpMultihop": 3}))?;
    set_entry(&routed, json!({"advertisementType": "Service", "attributes": {"localPreference": 207}}))?;
    routed.cluster.restart_agents(&[])?;
    let vip = routed.serve()?.ip();
    wait_paths(&routed.far.client, &format!("{vip}/32"), 3, &[(LOCAL_PREFERENCE, "207"), (NEXT_HOP, "10.25.170.")])?;
    set_entry(&routed, json!({"advertisementType": "PodCIDR", "attributes": {"localPreference": 208}}))?;
    wait_paths(&routed.far.client, "10.244.2.0/24", 1, &[(LOCAL_PREFERENCE, "208"), (NEXT_HOP, "10.25.170.2")])
}
