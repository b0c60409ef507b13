//! Tests ARP for a VIP (RFC 826, RFC 5227): the VIP's leader replies, and other nodes drop the request.

use std::net::Ipv4Addr;

use announcer_ebpf::abi::Outcome::{ArpAnswered, ArpForeignClaim, ArpSuppressed, Expired, NotOurs};
use announcer_ebpf::abi::{Event, EventKind, VIP_PASS_REQUESTS};
use anyhow::{Result, ensure};
use etherparse::ArpOperation;

use super::super::frames::{BROADCAST, Mac, arp};
use super::super::rig::Rig;
use super::super::row::{Row, answered, dropped_uncounted, pass};
use super::super::scene::{
    CLIENT, CLIENT_MAC, LINK, NODE_ADDRS, NODE_MACS, OTHER_VIP, OTHER_VIP_INDEX, OWN, STRANGER, STRANGER_MAC, VIP,
    VIP_INDEX,
};

const ZERO_MAC: Mac = [0; 6];
const UNSPECIFIED: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

/// Builds the client's ARP request for `target`.
pub(super) fn request(to: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    arp((CLIENT_MAC, to), ArpOperation::REQUEST, (CLIENT_MAC, sender), (ZERO_MAC, target))
}

/// Builds this node's expected ARP reply for the VIP.
pub(super) fn reply(requester: Ipv4Addr) -> Vec<u8> {
    arp((OWN, CLIENT_MAC), ArpOperation::REPLY, (OWN, VIP), (CLIENT_MAC, requester))
}

/// Builds a gratuitous ARP for the VIP from `mac`, with target MAC `target`.
pub(super) fn announcement(operation: ArpOperation, mac: Mac, target: Mac) -> Vec<u8> {
    arp((mac, BROADCAST), operation, (mac, VIP), (target, VIP))
}

/// Pads a frame to the Ethernet minimum of 60 bytes.
fn padded(mut frame: Vec<u8>) -> Vec<u8> {
    frame.resize(60, 0);
    frame
}

fn no_event(rig: &mut Rig) -> Result<()> {
    let events = rig.events();
    ensure!(events.is_empty(), "unexpected {events:?}");
    Ok(())
}

fn claimed_by(mac: Mac) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let events = rig.events();
        let expected = Event { kind: EventKind::ForeignClaim as u32, link: LINK, addr: VIP.into(), mac, _pad: 0 };
        ensure!(events == [expected], "expected {expected:?}, got {events:?}");
        Ok(())
    }
}

pub fn rows() -> Vec<Row> {
    let mut rows = requests();
    rows.extend(announcements());
    rows.extend(odd_frames());
    rows
}

fn requests() -> Vec<Row> {
    vec![
        Row::new("leader answers broadcast ARP request with its MAC", Rig::led)
            .ingress(request(BROADCAST, CLIENT, VIP), answered(ArpAnswered, reply(CLIENT)))
            .then("no event", no_event),
        Row::new("ARP reply has same length as padded request", Rig::led)
            .ingress(padded(request(BROADCAST, CLIENT, VIP)), answered(ArpAnswered, padded(reply(CLIENT)))),
        Row::new("leader answers unicast ARP request", Rig::led)
            .ingress(request(OWN, CLIENT, VIP), answered(ArpAnswered, reply(CLIENT))),
        Row::new("leader answers ARP probe from 0.0.0.0", Rig::led)
            .ingress(request(BROADCAST, UNSPECIFIED, VIP), answered(ArpAnswered, reply(UNSPECIFIED)))
            .then("no event", no_event),
        Row::new("non-leader drops broadcast and unicast ARP requests for VIP", Rig::led_elsewhere)
            .ingress(request(BROADCAST, CLIENT, VIP), dropped_uncounted(ArpSuppressed))
            .ingress(request(OWN, CLIENT, VIP), dropped_uncounted(ArpSuppressed))
            .ingress(request(BROADCAST, UNSPECIFIED, VIP), dropped_uncounted(ArpSuppressed)),
        Row::new("non-leader passes ARP request for VIP that Cilium may announce", |rig| {
            rig.vip(VIP, VIP_INDEX, false, VIP_PASS_REQUESTS)
        })
        .ingress(request(BROADCAST, CLIENT, VIP), pass(NotOurs))
        .then("this node becomes leader", |rig| rig.vip(VIP, VIP_INDEX, true, VIP_PASS_REQUESTS))
        .ingress(request(BROADCAST, CLIENT, VIP), answered(ArpAnswered, reply(CLIENT))),
        Row::new("ARP is not answered on interface where VIP is not announced", |rig| {
            rig.vip_led_on(VIP, VIP_INDEX, !(1 << LINK), 0)
        })
        .ingress(request(BROADCAST, CLIENT, VIP), dropped_uncounted(ArpSuppressed)),
        Row::new("ARP request for non-VIP address is passed to the stack", |rig| {
            rig.led()?;
            rig.filter_vip(STRANGER)
        })
        .ingress(request(BROADCAST, CLIENT, NODE_ADDRS[0]), pass(NotOurs))
        .ingress(request(BROADCAST, CLIENT, STRANGER), pass(NotOurs)),
        Row::new("ARP request is passed to the stack after datapath timeout expires", Rig::led)
            .then("the agent is silent", super::deadline::silent)
            .ingress(request(BROADCAST, CLIENT, VIP), pass(Expired))
            .then("another node becomes leader", |rig| rig.led_elsewhere())
            .ingress(request(BROADCAST, CLIENT, VIP), pass(Expired)),
        Row::new("leader of one VIP does not answer ARP for another VIP", |rig| {
            rig.led_elsewhere()?;
            rig.vip(OTHER_VIP, OTHER_VIP_INDEX, true, 0)
        })
        .ingress(request(BROADCAST, CLIENT, VIP), dropped_uncounted(ArpSuppressed)),
    ]
}

