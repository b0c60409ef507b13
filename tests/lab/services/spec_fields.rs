//! Tests that Service fields such as `targetPort`, `sessionAffinity` and `loadBalancerSourceRanges` take effect.

use std::{
    collections::BTreeSet,
    io::{BufRead, BufReader, ErrorKind, Write},
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    process::Command,
    time::Duration,
};

use announcer_core::state::{Family, Passthrough};
use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::ipv6::{DualStack, addresses};
use crate::{
    packets::frames::{BROADCAST, PRIORITY_TAG, Packet, SERVICE_PRIORITY_TAG},
    support::{
        cluster::{Agent, Cluster},
        kube::{
            Kind,
            objects::{self, CLASS, NAMESPACE, State},
        },
        lab::{
            POD_PORT, Process, client_address, lan_v6, node_address,
            traffic::{connect_as, fetch, fetch_as, udp_request},
            wire,
        },
        runner::{Case, Scope, Suite},
        shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT, outcome},
        wait::{wait_for, wait_until},
    },
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "named_target_ports_resolve_per_pod_for_tcp_and_udp", named),
        Case::new(Suite::Lab, "envoy_gateway_service_is_served", envoy_gateway),
        Case::new(Suite::Lab, "session_affinity_survives_endpoint_changes_until_timeout", affinity),
        Case::new(Suite::Lab, "source_ranges_are_enforced_for_both_ip_families", ranges),
        Case::new(Suite::Lab, "unusual_frames_do_not_bypass_source_ranges", unusual_frames),
        Case::new(Suite::Lab, "host_network_pod_receives_traffic", host_network),
        Case::new(Suite::Lab, "client_can_reach_same_pod_through_two_vips_from_one_source_port", one_port),
        Case::new(Suite::Lab, "unsupported_services_are_reported_as_forwarded_by_kube_proxy", passthrough),
        Case::new(Suite::Lab, "unserved_ports_are_rejected_or_dropped_as_configured", refused),
    ]
    .into_iter()
    .map(|case| case.group("dual-stack").limit(120))
    .collect()
}

/// Creates a dual-stack Service whose endpoints are `pods`, with the spec fields in `change` overridden. Returns its
/// VIPs.
fn serve(cluster: &Cluster, name: &str, pods: &[usize], change: Value) -> anyhow::Result<[IpAddr; 2]> {
    let mut service = objects::dual_stack_service(name, Family::V4);
    for (key, value) in change.as_object().into_iter().flatten() {
        service["spec"][key] = value.clone();
    }
    cluster.api().apply(&service)?;
    set_pods(cluster, name, pods)?;
    let given = addresses(cluster, name)?;
    Ok([given[0], given[1]])
}

fn set_pods(cluster: &Cluster, name: &str, pods: &[usize]) -> anyhow::Result<()> {
    let pods: Vec<_> = pods.iter().map(|at| (&cluster.pods[*at], State::Ready)).collect();
    for family in [Family::V4, Family::V6] {
        cluster.api().apply(&objects::slice_of(name, &pods, family))?;
    }
    Ok(())
}

fn remove(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    cluster.api().delete(Kind::Service, Some(NAMESPACE), name)
}

fn wait_answers(cluster: &Cluster, to: SocketAddr) -> anyhow::Result<()> {
    let client = cluster.lab.client();
    wait_for(&format!("{to} answers"), WAIT_TIMEOUT, || Ok(fetch(client, to, FETCH_TIMEOUT).is_ok()))
}

/// Starts an additional server in the namespace of a pod or node.
fn server(cluster: &Cluster, mut command: Command, name: &str, port: u16) -> anyhow::Result<Process> {
    command.args(["pod", "--name", name, "--port", &port.to_string()]);
    let server = Process::start(cluster.lab.run, name, command)?;
    wait_until(&format!("{name} serves"), WAIT_TIMEOUT, || Ok(server.log().contains("serving").then_some(())))?;
    Ok(server)
}

