//! Tests with VIPs on a second L2 segment, to which the nodes connect with the interface `eth1`.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    os::unix::fs::MetadataExt,
    time::Duration,
};

use announcer::datapath::Pins;
use announcer_core::problem::ProblemKind;
use anyhow::{Context, ensure};
use serde_json::json;

use super::{ipv6, shared_cluster::FETCH_TIMEOUT};
use crate::{
    cluster::{Carrier, Cluster, READY_TIMEOUT},
    kube::{
        Kind,
        objects::{self, NAMESPACE},
    },
    lab::{
        Namespace, RoadWarrior, Shape, lan_v6,
        traffic::{Held, download, fetch, udp_request},
    },
    runner::{Case, Scope, Suite},
    wait::wait_for,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum failover time. It is shorter than the duration of a heartbeat Lease, so only liveness probes can meet it.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(14);
/// Host numbers on the second segment.
const ROUTER: u8 = 1;
const CLIENT: u8 = 101;

pub(super) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "vips_leave_leader_whose_second_interface_drops_all_frames", dead_port).limit(150),
        Case::new(Suite::Lab, "second_segment_without_node_ips_carries_traffic_and_fails_over", without_addresses)
            .long()
            .limit(180),
        Case::new(Suite::Lab, "second_segment_is_selected_while_its_subnet_contains_vip", by_subnet).long().limit(240),
        Case::new(Suite::Lab, "second_segment_named_by_policy_is_selected_and_detour_reaches_pod", by_policy)
            .long()
            .limit(180),
        Case::new(Suite::Lab, "reply_that_node_routes_into_vpn_returns_through_interface_of_request", into_vpn)
            .long()
            .limit(120),
    ]
}

/// Returns the IPv4 address of host `number` on the second segment.
fn address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 25, 170, number)
}

/// Returns the `ip` commands that assign the addresses of host `number` to `link`.
fn address_lines(link: &str, number: u8) -> [String; 2] {
    let v4 = address(number);
    [format!("addr add {v4}/24 dev {link}"), format!("addr add {}/64 dev {link} nodad", lan_v6(v4))]
}

/// Returns the name of the switch port of a machine's interface `eth1`.
fn port_of(machine: &str) -> String {
    format!("{machine}-second")
}

/// Connects a machine to the second segment. With a host `number`, its interface gets IP addresses.
fn connect(cluster: &Cluster, machine: &Namespace, name: &str, number: Option<u8>) -> anyhow::Result<()> {
    let (lan, port) = (&cluster.lab.lan, port_of(name));
    let mut lines = vec![format!("link add eth1 type veth peer name {port} netns {}", lan.name())];
    lines.extend(number.into_iter().flat_map(|number| address_lines("eth1", number)));
    lines.push("link set eth1 up".to_owned());
    machine.ip(&lines)?;
    cluster.lab.add_port("br1", &port)
}

/// Creates a cluster without agents, and a second segment with the client, the LAN's router and a dual-stack pool.
fn cluster_with_segment(scope: &Scope) -> anyhow::Result<Cluster> {
    let cluster = Cluster::without_agents(scope.run, Shape::default())?;
    let lan = &cluster.lab.lan;
    lan.ip(&["link add br1 address 02:19:96:00:01:01 type bridge".to_owned(), "link set br1 up".to_owned()])?;
    lan.ip(&address_lines("br1", ROUTER))?;
    lan.sysctl("ipv4/ip_forward", "1")?;
    lan.sysctl("ipv6/conf/all/forwarding", "1")?;
    for link in ["all", "br0"] {
        lan.sysctl(&format!("ipv4/conf/{link}/rp_filter"), "0")?;
    }
    connect(&cluster, cluster.lab.client(), "c1", Some(CLIENT))?;
    let blocks = json!([
        {"start": address(200), "stop": address(210)},
        {"start": lan_v6(address(200)), "stop": lan_v6(address(210))},
    ]);
    cluster.api().apply(&objects::pool("second", blocks))?;
    Ok(cluster)
}

/// Creates the dual-stack Service `web`, backed by all pods, and returns its VIPs.
fn serve(cluster: &Cluster) -> anyhow::Result<[IpAddr; 2]> {
    let (v4, v6) = ipv6::serve(cluster, "web")?;
    Ok([v4.into(), v6.into()])
}

