//! Whether a node's service proxy (kube-proxy or Cilium) can forward the traffic of passthrough VIPs.
//!
//! | [`ProxyState`] | Takes over VIPs | Keeps VIPs and BGP routes | Becomes |
//! | --- | --- | --- | --- |
//! | `Starting` | no | no | `Ready` when the proxy is healthy |
//! | `Ready` | yes | yes | `Restarting` when the proxy is not healthy |
//! | `Restarting` | no | yes, because the proxy's rules stay in the kernel | `Ready` when the proxy is healthy |
//!
//! A restriction applies only if another node in a better state can serve the VIP. A wrong verdict on all nodes
//! therefore causes no outage.

use serde::{Deserialize, Serialize};

use super::{CiliumSettings, CiliumXdp, ClusterState};

/// The state of a node's service proxy. A better state sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum ProxyState {
    /// The proxy is healthy, or its health is unknown.
    #[default]
    Ready,
    /// The proxy is not healthy, but has been since the node booted.
    Restarting,
    /// The proxy has not been healthy since the node booted.
    Starting,
}

/// The result of a request to a proxy's health endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ProxyHealth {
    /// The first request has not finished.
    Pending,
    /// Nothing listens on the port, or the response is not that of a health endpoint.
    #[default]
    Unknown,
    Healthy,
    Unhealthy,
}

/// The latest results from the health endpoints on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProxyProbes {
    pub kube_proxy: ProxyHealth,
    pub cilium: ProxyHealth,
}

impl ProxyProbes {
    /// Whether nothing indicates that a proxy on this node is not ready.
    ///
    /// Cilium's agent opens its health port only late in its startup. Where Cilium replaces kube-proxy, a closed port
    /// therefore means that it is not ready, and there is no verdict before Cilium's ConfigMap has been read.
    fn are_ready(self, cilium: &CiliumSettings) -> bool {
        let is_ready = |health| matches!(health, ProxyHealth::Healthy | ProxyHealth::Unknown);
        let may_need_cilium = cilium.replaces_kube_proxy || cilium.xdp == CiliumXdp::Unknown;
        is_ready(self.kube_proxy)
            && if may_need_cilium { self.cilium == ProxyHealth::Healthy } else { is_ready(self.cilium) }
    }
}

impl ClusterState {
    /// Returns the state of the service proxy on `node`.
    #[must_use]
    pub fn proxy_of(&self, node: &str) -> ProxyState {
        let reported = || Some(self.heartbeats.get(node)?.report.proxy);
        self.own_proxy.filter(|_| node == self.node_name).or_else(reported).unwrap_or_default()
    }

    /// Updates the state of this node's service proxy.
    ///
    /// `has_datapath` is true if the datapath is forwarding. On the first call, that shows that only the agent has
    /// restarted, so that the state in its heartbeat Lease is not from an earlier boot.
    pub fn observe_proxies(&mut self, probes: ProxyProbes, has_datapath: bool) {
        let has_history = self.own_proxy.is_some() || has_datapath;
        let proxy = if probes.are_ready(&self.cilium) {
            ProxyState::Ready
        } else if has_history && self.proxy_of(&self.node_name) != ProxyState::Starting {
            ProxyState::Restarting
        } else {
            ProxyState::Starting
        };
        if self.own_proxy.replace(proxy) != Some(proxy) {
            self.inputs.revisions.bump_cluster();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ProxyHealth::{Healthy, Pending, Unhealthy, Unknown},
        ProxyState::{Ready, Restarting, Starting},
        *,
    };
    use crate::state::Heartbeat;

    fn node(replaces_kube_proxy: bool) -> ClusterState {
        let mut state = ClusterState::new("n1");
        (state.cilium.xdp, state.cilium.replaces_kube_proxy) = (CiliumXdp::Unused, replaces_kube_proxy);
        state
    }

    fn observe(state: &mut ClusterState, [kube_proxy, cilium]: [ProxyHealth; 2], has_datapath: bool) -> ProxyState {
        state.observe_proxies(ProxyProbes { kube_proxy, cilium }, has_datapath);
        state.proxy_of("n1")
    }

    #[test]
    fn unknown_health_counts_as_ready_unless_cilium_replaces_kube_proxy() {
        for (replaces_kube_proxy, probes, expected) in [
            (false, [Unknown, Unknown], Ready),
            (false, [Healthy, Unknown], Ready),
            (false, [Pending, Pending], Starting),
            (false, [Unhealthy, Unknown], Starting),
            (false, [Healthy, Unhealthy], Starting),
            (true, [Unknown, Unknown], Starting),
            (true, [Unknown, Healthy], Ready),
        ] {
            assert_eq!(observe(&mut node(replaces_kube_proxy), probes, false), expected, "{probes:?}");
        }
    }

    #[test]
    fn proxy_that_was_ready_is_restarting_instead_of_starting() {
        let mut state = node(true);
        assert_eq!(observe(&mut state, [Unknown, Unknown], false), Starting);
        let states = [Unhealthy, Healthy, Unknown, Unhealthy, Healthy]
            .map(|cilium| observe(&mut state, [Unknown, cilium], true));
        assert_eq!(states, [Starting, Ready, Restarting, Restarting, Ready]);
    }

    #[test]
    fn proxy_state_survives_agent_restart_but_not_reboot() {
        for (reported, has_datapath, expected) in
            [(Ready, true, Restarting), (Starting, true, Starting), (Ready, false, Starting)]
        {
            let (mut state, mut heartbeat) = (node(true), Heartbeat::default());
            heartbeat.report.proxy = reported;
            state.heartbeats.insert("n1".to_owned(), heartbeat);
            assert_eq!(observe(&mut state, [Unknown, Unknown], has_datapath), expected);
        }
    }
}
