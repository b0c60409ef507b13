//! Reports which nodes advertise a VIP, for health, `status` and `explain`.
//!
//! The report differs from the nodes' plans in one intended way: a node plans routes for a session that is down or
//! lacks the address family, but is not reported as an advertiser.

use std::{
    cell::OnceCell,
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use super::{HOST_LINK, advertisers::Advertisers, host_link_clusters, routes::host_link_config, served::ServedAddress};
use crate::{
    election::{
        ElectionSettings, Verdicts,
        announceable::{AnnounceableCheck, ProbeVerdict},
        exposure::exposed_nodes,
    },
    forwarding::FrontendResolver,
    state::{
        AdvertisedServices, BgpPeerConfig, ClusterState, Family, Moment, NodeReport, ObjectName, ReportedSession,
        Resolver,
        bgp_selection::{active_clusters, entries},
    },
};

/// Whether a VIP is advertised over BGP.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteStatus {
    /// No BGPRouteAdvertisement selects the VIP, or it belongs to another host.
    Unwanted,
    /// These nodes advertise the VIP. Empty if the route is withdrawn although BGP works, for example because the
    /// Service has no endpoints.
    AdvertisedBy(BTreeSet<String>),
    /// No node that could advertise the VIP has a usable session. The message gives the cause and the remedy.
    Failing(String),
}

/// A BGP session, or the hosts' routing daemons, on the nodes that report it.
#[derive(Debug)]
struct SharedSession<'s> {
    name: String,
    config: BgpPeerConfig,
    /// Nodes and their advertisers. Only routing daemons can have several groups.
    groups: Vec<(Vec<(&'s str, &'s NodeReport)>, Advertisers<'s>)>,
}

/// The BGPRouteAdvertisement entries that select a VIP, each with the Service that it selects.
type Entries<'s> = Vec<(&'s AdvertisedServices, &'s ObjectName)>;

/// Reports the BGP status of VIPs. Creating it visits every node, so use one for many VIPs.
#[derive(Debug)]
pub struct RouteCheck<'s> {
    state: &'s ClusterState,
    now: Moment,
    sessions: Vec<SharedSession<'s>>,
    frontends: OnceCell<FrontendResolver>,
    announceable: OnceCell<AnnounceableCheck<'s>>,
}

impl<'s> RouteCheck<'s> {
    #[must_use]
    pub fn new(state: &'s ClusterState, now: Moment) -> Self {
        let default = BgpPeerConfig::default();
        let (verdicts, mut sessions) = (Arc::new(Verdicts::of(state, &ElectionSettings::default(), now)), Vec::new());
        for (object, cluster) in active_clusters(state) {
            if cluster.addresses_on_link {
                sessions.push(host_link_session(state, &verdicts, object, now));
            }
            for peer in &cluster.peers {
                let Ok(config) = state.objects.bgp_peer_config(object, peer, &default) else { continue };
                let name = format!("{object}/{}", peer.name);
                let nodes = current_reports(state, now).filter(|(_, report)| report.bgp_sessions.contains_key(&name));
                let groups = vec![(nodes.collect(), Advertisers::of_session(state, &verdicts, cluster, &name))];
                sessions.push(SharedSession { name, config: config.clone(), groups });
            }
        }
        Self { state, now, sessions, frontends: OnceCell::new(), announceable: OnceCell::new() }
    }

    /// Returns the nodes that advertise `vip`.
    #[must_use]
    pub fn advertisers(&self, vip: IpAddr) -> BTreeSet<String> {
        match self.state.objects.served_vip_lease(vip).map(|lease| self.status(vip, &lease.services)) {
            Some(RouteStatus::AdvertisedBy(nodes)) => nodes,
            _ => BTreeSet::new(),
        }
    }

    /// Returns the status of `vip`. `services` are the Services that share it.
    #[must_use]
    pub fn status(&self, vip: IpAddr, services: &BTreeSet<ObjectName>) -> RouteStatus {
        let sessions = self.sessions_for(vip, services);
        if sessions.is_empty() {
            return RouteStatus::Unwanted;
        }
        let (state, resolver) = (self.state, Resolver::new(self.state));
        let served = self.served(vip);
        let (mut connected, mut selected, mut error) = (Vec::new(), BTreeSet::new(), None);
        let (mut routable, mut has_capable_node) = (BTreeSet::new(), false);
        for (session, entries) in sessions {
            for (nodes, advertisers) in &session.groups {
                let up = connected_nodes(&session.name, nodes, Family::of(vip), &mut error);
                for (entry, service) in &entries {
                    let mut offered = served.iter().filter(|address| address.is_offered_to(&session.config));
                    let Some(address) = offered.find(|address| address.name == **service) else { continue };
                    selected.extend(advertisers.select(up.iter().copied(), address, entry));
                    has_capable_node |= up.iter().any(|node| address.has_required_endpoints(node, entry));
                    routable.insert(*service);
                }
                connected.extend(up);
            }
        }
        if connected.is_empty() {
            return RouteStatus::Failing(error.unwrap_or_else(|| {
                "no node has an Established BGP session yet; if this persists, run `kubectl announcer status`"
                    .to_owned()
            }));
        }
        let exposed = state.objects.served_vip_lease(vip).and_then(|lease| exposed_nodes(resolver, lease));
        if exposed.is_some_and(|exposed| !connected.iter().any(|node| exposed.contains(node))) {
            return RouteStatus::Failing(
                "the Service's service.cilium.io/node or node-selector annotation selects no node with an Established \
                 BGP session; change the annotation or the nodes' labels"
                    .to_owned(),
            );
        }
        if !has_capable_node && self.has_only_reporting_endpoints(vip, routable) {
            return RouteStatus::Failing(
                "only nodes with a ready endpoint can advertise the IP, and none of them has an Established BGP \
                 session; select those nodes in the BGPClusterConfig, or move the pods"
                    .to_owned(),
            );
        }
        RouteStatus::AdvertisedBy(selected.into_iter().map(str::to_owned).collect())
    }

