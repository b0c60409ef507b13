//! Outgoing connections through failovers, route changes, restarts and changes of the Service.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use announcer_core::{
    names::{EGRESS_ANNOTATION, PORTS_ANNOTATION},
    state::Family,
};
use announcer_ebpf::packet::ip;
use anyhow::{Context, ensure};
use serde_json::json;

use super::{Masqueraded, Outside, WAIT_TIMEOUT, allow_egress, annotate, serve, set_endpoints, wait_source};
use crate::{
    lab::coexistence::kube_proxy::{masquerade_like_cilium, wait_forgotten},
    networks::{
        commands::{filter, nat},
        set_up_cilium,
    },
    support::{
        bgp::{self, Routed, router::Router},
        cluster::{Build, Carrier, Cluster},
        kube::{
            Kind, Rules, masquerade,
            objects::{self, State},
        },
        lab::{
            Far, Namespace, Node, POD_PORT, Pod, ROUTER, Shape, client_address, lan_v6,
            traffic::{Held, UdpStream, download, fetch, server, udp_request, upload},
        },
        runner::Scope,
        shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT},
        wait::wait_for,
    },
};

const MESSAGE_INTERVAL: Duration = Duration::from_millis(200);

fn ips_of(node: &Node) -> [IpAddr; 2] {
    [node.address.into(), lan_v6(node.address).into()]
}

/// Creates the Service `mail` with egress, and waits until all pods use its IPs.
pub(super) fn serve_with_egress(cluster: &Cluster, outside: &Outside) -> anyhow::Result<[IpAddr; 2]> {
    let vips = serve(cluster, "mail", json!({EGRESS_ANNOTATION: "true"}))?;
    cluster.pods.iter().try_for_each(|pod| outside.wait_sources(&pod.namespace, vips))?;
    Ok(vips)
}

/// Waits until no pod has an outgoing connection with an unacknowledged FIN.
///
/// conntrack creates no entry for a FIN, so one that is retransmitted after egress has ended is not masqueraded. This
/// limit is described in `docs/internals/whole-ip.md`.
fn wait_fins_acknowledged(cluster: &Cluster) -> anyhow::Result<()> {
    let list_closing = format!("ss -Htn state fin-wait-1 state closing state last-ack dport = :{POD_PORT}");
    cluster.pods.iter().try_for_each(|pod| {
        wait_for(&format!("the FINs of {} are acknowledged", pod.name), WAIT_TIMEOUT, || {
            let closing = pod.namespace.text(&list_closing)?;
            ensure!(closing.is_empty(), "{closing}");
            Ok(true)
        })
    })
}

/// Removes the egress annotation once no connection is closing.
fn end_egress(cluster: &Cluster, service: &str) -> anyhow::Result<()> {
    wait_fins_acknowledged(cluster)?;
    annotate(cluster, service, EGRESS_ANNOTATION, None)
}

/// Deletes a Service with egress once no connection is closing. Otherwise, the next case would count the FINs.
fn remove_service(cluster: &Cluster, service: &str) -> anyhow::Result<()> {
    wait_fins_acknowledged(cluster)?;
    cluster.remove(service)
}

/// Waits until new UDP flows and TCP connections from `pod` have these source addresses, while its egress is ending.
///
/// UDP comes first, because polling over TCP could close a connection just as egress ends; see
/// [`wait_fins_acknowledged`].
fn wait_changed_sources(pod: &Namespace, outside: &Outside, sources: [IpAddr; 2]) -> anyhow::Result<()> {
    for (server, source) in outside.servers.into_iter().zip(sources) {
        wait_for(&format!("{} sends datagrams from {source}", pod.name()), WAIT_TIMEOUT, || {
            let (seen, _) = udp_request(pod, server, b"?", FETCH_TIMEOUT)?;
            ensure!(seen.client.ip() == source, "the server saw {}", seen.client);
            Ok(true)
        })?;
    }
    outside.wait_sources(pod, sources)
}

