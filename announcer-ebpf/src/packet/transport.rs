//! TCP (RFC 9293) and UDP (RFC 768) headers. All functions take a frame slice that starts at the L4 header.

use super::{Field, Frame, ip, ipv4, ipv6};
use crate::abi::Addr;
use crate::checksum::ChecksumDelta;

/// Length in bytes of a TCP header without options.
pub const TCP_LEN: usize = 20;
/// Length of a UDP header in bytes.
pub const UDP_LEN: usize = 8;
/// Length of both ports in bytes.
pub const PORTS_LEN: usize = 4;
/// Both ports as one word; see [`ports`].
pub const PORTS: Field<u32> = Field::at(0);
/// The source port.
pub const SOURCE_PORT: Field<u16> = Field::at(0);
/// The destination port.
pub const DESTINATION_PORT: Field<u16> = Field::at(2);
/// TCP's sequence number.
pub const SEQUENCE: Field<u32> = Field::at(4);
/// TCP's acknowledgement number.
pub const ACKNOWLEDGEMENT: Field<u32> = Field::at(8);
/// The byte whose high nibble is the TCP Data Offset (the header length in 32-bit words).
pub const DATA_OFFSET: Field<u8> = Field::at(12);
/// TCP's flags.
pub const TCP_FLAGS: Field<u8> = Field::at(13);
/// TCP's checksum.
pub const TCP_CHECKSUM: Field<u16> = Field::at(16);
/// TCP's urgent pointer.
pub const URGENT_POINTER: Field<u16> = Field::at(18);
/// UDP's Length field.
pub const UDP_LENGTH: Field<u16> = Field::at(4);
/// UDP's checksum.
pub const UDP_CHECKSUM: Field<u16> = Field::at(6);

/// Kind and length of the TCP MSS option, in network byte order.
pub const MSS_OPTION: u16 = u16::from_ne_bytes([2, 4]);

/// The TCP FIN flag.
pub const FIN: u8 = 0x01;
/// The TCP SYN flag.
pub const SYN: u8 = 0x02;
/// The TCP RST flag.
pub const RST: u8 = 0x04;
/// The TCP PSH flag.
pub const PSH: u8 = 0x08;
/// The TCP ACK flag.
pub const ACK: u8 = 0x10;

/// Returns whether a segment with these TCP flags opens a connection.
#[inline(always)]
#[must_use]
pub const fn is_new_connection(flags: u8) -> bool {
    flags & (SYN | ACK | RST) == SYN
}

/// Packs two ports into one word in header order. All values are in network byte order.
#[inline(always)]
#[must_use]
pub const fn ports(source: u16, destination: u16) -> u32 {
    source as u32 | (destination as u32) << 16
}

/// Returns the minimum header length of this protocol, in bytes.
#[inline(always)]
#[must_use]
pub const fn min_len(protocol: u8) -> usize {
    if protocol == ip::TCP { TCP_LEN } else { UDP_LEN }
}

/// The DNAT target of a flow: the pod's address and port, and the client port that the pod sees. Network byte order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    pub addr: Addr,
    pub port: u16,
    pub client_port: u16,
}

/// Translates the destination from the VIP to a pod (DNAT): rewrites addresses and ports, and updates all checksums.
/// `protocol` must be TCP or UDP.
#[inline(always)]
pub fn rewrite_target<F: Frame>(ip: F, l4: F, v6: bool, protocol: u8, to: Target) {
    let old = l4.load(PORTS);
    let new = ports(to.client_port, to.port);
    l4.store(PORTS, new);
    let change = set_destination(ip, v6, to.addr).and(ChecksumDelta::word32(old, new));
    if protocol == ip::TCP {
        l4.store(TCP_CHECKSUM, change.apply(l4.load(TCP_CHECKSUM)));
    } else {
        l4.store(UDP_CHECKSUM, change.apply_udp(l4.load(UDP_CHECKSUM)));
    }
}

/// Rewrites the destination address and updates the IPv4 header checksum. Returns the delta to apply to the L4
/// checksum, which covers the address through the pseudo-header.
#[inline(always)]
pub fn set_destination(ip: impl Frame, v6: bool, to: Addr) -> ChecksumDelta {
    if v6 {
        let change = ChecksumDelta::addr(ip.load(ipv6::DESTINATION), to);
        ip.store(ipv6::DESTINATION, to);
        change
    } else {
        let change = ChecksumDelta::word32(ip.load(ipv4::DESTINATION), to.as_v4());
        ip.store(ipv4::DESTINATION, to.as_v4());
        ip.store(ipv4::CHECKSUM, change.apply(ip.load(ipv4::CHECKSUM)));
        change
    }
}

