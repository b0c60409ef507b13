//! Tests the commands of `kubectl announcer` that need only the roles in deploy/viewers.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Carrier, Cluster, Plugin, SYSTEM},
    kube::{
        Kind,
        objects::{self, State},
    },
    lab::Shape,
    pages::{Terminal, blocks::VIEWERS_ROLE},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const TIMEOUT: Duration = Duration::from_secs(40);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "plugin_views_work_with_viewer_role_and_without_agents", views).limit(180),
        Case::new(Suite::Lab, "status_distinguishes_maintenance_from_lost_endpoints", maintenance).limit(300).long(),
    ]
}

fn views(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    let pods = cluster.add_pods(&[1])?;
    let vip = cluster.serve("web", &pods)?;
    cluster.wait_served(vip)?;
    let mut plugin = Plugin::new(&cluster)?;
    ensure_fails(&plugin, &["status", "--announcer-namespace", "elsewhere"], "elsewhere")?;

    cluster.control.kubectl_checked(&["--namespace", SYSTEM, "create", "serviceaccount", "viewer"])?;
    plugin.kubeconfig = cluster.control.kubeconfig_of((SYSTEM, "viewer"), "viewer")?;
    ensure_fails(&plugin, &["status", "--wait"], "deploy/viewers")?;
    let account = format!("--serviceaccount={SYSTEM}:viewer");
    Terminal::new(&cluster)?.run(&VIEWERS_ROLE.text()?.replace("--group my-team", &account))?;
    wait_for("the roles take effect", TIMEOUT, || Ok(plugin.run(&["status"])?.status.success()))?;

    healthy(&plugin, &vip.to_string(), &cluster.leader(vip)?)?;
    same_as_agent(&cluster, &plugin)?;
    conventions(&plugin)?;
    unreachable_service(&cluster, &plugin, &pods)?;
    crashing_agent(&cluster, &plugin)?;
    stopped_agents(&mut cluster, &plugin)
}

fn stdout(plugin: &Plugin, arguments: &[&str]) -> anyhow::Result<String> {
    let output = plugin.run(arguments)?;
    ensure!(output.status.success(), "{arguments:?}: {output:?}");
    Ok(String::from_utf8(output.stdout)?)
}

fn ensure_fails(plugin: &Plugin, arguments: &[&str], fact: &str) -> anyhow::Result<()> {
    let output = plugin.run(arguments)?;
    let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    ensure!(!output.status.success() && text.contains(fact), "{arguments:?} does not report {fact}: {output:?}");
    Ok(())
}

fn items(plugin: &Plugin, arguments: &[&str]) -> anyhow::Result<Vec<Value>> {
    plugin.json(arguments)?["items"].as_array().cloned().context("no items")
}

/// Checks that both binaries list the same VIPs and Services, apart from the agent's `local` details.
fn same_as_agent(cluster: &Cluster, plugin: &Plugin) -> anyhow::Result<()> {
    for command in ["vips", "services"] {
        wait_for(&format!("both binaries list the same {command}"), TIMEOUT, || {
            let (mut of_agent, of_plugin) = (cluster.agents["n1"].items(command)?, json!(items(plugin, &[command])?));
            let local = of_agent.pointer_mut("/0/local").context("the agent lists nothing")?.take();
            ensure!(local.is_object() && of_agent == of_plugin, "agent: {of_agent}; plugin: {of_plugin}");
            Ok(true)
        })?;
    }
    Ok(())
}

fn healthy(plugin: &Plugin, vip: &str, leader: &str) -> anyhow::Result<()> {
    stdout(plugin, &["status", "--wait", "--timeout", "40s"])?;
    let status = plugin.json(&["status"])?;
    ensure!(status["health"] == "healthy" && status["data"]["stale"] == false, "{status}");
    let service = &items(plugin, &["services", "svc/web", "-A"])?[0];
    ensure!(service["addresses"] == json!([vip]) && service["leaders"] == json!([leader]), "{service}");
    ensure!(service["endpoints"][0]["node"] == "n1" && service["forwarding"]["mode"] == "dsr", "{service}");
    ensure!(items(plugin, &["vips", vip])?[0]["leader"] == leader);
    ensure!(plugin.json(&["pools"])?["addresses"][0]["address"] == vip);
    ensure!(items(plugin, &["bgp"])?.is_empty());
    let versions = plugin.json(&["version"])?;
    let version = versions["clientVersion"].as_str().context("no client version")?;
    ensure!(versions["agentVersions"][version] == json!(["n1", "n2"]), "{versions}");
    ensure_fails(plugin, &["status", "--node", "n1"], "pods/exec")
}

