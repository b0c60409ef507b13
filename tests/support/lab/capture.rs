//! Records the LAN's frames, so that one occurrence of a wrong TCP reset is enough to explain it.
//!
//! The recording has the headers of every frame that enters or leaves a switch port, except the API server's traffic.
//! Whether a reset is wrong is known only when the case ends, which can be minutes later. The recording therefore keeps
//! the seconds before every reset, in addition to the newest seconds. If the case fails, the runner saves it as a
//! pcapng file, with one interface for each port.

use std::{
    collections::{BTreeMap, VecDeque},
    fs::File,
    io::{BufWriter, IoSliceMut},
    os::fd::AsRawFd,
    path::Path,
    sync::{Mutex, MutexGuard, PoisonError, mpsc},
    thread::JoinHandle,
    time::Duration,
};

use announcer_ebpf::packet::{ethernet, ip, ipv4, ipv6, transport};
use anyhow::Context;
use nix::sys::{
    socket::{ControlMessageOwned, LinkAddr, MsgFlags, recvmsg, setsockopt, sockopt},
    time::TimeSpec,
};
use pcap_file::{
    DataLink,
    pcapng::{
        PcapNgBlock, PcapNgWriter,
        blocks::{
            enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption},
            interface_description::{InterfaceDescriptionBlock, InterfaceDescriptionOption},
        },
    },
};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::{API_SERVER, Namespace};

/// How long before a reset, a call of [`keep_recent`] or the end of the case frames are kept.
const HISTORY_DURATION: Duration = Duration::from_secs(5);
/// Maximum number of frames in each part of the [`Recording`]. Beyond it, the oldest are discarded.
const MAX_FRAMES: usize = 250_000;
/// Number of bytes that are kept of each frame: enough for a TCP header in an IPv6 tunnel.
const SNAP_LEN: usize = 128;
/// Interval at which the socket is read. Waking up for each frame would slow the cases down.
const READ_INTERVAL: Duration = Duration::from_millis(100);
/// Size of the socket's receive buffer in bytes. It also limits the CPU time that a flood can cost.
const RECEIVE_BUFFER: usize = 4 << 20;

/// The frames of all labs of this process. It outlives them, because a failing case drops its lab before the runner
/// learns of the failure.
static RECORDING: Mutex<Recording> = Mutex::new(Recording::new());

/// A running capture on all interfaces of the LAN's namespace. Dropping it ends the capture.
#[derive(Debug)]
pub(super) struct Capture {
    /// Dropping the sender stops the thread.
    running: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

impl Capture {
    pub(super) fn start(lan: &Namespace) -> anyhow::Result<Self> {
        let socket = lan.run(open_socket).context("opening a packet socket for the LAN's capture")?;
        let (stop, stopped) = mpsc::channel();
        let thread = lan.spawn(move || {
            let mut reader = Reader { socket, ports: BTreeMap::new(), lost: 0 };
            loop {
                let is_stopped = stopped.recv_timeout(READ_INTERVAL) != Err(mpsc::RecvTimeoutError::Timeout);
                reader.read_queued();
                if is_stopped {
                    return;
                }
            }
        });
        Ok(Self { running: Some((stop, thread)) })
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// Keeps the frames of the last seconds until the case ends, as a reset does.
pub fn keep_recent() {
    recording().keep_recent();
}

/// Discards the frames of earlier cases, except those of the last seconds.
pub fn forget_earlier_cases() {
    recording().kept.clear();
}

/// Writes the recording to `path`, unless it is empty. Returns the number of frames. A capture that is still running
/// may not have read the frames of the last 100 ms.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save(path: &Path) -> anyhow::Result<usize> {
    let recording = recording();
    if recording.len() > 0 {
        write_pcapng(recording.frames(), path).with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(recording.len())
}

fn recording() -> MutexGuard<'static, Recording> {
    RECORDING.lock().unwrap_or_else(PoisonError::into_inner)
}

#[derive(Debug)]
struct Frame {
    /// The kernel's timestamp, as time since the Unix epoch.
    time: Duration,
    /// The name of the switch port, which is that of the machine behind it.
    port: String,
    /// Whether the frame leaves the switch through the port.
    is_outgoing: bool,
    /// The first [`SNAP_LEN`] bytes.
    data: Vec<u8>,
    /// The length on the wire in bytes.
    len: usize,
    /// Number of frames that the socket has dropped since the previous one.
    lost_before: u32,
}

impl Frame {
    fn is_reset(&self) -> bool {
        self.tcp_flags().is_some_and(|flags| flags & transport::RST != 0)
    }

