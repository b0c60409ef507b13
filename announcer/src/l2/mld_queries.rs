//! Receives MLD General Queries (RFC 2710, RFC 3810), with which a snooping switch rebuilds its multicast table.
//!
//! The kernel does not answer for the VIPs' solicited-node groups, because the agent joins them only at the link layer.
//! For the same reason, the kernel does not deliver Multicast-Address-Specific Queries. A packet socket would receive
//! them, but would make the kernel clone every IPv6 packet on the interface.

use std::{
    io,
    net::{SocketAddr, UdpSocket},
    sync::mpsc,
    thread,
    time::Duration,
};

use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::Command;

/// ICMPv6 type of a Multicast Listener Query, in both MLD versions.
const QUERY: u32 = 130;
/// Length in bytes of an MLDv1 query. An MLDv2 query begins with the same fields.
const QUERY_LEN: usize = 24;
/// Pause after each query, so that a flood cannot keep the announcement thread busy.
const QUERY_PAUSE: Duration = Duration::from_millis(10);

/// Starts a thread that passes each General Query on to the announcement thread.
///
/// # Errors
/// Fails if the kernel has no IPv6 support, or if the raw socket or the thread cannot be created.
pub(super) fn listen(commands: mpsc::Sender<Command>) -> io::Result<()> {
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    // Load the message's first byte; if it is another type, drop the message.
    socket.attach_filter(&[
        SockFilter::new(0x30, 0, 0, 0),
        SockFilter::new(0x15, 0, 1, QUERY),
        SockFilter::new(0x06, 0, 0, u32::MAX),
        SockFilter::new(0x06, 0, 0, 0),
    ])?;
    // Only the safe `recv_from` of this type is used, which works on any datagram socket.
    let socket = UdpSocket::from(socket);
    let run = move || {
        let mut message = [0; QUERY_LEN];
        loop {
            let received = socket.recv_from(&mut message).ok();
            if let Some(link) = received.and_then(|(length, source)| queried_link(&message[..length], source))
                && commands.send(Command::MldQuery { link }).is_err()
            {
                return;
            }
            thread::sleep(QUERY_PAUSE);
        }
    };
    thread::Builder::new().name("mld-queries".to_owned()).spawn(run).map(drop)
}

/// Returns the index of the interface on which a General Query arrived, or `None` for any other message. A query must
/// have a link-local source (RFC 3810 section 5.1.14).
fn queried_link(message: &[u8], source: SocketAddr) -> Option<u32> {
    let SocketAddr::V6(source) = source else { return None };
    let (header, group) = message.get(..QUERY_LEN)?.split_at(8);
    let is_general = u32::from(header[0]) == QUERY && group.iter().all(|byte| *byte == 0);
    (is_general && source.ip().is_unicast_link_local()).then_some(source.scope_id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_general_query_from_link_local_source_is_accepted() {
        let from = |source: &str| source.parse::<SocketAddr>().unwrap();
        let mut query = [0; QUERY_LEN];
        query[0] = 130;
        assert_eq!(queried_link(&query, from("[fe80::1%7]:0")), Some(7));
        assert_eq!(queried_link(&query, from("[2001:db8::1]:0")), None);
        assert_eq!(queried_link(&query[..23], from("[fe80::1%7]:0")), None);
        query[8] = 0xff;
        assert_eq!(queried_link(&query, from("[fe80::1%7]:0")), None);
    }
}
