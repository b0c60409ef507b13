//! Tracks released addresses.
//!
//! Each is reserved for its previous Services, by namespace and name, so a Service that is deleted and re-created
//! (`kubectl replace --force`, a chart reinstall, a restore) gets its address back. Other Services get it only after
//! the pool's cooldown, and only if the pool has no unused address.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
};

use super::pools::Pools;
use crate::state::{ClusterState, ObjectName, VipLease};

/// Maximum number of Leases retained for released addresses.
const MAX_RETAINED: usize = 1_024;
const RETENTION_SECS: i64 = 7 * 24 * 3_600;
/// How long a conflicting address is excluded from allocation, in seconds.
const CONFLICT_QUARANTINE_SECS: i64 = 600;

/// Released addresses, each with its previous Services, so that a re-created Service gets its address back.
#[derive(Debug, Default)]
pub(super) struct FreedAddresses<'w> {
    all: HashMap<IpAddr, Freed<'w>>,
    /// The current time, in Unix seconds.
    now: i64,
}

#[derive(Debug)]
struct Freed<'w> {
    lease: &'w VipLease,
    /// When the address was released, in Unix seconds.
    released_at: i64,
    /// Whether the address was released because another host uses it.
    has_address_conflict: bool,
}

impl Freed<'_> {
    /// Whether `service` used this address. This includes a Service that shared the address and stopped using it before
    /// the address was released.
    fn was_of(&self, service: &ObjectName) -> bool {
        self.lease.services.contains(service) || self.lease.sharing_terms.contains_key(service)
    }
}

impl<'w> FreedAddresses<'w> {
    /// Collects the addresses whose Leases are marked as released.
    pub(super) fn new(state: &'w ClusterState, now: i64) -> Self {
        let freed = state.objects.freed_addresses.iter().map(|(ip, lease)| {
            let released_at = lease.released_at.unwrap_or(now);
            (*ip, Freed { lease, released_at, has_address_conflict: lease.conflict.is_some() })
        });
        Self { all: freed.collect(), now }
    }

    /// Adds an address that is being released in this allocator run.
    pub(super) fn insert(&mut self, ip: IpAddr, lease: &'w VipLease) {
        self.all.insert(ip, Freed { lease, released_at: self.now, has_address_conflict: false });
    }

    /// Whether `ip` was released because of an address conflict.
    pub(super) fn has_address_conflict(&self, ip: IpAddr) -> bool {
        self.all.get(&ip).is_some_and(|freed| freed.has_address_conflict)
    }

    /// Number of addresses that are quarantined after a conflict.
    pub(super) fn conflicting(&self) -> usize {
        self.all
            .values()
            .filter(|freed| freed.has_address_conflict && freed.released_at + CONFLICT_QUARANTINE_SECS > self.now)
            .count()
    }

    /// Returns the end of the cooldown during which `ip` is reserved for its previous Services, in Unix seconds, or
    /// `None` if it is not reserved.
    pub(super) fn kept_for_former(&self, ip: IpAddr, pools: &Pools<'_>) -> Option<i64> {
        let cooldown = pools.containing(ip).map(|view| view.pool.cooldown).max().unwrap_or_default();
        let freed = self.all.get(&ip).filter(|freed| !freed.has_address_conflict)?;
        Some(freed.released_at.min(self.now) + cooldown).filter(|until| *until > self.now)
    }

    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        self.all.contains_key(&ip)
    }

    /// The addresses previously assigned to this Service.
    pub(super) fn of<'a>(&'a self, service: &'a ObjectName) -> impl Iterator<Item = IpAddr> + 'a {
        let is_own = |freed: &Freed<'_>| !freed.has_address_conflict && freed.was_of(service);
        self.all.iter().filter(move |(_, freed)| is_own(freed)).map(|(ip, _)| *ip)
    }

    /// Returns the Unix time at which `ip` becomes available to `service`, or `None` if it is available now.
    pub(super) fn kept_until(&self, ip: IpAddr, service: &ObjectName, pools: &Pools<'_>) -> Option<i64> {
        let freed = self.all.get(&ip).filter(|freed| freed.has_address_conflict || !freed.was_of(service))?;
        let cooldown = pools.containing(ip).map(|view| view.pool.cooldown).max().unwrap_or_default();
        let cooldown = if freed.has_address_conflict { CONFLICT_QUARANTINE_SECS } else { cooldown };
        // A backward clock step must not extend the reservation.
        Some(freed.released_at.min(self.now) + cooldown).filter(|until| *until > self.now)
    }

    /// All released addresses, least recently released first.
    pub(super) fn oldest_first(&self) -> Vec<IpAddr> {
        let mut all: Vec<(i64, IpAddr)> = self.all.iter().map(|(ip, freed)| (freed.released_at, *ip)).collect();
        all.sort_unstable();
        all.into_iter().map(|(_, ip)| ip).collect()
    }
}

