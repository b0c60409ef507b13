//! Tests the preflight report and the order of the commits. The API server may be reachable only through the old load
//! balancer.

use announcer_core::state::ForwardingMode;
use serde_json::{Value, json};

use super::{
    Action, Commit, Migration, Provider,
    fixtures::{objects, service, state},
    migrate,
};

const CILIUM_POOL: &str = "{kind: CiliumLoadBalancerIPPool, metadata: {name: lan, labels: {zone: dmz, owner: flux}}, spec: {blocks: [{cidr: 10.0.0.0/28}]}}";
const ACCELERATION: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: cilium-config, namespace: kube-system}, data: {bpf-lb-acceleration: native}}";
const PEERING_POLICY: &str = "
kind: CiliumBGPPeeringPolicy
metadata: {name: home}
spec:
  nodeSelector: {matchLabels: {rack: a}}
  virtualRouters:
    - localASN: 1
      exportPodCIDR: false
      serviceSelector: {matchExpressions: [{key: private, operator: DoesNotExist}]}
      neighbors:
        - peerAddress: 10.0.1.254/32
          peerASN: 2
          holdTimeSeconds: 30
          eBGPMultihopTTL: 4
          advertisedPathAttributes:
            - {selectorType: CiliumLoadBalancerIPPool, selector: {matchLabels: {zone: dmz}}, communities: {standard: ['1:2']}}";

/// Plans a migration of `documents` and a Service `kube-system/api` that exposes the API server.
fn plan(provider: Provider, documents: &[&str], metadata: &str) -> Migration {
    let api = service("kube-system/api", "10.0.0.1", metadata, "selector: {component: kube-apiserver}");
    let yaml = documents.join("\n---\n") + &api;
    migrate(provider, &objects(&yaml), &state(&yaml))
}

/// Returns the Kubernetes objects that each commit touches, as `Action Kind`.
fn touched(migration: &Migration) -> Vec<String> {
    let commits = migration.commits.iter().map(|commit| {
        let files = commit.changes.iter().flat_map(|change| &change.files).filter(|file| file.action != Action::Values);
        let kinds = files.flat_map(|file| {
            file.documents.iter().map(|object| format!("{:?} {}", file.action, object["kind"].as_str().unwrap()))
        });
        kinds.collect::<Vec<_>>().join(", ")
    });
    commits.collect()
}

fn numbers(migration: &Migration) -> Vec<&'static str> {
    migration.commits.iter().map(Commit::number).collect()
}

fn workload(kind: &str, image: &str, env: &[(&str, &str)]) -> String {
    let env: Vec<Value> = env.iter().map(|(name, value)| json!({"name": name, "value": value})).collect();
    let pod = json!({"spec": {"containers": [{"name": "main", "image": image, "env": env}]}});
    json!({"kind": kind, "metadata": {"name": kind.to_lowercase(), "namespace": "lb"}, "spec": {"template": pod}})
        .to_string()
}

#[test]
fn sessions_are_added_after_adoption_and_before_old_speaker_stops() {
    let prepare = "Add LoadBalancerIPPool, Add BGPPeerConfig, Add BGPRouteAdvertisement";
    let (adopt, connect) = ("Patch DaemonSet", "Add BGPClusterConfig");
    let cilium = plan(Provider::Cilium, &[CILIUM_POOL, PEERING_POLICY], "");
    assert_eq!(touched(&cilium), [prepare, adopt, connect, "Remove CiliumBGPPeeringPolicy"]);
    assert_eq!(numbers(&plan(Provider::Cilium, &[CILIUM_POOL], "")), ["1", "2", "3"]);

    let controller = workload("Deployment", "quay.io/metallb/controller:v0.15.2", &[]);
    let speaker = workload("DaemonSet", "mirror:5000/metallb/speaker@sha256:00", &[]);
    let peer = "{kind: BGPPeer, metadata: {name: tor}, spec: {myASN: 1, peerASN: 2, peerAddress: 10.0.0.254}}";
    let metallb = [&controller, &speaker, peer, "{kind: BGPAdvertisement, metadata: {name: all}, spec: {}}"];
    let expected = [&format!("{prepare}, Patch Deployment"), adopt, connect, "Patch DaemonSet"];
    assert_eq!(touched(&plan(Provider::Metallb, &metallb, "")), expected);
    assert_eq!(numbers(&plan(Provider::Metallb, &metallb[..3], "")), ["1", "2"], "no advertisement was converted");
}

