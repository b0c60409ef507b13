//! Status of policies: counts and conditions.

use std::collections::{BTreeMap, HashMap};

use super::{are_shown, condition, stalled};
use crate::{
    api_writes::{PolicyStatus, Write, WriteSequence},
    election::eligibility::count_nodes,
    names,
    state::{ClusterState, Condition, Moment, ObjectName, Policy},
    status_reason::StatusReason,
};

/// The labels by which policies select each Service. They are computed once for all policies.
type LabelCache<'w> = HashMap<&'w ObjectName, BTreeMap<String, String>>;

/// Returns the status updates for policies whose status has changed.
pub(crate) fn steps(state: &ClusterState, now: Moment) -> Vec<WriteSequence> {
    let mut labels = HashMap::new();
    let policies = state.objects.policies.iter();
    policies.filter_map(|(name, policy)| policy_step(state, name, policy, now, &mut labels)).collect()
}

fn policy_step<'w>(
    state: &'w ClusterState,
    name: &str,
    policy: &Policy,
    now: Moment,
    labels: &mut LabelCache<'w>,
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
    let services = if policy.errors.is_empty() { count_services(state, policy, labels) } else { 0 };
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

/// Counts the LoadBalancer Services that `policy` selects.
fn count_services<'w>(state: &'w ClusterState, policy: &Policy, cache: &mut LabelCache<'w>) -> u64 {
    let mut count = 0;
    for (name, service) in &state.objects.services {
        if !service.load_balancer || !policy.pools.contains_ip_of(state, service) {
            continue;
        }
        if policy.service_selector.is_empty() {
            count += 1;
            continue;
        }
        let labels = cache.entry(name).or_insert_with(|| service.selectable_labels(name));
        count += u64::from(policy.service_selector.matches(labels));
    }
    count
}

#[cfg(test)]
mod tests {
    use crate::{
        ipam::{
            Write,
            fixtures::{SETTINGS, state},
            plan,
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