/// Long-lived TCP connections and UDP flows from all pods, in both IP families.
struct Outgoing {
    connections: Vec<Held>,
    streams: Vec<UdpStream>,
}

impl Outgoing {
    /// Opens at least `count` connections.
    fn open(pods: &[Pod], outside: &Outside, count: usize) -> anyhow::Result<Self> {
        let (mut connections, mut streams) = (Vec::new(), Vec::new());
        for (pod, first_port) in pods.iter().zip((20_000..).step_by(10_000)) {
            // As the guide advises. Otherwise, two pods would choose the same port in about every sixth run.
            pod.namespace.sysctl("ipv4/ip_local_port_range", &format!("{first_port} {}", first_port + 9_999))?;
            for server in outside.servers {
                connections.push(Held::open(&pod.namespace, server, count.div_ceil(2 * pods.len()), MESSAGE_INTERVAL)?);
                streams.push(UdpStream::start(&pod.namespace, server, MESSAGE_INTERVAL / 4));
            }
        }
        Ok(Self { connections, streams })
    }

    /// Waits until every connection has exchanged further messages.
    fn wait_progress(&self) -> anyhow::Result<()> {
        let progress = || self.connections.iter().flat_map(Held::progress).collect::<Vec<_>>();
        let before = progress();
        wait_for("all outgoing connections make progress", WAIT_TIMEOUT, || {
            Ok(progress().iter().zip(&before).all(|(now, before)| *now > before + 2))
        })
    }

    /// Checks that no connection has broken, and that each UDP flow works at the end.
    fn finish(self) -> anyhow::Result<()> {
        self.wait_progress()?;
        for stream in self.streams {
            let report = stream.finish()?;
            ensure!(report.lost.last() != Some(&(report.sent - 1)), "a UDP flow has stopped working: {report:?}");
        }
        for held in self.connections {
            let report = held.finish()?;
            ensure!(report.broken.is_empty(), "{report:?}");
        }
        Ok(())
    }
}

pub(super) fn power_loss(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let vips = serve_with_egress(cluster, outside)?;
    let is_leader =
        |cluster: &Cluster| anyhow::Ok([cluster.leader(vips[0])? == "n1", cluster.leader(vips[1])? == "n1"]);
    wait_for("n1 is the leader", WAIT_TIMEOUT, || Ok(is_leader(cluster)? == [true; 2]))?;
    let outgoing = Outgoing::open(&cluster.pods, outside, 200)?;
    cluster.power_off("n1", Carrier::Kept)?;
    wait_for("the VIPs fail over", WAIT_TIMEOUT, || Ok(is_leader(cluster)? == [false; 2]))?;
    outgoing.finish()?;
    cluster.pods.iter().try_for_each(|pod| outside.wait_sources(&pod.namespace, vips))?;
    outside.ensure_no_pod_ip_leaked()
}

/// n2 has Cilium's iptables masquerading. n3 has no NAT rules, as with BPF masquerading, which follows the datapath.
pub(super) fn power_loss_with_cilium(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
    cluster.force_xdp()?;
    let _cilium = cluster.lab.nodes.iter().map(|node| set_up_cilium(&cluster, node)).collect::<Result<Vec<_>, _>>()?;
    masquerade_like_cilium(cluster.lab.node(2), "p1")?;
    let mut fixture = Masqueraded::start(cluster)?;
    let vips = serve_with_egress(&fixture.cluster, &fixture.outside)?;
    // Until then, the connections from n3 had the pod's IP, because the stand-in does not masquerade them.
    let _expected = fixture.outside.ensure_no_pod_ip_leaked();
    power_loss(&mut fixture).with_context(|| format!("with the VIPs {vips:?}"))
}