/// Waits until each VIP serves TCP from exactly `pods`, which see the client's source IP, and serves UDP.
fn wait_pods(cluster: &Cluster, vips: [IpAddr; 2], pods: &[&str], limit: Duration) -> anyhow::Result<()> {
    let sources = [IpAddr::from(address(CLIENT)), lan_v6(address(CLIENT)).into()];
    wait_for(&format!("{vips:?} are served by {pods:?}"), limit, || {
        for (vip, source) in vips.into_iter().zip(sources) {
            let mut seen = BTreeSet::new();
            for _ in 0..40 {
                let response = fetch(cluster.lab.client(), SocketAddr::new(vip, 80), FETCH_TIMEOUT)?;
                ensure!(response.client.ip() == source, "{response:?}");
                seen.insert(response.pod);
            }
            ensure!(seen.iter().eq(pods), "{vip} is served by {seen:?}");
            udp_request(cluster.lab.client(), SocketAddr::new(vip, 53), b"who", FETCH_TIMEOUT)?;
        }
        Ok(true)
    })
}

/// Cuts the power of the IPv4 VIP's leader, and checks that the other nodes' pods stay reachable and keep their
/// connections. Every node must have one pod.
fn fails_over(cluster: &mut Cluster, vips: [IpAddr; 2]) -> anyhow::Result<()> {
    let leader = cluster.leader(vips[0])?;
    let (lost, others): (Vec<_>, Vec<_>) = cluster.pods.iter().partition(|pod| pod.node == leader);
    let lost: Vec<String> = lost.iter().map(|pod| pod.name.clone()).collect();
    let others: Vec<String> = others.iter().map(|pod| pod.name.clone()).collect();
    let (to, pace) = (SocketAddr::new(vips[0], 80), Duration::from_millis(200));
    let held = Held::open_with_timeout(cluster.lab.client(), to, 40, pace, WAIT_TIMEOUT)?;
    cluster.lab.lan.ip(&[format!("link set {} nomaster", port_of(&leader))])?;
    cluster.power_off(&leader, Carrier::Kept)?;
    held.give_up(&lost);
    wait_pods(cluster, vips, &others.iter().map(String::as_str).collect::<Vec<_>>(), FAILOVER_TIMEOUT)?;
    let report = held.finish()?;
    ensure!(report.broken_but_for(&[&lost[0]]).is_empty() && !report.whole.is_empty(), "{report:?}");
    Ok(())
}

/// The nodes use only an interface without an IP address, so probes and forwarded packets have no other path. Replies
/// follow the default route.
fn without_addresses(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = cluster_with_segment(scope)?;
    for node in &cluster.lab.nodes {
        connect(&cluster, &node.namespace, &node.name, None)?;
    }
    cluster.restart_agents(&["--interface", "eth1"])?;
    cluster.add_pods(&[1, 2, 3])?;
    let vips = serve(&cluster)?;
    wait_pods(&cluster, vips, &["p1-1", "p2-1", "p3-1"], WAIT_TIMEOUT)?;
    fails_over(&mut cluster, vips)
}

/// Waits until every agent serves exactly the interfaces `expected`. An agent loads the datapath for a new interface,
/// which takes as long as an agent start.
fn wait_links(cluster: &Cluster, expected: &[&str]) -> anyhow::Result<()> {
    wait_for(&format!("the agents serve {expected:?}"), READY_TIMEOUT, || {
        for (node, agent) in &cluster.agents {
            let status = agent.node_status()?;
            let links = status["interfaces"].as_array().context("the status lists no interfaces")?;
            let served: Vec<_> =
                links.iter().filter(|link| !link["mode"].is_null()).map(|link| &link["name"]).collect();
            ensure!(json!(served) == json!(expected), "{node} has {links:?}");
        }
        Ok(true)
    })
}

/// Follows an interface from the first VIP in its subnet, through an agent restart, to the deletion of the last VIP.
fn by_subnet(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = cluster_with_segment(scope)?;
    for node in &cluster.lab.nodes {
        connect(&cluster, &node.namespace, &node.name, Some(10 + node.number))?;
    }
    cluster.restart_agents(&[])?;
    cluster.add_pods(&[1, 2, 3])?;
    let mut tenant = objects::service("tenant");
    tenant["spec"] = json!({"externalIPs": [address(ROUTER), address(210)], "ports": [{"port": 80}]});
    cluster.api().apply(&tenant)?;
    wait_links(&cluster, &["eth0"])?;

    let vips = serve(&cluster)?;
    wait_links(&cluster, &["eth0", "eth1"])?;
    wait_pods(&cluster, vips, &["p1-1", "p2-1", "p3-1"], WAIT_TIMEOUT)?;
    let to = SocketAddr::new(vips[1], 80);
    let held = Held::open_with_timeout(cluster.lab.client(), to, 20, Duration::from_millis(50), WAIT_TIMEOUT)?;
    // Detaching removes the directory, so its inode shows whether the interface stayed attached.
    let pins = |cluster: &Cluster| -> anyhow::Result<u64> {
        let directory = Pins::new(&cluster.lab.bpffs(cluster.lab.node(1))).link("eth1");
        Ok(std::fs::metadata(directory)?.ino())
    };
    let before = pins(&cluster)?;
    cluster.start_agent(1, &[])?;
    cluster.wait_agents()?;
    wait_links(&cluster, &["eth0", "eth1"])?;
    ensure!(pins(&cluster)? == before, "the restarted agent detached eth1");
    let report = held.finish()?;
    ensure!(report.broken.is_empty(), "{report:?}");
    for agent in cluster.agents.values() {
        let link = &agent.node_status()?["interfaces"][1];
        ensure!(link["mode"] == "tcx" && link["attachReason"] == "additionalInterface", "{link}");
    }

    cluster.api().delete(Kind::Service, Some(NAMESPACE), "web")?;
    wait_links(&cluster, &["eth0"])?;
    let vips = serve(&cluster)?;
    wait_links(&cluster, &["eth0", "eth1"])?;
    wait_pods(&cluster, vips, &["p1-1", "p2-1", "p3-1"], WAIT_TIMEOUT)?;
    fails_over(&mut cluster, vips)
}

