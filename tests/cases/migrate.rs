//! A cluster that another load balancer served: its objects read by `announcer migrate`, the output applied, the steps
//! followed, and no Service changes its address.

use std::{net::Ipv4Addr, process::Output, time::Duration};

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, SYSTEM, agent, pool_address},
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const WITHIN: Duration = Duration::from_secs(30);

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "a_cluster_moves_over_from_cilium_and_no_service_changes_its_address", |scope| {
            move_over(scope, &cilium())
        })
        .limit(180),
        Case::new(Suite::Lab, "a_cluster_moves_over_from_metallb_and_no_service_changes_its_address", |scope| {
            move_over(scope, &metallb())
        })
        .limit(180),
        Case::new(Suite::Lab, "a_cluster_moves_over_from_kube_vip_and_no_service_changes_its_address", |scope| {
            move_over(scope, &kube_vip())
        })
        .limit(180),
    ]
}

/// What another load balancer has made in the cluster.
struct Left {
    /// As `announcer migrate --from` names it.
    from: &'static str,
    /// What its installation brings.
    definitions: Vec<Value>,
    objects: Vec<Value>,
    services: Vec<Old>,
    /// The objects that are to come of it.
    made_of_it: &'static [&'static str],
    /// Its addresses are on a node's link until it is removed.
    on_link: bool,
}

/// A Service as it left it.
struct Old {
    name: &'static str,
    address: Ipv4Addr,
    class: Option<&'static str>,
    /// Merged into the Service.
    metadata: Value,
    load_balancer_ip: Option<Ipv4Addr>,
    conditions: Value,
}

fn definition(group: &str, versions: &[&str], kind: &str, namespaced: bool) -> Value {
    let plural = if kind.ends_with("Policy") {
        format!("{}ies", kind[..kind.len() - 1].to_lowercase())
    } else {
        format!("{}s", kind.to_lowercase())
    };
    let versions: Vec<Value> = versions
        .iter()
        .enumerate()
        .map(|(i, name)| {
            let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
            json!({"name": name, "served": true, "storage": i == 0, "schema": {"openAPIV3Schema": schema}})
        })
        .collect();
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group,
            "names": {"kind": kind, "plural": plural, "singular": kind.to_lowercase()},
            "scope": if namespaced { "Namespaced" } else { "Cluster" },
            "versions": versions,
        },
    })
}

fn cilium() -> Left {
    let satisfied = json!([{
        "type": "cilium.io/IPAMRequestSatisfied", "status": "True", "reason": "satisfied", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    }]);
    let old = |name, number, class| Old {
        name,
        address: pool_address(number),
        class,
        metadata: json!({}),
        load_balancer_ip: None,
        conditions: satisfied.clone(),
    };
    Left {
        from: "cilium",
        definitions: vec![
            definition("cilium.io", &["v2", "v2alpha1"], "CiliumLoadBalancerIPPool", false),
            definition("cilium.io", &["v2alpha1"], "CiliumL2AnnouncementPolicy", false),
        ],
        objects: vec![
            json!({
                "apiVersion": "cilium.io/v2", "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": "lan"},
                "spec": {"blocks": [{"start": pool_address(0), "stop": pool_address(20)}]},
            }),
            json!({
                "apiVersion": "cilium.io/v2alpha1", "kind": "CiliumL2AnnouncementPolicy", "metadata": {"name": "lan"},
                "spec": {"loadBalancerIPs": true, "interfaces": ["^eth[0-9]+"]},
            }),
        ],
        services: vec![old("plain", 7, None), old("classed", 3, Some("io.cilium/l2-announcer"))],
        made_of_it: &["lan", "lan"],
        on_link: false,
    }
}

fn metallb() -> Left {
    let old = |name, number, class, annotations: Value| Old {
        name,
        address: pool_address(number),
        class,
        metadata: json!({"annotations": annotations}),
        load_balancer_ip: None,
        conditions: json!([]),
    };
    let namespace = "metallb-system";
    Left {
        from: "metallb",
        definitions: vec![
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}),
            definition("metallb.io", &["v1beta1"], "IPAddressPool", true),
            definition("metallb.io", &["v1beta1"], "L2Advertisement", true),
            deployment(namespace, "controller"),
        ],
        objects: vec![
            json!({
                "apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
                "metadata": {"name": "first", "namespace": namespace},
                "spec": {"addresses": [format!("{}-{}", pool_address(0), pool_address(9))]},
            }),
            json!({
                "apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
                "metadata": {"name": "by-hand", "namespace": namespace},
                "spec": {"addresses": [format!("{}/32", pool_address(15))], "autoAssign": false},
            }),
            json!({
                "apiVersion": "metallb.io/v1beta1", "kind": "L2Advertisement",
                "metadata": {"name": "lan", "namespace": namespace},
                "spec": {"ipAddressPools": ["first", "by-hand"], "interfaces": ["eth0"]},
            }),
        ],
        services: vec![
            old("plain", 7, None, json!({"metallb.io/ip-allocated-from-pool": "first"})),
            old("classed", 3, Some("example.com/metal"), json!({"metallb.io/ip-allocated-from-pool": "first"})),
            old(
                "named",
                15,
                None,
                json!({
                    "metallb.io/ip-allocated-from-pool": "by-hand",
                    "metallb.universe.tf/loadBalancerIPs": pool_address(15),
                }),
            ),
        ],
        made_of_it: &["by-hand", "first", "lan"],
        on_link: false,
    }
}

