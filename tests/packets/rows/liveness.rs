//! Authenticated messages between datapaths: liveness probes, and takeover requests for a VIP.

use std::net::IpAddr;

use announcer_ebpf::{
    abi::{
        Addr, Event, EventKind, MAX_NODES, NODE_HAS_PATH, NODE_UP,
        Outcome::{
            DeliveredNew, DropBadSignature, DropSearchIncomplete, Expired, NotOurs, PeerAnswer, ProbeAnswered,
            StateReceived, VipYielded,
        },
        Runtime,
    },
    handover::wire,
    packet::{
        ethernet,
        liveness::{ALIVE, LivenessMessage, NOT_UP, PROBE, STATE, YIELD_REQUEST, YIELDED, routed_term},
    },
};
use announcer_node::map_sync::Store;
use anyhow::{Result, ensure};

use super::{search::agent_absent, select_endpoint::here, udp_tunnels};
use crate::packets::{
    frames::{Mac, Packet},
    rig::Rig,
    row::{Row, delivered, dropped, dropped_uncounted, judged, pass},
    scene::{LINK, Lan, NODE_MACS, OWN, STRANGER_MAC, V4, V6, VIP_INDEX},
};

const KEYS: [[u64; 2]; 3] = [[0x1111, 0x2222], [0x3333, 0x4444], [0x5555, 0x6666]];
/// The protocol number that identifies a liveness message in the header of the UDP tunnel between nodes.
const LIVENESS: u8 = 255;
/// The TCP urgent pointer value that marks a liveness probe disguised as a client's SYN.
const MARK: [u8; 2] = [0xA4, 0xFF];
const NONCE: u64 = 0x0102_0304_0506_0708;

/// Installs the first two keys for authenticating liveness messages, and makes this node the VIP's leader with election
/// term 1.
fn keyed(rig: &mut Rig) -> Result<()> {
    rig.led()?;
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { peer_keys: [KEYS[0], KEYS[1]], ..runtime })
}

/// Serializes a liveness message, with little-endian fields.
fn frame(from: Mac, to: Mac, message: &LivenessMessage, tag: u64) -> Vec<u8> {
    let mut frame = [&to[..], &from[..], &[0x88, 0xb5, message.kind, 0, 0, 0]].concat();
    frame.extend(message.silence.to_le_bytes());
    for word in [message.nonce, message.vip.high, message.vip.low, message.term, tag, 0] {
        frame.extend(word.to_le_bytes());
    }
    frame
}

fn request_message(lan: &Lan, kind: u8, term: u64) -> LivenessMessage {
    let vip = if kind == YIELD_REQUEST { lan.vip.into() } else { Addr::default() };
    LivenessMessage { kind, silence: 0, nonce: NONCE, vip, term }
}

/// Builds a liveness request from node 1, signed with `KEYS[key]`.
fn peer_request(lan: &Lan, key: usize, kind: u8, term: u64) -> Vec<u8> {
    let message = request_message(lan, kind, term);
    let tag = message.tag(KEYS[key], ethernet::Mac::new(NODE_MACS[1]), ethernet::Mac::new(OWN));
    frame(NODE_MACS[1], OWN, &message, tag)
}

/// Builds a liveness probe or a node state update from node 1 that carries `flags` and is signed with `KEYS[key]`.
fn flagged(key: usize, kind: u8, flags: u32, about: Addr) -> Vec<u8> {
    let message = LivenessMessage { kind, silence: flags, nonce: NONCE, vip: about, term: 0 };
    let tag = message.tag(KEYS[key], ethernet::Mac::new(NODE_MACS[1]), ethernet::Mac::new(OWN));
    frame(NODE_MACS[1], OWN, &message, tag)
}

/// Returns a test step that checks that the flag `state` is set in the BPF map entry for node 2.
fn node_two_has(state: u16) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let entry = rig.maps.node(LINK * MAX_NODES + 2);
        ensure!(entry.flags == NODE_HAS_PATH | state, "the entry is {entry:?}");
        Ok(())
    }
}

