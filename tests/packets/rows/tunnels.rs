//! Tests for IP-in-IP tunnels to nodes on other L2 segments. Only packets from peers are decapsulated.

use announcer_ebpf::abi::{
    FlowEntry, NODE_HAS_PATH, NODE_REMOTE, NODE_UP, NodeEntry,
    Outcome::{
        DeliveredNew, DeliveredUnknown, DropSearchIncomplete, DropTooBig, HandoverForwarded, HandoverNewFlow, LeftToTc,
        NotOurs, RejectedFragmentable, RejectedTooBig, ReplyRelayed, ReplyToLeader, Tunnelled,
    },
    POLICY_REPLY_BY_LEADER, TableRef, VipCounters,
};
use anyhow::{Result, ensure};
use etherparse::TcpOptionElement;

use super::{
    super::{
        frames::{Ip, Mac, Packet},
        rig::{Hook, Rig, Verdict},
        row::{Expect, Row, delivered, dropped, handed, pass, refused, replied},
        scene::{
            CLIENT_MAC, CLIENT_PORT, Lan, MTU, NODE_MACS, OWN, PORT, TCP, Table, V4, V6, one, served_by, with_list,
        },
    },
    egress::answering,
    handover::{RETURNED, SECOND_SWEEP},
    search::{outdated, unsynced},
    select_endpoint::here,
};

/// MAC address of the next hop to node 1.
const ROUTER: Mac = [0x02, 0x40, 0x07, 0, 0, 1];

/// Places node 1 on another L2 segment.
pub fn remote(rig: &mut Rig) -> Result<()> {
    let lan = rig.lan;
    remote_by(rig, lan)
}

/// Places node 1 on another L2 segment, reachable only in the IP family of `lan`.
fn remote_by(rig: &mut Rig, lan: &Lan) -> Result<()> {
    let (flags, addr) = (NODE_HAS_PATH | NODE_UP | NODE_REMOTE, lan.nodes[1].into());
    rig.node_entry(1, NodeEntry { mac: ROUTER, flags, addr, ..NodeEntry::default() })
}

fn far(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    rig.services(served_by(1, one(1)))?;
    remote(rig)
}

fn other(lan: &Lan) -> &'static Lan {
    if lan.vip.is_ipv4() { &V6 } else { &V4 }
}

/// Adds an MSS option to a SYN.
fn sized(syn: &Packet, size: u16) -> Packet {
    let option = TcpOptionElement::MaximumSegmentSize(size);
    syn.clone().flags(|tcp| tcp.set_options(&[option]).expect("four bytes fit"))
}

/// Returns the outer IP protocol number for an encapsulated packet.
fn protocol(inner: &Packet) -> u8 {
    if inner.is_v6() { 41 } else { 4 }
}

/// Encapsulates a packet for the tunnel between two nodes.
fn tunnel(lan: &Lan, macs: (Mac, Mac), nodes: (usize, usize), inner: &Packet, protocol: u8) -> Packet {
    let ends = ((macs.0, lan.nodes[nodes.0]), (macs.1, lan.nodes[nodes.1]));
    Packet::other(ends.0, ends.1, protocol).own().ttl(255).payload(&inner.bytes()[14..])
}

