//! Describes a Service's forwarding mode, and when the other mode is the remedy.

use std::net::IpAddr;

use super::{Finding, Message, Named, Path, Step, Verdict};
use crate::{
    election::local_endpoints::uses_passthrough,
    forwarding::bypassed_rules::passthrough_remedy,
    state::{CiliumXdp, ClusterState, Endpoint, Passthrough},
};

/// Returns why the whole Service is in passthrough mode, if it is.
fn passthrough(state: &ClusterState, (_, service): Named<'_>) -> Option<Passthrough> {
    state.passthrough(service).or((state.cilium.xdp == CiliumXdp::Used).then_some(Passthrough::CiliumFirst))
}

/// Describes the Service's forwarding mode.
pub(super) fn describe(state: &ClusterState, named @ (name, service): Named<'_>) -> Message {
    let endpoints: Vec<&Endpoint> = state.endpoints.get(name).into_iter().flatten().collect();
    match passthrough(state, named) {
        Some(why) => cause!(PassthroughMode, "{name} is in passthrough mode: {why}."),
        None if uses_passthrough(state, service, &endpoints, false) => cause!(
            PassthroughMode,
            "Some or all ports of {name} are in passthrough mode; `announcer services` gives the reason."
        ),
        None => cause!(
            DsrMode,
            "{name} is in dsr mode, in which node firewall rules that match its IP have no effect. To apply such \
             rules, {}.",
            passthrough_remedy(state)
        ),
    }
}

/// Lists the setups in which a pod's replies are lost only in dsr mode, with the remedy.
pub(super) fn unsupported_by_dsr(state: &ClusterState) -> String {
    format!(
        "The symptom is the same if the node runs firewalld, or if the pods reply through another interface (Multus, \
         a VPN sidecar). In those cases, {}.",
        passthrough_remedy(state)
    )
}

/// Reports that the client's connections cannot be listed. Returns `None` if the Service is in dsr mode.
pub(super) fn untracked_client(state: &ClusterState, path: &Path, client: IpAddr) -> Option<Finding> {
    let Path { vip, leader, service, .. } = path;
    passthrough(state, state.services.get_key_value(service)?)?;
    let text = cause!(
        ClientNotTracked,
        "announcer does not track connections in passthrough mode. To see those from {client} to {vip}, inspect the \
         conntrack table of the kernel or of Cilium on {leader}."
    );
    Some(Finding::new(Step::Client, Verdict::Unknown, text))
}
