//! Injects one fault after another into a healthy cluster and checks the diagnosis of `announcer explain`.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    process::Output,
    thread::{self, ScopedJoinHandle},
    time::{Duration, Instant},
};

use announcer::datapath::Pins;
use announcer_ebpf::abi::{Addr, FlowEntry, FlowTableKey, HalfOpenFlow, map};
use anyhow::{Context, ensure};
use aya::maps::{Array, HashMap, Map, MapData};
use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, SYSTEM},
    kube::{
        Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::{Namespace, Shape, client_address, pod_address},
    runner::{Case, Scope, Suite},
    shared_cluster::Served,
    wait::wait_for,
};

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "explain_reports_each_injected_fault", faults).group(GROUP).limit(300),
        Case::new(Suite::Lab, "explain_is_inconclusive_if_leader_agent_hangs", hanging_agent).long().group(GROUP),
        Case::new(Suite::Lab, "explain_checks_local_pods_in_single_node_cluster", one_node).long(),
    ]
}

/// Name of the test group whose cases share the cluster from [`served`].
pub(crate) const GROUP: &str = "explain on the LAN";

/// Returns the test group's shared cluster, which has three nodes and two clients.
pub(crate) fn served(scope: &mut Scope) -> anyhow::Result<&mut Served> {
    let served = scope.shared(|scope| Served::on(Cluster::new(scope.run, Shape { nodes: 3, clients: 2 })?))?;
    served.cluster.ensure_agents_run()?;
    served.cluster.wait_served(served.vip)?;
    Ok(served)
}

/// Returns the names of the three nodes, with the VIP's leader first.
pub(crate) fn roles(cluster: &Cluster, vip: impl Into<IpAddr>) -> anyhow::Result<[String; 3]> {
    let leader = cluster.leader(vip)?;
    let others: Vec<String> = cluster.agents.keys().filter(|node| **node != leader).cloned().collect();
    let [observer, third] = &others[..] else { anyhow::bail!("{others:?}") };
    Ok([leader, observer.clone(), third.clone()])
}

/// Exit code of `announcer explain` when all checks pass.
pub(crate) const WORKS: i32 = 0;
pub(crate) const BROKEN: i32 = 1;
pub(crate) const INCONCLUSIVE: i32 = 3;

/// Runs `announcer explain` on a node repeatedly until it reports the expected result. [`expect_of`] describes `code`
/// and `text`.
pub(crate) fn expect(cluster: &Cluster, node: &str, arguments: &[&str], code: i32, text: &str) -> anyhow::Result<()> {
    expect_of(arguments, code, text, || {
        cluster.agents[node].exec(&[&["explain", "--output", "json"], arguments].concat())
    })
}

/// Calls `run_explain` repeatedly until the command exits with `code` and reports a finding that matches `text`. The
/// closure must run `announcer explain --output json`.
///
/// `text` has the form `step/Reason`, followed by space-separated words that the finding's message must contain.
///
/// If all steps pass, any finding may match. Otherwise, only the first finding with the expected verdict may match,
/// because `explain` prints that finding as its summary.
pub(crate) fn expect_of(
    arguments: &[&str],
    code: i32,
    text: &str,
    run_explain: impl Fn() -> anyhow::Result<Output>,
) -> anyhow::Result<()> {
    let begun = Instant::now();
    wait_for(&format!("{arguments:?} reports {text:?}"), Duration::from_secs(40), || {
        let output = run_explain()?;
        ensure!(output.status.code() == Some(code), "{output:?}");
        let report: Value = serde_json::from_slice(&output.stdout)?;
        let verdict = match code {
            WORKS => "passed",
            BROKEN => "failed",
            _ => "unknown",
        };
        let findings = report["findings"].as_array().context("no findings")?;
        let with_verdict = findings.iter().filter(|finding| finding["verdict"] == verdict);
        let mut candidates = with_verdict.take(if code == WORKS { usize::MAX } else { 1 });
        ensure!(candidates.any(|finding| is_expected(finding, text)), "{report}");
        Ok(true)
    })?;
    eprintln!("{:4.1} s: {arguments:?} reports {text:?}", begun.elapsed().as_secs_f64());
    Ok(())
}

