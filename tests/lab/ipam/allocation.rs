//! IP allocation, and how allocation failures are reported.

use std::time::Duration;

use announcer_core::names;
use anyhow::{Context, ensure};
use serde_json::json;

use crate::support::{
    cluster::pool_address,
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::{wait_for, wait_until},
};

const WITHIN: Duration = Duration::from_secs(15);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "service_gets_pool_address_and_vip_lease", gets_address),
        Case::new(Suite::Lab, "service_gets_requested_ip_unless_already_allocated", requested_address),
        Case::new(Suite::Lab, "service_requesting_ip_outside_pools_stays_pending_with_reason", outside_pools),
        Case::new(Suite::Lab, "external_ip_in_pool_is_served_for_cluster_ip_service", external_ip),
        Case::new(Suite::Lab, "service_with_other_load_balancer_class_is_not_modified", foreign_class),
    ]
    .into_iter()
    .map(|case| case.group("serving"))
    .collect()
}

fn gets_address(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let cluster = &served.cluster;
    ensure!((pool_address(0)..=pool_address(30)).contains(&served.vip), "{} is not in the pool", served.vip);
    let status = cluster.service_status("web")?;
    ensure!(status["loadBalancer"]["ingress"][0]["ipMode"] == "VIP", "ipMode: {status}");
    let (state, reason, _) = cluster.condition("web")?.context("the Service has no condition")?;
    ensure!((state.as_str(), reason.as_str()) == ("True", "Satisfied"), "{state} {reason}");
    let lease = cluster.lease(served.vip)?.context("the VIP has no Lease")?;
    let services = lease["metadata"]["annotations"]["announcer.dev/services"].as_str();
    ensure!(services == Some("default/web"), "the Lease lists {services:?}");
    ensure!(lease["spec"]["leaseDurationSeconds"].is_null(), "the Lease has a duration: {lease}");
    wait_for("the pool has a status", WITHIN, || {
        let pool = cluster.api().get(Kind::Pool, None, "lan")?.context("the pool is gone")?;
        let counts = pool["status"].to_string();
        ensure!(counts.contains("31"), "the pool of 31 addresses counts {counts}");
        Ok(true)
    })
}

fn requested_address(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let mut by_field = objects::service("by-field");
    by_field["spec"]["loadBalancerIP"] = pool_address(17).to_string().into();
    cluster.api().apply(&by_field)?;
    ensure!(cluster.address("by-field", WITHIN)? == pool_address(17));
    let mut by_annotation = objects::service("by-annotation");
    by_annotation["metadata"]["annotations"] = json!({"lbipam.cilium.io/ips": pool_address(18).to_string()});
    cluster.api().apply(&by_annotation)?;
    ensure!(cluster.address("by-annotation", WITHIN)? == pool_address(18));

    // A second request for the same address is rejected with a reason.
    let mut second = objects::service("second");
    second["spec"]["loadBalancerIP"] = pool_address(17).to_string().into();
    cluster.api().apply(&second)?;
    let condition = wait_until("the second Service has its condition", WITHIN, || cluster.condition("second"))?;
    ensure!((condition.0.as_str(), condition.1.as_str()) == ("False", "AlreadyAllocated"), "{condition:?}");
    ensure!(cluster.ingress("second")?.is_none(), "the address was assigned twice");

    // The request succeeds once the address is free.
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "by-field")?;
    ensure!(cluster.address("second", WITHIN)? == pool_address(17));
    for name in ["by-annotation", "second"] {
        cluster.api().delete(Kind::Service, Some(NAMESPACE), name)?;
    }
    Ok(())
}

fn outside_pools(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let mut stray = objects::service("stray");
    stray["spec"]["loadBalancerIP"] = "192.0.2.77".into();
    cluster.api().apply(&stray)?;
    let (state, reason, message) = wait_until("the Service has its condition", WITHIN, || cluster.condition("stray"))?;
    ensure!((state.as_str(), reason.as_str()) == ("False", "OutsidePools"), "{state} {reason}");
    ensure!(message.contains("192.0.2.77"), "the message does not name the address: {message}");
    ensure!(cluster.ingress("stray")?.is_none(), "the Service unexpectedly got an address");
    let event = wait_until("a Warning Event is published", WITHIN, || {
        Ok(cluster.events_about("stray")?.into_iter().find(|(kind, ..)| kind == "Warning"))
    })?;
    ensure!(event.2.contains("192.0.2.77"), "the Event does not name the address: {event:?}");
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "stray")
}

fn external_ip(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let vip = pool_address(25);
    let mut policy = objects::policy("external");
    policy["spec"] = json!({"externalIPs": true, "loadBalancerIPs": false});
    cluster.api().apply(&policy)?;
    let mut service = objects::service("inside");
    let ports = service["spec"]["ports"].clone();
    service["spec"] = json!({"type": "ClusterIP", "externalIPs": [vip.to_string()], "ports": ports});
    cluster.api().apply(&service)?;
    cluster.set_pods("inside", &[1])?;
    cluster.leader(vip)?;
    cluster.wait_served(vip)?;
    ensure!(cluster.service_status("inside")?["conditions"].is_null(), "something was written to the Service");
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "inside")?;
    cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), "inside-lab")?;
    wait_for("the external IP's Lease is released", WITHIN, || Ok(cluster.lease(vip)?.is_none()))?;
    cluster.api().delete(Kind::Policy, None, "external")
}

fn foreign_class(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let mut foreign = objects::service("foreign");
    foreign["spec"]["loadBalancerClass"] = "example.com/other".into();
    cluster.api().apply(&foreign)?;
    // Allocation for a later Service proves that the allocator has seen the foreign one.
    cluster.api().apply(&objects::service("ours"))?;
    cluster.address("ours", WITHIN)?;
    let status = cluster.service_status("foreign")?;
    ensure!(status["conditions"].is_null() && status["loadBalancer"]["ingress"].is_null(), "{status}");
    for name in ["foreign", "ours"] {
        cluster.api().delete(Kind::Service, Some(NAMESPACE), name)?;
    }
    wait_for("the deleted Services' Leases are released", WITHIN, || {
        let leases = cluster.api().list(Kind::Lease, Some(crate::support::cluster::SYSTEM))?;
        let vips = leases.iter().filter(|lease| lease["metadata"]["labels"][names::KIND_LABEL] == names::KIND_VIP);
        let used = vips.filter(|lease| lease["metadata"]["annotations"][names::RELEASED_ANNOTATION].is_null());
        Ok(used.count() == 1)
    })
}
