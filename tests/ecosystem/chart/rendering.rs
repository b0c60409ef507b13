//! Tests of the chart's output that need no cluster.

use std::{fs, os::unix::fs::symlink, path::PathBuf, process::Command};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::chart_directory;
use crate::support::{cluster::SYSTEM, kube::Binaries, pages::flux};

const NAME_LABEL: &str = "app.kubernetes.io/name";

/// Runs `helm template` for the release `home`.
pub(super) struct Renderer {
    helm: PathBuf,
    directory: TempDir,
    namespace: &'static str,
}

impl Renderer {
    pub(super) fn new() -> anyhow::Result<Self> {
        let Some(helm) = Binaries::other("helm") else {
            bail!("helm is not installed; run `cargo xtask test ecosystem` to fetch it");
        };
        Ok(Self { helm, directory: TempDir::new()?, namespace: SYSTEM })
    }

    /// Returns the chart's objects, or Helm's error message.
    pub(super) fn render(&self, values: &Value) -> anyhow::Result<Vec<Value>> {
        self.render_chart(chart_directory(), values)
    }

    fn render_chart(&self, chart: PathBuf, values: &Value) -> anyhow::Result<Vec<Value>> {
        let file = self.directory.path().join("values.json");
        fs::write(&file, values.to_string())?;
        let mut helm = Command::new(&self.helm);
        helm.env("HOME", self.directory.path()).args(["template", "home", "--kube-version=1.34", "-n", self.namespace]);
        let output = helm.arg(chart).arg("--values").arg(file).output().context("running helm")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let text = String::from_utf8(output.stdout)?;
        let documents = text.split("\n---\n").filter(|document| document.contains("kind: "));
        Ok(documents.map(serde_saphyr::from_str).collect::<Result<_, _>>()?)
    }
}

fn find<'a>(objects: &'a [Value], kind: &str) -> anyhow::Result<&'a Value> {
    objects.iter().find(|object| object["kind"] == kind).with_context(|| format!("no {kind}"))
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns values that enable every optional object.
fn all_objects() -> Value {
    json!({
        "settings": {"cilium-objects": "read"},
        "metrics": {"enabled": true, "podMonitor": true, "rules": true, "grafanaOperator": {"enabled": true}},
    })
}

pub(super) fn name_overrides(renderer: &Renderer) -> anyhow::Result<()> {
    for (key, prefix) in [("nameOverride", "home-lb"), ("fullnameOverride", "lb")] {
        let mut values = all_objects();
        values[key] = "lb".into();
        let objects = renderer.render(&values)?;
        let exists = |kind: &str, name: &Value| {
            let is_named = |object: &Value| object["kind"] == kind && object["metadata"]["name"] == *name;
            ensure!(name == "system:auth-delegator" || objects.iter().any(is_named), "{key}: no {kind} {name}");
            Ok(())
        };
        for object in &objects {
            let name = object["metadata"]["name"].as_str().context("no name")?;
            let is_agent_account = object["kind"] == "ServiceAccount" && name == "announcer";
            ensure!(is_agent_account || name.starts_with(prefix), "{key}: {} {name}", object["kind"]);
            for reference in items(&object["subjects"]).chain(object.get("roleRef")) {
                exists(reference["kind"].as_str().context("no kind")?, &reference["name"])?;
            }
        }
        for (from, pointer, to) in [
            ("DaemonSet", "/spec/template/spec/serviceAccountName", "ServiceAccount"),
            ("Role", "/rules/2/resourceNames/0", "DaemonSet"),
            ("ValidatingAdmissionPolicyBinding", "/spec/policyName", "ValidatingAdmissionPolicy"),
            ("Secret", "/metadata/annotations/kubernetes.io~1service-account.name", "ServiceAccount"),
            ("PodMonitor", "/spec/podMetricsEndpoints/0/authorization/credentials/name", "Secret"),
            ("GrafanaDashboard", "/spec/configMapRef/name", "ConfigMap"),
        ] {
            exists(to, find(&objects, from)?.pointer(pointer).with_context(|| format!("{from} has no {pointer}"))?)?;
        }
        let spec = &find(&objects, "DaemonSet")?["spec"];
        let agent = &spec["template"]["spec"]["containers"][0];
        let variable = items(&agent["env"]).find(|variable| variable["name"] == "ANNOUNCER_DAEMONSET");
        exists("DaemonSet", &variable.context("no ANNOUNCER_DAEMONSET")?["value"])?;
        // The selector is immutable, and the plugin depends on this label and on the container's name.
        ensure!(spec["selector"] == json!({"matchLabels": {NAME_LABEL: "announcer"}}), "{spec:#}");
        ensure!(spec["template"]["metadata"]["labels"][NAME_LABEL] == "announcer" && agent["name"] == "announcer");
    }
    Ok(())
}

