//! Tests `announcer monitor` running on all nodes at once.

use std::{collections::BTreeSet, thread, time::Duration};

use announcer::datapath::{Maps, Pins, Sizes};
use announcer_ebpf::abi::{DEFAULT_FLOWS, RUNTIME_CAPTURING};
use anyhow::{anyhow, ensure};
use serde_json::Value;

use super::shared_cluster::Served;
use crate::{
    lab::client_address,
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

pub(super) fn cases() -> Vec<Case> {
    let name = "monitor_shows_forwarding_decisions_and_disables_capture_on_exit";
    vec![Case::new(Suite::Lab, name, monitored).group("agents").limit(60)]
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
        let is_off = |agent: &crate::cluster::Agent| -> anyhow::Result<bool> {
            let maps = Maps::open(&Pins::new(agent.bpffs()), Sizes::of_this_node(DEFAULT_FLOWS))?;
            Ok(maps.runtime().flags & RUNTIME_CAPTURING == 0)
        };
        agents.values().try_fold(true, |off, agent| Ok(off && is_off(agent)?))
    })
}
