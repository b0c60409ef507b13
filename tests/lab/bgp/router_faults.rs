//! Checks that the plugin's `explain` finds the faults of a router, which the nodes' test connections bypass.

use std::time::Duration;

use announcer_core::{explain::Remedy, names::IPS_ANNOTATION, problem::ProblemKind};
use anyhow::ensure;
use serde_json::json;

use crate::{
    lab::diagnosis::{
        bystander_traffic::OtherTraffic,
        explain::{BROKEN, Dropping, WORKS, expect_of},
        explain_remedies::annotate,
        handshake_findings::wait_advice,
    },
    support::{
        bgp::{Routed, SERVICES, frr, router::Router},
        cluster::{plugin::Plugin, pool_address},
        lab::{ROUTER, traffic::Prober},
        runner::Scope,
        shared_cluster::FETCH_TIMEOUT,
    },
};

/// The operator is in the nodes' subnet, and reaches the VIP through the router.
pub(super) fn explained(scope: &mut Scope) -> anyhow::Result<()> {
    let mut routed =
        Routed::new(scope.run, |cluster, far| Router::frr(&cluster.lab, &far.router, &frr("")?), json!({}), &[])?;
    let vip = routed.serve()?.ip();
    routed.wait_answer(vip)?;
    let (cluster, router) = (&routed.cluster, &routed.far.router);
    let client = cluster.lab.client();
    for interface in ["all", "eth0"] {
        client.sysctl(&format!("ipv4/conf/{interface}/accept_redirects"), "0")?;
    }
    client.ip(&[format!("route add {} via {ROUTER}", SERVICES[0])])?;
    let (plugin, arguments) = (Plugin::new(cluster)?.on(client), ["explain", "default/web:80", "-o", "json"]);
    let expect = |code, text: &str| expect_of(&arguments, code, text, || plugin.run(&arguments));
    expect(WORKS, "machine/MachineConnected")?;

    // The sessions stay up, but the router does not use the route.
    router.ip(&[format!("rule add to {vip} blackhole")])?;
    expect(BROKEN, "machine/MachineCannotConnect RouterRoute")?;
    router.ip(&[format!("rule del to {vip} blackhole")])?;

    let others = OtherTraffic::start(cluster, &routed.far.client, &[0, 1, 2])?;
    let firewall = Dropping::new(router, "ip", "ct state invalid")?;
    expect(BROKEN, &format!("machine/ReplyDropped RouterBypassed {:?}", Remedy::UseNodeSubnet))?;
    let prober = Prober::start(client, (vip, 80).into(), Duration::from_millis(500), FETCH_TIMEOUT);
    let message = wait_advice(cluster, "web", ProblemKind::HandshakesIncomplete, "subnet")?;
    ensure!(!message.contains("--tunnel"), "{message}");
    prober.finish()?;

    cluster.start_pool()?;
    let on_lan = pool_address(0);
    annotate(cluster, "web", json!({IPS_ANNOTATION: on_lan}))?;
    cluster.wait_served(on_lan)?;
    expect(WORKS, &format!("machine/MachineConnected {on_lan}"))?;
    routed.wait_answer(on_lan.into())?;
    others.wait_working(cluster)?;
    firewall.remove()
}
