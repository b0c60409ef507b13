//! Schedules the ARP and NDP announcements of each VIP. This module performs no I/O; the caller passes in the time.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use announcer_core::state::{Mac, timers::KEYLESS_REPEAT_INTERVAL};

/// When to send each of the initial ARP or NDP announcements, measured from when this node takes over the VIP.
///
/// Several are sent because the first frame may be lost, or a switch port may still be in the learning state.
const INITIAL_ANNOUNCEMENTS: [Duration; 6] = [
    Duration::ZERO,
    Duration::from_millis(100),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(4),
];
/// Interval between refresh announcements. Shorter than typical MAC table ageing (300 s) and ARP cache timeouts.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum jitter subtracted from the refresh interval, to spread out the announcements of VIPs that failed over
/// together.
const MAX_JITTER: Duration = Duration::from_secs(10);
/// Minimum interval between an announcement and the answer to a query. It limits the response to a flood of queries.
const MIN_ANSWER_INTERVAL: Duration = Duration::from_secs(1);

/// A VIP and an interface on which it is announced.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VipOnLink {
    pub vip: IpAddr,
    pub link: String,
}

/// The network interface on which ARP and NDP announcements are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct LinkDevice {
    pub index: u32,
    pub mac: Mac,
    /// The link-local IPv6 address, or `::` if there is none.
    pub link_local: Ipv6Addr,
    /// Whether the VIP may have a working leader on another node. There is then no burst, so that the leader's
    /// correction has the last word even if this node can send but not receive.
    pub is_tentative: bool,
}

/// The schedule of gratuitous ARPs and Neighbor Advertisements for the VIPs that this node announces.
#[derive(Debug, Default)]
pub struct Schedule {
    entries: BTreeMap<VipOnLink, Entry>,
    /// VIPs that are announced every [`KEYLESS_REPEAT_INTERVAL`].
    repeated: BTreeSet<IpAddr>,
}

#[derive(Debug)]
struct Entry {
    device: LinkDevice,
    /// When the initial burst of announcements started. This is when this node became the VIP's leader, unless the
    /// burst has been restarted since.
    since: Duration,
    /// When the VIP was last announced.
    last: Duration,
    next: Duration,
}

/// A VIP whose announcement is due.
#[derive(Debug, PartialEq, Eq)]
pub struct Due {
    pub vip_on_link: VipOnLink,
    pub device: LinkDevice,
    /// Whether this is a periodic refresh of MAC tables and neighbour caches, not part of the initial burst.
    pub is_refresh: bool,
}

impl Schedule {
    /// Replaces the set of announced VIPs. Starts the initial announcement burst for each VIP that is new or whose
    /// interface has changed.
    pub fn set(&mut self, devices: BTreeMap<VipOnLink, LinkDevice>, now: Duration) {
        self.entries.retain(|vip_on_link, _| devices.contains_key(vip_on_link));
        for (vip_on_link, device) in devices {
            if self.entries.get(&vip_on_link).is_none_or(|entry| entry.device != device) {
                self.entries.insert(vip_on_link, Entry { device, since: now, last: now, next: now });
            }
        }
    }

    /// Restarts the initial announcement burst for these VIPs.
    pub fn restart(&mut self, vips_on_links: &BTreeSet<VipOnLink>, now: Duration) {
        for (_, entry) in self.entries.iter_mut().filter(|(vip_on_link, _)| vips_on_links.contains(vip_on_link)) {
            entry.since = now;
            entry.next = now;
        }
    }

    /// Sets the VIPs that are announced every `KEYLESS_REPEAT_INTERVAL`.
    pub fn set_repeated(&mut self, vips: BTreeSet<IpAddr>, now: Duration) {
        for (_, entry) in self.entries.iter_mut().filter(|(vip_on_link, _)| vips.contains(&vip_on_link.vip)) {
            entry.next = entry.next.min(now + KEYLESS_REPEAT_INTERVAL);
        }
        self.repeated = vips;
    }

