//! The egress program rewrites the source of pod replies to the VIP and leaves other traffic unmodified.

use announcer_ebpf::abi::{
    FlowEntry,
    Outcome::{DeliveredKnown, DeliveredNew, DropReplyMalformed, ReplyNotOurs},
};
use anyhow::{Result, ensure};

use super::{
    super::{
        frames::{End, Packet, arp},
        rig::{Hook, Rig, Verdict},
        row::{Row, delivered, dropped, pass, replied, replied_by_other_link},
        scene::{
            CLIENT, CLIENT_MAC, CLIENT_PORT, LINK, Lan, NODE_ADDRS, OTHER_VIP_INDEX, OWN, POD_PORT, PORT, READY, TCP,
            TERMINATING, Table, UDP, V4,
        },
    },
    select_endpoint::here,
};

/// Sets up one TCP and one UDP flow in the flow table.
pub fn answering(rig: &mut Rig) -> Result<()> {
    here(rig)?;
    let entry = rig.lan.flow_entry(0, CLIENT_PORT)?;
    rig.set_flow(Table::Full, rig.lan.flow_key(CLIENT_PORT, TCP), entry)?;
    rig.set_flow(Table::Full, rig.lan.flow_key(CLIENT_PORT, UDP), entry)
}

/// Returns the client's addresses and port, as the destination of a pod's reply.
fn back(lan: &Lan) -> End {
    (CLIENT_MAC, lan.client, CLIENT_PORT)
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let mut rows = translated(lan);
    rows.extend(untouched(lan));
    rows
}

fn translated(lan: &'static Lan) -> Vec<Row> {
    let tcp = || Packet::tcp(lan.pod(0), back(lan)).payload(*b"HTTP/1.0 200 OK\r\n");
    let udp = || Packet::udp(lan.pod(0), back(lan)).payload(*b"answer");
    let as_vip = |packet: Packet| packet.source(lan.vip, PORT);
    let (syn, data) = (Packet::syn(lan.via_leader(), lan.to()), Packet::tcp(lan.via_leader(), lan.to()));
    let zero = zero_as_vip(lan);
    let cut_short = 14 + tcp().ip_len() + 8;
    let mut rows = vec![
        Row::new("TCP reply source is rewritten to VIP with valid checksums", answering)
            .egress(tcp(), replied(as_vip(tcp()))),
        Row::new("UDP reply source is rewritten to VIP with valid checksum", answering)
            .egress(udp(), replied(as_vip(udp()))),
        Row::new("reply leaving through another interface is SNATed and counted separately", |rig| {
            here(rig)?;
            rig.other_link()?;
            // Interface indices start at 1.
            let entry = FlowEntry { link: LINK as u16 + 2, ..rig.lan.flow_entry(0, CLIENT_PORT)? };
            rig.set_flow(Table::Full, rig.lan.flow_key(CLIENT_PORT, TCP), entry)
        })
        .egress(tcp(), replied_by_other_link(as_vip(tcp()))),
        Row::new("computed UDP reply checksum of 0 is sent as 0xffff", answering)
            .egress(zero.clone(), replied(as_vip(zero))),
        Row::new("source of odd-length and MTU-sized replies is rewritten to VIP", answering)
            .egress(tcp().payload([0xff; 1_439]), replied(as_vip(tcp().payload([0xff; 1_439]))))
            .egress(udp().payload(vec![1; 1_452]), replied(as_vip(udp().payload(vec![1; 1_452])))),
        Row::new("source of reply with IP options is rewritten to VIP", answering)
            .egress(tcp().options(), replied(as_vip(tcp().options()))),
        Row::new("SYN-ACK source is rewritten to VIP while flow is still half-open", here)
            .ingress(syn.clone(), delivered(DeliveredNew, lan.at_pod(syn, 0)))
            .egress(tcp().flags(|tcp| tcp.syn = true), replied(as_vip(tcp().flags(|tcp| tcp.syn = true))))
            .ingress(data.clone(), delivered(DeliveredKnown, lan.at_pod(data, 0)))
            .egress(tcp(), replied(as_vip(tcp()))),
        Row::new("source of terminating pod's replies is rewritten to VIP", answering)
            .then("terminating", |rig| rig.endpoint(1, 0, TERMINATING, 1))
            .egress(tcp(), replied(as_vip(tcp()))),
        Row::new("reply source is the VIP that received the request", |rig| {
            answering(rig)?;
            rig.vip(rig.lan.other_vip, OTHER_VIP_INDEX, true, 0)
        })
        .egress(tcp(), replied(as_vip(tcp()))),
        Row::new("reply with truncated TCP header is dropped to avoid leaking pod IP", answering)
            .egress(tcp().bytes()[..cut_short].to_vec(), dropped(DropReplyMalformed)),
    ];
    if !udp().is_v6() {
        let without = udp().without_udp_checksum();
        let row = Row::new("zero UDP checksum is preserved when reply source is rewritten to VIP", answering);
        rows.push(row.egress(without.clone(), replied(as_vip(without))));
    }
    rows
}

