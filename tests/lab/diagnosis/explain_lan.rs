//! Checks that `announcer explain` diagnoses LAN faults and faults that affect only one client.

use std::{
    io::{ErrorKind, Read, Write},
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream},
    time::Duration,
};

use announcer_core::state::Family;
use anyhow::Context;
use serde_json::json;
use socket2::SockRef;

use super::explain::{BROKEN, Dropping, GROUP, INCONCLUSIVE, WORKS, expect, expect_of, roles, served};
use crate::support::{
    cluster::{Cluster, POOL_V6},
    kube::{
        Kind,
        objects::{self, NAMESPACE, State},
    },
    lab::{Namespace, Pod, client_address, traffic},
    runner::{Case, Scope, Suite},
    shared_cluster::FETCH_TIMEOUT,
    wait::{wait_for, wait_until},
};

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "explain_reports_faults_that_affect_one_client", clients).long(),
        Case::new(Suite::Lab, "explain_reports_connectivity_ok_when_only_application_fails", application),
        Case::new(Suite::Lab, "explain_reports_duplicate_arp_responders", others).long(),
        Case::new(Suite::Lab, "explain_reports_filtered_neighbour_solicitations", ipv6).long(),
    ]
    .into_iter()
    .map(|case| case.group(GROUP).limit(180))
    .collect()
}

fn clients(scope: &mut Scope) -> anyhow::Result<()> {
    let served = &*served(scope)?;
    let cluster = &served.cluster;
    let [leader, observer, third] = &roles(cluster, served.vip)?;
    let vip = served.vip.to_string();
    // The client retries before each run of `explain`.
    let expect_for = |number: u8, code: i32, text: &str| {
        let (client, address) = (&cluster.lab.clients[usize::from(number) - 1], client_address(number).to_string());
        let arguments = [&format!("{vip}:80"), "--from", &address];
        expect_of(&arguments, code, text, || {
            for _ in 0..12 {
                let _may_fail = traffic::fetch(client, served.http(), Duration::from_millis(100));
            }
            cluster.agents[observer].exec(&[&["explain", "--output", "json"], &arguments[..]].concat())
        })
    };
    let client = client_address(1);
    // DNS replies are never acknowledged, which must not count as a fault.
    for _ in 0..12 {
        traffic::udp_request(cluster.lab.client(), (served.vip, 53).into(), b"who", Duration::from_secs(2))?;
    }
    expect_for(1, WORKS, &format!("client/ClientConnected {client} default/web"))?;

    // A NetworkPolicy that allows only nodes and pods.
    let on_third = &cluster.node(third)?.namespace;
    let rule = Dropping::new(on_third, "ip", &format!("ip saddr {client}"))?;
    let kubectl = |arguments: &[&str]| cluster.control.kubectl_checked(arguments);
    let file = cluster.lab.run.directory().join("policies.json");
    let policy = |name: &str, kind: &str| {
        let spec = serde_json::json!({"podSelector": {}, "policyTypes": [kind]});
        serde_json::json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec})
    };
    std::fs::write(&file, format!("{}{}", policy("inside", "Ingress"), policy("outwards", "Egress")))?;
    kubectl(&["apply", "--filename", &file.display().to_string()])?;
    expect_for(1, BROKEN, &format!("client/NoReplyFromPod {third} inside"))?;
    kubectl(&["delete", "networkpolicies", "--all"])?;
    rule.remove()?;

    // A policy of the CNI, which `explain` cannot list, admits only this client.
    let others = format!("iifname eth0 ip saddr != {client}");
    let rules = cluster.lab.nodes.iter().map(|node| Dropping::new(&node.namespace, "ip", &others));
    let rules = rules.collect::<anyhow::Result<Vec<_>>>()?;
    expect_for(1, WORKS, "client/ClientConnected")?;
    rules.into_iter().try_for_each(Dropping::remove)?;

    // The route to the client points to a storage network.
    let route = format!("route add {client}/32 dev storage");
    let link = ["link add storage type veth peer name far", "link set far up", "link set storage up", &route];
    on_third.ip(&link.map(str::to_owned))?;
    expect_for(1, BROKEN, &format!("client/AsymmetricReturnPath {third} {client} storage"))?;
    on_third.ip(&["link del storage".to_owned()])?;

    // A switch with IP source guard.
    let rule = Dropping::new(&cluster.lab.lan, "bridge", &format!("iifname {third} ip saddr {vip}"))?;
    let blocked = format!("connection/ReplyDropped {third}");
    expect(cluster, observer, &["default/web:80"], BROKEN, &blocked)?;
    rule.remove()?;

    // The client's switch port drops full-size frames.
    let rule = Dropping::new(&cluster.lab.lan, "bridge", "oifname c1 meta length > 1400")?;
    expect_for(1, INCONCLUSIVE, &format!("ClientLargeFramesLost {client}"))?;
    rule.remove()?;

    // A client with a stale ARP entry that points to a former leader.
    let neighbour = |what: &str| cluster.lab.clients[1].ip(&[format!("neigh {what} {vip} dev eth0")]);
    neighbour("replace lladdr 02:19:96:00:00:99 nud permanent")?;
    let right = cluster.node(leader)?.mac;
    expect_for(2, INCONCLUSIVE, &format!("client/NoClientTraffic {} {right}", client_address(2)))?;
    neighbour("del")?;
    expect_for(2, WORKS, "client/ClientConnected")
}