    /// Announces these VIPs once at `now`, then resumes their normal schedule.
    pub fn announce_once(&mut self, vips_on_links: &BTreeSet<VipOnLink>, now: Duration) {
        for (_, entry) in self.entries.iter_mut().filter(|(vip_on_link, _)| vips_on_links.contains(vip_on_link)) {
            entry.next = now;
        }
    }

    /// Announces the queried VIPs on the interface with the index `link` within a second, in response to a query.
    pub fn answer_query(&mut self, link: u32, is_queried: impl Fn(IpAddr) -> bool, now: Duration) {
        let on_link = self.entries.iter_mut().filter(|(_, entry)| entry.device.index == link);
        for (_, entry) in on_link.filter(|(vip_on_link, _)| is_queried(vip_on_link.vip)) {
            entry.next = entry.next.min(now.max(entry.last + MIN_ANSWER_INTERVAL));
        }
    }

    /// Returns the announcements due at `now`. Missed announcements of the same VIP are coalesced into one.
    pub fn due(&mut self, now: Duration) -> Vec<Due> {
        let mut due = Vec::new();
        for (vip_on_link, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.next <= now) {
            let age = now.saturating_sub(entry.since);
            let is_repeated = self.repeated.contains(&vip_on_link.vip);
            let is_refresh = age >= REFRESH_INTERVAL / 2 && !is_repeated;
            due.push(Due { vip_on_link: vip_on_link.clone(), device: entry.device, is_refresh });
            entry.last = now;
            entry.next = match INITIAL_ANNOUNCEMENTS.iter().find(|after| **after > age) {
                Some(after) if !entry.device.is_tentative => entry.since + *after,
                _ if is_repeated => now + KEYLESS_REPEAT_INTERVAL,
                _ => now + REFRESH_INTERVAL - jitter(vip_on_link.vip),
            };
        }
        due
    }

    /// When the next announcement is due.
    pub fn next(&self) -> Option<Duration> {
        self.entries.values().map(|entry| entry.next).min()
    }
}