/// Builds a reply whose checksum computes to 0 once its source is the VIP.
fn zero_as_vip(lan: &Lan) -> Packet {
    let with = |word: u16| Packet::udp(lan.pod(0), back(lan)).payload(word.to_be_bytes());
    let packet = with(0).source(lan.vip, PORT);
    let (frame, at) = (packet.bytes(), 14 + packet.ip_len() + 6);
    with(u16::from_be_bytes([frame[at], frame[at + 1]]))
}

fn untouched(lan: &'static Lan) -> Vec<Row> {
    let node = (OWN, lan.nodes[0], 22);
    let other_client = (CLIENT_MAC, lan.stranger, CLIENT_PORT);
    vec![
        Row::new("node's own egress traffic is unmodified", answering)
            .egress(Packet::tcp(node, back(lan)), pass(ReplyNotOurs))
            .egress(Packet::udp(node, back(lan)), pass(ReplyNotOurs)),
        Row::new("connections opened by pod are unmodified", answering)
            .egress(Packet::syn((OWN, lan.pods[0], 50_000), back(lan)), pass(ReplyNotOurs))
            .egress(Packet::tcp(lan.pod(0), other_client), pass(ReplyNotOurs))
            .egress(Packet::udp((OWN, lan.pods[1], POD_PORT), back(lan)), pass(ReplyNotOurs)),
        Row::new("pod traffic other than TCP and UDP is unmodified", answering).egress(
            Packet::other((OWN, lan.pods[0]), (CLIENT_MAC, lan.client), 132).payload([0; 24]),
            pass(ReplyNotOurs),
        ),
        Row::new("outgoing ARP is unmodified", answering).egress(
            arp((OWN, [0xff; 6]), etherparse::ArpOperation::REQUEST, (OWN, NODE_ADDRS[0]), ([0; 6], CLIENT)),
            pass(ReplyNotOurs),
        ),
        Row::new("truncated frame sent by node is not modified", answering).cut_short(lan),
        Row::new("egress traffic is not modified on node without endpoints", |rig| rig.led())
            .egress(Packet::tcp(lan.pod(0), back(lan)), pass(ReplyNotOurs)),
    ]
}

impl Row {
    fn cut_short(mut self, lan: &Lan) -> Self {
        let packet = Packet::tcp((OWN, lan.nodes[0], 22), back(lan)).payload(*b"abcdef");
        let whole = packet.bytes();
        // A test run of tc needs the Ethernet header and an IP header without options.
        for length in 14 + packet.ip_len()..=whole.len() {
            self = self.egress(whole[..length].to_vec(), pass(ReplyNotOurs));
        }
        self
    }
}

/// Checks the checksums of source-NATed replies for many client ports and payload lengths, to cover the carries in the
/// incremental checksum update.
pub fn reply_checksum_is_valid_for_every_port() -> Result<()> {
    let mut rig = Rig::load_sized(LINK, 131_072)?;
    rig.set_up()?;
    let lan = &V4;
    answering(&mut rig)?;
    rig.endpoint(1, 0, READY, 1)?;
    for port in (1..=u16::MAX).step_by(7) {
        for protocol in [TCP, UDP] {
            rig.set_flow(Table::Full, lan.flow_key(port, protocol), lan.flow_entry(0, port)?)?;
            let to = (CLIENT_MAC, lan.client, port);
            let packet = if protocol == TCP { Packet::tcp(lan.pod(0), to) } else { Packet::udp(lan.pod(0), to) };
            let packet = packet.payload(vec![0xf1; usize::from(port % 5)]);
            let ran = rig.run(Hook::Egress, &packet.bytes())?;
            ensure!(ran.verdict == Verdict::Pass, "port {port}: {:?}", ran.verdict);
            ensure!(ran.frame == packet.source(lan.vip, PORT).bytes(), "port {port} protocol {protocol}");
        }
    }
    Ok(())
}
