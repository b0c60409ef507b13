//! Predicts what the migration does to each Service.

use std::net::IpAddr;

use announcer_core::{
    ipam::{IpamSettings, preview::Preview},
    state::{
        BgpClusterConfig, BgpPeerConfig, ClusterState, Family, ForwardingMode, NamedService, ObjectName, Resolver,
        Service, ServiceForwarding, admission::Fallback,
    },
};
use serde::Serialize;
use serde_json::Value;

use super::{AddressChange, Migration, Note, limits, name_of, of_kind, served};

/// A Service as it will be after the migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceReport {
    pub service: String,
    pub ips: Vec<IpAddr>,
    /// Whether `ips` includes every IP that the Service has now or, if it is only a manifest, that it requests.
    pub keeps_ips: bool,
    pub forwarding: ForwardingMode,
    /// What happens to the traffic if the Service exceeds a limit, or `None` if it fits or needs no room.
    pub over_limit: Option<Fallback>,
    /// Whether ARP and NDP are certain to be answered for every IP.
    pub l2: bool,
    /// Whether every IP is advertised to a BGP peer.
    pub bgp: bool,
    /// Whether the Service exposes the API server.
    pub api_server: bool,
    /// What will change or break.
    pub changes: Vec<String>,
}

/// Fills in the migration's `services` and `address_changes`. `migrated` is the cluster state after the migration.
pub(super) fn check(migration: &mut Migration, migrated: &ClusterState, settings: &IpamSettings, objects: &[Value]) {
    let preview = Preview::new(migrated, settings);
    let mut exceeded = limits::exceeded(migrated, &preview, objects);
    for (name, over) in exceeded.iter().filter(|(_, over)| over.fallback == Fallback::Closed) {
        migration.blockers.push(Note::new(format!("Service {name}"), over.to_string()));
    }
    for NamedService { name, service } in served(migrated, settings) {
        let mut now: Vec<IpAddr> = service.ingress_ips().collect();
        now.sort_unstable();
        now.dedup();
        let allocation = preview.services.get(name).cloned().unwrap_or_default();
        let ips: Vec<IpAddr> = allocation.addresses.into_iter().collect();
        // A manifest has no status, so its request is the only record of the IP that the Service has in the cluster.
        let is_request_lost = service.uid.is_empty() && now.is_empty() && allocation.unmet.is_some();
        let is_moved = now.iter().any(|ip| !ips.contains(ip));
        let over_limit = exceeded.remove(name);
        let left_to_proxy = over_limit.filter(|over| over.fallback == Fallback::Passthrough);
        let forwarding = ServiceForwarding::of_ports(&Resolver::new(migrated).predicted_modes(service, left_to_proxy));
        let is_passthrough = forwarding.mode == Some(ForwardingMode::Passthrough);
        let all = |holds: fn(&ClusterState, &ObjectName, &Service, IpAddr) -> bool| {
            !ips.is_empty() && ips.iter().all(|ip| holds(migrated, name, service, *ip))
        };
        let mut report = ServiceReport {
            service: name.to_string(),
            keeps_ips: !is_moved && !is_request_lost,
            forwarding: forwarding.mode.unwrap_or_default(),
            over_limit: over_limit.map(|over| over.fallback),
            // Without a policy, that depends on the nodes' subnets, which only the agents know.
            l2: all(is_on_lan) && !(migrated.objects.policies.is_empty() && all(is_advertised)),
            bgp: all(is_advertised),
            api_server: exposes_api_server(name, service, objects),
            changes: allocation.unmet.into_iter().map(|unmet| unmet.message).collect(),
            ips: ips.clone(),
        };
        let is_silent =
            |ip: &&IpAddr| !is_on_lan(migrated, name, service, **ip) && !is_advertised(migrated, name, service, **ip);
        let silent: Vec<&IpAddr> = ips.iter().filter(is_silent).collect();
        report.changes.extend(silent.iter().map(|ip| {
            format!(
                "{ip} will not be announced: no L2AnnouncementPolicy or BGPRouteAdvertisement selects it, so it works \
                 only if another program advertises it or it has a static route"
            )
        }));
        if is_passthrough {
            report.changes.push(format!("passthrough mode: {}", forwarding.reason));
        } else if forwarding.mode.is_some() && !forwarding.reason.is_empty() {
            report.changes.push(forwarding.reason);
        }
        let ignored = service.foreign_settings(name, &migrated.objects.policies);
        report.changes.extend(ignored.iter().filter_map(|finding| finding.ignored(is_passthrough)));
        if migration.edits.iter().any(|edit| edit.service == *name) {
            report.changes.push("keeps its IP only with the patch in the first commit".to_owned());
        }
        if report.api_server {
            // Without a policy, every IP is on the LAN by default, which does not help an IP that needs a route.
            let needs_route = migrated.objects.policies.is_empty() && !migrated.objects.bgp.clusters.is_empty();
            if !silent.is_empty() || needs_route && !report.bgp && !ips.is_empty() {
                let text = "it exposes the API server, and announcer would not announce it. Select it in an \
                     L2AnnouncementPolicy or a BGPRouteAdvertisement, and run migrate again";
                migration.retirement_blockers.push(Note::new(format!("Service {name}"), text));
            }
            let text = "exposes the API server: kubectl may lose its connection for a few seconds. The agents must \
                 not use this IP as their API server address (k8sServiceHost)";
            report.changes.push(text.to_owned());
        }
        if is_request_lost {
            let text = "it would not get the IP that its manifest requests; see its changes. Substitute any variable \
                 first, as with `flux envsubst`, or omit --file to read the cluster";
            migration.blockers.push(Note::new(format!("Service {name}"), text));
        }
        if is_moved {
            let service = name.to_string();
            migration.address_changes.push(AddressChange { service, now, then: ips, reasons: allocation.events });
        }
        migration.services.push(report);
    }
    // A Service with only external IPs has no report.
    for (name, over) in exceeded.iter().filter(|(_, over)| over.fallback == Fallback::Passthrough) {
        migration.notes.push(Note::new(format!("Service {name}"), over.to_string()));
    }
}

