//! Builds [`ClusterState`]s for tests.

use std::net::IpAddr;

use ipnet::IpNet;

use super::{IpamPlan, IpamSettings, Users, Write, plan};
use crate::{
    names,
    state::{BgpKind, Block, Classless, ClusterState, Ingress, Node, ObjectName, Pool, Selector, Service, VipLease},
};

pub(crate) const SETTINGS: IpamSettings =
    IpamSettings { classless: Classless::Auto, classes: Vec::new(), conflict_detection: false, unix_time: 0 };

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn name(text: &str) -> ObjectName {
    ObjectName { namespace: "shop".into(), name: text.into() }
}

/// A pool with blocks like `10.0.0.0/24` or `10.0.0.1-10.0.0.9`.
pub(crate) fn pool(blocks: &[&str]) -> Pool {
    let blocks = blocks.iter().map(|text| match text.split_once('-') {
        Some((first, last)) => Block { first: ip(first), last: ip(last), cidr: None },
        None => {
            let net: IpNet = text.parse().unwrap();
            Block { first: net.network(), last: net.broadcast(), cidr: Some(net) }
        }
    });
    Pool {
        uid: "pool".into(),
        generation: 1,
        blocks: blocks.collect(),
        allow_first_last: true,
        auto_assign: true,
        priority: 100,
        max_addresses: 32,
        ..Pool::default()
    }
}

pub(crate) fn state<'a>(pools: impl IntoIterator<Item = (&'a str, Pool)>) -> ClusterState {
    let mut state = ClusterState::new("n1");
    state.objects.pools = pools.into_iter().map(|(name, pool)| (name.to_owned(), pool)).collect();
    state.objects.nodes.insert("n1".into(), Node { addresses: vec![ip("192.0.2.1")], ready: true, ..Node::default() });
    state
}

/// Returns a LoadBalancer Service with announcer's `loadBalancerClass`.
pub(crate) fn service() -> Service {
    Service { uid: "uid".into(), load_balancer: true, class: Some(names::CLASS.into()), ..Service::default() }
}

pub(crate) fn asking(ips: &str) -> Service {
    let mut service = service();
    service.annotations.insert(names::IPS_ANNOTATION.into(), ips.into());
    service
}

/// Puts addresses into the Service's status.
pub(crate) fn having(mut service: Service, ips: &[&str]) -> Service {
    service.ingress = ips.iter().map(|text| Ingress { ip: ip(text), ip_mode: Some("VIP".into()) }).collect();
    service
}

pub(super) fn lease(services: &[&str]) -> VipLease {
    VipLease {
        services: services.iter().map(|text| name(text)).collect(),
        resource_version: "1".into(),
        ..VipLease::default()
    }
}

pub(super) fn selecting(key: &str, value: &str) -> Selector {
    Selector { match_labels: [(key.to_owned(), value.to_owned())].into(), expressions: vec![] }
}

