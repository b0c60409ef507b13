//! `announcer explain` on a working cluster, into which one fault after another is built.

use std::{
    net::IpAddr,
    process::Output,
    time::{Duration, Instant},
};

use announcer::datapath::Pins;
use announcer_ebpf::abi::{Addr, FlowEntry, FlowTableKey, HalfOpenFlow, map};
use anyhow::{Context, ensure};
use aya::maps::{Array, HashMap, Map, MapData};
use serde_json::{Value, json};

use super::shared_cluster::Served;
use crate::{
    cluster::{Cluster, SYSTEM},
    kube::{
        Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::{Namespace, Shape, client_address, pod_address},
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "explain_names_the_fault_that_was_built_in_and_no_other", faults).group(GROUP).limit(300),
        Case::new(Suite::Lab, "explain_blames_nobody_for_a_leader_whose_agent_hangs", hanging_agent).group(GROUP),
        Case::new(Suite::Lab, "explain_tells_in_a_cluster_of_one_node_what_that_node_can_see", one_node),
    ]
}

/// Cases on [`served`].
pub(super) const GROUP: &str = "explain on the LAN";

/// The group's cluster of three nodes and two clients.
pub(super) fn served(scope: &mut Scope) -> anyhow::Result<&mut Served> {
    let served = scope.shared(|scope| Served::on(Cluster::new(scope.run, Shape { nodes: 3, clients: 2 })?))?;
    served.cluster.ensure_agents_run()?;
    served.cluster.wait_served(served.vip)?;
    Ok(served)
}

/// The leader of an address, and the two other nodes.
pub(super) fn roles(cluster: &Cluster, vip: impl Into<IpAddr>) -> anyhow::Result<[String; 3]> {
    let leader = cluster.leader(vip)?;
    let others: Vec<String> = cluster.agents.keys().filter(|node| **node != leader).cloned().collect();
    let [asker, third] = &others[..] else { anyhow::bail!("{others:?}") };
    Ok([leader, asker.clone(), third.clone()])
}

/// What tells the causes apart. An answer has one of these.
const CAUSES: [&str; 55] = [
    // The Service has no address.
    "there is no LoadBalancerIPPool",
    "no LoadBalancerIPPool selects this Service",
    "has no free IPv4 address",
    "is in use by",
    "is not served",
    "was not given by announcer",
    "overwrite the address of",
    "is not of type LoadBalancer",
    // Nobody answers for it.
    "no L2AnnouncementPolicy selects this Service",
    "announces nothing",
    "not selected by a policy's nodeSelector",
    "no link that a policy allows",
    "which has externalTrafficPolicy Local",
    "already has an XDP program",
    "Routers do not learn the way to",
    "Nobody answers for",
    "only if it is asked alone",
    // Others answer, too.
    "which is none of your nodes",
    "says that it has",
    "kube-proxy runs there in IPVS mode",
    "another load balancer announces it",
    "name one of them in the policy's `interfaces`",
    // The Service cannot serve the client.
    "Nobody serves port",
    "`spec.loadBalancerSourceRanges`",
    "No pod has the labels",
    "no EndpointSlice gives it an endpoint",
    "No pod serves port",
    "and its pods have none",
    "none is ready",
    "Nobody serves Gateway",
    "has an MTU of",
    // A pod's node or the way from it.
    "strict rp_filter",
    "where they get lost",
    "refuse the connection",
    "counts as ready and does not answer",
    "a NetworkPolicy or the node's firewall does not admit",
    "applies to them, and seems not to admit",
    "no NetworkPolicy applies, so the node's firewall",
    "their replies do not reach",
    "`--reply leader`",
    "does not reach",
    "does not say why",
    "kube-proxy or Cilium on",
    "correct its routes",
    "firewalls at the nodes' ports refuse",
    // It is not the path.
    "from inside the cluster",
    "correct the DNS record",
    "The DNS has no address",
    "There is no Service",
    "is old: clear it there",
    // It cannot be seen from here.
    "in none of your nodes' networks",
    "could not be seen",
    "so no packet was tried",
    "ask on another node",
    "no other node is there to ask the LAN",
];

/// Exit codes of `announcer explain`.
pub(super) const WORKS: i32 = 0;
pub(super) const BROKEN: i32 = 1;
pub(super) const UNSEEN: i32 = 3;

