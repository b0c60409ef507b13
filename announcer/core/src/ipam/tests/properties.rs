//! Property tests for the IP allocator: invariants that must hold for any `ClusterState`.

use std::collections::{BTreeMap, BTreeSet};

use proptest::{collection::vec, option, prelude::*, sample::subsequence};

use crate::{
    ipam::{
        fixtures::{ip, name, plans, pool, run, selecting, service, state, writes},
        *,
    },
    names,
    state::{
        Block, Condition, Family, FamilyPolicy, Ingress, Policy, Pool, Protocol, Service, ServicePort, Sharing,
        VipLease, overwrites::is_foreign,
    },
};

/// Generates an address from a small set, so that Services and pools often collide.
fn address() -> impl Strategy<Value = String> {
    prop_oneof![
        4 => (0u8..24).prop_map(|last| format!("10.0.0.{last}")),
        1 => (0u8..6).prop_map(|last| format!("fd00::{last}")),
    ]
}

fn block() -> impl Strategy<Value = String> {
    prop_oneof![
        3 => (0u8..24, 0u8..8).prop_map(|(first, len)| format!("10.0.0.{first}-10.0.0.{}", first + len)),
        2 => (0u8..6).prop_map(|n| format!("10.0.0.{}/30", n * 4)),
        2 => Just("fd00::/125".to_owned()),
    ]
}

fn a_pool() -> impl Strategy<Value = Pool> {
    let flags = (prop::bool::weighted(0.1), any::<bool>(), any::<bool>(), prop::bool::weighted(0.8), -1i32..2, 0i64..3);
    (vec(block(), 0..3), option::weighted(0.3, "[ab]"), flags, prop::bool::weighted(0.1)).prop_map(
        |(blocks, app, (disabled, allow_first_last, avoid_buggy, auto_assign, priority, created), broken)| Pool {
            selector: app.map(|app| selecting("app", &app)).unwrap_or_default(),
            errors: if broken { vec!["spec.blocks[0].cidr: broken".into()] } else { vec![] },
            disabled,
            allow_first_last,
            avoid_buggy,
            auto_assign,
            priority,
            created,
            ..pool(&blocks.iter().map(String::as_str).collect::<Vec<_>>())
        },
    )
}

fn mark(kind: &str) -> Condition {
    Condition {
        kind: kind.to_owned(),
        status: true,
        reason: "Satisfied".into(),
        message: "old".into(),
        observed_generation: None,
        last_transition: Some(1),
    }
}

/// Generates valid and invalid request annotations in announcer, Cilium, MetalLB and kube-vip syntax.
fn requests() -> impl Strategy<Value = Vec<(&'static str, String)>> {
    let ips = || vec(address(), 1..3).prop_map(|ips| ips.join(","));
    prop_oneof![
        8 => Just(vec![]),
        4 => ips().prop_map(|ips| vec![(names::IPS_ANNOTATION, ips)]),
        1 => ips().prop_map(|ips| vec![(names::IPS_ANNOTATION_METALLB, ips.clone()), (names::IPS_ANNOTATION_CILIUM, ips)]),
        1 => (ips(), ips()).prop_map(|(a, b)| vec![(names::IPS_ANNOTATION, a), (names::IPS_ANNOTATION_KUBE_VIP, b)]),
        1 => Just(vec![(names::IPS_ANNOTATION, "rubbish".to_owned())]),
        1 => Just(vec![(names::IPS_ANNOTATION, "fd00::15".to_owned())]),
        2 => "pool[0-3](,pool[0-3])?".prop_map(|pools| vec![(names::POOL_ANNOTATION, pools)]),
        1 => ("pool[0-3]", ips()).prop_map(|(pool, ips)| vec![(names::POOL_ANNOTATION, pool), (names::IPS_ANNOTATION, ips)]),
    ]
}

