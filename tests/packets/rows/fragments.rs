//! Tests that the later fragments of an IP datagram reach the same node and pod as the first fragment.

use announcer_ebpf::abi::{
    Outcome::{
        DeliveredFragment, DeliveredNew, DropFragment, DropSearchIncomplete, DropUnknownService, HandoverForwarded,
        HandoverNewFlow, Passthrough, ReplyNotOurs, ReplyTranslated,
    },
    TableRef, VIP_PASSTHROUGH, VipCounters,
};

use super::{
    super::{
        frames::Packet,
        rig::{Hook, Rig, Verdict},
        row::{Expect, Row, delivered, dropped, dropped_uncounted, forwarded, handed, pass, replied},
        scene::{CLIENT_MAC, CLIENT_PORT, Lan, NODE_MACS, OWN, PORT, VIP_INDEX, one, with_list},
    },
    egress::answering,
    handover::{self, FIRST_SWEEP, HANDED, LAST_RESORT, NEW_FLOW, RETURNED, SECOND_SWEEP, list, on_to},
    select_endpoint::here,
    select_node::{on_node_one, to_one},
};

/// Splits a datagram with 129 bytes of payload into three fragments.
pub(super) fn parts(first: Packet) -> [Packet; 3] {
    let [source, destination] = first.addresses();
    let (from, to) = ((first.eth.source, source), (first.eth.destination, destination));
    [
        first.payload([7; 56]).fragment(0, true),
        Packet::other(from, to, 17).payload([8; 64]).fragment(8, true),
        Packet::other(from, to, 17).payload([9; 9]).fragment(16, false),
    ]
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    [following(lan), searching(lan)].into_iter().flatten().collect()
}

fn following(lan: &'static Lan) -> Vec<Row> {
    let [first, middle, last] = parts(Packet::udp(lan.from(), lan.to()));
    let by_leader = |packet: &Packet| packet.clone().hop(NODE_MACS[1], OWN);
    let at_pod = |packet: &Packet| lan.at_pod(by_leader(packet), 0);
    let on_to_two = |packet: &Packet, kind| by_leader(packet).forwarded(OWN, NODE_MACS[2]).handed(kind, 0);
    vec![
        Row::new("later fragments are forwarded to same node as first fragment", on_node_one)
            .ingress(first.clone(), forwarded(to_one(first.clone())))
            .ingress(middle.clone(), forwarded(to_one(middle.clone())))
            .ingress(last.clone(), forwarded(to_one(last.clone()))),
        Row::new("later fragments are delivered to same pod as first fragment", here)
            .ingress(by_leader(&first), delivered(DeliveredNew, at_pod(&first)))
            .ingress(by_leader(&middle), delivered(DeliveredFragment, at_pod(&middle)))
            .ingress(by_leader(&last), delivered(DeliveredFragment, at_pod(&last))),
        Row::new("fragment is dropped if first fragment is missing or expired", on_node_one)
            .send(Hook::Ingress, last.bytes(), dropped(DropFragment))
            .send(Hook::Ingress, middle.bytes(), dropped(DropFragment))
            .ingress(first.clone(), forwarded(to_one(first.clone())))
            .ingress(middle.clone(), forwarded(to_one(middle)))
            .then("half a minute later", |rig| rig.age_fragments(31_000))
            .send(Hook::Ingress, last.bytes(), dropped(DropFragment)),
        Row::new("all fragments of new flow are redirected to same backend node", |rig| {
            rig.pods()?;
            rig.services(with_list(&[2], TableRef::default())?)
        })
        .ingress(
            by_leader(&first).handed(0x88b5, 1).hop(NODE_MACS[2], OWN),
            handed(HandoverNewFlow, on_to_two(&first, 0x88b6)),
        )
        .ingress(
            by_leader(&last).handed(0x88b5, 1).hop(NODE_MACS[2], OWN),
            handed(HandoverNewFlow, on_to_two(&last, 0x88b6)),
        ),
        Row::new("all fragments of datagram without flow entry are redirected to same node", |rig| {
            rig.pods()?;
            rig.services(with_list(&[0, 2], one(1))?)
        })
        .ingress(by_leader(&first), handed(HandoverForwarded, on_to_two(&first, 0x88b5)))
        .ingress(by_leader(&last), handed(HandoverForwarded, on_to_two(&last, 0x88b5))),
        Row::new("fragments redirected by another node reach same pod as first fragment", here)
            .ingress(by_leader(&first).handed(0x88b6, 1), delivered(DeliveredNew, at_pod(&first)))
            .ingress(by_leader(&last).handed(0x88b6, 1), delivered(DeliveredFragment, at_pod(&last))),
        Row::new("non-first fragment to VIP served by kube-proxy is passed to the stack", |rig| {
            rig.pods()?;
            rig.vip(rig.lan.vip, VIP_INDEX, true, VIP_PASSTHROUGH)
        })
        .send(Hook::Ingress, last.bytes(), pass(Passthrough)),
    ]
}

