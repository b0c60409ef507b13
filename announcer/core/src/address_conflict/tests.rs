use proptest::prelude::*;

use super::*;
use crate::state::Mac;

const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1));

fn at(ms: u64) -> Moment {
    Moment(Duration::from_millis(ms))
}

fn host(n: u8) -> ConflictingHost {
    ConflictingHost { mac: Mac([2, 0, 0, 0, 0, n]), node: "n1".to_owned(), link: "eth0".to_owned() }
}

/// A simulated LAN with the announcing node and other hosts. Time advances in steps of 1 ms.
#[derive(Default)]
struct Lan {
    conflicts: Conflicts,
    now: u64,
    announced: bool,
    record: Option<ConflictingHost>,
    /// The other hosts that have the VIP configured.
    hosts: BTreeSet<u8>,
    /// The probe in flight, and its completion time in milliseconds.
    probe: Option<(AddressQuery, u64)>,
    /// The start time and unicast target of each probe.
    probes: Vec<(u64, Option<u8>)>,
    /// Log of conflict start and end events.
    events: Vec<String>,
}

impl Lan {
    /// Simulates one millisecond: updates conflict detection as the agent does, and delivers the hosts' replies.
    fn step(&mut self) {
        let now = at(self.now);
        if self.probe.as_ref().is_some_and(|(_, end)| *end <= self.now) {
            self.probe = None;
        }
        let candidate = Candidate { first: !self.announced, recorded: self.record.clone() };
        let candidates = if candidate == Candidate::default() { BTreeMap::new() } else { [(VIP, candidate)].into() };
        let probing = self.probe.iter().map(|_| VIP).collect();
        for (_, host) in self.conflicts.update(&candidates, |_| true, &probing, now) {
            self.events.push(format!("over {}", host.mac.0[5]));
        }
        self.announced = self.conflicts.withholds(VIP) != Some(true);
        for (_, record) in self.conflicts.records() {
            self.record = match record {
                ConflictRecord::Set(host) => Some(host),
                ConflictRecord::Clear => None,
            };
        }
        for query in self.conflicts.next_probes(now) {
            self.probes.push((self.now, query.host.as_ref().map(|host| host.mac.0[5])));
            let end = self.now + query.timeout.as_millis() as u64;
            self.probe = Some((query, end));
        }
        if let Some((query, _)) = &self.probe {
            let is_asked = |n: &&u8| query.host.as_ref().is_none_or(|host| host.mac.0[5] == **n);
            let answering: Vec<u8> = self.hosts.iter().filter(is_asked).copied().collect();
            answering.into_iter().for_each(|n| self.claim(n));
        }
        self.now += 1;
    }

    /// Simulates an ARP packet in which host `n` claims the VIP.
    fn claim(&mut self, n: u8) {
        if self.conflicts.observe_claim(VIP, host(n), self.announced, at(self.now)) {
            self.events.push(format!("new {n}"));
        }
    }

    fn run_until(&mut self, ms: u64) {
        while self.now < ms {
            self.step();
        }
    }
}

#[test]
fn address_is_announced_after_one_unanswered_conflict_probe() {
    let mut lan = Lan::default();
    lan.run_until(200);
    assert!(!lan.announced);
    lan.run_until(202);
    assert!(lan.announced && lan.probes == [(0, None)] && lan.events.is_empty());
    lan.run_until(60_000);
    assert!(lan.announced && lan.probes.len() == 1, "it is not probed again");
}

#[test]
fn conflicting_address_is_withheld_until_other_host_leaves() {
    let mut lan = Lan { hosts: [9].into(), ..Lan::default() };
    lan.run_until(60_000);
    assert!(!lan.announced && lan.events == ["new 9"] && lan.record == Some(host(9)));
    // Only the conflicting host is probed, every few seconds.
    assert!((10..=13).contains(&lan.probes.len()) && lan.probes[1..].iter().all(|(_, host)| *host == Some(9)));
    lan.hosts.clear();
    lan.run_until(68_000);
    assert!(lan.announced && lan.events == ["new 9", "over 9"] && lan.record.is_none());
}

