//! Tests for ARP and NDP announcements of a VIP by other hosts.
//!
//! The datapath reports such announcements to the agent during conflict detection. If the local agent is unresponsive,
//! an announcement from another node makes the datapath stop answering for the VIP.

use announcer_ebpf::abi::{
    Addr, Event, EventKind, Outcome,
    Outcome::{
        ArpAnswered, ArpForeignClaim, ArpSuppressed, DeliveredNew, DropMalformed, NdpAnswered, NdpForeignClaim,
        NdpSuppressed,
    },
    Runtime, VIP_CONFLICT_CHECK, VIP_PASSTHROUGH, VipEntry,
};
use announcer_node::map_sync::Store;
use anyhow::{Result, ensure};
use etherparse::ArpOperation;

use super::{
    arp::{announcement, reply, request},
    ndp::{ALL_NODES, ALL_NODES_MAC, advertisement, solicitation, solicited_node},
    search::agent_silent_for,
    select_endpoint::here,
};
use crate::packets::{
    frames::{BROADCAST, Mac, Packet, arp},
    rig::Rig,
    row::{Row, answered, delivered, dropped, dropped_uncounted, pass},
    scene::{
        CLIENT, CLIENT_MAC, LINK, Lan, NODE_MACS, OTHER_VIP_INDEX, OWN, STRANGER_MAC, V4, V6, VIP, VIP_INDEX, ago,
    },
};

/// The ARP (IPv4) or NDP (IPv6) test frames, and the datapath outcomes that are expected for them.
struct Frames {
    lan: &'static Lan,
    /// A client's ARP request or Neighbor Solicitation for the VIP. The `answer` field holds this node's expected
    /// reply.
    asked: Vec<u8>,
    answer: Vec<u8>,
    /// Builds another host's reply to this node's conflict probe.
    free: fn(Mac) -> Vec<u8>,
    /// Builds another host's broadcast announcement of the VIP.
    announced: fn(Mac) -> Vec<u8>,
    answered: Outcome,
    suppressed: Outcome,
    claim: Outcome,
}

fn v4() -> Frames {
    Frames {
        lan: &V4,
        asked: request(BROADCAST, CLIENT, VIP),
        answer: reply(CLIENT),
        free: |mac| arp((mac, OWN), ArpOperation::REPLY, (mac, VIP), (OWN, std::net::Ipv4Addr::UNSPECIFIED)),
        announced: |mac| announcement(ArpOperation::REQUEST, mac, [0; 6]),
        answered: ArpAnswered,
        suppressed: ArpSuppressed,
        claim: ArpForeignClaim,
    }
}

fn v6() -> Frames {
    let to_all = |mac| advertisement(mac, (ALL_NODES_MAC, ALL_NODES.into()), 0x20).bytes();
    Frames {
        lan: &V6,
        asked: solicitation(solicited_node(V6.vip), V6.vip).bytes(),
        answer: advertisement(OWN, (CLIENT_MAC, V6.client), 0x60).bytes(),
        free: to_all,
        announced: to_all,
        answered: NdpAnswered,
        suppressed: NdpSuppressed,
        claim: NdpForeignClaim,
    }
}

/// Returns the packet tests for VIP address conflicts, for both IP families and for both XDP and tc ingress.
#[must_use]
pub fn rows() -> Vec<Row> {
    let of = |frames: fn() -> Frames| {
        let lan = frames().lan;
        let rows =
            || first(&frames()).into_iter().chain([taken(&frames())]).chain(lost(&frames())).map(|row| row.over(lan));
        rows().chain(rows().map(Row::by_tc)).collect::<Vec<_>>()
    };
    [of(v4), of(v6)].into_iter().flatten().collect()
}

fn reported(mac: Mac) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let addr = rig.lan.vip.into();
        let expected = Event { kind: EventKind::ForeignClaim as u32, link: LINK, addr, mac, _pad: 0 };
        let events = rig.events();
        ensure!(events == [expected], "expected {expected:?}, got {events:?}");
        Ok(())
    }
}

/// Returns the packet tests for address conflict detection, which a node runs before it starts to announce a VIP.
fn first(frames: &Frames) -> Vec<Row> {
    let asks = |rig: &mut Rig| rig.vip(rig.lan.vip, VIP_INDEX, false, VIP_CONFLICT_CHECK | VIP_PASSTHROUGH);
    vec![
        Row::new("reply to address conflict probe is reported to agent", asks)
            .ingress((frames.free)(STRANGER_MAC), pass(frames.claim))
            .then("an event", reported(STRANGER_MAC))
            .ingress((frames.announced)(STRANGER_MAC), pass(frames.claim))
            .then("another", reported(STRANGER_MAC)),
        Row::new("VIP is not announced during conflict detection", asks)
            .ingress(frames.asked.clone(), dropped_uncounted(frames.suppressed)),
    ]
}

