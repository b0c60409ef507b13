//! Status of pools: counts and conditions.

use std::net::IpAddr;

use super::{
    EventSeverity, EventSubject, ObjectEvent, PoolStatus, Write, WriteSequence,
    assignments::Assignments,
    pools::{PoolView, Pools},
};
use crate::{
    names,
    state::{Condition, Family, PoolCounts, reserved::ReservedAddresses},
    status::{are_shown, condition, is_new, stalled},
    status_reason::StatusReason,
};

/// Maximum address count in a pool's status, whose fields are signed 64-bit integers.
const MAX_COUNT: u128 = i64::MAX as u128;

/// Returns the status updates for pools whose status has changed.
pub(super) fn steps(
    pools: &Pools<'_>,
    assignments: &Assignments<'_, '_>,
    reserved: &ReservedAddresses<'_>,
) -> Vec<WriteSequence> {
    let counts = count(pools, assignments, reserved);
    pools.list.iter().zip(counts).filter_map(|(view, counts)| pool_step(view, counts)).collect()
}

fn count(pools: &Pools<'_>, assignments: &Assignments<'_, '_>, reserved: &ReservedAddresses<'_>) -> Vec<PoolCounts> {
    // Per pool and family: the number of addresses in use by Services, and the number of allocatable addresses that are
    // taken.
    let mut used = vec![[0u128; 2]; pools.list.len()];
    let mut unavailable = vec![[0u128; 2]; pools.list.len()];
    let mut add = |ip: IpAddr, by_service: bool| {
        let family = usize::from(ip.is_ipv6());
        for &i in pools.holding(ip) {
            used[i][family] += u128::from(by_service);
            // A Service may still have an address that the pool no longer assigns. The pool's total does not include
            // it.
            unavailable[i][family] += u128::from(pools.list[i].can_assign(ip));
        }
    };
    assignments.users.keys().chain(assignments.external_ips.keys()).for_each(|ip| add(*ip, true));
    assignments.foreign_ips.keys().filter(|ip| !assignments.is_used(**ip)).for_each(|ip| add(*ip, true));
    reserved.addresses().filter(|ip| !assignments.is_taken(*ip)).for_each(|ip| add(ip, false));
    let counts = |view: &PoolView<'_>, family: Family, used: u128, unavailable: u128| {
        let total = view.total(family);
        [total, total.saturating_sub(unavailable), used].map(|number| number.min(MAX_COUNT))
    };
    pools
        .list
        .iter()
        .zip(used.iter().zip(&unavailable))
        .map(|(view, (used, unavailable))| PoolCounts {
            v4: counts(view, Family::V4, used[0], unavailable[0]),
            v6: counts(view, Family::V6, used[1], unavailable[1]),
        })
        .collect()
}

fn pool_step(view: &PoolView<'_>, counts: PoolCounts) -> Option<WriteSequence> {
    let PoolView { name, pool, conflict, .. } = view;
    let (ready, reason, message) = match view.closed() {
        // A disabled pool is intentional, so it stays Ready.
        Some(closed) => (
            closed.reason == StatusReason::PoolDisabled,
            closed.reason,
            format!("cannot allocate new addresses: {}", closed.message),
        ),
        None if view.awaits_prefix() => {
            let why = "the pool has IPv6 suffix blocks and is waiting for a Router Advertisement to supply the prefix";
            (true, StatusReason::NoRouterPrefix, why.to_owned())
        }
        None if pool.dhcp.is_none() && counts.v4[0] == 0 && counts.v6[0] == 0 => (
            false,
            StatusReason::PoolEmpty,
            "the pool has no allocatable addresses; add a range to spec.blocks".to_owned(),
        ),
        None => (true, StatusReason::PoolReady, "the pool is ready to allocate addresses".to_owned()),
    };
    let ready = condition(&pool.conditions, pool.generation, names::CONDITION_READY, ready, reason, message);
    let (overlap, message) = match conflict {
        Some(other) => (
            StatusReason::CIDROverlap,
            format!(
                "the pool overlaps {other} and cannot allocate new addresses; change the blocks to remove the \
                 overlap"
            ),
        ),
        None => (StatusReason::NoOverlap, "the pool does not overlap an older pool".to_owned()),
    };
    let conflict = condition(
        &pool.conditions,
        pool.generation,
        names::CONDITION_POOL_CONFLICT,
        conflict.is_some(),
        overlap,
        message,
    );
    let warning = |reason, condition: &Condition| ObjectEvent {
        subject: EventSubject::Pool { name: (*name).to_owned(), uid: pool.uid.clone() },
        severity: EventSeverity::Warning,
        reason,
        note: condition.message.clone(),
    };
    let mut events = Vec::new();
    if conflict.status && is_new(&pool.conditions, &conflict) {
        events.push(warning(StatusReason::PoolConflict, &conflict));
    } else if !pool.errors.is_empty() && is_new(&pool.conditions, &ready) {
        events.push(warning(StatusReason::PoolInvalid, &ready));
    }
    let stalled = stalled(&pool.conditions, &ready, reason);
    let conditions: Vec<Condition> = [ready, conflict].into_iter().chain(stalled).collect();
    let is_from_cilium = names::cilium_name(name).is_some();
    let shown_counts = if is_from_cilium { counts.families_summed() } else { counts };
    if pool.counts == Some(shown_counts) && are_shown(&pool.conditions, &conditions) {
        return None;
    }
    let status = PoolStatus { counts, conditions };
    let write = Write::SetPool { name: (*name).to_owned(), uid: pool.uid.clone(), status };
    Some(WriteSequence { writes: vec![write], events })
}
