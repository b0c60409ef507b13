//! What announcer must leave to Cilium, by Cilium's own settings (ConfigMap `cilium-config`).

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct CiliumSettings {
    pub xdp: CiliumXdp,
    /// Cilium serves the health check node ports, as kube-proxy does elsewhere (`kube-proxy-replacement`).
    pub replaces_kube_proxy: bool,
    /// Cilium speaks BGP (`enable-bgp-control-plane`). A router takes one session from a node.
    pub speaks_bgp: bool,
    /// Cilium may answer ARP and NDP for Services' addresses (`enable-l2-announcements`).
    #[serde(default)]
    pub announces: bool,
}

/// Whether Cilium needs XDP (`bpf-lb-acceleration`; `loadBalancer.acceleration` in its Helm chart). A link has room for one
/// XDP program, and Cilium's agent ends if it cannot attach its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub enum CiliumXdp {
    /// The API server has not answered yet.
    #[default]
    Unknown,
    /// This agent may not read the settings.
    Unreadable,
    /// Cilium does not use XDP, or there is no Cilium.
    Unused,
    Used,
}

impl CiliumXdp {
    /// Whether announcer must leave XDP to Cilium. `has_cilium`: Cilium's own links are on this node. None: not known yet.
    #[must_use]
    pub fn needs_xdp(self, has_cilium: bool) -> Option<bool> {
        match self {
            Self::Unknown => None,
            Self::Unreadable => Some(has_cilium),
            Self::Unused => Some(false),
            Self::Used => Some(true),
        }
    }
}
