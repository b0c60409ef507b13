//! Detects a session that another BGP speaker on this node, such as Cilium or MetalLB, has with one of our peers.
//!
//! A router accepts one session for each source IP. A second connection is rejected (RFC 4271 section 6.8), or, with
//! graceful restart, replaces the first (RFC 4724 section 4.2), so two speakers would keep resetting each other. The
//! kernel's socket table shows when the other speaker has stopped, on each node and without the API server.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    path::Path,
};

/// The port on which a speaker accepts connections (RFC 4271 section 8.2.1).
const BGP_PORT: u16 = 179;
/// The value of the `st` column in /proc/net/tcp for `TCP_ESTABLISHED`.
const ESTABLISHED: &str = "01";

/// An established TCP connection in this network namespace.
#[derive(Debug, PartialEq, Eq)]
struct Connection {
    local: SocketAddr,
    remote: SocketAddr,
    inode: u64,
}

/// Looks for a BGP connection between `source` and `peer` that belongs to another process, and returns its local
/// address.
///
/// Either side may have opened the connection. If `source` is `None`, the kernel's default source IP for `peer` is
/// used. The call blocks while it reads the socket table.
///
/// # Errors
/// Fails if there is no route to `peer`, or if /proc cannot be read.
pub(super) fn find(source: Option<IpAddr>, peer: SocketAddr) -> io::Result<Option<SocketAddr>> {
    let source = source.map_or_else(|| default_source(peer), Ok)?;
    // IPv4 connections of dual-stack sockets are in tcp6, which is absent if IPv6 is disabled.
    let table = fs::read_to_string("/proc/net/tcp")? + &fs::read_to_string("/proc/net/tcp6").unwrap_or_default();
    let mut sessions = table.lines().filter_map(Connection::parse).filter(|one| one.is_session(source, peer));
    // The table omits the interface, so our own session with the same link-local peer on another VLAN matches too.
    Ok(sessions.find(|one| !is_own_socket(one.inode)).map(|one| one.local))
}

/// Returns the source IP that the kernel selects for `peer`. Connects a UDP socket to find it, which sends no packets.
fn default_source(peer: SocketAddr) -> io::Result<IpAddr> {
    let any: IpAddr = if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(peer)?;
    Ok(socket.local_addr()?.ip())
}

fn is_own_socket(inode: u64) -> bool {
    let target = format!("socket:[{inode}]");
    let mut descriptors = fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    descriptors.any(|entry| fs::read_link(entry.path()).is_ok_and(|link| link == Path::new(&target)))
}

impl Connection {
    /// Parses a line of /proc/net/tcp or tcp6 (Documentation/networking/proc_net_tcp.rst). Returns `None` for the
    /// header line and for sockets that are not established.
    fn parse(line: &str) -> Option<Self> {
        let columns: Vec<&str> = line.split_whitespace().collect();
        let [_, local, remote, ESTABLISHED, _, _, _, _, _, inode, ..] = columns[..] else { return None };
        Some(Self { local: parse_address(local)?, remote: parse_address(remote)?, inode: inode.parse().ok()? })
    }

    fn is_session(&self, source: IpAddr, peer: SocketAddr) -> bool {
        (self.local.ip(), self.remote.ip()) == (source, peer.ip())
            && (self.remote.port() == peer.port() || self.local.port() == BGP_PORT)
    }
}

/// Parses an `address:port` field of /proc/net/tcp. The kernel prints the address as 32-bit hexadecimal words in host
/// byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at: usize| Some(u32::from_str_radix(ip.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..ip.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ip = match <[u8; 4]>::try_from(bytes.as_slice()) {
        Ok(v4) => IpAddr::from(v4),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use std::{
        net::{TcpListener, TcpStream},
        os::fd::OwnedFd,
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn other_bgp_speaker_is_detected_only_if_it_uses_same_source_ip() {
        let router = TcpListener::bind("127.0.0.1:0").unwrap();
        let peer = router.local_addr().unwrap();
        let stream = TcpStream::connect(peer).unwrap();
        let local = stream.local_addr().unwrap();
        assert_eq!(find(None, peer).unwrap(), None, "the connection is our own");

        // `cat` holds the connection until its input is closed.
        let mut speaker = Command::new("cat").stdin(Stdio::piped()).stdout(OwnedFd::from(stream)).spawn().unwrap();
        assert_eq!(find(None, peer).unwrap(), Some(local));
        assert_eq!(find(Some([127, 0, 0, 2].into()), peer).unwrap(), None);
        speaker.wait().unwrap();
        assert_eq!(find(None, peer).unwrap(), None);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn inbound_bgp_session_on_dual_stack_socket_is_detected() {
        let line =
            "0: 0000000000000000FFFF0000010200C0:00B3 0000000000000000FFFF0000FE0200C0:9C40 01 0:0 0:0 0 0 0 77 1";
        let connection = Connection::parse(line).unwrap();
        let source = [192, 0, 2, 1].into();
        assert!(connection.is_session(source, ([192, 0, 2, 254], BGP_PORT).into()));
        assert!(!connection.is_session(source, ([192, 0, 2, 253], BGP_PORT).into()));
    }
}