#[test]
fn old_speaker_is_kept_if_router_would_lose_needed_route() {
    let unselected = plan(Provider::Cilium, &[CILIUM_POOL, PEERING_POLICY], "labels: {private: x}");
    assert_eq!(numbers(&unselected), ["1", "2"]);
    assert_eq!(unselected.retirement_blockers[0].about, "Service kube-system/api");
    for routes in ["podIPPoolSelector: {}", "serviceAdvertisements: [LoadBalancerIP, ClusterIP]"] {
        let policy = PEERING_POLICY.replace("exportPodCIDR: false", routes);
        let migration = plan(Provider::Cilium, &[CILIUM_POOL, &policy], "");
        assert_eq!(numbers(&migration), ["1", "2"], "{routes}");
        assert!(migration.added_objects().iter().all(|object| object["kind"] != "BGPClusterConfig"), "{routes}");
    }
}

#[test]
fn sessions_join_needed_speaker_only_from_another_source_interface() {
    let with_pods = PEERING_POLICY.replace("exportPodCIDR: false", "podIPPoolSelector: {}");
    let config = "metadata: {name: home-1-1}, spec: {transport: {sourceInterface: lb0}}";
    let own = format!("{{apiVersion: announcer.dev/v1alpha1, kind: BGPPeerConfig, {config}}}");
    let separate = plan(Provider::Cilium, &[CILIUM_POOL, &with_pods, &own], "");
    assert_eq!(numbers(&separate), ["1", "2", "2b"]);
    assert!(separate.added_objects().iter().any(|object| object["spec"]["transport"]["sourceInterface"] == "lb0"));
    let ciliums = format!("{{kind: CiliumBGPPeerConfig, {config}}}");
    assert_eq!(numbers(&plan(Provider::Cilium, &[CILIUM_POOL, &with_pods, &own, &ciliums], "")), ["1", "2"]);
}

#[test]
fn old_load_balancer_is_kept_if_announcement_is_not_converted() {
    let unreadable = "{kind: CiliumL2AnnouncementPolicy, metadata: {name: lan}, spec: {interfaces: 1}}";
    assert_eq!(numbers(&plan(Provider::Cilium, &[CILIUM_POOL, unreadable], "")), ["1", "2"]);
    let legacy = "{kind: ConfigMap, metadata: {name: config}, data: {config: 'peers: [{peer-address: 10.0.0.254}]'}}";
    assert_eq!(numbers(&plan(Provider::Metallb, &[legacy], "")), ["1", "2"]);

    let routes = "{kind: BGPAdvertisement, metadata: {name: all}, spec: {}}";
    let node = "{apiVersion: v1, kind: Node, metadata: {name: n1}, status: {addresses: [{type: InternalIP, address: 10.0.1.1}]}}";
    for (field, last) in [("vrf: red", "2"), ("sourceAddress: 10.9.9.9", "2"), ("sourceAddress: 10.0.1.1", "3")] {
        let peer =
            format!("{{kind: BGPPeer, metadata: {{name: a}}, spec: {{myASN: 1, peerAddress: 10.0.1.9, {field}}}}}");
        assert_eq!(numbers(&plan(Provider::Metallb, &[&peer, routes, node], "")).pop(), Some(last), "{field}");
    }
}

