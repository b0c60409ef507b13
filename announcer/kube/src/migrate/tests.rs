//! Tests the order of the migration steps. The API server may be reachable only through the old load balancer.

use super::{
    Provider,
    fixtures::{objects, service, state},
    migrate,
};

fn commands(provider: Provider, yaml: &str) -> Vec<String> {
    let migration = migrate(provider, &objects(yaml), &state(&service("kube-system/api", "10.0.0.1", "", "")));
    migration.steps.into_iter().flat_map(|step| step.commands).collect()
}

#[test]
fn migration_configures_bgp_before_stopping_old_speaker() {
    let cilium = "{kind: CiliumBGPClusterConfig, metadata: {name: home}, spec: {bgpInstances: [{name: main, localASN: 1, \
                  peers: [{name: tor, peerASN: 2, peerAddress: 10.0.0.254}]}]}}";
    let metallb = "{kind: BGPPeer, metadata: {name: tor}, spec: {myASN: 1, peerASN: 2, peerAddress: 10.0.0.254}}";
    let cilium_routes = "{kind: CiliumBGPAdvertisement, metadata: {name: all}, spec: {advertisements: \
                         [{advertisementType: Service, service: {addresses: [LoadBalancerIP]}, selector: {}}]}}";
    let metallb_routes = "{kind: BGPAdvertisement, metadata: {name: all}, spec: {}}";
    for (provider, peers, routes, stop) in [
        (Provider::Cilium, cilium, cilium_routes, "bgpControlPlane.enabled=false"),
        (Provider::Metallb, metallb, metallb_routes, "uninstall"),
    ] {
        let without_routes = commands(provider, peers);
        assert!(!without_routes.iter().any(|line| line.contains(stop)), "{without_routes:#?}");
        let commands = commands(provider, &format!("{peers}\n---\n{routes}"));
        let takeover = commands.iter().position(|line| line.contains("ANNOUNCER_CLASSLESS=yes"));
        let sessions = commands.iter().position(|line| line == "kubectl apply -f FILE");
        let stop = commands.iter().position(|line| line.contains(stop));
        assert!(takeover.is_some() && takeover < sessions && sessions < stop, "{commands:#?}");
        assert_eq!(stop, Some(commands.len() - 1), "{commands:#?}");
    }
}

#[test]
fn input_without_objects_of_provider_is_detected() {
    let providers = [Provider::Cilium, Provider::Metallb, Provider::KubeVip];
    for (yaml, expected) in [
        ("{kind: Namespace}\n---\n{kind: Lease}", [false; 3]),
        ("{kind: CiliumLoadBalancerIPPool}", [true, false, false]),
        ("{kind: IPAddressPool}", [false, true, false]),
        ("{kind: Service, spec: {type: LoadBalancer}}", [false, false, true]),
    ] {
        assert_eq!(providers.map(|provider| provider.is_configured_in(&objects(yaml))), expected, "{yaml}");
    }
    assert!(!providers.iter().any(|provider| provider.is_configured_in(&[])));
}

#[test]
fn pool_without_l2_advertisement_is_never_announced_silently() {
    let pool = "{kind: IPAddressPool, metadata: {name: lan}, spec: {addresses: [10.0.0.0/28]}}";
    let peer = "{kind: BGPPeer, metadata: {name: tor}, spec: {myASN: 1, peerASN: 2, peerAddress: 10.0.0.254}}";
    let routes = "{kind: BGPAdvertisement, metadata: {name: all}, spec: {}}";
    for (yaml, announces, has_note) in
        [(pool.to_owned(), vec![false], false), ([pool, peer, routes].join("\n---\n"), vec![], true)]
    {
        let migration = migrate(Provider::Metallb, &objects(&yaml), &Default::default());
        assert_eq!(Vec::from_iter(migration.policies.iter().map(|policy| policy.spec.load_balancer_ips)), announces);
        assert_eq!(migration.notes.iter().any(|note| note.about == "L2AnnouncementPolicy"), has_note, "{yaml}");
    }
}

#[test]
fn every_migration_offers_passthrough_mode_even_without_services() {
    for provider in [Provider::Cilium, Provider::Metallb, Provider::KubeVip] {
        let notes = migrate(provider, &[], &Default::default()).notes;
        assert!(notes.iter().any(|note| note.text.contains("announcer.dev/forwarding=passthrough")), "{notes:#?}");
    }
}

#[test]
fn migration_restarts_kube_vip_in_last_step_and_never_deletes_it() {
    let commands = commands(Provider::KubeVip, "{kind: ConfigMap, metadata: {name: kubevip}}");
    assert!(!commands.iter().any(|line| line.contains("delete")), "{commands:#?}");
    assert!(commands.last().unwrap().ends_with("svc_enable=false"), "{commands:#?}");
}
