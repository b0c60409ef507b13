//! Tests that the datapath attaches and forwards traffic in every attach mode.

use std::time::Duration;

use announcer::datapath::{
    attach::ModeSetting,
    sync::Datapath,
    {self},
};
use announcer_core::state::{AttachMode, Link, Mac};
use anyhow::{bail, ensure};

use crate::support::{
    cluster::Cluster,
    datapath::{Machine, link, pods, settings, vip},
    lab::{
        Lab, Node, Pod, Shape,
        foreign::{Foreign, Place, bandwidth_manager_program, receive_queue_program},
        kernel, node_mac,
        traffic::{download, fetch, upload},
        wire::arp_answers,
    },
    runner::{Case, Scope, Suite},
    steady_state,
    wait::{wait_for, wait_until},
};

const BYTES: u64 = 20_000_000;

pub(crate) fn cases() -> Vec<Case> {
    let case = |name, body: fn(&mut Scope) -> anyhow::Result<()>| Case::new(Suite::Lab, name, body).limit(60);
    let mut all = vec![
        case("interface_without_native_xdp_falls_back_to_tc", without_xdp),
        case("attaching_to_bridge_port_fails_and_suggests_using_bridge_instead", port),
        case("datapath_falls_back_to_tcx_if_another_xdp_program_is_attached", occupied),
        case("datapath_attaches_first_in_tcx_ingress_and_egress_chains", chained),
        case("clients_on_same_host_work_with_checksum_offload", unfinished),
        case("forwarded_packets_leave_without_number_of_receive_queue", receive_queue),
        case("agent_answers_queries_while_it_loads_programs", responsive),
        case("interface_without_xdp_support_stays_idle", idle_without_xdp).limit(300).long(),
        case("only_leader_answers_arp_even_if_all_nodes_have_vip_on_kube_ipvs0", ipvs),
    ];
    for (name, setting, mode) in [
        ("native_xdp_forwards_with_mtu_1500_and_9000", ModeSetting::Native, AttachMode::NativeFrags),
        ("generic_xdp_forwards_with_mtu_1500_and_9000", ModeSetting::Generic, AttachMode::Generic),
        ("tcx_forwards_with_mtu_1500_and_9000", ModeSetting::Tcx, AttachMode::Tcx),
        ("clsact_forwards_with_mtu_1500_and_9000", ModeSetting::Clsact, AttachMode::Clsact),
    ] {
        all.push(Case::new(Suite::Lab, name, move |scope| served(scope, setting, mode)).limit(60));
    }
    all
}

/// Sets the MTU of every interface between the client and the pods.
fn set_mtu(lab: &Lab, pods: &[Pod], mtu: u32) -> anyhow::Result<()> {
    let set = |link: &str| format!("link set {link} mtu {mtu}");
    lab.lan.ip(&["br0", "n1", "n2", "c1"].map(set))?;
    for machine in lab.nodes.iter().map(|node| &node.namespace).chain(&lab.clients) {
        machine.ip(&[set("eth0")])?;
    }
    for (node, pod) in lab.nodes.iter().zip(pods) {
        node.namespace.ip(&[set("p1")])?;
        pod.namespace.ip(&[set("eth0")])?;
    }
    Ok(())
}

/// Tests forwarding in one attach mode while the MTU changes from 1500 to 9000 and back.
fn served(scope: &mut Scope, setting: ModeSetting, expected: AttachMode) -> anyhow::Result<()> {
    if expected == AttachMode::Tcx {
        kernel::require_tcx()?;
    }
    let lab = Lab::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    let pods = pods(&lab)?;
    if expected == AttachMode::NativeFrags {
        lab.prepare_for_xdp()?;
    }
    // Every connection goes through the leader to a pod of the other node.
    let behind: Vec<&Pod> = vec![&pods[1]];
    let start = |node| Machine::start_with(&lab, node, setting);
    let mut machines = lab.nodes.iter().map(start).collect::<anyhow::Result<Vec<_>>>()?;
    for mtu in [1_500, 9_000, 1_500] {
        set_mtu(&lab, &pods, mtu)?;
        for (machine, node) in machines.iter_mut().zip(&lab.nodes) {
            let mode = machine.attach_to(&Link { mtu, ..link(node)? })?;
            ensure!(mode == expected, "with an MTU of {mtu} {} is served in mode {mode:?}", node.name);
            machine.apply(1, &behind)?;
        }
        fetch(lab.client(), vip(), Duration::from_secs(2))?;
        for transfer in [upload(lab.client(), vip(), BYTES)?, download(lab.client(), vip(), BYTES)?] {
            ensure!(transfer.sent == transfer.received, "with an MTU of {mtu}: {transfer:?}");
        }
    }
    Ok(())
}