pub(super) fn upgrade(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let vips = serve_with_egress(cluster, outside)?;
    let outgoing = Outgoing::open(&cluster.pods, outside, 60)?;
    for build in [Build::Usual, Build::NextLayout, Build::Usual] {
        for node in ["n1", "n3"] {
            cluster.agent(node)?.kill();
            cluster.pods.iter().try_for_each(|pod| outside.wait_sources(&pod.namespace, vips))?;
            cluster.replace_agent(node, build, &[])?;
            cluster.wait_agents()?;
            outgoing.wait_progress()?;
        }
    }
    outgoing.finish()?;
    outside.ensure_no_pod_ip_leaked()?;
    remove_service(cluster, "mail")
}

pub(super) fn annotation_changes(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let vips = serve(cluster, "mail", json!({}))?;
    // Other software may masquerade before the standard priority.
    let node = &cluster.lab.node(2).namespace;
    node.text(&format!(
        "nft table ip early {{ chain out {{ type nat hook postrouting priority 90 ; ip daddr {} masquerade ; }} ; }}",
        outside.servers[0].ip()
    ))?;
    let (pod, node_ips) = (&cluster.pods[0].namespace, ips_of(cluster.lab.node(2)));
    outside.wait_sources(pod, node_ips)?;
    let earlier = Held::open(pod, outside.servers[0], 5, MESSAGE_INTERVAL)?;
    set_endpoints(cluster, "mail", State::Unready)?;
    annotate(cluster, "mail", EGRESS_ANNOTATION, Some("true"))?;
    outside.wait_sources(pod, vips)?;
    for (server, vip) in outside.servers.into_iter().zip(vips) {
        for transfer in [download(pod, server, 2_000_000)?, upload(pod, server, 2_000_000)?] {
            ensure!(transfer.sent == transfer.received, "{transfer:?}");
        }
        let (seen, _) = udp_request(pod, server, &[7; 4_000], REPLY_TIMEOUT)?;
        ensure!(seen.client.ip() == vip, "the server saw a fragmented datagram from {}", seen.client);
        let to = SocketAddr::new(vip, POD_PORT);
        let error = outside.host.run(|| TcpStream::connect_timeout(&to, FETCH_TIMEOUT)).err();
        ensure!(error.is_some_and(|error| error.kind() == ErrorKind::ConnectionRefused), "{to} is not closed");
    }
    let other = &cluster.pods[1];
    let (seen, _) = udp_request(pod, (other.address, POD_PORT).into(), b"?", REPLY_TIMEOUT)?;
    ensure!(seen.client.ip() == cluster.pods[0].address, "a pod on another node saw {}", seen.client);

    let flow = OpenFlow::new(&cluster.pods[0], outside)?;
    flow.wait_sources(vips)?;
    let idle = Held::open_idle(pod, outside.servers[0], 3)?;
    // This stream would hit even a short gap between the datapath and the masquerade exemption.
    let stream = UdpStream::start(pod, outside.servers[0], Duration::from_micros(500));
    end_egress(cluster, "mail")?;
    flow.wait_sources(node_ips)?;
    outside.wait_sources(pod, node_ips)?;
    wait_for("the datapath has forgotten the outgoing flows", WAIT_TIMEOUT, || {
        Ok(cluster.agents["n2"].flows()?.iter().flatten().all(|(_, flow)| flow.vip != vips[0].into()))
    })?;
    annotate(cluster, "mail", EGRESS_ANNOTATION, Some("true"))?;
    outside.wait_sources(pod, vips)?;
    stream.finish()?;
    let idle = idle.finish()?;
    ensure!(idle.whole.is_empty(), "connections outlived their egress: {idle:?}");
    node.text("nft delete table ip early")?;
    ensure_ruleset_can_be_restored(cluster, node)?;
    let earlier = earlier.finish()?;
    ensure!(earlier.broken.is_empty(), "connections from before the annotation broke: {earlier:?}");
    outside.ensure_no_pod_ip_leaked()?;
    remove_service(cluster, "mail")
}

