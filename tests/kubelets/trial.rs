//! Runs the commands of the trial for Cilium users. The cluster has no Cilium, so the test assigns the IP of Cilium's
//! Service itself, and no node announces that IP.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use super::{
    deploy,
    kubernetes::Kubernetes,
    machine::{GUEST, reference},
    release::{self, NETWORKS},
};
use crate::{
    lab::Process,
    pages::{
        Terminal,
        blocks::{TRIAL_APPLY, TRIAL_INSTALL, TRIAL_MEASURE, TRIAL_OBJECTS, TRIAL_REMOVE},
    },
    runner::Scope,
    wait::wait_for,
};

const OWN_SERVICE: &str = "trial-announcer";
const CILIUM_SERVICE: &str = "trial-cilium";
/// Duration of the measurement, which is shorter than on the page.
const MEASUREMENT: Duration = Duration::from_secs(20);
/// Separates a failover from an IP that stays unreachable. The page's short request timeout also expires on a busy host.
const MAX_OUTAGE: Duration = Duration::from_secs(5);

pub(super) fn runs(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::bare(scope)?;
    let _registries = release::registries(kubernetes)?;
    let mut terminal = Terminal::new(&kubernetes.cluster)?;
    terminal.prelude = deploy::prelude("--yes")?;
    let install = TRIAL_INSTALL.text()?;
    wait_for("the registry accepts the image", Duration::from_secs(120), || terminal.run(&install).map(|_| true))?;

    terminal.write("trial.yaml", &objects()?)?;
    // A second pool has an IP to spare, so only the class keeps announcer from taking Cilium's Service.
    let spare = crate::kube::objects::pool("spare", json!([{"start": format!("{}210", NETWORKS.1)}]));
    kubernetes.cluster.api().apply(&spare)?;
    terminal.run(&TRIAL_APPLY.text()?)?;
    let vip = kubernetes.cluster.address(OWN_SERVICE, Duration::from_secs(30))?;
    kubernetes.cluster.wait_served(vip)?;
    kubernetes.wait_for_peers()?;
    let taken = kubernetes.cluster.ingress(CILIUM_SERVICE)?;
    ensure!(taken.is_none(), "announcer assigned {taken:?} to Cilium's Service");
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": format!("{}230", NETWORKS.1)}]}}}).to_string();
    kubernetes.kubectl(&["patch", "service", CILIUM_SERVICE, "--subresource=status", "--type=merge", "-p", &status])?;

    let results = measure_without(kubernetes, &terminal, &kubernetes.cluster.leader(vip)?)?;
    ensure!(outage(&results, OWN_SERVICE)? < MAX_OUTAGE, "announcer's IP did not fail over: {results}");
    ensure!(outage(&results, CILIUM_SERVICE)? > MAX_OUTAGE, "the measurement misses an outage: {results}");

    terminal.run(&TRIAL_REMOVE.text()?)?;
    release::ensure_removed(kubernetes)?;
    scope.note(results.trim().replace('\n', "; "));
    Ok(())
}

/// Returns the page's manifest with the lab's subnet and web server.
fn objects() -> anyhow::Result<String> {
    // Without a CPU request, other work on the host starves the pods.
    let server = format!("'{}', args: [serve, '8080'], resources: {{requests: {{cpu: 200m}}}}", reference(GUEST));
    Ok(TRIAL_OBJECTS.text()?.replace(NETWORKS.0, NETWORKS.1).replace("nginxinc/nginx-unprivileged", &server))
}

/// Runs the page's measurement on a client while `node` is unplugged, and returns its output.
fn measure_without(kubernetes: &Kubernetes, terminal: &Terminal, node: &str) -> anyhow::Result<String> {
    let lab = &kubernetes.cluster.lab;
    let node = kubernetes.cluster.node(node)?;
    let commands = TRIAL_MEASURE.text()?.replace("SECONDS + 60", &format!("SECONDS + {}", MEASUREMENT.as_secs()));
    let mut measurement = Process::start(lab.run, "measurement", terminal.on(lab.client()).command(&commands)?)?;
    lab.set_cable(node, false)?;
    let status = measurement.wait(MEASUREMENT * 2)?;
    lab.set_cable(node, true)?;
    ensure!(status.success(), "the measurement failed ({status}): {}", measurement.log());
    Ok(measurement.log())
}

/// Returns the outage that the measurement printed for a Service.
fn outage(results: &str, service: &str) -> anyhow::Result<Duration> {
    let line = results.lines().find(|line| line.starts_with(service));
    let milliseconds = line.and_then(|line| line.split_whitespace().find_map(|word| word.parse().ok()));
    milliseconds.map(Duration::from_millis).with_context(|| format!("no result for {service}: {results}"))
}
