//! Builds gratuitous ARP frames and ARP probes.

use std::net::Ipv4Addr;

use announcer_core::state::Mac;
use pnet::{
    packet::{
        arp::{ArpHardwareTypes, ArpOperations, MutableArpPacket},
        ethernet::{EtherTypes, MutableEthernetPacket},
    },
    util::MacAddr,
};

const ETHERNET: usize = 14;
const ARP: usize = 28;

/// The two forms of gratuitous ARP. Some hosts update their ARP cache for only one of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// ARP Announcement (RFC 5227 section 2.3): the target MAC is zero.
    Request,
    /// Gratuitous ARP reply (RFC 5944 section 4.6): the target MAC equals the sender MAC.
    Reply,
}

/// Builds a gratuitous ARP frame that maps `vip` to `mac`.
pub(super) fn gratuitous(vip: Ipv4Addr, mac: Mac, form: Form) -> [u8; ETHERNET + ARP] {
    let mac = mac_addr(mac);
    arp_frame(MacAddr::broadcast(), mac, |packet| {
        packet.set_sender_proto_addr(vip);
        packet.set_target_proto_addr(vip);
        match form {
            Form::Request => packet.set_operation(ArpOperations::Request),
            Form::Reply => {
                packet.set_operation(ArpOperations::Reply);
                packet.set_target_hw_addr(mac);
            }
        }
    })
}

/// Builds an ARP probe for `vip` (RFC 5227 section 1.1). It is unicast if `host` is set, and broadcast otherwise. The
/// sender IP is zero, so no host updates its ARP cache.
pub(super) fn probe(vip: Ipv4Addr, mac: Mac, host: Option<Mac>) -> [u8; ETHERNET + ARP] {
    arp_frame(host.map_or(MacAddr::broadcast(), mac_addr), mac_addr(mac), |packet| {
        packet.set_target_proto_addr(vip);
        packet.set_operation(ArpOperations::Request);
    })
}

fn mac_addr(Mac([a, b, c, d, e, f]): Mac) -> MacAddr {
    MacAddr::new(a, b, c, d, e, f)
}

/// Builds an ARP frame with source address `mac`. `fill` sets the remaining ARP fields.
fn arp_frame(to: MacAddr, mac: MacAddr, fill: impl FnOnce(&mut MutableArpPacket<'_>)) -> [u8; ETHERNET + ARP] {
    let mut frame = [0; ETHERNET + ARP];
    let (ethernet, arp) = frame.split_at_mut(ETHERNET);
    if let Some(mut packet) = MutableEthernetPacket::new(ethernet) {
        packet.set_destination(to);
        packet.set_source(mac);
        packet.set_ethertype(EtherTypes::Arp);
    }
    if let Some(mut packet) = MutableArpPacket::new(arp) {
        packet.set_hardware_type(ArpHardwareTypes::Ethernet);
        packet.set_protocol_type(EtherTypes::Ipv4);
        packet.set_hw_addr_len(6);
        packet.set_proto_addr_len(4);
        packet.set_sender_hw_addr(mac);
        fill(&mut packet);
    }
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: [u8; 6] = [2, 0, 0, 0, 0, 7];
    const VIP: [u8; 4] = [192, 0, 2, 9];

    /// The expected frame, written by hand from RFC 826 so that it is independent of pnet.
    fn expected(operation: u8, target: [u8; 6]) -> Vec<u8> {
        let ethernet = [&[0xff; 6][..], &MAC, &[0x08, 0x06]].concat();
        let arp = [&[0, 1, 8, 0, 6, 4, 0, operation][..], &MAC, &VIP, &target, &VIP].concat();
        [ethernet, arp].concat()
    }

    #[test]
    fn gratuitous_arp_request_and_reply_match_rfc_826() {
        assert_eq!(gratuitous(VIP.into(), Mac(MAC), Form::Request).to_vec(), expected(1, [0; 6]));
        assert_eq!(gratuitous(VIP.into(), Mac(MAC), Form::Reply).to_vec(), expected(2, MAC));
    }

    #[test]
    fn arp_probe_has_zero_sender_ip() {
        let expected = |to: [u8; 6]| {
            let ethernet = [&to[..], &MAC, &[0x08, 0x06]].concat();
            let arp = [&[0, 1, 8, 0, 6, 4, 0, 1][..], &MAC, &[0; 4], &[0; 6], &VIP].concat();
            [ethernet, arp].concat()
        };
        let host = [2, 0, 0, 0, 0, 9];
        assert_eq!(probe(VIP.into(), Mac(MAC), None).to_vec(), expected([0xff; 6]));
        assert_eq!(probe(VIP.into(), Mac(MAC), Some(Mac(host))).to_vec(), expected(host));
    }
}
