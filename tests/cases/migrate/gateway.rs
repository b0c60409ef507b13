//! A Gateway of Cilium's while its cluster moves over, and a client that asks for it all the time.
//!
//! With Cilium, every node serves the address and one answers ARP for it. Here the nodes' kernels do both.

use std::{net::Ipv4Addr, time::Duration};

use anyhow::ensure;
use nix::sys::signal::Signal;
use serde_json::json;

use super::WITHIN;
use crate::{
    cluster::{Cluster, pool_address},
    kube::{Kind, objects::NAMESPACE},
    lab::{Process, traffic::Prober, wire::arp_answers},
    pages::Terminal,
    wait::wait_for,
};

const NAME: &str = "cilium-gateway-home";
/// Less than a client's second try takes, so that one lost packet counts.
const PATIENCE: Duration = Duration::from_millis(900);
/// How many requests by ARP, ten a second, may have no answer: what the page says, and more for a busy machine.
const SILENT: usize = 15;

fn address() -> Ipv4Addr {
    pool_address(12)
}

pub(super) struct Gateway {
    prober: Prober,
    /// Prints the Service's addresses at each change.
    watch: Process,
    /// Prints each answer to ARP.
    arping: Process,
    _envoys: Vec<Process>,
}

impl Gateway {
    pub(super) fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let (lab, api, address) = (&cluster.lab, cluster.api(), address());
        let labels =
            json!({"io.cilium.gateway/owning-gateway": "home", "gateway.networking.k8s.io/gateway-name": "home"});
        api.apply(&json!({
            "kind": "Service", "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": labels},
            "spec": {"type": "LoadBalancer", "ports": [{"name": "port-80", "port": 80}]},
        }))?;
        api.apply(&json!({
            "kind": "EndpointSlice",
            "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": {"kubernetes.io/service-name": NAME}},
            "addressType": "IPv4", "ports": [{"port": 9999}],
            "endpoints": [{"addresses": ["192.192.192.192"], "conditions": {"ready": true}}],
        }))?;
        let status = json!({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}});
        api.merge(Kind::Service, (Some(NAMESPACE), NAME), status, true)?;

        let mut envoys = Vec::new();
        for node in &lab.nodes {
            node.namespace.sysctl("ipv4/conf/eth0/arp_ignore", "1")?;
            // Else a node's own requests would tell the LAN that it has the address.
            node.namespace.sysctl("ipv4/conf/eth0/arp_announce", "2")?;
            node.namespace.ip(&[format!("route add local {address} dev lo")])?;
            let mut command = node.namespace.command("/proc/self/exe");
            command.args(["pod", "--name", &node.name, "--port", "80"]);
            envoys.push(Process::start(lab.run, &format!("envoy-{}", node.name), command)?);
        }
        Self::set_announced_by_cilium(cluster, true)?;
        let template = r#"{.status.loadBalancer.ingress[*].ip}{"\n"}"#;
        let watch =
            Terminal::new(cluster)?.command(&format!("exec kubectl get service {NAME} -w -o jsonpath='{template}'"))?;
        let watch = Process::start(lab.run, "watch", watch)?;
        wait_for("the Gateway is served and watched", WITHIN, || {
            Ok(envoys.iter().chain([&watch]).all(|process| !process.log().is_empty()))
        })?;
        cluster.wait_served(address)?;
        let mut arping = lab.client().command("arping");
        arping.args(["-i", "eth0", "-W", "0.1", &address.to_string()]);
        let arping = Process::start(lab.run, "arping", arping)?;
        let prober = Prober::start(lab.client(), (address, 80).into(), Duration::from_millis(20), PATIENCE);
        Ok(Self { prober, watch, arping, _envoys: envoys })
    }

    pub(super) fn set_announced_by_cilium(cluster: &Cluster, is_announced: bool) -> anyhow::Result<()> {
        cluster.lab.node(1).namespace.sysctl("ipv4/conf/eth0/arp_ignore", if is_announced { "0" } else { "1" })
    }

    /// Fails if there was more of a gap than the page says. Says how much there was.
    pub(super) fn finish(mut self, cluster: &Cluster) -> anyhow::Result<String> {
        let address = address();
        let leader = cluster.node(&cluster.leader(address)?)?;
        wait_for("announcer's leader alone answers ARP", WITHIN, || {
            let answers = arp_answers(cluster.lab.client(), address, Duration::from_millis(300))?;
            Ok(!answers.is_empty() && answers.iter().all(|answer| answer.sender_mac == leader.mac))
        })?;
        let report = self.prober.finish()?;
        // A connection that is open when another node begins to answer is reset there. No other may fail.
        let lost = report.lost();
        let are_reset = lost.iter().all(|probe| probe.result.as_ref().is_err_and(|why| why.contains("reset")));
        let are_at_once = lost.first().zip(lost.last()).is_none_or(|(first, last)| last.begun - first.begun < PATIENCE);
        ensure!(are_reset && are_at_once, "requests to the Gateway failed: {}", report.summary());
        let shown = self.watch.log();
        ensure!(shown.lines().count() > 1, "the watch has not seen announcer write: {shown}");
        ensure!(shown.lines().all(|line| line == address.to_string()), "the Service's addresses were {shown:?}");
        self.arping.signal(Signal::SIGINT)?;
        self.arping.wait(WITHIN)?;
        let log = self.arping.log();
        let (answered, silent) = (log.matches("bytes from").count(), log.matches("Timeout").count());
        ensure!(answered > 0 && silent < SILENT, "{silent} requests by ARP had no answer:\n{log}");
        Ok(format!(
            "{} of {} requests to the Gateway were reset; ARP was silent for {} ms",
            lost.len(),
            report.probes.len(),
            silent * 100
        ))
    }
}
