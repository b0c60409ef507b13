use super::*;
use crate::migrate::{
    Provider,
    fixtures::{objects, service, specs, state},
    migrate,
};

fn config(data: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{namespace: kube-system, name: kubevip}}\ndata: {data}\n")
}

fn of(text: &str) -> Migration {
    migrate(Provider::KubeVip, &objects(text), &state(text))
}

#[test]
fn namespaced_ranges_become_pools_with_namespace_selectors() {
    let migration = of(&config(
        "{cidr-global: '10.0.1.0/24,fd00::/120', cidr-dev: 10.0.2.0/25, range-test: 10.0.3.1-10.0.3.9, interface-dev: eth1}",
    ));
    insta::assert_snapshot!(specs(&migration), @r#"
    pool kube-vip-global {"blocks":[{"cidr":"10.0.1.0/24"},{"cidr":"fd00::/120"}],"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"NotIn","values":["dev"]}]}}
    pool kube-vip-dev {"blocks":[{"cidr":"10.0.2.0/25"}],"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"In","values":["dev"]}]}}
    policy kube-vip {"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"NotIn","values":["dev"]}]}}
    policy kube-vip-dev {"interfaces":["eth1"],"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"In","values":["dev"]}]}}
    "#);
    // A cidr key takes precedence over a range key in every namespace.
    assert!(migration.notes.iter().any(|note| note.text.starts_with("range-test")), "{:?}", migration.notes);
}

#[test]
fn overlapping_ranges_become_disjoint_pools() {
    let migration =
        of(&config("{range-global: 10.0.0.0-10.0.0.99, range-a: 10.0.0.50-10.0.0.59, range-b: 10.0.0.55-10.0.0.120}"));
    insta::assert_snapshot!(specs(&migration), @r#"
    pool kube-vip-global {"blocks":[{"start":"10.0.0.55","stop":"10.0.0.59"}]}
    pool kube-vip-global-2 {"blocks":[{"start":"10.0.0.60","stop":"10.0.0.99"}],"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"NotIn","values":["a"]}]}}
    pool kube-vip-global-3 {"blocks":[{"start":"10.0.0.0","stop":"10.0.0.49"}],"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"NotIn","values":["a","b"]}]}}
    pool kube-vip-global-4 {"blocks":[{"start":"10.0.0.50","stop":"10.0.0.54"}],"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"NotIn","values":["b"]}]}}
    pool kube-vip-b {"blocks":[{"start":"10.0.0.100","stop":"10.0.0.120"}],"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"In","values":["b"]}]}}
    policy kube-vip {}
    "#);
}

#[test]
fn skip_end_ips_excludes_network_and_broadcast_addresses() {
    let migration = of(&config("{cidr-global: '10.0.1.0/29,10.0.2.0/31,10.0.3.7/32', skip-end-ips-in-cidr: 'true'}"));
    insta::assert_snapshot!(specs(&migration), @r#"
    pool kube-vip-global {"blocks":[{"start":"10.0.1.1","stop":"10.0.1.6"},{"cidr":"10.0.2.0/31"},{"start":"10.0.3.7"}]}
    policy kube-vip {}
    "#);
}

#[test]
fn kube_vip_migration_preserves_manually_assigned_ips() {
    let text = [
        config("{range-global: 10.0.0.10-10.0.0.20, range-dev: 10.0.0.30-10.0.0.40}"),
        service("dev/web", "10.0.0.30", "labels: {implementation: kube-vip}", "loadBalancerIP: 10.0.0.30"),
        // In another namespace's range, in none, and of kube-vip's class.
        service("shop/guest", "10.0.0.35", "", "loadBalancerIP: 10.0.0.35"),
        service("shop/far", "10.0.9.9", "", ""),
        service("shop/classed", "10.0.0.11", "", "loadBalancerClass: kube-vip.io/kube-vip-class"),
    ]
    .concat();
    let migration = of(&text);
    assert_eq!(migration.address_changes, []);
    insta::assert_snapshot!(specs(&migration), @r#"
    pool kube-vip-global {"blocks":[{"start":"10.0.0.10","stop":"10.0.0.20"}],"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"NotIn","values":["dev"]}]}}
    pool kube-vip-dev {"blocks":[{"start":"10.0.0.30","stop":"10.0.0.34"},{"start":"10.0.0.36","stop":"10.0.0.40"}],"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"In","values":["dev"]}]}}
    pool kube-vip-dev-shop {"blocks":[{"start":"10.0.0.35"}],"serviceSelector":{"matchExpressions":[{"key":"io.kubernetes.service.namespace","operator":"In","values":["dev","shop"]}]}}
    pool kube-vip-in-use {"autoAssign":false,"blocks":[{"start":"10.0.9.9"}]}
    policy kube-vip {}
    "#);
}

#[test]
fn migration_makes_dhcp_services_request_their_current_ip() {
    let text = [
        config("{cidr-global: 0.0.0.0/32}"),
        service(
            "shop/web",
            "10.0.0.77",
            "annotations: {kube-vip.io/loadbalancerIPs: 0.0.0.0}",
            "loadBalancerIP: 0.0.0.0",
        ),
    ]
    .concat();
    let migration = of(&text);
    assert_eq!(migration.address_changes, []);
    let commands: Vec<String> = migration.edits.iter().flat_map(ServiceEdit::commands).collect();
    insta::assert_snapshot!(commands.join("\n"), @r#"
    kubectl -n shop annotate --overwrite service web 'kube-vip.io/loadbalancerIPs=10.0.0.77'
    kubectl -n shop patch service web --type merge -p '{"spec":{"loadBalancerIP":"10.0.0.77"}}'
    "#);
    assert!(migration.notes.iter().any(|note| note.text.contains("DHCP server")));
}

#[test]
fn pool_is_built_from_assigned_ips_if_kube_vip_has_no_cloud_provider() {
    let migration = of(&service("shop/web", "10.0.0.77", "", ""));
    insta::assert_snapshot!(specs(&migration), @r#"
    pool kube-vip-in-use {"autoAssign":false,"blocks":[{"start":"10.0.0.77"}]}
    policy kube-vip {}
    "#);
}

#[test]
fn egress_annotation_is_converted_and_allowed_in_pool() {
    let migration = of(&service("shop/web", "10.0.0.77", "annotations: {kube-vip.io/egress: 'true'}", ""));
    assert!(migration.pools[0].spec.allow_egress && migration.is_safe());
    assert_eq!(migration.edits[0].annotations["announcer.dev/egress"], "true");
    let notes = migration.notes.iter().filter(|note| note.text.contains("kube-vip.io/egress"));
    assert_eq!(notes.count(), 1, "the converted annotation should not also be reported as ignored");
}
