//! Tests of upgrades and downgrades between agents with different map layouts, under traffic.

use std::{
    fs,
    net::Ipv4Addr,
    time::{Duration, Instant},
};

use announcer_core::names::{EGRESS_ANNOTATION, PORTS_ANNOTATION};
use announcer_ebpf::abi::{Addr, FlowTableKey};
use anyhow::{Context, ensure};
use aya::programs::links::{FdLink, PinnedLink};
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Agent, Build, Cluster, NATIVE_XDP, agent::binary_of},
    kube::{Kind, objects},
    lab::{
        POD_PORT, Shape, cgroups, kernel,
        traffic::{Held, Probe, Prober, UdpStream, fetch},
    },
    runner::{Case, Scope, Suite},
    shared_cluster::{Restarts, Served},
    wait::{wait_for, wait_until},
};

const REQUEST_INTERVAL: Duration = Duration::from_millis(20);
/// Request timeout. It is shorter than the first SYN retransmission, so that a lost packet fails the request.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(900);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The steps that an agent performs, in order, to migrate the datapath to another BPF map layout.
const STEPS: [&str; 6] =
    ["maps_created", "maps_populated", "egress_attached", "ingress_replaced", "flows_copied", "old_layout_retired"];

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "map_layout_upgrade_and_downgrade_preserve_1000_connections", there_and_back).limit(480),
        Case::new(Suite::Lab, "old_or_new_agent_recovers_from_interrupted_upgrade", |scope| {
            killed(scope, &STEPS[2..4])
        })
        .long()
        .limit(240),
        Case::new(Suite::Lab, "agent_recovers_from_upgrade_interrupted_at_every_step", |scope| killed(scope, &STEPS))
            .limit(480)
            .long(),
        Case::new(Suite::Lab, "agent_exits_on_incompatible_map_layout_and_datapath_keeps_forwarding", refused)
            .limit(180),
    ]
    .into_iter()
    .map(|case| case.group("upgrade"))
    .chain([
        Case::new(Suite::Lab, "upgrade_that_changes_hook_loses_no_traffic", changed_hook).limit(240),
        Case::new(Suite::Lab, "upgrade_migrates_all_interfaces_in_every_attach_mode", every_link).limit(360).long(),
        Case::new(Suite::Lab, "upgrade_migrates_200000_flows_within_96_mib_memory_limit", many).limit(120).long(),
    ])
    .map(Case::upgrades)
    .collect()
}

/// Client traffic that runs while agents are replaced.
struct Load {
    requests: Prober,
    datagrams: UdpStream,
    /// Long-lived connections, each group labelled with its traffic pattern.
    held: Vec<(&'static str, Held)>,
    connections: usize,
    /// When an agent was found to have aborted between replacing the ingress program and copying the last flows.
    /// Connections that were opened just before the replacement stall until the next agent copies their flows.
    aborted_before_copy: Option<Instant>,
}

impl Load {
    /// Starts the client traffic.
    ///
    /// Half of the connections are opened while the Service has a single pod. The Service is then scaled up, so these
    /// connections depend on the nodes keeping the previous Maglev table.
    fn start(served: &Served, connections: usize) -> anyhow::Result<Self> {
        let (client, to) = (served.cluster.lab.client(), served.http());
        let interval = Duration::from_secs(1);
        let one = connections / 10;
        served.cluster.set_pods("web", &[0])?;
        served.wait_pods(&["p1-1"])?;
        let mut held = vec![
            ("sending to the first pod", Held::open(client, to, 3 * one, interval)?),
            ("idle at the first pod", Held::open_idle(client, to, one)?),
            ("receiving from the first pod", Held::open_listening(client, to, one, interval / 2)?),
        ];
        served.cluster.set_pods("web", &[0, 1, 2])?;
        served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
        held.extend([
            ("sending", Held::open(client, to, 2 * one, interval)?),
            ("idle", Held::open_idle(client, to, one)?),
            ("receiving", Held::open_listening(client, to, connections - 8 * one, interval / 2)?),
        ]);
        let requests = Prober::start(client, to, REQUEST_INTERVAL, REQUEST_TIMEOUT);
        let datagrams = UdpStream::start(client, served.dns(), REQUEST_INTERVAL / 4);
        let load = Self { requests, datagrams, held, connections, aborted_before_copy: None };
        load.wait_more()?;
        Ok(load)
    }

