//! Tests in which Prometheus scrapes three agents, using the RBAC rules, alert rules and dashboard from `deploy`.

use std::{
    collections::BTreeSet,
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use crate::support::{
    bgp::{self, router::Router},
    cluster::{Cluster, SYSTEM, pool_address},
    kube::{
        Binaries, Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::{GATEWAY, Process, Shape, node_address, traffic::Held},
    pages::blocks::SCRAPE_CONFIG,
    runner::{Case, Scope, Suite},
    wait::{wait_for, wait_until},
};

const PORT: u16 = 7963;
/// A VIP outside the nodes' subnet.
const ROUTED_IP: &str = "198.51.100.7";
const FLAGS: &[&str] = &["--metrics-port", "7963", "--flows", "1024"];
/// Timeout for an alert to fire. The test removes the `for` clause from the alerting rule, so that clause adds no
/// delay.
const FIRES_WITHIN: Duration = Duration::from_secs(45);

pub(super) fn cases() -> Vec<Case> {
    let case = |name: &str, show: fn(&mut Monitored) -> anyhow::Result<()>| {
        Case::new(Suite::Ecosystem, name, move |scope: &mut Scope| show(Monitored::of(scope)?)).group("prometheus")
    };
    vec![
        case("promtool_accepts_metrics_alert_rules_and_scrape_config", checked).limit(120),
        case("metrics_endpoint_requires_authorized_token", closed).limit(60),
        case("every_dashboard_query_returns_data", dashboard).limit(90),
        case("every_alert_fires_and_resolves", alerts).limit(400),
    ]
}

struct Monitored {
    // Declared first, so that Prometheus stops before the lab is removed.
    prometheus: Process,
    token: String,
    cluster: Cluster,
}

impl Monitored {
    fn of(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        if Binaries::other("promtool").is_none() {
            bail!("promtool is not installed; run `cargo xtask test ecosystem` to fetch it");
        }
        scope.shared(Self::new)
    }

    fn new(scope: &Scope) -> anyhow::Result<Self> {
        let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 2 })?;
        cluster.flags = FLAGS;
        cluster.start()?;
        let access = manifests("metrics").display().to_string();
        cluster.control.kubectl_checked(&["apply", "--namespace", SYSTEM, "-k", &access])?;
        // The lab has no controller to populate the token Secret.
        let token = ["create", "token", "announcer-metrics", "--namespace", SYSTEM];
        let token = cluster.control.kubectl_checked(&token)?;
        let pods = cluster.add_pods(&[1, 2, 3])?;
        let vip = cluster.serve("web", &pods)?;
        cluster.wait_served(vip)?;
        let token = token.trim().to_owned();
        let prometheus = start(&cluster, &token)?;
        let monitored = Self { prometheus, token, cluster };
        let up = || Ok(monitored.query("sum(up{job=\"announcer\"})")?.pointer("/0/value/1") == Some(&"3".into()));
        wait_for("Prometheus scrapes three agents", FIRES_WITHIN, up)
            .with_context(|| format!("Prometheus log:\n{}", monitored.prometheus.log_end(10)))?;
        Ok(monitored)
    }

    /// Calls the Prometheus HTTP API and returns the `data` field.
    fn call_api(&self, path: &str, form: &[&str]) -> anyhow::Result<Value> {
        let mut command = self.cluster.lab.lan.command("curl");
        command.args(["--silent", "--max-time", "5", "--get"]);
        for field in form {
            command.args(["--data-urlencode", field]);
        }
        let output = command.arg(format!("http://127.0.0.1:9090/api/v1/{path}")).output()?;
        let answer: Value = serde_json::from_slice(&output.stdout).context("no valid response from Prometheus")?;
        ensure!(answer["status"] == "success", "{path} {form:?}: {answer}");
        Ok(answer["data"].clone())
    }

    fn query(&self, expression: &str) -> anyhow::Result<Value> {
        Ok(self.call_api("query", &[&format!("query={expression}")])?["result"].clone())
    }

    fn firing(&self) -> anyhow::Result<BTreeSet<String>> {
        let alerts = self.call_api("alerts", &[])?;
        let alerts = alerts["alerts"].as_array().context("no alerts")?;
        let firing = alerts.iter().filter(|alert| alert["state"] == "firing");
        Ok(firing.filter_map(|alert| Some(alert["labels"]["alertname"].as_str()?.to_owned())).collect())
    }

    /// Checks that the summary of a firing `alert` names `object`.
    fn ensure_summary_names(&self, alert: &str, object: &str) -> anyhow::Result<()> {
        wait_for(&format!("the summary of {alert} names {object}"), FIRES_WITHIN, || {
            let alerts = self.call_api("alerts", &[])?;
            let mut all = alerts["alerts"].as_array().into_iter().flatten();
            let names = |one: &Value| one["annotations"]["summary"].as_str().is_some_and(|text| text.contains(object));
            ensure!(all.any(|one| one["labels"]["alertname"] == alert && names(one)), "{alerts}");
            Ok(true)
        })
    }

    fn wait_fires(&self, alert: &str, fires: bool) -> anyhow::Result<()> {
        wait_for(&format!("alert {alert} fires: {fires}"), FIRES_WITHIN, || Ok(self.firing()?.contains(alert) == fires))
    }
}

