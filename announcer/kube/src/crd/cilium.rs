//! Converts Cilium's pools and L2 announcement policies to announcer's types, and builds their statuses in Cilium's
//! format.
//!
//! announcer's kinds are supersets of Cilium's, so specs need no conversion apart from the legacy `cidrs` field and the
//! matching rules of `interfaces`.

use announcer_core::{
    names,
    state::{self, PoolCounts},
};
use ipnet::IpNet;
use kube::{
    Client,
    core::{ApiResource, DynamicObject},
    discovery,
};
use serde_json::{Value, json};

use super::{L2AnnouncementPolicy, L2AnnouncementPolicySpec, LoadBalancerIPPool, LoadBalancerIPPoolSpec};

/// API group of Cilium's custom resources.
pub const GROUP: &str = "cilium.io";
/// Kind of Cilium's IP pools.
pub const POOL: &str = "CiliumLoadBalancerIPPool";
/// Kind of Cilium's L2 announcement policies.
pub const POLICY: &str = "CiliumL2AnnouncementPolicy";

/// The condition types in which Cilium's operator reports a pool's total, available and used address counts.
const COUNTS: [&str; 3] = ["cilium.io/IPsTotal", "cilium.io/IPsAvailable", "cilium.io/IPsUsed"];
/// Maps announcer's condition types to the types used in the status of Cilium's resources.
const CONDITIONS: [(&str, &str); 3] = [
    (names::CONDITION_POOL_CONFLICT, "cilium.io/PoolConflict"),
    (names::CONDITION_READY, "announcer.dev/Ready"),
    (names::CONDITION_STALLED, "announcer.dev/Stalled"),
];

/// The highest allowed value of `maxAddressesPerService`.
const MAX_ADDRESSES: u8 = 32;

/// Finds the most stable version of a kind that the API server serves. Returns `None` if the kind is not installed.
///
/// # Errors
/// Fails if the discovery request fails.
pub async fn discover_kind(client: &Client, group: &str, kind: &str) -> Result<Option<ApiResource>, kube::Error> {
    let discovered = match discovery::group(client, group).await {
        Ok(discovered) => discovered,
        Err(kube::Error::Discovery(_)) => return Ok(None),
        Err(error) => return Err(error),
    };
    // The version that the group prefers may lack the kind.
    let kinds = discovered.resources_by_stability().into_iter().map(|(resource, _)| resource);
    Ok(kinds.into_iter().find(|resource| resource.kind == kind))
}

/// Converts the spec of a Cilium pool to announcer's pool spec.
///
/// # Errors
/// Fails if a field has a value of the wrong type.
pub fn pool_spec(object: &Value) -> Result<LoadBalancerIPPoolSpec, serde_json::Error> {
    let mut spec = object["spec"].clone();
    // The older name of `blocks`.
    if let Some(Value::Array(cidrs)) = spec.get("cidrs").cloned() {
        let blocks = spec["blocks"].as_array().cloned().unwrap_or_default();
        spec["blocks"] = blocks.into_iter().chain(cidrs).collect();
    }
    // Cilium ignores host bits, and does not limit the number of addresses per Service.
    let blocks = spec.get_mut("blocks").and_then(Value::as_array_mut);
    for cidr in blocks.into_iter().flatten().filter_map(|block| block.get_mut("cidr")) {
        if let Some(net) = cidr.as_str().and_then(|text| text.parse::<IpNet>().ok()) {
            *cidr = net.trunc().to_string().into();
        }
    }
    if spec.is_object() {
        spec["maxAddressesPerService"] = MAX_ADDRESSES.into();
    }
    serde_json::from_value(spec)
}

/// Parses the spec of a Cilium policy.
///
/// # Errors
/// Fails if a field has a value of the wrong type.
pub fn policy_spec(object: &Value) -> Result<L2AnnouncementPolicySpec, serde_json::Error> {
    let spec = if object["spec"].is_null() { json!({}) } else { object["spec"].clone() };
    let spec: L2AnnouncementPolicySpec = serde_json::from_value(spec)?;
    let interfaces = spec.interfaces.iter().map(|expression| match_whole_name(expression)).collect();
    // The field defaults to false in Cilium's policy, and to true in announcer's.
    let load_balancer_ips = object["spec"]["loadBalancerIPs"].as_bool().unwrap_or(false);
    Ok(L2AnnouncementPolicySpec { interfaces, load_balancer_ips, ..spec })
}

