//! Unit tests of the allocator.

mod foreign;
mod properties;
mod request;
mod sharing;

use std::time::{Duration, Instant};

use super::{
    fixtures::{
        SETTINGS, asking, condition, having, ip, lease, name, pool, selecting, service, settle, shown, state, write,
    },
    *,
};
use crate::{
    names,
    state::{
        Condition, Family, FamilyPolicy, Heartbeat, LinkReport, Mac, Node, NodeReport, Policy, Pool, Protocol, Service,
        ServicePort,
    },
};

pub(super) fn notes(plan: &IpamPlan) -> Vec<(&'static str, EventSeverity)> {
    let steps = plan.releases.iter().chain(&plan.grants).chain(&plan.statuses);
    steps.flat_map(|step| &step.events).map(|event| (event.reason.name(), event.severity)).collect()
}

#[test]
fn lowest_free_address_is_allocated_and_lease_is_written_before_status() {
    let mut state = state([("lan", pool(&["10.0.0.8/29"]))]);
    state.objects.services.insert(name("web"), service());
    let plan = settle(&mut state);
    assert!(matches!(plan.grants[0].writes[..], [Write::CreateLease { .. }, Write::SetService { .. }]));
    assert_eq!(notes(&plan), [("AddressAssigned", EventSeverity::Normal)]);
    assert_eq!(plan.grants[0].events[0].note, "10.0.0.8 assigned from pool lan");
    assert_eq!(shown(&state, "web"), ["10.0.0.8"]);
    assert_eq!(condition(&state, "web"), ("Satisfied".to_owned(), "10.0.0.8 assigned".to_owned()));
    assert!(super::plan(&state, &SETTINGS).is_done());
}

#[test]
fn only_steps_that_take_ip_away_count_as_release() {
    let mut served = state([("lan", pool(&["10.0.0.0/24"])), ("other", pool(&["10.1.0.0/24"]))]);
    served.objects.services.insert(name("web"), service());
    let external = Service { load_balancer: false, external_ips: [ip("10.1.0.5")].into(), ..service() };
    served.objects.services.insert(name("external"), external);
    served.objects.policies.insert("all".into(), Policy { external_ips: true, ..Policy::default() });
    settle(&mut served);
    let releases_after = |edit: fn(&mut ClusterState)| {
        let mut state = served.clone();
        edit(&mut state);
        let planned = plan(&state, &SETTINGS);
        planned.releases.iter().chain(&planned.grants).any(|step| step.releases_ip(&state.objects))
    };
    assert!(releases_after(|state| drop(state.objects.pools.remove("lan"))));
    assert!(releases_after(|state| drop(state.objects.services.remove(&name("web")))));
    assert!(releases_after(|state| state.objects.policies.clear()));
    assert!(releases_after(|state| state.objects.nodes.get_mut("n1").unwrap().addresses.push(ip("10.0.0.0"))));
    assert!(!releases_after(|state| drop(state.objects.services.insert(name("new"), service()))));
    assert!(!releases_after(|state| state.objects.vip_leases.clear()));
}

#[test]
fn deleted_service_frees_address_for_pending_service() {
    let mut state = state([("lan", pool(&["10.0.0.8/32"]))]);
    state.objects.services.insert(name("first"), service());
    state.objects.services.insert(name("second"), Service { created: 1, ..service() });
    let plan = settle(&mut state);
    assert_eq!(notes(&plan)[1], ("AddressRefused", EventSeverity::Warning));
    assert_eq!(condition(&state, "second").0, "OutOfIPs");
    state.objects.services.remove(&name("first"));
    settle(&mut state);
    assert_eq!(shown(&state, "second"), ["10.0.0.8"]);
    assert_eq!(condition(&state, "second").0, "Satisfied");
}

#[test]
fn changing_service_type_releases_address_and_removes_condition() {
    let mut state = state([("lan", pool(&["10.0.0.0/24"]))]);
    state.objects.services.insert(name("web"), service());
    settle(&mut state);
    let web = state.objects.services.get_mut(&name("web")).unwrap();
    (web.load_balancer, web.class) = (false, None);
    let plan = settle(&mut state);
    assert!(matches!(
        plan.releases[0].writes[..],
        [Write::ClearService { addresses: true, .. }, Write::ReleaseLease { .. }]
    ));
    assert_eq!(notes(&plan), [("AddressReleased", EventSeverity::Normal)]);
    assert!(state.objects.vip_leases.is_empty() && state.objects.services[&name("web")].conditions.is_empty());
    assert!(shown(&state, "web").is_empty());
}