fn manifests(part: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy/chart/manifests").join(part)
}

/// Returns the alert rules in the Prometheus rule file format.
fn rules() -> anyhow::Result<Value> {
    let text = fs::read_to_string(manifests("prometheus-operator").join("rules.yaml"))?;
    let object: Value = serde_saphyr::from_str(&text)?;
    Ok(object["spec"].clone())
}

fn start(cluster: &Cluster, token: &str) -> anyhow::Result<Process> {
    let directory = cluster.lab.run.directory().join("prometheus");
    fs::create_dir_all(&directory)?;
    let mut rules = rules()?;
    for rule in rules["groups"][0]["rules"].as_array_mut().context("no rules")? {
        rule.as_object_mut().context("a rule is not an object")?.remove("for");
    }
    fs::write(directory.join("rules.yaml"), rules.to_string())?;
    fs::write(directory.join("token"), token)?;
    let mut config: Value = serde_saphyr::from_str(&SCRAPE_CONFIG.text()?)?;
    config["global"] = json!({"scrape_interval": "1s", "evaluation_interval": "1s"});
    config["rule_files"] = json!(["rules.yaml"]);
    let job = &mut config["scrape_configs"][0];
    job["authorization"]["credentials_file"] = "token".into();
    // Debian's Prometheus lacks Kubernetes service discovery, and no pods run here, so use equivalent static targets.
    let discovery = job.as_object_mut().and_then(|job| job.remove("kubernetes_sd_configs"));
    ensure!(
        discovery == Some(json!([{"role": "pod", "namespaces": {"names": [SYSTEM]}}])),
        "unexpected kubernetes_sd_configs: {discovery:?}"
    );
    let target = |node| {
        let labels = json!({
            "__meta_kubernetes_pod_container_port_name": "metrics",
            "__meta_kubernetes_pod_node_name": format!("n{node}"),
        });
        json!({"targets": [format!("{}:{PORT}", node_address(node))], "labels": labels})
    };
    job["static_configs"] = (1..=3).map(target).collect();
    fs::write(directory.join("prometheus.yaml"), config.to_string())?;
    let mut command = cluster.lab.lan.command(Binaries::other("prometheus").context("prometheus is not installed")?);
    command.current_dir(&directory).args(["--config.file=prometheus.yaml", "--storage.tsdb.path=data"]);
    command.arg("--web.listen-address=127.0.0.1:9090");
    Process::start(cluster.lab.run, "prometheus", command)
}

fn checked(monitored: &mut Monitored) -> anyhow::Result<()> {
    let promtool = Binaries::other("promtool").context("promtool is not installed")?;
    let check = |what: &str, file: Option<&Path>, input: &str| {
        let mut command = std::process::Command::new(&promtool);
        command.args(["check", what]).args(file).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn()?;
        child.stdin.take().context("no input")?.write_all(input.as_bytes())?;
        let output = child.wait_with_output()?;
        let said = [output.stdout, output.stderr].concat();
        anyhow::Ok((output.status.success(), String::from_utf8_lossy(&said).into_owned()))
    };
    for agent in monitored.cluster.agents.values() {
        let (is_good, said) = check("metrics", None, &agent.metrics()?)?;
        ensure!(is_good && said.is_empty(), "{said}");
    }
    let file = monitored.cluster.lab.run.directory().join("rules.yaml");
    fs::write(&file, rules()?.to_string())?;
    let (is_good, said) = check("rules", Some(&file), "")?;
    ensure!(is_good && said.contains("SUCCESS"), "{said}");
    let file = monitored.cluster.lab.run.directory().join("prometheus/prometheus.yaml");
    let (is_good, said) = check("config", Some(&file), "")?;
    ensure!(is_good && said.contains("SUCCESS"), "{said}");
    Ok(())
}

