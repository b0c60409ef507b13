//! Coexistence with kube-proxy (iptables and nftables modes) and a masquerading CNI.

mod passthrough;
mod reply_rule;

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use announcer_core::state::Family;
use anyhow::{Context, bail, ensure};
use serde_json::json;
use socket2::{Domain, Socket, Type};

pub(crate) use self::reply_rule::masquerade_like_cilium;
use crate::support::{
    cluster::{Build, Cluster, POOL_V6},
    kube::{
        KubeProxy, Rules, masquerade,
        objects::{self, State},
    },
    lab::{Namespace, Node, Shape, client_address, lan_v6, node_address, pod_v6, traffic},
    runner::{Case, Scope, Suite},
    shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT},
    wait::{wait_for, wait_until},
};

/// The Service port and target port of Service `late`, which is used to test delayed replies.
const LATE: u16 = 5300;
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

type Show = fn(&mut KubeProxyCluster) -> anyhow::Result<()>;

pub(crate) fn cases() -> Vec<Case> {
    let behaviours: [(&str, Show); 5] = [
        ("source_ip_is_preserved", source_ip),
        ("nodes_and_pods_reach_vip", in_cluster),
        ("replies_use_vip_after_conntrack_expiry", late_replies),
        ("pod_egress_is_still_masqueraded", masqueraded),
        ("client_can_reach_vip_and_node_port_from_same_source_port", node_port),
    ];
    let case = |name: String, rules, show: Show| {
        Case::new(Suite::Lab, name, move |scope| show(KubeProxyCluster::of(scope, rules)?))
            .group("kube-proxy")
            .limit(120)
    };
    let mut cases = Vec::new();
    for rules in [Rules::Iptables, Rules::Nftables] {
        for (what, show) in behaviours {
            cases.push(case(format!("{what}_with_kube_proxy_{}", rules.name()), rules, show));
        }
    }
    cases.push(
        Case::new(Suite::Lab, "masquerade_exemption_ignores_marks_set_by_other_software", reply_rule::foreign_marks)
            .group("kube-proxy"),
    );
    let name = "replies_use_vip_after_conntrack_expiry_with_cilium_iptables_masquerading";
    cases.push(case(name.to_owned(), Rules::Nftables, reply_rule::cilium_masquerading));
    cases.push(
        case(
            "masquerade_exemption_scales_to_thousands_of_endpoints".to_owned(),
            Rules::Nftables,
            reply_rule::many_endpoints,
        )
        .long(),
    );
    let name = "firewall_rules_that_dsr_mode_bypasses_are_reported";
    cases.push(case(name.to_owned(), Rules::Iptables, passthrough::bypassed_rules).long());
    let name = "passthrough_mode_applies_node_firewall_and_reaches_pod_with_second_interface";
    cases.push(case(name.to_owned(), Rules::Nftables, passthrough::node_firewall_and_second_interface));
    let name = "passthrough_vip_stays_on_leader_whose_proxy_is_reported_unhealthy";
    cases.push(case(name.to_owned(), Rules::Nftables, passthrough::proxy_restart));
    let name = "replies_from_bridged_pod_use_vip_after_conntrack_expiry";
    cases.push(case(name.to_owned(), Rules::Nftables, behind_a_bridge));
    let name = "masquerade_exemption_survives_agent_exit_until_cleanup";
    cases.push(case(name.to_owned(), Rules::Nftables, outlives).upgrades());
    cases
}

/// A test cluster with two nodes, each running an agent, kube-proxy and one pod. Service `web` selects both pods, and
/// Service `late` selects only the second.
struct KubeProxyCluster {
    cluster: Cluster,
    /// The VIPs of Service `web`, one per IP family.
    web: Vec<IpAddr>,
    late: Vec<IpAddr>,
    rules: Option<Rules>,
    proxies: Vec<KubeProxy>,
}

