//! DHCP messages as Ethernet frames.

use announcer_core::{
    dhcp::{DhcpMessage, DhcpReply, MessageKind, ReplyKind},
    state::Mac,
};
use announcer_node::encode::{BROADCAST, Ethernet};
use smoltcp::{
    phy::ChecksumCapabilities,
    wire::{
        DhcpMessageType, DhcpOption, DhcpPacket, DhcpRepr, EthernetAddress, EthernetFrame, Ipv4Address, Ipv4Packet,
        UdpPacket, UdpRepr,
    },
};

pub(super) const SERVER_PORT: u16 = 67;
pub(super) const CLIENT_PORT: u16 = 68;
/// Offset of the DHCP message in the result of [`frame`]: the length of the Ethernet, IPv4 and UDP headers.
pub(super) const HEADERS_LEN: usize = 14 + 20 + 8;
const HOST_NAME: u8 = 12;
/// The DHCP Parameter Request List (option 55): subnet mask, router, lease time and renewal time (T1). Some servers
/// ignore requests that lack this option.
const PARAMETERS: [u8; 4] = [1, 3, 51, 58];
/// Maximum DHCP message size that we accept (option 57).
const MAX_SIZE: u16 = 1_500;
/// Minimum length of a BOOTP message in bytes. Relay agents may drop shorter ones (RFC 1542 section 2.1).
const MIN_SIZE: usize = 300;
/// Lease time in seconds if a DHCPACK lacks option 51. BusyBox udhcpc uses the same value.
const DEFAULT_LEASE_SECS: u32 = 3_600;

/// Encodes the message as a broadcast frame with source MAC `from`.
pub(super) fn frame(message: &DhcpMessage, from: Mac) -> Vec<u8> {
    let (client, none) = (EthernetAddress(message.client.mac.0), Ipv4Address::UNSPECIFIED);
    let is_release = message.kind == MessageKind::Release;
    let host = [DhcpOption { kind: HOST_NAME, data: message.client.host.as_bytes() }];
    let is_request = matches!(message.kind, MessageKind::Discover | MessageKind::Request);
    let dhcp = DhcpRepr {
        message_type: match message.kind {
            MessageKind::Discover => DhcpMessageType::Discover,
            MessageKind::Request => DhcpMessageType::Request,
            MessageKind::Decline => DhcpMessageType::Decline,
            MessageKind::Release => DhcpMessageType::Release,
        },
        transaction_id: message.transaction,
        secs: 0,
        client_hardware_address: client,
        client_ip: message.address.filter(|_| is_release).unwrap_or(none),
        your_ip: none,
        server_ip: none,
        router: None,
        subnet_mask: None,
        relay_agent_ip: none,
        // Request a broadcast reply, because no interface has the client's MAC address.
        broadcast: true,
        requested_ip: message.address.filter(|_| !is_release),
        client_identifier: Some(client),
        server_identifier: message.server,
        parameter_request_list: is_request.then_some(&PARAMETERS),
        dns_servers: None,
        max_size: is_request.then_some(MAX_SIZE),
        lease_duration: None,
        renew_duration: None,
        rebind_duration: None,
        additional_options: if is_request { &host } else { &[] },
    };
    let mut payload = vec![0; dhcp.buffer_len().max(MIN_SIZE)];
    // The buffer is at least as long as the message, so this cannot fail.
    let _ = dhcp.emit(&mut DhcpPacket::new_unchecked(payload.as_mut_slice()));
    let headers = Ethernet { from, to: BROADCAST }.ip(none.into(), Ipv4Address::BROADCAST.into());
    headers.udp(UdpRepr { src_port: CLIENT_PORT, dst_port: SERVER_PORT }, &payload, &ChecksumCapabilities::default())
}

