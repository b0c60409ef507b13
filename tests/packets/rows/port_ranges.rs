//! Port ranges: a wildcard Service entry forwards undeclared ports to the same port of a pod.

use announcer_ebpf::abi::{
    ANY_PORT, EndpointEntry, MAX_PORT_RANGES,
    Outcome::{DeliveredKnown, DeliveredNew, DropSourceRange, HandoverForwarded, RejectedReset, RejectedUnreachable},
    SERVICE_AFFINITY, SERVICE_EGRESS, SERVICE_SHARED_AFFINITY, SERVICE_SOURCE_RANGES, SERVICE_WILDCARD, ServiceEntry,
    TableRef, ticks_of_ms,
};
use announcer_node::map_sync::Store;
use anyhow::{Result, ensure};

use super::{
    handover::{FIRST_SWEEP, HANDED, INCOMPLETE, on_to},
    select_node::to_one,
};
use crate::packets::{
    frames::{ACKNOWLEDGED, Packet},
    rig::{Hook, Rig},
    row::{Row, delivered, dropped, forwarded, handed, replied},
    scene::{Lan, OWN, POD_PORT, PODS, PORT, READY, TCP, UDP, one, service_key, with_list},
};

pub(super) const FIRST: u16 = 10_000;
const LAST: u16 = 20_000;
/// The index of pod 0's endpoint without a port. Those of the other pods follow.
pub(super) const WILDCARD_ENDPOINT: u32 = 4;

/// Writes the VIP's wildcard entries for TCP and UDP.
pub(super) fn set_wildcards(rig: &mut Rig, entry: ServiceEntry) -> Result<()> {
    let entry = ServiceEntry { flags: entry.flags | SERVICE_WILDCARD, ..entry };
    [TCP, UDP].into_iter().try_for_each(|protocol| rig.service(service_key(rig.lan.vip, ANY_PORT, protocol), entry))
}

/// Writes an endpoint without a port for each local pod, starting at index `first`.
pub(super) fn set_endpoints(rig: &mut Rig, first: u32, flags: u16) -> Result<()> {
    for (index, pod) in (first..).zip(rig.lan.pods) {
        rig.maps.set_endpoint(index, &EndpointEntry { addr: pod.into(), port: ANY_PORT, flags, generation: 1 })?;
    }
    Ok(())
}

/// Returns a wildcard entry whose last two ranges are [`FIRST`] to [`LAST`], and the highest port.
fn ranged(owner: u32, local: TableRef) -> Result<ServiceEntry> {
    let mut port_ranges = [[7, 7]; MAX_PORT_RANGES];
    port_ranges[MAX_PORT_RANGES - 2..].copy_from_slice(&[[FIRST, LAST], [u16::MAX, u16::MAX]]);
    Ok(ServiceEntry { port_ranges, ..with_list(&[owner], local)? })
}

/// Sets up pod 0 for the declared port and the ranges.
fn with_ranges(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    set_endpoints(rig, WILDCARD_ENDPOINT, READY)?;
    rig.services(with_list(&[0], one(1))?)?;
    set_wildcards(rig, ranged(0, one(WILDCARD_ENDPOINT))?)
}

fn with_affinity(entry: ServiceEntry) -> ServiceEntry {
    let flags = SERVICE_AFFINITY | SERVICE_SHARED_AFFINITY;
    ServiceEntry { flags, affinity_timeout: ticks_of_ms(60_000), ..entry }
}

/// Returns a step that sends a SYN or a datagram, and checks that it is rejected.
pub(super) fn is_rejected(packet: Packet) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        let rejected = |rig: &Rig| anyhow::Ok(rig.outcome(RejectedReset)? + rig.outcome(RejectedUnreachable)?);
        let before = rejected(rig)?;
        rig.run(Hook::Xdp, &packet.bytes())?;
        ensure!(rejected(rig)? == before + 1, "the packet is not rejected");
        Ok(())
    }
}

