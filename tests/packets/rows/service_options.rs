//! Service options: source ranges and session affinity.

use announcer_ebpf::abi::{
    Outcome::{DeliveredKnown, DeliveredNew, DropMalformed, DropSourceRange, HandoverForwarded, NotOurs, Passthrough},
    RANGES_DENY, SERVICE_AFFINITY, SERVICE_PASSTHROUGH, SERVICE_SOURCE_RANGES, ServiceEntry, TableRef, VIP_PASSTHROUGH,
    ticks_of_ms,
};
use announcer_node::map_sync::Store;
use anyhow::Result;
use ipnet::IpNet;

use super::{deadline::silent, flows::accepts, select_endpoint::here, select_node::to_one};
use crate::packets::{
    frames::{BROADCAST, PRIORITY_TAG, Packet, SERVICE_PRIORITY_TAG},
    rig::{Hook, Rig},
    row::{Row, delivered, dropped, dropped_uncounted, forwarded, handed, pass},
    scene::{CLIENT_MAC, Lan, NODE_MACS, OWN, TERMINATING, V6, VIP_INDEX, one, served_by, with_list},
};

/// Sets up a Service whose `loadBalancerSourceRanges` are `range` and one unrelated prefix.
fn only(range: impl Fn(&Lan) -> IpNet + 'static) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| {
        rig.pods()?;
        let (lan, group) = (rig.lan, 5);
        rig.maps.add_range(group, range(lan))?;
        rig.maps.add_range(group, IpNet::from(lan.stranger))?;
        let entry = ServiceEntry { flags: SERVICE_SOURCE_RANGES, source_ranges: group, ..served_by(1, one(1)) };
        let written = rig.services(entry);
        // Another Service's ranges must not apply to this one.
        rig.maps.add_range(group + 1, IpNet::new(lan.client, 0)?.trunc())?;
        written
    }
}

fn gone(range: impl Fn(&Lan) -> IpNet + 'static) -> impl Fn(&mut Rig) -> Result<()> {
    move |rig| Ok(rig.maps.remove_range(5, range(rig.lan))?)
}

fn subnet(lan: &Lan) -> IpNet {
    let bits = if lan.client.is_ipv4() { 24 } else { 64 };
    IpNet::new(lan.client, bits).expect("a prefix that fits").trunc()
}

fn host(lan: &Lan) -> IpNet {
    lan.client.into()
}

/// Sets up three local pods with ClientIP affinity and a one-minute timeout.
fn keeping(rig: &mut Rig) -> Result<()> {
    rig.pods()?;
    let local = rig.table(64, &[1, 2, 3])?;
    rig.services(keeping_with(&[0], local)?)
}

