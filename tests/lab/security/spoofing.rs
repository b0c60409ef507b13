//! Attacks with spoofed frames from a LAN host, and with spoofed datagrams from a pod. ARP spoofing against clients is
//! out of scope, because a node cannot prevent it.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    thread,
    time::Duration,
};

use announcer_core::state::{Family, Mac};
use announcer_ebpf::handover::wire as wire_format;
use anyhow::{Context, bail, ensure};
use serde_json::json;

use crate::{
    packets::frames::Packet,
    support::{
        cluster::{Agent, Cluster, POOL_V6},
        kube::{
            Kind,
            objects::{self, NAMESPACE, State},
        },
        lab::{
            Namespace, Shape, client_address, lan_v6, node_address,
            traffic::{Held, fetch, udp_request},
            wire,
        },
        runner::{Case, Scope, Suite},
        shared_cluster::{FETCH_TIMEOUT, Served, outcome},
        wait::{wait_for, wait_until},
    },
};

/// Number of active connections per IP family. The test also opens the same number of idle connections.
const HELD: usize = 250;
/// Number of spoofed source IPs in each flood.
const SPOOFED_SOURCES: u32 = 25_000;
/// Capacity of each node's flow table; smaller than the number of spoofed source IPs.
const FLOWS: usize = 4_096;
/// A MAC address that no lab machine uses.
const UNKNOWN_MAC: [u8; 6] = [2, 0x66, 0, 0, 0, 1];
/// Flood rate in frames per millisecond. A higher rate would saturate the node's interface, and its peers would declare
/// it dead.
const FRAMES_PER_MS: usize = 100;
/// The attacker's UDP source port.
const PORT: u16 = 40_000;
/// The (EtherType, IP protocol number) pairs that mark a packet as handed over. A node hands a packet over to another
/// node if it has no entry for the packet's flow.
const HANDED_OVER: [(u16, u8); 2] = [(0x88b5, 253), (0x88b6, 254)];
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    let name = "connections_survive_spoofing_attack_during_endpoint_changes";
    // Runs alone: CPU contention with another lab would make the nodes declare each other dead.
    vec![
        Case::new(Suite::Lab, name, attacked).limit(180).alone().long(),
        Case::new(Suite::Lab, "pod_cannot_spoof_vip_through_another_nodes_tunnel", by_pod).group("peers"),
    ]
}

/// A machine's MAC address and its IP address in the family under test.
type End = (Mac, IpAddr);

/// The node addresses and VIPs that the attacker targets.
struct Target {
    /// The MAC and IP addresses of the VIP's leader.
    leader: End,
    peer: End,
    /// A VIP that accepts all clients. In contrast, the source ranges of the VIP `closed` exclude the attacker.
    open: IpAddr,
    closed: IpAddr,
}

impl Target {
    /// Builds datagrams that try to bypass a Service's source ranges by posing as traffic from another node. There is
    /// one for each node-to-node encapsulation.
    fn intrusions(&self, own: IpAddr) -> Vec<Packet> {
        let of_peer =
            Packet::udp((self.peer.0.0, own, PORT), (self.leader.0.0, self.closed, 53)).payload(*b"let me in");
        let ends = ((self.peer.0.0, self.peer.1), (self.leader.0.0, self.leader.1));
        let tunnelled = |inner: Packet, protocol| Packet::other(ends.0, ends.1, protocol).payload(&inner.bytes()[14..]);
        let mut all = vec![of_peer.clone(), tunnelled(of_peer.clone(), if own.is_ipv4() { 4 } else { 41 })];
        if own.is_ipv4() {
            let inner = [&[wire_format::TUNNEL_MARK, 4, 0, 0][..], &of_peer.bytes()[14..]].concat();
            all.push(Packet::udp((ends.0.0, ends.0.1, 7_962), (ends.1.0, ends.1.1, 7_962)).ttl(255).payload(inner));
        }
        for (ether_type, protocol) in HANDED_OVER {
            let handed = of_peer.clone().handed(ether_type, 1);
            all.extend([tunnelled(handed.clone(), protocol), handed]);
        }
        all
    }