/// The source ports are in a range, whose replies are exempt from masquerading too. The pods first get another VIP, and
/// then lose egress.
pub(super) fn ends_within_range(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let annotations = json!({EGRESS_ANNOTATION: "true", PORTS_ANNOTATION: "all"});
    let (older, newer) = (serve(cluster, "first", annotations.clone())?, serve(cluster, "second", annotations)?);
    let pod = &cluster.pods[0].namespace;
    for (service, vips, next) in [("first", older, newer), ("second", newer, ips_of(cluster.lab.node(2)))] {
        outside.wait_sources(pod, vips)?;
        let mut connections = Vec::new();
        for server in outside.servers {
            connections.push(Held::open_idle(pod, server, 3)?);
            // On these connections, the server sends the first segment after the change.
            connections.push(Held::open_listening(pod, server, 3, MESSAGE_INTERVAL)?);
        }
        let flow = OpenFlow::new(&cluster.pods[0], outside)?;
        flow.wait_sources(vips)?;
        end_egress(cluster, service)?;
        wait_changed_sources(pod, outside, next)?;
        wait_udp_flows_removed(cluster, vips[0])?;
        flow.wait_sources(next)?;
        connections.into_iter().try_for_each(|held| held.finish().map(drop))?;
        outside.ensure_no_pod_ip_leaked().with_context(|| format!("after the egress of {service} ended"))?;
    }
    cluster.remove("first")?;
    cluster.remove("second")
}

/// As with SIP, the remote host resumes a UDP flow that conntrack has expired. The pod's port is a declared target port,
/// in a range, or neither. A further flow from each port is never idle.
pub(super) fn ends_after_idle_flow(scope: &mut Scope) -> anyhow::Result<()> {
    const PORTS: [u16; 3] = [5_060, 7_000, 7_100];
    let Masqueraded { cluster, outside } = Masqueraded::of(scope)?;
    cluster.pods.truncate(1);
    let (node, pod) = (cluster.lab.node(2), &cluster.pods[0]);
    let vips = serve(cluster, "sip", json!({PORTS_ANNOTATION: "7000-7010"}))?;
    for family in [Family::V4, Family::V6] {
        let mut slice = objects::slice_of("sip", &[(pod, State::Ready)], family);
        let ports = slice["ports"].as_array_mut().context("the slice has no ports")?;
        ports.iter_mut().find(|port| port["protocol"] == "UDP").context("no UDP port")?["port"] = PORTS[0].into();
        cluster.api().apply(&slice)?;
    }
    annotate(cluster, "sip", EGRESS_ANNOTATION, Some("true"))?;
    outside.wait_sources(&pod.namespace, vips)?;

    let bind = |host: &Namespace, port| {
        let socket = host.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port)))?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        anyhow::Ok(socket)
    };
    // Returns the source that the remote host sees.
    let send = |socket: &UdpSocket, remote: &UdpSocket, family: usize| {
        socket.send_to(b"?", (outside.servers[family].ip(), remote.local_addr()?.port()))?;
        anyhow::Ok(remote.recv_from(&mut [0])?.1.ip().to_canonical())
    };
    let set_timeout = |seconds| node.namespace.sysctl("netfilter/nf_conntrack_udp_timeout", seconds);
    let mut flows = Vec::new();
    for port in PORTS {
        let socket = bind(&pod.namespace, port)?;
        for (family, is_idle) in [(0, true), (0, false), (1, true), (1, false)] {
            let remote = bind(&outside.host, 0)?;
            set_timeout(if is_idle { "1" } else { "120" })?;
            ensure!(send(&socket, &remote, family)? == vips[family], "port {port} has no egress");
            if is_idle {
                wait_forgotten(node, [port, remote.local_addr()?.port()])?;
                set_timeout("120")?;
            }
            remote.send_to(b"!", (vips[family], port))?;
            socket.recv(&mut [0]).with_context(|| format!("reading the response on port {port}"))?;
            ensure!(send(&socket, &remote, family)? == vips[family], "port {port} has lost its egress");
            flows.push((socket.try_clone()?, remote, family));
        }
    }
    end_egress(cluster, "sip")?;
    vips.into_iter().try_for_each(|vip| wait_udp_flows_removed(cluster, vip))?;
    for (socket, remote, family) in flows {
        let what = format!("the flow from {} is masqueraded", socket.local_addr()?);
        wait_for(&what, WAIT_TIMEOUT, || Ok(send(&socket, &remote, family)? == ips_of(node)[family]))?;
    }
    outside.ensure_no_pod_ip_leaked()
}

