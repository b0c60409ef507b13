//! announcer's custom resources, their Cilium counterparts, and their conversion to [`announcer_core::state`].
//!
//! This module only parses and converts. Decisions based on the resources are made in [`announcer_core`].

#![allow(unreachable_pub, reason = "KubeSchema derives public structs inside functions")]
#![allow(clippy::duplicated_attributes, reason = "several printed columns have the same type")]

pub mod address_sources;
pub mod bgp;
pub mod cilium;
pub mod policy;
pub mod pool;
pub mod selector;

use announcer_core::state;
use k8s_openapi::{
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition, apimachinery::pkg::apis::meta::v1,
};
use kube::CustomResourceExt;

pub use self::{
    policy::{Failback, L2AnnouncementPolicy, L2AnnouncementPolicySpec, L2AnnouncementPolicyStatus, PreferredNodes},
    pool::{AddressBlock, FamilyCounts, LoadBalancerIPPool, LoadBalancerIPPoolSpec, LoadBalancerIPPoolStatus, YesNo},
    selector::{LabelSelector, LabelSelectorOperator, LabelSelectorRequirement},
};

/// Returns the file name and YAML of each CustomResourceDefinition in `deploy/crds`.
///
/// # Panics
/// If a definition cannot be serialized. The definitions are constant, and tests cover this.
#[must_use]
pub fn crds() -> Vec<(String, String)> {
    let crds = [
        LoadBalancerIPPool::crd(),
        L2AnnouncementPolicy::crd(),
        bgp::BGPClusterConfig::crd(),
        bgp::BGPPeerConfig::crd(),
        bgp::BGPRouteAdvertisement::crd(),
    ];
    crds.into_iter().map(|crd| to_file(&with_atomic_objects(crd))).collect()
}

/// Makes server-side apply replace each object in the spec as a whole, as it does with lists, and reject null for it.
///
/// Otherwise, reverting `dhcp: {servers: [...]}` to `dhcp: {}` stores null, because the API server removes an object
/// together with its last field. Null means absent, which for `dhcp` and `poolSelector` is the opposite of empty.
fn with_atomic_objects(mut crd: CustomResourceDefinition) -> CustomResourceDefinition {
    let specs = crd.spec.versions.iter_mut().filter_map(|version| {
        let root = version.schema.as_mut()?.open_api_v3_schema.as_mut()?;
        root.properties.as_mut()?.get_mut("spec")?.properties.as_mut()
    });
    for field in specs.flat_map(|fields| fields.values_mut()) {
        if field.type_.as_deref() == Some("object") {
            field.x_kubernetes_map_type = Some("atomic".to_owned());
            field.nullable = None;
        }
    }
    crd
}

fn to_file(crd: &CustomResourceDefinition) -> (String, String) {
    let yaml = serde_saphyr::to_string(crd).expect("a CustomResourceDefinition should be serializable as YAML");
    (format!("{}.yaml", crd.spec.names.plural), yaml)
}

/// Converts an object's `status.conditions` to the agent's internal condition type.
#[must_use]
pub fn conditions(conditions: &[v1::Condition]) -> Vec<state::Condition> {
    conditions
        .iter()
        .map(|condition| state::Condition {
            kind: condition.type_.clone(),
            status: condition.status == "True",
            reason: condition.reason.clone(),
            message: condition.message.clone(),
            observed_generation: condition.observed_generation,
            last_transition: Some(condition.last_transition_time.0.as_second()),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crd_files_are_named_after_plurals() {
        let names: Vec<String> = crds().into_iter().map(|(name, _)| name).collect();
        let expected = [
            "loadbalancerippools.yaml",
            "l2announcementpolicies.yaml",
            "bgpclusterconfigs.yaml",
            "bgppeerconfigs.yaml",
            "bgprouteadvertisements.yaml",
        ];
        assert_eq!(names, expected);
    }

    #[test]
    fn every_crd_has_cel_rules_and_size_limits() {
        for (name, yaml) in crds() {
            assert!(yaml.contains("x-kubernetes-validations"), "{name}");
            assert!(yaml.contains("maxItems") && yaml.contains("maxLength"), "{name}");
        }
    }
}
