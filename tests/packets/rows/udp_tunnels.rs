//! Nodes behind hypervisor firewalls: requests are encapsulated in UDP, and replies return through the leader.

use announcer_ebpf::abi::{
    FlowEntry, NODE_BY_UDP, NODE_HAS_PATH, NODE_UP, NODE_V6_BY_UDP, NodeEntry,
    Outcome::{
        DeliveredKnown, DeliveredNew, DeliveredUnknown, DropSearchIncomplete, HandoverForwarded, LeftToTc, NotOurs,
        RejectedFragmentable, RejectedTooBig, ReplyToLeader, Tunnelled,
    },
    POLICY_BY_UDP, Runtime, VipCounters, VipEntry,
};
use anyhow::Result;

use super::{
    super::{
        frames::{Mac, Packet},
        rig::{Rig, Verdict},
        row::{Expect, Row, delivered, dropped, handed, pass, refused, replied},
        scene::{
            CLIENT_MAC, CLIENT_PORT, Lan, MTU, NODE_MACS, OWN, PORT, TCP, Table, V4, VIP_INDEX, one, served_by,
            with_list,
        },
    },
    egress::answering,
    handover::{RETURNED, SECOND_SWEEP},
    search::{outdated, unsynced},
    select_endpoint::here,
    tunnels::mtu_error,
};

pub(super) const TUNNEL_PORT: u16 = 7_962;
const MARK: u8 = 0xA4;

pub(super) fn open(rig: &mut Rig) -> Result<()> {
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { tunnel_port: u64::from(TUNNEL_PORT.to_be()), ..runtime })
}

/// Simulates a hypervisor firewall in front of node 1, so that packets to that node must use the UDP tunnel.
pub(super) fn walled(rig: &mut Rig) -> Result<()> {
    open(rig)?;
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { policy: runtime.policy | POLICY_BY_UDP, ..runtime })?;
    let (flags, addr) = (NODE_HAS_PATH | NODE_UP | NODE_BY_UDP | NODE_V6_BY_UDP, V4.nodes[1].into());
    rig.node_entry(1, NodeEntry { mac: NODE_MACS[1], flags, addr, ..NodeEntry::default() })
}

fn serving(rig: &mut Rig) -> Result<()> {
    here(rig)?;
    open(rig)
}

/// Encapsulates a packet in UDP between two nodes. The outer header is always IPv4.
fn tunnel(macs: (Mac, Mac), nodes: (usize, usize), inner: &Packet, protocol: u8) -> Packet {
    datagram(macs, nodes, &inner.bytes()[14..], protocol)
}

pub(super) fn datagram(macs: (Mac, Mac), nodes: (usize, usize), content: &[u8], protocol: u8) -> Packet {
    let end = |mac, node: usize| (mac, V4.nodes[node], TUNNEL_PORT);
    let payload = [&[MARK, protocol, 0, 0][..], content].concat();
    Packet::udp(end(macs.0, nodes.0), end(macs.1, nodes.1)).ttl(255).own().without_udp_checksum().payload(payload)
}

fn protocol(inner: &Packet) -> u8 {
    if inner.is_v6() { 41 } else { 4 }
}

