use announcer_core::{
    names,
    state::{ClusterState, Condition, Kind, Pool, VipLease},
};
use announcer_kube::watch::list;
use serde_json::json;

use super::{
    diff::{compare, pools},
    *,
};

/// Builds a cluster state with three Services: `shop/web` has an IP, `shop/late` is pending, and `shop/cloud` has
/// another load balancer's class.
fn state(blocks: &str) -> ClusterState {
    let service = |name: &str, class: &str, status: &str| {
        format!(
            "---\napiVersion: v1\nkind: Service\nmetadata: {{namespace: shop, name: {name}, uid: {name}}}\n\
             spec: {{type: LoadBalancer, loadBalancerClass: {class}}}\nstatus: {status}\n"
        )
    };
    let text = [
        service("web", "announcer.dev/lb", "{loadBalancer: {ingress: [{ip: 10.0.0.1}]}}"),
        service("late", "announcer.dev/lb", "{}"),
        service("cloud", "example.com/cloud", "{}"),
    ]
    .concat();
    let objects: Vec<serde_json::Value> = serde_saphyr::from_multiple(&text).unwrap();
    let mut state = ClusterState::default();
    list::add_objects(&mut state, &objects, &[Kind::Services]);
    state.objects.pools = named(&pool("lan", blocks));
    state
}

fn pool(name: &str, blocks: &str) -> Vec<announcer_kube::crd::LoadBalancerIPPool> {
    let text = format!(
        "{{kind: LoadBalancerIPPool, apiVersion: announcer.dev/v1alpha1, metadata: {{name: {name}}}, spec: {{blocks: {blocks}}}}}"
    );
    pools(serde_saphyr::from_multiple(&text).unwrap()).unwrap()
}

fn named(pools: &[announcer_kube::crd::LoadBalancerIPPool]) -> std::collections::BTreeMap<String, Pool> {
    pools.iter().map(|pool| (pool.metadata.name.clone().unwrap(), Pool { generation: 1, ..Pool::from(pool) })).collect()
}

fn report(state: &ClusterState) -> PoolsOutput {
    PoolsOutput::new(Preview::new(state, &IpamSettings::new(state, jiff::Timestamp::now().as_second())))
}