    /// Builds the packets of the flood attack, which has two parts.
    ///
    /// The first part spoofs the IP of `client`. It contains a SYN and a RST from every ephemeral port, and an ICMP
    /// error and a fragment from every eighth port.
    ///
    /// The second part contains two TCP segments from each of many spoofed source IPs. Half of these sources also spoof
    /// a node's MAC address.
    fn floods(&self, client: IpAddr) -> impl Iterator<Item = Packet> {
        let (to, peer) = ((self.leader.0.0, self.open, 80), self.peer.0.0);
        let unreachable = if client.is_ipv4() { [3, 3] } else { [1, 4] };
        let of_client = (32_768..=60_999).flat_map(move |port| {
            let from = (UNKNOWN_MAC, client, port);
            let rare = (port % 8 == 0).then(|| {
                let error = Packet::error((UNKNOWN_MAC, client), (to.0, to.1), unreachable, [0; 4]);
                [
                    error.payload(Packet::tcp(to, from).quoted(64)),
                    Packet::tcp(from, to).payload([0; 12]).fragment(0, true),
                ]
            });
            let reset = Packet::tcp(from, to).flags(|tcp| tcp.rst = true);
            [Packet::syn(from, to)].into_iter().chain(rare.into_iter().flatten()).chain([reset])
        });
        let spoofed = (0..SPOOFED_SOURCES).flat_map(move |number| {
            let from = (if number % 2 == 0 { UNKNOWN_MAC } else { peer }, spoofed(number, client), 1_024);
            [Packet::syn(from, to), Packet::tcp(from, to)]
        });
        of_client.chain(spoofed)
    }
}

/// Sends frames at the highest rate that the nodes' interfaces sustain.
fn flood(attacker: &Namespace, frames: impl Iterator<Item = Vec<u8>> + Send) -> anyhow::Result<()> {
    let paced = frames.enumerate().map(|(number, frame)| {
        if number % FRAMES_PER_MS == 0 {
            thread::sleep(Duration::from_millis(1));
        }
        frame
    });
    wire::send_all(attacker, paced)
}

/// Returns the largest number of flow table entries on any node.
fn max_flows(cluster: &Cluster) -> anyhow::Result<usize> {
    let of = |agent: &Agent| anyhow::Ok(agent.flows()?.keys().count());
    cluster.agents.values().try_fold(0, |most, agent| Ok(of(agent)?.max(most)))
}

/// Returns the spoofed source IP with index `number`, in the same address family as `like`.
fn spoofed(number: u32, like: IpAddr) -> IpAddr {
    match like {
        IpAddr::V4(_) => Ipv4Addr::from_bits(0xc612_0000 + number).into(),
        IpAddr::V6(_) => Ipv6Addr::from_bits(0x2001_0db8 << 96 | u128::from(number)).into(),
    }
}

/// Returns a machine's address in the same IP family as `like`. `v4` is the machine's IPv4 address.
fn address(v4: Ipv4Addr, like: IpAddr) -> IpAddr {
    if like.is_ipv4() { v4.into() } else { lan_v6(v4).into() }
}

/// Creates a dual-stack Service and returns its VIPs.
fn serve(cluster: &Cluster, name: &str) -> anyhow::Result<[IpAddr; 2]> {
    cluster.api().apply(&objects::dual_stack_service(name, Family::V4))?;
    set_pods(cluster, name, &[0, 1, 2], &[])?;
    let addresses = wait_until(&format!("{name} has two addresses"), WAIT_TIMEOUT, || {
        Ok(Some(cluster.addresses(name)?).filter(|addresses| addresses.len() == 2))
    })?;
    let [v4, v6] = addresses[..] else { bail!("{name} has {addresses:?}") };
    Ok([v4, v6])
}

