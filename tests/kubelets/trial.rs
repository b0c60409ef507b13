//! Runs the commands of the trial for Cilium users. The cluster has no Cilium, so the test itself assigns the IP that
//! Cilium's Service requests, and no node announces that IP.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use super::{
    kubernetes::Kubernetes,
    machine::{GUEST, reference},
    release::{self, NETWORKS},
};
use crate::support::{
    lab::Process,
    pages::{
        Terminal,
        blocks::{TRIAL_APPLY, TRIAL_INSTALL, TRIAL_MEASURE, TRIAL_OBJECTS, TRIAL_REMOVE},
    },
    runner::Scope,
};

const OWN_SERVICE: &str = "trial-announcer";
const CILIUM_SERVICE: &str = "trial-cilium";
/// The annotation with which a Service requests an IP from Cilium.
const CILIUM_REQUEST: &str = "lbipam.cilium.io/ips";
/// Number of requests to each Service, which is lower than on the page. Each takes at least 200 ms.
const REQUESTS: u32 = 100;
/// Separates a failover from an IP that stays unreachable. The page's short request timeout also expires on a busy host.
const MAX_FAILED_REQUESTS: u32 = 24;
const MEASUREMENT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn runs(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::bare(scope)?;
    let _registries = release::pushed(kubernetes)?;
    let terminal = Terminal::new(&kubernetes.cluster)?;
    // The release's chart is read from its file. `release::chart` tests the download from a registry.
    let chart = release::files()?.join(format!("announcer-chart-{}.tgz", env!("CARGO_PKG_VERSION")));
    terminal.run(&TRIAL_INSTALL.text()?.replace("oci://<your registry>/charts/announcer", &chart.to_string_lossy()))?;

    terminal.write("trial.yaml", &objects()?)?;
    let (own_ip, cilium_ip) = (format!("{}200", NETWORKS.1), format!("{}201", NETWORKS.1));
    // announcer honours Cilium's annotation, and a second pool has that IP, so only the class keeps announcer from
    // taking Cilium's Service.
    let spare = crate::support::kube::objects::pool("spare", json!([{"start": cilium_ip}]));
    kubernetes.cluster.api().apply(&spare)?;
    terminal.run(&TRIAL_APPLY.text()?)?;
    let vip = kubernetes.cluster.address(OWN_SERVICE, Duration::from_secs(30))?;
    ensure!(vip.to_string() == own_ip, "announcer's Service has {vip} instead of {own_ip}");
    kubernetes.cluster.wait_served(vip)?;
    kubernetes.wait_for_peers()?;
    let taken = kubernetes.cluster.ingress(CILIUM_SERVICE)?;
    ensure!(taken.is_none(), "announcer assigned {taken:?} to Cilium's Service");
    assign_as_cilium(kubernetes)?;
    let assigned = kubernetes.cluster.address(CILIUM_SERVICE, Duration::from_secs(30))?;
    ensure!(assigned.to_string() == cilium_ip, "Cilium's Service has {assigned} instead of {cilium_ip}");

    let results = measure_without(kubernetes, &terminal, &kubernetes.cluster.leader(vip)?)?;
    ensure!(failed(&results, OWN_SERVICE)? <= MAX_FAILED_REQUESTS, "announcer's IP did not fail over: {results}");
    ensure!(failed(&results, CILIUM_SERVICE)? == REQUESTS, "the measurement misses failed requests: {results}");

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

/// Writes the IP that Cilium's Service requests to its status. Fails if the Service requests none, because Cilium would
/// then assign the first IP of its pool, which can be the router's.
fn assign_as_cilium(kubernetes: &Kubernetes) -> anyhow::Result<()> {
    let service = kubernetes.get(&["service", CILIUM_SERVICE])?;
    let ip = service["metadata"]["annotations"][CILIUM_REQUEST].as_str().context("Cilium's Service requests no IP")?;
    let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": ip}]}}}).to_string();
    kubernetes.kubectl(&["patch", "service", CILIUM_SERVICE, "--subresource=status", "--type=merge", "-p", &status])?;
    Ok(())
}

/// Runs the page's measurement on a client while `node` is unplugged, and returns its output.
fn measure_without(kubernetes: &Kubernetes, terminal: &Terminal, node: &str) -> anyhow::Result<String> {
    let lab = &kubernetes.cluster.lab;
    let node = kubernetes.cluster.node(node)?;
    let commands = TRIAL_MEASURE.text()?.replace("total=300", &format!("total={REQUESTS}"));
    let mut measurement = Process::start(lab.run, "measurement", terminal.on(lab.client()).command(&commands)?)?;
    lab.set_cable(node, false)?;
    let status = measurement.wait(MEASUREMENT_TIMEOUT)?;
    lab.set_cable(node, true)?;
    ensure!(status.success(), "the measurement failed ({status}): {}", measurement.log());
    Ok(measurement.log())
}

/// Returns the number of failed requests that the measurement printed for a Service.
fn failed(results: &str, service: &str) -> anyhow::Result<u32> {
    let line = results.lines().find(|line| line.starts_with(service));
    let count: Option<u32> = line.and_then(|line| line.split_whitespace().find_map(|word| word.parse().ok()));
    count.with_context(|| format!("no result for {service}: {results}"))
}