/// Asks on a node until the answer is the expected one, and names no other cause.
pub(super) fn expect(cluster: &Cluster, node: &str, arguments: &[&str], code: i32, text: &str) -> anyhow::Result<()> {
    expect_of(arguments, code, text, || cluster.agents[node].exec(&[&["explain"], arguments].concat()))
}

/// The same for another way to ask.
pub(super) fn expect_of(
    arguments: &[&str],
    code: i32,
    text: &str,
    ask: impl Fn() -> anyhow::Result<Output>,
) -> anyhow::Result<()> {
    let begun = Instant::now();
    wait_for(&format!("{arguments:?} gives {text:?}"), Duration::from_secs(40), || {
        let output = ask()?;
        let said = format!("{}{}", String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        ensure!(output.status.code() == Some(code) && said.contains(text), "{} {said}", output.status);
        let named: Vec<&str> = CAUSES.into_iter().filter(|cause| said.contains(cause)).collect();
        ensure!(named.len() == usize::from(code != WORKS), "it names {named:?}: {said}");
        Ok(true)
    })?;
    eprintln!("{:4.1} s: {arguments:?} gives {text:?}", begun.elapsed().as_secs_f64());
    Ok(())
}

/// What packets to VIPs have left on the nodes: counters, and the Leases of the VIPs. Probes and ARP are counted all the time.
fn traces(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    const OUTCOMES: [&str; 6] = ["forwarded", "delivered", "drop", "rejected", "handover", "kernel_path"];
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

/// Flows of these clients on all nodes.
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

/// A rule by which a machine drops what it would pass on.
pub(super) struct Dropping<'a> {
    machine: &'a Namespace,
    family: &'a str,
}

impl<'a> Dropping<'a> {
    pub(super) fn new(machine: &'a Namespace, family: &'a str, what: &str) -> anyhow::Result<Self> {
        machine.text(&format!("nft add table {family} dropping"))?;
        machine
            .text(&format!("nft add chain {family} dropping forward {{ type filter hook forward priority 0 ; }}"))?;
        machine.text(&format!("nft add rule {family} dropping forward {what} drop"))?;
        Ok(Self { machine, family })
    }

    pub(super) fn remove(self) -> anyhow::Result<()> {
        self.machine.text(&format!("nft delete table {} dropping", self.family)).map(drop)
    }
}

/// The leader asks all nodes' programs, hears nothing on the LAN, and leaves no trace.
fn follows_made_packets(cluster: &Cluster, leader: &str) -> anyhow::Result<Duration> {
    let mut before = traces(cluster)?;
    wait_for("all packets have arrived", Duration::from_secs(10), || {
        let now = traces(cluster)?;
        Ok::<_, anyhow::Error>(std::mem::replace(&mut before, now) == before)
    })?;
    let begun = Instant::now();
    let output = cluster.agents[leader].exec(&["explain", "default/web:80", "--all"])?;
    let took = begun.elapsed();
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    ensure!(output.status.code() == Some(UNSEEN) && said.contains("ask on another node"), "{output:?}");
    for pod in &cluster.pods {
        ensure!(said.contains(&format!("{}:", pod.address)), "no packet reached {}: {said}", pod.address);
    }
    let after = traces(cluster)?;
    ensure!(before == after, "before: {before:#?}\nafter: {after:#?}");
    let own = cluster.node(leader)?.address;
    ensure!(said.contains(&format!("Packets from {own} go through")), "{said}");
    let clients: Vec<IpAddr> = cluster.lab.nodes.iter().map(|node| node.address.into()).collect();
    let left = flows_of(cluster, &clients)?;
    ensure!(left == 0, "{left} flows are left of what was only tried");
    Ok(took)
}

fn faults(scope: &mut Scope) -> anyhow::Result<()> {
    let served = &*served(scope)?;
    let (cluster, vip) = (&served.cluster, served.vip.to_string());
    let [leader, asker, third] = &roles(cluster, served.vip)?;
    let at_80 = format!("{vip}:80");
    let works = || expect(cluster, asker, &[&at_80], WORKS, "accept connections");

    works()?;
    // With and without `--all`, it names the real connections: one for each pod on another node.
    let opened = format!("{asker} opened connections to {vip} from {}, ports ", cluster.node(asker)?.address);
    expect(cluster, asker, &[&at_80], WORKS, &opened)?;
    expect(cluster, asker, &[&at_80], WORKS, &format!("{asker} connected to its own pods directly"))?;
    expect(cluster, asker, &[&at_80, "--all"], WORKS, &opened)?;
    let events = cluster.events_about("web")?;
    let told = format!("{leader} announces {vip}");
    ensure!(events.iter().any(|event| format!("{event:?}").contains(&told)), "no Event says {told:?}: {events:?}");
    expect(cluster, asker, &["default/web:80", "--all"], WORKS, &format!("hears that {vip} is at {leader}"))?;
    let took = follows_made_packets(cluster, leader)?;
    let outside = cluster.announcer(&["explain", &at_80])?;
    ensure!(outside.status.code() == Some(UNSEEN), "from a machine that is no node: {outside:?}");

    expect(cluster, asker, &[&format!("{vip}:8080")], BROKEN, "Nobody serves port 8080")?;
    let client = client_address(1).to_string();
    let ranges = |ranges| json!({"spec": {"loadBalancerSourceRanges": ranges}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), ranges(json!(["203.0.113.0/24"])), false)?;
    expect(cluster, asker, &[&at_80, "--from", &client], BROKEN, "add it to `spec.loadBalancerSourceRanges`")?;
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "web"), ranges(json!(null)), false)?;

    // No pod, none that is ready, one whose program listens elsewhere.
    cluster.set_pods("web", &[])?;
    expect(cluster, asker, &[&at_80], BROKEN, "has no selector, and no EndpointSlice")?;
    cluster.api().apply(&objects::slice("web", &[(&cluster.pods[0], State::Draining)]))?;
    let mut slice = objects::slice("web", &[(&cluster.pods[0], State::Ready), (&cluster.pods[1], State::Ready)]);
    slice["endpoints"][0]["conditions"] = json!({"ready": false, "serving": false});
    slice["endpoints"][1]["conditions"] = json!({"ready": false, "serving": false});
    cluster.api().apply(&slice)?;
    expect(cluster, asker, &[&at_80], BROKEN, "none is ready")?;
    for on in [third, asker] {
        let elsewhere = cluster.pods.iter().find(|pod| pod.node == *on).map(|pod| (pod, State::Ready));
        let mut slice = objects::slice("web", &elsewhere.into_iter().collect::<Vec<_>>());
        for port in slice["ports"].as_array_mut().into_iter().flatten() {
            port["port"] = 9.into();
        }
        cluster.api().apply(&slice)?;
        expect(cluster, asker, &[&at_80], BROKEN, &format!("on {on} refuse the connection"))?;
        if on == third {
            expect(cluster, asker, &[&format!("{vip}:53")], BROKEN, "refuse the connection to port 53")?;
        }
    }
    // What a node sends to its own pods does not come by the LAN, so it proves little.
    let own = cluster.pods.iter().position(|pod| pod.node == *asker).context("no pod there")?;
    cluster.set_pods("web", &[own])?;
    for port in [80, 53] {
        expect(cluster, asker, &[&format!("{vip}:{port}")], UNSEEN, "cannot reach them as a client does")?;
    }
    // One of two pods on a node has gone, and nobody has noticed.
    let mut slice = objects::slice("web", &cluster.pods.iter().map(|pod| (pod, State::Ready)).collect::<Vec<_>>());
    let endpoints = slice["endpoints"].as_array_mut().context("no endpoints")?;
    let mut gone = endpoints.iter().find(|one| one["nodeName"] == *third).context("no pod there")?.clone();
    gone["addresses"] = json!([pod_address(cluster.node(third)?.number, 99).to_string()]);
    endpoints.push(gone);
    cluster.api().apply(&slice)?;
    expect(cluster, asker, &[&at_80], BROKEN, "counts as ready and does not answer")?;
    // One of two ports.
    let mut slice = objects::slice("web", &cluster.pods.iter().map(|pod| (pod, State::Ready)).collect::<Vec<_>>());
    slice["ports"].as_array_mut().context("no ports")?.retain(|port| port["name"] == "http");
    cluster.api().apply(&slice)?;
    expect(cluster, asker, &[&vip], BROKEN, "No pod serves port 53")?;
    works()?;
    cluster.set_pods("web", &[0, 1, 2])?;
    expect(cluster, asker, &[&vip], WORKS, &format!("Pods answer at {vip}:80 and {vip}:53"))?;
    expect(cluster, asker, &[&format!("{vip}:53")], WORKS, "answer DNS requests")?;
    // HTTP/3: only its own clients can try that.
    let usual = objects::service("web");
    let mut http3 = usual.clone();
    http3["spec"]["ports"][1]["port"] = 80.into();
    cluster.api().apply(&http3)?;
    expect(cluster, asker, &[&vip], WORKS, &format!("Pods answer at {vip}:80. "))?;
    cluster.api().apply(&usual)?;

    // A node's firewall.
    let rule = Dropping::new(&cluster.node(third)?.namespace, "ip", "tcp dport != 6443 ct state new")?;
    let unanswered = format!("on {third} get the request and do not answer: no NetworkPolicy applies");
    expect(cluster, asker, &[&at_80], BROKEN, &unanswered)?;
    rule.remove()?;
    works()?;

    // A switch that keeps questions from the leader, and one that drops its answers.
    let switch = &cluster.lab.lan;
    for (rule, text) in [
        ("ether daddr ff:ff:ff:ff:ff:ff arp daddr ip", "which answers only if it is asked alone"),
        ("arp operation reply arp saddr ip", "Nobody answers for"),
    ] {
        let rule = Dropping::new(switch, "bridge", &format!("{rule} {vip}"))?;
        expect(cluster, asker, &[&at_80], BROKEN, text)?;
        rule.remove()?;
    }

    // No policy for it, then one that announces nothing.
    let selecting = |color: &str| json!({"spec": {"serviceSelector": {"matchLabels": {"color": color}}}});
    cluster.api().merge(Kind::Policy, (None, "all"), selecting("blue"), false)?;
    expect(cluster, asker, &[&at_80], BROKEN, "no L2AnnouncementPolicy selects this Service")?;
    cluster.api().merge(Kind::Policy, (None, "all"), json!({"spec": {"serviceSelector": null}}), false)?;
    works()?;
    expect(cluster, asker, &["web.nowhere.invalid"], BROKEN, "The DNS has no address")?;
    expect(cluster, asker, &["default/nothing"], BROKEN, "There is no Service default/nothing")?;
    scope.note(format!("made packets went through three nodes within {:.1} s", took.as_secs_f64()));
    Ok(())
}

