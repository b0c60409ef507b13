//! Test fixtures with the Kubernetes objects of an existing Cilium, MetalLB or kube-vip installation.

use std::net::Ipv4Addr;

use serde_json::{Value, json};

use crate::support::{
    cluster::{Cluster, pool_address},
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    pages::{Place, blocks},
};

/// An installation of another load balancer, with its configuration and Services.
pub(super) struct Installation {
    /// The value of `announcer migrate --from`.
    pub(super) from: &'static str,
    /// Where the documentation lists the migration commands (first element) and the rollback commands (second element).
    pub(super) steps: [Place; 2],
    /// The CRDs, namespace and workloads that the load balancer installs.
    pub(super) definitions: Vec<Value>,
    pub(super) objects: Vec<Value>,
    pub(super) services: Vec<ExistingService>,
    /// The names of the objects that `migrate` is expected to generate.
    pub(super) expected_objects: &'static [&'static str],
    /// Whether the load balancer adds its VIPs to a node's interface as /32 addresses, relies on kube-proxy to forward
    /// them, and leaves them there when it stops serving Services.
    pub(super) on_link: bool,
}

/// A Service that already has an IP from the load balancer that is being replaced.
pub(super) struct ExistingService {
    pub(super) name: &'static str,
    pub(super) address: Ipv4Addr,
    pub(super) class: Option<&'static str>,
    /// Metadata to merge into the Service.
    metadata: Value,
    load_balancer_ip: Option<Ipv4Addr>,
    conditions: Value,
}

pub(super) fn definition(group: &str, versions: &[&str], kind: &str, namespaced: bool) -> Value {
    let plural = if kind.ends_with("Policy") {
        format!("{}ies", kind[..kind.len() - 1].to_lowercase())
    } else {
        format!("{}s", kind.to_lowercase())
    };
    let versions: Vec<Value> = versions
        .iter()
        .enumerate()
        .map(|(i, name)| {
            let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
            json!({"name": name, "served": true, "storage": i == 0, "schema": {"openAPIV3Schema": schema}})
        })
        .collect();
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.{group}")},
        "spec": {
            "group": group,
            "names": {"kind": kind, "plural": plural, "singular": kind.to_lowercase()},
            "scope": if namespaced { "Namespaced" } else { "Cluster" },
            "versions": versions,
        },
    })
}

/// Returns the CRDs and the objects of a typical Cilium BGP configuration with one router.
pub(super) fn cilium_bgp(local_asn: u32, peer_asn: u32, router: Ipv4Addr) -> (Vec<Value>, Vec<Value>) {
    let peer = json!({"name": "router", "peerASN": peer_asn, "peerAddress": router, "peerConfigRef": {"name": "lan"}});
    let labels = json!({"advertise": "bgp"});
    let services =
        json!({"advertisementType": "Service", "service": {"addresses": ["LoadBalancerIP"]}, "selector": {}});
    let family = json!({"afi": "ipv4", "safi": "unicast", "advertisements": {"matchLabels": labels}});
    let specs = [
        ("CiliumBGPClusterConfig", json!({"bgpInstances": [{"name": "main", "localASN": local_asn, "peers": [peer]}]})),
        ("CiliumBGPPeerConfig", json!({"families": [family]})),
        ("CiliumBGPAdvertisement", json!({"advertisements": [services]})),
    ];
    let pair = |(kind, spec): (&str, Value)| {
        let metadata = json!({"name": "lan", "labels": labels});
        let object = json!({"apiVersion": "cilium.io/v2", "kind": kind, "metadata": metadata, "spec": spec});
        (definition("cilium.io", &["v2"], kind, false), object)
    };
    specs.into_iter().map(pair).unzip()
}

/// Returns [`cilium`] with BGP sessions to a router that does not exist.
pub(super) fn cilium_with_bgp() -> Installation {
    let mut installation = Installation { expected_objects: &["lan"; 5], ..cilium() };
    let (definitions, objects) = cilium_bgp(64_513, 64_512, Ipv4Addr::new(10, 25, 150, 1));
    installation.definitions.extend(definitions);
    installation.objects.extend(objects);
    installation
}

