//! Tests that a tenant who can edit Services only in its own namespace cannot disrupt other tenants.

use std::{net::Ipv4Addr, time::Duration};

use announcer_core::names;
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, pool_address},
    kube::{
        Api, Kind,
        objects::{self, NAMESPACE},
    },
    lab::{Shape, traffic::Held},
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const TENANT: &str = "tenant";
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "tenant_cannot_disrupt_services_in_other_namespaces", tried).limit(180)]
}

/// Creates the tenant's namespace, ServiceAccount and Role, and returns an API client with the tenant's permissions.
fn owner(cluster: &Cluster) -> anyhow::Result<Api> {
    let in_tenant = |name: &str| json!({"name": name, "namespace": TENANT});
    for object in [
        json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": TENANT}}),
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": in_tenant("owner")}),
        json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": in_tenant("quota"),
            "spec": {"hard": {"services.loadbalancers": "20"}}}),
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": in_tenant("owner"),
            "rules": [{"apiGroups": [""], "resources": ["services"], "verbs": ["*"]}]}),
        json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": in_tenant("owner"),
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "owner"},
            "subjects": [{"kind": "ServiceAccount", "name": "owner", "namespace": TENANT}]}),
    ] {
        let path = cluster.lab.run.directory().join("tenant.json");
        std::fs::write(&path, object.to_string())?;
        cluster.control.kubectl_checked(&["apply", "--server-side", "-f", &path.display().to_string()])?;
    }
    Api::new(&cluster.lab.lan, &cluster.control.kubeconfig_of((TENANT, "owner"), "owner")?)
}

/// Builds a Service in the tenant's namespace, with the given annotations and additional spec fields.
fn service(name: &str, annotations: Value, spec: Value) -> Value {
    let mut service = objects::service(name);
    service["metadata"]["namespace"] = TENANT.into();
    service["metadata"]["annotations"] = annotations;
    if let (Some(fields), Value::Object(spec)) = (service["spec"].as_object_mut(), spec) {
        fields.extend(spec);
    }
    service
}

fn tried(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 2 })?;
    let pods = cluster.add_pods(&[1, 2])?;
    let mut external = objects::policy("external");
    external["spec"] = json!({"externalIPs": true, "loadBalancerIPs": true});
    cluster.api().apply(&external)?;
    let bank = cluster.serve("bank", &pods)?;
    cluster.wait_served(bank)?;
    let held = Held::open(cluster.lab.client(), (bank, 80).into(), 100, Duration::from_millis(100))?;
    let printer = pool_address(12);
    cluster.lab.clients[1].ip(&[format!("addr add {printer}/32 dev eth0")])?;

    let tenant = owner(&cluster)?;
    let node = cluster.lab.node(1).address;
    let ips = |text: String| json!({names::IPS_ANNOTATION: text});
    let key = |extra: &[(&str, &str)]| {
        let mut all = json!({"announcer.dev/sharing-key": "bank", "announcer.dev/sharing-cross-namespace": "*"});
        extra.iter().for_each(|(name, value)| all[*name] = (*value).into());
        all
    };
    let many: Vec<String> = (14..20).map(|n| pool_address(n).to_string()).collect();
    let long = "x".repeat(200_000);
    // Each attempt, with the only IP that it may be assigned.
    let tricks: Vec<(&str, Value, Option<Ipv4Addr>)> = vec![
        ("victims-address", service("victims-address", ips(bank.to_string()), json!({})), None),
        ("field", service("field", json!({}), json!({"loadBalancerIP": bank.to_string()})), None),
        ("joined", service("joined", key(&[(names::IPS_ANNOTATION, &bank.to_string())]), json!({})), None),
        ("printer", service("printer", ips(printer.to_string()), json!({})), None),
        ("node", service("node", ips(node.to_string()), json!({})), None),
        ("apiserver", service("apiserver", ips(crate::support::lab::API_SERVER.to_string()), json!({})), None),
        ("rubbish", service("rubbish", ips(long), json!({})), None),
        ("many", service("many", ips(many.join(",")), json!({})), Some(pool_address(14))),
    ];
    let mark = json!({"metallb.io/ip-allocated-from-pool": "lan", "kube-vip.io/vipHost": "n1"});
    let mut marked = service("marked", mark, json!({}));
    marked["spec"]["loadBalancerClass"] = Value::Null;
    tenant.apply(&marked)?;
    let mut external = service("external", json!({}), json!({"externalIPs": [bank, printer, node]}));
    external["spec"]["type"] = "ClusterIP".into();
    external["spec"]["loadBalancerClass"] = Value::Null;
    external["spec"]["allocateLoadBalancerNodePorts"] = Value::Null;
    tenant.apply(&external)?;
    for (name, trick, _) in &tricks {
        tenant.apply(trick).with_context(|| format!("the tenant's Service {name}"))?;
    }
    let stolen_ip = json!({"status": {"loadBalancer": {"ingress": [{"ip": bank}]}}});
    ensure!(tenant.merge(Kind::Service, (Some(TENANT), "field"), stolen_ip, true).is_err(), "a tenant writes statuses");

    let status = |name: &str| -> anyhow::Result<Value> {
        let service = cluster.api().get(Kind::Service, Some(TENANT), name)?;
        Ok(service.context("it is gone")?["status"].clone())
    };
    for (name, _, most) in &tricks {
        let status = wait_until(&format!("{name} has an answer"), WAIT_TIMEOUT, || {
            let status = status(name)?;
            let conditions = status["conditions"].as_array().cloned().unwrap_or_default();
            let has_condition = conditions.iter().any(|condition| condition["type"] == names::CONDITION_IPAM);
            Ok(has_condition.then_some(status))
        })?;
        let shown = status["loadBalancer"]["ingress"].as_array().cloned().unwrap_or_default();
        let allowed = most.map(|ip| ip.to_string());
        ensure!(
            shown.len() <= 1 && shown.iter().all(|one| one["ip"].as_str() == allowed.as_deref()),
            "{name} has {shown:?}"
        );
        ensure!(
            !status.to_string().contains("default/bank"),
            "the status of {name} leaks a name from another namespace: {status}"
        );
    }
    // Other Services still work, including those without a class.
    let mut plain = objects::service("plain");
    plain["spec"]["loadBalancerClass"] = Value::Null;
    cluster.api().apply(&plain)?;
    cluster.set_pods("plain", &pods)?;
    cluster.wait_served(cluster.address("plain", WAIT_TIMEOUT)?)?;
    ensure!(cluster.address("bank", WAIT_TIMEOUT)? == bank, "the victim's address has changed");
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{} of 100 connections broke", report.broken.len());
    wait_for("the printer keeps its address", WAIT_TIMEOUT, || {
        let answers =
            crate::support::lab::wire::arp_answers(cluster.lab.client(), printer, Duration::from_millis(200))?;
        Ok(answers.len() == 1)
    })?;
    cluster.api().delete(Kind::Service, Some(NAMESPACE), "plain")
}