#[test]
fn service_with_another_load_balancer_class_is_never_modified() {
    let mut state = state([("lan", pool(&["10.0.0.0/24"]))]);
    let foreign = Service { class: Some("metallb".into()), ..service() };
    state.objects.services.insert(name("theirs"), having(foreign, &["10.0.0.9"]));
    let plan = settle(&mut state);
    assert!(plan.releases.is_empty() && plan.grants.is_empty());
}

#[test]
fn disabling_pool_keeps_existing_assignments() {
    let mut state = state([("lan", pool(&["10.0.0.8/29"]))]);
    state.objects.services.insert(name("web"), service());
    settle(&mut state);
    let lan = state.objects.pools.get_mut("lan").unwrap();
    (lan.disabled, lan.allow_first_last, lan.auto_assign, lan.priority) = (true, false, false, 7);
    state.objects.pools.insert("older".into(), Pool { created: -5, ..pool(&["10.0.0.0/28"]) });
    let plan = settle(&mut state);
    assert!(plan.releases.is_empty() && plan.grants.is_empty());
    assert_eq!(shown(&state, "web"), ["10.0.0.8"]);
}

#[test]
fn shrinking_pool_moves_only_services_outside_new_range() {
    let mut state = state([("lan", pool(&["10.0.0.1-10.0.0.2"]))]);
    state.objects.services.insert(name("a"), service());
    state.objects.services.insert(name("b"), Service { created: 1, ..service() });
    settle(&mut state);
    state.objects.pools.insert("lan".into(), pool(&["10.0.0.2-10.0.0.9"]));
    let plan = settle(&mut state);
    assert_eq!(shown(&state, "a"), ["10.0.0.3"]);
    assert_eq!(shown(&state, "b"), ["10.0.0.2"]);
    let expected = [
        ("AddressReleasePending", EventSeverity::Warning),
        ("AddressReleased", EventSeverity::Warning),
        ("AddressAssigned", EventSeverity::Normal),
    ];
    assert_eq!(notes(&plan), expected);
}

#[test]
fn invalid_pool_keeps_existing_assignments() {
    let mut state = state([("lan", pool(&["10.0.0.8/29"]))]);
    state.objects.services.insert(name("web"), service());
    settle(&mut state);
    state.objects.pools.insert("lan".into(), Pool { errors: vec!["spec cannot be read".into()], ..pool(&[]) });
    let plan = settle(&mut state);
    assert!(plan.releases.is_empty() && plan.grants.is_empty());
    assert_eq!(shown(&state, "web"), ["10.0.0.8"]);
}

#[test]
fn service_ip_is_released_when_it_becomes_node_address() {
    let mut state = state([("lan", pool(&["10.0.0.0/24"]))]);
    state.objects.services.insert(name("web"), service());
    settle(&mut state);
    state.objects.nodes.insert("n2".into(), Node { addresses: vec![ip("10.0.0.0")], ..Node::default() });
    settle(&mut state);
    assert_eq!(shown(&state, "web"), ["10.0.0.1"]);
}

#[test]
fn address_added_to_interface_by_kube_proxy_is_kept() {
    let mut state = state([("lan", pool(&["10.0.0.0/24"]))]);
    state.objects.services.insert(name("web"), service());
    settle(&mut state);
    state.host.addresses.insert(ip("10.0.0.0"));
    assert!(settle(&mut state).releases.is_empty());
}

const BOTH: [Family; 2] = [Family::V4, Family::V6];

fn of_families(families: &[Family], family_policy: FamilyPolicy) -> Service {
    Service { families: families.to_vec(), family_policy, ..service() }
}

/// Allocates addresses for `service` from a pool with `blocks`. Returns the addresses and the condition's reason.
fn given(blocks: &[&str], service: Service) -> (Vec<String>, String) {
    let mut state = state([("lan", pool(blocks))]);
    state.objects.services.insert(name("web"), service);
    settle(&mut state);
    (shown(&state, "web"), condition(&state, "web").0)
}

#[test]
fn addresses_are_assigned_in_order_of_spec_ip_families() {
    let blocks = ["10.0.0.0/24", "fd00::/120"];
    let with = |families: &[Family], policy| given(&blocks, of_families(families, policy)).0;
    assert_eq!(with(&BOTH[..1], FamilyPolicy::SingleStack), ["10.0.0.0"]);
    assert_eq!(with(&BOTH[1..], FamilyPolicy::SingleStack), ["fd00::"]);
    assert_eq!(with(&BOTH, FamilyPolicy::PreferDualStack), ["10.0.0.0", "fd00::"]);
    assert_eq!(with(&[Family::V6, Family::V4], FamilyPolicy::RequireDualStack), ["fd00::", "10.0.0.0"]);
}

