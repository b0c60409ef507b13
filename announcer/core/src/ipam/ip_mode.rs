//! `ipMode` in a Service's status: how nodes and pods reach its address (KEP-1860).

use super::{assignments::Assignments, ownership::NamedService, plan::IpMode, refusal::Refusal};
use crate::{
    election::local_endpoints::uses_passthrough,
    names,
    state::{CiliumXdp, ClusterState, Endpoint, Service},
};

impl Assignments<'_, '_> {
    /// Sets each Service's requested `ipMode`, or records why it is not supported.
    pub(super) fn set_ip_modes(&mut self, state: &ClusterState) {
        for claim in &mut self.claims {
            match requested(claim.named.1) {
                Ok(IpMode::Proxy) if is_passed_through(state, claim.named) => claim.refusals.push(
                    Refusal::malformed(
                        "is not supported for a Service in passthrough mode, because in-cluster \
                         clients would be unable to reach the Service; falling back to ipMode VIP",
                    )
                    .at(names::IP_MODE_ANNOTATION, "Proxy"),
                ),
                Ok(mode) => claim.ip_mode = mode,
                Err(refusal) => claim.refusals.push(refusal),
            }
        }
    }
}

/// Parses the Service's `ip-mode` annotation. The default is `VIP`.
fn requested(service: &Service) -> Result<IpMode, Refusal> {
    match service.annotations.get(names::IP_MODE_ANNOTATION).map(|text| text.trim()) {
        None | Some("" | "VIP") => Ok(IpMode::Vip),
        Some("Proxy") => Ok(IpMode::Proxy),
        Some(text) => {
            Err(Refusal::malformed("must be VIP or Proxy; falling back to VIP").at(names::IP_MODE_ANNOTATION, text))
        }
    }
}

/// Whether kube-proxy or Cilium, rather than the datapath, forwards the Service's traffic.
///
/// Such a Service cannot use `ipMode: Proxy`, because kube-proxy and Cilium ignore addresses in that mode.
pub(super) fn is_passed_through(state: &ClusterState, (name, service): NamedService<'_>) -> bool {
    let endpoints: Vec<&Endpoint> = state.endpoints.get(name).into_iter().flatten().collect();
    state.cilium.xdp == CiliumXdp::Used || uses_passthrough(state, service, &endpoints, false)
}
