//! Which ports a range opens, and the conditions for invalid or unsupported annotations.

use std::{
    io::{ErrorKind, Read, Write},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    thread,
    time::{Duration, Instant},
};

use announcer_core::{
    names::{EGRESS_ANNOTATION, IPS_ANNOTATION, PORTS_ANNOTATION, SHARING_KEY_ANNOTATIONS},
    state::Family,
};
use anyhow::{Context, ensure};
use serde_json::json;

use super::{Masqueraded, Outside, WAIT_TIMEOUT, allow_egress, annotate, edit, serve, set_endpoints, wait_ignored};
use crate::{
    lab::{coexistence::kube_proxy::wait_forgotten, diagnosis::explain},
    support::{
        cluster::Cluster,
        kube::{
            Kind,
            objects::{self, State},
        },
        lab::{
            POD_PORT, pod_address,
            traffic::{connect_as, fetch, udp_request},
        },
        runner::Scope,
        shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT},
        wait::wait_for,
    },
};

/// Waits until a port of each VIP is open for TCP and for UDP exactly as `[tcp, udp]` specifies.
fn wait_open(cluster: &Cluster, vips: [IpAddr; 2], port: u16, expected: [bool; 2]) -> anyhow::Result<()> {
    let client = cluster.lab.client();
    vips.into_iter().map(|vip| SocketAddr::new(vip, port)).try_for_each(|to| {
        wait_for(&format!("{to} is open for [TCP, UDP]: {expected:?}"), WAIT_TIMEOUT, || {
            Ok([fetch(client, to, FETCH_TIMEOUT).is_ok(), udp_request(client, to, b"?", FETCH_TIMEOUT).is_ok()]
                == expected)
        })
    })
}

pub(super) fn listed_ports(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    let vips = serve(cluster, "ranges", json!({PORTS_ANNOTATION: "8000-9000"}))?;
    wait_open(cluster, vips, POD_PORT, [true, true])?;
    wait_ignored(cluster, "ranges", Some("sessionAffinity"))?;
    edit(cluster, "ranges", json!({"spec": {"sessionAffinity": "ClientIP"}}))?;
    wait_ignored(cluster, "ranges", None)?;
    let client = cluster.lab.client();
    for (vip, own) in vips.into_iter().zip(outside.servers) {
        let keeps_pod = || {
            let first = fetch(client, (vip, 80).into(), FETCH_TIMEOUT)?;
            for _ in 0..10 {
                let tcp = fetch(client, (vip, POD_PORT).into(), FETCH_TIMEOUT)?;
                let (udp, _) = udp_request(client, (vip, POD_PORT).into(), b"?", REPLY_TIMEOUT)?;
                ensure!(tcp.pod == first.pod && udp.pod == first.pod, "after {first:?}: {tcp:?} and {udp:?}");
                ensure!(tcp.client.ip() == own.ip(), "the pod saw {}", tcp.client);
            }
            Ok(true)
        };
        // The condition can change before the pods' nodes have programmed the affinity.
        wait_for("the session affinity is in effect", WAIT_TIMEOUT, keeps_pod)?;
        keeps_pod()?;
    }
    annotate(cluster, "ranges", PORTS_ANNOTATION, Some("8000-9000/TCP"))?;
    let target = SocketAddr::new(vips[0], POD_PORT).to_string();
    wait_for("explain follows a port of the range to a pod", WAIT_TIMEOUT, || {
        let output = cluster.agents["n2"].exec(&["explain", "--output", "json", "--all", &target])?;
        // The connection step is inconclusive if the probing node's own pod is selected, which depends on the hash key.
        ensure!(matches!(output.status.code(), Some(explain::WORKS | explain::INCONCLUSIVE)), "{output:?}");
        let report = String::from_utf8_lossy(&output.stdout);
        ensure!(report.contains("8000-9000/TCP") && report.contains("\"Delivered\""), "{report}");
        Ok(true)
    })?;

    for (ranges, expected) in [("all/UDP", [false, true]), ("1-8079,8081-65535", [false, false]), ("all", [true, true])]
    {
        annotate(cluster, "ranges", PORTS_ANNOTATION, Some(ranges))?;
        wait_open(cluster, vips, POD_PORT, expected)?;
    }
    edit(cluster, "ranges", json!({"spec": {"loadBalancerSourceRanges": ["192.0.2.0/24", "2001:db8::/32"]}}))?;
    wait_open(cluster, vips, POD_PORT, [false, false])?;
    outside.ensure_no_pod_ip_leaked()?;
    cluster.remove("ranges")
}

