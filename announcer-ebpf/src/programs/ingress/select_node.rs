//! Backend node selection: the leader maps every packet of a flow to a node with the Service's Maglev table.

use announcer_ebpf::{
    abi::{Outcome, ServiceEntry},
    steering::{self, Selection},
};

use super::steering_maps::SteeringMaps;
use crate::{
    kernel::{Shared, global_function},
    programs::{
        counters::now_by,
        lookup::{is_in_source_ranges, row_hash, tables},
        packet_context::PacketContext,
    },
    results::Next,
};

global_function!(
    /// Selects the backend node. Returns [`Next::FindFlow`] if that is this node.
    pub(crate) fn select_node(packet: &mut PacketContext, service: Shared<ServiceEntry>) -> Next {
        let Some(tables) = tables() else { return Outcome::Expired.into() };
        if !is_in_source_ranges(service, packet.flow.client) {
            return Outcome::DropSourceRange.into();
        }
        packet.hash = row_hash(tables, service, &packet.flow);
        let Some(now) = now_by(tables) else { return Outcome::Expired.into() };
        let steered = packet.steered();
        let selection = steering::select_node(&SteeringMaps::new(tables, &mut packet.owners), &service, &steered, now);
        match selection {
            Selection::Local => Next::FindFlow,
            Selection::Forward { node, route } => packet.set_forward(node, route),
            Selection::Reject => packet.set_reject(Outcome::DropNoBackend),
            Selection::Drop(outcome) => outcome.into(),
        }
    }
);

global_function!(
    /// Returns the outcome for a packet to a Service in passthrough mode.
    ///
    /// The source ranges are checked here, because the node's proxy may read them differently: kube-proxy takes a deny
    /// list for an allow list, and neither it nor Cilium reads the ranges from the annotation.
    pub(crate) fn pass_through(packet: &mut PacketContext, service: Shared<ServiceEntry>) -> Outcome {
        if is_in_source_ranges(service, packet.flow.client) {
            return Outcome::Passthrough;
        }
        // Counts the drop for the VIP.
        packet.vip_index = service.vip as u16;
        Outcome::DropSourceRange
    }
);
