//! Installs, upgrades and uninstalls the Helm chart.

mod rendering;
mod settings;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Output,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use self::rendering::Renderer;
use crate::support::{
    cluster::{Cluster, SYSTEM, pool_address},
    kube::{Binaries, Kind, objects},
    lab::Shape,
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const RELEASE: &str = "announcer";
/// The labels that describe a Helm release, which `deploy/base` does not have.
const HELM_LABELS: [&str; 3] = ["app.kubernetes.io/instance", "app.kubernetes.io/managed-by", "helm.sh/chart"];

pub(super) fn cases() -> Vec<Case> {
    let case = |name: &str, show: fn(&mut Cluster) -> anyhow::Result<()>| {
        Case::new(Suite::Ecosystem, name, move |scope: &mut Scope| show(cluster(scope)?)).group("chart").limit(120)
    };
    let rendered = |name: &str, show: fn(&Renderer) -> anyhow::Result<()>| {
        Case::new(Suite::Ecosystem, name, move |_: &mut Scope| show(&Renderer::new()?)).limit(120)
    };
    vec![
        case("chart_renders_same_objects_as_kustomize_base", same_as_base),
        case("api_server_accepts_fully_configured_chart_without_warnings", every_value),
        case("chart_pod_monitor_and_rules_match_agent_pods", monitored),
        case("chart_notes_name_daemonset_and_warn_about_missing_objects", notes),
        rendered("chart_rejects_and_names_invalid_values", rendering::invalid_values),
        rendered("chart_accepts_same_settings_as_agent", settings::same_as_agent),
        rendered("chart_name_overrides_keep_references_and_selector", rendering::name_overrides),
        rendered("chart_applies_admission_policies_to_release_namespace", rendering::other_namespace),
        rendered("chart_adds_common_labels_and_annotations_to_every_object", rendering::labels),
        rendered("chart_tunes_and_disables_individual_alerts", rendering::alerts),
        rendered("chart_provides_dashboard_to_sidecar_or_grafana_operator", rendering::dashboards),
        rendered("flux_substitution_leaves_rendered_chart_unchanged", rendering::substituted),
        rendered("chart_renders_as_conditional_subchart", rendering::umbrella),
        Case::new(Suite::Ecosystem, "helm_upgrade_updates_crds_and_uninstall_keeps_unmanaged_pools", release_lifecycle)
            .limit(180),
    ]
}

fn chart_directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/chart")
}

fn cluster(scope: &mut Scope) -> anyhow::Result<&mut Cluster> {
    if Binaries::other("helm").is_none() {
        bail!("helm is not installed; run `cargo xtask test ecosystem` to fetch it");
    }
    scope.shared(|scope| Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 }))
}

/// Runs `helm <arguments> --namespace announcer-system` with these values.
fn helm(cluster: &Cluster, arguments: &[&str], values: &Value) -> anyhow::Result<Output> {
    let helm = Binaries::other("helm").context("helm is not installed")?;
    let directory = cluster.lab.run.directory();
    let file = directory.join("values.json");
    fs::write(&file, values.to_string())?;
    let mut command = cluster.lab.lan.command(helm);
    command.env("KUBECONFIG", &cluster.control.kubeconfig).env("HOME", directory).args(arguments);
    if arguments[0] != "uninstall" {
        command.arg(chart_directory()).arg("--values").arg(file);
    }
    command.args(["--namespace", SYSTEM]).output().context("running helm")
}