/// Generates IP sharing annotations, and ports from a small set so that they often collide.
fn sharing() -> impl Strategy<Value = (Vec<(&'static str, String)>, Vec<ServicePort>)> {
    let key = prop_oneof![2 => Just(None), 3 => Just(Some("x")), 1 => Just(Some("y"))];
    let port = prop_oneof![Just((Protocol::Tcp, 80)), Just((Protocol::Udp, 80)), Just((Protocol::Tcp, 443))];
    (key, option::weighted(0.7, prop_oneof![Just("*"), Just("shop,play"), Just("shop")]), vec(port, 1..3)).prop_map(
        |(key, namespaces, ports)| {
            let key = key.map(|key| (names::SHARING_KEY_ANNOTATIONS[0], key.to_owned()));
            let namespaces = namespaces.map(|text| (names::SHARING_NAMESPACES_ANNOTATIONS[0], text.to_owned()));
            let port = |(protocol, port)| ServicePort { name: String::new(), protocol, port, node_port: None };
            (key.into_iter().chain(namespaces).collect(), ports.into_iter().map(port).collect())
        },
    )
}

fn a_service() -> impl Strategy<Value = Service> {
    let class =
        prop_oneof![3 => Just(Some(names::CLASS.to_owned())), 2 => Just(None), 1 => Just(Some("other".to_owned()))];
    let families =
        prop_oneof![Just(vec![Family::V4]), Just(vec![Family::V6]), Just(vec![Family::V4, Family::V6]), Just(vec![])];
    let policy = prop_oneof![
        3 => Just(FamilyPolicy::SingleStack), 1 => Just(FamilyPolicy::PreferDualStack), 1 => Just(FamilyPolicy::RequireDualStack)
    ];
    let rest =
        (prop::bool::weighted(0.9), prop::bool::weighted(0.1), any::<bool>(), 0i64..4, prop::bool::weighted(0.1));
    let addresses = (vec(address(), 0..2), vec(address(), 0..2));
    (class, requests(), sharing(), families, policy, "[ab]", addresses, rest).prop_map(
        |(class, requests, (sharing, ports), families, family_policy, app, addresses, rest)| {
            let (load_balancer, deleting, marked, created, foreign) = rest;
            let (has, external) = addresses;
            let marks = [(marked, names::CONDITION_IPAM), (foreign, "cilium.io/IPAMRequestSatisfied")];
            Service {
                class,
                families,
                family_policy,
                load_balancer,
                deleting,
                created,
                ports,
                labels: [("app".to_owned(), app)].into(),
                annotations: requests.into_iter().chain(sharing).map(|(key, text)| (key.to_owned(), text)).collect(),
                external_ips: external.iter().map(|text| ip(text)).collect(),
                ingress: has.iter().map(|text| Ingress { ip: ip(text), ip_mode: None }).collect(),
                conditions: marks.iter().filter(|(set, _)| *set).map(|(_, kind)| mark(kind)).collect(),
                ..service()
            }
        },
    )
}

/// Returns the name of the `i`th Service. Every fourth Service is in a second namespace.
fn nth(i: usize) -> ObjectName {
    ObjectName { namespace: if i % 4 == 3 { "play" } else { "shop" }.to_owned(), name: format!("s{i}") }
}

fn cluster_state() -> impl Strategy<Value = ClusterState> {
    let leases = vec((address(), vec(0usize..9, 0..3), any::<bool>()), 0..6);
    (vec(a_pool(), 0..4), vec(a_service(), 0..8), leases, vec(address(), 0..3), any::<bool>()).prop_map(
        |(pools, services, leases, taken, own)| {
            let named: Vec<String> = (0..pools.len()).map(|i| format!("pool{i}")).collect();
            let mut state = state(named.iter().map(String::as_str).zip(pools));
            state.objects.services = services.into_iter().enumerate().map(|(i, service)| (nth(i), service)).collect();
            for (text, of, is_unchanged) in leases {
                let services: BTreeSet<ObjectName> = of.into_iter().map(nth).collect();
                let terms = |name: &ObjectName| {
                    let sharing = Sharing::of(state.objects.services.get(name)?)?;
                    Some((name.clone(), if is_unchanged { sharing.terms() } else { "others".to_owned() }))
                };
                let terms = services.iter().filter_map(terms).collect();
                let lease =
                    VipLease { services, sharing_terms: terms, resource_version: "1".into(), ..VipLease::default() };
                state.objects.vip_leases.insert(ip(&text), lease);
            }
            if own {
                state.host.addresses = taken.iter().map(|text| ip(text)).collect();
            } else {
                state.host.gateways = taken.iter().map(|text| ip(text)).collect();
            }
            let external_ips = state.objects.services.len() % 2 == 0;
            state.objects.policies.insert("all".into(), Policy { external_ips, ..Policy::default() });
            state
        },
    )
}

fn settings() -> impl Strategy<Value = IpamSettings> {
    prop_oneof![Just(Classless::Auto), Just(Classless::Yes), Just(Classless::No)]
        .prop_map(|classless| IpamSettings { classless, ..IpamSettings::default() })
}

/// Removes the details that depend on the order of API writes from the cluster state, so that two states can be
/// compared.
fn normalized(mut state: ClusterState) -> ClusterState {
    let leases = state.objects.vip_leases.values_mut().chain(state.objects.freed_addresses.values_mut());
    leases.for_each(|lease| lease.resource_version.clear());
    for service in state.objects.services.values_mut() {
        // Marks of other allocators are removed when a Service becomes ours, and left alone later.
        let [annotations, conditions] = ownership::foreign_marks(service);
        service.annotations.retain(|key, _| !annotations.contains(&key.as_str()));
        service.conditions.retain(|condition| !conditions.contains(&condition.kind.as_str()));
        service.conditions.iter_mut().for_each(|condition| condition.last_transition = None);
        service.conditions.sort_by(|a, b| a.kind.cmp(&b.kind));
    }
    state
}

/// Whether these API writes release an address and then assign it again.
///
/// In that case, an allocator restart between the writes may change which Service gets which address, because the
/// allocator prefers unused addresses for new Services.
fn passes_on(all: &[Write]) -> bool {
    let freed = |write: &Write| matches!(write, Write::DeleteLease { .. }).then(|| write.address()).flatten();
    let given = |ip| all.iter().any(|write| matches!(write, Write::CreateLease { address, .. } if *address == ip));
    all.iter().filter_map(freed).any(given)
}

/// Whether another controller has overwritten the status of a Service that must also give up all of its Leases.
///
/// Only a Lease shows that the Service had a different address. An allocator that restarts after their deletion adopts
/// the address in the status, as in a migration, while an uninterrupted one allocates a free address. Both are valid.
fn may_adopt_overwritten_status(state: &ClusterState, settings: &IpamSettings) -> bool {
    let allocations = plan(state, settings).allocations;
    ours(state, settings).iter().any(|(name, service)| {
        let leases = state.objects.vip_leases.iter().filter(|(_, lease)| lease.services.contains(name));
        let leased: Vec<IpAddr> = leases.map(|(ip, _)| *ip).collect();
        let keeps_lease = leased.iter().any(|ip| allocations.get(ip).is_some_and(|users| users.contains(name)));
        let is_overwritten = service.ingress.iter().any(|at| !leased.contains(&at.ip) && is_foreign(service, at.ip));
        is_overwritten && !leased.is_empty() && !keeps_lease
    })
}

/// The Services that the allocator serves.
fn ours(state: &ClusterState, settings: &IpamSettings) -> BTreeMap<ObjectName, Service> {
    let pools = Pools::new(state, 0);
    let ownership = ServiceOwnership::new(state, settings, &pools);
    ownership.ours.iter().map(|named| (named.name.clone(), named.service.clone())).collect()
}

fn in_a_pool(state: &ClusterState, ip: IpAddr) -> bool {
    state.objects.pools.values().any(|pool| holds(pool, ip))
}

fn holds(pool: &Pool, ip: IpAddr) -> bool {
    let holds = |block: &Block| block.first.is_ipv4() == ip.is_ipv4() && (block.first..=block.last).contains(&ip);
    pool.blocks.iter().any(holds)
}

/// Whether `ip` is in the Service's status, or the Lease for `ip` lists the Service.
fn in_service(state: &ClusterState, name: &ObjectName, ip: IpAddr) -> bool {
    let shown = state.objects.services[name].ingress.iter().any(|ingress| ingress.ip == ip);
    shown || state.objects.vip_leases.get(&ip).is_some_and(|lease| lease.services.contains(name))
}

/// Whether two Services may share an address, by the rules in the documentation.
fn may_share((one, a): (&ObjectName, &Service), (other, b): (&ObjectName, &Service)) -> bool {
    let says = |service: &Service, key: &str| service.annotations.get(key).cloned().unwrap_or_default();
    let key = names::SHARING_KEY_ANNOTATIONS[0];
    let consents = |service: &Service, to: &ObjectName| {
        let to_whom = says(service, names::SHARING_NAMESPACES_ANNOTATIONS[0]);
        to_whom == "*" || to_whom.split(',').any(|part| part == to.namespace)
    };
    let ports = |service: &Service| -> BTreeSet<_> { service.ports.iter().map(|p| (p.protocol, p.port)).collect() };
    !says(a, key).is_empty()
        && says(a, key) == says(b, key)
        && ports(a).is_disjoint(&ports(b))
        && (one.namespace == other.namespace || consents(a, other) && consents(b, one))
}

fn shows(service: &Service, ip: IpAddr) -> bool {
    service.ingress.iter().any(|ingress| ingress.ip == ip)
}

/// Generates a `ClusterState` in which IP allocation has converged, and a copy with one Service (or one pool, if
/// `of_pool`) edited.
fn an_edit(of_pool: impl Strategy<Value = bool>) -> impl Strategy<Value = (ClusterState, ClusterState, IpamSettings)> {
    let index = any::<prop::sample::Index>();
    (cluster_state(), settings(), index, a_service(), a_pool(), of_pool).prop_map(
        |(mut state, settings, index, service, pool, of_pool)| {
            plans(&mut state, &settings);
            let mut edited = state.clone();
            if of_pool && !state.objects.pools.is_empty() {
                let name = state.objects.pools.keys().nth(index.index(state.objects.pools.len())).unwrap();
                let old = state.objects.pools[name].clone();
                edited
                    .objects
                    .pools
                    .insert(name.clone(), Pool { conditions: old.conditions, counts: old.counts, ..pool });
            } else if !of_pool && !state.objects.services.is_empty() {
                let name = state.objects.services.keys().nth(index.index(state.objects.services.len())).unwrap();
                let Service { created, ingress, conditions, .. } = state.objects.services[name].clone();
                edited.objects.services.insert(name.clone(), Service { created, ingress, conditions, ..service });
            }
            (state, edited, settings)
        },
    )
}

proptest! {
    #[test]
    fn repeated_allocation_runs_do_not_change_assigned_ips(mut state in cluster_state(), settings in settings()) {
        let first = plan(&state, &settings);
        plans(&mut state, &settings);
        let leased: BTreeMap<_, _> = state.objects.vip_leases.iter().map(|(ip, lease)| (*ip, lease.services.clone())).collect();
        prop_assert_eq!(leased, first.allocations);
    }

    #[test]
    fn every_assigned_address_has_lease_and_is_unique_unless_shared(
        mut state in cluster_state(), settings in settings()
    ) {
        let allocations = plan(&state, &settings).allocations;
        plans(&mut state, &settings);
        let ours = ours(&state, &settings);
        let mut seen = BTreeMap::<IpAddr, Vec<(&ObjectName, &Service)>>::new();
        for (name, service) in &ours {
            for ip in service.ingress.iter().map(|ingress| ingress.ip) {
                // A terminating Service's status is not updated, so it may list an unassigned address.
                if service.deleting && allocations.get(&ip).is_none_or(|of| !of.contains(name)) {
                    continue;
                }
                let with = seen.entry(ip).or_default();
                prop_assert!(with.iter().all(|other| may_share(*other, (name, service))), "{} {:?}", ip, with);
                prop_assert!(state.objects.vip_leases[&ip].services.contains(name));
                with.push((name, service));
            }
        }
    }

    #[test]
    fn assigned_address_is_in_pool_not_reserved_and_matches_request(
        mut state in cluster_state(), settings in settings()
    ) {
        let before = state.clone();
        plans(&mut state, &settings);
        for (name, service) in ours(&state, &settings).into_iter().filter(|(_, service)| !service.deleting) {
            let request = request::Request::of(&service);
            for ip in service.ingress.iter().map(|ingress| ingress.ip) {
                let unreadable = state.objects.pools.values().any(|pool| !pool.errors.is_empty());
                // Without any pool, Services keep what they have.
                let may_keep = unreadable || state.objects.pools.is_empty();
                prop_assert!(in_a_pool(&state, ip) || (may_keep && in_service(&before, &name, ip)));
                prop_assert!(!state.host.gateways.contains(&ip));
                let is_leased = before.objects.vip_leases.get(&ip).is_some_and(|lease| !lease.services.is_empty());
                let is_another_s = is_leased || before.objects.services.values().any(|service| shows(service, ip));
                prop_assert!(is_another_s || in_service(&before, &name, ip) || !state.host.addresses.contains(&ip));
                if request.errors.is_empty() && !request.addresses.is_empty() {
                    prop_assert!(request.addresses.contains(&ip));
                }
                if request.errors.is_empty() && !request.pools.is_empty() && !may_keep {
                    let mut named = request.pools.iter().filter_map(|name| state.objects.pools.get(name));
                    prop_assert!(named.any(|pool| holds(pool, ip)), "{} for {:?}", ip, request.pools);
                }
            }
        }
    }

    #[test]
    fn allocator_restart_between_any_two_writes_gives_same_allocations(
        state in cluster_state(), settings in settings(), at in any::<prop::sample::Index>()
    ) {
        if may_adopt_overwritten_status(&state, &settings) {
            return Ok(());
        }
        let (mut through, mut restarted) = (state.clone(), state);
        let planned = plans(&mut through, &settings);
        if planned.iter().any(|plan| passes_on(&writes(plan))) {
            return Ok(());
        }
        let mut left = at.index(planned.iter().map(|plan| writes(plan).len()).sum::<usize>() + 1);
        for plan in &planned {
            let all = writes(plan);
            let some = left.min(all.len());
            run(&mut restarted, &all[..some]);
            left -= some;
            if some < all.len() {
                break;
            }
        }
        plans(&mut restarted, &settings);
        prop_assert_eq!(normalized(through), normalized(restarted));
    }

    #[test]
    fn allocator_restart_after_partial_writes_gives_same_allocations(
        (state, settings, grants) in (cluster_state(), settings()).prop_flat_map(|(state, settings)| {
            let grants = plan(&state, &settings).grants;
            let some = 0..=grants.len();
            (Just(state), Just(settings), subsequence(grants, some).prop_shuffle())
        })
    ) {
        let planned = plan(&state, &settings);
        if may_adopt_overwritten_status(&state, &settings) {
            return Ok(());
        }
        let (mut through, mut restarted) = (state.clone(), state);
        if plans(&mut through, &settings).iter().any(|plan| passes_on(&writes(plan))) {
            return Ok(());
        }
        run(&mut restarted, planned.releases.iter().chain(&grants).flat_map(|step| &step.writes));
        plans(&mut restarted, &settings);
        prop_assert_eq!(normalized(through), normalized(restarted));
    }

    #[test]
    fn ip_used_by_another_service_is_never_assigned_unless_shared(mut state in cluster_state(), settings in settings()) {
        // Random IPs rarely collide, so give a foreign Service the IPs that would be assigned without it.
        let mut without = state.clone();
        plans(&mut without, &settings);
        let ingress = without.objects.services.values().flat_map(|service| service.ingress.clone()).collect();
        state.objects.services.insert(nth(99), Service { class: Some("other".into()), ingress, ..service() });
        for _ in plans(&mut state.clone(), &settings) {
            let ours = ours(&state, &settings);
            for write in writes(&plan(&state, &settings)) {
                if let Write::SetService { service: name, status, .. } = &write {
                    let service = &state.objects.services[name];
                    for ip in status.addresses.iter().filter(|ip| !shows(service, **ip)) {
                        for other in state.objects.services.iter().filter(|(_, other)| shows(other, *ip)) {
                            let is_shared = ours.contains_key(other.0) && may_share(other, (name, service));
                            prop_assert!(is_shared, "{} gets {}, which {} has", name, ip, other.0);
                        }
                    }
                }
                run(&mut state, [&write]);
            }
        }
    }

    #[test]
    fn ip_allocation_is_deterministic(state in cluster_state(), settings in settings()) {
        prop_assert_eq!(plan(&state, &settings), plan(&state, &settings));
    }

    #[test]
    fn adding_services_or_pools_releases_no_address(
        mut state in cluster_state(), mut newcomer in a_service(), settings in settings()
    ) {
        // Ensure that a pool exists; without one, Services keep any address.
        state.objects.pools.entry("pool0".to_owned()).or_insert_with(|| pool(&["10.0.0.0/28"]));
        plans(&mut state, &settings);
        let before = state.clone();
        // The newcomer has no address and no mark of another allocator yet.
        newcomer.ingress.clear();
        newcomer.conditions.clear();
        newcomer.created = 99;
        state.objects.services.insert(name("newcomer"), newcomer);
        state.objects.pools.insert("zz-wider".into(), Pool { created: 99, ..pool(&["10.0.0.0/24"]) });
        for _ in plans(&mut state.clone(), &settings) {
            for write in writes(&plan(&state, &settings)) {
                run(&mut state, [&write]);
                for (name, service) in &before.objects.services {
                    let keeps = |ingress: &Ingress| shows(&state.objects.services[name], ingress.ip);
                    prop_assert!(service.ingress.iter().all(keeps), "{name} after {write:?}");
                }
                for (ip, lease) in &before.objects.vip_leases {
                    let now = state.objects.vip_leases.get(ip).map(|lease| &lease.services);
                    prop_assert!(now.is_some_and(|now| now.is_superset(&lease.services)), "{ip} after {write:?}");
                }
            }
        }
    }

    #[test]
    fn service_status_never_lists_ip_without_its_lease_object(
        (before, mut state, settings) in an_edit(any::<bool>())
    ) {
        let (old, mut ours) = (ours(&before, &settings), ours(&state, &settings));
        ours.retain(|name, _| old.contains_key(name));
        for _ in plans(&mut state.clone(), &settings) {
            for write in writes(&plan(&state, &settings)) {
                run(&mut state, [&write]);
                for (name, service) in state.objects.services.iter().filter(|(name, _)| ours.contains_key(*name)) {
                    let is_claimed = |ingress: &Ingress| state.objects.vip_leases.get(&ingress.ip).is_some_and(|lease| lease.services.contains(name));
                    prop_assert!(service.deleting || service.ingress.iter().all(is_claimed), "{name} after {write:?}");
                }
            }
        }
    }

    #[test]
    fn editing_service_does_not_release_addresses_of_other_services(
        (before, mut state, settings) in an_edit(Just(false))
    ) {
        let is_edited = |name: &ObjectName| before.objects.services[name] != state.objects.services[name];
        let others: Vec<ObjectName> = before.objects.services.keys().filter(|name| !is_edited(name)).cloned().collect();
        plans(&mut state, &settings);
        for name in others {
            let keeps = |ingress: &Ingress| shows(&state.objects.services[&name], ingress.ip);
            let had = &before.objects.services[&name].ingress;
            prop_assert!(had.iter().all(keeps), "{name} lost {had:?}");
        }
    }
}
