//! Checks that user space and the datapath compute the same flow hash, for fixed test vectors and for every Maglev
//! table size.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use announcer_ebpf::abi::{FlowKey, NODE_HAS_PATH, NODE_UP, NodeEntry, Runtime, SERVICE_AFFINITY, ServiceEntry};
use announcer_ebpf::hash;
use anyhow::{Result, ensure};

use super::super::frames::{Layer4, Packet};
use super::super::rig::{Hook, Rig, Verdict};
use super::super::scene::{CLIENT_MAC, FLOW_KEY, OWN, TCP, UDP, V4, V6, VIP_INDEX, one, served_by, service_key};

/// Computes a packet's flow hash in user space.
pub fn flow_hash(packet: &Packet, affinity: bool) -> u32 {
    let [client, vip] = packet.addresses();
    let (client_port, port, protocol) = match &packet.layer4 {
        Layer4::Tcp(tcp) => (tcp.source_port.to_be(), tcp.destination_port.to_be(), TCP),
        Layer4::Udp { source, destination, .. } => (source.to_be(), destination.to_be(), UDP),
        _ => (0, 0, 0),
    };
    let key = FlowKey { client: client.into(), vip: vip.into(), client_port, port, protocol, _pad: [0; 3] };
    hash::hash_flow(&FLOW_KEY, &key, affinity)
}

/// Returns the index of the entry that the packet's flow selects in a Maglev table with `rows` entries.
pub fn row(packet: &Packet, affinity: bool, rows: u32) -> u32 {
    hash::row(flow_hash(packet, affinity), rows)
}

/// The Maglev table sizes that agents use, as (the table's start index in the `SLOTS` map, number of entries).
const SIZES: [(u32, u32); 5] = [(0, 251), (256, 1_021), (2_048, 4_093), (8_192, 16_381), (32_768, 65_537)];

/// Number of backend nodes. Maglev entry `r` selects node `1 + r % NODES`. Adjacent entries therefore select different
/// nodes, which exposes off-by-one errors.
const NODES: u32 = 7;

fn mac(node: u32) -> [u8; 6] {
    [0x02, 0x0d, 0xe0, 0x01, 0, node as u8]
}

/// The flow hash key that was used to compute the test vectors in `announcer-ebpf/src/hash/tests.rs`.
const GOLDEN_KEY: [u64; 4] =
    [0x243F_6A88_85A3_08D3, 0x1319_8A2E_0370_7344, 0xA409_3822_299F_31D0, 0x082E_FA98_EC4E_6C89];

/// Test vectors for the flow hash: client IP, source port, VIP port, protocol and expected hash. The hashes must not
/// change between versions.
const GOLDEN: [(&str, u16, u16, u8, u32); 7] = [
    ("192.168.1.7", 40_000, 80, TCP, 0x57E3_A888),
    ("192.168.1.7", 40_000, 80, UDP, 0x56EB_A7E1),
    ("192.168.1.7", 40_001, 80, TCP, 0x7B08_EFD0),
    ("192.168.1.8", 40_000, 443, TCP, 0x14A8_D879),
    ("2001:db8::7", 40_000, 80, TCP, 0x9058_B758),
    ("2001:db8::7", 40_000, 80, UDP, 0xC9BB_E76A),
    ("2001:db8:0:7::", 40_000, 80, TCP, 0x533F_98AD),
];

/// Checks that the datapath maps each test vector to the expected entry in the largest Maglev table.
///
/// The test can observe only the selected node, not the entry's index. It therefore uses three tables. In each table,
/// the number of the selected node encodes one base-100 digit of the index.
pub fn golden_flows_have_their_rows() -> Result<()> {
    const ROWS: u32 = 65_537;
    let mut rig = Rig::lan()?;
    let runtime = rig.read_runtime()?;
    rig.runtime(Runtime { flow_hash_key: GOLDEN_KEY, ..runtime })?;
    for node in 1..=100 {
        let flags = NODE_HAS_PATH | NODE_UP;
        rig.node_entry(node, NodeEntry { mac: mac(node), flags, ..NodeEntry::default() })?;
    }
    let vips: [IpAddr; 2] = ["10.25.150.222".parse()?, "2001:db8::222".parse()?];
    for (client, client_port, port, protocol, hash) in GOLDEN {
        let client: IpAddr = client.parse()?;
        let vip = vips[usize::from(client.is_ipv6())];
        rig.vip(vip, VIP_INDEX + u32::from(client.is_ipv6()), true, 0)?;
        let (from, to) = ((CLIENT_MAC, client, client_port), (OWN, vip, port));
        let packet = if protocol == TCP { Packet::tcp(from, to) } else { Packet::udp(from, to).payload([0; 12]) };
        let mut row = 0;
        for digit in [1, 100, 10_000] {
            let owners: Vec<u16> = (0..ROWS).map(|row| 1 + (row / digit % 100) as u16).collect();
            let newest = rig.table(0, &owners)?;
            rig.service(service_key(vip, port, protocol), ServiceEntry { newest, ..served_by(1, one(1)) })?;
            let ran = rig.run(Hook::Xdp, &packet.bytes())?;
            ensure!(ran.verdict == Verdict::Tx, "{client}: {:?}", ran.verdict);
            row += (u32::from(ran.frame[5]) - 1) * digit;
        }
        let expected = ((u64::from(hash) * u64::from(ROWS)) >> 32) as u32;
        ensure!(row == expected, "{client} port {client_port} to {port}: row {row}, not {expected}");
    }
    Ok(())
}

/// Checks that the datapath and user space select the same Maglev entry for all table sizes, IP families, protocols and
/// affinity modes.
pub fn datapath_hash_matches_user_space() -> Result<()> {
    let mut rig = Rig::lan()?;
    for lan in [&V4, &V6] {
        rig.lan = lan;
        rig.clear()?;
        rig.set_up()?;
        rig.pods()?;
        for node in 1..=NODES {
            let flags = NODE_HAS_PATH | NODE_UP;
            rig.node_entry(node, NodeEntry { mac: mac(node), flags, ..NodeEntry::default() })?;
        }
        for (base, rows) in SIZES {
            let owners: Vec<u16> = (0..rows).map(|row| (1 + row % NODES) as u16).collect();
            let newest = rig.table(base, &owners)?;
            for affinity in [false, true] {
                let flags = if affinity { SERVICE_AFFINITY } else { 0 };
                rig.services(ServiceEntry { newest, flags, ..served_by(1, one(1)) })?;
                for n in 0..300_u32 {
                    // Client addresses and ports that differ in every byte.
                    let bits = n.wrapping_mul(0x9E37_79B1) | 1;
                    let client: IpAddr = match lan.client {
                        IpAddr::V4(_) => Ipv4Addr::from(bits).into(),
                        IpAddr::V6(_) => {
                            Ipv6Addr::from(u128::from(bits) << 96 | u128::from(!bits) << 64 | u128::from(n)).into()
                        }
                    };
                    let from = (CLIENT_MAC, client, (n * 127 + 1) as u16);
                    for packet in [Packet::tcp(from, lan.to()), Packet::udp(from, lan.to())] {
                        let row = row(&packet, affinity, rows);
                        let expected = packet.clone().forwarded(OWN, mac(1 + row % NODES)).bytes();
                        let ran = rig.run(Hook::Xdp, &packet.bytes())?;
                        ensure!(
                            ran.verdict == Verdict::Tx && ran.frame == expected,
                            "{rows} rows, affinity {affinity}, {client} port {}: row {row}, but sent to {:02x?}",
                            from.2,
                            &ran.frame[..6]
                        );
                    }
                }
            }
        }
    }
    Ok(())
}
