//! Echo requests, other ICMP messages and malformed packets addressed to a VIP.

use announcer_ebpf::abi::Outcome::{DropIcmp, DropMalformed, EchoAnswered, NotOurs};
use anyhow::{Result, ensure};

use super::{
    super::{
        frames::{Ip, Packet},
        rig::{Hook, Rig, Verdict},
        row::{Row, answered, dropped, pass},
        scene::{CLIENT_MAC, Lan, OWN, V4, V6},
    },
    select_node::on_node_one as busy,
};

fn ping(lan: &Lan, id: u16, seq: u16) -> Packet {
    Packet::echo((CLIENT_MAC, lan.client), (OWN, lan.vip), id, seq, false).ttl(57)
}

/// Builds the expected echo reply, with a fresh TTL.
///
/// If the checksum computes to 0, the reply must carry 0xffff instead. The two values are equivalent in one's
/// complement arithmetic, but only 0xffff is valid for a message that consists entirely of zeros.
fn pong(lan: &Lan, id: u16, seq: u16, data: &[u8]) -> Vec<u8> {
    let reply = Packet::echo((OWN, lan.vip), (CLIENT_MAC, lan.client), id, seq, true).payload(data);
    let (mut frame, at) = (reply.bytes(), 14 + reply.ip_len() + 2);
    if frame[at..at + 2] == [0, 0] {
        frame[at..at + 2].fill(0xff);
    }
    frame
}

pub fn rows(lan: &'static Lan) -> Vec<Row> {
    let echo = |row: Row, id, seq, data: &[u8]| {
        row.ingress(ping(lan, id, seq).payload(data), answered(EchoAnswered, pong(lan, id, seq, data)))
    };
    let (client, vip) = ((CLIENT_MAC, lan.client), (OWN, lan.vip));
    let unreachable = if lan.vip.is_ipv4() { [3, 4] } else { [2, 0] };
    let (tcp, udp) = (Packet::tcp(lan.from(), lan.to()), Packet::udp(lan.from(), lan.to()));
    let mut rows = vec![
        echo(Row::new("leader answers echo request to VIP", busy), 7, 1, b"abcdefgh"),
        echo(Row::new("echo request without data is answered", busy), 0, 0, b""),
        echo(Row::new("odd-length echo request is answered", busy), 0xffff, 0xffff, b"odd"),
        echo(Row::new("MTU-sized echo request to VIP is answered", busy), 1, 2, &[0xff; 1_452]),
        Row::new("ICMP to VIP is dropped unless it is an echo request or an error about a flow", busy)
            .ingress(Packet::error(client, vip, unreachable, [0; 4]).payload([0; 48]), dropped(DropIcmp))
            .ingress(Packet::echo(client, vip, 1, 1, true), dropped(DropIcmp)),
        Row::new("echo request with IP options is dropped", busy).ingress(ping(lan, 1, 1).options(), dropped(DropIcmp)),
        Row::new("packet with wrong IP version is dropped", busy)
            .ingress(edited(&tcp, |frame| frame[14] ^= 0x30), dropped(DropMalformed)),
    ];
    if let Ip::V4(_) = tcp.ip {
        let row = Row::new("packet with inconsistent header lengths is dropped", busy)
            // An IHL below five words, and total lengths shorter than the headers.
            .ingress(edited(&tcp, |frame| frame[14] = 0x44), dropped(DropMalformed))
            .ingress(edited(&tcp, |frame| frame[17] = 30), dropped(DropMalformed))
            .ingress(edited(&udp, |frame| frame[17] = 27), dropped(DropMalformed));
        rows.push(row);
    }
    rows
}

/// Returns a packet test that sends packets with truncated headers to the VIP. It runs only through XDP, because
/// `BPF_PROG_TEST_RUN` rejects such frames for tc programs.
pub fn cut_short(lan: &'static Lan) -> Row {
    let (tcp, udp) = (Packet::tcp(lan.from(), lan.to()), Packet::udp(lan.from(), lan.to()));
    let mut truncated = Row::new("packet to VIP with truncated headers is dropped", busy);
    for (packet, headers) in
        [(tcp.options().payload(*b"abcdef"), 20), (udp.payload(*b"abcd"), 8), (ping(lan, 1, 1).payload(*b"abcd"), 8)]
    {
        let (whole, ip) = (packet.bytes(), packet.ip_len());
        for length in 14..14 + ip + headers {
            // Without the complete destination address, the packet cannot be matched to a VIP.
            let least = if packet.is_v6() { 54 } else { 34 };
            let expect = if length < least { pass(NotOurs) } else { dropped(DropMalformed) };
            truncated = truncated.ingress(whole[..length].to_vec(), expect);
        }
    }
    truncated
}

fn edited(packet: &Packet, edit: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
    let mut frame = packet.bytes();
    edit(&mut frame);
    frame
}

/// Checks the ICMP echo reply checksum for every identifier, with even and odd payload lengths.
///
/// This guards against carry errors. For example, such an error in the Katran load balancer affects 7 of the 65,536
/// identifiers.
pub fn echo_checksum_is_valid_for_every_id() -> Result<()> {
    let mut rig = Rig::lan()?;
    for lan in [&V4, &V6] {
        rig.lan = lan;
        rig.clear()?;
        rig.set_up()?;
        busy(&mut rig)?;
        for data in [&b""[..], b"\x00\xf7\xff"] {
            for id in 0..=u16::MAX {
                let ran = rig.run(Hook::Xdp, &ping(lan, id, 1).payload(data).bytes())?;
                let expected = pong(lan, id, 1, data);
                ensure!(ran.verdict == Verdict::Tx, "id {id}: {:?}", ran.verdict);
                ensure!(ran.frame == expected, "id {id}, {data:?}: got {:02x?}, expected {expected:02x?}", ran.frame);
            }
        }
    }
    Ok(())
}
