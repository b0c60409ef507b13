//! Sends synchronous rtnetlink requests.

use std::{io, time::Duration};

use socket2::{Domain, Protocol, Socket, Type};

/// `NLM_F_REQUEST` of <linux/netlink.h>.
const REQUEST: u16 = 1;
/// `NLM_F_DUMP` of <linux/netlink.h>.
const DUMP: u16 = 0x300;
/// Size of `struct nlmsghdr` in bytes.
const HEADER: usize = 16;

/// Sends an rtnetlink request in this thread's network namespace, and returns the body of the reply, which must be of
/// `reply_type`.
///
/// # Errors
/// Returns the errno in the kernel's reply, such as ENODEV for a missing interface, or the error of a failed system
/// call.
pub(super) fn request((request_type, reply_type): (u16, u16), body: &[u8]) -> io::Result<Vec<u8>> {
    let mut message = exchange(request_type, REQUEST, body)?;
    if message.get(4..6) == Some(&reply_type.to_ne_bytes()) {
        return Ok(message.split_off(HEADER.min(message.len())));
    }
    // An error message starts with the negated errno.
    let errno = message.get(HEADER..HEADER + 4).and_then(|errno| Some(i32::from_ne_bytes(errno.try_into().ok()?)));
    Err(errno.map_or_else(|| io::ErrorKind::InvalidData.into(), |n| io::Error::from_raw_os_error(-n)))
}

/// Sends a dump request in this thread's network namespace, and returns the bodies of the messages of `reply_type` in
/// the first datagram of the reply. That is the start of the list.
///
/// # Errors
/// Returns the error of a failed system call.
pub(super) fn dump_start((request_type, reply_type): (u16, u16), body: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let datagram = exchange(request_type, REQUEST | DUMP, body)?;
    let (mut rest, mut bodies) = (datagram.as_slice(), Vec::new());
    while let Some(length) = rest.first_chunk().map(|length| u32::from_ne_bytes(*length) as usize)
        && let Some(body) = rest.get(HEADER..length)
        && rest[4..6] == reply_type.to_ne_bytes()
    {
        bodies.push(body.to_vec());
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    Ok(bodies)
}

/// Sends one message, and receives one datagram.
fn exchange(request_type: u16, flags: u16, body: &[u8]) -> io::Result<Vec<u8>> {
    let socket = Socket::new(Domain::from(libc::AF_NETLINK), Type::RAW, Some(Protocol::from(libc::NETLINK_ROUTE)))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let mut request = Vec::with_capacity(HEADER + body.len());
    request.extend(((HEADER + body.len()) as u32).to_ne_bytes());
    request.extend(request_type.to_ne_bytes());
    request.extend(flags.to_ne_bytes());
    // Sequence number, port.
    request.extend([0; 8]);
    request.extend(body);
    socket.send(&request)?;
    let mut message = vec![0; 32_768];
    let length = io::Read::read(&mut &socket, &mut message)?;
    message.truncate(length);
    Ok(message)
}