#[test]
fn pools_table_shows_allocations_and_pending_services() {
    insta::assert_snapshot!(format_report(&report(&state("[{cidr: 10.0.0.1/32}]"))), @r"
    POOL  READY  FREE IPV4  FREE IPV6
    lan   yes    0 of 1     -

    ADDRESS   POOL  SERVICES
    10.0.0.1  lan   shop/web

    shop/cloud is pending: announcer does not handle loadBalancerClass example.com/cloud; re-create the Service with class announcer.dev/lb or, if no other controller handles that class, run all agents with --classes example.com/cloud (UnknownClass)
    shop/late is pending: pool lan has no free IPv4 addresses; add a range to spec.blocks, or delete an unused Service (OutOfIPs)
    ");
}

#[test]
fn pools_json_includes_counts_addresses_and_reasons() {
    let json = serde_json::to_value(report(&state("[{cidr: 10.0.0.0/31}]"))).unwrap();
    assert_eq!(json["pools"][0]["ipv4"], json!({"total": 2, "available": 0, "used": 2}));
    assert_eq!(json["addresses"][1], json!({"address": "10.0.0.1", "pool": "lan", "services": ["shop/web"]}));
    assert_eq!(
        (json["pending"][0]["service"].clone(), json["pending"][0]["reason"].clone()),
        (json!("shop/cloud"), json!("UnknownClass"))
    );
}

#[test]
fn pool_status_counts_are_used_only_if_observed_generation_is_current() {
    let mut state = state("[{cidr: 10.0.0.0/29}]");
    state.objects.services.clear();
    let ready = Condition {
        kind: names::CONDITION_READY.into(),
        status: true,
        reason: "PoolReady".into(),
        message: "the pool is ready to allocate addresses".into(),
        observed_generation: Some(1),
        last_transition: None,
    };
    let lan = state.objects.pools.get_mut("lan").unwrap();
    lan.conditions = vec![ready];
    // One IP is configured on an interface of the allocator's node, which only the allocator can see.
    lan.counts = Some(announcer_core::state::PoolCounts { v4: [8, 7, 0], v6: [0; 3] });
    assert_eq!(report(&state).pools[0].ipv4.available, 7);
    state.objects.pools.get_mut("lan").unwrap().generation = 2;
    assert_eq!(report(&state).pools[0].ipv4.available, 8);
}

#[test]
fn pools_diff_shows_ip_changes_and_conflicting_pools() {
    let state = state("[{cidr: 10.0.0.1/32}]");
    let moved = compare(&state, &pool("lan", "[{start: 10.0.1.1, stop: 10.0.1.2}]"), &[]).unwrap();
    insta::assert_snapshot!(diff::format_report(&moved), @r"
    SERVICE    CHANGE  NOW       THEN
    shop/late  gains   -         10.0.1.1
    shop/web   moves   10.0.0.1  10.0.1.2

    shop/late: 10.0.1.1 assigned from pool lan
    shop/web: 10.0.0.1 will be replaced by 10.0.1.2: the address is no longer in any pool
    ");
    let wider = compare(&state, &pool("lan", "[{cidr: 10.0.0.0/30}]"), &[]).unwrap();
    assert_eq!(wider.services.iter().map(|change| change.service.as_str()).collect::<Vec<_>>(), ["shop/late"]);
    let overlapping = compare(&state, &pool("new", "[{cidr: 10.0.0.0/30}]"), &[]).unwrap();
    assert_eq!((overlapping.services.len(), overlapping.pools[0].reason.as_str()), (0, "PoolConflict"));
}

#[test]
fn pools_diff_shows_ips_that_services_lose_when_pool_is_deleted() {
    let mut state = state("[{cidr: 10.0.0.1/32}]");
    let delete = |state: &ClusterState| compare(state, &[], &["lan".to_owned()]).unwrap();
    assert!(delete(&state).services.is_empty(), "Services keep their IPs if no pool exists");
    state.objects.pools.extend(named(&pool("v6", "[{cidr: 'fd00::/120'}]")));
    let report = delete(&state);
    assert_eq!((report.services[0].now.len(), report.services[0].then.len()), (1, 0));
    let error = compare(&state, &[], &["typo".to_owned()]).unwrap_err().to_string();
    assert!(error.contains("typo"), "{error}");
}

#[test]
fn pools_diff_warns_of_deleting_last_pool_that_is_in_use() {
    let mut state = state("[{cidr: 10.0.0.1/32}]");
    let warning = |state: &ClusterState, delete: &[String]| compare(state, &[], delete).unwrap().warning;
    assert_eq!(warning(&state, &["lan".to_owned()]), None);
    state.objects.vip_leases.insert([10, 0, 0, 1].into(), VipLease::default());
    assert_eq!(warning(&state, &[]), None);
    assert!(warning(&state, &["lan".to_owned()]).is_some());
}

#[test]
fn invalid_pool_is_rejected_with_field_path() {
    let refused = |spec: serde_json::Value| {
        let object = json!({"apiVersion": "announcer.dev/v1alpha1", "kind": "LoadBalancerIPPool", "metadata": {"name": "lan"}, "spec": spec});
        format!("{:#}", pools(vec![object]).unwrap_err())
    };
    assert!(refused(json!({"blocks": [{"cidr": "10.0.0.0/33"}]})).contains("spec.blocks[0].cidr"));
    assert!(refused(json!({"blocks": [{"sidr": "10.0.0.0/24"}]})).contains("spec.blocks[0].sidr"));
    assert!(refused(json!({"serviceselector": {}})).contains("spec.serviceselector"));
    assert_eq!(pools(vec![json!({"kind": "Service"})]).unwrap(), []);
}
