//! Receives IPv6 Router Advertisements (RFC 4861), for pools that follow an advertised prefix and for unnumbered BGP
//! peers. The kernel usually ignores them when forwarding is enabled.

mod wire;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    io::IoSliceMut,
    net::{Ipv6Addr, SocketAddrV6},
    os::fd::AsRawFd,
    time::{Duration, Instant},
};

use announcer_core::state::{StateEvent, prefixes::DiscoveredPrefixes, routers::DiscoveredRouters};
use nix::sys::socket::{ControlMessageOwned, MsgFlags, SockaddrIn6, recvmsg};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::mpsc,
};
use tracing::{debug, warn};

use self::wire::{Advertisement, ROUTER_ADVERTISEMENT, parse};

const ROUTER_SOLICITATION: u8 = 133;
/// The link-local all-routers multicast address.
const ROUTERS: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 2);
/// The hop limit required for Neighbor Discovery messages. A value of 255 proves that no router forwarded the message.
const HOP_LIMIT: i32 = 255;
/// Number of Router Solicitations per interface, and the interval between them (RFC 4861 section 10).
const SOLICITATIONS: u32 = 3;
const SOLICITATION_INTERVAL: Duration = Duration::from_secs(4);

/// Handle for sending Router Solicitations. Dropping it stops the task that receives advertisements.
#[derive(Debug)]
pub struct RouterAdvertisements {
    /// Channel for the indexes of the interfaces on which to send Router Solicitations.
    solicitations: mpsc::UnboundedSender<u32>,
    solicited_links: Vec<u32>,
}

/// Starts a task that reports the routers on this node's interfaces and their prefixes whenever they change.
///
/// Must be called within a tokio runtime.
///
/// # Errors
/// Fails if the kernel has no IPv6 support or the agent cannot open a raw socket.
pub fn listen(events: mpsc::Sender<StateEvent>) -> io::Result<RouterAdvertisements> {
    let socket = Socket::new(Domain::IPV6, Type::RAW.nonblocking(), Some(Protocol::ICMPV6))?;
    // Load the message's first byte; if it is another type, drop the message.
    socket.attach_filter(&[
        SockFilter::new(0x30, 0, 0, 0),
        SockFilter::new(0x15, 0, 1, ROUTER_ADVERTISEMENT.into()),
        SockFilter::new(0x06, 0, 0, u32::MAX),
        SockFilter::new(0x06, 0, 0, 0),
    ])?;
    socket.set_recv_hoplimit_v6(true)?;
    socket.set_multicast_hops_v6(HOP_LIMIT.unsigned_abs())?;
    // SAFETY: the socket owns its descriptor and is closed only when the AsyncFd is dropped.
    let socket = unsafe { AsyncFd::register_with_interest(socket, Interest::READABLE) }?;
    let (solicitations, requests) = mpsc::unbounded_channel();
    tokio::spawn(run(socket, requests, events));
    Ok(RouterAdvertisements { solicitations, solicited_links: Vec::new() })
}

impl RouterAdvertisements {
    /// Starts sending Router Solicitations on the interfaces with these indexes, skipping any from earlier calls.
    /// Without a solicitation, a Router Advertisement can take up to 30 minutes to arrive.
    pub fn solicit(&mut self, links: impl IntoIterator<Item = u32>) {
        for link in links {
            if !self.solicited_links.contains(&link) {
                self.solicited_links.push(link);
                // Fails only if the task has exited, which happens at shutdown.
                let _ = self.solicitations.send(link);
            }
        }
    }
}

async fn run(socket: AsyncFd<Socket>, mut requests: mpsc::UnboundedReceiver<u32>, events: mpsc::Sender<StateEvent>) {
    let (mut discovered, mut reported) = (DiscoveredPrefixes::default(), BTreeMap::new());
    let (mut routers, mut reported_routers) = (DiscoveredRouters::default(), BTreeMap::new());
    let begun = Instant::now();
    // The selected interfaces. Routers on other interfaces are ignored.
    let mut links = BTreeSet::new();
    // Pending solicitations: time and interface index.
    let mut due = Vec::<(Instant, u32)>::new();
    loop {
        let next = due.iter().map(|(at, _)| *at).min();
        tokio::select! {
            request = requests.recv() => match request {
                Some(link) => {
                    links.insert(link);
                    due.extend((0..SOLICITATIONS).map(|n| (Instant::now() + SOLICITATION_INTERVAL * n, link)));
                }
                None => return,
            },
            () = tokio::time::sleep_until(next.unwrap_or_else(Instant::now).into()), if next.is_some() => {
                for (_, link) in due.extract_if(.., |(at, _)| *at <= Instant::now()) {
                    if !discovered.has_router(link) && let Err(error) = solicit(socket.get_ref(), link) {
                        debug!(link, %error, "cannot send a Router Solicitation");
                    }
                }
            }
            received = receive(&socket) => match received {
                Ok(None) => {}
                Ok(Some((router, advertised))) => {
                    if links.contains(&router.scope_id()) {
                        let (link, router) = (router.scope_id(), *router.ip());
                        discovered.on_advertisement(link, router, &advertised.prefixes, jiff::Timestamp::now().as_second());
                        routers.on_advertisement(link, router, advertised.lifetime, begun.elapsed());
                    }
                    let all = routers.by_link();
                    if reported_routers != all {
                        reported_routers.clone_from(&all);
                        if events.send(StateEvent::Routers(all)).await.is_err() {
                            return;
                        }
                    }
                    let all = discovered.by_link();
                    if reported != all {
                        reported.clone_from(&all);
                        if events.send(StateEvent::Prefixes(all)).await.is_err() {
                            return;
                        }
                    }
                }
                Err(error) => {
                    warn!(%error, "cannot receive Router Advertisements; retrying");
                    tokio::time::sleep(SOLICITATION_INTERVAL).await;
                }
            }
        }
    }
}

/// Sends a Router Solicitation. The kernel adds the checksum.
fn solicit(socket: &Socket, link: u32) -> io::Result<usize> {
    socket.send_to(&[ROUTER_SOLICITATION, 0, 0, 0, 0, 0, 0, 0], &SocketAddrV6::new(ROUTERS, 0, 0, link).into())
}

/// Receives the next Router Advertisement and its source address. `None` if the message is invalid.
async fn receive(socket: &AsyncFd<Socket>) -> io::Result<Option<(SocketAddrV6, Advertisement)>> {
    loop {
        let mut guard = socket.readable().await?;
        let read = guard.try_io(|socket| {
            let (mut message, mut control) = ([0; 1_500], nix::cmsg_space!(i32));
            let mut parts = [IoSliceMut::new(&mut message)];
            let received =
                recvmsg::<SockaddrIn6>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty())?;
            let hop_limit = received.cmsgs()?.find_map(|one| match one {
                ControlMessageOwned::Ipv6HopLimit(limit) => Some(limit),
                _ => None,
            });
            let (source, length) = (received.address, received.bytes);
            let from_neighbour =
                source.filter(|source| source.ip().is_unicast_link_local() && hop_limit == Some(HOP_LIMIT));
            Ok(from_neighbour.and_then(|source| Some((source.into(), parse(message.get(..length)?)?))))
        });
        if let Ok(result) = read {
            return result;
        }
    }
}
