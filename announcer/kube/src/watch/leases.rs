//! Parses announcer's Leases: VIP Leases, node heartbeat Leases and the allocator Lease.

use std::net::IpAddr;

use announcer_core::{
    names,
    state::{AllocatorLease, NodeReport, VipLease, event::Lease},
};
use k8s_openapi::api::coordination::v1 as api;

/// Parses one of announcer's Leases. Returns `None` for any other Lease.
///
/// Also returns `None` if the Lease's name does not match its content. Without this check, two Leases could claim the
/// same address.
pub(super) fn read(object: &api::Lease) -> Option<Lease> {
    let meta = &object.metadata;
    let kind = meta.labels.as_ref()?.get(names::KIND_LABEL)?.as_str();
    let name = meta.name.as_deref()?;
    let annotation = |key: &str| meta.annotations.as_ref().and_then(|all| all.get(key)).map(String::as_str);
    let resource_version = meta.resource_version.clone().unwrap_or_default();
    let spec = object.spec.clone().unwrap_or_default();
    let holder = spec.holder_identity.filter(|holder| !holder.is_empty());
    let term = spec.lease_transitions.and_then(|n| u64::try_from(n).ok()).unwrap_or(0);
    let read = match kind {
        names::KIND_VIP => {
            let ip: IpAddr = annotation(names::ADDRESS_ANNOTATION).and_then(|text| text.parse().ok())?;
            let services = annotation(names::SERVICES_ANNOTATION).map(names::parse_services).unwrap_or_default();
            let terms = annotation(names::TERMS_ANNOTATION).map(names::parse_terms).unwrap_or_default();
            // Treat a malformed record as absent: the node that detected the conflict rewrites it.
            let conflict = annotation(names::CONFLICT_ANNOTATION).and_then(|text| serde_json::from_str(text).ok());
            let released_at = annotation(names::RELEASED_ANNOTATION).and_then(|text| text.parse().ok());
            (names::vip_lease(ip) == name).then_some(Lease::Vip {
                ip,
                lease: VipLease {
                    resource_version,
                    services,
                    sharing_terms: terms,
                    holder,
                    term,
                    conflict,
                    released_at,
                    last_failover: annotation(names::FAILOVER_ANNOTATION).map(Into::into),
                    // If the record is malformed, the address is released and requested again.
                    dhcp: annotation(names::DHCP_ANNOTATION).and_then(|text| serde_json::from_str(text).ok()),
                },
            })
        }
        names::KIND_NODE => {
            let node = name.strip_prefix(&names::node_lease("")).filter(|node| !node.is_empty())?.to_owned();
            let renew_time = spec.renew_time.map(|time| time.0.to_string()).unwrap_or_default();
            Some(Lease::Node {
                report: node_report(annotation(names::NODE_ANNOTATION), name),
                node,
                resource_version,
                renew_time,
            })
        }
        names::KIND_ALLOCATOR => (name == names::ALLOCATOR_LEASE).then_some(Lease::Allocator(AllocatorLease {
            resource_version,
            holder,
            term,
            renew_time: spec.renew_time.map(|time| time.0.to_string()),
        })),
        _ => None,
    };
    if read.is_none() {
        tracing::debug!(
            lease = name,
            kind,
            "ignoring a Lease whose name is inconsistent with its announcer label or annotation"
        );
    }
    read
}

/// Parses the status report in a node's heartbeat Lease. If the report is malformed, the node is treated as not ready,
/// so it receives no connections and announces no VIPs.
fn node_report(text: Option<&str>, lease: &str) -> NodeReport {
    let Some(text) = text else { return NodeReport::default() };
    serde_json::from_str(text).unwrap_or_else(|error| {
        tracing::debug!(lease, %error, "cannot parse a heartbeat Lease; treating its node as not ready");
        NodeReport::default()
    })
}

#[cfg(test)]
mod tests {
    use announcer_core::state::{ConflictingHost, Mac};

    use super::*;

    fn lease(name: &str, kind: &str, annotations: serde_json::Value, spec: serde_json::Value) -> Option<Lease> {
        let object = serde_json::json!({
            "metadata": {"name": name, "resourceVersion": "7", "labels": {"announcer.dev/kind": kind}, "annotations": annotations},
            "spec": spec
        });
        read(&serde_json::from_value(object).unwrap())
    }

