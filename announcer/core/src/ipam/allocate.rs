//! Assigns addresses to Services that need them, or records why allocation failed.

use std::{collections::BTreeSet, net::IpAddr};

use super::{
    assignments::{Assignments, ServiceClaim, status_addresses},
    dhcp,
    ranges::address,
    refusal::Refusal,
    request,
    sharing::SharingConflict,
};
use crate::{
    state::{Family, FamilyPolicy, NamedService},
    status_reason::StatusReason,
};

impl Assignments<'_, '_> {
    /// Allocates addresses for all Services, oldest first. Services that request specific addresses precede the others,
    /// which could otherwise take those addresses.
    pub(super) fn assign_all(&mut self) {
        let (specific, any): (Vec<usize>, Vec<usize>) =
            (0..self.claims.len()).partition(|i| !self.claims[*i].request.addresses.is_empty());
        for i in specific.into_iter().chain(any) {
            let claim = &self.claims[i];
            let service = claim.named.service;
            if service.deleting {
                continue;
            }
            if !claim.request.errors.is_empty() {
                self.claims[i].refusals = claim.request.errors.clone();
            } else if !claim.request.addresses.is_empty() {
                let missing: Vec<IpAddr> = claim.missing().collect();
                for ip in missing {
                    let verdict = self.check(i, ip).or_else(|refusal| self.request_by_dhcp(i, ip, refusal));
                    match verdict {
                        Ok(()) => self.assign(i, ip),
                        Err(refusal) => self.claims[i].refusals.push(refusal),
                    }
                }
                self.claims[i].refuse_missing_family();
            } else {
                self.assign_any(i);
            }
        }
    }

    /// Keeps IPv6 addresses in step with the advertised prefixes. A Service whose address uses a pool's IPv6 suffix
    /// gets an address with the same suffix under each currently advertised prefix.
    pub(super) fn follow_prefixes(&mut self) {
        if !self.pools.follows_prefixes {
            return;
        }
        for i in 0..self.claims.len() {
            let claim = &self.claims[i];
            let known = claim.addresses.iter().copied().chain(status_addresses(claim.named));
            let wanted: BTreeSet<IpAddr> = known.flat_map(|ip| self.pools.with_same_suffix(ip)).collect();
            for ip in wanted {
                let is_new = !self.claims[i].addresses.contains(&ip) && self.reserved.holder(ip).is_none();
                if is_new && self.may_keep(i, ip) {
                    self.assign(i, ip);
                }
            }
        }
    }

    /// Sorts each Service's addresses into the order in which its status lists them.
    pub(super) fn sort_addresses(&mut self) {
        let pools = self.pools;
        self.claims.iter_mut().for_each(|claim| claim.sort_addresses(|ip| pools.is_deprecated(*ip)));
    }

    /// Allocates an address for each IP family that the Service still needs. With `PreferDualStack`, one family is
    /// enough.
    fn assign_any(&mut self, index: usize) {
        let service = self.claims[index].named.service;
        let mut refusals = Vec::new();
        for family in request::families(service) {
            if self.claims[index].has(family) {
                continue;
            }
            let found = self.find(index, family);
            match found.or_else(|refusal| self.conflicting_address(index, family).ok_or(refusal)) {
                Ok(ip) => self.assign(index, ip),
                Err(refusal) => refusals.push(refusal),
            }
        }
        let claim = &mut self.claims[index];
        if claim.addresses.is_empty() || service.family_policy != FamilyPolicy::PreferDualStack {
            claim.refusals.append(&mut refusals);
        }
    }

    /// Returns the address that was allocated to the Service but is in use by another host, if any.
    ///
    /// If no other address is available, the Service keeps this one and waits for the conflict to be resolved.
    fn conflicting_address(&self, index: usize, family: Family) -> Option<IpAddr> {
        let own = self.conflicting.iter().filter(|(ip, of)| **of == index && Family::of(**ip) == family);
        // DHCP addresses are declined instead, and the server offers another.
        let own = own.map(|(ip, _)| *ip).filter(|ip| self.pools.dhcp.of(*ip).is_none());
        own.into_iter().find(|ip| !self.is_taken(*ip) && self.release_reason(index, *ip).is_none())
    }

