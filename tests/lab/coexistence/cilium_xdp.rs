//! Tests coexistence with Cilium's XDP load balancer on the same interfaces.

use std::time::Duration;

use announcer_core::problem::ProblemKind;
use anyhow::{Context, ensure};
use serde_json::json;

use crate::support::{
    cluster::Cluster,
    lab::{
        Shape,
        foreign::{Foreign, Place},
        wire::arp_answers,
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(
            Suite::Lab,
            "services_fall_back_to_kernel_forwarding_when_cilium_xdp_program_is_attached",
            accelerated,
        )
        .limit(120),
        Case::new(Suite::Lab, "cilium_xdp_program_is_recognized_by_its_configuration", unnamed).long().limit(120),
    ]
}

/// In its pod, the agent lacks the capability to read the name of Cilium's program, so this one has another name.
fn unnamed(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let setting = |value: &str| {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cilium-config", "namespace": "kube-system"},
            "data": {"bpf-lb-acceleration": value}})
    };
    cluster.api().apply(&setting("native"))?;
    cluster.start()?;
    let pods = cluster.add_pods(&[1])?;
    let vip = cluster.serve("web", &pods)?;
    cluster.wait_served(vip)?;
    let _cilium = Foreign::attach(&cluster.lab.node(1).namespace, "eth0", Place::Xdp)?;
    wait_for("status names Cilium's program and the setting", WAIT_TIMEOUT, || {
        let status = format!("{:?}", cluster.agents["n1"].problems(ProblemKind::ForeignXdpProgram)?);
        ensure!(status.contains("foreign") && status.contains("loadBalancer.acceleration"), "{status}");
        Ok(true)
    })?;
    // In its own DSR mode, Cilium preserves the client's source IP.
    let mut with_dsr = setting("best-effort");
    with_dsr["data"]["bpf-lb-mode"] = json!("dsr");
    cluster.api().apply(&with_dsr)?;
    wait_for("the warning is gone", WAIT_TIMEOUT, || {
        Ok(cluster.agents["n1"].problems(ProblemKind::ForeignXdpProgram)?.is_empty())
    })
}

fn accelerated(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 2, clients: 1 })?;
    let cilium = |node| Foreign::named(node, "eth0", Place::Xdp, "cil_xdp_entry");
    let _cilium = cluster.lab.nodes.iter().map(|node| cilium(&node.namespace)).collect::<anyhow::Result<Vec<_>>>()?;
    cluster.start()?;
    let pods = cluster.add_pods(&[1, 2])?;
    let vip = cluster.serve("web", &pods)?;

    wait_for("one node announces the address", WAIT_TIMEOUT, || {
        Ok(arp_answers(cluster.lab.client(), vip, Duration::from_millis(200))?.len() == 1)
    })?;
    for agent in cluster.agents.values() {
        wait_for("status shows passthrough mode", WAIT_TIMEOUT, || {
            let services = agent.items("services")?;
            let forwarding = &services[0]["forwarding"];
            ensure!(forwarding["mode"] == "passthrough", "{forwarding}");
            ensure!(
                forwarding["reason"].as_str().is_some_and(|why| why.contains("loadBalancer.acceleration")),
                "{forwarding}"
            );
            Ok(true)
        })?;
        wait_for("a metric shows it", WAIT_TIMEOUT, || {
            let metrics = agent.metrics()?;
            let shown = metrics.lines().find(|line| line.starts_with("announcer_service_passthrough{"));
            Ok(shown.context("there is no such metric")?.contains("service=\"web\""))
        })?;
    }
    wait_for("a Passthrough Event is recorded", WAIT_TIMEOUT, || {
        let events = cluster.events_about("web")?;
        Ok(events.iter().any(|(kind, reason, note)| {
            kind == "Warning" && reason == "Passthrough" && note.contains("loadBalancer.acceleration")
        }))
    })
}
