//! Which Service has which address. This module keeps the present assignments; [`super::allocate`] makes new ones.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt,
    net::IpAddr,
};

use super::{
    freed::FreedAddresses,
    ownership::{NamedService, ServiceOwnership},
    plan::{IpMode, Users},
    pools::Pools,
    refusal::Refusal,
    request::{self, Request},
    reserved::ReservedAddresses,
    sharing::{MAX_SERVICES, Sharing, SharingConflict, sharing_conflict},
};
use crate::{
    dhcp::DhcpWish,
    state::{ClusterState, Family, Mac, ObjectName, Protocol, overwrites::is_foreign},
};

/// So many addresses are passed over, as other hosts have them, before Services wait for theirs.
const MAX_PASSED_ON: usize = 8;

/// A Service that announcer serves, with its addresses.
#[derive(Debug)]
pub(super) struct ServiceClaim<'w> {
    pub(super) named: NamedService<'w>,
    pub(super) request: Request,
    /// None: the Service does not share addresses.
    pub(super) sharing: Option<Sharing>,
    /// See [`Sharing::terms`].
    sharing_terms: Option<String>,
    /// The labels that pools select by; None if no pool has a selector.
    labels: Option<BTreeMap<String, String>>,
    /// Addresses that the Service keeps, in the order of its status, then new ones.
    pub(super) addresses: Vec<IpAddr>,
    /// Addresses that somebody else has written over those whose Leases name the Service.
    overwriting: Vec<IpAddr>,
    /// For the Service's status.
    pub(super) ip_mode: IpMode,
    /// Why the Service does not get all that it asks for.
    pub(super) refusals: Vec<Refusal>,
}

/// The addresses of all Services that announcer serves. Methods take a Service's index in `claims`.
#[derive(Debug)]
pub(super) struct Assignments<'p, 'w> {
    /// The oldest Service first.
    pub(super) claims: Vec<ServiceClaim<'w>>,
    claim_index: HashMap<&'w ObjectName, usize>,
    /// The claims that have an address, in the order in which they got it.
    pub(super) users: HashMap<IpAddr, Vec<usize>>,
    /// By sharing key.
    pub(super) shared: HashMap<String, SharedAddresses>,
    pub(super) freed: FreedAddresses<'w>,
    /// Addresses that another host turned out to have before any node announced them, and for which Services did not ask.
    /// These Services get others if there are any.
    pub(super) contested: BTreeMap<IpAddr, usize>,
    /// What to ask DHCP servers for, by the clients' hardware addresses.
    pub(super) dhcp_wishes: BTreeMap<Mac, DhcpWish>,
    /// Assigned externalIPs.
    pub(super) external_ips: BTreeMap<IpAddr, &'w ObjectName>,
    /// IPs in the status of Services that announcer does not serve. They are never assigned, but a Service whose status
    /// already lists one keeps it.
    pub(super) foreign_ips: HashMap<IpAddr, &'w ObjectName>,
    pub(super) pools: &'p Pools<'w>,
    pub(super) reserved: &'p ReservedAddresses<'w>,
    /// By pool and family: where the search for a free address goes on. No lower address is free.
    pub(super) cursors: Vec<BTreeMap<Family, Option<u128>>>,
}

/// The addresses of the Services with one sharing key.
#[derive(Debug, Default)]
pub(super) struct SharedAddresses {
    pub(super) addresses: BTreeSet<IpAddr>,
    /// At how many of the addresses a port is in use.
    port_usage: HashMap<(Protocol, u16), usize>,
}

impl SharedAddresses {
    /// Whether a port of `sharing` is in use at every address.
    pub(super) fn is_full_for(&self, sharing: &Sharing) -> bool {
        sharing.ports.iter().any(|port| self.port_usage.get(port) == Some(&self.addresses.len()))
    }
}