/// The leader's switch port leaves the second segment's VLAN. Its interface keeps carrier, and its peers still reach it
/// through the LAN.
fn dead_port(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = cluster_with_segment(scope)?;
    for node in &cluster.lab.nodes {
        connect(&cluster, &node.namespace, &node.name, Some(10 + node.number))?;
    }
    cluster.pin_leader("n1")?;
    cluster.restart_agents(&[])?;
    cluster.add_pods(&[1, 2, 3])?;
    let vips = serve(&cluster)?;
    let wait_for_n1 = || {
        wait_for("n1 is the leader", WAIT_TIMEOUT, || {
            Ok(cluster.leader(vips[0])? == "n1" && cluster.leader(vips[1])? == "n1")
        })?;
        wait_pods(&cluster, vips, &["p1-1", "p2-1", "p3-1"], WAIT_TIMEOUT)
    };
    wait_for_n1()?;
    cluster.lab.lan.ip(&[format!("link set {} nomaster", port_of("n1"))])?;
    wait_pods(&cluster, vips, &["p2-1", "p3-1"], FAILOVER_TIMEOUT)?;
    wait_for("n1 reports its interface", WAIT_TIMEOUT, || {
        cluster.agents["n1"].has_problem(ProblemKind::ProbesUnanswered, "eth1")
    })?;
    cluster.lab.add_port("br1", &port_of("n1"))?;
    wait_for_n1()
}

/// Only a policy names the interface, which has no IP address. Node n3 lacks the interface.
fn by_policy(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = cluster_with_segment(scope)?;
    for node in &cluster.lab.nodes[..2] {
        connect(&cluster, &node.namespace, &node.name, None)?;
    }
    let mut policy = objects::policy("all");
    policy["spec"]["interfaces"] = json!(["eth1"]);
    cluster.api().apply(&policy)?;
    cluster.restart_agents(&[])?;
    let pods = cluster.add_pods(&[1, 2, 3])?;
    let vips = serve(&cluster)?;
    wait_pods(&cluster, vips, &["p1-1", "p2-1", "p3-1"], WAIT_TIMEOUT)?;
    ipv6::set_pods(&cluster, "web", &pods[2..])?;
    wait_pods(&cluster, vips, &["p3-1"], WAIT_TIMEOUT)
}

/// The client reaches the VIPs through the router, but the nodes route its subnet into a VPN, as with a Tailscale subnet
/// route.
fn into_vpn(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = cluster_with_segment(scope)?;
    cluster.api().delete(Kind::Pool, None, "second")?;
    cluster.lab.client().ip(&[
        "link set eth0 down".to_owned(),
        format!("route replace default via {}", address(ROUTER)),
        format!("route replace default via {}", lan_v6(address(ROUTER))),
    ])?;
    let mut vpns = Vec::new();
    for node in &cluster.lab.nodes {
        vpns.push(RoadWarrior::connect(scope.run, &format!("road-{}", node.name), &node.namespace)?);
        let subnets = [format!("{}/24", address(0)), format!("{}/64", lan_v6(address(0)))];
        node.namespace.ip(&subnets.map(|subnet| format!("route add {subnet} dev wg0")))?;
    }
    cluster.start()?;
    ipv6::add_pool(&cluster)?;
    cluster.add_pods(&[1, 2, 3])?;
    let vips = serve(&cluster)?;
    wait_pods(&cluster, vips, &["p1-1", "p2-1", "p3-1"], WAIT_TIMEOUT)?;
    // The kernel checks only single packets against the MTU, not coalesced ones.
    for offload in ["on", "off"] {
        for pod in &cluster.pods {
            pod.namespace.text(&format!("ethtool -K eth0 tx {offload}"))?;
        }
        for vip in vips {
            let transfer = download(cluster.lab.client(), SocketAddr::new(vip, 80), 1_000_000)?;
            ensure!(transfer.sent == transfer.received, "{vip} with offload {offload}: {transfer:?}");
        }
    }
    Ok(())
}
