//! Computes the forwarding plan, which is the desired content of this node's datapath: VIPs, Services, node weights and
//! local endpoints.

mod addresses;
mod backends;
mod candidate_paths;
pub mod connectivity;
mod frontends;
pub(crate) mod local_proxy;
pub mod maglev;
pub mod next_tables;
pub mod node_services;
mod nodes;
pub mod reply_links;
mod sources;
pub mod table_history;
pub mod table_sync;
pub mod tunnels;
mod unions;
pub mod whole_ip;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use announcer_ebpf::abi::{ANY_PORT, SourceKind, Ticks, ticks_of_ms};
use ipnet::IpNet;

pub(crate) use self::{
    frontends::{FrontendResolver, VipFrontends},
    nodes::may_receive,
    sources::Sources,
};
use self::{maglev::Weights, table_sync::PeerTableView};
pub use self::{
    nodes::{ForwardingNode, entry_links},
    unions::Unions,
};
use crate::{
    election::Election,
    state::{ClusterState, Counted, Mac, NodeName, ObjectName, Passthrough, Protocol, SourceFilter},
};

/// The desired state of one node's datapath.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Forwarding {
    /// The cluster UID, from which the flow hash key is derived. `None` until the UID is known.
    pub cluster_uid: Option<String>,
    pub vips: BTreeMap<IpAddr, Vip>,
    /// The backend for each frontend. A backend keeps its allocation until it changes.
    pub services: BTreeMap<Frontend, Arc<Backend>>,
    /// The Services that are passed through without map entries because they are not admitted, by VIP. One backend
    /// stands for all ports of a Service.
    pub over_limit: BTreeMap<IpAddr, Vec<Arc<Backend>>>,
    /// The local interfaces, by name.
    pub links: BTreeMap<String, OwnLink>,
    /// All nodes that run announcer, including this node and nodes that are Suspect or Down.
    pub nodes: BTreeMap<NodeName, ForwardingNode>,
    /// The IP addresses and CIDRs of nodes, pods and BFD peers. The datapath uses them to recognize traffic that
    /// originates in the cluster.
    pub sources: BTreeMap<IpNet, Source>,
    /// The Maglev tables that other nodes have published for each frontend. If a frontend has no entry, this node uses
    /// only its own table history.
    pub peer_tables: BTreeMap<Frontend, PeerTableView>,
    /// The frontends whose Service has an endpoint, ready or not, on a Suspect node whose Maglev tables may be missing.
    pub unsynced_frontends: BTreeSet<Frontend>,
    /// Whether packets that match no Service are dropped silently, instead of being rejected with a TCP RST or an ICMP
    /// error.
    pub silent: bool,
    /// Whether replies to tunneled packets are sent back through the VIP's leader.
    pub reply_by_leader: bool,
    /// The UDP port on which this node accepts tunneled packets from nodes on the same L2 segment. It is set even if
    /// this node does not use tunnels yet, because other nodes may enable them first.
    pub tunnel_port: u16,
    /// The routers whose BFD control packets the datapath answers. If `None` (not yet known), the datapath keeps its
    /// current set of routers.
    pub bfd_routers: Option<BTreeSet<IpAddr>>,
    /// Whether packets to nodes on the same L2 segment are tunneled, with replies sent back through the leader.
    /// Otherwise, frames are forwarded unencapsulated.
    pub uses_tunnels: bool,
    /// See [`tunnels::are_needed_for_datagrams`].
    pub tunnels_all_requests: bool,
    /// See [`NodeReport::is_outdated`](crate::state::NodeReport::is_outdated).
    pub is_outdated: bool,
    /// Service settings that were rejected and are not programmed into the datapath.
    pub refused: Counted<ServiceRefusal>,
    pub unions: Unions,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Vip {
    /// The local interface in the VIP's subnet, if there is one that works. The replies to handovers leave through it,
    /// and so do outgoing flows.
    pub link: Option<String>,
    /// The local interfaces on which the datapath answers for the VIP, if they have carrier.
    pub leader_links: BTreeSet<String>,
    /// The leader's election term.
    pub term: u64,
    /// The VIP's leader.
    pub leader: Option<NodeName>,
    /// Whether kube-proxy or Cilium forwards any Service on this VIP. If so, packets to unknown ports are passed to the
    /// kernel.
    pub passthrough: bool,
    /// Whether the IP belongs to another host. It then has no frontends, and its packets are passed to the kernel,
    /// because an aggregate route may attract them. The entry exists for duplicate address detection.
    pub is_taken: bool,
    /// Whether this node is running duplicate address detection for the VIP. If so, the datapath reports ARP and NDP
    /// replies for it.
    pub check_conflict: bool,
    /// Whether ARP and NDP requests for the VIP are passed to Cilium, which may announce the VIP until announcer has
    /// elected a leader.
    pub pass_requests: bool,
}