#[test]
fn single_stack_pool_satisfies_prefer_dual_stack_but_not_require_dual_stack() {
    let expected = |ip: &str, reason: &str| (vec![ip.to_owned()], reason.to_owned());
    for (block, ip) in [("10.0.0.0/24", "10.0.0.0"), ("fd00::/120", "fd00::")] {
        let with = |policy| given(&[block], of_families(&BOTH, policy));
        assert_eq!(with(FamilyPolicy::PreferDualStack), expected(ip, "Satisfied"));
        assert_eq!(with(FamilyPolicy::RequireDualStack), expected(ip, "NoPool"));
    }
    let asking =
        Service { families: BOTH.to_vec(), family_policy: FamilyPolicy::RequireDualStack, ..asking("fd00::5") };
    assert_eq!(given(&["fd00::/120"], asking), expected("fd00::5", "FamilyMismatch"));
}

#[test]
fn prefer_dual_stack_service_gains_and_releases_second_ip_family() {
    let mut state = state([("lan", pool(&["fd00::/120"]))]);
    state.objects.services.insert(name("web"), of_families(&BOTH, FamilyPolicy::PreferDualStack));
    settle(&mut state);
    assert_eq!(shown(&state, "web"), ["fd00::"]);
    state.objects.pools.insert("late".into(), pool(&["10.0.0.0/24"]));
    assert!(settle(&mut state).releases.is_empty());
    assert_eq!(shown(&state, "web"), ["10.0.0.0", "fd00::"]);
    for policy in [FamilyPolicy::RequireDualStack, FamilyPolicy::PreferDualStack] {
        state.objects.services.get_mut(&name("web")).unwrap().family_policy = policy;
        let plan = settle(&mut state);
        assert!(plan.releases.is_empty() && plan.grants.is_empty());
    }
    let web = state.objects.services.get_mut(&name("web")).unwrap();
    (web.family_policy, web.families) = (FamilyPolicy::SingleStack, BOTH[..1].to_vec());
    settle(&mut state);
    assert_eq!((shown(&state, "web").len(), state.objects.vip_leases.len()), (1, 1));
}

#[test]
fn subnet_router_anycast_address_is_not_allocated() {
    let mut state = state([("lan", pool(&["fd00::/64"]))]);
    let link = LinkReport {
        mtu: 1_500,
        name: "eth0".into(),
        mac: Mac::default(),
        addresses: vec!["fd00::1/64".parse().unwrap()],
        up: true,
        prefixes: Vec::new(),
    };
    let report = NodeReport { links: vec![link], ..NodeReport::default() };
    state.membership.insert_heartbeat("n2".into(), Heartbeat { report, ..Heartbeat::default() });
    state.objects.services.insert(name("web"), of_families(&BOTH[1..], FamilyPolicy::SingleStack));
    settle(&mut state);
    assert_eq!(shown(&state, "web"), ["fd00::2"]);
}

#[test]
fn address_on_node_interface_stays_assigned_but_is_not_newly_allocated() {
    let mut state = state([("lan", pool(&["10.0.0.0/30"]))]);
    let addresses = ["10.0.0.1/32", "10.0.0.2/24"].map(|text| text.parse().unwrap()).into();
    let link =
        LinkReport { mtu: 1_500, name: "eth0".into(), mac: Mac::default(), addresses, up: true, prefixes: Vec::new() };
    let report = NodeReport { links: vec![link], gateways: vec![ip("10.0.0.0")], ..NodeReport::default() };
    state.membership.insert_heartbeat("n2".into(), Heartbeat { report, ..Heartbeat::default() });
    state.objects.services.insert(name("moved"), having(service(), &["10.0.0.1"]));
    state.objects.services.insert(name("nodes"), having(service(), &["10.0.0.2"]));
    state.objects.services.insert(name("new"), service());
    settle(&mut state);
    assert_eq!(shown(&state, "moved"), ["10.0.0.1"]);
    // An address added to an interface by hand is kept and reported. The gateway's address is not assigned.
    assert_eq!([shown(&state, "nodes"), shown(&state, "new")].concat(), ["10.0.0.2", "10.0.0.3"]);
    let conditions = &state.objects.services[&name("nodes")].conditions;
    let conflict = conditions.iter().find(|condition| condition.kind == names::CONDITION_ADDRESS_CONFLICT).unwrap();
    assert!(conflict.message.contains("eth0") && conflict.message.contains("n2"), "{}", conflict.message);
    state.objects.nodes.get_mut("n1").unwrap().addresses.push(ip("10.0.0.2"));
    settle(&mut state);
    assert!(shown(&state, "nodes").is_empty(), "a Node's address must be released");
    state.objects.api_endpoints.insert(ip("10.0.0.1"));
    settle(&mut state);
    assert_eq!(shown(&state, "moved"), Vec::<String>::new(), "the API server's VIP must be released");
}

