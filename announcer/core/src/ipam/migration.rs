//! Migrations: Services that lose their addresses because the pools changed. All affected Services are notified first.
//! After a grace period, in which the pools can be restored or corrected, they move to their new addresses, one at a
//! time in each namespace. A Service whose status cannot be written therefore does not block other namespaces.
//!
//! The notification is recorded in each Service's condition, so it survives an allocator restart.

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
};

use super::{
    ServiceStatus,
    assignments::{Assignments, ReleaseReason, ServiceClaim, status_addresses},
    writes::{condition_of, join_addresses},
};
use crate::{
    state::ObjectName,
    status::{address_conditions::AddressConditions, cut, service::is_shown},
    status_reason::StatusReason,
};

/// Pending migrations: Services that must move to other addresses in a later allocator run.
#[derive(Debug, Default)]
pub(super) struct Migrations<'w> {
    /// The Services that are waiting to move to other addresses. The value is the Service status that warns of the
    /// move, or `None` if that status has already been written.
    waiting: HashMap<&'w ObjectName, Option<ServiceStatus>>,
    /// The old addresses that the waiting Services keep until they migrate.
    pub(super) kept: HashSet<IpAddr>,
    /// When the next grace period ends, in Unix seconds.
    pub(super) recheck_at: Option<i64>,
}

/// The grace period, in seconds, after a Service's status warns that a pool change will replace its addresses. The
/// Service keeps its old addresses during this time.
const GRACE_PERIOD_SECS: i64 = 60;

impl<'w> Migrations<'w> {
    /// Determines which Services must wait before they migrate to other addresses. `now` is in Unix seconds.
    pub(super) fn new(assignments: &Assignments<'_, 'w>, conditions: &AddressConditions<'_, '_>, now: i64) -> Self {
        let mut migrations = Self::default();
        let mut busy_namespaces = HashSet::new();
        for (i, claim) in assignments.claims.iter().enumerate() {
            let leaving: Vec<IpAddr> =
                status_addresses(claim.named).filter(|ip| !claim.addresses.contains(ip)).collect();
            let Some(why) = pool_change_reason(i, &leaving, assignments) else { continue };
            let status = leaving_status(claim, &leaving, &why, conditions);
            let grace_end = status.condition.last_transition.map(|notified| notified + GRACE_PERIOD_SECS);
            let name = claim.named.name;
            if !is_shown(claim.named, &status) {
                migrations.waiting.insert(name, Some(status));
            } else if grace_end.is_some_and(|end| end > now) {
                migrations.recheck_at = migrations.recheck_at.into_iter().chain(grace_end).min();
                migrations.waiting.insert(name, None);
            } else if busy_namespaces.contains(&name.namespace) {
                migrations.waiting.insert(name, None);
            } else {
                // The Service moves in this plan, so the others in its namespace wait for the next.
                busy_namespaces.insert(name.namespace.clone());
                continue;
            }
            migrations.kept.extend(leaving);
        }
        migrations
    }

    /// Whether the Service is waiting to move to other addresses.
    pub(super) fn is_pending(&self, name: &ObjectName) -> bool {
        self.waiting.contains_key(name)
    }

    /// Returns the status that warns of the Service's pending move, unless it has already been written.
    pub(super) fn warning(&self, name: &ObjectName) -> Option<&ServiceStatus> {
        self.waiting.get(name)?.as_ref()
    }
}

/// Returns the reason why the Service must release the addresses in `leaving`, if the only cause is a pool change.
///
/// Returns `None` if there is any other cause. The addresses are then released without a grace period.
fn pool_change_reason(index: usize, leaving: &[IpAddr], assignments: &Assignments<'_, '_>) -> Option<String> {
    let reasons = leaving.iter().map(|ip| assignments.release_reason(index, *ip).filter(ReleaseReason::is_by_pools));
    let reasons: Vec<ReleaseReason> = reasons.collect::<Option<_>>()?;
    reasons.first().map(ReleaseReason::to_string)
}

