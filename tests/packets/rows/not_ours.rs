//! All traffic that is not addressed to a VIP passes unmodified.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use announcer_ebpf::abi::Outcome::NotOurs;

use super::{
    super::{
        frames::{Mac, Packet},
        row::{Row, pass},
        scene::{CLIENT_MAC, Lan, NODE_MACS, OWN},
    },
    select_node::on_node_one as busy,
};

/// Returns the mDNS multicast MAC address, group and port.
fn mdns(lan: &Lan) -> (Mac, IpAddr, u16) {
    if lan.vip.is_ipv4() {
        ([0x01, 0, 0x5e, 0, 0, 0xfb], Ipv4Addr::new(224, 0, 0, 251).into(), 5353)
    } else {
        ([0x33, 0x33, 0, 0, 0, 0xfb], Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb).into(), 5353)
    }
}

/// Builds an IGMP or MLD membership report, with Router Alert.
fn membership(lan: &Lan) -> Packet {
    let client = (CLIENT_MAC, lan.client);
    let packet = if lan.vip.is_ipv4() {
        let routers = Ipv4Addr::new(224, 0, 0, 22);
        Packet::other(client, ([1, 0, 0x5e, 0, 0, 0x16], routers), 2)
            .payload([0x22, 0, 0xf9, 2, 0, 0, 0, 1, 4, 0, 0, 0, 224, 0, 0, 251])
    } else {
        let routers = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x16).into();
        Packet::error(client, ([0x33, 0x33, 0, 0, 0, 0x16], routers), [143, 0], [0, 0, 0, 1]).payload([4; 20])
    };
    packet.options().ttl(1)
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let to_node = (OWN, lan.nodes[0], 22);
    let (node, client, stranger) = ((OWN, lan.nodes[0]), (CLIENT_MAC, lan.client), (OWN, lan.stranger));
    let ping = |to| Packet::echo(client, to, 1, 1, false);
    let with_byte = |at: usize, value: u8| {
        let mut bytes = Packet::tcp(lan.from(), to_node).bytes();
        bytes[at] = value;
        bytes
    };
    vec![
        Row::new("TCP to node IP is passed to the stack", busy)
            .ingress(Packet::syn(lan.from(), to_node), pass(NotOurs))
            .ingress(Packet::tcp(lan.from(), to_node).payload(*b"SSH-2.0"), pass(NotOurs)),
        Row::new("UDP to node IP is passed to the stack", busy)
            .ingress(Packet::udp(lan.from(), to_node), pass(NotOurs)),
        Row::new("echo request to node IP is passed to the stack", busy).ingress(ping(node), pass(NotOurs)),
        Row::new("fragments to node IP are passed to the stack", busy)
            .ingress(Packet::udp(lan.from(), to_node).payload([7; 64]).fragment(0, true), pass(NotOurs))
            .ingress(Packet::other(client, node, 17).payload([7; 64]).fragment(9, true), pass(NotOurs))
            .ingress(Packet::other(client, node, 17).payload([7; 12]).fragment(17, false), pass(NotOurs)),
        Row::new("packet with IP options to node IP is passed to the stack", busy)
            .ingress(Packet::tcp(lan.from(), to_node).options(), pass(NotOurs)),
        Row::new("other IP protocols to node IP are passed to the stack", busy)
            .ingress(Packet::other(client, node, 132).payload([0; 24]), pass(NotOurs)),
        Row::new("mDNS, IGMP and MLD multicast is passed to the stack", busy)
            .ingress(Packet::udp((CLIENT_MAC, lan.client, 5353), mdns(lan)).ttl(255), pass(NotOurs))
            .ingress(membership(lan), pass(NotOurs)),
        Row::new("packets with TTL 0 or 1 to node IP are passed to the stack", busy)
            .ingress(Packet::tcp(lan.from(), to_node).ttl(1), pass(NotOurs))
            .ingress(Packet::tcp(lan.from(), to_node).ttl(0), pass(NotOurs)),
        Row::new("packet to VIP with another destination MAC is passed to the stack", busy)
            .ingress(Packet::tcp(lan.from(), lan.to()).hop(CLIENT_MAC, NODE_MACS[1]), pass(NotOurs))
            .ingress(Packet::tcp(lan.from(), lan.to()).hop(CLIENT_MAC, [0xff; 6]), pass(NotOurs)),
        Row::new("packet to VIP on another VLAN is passed to the stack", busy)
            .ingress(Packet::tcp(lan.from(), lan.to()).tag(25), pass(NotOurs)),
        Row::new("frame with unknown EtherType is passed to the stack", busy).ingress(lldp(), pass(NotOurs)),
        Row::new("non-VIP packet is passed to the stack despite Bloom filter false positive", |rig| {
            busy(rig)?;
            rig.filter_vip(rig.lan.stranger)
        })
        .ingress(Packet::tcp(lan.from(), (OWN, lan.stranger, 80)), pass(NotOurs))
        .ingress(Packet::other(client, stranger, 132).payload([0; 8]), pass(NotOurs))
        .ingress(Packet::other(client, stranger, 17).payload([0; 8]).fragment(9, true), pass(NotOurs))
        .ingress(ping(stranger), pass(NotOurs)),
        Row::new("non-VIP packet with malformed IP header is passed to the stack", busy)
            .ingress(with_byte(14, 0x43), pass(NotOurs))
            .ingress(with_byte(14, 0x95), pass(NotOurs))
            .ingress(with_byte(16, 0xff), pass(NotOurs)),
        Row::new("packet from VIP to non-VIP address is passed to the stack", busy)
            .ingress(Packet::tcp((CLIENT_MAC, lan.vip, 80), to_node), pass(NotOurs))
            .ingress(Packet::tcp((CLIENT_MAC, lan.other_vip, 80), to_node), pass(NotOurs)),
    ]
}

/// Returns a packet test that sends a non-VIP TCP segment truncated to every possible length. It runs only through XDP,
/// because `BPF_PROG_TEST_RUN` rejects such frames for tc programs.
pub fn cut_short(lan: &'static Lan) -> Row {
    let whole = Packet::tcp(lan.from(), (OWN, lan.nodes[0], 22)).payload(*b"abcdef").bytes();
    (14..=whole.len()).fold(Row::new("truncated non-VIP frame is passed to the stack", busy), |row, length| {
        row.ingress(whole[..length].to_vec(), pass(NotOurs))
    })
}

fn lldp() -> Vec<u8> {
    let mut frame = vec![0x01, 0x80, 0xc2, 0, 0, 0x0e];
    frame.extend(CLIENT_MAC);
    frame.extend([0x88, 0xcc, 2, 7, 4]);
    frame.extend(CLIENT_MAC);
    frame.extend([4, 2, 7, 0x31, 6, 2, 0, 120, 0, 0]);
    frame
}