fn keeping_with(owners: &[u32], local: TableRef) -> Result<ServiceEntry> {
    Ok(ServiceEntry { flags: SERVICE_AFFINITY, affinity_timeout: ticks_of_ms(60_000), ..with_list(owners, local)? })
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let syn = Packet::syn(lan.from(), lan.to());
    let begin = |port: u16| Packet::syn(lan.via_leader(), lan.to()).from_port(port);
    let segment_from = |port: u16| Packet::tcp(lan.via_leader(), lan.to()).from_port(port);
    let to_mac = |mac: [u8; 6]| Packet::udp(lan.from(), lan.to()).hop(CLIENT_MAC, mac);
    let from_two = |port: u16| begin(port).hop(NODE_MACS[2], OWN);
    vec![
        Row::new("only clients within source ranges are served", only(subnet))
            .ingress(syn.clone(), forwarded(to_one(syn.clone())))
            .then("its range is gone", gone(subnet))
            .ingress(syn.clone(), dropped(DropSourceRange)),
        Row::new("source ranges are enforced on frame with node's own source MAC", only(subnet))
            .then("its range is gone", gone(subnet))
            .ingress(syn.clone().hop(OWN, OWN), dropped(DropSourceRange)),
        Row::new("source ranges are enforced on frames to other MACs", only(subnet))
            .ingress(to_mac(BROADCAST), pass(NotOurs))
            .then("its range is gone", gone(subnet))
            .ingress(to_mac(BROADCAST), dropped(DropSourceRange))
            .ingress(to_mac([0x33, 0x33, 0, 0, 0, 1]), dropped(DropSourceRange))
            .ingress(to_mac(NODE_MACS[1]), dropped(DropSourceRange))
            .then("the datapath timeout expires", silent)
            .ingress(to_mac(BROADCAST), pass(NotOurs)),
        Row::new("source ranges are enforced in passthrough mode", |rig| {
            only(subnet)(rig)?;
            let flags = SERVICE_PASSTHROUGH | SERVICE_SOURCE_RANGES;
            rig.services(ServiceEntry { flags, source_ranges: 5, ..served_by(1, one(1)) })
        })
        .ingress(syn.clone(), pass(Passthrough))
        .then("its range is gone", gone(subnet))
        .ingress(syn.clone(), dropped(DropSourceRange)),
        Row::new("only clients outside deny list are served", |rig| {
            only(subnet)(rig)?;
            let source_ranges = RANGES_DENY | 5;
            rig.services(ServiceEntry { flags: SERVICE_SOURCE_RANGES, source_ranges, ..served_by(1, one(1)) })
        })
        .ingress(syn.clone(), dropped(DropSourceRange))
        .then("its range is gone", gone(subnet))
        .ingress(syn.clone(), forwarded(to_one(syn.clone()))),
        Row::new("source range with single address is enforced", only(host))
            .ingress(syn.clone(), forwarded(to_one(syn.clone())))
            .then("its range is gone", gone(host))
            .ingress(syn, dropped(DropSourceRange)),
        Row::new("backend node enforces source ranges on packets forwarded by other nodes", |rig| {
            rig.pods()?;
            let entry = served_by(0, one(1));
            rig.services(ServiceEntry { flags: SERVICE_SOURCE_RANGES, source_ranges: 7, ..entry })
        })
        .ingress(begin(40_001), dropped(DropSourceRange))
        .ingress(begin(40_001).handed(0x88b6, 1), dropped(DropSourceRange)),
        Row::new("packet with VIP as source is dropped", here)
            .ingress(Packet::udp((CLIENT_MAC, lan.vip, 53), lan.to()), dropped(DropMalformed)),
        Row::new("session affinity keeps client on its pod until affinity timeout expires", keeping)
            .then("only pod 1 is chosen", |rig| rig.services(keeping_with(&[0], one(2))?))
            .ingress(begin(40_001), delivered(DeliveredNew, lan.at_pod(begin(40_001), 1)))
            .then("the pod accepts", accepts(1, 40_001))
            .ingress(segment_from(40_001), delivered(DeliveredKnown, lan.at_pod(segment_from(40_001), 1)))
            .then("only pod 2 would be chosen", |rig| rig.services(keeping_with(&[0], one(3))?))
            .ingress(begin(40_002), delivered(DeliveredNew, lan.at_pod(begin(40_002), 1)))
            .then("the time is over", |rig| rig.age_affinity(61_000))
            .ingress(begin(40_003), delivered(DeliveredNew, lan.at_pod(begin(40_003), 2))),
        Row::new("previous backend node is queried for session affinity before pod is selected", |rig| {
            rig.pods()?;
            rig.services(keeping_with(&[0, 2], one(1))?)
        })
        .ingress(begin(40_001), handed(HandoverForwarded, begin(40_001).forwarded(OWN, NODE_MACS[2]).handed(0x88b5, 0)))
        .ingress(from_two(40_001).handed(0x88b5, 1), delivered(DeliveredNew, lan.at_pod(from_two(40_001), 0)))
        .then("the pod accepts", accepts(0, 40_001))
        .then("only this node has rows", |rig| rig.services(keeping_with(&[0], one(1))?))
        .ingress(segment_from(40_001), delivered(DeliveredKnown, lan.at_pod(segment_from(40_001), 0)))
        .then("a new node has the rows", |rig| rig.services(keeping_with(&[2, 0], one(2))?))
        .ingress(from_two(40_002).handed(0x88b5, 1), delivered(DeliveredNew, lan.at_pod(from_two(40_002), 0))),
        Row::new("session affinity is reassigned when pod is not ready", keeping)
            .then("only pod 1 is chosen", |rig| rig.services(keeping_with(&[0], one(2))?))
            .ingress(begin(40_001), delivered(DeliveredNew, lan.at_pod(begin(40_001), 1)))
            .then("the pod accepts", accepts(1, 40_001))
            .ingress(segment_from(40_001), delivered(DeliveredKnown, lan.at_pod(segment_from(40_001), 1)))
            .then("it is terminating, pod 2 is ready", |rig| {
                rig.endpoint(2, 1, TERMINATING, 1)?;
                rig.services(keeping_with(&[0], one(3))?)
            })
            .ingress(begin(40_002), delivered(DeliveredNew, lan.at_pod(begin(40_002), 2))),
        Row::new("leader sends all connections of one client to same node with session affinity", |rig| {
            rig.pods()?;
            let newest = rig.table(0, &[1, 2, 1, 2, 1, 2, 1, 2])?;
            rig.services(ServiceEntry { flags: SERVICE_AFFINITY, newest, ..served_by(1, one(1)) })
        })
        .all_to_one(lan),
    ]
}

