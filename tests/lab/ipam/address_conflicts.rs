//! Tests address conflicts, in which another host on the LAN uses a VIP before or after announcer first announces it.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::{Duration, Instant},
};

use announcer_core::{
    names,
    state::{Family, Mac},
};
use anyhow::{Context, bail, ensure};
use serde_json::json;

use crate::{
    lab::services::ipv6::addresses,
    support::{
        cluster::{Cluster, POOL_V6, Plugin, pool_address},
        datapath::{self, Machine},
        kube::{
            Kind,
            objects::{self, NAMESPACE, State},
        },
        lab::{
            Lab, Namespace, Shape, traffic,
            wire::{self, ArpWatch, ObservedArp},
        },
        runner::{Case, Scope, Suite},
        wait::{wait_for, wait_until},
    },
};

const WITHIN: Duration = Duration::from_secs(20);
/// Maximum time for an address conflict to clear after the conflicting host releases the address. announcer probes that
/// host every 5 s, and then runs a final conflict check that takes 2 s.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) fn cases() -> Vec<Case> {
    let mut all: Vec<Case> = vec![
        Case::new(Suite::Lab, "conflicting_vip_is_not_announced_until_other_host_releases_it", taken),
        Case::new(Suite::Lab, "ipv6_conflict_does_not_block_ipv4_vip", taken_v6),
        Case::new(Suite::Lab, "automatic_allocation_skips_conflicting_address", passed),
        Case::new(Suite::Lab, "leader_defends_announced_vip_and_reports_conflict", claimed),
        Case::new(Suite::Lab, "conflicting_vip_is_announced_when_detection_is_disabled", unasked).long(),
        Case::new(Suite::Lab, "periodic_gratuitous_arp_detects_conflict_with_idle_host", silent).limit(150).long(),
    ]
    .into_iter()
    .map(|case| if case.long { case } else { case.limit(90) }.group("conflicts"))
    .collect();
    let name = "datapath_without_agent_pauses_arp_replies_when_another_node_announces_vip";
    all.push(Case::new(Suite::Lab, name, inherited).limit(120).long());
    all
}

/// A test cluster with three nodes (one pod each), a client, and a LAN host that causes address conflicts.
struct ConflictLab {
    cluster: Cluster,
    /// The MAC address of the conflicting host.
    mac: Mac,
}

impl ConflictLab {
    fn of(scope: &mut Scope) -> anyhow::Result<&mut Self> {
        scope.shared(|scope| {
            let mut cluster = Cluster::new(scope.run, Shape { nodes: 3, clients: 2 })?;
            cluster.control.api.apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
            cluster.add_pods(&[1, 2, 3])?;
            let mac = wire::own_mac(&cluster.lab.clients[1])?;
            Ok(Self { cluster, mac })
        })
    }

    fn host(&self) -> &Namespace {
        &self.cluster.lab.clients[1]
    }

    /// Adds `vip` to the conflicting host's interface if `has` is true, and removes it otherwise.
    fn host_has(&self, vip: IpAddr, has: bool) -> anyhow::Result<()> {
        let (what, length) = (if has { "add" } else { "del" }, if vip.is_ipv4() { 32 } else { 128 });
        self.host().ip(&[format!("addr {what} {vip}/{length} dev eth0")])
    }

    /// Returns the message of the Service's `AddressConflict` condition, if it has one.
    fn condition(&self, service: &str) -> anyhow::Result<Option<String>> {
        let status = self.cluster.service_status(service)?;
        let all = status["conditions"].as_array().cloned().unwrap_or_default();
        let found = all.into_iter().find(|one| one["type"] == names::CONDITION_ADDRESS_CONFLICT);
        found
            .map(|one| {
                ensure!(one["status"] == "True" && one["reason"] == "AddressInUse", "{one}");
                Ok(one["message"].as_str().context("no message")?.to_owned())
            })
            .transpose()
    }