fn closed(monitored: &mut Monitored) -> anyhow::Result<()> {
    let cluster = &monitored.cluster;
    cluster.control.kubectl_checked(&["create", "serviceaccount", "stranger"])?;
    let other = cluster.control.kubectl_checked(&["create", "token", "stranger"])?;
    for (token, code) in [("", "401"), ("guessed", "401"), (other.trim(), "403"), (&monitored.token, "200")] {
        for path in ["metrics", "healthz"] {
            let mut command = cluster.lab.client().command("curl");
            command.args(["--silent", "--insecure", "--output", "/dev/null", "--write-out", "%{http_code}"]);
            if !token.is_empty() {
                command.arg("--header").arg(format!("Authorization: Bearer {token}"));
            }
            let url = format!("https://{}:{PORT}/{path}", node_address(1));
            command.arg(url);
            let expected = if (path, code) == ("healthz", "200") { "404" } else { code };
            let answer = String::from_utf8(command.output()?.stdout)?;
            ensure!(answer == expected, "/{path} with token {token:?}: {answer}, not {expected}");
        }
    }
    Ok(())
}

fn dashboard(monitored: &mut Monitored) -> anyhow::Result<()> {
    let text = fs::read_to_string(manifests("prometheus-operator").join("dashboard.json"))?;
    let dashboard: Value = serde_json::from_str(&text)?;
    let panels = dashboard["panels"].as_array().context("no panels")?;
    // The BGP and health panels have data only with a session. It is down, which degrades the Service.
    let api = monitored.cluster.api();
    bgp::advertise(api, json!({"peerAddress": GATEWAY.to_string()}), json!({}))?;
    for panel in panels.iter().filter(|panel| panel["type"] != "row") {
        let target = &panel["targets"][0];
        let query = target["expr"].as_str().context("no query")?.replace("$__rate_interval", "10s");
        let series = wait_until(&format!("{query} returns data"), FIRES_WITHIN, || {
            Ok(monitored.query(&query)?.as_array().filter(|series| !series.is_empty()).cloned())
        })?;
        let legend = target["legendFormat"].as_str().context("no legend")?;
        let in_legend = legend.split("{{").filter_map(|part| Some(part.split_once("}}")?.0));
        let columns = panel["transformations"][0]["options"]["renameByName"].as_object();
        for label in in_legend.chain(columns.into_iter().flatten().map(|(label, _)| label.as_str())) {
            let has_label = |one: &Value| one["metric"][label].is_string();
            ensure!(label != "instance" && series.iter().all(has_label), "{query} shows {label}: {series:?}");
        }
        if query.contains("announcer_vip_service") {
            let is_web =
                |one: &Value| one["metric"]["service_namespace"] == NAMESPACE && one["metric"]["service"] == "web";
            ensure!(series.iter().any(is_web), "{query} does not name the Service: {series:?}");
        }
    }
    api.delete(Kind::BgpCluster, None, "lab")?;
    Ok(())
}

