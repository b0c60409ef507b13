//! Checks that ordinary activity causes no finding and no Warning Event.

use std::{
    net::Ipv4Addr,
    thread::sleep,
    time::{Duration, Instant},
};

use announcer_core::health::Finding;
use anyhow::ensure;
use serde_json::json;

use crate::{
    packets::frames::Packet,
    support::{
        cluster::Cluster,
        kube::objects::{self, State},
        lab::{traffic::fetch, wire},
        runner::{Case, Scope, Suite},
        shared_cluster::{REPLY_TIMEOUT, Served},
        wait::wait_for,
    },
};

/// A Service on the internet, one whose application is starting, and one that is being scaled to zero.
const SERVICES: [&str; 3] = ["exposed", "starting", "stopping"];
/// The duration of the activity in seconds. An unreachable Service gets its Event within 40 s.
const DURATION_SECS: u8 = 50;
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    let name = "scanners_slow_start_and_scale_to_zero_cause_no_warning";
    vec![Case::new(Suite::Lab, name, ordinary_day).group("serving").limit(180)]
}

/// Checks that no finding affects any of [`SERVICES`], and that they have these verdicts.
fn ensure_quiet(cluster: &Cluster, verdicts: [&str; 3]) -> anyhow::Result<()> {
    let status = cluster.agents["n1"].json("status")?;
    let mut findings: Vec<Finding> = serde_json::from_value(status["findings"].clone())?;
    // The group's other cases have Services of their own.
    findings.retain(|finding| finding.services.iter().any(|service| SERVICES.contains(&service.name.as_str())));
    ensure!(findings.is_empty(), "false alarms: {findings:?}");
    for (name, verdict) in SERVICES.into_iter().zip(verdicts) {
        let service = status["services"].as_array().into_iter().flatten().find(|service| service["name"] == name);
        ensure!(service.is_some_and(|service| service["health"] == verdict), "{name} is not {verdict}: {service:?}");
    }
    Ok(())
}

fn ordinary_day(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let (client, pod) = (cluster.lab.client(), &cluster.pods[0]);
    let vip = cluster.serve("exposed", &[0])?;
    cluster.serve("starting", &[])?;
    cluster.serve("stopping", &[0])?;
    cluster.wait_served(vip)?;
    wait_for("n1 knows the new Services", WAIT_TIMEOUT, || {
        ensure_quiet(cluster, ["healthy", "idle", "healthy"]).map(|()| true)
    })?;

    cluster.api().apply(&objects::slice("starting", &[(pod, State::Unready)]))?;
    let mut stopped = objects::slice("stopping", &[(pod, State::Draining)]);
    stopped["endpoints"][0]["conditions"]["serving"] = json!(false);
    cluster.api().apply(&stopped)?;
    let during = ["healthy", "idle", "idle"];
    wait_for("n1 knows the new endpoints", WAIT_TIMEOUT, || ensure_quiet(cluster, during).map(|()| true))?;

    let (own_mac, started) = (wire::own_mac(client)?, Instant::now());
    let leader_mac = cluster.node(&cluster.leader(vip)?)?.mac;
    for second in 0..DURATION_SECS {
        // Every 2 s, a new source sends a SYN. One in three repeats it, and none completes the handshake.
        let source: u8 = 1 + second / 2;
        if second.is_multiple_of(2) || source.is_multiple_of(3) {
            let syn = Packet::syn((own_mac.0, Ipv4Addr::new(198, 51, 100, source), 40_000), (leader_mac.0, vip, 80));
            wire::send_all(client, [syn.bytes()].into_iter())?;
        }
        if second.is_multiple_of(5) {
            fetch(client, (vip, 80).into(), REPLY_TIMEOUT)?;
            ensure_quiet(cluster, during)?;
        }
        sleep(Duration::from_secs(u64::from(second) + 1).saturating_sub(started.elapsed()));
    }

    cluster.set_pods("starting", &[0])?;
    cluster.set_pods("stopping", &[])?;
    wait_for("the application has started", WAIT_TIMEOUT, || {
        ensure_quiet(cluster, ["healthy", "healthy", "idle"]).map(|()| true)
    })?;
    for name in SERVICES {
        let events = cluster.events_about(name)?;
        ensure!(events.iter().all(|(kind, ..)| kind != "Warning"), "{name}: {events:?}");
        cluster.remove(name)?;
    }
    Ok(())
}
