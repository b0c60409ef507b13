//! Tests of the datapath without agents or an API server. Each test loads, attaches and programs it directly.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use announcer::datapath::{
    self,
    attach::ModeSetting,
    sync::{Counters, Datapath, Settings},
};
use announcer_core::{
    forwarding::{Backend, Forwarding, ForwardingNode as Peer, Frontend, Vip, maglev::Weights},
    state::{Moment, NodeName, ObjectName, Protocol},
};
use announcer_ebpf::abi::Outcome;
use anyhow::{Context, bail, ensure};

use crate::support::{
    datapath::{Machine, VIP, by_eth0, link, pods, settings, start, vip},
    lab::{
        Lab, Pod, Shape, client_address,
        traffic::{Held, Prober, fetch, udp_request},
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

pub(crate) fn cases() -> Vec<Case> {
    let case = |name, body: fn(&mut Scope) -> anyhow::Result<()>| Case::new(Suite::Lab, name, body).limit(60);
    vec![
        case("datapath_forwards_tcp_and_udp_to_pods_on_every_node", carries),
        case("reopening_pinned_datapath_causes_no_packet_loss", adopted).long(),
        case("connections_survive_scaling_and_leader_changes", survives),
        case("cleanup_removes_programs_maps_and_files_and_is_idempotent", cleaned),
        case("datapath_rejects_non_bpffs_path_and_suggests_mount_command", no_bpffs),
        case("datapath_loads_10000_services_and_rewrites_only_changed_entries", scale).limit(180),
    ]
}

fn carries(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let pods = pods(&lab)?;
    let pods: Vec<&Pod> = pods.iter().collect();
    let machines = start(&lab, 1, &pods)?;
    let mut seen = BTreeMap::<String, u32>::new();
    for _ in 0..30 {
        let answer = fetch(lab.client(), vip(), Duration::from_secs(2))?;
        ensure!(answer.client.ip() == client_address(1), "the pod saw {}", answer.client);
        *seen.entry(answer.pod).or_default() += 1;
    }
    ensure!(seen.len() == 3, "30 connections went to {seen:?}");
    ensure!(machines[0].count(Outcome::Forwarded)? > 0 && machines[1].count(Outcome::DeliveredNew)? > 0);
    ensure!(machines[2].count(Outcome::ReplyTranslated)? > 0);
    let vip_counters =
        Counters::read(&machines[0].forwarder.map_sync)?.vips.remove(&VIP).context("the VIP has no counters")?;
    ensure!(vip_counters.answers > 0 && vip_counters.forwarded_packets > 0, "{vip_counters:?}");
    for _ in 0..10 {
        udp_request(lab.client(), vip(), b"hello", Duration::from_secs(2))?;
    }
    Ok(())
}

fn adopted(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let pods = pods(&lab)?;
    let pods: Vec<&Pod> = pods.iter().collect();
    let mut machines = start(&lab, 1, &pods)?;
    let prober = Prober::start(lab.client(), vip(), Duration::from_millis(20), Duration::from_secs(1));
    for _ in 0..3 {
        for machine in &mut machines {
            let node = machine.node;
            // Open the new handle before dropping the old one, so that the maps always have a user.
            machine.forwarder = Datapath::open(settings(&lab, node))?;
            ensure!(
                machine.forwarder.map_sync.attached().contains_key("eth0"),
                "{} did not adopt its interface",
                node.name
            );
            let applied = machine.apply(1, &pods)?;
            ensure!(applied.writes == 0, "{} rewrote adopted entries: {applied:?}", node.name);
            machine.attach()?;
            let applied = machine.apply(1, &pods)?;
            ensure!(applied.writes == 0, "{} wrote {applied:?} after it had attached", node.name);
        }
    }
    let report = prober.finish()?;
    ensure!(report.lost().is_empty(), "{}", report.summary());
    Ok(())
}

fn survives(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape::default())?;
    let pods = pods(&lab)?;
    let [first, second, third] = [&pods[0], &pods[1], &pods[2]];
    let mut machines = start(&lab, 1, &[first])?;
    let mut now = |leader: u8, pods: &[&Pod]| -> anyhow::Result<()> {
        machines.iter_mut().try_for_each(|machine| machine.apply(leader, pods).map(drop))
    };
    let held = Held::open(lab.client(), vip(), 100, Duration::from_millis(50))?;
    now(1, &[first, second])?;
    now(1, &[first, second, third])?;
    now(2, &[first, second, third])?;
    now(2, &[first, third])?;
    now(3, &[first])?;
    now(1, &[first, second, third])?;
    now(1, &[first])?;
    let before = held.exchanged();
    wait_for("the connections make progress", Duration::from_secs(10), || Ok(held.exchanged() >= before + 500))?;
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{report:?}");
    Ok(())
}

fn cleaned(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let node = lab.node(1);
    let mut machine = Machine::start_with(&lab, node, ModeSetting::Native)?;
    machine.attach()?;
    machine.apply(1, &[])?;
    ensure!(node.programs("eth0")?.counts() == [1, 1, 1], "attached: {:?}", node.programs("eth0")?);
    // Pins of other layout versions are removed too.
    let old = lab.bpffs(node).join("v0");
    std::fs::create_dir_all(old.join("links/eth9"))?;
    drop(machine);
    ensure!(node.programs("eth0")?.counts() == [1, 1, 1], "the datapath must stay attached after the agent exits");

    // Without tcx, the datapath uses tc filters, which can be removed only in the node's network namespace.
    let (bpffs, run_dir) = (lab.bpffs(node), lab.run_dir(node));
    let removed = node.namespace.run(|| datapath::cleanup(&bpffs, &run_dir))?;
    ensure!(removed.links.len() == 3 && removed.maps.len() >= 10 && removed.files.len() == 1, "{removed:?}");
    ensure!(node.programs("eth0")?.counts() == [0; 3], "left: {:?}", node.programs("eth0")?);
    ensure!(!lab.bpffs(node).exists(), "the pin directory was not removed");
    let again = datapath::cleanup(&lab.bpffs(node), &lab.run_dir(node))?;
    ensure!(again == datapath::Cleaned::default(), "the second time it removed {again:?}");
    Ok(())
}

fn no_bpffs(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let elsewhere = lab.run_dir(lab.node(1)).join("bpf");
    let settings = Settings { bpffs: elsewhere.clone(), ..settings(&lab, lab.node(1)) };
    let Err(error) = Datapath::open(settings) else { bail!("maps are pinned outside of a bpffs") };
    let message = error.to_string();
    ensure!(message.contains(&format!("mount -t bpf bpf {}", elsewhere.display())), "{message}");
    ensure!(!Path::new(&elsewhere).exists());
    Ok(())
}

/// Builds the forwarding state for the given number of Services. Each Service distributes its endpoints differently
/// over ten nodes.
///
/// The first `changed` Services have one additional endpoint on every node.
fn many(services: u32, changed: u32) -> Forwarding {
    let mut plan = Forwarding { cluster_uid: Some("a-lab-of-its-own".into()), ..Forwarding::default() };
    let names: Vec<NodeName> = (1..=10).map(|n| NodeName::from(format!("n{n}"))).collect();
    for (n, name) in (1..).zip(&names) {
        plan.nodes.insert(
            name.clone(),
            Peer {
                me: n == 1,
                state: Some(announcer_core::state::NodeState::Up),
                supports_ipv6_decap: true,
                links: by_eth0(n),
                ..Peer::default()
            },
        );
    }
    for service in 0..services {
        let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 99, 0, 0)) + service);
        let vip = IpAddr::V4(address);
        plan.vips.insert(vip, Vip::default());
        // Ten endpoints: most on one node, the rest by the bits of the Service's number.
        let weight = |at: usize| 1 + (service.wrapping_mul(0x9E37_79B1) >> (3 * at) & 3) + u32::from(service < changed);
        let weights: Weights = names.iter().enumerate().map(|(at, name)| (name.clone(), weight(at))).collect();
        let pod = |n: u32| {
            let address = Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 244, 0, 0)) + service * 2 + n);
            SocketAddr::from((address, 8_080))
        };
        let backend = Backend {
            service: ObjectName { namespace: "many".into(), name: format!("s{service}") },
            weights,
            local: BTreeMap::from([(pod(0), true)]),
            has_endpoints: true,
            affinity: None,
            ranges: None,
            node_port: None,
            passthrough: None,
            whole_ip: None,
        };
        plan.services.insert(Frontend { vip, protocol: Protocol::Tcp, port: 80 }, Arc::new(backend));
    }
    plan
}

