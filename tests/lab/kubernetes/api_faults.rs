//! Tests that VIPs stay announced, and that the cluster recovers, when the API server fails or Leases are tampered
//! with.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use announcer_core::names;
use announcer_schedule::Watch;
use anyhow::{Context, ensure};
use k8s_openapi::jiff::Timestamp;
use serde_json::{Value, json};

use crate::{
    lab::failover::client_load::{BackgroundLoad, LoadReport},
    support::{
        cluster::{Cluster, SYSTEM, pool_address},
        kube::{ApiFault, Gate, Kind, objects},
        lab::{Shape, traffic::fetch},
        runner::{Case, Scope, Suite},
        shared_cluster::{FETCH_TIMEOUT, Served},
        wait::wait_for,
    },
};

/// Duration of a long API server fault. It exceeds the heartbeat Lease duration, to check that no node is declared
/// dead.
const LONG: Duration = Duration::from_secs(30);
const SHORT: Duration = Duration::from_secs(10);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a Service keeps its IP after a pool change.
const POOL_GRACE_PERIOD: Duration = Duration::from_secs(60);
/// Maximum time for which a VIP may have no leader or multiple leaders after its Lease was deleted.
const MAX_DISRUPTION: Duration = Duration::from_secs(1);
/// Maximum requests per second from all agents to a failing API server. Three agents with six watches each stay below
/// this limit; a retry loop without backoff exceeds it.
const MAX_REQUEST_RATE: f64 = 60.0;

pub(crate) fn cases() -> Vec<Case> {
    let second = Duration::from_secs(1);
    let troubles = [
        ("refuses_connections", ApiFault::Refuses, SHORT),
        ("hangs", ApiFault::Silent, LONG),
        ("returns_429", ApiFault::Fails(429), SHORT),
        ("returns_500", ApiFault::Fails(500), LONG),
        ("is_slow", ApiFault::Slow(2 * second), SHORT),
        ("expires_watches", ApiFault::Expires, SHORT),
        ("closes_watches", ApiFault::EndsWatches(second), SHORT),
    ];
    let mut cases: Vec<Case> = troubles
        .into_iter()
        .map(|(what, trouble, time)| {
            let name = format!("no_request_is_lost_while_api_server_{what}");
            let case = Case::new(Suite::Lab, name, move |scope| survives_fault(scope, trouble, time));
            // By default, expired watches represent error responses, and the hanging server represents outages.
            if matches!(trouble, ApiFault::Silent | ApiFault::Expires) { case } else { case.long() }
        })
        .collect();
    cases.extend([
        Case::new(Suite::Lab, "no_request_is_lost_while_api_server_restarts", server_restarts).long(),
        Case::new(Suite::Lab, "agent_can_restart_while_api_server_is_unresponsive", restarts),
        Case::new(Suite::Lab, "deleted_vip_lease_is_recreated_with_one_leader", deleted),
        Case::new(Suite::Lab, "allocator_lease_is_recreated_after_two_deletions_in_one_batch", deleted_twice),
        Case::new(Suite::Lab, "status_check_fails_after_one_minute_without_allocator", without_allocator).long(),
        Case::new(Suite::Lab, "new_allocator_with_stalled_pool_watch_announces_no_release", |scope| {
            missed_pool(scope, Duration::ZERO)
        }),
        Case::new(Suite::Lab, "new_allocator_with_stalled_pool_watch_keeps_ip_beyond_grace_period", |scope| {
            missed_pool(scope, POOL_GRACE_PERIOD + SHORT)
        })
        .long(),
        Case::new(Suite::Lab, "heartbeat_clock_skew_of_one_hour_has_no_effect", clocks).long(),
    ]);
    cases.into_iter().map(|case| case.group("api-faults").limit(150)).collect()
}

/// A cluster whose agents reach the API server through a fault-injecting proxy.
struct Gated {
    served: Served,
    gate: Gate,
}

impl Gated {
    fn of(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        let gated = scope.shared(|scope| {
            let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 2 })?;
            let gate = cluster.control.put_gate()?;
            cluster.start()?;
            Ok(Self { served: Served::on(cluster)?, gate })
        })?;
        gated.served.cluster.ensure_agents_run()?;
        gated.served.cluster.wait_served(gated.served.vip)?;
        Ok(gated)
    }

    /// Checks that the agents still process changes: creates a new Service, waits until it responds, and deletes it.
    fn serves_another(&self, name: &str) -> anyhow::Result<()> {
        let cluster = &self.served.cluster;
        cluster.api().apply(&objects::service(name))?;
        cluster.set_pods(name, &[0, 1, 2])?;
        let vip = cluster.address(name, RECOVERY_TIMEOUT)?;
        wait_for(&format!("the new Service {name} answers"), RECOVERY_TIMEOUT, || {
            fetch(cluster.lab.client(), (vip, 80).into(), FETCH_TIMEOUT).map(|_| true)
        })?;
        cluster.remove(name)
    }

    /// Stalls or resumes one watch of every agent.
    fn stall_all(&self, watch: Watch, is_stalled: bool) {
        for node in &self.served.cluster.lab.nodes {
            self.gate.stall_watches(node.address.into(), watch, is_stalled);
        }
    }

    /// Returns the holder of the allocator's Lease, or `None` if the Lease does not exist.
    fn allocator(&self) -> anyhow::Result<Option<String>> {
        let lease = self.served.cluster.api().get(Kind::Lease, Some(SYSTEM), names::ALLOCATOR_LEASE)?;
        Ok(lease.and_then(|lease| lease["spec"]["holderIdentity"].as_str().map(str::to_owned)))
    }

    fn delete_allocator_lease(&self) -> anyhow::Result<()> {
        self.served.cluster.api().delete(Kind::Lease, Some(SYSTEM), names::ALLOCATOR_LEASE)
    }
}

