//! Tests of the routes to VIPs in passthrough mode.

use std::time::Duration;

use crate::{
    bgp::{
        RouteCheck, RouteStatus,
        tests::{NOW, cluster, plan, prefixes, selection::exclude, service, vip},
    },
    forwarding::Forwarding,
    names,
    state::{
        ClusterState, DatapathHealth, Endpoint, Family, Liveness, Moment, Protocol, ProxyState, ReportedSession,
        TrafficPolicy, VipLease,
    },
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

/// Builds a cluster as seen by `me`, with established sessions and one passthrough Service whose pod is on n1.
fn passthrough_cluster(me: &str) -> (ClusterState, Forwarding) {
    let (mut state, forwarding) = cluster(me, 1);
    let annotations = &mut state.objects.services.get_mut(&service("s1")).unwrap().annotations;
    annotations.insert(names::FORWARDING_ANNOTATION.to_owned(), "passthrough".to_owned());
    let endpoint = Endpoint {
        port_name: String::new(),
        protocol: Protocol::Tcp,
        ip: [10, 1, 0, 1].into(),
        port: 80,
        node: Some("n1".to_owned()),
        pod: None,
        ready: true,
        serving: true,
        terminating: false,
    };
    state.objects.endpoints.insert(service("s1"), vec![endpoint].into());
    state.objects.vip_leases.insert(vip(1), VipLease { services: [service("s1")].into(), ..VipLease::default() });
    for heartbeat in state.membership.heartbeats_mut().values_mut() {
        heartbeat.report.bgp_sessions.insert("home/main/router".to_owned(), ReportedSession::Established);
    }
    (state, forwarding)
}

/// Returns the nodes among `nodes` that advertise the VIP after `change`.
fn advertisers(nodes: &[&'static str], change: impl Fn(&mut ClusterState)) -> Vec<&'static str> {
    let advertises = |node: &&str| {
        let mut cluster = passthrough_cluster(node);
        change(&mut cluster.0);
        !prefixes(&cluster).is_empty()
    };
    nodes.iter().copied().filter(advertises).collect()
}

/// Checks that exactly the nodes in `expected` advertise the VIP after `change`, and that the status names them.
fn assert_advertised_by(expected: &[&str], change: impl Fn(&mut ClusterState)) {
    assert_eq!(advertisers(&NODES, &change), expected);
    let (mut state, _) = passthrough_cluster("n1");
    change(&mut state);
    let shown = RouteCheck::new(&state, NOW).status(vip(1), &[service("s1")].into());
    assert_eq!(shown, RouteStatus::AdvertisedBy(expected.iter().map(ToString::to_string).collect()));
}

#[test]
fn passthrough_vip_with_local_policy_is_advertised_only_by_nodes_with_endpoints() {
    assert_advertised_by(&NODES, |_| {});
    assert_advertised_by(&["n1"], |state| {
        state.objects.services.get_mut(&service("s1")).unwrap().traffic_policy = TrafficPolicy::Local;
    });
}

#[test]
fn aggregated_passthrough_vip_with_local_policy_keeps_its_host_route() {
    for (policy, expected) in
        [(TrafficPolicy::Cluster, &["10.9.0.0/24"][..]), (TrafficPolicy::Local, &["10.9.0.0/24", "10.9.0.1/32"][..])]
    {
        let (mut state, forwarding) = passthrough_cluster("n1");
        state.objects.services.get_mut(&service("s1")).unwrap().traffic_policy = policy;
        state.objects.bgp.advertisements.get_mut("services").unwrap().services[0].aggregation.insert(Family::V4, 24);
        assert_eq!(prefixes(&(state, forwarding)), expected);
    }
}

#[test]
fn only_advertiser_of_passthrough_vip_uses_long_graceful_restart_time() {
    for (me, policy, expected) in
        [("n1", TrafficPolicy::Local, 120), ("n2", TrafficPolicy::Local, 15), ("n1", TrafficPolicy::Cluster, 15)]
    {
        let (mut state, forwarding) = passthrough_cluster(me);
        state.objects.services.get_mut(&service("s1")).unwrap().traffic_policy = policy;
        let plan = plan(&state, &forwarding, NOW).unwrap();
        assert_eq!(plan.sessions["home/main/router"].routes.restart_time, Some(expected), "{me} {policy:?}");
    }
}

#[test]
fn global_service_without_local_endpoints_keeps_routes_if_cilium_forwards_it() {
    for (global, policy, has_cilium, routes) in [
        ("true", TrafficPolicy::Cluster, true, 1),
        ("false", TrafficPolicy::Cluster, true, 0),
        ("true", TrafficPolicy::Local, true, 0),
        ("true", TrafficPolicy::Cluster, false, 0),
    ] {
        let (mut state, forwarding) = passthrough_cluster("n1");
        state.objects.endpoints.clear();
        state.objects.cilium.replaces_kube_proxy = has_cilium;
        let web = state.objects.services.get_mut(&service("s1")).unwrap();
        web.annotations.insert("service.cilium.io/global".to_owned(), global.to_owned());
        web.traffic_policy = policy;
        assert_eq!(prefixes(&(state, forwarding)).len(), routes, "{global} {has_cilium}");
    }
}

#[test]
fn cilium_node_annotation_that_selects_no_node_is_reported_unless_kube_proxy_forwards() {
    const KEY: &str = "service.cilium.io/node";
    let annotate = |state: &mut ClusterState, has_cilium: bool| {
        state.objects.services.get_mut(&service("s1")).unwrap().annotations.insert(KEY.to_owned(), "edge".to_owned());
        state.objects.cilium.replaces_kube_proxy = has_cilium;
    };
    assert_advertised_by(&NODES, |state| annotate(state, false));
    assert!(advertisers(&NODES, |state| annotate(state, true)).is_empty());
    let (mut state, _) = passthrough_cluster("n1");
    annotate(&mut state, true);
    let shown = RouteCheck::new(&state, NOW).status(vip(1), &[service("s1")].into());
    assert!(matches!(&shown, RouteStatus::Failing(text) if text.contains(KEY)), "{shown:?}");
}

#[test]
fn brief_suspicion_adds_no_next_hop_for_passthrough_vip() {
    let limit = |state: &mut ClusterState| {
        state.objects.bgp.advertisements.get_mut("services").unwrap().services[0].max_nodes = Some(1);
    };
    let first = advertisers(&NODES, limit)[0];
    let others: Vec<&str> = NODES.into_iter().filter(|node| *node != first).collect();
    for (millis, replacements) in [(2_900, 0), (3_000, 1)] {
        let replacing = advertisers(&others, |state| {
            limit(state);
            let dead = DatapathHealth { liveness: Liveness::Dead, ..DatapathHealth::default() };
            state.membership.datapaths_mut().insert(first.to_owned(), dead);
            state
                .membership
                .set_dead_since(first.to_owned(), Moment(NOW.0.saturating_sub(Duration::from_millis(millis))));
        });
        assert_eq!(replacing.len(), replacements, "after {millis} ms");
    }
}

#[test]
fn passthrough_vip_is_advertised_once_proxy_is_ready_and_during_its_restart() {
    use ProxyState::{Ready, Restarting, Starting};
    for (proxies, expected) in [([Ready, Restarting, Starting], &NODES[..2]), ([Starting; 3], &NODES[..])] {
        assert_advertised_by(expected, |state| {
            for (heartbeat, proxy) in state.membership.heartbeats_mut().values_mut().zip(proxies) {
                heartbeat.report.proxy = proxy;
            }
        });
    }
}

#[test]
fn excluded_nodes_advertise_passthrough_vip_only_once_other_agent_is_absent() {
    for (agent_absent, expected) in [(false, 0), (true, 2)] {
        let replacing = advertisers(&NODES[..2], |state| {
            exclude(state, &NODES[..2]);
            let silent = DatapathHealth {
                liveness: Liveness::Alive,
                is_agent_silent: true,
                agent_absence: agent_absent.then(Default::default),
                ..DatapathHealth::default()
            };
            state.membership.datapaths_mut().insert("n3".to_owned(), silent);
        });
        assert_eq!(replacing.len(), expected, "agent absent: {agent_absent}");
    }
}