fn named(scope: &mut Scope) -> anyhow::Result<()> {
    const OTHER: u16 = 9_090;
    let cluster = &DualStack::of(scope)?.cluster;
    let _second = server(cluster, cluster.pods[1].namespace.command("/proc/self/exe"), "other", OTHER)?;
    let ports = json!([
        {"name": "dns-tcp", "protocol": "TCP", "port": 53, "targetPort": "dns-tcp"},
        {"name": "dns", "protocol": "UDP", "port": 53, "targetPort": "dns"},
    ]);
    // `Local` has no effect here: only nodes with a pod receive packets, and the source IP is always preserved.
    let [vip, _] = serve(cluster, "dns", &[], json!({"ports": ports, "externalTrafficPolicy": "Local"}))?;
    for (at, port) in [(0, POD_PORT), (1, OTHER)] {
        let mut slice = objects::slice("dns", &[(&cluster.pods[at], State::Ready)]);
        slice["metadata"]["name"] = format!("dns-{port}").into();
        slice["ports"] = json!([
            {"name": "dns-tcp", "protocol": "TCP", "port": port},
            {"name": "dns", "protocol": "UDP", "port": port},
        ]);
        cluster.api().apply(&slice)?;
    }
    let (client, to) = (cluster.lab.client(), SocketAddr::new(vip, 53));
    let wanted = BTreeSet::from([cluster.pods[0].name.clone(), "other".to_owned()]);
    wait_for("TCP and UDP reach both pods, each at its own port", WAIT_TIMEOUT, || {
        let (mut tcp, mut udp) = (BTreeSet::new(), BTreeSet::new());
        for _ in 0..24 {
            let answer = fetch(client, to, FETCH_TIMEOUT)?;
            ensure!(answer.client.ip() == client_address(1), "the pod sees {}", answer.client);
            tcp.insert(answer.pod);
            udp.insert(udp_request(client, to, b"name?", FETCH_TIMEOUT)?.0.pod);
        }
        Ok(tcp == wanted && udp == wanted)
    })?;
    for port in [POD_PORT, OTHER] {
        cluster.api().delete(Kind::EndpointSlice, Some(NAMESPACE), &format!("dns-{port}"))?;
    }
    remove(cluster, "dns")
}

/// Adds secondary IPs to the first client, so that a Service sees several distinct clients.
fn clients(cluster: &Cluster, family: Family) -> anyhow::Result<Vec<SocketAddr>> {
    let given = (150..162).map(|number| {
        let v4 = std::net::Ipv4Addr::new(10, 25, 150, number);
        if family == Family::V4 { IpAddr::from(v4) } else { lan_v6(v4).into() }
    });
    let length = if family == Family::V4 { 24 } else { 64 };
    let given: Vec<SocketAddr> = given.map(|ip| SocketAddr::new(ip, 0)).collect();
    let add: Vec<String> = given.iter().map(|of| format!("addr replace {}/{length} dev eth0", of.ip())).collect();
    cluster.lab.client().ip(&add)?;
    Ok(given)
}

