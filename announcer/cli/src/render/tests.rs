use std::net::IpAddr;

use announcer_core::{
    election::Reason,
    hook_selection::AttachReason,
    problem::{ObjectKind, ProblemKind},
    state::{
        AttachMode, ClusterState, ConflictingHost, Moment, NodeReport, ObjectName, VipLease,
        event::{Kind, Lease, StateEvent, WatchUpdate},
    },
};
use announcer_kube::{
    view::{
        ConditionStatus,
        local::{
            BgpSessionStatus, ElectedVip, InterfaceStatus, LocalDetails, LocalNode, MapStatus, NodeWeight, PortStatus,
        },
    },
    watch,
};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::{style, view_format::Format};

const READ_AT: Timestamp = Timestamp::constant(1_000_000_000, 0);
const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 100));

fn web() -> ObjectName {
    ObjectName { namespace: "shop".to_owned(), name: "web".to_owned() }
}

/// Adds the node n1 to `state`, and a Service that has a TCP and an SCTP port.
fn cluster(mut state: ClusterState) -> ClusterState {
    let ports = json!([{"name": "a", "port": 80, "protocol": "TCP"}, {"name": "b", "port": 90, "protocol": "SCTP"}]);
    let objects = [
        json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": "n1"},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        }),
        json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "shop", "name": "web"},
            "spec": {"type": "LoadBalancer", "ports": ports}, "status": {"loadBalancer": {"ingress": [{"ip": VIP}]}},
        }),
        json!({
            "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4", "ports": ports,
            "metadata": {"namespace": "shop", "name": "web", "labels": {"kubernetes.io/service-name": "web"}},
            "endpoints": [{"addresses": ["10.244.1.5"], "nodeName": "n1", "conditions": {"ready": true}}],
        }),
    ];
    let report = NodeReport { ready: true, version: "0.1.0".to_owned(), omitted_problems: 3, ..NodeReport::default() };
    let heartbeat = Lease::Node {
        node: "n1".to_owned(),
        resource_version: "1".to_owned(),
        renew_time: READ_AT.to_string(),
        report,
    };
    let lease = VipLease { services: [web()].into(), holder: Some("n1".to_owned()), term: 3, ..VipLease::default() };
    let leases = vec![("node-n1".to_owned(), heartbeat), ("vip-192-0-2-100".to_owned(), Lease::Vip { ip: VIP, lease })];
    watch::list::add_objects(&mut state, &objects, &[Kind::Services, Kind::Nodes, Kind::EndpointSlices]);
    state.apply(StateEvent::Leases(WatchUpdate::Replace(leases)), Moment::default());
    state.objects.listed_kinds.extend(Kind::REQUIRED);
    state.admit();
    state
}

fn details() -> LocalDetails {
    let elected = ElectedVip {
        leader: Some("n1".to_owned()),
        term: 3,
        reason: Reason::Vacant,
        is_withheld: false,
        conflict: None,
        announced_on: vec!["eth0".to_owned()],
    };
    let port = PortStatus {
        address: VIP,
        port: 80,
        protocol: "TCP".to_owned(),
        mode: ForwardingMode::Dsr,
        nodes: vec![NodeWeight { name: "n1".to_owned(), weight: 2 }],
        endpoints: vec!["10.244.1.5:80".parse().unwrap()],
        tables: 1,
        flows: 12,
    };
    LocalDetails {
        node: known(),
        vips: [(VIP, elected)].into(),
        ports: Some([(web(), vec![port])].into()),
        ..LocalDetails::default()
    }
}

fn agent_view(details: &LocalDetails) -> ClusterView {
    let mut state = cluster(ClusterState::new("n1"));
    let now = watch::list::set_lease_ages(&mut state, READ_AT);
    ClusterView::on_agent(&state, details, now, READ_AT)
}

/// Asserts that `text` contains each of `parts`, regardless of colours and column widths.
#[track_caller]
fn assert_shows(text: &str, parts: &[&str]) {
    let words = style::plain(text).split_whitespace().collect::<Vec<_>>().join(" ");
    for part in parts {
        assert!(words.contains(part), "{part:?} is missing from:\n{text}");
    }
}

