//! Parses the value of [`PORTS_ANNOTATION`](crate::names::PORTS_ANNOTATION).

use std::{fmt, ops::RangeInclusive, str::FromStr};

use announcer_ebpf::abi::MAX_PORT_RANGES;
use rangemap::RangeInclusiveSet;

use crate::state::Protocol;

/// Maximum number of items in the annotation. Every reconcile parses it, and it can have 256 KiB.
const MAX_ITEMS: usize = 256;
/// Maximum number of characters of an invalid item that an error repeats.
const MAX_QUOTED_CHARS: usize = 32;

/// The ports that a Service forwards in addition to its declared ones. Overlapping and adjacent ranges are merged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortRanges {
    tcp: RangeInclusiveSet<u16>,
    udp: RangeInclusiveSet<u16>,
}

/// Why a list of port ranges is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortRangeError {
    #[error(
        "{0:?} is not an ascending range of TCP or UDP ports from 1 to 65535; use `all`, or a list such as \
         `10000-20000/UDP,5061/TCP`"
    )]
    Malformed(String),
    #[error(
        "the list exceeds {MAX_PORT_RANGES} separate ranges for one protocol, or {MAX_ITEMS} items; join ranges, or \
         move single ports to spec.ports"
    )]
    TooMany,
}

impl PortRanges {
    /// The protocols that can have ranges.
    pub const PROTOCOLS: [Protocol; 2] = [Protocol::Tcp, Protocol::Udp];

    /// Returns the ranges of `protocol` in ascending order.
    pub fn of(&self, protocol: Protocol) -> impl Iterator<Item = &RangeInclusive<u16>> {
        let ranges = match protocol {
            Protocol::Tcp => Some(&self.tcp),
            Protocol::Udp => Some(&self.udp),
            Protocol::Sctp => None,
        };
        ranges.into_iter().flat_map(RangeInclusiveSet::iter)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tcp.is_empty() && self.udp.is_empty()
    }

    /// Adds the ranges of `other`.
    pub fn merge(&mut self, other: &Self) {
        self.tcp.extend(other.tcp.iter().cloned());
        self.udp.extend(other.udp.iter().cloned());
    }

    /// Adds an item such as `5000-5100/udp`, in lower case. Returns `None` if it is malformed.
    fn add(&mut self, item: &str) -> Option<()> {
        let (ports, sets) = match item.split_once('/') {
            None => (item, vec![&mut self.tcp, &mut self.udp]),
            Some((ports, "tcp")) => (ports, vec![&mut self.tcp]),
            Some((ports, "udp")) => (ports, vec![&mut self.udp]),
            Some(_) => return None,
        };
        let (first, last) =
            if ports == "all" { ("1", "65535") } else { ports.split_once('-').unwrap_or((ports, ports)) };
        let (first, last) = (first.parse().ok()?, last.parse().ok()?);
        (0 < first && first <= last).then(|| sets.into_iter().for_each(|set| set.insert(first..=last)))
    }
}

impl FromStr for PortRanges {
    type Err = PortRangeError;

    fn from_str(text: &str) -> Result<Self, PortRangeError> {
        let (mut ranges, mut items) = (Self::default(), text.split(',').map(str::trim));
        for item in items.by_ref().take(MAX_ITEMS).filter(|item| !item.is_empty()) {
            let malformed = || PortRangeError::Malformed(item.chars().take(MAX_QUOTED_CHARS).collect());
            ranges.add(&item.to_ascii_lowercase()).ok_or_else(malformed)?;
        }
        if items.next().is_some() || ranges.tcp.len().max(ranges.udp.len()) > MAX_PORT_RANGES {
            return Err(PortRangeError::TooMany);
        }
        Ok(ranges)
    }
}

impl fmt::Display for PortRanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut items = Vec::new();
        for protocol in Self::PROTOCOLS {
            items.extend(self.of(protocol).map(|range| match (range.start(), range.end()) {
                (first, last) if first == last => format!("{first}/{protocol}"),
                (first, last) => format!("{first}-{last}/{protocol}"),
            }));
        }
        f.write_str(&items.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_merged_for_each_protocol() {
        for (text, expected) in [
            ("", ""),
            ("ALL", "1-65535/TCP, 1-65535/UDP"),
            ("all/udp, 21/TCP,", "21/TCP, 1-65535/UDP"),
            ("10-20,15-30/UDP,31/UDP,65535/TCP", "10-20/TCP, 65535/TCP, 10-31/UDP"),
        ] {
            assert_eq!(text.parse::<PortRanges>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn one_invalid_item_rejects_whole_list() {
        for item in ["0", "0-5", "9-8", "65536", "1-2-3", "-5", "5/SCTP", "5/", "/UDP", "1:5", "1 2", "true"] {
            assert_eq!(format!("80,{item}").parse::<PortRanges>(), Err(PortRangeError::Malformed(item.into())));
        }
    }

    #[test]
    fn limit_applies_to_merged_ranges() {
        let list =
            |count, step: usize| (1..=count).map(|n: usize| (n * step).to_string()).collect::<Vec<_>>().join(",");
        assert!(list(MAX_PORT_RANGES, 2).parse::<PortRanges>().is_ok() && list(100, 1).parse::<PortRanges>().is_ok());
        assert_eq!(list(MAX_PORT_RANGES + 1, 2).parse::<PortRanges>(), Err(PortRangeError::TooMany));
        assert_eq!(list(MAX_ITEMS + 1, 1).parse::<PortRanges>(), Err(PortRangeError::TooMany));
    }
}