fn kube_vip() -> Left {
    // As the cloud provider writes it, whoever chose the address.
    let old = |name, number, asked: Ipv4Addr, class| Old {
        name,
        address: pool_address(number),
        class,
        metadata: json!({
            "labels": {"implementation": "kube-vip"},
            "annotations": {"kube-vip.io/loadbalancerIPs": asked, "kube-vip.io/vipHost": "n1"},
            "finalizers": ["service.kubernetes.io/load-balancer-cleanup"],
        }),
        load_balancer_ip: Some(asked),
        conditions: json!([]),
    };
    Left {
        from: "kube-vip",
        definitions: vec![deployment("kube-system", "kube-vip-cloud-provider")],
        objects: vec![json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "kubevip", "namespace": "kube-system"},
            "data": {
                "range-global": format!("{}-{}", pool_address(0), pool_address(9)),
                "range-other": format!("{}-{}", pool_address(5), pool_address(12)),
            },
        })],
        services: vec![
            old("plain", 7, pool_address(7), None),
            old("classed", 3, pool_address(3), Some("kube-vip.io/kube-vip-class")),
            // In the range of another namespace, in none, and by DHCP.
            old("guest", 11, pool_address(11), None),
            old("by-hand", 25, pool_address(25), None),
            old("leased", 28, Ipv4Addr::UNSPECIFIED, None),
        ],
        made_of_it: &[
            "kube-vip-global",
            "kube-vip-global-2",
            "kube-vip-default-other",
            "kube-vip-other",
            "kube-vip-in-use",
            "kube-vip",
        ],
        on_link: true,
    }
}

impl Old {
    /// The Service with its address and the marks of who gave it.
    fn create(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let mut service = objects::service(self.name);
        service["spec"]["loadBalancerClass"] = self.class.into();
        service["spec"]["loadBalancerIP"] = json!(self.load_balancer_ip);
        for (key, value) in self.metadata.as_object().into_iter().flatten() {
            service["metadata"][key] = value.clone();
        }
        cluster.api().apply(&service)?;
        let status = json!({"loadBalancer": {"ingress": [{"ip": self.address}]}, "conditions": self.conditions});
        cluster.api().merge(Kind::Service, (Some(NAMESPACE), self.name), json!({"status": status}), true)?;
        Ok(())
    }
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// The commands of deploy/move-over.md for one load balancer, in three parts: until announcer's objects are applied, until the agents
/// have their settings, and the rest.
fn commands(from: &str) -> anyhow::Result<[String; 3]> {
    let page = include_str!("../../deploy/move-over.md");
    let section =
        page.split("\n## ").find(|section| section.contains(&format!("--from {from} "))).context("no section")?;
    let blocks: String = section.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
    let end_of = |words: &str| {
        let start = blocks.find(words).with_context(|| format!("no {words:?} in {blocks}"))?;
        anyhow::Ok(start + blocks[start..].find('\n').unwrap_or_default())
    };
    let (applied, set) = (end_of("kubectl apply")?, end_of("set env")?);
    Ok([&blocks[..applied], &blocks[applied..set], &blocks[set..]].map(str::to_owned))
}

/// Runs such commands. No pod runs here and no chart is installed: the plugin's commands go to the program, and Helm does nothing.
fn run(cluster: &Cluster, commands: &str) -> anyhow::Result<()> {
    const STAND_INS: &str = r#"helm() { :; }
        kubectl() { if [ "$1" = announcer ]; then shift; "$PROGRAM" "$@"; else "$KUBECTL" "$@"; fi; }"#;
    let directory = cluster.lab.run.directory();
    let mut shell = cluster.lab.lan.command("bash");
    shell.env("PROGRAM", agent::binary()?).env("KUBECTL", cluster.control.kubectl_program());
    shell.env("KUBECONFIG", &cluster.control.kubeconfig).env("HOME", &directory).current_dir(&directory);
    let output = shell.args(["-e", "-o", "pipefail", "-c", &format!("{STAND_INS}\n{commands}")]).output()?;
    ensure!(output.status.success(), "{commands}\n{}", said(&output));
    Ok(())
}

/// An allocator's Deployment, which nothing here runs.
fn deployment(namespace: &str, name: &str) -> Value {
    let labels = json!({"app": name});
    let pod = json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": name, "image": name}]}});
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name, "namespace": namespace},
        "spec": {"selector": {"matchLabels": labels}, "template": pod},
    })
}

