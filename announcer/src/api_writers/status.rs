//! Writes the status of Services, pools and policies. Server-side apply preserves fields owned by other managers.

use announcer_core::{
    ipam::{BgpStatus, PolicyStatus, PoolStatus, ServiceStatus},
    names,
    state::{BgpKind, Condition, ObjectName},
};
use announcer_kube::crd::{
    FamilyCounts, L2AnnouncementPolicy, LoadBalancerIPPool,
    bgp::{BGPClusterConfig, BGPPeerConfig, BGPRouteAdvertisement},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use kube::{
    Api, Client,
    api::{ApiResource, DynamicObject, Patch, PatchParams},
};
use serde_json::{Value, json};

use super::{
    cilium_status::CiliumStatuses,
    error::{WriteError, send},
};

/// Writes the status of Services and custom resources.
#[derive(Clone)]
pub(super) struct Statuses {
    client: Client,
    cilium: CiliumStatuses,
}

impl Statuses {
    pub(super) fn new(client: Client) -> Self {
        Self { cilium: CiliumStatuses::new(client.clone()), client }
    }

    /// Sets the load balancer IPs and conditions in a Service's status. Succeeds if the Service does not exist.
    ///
    /// # Errors
    /// Returns [`WriteError::Stale`] if the Service has changed, or another variant if the request fails.
    pub(super) async fn set_service(
        &self,
        service: &ObjectName,
        uid: &str,
        resource_version: &str,
        status: &ServiceStatus,
    ) -> Result<(), WriteError> {
        let (api, params) = (self.service(service), apply());
        let action = || format!("set the status of Service {service}");
        let mut object = service_status(service, uid, resource_version, status, Timestamp::now());
        let mut result = send(action, api.patch_status(&service.name, &params, &Patch::Apply(&object))).await;
        if matches!(result, Err(WriteError::Refused { .. })) {
            // The Service's own annotations may leave no room for ours. That must not block the status.
            object["metadata"]["annotations"] = json!({});
            result = send(action, api.patch_status(&service.name, &params, &Patch::Apply(&object))).await;
        }
        result.map(|_| ())
    }

    /// For a Service that announcer no longer manages, removes announcer's conditions from the status. If `addresses`
    /// is true, also removes the Service's load balancer IPs.
    ///
    /// # Errors
    /// Returns [`WriteError::Stale`] if the Service has changed, or another variant if the request fails.
    pub(super) async fn clear_service(
        &self,
        service: &ObjectName,
        uid: &str,
        resource_version: &str,
        addresses: bool,
    ) -> Result<(), WriteError> {
        // Server-side apply would leave fields that another manager co-owns, for example after an edit by hand.
        let params = PatchParams { field_manager: Some(names::MANAGER_IPAM.to_owned()), ..PatchParams::default() };
        let patch = Patch::Strategic(service_cleared(uid, resource_version, addresses));
        let action = || format!("clear the status of Service {service}");
        send(action, self.service(service).patch_status(&service.name, &params, &patch)).await.map(|_| ())
    }

    /// Removes a previous load balancer's annotations, conditions and finalizer from a Service. The finalizer would
    /// otherwise block the Service's deletion.
    ///
    /// # Errors
    /// Returns [`WriteError::Stale`] if the Service was re-created, or another variant if the request fails.
    pub(super) async fn unmark(
        &self,
        service: &ObjectName,
        uid: &str,
        annotations: &[&str],
        conditions: &[&str],
    ) -> Result<(), WriteError> {
        let params = PatchParams { field_manager: Some(names::MANAGER_IPAM.to_owned()), ..PatchParams::default() };
        let patch = Patch::Strategic(service_unmarked(uid, annotations, conditions));
        let action = || format!("remove another allocator's annotations and conditions from Service {service}");
        send(action, self.service(service).patch_status(&service.name, &params, &patch)).await.map(|_| ())
    }

    /// Writes the address counts and conditions to an IP pool's status.
    ///
    /// # Errors
    /// Returns [`WriteError::Stale`] if the pool was re-created, or another variant if the request fails.
    pub(super) async fn set_pool(&self, name: &str, uid: &str, status: &PoolStatus) -> Result<(), WriteError> {
        if let Some(name) = names::cilium_name(name) {
            return self.cilium.set_pool(name, uid, status).await;
        }
        let api: Api<LoadBalancerIPPool> = Api::all(self.client.clone());
        let patch = Patch::Apply(pool_status(name, uid, status, Timestamp::now()));
        let action = || format!("set the status of LoadBalancerIPPool {name}");
        send(action, api.patch_status(name, &apply(), &patch)).await.map(|_| ())
    }

    /// Updates the status of an L2 announcement policy: its conditions, and how many Services and nodes it selects.
    ///
    /// # Errors
    /// Returns [`WriteError::Stale`] if the policy was re-created, or another variant if the request fails.
    pub(super) async fn set_policy(&self, name: &str, uid: &str, status: &PolicyStatus) -> Result<(), WriteError> {
        if let Some(name) = names::cilium_name(name) {
            return self.cilium.set_policy(name, uid, status).await;
        }
        let api: Api<L2AnnouncementPolicy> = Api::all(self.client.clone());
        let patch = Patch::Apply(policy_status(name, uid, status, Timestamp::now()));
        let action = || format!("set the status of L2AnnouncementPolicy {name}");
        send(action, api.patch_status(name, &apply(), &patch)).await.map(|_| ())
    }

    /// Sets a BGP resource's conditions and, for a BGPClusterConfig, its session count.
    ///
    /// # Errors
    /// Returns [`WriteError::Stale`] if the resource was re-created, or another variant if the request fails.
    pub(super) async fn set_bgp(
        &self,
        kind: BgpKind,
        name: &str,
        uid: &str,
        status: &BgpStatus,
    ) -> Result<(), WriteError> {
        let resource = match kind {
            BgpKind::ClusterConfig => ApiResource::erase::<BGPClusterConfig>(&()),
            BgpKind::PeerConfig => ApiResource::erase::<BGPPeerConfig>(&()),
            BgpKind::RouteAdvertisement => ApiResource::erase::<BGPRouteAdvertisement>(&()),
        };
        let api: Api<DynamicObject> = Api::all_with(self.client.clone(), &resource);
        let sessions = status.sessions.map_or_else(|| json!({}), |sessions| json!({"sessions": sessions}));
        let object = own_object(kind.name(), name, uid, &status.conditions, Timestamp::now(), &sessions);
        let action = || format!("set the status of {} {name}", kind.name());
        send(action, api.patch_status(name, &apply(), &Patch::Apply(object))).await.map(|_| ())
    }

    fn service(&self, service: &ObjectName) -> Api<Service> {
        Api::namespaced(self.client.clone(), &service.namespace)
    }
}

/// Server-side apply parameters. `force` takes ownership of fields that another manager wrote.
pub(super) fn apply() -> PatchParams {
    PatchParams::apply(names::MANAGER_IPAM).force()
}

fn service_status(
    service: &ObjectName,
    uid: &str,
    resource_version: &str,
    status: &ServiceStatus,
    now: Timestamp,
) -> Value {
    let mode = status.ip_mode.name();
    let ingress: Vec<Value> = status.addresses.iter().map(|ip| json!({"ip": ip, "ipMode": mode})).collect();
    // Server-side apply removes conditions that we wrote before and that are not in this list.
    let conditions: Vec<Value> = std::iter::once(&status.condition)
        .chain(&status.conflict)
        .chain(&status.announced)
        .chain(&status.ignored)
        .chain(&status.unreachable)
        .map(|condition| condition_json(condition, now))
        .collect();
    let summary = status.annotation(&format!("{:.0}", transition_time(status.summary(), now)));
    let annotations = json!({names::ANNOUNCED_ANNOTATION: summary});
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        // The UID and the resource version prevent a write to a later Service of the same name, or to a later version.
        "metadata": {
            "namespace": service.namespace,
            "name": service.name,
            "uid": uid,
            "resourceVersion": resource_version,
            "annotations": annotations,
        },
        "status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions},
    })
}

