//! Announces VIPs with ARP and NDP, and runs duplicate address detection.
//!
//! - For VIPs whose leader is this node, it sends gratuitous ARP (both RFC 5227 section 2.3 and RFC 5944 section 4.6)
//!   and unsolicited Neighbor Advertisements (RFC 4861 section 7.2.6).
//! - For IPv6 VIPs for which this node is a candidate, it joins the solicited-node multicast group in advance, so that
//!   a failover does not wait for the NIC filter or MLD snooping. It reports the group periodically, and in
//!   response to an MLD query.
//! - Before a VIP is first announced, it sends probes to detect address conflicts. The datapath reports the replies.

mod address_probe;
pub mod client_probe;
mod frame;
#[cfg(test)]
mod golden;
mod icmpv6;
mod mld_queries;
mod multicast;
pub(crate) mod packet_socket;
mod socket;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, Ipv6Addr},
    sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc},
    thread,
    time::Instant,
};

use announcer_core::state::Mac;
use announcer_node::announcements::{Due, LinkDevice, Schedule, VipOnLink};
use announcer_node::driver::AddressProbe;
use announcer_node::encode::{ArpForm, group_mac, solicited_node};

use self::{
    address_probe::AddressProbes,
    mld_queries::QueryListeners,
    multicast::Group,
    socket::{PacketIo, Sockets},
};

/// Announcement counters since startup, and the current send errors.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AnnounceStats {
    /// Frames sent.
    pub sent: u64,
    /// Number of failed attempts to send a VIP's announcement or probe.
    pub failed: u64,
    /// Interfaces on which sending currently fails, with the error.
    pub errors: BTreeMap<String, String>,
}

/// Announces VIPs from a dedicated thread, because sending may block.
#[derive(Debug)]
pub struct Announcer {
    /// Sends commands to the announcement thread, which exits after this sender and `mld_queries` are dropped.
    commands: mpsc::Sender<Command>,
    mld_queries: QueryListeners,
    repeated: BTreeSet<IpAddr>,
    shared: Arc<Shared>,
}

/// State shared between the agent's event loop and the announcement thread.
#[derive(Debug, Default)]
struct Shared {
    stats: Mutex<AnnounceStats>,
    /// Addresses with a probe in progress.
    probing: Mutex<BTreeSet<IpAddr>>,
}