fn conventions(plugin: &Plugin) -> anyhow::Result<()> {
    ensure!(items(plugin, &["-n", "other", "services"])?.is_empty());
    ensure!(items(plugin, &["vips", "-n", "other", "-A"])?.len() == 1);
    for command in ["status", "bgp", "pools"] {
        stdout(plugin, &[command, "-A", "-o", "wide"])?;
    }
    let absent = plugin.run(&["status", "--wait", "--timeout", "1s", "--server", "https://127.0.0.1:1"])?;
    ensure!(absent.status.code() == Some(1), "--wait must report a timeout with exit code 1: {absent:?}");
    stdout(plugin, &["status", "--wait", "--timeout", "0"])?;
    finds_cluster_like_kubectl(plugin)?;
    ensure_fails(plugin, &["services", "svc/missing"], "missing")?;
    ensure_fails(plugin, &["--context", "absent", "status"], "absent")?;
    ensure_fails(plugin, &["pools", "--context", "absent"], "absent")?;
    ensure!(stdout(plugin, &["status", "-o", "wide"])?.contains("announcer-n2"));
    ensure!(stdout(plugin, &["__complete", "bgp", "--node", ""])? == "n1\nn2\n:4\n");
    let has_colour = |variables: &[(&str, &str)]| {
        let output = plugin.command(&["status"])?.env_remove("NO_COLOR").envs(variables.iter().copied()).output()?;
        anyhow::Ok(output.stdout.contains(&0x1b))
    };
    let forced = ("CLICOLOR_FORCE", "1");
    ensure!(has_colour(&[forced])? && !has_colour(&[])? && !has_colour(&[forced, ("NO_COLOR", "1")])?);
    Ok(())
}

fn finds_cluster_like_kubectl(plugin: &Plugin) -> anyhow::Result<()> {
    let home = tempfile::tempdir()?;
    std::fs::create_dir(home.path().join(".kube"))?;
    std::fs::copy(&plugin.kubeconfig, home.path().join(".kube/config"))?;
    let (home, list) = (home.path().display().to_string(), format!("/missing:{}", plugin.kubeconfig.display()));
    let proxy = ("HTTPS_PROXY", "http://127.0.0.1:1");
    for (variables, works) in [
        // In a pod, such as a CI runner, the kubeconfig takes precedence over the ServiceAccount.
        (&[("KUBECONFIG", ""), ("HOME", &home), ("KUBERNETES_SERVICE_HOST", "127.0.0.1")][..], true),
        (&[("KUBECONFIG", &list)], true),
        (&[proxy, ("NO_PROXY", "10.0.0.0/8")], true),
        (&[proxy, ("NO_PROXY", "127.0.0.1")], false),
    ] {
        let output = plugin.command(&["vips"])?.envs(variables.iter().copied()).output()?;
        ensure!(output.status.success() == works, "{variables:?}: {output:?}");
    }
    Ok(())
}

fn unreachable_service(cluster: &Cluster, plugin: &Plugin, pods: &[usize]) -> anyhow::Result<()> {
    cluster.serve("empty", &[])?;
    let wait_verdict = |verdict: &str| {
        wait_for(&format!("only the new Service is {verdict}"), TIMEOUT, || {
            let services = items(plugin, &["services"])?;
            Ok(services.iter().map(|service| &service["health"]).eq([verdict, "healthy"].map(Value::from).iter()))
        })
    };
    wait_verdict("idle")?;
    ensure!(plugin.json(&["status", "--check"])?["health"] == "healthy");
    // The Service is new, so an unready pod is an error only if its node is out of service, such as this deleted one.
    let mut slice = objects::slice("empty", &[(&cluster.pods[pods[0]], State::Unready)]);
    slice["endpoints"][0]["nodeName"] = "deleted".into();
    cluster.api().apply(&slice)?;
    wait_verdict("unreachable")?;
    ensure_fails(plugin, &["status", "--check"], "/empty")?;
    ensure_fails(plugin, &["status", "--wait", "--timeout", "1s"], "")?;
    cluster.set_pods("empty", pods)?;
    stdout(plugin, &["status", "--wait", "--timeout", "40s"]).map(drop)
}