/// The VIP, protocol and port that a client connects to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Frontend {
    pub vip: IpAddr,
    pub protocol: Protocol,
    /// The port, or [`ANY_PORT`] for the wildcard frontend that stands for the VIP's undeclared ports.
    pub port: u16,
}

impl Frontend {
    /// Returns the range of keys that covers all frontends of `vip`.
    #[must_use]
    pub fn all_of(vip: IpAddr) -> RangeInclusive<Self> {
        Self { vip, protocol: Protocol::Tcp, port: 0 }..=Self { vip, protocol: Protocol::Sctp, port: u16::MAX }
    }

    /// Whether the frontend stands for the VIP's undeclared ports. Its endpoints have no port either.
    #[must_use]
    pub fn is_wildcard(&self) -> bool {
        self.port == ANY_PORT
    }
}

/// The endpoints that serve a frontend. All have the VIP's address family.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    pub service: ObjectName,
    /// For each node, the number of endpoints that accept new flows.
    ///
    /// A node with no such endpoint is omitted from the Maglev table, regardless of the traffic policy. The weights do
    /// not depend on the nodes' health.
    pub weights: Weights,
    /// Whether Kubernetes lists a usable endpoint on any node. Unlike `weights`, this includes nodes that do not run
    /// announcer.
    ///
    /// announcer rejects the frontend's new flows only if there is no such endpoint.
    pub has_endpoints: bool,
    /// This node's endpoints, each with a flag that is true if the endpoint accepts new flows.
    ///
    /// If an endpoint is removed from this map, its existing flows become invalid. The map contains only the endpoints
    /// that [keep their flows](crate::state::ResolvedEndpoint::keeps_flows). In passthrough mode it is empty, so that
    /// neither the datapath nor the nftables rules act on the pods' replies. [`Passthrough::NoAnnouncer`] is an
    /// exception, because it may be temporary. For a Cilium Gateway, the only endpoint is the frontend itself; see
    /// [`Self::is_local_proxy`].
    pub local: BTreeMap<SocketAddr, bool>,
    /// Session affinity timeout. If set, the Maglev lookup hashes only the client's IP address.
    pub affinity: Option<Duration>,
    /// The source ranges. `None` admits all clients.
    pub ranges: Option<SourceFilter>,
    /// The node port that maps to the same endpoints.
    pub node_port: Option<u16>,
    /// The reason for using passthrough mode (kube-proxy or Cilium). `None` if the datapath serves the frontend.
    pub passthrough: Option<Passthrough>,
    /// Set on all frontends of a VIP with port ranges or egress.
    pub whole_ip: Option<Arc<whole_ip::WholeIpPlan>>,
}

impl Backend {
    /// Whether the local endpoint of `frontend` is a node-local proxy, which receives packets untranslated.
    #[must_use]
    pub fn is_local_proxy(&self, frontend: &Frontend) -> bool {
        self.local.contains_key(&SocketAddr::new(frontend.vip, frontend.port))
    }

    /// Whether the datapath translates the packets of `frontend`, which it does not in passthrough mode or for a
    /// node-local proxy. Only such frontends need nftables rules.
    #[must_use]
    pub fn is_translated(&self, frontend: &Frontend) -> bool {
        self.passthrough.is_none() && !self.is_local_proxy(frontend)
    }

    /// Returns the session affinity timeout, capped at Kubernetes' maximum of one day. 0 means no affinity.
    #[must_use]
    pub fn affinity_ticks(&self) -> Ticks {
        const DAY_MS: u64 = 86_400_000;
        self.affinity.map_or(0, |time| ticks_of_ms(u64::try_from(time.as_millis()).unwrap_or(u64::MAX).min(DAY_MS)))
    }
}

/// The datapath's settings for one local interface.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OwnLink {
    pub mac: Mac,
    pub mtu: u32,
    /// This node's routable address on the interface, for each family.
    pub v4: Option<IpAddr>,
    pub v6: Option<IpAddr>,
    /// The default gateway on this interface, for each family.
    pub gateway_v4: Option<IpAddr>,
    pub gateway_v6: Option<IpAddr>,
}

