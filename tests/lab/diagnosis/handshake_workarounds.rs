//! Checks that each workaround of the handshake findings fixes the faults that it names.
//!
//! `explain_in_plugin_finds_faults_of_bgp_router` and the twin test "policy routing" apply those for a bypassed router.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use announcer_core::{
    explain::Remedy,
    names::FORWARDING_ANNOTATION,
    problem::ProblemKind::{HandshakesIncomplete, HandshakesUnanswered},
};
use anyhow::Context;
use serde_json::json;

use super::{
    bystander_traffic::OtherTraffic,
    explain::Dropping,
    explain_remedies::{add_vpn_sidecar, annotate, wait_printed},
    handshake_findings::wait_advice,
};
use crate::{
    networks::commands::{filter, set_bridge_netfilter},
    support::{
        cluster::Cluster,
        lab::{
            Shape, client_address,
            traffic::{Prober, fetch},
        },
        runner::{Case, Scope, Suite},
        shared_cluster::FETCH_TIMEOUT,
        wait::wait_for,
    },
};

const TIMEOUT: Duration = Duration::from_secs(40);
/// Allows for a retransmitted SYN, which the findings need.
const RETRY_TIMEOUT: Duration = Duration::from_millis(2_500);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "handshake_findings_name_workarounds_that_work", workarounds).long().limit(400)]
}

/// Each Service has a fault of its own, so that the findings appear together. n1 is the leader, and n3 is behind a router.
fn workarounds(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
    cluster.route_node(3)?;
    set_bridge_netfilter(&cluster.lab.lan, false)?;
    for node in ["n1", "n2", "n3"] {
        cluster.start_kube_proxy(node)?;
    }
    cluster.start()?;
    cluster.pin_leader("n1")?;
    let [on_n1, on_n2, on_n3, with_vpn, with_firewalld] = cluster.add_pods(&[1, 2, 3, 2, 2])?[..] else {
        anyhow::bail!("pods are missing")
    };
    let client = &cluster.lab.client().clone();
    let other = OtherTraffic::start(&cluster, client, &[on_n1, on_n2, on_n3])?;
    let (passthrough, tunnels, by_leader) = (FORWARDING_ANNOTATION, "--tunnel always", "--reply leader");
    // The Service and its pod, its finding and the workaround, and the remedy of `explain`.
    let faults = [
        ("vpn", with_vpn, HandshakesUnanswered, passthrough, Remedy::ReplyThroughNode),
        ("firewalld", with_firewalld, HandshakesUnanswered, passthrough, Remedy::AllowForwarding),
        ("guard", on_n2, HandshakesIncomplete, passthrough, Remedy::UseTunnels),
        ("guard-dsr", on_n2, HandshakesIncomplete, tunnels, Remedy::UseTunnels),
        ("router", on_n3, HandshakesIncomplete, passthrough, Remedy::ReplyThroughLeader),
        ("router-dsr", on_n3, HandshakesIncomplete, by_leader, Remedy::ReplyThroughLeader),
        ("urpf-dsr", on_n3, HandshakesIncomplete, by_leader, Remedy::UseTunnels),
    ];
    let mut vips = BTreeMap::new();
    for (name, pod, ..) in faults {
        vips.insert(name, cluster.serve(name, &[pod])?);
    }
    cluster.move_leader(&vips.values().map(|vip| (*vip).into()).collect::<Vec<_>>(), "n1")?;
    let http = |name: &str| SocketAddr::from((vips[name], 80));
    let wait_fixed = |name: &str| {
        let all_work = || (0..10).try_for_each(|_| fetch(client, http(name), FETCH_TIMEOUT).map(drop));
        wait_for(&format!("{name} works"), TIMEOUT, || all_work().map(|()| true))
    };
    vips.keys().try_for_each(|name| wait_fixed(name))?;

    // The rules stay until the lab is removed.
    add_vpn_sidecar(&cluster, &cluster.pods[with_vpn].namespace)?;
    let firewalld = [
        "ct state established,related accept".to_owned(),
        "ct status dnat accept".to_owned(),
        format!("ip saddr {{ 10.244.0.0/16, {} }} accept", cluster.lab.node(1).address),
        format!("ip daddr {} reject with icmpx admin-prohibited", cluster.pods[with_firewalld].address),
    ];
    filter(&cluster.node("n2")?.namespace, "inet", "forward", &firewalld)?;
    let from = |first: &str, second: &str| format!("ip saddr {{ {}, {} }}", vips[first], vips[second]);
    Dropping::new(&cluster.lab.lan, "bridge", &format!("iifname != n1 {}", from("guard", "guard-dsr")))?;
    Dropping::new(&cluster.lab.lan, "ip", &format!("{} ct state invalid", from("router", "router-dsr")))?;
    Dropping::new(&cluster.lab.lan, "ip", &format!("ip saddr {}", vips["urpf-dsr"]))?;

    let probers = faults.map(|(name, ..)| Prober::start(client, http(name), Duration::from_millis(500), RETRY_TIMEOUT));
    for (name, _, kind, workaround, remedy) in faults {
        wait_advice(&cluster, name, kind, workaround)?;
        let arguments: [&str; 3] = [&format!("default/{name}:80"), "--from", &client_address(1).to_string()];
        wait_printed((&cluster, "n1"), &arguments, remedy, || Ok(()))?;
    }
    for prober in probers {
        prober.finish()?;
    }

    for workaround in [passthrough, tunnels, by_leader] {
        if workaround != passthrough {
            cluster.restart_agents(&workaround.split(' ').collect::<Vec<_>>())?;
        }
        for (name, ..) in faults.into_iter().filter(|(.., named, _)| *named == workaround) {
            if workaround == passthrough {
                annotate(&cluster, name, json!({FORWARDING_ANNOTATION: "passthrough"}))?;
            }
            wait_fixed(name).context(workaround)?;
        }
        other.wait_working(&cluster).context(workaround)?;
    }
    Ok(())
}
