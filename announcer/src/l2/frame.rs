//! Builds gratuitous ARP frames and ARP probes.

use std::net::Ipv4Addr;

use announcer_core::state::Mac;
use announcer_node::encode::{ArpForm, BROADCAST, Ethernet};

/// Builds a gratuitous ARP frame that maps `vip` to `mac`.
pub(super) fn gratuitous(vip: Ipv4Addr, mac: Mac, form: ArpForm) -> Vec<u8> {
    Ethernet { from: mac, to: BROADCAST }.arp(form, vip, vip)
}

/// Builds an ARP probe for `vip` (RFC 5227 section 1.1). It is unicast if `host` is set, and broadcast otherwise. The
/// sender IP is zero, so no host updates its ARP cache.
pub(super) fn probe(vip: Ipv4Addr, mac: Mac, host: Option<Mac>) -> Vec<u8> {
    Ethernet { from: mac, to: host.unwrap_or(BROADCAST) }.arp(ArpForm::Request, Ipv4Addr::UNSPECIFIED, vip)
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
        assert_eq!(gratuitous(VIP.into(), Mac(MAC), ArpForm::Request), expected(1, [0; 6]));
        assert_eq!(gratuitous(VIP.into(), Mac(MAC), ArpForm::Reply), expected(2, MAC));
    }

    #[test]
    fn arp_probe_has_zero_sender_ip() {
        let expected = |to: [u8; 6]| {
            let ethernet = [&to[..], &MAC, &[0x08, 0x06]].concat();
            let arp = [&[0, 1, 8, 0, 6, 4, 0, 1][..], &MAC, &[0; 4], &[0; 6], &VIP].concat();
            [ethernet, arp].concat()
        };
        let host = [2, 0, 0, 0, 0, 9];
        assert_eq!(probe(VIP.into(), Mac(MAC), None), expected([0xff; 6]));
        assert_eq!(probe(VIP.into(), Mac(MAC), Some(Mac(host))), expected(host));
    }
}
