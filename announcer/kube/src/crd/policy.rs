//! `L2AnnouncementPolicy`: which Services are announced, by which nodes, and on which interfaces. Its fields are a
//! superset of Cilium's `CiliumL2AnnouncementPolicy`.

use announcer_core::state::{self, link_pattern::LinkPattern};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{CustomResource, KubeSchema, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{LabelSelector, pool::yes, selector::pool_selection};

/// Specifies which Services are announced with ARP and NDP, by which nodes, and on which interfaces. If several
/// policies select a Service, any node selected by one of them can announce it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, CustomResource, KubeSchema)]
#[kube(
    group = "announcer.dev",
    version = "v1alpha1",
    kind = "L2AnnouncementPolicy",
    plural = "l2announcementpolicies",
    singular = "l2announcementpolicy",
    shortname = "anpolicy",
    category = "announcer",
    doc = "L2AnnouncementPolicy specifies which Services are announced with ARP and NDP, by which nodes, and on \
         which interfaces.",
    status = "L2AnnouncementPolicyStatus",
    derive = "PartialEq",
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].reason"),
    printcolumn(name = "Services", type_ = "integer", json_path = ".status.services"),
    printcolumn(name = "Nodes", type_ = "integer", json_path = ".status.nodes"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct L2AnnouncementPolicySpec {
    /// Selects the Services to announce. If omitted or empty, all Services are selected. In addition to a Service's
    /// labels, the selector can match `io.kubernetes.service.namespace` and `io.kubernetes.service.name`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_selector: Option<LabelSelector>,
    /// Names of the LoadBalancerIPPools whose IPs are announced. If both `pools` and `poolSelector` are omitted, the
    /// IPs of all pools are announced.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 256), inner(length(min = 1, max = 263)))]
    pub pools: Vec<String>,
    /// Selects LoadBalancerIPPools by label, in addition to those in `pools`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool_selector: Option<LabelSelector>,
    /// Selects the nodes that can announce the Services. If omitted or empty, all nodes are selected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<LabelSelector>,
    /// Weighted node preferences. A node's weight is the sum of all matching entries, across all policies that select
    /// the Service. An IP is announced by an eligible node with the highest weight. A hash of the IP chooses among nodes
    /// of equal weight.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 32))]
    pub preferred_nodes: Vec<PreferredNodes>,
    /// Whether an IP moves back to a more preferred node when that node recovers. `Auto` also spreads the IPs
    /// again among nodes of equal weight.
    #[serde(default)]
    pub failback: Failback,
    /// Regular expressions for the interfaces on which IPs are announced. Each must match the whole interface name. If
    /// omitted or empty, all interfaces that the agent uses are selected.
    #[serde(default)]
    #[schemars(length(max = 32), inner(length(min = 1, max = 128)))]
    #[x_kube(validation = Rule::new("self.all(expression, 'eth0'.matches(expression) in [true, false])")
        .message("interfaces must be valid RE2 regular expressions or plain interface names, such as eth0"))]
    pub interfaces: Vec<String>,
    /// Whether to announce the addresses in `spec.externalIPs` of the Services.
    #[serde(default)]
    #[serde(rename = "externalIPs")]
    pub external_ips: bool,
    /// Whether to announce the addresses in `status.loadBalancer` of the Services.
    #[serde(default = "yes")]
    #[serde(rename = "loadBalancerIPs")]
    pub load_balancer_ips: bool,
}

/// A weighted preference for a set of nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("self.weight >= 1 && self.weight <= 100")
    .message("weight must be between 1 and 100").field_path(".weight"))]
#[x_kube(validation = Rule::new("(has(self.selector.matchLabels) && size(self.selector.matchLabels) > 0) || (has(self.selector.matchExpressions) && size(self.selector.matchExpressions) > 0)")
    .message("selector must not be empty; specify labels that only the preferred nodes have").field_path(".selector"))]
pub struct PreferredNodes {
    /// Weight from 1 to 100. Nodes with higher weights are preferred.
    pub weight: i32,
    /// Selects the preferred nodes among those that `nodeSelector` selects.
    pub selector: LabelSelector,
}

/// Whether IPs move back to preferred nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Failback {
    /// IPs move back one at a time when the preferred node recovers. Among nodes of equal weight, each IP has its own
    /// order of preference. If several policies select a Service, Auto in any of them applies.
    Auto,
    /// An IP stays on its current node as long as that node can announce it.
    #[default]
    Never,
}

/// The observed state of the policy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, KubeSchema)]
#[serde(rename_all = "camelCase")]
pub struct L2AnnouncementPolicyStatus {
    /// Number of selected Services of type LoadBalancer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services: Option<i64>,
    /// Number of selected nodes that can announce an address now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nodes: Option<i64>,
    /// Ready indicates that the policy is valid. Stalled indicates that the spec must be corrected.
    #[serde(default)]
    #[x_kube(merge_strategy = ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
}

