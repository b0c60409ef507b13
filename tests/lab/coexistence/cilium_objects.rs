//! Tests that Cilium's existing pools and policies work with announcer unmodified.

use std::{net::Ipv4Addr, path::Path, time::Duration};

use announcer_core::problem::{Problem, ProblemKind};
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, pool_address},
    kube::{Kind, objects},
    lab::{Shape, traffic::Held, wire},
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);
pub(crate) const READ: [&str; 2] = ["--cilium-objects", "read"];

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "cilium_pools_and_policies_work_unmodified_and_receive_status_updates", served)
            .limit(150),
        Case::new(Suite::Lab, "existing_services_keep_their_ips_when_agents_use_cilium_pools", existing_services)
            .long(),
    ]
}

/// Builds a minimal Cilium CRD with the given versions. The schema validates only the status conditions, which are
/// merged by type.
pub(crate) fn definition(kind: &str, plural: &str, versions: &[&str]) -> Value {
    let text = || json!({"type": "string"});
    let condition = json!({
        "type": "object",
        "required": ["lastTransitionTime", "message", "reason", "status", "type"],
        "properties": {
            "lastTransitionTime": {"type": "string", "format": "date-time"},
            "observedGeneration": {"type": "integer", "format": "int64"},
            "status": {"type": "string", "enum": ["True", "False", "Unknown"]},
            "reason": {"type": "string", "pattern": "^[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?$"},
            "message": text(), "type": text(),
        },
    });
    let conditions = json!({
        "type": "array", "items": condition, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"],
    });
    let schema = json!({
        "type": "object",
        "properties": {
            "spec": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
            "status": {"type": "object", "properties": {"conditions": conditions}},
        },
    });
    let version = |(i, name): (usize, &&str)| {
        json!({
            "name": name, "served": true, "storage": i == 0, "schema": {"openAPIV3Schema": schema},
            "subresources": {"status": {}},
        })
    };
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.cilium.io")},
        "spec": {
            "group": "cilium.io", "scope": "Cluster",
            "names": {"kind": kind, "plural": plural, "singular": kind.to_lowercase()},
            "versions": versions.iter().enumerate().map(version).collect::<Vec<_>>(),
        },
    })
}

/// Applies objects with `kubectl apply --server-side`.
pub(crate) fn apply(cluster: &Cluster, name: &str, items: &Value) -> anyhow::Result<String> {
    let file = cluster.lab.run.directory().join(name);
    std::fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
    cluster.control.kubectl_checked(&["apply", "--server-side", "-f", &file.display().to_string()])
}

/// Applies a kustomize overlay with the `cilium-objects` component. This component allows the agents to read Cilium's
/// objects.
pub(crate) fn add_component(cluster: &Cluster) -> anyhow::Result<()> {
    let directory = cluster.lab.run.directory();
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy").canonicalize()?;
    let to_root = "../".repeat(directory.canonicalize()?.components().count() - 1);
    let deploy = format!("{to_root}{}", deploy.strip_prefix("/")?.display());
    let overlay =
        json!({"resources": [format!("{deploy}/base")], "components": [format!("{deploy}/components/cilium-objects")]});
    std::fs::write(directory.join("kustomization.yaml"), overlay.to_string())?;
    let given = cluster.control.kubectl_checked(&["apply", "--server-side", "-k", &directory.display().to_string()])?;
    ensure!(given.contains("announcer-cilium-objects"), "{given}");
    Ok(())
}