/// Returns the tests of stacked priority tags. XDP leaves every tagged frame to tc.
///
/// A test run does not move the outermost tag to the metadata, as the kernel does. In a frame for tc, the first tag is
/// therefore the second one on the wire.
pub fn stacked_tags(lan: &'static Lan) -> Vec<Row> {
    const VLAN_25: [u8; 4] = [0x81, 0x00, 0, 25];
    let to_vip = |tags: &[[u8; 4]]| Packet::udp(lan.from(), lan.to()).bytes_with_tags(tags);
    let to_node = |tags: &[[u8; 4]]| Packet::udp(lan.from(), (OWN, lan.nodes[0], 53)).bytes_with_tags(tags);
    let from_vip = Packet::udp((CLIENT_MAC, lan.vip, 53), (OWN, lan.nodes[0], 53));
    vec![
        Row::new("frame to VIP with stacked priority tags is dropped", here)
            .send(Hook::Xdp, to_vip(&[PRIORITY_TAG; 2]), pass(NotOurs))
            .send(Hook::Xdp, to_vip(&[SERVICE_PRIORITY_TAG, PRIORITY_TAG]), pass(NotOurs))
            .send(Hook::Ingress, to_vip(&[PRIORITY_TAG]), dropped(DropMalformed))
            .send(Hook::Ingress, to_vip(&[SERVICE_PRIORITY_TAG]), dropped(DropMalformed))
            .send(Hook::Ingress, to_vip(&[PRIORITY_TAG, SERVICE_PRIORITY_TAG, PRIORITY_TAG]), dropped(DropMalformed))
            .send(Hook::Ingress, to_vip(&[PRIORITY_TAG; 8]), dropped(DropMalformed))
            .send(Hook::Ingress, to_vip(&[PRIORITY_TAG; 9]), dropped_uncounted(DropMalformed))
            .send(Hook::Ingress, to_vip(&[PRIORITY_TAG; 200]), dropped_uncounted(DropMalformed)),
        Row::new("other frames with stacked tags are passed to the stack", here)
            .send(Hook::Ingress, to_node(&[PRIORITY_TAG]), pass(NotOurs))
            .send(Hook::Ingress, to_node(&[PRIORITY_TAG; 8]), pass(NotOurs))
            .send(Hook::Ingress, to_vip(&[PRIORITY_TAG, VLAN_25]), pass(NotOurs))
            .send(Hook::Ingress, from_vip.bytes_with_tags(&[VLAN_25]), pass(NotOurs))
            .then("the datapath timeout expires", silent)
            .send(Hook::Ingress, to_vip(&[PRIORITY_TAG]), pass(NotOurs)),
    ]
}

/// Returns a test of an IPv6 packet whose ports follow more extension headers than the datapath parses.
pub fn long_extension_chain() -> Row {
    let datagram = |headers: usize| Packet::udp(V6.from(), V6.to()).destination_options(headers);
    let denying_all = |rig: &mut Rig| {
        rig.vip(rig.lan.vip, VIP_INDEX, true, VIP_PASSTHROUGH)?;
        let flags = SERVICE_PASSTHROUGH | SERVICE_SOURCE_RANGES;
        rig.services(ServiceEntry { flags, source_ranges: 7, ..served_by(1, one(1)) })
    };
    Row::new("extension headers do not hide packet from source ranges", denying_all)
        .ingress(datagram(6), dropped(DropSourceRange))
        .ingress(datagram(7), dropped(DropMalformed))
        .ingress(datagram(7).hop(CLIENT_MAC, BROADCAST), dropped(DropMalformed))
        .over(&V6)
}

impl Row {
    fn all_to_one(mut self, lan: &'static Lan) -> Self {
        let owner = |packet: &Packet| 1 + super::golden::row(packet, true, 8) as usize % 2;
        for port in 50_000..50_020 {
            let packet = Packet::syn(lan.from(), lan.to()).from_port(port);
            let sent = packet.clone().forwarded(OWN, NODE_MACS[owner(&packet)]);
            self = self.ingress(packet, forwarded(sent));
        }
        self
    }
}
