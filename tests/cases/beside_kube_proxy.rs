//! kube-proxy's own rules and a CNI's masquerading on every node, in both of kube-proxy's usual modes.

mod reply_rule;

use std::{
    collections::BTreeSet,
    io::{Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    time::Duration,
};

use announcer_core::state::Family;
use anyhow::{Context, ensure};
use aya::programs::{SchedClassifier, TcAttachType};
use serde_json::json;
use socket2::{Domain, Socket, Type};

use super::shared_cluster::SOON;
use crate::{
    cluster::{Build, Cluster, POOL_V6},
    kube::{
        KubeProxy, Rules, masquerade,
        objects::{self, State},
    },
    lab::{Namespace, Node, Shape, client_address, lan_v6, node_address, pod_v6, traffic},
    runner::{Case, Scope, Suite, skip},
    wait::{wait_for, wait_until},
};

/// Port of Service `late`, and of its pods.
const LATE: u16 = 5300;
const WITHIN: Duration = Duration::from_secs(20);

type Show = fn(&mut Beside) -> anyhow::Result<()>;

pub(super) fn cases() -> Vec<Case> {
    let behaviours: [(&str, Show); 5] = [
        ("pods_see_the_clients_own_address", own_address),
        ("nodes_and_pods_reach_the_vip", in_cluster),
        ("replies_come_from_the_vip_after_the_kernel_forgot_the_flow", late_replies),
        ("what_a_pod_begins_is_still_masqueraded", masqueraded),
        ("a_port_that_was_used_for_the_vip_reaches_the_node_port_too", node_port),
    ];
    let case = |name: String, rules, show: Show| {
        Case::new(Suite::Lab, name, move |scope| show(Beside::of(scope, rules)?)).group("kube-proxy")
    };
    let mut cases = Vec::new();
    for rules in [Rules::Iptables, Rules::Nftables] {
        for (what, show) in behaviours {
            cases.push(case(format!("{what}_beside_kube_proxy_with_{}", rules.name()), rules, show));
        }
    }
    cases.push(
        Case::new(Suite::Lab, "reply_rule_ignores_marks_of_other_software", reply_rule::foreign_marks)
            .group("kube-proxy"),
    );
    cases.push(case(
        "reply_rule_follows_thousands_of_endpoints".to_owned(),
        Rules::Nftables,
        reply_rule::many_endpoints,
    ));
    let name = "late_replies_of_a_pod_behind_a_bridge_come_from_the_vip";
    cases.push(case(name.to_owned(), Rules::Nftables, behind_a_bridge));
    let name = "what_keeps_replies_from_being_masqueraded_outlives_the_agent_and_goes_with_cleanup";
    cases.push(case(name.to_owned(), Rules::Nftables, outlives));
    cases
}

/// Two nodes with an agent, a pod and kube-proxy each; Service `web` on both pods, Service `late` on the second's.
struct Beside {
    cluster: Cluster,
    /// Of each family one, as for `late`.
    web: Vec<IpAddr>,
    late: Vec<IpAddr>,
    rules: Option<Rules>,
    proxies: Vec<KubeProxy>,
}

impl Beside {
    /// The group's cluster with rules of this kind.
    fn of(scope: &mut Scope, rules: Rules) -> anyhow::Result<&mut Self> {
        if KubeProxy::program().is_none() {
            return skip("there is no kube-proxy: `cargo xtask setup` builds it");
        }
        let beside = scope.shared(|scope| {
            let mut cluster = Cluster::new(scope.run, Shape { nodes: 2, clients: 1 })?;
            cluster.api().apply(&objects::pool("lan-v6", json!([{"cidr": POOL_V6}])))?;
            cluster.add_pods(&[1, 2])?;
            let web = serve(&cluster, "web", &[0, 1], None)?;
            let late = serve(&cluster, "late", &[1], Some(LATE))?;
            for timeout in ["udp_timeout", "udp_timeout_stream", "tcp_timeout_established"] {
                cluster.lab.node(2).namespace.sysctl(&format!("netfilter/nf_conntrack_{timeout}"), "1")?;
            }
            Ok(Self { cluster, web, late, rules: None, proxies: Vec::new() })
        })?;
        beside.cluster.ensure_agents_run()?;
        if beside.rules != Some(rules) {
            beside.change_rules(rules)?;
        }
        for vip in &beside.web {
            wait_for(&format!("{vip} answers"), WITHIN, || {
                traffic::fetch(beside.cluster.lab.client(), (*vip, 80).into(), SOON).map(|_| true)
            })?;
        }
        Ok(beside)
    }

    /// Everybody's rules go, announcer's with them, and come in the new form.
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
                wait_for(&format!("kube-proxy's rules lead {} to {vip}", node.name), WITHIN, || {
                    traffic::fetch(&node.namespace, (*vip, 80).into(), SOON).map(|_| true)
                })
                .with_context(|| self.proxies.iter().map(KubeProxy::log).collect::<String>())?;
            }
            wait_chain(node)?;
        }
        self.rules = Some(rules);
        Ok(())
    }

    /// The node with the pod of Service `late`.
    fn late_node(&self) -> &Node {
        self.cluster.lab.node(2)
    }

    fn late_pod(&self) -> &Namespace {
        &self.cluster.pods[1].namespace
    }

    /// Everybody in the cluster who may want something of a VIP.
    fn insiders(&self) -> impl Iterator<Item = &Namespace> {
        let nodes = self.cluster.lab.nodes.iter().map(|node| &node.namespace);
        nodes.chain(self.cluster.pods.iter().map(|pod| &pod.namespace))
    }

    /// One question to Service `late` in each family.
    fn ask(&self) -> anyhow::Result<Vec<Question>> {
        self.late.iter().map(|vip| Question::ask(self, *vip)).collect()
    }
}

