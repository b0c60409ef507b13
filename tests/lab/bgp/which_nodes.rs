//! Tests which nodes are selected to advertise a VIP over BGP.

use std::{net::IpAddr, time::Duration};

use anyhow::ensure;
use serde_json::{Value, json};

use super::WITHIN;
use crate::support::{
    bgp::{Routed, frr, router::Router},
    cluster::Cluster,
    kube::{Kind, objects},
    lab::{Far, traffic::fetch, wire::arp_answers},
    runner::Scope,
    shared_cluster::FETCH_TIMEOUT,
    wait::wait_for,
};

pub(super) fn chosen(scope: &mut Scope) -> anyhow::Result<()> {
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &frr("")?);
    let mut routed = Routed::new(scope.run, start, json!({}), &[])?;
    let to = routed.serve()?;
    let vip = to.ip();
    routed.wait_next_hops(vip, &[1, 2, 3])?;

    // With an L2 policy, clients on the LAN reach the same VIP through ARP.
    routed.cluster.api().apply(&objects::policy("all"))?;
    let lan = routed.cluster.lab.client();
    lan.ip(&["route add 10.77.0.0/24 dev eth0".to_owned()])?;
    wait_for("a client on the LAN is served", WITHIN, || fetch(lan, to, FETCH_TIMEOUT).map(|_| true))?;
    let IpAddr::V4(ip) = vip else { anyhow::bail!("{vip} is not an IPv4 address") };
    let answers = arp_answers(lan, ip, Duration::from_millis(300))?;
    ensure!(answers.len() == 1, "expected one ARP reply for {vip}, got {answers:?}");
    routed.wait_answer(vip)?;

    let api = routed.cluster.api();
    let advertise = |service: Value| {
        let advertisements = json!([{"advertisementType": "Service", "service": service}]);
        api.merge(Kind::BgpAdvertisement, (None, "all"), json!({"spec": {"advertisements": advertisements}}), false)
    };
    advertise(json!({"addresses": ["LoadBalancerIP"], "maxNodes": 2}))?;
    wait_for("two nodes advertise the address", WITHIN, || Ok(routed.next_hops(vip)?.len() == 2))?;
    routed.wait_answer(vip)?;

    advertise(json!({"addresses": ["LoadBalancerIP"], "onlyNodesWithEndpoints": true}))?;
    routed.wait_next_hops(vip, &[1, 2, 3])?;
    routed.cluster.set_pods("web", &[1])?;
    routed.wait_next_hops(vip, &[2])?;

    advertise(json!({"addresses": ["LoadBalancerIP"]}))?;
    for (label, nodes) in [(json!(""), &[1, 3][..]), (Value::Null, &[1, 2, 3])] {
        let labels = json!({"node.kubernetes.io/exclude-from-external-load-balancers": label});
        api.merge(Kind::Node, (None, "n2"), json!({"metadata": {"labels": labels}}), false)?;
        routed.wait_next_hops(vip, nodes)?;
    }

    for node in ["n1", "n3"] {
        api.merge(Kind::Node, (None, node), json!({"metadata": {"labels": {"edge": "yes"}}}), false)?;
    }
    let selector = json!({"spec": {"nodeSelector": {"matchLabels": {"edge": "yes"}}}});
    api.merge(Kind::BgpCluster, (None, "lab"), selector, false)?;
    routed.wait_next_hops(vip, &[1, 3])?;
    routed.wait_answer(vip)?;

    api.delete(Kind::BgpAdvertisement, None, "all")?;
    routed.wait_next_hops(vip, &[])?;
    let output = routed.cluster.agents["n1"].exec(&["explain", "--quiet", "--output", "json", &vip.to_string()])?;
    ensure!(String::from_utf8_lossy(&output.stdout).contains("OutsideNodeSubnets"), "{output:?}");
    Ok(())
}
