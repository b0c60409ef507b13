//! Tests `kubectl announcer ui` in headless Chromium, with real agents.

use std::{net::Ipv4Addr, path::Path, time::Duration};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use super::browser::Browser;
use crate::support::{
    bgp::{self, router::Router},
    cluster::{Carrier, Cluster, Plugin},
    kube::{
        Binaries, Kind,
        objects::{self, State},
    },
    lab::{GATEWAY, Process, Shape, traffic::Prober},
    runner::{Case, Scope, Suite},
    shared_cluster::FETCH_TIMEOUT,
    wait::{wait_for, wait_until},
};

/// Names the PNG file to which the healthy case writes a screenshot, relative to the repository.
const SCREENSHOT_VARIABLE: &str = "ANNOUNCER_SCREENSHOT";
/// An XSS payload for an annotation that a finding quotes.
const MARKUP: &str = "<img id=injected>";
/// The Services of a large home cluster, by namespace. The first ones get traffic.
const SERVICES: [(&str, &str); 8] = [
    ("media", "jellyfin immich-server plex qbittorrent-bittorrent navidrome"),
    ("envoy-gateway-system", "envoy-network-external-b1d9befd envoy-network-internal-f0b82637"),
    ("network", "pihole-dns-tcp pihole-dns-udp k8s-gateway unifi-controller wireguard smtp-relay"),
    ("home-automation", "home-assistant mosquitto zigbee2mqtt frigate-rtsp esphome music-assistant"),
    ("observability", "kube-prometheus-stack-prometheus grafana vector-aggregator-syslog"),
    ("database", "postgres17-rw dragonfly emqx-listeners"),
    ("games", "minecraft-survival valheim"),
    ("storage", "minio syncthing-discovery forgejo-ssh"),
];

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Ecosystem, "dashboard_shows_healthy_services_traffic_and_failover", healthy).limit(480),
        Case::new(Suite::Ecosystem, "dashboard_shows_lost_bgp_session_and_findings_as_text", degraded).limit(240),
        Case::new(Suite::Ecosystem, "dashboard_of_empty_cluster_turns_unknown_without_plugin", empty).limit(240),
    ]
}

/// Starts the dashboard, and opens it in a browser.
fn open(scope: &Scope, cluster: &Cluster, plugin: &Plugin) -> anyhow::Result<(Process, Browser)> {
    let Some(chromium) = Binaries::other("chromium-headless-shell") else {
        bail!("chromium-headless-shell is not installed; run `cargo xtask test ecosystem` to fetch it");
    };
    let ui = Process::start(scope.run, "ui", plugin.command(&["ui", "0"])?)?;
    let url = wait_until("the plugin prints its URL", Duration::from_secs(30), || {
        let log = ui.log();
        let url = log.split_whitespace().find(|word| word.starts_with("http://"));
        Ok(Some(url.with_context(|| log.clone())?.to_owned()))
    })?;
    Ok((ui, Browser::open(&chromium, &cluster.lab.lan, &scope.run.directory().join("chromium"), &url)?))
}

fn ensure_fits_phone(browser: &mut Browser) -> anyhow::Result<()> {
    browser.emulate((375, 800), "light")?;
    let overflows = browser.evaluate("document.documentElement.scrollWidth > innerWidth")?;
    ensure!(overflows == false, "the page is wider than a phone");
    ensure_text_fits(browser)
}

/// Checks that no name extends beyond its table cell or its box in the picture.
fn ensure_text_fits(browser: &mut Browser) -> anyhow::Result<()> {
    let overflowing = browser.evaluate(
        "[...document.querySelectorAll('[data-service] th button, .box text')].filter(text => {
            const frame = text.closest('th') ?? text.parentNode.querySelector('rect');
            return text.getBoundingClientRect().right > frame.getBoundingClientRect().right + 1;
        }).map(text => text.textContent)",
    )?;
    ensure!(overflowing == json!([]), "these names overflow: {overflowing}");
    Ok(())
}