impl KubeProxyCluster {
    /// Returns the test group's shared cluster, with kube-proxy running in the given mode.
    fn of(scope: &mut Scope, rules: Rules) -> anyhow::Result<&mut Self> {
        if KubeProxy::program().is_none() {
            bail!("kube-proxy is not installed; run `cargo xtask setup`");
        }
        let fixture = scope.shared(|scope| {
            let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
            cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
            cluster.add_pods(&[1, 2])?;
            let web = serve(&cluster, "web", &[0, 1], None)?;
            let late = serve(&cluster, "late", &[1], Some(LATE))?;
            // These rules make the kernel load nf_conntrack, which provides the sysctls.
            masquerade(cluster.lab.node(2), rules)?;
            for timeout in ["udp_timeout", "udp_timeout_stream", "tcp_timeout_established"] {
                cluster.lab.node(2).namespace.sysctl(&format!("netfilter/nf_conntrack_{timeout}"), "1")?;
            }
            Ok(Self { cluster, web, late, rules: None, proxies: Vec::new() })
        })?;
        fixture.cluster.ensure_agents_run()?;
        if fixture.rules != Some(rules) {
            fixture.change_rules(rules)?;
        }
        for vip in &fixture.web {
            wait_for(&format!("{vip} answers"), WAIT_TIMEOUT, || {
                traffic::fetch(fixture.cluster.lab.client(), (*vip, 80).into(), FETCH_TIMEOUT).map(|_| true)
            })?;
        }
        Ok(fixture)
    }

    /// Flushes each node's nftables ruleset, including announcer's rules, and restarts kube-proxy in the given mode.
    fn change_rules(&mut self, rules: Rules) -> anyhow::Result<()> {
        self.proxies.clear();
        let Cluster { lab, control, .. } = &self.cluster;
        for node in &lab.nodes {
            node.namespace.text("nft flush ruleset")?;
            masquerade(node, rules)?;
            self.proxies.push(KubeProxy::start(lab, control, node, rules)?);
        }
        for node in &lab.nodes {
            for vip in &self.web {
                wait_for(&format!("{} reaches {vip} through kube-proxy's rules", node.name), WAIT_TIMEOUT, || {
                    traffic::fetch(&node.namespace, (*vip, 80).into(), FETCH_TIMEOUT).map(|_| true)
                })
                .with_context(|| self.proxies.iter().map(KubeProxy::log).collect::<String>())?;
            }
            wait_chain(node)?;
        }
        self.rules = Some(rules);
        Ok(())
    }

    /// Returns the node that runs the pod of Service `late`.
    fn late_node(&self) -> &Node {
        self.cluster.lab.node(2)
    }

    fn late_pod(&self) -> &Namespace {
        &self.cluster.pods[1].namespace
    }

    /// Returns the in-cluster clients: all nodes and pods.
    fn insiders(&self) -> impl Iterator<Item = &Namespace> {
        let nodes = self.cluster.lab.nodes.iter().map(|node| &node.namespace);
        nodes.chain(self.cluster.pods.iter().map(|pod| &pod.namespace))
    }

    /// Sends one request per IP family to Service `late`.
    fn send_requests(&self) -> anyhow::Result<Vec<UdpExchange>> {
        self.late.iter().map(|vip| UdpExchange::start(self, *vip)).collect()
    }
}

/// Creates a dual-stack Service and returns its VIPs. If `port` is set, it is both the Service port and the target
/// port, and the caller must listen on it in the pods.
fn serve(cluster: &Cluster, name: &str, pods: &[usize], port: Option<u16>) -> anyhow::Result<Vec<IpAddr>> {
    let ports = |target: &str| {
        port.map(|port| {
            json!(["TCP", "UDP"].map(|p| json!({"name": p.to_lowercase(), "protocol": p, "port": port, target: port})))
        })
    };
    let mut service = objects::dual_stack_service(name, Family::V4);
    if let Some(ports) = ports("targetPort") {
        service["spec"]["ports"] = ports;
    }
    cluster.api().apply(&service)?;
    let pods: Vec<_> = pods.iter().map(|pod| (&cluster.pods[*pod], State::Ready)).collect();
    for family in [Family::V4, Family::V6] {
        let mut slice = objects::slice_of(name, &pods, family);
        if let Some(ports) = ports("port") {
            slice["ports"] = ports;
        }
        cluster.api().apply(&slice)?;
    }
    wait_until(&format!("Service {name} has two addresses"), WAIT_TIMEOUT, || {
        Ok(Some(cluster.addresses(name)?).filter(|addresses| addresses.len() == 2))
    })
}

/// Returns the client's source IP in the family of `vip`.
fn client_of(vip: IpAddr) -> IpAddr {
    if vip.is_ipv4() { client_address(1).into() } else { lan_v6(client_address(1)).into() }
}

