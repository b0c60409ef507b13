//! Endpoint selection and flow entries on the backend node.

use announcer_ebpf::{
    abi::{
        FlowEntry, FlowKey,
        Outcome::{
            DeliveredKnown, DeliveredNew, DeliveredUnknown, DropNoBackend, DropPortsTaken, DropSearchIncomplete,
            HandoverNewFlow, ReplyTranslated,
        },
        POLICY_SILENT, ServiceEntry, TableRef,
    },
    hash,
};
use anyhow::{Context, Result, ensure};

use crate::packets::{
    frames::Packet,
    rig::{Hook, Rig, Verdict},
    row::{Row, delivered, dropped, handed, replied},
    scene::{
        CLIENT_MAC, CLIENT_PORT, Lan, NODE_MACS, OTHER_VIP_INDEX, OWN, POD_PORT, PORT, READY, TCP, TERMINATING, Table,
        UDP, V4, V6, VIP_INDEX, ago, one, served_by, with_list,
    },
};

/// Sets up the Service with this node as its only backend node, pod 0 as its only endpoint, and no recent Maglev table
/// change.
pub fn here(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    rig.services(with_list(&[0], one(1))?)
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let mut rows = delivery(lan);
    rows.extend(terminating(lan));
    rows.extend(no_endpoint(lan));
    rows.extend(collisions(lan));
    rows
}

fn delivery(lan: &'static Lan) -> Vec<Row> {
    let syn = Packet::syn(lan.via_leader(), lan.to()).ttl(63);
    let data = Packet::tcp(lan.via_leader(), lan.to()).ttl(63).payload(*b"GET /");
    let udp = Packet::udp(lan.via_leader(), lan.to()).ttl(63).payload(*b"question");
    let new = |packet: &Packet| delivered(DeliveredNew, lan.at_pod(packet.clone(), 0));
    let known = |packet: &Packet| delivered(DeliveredKnown, lan.at_pod(packet.clone(), 0));
    let (options, jumbo) = (syn.clone().options(), data.clone().payload(vec![0xa5; 2_900]));
    let mut rows = vec![
        Row::new("forwarded SYN is delivered to local pod with valid checksums", here).ingress(syn.clone(), new(&syn)),
        Row::new("new UDP flow is delivered to local pod with valid checksum", here)
            .ingress(udp.clone(), new(&udp))
            .ingress(udp.clone(), known(&udp)),
        Row::new("computed UDP checksum of 0 is written as 0xffff", here)
            .ingress(zero_at_pod(lan), new(&zero_at_pod(lan))),
        Row::new("IP options are preserved on delivery", here).ingress(options.clone(), new(&options)),
        Row::new("Ethernet padding is preserved on delivery", here)
            .ingress(padded(&syn), delivered(DeliveredNew, padded(&lan.at_pod(syn.clone(), 0)))),
        Row::new("jumbo segment is delivered with valid checksum", here)
            .ingress(syn.clone(), new(&syn))
            .ingress(jumbo.clone(), known(&jumbo)),
        Row::new("existing flow keeps its pod after Maglev tables change", here)
            .ingress(syn.clone(), new(&syn))
            .ingress(data.clone(), known(&data))
            .then("another pod, another node, a change just now", |rig| {
                rig.services(ServiceEntry { table_added: ago(0)?, ..served_by(2, one(2)) })
            })
            .ingress(data.clone(), known(&data)),
        Row::new("packet forwarded by another node is delivered locally regardless of Maglev table", |rig| {
            here(rig)?;
            rig.services(served_by(2, one(1)))
        })
        .ingress(syn.clone(), new(&syn)),
        Row::new("TCP segment without flow entry on only backend node is delivered to pod by hash", here)
            .ingress(data.clone(), delivered(DeliveredUnknown, lan.at_pod(data.clone(), 0))),
        Row::new("TCP segment without flow entry is dropped for 3 s after Maglev table change", |rig| {
            here(rig)?;
            rig.services(ServiceEntry { table_added: ago(1_000)?, ..with_list(&[0], one(1))? })
        })
        .ingress(data.clone(), dropped(DropSearchIncomplete))
        .then("4 s after the change", |rig| {
            rig.services(ServiceEntry { table_added: ago(4_000)?, ..with_list(&[0], one(1))? })
        })
        .ingress(data.clone(), delivered(DeliveredUnknown, lan.at_pod(data, 0))),
    ];
    if !udp.is_v6() {
        // The UDP checksum is mandatory in IPv6 (RFC 8200, section 8.1).
        let without = udp.without_udp_checksum();
        rows.push(Row::new("zero UDP checksum is preserved on delivery", here).ingress(without.clone(), new(&without)));
    }
    rows
}