/// Builds a Service status with a warning that a pool change will replace or release the Service's addresses. The
/// status still lists the old addresses.
fn leaving_status(
    claim: &ServiceClaim<'_>,
    leaving: &[IpAddr],
    why: &str,
    conditions: &AddressConditions<'_, '_>,
) -> ServiceStatus {
    let addresses: Vec<IpAddr> = status_addresses(claim.named).collect();
    let new: Vec<IpAddr> = claim.addresses.iter().copied().filter(|ip| !addresses.contains(ip)).collect();
    let what = if new.is_empty() { "released".to_owned() } else { format!("replaced by {}", join_addresses(&new)) };
    let message = cut(format!("{} will be {what}: {why}", join_addresses(leaving)));
    ServiceStatus {
        ip_mode: claim.ip_mode,
        condition: condition_of(claim, false, StatusReason::PoolChanged, message),
        conflict: conditions.conflict(claim.named, &addresses),
        announced: conditions.announced(claim.named, &addresses),
        ignored: conditions.ignored(claim.named),
        unreachable: conditions.unreachable(claim.named),
        addresses,
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        ipam::{
            EventSeverity, IpamPlan, IpamSettings, Write,
            fixtures::{SETTINGS, condition, name, plans, pool, run, selecting, service, shown, state, writes},
            plan,
        },
        state::{ClusterState, ObjectName, Pool, Service},
    };

    /// Returns a cluster in which three Services have 10.0.0.1 to 10.0.0.3 from the pool `lan`.
    fn served() -> ClusterState {
        let mut state = state([("lan", pool(&["10.0.0.1-10.0.0.9"]))]);
        for (created, text) in ["a", "b", "c"].into_iter().enumerate() {
            state.objects.services.insert(name(text), Service { created: created as i64, ..service() });
        }
        plans(&mut state, &SETTINGS);
        state
    }

    fn all_shown(state: &ClusterState) -> Vec<String> {
        ["a", "b", "c"].iter().map(|text| shown(state, text).join(",")).collect()
    }

    fn events(plan: &IpamPlan) -> Vec<(&'static str, EventSeverity, String)> {
        let events = plan.releases.iter().chain(&plan.grants).flat_map(|step| &step.events);
        events.map(|event| (event.reason.name(), event.severity, event.note.clone())).collect()
    }

    /// Runs the allocator until the state converges. Returns the plans, and the Services' addresses after each change.
    fn history(state: &mut ClusterState) -> (Vec<IpamPlan>, Vec<Vec<String>>) {
        let (mut now, planned) = (state.clone(), plans(state, &SETTINGS));
        let mut history = vec![all_shown(&now)];
        for plan in &planned {
            for write in writes(plan) {
                run(&mut now, [&write]);
                if history.last() != Some(&all_shown(&now)) {
                    history.push(all_shown(&now));
                }
            }
        }
        (planned, history)
    }

    #[test]
    fn ip_in_service_status_is_restored_immediately_after_being_overwritten() {
        for foreign in ["203.0.113.7", "10.0.0.9"] {
            let mut state = served();
            state.objects.services.get_mut(&name("b")).unwrap().ingress[0].ip = foreign.parse().unwrap();
            let planned = plan(&state, &SETTINGS);
            run(&mut state, &writes(&planned));
            assert_eq!(all_shown(&state), ["10.0.0.1", "10.0.0.2", "10.0.0.3"]);
            let notified =
                format!("{foreign} released: another controller or a user wrote the address to the Service's status");
            assert!(events(&planned).contains(&("AddressReleased", EventSeverity::Warning, notified)), "{planned:?}");
        }
    }

    #[test]
    fn replacing_pool_warns_then_migrates_services_one_by_one() {
        let mut state = served();
        state.objects.pools = [("new".to_owned(), pool(&["10.1.0.1-10.1.0.9"]))].into();
        let (planned, history) = history(&mut state);
        assert_eq!(
            history,
            [
                ["10.0.0.1", "10.0.0.2", "10.0.0.3"],
                ["10.1.0.1", "10.0.0.2", "10.0.0.3"],
                ["10.1.0.1", "10.1.0.2", "10.0.0.3"],
                ["10.1.0.1", "10.1.0.2", "10.1.0.3"],
            ]
        );
        let first = events(&planned[0]);
        let why = "10.0.0.1 will be replaced by 10.1.0.1: the address is no longer in any pool".to_owned();
        assert_eq!((first.len(), &first[0]), (3, &("AddressReleasePending", EventSeverity::Warning, why)));
        let then = [
            (
                "AddressReleased",
                EventSeverity::Warning,
                "10.0.0.1 released: the address is no longer in any pool".to_owned(),
            ),
            ("AddressAssigned", EventSeverity::Normal, "10.1.0.1 assigned from pool new".to_owned()),
        ];
        assert_eq!(events(&planned[1]), then);
        assert_eq!(state.objects.vip_leases.len(), 3);
    }

    #[test]
    fn unwritable_service_does_not_block_migration_in_other_namespace() {
        let mut state = served();
        let frozen = ObjectName { namespace: "tenant".into(), name: "frozen".into() };
        state.objects.services.insert(frozen.clone(), Service { created: -1, ..service() });
        plans(&mut state, &SETTINGS);
        state.objects.pools = [("new".to_owned(), pool(&["10.1.0.1-10.1.0.9"]))].into();
        for round in 0..10 {
            // Only the warning is written to the oldest Service. A step ends at its first failed write.
            let fails =
                |write: &Write| round > 0 && matches!(write, Write::SetService { service, .. } if *service == frozen);
            let planned = plan(&state, &SETTINGS);
            for step in planned.releases.iter().chain(&planned.grants) {
                run(&mut state, step.writes.iter().take_while(|write| !fails(write)));
            }
        }
        assert_eq!(state.objects.services[&frozen].ingress[0].ip.to_string(), "10.0.0.4");
        assert_eq!(all_shown(&state), ["10.1.0.2", "10.1.0.3", "10.1.0.4"]);
    }

    #[test]
    fn services_keep_ips_of_deleted_pool_until_grace_period_ends() {
        let mut state = served();
        state.objects.pools.clear();
        assert!(plans(&mut state, &SETTINGS).is_empty());
        state.objects.pools.insert("new".to_owned(), pool(&["10.1.0.1-10.1.0.9"]));
        let first = plan(&state, &SETTINGS);
        run(&mut state, &writes(&first));
        for service in state.objects.services.values_mut() {
            service.conditions[0].last_transition = Some(100);
        }
        let notified = all_shown(&state);
        let later = |unix_time| plan(&state, &IpamSettings { unix_time, ..SETTINGS });
        assert_eq!((notified.join(" ").as_str(), later(159).is_done()), ("10.0.0.1 10.0.0.2 10.0.0.3", true));
        assert_eq!(later(159).recheck_at, Some(160));
        assert!(!later(160).is_done());
    }

    #[test]
    fn services_keep_their_ips_if_deleted_pool_is_restored_within_grace_period() {
        let mut state = served();
        state.objects.pools.insert("other".to_owned(), pool(&["10.1.0.1-10.1.0.9"]));
        let lan = state.objects.pools.remove("lan").unwrap();
        let first = plan(&state, &SETTINGS);
        run(&mut state, &writes(&first));
        assert_eq!(condition(&state, "a").0, "PoolChanged");
        state.objects.pools.insert("lan".to_owned(), lan);
        assert_eq!(history(&mut state).1.len(), 1);
        assert_eq!(condition(&state, "a").0, "Satisfied");
    }

    #[test]
    fn swapping_pool_selectors_migrates_services_one_by_one() {
        let mut state = state([
            ("x", Pool { selector: selecting("app", "x"), ..pool(&["10.0.0.1/32"]) }),
            ("y", Pool { selector: selecting("app", "y"), ..pool(&["10.1.0.1/32"]) }),
        ]);
        for text in ["a", "b", "c"] {
            let mut service = service();
            service.labels.insert("app".into(), if text == "a" { "x" } else { "y" }.into());
            state.objects.services.insert(name(text), service);
        }
        plans(&mut state, &SETTINGS);
        assert_eq!(all_shown(&state), ["10.0.0.1", "10.1.0.1", ""]);
        for (pool, app) in [("x", "y"), ("y", "x")] {
            state.objects.pools.get_mut(pool).unwrap().selector = selecting("app", app);
        }
        let steps = history(&mut state).1;
        assert_eq!(steps.last().unwrap(), &["10.1.0.1", "10.0.0.1", ""]);
        let differing = |pair: &[Vec<String>]| pair[0].iter().zip(&pair[1]).filter(|(a, b)| a != b).count();
        assert!(steps.windows(2).all(|pair| differing(pair) == 1), "{steps:?}");
    }

    #[test]
    fn service_of_deleted_pool_becomes_pending_when_other_pools_are_full() {
        let mut state = served();
        state.objects.pools = [("new".to_owned(), pool(&["10.1.0.1/32"]))].into();
        plans(&mut state, &SETTINGS);
        assert_eq!(all_shown(&state), ["10.1.0.1", "", ""]);
        assert_eq!((condition(&state, "b").0.as_str(), state.objects.vip_leases.len()), ("OutOfIPs", 1));
    }
}
