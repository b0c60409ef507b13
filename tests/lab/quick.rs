//! Selects the lab cases that `cargo xtask test` runs without `--all`.
//!
//! Most of a case's time goes into starting its cluster, so the selection consists of a few whole groups.

use super::diagnosis::explain;
use crate::support::runner::Case;

/// The groups that test serving, failover, BGP, kube-proxy and `explain`.
const GROUPS: [&str; 5] = ["serving", "agents", "bgp", "kube-proxy", explain::GROUP];

/// Marks `case` as quick if its group is listed here. A case with an upgrade is omitted, because it needs a second
/// build of the agent.
pub(super) fn mark(case: Case) -> Case {
    let is_listed = case.group.is_some_and(|group| GROUPS.contains(&group));
    if is_listed && !case.upgrades { case.quick() } else { case }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_listed_group_has_quick_case() {
        let cases = crate::lab::all();
        for group in GROUPS {
            assert!(cases.iter().any(|case| case.group == Some(group) && case.quick && !case.long), "{group}");
        }
    }
}
