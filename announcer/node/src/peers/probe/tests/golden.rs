//! Pins every byte of the probes. The expected frames were computed without the encoder.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use announcer_core::state::Mac;
use announcer_ebpf::packet::transport::{ACK, SYN};

use crate::peers::probe::{
    OwnPort, PeerAddress,
    frames::{ClientPacket, in_ip, in_udp},
    kernel_probe::{to_gateway, to_host},
};

/// A raw liveness frame whose message is shortened to eight bytes.
const FRAME: [u8; 22] = [2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 0x88, 0xb5, 1, 2, 3, 4, 5, 6, 7, 8];
const OWN_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const PEER_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
const OWN_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
const PEER_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0x12, 0x3456));

/// Asserts that `frame` consists of `parts`, which are in hexadecimal.
#[track_caller]
fn assert_bytes(frame: &[u8], parts: &[&str]) {
    let hex: Vec<String> = frame.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex.concat(), parts.concat());
}

fn from_client(client: IpAddr, vip: IpAddr, flags: u8) -> Vec<u8> {
    ClientPacket { client: SocketAddr::new(client, 1_234), service: SocketAddr::new(vip, 80), flags }.around(&FRAME)
}

#[test]
fn udp_probe_has_checksum_only_over_ipv6() {
    assert_bytes(
        &in_udp(&FRAME, OWN_V4, PEER_V4, 7_962),
        &[
            "0200000000020200000000010800",
            "45000028000040004011b6c1c0000201c0000202",
            "1f1a1f1a00140000a4ff00000102030405060708",
        ],
    );
    assert_bytes(
        &in_udp(&FRAME, OWN_V6, PEER_V6, 7_962),
        &[
            "02000000000202000000000186dd",
            "600000000014114020010db800000000000000000000000120010db8000000000000000000123456",
            "1f1a1f1a00147ca3a4ff00000102030405060708",
        ],
    );
}

#[test]
fn ip_in_ip_probe_is_padded_but_never_truncated() {
    let inner = in_udp(&FRAME, OWN_V4, PEER_V4, 7_962);
    assert_bytes(
        &in_ip(&inner, OWN_V4, PEER_V4, 4, 0),
        &[
            "0200000000020200000000010800",
            "4500003c000040004004b6bac0000201c0000202",
            "45000028000040004011b6c1c0000201c00002021f1a1f1a00140000a4ff00000102030405060708",
        ],
    );
    assert_bytes(
        &in_ip(&inner, OWN_V4, PEER_V4, 253, 64),
        &[
            "0200000000020200000000010800",
            "450000400000400040fdb5bdc0000201c0000202",
            "45000028000040004011b6c1c0000201c00002021f1a1f1a00140000a4ff0000010203040506070800000000",
        ],
    );
    let inner = in_udp(&FRAME, OWN_V6, PEER_V6, 7_962);
    assert_bytes(
        &in_ip(&inner, OWN_V6, PEER_V6, 41, 104),
        &[
            "02000000000202000000000186dd",
            "600000000040294020010db800000000000000000000000120010db8000000000000000000123456",
            "600000000014114020010db800000000000000000000000120010db80000000000000000001234561f1a1f1a00147ca3",
            "a4ff0000010203040506070800000000",
        ],
    );
}

#[test]
fn synthetic_client_packet_carries_source_digest_and_probe_mark() {
    assert_bytes(
        &from_client(OWN_V4, PEER_V4, SYN),
        &[
            "0200000000020200000000010800",
            "45000030000040004006b6c4c0000201c0000202",
            "04d2005000000000000000005002c6d3aacda4ff0102030405060708",
        ],
    );
    assert_bytes(
        &from_client(OWN_V4, PEER_V4, ACK),
        &[
            "0200000000020200000000010800",
            "45000030000040004006b6c4c0000201c0000202",
            "04d2005000000009000000015010c6d3aab5a4ff0102030405060708",
        ],
    );
    assert_bytes(
        &from_client(OWN_V6, PEER_V6, SYN | ACK),
        &[
            "02000000000202000000000186dd",
            "60000000001c064020010db800000000000000000000000120010db8000000000000000000123456",
            "04d200500000000900000001501204d360dda4ff0102030405060708",
        ],
    );
}

#[test]
fn neighbor_solicitation_carries_source_mac() {
    let link_local = "fe80::1".parse().ok();
    let port = OwnPort { index: 2, mac: Mac([2, 0, 0, 0, 0, 1]), ipv4: None, ipv6: None, link_local };
    let peer = PeerAddress { mac: Mac([2, 0, 0, 0, 0, 2]), ip: PEER_V6, is_routed: false };
    assert_bytes(
        &to_host(&peer, &port).unwrap().frame,
        &[
            "02000000000202000000000186dd",
            "6000000000203afffe80000000000000000000000000000120010db8000000000000000000123456",
            "8700b2de0000000020010db80000000000000000001234560101020000000001",
        ],
    );
    assert_bytes(
        &to_gateway(PEER_V6, &port).unwrap().frame,
        &[
            "3333ff12345602000000000186dd",
            "6000000000203afffe800000000000000000000000000001ff0200000000000000000001ff123456",
            "8700e2920000000020010db80000000000000000001234560101020000000001",
        ],
    );
}
