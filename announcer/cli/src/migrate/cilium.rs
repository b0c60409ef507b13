//! Converts Cilium's LB-IPAM and L2 announcement objects. announcer's CRDs have a superset of their fields.

use announcer_kube::crd::{
    L2AnnouncementPolicy, LoadBalancerIPPool,
    cilium::{GROUP, POLICY, POOL, policy_spec, pool_spec},
};
use serde_json::{Value, json};

use super::{
    Migration, Note, ObjectQuery, bgp,
    change::{Action, Change},
    gateways, name_of, of_kind, peering_policy,
};

const fn query(kind: &'static str) -> ObjectQuery {
    ObjectQuery::all(GROUP, kind)
}

/// The kind that has a node's pod CIDRs in the IPAM mode `cluster-pool`. Cilium creates these objects itself.
pub(super) const NODE: &str = "CiliumNode";

pub(super) const QUERIES: [ObjectQuery; 8] = [
    gateways::LEASES,
    query(NODE),
    query(POOL),
    query(POLICY),
    query(bgp::CILIUM[0]),
    query(bgp::CILIUM[1]),
    query(bgp::CILIUM[2]),
    query(bgp::CILIUM[3]),
];

pub(super) fn convert(objects: &[Value]) -> Migration {
    let mut migration = Migration::default();
    for object in of_kind(objects, POOL) {
        match pool_spec(object) {
            Ok(spec) => {
                let mut pool = LoadBalancerIPPool::new(name_of(object), spec);
                // Other labels are not copied, because Helm and Argo CD use labels to mark the objects that they own.
                for key in of_kind(objects, peering_policy::KIND).flat_map(peering_policy::pool_label_keys) {
                    let Some(value) = object["metadata"]["labels"][key].as_str() else { continue };
                    pool.metadata.labels.get_or_insert_default().insert(key.to_owned(), value.to_owned());
                }
                migration.pools.push(pool);
            }
            Err(error) => {
                migration.notes.push(Note::on(object, format!("skipped because it cannot be parsed: {error}")))
            }
        }
    }
    for object in of_kind(objects, POLICY) {
        match policy_spec(object) {
            Ok(spec) => migration.policies.push(L2AnnouncementPolicy::new(name_of(object), spec)),
            Err(error) => {
                migration.notes.push(Note::on(object, format!("skipped because it cannot be parsed: {error}")))
            }
        }
    }
    migration.bgp = bgp::of_cilium(objects, &mut migration.notes);
    migration
}

/// Disables LB IPAM. That changes Cilium's ConfigMap, which restarts its agents if `rollOutCiliumPods` is set.
pub(super) fn stop_allocator() -> Vec<Change> {
    let text = "Disable LB IPAM in Cilium's Helm values. Keep Cilium's pools. With rollOutCiliumPods: true, this \
         change and its rollback also restart Cilium's agents. Each node's BGP routes, to its pods and to Local \
         Services, are then missing for 7 to 19 s, which is the longest interruption of the migration. Enable \
         Cilium's BGP graceful restart beforehand to avoid it.";
    let values = json!({"enableLBIPAM": false, "operator": {"rollOutPods": true}});
    let settings = [false, true].map(|enabled| format!("enableLBIPAM={enabled} --set operator.rollOutPods=true"));
    vec![set_values(text, values, settings)]
}

/// Returns the change that merges `values` into Cilium's Helm values. `settings` are the arguments of Helm's `--set`
/// that make the change, and those that undo it.
pub(super) fn set_values(text: &str, values: Value, settings: [String; 2]) -> Change {
    let [commands, undo] = settings.map(|settings| {
        vec![
            r#"version=$(helm -n kube-system get metadata cilium | awk '$1 == "VERSION:" {print $2}')"#.to_owned(),
            format!(
                "helm -n kube-system upgrade cilium cilium/cilium --version $version --reuse-values --set {settings}"
            ),
        ]
    });
    let change = Change { text: text.to_owned(), files: vec![], commands, undo };
    change.with_file(Action::Values, "cilium-values.yaml", vec![values])
}

/// Removes the objects that make Cilium answer ARP and open BGP sessions. Unlike a change of its Helm values, this
/// takes effect, and can be reverted, without restarting Cilium.
pub(super) fn stop_announcing(objects: &[Value]) -> Vec<Change> {
    let text = "Remove these objects of Cilium, and no others. Cilium does not restart.";
    let announcing = [POLICY, bgp::CILIUM_CLUSTER, peering_policy::KIND].into_iter();
    Vec::from_iter(Change::remove("cilium-objects.yaml", text, announcing.flat_map(|kind| of_kind(objects, kind))))
}

#[cfg(test)]
mod tests {
    use announcer_kube::crd::YesNo;

    use super::*;
    use crate::migrate::{
        cluster_state,
        fixtures::{objects, specs},
    };

    #[test]
    fn converts_cilium_pools_and_policies_of_both_api_versions() {
        let migration = convert(&objects(
            "
apiVersion: cilium.io/v2
kind: CiliumLoadBalancerIPPool
metadata: {name: blue}
spec:
  blocks: [{cidr: 10.0.10.0/24}, {start: 10.0.20.5, stop: 10.0.20.9}]
  allowFirstLastIPs: \"No\"
  disabled: true
  serviceSelector: {matchLabels: {io.kubernetes.service.namespace: shop}}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumLoadBalancerIPPool
metadata: {name: old}
spec: {cidrs: [{cidr: 10.0.30.0/24}]}
---
apiVersion: cilium.io/v2alpha1
kind: CiliumL2AnnouncementPolicy
metadata: {name: lan}
spec: {loadBalancerIPs: true, interfaces: ['^eth[0-9]+'], nodeSelector: {matchLabels: {role: edge}}}
",
        ));
        insta::assert_snapshot!(specs(&migration), @r#"
        pool blue {"allowFirstLastIPs":"No","blocks":[{"cidr":"10.0.10.0/24"},{"start":"10.0.20.5","stop":"10.0.20.9"}],"disabled":true,"maxAddressesPerService":32,"serviceSelector":{"matchLabels":{"io.kubernetes.service.namespace":"shop"}}}
        pool old {"blocks":[{"cidr":"10.0.30.0/24"}],"maxAddressesPerService":32}
        policy lan {"interfaces":["eth[0-9]+.*"],"nodeSelector":{"matchLabels":{"role":"edge"}}}
        "#);
        assert_eq!(migration.pools[0].spec.allow_first_last_ips, YesNo::No);
        assert_eq!(migration.notes, []);
    }

    #[test]
    fn omitted_load_balancer_ips_is_converted_to_false() {
        let policy = "{kind: CiliumL2AnnouncementPolicy, metadata: {name: lan}, spec: {externalIPs: true}}";
        let converted = convert(&objects(policy)).objects();
        assert_eq!(converted[0]["spec"], json!({"externalIPs": true, "loadBalancerIPs": false}));
    }

    #[test]
    fn policy_that_announced_nothing_still_announces_nothing() {
        for spec in ["null", "{}", "{nodeSelector: {matchLabels: {role: edge}}}", "{loadBalancerIPs: false}"] {
            let policy = format!("{{kind: CiliumL2AnnouncementPolicy, metadata: {{name: lan}}, spec: {spec}}}");
            // Read the converted object back, so that announcer's defaults apply to it.
            let state = cluster_state(&convert(&objects(&policy)).objects());
            let converted = state.objects.policies.get("lan").unwrap();
            assert!(!converted.load_balancer_ips && !converted.external_ips, "{spec}");
        }
    }
}
