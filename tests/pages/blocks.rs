//! Which test takes which block of the pages, and which blocks none can take.

use super::Place;

const README: &str = "README.md";
const DEPLOY: &str = "deploy/README.md";
const BGP: &str = "deploy/bgp.md";
const CHART: &str = "deploy/chart/README.md";
const GITOPS: &str = "deploy/gitops.md";
const KUBE_API: &str = "deploy/kube-api.md";
const MOVE: &str = "deploy/move-over.md";
const NETWORK: &str = "deploy/network.md";
const TALOS: &str = "deploy/talos.md";
const TROUBLE: &str = "deploy/troubleshooting.md";

/// The list does not use the names, so the compiler reports one that no case uses.
macro_rules! taken {
    ($($name:ident: $page:ident $words:literal,)*) => {
        $(pub(crate) const $name: Place = Place($page, $words);)*
        /// The blocks that cases take by their names.
        pub(crate) const TAKEN: &[Place] = &[$(Place($page, $words)),*];
    };
}

taken! {
    FIRST_OUTPUT: README "$ kubectl get service web",
    INSTALL_RELEASE: README "release=",
    FIRST_ADDRESS: README "lbipam.cilium.io/ips",
    WHO_ANNOUNCES: README "-o jsonpath=",
    PLUGIN: README "kubectl announcer vips",
    DEMO_OF_RELEASE: README "demo --release",
    OWN_IMAGE: DEPLOY "skopeo copy",
    OWN_OVERLAY: DEPLOY "# kustomization.yaml",
    INSTALL_OVERLAY: DEPLOY "kubectl apply --server-side -k .",
    OPERATORS_ROLE: DEPLOY "create clusterrolebinding",
    REMOVE_OPERATORS_ROLE: DEPLOY "clusterrole/announcer-operator",
    ARGO_HEALTH: GITOPS "health.lua",
    SCRAPE_CONFIG: DEPLOY "scrape_configs",
    STATUS_PAGE: DEPLOY "kubectl announcer ui",
    CHANGE_KEY: DEPLOY "set_key",
    CLEANUP_OVERLAY: DEPLOY "<this repository>/deploy/cleanup",
    REMOVE_OVERLAY: DEPLOY "kubectl apply -k announcer-cleanup",
    REMOVE_RELEASE: DEPLOY "$release/cleanup.yaml",
    BGP_PASSWORD: BGP "create secret",
    NODE_BIRD: BGP "protocol bgp upstream",
    NODE_FRR: BGP "route-map services",
    ROUTER_FRR: BGP "bgp listen range",
    ROUTER_BIRD: BGP "protocol bgp nodes",
    CHART_NAMESPACE: CHART "labels:\n",
    CHART_FROM_REGISTRY: CHART "helm install announcer oci:",
    CHART_FROM_CHECKOUT: CHART "helm install announcer deploy/chart",
    CHART_VALUES: CHART "k8sServiceHost",
    API_SERVICE: KUBE_API "kind: Service",
    API_KUBECONFIG: KUBE_API "set-cluster",
    FROM_CILIUM: MOVE "--from cilium",
    FROM_CILIUM_WITH_GATEWAYS: MOVE "--from=cilium",
    BACK_TO_CILIUM: MOVE "enableLBIPAM=true",
    FROM_METALLB: MOVE "--from metallb",
    BACK_TO_METALLB: MOVE "metallb/metallb",
    FROM_KUBE_VIP: MOVE "--from kube-vip",
    BACK_TO_KUBE_VIP: MOVE "svc_enable=true",
    FROM_K3S: MOVE "ANNOUNCER_CLASSLESS=yes    # after",
    BGP_LAST: MOVE "bgpControlPlane.enabled=false",
    BACK_WITH_BGP: MOVE "bgpControlPlane.enabled=true",
    STOP_AGENTS: MOVE "delete ds/announcer",
    EXPLAIN: TROUBLE "--from 10.0.20.7",
    ON_A_NODE: TROUBLE "nsenter",
    WATCH_PACKETS: TROUBLE "announcer monitor",
    REPORT: TROUBLE "announcer report",
}

/// The blocks that no test runs, and why.
pub(crate) const NOT_RUN: &[(Place, &str)] = &[
    (Place(README, "flowchart"), "a picture"),
    (Place(DEPLOY, "the CRDs alone"), "a list of directories"),
    (Place(README, "cargo xtask test"), "it runs these tests"),
    (Place(README, "cargo xtask demo\n"), "it builds for minutes; the same runs with a release's programs"),
    (Place(NETWORK, "/cluster/firewall/groups"), "needs Proxmox VE"),
    (Place(NETWORK, "/qemu/101/"), "needs Proxmox VE"),
    (Place(NETWORK, "openstack port set"), "needs OpenStack"),
    (Place(BGP, "/routing/bgp/"), "needs MikroTik's RouterOS"),
    (Place(BGP, "BGPInstanceConfig"), "needs talosctl"),
    (Place(TALOS, "inlineManifests"), "needs talosctl"),
    (Place(TALOS, "LinkAliasConfig"), "needs talosctl"),
    (Place(TALOS, "NetworkRuleConfig"), "needs talosctl"),
];

/// The kinds whose objects no API server checks, and why. Their chart and values are checked all the same.
pub(crate) const WITHOUT_CRD: &[(&str, &str)] =
    &[("HelmRelease", "not every Go module proxy serves Flux's helm-controller, which has the CRD")];
