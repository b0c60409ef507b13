use announcer_core::{cluster_problems::ClusterProblem, state::ConflictingHost};

use super::*;
use crate::observe::status::{BgpSessionStatus, MapStatus, NodeStatus, NodeWeight, PathStatus};

fn known() -> Status {
    Status {
        node: "n1".to_owned(),
        version: "0.1.0".to_owned(),
        layout: 2,
        pid: 42,
        kernel: "6.12.41".to_owned(),
        uptime_seconds: 3_671,
        complete: true,
        programmed: true,
        problems: vec!["link eth1 has no carrier".to_owned()],
        cluster_problems: vec![ClusterProblem {
            severity: Severity::Error,
            about: "Service shop/web".to_owned(),
            message: "no pool selects this Service".to_owned(),
        }],
        peers_trouble: Some("agents do not talk to each other".to_owned()),
        tunnels: true,
        firewalls_untried: false,
        bfd: Some(true),
        refused_between_nodes: Some("packets with a client's address as source".to_owned()),
        links: vec![LinkStatus {
            name: "eth0".to_owned(),
            mac: "02:00:00:00:00:01".parse().unwrap(),
            mtu: 1500,
            up: true,
            mode: Some(AttachMode::Native),
            beside: Some(AttachMode::Tcx),
            occupant: Some("cil_xdp_entry, id 7".to_owned()),
            addresses: vec!["192.0.2.1/24".to_owned()],
        }],
        nodes: vec![NodeStatus {
            name: "n1".to_owned(),
            alive: true,
            ready: true,
            leaving: false,
            version: "0.1.0".to_owned(),
            agent: Liveness::Alive,
            data_path: Liveness::Unknown,
            agent_absent: false,
            tables_out_of_sync: false,
        }],
        allocator: Some("n1".to_owned()),
        vips: 2,
        vips_led: 1,
        services: 2,
        endpoints: 6,
        maps: vec![MapStatus { name: "FLOWS".to_owned(), used: 3, capacity: 262_144 }],
        bgp: vec![
            BgpSessionStatus { name: "home/main/router".to_owned(), routes: Some(8), error: None },
            BgpSessionStatus {
                name: "home/main/spare".to_owned(),
                routes: None,
                error: Some("it does not answer".to_owned()),
            },
        ],
    }
}

#[test]
fn status_shows_the_clusters_problems_and_nodes() {
    insta::assert_snapshot!(status(&known()), @r"
    1 node, 2 addresses, 2 Services with 6 endpoints. Allocator: n1

    PROBLEM  WITH              WHAT TO DO
    error    Service shop/web  no pool selects this Service

    NODE  ALIVE  AGENT  DATAPATH  READY  LEAVING  TABLES  VERSION
    n1    yes    alive  -         yes    no       same    0.1.0
    ");
    let healthy = Status { cluster_problems: vec![], ..known() };
    assert!(status(&healthy).contains("No problems."));
}

#[test]
fn the_status_of_a_node_shows_its_links_and_maps() {
    insta::assert_snapshot!(node(&known()), @r"
    Node n1 · announcer 0.1.0 · Linux 6.12.41 · pid 42 · up 1h 1m
    State: up to date with the API server
    Problem: link eth1 has no carrier
    Peers: agents do not talk to each other
    Other nodes are reached in UDP, because firewalls at the nodes' ports refuse packets with a client's address as source.
    BFD: a router asks, and is answered.
    Addresses led here: 1 of 2

    LINK  MODE          MAC                MTU   UP   OTHER XDP PROGRAM    ADDRESSES
    eth0  native + tcx  02:00:00:00:00:01  1500  yes  cil_xdp_entry, id 7  192.0.2.1/24

    MAP    USED  CAPACITY
    flows  3     262144

    BGP SESSION       ROUTES  PROBLEM
    home/main/router  8       -
    home/main/spare   -       it does not answer
    ");
}

#[test]
fn vips_shows_who_leads() {
    let vip = VipStatus {
        address: "192.0.2.100".parse().unwrap(),
        leader: Some("n1".to_owned()),
        term: 3,
        reason: "leads".to_owned(),
        announced_on: vec!["eth0".to_owned()],
        conflict: None,
        services: vec!["default/web".to_owned(), "default/dns".to_owned()],
        routed_by: vec!["n1".to_owned(), "n2".to_owned()],
    };
    let host =
        ConflictingHost { mac: "02:00:00:00:00:09".parse().unwrap(), node: "n1".to_owned(), link: "eth0".to_owned() };
    let nobody = VipStatus {
        leader: None,
        reason: "no_node".to_owned(),
        announced_on: vec![],
        conflict: Some(host),
        services: vec![],
        routed_by: vec![],
        ..vip.clone()
    };
    insta::assert_snapshot!(vips(&[vip, nobody]), @r"
    VIP          LEADER  TERM  ANNOUNCED HERE ON  SERVICES                  REASON
    192.0.2.100  n1      3     eth0               default/web, default/dns  leads
    192.0.2.100  none    3     -                  -                         no_node

    Routers learn the way to 192.0.2.100 by BGP from n1, n2.
    192.0.2.100 is not announced, as another host has it (02:00:00:00:00:09, heard on eth0 of n1): free the address there, or take it out of the pool
    ");
}

#[test]
fn services_shows_nodes_and_why_a_service_has_no_address() {
    let web = ServiceStatus {
        namespace: "default".to_owned(),
        name: "web".to_owned(),
        addresses: vec!["192.0.2.100".parse().unwrap()],
        path: PathStatus { kind: PathKind::Datapath, why: String::new() },
        ports: vec![PortStatus {
            address: "192.0.2.100".parse().unwrap(),
            port: 80,
            protocol: "TCP".to_owned(),
            nodes: vec![NodeWeight { name: "n1".to_owned(), weight: 2 }],
            local: vec!["10.244.1.5:8080".parse().unwrap()],
            tables: 1,
            flows: 12,
        }],
        conditions: vec![],
    };
    let waits = ServiceStatus {
        name: "waits".to_owned(),
        addresses: vec![],
        path: PathStatus { kind: PathKind::None, why: String::new() },
        ports: vec![],
        conditions: vec![ConditionStatus {
            kind: "announcer.dev/IPAMRequestSatisfied".to_owned(),
            status: false,
            reason: "NoPool".to_owned(),
            message: "no pool selects this Service".to_owned(),
        }],
        ..web.clone()
    };
    insta::assert_snapshot!(services(&[web, waits]), @r"
    SERVICE        ADDRESS      PORT    PATH      NODES (WEIGHT)  ENDPOINTS HERE   FLOWS HERE  TABLES
    default/web    192.0.2.100  80/TCP  datapath  n1 (2)          10.244.1.5:8080  12          1
    default/waits  -            -       none      -               -                -           -

    default/waits: no pool selects this Service (NoPool)
    ");
}

#[test]
fn durations_have_two_units() {
    assert_eq!(duration(0), "0s");
    assert_eq!(duration(61), "1m 1s");
    assert_eq!(duration(3_600), "1h 0m");
    assert_eq!(duration(200_000), "2d 7h");
}
