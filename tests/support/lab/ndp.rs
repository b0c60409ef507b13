//! Sends and captures Neighbor Discovery and MLD packets, to see which node announces an IPv6 address.

use std::{
    net::Ipv6Addr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread::JoinHandle,
    time::Duration,
};

use announcer_core::state::Mac;
use anyhow::Context;
use etherparse::{NetSlice, PacketBuilder, SlicedPacket, TransportSlice};
use pnet::packet::{ip::IpNextHeaderProtocols, util::ipv6_checksum};

use super::{
    Namespace,
    wire::{gather, link, open, own_mac, send_all},
};

/// A received Neighbor Advertisement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Advertisement {
    /// The Ethernet source address.
    pub frame_source: Mac,
    pub source: Ipv6Addr,
    pub hop_limit: u8,
    pub solicited: bool,
    pub overrides: bool,
    pub target: Ipv6Addr,
    /// The target link-layer address option, if present.
    pub mac: Option<Mac>,
}

/// Sends one multicast solicitation for `address` from `requester` and returns the replies received within `window`.
pub fn ndp_answers(requester: &Namespace, address: Ipv6Addr, window: Duration) -> anyhow::Result<Vec<Advertisement>> {
    requester.run(|| {
        let link = link()?;
        let (mut send, mut receive) = open(&link)?;
        let mac = link.mac.context("the interface has no MAC address")?.octets();
        let own = link.ips.iter().find_map(|ip| match ip.ip() {
            std::net::IpAddr::V6(ip) if !ip.is_unicast_link_local() => Some(ip),
            _ => None,
        });
        send.send_to(&solicitation(mac, own.context("the interface has no IPv6 address")?, address)?, None)
            .context("no room to send")??;
        let seen = gather(receive.as_mut(), window, parse)?;
        Ok(seen.into_iter().filter(|answer| answer.solicited && answer.target == address).collect())
    })
}

/// Sends an MLDv1 Multicast-Address-Specific Query for `group` (RFC 2710 section 3), as a querier does when a listener
/// leaves the group.
pub fn query_group(querier: &Namespace, group: Ipv6Addr) -> anyhow::Result<()> {
    let source = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
    // The Maximum Response Delay is 10,000 ms.
    let mut message = [&[130, 0, 0, 0, 0x27, 0x10, 0, 0][..], &group.octets()].concat();
    let sum = ipv6_checksum(&message, 1, &[], &source, &group, IpNextHeaderProtocols::Icmpv6);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    let [.., a, b, c, d] = group.octets();
    let ethernet = [&[0x33, 0x33, a, b, c, d][..], &own_mac(querier)?.0, &[0x86, 0xdd]].concat();
    let ip = [&[0x60, 0, 0, 0, 0, 32, 0, 1][..], &source.octets(), &group.octets()].concat();
    let router_alert = vec![58, 0, 5, 2, 0, 0, 1, 0];
    send_all(querier, std::iter::once([ethernet, ip, router_alert, message].concat()))
}

/// Captures Neighbor Advertisements on an interface in the background.
#[derive(Debug)]
pub struct NdpWatch {
    stop: Arc<AtomicBool>,
    seen: Arc<Mutex<Vec<Advertisement>>>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl NdpWatch {
    /// Starts capturing on `listener`'s interface.
    pub fn start(listener: &Namespace) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let seen = Arc::new(Mutex::new(Vec::new()));
        let (stopped, captured) = (Arc::clone(&stop), Arc::clone(&seen));
        let (ready, opened) = mpsc::channel();
        let thread = listener.spawn(move || {
            let (_send, mut receive) = open(&link()?)?;
            let _ = ready.send(());
            while !stopped.load(Ordering::Relaxed) {
                let new = gather(receive.as_mut(), Duration::from_millis(50), parse)?;
                captured.lock().unwrap_or_else(PoisonError::into_inner).extend(new);
            }
            Ok(())
        });
        // A startup error is returned by `finish`.
        let _ = opened.recv();
        Ok(Self { stop, seen, thread })
    }

    /// Number of advertisements for `target` that have been captured so far.
    #[must_use]
    pub fn count(&self, target: Ipv6Addr) -> usize {
        self.seen.lock().unwrap_or_else(PoisonError::into_inner).iter().filter(|seen| seen.target == target).count()
    }

    /// Stops capturing and returns the advertisements.
    pub fn finish(self) -> anyhow::Result<Vec<Advertisement>> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow::anyhow!("the NDP watch panicked"))??;
        Ok(self.seen.lock().unwrap_or_else(PoisonError::into_inner).clone())
    }
}

/// Builds a Neighbor Solicitation (RFC 4861, section 4.3) addressed to the solicited-node multicast group.
fn solicitation(mac: [u8; 6], own: Ipv6Addr, target: Ipv6Addr) -> anyhow::Result<Vec<u8>> {
    let [.., a, b, c] = target.octets();
    let group = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 1, 0xff00 | u16::from(a), u16::from_be_bytes([b, c]));
    let builder = PacketBuilder::ethernet2(mac, [0x33, 0x33, 0xff, a, b, c])
        .ipv6(own.octets(), group.octets(), 255)
        .icmpv6_raw(135, 0, [0; 4]);
    let body = [&target.octets()[..], &[1, 1], &mac].concat();
    let mut frame = Vec::with_capacity(builder.size(body.len()));
    builder.write(&mut frame, &body)?;
    Ok(frame)
}

fn parse(frame: &[u8]) -> Option<Advertisement> {
    let packet = SlicedPacket::from_ethernet(frame).ok()?;
    let (Some(NetSlice::Ipv6(ip)), Some(TransportSlice::Icmpv6(icmp))) = (packet.net, packet.transport) else {
        return None;
    };
    let message = icmp.slice();
    // Ignore frames with a wrong checksum, as a host would.
    let sums = icmp.is_checksum_valid(ip.header().source(), ip.header().destination());
    if message.first() != Some(&136) || message.len() < 24 || !sums {
        return None;
    }
    let option = message.get(24..32).filter(|option| option[..2] == [2, 1]);
    let target: [u8; 16] = message[8..24].try_into().ok()?;
    Some(Advertisement {
        frame_source: Mac(frame.get(6..12)?.try_into().ok()?),
        source: ip.header().source_addr(),
        hop_limit: ip.header().hop_limit(),
        solicited: message[4] & 0x40 != 0,
        overrides: message[4] & 0x20 != 0,
        target: target.into(),
        mac: option.and_then(|option| Some(Mac(option[2..].try_into().ok()?))),
    })
}
