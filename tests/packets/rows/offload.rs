//! Frames with a partial (offloaded) checksum, as sent by VMs or containers on the same host.

use announcer_ebpf::abi::{
    LINK_PARTIAL_CHECKSUMS,
    Outcome::{DeliveredNew, LeftToTc},
};
use anyhow::Result;

use super::{
    super::{
        frames::Packet,
        rig::{Hook, Rig},
        row::{Row, delivered, forwarded, pass},
        scene::Lan,
    },
    select_endpoint::here,
    select_node::{on_node_one, to_one},
};

/// Returns a test setup function that runs `arrange`, then marks the interface as one that may receive packets with
/// partial (offloaded) L4 checksums.
fn to_neighbours(arrange: fn(&mut Rig) -> Result<()>) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        arrange(rig)?;
        rig.link(LINK_PARTIAL_CHECKSUMS)
    }
}

/// Serializes the packet with the pseudo-header sum in its checksum field, at offset `at` of the L4 header.
fn partial(packet: &Packet, at: usize) -> Vec<u8> {
    let (mut frame, l4) = (packet.bytes(), 14 + packet.ip_len());
    let addresses = if packet.is_v6() { 22..54 } else { 26..34 };
    let protocol = if at == 16 { 6 } else { 17 };
    let mut sum = protocol + (frame.len() - l4) as u32;
    sum += frame[addresses].chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum::<u32>();
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    frame[l4 + at..l4 + at + 2].copy_from_slice(&(sum as u16).to_be_bytes());
    frame
}

/// Returns the checksum offload tests. They apply only to XDP, because tc can read the checksum state from the skb.
pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let (syn, udp) = (Packet::syn(lan.from(), lan.to()), Packet::udp(lan.from(), lan.to()).payload(*b"query"));
    let by_leader = Packet::syn(lan.via_leader(), lan.to());
    let [first, _, last] = super::fragments::parts(Packet::udp(lan.from(), lan.to()));
    vec![
        // XDP sees a whole batch of packets before tc sees the first one that XDP has left to it.
        Row::new("XDP leaves later fragment to tc until first fragment has been forwarded", on_node_one)
            .ingress(last.clone(), pass(LeftToTc))
            .send(Hook::Ingress, first.bytes(), forwarded(to_one(first.clone())))
            .send(Hook::Ingress, last.bytes(), forwarded(to_one(last.clone()))),
        Row::new("XDP on leader defers packet with partial checksum to tc", to_neighbours(on_node_one))
            .ingress(partial(&syn, 16), pass(LeftToTc))
            .ingress(partial(&udp, 6), pass(LeftToTc))
            .ingress(syn.clone(), forwarded(to_one(syn.clone()))),
        Row::new(
            "tc preserves partial checksum when forwarding packet that XDP passed to it",
            to_neighbours(on_node_one),
        )
        .ingress(partial(&syn, 16), pass(LeftToTc))
        .send(Hook::Ingress, partial(&syn, 16), forwarded(patched(to_one(syn.clone()), &partial(&syn, 16)))),
        Row::new(
            "XDP leaves packets redirected by another node to tc if checksums may be partial",
            to_neighbours(here),
        )
        .ingress(by_leader.clone().handed(0x88b6, 1), pass(LeftToTc))
        .send(
            Hook::Ingress,
            by_leader.clone().handed(0x88b6, 1).bytes(),
            delivered(DeliveredNew, lan.at_pod(by_leader.clone(), 0)),
        ),
        Row::new("XDP on backend node defers packet with partial checksum to tc", to_neighbours(here))
            .ingress(partial(&by_leader, 16), pass(LeftToTc))
            .ingress(by_leader.clone(), delivered(DeliveredNew, lan.at_pod(by_leader, 0))),
        Row::new("checksum on physical interface is never treated as partial", on_node_one)
            .ingress(partial(&syn, 16), forwarded(patched(to_one(syn.clone()), &partial(&syn, 16)))),
    ]
}

/// Serializes the packet with the TCP checksum of frame `other`.
fn patched(packet: Packet, other: &[u8]) -> Vec<u8> {
    let (mut frame, at) = (packet.bytes(), 14 + packet.ip_len() + 16);
    frame[at..at + 2].copy_from_slice(&other[at..at + 2]);
    frame
}