/// Expects the datapath to encapsulate `packet` and transmit it as `frame`. The VIP's byte counter must grow by the
/// size of the inner packet.
fn tunnelled(packet: &Packet, frame: Packet) -> Expect {
    let forwarded_bytes = packet.bytes().len() as u64;
    let counted = VipCounters { forwarded_packets: 1, forwarded_bytes, ..VipCounters::default() };
    Expect::new(Verdict::Tx, Some(frame.bytes()), Tunnelled, counted)
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let syn = Packet::syn(lan.from(), lan.to());
    let data = Packet::tcp(lan.from(), lan.to()).payload(*b"data");
    let outer = if data.is_v6() { 40 } else { 20 };
    let fits = data.clone().payload(vec![1; usize::from(MTU) - outer - outer - 20]);
    let too_big = data.clone().payload(vec![1; usize::from(MTU) - outer - outer - 19]);
    let out = move |packet: &Packet| {
        let inner = packet.clone().forwarded(OWN, ROUTER);
        tunnel(lan, (OWN, ROUTER), (0, 1), &inner, protocol(packet))
    };
    // From node 1, through the router.
    let come = |packet: &Packet, protocol| tunnel(lan, (ROUTER, OWN), (1, 0), packet, protocol);
    let by_router = |packet: &Packet| packet.clone().hop(ROUTER, OWN);
    let stranger =
        Packet::other((ROUTER, lan.stranger), (OWN, lan.nodes[0]), protocol(&syn)).payload(&syn.bytes()[14..]);
    let others = Packet::syn(lan.from(), (OWN, lan.remote_pod, 80));
    let handover_forwarded = by_router(&data).handed(0, 1);
    let of_pods = Packet::tcp((ROUTER, lan.remote_pod, 50_000), (OWN, lan.pods[0], 8_080)).payload(*b"between pods");
    let mut rows = vec![
        Row::new("packet for node on another L2 segment is tunnelled", far)
            .ingress(syn.clone(), tunnelled(&syn, out(&syn)))
            .ingress(fits.clone(), tunnelled(&fits, out(&fits))),
        Row::new("packet exceeding tunnel MTU is rejected with ICMP packet too big", far)
            .ingress(too_big.clone(), refused(RejectedTooBig, mtu_error(lan, &too_big, MTU - outer as u16))),
        Row::new("packet exceeding path MTU of tunnel is rejected with ICMP packet too big", |rig| {
            far(rig)?;
            let (flags, addr) = (NODE_HAS_PATH | NODE_UP | NODE_REMOTE, rig.lan.nodes[1].into());
            rig.node_entry(1, NodeEntry { mac: ROUTER, flags, addr, mtu: 1_420, ..NodeEntry::default() })
        })
        .ingress(fits.clone(), refused(RejectedTooBig, mtu_error(lan, &fits, 1_420 - outer as u16))),
        Row::new("peer's tunnel packet is decapsulated and delivered", here)
            .ingress(come(&syn, protocol(&syn)), delivered(DeliveredNew, lan.at_pod(by_router(&syn), 0))),
        Row::new("tunnel packet from non-peer address is passed to the stack", here).ingress(stranger, pass(NotOurs)),
        Row::new("routed tunnel packet from node on same L2 segment is not decapsulated", here)
            .ingress(tunnel(lan, (NODE_MACS[2], OWN), (2, 0), &syn, protocol(&syn)).ttl(254), pass(NotOurs)),
        Row::new("peer's tunnel packet to non-VIP address is passed to the stack", here)
            .ingress(come(&others, protocol(&others)), pass(NotOurs)),
        Row::new("packet redirected by another node through IP-in-IP tunnel is delivered to pod", here)
            .ingress(come(&handover_forwarded, 253), delivered(DeliveredUnknown, lan.at_pod(by_router(&data), 0))),
        Row::new("segment of coalesced handover in standard IP-in-IP keeps its search state", here)
            .then("the sender is behind a router", remote)
            .then("the tables are outdated", outdated)
            .ingress(
                {
                    let mut inner = by_router(&data).bytes().split_off(14);
                    inner[0] = (8 | SECOND_SWEEP) << 4 | inner[0] & 0x0F;
                    come(&data, protocol(&data)).payload(inner)
                },
                {
                    let inner = data.clone().forwarded(OWN, ROUTER).handed(0, SECOND_SWEEP | RETURNED);
                    handed(HandoverForwarded, tunnel(lan, (OWN, ROUTER), (0, 1), &inner, 253))
                },
            ),
        Row::new("node with outdated tables returns search through IP-in-IP tunnel", here)
            .then("the sender is behind a router", remote)
            .then("the tables are outdated", outdated)
            .ingress(come(&handover_forwarded, 253), {
                let inner = data.clone().forwarded(OWN, ROUTER).handed(0, SECOND_SWEEP | RETURNED);
                handed(HandoverForwarded, tunnel(lan, (OWN, ROUTER), (0, 1), &inner, 253))
            }),
        Row::new("search from IP-in-IP tunnel is incomplete while Suspect node's tables are missing", unsynced)
            .ingress(come(&handover_forwarded, 253), dropped(DropSearchIncomplete)),
        Row::new("packet without flow entry is tunnelled to previous backend node behind router", |rig| {
            rig.pods()?;
            rig.services(with_list(&[0, 1], one(1))?)?;
            remote(rig)
        })
        .ingress(data.clone(), {
            let inner = data.clone().forwarded(OWN, ROUTER).handed(0, 0);
            handed(HandoverForwarded, tunnel(lan, (OWN, ROUTER), (0, 1), &inner, 253))
        }),
    ];
    rows.extend([
        Row::new("packet is encapsulated when inner and outer IP families differ", |rig| {
            far(rig)?;
            let by = other(rig.lan);
            remote_by(rig, by)
        })
        .ingress(syn.clone(), {
            let inner = syn.clone().forwarded(OWN, ROUTER);
            tunnelled(&syn, tunnel(other(lan), (OWN, ROUTER), (0, 1), &inner, protocol(&syn)))
        }),
        Row::new("packet is decapsulated when inner and outer IP families differ", here).ingress(
            tunnel(other(lan), (ROUTER, OWN), (1, 0), &syn, protocol(&syn)),
            delivered(DeliveredNew, lan.at_pod(by_router(&syn), 0)),
        ),
        Row::new("CNI's IP-in-IP traffic between pods is passed to the stack", here)
            .ingress(come(&of_pods, protocol(&of_pods)), pass(NotOurs))
            .ingress(tunnel(other(lan), (ROUTER, OWN), (1, 0), &of_pods, protocol(&of_pods)), pass(NotOurs)),
        Row::new("new flow redirected to node behind router is tunnelled", |rig| {
            rig.pods()?;
            rig.services(with_list(&[1, 0], TableRef::default())?)?;
            remote(rig)
        })
        .ingress(come(&syn, protocol(&syn)), {
            let inner = syn.clone().forwarded(OWN, ROUTER).handed(0, 0);
            handed(HandoverNewFlow, tunnel(lan, (OWN, ROUTER), (0, 1), &inner, 254))
        }),
        Row::new("redirected packet without flow entry is tunnelled to next node behind router", |rig| {
            rig.pods()?;
            rig.services(with_list(&[2, 0, 1], one(1))?)?;
            remote(rig)
        })
        .ingress(data.clone().hop(NODE_MACS[2], OWN).handed(0x88b5, 0), {
            let inner = data.clone().forwarded(OWN, ROUTER).handed(0, 1);
            handed(HandoverForwarded, tunnel(lan, (OWN, ROUTER), (0, 1), &inner, 253))
        }),
        Row::new("MSS of client's SYN is clamped when replies are tunnelled through leader", |rig| {
            here(rig)?;
            remote(rig)?;
            rig.policy(POLICY_REPLY_BY_LEADER)
        })
        .ingress(come(&sized(&syn, 1_460), protocol(&syn)), {
            let fits = MTU - 2 * outer as u16 - 20;
            delivered(DeliveredNew, lan.at_pod(by_router(&sized(&syn, fits)), 0))
        })
        .ingress(come(&sized(&syn, 536).from_port(50_000), protocol(&syn)), {
            delivered(DeliveredNew, lan.at_pod(by_router(&sized(&syn, 536).from_port(50_000)), 0))
        }),
    ]);
    rows.extend(fragmentable(too_big).map(|packet| {
        let error = mtu_error(lan, &packet, MTU - outer as u16);
        Row::new("packet exceeding tunnel MTU without DF is reported to its sender", far)
            .ingress(packet, refused(RejectedFragmentable, error))
    }));
    if lan.vip.is_ipv4() {
        let first = Packet::udp(lan.from(), lan.to()).payload([7; 56]).fragment(0, true);
        let later = Packet::other((CLIENT_MAC, lan.client), (OWN, lan.vip), 17).payload([8; 1_480]).fragment(8, false);
        rows.push(
            Row::new("later fragment exceeding tunnel MTU is counted but gets no ICMP error", far)
                .ingress(first.clone(), tunnelled(&first, out(&first)))
                .ingress(later, dropped(DropTooBig)),
        );
    }
    rows
}

