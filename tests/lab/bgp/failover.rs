//! Failover through the MULTI_EXIT_DISC, behind routers without BFD.

use std::net::{IpAddr, SocketAddr};

use announcer_core::{names, state::NodeReport};
use anyhow::{Context, ensure};
use serde_json::json;

use super::WITHIN;
use crate::support::{
    bgp::{Daemon, Routed},
    cluster::{Carrier, Cluster, SYSTEM},
    kube::{
        Kind,
        objects::{self, State},
    },
    lab::{Far, traffic::Clients},
    runner::Scope,
    wait::wait_for,
};

const CONNECTIONS: usize = 100;

/// A cluster with a dual-stack Service that has a pod on each node, and the `Local` Service `local`.
struct Fixture {
    routed: Routed,
    both: Vec<IpAddr>,
    local: IpAddr,
}

impl Fixture {
    fn new(scope: &Scope, daemon: Daemon) -> anyhow::Result<Self> {
        // Both timers are much longer than any wait of this test, so only the MED can change the next hops.
        let peer = json!({"timers": {"holdTimeSeconds": 180}, "gracefulRestart": {"enabled": true, "restartTimeSeconds": 180}});
        let mut routed = Routed::new(scope.run, |cluster, far| daemon.start(cluster, far, false), peer, &[])?;
        let both = routed.serve_both()?;
        let mut service = objects::service("local");
        service["spec"]["externalTrafficPolicy"] = "Local".into();
        routed.cluster.api().apply(&service)?;
        routed.cluster.set_pods("local", &[0])?;
        let local = routed.cluster.address("local", WITHIN)?.into();
        Ok(Self { routed, both, local })
    }

    /// Waits until the dual-stack Service has the next hops `of_both`, and the `Local` Service has `of_local`.
    fn wait_next_hops(&self, of_both: &[u8], of_local: &[u8]) -> anyhow::Result<()> {
        self.both.iter().try_for_each(|vip| self.routed.wait_next_hops(*vip, of_both))?;
        self.routed.wait_next_hops(self.local, of_local)
    }

    fn start_clients(&self) -> anyhow::Result<Vec<Clients>> {
        let start = |vip: &IpAddr| {
            self.routed.wait_answer(*vip)?;
            Clients::start(&self.routed.far.client, SocketAddr::new(*vip, 80), CONNECTIONS)
        };
        self.both.iter().chain([&self.local]).map(start).collect()
    }

    /// Moves the pod of the `Local` Service from n1 to n2, as a rolling update does.
    fn roll_out(&self) -> anyhow::Result<()> {
        let cluster = &self.routed.cluster;
        cluster.set_pods("local", &[0, 1])?;
        self.routed.wait_next_hops(self.local, &[1, 2])?;
        let pods = [(&cluster.pods[0], State::Draining), (&cluster.pods[1], State::Ready)];
        cluster.api().apply(&objects::slice("local", &pods))?;
        self.routed.wait_next_hops(self.local, &[2])
    }

    fn boot(&mut self, number: u8) -> anyhow::Result<()> {
        let cluster = &mut self.routed.cluster;
        let name = format!("n{number}");
        cluster.boot(&name)?;
        Far::add_way_back(cluster.lab.node(number))?;
        cluster.start_agent(number, &[])?;
        cluster.agent(&name)?.wait_ready(3 * WITHIN)
    }
}