/// The classification of a source address: node, pod or router.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Source {
    pub kind: SourceKind,
    /// The node that has this source address. `None` if the address does not belong to a node that runs announcer.
    pub node: Option<NodeName>,
}

/// The reason that a Service is not programmed as specified.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum ServiceRefusal {
    #[error("{service} cannot use {vip}, which is {owner}; assign the Service a different IP address")]
    NotForServices { vip: IpAddr, owner: String, service: ObjectName },
    #[error(
        "{service} cannot use {vip} port {port}/{protocol} because {first} already uses it; use a different port or \
         IP address"
    )]
    PortTaken { vip: IpAddr, port: u16, protocol: Protocol, service: ObjectName, first: ObjectName },
    #[error("{service}: {error}")]
    SourceRanges { service: ObjectName, error: crate::state::source_ranges::SourceRangeError },
}

impl Forwarding {
    /// Returns the backends of the Services that are served on `vip`, with or without map entries.
    pub fn backends_of(&self, vip: IpAddr) -> impl Iterator<Item = &Arc<Backend>> {
        let with_entries = self.services.range(Frontend::all_of(vip)).map(|(_, backend)| backend);
        with_entries.chain(self.over_limit.get(&vip).into_iter().flatten())
    }

    /// Returns the prefixes of the nodes and pods. Egress applies neither to a destination nor to a next hop in them.
    pub fn members(&self) -> impl Iterator<Item = IpNet> {
        self.sources.iter().filter(|(_, source)| source.kind != SourceKind::Router).map(|(net, _)| *net)
    }

    /// Returns the frontends that have endpoints on this node. This visits all frontends.
    #[must_use]
    pub fn local_services(&self) -> Vec<(&Frontend, &Backend)> {
        let all = self.services.iter().map(|(frontend, backend)| (frontend, backend.as_ref()));
        all.filter(|(_, backend)| !backend.local.is_empty()).collect()
    }

    /// Replaces the frontends of `vip`, which were `old`.
    pub(crate) fn replace_frontends(&mut self, vip: IpAddr, old: &VipFrontends, new: &VipFrontends) {
        for frontend in old.services.keys() {
            self.services.remove(frontend);
        }
        self.services.extend(new.services.clone());
        if new.over_limit.is_empty() {
            self.over_limit.remove(&vip);
        } else {
            self.over_limit.insert(vip, new.over_limit.clone());
        }
        self.refused.replace(old.refused.iter().cloned(), new.refused.iter().cloned());
        self.unions.replace(old, new);
    }

    /// Updates the fields that belong to no VIP, except for `sources`. Returns whether that can change the VIPs' map
    /// entries.
    pub(crate) fn update_nodes(&mut self, state: &ClusterState, election: &Election, options: DatapathOptions) -> bool {
        let links = state.host.links.values();
        let entry_links: Vec<_> = links.clone().filter(|link| self.unions.entry_links.contains(&link.name)).collect();
        let nodes = nodes::nodes(state, election, &entry_links);
        let concerns_vips = nodes != self.nodes || options.uses_tunnels != self.uses_tunnels;
        self.nodes = nodes;
        self.cluster_uid.clone_from(&state.objects.cluster_uid);
        self.links = links.map(|link| (link.name.clone(), OwnLink::from(link))).collect();
        self.bfd_routers = state.bfd_routers();
        self.silent = options.silent;
        self.reply_by_leader = options.reply_by_leader;
        self.tunnel_port = options.tunnel_port;
        self.uses_tunnels = options.uses_tunnels;
        self.tunnels_all_requests = tunnels::are_needed_for_datagrams(state);
        self.is_outdated = options.is_outdated;
        concerns_vips
    }
}

/// Global datapath settings.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DatapathOptions {
    /// Whether packets that match no Service are dropped silently. See [`Forwarding::silent`].
    pub silent: bool,
    /// Whether replies to tunneled packets are sent through the leader. See [`Forwarding::reply_by_leader`].
    pub reply_by_leader: bool,
    /// The UDP port for tunneled packets. See [`Forwarding::tunnel_port`].
    pub tunnel_port: u16,
    /// Whether packets to nodes on the same L2 segment are tunneled. See [`Forwarding::uses_tunnels`].
    pub uses_tunnels: bool,
    /// See [`Forwarding::is_outdated`].
    pub is_outdated: bool,
}

#[cfg(test)]
pub(crate) mod tests;
