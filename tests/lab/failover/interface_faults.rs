//! Interface and node faults, from a link flap to a replaced NIC. The cluster recovers without an agent restart.

use std::{net::Ipv4Addr, thread::sleep, time::Duration};

use announcer_core::state::Mac;
use anyhow::ensure;

use super::client_load::BackgroundLoad;
use crate::support::{
    cluster::{Carrier, Cluster},
    kube::{Kind, objects},
    lab::{Node, Shape, wire},
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::wait_for,
};

/// Maximum time to recover from a fault. The limit is generous; each test reports the measured time.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

type Event = fn(&mut Served, leader: u8, other: u8) -> anyhow::Result<()>;

pub(crate) fn cases() -> Vec<Case> {
    let events: [(&str, Event); 6] = [
        ("cluster_recovers_from_link_flaps", flap),
        ("peers_learn_changed_node_mac", new_mac),
        ("peers_learn_changed_node_ip", new_address),
        ("datapath_reattaches_to_recreated_interface", new_link),
        ("powered_off_node_rejoins_after_boot", boot),
        ("cluster_recovers_from_one_minute_lan_outage", bounce),
    ];
    let mut cases: Vec<Case> = events
        .into_iter()
        .map(|(name, event)| {
            let case = Case::new(Suite::Lab, name, move |scope| heals(scope, event)).group("links").limit(150);
            if name.contains("minute") { case.long().limit(300) } else { case }
        })
        .collect();
    let name = "stale_or_flushed_neighbour_entries_cause_no_request_loss";
    cases.push(Case::new(Suite::Lab, name, neighbours).group("links"));
    cases.push(Case::new(Suite::Lab, "interface_can_be_selected_by_alias_or_altname", by_alias).long());
    cases
}

fn served(scope: &mut Scope) -> anyhow::Result<&mut Served> {
    let served = scope.shared(|scope| Served::on(Cluster::new(scope.run, Shape { nodes: 3, clients: 2 })?))?;
    served.cluster.ensure_agents_run()?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    Ok(served)
}

/// Injects a fault on the VIP's leader and on one other node, and checks that the cluster recovers.
///
/// Waits until exactly one node announces the VIP and all pods are reachable, then checks that no agent has exited.
fn heals(scope: &mut Scope, event: Event) -> anyhow::Result<()> {
    let served = served(scope)?;
    let leader = served.cluster.node(&served.cluster.leader(served.vip)?)?.number;
    let other = leader % 3 + 1;
    let background = BackgroundLoad::start(served)?;
    event(served, leader, other)?;
    wait_for("one node answers for the VIP, and all pods are reached", RECOVERY_TIMEOUT, || {
        served.answered_by()?;
        served.wait_pods(&["p1-1", "p2-1", "p3-1"]).map(|()| true)
    })?;
    served.cluster.ensure_agents_run()?;
    let summary = background.finish()?.summary();
    scope.note(summary);
    Ok(())
}

fn flap(served: &mut Served, leader: u8, other: u8) -> anyhow::Result<()> {
    let lab = &served.cluster.lab;
    for time in [10, 50, 200, 50, 10].map(Duration::from_millis) {
        for node in [leader, other].map(|number| lab.node(number)) {
            lab.set_cable(node, false)?;
            sleep(time);
            lab.set_cable(node, true)?;
            sleep(time);
        }
    }
    Ok(())
}

/// Disconnects all nodes for a minute, as a switch reboot does.
fn bounce(served: &mut Served, _leader: u8, _other: u8) -> anyhow::Result<()> {
    let lab = &served.cluster.lab;
    lab.set_cables(&lab.nodes, false)?;
    sleep(Duration::from_secs(60));
    lab.set_cables(&lab.nodes, true)
}

fn new_mac(served: &mut Served, leader: u8, other: u8) -> anyhow::Result<()> {
    for number in [leader, other] {
        let Mac([first, .., last]) = served.cluster.lab.node(number).mac;
        served.cluster.lab.set_mac(number, Mac([first, 0x19, 0x96, 0, 1, last]))?;
    }
    Ok(())
}

fn new_address(served: &mut Served, leader: u8, other: u8) -> anyhow::Result<()> {
    for number in [leader, other] {
        let address = Ipv4Addr::new(10, 25, 150, 20 + number);
        served.cluster.lab.set_address(number, address)?;
        // Update the Node's status, as the kubelet would.
        let name = &served.cluster.lab.node(number).name;
        served.cluster.api().merge(Kind::Node, (None, name), objects::node_status(address, true), true)?;
    }
    Ok(())
}

fn new_link(served: &mut Served, leader: u8, other: u8) -> anyhow::Result<()> {
    let lab = &served.cluster.lab;
    for node in [leader, other].map(|number| lab.node(number)) {
        lab.remove_link(node)?;
        // Long enough for the agent to see that it is gone.
        sleep(Duration::from_millis(500));
        lab.make_link(node)?;
    }
    Ok(())
}

fn boot(served: &mut Served, leader: u8, other: u8) -> anyhow::Result<()> {
    for (number, carrier) in [(other, Carrier::Kept), (leader, Carrier::Lost)] {
        let Node { name, address, .. } = served.cluster.lab.node(number);
        let (name, address) = (name.clone(), *address);
        served.cluster.power_off(&name, carrier)?;
        let answers = wire::arp_answers(served.cluster.lab.client(), address, Duration::from_millis(200))?;
        ensure!(answers.is_empty(), "{name} is off, and answers: {answers:?}");
        served.cluster.power_on(&name)?;
        served.cluster.wait_agents()?;
    }
    Ok(())
}

fn neighbours(scope: &mut Scope) -> anyhow::Result<()> {
    let served = served(scope)?;
    let background = BackgroundLoad::start(served)?;
    for _ in 0..5 {
        for node in &served.cluster.lab.nodes {
            let entries = node.namespace.text("ip -4 neigh show dev eth0")?;
            let known = entries.lines().filter_map(|line| line.split_whitespace().next().zip(mac_of(line)));
            let stale = known.map(|(ip, mac)| format!("neigh replace {ip} lladdr {mac} dev eth0 nud stale"));
            node.namespace.ip(&stale.collect::<Vec<_>>())?;
        }
        background.wait_more(25)?;
        for node in &served.cluster.lab.nodes {
            node.namespace.ip(&["neigh flush dev eth0".to_owned()])?;
            let left = node.namespace.text("ip -4 neigh show dev eth0 nud permanent")?;
            ensure!(left.is_empty(), "permanent neighbour entries remain: {left}");
        }
        background.wait_more(25)?;
    }
    let seen = background.finish()?;
    seen.ensure_nothing()
}

fn by_alias(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let names = ["link set dev eth0 alias lan".to_owned(), "link property add dev eth0 altname enx1".to_owned()];
    cluster.lab.node(1).namespace.ip(&names)?;
    for name in ["lan", "enx1"] {
        cluster.start_agent(1, &["--interface", name])?;
        cluster.wait_agents()?;
        let status = cluster.agent("n1")?.node_status()?;
        ensure!(status["interfaces"].to_string().contains("eth0"), "by {name}: {status:#}");
    }
    Ok(())
}

/// Extracts the MAC address from a line of `ip neigh` output.
fn mac_of(line: &str) -> Option<&str> {
    line.split_whitespace().skip_while(|word| *word != "lladdr").nth(1)
}
