//! A client's port that has a flow to the VIP reaches the same pod by its own address or a node port.

use std::collections::BTreeSet;

use announcer_ebpf::abi::{
    FlowEntry, LINK_XDP,
    Outcome::{DeliveredKnown, DeliveredNew, DeliveredUnknown, NotOurs, ReplyNotOurs},
    ServiceEntry, ticks_of_ms,
};
use anyhow::{Context, Result, ensure};

use super::{
    super::{
        frames::Packet,
        rig::{Hook, Rig},
        row::{Row, delivered, pass, replied},
        scene::{CLIENT_MAC, CLIENT_PORT, Lan, OWN, POD_PORT, PORT, Table, UDP, one, with_list},
    },
    flows::connect,
};

const NODE_PORT: u16 = 30_080;

/// This node has the Service's only pod, which a node port leads to as well. So does another one, of another Service.
fn with_node_port(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    for port in [NODE_PORT, NODE_PORT + 1].map(u16::to_be) {
        rig.filter.endpoints[usize::from(port / 64)] |= 1 << (port % 64);
    }
    rig.led()?;
    // The client is one that connects to pods themselves, too.
    rig.run(Hook::Xdp, &Packet::syn((CLIENT_MAC, rig.lan.client, 1), (OWN, rig.lan.pods[0], POD_PORT)).bytes())?;
    rig.services(ServiceEntry { node_port: NODE_PORT.to_be(), ..with_list(&[0], one(1))? })
}

