use super::*;
use crate::state::{
    CiliumSettings, LinkReport, PodCidrSource, StateEvent, WatchUpdate, node_state::OUT_OF_SERVICE_TAINT,
};

const SESSION: &str = "home/main/router";
const CIDRS: [&str; 2] = ["10.244.1.0/24", "fd00:244:1::/64"];
const VIP: &str = "10.9.0.1/32";

fn nets<const N: usize>(texts: [&str; N]) -> Vec<IpNet> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

fn advertise_pods(state: &mut ClusterState, name: &str, attributes: RouteAttributes) {
    let advertisement = BgpAdvertisement { labels: labels(name), pod_cidrs: Some(attributes), ..Default::default() };
    state.objects.bgp.advertisements.insert(name.to_owned(), advertisement);
}

/// Returns the view of n1, which advertises one VIP and the pod CIDRs of its Node.
fn with_pods() -> (ClusterState, Forwarding) {
    let (mut state, forwarding) = cluster("n1", 1);
    state.objects.cilium.pod_cidr_source = PodCidrSource::Node;
    own_node(&mut state).pod_cidrs = nets(CIDRS);
    advertise_pods(&mut state, "pods", RouteAttributes::default());
    (state, forwarding)
}

fn own_node(state: &mut ClusterState) -> &mut Node {
    state.objects.nodes.get_mut("n1").unwrap()
}

#[test]
fn pod_routes_have_no_med_and_lengthen_restart_time() {
    let (state, _) = with_pods();
    let mut plan = crate::plan::tests::plan(&state, NOW);
    plan.set_standing(Standing { epoch: 7, is_exiting: true });
    let routes = plan.bgp(&state, NOW).unwrap().sessions[SESSION].routes.clone();
    let has_med: Vec<bool> = routes.prefixes.values().map(|attributes| attributes.med.is_some()).collect();
    assert_eq!(has_med, [true, false, false]);
    assert_eq!((routes.pod_cidrs, routes.restart_time), (nets(CIDRS).into_iter().collect(), Some(120)));
}

