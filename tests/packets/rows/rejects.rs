//! Packets to unserved ports are rejected, or dropped with `--unserved-ports drop`.

use std::time::Instant;

use announcer_ebpf::abi::{
    Outcome::{
        DropNoBackend, DropNoService, DropNodeUnreachable, DropRejectLimit, DropSearchIncomplete, RejectedReset,
        RejectedUnreachable,
    },
    POLICY_SILENT, SERVICE_NO_ENDPOINTS, ServiceEntry, TableRef, VIP_PASSTHROUGH,
};
use anyhow::{Result, ensure};

use super::select_node::{on_node_one, to_one};
use crate::packets::{
    frames::{End, Packet},
    rig::{Hook, PinnedCpu, Rig},
    row::{Row, dropped, forwarded, pass, refused},
    scene::{CLIENT_MAC, CLIENT_PORT, Lan, NODE_MACS, OWN, TCP, V4, VIP_INDEX, one, served_by, with_list},
};

/// Sets up a Service without endpoints.
fn empty(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    rig.services(ServiceEntry { vip: VIP_INDEX, flags: SERVICE_NO_ENDPOINTS, ..ServiceEntry::default() })
}

/// Sets up a Service whose only pod is on node 1, and makes node 1 unreachable. `owners` lists the Service's previous
/// backend nodes.
fn only_node_unreachable(rig: &mut Rig, owners: &[u32], flags: u16) -> Result<()> {
    rig.pods()?;
    let listed = with_list(&[&[1], owners].concat(), TableRef::default())?;
    rig.services(ServiceEntry { newest: TableRef::default(), flags, ..listed })?;
    rig.node(1, 0)
}

fn silent(rig: &mut Rig) -> Result<()> {
    rig.policy(POLICY_SILENT)
}

/// Builds the RST that answers a segment (RFC 9293, section 3.10.7.1), padded to the minimum frame length.
pub fn reset(to: &Packet, from: End, client: End) -> Vec<u8> {
    let crate::packets::frames::Layer4::Tcp(asked) = &to.layer4 else { unreachable!("a segment") };
    let reset = Packet::tcp((OWN, from.1, from.2), (CLIENT_MAC, client.1, client.2)).own().flags(|tcp| {
        tcp.window_size = 0;
        tcp.rst = true;
        if asked.ack {
            (tcp.ack, tcp.acknowledgment_number) = (false, 0);
            tcp.sequence_number = asked.acknowledgment_number;
        } else {
            let length = to.payload.len() as u32 + u32::from(asked.syn) + u32::from(asked.fin);
            tcp.sequence_number = 0;
            tcp.acknowledgment_number = asked.sequence_number.wrapping_add(length);
        }
    });
    let mut reset = reset.bytes();
    reset.resize(reset.len().max(60), 0);
    reset
}

