//! A cluster with mixed kernel versions, in which the leader and the backend node run different kernels.
//!
//! The nodes use XDP. The `virtio` topology of [`super::failover`] covers tc.

use std::{
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};

use super::{
    kernel::KERNELS,
    nodes::{Nodes, WAIT_TIMEOUT},
};
use crate::support::{
    cluster::NATIVE_XDP,
    lab::{
        Namespace, client_address,
        traffic::{self, Held, Prober},
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

/// Number of bytes to upload in the transfer test. A pod in an emulated VM receives about 10 MB/s. It sends more
/// slowly, so the test downloads fewer bytes than it uploads.
const UP: u64 = 30_000_000;
const DOWN: u64 = 5_000_000;
const CONNECTIONS: usize = 1_000;
/// Interval between request-response exchanges on each long-lived connection. It is long because the emulated nodes
/// forward only about 300 small packets per second in total.
const EXCHANGE_INTERVAL: Duration = Duration::from_secs(20);
/// Timeout for one request-response exchange, and for opening all connections. It allows for several TCP
/// retransmissions.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(180);

pub(super) fn cases() -> Vec<Case> {
    let case = |name: &str, body: fn(&mut Scope) -> anyhow::Result<()>| {
        Case::new(Suite::Vm, name, body).group("nodes").alone().limit(480).long()
    };
    vec![
        case("leader forwards to backend node with different kernel version", together),
        case("connections survive leader power loss", power_cut),
        case("connections survive failback to rebooted node", boots_again),
    ]
}

fn nodes(scope: &mut Scope) -> anyhow::Result<&mut Nodes> {
    scope.shared(|scope| Nodes::new(scope, &KERNELS, NATIVE_XDP))
}

fn together(scope: &mut Scope) -> anyhow::Result<()> {
    let nodes = nodes(scope)?;
    let names = nodes.names();
    let pairs: Vec<_> = names.iter().zip(names.iter().cycle().skip(1)).collect();
    let mut served = Vec::new();
    for (leader, backend) in pairs {
        served.push((nodes.serve(&format!("by-{leader}"), leader, &[backend])?, leader, backend));
    }
    let mut notes = Vec::new();
    for (vip, leader, backend) in served {
        nodes.wait_leader(vip, leader)?;
        nodes.cluster.wait_served(vip)?;
        let (client, to) = (nodes.cluster.lab.client(), SocketAddr::from((vip, 80)));
        for _ in 0..20 {
            let answer = traffic::fetch(client, to, WAIT_TIMEOUT)?;
            ensure!(answer.pod == format!("p{}-1", &backend[1..]), "{} answers", answer.pod);
            ensure!(answer.client.ip() == IpAddr::V4(client_address(1)), "the pod sees {}", answer.client);
        }
        let (up, down) = (traffic::upload(client, to, UP)?, traffic::download(client, to, DOWN)?);
        ensure!(up.sent == up.received && down.sent == down.received, "{up:?}, {down:?}");
        let [leader, backend] = [leader, backend].map(|name| nodes.cluster.node(name).map(|node| nodes.release(node)));
        let rate = UP as f64 / 1e6 / up.took.as_secs_f64();
        notes.push(format!("leader {}, backend {}: {rate:.0} MB/s upload", leader?, backend?));
    }
    notes.into_iter().for_each(|note| scope.note(note));
    Ok(())
}

/// Opens the long-lived connections and returns them with a note on how long that took.
fn hold(nodes: &Nodes, client: &Namespace, to: SocketAddr) -> anyhow::Result<(Held, String)> {
    let begun = Instant::now();
    let held = Held::open_with_timeout(client, to, CONNECTIONS, EXCHANGE_INTERVAL, REQUEST_TIMEOUT)
        .with_context(|| nodes.packets())?;
    Ok((held, format!("{CONNECTIONS} connections were open after {:.1} s", begun.elapsed().as_secs_f64())))
}

/// Checks that connections to pods on other nodes survive when the VIP's leader loses power.
fn power_cut(scope: &mut Scope) -> anyhow::Result<()> {
    let nodes = nodes(scope)?;
    let vip = nodes.serve("held", "n1", &["n2", "n3"])?;
    nodes.wait_leader(vip, "n1")?;
    nodes.cluster.wait_served(vip)?;
    let (client, to) = (nodes.cluster.lab.client().clone(), SocketAddr::from((vip, 80)));
    let (held, opened) = hold(nodes, &client, to)?;
    let prober = Prober::start(&client, to, Duration::from_millis(100), Duration::from_millis(900));
    wait_for("the prober has completed requests", WAIT_TIMEOUT, || Ok(prober.made() > 20))?;
    nodes.cut("n1");
    let before = prober.made();
    wait_for("new connections succeed again", WAIT_TIMEOUT, || {
        let probes = prober.so_far().probes;
        Ok(probes.len() > before + 20 && probes.iter().rev().take(20).all(|probe| probe.result.is_ok()))
    })?;
    let outage = prober.finish()?.longest_outage();
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{} broke: {:#?}", report.broken.len(), report.broken);
    scope.note(format!("{opened} and survived; new connections failed for {:.1} s", outage.as_secs_f64()));
    Ok(())
}

/// Checks that open connections survive when a node reboots with empty maps and becomes the leader again.
fn boots_again(scope: &mut Scope) -> anyhow::Result<()> {
    let nodes = nodes(scope)?;
    if nodes.runs("n1") {
        nodes.cut("n1");
    }
    let vip = nodes.serve("held", "n1", &["n2", "n3"])?;
    nodes.cluster.wait_served(vip)?;
    let (client, to) = (nodes.cluster.lab.client().clone(), SocketAddr::from((vip, 80)));
    let (held, opened) = hold(nodes, &client, to)?;
    nodes.start("n1")?;
    nodes.join("n1", NATIVE_XDP)?;
    nodes.wait_ready("n1")?;
    nodes.wait_leader(vip, "n1")?;
    let before = held.exchanged();
    wait_for("every connection has exchanged data through the new leader", WAIT_TIMEOUT, || {
        Ok(held.exchanged() > before + 2 * CONNECTIONS as u64)
    })?;
    nodes.serve("held", "n1", &["n1", "n2", "n3"])?;
    wait_for("the rebooted node's pod is reachable", WAIT_TIMEOUT, || {
        Ok(traffic::fetch(&client, to, WAIT_TIMEOUT)?.pod == "p1-1")
    })?;
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{} broke: {:#?}", report.broken.len(), report.broken);
    scope.note(opened);
    Ok(())
}