#[test]
fn allocator_skips_network_broadcast_and_recently_used_node_addresses() {
    let mut state = state([("lan", pool(&["10.0.0.0/29"]))]);
    let link = LinkReport {
        mtu: 1_500,
        name: "eth0".into(),
        mac: Mac::default(),
        addresses: vec!["10.0.0.1/29".parse().unwrap()],
        up: true,
        prefixes: Vec::new(),
    };
    let former_addresses = [(ip("10.0.0.2"), 600)].into();
    let report = NodeReport { links: vec![link], former_addresses, ..NodeReport::default() };
    state.membership.insert_heartbeat("n2".into(), Heartbeat { report, ..Heartbeat::default() });
    for text in ["a", "b", "c", "d", "e"] {
        state.objects.services.insert(name(text), service());
    }
    settle(&mut state);
    let given: Vec<String> = ["a", "b", "c", "d", "e"].iter().flat_map(|text| shown(&state, text)).collect();
    assert_eq!(given, ["10.0.0.3", "10.0.0.4", "10.0.0.5", "10.0.0.6"]);
    for (asked, reason) in [("10.0.0.7", "ForbiddenAddress"), ("10.0.0.2", "Satisfied")] {
        state.objects.services.insert(name("asks"), asking(asked));
        settle(&mut state);
        assert_eq!(condition(&state, "asks").0, reason, "{asked}");
    }
}

#[test]
fn max_addresses_per_service_limits_only_new_assignments() {
    let mut state = state([("lan", Pool { max_addresses: 1, ..pool(&["10.0.0.0/24", "fd00::/120"]) })]);
    let (families, family_policy) = (vec![Family::V4, Family::V6], FamilyPolicy::RequireDualStack);
    let both = Service { families, family_policy, ..asking("10.0.0.1,10.0.0.2,fd00::1") };
    state.objects.services.insert(name("web"), both);
    settle(&mut state);
    assert_eq!(shown(&state, "web"), ["10.0.0.1", "fd00::1"]);
    assert_eq!(condition(&state, "web").0, "TooManyAddresses");
    state.objects.pools.get_mut("lan").unwrap().max_addresses = 2;
    settle(&mut state);
    state.objects.pools.get_mut("lan").unwrap().max_addresses = 1;
    settle(&mut state);
    assert_eq!(shown(&state, "web"), ["10.0.0.1", "10.0.0.2", "fd00::1"]);
    state.objects.policies.insert("all".into(), Policy { external_ips: true, ..Policy::default() });
    let outside = Service { load_balancer: false, external_ips: [ip("10.0.0.8"), ip("10.0.0.9")].into(), ..service() };
    state.objects.services.insert(name("greedy"), outside);
    settle(&mut state);
    assert!(
        state.objects.vip_leases.contains_key(&ip("10.0.0.8"))
            && !state.objects.vip_leases.contains_key(&ip("10.0.0.9"))
    );
}

#[test]
fn previous_allocator_annotations_are_removed_once_when_service_is_adopted() {
    let settings = IpamSettings { classless: Classless::Yes, ..IpamSettings::default() };
    let mut state = state([("lan", pool(&["10.0.0.0/24"]))]);
    let mut web = having(Service { class: None, ..service() }, &["10.0.0.7"]);
    web.annotations.insert("metallb.io/ip-allocated-from-pool".into(), "first".into());
    state.objects.services.insert(name("web"), web.clone());
    assert!(settle(&mut state).allocations.is_empty(), "by default the Service is left to the other allocator");
    let mut version = 0;
    for step in plan(&state, &settings).grants {
        step.writes.iter().for_each(|one| write(&mut state, one, &mut version).unwrap());
    }
    assert!(state.objects.services[&name("web")].annotations.is_empty());
    // Without those marks, the Service stays ours when the setting goes back to its default.
    assert!(settle(&mut state).releases.is_empty());
    assert_eq!(shown(&state, "web"), ["10.0.0.7"]);
    state.objects.services.get_mut(&name("web")).unwrap().annotations = web.annotations;
    assert!(plan(&state, &settings).is_done(), "annotations that another allocator restores must not be removed again");
}