pub(super) fn rows(lan: &'static Lan) -> Vec<Row> {
    let syn = Packet::syn(lan.from(), lan.to());
    let data = Packet::tcp(lan.from(), lan.to()).payload(*b"data");
    let room = MTU - 32;
    let headers = if data.is_v6() { 60 } else { 40 };
    let too_big = data.clone().payload(vec![1; usize::from(room) - headers + 1]);
    let fragment =
        Packet::udp(lan.from(), lan.to()).payload(vec![7; if data.is_v6() { 1_440 } else { 1_472 }]).fragment(0, true);
    let out = |inner: &Packet, protocol| tunnel((OWN, NODE_MACS[1]), (0, 1), inner, protocol);
    let come = |inner: &Packet, protocol| tunnel((NODE_MACS[1], OWN), (1, 0), inner, protocol);
    let forwarded = |packet: &Packet| packet.clone().forwarded(OWN, NODE_MACS[1]);
    let by_leader = |packet: &Packet| packet.clone().hop(NODE_MACS[1], OWN);
    let counted =
        VipCounters { forwarded_packets: 1, forwarded_bytes: data.bytes().len() as u64, ..VipCounters::default() };
    let sent = Expect::new(Verdict::Tx, Some(out(&forwarded(&data), protocol(&data)).bytes()), Tunnelled, counted);
    let sent_on = out(&forwarded(&data).handed(0, 0), 253);
    let handed_over = by_leader(&data).handed(0, 1);
    let returned = out(&forwarded(&data).handed(0, SECOND_SWEEP | RETURNED), 253);
    let from_agent = Packet::udp((NODE_MACS[1], V4.nodes[1], TUNNEL_PORT), (OWN, V4.nodes[0], TUNNEL_PORT));
    let spoofed = Packet::udp((CLIENT_MAC, V4.nodes[1], TUNNEL_PORT), (OWN, V4.nodes[0], TUNNEL_PORT))
        .payload([&[MARK, protocol(&syn), 0, 0][..], &syn.bytes()[14..]].concat());
    vec![
        Row::new("packet for node behind hypervisor firewall is encapsulated in UDP", |rig| {
            rig.pods()?;
            rig.services(served_by(1, one(1)))?;
            walled(rig)
        })
        .ingress(data.clone(), sent),
        Row::new("packet exceeding UDP tunnel MTU is rejected with ICMP packet too big", |rig| {
            rig.pods()?;
            rig.services(served_by(1, one(1)))?;
            walled(rig)
        })
        .ingress(too_big.clone(), refused(RejectedTooBig, mtu_error(lan, &too_big, room)))
        .ingress(fragment.clone(), refused(RejectedFragmentable, mtu_error(lan, &fragment, room))),
        Row::new("UDP tunnel packet from same L2 segment is delivered", serving)
            .ingress(come(&syn, protocol(&syn)), delivered(DeliveredNew, lan.at_pod(by_leader(&syn), 0))),
        Row::new("packet redirected by another node through UDP tunnel is delivered to pod", serving)
            .ingress(come(&handed_over, 253), delivered(DeliveredUnknown, lan.at_pod(by_leader(&data), 0))),
        Row::new("packet without flow entry is sent to previous backend node through UDP tunnel", |rig| {
            rig.pods()?;
            rig.services(with_list(&[0, 1], one(1))?)?;
            walled(rig)
        })
        .ingress(data.clone(), handed(HandoverForwarded, sent_on)),
        Row::new("node with outdated tables returns search through UDP tunnel", serving)
            .then("the sender is behind a firewall", walled)
            .then("the tables are outdated", outdated)
            .ingress(come(&handed_over, 253), handed(HandoverForwarded, returned)),
        Row::new("search from UDP tunnel is incomplete while Suspect node's tables are missing", unsynced)
            .then("the tunnel port is open", open)
            .ingress(come(&handed_over, 253), dropped(DropSearchIncomplete)),
        Row::new("agent-to-agent datagram on UDP tunnel port is passed to the stack", serving)
            .ingress(from_agent.payload([2; 60]), pass(NotOurs)),
        Row::new("UDP tunnel packet from unknown MAC is not decapsulated", serving).ingress(spoofed, pass(NotOurs)),
        Row::new("UDP tunnel packet with TTL below 255 is not decapsulated", serving)
            .ingress(come(&syn, protocol(&syn)).ttl(254), pass(NotOurs)),
        Row::new("UDP tunnel packet is not decapsulated when UDP tunnels are disabled", here)
            .ingress(come(&syn, protocol(&syn)), pass(NotOurs)),
    ]
}

