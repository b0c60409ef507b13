//! Builds ICMPv6 frames for VIPs: Neighbor Advertisements, DAD probes, and MLD reports for solicited-node groups.

use std::net::Ipv6Addr;

use announcer_core::state::Mac;
use announcer_node::encode::{Ethernet, group_mac, solicited_node};
use smoltcp::wire::{
    EthernetAddress, IPV6_LINK_LOCAL_ALL_NODES, Icmpv6Packet, IpProtocol, NdiscNeighborFlags, NdiscRepr,
};

/// The ICMPv6 type of an MLDv1 report. smoltcp knows only MLDv2.
const MLD_REPORT: u8 = 131;
/// Length of an MLDv1 message in bytes.
const MLD_LEN: usize = 24;
/// Hop limit of MLD reports, which must not leave the local link.
const MLD_HOP_LIMIT: u8 = 1;
const ICMPV6: u8 = 58;
/// Hop-by-Hop Options header with the MLD Router Alert option (RFC 2711) and two bytes of padding.
const ROUTER_ALERT: [u8; 8] = [ICMPV6, 0, 5, 2, 0, 0, 1, 0];

/// Builds an unsolicited Neighbor Advertisement with the Override flag that maps `vip` to `mac` (RFC 4861 section
/// 7.2.6).
pub(super) fn advertisement(vip: Ipv6Addr, mac: Mac) -> Vec<u8> {
    let lladdr = Some(EthernetAddress(mac.0).into());
    let message = NdiscRepr::NeighborAdvert { flags: NdiscNeighborFlags::OVERRIDE, target_addr: vip, lladdr };
    Ethernet { from: mac, to: group_mac(IPV6_LINK_LOCAL_ALL_NODES) }.ndp(vip, IPV6_LINK_LOCAL_ALL_NODES, message)
}

/// Builds a Duplicate Address Detection probe for `vip` (RFC 4862 section 5.4.2). It is unicast if `host` is set, and
/// multicast otherwise. Hosts reply to the all-nodes address.
pub(super) fn probe(vip: Ipv6Addr, mac: Mac, host: Option<Mac>) -> Vec<u8> {
    let group = solicited_node(vip);
    let message = NdiscRepr::NeighborSolicit { target_addr: vip, lladdr: None };
    Ethernet { from: mac, to: host.unwrap_or(group_mac(group)) }.ndp(Ipv6Addr::UNSPECIFIED, group, message)
}

/// Builds an MLDv1 report (RFC 2710), which makes switches with MLD snooping forward `group` to this node. All such
/// switches support version 1.
///
/// The agent does not join the group through a socket, because that membership would end when the agent exits. The
/// datapath keeps running without the agent and still needs the group's traffic.
///
/// `source` is the link-local address, or `::` if there is none.
pub(super) fn report(group: Ipv6Addr, source: Ipv6Addr, mac: Mac) -> Vec<u8> {
    let mut message = Icmpv6Packet::new_unchecked([0; MLD_LEN]);
    message.set_msg_type(MLD_REPORT.into());
    message.set_mcast_addr(group);
    message.fill_checksum(&source, &group);
    let payload = [&ROUTER_ALERT[..], &message.into_inner()].concat();
    let headers = Ethernet { from: mac, to: group_mac(group) }.ip(source.into(), group.into());
    headers.with_hop_limit(MLD_HOP_LIMIT).frame(IpProtocol::HopByHop, &payload)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MAC: Mac = Mac([2, 0, 0, 0, 0, 7]);

    fn ip(text: &str) -> Ipv6Addr {
        text.parse().unwrap()
    }

    /// Verifies the ICMPv6 checksum: the sum of all words, including the pseudo-header, is all ones (RFC 8200 section
    /// 8.1).
    fn verifies(frame: &[u8], headers: usize) -> bool {
        let (addresses, message) = (&frame[22..54], &frame[headers..]);
        let words = |bytes: &[u8]| -> u32 {
            bytes.chunks(2).map(|word| u32::from(word[0]) << 8 | u32::from(word.get(1).copied().unwrap_or(0))).sum()
        };
        let mut sum = words(addresses) + words(message) + u32::try_from(message.len()).unwrap() + 58;
        while sum > 0xffff {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        sum == 0xffff
    }

    #[test]
    fn neighbor_advertisement_has_override_flag_and_target_mac() {
        let frame = advertisement(ip("2001:db8::9"), MAC);
        assert_eq!(frame.len(), 14 + 40 + 32);
        assert_eq!(frame[..14], [0x33, 0x33, 0, 0, 0, 1, 2, 0, 0, 0, 0, 7, 0x86, 0xdd]);
        assert_eq!(frame[14..22], [0x60, 0, 0, 0, 0, 32, 58, 255]);
        assert_eq!((&frame[22..38], &frame[38..54]), (&ip("2001:db8::9").octets()[..], &ip("ff02::1").octets()[..]));
        assert_eq!((frame[54], frame[55], frame[58]), (136, 0, 0x20));
        assert_eq!(frame[62..78], ip("2001:db8::9").octets());
        assert_eq!(frame[78..], [2, 1, 2, 0, 0, 0, 0, 7]);
    }

    #[test]
    fn dad_probe_has_unspecified_source_and_solicited_node_destination() {
        let vip = ip("2001:db8::12:3456");
        let frame = probe(vip, MAC, None);
        assert_eq!(frame.len(), 14 + 40 + 24);
        assert_eq!(frame[..14], [0x33, 0x33, 0xff, 0x12, 0x34, 0x56, 2, 0, 0, 0, 0, 7, 0x86, 0xdd]);
        assert_eq!((frame[21], &frame[22..38], &frame[38..54]), (255, &[0; 16][..], &solicited_node(vip).octets()[..]));
        assert_eq!((&frame[54..56], &frame[62..]), (&[135, 0][..], &vip.octets()[..]));
        let host = [2, 0, 0, 0, 0, 9];
        assert_eq!(probe(vip, MAC, Some(Mac(host))), [&host[..], &frame[6..]].concat());
    }

    #[test]
    fn mld_report_is_sent_to_group_with_router_alert() {
        let group = solicited_node(ip("2001:db8::12:3456"));
        assert_eq!(group, ip("ff02::1:ff12:3456"));
        let frame = report(group, ip("fe80::7"), MAC);
        assert_eq!(frame.len(), 14 + 40 + 8 + 24);
        assert_eq!(frame[..6], [0x33, 0x33, 0xff, 0x12, 0x34, 0x56]);
        assert_eq!(frame[18..22], [0, 32, 0, 1]);
        assert_eq!(frame[54..62], [58, 0, 5, 2, 0, 0, 1, 0]);
        assert_eq!((frame[62], &frame[70..86]), (131, &group.octets()[..]));
    }

    proptest! {
        #[test]
        fn icmpv6_checksums_are_valid(vip in any::<u128>(), source in any::<u128>(), mac in any::<[u8; 6]>()) {
            let vip = Ipv6Addr::from(vip);
            prop_assert!(verifies(&advertisement(vip, Mac(mac)), 54));
            prop_assert!(verifies(&probe(vip, Mac(mac), None), 54));
            prop_assert!(verifies(&report(solicited_node(vip), source.into(), Mac(mac)), 62));
        }
    }
}