/// Makes a Service with an address of each family; with `port`, the test itself serves it in the pods.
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
    wait_until(&format!("Service {name} has two addresses"), WITHIN, || {
        Ok(Some(cluster.addresses(name)?).filter(|addresses| addresses.len() == 2))
    })
}

/// The client's own address in the family of `vip`.
fn client_of(vip: IpAddr) -> IpAddr {
    if vip.is_ipv4() { client_address(1).into() } else { lan_v6(client_address(1)).into() }
}

fn own_address(beside: &mut Beside) -> anyhow::Result<()> {
    let client = beside.cluster.lab.client();
    for vip in &beside.web {
        let mut pods = BTreeSet::new();
        for _ in 0..20 {
            let tcp = traffic::fetch(client, (*vip, 80).into(), SOON)?;
            // The client takes an answer from the VIP alone.
            let (udp, _) = traffic::udp_ask(client, (*vip, 53).into(), b"who", SOON)?;
            for answer in [tcp, udp] {
                ensure!(answer.client.ip().to_canonical() == client_of(*vip), "{} saw {}", answer.pod, answer.client);
                pods.insert(answer.pod);
            }
        }
        ensure!(pods.len() == 2, "only {pods:?} answered by {vip}");
    }
    Ok(())
}

fn in_cluster(beside: &mut Beside) -> anyhow::Result<()> {
    for insider in beside.insiders() {
        for vip in &beside.web {
            let mut pods = BTreeSet::new();
            wait_for(&format!("{} reaches both pods by {vip}", insider.name()), WITHIN, || {
                pods.insert(traffic::fetch(insider, (*vip, 80).into(), SOON)?.pod);
                pods.insert(traffic::udp_ask(insider, (*vip, 53).into(), b"who", SOON)?.0.pod);
                Ok(pods.len() == 2)
            })?;
        }
    }
    Ok(())
}

/// A UDP client of Service `late` and the pod that it has reached.
struct Question {
    asker: UdpSocket,
    pod: UdpSocket,
    /// The client as the pod sees it.
    client: SocketAddr,
}

impl Question {
    fn ask(beside: &Beside, vip: IpAddr) -> anyhow::Result<Self> {
        let pod = beside.late_pod().run(|| udp(LATE, vip))?;
        let asker = beside.cluster.lab.client().run(|| udp(0, vip))?;
        // From now on it takes datagrams from the VIP alone.
        asker.connect((vip, LATE))?;
        asker.send(b"question")?;
        let (_, client) = receive(&pod).with_context(|| format!("the question to {vip} does not reach the pod"))?;
        ensure!(client == SocketAddr::from((client_of(vip), asker.local_addr()?.port())), "the pod saw {client}");
        Ok(Self { asker, pod, client })
    }

    /// The pod speaks when its node has forgotten the flow.
    fn answer_late(&self, beside: &Beside) -> anyhow::Result<()> {
        wait_forgotten(beside.late_node(), self.client.port())?;
        self.pod.send_to(b"answer", self.client)?;
        receive(&self.asker)
            .map(drop)
            .with_context(|| format!("the late answer to {} does not come from the VIP", self.client))
    }
}