/// Tests a Service as Envoy Gateway creates it (`internal/infrastructure/kubernetes/proxy`), with the load balancer
/// class set in the `EnvoyProxy` resource.
fn envoy_gateway(scope: &mut Scope) -> anyhow::Result<()> {
    const NAME: &str = "envoy-default-37a8eec1";
    const LISTENER: &str = "http-80";
    // Envoy is unprivileged and cannot bind port 80.
    const LISTENS_AT: u16 = 10_080;
    let cluster = &DualStack::of(scope)?.cluster;
    let labels = json!({
        "app.kubernetes.io/name": "envoy",
        "app.kubernetes.io/component": "proxy",
        "app.kubernetes.io/managed-by": "envoy-gateway",
        "gateway.envoyproxy.io/owning-gateway-name": "default",
        "gateway.envoyproxy.io/owning-gateway-namespace": "default",
    });
    cluster.api().apply(&json!({
        "kind": "Service",
        "metadata": {"name": NAME, "namespace": NAMESPACE, "labels": &labels},
        "spec": {
            "type": "LoadBalancer",
            "loadBalancerClass": CLASS,
            "externalTrafficPolicy": "Local",
            "sessionAffinity": "None",
            "ports": [{"name": LISTENER, "port": 80, "protocol": "TCP", "targetPort": LISTENS_AT}],
            "selector": &labels,
        },
    }))?;
    let mut slice = objects::slice(NAME, &[(&cluster.pods[1], State::Ready)]);
    slice["ports"] = json!([{"name": LISTENER, "port": LISTENS_AT, "protocol": "TCP"}]);
    cluster.api().apply(&slice)?;
    let _envoy = server(cluster, cluster.pods[1].namespace.command("/proc/self/exe"), "envoy", LISTENS_AT)?;
    let to = SocketAddr::new(cluster.address(NAME, WAIT_TIMEOUT)?.into(), 80);
    wait_answers(cluster, to)?;
    let answer = fetch(cluster.lab.client(), to, FETCH_TIMEOUT)?;
    ensure!(answer.pod == "envoy" && answer.client.ip() == client_address(1), "{answer:?}");
    remove(cluster, NAME)
}

fn affinity(scope: &mut Scope) -> anyhow::Result<()> {
    const TIMEOUT: Duration = Duration::from_secs(6);
    // Service `web` has the same pods, and keeps them.
    let cluster = &DualStack::of(scope)?.cluster;
    let clients = clients(cluster, Family::V4)?;
    let config = json!({
        "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": TIMEOUT.as_secs()}},
    });
    let [vip, _] = serve(cluster, "sticky", &[], config)?;
    let to = SocketAddr::new(vip, 80);
    let port = |agent: &Agent| -> anyhow::Result<Value> {
        let services = agent.items("services")?;
        let ours = services.as_array().into_iter().flatten().find(|service| service["name"] == "sticky");
        Ok(ours.context("it is not shown")?["local"]["ports"][0].clone())
    };
    // One agent is paused and sees both endpoint changes at once, so it misses the table that the clients used.
    let leader = cluster.leader(vip)?;
    let mut others = cluster.lab.nodes.iter().map(|node| &node.name);
    let late = others.find(|name| **name != leader && **name != cluster.pods[0].node).context("two nodes only")?;
    let who = || -> anyhow::Result<Vec<String>> {
        let pods = clients.iter().map(|own| Ok(fetch_as(cluster.lab.client(), *own, to, FETCH_TIMEOUT)?.pod));
        pods.collect()
    };
    let without_it = || -> anyhow::Result<Vec<String>> {
        set_pods(cluster, "sticky", &[0])?;
        wait_answers(cluster, to)?;
        let first = who()?;
        ensure!(first.iter().all(|pod| *pod == cluster.pods[0].name), "{first:?}");
        // With three pods, existing clients keep their pod and new clients are distributed.
        set_pods(cluster, "sticky", &[0, 1, 2])?;
        wait_for("the leader has the new table", WAIT_TIMEOUT, || {
            Ok(port(&cluster.agents[&leader])?["nodes"].as_array().is_some_and(|nodes| nodes.len() == 3))
        })?;
        Ok(first)
    };
    cluster.agents[late].hold(true)?;
    let first = without_it();
    cluster.agents[late].hold(false)?;
    let first = first?;
    wait_for("every node has the new table and a superseded one", WAIT_TIMEOUT, || {
        let now = who()?;
        ensure!(now == first, "clients changed their pod: {now:?}");
        let ports: Vec<Value> = cluster.agents.values().map(port).collect::<anyhow::Result<_>>()?;
        Ok(ports.iter().all(|port| port["tables"].as_u64().is_some_and(|tables| tables > 1)))
    })?;
    let now = who()?;
    ensure!(now == first, "clients changed their pod: {now:?}");

    std::thread::sleep(TIMEOUT + Duration::from_secs(2));
    let spread = who()?;
    ensure!(spread.iter().collect::<BTreeSet<_>>().len() > 1, "all are still with one pod after the timeout");
    let again = who()?;
    ensure!(again == spread, "clients changed their pod within the timeout: {spread:?}, then {again:?}");

    // Only the clients of the removed pod move.
    set_pods(cluster, "sticky", &[0, 1])?;
    let gone = &cluster.pods[2].name;
    wait_for("no client reaches the removed pod", WAIT_TIMEOUT, || {
        let now = who()?;
        for (before, after) in spread.iter().zip(&now) {
            ensure!(before == gone || before == after, "a client of {before} is with {after}");
        }
        Ok(!now.contains(gone))
    })?;
    remove(cluster, "sticky")
}