/// An operator restores a saved ruleset, first while it is current, and then after egress has ended.
pub(super) fn restored_ruleset(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let vips = serve_with_egress(cluster, outside)?;
    let (node, pod) = (&cluster.lab.node(2).namespace, &cluster.pods[0].namespace);
    let list = |set: &str| node.text(&format!("nft list set inet announcer {set}"));
    let members = list("cluster4")?;
    node.text("nft flush set inet announcer cluster4")?;
    let member = cluster.lab.node(1).address.to_string();
    ensure!(members.contains(&member), "{members}");
    wait_for("the agent refills the set", WAIT_TIMEOUT, || Ok(list("cluster4")?.contains(&member)))?;
    let uplinks = list("uplinks4")?;
    ensure!(uplinks.contains("eth0"), "{uplinks}");

    let saved = cluster.lab.run.directory().join("ruleset.nft");
    std::fs::write(&saved, format!("flush ruleset\n{}\n", node.text("nft list ruleset")?))?;
    let restore = || node.text(&format!("nft -f {}", saved.display()));
    let outgoing = Outgoing::open(&cluster.pods, outside, 6)?;
    restore()?;
    outside.wait_sources(pod, vips)?;
    outgoing.finish()?;

    let node_ips = ips_of(cluster.lab.node(2));
    end_egress(cluster, "mail")?;
    wait_changed_sources(pod, outside, node_ips)?;
    wait_udp_flows_removed(cluster, vips[0])?;
    restore()?;
    wait_for("the agent removes the stale exemption", WAIT_TIMEOUT, || Ok(!list("egress4")?.contains("elements")))?;
    outside.wait_sources(pod, node_ips)?;
    outside.ensure_no_pod_ip_leaked()?;
    remove_service(cluster, "mail")
}

/// Some sites use 240.0.0.0/4 as private address space.
pub(super) fn reserved_destination(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let (node, server) = (cluster.lab.node(2), SocketAddr::from(([240, 0, 0, 5], POD_PORT)));
    outside.host.text(&format!("ip address add {} dev lo", server.ip()))?;
    node.namespace.text(&format!("ip route add {} via {}", server.ip(), outside.servers[0].ip()))?;
    serve_with_egress(cluster, outside)?;
    let seen = fetch(&cluster.pods[0].namespace, server, FETCH_TIMEOUT)?.client;
    ensure!(seen.ip() == node.address, "the server saw {seen}");
    outside.ensure_no_pod_ip_leaked()?;
    remove_service(cluster, "mail")
}

/// As with SIP, a pod sends from one port before it appears in the EndpointSlice, and keeps that flow alive.
pub(super) fn early_udp_flow(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let vips = serve(cluster, "early", json!({}))?;
    let (pod, listed) = (&cluster.pods[0], &cluster.pods[1]);
    for family in [Family::V4, Family::V6] {
        cluster.api().apply(&objects::slice_of("early", &[(listed, State::Ready)], family))?;
    }
    annotate(cluster, "early", EGRESS_ANNOTATION, Some("true"))?;
    outside.wait_sources(&listed.namespace, vips)?;
    let flow = OpenFlow::new(pod, outside)?;
    flow.wait_sources(ips_of(cluster.lab.node(2)))?;
    let connections = Held::open(&pod.namespace, outside.servers[0], 3, MESSAGE_INTERVAL)?;
    // A node keeps seeing n2's IP. Masquerading chooses a random port, so a deleted entry would change the port.
    let n1 = cluster.lab.node(1);
    let on_node = n1.namespace.run(|| UdpSocket::bind((n1.address, 0)))?;
    on_node.set_read_timeout(Some(REPLY_TIMEOUT))?;
    let source_at_node = || {
        flow.socket.send_to(b"?", on_node.local_addr()?)?;
        anyhow::Ok(on_node.recv_from(&mut [0])?.1)
    };
    let before = source_at_node()?;

    set_endpoints(cluster, "early", State::Ready)?;
    flow.wait_sources(vips)?;
    let after = source_at_node()?;
    ensure!(after == before, "the source of a flow to a node changed from {before} to {after}");
    let report = connections.finish()?;
    ensure!(report.broken.is_empty(), "TCP connections from before the endpoint broke: {report:?}");
    outside.ensure_no_pod_ip_leaked()?;
    remove_service(cluster, "early")
}