fn late_replies(beside: &mut Beside) -> anyhow::Result<()> {
    for question in beside.ask()? {
        // The first answer, then one in the middle: the datapath knows the flow as half-open at the one, as settled at
        // the other.
        for _ in 0..2 {
            question.answer_late(beside)?;
            question.asker.send(b"thanks")?;
            receive(&question.pod).context("the pod waits for the next question")?;
        }
    }

    let listener = beside.late_pod().run(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, LATE)))?;
    for vip in &beside.late {
        let client = beside.cluster.lab.client();
        let mut asker = client.run(|| TcpStream::connect_timeout(&(*vip, LATE).into(), SOON))?;
        let (mut pod, seen) = listener.accept()?;
        ensure!(seen.ip().to_canonical() == client_of(*vip), "the pod saw {seen}");
        wait_forgotten(beside.late_node(), seen.port())?;
        pod.write_all(b"late")?;
        asker.set_read_timeout(Some(SOON))?;
        asker.read_exact(&mut [0; 4]).with_context(|| format!("the late answer of {vip} by TCP"))?;
    }
    Ok(())
}

fn masqueraded(beside: &mut Beside) -> anyhow::Result<()> {
    let nodes = [IpAddr::from(node_address(2)), lan_v6(node_address(2)).into()];
    for (vip, node) in beside.late.iter().zip(nodes) {
        let stranger = beside.cluster.lab.client().run(|| udp(0, *vip))?;
        // From the port on which it serves clients of the VIP.
        let pod = beside.late_pod().run(|| udp(LATE, *vip))?;
        pod.send_to(b"hello", (client_of(*vip), stranger.local_addr()?.port()))?;
        let (_, seen) = receive(&stranger)?;
        ensure!(seen.ip() == node, "the pod's own datagram came from {seen}");
    }
    Ok(())
}

/// By a node port with the client's own address, the pod sees the same flow as by the VIP.
fn node_port(beside: &mut Beside) -> anyhow::Result<()> {
    const NODE_PORT: u16 = 30_080;
    let cluster = &beside.cluster;
    let mut service = objects::dual_stack_service("node-port", Family::V4);
    service["spec"]["externalTrafficPolicy"] = "Local".into();
    service["spec"]["ports"][0]["nodePort"] = NODE_PORT.into();
    cluster.api().apply(&service)?;
    for family in [Family::V4, Family::V6] {
        let pods: Vec<_> = cluster.pods.iter().map(|pod| (pod, State::Ready)).collect();
        cluster.api().apply(&objects::slice_of("node-port", &pods, family))?;
    }
    let addresses = wait_until("the Service has two addresses", WITHIN, || {
        Ok(Some(cluster.addresses("node-port")?).filter(|addresses| addresses.len() == 2))
    })?;
    let client = cluster.lab.client();
    for vip in addresses {
        let by_node = |node: &Node| {
            let address = if vip.is_ipv4() { node.address.into() } else { IpAddr::from(lan_v6(node.address)) };
            SocketAddr::new(address, NODE_PORT)
        };
        wait_for(&format!("{vip} and the node ports answer"), WITHIN, || {
            traffic::fetch(client, (vip, 80).into(), SOON)?;
            cluster.lab.nodes.iter().try_for_each(|node| traffic::fetch(client, by_node(node), SOON).map(drop))?;
            Ok(true)
        })?;
        for port in 21_000..21_010 {
            let from = SocketAddr::new(client_of(vip), port);
            let pod = traffic::fetch_as(client, from, (vip, 80).into(), SOON)?.pod;
            let node = cluster.pods.iter().find(|known| known.name == pod).context("an unknown pod answered")?;
            let direct =
                traffic::fetch_as(client, from, by_node(cluster.node(&node.node)?), SOON).with_context(|| {
                    format!("port {port}, used for {vip} before, does not reach {pod} by the node port")
                })?;
            ensure!(
                direct.client.ip().to_canonical() == from.ip(),
                "the pod sees {}: this shows nothing",
                direct.client
            );
            // The pod may still know the earlier connection; the second SYN then gets through.
            traffic::fetch_as(client, from, (vip, 80).into(), 5 * SOON).context("the VIP, after the node port")?;
        }
    }
    Ok(())
}