/// Returns the packet test for a client whose own IP a Service has requested.
fn taken(frames: &Frames) -> Row {
    let lan = frames.lan;
    let set_entry = |is_taken, flags| {
        move |rig: &mut Rig| {
            rig.vip(lan.client, OTHER_VIP_INDEX, false, flags)?;
            let entry = VipEntry { addr: Addr::from(lan.client), flags, is_taken, ..VipEntry::default() };
            Ok(rig.maps.set_vip(OTHER_VIP_INDEX, &entry)?)
        }
    };
    let syn = Packet::syn(lan.from(), lan.to());
    Row::new("host that has requested IP is ordinary client, and its claim is reported", here)
        .then("its IP is a VIP in passthrough mode", set_entry(0, VIP_PASSTHROUGH))
        .ingress(syn.clone(), dropped(DropMalformed))
        .then("its IP is left to it", set_entry(1, VIP_CONFLICT_CHECK))
        .ingress(syn.clone(), delivered(DeliveredNew, lan.at_pod(syn, 0)))
        .ingress(frames.asked.clone(), answered(frames.answered, frames.answer.clone()))
        .then("an ARP request is a claim", move |rig| {
            let claims = rig.events().iter().filter(|event| event.addr == Addr::from(lan.client)).count();
            ensure!(claims == usize::from(lan.client.is_ipv4()), "{claims} claims were reported");
            Ok(())
        })
}

/// Sets the agent's last heartbeat to `seconds` ago and installs `peer_keys`.
fn silent_for(rig: &mut Rig, seconds: u64, peer_keys: [[u64; 2]; 2]) -> Result<()> {
    rig.led()?;
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { peer_keys, ..runtime })?;
    agent_silent_for(rig, seconds)
}

/// Returns the packet tests in which another host announces the VIP while the leader's agent is unresponsive.
fn lost(frames: &Frames) -> Vec<Row> {
    const NONE: [[u64; 2]; 2] = [[0; 2]; 2];
    let peer = (frames.announced)(NODE_MACS[1]);
    let keeps_answering = |name: &str, arrange: fn(&mut Rig) -> Result<()>, frame: &[u8]| {
        Row::new(name, arrange)
            .ingress(frame.to_vec(), pass(frames.claim))
            .ingress(frames.asked.clone(), answered(frames.answered, frames.answer.clone()))
    };
    vec![
        Row::new("leader whose agent is down stops announcing VIP for 10 s after another node announces it", |rig| {
            silent_for(rig, 26, NONE)
        })
        .ingress(frames.asked.clone(), answered(frames.answered, frames.answer.clone()))
        .ingress(peer.clone(), pass(frames.claim))
        .ingress(frames.asked.clone(), dropped_uncounted(frames.suppressed))
        .then("11 s later", |rig| {
            let entry = rig.maps.vip(VIP_INDEX);
            let flags = VipEntry::yield_at(entry.flags, ago(11_000)?);
            Ok(rig.maps.set_vip(VIP_INDEX, &VipEntry { flags, ..entry })?)
        })
        .ingress(frames.asked.clone(), answered(frames.answered, frames.answer.clone()))
        .ingress(peer.clone(), pass(frames.claim))
        .ingress(frames.asked.clone(), dropped_uncounted(frames.suppressed)),
        keeps_answering(
            "leader keeps answering for VIP when host outside cluster announces it",
            |rig| silent_for(rig, 26, NONE),
            &(frames.announced)(STRANGER_MAC),
        ),
        keeps_answering(
            "leader with responsive agent ignores peer's VIP announcement",
            |rig| silent_for(rig, 20, NONE),
            &peer,
        ),
        keeps_answering(
            "leader ignores peer's unauthenticated VIP announcement when peer key is set",
            |rig| silent_for(rig, 26, [[1, 2], [0, 0]]),
            &peer,
        ),
        keeps_answering(
            "leader ignores peer's VIP announcement before first agent heartbeat",
            |rig| {
                rig.led()?;
                let runtime = rig.read_runtime()?;
                rig.runtime(Runtime { agent_heartbeat: 0, ..runtime })
            },
            &peer,
        ),
    ]
}
