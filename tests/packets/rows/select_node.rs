//! Backend node selection and forwarding on the leader.

use std::collections::BTreeSet;

use announcer_ebpf::abi::{
    NODE_HAS_PATH, NODE_UP,
    Outcome::{DeliveredKnown, DeliveredNew, DropNodeUnreachable, DropTtl, HandoverForwarded, Passthrough},
    SERVICE_AFFINITY, SERVICE_PASSTHROUGH, ServiceEntry, TableRef, VIP_PASSTHROUGH,
};
use anyhow::{Result, ensure};

use super::handover::{HANDED, INCOMPLETE, LAST_RESORT};
use crate::packets::{
    frames::Packet,
    rig::{Hook, Rig, Verdict},
    row::{Row, delivered, dropped, forwarded, handed, pass},
    scene::{CLIENT_MAC, Lan, NODE_MACS, OWN, V4, V6, VIP_INDEX, ago, one, served_by, with_list},
};

/// Sets up the VIP with its Service's endpoints on node 1.
pub fn on_node_one(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    rig.services(served_by(1, one(1)))
}

/// Returns the packet as forwarded to node 1.
pub fn to_one(packet: Packet) -> Packet {
    packet.forwarded(OWN, NODE_MACS[1])
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let mut rows = forwarding(lan);
    rows.extend(unreachable(lan));
    rows.extend(passthrough(lan));
    rows
}

fn forwarding(lan: &'static Lan) -> Vec<Row> {
    let syn = Packet::syn(lan.from(), lan.to());
    let data = Packet::tcp(lan.from(), lan.to()).payload(*b"GET / HTTP/1.0\r\n\r\n");
    let udp = Packet::udp(lan.from(), lan.to()).payload(*b"query");
    let options = data.clone().options();
    let jumbo = data.clone().payload(vec![0x5a; 1_440]);
    let at_pod = |packet| lan.at_pod(packet, 0);
    // A process on node 1 connects to the VIP, with the node's MAC and IP addresses.
    let peers_own = Packet::syn((NODE_MACS[1], lan.nodes[1], 33_000), lan.to());
    // A client's SYN from a MAC address that shares a Bloom filter bit with a peer.
    let alike = |flow: u16| Packet::syn((NODE_MACS[1], lan.client, 33_000 + flow), lan.to());
    vec![
        Row::new("forwarding SYN changes only MAC addresses and TTL", on_node_one)
            .ingress(syn.clone(), forwarded(to_one(syn.clone()))),
        Row::new("leader statelessly forwards later TCP segments to same node", on_node_one)
            .ingress(data.clone(), forwarded(to_one(data.clone())))
            .ingress(
                data.clone().flags(|tcp| tcp.fin = true),
                forwarded(to_one(data.clone().flags(|tcp| tcp.fin = true))),
            )
            .ingress(
                data.clone().flags(|tcp| tcp.rst = true),
                forwarded(to_one(data.clone().flags(|tcp| tcp.rst = true))),
            ),
        Row::new("MTU-sized TCP segment is forwarded without encapsulation", on_node_one)
            .ingress(jumbo.clone(), forwarded(to_one(jumbo))),
        Row::new("UDP is forwarded with and without checksum", on_node_one)
            .ingress(udp.clone(), forwarded(to_one(udp.clone())))
            .ingress(udp.clone().without_udp_checksum(), forwarded(to_one(udp.clone().without_udp_checksum()))),
        Row::new("IP options are preserved on forwarding", on_node_one)
            .ingress(options.clone(), forwarded(to_one(options))),
        Row::new("Ethernet padding is preserved on forwarding", on_node_one)
            .ingress(padded(&syn), forwarded(padded(&to_one(syn.clone())))),
        Row::new("traffic class is preserved on forwarding and delivery", on_node_one)
            .ingress(syn.clone().urgent(), forwarded(to_one(syn.clone().urgent())))
            .then("this node has the rows", |rig| rig.services(with_list(&[0], one(1))?))
            .ingress(syn.clone().urgent(), delivered(DeliveredNew, at_pod(syn.clone().urgent()))),
        Row::new("packet with TTL 2 is forwarded", on_node_one)
            .ingress(data.clone().ttl(2), forwarded(to_one(data.clone().ttl(2)))),
        Row::new("forwarding is correct for every TTL", on_node_one).every_ttl(&data),
        Row::new("leader delivers flow locally when Maglev table selects it", |rig| {
            rig.pods()?;
            rig.services(served_by(0, one(1)))
        })
        .ingress(syn.clone(), delivered(DeliveredNew, at_pod(syn.clone()))),
        Row::new("connection originating on peer node is load-balanced like client traffic", on_node_two)
            .ingress(peers_own.clone(), forwarded(peers_own.forwarded(OWN, NODE_MACS[2]))),
        Row::new("client MAC resembling peer's MAC does not bypass load balancing", |rig| {
            rig.pods()?;
            rig.services(with_list(&[0], one(1))?)
        })
        .ingress(alike(0), delivered(DeliveredNew, at_pod(alike(0))))
        .then("another link's peer, and node 2's pods", |rig| {
            rig.move_peer(1)?;
            rig.services(with_list(&[2, 0], one(1))?)
        })
        .ingress(alike(0), delivered(DeliveredKnown, at_pod(alike(0))))
        .ingress(alike(1), forwarded(alike(1).forwarded(OWN, NODE_MACS[2]))),
        Row::new("leader forwards to previous backend node when current one is unresponsive", |rig| {
            rig.pods()?;
            rig.services(with_list(&[1, 2], one(1))?)?;
            rig.node(1, NODE_HAS_PATH)
        })
        .ingress(data.clone(), forwarded(data.clone().forwarded(OWN, NODE_MACS[2])))
        .then("the node is alive again", |rig| rig.node(1, NODE_HAS_PATH | NODE_UP))
        .ingress(data.clone(), forwarded(to_one(data))),
    ]
}