/// Returns the packet tests for a pod's replies that return to the leader through the UDP tunnel.
pub(super) fn replies(lan: &'static Lan) -> Vec<Row> {
    let reply = Packet::tcp(lan.pod(0), (CLIENT_MAC, lan.client, CLIENT_PORT)).payload(*b"answer");
    let by_vip = reply.clone().source(lan.vip, PORT);
    let request = Packet::tcp(lan.via_leader(), lan.to()).payload(*b"question");
    let come = tunnel((NODE_MACS[1], OWN), (1, 0), &by_vip, protocol(&by_vip));
    let replied_bytes = reply.bytes().len() as u64;
    let counted = VipCounters { replied_packets: 1, replied_bytes, ..VipCounters::default() };
    let tunnelled = tunnel((OWN, NODE_MACS[1]), (0, 1), &by_vip, protocol(&by_vip));
    let back = Expect::new(Verdict::Pass, Some(tunnelled.bytes()), ReplyToLeader, counted);
    let behind_firewall = |rig: &mut Rig| {
        answering(rig)?;
        walled(rig)?;
        rig.vip(rig.lan.vip, VIP_INDEX, false, VipEntry::replies_by(1))
    };
    let too_big = reply.clone().payload(vec![1; usize::from(MTU) - if reply.is_v6() { 60 } else { 40 }]);
    let (kind, quoted) = if reply.is_v6() { ([2, 0], 1_280 - 48) } else { ([3, 4], 576 - 28) };
    let router = (CLIENT_MAC, lan.client);
    let mtu_error = Packet::error(router, (OWN, lan.pods[0]), kind, u32::from(MTU - 32).to_be_bytes());
    let mtu_error = mtu_error.own().payload(too_big.quoted(quoted & !3));
    let udp = Packet::udp(lan.pod(0), (CLIENT_MAC, lan.client, CLIENT_PORT));
    let long = udp.clone().payload([7; 1_441]);
    let first = udp.payload([7; 56]).fragment(0, true);
    let later = Packet::other((OWN, lan.pods[0]), (CLIENT_MAC, lan.client), 17).payload([8; 64]).fragment(8, false);
    let from_vip = |packet: &Packet, port| {
        let packet = packet.clone().source(lan.vip, port);
        tunnel((OWN, NODE_MACS[1]), (0, 1), &packet, protocol(&packet)).bytes()
    };
    let first_counted =
        VipCounters { replied_packets: 1, replied_bytes: first.bytes().len() as u64, ..VipCounters::default() };
    vec![
        Row::new("pod's TCP segment exceeding tunnel MTU is rejected with ICMP packet too big", behind_firewall)
            .egress(too_big, refused(RejectedTooBig, mtu_error)),
        Row::new("UDP reply exceeding tunnel MTU is sent directly to client", behind_firewall)
            .egress(long.clone(), replied(long.source(lan.vip, PORT))),
        Row::new("all fragments of reply are tunnelled to leader behind hypervisor firewall", behind_firewall)
            .egress(
                first.clone(),
                Expect::new(Verdict::Pass, Some(from_vip(&first, PORT)), ReplyToLeader, first_counted),
            )
            .egress(
                later.clone(),
                Expect::new(Verdict::Pass, Some(from_vip(&later, 0)), ReplyToLeader, VipCounters::default()),
            ),
        Row::new("reply from behind hypervisor firewall is tunnelled to VIP's current leader", behind_firewall)
            .egress(reply.clone(), back),
        Row::new("reply is sent directly to client if latest request was not tunnelled", |rig| {
            here(rig)?;
            let entry = FlowEntry { leader: 1, ..rig.lan.flow_entry(0, CLIENT_PORT)? };
            rig.set_flow(Table::Full, rig.lan.flow_key(CLIENT_PORT, TCP), entry)?;
            walled(rig)
        })
        .ingress(request.clone(), delivered(DeliveredKnown, lan.at_pod(request, 0)))
        .egress(reply, replied(by_vip)),
        Row::new("XDP passes reply received through UDP tunnel to tc program", |rig| {
            rig.led()?;
            walled(rig)
        })
        .ingress(come, pass(LeftToTc)),
    ]
}
