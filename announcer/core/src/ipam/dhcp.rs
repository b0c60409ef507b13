//! Pools whose addresses the LAN's DHCP server gives. Each Service has a lease of its own, which the allocator holds for it
//! ([`crate::dhcp`]). The VIP's Lease records it, so that the next allocator goes on.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use super::{
    assignments::{Assignments, status_addresses},
    refusal::Refusal,
};
use crate::{
    dhcp::DhcpWish,
    names,
    stable_hash::{FNV_OFFSET_BASIS, finalise, fnv1a},
    state::{ClusterState, DhcpAnswer, DhcpClientId, DhcpLease, Family, Mac, ObjectName, Service},
};

/// All DHCP leases that are known.
#[derive(Debug, Default)]
pub(super) struct DhcpLeases<'s> {
    by_address: BTreeMap<IpAddr, &'s DhcpLease>,
    /// The Services for which each client asks, as the VIPs' Leases record them.
    users: BTreeMap<Mac, &'s BTreeSet<ObjectName>>,
    answers: Option<&'s BTreeMap<Mac, DhcpAnswer>>,
    cluster: &'s str,
    /// Unix seconds.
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

    /// For the Lease of `ip`; None: it is not from a DHCP server.
    pub(super) fn of(&self, ip: IpAddr) -> Option<&'s DhcpLease> {
        self.by_address.get(&ip).copied()
    }

    /// Whether the lease of `ip` has ended.
    pub(super) fn is_over(&self, ip: IpAddr) -> bool {
        self.of(ip).is_some_and(|lease| lease.expires_at <= self.now)
    }

    /// The addresses that a pool has now.
    pub(super) fn of_pool(&self, pool: &str) -> impl Iterator<Item = IpAddr> {
        let of_pool =
            self.by_address.iter().filter(move |(ip, lease)| lease.client.pool == pool && !self.is_over(**ip));
        of_pool.map(|(ip, _)| *ip)
    }

    /// When the next lease ends, in Unix seconds.
    pub(super) fn next_end(&self) -> Option<i64> {
        self.by_address.values().map(|lease| lease.expires_at).filter(|at| *at > self.now).min()
    }

    fn answer(&self, mac: Mac) -> Option<&'s DhcpAnswer> {
        self.answers?.get(&mac)
    }

    /// As whom a Service asks: always the same, so that the server's reservations and its memory work.
    fn client_id(&self, name: &ObjectName, service: &Service, pool: &str) -> Result<DhcpClientId, Refusal> {
        let mac = match service.annotations.get(names::DHCP_MAC_ANNOTATION) {
            Some(text) => {
                // Those of real cards would take a host's own lease.
                const LOCAL_NOT_GROUP: u8 = 2;
                let mac = text.trim().parse::<Mac>().ok().filter(|mac| mac.0[0] & 3 == LOCAL_NOT_GROUP);
                let refused = |why| Refusal::malformed(why).at(names::DHCP_MAC_ANNOTATION, text);
                let mac = mac.ok_or_else(|| {
                    refused("is no locally administered hardware address: write one that begins with 02, as 02:00:00:00:00:01")
                })?;
                if self.users.get(&mac).is_some_and(|users| !users.contains(name)) {
                    return Err(refused("belongs to another Service: write another"));
                }
                mac
            }
            None => {
                let text = format!("{}/{pool}/{name}", self.cluster);
                // Services that share an address have one lease between them, by the name of the first, which may leave.
                let is_free = |mac: &Mac| self.users.get(mac).is_none_or(|users| users.contains(name));
                let mut macs = ["", "/2", "/3"].map(|again| local_mac(&format!("{text}{again}"))).into_iter();
                macs.find(is_free).unwrap_or_else(|| local_mac(&text))
            }
        };
        Ok(DhcpClientId { mac, host: name.name.clone(), pool: pool.to_owned() })
    }
}

/// A locally administered address that is always the same for this text.
fn local_mac(text: &str) -> Mac {
    let [.., a, b, c, d, e] = finalise(fnv1a(FNV_OFFSET_BASIS, text.as_bytes())).to_be_bytes();
    Mac([2, a, b, c, d, e])
}