fn survives_fault(scope: &mut Scope, trouble: ApiFault, time: Duration) -> anyhow::Result<()> {
    let gated = Gated::of(scope)?;
    let background = BackgroundLoad::start(&gated.served)?;
    let (calls, begun) = (gated.gate.calls(), Instant::now());
    gated.gate.set(trouble);
    if matches!(trouble, ApiFault::Slow(_) | ApiFault::Expires | ApiFault::EndsWatches(_)) {
        gated.serves_another("meanwhile").context("during the fault")?;
    }
    sleep(time.saturating_sub(begun.elapsed()));
    let pace = (gated.gate.calls() - calls) as f64 / begun.elapsed().as_secs_f64();
    gated.gate.set(ApiFault::None);
    let healed = Instant::now();
    gated.serves_another("after").context("after the fault")?;
    let took = healed.elapsed().as_secs_f64();
    // A wrong verdict based on missed heartbeats would appear only once the heartbeats resume.
    background.wait_more(250)?;
    background.finish()?.ensure_nothing()?;
    ensure!(pace < MAX_REQUEST_RATE, "the agents sent {pace:.0} requests per second");
    scope
        .note(format!("{pace:.1} requests/s during the fault; a Service was created and deleted {took:.1} s after it"));
    Ok(())
}

/// Tests that no client request is lost when the API server is killed and restarts with empty caches.
fn server_restarts(scope: &mut Scope) -> anyhow::Result<()> {
    let gated = Gated::of(scope)?;
    let background = BackgroundLoad::start(&gated.served)?;
    let cluster = &mut gated.served.cluster;
    cluster.control.stop_apiserver();
    cluster.control.start_apiserver(&cluster.lab)?;
    cluster.wait_agents()?;
    gated.serves_another("after")?;
    background.finish()?.ensure_nothing()
}

fn restarts(scope: &mut Scope) -> anyhow::Result<()> {
    let gated = Gated::of(scope)?;
    let background = BackgroundLoad::start(&gated.served)?;
    gated.gate.set(ApiFault::Silent);
    for number in 1..=3 {
        gated.served.cluster.start_agent(number, &[])?;
    }
    for (node, agent) in &gated.served.cluster.agents {
        wait_for(&format!("the restarted agent on {node} reports its status"), RECOVERY_TIMEOUT, || {
            agent.node_status().map(|status| status["node"] == node.as_str())
        })?;
        wait_for(&format!("the restarted agent on {node} has loaded the snapshot"), RECOVERY_TIMEOUT, || {
            let (vips, vip) = (agent.items("vips")?, gated.served.vip.to_string());
            Ok(vips
                .as_array()
                .is_some_and(|vips| vips.iter().any(|shown| shown["address"] == vip && shown["local"].is_object())))
        })?;
    }
    background.wait_more(500)?;
    gated.served.cluster.ensure_agents_run()?;
    gated.gate.set(ApiFault::None);
    gated.served.cluster.wait_agents()?;
    gated.serves_another("after")?;
    background.finish()?.ensure_nothing()
}

/// Tests recovery from the deletion of a VIP's Lease.
///
/// The Lease must be re-created with the announcing node as its holder. Any period in which no node or multiple nodes
/// answer for the VIP must be brief.
fn deleted(scope: &mut Scope) -> anyhow::Result<()> {
    let served = &Gated::of(scope)?.served;
    let lease = names::vip_lease(served.vip.into());
    let background = BackgroundLoad::start(served)?;
    served.cluster.api().delete(Kind::Lease, Some(SYSTEM), &lease)?;
    wait_for("the Lease names the one node that answers", RECOVERY_TIMEOUT, || {
        Ok(served.answered_by()? == served.cluster.leader(served.vip)?)
    })?;
    // The leader must then remain stable.
    background.wait_more(250)?;
    ensure!(served.answered_by()? == served.cluster.leader(served.vip)?, "the leader changed again");
    let seen: LoadReport = background.finish()?;
    ensure!(seen.arp.unanswered() < MAX_DISRUPTION && seen.arp.by_several() < MAX_DISRUPTION, "{}", seen.summary());
    scope.note(seen.summary());
    Ok(())
}

