//! Cilium settings that affect announcer, from the ConfigMap `cilium-config`.

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct CiliumSettings {
    pub xdp: CiliumXdp,
    /// Cilium serves the health check node ports, as kube-proxy does elsewhere (`kube-proxy-replacement`).
    pub replaces_kube_proxy: bool,
    /// Whether Cilium's BGP control plane is enabled (`enable-bgp-control-plane`). A router accepts only one session
    /// per node.
    pub speaks_bgp: bool,
    /// Cilium may answer ARP and NDP for Services' addresses (`enable-l2-announcements`).
    #[serde(default)]
    pub announces: bool,
}

/// Whether Cilium uses XDP (`bpf-lb-acceleration`; `loadBalancer.acceleration` in its Helm chart). An interface can
/// have only one XDP program, and Cilium's agent exits if it cannot attach its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub enum CiliumXdp {
    /// The API server has not answered yet.
    #[default]
    Unknown,
    /// This agent lacks permission to read the ConfigMap.
    Unreadable,
    /// Cilium does not use XDP, or there is no Cilium.
    Unused,
    Used,
}

impl CiliumXdp {
    /// Whether announcer must leave XDP to Cilium, or `None` if that is not known yet. `has_cilium`: Cilium's
    /// interfaces exist on this node.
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