/// Builds the `Link` description of an extra interface that the test added to a node.
fn own_link(node: &Node, name: &str, number: u8) -> anyhow::Result<Link> {
    let index = node.namespace.run(|| nix::net::if_::if_nametoindex(name))?;
    Ok(Link {
        name: name.into(),
        index,
        mac: Mac([2, 0, 0, 0, 0, number]),
        addresses: vec!["10.77.0.1/24".parse()?],
        ..link(node)?
    })
}

fn without_xdp(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let node = lab.node(1);
    node.namespace.ip(&[
        "link add d0 address 02:00:00:00:00:d0 type bridge".to_owned(),
        "addr add 10.77.0.1/24 dev d0".to_owned(),
        "link set d0 up".to_owned(),
    ])?;
    let link = own_link(node, "d0", 0xd0)?;
    let mut machine = Machine::start(&lab, node)?;
    let mode = machine.attach_to(&link)?;
    ensure!(mode == kernel::tc_mode(), "a bridge is served in mode {mode:?}");
    let shown = || node.namespace.text("ip -d link show dev d0");
    ensure!(!shown()?.contains("xdp"), "{}", shown()?);
    drop(machine);

    // The next agent adopts the existing attachment.
    let mut next = Datapath::open(settings(&lab, node))?;
    let mode = node.namespace.run(|| next.attach(&link))?;
    ensure!(mode == kernel::tc_mode(), "adopted in mode {mode:?}");
    node.namespace.run(|| datapath::cleanup(&lab.bpffs(node), &lab.run_dir(node)))?;
    ensure!(!shown()?.contains("xdp"), "{}", shown()?);
    Ok(())
}

fn idle_without_xdp(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
    for node in &cluster.lab.nodes {
        node.namespace.ip(&[
            "link add vx0 type vxlan id 7 group 239.1.1.7 dstport 4789 dev eth0".to_owned(),
            format!("addr add 10.77.0.{}/24 dev vx0", node.number),
            "link set vx0 up".to_owned(),
        ])?;
    }
    cluster.flags = &["--interface", "vx0"];
    cluster.start()?;
    steady_state::check(&cluster, steady_state::LONG)
}

/// The event loop answers queries. It can report a selected interface without a mode only if it runs during the load.
fn responsive(scope: &mut Scope) -> anyhow::Result<()> {
    const TIMEOUT: Duration = Duration::from_secs(30);
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    cluster.flags = &["--interface", "eth.*"];
    cluster.start()?;
    let (node, agent) = (cluster.lab.node(1), &cluster.agents["n1"]);
    node.namespace.ip(&[1, 2, 3].map(|number| format!("link add eth{number} up type veth peer name peer{number}")))?;
    let first = wait_until("the last interface is selected", TIMEOUT, || {
        Ok(agent.node_status()?["interfaces"].get(3).cloned())
    })?;
    ensure!(first["mode"].is_null(), "the agent answered only after the load: {first}");
    // The agent loads the datapath for one interface at a time.
    for index in 1..=3 {
        wait_for("the datapath is attached", TIMEOUT, || {
            Ok(agent.node_status()?["interfaces"][index]["mode"] == kernel::tc_mode_name())
        })?;
    }

    let programs = node.programs("eth0")?;
    node.namespace.ip(&["link set eth0 mtu 1400".to_owned()])?;
    wait_for("the agent has the new MTU", TIMEOUT, || Ok(agent.node_status()?["interfaces"][0]["mtu"] == 1_400))?;
    ensure!(node.programs("eth0")? == programs, "an MTU change reloaded the datapath");
    Ok(())
}

fn port(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let node = lab.node(1);
    let mut machine = Machine::start(&lab, node)?;
    node.namespace.ip(&[
        "link add br7 type bridge".to_owned(),
        "link add d7 type veth peer name d8".to_owned(),
        "link set d7 master br7".to_owned(),
    ])?;
    let Err(error) = machine.attach_to(&own_link(node, "d7", 0xd7)?) else {
        bail!("attaching to a bridge port should fail")
    };
    let message = error.to_string();
    ensure!(message.contains("d7") && message.contains("--interface br7"), "{message}");
    Ok(())
}

/// Attaches the datapath to every node's LAN interface, with the first node as leader.
fn start<'l>(lab: &'l Lab, pods: &[&Pod], modes: ModeSetting) -> anyhow::Result<Vec<Machine<'l>>> {
    let start = |node| {
        let mut machine = Machine::start_with(lab, node, modes)?;
        machine.attach_to(&link(node)?)?;
        machine.apply(1, pods)?;
        Ok(machine)
    };
    lab.nodes.iter().map(start).collect()
}

fn fetch_some(lab: &Lab) -> anyhow::Result<()> {
    for _ in 0..10 {
        fetch(lab.client(), vip(), Duration::from_secs(2))?;
    }
    Ok(())
}

