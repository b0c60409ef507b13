//! Status of pools and policies: counts and conditions.

use std::{collections::HashMap, net::IpAddr};

use super::{
    EventSeverity, EventSubject, ObjectEvent, PolicyStatus, PoolStatus, Write, WriteSequence,
    assignments::Assignments,
    pools::{PoolView, Pools},
    refusal::cut,
    reserved::ReservedAddresses,
    writes::is_same_condition,
};
use crate::{
    election::eligibility::count_nodes,
    names,
    state::{ClusterState, Condition, Family, Moment, ObjectName, Policy, PoolCounts},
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

/// Returns the status updates for policies whose status has changed.
pub(super) fn policy_steps(state: &ClusterState, now: Moment) -> Vec<WriteSequence> {
    let mut labels = HashMap::new();
    let policies = state.objects.policies.iter();
    policies.filter_map(|(name, policy)| policy_step(state, name, policy, now, &mut labels)).collect()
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
            (true, StatusReason::NoAdvertisedPrefix, why.to_owned())
        }
        None if pool.dhcp.is_none() && counts.v4[0] == 0 && counts.v6[0] == 0 => (
            false,
            StatusReason::PoolEmpty,
            "the pool has no allocatable addresses; add a range to spec.blocks".to_owned(),
        ),
        None => (true, StatusReason::PoolReady, "the pool is ready to allocate addresses".to_owned()),
    };
    let ready = condition(&pool.conditions, pool.generation, names::CONDITION_READY, ready, reason, message);
    let conflict = match conflict {
        Some(other) => {
            let message = format!(
                "the pool overlaps {other} and cannot allocate new addresses; change the blocks to remove the \
                 overlap"
            );
            condition(
                &pool.conditions,
                pool.generation,
                names::CONDITION_POOL_CONFLICT,
                true,
                StatusReason::CIDROverlap,
                message,
            )
        }
        None => {
            let message = "the pool does not overlap an older pool".to_owned();
            condition(
                &pool.conditions,
                pool.generation,
                names::CONDITION_POOL_CONFLICT,
                false,
                StatusReason::NoOverlap,
                message,
            )
        }
    };
    let subject = || EventSubject::Pool { name: (*name).to_owned(), uid: pool.uid.clone() };
    let mut events = Vec::new();
    if conflict.status && is_new(&pool.conditions, &conflict) {
        let note = cut(conflict.message.clone());
        events.push(ObjectEvent {
            subject: subject(),
            severity: EventSeverity::Warning,
            reason: StatusReason::PoolConflict,
            note,
        });
    } else if !pool.errors.is_empty() && is_new(&pool.conditions, &ready) {
        let note = cut(ready.message.clone());
        events.push(ObjectEvent {
            subject: subject(),
            severity: EventSeverity::Warning,
            reason: StatusReason::PoolInvalid,
            note,
        });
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

fn policy_step<'w>(
    state: &'w ClusterState,
    name: &str,
    policy: &Policy,
    now: Moment,
    labels: &mut HashMap<&'w ObjectName, std::collections::BTreeMap<String, String>>,
) -> Option<WriteSequence> {
    let nodes = if policy.errors.is_empty() { count_nodes(state, policy, now) as u64 } else { 0 };
    let (ready, reason, message) = if let Some(error) = policy.errors.first() {
        (false, StatusReason::PolicyInvalid, format!("the policy is invalid and announces nothing: {error}"))
    } else if !policy.load_balancer_ips && !policy.external_ips {
        let why = "the policy announces nothing; set spec.loadBalancerIPs or spec.externalIPs to true";
        (false, StatusReason::NothingToAnnounce, why.to_owned())
    } else if nodes == 0 {
        let why = "no healthy node matches both spec.nodeSelector and spec.interfaces; correct these fields, or check \
             the nodes with `kubectl announcer status`";
        (true, StatusReason::NoNode, why.to_owned())
    } else {
        (true, StatusReason::PolicyReady, "the policy announces the selected Services".to_owned())
    };
    let services = state.objects.services.iter().filter(|(_, service)| service.load_balancer);
    let services = services.filter(|(_, service)| policy.pools.contains_ip_of(state, service));
    let services = services.filter(|(name, service)| {
        policy.service_selector.is_empty()
            || policy.service_selector.matches(labels.entry(name).or_insert_with(|| service.selectable_labels(name)))
    });
    let services = if policy.errors.is_empty() { services.count() as u64 } else { 0 };
    let ready = condition(&policy.conditions, policy.generation, names::CONDITION_READY, ready, reason, message);
    let stalled = stalled(&policy.conditions, &ready, reason);
    let conditions: Vec<Condition> = std::iter::once(ready).chain(stalled).collect();
    // The status of Cilium's policies has no counts.
    let are_counts_shown = policy.counts == Some([services, nodes]) || names::cilium_name(name).is_some();
    if are_counts_shown && are_shown(&policy.conditions, &conditions) {
        return None;
    }
    let status = PolicyStatus { services, nodes, conditions };
    let write = Write::SetPolicy { name: name.to_owned(), uid: policy.uid.clone(), status };
    Some(WriteSequence { writes: vec![write], events: vec![] })
}

