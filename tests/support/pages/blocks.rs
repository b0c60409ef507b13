//! Lists the documentation's code blocks that tests run, and those that they cannot run.

use super::Place;

const README: &str = "README.md";
const INSTALL: &str = "docs/getting-started/install.md";
const FIRST_SERVICE: &str = "docs/getting-started/first-service.md";
const CILIUM_TRIAL: &str = "docs/getting-started/cilium-trial.md";
const DEMO: &str = "docs/getting-started/demo.md";
const KIND: &str = "docs/getting-started/kind.md";
const TALOS_FLUX: &str = "docs/getting-started/talos-cilium-flux.md";
const HEALTH: &str = "docs/concepts/health.md";
const KUBE_API: &str = "docs/guides/api-server.md";
const BGP: &str = "docs/guides/bgp.md";
const CHART: &str = "docs/guides/helm.md";
const DASHBOARD: &str = "docs/guides/dashboard.md";
const GITOPS: &str = "docs/guides/gitops.md";
const MIGRATE: &str = "docs/guides/migrate.md";
const MIGRATE_CILIUM: &str = "docs/guides/migrate-cilium.md";
const MIGRATE_K3S: &str = "docs/guides/migrate-k3s.md";
const MIGRATE_KUBE_VIP: &str = "docs/guides/migrate-kube-vip.md";
const MIGRATE_METALLB: &str = "docs/guides/migrate-metallb.md";
const MONITORING: &str = "docs/guides/monitoring.md";
const OPERATIONS: &str = "docs/guides/operations.md";
const PROXMOX: &str = "docs/guides/proxmox.md";
const ROUTING_DAEMON: &str = "docs/guides/routing-daemon.md";
const TALOS: &str = "docs/guides/talos.md";
const UNINSTALL: &str = "docs/guides/uninstall.md";
const VERIFY: &str = "docs/guides/verify.md";
const WHOLE_IP: &str = "docs/guides/whole-ip.md";
const HOME_ASSISTANT: &str = "docs/recipes/home-assistant.md";
const PI_HOLE: &str = "docs/recipes/pi-hole.md";
const SHARED_IP: &str = "docs/recipes/shared-ip.md";
const TRAEFIK: &str = "docs/recipes/traefik.md";
const TROUBLESHOOTING: &str = "docs/troubleshooting.md";

/// Declares a constant for each documentation code block that a test runs.
///
/// The `TAKEN` list repeats the values instead of referring to the constants, so that the compiler warns about any
/// constant that no test uses.
macro_rules! taken {
    ($($name:ident: $page:ident $words:literal,)*) => {
        $(pub(crate) const $name: Place = Place($page, $words);)*
        /// The documentation code blocks that the tests run.
        #[cfg(test)]
        pub(crate) const TAKEN: &[Place] = &[$(Place($page, $words)),*];
    };
}

taken! {
    FIRST_OUTPUT: README "$ kubectl get service web",
    INSTALL_RELEASE: INSTALL "release=",
    FIRST_ADDRESS: README "announcer.dev/ips",
    WHO_ANNOUNCES: FIRST_SERVICE "-o jsonpath=",
    PLUGIN: FIRST_SERVICE "kubectl announcer vips",
    DEMO_OF_RELEASE: INSTALL "demo --release",
    VERIFY_SIGNATURES: VERIFY "cosign verify",
    XTASK_DEPLOY: INSTALL "deploy --image <your registry>/announcer\n",
    XTASK_DEPLOY_PULL_SECRET: INSTALL "--pull-secret",
    XTASK_DEPLOY_PRINT: INSTALL "--print",
    OWN_IMAGE: INSTALL "skopeo copy",
    OWN_OVERLAY: INSTALL "# kustomization.yaml",
    INSTALL_OVERLAY: INSTALL "kubectl apply --server-side -k .",
    TRIAL_INSTALL: CILIUM_TRIAL "helm install",
    TRIAL_OBJECTS: CILIUM_TRIAL "kind: DaemonSet",
    TRIAL_APPLY: CILIUM_TRIAL "kubectl apply",
    TRIAL_MEASURE: CILIUM_TRIAL "measure()",
    TRIAL_REMOVE: CILIUM_TRIAL "kubectl announcer cleanup",
    VIEWERS_ROLE: OPERATIONS "create clusterrolebinding announcer-viewers",
    OPERATORS_ROLE: OPERATIONS "create clusterrolebinding announcer-operators",
    REMOVE_OPERATORS_ROLE: UNINSTALL "clusterrole/announcer-operator",
    ARGO_HEALTH: GITOPS "health.lua",
    SCRAPE_CONFIG: MONITORING "scrape_configs",
    OPEN_DASHBOARD: DASHBOARD "kubectl announcer ui",
    CHANGE_KEY: OPERATIONS "set_key",
    CLEAN_NODES: UNINSTALL "kubectl announcer cleanup",
    CLEANUP_OVERLAY: UNINSTALL "<this repository>/deploy/cleanup",
    REMOVE_OVERLAY: UNINSTALL "kubectl apply -k announcer-cleanup",
    REMOVE_RELEASE: UNINSTALL "$release/cleanup.yaml",
    BGP_PASSWORD: BGP "create secret",
    NODE_BIRD: ROUTING_DAEMON "protocol bgp upstream",
    NODE_FRR: ROUTING_DAEMON "route-map services",
    ROUTER_FRR: BGP "neighbor k8s peer-group",
    ROUTER_BIRD: BGP "protocol bgp nodes",
    CHART_NAMESPACE: CHART "labels:\n",
    CHART_FROM_REGISTRY: CHART "helm install announcer oci:",
    CHART_FROM_CHECKOUT: CHART "helm install announcer deploy/chart",
    CHART_VALUES: CHART "k8sServiceHost",
    TALOS_HANDOVER: TALOS "talos-bootstrap-manifests-inventory",
    API_SERVICE: KUBE_API "kind: Service",
    API_KUBECONFIG: KUBE_API "set-cluster",
    MIGRATION_ROLE: MIGRATE "--clusterrole announcer-migration",
    MIGRATE_PREFLIGHT: MIGRATE "--output-dir migration",
    FROM_CILIUM: MIGRATE_CILIUM "enableLBIPAM=false",
    BACK_TO_CILIUM: MIGRATE_CILIUM "enableLBIPAM=true",
    FROM_METALLB: MIGRATE_METALLB "ANNOUNCER_CLASSLESS=yes",
    BACK_TO_METALLB: MIGRATE_METALLB "ANNOUNCER_CLASSLESS-",
    FROM_KUBE_VIP: MIGRATE_KUBE_VIP "ANNOUNCER_CLASSLESS=yes",
    BACK_TO_KUBE_VIP: MIGRATE_KUBE_VIP "ANNOUNCER_CLASSLESS-",
    FROM_K3S: MIGRATE_K3S "ANNOUNCER_CLASSLESS=yes",
    STOP_AGENTS: MIGRATE "delete ds/announcer",
    EXPLAIN: TROUBLESHOOTING "--from 10.0.20.7",
    ON_A_NODE: TROUBLESHOOTING "nsenter",
    WATCH_PACKETS: TROUBLESHOOTING "announcer monitor",
    REPORT: TROUBLESHOOTING "announcer report",
    QUICK_UNINSTALL: README "kubectl announcer cleanup",
    PI_HOLE_OBJECTS: PI_HOLE "kind: Service",
    TRAEFIK_VALUES: TRAEFIK "topologySpreadConstraints",
    MULTUS_NETWORK: HOME_ASSISTANT "NetworkAttachmentDefinition",
    HOME_ASSISTANT_OBJECTS: HOME_ASSISTANT "kind: Service",
    SHARED_IP_OBJECTS: SHARED_IP "kind: Service",
    TFTP_SERVICE: WHOLE_IP "name: tftp",
    FTP_SERVICE: WHOLE_IP "name: ftp",
    TURN_SERVICE: WHOLE_IP "name: turn",
}

