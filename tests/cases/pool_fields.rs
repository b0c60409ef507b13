//! Pool fields and Service IP families, tested against a real API server.

use std::{net::IpAddr, time::Duration};

use anyhow::ensure;
use serde_json::json;

use super::ipv6::addresses;
use crate::{
    cluster::{Cluster, POOL_V6, pool_address},
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const WITHIN: Duration = Duration::from_secs(20);

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "allocation_respects_pool_fields_and_priority", fields).limit(120),
        Case::new(Suite::Lab, "service_keeps_address_when_second_family_is_added_or_removed", families).limit(90),
    ]
}

fn fields(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let small = |disabled| {
        let rest = json!({"priority": 1, "allowFirstLastIPs": "No", "disabled": disabled});
        objects::pool_with("small", json!({"cidr": "10.25.151.0/30"}), rest)
    };
    cluster.api().delete(Kind::Pool, None, "lan")?;
    let range = json!({"start": "10.25.151.254", "stop": "10.25.152.1"});
    cluster.api().apply(&objects::pool_with("range", range, json!({"avoidBuggyIPs": true})))?;
    cluster.api().apply(&small(false))?;
    wait_for("the newer pool reports its address count", WITHIN, || {
        let small = cluster.api().get(Kind::Pool, None, "small")?.unwrap_or_default();
        Ok(small["status"]["ipv4"]["total"] == 2)
    })?;
    let given = ["10.25.151.1", "10.25.151.2", "10.25.151.254", "10.25.152.1"];
    for (number, address) in given.iter().enumerate() {
        serve(&cluster, &format!("s{number}"), address)?;
    }

    // A pool that overlaps an older one allocates nothing until it is fixed. Pools created in the same second are
    // ordered by name.
    cluster.api().apply(&objects::pool_with("twin", json!({"cidr": "10.25.151.0/28"}), json!({})))?;
    wait_for("the newer pool names the one that it overlaps", WITHIN, || {
        let twin = cluster.api().get(Kind::Pool, None, "twin")?.unwrap_or_default();
        let conditions = twin["status"]["conditions"].as_array().cloned().unwrap_or_default();
        let conflict = conditions.iter().find(|one| one["type"] == "PoolConflict");
        Ok(conflict.is_some_and(|one| one["status"] == "True" && one["message"].to_string().contains("small")))
    })?;
    cluster.api().apply(&objects::service("waits"))?;
    let reported = wait_until("the Service has its condition", WITHIN, || cluster.condition("waits"))?;
    ensure!(reported.0 == "False" && cluster.ingress("waits")?.is_none(), "{reported:?}");
    cluster.api().apply(&objects::pool_with("twin", json!({"cidr": "10.25.153.0/30"}), json!({})))?;
    ensure!(cluster.address("waits", WITHIN)?.to_string() == "10.25.153.0");

    // A disabled pool allocates nothing new, and its assignments survive an allocator restart.
    cluster.api().apply(&small(true))?;
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "s1")?;
    cluster.restart_agents(&[])?;
    serve(&cluster, "new", "10.25.153.1")?;
    ensure!(cluster.ingress("s0")?.is_some_and(|address| address.to_string() == given[0]));

    // A Service's label cannot spoof its name.
    let selector = json!({"serviceSelector": {"matchLabels": {"io.kubernetes.service.name": "chosen"}}});
    cluster.api().apply(&objects::pool_with("picky", json!({"cidr": "10.25.154.0/30"}), selector))?;
    for name in ["imitator", "chosen"] {
        let mut service = objects::service(name);
        service["metadata"]["labels"] = json!({"io.kubernetes.service.name": "chosen"});
        service["metadata"]["annotations"] = json!({"announcer.dev/pool": "picky"});
        cluster.api().apply(&service)?;
    }
    ensure!(cluster.address("chosen", WITHIN)?.to_string() == "10.25.154.0");
    let reported = wait_until("the imitator has its condition", WITHIN, || cluster.condition("imitator"))?;
    ensure!(reported.1 == "PoolSelectorMismatch", "{reported:?}");
    Ok(())
}

/// Creates a Service and checks that it is assigned `address`.
fn serve(cluster: &Cluster, name: &str, address: &str) -> anyhow::Result<()> {
    cluster.api().apply(&objects::service(name))?;
    let given = cluster.address(name, WITHIN)?;
    ensure!(given.to_string() == address, "Service {name} has {given}, not {address}");
    Ok(())
}

fn families(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let set_family_policy = |policy: &str| {
        let mut service = objects::service("web");
        service["spec"]["ipFamilyPolicy"] = policy.into();
        cluster.api().apply(&service)
    };
    set_family_policy("PreferDualStack")?;
    let first = cluster.address("web", WITHIN)?;
    ensure!(first == pool_address(0) && cluster.addresses("web")?.len() == 1, "{first}");
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
    let both = addresses(&cluster, "web")?;
    ensure!(both[0] == IpAddr::from(first) && both[1].is_ipv6(), "{both:?}");
    set_family_policy("RequireDualStack")?;
    // Allocation for a later Service proves that the allocator has processed the change.
    cluster.api().apply(&objects::service("next"))?;
    cluster.address("next", WITHIN)?;
    ensure!(cluster.addresses("web")? == both);
    set_family_policy("SingleStack")?;
    wait_for("the Service has the first address alone", WITHIN, || Ok(cluster.addresses("web")? == both[..1]))
}
