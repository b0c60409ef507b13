//! Tests that the datapath keeps forwarding while agents are killed, restarted or stopped.

use std::{net::IpAddr, time::Duration};

use announcer_core::problem::ProblemKind;
use anyhow::{Context, ensure};

use crate::{
    networks::set_up_dedicated_vlan,
    support::{
        cluster::Cluster,
        lab::{
            GATEWAY, GATEWAY_V6, Shape, kernel,
            traffic::{Held, Prober, UdpStream, fetch},
        },
        runner::{Case, Scope, Suite},
        shared_cluster::{Restarts, Served},
        wait::wait_for,
    },
};

/// Interval between client requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(10);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "killing_agent_on_leader_node_loses_no_requests", killed),
        Case::new(Suite::Lab, "agent_restart_under_load_loses_no_packets", restarted),
        Case::new(Suite::Lab, "sigterm_leaves_datapath_attached", terminated),
        Case::new(Suite::Lab, "status_reports_strict_rp_filter_and_suggests_sysctl", strict),
        Case::new(Suite::Lab, "cli_shows_interfaces_vips_and_services", shown),
    ]
    .into_iter()
    .map(|case| case.group("agents").limit(90))
    .chain([
        Case::new(Suite::Lab, "status_reports_asymmetric_return_path", asymmetric_return_path).long(),
        Case::new(Suite::Lab, "node_without_default_route_keeps_serving_after_agent_restart", without_router).long(),
    ])
    .collect()
}

/// Continuous client traffic that runs while an agent is disrupted.
pub(crate) struct Load {
    requests: Prober,
    datagrams: UdpStream,
    held: Held,
}

impl Load {
    pub(crate) fn start(served: &Served) -> anyhow::Result<Self> {
        let client = served.cluster.lab.client();
        let load = Self {
            requests: Prober::start(client, served.http(), REQUEST_INTERVAL, REQUEST_TIMEOUT),
            datagrams: UdpStream::start(client, served.dns(), Duration::from_millis(2)),
            held: Held::open(client, served.http(), 50, Duration::from_millis(100))?,
        };
        load.wait_more(100)?;
        Ok(load)
    }

    /// Waits until `count` more requests have completed or timed out.
    pub(crate) fn wait_more(&self, count: usize) -> anyhow::Result<()> {
        self.requests.wait_more(count)
    }

    pub(crate) fn ensure_nothing_lost(self) -> anyhow::Result<()> {
        let (requests, datagrams, held) = (self.requests.finish()?, self.datagrams.finish()?, self.held.finish()?);
        eprintln!("{}; {} datagrams, lost {:?}", requests.summary(), datagrams.sent, datagrams.lost);
        ensure!(requests.lost().is_empty(), "requests were lost: {}", requests.summary());
        ensure!(datagrams.lost.is_empty(), "{} of {} datagrams lost", datagrams.lost.len(), datagrams.sent);
        ensure!(held.broken.is_empty(), "held connections broke: {:?}", held.broken);
        Ok(())
    }
}

fn killed(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let leader = served.cluster.leader(served.vip)?;
    let load = Load::start(served)?;
    served.cluster.agent(&leader)?.kill();
    load.wait_more(300)?;
    ensure!(served.answered_by()? == leader, "the node stopped answering after its agent was killed");
    load.ensure_nothing_lost()?;
    let number = served.cluster.node(&leader)?.number;
    served.cluster.start_agent(number, &[])?;
    served.cluster.wait_agents()
}

fn restarted(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let mut restarts = Restarts::begin(served)?;
    let load = Load::start(served)?;
    for number in 1..=3 {
        restarts.run(|| served.cluster.start_agent(number, &[]).and_then(|()| served.cluster.wait_agents()))?;
        load.wait_more(50)?;
    }
    load.ensure_nothing_lost()?;
    let note = restarts.ensure_leader_kept(served)?;
    scope.note(note);
    Ok(())
}

fn terminated(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let leader = served.cluster.leader(served.vip)?;
    let load = Load::start(served)?;
    let status = served.cluster.agent(&leader)?.terminate(Duration::from_secs(10))?;
    ensure!(status.success(), "the agent exited with {status}");
    load.wait_more(100)?;
    ensure!(served.answered_by()? == leader);
    load.ensure_nothing_lost()?;
    let number = served.cluster.node(&leader)?.number;
    served.cluster.start_agent(number, &[])?;
    served.cluster.wait_agents()
}

