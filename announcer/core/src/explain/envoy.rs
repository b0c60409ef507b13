//! Describes failed connections to Cilium's Gateways and Ingresses, which end at Envoy instead of a pod.

use super::{Message, Path};

/// `on_nodes` is empty, or a suffix such as " on n1 and n2".
pub(super) fn refused(path: &Path, on_nodes: &str) -> Message {
    cause!(
        ProxyRefused,
        "Cilium{on_nodes} is rejecting connections to port {} of {}. Check the status of the Gateway or Ingress, and \
         verify that the Cilium agent and Envoy are ready.",
        path.port.port,
        path.service
    )
}

pub(super) fn unresponsive(path: &Path, node: &str) -> Message {
    cause!(
        ProxyUnresponsive,
        "Requests for {} reach {node}, but Cilium's Envoy on that node does not reply. Check the status of the Gateway \
         or Ingress, the Cilium agent and Envoy on {node}, and the host firewall.",
        path.service
    )
}
