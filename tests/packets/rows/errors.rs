//! ICMP errors about a VIP's flows. Incoming errors go to the node and pod of the quoted flow; in outgoing errors, the
//! VIP replaces the pod's IP.

use announcer_ebpf::abi::{
    Outcome::{
        DeliveredError, DeliveredKnown, DeliveredNew, DropIcmp, ErrorTranslated, HandoverForwarded, ReplyNotOurs,
    },
    VipCounters,
};

use super::{
    super::{
        frames::{Layer4, Mac, Packet},
        rig::Verdict,
        row::{Expect, Row, delivered, dropped, forwarded, handed, pass},
        scene::{CLIENT_MAC, CLIENT_PORT, Lan, NODE_MACS, OWN, POD_PORT, PORT, one, with_list},
    },
    egress::answering,
    select_endpoint::here,
    select_node::{on_node_one, to_one},
};

/// Returns the ICMP type, code and remaining header bytes of three errors: Packet Too Big (MTU 1,300), Destination
/// Unreachable and Time Exceeded.
fn kinds(lan: &Lan) -> [([u8; 2], u32); 3] {
    if lan.vip.is_ipv4() {
        [([3, 4], 1_300), ([3, 1], 0), ([11, 0], 0)]
    } else {
        [([2, 0], 1_300), ([1, 0], 0), ([3, 0], 0)]
    }
}

/// Returns the first `length` bytes of `packet` as quoted in an ICMP error. The L4 checksum is copied from `was`, the
/// packet before NAT, because the datapath does not update quoted L4 checksums.
fn quote(packet: &Packet, was: &Packet, length: usize) -> Vec<u8> {
    let (mut quoted, was) = (packet.quoted(length), was.quoted(length));
    let at = packet.ip_len() + if matches!(packet.layer4, Layer4::Tcp(_)) { 16 } else { 6 };
    let end = quoted.len().min(at + 2);
    if at < end {
        quoted[at..end].copy_from_slice(&was[at..end]);
    }
    quoted
}

/// Builds an ICMP error that a router on the path to the client sends to the VIP.
fn complaint(lan: &Lan, from: Mac, (kind, rest): ([u8; 2], u32), quoted: impl Into<Vec<u8>>) -> Packet {
    Packet::error((from, lan.stranger), (OWN, lan.vip), kind, rest.to_be_bytes()).payload(quoted)
}

/// Returns a TCP and a UDP packet from the VIP to the client.
fn sent(lan: &Lan) -> [Packet; 2] {
    let (vip, client) = ((OWN, lan.vip, PORT), (CLIENT_MAC, lan.client, CLIENT_PORT));
    [Packet::tcp(vip, client).payload(vec![7; 1_400]), Packet::udp(vip, client).payload(vec![7; 1_400])]
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let [tcp, udp] = sent(lan);
    let too_big = kinds(lan)[0];
    let error = complaint(lan, CLIENT_MAC, too_big, tcp.quoted(tcp.ip_len() + 8));
    let by_leader = error.clone().hop(NODE_MACS[1], OWN);
    let mut later = tcp.clone().fragment(2, true).quoted(200);
    later.truncate(tcp.ip_len() + 16);
    let foreign = tcp.clone().source(lan.nodes[0], PORT).quoted(64);
    let mut rows = vec![
        Row::new("ICMP error is forwarded to backend node of flow that caused it", on_node_one)
            .ingress(error.clone(), forwarded(to_one(error.clone()))),
        known(lan, "ICMP error quoting 8 bytes of L4 header is delivered to pod").every_kind(lan, &[8]),
        known(lan, "ICMP error quoting full L4 header is delivered to pod").every_kind(lan, &[20, 500]),
        known(lan, "ICMP error is dropped if quoted packet lacks ports").quotes_cut_short(lan, &udp),
        Row::new("ICMP error without matching flow entry is forwarded to previous backend node", |rig| {
            rig.pods()?;
            rig.services(with_list(&[0, 2], one(1))?)
        })
        .ingress(
            by_leader.clone(),
            handed(HandoverForwarded, by_leader.clone().forwarded(OWN, NODE_MACS[2]).handed(0x88b5, 0)),
        ),
        known(lan, "ICMP error redirected by another backend node is delivered to pod").ingress(
            by_leader.clone().hop(NODE_MACS[2], OWN).handed(0x88b5, 1),
            at_pod(lan, by_leader.clone().hop(NODE_MACS[2], OWN), &tcp, 8),
        ),
        Row::new("ICMP error is dropped if no backend node has matching flow entry", here)
            .ingress(by_leader.clone(), dropped(DropIcmp)),
        known(lan, "ICMP error quoting non-VIP packet or non-first fragment is dropped")
            .ingress(by_leader.clone().payload(foreign), dropped(DropIcmp))
            .ingress(by_leader.clone().payload(later), dropped(DropIcmp)),
    ];
    if tcp.is_v6() {
        // In a fragmented IPv6 datagram, the ports follow an extension header.
        let first = udp.fragment(0, true);
        let length = first.ip_len() + 8;
        let error = by_leader.payload(first.quoted(length));
        rows.push(
            known(lan, "ICMP error quoting first fragment is delivered to pod")
                .ingress(error.clone(), at_pod(lan, error, &first, 8)),
        );
    }
    rows
}

