//! Traffic that originates on a node or is routed through it: from host processes, pods, or a VPN that terminates
//! there. The nodes run no kube-proxy, as with Cilium's kube-proxy replacement.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::json;

use super::ipv6::DualStack;
use crate::support::{
    kube::{Kind, objects::NAMESPACE},
    lab::{
        Namespace, RoadWarrior, ping, pod_v6,
        traffic::{Held, fetch},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::FETCH_TIMEOUT,
    wait::wait_for,
};

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "vpn_client_reaches_vips_through_any_node", vpn),
        Case::new(Suite::Lab, "client_of_tap_vpn_reaches_vips_through_leader", tap_vpn),
        Case::new(Suite::Lab, "source_ranges_apply_to_vpn_clients_without_breaking_open_connections", ranges),
        Case::new(Suite::Lab, "vip_dnat_preserves_packet_marks_set_by_other_software", foreign_marks),
        Case::new(Suite::Lab, "nodes_and_pods_reach_vip_with_ip_mode_proxy", proxy),
    ]
    .into_iter()
    .map(|case| case.group("through a node").limit(120))
    .collect()
}

/// Waits until 30 consecutive requests to each VIP succeed.
fn reaches(client: &Namespace, dual: &DualStack, who: &str) -> anyhow::Result<()> {
    [IpAddr::from(dual.v4), dual.v6.into()].into_iter().try_for_each(|vip| {
        wait_for(&format!("{who} reaches {vip} 30 times"), RECOVERY_TIMEOUT, || {
            (0..30).try_for_each(|_| fetch(client, SocketAddr::new(vip, 80), FETCH_TIMEOUT).map(drop)).map(|()| true)
        })
    })
}

fn vpn(scope: &mut Scope) -> anyhow::Result<()> {
    let run = scope.run;
    let dual = DualStack::of(scope)?;
    let leader = dual.cluster.leader(dual.v4)?;
    let other = if leader == "n1" { "n2" } else { "n1" };
    for node in [leader.as_str(), other] {
        let gateway = &dual.cluster.node(node)?.namespace;
        let road = RoadWarrior::connect(run, &format!("road-{node}"), gateway)?;
        reaches(&road.client, dual, &format!("a client of the VPN at {node} (leader: {leader})"))?;
        ensure!(ping(&road.client, dual.v4, 3, 56)? == 3, "{node} answers no echo request from the VPN");
        for line in [
            "nft add table inet vpn",
            "nft add chain inet vpn out { type nat hook postrouting priority srcnat ; }",
            "nft add rule inet vpn out oifname eth0 masquerade",
        ] {
            gateway.text(line)?;
        }
        reaches(&road.client, dual, &format!("a client that the VPN at {node} masquerades"))?;
        gateway.text("nft delete table inet vpn")?;
        reaches(gateway, dual, &format!("{node} itself"))?;
        let pod = dual.cluster.pods.iter().find(|pod| pod.node == node).context("no pod")?;
        reaches(&pod.namespace, dual, &format!("a pod on {node}"))?;
        let shown = gateway.text("nft list ruleset")?;
        ensure!(shown.contains("@open6"), "nft does not show the rules: {shown}");
    }
    Ok(())
}

fn tap_vpn(scope: &mut Scope) -> anyhow::Result<()> {
    let run = scope.run;
    let dual = DualStack::of(scope)?;
    let leader = dual.cluster.leader(dual.v4)?;
    let gateway = &dual.cluster.node(&leader)?.namespace;
    wait_for("the rules for an earlier case's VPN are removed", RECOVERY_TIMEOUT, || {
        Ok(!gateway.text("nft list ruleset")?.contains(&dual.v4.to_string()))
    })?;
    let road = RoadWarrior::connect_tap(run, "road-tap", gateway)?;
    reaches(&road.client, dual, &format!("a client of the TAP VPN at {leader}"))
}

