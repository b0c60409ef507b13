//! The oracles for the flows that pods open. They have the same bounds as those of clients.

use announcer_schedule::node_name;

use super::Oracle;
use crate::{
    clients::{
        Twin,
        path::{End, Path},
    },
    kubernetes::PodId,
    world::World,
};

impl World {
    /// Checks that a pod whose new flow was not translated may have been unknown to its node.
    pub(crate) fn check_untranslated(&mut self, id: PodId) {
        let pod = &self.kubernetes.pods[id];
        let is_known = pod.is_ready && self.has_reachable_agent(pod.node);
        if is_known && self.must_reach(pod.service, pod.node, &Path { nodes: Vec::new(), end: End::Lost }) {
            self.violate(Oracle::EgressFailed, format!("pod {id} on {} does not use its VIP", node_name(pod.node)));
        }
    }

    /// Checks where a remote host's response has ended. A segment must never reset a connection, and no packet may
    /// reach another pod.
    pub(crate) fn check_outgoing(&mut self, twin: Twin, is_tcp: bool, path: &Path) {
        let pod = &self.kubernetes.pods[twin.pod];
        let (service, node) = (pod.service, pod.node);
        let is_violation = match path.end {
            End::Pod(other) => other != twin.pod,
            End::Rejected if is_tcp => true,
            End::Rejected | End::Dropped(_) | End::Lost => self.must_deliver(service, twin, path),
        };
        if is_violation {
            self.violate(
                Oracle::EgressFailed,
                format!("service {service}, pod {} on {}: {path}", twin.pod, node_name(node)),
            );
        }
    }
}