fn padded(packet: &Packet) -> Vec<u8> {
    let mut frame = packet.bytes();
    frame.resize(frame.len() + 6, 0);
    frame
}

/// Builds a UDP datagram whose payload is chosen so that its checksum computes to 0 after DNAT to pod 0.
fn zero_at_pod(lan: &Lan) -> Packet {
    let with = |word: u16| Packet::udp(lan.via_leader(), lan.to()).payload(word.to_be_bytes());
    let check = |word| {
        let packet = lan.at_pod(with(word), 0);
        let (frame, at) = (packet.bytes(), 14 + packet.ip_len() + 6);
        u16::from_be_bytes([frame[at], frame[at + 1]])
    };
    // Adding the checksum to the covered data makes the sum all ones, of which the complement is 0.
    let word = check(0);
    debug_assert_eq!(check(word), 0xffff);
    with(word)
}

fn terminating(lan: &'static Lan) -> Vec<Row> {
    let syn = Packet::syn(lan.via_leader(), lan.to()).ttl(63);
    let data = Packet::tcp(lan.via_leader(), lan.to()).ttl(63);
    let other = syn.clone().from_port(50_000);
    let fin = Packet::tcp(lan.pod(0), (CLIENT_MAC, lan.client, CLIENT_PORT)).flags(|tcp| tcp.fin = true);
    fn known(rig: &mut Rig) -> Result<()> {
        here(rig)?;
        super::flows::connect(rig, CLIENT_PORT)?;
        rig.services(with_list(&[0], one(2))?)
    }
    fn no_longer_ready(rig: &mut Rig) -> Result<()> {
        rig.endpoint(1, 0, TERMINATING, 1)
    }
    let to = |outcome, packet: &Packet, pod| delivered(outcome, lan.at_pod(packet.clone(), pod));
    vec![
        Row::new("terminating pod keeps its flows but gets no new ones", known)
            .then("terminating", no_longer_ready)
            .ingress(data.clone(), to(DeliveredKnown, &data, 0))
            .ingress(other.clone(), to(DeliveredNew, &other, 1)),
        Row::new("SYN that matches existing flow is delivered to same pod while it is ready", known)
            .ingress(syn.clone(), to(DeliveredKnown, &syn, 0)),
        Row::new("SYN that matches open connection is still delivered to its terminating pod", known)
            .then("terminating", no_longer_ready)
            .ingress(syn.clone(), to(DeliveredKnown, &syn, 0))
            .ingress(data.clone(), to(DeliveredKnown, &data, 0)),
        Row::new("SYN selects new pod after terminating pod closed connection", known)
            .then("terminating", no_longer_ready)
            .egress(fin.clone(), replied(fin.clone().source(lan.vip, PORT)))
            .ingress(syn.clone(), to(DeliveredNew, &syn, 1))
            .ingress(data.clone(), to(DeliveredKnown, &data, 1)),
        Row::new("flow of removed pod is invalidated", known)
            .then("gone", |rig| rig.endpoint(1, 0, 0, 1))
            .ingress(data.clone(), to(DeliveredUnknown, &data, 1)),
        Row::new("new pod that reuses endpoint map index does not receive previous pod's flows", known)
            .then("the index is reused", |rig| rig.endpoint(1, 2, READY, 2))
            .ingress(data.clone(), to(DeliveredUnknown, &data, 1)),
    ]
}