/// Deletes the allocator's Lease twice. The agents receive its creation together with the second deletion, so they
/// never act on a state in which it exists.
fn deleted_twice(scope: &mut Scope) -> anyhow::Result<()> {
    let gated = &*Gated::of(scope)?;
    let is_created = || -> anyhow::Result<bool> { Ok(gated.allocator()?.is_some()) };
    let delete_twice = || -> anyhow::Result<()> {
        gated.gate.hold_writes(true);
        gated.delete_allocator_lease()?;
        for (node, agent) in &gated.served.cluster.agents {
            wait_for(&format!("{node} has received the deletion"), RECOVERY_TIMEOUT, || {
                Ok(agent.json("status")?["allocator"].is_null())
            })?;
        }
        gated.stall_all(Watch::Leases, true);
        gated.gate.hold_writes(false);
        wait_for("the Lease is re-created", RECOVERY_TIMEOUT, is_created)?;
        gated.delete_allocator_lease()
    };
    let result = delete_twice();
    gated.gate.hold_writes(false);
    gated.stall_all(Watch::Leases, false);
    result?;
    wait_for("the Lease is re-created again", RECOVERY_TIMEOUT, is_created)?;
    gated.serves_another("after")
}

/// Removes the label from the allocator's Lease. The agents then ignore the Lease, but cannot create another.
fn without_allocator(scope: &mut Scope) -> anyhow::Result<()> {
    let gated = Gated::of(scope)?;
    let cluster = &gated.served.cluster;
    let patch = json!({"metadata": {"labels": {names::KIND_LABEL: null}}});
    cluster.api().merge(Kind::Lease, (Some(SYSTEM), names::ALLOCATOR_LEASE), patch, false)?;
    let agent = &cluster.agents["n1"];
    let result = wait_for("`status --check` fails with AllocatorMissing", Duration::from_secs(80), || {
        let is_missing = |problem: &Value| problem["kind"] == "AllocatorMissing";
        let is_reported = agent.cluster_problems()?.as_array().is_some_and(|all| all.iter().any(is_missing));
        Ok(is_reported && !agent.cli(&["status", "--check"])?.status.success())
    });
    gated.delete_allocator_lease()?;
    result?;
    gated.serves_another("after")
}

/// Makes an agent the allocator after its pool watch has missed a pool, and watches an IP from that pool for `time`.
fn missed_pool(scope: &mut Scope, time: Duration) -> anyhow::Result<()> {
    let gated = &*Gated::of(scope)?;
    let cluster = &gated.served.cluster;
    let allocator = gated.allocator()?.context("no node is the allocator")?;
    let next = cluster.lab.nodes.iter().find(|node| node.name != allocator).context("the cluster has one node")?;
    // The name is unique, because Events outlast their Service.
    let name = format!("missed-{}", time.as_secs());
    let check = || -> anyhow::Result<()> {
        cluster.api().apply(&objects::pool_with(
            &name,
            json!({"start": pool_address(40)}),
            json!({"autoAssign": false}),
        ))?;
        let mut service = objects::service(&name);
        service["metadata"]["annotations"] = json!({names::POOL_ANNOTATION: name});
        cluster.api().apply(&service)?;
        cluster.set_pods(&name, &[0, 1, 2])?;
        let vip = cluster.address(&name, RECOVERY_TIMEOUT)?;
        let patch = json!({"spec": {"holderIdentity": next.name}});
        cluster.api().merge(Kind::Lease, (Some(SYSTEM), names::ALLOCATOR_LEASE), patch, false)?;
        let begun = Instant::now();
        gated.serves_another("meanwhile")?;
        ensure!(gated.allocator()?.as_ref() == Some(&next.name), "{} is not the allocator", next.name);
        while begun.elapsed() < time {
            ensure!(cluster.ingress(&name)? == Some(vip) && cluster.lease(vip)?.is_some(), "{vip} was released");
            sleep(Duration::from_millis(500));
        }
        let events = cluster.events_about(&name)?;
        ensure!(events.iter().all(|(_, reason, _)| reason != "AddressReleasePending"), "{events:?}");
        cluster.wait_served(vip)
    };
    gated.gate.stall_watches(next.address.into(), Watch::Pools, true);
    let result = check();
    gated.gate.stall_watches(next.address.into(), Watch::Pools, false);
    let removed = cluster.remove(&name).and_then(|()| cluster.api().delete(Kind::Pool, None, &name));
    result.and(removed)
}

/// Simulates clock skew by writing heartbeat Leases with timestamps one hour in the future and in the past.
fn clocks(scope: &mut Scope) -> anyhow::Result<()> {
    let served = &Gated::of(scope)?.served;
    let background = BackgroundLoad::start(served)?;
    let (now, hour) = (Timestamp::now(), Duration::from_secs(3_600));
    for time in [now + hour, now - hour] {
        for node in served.cluster.agents.keys() {
            let beat = json!({"spec": {"renewTime": format!("{time:.6}")}});
            served.cluster.api().merge(Kind::Lease, (Some(SYSTEM), &names::node_lease(node)), beat, false)?;
        }
        background.wait_more(250)?;
    }
    background.finish()?.ensure_nothing()
}