/// Converts an unanchored regular expression, as Cilium uses for interface names, to an equivalent one that matches the
/// whole name.
fn match_whole_name(expression: &str) -> String {
    let (is_start_anchored, rest) = expression.strip_prefix('^').map_or((false, expression), |rest| (true, rest));
    let (is_end_anchored, rest) = match rest.strip_suffix('$') {
        Some(rest) if !rest.ends_with('\\') => (true, rest),
        _ => (false, rest),
    };
    // `|` binds less tightly than the added `.*`, and an anchor in the middle belongs to one alternative only.
    if rest.contains(['|', '^', '$', '(']) {
        return format!(".*(?:{expression}).*");
    }
    format!("{}{rest}{}", if is_start_anchored { "" } else { ".*" }, if is_end_anchored { "" } else { ".*" })
}

/// Converts a `CiliumLoadBalancerIPPool`, including its status, to the agent's internal pool type.
///
/// # Errors
/// Fails if a field of the spec has a value of the wrong type.
pub fn pool(object: &DynamicObject) -> serde_json::Result<state::Pool> {
    let own = LoadBalancerIPPool { metadata: object.metadata.clone(), spec: pool_spec(&object.data)?, status: None };
    let mut pool = state::Pool::from(&own);
    pool.conditions = conditions(object);
    let count =
        |kind: &&str| pool.conditions.iter().find(|condition| condition.kind == *kind)?.message.parse::<u128>().ok();
    let counts: Option<Vec<u128>> = COUNTS.iter().map(count).collect();
    pool.counts = counts.and_then(|counts| Some(PoolCounts { v4: counts.try_into().ok()?, v6: [0; 3] }));
    Ok(pool)
}

/// Converts a `CiliumL2AnnouncementPolicy`, including its status, to the agent's internal policy type.
///
/// # Errors
/// Fails if a field of the spec has a value of the wrong type.
pub fn policy(object: &DynamicObject) -> serde_json::Result<state::Policy> {
    let own =
        L2AnnouncementPolicy { metadata: object.metadata.clone(), spec: policy_spec(&object.data)?, status: None };
    Ok(state::Policy { conditions: conditions(object), ..state::Policy::from(&own) })
}

fn conditions(object: &DynamicObject) -> Vec<state::Condition> {
    let conditions = object.data["status"]["conditions"].clone();
    let mut conditions =
        serde_json::from_value::<Vec<_>>(conditions).map(|all| super::conditions(&all)).unwrap_or_default();
    for condition in &mut conditions {
        if let Some((own, _)) = CONDITIONS.iter().find(|(_, ciliums)| *ciliums == condition.kind) {
            (*own).clone_into(&mut condition.kind);
        }
    }
    conditions
}

/// Renames conditions to the types used in the status of Cilium's resources.
pub fn renamed(conditions: impl IntoIterator<Item = Value>) -> impl Iterator<Item = Value> {
    conditions.into_iter().map(|mut condition| {
        if let Some((_, ciliums)) = CONDITIONS.iter().find(|(own, _)| condition["type"] == **own) {
            condition["type"] = (*ciliums).into();
        }
        condition
    })
}

/// Builds a Cilium pool's `status.conditions`: the given conditions with Cilium's type names, plus the address counts.
#[must_use]
pub fn pool_conditions(conditions: Vec<Value>, counts: PoolCounts, now: &str) -> Vec<Value> {
    let counted = COUNTS.iter().zip(counts.families_summed().v4).map(|(kind, count)| {
        json!({
            "type": kind, "status": "Unknown", "reason": "noreason", "message": count.to_string(), "lastTransitionTime": now,
        })
    });
    renamed(conditions).chain(counted).collect()
}

#[cfg(test)]
mod tests {
    use announcer_core::state::link_pattern::LinkPattern;
    use rstest::rstest;

    use super::*;

    fn object(yaml: &str) -> DynamicObject {
        serde_saphyr::from_str(yaml).unwrap()
    }