/// The documentation code blocks that no test runs, each with the reason.
pub(crate) const NOT_RUN: &[(Place, &str)] = &[
    (Place(INSTALL, "docker buildx build"), "needs Docker and the public Rust image"),
    (Place(INSTALL, "podman build"), "needs Podman and the public Rust image"),
    (Place(VERIFY, "--certificate-identity"), "needs GitHub and Sigstore; the test uses a local key"),
    (Place(VERIFY, "gh attestation"), "needs GitHub"),
    (Place(README, "# the kubectl plugin"), "the installation is tested from the installation guide"),
    (Place(README, "cargo xtask test"), "repeats the commands of the demo page"),
    (Place(DEMO, "cargo xtask test"), "runs these tests"),
    (Place(DEMO, "cargo xtask demo"), "builds for minutes; the demo is tested with a release's binaries"),
    (Place(PROXMOX, "/cluster/firewall/groups"), "needs Proxmox VE"),
    (Place(PROXMOX, "/qemu/101/"), "needs Proxmox VE"),
    (Place(PROXMOX, "openstack port set"), "needs OpenStack"),
    (Place(BGP, "/routing/bgp/"), "needs MikroTik's RouterOS"),
    (Place(ROUTING_DAEMON, "BGPInstanceConfig"), "needs talosctl"),
    (Place(TALOS, "inlineManifests"), "needs talosctl"),
    (Place(TALOS, "LinkAliasConfig"), "needs talosctl"),
    (Place(TALOS, "NetworkRuleConfig"), "needs talosctl"),
    (Place(TROUBLESHOOTING, "talosctl"), "needs talosctl"),
    (Place(TALOS_FLUX, "cni: {name: none}"), "needs talosctl"),
    (Place(TALOS_FLUX, "KubeProxyConfig"), "needs talosctl"),
    (Place(TALOS_FLUX, "talosctl bootstrap"), "needs Talos"),
    (Place(TALOS_FLUX, "helm install cilium"), "needs Talos and Cilium's images"),
    (Place(TALOS_FLUX, "flux bootstrap"), "needs GitHub"),
    (Place(TALOS_FLUX, "install-talos.yaml"), "needs GitHub; the file is tested with the other release files"),
    (Place(KIND, "kind create"), "needs Docker"),
    (Place(KIND, "install.yaml"), "the same commands are tested from the installation guide"),
    (Place(KIND, "docker run"), "needs Docker"),
    (Place(TRAEFIK, "helm install"), "needs Traefik's chart repository"),
    (Place(README, "FAILED"), "is output that was recorded in the demo's cluster"),
    (Place(TROUBLESHOOTING, "FAILED"), "is output that was recorded in the demo's cluster"),
    (Place(HEALTH, "announcer status"), "is output that was recorded in the demo's cluster"),
];

/// The resource kinds in the documentation that tests cannot validate against an API server, each with the reason.
/// Their Helm chart references and values are still checked.
pub(crate) const WITHOUT_CRD: &[(&str, &str)] =
    &[("HelmRelease", "not every Go module proxy serves Flux's helm-controller, which has the CRD")];