/// Applies a write to `state` as the API server would.
///
/// # Errors
/// Fails if the object to modify is missing or has a different resource version, or if the object to create already
/// exists.
pub(super) fn write(state: &mut ClusterState, write: &Write, version: &mut u64) -> Result<(), String> {
    *version += 1;
    match write {
        Write::CreateLease { address, users: Users { services, sharing_terms, dhcp } } => {
            if state.objects.vip_leases.contains_key(address) || state.objects.freed_addresses.contains_key(address) {
                return Err(format!("the Lease for {address} already exists"));
            }
            let lease = VipLease {
                services: services.clone(),
                sharing_terms: sharing_terms.clone(),
                dhcp: dhcp.clone(),
                resource_version: version.to_string(),
                ..VipLease::default()
            };
            state.objects.vip_leases.insert(*address, lease);
        }
        Write::UpdateLease { address, users, resource_version, .. } => {
            if let Some(freed) = state.objects.freed_addresses.remove(address) {
                state.objects.vip_leases.insert(*address, VipLease { released_at: None, conflict: None, ..freed });
            }
            let lease =
                state.objects.vip_leases.get_mut(address).filter(|lease| lease.resource_version == *resource_version);
            let lease = lease.ok_or_else(|| format!("the Lease of {address} has changed"))?;
            (lease.services, lease.sharing_terms) = (users.services.clone(), users.sharing_terms.clone());
            lease.dhcp = users.dhcp.clone();
            lease.resource_version = version.to_string();
        }
        Write::ReleaseLease { address, released_at, resource_version } => {
            let lease =
                state.objects.vip_leases.remove(address).filter(|lease| lease.resource_version == *resource_version);
            let lease = lease.ok_or_else(|| format!("the Lease of {address} has changed"))?;
            let (released_at, resource_version) = (Some(*released_at), version.to_string());
            state
                .objects
                .freed_addresses
                .insert(*address, VipLease { released_at, resource_version, ..(*lease).clone() });
        }
        Write::DeleteLease { address, resource_version } => {
            let lease = state.objects.vip_leases.get(address).or(state.objects.freed_addresses.get(address));
            if lease.map(|lease| &lease.resource_version) != Some(resource_version) {
                return Err(format!("the Lease of {address} has changed"));
            }
            state.objects.vip_leases.remove(address);
            state.objects.freed_addresses.remove(address);
        }
        Write::SetService { service, uid, status, .. } => {
            let object = state.objects.services.get_mut(service).filter(|object| object.uid == *uid).ok_or("gone")?;
            let ip_mode = || Some(status.ip_mode.name().to_owned());
            object.ingress = status.addresses.iter().map(|ip| Ingress { ip: *ip, ip_mode: ip_mode() }).collect();
            object.conditions.retain(|condition| !condition.kind.starts_with(names::GROUP));
            object.conditions.push(status.condition.clone());
            object.conditions.extend(status.conflict.clone());
            object.conditions.extend(status.announced.clone());
            object.conditions.extend(status.ignored.clone());
            object.conditions.extend(status.unreachable.clone());
        }
        Write::ClearService { service, uid, addresses, .. } => {
            let object = state.objects.services.get_mut(service).filter(|object| object.uid == *uid).ok_or("gone")?;
            object.conditions.retain(|condition| !condition.kind.starts_with(names::GROUP));
            if *addresses {
                object.ingress.clear();
            }
        }
        Write::Unmark { service, uid, annotations, conditions } => {
            let object = state.objects.services.get_mut(service).filter(|object| object.uid == *uid).ok_or("gone")?;
            object.annotations.retain(|key, _| !annotations.contains(&key.as_str()));
            object.conditions.retain(|condition| !conditions.contains(&condition.kind.as_str()));
            object.has_cleanup_finalizer = false;
        }
        Write::SetPool { name, status, .. } => {
            let pool = state.objects.pools.get_mut(name).ok_or("gone")?;
            pool.counts = Some(status.counts);
            pool.conditions = status.conditions.clone();
        }
        Write::SetPolicy { name, status, .. } => {
            let policy = state.objects.policies.get_mut(name).ok_or("gone")?;
            policy.counts = Some([status.services, status.nodes]);
            policy.conditions = status.conditions.clone();
        }
        Write::SetBgpStatus { kind, name, status, .. } => {
            let bgp = &mut state.objects.bgp;
            let shown = match kind {
                BgpKind::ClusterConfig => bgp.clusters.get_mut(name).map(|object| &mut object.shown),
                BgpKind::PeerConfig => bgp.peers.get_mut(name).map(|object| &mut object.shown),
                BgpKind::RouteAdvertisement => bgp.advertisements.get_mut(name).map(|object| &mut object.shown),
            };
            let shown = shown.ok_or("gone")?;
            (shown.sessions, shown.conditions) = (status.sessions, status.conditions.clone());
        }
    }
    Ok(())
}

/// Returns the API writes of the allocator's plan in execution order.
pub(super) fn writes(plan: &IpamPlan) -> Vec<Write> {
    let steps = [&plan.releases, &plan.grants, &plan.statuses];
    steps.into_iter().flatten().flat_map(|step| step.writes.iter().cloned()).collect()
}

/// Applies these writes, and panics if one fails.
pub(crate) fn run<'a>(state: &mut ClusterState, list: impl IntoIterator<Item = &'a Write>) {
    let mut version = state
        .objects
        .vip_leases
        .values()
        .chain(state.objects.freed_addresses.values())
        .filter_map(|lease| lease.resource_version.parse().ok())
        .max()
        .unwrap_or(0);
    for one in list {
        write(state, one, &mut version).unwrap_or_else(|error| panic!("{error}: {one:?}"));
    }
}

/// Runs the allocator and applies its API writes until the state converges. Returns the plan of each run.
pub(super) fn plans(state: &mut ClusterState, settings: &IpamSettings) -> Vec<IpamPlan> {
    let mut plans = Vec::new();
    loop {
        let next = plan(state, settings);
        if next.is_done() {
            return plans;
        }
        run(state, &writes(&next));
        plans.push(next);
        // Each Service in turn may need a plan to announce a migration, one to release and one to assign.
        assert!(plans.len() <= 5 * state.objects.services.len() + 5, "planning does not converge: {:#?}", plans.last());
    }
}

/// Runs the allocator until the state converges, and returns all plans merged into one.
pub(crate) fn settle(state: &mut ClusterState) -> IpamPlan {
    plans(state, &SETTINGS).into_iter().fold(IpamPlan::default(), |mut all, next| {
        all.releases.extend(next.releases);
        all.grants.extend(next.grants);
        all.statuses.extend(next.statuses);
        all.allocations = next.allocations;
        all
    })
}

/// The addresses in the Service's status.
pub(crate) fn shown(state: &ClusterState, service: &str) -> Vec<String> {
    state.objects.services[&name(service)].ingress.iter().map(|ingress| ingress.ip.to_string()).collect()
}

/// Returns the reason and message of the Service's `IPAMRequestSatisfied` condition.
pub(crate) fn condition(state: &ClusterState, service: &str) -> (String, String) {
    let conditions = &state.objects.services[&name(service)].conditions;
    let ours = conditions.iter().find(|condition| condition.kind == names::CONDITION_IPAM);
    ours.map(|condition| (condition.reason.clone(), condition.message.clone())).unwrap_or_default()
}
