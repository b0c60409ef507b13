use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::plain;

/// An IPv4 or IPv6 address as stored in the BPF maps: 16 bytes in network byte order, with IPv4 as an IPv4-mapped
/// address (RFC 4291, 2.5.5.2). One representation lets both families share the same map keys, values and functions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
#[repr(C)]
pub struct Addr {
    /// Bytes 0 to 7 in network byte order; 0 for IPv4.
    pub high: u64,
    /// Bytes 8 to 15 in network byte order.
    pub low: u64,
}
plain!(Addr = 16);

/// Bytes 8 to 11 of an IPv4-mapped address, in network byte order.
const MAPPED: u64 = u32::from_ne_bytes([0, 0, 0xFF, 0xFF]) as u64;

// `Addr::v4` builds a mapped address by shifts, which depends on the byte order.
const _: () = assert!(cfg!(target_endian = "little"), "only little-endian targets are supported");

impl Addr {
    /// Creates an address from an IPv4 address in network byte order.
    #[inline(always)]
    #[must_use]
    pub const fn v4(addr: u32) -> Self {
        Self { high: 0, low: (addr as u64) << 32 | MAPPED }
    }

    /// Returns the IPv4 address in network byte order. The result is meaningless for an IPv6 address.
    #[inline(always)]
    #[must_use]
    pub const fn as_v4(self) -> u32 {
        (self.low >> 32) as u32
    }

    #[inline(always)]
    #[must_use]
    pub const fn is_v4(self) -> bool {
        self.high == 0 && self.low & 0xFFFF_FFFF == MAPPED
    }

    /// Returns whether this is `::` or unset.
    #[inline(always)]
    #[must_use]
    pub const fn is_unspecified(self) -> bool {
        self.high | self.low == 0
    }

    /// Returns whether this is an IPv6 address in `fe80::/10` (RFC 4291 section 2.5.6).
    #[inline(always)]
    #[must_use]
    pub const fn is_v6_link_local(self) -> bool {
        u16::from_be(self.high as u16) & 0xFFC0 == 0xFE80
    }

    /// Returns whether this is a unicast address, to which an ICMP error may be sent (RFC 1122 3.2.2, RFC 4443 2.4).
    /// False for unspecified, loopback, multicast and broadcast addresses.
    #[inline(always)]
    #[must_use]
    pub const fn is_unicast(self) -> bool {
        if self.is_v4() {
            let first = self.as_v4() as u8;
            first != 0 && first != 127 && first < 224
        } else {
            // `::1` is the loopback address.
            self.high as u8 != 0xFF && (self.high != 0 || self.low & 0xFFFF_FFFF_FFFF != 0)
        }
    }

    /// Returns the bytes in network byte order.
    #[must_use]
    pub const fn octets(self) -> [u8; 16] {
        (self.high as u128 | (self.low as u128) << 64).to_ne_bytes()
    }

    /// Converts the address to an [`IpAddr`].
    #[must_use]
    pub const fn ip(self) -> IpAddr {
        if self.is_v4() {
            let [a, b, c, d] = self.as_v4().to_ne_bytes();
            IpAddr::V4(Ipv4Addr::new(a, b, c, d))
        } else {
            IpAddr::V6(Ipv6Addr::from_octets(self.octets()))
        }
    }
}

impl From<Ipv4Addr> for Addr {
    fn from(ip: Ipv4Addr) -> Self {
        Self::v4(u32::from_ne_bytes(ip.octets()))
    }
}

impl From<Ipv6Addr> for Addr {
    fn from(ip: Ipv6Addr) -> Self {
        let bytes = u128::from_ne_bytes(ip.octets());
        Self { high: bytes as u64, low: (bytes >> 64) as u64 }
    }
}

impl From<IpAddr> for Addr {
    fn from(ip: IpAddr) -> Self {
        match ip {
            IpAddr::V4(ip) => ip.into(),
            IpAddr::V6(ip) => ip.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_round_trip_in_network_byte_order() {
        for text in ["10.25.150.222", "0.0.0.0", "255.255.255.255", "::", "::1", "fe80::1", "2001:db8:1:2:3:4:5:6"] {
            let ip: IpAddr = text.parse().unwrap();
            let addr = Addr::from(ip);
            assert_eq!(addr.ip(), ip);
            assert_eq!(addr.is_v4(), ip.is_ipv4());
            let expected = match ip {
                IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
                IpAddr::V6(ip) => ip.octets(),
            };
            assert_eq!(addr.octets(), expected);
        }
        assert_eq!(Addr::v4(u32::from_ne_bytes([1, 2, 3, 4])).as_v4().to_ne_bytes(), [1, 2, 3, 4]);
        assert!(Addr::default().is_unspecified() && !Addr::v4(0).is_unspecified());
    }

    #[test]
    fn is_unicast_excludes_unspecified_loopback_multicast_and_broadcast() {
        let single = |text: &str| Addr::from(text.parse::<IpAddr>().unwrap()).is_unicast();
        assert!(["10.0.0.1", "223.255.255.255", "fe80::1", "2001:db8::", "::1:0:0:0"].into_iter().all(single));
        assert!(
            !["0.0.0.0", "127.0.0.1", "224.0.0.251", "255.255.255.255", "::", "::1", "ff02::1"].into_iter().any(single)
        );
    }
}
