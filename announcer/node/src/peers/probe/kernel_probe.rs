//! Probes that a host's kernel answers even without the BPF programs: ARP requests (RFC 826), or Neighbor Solicitations
//! (RFC 4861) for an IPv6 address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use announcer_core::state::Mac;
use smoltcp::wire::{EthernetAddress, NdiscRepr};

use super::{
    frames::{FrameKind, IPV6, mac},
    targets::{OwnPort, PeerAddress},
};
use crate::encode::{ArpForm, BROADCAST, Ethernet, group_mac, solicited_node};

const ARP: [u8; 2] = [0x08, 0x06];
const ICMPV6: u8 = 58;
pub const ADVERTISEMENT: u8 = 136;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KernelProbe {
    pub kind: FrameKind,
    pub frame: Vec<u8>,
}

/// Builds an ARP request or Neighbor Solicitation for `peer`. It is unicast, because a switch with ARP suppression
/// might answer a broadcast itself.
///
/// Returns `None` if either interface has no address of that family, or the peer is on another L2 segment.
pub fn to_host(peer: &PeerAddress, port: &OwnPort) -> Option<KernelProbe> {
    match peer.ip {
        _ if peer.is_routed || peer.ip.is_unspecified() => None,
        IpAddr::V4(ip) => Some(arp(peer.mac, ip, port.mac, port.ipv4?)),
        IpAddr::V6(ip) => Some(solicitation(peer.mac, ip, ip, port.mac, port.link_local?)),
    }
}

/// Builds a broadcast or multicast probe for a gateway. Returns `None` if the interface has no address of that family.
pub fn to_gateway(gateway: IpAddr, port: &OwnPort) -> Option<KernelProbe> {
    match gateway {
        IpAddr::V4(ip) => Some(arp(BROADCAST, ip, port.mac, port.ipv4?)),
        IpAddr::V6(ip) => {
            let group = solicited_node(ip);
            Some(solicitation(group_mac(group), group, ip, port.mac, port.link_local?))
        }
    }
}

fn arp(to: Mac, target: Ipv4Addr, own_mac: Mac, address: Ipv4Addr) -> KernelProbe {
    let frame = Ethernet { from: own_mac, to }.arp(ArpForm::Request, address, target);
    KernelProbe { kind: FrameKind::Arp, frame }
}

fn solicitation(to_mac: Mac, to: Ipv6Addr, target: Ipv6Addr, own_mac: Mac, source: Ipv6Addr) -> KernelProbe {
    let message = NdiscRepr::NeighborSolicit { target_addr: target, lladdr: Some(EthernetAddress(own_mac.0).into()) };
    let frame = Ethernet { from: own_mac, to: to_mac }.ndp(source, to, message);
    KernelProbe { kind: FrameKind::Ndp, frame }
}

/// Parses an ARP reply or Neighbor Advertisement into the probed address and the sender's MAC address. Returns `None`
/// unless it is addressed to `own_mac`.
pub fn parse_answer(frame: &[u8], own_mac: Mac) -> Option<(IpAddr, Mac)> {
    let (to, from) = (mac(frame)?, mac(frame.get(6..)?)?);
    let address = match [*frame.get(12)?, *frame.get(13)?] {
        ARP if frame.get(20..22)? == [0, 2] => IpAddr::from(*frame.get(28..)?.first_chunk::<4>()?),
        IPV6 if (*frame.get(20)?, *frame.get(54)?) == (ICMPV6, ADVERTISEMENT) => {
            IpAddr::from(*frame.get(62..)?.first_chunk::<16>()?)
        }
        _ => return None,
    };
    (to == own_mac).then_some((address, from))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: Mac = Mac([2, 0, 0, 0, 0, 1]);
    const PEER: Mac = Mac([2, 0, 0, 0, 0, 2]);

    fn port() -> OwnPort {
        OwnPort {
            index: 2,
            mac: OWN,
            ipv4: Some([192, 0, 2, 1].into()),
            ipv6: None,
            link_local: "fe80::1".parse().ok(),
        }
    }

    #[test]
    fn arp_probe_is_unicast_to_host_and_broadcast_to_gateway() {
        let peer = PeerAddress { mac: PEER, ip: [192, 0, 2, 2].into(), is_routed: false };
        let probe = to_host(&peer, &port()).unwrap().frame;
        let expected = [
            &[2, 0, 0, 0, 0, 2, 2, 0, 0, 0, 0, 1, 8, 6, 0, 1, 8, 0, 6, 4, 0, 1][..],
            &[2, 0, 0, 0, 0, 1, 192, 0, 2, 1, 0, 0, 0, 0, 0, 0, 192, 0, 2, 2],
        ]
        .concat();
        assert_eq!(probe, expected);
        let gateway = to_gateway([192, 0, 2, 254].into(), &port()).unwrap().frame;
        assert_eq!((&gateway[..6], &gateway[38..]), (&[0xff; 6][..], &[192, 0, 2, 254][..]));
        assert_eq!(to_host(&peer, &OwnPort { ipv4: None, ..port() }), None);
    }

    #[test]
    fn neighbor_solicitation_has_valid_checksum() {
        let address = "2001:db8::12:3456".parse().unwrap();
        let host = to_host(&PeerAddress { mac: PEER, ip: address, is_routed: false }, &port()).unwrap().frame;
        assert_eq!((host.len(), &host[..6], &host[38..54]), (86, &PEER.0[..], &host[62..78]));
        let gateway = to_gateway(address, &port()).unwrap().frame;
        assert_eq!(gateway[..6], [0x33, 0x33, 0xff, 0x12, 0x34, 0x56]);
        assert_eq!(gateway[38..54], "ff02::1:ff12:3456".parse::<Ipv6Addr>().unwrap().octets());
        for frame in [host, gateway] {
            // The sum of all words, pseudo header included, is all ones (RFC 8200 section 8.1).
            let words: u32 =
                frame[22..].chunks(2).map(|word| u32::from(u16::from_be_bytes([word[0], word[1]]))).sum::<u32>()
                    + 32
                    + 58;
            assert_eq!((words & 0xffff) + (words >> 16), 0xffff);
        }
    }

    #[test]
    fn arp_and_ndp_parser_accepts_only_replies_addressed_to_this_host() {
        let mut reply = arp(OWN, [192, 0, 2, 1].into(), PEER, [192, 0, 2, 2].into()).frame;
        assert_eq!(parse_answer(&reply, OWN), None, "a request");
        reply[21] = 2;
        assert_eq!(parse_answer(&reply, OWN), Some(([192, 0, 2, 2].into(), PEER)));
        assert_eq!(parse_answer(&reply, PEER), None);
        assert_eq!(parse_answer(&reply[..30], OWN), None);
        let target: Ipv6Addr = "2001:db8::2".parse().unwrap();
        let mut advertisement = solicitation(OWN, "fe80::1".parse().unwrap(), target, PEER, target).frame;
        assert_eq!(parse_answer(&advertisement, OWN), None);
        advertisement[54] = ADVERTISEMENT;
        assert_eq!(parse_answer(&advertisement, OWN), Some((target.into(), PEER)));
    }
}
