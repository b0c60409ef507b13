//! A user who may only edit one namespace submits objects of the largest size that the API server accepts, and then
//! fills the namespace's limits, while another namespace's Service rolls out under traffic.
//!
//! The agents are release builds, because the limits on memory and delay are claims about the build that users run.

use std::{fs, net::Ipv4Addr, time::Duration};

use announcer_core::{names::IP_MODE_ANNOTATION, status_reason::StatusReason};
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Build, Cluster},
    kube::{
        Kind, Rules, masquerade,
        objects::{self, CLASS},
    },
    lab::{
        Shape, cgroups,
        traffic::{Prober, fetch},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::{FETCH_TIMEOUT, Served},
    wait::{wait_for, wait_until},
};

const TENANT: &str = "tenant";
/// The API server takes seconds to store one of the objects.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum time for which a new connection may wait for the other namespace's update.
const MAX_DELAY: Duration = Duration::from_millis(4_500);

pub(crate) fn cases() -> Vec<Case> {
    [
        ("largest_tenant_objects_do_not_disturb_rollout_in_other_namespace", "VIP", 128 << 20),
        // With this mode, or on a node with a VPN, the agent also keeps nftables rules for each Service port.
        ("largest_tenant_objects_do_not_disturb_nftables_rules_of_other_namespace", "Proxy", 192 << 20),
    ]
    .map(|(name, ip_mode, memory_limit)| {
        Case::new(Suite::Lab, name, move |scope| attack(scope, ip_mode, memory_limit)).limit(600).alone().optimized()
    })
    .into()
}

fn address(network: u8, host: u32) -> Ipv4Addr {
    Ipv4Addr::from_bits(u32::from(network) << 24 | host)
}

fn service(name: &str, ports: u32) -> Value {
    let port = |port: u32| json!({"name": format!("p{port}"), "port": port});
    let spec = json!({
        "type": "LoadBalancer",
        "loadBalancerClass": CLASS,
        "allocateLoadBalancerNodePorts": false,
        "ports": (1..=ports).map(port).collect::<Value>(),
    });
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
}

/// Builds a slice whose endpoints are on `n1`, and outside its pod CIDR. `network` is the first byte of their IPs.
fn slice(service: &str, ports: u32, endpoints: u32, network: u8) -> Value {
    let port = |port: u32| json!({"name": format!("p{port}"), "port": port});
    let endpoint = |host: u32| json!({"addresses": [address(network, host)], "nodeName": "n1"});
    json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {"name": service, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "ports": (1..=ports).map(port).collect::<Value>(),
        "endpoints": (1..=endpoints).map(endpoint).collect::<Value>(),
    })
}

/// Runs `kubectl VERB` on `objects` as the tenant.
fn submit(cluster: &Cluster, verb: &str, objects: &[Value]) -> anyhow::Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string())?;
    let path = file.path().to_str().context("the path is not UTF-8")?;
    cluster.control.kubectl_checked(&[verb, "--as", TENANT, "-n", TENANT, "--validate=false", "-f", path]).map(drop)
}

/// Waits until the tenant's Service has an IP, and an IPAM condition with `reason`.
fn wait_reason(cluster: &Cluster, name: &str, reason: StatusReason) -> anyhow::Result<()> {
    wait_until(&format!("Service {name} has the reason {}", reason.name()), TIMEOUT, || {
        let service = cluster.api().get(Kind::Service, Some(TENANT), name)?.context("the Service is missing")?;
        let status = &service["status"];
        let mut conditions = status["conditions"].as_array().into_iter().flatten();
        let is_shown = conditions.any(|one| one["reason"] == reason.name());
        ensure!(is_shown && !status["loadBalancer"]["ingress"].is_null(), "its status is {status}");
        Ok(Some(()))
    })
}

/// Moves the victim's Service to its other pod, and waits until new connections reach only that pod.
fn roll_out(served: &Served, ip_mode: &str, step: &mut usize) -> anyhow::Result<()> {
    *step = 1 - *step;
    let (old, new) = (&served.cluster.pods[1 - *step], &served.cluster.pods[*step]);
    let apply = |old_state, reached: &[&str]| {
        served.cluster.api().apply(&objects::slice("web", &[(old, old_state), (new, objects::State::Ready)]))?;
        wait_for("the rollout proceeds", TIMEOUT, || served.wait_pods(reached).map(|()| true))
    };
    if ip_mode != "Proxy" {
        return apply(objects::State::Draining, &[&new.name]);
    }
    // With nftables rules, one node can apply an update much later than the other node does. If the only
    // ready pod is swapped in one step, SYNs are dropped in that time, so overlap the pods as a Deployment does.
    apply(objects::State::Ready, &[&old.name, &new.name])?;
    apply(objects::State::Draining, &[&new.name])?;
    wait_for("the node's nftables rules select the new pod", TIMEOUT, || {
        Ok(fetch(&served.cluster.node("n1")?.namespace, served.http(), FETCH_TIMEOUT)?.pod == new.name)
    })
}