fn ranges(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &DualStack::of(scope)?.cluster;
    let client = cluster.lab.client();
    let (v4, v6) = (clients(cluster, Family::V4)?, clients(cluster, Family::V6)?);
    let admitted = [v4[0], v6[0]];
    let given = json!([format!("{}/32", v4[0].ip()), format!("{}/128", v6[0].ip()), "192.0.2.0/24"]);
    let vips = serve(cluster, "choosy", &[0, 1, 2], json!({"loadBalancerSourceRanges": given}))?;
    let dropped =
        || -> anyhow::Result<u64> { cluster.agents.values().map(|agent| outcome(agent, "drop_source_range")).sum() };
    for ((vip, inside), outside) in vips.into_iter().zip(admitted).zip([v4[1], v6[1]]) {
        let to = SocketAddr::new(vip, 80);
        // One request would show that only one of the three backend nodes has the new Service.
        wait_for(&format!("{vip} answers {inside}"), WAIT_TIMEOUT, || {
            Ok((0..30).all(|_| fetch_as(client, inside, to, FETCH_TIMEOUT).is_ok()))
        })?;
        let before = dropped()?;
        for _ in 0..3 {
            let Err(error) = fetch_as(client, outside, to, FETCH_TIMEOUT / 2) else {
                anyhow::bail!("{outside} is served by {vip}")
            };
            ensure!(kind(&error) == Some(ErrorKind::TimedOut), "{error:#}");
            ensure!(fetch_as(client, inside, to, FETCH_TIMEOUT)?.client.ip() == inside.ip());
        }
        ensure!(dropped()? >= before + 3, "the dropped packets are not counted");
    }
    let deny = json!({"metadata": {"annotations": {"service.cilium.io/src-ranges-policy": "deny"}}});
    cluster.api().merge(Kind::Service, (Some(NAMESPACE), "choosy"), deny, false)?;
    for ((vip, listed), other) in vips.into_iter().zip(admitted).zip([v4[1], v6[1]]) {
        let to = SocketAddr::new(vip, 80);
        wait_for(&format!("{vip} answers {other} and denies {listed}"), WAIT_TIMEOUT, || {
            Ok(fetch_as(client, other, to, FETCH_TIMEOUT).is_ok()
                && fetch_as(client, listed, to, FETCH_TIMEOUT / 2).is_err())
        })?;
    }
    remove(cluster, "choosy")
}

/// Returns the kind of the underlying I/O error, if there is one.
fn kind(error: &anyhow::Error) -> Option<ErrorKind> {
    error.chain().find_map(|cause| cause.downcast_ref::<std::io::Error>()).map(std::io::Error::kind)
}

