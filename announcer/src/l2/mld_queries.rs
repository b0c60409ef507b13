//! Receives MLD queries (RFC 2710, RFC 3810). A snooping switch sends a General Query to rebuild its multicast table,
//! and a Multicast-Address-Specific Query when another host leaves a group.
//!
//! The agent joins the VIPs' solicited-node groups only at the link layer. The kernel therefore neither answers for
//! them, nor delivers a query for one of them to an ICMPv6 socket. A packet socket receives the queries instead, only
//! on interfaces that have an IPv6 VIP. It is bound to all EtherTypes, because the kernel then runs its filter before
//! the IPv6 stack gets the packet. With the IPv6 EtherType, the stack would have to clone each packet (Linux,
//! `__netif_receive_skb_core`).

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Read},
    net::Ipv6Addr,
    os::fd::AsRawFd,
    sync::{Arc, Weak, mpsc},
    thread,
    time::Duration,
};

use socket2::{SockFilter, Socket};

use super::{Command, packet_socket};

/// ICMPv6 type of a Multicast Listener Query, in both MLD versions.
const QUERY: u32 = 130;
/// Offset of the IPv6 source address in a frame, in bytes.
const SOURCE: usize = 22;
/// Offset of the query's multicast address in a frame, in bytes. The Router Alert option, which every MLD message must
/// have, makes the Hop-by-Hop Options header 8 bytes long.
const GROUP: usize = 70;
/// Length in bytes of a frame with an MLDv1 query. An MLDv2 query begins with the same fields.
const FRAME_LEN: usize = GROUP + 16;
/// Pause after each query, so that a flood cannot keep the announcement thread busy.
const QUERY_PAUSE: Duration = Duration::from_millis(10);
/// Interval at which an idle thread checks whether it is still needed.
const STOP_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The threads that receive queries, keyed by interface index. A thread exits after its entry is dropped.
#[derive(Debug, Default)]
pub(super) struct QueryListeners(BTreeMap<u32, Arc<()>>);

impl QueryListeners {
    /// Listens on exactly the interfaces with the indexes `links`, and passes each query on to the announcement thread.
    pub(super) fn set(&mut self, links: &BTreeSet<u32>, commands: &mpsc::Sender<Command>) {
        self.0.retain(|link, _| links.contains(link));
        for &link in links {
            self.0.entry(link).or_insert_with(|| {
                let handle = Arc::new(());
                let (needed, commands) = (Arc::downgrade(&handle), commands.clone());
                let run = move || listen(link, &needed, &commands).unwrap_or_else(|error| warn(link, &error));
                if let Err(error) = thread::Builder::new().name("mld-queries".to_owned()).spawn(run) {
                    warn(link, &error);
                }
                handle
            });
        }
    }
}

fn warn(link: u32, error: &io::Error) {
    tracing::warn!(
        "cannot receive MLD queries on the interface with index {link}: {error}; IPv6 VIPs may be unreachable for a \
         minute after a switch restarts"
    );
}

fn listen(link: u32, needed: &Weak<()>, commands: &mpsc::Sender<Command>) -> io::Result<()> {
    // Match the EtherType, the Hop-by-Hop Options header, its next header and length, and the ICMPv6 type.
    let filter = [
        SockFilter::new(0x28, 0, 0, 12),
        SockFilter::new(0x15, 0, 7, 0x86dd),
        SockFilter::new(0x30, 0, 0, 20),
        SockFilter::new(0x15, 0, 5, 0),
        SockFilter::new(0x28, 0, 0, 54),
        SockFilter::new(0x15, 0, 3, 58 << 8),
        SockFilter::new(0x30, 0, 0, 62),
        SockFilter::new(0x15, 0, 1, QUERY),
        SockFilter::new(0x06, 0, 0, u32::MAX),
        SockFilter::new(0x06, 0, 0, 0),
    ];
    let mut socket = packet_socket::open_blocking(libc::ETH_P_ALL as u16, link, &filter)?;
    ignore_outgoing(&socket)?;
    socket.set_read_timeout(Some(STOP_CHECK_INTERVAL))?;
    let mut frame = [0; FRAME_LEN];
    while needed.strong_count() > 0 {
        // Reading also fails once if the interface goes down. The socket works again when it is up.
        if let Some(group) = socket.read(&mut frame).ok().and_then(|length| queried_group(&frame[..length]))
            && commands.send(Command::MldQuery { link, group }).is_err()
        {
            break;
        }
        thread::sleep(QUERY_PAUSE);
    }
    Ok(())
}

/// Keeps the kernel from cloning each outgoing frame for the socket.
fn ignore_outgoing(socket: &Socket) -> io::Result<()> {
    /// From <linux/if_packet.h>.
    const PACKET_IGNORE_OUTGOING: libc::c_int = 23;
    let enabled: libc::c_int = 1;
    let (value, size) = ((&raw const enabled).cast(), size_of::<libc::c_int>() as libc::socklen_t);
    // SAFETY: the kernel only reads `size` bytes of the value, which lives until the call returns.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, value, size) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns the multicast address of a query that has passed the filter, which is `::` in a General Query. Returns
/// `None` if the query is truncated or has no link-local source (RFC 3810 section 5.1.14).
fn queried_group(frame: &[u8]) -> Option<Ipv6Addr> {
    let address = |offset: usize| Some(Ipv6Addr::from(*frame.get(offset..)?.first_chunk::<16>()?));
    address(SOURCE).filter(Ipv6Addr::is_unicast_link_local).and(address(GROUP))
}

#[cfg(test)]
mod tests {
    use announcer_core::state::Mac;

    use super::*;
    use crate::l2::icmpv6::report;

    #[test]
    fn only_complete_query_from_link_local_source_is_accepted() {
        let group: Ipv6Addr = "ff02::1:ff00:9".parse().unwrap();
        // An MLDv1 report has the same layout as a query.
        let from = |source: &str| report(group, source.parse().unwrap(), Mac([2, 0, 0, 0, 0, 1]));
        assert_eq!(queried_group(&from("fe80::1")), Some(group));
        assert_eq!(queried_group(&from("2001:db8::1")), None);
        assert_eq!(queried_group(&from("fe80::1")[..FRAME_LEN - 1]), None);
    }
}
