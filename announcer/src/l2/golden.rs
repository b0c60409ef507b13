//! Pins every byte of the ICMPv6 frames and the test requests. The expected frames were computed without the encoder.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use announcer_core::state::Mac;

use super::{
    client_probe::{FIRST_PORT, Request, request},
    icmpv6,
};

const MAC: Mac = Mac([2, 0, 0, 0, 0, 2]);
const CLIENT_V4: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const CLIENT_V6: IpAddr = IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1));
const VIP_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const VIP_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0x12, 0x3456);

/// Asserts that `frame` consists of `parts`, which are in hexadecimal.
#[track_caller]
fn assert_bytes(frame: &[u8], parts: &[&str]) {
    let hex: Vec<String> = frame.iter().map(|byte| format!("{byte:02x}")).collect();
    assert_eq!(hex.concat(), parts.concat());
}

#[test]
fn icmpv6_frames_have_expected_bytes() {
    assert_bytes(
        &icmpv6::advertisement(VIP_V6, MAC),
        &[
            "33330000000102000000000286dd",
            "6000000000203aff20010db8000000000000000000123456ff020000000000000000000000000001",
            "8800905b2000000020010db80000000000000000001234560201020000000002",
        ],
    );
    assert_bytes(
        &icmpv6::probe(VIP_V6, MAC, None),
        &[
            "3333ff12345602000000000286dd",
            "6000000000183aff00000000000000000000000000000000ff0200000000000000000001ff123456",
            "8700e41e0000000020010db8000000000000000000123456",
        ],
    );
    assert_bytes(
        &icmpv6::report("ff02::1:ff12:3456".parse().unwrap(), "fe80::1".parse().unwrap(), MAC),
        &[
            "3333ff12345602000000000286dd",
            "6000000000200001fe800000000000000000000000000001ff0200000000000000000001ff123456",
            "3a000502000001008300195100000000ff0200000000000000000001ff123456",
        ],
    );
}

#[test]
fn syn_and_dns_query_have_expected_bytes() {
    assert_bytes(
        &request((CLIENT_V4, FIRST_PORT), (VIP_V4.into(), 80, Request::Tcp), MAC),
        &[
            "0200000000020200000000010800",
            "45000028000000004006f6ccc0000201c0000202",
            "eeac005000eeac0000000000500204008bf30000",
        ],
    );
    assert_bytes(
        &request((CLIENT_V4, FIRST_PORT), (VIP_V4.into(), 53, Request::Dns), MAC),
        &[
            "0200000000020200000000010800",
            "4500002d000000004011f6bcc0000201c0000202",
            "eeac003500199a28eeac010000010000000000000000020001",
        ],
    );
    assert_bytes(
        &request((CLIENT_V6, FIRST_PORT), (VIP_V6.into(), 80, Request::Tcp), MAC),
        &[
            "02000000000202000000000186dd",
            "600000000014064020010db800000000000000000000000120010db8000000000000000000123456",
            "eeac005000eeac000000000050020400801c0000",
        ],
    );
    assert_bytes(
        &request((CLIENT_V6, FIRST_PORT), (VIP_V6.into(), 53, Request::Dns), MAC),
        &[
            "02000000000202000000000186dd",
            "600000000019114020010db800000000000000000000000120010db8000000000000000000123456",
            "eeac003500198e51eeac010000010000000000000000020001",
        ],
    );
}