    /// Waits until the address conflict is reported with the conflicting host's MAC address, and returns the message of
    /// the Service's condition.
    ///
    /// The conflict must appear in that condition, in an Event, in a metric and in the output of `announcer vips`.
    fn wait_reported(&self, service: &str, vip: IpAddr) -> anyhow::Result<String> {
        let mac = self.mac.to_string();
        let message = wait_until("the Service has an AddressConflict condition", WITHIN, || self.condition(service))?;
        ensure!(message.contains(&mac) && message.contains(&vip.to_string()), "{message}");
        wait_for("an Event names the other host", WITHIN, || {
            let events = self.cluster.events_about(service)?;
            Ok(events.iter().any(|(kind, reason, note)| {
                (kind.as_str(), reason.as_str()) == ("Warning", "AddressConflict") && note.contains(&mac)
            }))
        })?;
        let series = format!("announcer_vip_conflict{{vip=\"{vip}\",mac=\"{mac}\",interface=\"eth0\"}} 1");
        wait_for("one agent has the metric", WITHIN, || {
            let metrics = self.cluster.agents.values().map(|agent| agent.metrics());
            let metrics = metrics.collect::<anyhow::Result<Vec<_>>>()?;
            Ok(metrics.iter().filter(|text| text.contains(&series)).count() == 1)
        })?;
        for (node, agent) in &self.cluster.agents {
            wait_for(&format!("{node} knows of the conflict"), WITHIN, || {
                let vips = agent.items("vips")?;
                let of = vips.as_array().context("no list")?.iter().find(|one| one["address"] == vip.to_string());
                Ok(of.is_some_and(|one| one["conflict"]["mac"] == mac.as_str()))
            })?;
        }
        Ok(message)
    }

    /// Waits until the conflict is no longer reported anywhere.
    fn wait_resolved(&self, service: &str, vip: IpAddr) -> anyhow::Result<()> {
        wait_for("the condition is gone", RESOLVE_TIMEOUT, || Ok(self.condition(service)?.is_none()))?;
        let lease = self.cluster.lease(vip)?.context("the VIP has no Lease")?;
        ensure!(lease["metadata"]["annotations"]["announcer.dev/conflict"].is_null(), "{lease}");
        for agent in self.cluster.agents.values() {
            wait_for("the metric is gone", WITHIN, || Ok(!agent.metrics()?.contains("announcer_vip_conflict{")))?;
        }
        Ok(())
    }

    /// Checks that the conflicting host can connect from `ip` to another Service, whichever node is its leader.
    fn ensure_is_client(&self, ip: Ipv4Addr) -> anyhow::Result<()> {
        let other = self.cluster.serve("other", &[0, 1, 2])?;
        self.cluster.wait_served(other)?;
        self.host().ip(&[format!("route add {other} dev eth0 src {ip}")])?;
        for _ in 0..10 {
            self.host().ip(&["neigh flush dev eth0".to_owned()])?;
            let response = traffic::fetch(self.host(), (other, 80).into(), WITHIN)?;
            ensure!(response.client.ip() == ip, "the pod saw {}", response.client);
        }
        self.host().ip(&[format!("route del {other}")])?;
        self.cluster.remove("other")
    }

    /// Returns the MAC addresses that answer an ARP request for `vip`.
    fn answers(&self, vip: Ipv4Addr) -> anyhow::Result<Vec<Mac>> {
        let answers = wire::arp_answers(self.cluster.lab.client(), vip, Duration::from_millis(300))?;
        Ok(answers.iter().map(|answer| answer.sender_mac).collect())
    }
}

fn taken(scope: &mut Scope) -> anyhow::Result<()> {
    let contest = ConflictLab::of(scope)?;
    let (cluster, vip) = (&contest.cluster, pool_address(20));
    contest.host_has(vip.into(), true)?;
    let capture = ArpWatch::start(cluster.lab.client())?;
    let mut service = objects::service("taken");
    service["spec"]["loadBalancerIP"] = vip.to_string().into();
    cluster.api().apply(&service)?;
    cluster.set_pods("taken", &[0, 1, 2])?;
    contest.wait_reported("taken", vip.into())?;
    ensure!(cluster.addresses("taken")?.is_empty(), "the status shows the other host's address");
    ensure!(contest.answers(vip)? == [contest.mac], "expected ARP replies from the other host only");
    let seen = capture.finish()?;
    let ours = |mac: Mac| cluster.lab.nodes.iter().any(|node| node.mac == mac);
    let claims: Vec<_> = seen.iter().filter(|frame| frame.sender == vip && ours(frame.sender_mac)).collect();
    ensure!(claims.is_empty(), "nodes announced the withheld VIP: {claims:?}");
    let asked = seen.iter().filter(|frame| frame.target == vip && frame.sender.is_unspecified()).count();
    ensure!(asked > 0, "no ARP probe was sent");
    let holder = cluster.lease(vip)?.context("the VIP has no Lease")?["spec"]["holderIdentity"].clone();
    ensure!(holder.is_null(), "its Lease says that {holder} leads");
    contest.ensure_is_client(vip)?;

    contest.host_has(vip.into(), false)?;
    wait_for("a node answers for it", RESOLVE_TIMEOUT, || {
        let answers = contest.answers(vip)?;
        Ok(answers.len() == 1 && ours(answers[0]))
    })?;
    cluster.wait_served(vip)?;
    contest.wait_resolved("taken", vip.into())?;
    cluster.remove("taken")
}

