//! Tests the agent's status page in headless Chromium.

use std::{path::Path, time::Duration};

use anyhow::{Context, ensure};
use serde_json::json;

use crate::{
    cases::shared_cluster::{FETCH_TIMEOUT, Served},
    cluster::Cluster,
    kube::{
        Binaries, Kind,
        objects::{self, NAMESPACE},
    },
    lab::{Namespace, Shape, traffic::Prober},
    runner::{Case, Scope, Suite, skip},
    wait::wait_until,
};

pub(super) fn cases() -> Vec<Case> {
    let name = "status_page_shows_leader_and_traffic_and_escapes_html";
    vec![Case::new(Suite::Ecosystem, name, opened).limit(120)]
}

const PAGE: &str = "http://localhost:7962/";
/// An XSS payload for an annotation that the status page displays.
const MARKUP: &str = "<script>document.title='taken'</script>";

fn opened(scope: &mut Scope) -> anyhow::Result<()> {
    let Some(chromium) = Binaries::other("chromium-headless-shell") else {
        return skip("chromium-headless-shell is not installed; run `cargo xtask test ecosystem` to fetch it");
    };
    let served = &Served::on(Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?)?;
    served.cluster.wait_served(served.vip)?;
    let mut service = objects::service("markup");
    service["metadata"]["annotations"] = json!({"lbipam.cilium.io/ips": MARKUP});
    served.cluster.api().apply(&service)?;
    let leader = served.cluster.leader(served.vip)?;
    let client = served.cluster.lab.client();
    let requests = Prober::start(client, served.http(), Duration::from_millis(10), FETCH_TIMEOUT);
    let profile = scope.run.directory().join("chromium");
    for node in &served.cluster.lab.nodes {
        let rows = wait_until("the page shows traffic and the invalid annotation", Duration::from_secs(40), || {
            let page = open(&chromium, &node.namespace, &profile)?;
            ensure!(!page.contains("<title>taken"), "a script from an annotation ran");
            let rows: Vec<String> = page.split("<tr").map(str::to_owned).collect();
            let has_all = page.contains("packets/s") && page.contains("&lt;script&gt;");
            Ok(Some(rows).filter(|_| has_all))
        })?;
        let row = rows
            .iter()
            .find(|row| row.contains(&format!(">{}<", served.vip)))
            .context("the page has no row for the VIP")?;
        for text in [format!(">{leader}<"), ">default/web<".to_owned(), " packets/s, ".to_owned()] {
            ensure!(row.contains(&text), "the VIP's row on {} has no {text}: {row}", node.name);
        }
    }
    served.cluster.api().delete(Kind::Service, Some(NAMESPACE), "markup")?;
    requests.finish().map(drop)
}

/// Opens the agent's status page in Chromium on a node, and returns its DOM a few seconds later.
fn open(chromium: &Path, on: &Namespace, profile: &Path) -> anyhow::Result<String> {
    let mut command = on.command(chromium);
    // Chromium's sandbox does not work as root.
    command.args(["--no-sandbox", "--disable-gpu", "--disable-background-networking", "--no-first-run"]);
    command.arg(format!("--user-data-dir={}", profile.display()));
    // Virtual time is paused while a request is pending.
    let output =
        command.args(["--virtual-time-budget=2500", "--dump-dom", PAGE]).output().context("running Chromium")?;
    ensure!(output.status.success(), "Chromium: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