// k3s ServiceLB leaves its finalizer, but no annotation or condition.
#[test]
fn cleanup_finalizer_is_removed_once_and_only_from_adopted_service() {
    let settings = IpamSettings { classless: Classless::Yes, ..IpamSettings::default() };
    for (deleting, disabled) in [(false, false), (true, false), (false, true)] {
        let mut state = state([("lan", Pool { disabled, ..pool(&["10.0.0.0/24"]) })]);
        let web = Service { class: None, has_cleanup_finalizer: true, deleting, ..service() };
        state.objects.services.insert(name("web"), having(web, &["192.0.2.1"]));
        let has_finalizer = |state: &ClusterState| state.objects.services[&name("web")].has_cleanup_finalizer;
        settle(&mut state);
        assert!(has_finalizer(&state), "by default the Service is left to the other allocator");
        let mut version = 0;
        let mut run = |state: &mut ClusterState| {
            for _ in 0..4 {
                let plan = plan(state, &settings);
                for one in plan.releases.iter().chain(&plan.grants).flat_map(|step| &step.writes) {
                    // A second write to one Service conflicts, and the next plan repeats it.
                    let _conflict = write(state, one, &mut version);
                }
            }
        };
        run(&mut state);
        assert!(!has_finalizer(&state), "deleting: {deleting}, pool disabled: {disabled}");
        if !deleting {
            state.objects.services.get_mut(&name("web")).unwrap().has_cleanup_finalizer = true;
            run(&mut state);
            assert!(has_finalizer(&state), "a finalizer that another controller restores must not be removed again");
        }
    }
}

#[test]
fn ip_in_status_of_two_services_stays_with_service_listed_in_its_lease() {
    let mut state = state([("lan", pool(&["10.0.0.0/24"]))]);
    state.objects.services.insert(name("older"), having(service(), &["10.0.0.5"]));
    state.objects.services.insert(name("claimant"), having(Service { created: 1, ..service() }, &["10.0.0.5"]));
    state.objects.vip_leases.insert(ip("10.0.0.5"), lease(&["claimant"]));
    settle(&mut state);
    assert_eq!(
        (shown(&state, "claimant"), shown(&state, "older")),
        (vec!["10.0.0.5".to_owned()], vec!["10.0.0.0".to_owned()])
    );
}

#[test]
fn interrupted_assignment_is_completed_and_orphaned_lease_released() {
    let mut state = state([("lan", pool(&["10.0.0.0/24"]))]);
    state.objects.services.insert(name("web"), service());
    state.objects.vip_leases.insert(ip("10.0.0.77"), lease(&["web"]));
    state.objects.vip_leases.insert(ip("10.0.0.78"), lease(&["gone"]));
    state.objects.vip_leases.insert(ip("10.0.0.79"), lease(&[]));
    settle(&mut state);
    assert_eq!(shown(&state, "web"), ["10.0.0.77"]);
    assert_eq!(state.objects.vip_leases.keys().copied().collect::<Vec<_>>(), [ip("10.0.0.77")]);
}

#[test]
fn pools_are_ordered_by_priority_age_and_name() {
    let first_of = |pools: Vec<(&str, Pool)>| {
        let mut state = state(pools);
        state.objects.services.insert(name("web"), service());
        settle(&mut state);
        shown(&state, "web")
    };
    let (a, b) = (pool(&["10.0.0.0/30"]), pool(&["10.1.0.0/30"]));
    assert_eq!(first_of(vec![("a", a.clone()), ("b", b.clone())]), ["10.0.0.0"]);
    assert_eq!(first_of(vec![("a", Pool { created: 1, ..a.clone() }), ("b", b.clone())]), ["10.1.0.0"]);
    assert_eq!(first_of(vec![("a", a), ("b", Pool { priority: 1, created: 1, ..b })]), ["10.1.0.0"]);
}