    /// Returns the flags of a TCP segment without encapsulation or IPv6 extension headers. A full parser would cost
    /// more than the rest of the capture.
    fn tcp_flags(&self) -> Option<u8> {
        let (header, packet) = self.data.split_at_checked(ethernet::LEN)?;
        let (protocol, header_len) = match u16::from_ne_bytes(*header.last_chunk()?) {
            ethernet::IPV4 => (*packet.get(ipv4::PROTOCOL.offset)?, usize::from(packet[0] & 0x0f) * 4),
            ethernet::IPV6 => (*packet.get(ipv6::NEXT_HEADER.offset)?, ipv6::LEN),
            _ => return None,
        };
        if protocol != ip::TCP {
            return None;
        }
        packet.get(header_len + transport::TCP_FLAGS.offset).copied()
    }
}

#[derive(Debug)]
struct Recording {
    /// The frames of the [`HISTORY_DURATION`] up to each reset, and up to each call of [`keep_recent`].
    kept: VecDeque<Frame>,
    /// The later frames that are at most [`HISTORY_DURATION`] older than the newest.
    recent: VecDeque<Frame>,
}

impl Recording {
    const fn new() -> Self {
        Self { kept: VecDeque::new(), recent: VecDeque::new() }
    }

    fn push(&mut self, frame: Frame) {
        while self.recent.front().is_some_and(|oldest| oldest.time + HISTORY_DURATION < frame.time) {
            self.recent.pop_front();
        }
        let is_reset = frame.is_reset();
        self.recent.push_back(frame);
        if is_reset {
            self.keep_recent();
        }
        for frames in [&mut self.kept, &mut self.recent] {
            frames.drain(..frames.len().saturating_sub(MAX_FRAMES));
        }
    }

    fn keep_recent(&mut self) {
        self.kept.extend(self.recent.drain(..));
    }

    fn len(&self) -> usize {
        self.kept.len() + self.recent.len()
    }

    fn frames(&self) -> impl Iterator<Item = &Frame> {
        self.kept.iter().chain(&self.recent)
    }
}

/// Reads the packet socket. It must run in the LAN's namespace, in which it looks up the ports' names.
struct Reader {
    socket: Socket,
    /// The port names by interface index. A port may be deleted before all of its frames have been read.
    ports: BTreeMap<usize, String>,
    /// Number of frames that the socket had dropped before the last one that was read.
    lost: u32,
}

impl Reader {
    /// Moves the queued frames to the recording. A flood cannot keep this function from returning.
    fn read_queued(&mut self) {
        /// The kernel charges at least this many bytes for each queued frame.
        const MIN_CHARGE: usize = 512;
        let frames: Vec<Frame> = std::iter::from_fn(|| self.read()).take(2 * RECEIVE_BUFFER / MIN_CHARGE).collect();
        let mut recording = recording();
        frames.into_iter().for_each(|frame| recording.push(frame));
    }

    fn read(&mut self) -> Option<Frame> {
        let mut data = [0; SNAP_LEN];
        let mut buffers = [IoSliceMut::new(&mut data)];
        let mut control = nix::cmsg_space!(TimeSpec, u32);
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_TRUNC;
        let message = recvmsg::<LinkAddr>(self.socket.as_raw_fd(), &mut buffers, Some(&mut control), flags).ok()?;
        let (address, len) = (message.address?, message.bytes);
        let mut time = Duration::ZERO;
        let lost_earlier = self.lost;
        for control in message.cmsgs().ok()? {
            match control {
                ControlMessageOwned::ScmTimestampns(stamp) => time = stamp.into(),
                ControlMessageOwned::RxqOvfl(lost) => self.lost = lost,
                _ => {}
            }
        }
        Some(Frame {
            time,
            port: self.ports.entry(address.ifindex()).or_insert_with_key(|index| port_name(*index)).clone(),
            is_outgoing: address.pkttype() == libc::PACKET_OUTGOING,
            data: data[..len.min(SNAP_LEN)].to_vec(),
            len,
            lost_before: self.lost.wrapping_sub(lost_earlier),
        })
    }
}

fn port_name(index: usize) -> String {
    match nix::net::if_::if_indextoname(index as u32) {
        Ok(name) if !name.is_empty() => name.to_string_lossy().into_owned(),
        _ => format!("deleted-{index}"),
    }
}

fn open_socket() -> anyhow::Result<Socket> {
    let all_protocols = Protocol::from(i32::from((libc::ETH_P_ALL as u16).to_be()));
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(all_protocols))?;
    socket.attach_filter(&without_control_plane())?;
    setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER)?;
    setsockopt(&socket, sockopt::ReceiveTimestampns, &true)?;
    setsockopt(&socket, sockopt::RxqOvfl, &1)?;
    Ok(socket)
}