/// Creates [`SERVICES`] with pods that are named as a Deployment's, and returns their IPs.
fn serve_home_cluster(cluster: &Cluster) -> anyhow::Result<Vec<Ipv4Addr>> {
    let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
    let services = SERVICES.iter().flat_map(|(namespace, names)| names.split(' ').map(move |name| (*namespace, name)));
    for (namespace, name) in services.clone() {
        cluster.api().apply(&json!({"kind": "Namespace", "metadata": {"name": namespace}}))?;
        let mut slice = objects::slice(name, &pods);
        for (index, end) in ["x7k2p", "m4qzt", "b9wfn"].into_iter().enumerate() {
            slice["endpoints"][index]["targetRef"] =
                json!({"kind": "Pod", "namespace": namespace, "name": format!("{name}-7d9c8b6f54-{end}")});
        }
        for mut object in [objects::service(name), slice] {
            object["metadata"]["namespace"] = json!(namespace);
            cluster.api().apply(&object)?;
        }
    }
    let address = |(namespace, name)| {
        wait_until("the Service has an IP", Duration::from_secs(60), || {
            let service = cluster.api().get(Kind::Service, Some(namespace), name)?.unwrap_or_default();
            Ok(service["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().map(str::parse).transpose()?)
        })
    };
    services.map(address).collect()
}

fn failover_records(cluster: &Cluster, vips: &[Ipv4Addr]) -> anyhow::Result<Value> {
    let record = |lease: Value| lease["metadata"]["annotations"]["announcer.dev/failover"].clone();
    vips.iter().map(|vip| Ok(cluster.lease(*vip)?.map(record))).collect()
}

fn ensure_fits_terminal(plugin: &Plugin) -> anyhow::Result<()> {
    for command in ["services", "vips", "top"] {
        let text = String::from_utf8(plugin.command(&[command])?.env("COLUMNS", "80").output()?.stdout)?;
        let mut rows = text.lines().take_while(|line| !line.is_empty());
        let fits = rows.all(|row| row.chars().count() <= 80 && !row.starts_with(' '));
        ensure!(fits && text.contains("external-b1d9befd"), "{command} at 80 columns:\n{text}");
    }
    Ok(())
}

fn ensure_selected_row_stays(browser: &mut Browser, namespace: &str, name: &str) -> anyhow::Result<()> {
    let moved = browser.evaluate(&format!(
        "{{ const row = document.querySelector('[data-service=\"{namespace}/{name}\"]');
            row.scrollIntoView({{block: 'center'}});
            const before = row.getBoundingClientRect().top;
            row.click();
            Math.abs(row.getBoundingClientRect().top - before) }}"
    ))?;
    ensure!(moved.as_f64().is_some_and(|pixels| pixels < 2.0), "the selected row moved by {moved} pixels");
    browser.wait(".selected .command code", &format!("kubectl announcer explain svc/{name} -n {namespace}"))?;
    browser.wait("#path text", "-x7k2p")
}

fn healthy(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape::default())?;
    cluster.add_pods(&[1, 2, 3])?;
    let (vips, mut clients) = (serve_home_cluster(&cluster)?, Vec::new());
    for (&vip, pace) in vips.iter().zip([20, 60, 130, 400]) {
        cluster.wait_served(vip)?;
        clients.push(Prober::start(cluster.lab.client(), (vip, 80).into(), Duration::from_millis(pace), FETCH_TIMEOUT));
    }
    let failed = cluster.leader(vips[0])?;
    cluster.power_off(&failed, Carrier::Kept)?;
    wait_for("all VIPs fail over", Duration::from_secs(30), || {
        vips.iter().try_fold(true, |have_moved, vip| Ok(have_moved && cluster.leader(*vip)? != failed))
    })?;
    let recorded = failover_records(&cluster, &vips)?;
    cluster.power_on(&failed)?;
    cluster.wait_agents()?;
    // Deleting the Events has the same effect as their expiry.
    let deleted = cluster.control.kubectl_checked(&["delete", "events", "-A", "-l", "announcer.dev/kind=failover"])?;
    ensure!(deleted.contains("jellyfin"), "no Event records the failover: {deleted}");

    let plugin = Plugin::new(&cluster)?;
    ensure_fits_terminal(&plugin)?;
    let (_ui, mut browser) = open(scope, &cluster, &plugin)?;
    browser.wait("[data-overall=healthy]", "")?;
    let kept = failover_records(&cluster, &vips)?;
    ensure!(kept == recorded, "rebalancing after the reboot replaced {recorded} with {kept}");
    let row = ".selected [data-service='media/jellyfin'][data-health=healthy]";
    browser.wait(row, &vips[0].to_string())?;
    browser.wait(&format!("{row} .leader"), &cluster.leader(vips[0])?)?;
    browser.wait(&format!("{row} .endpoints"), "3/3")?;
    browser.wait(&format!("{row} [data-bytes]:not([data-bytes='0'])"), "")?;
    browser.wait("[data-pool=lan][data-used='30']", "")?;
    browser.wait(&format!("[data-failover=leader_dead][data-from={failed}]:not([data-micros='0'])"), "")?;
    browser.wait(&format!("[data-last-failover='{}']", vips[0]), &format!("{failed} →"))?;
    let height = |name| format!("document.querySelector('[data-service$={name}] .area').getBBox().height");
    let is_to_scale = browser.evaluate(&format!("{} > 3 * {}", height("jellyfin"), height("bittorrent")))?;
    ensure!(is_to_scale == true, "a twentieth of the traffic has a graph of similar height");
    if let Some(file) = std::env::var_os(SCREENSHOT_VARIABLE) {
        // A graph's path has one segment for each sample.
        wait_for("the graph has ten samples", Duration::from_secs(60), || {
            Ok(browser.evaluate("document.querySelector('#totals .line').getAttribute('d').split('L').length > 9")?
                == true)
        })?;
        browser.emulate((1280, 880), "dark")?;
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
        browser.screenshot(&path, "[data-service]")?;
        crate::support::sudo_user::transfer(&path)?;
    }
    ensure_selected_row_stays(&mut browser, "home-automation", "home-assistant")?;
    ensure_text_fits(&mut browser)?;
    ensure_fits_phone(&mut browser)?;
    ensure_selected_row_stays(&mut browser, "observability", "kube-prometheus-stack-prometheus")?;
    ensure_text_fits(&mut browser)?;
    clients.into_iter().try_for_each(|client| client.finish().map(drop))?;

    // The Node and the endpoints stay Ready in Kubernetes.
    cluster.power_off("n1", Carrier::Kept)?;
    browser.wait("#path .box.unreachable", "-x7k2p")?;
    browser.wait(".selected .endpoints", "2/3")?;
    browser.wait("[data-finding=NodeDown] p code", "kubectl")
}

