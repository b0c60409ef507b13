//! Sends and captures raw frames, and reads a machine's network counters.

use std::{
    collections::BTreeMap,
    io::ErrorKind,
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use announcer_core::state::Mac;
use announcer_ebpf::handover::wire::TUNNEL_MARK;
use anyhow::{Context, bail};
use pnet::{
    datalink::{self, Channel, Config, DataLinkReceiver, DataLinkSender, MacAddr, NetworkInterface},
    packet::{
        Packet,
        arp::{ArpHardwareTypes, ArpOperations, ArpPacket, MutableArpPacket},
        ethernet::{EtherTypes, EthernetPacket, MutableEthernetPacket},
        ip::IpNextHeaderProtocols,
        ipv4::Ipv4Packet,
        udp::UdpPacket,
    },
};

use super::Namespace;

/// Maximum time for which a read from a packet socket blocks.
const READ_TIMEOUT: Duration = Duration::from_millis(20);

/// A captured ARP frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedArp {
    /// The Ethernet source address.
    pub frame_source: Mac,
    pub sender_mac: Mac,
    pub sender: Ipv4Addr,
    pub target: Ipv4Addr,
    pub request: bool,
}

/// Sends one ARP request for `address` from `requester` and returns the replies received within `window`.
pub fn arp_answers(requester: &Namespace, address: Ipv4Addr, window: Duration) -> anyhow::Result<Vec<ObservedArp>> {
    requester.run(|| {
        let link = link()?;
        let (mut send, mut receive) = open(&link)?;
        let (own, frame) = request(&link, address)?;
        send.send_to(&frame, None).context("no room to send")??;
        let seen = gather(receive.as_mut(), window, parse)?;
        Ok(seen.into_iter().filter(|a| !a.request && a.sender == address && a.target == own).collect())
    })
}

/// Sends one ARP Announcement (RFC 5227) for `address` from `host`.
pub fn announce(host: &Namespace, address: Ipv4Addr) -> anyhow::Result<()> {
    host.run(|| {
        let link = link()?;
        let (mut send, _receive) = open(&link)?;
        let frame = arp_request(link.mac.context("the interface has no MAC address")?, address, address)?;
        Ok(send.send_to(&frame, None).context("no room to send")??)
    })
}

/// Announces `address` from `host`, and answers each ARP request for it, even an announcement, as Cilium does. Returns
/// the number of requests once there has been none for `quiet`, or as soon as there have been more than `max`.
pub fn answer_arp(host: &Namespace, address: Ipv4Addr, quiet: Duration, max: usize) -> anyhow::Result<usize> {
    host.run(|| {
        let link = link()?;
        let (mut send, mut receive) = open(&link)?;
        let own = link.mac.context("the interface has no MAC address")?;
        send.send_to(&arp_request(own, address, address)?, None).context("no room to send")??;
        let (mut answered, mut last) = (0, Instant::now());
        while last.elapsed() < quiet && answered <= max {
            let seen = gather(receive.as_mut(), READ_TIMEOUT, parse)?;
            for request in seen.iter().filter(|one| one.request && one.target == address) {
                let mut reply = arp_request(own, address, request.sender)?;
                reply[..6].copy_from_slice(&request.sender_mac.0);
                let mut arp = MutableArpPacket::new(&mut reply[14..]).context("a short frame")?;
                arp.set_operation(ArpOperations::Reply);
                arp.set_target_hw_addr(request.sender_mac.0.into());
                send.send_to(&reply, None).context("no room to send")??;
                (answered, last) = (answered + 1, Instant::now());
            }
        }
        Ok(answered)
    })
}

/// Sends raw frames from `host`'s interface.
pub fn send_all(host: &Namespace, frames: impl Iterator<Item = Vec<u8>> + Send) -> anyhow::Result<()> {
    host.run(|| {
        let (mut send, _receive) = open(&link()?)?;
        for frame in frames {
            send.send_to(&frame, None).context("no room to send")??;
        }
        Ok(())
    })
}

/// Returns the MAC address of a machine's LAN interface.
pub fn own_mac(machine: &Namespace) -> anyhow::Result<Mac> {
    machine.run(|| Ok(Mac(link()?.mac.context("the interface has no MAC address")?.octets())))
}

/// Captures the payloads of `count` peer protocol datagrams to `address` and `port`. Tunnel packets to that port are
/// skipped.
pub fn datagrams(
    listener: &Namespace,
    address: Ipv4Addr,
    port: u16,
    count: usize,
    limit: Duration,
) -> anyhow::Result<Vec<Vec<u8>>> {
    record(listener, count, limit, |frame| payload(frame, address, port))
        .with_context(|| format!("datagrams to {address}:{port}"))
}