/// How an application fails after it has accepted a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Refusal {
    Error,
    Reset,
}

/// Starts a failing server in a pod. It runs until the test process exits.
fn start_failing_server(pod: &Pod, port: u16, refusal: Refusal) -> anyhow::Result<()> {
    let listener = pod.namespace.run(|| TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)))?;
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let refused = match refusal {
                Refusal::Error => stream
                    .read(&mut [0; 1_024])
                    .and_then(|_| stream.write_all(b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n")),
                Refusal::Reset => SockRef::from(&stream).set_linger(Some(Duration::ZERO)),
            };
            // The client may already have disconnected.
            drop(refused);
        }
    });
    Ok(())
}

/// Sends an HTTP request and returns how the application failed. Returns `None` if there was neither a 503 response nor
/// a reset.
fn refusal(client: &Namespace, to: SocketAddr) -> anyhow::Result<Option<Refusal>> {
    client.run(|| {
        let mut stream = TcpStream::connect_timeout(&to, FETCH_TIMEOUT)?;
        stream.set_read_timeout(Some(FETCH_TIMEOUT))?;
        let mut answer = String::new();
        let read = stream.write_all(b"GET / HTTP/1.1\r\n\r\n").and_then(|()| stream.read_to_string(&mut answer));
        Ok(match read {
            Ok(_) => answer.contains(" 503 ").then_some(Refusal::Error),
            Err(error) if [ErrorKind::ConnectionReset, ErrorKind::BrokenPipe].contains(&error.kind()) => {
                Some(Refusal::Reset)
            }
            Err(error) => return Err(error.into()),
        })
    })
}

fn application(scope: &mut Scope) -> anyhow::Result<()> {
    let served = &*served(scope)?;
    let cluster = &served.cluster;
    let [_, observer, third] = &roles(cluster, served.vip)?;
    let pod = cluster.pods.iter().find(|pod| pod.node == *third).context("no pod on that node")?;
    for (port, wanted) in [(9_503, Refusal::Error), (9_504, Refusal::Reset)] {
        start_failing_server(pod, port, wanted)?;
        let mut slice = objects::slice("web", &[(pod, State::Ready)]);
        slice["ports"][0]["port"] = port.into();
        cluster.api().apply(&slice)?;
        wait_for("the client gets the error", Duration::from_secs(20), || {
            Ok(refusal(cluster.lab.client(), served.http())? == Some(wanted))
        })?;
        let said = format!("connection/Connected default/web {third}");
        expect(cluster, observer, &["default/web:80"], WORKS, &said)?;
    }
    cluster.set_pods("web", &[0, 1, 2])
}