fn occupied(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    let pods = pods(&lab)?;
    let all: Vec<&Pod> = pods.iter().collect();
    let foreign = |node: &Node| Foreign::attach(&node.namespace, "eth0", Place::Xdp);
    let _foreign = lab.nodes.iter().map(foreign).collect::<anyhow::Result<Vec<_>>>()?;

    let Err(error) = start(&lab, &all, ModeSetting::Native) else {
        bail!("attaching a second XDP program should fail")
    };
    ensure!(["eth0", "foreign", "xdp off"].iter().all(|fact| error.to_string().contains(fact)), "{error}");

    for machine in start(&lab, &all, ModeSetting::Auto)? {
        let attached = machine.forwarder.attachments.attachment("eth0");
        let message =
            attached.and_then(|attached| attached.occupant.as_ref()).map_or("", |program| &program.description);
        ensure!(message.starts_with("foreign, id "), "{attached:?}");
        ensure!(attached.is_some_and(|attached| attached.mode == kernel::tc_mode()), "{attached:?}");
    }
    fetch_some(&lab)
}

fn chained(scope: &mut Scope) -> anyhow::Result<()> {
    const PLACES: [Place; 2] = [Place::TcxIngress, Place::TcxEgress];
    kernel::require_tcx()?;
    let lab = Lab::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    let pods = pods(&lab)?;
    let all: Vec<&Pod> = pods.iter().collect();
    let mut foreign = Vec::new();
    for node in &lab.nodes {
        for place in PLACES {
            foreign.push(Foreign::attach(&node.namespace, "eth0", place)?);
        }
    }
    drop(start(&lab, &all, ModeSetting::Tcx)?);
    fetch_some(&lab)?;
    // Another program is later attached ahead of announcer's. The next agent run restores the order.
    for node in &lab.nodes {
        for place in PLACES {
            foreign.push(Foreign::attach_first(&node.namespace, "eth0", place)?);
        }
    }
    ensure!(
        fetch(lab.client(), vip(), Duration::from_millis(300)).is_err(),
        "the foreign program did not terminate the tcx chain"
    );
    drop(start(&lab, &all, ModeSetting::Tcx)?);
    fetch_some(&lab)
}

fn receive_queue(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    let pods = pods(&lab)?;
    // The leader forwards every packet to the other node.
    let _machines = start(&lab, &[&pods[1]], ModeSetting::Tc)?;
    let leader = &lab.node(1).namespace;
    let _driver = Foreign::attach_program_first(leader, "eth0", Place::TcxIngress, &receive_queue_program())?;
    let _cilium = Foreign::attach_program_first(leader, "eth0", Place::TcxEgress, &bandwidth_manager_program())?;
    fetch_some(&lab)
}

fn unfinished(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    let pods = pods(&lab)?;
    lab.prepare_for_xdp()?;
    lab.client().text("ethtool -K eth0 tx on")?;
    // First forwarded through the leader, then delivered to a pod on the leader itself.
    for pod in [&pods[1], &pods[0]] {
        for machine in start(&lab, &[pod], ModeSetting::Native)? {
            let attached = machine.forwarder.attachments.attachment("eth0");
            ensure!(
                attached.is_some_and(|attached| attached.secondary_mode == Some(kernel::tc_mode())),
                "{attached:?}"
            );
        }
        for transfer in [upload(lab.client(), vip(), BYTES)?, download(lab.client(), vip(), BYTES)?] {
            ensure!(transfer.sent == transfer.received, "to {}: {transfer:?}", pod.name);
        }
    }
    Ok(())
}

fn ipvs(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    let pods = pods(&lab)?;
    let all: Vec<&Pod> = pods.iter().collect();
    for node in &lab.nodes {
        node.namespace.ip(&[
            // Down and unconnected like kube-proxy's dummy interface, a type that not every kernel supports.
            "link add kube-ipvs0 type veth peer name nowhere".to_owned(),
            format!("addr add {}/32 dev kube-ipvs0", vip().ip()),
        ])?;
    }
    let std::net::IpAddr::V4(address) = vip().ip() else { bail!("expected an IPv4 VIP") };
    let answers = arp_answers(lab.client(), address, Duration::from_millis(300))?;
    ensure!(answers.len() == 2, "without announcer every node should answer, got {answers:?}");
    for node in &lab.nodes {
        let mut machine = Machine::start(&lab, node)?;
        machine.attach_to(&link(node)?)?;
        machine.apply(2, &all)?;
    }
    let answers = arp_answers(lab.client(), address, Duration::from_millis(300))?;
    ensure!(answers.iter().map(|answer| answer.sender_mac).eq([node_mac(2)]), "{answers:?}");
    fetch_some(&lab)
}