/// Captures frames on the interface of `listener`, and passes each frame to the closure `pick`. Stops when `pick` has
/// returned bytes for `count` frames, and returns those bytes.
pub fn record(
    listener: &Namespace,
    count: usize,
    limit: Duration,
    pick: impl Fn(&[u8]) -> Option<Vec<u8>> + Sync,
) -> anyhow::Result<Vec<Vec<u8>>> {
    listener.run(|| {
        let (_send, mut receive) = open(&link()?)?;
        let (mut seen, deadline) = (Vec::new(), Instant::now() + limit);
        while seen.len() < count {
            if Instant::now() > deadline {
                bail!("{} of {count} came within {limit:?}", seen.len());
            }
            match receive.next() {
                Ok(frame) => seen.extend(pick(frame)),
                Err(error) if error.kind() == ErrorKind::TimedOut => {}
                Err(error) => return Err(error).context("listening"),
            }
        }
        Ok(seen)
    })
}

fn payload(frame: &[u8], address: Ipv4Addr, port: u16) -> Option<Vec<u8>> {
    let ethernet = EthernetPacket::new(frame).filter(|ethernet| ethernet.get_ethertype() == EtherTypes::Ipv4)?;
    let ip = Ipv4Packet::new(ethernet.payload())?;
    let ours = ip.get_destination() == address && ip.get_next_level_protocol() == IpNextHeaderProtocols::Udp;
    let udp = UdpPacket::new(ip.payload()).filter(|udp| ours && udp.get_destination() == port)?;
    let length = usize::from(udp.get_length()).checked_sub(UdpPacket::minimum_packet_size())?;
    udp.payload().get(..length).filter(|payload| payload.first() != Some(&TUNNEL_MARK)).map(<[u8]>::to_vec)
}

/// Captures ARP frames on an interface in the background.
#[derive(Debug)]
pub struct ArpWatch {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<Vec<ObservedArp>>>,
}

impl ArpWatch {
    /// Starts capturing on `listener`'s interface, ignoring that machine's own frames.
    pub fn start(listener: &Namespace) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let (ready, opened) = mpsc::channel();
        let thread = listener.spawn(move || {
            let link = link()?;
            let (_send, mut receive) = open(&link)?;
            let _ = ready.send(());
            let own = link.mac.context("the interface has no MAC address")?.octets();
            let mut seen = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                seen.extend(gather(receive.as_mut(), Duration::from_millis(50), parse)?);
            }
            seen.retain(|a| a.frame_source.0 != own);
            Ok(seen)
        });
        // A startup error is returned by `finish`.
        let _ = opened.recv();
        Ok(Self { stop, thread })
    }

    /// Stops capturing and returns the frames.
    pub fn finish(self) -> anyhow::Result<Vec<ObservedArp>> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow::anyhow!("the ARP watch panicked"))?
    }
}

pub(super) fn link() -> anyhow::Result<NetworkInterface> {
    datalink::interfaces().into_iter().find(|l| l.name == "eth0").context("interface eth0 not found in this namespace")
}

/// The sending and receiving halves of a packet socket.
pub(super) type Ends = (Box<dyn DataLinkSender>, Box<dyn DataLinkReceiver>);

pub(super) fn open(link: &NetworkInterface) -> anyhow::Result<Ends> {
    open_with(link, READ_TIMEOUT)
}

/// Opens a packet socket with the given read timeout.
pub(super) fn open_with(link: &NetworkInterface, timeout: Duration) -> anyhow::Result<Ends> {
    let config = Config { read_timeout: Some(timeout), ..Config::default() };
    match datalink::channel(link, config).context("opening a packet socket")? {
        Channel::Ethernet(send, receive) => Ok((send, receive)),
        _ => bail!("the interface is not Ethernet"),
    }
}

/// Returns the interface's IPv4 address, and an ARP request for `address` that has the interface as its sender.
pub(super) fn request(link: &NetworkInterface, address: Ipv4Addr) -> anyhow::Result<(Ipv4Addr, Vec<u8>)> {
    let own = link.ips.iter().find_map(|ip| match ip.ip() {
        std::net::IpAddr::V4(ip) => Some(ip),
        std::net::IpAddr::V6(_) => None,
    });
    let (mac, own) =
        (link.mac.context("the interface has no MAC address")?, own.context("the interface has no IPv4 address")?);
    Ok((own, arp_request(mac, own, address)?))
}

