//! Pools that obtain addresses from the LAN's DHCP server. The allocator holds a separate DHCP lease for each Service
//! ([`crate::dhcp`]) and records it in the VIP's Lease, so that the next allocator can renew it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use super::{
    assignments::{Assignments, status_addresses},
    refusal::Refusal,
};
use crate::{
    dhcp::DhcpLeaseRequest,
    names,
    stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a},
    state::{
        ClusterState, DhcpAnswer, DhcpClientId, DhcpLease, DhcpServer, Family, Mac, NamedService, ObjectName, Service,
    },
};

/// All known DHCP leases.
#[derive(Debug, Default)]
pub(super) struct DhcpLeases<'s> {
    by_address: BTreeMap<IpAddr, &'s DhcpLease>,
    /// The Services that use each DHCP client MAC address, as recorded in the VIP Leases.
    users: BTreeMap<Mac, &'s BTreeSet<ObjectName>>,
    answers: Option<&'s BTreeMap<Mac, DhcpAnswer>>,
    /// The clients whose leased address is [internal to the cluster](internal), or belongs to another client.
    rejected: BTreeSet<Mac>,
    /// The DHCP settings of each pool, by name.
    servers: BTreeMap<&'s str, &'s DhcpServer>,
    cluster: &'s str,
    /// The current time in Unix seconds.
    now: i64,
}

/// Whether the client of `lease` still has `ip`. The server's latest answer to it decides, if there is one.
fn still_holds(state: &ClusterState, lease: &DhcpLease, ip: IpAddr, now: i64) -> bool {
    match state.host.dhcp.get(&lease.client.mac).and_then(|answer| answer.lease.as_ref()) {
        Some((granted, _)) => IpAddr::from(*granted) == ip,
        None => lease.expires_at > now && state.objects.vip_leases.contains_key(&ip),
    }
}

impl<'s> DhcpLeases<'s> {
    pub(super) fn new(state: &'s ClusterState, now: i64) -> Self {
        let recorded = || state.objects.vip_leases.iter().chain(&state.objects.freed_addresses);
        let users = recorded().filter_map(|(_, lease)| Some((lease.dhcp.as_ref()?.client.mac, &lease.services)));
        let users = users.collect();
        let mut by_address: BTreeMap<_, _> =
            recorded().filter_map(|(ip, lease)| Some((*ip, lease.dhcp.as_ref()?))).collect();
        let answered = state.host.dhcp.values().filter_map(|answer| answer.lease.as_ref());
        let answered = answered.map(|(ip, lease)| (IpAddr::from(*ip), lease));
        let internal = internal(state, answered.clone().map(|(ip, _)| ip));
        let mut rejected = BTreeSet::new();
        for (ip, lease) in answered {
            // A rogue server must not replace one Service's lease by granting its address to another.
            let other = by_address.get(&ip).filter(|other| other.client.mac != lease.client.mac);
            if internal.contains(&ip) || other.is_some_and(|other| still_holds(state, other, ip, now)) {
                rejected.insert(lease.client.mac);
            } else {
                by_address.insert(ip, lease);
            }
        }
        let servers = state.objects.pools.iter().filter_map(|(name, pool)| Some((name.as_str(), pool.dhcp.as_ref()?)));
        Self {
            by_address,
            rejected,
            servers: servers.collect(),
            users,
            answers: Some(&state.host.dhcp),
            cluster: state.objects.cluster_uid.as_deref().unwrap_or_default(),
            now,
        }
    }