pub(super) fn other_namespace(_: &Renderer) -> anyhow::Result<()> {
    let objects = Renderer { namespace: "network", ..Renderer::new()? }.render(&json!({}))?;
    let text = json!(objects).to_string();
    ensure!(text.contains("'system:serviceaccount:network:announcer'"), "no policy matches the agents: {text}");
    ensure!(!text.contains(SYSTEM), "an object names the default namespace: {text}");
    Ok(())
}

pub(super) fn substituted(renderer: &Renderer) -> anyhow::Result<()> {
    let mut values = all_objects();
    // The template inserts a threshold with a regular expression, whose replacement has the syntax of a variable.
    values["metrics"]["alerts"] = json!({"AnnouncerPoolNearlyExhausted": {"threshold": 0.25}});
    let manifests = json!(renderer.render(&values)?).to_string();
    ensure!(manifests.contains("$datasource"), "the chart did not render the Grafana dashboard");
    flux::ensure_unchanged_by_substitution(&manifests)
}

pub(super) fn labels(renderer: &Renderer) -> anyhow::Result<()> {
    let mut values = all_objects();
    values["pools"] = json!({"lan": {}});
    values["commonLabels"] = json!({"team": "network"});
    values["commonAnnotations"] = json!({"owner": "network"});
    values["podLabels"] = json!({"pod": "only"});
    let objects = renderer.render(&values)?;
    let daemonset = find(&objects, "DaemonSet")?;
    let pod = &daemonset["spec"]["template"];
    for object in objects.iter().chain([pod]) {
        let (metadata, labels) = (&object["metadata"], &object["metadata"]["labels"]);
        ensure!(labels["team"] == "network" && metadata["annotations"]["owner"] == "network", "{metadata:#}");
        ensure!(labels["app.kubernetes.io/instance"] == "home" && labels["helm.sh/chart"].is_string(), "{labels:#}");
        ensure!((labels["pod"] == "only") == (object == pod), "{metadata:#}");
    }
    ensure!(daemonset["spec"]["selector"] == json!({"matchLabels": {NAME_LABEL: "announcer"}}), "{daemonset:#}");
    Ok(())
}

pub(super) fn alerts(renderer: &Renderer) -> anyhow::Result<()> {
    let rules = |alerts: Value| {
        let objects = renderer.render(&json!({"metrics": {"rules": true, "alerts": alerts}}))?;
        let groups = objects.iter().flat_map(|object| items(&object["spec"]["groups"]));
        anyhow::Ok(groups.flat_map(|group| items(&group["rules"])).cloned().collect::<Vec<_>>())
    };
    let defaults = rules(json!({}))?;
    let (tuned, disabled) = ("AnnouncerPoolNearlyExhausted", "AnnouncerAgentDown");
    let mut expected = defaults.clone();
    expected.retain(|rule| rule["alert"] != disabled);
    let rule = expected.iter_mut().find(|rule| rule["alert"] == tuned).context("the alert is missing")?;
    rule["expr"] = rule["expr"].as_str().context("no expr")?.replace("< 0.1", "< 0.25").into();
    rule["for"] = "1h".into();
    rule["labels"] = json!({"severity": "info", "team": "network"});
    rule["annotations"]["runbook_url"] = "https://example.org".into();
    let actual = rules(json!({
        disabled: {"enabled": false},
        tuned: {
            "threshold": 0.25, "for": "1h", "severity": "info", "labels": {"team": "network"},
            "annotations": {"runbook_url": "https://example.org"},
        },
    }))?;
    ensure!(actual == expected && actual.len() + 1 == defaults.len(), "{actual:#?}");

    let for_all = |change: Value| -> Value {
        defaults.iter().filter_map(|rule| Some((rule["alert"].as_str()?, change.clone()))).collect()
    };
    let replaced = rules(for_all(json!({"expr": "vector(1)"})))?;
    ensure!(replaced.iter().all(|rule| rule["expr"] == "vector(1)"), "{replaced:#?}");
    ensure!(rules(for_all(json!({"enabled": false})))?.is_empty(), "a disabled alert was rendered");
    Ok(())
}