pub(super) fn by_med(scope: &mut Scope, daemon: Daemon) -> anyhow::Result<()> {
    let mut fixture = Fixture::new(scope, daemon)?;
    fixture.wait_next_hops(&[1, 2, 3], &[1])?;

    // Neither a rolling update of the pods nor one of an agent loses anything.
    let clients = fixture.start_clients()?;
    fixture.roll_out()?;
    fixture.routed.cluster.agent("n2")?.terminate(WITHIN)?;
    fixture.wait_next_hops(&[1, 3], &[1, 3])?;
    fixture.routed.cluster.start_agent(2, &[])?;
    fixture.routed.cluster.wait_agents()?;
    fixture.wait_next_hops(&[1, 2, 3], &[2])?;
    for client in clients {
        client.finish(&[])?.ensure_nothing_lost().context("during the rolling updates")?;
    }

    // n1 loses power, and then n3 reboots without a drain.
    let clients = fixture.start_clients()?;
    fixture.routed.cluster.power_off("n1", Carrier::Kept)?;
    fixture.wait_next_hops(&[2, 3], &[2])?;
    clients.iter().try_for_each(Clients::wait_recovered)?;
    fixture.routed.cluster.agent("n3")?.terminate(WITHIN)?;
    fixture.routed.cluster.power_off("n3", Carrier::Lost)?;
    fixture.wait_next_hops(&[2], &[2])?;
    let stopped_pods = ["p1-1".to_owned(), "p3-1".to_owned()];
    for client in &clients {
        client.wait_recovered()?;
        client.give_up(&stopped_pods);
        client.wait_progress()?;
    }

    // n1 rejoins ECMP while the router still has the stale routes of n3.
    fixture.boot(1)?;
    fixture.wait_next_hops(&[1, 2], &[2])?;
    let mut outages = Vec::new();
    for client in clients {
        let impact = client.finish(&stopped_pods)?;
        impact.ensure_none_broken()?;
        outages.push(impact.outage());
    }
    scope.note(format!("new connections failed for {outages:.2?} (IPv6, IPv4, Local)"));
    Ok(())
}

/// Returns the report in the heartbeat Lease of `node`.
fn report(cluster: &Cluster, node: &str) -> anyhow::Result<NodeReport> {
    let lease =
        cluster.api().get(Kind::Lease, Some(SYSTEM), &names::node_lease(node))?.context("no heartbeat Lease")?;
    let text = lease["metadata"]["annotations"][names::NODE_ANNOTATION].as_str().context("no report")?;
    Ok(serde_json::from_str(text)?)
}

fn set_epoch(cluster: &Cluster, node: &str, route_epoch: u32) -> anyhow::Result<()> {
    let text = serde_json::to_string(&NodeReport { route_epoch, ..report(cluster, node)? })?;
    let patch = json!({"metadata": {"annotations": {names::NODE_ANNOTATION: text}}});
    cluster.api().merge(Kind::Lease, (Some(SYSTEM), &names::node_lease(node)), patch, false).map(drop)
}

/// Follows the recovery steps in the threat model.
pub(super) fn spoofed_epoch(scope: &mut Scope) -> anyhow::Result<()> {
    const MAX_EPOCH: u32 = 249_999_999;
    const NODES: [&str; 3] = ["n1", "n2", "n3"];
    let mut fixture = Fixture::new(scope, Daemon::Frr)?;
    fixture.wait_next_hops(&[1, 2, 3], &[1])?;
    let cluster = &mut fixture.routed.cluster;
    cluster.agent("n3")?.terminate(WITHIN)?;
    set_epoch(cluster, "n3", MAX_EPOCH)?;
    cluster.start_agent(3, &[])?;
    cluster.wait_agents()?;
    for node in NODES {
        wait_for(&format!("{node} has adopted the epoch"), WITHIN, || {
            Ok(report(cluster, node)?.route_epoch == MAX_EPOCH)
        })?;
    }

    for node in NODES {
        cluster.agent(node)?.terminate(WITHIN)?;
    }
    NODES.into_iter().try_for_each(|node| set_epoch(cluster, node, 0))?;
    cluster.restart_agents(&[])?;
    fixture.wait_next_hops(&[1, 2, 3], &[1])?;
    fixture.routed.cluster.power_off("n3", Carrier::Kept)?;
    fixture.wait_next_hops(&[1, 2], &[1])?;
    let epoch = report(&fixture.routed.cluster, "n1")?.route_epoch;
    ensure!(epoch < 100, "n1 is in epoch {epoch}");
    Ok(())
}