impl Assignments<'_, '_> {
    /// The address that the DHCP server of this pool has leased to the Service. `wanted`: the only one that will do.
    ///
    /// # Errors
    /// It has none yet. The plan's wishes have the allocator ask for one.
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
        if has_one || self.dhcp_wishes.contains_key(&client.mac) {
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
        self.dhcp_wishes.insert(client.mac, DhcpWish { client, interface, address: wanted, held: None, declined });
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

    /// Asks a DHCP server for an address that no pool holds.
    ///
    /// # Errors
    /// There is no such pool for the Service (then `refusal`), or the server has not given the address.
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

    /// Whether the server gave `ip` to another Service than this one.
    pub(super) fn is_leased_to_another(&self, index: usize, ip: IpAddr) -> bool {
        let (name, service) = self.claims[index].named;
        self.pools.dhcp.of(ip).is_some_and(|lease| {
            let own = self.pools.dhcp.client_id(name, service, &lease.client.pool);
            !self.users.contains_key(&ip) && own.is_ok_and(|own| own.mac != lease.client.mac)
        })
    }

    /// Adds the leases that Services have, so that the allocator renews them, and says at the Services what is wrong with them.
    /// The lease of a Service that was deleted is given back after a while, in which it may be made again: the result says when,
    /// in Unix seconds.
    pub(super) fn keep_dhcp_leases(&mut self) -> Option<i64> {
        let interface = |pool: &str| {
            let view = self.pools.list.iter().find(|view| view.name == pool)?;
            view.pool.dhcp.as_ref()?.interface.clone()
        };
        // Services that move away from their addresses still show them.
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
            let wish = DhcpWish { interface: interface(&client.pool), client, address: None, held, declined: None };
            self.dhcp_wishes.insert(wish.client.mac, wish);
            let problem = self.pools.dhcp.answer(lease.client.mac).and_then(|answer| answer.problem.as_deref());
            for user in self.users.get(ip).into_iter().flatten() {
                self.claims[*user].refusals.extend(problem.map(Refusal::dhcp_problem));
            }
        }
        next_return
    }
}

/// Whether a pool can have addresses of this family without any being known yet.
pub(super) fn gives(pool: &crate::state::Pool, family: Family) -> bool {
    pool.dhcp.is_some() && family == Family::V4
}