fn source_ip(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    let client = fixture.cluster.lab.client();
    for vip in &fixture.web {
        let mut pods = BTreeSet::new();
        for _ in 0..20 {
            let tcp = traffic::fetch(client, (*vip, 80).into(), FETCH_TIMEOUT)?;
            // The client accepts replies only from the VIP.
            let (udp, _) = traffic::udp_request(client, (*vip, 53).into(), b"who", REPLY_TIMEOUT)?;
            for answer in [tcp, udp] {
                ensure!(answer.client.ip().to_canonical() == client_of(*vip), "{} saw {}", answer.pod, answer.client);
                pods.insert(answer.pod);
            }
        }
        ensure!(pods.len() == 2, "only {pods:?} answered through {vip}");
    }
    Ok(())
}

fn in_cluster(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    for insider in fixture.insiders() {
        for vip in &fixture.web {
            let mut pods = BTreeSet::new();
            wait_for(&format!("{} reaches both pods through {vip}", insider.name()), WAIT_TIMEOUT, || {
                pods.insert(traffic::fetch(insider, (*vip, 80).into(), FETCH_TIMEOUT)?.pod);
                pods.insert(traffic::udp_request(insider, (*vip, 53).into(), b"who", FETCH_TIMEOUT)?.0.pod);
                Ok(pods.len() == 2)
            })?;
        }
    }
    Ok(())
}

/// The client socket and pod socket of a UDP flow to Service `late`.
struct UdpExchange {
    client_socket: UdpSocket,
    pod: UdpSocket,
    /// The client's source address as seen by the pod.
    client: SocketAddr,
}

impl UdpExchange {
    fn start(fixture: &KubeProxyCluster, vip: IpAddr) -> anyhow::Result<Self> {
        let pod = fixture.late_pod().run(|| udp(LATE, vip))?;
        let client_socket = fixture.cluster.lab.client().run(|| udp(0, vip))?;
        // A connected socket accepts datagrams only from the VIP.
        client_socket.connect((vip, LATE))?;
        client_socket.send(b"question")?;
        let (_, client) = receive(&pod).with_context(|| format!("the request to {vip} did not reach the pod"))?;
        ensure!(
            client == SocketAddr::from((client_of(vip), client_socket.local_addr()?.port())),
            "the pod saw {client}"
        );
        Ok(Self { client_socket, pod, client })
    }

    /// Waits until the node's conntrack entry has expired, then sends the pod's reply and checks that the client
    /// receives it from the VIP.
    fn answer_late(&self, fixture: &KubeProxyCluster) -> anyhow::Result<()> {
        wait_forgotten(fixture.late_node(), [self.client.port(), LATE])?;
        self.pod.send_to(b"answer", self.client)?;
        receive(&self.client_socket)
            .map(drop)
            .with_context(|| format!("the late answer to {} does not come from the VIP", self.client))
    }
}

fn late_replies(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    for exchange in fixture.send_requests()? {
        // Test the first reply, when the flow is half-open, and a later one, when it is established.
        for _ in 0..2 {
            exchange.answer_late(fixture)?;
            exchange.client_socket.send(b"thanks")?;
            receive(&exchange.pod).context("the pod waits for the next request")?;
        }
    }

    let listener = fixture.late_pod().run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, LATE)))?;
    for vip in &fixture.late {
        let client = fixture.cluster.lab.client();
        let mut client_socket = client.run(|| TcpStream::connect_timeout(&(*vip, LATE).into(), FETCH_TIMEOUT))?;
        let (mut pod, seen) = listener.accept()?;
        ensure!(seen.ip().to_canonical() == client_of(*vip), "the pod saw {seen}");
        wait_forgotten(fixture.late_node(), [seen.port(), LATE])?;
        pod.write_all(b"late")?;
        client_socket.set_read_timeout(Some(FETCH_TIMEOUT))?;
        client_socket.read_exact(&mut [0; 4]).with_context(|| format!("reading the late TCP reply from {vip}"))?;
    }
    Ok(())
}

