//! Tests that the agents and the plugin work with objects that the API server stores, but that kube cannot parse.
//!
//! The lab's own client cannot parse them either, so this test reads and writes them with kubectl.

use std::{fs, net::Ipv4Addr, time::Duration};

use announcer_core::names;
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::{
    lab::commands::plugin_live::{ensure_fails, report, stdout},
    support::{
        cluster::{Cluster, Plugin, SYSTEM},
        kube::objects::NAMESPACE,
        lab::traffic::Held,
        runner::Scope,
        shared_cluster::Served,
        wait::{wait_for, wait_until},
    },
};

const TIMEOUT: Duration = Duration::from_secs(20);
/// The last second that Go's RFC 3339 parser accepts in UTC.
const END_OF_TIME: &str = "9999-12-31T23:59:59Z";
/// The name of the objects and of the field manager that this test creates.
const ODD: &str = "odd";

/// An existing object.
struct Target {
    api_version: &'static str,
    /// kubectl ignores the namespace for a cluster-scoped object.
    namespace: &'static str,
    /// The object as `kind/name`.
    name: String,
}

impl Target {
    fn new(api_version: &'static str, namespace: &'static str, name: &str) -> Self {
        Self { api_version, namespace, name: name.to_owned() }
    }

    fn get(&self, cluster: &Cluster, path: &str) -> anyhow::Result<String> {
        let output = format!("jsonpath={{{path}}}");
        cluster.control.kubectl_checked(&["get", &self.name, "-n", self.namespace, "-o", &output])
    }

    fn patch(&self, cluster: &Cluster, flags: &[&str], patch: &Value) -> anyhow::Result<()> {
        let patch = patch.to_string();
        let arguments = ["patch", self.name.as_str(), "-n", self.namespace, "-p", patch.as_str()];
        cluster.control.kubectl_checked(&[arguments.as_slice(), flags].concat()).map(drop)
    }

    /// Adds a field manager whose time is too late for jiff, and whose fields are nested too deeply for serde_json.
    fn add_odd_manager(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let fields = (0..150).fold(json!({}), |inner, _| json!({"f:a": inner}));
        let entry = json!({
            "manager": ODD, "operation": "Update", "apiVersion": self.api_version, "time": END_OF_TIME,
            "fieldsType": "FieldsV1", "fieldsV1": fields,
        });
        let patch = json!([{"op": "add", "path": "/metadata/managedFields/-", "value": entry}]);
        self.patch(cluster, &["--type=json"], &patch)?;
        let times = self.get(cluster, ".metadata.managedFields[*].time")?;
        ensure!(times.contains(END_OF_TIME), "the API server did not store the time in {}: {times}", self.name);
        Ok(())
    }

    /// Removes that manager. Retries, because a write of an agent can reorder the managers.
    fn remove_odd_manager(&self, cluster: &Cluster) -> anyhow::Result<()> {
        wait_for(&format!("{} has no odd manager", self.name), TIMEOUT, || {
            let managers = self.get(cluster, ".metadata.managedFields[*].manager")?;
            let Some(index) = managers.split(' ').position(|manager| manager == ODD) else { return Ok(true) };
            let path = format!("/metadata/managedFields/{index}");
            let is_odd = json!({"op": "test", "path": format!("{path}/manager"), "value": ODD});
            self.patch(cluster, &["--type=json"], &json!([is_odd, {"op": "remove", "path": path}])).map(|()| true)
        })
    }
}