fn set_pods(cluster: &Cluster, service: &str, ready: &[usize], draining: &[usize]) -> anyhow::Result<()> {
    let with = |pods: &[usize], state| pods.iter().map(|at| (&cluster.pods[*at], state)).collect::<Vec<_>>();
    let pods = [with(ready, State::Ready), with(draining, State::Draining)].concat();
    [Family::V4, Family::V6].iter().try_for_each(|family| {
        cluster.api().apply(&objects::slice_of(service, &pods, *family))?;
        Ok(())
    })
}

fn attacked(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &mut Cluster::without_agents(scope.run, Shape { nodes: 3, clients: 2 })?;
    cluster.flags = &["--flows", "4096"];
    cluster.start()?;
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
    cluster.add_pods(&[1, 2, 3])?;
    let (open, closed) = (serve(cluster, "web")?, serve(cluster, "closed")?);
    let ranges = json!({"spec": {"loadBalancerSourceRanges": ["203.0.113.0/24", "2001:db8:ffff::/48"]}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "closed"), ranges, false)?;
    let (victim, attacker) = (&cluster.lab.clients[0], &cluster.lab.clients[1]);
    let mut held = Vec::new();
    for (open, closed) in open.into_iter().zip(closed) {
        wait_for("the restricted Service drops the attacker's packets", WAIT_TIMEOUT, || {
            let asked = |vip| udp_request(attacker, SocketAddr::new(vip, 53), b"", Duration::from_millis(500));
            Ok(asked(open).is_ok() && asked(closed).is_err())
        })?;
        let http = SocketAddr::new(open, 80);
        held.push(("busy", Held::open(victim, http, HELD, Duration::from_millis(500))?));
        held.push(("idle", Held::open_idle(victim, http, HELD)?));
    }
    let memory = memory_of_agents(cluster)?;

    for (open, closed) in open.into_iter().zip(closed) {
        let own = address(client_address(2), open);
        let answers = attacker.run(|| UdpSocket::bind((own, PORT)))?;
        answers.set_read_timeout(Some(Duration::from_millis(500)))?;
        // Scale down and up again during the attack.
        for (vip, (ready, draining)) in [(open, (&[0, 1][..], &[2][..])), (closed, (&[0, 1, 2][..], &[][..]))] {
            set_pods(cluster, "web", ready, draining)?;
            let name = cluster.leader(vip)?;
            let leader = cluster.node(&name)?;
            let peer = cluster.lab.nodes.iter().find(|node| node.name != name).context("one node only")?;
            let end = |node: &crate::support::lab::Node| -> anyhow::Result<End> {
                Ok((wire::own_mac(&node.namespace)?, address(node_address(node.number), open)))
            };
            let target = Target { leader: end(leader)?, peer: end(peer)?, open, closed };
            let refused = || outcome(&cluster.agents[&name], "drop_source_range");
            let before = refused()?;
            wire::send_all(attacker, target.intrusions(own).iter().map(Packet::bytes))?;
            let answer = answers.recv_from(&mut [0; 64]);
            ensure!(answer.is_err(), "the restricted Service replied to the attacker: {answer:?}");
            wait_for(
                "packets with a spoofed node MAC are dropped",
                Duration::from_secs(5),
                || Ok(refused()? > before),
            )?;
            let itself = Packet::udp((target.peer.0.0, closed, 53), (target.leader.0.0, open, 53));
            let victim = address(client_address(1), open);
            flood(attacker, target.floods(victim).chain([itself]).map(|packet| packet.bytes()))?;
            let flows = max_flows(cluster)?;
            ensure!(flows <= 4 * HELD, "spoofed connections occupy the flow table: {flows} entries");
        }
    }

    // Replay the victim's frames. Use another source MAC, so that the switch does not relearn the victim's port.
    let victims_mac = wire::own_mac(victim)?.0;
    let again =
        |frame: &[u8]| (frame[6..12] == victims_mac).then(|| [&frame[..6], &UNKNOWN_MAC, &frame[12..]].concat());
    let is_ip = |frame: &[u8]| frame[12..14] == [8, 0] || frame[12..14] == [0x86, 0xdd] && frame[20] == 6;
    flood(
        attacker,
        wire::record(victim, 2_000, WAIT_TIMEOUT, |frame| again(frame).filter(|frame| is_ip(frame)))?.into_iter(),
    )?;

    // Spoofed UDP sources are indistinguishable from real ones, so they may fill their quota of the flow table.
    let to = (cluster.node(&cluster.leader(open[0])?)?.mac.0, open[0], 53);
    let datagram = |number| Packet::udp((UNKNOWN_MAC, spoofed(number / 2, open[0]), 1_024), to).bytes();
    flood(attacker, (0..2 * SPOOFED_SOURCES).map(datagram))?;
    let (flows, share) = (max_flows(cluster)?, FLOWS / 4 * 3);
    ensure!((share..share + 3 * HELD).contains(&flows), "the flow table has {flows} entries, capacity {FLOWS}");
    held.push(("later", Held::open_idle(victim, (open[0], 80).into(), HELD)?));
    let before = flows;
    flood(attacker, (2 * SPOOFED_SOURCES..4 * SPOOFED_SOURCES).map(datagram))?;
    let flows = max_flows(cluster)?;
    ensure!(flows > before + HELD / 8, "later connections got no flow entries: {before} entries, then {flows}");
    set_pods(cluster, "web", &[0, 1], &[2])?;
    wait_for("the remaining pods serve new clients despite the flood", WAIT_TIMEOUT, || {
        let mut answers = (0..30).map(|_| fetch(victim, (open[0], 80).into(), FETCH_TIMEOUT));
        Ok(answers.all(|answer| answer.is_ok_and(|answer| answer.pod != cluster.pods[2].name)))
    })?;

    for (what, held) in held {
        let report = held.finish()?;
        ensure!(
            report.broken.is_empty(),
            "{} of {HELD} {what} connections broke: {:?}",
            report.broken.len(),
            report.broken[0]
        );
    }
    let grown = memory_of_agents(cluster)?.saturating_sub(memory);
    ensure!(grown < 32 << 10, "the agents' memory grew by {grown} KiB");
    Ok(())
}