/// Returns the packet tests for fragments that pass through this node more than once. This can happen while backend
/// nodes redirect the fragments to each other to find the node that has their flow entry.
fn searching(lan: &'static Lan) -> Vec<Row> {
    let [first, _, last] = parts(Packet::udp(lan.via_leader(), lan.to()));
    let from = |packet: &Packet, node, search| handover::handed(packet.clone(), node, HANDED, search);
    let to = |packet: &Packet, node, search| handed(HandoverForwarded, on_to(packet.clone(), node, HANDED, search));
    let accept = |packet: &Packet| handover::handed(packet.clone(), 2, NEW_FLOW, 0);
    let unknown = |packet: &Packet| packet.clone().destination(lan.stranger, PORT);
    vec![
        // Node 2 sends all fragments back, so they would loop if this node sent them to node 2 again.
        Row::new("later fragment is dropped by node that dropped redirected first fragment", Rig::pods)
            .then("list 0 2", list([0, 2]))
            .ingress(first.clone(), to(&first, 2, FIRST_SWEEP))
            .ingress(from(&first, 2, LAST_RESORT), dropped(DropSearchIncomplete))
            .ingress(last.clone(), to(&last, 2, FIRST_SWEEP))
            .ingress(from(&last, 2, LAST_RESORT), dropped(DropFragment)),
        Row::new("later fragment is dropped if first fragment was lost between backend nodes", Rig::pods)
            .then("list 0 2", list([0, 2]))
            .ingress(from(&first, 1, FIRST_SWEEP), to(&first, 2, FIRST_SWEEP))
            .ingress(from(&last, 1, FIRST_SWEEP), to(&last, 2, FIRST_SWEEP))
            .ingress(from(&last, 2, FIRST_SWEEP), dropped(DropFragment))
            .ingress(from(&last, 1, SECOND_SWEEP), dropped(DropFragment))
            .ingress(handover::handed(last.clone(), 1, NEW_FLOW, 0), dropped(DropFragment)),
        Row::new("later fragment follows same path between backend nodes as first fragment", Rig::pods)
            .then("list 0 2", list([0, 2]))
            .ingress(first.clone(), to(&first, 2, FIRST_SWEEP))
            .ingress(accept(&first), delivered(DeliveredNew, lan.at_pod(first.clone().hop(NODE_MACS[2], OWN), 0)))
            .ingress(last.clone(), to(&last, 2, FIRST_SWEEP))
            .ingress(accept(&last), delivered(DeliveredFragment, lan.at_pod(last.clone().hop(NODE_MACS[2], OWN), 0))),
        Row::new("redirected fragments for unknown VIP are returned to sending node", Rig::pods)
            .ingress(from(&unknown(&last), 2, FIRST_SWEEP), dropped_uncounted(DropUnknownService))
            .ingress(from(&unknown(&first), 2, FIRST_SWEEP), to(&unknown(&first), 2, RETURNED))
            .ingress(from(&unknown(&last), 2, FIRST_SWEEP), to(&unknown(&last), 2, RETURNED)),
    ]
}

/// Returns the packet tests for a pod's fragmented replies.
pub fn replies(lan: &'static Lan) -> Vec<Row> {
    let [first, middle, last] = parts(Packet::udp(lan.pod(0), (CLIENT_MAC, lan.client, CLIENT_PORT)));
    let later = |packet: &Packet| {
        let by_vip = packet.clone().source(lan.vip, 0).bytes();
        Expect::new(Verdict::Pass, Some(by_vip), ReplyTranslated, VipCounters::default())
    };
    let own = Packet::udp((OWN, lan.pods[0], 50_000), (CLIENT_MAC, lan.client, 53)).payload([7; 56]).fragment(0, true);
    vec![
        Row::new("all fragments of reply have VIP as source", answering)
            .egress(first.clone(), replied(first.clone().source(lan.vip, PORT)))
            .egress(middle.clone(), later(&middle))
            .egress(last.clone(), later(&last)),
        Row::new("fragments of pod's non-VIP traffic are not modified", answering)
            .egress(own.clone(), pass(ReplyNotOurs))
            .egress(last.clone(), pass(ReplyNotOurs))
            .egress(first.clone(), replied(first.source(lan.vip, PORT)))
            .then("half a minute later the identification comes again", |rig| rig.age_fragments(31_000))
            .egress(own, pass(ReplyNotOurs))
            .egress(last, pass(ReplyNotOurs)),
    ]
}