    #[test]
    fn parses_pool_with_status_written_by_cilium() {
        let count = |kind: &str, count: u8| {
            format!(
                "{{type: cilium.io/{kind}, status: Unknown, reason: noreason, message: '{count}', \
                 lastTransitionTime: '2026-01-01T00:00:00Z'}}"
            )
        };
        let counts = [("IPsTotal", 9), ("IPsAvailable", 7), ("IPsUsed", 2)].map(|(kind, number)| count(kind, number));
        let conflict = count("PoolConflict", 0).replace("Unknown", "'True'");
        let pool = pool(&object(&format!(
            "{{apiVersion: cilium.io/v2, kind: CiliumLoadBalancerIPPool, metadata: {{name: lan, uid: u1}}, \
             spec: {{cidrs: [{{cidr: 10.0.0.0/24}}]}}, status: {{conditions: [{conflict}, {}]}}}}",
            counts.join(", ")
        )))
        .unwrap();
        assert_eq!((pool.uid.as_str(), pool.blocks.len(), pool.errors), ("u1", 1, vec![]));
        assert_eq!(pool.counts, Some(PoolCounts { v4: [9, 7, 2], v6: [0; 3] }));
        assert!(
            pool.conditions
                .iter()
                .any(|condition| condition.kind == names::CONDITION_POOL_CONFLICT && condition.status)
        );
    }

    #[test]
    fn cilium_pool_status_round_trips() {
        let given = PoolCounts { v4: [9, 7, 2], v6: [100, 99, 1] };
        let time = "2026-01-01T00:00:00Z";
        let conflict = json!({
            "type": names::CONDITION_POOL_CONFLICT, "status": "False", "reason": "NoOverlap", "message": "", "lastTransitionTime": time,
        });
        let conditions = pool_conditions(vec![conflict], given, time);
        let mut object = object("{metadata: {name: lan}, spec: {blocks: []}}");
        object.data["status"] = json!({"conditions": conditions});
        let pool = pool(&object).unwrap();
        assert_eq!(pool.counts, Some(given.families_summed()));
        assert!(
            pool.conditions
                .iter()
                .any(|condition| condition.kind == names::CONDITION_POOL_CONFLICT && !condition.status)
        );
    }

    #[test]
    fn unparsable_cilium_pool_or_policy_spec_is_reported_as_error() {
        assert!(pool(&object("{metadata: {name: lan}, spec: {blocks: 7}}")).is_err());
        assert!(policy(&object("{metadata: {name: lan}, spec: {loadBalancerIPs: 7}}")).is_err());
    }

    #[rstest]
    #[case("{metadata: {name: lan}}", false)]
    #[case("{metadata: {name: lan}, spec: {externalIPs: true}}", false)]
    #[case("{metadata: {name: lan}, spec: {loadBalancerIPs: false}}", false)]
    #[case("{metadata: {name: lan}, spec: {loadBalancerIPs: true}}", true)]
    fn cilium_policy_announces_load_balancer_ips_only_if_enabled(#[case] yaml: &str, #[case] expected: bool) {
        assert_eq!(policy(&object(yaml)).unwrap().load_balancer_ips, expected);
    }

    #[test]
    fn pool_spec_needs_no_blocks_but_must_be_object() {
        assert!(pool_spec(&json!({"spec": {"disabled": true}})).unwrap().disabled);
        assert!(pool_spec(&json!({"spec": 7})).is_err());
    }

    #[rstest]
    #[case("^eth[0-9]+$", &["eth0"], &["veth0", "eth0.5"])]
    #[case("^eth[0-9]+", &["eth0", "eth0.5"], &["veth0"])]
    #[case("eth0", &["eth0", "veth01"], &["eth1"])]
    #[case("^eth0$|^bond0$", &["eth0", "bond0"], &["eth01", "xbond0"])]
    #[case("^(eth|ens)[0-9]", &["eth0", "ens18"], &["veth0"])]
    fn converted_regex_matches_same_interfaces_as_cilium(
        #[case] theirs: &str,
        #[case] links: &[&str],
        #[case] others: &[&str],
    ) {
        let ours = LinkPattern::parse(&match_whole_name(theirs)).unwrap();
        assert!(links.iter().all(|link| ours.matches(link)), "{}", ours.text());
        assert!(!others.iter().any(|link| ours.matches(link)), "{}", ours.text());
    }
}
