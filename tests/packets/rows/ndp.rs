//! Neighbor Discovery for a VIP (RFC 4861, RFC 4862): the leader replies, and other nodes drop the solicitation.

use std::net::{IpAddr, Ipv6Addr};

use announcer_ebpf::abi::Outcome::{Expired, NdpAnswered, NdpForeignClaim, NdpSuppressed, NotOurs};
use announcer_ebpf::abi::{Event, EventKind, VIP_PASS_REQUESTS};
use anyhow::{Result, ensure};
use etherparse::Icmpv6Type;

use super::super::frames::{Mac, Packet};
use super::super::rig::Rig;
use super::super::row::{Row, answered, dropped_uncounted, pass};
use super::super::scene::{CLIENT_MAC, LINK, NODE_MACS, OWN, STRANGER_MAC, V6, VIP_INDEX};

pub(super) const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
pub(super) const ALL_NODES_MAC: Mac = [0x33, 0x33, 0, 0, 0, 1];
/// NDP option type for the source link-layer address. Type 2 is the target link-layer address.
const SOURCE_MAC: u8 = 1;
const TARGET_MAC: u8 = 2;

/// Returns an address's solicited-node multicast MAC and group (RFC 4291, section 2.7.1; RFC 2464, section 7).
pub fn solicited_node(target: IpAddr) -> (Mac, IpAddr) {
    let IpAddr::V6(target) = target else { unreachable!("an IPv6 address") };
    let [.., a, b, c] = target.octets();
    let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]));
    ([0x33, 0x33, 0xff, a, b, c], group.into())
}

fn message(
    from: (Mac, IpAddr),
    to: (Mac, IpAddr),
    kind: u8,
    flags: u8,
    target: IpAddr,
    option: Option<(u8, Mac)>,
) -> Packet {
    let IpAddr::V6(target) = target else { unreachable!("an IPv6 address") };
    let mut payload = target.octets().to_vec();
    if let Some((option, mac)) = option {
        payload.extend([option, 1]);
        payload.extend(mac);
    }
    let message = Icmpv6Type::Unknown { type_u8: kind, code_u8: 0, bytes5to8: [flags, 0, 0, 0] };
    Packet::icmp6(from, to, message).ttl(255).payload(payload)
}

/// Builds the client's Neighbor Solicitation for `target`.
pub fn solicitation(to: (Mac, IpAddr), target: IpAddr) -> Packet {
    message((CLIENT_MAC, V6.client), to, 135, 0, target, Some((SOURCE_MAC, CLIENT_MAC)))
}

/// Builds a duplicate address detection probe for `target` (RFC 4862, section 5.4.2).
fn probe(target: IpAddr) -> Packet {
    message((CLIENT_MAC, Ipv6Addr::UNSPECIFIED.into()), solicited_node(target), 135, 0, target, None)
}

/// Builds a Neighbor Advertisement of the VIP from `mac`. Flags: Solicited 0x40, Override 0x20.
pub(super) fn advertisement(mac: Mac, to: (Mac, IpAddr), flags: u8) -> Packet {
    message((mac, V6.vip), to, 136, flags, V6.vip, Some((TARGET_MAC, mac)))
}

/// Appends `more` Nonce options to an NDP message (RFC 3971, section 5.3.2).
fn with_options(message: &Packet, more: usize) -> Packet {
    let mut payload = message.payload.clone();
    payload.extend([14, 1, 1, 2, 3, 4, 5, 6].repeat(more));
    message.clone().payload(payload)
}

/// Returns NDP messages as seed frames for the fuzzer.
pub fn samples() -> Vec<Vec<u8>> {
    let (vip, group) = (V6.vip, solicited_node(V6.vip));
    let all = (ALL_NODES_MAC, ALL_NODES.into());
    [solicitation(group, vip), solicitation((OWN, vip), vip), probe(vip), advertisement(STRANGER_MAC, all, 0x20)]
        .map(|packet| packet.bytes())
        .to_vec()
}

fn claimed_by(mac: Mac) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let events = rig.events();
        let expected = Event { kind: EventKind::ForeignClaim as u32, link: LINK, addr: V6.vip.into(), mac, _pad: 0 };
        ensure!(events == [expected], "expected {expected:?}, got {events:?}");
        Ok(())
    }
}