fn on_node_two(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    rig.services(served_by(2, one(1)))
}

fn padded(packet: &Packet) -> Vec<u8> {
    let mut frame = packet.bytes();
    frame.resize(frame.len() + 6, 0);
    frame
}

impl Row {
    fn every_ttl(mut self, packet: &Packet) -> Self {
        for ttl in 2..=255 {
            let packet = packet.clone().ttl(ttl);
            self = self.ingress(packet.clone(), forwarded(to_one(packet)));
        }
        self
    }
}

/// Sets up tables that list the Suspect node 2 and then node 1. The newest table is `age_ms` old.
fn skip_node_two(rig: &mut Rig, age_ms: u64) -> Result<()> {
    rig.services(ServiceEntry { table_added: ago(age_ms)?, ..with_list(&[2, 1], one(1))? })?;
    rig.node(2, NODE_HAS_PATH)
}

fn unreachable(lan: &'static Lan) -> Vec<Row> {
    let data = Packet::tcp(lan.from(), lan.to());
    let syn = Packet::syn(lan.from(), lan.to());
    vec![
        Row::new("packets with TTL 0 or 1 are not forwarded", on_node_one)
            .ingress(data.clone().ttl(1), dropped(DropTtl))
            .ingress(data.clone().ttl(0), dropped(DropTtl)),
        Row::new("packets to Service without endpoints still reach previous backend nodes", |rig| {
            rig.pods()?;
            let listed = with_list(&[2, 1], one(1))?;
            rig.services(ServiceEntry { newest: TableRef::default(), ..listed })
        })
        .ingress(data.clone(), forwarded(to_one(data.clone()))),
        Row::new("packets are still forwarded to sole backend node while it is unresponsive", |rig| {
            on_node_one(rig)?;
            rig.node(1, NODE_HAS_PATH)
        })
        .ingress(data.clone(), handed(HandoverForwarded, to_one(data.clone()).handed(HANDED, LAST_RESORT)))
        .ingress(syn.clone(), forwarded(to_one(syn))),
        Row::new(
            "TCP segment that skips unresponsive node is marked incomplete for 8 s after Maglev change",
            Rig::pods,
        )
        .then("changed 7 s ago", |rig| skip_node_two(rig, 7_000))
        .ingress(data.clone(), handed(HandoverForwarded, to_one(data.clone()).handed(HANDED, INCOMPLETE)))
        .then("changed 9 s ago", |rig| skip_node_two(rig, 9_000))
        .ingress(data.clone(), forwarded(to_one(data.clone()))),
        Row::new("packets are dropped when backend node has no known MAC on ingress interface", |rig| {
            rig.pods()?;
            rig.services(served_by(900, one(1)))
        })
        .ingress(data, dropped(DropNodeUnreachable)),
    ]
}

