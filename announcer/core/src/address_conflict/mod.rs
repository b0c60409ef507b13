//! Address conflict detection: finds hosts outside the cluster that use a VIP.
//!
//! Before this node announces a VIP for the first time, it probes the LAN for the address (RFC 5227 section 2.1; for
//! IPv6, RFC 4862 section 5.4). If a host replies, the VIP is withheld (not announced). If a host claims a VIP that is
//! already announced, the node keeps announcing it, because the address belongs to the pool. In both cases the node
//! then sends unicast probes to that host every few seconds. When the host stops replying, the node probes the whole
//! LAN again. If there is no reply, the conflict is resolved.
//!
//! RFC 5227 requires probing for 4 to 7 s before an address is used, which is too long for a new Service. Hosts answer
//! ARP within milliseconds, and a late reply is still detected as a conflict.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use crate::state::{ConflictingHost, Moment};

/// Probe timeout for an address without a known conflict.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
/// Probe timeout for an address with a known conflict. It is longer because hosts in power-saving mode may reply
/// slowly, and waiting for them delays nothing else.
const CONFLICT_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between a conflicting host's reply and the next probe.
const REPROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Minimum average interval between probes of conflicting hosts, which limits the total rate to 50 probes per second.
///
/// If there are many conflicts, for example because a router uses proxy ARP, each address is probed less often.
const MIN_PROBE_SPACING: Duration = Duration::from_millis(20);
/// Delay after a probe's timeout before checking whether the probe has completed.
const PROBE_END_DELAY: Duration = Duration::from_millis(10);
/// Polling interval for a conflict probe that has not completed by the expected time.
const LATE_PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// A VIP that needs conflict detection and that this node announces or is about to announce.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Candidate {
    /// Whether the VIP is being announced for the first time, that is, it has never had a leader.
    pub first: bool,
    /// The conflicting host recorded in the VIP's Lease, if any.
    pub recorded: Option<ConflictingHost>,
}

/// An ARP or NDP probe that checks whether another host uses `vip`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressQuery {
    pub vip: IpAddr,
    /// The host to probe by unicast. If `None`, the probe is sent to all hosts on the LAN.
    pub host: Option<ConflictingHost>,
    /// How long to wait for a reply.
    pub timeout: Duration,
}

/// An update to the conflict annotation of a VIP's Lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConflictRecord {
    Set(ConflictingHost),
    Clear,
}

/// Conflict detection state for all addresses that are being probed or are in conflict.
#[derive(Debug, Default)]
pub struct Conflicts {
    checks: BTreeMap<IpAddr, AddressCheck>,
}

#[derive(Debug)]
struct AddressCheck {
    /// Whether announcing the VIP is deferred until this check completes.
    withheld: bool,
    /// The host that claims the address.
    host: Option<ConflictingHost>,
    phase: Phase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// A probe has to be sent.
    Due(Target),
    /// A probe is in flight and is expected to complete at the given time.
    Probing(Target, Moment),
    /// The conflicting host has replied and will be probed again at the given time.
    Conflict(Moment),
    /// No other host uses the address.
    Free,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    AllHosts,
    ConflictingHost,
}

/// Describes a conflict on `vip` and how to resolve it. `led` is true if the VIP is announced despite the conflict.
#[must_use]
pub fn describe_conflict(vip: IpAddr, host: &ConflictingHost, led: bool) -> String {
    let ConflictingHost { mac, node, link } = host;
    let remedy = "remove the address from that host, or exclude it from the pool";
    if led {
        format!(
            "address conflict: another host ({mac}, seen on {link} of {node}) also uses {vip}, so clients may \
             reach the wrong host; {remedy}"
        )
    } else {
        format!(
            "{vip} is not announced because it is in use by another host ({mac}, seen on {link} of {node}); \
             {remedy}"
        )
    }
}

impl Conflicts {
    /// Advances conflict detection for all addresses to `now`, and returns the conflicts that have been resolved.
    ///
    /// - `candidates` holds the VIPs to check. The caller must include a VIP until the VIP is announced and its Lease
    ///   records no conflict.
    /// - `announces` returns whether this node should announce a VIP. If it returns false, that VIP's check is
    ///   cancelled.
    /// - `probing` holds the addresses that have a probe in flight.
    pub fn update(
        &mut self,
        candidates: &BTreeMap<IpAddr, Candidate>,
        announces: impl Fn(&IpAddr) -> bool,
        probing: &BTreeSet<IpAddr>,
        now: Moment,
    ) -> Vec<(IpAddr, ConflictingHost)> {
        self.checks.retain(|vip, check| announces(vip) && (check.phase != Phase::Free || candidates.contains_key(vip)));
        for (vip, candidate) in candidates {
            self.checks.entry(*vip).or_insert_with(|| AddressCheck {
                withheld: candidate.first,
                host: candidate.recorded.clone(),
                phase: Phase::Due(Target::AllHosts),
            });
        }
        let mut over = Vec::new();
        for (vip, check) in &mut self.checks {
            check.phase = match check.phase {
                Phase::Conflict(until) if until <= now => Phase::Due(Target::ConflictingHost),
                Phase::Probing(Target::ConflictingHost, _) if !probing.contains(vip) => Phase::Due(Target::AllHosts),
                Phase::Probing(Target::AllHosts, _) if !probing.contains(vip) => {
                    over.extend(check.host.take().map(|host| (*vip, host)));
                    Phase::Free
                }
                phase => phase,
            };
        }
        over
    }

