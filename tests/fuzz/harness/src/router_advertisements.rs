//! Router Advertisements: parses a sequence of them, and updates the discovered prefixes and routers.
//!
//! Each record is an ICMPv6 message. The low four bits of its tag select the router, and the others
//! determine how much time passes before it.

#[path = "../../../../announcer/src/links/router_advertisements/wire.rs"]
mod wire;

use std::{net::Ipv6Addr, time::Duration};

use announcer_core::state::{prefixes::DiscoveredPrefixes, routers::DiscoveredRouters};

use crate::{Target, cluster, records};

pub const TARGET: Target = Target { name: "router_advertisements", run, seeds };

const INTERFACE: u32 = 2;
/// Maximum number of prefixes that hosts on the LAN may add to a node's report, for each interface.
const MAX_PREFIXES: usize = 16;

fn run(input: &[u8]) -> bool {
    let (mut prefixes, mut routers, mut elapsed) = (DiscoveredPrefixes::default(), DiscoveredRouters::default(), 0);
    for (tag, message) in records::read(input) {
        elapsed += u32::from(tag >> 4).pow(5);
        let Some(advertisement) = wire::parse(message) else { continue };
        let router = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, u16::from(tag & 15) + 1);
        prefixes.on_advertisement(INTERFACE, router, &advertisement.prefixes, cluster::UNIX_TIME + i64::from(elapsed));
        routers.on_advertisement(INTERFACE, router, advertisement.lifetime, Duration::from_secs(elapsed.into()));
        let known = prefixes.by_link().remove(&INTERFACE).unwrap_or_default();
        assert!(known.len() <= MAX_PREFIXES, "{known:?}");
        for prefix in known {
            let address = prefix.net.addr();
            assert!(!address.is_multicast() && !address.is_unicast_link_local(), "{prefix:?}");
            assert_eq!(prefix.net, prefix.net.trunc());
        }
    }
    !routers.by_link().is_empty() && prefixes.by_link().values().any(|known| !known.is_empty())
}

fn seeds() -> Vec<Vec<u8>> {
    let advertisement = |subnet: u8| {
        let header = [wire::ROUTER_ADVERTISEMENT, 0, 0, 0, 64, 0, 7, 8, 0, 0, 0, 0, 0, 0, 0, 0];
        let source = [1, 1, 2, 0, 0, 0, 0, 1];
        let prefix = [3, 4, 64, 0xc0, 0, 0, 0x0e, 0x10, 0, 0, 0x07, 0x08, 0, 0, 0, 0];
        let address = [0x20, 0x01, 0x0d, 0xb8, 0, subnet, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        [&header[..], &source, &prefix, &address].concat()
    };
    let sequence = [(0, 1), (0x30, 1), (0x31, 2), (0x30, 3), (0x30, 3)];
    let sequence = sequence.map(|(tag, subnet)| records::write(tag, &advertisement(subnet)));
    vec![sequence[..2].concat(), sequence.concat()]
}