/// Returns whether a JSON finding matches `expected`, which has the form `step/Reason word...`. The step is optional,
/// and the finding must contain each word.
fn is_expected(finding: &Value, expected: &str) -> bool {
    let mut words = expected.split(' ');
    let kind = words.next().unwrap_or_default();
    let (step, reason) = kind.split_once('/').map_or((None, kind), |(step, reason)| (Some(step), reason));
    let text = finding.to_string();
    step.is_none_or(|step| finding["step"] == step)
        && finding["reason"] == reason
        && words.all(|fact| text.contains(fact))
}

/// Returns a snapshot of the packet counters and VIP Leases, to detect side effects of `announcer explain`. Probe and
/// ARP counters are excluded because they always increase.
fn traces(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    const OUTCOMES: [&str; 6] = ["forwarded", "delivered", "drop", "rejected", "handover", "passthrough"];
    let mut traces = Vec::new();
    for (node, agent) in &cluster.agents {
        let metrics = agent.metrics()?;
        let outcomes = metrics.lines().filter_map(|line| line.strip_prefix("announcer_packets_total{outcome=\""));
        let of_packets = outcomes.filter(|line| OUTCOMES.iter().any(|outcome| line.starts_with(outcome)));
        traces.extend(of_packets.map(|line| format!("{node} {line}")));
    }
    ensure!(traces.len() > OUTCOMES.len() * cluster.agents.len(), "{traces:?}");
    let leases = cluster.api().list(Kind::Lease, Some(SYSTEM))?;
    let is_of_vip = |lease: &&Value| lease["metadata"]["name"].as_str().is_some_and(|name| name.starts_with("vip-"));
    traces.extend(leases.iter().filter(is_of_vip).map(ToString::to_string));
    Ok(traces)
}

/// Counts the flow table entries that belong to the given clients, summed over all nodes.
fn flows_of(cluster: &Cluster, clients: &[IpAddr]) -> anyhow::Result<usize> {
    let is_theirs = |client: Addr| clients.contains(&client.ip());
    let mut count = 0;
    for agent in cluster.agents.values() {
        let pins = Pins::new(agent.bpffs());
        let flows: HashMap<_, FlowTableKey, FlowEntry> =
            Map::HashMap(MapData::from_pin(pins.map(map::FLOWS))?).try_into()?;
        count += flows.keys().filter(|key| key.as_ref().is_ok_and(|key| is_theirs(key.client))).count();
        let half_open: Array<_, HalfOpenFlow> = Map::Array(MapData::from_pin(pins.map(map::HALF_OPEN))?).try_into()?;
        let places = half_open.iter().collect::<Result<Vec<_>, _>>()?;
        count += places.iter().filter(|place| !place.is_free() && is_theirs(place.key().client)).count();
    }
    Ok(count)
}

/// An nftables rule that drops forwarded packets.
pub(crate) struct Dropping<'a> {
    machine: &'a Namespace,
    family: &'a str,
}

impl<'a> Dropping<'a> {
    pub(crate) fn new(machine: &'a Namespace, family: &'a str, what: &str) -> anyhow::Result<Self> {
        machine.text(&format!("nft add table {family} dropping"))?;
        machine
            .text(&format!("nft add chain {family} dropping forward {{ type filter hook forward priority 0 ; }}"))?;
        machine.text(&format!("nft add rule {family} dropping forward {what} drop"))?;
        Ok(Self { machine, family })
    }

    pub(crate) fn remove(self) -> anyhow::Result<()> {
        self.machine.text(&format!("nft delete table {} dropping", self.family)).map(drop)
    }
}

/// Checks that `announcer explain` traces synthetic packets to every pod without side effects. `target` must be a port
/// to which no test connection can be opened.
fn traces_synthetic_packets(cluster: &Cluster, leader: &str, target: &str) -> anyhow::Result<Duration> {
    let mut before = traces(cluster)?;
    wait_for("all packets have arrived", Duration::from_secs(10), || {
        let now = traces(cluster)?;
        Ok::<_, anyhow::Error>(std::mem::replace(&mut before, now) == before)
    })?;
    let begun = Instant::now();
    let output = cluster.agents[leader].exec(&["explain", target, "--output", "json"])?;
    let took = begun.elapsed();
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.code() == Some(INCONCLUSIVE) && said.contains("UntestableProtocol"), "{output:?}");
    for pod in &cluster.pods {
        ensure!(said.contains(&format!("{}:", pod.address)), "no packet reached {}: {said}", pod.address);
    }
    let after = traces(cluster)?;
    ensure!(before == after, "before: {before:#?}\nafter: {after:#?}");
    let report: Value = serde_json::from_str(&said)?;
    let (findings, traced) =
        (report["findings"].as_array().context("no findings")?, format!("datapath/Delivered {leader}"));
    ensure!(findings.iter().any(|finding| is_expected(finding, &traced)), "{said}");
    let clients: Vec<IpAddr> = cluster.lab.nodes.iter().map(|node| node.address.into()).collect();
    let left = flows_of(cluster, &clients)?;
    ensure!(left == 0, "the trace left {left} flow entries behind");
    Ok(took)
}