pub(super) fn cilium() -> Installation {
    let satisfied = json!([{
        "type": "cilium.io/IPAMRequestSatisfied", "status": "True", "reason": "satisfied", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    }]);
    let old = |name, number, class| ExistingService {
        name,
        address: pool_address(number),
        class,
        metadata: json!({}),
        load_balancer_ip: None,
        conditions: satisfied.clone(),
    };
    Installation {
        from: "cilium",
        steps: [blocks::FROM_CILIUM, blocks::BACK_TO_CILIUM],
        definitions: vec![
            definition("cilium.io", &["v2", "v2alpha1"], "CiliumLoadBalancerIPPool", false),
            definition("cilium.io", &["v2alpha1"], "CiliumL2AnnouncementPolicy", false),
        ],
        objects: vec![
            json!({
                "apiVersion": "cilium.io/v2", "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": "lan"},
                "spec": {"blocks": [{"start": pool_address(0), "stop": pool_address(20)}]},
            }),
            json!({
                "apiVersion": "cilium.io/v2alpha1", "kind": "CiliumL2AnnouncementPolicy", "metadata": {"name": "lan"},
                "spec": {"loadBalancerIPs": true, "interfaces": ["^eth[0-9]+"]},
            }),
        ],
        services: vec![old("plain", 7, None), old("classed", 3, Some("io.cilium/l2-announcer"))],
        expected_objects: &["lan", "lan"],
        on_link: false,
    }
}

pub(super) fn metallb() -> Installation {
    let old = |name, number, class, annotations: Value| ExistingService {
        name,
        address: pool_address(number),
        class,
        metadata: json!({"annotations": annotations}),
        load_balancer_ip: None,
        conditions: json!([]),
    };
    let namespace = "metallb-system";
    Installation {
        from: "metallb",
        steps: [blocks::FROM_METALLB, blocks::BACK_TO_METALLB],
        definitions: vec![
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}),
            definition("metallb.io", &["v1beta1"], "IPAddressPool", true),
            definition("metallb.io", &["v1beta1"], "L2Advertisement", true),
            definition("metallb.io", &["v1beta2"], "BGPPeer", true),
            definition("metallb.io", &["v1beta1"], "BGPAdvertisement", true),
            workload("Deployment", namespace, "metallb-controller", "metallb/controller", &json!([])),
            workload("DaemonSet", namespace, "metallb-speaker", "metallb/speaker", &json!([])),
        ],
        objects: vec![
            json!({
                "apiVersion": "metallb.io/v1beta2", "kind": "BGPPeer",
                "metadata": {"name": "router", "namespace": namespace},
                "spec": {"myASN": 64_513, "peerASN": 64_512, "peerAddress": "10.25.150.1"},
            }),
            json!({
                "apiVersion": "metallb.io/v1beta1", "kind": "BGPAdvertisement",
                "metadata": {"name": "all-nodes", "namespace": namespace},
                "spec": {"ipAddressPools": ["first"]},
            }),
            json!({
                "apiVersion": "metallb.io/v1beta1", "kind": "BGPAdvertisement",
                "metadata": {"name": "one-node", "namespace": namespace},
                "spec": {"ipAddressPools": ["by-hand"], "nodeSelectors": [{"matchLabels": {"kubernetes.io/hostname": "n1"}}]},
            }),
            json!({
                "apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
                "metadata": {"name": "first", "namespace": namespace},
                "spec": {"addresses": [format!("{}-{}", pool_address(0), pool_address(9))]},
            }),
            json!({
                "apiVersion": "metallb.io/v1beta1", "kind": "IPAddressPool",
                "metadata": {"name": "by-hand", "namespace": namespace},
                "spec": {"addresses": [format!("{}/32", pool_address(15))], "autoAssign": false},
            }),
            json!({
                "apiVersion": "metallb.io/v1beta1", "kind": "L2Advertisement",
                "metadata": {"name": "lan", "namespace": namespace},
                "spec": {"ipAddressPools": ["first", "by-hand"], "interfaces": ["eth0"]},
            }),
        ],
        services: vec![
            old("plain", 7, None, json!({"metallb.io/ip-allocated-from-pool": "first"})),
            old("classed", 3, Some("example.com/metal"), json!({"metallb.io/ip-allocated-from-pool": "first"})),
            old(
                "named",
                15,
                None,
                json!({
                    "metallb.io/ip-allocated-from-pool": "by-hand",
                    "metallb.universe.tf/loadBalancerIPs": pool_address(15),
                }),
            ),
        ],
        expected_objects: &[
            "by-hand",
            "first",
            "lan",
            "router-1",
            "router-1",
            "router-2",
            "router-2",
            "all-nodes",
            "one-node",
        ],
        on_link: false,
    }
}