fn move_over(scope: &mut Scope, left: &Left) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 2, clients: 1 })?;
    let file = |name: &str, content: String| -> anyhow::Result<String> {
        let path = scope.run.directory().join(name);
        std::fs::write(&path, content)?;
        Ok(path.display().to_string())
    };
    let list = |items: &[Value]| json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string();
    let theirs = file("theirs.json", list(&left.objects))?;
    cluster.control.kubectl_checked(&["apply", "--server-side", "-f", &file("crds.json", list(&left.definitions))?])?;
    wait_until("the API server takes its objects", WITHIN, || {
        cluster.control.kubectl_checked(&["apply", "--server-side", "-f", &theirs]).map(Some)
    })?;
    left.services.iter().try_for_each(|old| old.create(&cluster))?;
    let vips: Vec<String> = left.services.iter().map(|old| format!("{}/32 dev eth0", old.address)).collect();
    let on_link = |what: &str| vips.iter().map(|vip| format!("addr {what} {vip}")).collect::<Vec<_>>();
    if left.on_link {
        cluster.lab.node(1).namespace.ip(&on_link("add"))?;
    }

    // As the operator does it: read, apply, follow the steps.
    let [convert, take_over, finish] = commands(left.from)?;
    run(&cluster, &convert)?;
    let report: Value =
        serde_json::from_slice(&cluster.announcer(&["migrate", "--from", left.from, "--output", "json"])?.stdout)?;
    let made = report["objects"].as_array().into_iter().flatten().map(|object| &object["metadata"]["name"]);
    ensure!(made.eq(left.made_of_it.iter()), "{report}");
    for command in edits(&report) {
        let line = command.replacen("kubectl", &cluster.control.kubectl_line(), 1);
        let output = std::process::Command::new("sh").args(["-c", &line]).output()?;
        ensure!(output.status.success(), "{command}: {}", said(&output));
    }
    let classes: Vec<&str> = left.services.iter().filter_map(|old| old.class).collect();
    let classes = classes.join(",");
    ensure!(report["steps"].to_string().contains(&format!("ANNOUNCER_CLASSES={classes} ")), "{report}");
    run(&cluster, &take_over)?;
    let variables =
        cluster.control.kubectl_checked(&["--namespace", SYSTEM, "set", "env", "ds/announcer", "--list"])?;
    ensure!(variables.contains("ANNOUNCER_CLASSLESS=yes"), "{variables}");
    cluster.restart_agents(&["--classless", "yes", "--classes", &classes])?;
    wait_for("every address is claimed for its Service", WITHIN, || {
        left.services.iter().try_fold(true, |all, old| Ok(all && is_claimed(&cluster, old)?))
    })?;

    // The other is gone.
    if left.on_link {
        cluster.lab.node(1).namespace.ip(&on_link("del"))?;
    }
    run(&cluster, &finish)?;
    cluster.control.kubectl_checked(&["delete", "--ignore-not-found", "-f", &theirs])?;
    let pods = cluster.add_pods(&[1, 2])?;
    for old in &left.services {
        cluster.set_pods(old.name, &pods)?;
        cluster.wait_served(old.address).with_context(|| format!("Service {}", old.name))?;
    }
    // By the default for Services without class they are announcer's own by now.
    cluster.restart_agents(&["--classes", &classes])?;
    let mut new = objects::service("new");
    new["spec"]["loadBalancerClass"] = Value::Null;
    cluster.api().apply(&new)?;
    cluster.address("new", WITHIN)?;
    for old in &left.services {
        ensure!(is_claimed(&cluster, old)?, "Service {} has lost {}", old.name, old.address);
        let events = cluster.events_about(old.name)?;
        ensure!(!events.iter().any(|(_, reason, _)| reason == "AddressReleased"), "{events:?}");
        let service = cluster.api().get(Kind::Service, Some(NAMESPACE), old.name)?.context("the Service is gone")?;
        ensure!(service["metadata"]["finalizers"].is_null(), "who removes the finalizer? {service}");
        cluster.wait_served(old.address)?;
    }
    Ok(())
}

/// The commands by which Services are told what announcer needs.
fn edits(report: &Value) -> Vec<String> {
    let steps = report["steps"].as_array().into_iter().flatten();
    let commands = steps.flat_map(|step| step["commands"].as_array().into_iter().flatten()).filter_map(Value::as_str);
    commands
        .filter(|line| line.contains(" annotate --overwrite ") || line.contains(" patch "))
        .map(str::to_owned)
        .collect()
}

/// Whether the Service shows its old address, and only that, and announcer has it in its books.
fn is_claimed(cluster: &Cluster, old: &Old) -> anyhow::Result<bool> {
    let shown = cluster.addresses(old.name)?;
    ensure!(shown == [old.address], "Service {} had {} and has {shown:?}", old.name, old.address);
    let satisfied = cluster.condition(old.name)?.is_some_and(|(status, ..)| status == "True");
    let lease = cluster.lease(old.address)?.unwrap_or_default();
    Ok(satisfied && lease["metadata"]["annotations"]["announcer.dev/services"] == format!("{NAMESPACE}/{}", old.name))
}
