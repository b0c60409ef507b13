//! Tests that MetalLB's speaker can take over a VIP on a node from which announcer was removed without cleanup.

use std::{fs, net::Ipv4Addr, path::PathBuf, time::Duration};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, pool_address},
    kube::{
        Binaries, KubeProxy, Rules,
        objects::{self, CLASS},
    },
    lab::{Process, Shape, traffic::fetch, wire},
    runner::Scope,
    wait::{wait_for, wait_until},
};

const NAMESPACE: &str = "metallb-system";
const SPEAKER: &str = "speaker";
/// How long the datapath keeps forwarding packets without its agent in this test.
const DATAPATH_TIMEOUT: Duration = Duration::from_secs(4);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for the speaker to load its configuration.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// The resource kinds that MetalLB's speaker watches, each with its plural name and its API versions. The last version
/// in each list is the storage version.
const KINDS: [(&str, &str, &[&str]); 8] = [
    ("BFDProfile", "bfdprofiles", &["v1beta1"]),
    ("BGPAdvertisement", "bgpadvertisements", &["v1beta1"]),
    ("BGPPeer", "bgppeers", &["v1beta1", "v1beta2"]),
    ("Community", "communities", &["v1beta1"]),
    ("IPAddressPool", "ipaddresspools", &["v1beta1"]),
    ("L2Advertisement", "l2advertisements", &["v1beta1"]),
    ("ServiceBGPStatus", "servicebgpstatuses", &["v1beta1"]),
    ("ServiceL2Status", "servicel2statuses", &["v1beta1"]),
];

/// Returns the path of the MetalLB speaker binary, if `cargo xtask` has built it.
fn program() -> Option<PathBuf> {
    Binaries::other(SPEAKER)
}

/// Returns MetalLB's CRDs, without schema validation.
fn definitions() -> Vec<Value> {
    let definition = |(kind, plural, versions): &(&str, &str, &[&str])| {
        let versions = versions.iter().enumerate().map(|(i, version)| {
            json!({
                "name": version, "served": true, "storage": i + 1 == versions.len(), "subresources": {"status": {}},
                "schema": {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}},
            })
        });
        json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": format!("{plural}.metallb.io")},
            "spec": {
                "group": "metallb.io",
                "scope": "Namespaced",
                "names": {"kind": kind, "listKind": format!("{kind}List"), "plural": plural, "singular": kind.to_lowercase()},
                "versions": versions.collect::<Vec<_>>(),
            },
        })
    };
    KINDS.iter().map(definition).collect()
}

/// Returns MetalLB's configuration objects, and the speaker's own Pod object, which the speaker reads from the API
/// server.
fn settings(addresses: &str) -> Vec<Value> {
    let own = |kind: &str, spec: Value| {
        let metadata = json!({"name": "lan", "namespace": NAMESPACE});
        json!({"apiVersion": "metallb.io/v1beta1", "kind": kind, "metadata": metadata, "spec": spec})
    };
    vec![
        own("IPAddressPool", json!({"addresses": [addresses]})),
        own("L2Advertisement", json!({})),
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": SPEAKER, "namespace": NAMESPACE},
            "spec": {"containers": [{"name": SPEAKER, "image": SPEAKER}]},
        }),
    ]
}

/// Writes the objects to a file and applies it with kubectl.
fn apply(cluster: &Cluster, name: &str, items: &[Value]) -> anyhow::Result<()> {
    let file = cluster.lab.run.directory().join(format!("metallb-{name}.json"));
    fs::write(&file, json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string())?;
    cluster.control.kubectl_checked(&["apply", "--server-side", "-f", &file.display().to_string()]).map(drop)
}

pub(super) fn takes_over(scope: &mut Scope) -> anyhow::Result<()> {
    let (Some(speaker), Some(_)) = (program(), KubeProxy::program()) else {
        bail!("required binaries are missing; run `cargo xtask test ecosystem` to build them");
    };
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    cluster.api().apply(&objects::pool("lan", json!([{"start": pool_address(0).to_string()}])))?;
    cluster.api().apply(&objects::policy("all"))?;
    cluster.start_agent(1, &["--datapath-timeout", &format!("{}s", DATAPATH_TIMEOUT.as_secs())])?;
    cluster.wait_agents()?;
    let pods = cluster.add_pods(&[1])?;
    let vip = cluster.serve("web", &pods)?;
    cluster.wait_served(vip)?;
    let node = cluster.lab.node(1);
    let _proxy = KubeProxy::start(&cluster.lab, &cluster.control, node, Rules::Nftables)?;

    // Simulate an uninstall without cleanup: the datapath stays attached without an agent.
    cluster.agent("n1")?.kill();
    let is_answered =
        |vip: Ipv4Addr| Ok(!wire::arp_answers(cluster.lab.client(), vip, Duration::from_millis(100))?.is_empty());
    wait_for("the datapath stops answering ARP for the VIP", DATAPATH_TIMEOUT * 3, || Ok(!is_answered(vip)?))?;

    cluster.control.kubectl_checked(&["create", "namespace", NAMESPACE])?;
    apply(&cluster, "kinds", &definitions())?;
    wait_until("the API server serves MetalLB's CRDs", Duration::from_secs(20), || {
        apply(&cluster, "settings", &settings(&format!("{vip}/32"))).map(Some)
    })?;
    let mut command = cluster.lab.node(1).namespace.command(speaker);
    command.env("KUBECONFIG", &cluster.control.kubeconfig).args([
        &format!("--namespace={NAMESPACE}"),
        "--node-name=n1",
        &format!("--pod-name={SPEAKER}"),
        &format!("--lb-class={CLASS}"),
    ]);
    let speaker = Process::start(cluster.lab.run, SPEAKER, command)?;
    wait_for("MetalLB answers for the VIP", STARTUP_TIMEOUT, || is_answered(vip))
        .with_context(|| format!("speaker log:\n{}", speaker.log_end(15)))?;
    let answer = wait_until("a client fetches through MetalLB and kube-proxy", STARTUP_TIMEOUT, || {
        fetch(cluster.lab.client(), (vip, 80).into(), REQUEST_TIMEOUT).map(Some)
    })?;
    ensure!(answer.pod == cluster.pods[0].name, "{answer:?}");
    Ok(())
}