impl From<&L2AnnouncementPolicy> for state::Policy {
    /// Converts the L2AnnouncementPolicy to the agent's internal policy type. Invalid fields are listed in the result's
    /// `errors`.
    fn from(policy: &L2AnnouncementPolicy) -> Self {
        let spec = &policy.spec;
        let mut errors = Vec::new();
        let service_selector =
            LabelSelector::to_state(spec.service_selector.as_ref(), "spec.serviceSelector", &mut errors);
        let node_selector = LabelSelector::to_state(spec.node_selector.as_ref(), "spec.nodeSelector", &mut errors);
        let preferred = spec.preferred_nodes.iter().enumerate();
        let preferred = preferred.map(|(i, preferred)| preferred.to_state(i, &mut errors)).collect();
        for (i, expression) in spec.interfaces.iter().enumerate() {
            if let Err(error) = LinkPattern::parse(expression) {
                errors.push(format!("spec.interfaces[{i}]: {error}"));
            }
        }
        Self {
            uid: policy.uid().unwrap_or_default(),
            generation: policy.metadata.generation.unwrap_or_default(),
            service_selector,
            pools: pool_selection(&spec.pools, spec.pool_selector.as_ref(), "spec", &mut errors),
            node_selector,
            preferred,
            fail_back: spec.failback == Failback::Auto,
            interfaces: spec.interfaces.clone(),
            external_ips: spec.external_ips,
            load_balancer_ips: spec.load_balancer_ips,
            conditions: policy.status.as_ref().map(|status| super::conditions(&status.conditions)).unwrap_or_default(),
            counts: policy
                .status
                .as_ref()
                .and_then(|status| Some([u64::try_from(status.services?).ok()?, u64::try_from(status.nodes?).ok()?])),
            errors,
        }
    }
}

impl PreferredNodes {
    fn to_state(&self, i: usize, errors: &mut Vec<String>) -> state::Preferred {
        let field = format!("spec.preferredNodes[{i}]");
        let selector = LabelSelector::to_state(Some(&self.selector), &format!("{field}.selector"), errors);
        let weight = u32::try_from(self.weight).ok().filter(|weight| (1..=100).contains(weight));
        if weight.is_none() {
            errors.push(format!("{field}.weight: {} is not between 1 and 100", self.weight));
        }
        state::Preferred { weight: weight.unwrap_or(0), selector }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy(yaml: &str) -> state::Policy {
        let spec: L2AnnouncementPolicySpec = serde_saphyr::from_str(yaml).unwrap();
        state::Policy::from(&L2AnnouncementPolicy::new("all", spec))
    }

    #[test]
    fn parses_policy_fields() {
        let policy = policy(
            "{nodeSelector: {matchLabels: {role: edge}}, interfaces: ['^eth[0-9]+'], externalIPs: true, loadBalancerIPs: true}",
        );
        assert!(policy.external_ips && policy.load_balancer_ips);
        assert_eq!(policy.node_selector.match_labels["role"], "edge");
        assert_eq!((policy.interfaces, policy.errors), (vec!["^eth[0-9]+".to_owned()], vec![]));
    }

    #[test]
    fn policy_announces_only_load_balancer_ips_by_default() {
        let edge = policy("nodeSelector: {matchLabels: {role: edge}}");
        assert!(edge.load_balancer_ips && !edge.external_ips);
        assert!(!policy("loadBalancerIPs: false").load_balancer_ips);
    }

    #[test]
    fn parses_node_weights_and_defaults_failback_to_never() {
        let edge = "{weight: 50, selector: {matchLabels: {role: edge}}}";
        let policy = policy(&format!("preferredNodes: [{edge}, {{weight: 101, selector: {{}}}}]"));
        assert_eq!((policy.preferred[0].weight, policy.fail_back), (50, false));
        assert_eq!(policy.preferred[0].selector.match_labels["role"], "edge");
        assert_eq!(policy.errors, ["spec.preferredNodes[1].weight: 101 is not between 1 and 100"]);
        assert!(self::policy("failback: Auto").fail_back);
    }

    #[test]
    fn parses_pool_names_and_pool_selector() {
        assert_eq!(policy("{}").pools, state::PoolSelection::default());
        let pools = policy("{pools: [lan], poolSelector: {matchLabels: {zone: dmz}}}").pools;
        assert!(pools.names.contains("lan"));
        assert_eq!(pools.selector.unwrap().match_labels["zone"], "dmz");
    }

    #[test]
    fn invalid_interface_regex_is_reported_with_index() {
        let errors = policy("interfaces: ['eth0', 'eth[']").errors;
        assert_eq!(errors.len(), 1);
        assert!(errors[0].starts_with("spec.interfaces[1]"), "{errors:?}");
    }
}
