//! Tests of the UDP protocol that agents use to communicate with each other.

use std::{
    net::{SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Context, ensure};
use socket2::{Domain, Socket, Type};

use crate::support::{
    cluster::Agent,
    lab::{Namespace, traffic::Held, wire},
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::{wait_for, wait_until},
};

/// The default UDP port of the agents' peer protocol.
const PORT: u16 = 7962;
/// Maximum time for agents to discover each other.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "tampered_and_replayed_peer_datagrams_are_dropped_and_counted", tampered),
        Case::new(Suite::Lab, "rebooted_node_learns_previous_maglev_tables_from_peers", learns).limit(150),
    ]
    .into_iter()
    .map(|case| case.group("peers"))
    .collect()
}

fn wait_all_alive(served: &Served) -> anyhow::Result<()> {
    for (node, agent) in &served.cluster.agents {
        wait_for(&format!("{node} sees the agents of all nodes"), DISCOVERY_TIMEOUT, || {
            let status = agent.json("status")?;
            let nodes = status["nodes"].as_array().context("status names no nodes")?;
            Ok(nodes.iter().filter(|shown| shown["local"]["agent"] == "alive").count() == 3)
        })?;
    }
    Ok(())
}

/// Returns the number of peer datagrams that the agent dropped for `reason`.
fn dropped(agent: &Agent, reason: &str) -> anyhow::Result<u64> {
    let metrics = agent.metrics()?;
    let series = format!("announcer_peer_datagrams_total{{result=\"{reason}\"}} ");
    let line = metrics.lines().find_map(|line| line.strip_prefix(&series));
    line.map_or(Ok(0), |count| Ok(count.trim().parse()?))
}

fn send(from: &Namespace, to: SocketAddr, datagrams: &[Vec<u8>]) -> anyhow::Result<()> {
    from.run(|| {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        datagrams.iter().try_for_each(|datagram| socket.send_to(datagram, to).map(drop))?;
        Ok(())
    })
}

fn tampered(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    wait_all_alive(served)?;
    let node = served.cluster.lab.node(2);
    let to = SocketAddr::from((node.address, PORT));
    let recorded = wire::datagrams(&node.namespace, node.address, PORT, 20, Duration::from_secs(20))?;
    let agent = &served.cluster.agents["n2"];
    let before = nodes(agent)?;
    let reasons = ["replayed", "wrong_key", "malformed"];
    let counted = || reasons.iter().map(|reason| dropped(agent, reason)).collect::<anyhow::Result<Vec<u64>>>();
    let counts = counted()?;
    let changed = |datagram: &Vec<u8>| {
        let mut changed = datagram.clone();
        changed.iter_mut().last().into_iter().for_each(|byte| *byte ^= 1);
        changed
    };
    let cut = |datagram: &Vec<u8>| datagram[..20].to_vec();
    let client = served.cluster.lab.client();
    send(client, to, &recorded)?;
    send(client, to, &recorded.iter().map(changed).collect::<Vec<_>>())?;
    send(client, to, &recorded.iter().map(cut).collect::<Vec<_>>())?;
    wait_until("all of them are counted", Duration::from_secs(10), || {
        let more: Vec<u64> = counted()?.iter().zip(&counts).map(|(now, before)| now - before).collect();
        ensure!(more.iter().all(|more| *more >= 20), "of 20 each, {reasons:?} counted {more:?}");
        Ok(Some(()))
    })?;
    replay_with_other_version(client, agent, to, &recorded[0])?;
    let after = nodes(agent)?;
    ensure!(before == after, "{before} became {after}");
    wait_all_alive(served)
}

/// Replays `datagram` with another version byte from many source IPs, and checks that the agent logs one warning.
fn replay_with_other_version(from: &Namespace, agent: &Agent, to: SocketAddr, datagram: &[u8]) -> anyhow::Result<()> {
    const SOURCES: u8 = 20;
    let changed = [&[datagram[0] + 1], &datagram[1..]].concat();
    from.run(|| {
        for number in 0..SOURCES {
            let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
            socket.set_ip_transparent_v4(true)?;
            socket.bind(&SocketAddr::from(([10, 25, 150, 60 + number], 0)).into())?;
            socket.send_to(&changed, &to.into())?;
        }
        anyhow::Ok(())
    })?;
    wait_for("the replays are counted", DISCOVERY_TIMEOUT, || Ok(dropped(agent, "other_version")? >= SOURCES.into()))?;
    let warnings = agent.log().matches("peer=10.25.150.").count();
    ensure!(warnings == 1, "the agent logged {warnings} of the replays");
    Ok(())
}

/// Returns, for each agent, the number of Maglev tables (current and previous) that it keeps for the TCP port of
/// Service `web`.
fn tables(served: &Served) -> anyhow::Result<Vec<u64>> {
    let of = |agent: &Agent| {
        let services = agent.items("services")?;
        let ports = services[0]["local"]["ports"].as_array().context("no ports")?;
        let http = ports.iter().find(|port| port["protocol"] == "TCP").context("no TCP port")?;
        http["tables"].as_u64().context("no tables")
    };
    served.cluster.agents.values().map(of).collect()
}

fn learns(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    wait_all_alive(served)?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    served.cluster.set_pods("web", &[0, 1])?;
    served.wait_pods(&["p1-1", "p2-1"])?;
    // These connections keep the table without n3 in use, however long the reboot takes.
    let held = Held::open(served.cluster.lab.client(), served.http(), 100, Duration::from_millis(300))?;
    served.cluster.set_pods("web", &[0, 1, 2])?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    // Simulate a reboot: remove the pins and the saved state.
    served.cluster.agent("n3")?.kill();
    let cleaned = served.cluster.agent("n3")?.cli(&["cleanup"])?;
    ensure!(cleaned.status.success(), "cleanup: {}", String::from_utf8_lossy(&cleaned.stderr));
    served.cluster.start_agent(3, &[])?;
    served.cluster.wait_agents()?;
    wait_until("all nodes have the same table history, with a superseded table", Duration::from_secs(15), || {
        let tables = tables(served)?;
        ensure!(tables[0] > 1 && tables.iter().all(|other| *other == tables[0]), "tables: {tables:?}");
        Ok(Some(()))
    })?;
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "connections broke: {:#?}", report.broken);
    ensure!(report.whole.keys().any(|pod| pod == "p1-1") && report.whole.keys().any(|pod| pod == "p2-1"));
    wait_until("an idle Service has one table everywhere", Duration::from_secs(60), || {
        let tables = tables(served)?;
        ensure!(tables.iter().all(|count| *count == 1), "tables: {tables:?}");
        Ok(Some(()))
    })
}

/// Returns the nodes in the agent's status, without the fields that change with time or with rebalancing.
fn nodes(agent: &Agent) -> anyhow::Result<serde_json::Value> {
    let mut nodes = agent.json("status")?["nodes"].take();
    for node in nodes.as_array_mut().context("status names no nodes")? {
        node["reportAgeSeconds"].take();
        node["announcedVips"].take();
    }
    Ok(nodes)
}
