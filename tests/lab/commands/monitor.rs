//! Tests `announcer monitor` on the nodes.

use std::{
    collections::BTreeSet,
    net::{Ipv4Addr, UdpSocket},
    thread,
    time::Duration,
};

use announcer::datapath::{Maps, Pins, Sizes};
use announcer_ebpf::abi::{DEFAULT_FLOWS, RUNTIME_CAPTURING};
use anyhow::{anyhow, ensure};
use serde_json::{Value, json};

use crate::support::{
    kube::objects,
    lab::{Process, client_address},
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::wait_for,
};

pub(crate) fn cases() -> Vec<Case> {
    let name = "monitor_shows_forwarding_decisions_and_disables_capture_on_exit";
    vec![
        Case::new(Suite::Lab, name, monitored).group("agents").limit(60),
        Case::new(Suite::Lab, "monitor_names_first_packets_of_capture_and_of_new_pod", first_packets)
            .group("one-node")
            .limit(120),
    ]
}

/// Packets arrive continuously while a capture starts, and while a pod is added.
fn first_packets(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::on_one_node(scope)?;
    let pods = served.cluster.add_pods(&[1, 1])?;
    let cluster = &served.cluster;
    // The endpoints of another Service lengthen the time that the agent needs to collect the names.
    let endpoint = |number| {
        let address = Ipv4Addr::from_bits(Ipv4Addr::new(10, 99, 0, 1).to_bits() + number);
        json!({"addresses": [address], "nodeName": "n1", "targetRef": {"kind": "Pod", "name": format!("p{number}")}})
    };
    let mut slice = objects::slice("large", &[]);
    slice["endpoints"] = (0..1_000).map(endpoint).collect();
    cluster.serve("large", &[])?;
    cluster.api().apply(&slice)?;
    let vip = cluster.serve("named", &pods[..1])?;
    cluster.wait_served(vip)?;

    let watch = || {
        let arguments = ["monitor", &vip.to_string(), "--outcome=delivered_new", "--output=json"];
        let monitor = Process::start(cluster.lab.run, "first-packets", cluster.agents["n1"].cli_command(&arguments)?)?;
        for count in 1..=pods.len() {
            cluster.set_pods("named", &pods[..count])?;
            let pod = &cluster.pods[pods[count - 1]].name;
            wait_for(&format!("monitor shows {pod}"), Duration::from_secs(20), || Ok(monitor.log().contains(pod)))?;
        }
        anyhow::Ok(monitor.log())
    };
    let output = thread::scope(|threads| {
        let watcher = threads.spawn(watch);
        cluster.lab.client().run(|| {
            while !watcher.is_finished() {
                UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?.send_to(b"new flow", (vip, 53))?;
                thread::sleep(Duration::from_micros(200));
            }
            anyhow::Ok(())
        })?;
        watcher.join().map_err(|_| anyhow!("the monitor's thread panicked"))?
    })?;
    // The log also has warnings about lost packets, and its last line may be incomplete.
    let packets: Vec<Value> = output.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
    ensure!(!packets.is_empty(), "monitor printed no JSON: {output}");
    for packet in packets {
        let has_place = packet["node"] == "n1" && packet["interface"] == "eth0";
        let has_pod = packet["pod"].as_str().is_some_and(|pod| pod.starts_with("default/"));
        ensure!(has_place && has_pod && packet["flow"]["service"] == "default/named", "a name is missing: {packet}");
    }
    cluster.remove("large")
}

fn monitored(scope: &mut Scope) -> anyhow::Result<()> {
    let served = &*Served::of(scope)?;
    let agents = &served.cluster.agents;
    let command = ["monitor", &served.vip.to_string(), "--output", "json", "--duration", "3s"];
    let outputs = thread::scope(|threads| -> anyhow::Result<Vec<_>> {
        let monitors: Vec<_> = agents.values().map(|agent| threads.spawn(|| agent.cli(&command))).collect();
        while monitors.iter().any(|monitor| !monitor.is_finished()) {
            served.fetch()?;
        }
        monitors.into_iter().map(|monitor| monitor.join().map_err(|_| anyhow!("a monitor panicked"))?).collect()
    })?;
    let mut packets = Vec::<Value>::new();
    for output in outputs {
        ensure!(output.status.success(), "announcer monitor: {output:?}");
        for line in output.stdout.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            packets.push(serde_json::from_slice(line)?);
        }
    }

    let leader = served.cluster.leader(served.vip)?;
    let is_of_web = |packet: &&Value| {
        let client =
            packet["flow"]["client"].as_str().is_some_and(|end| end.starts_with(&client_address(1).to_string()));
        client && packet["flow"]["service"] == "default/web"
    };
    let with = |outcome: &str, field: &str| -> BTreeSet<(String, String)> {
        let matching = packets.iter().filter(is_of_web).filter(|packet| packet["outcome"] == outcome);
        matching.map(|packet| (packet["node"].to_string(), packet[field].to_string())).collect()
    };
    let others: BTreeSet<String> =
        agents.keys().filter(|node| **node != leader).map(|node| format!("{node:?}")).collect();
    let forwarded = with("forwarded", "toNode");
    ensure!(
        forwarded == others.iter().map(|to| (format!("{leader:?}"), to.clone())).collect(),
        "unexpected forwarding from leader {leader}: {forwarded:?}"
    );
    let pods: BTreeSet<(String, String)> = served
        .cluster
        .pods
        .iter()
        .map(|pod| (format!("{:?}", pod.node), format!("{:?}", format!("default/{}", pod.name))))
        .collect();
    for outcome in ["delivered_new", "delivered_known", "reply_translated"] {
        let seen = with(outcome, "pod");
        ensure!(seen == pods, "{outcome}: {seen:?}, not {pods:?}");
    }
    wait_for("packet capture is disabled in the datapath", Duration::from_secs(5), || {
        let is_off = |agent: &crate::support::cluster::Agent| -> anyhow::Result<bool> {
            let maps = Maps::open(&Pins::new(agent.bpffs()), Sizes::of_this_node(DEFAULT_FLOWS))?;
            Ok(maps.runtime().flags & RUNTIME_CAPTURING == 0)
        };
        agents.values().try_fold(true, |off, agent| Ok(off && is_off(agent)?))
    })
}
