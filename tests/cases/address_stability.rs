//! Addresses are stable across pool edits, Service re-creation, and an agent crash between two writes.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use crate::{
    cluster::{Cluster, pool_address},
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(20);

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "splitting_and_widening_pool_leaves_services_unchanged", edited).group("keeping"),
        Case::new(Suite::Lab, "restarted_allocator_completes_assignments_and_releases_orphaned_leases", left)
            .group("keeping"),
        Case::new(Suite::Lab, "recreated_service_keeps_address_despite_competing_request", replaced),
        Case::new(Suite::Lab, "assignments_survive_temporary_removal_of_pool_crd", without_kind),
    ]
    .into_iter()
    .map(|case| case.limit(90))
    .collect()
}

fn replaced(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    // Restore the default cooldown, which the lab's pool overrides.
    cluster.api().merge(Kind::Pool, (None, "lan"), json!({"spec": {"cooldownSeconds": null}}), false)?;
    let wanted = pool_address(7);
    let wanting = |name: &str, namespace: &str| {
        let mut service = objects::service(name);
        service["metadata"]["namespace"] = json!(namespace);
        service["metadata"]["annotations"] = json!({"announcer.dev/ips": wanted});
        service
    };
    cluster.api().apply(&objects::service("first"))?;
    cluster.address("first", WITHIN)?;
    cluster.api().apply(&wanting("bank", NAMESPACE))?;
    ensure!(cluster.address("bank", WITHIN)? == wanted);
    cluster.api().apply(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "tenant"}}))?;
    cluster.api().apply(&wanting("thief", "tenant"))?;
    for time in 1..=50 {
        // The Service gets the same address back without requesting it.
        cluster.api().delete(Kind::Service, Some(NAMESPACE), "bank")?;
        cluster.api().apply(&objects::service("bank"))?;
        let address = cluster.address("bank", WITHIN)?;
        ensure!(address == wanted, "after re-creation {time}, the Service has {address}");
    }
    let thief = cluster.api().get(Kind::Service, Some("tenant"), "thief")?.context("gone")?;
    ensure!(thief["status"]["loadBalancer"]["ingress"].is_null(), "{thief:#}");
    Ok(())
}

fn without_kind(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    for (name, number) in [("a", 0), ("b", 1), ("c", 2)] {
        cluster.api().apply(&objects::service(name))?;
        ensure!(cluster.address(name, WITHIN)? == pool_address(number));
    }
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "b")?;
    wait_for("the address of `b` is free", WITHIN, || Ok(cluster.lease(pool_address(1))?.is_none()))?;
    let crd = "loadbalancerippools.announcer.dev";
    cluster.api().delete(Kind::Crd, None, crd)?;
    let is_gone = || Ok(cluster.api().get(Kind::Crd, None, crd)?.is_none());
    wait_for("the pool CRD is deleted", WITHIN, is_gone)?;
    let log = || cluster.agents["n1"].log();
    wait_for("the agent has noticed", WITHIN, || Ok(log().contains("loadbalancerippools")))?;
    cluster.control.apply_manifests()?;
    wait_for("there is a pool again", WITHIN, || cluster.start_pool().map(|()| true))?;
    cluster.api().apply(&objects::service("b"))?;
    for (name, number) in [("b", 1), ("a", 0), ("c", 2)] {
        let address = cluster.address(name, WITHIN)?;
        ensure!(address == pool_address(number), "{name} has {address}");
    }
    Ok(())
}

/// Returns a shared one-node cluster in which Services `a`, `b` and `c` have the pool's first three addresses.
fn cluster(scope: &mut Scope) -> anyhow::Result<&mut Cluster> {
    scope.shared(|scope| {
        let cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?;
        for (name, number) in [("a", 0), ("b", 1), ("c", 2)] {
            cluster.api().apply(&objects::service(name))?;
            ensure!(cluster.address(name, WITHIN)? == pool_address(number));
        }
        Ok(cluster)
    })
}

fn version(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    let service = cluster.api().get(Kind::Service, Some(NAMESPACE), name)?.context("the Service is gone")?;
    Ok(service["metadata"]["resourceVersion"].to_string())
}

fn edited(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    let before = ["a", "b", "c"].map(|name| version(cluster, name).ok());
    let blocks = json!([
        {"start": pool_address(1), "stop": pool_address(40)},
        {"start": pool_address(0)},
    ]);
    cluster.api().apply(&objects::pool("lan", blocks))?;
    // An assignment from the new blocks proves that the allocator has processed the edit.
    let mut new = objects::service("new");
    new["metadata"]["annotations"] = json!({"announcer.dev/ips": pool_address(40)});
    cluster.api().apply(&new)?;
    ensure!(cluster.address("new", WITHIN)? == pool_address(40));
    let after = ["a", "b", "c"].map(|name| version(cluster, name).ok());
    ensure!(before == after && before[0].is_some(), "{before:?} became {after:?}");
    Ok(())
}

fn left(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = cluster(scope)?;
    cluster.agent("n1")?.kill();
    // Simulate a crash between creating the Lease for `b` and writing its status, with `a` deleted in the meantime.
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "a")?;
    let nothing = json!({"status": {"loadBalancer": null, "conditions": null}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "b"), nothing, true)?;
    ensure!(cluster.ingress("b")?.is_none() && cluster.lease(pool_address(0))?.is_some());
    cluster.restart_agents(&[])?;
    ensure!(cluster.address("b", WITHIN)? == pool_address(1), "the address of b differs from its Lease");
    wait_for("the deleted Service's Lease is released", WITHIN, || Ok(cluster.lease(pool_address(0))?.is_none()))?;
    ensure!(cluster.ingress("c")? == Some(pool_address(2)));
    Ok(())
}