fn service_cleared(uid: &str, resource_version: &str, addresses: bool) -> Value {
    let ours = [
        names::CONDITION_IPAM,
        names::CONDITION_ADDRESS_CONFLICT,
        names::CONDITION_ANNOUNCED,
        names::CONDITION_SETTINGS_IGNORED,
        names::CONDITION_UNREACHABLE,
    ];
    let mut status = json!({"conditions": ours.map(|kind| json!({"$patch": "delete", "type": kind}))});
    if addresses {
        status["loadBalancer"] = json!({"ingress": null});
    }
    json!({
        "metadata": {
            "uid": uid,
            "resourceVersion": resource_version,
            "annotations": {names::ANNOUNCED_ANNOTATION: null},
        },
        "status": status,
    })
}

fn service_unmarked(uid: &str, annotations: &[&str], conditions: &[&str]) -> Value {
    let annotations: serde_json::Map<String, Value> =
        annotations.iter().map(|key| ((*key).to_owned(), Value::Null)).collect();
    let conditions: Vec<Value> = conditions.iter().map(|kind| json!({"$patch": "delete", "type": kind})).collect();
    json!({
        "metadata": {
            "uid": uid,
            "annotations": annotations,
            "$deleteFromPrimitiveList/finalizers": [names::CLEANUP_FINALIZER],
        },
        "status": {"conditions": conditions},
    })
}