fn no_endpoint(lan: &'static Lan) -> Vec<Row> {
    let syn = Packet::syn(lan.via_leader(), lan.to()).ttl(63);
    let udp = Packet::udp(lan.via_leader(), lan.to()).ttl(63);
    let none = TableRef::default();
    let taken = |packet: &Packet| packet.clone().forwarded(OWN, NODE_MACS[2]).handed(0x88b6, 0);
    let other_owner = move |rig: &mut Rig| {
        rig.pods()?;
        let newest = super::search::with_fallbacks(rig, 0, &[0, 2])?;
        rig.services(ServiceEntry { newest, ..with_list(&[0], none)? })
    };
    vec![
        Row::new("backend node without ready endpoint forwards new flow to fallback node", other_owner)
            .ingress(syn.clone(), handed(HandoverNewFlow, taken(&syn)))
            .ingress(udp.clone(), handed(HandoverNewFlow, taken(&udp))),
        Row::new("new flow is dropped if there is no ready endpoint and no other backend node", move |rig| {
            rig.pods()?;
            rig.policy(POLICY_SILENT)?;
            rig.services(with_list(&[0], none)?)
        })
        .ingress(syn, dropped(DropNoBackend))
        .ingress(udp, dropped(DropNoBackend)),
    ]
}

/// Creates a flow entry for a connection from client port `port` to the second VIP, served by pod `pod`.
fn taken(rig: &mut Rig, pod: usize, port: u16) -> Result<()> {
    let lan = rig.lan;
    rig.vip(lan.other_vip, OTHER_VIP_INDEX, true, 0)?;
    let entry = lan.flow_entry(pod, port)?;
    let entry = FlowEntry { vip: lan.other_vip.into(), vip_index: OTHER_VIP_INDEX as u16, ..entry };
    rig.set_flow(Table::Full, FlowKey { vip: lan.other_vip.into(), ..lan.flow_key(port, TCP) }, entry)
}

fn collisions(lan: &'static Lan) -> Vec<Row> {
    let syn = Packet::syn(lan.via_leader(), lan.to()).ttl(63);
    let to_pod = delivered(DeliveredNew, lan.at_pod(syn.clone(), 0));
    vec![
        Row::new("stale flow of another VIP does not cause source port remapping", |rig| {
            here(rig)?;
            taken(rig, 0, CLIENT_PORT)?;
            rig.endpoint(1, 0, READY, 2)
        })
        .ingress(syn, to_pod),
    ]
}