fn strict(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let node = served.cluster.lab.node(1);
    let agent = served.cluster.agents.get(&node.name).context("node 1 has no agent")?;
    let is_reported =
        || -> anyhow::Result<bool> { agent.has_problem(ProblemKind::StrictRpFilter, "net.ipv4.conf.eth0.rp_filter=2") };
    node.namespace.sysctl("ipv4/conf/eth0/rp_filter", "1")?;
    wait_for("the strict rp_filter is reported with its fix", Duration::from_secs(20), is_reported)?;
    // Apply the suggested fix.
    node.namespace.sysctl("ipv4/conf/eth0/rp_filter", "2")?;
    wait_for("the problem is resolved", Duration::from_secs(20), || Ok(!is_reported()?))?;
    node.namespace.sysctl("ipv4/conf/eth0/rp_filter", "0")
}

fn asymmetric_return_path(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    set_up_dedicated_vlan(&cluster, cluster.lab.node(1))?;
    let route = format!("default via {GATEWAY} dev eth0 metric 4000");
    cluster.lab.node(1).namespace.ip(&[format!("route del {route}")])?;
    cluster.flags = &["--interface", "eth0"];
    cluster.start()?;
    let pods = cluster.add_pods(&[1])?;
    let vip = cluster.serve("web", &pods)?;
    let client = cluster.lab.client();
    wait_for("the asymmetric return path is reported", Duration::from_secs(30), || {
        ensure!(fetch(client, (vip, 80).into(), REQUEST_TIMEOUT).is_err(), "the router did not drop the replies");
        cluster.agents["n1"].has_problem(ProblemKind::AsymmetricReturnPath, "eth0")
    })?;
    cluster.lab.node(1).namespace.ip(&[format!("route add {route}")])?;
    cluster.wait_served(vip)
}

/// Tests an agent on a node without a default route, as when the node boots before its router after a power failure.
fn without_router(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 1, clients: 1 })?;
    let set_routes = |cluster: &Cluster, verb: &str| {
        let routes = [IpAddr::from(GATEWAY), GATEWAY_V6.into()];
        cluster.lab.node(1).namespace.ip(&routes.map(|gateway| format!("route {verb} default via {gateway}")))
    };
    set_routes(&cluster, "del")?;
    cluster.start_pool()?;
    cluster.start_agent(1, &[])?;
    wait_for("the agent waits for a default route", Duration::from_secs(20), || {
        Ok(cluster.agents["n1"].log().contains("--interface"))
    })?;
    set_routes(&cluster, "add")?;
    cluster.wait_agents()?;
    let pods = cluster.add_pods(&[1])?;
    let vip = cluster.serve("web", &pods)?;
    cluster.wait_served(vip)?;

    set_routes(&cluster, "del")?;
    let load = Prober::start(cluster.lab.client(), (vip, 80).into(), REQUEST_INTERVAL, REQUEST_TIMEOUT);
    let status = cluster.agent("n1")?.terminate(Duration::from_secs(10))?;
    ensure!(status.success(), "the agent exited with {status}");
    cluster.start_agent(1, &[])?;
    cluster.wait_agents()?;
    let status = cluster.agents["n1"].node_status()?;
    ensure!(status["interfaces"][0]["name"] == "eth0", "{status}");
    let report = load.finish()?;
    ensure!(report.lost().is_empty(), "{}", report.summary());
    Ok(())
}

fn shown(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let leader = served.cluster.leader(served.vip)?;
    let agent = served.cluster.agents.get(&leader).context("the leader has no agent")?;
    let status = agent.node_status()?;
    ensure!(status["node"] == leader.as_str() && status["programmed"] == true, "{status}");
    ensure!(
        status["interfaces"][0]["name"] == "eth0" && status["interfaces"][0]["mode"] == kernel::tc_mode_name(),
        "{status}"
    );
    ensure!(status["interfaces"][0]["attachReason"] == "softwareDevice", "{status}");
    let status = agent.json("status")?;
    ensure!(status["local"]["node"] == leader.as_str(), "{status}");
    ensure!(status["nodes"].as_array().is_some_and(|n| n.len() == 3), "{status}");
    let vips = agent.items("vips")?;
    ensure!(vips[0]["address"] == served.vip.to_string() && vips[0]["leader"] == leader.as_str(), "{vips}");
    ensure!(vips[0]["local"]["announcedOn"][0] == "eth0", "{vips}");
    let services = agent.items("services")?;
    ensure!(services[0]["name"] == "web" && services[0]["forwarding"]["mode"] == "dsr", "{services}");
    for command in ["status", "vips", "services"] {
        let output = agent.cli(&[command])?;
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.success() && text.contains(&leader), "announcer {command}: {text}");
    }
    Ok(())
}