fn jitter(vip: IpAddr) -> Duration {
    let octets = match vip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    MAX_JITTER * (octets.iter().fold(0, |sum: u32, octet| (sum * 31 + u32::from(*octet)) % 64)) / 64
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn on_eth0(vips: &[u8], mac: u8) -> BTreeMap<VipOnLink, LinkDevice> {
        let device = LinkDevice {
            index: 2,
            mac: Mac([2, 0, 0, 0, 0, mac]),
            link_local: Ipv6Addr::UNSPECIFIED,
            is_tentative: false,
        };
        vips.iter().map(|n| (VipOnLink { vip: [192, 0, 2, *n].into(), link: "eth0".to_owned() }, device)).collect()
    }

    /// Runs the schedule up to `until` and returns the announcement times in milliseconds.
    fn times(schedule: &mut Schedule, until: Duration) -> Vec<u128> {
        let mut times = Vec::new();
        while let Some(next) = schedule.next().filter(|next| *next <= until) {
            assert!(!schedule.due(next).is_empty());
            times.push(next.as_millis());
        }
        times
    }

    #[test]
    fn new_vip_gets_burst_of_gratuitous_arps_then_periodic_refresh() {
        let mut schedule = Schedule::default();
        schedule.set(on_eth0(&[1], 1), Duration::ZERO);
        let times = times(&mut schedule, Duration::from_secs(130));
        assert_eq!(times[..6], [0, 100, 500, 1000, 2000, 4000]);
        assert!(times[6..].windows(2).all(|pair| (50_000..=60_000).contains(&(pair[1] - pair[0]))), "{times:?}");
    }

    #[test]
    fn announcement_burst_starts_only_for_new_vip_or_changed_mac() {
        let mut schedule = Schedule::default();
        schedule.set(on_eth0(&[1], 1), Duration::ZERO);
        times(&mut schedule, Duration::from_secs(5));
        schedule.set(on_eth0(&[1, 2], 1), Duration::from_secs(5));
        assert_eq!(schedule.due(Duration::from_secs(5)).len(), 1);
        schedule.set(on_eth0(&[1, 2], 9), Duration::from_secs(6));
        assert_eq!(schedule.due(Duration::from_secs(6)).len(), 2);
        schedule.set(on_eth0(&[], 9), Duration::from_secs(7));
        assert_eq!(schedule.next(), None);
    }

    #[test]
    fn overdue_gratuitous_arps_are_coalesced() {
        let mut schedule = Schedule::default();
        schedule.set(on_eth0(&[1], 1), Duration::ZERO);
        assert_eq!(schedule.due(Duration::from_millis(1500)).len(), 1);
        assert_eq!(schedule.next(), Some(Duration::from_secs(2)));
    }

    #[test]
    fn defending_vip_in_address_conflict_sends_single_gratuitous_arp() {
        let mut schedule = Schedule::default();
        schedule.set(on_eth0(&[1, 2], 1), Duration::ZERO);
        times(&mut schedule, Duration::from_secs(5));
        let defended = on_eth0(&[1], 1).into_keys().collect();
        schedule.announce_once(&defended, Duration::from_secs(40));
        let due = schedule.due(Duration::from_secs(40));
        assert_eq!(
            due.iter().map(|due| (&due.vip_on_link, due.is_refresh)).collect::<Vec<_>>(),
            [(defended.first().unwrap(), true)]
        );
        assert!(schedule.next().unwrap() > Duration::from_secs(50));
    }

    #[test]
    fn gratuitous_arp_repeats_every_three_seconds_when_requested() {
        let mut schedule = Schedule::default();
        schedule.set(on_eth0(&[1], 1), Duration::ZERO);
        times(&mut schedule, Duration::from_secs(5));
        schedule.set_repeated([[192, 0, 2, 1].into()].into(), Duration::from_secs(10));
        assert_eq!(times(&mut schedule, Duration::from_secs(20)), [13_000, 16_000, 19_000]);
        schedule.set_repeated(BTreeSet::new(), Duration::from_secs(20));
        assert_eq!(times(&mut schedule, Duration::from_secs(60)), [22_000]);
    }

    #[test]
    fn query_is_answered_for_its_vips_at_most_once_per_second() {
        let mut schedule = Schedule::default();
        schedule.set(on_eth0(&[1, 2], 1), Duration::ZERO);
        times(&mut schedule, Duration::from_secs(5));
        let mut query = |link, millis| {
            schedule.answer_query(link, |vip| vip == IpAddr::from([192, 0, 2, 1]), Duration::from_millis(millis));
            times(&mut schedule, Duration::from_secs(20))
        };
        assert!(query(3, 9_000).is_empty());
        assert_eq!(query(2, 10_000), [10_000]);
        assert_eq!(query(2, 10_100), [11_000]);
    }

    proptest! {
        #[test]
        fn next_announcement_is_always_in_future(steps in proptest::collection::vec((0..200_000_u64, 0..4_u8, 0..3_u8), 1..40)) {
            let mut schedule = Schedule::default();
            let mut now = Duration::ZERO;
            for (step, vips, mac) in steps {
                now += Duration::from_millis(step);
                schedule.set(on_eth0(&(0..vips).collect::<Vec<_>>(), mac), now);
                schedule.due(now);
                prop_assert!(schedule.next().is_none_or(|next| next > now && next <= now + REFRESH_INTERVAL));
            }
        }
    }

    #[test]
    fn tentative_announcement_has_no_burst_until_it_is_confirmed() {
        let on_link = VipOnLink { vip: [192, 0, 2, 1].into(), link: "eth0".to_owned() };
        let mut schedule = Schedule::default();
        for (is_tentative, expected) in [(true, 1), (false, INITIAL_ANNOUNCEMENTS.len())] {
            let device = LinkDevice { index: 1, mac: Mac::default(), link_local: Ipv6Addr::UNSPECIFIED, is_tentative };
            schedule.set([(on_link.clone(), device)].into(), Duration::ZERO);
            assert_eq!((0..100).flat_map(|tenth| schedule.due(Duration::from_millis(100 * tenth))).count(), expected);
        }
    }
}