    /// Returns the Services for which the nodes plan a route to `vip`.
    fn served(&self, vip: IpAddr) -> Vec<ServedAddress> {
        let Some(lease) = self.state.objects.served_vip_lease(vip) else { return Vec::new() };
        let resolver = Resolver::new(self.state);
        let on_vip = resolver.services_on(vip, lease);
        let frontends = self.frontends.get_or_init(|| FrontendResolver::new(self.state));
        let mut served = ServedAddress::all(&on_vip, &frontends.resolve(&on_vip));
        let new_check = || AnnounceableCheck::new(resolver, self.now, &ElectionSettings::default());
        served.retain(|address| {
            address.is_published
                || self.announceable.get_or_init(new_check).probe_verdict(&address.name, vip, true)
                    == ProbeVerdict::Free
        });
        served
    }

    /// Returns the names of the sessions over which `vip` is to be advertised.
    pub(crate) fn session_names(&self, vip: IpAddr, services: &BTreeSet<ObjectName>) -> Vec<&str> {
        self.sessions_for(vip, services).into_iter().map(|(session, _)| session.name.as_str()).collect()
    }

    fn sessions_for(&self, vip: IpAddr, services: &BTreeSet<ObjectName>) -> Vec<(&SharedSession<'s>, Entries<'s>)> {
        if self.state.is_taken(vip) {
            return Vec::new();
        }
        let services: Vec<_> = services.iter().filter_map(|name| self.state.objects.named_service(name)).collect();
        let all = self.sessions.iter().map(|session| (session, entries(self.state, &session.config, vip, &services)));
        all.filter(|(_, entries)| !entries.is_empty()).collect()
    }

    /// Whether `services` have endpoints for `vip`, and all of them are on nodes whose sessions are known. While an
    /// agent restarts, the router may retain its routes.
    fn has_only_reporting_endpoints(&self, vip: IpAddr, services: BTreeSet<&ObjectName>) -> bool {
        let nodes = backend_nodes(self.state, vip, services);
        let staying = staying_reports(self.state, self.now);
        !nodes.is_empty() && nodes.is_subset(&staying.map(|(node, _)| Some(node)).collect())
    }
}

fn host_link_session<'s>(
    state: &'s ClusterState,
    verdicts: &Arc<Verdicts>,
    object: &str,
    now: Moment,
) -> SharedSession<'s> {
    let name = format!("{object}/{HOST_LINK}");
    let mut by_clusters = BTreeMap::<_, Vec<_>>::new();
    for (node, report) in current_reports(state, now).filter(|(_, report)| report.bgp_sessions.contains_key(&name)) {
        by_clusters.entry(host_link_clusters(state, node)).or_default().push((node, report));
    }
    let groups =
        by_clusters.into_iter().map(|(clusters, nodes)| (nodes, Advertisers::of_host_link(state, verdicts, &clusters)));
    SharedSession { name, config: host_link_config(), groups: groups.collect() }
}

/// Returns those of `nodes` on which `session` carries routes of `family`. Describes the first failure in `error`,
/// unless that is already set.
fn connected_nodes<'s>(
    session: &str,
    nodes: &[(&'s str, &NodeReport)],
    family: Family,
    error: &mut Option<String>,
) -> Vec<&'s str> {
    let mut connected = Vec::new();
    for (node, report) in nodes {
        if let Some(ReportedSession::Down(cause)) = report.bgp_sessions.get(session) {
            error.get_or_insert_with(|| format!("BGP session {session} on node {node} is not Established: {cause}"));
        } else if report.bgp_missing_families.get(session) == Some(&family) {
            error.get_or_insert_with(|| missing_family(session, family));
        } else {
            connected.push(*node);
        }
    }
    connected
}

/// Returns the nodes whose endpoints get the new flows of `services` on `vip`. `None` stands for endpoints outside the
/// cluster.
pub(crate) fn backend_nodes<'s, 'n>(
    state: &'s ClusterState,
    vip: IpAddr,
    services: impl IntoIterator<Item = &'n ObjectName>,
) -> BTreeSet<Option<&'s str>> {
    let mut nodes = BTreeSet::new();
    for (name, service) in services.into_iter().filter_map(|name| state.objects.services.get_key_value(name)) {
        nodes.extend(Resolver::new(state).resolve(name, service, Some(vip)).accepting().map(|endpoint| endpoint.node));
    }
    nodes
}

/// Returns the error message for a BGP session that cannot carry routes of the given address family.
#[must_use]
pub fn missing_family(session: &str, family: Family) -> String {
    format!(
        "BGP session {session} carries no {family} routes; activate {family} for this neighbor on the router and \
         assign an {family} address to each node, or remove {family} from `families` in the BGPPeerConfig"
    )
}

/// Returns the reports of nodes whose agent is running or restarting. Other nodes are skipped, because their reported
/// session states are stale.
fn current_reports(state: &ClusterState, now: Moment) -> impl Iterator<Item = (&str, &NodeReport)> {
    state.membership.reports().filter(move |(node, _)| {
        state.membership.is_alive(node, now) && !state.membership.agent_state(node).is_absent()
    })
}

/// Returns the [`current_reports`] of the nodes that are not shutting down, and whose sessions should therefore be up.
pub(crate) fn staying_reports(state: &ClusterState, now: Moment) -> impl Iterator<Item = (&str, &NodeReport)> {
    current_reports(state, now).filter(|(_, report)| !report.leaving)
}
