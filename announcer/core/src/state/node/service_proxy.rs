//! Whether a node's service proxy (kube-proxy or Cilium) can forward the traffic of passthrough VIPs and Gateways.
//!
//! | [`ProxyState`] | Takes over VIPs | Keeps VIPs and BGP routes | Becomes |
//! | --- | --- | --- | --- |
//! | `Starting` | no | no | `Ready` when the proxy is healthy |
//! | `Ready` | yes | yes | `Restarting` when the proxy is not healthy |
//! | `Restarting` | no | yes, because the proxy's rules stay in the kernel | `Ready` when the proxy is healthy |
//!
//! Cilium reports itself as healthy before it forwards traffic, so it must also have been verified to become `Ready`.
//!
//! A restriction applies only if another node in a better state can serve the VIP. A wrong verdict on all nodes
//! therefore causes no outage.

use serde::{Deserialize, Serialize};

use crate::state::{CiliumSettings, CiliumXdp};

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
    /// Nothing has responded yet, but the agent started so recently that the proxy may still be starting.
    Absent,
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
    /// Whether Cilium may still lack its program or its redirects to Envoy. Ignored while the proxy is `Ready`.
    pub is_cilium_unverified: bool,
}

impl ProxyProbes {
    /// Whether nothing indicates that a proxy on this node is not ready.
    ///
    /// Where Cilium replaces kube-proxy, a closed health port means that it is not ready. There is therefore no verdict
    /// before Cilium's ConfigMap has been read.
    ///
    /// `awaits_kube_proxy` is true if an [absent](ProxyHealth::Absent) kube-proxy is expected to start.
    pub(in crate::state) fn are_ready(self, cilium: &CiliumSettings, awaits_kube_proxy: bool) -> bool {
        let is_ready = |health| match health {
            ProxyHealth::Healthy | ProxyHealth::Unknown => true,
            ProxyHealth::Absent => !awaits_kube_proxy,
            ProxyHealth::Pending | ProxyHealth::Unhealthy => false,
        };
        let may_need_cilium = cilium.replaces_kube_proxy || cilium.xdp == CiliumXdp::Unknown;
        is_ready(self.kube_proxy)
            && if may_need_cilium { self.cilium == ProxyHealth::Healthy } else { is_ready(self.cilium) }
    }
}

#[cfg(test)]
mod tests {
    use super::{
        ProxyHealth::{Absent, Healthy, Pending, Unhealthy, Unknown},
        ProxyState::{Ready, Restarting, Starting},
        *,
    };
    use crate::state::{ClusterState, Heartbeat, Kind};

    fn node(replaces_kube_proxy: bool) -> ClusterState {
        let mut state = ClusterState::new("n1");
        (state.objects.cilium.xdp, state.objects.cilium.replaces_kube_proxy) = (CiliumXdp::Unused, replaces_kube_proxy);
        state.objects.listed_kinds.insert(Kind::Leases);
        state
    }

    fn observe(state: &mut ClusterState, [kube_proxy, cilium]: [ProxyHealth; 2], has_datapath: bool) -> ProxyState {
        state.observe_proxies(ProxyProbes { kube_proxy, cilium, is_cilium_unverified: false }, has_datapath);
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

    fn with_kube_proxy_on_peer(mut state: ClusterState) -> ClusterState {
        state.membership.heartbeats_mut().entry("n2".to_owned()).or_default().report.uses_kube_proxy = true;
        state
    }

    #[test]
    fn booting_node_waits_for_kube_proxy_only_if_another_node_uses_it() {
        assert_eq!(observe(&mut node(false), [Absent, Unknown], false), Ready);
        assert_eq!(observe(&mut with_kube_proxy_on_peer(node(true)), [Absent, Healthy], false), Ready);
        for (last, uses_kube_proxy) in [(Healthy, true), (Unknown, false)] {
            let mut state = with_kube_proxy_on_peer(node(false));
            assert_eq!(observe(&mut state, [Pending, Pending], false), Starting);
            for kube_proxy in [Absent, Unhealthy] {
                assert_eq!(observe(&mut state, [kube_proxy, Unknown], true), Starting, "{kube_proxy:?}");
                assert!(state.host.uses_kube_proxy, "a node that boots later must wait too");
            }
            assert_eq!(observe(&mut state, [last, Unknown], true), Ready);
            assert_eq!(state.host.uses_kube_proxy, uses_kube_proxy);
        }
    }

    #[test]
    fn kube_proxy_stays_reported_until_its_port_is_closed() {
        for (kube_proxy, expected) in [(Pending, true), (Unhealthy, true), (Absent, false), (Unknown, false)] {
            let mut state = node(false);
            state.membership.heartbeats_mut().entry("n1".to_owned()).or_default().report.uses_kube_proxy = true;
            observe(&mut state, [kube_proxy, Unknown], true);
            assert_eq!(state.host.uses_kube_proxy, expected, "{kube_proxy:?}");
        }
    }

    #[test]
    fn absent_kube_proxy_gets_no_verdict_before_leases_are_listed() {
        let mut state = node(false);
        state.objects.listed_kinds.clear();
        assert_eq!(observe(&mut state, [Absent, Unknown], false), Starting);
        assert!(!state.host.uses_kube_proxy);
        state.objects.listed_kinds.insert(Kind::Leases);
        assert_eq!(observe(&mut state, [Absent, Unknown], true), Ready);
    }

    #[test]
    fn ready_node_without_health_endpoint_stays_ready_when_peer_reports_kube_proxy() {
        let mut state = node(false);
        assert_eq!(observe(&mut state, [Absent, Unknown], false), Ready);
        assert_eq!(observe(&mut with_kube_proxy_on_peer(state), [Absent, Unknown], true), Ready);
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
            state.membership.insert_heartbeat("n1".to_owned(), heartbeat);
            assert_eq!(observe(&mut state, [Unknown, Unknown], has_datapath), expected);
        }
    }

    #[test]
    fn cilium_must_be_verified_after_each_start() {
        let mut state = node(true);
        for (cilium, is_cilium_unverified, expected) in [
            (Healthy, true, Starting),
            (Healthy, false, Ready),
            (Healthy, true, Ready),
            (Unknown, true, Restarting),
            (Healthy, true, Restarting),
        ] {
            state.observe_proxies(ProxyProbes { kube_proxy: Unknown, cilium, is_cilium_unverified }, false);
            assert_eq!(state.proxy_of("n1"), expected);
        }
    }
}
