//! What is on the wire: who answers ARP, what a machine's counters say.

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

/// An ARP frame that somebody sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ArpSeen {
    /// The frame's source.
    pub frame_source: Mac,
    pub sender_mac: Mac,
    pub sender: Ipv4Addr,
    pub target: Ipv4Addr,
    pub request: bool,
}

/// Asks `asker`'s link once who has `address` and gathers every answer that comes within `window`.
pub fn arp_answers(asker: &Namespace, address: Ipv4Addr, window: Duration) -> anyhow::Result<Vec<ArpSeen>> {
    asker.run(|| {
        let link = link()?;
        let (mut send, mut receive) = open(&link)?;
        let (own, frame) = request(&link, address)?;
        send.send_to(&frame, None).context("no room to send")??;
        let seen = gather(receive.as_mut(), window, parse)?;
        Ok(seen.into_iter().filter(|a| !a.request && a.sender == address && a.target == own).collect())
    })
}

/// Says once, from `host`'s link, that it has `address` (RFC 5227, an ARP Announcement).
pub fn announce(host: &Namespace, address: Ipv4Addr) -> anyhow::Result<()> {
    host.run(|| {
        let link = link()?;
        let (mut send, _receive) = open(&link)?;
        let frame = asks(link.mac.context("the link has no MAC")?, address, address)?;
        Ok(send.send_to(&frame, None).context("no room to send")??)
    })
}

/// Sends these frames from `host`'s link as they are.
pub fn send_all(host: &Namespace, frames: impl Iterator<Item = Vec<u8>> + Send) -> anyhow::Result<()> {
    host.run(|| {
        let (mut send, _receive) = open(&link()?)?;
        for frame in frames {
            send.send_to(&frame, None).context("no room to send")??;
        }
        Ok(())
    })
}

/// The MAC of a machine's link to the LAN.
pub fn own_mac(machine: &Namespace) -> anyhow::Result<Mac> {
    machine.run(|| Ok(Mac(link()?.mac.context("the link has no MAC")?.octets())))
}

/// Gathers the payloads of `count` datagrams of agents to `address` and `port` that reach `listener`. Programs' messages come to the same port.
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

/// Gathers what `pick` makes of `count` frames that pass `listener`'s link.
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

/// Gathers the ARP frames that reach a link, in the background.
#[derive(Debug)]
pub struct ArpWatch {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<anyhow::Result<Vec<ArpSeen>>>,
}

impl ArpWatch {
    /// Begins to listen on `listener`'s link; what that machine itself sends is left out.
    pub fn start(listener: &Namespace) -> anyhow::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let (ready, opened) = mpsc::channel();
        let thread = listener.spawn(move || {
            let link = link()?;
            let (_send, mut receive) = open(&link)?;
            let _ = ready.send(());
            let own = link.mac.context("the link has no MAC")?.octets();
            let mut seen = Vec::new();
            while !stopped.load(Ordering::Relaxed) {
                seen.extend(gather(receive.as_mut(), Duration::from_millis(50), parse)?);
            }
            seen.retain(|a| a.frame_source.0 != own);
            Ok(seen)
        });
        // An error on the way shows when the watch is finished.
        let _ = opened.recv();
        Ok(Self { stop, thread })
    }

    /// What was seen.
    pub fn finish(self) -> anyhow::Result<Vec<ArpSeen>> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().map_err(|_| anyhow::anyhow!("the ARP watch panicked"))?
    }
}

pub(super) fn link() -> anyhow::Result<NetworkInterface> {
    datalink::interfaces().into_iter().find(|l| l.name == "eth0").context("there is no eth0 here")
}

/// The two ends of a packet socket.
pub(super) type Ends = (Box<dyn DataLinkSender>, Box<dyn DataLinkReceiver>);

pub(super) fn open(link: &NetworkInterface) -> anyhow::Result<Ends> {
    open_with(link, Duration::from_millis(20))
}

/// `patience`: how long reading waits for a frame.
pub(super) fn open_with(link: &NetworkInterface, patience: Duration) -> anyhow::Result<Ends> {
    let config = Config { read_timeout: Some(patience), ..Config::default() };
    match datalink::channel(link, config).context("opening a packet socket")? {
        Channel::Ethernet(send, receive) => Ok((send, receive)),
        _ => bail!("the link is no Ethernet"),
    }
}

/// The link's own address, and the frame by which it asks who has `address`.
pub(super) fn request(link: &NetworkInterface, address: Ipv4Addr) -> anyhow::Result<(Ipv4Addr, Vec<u8>)> {
    let own = link.ips.iter().find_map(|ip| match ip.ip() {
        std::net::IpAddr::V4(ip) => Some(ip),
        std::net::IpAddr::V6(_) => None,
    });
    let (mac, own) = (link.mac.context("the link has no MAC")?, own.context("the link has no IPv4 address")?);
    Ok((own, asks(mac, own, address)?))
}

/// The frame by which a host that has `own` asks who has `address`.
fn asks(mac: MacAddr, own: Ipv4Addr, address: Ipv4Addr) -> anyhow::Result<Vec<u8>> {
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

/// What `parse` makes of the frames that arrive within `window`.
pub(super) fn gather<T>(
    receive: &mut dyn DataLinkReceiver,
    window: Duration,
    parse: fn(&[u8]) -> Option<T>,
) -> anyhow::Result<Vec<T>> {
    let end = Instant::now() + window;
    let mut seen = Vec::new();
    while Instant::now() < end {
        match receive.next() {
            Ok(frame) => seen.extend(parse(frame)),
            Err(error) if error.kind() == ErrorKind::TimedOut => {}
            Err(error) => return Err(error).context("reading from the link"),
        }
    }
    Ok(seen)
}

pub(super) fn parse(frame: &[u8]) -> Option<ArpSeen> {
    let ethernet = EthernetPacket::new(frame)?;
    if ethernet.get_ethertype() != EtherTypes::Arp {
        return None;
    }
    let arp = ArpPacket::new(ethernet.payload())?;
    Some(ArpSeen {
        frame_source: Mac(ethernet.get_source().octets()),
        sender_mac: Mac(arp.get_sender_hw_addr().octets()),
        sender: arp.get_sender_proto_addr(),
        target: arp.get_target_proto_addr(),
        request: arp.get_operation() == ArpOperations::Request,
    })
}

/// Counters of /proc/net/snmp and /proc/net/netstat in the namespace, named like `Tcp.InCsumErrors`, and of /proc/net/snmp6,
/// named like `Udp6InErrors`.
pub fn counters(namespace: &Namespace) -> anyhow::Result<BTreeMap<String, u64>> {
    let (text, v6) = namespace.run(|| -> std::io::Result<_> {
        // /proc/net is a link to self, which is the process: the thread's own view is beside it.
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

/// Packets that arrived with a wrong checksum, all protocols together.
pub fn checksum_errors(namespace: &Namespace) -> anyhow::Result<u64> {
    let counters = counters(namespace)?;
    Ok(counters.iter().filter(|(name, _)| name.ends_with("CsumErrors")).map(|(_, value)| value).sum())
}