fn hanging_agent(scope: &mut Scope) -> anyhow::Result<()> {
    let served = &*served(scope)?;
    let [leader, asker, third] = &roles(&served.cluster, served.vip)?;
    served.cluster.agents[leader].hold(true)?;
    // Some connections get to the asker's own pod, which cannot answer it by the LAN.
    let answers = [asker, third].map(|node| {
        let begun = Instant::now();
        (served.cluster.agents[node].exec(&["explain", &served.vip.to_string()]), begun.elapsed())
    });
    served.cluster.agents[leader].hold(false)?;
    for (output, took) in answers {
        let output = output?;
        let said = String::from_utf8_lossy(&output.stdout);
        ensure!(output.status.code() == Some(UNSEEN) && said.contains("could not be seen"), "{output:?}");
        // It waits for that agent once, whatever it has to ask.
        ensure!(took < Duration::from_secs(24), "it took {took:?}");
    }
    Ok(())
}

fn one_node(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::on(Cluster::new(scope.run, Shape { nodes: 1, clients: 1 })?)?;
    let (cluster, at_80) = (&served.cluster, format!("{}:80", served.vip));
    expect(cluster, "n1", &[&at_80], UNSEEN, "no other node is there to ask the LAN")?;
    let mut slice = objects::slice("web", &[(&cluster.pods[0], State::Ready)]);
    slice["ports"][0]["port"] = 9.into();
    cluster.api().apply(&slice)?;
    expect(cluster, "n1", &[&at_80], BROKEN, "on n1 refuse the connection")
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_page_for_troubleshooting_has_the_words_of_every_cause() {
        let page = include_str!("../../deploy/troubleshooting.md");
        let missing: Vec<_> = super::CAUSES.into_iter().filter(|cause| !page.contains(cause)).collect();
        assert!(missing.is_empty(), "{missing:#?}");
    }
}