/// Builds the ICMP error for an unserved port or an unsupported protocol, quoting the whole packet.
pub fn unreachable(lan: &Lan, packet: &Packet, has_ports: bool) -> Packet {
    let (kind, rest) = match (packet.is_v6(), has_ports) {
        (false, true) => ([3, 3], 0),
        (false, false) => ([3, 2], 0),
        (true, true) => ([1, 4], 0),
        // The offset of the Next Header field in the quoted packet (RFC 4443, section 3.4).
        (true, false) => ([4, 1], 6_u32),
    };
    let error = Packet::error((OWN, lan.vip), (CLIENT_MAC, lan.client), kind, rest.to_be_bytes());
    let room = if packet.is_v6() { 1_280 - 48 } else { 576 - 28 };
    let quoted = packet.quoted(room);
    // The quote is truncated to whole words.
    let length = quoted.len() & !3;
    error.own().payload(&quoted[..length])
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let elsewhere = (OWN, lan.vip, 81);
    let (syn, data) = (Packet::syn(lan.from(), elsewhere), Packet::tcp(lan.from(), elsewhere));
    let udp = Packet::udp(lan.from(), elsewhere).payload(*b"request");
    let sctp = Packet::other((CLIENT_MAC, lan.client), (OWN, lan.vip), 132).payload([7; 24]);
    let rst = data.clone().flags(|tcp| tcp.rst = true);
    let to_service = Packet::syn(lan.from(), lan.to());
    let (segment, query) = (Packet::tcp(lan.from(), lan.to()), Packet::udp(lan.from(), lan.to()).payload(*b"ping"));
    let searched = |packet: &Packet| packet.clone().hop(NODE_MACS[1], OWN).handed(0x88b5, 1);
    let to_sender = |reply: Vec<u8>| [&NODE_MACS[1], &reply[6..]].concat();
    let reset = move |packet: &Packet, port| reset(packet, (OWN, lan.vip, port), lan.from());
    vec![
        Row::new("SYN to unserved port is rejected with RST", on_node_one)
            .ingress(syn.clone(), refused(RejectedReset, reset(&syn, 81))),
        Row::new("TCP segment to unserved port is rejected with RST with valid sequence number", on_node_one)
            .ingress(data.clone(), refused(RejectedReset, reset(&data, 81))),
        Row::new("RST to unserved port is never answered", on_node_one).ingress(rst, dropped(DropNoService)),
        Row::new("UDP to unserved port is rejected with ICMP port unreachable", on_node_one)
            .ingress(udp.clone(), refused(RejectedUnreachable, unreachable(lan, &udp, true))),
        Row::new("ICMP error truncates long quoted datagram to size limit", on_node_one).ingress(
            udp.clone().payload(vec![0xa5; 1_400]),
            refused(RejectedUnreachable, unreachable(lan, &udp.clone().payload(vec![0xa5; 1_400]), true)),
        ),
        Row::new("unsupported IP protocol is rejected with ICMP error", on_node_one)
            .ingress(sctp.clone(), refused(RejectedUnreachable, unreachable(lan, &sctp, false))),
        Row::new("SYN to Service without endpoints is rejected with RST", empty)
            .ingress(to_service.clone(), refused(RejectedReset, reset(&to_service, 80))),
        Row::new("packets are dropped, not rejected, while endpoints are on unreachable nodes", |rig| {
            only_node_unreachable(rig, &[1], 0)
        })
        .ingress(Packet::tcp(lan.from(), lan.to()), dropped(DropNodeUnreachable))
        .ingress(Packet::syn(lan.from(), lan.to()), dropped(DropNodeUnreachable))
        .ingress(Packet::udp(lan.from(), lan.to()), dropped(DropNodeUnreachable)),
        Row::new("previous backend node drops packets silently if all endpoints are unreachable", |rig| {
            only_node_unreachable(rig, &[1, 0], 0)
        })
        .ingress(Packet::tcp(lan.from(), lan.to()), dropped(DropSearchIncomplete))
        .ingress(Packet::syn(lan.from(), lan.to()), dropped(DropNodeUnreachable))
        .ingress(Packet::udp(lan.from(), lan.to()), dropped(DropSearchIncomplete)),
        Row::new("connection to unready pod on unreachable node is not reset", |rig| {
            only_node_unreachable(rig, &[1], SERVICE_NO_ENDPOINTS)
        })
        .ingress(Packet::tcp(lan.from(), lan.to()), dropped(DropNodeUnreachable))
        .ingress(to_service.clone(), refused(RejectedReset, reset(&to_service, 80))),
        Row::new("packets to unserved ports are silently dropped with --unserved-ports drop", |rig| {
            on_node_one(rig)?;
            silent(rig)
        })
        .ingress(syn.clone(), dropped(DropNoService))
        .ingress(udp.clone(), dropped(DropNoService))
        .ingress(sctp, dropped(DropNoService))
        .ingress(to_service.clone(), forwarded(to_one(to_service.clone()))),
        Row::new("packets to Service without endpoints are dropped with --unserved-ports drop", |rig| {
            empty(rig)?;
            silent(rig)
        })
        .ingress(to_service.clone(), dropped(DropNoBackend))
        .ingress(Packet::udp(lan.from(), lan.to()), dropped(DropNoBackend)),
        Row::new("UDP packet does not match TCP Service port with same number", |rig| {
            rig.pods()?;
            silent(rig)?;
            rig.service(rig.lan.service_key(TCP), served_by(1, one(1)))
        })
        .ingress(Packet::udp(lan.from(), lan.to()), dropped(DropNoService)),
        Row::new("packet to closed port of VIP served by kube-proxy is not rejected", |rig| {
            rig.pods()?;
            rig.vip(rig.lan.vip, VIP_INDEX, true, VIP_PASSTHROUGH)
        })
        .ingress(syn, pass(announcer_ebpf::abi::Outcome::Passthrough)),
        Row::new("node without endpoints sends rejection back through node that redirected packet", empty)
            .ingress(searched(&segment), refused(RejectedReset, to_sender(reset(&segment, 80))))
            .ingress(searched(&query), refused(RejectedUnreachable, to_sender(unreachable(lan, &query, true).bytes()))),
        Row::new("redirected new flow is dropped, not rejected, if Service has no endpoints", empty)
            .ingress(to_service.hop(NODE_MACS[1], OWN).handed(0x88b6, 1), dropped(DropNoBackend)),
    ]
}

/// Checks that TCP resets are rate-limited during a SYN flood to a port that no Service uses.
pub fn rejects_are_rate_limited() -> Result<()> {
    const SYNS: u16 = 10_000;
    let _pinned = PinnedCpu::new()?;
    let mut rig = Rig::lan()?;
    on_node_one(&mut rig)?;
    let started = Instant::now();
    for port in 0..SYNS {
        let syn = Packet::syn((CLIENT_MAC, V4.client, CLIENT_PORT.wrapping_add(port)), (OWN, V4.vip, 81));
        rig.run(Hook::Xdp, &syn.bytes())?;
    }
    let (answered, dropped) = (rig.outcome(RejectedReset)?, rig.outcome(DropRejectLimit)?);
    // The datapath's clock is coarse, so a window can be slightly shorter than a second.
    let windows = started.elapsed().as_secs() + 2;
    ensure!(answered + dropped == u64::from(SYNS) && dropped > 0, "{answered} answered, {dropped} dropped");
    ensure!((1_000..=1_000 * windows).contains(&answered), "{answered} answered in at most {windows} windows");
    Ok(())
}
