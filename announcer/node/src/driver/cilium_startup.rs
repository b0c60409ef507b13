//! Verifies that Cilium forwards traffic on this node. Cilium 1.19 reports itself as healthy up to 42 s before it
//! attaches its program, and after a restart about 7 s before it redirects Gateways to Envoy again.
//!
//! | While the service proxy is not ready | Cilium is |
//! | --- | --- |
//! | Cilium is not healthy, or no interface has its program | unverified |
//! | No Gateway has accepted a connection from this node yet | unverified |
//! | A Gateway has accepted one, there is none, or [`PROBE_TIMEOUT`] has expired | verified |

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use announcer_core::state::{ClusterState, Moment, Protocol, ProxyHealth, ProxyState};

use super::{GatewayProbe, Platform};

/// Maximum time to wait for a successful probe, which a network policy or a firewall may drop.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of Gateway ports to probe.
const MAX_TARGETS: usize = 8;

#[derive(Debug, Default)]
pub(super) struct CiliumStartup {
    links_without_program: BTreeSet<String>,
    probing_since: Option<Moment>,
    is_verified: bool,
}

impl CiliumStartup {
    /// Checks the interfaces and the probe. Returns whether the result needs a reconcile.
    pub(super) fn update(&mut self, state: &ClusterState, platform: &mut impl Platform, now: Moment) -> bool {
        let (cilium, all_targets) = (&state.objects.cilium, targets(state));
        let links = state.host.links.values().filter(|link| cilium.replaces_kube_proxy && link.attached.is_some());
        let (with, without): (BTreeSet<_>, _) =
            links.map(|link| link.name.clone()).partition(|link| platform.has_cilium_program(link));
        let is_probing = !with.is_empty()
            && state.is_complete()
            && state.host.proxy != Some(ProxyState::Ready)
            && platform.proxy_health(cilium.health_port).cilium == ProxyHealth::Healthy;
        self.probing_since = is_probing.then(|| self.probing_since.unwrap_or(now));

        let targets = if is_probing || !cilium.embeds_envoy { all_targets.clone() } else { Vec::new() };
        let is_served = platform.probe_gateways(GatewayProbe { targets, is_cilium_starting: is_probing });
        let is_verified = self
            .probing_since
            .is_some_and(|since| is_served || all_targets.is_empty() || now.since(since) >= PROBE_TIMEOUT);
        let is_changed = (is_verified && !self.is_verified) || without != self.links_without_program;
        (self.is_verified, self.links_without_program) = (is_verified, without);
        is_changed
    }

    pub(super) fn is_unverified(&self, state: &ClusterState) -> bool {
        state.objects.cilium.replaces_kube_proxy && !self.is_verified
    }

    pub(super) fn links_without_program(&self) -> &BTreeSet<String> {
        &self.links_without_program
    }
}

/// Returns the TCP ports of the oldest Gateways. A tenant cannot displace them with Services that copy their labels.
fn targets(state: &ClusterState) -> Vec<SocketAddr> {
    let mut gateways: Vec<_> =
        state.objects.cilium_proxies.iter().filter_map(|name| state.objects.services.get(name)).collect();
    gateways.sort_by_key(|service| service.created);
    let targets = gateways.into_iter().flat_map(|service| {
        let ports = service.ports.iter().filter(|port| port.protocol == Protocol::Tcp);
        let served = service.ingress.iter().find(|ingress| state.objects.served_vip_lease(ingress.ip).is_some());
        ports.filter_map(move |port| Some(SocketAddr::new(served?.ip, port.port)))
    });
    targets.take(MAX_TARGETS).collect()
}
