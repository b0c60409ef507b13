//! Tests in which the datapath is detached or unpinned while the agent is running.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use announcer::datapath::attach::ModeSetting;
use announcer_core::state::Mac;
use anyhow::{Context, ensure};

use crate::support::{
    cluster::{Cluster, NATIVE_XDP},
    datapath::{Machine, link},
    lab::{
        Lab, Shape,
        foreign::{Foreign, Place},
        kernel, wire,
    },
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::{wait_for, wait_until},
};

pub(crate) fn cases() -> Vec<Case> {
    let mut all: Vec<Case> = vec![
        Case::new(Suite::Lab, "leader_reattaches_externally_detached_programs", healed),
        Case::new(Suite::Lab, "leader_that_cannot_reattach_bpf_programs_gives_up_its_vips", given_up),
        Case::new(Suite::Lab, "agent_logs_error_and_exits_when_pinned_bpf_maps_are_removed", unpinned),
    ]
    .into_iter()
    .map(|case| case.group("in_place").limit(120))
    .collect();
    all.push(Case::new(Suite::Lab, "detached_programs_are_detected_in_every_attach_mode", missed).long());
    all.push(Case::new(Suite::Lab, "agent_moves_its_programs_ahead_of_later_ones", overtaken).limit(120));
    all
}

/// The other programs accept every packet, which ends the chain, as Cilium's do.
fn overtaken(scope: &mut Scope) -> anyhow::Result<()> {
    let mut served = Served::on(Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?)?;
    let node = served.cluster.lab.node(1).namespace.clone();
    for place in [Place::TcxIngress, Place::TcxEgress] {
        served.cluster.wait_served(served.vip)?;
        let _foreign = Foreign::attach_first(&node, "eth0", place)?;
        served.cluster.wait_served(served.vip).with_context(|| format!("with another program at {place:?}"))?;
    }
    served.cluster.restart_agents(&["--attach-mode", "clsact"])?;
    for hook in ["ingress", "egress"] {
        let filter = format!("filter add dev eth0 {hook} priority 1 handle 1 protocol all bpf direct-action bytecode");
        // One classic BPF instruction, which returns TC_ACT_OK.
        let added = node.command("tc").args(filter.split(' ')).arg("1,6 0 0 0").output()?;
        ensure!(added.status.success(), "tc: {}", String::from_utf8_lossy(&added.stderr));
        served.cluster.wait_served(served.vip).with_context(|| format!("with another {hook} filter"))?;
        wait_for("only one of the filters is announcer's", Duration::from_secs(10), || {
            Ok(node.text(&format!("tc filter show dev eth0 {hook}"))?.matches(" handle ").count() == 2)
        })?;
    }
    Ok(())
}

fn missed(scope: &mut Scope) -> anyhow::Result<()> {
    kernel::require_tcx()?;
    let lab = Lab::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let node = lab.node(1);
    let pins = lab.bpffs(node).join(format!("v{}/links/eth0", announcer_ebpf::abi::LAYOUT_VERSION));
    for (setting, pin) in [
        (ModeSetting::Native, Some("xdp")),
        (ModeSetting::Native, Some("egress")),
        (ModeSetting::Generic, Some("xdp")),
        (ModeSetting::Generic, Some("ingress")),
        (ModeSetting::Tcx, Some("ingress")),
        (ModeSetting::Clsact, None),
    ] {
        let is_there = |machine: &mut Machine<'_>| {
            let forwarder = &mut machine.forwarder;
            node.namespace.run(move || forwarder.attachments.is_in_place("eth0"))
        };
        let mut machine = Machine::start_with(&lab, node, setting)?;
        machine.attach_to(&link(node)?)?;
        ensure!(is_there(&mut machine), "{setting:?}: attached datapath reported as missing");
        match pin {
            Some(pin) => std::fs::remove_file(pins.join(pin)).with_context(|| format!("removing the pin {pin}"))?,
            // Deleting the qdisc also deletes its filters.
            None => drop(node.namespace.text("tc qdisc del dev eth0 clsact")?),
        }
        ensure!(!is_there(&mut machine), "{setting:?}: removal of {} was not detected", pin.unwrap_or("its filters"));
        machine.attach_to(&link(node)?)?;
        ensure!(is_there(&mut machine), "{setting:?}: not attached again");
    }
    Ok(())
}

/// Returns the bpffs directory that holds the pinned BPF links of a node's LAN interface.
fn pins(served: &Served, node: &str) -> anyhow::Result<PathBuf> {
    let agent = served.cluster.agents.get(node).context("no agent runs there")?;
    let layout = announcer_ebpf::abi::LAYOUT_VERSION;
    Ok(agent.bpffs().join(format!("v{layout}/links/eth0")))
}