/// Why a Service loses an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ReleaseReason {
    /// A node, gateway or the API server has it. The text says which.
    Reserved(String),
    /// No pool holds it.
    NoPool,
    /// The LAN's router has given up its prefix.
    NoPrefix,
    /// Its DHCP lease is over.
    DhcpLeaseOver,
    /// None of the pools that the Service names exists.
    NoNamedPool,
    /// No pool that holds it selects the Service. Names one of them.
    NotSelected(String),
    /// The Service asks for another address or pool.
    NotRequested,
    /// The Service does not use this address family.
    Family,
    /// Another Service keeps it, and the two cannot share.
    Taken,
    /// Somebody else has written it over the Service's own address.
    Overwritten,
}

impl ReleaseReason {
    /// Whether a change of the pools is the cause.
    pub(super) fn is_by_pools(&self) -> bool {
        matches!(self, Self::NoPool | Self::NoNamedPool | Self::NotSelected(_))
    }
}

impl fmt::Display for ReleaseReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Reserved(holder) => write!(f, "it is {holder}"),
            Self::Overwritten => f.write_str("somebody else has written it into the status"),
            Self::NoPool => f.write_str("no pool holds it any more"),
            Self::DhcpLeaseOver => f.write_str("its DHCP lease is over, and the server has not renewed it"),
            Self::NoPrefix => f.write_str("its prefix is not valid on the LAN any more"),
            Self::NoNamedPool => f.write_str("the pool that this Service names does not exist"),
            Self::NotSelected(pool) => {
                write!(f, "pool {pool}, which holds it, does not select this Service any more")
            }
            Self::NotRequested => f.write_str("this Service asks for another address or pool"),
            Self::Family => f.write_str("this Service does not use its address family"),
            Self::Taken => f.write_str("another Service has it"),
        }
    }
}