pub(crate) fn contained(scope: &mut Scope) -> anyhow::Result<()> {
    let Served { cluster, vip } = Served::of(scope)?;
    let held = Held::open(cluster.lab.client(), (*vip, 80).into(), 10, Duration::from_millis(100))?;
    let service = create_tenant_objects(cluster)?;
    let mut targets = vec![
        Target::new("v1", NAMESPACE, "service/web"),
        Target::new("discovery.k8s.io/v1", NAMESPACE, "endpointslice/web-lab"),
        Target::new("v1", NAMESPACE, "node/n2"),
        Target::new("v1", NAMESPACE, "namespace/kube-system"),
        Target::new("announcer.dev/v1alpha1", NAMESPACE, "loadbalancerippool/lan"),
        Target::new("coordination.k8s.io/v1", SYSTEM, &format!("lease/{}", names::vip_lease((*vip).into()))),
    ];
    targets.iter().try_for_each(|target| target.add_odd_manager(cluster))?;

    // The running agents receive the objects in watch events and in the responses to their writes.
    let spec = json!({"spec": {"type": "LoadBalancer", "loadBalancerClass": names::CLASS}});
    service.patch(cluster, &["--type=merge"], &spec)?;
    cluster.set_pods(ODD, &[0])?;
    let odd_vip: Ipv4Addr = wait_until("the odd Service has an IP", TIMEOUT, || {
        Ok(service.get(cluster, ".status.loadBalancer.ingress[0].ip")?.parse().ok())
    })?;
    cluster.wait_served(odd_vip)?;

    // A restarted agent receives them in lists.
    cluster.start_agent(1, &[])?;
    cluster.wait_agents()?;
    let services = cluster.agents["n1"].items("services")?.to_string();
    ensure!(services.contains(&vip.to_string()) && services.contains(&odd_vip.to_string()), "{services}");

    let plugin = Plugin::new(cluster)?;
    let pod = Target::new("v1", SYSTEM, "pod/announcer-n1");
    pod.add_odd_manager(cluster)?;
    targets.push(pod);
    use_plugin(cluster, &plugin)?;
    let broken = held.finish()?.broken;
    ensure!(broken.is_empty(), "connections broke: {broken:?}");

    targets.iter().try_for_each(|target| target.remove_odd_manager(cluster))?;
    let created = ["service/odd", "endpointslice/odd-lab", "event/odd", "configmap/cilium-config"];
    cluster.control.kubectl_checked(&[["delete", "-n", NAMESPACE].as_slice(), created.as_slice()].concat())?;
    cluster.ensure_agents_run()
}

/// Creates a ClusterIP Service, an Event and a ConfigMap that kube cannot parse, and returns the Service.
fn create_tenant_objects(cluster: &Cluster) -> anyhow::Result<Target> {
    let items = json!([
        {
            "apiVersion": "v1", "kind": "Service", "metadata": {"name": ODD},
            "spec": {"ports": [{"name": "http", "port": 80}]},
        },
        {
            "apiVersion": "v1", "kind": "Event", "metadata": {"name": ODD},
            "involvedObject": {"kind": "Service", "namespace": NAMESPACE, "name": ODD},
            "lastTimestamp": END_OF_TIME, "series": {"count": 2},
        },
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "cilium-config"}, "data": {"a": "b"}},
    ]);
    let file = cluster.lab.run.directory().join("odd-objects.json");
    fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
    cluster.control.kubectl_checked(&["create", "-n", NAMESPACE, "-f", &file.display().to_string()])?;
    Target::new("v1", NAMESPACE, "configmap/cilium-config").add_odd_manager(cluster)?;

    let service = Target::new("v1", NAMESPACE, "service/odd");
    service.add_odd_manager(cluster)?;
    // The API server does not validate the conditions of a Service, and returns a missing time as null.
    let conditions = json!([
        {"type": "Late", "status": "True", "reason": "Odd", "message": "", "lastTransitionTime": END_OF_TIME},
        {"type": "Timeless", "status": "True", "reason": "Odd", "message": ""},
    ]);
    service.patch(
        cluster,
        &["--type=merge", "--subresource=status"],
        &json!({"status": {"conditions": conditions}}),
    )?;
    Ok(service)
}

fn use_plugin(cluster: &Cluster, plugin: &Plugin) -> anyhow::Result<()> {
    stdout(plugin.run(&["status", "--wait", "--timeout", "40s"])?)?;
    let services = plugin.json(&["services", "-A"])?;
    ensure!(services["items"].as_array().context("no items")?.len() == 2, "{services}");
    let explained = plugin.json(&["explain", "svc/odd:80", "-n", NAMESPACE])?;
    ensure!(explained["findings"].is_array(), "{explained}");
    let top = plugin.json(&["top", "-i", "1"])?;
    ensure!(top["vips"].is_array(), "{top}");
    // `migrate` reads all objects before it finds that MetalLB is not installed.
    ensure_fails(plugin, &["migrate", "--from", "metallb"], "--from")?;
    let file = report(cluster, plugin)?;
    ensure!(file("errors.txt").is_err(), "the report is incomplete: {}", file("errors.txt")?);
    Ok(())
}