/// Clears the Don't Fragment bit. Returns `None` for IPv6, which routers never fragment.
fn fragmentable(mut packet: Packet) -> Option<Packet> {
    match &mut packet.ip {
        Ip::V4(ip) => ip.dont_fragment = false,
        Ip::V6 { .. } => return None,
    }
    Some(packet)
}

/// Builds the Packet Too Big or Fragmentation Needed error for MTU `fits`.
pub(super) fn mtu_error(lan: &Lan, packet: &Packet, fits: u16) -> Packet {
    let (kind, room) = if packet.is_v6() { ([2, 0], 1_280 - 48) } else { ([3, 4], 576 - 28) };
    let error = Packet::error((OWN, lan.vip), (CLIENT_MAC, lan.client), kind, u32::from(fits).to_be_bytes());
    error.own().payload(packet.quoted(room & !3))
}

/// Returns the packet tests for a pod's replies. The backend node's egress program may tunnel a reply to the leader.
/// The leader's ingress program then relays it to the client.
pub fn replies(lan: &'static Lan) -> Vec<Row> {
    let reply = Packet::tcp(lan.pod(0), (CLIENT_MAC, lan.client, CLIENT_PORT)).payload(*b"answer");
    let by_vip = reply.clone().source(lan.vip, PORT);
    let back = tunnel(lan, (OWN, ROUTER), (0, 1), &by_vip, protocol(&by_vip));
    let come = tunnel(lan, (ROUTER, OWN), (1, 0), &by_vip, protocol(&by_vip));
    let of_neighbour = tunnel(lan, (NODE_MACS[2], OWN), (2, 0), &by_vip, protocol(&by_vip)).ttl(254);
    let through_leader = |rig: &mut Rig| {
        answering(rig)?;
        remote(rig)?;
        let entry = rig.lan.flow_entry(0, CLIENT_PORT)?;
        rig.set_flow(Table::Full, rig.lan.flow_key(CLIENT_PORT, TCP), FlowEntry { leader: 1, ..entry })
    };
    let replied_bytes = reply.bytes().len() as u64;
    let counted = VipCounters { replied_packets: 1, replied_bytes, ..VipCounters::default() };
    let returned = by_vip.clone().hop(ROUTER, OWN).bytes();
    vec![
        Row::new("reply to tunnelled request is sent directly to client", through_leader)
            .egress(reply.clone(), replied(by_vip)),
        Row::new("reply is tunnelled to leader in reply-via-leader mode", move |rig| {
            through_leader(rig)?;
            rig.policy(POLICY_REPLY_BY_LEADER)
        })
        .egress(reply, Expect::new(Verdict::Pass, Some(back.bytes()), ReplyToLeader, counted)),
        Row::new("XDP passes tunnelled reply to tc, which performs neighbour lookup", Rig::led)
            .ingress(come.clone(), pass(LeftToTc)),
        Row::new("tunnelled reply from same L2 segment is accepted only in reply-via-leader mode", Rig::led)
            .ingress(of_neighbour.clone(), pass(NotOurs))
            .then("leader reply mode", |rig| rig.policy(POLICY_REPLY_BY_LEADER))
            .ingress(of_neighbour, pass(LeftToTc)),
        Row::new("leader decapsulates tunnelled reply and forwards it to client", Rig::led).send(
            Hook::Ingress,
            come.bytes(),
            Expect::new(Verdict::Tx, Some(returned), ReplyRelayed, VipCounters::default()),
        ),
    ]
}

