//! Converts Cilium's LB-IPAM and L2 announcement objects. announcer's CRDs have a superset of their fields.

use serde_json::Value;

use super::{Migration, Note, ObjectQuery, Step, bgp, gateways, name_of, of_kind};
use crate::crd::{
    L2AnnouncementPolicy, LoadBalancerIPPool,
    cilium::{GROUP, POLICY, POOL, policy_spec, pool_spec},
};

const fn query(kind: &'static str) -> ObjectQuery {
    ObjectQuery { group: GROUP, kind, only: None }
}

pub(super) const QUERIES: [ObjectQuery; 7] = [
    gateways::LEASES,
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
            Ok(spec) => migration.pools.push(LoadBalancerIPPool::new(name_of(object), spec)),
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

/// Returns the steps that stop Cilium's IP allocator. It must be stopped first, because it removes the IPs of Services
/// whose pool is deleted.
pub(super) fn stop() -> Vec<Step> {
    vec![Step::new(
        "Disable Cilium LB IPAM. Do not delete Cilium's pools while LB IPAM is running, or Services will lose \
         their IPs. If your Cilium chart has no enableLBIPAM value, scale deployment/cilium-operator to 0 instead, \
         delete the CiliumLoadBalancerIPPools, then scale the Deployment back up.",
        &[
            "helm -n kube-system upgrade cilium cilium/cilium --version <yours> --reuse-values --set enableLBIPAM=false \
           --set operator.rollOutPods=true",
        ],
    )]
}

pub(super) fn remove() -> Step {
    Step::new(
        "Delete Cilium's policies and pools so that Cilium stops announcing the IPs without a restart. Then disable \
         L2 announcements in Cilium. Afterwards, you can reset ANNOUNCER_CLASSLESS to its default.",
        &[
            "kubectl delete ciliuml2announcementpolicies,ciliumloadbalancerippools --all",
            "helm -n kube-system upgrade cilium cilium/cilium --version <yours> --reuse-values --set l2announcements.enabled=false",
        ],
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        crd::YesNo,
        migrate::fixtures::{objects, specs},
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
        policy lan {"interfaces":["eth[0-9]+.*"],"loadBalancerIPs":true,"nodeSelector":{"matchLabels":{"role":"edge"}}}
        "#);
        assert_eq!(migration.pools[0].spec.allow_first_last_ips, YesNo::No);
        assert_eq!(migration.notes, []);
    }
}