impl<'p, 'w> Assignments<'p, 'w> {
    pub(super) fn new(
        state: &'w ClusterState,
        ownership: &ServiceOwnership<'w>,
        pools: &'p Pools<'w>,
        reserved: &'p ReservedAddresses<'w>,
    ) -> Self {
        let claim = |(name, service): &NamedService<'w>| {
            let sharing = Sharing::of(service);
            ServiceClaim {
                named: (name, service),
                request: Request::of(service).resolved(pools, service),
                sharing_terms: sharing.as_ref().map(Sharing::terms),
                sharing,
                labels: pools.selective.then(|| service.selectable_labels(name)),
                addresses: Vec::new(),
                overwriting: Vec::new(),
                ip_mode: IpMode::default(),
                refusals: Vec::new(),
            }
        };
        Self {
            claims: ownership.ours.iter().map(claim).collect(),
            claim_index: ownership.ours.iter().enumerate().map(|(i, named)| (named.0, i)).collect(),
            users: HashMap::new(),
            shared: HashMap::new(),
            freed: FreedAddresses::default(),
            contested: BTreeMap::new(),
            dhcp_wishes: BTreeMap::new(),
            external_ips: BTreeMap::new(),
            foreign_ips: ownership.foreign_ips(state, pools),
            pools,
            reserved,
            cursors: vec![BTreeMap::new(); pools.list.len()],
        }
    }

    /// Lets Services keep the addresses that they have, or had before they were deleted, where they may. `now`: Unix
    /// seconds.
    pub(super) fn retain_current(&mut self, state: &'w ClusterState, ownership: &ServiceOwnership<'w>, now: i64) {
        self.freed = FreedAddresses::new(state, now);
        // Highest precedence first: addresses in the Service's status and in its Lease, with the same sharing terms as
        // in the Lease; with other terms; in the status only; in the Lease only, left by a crash before the status was
        // written.
        let (mut unchanged, mut changed, mut status_only, mut lease_only) = (vec![], vec![], vec![], vec![]);
        for (i, claim) in self.claims.iter_mut().enumerate() {
            let (name, service) = claim.named;
            let leased = ownership.leased_addresses(name);
            let is_own = |ip: &IpAddr| leased.is_empty() || leased.contains(ip) || claim.request.addresses.contains(ip);
            claim.overwriting =
                status_addresses(claim.named).filter(|ip| !is_own(ip) && is_foreign(service, *ip)).collect();
            for ip in status_addresses(claim.named) {
                let terms = state
                    .vip_leases
                    .get(&ip)
                    .filter(|_| leased.contains(&ip))
                    .map(|lease| lease.sharing_terms.get(name));
                match terms {
                    Some(terms) if terms == claim.sharing_terms.as_ref() => unchanged.push((i, ip)),
                    Some(_) => changed.push((i, ip)),
                    None => status_only.push((i, ip)),
                }
            }
            lease_only.extend(leased.iter().filter(|ip| !has_in_status(claim.named, **ip)).map(|ip| (i, *ip)));
            lease_only.extend(self.freed.of(name).map(|ip| (i, ip)));
        }
        unchanged.into_iter().chain(changed).for_each(|(i, ip)| self.retain(i, ip));
        // If the Lease names another Service that needs the address, that one gets it. A Service that keeps an address
        // may need no other any more, so repeat until nothing changes.
        loop {
            let (needed, free): (Vec<_>, Vec<_>) =
                status_only.iter().copied().partition(|(_, ip)| self.is_needed(*ip, state));
            free.iter().for_each(|(i, ip)| self.retain(*i, *ip));
            status_only = needed;
            if free.is_empty() || status_only.is_empty() {
                break;
            }
        }
        // A router that answers for every address must not send Services through the whole pool.
        let may_pass_on = self.freed.contested() < MAX_PASSED_ON;
        for (i, ip) in lease_only.into_iter().chain(status_only) {
            let is_wished_for = self.claims[i].request.addresses.contains(&ip);
            if self.claims[i].needs(ip) && is_contested(state, ip) && !is_wished_for && may_pass_on {
                self.contested.insert(ip, i);
            } else if self.claims[i].needs(ip) {
                self.retain(i, ip);
            }
        }
        for (ip, lease) in &state.vip_leases {
            let is_gone = |name: &ObjectName| !self.claim_index.contains_key(name);
            if !self.users.contains_key(ip) && !lease.services.is_empty() && lease.services.iter().all(is_gone) {
                self.freed.insert(*ip, lease);
            }
        }
    }

    /// Whether the Lease of `ip` names a Service that needs the address and does not show it yet.
    fn is_needed(&self, ip: IpAddr, state: &ClusterState) -> bool {
        let names = state.vip_leases.get(&ip).into_iter().flat_map(|lease| &lease.services);
        let mut indices = names.filter_map(|name| self.claim_index.get(name).copied());
        indices.any(|i| {
            let claim = &self.claims[i];
            !has_in_status(claim.named, ip) && claim.needs(ip) && self.may_keep(i, ip)
        })
    }

    pub(super) fn may_keep(&self, index: usize, ip: IpAddr) -> bool {
        self.release_reason(index, ip).is_none() && self.conflicting_service(index, ip).is_none()
    }

    fn retain(&mut self, index: usize, ip: IpAddr) {
        if self.may_keep(index, ip) {
            self.assign(index, ip);
        }
    }

    /// Why the Service may not keep `ip`, other Services aside; None: it may.
    pub(super) fn release_reason(&self, index: usize, ip: IpAddr) -> Option<ReleaseReason> {
        let ServiceClaim { named: (_, service), request, .. } = &self.claims[index];
        // A Service that is being deleted keeps the addresses in its status until it is gone, and gets no others.
        if service.deleting {
            return (!has_in_status(self.claims[index].named, ip)).then_some(ReleaseReason::NotRequested);
        }
        if self.claims[index].overwriting.contains(&ip) {
            return Some(ReleaseReason::Overwritten);
        }
        if !request::families(service).contains(&Family::of(ip)) {
            return Some(ReleaseReason::Family);
        }
        if let Some(holder) = self.reserved.revoked_by(ip) {
            return Some(ReleaseReason::Reserved(holder.to_owned()));
        }
        // An unreadable request releases nothing.
        let none = Request::default();
        let request = if request.errors.is_empty() { request } else { &none };
        if !request.addresses.is_empty() && !request.addresses.contains(&ip) {
            return Some(ReleaseReason::NotRequested);
        }
        let (is_any, named_pools) = (request.pools.is_empty(), self.pools.named(&request.pools));
        let holding = self.pools.holding(ip);
        // A pool with unreadable parts may hold the address, so it releases nothing.
        let is_unreadable = |i: &usize| self.pools.list[*i].may_hold(ip);
        let may_hold = if is_any {
            self.pools.list.iter().any(|view| view.may_hold(ip))
        } else {
            named_pools.iter().any(is_unreadable)
        };
        if holding.is_empty() && self.pools.dhcp.is_over(ip) {
            return Some(ReleaseReason::DhcpLeaseOver);
        }
        let Some(first) = holding.first() else {
            // Without any pool, they are yet to come back, or to come.
            let reason = if self.pools.has_lost_prefix(ip) { ReleaseReason::NoPrefix } else { ReleaseReason::NoPool };
            return (!may_hold && !self.pools.list.is_empty()).then_some(reason);
        };
        if !holding.iter().any(|i| is_unreadable(i) || self.selects(*i, index)) {
            return Some(ReleaseReason::NotSelected(self.pools.list[*first].name.to_owned()));
        }
        let is_in_named_pool = is_any || may_hold || named_pools.iter().any(|i| holding.contains(i));
        let reason = if named_pools.is_empty() { ReleaseReason::NoNamedPool } else { ReleaseReason::NotRequested };
        (!is_in_named_pool).then_some(reason)
    }

    /// A Service that has `ip` and cannot share it with this one, and why.
    pub(super) fn conflicting_service(&self, index: usize, ip: IpAddr) -> Option<(&'w ObjectName, SharingConflict)> {
        if let Some(name) = self.external_ips.get(&ip) {
            return Some((name, SharingConflict::NotShared));
        }
        if let Some(name) = self.foreign_ips.get(&ip).filter(|_| !has_in_status(self.claims[index].named, ip)) {
            return Some((name, SharingConflict::NotServed));
        }
        let (own, users) = (&self.claims[index], self.users.get(&ip)?);
        let conflict_with = |user: &usize| {
            let other = &self.claims[*user];
            let conflict =
                sharing_conflict((own.named.0, own.sharing.as_ref()), (other.named.0, other.sharing.as_ref()))?;
            Some((other.named.0, conflict))
        };
        let is_full = users.len() >= MAX_SERVICES;
        users.iter().find_map(conflict_with).or_else(|| {
            let first = users.first().filter(|_| is_full)?;
            Some((self.claims[*first].named.0, SharingConflict::TooMany))
        })
    }

    /// How many addresses of each family a pool that holds `ip` gives to one Service.
    pub(super) fn max_addresses(&self, ip: IpAddr) -> usize {
        self.pools.holding(ip).iter().map(|i| self.pools.list[*i].pool.max_addresses).max().unwrap_or_default()
    }

    /// How many addresses of the family of `ip` the Service has besides it, externalIPs included. Those with the same suffix
    /// under several advertised prefixes are one.
    pub(super) fn count_like(&self, service: &ObjectName, ip: IpAddr) -> usize {
        let own = self.claim_of(service).map(|claim| claim.addresses.as_slice()).unwrap_or_default();
        let external = self.external_ips.iter().filter(|(_, name)| *name == &service).map(|(ip, _)| ip);
        let like = own.iter().chain(external).filter(|other| Family::of(**other) == Family::of(ip));
        let others: BTreeSet<IpAddr> = like.map(|other| self.pools.identity(*other)).collect();
        others.iter().filter(|other| **other != self.pools.identity(ip)).count()
    }

    /// Whether `ip` is assigned to a Service.
    pub(super) fn is_used(&self, ip: IpAddr) -> bool {
        self.users.contains_key(&ip) || self.external_ips.contains_key(&ip)
    }

    /// Whether any Service has `ip`, even one that announcer does not serve.
    pub(super) fn is_taken(&self, ip: IpAddr) -> bool {
        self.is_used(ip) || self.foreign_ips.contains_key(&ip)
    }

    /// The Services to which `ip` is assigned, with their sharing terms.
    pub(super) fn users_of(&self, ip: IpAddr) -> impl Iterator<Item = (&'w ObjectName, Option<&String>)> {
        let users = self.users.get(&ip).into_iter().flatten().map(|user| &self.claims[*user]);
        let external = self.external_ips.get(&ip).map(|name| (*name, None));
        users.map(|claim| (claim.named.0, claim.sharing_terms.as_ref())).chain(external)
    }

    /// [`Self::users_of`] as the Lease of `ip` names them.
    pub(super) fn lease_users(&self, ip: IpAddr) -> Users {
        let terms = self.users_of(ip).filter_map(|(name, terms)| Some((name.clone(), terms?.clone())));
        Users {
            services: self.users_of(ip).map(|(name, _)| name.clone()).collect(),
            sharing_terms: terms.collect(),
            dhcp: self.pools.dhcp_lease(ip).cloned(),
        }
    }

    /// Whether a Service with these labels may have `ip` as an externalIP. A Service that `has` it keeps it even if the
    /// pool is closed.
    pub(super) fn allows_external(&self, ip: IpAddr, labels: &BTreeMap<String, String>, has: bool) -> bool {
        let holder = if has { self.reserved.revoked_by(ip) } else { self.reserved.holder(ip) };
        let allows = |i: &usize| {
            let view = &self.pools.list[*i];
            view.pool.selector.matches(labels) && (has || view.closed().is_none() && view.can_assign(ip))
        };
        let is_allowed = self.pools.holding(ip).iter().any(allows) || has && self.pools.list.is_empty();
        holder.is_none() && !self.users.contains_key(&ip) && (has || !self.foreign_ips.contains_key(&ip)) && is_allowed
    }

    /// None: announcer does not serve the Service.
    pub(super) fn claim_of(&self, service: &ObjectName) -> Option<&ServiceClaim<'w>> {
        self.claim_index.get(service).map(|i| &self.claims[*i])
    }

    /// The pool that holds `ip`, an open one if there is any.
    pub(super) fn pool_of(&self, ip: IpAddr) -> Option<&str> {
        let holding = self.pools.holding(ip);
        let open = holding.iter().find(|i| self.pools.list[**i].closed().is_none());
        open.or(holding.first()).map(|i| self.pools.list[*i].name)
    }

    pub(super) fn selects(&self, pool: usize, index: usize) -> bool {
        self.claims[index].labels.as_ref().is_none_or(|labels| self.pools.list[pool].pool.selector.matches(labels))
    }

    pub(super) fn assign(&mut self, index: usize, ip: IpAddr) {
        self.users.entry(ip).or_default().push(index);
        let claim = &mut self.claims[index];
        claim.addresses.push(ip);
        if let Some(sharing) = &claim.sharing {
            let shared = self.shared.entry(sharing.key.clone()).or_default();
            shared.addresses.insert(ip);
            sharing.ports.iter().for_each(|port| *shared.port_usage.entry(*port).or_default() += 1);
        }
    }
}