/// n2 and the outside host share a second subnet, which contains no VIP.
pub(super) fn other_subnet(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    const NODE: Ipv4Addr = Ipv4Addr::new(10, 25, 190, 12);
    const HOST: Ipv4Addr = Ipv4Addr::new(10, 25, 190, 101);
    const BEHIND_HOST: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 5);
    let (node, pod) = (&cluster.lab.node(2).namespace, &cluster.pods[0].namespace);
    let change_addresses = |verb: &str| {
        for (machine, address) in [(node, NODE), (&outside.host, HOST)] {
            machine.text(&format!("ip address {verb} {address}/24 dev eth0"))?;
            machine.text(&format!("ip address {verb} {}/64 dev eth0 nodad", lan_v6(address)))?;
        }
        outside.host.text(&format!("ip address {verb} {BEHIND_HOST}/32 dev lo"))
    };
    change_addresses("add")?;
    node.text(&format!("ip route add {BEHIND_HOST} via {HOST}"))?;
    let vips = serve_with_egress(cluster, outside)?;
    for (host, source) in [(IpAddr::V4(HOST), IpAddr::V4(NODE)), (lan_v6(HOST).into(), lan_v6(NODE).into())] {
        wait_source(pod, (host, POD_PORT).into(), source)?;
        let (seen, _) = udp_request(pod, (host, POD_PORT).into(), b"?", REPLY_TIMEOUT)?;
        ensure!(seen.client.ip() == source, "{host} saw a datagram from {}", seen.client);
    }
    // A next hop in the subnet is no reason to use the node's IP.
    wait_source(pod, (BEHIND_HOST, POD_PORT).into(), vips[0])?;
    outside.wait_sources(pod, vips)?;
    ensure_ruleset_can_be_restored(cluster, node)?;
    outside.ensure_no_pod_ip_leaked()?;
    remove_service(cluster, "mail")?;
    node.text(&format!("ip route del {BEHIND_HOST}"))?;
    change_addresses("del").map(drop)
}

/// Checks that `nft` accepts its own listing of announcer's table, as it must for a backup of the ruleset.
fn ensure_ruleset_can_be_restored(cluster: &Cluster, node: &Namespace) -> anyhow::Result<()> {
    let saved = cluster.lab.run.directory().join("ruleset.nft");
    std::fs::write(&saved, node.text("nft list table inet announcer")?.replace("inet announcer", "inet copy"))?;
    node.text(&format!("nft --check -f {}", saved.display())).map(drop)
}

fn wait_udp_flows_removed(cluster: &Cluster, vip: IpAddr) -> anyhow::Result<()> {
    wait_for("n2's datapath has removed the UDP flows", WAIT_TIMEOUT, || {
        let flows = cluster.agents["n2"].flows()?;
        Ok(flows.iter().flatten().all(|(key, flow)| flow.vip != vip.into() || key.protocol != ip::UDP))
    })
}