/// Lets time pass for the client's established flow of UDP.
fn after(ms: u64) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let (key, ticks) = (rig.lan.flow_key(CLIENT_PORT, UDP), ticks_of_ms(ms));
        let entry = rig.flow(Table::Full, key)?.context("no flow")?;
        let (seen, answer) = (entry.seen.wrapping_sub(ticks), entry.answer.wrapping_sub(ticks));
        rig.set_flow(Table::Full, key, FlowEntry { seen, answer, ..entry })
    }
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let ways = [("its pod's address", (OWN, lan.pods[0], POD_PORT)), ("a node port", (OWN, lan.nodes[0], NODE_PORT))];
    let client = (CLIENT_MAC, lan.client, CLIENT_PORT);
    let (request, reply) = (Packet::udp(lan.via_leader(), lan.to()), Packet::udp(lan.pod(0), client));
    let known = |packet: &Packet| delivered(DeliveredKnown, lan.at_pod(packet.clone(), 0));
    let of_vip = |packet: &Packet| replied(packet.clone().source(lan.vip, PORT));
    let asked = |name: &str| {
        Row::new(name, with_node_port)
            .ingress(request.clone(), delivered(DeliveredNew, lan.at_pod(request.clone(), 0)))
            .egress(reply.clone(), of_vip(&reply))
    };
    let in_use = |name: &str| asked(name).ingress(request.clone(), known(&request));
    let connected = |name: &str| Row::new(name, with_node_port).then("connected", |rig| connect(rig, CLIENT_PORT));
    let segment = Packet::tcp(lan.pod(0), client);
    let [pod_fin, client_fin] =
        [segment.clone(), Packet::tcp(lan.via_leader(), lan.to())].map(|packet| packet.flags(|tcp| tcp.fin = true));
    let mut rows = Vec::new();
    for (way, to) in ways {
        let (direct, syn) = (Packet::udp(client, to), Packet::syn(client, to));
        rows.extend([
            asked(&format!("after one question to the VIP, a client's port is answered at once by {way}"))
                .ingress(direct.clone(), pass(NotOurs))
                .egress(reply.clone(), pass(ReplyNotOurs))
                .ingress(request.clone(), delivered(DeliveredNew, lan.at_pod(request.clone(), 0)))
                .egress(reply.clone(), of_vip(&reply))
                .ingress(direct.clone(), pass(NotOurs))
                .egress(reply.clone(), pass(ReplyNotOurs)),
            in_use(&format!("a UDP flow that has fallen silent gives way at once to {way}"))
                .then("17 s pass", after(17_000))
                .ingress(direct.clone(), pass(NotOurs))
                .egress(reply.clone(), pass(ReplyNotOurs)),
            in_use(&format!("a UDP flow in use gives way when requests come only by {way} for half a second"))
                .ingress(direct.clone(), pass(NotOurs))
                .egress(reply.clone(), of_vip(&reply))
                .then("0.6 s pass", after(600))
                .ingress(direct.clone(), pass(NotOurs))
                .egress(reply.clone(), pass(ReplyNotOurs))
                .ingress(request.clone(), known(&request))
                .egress(reply.clone(), of_vip(&reply)),
            in_use(&format!("forged datagrams by {way} take no reply from a UDP flow in use"))
                .ingress(direct.clone(), pass(NotOurs))
                .then("0.6 s pass", after(600))
                .ingress(request.clone(), known(&request))
                .ingress(direct.clone(), pass(NotOurs))
                .egress(reply.clone(), of_vip(&reply)),
            connected(&format!("a SYN by {way} ends a flow only if both sides have closed it"))
                .egress(pod_fin.clone(), of_vip(&pod_fin))
                .ingress(syn.clone(), pass(NotOurs))
                .egress(segment.clone(), of_vip(&segment))
                .ingress(client_fin.clone(), known(&client_fin))
                .ingress(syn, pass(NotOurs))
                .egress(segment.clone(), pass(ReplyNotOurs)),
        ]);
    }
    let blind = |packet: Packet| packet.flags(|tcp| (tcp.sequence_number, tcp.acknowledgment_number) = (12_345, 0));
    let (data, syn) = (Packet::tcp(lan.via_leader(), lan.to()), Packet::syn(lan.via_leader(), lan.to()));
    let reset = data.clone().flags(|tcp| tcp.rst = true);
    for (what, forged, outcome) in
        [("SYN", syn, DeliveredNew), ("ACK", data, DeliveredUnknown), ("RST", reset, DeliveredUnknown)]
    {
        let forged = blind(forged);
        rows.push(
            Row::new(
                format!("a forged {what} to the VIP takes no reply from a connection to the pod itself"),
                with_node_port,
            )
            .ingress(forged.clone(), delivered(outcome, lan.at_pod(forged, 0)))
            .egress(segment.clone(), pass(ReplyNotOurs))
            .egress(pod_fin.clone(), pass(ReplyNotOurs)),
        );
    }
    let (syn, data) = (blind(Packet::syn(lan.via_leader(), lan.to())), Packet::tcp(lan.via_leader(), lan.to()));
    let far_ahead = segment.clone().flags(|tcp| tcp.acknowledgment_number += 1 << 22);
    let new = delivered(DeliveredNew, lan.at_pod(syn.clone(), 0));
    let (usual, old) =
        (syn.clone().source(lan.stranger, CLIENT_PORT), segment.clone().destination(lan.stranger, CLIENT_PORT));
    rows.extend([
        Row::new(
            "a client that knows only the VIP hears of the pod's old connection, so that it can reset that",
            with_node_port,
        )
        .ingress(usual.clone(), delivered(DeliveredNew, lan.at_pod(usual, 0)))
        .egress(old.clone(), of_vip(&old)),
        connected("forged SYNs do not move a connection whose pod has sent its FIN")
            .egress(pod_fin.clone(), of_vip(&pod_fin))
            .ingress(syn.clone(), new)
            .egress(segment.clone(), of_vip(&segment))
            .ingress(syn.clone(), known(&syn))
            .ingress(data.clone(), known(&data)),
        Row::new("an upload is taken up half way, however much its client has to repeat", with_node_port)
            .ingress(data.clone(), delivered(DeliveredUnknown, lan.at_pod(data.clone(), 0)))
            .egress(far_ahead.clone(), of_vip(&far_ahead)),
        Row::new("each SYN tries another port while the pod has other connections with them", with_node_port).then(
            "three ports are tried",
            move |rig| {
                let mut tried = BTreeSet::new();
                for _ in 0..3 {
                    let frame = rig.run(Hook::Xdp, &syn.bytes())?.frame;
                    let at = if lan.vip.is_ipv4() { 34 } else { 54 };
                    let port = u16::from_be_bytes([frame[at], frame[at + 1]]);
                    let other = Packet::tcp(lan.pod(0), (CLIENT_MAC, lan.client, port)).bytes();
                    ensure!(tried.insert(port), "port {port} is tried again");
                    ensure!(
                        rig.run(Hook::Egress, &other)?.frame == other,
                        "port {port}: the other connection is taken"
                    );
                }
                Ok(())
            },
        ),
    ]);
    let to_pod = Packet::udp(client, ways[0].1);
    rows.extend([
        asked("datagrams to other pods, ports and node ports leave a flow as it is")
            .ingress(to_pod.clone().destination(lan.pods[1], POD_PORT), pass(NotOurs))
            .ingress(to_pod.clone().destination(lan.pods[0], POD_PORT + 1), pass(NotOurs))
            .ingress(to_pod.clone().destination(lan.nodes[0], NODE_PORT + 1), pass(NotOurs))
            .egress(reply.clone(), of_vip(&reply)),
        asked("what XDP or a peer has passed on is not taken for a direct request")
            .ingress(lan.at_pod(request.clone(), 0), pass(NotOurs))
            .then("tc sees what XDP has translated", move |rig| {
                rig.link(LINK_XDP)?;
                rig.run(Hook::Ingress, &to_pod.bytes()).map(drop)
            })
            .egress(reply.clone(), of_vip(&reply)),
    ]);
    rows
}