impl ServiceClaim<'_> {
    /// Whether the Service asks for `ip`, or has no address of its family.
    fn needs(&self, ip: IpAddr) -> bool {
        !self.has(Family::of(ip)) || self.request.addresses.contains(&ip)
    }

    /// Whether the Service has an address of the family.
    pub(super) fn has(&self, family: Family) -> bool {
        self.addresses.iter().any(|ip| Family::of(*ip) == family)
    }
}

/// Whether another host has `ip`, so that no node announces it.
pub(super) fn is_contested(state: &ClusterState, ip: IpAddr) -> bool {
    state.vip_leases.get(&ip).is_some_and(|lease| lease.conflict.is_some()) && state.leader(ip).0.is_none()
}

fn has_in_status((_, service): NamedService<'_>, ip: IpAddr) -> bool {
    service.ingress.iter().any(|ingress| ingress.ip == ip)
}

/// The addresses in the Service's status, without duplicates.
pub(super) fn status_addresses<'w>((_, service): NamedService<'w>) -> impl Iterator<Item = IpAddr> + use<'w> {
    let ingress = &service.ingress;
    ingress
        .iter()
        .enumerate()
        .filter_map(|(i, entry)| ingress[..i].iter().all(|before| before.ip != entry.ip).then_some(entry.ip))
}