/// The agent of node n9 has never written a report.
fn crashing_agent(cluster: &Cluster, plugin: &Plugin) -> anyhow::Result<()> {
    cluster.api().apply(&json!({
        "kind": "Pod",
        "metadata": {"name": "announcer-n9", "namespace": SYSTEM, "labels": {"app.kubernetes.io/name": "announcer"}},
        "spec": {"nodeName": "n9", "containers": [{"name": "announcer", "image": "announcer"}]},
    }))?;
    let container = json!({"name": "announcer", "image": "announcer", "imageID": "", "ready": false, "restartCount": 3,
        "state": {"waiting": {"reason": "CrashLoopBackOff"}}});
    let status = json!({"status": {"phase": "Running", "containerStatuses": [container]}});
    cluster.api().merge(Kind::Pod, (Some(SYSTEM), "announcer-n9"), status, true)?;
    ensure_fails(plugin, &["status", "--check"], "CrashLoopBackOff")
}

/// The pods of the killed agents stay Ready, as on nodes that have lost power.
fn stopped_agents(cluster: &mut Cluster, plugin: &Plugin) -> anyhow::Result<()> {
    for node in ["n1", "n2"] {
        cluster.agent(node)?.kill();
        // Backdating the Lease saves waiting for the heartbeat timeout.
        let renewed = json!({"spec": {"renewTime": "2020-01-01T00:00:00.000000Z"}});
        cluster.api().merge(Kind::Lease, (Some(SYSTEM), &format!("node-{node}")), renewed, false)?;
    }
    let status = plugin.json(&["status"])?;
    ensure!(status["health"] == "unknown" && status["data"]["stale"] == true, "{status}");
    ensure!(status["nodes"].as_array().context("no nodes")?.iter().all(|node| node["ready"] == false), "{status}");
    ensure_fails(plugin, &["status", "--check"], "Unknown")?;
    for command in ["services", "vips"] {
        let items = items(plugin, &[command])?;
        ensure!(items.len() == 2 && items.iter().all(|item| item["health"] == "unknown"), "{items:?}");
    }
    for command in ["pools", "bgp"] {
        ensure!(plugin.json(&[command])?["data"]["stale"] == true, "{command} does not mark its data as stale");
    }
    Ok(())
}

/// Drains n3, which has the only pod of one Service, and shuts it down. Another Service has no load balancer.
fn maintenance(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
    cluster.set_flags(&["--classless", "no"])?;
    cluster.start()?;
    let pods = cluster.add_pods(&[1, 3])?;
    let mut classless = objects::service("classless");
    classless["spec"]["loadBalancerClass"] = Value::Null;
    cluster.api().apply(&classless)?;
    cluster.serve("idle", &[])?;
    cluster.wait_served(cluster.serve("pinned", &pods[1..])?)?;
    cluster.wait_served(cluster.serve("web", &pods)?)?;
    let plugin = Plugin::new(&cluster)?;

    cluster.control.kubectl_checked(&["cordon", "n3"])?;
    cluster.agent("n3")?.terminate(TIMEOUT)?;
    cluster.set_pods("pinned", &[])?;
    cluster.power_off("n3", Carrier::Kept)?;
    for (service, expected) in [("pinned", "Unreachable"), ("classless", "ClasslessIgnored")] {
        wait_for(&format!("{service} has the Event {expected}"), 2 * TIMEOUT, || {
            Ok(cluster.events_about(service)?.iter().any(|(_, reason, _)| reason == expected))
        })?;
    }
    let services = items(&plugin, &["services"])?;
    let verdicts: Value = services.iter().map(|service| service["health"].clone()).collect();
    ensure!(verdicts == json!(["idle", "unreachable", "healthy"]), "{services:?}");
    ensure_fails(&plugin, &["status", "--check"], "1 of 3 Services")?;

    cluster.set_pods("pinned", &pods[..1])?;
    cluster.api().delete(Kind::Service, Some(objects::NAMESPACE), "classless")?;
    wait_for("the node in maintenance causes no finding", TIMEOUT, || {
        for status in [plugin.json(&["status"])?, cluster.agents["n1"].json("status")?] {
            ensure!(status["findings"] == json!([]) && status["nodes"][2]["inMaintenance"] == true, "{status}");
        }
        Ok(true)
    })
}