/// Returns the `Stalled` condition if the object is not ready.
///
/// Only a configuration error makes an object not ready. A node or a router that is down changes just the reason,
/// because deployment tools wait for `Ready`, and would block unrelated changes meanwhile.
pub(super) fn stalled(shown: &[Condition], ready: &Condition, reason: StatusReason) -> Option<Condition> {
    let generation = ready.observed_generation.unwrap_or_default();
    let message = ready.message.clone();
    (!ready.status).then(|| condition(shown, generation, names::CONDITION_STALLED, true, reason, message))
}

pub(super) fn condition(
    shown: &[Condition],
    generation: i64,
    kind: &str,
    status: bool,
    reason: StatusReason,
    message: String,
) -> Condition {
    let old = shown.iter().find(|old| old.kind == kind && old.status == status);
    Condition {
        kind: kind.to_owned(),
        status,
        reason: reason.name().to_owned(),
        message: cut(message),
        observed_generation: (generation > 0).then_some(generation),
        last_transition: old.and_then(|old| old.last_transition),
    }
}

pub(super) fn are_shown(shown: &[Condition], wanted: &[Condition]) -> bool {
    let has = |all: &[Condition], kind: &str| all.iter().any(|condition| condition.kind == kind);
    has(shown, names::CONDITION_STALLED) == has(wanted, names::CONDITION_STALLED)
        && wanted.iter().all(|wanted| shown.iter().any(|old| old.kind == wanted.kind && is_same_condition(old, wanted)))
}

/// Whether the condition `new` must be written: either `shown` has no condition of the same type, or that condition has
/// a different status or message.
pub(super) fn is_new(shown: &[Condition], new: &Condition) -> bool {
    !shown.iter().any(|old| old.kind == new.kind && (old.status, &old.message) == (new.status, &new.message))
}

#[cfg(test)]
mod tests {
    use crate::{
        ipam::{
            fixtures::{SETTINGS, state},
            plan,
            plan::Write,
        },
        state::{ClusterState, DatapathHealth, Heartbeat, LinkReport, Liveness, Node, NodeReport, Policy},
    };

    fn policy_status(state: &ClusterState) -> (u64, bool, String) {
        let steps = plan(state, &SETTINGS).statuses;
        let mut writes = steps.iter().flat_map(|step| &step.writes);
        let status = writes.find_map(|write| match write {
            Write::SetPolicy { status, .. } => Some(status),
            _ => None,
        });
        let status = status.unwrap();
        let ready = &status.conditions[0];
        (status.nodes, ready.status, ready.reason.clone())
    }

    #[test]
    fn policy_status_counts_eligible_nodes_and_is_not_ready_if_there_are_none() {
        let mut state = state([]);
        state.objects.policies.insert("all".into(), Policy { load_balancer_ips: true, ..Policy::default() });
        assert_eq!(policy_status(&state), (0, true, "NoNode".to_owned()), "no node runs announcer");
        let (name, mac, addresses, prefixes) = ("eth0".into(), Default::default(), Vec::new(), Vec::new());
        let link = LinkReport { name, mac, addresses, up: true, mtu: 1_500, prefixes };
        for node in ["n1", "n2"] {
            let report = NodeReport { ready: true, links: vec![link.clone()], ..NodeReport::default() };
            state.objects.nodes.insert(node.into(), Node::default());
            state.membership.insert_heartbeat(node.into(), Heartbeat { report, ..Heartbeat::default() });
        }
        assert_eq!(policy_status(&state), (2, true, "PolicyReady".to_owned()));
        let faults: [fn(&mut ClusterState); 6] = [
            |state| _ = state.membership.heartbeats_mut().remove("n2"),
            |state| state.objects.nodes.get_mut("n2").unwrap().network_unavailable = true,
            |state| {
                _ = state
                    .membership
                    .datapaths_mut()
                    .insert("n2".into(), DatapathHealth { liveness: Liveness::Dead, ..DatapathHealth::default() })
            },
            |state| state.membership.heartbeats_mut().get_mut("n2").unwrap().report.ready = false,
            |state| state.membership.heartbeats_mut().get_mut("n2").unwrap().report.links[0].up = false,
            |state| state.membership.heartbeats_mut().get_mut("n2").unwrap().report.links[0].name = "wlan0".into(),
        ];
        state.objects.policies.get_mut("all").unwrap().interfaces = vec!["eth.*".into()];
        for (number, fault) in faults.into_iter().enumerate() {
            let mut state = state.clone();
            fault(&mut state);
            assert_eq!(policy_status(&state), (1, true, "PolicyReady".to_owned()), "fault {number}");
        }
        state.objects.policies.get_mut("all").unwrap().interfaces = vec!["enp.*".into()];
        assert_eq!(policy_status(&state), (0, true, "NoNode".to_owned()), "no interface matches");
    }
}