/// Returns the NDP packet tests for both XDP and tc ingress.
#[must_use]
pub fn rows() -> Vec<Row> {
    let both = asked().into_iter().chain(advertisements()).map(|row| row.over(&V6));
    both.chain(asked().into_iter().chain(advertisements()).map(|row| row.over(&V6).by_tc())).collect()
}

fn asked() -> Vec<Row> {
    let vip = V6.vip;
    let asked = solicitation(solicited_node(vip), vip);
    let answer = advertisement(OWN, (CLIENT_MAC, V6.client), 0x60);
    let (answer_again, again) = (answer.clone(), answer.clone());
    let to_all = advertisement(OWN, (ALL_NODES_MAC, ALL_NODES.into()), 0x20);
    let forwarded = asked.clone().ttl(254);
    let mut broken = asked.bytes();
    broken[60] ^= 1;
    vec![
        Row::new("leader answers Neighbor Solicitation with its MAC", Rig::led)
            .ingress(asked.clone(), answered(NdpAnswered, answer.clone())),
        Row::new("leader answers unicast Neighbor Solicitation", Rig::led)
            .ingress(solicitation((OWN, vip), vip), answered(NdpAnswered, answer.clone()))
            .ingress(message((CLIENT_MAC, V6.client), (OWN, vip), 135, 0, vip, None), answered(NdpAnswered, answer)),
        Row::new("multicast Neighbor Solicitation in unicast Ethernet frame is answered", Rig::led)
            .ingress(solicitation((OWN, solicited_node(vip).1), vip), answered(NdpAnswered, answer_again)),
        Row::new("Neighbor Solicitation with up to four extra options is answered", Rig::led)
            .ingress(with_options(&asked, 4), answered(NdpAnswered, again))
            .ingress(with_options(&asked, 5), pass(NotOurs)),
        Row::new("reply to DAD probe for VIP is sent to all-nodes group", Rig::led)
            .ingress(probe(vip), answered(NdpAnswered, to_all)),
        Row::new("non-leader drops Neighbor Solicitation for VIP", Rig::led_elsewhere)
            .ingress(asked.clone(), dropped_uncounted(NdpSuppressed))
            .ingress(probe(vip), dropped_uncounted(NdpSuppressed)),
        Row::new("non-leader passes Neighbor Solicitation to the stack if Cilium may announce VIP", |rig| {
            rig.vip(V6.vip, VIP_INDEX, false, VIP_PASS_REQUESTS)
        })
        .ingress(asked.clone(), pass(NotOurs)),
        Row::new("NDP is not answered on interface where VIP is not announced", |rig| {
            rig.vip_led_on(V6.vip, VIP_INDEX, !(1 << LINK), 0)
        })
        .ingress(asked.clone(), dropped_uncounted(NdpSuppressed)),
        Row::new("Neighbor Solicitation for non-VIP address is passed to the stack", |rig| {
            rig.led()?;
            rig.filter_vip(V6.stranger)
        })
        .ingress(solicitation(solicited_node(V6.nodes[0]), V6.nodes[0]), pass(NotOurs))
        .ingress(solicitation(solicited_node(V6.stranger), V6.stranger), pass(NotOurs)),
        Row::new("routed or corrupt Neighbor Solicitation is not answered", Rig::led)
            .ingress(forwarded, pass(NotOurs))
            .ingress(broken, pass(NotOurs)),
        Row::new("Neighbor Solicitation is passed to the stack after datapath timeout expires", Rig::led)
            .then("the agent is silent", super::deadline::silent)
            .ingress(asked, pass(Expired)),
    ]
}

fn advertisements() -> Vec<Row> {
    let all = (ALL_NODES_MAC, ALL_NODES.into());
    vec![
        Row::new("conflicting Neighbor Advertisement is reported and passed to the stack", Rig::led)
            .ingress(advertisement(STRANGER_MAC, all, 0x20), pass(NdpForeignClaim))
            .then("an event", claimed_by(STRANGER_MAC)),
        Row::new("leader does not report its own looped-back Neighbor Advertisement as conflict", Rig::led)
            .ingress(advertisement(OWN, all, 0x20), pass(NotOurs)),
        Row::new("non-leader does not report leader's Neighbor Advertisement as conflict", Rig::led_elsewhere)
            .ingress(advertisement(NODE_MACS[1], all, 0x20), pass(NotOurs))
            .then("no event", |rig| {
                let events = rig.events();
                ensure!(events.is_empty(), "unexpected {events:?}");
                Ok(())
            }),
    ]
}