fn others(scope: &mut Scope) -> anyhow::Result<()> {
    let served = served(scope)?;
    let [leader, observer, _] = roles(&served.cluster, served.vip)?;
    let (cluster, vip) = (&served.cluster, served.vip);
    let expect_one = |cluster: &Cluster, text: &str| expect(cluster, &observer, &["default/web:80"], BROKEN, text);

    // A node without an agent has all Service IPs on an interface, as with kube-proxy in IPVS mode.
    let machine = &cluster.lab.clients[1];
    cluster.api().apply(&json!({"kind": "Node", "metadata": {"name": "n9"}}))?;
    cluster.api().merge(Kind::Node, (None, "n9"), objects::node_status(client_address(2), true), true)?;
    let service = cluster.api().get(Kind::Service, Some(NAMESPACE), "web")?.context("there is no Service web")?;
    let cluster_ip = service["spec"]["clusterIP"].as_str().context("the Service has no ClusterIP")?;
    machine.ip(&[
        "link add kube-ipvs0 type veth peer name nowhere".to_owned(),
        format!("addr add {vip}/32 dev kube-ipvs0"),
        format!("addr add {cluster_ip}/32 dev kube-ipvs0"),
    ])?;
    let too = format!("n9 {vip} {leader}");
    expect_one(cluster, &format!("neighbours/StrictArpDisabled {too}"))?;
    // The node has only the load balancer IP, as with kube-vip.
    machine.ip(&["link del kube-ipvs0".to_owned(), format!("addr add {vip}/32 dev eth0")])?;
    expect_one(cluster, &format!("neighbours/OtherNodeAnswers OtherLoadBalancer {too}"))?;
    machine.ip(&[format!("addr del {vip}/32 dev eth0")])?;
    cluster.api().delete(Kind::Node, None, "n9")?;

    // The leader uses two interfaces on the same segment.
    let node = cluster.node(&leader)?;
    let number = node.number;
    cluster.lab.add_link(node, Ipv4Addr::new(10, 25, 150, 60))?;
    served.cluster.start_agent(number, &["--interface", "eth[01]"])?;
    served.cluster.wait_agents()?;
    let both = format!("neighbours/MultipleInterfaces {leader} {vip} eth0 eth1");
    expect_one(&served.cluster, &both)?;
    served.cluster.lab.node(number).namespace.ip(&["link del eth1".to_owned()])?;
    served.cluster.start_agent(number, &[])?;
    served.cluster.wait_agents()?;
    expect(&served.cluster, &observer, &["default/web:80"], WORKS, "connection/Connected")
}

fn ipv6(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &served(scope)?.cluster;
    cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
    cluster.api().apply(&objects::dual_stack_service("six", Family::V4))?;
    let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
    for family in [Family::V4, Family::V6] {
        cluster.api().apply(&objects::slice_of("six", &pods, family))?;
    }
    let addresses = wait_until("the Service has both addresses", Duration::from_secs(20), || {
        Ok(Some(cluster.addresses("six")?).filter(|addresses| addresses.len() == 2))
    })?;
    let leaders = addresses.iter().map(|vip| cluster.leader(*vip)).collect::<anyhow::Result<Vec<_>>>()?;
    let observer = cluster.agents.keys().find(|node| !leaders.contains(node)).context("every node is a leader")?;
    expect(cluster, observer, &["default/six:80"], WORKS, "connection/AllPortsConnected")?;

    let v6 = addresses.iter().find_map(|vip| if let IpAddr::V6(vip) = vip { Some(vip) } else { None });
    let v6 = v6.context("the Service has no IPv6 address")?;
    // The solicited-node multicast group (RFC 4291, section 2.7.1).
    let [.., a, b, c] = v6.octets();
    let solicitations = format!("ether daddr 33:33:ff:{a:02x}:{b:02x}:{c:02x} icmpv6 type nd-neighbor-solicit");
    let rule = Dropping::new(&cluster.lab.lan, "bridge", &solicitations)?;
    expect(cluster, observer, &["default/six:80"], BROKEN, &format!("neighbours/BroadcastFiltered {v6}"))?;
    rule.remove()?;
    cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), "six-lab6")?;
    cluster.remove("six")?;
    cluster.api().delete(Kind::Pool, None, "lan-v6")
}
