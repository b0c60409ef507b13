//! Predicts which Services will exceed a limit, by running the agents' admission on the migrated cluster.

use std::collections::BTreeMap;

use announcer_core::{
    ipam::preview::Preview,
    names,
    state::{
        ClusterState, Heartbeat, Kind, Lease, Moment, ObjectName, StateEvent, VipLease, WatchUpdate,
        admission::{Fallback, OverLimit},
    },
};
use announcer_kube::watch::list;
use serde_json::Value;

use super::workloads;

/// Returns the Services that need room in the datapath and will get none. `preview` has their future IPs.
pub(super) fn exceeded(
    migrated: &ClusterState,
    preview: &Preview,
    objects: &[Value],
) -> BTreeMap<ObjectName, OverLimit> {
    let (mut state, now) = (migrated.clone(), Moment::default());
    // Admission identifies a Service by its UID, which a manifest lacks.
    for name in migrated.objects.services.keys() {
        if let Some(service) = state.objects.services.get_mut(name) {
            service.uid = name.to_string();
        }
    }
    list::add_objects(&mut state, objects, &[Kind::EndpointSlices]);
    let has_kube_proxy = !workloads::find(objects, "DaemonSet", "kube-proxy").is_empty();
    let is_own = |name: &ObjectName| {
        migrated.objects.services.get(name).is_some_and(|one| one.class.as_deref() == Some(names::CLASS))
    };
    // The Services that announcer already serves keep their room.
    let (own, adopted): (Vec<_>, Vec<_>) = preview.addresses.iter().partition(|(_, at)| at.services.iter().any(is_own));
    for addresses in [own, adopted] {
        for (ip, address) in addresses {
            let lease = VipLease { services: address.services.clone(), ..VipLease::default() };
            state.apply(StateEvent::Leases(WatchUpdate::Apply(ip.to_string(), Lease::Vip { ip: *ip, lease })), now);
        }
        // This report stands for those of the future agents.
        let mut heartbeat = Heartbeat::default();
        heartbeat.report.uses_kube_proxy = has_kube_proxy;
        state.membership.insert_heartbeat(String::new(), heartbeat);
        state.admit();
    }
    let refused = state
        .objects
        .services
        .iter()
        .filter_map(|(name, service)| Some((name.clone(), state.admission.over_limit(service)?)));
    refused.filter(|(_, over)| over.fallback != Fallback::Unaffected).collect()
}

#[cfg(test)]
mod tests {
    use announcer_core::state::ForwardingMode;
    use serde_json::json;

    use super::*;
    use crate::migrate::{Provider, cluster_state, migrate};

    fn ports(count: u16) -> Value {
        (1..=count).map(|port| json!({"name": format!("p{port}"), "port": port})).collect()
    }

    fn service(host: u8, port_count: u16, policy: &str, ranges: u16) -> Value {
        let ranges: Value = (0..ranges).map(|n| format!("11.{}.{}.1/32", n / 256, n % 256)).collect();
        let annotations = json!({names::SOURCE_RANGES_POLICY_ANNOTATION: policy});
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"namespace": "shop", "name": format!("s{host}"), "annotations": annotations},
            "spec": {"type": "LoadBalancer", "ports": ports(port_count), "loadBalancerSourceRanges": ranges},
            "status": {"loadBalancer": {"ingress": [{"ip": format!("10.0.0.{host}")}]}},
        })
    }

    #[test]
    fn each_service_over_limit_is_named_and_blocks_migration_if_closed() {
        let pod = json!({"spec": {"containers": [{"image": "registry.k8s.io/kube-proxy:v1.34.0"}]}});
        let kube_proxy = json!({"kind": "DaemonSet", "spec": {"template": pod}});
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "ports": ports(200),
            "metadata": {"namespace": "shop", "name": "s3", "labels": {"kubernetes.io/service-name": "s3"}},
            "endpoints": (1..=200).map(|host| json!({"addresses": [format!("10.1.0.{host}")]})).collect::<Value>(),
        });
        for (proxy, fallback, blockers) in
            [(None, Fallback::Closed, vec!["Service shop/s2"]), (Some(kube_proxy), Fallback::Passthrough, vec![])]
        {
            let mut objects =
                vec![service(1, 3, "deny", 10_000), service(2, 2_100, "", 1), service(3, 200, "", 0), slice.clone()];
            objects.extend(proxy);
            let migration = migrate(Provider::Metallb, &objects, &cluster_state(&objects));
            let results = Vec::from_iter(migration.services.iter().map(|report| report.over_limit));
            assert_eq!(results, [None, Some(fallback), Some(Fallback::Passthrough)]);
            assert_eq!(migration.services[2].forwarding, ForwardingMode::Passthrough);
            assert_eq!(Vec::from_iter(migration.blockers.iter().map(|note| &note.about)), blockers);
        }
    }
}
