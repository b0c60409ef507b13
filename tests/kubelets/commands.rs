//! Runs the kubectl plugin commands that appear in the documentation.

use std::time::Duration;

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use serde_json::{Value, json};

use super::{kubernetes::Kubernetes, load::REQUEST_TIMEOUT, operator::Operator};
use crate::support::{
    lab::{Process, client_address, traffic::Prober},
    pages::{
        Terminal,
        blocks::{EXPLAIN, OPEN_DASHBOARD, PLUGIN, REPORT, WATCH_PACKETS},
    },
    runner::Scope,
    wait::wait_for,
};

const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn work(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    kubernetes.wait_for_peers()?;
    let (cluster, vip) = (&kubernetes.cluster, kubernetes.vip()?.to_string());
    let (admin, mut operator) = (Terminal::new(cluster)?, Terminal::new(cluster)?);
    operator.kubeconfig = Operator::new(kubernetes)?.config.trim_start_matches("--kubeconfig=").into();
    operator.write("pool.yaml", include_str!("web.yaml").split("---").next().context("no pool")?)?;
    let traffic = Prober::start(cluster.lab.client(), kubernetes.http()?, Duration::from_millis(200), REQUEST_TIMEOUT);

    for block in [PLUGIN, OPEN_DASHBOARD, EXPLAIN, WATCH_PACKETS, REPORT] {
        let commands = block.text()?.replace(":443", ":80").replace("10.0.10.200", &vip);
        // `explain --from` succeeds only for a client that has sent traffic.
        let client = client_address(1).to_string();
        for line in commands.replace("10.0.10.50", &client).replace("10.0.20.7", &client).lines() {
            let line = line.split('#').next().unwrap_or_default().trim();
            let (command, file) = line.split_once(" > ").map_or((line, None), |(command, file)| (command, Some(file)));
            match command.split(' ').nth(2).with_context(|| format!("not a plugin command: {line}"))? {
                "ui" => page(kubernetes, &operator, line)?,
                // This command creates a namespace, which the operator role does not allow.
                "connectivity" => {
                    admin.run(line)?;
                    admin.run("kubectl delete namespace announcer-connectivity-test --ignore-not-found")?;
                }
                name => {
                    let limit = if ["monitor", "capture"].contains(&name) { "--duration 2s" } else { "" };
                    let read = file.map_or("2>&1".to_owned(), |file| format!("> {file}; cat {file}"));
                    let printed = operator.run(&format!("{command} {limit} {read}"))?;
                    ensure!(!printed.is_empty() || line.contains("--outcome drop"), "no output from {line}");
                }
            }
        }
    }
    traffic.finish().map(drop)
}

/// Checks that the `ui` command serves the dashboard with all of its data, but not to other sites, then stops it.
fn page(kubernetes: &Kubernetes, terminal: &Terminal, line: &str) -> anyhow::Result<()> {
    let mut ui = Process::start(kubernetes.cluster.lab.run, "ui", terminal.command(line)?)?;
    let shown = wait_for("the dashboard is served", TIMEOUT, || {
        let log = ui.log();
        let url = log.split_whitespace().find(|word| word.starts_with("http://")).context("no URL in the output")?;
        let get = |rest: &str| terminal.run(&format!("curl -sS --noproxy '*' --max-time 10 {url}/{rest}"));
        let cluster: Value = serde_json::from_str(&get("api/cluster")?)?;
        ensure!(cluster["view"].is_object() && cluster["failovers"].is_array(), "{cluster}");
        let traffic: Value = serde_json::from_str(&get("api/traffic/0")?)?;
        ensure!(traffic["samples"][0]["missingNodes"] == json!([]), "{traffic}");
        for header in ["Host: rebound.example.org", "Sec-Fetch-Site: cross-site"] {
            let status = get(&format!("api/traffic/0 -H '{header}' -o /dev/null -w '%{{http_code}}'"))?;
            ensure!(status == "403", "a request with {header} has status {status}");
        }
        Ok(get("")?.contains("<title>announcer"))
    });
    killpg(Pid::from_raw(ui.id().cast_signed()), Signal::SIGTERM)?;
    ui.wait(TIMEOUT)?;
    shown.with_context(|| ui.log())
}