fn pool_status(name: &str, uid: &str, status: &PoolStatus, now: Timestamp) -> Value {
    own_object(
        "LoadBalancerIPPool",
        name,
        uid,
        &status.conditions,
        now,
        &json!({
            "ipv4": FamilyCounts::from_state(status.counts.v4),
            "ipv6": FamilyCounts::from_state(status.counts.v6),
        }),
    )
}

fn policy_status(name: &str, uid: &str, status: &PolicyStatus, now: Timestamp) -> Value {
    let counts = json!({"services": status.services, "nodes": status.nodes});
    own_object("L2AnnouncementPolicy", name, uid, &status.conditions, now, &counts)
}

fn own_object(kind: &str, name: &str, uid: &str, conditions: &[Condition], now: Timestamp, status: &Value) -> Value {
    let mut status = status.clone();
    status["conditions"] = conditions.iter().map(|condition| condition_json(condition, now)).collect();
    json!({
        "apiVersion": format!("{}/{}", names::GROUP, names::VERSION),
        "kind": kind,
        "metadata": {"name": name, "uid": uid},
        "status": status,
    })
}

fn transition_time(condition: &Condition, now: Timestamp) -> Timestamp {
    condition.last_transition.and_then(|seconds| Timestamp::from_second(seconds).ok()).unwrap_or(now)
}

pub(super) fn condition_json(condition: &Condition, now: Timestamp) -> Value {
    let mut value = json!({
        "type": condition.kind,
        "status": if condition.status { "True" } else { "False" },
        "reason": condition.reason,
        "message": condition.message,
        // Kubernetes allows only whole seconds here.
        "lastTransitionTime": format!("{:.0}", transition_time(condition, now)),
    });
    if let Some(generation) = condition.observed_generation {
        value["observedGeneration"] = generation.into();
    }
    value
}

#[cfg(test)]
mod tests {
    use announcer_core::{ipam::IpMode, state::PoolCounts};

    use super::*;

    fn sample(last_transition: Option<i64>) -> Condition {
        Condition {
            kind: names::CONDITION_IPAM.into(),
            status: true,
            reason: "Satisfied".into(),
            message: "10.0.0.1 assigned".into(),
            observed_generation: None,
            last_transition,
        }
    }

