//! Converts Service objects to the agent's internal Service type.

use std::time::Duration;

use announcer_core::state::{Family, FamilyPolicy, Ingress, Service, ServicePort, TrafficPolicy, source_ranges};
use k8s_openapi::api::core::v1 as core;

use super::convert::{addresses, port, protocol};
use crate::crd::conditions;

/// The API server's default timeout for ClientIP session affinity, in seconds.
const DEFAULT_AFFINITY_TIMEOUT: i32 = 10_800;
/// The annotation in which `kubectl apply` stores a copy of the whole object.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// The API server's limit for the total size of an object's annotation keys and values, in bytes.
const MAX_ANNOTATIONS_BYTES: usize = 256 << 10;
/// An upper bound for the size of announcer's status annotation, in bytes.
const MAX_STATUS_ANNOTATION_BYTES: usize = 16 << 10;

pub(super) fn read(object: core::Service) -> Service {
    let meta = object.metadata;
    let spec = object.spec.unwrap_or_default();
    let status = object.status.unwrap_or_default();
    let cluster_ips = match &spec.cluster_ips {
        Some(list) => addresses(list),
        None => addresses(&spec.cluster_ip),
    };
    let mut annotations = meta.annotations.unwrap_or_default();
    let annotated_ranges = annotations.get(announcer_core::names::SOURCE_RANGES_ANNOTATION).map_or("", String::as_str);
    let spec_ranges = spec.load_balancer_source_ranges.unwrap_or_default();
    let has_annotated_ranges = spec_ranges.is_empty() && !annotated_ranges.trim().is_empty();
    let (source_ranges, bad_source_ranges) = source_ranges::parse(spec_ranges, annotated_ranges);
    // Without room, the allocator cannot correct its annotation, and would never consider the status written.
    let size: usize = annotations.iter().map(|(key, value)| key.len() + value.len()).sum();
    let has_room = size + MAX_STATUS_ANNOTATION_BYTES <= MAX_ANNOTATIONS_BYTES;
    let status_annotation = annotations.remove(announcer_core::names::ANNOUNCED_ANNOTATION).filter(|_| has_room);
    annotations.remove(LAST_APPLIED);
    let family_policy = match spec.ip_family_policy.as_deref() {
        Some("PreferDualStack") => FamilyPolicy::PreferDualStack,
        Some("RequireDualStack") => FamilyPolicy::RequireDualStack,
        _ => FamilyPolicy::SingleStack,
    };
    let mut families: Vec<Family> = spec.ip_families.iter().flatten().filter_map(|text| family(text)).collect();
    // A manifest has no UID, and lacks the families that the API server of a dual-stack cluster adds.
    if meta.uid.is_none() && family_policy != FamilyPolicy::SingleStack {
        let missing: Vec<Family> = [Family::V4, Family::V6].into_iter().filter(|one| !families.contains(one)).collect();
        families.extend(missing);
    }
    Service {
        uid: meta.uid.unwrap_or_default(),
        resource_version: meta.resource_version.unwrap_or_default(),
        generation: meta.generation.unwrap_or_default(),
        created: meta.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
        deleting: meta.deletion_timestamp.is_some(),
        has_cleanup_finalizer: meta
            .finalizers
            .iter()
            .flatten()
            .any(|name| name == announcer_core::names::CLEANUP_FINALIZER),
        labels: meta.labels.unwrap_or_default(),
        annotations,
        status_annotation,
        load_balancer: spec.type_.as_deref() == Some("LoadBalancer"),
        class: spec.load_balancer_class,
        cluster_ips,
        families,
        family_policy,
        ports: spec.ports.iter().flatten().filter_map(service_port).collect(),
        load_balancer_ip: spec.load_balancer_ip.filter(|text| !text.is_empty()),
        external_ips: addresses(spec.external_ips.iter().flatten()).into_iter().collect(),
        traffic_policy: match spec.external_traffic_policy.as_deref() {
            Some("Local") => TrafficPolicy::Local,
            _ => TrafficPolicy::Cluster,
        },
        affinity: (spec.session_affinity.as_deref() == Some("ClientIP")).then(|| {
            let seconds = spec
                .session_affinity_config
                .and_then(|config| config.client_ip)
                .and_then(|client| client.timeout_seconds)
                .unwrap_or(DEFAULT_AFFINITY_TIMEOUT);
            Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
        }),
        source_ranges,
        bad_source_ranges,
        has_annotated_ranges,
        publish_not_ready: spec.publish_not_ready_addresses.unwrap_or(false),
        health_check_node_port: spec.health_check_node_port.and_then(port),
        has_selector: spec.selector.is_some_and(|selector| !selector.is_empty()),
        ingress: status
            .load_balancer
            .iter()
            .flat_map(|status| status.ingress.iter().flatten())
            .filter_map(ingress)
            .collect(),
        conditions: conditions(&status.conditions.unwrap_or_default()),
    }
}

fn family(text: &str) -> Option<Family> {
    match text {
        "IPv4" => Some(Family::V4),
        "IPv6" => Some(Family::V6),
        _ => None,
    }
}

fn service_port(object: &core::ServicePort) -> Option<ServicePort> {
    Some(ServicePort {
        name: object.name.clone().unwrap_or_default(),
        protocol: protocol(object.protocol.as_deref())?,
        port: port(object.port)?,
        node_port: object.node_port.and_then(port),
    })
}