fn passed(scope: &mut Scope) -> anyhow::Result<()> {
    let contest = ConflictLab::of(scope)?;
    let cluster = &contest.cluster;
    let (printer, next) = (Ipv4Addr::new(10, 25, 150, 190), Ipv4Addr::new(10, 25, 150, 191));
    contest.host_has(printer.into(), true)?;
    let block = json!({"start": printer, "stop": next});
    cluster.api().apply(&objects::pool_with("printers", block, json!({"autoAssign": false})))?;
    let mut service = objects::service("passed");
    service["metadata"]["annotations"] = json!({names::POOL_ANNOTATION: "printers"});
    cluster.api().apply(&service)?;
    cluster.set_pods("passed", &[0, 1, 2])?;
    let shown = wait_until("the Service has an address", WITHIN, || Ok(cluster.addresses("passed")?.first().copied()))?;
    ensure!(shown == next, "the status shows {shown}");
    cluster.wait_served(next)?;
    ensure!(contest.answers(printer)? == [contest.mac], "expected ARP replies from the other host only");
    contest.host_has(printer.into(), false)?;
    cluster.remove("passed")?;
    cluster.api().delete(Kind::Pool, None, "printers")
}

fn unasked(scope: &mut Scope) -> anyhow::Result<()> {
    let contest = ConflictLab::of(scope)?;
    let vip = pool_address(22);
    contest.cluster.restart_agents(&["--conflict-detection", "no"])?;
    // Simulate a router with proxy ARP.
    contest.host_has(vip.into(), true)?;
    let cluster = &contest.cluster;
    let mut service = objects::service("unasked");
    service["spec"]["loadBalancerIP"] = vip.to_string().into();
    cluster.api().apply(&service)?;
    cluster.set_pods("unasked", &[0, 1, 2])?;
    let leader = cluster.leader(vip)?;
    let mac = cluster.node(&leader)?.mac;
    wait_for("both the leader and the other host answer ARP", WITHIN, || Ok(contest.answers(vip)?.contains(&mac)))?;
    ensure!(contest.condition("unasked")?.is_none(), "a conflict was reported");
    contest.host_has(vip.into(), false)?;
    cluster.remove("unasked")?;
    contest.cluster.restart_agents(&[])
}

fn taken_v6(scope: &mut Scope) -> anyhow::Result<()> {
    let contest = ConflictLab::of(scope)?;
    let cluster = &contest.cluster;
    let (v4, v6) = (pool_address(21), "fd00:25:150::2ab".parse::<Ipv6Addr>()?);
    contest.host_has(v6.into(), true)?;
    let mut service = objects::dual_stack_service("six", Family::V4);
    service["metadata"]["annotations"] = json!({names::IPS_ANNOTATION: format!("{v4},{v6}")});
    cluster.api().apply(&service)?;
    let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
    for family in [Family::V4, Family::V6] {
        cluster.api().apply(&objects::slice_of("six", &pods, family))?;
    }
    contest.wait_reported("six", v6.into())?;
    wait_for("the status lists only the conflict-free address", WITHIN, || {
        Ok(cluster.addresses("six")? == [IpAddr::from(v4)])
    })?;
    cluster.wait_served(v4)?;
    let holder = cluster.lease(v6)?.context("the VIP has no Lease")?["spec"]["holderIdentity"].clone();
    ensure!(holder.is_null(), "its Lease says that {holder} leads");
    contest.host_has(v6.into(), false)?;
    cluster.leader(v6)?;
    ensure!(addresses(cluster, "six")? == [IpAddr::from(v4), v6.into()]);
    contest.wait_resolved("six", v6.into())?;
    cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), "six-lab6")?;
    cluster.remove("six")
}

/// Counts the ARP announcements that the leader sent to defend the VIP against a conflicting host.
fn defences(seen: &[ObservedArp], vip: Ipv4Addr, leader: Mac) -> usize {
    seen.iter().filter(|frame| frame.request && frame.sender == vip && frame.sender_mac == leader).count()
}

