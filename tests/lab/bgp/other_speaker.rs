//! Tests a BGP migration in which announcer's objects are applied while the previous load balancer still has a session
//! with the router.

use anyhow::{Context, ensure};
use serde_json::json;

use super::WITHIN;
use crate::support::{
    bgp::{NODES_AS, ROUTER_AS, Routed, advertise, frr, router::Router},
    cluster::Cluster,
    kube::Kind,
    lab::{Far, ROUTER},
    runner::Scope,
    wait::wait_for,
};

/// Tests that an agent takes over the BGP session only after another BGP speaker on its node stops. The other speaker
/// is BIRD, running on node n1.
pub(super) fn takeover(scope: &mut Scope) -> anyhow::Result<()> {
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &frr("")?);
    let mut routed = Routed::without_agents(scope.run, start)?;
    routed.cluster.restart_agents(&[])?;
    let vip = routed.serve()?.ip();
    let node = routed.cluster.lab.node(1);
    let configuration = format!(
        "router id {}; protocol device {{}} protocol static {{ ipv4; route {vip}/32 blackhole; }}
         protocol bgp {{
             local as {NODES_AS}; neighbor {ROUTER} as {ROUTER_AS}; connect delay time 1; connect retry time 1;
             ipv4 {{ import none; export all; }};
         }}",
        node.address
    );
    let previous = Router::bird(&routed.cluster.lab, &node.namespace, &configuration)?;
    routed.wait_next_hops(vip, &[1])?;
    let connection = || {
        let sockets = node.namespace.text("ss -Htn state established ( dport = :179 or sport = :179 )")?;
        // BIRD binds to the interface, which ss prints as `IP%eth0:port`.
        sockets.split_whitespace().nth(2).map(|local| local.replace("%eth0", "")).context("n1 has no BGP connection")
    };
    let before = connection()?;

    advertise(routed.cluster.api(), json!({"peerAddress": ROUTER.to_string()}), json!({}))?;
    let status =
        || anyhow::Ok(routed.cluster.api().get(Kind::BgpCluster, None, "lab")?.unwrap_or_default()["status"].clone());
    wait_for("n1 reports the other speaker's connection, and the other nodes connect", WITHIN, || {
        let status = status()?;
        Ok(status["sessions"] == 2 && status["conditions"].to_string().contains(&before))
    })?;
    ensure!(connection()? == before, "the other speaker's session was reset");

    drop(previous);
    wait_for("n1 takes over the session", WITHIN, || Ok(status()?["sessions"] == 3))?;
    routed.wait_next_hops(vip, &[1, 2, 3])?;
    routed.wait_answer(vip)
}
