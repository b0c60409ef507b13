//! Selects the suite `api`: the lab cases that `cargo xtask test --kubernetes` repeats with other Kubernetes versions.
//!
//! Most of a case's time goes into starting its cluster, so prefer cases of a group that is already included.

use crate::support::runner::{Case, Suite};

/// The groups that test the manifests, CRD validation, the admission policies and field ownership.
const GROUPS: [&str; 2] = ["control-plane", "gitops"];
/// The cases in other groups that test watches, Leases and status writes.
const CASES: [&str; 7] = [
    "no_request_is_lost_while_api_server_expires_watches",
    "deleted_vip_lease_is_recreated_with_one_leader",
    "service_gets_pool_address_and_vip_lease",
    "service_with_other_load_balancer_class_is_not_modified",
    "unsatisfiable_ip_requests_report_reason_and_succeed_once_fixed",
    "changing_type_from_load_balancer_clears_status_and_lease",
    "service_status_shows_leader_and_is_written_once_per_leader_change",
];

/// Adds `case` to the suite `api` if it is listed here.
pub(super) fn mark(case: Case) -> Case {
    let is_listed = case.group.is_some_and(|group| GROUPS.contains(&group)) || CASES.contains(&case.name.as_str());
    if is_listed { case.also_in(Suite::Api) } else { case }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_group_and_case_runs_in_api_suite() {
        let mut suite = crate::lab::all();
        suite.retain(|case| case.also_in == Some(Suite::Api) && !case.long);
        for group in GROUPS {
            assert!(suite.iter().any(|case| case.group == Some(group)), "the group {group} has no default case");
        }
        for name in CASES {
            assert!(suite.iter().any(|case| case.name == name), "{name} is not a default case");
        }
    }
}