#[test]
fn pool_selector_on_service_name_cannot_be_spoofed_with_labels() {
    let picky = Pool { selector: selecting("io.kubernetes.service.name", "web"), ..pool(&["10.0.0.0/24"]) };
    let mut state = state([("lan", picky)]);
    let mut imitator = service();
    imitator.labels.insert("io.kubernetes.service.name".into(), "web".into());
    state.objects.services.insert(name("imitator"), imitator);
    state.objects.services.insert(name("web"), service());
    settle(&mut state);
    assert_eq!(shown(&state, "web"), ["10.0.0.0"]);
    assert_eq!(condition(&state, "imitator").0, "PoolSelectorMismatch");
}

#[test]
fn pool_status_reports_counts_and_overlap() {
    let mut state = state([
        ("lan", Pool { allow_first_last: false, ..pool(&["10.0.0.0/29", "fd00::/64"]) }),
        ("late", Pool { created: 1, ..pool(&["10.0.0.4-10.0.0.20"]) }),
    ]);
    state.objects.services.insert(name("web"), service());
    state.host.gateways.insert(ip("10.0.0.2"));
    let plan = settle(&mut state);
    let counts = state.objects.pools["lan"].counts.unwrap();
    assert_eq!((counts.v4, counts.v6), ([6, 4, 1], [i64::MAX as u128, i64::MAX as u128, 0]));
    let conflicts = |pool: &str| {
        let conditions = &state.objects.pools[pool].conditions;
        conditions.iter().any(|condition| condition.kind == names::CONDITION_POOL_CONFLICT && condition.status)
    };
    assert!(!conflicts("lan") && conflicts("late"));
    assert!(notes(&plan).contains(&("PoolConflict", EventSeverity::Warning)));
}

#[test]
fn last_transition_time_changes_only_with_condition_status() {
    let mut state = state([("lan", pool(&["10.0.0.8/29"]))]);
    let old = Condition {
        kind: names::CONDITION_IPAM.into(),
        status: true,
        reason: "Satisfied".into(),
        message: "otherwise worded".into(),
        observed_generation: None,
        last_transition: Some(1_234),
    };
    let conditions = vec![old];
    state.objects.services.insert(name("web"), Service { conditions, ..having(service(), &["10.0.0.9"]) });
    settle(&mut state);
    assert_eq!(state.objects.services[&name("web")].conditions[0].last_transition, Some(1_234));
    state.objects.pools = [("new".to_owned(), pool(&["fd00::/64"]))].into();
    settle(&mut state);
    assert_eq!(state.objects.services[&name("web")].conditions[0].last_transition, None);
}

#[test]
fn allocates_ips_for_ten_thousand_services_in_linear_time() {
    let mut state = state([("lan", pool(&["10.0.0.0/16"])), ("small", pool(&["10.9.0.0/24"]))]);
    state.objects.pools.get_mut("small").unwrap().selector = selecting("app", "small");
    for i in 0..10_000 {
        let mut one = Service { created: 10_000 - i, uid: i.to_string(), ..service() };
        one.labels.insert("app".into(), if i % 5 == 0 { "small" } else { "big" }.into());
        state.objects.services.insert(name(&format!("s{i}")), one);
    }
    state.objects.pools.get_mut("lan").unwrap().selector = selecting("app", "big");
    let started = Instant::now();
    let first = settle(&mut state);
    assert_eq!(first.allocations.len(), 8_000 + 256);
    assert_eq!(shown(&state, "s9995"), ["10.9.0.0"]);
    assert_eq!(condition(&state, "s0").0, "OutOfIPs");
    assert!(plan(&state, &SETTINGS).is_done());
    // The limit is generous: it only has to distinguish linear from quadratic time.
    assert!(started.elapsed() < Duration::from_secs(60), "{:?}", started.elapsed());
}

#[test]
fn allocates_shared_ips_for_thousands_of_services_within_time_limit() {
    let mut state = state([("lan", pool(&["10.0.0.0/16"]))]);
    for i in 0..4_000 {
        let mut one = Service { created: i, uid: i.to_string(), ..service() };
        one.annotations.insert(names::SHARING_KEY_ANNOTATIONS[0].into(), "all".into());
        let port = if i % 4 == 0 { 80 } else { 443 };
        one.ports = vec![ServicePort { name: String::new(), protocol: Protocol::Tcp, port, node_port: None }];
        state.objects.services.insert(name(&format!("s{i}")), one);
    }
    let started = Instant::now();
    let first = plan(&state, &SETTINGS);
    assert_eq!(first.allocations.len(), 3_000);
    assert!(started.elapsed() < Duration::from_secs(60), "{:?}", started.elapsed());
}
