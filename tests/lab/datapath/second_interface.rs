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

use crate::{
    lab::services::ipv6,
    networks::commands::{filter, route_default},
    support::{
        cluster::{Carrier, Cluster, READY_TIMEOUT},
        kube::{
            Kind,
            objects::{self, NAMESPACE},
        },
        lab::{
            Namespace, RoadWarrior, Shape, kernel, lan_v6,
            traffic::{Held, download, fetch, udp_request},
        },
        runner::{Case, Scope, Suite},
        shared_cluster::FETCH_TIMEOUT,
        wait::wait_for,
    },
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum failover time. It is shorter than the duration of a heartbeat Lease, so only liveness probes can meet it.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(14);
/// Host numbers on the second segment.
const ROUTER: u8 = 1;
const CLIENT: u8 = 101;
/// The router's address and the second client's, in a subnet that only the router connects to.
const ROUTED_GATEWAY: Ipv4Addr = Ipv4Addr::new(10, 25, 171, 1);
const ROUTED_CLIENT: Ipv4Addr = Ipv4Addr::new(10, 25, 171, 102);
/// Number of UDP flows in a check. The chance that none of them has a given one of three nodes as its primary is 0.0005 %.
const UDP_FLOWS: usize = 30;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "vips_leave_leader_whose_second_interface_drops_all_frames", dead_port).limit(150),
        Case::new(Suite::Lab, "dead_second_interface_of_any_node_harms_only_its_pods_with_tc", |scope| {
            dead_ports_in_turn(scope, &[])
        })
        .long()
        .limit(360),
        Case::new(Suite::Lab, "dead_second_interface_of_any_node_harms_only_its_pods_with_xdp", |scope| {
            dead_ports_in_turn(scope, &["--attach-mode", "native", "--interface", "eth[01]"])
        })
        .long()
        .limit(360),
        Case::new(Suite::Lab, "udp_search_through_node_outside_second_segment_gets_reply", search_outside_segment)
            .long()
            .limit(240),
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

/// Returns the `ip` commands that assign `v4` and the corresponding IPv6 address to `link`.
fn address_lines(link: &str, v4: Ipv4Addr) -> [String; 2] {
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
    lines.extend(number.into_iter().flat_map(|number| address_lines("eth1", address(number))));
    lines.push("link set eth1 up".to_owned());
    machine.ip(&lines)?;
    cluster.lab.add_port("br1", &port)
}

