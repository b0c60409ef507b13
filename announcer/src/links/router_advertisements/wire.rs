//! The Router Advertisement message format.

use std::net::Ipv6Addr;

use ipnet::Ipv6Net;

pub(super) const ROUTER_ADVERTISEMENT: u8 = 134;

/// The fields of a Router Advertisement that announcer uses.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Advertisement {
    /// Router Lifetime in seconds.
    pub(super) lifetime: u16,
    /// Prefixes with their valid and preferred lifetimes in seconds.
    pub(super) prefixes: Vec<(Ipv6Net, u32, u32)>,
}

/// Parses a Router Advertisement (RFC 4861 sections 4.2 and 4.6.2). `None` if it is malformed.
pub(super) fn parse(message: &[u8]) -> Option<Advertisement> {
    const HEADER: usize = 16;
    const PREFIX_INFORMATION: u8 = 3;
    let (header, mut options) = message.split_at_checked(HEADER)?;
    if header[..2] != [ROUTER_ADVERTISEMENT, 0] {
        return None;
    }
    let mut prefixes = Vec::new();
    while let [kind, length, ..] = *options {
        let (option, rest) =
            options.split_at_checked(usize::from(length) * 8).filter(|(option, _)| !option.is_empty())?;
        if kind == PREFIX_INFORMATION && option.len() == 32 {
            let number = |at: usize| Some(u32::from_be_bytes(option.get(at..at + 4)?.try_into().ok()?));
            let address = Ipv6Addr::from(<[u8; 16]>::try_from(option.get(16..32)?).ok()?);
            let net = Ipv6Net::new(address, option[2]).ok()?.trunc();
            prefixes.push((net, number(4)?, number(8)?));
        }
        options = rest;
    }
    let lifetime = u16::from_be_bytes([header[6], header[7]]);
    options.is_empty().then_some(Advertisement { lifetime, prefixes })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds a Router Advertisement with a Source Link-Layer Address option and a Prefix Information option (RFC
    /// 4861).
    fn message() -> Vec<u8> {
        let header = [134, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0];
        let source = [1, 1, 2, 0, 0, 0, 0, 1];
        let prefix = [3, 4, 64, 0xc0, 0, 0, 0x0e, 0x10, 0, 0, 0x07, 0x08, 0, 0, 0, 0];
        let address = [0x20, 0x01, 0x0d, 0xb8, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        [&header[..], &source, &prefix, &address].concat()
    }

    #[test]
    fn parses_prefix_and_lifetimes_from_router_advertisement() {
        let net = "2001:db8:1::/64".parse().unwrap();
        assert_eq!(parse(&message()), Some(Advertisement { lifetime: 1_800, prefixes: vec![(net, 3_600, 1_800)] }));
    }

    #[test]
    fn truncated_or_malformed_router_advertisement_is_ignored() {
        let whole = message();
        for length in (0..16).chain(17..24).chain(25..whole.len()) {
            assert_eq!(parse(&whole[..length]), None, "{length} bytes");
        }
        for (at, value) in [(0, 135), (1, 1), (17, 0), (17, 200), (25, 0), (26, 129)] {
            let mut wrong = whole.clone();
            wrong[at] = value;
            assert_eq!(parse(&wrong), None, "byte {at}");
        }
    }
}
