//! The connection to a router.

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

/// `struct tcp_md5sig` of linux/tcp.h.
#[repr(C)]
struct TcpMd5Sig {
    address: libc::sockaddr_storage,
    flags: u8,
    prefix_len: u8,
    key_len: u16,
    ifindex: i32,
    key: [u8; MAX_PASSWORD],
}

/// `TCP_MD5SIG_MAXKEYLEN`.
const MAX_PASSWORD: usize = 80;

/// FRR refuses a node that calls before its daemons have told each other of the introduction.
const INTRODUCTION: Duration = Duration::from_millis(250);

/// The peer's IP and port, with the interface index for a link-local IP.
pub(super) fn peer(settings: &SessionSettings) -> SocketAddr {
    match settings.address {
        IpAddr::V4(ip) => SocketAddr::new(ip.into(), settings.port),
        IpAddr::V6(ip) => SocketAddrV6::new(ip, settings.port, 0, settings.scope).into(),
    }
}

/// Connects to the router. `password`: see RFC 2385.
pub(super) async fn connect(settings: &SessionSettings, password: Option<&[u8]>) -> io::Result<TcpStream> {
    let to = peer(settings);
    if let SocketAddr::V6(router) = to
        && router.ip().is_unicast_link_local()
    {
        match introduce(router) {
            Ok(_) => sleep(INTRODUCTION).await,
            Err(error) => debug!(%router, %error, "cannot tell the router of this node's address on the link"),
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

/// Tells a router of this node's link-local address by a Router Advertisement. FRR (`neighbor eth1 interface …`) takes a session from
/// nobody else on the link, and learns from this where IPv4 packets go. Only the router gets it, and it says that this node is no default
/// router (RFC 4861 section 4.2).
fn introduce(mut router: SocketAddrV6) -> io::Result<usize> {
    const ADVERTISEMENT: [u8; 16] = [134, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    // Receivers drop one with fewer hops, since it may come from elsewhere.
    const HOP_LIMIT: u32 = 255;
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    socket.set_unicast_hops_v6(HOP_LIMIT)?;
    // A raw socket's port would be a protocol's number. The kernel adds the checksum.
    router.set_port(0);
    socket.send_to(&ADVERTISEMENT, &router.into())
}

/// Has the kernel sign each segment, and drop those of the router that are not signed.
fn sign(socket: &Socket, to: SocketAddr, password: &[u8]) -> io::Result<()> {
    if password.is_empty() || password.len() > MAX_PASSWORD {
        return Err(io::Error::other(format!("the password must have 1 to {MAX_PASSWORD} characters")));
    }
    let to = socket2::SockAddr::from(to);
    let mut key = [0; MAX_PASSWORD];
    key[..password.len()].copy_from_slice(password);
    // SAFETY: all zeros is a valid `sockaddr_storage`.
    let mut address: libc::sockaddr_storage = unsafe { std::mem::zeroed() };
    // SAFETY: both are valid for so many bytes, as no address is longer than a `sockaddr_storage`.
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