fn served(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 2, clients: 1 })?;
    add_component(&cluster)?;
    // Without Cilium's CRDs, the agents report the problem and keep running.
    cluster.restart_agents(&READ)?;
    let agent = cluster.agent("n1")?;
    wait_for("the missing CRDs are reported", WAIT_TIMEOUT, || {
        ensure!(agent.has_problem(ProblemKind::WatchFailed, "CRDs")?, "{}", agent.node_status()?);
        Ok(true)
    })?;

    let definitions = json!([
        definition("CiliumLoadBalancerIPPool", "ciliumloadbalancerippools", &["v2", "v2alpha1"]),
        definition("CiliumL2AnnouncementPolicy", "ciliuml2announcementpolicies", &["v2alpha1"]),
        definition("CiliumBGPPeeringPolicy", "ciliumbgppeeringpolicies", &["v2alpha1"]),
    ]);
    apply(&cluster, "definitions.json", &definitions)?;
    let pool = |name: &str, spec: Value| json!({"apiVersion": "cilium.io/v2", "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": name}, "spec": spec});
    let objects = json!([
        pool("lan", json!({"blocks": [{"start": pool_address(4), "stop": pool_address(6)}]})),
        {
            "apiVersion": "cilium.io/v2alpha1", "kind": "CiliumL2AnnouncementPolicy", "metadata": {"name": "lan"},
            "spec": {"loadBalancerIPs": true, "interfaces": ["^eth[0-9]+"]},
        },
        {"apiVersion": "cilium.io/v2alpha1", "kind": "CiliumBGPPeeringPolicy", "metadata": {"name": "legacy"}},
    ]);
    wait_until("the API server accepts Cilium's objects", WAIT_TIMEOUT, || {
        apply(&cluster, "objects.json", &objects).map(Some)
    })?;
    cluster.restart_agents(&READ)?;
    let pods = cluster.add_pods(&[1, 2])?;
    let vip = cluster.serve("web", &pods)?;
    ensure!(vip == pool_address(4), "{vip} is not the pool's first address");
    cluster.wait_served(vip)?;
    wait_for("the legacy BGP policy is reported as ignored", WAIT_TIMEOUT, || {
        cluster.agents["n1"].has_problem(ProblemKind::BGPConfigInvalid, "CiliumBGPPeeringPolicy legacy")
    })?;

    let shown = |cluster: &Cluster, name: &str| -> anyhow::Result<Value> {
        let text = cluster.control.kubectl_checked(&["get", "ciliumloadbalancerippools", name, "-o", "json"])?;
        Ok(serde_json::from_str(&text)?)
    };
    let said = |pool: &Value, kind: &str, field: &str| {
        let conditions = pool["status"]["conditions"].as_array().cloned().unwrap_or_default();
        conditions.iter().find(|one| one["type"] == kind).map(|one| one[field].clone()).unwrap_or_default()
    };
    wait_for("the pool's status has Cilium's usage conditions", WAIT_TIMEOUT, || {
        let pool = shown(&cluster, "lan")?;
        let counts = ["cilium.io/IPsTotal", "cilium.io/IPsAvailable", "cilium.io/IPsUsed"]
            .map(|kind| said(&pool, kind, "message"));
        ensure!(said(&pool, "cilium.io/PoolConflict", "status") == "False", "{pool}");
        Ok(counts == ["3", "2", "1"])
    })?;
    let report = cluster.announcer(&["pools", "--output", "json"])?;
    let report: Value = serde_json::from_slice(&report.stdout).context("announcer pools")?;
    ensure!(report["addresses"][0]["pool"] == "cilium.io/lan", "{report}");

    // A restarted allocator must not rewrite an up-to-date status.
    let before = shown(&cluster, "lan")?;
    cluster.restart_agents(&READ)?;
    let mut stray = objects::service("stray");
    stray["spec"]["loadBalancerIP"] = "192.0.2.77".into();
    cluster.api().apply(&stray)?;
    wait_until("the new allocator has planned", WAIT_TIMEOUT, || cluster.condition("stray"))?;
    let after = shown(&cluster, "lan")?;
    ensure!(before == after, "the pool's status was rewritten needlessly: {before} became {after}");

    // A second pool that overlaps the first is marked as conflicting.
    apply(
        &cluster,
        "later.json",
        &json!([pool("later", json!({"blocks": [{"cidr": format!("{}/32", pool_address(5))}]}))]),
    )?;
    wait_for("the later pool reports the conflict", WAIT_TIMEOUT, || {
        Ok(said(&shown(&cluster, "later")?, "cilium.io/PoolConflict", "status") == "True")
    })?;
    cluster.control.kubectl_checked(&["delete", "ciliumloadbalancerippools", "later"])?;
    ensure!(cluster.ingress("web")? == Some(vip));
    unreadable_objects(&mut cluster, vip)?;
    cluster.ensure_agents_run()
}