fn scale(scope: &mut Scope) -> anyhow::Result<()> {
    let lab = Lab::new(scope.run, Shape { nodes: 1, clients: 1 })?;
    let node = lab.node(1);
    // Each Service needs two Maglev tables of 1,021 entries.
    let mut forwarder = Datapath::open(settings(&lab, node))?;
    let link = link(node)?;
    node.namespace.run(|| forwarder.attach(&link))?;
    let mut writes_for = |plan: &Forwarding| -> anyhow::Result<usize> {
        let applied = forwarder.apply(plan, Moment(datapath::monotonic()))?;
        ensure!(applied.refused.is_empty(), "{:?}", applied.refused.first());
        Ok(applied.writes)
    };
    ensure!(writes_for(&many(10_000, 0))? > 10_000);
    ensure!(writes_for(&many(10_000, 0))? == 0);
    // Remove one pod.
    let mut plan = many(10_000, 0);
    if let Some(backend) = plan.services.values_mut().nth(5_000).map(Arc::make_mut) {
        backend.weights = backend.weights.iter().skip(1).map(|(name, weight)| (name.clone(), weight)).collect();
        backend.local.clear();
    }
    let writes = writes_for(&plan)?;
    ensure!((1..100).contains(&writes), "{writes} writes for one pod");
    let mut forwarder = Datapath::open(settings(&lab, node))?;
    let applied = forwarder.apply(&plan, Moment(datapath::monotonic()))?;
    ensure!(applied.writes == 0, "{} writes after adopting the maps", applied.writes);
    Ok(())
}