fn alerts(monitored: &mut Monitored) -> anyhow::Result<()> {
    wait_for("no alert fires", FIRES_WITHIN, || Ok(monitored.firing()?.is_empty()))?;
    let all = rules()?;
    let all = all["groups"][0]["rules"].as_array().context("no rules")?;
    let mut unshown: BTreeSet<&str> = all.iter().filter_map(|rule| rule["alert"].as_str()).collect();
    let mut fires = |monitored: &Monitored, alert: &'static str| {
        unshown.remove(alert);
        monitored.wait_fires(alert, true)
    };
    let asking = |name: &str, address: String| {
        let mut service = objects::service(name);
        service["metadata"]["annotations"] = json!({"lbipam.cilium.io/ips": address});
        service
    };

    let api = monitored.cluster.api();
    api.delete(Kind::Policy, None, "all")?;
    api.apply(&json!({"kind": "L2AnnouncementPolicy", "metadata": {"name": "none"}, "spec": {
        "loadBalancerIPs": true, "serviceSelector": {"matchLabels": {"none": "such"}}}}))?;
    fires(monitored, "AnnouncerAddressWithoutLeader")?;
    fires(monitored, "AnnouncerServiceUnreachable")?;
    // A VIP that is advertised over BGP needs no leader.
    let lab = &monitored.cluster.lab;
    let router = Router::frr(lab, &lab.lan, &bgp::frr("")?)?;
    bgp::advertise(api, json!({"peerAddress": GATEWAY.to_string()}), json!({}))?;
    monitored.wait_fires("AnnouncerAddressWithoutLeader", false)?;
    monitored.wait_fires("AnnouncerServiceUnreachable", false)?;
    monitored.wait_fires("AnnouncerBGPSessionDown", false)?;
    drop(router);
    fires(monitored, "AnnouncerBGPSessionDown")?;
    monitored.ensure_summary_names("AnnouncerBGPSessionDown", "n2")?;
    fires(monitored, "AnnouncerServiceUnreachable")?;
    let blamed = r#"announcer_service_unhealthy{service="web",health="unreachable",reason="BGPSessionDown"}"#;
    wait_for("an agent blames the BGP session", FIRES_WITHIN, || Ok(monitored.query(blamed)?.get(0).is_some()))?;
    fires(monitored, "AnnouncerAddressWithoutLeader")?;
    api.delete(Kind::BgpCluster, None, "lab")?;
    api.delete(Kind::Policy, None, "none")?;
    api.apply(&objects::policy("all"))?;
    monitored.wait_fires("AnnouncerAddressWithoutLeader", false)?;

    // An IP outside the nodes' subnet loses its BGP advertisement. announcer cannot see whether a static route remains.
    let router = Router::frr(lab, &lab.lan, &bgp::frr("")?)?;
    bgp::advertise(api, json!({"peerAddress": GATEWAY.to_string()}), json!({}))?;
    api.apply(&objects::pool("routed", json!([{"start": ROUTED_IP}])))?;
    api.apply(&objects::slice("gateway", &[(&monitored.cluster.pods[0], State::Ready)]))?;
    api.apply(&asking("gateway", ROUTED_IP.to_owned()))?;
    wait_for("the router has the gateway's route", FIRES_WITHIN, || {
        Ok(lab.lan.text(&format!("ip route show {ROUTED_IP}"))?.contains("bgp"))
    })?;
    let healthy = r#"announcer_vip_service{service="gateway"} unless on (service) announcer_service_unhealthy"#;
    wait_for("the gateway is healthy", FIRES_WITHIN, || Ok(monitored.query(healthy)?.get(0).is_some()))?;
    wait_for("no alert fires", FIRES_WITHIN, || Ok(monitored.firing()?.is_empty()))?;
    api.delete(Kind::BgpCluster, None, "lab")?;
    fires(monitored, "AnnouncerServiceHealthUnknown")?;
    monitored.ensure_summary_names("AnnouncerServiceHealthUnknown", "gateway")?;
    api.delete(Kind::Service, Some(NAMESPACE), "gateway")?;
    monitored.wait_fires("AnnouncerServiceHealthUnknown", false)?;
    drop(router);

    api.apply(&asking("waits", "192.0.2.1".to_owned()))?;
    fires(monitored, "AnnouncerServiceWithoutAddress")?;
    let last = pool_address(40).to_string();
    api.apply(&objects::pool("small", json!([{"start": last}])))?;
    api.apply(&asking("last", last))?;
    fires(monitored, "AnnouncerPoolNearlyExhausted")?;
    api.delete(Kind::Service, Some(NAMESPACE), "waits")?;
    // The pool is still full, and its Service is idle.
    wait_for("no alert fires", FIRES_WITHIN, || Ok(monitored.firing()?.is_empty()))?;
    api.delete(Kind::Service, Some(NAMESPACE), "last")?;

    let (taken, host) = (pool_address(20).to_string(), &monitored.cluster.lab.clients[1]);
    host.ip(&[format!("addr add {taken}/32 dev eth0")])?;
    api.apply(&asking("contested", taken.clone()))?;
    fires(monitored, "AnnouncerAddressConflict")?;
    host.ip(&[format!("addr del {taken}/32 dev eth0")])?;
    monitored.wait_fires("AnnouncerAddressConflict", false)?;
    api.delete(Kind::Service, Some(NAMESPACE), "contested")?;

    // Flows are stored on the backend node.
    let vip = monitored.cluster.serve("full", &[0])?;
    monitored.cluster.wait_served(vip)?;
    let held = Held::open_idle(monitored.cluster.lab.client(), (vip, 80).into(), 900)?;
    fires(monitored, "AnnouncerTableNearlyFull")?;
    monitored.ensure_summary_names("AnnouncerTableNearlyFull", "n1")?;
    held.finish()?;
    monitored.wait_fires("AnnouncerTableNearlyFull", false)?;

    let lab = &monitored.cluster.lab;
    lab.set_cable(lab.node(3), false)?;
    fires(monitored, "AnnouncerAgentDown")?;
    monitored.ensure_summary_names("AnnouncerAgentDown", "n3")?;
    fires(monitored, "AnnouncerProblem")?;
    let cordon =
        |is_cordoned: bool| api.merge(Kind::Node, (None, "n3"), json!({"spec": {"unschedulable": is_cordoned}}), false);
    cordon(true)?;
    monitored.wait_fires("AnnouncerAgentDown", false)?;
    monitored.wait_fires("AnnouncerProblem", false)?;
    lab.set_cable(lab.node(3), true)?;
    cordon(false)?;
    ensure!(unshown.is_empty(), "this test does not trigger {unshown:?}");
    wait_for("no alert fires", FIRES_WITHIN, || Ok(monitored.firing()?.is_empty()))
}