#[test]
fn first_policy_must_select_services_that_announcer_already_announces() {
    let policy = "{kind: CiliumL2AnnouncementPolicy, metadata: {name: lan}, \
                  spec: {loadBalancerIPs: true, serviceSelector: {matchLabels: {lan: x}}}}";
    for (labels, expected) in [("", &[][..]), ("labels: {lan: x}", &["1", "2", "3"])] {
        let own = service("shop/own", "10.0.0.2", labels, "loadBalancerClass: announcer.dev/lb");
        let migration = plan(Provider::Cilium, &[CILIUM_POOL, &format!("{policy}{own}")], "labels: {lan: x}");
        assert_eq!(numbers(&migration), expected);
    }
}

#[test]
fn converts_cilium_peering_policy_with_timers_and_pool_communities() {
    let migration = plan(Provider::Cilium, &[CILIUM_POOL, PEERING_POLICY], "");
    let [cluster, peer, advertisement] = &migration.bgp[..] else { panic!("{:#?}", migration.bgp) };
    assert_eq!(cluster["spec"]["nodeSelector"], json!({"matchLabels": {"rack": "a"}}));
    assert_eq!(cluster["spec"]["bgpInstances"][0]["peers"][0]["peerAddress"], "10.0.1.254");
    assert_eq!([&peer["spec"]["timers"]["holdTimeSeconds"], &peer["spec"]["ebgpMultihop"]], [30, 4]);
    let entry = &advertisement["spec"]["advertisements"][1];
    assert_eq!(entry["attributes"]["communities"]["standard"], json!(["1:2"]));
    assert_eq!(entry["poolSelector"]["matchLabels"], json!(migration.pools[0].metadata.labels));
    assert!(migration.services[0].bgp);
}

#[test]
fn preflight_reports_ip_and_forwarding_mode_of_each_service() {
    for (documents, metadata, mode) in [
        (&[CILIUM_POOL][..], "", ForwardingMode::Dsr),
        (&[CILIUM_POOL], "annotations: {service.cilium.io/lb-l7: enabled}", ForwardingMode::Passthrough),
        (&[CILIUM_POOL, ACCELERATION], "", ForwardingMode::Passthrough),
    ] {
        let report = plan(Provider::Cilium, documents, metadata).services.remove(0);
        assert_eq!((report.ips[0].to_string().as_str(), report.forwarding), ("10.0.0.1", mode));
        assert!(report.keeps_ips && report.api_server && report.l2 && !report.bgp, "{report:?}");
    }
    let moving = plan(Provider::Cilium, &[CILIUM_POOL], "annotations: {lbipam.cilium.io/ips: 10.0.0.2}");
    assert!(!moving.services[0].keeps_ips && !moving.is_safe());
    assert!(moving.commits.is_empty() && moving.steps.is_empty() && moving.added_objects().is_empty());
}

#[test]
fn acceleration_is_disabled_only_after_old_load_balancer_is_retired() {
    let has_cost = |migration: &Migration| migration.notes.iter().any(|note| note.about == "loadBalancer.acceleration");
    for mode in ["native", "best-effort"] {
        let migration =
            plan(Provider::Cilium, &[CILIUM_POOL, PEERING_POLICY, &ACCELERATION.replace("native", mode)], "");
        assert_eq!((numbers(&migration), has_cost(&migration)), (vec!["1", "2", "2b", "3", "4"], true));
        let [change] = &migration.commits[4].changes[..] else { panic!("{:#?}", migration.commits) };
        let values = json!({
            "loadBalancer": {"acceleration": "disabled"},
            "rollOutCiliumPods": true,
            "updateStrategy": {"rollingUpdate": {"maxUnavailable": 1}},
        });
        assert_eq!(change.files[0].documents, [values]);
        assert!(change.undo.concat().contains(&format!("--set loadBalancer.acceleration={mode} ")), "{change:?}");
    }
    let disabled = plan(Provider::Cilium, &[CILIUM_POOL, &ACCELERATION.replace("native", "disabled")], "");
    assert_eq!((numbers(&disabled), has_cost(&disabled)), (vec!["1", "2", "3"], false));
    let blocked = plan(Provider::Cilium, &[CILIUM_POOL, PEERING_POLICY, ACCELERATION], "labels: {private: x}");
    assert_eq!((numbers(&blocked), has_cost(&blocked)), (vec!["1", "2"], true));
    let pool = "{kind: IPAddressPool, metadata: {name: lan}, spec: {addresses: [10.0.0.0/28]}}";
    let metallb = [pool, "{kind: L2Advertisement, metadata: {name: lan}, spec: {}}", ACCELERATION];
    assert_eq!(numbers(&plan(Provider::Metallb, &metallb, "")), ["1", "2", "3", "4"]);
}