/// A client outside the source ranges sends frames that the kernel would hand to the service proxy.
fn unusual_frames(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &DualStack::of(scope)?.cluster;
    let (client, node) = (cluster.lab.client(), cluster.lab.node(1));
    let vips = serve(cluster, "unusual", &[0], json!({"loadBalancerSourceRanges": ["192.0.2.0/24"]}))?;
    let wait_dropped = |frame: Vec<u8>, counter: &str| {
        let agent = &cluster.agents[&node.name];
        let before = outcome(agent, counter)?;
        wait_for(&format!("{frame:02x?} is counted as {counter}"), WAIT_TIMEOUT, || {
            wire::send_all(client, std::iter::once(frame.clone()))?;
            Ok(outcome(agent, counter)? > before)
        })
    };
    let client_mac = wire::own_mac(client)?.0;
    for vip in vips {
        let source: IpAddr = if vip.is_ipv4() { client_address(1).into() } else { lan_v6(client_address(1)).into() };
        let datagram = Packet::udp((client_mac, source, 40_000), (node.mac.0, vip, 53)).payload(*b"request");
        wait_dropped(datagram.bytes(), "drop_source_range")?;
        wait_dropped(datagram.bytes_with_tags(&[PRIORITY_TAG]), "drop_source_range")?;
        wait_dropped(datagram.bytes_with_tags(&[PRIORITY_TAG; 2]), "drop_malformed")?;
        wait_dropped(datagram.bytes_with_tags(&[SERVICE_PRIORITY_TAG; 3]), "drop_malformed")?;
        wait_dropped(datagram.hop(client_mac, BROADCAST).bytes(), "drop_source_range")?;
    }
    remove(cluster, "unusual")
}

fn host_network(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &DualStack::of(scope)?.cluster;
    let node = cluster.lab.node(2);
    let _host = server(cluster, node.namespace.command("/proc/self/exe"), "host", POD_PORT)?;
    let [vip, _] = serve(cluster, "host", &[], json!({}))?;
    let mut slice = objects::slice("host", &[(&cluster.pods[1], State::Ready)]);
    slice["endpoints"][0]["addresses"] = json!([node_address(2).to_string()]);
    cluster.api().apply(&slice)?;
    let to = SocketAddr::new(vip, 80);
    wait_answers(cluster, to)?;
    for _ in 0..5 {
        let answer = fetch(cluster.lab.client(), to, FETCH_TIMEOUT)?;
        ensure!(answer.pod == "host" && answer.client.ip() == client_address(1), "{answer:?}");
        let (answer, _) = udp_request(cluster.lab.client(), (vip, 53).into(), b"who", REPLY_TIMEOUT)?;
        ensure!(answer.pod == "host", "{answer:?}");
    }
    // A source port that was used for the VIP also works for the node's IP.
    for port in 20_000..20_005 {
        let own = SocketAddr::from((client_address(1), port));
        for to in [to, (node_address(2), POD_PORT).into()] {
            fetch_as(cluster.lab.client(), own, to, FETCH_TIMEOUT)?;
        }
    }
    remove(cluster, "host")
}

/// Sends a line to an echo server and returns the reply.
fn echoed(stream: &mut BufReader<TcpStream>, text: &str) -> anyhow::Result<String> {
    stream.get_mut().write_all(format!("{text}\n").as_bytes())?;
    let mut line = String::new();
    stream.read_line(&mut line)?;
    Ok(line.trim().to_owned())
}

fn one_port(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &DualStack::of(scope)?.cluster;
    let vips = [serve(cluster, "left", &[0], json!({}))?, serve(cluster, "right", &[0], json!({}))?];
    // IPv4 and IPv6.
    for family in 0..2 {
        let to = vips.map(|vips| SocketAddr::new(vips[family], 80));
        to.iter().try_for_each(|to| wait_answers(cluster, *to))?;
        let own = if family == 0 { client_address(1).into() } else { IpAddr::from(lan_v6(client_address(1))) };
        cluster.lab.client().run(|| -> anyhow::Result<()> {
            let mut open = Vec::new();
            for to in to {
                let stream = connect_as((own, 20_000).into(), to, FETCH_TIMEOUT)?;
                stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
                let mut stream = BufReader::new(stream);
                let pod = echoed(&mut stream, "ECHO").with_context(|| format!("greeting {to}"))?;
                ensure!(pod == cluster.pods[0].name, "{to} is {pod:?}");
                open.push(stream);
            }
            for round in 0..5 {
                for (stream, to) in open.iter_mut().zip(to) {
                    let text = format!("{round} to {to}");
                    let back = echoed(stream, &text).with_context(|| text.clone())?;
                    ensure!(back == text, "sent {text:?}, got {back:?}");
                }
            }
            Ok(())
        })?;
    }
    remove(cluster, "left")?;
    remove(cluster, "right")
}