    /// Checks whether the requested `ip` can be assigned to the Service.
    fn check(&self, index: usize, ip: IpAddr) -> Result<(), Refusal> {
        let ServiceClaim { named: NamedService { name, service }, request, .. } = &self.claims[index];
        if !request::families(service).contains(&Family::of(ip)) {
            return Err(Refusal::other_family(ip));
        }
        if let Some((by, conflict @ SharingConflict::NotServed)) = self.conflicting_service(index, ip) {
            return Err(Refusal::taken(ip, by, name, &conflict));
        }
        // kube-proxy in IPVS mode adds Service addresses to a local interface.
        let holder = if self.users.contains_key(&ip) { self.reserved.revoked_by(ip) } else { self.reserved.holder(ip) };
        if let Some(holder) = holder {
            return Err(Refusal::forbidden(ip, holder));
        }
        if self.pools.list.is_empty() {
            return Err(Refusal::no_pool());
        }
        let named_pools = self.pools.named(&request.pools);
        // If several pools hold the address, report the one that passed the most checks.
        let mut furthest = (0, Refusal::outside_pools(ip));
        for &i in self.pools.holding(ip) {
            let pool = &self.pools.list[i];
            let refusal = if !request.pools.is_empty() && !named_pools.contains(&i) {
                (1, Refusal::not_of_named_pool(ip, pool.name, &strs(&request.pools)))
            } else if !self.selects(i, index) {
                (2, Refusal::not_selected(ip, pool.name))
            } else if let Some(closed) = pool.closed() {
                (3, Refusal::closed_for(ip, closed.reason, pool.name, &closed.message))
            } else if !pool.can_assign(ip) {
                (4, Refusal::excluded_by_pool(ip, pool.name))
            } else if let Some((by, conflict)) = self.conflicting_service(index, ip) {
                (5, Refusal::taken(ip, by, name, &conflict))
            } else if self.count_like(name, ip) >= pool.pool.max_addresses {
                (5, Refusal::too_many(ip, pool.name, pool.pool.max_addresses))
            } else if self.is_leased_to_another(index, ip) {
                (5, Refusal::leased_to_another(ip))
            } else if let Some(until) = self.freed.kept_until(ip, name, self.pools) {
                (5, Refusal::kept(ip, until))
            } else {
                return Ok(());
            };
            if refusal.0 > furthest.0 {
                furthest = refusal;
            }
        }
        Err(furthest.1)
    }

    /// Finds an address in `family` for the Service, preferring a shareable address to a free one.
    fn find(&mut self, index: usize, family: Family) -> Result<IpAddr, Refusal> {
        let (pools, is_named) = (self.pools, !self.claims[index].request.pools.is_empty());
        let candidates =
            if is_named { pools.named(&self.claims[index].request.pools) } else { (0..pools.list.len()).collect() };
        let (mut open, mut closed) = (Vec::new(), None);
        let (mut on_request, mut without_family) = (Vec::new(), Vec::new());
        for i in candidates.iter().copied().filter(|i| self.selects(*i, index)) {
            let pool = &pools.list[i];
            // The invalid part of a pool might contain addresses of this family.
            if pool.total(family) == 0 && !pool.is_unreadable() && !dhcp::gives(pool.pool, family) {
                without_family.push(pool.name);
            } else if let Some(why) = pool.closed() {
                closed.get_or_insert((pool.name, why));
            } else if !pool.pool.auto_assign && !is_named {
                on_request.push(pool.name);
            } else {
                open.push(i);
            }
        }
        if let Some(ip) = self.find_shared(&open, index, family) {
            return Ok(ip);
        }
        let needs_dhcp = self.claims[index].request.by_dhcp && family == Family::V4;
        if needs_dhcp {
            open.retain(|i| dhcp::gives(pools.list[*i].pool, family));
        }
        if !is_named && family == Family::V4 {
            open.sort_by_key(|i| pools.dhcp.rank(self.claims[index].named.service, pools.list[*i].name));
        }
        let mut silent_server = None;
        for i in &open {
            if !dhcp::gives(pools.list[*i].pool, family) {
                let free = self.find_free(*i, family);
                if let Some(ip) = free {
                    return Ok(ip);
                }
            } else if silent_server.is_none() {
                let leased = self.lease_by_dhcp(*i, index, None);
                match leased {
                    // Another pool may have an address.
                    Err(refusal) if refusal.reason == StatusReason::NoDHCPLease => silent_server = Some(refusal),
                    result => return result,
                }
            }
        }
        if let Some(refusal) = silent_server {
            return Err(refusal);
        }
        if needs_dhcp {
            return Err(Refusal::no_dhcp_pool());
        }
        let kept_until = match self.find_freed(&open, index, family) {
            Some((ip, None)) => return Ok(ip),
            Some((_, until)) => until,
            None => None,
        };
        let names = |of: &[usize]| of.iter().map(|i| pools.list[*i].name).collect::<Vec<_>>();
        Err(if let Some(until) = kept_until {
            Refusal::all_kept(&names(&open), family, until)
        } else if let Some(i) = open.iter().find(|i| family == Family::V6 && pools.list[**i].awaits_prefix()) {
            Refusal::no_prefix(pools.list[*i].name)
        } else if let [only] = open[..]
            && pools.list[only].first_free(family, 0, |ip| self.reserved.holder(ip).is_none()).is_none()
        {
            let why = "its addresses are reserved, for example as a node's own IP; use unused addresses in spec.blocks";
            Refusal::closed(StatusReason::ForbiddenAddress, pools.list[only].name, why)
        } else if !open.is_empty() {
            Refusal::out_of_ips(&names(&open), family)
        } else if !on_request.is_empty() {
            Refusal::only_on_request(&on_request)
        } else if let Some((name, why)) = closed {
            Refusal::closed(why.reason, name, &why.message)
        } else if !without_family.is_empty() {
            Refusal::none_in(&without_family, family)
        } else if is_named && candidates.is_empty() {
            Refusal::no_such_pool(&strs(&self.claims[index].request.pools))
        } else if is_named {
            Refusal::named_not_selecting(&names(&candidates))
        } else if pools.list.is_empty() {
            Refusal::no_pool()
        } else {
            Refusal::no_pool_selects()
        })
    }