fn helm_checked(cluster: &Cluster, arguments: &[&str], values: &Value) -> anyhow::Result<String> {
    let output = helm(cluster, arguments, values)?;
    ensure!(output.status.success(), "helm {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// Parses a YAML stream with kubectl and returns its objects by kind and name.
fn objects_of(cluster: &Cluster, yaml: &str) -> anyhow::Result<BTreeMap<String, Value>> {
    let file = cluster.lab.run.directory().join("objects.yaml");
    fs::write(&file, yaml)?;
    let file = file.display().to_string();
    let read = cluster.control.kubectl_checked(&["create", "--dry-run=client", "-o", "json", "-f", &file])?;
    let name = |object: &Value| format!("{}/{}", object["kind"], object["metadata"]["name"]).replace('"', "");
    // kubectl prints concatenated objects, not a List.
    let objects = serde_json::Deserializer::from_str(&read).into_iter::<Value>();
    objects.map(|object| object.map(|object| (name(&object), object)).context("reading kubectl's JSON")).collect()
}

fn same_as_base(cluster: &mut Cluster) -> anyhow::Result<()> {
    let base = Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/base").display().to_string();
    let mut base = objects_of(cluster, &cluster.control.kubectl_checked(&["kustomize", &base])?)?;
    let template = ["template", RELEASE, "--include-crds", "--kube-version=1.34"];
    let mut chart = objects_of(cluster, &helm_checked(cluster, &template, &json!({}))?)?;
    // The chart has no Namespace, because Helm needs it to exist before the release.
    base.remove(&format!("Namespace/{SYSTEM}")).context("the base has no namespace")?;
    ensure!(base.keys().eq(chart.keys()), "the base has {:?}, the chart {:?}", base.keys(), chart.keys());
    for (name, object) in &mut chart {
        let expected = &mut base.get_mut(name).context("the key sets are equal")?;
        if object["kind"] == "CustomResourceDefinition" {
            // Ignore the ownership metadata.
            object["metadata"] = expected["metadata"].clone();
        }
        for pointer in ["/metadata/labels", "/spec/template/metadata/labels"] {
            if let Some(labels) = object.pointer_mut(pointer).and_then(Value::as_object_mut) {
                labels.retain(|key, _| !HELM_LABELS.contains(&key.as_str()));
            }
        }
        ensure!(object == *expected, "{name} is\n{object:#}\nin the chart, and\n{expected:#}\nin the base");
    }
    Ok(())
}

fn every_value(cluster: &mut Cluster) -> anyhow::Result<()> {
    let digest = format!("sha256:{}", "0".repeat(64));
    let instance = json!({"name": "home", "localASN": 4_200_000_000_u32, "peers": [{"name": "router", "peerAddress": "10.0.0.1"}]});
    let bgp = json!({
        "clusterConfigs": {"home": {"bgpInstances": [instance]}},
        "peerConfigs": {"router": {"bfd": {"enabled": true}}},
        "advertisements": {"all": {"labels": {"advertise": "bgp"}, "advertisements": [{"advertisementType": "Service"}]}},
        "existingSecret": "passwords",
    });
    let mut values = json!({
        "image": {"repository": "registry.home.arpa/announcer", "tag": "next", "digest": digest, "pullPolicy": "Always"},
        "imagePullSecrets": [{"name": "registry"}],
        "pools": {"lan": {"blocks": [{"cidr": "10.25.150.192/27"}], "priority": 10}},
        "policies": {"lan": {"loadBalancerIPs": true, "interfaces": ["eth0"]}},
        "settings": {
            "interface": ["eth0", "bond[0-9]+"], "attach-mode": "native", "bpffs": "/sys/fs/bpf/other",
            "run-dir": "/run/other", "listen": "0.0.0.0:9000", "peer-port": 7000, "datapath-timeout": "5m",
            "classless": false,
            "classes": ["io.cilium/l2-announcer"], "unserved-ports": "drop", "conflict-detection": "no", "reply": "leader",
            "flows": 16_777_216, "log-format": "json", "log": "debug",
        },
        "k8sServiceHost": "localhost", "k8sServicePort": 7445,
        "peerKey": {"existingSecret": "sealed"},
        "metrics": {"enabled": true, "port": 9100, "podMonitor": false, "rules": false, "dashboard": true, "labels": {"a": "b"}},
        "crds": {"upgrade": false},
        "keepPools": true, "maxUnavailable": "10%", "priorityClassName": "system-cluster-critical",
        "nodeSelector": {"kubernetes.io/arch": "amd64"}, "tolerations": [], "podAnnotations": {"a": "b"},
        "affinity": {"nodeAffinity": {}},
        "resources": {"limits": {"memory": "1Gi"}},
    });
    values["bgp"] = bgp;
    values["extraEnv"] = json!([{"name": "TZ", "value": "UTC"}]);
    values["extraEnvFrom"] = json!([{"configMapRef": {"name": "proxy"}}]);
    values["extraVolumes"] = json!([{"name": "scratch", "emptyDir": {}}]);
    values["extraVolumeMounts"] = json!([{"name": "scratch", "mountPath": "/scratch"}]);
    let rendered = helm_checked(cluster, &["template", RELEASE, "--kube-version=1.34"], &values)?;
    let objects = objects_of(cluster, &rendered)?;
    let file = cluster.lab.run.directory().join("objects.yaml").display().to_string();
    let taken =
        cluster.control.kubectl(&["apply", "--server-side", "--force-conflicts", "--dry-run=server", "-f", &file])?;
    let errors = String::from_utf8_lossy(&taken.stderr);
    ensure!(taken.status.success() && errors.is_empty(), "the API server returned: {errors}");

    let advertisement = &objects["BGPRouteAdvertisement/all"];
    ensure!(advertisement["metadata"]["labels"]["advertise"] == "bgp", "{advertisement:#}");
    ensure!(objects["BGPClusterConfig/home"]["spec"] == values["bgp"]["clusterConfigs"]["home"]);
    ensure!(objects["BGPPeerConfig/router"]["spec"] == values["bgp"]["peerConfigs"]["router"]);

    let pod = &objects["DaemonSet/announcer"]["spec"]["template"]["spec"];
    let agent = &pod["containers"][0];
    ensure!(agent["image"] == format!("registry.home.arpa/announcer:next@{digest}"), "{agent:#}");
    // Setting a limit keeps the default requests.
    ensure!(agent["resources"]["requests"]["cpu"] == "100m" && agent["resources"]["limits"]["memory"] == "1Gi");
    let last = |list: &Value| list.as_array().and_then(|list| list.last().cloned()).unwrap_or_default();
    ensure!(last(&pod["volumes"]) == values["extraVolumes"][0], "{pod:#}");
    ensure!(last(&agent["volumeMounts"]) == values["extraVolumeMounts"][0], "{agent:#}");
    ensure!(agent["envFrom"] == values["extraEnvFrom"], "{agent:#}");
    ensure!(pod["volumes"].to_string().contains(r#""secretName":"passwords""#), "{pod:#}");
    let variables = agent["env"].as_array().context("the container has no env")?;
    let value = |name: &str| variables.iter().find(|variable| variable["name"] == name).map(|found| &found["value"]);
    for (name, expected) in [
        ("ANNOUNCER_INTERFACE", "eth0,bond[0-9]+"),
        ("ANNOUNCER_PEER_PORT", "7000"),
        ("ANNOUNCER_BPFFS", "/bpf/other"),
        ("ANNOUNCER_LISTEN", "0.0.0.0:9000"),
        ("ANNOUNCER_METRICS_PORT", "9100"),
        ("ANNOUNCER_CLASSLESS", "no"),
        ("ANNOUNCER_FLOWS", "16777216"),
        ("ANNOUNCER_LOG", "debug"),
        ("TZ", "UTC"),
        ("KUBERNETES_SERVICE_HOST", "localhost"),
        ("KUBERNETES_SERVICE_PORT", "7445"),
    ] {
        ensure!(value(name) == Some(&expected.into()), "{name} is {:?}, not {expected}", value(name));
    }
    // With an existing Secret, agents must neither generate a key nor have permission to.
    ensure!(value("ANNOUNCER_PEER_KEY_SECRET").is_none(), "{variables:?}");
    ensure!(!objects["Role/announcer"].to_string().contains("secrets"), "{:#}", objects["Role/announcer"]);
    Ok(())
}

/// Checks the chart's monitoring objects. They are only parsed, not applied, because the cluster has no Prometheus
/// Operator CRDs.
fn monitored(cluster: &mut Cluster) -> anyhow::Result<()> {
    let values =
        json!({"metrics": {"enabled": true, "podMonitor": true, "rules": true, "labels": {"release": "stack"}}});
    let rendered = helm_checked(cluster, &["template", RELEASE, "--kube-version=1.34"], &values)?;
    let objects = rendered.split("\n---\n").map(serde_saphyr::from_str).collect::<Result<Vec<Value>, _>>()?;
    let of = |kind: &str| objects.iter().find(|object| object["kind"] == kind).with_context(|| format!("no {kind}"));
    let (monitor, rules, secret) = (of("PodMonitor")?, of("PrometheusRule")?, of("Secret")?);
    for metadata in [&monitor["metadata"], &rules["metadata"]] {
        ensure!(metadata["namespace"] == SYSTEM && metadata["labels"]["release"] == "stack", "{metadata:#}");
    }
    // Prometheus templates use Helm's syntax and must be rendered unchanged.
    let source: Value =
        serde_saphyr::from_str(include_str!("../../../deploy/chart/manifests/prometheus-operator/rules.yaml"))?;
    ensure!(rules["spec"] == source["spec"], "{rules:#}");

    let pod = &of("DaemonSet")?["spec"]["template"];
    let selector = monitor["spec"]["selector"]["matchLabels"].as_object().context("the PodMonitor selects nothing")?;
    ensure!(selector.iter().all(|(key, value)| pod["metadata"]["labels"][key] == *value), "{selector:?}: {pod:#}");
    let endpoint = &monitor["spec"]["podMetricsEndpoints"][0];
    let mut ports = pod["spec"]["containers"][0]["ports"].as_array().into_iter().flatten();
    ensure!(ports.any(|port| port["name"] == endpoint["port"] && port["containerPort"] == 7963), "{pod:#}");
    let token = &secret["metadata"];
    ensure!(
        token["name"] == endpoint["authorization"]["credentials"]["name"] && token["namespace"] == SYSTEM,
        "{secret:#}"
    );
    Ok(())
}

fn notes(cluster: &mut Cluster) -> anyhow::Result<()> {
    let notes = |values: &Value| {
        let output = helm_checked(cluster, &["install", RELEASE, "--dry-run=client", "--take-ownership"], values)?;
        anyhow::Ok(output.split_once("\nNOTES:\n").context("helm printed no notes")?.1.to_owned())
    };
    let incomplete = notes(&json!({"fullnameOverride": "lb", "bgp": {"clusterConfigs": {"home": {}}}}))?;
    let complete = notes(&json!({"image": {"repository": "registry.home.arpa/announcer"}, "pools": {"lan": {}}}))?;
    ensure!(incomplete.contains(&format!("-n {SYSTEM} rollout status ds/lb\n")), "{incomplete}");
    for value in ["image.repository", "`pools`", "bgp.advertisements"] {
        ensure!(incomplete.contains(value) && !complete.contains(value), "{value}:\n{incomplete}\n{complete}");
    }
    let values =
        json!({"image": {"tag": "v1"}, "imagePullSecrets": [{"name": "pull"}], "settings": {"run-dir": "/run/lb"}});
    let custom = notes(&values)?;
    ensure!(custom.contains("cleanup --image announcer:v1 --pull-secret pull --run-dir /run/lb\n"), "{custom}");
    Ok(())
}

fn release_lifecycle(scope: &mut Scope) -> anyhow::Result<()> {
    if Binaries::other("helm").is_none() {
        bail!("helm is not installed; run `cargo xtask test ecosystem` to fetch it");
    }
    let mut cluster = Cluster::bare(scope.run, Shape { nodes: 1, clients: 1 })?;
    let values = json!({
        "pools": {"lan": {"blocks": [{"start": pool_address(0).to_string()}]}},
        "policies": {"lan": {"loadBalancerIPs": true}},
    });
    helm_checked(&cluster, &["install", RELEASE, "--create-namespace"], &values)?;
    cluster.start_agent(1, &[])?;
    cluster.wait_agents()?;
    let pods = cluster.add_pods(&[1])?;
    let vip = cluster.serve("web", &pods)?;
    cluster.wait_served(vip)?;

    // Simulate the CRD of an earlier version by removing a field.
    let crd = "customresourcedefinition/loadbalancerippools.announcer.dev";
    let field = "/spec/versions/0/schema/openAPIV3Schema/properties/spec/properties/priority";
    let older = json!([{"op": "remove", "path": field}]).to_string();
    cluster.control.kubectl_checked(&["patch", crd, "--type=json", "-p", &older])?;
    helm_checked(&cluster, &["upgrade", RELEASE], &values)?;
    let now: Value = serde_json::from_str(&cluster.control.kubectl_checked(&["get", crd, "-o", "json"])?)?;
    ensure!(now.pointer(field).is_some(), "the upgrade did not update the CRD");

    let versions = || {
        let columns = "jsonpath={range .items[*]}{.kind}/{.metadata.name}={.metadata.resourceVersion} {end}";
        let kinds = "crd,clusterrole,clusterrolebinding,role,rolebinding,serviceaccount,daemonset,anpool,anpolicy";
        cluster.control.kubectl_checked(&["get", kinds, "-n", SYSTEM, "-o", columns])
    };
    wait_for("a repeated upgrade changes nothing", Duration::from_secs(30), || {
        let before = versions()?;
        helm_checked(&cluster, &["upgrade", RELEASE], &values)?;
        Ok(versions()? == before)
    })?;

    cluster.api().apply(&objects::pool("by-hand", json!([{"start": pool_address(1).to_string()}])))?;
    helm_checked(&cluster, &["uninstall", RELEASE], &json!({}))?;
    let left = cluster.api().list(Kind::Pool, None)?;
    let left: Vec<_> = left.iter().map(|pool| &pool["metadata"]["name"]).collect();
    ensure!(left == ["by-hand"], "unexpected pools after uninstall: {left:?}");
    Ok(())
}