fn announcements() -> Vec<Row> {
    vec![
        Row::new("conflicting gratuitous ARP request is reported and passed to the stack", Rig::led)
            .ingress(announcement(ArpOperation::REQUEST, STRANGER_MAC, ZERO_MAC), pass(ArpForeignClaim))
            .then("an event", claimed_by(STRANGER_MAC)),
        Row::new("conflicting gratuitous ARP reply is reported and passed to the stack", Rig::led)
            .ingress(announcement(ArpOperation::REPLY, STRANGER_MAC, BROADCAST), pass(ArpForeignClaim))
            .then("an event", claimed_by(STRANGER_MAC)),
        Row::new("leader reports peer's gratuitous ARP for its VIP as conflict", Rig::led)
            .ingress(announcement(ArpOperation::REQUEST, NODE_MACS[1], ZERO_MAC), pass(ArpForeignClaim))
            .then("an event", claimed_by(NODE_MACS[1])),
        Row::new("ARP request with VIP as sender is reported as conflict", Rig::led)
            .ingress(
                arp((STRANGER_MAC, BROADCAST), ArpOperation::REQUEST, (STRANGER_MAC, VIP), (ZERO_MAC, CLIENT)),
                pass(ArpForeignClaim),
            )
            .then("an event", claimed_by(STRANGER_MAC)),
        Row::new("unicast ARP reply from another MAC is reported as conflict", Rig::led)
            .ingress(
                arp((STRANGER_MAC, OWN), ArpOperation::REPLY, (STRANGER_MAC, VIP), (OWN, NODE_ADDRS[0])),
                pass(ArpForeignClaim),
            )
            .then("an event", claimed_by(STRANGER_MAC)),
        Row::new("leader does not report its own looped-back gratuitous ARP as conflict", Rig::led)
            .ingress(announcement(ArpOperation::REPLY, OWN, BROADCAST), pass(NotOurs))
            .then("no event", no_event),
        Row::new("non-leader does not report leader's gratuitous ARP as conflict", Rig::led_elsewhere)
            .ingress(announcement(ArpOperation::REPLY, NODE_MACS[1], BROADCAST), pass(NotOurs))
            .then("no event", no_event),
    ]
}

fn odd_frames() -> Vec<Row> {
    let mut rows = vec![
        Row::new("ARP reply for non-VIP address is passed to the stack", Rig::led).ingress(
            arp((CLIENT_MAC, OWN), ArpOperation::REPLY, (CLIENT_MAC, CLIENT), (OWN, NODE_ADDRS[0])),
            pass(NotOurs),
        ),
        Row::new("ARP request addressed to another MAC is passed to the stack", Rig::led)
            .ingress(request(NODE_MACS[1], CLIENT, VIP), pass(NotOurs)),
    ];
    let mut short = Row::new("truncated ARP frame is passed to the stack", Rig::led);
    let whole = request(BROADCAST, CLIENT, VIP);
    for length in 14..whole.len() {
        short = short.ingress(whole[..length].to_vec(), pass(NotOurs));
    }
    rows.push(short);
    let mut strange = Row::new("ARP with unsupported type, length or operation is passed to the stack", Rig::led);
    // Offsets in the frame: hardware type, protocol type, their two lengths, operation (RFC 826).
    for (at, value) in [(15, 6), (16, 0x86), (18, 8), (19, 16), (21, 3), (20, 1)] {
        let mut frame = whole.clone();
        frame[at] = value;
        strange = strange.ingress(frame, pass(NotOurs));
    }
    rows.push(strange);
    rows
}