fn passthrough(lan: &'static Lan) -> Vec<Row> {
    let (syn, udp) = (Packet::syn(lan.from(), lan.to()), Packet::udp(lan.from(), lan.to()));
    let data = Packet::tcp(lan.from(), lan.to());
    let elsewhere = (OWN, lan.vip, 81);
    let sctp = Packet::other((CLIENT_MAC, lan.client), (OWN, lan.vip), 132).payload([0; 24]);
    vec![
        Row::new("packets to Service handled by kube-proxy are passed to the stack on every node", |rig| {
            rig.pods()?;
            rig.services(ServiceEntry { flags: SERVICE_PASSTHROUGH, ..served_by(1, one(1)) })
        })
        .ingress(syn.clone(), pass(Passthrough))
        .ingress(udp, pass(Passthrough))
        .ingress(data.clone().ttl(1), pass(Passthrough))
        .ingress(data.hop(NODE_MACS[1], OWN), pass(Passthrough)),
        Row::new("packet to unknown port of VIP served by kube-proxy is passed to the stack", |rig| {
            rig.pods()?;
            rig.vip(rig.lan.vip, VIP_INDEX, true, VIP_PASSTHROUGH)?;
            rig.services(served_by(1, one(1)))
        })
        .ingress(Packet::syn(lan.from(), elsewhere), pass(Passthrough))
        .ingress(Packet::udp(lan.from(), elsewhere), pass(Passthrough))
        .ingress(sctp, pass(Passthrough))
        .ingress(syn.clone(), forwarded(to_one(syn))),
    ]
}

/// Checks for each client port that the datapath selects the node that user space computes.
pub fn node_selection_matches_user_space(affinity: bool) -> Result<()> {
    let mut rig = Rig::lan()?;
    for lan in [&V4, &V6] {
        rig.lan = lan;
        rig.clear()?;
        rig.set_up()?;
        rig.pods()?;
        // Alternate the 1,021 rows between the two peers, so that this node creates no flows.
        let owners: Vec<u16> = (0..1_021).map(|row| 1 + row % 2).collect();
        let newest = rig.table(4_096, &owners)?;
        let flags = if affinity { SERVICE_AFFINITY } else { 0 };
        rig.services(ServiceEntry { newest, flags, ..served_by(1, one(1)) })?;
        let mut chosen = BTreeSet::new();
        for port in 1_024..3_072 {
            let packet = Packet::tcp(lan.from(), lan.to()).from_port(port);
            let row = super::golden::row(&packet, affinity, newest.rows);
            let owner = owners[row as usize];
            let ran = rig.run(Hook::Xdp, &packet.bytes())?;
            let expected = packet.forwarded(OWN, NODE_MACS[usize::from(owner)]).bytes();
            ensure!(
                ran.verdict == Verdict::Tx && ran.frame == expected,
                "port {port}: Maglev entry {row} selects node {owner}, but the datapath sent to MAC {:02x?}",
                &ran.frame[..6]
            );
            chosen.insert(owner);
        }
        let expected = if affinity { 1 } else { 2 };
        ensure!(chosen.len() == expected, "{} nodes chosen, {expected} expected", chosen.len());
    }
    Ok(())
}

/// Checks that flows are distributed over three nodes, including this one, in proportion to their Maglev entries.
pub fn three_nodes_share_the_flows() -> Result<()> {
    let mut rig = Rig::lan()?;
    rig.pods()?;
    let owners: Vec<u16> = (0..1_021).map(|row| row % 3).collect();
    let newest = rig.table(0, &owners)?;
    rig.services(ServiceEntry { newest, ..served_by(0, one(1)) })?;
    let mut shares = [0_u32; 3];
    for port in 1_024..4_096 {
        let packet = Packet::syn(V4.from(), V4.to()).from_port(port);
        let owner = owners[super::golden::row(&packet, false, newest.rows) as usize];
        let ran = rig.run(Hook::Xdp, &packet.bytes())?;
        let expected = match owner {
            0 => (Verdict::Pass, V4.at_pod(packet, 0)),
            _ => (Verdict::Tx, packet.forwarded(OWN, NODE_MACS[usize::from(owner)])),
        };
        ensure!((ran.verdict, ran.frame) == (expected.0, expected.1.bytes()), "port {port} of node {owner}");
        shares[usize::from(owner)] += 1;
    }
    // With 3,072 flows over three nodes, 150 is about six standard deviations from the mean of 1,024.
    ensure!(shares.iter().all(|share| share.abs_diff(1_024) < 150), "shares {shares:?}");
    Ok(())
}