    /// Returns the probes that are due. The caller must send them immediately.
    pub fn next_probes(&mut self, now: Moment) -> Vec<AddressQuery> {
        let mut queries = Vec::new();
        for (vip, check) in &mut self.checks {
            let Phase::Due(target) = check.phase else { continue };
            let timeout = if check.host.is_some() { CONFLICT_PROBE_TIMEOUT } else { PROBE_TIMEOUT };
            let host = check.host.clone().filter(|_| target == Target::ConflictingHost);
            queries.push(AddressQuery { vip: *vip, host, timeout });
            check.phase = Phase::Probing(target, now + timeout + PROBE_END_DELAY);
        }
        queries
    }

    /// Records that `host` claims `vip`, and returns whether this is a new conflict. `led` is true if this node already
    /// announces the VIP, and false if it is about to.
    pub fn observe_claim(&mut self, vip: IpAddr, host: ConflictingHost, led: bool, now: Moment) -> bool {
        if led {
            let new = || AddressCheck { withheld: false, host: None, phase: Phase::Due(Target::AllHosts) };
            self.checks.entry(vip).or_insert_with(new);
        }
        let checks = u32::try_from(self.checks.len()).unwrap_or(u32::MAX);
        let interval = REPROBE_INTERVAL.max(MIN_PROBE_SPACING * checks);
        let Some(check) = self.checks.get_mut(&vip) else { return false };
        check.withheld = !led;
        let known_mac = check.host.as_ref().map(|host| host.mac);
        // If several hosts claim the address, track the first until it stops replying and the whole LAN is probed
        // again.
        let asks_all_hosts = matches!(check.phase, Phase::Due(Target::AllHosts) | Phase::Probing(Target::AllHosts, _));
        if known_mac.is_some_and(|mac| mac != host.mac) && !asks_all_hosts {
            return false;
        }
        let is_new = known_mac != Some(host.mac);
        check.host = Some(host);
        check.phase = Phase::Conflict(now + interval);
        is_new
    }

    /// Returns whether `vip` must not be announced because conflict detection is pending or has found a conflict, or
    /// `None` if it is not being checked.
    #[must_use]
    pub fn withholds(&self, vip: IpAddr) -> Option<bool> {
        self.checks.get(&vip).map(|check| check.withheld && check.phase != Phase::Free)
    }

    /// Returns the VIPs that are being checked.
    pub fn checked(&self) -> impl Iterator<Item = IpAddr> {
        self.checks.keys().copied()
    }

    /// Returns each address that is in conflict, with the conflicting host.
    pub fn conflicting_hosts(&self) -> impl Iterator<Item = (IpAddr, &ConflictingHost)> {
        self.checks.iter().filter_map(|(vip, check)| Some((*vip, check.host.as_ref()?)))
    }

    /// Returns the conflict state to record in each VIP's Lease. Omits VIPs whose first probe is still running, so that
    /// their conflict annotations stay unchanged.
    pub fn records(&self) -> impl Iterator<Item = (IpAddr, ConflictRecord)> {
        self.checks.iter().filter_map(|(vip, check)| match &check.host {
            Some(host) => Some((*vip, ConflictRecord::Set(host.clone()))),
            None => (check.phase == Phase::Free).then_some((*vip, ConflictRecord::Clear)),
        })
    }

    /// Returns the deadline for the next call to [`update`](Self::update), or `None` if no timer is running.
    #[must_use]
    pub fn next_deadline(&self, now: Moment) -> Option<Moment> {
        let next = |check: &AddressCheck| match check.phase {
            Phase::Conflict(until) => Some(until),
            Phase::Probing(_, end) if end > now => Some(end),
            Phase::Probing(..) => Some(now + LATE_PROBE_INTERVAL),
            Phase::Due(_) | Phase::Free => None,
        };
        self.checks.values().filter_map(next).min()
    }
}

#[cfg(test)]
mod tests;
