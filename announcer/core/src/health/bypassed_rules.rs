//! Reports node firewall rules that match a VIP in dsr mode. The datapath translates the destination before netfilter
//! runs, so external clients bypass these rules.

use std::{collections::BTreeMap, net::IpAddr};

use crate::{
    forwarding::Forwarding,
    problem::{ObjectKind, Problem, ProblemKind},
    state::{ClusterState, ObjectName, Service},
};

/// The destination IPs that this node's firewall rules match, each with the location of one such rule in the syntax of
/// `nft list chain`, for example `ip filter FORWARD`.
pub type FilteredDestinations = BTreeMap<IpAddr, String>;

/// Returns a warning for each Service whose traffic bypasses one of the rules in `filtered`.
#[must_use]
pub fn warnings(state: &ClusterState, forwarding: &Forwarding, filtered: &FilteredDestinations) -> Vec<Problem> {
    let matched = forwarding.services.iter().filter(|(_, backend)| backend.passthrough.is_none());
    let matched =
        matched.filter_map(|(frontend, backend)| Some((&backend.service, filtered.get_key_value(&frontend.vip)?)));
    // Packets for Cilium's node-local proxy are not translated.
    let is_translated = |name: &ObjectName| !state.objects.services.get(name).is_some_and(Service::is_cilium_proxy);
    let by_service: BTreeMap<_, _> = matched.filter(|(name, _)| is_translated(name)).collect();
    let warning = |(name, (vip, chain)): (&ObjectName, (&IpAddr, &String))| {
        let message = format!(
            "a firewall rule in the chain `{chain}` matches {vip}, but external clients bypass it, because Service \
             {name} is in dsr mode; to apply the rule, {}",
            state.forwarding_settings().passthrough_remedy(Some(name))
        );
        Problem::new(ProblemKind::FirewallRuleBypassed, ObjectKind::Service.named(name), message)
    };
    by_service.into_iter().map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        forwarding::tests::{cluster, endpoint, plan, web},
        names::FORWARDING_ANNOTATION,
    };

    #[test]
    fn rule_is_reported_only_if_it_matches_vip_in_dsr_mode() {
        let (mut state, election) = cluster();
        state.objects.endpoints.insert(web(), vec![endpoint("n2", "10.244.2.5")].into());
        let vip = *plan(&state, &election).vips.keys().next().unwrap();
        let reported = |state: &ClusterState, ip: IpAddr| {
            warnings(state, &plan(state, &election), &[(ip, "ip guard early".to_owned())].into())
        };
        let [Problem { object, message, .. }] = reported(&state, vip).try_into().unwrap();
        assert_eq!(object, ObjectKind::Service.named(web()));
        assert!(message.contains("ip guard early") && message.contains(FORWARDING_ANNOTATION), "{message}");
        assert_eq!(reported(&state, [203, 0, 113, 1].into()), []);
        let annotations = &mut state.objects.services.get_mut(&web()).unwrap().annotations;
        annotations.insert(FORWARDING_ANNOTATION.to_owned(), "passthrough".to_owned());
        assert_eq!(reported(&state, vip), []);
    }
}