/// `ip_mode` applies to the victim and to the admitted Services. `memory_limit` is each agent's limit in bytes.
fn attack(scope: &mut Scope, ip_mode: &str, memory_limit: u64) -> anyhow::Result<()> {
    let run = scope.run;
    let mut cluster = Cluster::without_agents(run, Shape { nodes: 2, clients: 1 })?;
    for node in [1, 2] {
        // On a node that masquerades, the agent also keeps its local endpoints in an nftables set.
        masquerade(cluster.lab.node(node), Rules::Nftables)?;
        let start = || cluster.start_build(Build::Release, node, &[]);
        cgroups::with_memory_limit(run, &format!("agent{node}"), memory_limit, start)?;
    }
    cluster.start_pool()?;
    cluster.wait_agents()?;
    for command in [
        "create namespace tenant",
        "-n tenant create role edit --verb=* --resource=services,endpointslices",
        "-n tenant create rolebinding edit --role=edit --user=tenant",
    ] {
        cluster.control.kubectl_checked(&command.split(' ').collect::<Vec<_>>())?;
    }
    // This Service is older than all others.
    wait_for("the role takes effect", TIMEOUT, || submit(&cluster, "create", &[service("old", 1)]).map(|()| true))?;
    let mut served = Served::on(cluster)?;
    let annotations = json!({IP_MODE_ANNOTATION: ip_mode});
    let patch = json!({"metadata": {"annotations": annotations}});
    served.cluster.api().merge(Kind::Service, (Some(objects::NAMESPACE), "web"), patch, false)?;
    served.cluster.wait_served(served.vip)?;
    let prober = Prober::start(served.cluster.lab.client(), served.http(), Duration::from_millis(50), MAX_DELAY);
    let (cluster, mut step) = (&served.cluster, 0);

    // etcd stores at most 1.5 MiB per object. A slice has at most 1,000 endpoints and 20,000 ports.
    let (mut ranges, mut external, mut annotated) = (service("ranges", 1), service("external", 1), service("notes", 1));
    ranges["spec"]["loadBalancerSourceRanges"] = (0..85_000).map(|n| format!("{}/32", address(11, 2 * n))).collect();
    external["spec"]["externalIPs"] = (1..105_000).map(|n| address(12, n).to_string()).collect();
    let key = announcer_core::names::SOURCE_RANGES_ANNOTATION;
    annotated["metadata"]["annotations"] = json!({key: vec!["1.0.0.0/8"; 26_000].join(",")});
    // These annotations leave no room for the one that announcer writes with the status.
    let mut padded = service("padded", 1);
    padded["metadata"]["annotations"] = json!({"x": "x".repeat((256 << 10) - 1)});
    let slices = [slice("orphan", 20_000, 1_000, 13), slice("endpoints", 20_000, 1_000, 14)];
    let services = [service("ports", 45_000), ranges, external, annotated, padded, service("endpoints", 1)];
    submit(cluster, "create", &[&services[..], &slices].concat())?;
    roll_out(&served, ip_mode, &mut step)?;
    for name in ["ports", "ranges", "endpoints"] {
        wait_reason(cluster, name, StatusReason::LimitExceeded)?;
    }

    wait_reason(cluster, "padded", StatusReason::Satisfied)?;

    // Fill the namespace's limits for ports, source ranges and endpoints with Services that are admitted.
    let admitted = |name: &str| {
        let mut service = service(name, 2_000);
        service["metadata"]["annotations"] = annotations.clone();
        let network = name.as_bytes()[0];
        service["spec"]["loadBalancerSourceRanges"] =
            (0..4_900).map(|n| format!("{}/32", address(network, 2 * n))).collect();
        service
    };
    let names = ["a", "b", "c", "d", "e"];
    let slices = |network| names.map(|name| slice(name, 2_000, 10, network));
    submit(cluster, "create", &[names.map(admitted), slices(15)].concat())?;
    names.iter().try_for_each(|name| wait_reason(cluster, name, StatusReason::Satisfied))?;
    let patch = json!({"spec": {"ports": service("old", 1_000)["spec"]["ports"]}}).to_string();
    let arguments = ["patch", "--as", TENANT, "-n", TENANT, "service/old", "--type=merge", "-p", &patch];
    cluster.control.kubectl_checked(&arguments)?;
    wait_reason(cluster, "old", StatusReason::LimitExceeded)?;
    for network in 16..19 {
        submit(cluster, "replace", &slices(network))?;
        roll_out(&served, ip_mode, &mut step)?;
    }
    let used = cgroups::memory(cluster.agents["n1"].id())?;

    // A restart lists all objects at once.
    served.cluster.ensure_agents_run()?;
    cgroups::with_memory_limit(run, "agent1", memory_limit, || served.cluster.start_build(Build::Release, 1, &[]))?;
    served.cluster.agent("n1")?.wait_ready(TIMEOUT)?;
    roll_out(&served, ip_mode, &mut step)?;
    names.iter().try_for_each(|name| wait_reason(&served.cluster, name, StatusReason::Satisfied))?;
    served
        .cluster
        .control
        .kubectl_checked(&[&["delete", "--as", TENANT, "-n", TENANT, "service"], &names[..]].concat())?;
    roll_out(&served, ip_mode, &mut step)?;
    served.cluster.ensure_agents_run()?;
    let report = prober.finish()?;
    ensure!(report.lost().is_empty(), "{}; lost at {}", report.summary(), report.lost_when());
    scope.note(format!("{}; the agent used {} MiB", report.summary(), used >> 20));
    Ok(())
}