/// Creates a packet test in which the client's TCP and UDP flows belong to pod 0.
fn known(lan: &'static Lan, name: &str) -> Row {
    let new = |packet: &Packet| delivered(DeliveredNew, lan.at_pod(packet.clone(), 0));
    let known = |packet: &Packet| delivered(DeliveredKnown, lan.at_pod(packet.clone(), 0));
    let (syn, data) = (Packet::syn(lan.via_leader(), lan.to()), Packet::tcp(lan.via_leader(), lan.to()));
    let udp = Packet::udp(lan.via_leader(), lan.to());
    Row::new(name, here)
        .ingress(syn.clone(), new(&syn))
        .ingress(data.clone(), known(&data))
        .ingress(udp.clone(), new(&udp))
        .ingress(udp.clone(), known(&udp))
}

/// Expects pod 0 to receive the ICMP error, with the quoted packet translated back to the one that the pod sent.
fn at_pod(lan: &Lan, message: Packet, sent: &Packet, behind: usize) -> Expect {
    let by_pod = sent.clone().source(lan.pods[0], POD_PORT);
    let quoted = quote(&by_pod, sent, sent.ip_len() + behind);
    delivered(DeliveredError, message.payload(quoted).destination(lan.pods[0], 0))
}

impl Row {
    /// Adds steps that send each kind of ICMP error, quoting a TCP packet and a UDP packet. Each value in `behind` is a
    /// number of bytes to quote after the IP header.
    fn every_kind(mut self, lan: &'static Lan, behind: &[usize]) -> Self {
        for kind in kinds(lan) {
            for (sent, behind) in sent(lan).iter().flat_map(|sent| behind.iter().map(move |behind| (sent, *behind))) {
                let message = complaint(lan, NODE_MACS[1], kind, sent.quoted(sent.ip_len() + behind));
                self = self.ingress(message.clone(), at_pod(lan, message, sent, behind));
            }
        }
        self
    }

    fn quotes_cut_short(mut self, lan: &'static Lan, sent: &Packet) -> Self {
        for length in 0..sent.ip_len() + 8 {
            let message = complaint(lan, NODE_MACS[1], kinds(lan)[1], sent.quoted(length));
            let behind = length.checked_sub(sent.ip_len()).filter(|behind| *behind >= 4);
            let expect = match behind {
                Some(behind) => at_pod(lan, message.clone(), sent, behind),
                None => dropped(DropIcmp),
            };
            self = self.ingress(message, expect);
        }
        self
    }
}

/// Returns the packet tests for ICMP errors that a pod or the node sends to the client.
pub fn leaving(lan: &'static Lan) -> Vec<Row> {
    let client = (CLIENT_MAC, lan.client);
    let mut by_pod = Row::new("pod IP is rewritten to VIP in outer and quoted headers of pod's ICMP error", answering);
    let mut by_node = Row::new("source of node's ICMP error about VIP flow is rewritten to VIP", answering);
    let from = (OWN, lan.client, CLIENT_PORT);
    for received in [Packet::tcp(from, lan.pod(0)), Packet::udp(from, lan.pod(0))] {
        let received = received.payload(vec![5; 700]);
        let as_sent = received.clone().destination(lan.vip, PORT);
        for (kind, rest) in kinds(lan) {
            for behind in [8, 20, 300] {
                let length = received.ip_len() + behind;
                let message = |source, quoted: Vec<u8>| {
                    Packet::error((OWN, source), client, kind, rest.to_be_bytes()).payload(quoted)
                };
                let left = message(lan.vip, quote(&as_sent, &received, length)).bytes();
                let expect = || Expect::new(Verdict::Pass, Some(left.clone()), ErrorTranslated, VipCounters::default());
                by_pod = by_pod.egress(message(lan.pods[0], received.quoted(length)), expect());
                by_node = by_node.egress(message(lan.nodes[0], received.quoted(length)), expect());
            }
        }
    }
    let unreachable = |quoted: Packet| {
        let (kind, rest) = kinds(lan)[1];
        Packet::error((OWN, lan.nodes[0]), client, kind, rest.to_be_bytes()).payload(quoted.quoted(90))
    };
    let own = Packet::tcp(from, (OWN, lan.nodes[0], 22));
    let other = Packet::tcp((OWN, lan.client, 50_000), lan.pod(0));
    vec![
        by_pod,
        by_node,
        Row::new("outgoing ICMP unrelated to VIP flows is not modified", answering)
            .egress(unreachable(own), pass(ReplyNotOurs))
            .egress(unreachable(other), pass(ReplyNotOurs))
            .egress(Packet::echo((OWN, lan.pods[0]), client, 1, 1, true), pass(ReplyNotOurs))
            .egress(Packet::echo((OWN, lan.nodes[0]), client, 1, 1, false), pass(ReplyNotOurs)),
    ]
}
