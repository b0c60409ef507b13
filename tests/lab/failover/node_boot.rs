//! Tests the time between a node's boot and the start of its datapath, in which its kernel handles all packets.
//!
//! The node has the VIP on an interface, as with kube-proxy in IPVS mode, so its kernel resets any segment to the VIP.
//! To send the reset, it first resolves the client's MAC address. Unless `arp_announce` is 2, the sender of that ARP
//! request is the VIP, and clients then send all of their connections to this node. One segment is therefore enough to
//! reset connections to the pods of other nodes.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::{Context, ensure};
use etherparse::PacketBuilder;

use crate::{
    networks::commands::filter,
    support::{
        cluster::{Carrier, Cluster},
        lab::{
            Shape, client_address, node_mac,
            traffic::{Held, Prober},
            wire,
        },
        runner::{Case, Scope, Suite},
        shared_cluster::{FETCH_TIMEOUT, Served, outcome},
        wait::wait_for,
    },
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The agents look for stalled handshakes at this interval.
const FLOW_SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between segments of unknown connections. It is shorter than the agent's first write of the BPF maps.
const SEGMENT_INTERVAL: Duration = Duration::from_micros(300);
/// Maximum number of these segments, which is enough for a minute.
const MAX_SEGMENTS: usize = 200_000;

pub(crate) fn cases() -> Vec<Case> {
    vec![Case::new(Suite::Lab, "kernel_of_booting_node_receives_no_segment_to_vip", booting)]
}

fn booting(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 2 })?;
    cluster.start_pool()?;
    cluster.pin_leader("n1")?;
    cluster.restart_agents(&[])?;
    let mut served = Served::on(cluster)?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    let held = Held::open(served.cluster.lab.client(), served.http(), 150, Duration::from_millis(100))?;

    served.cluster.power_off("n3", Carrier::Lost)?;
    served.wait_pods(&["p1-1", "p2-1"])?;
    boot_with_vip(&mut served)?;
    stall_handshakes(&served)?;
    let without_agent = segments_in_kernel(&served)?;
    start_agent_during_flow_misses(&mut served)?;
    let during_start = segments_in_kernel(&served)? - without_agent;

    held.give_up(&["p3-1".to_owned()]);
    let report = held.finish()?;
    let broken = report.broken_but_for(&["p3-1"]);
    ensure!(
        without_agent == 0 && during_start == 0 && broken.is_empty(),
        "n3's kernel received {without_agent} segments without an agent and {during_start} while the agent started; \
         {} connections to the pods of other nodes broke: {broken:#?}",
        broken.len()
    );
    Ok(())
}

/// Boots n3 without its agent, and counts the TCP segments to the VIP that its kernel receives.
fn boot_with_vip(served: &mut Served) -> anyhow::Result<()> {
    served.cluster.boot("n3")?;
    let (node, vip) = (&served.cluster.node("n3")?.namespace, served.vip);
    node.sysctl("ipv4/conf/all/arp_ignore", "1")?;
    node.ip(&[
        "link add kube-ipvs0 type veth peer name nowhere".to_owned(),
        format!("addr add {vip}/32 dev kube-ipvs0"),
    ])?;
    filter(node, "ip", "input", &[format!("ip daddr {vip} ip protocol tcp counter")])
}

/// Returns the number of TCP segments to the VIP that n3's kernel has received since its boot.
fn segments_in_kernel(served: &Served) -> anyhow::Result<u64> {
    let rules = served.cluster.node("n3")?.namespace.text("nft list table ip lab")?;
    let packets = rules.split_whitespace().skip_while(|word| *word != "packets").nth(1);
    Ok(packets.context("n3 has no counter")?.parse()?)
}

/// Lets the second client's handshakes stall until every agent has found one. The agents then send probes that imitate
/// the client's SYN, to detect a hypervisor that translates it.
fn stall_handshakes(served: &Served) -> anyhow::Result<()> {
    let client = &served.cluster.lab.clients[1];
    filter(client, "ip", "input", &[format!("ip saddr {} drop", served.vip)])?;
    let interval = Duration::from_millis(50);
    let prober = Prober::start(client, served.http(), interval, FETCH_TIMEOUT);
    let requests = (FLOW_SCAN_INTERVAL + Duration::from_secs(1)).div_duration_f32(interval) as usize;
    wait_for(
        "handshakes have stalled during a scan of the flow table",
        WAIT_TIMEOUT,
        || Ok(prober.made() >= requests),
    )?;
    prober.finish().map(drop)
}

/// Starts n3's agent while segments of unknown connections arrive. The other nodes hand each of them over to n3,
/// because a Suspect node may have its connection.
fn start_agent_during_flow_misses(served: &mut Served) -> anyhow::Result<()> {
    let client = served.cluster.lab.client().clone();
    let ethernet = PacketBuilder::ethernet2(wire::own_mac(&client)?.0, node_mac(1).0);
    let segment = ethernet.ipv4(client_address(1).octets(), served.vip.octets(), 64).tcp(2_000, 80, 1, 1_000).ack(1);
    let mut frame = Vec::new();
    segment.write(&mut frame, &[])?;
    let has_started = AtomicBool::new(false);
    let frames = std::iter::repeat_n(frame, MAX_SEGMENTS).take_while(|_| !has_started.load(Ordering::Relaxed));
    let handovers = |served: &Served| {
        let counts = ["n1", "n2"].map(|node| outcome(&served.cluster.agents[node], "handover_forwarded"));
        counts.into_iter().sum::<anyhow::Result<u64>>()
    };
    let before = handovers(served)?;
    thread::scope(|threads| {
        let sender = threads.spawn(|| wire::send_all(&client, frames.inspect(|_| thread::sleep(SEGMENT_INTERVAL))));
        let started = wait_for("the segments are handed over", WAIT_TIMEOUT, || Ok(handovers(served)? > before + 500))
            .and_then(|()| served.cluster.start_agent(3, &[]))
            .and_then(|()| served.cluster.wait_agents());
        has_started.store(true, Ordering::Relaxed);
        started.and(sender.join().ok().context("the sender panicked")?)
    })?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])
}