/// Ten Services with 12 ranges each select 100 pods on n2. Only one of the pods exists, and the others are not ready.
pub(super) fn many_ranges(Masqueraded { cluster, outside }: &mut Masqueraded) -> anyhow::Result<()> {
    /// The agent rewrites its sets within 2 s after each transaction of another program.
    const OBSERVATION_TIME: Duration = Duration::from_secs(5);
    const MAX_TRANSACTION_TIME: Duration = Duration::from_secs(4);
    let node = cluster.lab.node(2);
    let names: Vec<String> = (0..10).map(|number| format!("many-{number}")).collect();
    for (name, first) in names.iter().zip((POD_PORT..).step_by(1_000)) {
        let ranges: Vec<_> = (first..).step_by(10).take(12).map(|start| format!("{start}-{}", start + 5)).collect();
        let mut service = objects::service(name);
        service["metadata"]["annotations"] = json!({PORTS_ANNOTATION: ranges.join(",")});
        let mut slice = objects::slice(name, &[(&cluster.pods[0], State::Ready)]);
        let absent = (100..199).map(|number| {
            json!({"addresses": [pod_address(2, number)], "nodeName": node.name, "conditions": {"ready": false}})
        });
        slice["endpoints"].as_array_mut().context("the slice has no endpoints")?.extend(absent);
        cluster.api().apply(&slice)?;
        cluster.api().apply(&service)?;
    }
    for name in &names {
        cluster.address(name, WAIT_TIMEOUT)?;
    }
    let vip = IpAddr::from(cluster.address(&names[0], WAIT_TIMEOUT)?);
    wait_for("the first range is open", WAIT_TIMEOUT, || {
        fetch(&outside.host, (vip, POD_PORT).into(), FETCH_TIMEOUT).map(|_| true)
    })?;
    // Without the rules, other programs would not have to wait either.
    wait_for("the last range is in nftables", WAIT_TIMEOUT, || {
        let last = POD_PORT + 9_110;
        Ok(node.namespace.text("nft list set inet announcer tcp_ranges4")?.contains(&format!("{last}-{}", last + 5)))
    })?;

    let end = Instant::now() + OBSERVATION_TIME;
    while Instant::now() < end {
        let start = Instant::now();
        node.namespace.text("nft add table ip other ; delete table ip other")?;
        ensure!(start.elapsed() < MAX_TRANSACTION_TIME, "another program's transaction took {:?}", start.elapsed());
        thread::sleep(Duration::from_millis(250));
    }
    ensure_port_is_masqueraded(cluster, outside, (vip, POD_PORT + 7).into())?;
    outside.ensure_no_pod_ip_leaked()?;
    names.iter().try_for_each(|name| cluster.remove(name))
}

/// Checks that the first pod's own flows from the port of `closed`, which is in no range, are masqueraded. Each flow is
/// made to resemble a late reply to a client.
fn ensure_port_is_masqueraded(cluster: &Cluster, outside: &Outside, closed: SocketAddr) -> anyhow::Result<()> {
    const TIMEOUT_SYSCTL: &str = "netfilter/nf_conntrack_tcp_timeout_established";
    let (node, pod) = (cluster.lab.node(2), &cluster.pods[0]);
    let source = SocketAddr::from((pod.address, closed.port()));

    let listener = pod.namespace.run(|| TcpListener::bind(source))?;
    let direct_client = cluster.pods[1].namespace.run(|| TcpStream::connect_timeout(&source, REPLY_TIMEOUT))?;
    drop(listener.accept()?);
    drop((listener, direct_client));
    node.namespace.sysctl(TIMEOUT_SYSCTL, "1")?;
    let mut own = pod.namespace.run(|| connect_as(source, outside.servers[0], REPLY_TIMEOUT))?;
    wait_forgotten(node, [source.port(), POD_PORT])?;
    node.namespace.sysctl(TIMEOUT_SYSCTL, "432000")?;
    // The segment is masqueraded again, so the server responds, if only with a reset.
    own.write_all(b"ECHO\n")?;
    own.set_read_timeout(Some(REPLY_TIMEOUT))?;
    ensure!(!own.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "no response");

    let socket = pod.namespace.run(|| UdpSocket::bind(source))?;
    let remote = outside.host.run(|| UdpSocket::bind((outside.servers[0].ip(), 0)))?;
    remote.set_read_timeout(Some(REPLY_TIMEOUT))?;
    remote.send_to(b"?", closed)?;
    socket.send_to(b"!", remote.local_addr()?)?;
    let (_, seen) = remote.recv_from(&mut [0])?;
    ensure!(seen.ip() == node.address, "the remote host saw {seen}");
    Ok(())
}

