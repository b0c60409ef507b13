//! Plans the egress programs and NAT rules that handle the replies from this node's endpoints to clients.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use announcer_core::{
    bgp::AggregateFilter,
    forwarding::{Frontend, node_services::NodeService, reply_links::reply_links, whole_ip::egress_sources},
    health::local::egress_attach_failed,
    problem::{Object, Problem},
    state::PortRanges,
};
use ipnet::IpNet;

use super::{Action, Agent, Platform};

/// The local endpoints and Services from which the nftables NAT rules are built.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NatPlan {
    /// IP address, IP protocol number and port of each local endpoint. Only packets from these sources are exempt from
    /// masquerading.
    pub endpoints: BTreeSet<(IpAddr, u8, u16)>,
    /// Indexes of the interfaces on which client traffic arrives. The datapath translates their packets.
    pub uplinks: BTreeSet<u32>,
    /// VIPs to translate for locally generated and routed packets.
    pub services: Arc<BTreeMap<Frontend, NodeService>>,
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
    /// When the datapath stops doing so, unless the agent restarts the datapath timeout, in CLOCK_MONOTONIC.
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
    fn new(agent: &Agent<impl Platform>) -> Self {
        let (state, forwarding, maps) = (&agent.state, agent.forwarding(), &agent.maps.sync);
        let wildcards = forwarding.unions.wildcards.iter().map(|(frontend, backend)| (frontend, backend.as_ref()));
        let local: Vec<_> = wildcards.filter(|(_, backend)| !backend.local.is_empty()).collect();
        let mut plan = Self {
            egress: maps.egress_pods().collect(),
            ending: maps.ending_egress_pods().collect(),
            ..Self::default()
        };
        for (_, backend) in &local {
            if let Some(whole) = backend.whole_ip.as_ref().filter(|whole| !whole.ranges.is_empty()) {
                plan.ranged.extend(backend.local.keys().map(SocketAddr::ip));
                plan.ranges.merge(&whole.ranges);
            }
        }
        for (pod, source) in egress_sources(&local) {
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
    /// The errors of the last attempt to attach the egress programs.
    errors: Vec<String>,
}

impl ReplyRules {
    /// Applies the latest forwarding plan. The NAT rules are updated even if the maps could not be written, because
    /// they enforce source ranges too.
    pub(super) fn update(&mut self, agent: &mut Agent<impl Platform>) {
        let (state, unions) = (&agent.state, &agent.plan.forwarding().unions);
        if agent.maps.is_programmed() {
            let links = Vec::from_iter(reply_links(state, &unions.local_pods));
            self.errors = agent.platform.set_reply_links(&links, &agent.maps.sync);
        }
        let plan = NatPlan {
            endpoints: unions.translated_endpoints.iter().copied().collect(),
            whole_ip: WholeIpNat::new(agent),
            uplinks: state.host.links.values().map(|link| link.index).collect(),
            aggregates: agent.plan.aggregate_filter(state),
            services: Arc::clone(&unions.node_services),
        };
        agent.perform(Action::SetNatRules(Box::new(plan)));
    }

    pub(super) fn problems(&self, node: &Object) -> Vec<Problem> {
        self.errors.iter().map(|error| egress_attach_failed(node, error)).collect()
    }
}