fn degraded(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    let pods = cluster.add_pods(&[1])?;
    cluster.wait_served(cluster.serve("web", &pods)?)?;
    let router = Router::frr(&cluster.lab, &cluster.lab.lan, &bgp::frr("")?)?;
    bgp::advertise(cluster.api(), json!({"peerAddress": GATEWAY.to_string()}), json!({}))?;
    let plugin = Plugin::new(&cluster)?;
    let (_ui, mut browser) = open(scope, &cluster, &plugin)?;
    let sessions = |browser: &mut Browser, health: &str, state: &str| {
        for node in ["n1", "n2"] {
            browser.wait(&format!("[data-session='{GATEWAY}'][data-health={health}]"), node)?;
            let listed = plugin.json(&["bgp", "--node", node])?;
            ensure!(listed["items"][0]["node"] == node && listed["items"][0]["state"] == state, "{listed}");
        }
        Ok(())
    };
    sessions(&mut browser, "healthy", "established")?;
    browser.wait("[data-overall=healthy]", "")?;
    browser.wait("[data-dependent='1']", "1 of 1")?;
    browser.wait("#path", "BGP next hop")?;
    browser.wait("[data-session]", "1 route · up")?;

    // Clients on the LAN can still reach the Service through its leader.
    drop(router);
    sessions(&mut browser, "unreachable", "down")?;
    browser.wait("[data-overall=degraded]", "")?;
    browser.wait("[data-service='default/web'][data-health=degraded]", "")?;
    browser.wait("[data-finding=BGPSessionDown]", "default/web")?;
    ensure_fits_phone(&mut browser)?;

    let mut service = objects::service("many-ports");
    let port = |port: u16| json!({"name": format!("p{port}"), "port": port});
    service["spec"]["ports"] = (10_001..=10_005).map(port).collect();
    cluster.api().apply(&service)?;
    browser.wait("[data-service='default/many-ports']", "10001/TCP")?;
    ensure_fits_phone(&mut browser)?;

    let mut service = objects::service("markup");
    service["metadata"]["annotations"] = json!({"announcer.dev/ips": MARKUP});
    cluster.api().apply(&service)?;
    browser.wait("[data-service='default/markup'][data-health=unreachable]", "")?;
    browser.wait("[data-overall=unreachable]", "")?;
    browser.wait("[data-finding]", MARKUP)?;
    ensure!(browser.evaluate("!document.getElementById('injected')")? == true, "an annotation became an element");
    Ok(())
}

fn empty(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let mut plugin = Plugin::new(&cluster)?;
    let viewers = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/viewers");
    let (role, account) = ("announcer-viewer", "--serviceaccount=default:viewer");
    for arguments in [
        &["apply", "-k", viewers][..],
        &["create", "serviceaccount", "viewer", "-n", "default"],
        &["create", "clusterrolebinding", "viewer", "--clusterrole", role, account],
        &["create", "rolebinding", "viewer", "-n", crate::support::cluster::SYSTEM, "--role", role, account],
    ] {
        cluster.control.kubectl_checked(arguments)?;
    }
    plugin.kubeconfig = cluster.control.kubeconfig_of(("default", "viewer"), "viewer")?;
    let (mut ui, mut browser) = open(scope, &cluster, &plugin)?;
    browser.wait("[data-overall=healthy]", "")?;
    browser.wait("#services .note", "type: LoadBalancer")?;
    browser.wait("[data-node][data-health=healthy]", &cluster.lab.nodes[0].name)?;
    browser.wait("[data-traffic=forbidden]", "pods/exec")?;
    ui.kill();
    browser.wait("[data-overall=unknown]", "")?;
    browser.wait("[data-node][data-health=unknown]", "")
}