/// Validates the datapath's reply to a liveness request from node 1.
///
/// Checks the message kind, the election term, the nonce and the authentication tag. The reply must also report that
/// the agent was recently active.
fn right<const KEY: usize, const KIND: u8, const TERM: u64>(answer: &[u8]) -> Result<()> {
    ensure!(
        answer.len() == 70 && answer[..6] == NODE_MACS[1] && answer[6..12] == OWN,
        "the reply is not addressed to the requester"
    );
    let word = |at: usize| u64::from_le_bytes(answer[at..at + 8].try_into().unwrap_or_default());
    let first = word(14);
    let vip = Addr { high: word(30), low: word(38) };
    let message =
        LivenessMessage { kind: first as u8, silence: (first >> 32) as u32, nonce: word(22), vip, term: word(46) };
    ensure!((message.kind, message.nonce, message.term) == (KIND, NONCE, TERM), "{message:?}");
    ensure!(message.silence < 600, "silent for {} ticks", message.silence);
    let tag = message.tag(KEYS[KEY], ethernet::Mac::new(OWN), ethernet::Mac::new(NODE_MACS[1]));
    ensure!(word(54) == tag, "the authentication tag is invalid");
    Ok(())
}

/// Builds a liveness message for a peer behind a router. Its authentication tag does not cover MAC addresses.
fn routed(key: usize, kind: u8, silence: u32, about: IpAddr) -> Vec<u8> {
    let term = routed_term(about.into());
    let message = LivenessMessage { kind, silence, nonce: NONCE, vip: Addr::default(), term };
    let no_mac = ethernet::Mac::new([0; 6]);
    frame([0; 6], [0; 6], &message, message.tag(KEYS[key], no_mac, no_mac))[14..].to_vec()
}

/// Validates a liveness reply that returns through the router.
fn right_through_router(answer: &[u8]) -> Result<()> {
    let silence = u32::from_le_bytes(answer[50..54].try_into()?);
    let content = routed(0, ALIVE, silence, V4.nodes[0]);
    let expected = udp_tunnels::datagram((OWN, STRANGER_MAC), (0, 1), &content, LIVENESS).bytes();
    ensure!(answer == expected && silence < 600, "expected {expected:x?}, got {answer:x?}");
    Ok(())
}

/// Validates a liveness reply that is encapsulated in UDP between the nodes' IPs.
fn right_by_udp(answer: &[u8]) -> Result<()> {
    let expected = udp_tunnels::datagram((OWN, NODE_MACS[1]), (0, 1), &answer[46..], LIVENESS).bytes();
    ensure!(answer == expected, "the reply has unexpected headers");
    right::<0, ALIVE, 0>(&[&answer[..12], &[0x88, 0xb5], &answer[46..]].concat())
}

/// Validates the reply to a liveness probe disguised as a TCP SYN. The reply uses UDP and is padded to the probe's
/// length.
fn right_from_segment(answer: &[u8]) -> Result<()> {
    ensure!(answer.len() == 110, "{} bytes", answer.len());
    right_by_udp(&answer[..102])
}

/// Builds a liveness probe from node 1 that is disguised as a SYN from `client` to the Service.
fn segment(lan: &Lan, client: IpAddr) -> Packet {
    let digest = wire::source_digest(Addr::from(client).as_v4(), 2_000_u16.to_be());
    Packet::syn((NODE_MACS[1], client, 2_000), lan.to())
        .flags(|tcp| tcp.window_size = u16::from_be(digest))
        .payload(&peer_request(lan, 0, PROBE, 0)[14..])
}