pub(super) fn refusals(Masqueraded { cluster, .. }: &mut Masqueraded) -> anyhow::Result<()> {
    let vips = serve(cluster, "refused", json!({PORTS_ANNOTATION: "9000-8000", SHARING_KEY_ANNOTATIONS[0]: "key"}))?;
    let is_refused = |fact: &str| {
        wait_ignored(cluster, "refused", Some(fact))?;
        wait_open(cluster, vips, POD_PORT, [false, false])?;
        wait_for("the declared port works", WAIT_TIMEOUT, || {
            fetch(cluster.lab.client(), (vips[0], 80).into(), FETCH_TIMEOUT).map(|_| true)
        })
    };
    is_refused("9000-8000")?;
    allow_egress(cluster, "lan", false)?;
    annotate(cluster, "refused", EGRESS_ANNOTATION, Some("true"))?;
    is_refused("allowEgress")?;
    allow_egress(cluster, "lan", true)?;
    annotate(cluster, "refused", PORTS_ANNOTATION, Some("all"))?;
    wait_open(cluster, vips, POD_PORT, [true, true])?;

    // An endpoint with a node's IP would expose the kubelet.
    let node = cluster.lab.node(2);
    let kubelet = node.namespace.run(|| TcpListener::bind((node.address, 10_250)))?;
    let mut slice = objects::slice("refused", &[(&cluster.pods[0], State::Ready)]);
    slice["endpoints"] = json!([slice["endpoints"][0], {"addresses": [node.address], "nodeName": node.name}]);
    cluster.api().apply(&slice)?;
    wait_ignored(cluster, "refused", Some(&node.address.to_string()))?;
    for _ in 0..20 {
        let to = SocketAddr::new(vips[0], kubelet.local_addr()?.port());
        let connection = cluster.lab.client().run(|| TcpStream::connect_timeout(&to, FETCH_TIMEOUT));
        ensure!(connection.is_err(), "{to} reaches the node");
    }
    // So would the address of a pod bridge, even if the endpoint names another node. Only one node is the allocator.
    for (owner, bridge_ip) in [(1, "10.244.1.254"), (3, "10.244.3.254")] {
        let commands = ["link add cni0 up type bridge".to_owned(), format!("addr add {bridge_ip}/32 dev cni0")];
        cluster.lab.node(owner).namespace.ip(&commands)?;
        slice["endpoints"][1]["addresses"] = json!([bridge_ip]);
        cluster.api().apply(&slice)?;
        wait_ignored(cluster, "refused", Some(bridge_ip))?;
        cluster.lab.node(owner).namespace.text("ip link del cni0")?;
    }
    set_endpoints(cluster, "refused", State::Ready)?;
    wait_open(cluster, vips, POD_PORT, [true, true])?;

    let mut other = objects::dual_stack_service("other", Family::V4);
    let ips = format!("{},{}", vips[0], vips[1]);
    other["metadata"]["annotations"] = json!({SHARING_KEY_ANNOTATIONS[0]: "key", IPS_ANNOTATION: ips});
    other["spec"]["ports"] = json!([{"port": 81}]);
    cluster.api().apply(&other)?;
    is_refused("shared")?;
    cluster.api().delete(Kind::Service, Some(objects::NAMESPACE), "other")?;
    cluster.remove("refused")
}

/// conntrack forgets an idle flow before the datapath does, and the pod's next packet then looks like a new flow.
pub(super) fn late_replies(scope: &mut Scope) -> anyhow::Result<()> {
    const PORT: u16 = 8_500;
    let Masqueraded { cluster, outside } = Masqueraded::of(scope)?;
    cluster.pods.truncate(1);
    let (node, pod, client) = (cluster.lab.node(2), &cluster.pods[0].namespace, cluster.lab.client());
    for timeout in ["udp_timeout", "udp_timeout_stream", "tcp_timeout_established"] {
        node.namespace.sysctl(&format!("netfilter/nf_conntrack_{timeout}"), "1")?;
    }
    let vips = serve(cluster, "ranges", json!({PORTS_ANNOTATION: "8000-9000"}))?;
    wait_open(cluster, vips, POD_PORT, [true, true])?;
    let any = |port| (Ipv6Addr::UNSPECIFIED, port);
    let (listener, responder) = pod.run(|| anyhow::Ok((TcpListener::bind(any(PORT))?, UdpSocket::bind(any(PORT))?)))?;
    responder.set_read_timeout(Some(REPLY_TIMEOUT))?;
    for (vip, server) in vips.into_iter().zip(outside.servers) {
        let mut stream = client.run(|| TcpStream::connect_timeout(&(vip, PORT).into(), REPLY_TIMEOUT))?;
        let socket = client.run(|| UdpSocket::bind(any(0)))?;
        socket.connect((vip, PORT))?;
        socket.send(b"?")?;
        let ((mut accepted, tcp_client), (_, udp_client)) = (listener.accept()?, responder.recv_from(&mut [0])?);
        let mut own = pod.run(|| TcpStream::connect_timeout(&server, REPLY_TIMEOUT))?;
        for ports in [[tcp_client.port(), PORT], [udp_client.port(), PORT], [own.local_addr()?.port(), POD_PORT]] {
            wait_forgotten(node, ports)?;
        }
        accepted.write_all(b"!")?;
        responder.send_to(b"!", udp_client)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.read_exact(&mut [0]).context("reading the late TCP reply")?;
        socket.recv(&mut [0]).context("reading the late UDP reply")?;
        // The pod's own connection is masqueraded again, so the server responds, if only with a reset.
        own.write_all(b"ECHO\n")?;
        own.set_read_timeout(Some(REPLY_TIMEOUT))?;
        ensure!(!own.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock), "no response");
    }
    outside.ensure_no_pod_ip_leaked()
}
