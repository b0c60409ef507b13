//! Every Service annotation and label of the load balancers that announcer replaces.

use super::{
    Place, Setting,
    Treatment::{self, Honoured, Passthrough, Reported, ReportedInDsr, Status},
    When,
    node_selector::{NODE, NODE_SELECTOR},
};
use crate::names;

/// The settings of each product, with the name and version of the product whose source was read.
pub const SETTINGS: [(&str, &[Setting]); 4] = [
    ("Cilium 1.19.4 and the additions up to 1.21.0-pre.3", CILIUM),
    ("MetalLB 0.16", METALLB),
    ("kube-vip 1.2.3 and its cloud provider 0.0.12", KUBE_VIP),
    ("Kubernetes", KUBERNETES),
];

const fn annotation(keys: &'static [&'static str], treatment: Treatment, detail: &'static str) -> Setting {
    Setting { keys, place: Place::Annotation, when: When::Always, treatment, detail }
}

const fn label(keys: &'static [&'static str], treatment: Treatment, detail: &'static str) -> Setting {
    Setting { keys, place: Place::Label, when: When::Always, treatment, detail }
}

impl Setting {
    const fn when(self, when: When) -> Self {
        Self { when, ..self }
    }
}

/// The annotation with which kube-vip uses a Service's IP for outgoing connections.
pub const KUBE_VIP_EGRESS: &str = "kube-vip.io/egress";

pub(super) const TRUE: When = When::Is(&["true"]);
/// The annotations that mark a global Service of Cilium's Cluster Mesh.
pub(super) const GLOBAL: &[&str] = &["service.cilium.io/global", "io.cilium/global-service"];

/// Sources: `pkg/annotation`, `pkg/loadbalancer`, `pkg/nodeipamconfig`, and `ciliumenvoyconfig`, `lbipam` and
/// `model/translation` in `operator/pkg`.
const CILIUM: &[Setting] = &[
    annotation(&[names::IPS_ANNOTATION_CILIUM, names::IPS_ANNOTATION_CILIUM_OLD], Honoured, "requests IP addresses"),
    annotation(
        &["lbipam.cilium.io/sharing-key", "io.cilium/lb-ipam-sharing-key"],
        Honoured,
        "lets Services share an IP address",
    ),
    annotation(
        &["lbipam.cilium.io/sharing-cross-namespace", "io.cilium/lb-ipam-sharing-cross-namespace"],
        Honoured,
        "allows sharing with other namespaces",
    ),
    annotation(
        &["lbipam.cilium.io/sharing-permit-different-pods", "io.cilium/lb-ipam-sharing-permit-different-pods"],
        Honoured,
        "Services with `externalTrafficPolicy: Local` can always share an IP address",
    ),
    annotation(
        &[names::SOURCE_RANGES_POLICY_ANNOTATION],
        Honoured,
        "makes the source ranges an allow list or a deny list; a deny list in passthrough mode needs Cilium",
    ),
    annotation(&["service.cilium.io/forwarding-mode"], Passthrough, "Cilium translates the client's source IP")
        .when(When::Is(&["snat"])),
    annotation(&["service.cilium.io/forwarding-mode"], Honoured, "replies go directly to the client")
        .when(When::Is(&["dsr"])),
    annotation(
        &["service.cilium.io/lb-algorithm"],
        Honoured,
        "dsr mode uses Maglev, which also spreads connections as evenly as `random` does",
    ),
    annotation(&["service.cilium.io/lb-l7"], Passthrough, "Cilium's Envoy balances the requests")
        .when(When::Is(&["enabled"])),
    annotation(&["service.cilium.io/lb-l7-algorithm"], Honoured, "Cilium applies it together with `lb-l7`"),
    annotation(
        &["service.cilium.io/proxy-delegation"],
        Passthrough,
        "Cilium passes the packets to a proxy on the node",
    )
    .when(When::IsNot(&["", "none"])),
    annotation(&[NODE, NODE_SELECTOR], Passthrough, "only the selected nodes announce and serve the Service"),
    annotation(&["service.cilium.io/type"], Passthrough, "Cilium does not serve the load balancer IP")
        .when(When::Is(&["ClusterIP", "NodePort"])),
    annotation(&["service.cilium.io/type"], Honoured, "Cilium still omits the cluster IP and the node ports")
        .when(When::Is(&["LoadBalancer"])),
    annotation(GLOBAL, Passthrough, "Cilium also uses the endpoints of other clusters").when(TRUE),
    annotation(
        &[
            "service.cilium.io/shared",
            "io.cilium/shared-service",
            "service.cilium.io/affinity",
            "io.cilium/service-affinity",
            "service.cilium.io/global-sync-endpoint-slices",
        ],
        Honoured,
        "Cilium applies them together with `global`",
    ),
    annotation(
        &["io.cilium.nodeipam/match-node-labels"],
        Reported,
        "announcer does not assign node IPs; select the announcing nodes with an L2AnnouncementPolicy",
    ),
    label(
        &[names::CILIUM_GATEWAY_LABEL, names::CILIUM_INGRESS_LABEL],
        Honoured,
        "identifies a Gateway or an Ingress, which Cilium's Envoy serves",
    ),
    annotation(&["clustermesh.cilium.io/supported-ip-families"], Status, "set on the Service of a ServiceImport"),
];

