//! Tests a long deny list in the datapath and in the nftables rules, while the list changes and the agent is replaced.

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use announcer_core::names::SOURCE_RANGES_POLICY_ANNOTATION;
use anyhow::ensure;
use serde_json::json;

use crate::support::{
    cluster::{Build, Cluster},
    kube::objects,
    lab::{
        Namespace, Shape, cgroups, client_address,
        traffic::{Held, Prober, fetch},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::FETCH_TIMEOUT,
    wait::wait_for,
};

const TIMEOUT: Duration = Duration::from_secs(30);
const MEMORY_LIMIT: u64 = 128 << 20;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "deny_list_of_10000_ips_is_enforced_during_updates_and_upgrades", enforced)
            .limit(240)
            .upgrades()
            .long(),
    ]
}

fn enforced(scope: &mut Scope) -> anyhow::Result<()> {
    let run = scope.run;
    let mut cluster = Cluster::without_agents(run, Shape { nodes: 1, clients: 2 })?;
    cgroups::with_memory_limit(run, "agent", MEMORY_LIMIT, || cluster.start_agent(1, &[]))?;
    cluster.start_pool()?;
    cluster.add_pods(&[1, 1, 1])?;
    cluster.wait_agents()?;
    let vip = cluster.serve("web", &[0])?;
    cluster.wait_served(vip)?;
    let to = SocketAddr::from((vip, 80));
    let held = Held::open(cluster.lab.client(), to, 10, Duration::from_millis(100))?;

    // The datapath checks the clients on the LAN, and the nftables rules check the pods.
    let (lan, pods) = (&cluster.lab.clients, &cluster.pods);
    let listed = [client_address(2), pods[2].address];
    deny(&cluster, &listed)?;
    wait_served(&pods[1].namespace, to, true)?;
    wait_served(&lan[1], to, false)?;
    wait_served(&pods[2].namespace, to, false)?;
    let denied =
        [&lan[1], &pods[2].namespace].map(|client| Prober::start(client, to, Duration::from_millis(10), FETCH_TIMEOUT));
    for _ in 0..3 {
        deny(&cluster, &[listed[0], listed[1], pods[1].address])?;
        wait_served(&pods[1].namespace, to, false)?;
        deny(&cluster, &listed)?;
        wait_served(&pods[1].namespace, to, true)?;
    }
    wait_for("nftables has one copy of the list", TIMEOUT, || {
        let table = cluster.lab.node(1).namespace.text("nft list table inet announcer-services")?;
        Ok(table.matches(&format!("{} ", listed[0])).count() == 1)
    })?;
    scope.note(format!("the agent used {} MiB", cgroups::memory(cluster.agents["n1"].id())? >> 20));

    for build in [Build::Usual, Build::NextLayout, Build::Usual] {
        cgroups::with_memory_limit(run, "agent", MEMORY_LIMIT, || cluster.replace_agent("n1", build, &[]))?;
        cluster.wait_agents()?;
        wait_served(cluster.lab.client(), to, true)?;
        wait_served(&cluster.pods[1].namespace, to, true)?;
    }
    for prober in denied {
        let report = prober.finish()?;
        ensure!(report.lost().len() == report.probes.len(), "a denied client was served: {}", report.summary());
    }
    let broken = held.finish()?.broken.len();
    ensure!(broken == 0, "{broken} of 10 connections broke");
    Ok(())
}

/// Gives the Service three ports, and a deny list with `clients` and 10,000 scattered IPs.
fn deny(cluster: &Cluster, clients: &[Ipv4Addr]) -> anyhow::Result<()> {
    let others = (0..10_000).map(|n| Ipv4Addr::from_bits(0x2000_0000 + n * 100_003));
    let mut service = objects::service("web");
    service["metadata"]["annotations"] = json!({SOURCE_RANGES_POLICY_ANNOTATION: "deny"});
    service["spec"]["loadBalancerSourceRanges"] =
        others.chain(clients.iter().copied()).map(|ip| format!("{ip}/32")).collect();
    objects::add_ports(&mut service, 1);
    cluster.api().apply(&service).map(drop)
}

fn wait_served(client: &Namespace, to: SocketAddr, is_served: bool) -> anyhow::Result<()> {
    let what = if is_served { "the client is served" } else { "the client is denied" };
    wait_for(what, TIMEOUT, || Ok(fetch(client, to, FETCH_TIMEOUT).is_ok() == is_served))
}
