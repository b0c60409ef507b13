//! Packet sockets (packet(7)) that receive one EtherType on one interface.

use std::io;

use socket2::{Domain, SockAddr, SockAddrStorage, SockFilter, Socket, Type};
use tokio::io::{Interest, unix::AsyncFd};

/// Opens a socket on interface `index` for the frames of `ether_type` (host byte order) that match `filter`.
///
/// Must be called within a tokio runtime.
///
/// # Errors
/// Fails if the interface does not exist or the process lacks `CAP_NET_RAW`.
pub(crate) fn open(ether_type: u16, index: u32, filter: &[SockFilter]) -> io::Result<AsyncFd<Socket>> {
    let socket = Socket::new(Domain::from(libc::AF_PACKET), Type::RAW.nonblocking().cloexec(), None)?;
    if let Err(error) = bind(&socket, ether_type, index, filter) {
        close(socket);
        return Err(error);
    }
    // SAFETY: a Socket refers to the same open file until it is dropped, and AsyncFd deregisters it before that.
    Ok(unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?)
}

/// Opens a packet socket like [`open`], but in blocking mode.
pub(super) fn open_blocking(ether_type: u16, index: u32, filter: &[SockFilter]) -> io::Result<Socket> {
    let socket = Socket::new(Domain::from(libc::AF_PACKET), Type::RAW.cloexec(), None)?;
    bind(&socket, ether_type, index, filter).map(|()| socket)
}

fn bind(socket: &Socket, ether_type: u16, index: u32, filter: &[SockFilter]) -> io::Result<()> {
    // The socket receives nothing before `bind`, so the filter applies to all frames.
    socket.attach_filter(filter).and_then(|()| socket.bind(&address(ether_type, index)))
}

/// Closes a packet socket on a separate thread, because close(2) blocks for an RCU grace period.
pub(crate) fn close(socket: Socket) {
    tokio::task::spawn_blocking(|| drop(socket));
}

fn address(ether_type: u16, index: u32) -> SockAddr {
    let mut storage = SockAddrStorage::zeroed();
    // SAFETY: sockaddr_ll is one of the platform's socket addresses, and all zeros are a valid value of it.
    let address = unsafe { storage.view_as::<libc::sockaddr_ll>() };
    address.sll_family = libc::AF_PACKET as u16;
    address.sll_protocol = ether_type.to_be();
    address.sll_ifindex = index as i32;
    // SAFETY: the storage holds a sockaddr_ll, and the length is that of a sockaddr_ll.
    unsafe { SockAddr::new(storage, size_of::<libc::sockaddr_ll>() as libc::socklen_t) }
}