fn faults(scope: &mut Scope) -> anyhow::Result<()> {
    let served = &*served(scope)?;
    let (cluster, vip) = (&served.cluster, served.vip.to_string());
    let [leader, observer, third] = &roles(cluster, served.vip)?;
    // The VIP would follow the Service's only pod to the observer.
    cluster.pin_leader(leader)?;
    let at_80 = format!("{vip}:80");
    let works = || expect(cluster, observer, &[&at_80], WORKS, "connection/Connected");

    works()?;
    // The leader cannot probe its own VIP, so its agent relays the probes to other nodes.
    expect(cluster, leader, &[&at_80], WORKS, &format!("connection/Connected {vip}"))?;
    let opened = format!("testConnection/TestConnectionsOpened {observer} {vip} {}", cluster.node(observer)?.address);
    expect(cluster, observer, &[&at_80], WORKS, &opened)?;
    expect(cluster, observer, &[&at_80], WORKS, &format!("pods/LocalPodsConnected {observer}"))?;
    wait_for("only --all prints the test connections, and an Event names the leader", Duration::from_secs(40), || {
        for (arguments, is_listed) in [(&["explain", &at_80][..], false), (&["explain", &at_80, "--all"], true)] {
            let printed = String::from_utf8(cluster.agents[observer].exec(arguments)?.stdout)?;
            ensure!(printed.contains(&vip) && printed.contains("source port") == is_listed, "{printed}");
        }
        let events = cluster.events_about("web")?;
        let names_leader = |event: String| event.contains(leader.as_str()) && event.contains(&vip);
        ensure!(
            events.iter().map(|event| format!("{event:?}")).any(names_leader),
            "no Event names {leader}: {events:?}"
        );
        Ok(true)
    })?;
    expect(cluster, observer, &["default/web:80", "--all"], WORKS, &format!("neighbours/Resolved {vip} {leader}"))?;
    let outside = cluster.announcer(&["explain", &at_80])?;
    ensure!(outside.status.code() == Some(INCONCLUSIVE), "from outside the cluster: {outside:?}");

    expect(cluster, observer, &[&format!("{vip}:8080")], BROKEN, "port/PortNotExposed 8080")?;
    let client = client_address(1).to_string();
    let ranges = |ranges| json!({"spec": {"loadBalancerSourceRanges": ranges}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), ranges(json!(["203.0.113.0/24"])), false)?;
    expect(
        cluster,
        observer,
        &[&at_80, "--from", &client],
        BROKEN,
        "client/ClientDenied spec.loadBalancerSourceRanges",
    )?;
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), ranges(json!(null)), false)?;

    // No pods, no ready pods, and a pod that listens on another port.
    cluster.set_pods("web", &[])?;
    expect(cluster, observer, &[&at_80], BROKEN, "endpoints/NoEndpoints")?;
    cluster.api().apply(&objects::slice("web", &[(&cluster.pods[0], State::Draining)]))?;
    let mut slice = objects::slice("web", &[(&cluster.pods[0], State::Ready), (&cluster.pods[1], State::Ready)]);
    slice["endpoints"][0]["conditions"] = json!({"ready": false, "serving": false});
    slice["endpoints"][1]["conditions"] = json!({"ready": false, "serving": false});
    cluster.api().apply(&slice)?;
    expect(cluster, observer, &[&at_80], BROKEN, "endpoints/NoReadyEndpoints")?;
    for on in [third, observer] {
        let elsewhere = cluster.pods.iter().find(|pod| pod.node == *on).map(|pod| (pod, State::Ready));
        let mut slice = objects::slice("web", &elsewhere.into_iter().collect::<Vec<_>>());
        for port in slice["ports"].as_array_mut().into_iter().flatten() {
            port["port"] = 9.into();
        }
        cluster.api().apply(&slice)?;
        expect(cluster, observer, &[&at_80], BROKEN, &format!("pods/ConnectionRefused {on} NotListening"))?;
        if on == third {
            expect(cluster, observer, &[&format!("{vip}:53")], BROKEN, "pods/ConnectionRefused 53")?;
        }
    }
    // A node cannot reach its own pods over the LAN, so another node opens the connections.
    let own = cluster.pods.iter().position(|pod| pod.node == *observer).context("no pod on that node")?;
    cluster.set_pods("web", &[own])?;
    for port in [80, 53] {
        expect(cluster, observer, &[&format!("{vip}:{port}")], WORKS, &format!("connection/Connected {third}"))?;
    }
    // One of two pods on a node is gone but still listed as ready.
    let mut slice = objects::slice("web", &cluster.pods.iter().map(|pod| (pod, State::Ready)).collect::<Vec<_>>());
    let endpoints = slice["endpoints"].as_array_mut().context("no endpoints")?;
    let mut gone = endpoints.iter().find(|one| one["nodeName"] == *third).context("no pod on that node")?.clone();
    gone["addresses"] = json!([pod_address(cluster.node(third)?.number, 99).to_string()]);
    endpoints.push(gone);
    cluster.api().apply(&slice)?;
    expect(cluster, observer, &[&at_80], BROKEN, "connection/PodUnresponsive")?;
    // One of two ports has no endpoints.
    let mut slice = objects::slice("web", &cluster.pods.iter().map(|pod| (pod, State::Ready)).collect::<Vec<_>>());
    slice["ports"].as_array_mut().context("no ports")?.retain(|port| port["name"] == "http");
    cluster.api().apply(&slice)?;
    expect(cluster, observer, &[&vip], BROKEN, "endpoints/NoEndpointForPort 53")?;
    works()?;
    cluster.set_pods("web", &[0, 1, 2])?;
    expect(cluster, observer, &[&vip], WORKS, &format!("connection/AllPortsConnected {vip}:80 {vip}:53"))?;
    expect(cluster, observer, &[&format!("{vip}:53")], WORKS, "connection/Connected DNS")?;
    // HTTP/3: the UDP port cannot be tested and is listed as such.
    let usual = objects::service("web");
    let mut http3 = usual.clone();
    http3["spec"]["ports"][1]["port"] = 80.into();
    cluster.api().apply(&http3)?;
    expect(cluster, observer, &[&vip], INCONCLUSIVE, "connection/UntestableProtocol 80/UDP")?;
    http3["spec"]["ports"][1]["port"] = 443.into();
    cluster.api().apply(&http3)?;
    let at_443 = format!("{vip}:443");
    expect(cluster, observer, &[&at_443], INCONCLUSIVE, "connection/UntestableProtocol")?;
    let took = traces_synthetic_packets(cluster, leader, &at_443)?;
    // The port lacks `protocol: UDP`.
    http3["spec"]["ports"] = [usual["spec"]["ports"][0].clone()].into();
    cluster.api().apply(&http3)?;
    let from = client_address(9).to_string();
    expect(cluster, observer, &[&at_80, "--from", &from], INCONCLUSIVE, "client/NoClientTraffic protocol:")?;
    cluster.api().apply(&usual)?;

    // A host firewall blocks the pods.
    let rule = Dropping::new(&cluster.node(third)?.namespace, "ip", "tcp dport != 6443 ct state new")?;
    let unanswered = format!("connection/NoReplyFromPod {third} ForwardingBlocked");
    expect(cluster, observer, &[&at_80], BROKEN, &unanswered)?;
    rule.remove()?;
    works()?;

    // The switch drops ARP broadcasts to the leader, then the leader's ARP replies.
    let switch = &cluster.lab.lan;
    for (rule, text) in [
        ("ether daddr ff:ff:ff:ff:ff:ff arp daddr ip", "neighbours/BroadcastFiltered"),
        ("arp operation reply arp saddr ip", "neighbours/NoNeighbourReply"),
    ] {
        let rule = Dropping::new(switch, "bridge", &format!("{rule} {vip}"))?;
        expect(cluster, observer, &[&at_80], BROKEN, text)?;
        rule.remove()?;
    }

    // No policy selects the Service.
    let selecting = |color: &str| json!({"spec": {"serviceSelector": {"matchLabels": {"color": color}}}});
    cluster.api().merge(Kind::Policy, (None, "all"), selecting("blue"), false)?;
    expect(cluster, observer, &[&at_80], BROKEN, "health/NotAnnounced L2AnnouncementPolicy")?;
    cluster.api().merge(Kind::Policy, (None, "all"), json!({"spec": {"serviceSelector": null}}), false)?;
    works()?;
    expect(cluster, observer, &["web.nowhere.invalid"], BROKEN, "target/DnsNotFound")?;
    expect(cluster, observer, &["default/nothing"], BROKEN, "target/ServiceNotFound default/nothing")?;
    // The group's other cases must not see the VIP fail back to this leader.
    cluster.api().apply(&objects::policy("all"))?;
    scope.note(format!("traced synthetic packets through three nodes in {:.1} s", took.as_secs_f64()));
    Ok(())
}