/// Serializes a liveness probe disguised as a TCP SYN, with `mark` as its urgent pointer.
fn in_segment(lan: &Lan, client: IpAddr, mark: [u8; 2]) -> Vec<u8> {
    segment(lan, client).flags(|tcp| tcp.urgent_pointer = u16::from_be_bytes(mark)).bytes()
}

/// Returns the rows for the probes that verify a path.
fn path_probes(lan: &'static Lan) -> [Row; 2] {
    let translated =
        segment(lan, lan.client).flags(|tcp| tcp.urgent_pointer = u16::from_be_bytes(MARK)).from_port(2_001);
    let without_digest = translated.clone().flags(|tcp| tcp.window_size = u16::MAX);
    let is_flagged = |answer: &[u8]| {
        ensure!(answer[44] == wire::SOURCE_TRANSLATED, "the reply does not report the translation");
        right_from_segment(&[&answer[..44], &[0], &answer[45..]].concat())
    };
    let probe = udp_tunnels::datagram((STRANGER_MAC, OWN), (1, 0), &routed(0, PROBE, 0, V4.nodes[0]), LIVENESS).bytes();
    let in_tunnel = |source| Packet::other((STRANGER_MAC, source), (OWN, V4.nodes[0]), 4).payload(&probe[14..]);
    [
        Row::new("reply to probe in TCP SYN reports translated source port", serving)
            .ingress(translated, judged(ProbeAnswered, is_flagged))
            .ingress(without_digest, judged(ProbeAnswered, right_from_segment)),
        Row::new("probe in IP-in-IP is answered unless its source was translated", serving)
            .ingress(in_tunnel(V4.nodes[1]), judged(ProbeAnswered, |answer| right_through_router(&answer[..102])))
            .ingress(in_tunnel(V4.stranger), pass(NotOurs)),
    ]
}

/// Builds an IPv6 datagram with a liveness message. Each end is a MAC address and a node number.
fn over_ipv6(from: (Mac, usize), to: (Mac, usize), message: &[u8]) -> Packet {
    let end = |(mac, node): (Mac, usize)| (mac, V6.nodes[node], udp_tunnels::TUNNEL_PORT);
    Packet::udp(end(from), end(to)).payload([&MARK[..], &[0, 0], message].concat())
}

/// Returns the row for the probes between routed nodes without IPv4 addresses.
fn ipv6_probes() -> Row {
    let is_reply = |answer: &[u8]| {
        let silence = u32::from_le_bytes(answer[70..74].try_into()?);
        let expected = over_ipv6((OWN, 0), (STRANGER_MAC, 1), &routed(0, ALIVE, silence, V6.nodes[0])).bytes();
        ensure!(answer.starts_with(&expected), "expected {expected:x?}, got {answer:x?}");
        Ok(())
    };
    let message =
        |key, kind, node: usize| over_ipv6((STRANGER_MAC, 1), (OWN, 0), &routed(key, kind, 0, V6.nodes[node]));
    let probe = message(0, PROBE, 0).bytes();
    let in_tunnel = |source| Packet::other((STRANGER_MAC, source), (OWN, V6.nodes[0]), 41).payload(&probe[14..]);
    Row::new("routed IPv6 probe is answered only if signed for this node and not translated", serving)
        .ingress(message(0, PROBE, 0), judged(ProbeAnswered, is_reply))
        .ingress(message(0, PROBE, 2), pass(NotOurs))
        .ingress(message(2, PROBE, 0), pass(NotOurs))
        .ingress(message(0, ALIVE, 1), pass(PeerAnswer))
        .ingress(in_tunnel(V6.nodes[1]), judged(ProbeAnswered, is_reply))
        .ingress(in_tunnel(V6.stranger), pass(NotOurs))
}

fn serving(rig: &mut Rig) -> Result<()> {
    here(rig)?;
    with_keys(rig)?;
    udp_tunnels::open(rig)
}