fn passthrough(scope: &mut Scope) -> anyhow::Result<()> {
    let cluster = &DualStack::of(scope)?.cluster;
    let sctp = json!({"ports": [{"name": "sigtran", "protocol": "SCTP", "port": 2905, "targetPort": 2905}]});
    serve(cluster, "sctp", &[0], sctp)?;
    serve(cluster, "nowhere", &[], json!({}))?;
    for family in [Family::V4, Family::V6] {
        let mut slice = objects::slice_of("nowhere", &[(&cluster.pods[0], State::Ready)], family);
        if let Some(endpoint) = slice["endpoints"][0].as_object_mut() {
            endpoint.remove("nodeName");
        }
        cluster.api().apply(&slice)?;
    }
    for agent in cluster.agents.values() {
        for (name, why) in [("sctp", Passthrough::Sctp), ("nowhere", Passthrough::NoNode)] {
            wait_for(&format!("{name} is reported as using passthrough mode"), WAIT_TIMEOUT, || {
                let services = agent.items("services")?;
                let shown = services.as_array().into_iter().flatten().find(|service| service["name"] == name);
                let forwarding = &shown.context("it is not shown")?["forwarding"];
                ensure!(
                    forwarding["mode"] == "passthrough"
                        && forwarding["reason"].as_str().is_some_and(|text| text.contains(&why.to_string())),
                    "{forwarding}"
                );
                Ok(true)
            })?;
        }
    }
    remove(cluster, "sctp")?;
    remove(cluster, "nowhere")
}

/// Attempts a TCP connection and a UDP request to `to`, and returns the error of each. Fails if either attempt
/// succeeds.
fn failures(cluster: &Cluster, to: SocketAddr) -> anyhow::Result<[ErrorKind; 2]> {
    cluster.lab.client().run(|| {
        let tcp = match TcpStream::connect_timeout(&to, FETCH_TIMEOUT) {
            Ok(_) => anyhow::bail!("{to} accepts connections"),
            Err(error) => error.kind(),
        };
        let any = if to.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any)?;
        socket.connect(to)?;
        socket.set_read_timeout(Some(FETCH_TIMEOUT))?;
        socket.send(b"request")?;
        match socket.recv(&mut [0; 64]) {
            Ok(_) => anyhow::bail!("{to} answers datagrams"),
            Err(error) => Ok([tcp, error.kind()]),
        }
    })
}

fn refused(scope: &mut Scope) -> anyhow::Result<()> {
    let dual = DualStack::of(scope)?;
    let ports = json!({"ports": [
        {"name": "http", "protocol": "TCP", "port": 80, "targetPort": POD_PORT},
        {"name": "dns", "protocol": "UDP", "port": 80, "targetPort": POD_PORT},
    ]});
    let empty = serve(&dual.cluster, "empty", &[], ports)?;
    // No Service has port 81, and Service `empty` has no endpoints.
    let asked = [(dual.v4.into(), 81), (dual.v6.into(), 81), (empty[0], 80), (empty[1], 80)].map(SocketAddr::from);
    let all = |cluster: &Cluster, wanted: [ErrorKind; 2]| {
        asked.iter().try_for_each(|to| {
            wait_for(&format!("{to} fails with {wanted:?}"), WAIT_TIMEOUT, || {
                let seen = failures(cluster, *to)?;
                ensure!(seen == wanted, "{seen:?}");
                Ok(true)
            })
        })
    };
    all(&dual.cluster, [ErrorKind::ConnectionRefused; 2])?;
    dual.cluster.restart_agents(&["--unserved-ports", "drop"])?;
    all(&dual.cluster, [ErrorKind::TimedOut, ErrorKind::WouldBlock])?;
    dual.cluster.restart_agents(&[])?;
    all(&dual.cluster, [ErrorKind::ConnectionRefused; 2])?;
    remove(&dual.cluster, "empty")
}