#[cfg(test)]
mod tests {
    use crate::{
        dhcp::DhcpWish,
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

    /// A pool with a DHCP server, and Service `web`.
    fn cluster() -> ClusterState {
        let mut state = state([("home", Pool { dhcp: Some(DhcpServer::default()), cooldown: 60, ..pool(&[]) })]);
        state.services.insert(name("web"), service());
        state
    }

    fn wishes(state: &mut ClusterState, now: i64) -> Vec<DhcpWish> {
        plans(state, &at(now));
        plan(state, &at(now)).dhcp
    }

    /// The server gives this client an address for 100 s.
    fn answer(state: &mut ClusterState, wish: &DhcpWish, address: &str, now: i64) {
        let server = "10.0.0.1".parse().unwrap();
        let lease = DhcpLease { client: wish.client.clone(), server, expires_at: now + 100 };
        let lease = Some((address.parse().unwrap(), lease));
        state.dhcp.insert(wish.client.mac, DhcpAnswer { lease, problem: None });
        plans(state, &at(now));
    }

    #[test]
    fn a_service_has_a_lease_of_its_own_which_the_next_allocator_goes_on_with() {
        let mut state = cluster();
        let [wish] = &wishes(&mut state, 0)[..] else { panic!() };
        assert_eq!((wish.client.host.as_str(), wish.client.mac.0[0], &wish.held), ("web", 2, &None));
        assert_eq!(condition(&state, "web").0, "AwaitsDHCP");
        answer(&mut state, wish, "10.0.0.50", 0);
        assert_eq!(shown(&state, "web"), ["10.0.0.50"]);
        answer(&mut state, wish, "10.0.0.50", 50);
        assert_eq!(state.vip_leases[&ip("10.0.0.50")].dhcp.as_ref().unwrap().expires_at, 150);

        state.dhcp.clear();
        let [held] = &wishes(&mut state, 60)[..] else { panic!() };
        assert_eq!(
            (&held.client, held.held.as_ref().map(|(ip, _)| ip.to_string())),
            (&wish.client, Some("10.0.0.50".into()))
        );
        assert_eq!(plan(&state, &at(60)).recheck_at, Some(150));
        assert!(wishes(&mut state, 150)[0].held.is_none());
        assert!(shown(&state, "web").is_empty());
    }

    #[test]
    fn declines_lease_of_ip_in_status_of_foreign_service() {
        let mut state = cluster();
        let theirs = Service { class: Some("other/class".into()), ..service() };
        state.services.insert(name("theirs"), having(theirs, &["10.0.0.50"]));
        let wish = wishes(&mut state, 0).remove(0);
        answer(&mut state, &wish, "10.0.0.50", 0);
        assert!(shown(&state, "web").is_empty());
        assert_eq!(wishes(&mut state, 0)[0].declined, "10.0.0.50".parse().ok());
    }

    #[test]
    fn a_lease_ends_with_its_service_but_not_with_one_that_is_replaced() {
        let mut state = cluster();
        let wish = wishes(&mut state, 0).remove(0);
        answer(&mut state, &wish, "10.0.0.50", 0);
        state.services.remove(&name("web"));
        assert_eq!(wishes(&mut state, 10).len(), 1);
        state.services.insert(name("other"), service());
        let other = wishes(&mut state, 10);
        assert!(other.len() == 2 && shown(&state, "other").is_empty(), "it gets one of its own");
        state.services.remove(&name("other"));
        state.services.insert(name("web"), service());
        wishes(&mut state, 20);
        assert_eq!(shown(&state, "web"), ["10.0.0.50"]);
        state.services.remove(&name("web"));
        wishes(&mut state, 30);
        assert_eq!(plan(&state, &at(30)).recheck_at, Some(90));
        assert!(wishes(&mut state, 90).is_empty() && state.freed_addresses.is_empty());
    }

    #[test]
    fn what_is_wrong_with_a_lease_is_said_at_its_service() {
        let mut state = cluster();
        let wish = wishes(&mut state, 0).remove(0);
        answer(&mut state, &wish, "10.0.0.50", 0);
        state.dhcp.get_mut(&wish.client.mac).unwrap().problem = Some("no DHCP server renews".to_owned());
        plans(&mut state, &at(60));
        let (reason, message) = condition(&state, "web");
        assert_eq!((shown(&state, "web"), reason.as_str()), (vec!["10.0.0.50".to_owned()], "DHCPLeaseEnds"));
        assert!(message.contains("no DHCP server renews"), "{message}");
    }

    #[test]
    fn an_address_that_another_host_has_is_declined() {
        let mut state = cluster();
        let wish = wishes(&mut state, 0).remove(0);
        let host = ConflictingHost { mac: Default::default(), node: "n1".into(), link: "eth0".into() };
        answer(&mut state, &wish, "10.0.0.50", 0);
        state.vip_leases.get_mut(&ip("10.0.0.50")).unwrap().conflict = Some(host);
        state.services.get_mut(&name("web")).unwrap().ingress.clear();
        let declined = wishes(&mut state, 1).remove(0);
        assert_eq!(declined.declined, Some("10.0.0.50".parse().unwrap()));
        answer(&mut state, &wish, "10.0.0.51", 2);
        assert_eq!(shown(&state, "web"), ["10.0.0.51"]);
        assert!(!state.freed_addresses.contains_key(&ip("10.0.0.50")), "the server may give it again");
    }

    #[test]
    fn a_hardware_address_is_one_services_own() {
        let with_mac = |mac: &str| {
            let mut service = service();
            service.annotations.insert(names::DHCP_MAC_ANNOTATION.into(), mac.into());
            service
        };
        let mut state = cluster();
        state.services.insert(name("web"), with_mac("02:00:00:00:00:09"));
        let wish = wishes(&mut state, 0).remove(0);
        answer(&mut state, &wish, "10.0.0.50", 0);
        state.services.insert(name("thief"), with_mac("02:00:00:00:00:09"));
        state.services.insert(name("host"), with_mac("00:11:22:33:44:55"));
        state.services.insert(name("group"), with_mac("03:00:00:00:00:01"));
        assert_eq!(wishes(&mut state, 1).len(), 1, "web's");
        assert_eq!(shown(&state, "web"), ["10.0.0.50"]);
        for refused in ["thief", "host", "group"] {
            assert_eq!(condition(&state, refused).0, "MalformedRequest");
        }
    }

    #[test]
    fn a_service_that_names_another_pool_gets_a_lease_there() {
        let mut state = cluster();
        let wish = wishes(&mut state, 0).remove(0);
        answer(&mut state, &wish, "10.0.0.50", 0);
        state.pools.insert("other".into(), Pool { dhcp: Some(DhcpServer::default()), ..pool(&[]) });
        state.services.get_mut(&name("web")).unwrap().annotations.insert(names::POOL_ANNOTATION.into(), "other".into());
        let [new] = &wishes(&mut state, 1)[..] else { panic!() };
        assert!(new.client.pool == "other" && new.client.mac != wish.client.mac);
        answer(&mut state, new, "10.0.1.60", 1);
        assert_eq!(shown(&state, "web"), ["10.0.1.60"]);
    }

    #[test]
    fn a_service_that_shares_no_more_gets_a_lease_of_its_own() {
        let mut state = cluster();
        let wish = wishes(&mut state, 0).remove(0);
        answer(&mut state, &wish, "10.0.0.50", 0);
        let lease = state.vip_leases.get_mut(&ip("10.0.0.50")).unwrap();
        lease.services = [name("other")].into();
        let mut other = service();
        other.ingress = state.services[&name("web")].ingress.clone();
        state.services.insert(name("other"), other);
        state.services.get_mut(&name("web")).unwrap().ingress.clear();
        let all = wishes(&mut state, 1);
        assert!(all.len() == 2 && all[0].client.mac != all[1].client.mac, "{all:?}");
    }

    #[test]
    fn pools_with_blocks_serve_where_no_server_answers() {
        let mut state = cluster();
        let wish = wishes(&mut state, 0).remove(0);
        state.pools.insert("static".into(), pool(&["10.0.1.0/30"]));
        assert!(wishes(&mut state, 1).len() == 1 && shown(&state, "web").is_empty(), "the server has time to answer");
        state.dhcp.insert(wish.client.mac, DhcpAnswer { lease: None, problem: Some("no DHCP server answers".into()) });
        wishes(&mut state, 9);
        assert_eq!(shown(&state, "web"), ["10.0.1.0"]);
        assert!(wishes(&mut state, 9).is_empty(), "nobody needs the lease");
    }

    #[test]
    fn an_address_of_a_pool_with_blocks_is_not_the_servers_to_give() {
        let mut state = cluster();
        let wish = wishes(&mut state, 0).remove(0);
        let small = Pool { selector: selecting("app", "other"), ..pool(&["10.0.0.50/32"]) };
        state.pools.insert("static".into(), small);
        answer(&mut state, &wish, "10.0.0.50", 0);
        assert!(shown(&state, "web").is_empty());
        assert_eq!(condition(&state, "web").0, "PoolConflict");
    }

    #[test]
    fn a_requested_address_is_asked_for_and_nobody_gets_anothers() {
        let mut state = cluster();
        let wish = wishes(&mut state, 0).remove(0);
        answer(&mut state, &wish, "10.0.0.50", 0);
        state.services.insert(name("asks"), asking("10.0.0.60"));
        state.services.insert(name("thief"), asking("10.0.0.50"));
        let wanted: Vec<_> = wishes(&mut state, 0).iter().filter_map(|wish| wish.address).collect();
        assert_eq!(wanted, ["10.0.0.60".parse::<std::net::Ipv4Addr>().unwrap()]);
        assert_eq!(condition(&state, "thief").0, "AlreadyAllocated");
    }
}