/// Tests that flows which the pod opens from its serving port are masqueraded, as BitTorrent and WireGuard need.
fn masqueraded(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    let nodes = [IpAddr::from(node_address(2)), lan_v6(node_address(2)).into()];
    for (vip, node) in fixture.late.iter().zip(nodes) {
        let stranger = fixture.cluster.lab.client().run(|| udp(0, *vip))?;
        // Send from the port on which the pod serves the VIP's clients.
        let pod = fixture.late_pod().run(|| udp(LATE, *vip))?;
        pod.send_to(b"hello", (client_of(*vip), stranger.local_addr()?.port()))?;
        let (_, seen) = receive(&stranger)?;
        ensure!(seen.ip() == node, "the pod's own datagram came from {seen}");

        // The response passes the node on its way to the endpoint, but must not count as a client's request.
        let remote = SocketAddr::new(client_of(*vip), stranger.local_addr()?.port());
        stranger.send_to(b"welcome", seen)?;
        receive(&pod).context("the response to the pod's own datagram")?;
        wait_forgotten(fixture.late_node(), [remote.port(), LATE])?;
        pod.send_to(b"hello again", remote)?;
        let (_, seen) = receive(&stranger)?;
        ensure!(seen.ip() == node, "after conntrack expiry, the pod's own datagram came from {seen}");

        let listener = fixture.cluster.lab.client().run(|| TcpListener::bind((remote.ip(), 0)))?;
        let (from, to) = (pod.local_addr()?, listener.local_addr()?);
        let _connection = fixture.late_pod().run(|| -> std::io::Result<Socket> {
            let socket = Socket::new(Domain::for_address(from), Type::STREAM, None)?;
            socket.set_reuse_address(true)?;
            socket.bind(&from.into())?;
            socket.connect_timeout(&to.into(), FETCH_TIMEOUT)?;
            Ok(socket)
        })?;
        let (_, seen) = listener.accept()?;
        ensure!(seen.ip() == node, "the pod's own connection came from {seen}");
    }
    Ok(())
}

/// Tests a client that uses the same source port to connect to the VIP and to the node port. The client's source IP is
/// preserved, so the pod sees the same 5-tuple for both connections.
fn node_port(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    const NODE_PORT: u16 = 30_080;
    let cluster = &fixture.cluster;
    let mut service = objects::dual_stack_service("node-port", Family::V4);
    service["spec"]["externalTrafficPolicy"] = "Local".into();
    service["spec"]["ports"][0]["nodePort"] = NODE_PORT.into();
    cluster.api().apply(&service)?;
    for family in [Family::V4, Family::V6] {
        let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
        cluster.api().apply(&objects::slice_of("node-port", &pods, family))?;
    }
    let addresses = wait_until("the Service has two addresses", WAIT_TIMEOUT, || {
        Ok(Some(cluster.addresses("node-port")?).filter(|addresses| addresses.len() == 2))
    })?;
    let client = cluster.lab.client();
    for vip in addresses {
        let by_node = |node: &Node| {
            let address = if vip.is_ipv4() { node.address.into() } else { IpAddr::from(lan_v6(node.address)) };
            SocketAddr::new(address, NODE_PORT)
        };
        wait_for(&format!("{vip} and the node ports answer"), WAIT_TIMEOUT, || {
            traffic::fetch(client, (vip, 80).into(), FETCH_TIMEOUT)?;
            cluster
                .lab
                .nodes
                .iter()
                .try_for_each(|node| traffic::fetch(client, by_node(node), FETCH_TIMEOUT).map(drop))?;
            Ok(true)
        })?;
        for port in 21_000..21_010 {
            let from = SocketAddr::new(client_of(vip), port);
            let pod = traffic::fetch_as(client, from, (vip, 80).into(), FETCH_TIMEOUT)?.pod;
            let node = cluster.pods.iter().find(|known| known.name == pod).context("an unknown pod answered")?;
            let direct = traffic::fetch_as(client, from, by_node(cluster.node(&node.node)?), FETCH_TIMEOUT)
                .with_context(|| {
                    format!("source port {port}, used for {vip} before, does not reach {pod} through the node port")
                })?;
            ensure!(
                direct.client.ip().to_canonical() == from.ip(),
                "invalid test setup: the pod sees source {}",
                direct.client
            );
            // The pod may still have state for the earlier connection; the retransmitted SYN then succeeds.
            traffic::fetch_as(client, from, (vip, 80).into(), 5 * FETCH_TIMEOUT)
                .context("the VIP, after the node port")?;
        }
    }
    Ok(())
}