    /// Waits until every active connection has exchanged more data and more requests have completed.
    fn wait_more(&self) -> anyhow::Result<()> {
        let exchanged = |held: &[(&str, Held)]| held.iter().map(|(_, held)| held.exchanged()).sum::<u64>();
        let (requests, numbers) = (self.requests.so_far().probes.len(), exchanged(&self.held));
        wait_for("the clients make progress", WAIT_TIMEOUT, || {
            let more = exchanged(&self.held) - numbers;
            Ok(self.requests.so_far().probes.len() >= requests + 50 && more >= 2 * self.connections as u64)
        })
    }

    fn ensure_nothing_lost(self) -> anyhow::Result<()> {
        let (requests, datagrams) = (self.requests.finish()?, self.datagrams.finish()?);
        eprintln!("{}; {} datagrams, lost {:?}", requests.summary(), datagrams.sent, datagrams.lost);
        let (mut broken, mut whole) = (Vec::new(), 0);
        for (what, held) in self.held {
            let report = held.finish()?;
            eprintln!("{what}: {:?} intact, {} broken", report.whole, report.broken.len());
            whole += report.whole.values().sum::<usize>();
            broken.extend(report.broken.into_iter().map(|why| format!("{what}: {why}")));
        }
        ensure!(
            broken.is_empty(),
            "{} of {} broken: {:#?}",
            broken.len(),
            self.connections,
            &broken[..broken.len().min(20)]
        );
        ensure!(whole == self.connections, "only {whole} of {} connections completed", self.connections);
        let has_stalled = |probe: &&Probe| {
            self.aborted_before_copy.is_some_and(|at| probe.begun < at && at - probe.begun < 2 * REQUEST_TIMEOUT)
        };
        let is_whole = requests.lost().iter().all(has_stalled);
        ensure!(is_whole, "requests were lost at {}: {}", requests.lost_when(), requests.summary());
        ensure!(datagrams.lost.is_empty(), "{} of {} datagrams lost", datagrams.lost.len(), datagrams.sent);
        Ok(())
    }
}

/// Returns the BPF map layout versions that are pinned on the agent's node.
fn layouts(agent: &Agent) -> anyhow::Result<Vec<String>> {
    let entries = fs::read_dir(agent.bpffs())?;
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Returns the kernel's ID of the tcx link at the ingress of the node's interface, or `None` if the node uses clsact.
fn ingress_link_id(agent: &Agent) -> anyhow::Result<Option<u32>> {
    let pin = agent.bpffs().join(&layouts(agent)?[0]).join("links/eth0/ingress");
    if pin.with_file_name("ingress-filter").exists() {
        return Ok(None);
    }
    Ok(Some(FdLink::from(PinnedLink::from_pin(pin)?).info()?.id()))
}

/// Waits until a node's agent is ready, and returns the BPF map layout version that the agent uses. Also checks that no
/// maps of another version remain pinned.
fn settled(served: &mut Served, node: &str) -> anyhow::Result<u64> {
    let agent = served.cluster.agent(node)?;
    agent.wait_ready(WAIT_TIMEOUT)?;
    let shown = wait_until("the agent answers", WAIT_TIMEOUT, || agent.node_status().map(Some))?;
    let layout = shown["layout"].as_u64().context("status does not show the layout")?;
    let pinned = layouts(agent)?;
    ensure!(pinned == [format!("v{layout}")], "{node} works with layout {layout} and has pins of {pinned:?}");
    Ok(layout)
}

/// Replaces a node's agent with another build, and returns the BPF map layout versions before and after the
/// replacement.
fn replace(served: &mut Served, node: &str, build: Build, extra: &[&str]) -> anyhow::Result<(u64, u64)> {
    let before = settled(served, node)?;
    served.cluster.replace_agent(node, build, extra)?;
    Ok((before, settled(served, node)?))
}

fn there_and_back(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    // The other build may be a release without port ranges and egress, which must discard their entries.
    let mut whole_ip = objects::service("whole-ip");
    whole_ip["metadata"]["annotations"] = json!({PORTS_ANNOTATION: "all", EGRESS_ANNOTATION: "true"});
    served.cluster.api().merge(Kind::Pool, (None, "lan"), json!({"spec": {"allowEgress": true}}), false)?;
    served.cluster.api().apply(&whole_ip)?;
    served.cluster.set_pods("whole-ip", &[0, 1, 2])?;
    let in_range = (served.cluster.address("whole-ip", WAIT_TIMEOUT)?, POD_PORT).into();
    let wait_range = |served: &Served| {
        wait_until("the range works", WAIT_TIMEOUT, || {
            fetch(served.cluster.lab.client(), in_range, REQUEST_TIMEOUT).map(Some)
        })
    };
    wait_range(served)?;
    let mut restarts = Restarts::begin(served)?;
    let load = Load::start(served, 1_000)?;
    let mut notes = Vec::new();
    for build in [Build::NextLayout, Build::Usual] {
        for node in ["n1", "n2", "n3"] {
            let link = ingress_link_id(served.cluster.agent(node)?)?;
            let (before, after) = restarts.run(|| replace(served, node, build, &[]))?;
            let is_same_link = ingress_link_id(served.cluster.agent(node)?)? == link;
            ensure!(is_same_link, "{node} has a new tcx link, so two ingress programs have run at the same time");
            ensure!(before != after, "{node} still has layout {before} after its agent was replaced");
            load.wait_more()?;
            notes.push(format!("{node} to v{after}: {}", migration_summary(served.cluster.agent(node)?)?));
        }
    }
    notes.push(restarts.ensure_leader_kept(served)?);
    load.ensure_nothing_lost()?;
    wait_range(served)?;
    served.cluster.remove("whole-ip")?;
    notes.into_iter().for_each(|note| scope.note(note));
    Ok(())
}

fn killed(scope: &mut Scope, steps: &[&'static str]) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let node = served.cluster.leader(served.vip)?;
    let mut load = Load::start(served, 200)?;
    // Kill the agent after each step, alternating the version of the agent that follows.
    for (step, next) in steps.iter().copied().zip([Build::NextLayout, Build::Usual].into_iter().cycle()) {
        served.cluster.replace_agent(&node, Build::NextLayoutKilled(step), &[])?;
        let status = served.cluster.agent(&node)?.wait_end(WAIT_TIMEOUT)?;
        ensure!(!status.success(), "the agent exited successfully instead of aborting");
        if step == "ingress_replaced" {
            load.aborted_before_copy = Some(Instant::now());
        }
        load.wait_more()?;
        served.cluster.replace_agent(&node, next, &[])?;
        settled(served, &node).with_context(|| format!("{next:?} after an abort at step `{step}`"))?;
        load.wait_more()?;
        if next != Build::Usual {
            replace(served, &node, Build::Usual, &[])?;
        }
    }
    load.ensure_nothing_lost()
}

/// An upgrade may change the attach mode, through a flag or a new default.
fn changed_hook(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::with_flags(scope, NATIVE_XDP)?;
    served.cluster.flags = &[];
    let leader = served.cluster.leader(served.vip)?;
    let load = Load::start(served, 200)?;
    for (build, flags) in [(Build::NextLayout, &[][..]), (Build::Usual, NATIVE_XDP), (Build::Usual, &[])] {
        replace(served, &leader, build, flags)?;
        let programs = served.cluster.node(&leader)?.programs("eth0")?;
        ensure!(programs.counts() == [usize::from(flags == NATIVE_XDP), 1, 1], "with {flags:?}: {programs:?}");
        load.wait_more()?;
    }
    load.ensure_nothing_lost()
}

fn every_link(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    served.cluster.lab.prepare_for_xdp()?;
    served.cluster.node("n1")?.namespace.ip(&[
        "link add eth7 type veth peer name eth8".to_owned(),
        "addr add 10.77.0.1/24 dev eth7".to_owned(),
        "link set eth7 up".to_owned(),
        "link set eth8 up".to_owned(),
    ])?;
    // The kernel drops outgoing packets while an interface gets its first clsact qdisc (`qdisc_graft` deactivates it).
    // That is unrelated to upgrades, so do it before the clients start.
    served.cluster.node("n1")?.namespace.text("tc qdisc replace dev eth0 clsact")?;
    let load = Load::start(served, 100)?;
    for (setting, mode) in [("native", "native-frags"), ("clsact", "clsact"), ("auto", kernel::tc_mode_name())] {
        let flags = ["--attach-mode", setting, "--interface", "eth0", "--interface", "eth7"];
        for build in [Build::Usual, Build::NextLayout, Build::Usual] {
            replace(served, "n1", build, &flags)?;
            let agent = served.cluster.agent("n1")?;
            let shown = wait_until("the agent answers", WAIT_TIMEOUT, || agent.node_status().map(Some))?;
            let links = shown["interfaces"].as_array().context("no links")?;
            ensure!(links.len() == 2 && links.iter().all(|link| link["mode"] == mode), "{shown}");
            load.wait_more()?;
        }
    }
    served.cluster.node("n1")?.namespace.ip(&["link del eth7".to_owned()])?;
    replace(served, "n1", Build::Usual, &[])?;
    load.ensure_nothing_lost()
}

/// Evicts a build's binary from the page cache, except for pages that other processes use.
fn forget_cached(build: Build) -> anyhow::Result<()> {
    let file = fs::File::open(binary_of(build)?)?;
    Ok(posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)
}

fn many(scope: &mut Scope) -> anyhow::Result<()> {
    const MANY: u32 = 200_000;
    const LIMIT: u64 = 96 << 20;
    let run = scope.run;
    let mut cluster = Cluster::without_agents(run, Shape { nodes: 1, clients: 1 })?;
    cgroups::with_memory_limit(run, "first", LIMIT, || cluster.start_agent(1, &[]))?;
    cluster.start_pool()?;
    cluster.wait_agents()?;
    let served = &mut Served::on(cluster)?;
    served.cluster.wait_served(served.vip)?;
    let held = Held::open(served.cluster.lab.client(), served.http(), 30, Duration::from_secs(1))?;
    // Clone an existing flow with different client addresses.
    let mut flows = served.cluster.agent("n1")?.flows()?;
    // Use an open flow, because closed ones expire quickly.
    let mut open = flows.iter().filter(|found| found.as_ref().is_ok_and(|(_, entry)| !entry.state.is_ending()));
    let (flow, entry) = open.next().context("no open flow is at n1")??;
    for client in (0..MANY).map(|n| Addr::from(Ipv4Addr::from_bits(0x0B00_0000 + n))) {
        flows.insert(FlowTableKey { client, ..flow }, entry, 0)?;
    }
    let replace = |served: &mut Served, pod, build| {
        // A new image is read from disk, and its page cache is charged to the pod.
        forget_cached(build)?;
        cgroups::with_memory_limit(run, pod, LIMIT, || served.cluster.replace_agent("n1", build, &[]))?;
        settled(served, "n1")
    };
    replace(served, "second", Build::NextLayout)?;
    let agent = served.cluster.agent("n1")?;
    wait_for("all flows are counted", WAIT_TIMEOUT, || {
        let shown = agent.node_status()?;
        let used = |map: &Value| (map["name"] == "flows").then(|| map["used"].as_u64())?;
        Ok(shown["maps"].as_array().and_then(|maps| maps.iter().find_map(used)) >= Some(MANY.into()))
    })?;
    let memory = cgroups::memory(agent.id())?;
    ensure!(memory <= LIMIT, "the agent uses {memory} bytes, so the memory limit is not enforced");
    let summary = format!("{}; {} MiB", migration_summary(agent)?, memory >> 20);
    replace(served, "third", Build::Usual)?;
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{report:?}");
    scope.note(summary);
    Ok(())
}

/// Returns the statistics that the agent logged for its most recent datapath migration.
fn migration_summary(agent: &Agent) -> anyhow::Result<String> {
    let log = agent.log();
    let summary = log.lines().rfind(|line| line.contains("switched_in"));
    let summary = summary.context("the agent did not log a datapath migration")?;
    Ok(summary.to_owned())
}

fn refused(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let load = Load::start(served, 100)?;
    let agent = served.cluster.agent("n1")?;
    agent.terminate(WAIT_TIMEOUT)?;
    let (known, foreign) = (agent.bpffs().join(&layouts(agent)?[0]), agent.bpffs().join("v900"));
    let before = agent.log().len();
    fs::rename(&known, &foreign)?;
    fs::remove_file(foreign.join("LAYOUT"))?;
    served.cluster.replace_agent("n1", Build::Usual, &[])?;
    let agent = served.cluster.agent("n1")?;
    let status = agent.wait_end(WAIT_TIMEOUT)?;
    let log = agent.log();
    let message = &log[before..];
    ensure!(
        !status.success() && message.contains("layout 900") && message.contains("`announcer cleanup`"),
        "{message}"
    );
    ensure!(layouts(agent)? == ["v900"], "the agent left pins of its own");
    load.wait_more()?;
    fs::rename(&foreign, &known)?;
    served.cluster.replace_agent("n1", Build::Usual, &[])?;
    settled(served, "n1")?;
    load.wait_more()?;
    load.ensure_nothing_lost()?;

    // An operator who accepts losing the connections can run `announcer cleanup` and start any version.
    replace(served, "n1", Build::NextLayout, &[])?;
    let agent = served.cluster.agent("n1")?;
    agent.terminate(WAIT_TIMEOUT)?;
    let cleaned = agent.cli(&["cleanup"])?;
    ensure!(cleaned.status.success(), "{}", String::from_utf8_lossy(&cleaned.stderr));
    ensure!(!agent.bpffs().exists(), "pins are left: {:?}", layouts(agent)?);
    served.cluster.replace_agent("n1", Build::Usual, &[])?;
    settled(served, "n1").map(drop)
}