    /// The DHCP lease of `ip`, or `None` if the address did not come from a DHCP server.
    pub(super) fn of(&self, ip: IpAddr) -> Option<&'s DhcpLease> {
        self.by_address.get(&ip).copied()
    }

    /// Whether the DHCP lease of `ip` has expired, or its client has since obtained a lease for another address.
    pub(super) fn is_over(&self, ip: IpAddr) -> bool {
        self.of(ip).is_some_and(|lease| {
            let current = self.answer(lease.client.mac).and_then(|answer| answer.lease.as_ref());
            lease.expires_at <= self.now || current.is_some_and(|(current, _)| IpAddr::from(*current) != ip)
        })
    }

    /// The addresses currently leased for a pool.
    pub(super) fn of_pool(&self, pool: &str) -> impl Iterator<Item = IpAddr> {
        let of_pool =
            self.by_address.iter().filter(move |(ip, lease)| lease.client.pool == pool && !self.is_over(**ip));
        of_pool.map(|(ip, _)| *ip)
    }

    /// Returns the earliest upcoming DHCP lease expiry, in Unix seconds.
    pub(super) fn next_end(&self) -> Option<i64> {
        self.by_address.values().map(|lease| lease.expires_at).filter(|at| *at > self.now).min()
    }

    fn answer(&self, mac: Mac) -> Option<&'s DhcpAnswer> {
        self.answers?.get(&mac)
    }

    /// Returns a request for any address, with the settings of the client's pool.
    fn request(&self, client: DhcpClientId) -> DhcpLeaseRequest {
        let server = self.servers.get(client.pool.as_str());
        let interface = server.and_then(|server| server.interface.clone());
        let allowed = server.map(|server| server.allowed.clone()).unwrap_or_default();
        DhcpLeaseRequest { client, interface, allowed, address: None, held: None, declined: None }
    }

    /// Returns a sort key for `pool`. A Service that sets a client MAC address expects its reservation, so it tries the
    /// pools that list the address first, and then the other DHCP pools, which report why the address is refused.
    pub(super) fn rank(&self, service: &Service, pool: &str) -> u8 {
        let Some(text) = service.annotations.get(names::DHCP_MAC_ANNOTATION) else { return 0 };
        match self.servers.get(pool) {
            Some(server) if text.trim().parse().is_ok_and(|mac| server.allowed_macs.contains(&mac)) => 0,
            Some(_) => 1,
            None => 2,
        }
    }

    /// Returns the Service's DHCP client identity (MAC address and host name). The identity is stable, so that the DHCP
    /// server can match the Service to a reservation or to an earlier lease.
    fn client_id(&self, name: &ObjectName, service: &Service, pool: &str) -> Result<DhcpClientId, Refusal> {
        let mac = match service.annotations.get(names::DHCP_MAC_ANNOTATION) {
            Some(text) => {
                let mac = text.trim().parse::<Mac>().map_err(|_| {
                    Refusal::malformed("is not a MAC address with colons; use the form 02:00:00:00:00:01")
                        .at(names::DHCP_MAC_ANNOTATION, text)
                })?;
                // Any MAC may belong to a host, whose lease the Service would take. VMs have locally administered ones.
                if !self.servers.get(pool).is_some_and(|server| server.allowed_macs.contains(&mac)) {
                    return Err(Refusal::mac_not_allowed(pool).at(names::DHCP_MAC_ANNOTATION, text));
                }
                if self.users.get(&mac).is_some_and(|users| !users.contains(name)) {
                    return Err(Refusal::mac_in_use(mac));
                }
                mac
            }
            None => {
                let text = format!("{}/{pool}/{name}", self.cluster);
                // Services that share an address use one lease, whose MAC derives from the first Service's name. That
                // Service needs a new MAC if it stops sharing.
                let is_free = |mac: &Mac| self.users.get(mac).is_none_or(|users| users.contains(name));
                let mut macs = ["", "/2", "/3"].map(|again| local_mac(&format!("{text}{again}"))).into_iter();
                macs.find(is_free).unwrap_or_else(|| local_mac(&text))
            }
        };
        Ok(DhcpClientId { mac, host: name.name.clone(), pool: pool.to_owned() })
    }
}

