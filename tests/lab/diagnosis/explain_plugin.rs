//! Checks `kubectl announcer explain` on a Service with one pod, as most users run it.

use std::{
    net::{Ipv4Addr, TcpListener},
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};

use super::explain::{BROKEN, Dropping, INCONCLUSIVE, WORKS, expect_of, roles};
use crate::{
    lab::coexistence::cilium_objects::definition,
    support::{
        cluster::{Cluster, plugin::Plugin},
        kube::{
            Kind,
            objects::{self, NAMESPACE, State},
        },
        lab::{Shape, client_address},
        runner::{Case, Scope, Suite},
        shared_cluster::Served,
        wait::wait_for,
    },
};

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "explain_in_plugin_locates_faults_of_only_pod", only_pod).long().limit(300)]
}

fn only_pod(scope: &mut Scope) -> anyhow::Result<()> {
    let Served { cluster, vip } = &Served::on(Cluster::new(scope.run, Shape { nodes: 3, clients: 1 })?)?;
    let [leader, _, backend] = &roles(cluster, *vip)?;
    cluster.pin_leader(leader)?;
    let index = cluster.pods.iter().position(|pod| pod.node == *backend).context("no pod on that node")?;
    cluster.set_pods("web", &[index])?;
    let (pod, node) = (&cluster.pods[index], &cluster.node(backend)?.namespace);
    let arguments = ["explain", "svc/web:80", "-n", "default", "-o", "json"];
    let plugin = Plugin::new(cluster)?.on(cluster.lab.client());
    let expect = |code, text: &str| expect_of(&arguments, code, text, || plugin.run(&arguments));
    expect(WORKS, &format!("connection/Connected {backend}"))?;
    expect(WORKS, &format!("machine/MachineConnected {backend}"))?;

    let begun = Instant::now();
    let output = plugin.run(&["explain", "web", "-n", "default"])?;
    let (took, printed) = (begun.elapsed(), String::from_utf8_lossy(&output.stdout));
    ensure!(output.status.success() && printed.contains(&vip.to_string()) && !printed.contains('\x1b'), "{output:?}");
    eprintln!("{took:.1?}:\n{printed}");

    pod.namespace.text("nft table inet filter { chain input { type filter hook input priority 0 ; drop ; } ; }")?;
    expect(BROKEN, &format!("connection/PodUnresponsive {} PodFirewall", pod.address))?;
    eprintln!("{}", String::from_utf8_lossy(&plugin.run(&arguments[..4])?.stdout));
    pod.namespace.text("nft delete table inet filter")?;

    node.ip(&[format!("route add blackhole {}/32 metric 0 table 7", pod.address), "rule add table 7".to_owned()])?;
    expect(BROKEN, &format!("pods/NoRouteToPod {backend}"))?;
    node.ip(&["rule del table 7".to_owned()])?;

    cluster.lab.lan.ip(&[format!("link set {backend} mtu 1300")])?;
    expect(BROKEN, &format!("mtu/LargeFramesLost {backend} SwitchMtu"))?;
    cluster.lab.lan.ip(&[format!("link set {backend} mtu 1500")])?;

    // Like a stopped process, this listener never calls accept().
    let hung = pod.namespace.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, 9_505)))?;
    let mut slice = objects::slice("web", &[(pod, State::Ready)]);
    slice["ports"][0]["port"] = hung.local_addr()?.port().into();
    cluster.api().apply(&slice)?;
    expect(INCONCLUSIVE, &format!("pods/ApplicationUnresponsive {} ApplicationHung", pod.address))?;
    cluster.set_pods("web", &[index])?;

    let lossy = Dropping::new(&cluster.lab.lan, "bridge", &format!("ip daddr {vip} numgen inc mod 5 == 0"))?;
    expect(INCONCLUSIVE, &format!("connection/PacketLoss {backend}"))?;
    lossy.remove()?;

    // Faults that spare the nodes' test connections.
    let ranges = |ranges| {
        let patch = serde_json::json!({"spec": {"loadBalancerSourceRanges": ranges}});
        cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), patch, false)
    };
    ranges(cluster.lab.nodes.iter().map(|node| format!("{}/32", node.address)).collect::<Vec<_>>())?;
    expect(INCONCLUSIVE, "client/ClientsRestricted")?;
    ranges(Vec::new())?;
    let client = client_address(1);
    node.ip(&[format!("route add blackhole {client}/32")])?;
    expect(BROKEN, &format!("machine/NoRouteToClient {backend} {client}"))?;
    node.ip(&[format!("route del blackhole {client}/32")])?;

    // A policy of Cilium denies this machine on purpose.
    let kind = "CiliumClusterwideNetworkPolicy";
    let policy = serde_json::json!({
        "apiVersion": "cilium.io/v2", "kind": kind, "metadata": {"name": "inside"},
        "spec": {"endpointSelector": {}, "ingress": [{"fromEntities": ["cluster"]}]},
    });
    let file = cluster.lab.run.directory().join("policy.json");
    let kubectl = |verb| cluster.control.kubectl_checked(&[verb, "--filename", &file.display().to_string()]);
    for object in [definition(kind, "ciliumclusterwidenetworkpolicies", &["v2"]), policy] {
        std::fs::write(&file, object.to_string())?;
        wait_for("the object is created", Duration::from_secs(20), || kubectl("apply").map(|_| true))?;
    }
    let denial = Dropping::new(node, "ip", &format!("ip saddr {client}"))?;
    expect(INCONCLUSIVE, "machine/NoReplyFromPod ciliumclusterwidenetworkpolicy/inside")?;
    denial.remove()?;
    kubectl("delete")?;

    // The operator reaches only the API server.
    let leader_ip = cluster.node(leader)?.address;
    let routes = |verb| [*vip, leader_ip].map(|ip| format!("route {verb} {ip}/32 via {}", client_address(9)));
    cluster.lab.client().ip(&routes("add"))?;
    expect(WORKS, "connection/Connected")?;
    ensure!(plugin.json(&arguments[..4])?.to_string().contains("MachineNotClient"), "the machine is not mentioned");
    cluster.lab.client().ip(&routes("del"))?;

    // The node loses power while its pod is still listed as ready. No other node may be blamed.
    cluster.lab.lan.ip(&[format!("link set {backend} down")])?;
    let output = plugin.run(&arguments)?;
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let summary = report["summary"].as_str().unwrap_or_default();
    ensure!(report["passed"] == false && summary.contains(backend.as_str()), "{report}");
    ensure!(!summary.contains(leader.as_str()), "{report}");
    cluster.lab.lan.ip(&[format!("link set {backend} up")])?;
    expect(WORKS, "connection/Connected")?;

    // Without exec, the cluster state is still checked.
    let mut command = plugin.command(&arguments)?;
    drop(plugin);
    let output = command.output()?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let is_partial = printed.contains("\"health\"") && printed.contains("NoAgentReachable");
    ensure!(output.status.code() == Some(INCONCLUSIVE) && is_partial, "{output:?}");
    scope.note(format!("checked a healthy Service with two ports in {:.1} s", took.as_secs_f64()));
    Ok(())
}