#[cfg(test)]
mod tests {
    use core::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;
    use crate::checksum;
    use crate::packet::buffer::Buffer;

    fn head(v6: bool, protocol: u8, len: usize) -> Vec<u8> {
        let [a, b] = (len as u16 + if v6 { 0 } else { 20 }).to_be_bytes();
        if v6 {
            let mut head = vec![0x60, 0, 0, 0, a, b, protocol, 64];
            head.extend("2001:db8::7".parse::<Ipv6Addr>().unwrap().octets());
            head.extend("2001:db8::222".parse::<Ipv6Addr>().unwrap().octets());
            return head;
        }
        let mut head = vec![0x45, 0, a, b, 0, 0, 0x40, 0, 64, protocol, 0, 0, 192, 168, 1, 7, 10, 25, 150, 222];
        let check = checksum::of(&head).to_ne_bytes();
        head[10..12].copy_from_slice(&check);
        head
    }

    /// Recomputes the L4 checksum over the packet. The result is 0 if the packet's checksum is valid.
    fn l4_check(v6: bool, packet: &[u8]) -> u16 {
        let (addresses, l4, protocol) =
            if v6 { (&packet[8..40], &packet[40..], packet[6]) } else { (&packet[12..20], &packet[20..], packet[9]) };
        let mut bytes = addresses.to_vec();
        bytes.extend([0, protocol]);
        bytes.extend((l4.len() as u16).to_be_bytes());
        bytes.extend(l4);
        checksum::of(&bytes)
    }

    fn packet(v6: bool, protocol: u8, l4: &[u8]) -> Vec<u8> {
        let mut packet = head(v6, protocol, l4.len());
        let at = packet.len() + if protocol == ip::TCP { TCP_CHECKSUM } else { UDP_CHECKSUM }.offset;
        packet.extend(l4);
        packet[at..at + 2].fill(0);
        let check = l4_check(v6, &packet).to_ne_bytes();
        packet[at..at + 2].copy_from_slice(&check);
        packet
    }

    fn moved(packet: &mut [u8], v6: bool, to: Target) {
        let protocol = packet[if v6 { 6 } else { 9 }];
        let ip = Buffer::new(packet);
        rewrite_target(ip, ip.part(if v6 { 40 } else { 20 }), v6, protocol, to);
    }

    proptest! {
        #[test]
        fn dnat_keeps_checksums_valid(
            v6: bool,
            tcp: bool,
            mut l4 in proptest::collection::vec(any::<u8>(), 20..100),
            addr: [u8; 16],
            ports: [u16; 2],
        ) {
            let protocol = if tcp { ip::TCP } else { ip::UDP };
            // At least one port is not zero, so the sum is not zero either.
            l4[1] |= 1;
            let mut packet = packet(v6, protocol, &l4);
            let [a, b, c, d, ..] = addr;
            let addr = if v6 { Addr::from(Ipv6Addr::from(addr)) } else { Addr::from(Ipv4Addr::new(a, b, c, d)) };
            moved(&mut packet, v6, Target { addr, port: ports[0], client_port: ports[1] });
            let at = if v6 { 24..40 } else { 16..20 };
            let from = 16 - at.len();
            prop_assert_eq!(&packet[at.clone()], &addr.octets()[from..]);
            prop_assert_eq!(&packet[at.end..at.end + 2], &ports[1].to_ne_bytes());
            prop_assert_eq!(&packet[at.end + 2..at.end + 4], &ports[0].to_ne_bytes());
            prop_assert!(v6 || checksum::of(&packet[..20]) == 0);
            prop_assert_eq!(l4_check(v6, &packet), 0);
        }
    }

    #[test]
    fn dnat_preserves_zero_udp_checksum() {
        let mut packet = packet(false, ip::UDP, &[0x12, 0x34, 0, 53, 0, 8, 0, 0]);
        packet[26..28].fill(0);
        moved(&mut packet, false, Target { addr: Addr::v4(0x0102_0304), port: 0x0506, client_port: 7 });
        assert_eq!(packet[26..28], [0, 0]);
    }

    #[test]
    fn only_syn_without_ack_or_rst_opens_connection() {
        assert!(is_new_connection(SYN) && is_new_connection(SYN | 0xC0), "with ECN as well");
        for flags in [SYN | ACK, ACK, RST, SYN | RST, FIN, 0] {
            assert!(!is_new_connection(flags), "{flags:#x}");
        }
    }
}
