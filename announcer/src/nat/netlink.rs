//! Blocking netlink requests and responses.

use std::{io, marker::PhantomData, mem::size_of, os::fd::AsRawFd, time::Duration};

use rtnetlink::{
    packet_core::{
        NLM_F_MULTIPART, NetlinkDeserializable, NetlinkHeader, NetlinkMessage, NetlinkPayload, NetlinkSerializable,
    },
    sys::{Socket, SocketAddr},
};

/// Receive timeout. The kernel responds immediately, so this only keeps a bug from blocking the thread.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum size in bytes of a netlink datagram for which the default socket send buffer (net.core.wmem_default, 208
/// KiB) is used. The buffer is enlarged before a larger datagram is sent.
const MAX_DEFAULT_DATAGRAM: usize = 64 * 1024;

/// A netlink request: the header flags (including NLM_F_REQUEST) and the message.
pub(super) type Request<T> = (u16, T);

/// A netlink socket for one netlink protocol.
pub(super) struct Netlink<T> {
    socket: Socket,
    messages: PhantomData<T>,
}

impl<T: NetlinkSerializable + NetlinkDeserializable> Netlink<T> {
    /// Opens a socket in this thread's network namespace.
    pub(super) fn open(protocol: isize) -> io::Result<Self> {
        let mut socket = Socket::new(protocol)?;
        socket.bind_auto()?;
        let timeout = libc::timeval { tv_sec: TIMEOUT.as_secs().try_into().unwrap_or(1), tv_usec: 0 };
        set_option(&socket, libc::SO_RCVTIMEO, &timeout)?;
        Ok(Self { socket, messages: PhantomData })
    }

    /// Sends `requests` in one datagram and collects the responses. Stops at the end of a dump, the first
    /// acknowledgement, or the first single-part message.
    pub(super) fn request(&self, requests: Vec<Request<T>>) -> io::Result<Vec<T>> {
        self.request_filtered(requests, |_| true)
    }

    /// Sends `requests` like [`Self::request`], but collects only the responses that `is_wanted` accepts, so that a
    /// large dump is never in memory as a whole.
    pub(super) fn request_filtered(
        &self,
        requests: Vec<Request<T>>,
        is_wanted: impl Fn(&T) -> bool,
    ) -> io::Result<Vec<T>> {
        let mut answers = Vec::new();
        self.request_each(requests, |answer| answers.extend(Some(answer).filter(&is_wanted)))?;
        Ok(answers)
    }

    /// Sends `requests` like [`Self::request`], and passes each response to `receive`.
    pub(super) fn request_each(&self, requests: Vec<Request<T>>, mut receive: impl FnMut(T)) -> io::Result<()> {
        let bytes = serialize(requests);
        if bytes.len() > MAX_DEFAULT_DATAGRAM {
            // A transaction must fit into one datagram. SO_SNDBUFFORCE can exceed net.core.wmem_max, but is not
            // permitted in a user namespace.
            let size = libc::c_int::try_from(bytes.len()).unwrap_or(libc::c_int::MAX);
            set_option(&self.socket, libc::SO_SNDBUFFORCE, &size)
                .or_else(|_| set_option(&self.socket, libc::SO_SNDBUF, &size))?;
        }
        self.socket.send_to(&bytes, &SocketAddr::new(0, 0), 0)?;
        loop {
            let (datagram, _) = self.socket.recv_from_full()?;
            let mut rest = datagram.as_slice();
            while let Some((bytes, after)) = split(rest) {
                rest = after;
                // Messages that the packet crate cannot parse belong to other software, and are newer than the crate.
                let Ok(message) = NetlinkMessage::<T>::deserialize(bytes) else { continue };
                match message.payload {
                    NetlinkPayload::InnerMessage(answer) => {
                        receive(answer);
                        if message.header.flags & NLM_F_MULTIPART == 0 {
                            return Ok(());
                        }
                    }
                    NetlinkPayload::Done(_) => return Ok(()),
                    NetlinkPayload::Error(error) if error.code.is_none() => return Ok(()),
                    NetlinkPayload::Error(error) => return Err(error.to_io()),
                    _ => {}
                }
            }
        }
    }
}

/// Sets an option of level `SOL_SOCKET`.
fn set_option<V>(socket: &Socket, option: libc::c_int, value: &V) -> io::Result<()> {
    let (value, size) = (std::ptr::from_ref(value).cast(), size_of::<V>() as libc::socklen_t);
    // SAFETY: the kernel only reads `size` bytes of the value, which lives until the call returns.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_SOCKET, option, value, size) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Serializes the requests into one buffer, with 4-byte alignment and sequence numbers starting at 1.
fn serialize<T: NetlinkSerializable>(requests: Vec<Request<T>>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (number, (flags, request)) in (1..).zip(requests) {
        let mut header = NetlinkHeader::default();
        (header.flags, header.sequence_number) = (flags, number);
        let mut message = NetlinkMessage::new(header, NetlinkPayload::InnerMessage(request));
        message.finalize();
        let start = bytes.len();
        bytes.resize(start + message.buffer_len().next_multiple_of(4), 0);
        message.serialize(&mut bytes[start..]);
    }
    bytes
}

/// Splits a netlink datagram into its first message and the remaining bytes. Returns `None` if no complete message is
/// left.
fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let length = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
    // A message is never shorter than its header.
    let message = bytes.get(..length).filter(|_| length >= 16)?;
    Some((message, bytes.get(length.next_multiple_of(4)..).unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn netlink_datagram_splitting_honors_alignment_and_rejects_invalid_length() {
        let mut datagram = vec![0_u8; 40];
        datagram[0] = 18;
        datagram[20] = 20;
        let (first, rest) = split(&datagram).unwrap();
        assert_eq!((first.len(), rest.len()), (18, 20));
        let (second, rest) = split(rest).unwrap();
        assert_eq!((second.len(), rest.len()), (20, 0));
        assert!(split(rest).is_none());
        assert!(split(&[3, 0, 0, 0, 9, 9]).is_none());
        assert!(split(&[99, 0, 0, 0]).is_none());
    }
}