/// Checks that tc can tunnel a packet whose skb is still marked as encapsulated, as on a veth pair between two nodes.
///
/// `BPF_PROG_TEST_RUN` cannot set `skb->encapsulation`. The test therefore gives node 1 the addresses of this node, and
/// runs the program twice on the same skb. The first run encapsulates the packet. The second run decapsulates it, finds
/// no flow entry, and tunnels it to node 1 again.
pub fn decapsulated_packet_is_tunnelled_again() -> Result<()> {
    let mut rig = Rig::lan()?;
    for lan in [&V4, &V6] {
        rig.lan = lan;
        rig.clear()?;
        rig.set_up()?;
        rig.pods()?;
        rig.services(with_list(&[1], one(1))?)?;
        let (flags, addr) = (NODE_HAS_PATH | NODE_UP | NODE_REMOTE, lan.nodes[0].into());
        rig.node_entry(1, NodeEntry { mac: OWN, flags, addr, ..NodeEntry::default() })?;
        let data = Packet::tcp(lan.from(), lan.to()).payload(*b"data");
        let ran = rig.run_repeatedly(Hook::Ingress, &data.bytes(), 2)?;
        ensure!(ran.verdict == Verdict::Tx, "{}: {:?}, outcomes {:?}", lan.family, ran.verdict, rig.outcomes()?);
        let inner = data.forwarded(OWN, OWN).forwarded(OWN, OWN).handed(0, 0);
        let expected = tunnel(lan, (OWN, OWN), (0, 0), &inner, 253).bytes();
        ensure!(ran.frame == expected, "{}: expected {expected:02x?}, got {:02x?}", lan.family, ran.frame);
    }
    Ok(())
}
