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
    state::{ClusterState, DhcpAnswer, DhcpClientId, DhcpLease, Family, Mac, ObjectName, Service},
};

/// All known DHCP leases.
#[derive(Debug, Default)]
pub(super) struct DhcpLeases<'s> {
    by_address: BTreeMap<IpAddr, &'s DhcpLease>,
    /// The Services that use each DHCP client MAC address, as recorded in the VIP Leases.
    users: BTreeMap<Mac, &'s BTreeSet<ObjectName>>,
    answers: Option<&'s BTreeMap<Mac, DhcpAnswer>>,
    cluster: &'s str,
    /// The current time in Unix seconds.
    now: i64,
}

impl<'s> DhcpLeases<'s> {
    pub(super) fn new(state: &'s ClusterState, now: i64) -> Self {
        let recorded = state.vip_leases.iter().chain(&state.freed_addresses);
        let users = recorded.clone().filter_map(|(_, lease)| Some((lease.dhcp.as_ref()?.client.mac, &lease.services)));
        let users = users.collect();
        let recorded = recorded.filter_map(|(ip, lease)| Some((*ip, lease.dhcp.as_ref()?)));
        let answered = state.dhcp.values().filter_map(|answer| answer.lease.as_ref());
        let answered = answered.map(|(ip, lease)| (IpAddr::from(*ip), lease));
        Self {
            by_address: recorded.chain(answered).collect(),
            users,
            answers: Some(&state.dhcp),
            cluster: state.cluster_uid.as_deref().unwrap_or_default(),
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

    /// Returns the Service's DHCP client identity (MAC address and host name). The identity is stable, so that the DHCP
    /// server can match the Service to a reservation or to an earlier lease.
    fn client_id(&self, name: &ObjectName, service: &Service, pool: &str) -> Result<DhcpClientId, Refusal> {
        let mac = match service.annotations.get(names::DHCP_MAC_ANNOTATION) {
            Some(text) => {
                // Require a locally administered unicast MAC: a real NIC's address could steal that host's lease.
                const LOCAL_NOT_GROUP: u8 = 2;
                let mac = text.trim().parse::<Mac>().ok().filter(|mac| mac.0[0] & 3 == LOCAL_NOT_GROUP);
                let refused = |why| Refusal::malformed(why).at(names::DHCP_MAC_ANNOTATION, text);
                let mac = mac.ok_or_else(|| {
                    refused(
                        "is not a locally administered unicast MAC address; use one that starts with 02, such as \
                         02:00:00:00:00:01",
                    )
                })?;
                if self.users.get(&mac).is_some_and(|users| !users.contains(name)) {
                    return Err(refused("is already used by another Service; choose a different MAC address"));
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
        let (name, service) = self.claims[index].named;
        let client = leases.client_id(name, service, view.name)?;
        let has_one = self.claims[index].addresses.iter().any(|ip| leases.of(*ip).is_some());
        if has_one || self.dhcp_requests.contains_key(&client.mac) {
            return Err(Refusal::one_by_dhcp());
        }
        let answer = leases.answer(client.mac);
        let of_pool =
            answer.and_then(|answer| answer.lease.as_ref()).filter(|(_, lease)| lease.client.pool == view.name);
        let leased = of_pool.map(|(ip, _)| *ip);
        let is_contested = |ip: IpAddr| {
            self.contested.contains_key(&ip) || self.freed.is_contested(ip) || self.foreign_ips.contains_key(&ip)
        };
        let interface = view.pool.dhcp.as_ref().and_then(|server| server.interface.clone());
        let declined = leased.filter(|ip| is_contested((*ip).into()));
        self.dhcp_requests
            .insert(client.mac, DhcpLeaseRequest { client, interface, address: wanted, held: None, declined });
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
            Some((by, conflict)) => Err(Refusal::taken(ip, by, self.claims[index].named.0, &conflict)),
            None => Ok(ip),
        }
    }

    /// Requests `ip` from a DHCP server, for a Service that requests an address that is not in any pool.
    ///
    /// # Errors
    /// Returns `refusal` if no DHCP pool applies to the Service, or another error if the server has not leased the
    /// address.
    pub(super) fn request_by_dhcp(&mut self, index: usize, ip: IpAddr, refusal: Refusal) -> Result<(), Refusal> {
        let named = self.pools.named(&self.claims[index].request.pools);
        let is_usable = |i: &usize| {
            let view = &self.pools.list[*i];
            let is_chosen = named.contains(i) || named.is_empty() && view.pool.auto_assign;
            view.pool.dhcp.is_some() && is_chosen && view.closed().is_none() && self.selects(*i, index)
        };
        let pool = (0..self.pools.list.len()).find(is_usable);
        match (ip, pool) {
            (IpAddr::V4(ip), Some(pool))
                if self.pools.holding(ip.into()).is_empty() && !self.foreign_ips.contains_key(&ip.into()) =>
            {
                self.lease_by_dhcp(pool, index, Some(ip)).map(drop)
            }
            _ => Err(refusal),
        }
    }

    /// Whether the DHCP server leased `ip` to a different Service.
    pub(super) fn is_leased_to_another(&self, index: usize, ip: IpAddr) -> bool {
        let (name, service) = self.claims[index].named;
        self.pools.dhcp.of(ip).is_some_and(|lease| {
            let own = self.pools.dhcp.client_id(name, service, &lease.client.pool);
            !self.users.contains_key(&ip) && own.is_ok_and(|own| own.mac != lease.client.mac)
        })
    }

    /// Adds the DHCP leases in use to the allocator's plan so that they are renewed, and reports renewal failures on
    /// the affected Services.
    ///
    /// A deleted Service's DHCP lease is released only after the pool's cooldown, in case the Service is re-created.
    /// Returns the time of the next such release, in Unix seconds.
    pub(super) fn keep_dhcp_leases(&mut self) -> Option<i64> {
        let interface = |pool: &str| {
            let view = self.pools.list.iter().find(|view| view.name == pool)?;
            view.pool.dhcp.as_ref()?.interface.clone()
        };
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
            let client = lease.client.clone();
            let held = Some((address, (*lease).clone()));
            let request =
                DhcpLeaseRequest { interface: interface(&client.pool), client, address: None, held, declined: None };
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
mod tests {
    use crate::{
        dhcp::DhcpLeaseRequest,
        ipam::{
            IpamSettings,
            fixtures::{SETTINGS, asking, condition, having, ip, name, plans, pool, selecting, service, shown, state},
            plan,
        },
        names,
        state::{ClusterState, ConflictingHost, DhcpAnswer, DhcpLease, DhcpServer, Pool, Service},
    };

    fn at(unix_time: i64) -> IpamSettings {
        IpamSettings { unix_time, ..SETTINGS }
    }

    /// Returns a cluster with a DHCP pool and the Service `web`.
    fn cluster() -> ClusterState {
        let mut state = state([("home", Pool { dhcp: Some(DhcpServer::default()), cooldown: 60, ..pool(&[]) })]);
        state.services.insert(name("web"), service());
        state
    }

    fn requests(state: &mut ClusterState, now: i64) -> Vec<DhcpLeaseRequest> {
        plans(state, &at(now));
        plan(state, &at(now)).dhcp
    }

    /// Simulates the DHCP server granting the client a 100 s lease for `address`.
    fn answer(state: &mut ClusterState, request: &DhcpLeaseRequest, address: &str, now: i64) {
        let server = "10.0.0.1".parse().unwrap();
        let lease = DhcpLease { client: request.client.clone(), server, expires_at: now + 100 };
        let lease = Some((address.parse().unwrap(), lease));
        state.dhcp.insert(request.client.mac, DhcpAnswer { lease, problem: None });
        plans(state, &at(now));
    }

    #[test]
    fn dhcp_lease_survives_allocator_failover() {
        let mut state = cluster();
        let [request] = &requests(&mut state, 0)[..] else { panic!() };
        assert_eq!((request.client.host.as_str(), request.client.mac.0[0], &request.held), ("web", 2, &None));
        assert_eq!(condition(&state, "web").0, "WaitingForDHCP");
        answer(&mut state, request, "10.0.0.50", 0);
        assert_eq!(shown(&state, "web"), ["10.0.0.50"]);
        answer(&mut state, request, "10.0.0.50", 50);
        assert_eq!(state.vip_leases[&ip("10.0.0.50")].dhcp.as_ref().unwrap().expires_at, 150);

        state.dhcp.clear();
        let [held] = &requests(&mut state, 60)[..] else { panic!() };
        assert_eq!(
            (&held.client, held.held.as_ref().map(|(ip, _)| ip.to_string())),
            (&request.client, Some("10.0.0.50".into()))
        );
        assert_eq!(plan(&state, &at(60)).recheck_at, Some(150));
        assert!(requests(&mut state, 150)[0].held.is_none());
        assert!(shown(&state, "web").is_empty());
    }

    #[test]
    fn dhcp_address_is_declined_if_unmanaged_service_uses_it() {
        let mut state = cluster();
        let theirs = Service { class: Some("other/class".into()), ..service() };
        state.services.insert(name("theirs"), having(theirs, &["10.0.0.50"]));
        let request = requests(&mut state, 0).remove(0);
        answer(&mut state, &request, "10.0.0.50", 0);
        assert!(shown(&state, "web").is_empty());
        assert_eq!(requests(&mut state, 0)[0].declined, "10.0.0.50".parse().ok());
    }

    #[test]
    fn dhcp_lease_of_deleted_service_is_released_only_after_cooldown() {
        let mut state = cluster();
        let request = requests(&mut state, 0).remove(0);
        answer(&mut state, &request, "10.0.0.50", 0);
        state.services.remove(&name("web"));
        assert_eq!(requests(&mut state, 10).len(), 1);
        state.services.insert(name("other"), service());
        let other = requests(&mut state, 10);
        assert!(other.len() == 2 && shown(&state, "other").is_empty(), "the other Service needs a separate lease");
        state.services.remove(&name("other"));
        state.services.insert(name("web"), service());
        requests(&mut state, 20);
        assert_eq!(shown(&state, "web"), ["10.0.0.50"]);
        state.services.remove(&name("web"));
        requests(&mut state, 30);
        assert_eq!(plan(&state, &at(30)).recheck_at, Some(90));
        assert!(requests(&mut state, 90).is_empty() && state.freed_addresses.is_empty());
    }

    #[test]
    fn dhcp_renewal_failure_is_reported_in_service_condition() {
        let mut state = cluster();
        let request = requests(&mut state, 0).remove(0);
        answer(&mut state, &request, "10.0.0.50", 0);
        state.dhcp.get_mut(&request.client.mac).unwrap().problem = Some("renewal timed out".to_owned());
        plans(&mut state, &at(60));
        let (reason, message) = condition(&state, "web");
        assert_eq!((shown(&state, "web"), reason.as_str()), (vec!["10.0.0.50".to_owned()], "DHCPRenewalFailed"));
        assert!(message.contains("renewal timed out"), "{message}");
    }

    #[test]
    fn service_follows_its_client_to_new_dhcp_address() {
        // The reservation has changed. The old lease has not expired yet.
        let mut state = cluster();
        let request = requests(&mut state, 0).remove(0);
        answer(&mut state, &request, "10.0.0.50", 0);
        answer(&mut state, &request, "10.0.0.40", 10);
        assert_eq!(shown(&state, "web"), ["10.0.0.40"]);
        let [held] = &requests(&mut state, 10)[..] else { panic!() };
        assert_eq!(held.held.as_ref().map(|(ip, _)| ip.to_string()), Some("10.0.0.40".into()));
        assert!(!state.vip_leases.contains_key(&ip("10.0.0.50")) && state.freed_addresses.is_empty());
    }

    #[test]
    fn conflicting_dhcp_address_is_declined() {
        let mut state = cluster();
        let request = requests(&mut state, 0).remove(0);
        let host = ConflictingHost { mac: Default::default(), node: "n1".into(), link: "eth0".into() };
        answer(&mut state, &request, "10.0.0.50", 0);
        state.vip_leases.get_mut(&ip("10.0.0.50")).unwrap().conflict = Some(host);
        state.services.get_mut(&name("web")).unwrap().ingress.clear();
        let declined = requests(&mut state, 1).remove(0);
        assert_eq!(declined.declined, Some("10.0.0.50".parse().unwrap()));
        answer(&mut state, &request, "10.0.0.51", 2);
        assert_eq!(shown(&state, "web"), ["10.0.0.51"]);
        assert!(!state.freed_addresses.contains_key(&ip("10.0.0.50")), "the server may offer the address again");
    }

    #[test]
    fn dhcp_mac_annotation_must_be_unique_locally_administered_and_unicast() {
        let with_mac = |mac: &str| {
            let mut service = service();
            service.annotations.insert(names::DHCP_MAC_ANNOTATION.into(), mac.into());
            service
        };
        let mut state = cluster();
        state.services.insert(name("web"), with_mac("02:00:00:00:00:09"));
        let request = requests(&mut state, 0).remove(0);
        answer(&mut state, &request, "10.0.0.50", 0);
        state.services.insert(name("thief"), with_mac("02:00:00:00:00:09"));
        state.services.insert(name("host"), with_mac("00:11:22:33:44:55"));
        state.services.insert(name("group"), with_mac("03:00:00:00:00:01"));
        assert_eq!(requests(&mut state, 1).len(), 1, "web's");
        assert_eq!(shown(&state, "web"), ["10.0.0.50"]);
        for refused in ["thief", "host", "group"] {
            assert_eq!(condition(&state, refused).0, "MalformedRequest");
        }
    }

    #[test]
    fn changing_dhcp_pool_requests_new_dhcp_lease() {
        let mut state = cluster();
        let request = requests(&mut state, 0).remove(0);
        answer(&mut state, &request, "10.0.0.50", 0);
        state.pools.insert("other".into(), Pool { dhcp: Some(DhcpServer::default()), ..pool(&[]) });
        state.services.get_mut(&name("web")).unwrap().annotations.insert(names::POOL_ANNOTATION.into(), "other".into());
        let [new] = &requests(&mut state, 1)[..] else { panic!() };
        assert!(new.client.pool == "other" && new.client.mac != request.client.mac);
        answer(&mut state, new, "10.0.1.60", 1);
        assert_eq!(shown(&state, "web"), ["10.0.1.60"]);
    }

    #[test]
    fn service_that_stops_sharing_ip_gets_its_own_dhcp_lease() {
        let mut state = cluster();
        let request = requests(&mut state, 0).remove(0);
        answer(&mut state, &request, "10.0.0.50", 0);
        let lease = state.vip_leases.get_mut(&ip("10.0.0.50")).unwrap();
        lease.services = [name("other")].into();
        let mut other = service();
        other.ingress = state.services[&name("web")].ingress.clone();
        state.services.insert(name("other"), other);
        state.services.get_mut(&name("web")).unwrap().ingress.clear();
        let all = requests(&mut state, 1);
        assert!(all.len() == 2 && all[0].client.mac != all[1].client.mac, "{all:?}");
    }

    #[test]
    fn allocator_falls_back_to_static_pool_when_no_dhcp_server_responds() {
        let mut state = cluster();
        let request = requests(&mut state, 0).remove(0);
        state.pools.insert("static".into(), pool(&["10.0.1.0/30"]));
        assert!(requests(&mut state, 1).len() == 1 && shown(&state, "web").is_empty(), "the server has time to answer");
        state
            .dhcp
            .insert(request.client.mac, DhcpAnswer { lease: None, problem: Some("no DHCP server responded".into()) });
        requests(&mut state, 9);
        assert_eq!(shown(&state, "web"), ["10.0.1.0"]);
        assert!(requests(&mut state, 9).is_empty(), "the lease is no longer needed");
    }

    #[test]
    fn dhcp_address_that_lies_inside_static_pool_is_rejected() {
        let mut state = cluster();
        let request = requests(&mut state, 0).remove(0);
        let small = Pool { selector: selecting("app", "other"), ..pool(&["10.0.0.50/32"]) };
        state.pools.insert("static".into(), small);
        answer(&mut state, &request, "10.0.0.50", 0);
        assert!(shown(&state, "web").is_empty());
        assert_eq!(condition(&state, "web").0, "PoolConflict");
    }

    #[test]
    fn dhcp_client_asks_for_requested_ip_unless_another_service_has_it() {
        let mut state = cluster();
        let request = requests(&mut state, 0).remove(0);
        answer(&mut state, &request, "10.0.0.50", 0);
        state.services.insert(name("asks"), asking("10.0.0.60"));
        state.services.insert(name("thief"), asking("10.0.0.50"));
        let wanted: Vec<_> = requests(&mut state, 0).iter().filter_map(|request| request.address).collect();
        assert_eq!(wanted, ["10.0.0.60".parse::<std::net::Ipv4Addr>().unwrap()]);
        assert_eq!(condition(&state, "thief").0, "AlreadyAllocated");
    }
}