fn known() -> LocalNode {
    LocalNode {
        paths: Vec::new(),
        node: "n1".to_owned(),
        version: "0.1.0".to_owned(),
        layout: 2,
        pid: 42,
        kernel: "6.12.41".to_owned(),
        uptime_seconds: 3_671,
        complete: true,
        programmed: true,
        problems: vec![Problem::new(
            ProblemKind::AttachFailed,
            ObjectKind::Interface.named("eth1"),
            "cannot attach to eth1",
        )],
        peering_error: Some("no peer key is configured".to_owned()),
        tunnels: true,
        firewall_detection_pending: false,
        bfd: Some(true),
        dropped_between_nodes: Some("packets with a client source IP".to_owned()),
        interfaces: vec![InterfaceStatus {
            name: "eth0".to_owned(),
            mac: "02:00:00:00:00:01".parse().unwrap(),
            drivers: Vec::new(),
            mtu: 1500,
            up: true,
            mode: Some(AttachMode::Native),
            secondary_mode: Some(AttachMode::Tcx),
            attach_reason: Some(AttachReason::PhysicalNic),
            attach_detail: Some("the NIC supports native XDP".to_owned()),
            foreign_xdp_program: Some("cil_xdp_entry, id 7".to_owned()),
            addresses: vec!["192.0.2.1/24".to_owned()],
        }],
        vips: 2,
        announced_vips: 1,
        dependent_services: vec!["shop/db".to_owned(), "shop/web".to_owned()],
        maps: vec![MapStatus { name: "FLOWS".to_owned(), used: 3, capacity: 262_144 }],
        bgp_sessions: vec![
            BgpSessionStatus { name: "home/main/router".to_owned(), routes: Some(8), error: None },
            BgpSessionStatus {
                name: "home/main/spare".to_owned(),
                routes: None,
                error: Some("connection timed out".to_owned()),
            },
        ],
    }
}

#[test]
fn agent_and_plugin_print_same_json_except_local_details() {
    let views = [agent_view(&details()), ClusterView::new(cluster(ClusterState::default()), &[], READ_AT)];
    let [mut agent, plugin] = views.map(|view| Format::Json.status(&view).unwrap().parse::<Value>().unwrap());
    for path in ["/local", "/nodes/0/local", "/vips/0/local", "/services/0/local"] {
        assert!(agent.pointer_mut(path).unwrap().take().is_object(), "{path}");
    }
    assert_eq!(agent, plugin);
    let forwarding = &plugin["services"][0]["forwarding"];
    assert!(forwarding["mode"] == "dsr" && forwarding["reason"].to_string().contains("SCTP"), "{forwarding}");
    assert_eq!(plugin["vips"][0]["mode"], "passthrough");
}

#[test]
fn agent_view_has_mode_that_cilium_forces_on_its_node() {
    let mut state = cluster(ClusterState::new("n1"));
    state.host.cilium_first = true;
    let now = watch::list::set_lease_ages(&mut state, READ_AT);
    let view = ClusterView::on_agent(&state, &details(), now, READ_AT);
    assert_eq!(view.services[0].forwarding.mode, Some(ForwardingMode::Passthrough));
}

#[test]
fn agent_without_api_server_shows_its_node_and_fails_check() {
    let details = LocalDetails { node: LocalNode { complete: false, ..known() }, ..LocalDetails::default() };
    let view = ClusterView::on_agent(&ClusterState::default(), &details, Moment::default(), READ_AT);
    assert!(!view.passes_check());
    assert_shows(&status(&view, false), &["Unknown", "n1 is waiting for the API server"]);
}

#[test]
fn cluster_status_shows_problems_and_nodes_after_json_round_trip() {
    let mut view = agent_view(&details());
    view.findings = vec![Finding { problem: known().problems.remove(0), services: vec![web()] }];
    assert_eq!(serde_json::from_str::<ClusterView>(&Format::Json.status(&view).unwrap()).unwrap(), view);
    let parts = [
        "cannot attach to eth1",
        "Affects shop/web",
        "3 more",
        "VERSION AGENT DATAPATH TABLES",
        "0.1.0 alive alive same",
    ];
    assert_shows(&status(&view, false), &parts);
    view.findings.clear();
    assert_shows(&status(&view, false), &["No problems."]);
}