/// As the bridge plugin, and so flannel, connects pods.
fn behind_a_bridge(beside: &mut Beside) -> anyhow::Result<()> {
    let (node, pod) = (&beside.late_node().namespace, &beside.cluster.pods[1]);
    let (link, v4, v6) = (pod.link(), pod.address, pod_v6(pod.address));
    let routes =
        |link: &str| [format!("route replace {v4}/32 dev {link}"), format!("route replace {v6}/128 dev {link}")];
    let mac = "ee:ee:ee:ee:ee:ee";
    node.ip(&[format!("link add cni0 address {mac} type bridge"), "link set cni0 up".to_owned()])?;
    // The bridge is the pod's next hop now; its link-local address follows from the same MAC.
    node.ip(&[format!("link set {link} address 02:00:00:00:00:01 master cni0")])?;
    node.ip(&routes("cni0"))?;
    wait_for("the program moves to the bridge", WITHIN, || {
        Ok(programs(node, "cni0")? == 1 && programs(node, link)? == 0)
    })?;
    beside.ask()?.iter().try_for_each(|question| question.answer_late(beside))?;
    node.ip(&[format!("link set {link} nomaster address {mac}")])?;
    node.ip(&routes(link))?;
    node.ip(&["link del cni0".to_owned()])?;
    wait_for("the program moves back", WITHIN, || Ok(programs(node, link)? == 1))
}

/// How many programs are on tcx ingress of a node's link.
fn programs(node: &Namespace, link: &str) -> anyhow::Result<usize> {
    Ok(node.run(|| SchedClassifier::query_tcx(link, TcAttachType::Ingress))?.1.len())
}

fn outlives(beside: &mut Beside) -> anyhow::Result<()> {
    let name = beside.late_node().name.clone();
    let end = Duration::from_secs(10);
    wait_chain(beside.late_node())?;
    wait_for("the program is on the pod's link", WITHIN, || {
        Ok(programs(&beside.late_node().namespace, beside.cluster.pods[1].link())? == 1)
    })?;
    beside.cluster.agent(&name)?.terminate(end)?;
    beside.ask()?.iter().try_for_each(|question| question.answer_late(beside)).context("without the agent")?;

    beside.late_node().namespace.text("nft delete table inet announcer")?;
    for question in beside.ask()? {
        ensure!(question.answer_late(beside).is_err(), "nothing masquerades late answers here: the cases show nothing");
    }

    beside.cluster.start_agent(2, &[])?;
    beside.cluster.wait_agents()?;
    wait_chain(beside.late_node())?;
    beside.ask()?.iter().try_for_each(|question| question.answer_late(beside)).context("with the agent back")?;

    // Asked of one, answered by way of another whose maps have another layout.
    let questions = beside.ask()?;
    beside.cluster.replace_agent(&name, Build::NextLayout, &[])?;
    beside.cluster.wait_agents()?;
    questions.iter().try_for_each(|question| question.answer_late(beside)).context("after an upgrade")?;

    beside.cluster.agent(&name)?.terminate(end)?;
    let cleanup = beside.cluster.agent(&name)?.cli(&["cleanup"])?;
    ensure!(cleanup.status.success(), "cleanup: {}", String::from_utf8_lossy(&cleanup.stderr));
    let node = &beside.late_node().namespace;
    let tables = node.text("nft list tables")?;
    ensure!(!tables.contains("announcer") && tables.contains("flannel"), "tables after cleanup: {tables}");
    let left = programs(node, beside.cluster.pods[1].link())?;
    ensure!(left == 0, "{left} programs are still on the pod's link");
    Ok(())
}

/// A socket of the family of `like` alone.
fn udp(port: u16, like: IpAddr) -> std::io::Result<UdpSocket> {
    let any = if like.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { IpAddr::from(Ipv6Addr::UNSPECIFIED) };
    let socket = Socket::new(Domain::for_address((any, port).into()), Type::DGRAM, None)?;
    if like.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&SocketAddr::from((any, port)).into())?;
    socket.set_read_timeout(Some(SOON))?;
    Ok(socket.into())
}

fn receive(socket: &UdpSocket) -> anyhow::Result<(String, SocketAddr)> {
    let mut buffer = [0; 64];
    let (length, from) = socket.recv_from(&mut buffer).context("no datagram came")?;
    Ok((String::from_utf8_lossy(&buffer[..length]).into_owned(), from))
}

fn wait_chain(node: &Node) -> anyhow::Result<()> {
    wait_for(&format!("announcer's chain is on {}", node.name), WITHIN, || {
        node.namespace.text("nft list chain inet announcer replies").map(|_| true)
    })
}

/// Waits until the node's connection tracking knows nothing of the flow with this client port.
fn wait_forgotten(node: &Node, port: u16) -> anyhow::Result<()> {
    wait_for("the kernel forgets the flow", WITHIN, || {
        let flows = node.namespace.run(|| std::fs::read_to_string("/proc/thread-self/net/nf_conntrack"))?;
        // The agents' own connections may have the same port.
        let is_flow = |line: &str| [port, LATE].iter().all(|port| line.contains(&format!("port={port} ")));
        Ok(!flows.lines().any(is_flow))
    })
}
