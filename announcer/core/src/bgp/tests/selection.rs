//! Tests of which nodes advertise which VIPs.

use crate::{
    bgp::{
        tests::{NOW, cluster, labels, plan, prefixes, service, vip},
        *,
    },
    state::{AdvertisedServices, Block, DatapathHealth, Liveness, Pool, ReportedSession, Selector},
};

const NODES: [&str; 3] = ["n1", "n2", "n3"];

fn entry(state: &mut ClusterState) -> &mut AdvertisedServices {
    &mut state.objects.bgp.advertisements.get_mut("services").unwrap().services[0]
}

pub(super) fn exclude(state: &mut ClusterState, nodes: &[&str]) {
    for node in nodes {
        let labels = &mut state.objects.nodes.get_mut(*node).unwrap().labels;
        labels.insert("node.kubernetes.io/exclude-from-external-load-balancers".to_owned(), String::new());
    }
}

fn establish(state: &mut ClusterState, nodes: &[&str]) {
    for node in nodes {
        state
            .membership
            .heartbeats_mut()
            .get_mut(*node)
            .unwrap()
            .report
            .bgp_sessions
            .insert("home/main/router".to_owned(), ReportedSession::Established);
    }
}

/// Returns the nodes that advertise a Service with a pod on n1, after `change` was applied to each node's state.
fn advertisers(change: impl Fn(&mut ClusterState)) -> Vec<&'static str> {
    let advertises = |node: &&str| {
        let mut cluster = cluster(node, 1);
        change(&mut cluster.0);
        !prefixes(&cluster).is_empty()
    };
    NODES.into_iter().filter(advertises).collect()
}

#[test]
fn excluded_node_does_not_advertise_while_another_node_can() {
    assert_eq!(advertisers(|state| exclude(state, &["n1"])), ["n2", "n3"]);
    for excluded in [["n1", "n2"], ["n1", "n3"], ["n2", "n3"]] {
        let nodes = advertisers(|state| {
            exclude(state, &excluded);
            entry(state).max_nodes = Some(1);
        });
        assert!(nodes.len() == 1 && !excluded.contains(&nodes[0]), "{nodes:?}");
    }
    let (mut state, _) = cluster("n1", 1);
    exclude(&mut state, &["n1", "n2"]);
    establish(&mut state, &NODES);
    assert_eq!(
        RouteCheck::new(&state, NOW).status(vip(1), &[service("s1")].into()),
        RouteStatus::AdvertisedBy(["n3".to_owned()].into())
    );
}

#[test]
fn node_without_agent_replaces_other_nodes_only_while_watch_is_confirmed() {
    let limit_to_one: fn(&mut ClusterState, &str) = |state, _| entry(state).max_nodes = Some(1);
    let impair_others: fn(&mut ClusterState, &str) = |state, agentless| {
        for (node, heartbeat) in state.membership.heartbeats_mut() {
            heartbeat.report.is_outdated = node != agentless;
        }
    };
    let agentless = advertisers(|state| entry(state).max_nodes = Some(1))[0];
    for prefer in [limit_to_one, impair_others] {
        let count_advertisers = |is_only_listed: bool| {
            let nodes = advertisers(|state| {
                prefer(state, agentless);
                let silent = DatapathHealth { liveness: Liveness::Alive, is_agent_silent: true, ..Default::default() };
                state.membership.datapaths_mut().insert(agentless.to_owned(), silent);
                for heartbeat in state.membership.heartbeats_mut().values_mut() {
                    heartbeat.is_only_listed = is_only_listed;
                }
            });
            nodes.into_iter().filter(|node| *node != agentless).count()
        };
        assert_eq!(count_advertisers(false), 0);
        assert!(count_advertisers(true) > 0);
    }
}

#[test]
fn excluded_node_advertises_as_last_resort() {
    assert_eq!(advertisers(|state| exclude(state, &NODES)), NODES);
    let n1_advertises = |change: fn(&mut ClusterState)| {
        let mut cluster = cluster("n1", 1);
        exclude(&mut cluster.0, &["n1", "n2"]);
        change(&mut cluster.0);
        !prefixes(&cluster).is_empty()
    };
    assert!(!n1_advertises(|_| {}));
    assert!(n1_advertises(|state| establish(state, &["n1"])), "n3 has no session");
    assert!(n1_advertises(|state| entry(state).only_with_endpoints = true), "n3 has no endpoint");
    assert!(n1_advertises(|state| {
        let dead = DatapathHealth { liveness: Liveness::Dead, ..DatapathHealth::default() };
        state.membership.datapaths_mut().insert("n3".to_owned(), dead);
    }));
}

#[test]
fn only_node_that_is_not_excluded_uses_long_graceful_restart_time() {
    let restart_time = |me: &str, excluded: &[&str]| {
        let (mut state, forwarding) = cluster(me, 1);
        exclude(&mut state, excluded);
        plan(&state, &forwarding, NOW).unwrap().sessions["home/main/router"].routes.restart_time.unwrap()
    };
    assert_eq!(NODES.map(|me| restart_time(me, &NODES[..2])), [15, 15, 120]);
    assert_eq!(NODES.map(|me| restart_time(me, &NODES)), [15; 3]);
}

#[test]
fn excluded_node_adds_vips_to_host_interface() {
    let (mut state, forwarding) = cluster("n1", 1);
    exclude(&mut state, &["n1"]);
    state.objects.bgp.clusters.get_mut("home").unwrap().addresses_on_link = true;
    for heartbeat in state.membership.heartbeats_mut().values_mut() {
        heartbeat.report.bgp_sessions.insert(format!("home/{HOST_LINK}"), ReportedSession::Established);
    }
    let host_link = plan(&state, &forwarding, NOW).unwrap().host_link.unwrap();
    assert_eq!(*host_link.addresses, BTreeSet::from([vip(1)]));
    let shown = RouteCheck::new(&state, NOW).status(vip(1), &[service("s1")].into());
    assert_eq!(shown, RouteStatus::AdvertisedBy(NODES.map(str::to_owned).into()));
}

#[test]
fn node_selector_of_bgp_cluster_config_overrides_exclusion() {
    let nodes = advertisers(|state| {
        state.objects.nodes.values_mut().for_each(|node| node.labels = labels("edge"));
        exclude(state, &["n1"]);
        let selector = Selector { match_labels: labels("edge"), ..Selector::default() };
        state.objects.bgp.clusters.get_mut("home").unwrap().node_selector = selector;
    });
    assert_eq!(nodes, NODES);
}

#[test]
fn advertisement_with_pool_selects_only_ips_of_that_pool() {
    let mut cluster = cluster("n1", 2);
    let blocks = vec![Block { first: vip(1), last: vip(1), cidr: None }];
    cluster.0.objects.pools.insert("lan".to_owned(), Pool { blocks, ..Pool::default() });
    let blocks = vec![Block { first: vip(2), last: vip(9), cidr: None }];
    cluster.0.objects.pools.insert("routed".to_owned(), Pool { blocks, ..Pool::default() });
    entry(&mut cluster.0).pools.names.insert("routed".to_owned());
    assert_eq!(prefixes(&cluster), ["10.9.0.2/32"]);
    assert_eq!(RouteCheck::new(&cluster.0, NOW).status(vip(1), &[service("s1")].into()), RouteStatus::Unwanted);
}