/// Checks that the source port is remapped when a client uses it for two VIPs served by the same pod, and that replies
/// restore the original port.
pub fn colliding_source_port_is_remapped() -> Result<()> {
    let mut rig = Rig::lan()?;
    for lan in [&V4, &V6] {
        rig.lan = lan;
        rig.clear()?;
        rig.set_up()?;
        here(&mut rig)?;
        taken(&mut rig, 0, CLIENT_PORT)?;
        let syn = Packet::syn(lan.via_leader(), lan.to());
        let ran = rig.run(Hook::Xdp, &syn.bytes())?;
        let at = 14 + syn.ip_len();
        let port = u16::from_be_bytes([ran.frame[at], ran.frame[at + 1]]);
        ensure!(ran.verdict == Verdict::Pass && port >= 32_768 && port != CLIENT_PORT, "port {port}");
        ensure!(
            ran.frame == lan.at_pod(syn.clone(), 0).from_port(port).bytes(),
            "{}: the delivered frame differs from the expected one",
            lan.family
        );
        let answer = Packet::tcp(lan.pod(0), (CLIENT_MAC, lan.client, port));
        let ran = rig.run(Hook::Egress, &answer.bytes())?;
        let expected = answer.source(lan.vip, PORT).destination(lan.client, CLIENT_PORT);
        ensure!(ran.frame == expected.bytes(), "{}: the reply is not from the VIP to the client's port", lan.family);
        ensure!(rig.outcome(ReplyTranslated)? > 0, "not counted");

        // All candidate ports are in use.
        let hash = super::golden::flow_hash(&syn.clone().from_port(50_001), false);
        let (mut port, mut all) = (50_001_u16.to_be(), Vec::new());
        for _ in 0..8 {
            all.push(port);
            port = (hash::remix(hash ^ u32::from(port)) as u16 | 0x8000).to_be();
        }
        for port in all {
            taken(&mut rig, 0, u16::from_be(port))?;
        }
        let before = rig.outcome(DropPortsTaken)?;
        let ran = rig.run(Hook::Xdp, &syn.from_port(50_001).bytes())?;
        ensure!(ran.verdict == Verdict::Drop && rig.outcome(DropPortsTaken)? == before + 1, "{:?}", ran.verdict);
        let key = FlowKey { vip: lan.other_vip.into(), ..lan.flow_key(50_001, TCP) };
        rig.flow(Table::Full, key)?.context("the other VIP's flow is gone")?;
    }
    Ok(())
}

/// Checks that the datapath selects a local pod with a second hash, which is derived from the flow hash. This applies
/// whether the flow's first packet is a SYN or a later TCP segment.
pub fn pods_are_chosen_by_the_second_hash() -> Result<()> {
    let mut rig = Rig::lan()?;
    rig.pods()?;
    // Endpoint indices, so pod = index - 1.
    let local = rig.table(40_000, &[1, 2, 3])?;
    rig.services(ServiceEntry { table_added: ago(60_000)?, ..with_list(&[0], local)? })?;
    let mut seen = [0_u32; 3];
    for port in 1_024..1_624 {
        let from = (NODE_MACS[1], V4.client, port);
        // Half of the flows are first seen mid-connection.
        let packet = if port % 2 == 0 { Packet::syn(from, V4.to()) } else { Packet::tcp(from, V4.to()) };
        let row = hash::row(hash::remix(super::golden::flow_hash(&packet, false)), 3) as usize;
        let ran = rig.run(Hook::Xdp, &packet.bytes())?;
        ensure!(ran.verdict == Verdict::Pass, "port {port}: {:?}", ran.verdict);
        ensure!(ran.frame == packet.destination(V4.pods[row], POD_PORT).bytes(), "port {port}: pod {row} expected");
        seen[row] += 1;
    }
    ensure!(seen.iter().all(|n| *n > 100), "uneven: {seen:?}");
    Ok(())
}

/// Checks that TCP and UDP traffic to the same port number uses separate endpoints and separate flow entries.
pub fn tcp_and_udp_are_independent() -> Result<()> {
    let mut rig = Rig::lan()?;
    rig.pods()?;
    rig.service(V4.service_key(TCP), with_list(&[0], one(1))?)?;
    rig.service(V4.service_key(UDP), with_list(&[0], one(2))?)?;
    let (tcp, udp) = (Packet::syn(V4.via_leader(), V4.to()), Packet::udp(V4.via_leader(), V4.to()));
    ensure!(rig.run(Hook::Xdp, &tcp.bytes())?.frame == V4.at_pod(tcp, 0).bytes(), "TCP goes to pod 0");
    ensure!(rig.run(Hook::Xdp, &udp.bytes())?.frame == V4.at_pod(udp, 1).bytes(), "UDP goes to pod 1");
    let delivered = rig.vip_counters(VIP_INDEX)?.delivered_packets;
    ensure!(delivered == 2, "both count at the VIP: {delivered}");
    Ok(())
}