pub(super) fn kube_vip() -> Installation {
    // The cloud provider writes this metadata whether it or the user chose the IP.
    let old = |name, number, asked: Ipv4Addr, class| ExistingService {
        name,
        address: pool_address(number),
        class,
        metadata: json!({
            "labels": {"implementation": "kube-vip"},
            "annotations": {"kube-vip.io/loadbalancerIPs": asked, "kube-vip.io/vipHost": "n1"},
            "finalizers": ["service.kubernetes.io/load-balancer-cleanup"],
        }),
        load_balancer_ip: Some(asked),
        conditions: json!([]),
    };
    Installation {
        from: "kube-vip",
        steps: [blocks::FROM_KUBE_VIP, blocks::BACK_TO_KUBE_VIP],
        definitions: vec![
            workload("Deployment", "kube-system", "kube-vip-cloud-provider", "kube-vip-cloud-provider", &json!([])),
            workload(
                "DaemonSet",
                "kube-system",
                "kube-vip-ds",
                "kube-vip",
                &json!([{"name": "svc_enable", "value": "true"}]),
            ),
        ],
        objects: vec![json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "kubevip", "namespace": "kube-system"},
            "data": {
                "range-global": format!("{}-{}", pool_address(0), pool_address(9)),
                "range-other": format!("{}-{}", pool_address(5), pool_address(12)),
            },
        })],
        services: vec![
            old("plain", 7, pool_address(7), None),
            old("classed", 3, pool_address(3), Some("kube-vip.io/kube-vip-class")),
            // An IP from another namespace's range, an IP outside all ranges, and an IP from DHCP.
            old("guest", 11, pool_address(11), None),
            old("by-hand", 25, pool_address(25), None),
            old("leased", 28, Ipv4Addr::UNSPECIFIED, None),
        ],
        expected_objects: &[
            "kube-vip-global",
            "kube-vip-global-2",
            "kube-vip-default-other",
            "kube-vip-other",
            "kube-vip-in-use",
            "kube-vip",
        ],
        on_link: true,
    }
}

impl ExistingService {
    /// Creates the Service with the IP, annotations and conditions that the previous load balancer wrote.
    pub(super) fn create(&self, cluster: &Cluster) -> anyhow::Result<()> {
        let mut service = objects::service(self.name);
        service["spec"]["loadBalancerClass"] = self.class.into();
        service["spec"]["loadBalancerIP"] = json!(self.load_balancer_ip);
        for (key, value) in self.metadata.as_object().into_iter().flatten() {
            service["metadata"][key] = value.clone();
        }
        cluster.api().apply(&service)?;
        let status = json!({"loadBalancer": {"ingress": [{"ip": self.address}]}, "conditions": self.conditions});
        cluster.api().merge(Kind::Service, (Some(NAMESPACE), self.name), json!({"status": status}), true)?;
        Ok(())
    }
}

/// Builds a Deployment or DaemonSet manifest. The test cluster has no kubelets, so no pods are started.
fn workload(kind: &str, namespace: &str, name: &str, image: &str, env: &Value) -> Value {
    let labels = json!({"app": name});
    let pod =
        json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": name, "image": image, "env": env}]}});
    json!({
        "apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name, "namespace": namespace},
        "spec": {"selector": {"matchLabels": labels}, "template": pod},
    })
}
