use super::{Treatment::*, *};
use crate::state::Selector;

fn pairs(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn annotated(annotations: &[(&str, &str)]) -> Service {
    Service { annotations: pairs(annotations), ..Service::default() }
}

fn treatments(service: &Service, policies: &BTreeMap<String, Policy>) -> Vec<Treatment> {
    let name = ObjectName { namespace: "shop".into(), name: "web".into() };
    service.foreign_settings(&name, policies).iter().map(|finding| finding.treatment).collect()
}

#[test]
fn annotation_is_treated_according_to_key_and_value() {
    for (key, value, expected) in [
        ("lbipam.cilium.io/ips", "192.0.2.1", None),
        ("service.cilium.io/src-ranges-policy", "", None),
        ("service.cilium.io/lb-l7", "enabled", Some(Passthrough)),
        ("lbipam.cilium.io/sharing-permit-different-pods", "true", None),
        ("service.cilium.io/lb-l7", "disabled", None),
        ("service.cilium.io/forwarding-mode", "SNAT", Some(Passthrough)),
        ("service.cilium.io/forwarding-mode", "dsr", None),
        ("service.cilium.io/type", "ClusterIP", Some(Passthrough)),
        ("service.cilium.io/type", "LoadBalancer", None),
        ("service.cilium.io/proxy-delegation", "delegate-if-local", Some(Passthrough)),
        ("service.cilium.io/proxy-delegation", "none", None),
        ("io.cilium/global-service", "True", Some(Passthrough)),
        ("service.kubernetes.io/topology-mode", "Auto", Some(ReportedInDsr)),
        ("kube-vip.io/egress", "true", Some(Reported)),
        ("kube-vip.io/egress", "false", None),
        ("kube-vip.io/hwaddr", "02:00:00:00:00:01", Some(Reported)),
        ("service.cilium.io/src-range-policy", "deny", Some(Reported)),
        ("io.cilium.future/key", "", Some(Reported)),
        ("metallb.io/loadbalancerIPs", "192.0.2.1", Some(Reported)),
        ("not-metallb.io/key", "", None),
        ("metallb.io.example.com/key", "", None),
    ] {
        let service = annotated(&[(key, value)]);
        assert_eq!(treatments(&service, &BTreeMap::new()), Vec::from_iter(expected), "{key}: {value}");
        assert_eq!(service.passthrough_setting(), (expected == Some(Passthrough)).then_some(key), "{key}: {value}");
    }
}

#[test]
fn labels_for_selectors_are_not_reported_but_misplaced_annotations_are() {
    for (key, expected) in [
        ("io.cilium/bgp", None),
        ("bgp.cilium.io/pool", None),
        ("cilium.io/ingress", None),
        ("service.cilium.io/src-ranges-policy", Some(Reported)),
        ("service.kubernetes.io/service-proxy-name", Some(Passthrough)),
    ] {
        let service = Service { labels: pairs(&[(key, "x")]), ..Service::default() };
        assert_eq!(treatments(&service, &BTreeMap::new()), Vec::from_iter(expected), "{key}");
    }
}

#[test]
fn status_of_other_load_balancers_is_not_reported() {
    let service = annotated(&[
        ("metallb.io/ip-allocated-from-pool", "lan"),
        ("kube-vip.io/vipHost", "n1"),
        ("kube-vip.io/hwaddr", "02:00:00:00:00:01"),
        ("kube-vip.io/requestedIP", "192.0.2.1"),
    ]);
    assert_eq!(treatments(&service, &BTreeMap::new()), []);
}

#[test]
fn table_lists_every_foreign_annotation_that_announcer_reads_as_honoured() {
    let code = include_str!("../../../names.rs").lines().filter(|line| !line.starts_with("///"));
    let literals = code.filter_map(|line| line.split('"').nth(1));
    let is_key = |text: &&str| !text.ends_with('/') && !names::CILIUM_CLASSES.contains(text);
    let keys: Vec<&str> = literals.filter(is_key).filter(|key| Place::Annotation.unknown(key).is_some()).collect();
    assert!(keys.len() > 10, "the layout of names.rs has changed");
    for key in keys {
        assert!(rows().any(|row| row.keys.contains(&key) && row.treatment == Honoured), "{key}");
    }
}

#[test]
fn kube_vip_interface_is_reported_unless_policies_restrict_service_to_it() {
    let service = annotated(&[("kube-vip.io/serviceInterface", "eth1")]);
    let is_reported = |lists: &[&[&str]]| {
        let policy = |list: &[&str]| Policy {
            load_balancer_ips: true,
            interfaces: list.iter().map(ToString::to_string).collect(),
            ..Policy::default()
        };
        let policies = lists.iter().enumerate().map(|(i, list)| (i.to_string(), policy(list))).collect();
        treatments(&service, &policies) == [Reported]
    };
    assert!(!is_reported(&[&["eth1"]]));
    assert!(is_reported(&[]) && is_reported(&[&["eth0"]]) && is_reported(&[&["eth1"], &[]]));
}

#[test]
fn cilium_node_selector_supports_kubectl_syntax() {
    let labels = pairs(&[("example.com/role", "edge"), ("zone", "a")]);
    let matches = |selector: Selector| selector.matches(&labels);
    for (text, expected) in [
        ("example.com/role=edge", Some(true)),
        ("example.com/role == edge, zone != a", Some(false)),
        ("zone in ( a , b ),example.com/role", Some(true)),
        ("zone notin (a,b)", Some(false)),
        ("!gpu", Some(true)),
        ("gpu", Some(false)),
        ("", None),
        ("zone in (a", None),
        ("cores>4", None),
    ] {
        let service = annotated(&[(node_selector::NODE_SELECTOR, text), (node_selector::NODE, "overridden")]);
        assert_eq!(service.cilium_node_selector().map(matches), expected, "{text}");
    }
    let selector = annotated(&[(node_selector::NODE, "edge")]).cilium_node_selector().unwrap();
    assert!(selector.matches(&pairs(&[(node_selector::NODE, "edge")])) && !selector.matches(&labels));
}