    #[test]
    fn parses_vip_lease_address_services_and_leader() {
        let annotations =
            serde_json::json!({"announcer.dev/address": "10.25.150.222", "announcer.dev/services": "a/b, c/d,x,/y,"});
        let spec = serde_json::json!({"holderIdentity": "n1", "leaseTransitions": 4});
        let Some(Lease::Vip { ip, lease }) = lease("vip-10-25-150-222", "vip", annotations, spec) else { panic!() };
        assert_eq!((ip.to_string().as_str(), lease.term, lease.holder.as_deref()), ("10.25.150.222", 4, Some("n1")));
        assert_eq!(lease.services.iter().map(ToString::to_string).collect::<Vec<_>>(), ["a/b", "c/d"]);
    }

    #[test]
    fn parses_conflict_annotation_of_vip_lease() {
        let conflict = |text: &str| {
            let annotations =
                serde_json::json!({"announcer.dev/address": "10.25.150.222", "announcer.dev/conflict": text});
            match lease("vip-10-25-150-222", "vip", annotations, serde_json::json!({})) {
                Some(Lease::Vip { lease, .. }) => lease.conflict,
                other => panic!("{other:?}"),
            }
        };
        let expected = ConflictingHost { mac: Mac([2, 0, 0, 0, 0, 9]), node: "n1".to_owned(), link: "eth0".to_owned() };
        assert_eq!(conflict(r#"{"mac":"02:00:00:00:00:09","node":"n1","link":"eth0"}"#), Some(expected.clone()));
        assert_eq!(conflict(&serde_json::to_string(&expected).unwrap()), Some(expected));
        assert_eq!(conflict("02:00:00:00:00:09"), None);
    }

    #[test]
    fn lease_whose_name_does_not_match_its_kind_or_address_is_ignored() {
        let annotations = serde_json::json!({"announcer.dev/address": "10.25.150.222"});
        assert_eq!(lease("vip-10-25-150-223", "vip", annotations.clone(), serde_json::json!({})), None);
        assert_eq!(lease("allocator", "vip", annotations, serde_json::json!({})), None);
        assert_eq!(
            lease("vip-x", "vip", serde_json::json!({"announcer.dev/address": "x"}), serde_json::json!({})),
            None
        );
        assert_eq!(lease("node-", "node", serde_json::json!({}), serde_json::json!({})), None);
        assert_eq!(lease("other", "other", serde_json::json!({}), serde_json::json!({})), None);
    }

    #[test]
    fn parses_heartbeat_report_and_renew_time() {
        let report = r#"{"ready":true,"links":[{"name":"eth0","mac":"02:00:00:00:00:01","addresses":["192.0.2.1/24"],"up":true,"mtu":1500,"prefixes":[]}]}"#;
        let annotations = serde_json::json!({"announcer.dev/node": report});
        let spec = serde_json::json!({"renewTime": "2026-01-01T00:00:00.000001Z"});
        let Some(Lease::Node { node, renew_time, report, .. }) = lease("node-n1", "node", annotations, spec) else {
            panic!()
        };
        assert_eq!((node.as_str(), report.ready, report.links.len()), ("n1", true, 1));
        assert!(renew_time.contains("000001"), "{renew_time}");
    }

    #[test]
    fn node_with_malformed_heartbeat_annotation_is_not_ready() {
        for text in ["", "[]", "{\"links\":[{\"mac\":\"zz\"}]}", "{\"ready\":\"yes\"}"] {
            let annotations = serde_json::json!({"announcer.dev/node": text});
            let Some(Lease::Node { report, .. }) = lease("node-n1", "node", annotations, serde_json::json!({})) else {
                panic!()
            };
            assert_eq!(report, NodeReport::default());
        }
    }

    #[test]
    fn negative_lease_transitions_are_parsed_as_zero() {
        let spec = serde_json::json!({"leaseTransitions": i32::MIN, "holderIdentity": ""});
        let Some(Lease::Allocator(lease)) = lease("allocator", "allocator", serde_json::json!({}), spec) else {
            panic!()
        };
        assert_eq!((lease.term, lease.holder), (0, None));
    }

    #[test]
    fn unreadable_problem_does_not_invalidate_report() {
        let object = serde_json::json!({"kind": "Rack", "name": "a"});
        let newer = serde_json::json!({"severity": "info", "kind": "Future", "object": object, "message": "kept"});
        let text = serde_json::json!({"ready": true, "problems": ["text", {"kind": 7}, null, newer]}).to_string();
        let report = node_report(Some(&text), "node-n1");
        assert!(report.ready);
        assert_eq!(Vec::from_iter(report.problems.iter().map(|problem| &problem.message)), ["kept"]);
    }
}
