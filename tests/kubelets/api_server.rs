//! Tests a LoadBalancer Service in front of the API servers (docs/guides/api-server.md), in a cluster of control plane
//! nodes.

use std::{
    fs,
    net::Ipv4Addr,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use serde_json::json;

use super::kubernetes::Kubernetes;
use crate::support::{
    kube::{Etcd, objects::NAMESPACE},
    lab::{API_SERVER, Process, client_address},
    pages::{
        Terminal,
        blocks::{API_KUBECONFIG, API_SERVICE},
    },
    runner::Scope,
    wait::{wait_for, wait_until},
};

const WATCHERS: usize = 12;
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for which the Kubernetes API may be unreachable after the VIP's leader loses power. This is several
/// times the usual outage, to allow for a busy host.
const MAX_OUTAGE: Duration = Duration::from_secs(1);

pub(super) fn outlives_its_leader(scope: &mut Scope) -> anyhow::Result<()> {
    let kubernetes = Kubernetes::with(scope, Etcd::OnNodes)?;
    let (cluster, lab) = (&kubernetes.cluster, &kubernetes.cluster.lab);
    let servers: Vec<Process> =
        lab.nodes.iter().map(|node| cluster.control.start_on(lab, node)).collect::<anyhow::Result<_>>()?;
    kubernetes.install()?;
    // These pods provide the labels and probes of the static pods. The real API servers run as separate processes.
    let pods = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet",
        "metadata": {"name": "kube-apiserver", "namespace": "kube-system"},
        "spec": {"selector": {"matchLabels": {"component": "kube-apiserver"}}, "template": {
            "metadata": {"labels": {"component": "kube-apiserver", "tier": "control-plane"}},
            "spec": {"hostNetwork": true, "containers": [{
                "name": "kube-apiserver",
                "image": super::machine::reference(super::machine::GUEST),
                "args": ["pause"],
                "readinessProbe": {"httpGet": {"scheme": "HTTPS", "port": 6443, "path": "/readyz"}, "periodSeconds": 1},
            }]},
        }},
    });
    for (name, text) in [("pods.json", pods.to_string()), ("kube-api.yaml", API_SERVICE.text()?)] {
        let path = lab.run.directory().join(name);
        fs::write(&path, text)?;
        kubernetes.kubectl(&["apply", "--server-side", "-f", &path.display().to_string()])?;
    }
    kubernetes
        .rolled_out("kube-system", "daemonset/kube-apiserver")
        .with_context(|| servers.iter().map(|server| server.log_end(5)).collect::<String>())?;
    let vip = wait_until("the Service has an IP", TIMEOUT, || {
        let service = kubernetes.get(&["service", "kube-api", "--namespace", "kube-system"])?;
        Ok(service["status"]["loadBalancer"]["ingress"][0]["ip"].as_str().map(str::to_owned))
    })?;

    let (mut terminal, kubeconfig) = (Terminal::new(cluster)?, lab.run.directory().join("by-address.kubeconfig"));
    fs::copy(&terminal.kubeconfig, &kubeconfig)?;
    terminal.kubeconfig.clone_from(&kubeconfig);
    terminal.run(&API_KUBECONFIG.text()?.replace("<address>", &vip))?;
    // The lab's certificate was issued before the VIP was allocated, so it does not include the VIP.
    terminal.run(&format!("kubectl config set-cluster lab --tls-server-name={API_SERVER}"))?;
    let client = lab.client();
    let watch = |number: usize| {
        let mut command = client.command(cluster.control.kubectl_program());
        command.arg("--kubeconfig").arg(&kubeconfig).args(["get", "configmaps", "--watch", "--output=name"]);
        Process::start(lab.run, &format!("watch-{number}"), command)
    };
    kubernetes.wait_for_peers()?;
    let leader = cluster.leader(vip.parse::<Ipv4Addr>()?)?;
    // A node receives connections only shortly after it is discovered, so retry until they are spread.
    let (mut watchers, on_leader) = wait_until("watches are spread over the leader and other nodes", TIMEOUT, || {
        let watchers: Vec<Process> = (0..WATCHERS).map(watch).collect::<anyhow::Result<_>>()?;
        wait_for("all watches have started", TIMEOUT, || {
            Ok(watchers.iter().all(|one| one.log().contains("configmap/")))
        })?;
        let connections = cluster.node(&leader)?.namespace.text("ss -Htn state established sport = :6443")?;
        // The API server listens on a dual-stack socket, so IPv4 clients appear as IPv4-mapped addresses.
        let from_client = format!("[::ffff:{}]:", client_address(1));
        let on_leader = connections.lines().filter(|line| line.contains(&from_client)).count();
        Ok((1..WATCHERS).contains(&on_leader).then_some((watchers, on_leader)))
    })?;

    let url = format!("https://{vip}:6443/version");
    let asking = client.clone();
    let asked = thread::spawn(move || -> anyhow::Result<Duration> {
        let (begun, mut last, mut longest) = (Instant::now(), Instant::now(), Duration::ZERO);
        while begun.elapsed() < Duration::from_secs(10) {
            if asking.output(&format!("curl -skf --max-time 0.4 {url}"))?.status.success() {
                last = Instant::now();
            } else {
                // A busy host can delay the start of curl by seconds, so only failed requests show an outage.
                longest = longest.max(last.elapsed());
            }
        }
        Ok(longest)
    });
    thread::sleep(Duration::from_secs(1));
    kubernetes.power_off(&leader)?;
    let outage = asked.join().map_err(|_| anyhow::anyhow!("the client panicked"))??;
    ensure!(outage < MAX_OUTAGE, "the API was unreachable for {outage:?}");
    let after = json!({"kind": "ConfigMap", "metadata": {"name": "after", "namespace": NAMESPACE}});
    // Requests that were sent to the failed etcd member time out, so retry.
    wait_until("etcd accepts writes without the failed member", TIMEOUT, || cluster.api().apply(&after).map(Some))?;
    wait_for("watches on the other API servers receive the update", TIMEOUT, || {
        let alive = watchers.iter().filter(|one| one.log().contains("configmap/after")).count();
        Ok(alive >= WATCHERS - on_leader)
    })
    .with_context(|| watchers.iter().map(|one| one.log_end(2) + "\n").collect::<String>())?;
    watchers.iter_mut().for_each(Process::kill);
    scope.note(format!(
        "{} of {WATCHERS} watches survived, {on_leader} were on the failed node; new connections failed for {} ms",
        WATCHERS - on_leader,
        outage.as_millis()
    ));
    Ok(())
}