/// Builds an ARP request for `address` with sender IP `own`.
fn arp_request(mac: MacAddr, own: Ipv4Addr, address: Ipv4Addr) -> anyhow::Result<Vec<u8>> {
    let mut frame = vec![0; 42];
    let mut ethernet = MutableEthernetPacket::new(&mut frame).context("a short frame")?;
    ethernet.set_destination(MacAddr::broadcast());
    ethernet.set_source(mac);
    ethernet.set_ethertype(EtherTypes::Arp);
    let mut arp = MutableArpPacket::new(&mut frame[14..]).context("a short frame")?;
    arp.set_hardware_type(ArpHardwareTypes::Ethernet);
    arp.set_protocol_type(EtherTypes::Ipv4);
    arp.set_hw_addr_len(6);
    arp.set_proto_addr_len(4);
    arp.set_operation(ArpOperations::Request);
    arp.set_sender_hw_addr(mac);
    arp.set_sender_proto_addr(own);
    arp.set_target_proto_addr(address);
    Ok(frame)
}

/// Returns the frames that arrive within `window` and that `parse` accepts. Time in which the machine does not
/// schedule this thread does not count, so that frames that are already queued are not missed.
pub(super) fn gather<T>(
    receive: &mut dyn DataLinkReceiver,
    window: Duration,
    parse: fn(&[u8]) -> Option<T>,
) -> anyhow::Result<Vec<T>> {
    let (mut left, mut seen) = (window, Vec::new());
    while !left.is_zero() {
        let begun = Instant::now();
        match receive.next() {
            Ok(frame) => seen.extend(parse(frame)),
            Err(error) if error.kind() == ErrorKind::TimedOut => {}
            Err(error) => return Err(error).context("reading from the link"),
        }
        left = left.saturating_sub(begun.elapsed().min(2 * READ_TIMEOUT));
    }
    Ok(seen)
}

pub(super) fn parse(frame: &[u8]) -> Option<ObservedArp> {
    let ethernet = EthernetPacket::new(frame)?;
    if ethernet.get_ethertype() != EtherTypes::Arp {
        return None;
    }
    let arp = ArpPacket::new(ethernet.payload())?;
    Some(ObservedArp {
        frame_source: Mac(ethernet.get_source().octets()),
        sender_mac: Mac(arp.get_sender_hw_addr().octets()),
        sender: arp.get_sender_proto_addr(),
        target: arp.get_target_proto_addr(),
        request: arp.get_operation() == ArpOperations::Request,
    })
}

/// Returns the network counters of the namespace.
///
/// Counters from /proc/net/snmp and /proc/net/netstat have names such as `Tcp.InCsumErrors`. Counters from
/// /proc/net/snmp6 have names such as `Udp6InErrors`.
pub fn counters(namespace: &Namespace) -> anyhow::Result<BTreeMap<String, u64>> {
    let (text, v6) = namespace.run(|| -> std::io::Result<_> {
        // /proc/net shows the process's namespace, so read the thread's instead.
        let read = |name| std::fs::read_to_string(format!("/proc/thread-self/net/{name}"));
        Ok((read("snmp")? + &read("netstat")?, read("snmp6")?))
    })?;
    let lines: Vec<&str> = text.lines().collect();
    let of_v6 = v6.lines().filter_map(|line| line.split_once(char::is_whitespace));
    let mut counters: BTreeMap<String, u64> =
        of_v6.map(|(name, value)| (name.to_owned(), value.trim().parse().unwrap_or(0))).collect();
    for pair in lines.chunks_exact(2) {
        let (Some((group, names)), Some((_, values))) = (pair[0].split_once(':'), pair[1].split_once(':')) else {
            bail!("unexpected lines in the kernel's counters: {pair:?}");
        };
        for (name, value) in names.split_whitespace().zip(values.split_whitespace()) {
            // Some are -1 by definition (Tcp.MaxConn).
            counters.insert(format!("{group}.{name}"), value.parse().unwrap_or(0));
        }
    }
    Ok(counters)
}

/// Returns the number of packets received with an invalid checksum, summed over all protocols.
pub fn checksum_errors(namespace: &Namespace) -> anyhow::Result<u64> {
    let counters = counters(namespace)?;
    Ok(counters.iter().filter(|(name, _)| name.ends_with("CsumErrors")).map(|(_, value)| value).sum())
}