/// Tests delayed replies from a pod that is attached to a bridge, as with the bridge CNI plugin or flannel.
fn behind_a_bridge(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    let (node, pod) = (&fixture.late_node().namespace, &fixture.cluster.pods[1]);
    let (link, v4, v6) = (pod.link(), pod.address, pod_v6(pod.address));
    let routes =
        |link: &str| [format!("route replace {v4}/32 dev {link}"), format!("route replace {v6}/128 dev {link}")];
    let mac = "ee:ee:ee:ee:ee:ee";
    node.ip(&[format!("link add cni0 address {mac} type bridge"), "link set cni0 up".to_owned()])?;
    // The bridge is the pod's next hop now; its link-local address follows from the same MAC.
    node.ip(&[format!("link set {link} address 02:00:00:00:00:01 master cni0")])?;
    node.ip(&routes("cni0"))?;
    wait_for("requests cross the bridge", WAIT_TIMEOUT, || fixture.send_requests().map(|_| true))?;
    fixture.send_requests()?.iter().try_for_each(|exchange| exchange.answer_late(fixture))?;
    node.ip(&[format!("link set {link} nomaster address {mac}")])?;
    node.ip(&routes(link))?;
    node.ip(&["link del cni0".to_owned()])?;
    wait_for("requests reach the pod again", WAIT_TIMEOUT, || fixture.send_requests().map(|_| true))
}

fn outlives(fixture: &mut KubeProxyCluster) -> anyhow::Result<()> {
    let name = fixture.late_node().name.clone();
    let end = Duration::from_secs(10);
    wait_chain(fixture.late_node())?;
    fixture.cluster.agent(&name)?.terminate(end)?;
    fixture
        .send_requests()?
        .iter()
        .try_for_each(|exchange| exchange.answer_late(fixture))
        .context("without the agent")?;

    fixture.late_node().namespace.text("nft delete table inet announcer")?;
    for exchange in fixture.send_requests()? {
        ensure!(
            exchange.answer_late(fixture).is_err(),
            "invalid test setup: late replies are not masqueraded without the rule"
        );
    }

    fixture.cluster.start_agent(2, &[])?;
    fixture.cluster.wait_agents()?;
    wait_chain(fixture.late_node())?;
    fixture
        .send_requests()?
        .iter()
        .try_for_each(|exchange| exchange.answer_late(fixture))
        .context("with the agent back")?;

    // Send the request before an upgrade that changes the map layout, and the reply after it.
    let exchanges = fixture.send_requests()?;
    fixture.cluster.replace_agent(&name, Build::NextLayout, &[])?;
    fixture.cluster.wait_agents()?;
    exchanges.iter().try_for_each(|exchange| exchange.answer_late(fixture)).context("after an upgrade")?;

    fixture.cluster.agent(&name)?.terminate(end)?;
    let cleanup = fixture.cluster.agent(&name)?.cli(&["cleanup"])?;
    ensure!(cleanup.status.success(), "cleanup: {}", String::from_utf8_lossy(&cleanup.stderr));
    let tables = fixture.late_node().namespace.text("nft list tables")?;
    ensure!(!tables.contains("announcer") && tables.contains("flannel"), "tables after cleanup: {tables}");
    Ok(())
}

/// Binds a UDP socket to `port`. The socket uses only the IP family of the address `like`.
fn udp(port: u16, like: IpAddr) -> std::io::Result<UdpSocket> {
    let any = if like.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { IpAddr::from(Ipv6Addr::UNSPECIFIED) };
    let socket = Socket::new(Domain::for_address((any, port).into()), Type::DGRAM, None)?;
    if like.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&SocketAddr::from((any, port)).into())?;
    socket.set_read_timeout(Some(FETCH_TIMEOUT))?;
    Ok(socket.into())
}

fn receive(socket: &UdpSocket) -> anyhow::Result<(String, SocketAddr)> {
    let mut buffer = [0; 64];
    let (length, from) = socket.recv_from(&mut buffer).context("no datagram came")?;
    Ok((String::from_utf8_lossy(&buffer[..length]).into_owned(), from))
}

fn wait_chain(node: &Node) -> anyhow::Result<()> {
    wait_for(&format!("announcer's chain is on {}", node.name), WAIT_TIMEOUT, || {
        node.namespace.text("nft list chain inet announcer replies").map(|_| true)
    })
}

/// Waits until the node has no conntrack entry with both of these ports.
pub(crate) fn wait_forgotten(node: &Node, ports: [u16; 2]) -> anyhow::Result<()> {
    wait_for("the conntrack entry expires", WAIT_TIMEOUT, || {
        let flows = node.namespace.run(|| std::fs::read_to_string("/proc/thread-self/net/nf_conntrack"))?;
        // The agents' own connections may have the same port.
        let is_flow = |line: &str| ports.iter().all(|port| line.contains(&format!("port={port} ")));
        Ok(!flows.lines().any(is_flow))
    })
}