fn claimed(scope: &mut Scope) -> anyhow::Result<()> {
    let contest = ConflictLab::of(scope)?;
    let cluster = &contest.cluster;
    let vip = cluster.serve("claimed", &[0, 1, 2])?;
    cluster.wait_served(vip)?;
    let leader = cluster.leader(vip)?;
    let mac = cluster.node(&leader)?.mac;
    // Wait for the initial gratuitous ARP repetitions to end.
    std::thread::sleep(Duration::from_secs(5));
    contest.host_has(vip.into(), true)?;
    let capture = ArpWatch::start(cluster.lab.client())?;
    // One announcement every 100 ms for 12 s, which allows two defences at one per 10 s.
    for _ in 0..120 {
        wire::announce(contest.host(), vip)?;
        std::thread::sleep(Duration::from_millis(100));
    }
    let count = defences(&capture.finish()?, vip, mac);
    ensure!((1..=3).contains(&count), "defended {count} times within 12 s");
    let message = contest.wait_reported("claimed", vip.into())?;
    ensure!(message.contains("also uses"), "{message}");
    ensure!(contest.answers(vip)?.contains(&mac), "the leader gave up");
    ensure!(cluster.leader(vip)? == leader, "the VIP moved");
    contest.host_has(vip.into(), false)?;
    contest.wait_resolved("claimed", vip.into())?;
    ensure!(contest.answers(vip)? == [mac]);
    cluster.remove("claimed")
}

/// Tests that a node without a running agent yields its VIP to another node that announces the same VIP.
///
/// The datapath must stop answering ARP requests for the VIP, and resume later. No peer key is configured.
fn inherited(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 2, clients: 1 })?;
    let (node, heir) = (lab.node(1), lab.node(2));
    let IpAddr::V4(vip) = datapath::vip().ip() else { bail!("expected an IPv4 VIP") };
    let mut machine = Machine::start(&lab, node)?;
    machine.attach_to(&datapath::link(node)?)?;
    machine.apply(1, &[])?;
    machine.forwarder.write_agent_heartbeat(false)?;
    let begun = Instant::now();
    let is_answered = || Ok(!wire::arp_answers(lab.client(), vip, Duration::from_millis(100))?.is_empty());
    ensure!(is_answered()?, "the VIP is not answered at first");
    wait_for("the datapath yields the VIP to the announcing node", Duration::from_secs(45), || {
        wire::announce(&heir.namespace, vip)?;
        is_answered().map(|answered| !answered)
    })?;
    let (left, silent) = (begun.elapsed(), Instant::now());
    ensure!(left > Duration::from_secs(24), "the datapath yielded after {left:?}, before the heartbeat timeout");
    wait_for("it is answered again", Duration::from_secs(30), is_answered)?;
    let silence = silent.elapsed();
    ensure!(silence > Duration::from_secs(8), "the datapath yielded for only {silence:?}");
    scope.note(format!("yielded after {:.1} s, for {:.1} s", left.as_secs_f64(), silence.as_secs_f64()));
    Ok(())
}

fn silent(scope: &mut Scope) -> anyhow::Result<()> {
    let contest = ConflictLab::of(scope)?;
    let (cluster, vip) = (&contest.cluster, pool_address(22));
    let capture = ArpWatch::start(cluster.lab.client())?;
    let mut service = objects::service("silent");
    service["spec"]["loadBalancerIP"] = vip.to_string().into();
    cluster.api().apply(&service)?;
    cluster.set_pods("silent", &[0, 1, 2])?;
    cluster.wait_served(vip)?;
    let mac = cluster.node(&cluster.leader(vip)?)?.mac;
    // The gratuitous ARP repetitions end 4 s after a node becomes the leader.
    std::thread::sleep(Duration::from_secs(5));
    let announced = |seen: Vec<ObservedArp>| {
        let to_all = |frame: &ObservedArp| frame.sender == vip && frame.target == vip;
        let frames: Vec<ObservedArp> = seen.into_iter().filter(to_all).collect();
        ensure!(frames.iter().all(|frame| frame.frame_source == mac && frame.sender_mac == mac), "{frames:?}");
        Ok([true, false].map(|request| frames.iter().filter(|frame| frame.request == request).count()))
    };
    let counts = announced(capture.finish()?)?;
    ensure!(counts.iter().all(|count| (4..=6).contains(count)), "announced {counts:?} times in each form");
    contest.host_has(vip.into(), true)?;
    let capture = ArpWatch::start(cluster.lab.client())?;
    wait_for("the leader detects the conflict", Duration::from_secs(70), || {
        Ok(contest.condition("silent")?.is_some())
    })?;
    let counts = announced(capture.finish()?)?;
    ensure!(counts.iter().all(|count| (1..=2).contains(count)), "announced {counts:?} times in each form");
    contest.wait_reported("silent", vip.into())?;
    let plugin = Plugin::new(cluster)?;
    let service = plugin.json(&["services", "svc/silent", "-A"])?;
    ensure!(service["items"][0]["health"] == "degraded", "{service}");
    ensure!(!plugin.run(&["status", "--check"])?.status.success(), "status --check ignores the conflict");
    contest.host_has(vip.into(), false)?;
    contest.wait_resolved("silent", vip.into())?;
    cluster.remove("silent")
}