#[test]
fn node_status_shows_interfaces_and_maps() {
    insta::assert_snapshot!(node(&known()), @r"
    Node n1 · announcer 0.1.0 · Linux 6.12.41 · pid 42 · up 1h 1m
    State: up to date with the API server
    Problem (error): cannot attach to eth1
    Peers: no peer key is configured
    Traffic to other nodes is encapsulated in UDP because a hypervisor firewall drops packets with a client source IP.
    BFD: active
    VIPs announced by this node: 1 of 2
    Services that would go down with this node: shop/db, shop/web

    INTERFACE  MODE          MAC                MTU   UP   OTHER XDP PROGRAM    ADDRESSES
    eth0       native + tcx  02:00:00:00:00:01  1500  yes  cil_xdp_entry, id 7  192.0.2.1/24
    eth0 uses XDP because the NIC supports native XDP.

    MAP    USED  CAPACITY
    flows  3     262144

    BGP SESSION       ROUTES  PROBLEM
    home/main/router  8       -
    home/main/spare   -       connection timed out
    ");
}

#[test]
fn vips_table_shows_leaders_and_conflicts() {
    let mut details = details();
    let mut view = agent_view(&details);
    view.vips[0].advertised_by = vec!["n1".to_owned(), "n2".to_owned()];
    assert_shows(&vips(&view.vips, true), &["TERM LOCAL INTERFACES REASON", "n1 n1, n2 shop/web passthrough - 3 eth0"]);
    // The Lease records neither the conflict nor the loss of the leader yet.
    let host =
        ConflictingHost { mac: "02:00:00:00:00:09".parse().unwrap(), node: "n1".to_owned(), link: "eth0".to_owned() };
    let elected = details.vips.get_mut(&VIP).unwrap();
    (elected.leader, elected.conflict) = (None, Some(host.clone()));
    assert_shows(&vips(&agent_view(&details).vips, false), &["- - shop/web", &describe_conflict(VIP, &host, false)]);
}

#[test]
fn services_table_shows_backends_and_allocation_failures() {
    let mut view = agent_view(&details());
    view.services[0].problems = known().problems;
    view.services[0].conditions.push(ConditionStatus {
        kind: "announcer.dev/IPAMRequestSatisfied".to_owned(),
        status: false,
        reason: "NoPool".to_owned(),
        message: "no pool selects this Service".to_owned(),
    });
    let parts = [
        "80/TCP, 90/SCTP 1/1 n1 dsr",
        "shop/web 192.0.2.100 80/TCP dsr n1 (2) 10.244.1.5:80 12 1",
        "cannot attach to eth1 Affects shop/web",
        "shop/web: no pool selects this Service (NoPool)",
    ];
    assert_shows(&services(&view.services, false), &parts);
}

#[test]
fn dual_stack_pod_without_name_counts_once() {
    let mut view = agent_view(&details());
    let endpoints = &mut view.services[0].endpoints;
    let ipv6 = EndpointView { addresses: vec!["2001:db8::5".parse().unwrap()], ..endpoints[0].clone() };
    endpoints.push(ipv6);
    assert_shows(&services(&view.services, false), &["90/SCTP 1/1"]);
}

#[test]
fn bgp_table_shows_session_states() {
    let sessions =
        [("n1", SessionState::Established), ("n2", SessionState::Unknown)].map(|(node, state)| BgpSessionView {
            node: node.to_owned(),
            name: "lan/main/router".to_owned(),
            peer: None,
            peer_asn: None,
            local_asn: None,
            state,
            routes: (state == SessionState::Established).then_some(30),
            uptime_seconds: (state == SessionState::Established).then_some(200_000),
            error: None,
        });
    insta::assert_snapshot!(style::plain(&bgp(&sessions, false)), @r"
    NODE  SESSION          PEER  STATE        UPTIME  ROUTES
    n1    lan/main/router  -     Established  2d 7h   30
    n2    lan/main/router  -     Unknown      -       -
    ");
}

#[test]
fn long_port_list_is_cut_and_counted() {
    assert_eq!(ports(&[80, 443]), "80, 443");
    assert!(ports(&(1..=2_048).collect::<Vec<_>>()).ends_with(" 11, 12 and 2036 more"));
}

#[test]
fn headline_counts_down_and_idle_services_separately() {
    let mut view = agent_view(&details());
    let verdicts = [Verdict::Healthy, Verdict::Idle, Verdict::Idle, Verdict::Unreachable];
    view.services = verdicts.map(|health| ServiceView { health, ..view.services[0].clone() }).to_vec();
    assert_shows(&status(&view, false), &["1 of 4 Services is down, 2 are idle"]);
}

#[test]
fn status_counts_services_that_depend_on_one_node_unless_cluster_has_one() {
    let mut view = agent_view(&details());
    assert_shows(&services(&view.services, false), &["MODE DEPENDS ON", "1/1 n1 dsr n1"]);
    assert!(!status(&view, false).contains("one node"));
    view.nodes.push(NodeView { name: "n2".to_owned(), ..view.nodes[0].clone() });
    view.services.push(ServiceView { depends_on_node: None, ..view.services[0].clone() });
    assert_shows(&status(&view, false), &["1 of 2 Services depends on one node"]);
    view.services.remove(0);
    assert!(!status(&view, false).contains("one node"));
}

#[test]
fn services_with_long_names_take_one_line_each_at_80_columns() {
    let web = agent_view(&details()).services.remove(0);
    let services =
        ["envoy-network-external-b1d9befd", "envoy-network-internal-f0b82637", "dns"].map(|name| ServiceView {
            namespace: "envoy-gateway-system".to_owned(),
            name: name.to_owned(),
            health: Verdict::Unreachable,
            leaders: vec!["talos-worker-01".to_owned()],
            ..web.clone()
        });
    insta::assert_snapshot!(style::plain(&service_table(&services, false).fit(Some(80))), @r"
    SERVICE                         HEALTH       IP           READY  ANNOUNCED BY
    envoy-g…work-external-b1d9befd  Unreachable  192.0.2.100  1/1    talos-worker-01
    envoy-g…work-internal-f0b82637  Unreachable  192.0.2.100  1/1    talos-worker-01
    envoy-gateway-system/dns        Unreachable  192.0.2.100  1/1    talos-worker-01
    Use -o wide to see MODE, PORTS, DEPENDS ON.
    ");
    for (wide, width) in [(true, Some(80)), (false, None)] {
        assert_shows(&service_table(&services, wide).fit(width), &[&services[0].name, "80/TCP", "dsr"]);
    }
}