#[test]
fn conflict_on_announced_vip_persists_while_other_host_replies() {
    let mut lan = Lan::default();
    lan.run_until(1_000);
    lan.hosts = [9].into();
    lan.claim(9);
    lan.run_until(30_000);
    assert!(lan.announced && lan.events == ["new 9"] && lan.record == Some(host(9)));
    lan.hosts.clear();
    lan.run_until(38_000);
    assert!(lan.announced && lan.events == ["new 9", "over 9"] && lan.record.is_none());
    assert_eq!(lan.conflicts.next_deadline(at(lan.now)), None);
}

#[test]
fn reports_one_conflicting_host_at_a_time() {
    let mut lan = Lan { hosts: [7, 8].into(), ..Lan::default() };
    lan.run_until(20_000);
    assert_eq!(lan.events, ["new 7"]);
    lan.hosts = [8].into();
    lan.run_until(40_000);
    assert!(!lan.announced && lan.events == ["new 7", "new 8"]);
}

#[test]
fn restarted_agent_does_not_report_known_conflict_again() {
    let mut lan = Lan { hosts: [9].into(), record: Some(host(9)), ..Lan::default() };
    lan.run_until(10_000);
    assert!(!lan.announced && lan.events.is_empty() && lan.record == Some(host(9)));
    let mut lan = Lan { record: Some(host(9)), announced: true, ..Lan::default() };
    lan.run_until(1_002);
    assert!(lan.announced && lan.events == ["over 9"] && lan.record.is_none());
}

#[test]
fn conflicting_arp_is_ignored_unless_this_node_announces_the_address() {
    let mut conflicts = Conflicts::default();
    assert!(!conflicts.observe_claim(VIP, host(9), false, at(0)));
    assert_eq!((conflicts.conflicting_hosts().count(), conflicts.next_deadline(at(0))), (0, None));
    assert!(conflicts.observe_claim(VIP, host(9), true, at(0)));
    // Another node announces it now.
    conflicts.update(&BTreeMap::new(), |_| false, &BTreeSet::new(), at(1));
    assert_eq!(conflicts.conflicting_hosts().count(), 0);
}

#[test]
fn conflict_probe_interval_grows_with_number_of_conflicts() {
    let mut conflicts = Conflicts::default();
    for n in 0..2_000_u32 {
        conflicts.observe_claim(IpAddr::from((0x0A00_0000 + n).to_be_bytes()), host(9), true, at(0));
    }
    assert!(conflicts.observe_claim(VIP, host(9), true, at(0)));
    conflicts.update(&BTreeMap::new(), |vip| *vip == VIP, &BTreeSet::new(), at(0));
    assert_eq!(conflicts.next_deadline(at(0)), Some(at(40_020)));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// Hosts that use the VIP join and leave the LAN at random times.
    #[test]
    fn vip_is_announced_only_after_conflict_is_resolved(
        stays in prop::collection::vec((0_u8..4, 50_u64..9_000), 1..12),
    ) {
        let mut lan = Lan::default();
        let mut since = 0;
        for (hosts, ms) in stays {
            lan.hosts = (0..2).filter(|host| hosts >> host & 1 == 1).collect();
            if !lan.hosts.is_empty() {
                since = lan.now;
            }
            for _ in 0..ms {
                let was = lan.announced;
                lan.step();
                let there_all_the_time = !lan.hosts.is_empty() && lan.now - since > 250;
                prop_assert!(was || !lan.announced || !there_all_the_time, "announced at {}", lan.now);
            }
        }
        lan.hosts.clear();
        lan.run_until(lan.now + 8_000);
        prop_assert!(lan.announced && lan.record.is_none());
        let news = lan.events.iter().filter(|event| event.starts_with("new")).count();
        let over = lan.events.iter().filter(|event| event.starts_with("over")).count();
        prop_assert!(over <= news && (news == 0) == (over == 0), "{:?}", lan.events);
    }
}