/// Tests that a pod cannot inject tunnel packets, even though its packets carry its node's source MAC.
fn by_pod(scope: &mut Scope) -> anyhow::Result<()> {
    const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
    let Served { cluster, vip } = &*Served::of(scope)?;
    let (client, zero_mac) = (client_address(1), [0; 6]);
    let answers = cluster.lab.client().run(|| UdpSocket::bind((client, PORT)))?;
    answers.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let answer = Packet::udp((zero_mac, *vip, 53), (zero_mac, client, PORT)).payload(*b"spoofed");
    let tunnelled = [&[wire_format::TUNNEL_MARK, 4, 0, 0][..], &answer.bytes()[14..]].concat();
    let arrives_from = |machine: &Namespace| -> anyhow::Result<bool> {
        machine.run(|| {
            let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            socket.set_ttl(255)?;
            socket.send_to(&tunnelled, (node_address(2), 7_962))
        })?;
        Ok(answers.recv_from(&mut [0; 64]).is_ok())
    };
    wait_for("a packet tunnelled by the node itself arrives", WAIT_TIMEOUT, || {
        arrives_from(&cluster.lab.node(1).namespace)
    })?;
    for _ in 0..3 {
        ensure!(
            !arrives_from(&cluster.pods[0].namespace)?,
            "the client received a reply from {vip} that a pod spoofed"
        );
    }
    Ok(())
}

/// Returns the total resident memory of all agents, in KiB.
fn memory_of_agents(cluster: &Cluster) -> anyhow::Result<u64> {
    let of = |id: u32| -> anyhow::Result<u64> {
        let status = std::fs::read_to_string(format!("/proc/{id}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).context("no VmRSS")?;
        Ok(line.trim().trim_end_matches(" kB").parse()?)
    };
    cluster.agents.values().map(|agent| of(agent.id())).sum()
}