fn ranges(scope: &mut Scope) -> anyhow::Result<()> {
    let run = scope.run;
    let dual = DualStack::of(scope)?;
    let leader = dual.cluster.leader(dual.v4)?;
    let road = RoadWarrior::connect(run, "road", &dual.cluster.node(&leader)?.namespace)?;
    reaches(&road.client, dual, "a client of the VPN")?;
    let held = Held::open(&road.client, (dual.v4, 80).into(), 50, Duration::from_millis(100))?;
    let only = |ranges: serde_json::Value| {
        let spec = json!({ "spec": { "loadBalancerSourceRanges": ranges } });
        dual.cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), spec, false)
    };
    only(json!(["10.25.0.0/16", "fd00:25::/32"]))?;
    wait_for("a client outside the source ranges is refused", RECOVERY_TIMEOUT, || {
        let vips = [IpAddr::from(dual.v4), dual.v6.into()];
        Ok(vips
            .iter()
            .all(|vip| (0..5).all(|_| fetch(&road.client, SocketAddr::new(*vip, 80), FETCH_TIMEOUT).is_err())))
    })?;
    // One range contains another.
    only(json!(["10.28.0.0/16", "10.28.0.0/24", "10.25.0.0/16", "fd00:28::/64"]))?;
    reaches(&road.client, dual, "a client within them")?;
    let policy = |value: serde_json::Value| {
        let patch = json!({"metadata": {"annotations": {"service.cilium.io/src-ranges-policy": value}}});
        dual.cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), patch, false)
    };
    only(json!(["10.28.0.0/16", "fd00:28::/64"]))?;
    policy("deny".into())?;
    wait_for("a client in the deny list is not served", RECOVERY_TIMEOUT, || {
        let vips = [IpAddr::from(dual.v4), dual.v6.into()];
        Ok(vips.iter().all(|vip| fetch(&road.client, SocketAddr::new(*vip, 80), FETCH_TIMEOUT).is_err()))
    })?;
    // This many ranges need several nftables requests.
    let hosts = (0..400).map(|n| format!("10.{}.{}.1/32", n / 200, n % 200));
    only(hosts.chain(["2001:db8::1/128".to_owned()]).collect())?;
    reaches(&road.client, dual, "a client outside the deny list")?;
    only(serde_json::Value::Null)?;
    policy(serde_json::Value::Null)?;
    reaches(&road.client, dual, "any client")?;
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{} of 50 connections broke", report.broken.len());
    Ok(())
}

/// Tests that announcer preserves packet marks that other software sets.
///
/// The node's firewall forwards packets from a VPN only if their mark is unchanged. In addition, a pod that is reached
/// through a forwarded port must still see the client's source IP.
fn foreign_marks(scope: &mut Scope) -> anyhow::Result<()> {
    let run = scope.run;
    let dual = DualStack::of(scope)?;
    let pod = &dual.cluster.pods[0];
    let (gateway, v4, v6) = (&dual.cluster.node(&pod.node)?.namespace, pod.address, pod_v6(pod.address));
    let road = RoadWarrior::connect(run, "road-marks", gateway)?;
    // The first mark is NetBird's.
    for mark in ["0x1bd21", "0x200"] {
        gateway.text(&format!(
            "nft table inet vpn {{ \
               chain marks {{ type filter hook prerouting priority mangle ; iifname wg0 meta mark set {mark} ; }} ; \
               chain firewall {{ type filter hook forward priority filter ; iifname wg0 meta mark != {mark} drop ; }} ; \
               chain ports {{ type nat hook prerouting priority dstnat ; \
                 tcp dport 81 dnat ip to {v4}:8080 ; tcp dport 81 dnat ip6 to [{v6}]:8080 ; }} ; }}"
        ))?;
        reaches(&road.client, dual, &format!("a VPN client with mark {mark}"))?;
        for (forward, client) in [("10.28.0.1:81", "10.28.0.2"), ("[fd00:28::1]:81", "fd00:28::2")] {
            let seen = fetch(&road.client, forward.parse()?, FETCH_TIMEOUT)?.client.ip().to_canonical();
            ensure!(seen == client.parse::<IpAddr>()?, "with mark {mark}, the pod behind {forward} saw {seen}");
        }
        gateway.text("nft delete table inet vpn")?;
    }
    let shown = gateway.text("nft list set inet announcer-services translated")?;
    ensure!(shown.contains("typeof ct id"), "nft could not load this set from a saved ruleset: {shown}");
    Ok(())
}

/// Tests that nodes and pods can reach a VIP that has `ipMode: Proxy`. With this mode, kube-proxy and Cilium ignore the
/// VIP.
fn proxy(scope: &mut Scope) -> anyhow::Result<()> {
    let dual = DualStack::of(scope)?;
    let mode = |value: serde_json::Value| {
        let change = json!({"metadata": {"annotations": {"announcer.dev/ip-mode": value}}});
        dual.cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), change, false)
    };
    mode("Proxy".into())?;
    for node in &dual.cluster.lab.nodes {
        reaches(&node.namespace, dual, &node.name)?;
    }
    for pod in &dual.cluster.pods {
        reaches(&pod.namespace, dual, &pod.name)?;
    }
    mode(serde_json::Value::Null).map(drop)
}