fn hanging_agent(scope: &mut Scope) -> anyhow::Result<()> {
    let served = &*served(scope)?;
    let [leader, observer, third] = &roles(&served.cluster, served.vip)?;
    served.cluster.agents[leader].hold(true)?;
    // Some connections go to the local node's pod, which cannot reply over the LAN.
    // Both commands run concurrently, because the VIP moves once the leader's agent has been absent for 30 s.
    let arguments = ["explain", "--output", "json", &served.vip.to_string()];
    let begun = Instant::now();
    let answers = thread::scope(|threads| {
        let agents = [observer, third].map(|node| &served.cluster.agents[node]);
        agents.map(|agent| threads.spawn(|| (agent.exec(&arguments), begun.elapsed()))).map(ScopedJoinHandle::join)
    });
    served.cluster.agents[leader].hold(false)?;
    for answer in answers {
        let (output, took) = answer.ok().context("the thread that ran explain panicked")?;
        let output = output?;
        let said = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.code() == Some(INCONCLUSIVE) && said.contains("AgentDown"), "{output:?}");
        // The command waits for the hung agent only once.
        ensure!(took < Duration::from_secs(24), "explain took {took:?}");
    }
    Ok(())
}

fn one_node(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::on(Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?)?;
    let (cluster, at_80) = (&served.cluster, format!("{}:80", served.vip));
    let without_copy = open_programs(cluster, "n1")?;
    expect(cluster, "n1", &[&at_80], INCONCLUSIVE, "neighbours/NoOtherNode")?;
    let with_copy = open_programs(cluster, "n1")?;
    ensure!(with_copy.len() > without_copy.len(), "the copy of the datapath was unloaded after the trace");
    let mut slice = objects::slice("web", &[(&cluster.pods[0], State::Ready)]);
    slice["ports"][0]["port"] = 9.into();
    cluster.api().apply(&slice)?;
    expect(cluster, "n1", &[&at_80], BROKEN, "pods/ConnectionRefused n1")?;
    ensure!(open_programs(cluster, "n1")? == with_copy, "the second trace loaded another copy of the datapath");
    wait_for("the idle copy of the datapath is unloaded", Duration::from_secs(30), || {
        Ok::<_, anyhow::Error>(open_programs(cluster, "n1")? == without_copy)
    })?;
    Ok(())
}

/// Returns the IDs of the BPF programs for which a node's agent has a file descriptor.
fn open_programs(cluster: &Cluster, node: &str) -> anyhow::Result<BTreeSet<u32>> {
    let mut ids = BTreeSet::new();
    for entry in std::fs::read_dir(format!("/proc/{}/fdinfo", cluster.agents[node].id()))? {
        // The agent may have closed the descriptor meanwhile.
        let info = std::fs::read_to_string(entry?.path()).unwrap_or_default();
        // BPF links have a program ID too, but no program type.
        if info.contains("prog_type:") {
            let id = info.lines().find_map(|line| line.strip_prefix("prog_id:"));
            ids.extend(id.map(|id| id.trim().parse::<u32>()).transpose()?);
        }
    }
    Ok(ids)
}
