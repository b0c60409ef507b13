//! Tests of IP requests that cannot be satisfied, and of Services that no longer need a load balancer IP.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::pool_address,
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::{API_SERVER, GATEWAY, node_address},
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::{wait_for, wait_until},
};

const WITHIN: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "unsatisfiable_ip_requests_report_reason_and_succeed_once_fixed", refused),
        Case::new(Suite::Lab, "changing_type_from_load_balancer_clears_status_and_lease", left),
    ]
    .into_iter()
    .map(|case| case.group("serving").limit(150))
    .collect()
}

fn asking(name: &str, annotations: Value) -> Value {
    let mut service = objects::service(name);
    service["metadata"]["annotations"] = annotations;
    service
}

fn pool(name: &str, cidr: &str, rest: Value) -> Value {
    objects::pool_with(name, json!({"cidr": cidr}), rest)
}

/// Returns requests for IP addresses that must fail. Each tuple has the Service's annotations, the expected reason, and
/// text that the message must contain.
fn requests() -> Vec<(Value, &'static str, &'static str)> {
    let (free, own) = (pool_address(29).to_string(), node_address(1).to_string());
    vec![
        (json!({"announcer.dev/ips": "10.25.150"}), "MalformedRequest", "announcer.dev/ips"),
        (
            json!({"lbipam.cilium.io/ips": free, "metallb.universe.tf/loadBalancerIPs": "10.25.151.1"}),
            "ConflictingRequests",
            "metallb.universe.tf/loadBalancerIPs",
        ),
        (json!({"kube-vip.io/loadbalancerIPs": "0.0.0.0"}), "NoPool", "spec.dhcp"),
        (json!({"kube-vip.io/loadbalancerIPs": "192.0.2.77"}), "OutsidePools", "192.0.2.77"),
        (json!({"announcer.dev/ips": own}), "ForbiddenAddress", "Node n1"),
        (json!({"metallb.io/loadBalancerIPs": "fd00::7"}), "FamilyMismatch", "spec.ipFamilies"),
        (json!({"announcer.dev/ips": "10.25.151.1"}), "PoolDisabled", "pool off"),
        (json!({"announcer.dev/ips": "10.25.151.9"}), "PoolSelectorMismatch", "pool picky"),
        (json!({"announcer.dev/ips": free, "announcer.dev/pool": "off"}), "OutsideNamedPool", "pool lan"),
        (json!({"metallb.io/address-pool": "later"}), "PoolNotFound", "LoadBalancerIPPool later"),
        (json!({"announcer.dev/ips": pool_address(28).to_string()}), "AlreadyAllocated", "Service default/taker"),
        (json!({"announcer.dev/ips": GATEWAY}), "ForbiddenAddress", "gateway"),
        (json!({"announcer.dev/ips": API_SERVER}), "ForbiddenAddress", "API server"),
    ]
}

fn refused(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let api = cluster.api();
    api.apply(&pool("off", "10.25.151.0/30", json!({"disabled": true})))?;
    let selector = json!({"serviceSelector": {"matchLabels": {"app": "unmatched"}}});
    api.apply(&pool("picky", "10.25.151.8/30", selector))?;
    api.apply(&asking("taker", json!({"announcer.dev/ips": pool_address(28).to_string()})))?;
    cluster.address("taker", WITHIN)?;
    let requests = requests();
    let name = |i: usize| format!("request-{i}");
    for (i, (annotations, ..)) in requests.iter().enumerate() {
        api.apply(&asking(&name(i), annotations.clone()))?;
    }
    for (i, (annotations, reason, part)) in requests.iter().enumerate() {
        let reported = wait_until(&format!("{annotations} is refused"), WITHIN, || cluster.condition(&name(i)))?;
        ensure!(
            reported.0 == "False" && reported.1 == *reason && reported.2.contains(part),
            "{annotations}: {reported:?}"
        );
        ensure!(cluster.ingress(&name(i))?.is_none(), "{annotations} got another address");
        wait_for(&format!("an Event says why {annotations} is refused"), WITHIN, || {
            Ok(cluster.events_about(&name(i))?.iter().any(|(kind, _, note)| kind == "Warning" && note.contains(part)))
        })?;
    }

    // Fix the causes: one by editing the Service, the others by editing other objects.
    api.apply(&pool("off", "10.25.151.0/30", json!({"disabled": false})))?;
    api.apply(&pool("picky", "10.25.151.8/30", json!({"serviceSelector": {}})))?;
    api.apply(&pool("later", "10.25.151.16/30", json!({"autoAssign": false})))?;
    api.apply(&asking(&name(0), json!({"announcer.dev/ips": "10.25.151.10"})))?;
    api.delete(Kind::Service, Some(NAMESPACE), "taker")?;
    for (i, address) in
        [(0, "10.25.151.10"), (6, "10.25.151.1"), (7, "10.25.151.9"), (9, "10.25.151.16"), (10, "10.25.150.228")]
    {
        ensure!(cluster.address(&name(i), WITHIN)?.to_string() == address, "{}", cluster.service_status(&name(i))?);
    }
    (0..requests.len()).try_for_each(|i| api.delete(Kind::Service, Some(NAMESPACE), &name(i)))?;
    ["off", "picky", "later"].into_iter().try_for_each(|pool| api.delete(Kind::Pool, None, pool))
}

fn left(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    cluster.api().apply(&asking("leaver", json!({"kube-vip.io/egress": "true"})))?;
    let vip = cluster.address("leaver", WITHIN)?;
    wait_until("the Service has its condition", WITHIN, || cluster.condition("leaver"))?;
    wait_for("a condition and an Event report the ignored annotation", WITHIN, || {
        let status = cluster.service_status("leaver")?;
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let mut events = cluster.events_about("leaver")?.into_iter();
        Ok(conditions.any(|condition| condition["type"] == "announcer.dev/SettingsIgnored")
            && events.any(|(_, reason, note)| reason == "SettingsIgnored" && note.contains("kube-vip.io/egress")))
    })?;
    let internal =
        json!({"spec": {"type": "ClusterIP", "loadBalancerClass": null, "allocateLoadBalancerNodePorts": null}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "leaver"), internal, false)?;
    wait_for("the status is cleared and the Lease is released", WITHIN, || {
        let status = cluster.service_status("leaver")?;
        let conditions = status["conditions"].as_array().map_or(0, Vec::len);
        Ok(conditions == 0 && status["loadBalancer"]["ingress"].is_null() && cluster.lease(vip)?.is_none())
    })?;
    // Changing the type back assigns an address again.
    cluster.api().apply(&objects::service("leaver"))?;
    cluster.address("leaver", WITHIN).context("after it came back")?;
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "leaver")
}