/// Creates a cluster without agents, and a second segment with the client, the LAN's router and a dual-stack pool.
fn cluster_with_segment(scope: &Scope) -> anyhow::Result<Cluster> {
    let cluster = Cluster::without_agents(scope.run, Shape { clients: 2, ..Shape::default() })?;
    let lan = &cluster.lab.lan;
    lan.ip(&["link add br1 address 02:19:96:00:01:01 type bridge".to_owned(), "link set br1 up".to_owned()])?;
    lan.ip(&address_lines("br1", address(ROUTER)))?;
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

/// Makes the router drop the packets from the nodes' LAN to its other networks.
fn isolate_lan(cluster: &Cluster) -> anyhow::Result<()> {
    filter(&cluster.lab.lan, "inet", "forward", &["iifname br0 oifname != br0 drop"])
}

/// Moves the second client behind the router, and gives the nodes a second default route, through the second segment.
fn route_second_client(cluster: &Cluster) -> anyhow::Result<()> {
    let (lan, client) = (&cluster.lab.lan, &cluster.lab.clients[1]);
    lan.ip(&[format!("link add routed up type veth peer name eth1 netns {}", client.name())])?;
    // A port outside the bridge is an interface of the router, which would answer ARP requests there.
    lan.sysctl("ipv4/conf/all/arp_ignore", "1")?;
    lan.ip(&address_lines("routed", ROUTED_GATEWAY))?;
    client.ip(&["link set eth0 down".to_owned(), "link set eth1 up".to_owned()])?;
    client.ip(&address_lines("eth1", ROUTED_CLIENT))?;
    route_default(client, ROUTED_GATEWAY)?;
    let gateways = [IpAddr::from(address(ROUTER)), lan_v6(address(ROUTER)).into()];
    let routes = gateways.map(|gateway| format!("route add default via {gateway} metric 4000"));
    cluster.lab.nodes.iter().try_for_each(|node| node.namespace.ip(&routes))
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

/// Checks that each VIP answers all of [`UDP_FLOWS`] new flows from `client`, without a retransmission.
fn ensure_udp_is_served(client: &Namespace, vips: [IpAddr; 2]) -> anyhow::Result<()> {
    for vip in vips {
        let request = || udp_request(client, SocketAddr::new(vip, 53), b"who", FETCH_TIMEOUT);
        let served = (0..UDP_FLOWS).filter(|_| request().is_ok()).count();
        ensure!(served == UDP_FLOWS, "{vip} served {served} of {UDP_FLOWS} UDP requests from {}", client.name());
    }
    Ok(())
}

/// Removes the switch port of `node` from the second segment, and waits until the other nodes serve the VIPs. Each node
/// must have one pod.
fn kill_port(cluster: &Cluster, vips: [IpAddr; 2], node: &str) -> anyhow::Result<()> {
    cluster.lab.lan.ip(&[format!("link set {} nomaster", port_of(node))])?;
    let others: Vec<_> = cluster.pods.iter().filter(|pod| pod.node != node).map(|pod| pod.name.as_str()).collect();
    wait_pods(cluster, vips, &others, FAILOVER_TIMEOUT)?;
    wait_for(&format!("{node} reports its interface"), WAIT_TIMEOUT, || {
        cluster.agents[node].has_problem(ProblemKind::ProbesUnanswered, "eth1")
    })
}

/// Waits until n1 is the leader of the VIPs, and the pods of all three nodes serve them.
fn wait_led_by_n1(cluster: &Cluster, vips: [IpAddr; 2]) -> anyhow::Result<()> {
    wait_links(cluster, &["eth0", "eth1"])?;
    wait_for("n1 is the leader", WAIT_TIMEOUT, || {
        Ok(cluster.leader(vips[0])? == "n1" && cluster.leader(vips[1])? == "n1")
    })?;
    wait_pods(cluster, vips, &["p1-1", "p2-1", "p3-1"], WAIT_TIMEOUT)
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
        ensure!(link["mode"] == kernel::tc_mode_name() && link["attachReason"] == "additionalInterface", "{link}");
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
    isolate_lan(&cluster)?;
    wait_led_by_n1(&cluster, vips)?;
    kill_port(&cluster, vips, "n1")?;
    ensure_udp_is_served(cluster.lab.client(), vips)?;
    cluster.lab.add_port("br1", &port_of("n1"))?;
    wait_led_by_n1(&cluster, vips)
}

/// The port of each node fails in turn. A new UDP flow or session affinity still searches that node, by a detour, and so
/// reaches its backend node through the LAN. Its replies must leave through the second segment.
fn dead_ports_in_turn(scope: &mut Scope, flags: &'static [&'static str]) -> anyhow::Result<()> {
    let mut cluster = cluster_with_segment(scope)?;
    cluster.set_flags(flags)?;
    for node in &cluster.lab.nodes {
        connect(&cluster, &node.namespace, &node.name, Some(10 + node.number))?;
    }
    route_second_client(&cluster)?;
    isolate_lan(&cluster)?;
    if !flags.is_empty() {
        // XDP cannot forward a packet whose checksum is offloaded.
        for client in &cluster.lab.clients {
            client.text("ethtool -K eth1 tx off")?;
        }
    }
    cluster.pin_leader("n1")?;
    cluster.restart_agents(&[])?;
    cluster.add_pods(&[1, 2, 3])?;
    let vips = serve(&cluster)?;
    let (v4, v6) = ipv6::serve(&cluster, "sticky")?;
    let affinity = json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": 1}}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "sticky"), json!({"spec": affinity}), false)?;
    for node in ["n1", "n2", "n3"] {
        wait_led_by_n1(&cluster, vips)?;
        kill_port(&cluster, vips, node)?;
        for client in &cluster.lab.clients {
            ensure_udp_is_served(client, vips).with_context(|| format!("without {node}"))?;
            for vip in [IpAddr::from(v4), v6.into()] {
                fetch(client, SocketAddr::new(vip, 80), FETCH_TIMEOUT)
                    .with_context(|| format!("with session affinity, from {}, without {node}", client.name()))?;
            }
        }
        cluster.lab.lan.ip(&[format!("link set {} master br1", port_of(node))])?;
    }
    Ok(())
}

/// Nothing fails, but n3 has no interface on the second segment. It had the only pod, so new UDP flows search it.
fn search_outside_segment(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = cluster_with_segment(scope)?;
    for node in &cluster.lab.nodes[..2] {
        connect(&cluster, &node.namespace, &node.name, Some(10 + node.number))?;
    }
    isolate_lan(&cluster)?;
    cluster.restart_agents(&[])?;
    let pods = cluster.add_pods(&[3])?;
    let vips = serve(&cluster)?;
    // The agents first load the datapath for eth1.
    wait_pods(&cluster, vips, &["p3-1"], READY_TIMEOUT)?;
    let added = cluster.add_pods(&[1, 2])?;
    ipv6::set_pods(&cluster, "web", &[pods, added].concat())?;
    wait_pods(&cluster, vips, &["p1-1", "p2-1", "p3-1"], WAIT_TIMEOUT)?;
    ensure_udp_is_served(cluster.lab.client(), vips)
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