pub(super) fn is_on_lan(state: &ClusterState, name: &ObjectName, service: &Service, ip: IpAddr) -> bool {
    let labels = service.selectable_labels(name);
    state.objects.policies.is_empty()
        || state.objects.policies.values().any(|policy| {
            policy.load_balancer_ips && policy.service_selector.matches(&labels) && policy.pools.contains(state, ip)
        })
}

fn is_advertised(state: &ClusterState, name: &ObjectName, service: &Service, ip: IpAddr) -> bool {
    let (labels, default) = (service.selectable_labels(name), BgpPeerConfig::default());
    let clusters = state.objects.bgp.clusters.values().filter(|cluster| {
        state.objects.nodes.is_empty()
            || state.objects.nodes.values().any(|node| cluster.node_selector.matches(&node.labels))
    });
    let configs = clusters.flat_map(|cluster| peer_configs(state, cluster, &default));
    let selectors = configs.filter_map(|config| config.families.get(&Family::of(ip))?.as_ref());
    let mut entries = selectors
        .flat_map(|selector| {
            state.objects.bgp.advertisements.values().filter(|object| selector.matches(&object.labels))
        })
        .flat_map(|object| &object.services);
    entries.any(|entry| {
        entry.load_balancer_ips
            && entry.selector.as_ref().is_some_and(|selector| selector.matches(&labels))
            && entry.pools.contains(state, ip)
    })
}

/// Returns the settings of each peer of `cluster`. A peer without a `peerConfigRef` has the `default` ones.
pub(super) fn peer_configs<'s>(
    state: &'s ClusterState,
    cluster: &'s BgpClusterConfig,
    default: &'s BgpPeerConfig,
) -> impl Iterator<Item = &'s BgpPeerConfig> {
    cluster.peers.iter().filter_map(move |peer| match &peer.config {
        Some(config) => state.objects.bgp.peers.get(config),
        None => Some(default),
    })
}

/// Whether the Service selects the API server's pods, or has a port with the API server's usual number.
fn exposes_api_server(name: &ObjectName, service: &Service, objects: &[Value]) -> bool {
    const PORT: u16 = 6443;
    let is_named =
        |object: &&Value| name_of(object) == name.name && object["metadata"]["namespace"] == name.namespace.as_str();
    let selector = of_kind(objects, "Service").find(is_named).and_then(|object| object["spec"]["selector"].as_object());
    service.ports.iter().any(|port| port.port == PORT)
        || selector.is_some_and(|selector| selector.values().any(|value| value == "kube-apiserver"))
}