/// Parses a DHCP server reply. Returns `None` for any other frame.
pub(super) fn reply(frame: &[u8]) -> Option<DhcpReply> {
    let frame = EthernetFrame::new_checked(frame).ok()?;
    let packet = Ipv4Packet::new_checked(frame.payload()).ok()?;
    let datagram = UdpPacket::new_checked(packet.payload()).ok()?;
    let message = DhcpPacket::new_checked(datagram.payload()).ok()?;
    let dhcp = DhcpRepr::parse(&message).ok()?;
    let kind = match dhcp.message_type {
        DhcpMessageType::Offer => ReplyKind::Offer,
        DhcpMessageType::Ack => ReplyKind::Ack,
        DhcpMessageType::Nak => ReplyKind::Nak,
        _ => return None,
    };
    Some(DhcpReply {
        kind,
        transaction: dhcp.transaction_id,
        mac: Mac(dhcp.client_hardware_address.0),
        address: dhcp.your_ip,
        server: dhcp.server_identifier.unwrap_or_else(|| packet.src_addr()),
        lease: dhcp.lease_duration.unwrap_or(DEFAULT_LEASE_SECS),
        renew: dhcp.renew_duration,
    })
}

#[cfg(test)]
mod tests {
    use announcer_core::state::DhcpClientId;

    use super::*;

    fn request() -> DhcpMessage {
        DhcpMessage {
            kind: MessageKind::Request,
            transaction: 0x1234_5678,
            client: DhcpClientId { mac: Mac([2, 0, 0, 0, 0, 9]), host: "web".into(), pool: "home".into() },
            interface: None,
            address: Some([10, 0, 0, 50].into()),
            server: Some([10, 0, 0, 1].into()),
        }
    }

    /// Checks fields at their RFC 2131 offsets, independently of the encoding library.
    #[test]
    fn dhcp_request_is_broadcast_with_client_mac_client_id_and_hostname() {
        let frame = frame(&request(), Mac([2, 0, 0, 0, 0, 1]));
        let dhcp = &frame[HEADERS_LEN..];
        assert_eq!(
            (&frame[..12], &frame[34..38]),
            (&[255, 255, 255, 255, 255, 255, 2, 0, 0, 0, 0, 1][..], &[0, 68, 0, 67][..])
        );
        assert_eq!((&dhcp[..8], &dhcp[10..12]), (&[1, 1, 6, 0, 0x12, 0x34, 0x56, 0x78][..], &[0x80, 0][..]));
        assert_eq!(dhcp.len(), 300);
        assert_eq!(&dhcp[28..34], [2, 0, 0, 0, 0, 9]);
        for option in [
            &[53, 1, 3][..],
            &[61, 7, 1, 2, 0, 0, 0, 0, 9],
            &[50, 4, 10, 0, 0, 50],
            &[54, 4, 10, 0, 0, 1],
            b"\x0c\x03web",
        ] {
            assert!(dhcp[240..].windows(option.len()).any(|part| part == option), "{option:?}");
        }
    }

    #[test]
    fn dhcp_parser_ignores_client_messages_and_truncated_replies() {
        let mut frame = frame(&request(), Mac([2, 0, 0, 0, 0, 1]));
        assert_eq!(reply(&frame), None, "a client message must not be parsed as a reply");
        let kind = frame.windows(3).position(|part| part == [53, 1, 3]).unwrap();
        frame[kind + 2] = 5;
        frame[42] = 2;
        frame[42 + 16..42 + 20].copy_from_slice(&[10, 0, 0, 50]);
        let ack = reply(&frame).unwrap();
        assert_eq!((ack.kind, ack.address, ack.transaction), (ReplyKind::Ack, [10, 0, 0, 50].into(), 0x1234_5678));
        assert_eq!(ack.lease, 3_600, "the reply has no lease time");
        for length in 0..42 + 240 {
            assert_eq!(reply(&frame[..length]), None, "{length} bytes");
        }
    }

    #[test]
    fn dhcp_frame_has_expected_ip_header_and_valid_udp_checksum() {
        let frame = frame(&request(), Mac([2, 0, 0, 0, 0, 1]));
        assert_eq!(frame[12..14], [8, 0]);
        assert_eq!(frame[14..34], [69, 0, 1, 72, 0, 0, 64, 0, 64, 17, 57, 166, 0, 0, 0, 0, 255, 255, 255, 255]);
        assert_eq!(frame[38..40], 308_u16.to_be_bytes());
        let with_pseudo_header = [&[0, 17, 1, 52][..], &frame[26..]].concat();
        assert_eq!(announcer_ebpf::checksum::of(&with_pseudo_header), 0);
    }
}