/// Source: `controller/service.go`.
const METALLB: &[Setting] = &[
    annotation(&[names::IPS_ANNOTATION_METALLB, names::IPS_ANNOTATION_METALLB_OLD], Honoured, "requests IP addresses"),
    annotation(&[names::POOL_ANNOTATION_METALLB, names::POOL_ANNOTATION_METALLB_OLD], Honoured, "requests a pool"),
    annotation(
        &["metallb.io/allow-shared-ip", "metallb.universe.tf/allow-shared-ip"],
        Honoured,
        "lets Services share an IP address; other namespaces also need `announcer.dev/sharing-cross-namespace`",
    ),
    annotation(
        &["metallb.io/ip-allocated-from-pool", "metallb.universe.tf/ip-allocated-from-pool"],
        Status,
        "removed when announcer takes over the Service",
    ),
];

/// Sources: `pkg/kubevip/annotations.go`, and the cloud provider's `pkg/provider/loadBalancer.go`.
const KUBE_VIP: &[Setting] = &[
    annotation(&[names::IPS_ANNOTATION_KUBE_VIP], Honoured, "requests IP addresses, or an IPv4 address from DHCP"),
    annotation(
        &["kube-vip.io/ignore"],
        Reported,
        "announcer serves the Service; to prevent that, re-create it with another loadBalancerClass",
    )
    .when(TRUE),
    annotation(
        &["kube-vip.io/serviceInterface"],
        Reported,
        "list the interface in spec.interfaces of each L2AnnouncementPolicy that selects the Service",
    )
    .when(When::InterfaceNotInPolicy),
    annotation(
        &["kube-vip.io/serviceVLAN"],
        Reported,
        "create the VLAN interface on the nodes, and select it with the agent's --interface flag",
    ),
    annotation(&[KUBE_VIP_EGRESS], Honoured, "announcer.dev/egress replaces it")
        .when(When::With(names::EGRESS_ANNOTATION)),
    annotation(
        &[KUBE_VIP_EGRESS],
        Reported,
        "set announcer.dev/egress to \"true\", and spec.allowEgress in the pool, as `migrate` does",
    )
    .when(TRUE),
    annotation(
        &[
            "kube-vip.io/egress-internal",
            "kube-vip.io/egress-ipv6",
            "kube-vip.io/egress-destination-ports",
            "kube-vip.io/egress-source-ports",
            "kube-vip.io/egress-allowed-networks",
            "kube-vip.io/egress-denied-networks",
            "kube-vip.io/egress-no-internal-traffic",
            "kube-vip.io/egress-detect-api-server",
            "kube-vip.io/flush-conntrack",
        ],
        Reported,
        "announcer.dev/egress applies to all TCP and UDP connections that leave the cluster, in each of the \
         Service's IP families",
    )
    .when(When::IsNot(&["", "false"])),
    annotation(
        &["kube-vip.io/forwardUPNP", "kube-vip.io/upnp-lease-duration"],
        Reported,
        "announcer does not support UPnP; configure port forwarding on the router",
    )
    .when(When::IsNot(&["", "false"])),
    annotation(
        &["kube-vip.io/loadbalancerHostname", "kube-vip.io/ddns"],
        Reported,
        "announcer does not send a host name to the DHCP server; use external-dns to create DNS records",
    )
    .when(When::IsNot(&["", "false"])),
    annotation(&["kube-vip.io/hwaddr"], Reported, "set the DHCP client's MAC address with announcer.dev/dhcp-mac")
        .when(When::Without("kube-vip.io/requestedIP")),
    annotation(
        &["kube-vip.io/macvlanName", "kube-vip.io/rp_filter", "kube-vip.io/dhcp-broadcast"],
        Reported,
        "announcer's DHCP client creates no interface and has no such option; remove the annotation",
    )
    .when(When::IsNot(&["", "false"])),
    annotation(
        &["kube-vip.io/ignore-service-security"],
        Reported,
        "announcer serves only the Service's ports on its IP; add the others with announcer.dev/ports",
    )
    .when(TRUE),
    annotation(
        &["kube-vip.io/leaseName"],
        Reported,
        "each IP has its own leader; to keep Services on one node, let them share an IP",
    )
    .when(When::IsNot(&[""])),
    annotation(&["kube-vip.io/forcePerServiceElection"], Honoured, "each IP has its own leader"),
    annotation(
        &["kube-vip.io/allow-reconcile-without-endpoints"],
        Reported,
        "announcer answers ARP and NDP for a Service without endpoints, but withdraws its BGP routes",
    )
    .when(TRUE),
    annotation(&["kube-vip.io/vipHost"], Status, "removed when announcer takes over the Service"),
    annotation(&["kube-vip.io/requestedIP", "kube-vip.io/hwaddr"], Status, "records a DHCP lease"),
    annotation(
        &["kube-vip.io/active-endpoint", "kube-vip.io/active-endpoint-ipv6", "kube-vip.io/egress-nftables-table"],
        Status,
        "records the state of an egress IP",
    ),
    label(&["implementation", "ipam-address"], Status, "set by the cloud provider"),
];

/// The keys of Kubernetes that change how kube-proxy and Cilium forward a Service.
const KUBERNETES: &[Setting] = &[
    label(&[names::PROXY_NAME_LABEL], Passthrough, "the named proxy forwards the traffic"),
    label(&["service.kubernetes.io/headless"], Passthrough, "the node's proxy decides whether to serve the Service"),
    annotation(&[names::SOURCE_RANGES_ANNOTATION], Honoured, "lists the source ranges"),
    annotation(
        &["service.kubernetes.io/topology-mode", "service.kubernetes.io/topology-aware-hints"],
        ReportedInDsr,
        "kube-proxy or Cilium prefers endpoints in the node's zone",
    )
    .when(When::IsNot(&["", "disabled"])),
];
