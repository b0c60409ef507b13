//! Tests that Services keep their IPs while the pool CRD is deleted and re-created.

use std::time::Duration;

use anyhow::ensure;

use crate::support::{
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

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "service_ips_survive_temporary_removal_of_pool_crd", without_kind).long().limit(90)]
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
