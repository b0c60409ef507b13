use super::*;
use crate::migrate::{
    Provider,
    fixtures::{objects, service, specs, state},
    migrate,
};

#[test]
fn converts_typical_metallb_pool_and_l2_advertisement() {
    let migration = convert(&objects(
        "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {namespace: metallb-system, name: first}
spec: {addresses: ['10.0.10.0/28', 10.0.20.5 - 10.0.20.9, 'fd00::/120'], avoidBuggyIPs: true}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {namespace: metallb-system, name: lan}
spec: {ipAddressPools: [first], interfaces: [eth0.10], nodeSelectors: [{matchLabels: {role: edge}}, {matchLabels: {role: gw}}]}
",
    ));
    insta::assert_snapshot!(specs(&migration), @r#"
    pool first {"avoidBuggyIPs":true,"blocks":[{"cidr":"10.0.10.0/28"},{"start":"10.0.20.5","stop":"10.0.20.9"},{"cidr":"fd00::/120"}]}
    policy lan {"interfaces":["eth0\\.10"],"nodeSelector":{"matchLabels":{"role":"edge"}},"pools":["first"]}
    policy lan-2 {"interfaces":["eth0\\.10"],"nodeSelector":{"matchLabels":{"role":"gw"}},"pools":["first"]}
    "#);
    assert_eq!(migration.notes, []);
}

#[test]
fn metallb_pools_with_service_allocation_get_selectors_and_higher_priority() {
    let migration = convert(&objects(
        "
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {team: a}}
---
kind: IPAddressPool
metadata: {name: general}
spec: {addresses: [10.0.1.0/24]}
---
kind: IPAddressPool
metadata: {name: last-of-some}
spec: {addresses: [10.0.2.0/24], serviceAllocation: {namespaces: [lab]}}
---
kind: IPAddressPool
metadata: {name: first-of-some}
spec:
  addresses: [10.0.3.0/24]
  autoAssign: false
  serviceAllocation:
    priority: 50
    namespaces: [lab]
    namespaceSelectors: [{matchLabels: {team: a}}]
    serviceSelectors: [{matchLabels: {app: web}}, {matchLabels: {app: dns}}]
---
kind: IPAddressPool
metadata: {name: unused}
spec: {addresses: [10.0.4.0/24], serviceAllocation: {namespaceSelectors: [{matchLabels: {team: z}}]}}
",
    ));
    insta::assert_snapshot!(specs(&migration), @r#"
    pool general {"blocks":[{"cidr":"10.0.1.0/24"}],"priority":300}
    pool last-of-some {"blocks":[{"cidr":"10.0.2.0/24"}],"priority":200,"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"In","values":["lab"]}]}}
    pool first-of-some {"autoAssign":false,"blocks":[{"cidr":"10.0.3.0/24"}],"serviceSelector":{"matchExpressions":[{"key":"app","operator":"In","values":["dns","web"]},{"key":"io.kubernetes.service.namespace","operator":"In","values":["lab","shop"]}]}}
    pool unused {"blocks":[{"cidr":"10.0.4.0/24"}],"priority":200,"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"DoesNotExist"}]}}
    policy metallb-unannounced {"loadBalancerIPs":false}
    "#);
    let about: Vec<&str> = migration.notes.iter().map(|note| note.about.as_str()).collect();
    assert_eq!(about, ["IPAddressPool first-of-some", "IPAddressPool unused", "L2Advertisement"]);
    assert!(migration.notes[2].text.contains("loadBalancerIPs"));
}

#[test]
fn advertisements_keep_their_pool_names_and_selectors() {
    let migration = convert(&objects(
        "
kind: IPAddressPool
metadata: {name: pinned, labels: {tier: front}}
spec: {addresses: [10.0.1.0/24]}
---
kind: IPAddressPool
metadata: {name: general, labels: {zone: a, app.kubernetes.io/instance: metallb}}
spec: {addresses: [10.0.2.0/24]}
---
kind: L2Advertisement
metadata: {name: one}
spec: {ipAddressPools: [pinned], interfaces: [eth1]}
---
kind: L2Advertisement
metadata: {name: two}
spec: {ipAddressPoolSelectors: [{matchLabels: {zone: a}}, {matchLabels: {tier: front}}]}
---
kind: BGPAdvertisement
metadata: {name: routed}
spec: {ipAddressPools: [pinned], ipAddressPoolSelectors: [{matchLabels: {zone: a}}]}
",
    ));
    insta::assert_snapshot!(specs(&migration), @r#"
    pool pinned {"blocks":[{"cidr":"10.0.1.0/24"}]}
    pool general {"blocks":[{"cidr":"10.0.2.0/24"}]}
    policy one {"interfaces":["eth1"],"pools":["pinned"]}
    policy two {"poolSelector":{"matchLabels":{"zone":"a"}},"pools":["pinned"]}
    policy routed {"advertisements":[{"advertisementType":"Service","poolSelector":{"matchLabels":{"zone":"a"}},"pools":["pinned"]}]}
    "#);
    assert_eq!(migration.pools[1].metadata.labels, Some([("zone".to_owned(), "a".to_owned())].into()));
    let about: Vec<&str> = migration.notes.iter().map(|note| note.about.as_str()).collect();
    assert_eq!(about, ["L2Advertisement two"]);
}

#[test]
fn legacy_l2_pool_gets_policy_and_other_legacy_objects_get_notes() {
    let migration = convert(&objects(
        "
kind: ConfigMap
metadata: {namespace: metallb-system, name: config}
data: {config: 'address-pools: [{name: default, protocol: layer2}]'}
---
kind: AddressPool
metadata: {name: old}
spec: {addresses: [172.16.0.0/24], protocol: layer2}
---
kind: IPAddressPool
metadata: {name: lan}
spec: {addresses: [10.0.0.0/24]}
---
{kind: AddressPool, metadata: {name: routed}, spec: {addresses: [172.17.0.0/24], protocol: bgp}}
---
{kind: BGPAdvertisement, metadata: {name: lan}, spec: {ipAddressPools: [lan]}}
---
kind: L2Advertisement
metadata: {name: lan}
spec: {ipAddressPools: [lan]}
",
    ));
    let notes: Vec<String> = migration.notes.iter().map(|note| format!("{}: {}", note.about, note.text)).collect();
    let says = |part: &str| notes.iter().any(|note| note.contains(part));
    assert!(says("ConfigMap metallb-system/config") && says("configmaptocrs"), "{notes:?}");
    assert!(says("AddressPool routed:") && !says("AddressPool old:"), "{notes:?}");
    assert_eq!(migration.policies[1].spec.pools, ["old"]);
}

#[test]
fn migration_preserves_service_ips_and_classes() {
    let mark = "annotations: {metallb.io/ip-allocated-from-pool: first}";
    let text = [
        "
kind: IPAddressPool
metadata: {name: first}
spec: {addresses: [10.0.0.0/28]}
"
        .to_owned(),
        service("shop/web", "10.0.0.7", mark, ""),
        service("shop/classed", "10.0.0.3", mark, "loadBalancerClass: example.com/metal"),
        service("shop/others", "10.9.9.9", "", "loadBalancerClass: example.com/other"),
        service("shop/old", "10.0.5.5", "", ""),
    ]
    .concat();
    let migration = migrate(Provider::Metallb, &objects(&text), &state(&text));
    assert_eq!(migration.address_changes, []);
    let in_use = &migration.pools[1];
    assert_eq!(in_use.metadata.name.as_deref(), Some("metallb-in-use"));
    assert_eq!(in_use.spec.blocks, [block("10.0.5.5-10.0.5.5")].map(|block| AddressBlock { stop: None, ..block }));
    let advice: Vec<&str> = migration.steps.iter().map(|step| step.text.as_str()).collect();
    assert!(advice.iter().any(|text| text.contains("ANNOUNCER_CLASSES=example.com/metal ")), "{advice:#?}");
}

#[test]
fn service_that_would_lose_its_ip_is_reported() {
    let text = [
        "
kind: IPAddressPool
metadata: {name: first}
spec: {addresses: [10.0.0.0/28]}
---
apiVersion: v1
kind: Node
metadata: {name: n1}
status: {addresses: [{type: InternalIP, address: 10.0.0.7}]}
"
        .to_owned(),
        service("shop/web", "10.0.0.7", "", ""),
    ]
    .concat();
    let migration = migrate(Provider::Metallb, &objects(&text), &state(&text));
    assert_eq!(migration.address_changes.len(), 1);
    assert_eq!(migration.address_changes[0].service, "shop/web");
    assert!(migration.address_changes[0].reasons[0].contains("n1"), "{:?}", migration.address_changes);
}

#[test]
fn second_job_of_frr_or_community_alias_omits_commit_3() {
    const BGP: &str = "
{kind: IPAddressPool, metadata: {name: lan}, spec: {addresses: [10.0.0.0/28]}}
---
{kind: BGPPeer, metadata: {name: tor}, spec: {myASN: 64500, peerASN: 64501, peerAddress: 10.0.0.1}}
---
{kind: BGPAdvertisement, metadata: {name: all}, spec: {communities: ['65535:65281', 'large:1:2:3']}}
---
{kind: FRRConfiguration, metadata: {name: metallb-n1}, spec: {nodeSelector: {matchLabels: {kubernetes.io/hostname: n1}}}}
---
{kind: ConfigMap, metadata: {name: bgpextras}, data: {extras: ''}}";
    let retires = |yaml: &str| {
        let migration = migrate(Provider::Metallb, &objects(yaml), &state(yaml));
        assert!(migration.is_safe());
        migration.commits.iter().any(|commit| commit.number() == "3")
    };
    assert!(retires(BGP));
    for object in [
        "{kind: FRRConfiguration, metadata: {name: metallb-receive}, spec: {bgp: {routers: [{asn: 64500}]}}}",
        "{kind: ConfigMap, metadata: {name: bgpextras}, data: {extras: route-map in permit 20}}",
        "{kind: BGPAdvertisement, metadata: {name: private}, spec: {communities: [no-export]}}",
    ] {
        assert!(!retires(&format!("{BGP}\n---\n{object}")), "{object}");
    }
}