/// Returns a classic BPF filter that rejects frames on the loopback interface, and IPv4 packets of the API server.
fn without_control_plane() -> [SockFilter; 10] {
    const LOAD_WORD: u16 = (libc::BPF_LD | libc::BPF_W | libc::BPF_ABS) as u16;
    const LOAD_HALF: u16 = (libc::BPF_LD | libc::BPF_H | libc::BPF_ABS) as u16;
    const IF_EQUAL: u16 = (libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K) as u16;
    const RETURN: u16 = (libc::BPF_RET | libc::BPF_K) as u16;
    // Offsets for the load instructions.
    const INTERFACE: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX) as u32;
    const ETHER_TYPE: u32 = 12;
    const IPV4_SOURCE: u32 = 26;
    const IPV4_DESTINATION: u32 = 30;
    const LOOPBACK: u32 = 1;
    // A jump has the number of instructions to skip if its condition is true, and if it is false.
    [
        SockFilter::new(LOAD_WORD, 0, 0, INTERFACE),
        SockFilter::new(IF_EQUAL, 7, 0, LOOPBACK),
        SockFilter::new(LOAD_HALF, 0, 0, ETHER_TYPE),
        SockFilter::new(IF_EQUAL, 0, 4, libc::ETH_P_IP as u32),
        SockFilter::new(LOAD_WORD, 0, 0, IPV4_SOURCE),
        SockFilter::new(IF_EQUAL, 3, 0, API_SERVER.to_bits()),
        SockFilter::new(LOAD_WORD, 0, 0, IPV4_DESTINATION),
        SockFilter::new(IF_EQUAL, 1, 0, API_SERVER.to_bits()),
        SockFilter::new(RETURN, 0, 0, u32::MAX),
        SockFilter::new(RETURN, 0, 0, 0),
    ]
}

fn write_pcapng<'f>(frames: impl Iterator<Item = &'f Frame>, path: &Path) -> anyhow::Result<()> {
    /// The directions in the option `epb_flags` (draft-ietf-opsawg-pcapng, section 4.3.1).
    const INBOUND: u32 = 1;
    const OUTBOUND: u32 = 2;
    let mut writer = PcapNgWriter::new(BufWriter::new(File::create(path)?))?;
    let mut interfaces: BTreeMap<&str, u32> = BTreeMap::new();
    for frame in frames {
        if !interfaces.contains_key(frame.port.as_str()) {
            let options = vec![InterfaceDescriptionOption::IfName(frame.port.as_str().into())];
            let block = InterfaceDescriptionBlock { linktype: DataLink::ETHERNET, snaplen: SNAP_LEN as u32, options };
            writer.write_block(&block.into_block())?;
            interfaces.insert(&frame.port, interfaces.len().try_into()?);
        }
        let mut options = vec![EnhancedPacketOption::Flags(if frame.is_outgoing { OUTBOUND } else { INBOUND })];
        if frame.lost_before > 0 {
            options.push(EnhancedPacketOption::DropCount(frame.lost_before.into()));
        }
        let block = EnhancedPacketBlock {
            interface_id: interfaces[frame.port.as_str()],
            timestamp: frame.time,
            original_len: frame.len.try_into()?,
            data: frame.data.as_slice().into(),
            options,
        };
        writer.write_block(&block.into_block())?;
    }
    writer.into_inner().into_inner()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use etherparse::PacketBuilder;

    use super::*;

    fn segment(second: u64, is_reset: bool) -> Frame {
        let tcp = PacketBuilder::ethernet2([2; 6], [4; 6]).ipv4([10, 0, 0, 1], [10, 0, 0, 2], 64).tcp(80, 4_000, 1, 0);
        let mut data = Vec::new();
        if is_reset { tcp.rst() } else { tcp }.write(&mut data, &[]).unwrap();
        let time = Duration::from_secs(second);
        Frame { time, port: "n1".to_owned(), is_outgoing: false, len: data.len(), data, lost_before: 0 }
    }

    #[test]
    fn recording_keeps_seconds_before_each_reset_and_newest_seconds() {
        let mut recording = Recording::new();
        for second in 0..=60 {
            recording.push(segment(second, second == 20));
        }
        let kept: Vec<u64> = recording.frames().map(|frame| frame.time.as_secs()).collect();
        assert_eq!(kept, [15, 16, 17, 18, 19, 20, 55, 56, 57, 58, 59, 60]);
    }
}