/// Returns the released addresses whose Leases should be deleted, with each Lease's resource version.
///
/// A Lease is deleted in any of these cases:
///
/// - Its retention time has passed.
/// - Its address is not among the [`MAX_RETAINED`] most recently released addresses.
/// - Its address was returned to a DHCP server.
pub(super) fn outdated(state: &ClusterState, now: i64, is_kept: impl Fn(IpAddr) -> bool) -> BTreeMap<IpAddr, &str> {
    let mut all: Vec<_> = state.objects.freed_addresses.iter().collect();
    all.sort_unstable_by_key(|(ip, lease)| (std::cmp::Reverse(lease.released_at.unwrap_or(now)), **ip));
    let mut outdated = BTreeMap::new();
    for (rank, (ip, lease)) in all.into_iter().enumerate() {
        let is_expired = now.saturating_sub(lease.released_at.unwrap_or(now)) > RETENTION_SECS;
        let is_returned = lease.dhcp.is_some() && !is_kept(*ip) && !awaits_decline(state, *ip, lease);
        if rank >= MAX_RETAINED || is_expired || is_returned {
            outdated.insert(*ip, lease.resource_version.as_str());
        }
    }
    outdated
}

/// Whether `ip` is in conflict and the DHCP client has yet to decline it. Until then, its Lease records the conflict.
fn awaits_decline(state: &ClusterState, ip: IpAddr, lease: &VipLease) -> bool {
    let leased = lease.dhcp.as_ref().and_then(|dhcp| state.host.dhcp.get(&dhcp.client.mac)?.lease.as_ref());
    lease.conflict.is_some() && leased.is_some_and(|(held, _)| IpAddr::from(*held) == ip)
}

/// Formats a Unix time as a UTC time of day.
pub(super) fn clock(unix_time: i64) -> String {
    let of_day = unix_time.rem_euclid(86_400);
    format!("{:02}:{:02}:{:02} UTC", of_day / 3_600, of_day / 60 % 60, of_day % 60)
}

#[cfg(test)]
mod tests {
    use crate::{
        ipam::{
            IpamSettings,
            fixtures::{SETTINGS, asking, condition, ip, name, plans, pool, service, shown, state},
        },
        state::{ClusterState, ObjectName, Pool, Service},
    };

    fn at(unix_time: i64) -> IpamSettings {
        IpamSettings { unix_time, ..SETTINGS }
    }

    /// Returns a cluster with the pool `lan`, which has the given blocks and a cooldown of 60 s.
    fn lan(blocks: &[&str]) -> ClusterState {
        state([("lan", Pool { cooldown: 60, ..pool(blocks) })])
    }

    fn add(state: &mut ClusterState, text: &str, new: Service, now: i64) {
        state.objects.services.insert(name(text), new);
        plans(state, &at(now));
    }

    fn delete(state: &mut ClusterState, text: &str, now: i64) {
        state.objects.services.remove(&name(text));
        plans(state, &at(now));
    }

    #[test]
    fn recreated_service_gets_previous_address_back() {
        let mut state = lan(&["10.0.0.1-10.0.0.9"]);
        add(&mut state, "a", service(), 0);
        add(&mut state, "b", service(), 0);
        assert_eq!(shown(&state, "b"), ["10.0.0.2"]);
        delete(&mut state, "b", 10);
        delete(&mut state, "a", 10);
        add(&mut state, "other", service(), 20);
        assert_eq!(shown(&state, "other"), ["10.0.0.3"], "other Services get unused addresses first");
        add(&mut state, "b", service(), 100_000);
        assert_eq!(shown(&state, "b"), ["10.0.0.2"]);
        assert_eq!((state.objects.vip_leases.len(), state.objects.freed_addresses.len()), (2, 1));
    }

    #[test]
    fn released_address_is_reassigned_only_after_cooldown() {
        for new in [service(), asking("10.0.0.1")] {
            let mut state = lan(&["10.0.0.1/32"]);
            add(&mut state, "a", service(), 3_600);
            delete(&mut state, "a", 3_600);
            add(&mut state, "other", new, 3_659);
            let (reason, message) = condition(&state, "other");
            assert!(shown(&state, "other").is_empty());
            assert!(reason == "AddressInCooldown" && message.contains("01:01:00 UTC"), "{reason}: {message}");
            assert!(!message.contains("shop/a"), "must not reveal the previous Service's name");
            let plan = crate::ipam::plan(&state, &at(3_659));
            assert_eq!((plan.is_done(), plan.recheck_at), (true, Some(3_660)));
            plans(&mut state, &at(3_660));
            assert_eq!(shown(&state, "other"), ["10.0.0.1"]);
            assert!(state.objects.freed_addresses.is_empty());
        }
    }

    #[test]
    fn service_with_same_name_in_other_namespace_does_not_get_released_ip() {
        let mut state = lan(&["10.0.0.1/32"]);
        add(&mut state, "a", service(), 0);
        delete(&mut state, "a", 0);
        let thief = ObjectName { namespace: "tenant".into(), name: "a".into() };
        state.objects.services.insert(thief.clone(), service());
        plans(&mut state, &at(1));
        assert!(state.objects.services[&thief].ingress.is_empty());
    }

    #[test]
    fn vip_lease_of_released_address_is_deleted_after_retention_time() {
        let mut state = lan(&["10.0.0.1/32"]);
        add(&mut state, "a", service(), 0);
        delete(&mut state, "a", 0);
        assert!(state.objects.freed_addresses.contains_key(&ip("10.0.0.1")));
        plans(&mut state, &at(super::RETENTION_SECS + 1));
        assert!(state.objects.freed_addresses.is_empty());
    }
}