/// Each node in turn is disconnected briefly, while the agent of another node is absent.
pub(super) fn overlapping_faults(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    serve_with_egress(cluster, outside)?;
    let outgoing = Outgoing::open(&cluster.pods, outside, 60)?;
    for (disconnected, restarted) in [("n1", "n3"), ("n2", "n3"), ("n3", "n2")] {
        cluster.agent(restarted)?.kill();
        // One outage is shorter than the failure detection time, and the others are longer.
        for outage in [50, 400, 1_500].map(Duration::from_millis) {
            cluster.lab.lan.text(&format!("ip link set {disconnected} down"))?;
            thread::sleep(outage);
            cluster.lab.lan.text(&format!("ip link set {disconnected} up"))?;
            outgoing.wait_progress()?;
        }
        cluster.replace_agent(restarted, Build::Usual, &[])?;
        cluster.wait_agents()?;
    }
    outgoing.finish()?;
    outside.ensure_no_pod_ip_leaked()?;
    remove_service(cluster, "mail")
}

/// One UDP socket in a pod, which has a flow to each of the outside host's IPs.
struct OpenFlow {
    socket: UdpSocket,
    servers: [SocketAddr; 2],
}

impl OpenFlow {
    fn new(pod: &Pod, outside: &Outside) -> anyhow::Result<Self> {
        let socket = pod.namespace.run(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)))?;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        Ok(Self { socket, servers: outside.servers })
    }

    /// Sends datagrams until the server sees these source addresses.
    fn wait_sources(&self, sources: [IpAddr; 2]) -> anyhow::Result<()> {
        self.servers.into_iter().zip(sources).try_for_each(|(server, source)| {
            wait_for(&format!("the open UDP flow has the source {source}"), WAIT_TIMEOUT, || {
                let mut reply = [0; 256];
                self.socket.send_to(b"?", server)?;
                let length = self.socket.recv(&mut reply)?;
                let seen = String::from_utf8_lossy(&reply[..length]).split(' ').nth(1).map(str::parse::<SocketAddr>);
                Ok(seen.context("the reply has no address")??.ip() == source)
            })
        })
    }
}

pub(super) fn datapath_timeout(scope: &mut Scope) -> anyhow::Result<()> {
    let mut cluster = Cluster::without_agents(scope.run, Shape::default())?;
    cluster.set_flags(&["--datapath-timeout", "6s"])?;
    masquerade(cluster.lab.node(2), Rules::Iptables)?;
    masquerade(cluster.lab.node(3), Rules::Iptables)?;
    let Masqueraded { cluster, outside } = &mut Masqueraded::start(cluster)?;
    let vips = serve_with_egress(cluster, outside)?;
    let flow = OpenFlow::new(&cluster.pods[0], outside)?;
    flow.wait_sources(vips)?;
    let connections = Held::open(&cluster.pods[0].namespace, outside.servers[0], 5, MESSAGE_INTERVAL / 10)?;
    wait_fins_acknowledged(cluster)?;
    cluster.agent("n2")?.kill();
    let node_ips = ips_of(cluster.lab.node(2));
    flow.wait_sources(node_ips)?;
    outside.wait_sources(&cluster.pods[0].namespace, node_ips)?;
    let report = connections.finish()?;
    ensure!(report.whole.is_empty(), "connections outlived the datapath timeout: {report:?}");
    cluster.start_agent(2, &[])?;
    cluster.wait_agents()?;
    outside.wait_sources(&cluster.pods[0].namespace, vips)?;

    let flow = OpenFlow::new(&cluster.pods[0], outside)?;
    flow.wait_sources(vips)?;
    wait_fins_acknowledged(cluster)?;
    let agent = cluster.agent("n2")?;
    agent.kill();
    let cleaned = agent.cli(&["cleanup"])?;
    ensure!(cleaned.status.success(), "{cleaned:?}");
    flow.wait_sources(node_ips)?;
    outside.ensure_no_pod_ip_leaked()
}