    /// Finds an address in `pools` that the Service can share with other Services.
    ///
    /// If several addresses qualify, prefers the address of the oldest Service, and then the lowest address. Only
    /// Services that are older than this Service are compared by age, so that the result does not depend on the order
    /// of status writes.
    fn find_shared(&self, pools: &[usize], index: usize, family: Family) -> Option<IpAddr> {
        let sharing = self.claims[index].sharing.as_ref()?;
        let shared = self.shared.get(&sharing.key).filter(|shared| !shared.is_full_for(sharing))?;
        let is_open = |ip: &IpAddr| pools.iter().any(|i| self.pools.list[*i].can_assign(*ip));
        let open = shared.addresses.iter().copied().filter(|ip| Family::of(*ip) == family && is_open(ip));
        let usable =
            open.filter(|ip| self.reserved.revoked_by(*ip).is_none() && self.conflicting_service(index, *ip).is_none());
        let oldest = |ip: &IpAddr| self.users.get(ip)?.iter().copied().filter(|user| *user < index).min();
        usable.min_by_key(|ip| (oldest(ip).unwrap_or(usize::MAX), *ip))
    }

    /// Finds the least recently released address in `pools`. Also returns the end of its cooldown in Unix seconds, or
    /// `None` if the address is available now.
    fn find_freed(&self, pools: &[usize], index: usize, family: Family) -> Option<(IpAddr, Option<i64>)> {
        let is_free = |ip: &IpAddr| {
            let is_open = pools.iter().any(|i| self.pools.list[*i].can_assign(*ip));
            Family::of(*ip) == family && is_open && self.is_unclaimed(*ip) && self.pools.dhcp.of(*ip).is_none()
        };
        let until = |ip| self.freed.kept_until(ip, self.claims[index].named.name, self.pools);
        let all = self.freed.oldest_first().into_iter().filter(is_free);
        all.map(|ip| (ip, until(ip))).min_by_key(|(_, until)| *until)
    }

    /// Finds the lowest free address in the pool. Skips released addresses, which are kept for their previous Service
    /// in case it is re-created.
    fn find_free(&mut self, pool: usize, family: Family) -> Option<IpAddr> {
        // No address is freed during assignment, so the search resumes at the cursor.
        let cursor = self.cursors[pool].get(&family).copied().unwrap_or(Some(0))?;
        let found = self.pools.list[pool].first_free(family, cursor, |ip| {
            self.is_unclaimed(ip) && !self.freed.contains(ip) && !self.conflicting.contains_key(&ip)
        });
        self.cursors[pool].insert(family, found);
        Some(address(family, found?))
    }

    /// Whether no Service has `ip`, it is not reserved, and no node had it recently.
    fn is_unclaimed(&self, ip: IpAddr) -> bool {
        !self.is_taken(ip) && self.reserved.holder(ip).is_none() && !self.reserved.is_recent(ip)
    }
}

impl ServiceClaim<'_> {
    /// Sorts the Service's addresses so that its primary IP family comes first, because many clients read only the
    /// first address.
    ///
    /// Within a family, the addresses that are already in the status keep their order, and new addresses follow in the
    /// order in which they were requested. As a result, the order does not change if the allocator restarts between two
    /// writes. Addresses under a deprecated IPv6 prefix come last.
    fn sort_addresses(&mut self, is_outdated: impl Fn(&IpAddr) -> bool) {
        let current: Vec<IpAddr> = status_addresses(self.named).collect();
        let families = request::families(self.named.service);
        let is_second = |ip: &IpAddr| families.first() != Some(&Family::of(*ip));
        let position = |list: &[IpAddr], ip: &IpAddr| list.iter().position(|one| one == ip).unwrap_or(usize::MAX);
        self.addresses.sort_by_cached_key(|ip| {
            let positions = [position(&current, ip), position(&self.request.addresses, ip)];
            (is_second(ip), is_outdated(ip), positions, *ip)
        });
    }

    /// Records an allocation failure if the Service is `RequireDualStack` but requests addresses of only one family.
    fn refuse_missing_family(&mut self) {
        let service = self.named.service;
        let is_requested = |family: &Family| self.request.addresses.iter().any(|ip| Family::of(*ip) == *family);
        if service.family_policy == FamilyPolicy::RequireDualStack
            && let Some(missing) = request::families(service).into_iter().find(|family| !is_requested(family))
        {
            self.refusals.push(Refusal::not_requested(missing));
        }
    }

    /// Requested addresses that are not assigned yet.
    fn missing(&self) -> impl Iterator<Item = IpAddr> {
        self.request.addresses.iter().copied().filter(|ip| !self.addresses.contains(ip))
    }
}

fn strs(texts: &[String]) -> Vec<&str> {
    texts.iter().map(String::as_str).collect()
}