#[test]
fn pod_routes_do_not_depend_on_eligibility_for_vips() {
    let changes: [fn(&mut ClusterState); 7] = [
        |state| own_node(state).unschedulable = true,
        |state| own_node(state).deleting = true,
        |state| own_node(state).network_unavailable = true,
        |state| own_node(state).taints = vec![(OUT_OF_SERVICE_TAINT.to_owned(), "NoExecute".to_owned())],
        |state| {
            let label = "node.kubernetes.io/exclude-from-external-load-balancers";
            own_node(state).labels.insert(label.to_owned(), String::new());
        },
        |state| state.objects.bgp.advertisements.get_mut("services").unwrap().services[0].max_nodes = Some(1),
        |state| {
            state.membership.heartbeats_mut().get_mut("n1").unwrap().report.ready = false;
            state.host.links.get_mut("eth0").unwrap().attached = None;
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let (mut state, forwarding) = with_pods();
        change(&mut state);
        let plan = plan(&state, &forwarding, NOW).unwrap();
        assert!(plan.is_able && plan.sessions[SESSION].routes.pod_cidrs.len() == 2, "change {index}");
    }
}

/// The report of the previous agent says that it was leaving, so the plan still lacks the VIPs.
#[test]
fn leaving_node_keeps_pod_routes_and_opens_no_session() {
    let mut cluster = with_pods();
    cluster.0.membership.heartbeats_mut().get_mut("n1").unwrap().report.leaving = true;
    assert_eq!(prefixes(&cluster), CIDRS);
    assert!(!plan(&cluster.0, &cluster.1, NOW).unwrap().is_able);
}

#[test]
fn pod_routes_follow_family_selectors_and_merge_attributes() {
    let (mut state, forwarding) = with_pods();
    let attributes = |community, preference| RouteAttributes {
        communities: [community].into(),
        local_preference: Some(preference),
        ..RouteAttributes::default()
    };
    advertise_pods(&mut state, "a", attributes(1, 200));
    advertise_pods(&mut state, "b", attributes(2, 100));
    let only_b = Selector { match_labels: labels("b"), ..Selector::default() };
    let families = [(Family::V4, Some(Selector::default())), (Family::V6, Some(only_b))].into();
    state.objects.bgp.peers.insert("peer".to_owned(), BgpPeerConfig { families, ..BgpPeerConfig::default() });
    state.objects.bgp.clusters.get_mut("home").unwrap().peers[0].config = Some("peer".to_owned());
    let plan = plan(&state, &forwarding, NOW).unwrap();
    let routes: Vec<_> = nets(CIDRS).iter().map(|cidr| plan.sessions[SESSION].routes.prefixes[cidr].clone()).collect();
    assert_eq!(routes, [RouteAttributes { communities: [1, 2].into(), ..attributes(1, 200) }, attributes(2, 100)]);
}

#[test]
fn unusable_pod_cidrs_are_reported_and_leave_vip_routes() {
    let changes: [fn(&mut ClusterState); 6] = [
        |state| state.objects.cilium.pod_cidr_source = PodCidrSource::Unsupported("multi-pool".to_owned()),
        |state| state.objects.cilium.pod_cidr_source = PodCidrSource::Unknown,
        |state| own_node(state).pod_cidrs.clear(),
        // The first is inside the LAN, the second contains it, and the third contains a node in another subnet.
        |state| own_node(state).pod_cidrs[0] = "192.0.2.128/25".parse().unwrap(),
        |state| own_node(state).pod_cidrs[0] = "192.0.0.0/16".parse().unwrap(),
        |state| state.objects.nodes.get_mut("n3").unwrap().addresses = vec![[10, 244, 1, 9].into()],
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let (mut state, forwarding) = with_pods();
        change(&mut state);
        let plan = plan(&state, &forwarding, NOW).unwrap();
        let routes = &plan.sessions[SESSION].routes;
        assert_eq!(routes.prefixes.keys().copied().collect::<Vec<_>>(), nets([VIP]), "change {index}");
        assert_eq!((plan.is_able, plan.problems.len(), routes.restart_time), (true, 1, Some(15)), "change {index}");

        state.objects.bgp.advertisements.remove("pods");
        assert_eq!(prefixes(&(state, forwarding)), [VIP]);
    }
}

#[test]
fn sessions_wait_for_cilium_node_unless_it_is_refused_or_known() {
    let listed = || [("n1".to_owned(), nets(["10.0.7.0/24"]))];
    let refusal = StateEvent::WatchError(Kind::CiliumNodes, Some("forbidden".to_owned()));
    let previous = StateEvent::PreviousRun {
        leases: Vec::new(),
        pod_cidr_source: PodCidrSource::CiliumNode,
        cilium_nodes: listed().into(),
        snapshot: [].into(),
    };
    for (events, is_able, pod_cidrs) in [
        (vec![], false, vec![]),
        (vec![refusal.clone()], true, vec![]),
        (vec![StateEvent::CiliumNodes(WatchUpdate::Replace(Vec::new()))], true, vec![]),
        (vec![StateEvent::CiliumNodes(WatchUpdate::Replace(listed().into()))], true, nets(["10.0.7.0/24"])),
        (vec![previous, refusal], true, nets(["10.0.7.0/24"])),
    ] {
        let (mut state, forwarding) = with_pods();
        state.objects.cilium.pod_cidr_source = PodCidrSource::CiliumNode;
        for event in events {
            state.apply(event, NOW);
        }
        let plan = plan(&state, &forwarding, NOW).unwrap();
        assert_eq!(plan.problems.len(), usize::from(pod_cidrs.is_empty()));
        assert_eq!(
            (plan.is_able, &plan.sessions[SESSION].routes.pod_cidrs),
            (is_able, &BTreeSet::from_iter(pod_cidrs))
        );
        assert!(state.objects.watch_errors.is_empty());
    }
}

/// A starting API server responds with 403 until it has loaded the roles.
#[test]
fn unreadable_config_map_keeps_known_pod_routes() {
    let mut cluster = with_pods();
    cluster.0.apply(StateEvent::Cilium(CiliumSettings { xdp: CiliumXdp::Unreadable, ..Default::default() }), NOW);
    assert_eq!(prefixes(&cluster), [VIP, CIDRS[0], CIDRS[1]]);
}

#[test]
fn subnet_of_other_node_counts_unless_it_contains_this_node() {
    for (address, has_routes) in [("192.0.2.3/0", true), ("10.244.0.3/16", false)] {
        let (mut state, _) = with_pods();
        let (name, mac, addresses) = ("eth0".to_owned(), Default::default(), nets([address]));
        let link = LinkReport { name, mac, addresses, up: true, mtu: 1_500, prefixes: Vec::new() };
        state.membership.heartbeats_mut().get_mut("n3").unwrap().report.links = vec![link];
        assert_eq!(pod_cidrs(&state, "n1").is_ok(), has_routes, "{address}");
    }
}