pub(super) fn route_changes(scope: &mut Scope) -> anyhow::Result<()> {
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &bgp::frr("")?);
    // A route with a MED would outlast the pods' readiness even without egress.
    let mut routed = Routed::new(scope.run, start, json!({"sendMED": false}), &[])?;
    routed.cluster.lab.nodes.iter().try_for_each(|node| masquerade(node, Rules::Nftables))?;
    allow_egress(&routed.cluster, "routed", true)?;
    routed.cluster.add_pods(&[2, 3])?;
    let outside = Outside::start(scope.run, &routed.far.client, [routed.far.v4, routed.far.v6])?;
    let (cluster, pods) = (&routed.cluster, &routed.cluster.pods);
    let vips = serve_with_egress(cluster, &outside)?;
    let wait_next_hops = |nodes: &[u8]| vips.into_iter().try_for_each(|vip| routed.wait_next_hops(vip, nodes));
    wait_next_hops(&[1, 2, 3])?;
    let outgoing = Outgoing::open(pods, &outside, 200)?;
    // The path has a smaller MTU, and the router may send its ICMP errors to any node.
    for server in outside.servers {
        let transfer = upload(&pods[0].namespace, server, 500_000)?;
        ensure!(transfer.sent == transfer.received, "{transfer:?}");
    }
    for (node, remaining) in [("n1", &[2, 3][..]), ("n2", &[3])] {
        let label = json!({"metadata": {"labels": {"node.kubernetes.io/exclude-from-external-load-balancers": ""}}});
        cluster.api().merge(Kind::Node, (None, node), label, false)?;
        wait_next_hops(remaining)?;
        outgoing.wait_progress()?;
    }
    // Without egress, the route would be withdrawn now.
    set_endpoints(cluster, "mail", State::Unready)?;
    wait_for("the Service rejects clients", WAIT_TIMEOUT, || {
        Ok(outside.host.run(|| TcpStream::connect_timeout(&(vips[0], 80).into(), FETCH_TIMEOUT)).is_err())
    })?;
    outgoing.finish()?;
    pods.iter().try_for_each(|pod| outside.wait_sources(&pod.namespace, vips))?;
    outside.ensure_no_pod_ip_leaked()
}

/// The BGP router is a stateful firewall, which forwards a public IP to another Service. A NAS is in the nodes' subnet.
pub(super) fn stateful_router(scope: &mut Scope) -> anyhow::Result<()> {
    const PUBLIC: Ipv4Addr = Ipv4Addr::new(10, 25, 151, 200);
    let start = |cluster: &Cluster, far: &Far| Router::frr(&cluster.lab, &far.router, &bgp::frr("")?);
    let mut routed = Routed::new(scope.run, start, json!({}), &[])?;
    routed.cluster.add_pods(&[2, 3])?;
    let Routed { cluster, far, .. } = &routed;
    let (nas, route_to_vips) = (cluster.lab.client(), format!("ip route add {} via {ROUTER}", bgp::SERVICES[0]));
    nas.text(&route_to_vips)?;
    for node in &cluster.lab.nodes {
        masquerade(node, Rules::Nftables)?;
        node.namespace.text(&route_to_vips)?;
    }
    filter(&far.router, "inet", "forward", &["ct state invalid drop"])?;
    allow_egress(cluster, "routed", true)?;
    let outside = Outside::start(scope.run, &far.client, [far.v4, far.v6])?;
    let _nas_server = server::start(scope.run, nas, "nas", POD_PORT)?;
    let [vip, _] = serve_with_egress(cluster, &outside)?;
    let [other_vip, _] = serve(cluster, "web", json!({}))?;
    nat(&far.router, "prerouting", &format!("ip daddr {PUBLIC} dnat ip to {other_vip}"))?;

    let pod = &cluster.pods[0].namespace;
    let node_ip = IpAddr::V4(cluster.lab.node(2).address);
    for (to, source) in [(SocketAddr::from((client_address(1), POD_PORT)), node_ip), ((PUBLIC, 80).into(), vip)] {
        wait_source(pod, to, source)?;
        for _ in 0..20 {
            fetch(pod, to, REPLY_TIMEOUT)?;
        }
    }
    outside.ensure_no_pod_ip_leaked()
}