/// Returns the MAC addresses that answer an ARP request for the VIP.
fn answers(served: &Served) -> anyhow::Result<Vec<Mac>> {
    let answers = wire::arp_answers(served.cluster.lab.client(), served.vip, Duration::from_millis(50))?;
    Ok(answers.iter().map(|answer| answer.sender_mac).collect())
}

fn healed(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::with_flags(scope, NATIVE_XDP)?;
    let mut figures = Vec::new();
    // Without its XDP program, the leader does not answer probes, so the VIP may fail over.
    for name in ["egress", "ingress", "xdp"] {
        let leader = served.cluster.leader(served.vip)?;
        let pins = pins(served, &leader)?;
        let node = served.cluster.node(&leader)?;
        let has_link = name == "xdp" || kernel::has_tcx();
        if has_link {
            // Removing the pin drops the last reference, which detaches the program.
            std::fs::remove_file(pins.join(name)).with_context(|| format!("removing the pin {name}"))?;
        } else {
            node.namespace.text(&format!("tc filter del dev eth0 {name}"))?;
        }
        let gone = Instant::now();
        wait_for("the program is attached again", Duration::from_secs(10), || {
            Ok(if has_link { pins.join(name).exists() } else { node.programs("eth0")?.counts() == [1, 1, 1] })
        })?;
        wait_for("the leader answers", Duration::from_secs(10), || Ok(answers(served)?.len() == 1))?;
        figures.push(format!("{name} back after {:.1} s", gone.elapsed().as_secs_f64()));
        served.cluster.wait_served(served.vip)?;
        ensure!(name == "xdp" || served.answered_by()? == leader, "the VIP moved");
    }
    scope.note(figures.join(", "));
    Ok(())
}

fn given_up(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::with_flags(scope, NATIVE_XDP)?;
    let leader = served.cluster.leader(served.vip)?;
    let (pins, node) = (pins(served, &leader)?, served.cluster.node(&leader)?);
    let agent = &served.cluster.agents[&leader];
    // Another program takes the XDP hook while the agent is paused.
    agent.hold(true)?;
    std::fs::remove_file(pins.join("xdp"))?;
    // The kernel releases an unpinned BPF link asynchronously.
    let foreign = wait_until("the foreign XDP program is attached", Duration::from_secs(10), || {
        Foreign::attach(&node.namespace, "eth0", Place::Xdp).map(Some)
    });
    agent.hold(false)?;
    let foreign = foreign?;
    let gone = Instant::now();
    let new = wait_until("another node answers for the VIP", Duration::from_secs(15), || {
        Ok(answers(served)?.into_iter().find(|mac| *mac != node.mac))
    })?;
    let figure = format!("{new} answered after {:.1} s", gone.elapsed().as_secs_f64());
    served.cluster.wait_served(served.vip)?;
    wait_for("the old leader no longer reports that it announces the VIP", Duration::from_secs(30), || {
        Ok(agent.items("vips")?[0]["local"]["announcedOn"].as_array().is_none_or(Vec::is_empty))
    })?;
    wait_for("its Lease names the new leader", Duration::from_secs(15), || {
        Ok(served.cluster.leader(served.vip)? != leader)
    })?;
    drop(foreign);
    wait_for("the datapath is reattached once the XDP hook is free", Duration::from_secs(45), || {
        Ok(agent.node_status()?["interfaces"][0]["mode"] == "native-frags")
    })?;
    scope.note(figure);
    Ok(())
}

fn unpinned(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::with_flags(scope, NATIVE_XDP)?;
    let leader = served.cluster.leader(served.vip)?;
    let number = served.cluster.node(&leader)?.number;
    let agent = served.cluster.agent(&leader)?;
    // A running agent would re-create the pins of its links during the removal.
    agent.hold(true)?;
    std::fs::remove_dir_all(agent.bpffs()).or_else(|error| {
        // The directory itself may stay.
        if agent.bpffs().read_dir()?.next().is_none() { Ok(()) } else { Err(error) }
    })?;
    agent.hold(false)?;
    let status = agent.wait_end(Duration::from_secs(10))?;
    ensure!(!status.success(), "the agent exited with status 0");
    let message = agent.log();
    ensure!(message.contains("pinned BPF maps") && message.contains("removed"), "its log ends: {}", agent.last_line());
    // Restart the agent, as the kubelet would.
    served.cluster.start_agent(number, &[])?;
    served.cluster.wait_agents()?;
    served.cluster.wait_served(served.vip)
}
