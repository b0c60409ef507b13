//! The plugin's commands as the pages have them.

use std::time::Duration;

use anyhow::{Context, ensure};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};

use super::{kubernetes::Kubernetes, load::SOON, operator::Operator};
use crate::{
    lab::{Process, client_address, traffic::Prober},
    pages::{
        Terminal,
        blocks::{EXPLAIN, PLUGIN, REPORT, STATUS_PAGE, WATCH_PACKETS},
    },
    runner::Scope,
    wait::wait_for,
};

const WITHIN: Duration = Duration::from_secs(60);

pub(super) fn work(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::of(scope)?;
    kubernetes.wait_acquainted()?;
    let (cluster, vip) = (&kubernetes.cluster, kubernetes.vip()?.to_string());
    let (admin, mut operator) = (Terminal::new(cluster)?, Terminal::new(cluster)?);
    operator.kubeconfig = Operator::new(kubernetes)?.config.trim_start_matches("--kubeconfig=").into();
    operator.write("pool.yaml", include_str!("web.yaml").split("---").next().context("no pool")?)?;
    let traffic = Prober::start(cluster.lab.client(), kubernetes.http()?, Duration::from_millis(200), SOON);

    for block in [PLUGIN, STATUS_PAGE, EXPLAIN, WATCH_PACKETS, REPORT] {
        let commands = block.text()?.replace(":443", ":80").replace("10.0.10.200", &vip);
        // `explain --from` is content only with a client that has tried.
        let client = client_address(1).to_string();
        for line in commands.replace("10.0.10.50", &client).replace("10.0.20.7", &client).lines() {
            let line = line.split('#').next().unwrap_or_default().trim();
            let (command, file) = line.split_once(" > ").map_or((line, None), |(command, file)| (command, Some(file)));
            match command.split(' ').nth(2).with_context(|| format!("{line} is no command of the plugin"))? {
                "ui" => page(kubernetes, &operator, line)?,
                // It makes a namespace, which the role may not.
                "connectivity" => {
                    admin.run(line)?;
                    admin.run("kubectl delete namespace announcer-connectivity-test --ignore-not-found")?;
                }
                name => {
                    let limit = if ["monitor", "capture"].contains(&name) { "--duration 2s" } else { "" };
                    let read = file.map_or("2>&1".to_owned(), |file| format!("> {file}; cat {file}"));
                    let said = operator.run(&format!("{command} {limit} {read}"))?;
                    ensure!(!said.is_empty() || line.contains("--outcome drop"), "{line} gives nothing");
                }
            }
        }
    }
    traffic.finish().map(drop)
}

/// The status page is there until Ctrl-C.
fn page(kubernetes: &Kubernetes, terminal: &Terminal, line: &str) -> anyhow::Result<()> {
    let mut ui = Process::start(kubernetes.cluster.lab.run, "ui", terminal.command(line)?)?;
    let shown = wait_for("the status page comes", WITHIN, || {
        let log = ui.log();
        let url = log.split_whitespace().find(|word| word.starts_with("http://")).context("no address is named")?;
        Ok(terminal.run(&format!("curl -sSf --noproxy '*' --max-time 5 {url}"))?.contains("<title>announcer"))
    });
    killpg(Pid::from_raw(ui.id().cast_signed()), Signal::SIGTERM)?;
    ui.wait(WITHIN)?;
    shown.with_context(|| ui.log())
}