/// Returns those `leased` addresses that have no VIP Lease yet and are a ClusterIP, or are in a pod CIDR but not on the
/// LAN. The DHCP client rejects such addresses itself, unless its interface has no subnet.
fn internal(state: &ClusterState, leased: impl Iterator<Item = IpAddr>) -> BTreeSet<IpAddr> {
    let new: BTreeSet<IpAddr> = leased.filter(|ip| !state.objects.vip_leases.contains_key(ip)).collect();
    if new.is_empty() {
        return new;
    }
    // Some CNI plugins ignore the Nodes' pod CIDRs, which may then overlap the LAN.
    let is_on_lan = |ip: &IpAddr| state.on_link_interface(*ip).is_some();
    let is_of_pod =
        |ip: &IpAddr| state.objects.nodes.values().flat_map(|node| &node.pod_cidrs).any(|net| net.contains(ip));
    let cluster_ips =
        state.objects.services.values().flat_map(|service| &service.cluster_ips).filter(|ip| new.contains(*ip));
    new.iter().filter(|ip| !is_on_lan(ip) && is_of_pod(ip)).chain(cluster_ips).copied().collect()
}

/// Derives a stable, locally administered MAC address from `text`.
fn local_mac(text: &str) -> Mac {
    let [.., a, b, c, d, e] = finalise(fnv1a(FNV_OFFSET_BASIS, text.as_bytes())).to_be_bytes();
    Mac([2, a, b, c, d, e])
}

impl Assignments<'_, '_> {
    /// Returns the address that this pool's DHCP server has leased to the Service. If `wanted` is set, only that
    /// address is accepted.
    ///
    /// # Errors
    /// Fails if the Service has no usable DHCP lease. If the Service is still waiting for a lease, a DHCP request is
    /// also added to the allocator's plan.
    pub(super) fn lease_by_dhcp(
        &mut self,
        pool: usize,
        index: usize,
        wanted: Option<Ipv4Addr>,
    ) -> Result<IpAddr, Refusal> {
        let view = &self.pools.list[pool];
        let leases = &self.pools.dhcp;
        let NamedService { name, service } = self.claims[index].named;
        let client = leases.client_id(name, service, view.name)?;
        let has_one = self.claims[index].addresses.iter().any(|ip| leases.of(*ip).is_some());
        let is_requested = self.dhcp_requests.contains_key(&client.mac);
        let wants_several = self.claims[index].request.addresses.iter().filter(|ip| ip.is_ipv4()).count() > 1;
        if has_one || (is_requested && wants_several) {
            return Err(Refusal::one_by_dhcp());
        }
        if is_requested {
            // An older Service with the same MAC address is still waiting for its lease.
            return Err(Refusal::mac_in_use(client.mac));
        }
        let answer = leases.answer(client.mac);
        let of_pool =
            answer.and_then(|answer| answer.lease.as_ref()).filter(|(_, lease)| lease.client.pool == view.name);
        let leased = of_pool.map(|(ip, _)| *ip);
        let has_address_conflict = |ip: IpAddr| {
            self.conflicting.contains_key(&ip)
                || self.freed.has_address_conflict(ip)
                || self.foreign_ips.contains_key(&ip)
                || leases.rejected.contains(&client.mac)
        };
        let declined = leased.filter(|ip| has_address_conflict((*ip).into()));
        self.dhcp_requests.insert(client.mac, DhcpLeaseRequest { address: wanted, declined, ..leases.request(client) });
        let usable = leased.filter(|ip| declined.is_none() && wanted.is_none_or(|wanted| wanted == *ip));
        let Some(ip) = usable.map(IpAddr::from) else {
            return Err(Refusal::awaits_dhcp(answer.and_then(|answer| answer.problem.as_deref())));
        };
        if let Some(holder) = self.reserved.holder(ip) {
            return Err(Refusal::forbidden(ip, holder));
        }
        if let Some(other) = self.pools.with_block(ip) {
            return Err(Refusal::of_other_pool(ip, other));
        }
        match self.conflicting_service(index, ip) {
            Some((by, conflict)) => Err(Refusal::taken(ip, by, self.claims[index].named.name, &conflict)),
            None => Ok(ip),
        }
    }