/// Makes the pool and the policy of `vip` unreadable, which their CRDs allow, and restarts the agents.
fn unreadable_objects(cluster: &mut Cluster, vip: Ipv4Addr) -> anyhow::Result<()> {
    let held = Held::open(cluster.lab.client(), (vip, 80).into(), 10, Duration::from_millis(100))?;
    let deep = (0..150).fold(json!(1), |inner, _| json!([inner]));
    let kinds = ["ciliumloadbalancerippools", "ciliuml2announcementpolicies"];
    let patch = json!({"spec": {"blocks": deep, "interfaces": 7}}).to_string();
    for kind in kinds {
        cluster.control.kubectl_checked(&["patch", kind, "lan", "--type=merge", "-p", &patch])?;
    }
    cluster.restart_agents(&READ)?;
    wait_for("the agent names both objects", WAIT_TIMEOUT, || {
        let problems: Vec<Problem> = serde_json::from_value(cluster.agents["n1"].cluster_problems()?)?;
        let is_named = |kind: &str| {
            let mut unreadable = problems.iter().filter(|problem| problem.kind == ProblemKind::ObjectUnreadable);
            unreadable.any(|problem| problem.message.contains(kind) && problem.message.contains("cilium.io/lan"))
        };
        ensure!(kinds.into_iter().all(is_named), "{problems:?}");
        Ok(true)
    })?;
    wait_for("one node answers ARP for the VIP", WAIT_TIMEOUT, || {
        Ok(wire::arp_answers(cluster.lab.client(), vip, Duration::from_millis(300))?.len() == 1)
    })?;
    ensure!(cluster.ingress("web")? == Some(vip) && cluster.lease(vip)?.is_some(), "{vip} was released");
    let broken = held.finish()?.broken;
    ensure!(broken.is_empty(), "connections broke: {broken:?}");
    Ok(())
}

/// Tests that existing Services keep their IPs when the agents start. Three IPs were assigned by Cilium and one by
/// another allocator.
fn existing_services(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    add_component(&cluster)?;
    let definitions = json!([
        definition("CiliumLoadBalancerIPPool", "ciliumloadbalancerippools", &["v2"]),
        definition("CiliumL2AnnouncementPolicy", "ciliuml2announcementpolicies", &["v2alpha1"]),
    ]);
    apply(&cluster, "definitions.json", &definitions)?;
    let pool = json!([{
        "apiVersion": "cilium.io/v2", "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": "lan"},
        "spec": {"blocks": [{"start": pool_address(0), "stop": pool_address(9)}]},
    }]);
    wait_until("the API server accepts Cilium's pool", WAIT_TIMEOUT, || apply(&cluster, "pool.json", &pool).map(Some))?;
    let existing = [
        ("classless", None, pool_address(0)),
        ("l2", Some("io.cilium/l2-announcer"), pool_address(1)),
        ("bgp", Some("io.cilium/bgp-control-plane"), pool_address(2)),
        ("foreign", Some("example.com/other"), pool_address(3)),
    ];
    for (name, class, ip) in existing {
        let mut service = objects::service(name);
        service["spec"]["loadBalancerClass"] = class.into();
        cluster.api().apply(&service)?;
        let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": ip}]}}});
        cluster.api().merge(Kind::Service, (Some(objects::NAMESPACE), name), status, true)?;
    }
    cluster.restart_agents(&READ)?;
    let pods = cluster.add_pods(&[1])?;
    for (name, _, ip) in &existing[..3] {
        cluster.set_pods(name, &pods)?;
        cluster.wait_served(*ip).with_context(|| format!("Service {name}"))?;
    }
    let new = cluster.serve("new", &pods)?;
    ensure!(new == pool_address(4), "the new Service got {new}");

    // The allocator also notices status changes made while it is running.
    let mut waiting = objects::service("waiting");
    waiting["spec"]["loadBalancerIP"] = json!(pool_address(3));
    cluster.api().apply(&waiting)?;
    let (_, reason, _) = wait_until("the request is refused", WAIT_TIMEOUT, || cluster.condition("waiting"))?;
    ensure!(reason == "AlreadyAllocated", "{reason}");
    let status = json!({"status": {"loadBalancer": {"ingress": null}}});
    cluster.api().merge(Kind::Service, (Some(objects::NAMESPACE), "foreign"), status, true)?;
    wait_for("the freed IP is assigned", WAIT_TIMEOUT, || Ok(cluster.ingress("waiting")? == Some(pool_address(3))))
}
