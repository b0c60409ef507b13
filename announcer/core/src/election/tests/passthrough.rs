//! Election tests for VIPs in passthrough mode.

use crate::{
    election::{
        Reason,
        cluster_fixture::Cluster,
        fixtures::{NodeCount, Vip, at, endpoint, node, service, set_endpoints, state, vip},
        tests::{NOW, kill, successors},
    },
    state::{ClusterState, Endpoint, ForwardingMode, ForwardingSettings, ProxyState, TrafficPolicy},
};

fn pass_all_through(state: &mut ClusterState) {
    state.host.forwarding = Some(ForwardingSettings { mode: ForwardingMode::Passthrough, is_enforced: false });
}

/// Returns the nodes that take over the first VIP.
fn successors_of_first(state: &ClusterState) -> Vec<String> {
    successors(state, state.objects.nodes.len()).remove(&vip(0)).unwrap_or_default()
}

#[test]
fn passthrough_vips_do_not_fail_back_by_hash_alone() {
    let with_failback = || {
        let mut cluster = Cluster::new(NodeCount(3), &[Vip::with_leader(0).and_pods_on(&[1, 2]); 6]);
        cluster.edit(|state, _| state.objects.policies.get_mut("all").unwrap().fail_back = true);
        cluster
    };
    assert!(with_failback().run(1_000).iter().any(|failover| failover.reason == Reason::FailBack));
    let mut cluster = with_failback();
    cluster.edit(|state, _| pass_all_through(state));
    assert_eq!(cluster.run(1_000), []);
}

#[test]
fn passthrough_vip_with_local_policy_is_announced_only_by_node_with_serving_endpoint() {
    let mut state = state(NodeCount(3), &[Vip::without_leader()], at(NOW));
    pass_all_through(&mut state);
    state.objects.services.get_mut(&service(0)).unwrap().traffic_policy = TrafficPolicy::Local;
    let draining = Endpoint { serving: true, terminating: true, ..endpoint(Some(2), false) };
    for (endpoints, expected) in [
        (vec![endpoint(Some(1), true), endpoint(Some(2), false)], vec![node(1)]),
        (vec![endpoint(Some(1), false), draining], vec![node(2)]),
        (vec![endpoint(Some(1), false)], vec![]),
        (vec![], vec![]),
    ] {
        set_endpoints(&mut state, 0, endpoints, at(NOW));
        assert_eq!(successors_of_first(&state), expected);
    }
}

fn set_proxies(state: &mut ClusterState, proxies: [ProxyState; 3]) {
    for (n, proxy) in proxies.into_iter().enumerate() {
        state.membership.heartbeats_mut().get_mut(&node(n)).unwrap().report.proxy = proxy;
    }
}

#[test]
fn passthrough_vip_fails_over_to_node_with_best_proxy_state() {
    use ProxyState::{Ready, Restarting, Starting};
    let mut state = state(NodeCount(3), &[Vip::with_leader(0)], at(NOW));
    kill(&mut state, 0);
    let by_hash = successors_of_first(&state);
    for (better, worse) in [(Ready, Starting), (Ready, Restarting), (Restarting, Starting)] {
        for (proxies, expected) in [([Ready, better, worse], 1), ([Ready, worse, better], 2)] {
            let mut state = state.clone();
            set_proxies(&mut state, proxies);
            assert_eq!(successors_of_first(&state), by_hash, "a dsr VIP does not need the proxy");
            pass_all_through(&mut state);
            assert_eq!(successors_of_first(&state), [node(expected)], "{proxies:?}");
        }
    }
    pass_all_through(&mut state);
    set_proxies(&mut state, [Starting; 3]);
    assert_eq!(successors_of_first(&state), by_hash, "a node without a ready proxy is better than none");
}

#[test]
fn leader_keeps_passthrough_vip_during_proxy_restart_but_not_after_reboot() {
    let mut state = state(NodeCount(3), &[Vip::with_leader(0)], at(NOW));
    pass_all_through(&mut state);
    for (proxy, failovers) in [(ProxyState::Restarting, 0), (ProxyState::Starting, 1)] {
        set_proxies(&mut state, [proxy, ProxyState::Ready, ProxyState::Ready]);
        assert_eq!(successors_of_first(&state).len(), failovers, "{proxy:?}");
    }
}