    #[test]
    fn service_status_patch_has_addresses_ip_mode_and_conditions() {
        let name = ObjectName { namespace: "shop".into(), name: "web".into() };
        let addresses = vec!["10.0.0.1".parse().unwrap()];
        let status = ServiceStatus {
            addresses,
            ip_mode: IpMode::Vip,
            condition: sample(Some(60)),
            conflict: None,
            announced: None,
            ignored: None,
            unreachable: None,
        };
        let value = service_status(&name, "u1", "7", &status, Timestamp::now());
        assert_eq!(value["metadata"]["uid"], "u1");
        assert_eq!(value["metadata"]["resourceVersion"], "7");
        assert_eq!(value["status"]["loadBalancer"]["ingress"], json!([{"ip": "10.0.0.1", "ipMode": "VIP"}]));
        assert_eq!(value["status"]["conditions"][0]["lastTransitionTime"], "1970-01-01T00:01:00Z");
        assert!(value["status"]["conditions"][0].get("observedGeneration").is_none());
        assert_eq!(value["status"]["conditions"].as_array().map(Vec::len), Some(1));
        let conflict = Some(Condition { kind: names::CONDITION_ADDRESS_CONFLICT.into(), ..sample(None) });
        let status = ServiceStatus { conflict, ip_mode: IpMode::Proxy, ..status };
        let value = service_status(&name, "u1", "7", &status, Timestamp::now());
        assert_eq!(value["status"]["loadBalancer"]["ingress"][0]["ipMode"], "Proxy");
        assert_eq!(value["status"]["conditions"][1]["type"], "announcer.dev/AddressConflict");
    }

    #[test]
    fn condition_without_last_transition_time_gets_current_time() {
        let now = Timestamp::from_second(100).unwrap();
        assert_eq!(condition_json(&sample(None), now)["lastTransitionTime"], "1970-01-01T00:01:40Z");
    }

    #[test]
    fn clearing_status_removes_only_announcer_conditions() {
        assert_eq!(
            service_cleared("u1", "7", false)["status"],
            json!({"conditions": [
                {"$patch": "delete", "type": "announcer.dev/IPAMRequestSatisfied"},
                {"$patch": "delete", "type": "announcer.dev/AddressConflict"},
                {"$patch": "delete", "type": "announcer.dev/Announced"},
                {"$patch": "delete", "type": "announcer.dev/SettingsIgnored"},
                {"$patch": "delete", "type": "announcer.dev/Unreachable"},
            ]})
        );
        assert!(service_cleared("u1", "7", true)["status"]["loadBalancer"]["ingress"].is_null());
        assert_eq!(service_cleared("u1", "7", true)["metadata"]["resourceVersion"], "7");
    }

    #[test]
    fn patch_removes_previous_load_balancer_annotations_conditions_and_finalizer() {
        let value = service_unmarked("u1", &["metallb.io/ip-allocated-from-pool"], &["cilium.io/IPAMRequestSatisfied"]);
        let metadata = &value["metadata"];
        assert!(metadata["annotations"]["metallb.io/ip-allocated-from-pool"].is_null());
        assert_eq!(
            metadata["$deleteFromPrimitiveList/finalizers"],
            json!(["service.kubernetes.io/load-balancer-cleanup"])
        );
        assert_eq!(
            value["status"]["conditions"],
            json!([{"$patch": "delete", "type": "cilium.io/IPAMRequestSatisfied"}])
        );
    }

    #[test]
    fn pool_and_policy_status_patches_match_crd_types() {
        let counts = PoolCounts { v4: [6, 4, 2], v6: [u128::MAX, 1, 0] };
        let pool = pool_status("lan", "u1", &PoolStatus { counts, conditions: vec![sample(None)] }, Timestamp::now());
        let status: announcer_kube::crd::LoadBalancerIPPoolStatus =
            serde_json::from_value(pool["status"].clone()).unwrap();
        assert_eq!(status.ipv4.unwrap(), FamilyCounts { total: 6, available: 4, used: 2 });
        assert_eq!((status.ipv6.unwrap().total, status.conditions.len()), (i64::MAX, 1));
        let status = PolicyStatus { services: 3, nodes: 2, conditions: vec![] };
        let policy = policy_status("all", "u1", &status, Timestamp::now());
        let status: announcer_kube::crd::L2AnnouncementPolicyStatus =
            serde_json::from_value(policy["status"].clone()).unwrap();
        assert_eq!((status.services, status.nodes), (Some(3), Some(2)));
    }
}