fn ingress(object: &core::LoadBalancerIngress) -> Option<Ingress> {
    let ip = object.ip.as_deref()?.parse().ok()?;
    Some(Ingress { ip, ip_mode: object.ip_mode.clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_json(json: serde_json::Value) -> Service {
        read(serde_json::from_value(json).unwrap())
    }

    #[test]
    fn status_annotation_is_ignored_if_it_cannot_be_corrected() {
        for (padding, expected) in [(1_000, Some("old")), (262_000, None)] {
            let annotations = serde_json::json!({"announcer.dev/announced": "old", "padding": "x".repeat(padding)});
            let service = from_json(serde_json::json!({"metadata": {"annotations": annotations}}));
            assert_eq!(service.status_annotation.as_deref(), expected);
        }
    }

    #[test]
    fn parses_service_spec_and_status_fields() {
        let service = from_json(serde_json::json!({
            "metadata": {"name": "web", "namespace": "shop", "uid": "u", "generation": 3,
                "creationTimestamp": "1970-01-01T00:01:00Z", "labels": {"a": "b"}},
            "spec": {"type": "LoadBalancer", "loadBalancerClass": "announcer.dev/lb", "clusterIPs": ["10.96.0.9", "fd00::9"],
                "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "PreferDualStack", "externalTrafficPolicy": "Local",
                "healthCheckNodePort": 31000, "sessionAffinity": "ClientIP",
                "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 60}}, "selector": {"app": "web"},
                "ports": [{"name": "http", "port": 80, "targetPort": 8080, "nodePort": 30080}, {"name": "dns", "protocol": "UDP", "port": 53}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1", "ipMode": "VIP"}, {"hostname": "example.org"}]},
                "conditions": [{"type": "C", "status": "True", "reason": "r", "message": "m", "lastTransitionTime": "1970-01-01T00:00:00Z"}]}
        }));
        assert!(service.load_balancer && service.has_selector && !service.deleting);
        assert_eq!((service.created, service.generation), (60, 3));
        assert_eq!(service.families, [Family::V4, Family::V6]);
        assert_eq!(service.affinity, Some(Duration::from_secs(60)));
        assert_eq!(service.ports.len(), 2);
        assert_eq!(service.ports[0].node_port, Some(30080));
        assert_eq!(service.ingress.len(), 1);
        assert_eq!(service.traffic_policy, TrafficPolicy::Local);
        assert!(service.conditions[0].status);
    }

    #[test]
    fn invalid_service_fields_are_skipped() {
        let service = from_json(serde_json::json!({
            "metadata": {},
            "spec": {"clusterIP": "None", "externalIPs": ["999.1.1.1", "", "192.0.2.7"], "ipFamilies": ["IPv9"],
                "healthCheckNodePort": -1, "sessionAffinity": "ClientIP",
                "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": -5}},
                "ports": [{"port": 0}, {"port": 70000}, {"port": i32::MIN}, {"port": 1, "protocol": "ICMP"}, {"port": 2, "nodePort": 99999}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "not an address"}, {}]}}
        }));
        assert_eq!(service.cluster_ips, Vec::<std::net::IpAddr>::new());
        assert_eq!(service.external_ips, ["192.0.2.7".parse().unwrap()].into());
        assert_eq!(service.affinity, Some(Duration::ZERO));
        assert_eq!(service.ports.len(), 1);
        assert_eq!(service.ports[0].node_port, None);
        assert!(service.ingress.is_empty() && service.families.is_empty() && !service.load_balancer);
    }

    #[test]
    fn invalid_source_range_admits_no_client_and_is_reported() {
        let ranges = |given: serde_json::Value| {
            let service = from_json(serde_json::json!({"metadata": {}, "spec": {"loadBalancerSourceRanges": given}}));
            (service.source_ranges, service.bad_source_ranges)
        };
        assert_eq!(ranges(serde_json::json!([])), (None, vec![]));
        let (good, bad) = ranges(serde_json::json!([" 10.1.2.3/8", "2001:db8::/32", "10.0.0.0/40", "all"]));
        assert_eq!(good, Some(vec!["10.0.0.0/8".parse().unwrap(), "2001:db8::/32".parse().unwrap()]));
        assert_eq!(bad, ["10.0.0.0/40", "all"]);
        assert_eq!(ranges(serde_json::json!(["invalid"])).0, Some(vec![]));
    }

    #[test]
    fn source_ranges_annotation_is_ignored_when_spec_field_is_set() {
        let ranges = |annotation: &str, field: &[&str]| {
            let service = from_json(serde_json::json!({
                "metadata": {"annotations": {"service.beta.kubernetes.io/load-balancer-source-ranges": annotation}},
                "spec": {"loadBalancerSourceRanges": field},
            }));
            (service.source_ranges.map(|ranges| format!("{ranges:?}")), service.bad_source_ranges.len())
        };
        assert_eq!(ranges("10.0.0.0/8, fd00::/8", &[]), (Some("[10.0.0.0/8, fd00::/8]".into()), 0));
        assert_eq!(ranges("10.0.0.0/8", &["192.0.2.0/24"]), (Some("[192.0.2.0/24]".into()), 0));
        assert_eq!(ranges("all,::ffff:10.0.0.0/104", &[]), (Some("[]".into()), 2));
        assert_eq!(ranges(" ", &[]), (None, 0));
    }

    #[test]
    fn parses_service_without_spec_and_status() {
        assert_eq!(from_json(serde_json::json!({"metadata": {"name": "empty"}})).ports, []);
    }
}