pub(super) fn rows(lan: &'static Lan) -> Vec<Row> {
    let syn = |port| Packet::syn(lan.from(), (OWN, lan.vip, port));
    let udp = |port| Packet::udp(lan.from(), (OWN, lan.vip, port)).payload(*b"twelve bytes");
    let at_pod = |packet: Packet, pod: usize, port| packet.destination(lan.pods[pod], port);
    let ack = Packet::tcp(lan.from(), (OWN, lan.vip, FIRST));
    let syn_ack = Packet::tcp((OWN, lan.pods[0], FIRST), lan.from())
        .flags(|tcp| (tcp.syn, tcp.sequence_number) = (true, ACKNOWLEDGED - 1));
    let reply = |port| Packet::udp((OWN, lan.pods[0], port), lan.from());
    let response = Packet::udp(lan.via_leader(), (OWN, lan.vip, FIRST));
    let forwarded_syn = Packet::syn(lan.via_leader(), lan.to());
    let mut closed = Row::new("ports outside ranges are rejected", with_ranges);
    for port in [0, 1, FIRST - 1, LAST + 1] {
        closed = closed.then("SYN", is_rejected(syn(port))).then("UDP", is_rejected(udp(port)));
    }
    vec![
        closed,
        Row::new("TCP connection to port in range keeps its port", with_ranges)
            .ingress(syn(FIRST), delivered(DeliveredNew, at_pod(syn(FIRST), 0, FIRST)))
            .egress(syn_ack.clone(), replied(syn_ack.source(lan.vip, FIRST)))
            .ingress(ack.clone(), delivered(DeliveredKnown, at_pod(ack.clone(), 0, FIRST)))
            .ingress(ack.clone(), delivered(DeliveredKnown, at_pod(ack, 0, FIRST))),
        Row::new("one client port reaches declared port and several ports in ranges", with_ranges)
            .ingress(udp(LAST), delivered(DeliveredNew, at_pod(udp(LAST), 0, LAST)))
            .ingress(udp(u16::MAX), delivered(DeliveredNew, at_pod(udp(u16::MAX), 0, u16::MAX)))
            .ingress(udp(PORT), delivered(DeliveredNew, at_pod(udp(PORT), 0, POD_PORT)))
            .egress(reply(LAST), replied(reply(LAST).source(lan.vip, LAST)))
            .egress(reply(u16::MAX), replied(reply(u16::MAX).source(lan.vip, u16::MAX)))
            .egress(reply(POD_PORT), replied(reply(POD_PORT).source(lan.vip, PORT))),
        Row::new("leader forwards port in range to backend node", with_ranges)
            .then("the pod is on node 1", |rig| set_wildcards(rig, ranged(1, TableRef::default())?))
            .ingress(syn(FIRST), forwarded(to_one(syn(FIRST))))
            .then("port 0 stays closed", is_rejected(syn(0))),
        Row::new("source ranges apply to port ranges", with_ranges)
            .then("no client is allowed", |rig| {
                let entry = ranged(0, one(WILDCARD_ENDPOINT))?;
                set_wildcards(rig, ServiceEntry { flags: SERVICE_SOURCE_RANGES, source_ranges: 77, ..entry })
            })
            .ingress(syn(FIRST), dropped(DropSourceRange))
            .ingress(udp(LAST), dropped(DropSourceRange)),
        (0..PODS.len()).fold(
            Row::new("one session affinity covers all ports and protocols", with_ranges),
            |row, pod| {
                // Each client's first datagram can reach only one pod, but its later flows could reach all three.
                let client = |port| (lan.from().0, [lan.client, lan.stranger, lan.remote_pod][pod], port);
                let (first, second) = (Packet::udp(client(1), lan.to()), Packet::syn(client(2), (OWN, lan.vip, LAST)));
                row.then("the declared port selects one pod", move |rig| {
                    rig.services(with_affinity(with_list(&[0], one(pod as u32 + 1))?))?;
                    let all = rig.table(64, &[4, 5, 6])?;
                    set_wildcards(rig, with_affinity(ranged(0, all)?))
                })
                .ingress(first.clone(), delivered(DeliveredNew, at_pod(first, pod, POD_PORT)))
                .ingress(second.clone(), delivered(DeliveredNew, at_pod(second, pod, LAST)))
            },
        ),
        Row::new("session affinity is ignored if its node has no pod for port", with_ranges)
            .then("the Service has affinity", |rig| {
                set_wildcards(rig, with_affinity(ranged(0, one(WILDCARD_ENDPOINT))?))?;
                rig.services(with_affinity(with_list(&[2], TableRef::default())?))
            })
            .ingress(udp(LAST), delivered(DeliveredNew, at_pod(udp(LAST), 0, LAST)))
            .ingress(forwarded_syn.clone(), handed(HandoverForwarded, on_to(forwarded_syn, 2, HANDED, FIRST_SWEEP))),
        Row::new("session affinity does not take response to pod on other node", with_ranges)
            .then("the Service has affinity", |rig| {
                set_wildcards(rig, with_affinity(ranged(0, one(WILDCARD_ENDPOINT))?))
            })
            .ingress(udp(LAST), delivered(DeliveredNew, at_pod(udp(LAST), 0, LAST)))
            .then("the Service has egress, and node 2 is the primary", |rig| {
                let entry = with_affinity(ranged(2, one(WILDCARD_ENDPOINT))?);
                let flags = entry.flags | SERVICE_EGRESS;
                set_wildcards(rig, ServiceEntry { flags, pod_nodes: [1, 3, 0, 0, 0, 0, 0, 0], ..entry })
            })
            .ingress(response.clone(), handed(HandoverForwarded, on_to(response, 2, HANDED, INCOMPLETE))),
        Row::new("nodes with pods are searched for affinity of another port", with_ranges)
            .then("node 2 has a pod", |rig| {
                let entry = with_affinity(ranged(0, one(WILDCARD_ENDPOINT))?);
                set_wildcards(rig, ServiceEntry { pod_nodes: [1, 3, 0, 0, 0, 0, 0, 0], ..entry })
            })
            .ingress(syn(FIRST), handed(HandoverForwarded, on_to(syn(FIRST), 2, HANDED, FIRST_SWEEP))),
    ]
}