    /// Requests `ip` from a DHCP server, for a Service that requests an address that is not in any pool.
    ///
    /// # Errors
    /// Returns `refusal` if no DHCP pool applies to the Service, or another error if the server has not leased the
    /// address.
    pub(super) fn request_by_dhcp(&mut self, index: usize, ip: IpAddr, refusal: Refusal) -> Result<(), Refusal> {
        let IpAddr::V4(wanted) = ip else { return Err(refusal) };
        if !self.pools.holding(ip).is_empty() || self.foreign_ips.contains_key(&ip) {
            return Err(refusal);
        }
        let named = self.pools.named(&self.claims[index].request.pools);
        let is_usable = |i: &usize| {
            let view = &self.pools.list[*i];
            let is_chosen = if named.is_empty() { view.pool.auto_assign } else { named.contains(i) };
            view.pool.dhcp.is_some() && is_chosen && view.closed().is_none() && self.selects(*i, index)
        };
        let rank = |i: &usize| self.pools.dhcp.rank(self.claims[index].named.service, self.pools.list[*i].name);
        let pool = (0..self.pools.list.len()).filter(is_usable).min_by_key(rank).ok_or(refusal)?;
        self.lease_by_dhcp(pool, index, Some(wanted)).map(drop)
    }

    /// Whether the DHCP server leased `ip` to a different Service.
    pub(super) fn is_leased_to_another(&self, index: usize, ip: IpAddr) -> bool {
        let NamedService { name, service } = self.claims[index].named;
        self.pools.dhcp.of(ip).is_some_and(|lease| {
            let own = self.pools.dhcp.client_id(name, service, &lease.client.pool);
            !self.users.contains_key(&ip) && !own.is_ok_and(|own| own.mac == lease.client.mac)
        })
    }

    /// Adds the DHCP leases in use to the allocator's plan so that they are renewed, and reports renewal failures on
    /// the affected Services.
    ///
    /// A deleted Service's DHCP lease is released only after the pool's cooldown, in case the Service is re-created.
    /// Returns the time of the next such release, in Unix seconds.
    pub(super) fn keep_dhcp_leases(&mut self) -> Option<i64> {
        // A migrating Service still has its old address in its status.
        let shown: BTreeSet<IpAddr> = self.claims.iter().flat_map(|claim| status_addresses(claim.named)).collect();
        let mut next_return = None;
        for (ip, lease) in &self.pools.dhcp.by_address {
            let IpAddr::V4(address) = *ip else { continue };
            let kept_until = self.freed.kept_for_former(*ip, self.pools);
            let is_needed = self.is_used(*ip) || shown.contains(ip) || kept_until.is_some();
            if !is_needed || self.pools.dhcp.is_over(*ip) || self.pools.with_block(*ip).is_some() {
                continue;
            }
            next_return = next_return.into_iter().chain(kept_until).min();
            let held = Some((address, (*lease).clone()));
            let request = DhcpLeaseRequest { held, ..self.pools.dhcp.request(lease.client.clone()) };
            self.dhcp_requests.insert(request.client.mac, request);
            let problem = self.pools.dhcp.answer(lease.client.mac).and_then(|answer| answer.problem.as_deref());
            for user in self.users.get(ip).into_iter().flatten() {
                self.claims[*user].refusals.extend(problem.map(Refusal::dhcp_problem));
            }
        }
        next_return
    }
}

/// Whether the pool obtains addresses of this family over DHCP.
pub(super) fn gives(pool: &crate::state::Pool, family: Family) -> bool {
    pool.dhcp.is_some() && family == Family::V4
}

#[cfg(test)]
mod tests;
