//! Describes a Service's port ranges and egress.

use super::Message;
use crate::{
    health::whole_ip::on_each_vip,
    state::{ClusterState, NamedService, PortRanges, ServicePort},
};

/// Returns the Service's ports with this number: the declared ones, or else one for each protocol with such a range.
pub(super) fn ports_with_number(state: &ClusterState, named: NamedService<'_>, port: u16) -> Vec<ServicePort> {
    let declared: Vec<_> = named.service.ports.iter().filter(|declared| declared.port == port).cloned().collect();
    let Some(ranges) = open_ranges(state, named).filter(|_| declared.is_empty()) else { return declared };
    let protocols = PortRanges::PROTOCOLS.into_iter();
    let protocols = protocols.filter(|protocol| ranges.of(*protocol).any(|range| range.contains(&port)));
    protocols.map(|protocol| ServicePort { name: String::new(), protocol, port, node_port: None }).collect()
}

/// Returns the port ranges that are in effect, if any.
pub(super) fn open_ranges(state: &ClusterState, named: NamedService<'_>) -> Option<PortRanges> {
    on_each_vip(state, named).iter().find_map(|(_, whole)| whole.open_ranges().cloned())
}

/// Describes the features that are in effect. Health reports those that are refused.
pub(super) fn describe(state: &ClusterState, named @ NamedService { name, .. }: NamedService<'_>) -> Vec<Message> {
    let ranges = open_ranges(state, named)
        .map(|ranges| cause!(PortRanges, "{name} also forwards {ranges}, which are tested only if you name a port."));
    let egress = on_each_vip(state, named).into_iter().filter(|(_, whole)| whole.has_egress()).map(|(vip, whole)| {
        let note = if whole.pods.endpoints.len() > 1 { " Its pods must not use the same source port." } else { "" };
        cause!(Egress, "{vip} is configured as the source IP of {name}; outgoing connections are not tested.{note}")
    });
    ranges.into_iter().chain(egress).collect()
}
