//! Tests Services that share an IP address.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::Cluster,
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::{POD_PORT, traffic::fetch, wire},
    runner::{Case, Scope, Suite},
    shared_cluster::{FETCH_TIMEOUT, Served},
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "shared_address_has_one_leader_and_serves_both_services", both_served),
        Case::new(Suite::Lab, "shared_address_survives_restart_of_all_agents", restarted),
        Case::new(Suite::Lab, "address_is_shared_across_namespaces_after_both_services_opt_in", consenting),
    ]
    .into_iter()
    .map(|case| case.group("serving").limit(90))
    .collect()
}

/// Builds a Service with one TCP port and the sharing key `lan`.
fn sharing(name: &str, annotation: &str, port: u16) -> Value {
    let mut service = objects::service(name);
    service["metadata"]["annotations"] = json!({annotation: "lan"});
    service["spec"]["ports"] = json!([{"name": "http", "protocol": "TCP", "port": port, "targetPort": POD_PORT}]);
    service
}

/// Creates two Services that share an IP address, and returns that address. One Service maps port 80 to the first pod,
/// and the other maps port 8080 to the second pod.
///
/// Each test must use different Service names, because a re-created Service gets its previous address back.
fn share(cluster: &Cluster, [front, back]: [&str; 2]) -> anyhow::Result<Ipv4Addr> {
    cluster.api().apply(&sharing(front, "lbipam.cilium.io/sharing-key", 80))?;
    cluster.api().apply(&sharing(back, "metallb.io/allow-shared-ip", 8080))?;
    cluster.set_pods(front, &[0])?;
    cluster.set_pods(back, &[1])?;
    let vip = cluster.address(front, WITHIN)?;
    let other = cluster.address(back, WITHIN)?;
    ensure!(vip == other, "{front} has {vip}, {back} has {other}");
    Ok(vip)
}

/// Returns the Services listed in the VIP's Lease.
fn users(cluster: &Cluster, vip: Ipv4Addr) -> anyhow::Result<String> {
    let lease = cluster.lease(vip)?.context("the address has no Lease")?;
    Ok(lease["metadata"]["annotations"]["announcer.dev/services"].as_str().unwrap_or_default().to_owned())
}

fn wait_served(cluster: &Cluster, to: (Ipv4Addr, u16), pod: usize) -> anyhow::Result<()> {
    let (client, pod) = (cluster.lab.client(), &cluster.pods[pod].name);
    wait_for(&format!("{to:?} is served by {pod}"), WITHIN, || Ok(fetch(client, to.into(), FETCH_TIMEOUT)?.pod == *pod))
}

fn wait_refused(cluster: &Cluster, to: (Ipv4Addr, u16)) -> anyhow::Result<()> {
    let to = SocketAddr::from(to);
    let error = || TcpStream::connect_timeout(&to, FETCH_TIMEOUT).err().map(|error| error.kind());
    wait_for(&format!("{to} is refused"), WITHIN, || {
        Ok(cluster.lab.client().run(error) == Some(ErrorKind::ConnectionRefused))
    })
}

fn both_served(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &Served::of(scope)?.cluster;
    let vip = share(cluster, ["front", "back"])?;
    wait_served(cluster, (vip, 80), 0)?;
    wait_served(cluster, (vip, 8080), 1)?;
    wait_refused(cluster, (vip, 81))?;
    ensure!(users(cluster, vip)? == "default/back,default/front", "the Lease names {}", users(cluster, vip)?);
    let answers = wire::arp_answers(cluster.lab.client(), vip, Duration::from_millis(300))?;
    ensure!(answers.len() == 1, "one ARP request for {vip} got the answers {answers:?}");

    // A Service with a conflicting port gets another address, and the others do not move.
    cluster.api().apply(&sharing("late", "announcer.dev/sharing-key", 80))?;
    ensure!(cluster.address("late", WITHIN)? != vip, "two Services have port 80 of {vip}");
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "late")?;

    cluster.api().delete(Kind::Service, Some(NAMESPACE), "front")?;
    wait_refused(cluster, (vip, 80))?;
    wait_served(cluster, (vip, 8080), 1)?;
    wait_for("the Lease lists only the remaining Service", WITHIN, || Ok(users(cluster, vip)? == "default/back"))?;
    cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), "front-lab")?;
    cluster.remove("back")
}

fn restarted(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &mut Served::of(scope)?.cluster;
    let vip = share(cluster, ["shop", "desk"])?;
    let versions = |cluster: &Cluster| -> anyhow::Result<Vec<String>> {
        let version = |name| {
            let service = cluster.api().get(Kind::Service, Some(NAMESPACE), name)?.context("a Service is gone")?;
            Ok(service["metadata"]["resourceVersion"].to_string())
        };
        ["shop", "desk"].into_iter().map(version).collect()
    };
    let before = versions(cluster)?;
    cluster.restart_agents(&[])?;
    // Allocation for a new Service proves that the allocator has processed all Services.
    cluster.api().apply(&objects::service("new"))?;
    cluster.address("new", WITHIN)?;
    ensure!(versions(cluster)? == before, "the restart wrote to the Services: {}", cluster.service_status("desk")?);
    ensure!(users(cluster, vip)? == "default/desk,default/shop", "the Lease names {}", users(cluster, vip)?);
    wait_served(cluster, (vip, 80), 0)?;
    wait_served(cluster, (vip, 8080), 1)?;
    ["new", "shop"].into_iter().try_for_each(|name| cluster.api().delete(Kind::Service, Some(NAMESPACE), name))?;
    cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), "shop-lab")?;
    cluster.remove("desk")
}

fn consenting(scope: &mut Scope) -> anyhow::Result<()> {
    const CONSENT: &str = "announcer.dev/sharing-cross-namespace";
    let cluster = &Served::of(scope)?.cluster;
    cluster.api().apply(&sharing("host", "announcer.dev/sharing-key", 80))?;
    let vip = cluster.address("host", WITHIN)?;
    cluster.api().apply(&json!({"kind": "Namespace", "metadata": {"name": "play"}}))?;
    // The same port number with a different protocol does not conflict.
    let mut guest = sharing("guest", "announcer.dev/sharing-key", 80);
    guest["metadata"]["namespace"] = "play".into();
    guest["metadata"]["annotations"][CONSENT] = NAMESPACE.into();
    guest["metadata"]["annotations"]["announcer.dev/ips"] = vip.to_string().into();
    guest["spec"]["ports"][0]["protocol"] = "UDP".into();
    cluster.api().apply(&guest)?;
    let status = || -> anyhow::Result<Value> {
        Ok(cluster.api().get(Kind::Service, Some("play"), "guest")?.context("the guest is gone")?["status"].clone())
    };
    wait_for("the guest reports SharingNotPermitted", WITHIN, || {
        Ok(status()?["conditions"][0]["reason"] == "SharingNotPermitted")
    })?;
    ensure!(status()?["loadBalancer"]["ingress"].is_null(), "one side's consent was enough");
    let consent = json!({"metadata": {"annotations": {CONSENT: "play"}}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "host"), consent, false)?;
    wait_for("the guest has the address", WITHIN, || {
        Ok(status()?["loadBalancer"]["ingress"][0]["ip"] == vip.to_string())
    })?;
    ensure!(cluster.ingress("host")? == Some(vip));
    cluster.api().delete(Kind::Service, Some("play"), "guest")?;
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "host")
}