/// Returns liveness messages as seed frames for the fuzzer.
pub fn samples(lan: &Lan) -> Vec<Vec<u8>> {
    vec![
        peer_request(lan, 0, PROBE, 0),
        peer_request(lan, 0, YIELD_REQUEST, 1),
        peer_request(lan, 2, YIELD_REQUEST, 9),
        peer_request(lan, 0, ALIVE, 0),
    ]
}

/// Installs the authentication keys with which the liveness messages from [`samples`] are signed.
pub fn with_keys(rig: &mut Rig) -> Result<()> {
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { peer_keys: [KEYS[0], KEYS[1]], ..runtime })
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let probe = peer_request(lan, 0, PROBE, 0);
    let by_udp = |frame: &[u8]| udp_tunnels::datagram((NODE_MACS[1], OWN), (1, 0), &frame[14..], LIVENESS);
    let by_router = |message: &[u8]| udp_tunnels::datagram((STRANGER_MAC, OWN), (1, 0), message, LIVENESS);
    let on_lan = |message: &[u8]| [&OWN[..], &NODE_MACS[1], &[0x88, 0xb5], message].concat();
    let mut by_stranger = probe.clone();
    by_stranger[6..12].copy_from_slice(&STRANGER_MAC);
    // A replayed probe that was signed for node 2.
    let message = request_message(lan, PROBE, 0);
    let tag = message.tag(KEYS[0], ethernet::Mac::new(NODE_MACS[1]), ethernet::Mac::new(NODE_MACS[2]));
    let replayed = frame(NODE_MACS[1], OWN, &message, tag);
    let yielded = |rig: &mut Rig| {
        let expected =
            Event { kind: EventKind::Yielded as u32, link: LINK, addr: rig.lan.vip.into(), mac: NODE_MACS[1], _pad: 0 };
        let events = rig.events();
        ensure!(events == [expected], "expected {expected:?}, got {events:?}");
        let entry = rig.maps.vip(VIP_INDEX);
        ensure!(entry.leader_links == 0 && entry.term == 2, "the entry is {entry:?}");
        Ok(())
    };
    let leading = |rig: &mut Rig| {
        let (entry, events) = (rig.maps.vip(VIP_INDEX), rig.events());
        ensure!(entry.leader_links == 1 << LINK && entry.term == 1 && events.is_empty(), "{entry:?}, {events:?}");
        Ok(())
    };
    let state = |key, flags| flagged(key, STATE, flags, lan.nodes[2].into());
    let mut rows = vec![
        Row::new("node reported unhealthy by peer drops TCP segments without flow entry", serving)
            .ingress(flagged(0, PROBE, NOT_UP, Addr::default()), judged(ProbeAnswered, right::<0, ALIVE, 0>))
            .ingress(Packet::tcp(lan.via_leader(), lan.to()), dropped(DropSearchIncomplete)),
        Row::new("datapath accepts node health updates from peers only while its agent is down", keyed)
            .ingress(state(0, NOT_UP), dropped_uncounted(StateReceived))
            .then("the agent's state is kept", node_two_has(NODE_UP))
            .then("the agent is absent", agent_absent)
            .ingress(state(2, NOT_UP), dropped_uncounted(DropBadSignature))
            .then("a spoofed state is ignored", node_two_has(NODE_UP))
            .ingress(state(0, NOT_UP), dropped_uncounted(StateReceived))
            .then("the node is Suspect", node_two_has(0))
            .ingress(state(0, 0), dropped_uncounted(StateReceived))
            .then("the node is Up", node_two_has(NODE_UP)),
        Row::new("datapath answers liveness probe signed with either of two configured keys", keyed)
            .ingress(probe.clone(), judged(ProbeAnswered, right::<0, ALIVE, 0>))
            .ingress(peer_request(lan, 1, PROBE, 0), judged(ProbeAnswered, right::<1, ALIVE, 0>)),
        Row::new("liveness probe over UDP is answered and peer's reply is passed to agent", |rig| {
            keyed(rig)?;
            udp_tunnels::open(rig)
        })
        .ingress(by_udp(&probe), judged(ProbeAnswered, right_by_udp))
        .ingress(by_udp(&peer_request(lan, 0, ALIVE, 0)), pass(PeerAnswer)),
        Row::new("routed liveness probe is answered only if addressed to this node", |rig| {
            keyed(rig)?;
            udp_tunnels::open(rig)
        })
        .ingress(by_router(&routed(0, PROBE, 0, V4.nodes[0])), judged(ProbeAnswered, right_through_router))
        .ingress(by_router(&routed(0, PROBE, 0, V4.nodes[2])), pass(NotOurs))
        .ingress(by_router(&routed(2, PROBE, 0, V4.nodes[0])), pass(NotOurs))
        .ingress(on_lan(&routed(0, PROBE, 0, V4.nodes[0])), dropped_uncounted(DropBadSignature)),
        Row::new("UDP liveness probe with unknown key is passed to the stack", |rig| {
            keyed(rig)?;
            udp_tunnels::open(rig)
        })
        .ingress(by_udp(&peer_request(lan, 2, PROBE, 0)), pass(NotOurs)),
        Row::new("liveness probe with wrong key, source MAC or target is dropped", keyed)
            .ingress(peer_request(lan, 2, PROBE, 0), dropped_uncounted(DropBadSignature))
            .ingress(by_stranger, dropped_uncounted(DropBadSignature))
            .ingress(replayed, dropped_uncounted(DropBadSignature)),
        Row::new("liveness probes are passed to the stack when no authentication key is set", |rig| rig.led())
            .ingress(probe.clone(), pass(NotOurs))
            .ingress(peer_request(lan, 0, ALIVE, 0), pass(NotOurs)),
        Row::new("liveness probe replies are passed to agent", keyed)
            .ingress(peer_request(lan, 0, ALIVE, 0), pass(PeerAnswer))
            .ingress(peer_request(lan, 0, YIELDED, 0), pass(PeerAnswer)),
        Row::new("leader releases VIP on takeover request with higher term and acknowledges retries", keyed)
            .ingress(peer_request(lan, 0, YIELD_REQUEST, 2), judged(VipYielded, right::<0, YIELDED, 2>))
            .then("the agent is notified and the VIP is not announced", yielded)
            .ingress(peer_request(lan, 0, YIELD_REQUEST, 2), judged(VipYielded, right::<0, YIELDED, 2>))
            .then("no second event", |rig| {
                ensure!(rig.events().is_empty(), "the event was reported twice");
                Ok(())
            }),
        Row::new("leader refuses takeover request with equal or lower election term", keyed)
            .ingress(peer_request(lan, 0, YIELD_REQUEST, 1), judged(ProbeAnswered, right::<0, ALIVE, 1>))
            .ingress(peer_request(lan, 0, YIELD_REQUEST, 0), judged(ProbeAnswered, right::<0, ALIVE, 1>))
            .then("this node is still the leader", leading),
        Row::new("liveness probes are not answered after datapath timeout expires", keyed)
            .then("the agent is silent", super::deadline::silent)
            .ingress(probe, pass(Expired)),
    ];
    if lan.vip.is_ipv4() {
        rows.extend(path_probes(lan));
        let by_client = in_segment(lan, lan.client, MARK);
        let unmarked = delivered(DeliveredNew, lan.at_pod(segment(lan, lan.client), 0));
        rows.push(
            Row::new("liveness probe disguised as TCP SYN to VIP is answered over UDP", serving)
                .ingress(in_segment(lan, V4.nodes[1], MARK), judged(ProbeAnswered, right_from_segment))
                .ingress(by_client, judged(ProbeAnswered, right_from_segment))
                .ingress(in_segment(lan, lan.client, [0, 0]), unmarked),
        );
    } else {
        rows.push(ipv6_probes());
    }
    rows
}