impl Shared {
    fn stats(&self) -> MutexGuard<'_, AnnounceStats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn probing(&self) -> MutexGuard<'_, BTreeSet<IpAddr>> {
        self.probing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
enum Command {
    Set {
        announce: BTreeMap<VipOnLink, LinkDevice>,
        listen: BTreeMap<VipOnLink, LinkDevice>,
    },
    Reannounce(BTreeSet<VipOnLink>),
    AnnounceOnce(BTreeSet<VipOnLink>),
    SetRepeated(BTreeSet<IpAddr>),
    Probe(Vec<AddressProbe>),
    /// A query on the interface with the index `link`. `group` is `::` in a General Query.
    MldQuery {
        link: u32,
        group: Ipv6Addr,
    },
}

/// Removes the multicast memberships of all VIPs from this node's interfaces. Returns the number removed.
///
/// # Errors
/// Fails if the membership table cannot be read or the kernel rejects a removal.
pub fn remove_multicast_groups() -> io::Result<usize> {
    multicast::set(&BTreeSet::new())
}

impl Announcer {
    /// Starts the announcement thread in the caller's network namespace.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start() -> io::Result<Self> {
        let (commands, receiver) = mpsc::channel();
        let shared = Arc::<Shared>::default();
        let thread_shared = Arc::clone(&shared);
        thread::Builder::new()
            .name("announce".to_owned())
            .spawn(move || run(&receiver, &thread_shared, &mut Sockets::default()))?;
        Ok(Self { commands, mld_queries: QueryListeners::default(), repeated: BTreeSet::new(), shared })
    }

    /// Sets the VIPs to announce and the multicast groups to join, replacing the previous ones.
    ///
    /// `announce` holds all VIPs whose leader is this node. If a VIP is new, or the index or addresses of its interface
    /// have changed, a burst of announcements is sent immediately. The other VIPs are announced again every minute.
    ///
    /// `listen` holds the interfaces that must receive Neighbor Solicitations for an IPv6 VIP, regardless of which node
    /// is the VIP's leader.
    pub fn set(&mut self, announce: BTreeMap<VipOnLink, LinkDevice>, listen: BTreeMap<VipOnLink, LinkDevice>) {
        let ipv6 = listen.iter().filter(|(vip_on_link, _)| vip_on_link.vip.is_ipv6());
        self.mld_queries.set(&ipv6.map(|(_, device)| device.index).collect(), &self.commands);
        self.send(Command::Set { announce, listen });
    }

    /// Restarts the initial announcement burst for these VIPs, for example after the datapath was reattached.
    pub fn reannounce(&mut self, vips_on_links: &BTreeSet<VipOnLink>) {
        self.send(Command::Reannounce(vips_on_links.clone()));
    }

    /// Announces these VIPs once, to defend them against a conflicting host.
    pub fn defend(&mut self, vips_on_links: BTreeSet<VipOnLink>) {
        self.send(Command::AnnounceOnce(vips_on_links));
    }

    /// Sets the VIPs whose announcements are repeated every 3 s. VIPs that were not passed to [`Self::set`] are
    /// ignored.
    pub fn set_repeated(&mut self, vips: BTreeSet<IpAddr>) {
        if self.repeated != vips {
            self.repeated.clone_from(&vips);
            self.send(Command::SetRepeated(vips));
        }
    }

    /// Starts duplicate address detection for these addresses. The datapath receives any replies to the probes and
    /// reports them to the agent.
    pub fn probe(&mut self, probes: Vec<AddressProbe>) {
        if !probes.is_empty() {
            self.shared.probing().extend(probes.iter().map(|probe| probe.vip));
            self.send(Command::Probe(probes));
        }
    }

    /// Addresses with a probe in progress, for which replies may still arrive.
    #[must_use]
    pub fn probing(&self) -> BTreeSet<IpAddr> {
        self.shared.probing().clone()
    }

    #[must_use]
    pub fn stats(&self) -> AnnounceStats {
        self.shared.stats().clone()
    }

    fn send(&self, command: Command) {
        if self.commands.send(command).is_err() {
            tracing::error!("the ARP/NDP announcement thread has exited; restart the agent");
        }
    }
}

fn run(commands: &mpsc::Receiver<Command>, shared: &Shared, io: &mut impl PacketIo) {
    let start = Instant::now();
    let (mut announcements, mut mld_reports) = (Schedule::default(), Schedule::default());
    let mut probes = AddressProbes::default();
    let mut groups = BTreeSet::new();
    loop {
        for Due { vip_on_link, device, is_refresh } in announcements.due(start.elapsed()) {
            let mut frames = announcement(vip_on_link.vip, device.mac);
            // The probe detects hosts that have configured the address without announcing it.
            frames.extend(is_refresh.then(|| probe(vip_on_link.vip, device.mac, None)));
            let result = frames.iter().try_for_each(|frame| io.send(&vip_on_link.link, device, frame));
            record(shared, &vip_on_link, frames.len(), result);
        }
        let due = probes.due(start.elapsed());
        for (vip_on_link, device, host) in due.probes {
            let result = io.send(&vip_on_link.link, device, &probe(vip_on_link.vip, device.mac, host));
            record(shared, &vip_on_link, 1, result);
        }
        if !due.ended.is_empty() {
            shared.probing().retain(|vip| !due.ended.contains(vip));
        }
        let due_reports = mld_reports.due(start.elapsed());
        // Rejoin the groups with each report, because another process may have removed a membership.
        if !due_reports.is_empty() {
            join_groups(io, &groups);
        }
        for Due { vip_on_link, device, .. } in due_reports {
            let IpAddr::V6(vip) = vip_on_link.vip else { continue };
            let report = icmpv6::report(solicited_node(vip), device.link_local, device.mac);
            record(shared, &vip_on_link, 1, io.send(&vip_on_link.link, device, &report));
        }
        let next = [announcements.next(), mld_reports.next(), probes.next()].into_iter().flatten().min();
        let received = match next.map(|next| next.saturating_sub(start.elapsed())) {
            Some(timeout) => commands.recv_timeout(timeout),
            None => commands.recv().map_err(|_| mpsc::RecvTimeoutError::Disconnected),
        };
        match received {
            Ok(Command::Set { announce, listen }) => {
                // Join the groups first, because hosts may solicit a VIP as soon as it is announced. This also removes
                // memberships left by a previous agent.
                groups = listen.keys().filter_map(group).collect();
                join_groups(io, &groups);
                announcements.set(announce, start.elapsed());
                mld_reports.set(listen, start.elapsed());
            }
            Ok(Command::Reannounce(vips_on_links)) => announcements.restart(&vips_on_links, start.elapsed()),
            Ok(Command::SetRepeated(vips)) => announcements.set_repeated(vips, start.elapsed()),
            Ok(Command::AnnounceOnce(vips_on_links)) => announcements.announce_once(&vips_on_links, start.elapsed()),
            Ok(Command::Probe(new)) => new.into_iter().for_each(|probe| probes.begin(probe, start.elapsed())),
            Ok(Command::MldQuery { link, group }) => {
                let is_member = |vip: IpAddr| matches!(vip, IpAddr::V6(vip) if solicited_node(vip) == group);
                mld_reports.answer_query(link, |vip| group.is_unspecified() || is_member(vip), start.elapsed());
            }
            Err(mpsc::RecvTimeoutError::Timeout) => {}
            Err(mpsc::RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Builds the gratuitous ARP frames or the unsolicited Neighbor Advertisement for `vip`.
fn announcement(vip: IpAddr, mac: Mac) -> Vec<Vec<u8>> {
    match vip {
        IpAddr::V4(vip) => [ArpForm::Request, ArpForm::Reply].map(|form| frame::gratuitous(vip, mac, form)).into(),
        IpAddr::V6(vip) => vec![icmpv6::advertisement(vip, mac)],
    }
}

/// Builds the ARP or DAD probe for `vip`. It is unicast to `host` if given, and otherwise sent to all hosts.
fn probe(vip: IpAddr, mac: Mac, host: Option<Mac>) -> Vec<u8> {
    match vip {
        IpAddr::V4(vip) => frame::probe(vip, mac, host),
        IpAddr::V6(vip) => icmpv6::probe(vip, mac, host),
    }
}

/// The VIP's solicited-node multicast group. `None` for IPv4, where ARP requests are broadcast.
fn group(vip_on_link: &VipOnLink) -> Option<Group> {
    match vip_on_link.vip {
        IpAddr::V4(_) => None,
        IpAddr::V6(vip) => Some((vip_on_link.link.clone(), group_mac(solicited_node(vip)))),
    }
}

fn join_groups(io: &mut impl PacketIo, groups: &BTreeSet<Group>) {
    match io.set_groups(groups) {
        Ok(0) => {}
        Ok(changed) => tracing::debug!(changed, "updated multicast memberships for IPv6 VIPs"),
        Err(error) => tracing::warn!("cannot join the solicited-node multicast group of an IPv6 VIP: {error}"),
    }
}

fn record(shared: &Shared, vip_on_link: &VipOnLink, frames: usize, result: io::Result<()>) {
    let mut stats = shared.stats();
    match result {
        Ok(()) => {
            stats.sent += frames as u64;
            stats.errors.remove(&vip_on_link.link);
        }
        Err(error) => {
            stats.failed += 1;
            if stats.errors.insert(vip_on_link.link.clone(), error.to_string()).is_none() {
                let VipOnLink { vip, link } = vip_on_link;
                tracing::warn!("cannot announce {vip} on {link}: {error}; retrying");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv6Addr;

    use std::time::Duration;

    use super::*;

    #[derive(Default)]
    struct Fake {
        frames: Vec<(String, Vec<u8>)>,
        groups: BTreeSet<Group>,
        broken: bool,
    }

    impl PacketIo for Fake {
        fn send(&mut self, link: &str, _: LinkDevice, frame: &[u8]) -> io::Result<()> {
            if self.broken {
                return Err(io::Error::other("gone"));
            }
            self.frames.push((link.to_owned(), frame.to_vec()));
            Ok(())
        }

        fn set_groups(&mut self, groups: &BTreeSet<Group>) -> io::Result<usize> {
            self.groups = groups.clone();
            Ok(groups.len())
        }
    }

    fn on_eth0(vip: &str) -> BTreeMap<VipOnLink, LinkDevice> {
        let vip_on_link = VipOnLink { vip: vip.parse().unwrap(), link: "eth0".to_owned() };
        let device = LinkDevice {
            index: 2,
            mac: Mac([2, 0, 0, 0, 0, 1]),
            link_local: Ipv6Addr::UNSPECIFIED,
            is_tentative: false,
        };
        BTreeMap::from([(vip_on_link, device)])
    }

    fn leading(vip: &str) -> Command {
        Command::Set { announce: on_eth0(vip), listen: BTreeMap::new() }
    }

    /// Runs the commands, and stops before any announcement is repeated.
    fn run_with(commands: Vec<Command>, io: &mut Fake) -> AnnounceStats {
        let (sender, receiver) = mpsc::channel();
        for command in commands {
            sender.send(command).unwrap();
        }
        let shared = Shared::default();
        drop(sender);
        run(&receiver, &shared, io);
        shared.stats().clone()
    }

    #[test]
    fn new_vip_triggers_gratuitous_arp_request_and_reply() {
        let mut io = Fake::default();
        let stats = run_with(vec![leading("192.0.2.1")], &mut io);
        assert_eq!((stats.sent, stats.failed), (2, 0));
        assert_eq!(io.frames.len(), 2);
        assert!(io.frames.iter().all(|(link, _)| link == "eth0"));
        assert_ne!(io.frames[0].1, io.frames[1].1);
    }

    #[test]
    fn new_ipv6_vip_is_advertised_to_all_nodes_group() {
        let mut io = Fake::default();
        run_with(vec![leading("2001:db8::1")], &mut io);
        assert_eq!(io.frames.len(), 1);
        assert_eq!(io.frames[0].1[..6], [0x33, 0x33, 0, 0, 0, 1]);
    }

    #[test]
    fn standby_node_joins_multicast_group_until_vip_is_removed() {
        let mut io = Fake::default();
        let listen = || Command::Set { announce: BTreeMap::new(), listen: on_eth0("2001:db8::12:3456") };
        run_with(vec![listen()], &mut io);
        let mac = [0x33, 0x33, 0xff, 0x12, 0x34, 0x56];
        assert_eq!(io.groups, BTreeSet::from([("eth0".to_owned(), Mac(mac))]));
        assert!(io.frames.iter().all(|(_, frame)| frame[..6] == mac) && !io.frames.is_empty());
        run_with(vec![listen(), Command::Set { announce: BTreeMap::new(), listen: BTreeMap::new() }], &mut io);
        assert_eq!(io.groups, BTreeSet::new());
    }

    #[test]
    fn address_probe_finishes_after_timeout() {
        let mut announcer = Announcer::start().unwrap();
        let vip = IpAddr::from([192, 0, 2, 1]);
        // No interfaces, so that no frame is sent.
        let probe = AddressProbe { vip, links: BTreeMap::new(), host: None, timeout: Duration::from_millis(3) };
        announcer.probe(vec![probe]);
        let deadline = Instant::now() + Duration::from_secs(10);
        while !announcer.probing().is_empty() {
            assert!(Instant::now() < deadline, "the probe did not finish");
            thread::yield_now();
        }
    }

    #[test]
    fn send_error_is_reported_without_stopping_announcement_thread() {
        let mut io = Fake { broken: true, ..Fake::default() };
        let stats = run_with(vec![leading("192.0.2.1")], &mut io);
        assert_eq!((stats.sent, stats.failed), (0, 1));
        assert_eq!(stats.errors["eth0"], "gone");
    }
}