#[test]
fn input_without_objects_of_provider_is_detected() {
    let providers = [Provider::Cilium, Provider::Metallb, Provider::KubeVip];
    for (yaml, expected) in [
        ("{kind: Namespace}\n---\n{kind: Lease}\n---\n{kind: CiliumNode}", [false; 3]),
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
fn kube_vip_keeps_control_plane_vip_and_its_bgp_routes() {
    let with = |more: &[(&str, &str)]| {
        let env = [&[("svc_enable", "true"), ("cp_enable", "true")], more].concat();
        plan(Provider::KubeVip, &[&workload("DaemonSet", "ghcr.io/kube-vip/kube-vip:v1", &env)], "")
    };
    let separate = with(&[("address", "10.0.0.9")]);
    assert!(separate.is_safe());
    assert_eq!(touched(&separate)[2], "Patch DaemonSet");
    let env = &separate.commits[2].changes[0].files[0].documents[0]["spec"]["template"]["spec"]["containers"][0]["env"];
    assert_eq!(*env, json!([{"name": "svc_enable", "value": "false"}]));
    assert!(!with(&[("address", "10.0.0.1")]).is_safe(), "a Service has the control plane VIP");
    assert_eq!(with(&[("bgp_enable", "true")]).commits.len(), 2);
}

/// Returns the verb, API group, resource and name of each permission in the ClusterRoles of a manifest.
fn permissions(manifest: &str) -> Vec<[String; 4]> {
    let list = |list: &Value| match list.as_array() {
        Some(items) => items.iter().map(|item| item.as_str().unwrap().to_owned()).collect(),
        None => vec![String::new()],
    };
    let mut all = Vec::new();
    for role in objects(manifest).iter().filter(|object| object["kind"] == "ClusterRole") {
        for rule in role["rules"].as_array().unwrap() {
            let [verbs, groups, resources, names] =
                ["verbs", "apiGroups", "resources", "resourceNames"].map(|key| list(&rule[key]));
            for (verb, resource) in verbs.iter().flat_map(|verb| resources.iter().map(move |resource| (verb, resource)))
            {
                all.extend(names.iter().map(|name| [verb, &groups[0], resource, name].map(String::clone)));
            }
        }
    }
    all
}

const VIEWER: &str = include_str!("../../../../deploy/viewers/role.yaml");

#[test]
fn documented_roles_allow_every_query() {
    let migration = include_str!("../../../../deploy/viewers/migration.yaml");
    for (provider, role) in [
        (Provider::Cilium, VIEWER),
        (Provider::Cilium, migration),
        (Provider::Metallb, migration),
        (Provider::KubeVip, migration),
    ] {
        let optional = super::risks::QUERIES.iter().filter(|_| role == migration);
        for query in provider.queries().chain(optional) {
            let kind = query.kind.to_lowercase();
            let plural = kind.strip_suffix('y').map_or_else(|| format!("{kind}s"), |stem| format!("{stem}ies"));
            let name = query.fields.split_once("metadata.name=").unwrap_or_default().1;
            let needed = ["list", query.group, &plural, name].map(str::to_owned);
            assert!(permissions(role).contains(&needed), "{provider:?} needs {needed:?}");
        }
    }
}

#[test]
fn operator_role_includes_viewer_role() {
    let operator = permissions(include_str!("../../../../deploy/operators/role.yaml"));
    for permission in permissions(VIEWER) {
        assert!(operator.contains(&permission), "{permission:?}");
    }
}
