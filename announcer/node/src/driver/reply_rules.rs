//! Plans the egress programs and NAT rules that handle the replies from this node's endpoints to clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use announcer_core::{
    bgp::AggregateFilter,
    forwarding::{
        Backend, Frontend,
        node_services::{NodeService, may_need_node_services, node_services},
        reply_links::reply_links,
        whole_ip::egress_sources,
    },
    health::local::egress_attach_failed,
    problem::{Object, Problem},
    state::PortRanges,
};
use ipnet::IpNet;

use super::{Action, Platform, controller::Controller};
use crate::map_sync::{MapSync, Store};

/// The local endpoints and Services from which the nftables NAT rules are built.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NatPlan {
    /// IP address, IP protocol number and port of each local endpoint. Only packets from these sources are exempt from
    /// masquerading.
    pub endpoints: BTreeSet<(IpAddr, u8, u16)>,
    /// Indexes of the interfaces on which client traffic arrives. The datapath translates their packets.
    pub uplinks: BTreeSet<u32>,
    /// VIPs to translate for locally generated and routed packets.
    pub services: BTreeMap<Frontend, NodeService>,
    /// The filter for aggregate routes. `None` leaves the installed filter unchanged.
    pub aggregates: Option<AggregateFilter>,
    pub whole_ip: WholeIpNat,
}

/// The inputs of the masquerade exemptions for port ranges and egress. Empty on a node without such pods.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WholeIpNat {
    /// The local pods that have port ranges.
    pub ranged: BTreeSet<IpAddr>,
    /// The union of their ranges.
    pub ranges: PortRanges,
    /// The pods whose outgoing flows the datapath translates.
    pub egress: BTreeSet<IpAddr>,
    /// When the datapath stops doing so, unless the agent restarts its hold timer, in CLOCK_MONOTONIC.
    pub deadline: Duration,
    /// Indexes of the interfaces on which it does so.
    pub interfaces: BTreeSet<u32>,
    /// The node's addresses on the interfaces that announcer uses, with their prefix lengths.
    pub addresses: Vec<IpNet>,
    /// The destinations that it does not translate: nodes, pods and VIPs. They can overlap.
    pub cluster: Vec<IpNet>,
    /// The connected subnets that it does not translate either, each with the pods whose VIP is not in that subnet.
    pub other_subnets: BTreeMap<IpNet, BTreeSet<IpAddr>>,
    /// The pods whose egress has ended, but whose responses the datapath still delivers.
    pub ending: BTreeSet<IpAddr>,
}

impl WholeIpNat {
    fn new(controller: &Controller, local: &[(&Frontend, &Backend)], maps: &MapSync<impl Store>) -> Self {
        let (state, forwarding) = (controller.state(), controller.forwarding());
        let mut plan = Self {
            egress: maps.egress_pods().collect(),
            ending: maps.ending_egress_pods().collect(),
            ..Self::default()
        };
        for (_, backend) in local.iter().filter(|(frontend, _)| frontend.is_wildcard()) {
            if let Some(whole) = backend.whole_ip.as_ref().filter(|whole| !whole.ranges.is_empty()) {
                plan.ranged.extend(backend.local.keys().map(SocketAddr::ip));
                plan.ranges.merge(&whole.ranges);
            }
        }
        for (pod, source) in egress_sources(local) {
            for net in &source.settings.other_subnets {
                plan.other_subnets.entry(*net).or_default().insert(pod);
            }
        }
        if !plan.egress.is_empty() {
            plan.cluster = forwarding.members().chain(forwarding.vips.keys().copied().map(IpNet::from)).collect();
            plan.interfaces = maps.link_entries().map(|(_, link)| link.ifindex).collect();
            plan.addresses = state.host.links.values().flat_map(|link| &link.addresses).copied().collect();
            plan.deadline = Duration::from_nanos(maps.deadline());
        }
        plan
    }
}

#[derive(Debug, Default)]
pub(super) struct ReplyRules {
    /// Whether any Service may need nftables rules, as of the last full reconcile.
    may_need_node_services: bool,
    /// The errors of the last attempt to attach the egress programs.
    errors: Vec<String>,
}

impl ReplyRules {
    /// Applies the latest forwarding plan. The NAT rules are updated even if the maps could not be written, because
    /// they enforce source ranges too.
    pub(super) fn update<P: Platform>(&mut self, controller: &Controller, maps: &MapSync<P::Store>, platform: &mut P) {
        let (state, forwarding) = (controller.state(), controller.forwarding());
        if !forwarding.changes.is_only_endpoints() || !controller.is_programmed() {
            self.may_need_node_services = may_need_node_services(state);
        }
        let local = forwarding.local_services();
        if controller.is_programmed() {
            self.errors = platform.set_reply_links(&Vec::from_iter(reply_links(state, &pod_ips(&local))), maps);
        }
        let plan = NatPlan {
            endpoints: translated_endpoints(&local),
            whole_ip: WholeIpNat::new(controller, &local, maps),
            uplinks: state.host.links.values().map(|link| link.index).collect(),
            aggregates: AggregateFilter::of(state, forwarding),
            services: if self.may_need_node_services { node_services(state, forwarding) } else { BTreeMap::new() },
        };
        platform.perform(Action::SetNatRules(Box::new(plan)), state);
    }

    pub(super) fn problems(&self, node: &Object) -> Vec<Problem> {
        self.errors.iter().map(|error| egress_attach_failed(node, error)).collect()
    }
}

/// Returns the IP addresses of the pods of the `local` frontends.
fn pod_ips(local: &[(&Frontend, &Backend)]) -> BTreeSet<IpAddr> {
    // There are few pods. `collect` would sort all of their ports before it removes the duplicates.
    let mut ips = BTreeSet::new();
    for (_, backend) in local.iter().filter(|(frontend, backend)| !backend.is_local_proxy(frontend)) {
        ips.extend(backend.local.keys().map(SocketAddr::ip));
    }
    ips
}

/// Returns [`NatPlan::endpoints`] for the `local` frontends.
fn translated_endpoints(local: &[(&Frontend, &Backend)]) -> BTreeSet<(IpAddr, u8, u16)> {
    let translated =
        local.iter().filter(|(frontend, backend)| backend.is_translated(frontend) && !frontend.is_wildcard());
    let mut endpoints = BTreeSet::new();
    for (frontend, backend) in translated {
        let protocol = frontend.protocol.number();
        endpoints.extend(backend.local.keys().map(|endpoint| (endpoint.ip(), protocol, endpoint.port())));
    }
    endpoints
}
