//! The TCP connection to a BGP peer.

use std::{
    io,
    net::{IpAddr, SocketAddr, SocketAddrV6},
    os::fd::AsRawFd,
    time::Duration,
};

use announcer_core::bgp::SessionSettings;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::sleep,
};
use tracing::debug;

/// The kernel's `struct tcp_md5sig`, from linux/tcp.h.
#[repr(C)]
struct TcpMd5Sig {
    address: libc::sockaddr_storage,
    flags: u8,
    prefix_len: u8,
    key_len: u16,
    ifindex: i32,
    key: [u8; MAX_PASSWORD],
}

/// Maximum length of a TCP MD5 password in bytes (`TCP_MD5SIG_MAXKEYLEN`).
const MAX_PASSWORD: usize = 80;

/// Delay between sending the Router Advertisement and connecting to the peer.
///
/// FRR rejects the connection until its zebra daemon has processed the advertisement and notified bgpd.
const ROUTER_ADVERTISEMENT_DELAY: Duration = Duration::from_millis(250);

/// Returns the peer's socket address, including the scope ID for a link-local address.
pub(super) fn peer(settings: &SessionSettings) -> SocketAddr {
    match settings.address {
        IpAddr::V4(ip) => SocketAddr::new(ip.into(), settings.port),
        IpAddr::V6(ip) => SocketAddrV6::new(ip, settings.port, 0, settings.scope).into(),
    }
}

/// Connects to the peer. `password` enables TCP MD5 signatures (RFC 2385).
pub(super) async fn connect(settings: &SessionSettings, password: Option<&[u8]>) -> io::Result<TcpStream> {
    let to = peer(settings);
    if let SocketAddr::V6(router) = to
        && router.ip().is_unicast_link_local()
    {
        match send_router_advertisement(router) {
            Ok(_) => sleep(ROUTER_ADVERTISEMENT_DELAY).await,
            Err(error) => debug!(%router, %error, "cannot send a Router Advertisement to the link-local peer"),
        }
    }
    let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), Some(Protocol::TCP))?;
    match to {
        SocketAddr::V4(_) => socket.set_ttl_v4(settings.ttl.into())?,
        SocketAddr::V6(_) => socket.set_unicast_hops_v6(settings.ttl.into())?,
    }
    if let Some(password) = password {
        sign(&socket, to, password)?;
    }
    if let Some(source) = settings.source {
        socket.bind(&SocketAddr::new(source, 0).into())?;
    }
    let stream = TcpSocket::from_std_stream(socket.into()).connect(to).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Sends a unicast Router Advertisement so that the peer learns this node's link-local address.
///
/// With unnumbered BGP (`neighbor eth1 interface …`), FRR accepts a session only from that address and derives the IPv4
/// next hop from it. The router lifetime is 0, so the node does not become a default router (RFC 4861 section 4.2).
fn send_router_advertisement(mut router: SocketAddrV6) -> io::Result<usize> {
    const ADVERTISEMENT: [u8; 16] = [134, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    // Receivers drop NDP packets with a lower hop limit, since they may be from off-link.
    const HOP_LIMIT: u32 = 255;
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    socket.set_unicast_hops_v6(HOP_LIMIT)?;
    // On a raw socket the port field is a protocol number. The kernel computes the checksum.
    router.set_port(0);
    socket.send_to(&ADVERTISEMENT, &router.into())
}

/// Enables TCP MD5 signatures: the kernel signs outgoing segments and drops unsigned ones from the peer.
fn sign(socket: &Socket, to: SocketAddr, password: &[u8]) -> io::Result<()> {
    if password.is_empty() || password.len() > MAX_PASSWORD {
        return Err(io::Error::other(format!("the TCP MD5 password must be 1 to {MAX_PASSWORD} bytes long")));
    }
    let to = socket2::SockAddr::from(to);
    let mut key = [0; MAX_PASSWORD];
    key[..password.len()].copy_from_slice(password);
    // SAFETY: all zeros is a valid `sockaddr_storage`.
    let mut address: libc::sockaddr_storage = unsafe { std::mem::zeroed() };
    // SAFETY: both pointers are valid for `to.len()` bytes, as no address is longer than a `sockaddr_storage`.
    unsafe {
        std::ptr::copy_nonoverlapping(to.as_ptr().cast::<u8>(), (&raw mut address).cast::<u8>(), to.len() as usize);
    }
    let signature = TcpMd5Sig { address, flags: 0, prefix_len: 0, key_len: password.len() as u16, ifindex: 0, key };
    let len = size_of::<TcpMd5Sig>() as libc::socklen_t;
    // SAFETY: the kernel reads `len` bytes of a value that lives until then.
    let done = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, libc::TCP_MD5SIG, (&raw const signature).cast(), len)
    };
    if done == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