pub(super) fn dashboards(renderer: &Renderer) -> anyhow::Result<()> {
    let source = include_str!("../../../deploy/chart/manifests/prometheus-operator/dashboard.json");
    let sidecar = renderer.render(&json!({"metrics": {"dashboard": true}}))?;
    ensure!(find(&sidecar, "ConfigMap")?["metadata"]["labels"]["grafana_dashboard"] == "1");
    ensure!(find(&sidecar, "GrafanaDashboard").is_err(), "the sidecar's variant needs the operator's CRD");

    let selector = json!({"matchLabels": {"dashboards": "grafana"}});
    let operator = json!({"enabled": true, "instanceSelector": selector, "folder": "Network"});
    let objects = renderer.render(&json!({"metrics": {"grafanaOperator": operator}}))?;
    let (spec, map) = (&find(&objects, "GrafanaDashboard")?["spec"], find(&objects, "ConfigMap")?);
    ensure!(spec["instanceSelector"] == selector && spec["folder"] == "Network", "{spec:#}");
    let key = spec["configMapRef"]["key"].as_str().context("no key")?;
    ensure!(map["data"][key] == source, "the ConfigMap's key {key} does not hold the dashboard");
    ensure!(map["metadata"]["labels"]["grafana_dashboard"].is_null(), "a sidecar would import a second copy");
    Ok(())
}

pub(super) fn umbrella(renderer: &Renderer) -> anyhow::Result<()> {
    let parent = renderer.directory.path().join("parent");
    fs::create_dir_all(parent.join("charts"))?;
    symlink(chart_directory(), parent.join("charts/announcer"))?;
    let dependency = json!({"name": "announcer", "version": "*", "alias": "lb", "condition": "lb.enabled"});
    let chart = json!({"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": [dependency]});
    fs::write(parent.join("Chart.yaml"), chart.to_string())?;
    let objects = renderer.render_chart(parent.clone(), &json!({"lb": {"enabled": true}, "global": {"a": "b"}}))?;
    let pod = &find(&objects, "DaemonSet")?["spec"]["template"];
    ensure!(pod["metadata"]["labels"][NAME_LABEL] == "announcer", "{pod:#}");
    ensure!(renderer.render_chart(parent, &json!({"lb": {"enabled": false}}))?.is_empty());
    Ok(())
}

pub(super) fn invalid_values(renderer: &Renderer) -> anyhow::Result<()> {
    let alert = |name: &str, change: Value| json!({"metrics": {"alerts": {name: change}}});
    let digest = format!("sha256:{}", "0".repeat(64));
    for (values, named) in [
        (json!({"pool": {}}), "'pool'"),
        (json!({"settings": {"interfaces": ["eth0"]}}), "'interfaces'"),
        (json!({"settings": {"peer-port": 65_536}}), "/settings/peer-port"),
        (json!({"settings": {"reply": "none"}}), "/settings/reply"),
        (json!({"pools": {"lan": {"block": []}}}), "'block'"),
        (json!({"policies": {"lan": {"loadBalancerIPs": "yes"}}}), "/policies/lan/loadBalancerIPs"),
        (json!({"bgp": {"clusterConfigs": {"home": {"bgpInstances": [{"name": "a"}]}}}}), "localASN"),
        (json!({"bgp": {"peerConfigs": {"router": {"timer": {}}}}}), "'timer'"),
        (json!({"bgp": {"advertisements": {"all": {"advertisements": [{}]}}}}), "advertisementType"),
        (json!({"image": {"digest": "0123"}}), "/image/digest"),
        (json!({"image": {"tag": format!("1@{digest}"), "digest": digest}}), "image.digest"),
        (json!({"image": {"repository": "localhost:5000/announcer:1"}}), "/image/repository"),
        (json!({"metrics": null}), "'metrics'"),
        (json!({"fullnameOverride": "Not_A_Name"}), "/fullnameOverride"),
        (json!({"podLabels": {NAME_LABEL: "other"}}), "/podLabels"),
        (json!({"commonLabels": {NAME_LABEL: "other"}}), "/commonLabels"),
        (json!({"maxUnavailable": 0}), "/maxUnavailable"),
        (json!({"extraEnv": [{"name": "NODE_NAME", "value": "n1"}]}), "NODE_NAME"),
        (json!({"extraVolumes": [{"name": "bpffs", "emptyDir": {}}]}), "bpffs"),
        (json!({"metrics": {"podMonitor": true}}), "metrics.enabled"),
        (alert("AnnouncerAgentDwon", json!({"enabled": false})), "AnnouncerAgentDwon"),
        (alert("AnnouncerAgentDown", json!({"for": "soon"})), "AnnouncerAgentDown/for"),
        (alert("AnnouncerAgentDown", json!({"expr": "absent(up)", "threshold": 1})), "AnnouncerAgentDown.threshold"),
    ] {
        let error = renderer.render(&values).err().with_context(|| format!("the chart accepts {values}"))?;
        ensure!(error.to_string().contains(named), "{values}: {error}");
    }
    // A key whose entries are all commented out is null.
    let image = json!({"repository": "localhost:5000/announcer"});
    renderer.render(&json!({"settings": null, "pools": null, "podLabels": null, "image": image})).map(drop)
}
