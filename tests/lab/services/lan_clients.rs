//! Traffic from LAN clients to pods through a VIP.

use std::{
    collections::BTreeSet,
    io::Write,
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use announcer::datapath::Pins;
use announcer_ebpf::abi::{TAIL_CALL_KNOWN_REPLY, map};
use anyhow::{Context, bail, ensure};
use aya::maps::{Array, Map, MapData};

use crate::support::{
    lab::{Namespace, POD_PORT, client_address, ping, traffic, wire},
    runner::{Case, Scope, Suite},
    shared_cluster::{FETCH_TIMEOUT, REPLY_TIMEOUT, Served},
};

/// A request timeout that allows for one SYN retransmission. The client has to retransmit if the pod has, or recently
/// had, another connection from the same source port.
const RETRY_TIMEOUT: Duration = Duration::from_secs(4);
const MEGABYTES: u64 = 200;

pub(crate) fn cases() -> Vec<Case> {
    vec![
        Case::new(Suite::Lab, "only_leader_answers_arp", one_answer),
        Case::new(Suite::Lab, "arping_gets_replies_only_from_leader", arping),
        Case::new(Suite::Lab, "pods_on_all_nodes_respond_and_see_client_source_ip", three_pods),
        Case::new(Suite::Lab, "curl_request_to_vip_succeeds", curl),
        Case::new(Suite::Lab, "udp_preserves_source_ip_and_replies_from_vip", udp),
        Case::new(Suite::Lab, "reply_fast_path_is_installed_on_every_node", has_tail_call),
        Case::new(Suite::Lab, "vip_answers_ping", echo),
        Case::new(Suite::Lab, "source_port_used_for_vip_is_reusable_for_pod_ip", directly),
        Case::new(Suite::Lab, "direct_pod_connection_survives_vip_connection_from_same_port", at_once),
        Case::new(Suite::Lab, "200_mb_transfers_arrive_intact_without_checksum_errors", bulk).limit(120),
        Case::new(Suite::Lab, "transfers_succeed_without_pod_checksum_offload", pod_without_offload),
    ]
    .into_iter()
    .map(|case| case.group("serving"))
    .collect()
}

/// Checks that the BPF tail call to the fast path for replies is installed. Without the tail call, replies are slower
/// but still correct, so no other test would detect that it is missing.
fn has_tail_call(scope: &mut Scope) -> anyhow::Result<()> {
    for (node, agent) in &Served::of(scope)?.cluster.agents {
        // From user space, a program array reads as an array of program IDs.
        let calls = Map::Array(MapData::from_pin(Pins::new(agent.bpffs()).map(map::TAIL_CALLS))?);
        Array::<_, u32>::try_from(calls)?.get(&TAIL_CALL_KNOWN_REPLY, 0).with_context(|| format!("on {node}"))?;
    }
    Ok(())
}

/// Tests a client that uses the same source port to connect to the VIP and directly to the pod IP, as a metrics scraper
/// might.
fn directly(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let client = served.cluster.lab.client();
    for node in &served.cluster.lab.nodes {
        client.ip(&[format!("route replace 10.244.{}.0/24 via {}", node.number, node.address)])?;
    }
    for port in 20_000..20_020 {
        let from = SocketAddr::from((client_address(1), port));
        let name = traffic::fetch_as(client, from, served.http(), FETCH_TIMEOUT)?.pod;
        let pod = served.cluster.pods.iter().find(|pod| pod.name == name).context("an unknown pod answered")?;
        let direct = traffic::fetch_as(client, from, (pod.address, POD_PORT).into(), FETCH_TIMEOUT);
        direct.with_context(|| format!("port {port}, used for the VIP before, does not reach {name} itself"))?;
        traffic::fetch_as(client, from, served.http(), RETRY_TIMEOUT).context("the VIP, after the pod itself")?;
        let socket = client.run(|| UdpSocket::bind(from))?;
        socket.set_read_timeout(Some(REPLY_TIMEOUT))?;
        let send_query = |to: SocketAddr| -> anyhow::Result<String> {
            let mut answer = [0; 512];
            socket.send_to(b"who", to)?;
            let (len, answered_by) = socket.recv_from(&mut answer)?;
            ensure!(answered_by == to, "{answered_by} answers a datagram from port {port} to {to}");
            Ok(String::from_utf8_lossy(&answer[..len]).into_owned())
        };
        let answer = send_query((served.vip, 53).into())?;
        let pod =
            served.cluster.pods.iter().find(|pod| answer.contains(&pod.name)).context("an unknown pod answered")?;
        send_query((pod.address, POD_PORT).into())?;
        send_query((served.vip, 53).into())?;
    }
    Ok(())
}

fn at_once(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let (client, from) = (served.cluster.lab.client(), SocketAddr::from((client_address(1), 20_100)));
    let mut direct = Vec::new();
    for pod in &served.cluster.pods {
        client.ip(&[format!("route replace {}/32 via {}", pod.address, served.cluster.node(&pod.node)?.address)])?;
        direct.push(client.run(|| traffic::connect_as(from, (pod.address, POD_PORT).into(), FETCH_TIMEOUT))?);
    }
    let answer = traffic::fetch_as(client, from, served.http(), RETRY_TIMEOUT)?;
    ensure!(answer.client.ip() == from.ip() && answer.client != from, "the pod sees {}", answer.client);
    for mut stream in direct {
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n")?;
        ensure!(std::io::read_to_string(stream)?.contains(&from.to_string()), "the pod lost the direct connection");
    }
    Ok(())
}

fn one_answer(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let leader = served.cluster.leader(served.vip)?;
    for _ in 0..10 {
        let node = served.answered_by()?;
        ensure!(node == leader, "{node} answers, the Lease names {leader}");
    }
    Ok(())
}

fn arping(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let leader = served.cluster.leader(served.vip)?;
    let mac = served.cluster.node(&leader)?.mac.to_string();
    let client = served.cluster.lab.client();
    let Ok(output) = client.output(&format!("arping -c 5 -w 3 -I eth0 {}", served.vip)) else {
        bail!("arping is not installed: apt-get install arping");
    };
    let text = String::from_utf8_lossy(&output.stdout).to_lowercase();
    let macs: BTreeSet<&str> = text
        .split(|c: char| !(c.is_ascii_hexdigit() || c == ':'))
        .filter(|word| word.len() == 17 && word.matches(':').count() == 5 && *word != "ff:ff:ff:ff:ff:ff")
        .collect();
    ensure!(macs == BTreeSet::from([mac.as_str()]), "arping saw {macs:?}, the leader {leader} has {mac}:\n{text}");
    Ok(())
}

fn three_pods(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    served.wait_pods(&["p1-1", "p2-1", "p3-1"])?;
    for _ in 0..30 {
        let answer = served.fetch()?;
        ensure!(answer.client.ip() == IpAddr::V4(client_address(1)), "the pod sees {}", answer.client);
    }
    Ok(())
}

fn curl(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let line = format!("curl --silent --show-error --fail --max-time 5 http://{}/", served.vip);
    let text = served.cluster.lab.client().text(&line)?;
    ensure!(text.contains(&format!("client={}", client_address(1))), "{text}");
    Ok(())
}

fn udp(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let mut pods = BTreeSet::new();
    for size in [0, 1, 2, 3, 64, 511, 1024, 1200].into_iter().cycle().take(48) {
        let payload: Vec<u8> = (0..size).map(|n: u32| n.to_le_bytes()[0]).collect();
        let (answer, back) = traffic::udp_request(served.cluster.lab.client(), served.dns(), &payload, REPLY_TIMEOUT)?;
        ensure!(back == payload, "{size} bytes came back as {}", back.len());
        ensure!(answer.client.ip() == IpAddr::V4(client_address(1)), "the pod sees {}", answer.client);
        pods.insert(answer.pod);
    }
    ensure!(pods.len() == 3, "UDP reached only {pods:?}");
    Ok(())
}

fn echo(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    for size in [0, 1, 56, 1400] {
        let answered = ping(served.cluster.lab.client(), served.vip, 5, size)?;
        ensure!(answered == 5, "{answered} of 5 pings with {size} bytes were answered");
    }
    Ok(())
}

fn bulk(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let machines: Vec<&Namespace> =
        served.cluster.pods.iter().map(|p| &p.namespace).chain([served.cluster.lab.client()]).collect();
    let before: u64 = machines.iter().map(|m| wire::checksum_errors(m)).sum::<anyhow::Result<_>>()?;
    let client = served.cluster.lab.client();
    for (way, transfer) in [
        ("up", traffic::upload(client, served.http(), MEGABYTES * 1_000_000)?),
        ("down", traffic::download(client, served.http(), MEGABYTES * 1_000_000)?),
    ] {
        ensure!(transfer.sent == transfer.received, "{MEGABYTES} MB {way}: {transfer:?}");
        eprintln!("{MEGABYTES} MB {way} in {:.1} s", transfer.took.as_secs_f64());
    }
    let after: u64 = machines.iter().map(|m| wire::checksum_errors(m)).sum::<anyhow::Result<_>>()?;
    ensure!(after == before, "{} packets with wrong checksums", after - before);
    Ok(())
}

/// Tests transfers with checksum offload disabled in the pods. With offload enabled, the receiving end of a veth pair
/// skips checksum verification, so an incorrect checksum would go unnoticed.
fn pod_without_offload(scope: &mut Scope) -> anyhow::Result<()> {
    let served = Served::of(scope)?;
    let pods: Vec<&Namespace> = served.cluster.pods.iter().map(|p| &p.namespace).collect();
    let set = |state: &str| pods.iter().try_for_each(|p| p.text(&format!("ethtool -K eth0 tx {state}")).map(drop));
    set("off")?;
    let client = served.cluster.lab.client();
    let before = wire::checksum_errors(client)?;
    let mut reached = BTreeSet::new();
    for _ in 0..12 {
        let transfer = traffic::download(client, served.http(), 1_000_000)?;
        ensure!(transfer.sent == transfer.received, "{transfer:?}");
        let (answer, _) = traffic::udp_request(client, served.dns(), b"checksum", REPLY_TIMEOUT)?;
        reached.insert(answer.pod);
    }
    ensure!(wire::checksum_errors(client)? == before, "replies came with wrong checksums");
    ensure!(reached.len() > 1, "only {reached:?} was reached");
    let up = traffic::upload(client, served.http(), 1_000_000).context("uploading")?;
    ensure!(up.sent == up.received, "{up:?}");
    set("on")
}
